//! Configuration of a logical unit: identity, geometry and limits.

use std::str::FromStr;

use lunkeep_common::scsi::capacity::Capacity;

use super::parameters::SavedParameters;
use crate::limits;

/// Bytes in a block of a CD-ROM.
pub(super) const CD_BLOCK: u32 = 2048;

/// The kind of device that initiators see.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DeviceType {
    #[default]
    Disk,
    /// A CD-ROM drive (MMC). Its image must have 512-byte blocks, and be read-only.
    Cd,
}

impl DeviceType {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Disk => "disk",
            Self::Cd => "cd",
        }
    }

    /// The block size that initiators see, unless it is that of the image.
    pub const fn logical_block(self) -> Option<u32> {
        match self {
            Self::Disk => None,
            Self::Cd => Some(CD_BLOCK),
        }
    }

    /// The medium that initiators see in an image of this shape. A CD-ROM omits a partial last block.
    pub(super) fn medium(self, image: MediumShape) -> MediumShape {
        let Some(block) = self.logical_block() else { return image };
        MediumShape {
            size: image.size - image.size % u64::from(block),
            logical_block: block,
            physical_block: block,
            allocation_unit: block,
            thin: false,
            read_only: true,
        }
    }
}

/// A name that is no [`DeviceType`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown type {0:?}; expected disk or cd")]
pub struct UnknownDeviceType(String);

impl FromStr for DeviceType {
    type Err = UnknownDeviceType;

    fn from_str(text: &str) -> Result<Self, UnknownDeviceType> {
        let known = [Self::Disk, Self::Cd].into_iter().find(|it| it.name() == text);
        known.ok_or_else(|| UnknownDeviceType(text.into()))
    }
}

/// The identifiers that initiators see. They must not change while the LUN has reservations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// NAA designator (SPC-4 §7.8.6.6): 8 bytes, or 16 for NAA 6h.
    pub naa: Vec<u8>,
    /// Unit serial number in printable ASCII (SPC-4 §7.8.16).
    pub serial: String,
    /// T10 vendor identification, at most 8 characters.
    pub vendor: String,
    /// Product identification, at most 16 characters.
    pub product: String,
    /// Product revision level, at most 4 characters.
    pub revision: String,
}

/// Geometry and capabilities of the medium.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MediumShape {
    /// Size in bytes, a multiple of `logical_block`.
    pub size: u64,
    /// Bytes in a logical block: a power of two from 512.
    pub logical_block: u32,
    /// Bytes in a physical block: a power of two, at least `logical_block`.
    pub physical_block: u32,
    /// Allocation granularity in bytes.
    pub allocation_unit: u32,
    /// Whether blocks can be deallocated (UNMAP).
    pub thin: bool,
    /// Whether writes are refused.
    pub read_only: bool,
}

/// Per-command limits, in bytes unless stated otherwise. Reported in the Block Limits page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandLimits {
    /// Maximum length of a READ, WRITE or VERIFY.
    pub transfer: u32,
    /// Maximum length of a WRITE SAME.
    pub write_same: u32,
    /// Maximum length of a COMPARE AND WRITE, in logical blocks.
    pub compare_and_write: u8,
    /// Maximum total length of the ranges in one UNMAP, in logical blocks.
    pub unmap_blocks: u32,
    /// Maximum number of descriptors in one UNMAP.
    pub unmap_descriptors: u32,
}

impl Default for CommandLimits {
    fn default() -> Self {
        Self {
            transfer: limits::TRANSFER_LEN_MAX,
            write_same: limits::WRITE_SAME_LEN_MAX,
            compare_and_write: limits::COMPARE_AND_WRITE_BLOCKS_MAX,
            unmap_blocks: limits::UNMAP_BLOCKS_MAX,
            unmap_descriptors: limits::UNMAP_DESCRIPTORS_MAX,
        }
    }
}

/// Limits on the task set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskLimits {
    /// Maximum number of tasks per nexus.
    pub per_nexus: usize,
    /// Maximum number of tasks in total. Each nexus may still have
    /// [`TASKS_PER_NEXUS_SURE`](limits::TASKS_PER_NEXUS_SURE) tasks when this limit is reached.
    pub total: usize,
}

impl Default for TaskLimits {
    fn default() -> Self {
        Self { per_nexus: limits::TASKS_PER_NEXUS_MAX, total: limits::TASKS_PER_UNIT_MAX }
    }
}

/// Configuration of a logical unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogicalUnitConfig {
    /// Identifiers reported by INQUIRY.
    pub identity: Identity,
    /// Geometry of the medium.
    pub medium: MediumShape,
    /// Per-command limits.
    pub commands: CommandLimits,
    /// Task set limits.
    pub tasks: TaskLimits,
    /// Default for the TAS bit of the control mode page. If set, a task aborted by another nexus ends with
    /// TASK ABORTED. Otherwise it gets no status and a unit attention is raised (SPC-4 §7.5.8).
    pub task_aborted_status: bool,
    /// RMB: the medium can be ejected and loaded, and its removal prevented.
    pub removable: bool,
    /// Parameters saved by an earlier run, if any.
    pub saved: Option<SavedParameters>,
}

/// The medium's size or block sizes are invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a medium of {} bytes with logical blocks of {} and physical blocks of {} bytes cannot be a logical unit: block \
     sizes must be powers of two from 512, the physical size at least the logical, and the medium a positive multiple \
     of the logical size",
    .0.size, .0.logical_block, .0.physical_block
)]
pub struct InvalidShape(pub MediumShape);

impl MediumShape {
    /// Validates the size and block sizes.
    pub(super) fn checked(self) -> Result<Self, InvalidShape> {
        let power = |len: u32| len >= 512 && len.is_power_of_two();
        let fits = power(self.logical_block)
            && power(self.physical_block)
            && self.physical_block >= self.logical_block
            && self.size != 0
            && self.size.is_multiple_of(self.logical_block.into());
        if fits { Ok(self) } else { Err(InvalidShape(self)) }
    }

    /// Count of logical blocks.
    pub(super) fn blocks(&self) -> u64 {
        self.size / u64::from(self.logical_block)
    }

    /// Logical blocks in a physical block.
    pub(super) const fn blocks_per_physical(&self) -> u32 {
        self.physical_block / self.logical_block
    }

    /// OPTIMAL UNMAP GRANULARITY in logical blocks. Never zero: Windows divides by it (classpnp,
    /// `ClasspDeviceGetLBAStatusWorker`).
    pub(super) fn unmap_granularity(&self) -> u32 {
        (self.allocation_unit.min(limits::UNMAP_GRANULARITY_REPORTED_MAX * 512) / self.logical_block).max(1)
    }

    /// READ CAPACITY data.
    pub(super) fn capacity(&self) -> Capacity {
        Capacity {
            last_lba: self.blocks() - 1,
            block_len: self.logical_block,
            // The exponent is at most 22, because both block sizes are powers of two from 512 to 2^31.
            physical_exponent: u8::try_from(self.blocks_per_physical().ilog2()).unwrap_or(0),
            lowest_aligned_lba: 0,
            thin: self.thin,
            reads_zero: self.thin,
            protection: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_geometry_is_rejected() {
        let good = MediumShape {
            size: 1 << 20,
            logical_block: 512,
            physical_block: 4096,
            allocation_unit: 1 << 20,
            thin: true,
            read_only: false,
        };
        assert_eq!(good.checked(), Ok(good));
        let bad = [
            MediumShape { size: 0, ..good },
            MediumShape { size: 513, ..good },
            MediumShape { logical_block: 0, ..good },
            MediumShape { logical_block: 520, ..good },
            MediumShape { logical_block: 4096, physical_block: 512, ..good },
            MediumShape { physical_block: 5000, ..good },
        ];
        for shape in bad {
            assert_eq!(shape.checked(), Err(InvalidShape(shape)));
        }
        assert!(InvalidShape(bad[1]).to_string().contains("513 bytes"));
    }
}
