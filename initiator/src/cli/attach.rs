//! `attach`: a LUN as a local block device.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use clap::Args;
use lunkeep_common::scsi::Lun;
use lunkeep_common::text::shell;
use serde_json::json;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::task::JoinSet;

use super::connection::ConnectionArguments;
use super::device::{self, Opened, PathArguments};
use super::failure::{Exit, Failure};
use super::job::{GraceArguments, Job, JobArguments, Limits, SUPERVISION_HELP, interrupted};
use super::place::{Place, exit_code};
use super::signals::Signals;
use super::{argument, output, size, url};
use crate::block::{BlockDevice, Event, Io};
use crate::cli::argument::RedactingParser;
use crate::nbd::{Export, Server};
use crate::tasks;

#[derive(Debug, Args)]
#[command(after_long_help = SUPERVISION_HELP)]
pub(super) struct Arguments {
    /// iscsi://[user[%password]@]host[:port]/target/lun, or env:NAME for the URL in that variable
    #[arg(value_parser = RedactingParser(argument::url))]
    url: url::Url,
    /// Unix socket for the NBD server, created with mode 0600. Required without COMMAND; with COMMAND, the
    /// default is a temporary socket.
    #[arg(long, value_name = "PATH", required_unless_present = "command")]
    socket: Option<PathBuf>,
    /// Also export this LUN of the target, over the same session. The export name is the LUN number. May be repeated.
    #[arg(long = "also-lun", value_name = "LUN", value_parser = argument::lun, conflicts_with = "paths")]
    also: Vec<Lun>,
    /// Reject all writes.
    #[arg(long)]
    read_only: bool,
    /// NBD export name. The LUN is also served as the default export (the empty name).
    #[arg(long, value_name = "NAME", default_value = "")]
    export: String,
    #[command(flatten)]
    grace: GraceArguments,
    #[command(flatten)]
    paths: PathArguments,
    #[command(flatten)]
    connection: ConnectionArguments,
    /// Run this command while the LUN is attached, with NBD_SOCKET and NBD_URI set, and exit with its exit code.
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// An attached LUN and its export.
struct Attached {
    lun: Lun,
    opened: Opened,
    export: String,
    read_only: bool,
}

impl Attached {
    fn new(arguments: &Arguments, lun: Lun, opened: Opened, export: String) -> Self {
        let read_only = arguments.read_only || opened.device.geometry().read_only;
        Self { lun, opened, export, read_only }
    }

    fn export(&self, arguments: &Arguments) -> Export {
        let device = self.opened.device.clone();
        let description = format!("{} at {}", device.geometry().identity, arguments.url.portal);
        Export { name: self.export.clone(), description, read_only: self.read_only, device }
    }
}

/// Opens the URL's LUN and those of `--also-lun`.
async fn open(arguments: &Arguments) -> Result<(Attached, Vec<Attached>), Failure> {
    let Arguments { url, connection, paths, .. } = arguments;
    let first = device::open(url, &paths.paths, connection, paths).await?;
    let mut more = Vec::new();
    for &lun in &arguments.also {
        more.push(Attached::new(arguments, lun, first.beside(lun).await?, lun.to_string()));
    }
    Ok((Attached::new(arguments, url.lun, first, arguments.export.clone()), more))
}

pub(super) async fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let mut signals = Signals::listen_as_supervisor()?;
    let (place, socket) = Place::bind(arguments.socket.as_deref())?;
    let Some(opened) = signals.unless_stopped(open(arguments)).await else {
        // Without COMMAND, a signal is the ordinary way to end.
        return Ok(if arguments.command.is_empty() { Exit::Success.into() } else { interrupted() });
    };
    let (first, more) = opened?;
    let mut server = Server::new(socket, first.export(arguments))?;
    for attached in &more {
        server = server.and(attached.export(arguments))?;
    }
    let unflushed = server.unflushed();
    let result = serve(arguments, &first, &more, server, &place, &mut signals).await;
    drop(place);
    if signals.is_forced() {
        return result;
    }
    // Flush and log out even if `serve` failed, but exit with the error from `serve`. A failed logout after a
    // successful flush loses no data.
    let ended = end([first].into_iter().chain(more).collect(), unflushed, &mut signals).await;
    if let (Err(_), Err(failure)) = (&result, &ended) {
        output::error(failure);
    }
    let code = result?;
    ended.map(|()| code)
}

/// Serves until a signal arrives, the command exits, or the device fails.
async fn serve(
    arguments: &Arguments,
    first: &Attached,
    more: &[Attached],
    server: Server,
    place: &Place,
    signals: &mut Signals,
) -> Result<ExitCode, Failure> {
    let device = &first.opened.device;
    let mut events = device.events();
    let mut others = JoinSet::new();
    for attached in more {
        others.spawn(tasks::boxed(listen(attached.export.clone(), attached.opened.device.clone())));
    }
    let (end, writes_lost) = (server.end(), server.writes_lost());
    let mut serving = tasks::spawn(server.run());
    let variables = place.variables(&arguments.export);
    // Run COMMAND in the foreground and without a watchdog timeout, so that Ctrl-Z can suspend it. This is
    // safe because `attach` holds no reservation that another node could take over.
    let flags = JobArguments { grace: arguments.grace, foreground: true, allow_overlap: true };
    let job = Job::start(&arguments.command, variables, flags, Limits::default(), signals).await?;
    let Some(mut job) = job else { return Ok(interrupted()) };
    if !job.has_command() || arguments.connection.json {
        announce(arguments, first, more, place);
    }
    let failure = tokio::select! {
        _ = job.wait(signals) => None,
        failure = disk_ended(&mut events, device) => Some(failure),
        () = writes_lost.cancelled() => None,
        served = &mut serving => {
            let why = served.map_or_else(|error| error.to_string(), |served| match served {
                Ok(()) => "it ended".to_owned(),
                Err(error) => error.to_string(),
            });
            job.stop(signals).await;
            return Err(Failure::local(format!("{}: {why}", place.path.display())));
        }
    };
    job.stop(signals).await;
    let result = failure.map_or_else(|| job.exit_code(), Err);
    end.cancel();
    let drained = tokio::select! {
        drained = serving => drained,
        () = signals.second() => return Err(second_signal_error()),
    };
    if writes_lost.is_cancelled() {
        let message =
            "the target has lost unflushed writes or replaced the LUN's content, so the LUN was detached";
        return Err(Failure { exit: Exit::Lost, message: message.into() });
    }
    exit_code(result?, drained)
}

/// Reports the LUN's events, and returns when the device has failed permanently.
async fn disk_ended(events: &mut Receiver<Event>, device: &Arc<dyn BlockDevice>) -> Failure {
    let message = loop {
        match events.recv().await {
            Ok(Event::Dead { reason }) => break reason,
            Ok(event) => report(&event, device, "the LUN"),
            Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => break "the LUN is no longer available".into(),
        }
    };
    Failure { exit: Exit::Lost, message }
}

/// Flushes any writes that clients left unflushed, and logs out.
async fn end(
    all: Vec<Attached>,
    unflushed: impl Fn(usize) -> bool,
    signals: &mut Signals,
) -> Result<(), Failure> {
    let flushes = async {
        let mut result = Ok(());
        for (index, Attached { lun, opened, .. }) in all.iter().enumerate() {
            // Flush only if there are unflushed writes, because a flush fails if another node has reserved
            // the LUN in the meantime.
            if unflushed(index) {
                let flushed = opened.device.submit(Io::Flush).await.map(drop);
                let failed = |error| Failure::from(error).while_doing(format_args!("LUN {lun}"));
                result = result.and(flushed.map_err(failed));
            }
        }
        result
    };
    let flushed = tokio::select! {
        flushed = flushes => flushed,
        () = signals.second() => return Err(second_signal_error()),
    };
    for attached in all {
        signals.tidy(attached.opened.close()).await;
    }
    flushed
}

fn second_signal_error() -> Failure {
    let message = "stopped by a second signal; unflushed writes may be lost".into();
    Failure { exit: Exit::Lost, message }
}

/// Reports a LUN's event on standard error.
fn report(event: &Event, device: &Arc<dyn BlockDevice>, lun: &str) {
    match event {
        Event::Flushed | Event::Absent => {}
        Event::Geometry => output::note(format_args!("{lun} has {} bytes now", device.geometry().size)),
        Event::PathLost { path, reason } => {
            output::note(format_args!("path {path} is lost: {reason}; requests use another path or wait"));
        }
        Event::PathUp { path } => output::note(format_args!("path {path} is in use")),
        Event::WriteLost { sense } => output::note(format_args!("{lun} has lost writes: {sense}")),
        Event::FlushFailed => output::note(format_args!("{lun} has failed a flush")),
        Event::UnitAttention { asc } => output::note(format_args!("{lun} reports {asc:?}")),
        Event::Replaced { reason } | Event::Dead { reason } => output::note(reason),
    }
}

/// Reports the events of an additional LUN. Skips path events, because they are already reported for the
/// first LUN, which uses the same session.
async fn listen(number: String, device: Arc<dyn BlockDevice>) {
    let mut events = device.events();
    loop {
        match events.recv().await {
            Ok(Event::PathLost { .. } | Event::PathUp { .. }) | Err(RecvError::Lagged(_)) => {}
            Ok(event) => report(&event, &device, &format!("LUN {number}")),
            Err(RecvError::Closed) => return,
        }
    }
}

fn announce(arguments: &Arguments, first: &Attached, more: &[Attached], place: &Place) {
    let Attached { opened, read_only, .. } = first;
    let (path, name) = (&place.path, &arguments.export);
    let uri = place.uri(name);
    let geometry = opened.device.geometry();
    let paths = opened.paths();
    if arguments.connection.json {
        // Print the JSON on one line, so that a script can read a line to wait until the export is ready.
        output::line(json!({
            "socket": path.display().to_string(),
            "uri": uri,
            "export": arguments.export,
            "size": geometry.size,
            "block_length": geometry.block_len,
            "identity": geometry.identity,
            "read_only": read_only,
            "paths": paths,
            "also": more.iter().map(|attached| also(attached, place)).collect::<Vec<_>>(),
        }));
        return;
    }
    let show = |attached: &Attached| {
        let geometry = attached.opened.device.geometry();
        let how = if attached.read_only { ", read-only" } else { "" };
        format!("{} ({}{how})", geometry.identity, size::show(geometry.size))
    };
    output::line(format_args!("{} at {}", show(first), path.display()));
    for path in &paths {
        output::line(format_args!("  path {path}"));
    }
    let named = if name.is_empty() { String::new() } else { format!(" -N {}", shell(name)) };
    output::line(format_args!("  qemu-img info {}", shell(&uri)));
    output::line(format_args!("  qemu-system-x86_64 -drive {}", shell(&place.drive(name))));
    output::line(format_args!("  guestfish --format=raw -a {}", shell(&place.guestfish(name))));
    let path = shell(&path.display().to_string());
    output::line(format_args!("  sudo nbd-client -unix {path}{named} -b {} /dev/nbd0", geometry.block_len));
    for attached in more {
        let Attached { export, .. } = attached;
        output::line(format_args!("  LUN {export}, {}: {}", show(attached), shell(&place.uri(export))));
    }
    output::line(if more.is_empty() { "Ctrl-C detaches it." } else { "Ctrl-C detaches them." });
}

/// The JSON description of an additional LUN.
fn also(attached: &Attached, place: &Place) -> serde_json::Value {
    let Attached { opened, export, read_only, .. } = attached;
    let geometry = opened.device.geometry();
    json!({
        "uri": place.uri(export),
        "export": export,
        "size": geometry.size,
        "block_length": geometry.block_len,
        "identity": geometry.identity,
        "read_only": read_only,
    })
}
