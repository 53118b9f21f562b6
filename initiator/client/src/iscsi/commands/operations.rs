//! The [`Operation`] trait and the basic SPC and SBC commands.

use bytes::Bytes;
use lunkeep_common::scsi::capacity::Capacity;
use lunkeep_common::scsi::cdb::{
    Form, ModeSense, SynchronizeCache as SynchronizeCacheFields, Transfer as BlockTransfer,
};
use lunkeep_common::scsi::inquiry::StandardInquiry;
use lunkeep_common::scsi::lba_status::{self, LbaStatus};
use lunkeep_common::scsi::mode::ModeHeader;
use lunkeep_common::scsi::report_luns;
use lunkeep_common::scsi::target_port_groups::{self, TargetPortGroup};
use lunkeep_common::scsi::vpd;
use lunkeep_common::scsi::{Cdb, Lun, Status};

use super::error::CommandError;
use super::request::{Completion, Request, Transfer};
use crate::limits::LUNS_MAX;

/// A SCSI command with a typed result.
pub trait Operation {
    /// The result of a successful command.
    type Output;

    /// The command's name in the standard, for error messages.
    fn name(&self) -> &'static str;

    /// Builds the request.
    ///
    /// # Errors
    /// Fails if a value does not fit the command.
    fn request(&self) -> Result<Request, CommandError>;

    /// Decodes the data of a GOOD completion.
    ///
    /// # Errors
    /// Fails if the data is truncated or malformed.
    fn read(&self, completion: Completion) -> Result<Self::Output, CommandError>;

    /// Converts a completion with any status into a result.
    ///
    /// # Errors
    /// Fails if the status is not GOOD, or if [`Operation::read`] fails.
    fn finish(&self, completion: Completion) -> Result<Self::Output, CommandError> {
        if completion.status == Status::Good {
            return self.read(completion);
        }
        let sense = completion.decoded_sense();
        Err(CommandError::Status { operation: self.name(), status: completion.status, sense })
    }
}

/// TEST UNIT READY.
#[derive(Clone, Copy, Debug)]
pub struct TestUnitReady;

impl Operation for TestUnitReady {
    type Output = ();

    fn name(&self) -> &'static str {
        "TEST UNIT READY"
    }

    fn request(&self) -> Result<Request, CommandError> {
        Ok(Request::new(Cdb::TestUnitReady.encode()?, Transfer::None))
    }

    fn read(&self, _: Completion) -> Result<(), CommandError> {
        Ok(())
    }
}

/// INQUIRY for the standard data.
#[derive(Clone, Copy, Debug)]
pub struct Inquiry;

impl Operation for Inquiry {
    type Output = StandardInquiry;

    fn name(&self) -> &'static str {
        "INQUIRY"
    }

    fn request(&self) -> Result<Request, CommandError> {
        inquiry(false, 0, 255)
    }

    fn read(&self, completion: Completion) -> Result<StandardInquiry, CommandError> {
        StandardInquiry::decode(&completion.data).ok_or(CommandError::Unreadable { operation: self.name() })
    }
}

/// INQUIRY for a vital product data page; the result is the page's body.
#[derive(Clone, Copy, Debug)]
pub struct VitalProductData(pub u8);

impl Operation for VitalProductData {
    type Output = Bytes;

    fn name(&self) -> &'static str {
        "INQUIRY (vital product data)"
    }

    fn request(&self) -> Result<Request, CommandError> {
        inquiry(true, self.0, 4096)
    }

    fn read(&self, completion: Completion) -> Result<Bytes, CommandError> {
        let body = vpd::decode_page(self.0, &completion.data);
        body.map(|body| completion.data.slice_ref(body))
            .ok_or(CommandError::Unreadable { operation: self.name() })
    }
}

fn inquiry(vital_product_data: bool, page_code: u8, allocation_length: u16) -> Result<Request, CommandError> {
    let cdb = Cdb::Inquiry { vital_product_data, page_code, allocation_length };
    Ok(Request::new(cdb.encode()?, Transfer::In(allocation_length.into())))
}

/// READ CAPACITY(16).
#[derive(Clone, Copy, Debug)]
pub struct ReadCapacity16;

impl Operation for ReadCapacity16 {
    type Output = Capacity;

    fn name(&self) -> &'static str {
        "READ CAPACITY(16)"
    }

    fn request(&self) -> Result<Request, CommandError> {
        let cdb = Cdb::ReadCapacity16 { allocation_length: 32 };
        Ok(Request::new(cdb.encode()?, Transfer::In(32)))
    }

    fn read(&self, completion: Completion) -> Result<Capacity, CommandError> {
        checked(Capacity::decode_16(&completion.data), self.name())
    }
}

/// READ CAPACITY(10), for devices without READ CAPACITY(16). Fails with [`CommandError::Unreadable`] if the
/// capacity is too large for this command.
#[derive(Clone, Copy, Debug)]
pub struct ReadCapacity10;

impl Operation for ReadCapacity10 {
    type Output = Capacity;

    fn name(&self) -> &'static str {
        "READ CAPACITY(10)"
    }

    fn request(&self) -> Result<Request, CommandError> {
        Ok(Request::new(Cdb::ReadCapacity10.encode()?, Transfer::In(8)))
    }

    fn read(&self, completion: Completion) -> Result<Capacity, CommandError> {
        checked(Capacity::decode_10(&completion.data), self.name())
    }
}

/// Rejects a zero block size, and a block count that overflows.
fn checked(capacity: Option<Capacity>, operation: &'static str) -> Result<Capacity, CommandError> {
    capacity
        .filter(|capacity| capacity.block_len > 0 && capacity.last_lba < u64::MAX)
        .ok_or(CommandError::Unreadable { operation })
}

/// MODE SENSE(6) of the caching page (SBC-3 §6.4.5); the result is the header, which has DPOFUA.
#[derive(Clone, Copy, Debug)]
pub struct ModeSenseCaching;

impl Operation for ModeSenseCaching {
    type Output = ModeHeader;

    fn name(&self) -> &'static str {
        "MODE SENSE(6)"
    }

    fn request(&self) -> Result<Request, CommandError> {
        let fields = ModeSense {
            form: Form::Six,
            long_lba_accepted: false,
            disable_block_descriptors: true,
            page_control: 0,
            page: 0x08,
            subpage: 0,
            allocation_length: 252,
        };
        Ok(Request::new(Cdb::ModeSense(fields).encode()?, Transfer::In(252)))
    }

    fn read(&self, completion: Completion) -> Result<ModeHeader, CommandError> {
        let header = ModeHeader::decode(Form::Six, &completion.data).map(|(header, _)| header);
        header.ok_or(CommandError::Unreadable { operation: self.name() })
    }
}

/// REPORT LUNS, excluding well-known logical units.
#[derive(Clone, Copy, Debug)]
pub struct ReportLuns;

impl Operation for ReportLuns {
    type Output = Vec<Lun>;

    fn name(&self) -> &'static str {
        "REPORT LUNS"
    }

    fn request(&self) -> Result<Request, CommandError> {
        let allocation_length = u32::try_from(8 + LUNS_MAX * 8).unwrap_or(u32::MAX);
        let cdb = Cdb::ReportLuns { select_report: 0, allocation_length };
        Ok(Request::new(cdb.encode()?, Transfer::In(allocation_length)))
    }

    fn read(&self, completion: Completion) -> Result<Vec<Lun>, CommandError> {
        let unreadable = CommandError::Unreadable { operation: self.name() };
        let (luns, len) = report_luns::decode(&completion.data).ok_or(unreadable)?;
        let (expected, got) = (u64::from(len), luns.len() as u64 * 8);
        if got < expected {
            return Err(CommandError::Short { operation: self.name(), expected, got });
        }
        Ok(luns)
    }
}

/// READ(16).
#[derive(Clone, Copy, Debug)]
pub struct Read {
    /// First block.
    pub lba: u64,
    /// Number of blocks.
    pub blocks: u32,
    /// Block size in bytes.
    pub block_len: u32,
    /// Read from the medium, not from a cache.
    pub force_unit_access: bool,
}

impl Read {
    fn len(&self) -> Result<u32, CommandError> {
        let len = u64::from(self.blocks) * u64::from(self.block_len);
        u32::try_from(len).map_err(|_| CommandError::TransferTooLong { operation: self.name(), len })
    }
}

impl Operation for Read {
    type Output = Bytes;

    fn name(&self) -> &'static str {
        "READ(16)"
    }

    fn request(&self) -> Result<Request, CommandError> {
        let cdb = Cdb::Read(sixteen(self.lba, self.blocks, self.force_unit_access));
        Ok(Request::new(cdb.encode()?, Transfer::In(self.len()?)))
    }

    fn read(&self, completion: Completion) -> Result<Bytes, CommandError> {
        let (expected, got) = (u64::from(self.len()?), completion.data.len() as u64);
        if got != expected {
            return Err(CommandError::Short { operation: self.name(), expected, got });
        }
        Ok(completion.data)
    }
}

/// WRITE(16).
#[derive(Clone, Debug)]
pub struct Write {
    /// First block.
    pub lba: u64,
    /// The data, a whole number of blocks.
    pub data: Bytes,
    /// Block size in bytes.
    pub block_len: u32,
    /// Complete only once the data is on stable storage.
    pub force_unit_access: bool,
}

impl Operation for Write {
    type Output = ();

    fn name(&self) -> &'static str {
        "WRITE(16)"
    }

    fn request(&self) -> Result<Request, CommandError> {
        let (len, block_len) = (self.data.len() as u64, u64::from(self.block_len));
        if block_len == 0 || !len.is_multiple_of(block_len) {
            return Err(CommandError::PartialBlock { len, block_len: self.block_len });
        }
        let blocks = u32::try_from(len / block_len)
            .map_err(|_| CommandError::TransferTooLong { operation: self.name(), len })?;
        let cdb = Cdb::Write(sixteen(self.lba, blocks, self.force_unit_access));
        Ok(Request::new(cdb.encode()?, Transfer::Out(self.data.clone())))
    }

    fn read(&self, completion: Completion) -> Result<(), CommandError> {
        // GOOD with an underflow means that the device did not accept all the data.
        match completion.residual {
            lunkeep_common::pdu::scsi_response::Residual::None => Ok(()),
            residual => Err(CommandError::Residual { operation: self.name(), residual }),
        }
    }
}

fn sixteen(lba: u64, blocks: u32, force_unit_access: bool) -> BlockTransfer {
    BlockTransfer { form: Form::Sixteen, lba, blocks, disable_page_out: false, force_unit_access }
}

/// SYNCHRONIZE CACHE(10) of the whole LUN. Completes once all earlier writes are on stable storage.
#[derive(Clone, Copy, Debug)]
pub struct SynchronizeCache;

impl Operation for SynchronizeCache {
    type Output = ();

    fn name(&self) -> &'static str {
        "SYNCHRONIZE CACHE(10)"
    }

    fn request(&self) -> Result<Request, CommandError> {
        let fields = SynchronizeCacheFields { form: Form::Ten, lba: 0, blocks: 0, immediate: false };
        Ok(Request::new(Cdb::SynchronizeCache(fields).encode()?, Transfer::None))
    }

    fn read(&self, _: Completion) -> Result<(), CommandError> {
        Ok(())
    }
}

/// GET LBA STATUS: the extents from `lba` on, as many as the device returns in one response.
#[derive(Clone, Copy, Debug)]
pub struct GetLbaStatus {
    /// STARTING LOGICAL BLOCK ADDRESS.
    pub lba: u64,
}

/// Allocation length for [`GetLbaStatus`], enough for 255 extents.
const LBA_STATUS_LEN: u32 = 4096;

impl Operation for GetLbaStatus {
    type Output = Vec<LbaStatus>;

    fn name(&self) -> &'static str {
        "GET LBA STATUS"
    }

    fn request(&self) -> Result<Request, CommandError> {
        let cdb = Cdb::GetLbaStatus { lba: self.lba, allocation_length: LBA_STATUS_LEN };
        Ok(Request::new(cdb.encode()?, Transfer::In(LBA_STATUS_LEN)))
    }

    fn read(&self, completion: Completion) -> Result<Vec<LbaStatus>, CommandError> {
        lba_status::decode(&completion.data).ok_or(CommandError::Unreadable { operation: self.name() })
    }
}

/// REPORT TARGET PORT GROUPS: the asymmetric access state of each group.
#[derive(Clone, Copy, Debug)]
pub struct ReportTargetPortGroups;

impl Operation for ReportTargetPortGroups {
    type Output = Vec<TargetPortGroup>;

    fn name(&self) -> &'static str {
        "REPORT TARGET PORT GROUPS"
    }

    fn request(&self) -> Result<Request, CommandError> {
        let allocation_length = 64 * 1024;
        let cdb = Cdb::ReportTargetPortGroups { extended: false, allocation_length };
        Ok(Request::new(cdb.encode()?, Transfer::In(allocation_length)))
    }

    fn read(&self, completion: Completion) -> Result<Vec<TargetPortGroup>, CommandError> {
        target_port_groups::decode(&completion.data)
            .ok_or(CommandError::Unreadable { operation: self.name() })
    }
}
