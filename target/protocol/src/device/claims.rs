//! Support for whole-disk claims: the metadata area and the VPD page that announces it. This module also
//! rejects cluster nodes running release 0.1.0, and writes under claims that predate a replacement of the
//! disk's content.
//!
//! READ(16) and COMPARE AND WRITE inside the area become ordinary [`MediaOp`]s with offsets from
//! [`Layout::METADATA_OFFSET`], so reservations and fences treat them like data commands.

use std::num::NonZeroU128;

use lunkeep_common::claim_format::{ClaimKey, ClaimRecord, ClaimSupport, KeyFlags, KeyKind, Layout};
use lunkeep_common::name::InitiatorPort;
use lunkeep_common::scsi::persistent::{Key, OutAction};
use lunkeep_common::scsi::{Asc, Sense};

use super::commands::{Next, Outcome};
use super::config::MediumShape;
use super::media::MediaOp;
use super::reservation::{PrOut, Refusal};
use super::step::NexusId;
use super::unit::LogicalUnit;

#[derive(Debug, Default)]
pub(super) struct Claims {
    support: Option<ClaimSupport>,
    /// The claim record in block 0 of the metadata area, if it describes a whole-disk claim.
    record: Option<ClaimRecord>,
    /// The metadata area cannot be read, so it is unknown whether it contains a whole-disk claim record.
    is_unreadable: bool,
    /// The sessions that held a claim when the disk's content was replaced, with their reservation keys.
    ended: Vec<(NexusId, Key)>,
    /// The initiator port that `check` rejected last, kept until it is logged.
    pub(super) rejected: Option<InitiatorPort>,
}

impl Claims {
    /// The contents of the `ClaimSupport` VPD page. The claim metadata area is at a fixed offset, so it is
    /// disabled if the medium extends beyond that offset.
    pub(super) fn support(&self, medium: &MediumShape) -> Option<ClaimSupport> {
        let mut support = self.support?;
        support.metadata_area &= medium.size <= Layout::METADATA_OFFSET;
        Some(support)
    }

    pub(super) fn has_area(&self, medium: &MediumShape) -> bool {
        self.support(medium).is_some_and(|support| support.metadata_area)
    }

    /// Rejects the PERSISTENT RESERVE OUT commands with which a Lunkeep 0.1.0 initiator starts a claim. That
    /// version would write its claim record into the disk's last MiB, which holds user data if the LUN has
    /// the whole-disk layout.
    pub(super) fn check(&self, out: &PrOut) -> Result<(), Sense> {
        let cluster = self.record.and_then(|record| ClaimKey::of(record.key)).map(|key| key.cluster);
        let is_old = |key| {
            last_mib_key(key).is_some_and(|key| Some(key.cluster) == cluster && key.kind != KeyKind::Parked)
        };
        let is_old_probe =
            |key| ClaimKey::of(key).is_some_and(|key| key.kind == KeyKind::Probe && key.epoch == u32::MAX);
        let key = out.service_action_key();
        let is_rejected = match out.action {
            OutAction::Register | OutAction::RegisterAndIgnoreExistingKey | OutAction::RegisterAndMove => {
                is_old(key)
            }
            OutAction::PreemptAndAbort => (cluster.is_some() || self.is_unreadable) && is_old_probe(key),
            _ => false,
        };
        if is_rejected { Err(Sense::illegal_request(Asc::INVALID_FIELD_IN_PARAMETER_LIST)) } else { Ok(()) }
    }
}

/// Decodes a reservation key that a Lunkeep initiator uses to claim the disk. Returns `None` unless that
/// claim stores its metadata in the disk's last MiB.
fn last_mib_key(key: Key) -> Option<ClaimKey> {
    ClaimKey::of(key).filter(|known| known.kind != KeyKind::Probe && known.key() == key)
}

impl LogicalUnit {
    /// Serves VPD page [`ClaimSupport::PAGE`]. Without this call there is no such page and no metadata area.
    ///
    /// If `support.metadata_area` is set, the caller must provide separate storage of
    /// [`Layout::RESERVED_LEN`] bytes. It must route operations there when [`Self::is_metadata`] is true, and
    /// pass the first block of that storage to [`Self::set_claim_record`].
    pub const fn set_claim_support(&mut self, support: ClaimSupport) {
        self.claims.support = Some(support);
    }

    /// Sets the content identifier in the claim VPD page. A new value invalidates all current claims: writes
    /// from their holders get RESERVATION CONFLICT.
    pub fn set_content_id(&mut self, content_id: u64) {
        let Some(support) = &mut self.claims.support else { return };
        if std::mem::replace(&mut support.content_id, content_id) == content_id {
            return;
        }
        let is_claim = |key| {
            ClaimKey::of(key).is_some_and(|key| matches!(key.kind, KeyKind::Exclusive | KeyKind::Shared))
        };
        let keys = self.nexuses.keys().filter_map(|&id| Some((id, self.registered_key(id)?)));
        self.claims.ended = keys.filter(|&(_, key)| is_claim(key)).collect();
    }

    fn registered_key(&self, id: NexusId) -> Option<Key> {
        self.reservation_record().key_of(&self.nexuses.get(&id)?.nexus)
    }

    /// Rejects writes from a session that claimed the disk before its content was replaced. A unit attention
    /// alone would miss writes that the initiator has queued while waiting for the command window.
    ///
    /// Writes are accepted again once the session changes its key or reads the claim record, as it does when
    /// it makes a new claim. New sessions are not checked, because a claim holder verifies the content
    /// identifier before it uses a session.
    pub(super) fn guard_replaced_content(&mut self, id: NexusId, outcome: Outcome) -> Outcome {
        let Some(at) = self.claims.ended.iter().position(|&(ended, _)| ended == id) else { return outcome };
        let has_key = self.claims.ended.get(at).map(|&(_, key)| key) == self.registered_key(id);
        let reads_record = matches!(
            &outcome,
            Ok(Next::Media { op: MediaOp::Read { offset: Layout::METADATA_OFFSET, .. }, .. })
        );
        if !has_key || reads_record {
            self.claims.ended.swap_remove(at);
            return outcome;
        }
        match &outcome {
            Ok(Next::Media { op, .. }) if op.changes_medium() && !self.is_metadata(op.touches().start) => {
                Refusal::Conflict.into()
            }
            _ => outcome,
        }
    }

    /// Sets the cache identifier that the `ClaimSupport` VPD page reports.
    pub fn set_cache_id(&mut self, cache_id: Option<NonZeroU128>) {
        self.claims.support.iter_mut().for_each(|support| support.cache_id = cache_id);
    }

    /// Whether an operation at this byte offset is for the metadata area.
    #[must_use]
    pub fn is_metadata(&self, offset: u64) -> bool {
        offset >= Layout::METADATA_OFFSET && self.claims.has_area(&self.config.medium)
    }

    /// Updates the cached claim record from block 0 of the metadata area. Call before the first command, and
    /// after each write to that block.
    pub fn set_claim_record(&mut self, block: &[u8]) {
        let record = ClaimRecord::decode(block).ok().flatten();
        self.claims.record = record.filter(|record| KeyFlags::of(record.key).whole_disk);
        self.claims.is_unreadable = false;
    }

    /// Reports that block 0 of the metadata area cannot be read.
    pub const fn set_claim_record_unreadable(&mut self) {
        self.claims.is_unreadable = true;
    }

    /// The claim record in the metadata area, if it describes a whole-disk claim.
    pub const fn whole_disk_record(&self) -> Option<ClaimRecord> {
        self.claims.record
    }

    /// Whether the LUN has sessions and is reserved by a claim that stores its metadata in the disk's last
    /// MiB. A resize would leave that metadata at the wrong offset.
    pub fn is_last_mib_in_use(&self) -> bool {
        let record = self.reservation_record();
        // On a standby gateway, assume that sessions exist, because the active gateway's sessions are not
        // visible here.
        (!self.nexuses.is_empty() || self.access_refusal().is_some())
            && record.reservation.is_some()
            && record.registrations.values().any(|own| last_mib_key(own.key).is_some())
    }

    /// Returns and clears the initiator port last rejected for running Lunkeep 0.1.0, for the caller to log.
    pub const fn take_rejected_node(&mut self) -> Option<InitiatorPort> {
        self.claims.rejected.take()
    }
}
