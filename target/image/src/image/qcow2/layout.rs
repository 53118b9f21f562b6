//! Checks a qcow2 image that QEMU is to open.

use super::length::{COMPRESSED, SUBCLUSTERS_PER_CLUSTER, is_written_in_place};
use super::{EXTENDED_L2, Header, Tables, Tail};
use crate::image::qemu::{AllocatedClusters, Layout, Parent};
use crate::image::{Access, BlockFile, Format, OpenError, OpenErrorKind};

pub(in crate::image) fn layout(file: &dyn BlockFile, access: Access) -> Result<Layout, OpenError> {
    let header = Header::read(file)?;
    let (mut has_compressed, mut is_empty, mut allocated) =
        (false, header.snapshots == 0, AllocatedClusters::default());
    header.scan(file, Tail::MayBeShort, |cluster, entry| {
        has_compressed |= entry[0] & COMPRESSED != 0;
        is_empty = is_empty && matches!(entry, [0] | [_, 0]) && !has_compressed;
        if access == Access::ReadWrite && is_written_in_place(entry) {
            allocated.insert(cluster..cluster + 1);
        }
    })?;
    // Refuse write access if there are compressed clusters. A write frees the compressed cluster, and QEMU
    // may reuse its space while the tables on disk still point to it.
    if has_compressed && access == Access::ReadWrite {
        let detail = "QEMU could destroy them if it is interrupted while writing";
        return Err(OpenError::new(
            OpenErrorKind::NotWritable,
            Some(Format::Qcow2),
            "compressed clusters",
            detail.to_owned(),
        ));
    }
    let parent =
        header.backing.map(|backing| Parent { name: backing.name, format: backing.format, id: None });
    let parts = if header.features & EXTENDED_L2 == 0 { 1 } else { SUBCLUSTERS_PER_CLUSTER };
    let cluster = u32::try_from(header.cluster_size / parts).ok();
    let tables = (parts == 1).then_some(Tables { l1: header.l1.0, cluster_size: header.cluster_size });
    Ok(Layout { size: Some(header.size), parent, cluster, tables, allocated, is_empty, ..Layout::default() })
}
