//! The health monitor: once a second it collects what is known about each LUN, and reports changes to the
//! log, the events and initiators.
//!
//! The monitor's thread never touches a file. The `file` module checks one image or parent, and `volume` runs
//! those checks on one thread per file system, so a file system that hangs delays only its own checks.

mod file;
mod volume;

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use self::file::{Role, Watch, Writer};
use self::volume::Volumes;
use super::locks;
use super::model::ForceLun;
use super::model::Mode;
use super::state::Manager;
use crate::backend::nbd::NbdBackend;
use crate::image::{Disk as _, DiskFormat, Format};
use crate::lun::health::{Block, Finding, Health, Report, State};
use crate::settings::spec::LunAddress;
use crate::tasks;
use crate::volume::lun::PreparedLun;

const INTERVAL: Duration = Duration::from_secs(1);

/// The least time between two automatic restarts of a LUN's QEMU process.
const RESTART_INTERVAL: Duration = Duration::from_secs(60);

/// How long to wait for I/O to drain from a disk that has to be dropped.
const DETACH_TIMEOUT: Duration = Duration::from_hours(1);

impl Manager {
    /// Starts the health monitor.
    pub(crate) fn start_monitor(self: &Arc<Self>) -> io::Result<()> {
        let (manager, runtime) =
            (self.clone(), tokio::runtime::Handle::try_current().map_err(io::Error::other)?);
        let started = tasks::spawn_thread("health", move || {
            let _context = runtime.enter();
            let (mut luns, mut volumes) = (HashMap::new(), Volumes::default());
            let mut next = Instant::now();
            while !manager.monitor.stopped.load(Ordering::Acquire) {
                let is_due = manager.monitor.is_due.swap(false, Ordering::AcqRel) || Instant::now() >= next;
                if is_due {
                    manager.monitor.added.lock().clear();
                }
                if volumes.take_news() || is_due {
                    luns = manager.check_luns(luns, &mut volumes, is_due);
                } else {
                    manager.check_added(&mut luns, &mut volumes);
                }
                *manager.monitor.file_systems.lock() = volumes.spaces();
                if is_due {
                    next = Instant::now() + INTERVAL;
                }
                thread::park_timeout(next.saturating_duration_since(Instant::now()));
            }
        })?;
        drop(self.monitor.thread.set(started.thread().clone()));
        Ok(())
    }

    /// Stops the health monitor. Call it before the images are flushed and closed.
    pub(crate) fn stop_monitor(&self) {
        self.monitor.stopped.store(true, Ordering::Release);
        self.monitor.wake();
    }

    /// Checks the health of every logical unit. Units are keyed by their `Health` pointer, so a unit exported
    /// by two targets is checked only once. Unless `is_due`, only the checks of new files are started.
    fn check_luns(
        self: &Arc<Self>,
        mut before: HashMap<*const Health, Watched>,
        volumes: &mut Volumes,
        is_due: bool,
    ) -> HashMap<*const Health, Watched> {
        let mut now = HashMap::with_capacity(before.len());
        for (address, lun, health) in self.inventory.with_health() {
            let key = Arc::as_ptr(&health);
            if now.contains_key(&key) {
                continue;
            }
            let mut watched = before.remove(&key).unwrap_or_else(|| Watched::new(health));
            self.check_lun(&address, &lun, &mut watched, volumes);
            now.insert(key, watched);
        }
        volumes.check(now.values().flat_map(|watched| &watched.files), is_due);
        now
    }

    /// Checks only the LUNs that were just added, so that the cost of adding does not grow with the others.
    fn check_added(self: &Arc<Self>, luns: &mut HashMap<*const Health, Watched>, volumes: &mut Volumes) {
        let (added, mut files) = (self.monitor.added.lock().clone(), Vec::new());
        for address in added {
            let health = self.server.health(&address.target, address.number);
            let (Ok(named), Some(health)) = (self.inventory.at(&address), health) else { continue };
            let watched = luns.entry(Arc::as_ptr(&health)).or_insert_with(|| Watched::new(health));
            self.check_lun(&address, &named.lun, watched, volumes);
            files.extend(watched.files.iter().cloned());
        }
        volumes.check(files.iter(), false);
    }

    fn check_lun(
        self: &Arc<Self>,
        address: &LunAddress,
        lun: &Arc<PreparedLun>,
        watched: &mut Watched,
        volumes: &Volumes,
    ) {
        self.check_files(address, lun, watched, volumes);
        if let Some(report) = watched.health.sample(Instant::now()) {
            self.announce(address, &watched.path, &report);
        }
        self.server.check_owner(&address.target, address.number);
        self.restart_qemu(address, lun, watched);
    }

    /// Reopens a LUN whose QEMU process has died, provided that no write was lost. Otherwise the operator
    /// must reopen the LUN.
    fn restart_qemu(self: &Arc<Self>, address: &LunAddress, lun: &PreparedLun, watched: &mut Watched) {
        let has_lost_nothing = |backend: &NbdBackend| backend.failure().is_some() && backend.is_intact();
        if *lun.format == DiskFormat::Nbd
            || lun.disk.with_nbd(has_lost_nothing) != Some(true)
            || watched.health.report().state != State::Failed
            || watched.restarted.is_some_and(|at| at.elapsed() < RESTART_INTERVAL)
        {
            return;
        }
        watched.restarted = Some(Instant::now());
        let (manager, lun) = (self.clone(), address.to_string());
        tasks::spawn(locks::make(async move {
            if let Err(refusal) =
                manager.reopen_lun(ForceLun { lun: lun.clone(), force: false }, Mode::default()).await
            {
                tracing::error!(%lun, "cannot restart QEMU: {refusal}");
            }
        }));
    }

    /// Applies the results of the last file checks.
    fn check_files(
        &self,
        address: &LunAddress,
        lun: &Arc<PreparedLun>,
        watched: &mut Watched,
        volumes: &Volumes,
    ) {
        let Some(generation) = watched.health.generation() else { return };
        if let Some(gateway) = lun.gateway() {
            watched.path.clone_from(&lun.path);
            watched.health.set_label(format!("{address} ({})", watched.path.display()));
            gateway
                .take_events()
                .into_iter()
                .for_each(|text| self.server.events().gateway_changed(address, text));
            let failed = |reason| Finding { state: State::Failed, reason, ..Finding::default() };
            return watched
                .health
                .set_finding(generation, gateway.status().trouble.map(failed).unwrap_or_default());
        }
        let is_loaded = self.server.has_medium(&address.target, address.number);
        // An ejected raw image has no cached metadata that an overwrite could invalidate.
        let wanted = (is_loaded || lun.image().format != Format::Raw).then_some(generation);
        let closed = watched.health.finding().block == Block::Everything;
        if !closed && (watched.generation != wanted || !watched.files.iter().all(|file| file.is_open())) {
            watched.path.clone_from(&lun.image().spec.path);
            watched.files = wanted.map(|_| self.watch(lun, &watched.health)).unwrap_or_default();
            watched.generation = wanted;
            watched.health.set_label(format!("{address} ({})", watched.path.display()));
        }
        let stalls: Vec<_> = watched.files.iter().filter_map(|file| volumes.stall(file)).collect();
        if watched.files.iter().any(|file| file.is_touched()) {
            lun.disk.changed_blocks.discard();
        }
        let findings: Vec<_> = watched.files.iter().filter_map(|file| file.finding()).collect();
        // Leave the LUN's health unchanged until each of its files has been checked, unless a check hangs.
        if findings.len() < watched.files.len() && stalls.is_empty() {
            return;
        }
        let server = lun.disk.with_nbd(server_finding);
        // An ejected image may be deleted or replaced.
        let findings =
            stalls.into_iter().chain(findings).filter(|it| is_loaded || it.overwritten).chain(server);
        let worst = findings.max_by_key(|finding| (finding.block, finding.state, !finding.reason.is_empty()));
        let finding = worst.unwrap_or_else(|| match is_loaded {
            false => Finding::default(),
            true => {
                Finding { state: State::Failed, reason: "the image is closed".into(), ..Finding::default() }
            }
        });
        if finding.overwritten && !is_loaded && !closed && watched.health.generation() == Some(generation) {
            lun.disk.ejected.set_stale();
        }
        watched.health.set_finding(generation, finding);
        let overwritten = watched.health.finding().overwritten;
        if !std::mem::replace(&mut watched.overwritten, overwritten) && overwritten {
            self.end_claims(address.clone());
        }
        if !closed && watched.health.finding().block == Block::Everything {
            let own = watched.files.first().and_then(|image| image.finding());
            let is_intact = own.is_some_and(|finding| finding.block != Block::Everything);
            detach(lun.clone(), watched.health.clone(), is_intact);
        }
        let Some(is_low) = watched.files.first().and_then(|image| image.is_low_on_space()) else { return };
        if !std::mem::replace(&mut watched.is_low, is_low) && is_low && lun.disk.geometry().thin {
            self.server.warn_low_space(&address.target, address.number);
        }
    }

    /// Invalidates the claims on a LUN that another process has overwritten. Uses a separate thread, since
    /// saving the claim state may block.
    fn end_claims(&self, lun: LunAddress) {
        let server = self.server.clone();
        let work = move || {
            if let Err(error) = server.end_claims(&lun.target, lun.number) {
                tracing::error!(%lun, %error, "cannot end the claims on an overwritten image");
            }
        };
        if let Err(error) = tasks::spawn_thread("health-claims", work) {
            tracing::error!(%error, "cannot start a thread to end the claims on an overwritten image");
        }
    }

    /// Creates a `Watch` for each of a LUN's open files: the image, then its parents, then its extent files.
    fn watch(&self, lun: &PreparedLun, health: &Arc<Health>) -> Vec<Arc<Watch>> {
        let (geometry, depth) = (lun.disk.geometry(), lun.disk.chain_depth());
        let writer = (!geometry.read_only).then(|| Writer::new(lun, health));
        let image = lun.image();
        let role =
            Role::Image { size: geometry.size, is_raw: image.format == Format::Raw, writer: writer.clone() };
        let own = image.file.as_ref().and_then(|file| Watch::new(file, &image.spec.path, role));
        drop(image);
        let parent_of = |child: &Watch| {
            let parent = self.parents.files.of(child.key)?;
            Watch::new(&parent, parent.path(), Role::Parent)
        };
        let extents = lun.extents();
        let extents = extents
            .iter()
            .filter_map(|file| Watch::new(file, file.path(), Role::Extent { writer: writer.clone() }));
        std::iter::successors(own, parent_of).take(depth).chain(extents).map(Arc::new).collect()
    }

    fn announce(&self, lun: &LunAddress, image: &std::path::Path, Report { state, reason, .. }: &Report) {
        let (image, state_name) = (image.display(), state.label());
        let text = match reason.as_str() {
            "" => format!("LUN is {state_name}"),
            reason => format!("LUN is {state_name}: {reason}"),
        };
        match state {
            State::Failed => tracing::error!(%lun, %image, "{text}"),
            State::Ok if reason.is_empty() => tracing::info!(%lun, %image, "{text}"),
            _ => tracing::warn!(%lun, %image, "{text}"),
        }
        self.server.events().health_changed(lun, text);
    }
}

/// Returns the health of a LUN's NBD server. Losing the NBD server marks the LUN as failed but leaves
/// `Finding::block` unset, because the NBD backend already rejects requests.
fn server_finding(backend: &NbdBackend) -> Finding {
    let Some(failure) = backend.failure() else {
        let reason = "a write or flush has failed, and writes are rejected until it is reopened".into();
        let failed = Finding { state: State::Failed, reason, ..Finding::default() };
        return if backend.is_poisoned() { failed } else { Finding::default() };
    };
    if backend.is_overwritten() {
        return Finding {
            state: State::Failed,
            block: Block::Everything,
            overwritten: true,
            displaced: false,
            reason: failure,
        };
    }
    let loss = if backend.is_intact() { "" } else { ", and unflushed writes may be lost" };
    let reason = format!("{failure}{loss}; reopening the LUN resumes it");
    Finding { state: State::Failed, reason, ..Finding::default() }
}

/// The monitor's state for one unit. It holds no file open.
struct Watched {
    health: Arc<Health>,
    path: PathBuf,
    /// The value of `Health::generation` when `files` were looked up; `None` for an ejected raw image.
    generation: Option<u64>,
    files: Vec<Arc<Watch>>,
    is_low: bool,
    overwritten: bool,
    restarted: Option<Instant>,
}

impl Watched {
    fn new(health: Arc<Health>) -> Self {
        Self {
            health,
            path: PathBuf::new(),
            generation: None,
            files: Vec::new(),
            is_low: false,
            overwritten: false,
            restarted: None,
        }
    }
}

/// Detaches the disk from a LUN whose files were overwritten. If the top-level image is unaffected
/// (`is_intact`), a loaded disk is closed normally. Otherwise it is only dropped, because a flush or close
/// would write stale metadata over the new content.
fn detach(lun: Arc<PreparedLun>, health: Arc<Health>, is_intact: bool) {
    let work = move || {
        lun.disk.exchange(DETACH_TIMEOUT, |disk| match health.finding().block {
            Block::Everything if is_intact => (None, disk.close()),
            Block::Everything => {
                lun.disk.abandon();
                (None, Ok(()))
            }
            // Keep the disk, since the LUN was reopened in the meantime.
            _ => (Some(disk), Ok(())),
        })
    };
    if let Err(error) = tasks::spawn_thread("health-detach", move || drop(work())) {
        tracing::error!(%error, "cannot start a thread to close a failed image");
    }
}
