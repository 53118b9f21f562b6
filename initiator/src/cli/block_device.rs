//! `device`: the helper process that provides a block device. It is used by `claim --device`, by the `device`
//! setting of a resource group's LUN, and by the OCF agent.

use std::io;
use std::path::PathBuf;

use clap::{Args, ValueEnum};

use super::failure::Failure;
use super::output;
use super::signals::Signals;
use crate::nbd::local;
use crate::supervisor::ignore_signals;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    action: Action,
    /// The symbolic link to the device.
    link: PathBuf,
    /// The environment variable with the path of the NBD socket.
    #[arg(long, value_name = "NAME", default_value = "NBD_SOCKET")]
    socket_variable: String,
    /// With `run`: fail the device's I/O if the NBD server does not respond for this long.
    #[arg(long, value_name = "SECONDS")]
    timeout: Option<u64>,
    /// With `stop`: fail, after detaching the device, if it could not be flushed.
    #[arg(long)]
    must_flush: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Action {
    /// Provide the device until it is stopped.
    Run,
    /// Exit with 0 if the device is ready.
    Status,
    /// Fail the I/O requests that were in flight when the `run` process was killed.
    Abort,
    /// Flush and detach the device, or clean up after a process that was killed.
    Stop,
}

pub(super) async fn run(arguments: &Arguments) -> Result<(), Failure> {
    let Arguments { link, socket_variable, .. } = arguments;
    let server = std::env::var_os(socket_variable).map(PathBuf::from);
    let result = match arguments.action {
        Action::Run => {
            let server = server.ok_or_else(|| Failure::usage(format!("{socket_variable} is not set")))?;
            // Set the process name, which would otherwise be `exe` because it was started as /proc/self/exe.
            let _ = rustix::thread::set_name(c"lunkeep-device");
            // A reload that is sent to every process of a service must not take its disk away.
            let _handlers = ignore_signals().map_err(|error| Failure::at(link, error))?;
            let mut signals = Signals::listen()?;
            local::run(link, &server, arguments.timeout, signals.next()).await
        }
        Action::Status => local::status(link, server.as_deref()).await,
        Action::Abort => local::abort(link).await,
        Action::Stop => local::stop(link, server.as_deref()).await.and_then(|flushed| {
            let Err(error) = flushed else { return Ok(()) };
            let message = format!("the final flush failed, and the last writes may be missing: {error}");
            if arguments.must_flush {
                return Err(io::Error::other(message));
            }
            output::note(format_args!("warning: {}: {message}", link.display()));
            Ok(())
        }),
    };
    result.map_err(|error| Failure::at(link, error))
}
