//! `lunkeep-target serve`: opens the images, serves them until a signal arrives, and closes them.

mod args;
mod check;
pub(crate) mod connect;
pub(crate) mod facts;
pub(super) mod help;
mod io;
mod known_disks;
mod log;
pub(crate) mod notify;
mod resources;
mod signals;

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::text::escape;
use tokio_util::sync::CancellationToken;

pub use args::ServeArgs;
pub(super) use io::IoArgs;
use signals::{Hangups, Signals};

use self::facts::{Endpoints, ServerInfo};
use self::notify::ServiceManager;
pub(super) use self::resources::raise_open_files;
use super::{Exit, output};
use crate::http::listen::ControlSocket;
use crate::http::registry;
use crate::http::web::WebListener;
use crate::image::advice::shell;
use crate::image::disk::is_out_of_space;
use crate::limits::LOGOUT_SECONDS;
use crate::manager::configuration::Reader;
use crate::manager::gateway::config_store::ConfigStore;
use crate::manager::gateway::known::KnownRecords;
use crate::manager::state::{ConfigSource, Manager};
use crate::server::{ShutdownReport, StartError};
use crate::settings::control_socket::ControlError;
use crate::settings::model::{RULE_FLAGS, RULE_KEYS, ServeSpec, TargetSpec};
use crate::settings::paths::folder_of;
use crate::settings::portal_addresses;
use crate::settings::spec::{Control, PortalSpec};
use crate::store::files::descriptors;
use crate::store::{StateLocation, runtime};
use crate::tasks;
use crate::topology::access::Others;
use crate::volume::create::clone;
use crate::volume::error::CloseError;
use crate::volume::lun::{FailedLuns, Prepared, gateway_of};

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

/// Runs `serve`.
pub fn run(args: &ServeArgs) -> Exit {
    launch(Launch::of(args.clone(), IoArgs::default()))
}

/// How to run a server, for `serve` and `tgtd`.
pub(super) struct Launch {
    log: String,
    /// The configuration file, which SIGHUP rereads and changes are saved to.
    config: Option<PathBuf>,
    check: bool,
    json: bool,
    /// Reads the settings, at the start and at each reload.
    pub(super) read: Reader,
    /// Receives the manager once the server runs.
    pub(super) started: Box<dyn FnOnce(Arc<Manager>) + Send>,
}

impl Launch {
    pub(super) fn of(args: ServeArgs, io_args: IoArgs) -> Self {
        let (log, config, check, json) = (args.log.clone(), args.config.clone(), args.check, args.json);
        Self {
            log,
            config,
            check,
            json,
            read: Box::new(move || read(&args, &io_args)),
            started: Box::new(drop),
        }
    }
}

pub(super) fn launch(args: Launch) -> Exit {
    if let Err(error) = log::start(&args.log) {
        output::error(error);
        return Exit::Usage;
    }
    let mut spec = match (args.read)() {
        Ok(read) => read,
        Err(error) => {
            output::error_lines(error);
            return Exit::Usage;
        }
    };
    let group = match ConfigStore::join(&mut spec) {
        Ok(group) => group,
        Err(error) => {
            output::error_lines(error);
            return Exit::Failure;
        }
    };
    if group.as_ref().is_some_and(ConfigStore::is_new)
        && let Err(error) = spec.check_rules(rule_advice(args.config.is_some()))
    {
        output::error_lines(error);
        return Exit::Usage;
    }
    spec.notes.iter().for_each(output::note);
    if spec.chooses_portals() {
        note_closed_targets(&spec, args.config.is_some());
    }
    if args.check {
        return check::run(&spec, args.config.as_deref(), args.json);
    }
    // Check the I/O engine before any image is created.
    if let Err(error) = spec.io_config() {
        output::error(error);
        return Exit::Failure;
    }
    raise_open_files();
    // Reserve the spare file descriptors before opening any image, so that they get low numbers and stay
    // usable even if RLIMIT_NOFILE is lowered later.
    descriptors::reserve();
    let runtime = match resources::runtime() {
        Ok(runtime) => runtime,
        Err(error) => {
            output::error(resources::advise(format!("cannot start the worker threads: {error}"), &spec));
            return Exit::Failure;
        }
    };
    let exit = runtime.block_on(serve(Arc::new(spec), group, args));
    // Hung I/O must not keep the process from exiting.
    runtime.shutdown_background();
    exit
}

/// Reads the settings from the flags and the configuration file.
fn read(args: &ServeArgs, io_args: &IoArgs) -> Result<ServeSpec, String> {
    let mut spec = args.settings(io_args.allow_short_secrets)?;
    io_args.apply(&mut spec)?;
    spec.apply_ceph()?;
    if spec.default_portals && !portal_addresses::has_ipv6() {
        spec.portals.retain(|portal| portal.listen.is_ipv4());
    }
    spec.check_addresses()?;
    // A group serves its stored targets; `launch` checks this server's own if they are the first.
    if spec.ceph.group.is_none() {
        spec.check_rules(rule_advice(args.config.is_some()))?;
    }
    spec.images().try_for_each(|lun| spec.check_faults(lun))?;
    spec.notes.extend(connect::windows_secret_note(&spec));
    Ok(spec)
}

const fn rule_advice(has_file: bool) -> &'static str {
    if has_file { RULE_KEYS } else { RULE_FLAGS }
}

fn note_closed_targets(spec: &ServeSpec, has_file: bool) {
    for target in spec.targets.iter().filter(|target| !target.access.has_rule()) {
        match target.name.as_ref().filter(|_| has_file) {
            Some(name) => {
                output::note(format_args!("only this host may log in to {name}; for others, {RULE_KEYS}"))
            }
            None => output::note("only this host may log in; to admit another, add --allow-initiator NAME"),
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
            () = signals.next() => {
                // Cancel any running copy of a golden image, and give it time to remove its partial file.
                clone::set_cancelled(true);
                drop(tokio::time::timeout(CANCEL_TIMEOUT, opening).await);
                output::error("stopped by a signal before anything was served");
                return Err(Exit::Failure);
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
            (_, Err(error)) => {
                output::error_lines(resources::advise(error, spec));
                return Err(Exit::Failure);
            }
            (Err(error), Ok((prepared, _))) => {
                output::error(error);
                return Err(close(Closing::Prepared(prepared), None, signals).await);
            }
        }
    }
    output::error("the group's configuration keeps changing; start this gateway again later");
    Err(Exit::Failure)
}

async fn serve(mut spec: Arc<ServeSpec>, group: Option<ConfigStore>, args: Launch) -> Exit {
    let mut signals = match Signals::new(args.config.is_none()) {
        Ok(signals) => signals,
        Err(error) => {
            output::error(format_args!("cannot install signal handlers: {error}"));
            return Exit::Failure;
        }
    };
    // Install the handler before the slow steps, so that an early SIGHUP does not kill the process.
    let hangups = match args.config.as_ref().map(|_| Hangups::new()).transpose() {
        Ok(hangups) => hangups,
        Err(error) => {
            output::error(format_args!("cannot install signal handlers: {error}"));
            return Exit::Failure;
        }
    };
    clone::set_cancelled(false);
    let (prepared, failed) = match open(&mut spec, group.as_ref(), &mut signals).await {
        Ok(opened) => opened,
        Err(exit) => return exit,
    };
    let spec = &spec;
    prepared.notes.iter().for_each(output::note);
    resources::warn_of_low_limits(spec);
    let control = match bind_control(spec, &prepared) {
        Ok(control) => control,
        Err(error) => {
            output::error(error);
            return close(Closing::Prepared(prepared), None, &mut signals).await;
        }
    };
    let web = match &spec.web {
        None => None,
        Some(web) => match WebListener::bind(web.listen).await {
            Ok(web) => Some(web),
            Err(error) => {
                output::error(error);
                return close(Closing::Prepared(prepared), None, &mut signals).await;
            }
        },
    };
    let mut record = known_disks::Record::load(spec);
    let shared_records = KnownRecords::read(spec, &prepared, &mut record.saved).await;
    let server = match io::start(spec, &prepared, record.saved.clone()).await {
        Ok(server) => server,
        Err(error) => {
            output::error(error);
            return close(Closing::Prepared(prepared), None, &mut signals).await;
        }
    };
    let last_save = record.keep(&server.handle());
    let at = control.as_ref().map(ControlSocket::path);
    if let Some(socket) = at.filter(|_| !spec.is_tgtd) {
        let socket = escape(shell(&socket.to_string_lossy()));
        server.handle().set_control_command(format!("lunkeep-target ctl --socket {socket}"));
    }
    let listed = at.map(registry::register).transpose().unwrap_or_else(|error| {
        tracing::info!(%error, "cannot list this server in the runtime directory; `ctl` needs --socket");
        None
    });
    let doors = Endpoints { socket: at, web: web.as_ref().map(WebListener::address) };
    announce(spec, &prepared, &server.portals(), doors, args.json);
    let source = ConfigSource { read: args.read, file: args.config, group };
    let manager =
        Manager::serving(server.handle(), server.portals(), prepared, ServeSpec::clone(spec), source);
    *manager.inventory.failed() = failed;
    let manager = Arc::new(manager);
    (args.started)(manager.clone());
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
    signals.next().await;
    if let Some(service) = &service {
        service.stopping();
    }
    tracing::info!("stopping: closing sessions and images; a second signal exits immediately");
    drop(listed);
    stop_control.cancel();
    manager.stop_monitor();
    manager.changes.cancel();
    clone::set_cancelled(true);
    tasks::spawn(report_waits(manager.clone()));
    let handle = server.handle();
    let ending = async {
        manager.hand_over().await;
        // Flush before asking initiators to log out, so that their own final flush is quick. Use a timeout in
        // case a disk hangs.
        drop(tokio::time::timeout(EARLY_FLUSH, manager.flush()).await);
        handle.take_leave(LOGOUT_SECONDS).await;
        last_save.await;
        server.shutdown(GRACE).await
    };
    let failure = stop(ending, signals.next()).await;
    if failure == Some(Exit::Killed) {
        return Exit::Killed;
    }
    let exit = close(Closing::Served(manager), failure, &mut signals).await;
    // Stop feeding the watchdog only after the images are closed, because the final flush may be slow.
    if let Some(alive) = alive {
        alive.abort();
    }
    exit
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
async fn reload_at(mut hangups: Hangups, manager: Arc<Manager>) {
    while hangups.next().await {
        if let Err(refusal) = manager.clone().reload_when_possible().await {
            tracing::error!(reason = %refusal.reason, "the configuration was not fully applied");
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
        Closing::Prepared(prepared) => prepared.close(),
        Closing::Served(manager) => manager.close(),
    });
    let closed = tokio::select! {
        closed = work => report_closed(closed.map_err(|error| error.to_string())),
        () = signals.next() => killed(),
    };
    match failure {
        Some(failure) => failure,
        None if never_served && closed == Exit::Success => Exit::Failure,
        None => closed,
    }
}

/// Prints the startup report, and publishes the portals to the gateway groups.
fn announce(spec: &ServeSpec, prepared: &Prepared, bound: &[SocketAddr], doors: Endpoints<'_>, json: bool) {
    let portals: Vec<(PortalSpec, SocketAddr)> =
        spec.portals.iter().cloned().zip(bound.iter().copied()).collect();
    let mut facts =
        ServerInfo::of(prepared, spec, &portals, &portal_addresses::of_host(), doors, |format| format);
    // If the access rules restrict source addresses, report the rules from `spec`, because `prepared` has
    // only the initiator names.
    for (shown, TargetSpec { access, .. }) in facts.targets.iter_mut().zip(&spec.targets) {
        if access.others == Others::Deny && access.entries.keys().any(|selector| !selector.from.is_empty()) {
            shown.initiators = Some(access.entries.keys().map(ToString::to_string).collect());
        }
    }
    let reachable: Vec<String> = facts.portals.iter().flat_map(|portal| portal.addresses.clone()).collect();
    let luns = prepared.targets.iter().flat_map(|target| target.luns.values());
    luns.filter_map(|lun| gateway_of(lun)).for_each(|gateway| gateway.set_portals(reachable.clone()));
    if json {
        match serde_json::to_string(&facts) {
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
fn report_closed(closed: Result<Vec<(PathBuf, CloseError)>, String>) -> Exit {
    match closed {
        Ok(failed) if failed.is_empty() => Exit::Success,
        Ok(failed) => {
            for (path, error) in failed {
                output::error(format_args!("{}: {error}", path.display()));
            }
            Exit::Failure
        }
        Err(error) => {
            output::error(format_args!("closing the images failed: {error}"));
            Exit::Failure
        }
    }
}

fn killed() -> Exit {
    output::error("stopped immediately by a second signal; unflushed writes may be lost");
    Exit::Killed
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
        assert_eq!(report_closed(Ok(vec![])), Exit::Success);
        assert_eq!(report_closed(Ok(vec![("a.vhdx".into(), CloseError::Gone)])), Exit::Failure);
        assert_eq!(report_closed(Err("gone".into())), Exit::Failure);
    }

    #[test]
    fn port_in_use_error_gives_advice() {
        let address = "127.0.0.1:3260".parse().unwrap();
        let error = StartError::Bind { address, source: ErrorKind::AddrInUse.into() };
        let text = explain(&error, false);
        assert!(text.contains("127.0.0.1:3260") && text.contains("--listen"), "{text}");
    }
}
