//! Takes the hypervisor out of measurements that fill the page cache.

use std::io::{self, Write as _};
use std::path::Path;

/// Fills `mebibytes` of the page cache and frees them again, so that the next writes get this memory.
///
/// A virtual machine may hand memory back to its host once it has been free for seconds (free page reporting).
/// Writing to such memory takes five times as long, whichever program happens to get it.
pub(crate) fn prefault(dir: &Path, mebibytes: u64) -> io::Result<()> {
    let (mut file, piece) = (tempfile::tempfile_in(dir)?, vec![1; 1 << 20]);
    (0..mebibytes).try_for_each(|_| file.write_all(&piece))
}
