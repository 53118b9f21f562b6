//! `tgtadm`: checks its arguments, has the daemon run them, and prints the reply.

use std::ffi::OsString;
use std::io;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::ExitCode;

use super::args::Options;
use super::caller;
use super::error::{NO_DAEMON, REFUSED};
use super::paths::RunDirectory;
use super::wire::{self, Call, Reply};
use crate::cli::output;
use crate::import::tgt::parameters::ALLOW_IN_USE;
use crate::limits::CONTROL_ANSWER_LEN_MAX;
use crate::settings::control_socket::Reachable;
use crate::store::runtime::within;

pub(super) fn run(arguments: &[OsString]) -> ExitCode {
    let options = match Options::parse(arguments) {
        Ok(options) => options,
        Err(error) => {
            let exit = if error.use_stderr() { REFUSED } else { 0 };
            lunkeep_console::usage(error);
            return exit.into();
        }
    };
    let port = match options.request().and_then(|_| options.control_port()) {
        Ok(port) => port,
        Err(error) => {
            output::named("tgtadm", &error);
            return error.exit().into();
        }
    };
    // The parser has already rejected arguments that are not UTF-8.
    let mut arguments: Vec<String> = arguments.iter().map(|word| word.to_string_lossy().into()).collect();
    if options.new_store().is_some_and(|store| caller::allows_in_use(&store)) {
        arguments.push(format!("--bsopts={ALLOW_IN_USE}"));
    }
    match call(port, Call { arguments, reset: None, directory: None }, options.has('d')) {
        Ok(Reply { stdout, stderr, exit }) => {
            stdout.iter().for_each(output::row);
            stderr.iter().for_each(|line| output::named("tgtadm", line));
            if exit == 0 && output::is_lost() { ExitCode::FAILURE } else { exit.into() }
        }
        Err(error) => {
            output::named("tgtadm", format_args!("failed to send request hdr to tgt daemon, {error}"));
            NO_DAEMON.into()
        }
    }
}

/// Has the daemon on the control port `port` make the backing store `image` a new disk.
pub(in crate::cli) fn reset(port: u16, image: &Path) -> io::Result<()> {
    let request = Call { arguments: Vec::new(), reset: Some(image.into()), directory: None };
    let reply = call(port, request, false)
        .map_err(|error| io::Error::new(error.kind(), format!("cannot reach tgtd: {error}")))?;
    if reply.exit == 0 { Ok(()) } else { Err(io::Error::other(reply.stderr.join("\n"))) }
}

fn call(port: u16, request: Call, debug: bool) -> io::Result<Reply> {
    let socket = RunDirectory::of(port)?.admin_socket();
    if debug {
        output::named("tgtadm", format_args!("connecting to {}", socket.display()));
    }
    let directory = std::env::current_dir().ok().filter(|path| path.to_str().is_some());
    let exchange = || {
        let stream = UnixStream::connect(Reachable::to(&socket)?.path())?;
        wire::send(&stream, &Call { directory, ..request })?;
        stream.shutdown(Shutdown::Write)?;
        wire::receive(&stream, CONTROL_ANSWER_LEN_MAX).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => io::Error::other("the daemon ended before it replied"),
            _ => error,
        })
    };
    exchange().map_err(|error| within(&socket, &error))
}
