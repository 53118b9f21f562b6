//! Tracks how far the local logical unit has followed the shared reservation record.

/// The unit's progress, in sequence numbers of reservation records.
#[derive(Debug, Default)]
pub(crate) struct Following {
    /// The unit has begun to load a record. Before that it serves no commands, so every change can be
    /// acknowledged.
    pub(crate) loaded: bool,
    pub(crate) applied: u64,
    /// The unit is applying a change.
    busy: bool,
    /// Set if a change after the record with this sequence number failed locally but may have been stored.
    /// The unit must then be given the stored record.
    diverged_after: Option<u64>,
}

/// What to do about a record.
#[derive(Debug)]
pub(crate) enum Next {
    Nothing,
    /// Send a heartbeat.
    Acknowledge,
    /// Give the unit the changes after this record, and then call [`Following::end`].
    Apply {
        after: u64,
    },
}

impl Following {
    /// Handles the stored record `sequence`, with `is_own` set if this instance wrote it.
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

    /// Reports the result of a [`Next::Apply`]. If `applied` is `None`, it failed and will be retried.
    pub(crate) fn end(&mut self, after: u64, applied: Option<u64>) {
        self.busy = false;
        match applied {
            Some(sequence) => self.applied = self.applied.max(sequence),
            None => self.diverge(after),
        }
    }

    /// Records that the change after record `after` may be stored although the unit has not applied it.
    pub(crate) fn diverge(&mut self, after: u64) {
        self.diverged_after = Some(self.diverged_after.map_or(after, |before| before.min(after)));
    }
}
