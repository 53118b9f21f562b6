//! The LUNs that one session sees. They can change while it is logged in.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use lunkeep_common::name::Isid;
use lunkeep_common::scsi::Lun;
use parking_lot::{RwLock, RwLockReadGuard};

use super::access::Grant;
use super::known_disks::disk_of;
use crate::device::scan::Scan;
use crate::device::{DeviceType, Nexus, NexusId, TaskId};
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
    /// For each LUN number whose disk was replaced or removed, the old disk that this nexus last used.
    former: Disks,
    /// The initiator's progress in scanning each LUN whose number is in `former`.
    scans: BTreeMap<u16, Scan>,
    /// The numbers in `former` whose new, read-only medium has been reported to the initiator.
    reported: BTreeSet<u16>,
    /// The disks that were removed during this session.
    removed: Disks,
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
        !self.former.is_empty()
            && lun
                .number()
                .and_then(|number| self.former.get(&number))
                .is_some_and(|disk| *disk != disk_of(unit))
    }

    /// Merges the disks that this session has seen into `disks`, which covers all sessions of its initiator.
    /// Does not overwrite the entry for a LUN that this session has yet to rescan, since another session may
    /// have rescanned it.
    pub(crate) fn add_to(&self, disks: &mut Disks) {
        for (number, disk) in self.known_disks() {
            if !self.former.contains_key(&number) || !disks.contains_key(&number) {
                disks.insert(number, disk);
            }
        }
    }

    /// The disk that the initiator last saw under each LUN number.
    pub(crate) fn known_disks(&self) -> Disks {
        let present = self.units.iter().map(|(number, unit)| (*number, disk_of(unit)));
        self.removed.clone().into_iter().chain(present).chain(self.former.clone()).collect()
    }

    /// The disks, by LUN number, that the initiator may access without first rescanning the LUN.
    pub(crate) fn usable_disks(&self) -> Disks {
        let present = self.units.iter().map(|(number, unit)| (*number, disk_of(unit)));
        present.filter(|(number, disk)| self.former.get(number).is_none_or(|former| former == disk)).collect()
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
    pub(crate) fn change(&self, id: NexusId, nexus: &Nexus, isid: Isid, grant: &Grant, served: &LunView) {
        let units = grant.view(served);
        let mut seen = self.0.write();
        let same = |a: &LunView, b: &LunView| {
            a.len() == b.len() && a.iter().zip(b).all(|((n, u), (m, v))| n == m && Arc::ptr_eq(u, v))
        };
        if seen.ended || same(&seen.units, &units) {
            return;
        }
        let known: Vec<_> = seen.units.values().map(Arc::as_ptr).collect();
        for (unit, is_protected) in protections(&units, grant) {
            if !known.contains(&Arc::as_ptr(unit)) {
                attach(unit, id, nexus, isid, is_protected);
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
        let mut reported = seen.reported.clone();
        let (mut former, mut scans, mut removed) =
            (seen.former.clone(), seen.scans.clone(), seen.removed.clone());
        let lost = seen.units.iter().filter(|(number, unit)| !is_at(number, unit));
        removed.extend(lost.map(|(number, unit)| (*number, disk_of(unit))));
        // If a LUN number now refers to a different disk, require a rescan before I/O, as after a new login.
        // The operator may have reused the number with `--force` on another gateway, which could not warn
        // about this session. A read-only disk needs no `--force`, and may be made writable later.
        let is_unchecked = |unit: &Unit| unit.config.reservations.store.is_shared() || is_read_only(unit);
        for (&number, unit) in units.iter().filter(|(_, unit)| is_unchecked(unit)) {
            if let Some(old) = removed.remove(&number).filter(|old| *old != disk_of(unit)) {
                former.entry(number).or_insert(old);
                scans.remove(&number);
                reported.remove(&number);
            }
        }
        leaving.extend(seen.leaving.iter().cloned());
        *seen = Arc::new(ViewState {
            leaving,
            aliases,
            former,
            scans,
            reported,
            removed,
            ..ViewState::new(units)
        });
    }

    fn update(&self, change: impl FnOnce(&mut ViewState)) -> Arc<ViewState> {
        let mut seen = self.0.write();
        change(Arc::make_mut(&mut seen));
        seen.clone()
    }

    /// Records which LUNs were replaced or removed since the nexus's previous session. `disks` is the
    /// LUN-to-disk mapping that the previous session saw.
    pub(crate) fn inherit(&self, mut disks: Disks) {
        self.update(|seen| {
            disks.retain(|number, disk| seen.units.get(number).is_none_or(|unit| disk_of(unit) != *disk));
            seen.former = disks;
        });
    }

    pub(crate) fn replace_disk(&self, old: u64, new: u64) {
        self.update(|seen| {
            seen.former.values_mut().filter(|disk| **disk == old).for_each(|disk| *disk = new);
        });
    }

    /// Tracks the initiator's rescan of `lun` with [`Scan::advance`]. Once the rescan is done, forgets the
    /// disk that had this LUN number before.
    pub(crate) fn scan(&self, lun: Lun, isid: Isid, cdb: &[u8]) -> (Scan, bool) {
        let number = lun.number().unwrap_or_default();
        let before = self.hold().scans.get(&number).copied().unwrap_or_default();
        let (mut scan, is_admitted) = before.advance(isid, cdb);
        if scan == Scan::Identified && self.hold().is_tgtd() {
            scan = Scan::Done;
        }
        if scan != before {
            self.update(|seen| {
                seen.scans.insert(number, scan);
                if scan == Scan::Done {
                    seen.former.remove(&number);
                }
            });
        }
        (scan, is_admitted)
    }

    /// Whether `unit`, which has replaced another disk at `lun`, can be used without a scan: no stray write can harm a
    /// read-only medium. The initiator then gets a unit attention, as for any new medium.
    pub(crate) fn admit_read_only(&self, id: NexusId, lun: Lun, unit: &Unit) -> bool {
        let (number, is_admitted) = (lun.number().unwrap_or_default(), is_read_only(unit));
        if is_admitted && !self.hold().reported.contains(&number) {
            self.update(|seen| {
                seen.reported.insert(number);
                let mut device = unit.lock();
                device.report_other_medium(id);
                // A disk may still become writable.
                if device.device_type() == DeviceType::Cd {
                    seen.former.remove(&number);
                }
            });
        }
        is_admitted
    }

    /// Forgets a removed unit once the session's tasks on it have drained.
    pub(crate) fn forget(&self, unit: &Arc<Unit>) {
        self.update(|seen| seen.leaving.retain(|(_, other)| !Arc::ptr_eq(other, unit)));
    }

    /// The number of LUNs that the initiator has yet to scan.
    pub(crate) fn unscanned(&self) -> usize {
        self.hold().former.len()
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

/// Each distinct unit, and whether it is write-protected: a nexus has one protection for all numbers of a unit, so one
/// that `grant` protects is enough.
pub(crate) fn protections<'a>(units: &'a LunView, grant: &Grant) -> Vec<(&'a Arc<Unit>, bool)> {
    let (mut distinct, mut places) = (Vec::new(), HashMap::new());
    for (number, unit) in units {
        let place = *places.entry(Arc::as_ptr(unit)).or_insert_with(|| {
            distinct.push((unit, false));
            distinct.len() - 1
        });
        distinct[place].1 |= grant.protects(*number);
    }
    distinct
}

/// Attaches a session that logged in with `isid`.
pub(crate) fn attach(unit: &Unit, id: NexusId, nexus: &Nexus, isid: Isid, is_read_only: bool) {
    let mut login = nexus.clone();
    login.initiator.isid = isid;
    let mut device = unit.lock();
    device.attach(id, login);
    if nexus.initiator.isid == Isid::SHARED {
        device.share_port(id);
    }
    if is_read_only {
        device.write_protect(id);
    }
}
