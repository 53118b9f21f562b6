//! Stores locks on a separate small LUN. This is needed if the data LUN has the whole-disk layout and its
//! target has no metadata area.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use lunkeep_common::scsi::persistent::Key;

use super::space::{LockSpace, PendingAnswer};
use crate::cluster::claim::driver::Claimed;
use crate::cluster::keys::{ClaimKey, EvictionProof, KeyFlags, same_claim};
use crate::cluster::lock::{Answer, Area};

/// Stores the locks for a data LUN on a separate LUN, so that resizing the data LUN cannot move them. A
/// holder is fenced on both LUNs before its locks are freed.
///
/// Both claims must be shared, with the same cluster tag, node and incarnation. Every node must use the same
/// lock LUN.
#[derive(Clone, Debug)]
pub struct LockLun {
    data: Claimed,
    locks: Claimed,
}

impl LockLun {
    /// Stores the locks for the LUN `data` on the LUN `locks`. Returns `None` if `data` has its own lock
    /// area, because other nodes would use that area instead.
    #[must_use]
    pub fn new(data: Claimed, locks: Claimed) -> Option<Self> {
        (data.locks().blocks() == 0).then_some(Self { data, locks })
    }
}

impl LockSpace for LockLun {
    fn key(&self) -> Option<Key> {
        let data = self.data.key()?;
        self.locks.key().filter(|&key| same_claim(key, data))
    }

    fn area(&self) -> Option<Area> {
        self.locks.area()
    }

    fn read(&self, block: u64, blocks: u32) -> PendingAnswer<'_> {
        self.locks.read(block, blocks)
    }

    fn compare_and_write(&self, block: u64, expected: Vec<u8>, new: Vec<u8>) -> PendingAnswer<'_> {
        self.locks.compare_and_write(block, expected, new)
    }

    /// Returns the reservation keys registered on the data LUN or the lock LUN. A lock holder thus counts as
    /// dead only when its key is gone from both.
    fn keys(&self) -> PendingAnswer<'_> {
        Box::pin(async move {
            let mut keys = match LockSpace::keys(&self.locks).await {
                Answer::Keys(keys) => keys,
                other => return other,
            };
            let flags = KeyFlags::new(self.locks.is_whole_disk(), false);
            match LockSpace::keys(&self.data).await {
                Answer::Keys(more) => {
                    keys.extend(more.into_iter().filter_map(ClaimKey::of).map(|key| key.key_with(flags)))
                }
                other => return other,
            }
            Answer::Keys(keys)
        })
    }

    fn fence(&self, departure: EvictionProof) -> PendingAnswer<'_> {
        Box::pin(async move {
            match LockSpace::fence(&self.data, departure.clone()).await {
                Answer::Good => LockSpace::fence(&self.locks, departure).await,
                other => other,
            }
        })
    }

    fn lease_timeout(&self) -> Duration {
        self.data.lease_timeout()
    }

    fn ended(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async move {
            tokio::select! {
                () = self.data.ended() => {}
                () = self.locks.ended() => {}
            }
        })
    }
}
