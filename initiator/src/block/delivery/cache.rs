//! What a device may have lost of what it had answered, and whether anybody heard of it.

use std::num::NonZeroU128;

use lunkeep_common::scsi::Asc;

use super::RequestId;

/// A running count of the changes that were acknowledged without being durable. With replay it counts bytes.
#[derive(Debug, Default)]
pub(super) struct Cache {
    answered: u64,
    flushed: u64,
    /// The device lost some of them, and nobody was told.
    lost: bool,
    /// Who was told last.
    told: Option<RequestId>,
    /// The cache identifier that the device reported last.
    pub(super) id: Option<NonZeroU128>,
    /// The unit attention of a restart whose outcome the next probe decides.
    pub(super) restart: Option<Asc>,
    /// Restarts after which the cache was not proven intact.
    pub(super) unproven_restarts: u64,
}

impl Cache {
    /// Counts an acknowledged change, and returns its position.
    pub(super) const fn handle_change(&mut self, amount: u64) -> u64 {
        self.answered += amount;
        self.answered
    }

    pub(super) const fn unflushed_amount(&self) -> u64 {
        self.answered - self.flushed
    }

    /// Forgets all changes so far, and their loss.
    pub(super) const fn forget(&mut self) {
        (self.flushed, self.lost, self.told) = (self.answered, false, None);
    }

    /// What a flush covers that is sent now.
    pub(super) const fn answered(&self) -> u64 {
        self.answered
    }

    /// The same, if there is something to flush.
    pub(super) fn unflushed(&self) -> Option<u64> {
        (self.answered > self.flushed).then_some(self.answered)
    }

    /// A flush that covers so many has succeeded.
    pub(super) fn handle_flush(&mut self, covers: u64) {
        self.flushed = self.flushed.max(covers);
    }

    /// What was not flushed may be lost. Whether there was something.
    ///
    /// It stays unflushed: whatever survived is still in the volatile cache, and can be lost again.
    pub(super) fn handle_loss(&mut self) -> bool {
        let loses = self.unflushed().is_some();
        self.lost |= loses;
        loses
    }

    /// Whether somebody must be told.
    pub(super) const fn is_lost(&self) -> bool {
        self.lost
    }

    /// A request is told.
    pub(super) const fn handle_told(&mut self, id: RequestId) {
        (self.lost, self.told) = (false, Some(id));
    }

    /// Nobody has taken the answer of a request.
    pub(super) fn handle_unheard(&mut self, id: RequestId) {
        self.lost |= self.told.take_if(|told| *told == id).is_some();
    }
}
