//! Keeps SYNCHRONIZE CACHE from reporting writes as stable that were lost when a failed image was reopened.
//!
//! One error is not enough: initiators retry a failed flush, and the retry would succeed. So an initiator's
//! flushes fail until it has seen one fail and has written again. Initiators are identified by name, because
//! with multipath a flush covers writes on other paths.

use std::collections::HashSet;

use lunkeep_common::name::IscsiName;
use lunkeep_common::scsi::{Asc, Sense, SenseKey};

use super::LogicalUnit;
use crate::device::media::MediaOp;
use crate::device::step::NexusId;
use crate::device::task_set::Continuation;
use crate::limits::NEXUSES_REMEMBERED_MAX;

/// The sense data for a flush after lost writes. It uses HARDWARE ERROR, which Linux reports at once, because
/// Linux would retry a MEDIUM ERROR with this ASC.
const LOST: Sense = Sense::new(SenseKey::HardwareError, Asc::WRITE_ERROR);

#[derive(Debug, Default)]
pub(super) struct LostWrites {
    /// Initiators that may have lost writes, and whose SYNCHRONIZE CACHE commands must therefore fail.
    affected: HashSet<IscsiName>,
    /// Initiators whose last flush failed, and that have completed no write since.
    notified: HashSet<IscsiName>,
}

impl LostWrites {
    pub(super) fn has_notified(&self) -> bool {
        !self.notified.is_empty()
    }
}

impl LogicalUnit {
    /// Records that acknowledged but unflushed writes may have been lost.
    pub fn lose_unflushed_writes(&mut self) {
        self.lost.affected = self.attentions.initiators().map(|port| port.name.clone()).collect();
    }

    /// The initiators that may have lost writes, and whose SYNCHRONIZE CACHE commands must therefore fail.
    pub fn with_lost_writes(&mut self) -> &mut HashSet<IscsiName> {
        &mut self.lost.affected
    }

    /// Returns the sense data to fail `op` with, if it is a SYNCHRONIZE CACHE from an initiator that may have
    /// lost writes. Once the initiator has received that error and written again, its flushes are accepted.
    pub(super) fn check_lost_writes(
        &mut self,
        nexus: NexusId,
        op: &MediaOp,
        then: &Continuation,
    ) -> Option<Sense> {
        if self.lost.affected.is_empty() {
            return None;
        }
        let name = &self.nexuses.get(&nexus)?.nexus.initiator.name;
        if matches!(then, Continuation::Synchronized) && self.lost.affected.contains(name) {
            self.lost.notified.insert(name.clone());
            return Some(LOST);
        }
        if !op.touches().is_empty() && self.lost.affected.contains(name) && self.lost.notified.remove(name) {
            self.lost.affected.remove(name);
        }
        None
    }

    /// Removes the initiator from `notified` after a successful write, so that it gets a new flush error if
    /// this write is lost too.
    pub(super) fn note_write(&mut self, nexus: NexusId) {
        if let Some(attached) = self.nexuses.get(&nexus) {
            self.lost.notified.remove(&attached.nexus.initiator.name);
        }
    }

    /// Records the result that an initiator gets for SYNCHRONIZE CACHE.
    pub(super) fn note_flush(&mut self, nexus: NexusId, failed: bool) {
        let Some(attached) = self.nexuses.get(&nexus) else { return };
        let (notified, name) = (&mut self.lost.notified, &attached.nexus.initiator.name);
        if !failed {
            notified.remove(name);
        } else if notified.len() < NEXUSES_REMEMBERED_MAX {
            notified.insert(name.clone());
        }
    }
}
