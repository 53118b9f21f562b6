//! Passes the length of an owner's lease on to its successor, through the claim record.
//!
//! Nodes may have different timeouts, so a successor waits for the one that it finds in the record. Until that
//! wait is over, its own record states the longer of the two, because it may be replaced in turn.

use std::time::Duration;

use lunkeep_common::claim_format::ClaimRecord;

use super::command::Command;
use super::state::{Machine, Phase, Step};
use crate::cluster::keys::{ClaimKey, KeyKind, same_claim};
use crate::limits::STANDARD_LEASE_TIMEOUT;

/// What the claim record says about the lease of the owner that an attempt has fenced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Predecessor {
    /// The timeout in the record, if it states one.
    pub(crate) recorded_timeout: Option<Duration>,
    /// The fenced owner wrote that record itself.
    wrote_record: bool,
}

impl Predecessor {
    /// How long after the fence the lease has certainly ended.
    pub(crate) fn timeout(self) -> Duration {
        match self.recorded_timeout {
            Some(timeout) if self.wrote_record => timeout,
            Some(timeout) => timeout.max(STANDARD_LEASE_TIMEOUT),
            None => STANDARD_LEASE_TIMEOUT,
        }
    }
}

impl Machine {
    /// Makes exclusive claims state this lease timeout in their record.
    pub(crate) const fn with_lease_timeout(mut self, timeout: Option<Duration>) -> Self {
        self.lease_timeout = timeout;
        self
    }

    /// The owner whose lease may still be running, once the latest attempt has read the claim record. `None`
    /// if the LUN was free or parked.
    pub(crate) const fn predecessor(&self) -> Option<Predecessor> {
        self.attempt.predecessor
    }

    /// Examines the record that this node has read after winning the reservation.
    pub(super) fn learn_predecessor(&mut self, record: Option<ClaimRecord>) {
        // After a retry, the record can be this attempt's own.
        if record.is_some_and(|record| Some(record.key) == self.attempt.recorded) {
            return;
        }
        let recorded_timeout = ClaimRecord::lease_timeout(&self.attempt.block);
        let mut wrote_record = false;
        if let (Some(record), Some(holder)) = (record, self.attempt.holder) {
            wrote_record = same_claim(record.key, holder);
            // A node that fenced the owner, and failed before it could read the record, has parked the LUN
            // without knowing how long to wait.
            let parked_blindly = ClaimKey::of(holder)
                .is_some_and(|holder| holder.kind == KeyKind::Parked && holder.epoch > record.epoch);
            self.attempt.displaces |= parked_blindly && recorded_timeout.is_some();
        }
        if self.attempt.displaces {
            self.attempt.predecessor = Some(Predecessor { recorded_timeout, wrote_record });
        }
    }

    /// The timeout that the record of a new claim states.
    pub(super) fn timeout_to_record(&self) -> Option<Duration> {
        let own = self.lease_timeout.filter(|_| !self.is_shared())?;
        Some(self.attempt.predecessor.map_or(own, |predecessor| own.max(predecessor.timeout())))
    }

    /// Reports that the predecessor's lease has ended. If the record states a longer timeout for its sake, this
    /// writes the claim's own, so that later takeovers are not slowed down. Call it again until it has succeeded.
    pub(crate) fn predecessor_has_ended(&mut self) {
        let is_idle = self.phase == Phase::Owned && self.step == Step::Rest;
        if is_idle
            && self.timeout_to_record() > self.lease_timeout
            && let Some(key) = self.key
        {
            let record = ClaimRecord { key, epoch: self.epoch };
            let block_len = self.config.block_len;
            let expected = record.encode_with_lease(block_len, self.timeout_to_record());
            let new = record.encode_with_lease(block_len, self.lease_timeout);
            self.send(Step::RestateLease, Command::WriteRecord { expected, new });
        }
    }
}
