//! Connects a logical unit's commands and reservations to its [`Attachments`].

use std::collections::BTreeSet;

use lunkeep_common::claim_format::{ClaimKey, KeyKind};
use lunkeep_common::name::IscsiName;
use lunkeep_common::scsi::{Asc, Sense, SenseKey};

use super::LogicalUnit;
use crate::device::attachment::{Attachments, FlushNumber};
use crate::device::reservation::Record;

/// The answer to a stale host. Linux neither retries a HARDWARE ERROR nor fails the path for it
/// (`scsi_check_sense`).
pub(super) const WRITES_LOST: Sense = Sense::new(SenseKey::HardwareError, Asc::WRITE_ERROR);

impl LogicalUnit {
    /// What the hosts have written.
    #[doc(hidden)]
    #[must_use]
    pub const fn attachments(&self) -> &Attachments {
        &self.attachments
    }

    /// For the events that the logical unit does not see itself.
    #[doc(hidden)]
    pub const fn attachments_mut(&mut self) -> &mut Attachments {
        &mut self.attachments
    }

    /// See [`Attachments::begin_flush`].
    #[doc(hidden)]
    pub fn begin_flush(&mut self) -> FlushNumber {
        self.attachments.begin_flush(self.tasks.writing_nexuses())
    }

    /// See [`Attachments::tick`].
    #[doc(hidden)]
    pub fn tick_attachments(&mut self) -> bool {
        self.attachments.tick(self.tasks.writing_nexuses())
    }

    /// Detaches the hosts whose claim ends as the reservations become `next`. Their sessions may stay, but Lunkeep's
    /// initiator keeps nothing of a disk from one claim to the next.
    pub(in crate::device) fn detach_former_claimants(&mut self, next: &Record) {
        let before = claimants(self.reservations.record());
        for name in before.difference(&claimants(next)) {
            self.attachments.detach(name);
        }
    }
}

fn claimants(record: &Record) -> BTreeSet<&IscsiName> {
    let mut names = BTreeSet::new();
    for (nexus, registration) in &record.registrations {
        let kind = ClaimKey::of(registration.key).map(|key| key.kind);
        if matches!(kind, Some(KeyKind::Exclusive | KeyKind::Shared)) {
            names.insert(&nexus.initiator.name);
        }
    }
    names
}
