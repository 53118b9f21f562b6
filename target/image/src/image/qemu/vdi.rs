//! Inspects a VDI image of version 1.1. Its header is little-endian:
//!
//! ```text
//! 0x40 signature   0x44 version   0x154 map offset   0x158 data offset   0x170 size   0x178 block size
//! 0x17c extra bytes per block   0x180 blocks   0x184 allocated blocks   0x188 UUID   0x1a8 parent's UUID
//! ```

use std::io;

use super::{Layout, QemuFormat, check_length, entries, field, head, le32, le64, read};
use crate::image::{Access, BlockFile, OpenError, OpenErrorKind};

const VDI: QemuFormat = QemuFormat::Vdi;
const SIGNATURE: u32 = 0xbeda_107f;
const VERSION: u32 = 0x0001_0001;
/// Map entries from this value on mean that the block is not allocated.
const UNALLOCATED: u32 = 0xffff_fffe;
/// Maximum number of blocks: 64 TiB at 1 MiB per block, the only block size that QEMU supports.
const BLOCKS_MAX: u32 = 64 << 20;

type Id = [u8; 16];

fn has_signature(head: &[u8]) -> bool {
    le32(head, 0x40) == SIGNATURE
}

/// Returns the UUIDs of the image and of its parent (zero if there is no parent), or `None` if `file` is not
/// a VDI image.
pub fn identifiers(file: &dyn BlockFile) -> io::Result<Option<(Id, Id)>> {
    let head = head(file)?;
    Ok(has_signature(&head).then(|| (field(&head, 0x188), field(&head, 0x1a8))))
}

pub(super) fn layout(file: &dyn BlockFile, access: Access) -> Result<Layout, OpenError> {
    let header = read(VDI, file, 0, 512)?;
    let (block, blocks, allocated) = (le32(&header, 0x178), le32(&header, 0x180), le32(&header, 0x184));
    let unsupported = |detail| Err(VDI.error(OpenErrorKind::Unsupported, detail));
    if !has_signature(&header) {
        return Err(VDI.error(OpenErrorKind::Damaged, "the file has no VDI signature"));
    } else if le32(&header, 0x44) != VERSION {
        return unsupported("only version 1.1 is supported");
    } else if field(&header, 0x1a8) != Id::default() {
        return unsupported("the image is a snapshot of another one, which QEMU cannot read");
    } else if le32(&header, 0x17c) != 0 || blocks > BLOCKS_MAX {
        return unsupported("its blocks have extra data, or it is larger than 64 TiB");
    }
    let size = le64(&header, 0x170);
    let map = read(VDI, file, le32(&header, 0x154).into(), u64::from(blocks) * 4)?;
    let used = || entries(&map).zip(0_u64..).filter(|(entry, _)| *entry < UNALLOCATED);
    // The file offset at which a block's data ends. The disk's last block may be partial.
    let end = |(entry, index): (u32, u64)| {
        let len = size.saturating_sub(index * u64::from(block)).min(block.into());
        u64::from(le32(&header, 0x158)) + u64::from(entry) * u64::from(block) + len
    };
    check_length(VDI, file, used().map(end).max().unwrap_or(0))?;
    // Refuse write access if a block is stored at index `allocated` or above, because QEMU would overwrite it
    // with a new block.
    if access == Access::ReadWrite && used().any(|(entry, _)| entry >= allocated) {
        return Err(VDI.error(OpenErrorKind::NotWritable, "its header counts fewer blocks than are in use"));
    }
    let used_len = u64::from(le32(&header, 0x158)) + u64::from(allocated) * u64::from(block);
    // Report `used_len` only for the standard layout (1 MiB blocks, stored after the block map), because the
    // caller may truncate the file to that length. QEMU refuses other block sizes, so such images must be
    // left unmodified.
    let is_usual = block == 1 << 20 && used_len >= u64::from(le32(&header, 0x154)) + map.len() as u64;
    Ok(Layout {
        size: size.checked_next_multiple_of(512),
        used_len: is_usual.then_some(used_len),
        ..Layout::default()
    })
}
