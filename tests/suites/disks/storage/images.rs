//! Small images with known content, written and read through the library.

use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;

use lunkeep_target::backend::file::{HostEnvironment, HostFile, ParentFolders};
use lunkeep_target::image::{Access, BlockFile, Disk, Environment, Format};

pub(crate) const MIB: usize = 1 << 20;

/// Length in bytes of each piece of data.
pub(crate) const PIECE: usize = 4096;

/// Bytes at the start of a disk that are compared. The rest is never written.
const COMPARED_BYTES: usize = 3 * MIB;

/// A disk's content, as (offset, fill byte) pieces. Later ones overwrite earlier ones.
pub(crate) type Pieces = [(usize, u8)];

pub(crate) fn open(path: &Path, format: Format, access: Access) -> Result<Arc<dyn Disk>, String> {
    let file = HostFile::open(path, access).map_err(|error| error.to_string())?;
    let lineage = ParentFolders::new(&[]).unwrap().lineage(&file).map_err(|error| error.to_string())?;
    let (file, environment): (Arc<dyn BlockFile>, Arc<dyn Environment>) =
        (Arc::new(file), Arc::new(HostEnvironment));
    format.open_in(file, access, &environment, &lineage).map_err(|error| error.to_string())
}

pub(crate) fn write(path: &Path, format: Format, pieces: &Pieces) {
    let disk = open(path, format, Access::ReadWrite).unwrap();
    for (at, byte) in pieces {
        disk.write_at(&[IoSlice::new(&[*byte; PIECE])], *at as u64).unwrap();
    }
    disk.close().unwrap();
}

/// Checks that the image opens and holds exactly `pieces`, and returns its size.
pub(crate) fn check_content(path: &Path, format: Format, pieces: &Pieces) -> Result<u64, String> {
    let disk = open(path, format, Access::ReadOnly)?;
    let (mut seen, mut expected) = (vec![0; COMPARED_BYTES], vec![0; COMPARED_BYTES]);
    disk.read_at(&mut seen, 0).map_err(|error| error.to_string())?;
    pieces.iter().for_each(|(at, byte)| expected[*at..][..PIECE].fill(*byte));
    match seen.chunks(PIECE).zip(expected.chunks(PIECE)).position(|(seen, expected)| seen != expected) {
        Some(piece) => Err(format!("{} differs at byte {}", path.display(), piece * PIECE)),
        None => Ok(disk.geometry().size),
    }
}
