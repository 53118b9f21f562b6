//! Chooses between a whole-disk claim and one that keeps its metadata in the LUN's last MiB.
//!
//! The holders' keys encode the LUN's layout ([`KeyFlags::whole_disk`]), so all nodes choose the same layout,
//! and the reservation serialises changes to it. Without such keys, the last MiB is used only if it is known
//! to be free, since a whole-disk claim never overwrites user data.

use std::num::NonZeroU16;

use lunkeep_common::scsi::persistent::Key;

use super::view::{Holder, View};
use crate::cluster::keys::{KeyFlags, KeyKind};

/// Whether a claim should expose the whole LUN, or set its last MiB aside for metadata.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum DiskLayout {
    /// Keep the LUN's existing layout. If it has none, use the whole-disk layout, unless the target has no
    /// metadata area and the last MiB is known to be free.
    #[default]
    Auto,
    /// Expose the whole LUN. Converts a LUN that has the last-MiB layout, unless other nodes are sharing it.
    WholeDisk,
    /// Keep the metadata in the last MiB, as release 0.1.0 does. Fails if that space is in use.
    LastMib,
}

/// Where the claim record is read and written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordSite {
    /// In the target's metadata area. If the target has none, reads return zeroes and writes do nothing.
    Outside {
        /// Also look for a claim record in the LUN's last MiB, because the previous owner may have stored its
        /// epoch there.
        check_last_mib: bool,
    },
    /// In the LUN's last MiB. If [`LastMib::usable`] fails, reading the record yields
    /// [`Answer::Occupied`](super::Answer::Occupied).
    LastMib(Basis),
}

/// The evidence that the LUN's last MiB is set aside for claim metadata, and so holds no user data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Basis {
    /// The caller requested [`DiskLayout::LastMib`].
    Requested,
    /// The LUN is still reserved by this cluster, with keys that indicate the last-MiB layout.
    OwnKeys,
    /// Other nodes of this cluster still share the LUN, with keys that indicate the last-MiB layout.
    Sharers,
    /// The holder's key appears to belong to another cluster, and indicates the last-MiB layout.
    OtherKeys,
    /// No evidence: anything may have been written to the last MiB since the last claim.
    None,
}

/// The result of examining the last MiB.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LastMib {
    /// Whether the last MiB contains a claim record or locks.
    pub has_metadata: bool,
    /// A description of any other use of the last MiB, for error messages.
    pub occupant: Option<String>,
    /// The start of the LUN is blank, or has a known format that ends before the last MiB.
    pub content_fits: bool,
    /// The target has a metadata area.
    pub metadata_area: bool,
}

impl LastMib {
    /// Checks that a claim may use the last MiB.
    ///
    /// # Errors
    /// Returns the reason why the space is, or may be, in use, phrased for an error message.
    pub fn usable(&self, basis: Basis) -> Result<(), String> {
        if let Some(occupant) = &self.occupant {
            return Err(occupant.clone());
        }
        // A leftover claim record does not prove that the space is free. The LUN may since have been given a
        // format that records no size, such as LUKS.
        let known_free = self.content_fits && (self.has_metadata || !self.metadata_area);
        let usable = match basis {
            Basis::Requested | Basis::OwnKeys | Basis::Sharers => true,
            Basis::OtherKeys => self.has_metadata || known_free,
            Basis::None => known_free,
        };
        if usable { Ok(()) } else { Err("it is not known to be free".into()) }
    }

    /// Whether the claim metadata is missing from the last MiB although other nodes are using it, which
    /// suggests that the LUN was resized. Never true on a target with a separate metadata area, because such
    /// a target refuses the resize.
    #[must_use]
    pub fn may_have_moved(&self, basis: Basis) -> bool {
        basis == Basis::Sharers && !self.has_metadata && !self.metadata_area
    }
}

/// A summary of the reservation holders' claim keys.
struct Holders {
    /// Whether the keys belong to nodes that currently share the LUN.
    sharing: bool,
    whole_disk: bool,
    of_cluster: bool,
}

impl Holders {
    /// Summarises the keys of the reservation holders. On a shared LUN, skips `own`, the key that this claim
    /// attempt registered, because that key says nothing about the LUN's existing disk layout.
    fn of(view: &View, cluster: NonZeroU16, own: Option<Key>) -> Option<Self> {
        let of_kind = |kind| -> Vec<Key> {
            let keys = view.keys.iter().copied().filter(|&key| Some(key) != own);
            keys.filter(|&key| view.claim(key).is_some_and(|known| known.kind == kind)).collect()
        };
        let (sharing, keys) = match view.holder {
            Holder::None => return None,
            Holder::One { key, .. } => (false, Vec::from_iter(view.claim(key).map(|_| key))),
            Holder::AllRegistrants { .. } => match of_kind(KeyKind::Shared) {
                sharers if sharers.is_empty() => (false, of_kind(KeyKind::Parked)),
                sharers => (true, sharers),
            },
        };
        let ours = |&key: &Key| view.claim(key).is_some_and(|known| known.cluster == cluster);
        let of_cluster = keys.iter().any(ours);
        let whole_disk =
            keys.iter().filter(|key| ours(key) || !of_cluster).any(|&key| KeyFlags::of(key).whole_disk);
        (!keys.is_empty()).then_some(Self { sharing: sharing && of_cluster, whole_disk, of_cluster })
    }
}

impl DiskLayout {
    /// Where to look for the claim record if the LUN's disk layout cannot be read from a reservation key.
    pub(crate) const fn first_site(self) -> RecordSite {
        match self {
            Self::Auto => RecordSite::LastMib(Basis::None),
            Self::WholeDisk => RecordSite::Outside { check_last_mib: true },
            Self::LastMib => RecordSite::LastMib(Basis::Requested),
        }
    }

    /// Chooses where to store the claim record, given the LUN's reservation state in `view`. `joins` is set
    /// for a shared claim.
    ///
    /// # Errors
    /// Returns a message if the requested layout conflicts with that of the LUN's holders.
    pub(crate) fn site(
        self,
        view: &View,
        cluster: NonZeroU16,
        own: Option<Key>,
        joins: bool,
    ) -> Result<RecordSite, &'static str> {
        let Some(holders) = Holders::of(view, cluster, own) else { return Ok(self.first_site()) };
        let sharers = joins && holders.sharing;
        match self {
            Self::LastMib if holders.whole_disk => {
                Err("the LUN is claimed as a whole disk, so its last MiB holds data")
            }
            _ if holders.whole_disk => Ok(RecordSite::Outside { check_last_mib: !holders.of_cluster }),
            Self::WholeDisk if sharers => Err(
                "other nodes share the LUN with the last-MiB layout; stop them, then run `lunkeep-initiator claim URL --migrate`",
            ),
            Self::Auto if sharers => Ok(RecordSite::LastMib(Basis::Sharers)),
            Self::Auto if holders.of_cluster => Ok(RecordSite::LastMib(Basis::OwnKeys)),
            Self::Auto => Ok(RecordSite::LastMib(Basis::OtherKeys)),
            Self::WholeDisk | Self::LastMib => Ok(self.first_site()),
        }
    }
}

impl RecordSite {
    /// Whether the claim record is known to be in the LUN's last MiB. If not, the node first registers a key
    /// with the whole-disk flag, which is harmless if the key is left behind.
    pub(crate) const fn is_last_mib_for_sure(self) -> bool {
        matches!(self, Self::LastMib(Basis::Requested | Basis::OwnKeys | Basis::Sharers))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leftover_metadata_does_not_prove_that_end_of_lun_is_free() {
        let leftover = LastMib { has_metadata: true, metadata_area: true, ..LastMib::default() };
        assert!(leftover.usable(Basis::None).is_err());
        assert_eq!(leftover.usable(Basis::OwnKeys), Ok(()));
        assert_eq!(leftover.usable(Basis::OtherKeys), Ok(()));
        assert_eq!(LastMib { content_fits: true, ..leftover.clone() }.usable(Basis::None), Ok(()));
        let covered = LastMib { occupant: Some("a partition reaches into it".into()), ..leftover };
        for basis in [Basis::Requested, Basis::OwnKeys, Basis::Sharers, Basis::OtherKeys, Basis::None] {
            assert_eq!(covered.usable(basis), Err("a partition reaches into it".into()));
        }
    }

    #[test]
    fn target_metadata_area_is_preferred_to_free_space_on_the_lun() {
        for (content_fits, metadata_area) in [(false, false), (false, true), (true, false), (true, true)] {
            let found = LastMib { content_fits, metadata_area, ..LastMib::default() };
            for basis in [Basis::None, Basis::OtherKeys] {
                assert_eq!(found.usable(basis).is_ok(), content_fits && !metadata_area, "{found:?}");
            }
        }
    }
}
