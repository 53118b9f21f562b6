//! Typed SCSI commands: request encoding and response decoding. `engine::LunHandle` sends them.

mod copy;
mod error;
mod operations;
mod request;
mod reservation;
#[cfg(test)]
mod tests;

pub use copy::{
    ExtendedCopy, PopulateToken, ReceiveCopyOperatingParameters, ReceiveCopyStatus,
    ReceiveRodTokenInformation, WriteUsingToken,
};
pub use error::CommandError;
#[doc(inline)]
pub use lunkeep_common::pdu::{Residual, TaskAttribute, TaskManagementFunction, TaskManagementResult};
#[doc(inline)]
pub use lunkeep_common::scsi::{
    AccessState, AnyTransportId, Asc, BasicList, BlockRange, Capabilities, Capacity, CopyStatus, Cscd,
    CscdId, ExtendedCopyList, FieldOverflow, FieldPointer, FullStatus, Held, LbaStatus, ListIdUsage,
    ModeHeader, OperatingParameters, Peripheral, PopulateTokenList, ProvisioningStatus, ReadKeys,
    ReadReservation, RegisterAndMoveList, Registrant, ReservationType, RodToken, RodTokenInformation, Sense,
    SenseKey, StandardInquiry, Status, TargetPortGroup, TransferCount, TransportId, WriteUsingTokenList,
    cdb::Form,
    persistent::{Key, OutAction},
};
pub use operations::{
    GetLbaStatus, Inquiry, ModeSenseCaching, Operation, Read, ReadCapacity10, ReadCapacity16, ReportLuns,
    ReportTargetPortGroups, SynchronizeCache, TestUnitReady, VitalProductData, Write,
};
pub use request::{Completion, Request, Transfer};
pub use reservation::{
    PersistentReadFullStatus, PersistentReadKeys, PersistentReadReservation, PersistentReportCapabilities,
    PersistentReserveOut, Release, Reserve,
};
