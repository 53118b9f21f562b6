//! Which disk a session's host knows under each LUN number.
//!
//! Linux and QEMU go on with a LUN number after a new login without comparing the disk's identity. So a host
//! that finds another disk under a number may not use it until it has attached that disk.

use std::collections::BTreeMap;

use lunkeep_common::name::Isid;

use super::disk_id::DiskId;
use super::scan::{self, Scan};

/// The [fingerprint](DiskId::fingerprint) of the disk under each LUN number.
pub type Disks = BTreeMap<u16, u64>;

/// A disk that is served under a number.
#[derive(Clone, Copy, Debug)]
pub struct Presence {
    /// Its identity.
    pub disk: DiskId,
    /// Whether no stray write can harm it.
    pub is_read_only: bool,
    /// Whether it can never become writable, like a CD-ROM.
    pub stays_read_only: bool,
    /// Whether one question attaches it. Test suites for `tgtd` often replace a LUN's file, look at it in one
    /// session, and use it in the next.
    pub is_attached_by_asking: bool,
}

/// What to do with a command for a number under which the host knows another disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// Run it.
    Run,
    /// Report that the drive has a new medium, and run it.
    NewMedium,
    /// The host has now attached the disk. Store that, and run it.
    Attached,
    /// Answer as if the number had no LUN.
    Refused {
        /// Whether the host must log in again, because it cannot attach the disk in this session.
        needs_login: bool,
    },
}

/// The numbers under which a session's host knows other disks than those that are served.
#[derive(Clone, Debug, Default)]
pub struct Numbers {
    /// The host must attach the disk that has such a number before it can use it.
    stale: BTreeMap<u16, Stale>,
    /// The disks that were removed during this session.
    removed: Disks,
}

#[derive(Clone, Debug)]
struct Stale {
    /// The disk that the host knows.
    fingerprint: u64,
    /// `None` until the first command.
    scan: Option<Scan>,
    has_reported_medium: bool,
}

impl Stale {
    const fn new(fingerprint: u64) -> Self {
        Self { fingerprint, scan: None, has_reported_medium: false }
    }
}

impl Numbers {
    /// Takes over what the host has `known` in earlier sessions. `served` gives the disk under a number.
    pub fn inherit(&mut self, known: Disks, served: impl Fn(u16) -> Option<DiskId>) {
        self.stale.clear();
        for (number, fingerprint) in known {
            if !served(number).is_some_and(|disk| disk.matches(fingerprint)) {
                self.stale.insert(number, Stale::new(fingerprint));
            }
        }
    }

    /// Notes that `disk` has left `number`.
    pub fn remove(&mut self, number: u16, disk: DiskId) {
        self.removed.insert(number, disk.fingerprint());
    }

    /// Notes that `disk` has `number`, although nobody has checked whether the host knows another one there.
    pub fn add_unchecked(&mut self, number: u16, disk: DiskId) {
        if let Some(old) = self.removed.remove(&number)
            && !disk.matches(old)
        {
            let known = self.stale.get(&number).map_or(old, |stale| stale.fingerprint);
            self.stale.insert(number, Stale::new(known));
        }
    }

    /// Lets the host use the medium `new` wherever it knows `old`.
    pub fn replace_medium(&mut self, old: DiskId, new: DiskId) {
        for stale in self.stale.values_mut() {
            if old.matches(stale.fingerprint) {
                stale.fingerprint = new.fingerprint();
            }
        }
    }

    /// The disk that the host knows under `number`, unless it has attached the one that was served there at its
    /// login or since.
    #[must_use]
    pub fn earlier(&self, number: u16) -> Option<u64> {
        self.stale.get(&number).map(|stale| stale.fingerprint)
    }

    /// How many numbers have an [earlier](Self::earlier) disk.
    #[must_use]
    pub fn count_earlier(&self) -> usize {
        self.stale.len()
    }

    /// The disk that the host knows under each number, given those that are `served` to it.
    #[must_use]
    pub fn known(&self, served: impl Iterator<Item = (u16, DiskId)>) -> Disks {
        let mut known = self.removed.clone();
        known.extend(served.map(|(number, disk)| (number, disk.fingerprint())));
        known.extend(self.stale.iter().map(|(number, stale)| (*number, stale.fingerprint)));
        known
    }

    /// Decides on `cdb`, which a session with `isid` has sent to the disk that is `present` under `number`.
    pub fn admit(&mut self, number: u16, present: Presence, isid: Isid, cdb: &[u8]) -> Admission {
        let Some(stale) = self.stale.get_mut(&number) else { return Admission::Run };
        if present.disk.matches(stale.fingerprint) {
            return Admission::Run;
        }
        let scan = stale.scan.unwrap_or(Scan::start(isid)).after(isid, cdb);
        stale.scan = Some(scan);

        let is_next_medium = present.is_read_only && present.disk.is_next_medium_of(stale.fingerprint);
        if is_next_medium && !stale.has_reported_medium {
            stale.has_reported_medium = true;
            // A disk that may become writable must still be attached before that.
            if present.stays_read_only {
                self.stale.remove(&number);
            }
            return Admission::NewMedium;
        }

        // Asking is not enough, or a tool such as `iscsi-ls` would speak for other programs with its name. For
        // QEMU, the next command is the MODE SENSE that it sends when it opens a disk.
        let only_asks = scan::only_asks(cdb);
        if scan == Scan::Created || scan.has_identified() && (!only_asks || present.is_attached_by_asking) {
            self.stale.remove(&number);
            return Admission::Attached;
        }
        match scan {
            _ if is_next_medium => Admission::Run,
            Scan::Probed => Admission::Run,
            Scan::Continued => Admission::Refused { needs_login: true },
            _ if only_asks => Admission::Run,
            _ => Admission::Refused { needs_login: false },
        }
    }
}
