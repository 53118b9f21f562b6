//! The sentences with which the status page and `ctl` describe events and holders.
//!
//! A sentence states only what the target has seen, or what a claim's reservation key says.

use lunkeep_common::claim_format::{ClaimKey, KeyKind};
use lunkeep_common::name::{InitiatorPort, TargetPort};
use lunkeep_common::scsi::persistent::{Key, OutAction};

use super::ports::{Arrival, Ending, Name, Ports, Standing};
use crate::device::reservation::{Holder, Record};
use crate::device::{Nexus, ReservationEvent};

const ALL_REGISTRANTS: &str = "all registrants";

/// An event as one sentence, without a full stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    pub text: String,
    /// The event is a step of normal operation, and is shown only on request.
    pub is_routine: bool,
}

impl Summary {
    pub(super) const fn notable(text: String) -> Self {
        Self { text, is_routine: false }
    }

    pub(super) const fn routine(text: String) -> Self {
        Self { text, is_routine: true }
    }
}

/// Who uses a LUN, according to its reservation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Holding {
    Nobody,
    Shared,
    Held(Nexus, Key),
    /// A claim's last owner has finished, and any node may take the LUN.
    Parked(Nexus),
}

impl Holding {
    pub fn of(record: &Record) -> Self {
        let Some(reservation) = &record.reservation else { return Self::Nobody };
        match &reservation.holder {
            Holder::One(nexus) => match record.key_of(nexus).unwrap_or(Key(0)) {
                key if is_parked(key) => Self::Parked(nexus.clone()),
                key => Self::Held(nexus.clone(), key),
            },
            Holder::AllRegistrants => match record.registrations.keys().next() {
                Some(first) if record.registrations.values().all(|own| is_parked(own.key)) => {
                    Self::Parked(first.clone())
                }
                _ => Self::Shared,
            },
        }
    }

    /// The name of the node that uses the LUN.
    pub fn user(&self, ports: &Ports) -> Option<String> {
        match self {
            Self::Nobody | Self::Parked(_) => None,
            Self::Shared => Some(ALL_REGISTRANTS.into()),
            Self::Held(nexus, _) => Some(name(ports, nexus).node),
        }
    }

    /// A phrase such as `held by b for group data`.
    pub fn describe(&self, ports: &Ports) -> Option<String> {
        Some(match self {
            Self::Nobody => return None,
            Self::Shared => format!("held by {ALL_REGISTRANTS}"),
            Self::Parked(nexus) => format!("released by {}", name(ports, nexus).node),
            Self::Held(nexus, _) => match name(ports, nexus) {
                Name { node, group: Some(group) } => format!("held by {node} for group {group}"),
                Name { node, group: None } => format!("held by {node}"),
            },
        })
    }
}

fn is_parked(key: Key) -> bool {
    ClaimKey::of(key).is_some_and(|key| key.kind == KeyKind::Parked)
}

fn name(ports: &Ports, nexus: &Nexus) -> Name {
    ports.name(&nexus.initiator, &nexus.target)
}

/// Describes an event whose `text` needs only its LUN's number, which `subject` has as `TARGET/NUMBER`.
pub(super) fn plain(subject: &str, text: &str) -> Summary {
    Summary::notable(match (subject.rsplit_once('/'), text.strip_prefix("LUN ")) {
        (Some((_, number)), Some(rest)) => format!("LUN {number} {rest}"),
        (Some((_, number)), None) => format!("LUN {number}: {text}"),
        (None, _) => text.into(),
    })
}

/// Records and describes a login. Nodes log in for many purposes, so most logins are routine.
pub(crate) fn login(
    ports: &Ports,
    initiator: &InitiatorPort,
    target: &TargetPort,
    alias: Option<&str>,
) -> Summary {
    let arrival = ports.log_in(initiator, target, alias);
    let node = ports.name(initiator, target).node;
    match arrival {
        Arrival::New => Summary::notable(format!("{node} logged in")),
        Arrival::Returned => Summary::notable(format!("{node} logged in again")),
        Arrival::Known => Summary::routine(format!("{node} logged in")),
    }
}

/// Records and describes the end of a session.
pub(crate) fn logout(
    ports: &Ports,
    initiator: &InitiatorPort,
    target: &TargetPort,
    ending: Ending,
) -> Summary {
    let is_missed = ports.log_out(initiator, target, ending);
    let Name { node, group } = ports.name(initiator, target);
    let text = match (ending, group) {
        (Ending::Logout, _) => format!("{node} logged out"),
        (Ending::Eviction, _) => format!("the target logged {node} out"),
        (Ending::Loss, Some(group)) => format!("{node} lost its connection to {group}"),
        (Ending::Loss, None) => format!("{node} lost its connection"),
    };
    Summary { text, is_routine: !is_missed }
}

/// Describes an event of a discovery session, whose alias may be unauthenticated and so is not recorded.
pub(crate) fn discovery(text: &str) -> Summary {
    Summary::routine(text.into())
}

/// A reservation change on the LUN `lun`, which is `TARGET LUN NUMBER`.
pub(crate) struct Change<'a> {
    pub(crate) ports: &'a Ports,
    pub(crate) lun: &'a str,
    pub(crate) event: &'a ReservationEvent,
}

impl Change<'_> {
    /// The sender's node, and what it calls the LUN.
    fn names(&self) -> (String, String) {
        let Name { node, group } = name(self.ports, &self.event.nexus);
        let rest = self.lun.split_once(" LUN ").map_or("", |(_, rest)| rest);
        let number: String = rest.chars().take_while(char::is_ascii_digit).collect();
        (node, group.unwrap_or_else(|| format!("LUN {number}")))
    }

    fn is_sender(&self, nexus: &Nexus) -> bool {
        name(self.ports, nexus).node == name(self.ports, &self.event.nexus).node
    }

    /// Whether the change takes access away from the removed registration.
    fn fences(&self, (nexus, key): &(Nexus, Key)) -> bool {
        self.event.record.reservation.is_some() && !is_parked(*key) && !self.is_sender(nexus)
    }

    pub(crate) fn failed(&self) -> Summary {
        let (node, disk) = self.names();
        Summary::notable(format!("{node} could not change the reservation of {disk}"))
    }

    /// Records and describes a change that took effect.
    pub(crate) fn succeeded(&self, before: &Holding) -> Summary {
        let Self { ports, lun, event } = *self;
        for removed in &event.removed {
            ports.set_standing(
                &removed.0,
                lun,
                if self.fences(removed) { Standing::Fenced } else { Standing::Idle },
            );
        }
        let is_active = event.record.key_of(&event.nexus).is_some_and(|key| !is_parked(key));
        ports.set_standing(&event.nexus, lun, if is_active { Standing::Registered } else { Standing::Idle });
        let after = Holding::of(&event.record);
        if after == Holding::Nobody && *before != Holding::Nobody {
            ports.lift_fences(lun);
        }
        self.of_holder(before, &after).map_or_else(|| self.of_registrations(&after), Summary::notable)
    }

    /// Describes a change of who uses the LUN.
    fn of_holder(&self, before: &Holding, after: &Holding) -> Option<String> {
        use Holding::{Held, Nobody, Parked, Shared};
        let (node, disk) = self.names();
        let other = |nexus| name(self.ports, nexus).node;
        Some(match (before, after) {
            (_, Nobody) if self.event.action == OutAction::Clear.name() => {
                format!("{node} cleared the reservation and all registrations of {disk}")
            }
            (Held(..) | Shared, Nobody | Parked(_)) => format!("{node} released {disk}"),
            (Parked(_), Nobody) => format!("{node} removed the reservation of {disk}"),
            (Nobody | Parked(_) | Held(..), Shared) => {
                format!("{node} reserved {disk} for {ALL_REGISTRANTS}")
            }
            (Held(old, _), Held(new, _)) if old == new => return None,
            (_, Held(new, _)) if !self.is_sender(new) => format!("{node} handed {disk} to {}", other(new)),
            (Nobody, Held(..)) => format!("{node} took {disk}"),
            (Shared, Held(..)) => format!("{node} took {disk} for itself"),
            (Parked(old) | Held(old, _), Held(..)) if self.is_sender(old) => {
                format!("{node} took {disk} again")
            }
            (Parked(old), Held(..)) => {
                format!("{node} took over {disk} from {}, which had released it", other(old))
            }
            (Held(old, key), Held(..)) => {
                format!("{node} took over {disk} from {}{}", other(old), self.reason(old, *key))
            }
            (Nobody, Nobody | Parked(_)) | (Shared, Shared) | (Parked(_), Parked(_)) => return None,
        })
    }

    /// Why a holder that had not released the LUN was preempted.
    fn reason(&self, holder: &Nexus, key: Key) -> &'static str {
        // A host that hangs or loses power stays logged in. A cluster node preempts a claim only after its
        // owner has dropped out, whereas other initiators may preempt a healthy one.
        let is_failover = ClaimKey::of(key).is_some() && name(self.ports, &self.event.nexus).group.is_some();
        match self.ports.ending(holder) {
            Some(Ending::Loss) => ", which had stopped responding",
            Some(Ending::Logout) => ", which had logged out",
            _ if is_failover => ", which had stopped responding",
            _ => " and fenced it",
        }
    }

    /// Describes a change that leaves the holder as it is.
    fn of_registrations(&self, after: &Holding) -> Summary {
        let (node, disk) = self.names();
        let fenced = self.event.removed.iter().filter(|removed| self.fences(removed));
        let mut fenced: Vec<_> = fenced.map(|(nexus, _)| name(self.ports, nexus).node).collect();
        fenced.sort();
        fenced.dedup();
        if !fenced.is_empty() {
            return Summary::notable(format!("{node} fenced {} from {disk}", fenced.join(", ")));
        }
        let is_registration = self.event.action.starts_with(OutAction::Register.name());
        let text = match self.event.record.key_of(&self.event.nexus) {
            _ if !self.event.removed.is_empty() => format!("{node} removed other registrations from {disk}"),
            None => format!("{node} unregistered from {disk}"),
            Some(key) if is_parked(key) => format!("{node} released {disk}"),
            Some(_) if is_registration => format!("{node} registered for {disk}"),
            Some(_) => return Summary::routine(format!("{node} renewed its reservation of {disk}")),
        };
        // Under a shared reservation, registering is what grants access.
        Summary { text, is_routine: *after != Holding::Shared }
    }
}
