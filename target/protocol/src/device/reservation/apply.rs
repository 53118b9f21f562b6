//! The state machine of PERSISTENT RESERVE OUT (SPC-4 §5.13.6 to §5.13.11).

use lunkeep_common::name::InitiatorPort;
use lunkeep_common::scsi::persistent::{
    BasicList, Key, OutAction, RegisterAndMoveList, ReservationType, TransportId,
};
use lunkeep_common::scsi::{Asc, Sense, SenseKey};

use super::super::nexus::{ExportPort, Nexus};
use super::preempt::preempt;
use super::record::{Holder, Record, Registration, Reservation};
use super::request::{Parameters, PrOut};
use crate::limits::REGISTRATIONS_MAX;

/// The target and initiator ports needed to evaluate a PERSISTENT RESERVE OUT.
#[derive(Clone, Copy, Debug)]
pub struct PrContext<'a> {
    /// The LUN's target ports, to resolve ALL_TG_PT and RELATIVE TARGET PORT IDENTIFIER.
    pub ports: &'a [ExportPort],
    /// Initiator ports that are or were logged in, to resolve a TransportID without an ISID.
    pub known: &'a [InitiatorPort],
}

/// The new record and the side effects of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The registrations and reservation after the command.
    pub record: Record,
    /// The unit attentions to raise.
    pub attentions: Vec<(Nexus, Asc)>,
    /// For PREEMPT AND ABORT, the nexuses whose commands are aborted. The command itself is exempt.
    pub abort: Vec<Nexus>,
    /// The nexuses, other than the sender, whose registrations were removed.
    pub removed: Vec<Nexus>,
}

impl Change {
    pub(super) fn to(record: Record) -> Self {
        Self { record, attentions: Vec::new(), abort: Vec::new(), removed: Vec::new() }
    }

    pub(super) fn notify<'a>(&mut self, who: impl Iterator<Item = &'a Nexus>, asc: Asc) {
        self.attentions.extend(who.map(|nexus| (nexus.clone(), asc)));
    }
}

/// Why a command was rejected. The registrations and the reservation are unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// RESERVATION CONFLICT.
    Conflict,
    /// CHECK CONDITION.
    Sense(Sense),
}

impl From<Sense> for Refusal {
    fn from(sense: Sense) -> Self {
        Self::Sense(sense)
    }
}

pub(super) type Outcome = Result<Change, Refusal>;

/// INVALID FIELD IN PARAMETER LIST at SERVICE ACTION RESERVATION KEY.
pub(super) const BAD_SERVICE_ACTION_KEY: Sense = Sense::invalid_field_in_parameter_list(8, None);

/// Evaluates a PERSISTENT RESERVE OUT from `nexus`.
///
/// # Errors
/// Returns [`Refusal::Conflict`] if the sender's key or relation does not permit the action. Returns
/// [`Refusal::Sense`] for an invalid field or release, a lost record, or too many registrations.
pub fn apply(record: &Record, world: PrContext<'_>, nexus: &Nexus, out: &PrOut) -> Result<Change, Refusal> {
    use OutAction::*;
    out.check_fields()?;
    if record.lost && out.action != ReplaceLostReservation {
        return Err(Sense::new(SenseKey::DataProtect, Asc::PERSISTENT_RESERVATION_INFORMATION_LOST).into());
    }
    let mut change = match (out.action, &out.parameters) {
        // SPC-4 §5.13.7 would refuse REGISTER, and let REGISTER AND IGNORE EXISTING KEY turn APTPL off. But the
        // sender may be a new login, which cannot know that it is registered; see `unit::shared_port`.
        _ if out.repeats_shared_registration(record, nexus) => Ok(Change::to(record.clone())),
        (Register, Parameters::Basic(list)) => {
            let expected = record.key_of(nexus).unwrap_or_default();
            if list.key != expected {
                return Err(Refusal::Conflict);
            }
            register(record, world, nexus, list)
        }
        (RegisterAndIgnoreExistingKey, Parameters::Basic(list)) => register(record, world, nexus, list),
        (ReplaceLostReservation, Parameters::Basic(list)) => replace_lost(record, nexus, out, list),
        (RegisterAndMove, Parameters::Move(list)) => register_and_move(record, world, nexus, list),
        (action, _) => {
            if record.key_of(nexus) != Some(out.key()) {
                return Err(Refusal::Conflict);
            }
            match action {
                Reserve => reserve(record, nexus, out.reservation_type()?),
                Release => release(record, nexus, out.kind),
                Clear => Ok(clear(record, nexus)),
                Preempt => preempt(record, nexus, out, false),
                PreemptAndAbort => preempt(record, nexus, out, true),
                // Unreachable for decoded commands, whose parameter list always matches the service action.
                _ => Err(Sense::new(SenseKey::HardwareError, Asc::INTERNAL_TARGET_FAILURE).into()),
            }
        }
    }?;
    // SPC-4 §6.15.2: PRGENERATION advances once per successful command, even if nothing else changed.
    match out.action {
        Reserve | Release => {}
        ReplaceLostReservation => change.record.generation = 0,
        _ => change.record.generation = record.generation.wrapping_add(1),
    }
    if change.record.registrations.len() > REGISTRATIONS_MAX
        && change.record.registrations.len() > record.registrations.len()
    {
        return Err(Sense::illegal_request(Asc::INSUFFICIENT_REGISTRATION_RESOURCES).into());
    }
    Ok(change)
}

/// REGISTER and REGISTER AND IGNORE EXISTING KEY, after the key check (SPC-4 §5.13.7).
fn register(record: &Record, world: PrContext<'_>, nexus: &Nexus, list: &BasicList) -> Outcome {
    let registered = record.registrations.contains_key(nexus);
    if registered && list.initiator_ports.is_some() {
        return Err(Sense::invalid_field_in_parameter_list(20, Some(3)).into());
    }
    let mut change = Change::to(record.clone());
    let own = on_ports(world, &nexus.initiator, nexus, list.all_target_ports);
    if list.service_action_key.is_zero() && !own.iter().any(|own| record.registrations.contains_key(own)) {
        // Unregistering without a registration is a no-op, and leaves APTPL unchanged too.
        return Ok(change);
    }
    change.record.activate_persist = list.activate_persist;
    let Some(key) = Some(list.service_action_key).filter(|key| !key.is_zero()) else {
        own.iter().for_each(|nexus| unregister(&mut change, nexus));
        // Raise no unit attention for the sender's own nexuses, which it has just unregistered.
        change.attentions.retain(|(recipient, _)| !own.contains(recipient));
        return Ok(change);
    };
    let registration = Registration { key, all_target_ports: list.all_target_ports };
    for nexus in own {
        change.record.registrations.insert(nexus, registration);
    }
    for id in list.initiator_ports.iter().flatten() {
        for other in named(world, id, nexus, list.all_target_ports)? {
            // If SPEC_I_PT lists a nexus that is already registered, keep its reservation key. Only that
            // nexus may change the key.
            change.record.registrations.entry(other).or_insert(registration);
        }
    }
    Ok(change)
}

/// The nexus between `initiator` and the target port of `nexus`. If `all` is set, also the nexuses between
/// `initiator` and every other target port.
fn on_ports(world: PrContext<'_>, initiator: &InitiatorPort, nexus: &Nexus, all: bool) -> Vec<Nexus> {
    let mut found = vec![Nexus { initiator: initiator.clone(), ..nexus.clone() }];
    if all {
        for port in world.ports {
            let other = Nexus {
                initiator: initiator.clone(),
                target: port.target.clone(),
                relative_target_port: port.relative,
            };
            if !found.contains(&other) {
                found.push(other);
            }
        }
    }
    found
}

/// Resolves a TransportID of SPEC_I_PT. One without an ISID matches every known port of that node (SPC-4
/// §7.6.4.6).
fn named(world: PrContext<'_>, id: &TransportId, nexus: &Nexus, all: bool) -> Result<Vec<Nexus>, Sense> {
    match id {
        TransportId::Port(port) => Ok(on_ports(world, port, nexus, all)),
        TransportId::Device(name) => {
            let ports = world.known.iter().filter(|port| port.name == *name);
            let found: Vec<_> = ports.flat_map(|port| on_ports(world, port, nexus, all)).collect();
            if found.is_empty() { Err(Sense::invalid_field_in_parameter_list(28, None)) } else { Ok(found) }
        }
    }
}

/// Removes a registration at its owner's request (SPC-4 §5.13.11.2.3).
fn unregister(change: &mut Change, nexus: &Nexus) {
    let held = change.record.holds(nexus);
    if change.record.registrations.remove(nexus).is_none() || !held {
        return;
    }
    let last = change.record.registrations.is_empty();
    match change.record.reservation.as_ref().map(|reservation| (&reservation.holder, reservation.kind)) {
        // The remaining registrants still hold the reservation.
        Some((Holder::AllRegistrants, _)) if !last => {}
        Some((_, kind)) => {
            change.record.reservation = None;
            if kind.admits_registrants() {
                let others: Vec<Nexus> = change.record.registrations.keys().cloned().collect();
                change.notify(others.iter(), Asc::RESERVATIONS_RELEASED);
            }
        }
        None => {}
    }
}

/// RESERVE (SPC-4 §5.13.9).
fn reserve(record: &Record, nexus: &Nexus, kind: ReservationType) -> Outcome {
    match &record.reservation {
        None => {
            let mut record = record.clone();
            record.reservation = Some(Reservation::new(kind, nexus));
            Ok(Change::to(record))
        }
        Some(reservation) if record.holds(nexus) && reservation.kind == kind => {
            Ok(Change::to(record.clone()))
        }
        Some(_) => Err(Refusal::Conflict),
    }
}

/// RELEASE (SPC-4 §5.13.11.2.2).
fn release(record: &Record, nexus: &Nexus, kind: u8) -> Outcome {
    let mut change = Change::to(record.clone());
    let Some(reservation) = record.reservation.as_ref().filter(|_| record.holds(nexus)) else {
        return Ok(change);
    };
    if ReservationType::from_bits(kind) != Some(reservation.kind) {
        return Err(Sense::illegal_request(Asc::INVALID_RELEASE_OF_PERSISTENT_RESERVATION).into());
    }
    change.record.reservation = None;
    if reservation.kind.admits_registrants() {
        change.notify(record.others(nexus), Asc::RESERVATIONS_RELEASED);
    }
    Ok(change)
}

/// CLEAR (SPC-4 §5.13.11.2.8).
fn clear(record: &Record, nexus: &Nexus) -> Change {
    let mut change = Change::to(record.clone());
    change.record.reservation = None;
    change.record.registrations.clear();
    change.removed = record.others(nexus).cloned().collect();
    change.notify(record.others(nexus), Asc::RESERVATIONS_PREEMPTED);
    change
}

/// REGISTER AND MOVE (SPC-4 §5.13.8).
fn register_and_move(
    record: &Record,
    world: PrContext<'_>,
    nexus: &Nexus,
    list: &RegisterAndMoveList,
) -> Outcome {
    let no_reservation = Sense::invalid_field_in_cdb(1, Some(4));
    let Some(own) = record.registrations.get(nexus) else {
        return Err(if record.reservation.is_some() { Refusal::Conflict } else { no_reservation.into() });
    };
    if own.key != list.key {
        return Err(Refusal::Conflict);
    }
    if list.service_action_key.is_zero() {
        return Err(BAD_SERVICE_ACTION_KEY.into());
    }
    let reservation = record.reservation.as_ref().ok_or(no_reservation)?;
    if !record.holds(nexus) || reservation.kind.is_all_registrants() {
        return Err(Refusal::Conflict);
    }
    let port = world
        .ports
        .iter()
        .find(|port| port.relative == list.relative_target_port)
        .ok_or(Sense::invalid_field_in_parameter_list(18, None))?;
    let TransportId::Port(initiator) = &list.transport_id else {
        return Err(Sense::invalid_field_in_parameter_list(24, None).into());
    };
    let destination = Nexus {
        initiator: initiator.clone(),
        target: port.target.clone(),
        relative_target_port: port.relative,
    };
    if destination == *nexus {
        return Err(Sense::invalid_field_in_parameter_list(24, None).into());
    }
    let mut change = Change::to(record.clone());
    let next = &mut change.record;
    next.activate_persist = list.activate_persist;
    next.registrations
        .entry(destination.clone())
        .or_insert(Registration { key: Key::default(), all_target_ports: false })
        .key = list.service_action_key;
    next.reservation = Some(Reservation { kind: reservation.kind, holder: Holder::One(destination) });
    if list.unregister {
        next.registrations.remove(nexus);
    }
    Ok(change)
}

/// REPLACE LOST RESERVATION (SPC-4 §5.13.11.3).
fn replace_lost(record: &Record, nexus: &Nexus, out: &PrOut, list: &BasicList) -> Outcome {
    if !record.lost {
        return Err(Sense::illegal_request(Asc::INVALID_RELEASE_OF_PERSISTENT_RESERVATION).into());
    }
    if !list.key.is_zero() {
        return Err(Sense::invalid_field_in_parameter_list(0, None).into());
    }
    if list.service_action_key.is_zero() {
        return Err(BAD_SERVICE_ACTION_KEY.into());
    }
    let registration = Registration { key: list.service_action_key, all_target_ports: false };
    let mut next = Record { activate_persist: list.activate_persist, ..Record::default() };
    next.registrations.insert(nexus.clone(), registration);
    next.reservation = Some(Reservation::new(out.reservation_type()?, nexus));
    Ok(Change::to(next))
}
