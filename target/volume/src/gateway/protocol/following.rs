//! Tracks how far the local logical unit has followed the shared reservation record.

/// Tracks, by sequence number, which reservation changes the local logical unit has applied.
#[derive(Debug, Default)]
pub(crate) struct Following {
    /// Whether the logical unit has begun to load a reservation record. Until then it serves no commands, so
    /// this gateway can acknowledge reservation changes immediately.
    pub(crate) loaded: bool,
    pub(crate) applied: u64,
    /// Whether the logical unit is applying a reservation change.
    busy: bool,
    /// Set if a reservation change failed locally but may still have been stored in Ceph. The logical unit
    /// must then reload the reservation record. The value is the sequence number of the record before that
    /// change.
    diverged_after: Option<u64>,
}

/// The action to take after reading the stored reservation record.
#[derive(Debug)]
pub(crate) enum Next {
    Nothing,
    /// Send a heartbeat to acknowledge the reservation change to the other gateways.
    Acknowledge,
    /// Apply the changes since sequence number `after` to the logical unit, then call [`Following::end`].
    Apply {
        after: u64,
    },
}

impl Following {
    /// Decides what to do after reading the reservation record numbered `sequence`. `is_own` is true if this
    /// gateway wrote it during its current membership.
    pub(crate) fn next(&mut self, sequence: u64, is_own: bool) -> Next {
        let outdated = sequence < self.applied || self.diverged_after.is_some_and(|after| sequence <= after);
        if self.busy || outdated || (sequence == self.applied && self.diverged_after.is_none()) {
            return Next::Nothing;
        }
        if !self.loaded || (is_own && self.diverged_after.is_none()) {
            self.applied = sequence;
            return Next::Acknowledge;
        }
        self.busy = true;
        Next::Apply {
            after: self.diverged_after.take().map_or(self.applied, |after| after.min(self.applied)),
        }
    }

    /// Reports the result of a [`Next::Apply`]. `applied` is the sequence number that the unit has reached,
    /// or `None` if the attempt failed and must be retried.
    pub(crate) fn end(&mut self, after: u64, applied: Option<u64>) {
        self.busy = false;
        match applied {
            Some(sequence) => self.applied = self.applied.max(sequence),
            None => self.diverge(after),
        }
    }

    /// Notes that a reservation change may have been stored although the logical unit has not applied it.
    /// `after` is the sequence number before that change.
    pub(crate) fn diverge(&mut self, after: u64) {
        self.diverged_after = Some(self.diverged_after.map_or(after, |before| before.min(after)));
    }
}
