//! Reflink copies of served raw and qcow2 images, which cannot have snapshots.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::ioctl_ficlone;

use crate::image::BlockFile as _;
use crate::settings::paths::folder_of;
use crate::volume::change::online;
use crate::volume::change::snapshots::transaction::Voter;
use crate::volume::error::{VolumeError, at};
use crate::volume::lun::PreparedLun;

/// Checks that the file system of `image` has reflinks. Changes no file.
pub fn probe(image: &Path) -> io::Result<()> {
    let empty = || tempfile::tempfile_in(folder_of(image));
    Ok(ioctl_ficlone(empty()?, empty()?)?)
}

/// The path of the LUN's reflink copy for the backup `name`.
pub fn copy_of(lun: &PreparedLun, name: &str) -> PathBuf {
    lun.path.with_file_name(format!(".lunkeep-{}-{name}", lun.naa))
}

/// Unlinks the LUN's reflink copies for all backup names that begin with `prefix`. Open copies stay readable.
pub fn remove_copies(lun: &PreparedLun, prefix: &str) {
    let start = copy_of(lun, prefix);
    let files = folder_of(&start).read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    let is_copy = |file: &PathBuf| file.to_string_lossy().starts_with(&*start.to_string_lossy());
    files.filter(is_copy).for_each(|file| drop(fs::remove_file(file)));
}

/// Reflinks the LUN's image to the new file `copy`. The LUN's I/O stays paused until the snapshot transaction
/// commits or aborts.
pub fn reflink(lun: &PreparedLun, copy: &Path, voter: &Voter) -> Result<(), VolumeError> {
    let image = lun.image().clone();
    let file = image.file.clone().ok_or_else(|| VolumeError::Closed(image.spec.path.clone()))?;
    online::named(&image, &file)?;
    let source = file.host_file().and_then(|file| file.ok_or_else(|| io::ErrorKind::Unsupported.into()));
    let source: File = source.map_err(at(&image.spec.path))?;
    let new = OpenOptions::new().write(true).create_new(true).mode(0o600).open(copy).map_err(at(copy))?;
    online::exchange(lun, |disk| {
        let clone = || ioctl_ficlone(&new, &source).map_err(io::Error::from).map_err(at(copy));
        let done = disk.flush().map_err(VolumeError::from).and_then(|()| clone());
        (Some(disk), done.and_then(|()| voter.commit()))
    })
}
