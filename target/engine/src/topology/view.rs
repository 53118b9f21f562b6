//! The LUNs that one session sees. They can change while it is logged in.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use lunkeep_common::name::Isid;
use lunkeep_common::scsi::Lun;
use parking_lot::{RwLock, RwLockReadGuard};

use super::access::Grant;
use super::known_disks::disk_of;
use super::target::Target;
use crate::device::attachment::{Admission, DiskId, Numbers, Presence};
use crate::device::{DeviceType, Nexus, NexusId, Protection, TaskId};
use crate::lun::unit::{LunView, Unit};
use crate::store::known_disks::Disks;

/// The LUNs of a session at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct ViewState {
    pub(crate) units: LunView,
    /// Removed units whose I/O is still draining.
    leaving: Vec<(u16, Arc<Unit>)>,
    /// Removed LUNs whose unit is still seen under another number. Their commands go on.
    aliases: Vec<(u16, Arc<Unit>)>,
    /// The wire encoding of the LUNs in `units`, for REPORT LUNS.
    pub(crate) inventory: Vec<Lun>,
    /// The session is closing, so no further unit is attached.
    ended: bool,
    /// Where the host knows other disks than those in `units`.
    numbers: Numbers,
}

impl ViewState {
    pub(crate) fn new(units: LunView) -> Self {
        let inventory = units.keys().filter_map(|&number| Lun::from_number(number)).collect();
        Self { units, inventory, ..Self::default() }
    }

    /// Whether the server emulates `tgtd`. In that mode a LUN rescan stays valid for the initiator's later
    /// sessions, because test suites often replace a LUN's file, scan it in one session, and do I/O in the
    /// next.
    pub(crate) fn is_tgtd(&self) -> bool {
        self.units.values().any(|unit| unit.config.reservations.store.medium().is_some())
    }

    /// Whether the initiator last saw a different disk than `unit` under `lun`.
    pub(crate) fn is_swapped(&self, lun: Lun, unit: &Unit) -> bool {
        let earlier = lun.number().and_then(|number| self.numbers.earlier(number));
        earlier.is_some_and(|earlier| !disk_of(unit).matches(earlier))
    }

    /// Merges the disks that this session has seen into `disks`, which covers all sessions of its initiator.
    /// Does not overwrite the entry for a LUN that this session has yet to rescan, since another session may
    /// have rescanned it.
    pub(crate) fn add_to(&self, disks: &mut Disks) {
        for (number, disk) in self.known_disks() {
            if self.numbers.earlier(number).is_none() || !disks.contains_key(&number) {
                disks.insert(number, disk);
            }
        }
    }

    /// The disk that the initiator last saw under each LUN number.
    pub(crate) fn known_disks(&self) -> Disks {
        self.numbers.known(self.served())
    }

    fn served(&self) -> impl Iterator<Item = (u16, DiskId)> {
        self.units.iter().map(|(number, unit)| (*number, disk_of(unit)))
    }

    /// The disks, by LUN number, that the initiator may access without first rescanning the LUN.
    pub(crate) fn usable_disks(&self) -> Disks {
        let mut usable = Disks::new();
        for (number, disk) in self.served() {
            if self.numbers.earlier(number).is_none_or(|earlier| disk.matches(earlier)) {
                usable.insert(number, disk.fingerprint());
            }
        }
        usable
    }

    /// Whether `units` differs only by added and removed LUNs. Otherwise a command that is under way could reach
    /// another disk than the one that it was sent to, or lose its own.
    pub(crate) fn can_become(&self, units: &LunView) -> bool {
        let known: HashSet<_> = self.all().map(Arc::as_ptr).collect();
        units.iter().all(|(number, unit)| match self.units.get(number) {
            Some(old) => Arc::ptr_eq(old, unit),
            None => !known.contains(&Arc::as_ptr(unit)),
        })
    }

    /// The logical unit that a LUN addresses.
    pub(crate) fn resolve(&self, lun: Lun) -> Option<&Arc<Unit>> {
        self.units.get(&lun.number()?)
    }

    /// The logical unit that a LUN addresses, and then those that are still leaving it.
    pub(crate) fn resolve_units(&self, lun: Lun) -> impl Iterator<Item = &Arc<Unit>> {
        self.resolve(lun).into_iter().chain(formerly_at(&self.leaving, lun))
    }

    /// The logical units that may hold a task started on this LUN, including removed ones.
    pub(crate) fn resolve_task(&self, lun: Lun) -> impl Iterator<Item = &Arc<Unit>> {
        self.resolve_units(lun).chain(formerly_at(&self.aliases, lun))
    }

    /// The logical unit that takes the data of `task`.
    pub(crate) fn resolve_data(&self, lun: Lun, task: TaskId) -> Option<&Arc<Unit>> {
        formerly_at(&self.aliases, lun).find(|unit| unit.lock().has_task(task)).or_else(|| self.resolve(lun))
    }

    /// All of the session's logical units, including removed units that are still draining.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<Unit>> {
        self.units.values().chain(self.leaving.iter().map(|(_, unit)| unit))
    }
}

/// The LUNs that a session sees. Take this lock before a logical unit's lock.
#[derive(Debug)]
pub(crate) struct View(RwLock<Arc<ViewState>>);

impl View {
    pub(crate) fn new(units: LunView) -> Self {
        Self(RwLock::new(Arc::new(ViewState::new(units))))
    }

    /// A snapshot of the session's LUNs.
    pub(crate) fn now(&self) -> Arc<ViewState> {
        self.hold().clone()
    }

    /// Prevents changes to the session's LUNs while the guard is held.
    pub(crate) fn hold(&self) -> RwLockReadGuard<'_, Arc<ViewState>> {
        self.0.read()
    }

    /// Whether the session sees `unit`, or is still draining it after its removal.
    pub(crate) fn has(&self, unit: &Arc<Unit>) -> bool {
        self.now().all().any(|other| Arc::ptr_eq(other, unit))
    }

    /// Replaces the session's LUNs: attaches the nexus to new units, and raises REPORTED LUNS DATA HAS
    /// CHANGED on every unit in the view. The caller has already stopped this nexus's access to removed
    /// units. They stay in `leaving` until [`View::forget`].
    pub(crate) fn change(&self, id: NexusId, nexus: &Nexus, isid: Isid, grant: &Grant, target: &Target) {
        let units = grant.view(&target.units);
        let mut seen = self.0.write();
        let same = |a: &LunView, b: &LunView| {
            a.len() == b.len() && a.iter().zip(b).all(|((n, u), (m, v))| n == m && Arc::ptr_eq(u, v))
        };
        if seen.ended || same(&seen.units, &units) {
            return;
        }
        let known: Vec<_> = seen.units.values().map(Arc::as_ptr).collect();
        for (unit, protection) in protections(&units, grant, target) {
            if !known.contains(&Arc::as_ptr(unit)) {
                attach(unit, id, nexus, isid, protection);
            }
        }
        for unit in units.values() {
            unit.lock().report_inventory_change(id);
        }
        let kept: Vec<_> = units.values().map(Arc::as_ptr).collect();
        let is_kept = |(_, unit): &(u16, Arc<Unit>)| kept.contains(&Arc::as_ptr(unit));
        let is_at =
            |number: &u16, unit: &Arc<Unit>| units.get(number).is_some_and(|now| Arc::ptr_eq(now, unit));
        let before = seen.units.iter().map(|(number, unit)| (*number, unit.clone()));
        let gone = before.chain(seen.aliases.iter().cloned()).filter(|(number, unit)| !is_at(number, unit));
        let (aliases, mut leaving): (Vec<_>, Vec<_>) = gone.partition(is_kept);
        let mut numbers = seen.numbers.clone();
        for (number, unit) in seen.units.iter().filter(|(number, unit)| !is_at(number, unit)) {
            numbers.remove(*number, disk_of(unit));
        }
        // If a LUN number now refers to a different disk, require a rescan before I/O, as after a new login.
        // The operator may have reused the number with `--force` on another gateway, which could not warn
        // about this session. A read-only medium needs no `--force`, and may be made writable later.
        for (number, unit) in &units {
            if unit.config.reservations.store.is_shared() || is_read_only(unit) {
                numbers.add_unchecked(*number, disk_of(unit));
            }
        }
        leaving.extend(seen.leaving.iter().cloned());
        *seen = Arc::new(ViewState { leaving, aliases, numbers, ..ViewState::new(units) });
    }

    fn update(&self, change: impl FnOnce(&mut ViewState)) -> Arc<ViewState> {
        let mut seen = self.0.write();
        change(Arc::make_mut(&mut seen));
        seen.clone()
    }

    /// Records which LUNs were replaced or removed since the nexus's previous session. `disks` is the
    /// LUN-to-disk mapping that the previous session saw.
    pub(crate) fn inherit(&self, disks: Disks) {
        self.update(|seen| {
            let units = &seen.units;
            seen.numbers.inherit(disks, |number| units.get(&number).map(|unit| disk_of(unit)));
        });
    }

    pub(crate) fn replace_disk(&self, old: DiskId, new: DiskId) {
        self.update(|seen| seen.numbers.replace_medium(old, new));
    }

    /// Decides on a command for `unit`, which has replaced another disk at `lun`.
    pub(crate) fn admit(&self, lun: Lun, unit: &Unit, isid: Isid, cdb: &[u8]) -> Admission {
        let is_cd = unit.lock().device_type() == DeviceType::Cd;
        let present = Presence {
            disk: disk_of(unit),
            is_read_only: is_read_only(unit),
            stays_read_only: is_cd,
            is_attached_by_asking: unit.config.reservations.store.medium().is_some(),
        };
        let mut seen = self.0.write();
        Arc::make_mut(&mut seen).numbers.admit(lun.number().unwrap_or_default(), present, isid, cdb)
    }

    /// Forgets a removed unit once the session's tasks on it have drained.
    pub(crate) fn forget(&self, unit: &Arc<Unit>) {
        self.update(|seen| seen.leaving.retain(|(_, other)| !Arc::ptr_eq(other, unit)));
    }

    /// The number of LUNs that the initiator has yet to scan.
    pub(crate) fn unscanned(&self) -> usize {
        self.hold().numbers.count_earlier()
    }

    /// Stops further changes to a closing session's LUNs. Returns the units from which to detach its nexus.
    pub(crate) fn end(&self) -> Vec<Arc<Unit>> {
        self.update(|seen| seen.ended = true).all().cloned().collect()
    }
}

fn formerly_at(units: &[(u16, Arc<Unit>)], lun: Lun) -> impl Iterator<Item = &Arc<Unit>> {
    units.iter().filter(move |(number, _)| Some(*number) == lun.number()).map(|(_, unit)| unit)
}

fn is_read_only(unit: &Unit) -> bool {
    unit.lock().config().medium.read_only
}

/// Each distinct unit, and its protection. A nexus has one protection for all numbers of a unit, so one that `grant` or
/// `target` protects is enough.
pub(crate) fn protections<'a>(
    units: &'a LunView,
    grant: &Grant,
    target: &Target,
) -> Vec<(&'a Arc<Unit>, Protection)> {
    let units_at = |numbers: &BTreeSet<u16>| -> HashSet<_> {
        numbers.iter().filter_map(|number| target.units.get(number)).map(Arc::as_ptr).collect()
    };
    let read_only = units_at(&target.logins.access.read_only_luns);
    let offline = units_at(&target.logins.access.offline_luns);
    let mut distinct = Vec::new();
    let mut places = HashMap::new();
    for (number, unit) in units {
        let key = Arc::as_ptr(unit);
        let place = *places.entry(key).or_insert_with(|| {
            let protection =
                Protection { is_read_only: read_only.contains(&key), is_offline: offline.contains(&key) };
            distinct.push((unit, protection));
            distinct.len() - 1
        });
        distinct[place].1.is_read_only |= grant.protects(*number);
    }
    distinct
}

/// Attaches a session that logged in with `isid`.
pub(crate) fn attach(unit: &Unit, id: NexusId, nexus: &Nexus, isid: Isid, protection: Protection) {
    let mut login = nexus.clone();
    login.initiator.isid = isid;
    let mut device = unit.lock();
    device.attach(id, login);
    if nexus.initiator.isid == Isid::SHARED {
        device.share_port(id);
    }
    device.protect(id, protection);
}
