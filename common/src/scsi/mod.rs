//! SCSI wire formats: CDBs, status, sense, VPD, mode pages and parameter data (SAM-5, SPC-4, SBC-3).

pub mod asc;
mod bytes;
pub mod capacity;
pub mod cdb;
pub mod designator;
pub mod inquiry;
pub mod lba_status;
pub mod log;
pub mod lun;
pub mod mode;
pub mod opcode_table;
pub mod persistent;
pub mod report_luns;
pub mod sense;
pub mod status;
pub mod supported_operations;
pub mod target_port_groups;
pub mod third_party_copy;
pub mod unmap;
pub mod vpd;

pub use asc::{Asc, AscInfo};
pub use bytes::ascii_field;
pub use capacity::Capacity;
pub use cdb::{
    Cdb, CdbError, CompareAndWrite, FieldOverflow, FormatUnit, LogSense, ModeSelect, ModeSense,
    ReadDefectData, Sanitize, SanitizeAction, SynchronizeCache, Transfer, Verify, WriteSame,
};
pub use designator::{Association, Designation, Designator};
pub use inquiry::{Peripheral, StandardInquiry};
pub use lba_status::{LbaStatus, ProvisioningStatus};
pub use lun::Lun;
pub use mode::{BlockDescriptor, ModeHeader};
pub use opcode_table::{MediumAccess, OpcodeSet, Operation, OperationInfo, ReservationRule};
pub use persistent::{
    AnyTransportId, BasicList, Capabilities, FullStatus, Held, ListError, ReadKeys, ReadReservation,
    RegisterAndMoveList, Registrant, ReservationType, TransportId, TransportIdError,
};
pub use report_luns::SelectReport;
pub use sense::{FieldPointer, Sense, SenseFormat, SenseKey};
pub use status::Status;
pub use supported_operations::{CommandTimeouts, SupportedCommand, TaskManagementFunctions};
pub use target_port_groups::{AccessState, TargetPortGroup};
pub use third_party_copy::{
    BlockRange, CopyStatus, Cscd, CscdId, ExtendedCopyList, ListIdUsage, ListLimits, OperatingParameters,
    PopulateTokenList, RodToken, RodTokenInformation, TransferCount, WriteUsingTokenList, rod::TokenFacts,
};
pub use unmap::UnmapDescriptor;
pub use vpd::{
    BlockCharacteristics, BlockLimits, ExtendedInquiry, LogicalBlockProvisioning, ProvisioningType,
    ThirdPartyCopy, third_party_copy::TokenLimits,
};
