//! Maps block device errors to NBD error codes, which are independent of the host's errno values ("Error
//! values").

use lunkeep_common::scsi::{Asc, SenseKey};

use crate::block::{Cause, IoError};

pub(super) const EPERM: u32 = 1;
pub(super) const EIO: u32 = 5;
pub(super) const EINVAL: u32 = 22;
pub(super) const ENOSPC: u32 = 28;
pub(super) const ENOTSUP: u32 = 95;
pub(super) const ESHUTDOWN: u32 = 108;

/// The NBD error code for `error`.
pub(super) fn of(error: &IoError) -> u32 {
    match &error.cause {
        Cause::Request(_) => EINVAL,
        // A reservation conflict means that this node lacks permission to write.
        Cause::ReadOnly | Cause::ReservationConflict => EPERM,
        Cause::NotSupported => ENOTSUP,
        Cause::ClaimLost(_) | Cause::Closed => ESHUTDOWN,
        Cause::Device { sense: Some(sense), .. } => match (sense.key, sense.asc) {
            (_, Asc::SPACE_ALLOCATION_FAILED) => ENOSPC,
            (SenseKey::DataProtect, _) => EPERM,
            (_, Asc::LBA_OUT_OF_RANGE) => EINVAL,
            _ => EIO,
        },
        Cause::Host(error) if error.kind() == std::io::ErrorKind::StorageFull => ENOSPC,
        Cause::Host(_)
        | Cause::Miscompare { .. }
        | Cause::CacheLost
        | Cause::InDoubt
        | Cause::Device { .. }
        | Cause::Deadline
        | Cause::Lost(_) => EIO,
    }
}
