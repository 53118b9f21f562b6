//! Knows whether a file has writes that no sync has covered.

use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Debug, Default)]
pub(super) struct Unsynced {
    /// The writes that have ended.
    written: AtomicU64,
    /// The value of `written` at the start of the last successful sync.
    synced: AtomicU64,
}

impl Unsynced {
    /// Call it after a write, even if that has failed.
    pub(super) fn note_write(&self) {
        self.written.fetch_add(1, Ordering::SeqCst);
    }

    /// Runs `sync`, which covers only the writes that have ended before it.
    pub(super) fn sync<E>(&self, sync: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        let written = self.written.load(Ordering::SeqCst);
        sync()?;
        self.synced.fetch_max(written, Ordering::SeqCst);
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.written.load(Ordering::SeqCst) <= self.synced.load(Ordering::SeqCst)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_successful_sync_covers_a_write() {
        let unsynced = Unsynced::default();
        let overtaken = unsynced.sync(|| {
            unsynced.note_write();
            Ok::<(), ()>(())
        });
        assert!(overtaken.is_ok() && !unsynced.is_empty());
        assert!(unsynced.sync(|| Err(())).is_err() && !unsynced.is_empty());
        assert!(unsynced.sync(|| Ok::<(), ()>(())).is_ok() && unsynced.is_empty());
    }
}
