//! The stored form of the fingerprint by which a child recognises its parent's content.
//!
//! It lies in the padding after the text of a parent locator, which no program reads or reuses. Releases up to
//! 0.1.3 put it after the parent's name in the header, where `vhd-util` and DiscUtils reject it.
//!
//! ```text
//! big-endian:  0 u64 portable stamp   8 u64 local stamp   16 u64 checksum
//!             24 "lks1", or "lks0" while the checksum is pending; otherwise bytes 0 to 23 are unused
//!             28 u32 CRC-32C of the parent's unique ID
//!             32 u32 CRC-32C of the samples, which releases up to 0.1.3 precede with its write ID
//!             36 u64 file length
//! ```

use uuid::Uuid;

use super::bytes::{be32, be64, field, put};

pub(super) const FINGERPRINT_LEN: usize = 44;
const COMPLETE: [u8; 4] = *b"lks1";
const PENDING: [u8; 4] = *b"lks0";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fingerprint {
    /// The unique ID of the disk that it was taken of.
    pub(super) parent: Uuid,
    pub(super) samples: u32,
    pub(super) file_len: u64,
    pub(super) content: Option<Content>,
}

/// The parent's checksum, and the stamp that the parent had when it was recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Content {
    pub(super) stamp: Stamp,
    pub(super) checksum: Option<u64>,
}

/// Hashes of the metadata that changes when a disk's content does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Stamp {
    /// Covers the footer, the file's length and modification time, and the parent. Survives `cp -a`.
    pub(super) portable: u64,
    /// Also covers the inode, because a copy that overlapped a write has the time from before that write.
    pub(super) local: u64,
}

impl Fingerprint {
    /// Returns `None` unless `bytes` hold a fingerprint of the disk whose unique ID is `parent`.
    pub(super) fn decode(bytes: &[u8; FINGERPRINT_LEN], parent: Uuid) -> Option<Self> {
        let stamp = Stamp { portable: be64(bytes, 0), local: be64(bytes, 8) };
        let content = match field(bytes, 24) {
            COMPLETE => Some(Content { stamp, checksum: Some(be64(bytes, 16)) }),
            PENDING => Some(Content { stamp, checksum: None }),
            _ => None,
        };
        let fingerprint = Self { parent, samples: be32(bytes, 32), file_len: be64(bytes, 36), content };
        (be32(bytes, 28) == crc32c::crc32c(parent.as_bytes())).then_some(fingerprint)
    }

    pub(super) fn encode(&self) -> [u8; FINGERPRINT_LEN] {
        let mut bytes = [0; FINGERPRINT_LEN];
        if let Some(Content { stamp, checksum }) = self.content {
            put(
                &mut bytes,
                0,
                &[stamp.portable, stamp.local, checksum.unwrap_or(0)].map(u64::to_be_bytes).concat(),
            );
            put(&mut bytes, 24, if checksum.is_some() { &COMPLETE } else { &PENDING });
        }
        put(&mut bytes, 28, &crc32c::crc32c(self.parent.as_bytes()).to_be_bytes());
        put(&mut bytes, 32, &self.samples.to_be_bytes());
        put(&mut bytes, 36, &self.file_len.to_be_bytes());
        bytes
    }
}
