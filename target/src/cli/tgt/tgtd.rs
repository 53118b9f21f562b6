//! `tgtd`: `serve` without targets, with a socket for `tgtadm`.

use std::ffi::OsString;
use std::fs::{self, File, Permissions, TryLockError};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use clap::{CommandFactory as _, Parser};
use rustix::process::{Signal, getpid, kill_process, setsid};

use super::admin::{Admin, Nop};
use super::api::Api;
use super::args::{Options, Request};
use super::error::{Error, REFUSED};
use super::local::Local;
use super::paths::{RunDirectory, StateDirectory};
use super::portals;
use super::wire::{self, Call, Reply};
use crate::cli::{output, serve};
use crate::image::disk::is_out_of_space;
use crate::import::tgt::table::{self, Kind, number};
use crate::limits::CONTROL_BODY_LEN_MAX;
use crate::settings::control_socket::Reachable;
use crate::settings::model::ServeSpec;
use crate::store::runtime::within;
use crate::tasks;

const POLL: Duration = Duration::from_millis(5);

/// Time allowed for `tgtadm` to send its request or to take its reply.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Start a tgtd-compatible server, to be configured with tgtadm
#[derive(Debug, Parser)]
#[command(name = "tgtd", version = lunkeep_console::LONG_VERSION, infer_long_args = true, args_override_self = true)]
#[command(after_help = "See docs/operating/from-tgt.md.")]
struct Args {
    /// Stay in the foreground, and log to standard error
    #[arg(short, long, visible_alias = "nodaemonize", visible_short_alias = 'D')]
    foreground: bool,

    /// The number by which tgtadm selects this daemon
    #[arg(short = 'C', long, value_name = "N", default_value = "0", value_parser = port)]
    control_port: u16,

    /// Any of portal=ADDR[:PORT], nop_interval=SECONDS and nop_count=N [default: port 3260, all addresses]
    #[arg(long, value_name = "KEY=VALUE,...", value_parser = Iscsi::parse)]
    iscsi: Option<Iscsi>,

    /// Has no effect
    #[arg(short = 't', long = "nr_iothreads", value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    nr_iothreads: Option<u32>,

    #[arg(long, hide = true)]
    iser: Option<String>,

    /// Write the process id to this file
    #[arg(short, long, value_name = "FILE")]
    pid_file: Option<PathBuf>,

    /// Set to 1 to enable debug logging
    #[arg(short, long, value_name = "0|1", default_value = "0", value_parser = clap::value_parser!(u8).range(0..=1))]
    debug: u8,

    /// Internal: marks the child process that runs in the background.
    #[arg(long, hide = true)]
    background: bool,
}

fn port(text: &str) -> Result<u16, &'static str> {
    number(text).ok_or("not a number from 0 to 65535")
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Iscsi {
    portals: Vec<SocketAddr>,
    nop: Nop,
}

#[derive(Debug, thiserror::Error)]
enum IscsiError {
    #[error("{0}: not a number from 0 to 65535")]
    Count(String),
    #[error("{0} is not supported")]
    Unsupported(String),
    #[error(transparent)]
    Portal(#[from] io::Error),
}

impl Iscsi {
    fn parse(text: &str) -> Result<Self, IscsiError> {
        let mut iscsi = Self::default();
        for pair in text.split(',').filter(|pair| !pair.is_empty()) {
            let count = |value: &str| value.parse().map_err(|_| IscsiError::Count(pair.into()));
            match pair.split_once('=') {
                Some(("portal", value)) => iscsi.portals.extend(portals::resolve(value)?),
                Some(("nop_interval", value)) => iscsi.nop.interval = count(value)?,
                Some(("nop_count", value)) => iscsi.nop.count = count(value)?,
                _ => return Err(IscsiError::Unsupported(pair.into())),
            }
        }
        Ok(iscsi)
    }
}

pub(super) fn command() -> clap::Command {
    Args::command()
}

pub(super) fn run(arguments: &[OsString]) -> ExitCode {
    let args = match Args::try_parse_from(["tgtd".into()].iter().chain(arguments)) {
        Ok(args) => args,
        Err(error) => {
            let exit = if error.use_stderr() { REFUSED } else { 0 };
            lunkeep_console::usage(error);
            return exit.into();
        }
    };
    let threads = args.nr_iothreads.map(|count| count.to_string());
    for (name, value) in [("nr_iothreads", &threads), ("iser", &args.iser)] {
        match value.as_ref().filter(|_| !args.background).map(|value| table::check(Kind::Daemon, name, value))
        {
            Some(Ok(Some(note))) => output::named("tgtd", format_args!("note: {note}")),
            Some(Err(refusal)) => {
                output::named("tgtd", refusal);
                return REFUSED.into();
            }
            _ => {}
        }
    }
    let started = RunDirectory::of(args.control_port).and_then(|directory| {
        directory.create()?;
        if args.foreground || args.background {
            serve(&args, &directory)
        } else {
            spawn(arguments, &directory)
        }
    });
    started.unwrap_or_else(|error| {
        output::named("tgtd", error);
        ExitCode::FAILURE
    })
}

fn lock(directory: &RunDirectory) -> io::Result<File> {
    let path = directory.lock();
    let file = File::create(&path).map_err(|error| within(&path, &error))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            Err(io::Error::other(format!("another tgtd is using {}", path.display())))
        }
        Err(TryLockError::Error(error)) => Err(within(&path, &error)),
    }
}

/// Starts the daemon in the background. Unlike tgt, returns only once it is ready or has failed.
fn spawn(arguments: &[OsString], directory: &RunDirectory) -> io::Result<ExitCode> {
    let path = directory.log();
    // Take the lock first, so that the log of a running daemon is not truncated.
    let held = lock(directory)?;
    let log = File::create(&path).map_err(|error| within(&path, &error))?;
    drop(held);
    let mut command = Command::new(std::env::current_exe()?);
    command.arg0("tgtd").args(arguments).arg("--background");
    let mut daemon = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn()?;
    let api = Api::new(directory.control_socket());
    while daemon.try_wait()?.is_none() {
        if api.status().is_ok_and(|status| status.pid == daemon.id()) {
            return Ok(ExitCode::SUCCESS);
        }
        thread::sleep(POLL);
    }
    for line in fs::read_to_string(&path)?.lines() {
        output::named("tgtd", line.strip_prefix("tgtd: ").unwrap_or(line));
    }
    Ok(ExitCode::FAILURE)
}

fn serve(args: &Args, directory: &RunDirectory) -> io::Result<ExitCode> {
    // Scripts look for the daemon by this name.
    rustix::thread::set_name(c"tgtd")?;
    let _lock = lock(directory)?;
    let state = StateDirectory::create(directory)?;
    let pid_file = args.pid_file.as_ref().map(std::path::absolute).transpose()?;
    let socket = directory.admin_socket();
    let listener = listen(directory).map_err(|error| within(&socket, &error))?;
    if args.background {
        setsid()?;
        std::env::set_current_dir("/")?;
    }
    let Iscsi { portals, nop } = args.iscsi.clone().unwrap_or_default();
    let mut flags: Vec<OsString> = ["serve", "--allow-short-secrets"].map(Into::into).into();
    flags.extend(["--control".into(), directory.control_socket().into()]);
    flags.extend(portals.iter().map(|portal| format!("--listen={portal}").into()));
    flags.extend((args.debug == 1).then(|| "--log=debug".into()));
    let mut launch = serve::Launch::of(serve::ServeArgs::try_parse_from(flags).map_err(io::Error::other)?);
    let (read, fallback_state) = (launch.read, Some(state.path.clone()));
    launch.read = Box::new(move || {
        let mut spec = ServeSpec { fallback_state: fallback_state.clone(), is_tgtd: true, ..read()? };
        if let Some(times) = nop.ping() {
            (spec.settings.session.ping_interval, spec.settings.session.ping_timeout) = times;
        }
        Ok(spec)
    });
    let (started, server) = mpsc::channel();
    launch.started = Box::new(move |manager| drop(started.send(Local::new(manager))));
    let (api, port, debug) = (Api::new(directory.control_socket()), args.control_port, args.debug == 1);
    // Until the server runs, `tgtadm` connections stay in the listen backlog.
    tasks::spawn_thread("tgtadm", move || {
        if let Ok(local) = server.recv() {
            accept(&listener, &Arc::new(Admin::new((api, local), state, port, nop, debug)));
        }
    })?;
    if let Some(path) = &pid_file {
        match fs::write(path, format!("{}\n", std::process::id())).map_err(|error| within(path, &error)) {
            Err(error) if is_out_of_space(&error) => output::named("tgtd", format_args!("note: {error}")),
            written => written?,
        }
    }
    let _console = lunkeep_console::detach();
    let exit = serve::launch(launch);
    pid_file.iter().chain([&socket]).for_each(|path| drop(fs::remove_file(path)));
    Ok(exit.into())
}

/// Binds the socket for `tgtadm`, replacing any stale socket of a killed daemon. The caller must hold the run
/// directory's lock.
fn listen(directory: &RunDirectory) -> io::Result<UnixListener> {
    let path = directory.admin_socket();
    drop(fs::remove_file(&path));
    let listener = UnixListener::bind(Reachable::to(&path)?.path())?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    Ok(listener)
}

fn accept(listener: &UnixListener, admin: &Arc<Admin>) {
    for stream in listener.incoming() {
        let admin = admin.clone();
        let work = |stream| {
            tasks::spawn_thread("tgtadm", move || {
                if let Err(error) = answer(stream, &admin) {
                    tracing::warn!(%error, "a tgtadm call was cut short");
                }
            })
        };
        if let Err(error) = stream.and_then(work) {
            tracing::warn!(%error, "cannot accept a tgtadm call");
            thread::sleep(Duration::from_secs(1));
        }
    }
}

fn answer(stream: UnixStream, admin: &Admin) -> io::Result<()> {
    stream.set_read_timeout(Some(CALL_TIMEOUT))?;
    stream.set_write_timeout(Some(CALL_TIMEOUT))?;
    let call: Call = wire::receive(&stream, CONTROL_BODY_LEN_MAX)?;
    let mut reply = Reply::default();
    let options = Options::parse(&call.arguments).map_err(Error::invalid);
    let request = options.and_then(|options| Ok((options.request()?, options.notes()?)));
    let stops = matches!(request, Ok((Request::Shutdown, _)));
    let directory = call.directory.as_deref();
    let done = match &call.reset {
        Some(image) => admin.reset(&directory.unwrap_or("".as_ref()).join(image)),
        None => request.and_then(|(request, notes)| {
            admin.run(request, directory, &mut reply).map(|()| reply.note(notes))
        }),
    };
    if let Err(error) = done {
        reply.exit = error.exit();
        reply.stderr.push(error.to_string());
    }
    let sent = wire::send(&stream, &reply);
    if stops && reply.exit == 0 {
        // Leak the connection. `tgtadm` waits for it to close, and so returns only once `tgtd` has exited.
        std::mem::forget(stream);
        kill_process(getpid(), Signal::TERM)?;
    }
    sent
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iscsi_options_are_parsed() {
        let iscsi =
            Iscsi::parse("portal=127.0.0.1,nop_interval=1,nop_count=3,portal=[::1]:9,portal=:7,").unwrap();
        let portals = Vec::from_iter(iscsi.portals.iter().map(ToString::to_string));
        assert_eq!(portals, ["127.0.0.1:3260", "[::1]:9", "0.0.0.0:7"]);
        assert_eq!(iscsi.nop.ping(), Some((Duration::from_secs(1), Duration::from_secs(3))));
        assert_eq!(
            Iscsi::parse("nop_intervall=1").unwrap_err().to_string(),
            "nop_intervall=1 is not supported"
        );
    }
}
