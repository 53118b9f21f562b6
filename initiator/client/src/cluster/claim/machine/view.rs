//! A claim's interpretation of a LUN's registrations and reservation.

use std::num::NonZeroU16;

use lunkeep_common::name::{InitiatorPort, IscsiName};
use lunkeep_common::scsi::persistent::{
    AnyTransportId, FullStatus, Key, ReadKeys, ReadReservation, Registrant, ReservationType, TransportId,
};

use super::state::Mode;
use crate::cluster::keys::{ClaimKey, KeyKind, Peers, is_parked_by_cli};

/// The cluster tag of `lunkeep-initiator claim` and the library, unless another is given.
pub(crate) const DEFAULT_CLUSTER: NonZeroU16 = NonZeroU16::new(0x1ee7).unwrap();

/// The registrations of a LUN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Registrations {
    /// The response to READ FULL STATUS.
    Each(FullStatus),
    /// Only the keys, because there are too many registrations for READ FULL STATUS. The reservation has an
    /// all-registrants type, so the registrants' ports do not matter.
    All {
        /// Type of the reservation.
        kind: ReservationType,
        /// The registered keys.
        keys: Vec<Key>,
    },
}

impl Registrations {
    /// Combines the results of READ KEYS and a later READ RESERVATION. Returns `None` unless the reservation
    /// has an all-registrants type and both results have the same PRGENERATION.
    #[must_use]
    pub fn of_keys(read: ReadKeys, reservation: ReadReservation) -> Option<Self> {
        let kind = reservation.held.map(|held| held.kind).filter(|kind| kind.is_all_registrants())?;
        (read.generation == reservation.generation).then_some(Self::All { kind, keys: read.keys })
    }

    /// The iSCSI name of the initiator that has registered `key`, if the target has reported it.
    #[must_use]
    pub fn name_of(&self, key: Key) -> Option<&IscsiName> {
        let Self::Each(status) = self else { return None };
        let registrant = status.registrants.iter().find(|one| one.key == key)?;
        match &registrant.transport_id {
            AnyTransportId::Iscsi(TransportId::Port(port)) => Some(&port.name),
            AnyTransportId::Iscsi(TransportId::Device(name)) => Some(name),
            AnyTransportId::Other(_) => None,
        }
    }
}

/// The holder of a LUN's reservation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holder {
    /// The LUN is not reserved.
    None,
    /// A single nexus holds the reservation.
    One {
        /// The holder's key.
        key: Key,
        /// Type of the reservation.
        kind: ReservationType,
    },
    /// Every registrant holds the reservation.
    AllRegistrants {
        /// Type of the reservation.
        kind: ReservationType,
    },
}

/// A LUN's registrations and reservation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    /// The reservation's holder.
    pub holder: Holder,
    /// The keys that are registered, each once.
    pub keys: Vec<Key>,
    /// Whether the local initiator port holds the reservation, or cannot be ruled out as its holder.
    ours: bool,
    /// See [`View::namesake`].
    namesake: Option<TagCollision>,
    /// See [`View::is_offered`].
    offered: bool,
    /// The local initiator port's registrations by target port, if READ FULL STATUS identifies them.
    own: Option<OwnNexuses>,
}

/// The registrations of one initiator port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct OwnNexuses {
    /// The key at the target port of the session.
    here: Option<Key>,
    /// Other relative target ports, with their keys.
    elsewhere: Vec<(u16, Key)>,
    /// Whether the reservation is held through another nexus of this initiator port.
    holds_elsewhere: bool,
}

/// A cluster tag collision: the reservation holder has this cluster's tag, but belongs to another cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TagCollision {
    /// The holder's key.
    pub key: Key,
    /// The holder's initiator port.
    pub port: String,
}

impl View {
    /// Interprets `registrations`.
    #[must_use]
    pub fn of(registrations: &Registrations) -> Self {
        Self::from(registrations, None)
    }

    /// Interprets `registrations` for the local `port`.
    pub(super) fn from(registrations: &Registrations, port: Option<&InitiatorPort>) -> Self {
        let unique = |mut keys: Vec<Key>| {
            keys.sort_unstable();
            keys.dedup();
            keys
        };
        let status = match registrations {
            Registrations::Each(status) => status,
            Registrations::All { kind, keys } => {
                let holder = Holder::AllRegistrants { kind: *kind };
                return Self {
                    holder,
                    keys: unique(keys.clone()),
                    ours: true,
                    namesake: None,
                    offered: false,
                    own: None,
                };
            }
        };
        let is_ours = |one: &Registrant| match (port, &one.transport_id) {
            (None, _) => true,
            (Some(port), AnyTransportId::Iscsi(TransportId::Port(other))) => port == other,
            (Some(port), AnyTransportId::Iscsi(TransportId::Device(name))) => port.name == *name,
            (Some(_), AnyTransportId::Other(_)) => false,
        };
        let ours = status.registrants.iter().any(|one| one.holds.is_some() && is_ours(one));
        let held = status.registrants.iter().find_map(|one| one.holds.map(|kind| (one.key, kind)));
        let holder = match held {
            None => Holder::None,
            Some((_, kind)) if kind.is_all_registrants() => Holder::AllRegistrants { kind },
            Some((key, kind)) => Holder::One { key, kind },
        };
        let keys = unique(status.registrants.iter().map(|one| one.key).collect());
        Self { holder, keys, ours, namesake: None, offered: false, own: None }
    }

    /// Groups the registrations of the local initiator port `port` by target port, so that only the
    /// registration at `target_port` counts as ours. Does nothing if READ FULL STATUS omits ISIDs.
    pub(super) fn locate(&mut self, status: &Registrations, port: &InitiatorPort, target_port: u16) {
        let Registrations::Each(status) = status else { return };
        let mut own = OwnNexuses::default();
        for one in &status.registrants {
            match &one.transport_id {
                AnyTransportId::Iscsi(TransportId::Device(name)) if *name == port.name => return,
                AnyTransportId::Iscsi(TransportId::Port(other)) if other == port => {
                    // Treat relative target port 0 as a match. The value is reserved, so a target that
                    // returns it does not report target ports.
                    if one.all_target_ports || [0, target_port].contains(&one.relative_target_port) {
                        own.here = Some(one.key);
                    } else {
                        own.elsewhere.push((one.relative_target_port, one.key));
                        own.holds_elsewhere |= one.holds.is_some_and(|kind| !kind.is_all_registrants());
                    }
                }
                _ => {}
            }
        }
        self.ours &= own.here.is_some() && !own.holds_elsewhere;
        self.own = Some(own);
    }

    /// The key of the local nexus.
    pub(super) fn key_here(&self) -> Option<Key> {
        self.own.as_ref()?.here
    }

    /// The local initiator port's registrations at target ports other than the current session's.
    pub(super) fn elsewhere(&self) -> impl Iterator<Item = (u16, Key)> {
        self.own.iter().flat_map(|own| own.elsewhere.iter().copied())
    }

    /// Whether the local initiator port is the sole reservation holder, but through another target port.
    pub(super) fn is_held_elsewhere(&self) -> bool {
        self.own.as_ref().is_some_and(|own| own.holds_elsewhere)
    }

    /// Detects whether a different cluster with the same tag holds the LUN ([`TagCollision`]). That is the
    /// case if a holder's key has the tag `cluster`, but its initiator port is not in `peers`.
    ///
    /// Other programs may join a shared LUN from their own initiator ports, so an unknown port is accepted if
    /// one of `peers` is registered too.
    pub(super) fn among(self, status: &Registrations, cluster: NonZeroU16, peers: &Peers) -> Self {
        let Registrations::Each(status) = status else { return self };
        let holders = status.registrants.iter().filter(|one| one.holds.is_some_and(Mode::has));
        let claims = holders.filter_map(|one| Some((one, ClaimKey::of(one.key)?)));
        let (ours, others): (Vec<_>, Vec<_>) = claims
            .filter(|(_, claim)| claim.cluster == cluster)
            .partition(|(one, claim)| peers.have_registered(*claim, &one.transport_id));
        let mut others =
            others.into_iter().filter(|(one, claim)| !is_parked_by_cli(*claim, &one.transport_id));
        let namesake = others.next().filter(|_| ours.is_empty());
        let namesake =
            namesake.map(|(one, _)| TagCollision { key: one.key, port: one.transport_id.to_string() });
        let offered = status.registrants.iter().any(|one| {
            let claim = self.claim(one.key).filter(|claim| claim.cluster == DEFAULT_CLUSTER);
            one.holds.is_some_and(|kind| !kind.is_all_registrants())
                && claim.is_some_and(|claim| is_parked_by_cli(claim, &one.transport_id))
        });
        Self { namesake, offered, ..self }
    }

    /// Whether a cluster with any tag may claim the LUN. True if the last owner was `lunkeep-initiator claim`
    /// with the default cluster tag and node number (run to format the LUN, for example), and it has given
    /// the LUN up.
    pub(super) const fn is_offered(&self) -> bool {
        self.offered
    }

    /// The reservation holder, if it belongs to a different cluster that uses our cluster tag. Detecting this
    /// requires the initiator ports of this cluster's nodes; without them, returns `None`.
    #[must_use]
    pub const fn namesake(&self) -> Option<&TagCollision> {
        self.namesake.as_ref()
    }

    /// Whether a nexus is registered with `key`.
    #[must_use]
    pub fn has(&self, key: Key) -> bool {
        self.keys.contains(&key)
    }

    /// Decodes `key` as a claim key. Other software's keys can decode by chance, so this returns `None` in
    /// states that no claim produces: a reservation type that claims never use, or a given-up (parked) key on
    /// an unreserved LUN. Also returns `None` for the key of a different cluster with our tag
    /// ([`TagCollision`]).
    #[must_use]
    pub fn claim(&self, key: Key) -> Option<ClaimKey> {
        let is_namesakes = self.namesake.as_ref().is_some_and(|namesake| namesake.key == key);
        ClaimKey::of(key).filter(|known| match self.holder {
            _ if is_namesakes => false,
            Holder::None => known.kind != KeyKind::Parked,
            Holder::One { kind, .. } | Holder::AllRegistrants { kind } => Mode::has(kind),
        })
    }

    /// Whether the local port holds a reservation of type `kind` with `key`.
    #[must_use]
    pub fn holds(&self, key: Key, kind: ReservationType) -> bool {
        match self.holder {
            _ if !self.ours || self.own.as_ref().is_some_and(|own| own.here != Some(key)) => false,
            Holder::None => false,
            Holder::One { key: holder, kind: held } => holder == key && held == kind,
            Holder::AllRegistrants { kind: held } => held == kind && self.has(key),
        }
    }

    /// Whether the local port holds the reservation, alone or with others.
    pub(super) const fn is_ours(&self) -> bool {
        self.ours
    }

    /// The holder's key, where there is one holder.
    #[must_use]
    pub const fn holder_key(&self) -> Option<Key> {
        match self.holder {
            Holder::One { key, .. } => Some(key),
            Holder::None | Holder::AllRegistrants { .. } => None,
        }
    }
}
