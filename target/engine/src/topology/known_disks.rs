//! Keeps the [`Numbers`](crate::device::attachment::Numbers) of each I_T nexus from one session to the next.
//!
//! A nexus that logs out voluntarily has detached its disks, and is forgotten.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use lunkeep_common::name::{InitiatorPort, IscsiName, TargetPort};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::backend::SwappableDisk;
use crate::device::DeviceType;
use crate::device::attachment::DiskId;
use crate::limits::{KNOWN_DISKS_MAX, KNOWN_NEXUSES_MAX};
use crate::lun::unit::Unit;
use crate::store::known_disks::Disks;

/// How long a login or a shutdown waits for the known disks to be saved, since the file system may hang.
const SAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// Capacity of each saver thread's request queue, which fills if the thread hangs.
const REQUESTS_MAX: usize = 4096;

/// Changed entries that are listed by name. A saver thread that is further behind compares all entries.
const CHANGES_MAX: usize = 1024;

/// The identity of the disk that `unit` has now. The unit must not be locked.
pub(crate) fn disk_of(unit: &Unit) -> DiskId {
    let store = &unit.config.reservations.store;
    let mut disk = DiskId::new(&unit.config.device.identity.naa, unit.logical_block());
    disk.medium = store.medium().unwrap_or(0)
        ^ store.restore_id()
        ^ unit.swappable().map_or(0, SwappableDisk::medium_id);
    let device = unit.lock();
    disk.is_removable = device.config().removable || device.device_type() == DeviceType::Cd;
    disk
}

pub(crate) fn name_of(initiator: &InitiatorPort, target: &TargetPort) -> String {
    format!("{initiator} {target}")
}

/// The `KnownDisks` map key for all sessions between an initiator and a target. It omits the ISID, because
/// libiscsi (used by QEMU) reconnects with a new ISID.
pub(crate) fn node_name_of(initiator: &InitiatorPort, target: &TargetPort) -> String {
    format!("{} {}", initiator.name, target.name)
}

/// Merges another gateway's report `news` into `known`, and returns only the updated and new entries. `news`
/// lists the disk that each initiator last used under each LUN number of `target`.
pub fn learn(
    known: impl Iterator<Item = (String, Disks)>,
    target: &IscsiName,
    news: &BTreeMap<String, Disks>,
) -> BTreeMap<String, Disks> {
    fn node(port: &str) -> &str {
        port.split_once(',').map_or(port, |(name, _)| name)
    }
    let mut changed = BTreeMap::from_iter(
        news.iter().map(|(initiator, disks)| (format!("{initiator} {target}"), disks.clone())),
    );
    for (key, mut disks) in known {
        let names = key.rsplit_once(' ').filter(|(_, to)| node(to) == target.as_str());
        if let Some(new) = names.and_then(|(initiator, _)| news.get(node(initiator))) {
            disks.extend(new);
            changed.insert(key, disks);
        }
    }
    changed
}

/// The disks last seen by each nexus that is not logged in. The oldest nexuses are evicted first.
#[derive(Debug, Default)]
pub(crate) struct AbsentNexuses {
    by_nexus: HashMap<String, (u64, Disks)>,
    by_age: BTreeMap<u64, String>,
    disks: usize,
    /// The keys of the latest changes, and the number of all changes.
    changed: VecDeque<String>,
    changes: usize,
}

impl AbsentNexuses {
    /// Notes that the entry `key` may have changed.
    pub(crate) fn touch(&mut self, key: String) {
        if self.changed.len() == CHANGES_MAX {
            self.changed.pop_front();
        }
        self.changed.push_back(key);
        self.changes += 1;
    }

    /// The keys that may have changed since the call that has set `seen`. `None` if that is unknown.
    pub(crate) fn changed_since(&self, seen: &mut Option<usize>) -> Option<Vec<String>> {
        let first = self.changed.len().checked_sub(self.changes - seen.replace(self.changes)?)?;
        Some(self.changed.range(first..).cloned().collect())
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &String> {
        self.by_nexus.keys()
    }

    pub(crate) fn keep(&mut self, key: String, disks: Disks) {
        self.take(&key);
        if disks.is_empty() {
            return;
        }
        let age = self.by_age.last_key_value().map_or(0, |(newest, _)| newest + 1);
        self.disks += disks.len();
        self.by_age.insert(age, key.clone());
        self.by_nexus.insert(key, (age, disks));
        while (self.disks > KNOWN_DISKS_MAX || self.by_age.len() > KNOWN_NEXUSES_MAX)
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.take(&oldest);
        }
    }

    pub(crate) fn replace_disk(&mut self, old: DiskId, new: DiskId) {
        let disks = self.by_nexus.values_mut().flat_map(|(_, disks)| disks.values_mut());
        for disk in disks.filter(|disk| old.matches(**disk)) {
            *disk = new.fingerprint();
        }
        self.changed.clear();
        self.changes += 1;
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Disks> {
        self.by_nexus.get(key).map(|(_, disks)| disks)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (String, Disks)> {
        self.by_nexus.iter().map(|(key, (_, disks))| (key.clone(), disks.clone()))
    }

    pub(crate) fn take(&mut self, key: &str) -> Disks {
        self.touch(key.into());
        let Some((age, disks)) = self.by_nexus.remove(key) else { return Disks::new() };
        self.by_age.remove(&age);
        self.disks -= disks.len();
        disks
    }
}

/// Asks a saver thread to persist `KnownDisks` now. Dropping the request without calling `done` signals that
/// the save failed.
#[derive(Debug)]
pub struct SaveRequest(mpsc::Sender<()>);

impl SaveRequest {
    pub fn done(self) {
        // Ignore the error, which means that another saver thread has already completed the request.
        let _ = self.0.try_send(());
    }
}

/// The request queues of the saver threads. Each thread stores a separate copy of the known disks.
#[derive(Debug, Default)]
pub struct Savers(Mutex<Vec<SyncSender<SaveRequest>>>);

impl Savers {
    /// Registers a saver thread, and returns the queue on which it receives save requests.
    pub fn add(&self) -> Receiver<SaveRequest> {
        let (saver, requests) = sync_channel(REQUESTS_MAX);
        self.0.lock().push(saver);
        requests
    }

    /// Requests a save of `KnownDisks`, and waits up to `SAVE_TIMEOUT` for at least one saver thread to
    /// succeed. Called at login, so that the initiator's LUN-to-disk mapping is stored before it can write,
    /// in case the server is then killed.
    pub async fn save_one(&self) {
        let _ = timeout(SAVE_TIMEOUT, self.request().recv()).await;
    }

    /// Asks every saver thread to store the known disks, and waits up to `SAVE_TIMEOUT` for all to finish.
    pub async fn save_all(&self) {
        let mut saves = self.request();
        let _ = timeout(SAVE_TIMEOUT, async { while saves.recv().await.is_some() {} }).await;
    }

    fn request(&self) -> mpsc::Receiver<()> {
        let (done, saves) = mpsc::channel(1);
        for saver in self.0.lock().iter() {
            drop(saver.try_send(SaveRequest(done.clone())));
        }
        saves
    }
}

/// Counts how many of a session's LUN rescans are complete, and how many are persisted in `KnownDisks`. The
/// session's I/O waits until all are persisted. Otherwise a killed server would restart believing that the
/// initiator still uses the old disk.
#[derive(Debug)]
pub(crate) struct Scans {
    savers: Arc<Savers>,
    completed: AtomicU32,
    saved: AtomicU32,
}

impl Scans {
    pub(crate) const fn new(savers: Arc<Savers>) -> Self {
        Self { savers, completed: AtomicU32::new(0), saved: AtomicU32::new(0) }
    }

    pub(crate) fn add(&self) {
        self.completed.fetch_add(1, Ordering::SeqCst);
    }

    pub(crate) fn are_unsaved(&self) -> bool {
        self.saved.load(Ordering::SeqCst) < self.completed.load(Ordering::SeqCst)
    }

    pub(crate) async fn save(&self) {
        let completed = self.completed.load(Ordering::SeqCst);
        self.savers.save_one().await;
        self.saved.fetch_max(completed, Ordering::SeqCst);
    }
}
