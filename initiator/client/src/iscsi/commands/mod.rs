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
pub use operations::{
    GetLbaStatus, Inquiry, ModeSenseCaching, Operation, Read, ReadCapacity10, ReadCapacity16, ReportLuns,
    ReportTargetPortGroups, SynchronizeCache, TestUnitReady, VitalProductData, Write,
};
pub use request::{Completion, Request, Transfer};
pub use reservation::{
    PersistentReadFullStatus, PersistentReadKeys, PersistentReadReservation, PersistentReportCapabilities,
    PersistentReserveOut, Release, Reserve,
};
