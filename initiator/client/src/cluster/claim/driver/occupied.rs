//! Detects whether a LUN's last MiB is in use.
//!
//! Zeroes in the last MiB do not show that it is unused, since they may be a file system's free space. The
//! size is therefore read from the format at the start of the LUN. Formats that record no size (LUKS, ZFS)
//! count as unknown.

use std::ops::Range;

use bytes::Bytes;
use lunkeep_common::compare::is_zero;

use crate::cluster::claim::{ClaimRecord, LastMib, Layout, RecordError};
use crate::cluster::lock::{Bucket, BucketError};

/// Bytes to read from the start of the LUN. Covers all known superblocks, including that of Btrfs at 64 KiB.
const HEAD_LEN: u64 = 128 << 10;

/// Whether `block` is a claim record, even a damaged one.
fn is_record(block: &[u8]) -> bool {
    !matches!(ClaimRecord::decode(block), Ok(None) | Err(RecordError::Foreign))
}

/// Examines the last MiB, and returns its first block too. `read` reads a range of blocks.
pub(super) async fn examine<E, F>(
    layout: Layout,
    read: impl Fn(Range<u64>) -> F,
) -> Result<(LastMib, Bytes), E>
where
    F: Future<Output = Result<Bytes, E>>,
{
    let ((locks, count), block_len) = (layout.locks(), u64::from(layout.block_len()));
    let bytes = read(0..layout.data_blocks().min(HEAD_LEN / block_len)).await?;
    let head = Head { bytes, block_len, size: (locks + count) * block_len };
    let covered = head.reaches_beyond(layout.data_blocks() * block_len);
    let mut found = LastMib {
        content_fits: covered.is_none() && head.is_blank_or_known(),
        occupant: covered.map(|what| format!("{what} reaches into it")),
        ..LastMib::default()
    };

    let record = read(layout.record()..locks).await?;
    found.has_metadata = is_record(&record);
    if found.has_metadata || found.occupant.is_some() {
        return Ok((found, record));
    }
    let rest = read(locks..locks + count).await?;
    for (block, lba) in
        std::iter::once(&record[..]).chain(rest.chunks(record.len().max(1))).zip(layout.record()..)
    {
        match Bucket::decode(block) {
            Err(BucketError::Foreign) => {
                found.occupant.get_or_insert_with(|| format!("block {lba} holds other data"));
            }
            bucket => found.has_metadata |= bucket != Ok(Bucket::default()),
        }
    }
    Ok((found, record))
}

/// The first bytes of a LUN.
struct Head {
    bytes: Bytes,
    block_len: u64,
    /// The LUN's size in bytes.
    size: u64,
}

/// A format's name, and a parser that returns the byte offset of its end, or `None` for another format.
type Format = (&'static str, fn(&Head) -> Option<u64>);

const FORMATS: [Format; 10] = [
    ("a GUID partition table", Head::gpt),
    ("a partition", Head::mbr),
    ("an ext2, ext3 or ext4 file system", Head::ext),
    ("an XFS file system", Head::xfs),
    ("a Btrfs file system", Head::btrfs),
    ("an NTFS file system", Head::ntfs),
    ("an exFAT file system", Head::exfat),
    ("a FAT file system", Head::fat),
    ("a physical volume of LVM", Head::lvm),
    ("a member of a Linux RAID", Head::raid),
];

impl Head {
    /// The name of a format that extends beyond byte `end`, if any.
    fn reaches_beyond(&self, end: u64) -> Option<&'static str> {
        let beyond = |(_, of): &&Format| of(self).is_some_and(|its_end| its_end > end);
        FORMATS.iter().find(beyond).map(|(name, _)| *name)
    }

    fn is_blank_or_known(&self) -> bool {
        is_zero(&self.bytes) || FORMATS.iter().any(|(_, end)| end(self).is_some())
    }

    fn has(&self, at: usize, magic: &[u8]) -> bool {
        self.bytes.get(at..).is_some_and(|rest| rest.starts_with(magic))
    }

    /// A little-endian integer of `len` bytes.
    fn little(&self, at: usize, len: usize) -> Option<u64> {
        let bytes = self.bytes.get(at..at.checked_add(len)?)?;
        Some(bytes.iter().rev().fold(0, |sum, &byte| sum << 8 | u64::from(byte)))
    }

    /// A big-endian integer of `len` bytes.
    fn big(&self, at: usize, len: usize) -> Option<u64> {
        let bytes = self.bytes.get(at..at.checked_add(len)?)?;
        Some(bytes.iter().fold(0, |sum, &byte| sum << 8 | u64::from(byte)))
    }

    /// 2 to the power of the byte at `at`.
    fn power(&self, at: usize) -> Option<u64> {
        1_u64.checked_shl(u32::try_from(self.little(at, 1)?).ok()?)
    }

    /// The end of a GPT disk, including the backup table in its last blocks (UEFI 2.10 §5.3.2: AlternateLBA,
    /// LastUsableLBA).
    fn gpt(&self) -> Option<u64> {
        let at = usize::try_from(self.block_len).ok().filter(|&at| self.has(at, b"EFI PART"))?;
        let last = self.little(at + 32, 8)?.max(self.little(at + 48, 8)?);
        Some(last.saturating_add(1).saturating_mul(self.block_len))
    }

    /// The end of an MBR's last partition. Ignores a file system's boot sector, which has the same signature
    /// but holds boot code in place of the partition table.
    fn mbr(&self) -> Option<u64> {
        let file_system = [Self::ntfs, Self::exfat, Self::fat].iter().any(|of| of(self).is_some());
        if file_system || !self.has(510, &[0x55, 0xaa]) {
            return None;
        }
        let mut last = None;
        for at in (446..510).step_by(16) {
            let (active, kind) = (self.little(at, 1)?, self.little(at + 4, 1)?);
            if active & 0x7f != 0 {
                return None;
            }
            // Skip unused entries and the GPT protective entry (0xee). The GPT header gives a more precise
            // end.
            if ![0, 0xee].contains(&kind) {
                last = last.max(Some(self.little(at + 8, 4)? + self.little(at + 12, 4)?));
            }
        }
        let sectors = last?;
        // QEMU guests may use 512-byte sectors on a LUN with larger blocks. Assume so if the partition would
        // not fit otherwise.
        let sector_len = if sectors * self.block_len > self.size { 512 } else { self.block_len };
        Some(sectors * sector_len)
    }

    fn ext(&self) -> Option<u64> {
        const SUPERBLOCK: usize = 1024;
        let at = |offset, len| self.little(SUPERBLOCK + offset, len);
        if at(0x38, 2)? != 0xef53 {
            return None;
        }
        // INCOMPAT_64BIT
        let high = if at(0x60, 4)? & 0x80 == 0 { 0 } else { at(0x150, 4)? };
        Some((high << 32 | at(4, 4)?).saturating_mul(1024).saturating_mul(self.power(SUPERBLOCK + 0x18)?))
    }

    fn xfs(&self) -> Option<u64> {
        self.has(0, b"XFSB").then(|| Some(self.big(4, 4)?.saturating_mul(self.big(8, 8)?)))?
    }

    fn btrfs(&self) -> Option<u64> {
        const SUPERBLOCK: usize = 64 << 10;
        // Read the size of this device, not of the file system, which may span several devices.
        self.has(SUPERBLOCK + 0x40, b"_BHRfS_M").then(|| self.little(SUPERBLOCK + 0xd1, 8))?
    }

    /// The end of an NTFS volume, including the backup boot sector after its last sector.
    fn ntfs(&self) -> Option<u64> {
        let sectors = self.has(3, b"NTFS    ").then(|| self.little(0x28, 8))??;
        Some(sectors.saturating_add(1).saturating_mul(self.little(11, 2)?))
    }

    fn exfat(&self) -> Option<u64> {
        self.has(3, b"EXFAT   ").then(|| Some(self.little(72, 8)?.saturating_mul(self.power(108)?)))?
    }

    fn fat(&self) -> Option<u64> {
        if !self.has(54, b"FAT1") && !self.has(82, b"FAT32") {
            return None;
        }
        let sectors = match self.little(19, 2)? {
            0 => self.little(32, 4)?,
            few => few,
        };
        Some(sectors * self.little(11, 2)?)
    }

    /// The end of an LVM physical volume, read from the label in one of its first four sectors.
    fn lvm(&self) -> Option<u64> {
        let label = |at: &usize| self.has(*at, b"LABELONE") && self.has(at + 24, b"LVM2 001");
        self.little((0..2048).step_by(512).find(label)? + 64, 8)
    }

    /// The end of an md RAID member with superblock version 1.1 or 1.2. Other versions store the superblock
    /// at the end of the device.
    fn raid(&self) -> Option<u64> {
        let superblock = |at: &usize| self.little(*at, 8) == Some(1 << 32 | 0xa92b_4efc);
        let at = [0, 4096].into_iter().find(superblock)?;
        Some(self.little(at + 128, 8)?.saturating_add(self.little(at + 136, 8)?).saturating_mul(512))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Byte offsets and contents of a format's header fields.
    type Fields = Vec<(usize, Vec<u8>)>;

    fn number(at: usize, value: u64, len: usize) -> (usize, Vec<u8>) {
        (at, value.to_le_bytes()[..len].to_vec())
    }

    /// A header of each known format, ending at `end`, which must be a multiple of 8192.
    fn examples(end: u64) -> Vec<(&'static str, Fields)> {
        let (text, sectors) = (|at: usize, text: &str| (at, text.as_bytes().to_vec()), end / 512);
        let partition = vec![number(450, 0x83, 1), number(454, 8, 4), number(458, sectors - 8, 4)];
        // Boot code that, read as an MBR entry, looks like a partition of 2 TiB.
        let code = [number(450, 0x83, 1), number(458, 0xffff_ffff, 4)];
        let boot = [vec![number(11, 512, 2), (510, vec![0x55, 0xaa])], code.into()].concat();
        let with = |more: Fields| [boot.clone(), more].concat();
        vec![
            ("a GUID partition table", vec![text(512, "EFI PART"), number(544, sectors - 1, 8)]),
            ("a partition", [partition, vec![(510, vec![0x55, 0xaa])]].concat()),
            (
                "an ext2, ext3 or ext4 file system",
                vec![number(1080, 0xef53, 2), number(1048, 2, 4), number(1028, end / 4096, 4)],
            ),
            (
                "an XFS file system",
                vec![
                    text(0, "XFSB"),
                    (4, 4096_u32.to_be_bytes().into()),
                    (8, (end / 4096).to_be_bytes().into()),
                ],
            ),
            ("a Btrfs file system", vec![text(0x10040, "_BHRfS_M"), number(0x100d1, end, 8)]),
            ("an NTFS file system", with(vec![text(3, "NTFS    "), number(0x28, sectors - 1, 8)])),
            (
                "an exFAT file system",
                with(vec![text(3, "EXFAT   "), number(72, sectors, 8), number(108, 9, 1)]),
            ),
            ("a FAT file system", with(vec![text(82, "FAT32   "), number(32, sectors, 4)])),
            (
                "a physical volume of LVM",
                vec![text(512, "LABELONE"), text(536, "LVM2 001"), number(576, end, 8)],
            ),
            (
                "a member of a Linux RAID",
                vec![
                    number(4096, 0xa92b_4efc, 4),
                    number(4100, 1, 4),
                    number(4224, 2048, 8),
                    number(4232, sectors - 2048, 8),
                ],
            ),
        ]
    }

    fn found(fields: &Fields, end: u64) -> Option<&'static str> {
        let mut bytes = vec![0; 128 << 10];
        for (at, field) in fields {
            bytes[*at..at + field.len()].copy_from_slice(field);
        }
        Head { bytes: bytes.into(), block_len: 512, size: end + MIB }.reaches_beyond(end)
    }

    #[test]
    fn formats_extending_into_last_mib_are_detected() {
        let examples = examples(64 * MIB);
        assert_eq!(examples.len(), FORMATS.len());
        for (name, fields) in &examples {
            assert_eq!(found(fields, 64 * MIB), None, "{name}");
            assert_eq!(found(fields, 64 * MIB - 1), Some(*name));
        }
        assert_eq!(found(&Vec::new(), 0), None);
    }

    async fn examined(blocks: &[(usize, &[u8])]) -> (bool, bool, Option<String>) {
        let mut disk = vec![0; 4096 * 512];
        for (block, data) in blocks {
            disk[block * 512..][..data.len()].copy_from_slice(data);
        }
        let at = |block: u64| usize::try_from(block * 512).unwrap();
        let read = |blocks: Range<u64>| {
            std::future::ready(Ok::<_, ()>(Bytes::copy_from_slice(&disk[at(blocks.start)..at(blocks.end)])))
        };
        let (found, _) = examine(Layout::new(4096, 512).unwrap(), read).await.unwrap();
        (found.content_fits, found.has_metadata, found.occupant)
    }

    #[tokio::test]
    async fn claim_metadata_in_last_mib_is_distinguished_from_user_data() {
        let locks = Bucket { version: 1, entries: Vec::new() }.encode(512).unwrap();
        let record = ClaimRecord { key: lunkeep_common::scsi::persistent::Key(1), epoch: 1 }.encode(512);
        assert_eq!(examined(&[]).await, (true, false, None));
        assert_eq!(examined(&[(2999, &locks)]).await, (true, true, None));
        assert_eq!(examined(&[(0, b"LUKS"), (2048, &record)]).await, (false, true, None));
        assert_eq!(
            examined(&[(3000, b"x")]).await,
            (true, false, Some("block 3000 holds other data".into()))
        );
        let gpt = [b"EFI PART".as_slice(), &[0; 24], &4095_u64.to_le_bytes()].concat();
        let covered = Some("a GUID partition table reaches into it".into());
        assert_eq!(examined(&[(1, &gpt), (2048, &record)]).await, (false, true, covered));
    }

    #[test]
    fn mbr_sector_size_is_inferred() {
        let reaches = |sector: u64, size: u64| {
            let mut bytes = vec![0; 4096];
            bytes[450] = 0x83;
            bytes[454..458].copy_from_slice(&u32::to_le_bytes(8));
            bytes[458..462].copy_from_slice(&u32::try_from(64 * MIB / sector - 8).unwrap().to_le_bytes());
            bytes[510..512].copy_from_slice(&[0x55, 0xaa]);
            Head { bytes: bytes.into(), block_len: 4096, size }.reaches_beyond(size - MIB)
        };
        for sector in [512, 4096] {
            assert_eq!(reaches(sector, 65 * MIB), None, "{sector}");
            assert_eq!(reaches(sector, 64 * MIB), Some("a partition"), "{sector}");
        }
    }

    #[test]
    fn malformed_headers_do_not_panic() {
        for (_, fields) in examples(u64::MAX - 8191) {
            found(&fields, 0);
        }
        for len in 0..2048 {
            let bytes = vec![0xff; len].into();
            assert_eq!(Head { bytes, block_len: 512, size: MIB }.reaches_beyond(0), None);
        }
    }
}
