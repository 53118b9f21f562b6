//! The I/O operations that commands need. The caller runs them on the LUN's storage.

use std::ops::Range;

use bytes::Bytes;
use lunkeep_common::scsi::{Asc, Sense, SenseKey};

use super::access_state::AccessState;
use super::parameters::SavedParameters;
use super::task_set::total_len;

/// One operation on the medium. Offsets and lengths are in bytes of the virtual disk and lie within it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MediaOp {
    /// Read `len` bytes at `offset`.
    Read {
        /// First byte.
        offset: u64,
        /// Count of bytes.
        len: u32,
    },
    /// Read up to one chunk for a third-party copy. If `offset` is in a hole, return the hole's length
    /// instead.
    ReadForCopy {
        /// First byte.
        offset: u64,
        /// Count of bytes, a multiple of `granule`.
        len: u64,
        /// The length of the returned data or hole is a multiple of this many bytes. It is a power of two, no
        /// larger than the chunk size.
        granule: u32,
    },
    /// Write the buffers of `data` consecutively at `offset`.
    Write {
        /// First byte.
        offset: u64,
        /// The data, as consecutive buffers.
        data: Vec<Bytes>,
        /// Complete only once the data is on stable storage (FUA).
        force_unit_access: bool,
    },
    /// Read, and optionally compare with the initiator's data (VERIFY).
    Verify {
        /// First byte.
        offset: u64,
        /// Count of bytes.
        len: u64,
        /// Bytes to compare with; `None` checks only that the medium can be read. When shorter than `len` it
        /// repeats (BYTCHK 11b: one block against many).
        compare: Option<Vec<Bytes>>,
    },
    /// Repeat the one-block `pattern` over `len` bytes (WRITE SAME).
    WriteSame {
        /// First byte.
        offset: u64,
        /// Count of bytes, a multiple of the pattern's length.
        len: u64,
        /// One block.
        pattern: Bytes,
        /// The blocks may be deallocated when the pattern is all zero.
        unmap: bool,
    },
    /// Deallocate ranges, if the medium supports it (UNMAP).
    Unmap {
        /// First byte and count of bytes of each range.
        ranges: Vec<(u64, u64)>,
    },
    /// Write, flush and read back, with no other write in between (WRITE AND VERIFY).
    WriteAndVerify {
        /// First byte.
        offset: u64,
        /// The data, as consecutive buffers.
        data: Vec<Bytes>,
        /// Whether to compare the data read back with `data`.
        compare: bool,
    },
    /// Atomically compare and, on a match, write (COMPARE AND WRITE).
    CompareAndWrite {
        /// First byte.
        offset: u64,
        /// The expected contents, as consecutive buffers.
        expected: Vec<Bytes>,
        /// The new contents, of the same length.
        write: Vec<Bytes>,
        /// Complete only once the data is on stable storage (FUA).
        force_unit_access: bool,
    },
    /// Atomically OR `data` into the current contents (ORWRITE).
    OrWrite {
        /// First byte.
        offset: u64,
        /// The bits to set.
        data: Vec<Bytes>,
        /// Complete only once the data is on stable storage (FUA).
        force_unit_access: bool,
    },
    /// Bring a range into the host's cache (PRE-FETCH).
    Prefetch {
        /// First byte.
        offset: u64,
        /// Count of bytes.
        len: u64,
    },
    /// Report which extents of a range are allocated (GET LBA STATUS).
    BlockStatus {
        /// First byte.
        offset: u64,
        /// Count of bytes.
        len: u64,
        /// Maximum number of extents to report; at least one.
        parts: usize,
    },
    /// Durably replace the saved parameters.
    Save(Box<SavedParameters>),
    /// Flush all acknowledged writes to stable storage (SYNCHRONIZE CACHE).
    Flush,
}

impl MediaOp {
    /// Whether the operation can modify the medium. A fence or an abort must wait for such operations.
    #[must_use]
    pub const fn changes_medium(&self) -> bool {
        matches!(
            self,
            Self::Write { .. }
                | Self::WriteSame { .. }
                | Self::Unmap { .. }
                | Self::WriteAndVerify { .. }
                | Self::CompareAndWrite { .. }
                | Self::OrWrite { .. }
                // Saving parameters does not modify the medium, but an abort must still wait for it.
                | Self::Save(_)
        )
    }

    /// Whether the operation changes data, and may complete before that is durable.
    #[doc(hidden)]
    #[must_use]
    pub const fn is_cached_write(&self) -> bool {
        match self {
            Self::Write { force_unit_access, .. }
            | Self::CompareAndWrite { force_unit_access, .. }
            | Self::OrWrite { force_unit_access, .. } => !*force_unit_access,
            Self::WriteSame { .. } | Self::Unmap { .. } => true,
            _ => false,
        }
    }

    /// The smallest range that covers all bytes that the operation may modify; empty if it modifies none.
    #[must_use]
    pub fn touches(&self) -> Range<u64> {
        let sized = |offset: &u64, len: u64| *offset..offset.saturating_add(len);
        match self {
            Self::Write { offset, data, .. }
            | Self::WriteAndVerify { offset, data, .. }
            | Self::CompareAndWrite { offset, write: data, .. }
            | Self::OrWrite { offset, data, .. } => sized(offset, total_len(data)),
            Self::WriteSame { offset, len, .. } => sized(offset, *len),
            Self::Unmap { ranges } => {
                let start = ranges.iter().map(|(offset, _)| *offset).min().unwrap_or(0);
                start..ranges.iter().map(|(offset, len)| offset.saturating_add(*len)).max().unwrap_or(0)
            }
            Self::Read { .. }
            | Self::ReadForCopy { .. }
            | Self::Verify { .. }
            | Self::Prefetch { .. }
            | Self::BlockStatus { .. }
            | Self::Save(_)
            | Self::Flush => 0..0,
        }
    }
}

/// The result of a [`MediaOp`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MediaReply {
    /// Success without data.
    Done,
    /// The data that a [`MediaOp::Read`] or [`MediaOp::ReadForCopy`] read. `ReadForCopy` may return only the
    /// first part of its range.
    Data(Bytes),
    /// The data of a [`MediaOp::Read`] was already sent to the initiator, together with the status.
    Sent,
    /// The range of a [`MediaOp::ReadForCopy`] starts with a hole of this many bytes, which reads as zeros.
    Hole(u64),
    /// Consecutive extents for a [`MediaOp::BlockStatus`]: the length in bytes, and whether it is allocated.
    Status(Vec<(u64, bool)>),
    /// A [`MediaOp::Verify`] found the first difference this many bytes into the range.
    Miscompare {
        /// Bytes from the start of the range to the first difference.
        at: u64,
    },
    /// The operation was cancelled: it never started (see
    /// [`LogicalUnit::may_begin`](super::LogicalUnit::may_begin)), or its command was aborted midway.
    GivenUp,
}

/// The cause of a failed [`MediaOp`], which determines the sense data that the initiator gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MediaFailure {
    /// The host could not read.
    Read,
    /// The host could not write or sync, or an earlier failure makes writing unsafe.
    Write,
    /// The host is out of space. Reads and writes to allocated blocks still work.
    NoSpace,
    /// The medium is read-only.
    ReadOnly,
    /// The image's metadata is corrupt.
    Damaged,
    /// Persistent state could not be saved.
    Save,
    /// This process no longer serves the LUN. No I/O was done.
    NotServed(AccessState),
}

impl From<MediaFailure> for Sense {
    /// Maps an I/O failure to sense data (SBC-3 §4.18.1, and §4.7.3.6 for a lack of space).
    fn from(failure: MediaFailure) -> Self {
        let (key, asc) = match failure {
            MediaFailure::NotServed(access) => {
                let again = Self::new(SenseKey::NotReady, Asc::NOT_READY_CAUSE_NOT_REPORTABLE);
                // Report the port's access state. If the port is active again, return a generic NOT READY,
                // which the initiator may retry at once.
                return access.refusal().unwrap_or(again);
            }
            MediaFailure::Read => (SenseKey::MediumError, Asc::UNRECOVERED_READ_ERROR),
            MediaFailure::Write => (SenseKey::MediumError, Asc::WRITE_ERROR),
            MediaFailure::NoSpace => (SenseKey::DataProtect, Asc::SPACE_ALLOCATION_FAILED),
            MediaFailure::ReadOnly => (SenseKey::DataProtect, Asc::WRITE_PROTECTED),
            MediaFailure::Save => (SenseKey::HardwareError, Asc::INTERNAL_TARGET_FAILURE),
            MediaFailure::Damaged => (SenseKey::MediumError, Asc::MEDIUM_FORMAT_CORRUPTED),
        };
        Self::new(key, asc)
    }
}
