//! START STOP UNIT and PREVENT ALLOW MEDIUM REMOVAL (SBC-3 §5.25, §5.10). The opcode table rejects POWER
//! CONDITION, because there is no power condition page.

use lunkeep_common::scsi::{Asc, Sense};

use super::super::config::{DeviceType, LogicalUnitConfig};
use super::super::media::MediaOp;
use super::super::state::{Change, MediumState, NO_MEDIUM, State};
use super::super::task_set::Continuation;
use super::{Next, Outcome};

/// Stopping (unless NO_FLUSH is set) flushes the cache first, and has no effect if the flush fails. An eject
/// takes effect before its flush, so that no write follows that. A fixed medium always stays ready.
pub(super) fn start_stop(
    config: &LogicalUnitConfig,
    state: &State,
    start: bool,
    load_eject: bool,
    no_flush: bool,
) -> Outcome {
    if load_eject && !config.removable {
        return Err(Sense::invalid_field_in_cdb(4, Some(1)));
    }
    if let Some(sense) = state.exchange.refusal() {
        return Err(sense);
    }
    let next = match (start, load_eject) {
        // Refuse to load an empty drive while medium removal is prevented. SBC-3 leaves this case open.
        (true, true) if state.medium == MediumState::Absent && !state.preventing.is_empty() => {
            return Err(Sense::illegal_request(Asc::MEDIUM_REMOVAL_PREVENTED));
        }
        // Closing an empty tray succeeds.
        (true, true) if !state.can_load => MediumState::Absent,
        // Nothing needs a flush, but this step lets the caller check the medium.
        (true, true) if state.medium == MediumState::Absent => {
            return Ok(Next::Media { op: MediaOp::Flush, then: Continuation::Load });
        }
        (_, false) if state.medium == MediumState::Absent => return Err(NO_MEDIUM),
        (true, _) => MediumState::Ready,
        // Keep a fixed disk ready: Windows stops every disk at shutdown, even if other nodes still use it.
        (false, false) if !config.removable => MediumState::Ready,
        // A CD-ROM drive spins up by itself at the next read.
        (false, false) if state.device_type == DeviceType::Cd => MediumState::Ready,
        (false, false) => MediumState::Stopped,
        (false, true) if !state.preventing.is_empty() => {
            return Err(Sense::illegal_request(Asc::MEDIUM_REMOVAL_PREVENTED));
        }
        // The caller completes the eject during the flush, so a read-only or absent medium needs it too.
        (false, true) => return Ok(Next::Media { op: MediaOp::Flush, then: Continuation::Ejected }),
    };
    let change = Change::Medium(next);
    if !start && !no_flush && !config.medium.read_only {
        return Ok(Next::Media { op: MediaOp::Flush, then: Continuation::Apply(change) });
    }
    Ok(Next::Change(change))
}
