//! Requests, errors, geometry and events: the data types of [`block`](crate::block) and its state machines.

mod error;

use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use lunkeep_common::scsi::{Asc, Sense};

pub(crate) use error::is_refusal;
pub use error::{Cause, IoError, Outcome};

/// A block device request. Offsets and lengths are in bytes, and multiples of [`Geometry::block_len`].
#[derive(Clone, PartialEq, Eq)]
pub enum Io {
    /// Reads exactly `len` bytes.
    Read {
        /// Start offset.
        offset: u64,
        /// Length.
        len: u64,
    },
    /// Writes data.
    Write {
        /// Start offset.
        offset: u64,
        /// The data to write.
        data: Bytes,
        /// Complete only once the data is on stable storage.
        force_unit_access: bool,
    },
    /// Puts all writes that completed before this request was submitted on stable storage.
    Flush,
    /// Discards the ranges' data. They then read as zero if [`Geometry::unmapped_reads_zero`] is set.
    Unmap {
        /// The byte ranges to discard.
        ranges: Vec<Range<u64>>,
    },
    /// Fills a range with zeroes.
    WriteZeroes {
        /// Start offset.
        offset: u64,
        /// Length.
        len: u64,
        /// Allow the device to deallocate the range, provided that it then reads as zero.
        may_unmap: bool,
        /// Complete only once the zeroes are on stable storage.
        force_unit_access: bool,
    },
    /// Atomically writes `data` if the range holds `expected`, and else fails with [`Cause::Miscompare`].
    /// Both must have the same length. Completes only once the data is on stable storage.
    CompareAndWrite {
        /// Start offset.
        offset: u64,
        /// The data that the range must hold.
        expected: Bytes,
        /// The data to write.
        data: Bytes,
    },
}

impl Io {
    /// The request's name, for messages.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Read { .. } => "read",
            Self::Write { .. } => "write",
            Self::Flush => "flush",
            Self::Unmap { .. } => "unmap",
            Self::WriteZeroes { .. } => "write zeroes",
            Self::CompareAndWrite { .. } => "compare and write",
        }
    }

    /// Whether the request can modify the device's data.
    #[must_use]
    pub const fn changes_data(&self) -> bool {
        !matches!(self, Self::Read { .. } | Self::Flush)
    }

    /// The byte ranges that the request can modify.
    #[must_use]
    pub fn changes(&self) -> Vec<Range<u64>> {
        let one = |offset: u64, len: u64| std::iter::once(offset..offset.saturating_add(len)).collect();
        match self {
            Self::Read { .. } | Self::Flush => Vec::new(),
            Self::Write { offset, data, .. } | Self::CompareAndWrite { offset, data, .. } => {
                one(*offset, data.len() as u64)
            }
            Self::WriteZeroes { offset, len, .. } => one(*offset, *len),
            Self::Unmap { ranges } => ranges.clone(),
        }
    }

    /// Whether the request's data is on stable storage when the request completes.
    #[must_use]
    pub const fn is_durable(&self) -> bool {
        match self {
            Self::Write { force_unit_access, .. } | Self::WriteZeroes { force_unit_access, .. } => {
                *force_unit_access
            }
            Self::CompareAndWrite { .. } => true,
            Self::Read { .. } | Self::Flush | Self::Unmap { .. } => false,
        }
    }
}

/// Whether a unit attention reports a restart or a medium change, after which unflushed writes may be lost.
#[must_use]
pub fn is_restart(asc: Asc) -> bool {
    let restarts = [Asc::POWER_ON_RESET, Asc::POWER_ON, Asc::DEVICE_INTERNAL_RESET];
    restarts.contains(&asc) || asc == Asc::MEDIUM_MAY_HAVE_CHANGED
}

/// Whether two lists of ranges, as returned by [`Io::changes`], overlap.
#[must_use]
pub fn overlap(a: &[Range<u64>], b: &[Range<u64>]) -> bool {
    a.iter().any(|a| b.iter().any(|b| a.start < b.end && b.start < a.end))
}

/// Omits the data, which may be large or confidential.
impl fmt::Debug for Io {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Read { offset, len } | Self::WriteZeroes { offset, len, .. } => {
                write!(f, "{} {offset}+{len}", self.name())
            }
            Self::Write { offset, data, .. } | Self::CompareAndWrite { offset, data, .. } => {
                write!(f, "{} {offset}+{}", self.name(), data.len())
            }
            Self::Flush => f.write_str(self.name()),
            Self::Unmap { ranges } => write!(f, "{} {ranges:?}", self.name()),
        }
    }
}

/// A device's size, capabilities and identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Geometry {
    /// Size in bytes.
    pub size: u64,
    /// Logical block size in bytes. Offsets and lengths must be multiples of it.
    pub block_len: u32,
    /// Physical block size in bytes. Smaller writes may cause a read-modify-write.
    pub physical_block_len: u32,
    /// Maximum bytes per command. Longer requests are split, and are then not atomic.
    pub transfer_len_max: u64,
    /// Writes are refused.
    pub read_only: bool,
    /// [`Io::Unmap`] releases space.
    pub unmap: bool,
    /// Unmapped blocks read as zero (LBPRZ).
    pub unmapped_reads_zero: bool,
    /// Maximum length of [`Io::CompareAndWrite`] in bytes, or 0 if the device lacks COMPARE AND WRITE.
    pub compare_and_write_len_max: u32,
    /// Completed writes are durable only after a flush (WCE).
    pub volatile_cache: bool,
    /// The logical unit's designator from VPD page 83h, as `naa.…`, `eui.…` or `t10.…`. It is the same on
    /// every path.
    pub identity: String,
}

/// An asynchronous notification from a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The size or limits changed. See [`BlockDevice::geometry`](crate::block::BlockDevice::geometry).
    Geometry,
    /// A path was lost. Requests use another one, or wait.
    PathLost {
        /// The path's name, such as its portal address.
        path: String,
        /// Why it was lost.
        reason: String,
    },
    /// A path came up.
    PathUp {
        /// The path's name, such as its portal address.
        path: String,
    },
    /// A different logical unit has appeared at this LUN. Requests wait for the original logical unit to
    /// return, as they wait for a lost path.
    Replaced {
        /// A message that names the portal and the logical unit found there.
        reason: String,
    },
    /// All writes were flushed before a logout.
    Flushed,
    /// A new login succeeded, but the LUN no longer exists. The login terminated the previous session's
    /// commands. Reported only for the paths of a multipath device.
    Absent,
    /// The device failed to store an acknowledged write (a deferred error). The next flush fails if any
    /// writes were unflushed.
    ///
    /// If `sense` is MEDIUM MAY HAVE CHANGED, the event means instead that the LUN's content was replaced. A
    /// Lunkeep target reports this, and an exclusive claim also detects it by reading back flushed blocks.
    WriteLost {
        /// The device's sense data.
        sense: Sense,
    },
    /// The device failed a flush or a FUA write, and may have discarded unflushed writes. The next flush fails
    /// if there were any, unless a claim has written them again.
    FlushFailed,
    /// A unit attention that has no more specific `Event` variant.
    UnitAttention {
        /// Additional sense code and qualifier.
        asc: Asc,
    },
    /// The device has failed permanently.
    Dead {
        /// Why it failed.
        reason: String,
    },
}
