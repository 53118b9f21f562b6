//! `lunkeep-target serve`: opens the images, serves them until a signal arrives, and closes them.

mod args;
mod check;
mod connect;
mod facts;
pub(super) mod help;
mod known_disks;
mod launcher;
mod link;
mod log_file;
mod notify;
mod resources;
mod signals;
mod sys;

use std::fmt::Display;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::text::escape;
use lunkeep_common::text::shell;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

pub(super) use args::ServeArgs;
use lunkeep_host::descriptors;
use signals::Signals;

use self::facts::{Endpoints, ServerInfo};
use self::launcher::Role;
use self::link::Link;
use self::notify::ServiceManager;
pub(super) use self::resources::raise_open_files;
use super::{Exit, output};
use crate::http::listen::ControlSocket;
use crate::http::registry;
use crate::http::web::WebListener;
use crate::image::disk::is_out_of_space;
use crate::limits::LOGOUT_SECONDS;
use crate::manager::configuration::Reader;
use crate::manager::gateway::config_store::ConfigStore;
use crate::manager::gateway::known::KnownRecords;
use crate::manager::journal::{self, Journal};
use crate::manager::state::{ConfigSource, Manager};
use crate::manager::status::views::missing_address;
use crate::server::check_address;
use crate::server::config::IoEngine;
use crate::server::{Server, ShutdownReport, StartError};
use crate::settings::control_socket::ControlError;
use crate::settings::io::Engine;
use crate::settings::model::{RULE_KEYS, ServeSpec};
use crate::settings::paths::folder_of;
use crate::settings::spec::Control;
use crate::store::known_disks::KnownDisks;
use crate::store::{StateLocation, runtime};
use crate::tasks;
use crate::volume::create::clone;
use crate::volume::error::CloseError;
use crate::volume::lun::{FailedLuns, Prepared, gateway_of};
use crate::volume::open::check::check as check_images;
use crate::volume::open::server_config::server_config;

/// How long shutdown waits for the I/O of sessions that did not log out.
const GRACE: Duration = Duration::from_secs(5);

/// How long to wait for startup to stop after a signal has interrupted it.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of attempts to open a gateway's LUNs while its group's configuration keeps changing.
const OPEN_ATTEMPTS_MAX: u32 = 20;

/// Time allowed for flushing the images before initiators are asked to log out.
const EARLY_FLUSH: Duration = Duration::from_secs(20);

/// The delay before a slow shutdown first logs what it is waiting for, and the interval of later messages.
const FIRST_WAIT_REPORT: Duration = Duration::from_secs(2);
const NEXT_WAIT_REPORT: Duration = Duration::from_secs(10);

/// How to run a server, for `serve` and `tgtd`.
pub(super) struct Launch {
    args: ServeArgs,
    /// Reads the settings, at the start and at each reload.
    pub(super) read: Reader,
    /// Receives the manager once the server runs.
    pub(super) started: Box<dyn FnOnce(Arc<Manager>) + Send>,
    /// Gets the startup report, in place of standard output.
    link: Option<Link>,
}

impl Launch {
    pub(super) fn of(args: ServeArgs) -> Self {
        Self {
            args: args.clone(),
            read: Box::new(move || args.settings()),
            started: Box::new(drop),
            link: None,
        }
    }
}

/// Runs `serve`, without `--check`. The process must not have started a thread.
pub(super) fn run(args: ServeArgs) -> ExitCode {
    // A job whose command is an empty variable would otherwise never end.
    if args.command.is_empty() && std::env::args_os().next_back().is_some_and(|word| word == "--") {
        return Exit::Usage.with_error("there is no command after `--`; add one, or remove the `--`").into();
    }
    let mut link = None;
    if args.background || !args.command.is_empty() {
        match launcher::split(args.background) {
            Ok(Role::Server(own)) => link = Some(own),
            Ok(Role::Launcher(launcher)) => {
                return launcher.run(&args.command).map_or_else(|error| failed(error).into(), ExitCode::from);
            }
            Err(error) => return failed(format_args!("cannot start the server: {error}")).into(),
        }
    }
    // A server's output must not block.
    let _console = lunkeep_console::detach();
    launch(Launch { link, ..Launch::of(args) }).into()
}

pub(super) fn launch(launch: Launch) -> Exit {
    try_launch(launch).unwrap_or_else(|exit| exit)
}

fn try_launch(mut launch: Launch) -> Result<Exit, Exit> {
    let args = &launch.args;
    start_log(&args.log)?;
    let mut spec = (launch.read)().map_err(|error| Exit::Usage.with_error_lines(error))?;
    if args.takes_free_port(&spec) {
        let read = launch.read;
        launch.read = Box::new(move || read().map(on_free_port));
        spec = on_free_port(spec);
    }
    let group = ConfigStore::join(&mut spec).map_err(|error| Exit::Failure.with_error_lines(error))?;
    if group.as_ref().is_some_and(ConfigStore::is_new) {
        spec.check_rules(args.rule_advice()).map_err(|error| Exit::Usage.with_error_lines(error))?;
    }
    spec.notes.iter().for_each(output::note);
    if args.for_backup {
        // A backup that is killed must not leave the images locked.
        rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM))
            .map_err(failed)?;
    } else {
        note_portals(&spec, args);
    }
    if args.check {
        return Ok(check::run(&spec, args.config.as_deref(), args.json));
    }
    // Check the I/O engine before any image is created.
    spec.io_config().map_err(failed)?;
    raise_open_files();
    if !args.for_backup {
        check_portals(&spec)?;
    }
    // Reserve the spare file descriptors before opening any image, so that they get low numbers and stay
    // usable even if RLIMIT_NOFILE is lowered later.
    descriptors::reserve();
    let runtime = resources::runtime().map_err(|error| {
        failed(resources::advise(format!("cannot start the worker threads: {error}"), &spec))
    })?;
    let exit = runtime.block_on(serve(Arc::new(spec), group, launch));
    // Hung I/O must not keep the process from exiting.
    runtime.shutdown_background();
    exit
}

fn note_portals(spec: &ServeSpec, args: &ServeArgs) {
    if spec.chooses_portals() && args.command.is_empty() {
        note_closed_targets(spec, args.config.is_some());
    }
    for portal in spec.listeners() {
        missing_address(portal.listen).iter().for_each(output::note);
    }
}

/// Fails if a portal cannot listen, before any image or state is changed.
fn check_portals(spec: &ServeSpec) -> Result<(), Exit> {
    for portal in spec.listeners() {
        let address = portal.listen;
        let Err(source) = check_address(address) else { continue };
        // A host without IPv6 serves the other default portals.
        if spec.chooses_portals() && source.kind() != ErrorKind::AddrInUse {
            continue;
        }
        // If the server is running already, its images say so more clearly than its port.
        if let Some(error) = check_images(spec, &mut Vec::new()).err().into_iter().flatten().next() {
            return Err(Exit::Failure.with_error_lines(error.lines()));
        }
        return Err(failed(explain(&StartError::Bind { address, source }, spec.is_tgtd)));
    }
    Ok(())
}

fn on_free_port(mut spec: ServeSpec) -> ServeSpec {
    if spec.default_portals {
        spec.portals.iter_mut().for_each(|portal| portal.listen.set_port(0));
    }
    spec
}

fn failed(error: impl Display) -> Exit {
    Exit::Failure.with_error(error)
}

fn start_log(filter: &str) -> Result<(), Exit> {
    let crates = ["image", "protocol", "engine", "volume"];
    let filter = EnvFilter::try_new(lunkeep_console::log::complete_filter(filter, "lunkeep_target", &crates))
        .map_err(|error| {
            Exit::Usage.with_error(format_args!(
                "--log {filter:?}: {error}; write error, warn, info, debug or trace"
            ))
        })?;
    lunkeep_console::log::start(filter, false).map_err(|error| Exit::Usage.with_error(error))
}

fn note_closed_targets(spec: &ServeSpec, has_file: bool) {
    for target in spec.targets.iter().filter(|target| !target.access.has_rule()) {
        match target.name.as_ref().filter(|_| has_file) {
            Some(name) => output::note(format_args!(
                "only this user and root on this host may log in to {name}; for others, {RULE_KEYS}"
            )),
            None => output::note(
                "only this user and root on this host may log in; to admit its other users, such as libvirt's, add \
                 --allow-from 127.0.0.1, and for another host --allow-initiator NAME",
            ),
        }
    }
}

/// Opens the LUNs. If the gateway group's configuration changes meanwhile, replaces `spec` and reopens the
/// LUNs, because the change may have completed without waiting for this gateway to apply it.
async fn open(
    spec: &mut Arc<ServeSpec>,
    group: Option<&ConfigStore>,
    signals: &mut Signals,
) -> Result<(Prepared, FailedLuns), Exit> {
    for _ in 0..OPEN_ATTEMPTS_MAX {
        let own = Arc::clone(spec);
        let mut opening = tasks::spawn_blocking(move || Prepared::open_all(&own));
        let opened = tokio::select! {
            opened = &mut opening => opened,
            () = signals.first() => {
                // Cancel any running copy of a golden image, and give it time to remove its partial file.
                clone::set_cancelled(true);
                drop(tokio::time::timeout(CANCEL_TIMEOUT, opening).await);
                return Err(failed("stopped by a signal before anything was served"));
            }
        };
        let opened = opened.map_err(|error| error.to_string()).and_then(|it| it.map_err(|e| e.lines()));
        let newer = async {
            let Some(group) = group else { return Ok(None) };
            if opened.is_ok() {
                group.enrol(spec).await?;
            }
            group.newer_settings(spec).await
        };
        match (newer.await, opened) {
            (Ok(None), Ok(opened)) => return Ok(opened),
            (Ok(Some(newer)), opened) => {
                output::note("the group's configuration has changed; opening the LUNs again");
                if let Ok((prepared, _)) = opened
                    && close(Closing::Prepared(prepared), None, signals).await == Exit::Killed
                {
                    return Err(Exit::Killed);
                }
                *spec = Arc::new(newer);
            }
            (_, Err(error)) => return Err(Exit::Failure.with_error_lines(resources::advise(error, spec))),
            (Err(error), Ok((prepared, _))) => {
                output::error(error);
                return Err(close(Closing::Prepared(prepared), None, signals).await);
            }
        }
    }
    Err(failed("the group's configuration keeps changing; start this gateway again later"))
}

async fn serve(mut spec: Arc<ServeSpec>, group: Option<ConfigStore>, launch: Launch) -> Result<Exit, Exit> {
    let Launch { args, read, started, link } = launch;
    let no_handler = |error| failed(format_args!("cannot install signal handlers: {error}"));
    let mut signals = Signals::new(args.config.is_none()).map_err(no_handler)?;
    // Install the handler before the slow steps, so that an early SIGHUP does not kill the process.
    let hangups =
        args.config.as_ref().map(|_| signal(SignalKind::hangup())).transpose().map_err(no_handler)?;
    if let Some(link) = &link {
        link.watch(signals.request.clone())
            .map_err(|error| failed(format_args!("cannot start a thread: {error}")))?;
    }
    clone::set_cancelled(false);
    let (prepared, failed_luns) = open(&mut spec, group.as_ref(), &mut signals).await?;
    let spec = &spec;
    prepared.notes.iter().for_each(output::note);
    resources::warn_of_low_limits(spec);
    let starting = async {
        let control = bind_control(spec, &prepared).map_err(failed)?;
        let web = match &spec.web {
            Some(web) => Some(WebListener::bind(web.listen).await.map_err(failed)?),
            None => None,
        };
        let mut record = known_disks::Record::load(spec);
        let shared_records = KnownRecords::read(spec, &prepared, &mut record.saved).await;
        let server = start(spec, &prepared, record.saved.clone(), args.for_backup).await?;
        Ok::<_, Exit>((control, web, record, shared_records, server))
    };
    let Ok((control, web, record, shared_records, server)) = starting.await else {
        return Err(close(Closing::Prepared(prepared), None, &mut signals).await);
    };
    let last_save = record.keep(&server.handle());
    let at = control.as_ref().map(ControlSocket::path);
    if let Some(socket) = at.filter(|_| !spec.is_tgtd) {
        let socket = escape(shell(&socket.to_string_lossy()));
        server.handle().set_control_command(format!("lunkeep-target ctl --socket {socket}"));
    }
    let listed =
        at.filter(|_| !args.for_backup).map(registry::register).transpose().unwrap_or_else(|error| {
            tracing::info!(%error, "cannot list this server in the runtime directory; `ctl` needs --socket");
            None
        });
    let doors = Endpoints { socket: at, web: web.as_ref().map(WebListener::address) };
    let mut facts = describe(spec, &prepared, &server.portals(), doors);
    if let Some(link) = link {
        facts.log.clone_from(&link.log);
        if let Err(error) = link.report(&facts, args.json) {
            output::error(format_args!("cannot report that the server is ready: {error}"));
            signals.request.cancel();
        }
    } else {
        announce(&facts, args.json);
    }
    // The servers of a backup and of a single command leave no history.
    let is_lasting = !args.for_backup && args.command.is_empty();
    let identity = args.config.as_deref().or(prepared.first_state());
    let journal_place = if is_lasting { journal::Place::of(&spec.state, identity) } else { None };
    let source = ConfigSource { read, file: args.config, group };
    let manager =
        Manager::serving(server.handle(), server.portals(), prepared, ServeSpec::clone(spec), source);
    *manager.inventory.failed() = failed_luns;
    let manager = Arc::new(manager);
    let journal = match journal_place {
        Some(place) => Journal::start(place, manager.inventory.clone()).await,
        None => None,
    };
    started(manager.clone());
    if let Err(error) = manager.start_monitor() {
        tracing::error!(%error, "cannot start the health monitor; LUNs will always be shown as ok");
    }
    shared_records.keep(spec, &manager.inventory);
    tasks::spawn(manager.clone().resume_merges());
    let stop_control = CancellationToken::new();
    tasks::spawn(stop_control.clone().run_until_cancelled_owned(manager.clone().follow_group()));
    if let Some(hangups) = hangups {
        tasks::spawn(reload_at(hangups, manager.clone()));
    }
    if let Some(control) = control {
        tasks::spawn(control.serve(manager.clone(), stop_control.clone()));
    }
    if let Some(web) = web {
        tasks::spawn(web.serve(manager.clone(), stop_control.clone()));
    }
    let service = ServiceManager::of_process(&|name| std::env::var_os(name)).map(Arc::new);
    let alive = service.as_ref().map(|service| {
        let luns = manager.luns();
        service.ready(&format!("LUNs served: {luns}"));
        tasks::spawn(feed_watchdog(service.clone(), manager.clone()))
    });
    let request = signals.request.clone();
    let requested = manager.stop.requested.clone();
    tasks::spawn(async move {
        requested.cancelled().await;
        request.cancel();
    });
    signals.first().await;
    if let Some(service) = &service {
        service.stopping();
    }
    tracing::info!("stopping: closing sessions and images; a second signal exits immediately");
    drop(listed);
    stop_control.cancel();
    manager.stop_monitor();
    manager.locks.cancel();
    clone::set_cancelled(true);
    tasks::spawn(report_waits(manager.clone()));
    let handle = server.handle();
    let ending = async {
        manager.hand_over().await;
        // Flush before asking initiators to log out, so that their own final flush is quick. Use a timeout in
        // case a disk hangs.
        drop(tokio::time::timeout(EARLY_FLUSH, manager.flush()).await);
        // A pair has removed its address by now, so no initiator could answer.
        if spec.replicated.is_none() {
            handle.take_leave(LOGOUT_SECONDS).await;
        }
        last_save.await;
        let report = server.shutdown(GRACE).await;
        if let Some(journal) = journal {
            journal.finish().await;
        }
        report
    };
    let failure = stop(ending, signals.next()).await;
    if failure == Some(Exit::Killed) {
        return Err(Exit::Killed);
    }
    let exit = close(Closing::Served(manager.clone()), failure, &mut signals).await;
    manager.stop.finish(exit == Exit::Success).await;
    // Stop feeding the watchdog only after the images are closed, because the final flush may be slow.
    if let Some(alive) = alive {
        alive.abort();
    }
    Ok(exit)
}

/// Starts the server and applies each LUN's I/O rate limits.
async fn start(
    spec: &ServeSpec,
    prepared: &Prepared,
    known: KnownDisks,
    for_backup: bool,
) -> Result<Server, Exit> {
    if let Some(error) = (spec.engine == Engine::Auto).then(IoEngine::io_uring_error).flatten() {
        tracing::info!(%error, "io_uring is unavailable; using threads for I/O");
    }
    let targets = || spec.targets.iter().zip(&prepared.targets);
    let mut setup = server_config(spec, prepared, known).map_err(failed)?;
    setup.tracks_ejected = true;
    // Hosts that wait for the real server must not find this one. The backup stores the portals of `spec`.
    for portal in setup.portals.iter_mut().filter(|_| for_backup) {
        portal.listen = (Ipv4Addr::LOCALHOST, 0).into();
    }
    let server = Server::start_with(setup, spec.io_config().map_err(failed)?).await;
    let server = server.map_err(|error| failed(explain(&error, spec.is_tgtd)))?;
    for (wanted, target) in targets() {
        for (number, lun) in wanted.images().filter(|(number, _)| target.luns.contains_key(number)) {
            server.handle().set_io_limits(&target.name, number, lun.io().limits).map_err(failed)?;
        }
    }
    Ok(server)
}

/// Pings the service manager's watchdog as long as the runtime schedules tasks and the LUN list can be
/// locked.
async fn feed_watchdog(service: Arc<ServiceManager>, manager: Arc<Manager>) {
    let Some(pace) = service.pace() else { return };
    loop {
        tokio::time::sleep(pace).await;
        // Lock the LUN inventory as a liveness check. A deadlock blocks here, and the watchdog fires.
        let _ = manager.luns();
        service.alive();
    }
}

/// Logs the images that hold up the shutdown, until the process ends.
async fn report_waits(manager: Arc<Manager>) {
    let mut pause = FIRST_WAIT_REPORT;
    loop {
        tokio::time::sleep(pause).await;
        let images = manager.busy_images();
        for image in &images {
            tracing::warn!(image = %image.display(), "shutdown is waiting for I/O on this image");
        }
        pause = if images.is_empty() { FIRST_WAIT_REPORT } else { NEXT_WAIT_REPORT };
    }
}

/// Reloads the configuration at each SIGHUP.
async fn reload_at(mut hangups: Signal, manager: Arc<Manager>) {
    while hangups.recv().await.is_some() {
        if let Err(refusal) = manager.clone().reload_when_possible().await {
            tracing::error!(reason = %refusal, "the configuration was not fully applied");
        }
    }
}

/// Binds the control socket, unless it is disabled.
fn bind_control(spec: &ServeSpec, prepared: &Prepared) -> Result<Option<ControlSocket>, ControlError> {
    // Create the state directory, which may not exist yet if there are no LUNs. If this fails, the bind below
    // reports the error.
    if let StateLocation::Folder(folder) = &spec.state {
        drop(std::fs::DirBuilder::new().recursive(true).mode(0o700).create(folder));
    }
    let path = spec.control_path(prepared.first_state());
    if path.is_none() && spec.control == Control::InState {
        output::note(
            "there is no control socket, because there is no image to put it beside; set `state` or `control`",
        );
    }
    let Some(path) = path else { return Ok(None) };
    match ControlSocket::bind(&path) {
        Err(error) if is_out_of_space(&error) => {}
        bound => return bound.map(Some),
    }
    let substitute = registry::substitutes(&path).find_map(|other| {
        runtime::create_private(folder_of(&other).into()).ok()?;
        ControlSocket::bind(&other).ok()
    });
    if substitute.is_none() {
        output::note(format_args!(
            "there is no space for the control socket {}; `ctl` needs a restart",
            path.display()
        ));
    }
    Ok(substitute)
}

/// Images to close.
enum Closing {
    /// Images that were opened but never served.
    Prepared(Prepared),
    Served(Arc<Manager>),
}

/// Closes every image. `failure`, if set, overrides the exit code.
async fn close(closing: Closing, failure: Option<Exit>, signals: &mut Signals) -> Exit {
    let never_served = matches!(closing, Closing::Prepared(_));
    let work = tasks::spawn_blocking(move || match closing {
        Closing::Prepared(prepared) => prepared.give_up(),
        Closing::Served(manager) => manager.close(),
    });
    let closed = tokio::select! {
            closed = work => closed.map_or_else(
    |error| failed(format_args!("closing the images failed: {error}")), |unclosed| report_closed(&unclosed)),
            () = signals.next() => killed(),
        };
    match failure {
        Some(failure) => failure,
        None if never_served && closed == Exit::Success => Exit::Failure,
        None => closed,
    }
}

/// Builds the startup report, and publishes the portals to the gateway groups.
fn describe(spec: &ServeSpec, prepared: &Prepared, bound: &[SocketAddr], doors: Endpoints<'_>) -> ServerInfo {
    let facts = ServerInfo::of(prepared, spec, bound, doors);
    let reachable: Vec<String> = facts.portals.iter().flat_map(|portal| portal.addresses.clone()).collect();
    let luns = prepared.targets.iter().flat_map(|target| target.luns.values());
    luns.filter_map(|lun| gateway_of(lun)).for_each(|gateway| gateway.set_portals(reachable.clone()));
    facts
}

fn announce(facts: &ServerInfo, json: bool) {
    if json {
        match serde_json::to_string(facts) {
            Ok(document) => output::line(document),
            Err(error) => output::error(format_args!("cannot write the server information as JSON: {error}")),
        }
    } else {
        output::line(facts);
    }
}

/// Waits for `shutdown`. Returns an exit code if a second signal (`again`) comes first.
async fn stop(
    shutdown: impl Future<Output = ShutdownReport>,
    again: impl Future<Output = ()>,
) -> Option<Exit> {
    tokio::select! {
        report = shutdown => {
            if !report.complete {
                output::note(format_args!("not all of {} sessions ended within {GRACE:?}", report.sessions));
            }
            None
        }
        () = again => Some(killed()),
    }
}

/// Reports the images that could not be closed.
fn report_closed(unclosed: &[(PathBuf, CloseError)]) -> Exit {
    for (path, error) in unclosed {
        output::error(format_args!("{}: {error}", path.display()));
    }
    if unclosed.is_empty() { Exit::Success } else { Exit::Failure }
}

fn killed() -> Exit {
    Exit::Killed.with_error("stopped immediately by a second signal; unflushed writes may be lost")
}

/// Formats a start error, with advice.
fn explain(error: &StartError, is_tgtd: bool) -> String {
    let StartError::Bind { address, source } = error else { return error.to_string() };
    let advice = match source.kind() {
        ErrorKind::AddrInUse if is_tgtd => {
            "the address is in use. Stop the program that uses it, or choose another port with --iscsi portal=ADDR:PORT"
        }
        ErrorKind::AddrInUse => {
            "the address is in use. Stop the program that uses it, or choose another port with --listen ADDR:PORT (or \
             `listen` in the configuration); port 0 picks a free one"
        }
        ErrorKind::AddrNotAvailable => "this host has no such address; use 0.0.0.0 or [::] for all addresses",
        ErrorKind::PermissionDenied => "ports below 1024 require privileges; 3260 does not",
        _ => return error.to_string(),
    };
    format!("cannot listen on {address}: {advice}")
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test]
    async fn second_signal_aborts_hung_shutdown() {
        assert_eq!(stop(pending(), ready(())).await, Some(Exit::Killed));
    }

    #[tokio::test]
    async fn shutdown_without_second_signal_does_not_override_exit_code() {
        for complete in [true, false] {
            assert_eq!(stop(ready(ShutdownReport { sessions: 1, complete }), pending()).await, None);
        }
    }

    #[test]
    fn image_close_error_gives_failure_exit_code() {
        assert_eq!(report_closed(&[]), Exit::Success);
        assert_eq!(report_closed(&[("a.vhdx".into(), CloseError::Gone)]), Exit::Failure);
    }
}
