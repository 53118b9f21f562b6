//! Gives the daemon's monitor access to LUN health, and notifies initiators of health changes.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use lunkeep_common::name::IscsiName;
use lunkeep_common::scsi::Asc;

use super::ServerHandle;
use crate::lun::health::Health;
use crate::lun::reports::Reports;
use crate::lun::unit::Unit;

impl ServerHandle {
    pub(super) fn unit_at(&self, target: &IscsiName, number: u16) -> Option<Arc<Unit>> {
        self.shared.topology().targets.get(target)?.units.get(&number).cloned()
    }

    /// The health of a LUN. Targets that export the same unit share it.
    #[doc(hidden)]
    pub fn health(&self, target: &IscsiName, number: u16) -> Option<Arc<Health>> {
        Some(self.unit_at(target, number)?.health.clone())
    }

    #[doc(hidden)]
    pub fn reports(&self, target: &IscsiName, number: u16) -> Option<Arc<Reports>> {
        Some(self.unit_at(target, number)?.keeper.reports.clone())
    }

    #[doc(hidden)]
    pub fn has_medium(&self, target: &IscsiName, number: u16) -> bool {
        self.unit_at(target, number).is_some_and(|unit| unit.lock().has_medium())
    }

    /// How often an initiator has loaded the LUN's medium.
    #[doc(hidden)]
    pub fn loads(&self, target: &IscsiName, number: u16) -> Option<u64> {
        self.unit_at(target, number).map(|unit| unit.lock().loads())
    }

    /// Checks the images that are ejected from now on for overwrites.
    #[doc(hidden)]
    pub fn track_ejected_images(&self) {
        self.shared.topology().context.tracks_ejected.store(true, Ordering::Relaxed);
    }

    /// Raises the unit attention for a soft threshold on every nexus (SBC-3 §4.7.3.8).
    #[doc(hidden)]
    pub fn warn_low_space(&self, target: &IscsiName, number: u16) {
        if let Some(unit) = self.unit_at(target, number) {
            unit.lock().establish_unit_attention(Asc::SOFT_THRESHOLD_REACHED, None);
        }
    }

    /// Whether the LUN with this designator may be fencing an initiator: it has registrations, or its
    /// reservation record was lost.
    #[doc(hidden)]
    pub fn may_fence(&self, naa: &[u8]) -> bool {
        self.shared.topology().may_fence(naa)
    }

    /// Records that the disk of a removed LUN could not be flushed. If the LUN is added again, each
    /// initiator's next flush fails, as described for [`Self::reopened`].
    #[doc(hidden)]
    pub fn closed_with_loss(&self, naa: &[u8]) {
        let logged_in = self.sessions().into_iter().map(|session| session.initiator.name);
        self.shared.topology_mut().lose_writes(naa, logged_in);
    }

    /// Records that a LUN has a freshly opened disk. Call it before the medium change ends. With
    /// `writes_lost`, the previous disk could not be flushed, and each initiator's next flush fails.
    #[doc(hidden)]
    pub fn reopened(&self, target: &IscsiName, number: u16, writes_lost: bool) {
        let Some(unit) = self.unit_at(target, number) else { return };
        if writes_lost {
            unit.lock().lose_unflushed_writes();
        }
        unit.defective.store(false, Ordering::Release);
        unit.health.reset();
    }
}
