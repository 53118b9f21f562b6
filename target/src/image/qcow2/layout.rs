//! Checks a qcow2 image that QEMU is to open.

use super::length::SUBCLUSTERS_PER_CLUSTER;
use super::{EXTENDED_L2, Header, Tail};
use crate::image::qemu::{Layout, Parent};
use crate::image::{BlockFile, OpenError};

pub(in crate::image) fn layout(file: &dyn BlockFile) -> Result<Layout, OpenError> {
    let header = Header::read(file)?;
    header.check_length(file, Tail::MayBeShort)?;
    let parent =
        header.backing.map(|backing| Parent { name: backing.name, format: backing.format, id: None });
    let parts = if header.features & EXTENDED_L2 == 0 { 1 } else { SUBCLUSTERS_PER_CLUSTER };
    let cluster = u32::try_from(header.cluster_size / parts).ok();
    Ok(Layout { size: Some(header.size), parent, cluster, ..Layout::default() })
}
