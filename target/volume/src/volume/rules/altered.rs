//! Rejects partly merged images.

use std::io;
use std::sync::Arc;

use crate::backend::file::HostFile;
use crate::image::{BlockFile, DiskFormat, Format, merge};

const PARTLY_MERGED: &str = "it holds a part of its child's data. Finish the merge by repeating its command; \
    if the child is lost, serve this image writable once";

/// Checks an image that is opened read-only.
pub fn refuse(file: &Arc<HostFile>, format: DiskFormat) -> io::Result<()> {
    format.builtin().map_or(Ok(()), |format| refuse_partly_merged(format, &(file.clone() as _)))
}

pub fn refuse_partly_merged(format: Format, file: &Arc<dyn BlockFile>) -> io::Result<()> {
    if merge::is_unfinished(format, file) { Err(io::Error::other(PARTLY_MERGED)) } else { Ok(()) }
}
