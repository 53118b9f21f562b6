//! Checks a qcow2 image that QEMU is to open.

use super::{Header, Tail};
use crate::image::qemu::{Layout, Parent};
use crate::image::{BlockFile, OpenError};

pub(in crate::image) fn layout(file: &dyn BlockFile) -> Result<Layout, OpenError> {
    let header = Header::read(file)?;
    header.check_length(file, Tail::MayBeShort)?;
    let parent =
        header.backing.map(|backing| Parent { name: backing.name, format: backing.format, id: None });
    Ok(Layout { size: Some(header.size), parent, ..Layout::default() })
}
