//! Tracks which unflushed writes a device restart may have lost, across several paths.
//!
//! A restart ends all sessions, but each path detects the disconnect and receives its unit attention at a
//! different time. When one path reports a restart, writes made over another path are safe if that path's
//! session is still alive, so the next flush is sent over that path to check. A disconnected path reports the
//! restart at its next login, unless the restart happened before that path's writes. A flush waits a limited
//! time for that login, unless the path has failed permanently.

use super::core::PathId;

/// Tracks one path's unflushed writes. The state survives a reconnect, because the path logs in from the same
/// initiator port, and so gets a unit attention if the device restarted in between.
#[derive(Clone, Copy, Debug, Default)]
struct PathState {
    up: bool,
    /// Sequence number of the last completed write, or 0.
    last: u64,
    /// Another path reported a device restart, so this path's session may be dead although it appears to be
    /// up.
    suspect: bool,
    /// How many of the reported device restarts (`Cache::restarts`) this path has accounted for. For the
    /// remaining restarts, it is not yet known whether they ended the path's session and lost its writes.
    resolved: u64,
    /// The path has failed permanently.
    dead: bool,
}

/// Tracks the unflushed writes of all paths, numbered in completion order. See the [module](self).
#[derive(Debug)]
pub(super) struct Cache {
    /// The device has reported a volatile write cache (WCE) at least once.
    volatile: bool,
    answered: u64,
    flushed: u64,
    paths: Vec<PathState>,
    /// Writes were lost, and no flush has reported that yet.
    lost: bool,
    /// Number of restarts reported by any path.
    restarts: u64,
}

/// The number of device restarts reported before a flush was dispatched.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RestartCount {
    restarts: u64,
}

/// Whether the writes of all paths are durable, after a flush has succeeded on one path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flushed {
    All,
    /// Writes were lost.
    Lost,
    /// It is not yet known whether writes were lost, so the flush must be repeated on another path.
    InDoubt,
}

impl Cache {
    pub(super) fn new(paths: usize) -> Self {
        let paths = vec![PathState::default(); paths];
        Self { volatile: false, answered: 0, flushed: 0, paths, lost: false, restarts: 0 }
    }

    /// The sequence number of the last completed write, which a flush submitted now would cover.
    pub(super) const fn answered(&self) -> u64 {
        self.answered
    }

    pub(super) const fn known(&self) -> RestartCount {
        RestartCount { restarts: self.restarts }
    }

    /// Records that the device has a volatile cache. This is never undone, because earlier cached writes may
    /// still be completing.
    pub(super) const fn handle_volatile(&mut self) {
        self.volatile = true;
    }

    /// Records a completed write that is not yet durable. Even a device without a volatile cache can lose it,
    /// and reports that as a deferred error.
    pub(super) fn handle_change(&mut self, path: PathId) {
        if let Some(path) = self.paths.get_mut(path) {
            self.answered += 1;
            path.last = self.answered;
        }
    }

    /// A path has a new session.
    pub(super) fn handle_up(&mut self, path: PathId) {
        if let Some(path) = self.paths.get_mut(path) {
            (path.up, path.suspect) = (true, path.resolved < self.restarts);
        }
    }

    /// An unusable path has become usable again.
    pub(super) fn handle_usable(&mut self, path: PathId) {
        if self.paths.get(path).is_some_and(|path| !path.up) {
            self.handle_up(path);
        }
    }

    /// Records that `path` has reported lost writes. The report is ignored if a flush on another path has
    /// already made all of that path's writes durable.
    pub(super) fn handle_loss(&mut self, path: PathId) {
        self.lost |= self.paths.get(path).is_some_and(|path| path.last > self.flushed);
    }

    /// A path has lost its session or become unusable.
    pub(super) fn handle_down(&mut self, path: PathId) {
        let Some(path) = self.paths.get_mut(path).filter(|path| path.up) else { return };
        path.resolved = self.restarts.saturating_sub(path.suspect.into());
        (path.up, path.suspect) = (false, false);
    }

    /// A path has failed permanently.
    pub(super) fn handle_dead(&mut self, path: PathId) {
        self.handle_down(path);
        if let Some(path) = self.paths.get_mut(path) {
            path.dead = true;
        }
        self.fail_dead_paths();
    }

    /// After a device restart, assumes that unflushed writes sent on permanently failed paths are lost. Those
    /// paths cannot log in again to find out whether the restart came after their writes.
    fn fail_dead_paths(&mut self) {
        for path in self.paths.iter_mut().filter(|path| path.dead && path.resolved < self.restarts) {
            self.lost |= std::mem::take(&mut path.last) > self.flushed;
        }
    }

    /// The device reported a deferred write error, which identifies neither the write nor its path.
    pub(super) fn handle_write_lost(&mut self) {
        self.lost |= self.paths.iter().any(|path| path.last > self.flushed);
    }

    /// Records that `path` has reported a device restart. If `verify` is set, the other paths are marked
    /// `suspect`: immediately if they are connected, otherwise when they reconnect.
    pub(super) fn handle_restart(&mut self, path: PathId, verify: bool) {
        if !self.volatile {
            return;
        }
        self.restarts += 1;
        for (index, other) in self.paths.iter_mut().enumerate() {
            other.suspect = index != path && other.up && verify;
        }
        if let Some(path) = self.paths.get_mut(path) {
            self.lost |= std::mem::take(&mut path.last) > self.flushed;
            path.resolved = self.restarts;
        }
        self.fail_dead_paths();
    }

    /// Records that all writes sent on `path` have been flushed.
    pub(super) fn handle_path_flushed(&mut self, path: PathId) {
        if let Some(path) = self.paths.get_mut(path) {
            path.last = 0;
        }
    }

    /// Makes the next flush report lost writes again, because the caller dropped the flush that reported
    /// them.
    pub(super) const fn handle_undelivered(&mut self) {
        self.lost = true;
    }

    /// Returns a path whose session has not been checked since a device restart. The next flush must use that
    /// path, to find out whether the session is still alive.
    pub(super) fn suspect(&self) -> Option<PathId> {
        self.paths.iter().position(|path| path.suspect)
    }

    /// Whether flushes must wait for a disconnected path that has unflushed writes. Only that path's next
    /// login can show whether a device restart lost the writes.
    pub(super) fn must_wait_for_reconnect(&self) -> bool {
        let open = |path: &PathState| !path.up && path.resolved < self.restarts && path.last > self.flushed;
        !self.lost && self.paths.iter().any(open)
    }

    /// Stops waiting for disconnected paths. If a restart may have lost their unflushed writes, those writes
    /// count as lost.
    pub(super) fn give_up(&mut self) {
        self.lost |= self.must_wait_for_reconnect();
    }

    /// Records a successful flush of the writes up to sequence number `covers`. `known` is the restart count
    /// when the flush was dispatched.
    pub(super) fn handle_flush(&mut self, path: PathId, covers: u64, known: RestartCount) -> Flushed {
        if known == self.known()
            && let Some(path) = self.paths.get_mut(path)
        {
            path.suspect = false;
        }
        if self.suspect().is_some() || self.must_wait_for_reconnect() {
            return Flushed::InDoubt;
        }
        self.flushed = self.flushed.max(covers);
        if std::mem::take(&mut self.lost) { Flushed::Lost } else { Flushed::All }
    }
}
