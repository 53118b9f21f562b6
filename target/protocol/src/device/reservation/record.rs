//! The registrations and the reservation of a logical unit.

use std::collections::BTreeMap;

use lunkeep_common::claim_format::{ClaimKey, KeyKind};
use lunkeep_common::name::TargetPort;
use lunkeep_common::scsi::persistent::{Key, ReservationType};

use super::super::nexus::Nexus;
use super::access::Relation;

/// A registration. [`Record`] indexes them by nexus.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Registration {
    /// The reservation key; never zero.
    pub key: Key,
    /// The ALL_TG_PT bit of the command that created the registration.
    pub all_target_ports: bool,
}

/// The holder of a reservation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Holder {
    /// One nexus, which is registered.
    One(Nexus),
    /// All registrants. There is at least one.
    AllRegistrants,
}

/// A persistent reservation of the logical unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reservation {
    /// Its type.
    pub kind: ReservationType,
    /// The holder. It is [`Holder::AllRegistrants`] exactly for the all-registrants types.
    pub holder: Holder,
}

impl Reservation {
    /// Creates a reservation held by `nexus`.
    #[must_use]
    pub fn new(kind: ReservationType, nexus: &Nexus) -> Self {
        let holder =
            if kind.is_all_registrants() { Holder::AllRegistrants } else { Holder::One(nexus.clone()) };
        Self { kind, holder }
    }
}

/// The complete persistent reservation state of a logical unit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// PRGENERATION; it wraps.
    pub generation: u32,
    /// APTPL of the most recent registration by any nexus.
    pub activate_persist: bool,
    /// The registrations.
    pub registrations: BTreeMap<Nexus, Registration>,
    /// The reservation.
    pub reservation: Option<Reservation>,
    /// The reservation information was lost (SPC-5 §5.14.5.4). The other fields are then meaningless.
    pub lost: bool,
}

impl Record {
    /// A record in the "information lost" state.
    #[must_use]
    pub fn lost() -> Self {
        Self { lost: true, ..Self::default() }
    }

    /// Whether the record has registrations, or has lost an unknown number of them.
    pub fn may_have_registrations(&self) -> bool {
        self.lost || !self.registrations.is_empty()
    }

    /// Whether the reservation shows that a host is using the disk. A parked claim only keeps strangers out.
    #[doc(hidden)]
    #[must_use]
    pub fn is_in_use(&self) -> bool {
        let is_parked = |key| ClaimKey::of(key).is_some_and(|key| key.kind == KeyKind::Parked);
        match &self.reservation {
            None => false,
            Some(Reservation { holder: Holder::AllRegistrants, .. }) => {
                !self.registrations.values().all(|registration| is_parked(registration.key))
            }
            Some(Reservation { holder: Holder::One(holder), .. }) => {
                !self.key_of(holder).is_some_and(is_parked)
            }
        }
    }

    /// The key that a nexus is registered with.
    #[must_use]
    pub fn key_of(&self, nexus: &Nexus) -> Option<Key> {
        self.registrations.get(nexus).map(|registration| registration.key)
    }

    /// Whether a nexus holds the reservation.
    #[must_use]
    pub fn holds(&self, nexus: &Nexus) -> bool {
        self.relation(nexus) == Relation::Holder
    }

    /// The relation of a nexus to the reservation.
    #[must_use]
    pub fn relation(&self, nexus: &Nexus) -> Relation {
        let registered = self.registrations.contains_key(nexus);
        match &self.reservation {
            _ if !registered => Relation::Stranger,
            Some(Reservation { holder: Holder::AllRegistrants, .. }) => Relation::Holder,
            Some(Reservation { holder: Holder::One(holder), .. }) if holder == nexus => Relation::Holder,
            _ => Relation::Registrant,
        }
    }

    /// Every registered nexus except `nexus`.
    pub(super) fn others<'a>(&'a self, nexus: &'a Nexus) -> impl Iterator<Item = &'a Nexus> {
        self.registrations.keys().filter(move |other| *other != nexus)
    }

    /// Returns a copy with new relative target port identifiers. Ports for which `number_of` returns `None`
    /// keep theirs.
    #[must_use]
    pub fn with_port_numbers(&self, number_of: impl Fn(&TargetPort) -> Option<u16>) -> Self {
        let renumbered = |nexus: &Nexus| {
            let relative_target_port = number_of(&nexus.target).unwrap_or(nexus.relative_target_port);
            Nexus { relative_target_port, ..nexus.clone() }
        };
        let registrations = self.registrations.iter().map(|(nexus, kept)| (renumbered(nexus), *kept));
        let reservation = self.reservation.as_ref().map(|Reservation { kind, holder }| {
            let holder = match holder {
                Holder::One(nexus) => Holder::One(renumbered(nexus)),
                Holder::AllRegistrants => Holder::AllRegistrants,
            };
            Reservation { kind: *kind, holder }
        });
        Self { registrations: registrations.collect(), reservation, ..self.clone() }
    }

    /// Returns the reservation state that remains after a power failure. The "reservation information lost"
    /// condition always remains, until REPLACE LOST RESERVATION clears it (SPC-5 §5.14.5.4).
    #[must_use]
    pub fn survivor(&self, persists: bool) -> Self {
        if persists || self.lost {
            self.clone()
        } else {
            Self { generation: self.generation, ..Self::default() }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservation_information_lost_flag_survives_power_failure() {
        assert!(Record::lost().survivor(false).lost && Record::lost().survivor(true).lost);
        assert!(!Record::default().survivor(false).lost);
    }
}
