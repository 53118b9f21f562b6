//! An export, and the properties that it advertises to clients.

use std::sync::Arc;

use super::wire::transmission;
use crate::block::{BlockDevice, Geometry};
use crate::limits::NBD_TRANSFER_LEN_MAX;

/// A named device that a server offers.
#[derive(Clone)]
pub struct Export {
    /// The name that clients request. The empty name also selects the server's first export.
    pub name: String,
    /// A human-readable description.
    pub description: String,
    /// Reject writes, even if the device is writable.
    pub read_only: bool,
    /// The device to serve.
    pub device: Arc<dyn BlockDevice>,
}

/// Why a device cannot be exported.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExportError {
    /// NBD requires the block size to be a power of two up to 64 KiB.
    #[error("the LUN has blocks of {0} bytes; NBD supports only powers of two up to 65536")]
    BlockLen(u32),
    /// The name or description is too long for the protocol.
    #[error("the export's name has more than 4096 bytes")]
    Name,
    /// The name already selects another export.
    #[error("duplicate export name {0:?}")]
    Taken(String),
}

/// The block sizes advertised to clients, in bytes ("Block size constraints").
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BlockSizes {
    pub(super) minimum: u32,
    pub(super) preferred: u32,
    pub(super) maximum: u32,
}

impl Export {
    /// Checks that NBD can represent this export.
    ///
    /// # Errors
    /// Fails if the block size is unsupported, or if the name or description is too long.
    pub fn check(&self) -> Result<(), ExportError> {
        let block_len = self.device.geometry().block_len;
        if !block_len.is_power_of_two() || block_len > 1 << 16 {
            return Err(ExportError::BlockLen(block_len));
        }
        if self.name.len() > 4096 || self.description.len() > 4096 {
            return Err(ExportError::Name);
        }
        Ok(())
    }

    pub(super) fn matches_name(&self, name: &str) -> bool {
        name.is_empty() || name == self.name
    }

    pub(super) fn is_read_only(&self, geometry: &Geometry) -> bool {
        self.read_only || geometry.read_only
    }

    /// Whether the device supports the base:allocation context.
    pub(super) fn supports_allocation(&self) -> bool {
        let geometry = self.device.geometry();
        self.device.extents(0..u64::from(geometry.block_len)).is_some()
    }

    pub(super) fn flags(&self, structured: bool) -> u16 {
        let geometry = self.device.geometry();
        let base = transmission::HAS_FLAGS
            | transmission::SEND_FLUSH
            | transmission::SEND_FUA
            | transmission::CAN_MULTI_CONN;
        let read_only = self.is_read_only(&geometry);
        let table = [
            (structured, transmission::SEND_DF),
            (read_only, transmission::READ_ONLY),
            (!read_only && geometry.unmap, transmission::SEND_TRIM),
            (!read_only, transmission::SEND_WRITE_ZEROES),
        ];
        table.into_iter().filter(|(holds, _)| *holds).fold(base, |flags, (_, flag)| flags | flag)
    }

    pub(super) fn block_sizes(&self) -> BlockSizes {
        let geometry = self.device.geometry();
        let minimum = geometry.block_len;
        // A preferred size must be a power of two and not below the minimum.
        let physical = geometry.physical_block_len;
        let physical = if physical.is_power_of_two() { physical } else { minimum };
        BlockSizes {
            minimum,
            preferred: physical.clamp(minimum, 1 << 16).max(4096),
            maximum: NBD_TRANSFER_LEN_MAX,
        }
    }
}
