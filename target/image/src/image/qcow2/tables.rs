//! Reads plain data clusters through the tables as they are in the file.

use super::length::{COPIED, OFFSET};
use crate::image::BlockFile;

/// Each cluster takes three reads of the file.
const CLUSTERS_MAX: u64 = 64;

/// Where the tables of an image without subclusters begin.
#[derive(Clone, Copy, Debug)]
pub struct Tables {
    pub(super) l1: u64,
    pub(super) cluster_size: u64,
}

impl Tables {
    /// Fills `buf` from the page cache. Returns `None` if a part is not cached, or not in a plain cluster of
    /// this file. The result is valid only if the file's tables were current and unchanged during the call.
    pub fn read_cached(&self, file: &dyn BlockFile, mut buf: &mut [u8], mut offset: u64) -> Option<()> {
        let Self { l1, cluster_size } = *self;
        let read = |buf: &mut [u8], at| file.read_cached_at(buf, at).ok()?.then_some(());
        let follow = |table: u64, index: u64| {
            let mut entry = [0; 8];
            read(&mut entry, table + 8 * index)?;
            // Any other bit means zeros, compression or damage.
            Some(u64::from_be_bytes(entry) & !COPIED)
                .filter(|at| *at != 0 && at & OFFSET & !(cluster_size - 1) == *at)
        };
        if buf.len() as u64 > CLUSTERS_MAX * cluster_size {
            return None;
        }
        while !buf.is_empty() {
            let (cluster, within, per_table) =
                (offset / cluster_size, offset % cluster_size, cluster_size / 8);
            let data = follow(follow(l1, cluster / per_table)?, cluster % per_table)?;
            let len = buf.len().min(usize::try_from(cluster_size - within).ok()?);
            read(buf.split_off_mut(..len)?, data + within)?;
            offset += len as u64;
        }
        Some(())
    }
}
