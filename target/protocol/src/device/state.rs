//! The mutable state of a logical unit: medium, mode parameters, clock and counters.

use std::collections::BTreeSet;

use lunkeep_common::scsi::opcode_table::{Lookup, MediumAccess, Operation, OperationInfo, lookup};
use lunkeep_common::scsi::{Asc, Sense, SenseKey};

use super::config::{DeviceType, LogicalUnitConfig};
use super::erase::EraseState;
use super::media::{MediaFailure, MediaOp};
use super::online::Exchange;
use super::parameters::{EraseKind, ModeParameters, SavedParameters};
use super::step::NexusId;
use crate::limits::COPY_CHUNK;

/// Whether the medium can be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MediumState {
    Ready,
    /// Stopped by START STOP UNIT.
    Stopped,
    /// Ejected.
    Absent,
}

/// Where the timestamp comes from (SPC-4 §5.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Clock {
    /// The host's clock.
    Host,
    /// SET TIMESTAMP: milliseconds to add to the host's clock, modulo 2^48.
    Set(u64),
}

/// Counters of LOG SENSE.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counters {
    pub(super) read_bytes: u64,
    pub(super) written_bytes: u64,
    pub(super) verified_bytes: u64,
    pub(super) read_errors: u64,
    pub(super) write_errors: u64,
}

/// A change that a command makes once it has succeeded.
#[derive(Debug)]
pub(super) enum Change {
    Medium(MediumState),
    Prevent(bool),
    Mode { values: ModeParameters, saved: bool },
    Identifying(Box<SavedParameters>),
    Clock(Clock),
    ClearEraseFailure(Box<SavedParameters>),
}

#[derive(Debug)]
pub(super) struct State {
    pub(super) device_type: DeviceType,
    pub(super) medium: MediumState,
    /// Nexuses to which GET EVENT STATUS NOTIFICATION has not yet reported the last eject or load.
    pub(super) media_events: BTreeSet<NexusId>,
    /// Whether the drive has ever had a medium, which an initiator can load again.
    pub(super) can_load: bool,
    /// How often an initiator has loaded the medium.
    pub(super) loads: u64,
    /// The administrative medium change in progress.
    pub(super) exchange: Exchange,
    /// Nexuses that prevent the removal of the medium.
    pub(super) preventing: BTreeSet<NexusId>,
    pub(super) mode: ModeParameters,
    pub(super) default_mode: ModeParameters,
    pub(super) saved: SavedParameters,
    /// Overrides WCE in the three sets of values above; see [`Self::in_force`].
    pub(super) write_through: bool,
    /// Keeps `write_through` set, whatever the unit's properties say.
    pub(super) is_write_through_forced: bool,
    /// Whether the saved parameters are being written. If so, another command that would save them gets BUSY,
    /// so that the writes cannot be reordered.
    pub(super) saving: bool,
    pub(super) clock: Clock,
    pub(super) erase: EraseState,
    /// LBPRZ, if the medium is thin.
    pub(super) unmapped_reads_zero: bool,
    pub(super) counters: Counters,
}

impl State {
    pub(super) fn new(config: &LogicalUnitConfig) -> Self {
        let default_mode = ModeParameters {
            write_cache: true,
            descriptor_sense: false,
            software_write_protect: false,
            task_aborted_status: config.task_aborted_status,
        };
        let saved = config.saved.clone().unwrap_or_else(|| SavedParameters::new(default_mode));
        Self {
            device_type: DeviceType::Disk,
            medium: MediumState::Ready,
            media_events: BTreeSet::new(),
            can_load: true,
            loads: 0,
            exchange: Exchange::None,
            preventing: BTreeSet::new(),
            mode: saved.mode,
            default_mode,
            erase: EraseState::from_saved(&saved),
            saved,
            write_through: false,
            is_write_through_forced: false,
            saving: false,
            unmapped_reads_zero: true,
            clock: Clock::Host,
            counters: Counters::default(),
        }
    }

    /// `values` with the operator's override.
    pub(super) const fn in_force(&self, values: ModeParameters) -> ModeParameters {
        ModeParameters { write_cache: values.write_cache && !self.write_through, ..values }
    }

    /// Handles a reset (SAM-5 §6.3.3): restores the saved mode parameters and allows medium removal.
    pub(super) fn reset(&mut self, hard: bool) {
        self.mode = self.saved.mode;
        self.preventing.clear();
        if hard {
            self.clock = Clock::Host;
        }
    }

    /// The sense data if the current state rejects this command.
    pub(super) fn refusal(&self, config: &LogicalUnitConfig, info: &OperationInfo) -> Option<Sense> {
        if let Some(sense) = self.erase.refusal() {
            let after_failure = !self.erase.is_running() && passes_failed_erase(info.operation, &self.erase);
            if !passes_erasing(info.operation) && !after_failure {
                return Some(sense);
            }
        }
        let needs_medium = needs_medium(info);
        if let Some(sense) = self.exchange.refusal()
            && (needs_medium || needs_capacity(info.operation))
        {
            return Some(sense);
        }
        match self.medium {
            MediumState::Absent if let Some(sense) = refusal_without_medium(config, info) => {
                return Some(sense);
            }
            MediumState::Stopped if needs_medium => {
                return Some(Sense::new(SenseKey::NotReady, Asc::INITIALIZING_COMMAND_REQUIRED));
            }
            _ => {}
        }
        let changes = matches!(info.access, MediumAccess::Write | MediumAccess::Erase);
        let protection = self.write_protection(config).filter(|_| changes)?;
        Some(Sense::new(SenseKey::DataProtect, protection))
    }

    /// The sense data for an invalid CDB during an erasure. The erasure takes precedence over CDB errors,
    /// except for the commands that are allowed during it (SBC-3 §4.11.2).
    pub(super) fn refusal_while_erasing(&self, cdb: &[u8]) -> Option<Sense> {
        let service_action = cdb.get(1)? & 0x1f;
        let Lookup::Found(info) = lookup(*cdb.first()?, service_action) else { return None };
        let refused = self.erase.is_running() && !passes_erasing(info.operation);
        self.erase.refusal().filter(|_| refused)
    }

    /// The reason why the medium is write-protected, if it is.
    fn write_protection(&self, config: &LogicalUnitConfig) -> Option<Asc> {
        if config.medium.read_only {
            Some(Asc::WRITE_PROTECTED)
        } else {
            self.mode.software_write_protect.then_some(Asc::SOFTWARE_WRITE_PROTECTED)
        }
    }

    /// Updates the byte counters when an operation starts.
    pub(super) fn count(&mut self, op: &MediaOp) {
        let counters = &mut self.counters;
        let add = |counter: &mut u64, bytes: u64| *counter = counter.saturating_add(bytes);
        match op {
            MediaOp::Read { len, .. } => add(&mut counters.read_bytes, (*len).into()),
            MediaOp::ReadForCopy { len, .. } => add(&mut counters.read_bytes, (*len).min(COPY_CHUNK.into())),
            MediaOp::Verify { len, .. } => add(&mut counters.verified_bytes, *len),
            MediaOp::Write { data, .. }
            | MediaOp::WriteAndVerify { data, .. }
            | MediaOp::OrWrite { data, .. }
            | MediaOp::CompareAndWrite { write: data, .. } => {
                add(&mut counters.written_bytes, super::task_set::total_len(data));
            }
            MediaOp::WriteSame { len, .. } => add(&mut counters.written_bytes, *len),
            MediaOp::Unmap { .. }
            | MediaOp::Flush
            | MediaOp::Prefetch { .. }
            | MediaOp::BlockStatus { .. }
            | MediaOp::Save(_) => {}
        }
    }

    /// Updates the error counters when an operation fails.
    pub(super) fn count_failure(&mut self, failure: MediaFailure) {
        match failure {
            MediaFailure::Read | MediaFailure::Damaged => self.counters.read_errors += 1,
            MediaFailure::Write | MediaFailure::NoSpace => self.counters.write_errors += 1,
            MediaFailure::ReadOnly | MediaFailure::Save | MediaFailure::NotServed(_) => {}
        }
    }
}

pub(super) const NO_MEDIUM: Sense = Sense::new(SenseKey::NotReady, Asc::MEDIUM_NOT_PRESENT);

/// Commands that need a loaded medium, but also work while it is stopped.
fn needs_capacity(operation: Operation) -> bool {
    matches!(operation, Operation::ReadCapacity10 | Operation::ReadCapacity16)
}

/// Commands that are processed while the medium is being erased (SBC-3 §4.11.2, §4.32.2).
fn passes_erasing(operation: Operation) -> bool {
    use Operation::{
        Inquiry, LogSense, ModeSense6, ModeSense10, ReadCapacity10, ReadCapacity16, ReportLuns,
        ReportSupportedOperationCodes, ReportSupportedTaskManagementFunctions, RequestSense,
    };
    matches!(
        operation,
        Inquiry
            | LogSense
            | ModeSense6
            | ModeSense10
            | ReadCapacity10
            | ReadCapacity16
            | ReportLuns
            | ReportSupportedOperationCodes
            | ReportSupportedTaskManagementFunctions
            | RequestSense
    )
}

/// Commands allowed after a failed erasure: those that clear the failure, and reservation commands (SBC-3
/// §4.11.4).
fn passes_failed_erase(operation: Operation, erase: &EraseState) -> bool {
    use Operation::{FormatUnit, SanitizeBlockErase, SanitizeExitFailureMode, SanitizeOverwrite};
    let sanitize = matches!(operation, SanitizeBlockErase | SanitizeOverwrite | SanitizeExitFailureMode);
    let format = operation == FormatUnit && matches!(erase, EraseState::Failed(EraseKind::Format));
    let reservation = matches!(operation.info().opcode, 0x16 | 0x17 | 0x56 | 0x57 | 0x5e | 0x5f);
    sanitize || format || reservation
}

fn needs_medium(info: &OperationInfo) -> bool {
    info.access != MediumAccess::None || info.operation == Operation::TestUnitReady
}

/// The sense data for a command that cannot run without a medium.
pub(super) fn refusal_without_medium(config: &LogicalUnitConfig, info: &OperationInfo) -> Option<Sense> {
    if config.removable {
        (needs_medium(info) || needs_capacity(info.operation)).then_some(NO_MEDIUM)
    } else {
        // A fixed disk that is offline answers as in tgt, so hosts wait for it instead of dropping it.
        needs_medium(info).then(|| Sense::new(SenseKey::NotReady, Asc::BECOMING_READY))
    }
}
