//! Tracks acknowledged writes that the device may lose, and whether a loss has been reported.

use std::num::NonZeroU128;

use lunkeep_common::scsi::Asc;

use super::RequestId;

/// Tracks unflushed writes by sequence number. The write sequence number (`acknowledged`) increases whenever
/// the device acknowledges a write that is not yet durable: by 1, or by the write's size in the replay buffer
/// if write replay is on.
#[derive(Debug, Default)]
pub(super) struct Cache {
    acknowledged: u64,
    flushed: u64,
    /// Some unflushed writes may be lost, and no flush has reported it yet.
    lost: bool,
    /// The flush request that most recently reported lost writes.
    reported_to: Option<RequestId>,
    /// The write cache identifier that the device reported last. If a restart leaves it unchanged, no writes
    /// were lost.
    pub(super) id: Option<NonZeroU128>,
    /// A unit attention that reported a device restart. Its handling is postponed until the next probe shows
    /// whether the write cache survived.
    pub(super) restart: Option<Asc>,
    /// The number of device restarts that may have lost the write cache.
    pub(super) unproven_restarts: u64,
}

impl Cache {
    /// Advances the write sequence number by `amount`, and returns its new value.
    pub(super) const fn handle_change(&mut self, amount: u64) -> u64 {
        self.acknowledged += amount;
        self.acknowledged
    }

    pub(super) const fn unflushed_amount(&self) -> u64 {
        self.acknowledged - self.flushed
    }

    /// Forgets all unflushed writes, and any cache loss that no flush has reported yet.
    pub(super) const fn forget(&mut self) {
        (self.flushed, self.lost, self.reported_to) = (self.acknowledged, false, None);
    }

    /// The sequence number of the latest acknowledged write. A flush sent now makes all writes up to this
    /// number durable.
    pub(super) const fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    /// The sequence number of the latest acknowledged write, or `None` if all writes are flushed.
    pub(super) fn unflushed(&self) -> Option<u64> {
        (self.acknowledged > self.flushed).then_some(self.acknowledged)
    }

    /// Records that a flush has made all writes up to sequence number `covers` durable.
    pub(super) fn handle_flush(&mut self, covers: u64) {
        self.flushed = self.flushed.max(covers);
    }

    /// Records that the device may have lost its write cache. Returns whether any writes were unflushed.
    ///
    /// The writes still count as unflushed: any that survived are still in the volatile cache, and can be
    /// lost again.
    pub(super) fn handle_loss(&mut self) -> bool {
        let loses = self.unflushed().is_some();
        self.lost |= loses;
        loses
    }

    /// Whether the next flush must fail because unflushed writes may have been lost.
    pub(super) const fn is_lost(&self) -> bool {
        self.lost
    }

    /// Records that the flush request `id` has reported the lost writes.
    pub(super) const fn handle_reported(&mut self, id: RequestId) {
        (self.lost, self.reported_to) = (false, Some(id));
    }

    /// Records that the caller never read the result of request `id`. If the request was a flush that
    /// reported lost writes, the next flush reports them again.
    pub(super) fn handle_dropped(&mut self, id: RequestId) {
        self.lost |= self.reported_to.take_if(|reported_to| *reported_to == id).is_some();
    }
}
