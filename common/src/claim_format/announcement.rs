//! The reservation key that a node registers to ask a LUN's owner for a handover.
//!
//! It is a [`KeyKind::Probe`] key, which every release ignores when it claims a LUN. In place of the epoch, it has:
//!
//! | Bits | Field |
//! |---|---|
//! | 31 | zero, which distinguishes it from the keys that test a target |
//! | 30 to 9 | a random number, which distinguishes two runs of one node |
//! | 8 to 1 | a counter, which shows that the successor is alive |
//! | 0 | the successor has a write waiting |

use std::num::NonZeroU16;

use super::{ClaimKey, KeyKind, NodeId};
use crate::scsi::persistent::Key;

const RUN_MASK: u32 = (1 << 22) - 1;

/// A node's wish to get a LUN from its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Announcement {
    /// The successor's cluster.
    pub cluster: NonZeroU16,
    /// The successor.
    pub node: NodeId,
    /// The successor has a write waiting, and asks for the LUN now.
    pub asks: bool,
    run: u32,
    counter: u8,
}

impl Announcement {
    /// The first announcement of a successor. `random` must differ from one run of the node to the next.
    #[must_use]
    pub const fn new(cluster: NonZeroU16, node: NodeId, random: u32) -> Self {
        Self { cluster, node, asks: false, run: random & RUN_MASK, counter: 0 }
    }

    /// Parses a key. Returns `None` if it is no announcement.
    #[must_use]
    pub fn of(key: Key) -> Option<Self> {
        ClaimKey::of(key).and_then(Self::of_claim)
    }

    /// As [`Announcement::of`], for a key that is already decoded.
    #[must_use]
    pub const fn of_claim(key: ClaimKey) -> Option<Self> {
        let ClaimKey { cluster, node, kind, epoch } = key;
        if !matches!(kind, KeyKind::Probe) || epoch >> 31 != 0 {
            return None;
        }
        let [counter, ..] = (epoch >> 1).to_le_bytes();
        Some(Self { cluster, node, asks: epoch & 1 != 0, run: epoch >> 9, counter })
    }

    /// Encodes the reservation key.
    #[must_use]
    pub fn key(self) -> Key {
        let epoch = self.run << 9 | u32::from(self.counter) << 1 | u32::from(self.asks);
        ClaimKey { cluster: self.cluster, node: self.node, kind: KeyKind::Probe, epoch }.key()
    }

    /// The same announcement with a new sign of life.
    #[must_use]
    pub const fn renewed(self, asks: bool) -> Self {
        Self { asks, counter: self.counter.wrapping_add(1), ..self }
    }

    /// Finds the current form of this announcement among the registered `keys`.
    #[must_use]
    pub fn find(self, keys: &[Key]) -> Option<Self> {
        let mut announcements = keys.iter().copied().filter_map(Self::of);
        announcements
            .find(|other| (other.cluster, other.node, other.run) == (self.cluster, self.node, self.run))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn announcement_is_found_again_after_renewals_but_not_in_another_run() {
        let announce = |random| Announcement::new(NonZeroU16::MIN, NodeId::new(2).unwrap(), random);
        let first = announce(u32::MAX);
        assert_eq!(first.key(), Key(0x0001_002f_7fff_fe00));
        let renewed = first.renewed(true);
        assert_eq!(renewed.key(), Key(0x0001_002f_7fff_fe03));
        assert_eq!(first.find(&[announce(1).key(), renewed.key()]), Some(renewed));
        assert_eq!(first.find(&[announce(1).key()]), None);
    }

    #[test]
    fn keys_that_test_a_target_are_no_announcements() {
        assert_eq!(Announcement::of(Key(0x0001_002f_ffff_ffff)), None);
        assert_eq!(Announcement::of(Key(0x0001_002f_ffff_fffe)), None);
    }
}
