//! The footer: 512 bytes at the end of every VHD file, with a copy at the start of dynamic and differencing
//! ones.
//!
//! ```text
//!  0 cookie "conectix"    8 features        12 version 1.0      16 dynamic header offset (all ones: fixed)
//! 24 seconds since 2000  28 creator         32 creator version  36 creator's host
//! 40 original size       48 current size    56 geometry         60 type
//! 64 checksum            68 unique id       84 saved state      85 reserved, NOT zero in Windows 10's files
//! ```
//! The raw bytes are kept, so that rewriting a footer preserves whatever another program stored in it.

use uuid::{Uuid, Variant};

use super::bytes::{be16, be32, be64, checksum, field, put};
use super::geometry::Chs;
use crate::image::{Format, OpenError};

/// Length of a footer in bytes.
pub(super) const FOOTER_LEN: usize = 512;
/// The signature at the start of a footer.
const COOKIE: &[u8; 8] = b"conectix";
/// The creator application, version and host OS that we write. They are Hyper-V's, which makes every reader
/// use the current size field. For unknown creators, QEMU before version 10 (Debian 12 has 7.2) uses the CHS
/// geometry, which is up to a cylinder smaller, and would cut off the end of the disk.
const CREATOR: [u8; 12] = *b"win \0\x01\0\0Wi2k";
/// The creator applications for which every reader uses the current size field.
const EXACT_SIZE_CREATORS: [&[u8; 4]; 5] = [b"win ", b"qem2", b"d2v ", b"CTXS", b"tap\0"];

/// Offset of the journal tag in the last reserved bytes: a magic and a UUID. See [`Footer::tag`].
const TAG_AT: usize = 488;
/// Offset of the journal position (generation and record count), which is stored just before the journal tag.
const STAMP_AT: usize = TAG_AT - 16;
/// Offset of the [write ID](Footer::write_id), just before the journal position.
const WRITE_ID_AT: usize = STAMP_AT - 16;
const TAG_MAGIC: &[u8; 8] = b"lunkvhdj";

const CHECKSUM_AT: usize = 64;
const FIXED_OFFSET: u64 = u64::MAX;
/// 2000-01-01T00:00:00Z in seconds since 1970.
const EPOCH: u64 = 946_684_800;

/// The write ID of a disk into which its child is being merged. The child cannot verify such a parent, so the
/// footer's checksum is inverted to keep other programs from opening it.
pub(in crate::image) const MERGING: Uuid = Uuid::from_bytes(*b"LUNKEEP: MERGING");

fn footer_checksum(bytes: &[u8; FOOTER_LEN]) -> u32 {
    let sum = checksum(bytes, CHECKSUM_AT);
    if field(bytes, WRITE_ID_AT) == MERGING.into_bytes() { !sum } else { sum }
}

/// Converts Unix time to a VHD timestamp.
pub(super) fn seconds_since_2000(unix_time: u64) -> u32 {
    u32::try_from(unix_time.saturating_sub(EPOCH)).unwrap_or(u32::MAX)
}

/// The disk type recorded in a footer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Fixed,
    Dynamic,
    Differencing,
}

/// Why 512 bytes are not a footer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The cookie is missing.
    NoCookie,
    /// The checksum does not match.
    Checksum { stored: u32, computed: u32 },
}

/// A footer with a valid checksum. Its fields may still be invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Footer {
    bytes: [u8; FOOTER_LEN],
}

impl Footer {
    /// Parses `bytes`, checking the cookie and the checksum.
    pub(super) fn parse(bytes: [u8; FOOTER_LEN]) -> Result<Self, Fault> {
        if !bytes.starts_with(COOKIE) {
            return Err(Fault::NoCookie);
        }
        let (stored, computed) = (be32(&bytes, CHECKSUM_AT), footer_checksum(&bytes));
        if stored == computed { Ok(Self { bytes }) } else { Err(Fault::Checksum { stored, computed }) }
    }

    fn sealed(mut bytes: [u8; FOOTER_LEN]) -> Self {
        let sum = footer_checksum(&bytes);
        put(&mut bytes, CHECKSUM_AT, &sum.to_be_bytes());
        Self { bytes }
    }

    /// A footer for a new file.
    pub(super) fn new(kind: Kind, size: u64, id: Uuid, unix_time: u64) -> Self {
        let mut bytes = [0; FOOTER_LEN];
        let (code, data_offset): (u32, u64) = match kind {
            Kind::Fixed => (2, FIXED_OFFSET),
            Kind::Dynamic => (3, 512),
            Kind::Differencing => (4, 512),
        };
        let seconds = seconds_since_2000(unix_time);
        put(&mut bytes, 0, COOKIE);
        put(&mut bytes, 8, &2u32.to_be_bytes());
        put(&mut bytes, 12, &0x0001_0000u32.to_be_bytes());
        put(&mut bytes, 16, &data_offset.to_be_bytes());
        put(&mut bytes, 24, &seconds.to_be_bytes());
        put(&mut bytes, 28, &CREATOR);
        put(&mut bytes, 40, &size.to_be_bytes());
        put(&mut bytes, 48, &size.to_be_bytes());
        put(&mut bytes, 56, &Chs::for_size(size).to_bytes());
        put(&mut bytes, 60, &code.to_be_bytes());
        put(&mut bytes, 68, id.as_bytes());
        Self::sealed(bytes)
    }

    /// The bytes, as they were read.
    pub(super) fn bytes(&self) -> &[u8; FOOTER_LEN] {
        &self.bytes
    }

    /// The creation time as a VHD timestamp.
    pub(super) fn created(&self) -> u32 {
        be32(&self.bytes, 24)
    }

    /// Returns a copy with the dynamic header at `offset`.
    pub(super) fn with_data_offset(&self, offset: u64) -> Self {
        let mut bytes = self.bytes;
        put(&mut bytes, 16, &offset.to_be_bytes());
        Self::sealed(bytes)
    }

    /// The random tag that links the image to its current sidecar journal. Only the footer copy at offset 0
    /// is tagged.
    pub(super) fn tag(&self) -> Option<Uuid> {
        Uuid::from_slice(self.bytes.get(TAG_AT..)?.strip_prefix(TAG_MAGIC)?).ok()
    }

    /// Returns a copy of the footer with the journal tag replaced or removed.
    pub(super) fn with_tag(&self, tag: Option<Uuid>) -> Self {
        let mut bytes = self.bytes;
        match tag {
            Some(tag) => put(&mut bytes, TAG_AT, &[&TAG_MAGIC[..], tag.as_bytes()].concat()),
            None if self.tag().is_some() => put(&mut bytes, STAMP_AT, &[0; FOOTER_LEN - STAMP_AT]),
            None => {}
        }
        Self::sealed(bytes)
    }

    /// Returns the journal position (generation and record count) up to which the image contains the payload.
    /// Releases up to 0.1.1 wrote the journal tag without a position.
    pub(super) fn stamp(&self) -> Option<(u64, u64)> {
        self.tag()?;
        Some((be64(&self.bytes, STAMP_AT), be64(&self.bytes, STAMP_AT + 8).checked_sub(1)?))
    }

    pub(super) fn with_stamp(&self, tag: Uuid, (generation, records): (u64, u64)) -> Self {
        let mut bytes = self.bytes;
        put(&mut bytes, STAMP_AT, &[generation.to_be_bytes(), (records + 1).to_be_bytes()].concat());
        Self { bytes }.with_tag(Some(tag))
    }

    /// The bytes in which a footer may hold a [write ID](super::write_id).
    pub(super) fn write_id(&self) -> Uuid {
        Uuid::from_bytes(field(&self.bytes, WRITE_ID_AT))
    }

    /// Whether those bytes are Lunkeep's, rather than zeros or what Windows 10 leaves there.
    pub(super) fn has_write_id(&self) -> bool {
        let id = self.write_id();
        id == MERGING || id.get_variant() == Variant::RFC4122 && matches!(id.get_version_num(), 4 | 7)
    }

    /// Whether the reserved bytes hold anything of Lunkeep's that no merge needs.
    pub(super) fn has_obsolete_marks(&self) -> bool {
        self.write_id() != MERGING && *self != self.without_marks()
    }

    /// Returns a copy without anything that Lunkeep has stored in the reserved bytes.
    pub(super) fn without_marks(&self) -> Self {
        let footer = self.with_tag(None);
        if self.has_write_id() { footer.with_write_id(Uuid::nil()) } else { footer }
    }

    pub(super) fn with_write_id(&self, id: Uuid) -> Self {
        self.with_id_at(WRITE_ID_AT, id)
    }

    /// Returns a copy with the unique ID `id`.
    pub(super) fn with_unique_id(&self, id: Uuid) -> Self {
        self.with_id_at(68, id)
    }

    fn with_id_at(&self, at: usize, id: Uuid) -> Self {
        let mut bytes = self.bytes;
        put(&mut bytes, at, id.as_bytes());
        Self::sealed(bytes)
    }

    /// Returns a copy with the current size and geometry set for `size` bytes. The original size is kept.
    pub(super) fn with_size(&self, size: u64) -> Self {
        let mut bytes = self.bytes;
        put(&mut bytes, 48, &size.to_be_bytes());
        put(&mut bytes, 56, &Chs::for_size(size).to_bytes());
        // For other creators, some readers take the size from the CHS geometry, which cannot express every size.
        if !EXACT_SIZE_CREATORS.contains(&&self.creator_id()) {
            put(&mut bytes, 28, &CREATOR);
        }
        Self::sealed(bytes)
    }

    /// Returns the disk type, or an error if the version or type is unknown.
    pub(super) fn kind(&self) -> Result<Kind, OpenError> {
        let major = be16(&self.bytes, 12);
        if major != 1 {
            return Err(OpenError::unsupported(
                Format::Vhd,
                "footer version",
                format!("{major}.{}; only 1.x is supported", be16(&self.bytes, 14)),
            ));
        }
        match be32(&self.bytes, 60) {
            2 => Ok(Kind::Fixed),
            3 => Ok(Kind::Dynamic),
            4 => Ok(Kind::Differencing),
            other => Err(OpenError::damaged(
                Format::Vhd,
                "footer disk type",
                format!("{other}; it must be 2 (fixed), 3 (dynamic) or 4 (differencing)"),
            )),
        }
    }

    /// File offset of the dynamic header.
    pub(super) fn data_offset(&self) -> u64 {
        be64(&self.bytes, 16)
    }

    /// The creator application and its version, for display.
    pub(super) fn creator(&self) -> String {
        let name: [u8; 4] = self.creator_id();
        let name: String = name
            .iter()
            .filter(|b| **b != 0)
            .map(|b| if b.is_ascii_graphic() || *b == b' ' { char::from(*b) } else { '?' })
            .collect();
        format!("{} {}.{}", name.trim_end(), be16(&self.bytes, 32), be16(&self.bytes, 34))
    }

    /// Whether Lunkeep has created or resized the disk.
    pub(super) fn is_ours(&self) -> bool {
        field(&self.bytes, 28) == CREATOR
    }

    /// The creator version, if Xen's blktap has created the disk.
    pub(super) fn blktap_version(&self) -> Option<u32> {
        self.creator_id().starts_with(b"tap").then(|| be32(&self.bytes, 32))
    }

    fn creator_id(&self) -> [u8; 4] {
        field(&self.bytes, 28)
    }

    /// The current size field.
    pub(super) fn current_size(&self) -> u64 {
        be64(&self.bytes, 48)
    }

    /// The geometry that the file records.
    pub(super) fn chs(&self) -> Chs {
        Chs::from_bytes(field(&self.bytes, 56))
    }

    /// The size of the disk in bytes.
    ///
    /// Virtual PC uses the size that the geometry addresses, unless the geometry is the maximum. All other
    /// creators use the current size field, even if the geometry is smaller: the remainder holds the backup
    /// partition table.
    pub(super) fn disk_size(&self) -> u64 {
        let (current, chs) = (self.current_size(), self.chs());
        if &self.creator_id() == b"vpc " && !chs.is_maximum() && chs.bytes() != 0 {
            current.min(chs.bytes())
        } else {
            current
        }
    }

    /// The disk's identity.
    pub(super) fn unique_id(&self) -> Uuid {
        Uuid::from_bytes(field(&self.bytes, 68))
    }

    /// Whether the disk belongs to a suspended virtual machine, which writes would corrupt.
    pub(super) fn has_saved_state(&self) -> bool {
        self.bytes.get(84).is_some_and(|b| *b == 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(edit: impl FnOnce(&mut [u8; FOOTER_LEN])) -> Footer {
        let mut bytes = *Footer::new(Kind::Dynamic, 10 << 30, Uuid::nil(), EPOCH + 7).bytes();
        edit(&mut bytes);
        let sum = checksum(&bytes, CHECKSUM_AT);
        put(&mut bytes, CHECKSUM_AT, &sum.to_be_bytes());
        Footer::parse(bytes).unwrap()
    }

    #[test]
    fn checksum_detects_any_changed_byte() {
        let good = *Footer::new(Kind::Fixed, 1 << 20, Uuid::from_u128(7), EPOCH).bytes();
        Footer::parse(good).unwrap();
        for at in 0..FOOTER_LEN {
            let mut bad = good;
            bad[at] ^= 0x40;
            assert!(Footer::parse(bad).is_err(), "byte {at}");
        }
    }

    #[test]
    fn nonzero_reserved_bytes_are_preserved() {
        let footer = with(|b| b[200] = 0x55);
        assert_eq!(footer.bytes()[200], 0x55);
        assert_eq!(be32(footer.bytes(), 24), 7);
    }

    #[test]
    fn disk_size_comes_from_chs_only_for_virtual_pc_images() {
        let chs = Chs { cylinders: 100, heads: 16, sectors: 63 };
        for (creator, chs, expected) in [
            (b"vpc ", chs, chs.bytes()),
            (b"vpc ", Chs::MAXIMUM, 10 << 30),
            (b"vpc ", Chs { cylinders: 0, heads: 0, sectors: 0 }, 10 << 30),
            (b"win ", chs, 10 << 30),
            (b"qemu", chs, 10 << 30),
            (b"dutl", chs, 10 << 30),
        ] {
            let footer = with(|b| {
                put(b, 28, creator);
                put(b, 56, &chs.to_bytes());
            });
            assert_eq!(footer.disk_size(), expected, "{} {chs:?}", footer.creator());
        }
    }

    #[test]
    fn unknown_version_or_type_is_refused() {
        assert!(with(|b| put(b, 12, &[0, 2])).kind().unwrap_err().to_string().contains("version"));
        for code in [0u32, 1, 5, 6, u32::MAX] {
            assert!(with(|b| put(b, 60, &code.to_be_bytes())).kind().is_err(), "{code}");
        }
    }
}
