//! Dispatches a parsed CDB to its command family, and holds the helpers that the families share.

mod block_io;
mod cache;
mod capacity;
mod compare_and_write;
mod defects;
mod diagnostic;
mod erase;
mod identifying;
mod inquiry;
pub(super) mod lba_status;
mod log_sense;
pub(super) mod mmc;
mod mode_select;
mod mode_sense;
mod port_groups;
mod pre_fetch;
mod report;
mod reserve;
mod sense;
mod start_stop;
mod third_party_copy;
mod timestamp;
mod unmap;
mod verify;
mod write_and_verify;
mod write_same;

use bytes::Bytes;
use lunkeep_common::claim_format::Layout;
use lunkeep_common::scsi::cdb::Form;
use lunkeep_common::scsi::designator::Designation;
use lunkeep_common::scsi::opcode_table::{Operation, OperationInfo};
use lunkeep_common::scsi::{Asc, Cdb, Sense};

use super::access_state::AccessState;
use super::claims::Claims;
use super::config::{DeviceType, LogicalUnitConfig, MediumShape};
use super::copy;
use super::copy::records::CopyRecords;
use super::erase::OverwritePattern;
use super::fence::Request;
use super::gateway::PortGroups;
use super::media::MediaOp;
use super::nexus::{ExportPort, Nexus};
use super::parameters::EraseKind;
use super::reservation::{Record, Reported};
use super::state::{Change, State};
use super::step::{Command, Completion};
use super::task_set::Continuation;
use third_party_copy::PendingCopy;

pub(super) use report::report_luns;

/// Codes of the VPD pages.
#[cfg(test)]
pub(super) fn inquiry_page_codes() -> impl Iterator<Item = u8> {
    inquiry::PAGES.iter().map(|(code, _)| *code)
}

/// Codes of the log pages that have parameters.
#[cfg(test)]
pub(super) fn log_page_codes() -> impl Iterator<Item = u8> {
    log_sense::PAGES.iter().map(|(code, _)| *code)
}

/// The read-only state available to command handlers.
pub(super) struct Context<'a> {
    pub(super) config: &'a LogicalUnitConfig,
    pub(super) designators: &'a [Designation],
    pub(super) nexus: &'a Nexus,
    /// The LUN is write-protected for this nexus.
    pub(super) is_read_only: bool,
    pub(super) command: &'a Command<'a>,
    pub state: &'a State,
    /// The LUN's target ports.
    pub(super) ports: &'a [ExportPort],
    /// The access state of this process's ports.
    pub(super) access: AccessState,
    pub(super) groups: &'a PortGroups,
    /// For REQUEST SENSE: the unit attention to report.
    pub(super) attention: Option<Asc>,
    /// The LUN's persistent reservation state, for PERSISTENT RESERVE IN.
    pub(super) record: &'a Record,
    pub(super) reported: Reported,
    /// For RECEIVE COPY: the status of this LUN's copies.
    pub(super) copies: &'a CopyRecords,
    pub(super) claims: &'a Claims,
}

/// The next action of a command that has not failed.
pub(super) enum Next {
    Done(Completion),
    /// Flush a read-only medium. That needs no I/O, but fails for a host whose earlier writes are lost.
    NothingToFlush,
    /// Receive `len` bytes, at least one, from the initiator.
    DataOut {
        len: u64,
        of: PendingDataOut,
    },
    Media {
        op: MediaOp,
        then: Continuation,
    },
    /// Change the reservations.
    Reservation(Request),
    /// A third-party copy.
    Copy(copy::Request),
    /// Apply this change and complete with GOOD.
    Change(Change),
    /// Erase the whole medium.
    Erase {
        kind: EraseKind,
        pattern: Option<OverwritePattern>,
        /// IMMED: complete as soon as the erasure has started.
        immediate: bool,
    },
}

/// The next action, or the sense data for CHECK CONDITION.
pub(super) type Outcome = Result<Next, Sense>;

/// A command that waits for its data.
#[derive(Debug)]
pub(super) enum PendingDataOut {
    Write(block_io::PendingWrite),
    Verify(verify::PendingVerify),
    WriteSame(write_same::PendingWriteSame),
    WriteAndVerify(write_and_verify::PendingWriteAndVerify),
    CompareAndWrite(compare_and_write::PendingCompare),
    OrWrite(compare_and_write::PendingOr),
    ModeSelect(mode_select::PendingModeSelect),
    Identifying(identifying::PendingIdentifying),
    Timestamp(timestamp::PendingTimestamp),
    PortGroups {
        len: usize,
    },
    Erase(erase::PendingErase),
    Unmap {
        len: usize,
    },
    PersistentReserve(reserve::PendingOut),
    Copy(third_party_copy::PendingCopy),
    /// Hints that change nothing.
    Ignored,
}

impl PendingDataOut {
    /// The command's operation. All CDB sizes of a command map to one variant, such as `Write16`, because the
    /// state checks treat them alike.
    pub(super) const fn operation(&self) -> Operation {
        match self {
            Self::Write(_) => Operation::Write16,
            Self::Verify(_) => Operation::Verify16,
            Self::WriteSame(_) => Operation::WriteSame16,
            Self::WriteAndVerify(_) => Operation::WriteAndVerify16,
            Self::CompareAndWrite(_) => Operation::CompareAndWrite,
            Self::OrWrite(_) => Operation::OrWrite16,
            Self::ModeSelect(_) | Self::Ignored => Operation::ModeSelect10,
            Self::Identifying(_) => Operation::SetIdentifyingInformation,
            Self::Timestamp(_) => Operation::SetTimestamp,
            Self::PortGroups { .. } => Operation::SetTargetPortGroups,
            Self::Erase(pending) => pending.operation(),
            Self::Unmap { .. } => Operation::Unmap,
            Self::PersistentReserve(_) => Operation::PersistentReserveOutRegister,
            Self::Copy(pending) => pending.operation(),
        }
    }

    /// Whether the command accesses the medium.
    pub(super) const fn is_for_medium(&self) -> bool {
        !matches!(
            self,
            Self::ModeSelect(_)
                | Self::Identifying(_)
                | Self::Timestamp(_)
                | Self::PortGroups { .. }
                | Self::PersistentReserve(_)
        )
    }

    /// Continues the command once its data transfer has ended.
    pub(super) fn received(self, config: &LogicalUnitConfig, state: &State, data: Vec<Bytes>) -> Outcome {
        match self {
            Self::Write(pending) => pending.received(&config.medium, data),
            Self::Verify(pending) => pending.received(&config.medium, data),
            Self::WriteSame(pending) => pending.received(&config.medium, &data),
            Self::WriteAndVerify(pending) => pending.received(&config.medium, data),
            Self::CompareAndWrite(pending) => pending.received(data),
            Self::OrWrite(pending) => pending.received(data),
            Self::ModeSelect(pending) => pending.received(config, state, &data),
            Self::Identifying(pending) => pending.received(state, &data),
            Self::Timestamp(pending) => pending.received(&data),
            Self::PortGroups { len } => port_groups::set_received(len, &data),
            Self::Erase(pending) => pending.received(&config.medium, &data),
            Self::Unmap { len } => unmap::received(config, len, &data),
            Self::PersistentReserve(pending) => pending.received(&data),
            Self::Copy(pending) => pending.received(&config.medium, &data),
            Self::Ignored => Ok(Next::Done(Completion::good())),
        }
    }
}

/// Whether this LUN supports the command. Some commands in the table need a disk, a thin or removable LUN, or
/// one without gateways.
pub(super) fn supported(
    config: &LogicalUnitConfig,
    state: &State,
    groups: &PortGroups,
    info: &OperationInfo,
) -> bool {
    match info.operation {
        _ if state.device_type == DeviceType::Cd && !mmc::shares(info) => false,
        Operation::Unmap => config.medium.thin,
        Operation::PreventAllowMediumRemoval => config.removable,
        // Reject SET TARGET PORT GROUPS if gateways serve the LUN, because they choose the active port group
        // themselves (implicit ALUA).
        Operation::SetTargetPortGroups => groups.is_empty(),
        // Refuse RESERVE with several gateways. An SPC-2 reservation belongs to a session, so it would be
        // lost silently when the LUN moves to another gateway.
        Operation::Reserve6 | Operation::Reserve10 => groups.all.len() < 2,
        _ => true,
    }
}

pub(super) fn dispatch(context: &Context<'_>, cdb: Cdb) -> Outcome {
    let Context { config, state, command, .. } = context;
    match cdb {
        Cdb::TestUnitReady => Ok(Next::Done(Completion::good())),
        Cdb::RequestSense { descriptor, allocation_length } => {
            Ok(sense::request_sense(context, descriptor, allocation_length))
        }
        Cdb::Inquiry { vital_product_data, page_code, allocation_length } => {
            inquiry::inquiry(context, vital_product_data, page_code, allocation_length)
        }
        Cdb::ModeSense(cdb) => mode_sense::mode_sense(config, state, context.is_read_only, cdb),
        // IMMED is ignored: the command completes after the work is done.
        Cdb::StartStopUnit { immediate: _, load_eject, no_flush, start } => {
            start_stop::start_stop(config, state, start, load_eject, no_flush)
        }
        Cdb::SendDiagnostic { self_test } => diagnostic::send(&config.medium, self_test),
        Cdb::PreventAllowMediumRemoval { prevent } => Ok(Next::Change(Change::Prevent(prevent))),
        Cdb::ModeSelect(cdb) => mode_select::mode_select(cdb),
        Cdb::LogSense(cdb) => log_sense::log_sense(&state.counters, cdb),
        Cdb::WriteAndVerify(cdb) => write_and_verify::write_and_verify(config, cdb),
        Cdb::CompareAndWrite(cdb) => compare_and_write::compare_and_write(context, cdb),
        Cdb::OrWrite(cdb) => compare_and_write::or_write(config, cdb),
        Cdb::PreFetch(cdb) => pre_fetch::pre_fetch(&config.medium, cdb),
        Cdb::ReadDefectData(cdb) => defects::read_defect_data(cdb),
        Cdb::GetLbaStatus { lba, allocation_length } => {
            lba_status::get_lba_status(&config.medium, lba, allocation_length)
        }
        Cdb::Sanitize(cdb) => erase::sanitize(config, state, cdb),
        Cdb::FormatUnit(cdb) => erase::format_unit(cdb),
        Cdb::ReportIdentifyingInformation { kind, allocation_length } => {
            identifying::report(&state.saved, kind, allocation_length)
        }
        Cdb::SetIdentifyingInformation { kind, parameter_list_length } => {
            identifying::set(state, kind, parameter_list_length)
        }
        Cdb::ReportTargetPortGroups { extended, allocation_length } => {
            Ok(port_groups::report(context, extended, allocation_length))
        }
        Cdb::SetTargetPortGroups { parameter_list_length } => port_groups::set(parameter_list_length),
        Cdb::ReportTimestamp { allocation_length } => {
            Ok(timestamp::report(state.clock, command.now_ms, allocation_length))
        }
        Cdb::SetTimestamp { parameter_list_length } => timestamp::set(command.now_ms, parameter_list_length),
        Cdb::ReadCapacity10 => Ok(capacity::read_capacity_10(&config.medium)),
        Cdb::ReadCapacity16 { allocation_length } => {
            Ok(capacity::read_capacity_16(&config.medium, state.unmapped_reads_zero, allocation_length))
        }
        Cdb::Read(cdb) => block_io::read(context, cdb),
        Cdb::Write(cdb) => block_io::write(config, cdb),
        Cdb::Verify(cdb) => verify::verify(config, cdb),
        Cdb::SynchronizeCache(cdb) => cache::synchronize(&config.medium, cdb),
        Cdb::WriteSame(cdb) => write_same::write_same(config, command, cdb),
        Cdb::Unmap { parameter_list_length } => unmap::unmap(parameter_list_length),
        Cdb::Reserve(_) => Ok(Next::Reservation(Request::Reserve)),
        Cdb::Release(_) => Ok(Next::Reservation(Request::Release)),
        Cdb::PersistentReserveIn { action, allocation_length } => {
            reserve::persistent_in(context, action, allocation_length)
        }
        Cdb::PersistentReserveOut { action, scope, kind, parameter_list_length } => {
            reserve::persistent_out(action, scope, kind, parameter_list_length)
        }
        Cdb::ExtendedCopy { parameter_list_length } => third_party_copy::extended_copy(parameter_list_length),
        Cdb::PopulateToken { list_identifier: list, parameter_list_length } => {
            third_party_copy::token_command(PendingCopy::Populate { list }, parameter_list_length)
        }
        Cdb::WriteUsingToken { list_identifier: list, parameter_list_length } => {
            third_party_copy::token_command(PendingCopy::Write { list }, parameter_list_length)
        }
        Cdb::ReceiveCopyStatus { list_identifier, allocation_length } => {
            third_party_copy::copy_status(context, list_identifier, allocation_length)
        }
        Cdb::ReceiveCopyOperatingParameters { allocation_length } => {
            third_party_copy::operating_parameters(allocation_length)
        }
        Cdb::ReceiveCopyFailureDetails { list_identifier, allocation_length } => {
            third_party_copy::failure_details(context, list_identifier, allocation_length)
        }
        Cdb::ReceiveRodTokenInformation { list_identifier, allocation_length } => {
            third_party_copy::token_information(context, list_identifier, allocation_length)
        }
        Cdb::ReportLuns { select_report, allocation_length } => {
            report::report_luns(command.luns, select_report, allocation_length).map(Next::Done)
        }
        Cdb::ReportSupportedOperationCodes {
            timeouts,
            reporting_options,
            opcode,
            service_action,
            allocation_length,
        } => {
            let asked = report::OpcodeQuery { timeouts, reporting_options, opcode, service_action };
            report::operation_codes(context, &asked, allocation_length)
        }
        Cdb::ReportSupportedTaskManagementFunctions { extended, allocation_length } => {
            Ok(report::task_management_functions(extended, allocation_length))
        }
    }
}

/// GOOD with data, truncated to the CDB's ALLOCATION LENGTH (SPC-4 §4.3.5.6), which may be zero.
pub(super) fn data_in(mut data: Vec<u8>, allocation_length: u32) -> Completion {
    data.truncate(usize::try_from(allocation_length).unwrap_or(usize::MAX));
    if data.is_empty() { Completion::good() } else { Completion::data(data) }
}

/// A range of the medium in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Extent {
    offset: u64,
    len: u64,
}

/// Converts a block range to bytes. A range beyond the medium gives LOGICAL BLOCK ADDRESS OUT OF RANGE, with
/// the first invalid LBA as INFORMATION (SBC-3 §4.18.1). An empty range may start right after the last block,
/// but no later.
fn extent(medium: &MediumShape, lba: u64, blocks: u32) -> Result<Extent, Sense> {
    let there = lba.checked_add(blocks.into()).is_some_and(|end| end <= medium.blocks());
    if !there {
        let first = lba.max(medium.blocks());
        return Err(Sense::illegal_request(Asc::LBA_OUT_OF_RANGE).with_information(first));
    }
    let block = u64::from(medium.logical_block);
    Ok(Extent { offset: lba * block, len: u64::from(blocks) * block })
}

/// Converts a block range to bytes if it lies entirely within the LUN's claim metadata area. `None` if it
/// does not, or if there is no such area.
fn metadata_extent(context: &Context<'_>, lba: u64, blocks: u32) -> Option<Extent> {
    let medium = &context.config.medium;
    let block = u64::from(medium.logical_block);
    let (offset, len) = (lba.checked_mul(block)?, u64::from(blocks) * block);
    let start = offset.checked_sub(Layout::METADATA_OFFSET)?;
    let is_inside = start < Layout::RESERVED_LEN && len <= Layout::RESERVED_LEN - start;
    (is_inside && context.claims.has_area(medium)).then_some(Extent { offset, len })
}

/// INVALID FIELD IN CDB, pointing at the TRANSFER LENGTH or its equivalent.
const fn invalid_block_count(form: Form) -> Sense {
    let byte = match form {
        Form::Six => 4,
        Form::Ten => 7,
        Form::Twelve => 6,
        Form::Sixteen => 10,
    };
    Sense::invalid_field_in_cdb(byte, None)
}

/// The sense data for an expected or actual data length that does not match the CDB. RFC 7143 defines no
/// sense code for this, but iSCSI initiators recognize the code from FCP-4 §9.4.2.
const fn invalid_data_length() -> Sense {
    Sense::illegal_request(Asc::INVALID_FIELD_IN_INFORMATION_UNIT)
}
