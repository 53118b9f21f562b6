//! REPORT and SET TARGET PORT GROUPS (SPC-4 §5.15, §6.37, §6.45). Each gateway is a group. Without gateways,
//! one group contains every target port of this process.

use bytes::Bytes;
use lunkeep_common::scsi::target_port_groups::AccessState as GroupState;
use lunkeep_common::scsi::{Asc, Sense};

use super::super::access_state::AccessState;
use super::super::step::Completion;
use super::{Context, Next, Outcome, PendingDataOut, data_in};

/// The ID of the only target port group of a LUN that is not served through gateways.
const TARGET_PORT_GROUP: u16 = 0;
/// ASYMMETRIC ACCESS STATE: active/optimized.
const ACTIVE_OPTIMIZED: u8 = 0x0;
/// AO_SUP.
const ACTIVE_SUPPORTED: u8 = 0x01;
/// T_SUP, U_SUP, S_SUP and AO_SUP.
const GATEWAY_SUPPORTED: u8 = 0x8d;
/// IMPLICIT TRANSITION TIME: how long initiators wait for a takeover before they give up a path.
const TRANSITION_SECONDS: u8 = 60;
/// Length in bytes of the SET TARGET PORT GROUPS header, and of each descriptor.
const SET_UNIT: usize = 4;

/// The ID of the target port group that contains this process's ports.
pub(super) const fn own(context: &Context<'_>) -> u16 {
    if context.groups.is_empty() { TARGET_PORT_GROUP } else { context.groups.own }
}

pub(super) fn report(context: &Context<'_>, extended: bool, allocation_length: u32) -> Next {
    let Context { ports, access, groups, .. } = *context;
    let mut body = Vec::new();
    if extended {
        // RETURN DATA FORMAT 001b.
        body.extend([0x10, if groups.is_empty() { 0 } else { TRANSITION_SECONDS }, 0, 0]);
    }
    if groups.is_empty() {
        let ports: Vec<_> = ports.iter().map(|port| port.relative).collect();
        body.extend(descriptor(
            access.code(),
            ACTIVE_SUPPORTED | 1 << access.code(),
            TARGET_PORT_GROUP,
            &ports,
        ));
    }
    for group in &groups.all {
        // If this gateway no longer serves the LUN, report its local access state. It may be unable to read
        // the gateways' shared record, so `group.state` may be stale.
        let is_outdated = group.id == groups.own
            && match access {
                AccessState::Active => false,
                AccessState::Standby => group.state == GroupState::Optimized,
                AccessState::Unavailable => true,
            };
        let state = if is_outdated { access.code() } else { code(group.state) };
        body.extend(descriptor(state, GATEWAY_SUPPORTED, group.id, &[group.relative_port]));
    }
    let len = u32::try_from(body.len()).unwrap_or(u32::MAX);
    Next::Done(data_in([len.to_be_bytes().as_slice(), &body].concat(), allocation_length))
}

/// A target port group descriptor with STATUS CODE 0: no status is available.
fn descriptor(state: u8, supported: u8, group: u16, ports: &[u16]) -> Vec<u8> {
    let [high, low] = group.to_be_bytes();
    let count = u8::try_from(ports.len()).unwrap_or(u8::MAX);
    let ports = ports.iter().take(count.into()).flat_map(|&port| u32::from(port).to_be_bytes());
    [state, supported, high, low, 0, 0, 0, count].into_iter().chain(ports).collect()
}

const fn code(state: GroupState) -> u8 {
    match state {
        GroupState::Optimized => 0x0,
        GroupState::NonOptimized => 0x1,
        GroupState::Standby => 0x2,
        GroupState::Unavailable => 0x3,
        GroupState::LogicalBlockDependent => 0x4,
        GroupState::Offline => 0xe,
        GroupState::Transitioning => 0xf,
        GroupState::Other(code) => code & 0x0f,
    }
}

pub(super) fn set(parameter_list_length: u32) -> Outcome {
    match usize::try_from(parameter_list_length).unwrap_or(usize::MAX) {
        0 => Ok(Next::Done(Completion::good())),
        len if len < SET_UNIT => Err(Sense::illegal_request(Asc::PARAMETER_LIST_LENGTH_ERROR)),
        // Reject a list with more than one descriptor, because there is only one target port group.
        len if len > SET_UNIT * 2 => Err(Sense::illegal_request(Asc::PARAMETER_LIST_LENGTH_ERROR)),
        len => Ok(Next::DataOut { len: len as u64, of: PendingDataOut::PortGroups { len } }),
    }
}

/// Accepts only a request for the group's current state, active/optimized.
pub(super) fn set_received(len: usize, data: &[Bytes]) -> Outcome {
    let list = data.concat();
    if list.len() != len || !len.is_multiple_of(SET_UNIT) {
        return Err(Sense::illegal_request(Asc::PARAMETER_LIST_LENGTH_ERROR));
    }
    for (at, descriptor) in (0u16..).step_by(SET_UNIT).zip(list.as_chunks::<SET_UNIT>().0).skip(1) {
        let &[state, _, high, low] = descriptor;
        if state & 0x0f != ACTIVE_OPTIMIZED {
            return Err(Sense::invalid_field_in_parameter_list(at, Some(3)));
        }
        if u16::from_be_bytes([high, low]) != TARGET_PORT_GROUP {
            return Err(Sense::invalid_field_in_parameter_list(at + 2, None));
        }
    }
    Ok(Next::Done(Completion::good()))
}
