//! The sentences with which the status page and `ctl` describe events.
//!
//! A sentence states only what the target has seen, or what a claim's reservation key says.

use std::sync::Arc;

use lunkeep_common::claim_format::ClaimKey;
use lunkeep_common::name::{InitiatorPort, TargetPort};
use lunkeep_common::scsi::persistent::{Key, OutAction};

use super::counters::SessionCounters;
use super::holders::{ALL_REGISTRANTS, Holding, Timeline, Timelines, is_parked};
use super::ports::{Arrival, Ending, Name, Ports, Standing};
use crate::device::{Nexus, ReservationEvent};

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
    (ports, timelines): (&Ports, &Timelines),
    initiator: &InitiatorPort,
    target: &TargetPort,
    alias: Option<&str>,
    counters: Arc<SessionCounters>,
) -> Summary {
    let arrival = ports.log_in(initiator, target, alias, counters);
    timelines.sessions_changed(ports, &initiator.name);
    let node = ports.name(initiator, target).node;
    match arrival {
        Arrival::New => Summary::notable(format!("{node} logged in")),
        Arrival::Returned => Summary::notable(format!("{node} logged in again")),
        Arrival::Known => Summary::routine(format!("{node} logged in")),
    }
}

/// Records and describes the end of a session.
pub(crate) fn logout(
    (ports, timelines): (&Ports, &Timelines),
    initiator: &InitiatorPort,
    target: &TargetPort,
    ending: Ending,
) -> Summary {
    let is_missed = ports.log_out(initiator, target, ending);
    let held = timelines.sessions_changed(ports, &initiator.name);
    let Name { node, group, .. } = ports.name(initiator, target);
    if let [first, more @ ..] = &held[..] {
        let disks = group.unwrap_or_else(|| match more.len() {
            0 => first.clone(),
            more => format!("{} LUNs", more + 1),
        });
        let cause = match ending {
            Ending::Logout => "it logged out",
            Ending::Eviction => "the target logged it out",
            Ending::Loss => "it lost its connection",
        };
        return Summary::notable(format!("{node} is gone: {cause}, and still holds {disks}"));
    }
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

/// A reservation change on the unit of `timeline`.
pub(crate) struct Change<'a> {
    pub(crate) ports: &'a Ports,
    pub(crate) timeline: &'a Timeline,
    pub(crate) event: &'a ReservationEvent,
}

impl Change<'_> {
    /// The sender's node, and what it calls the LUN.
    fn names(&self) -> (String, String) {
        let Name { node, group, .. } = self.ports.name_of(&self.event.nexus);
        (node, group.unwrap_or_else(|| self.timeline.label.clone()))
    }

    fn is_sender(&self, nexus: &Nexus) -> bool {
        self.ports.name_of(nexus).node == self.ports.name_of(&self.event.nexus).node
    }

    /// Whether the change takes access away from the removed registration.
    fn fences(&self, (nexus, key): &(Nexus, Key)) -> bool {
        let relays = |from, to| self.ports.relays_for(from) == Some(self.ports.name_of(to).node);
        let is_relay = relays(&self.event.nexus, nexus) || relays(nexus, &self.event.nexus);
        self.event.record.reservation.is_some() && !is_parked(*key) && !self.is_sender(nexus) && !is_relay
    }

    pub(crate) fn failed(&self) -> Summary {
        let (node, disk) = self.names();
        Summary::notable(format!("{node} could not change the reservation of {disk}"))
    }

    /// Records and describes a change that took effect.
    pub(crate) fn succeeded(&self, before: &Holding) -> Summary {
        let Self { ports, timeline, event } = *self;
        let unit = timeline.unit;
        for removed in &event.removed {
            ports.set_standing(
                &removed.0,
                unit,
                if self.fences(removed) { Standing::Fenced } else { Standing::Idle },
            );
        }
        let is_active = event.record.key_of(&event.nexus).is_some_and(|key| !is_parked(key));
        ports.set_standing(&event.nexus, unit, if is_active { Standing::Registered } else { Standing::Idle });
        let after = Holding::of(&event.record);
        if after == Holding::Nobody && *before != Holding::Nobody {
            ports.lift_fences(unit);
        }
        let text = self.of_relay(before, &after).or_else(|| self.of_holder(before, &after));
        timeline.follow(ports, event.record.clone(), None);
        text.map_or_else(|| self.of_registrations(&after), Summary::notable)
    }

    /// Describes the start or end of a relay, in which one node holds the LUN and another uses it.
    fn of_relay(&self, before: &Holding, after: &Holding) -> Option<String> {
        use Holding::{Held, Nobody, Parked};
        let (node, disk) = self.names();
        let relayed = self.timeline.last_relayed();
        Some(match (before, after) {
            (Held(old, _), Held(new, _)) if old == new => return None,
            (Held(..) | Parked(_), Held(new, _)) => match (self.ports.relays_for(new), relayed) {
                (Some(owner), _) => format!("{node} relays for {owner}, which cannot reach {disk}"),
                (None, Some(owner)) if owner == node => format!("{node} reaches {disk} directly again"),
                (None, owner) => format!("{node} took over {disk} from {}", owner?),
            },
            (Held(old, _), Parked(_) | Nobody) if self.is_sender(old) => {
                format!("{node} stopped relaying {disk} for {}", relayed?)
            }
            _ => return None,
        })
    }

    /// Describes a change of who uses the LUN.
    fn of_holder(&self, before: &Holding, after: &Holding) -> Option<String> {
        use Holding::{Held, Nobody, Parked, Shared};
        let (node, disk) = self.names();
        let other = |nexus| self.ports.name_of(nexus).node;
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
        let is_failover =
            ClaimKey::of(key).is_some() && self.ports.name_of(&self.event.nexus).group.is_some();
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
        let mut fenced: Vec<_> = fenced.map(|(nexus, _)| self.ports.name_of(nexus).node).collect();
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
