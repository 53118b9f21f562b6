//! The attachments of one disk: which hosts have written to it, and whose writes are unflushed or lost.
//!
//! A host counts by its initiator name, on all its paths, because with multipath a flush on one path covers the
//! writes on the others. It stays attached when it loses its connections or the server restarts.
//!
//! The caller stores the [`AttachmentRecord`] before it acknowledges a host's first write, so that the next
//! process knows whom a crash or an offline command affects.

use std::collections::BTreeSet;
use std::time::Duration;

use lunkeep_common::name::{InitiatorPort, IscsiName};
use rustc_hash::FxHashMap;

use super::scan::{self, Scan};
use crate::device::media::MediaOp;
use crate::device::step::NexusId;
use crate::limits::NEXUSES_REMEMBERED_MAX;

/// The interval at which the caller calls [`Attachments::tick`] while that has work to do.
pub const TICK: Duration = Duration::from_millis(200);
/// The ticks without a write after which a host that has flushed leaves the record of unflushed writes. If it
/// left at once, a host that flushes after every write would wait for the record each time.
const SETTLED_TICKS: u8 = 3;
/// The ticks without a write after which the server flushes for a host, as md does before it clears its dirty flag.
const IDLE_TICKS: u8 = 20;

/// The name of `qemu-img`, `qemu-io` and every QEMU that has none of its own.
const SHARED_NAME: &str = "iqn.2008-11.org.linux-kvm";

/// The relation of a host to a disk's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attachment {
    /// It has not written, or has detached the disk since.
    Clean,
    /// It has written, and may have the disk mounted. All its writes are durable.
    Written,
    /// Some of its acknowledged writes are only in a volatile cache.
    Unflushed,
    /// Some of its acknowledged writes are gone, so its I/O fails until it attaches the disk again.
    Stale,
}

/// What must survive a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AttachmentRecord {
    /// The hosts that have written and not detached the disk.
    pub written: BTreeSet<IscsiName>,
    /// The hosts whose writes may be in the cache.
    pub unflushed: BTreeSet<IscsiName>,
    /// The hosts whose I/O fails.
    pub stale: BTreeSet<IscsiName>,
}

impl AttachmentRecord {
    /// The record after `change`, for a disk that no server has open.
    #[must_use]
    pub fn after(&self, change: impl FnOnce(&mut Attachments)) -> Self {
        let mut attachments = Attachments::from_record(self);
        change(&mut attachments);
        attachments.record()
    }
}

/// Identifies a flush that has begun.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct FlushNumber(u64);

/// The facts are independent, because a host may log out without a flush, and because a new program may write
/// beside a stale one with the same name. [`Attachment`] is their summary.
#[derive(Clone, Debug, Default)]
struct Host {
    has_written: bool,
    /// The last flush that began too early to cover all its writes. `None` if all are durable.
    unflushed_after: Option<FlushNumber>,
    /// Whether the record lists it as unflushed, which it still does for a moment after a flush.
    is_recorded_unflushed: bool,
    is_stale: bool,
    /// Whether it has lost a session since its last write.
    is_away: bool,
    /// The ticks since its last cached write.
    idle_ticks: u8,
}

impl Host {
    const fn is_clean(&self) -> bool {
        !self.has_written && !self.is_recorded_unflushed && !self.is_stale
    }
}

/// A session.
#[derive(Clone, Debug)]
struct Path {
    port: InitiatorPort,
    has_logged_out: bool,
    /// Whether it has logged in during the present change of content, so that nobody has accepted that it goes on.
    is_late: bool,
}

/// A session of a stale host, or one that has not attached the disk since another program cleared its name.
#[derive(Clone, Copy, Debug)]
struct Suspect {
    scan: Scan,
    was_refused: bool,
}

impl Suspect {
    const CONTINUED: Self = Self { scan: Scan::Continued, was_refused: false };
}

/// The attachments of one disk.
#[derive(Clone, Debug, Default)]
pub struct Attachments {
    /// The hosts that are not clean.
    hosts: FxHashMap<IscsiName, Host>,
    paths: FxHashMap<NexusId, Path>,
    /// Normally empty, which keeps the checks of each command short.
    suspects: FxHashMap<NexusId, Suspect>,
    last_flush: FlushNumber,
    is_changing_content: bool,
    /// Whether the caller stores the record. If not, the disk has no cache that could be lost.
    is_stored: bool,
    /// Counts the changes of the record that a write must wait for.
    version: u64,
    stored_version: u64,
    has_changed: bool,
}

impl Attachments {
    /// The attachments that an earlier process has left in `record`, which the caller keeps storing.
    #[must_use]
    pub fn from_record(record: &AttachmentRecord) -> Self {
        let mut hosts = FxHashMap::<IscsiName, Host>::default();
        for name in &record.written {
            let host = hosts.entry(name.clone()).or_default();
            host.has_written = true;
            host.is_away = true;
        }
        for name in &record.unflushed {
            let host = hosts.entry(name.clone()).or_default();
            host.unflushed_after = Some(FlushNumber::default());
            // The record does not show whether it had just flushed, so the first tick asks for a flush.
            host.idle_ticks = IDLE_TICKS;
            host.is_recorded_unflushed = true;
        }
        for name in &record.stale {
            hosts.entry(name.clone()).or_default().is_stale = true;
        }
        Self { has_changed: !hosts.is_empty(), hosts, is_stored: true, ..Self::default() }
    }

    /// The state of the host `name`.
    #[must_use]
    pub fn state_of(&self, name: &IscsiName) -> Attachment {
        match self.hosts.get(name) {
            Some(host) if host.is_stale => Attachment::Stale,
            Some(host) if host.unflushed_after.is_some() => Attachment::Unflushed,
            Some(host) if host.has_written => Attachment::Written,
            _ => Attachment::Clean,
        }
    }

    /// The hosts that have written and are logged in. Content is not replaced under them without force.
    #[must_use]
    pub fn present_writers(&self) -> BTreeSet<IscsiName> {
        let mut names = BTreeSet::new();
        for path in self.paths.values() {
            let has_written = self.hosts.get(&path.port.name).is_some_and(|host| host.has_written);
            if has_written && !path.has_logged_out {
                names.insert(path.port.name.clone());
            }
        }
        names
    }

    // The record.

    /// What to store.
    #[must_use]
    pub fn record(&self) -> AttachmentRecord {
        let mut record = AttachmentRecord::default();
        for (name, host) in &self.hosts {
            if host.has_written {
                record.written.insert(name.clone());
            }
            if host.is_recorded_unflushed {
                record.unflushed.insert(name.clone());
            }
            if host.is_stale {
                record.stale.insert(name.clone());
            }
        }
        record
    }

    /// The version of [`Self::record`], for [`Self::set_stored`].
    #[must_use]
    pub const fn version(&self) -> u64 {
        self.version
    }

    /// Reports that the record of `version` is durable.
    pub const fn set_stored(&mut self, version: u64) {
        self.stored_version = version;
    }

    /// Whether a write may belong to a host that the stored record does not list yet.
    #[must_use]
    pub const fn has_unrecorded_writer(&self) -> bool {
        self.is_stored && self.stored_version != self.version
    }

    /// Whether the record may have changed since the last call.
    pub fn take_change(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Applies `change` to every host.
    fn change_hosts(&mut self, mut change: impl FnMut(&IscsiName, &mut Host)) {
        self.hosts.retain(|name, host| {
            change(name, host);
            !host.is_clean()
        });
        self.has_changed = true;
    }

    /// Applies `change` to the host `name`, unless that is clean.
    fn change_host(&mut self, name: &IscsiName, change: impl FnOnce(&mut Host)) {
        let Some(host) = self.hosts.get_mut(name) else { return };
        change(host);
        if host.is_clean() {
            self.hosts.remove(name);
        }
        self.has_changed = true;
    }

    // Sessions.

    /// Adds a session that has logged in.
    pub fn add_path(&mut self, id: NexusId, port: &InitiatorPort) {
        if self.state_of(&port.name) == Attachment::Stale {
            self.suspects.insert(id, Suspect { scan: Scan::start(port.isid), was_refused: false });
        }
        let path = Path { port: port.clone(), has_logged_out: false, is_late: self.is_changing_content };
        self.paths.insert(id, path);
    }

    /// Reports that a session that was just added replaces one that had the disk attached.
    pub fn resume(&mut self, id: NexusId) {
        if let Some(suspect) = self.suspects.get_mut(&id) {
            *suspect = Suspect::CONTINUED;
        }
    }

    /// Reports that a session logs out of its own accord. With its last path, the host detaches the disk.
    pub fn log_out(&mut self, id: NexusId) {
        let Some(path) = self.paths.get_mut(&id) else { return };
        path.has_logged_out = true;
        let InitiatorPort { name, isid } = path.port.clone();

        // A host that has seen the error knows of the loss. Linux may have a path that is down, and must scan.
        let has_seen_error = self.suspects.get(&id).is_some_and(|suspect| suspect.was_refused);
        if has_seen_error && !scan::is_linux(isid) && self.scans_of(&name).count() == 1 {
            self.clear_stale(&name);
        }

        let has_other_path = self.paths.values().any(|path| path.port.name == name && !path.has_logged_out);
        // The logout of `qemu-img` says nothing about a guest with the same name that has lost its session.
        let may_be_other_program =
            name.as_str() == SHARED_NAME && self.hosts.get(&name).is_some_and(|host| host.is_away);
        if !has_other_path && !may_be_other_program {
            self.detach(&name);
        }
    }

    /// Removes a session that has ended.
    pub fn remove_path(&mut self, id: NexusId) {
        self.suspects.remove(&id);
        if let Some(path) = self.paths.remove(&id)
            && !path.has_logged_out
            && let Some(host) = self.hosts.get_mut(&path.port.name)
        {
            host.is_away = true;
        }
    }

    /// Reports that the host `name` keeps nothing of the disk in memory any more.
    pub fn detach(&mut self, name: &IscsiName) {
        self.change_host(name, |host| host.has_written = false);
    }

    // Writes and flushes.

    /// Notes that a session begins to change the disk. Returns whether the change may stay in the cache. It may
    /// not if the record has no room for the host.
    pub fn write(&mut self, id: NexusId, is_cached: bool) -> bool {
        let Some(path) = self.paths.get(&id) else { return true };
        let name = &path.port.name;
        let host = match self.hosts.get_mut(name) {
            Some(host) => host,
            None => {
                if !make_room(&mut self.hosts) {
                    return false;
                }
                self.hosts.entry(name.clone()).or_default()
            }
        };
        let mut is_addition = !host.has_written;
        host.has_written = true;
        host.is_away = false;
        if is_cached && self.is_stored {
            is_addition |= !host.is_recorded_unflushed;
            host.is_recorded_unflushed = true;
            host.unflushed_after = Some(self.last_flush);
            host.idle_ticks = 0;
        }
        if is_addition {
            self.version += 1;
            self.has_changed = true;
        }
        true
    }

    /// Notes that a flush of the whole disk begins. It does not cover the sessions that are still `writing`.
    pub fn begin_flush(&mut self, writing: impl Iterator<Item = NexusId>) -> FlushNumber {
        self.last_flush.0 += 1;
        let flush = self.last_flush;
        for id in writing {
            if let Some(host) = self.host_of(id)
                && host.unflushed_after.is_some()
            {
                host.unflushed_after = Some(flush);
            }
        }
        flush
    }

    /// Notes that `flush` has succeeded.
    pub fn end_flush(&mut self, flush: FlushNumber) {
        for host in self.hosts.values_mut() {
            host.unflushed_after.take_if(|after| *after < flush);
        }
    }

    /// Whether the record lists unflushed writes, so that [`Self::tick`] has work to do.
    #[must_use]
    pub fn needs_ticks(&self) -> bool {
        self.hosts.values().any(|host| host.is_recorded_unflushed)
    }

    /// Lets a [`TICK`] pass, during which some sessions are still `writing`. Returns whether a host has left
    /// unflushed writes for so long that the caller should flush them.
    pub fn tick(&mut self, writing: impl Iterator<Item = NexusId>) -> bool {
        for host in self.hosts.values_mut() {
            host.idle_ticks = host.idle_ticks.saturating_add(1);
        }
        for id in writing {
            if let Some(host) = self.host_of(id) {
                host.idle_ticks = 0;
            }
        }
        self.settle(SETTLED_TICKS);
        self.hosts.values().any(|host| host.unflushed_after.is_some() && host.idle_ticks >= IDLE_TICKS)
    }

    /// Removes all hosts whose writes are durable from the record of unflushed writes, without the usual delay.
    pub fn settle_now(&mut self) {
        self.settle(0);
    }

    fn settle(&mut self, idle_ticks: u8) {
        self.change_hosts(|_, host| {
            if host.unflushed_after.is_none() && host.idle_ticks >= idle_ticks {
                host.is_recorded_unflushed = false;
            }
        });
    }

    fn host_of(&mut self, id: NexusId) -> Option<&mut Host> {
        self.hosts.get_mut(&self.paths.get(&id)?.port.name)
    }

    // Losses.

    /// Reports that the cache was lost. That affects only the hosts that had writes in it.
    pub fn lose_cache(&mut self) {
        let mut affected = BTreeSet::new();
        self.change_hosts(|name, host| {
            host.is_recorded_unflushed = false;
            if host.unflushed_after.take().is_some() {
                host.is_stale = true;
                affected.insert(name.clone());
            }
        });
        self.suspect_paths_of(&affected);
    }

    /// Reports that flushed writes were lost too. That affects every writer, and every host that is logged in.
    pub fn lose_content(&mut self) {
        let mut affected = self.record().written;
        affected.extend(self.paths.values().map(|path| path.port.name.clone()));
        self.make_stale(&affected);
    }

    /// Reports that a change of content begins or ends.
    pub fn set_changing_content(&mut self, is_changing: bool) {
        self.is_changing_content = is_changing;
        for path in self.paths.values_mut() {
            path.is_late = false;
        }
    }

    /// Reports that a command replaces the disk's content. A writer that is away may return with the old content
    /// mounted, so it becomes stale. One that is logged in goes on, because the operator has forced the change
    /// under it.
    pub fn replace_content(&mut self) {
        let mut affected = self.record().written;
        for path in self.paths.values() {
            if !path.is_late && !path.has_logged_out {
                affected.remove(&path.port.name);
            }
        }
        self.make_stale(&affected);
        self.change_hosts(|_, host| host.has_written = false);
    }

    fn make_stale(&mut self, names: &BTreeSet<IscsiName>) {
        for name in names {
            self.hosts.entry(name.clone()).or_default().is_stale = true;
        }
        self.has_changed = true;
        self.suspect_paths_of(names);
    }

    fn suspect_paths_of(&mut self, names: &BTreeSet<IscsiName>) {
        for (id, path) in &self.paths {
            if names.contains(&path.port.name) {
                self.suspects.insert(*id, Suspect::CONTINUED);
            }
        }
    }

    // Attaching again.

    /// Takes note of a command that has arrived.
    pub fn observe(&mut self, id: NexusId, cdb: &[u8]) {
        if let Some(suspect) = self.suspects.get_mut(&id)
            && let Some(path) = self.paths.get(&id)
            && !crate::device::reports_luns(cdb)
        {
            suspect.scan = suspect.scan.after(path.port.isid, cdb);
            suspect.was_refused &= suspect.scan == Scan::Continued;
        }
    }

    /// Whether a session may access the medium with `op`. One error would not be enough for a stale host, because
    /// it retries, also on another path.
    pub fn admit(&mut self, id: NexusId, op: &MediaOp) -> bool {
        let Some(Suspect { scan, .. }) = self.suspects.get(&id).copied() else { return true };
        let Some(path) = self.paths.get(&id) else { return true };
        let InitiatorPort { name, isid } = path.port.clone();
        // A path that is added to the old attachment is scanned too, so all old paths must have gone.
        let has_old_path = self.scans_of(&name).any(|scan| scan == Scan::Continued);

        // All QEMUs and QEMU's tools share a name by default, so such a session vouches only for itself. But it
        // cannot be recognized after a reconnect, so the name is cleared once it writes, as the disk's new user.
        let is_alone = scan::is_random(isid);
        if is_alone && scan.is_new() {
            if !has_old_path && (op.is_cached_write() || matches!(op, MediaOp::Write { .. })) {
                self.suspects.remove(&id);
                self.clear_name(&name);
            }
            return true;
        }
        let has_attached = !is_alone && self.scans_of(&name).any(Scan::is_new);
        if !has_old_path && (scan == Scan::Informed || has_attached) {
            self.clear_stale(&name);
            return true;
        }
        let is_booting = matches!(op, MediaOp::Read { .. }) && !has_old_path && scan.may_be_booting();
        if is_booting || scan == Scan::Informed {
            return true;
        }
        self.suspects.insert(id, Suspect { scan: Scan::Continued, was_refused: true });
        let host = self.hosts.entry(name).or_default();
        self.has_changed |= !host.is_stale;
        host.is_stale = true;
        false
    }

    /// Lets the host `name` use the disk again.
    pub fn clear_stale(&mut self, name: &IscsiName) {
        let paths = &self.paths;
        self.suspects.retain(|id, _| paths.get(id).is_some_and(|path| path.port.name != *name));
        self.clear_name(name);
    }

    /// The next write waits until this is stored. Otherwise a kill of the server would make the host stale again.
    fn clear_name(&mut self, name: &IscsiName) {
        if self.state_of(name) == Attachment::Stale {
            self.change_host(name, |host| host.is_stale = false);
            self.version += 1;
        }
    }

    /// The scans of the suspect sessions of the host `name`.
    fn scans_of(&self, name: &IscsiName) -> impl Iterator<Item = Scan> {
        self.suspects.iter().filter_map(move |(id, suspect)| {
            let is_own = self.paths.get(id)?.port.name == *name;
            is_own.then_some(suspect.scan)
        })
    }
}

/// Keeps hosts that never return from filling the record. Returns false if all have unflushed writes.
#[cold]
fn make_room(hosts: &mut FxHashMap<IscsiName, Host>) -> bool {
    if hosts.len() < NEXUSES_REMEMBERED_MAX {
        return true;
    }
    // A writer that is forgotten is listed again at its next write, so writers go before stale hosts.
    let candidates = hosts.iter().filter(|(_, host)| !host.is_recorded_unflushed);
    let chosen = candidates.min_by_key(|(name, host)| (host.is_stale, !host.is_away, *name));
    let Some(name) = chosen.map(|(name, _)| name.clone()) else { return false };
    hosts.remove(&name);
    true
}
