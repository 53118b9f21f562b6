//! Gives the daemon's monitor access to LUN health, and notifies initiators of health changes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lunkeep_common::name::IscsiName;
use lunkeep_common::scsi::Asc;

use super::ServerHandle;
use crate::lun::attachments;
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

    /// The initiators whose I/O fails because their writes were lost.
    #[doc(hidden)]
    pub fn lost_writers(&self, target: &IscsiName, number: u16) -> BTreeSet<IscsiName> {
        self.unit_at(target, number).map(|unit| unit.lock().attachments().record().stale).unwrap_or_default()
    }

    /// Lets `initiators` use the LUN again although their writes were lost.
    #[doc(hidden)]
    pub async fn clear_lost_writes(&self, target: &IscsiName, number: u16, initiators: &BTreeSet<IscsiName>) {
        let Some(unit) = self.unit_at(target, number) else { return };
        for initiator in initiators {
            unit.change_attachments(|attachments| attachments.clear_stale(initiator));
        }
        attachments::save_in_time(&unit).await;
    }

    /// Records that the LUN's previous disk could not be flushed, or with `is_content_lost` that its flushed
    /// writes are gone too. Call it before the medium change ends. Blocks.
    #[doc(hidden)]
    pub fn lose_writes(&self, target: &IscsiName, number: u16, is_content_lost: bool) {
        let Some(unit) = self.unit_at(target, number) else { return };
        unit.change_attachments(|attachments| {
            attachments.lose_cache();
            if is_content_lost {
                attachments.lose_content();
            }
        });
        tokio::runtime::Handle::current().block_on(attachments::save_in_time(&unit));
    }

    /// Records that a LUN has a freshly opened disk. Call it before the medium change ends.
    #[doc(hidden)]
    pub fn reopened(&self, target: &IscsiName, number: u16) {
        let Some(unit) = self.unit_at(target, number) else { return };
        unit.defective.store(false, Ordering::Release);
        unit.health.reset();
    }
}
