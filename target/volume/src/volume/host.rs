//! What image drivers and space estimates need of this host.

use std::io;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use crate::backend::file::HostEnvironment;
use crate::image::Environment;

pub(crate) fn environment() -> Arc<dyn Environment> {
    Arc::new(HostEnvironment)
}

/// The space allocated to a file. Timestamps are not requested, since that would make NFS write back its
/// cache.
pub fn disk_usage(path: &Path) -> io::Result<u64> {
    Ok(statx(CWD, path, AtFlags::empty(), StatxFlags::BLOCKS)?.stx_blocks.saturating_mul(512))
}
