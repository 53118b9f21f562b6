//! Detects that another process has overwritten an ejected medium. Its image stays open, so that an initiator
//! can load it again, but the cached metadata must not be used with other content.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Why the requests for a [stale](EjectedMedium::is_stale) image fail.
pub(crate) const STALE: &str = "the ejected image was modified by another process; `ctl lun insert` loads it";

/// What has happened to a medium's files since it was ejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SinceEject {
    /// An initiator has ejected it, or this process has written it since.
    Unknown,
    Unchanged,
    Overwritten,
}

/// Compares the files with their state at the eject.
pub(crate) type Comparison = Arc<dyn Fn() -> SinceEject + Send + Sync>;

/// Tracks a medium from its eject until it is used again.
#[derive(Default)]
pub(crate) struct EjectedMedium {
    state: Mutex<State>,
    /// Whether an overwrite must stop requests.
    is_strict: AtomicBool,
}

#[derive(Clone, Default)]
enum State {
    #[default]
    Untracked,
    Tracked(Comparison),
    Overwritten,
}

impl fmt::Debug for EjectedMedium {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EjectedMedium").finish_non_exhaustive()
    }
}

impl EjectedMedium {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// With `is_strict`, the next request calls `compare`, which therefore must not block.
    pub(crate) fn track(&self, compare: Comparison, is_strict: bool) {
        self.update(State::Tracked(compare), is_strict);
    }

    /// Compares the files now. An overwrite is remembered until [`Self::reset`]. Blocks.
    pub(crate) fn compare(&self) -> SinceEject {
        let state = self.lock().clone();
        let compare = match state {
            State::Untracked => return SinceEject::Unknown,
            State::Overwritten => return SinceEject::Overwritten,
            State::Tracked(compare) => compare,
        };
        let (since, mut state) = (compare(), self.lock());
        match &*state {
            State::Tracked(now) if Arc::ptr_eq(now, &compare) => {
                if since == SinceEject::Overwritten {
                    *state = State::Overwritten;
                }
                since
            }
            State::Overwritten => SinceEject::Overwritten,
            _ => SinceEject::Unknown,
        }
    }

    /// Whether the image's cached metadata may describe other content.
    pub(crate) fn is_stale(&self) -> bool {
        self.is_strict.load(Ordering::Relaxed) && self.compare() == SinceEject::Overwritten
    }

    /// Whether a request may use the image. The first that may ends the tracking.
    pub(super) fn admit(&self) -> bool {
        if self.is_strict.load(Ordering::Relaxed) {
            if self.is_stale() {
                return false;
            }
            self.set_loaded();
        }
        true
    }

    /// Records an overwrite that another check has found.
    pub(crate) fn set_overwritten(&self) {
        self.update(State::Overwritten, true);
    }

    pub(crate) fn set_loaded(&self) {
        self.update(State::Untracked, false);
    }

    /// Also forgets an overwrite, because another image is open now.
    pub(super) fn reset(&self) {
        *self.lock() = State::Untracked;
        self.set_loaded();
    }

    fn update(&self, new: State, is_strict: bool) {
        let mut state = self.lock();
        if !matches!(*state, State::Overwritten) {
            *state = new;
            self.is_strict.store(is_strict, Ordering::Relaxed);
        }
    }
}
