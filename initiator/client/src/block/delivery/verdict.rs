//! Maps the end of a command to its effect on the request.
//!
//! | End of the command | Executed | Action |
//! |---|---|---|
//! | GOOD, RECOVERED ERROR, a warning | yes | complete |
//! | BUSY, TASK SET FULL, transient NOT READY (04/01, 04/04, 04/0A, 04/1B) | no | retry after a delay |
//! | UNIT ATTENTION | no (SAM-5 §5.14) | retry, unless the policy objects |
//! | ABORTED COMMAND, TASK ABORTED, NO SENSE, no status | possibly in part | retry |
//! | never sent, rejected | no | retry |
//! | a deferred error | no (SPC-4 §4.5.5) | retry |
//! | RESERVATION CONFLICT, the other codes of [`is_refusal`] | no | fail |
//! | anything else | possibly in part | fail |

use bytes::Bytes;
use lunkeep_common::pdu::scsi_response::Residual;
use lunkeep_common::scsi::{Asc, Sense, SenseKey, Status};

use super::shape::Piece;
use crate::block::io::{Cause, is_refusal};
use crate::iscsi::commands::Completion;

/// How a command ended, independent of the transport.
#[derive(Clone, Debug)]
pub enum Ended {
    /// The command returned a SCSI status.
    Completed(Completion),
    /// The command was never sent.
    NeverSent,
    /// The task ended at the target without a status. Any part of it may have executed.
    Gone,
    /// The target reported a failure in place of a status (RFC 7143 §11.4.3), or its response was malformed.
    /// Any part of the command may have executed.
    Failed,
    /// The target rejected the command without executing it.
    Refused,
}

impl Ended {
    /// The deferred error that the command reported, if any.
    pub(super) fn deferred_error(&self) -> Option<Sense> {
        match self {
            Self::Completed(completion) => completion.decoded_sense().filter(|sense| sense.deferred),
            _ => None,
        }
    }

    /// Whether the device may have discarded cached writes, given that the command was a flush or, if
    /// `is_write`, a FUA write. Targets sync their storage for both, and Linux reports a failed write-back only
    /// to the first sync that follows it.
    pub(super) fn is_failed_sync(&self, is_write: bool) -> bool {
        let Self::Completed(completion) = self else { return matches!(self, Self::Failed) };
        let sense = completion.decoded_sense();
        let is_harmless = |sense: &Sense| {
            is_success(sense)
                || sense.key == SenseKey::AbortedCommand && TRANSPORT_ERRORS.contains(&sense.asc)
                // A write that finds no space ends before its sync.
                || is_write && sense.asc == Asc::SPACE_ALLOCATION_FAILED
        };
        !matches!(completion.status, Status::Good | Status::ConditionMet)
            && !sense.as_ref().is_some_and(is_harmless)
            && Cause::Device { status: completion.status, sense }.is_storage_failure()
    }
}

/// Errors in the transfer of a command's data (RFC 7143 §11.4.7.2), which say nothing about the storage.
const TRANSPORT_ERRORS: [Asc; 3] = [
    Asc::PROTOCOL_SERVICE_CRC_ERROR,
    Asc::WRITE_ERROR_UNEXPECTED_UNSOLICITED_DATA,
    Asc::WRITE_ERROR_NOT_ENOUGH_UNSOLICITED_DATA,
];

/// Whether the command succeeded in spite of CHECK CONDITION. NO SENSE says so only with an informational
/// exception: a warning (0B) or a failure prediction (5D).
fn is_success(sense: &Sense) -> bool {
    match sense.key {
        SenseKey::NoSense => matches!(sense.asc.code, 0x0b | 0x5d),
        key => matches!(key, SenseKey::RecoveredError | SenseKey::Completed),
    }
}

/// The action to take when a command has ended.
#[derive(Debug)]
pub(super) enum Verdict {
    Done(Bytes),
    /// Retry the command.
    Retry {
        backoff: Backoff,
        /// The command may have executed in part.
        maybe_done: bool,
        /// The error to report when the retries are exhausted.
        cause: Cause,
    },
    /// Handle a unit attention, then retry.
    Attention(Asc),
    /// The device rejected WRITE SAME as unsupported. Write the zeroes with WRITE commands instead.
    NoWriteSame,
    Failed {
        cause: Cause,
        maybe_done: bool,
    },
}

/// Retry timing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Backoff {
    /// Retry immediately, a limited number of times.
    Immediate,
    /// Retry after a delay, a limited number of times.
    Limited,
    /// Retry after a delay, until the request's deadline.
    UntilDeadline,
}

/// Transient NOT READY codes: becoming ready, format, asymmetric access state transition, and sanitize.
const TRANSIENT: [(u8, u8); 4] = [(0x04, 0x01), (0x04, 0x04), (0x04, 0x0a), (0x04, 0x1b)];

/// Decides what to do after the command for `piece` has ended. `read_len` is the number of bytes that the
/// command should have returned.
pub(super) fn classify(piece: &Piece, read_len: usize, ended: Ended) -> Verdict {
    let completion = match ended {
        Ended::Completed(completion) => completion,
        Ended::NeverSent => return retry(Backoff::Immediate, false, Cause::Deadline),
        Ended::Refused => {
            return retry(Backoff::Limited, false, Cause::Device { status: Status::Busy, sense: None });
        }
        Ended::Gone => return retry(Backoff::Immediate, true, Cause::Deadline),
        Ended::Failed => {
            return retry(Backoff::Limited, true, Cause::Device { status: Status::TaskAborted, sense: None });
        }
    };
    let sense = completion.decoded_sense();
    let status = completion.status;
    let device = || Cause::Device { status, sense: sense.clone() };
    match status {
        Status::Good | Status::ConditionMet => require_full_transfer(read_len, completion, device),
        Status::Busy | Status::TaskSetFull | Status::AcaActive => {
            retry(Backoff::UntilDeadline, false, device())
        }
        Status::ReservationConflict => {
            Verdict::Failed { cause: Cause::ReservationConflict, maybe_done: false }
        }
        Status::TaskAborted => retry(Backoff::Limited, true, device()),
        Status::CheckCondition => match &sense {
            Some(found) => classify_sense(piece, read_len, found.clone(), completion),
            None => Verdict::Failed { cause: device(), maybe_done: true },
        },
    }
}

fn classify_sense(piece: &Piece, read_len: usize, sense: Sense, completion: Completion) -> Verdict {
    let status = completion.status;
    let device = Cause::Device { status, sense: Some(sense.clone()) };
    let code = (sense.asc.code, sense.asc.qualifier);
    let refused = |cause| Verdict::Failed { cause, maybe_done: false };
    match sense.key {
        _ if sense.deferred => retry(Backoff::Immediate, false, device),
        _ if is_success(&sense) => require_full_transfer(read_len, completion, || device),
        SenseKey::UnitAttention => Verdict::Attention(sense.asc),
        SenseKey::AbortedCommand | SenseKey::NoSense => retry(Backoff::Limited, true, device),
        _ if !is_refusal(&sense) => Verdict::Failed { cause: device, maybe_done: true },
        SenseKey::NotReady if TRANSIENT.contains(&code) => retry(Backoff::UntilDeadline, false, device),
        SenseKey::Miscompare => refused(Cause::Miscompare { offset: sense.information }),
        SenseKey::IllegalRequest
            if matches!(piece, Piece::Zero { .. })
                && [Asc::INVALID_OPERATION_CODE, Asc::INVALID_FIELD_IN_CDB].contains(&sense.asc) =>
        {
            Verdict::NoWriteSame
        }
        SenseKey::IllegalRequest if sense.asc == Asc::INVALID_OPERATION_CODE => refused(Cause::NotSupported),
        // tgt checks each range of UNMAP only after it has unmapped the preceding ones.
        _ if sense.asc == Asc::LBA_OUT_OF_RANGE && matches!(piece, Piece::Unmap { .. }) => {
            Verdict::Failed { cause: device, maybe_done: true }
        }
        SenseKey::DataProtect if sense.asc.code == 0x27 => refused(Cause::ReadOnly),
        _ => refused(device),
    }
}

/// Treats a short read or any residual as a failure, even with GOOD status.
fn require_full_transfer(read_len: usize, completion: Completion, cause: impl FnOnce() -> Cause) -> Verdict {
    let taken = matches!(completion.residual, Residual::None);
    if completion.data.len() == read_len && taken {
        return Verdict::Done(completion.data);
    }
    Verdict::Failed { cause: cause(), maybe_done: true }
}

const fn retry(backoff: Backoff, maybe_done: bool, cause: Cause) -> Verdict {
    Verdict::Retry { backoff, maybe_done, cause }
}
