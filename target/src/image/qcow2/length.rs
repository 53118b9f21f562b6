//! Detects a truncated file, whose missing clusters imago would read as zeros.

use std::collections::BTreeSet;
use std::io;

use crate::image::BlockFile;

/// Bits 9 to 55 of an L1 entry or of a standard L2 entry.
const OFFSET: u64 = 0x00ff_ffff_ffff_fe00;
const COMPRESSED: u64 = 1 << 62;
const READS_AS_ZERO: u64 = 1;

/// The offset of an L2 table or data cluster that starts beyond the end of the file. As for `qemu-img check`,
/// the last cluster may be incomplete.
pub(super) fn missing_cluster(
    file: &dyn BlockFile,
    (l1_offset, l1_entries): (u64, u64),
    cluster_size: u64,
) -> io::Result<Option<u64>> {
    let len = file.len()?;
    let entries = |at: u64, bytes: u64| -> io::Result<Vec<u64>> {
        let mut table = vec![0; usize::try_from(bytes.min(len.saturating_sub(at))).unwrap_or(0)];
        file.read_exact_at(&mut table, at)?;
        Ok(table.as_chunks().0.iter().map(|entry| u64::from_be_bytes(*entry)).collect())
    };
    // Each table is read once, however many entries name it.
    let tables =
        entries(l1_offset, l1_entries * 8)?.into_iter().map(|entry| entry & OFFSET & !(cluster_size - 1));
    let compressed_offset = (1 << (62 - (cluster_size.ilog2() - 8))) - 1;
    let data_offset = |entry: u64| match entry {
        _ if entry & COMPRESSED != 0 => entry & compressed_offset,
        _ if entry & READS_AS_ZERO != 0 => 0,
        _ => entry & OFFSET,
    };
    for table in tables.filter(|table| *table != 0).collect::<BTreeSet<_>>() {
        if table >= len {
            return Ok(Some(table));
        }
        if let Some(cluster) =
            entries(table, cluster_size)?.into_iter().map(data_offset).find(|at| *at >= len)
        {
            return Ok(Some(cluster));
        }
    }
    Ok(None)
}
