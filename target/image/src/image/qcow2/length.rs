//! Detects a truncated file, whose missing clusters imago and QEMU would read as zeros.

use std::collections::BTreeMap;
use std::io;

use super::{Header, l2_entry_len};
use crate::image::BlockFile;

/// Bits 9 to 55 of an L1 entry or of a standard L2 entry.
pub(super) const OFFSET: u64 = 0x00ff_ffff_ffff_fe00;
/// Entry flag: the cluster is not shared with an internal snapshot.
pub(super) const COPIED: u64 = 1 << 63;
pub(super) const COMPRESSED: u64 = 1 << 62;
const READS_AS_ZERO: u64 = 1;
pub(super) const SUBCLUSTERS_PER_CLUSTER: u64 = 32;

/// How much of the file's last cluster must exist.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Tail {
    /// Only the cluster's first byte must exist, as for `qemu-img check`.
    MayBeShort,
    /// Every byte that a read of the disk can reach must exist.
    Complete,
}

/// Returns the offset of an L2 table or data cluster that is cut off by the end of the file, if any. Calls
/// `visit` with the cluster number and the entry for each cluster in the active L2 tables.
pub(super) fn scan(
    file: &dyn BlockFile,
    header: &Header,
    tail: Tail,
    mut visit: impl FnMut(u64, &[u64]),
) -> io::Result<Option<u64>> {
    let (len, cluster_size) = (file.len()?, header.cluster_size);
    let words = |at: u64, bytes: u64| -> io::Result<Vec<u64>> {
        let mut table = vec![0; usize::try_from(bytes.min(len.saturating_sub(at))).unwrap_or(0)];
        file.read_exact_at(&mut table, at)?;
        Ok(table.as_chunks().0.iter().map(|entry| u64::from_be_bytes(*entry)).collect())
    };
    let is_missing = |at: u64, bytes: u64| at + if tail == Tail::Complete { bytes } else { 1 } > len;
    let entry_len = l2_entry_len(header.features);
    let covered = cluster_size * (cluster_size / entry_len);
    // Read each L2 table only once, even if several L1 entries point to it.
    let mut tables = BTreeMap::new();
    for (index, entry) in (0..).zip(words(header.l1.0, header.l1.1 * 8)?) {
        tables.entry(entry & OFFSET & !(cluster_size - 1)).or_insert(index * covered);
    }
    tables.remove(&0);
    for (table, start) in tables {
        if is_missing(table, cluster_size) {
            return Ok(Some(table));
        }
        let entries = words(table, cluster_size)?;
        for (index, entry) in (0..).zip(entries.chunks_exact(if entry_len == 8 { 1 } else { 2 })) {
            visit(start / cluster_size + index, entry);
            let in_disk = header.size.saturating_sub(start + index * cluster_size);
            match stored(entry, cluster_size, in_disk) {
                Some((at, bytes)) if is_missing(at, bytes) => return Ok(Some(at)),
                _ => {}
            }
        }
    }
    Ok(None)
}

/// Whether the cluster of a standard L2 `entry` can be overwritten without changing the entry.
pub(super) const fn is_written_in_place(entry: &[u64]) -> bool {
    matches!(*entry, [entry] if entry & (COPIED | COMPRESSED | READS_AS_ZERO) == COPIED && entry & OFFSET != 0)
}

/// The file offset and minimum length of the data that an L2 `entry` points to. `in_disk` is the distance in
/// bytes from the start of the cluster to the end of the virtual disk.
fn stored(entry: &[u64], cluster_size: u64, in_disk: u64) -> Option<(u64, u64)> {
    let (offset, bytes) = match *entry {
        [entry, ..] if entry & COMPRESSED != 0 => {
            let bits = 62 - (cluster_size.ilog2() - 8);
            let (offset, further) = (entry & ((1 << bits) - 1), (entry & (COMPRESSED - 1)) >> bits);
            // Compressed data may end anywhere in its last sector, so require only the first byte of that
            // sector.
            return Some((offset, (further * 512).saturating_sub(offset % 512) + 1));
        }
        [entry] if entry & READS_AS_ZERO == 0 => (entry & OFFSET, cluster_size),
        // An extended L2 entry. The low 32 bits of its bitmap mark the allocated subclusters.
        [entry, bitmap] => {
            let subclusters = u64::from(u64::BITS - (bitmap & 0xffff_ffff).leading_zeros());
            (entry & OFFSET, subclusters * (cluster_size / SUBCLUSTERS_PER_CLUSTER))
        }
        _ => return None,
    };
    (offset != 0 && bytes != 0).then_some((offset, bytes.min(in_disk)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_and_zero_clusters_are_not_written_in_place() {
        let at = 0x5_0000;
        assert!(is_written_in_place(&[COPIED | at]));
        for entry in [&[0][..], &[at], &[COPIED | at | READS_AS_ZERO], &[COPIED | at, 1]] {
            assert!(!is_written_in_place(entry), "{entry:x?}");
        }
    }
}
