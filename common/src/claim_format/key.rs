//! The reservation keys of claims, which encode the cluster, node and epoch.
//!
//! | Bits | Field |
//! |---|---|
//! | 63 to 48 | cluster, not zero |
//! | 47 to 36 | node |
//! | 35, 34 | [`KeyFlags`] |
//! | 33, 32 | [`KeyKind`]; a probe has bits 35 to 32 set, and a handed key is a parked one with bit 35 |
//! | 31 to 0 | epoch, or for a shared claim the node's incarnation |

use std::fmt;
use std::num::NonZeroU16;

use super::Announcement;
use crate::name::IscsiName;
use crate::scsi::persistent::Key;

/// A node of a cluster, 0 to 4095.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NodeId(u16);

impl NodeId {
    /// The highest node number.
    pub const MAX: u16 = 0x0fff;

    /// The node with this number; `None` above [`NodeId::MAX`].
    #[must_use]
    pub const fn new(number: u16) -> Option<Self> {
        if number <= Self::MAX { Some(Self(number)) } else { None }
    }

    /// Derives a default node number from a hash of the initiator name. If two nodes get the same number, an
    /// attempt to claim a LUN detects the collision and fails. The detection works only if the claiming node
    /// knows its own initiator port (name and ISID).
    #[must_use]
    pub fn of_name(name: &IscsiName) -> Self {
        let [high, low, ..] = crc32c::crc32c(name.as_str().as_bytes()).to_be_bytes();
        Self(u16::from_be_bytes([high, low]) & Self::MAX)
    }

    /// The node number.
    #[must_use]
    pub const fn number(self) -> u16 {
        self.0
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The kind of claim that a key represents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum KeyKind {
    /// The node holds an exclusive claim, or is trying to acquire it.
    Exclusive = 1,
    /// The last owner has completed and flushed its writes, and no longer uses the LUN. Any node may take the
    /// LUN by preempting this reservation key.
    Parked = 2,
    /// A shared claim.
    Shared = 3,
    /// The last owner has completed and flushed its writes, and has left the LUN to the node in this key. The key
    /// has the heartbeat flag, so standbys take the LUN if that node does not.
    Handed = 10,
    /// A key that gives no right to the LUN: an [`Announcement`], or a key that is never registered and only tests
    /// how a target handles that.
    Probe = 15,
}

/// Properties of a claim that are encoded in its reservation key, where every node can read them. Lunkeep
/// 0.1.0 treats a key with any flag set as belonging to other software.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyFlags {
    /// The whole LUN is available for user data. If false, the last MiB is reserved for claim metadata.
    pub whole_disk: bool,
    /// The owner sends heartbeats, so a standby may take over when they stop. Only for
    /// [`KeyKind::Exclusive`], and always set for [`KeyKind::Handed`].
    pub heartbeat: bool,
}

impl KeyFlags {
    const WHOLE_DISK: u64 = 1 << 34;
    const HEARTBEAT: u64 = 1 << 35;

    /// Creates the flags.
    #[must_use]
    pub const fn new(whole_disk: bool, heartbeat: bool) -> Self {
        Self { whole_disk, heartbeat }
    }

    /// Extracts the flags from a reservation key. All flags are false for a `KeyKind::Probe` key and for a
    /// key that belongs to other software.
    #[must_use]
    pub fn of(key: Key) -> Self {
        let flagged = ClaimKey::of(key).is_some_and(|known| known.kind != KeyKind::Probe);
        Self::new(flagged && key.0 & Self::WHOLE_DISK != 0, flagged && key.0 & Self::HEARTBEAT != 0)
    }
}

/// A reservation key of a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ClaimKey {
    /// The number that identifies the cluster (its "tag"). It distinguishes this cluster's reservation keys
    /// from other keys on the LUN.
    pub cluster: NonZeroU16,
    /// The node.
    pub node: NodeId,
    /// The kind of claim.
    pub kind: KeyKind,
    /// For an exclusive claim, a counter that increases each time the LUN is claimed. For a shared claim, the
    /// node's incarnation number, which changes when the node restarts.
    pub epoch: u32,
}

impl ClaimKey {
    /// Encodes the reservation key with `flags`. The heartbeat flag is ignored unless `kind` is `Exclusive`.
    #[must_use]
    pub fn key_with(self, flags: KeyFlags) -> Key {
        let whole_disk = if flags.whole_disk { KeyFlags::WHOLE_DISK } else { 0 };
        let heartbeat =
            if flags.heartbeat && self.kind == KeyKind::Exclusive { KeyFlags::HEARTBEAT } else { 0 };
        Key(self.key().0 | whole_disk | heartbeat)
    }

    /// Encodes the reservation key with no `KeyFlags` set.
    #[must_use]
    pub fn key(self) -> Key {
        let Self { cluster, node, kind, epoch } = self;
        let kind = u64::from(kind as u8);
        Key(u64::from(cluster.get()) << 48 | u64::from(node.0) << 36 | kind << 32 | u64::from(epoch))
    }

    /// Parses a key and ignores its flags. Returns `None` if it is not the key of a claim.
    #[must_use]
    pub fn of(key: Key) -> Option<Self> {
        let bytes = key.0.to_be_bytes();
        let [a, b, c, d, e @ ..] = bytes;
        Some(Self {
            cluster: NonZeroU16::new(u16::from_be_bytes([a, b]))?,
            node: NodeId(u16::from_be_bytes([c, d]) >> 4),
            kind: match d & 0x0f {
                1 | 5 | 9 | 13 => KeyKind::Exclusive,
                2 | 6 => KeyKind::Parked,
                3 | 7 => KeyKind::Shared,
                10 | 14 => KeyKind::Handed,
                15 => KeyKind::Probe,
                _ => return None,
            },
            epoch: u32::from_be_bytes(e),
        })
    }
}

/// Describes the owner of a reservation key in human-readable form.
#[must_use]
pub fn who(key: Key) -> String {
    named(key, ClaimKey::of(key))
}

/// Like [`who`], for a reservation key that the caller has already decoded into `claim`. If `claim` is
/// `None`, the owner is described as an unknown initiator.
#[must_use]
pub fn named(key: Key, claim: Option<ClaimKey>) -> String {
    match claim {
        Some(known) => format!("{known} (key {key})"),
        None => format!("an unknown initiator with key {key}"),
    }
}

/// Like [`named`], but begins with the iSCSI name of the initiator that has registered the key, if that is known.
/// People know their hosts by name, so the node's number is only an addition.
#[must_use]
pub fn named_after(name: Option<&IscsiName>, key: Key, claim: Option<ClaimKey>) -> String {
    let Some(name) = name else { return named(key, claim) };
    match claim {
        Some(ClaimKey { kind: KeyKind::Parked, node, epoch, .. }) => {
            format!("parked by {name} (node {node}, after epoch {epoch}, key {key})")
        }
        Some(known) => format!("{name} ({known}, key {key})"),
        None => format!("{name} (key {key})"),
    }
}

impl fmt::Display for ClaimKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, epoch, .. } = self;
        match self.kind {
            KeyKind::Exclusive => write!(f, "node {node}, epoch {epoch}"),
            KeyKind::Parked => write!(f, "parked by node {node} after epoch {epoch}"),
            KeyKind::Shared => write!(f, "node {node}, incarnation {epoch}"),
            KeyKind::Handed => write!(f, "node {node}, the successor of epoch {epoch}"),
            KeyKind::Probe if Announcement::of_claim(*self).is_some() => {
                write!(f, "node {node}, waiting for a handover")
            }
            KeyKind::Probe => write!(f, "probe of node {node}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_bit_layout() {
        let key = ClaimKey {
            cluster: NonZeroU16::new(0xabcd).unwrap(),
            node: NodeId::new(0x123).unwrap(),
            kind: KeyKind::Parked,
            epoch: 0xdead_beef,
        };
        assert_eq!(key.key(), Key(0xabcd_1232_dead_beef));
        assert_eq!(ClaimKey::of(key.key()), Some(key));
    }

    #[test]
    fn each_flag_is_decoded_from_the_correct_bit() {
        let key = |kind| ClaimKey { cluster: NonZeroU16::MIN, node: NodeId(2), kind, epoch: 3 };
        let both = KeyFlags::new(true, true);
        for (kind, bits, flags) in [
            (KeyKind::Exclusive, 13, both),
            (KeyKind::Parked, 6, KeyFlags::new(true, false)),
            (KeyKind::Shared, 7, KeyFlags::new(true, false)),
            (KeyKind::Probe, 15, KeyFlags::default()),
        ] {
            let flagged = key(kind).key_with(both);
            assert_eq!(flagged, Key(0x0001_0020_0000_0003 | bits << 32));
            assert_eq!((ClaimKey::of(flagged), KeyFlags::of(flagged)), (Some(key(kind)), flags));
            assert_eq!(KeyFlags::of(key(kind).key()), KeyFlags::default());
        }
    }

    #[test]
    fn handed_key_always_lets_standbys_take_over() {
        let handed = ClaimKey { cluster: NonZeroU16::MIN, node: NodeId(2), kind: KeyKind::Handed, epoch: 3 };
        for (whole_disk, bits) in [(false, 10), (true, 14)] {
            let key = handed.key_with(KeyFlags::new(whole_disk, false));
            assert_eq!(key, Key(0x0001_0020_0000_0003 | bits << 32));
            assert_eq!(
                (ClaimKey::of(key), KeyFlags::of(key)),
                (Some(handed), KeyFlags::new(whole_disk, true))
            );
        }
    }

    #[test]
    fn keys_of_other_software_do_not_parse_as_claim_keys() {
        assert_eq!(ClaimKey::of(Key(0)), None);
        assert_eq!(
            ClaimKey::of(Key(0x0000_1231_0000_0001)),
            None,
            "a key with cluster number 0 was accepted"
        );
        assert_eq!(
            ClaimKey::of(Key(0xabcd_1234_0000_0001)),
            None,
            "a key with the undefined kind 4 was accepted"
        );
        assert_eq!(NodeId::new(4096), None);
    }
}
