//! Remembers which disk each I_T nexus last had under each LUN number.
//!
//! Linux and QEMU resume their writes after a new login without comparing the LUN's identity. So a nexus that
//! returns to find another disk under a number may not use it until it has scanned that LUN again. One
//! that logs out of its own accord has no writes to resume, and is forgotten.

use std::collections::{BTreeMap, HashMap};

use lunkeep_common::name::{InitiatorPort, TargetPort};

use crate::limits::{KNOWN_DISKS_MAX, KNOWN_NEXUSES_MAX};
use crate::lun::unit::Unit;
use crate::store::known_disks::Disks;

pub(super) fn disk_of(unit: &Unit) -> u64 {
    let naa = unit.config.device.identity.naa.iter();
    let naa = naa.fold(0, |folded: u64, byte| folded.rotate_left(8) ^ u64::from(*byte));
    // With another block size, the same addresses are other places.
    naa ^ u64::from(unit.backend.geometry().logical_block ^ 512)
}

pub(super) fn name_of(initiator: &InitiatorPort, target: &TargetPort) -> String {
    format!("{initiator} {target}")
}

/// The key for all sessions of an initiator with a target. libiscsi, and so QEMU, reconnects with a new ISID.
pub(super) fn node_name_of(initiator: &InitiatorPort, target: &TargetPort) -> String {
    format!("{} {}", initiator.name, target.name)
}

/// The disks of the nexuses that have no session. The oldest are forgotten first.
#[derive(Debug, Default)]
pub(super) struct AbsentNexuses {
    by_nexus: HashMap<String, (u64, Disks)>,
    by_age: BTreeMap<u64, String>,
    disks: usize,
}

impl AbsentNexuses {
    pub(super) fn keep(&mut self, key: String, disks: Disks) {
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

    pub(super) fn get(&self, key: &str) -> Option<&Disks> {
        self.by_nexus.get(key).map(|(_, disks)| disks)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (String, Disks)> {
        self.by_nexus.iter().map(|(key, (_, disks))| (key.clone(), disks.clone()))
    }

    pub(super) fn take(&mut self, key: &str) -> Disks {
        let Some((age, disks)) = self.by_nexus.remove(key) else { return Disks::new() };
        self.by_age.remove(&age);
        self.disks -= disks.len();
        disks
    }
}
