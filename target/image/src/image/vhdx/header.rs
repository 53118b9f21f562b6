//! The two file headers and their update protocol (MS-VHDX 2.2.2).
//!
//! An update writes and syncs the older copy with a larger sequence number, then does the same for the other.
//! At least one copy is therefore always valid.

use std::io;

use uuid::Uuid;

use super::le;
use crate::image::BlockFile;
use crate::image::provisional::{OPEN, after_close, is_closed, is_merging, is_provisional, provisional};

/// Length of a header in bytes.
pub(super) const HEADER_LEN: usize = 4096;
/// File offsets of the two headers.
pub(in crate::image) const HEADER_OFFSETS: [u64; 2] = [64 << 10, 128 << 10];
const VERSION: u16 = 1;

/// A header without its checksum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Header {
    /// The header with the larger number is the current one.
    pub(super) sequence: u64,
    /// Changes when anything in the file changes.
    pub(super) file_write: Uuid,
    /// Changes when the disk's visible content changes.
    pub(super) data_write: Uuid,
    /// The GUID that valid log entries carry; nil if there is nothing to replay.
    pub(super) log: Uuid,
    /// Log format version; only 0 is defined. Ignored if `log` is nil.
    pub(super) log_version: u16,
    /// Length of the log in bytes.
    pub(super) log_length: u32,
    /// File offset of the log.
    pub(super) log_offset: u64,
}

/// Why one copy of the header is not valid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum InvalidHeader {
    #[error("its signature is not \"head\"")]
    Signature,
    #[error("its checksum is {stored:08x}, computed {found:08x}")]
    Checksum { stored: u32, found: u32 },
    #[error("its version is {0}, only {VERSION} is supported")]
    Version(u16),
}

/// Why neither copy of the header can be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum NoHeader {
    #[error("both have the sequence number {0}, but they differ, so neither can be trusted")]
    Ambiguous(u64),
    #[error("neither is valid: first: {0}; second: {1}")]
    Invalid(InvalidHeader, InvalidHeader),
}

impl Header {
    /// Decodes a header, or returns why it is invalid.
    pub(super) fn decode(buf: &[u8; HEADER_LEN]) -> Result<Self, InvalidHeader> {
        if !buf.starts_with(b"head") {
            return Err(InvalidHeader::Signature);
        }
        let (stored, found) = (le::u32_at(buf, 4), checksum(buf));
        if stored != found {
            return Err(InvalidHeader::Checksum { stored, found });
        }
        let version = le::u16_at(buf, 66);
        if version != VERSION {
            return Err(InvalidHeader::Version(version));
        }
        Ok(Self {
            sequence: le::u64_at(buf, 8),
            file_write: le::guid_at(buf, 16),
            data_write: le::guid_at(buf, 32),
            log: le::guid_at(buf, 48),
            log_version: le::u16_at(buf, 64),
            log_length: le::u32_at(buf, 68),
            log_offset: le::u64_at(buf, 72),
        })
    }

    /// Encodes the header, with its checksum.
    pub(super) fn encode(&self) -> [u8; HEADER_LEN] {
        let mut buf = [0; HEADER_LEN];
        le::put(&mut buf, 0, b"head");
        le::put(&mut buf, 8, &self.sequence.to_le_bytes());
        le::put(&mut buf, 16, &self.file_write.to_bytes_le());
        le::put(&mut buf, 32, &self.data_write.to_bytes_le());
        le::put(&mut buf, 48, &self.log.to_bytes_le());
        le::put(&mut buf, 64, &self.log_version.to_le_bytes());
        le::put(&mut buf, 66, &VERSION.to_le_bytes());
        le::put(&mut buf, 68, &self.log_length.to_le_bytes());
        le::put(&mut buf, 72, &self.log_offset.to_le_bytes());
        let sum = checksum(&buf);
        le::put(&mut buf, 4, &sum.to_le_bytes());
        buf
    }
}

/// CRC-32C over `buf` with the four bytes at 4 taken as zero (MS-VHDX 2.2.2, 2.2.3.1, 2.3.1.1).
pub(super) fn checksum(buf: &[u8]) -> u32 {
    let (start, rest) = buf.split_at(buf.len().min(8));
    let mut start = start.to_vec();
    le::put(&mut start, 4, &[0; 4]);
    crc32c::crc32c_append(crc32c::crc32c(&start), rest)
}

/// The current header, and the state of the other copy.
#[derive(Clone, Debug)]
pub(super) struct Headers {
    current: Header,
    /// Index of the current header in [`HEADER_OFFSETS`].
    slot: usize,
    /// Why the other copy is invalid, if it is.
    other: Option<InvalidHeader>,
    /// The data write GUID, if its writer did not close the file.
    unclosed: Option<Uuid>,
}

impl Headers {
    fn new(current: Header, slot: usize, other: Option<InvalidHeader>) -> Self {
        let id = current.data_write;
        // An active log indicates an unclean close, unless a compaction or merge started it.
        let is_left = !current.log.is_nil() && !is_closed(id) && !is_merging(id);
        let unclosed = (is_left || is_provisional(current.file_write)).then_some(id);
        Self { current, slot, other, unclosed }
    }

    /// Whether copies with other content may have the same data write GUID.
    pub(super) fn is_unclosed(&self) -> bool {
        is_provisional(self.current.data_write) || self.unclosed == Some(self.current.data_write)
    }

    /// Reads both copies. The outer error is an I/O error; the inner one explains why no header is usable.
    pub(super) fn read(file: &dyn BlockFile) -> io::Result<Result<Self, NoHeader>> {
        let [first, second] = HEADER_OFFSETS.map(|offset| {
            let mut buf = [0; HEADER_LEN];
            file.read_exact_at(&mut buf, offset).map(|()| Header::decode(&buf))
        });
        Ok(Self::choose(first?, second?))
    }

    fn choose(
        first: Result<Header, InvalidHeader>,
        second: Result<Header, InvalidHeader>,
    ) -> Result<Self, NoHeader> {
        match (first, second) {
            (Ok(a), Ok(b)) if a.sequence == b.sequence && a != b => Err(NoHeader::Ambiguous(a.sequence)),
            // Several programs write two identical headers; either can be used.
            (Ok(a), Ok(b)) if a.sequence >= b.sequence => Ok(Self::new(a, 0, None)),
            (Ok(_), Ok(b)) => Ok(Self::new(b, 1, None)),
            (Ok(a), Err(e)) => Ok(Self::new(a, 0, Some(e))),
            (Err(e), Ok(b)) => Ok(Self::new(b, 1, Some(e))),
            (Err(a), Err(b)) => Err(NoHeader::Invalid(a, b)),
        }
    }

    /// The valid header with the larger sequence number.
    pub(super) fn current(&self) -> &Header {
        &self.current
    }

    /// The number (1 or 2) of a header that is not valid, and why.
    pub(super) fn invalid(&self) -> Option<(usize, &InvalidHeader)> {
        self.other.as_ref().map(|reason| (2 - self.slot, reason))
    }

    /// Number of calls to [`Headers::update`] left before the sequence number overflows.
    pub(super) fn updates_left(&self) -> u64 {
        (u64::MAX - self.current.sequence) / 2
    }

    /// Applies `change` to the current header and writes it to both copies in turn, syncing after each
    /// (MS-VHDX 2.2.2.1).
    ///
    /// # Errors
    /// Fails on an I/O error, or with `InvalidData` if the sequence number is exhausted. One copy may already
    /// be updated.
    pub(super) fn update(&mut self, file: &dyn BlockFile, change: impl Fn(&mut Header)) -> io::Result<()> {
        for _ in 0..2 {
            let mut next = self.current.clone();
            change(&mut next);
            // Recovery removes the log but keeps the identity, so the file write GUID carries the mark.
            if self.unclosed == Some(next.data_write) {
                next.file_write = provisional(next.file_write, OPEN);
            } else if is_provisional(next.file_write) {
                next.file_write = after_close(next.file_write);
            }
            next.sequence = next.sequence.checked_add(1).ok_or_else(|| {
                io::Error::new(io::ErrorKind::InvalidData, "the header's sequence number is exhausted")
            })?;
            let slot = 1 - self.slot;
            let offset = HEADER_OFFSETS.get(slot).copied().unwrap_or_default();
            file.write_all_at(&next.encode(), offset)?;
            file.sync_data()?;
            *self = Self { current: next, slot, other: None, unclosed: self.unclosed };
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::MemoryFile;

    fn header(sequence: u64) -> Header {
        Header {
            sequence,
            file_write: Uuid::from_u128(1),
            data_write: Uuid::from_u128(2),
            log: Uuid::nil(),
            log_version: 0,
            log_length: 1 << 20,
            log_offset: 1 << 20,
        }
    }

    fn file(first: &[u8], second: &[u8]) -> MemoryFile {
        let file = MemoryFile::with_len(1 << 20);
        file.write_all_at(first, HEADER_OFFSETS[0]).unwrap();
        file.write_all_at(second, HEADER_OFFSETS[1]).unwrap();
        file
    }

    fn read(file: &MemoryFile) -> Result<Headers, NoHeader> {
        Headers::read(file).unwrap()
    }

    #[test]
    fn header_round_trips() {
        let header = Header { log: Uuid::from_u128(77), log_version: 3, ..header(u64::MAX) };
        assert_eq!(Header::decode(&header.encode()), Ok(header));
    }

    #[test]
    fn header_with_larger_sequence_number_is_current() {
        assert_eq!(read(&file(&header(8).encode(), &header(9).encode())).unwrap().current().sequence, 9);
        assert_eq!(read(&file(&header(10).encode(), &header(9).encode())).unwrap().current().sequence, 10);
    }

    #[test]
    fn differing_headers_with_same_sequence_number_are_refused() {
        let mut other = header(5);
        assert_eq!(read(&file(&header(5).encode(), &other.encode())).unwrap().slot, 0);
        other.log = Uuid::from_u128(3);
        assert!(
            read(&file(&header(5).encode(), &other.encode()))
                .unwrap_err()
                .to_string()
                .contains("sequence number 5")
        );
    }

    #[test]
    fn one_valid_header_suffices() {
        let mut bad = header(9).encode();
        bad[100] ^= 1;
        let headers = read(&file(&header(5).encode(), &bad)).unwrap();
        assert_eq!(headers.current().sequence, 5);
        assert_eq!(headers.invalid().unwrap().0, 2);
        assert!(read(&file(&[0; 4096], &bad)).unwrap_err().to_string().contains("checksum"));
    }

    #[test]
    fn update_writes_older_copy_first() {
        let file = file(&header(5).encode(), &header(6).encode());
        let mut headers = read(&file).unwrap();
        headers.update(&file, |h| h.log = Uuid::from_u128(9)).unwrap();
        let mut buf = [0; HEADER_LEN];
        file.read_exact_at(&mut buf, HEADER_OFFSETS[0]).unwrap();
        assert_eq!(Header::decode(&buf).unwrap().sequence, 7);
        file.read_exact_at(&mut buf, HEADER_OFFSETS[1]).unwrap();
        assert_eq!(Header::decode(&buf).unwrap().sequence, 8);
        assert_eq!(headers.current().log, Uuid::from_u128(9));
    }

    #[test]
    fn sequence_overflow_is_an_error() {
        let file = file(&header(u64::MAX).encode(), &header(6).encode());
        let mut headers = read(&file).unwrap();
        assert_eq!(headers.update(&file, |_| ()).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
