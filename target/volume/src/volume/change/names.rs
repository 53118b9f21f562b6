//! Checks that opening a served LUN's path again would give the same files.
//!
//! Backups, clones and `lun reopen` rely on that. A VHD or VHDX records the identity of its parent, but backing
//! files and extents are known only by name, and any symbolic link in that name may have been changed.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use crate::backend::file::{HostFile, ParentFolders};
use crate::backend::nbd::NbdBackend;
use crate::image::Format;
use crate::image::qemu::extent_names;
use crate::volume::error::{VolumeError, at};
use crate::volume::lun::{LunImage, PreparedLun};
use crate::volume::rules::backing::parent_name;

/// Fails if another process has overwritten the image, modified a file that the LUN only reads, or truncated
/// one of QEMU's. Blocks.
pub fn check_unmodified(lun: &PreparedLun, parents: &ParentFolders) -> io::Result<()> {
    lun.disk.ejected.check()?;
    lun.disk.with_nbd(NbdBackend::check_files).transpose()?;
    let files = lun.files(parents);
    files.first().map_or(Ok(()), |image| image.try_check_header())?;
    files.iter().try_for_each(|file| file.check_unchanged())
}

/// Checks that the paths of the LUN's image, backing files and extents still refer to the open files. Returns
/// the first path that does not. Blocks.
pub fn stale_name(lun: &PreparedLun, parents: &ParentFolders) -> Option<PathBuf> {
    let (files, path, format) = {
        let files = lun.files(parents);
        let image = lun.image();
        (files, image.spec.path.clone(), image.format)
    };
    let mut names = vec![(path.clone(), files.first()?.clone())];
    // Do not parse backing file or extent names from these formats. They have none, and an initiator could
    // forge a header in a raw disk or a fixed VHD.
    if ![Format::Raw, Format::Vhd, Format::Vhdx].into_iter().any(|own| format == own) {
        let mut extents = lun.extents().into_iter();
        for (index, file) in files.iter().enumerate() {
            let own = if index == 0 { &path } else { file.path() };
            let beside = |name: &[u8]| own.with_file_name("").join(OsStr::from_bytes(name));
            let own_extents = extent_names(&**file).unwrap_or_default();
            names.extend(own_extents.iter().map(|name| beside(name.as_bytes())).zip(&mut extents));
            let parent =
                files.get(index + 1).and_then(|parent| Some((beside(&parent_name(file)?), parent.clone())));
            names.extend(parent);
        }
    }
    let is_stale = |(name, file): &(PathBuf, Arc<HostFile>)| !file.is_at(name);
    names.into_iter().find(is_stale).map(|(name, _)| name)
}

/// Identifies the file of a LUN while it is closed for a reopen. Any file may follow an image that was
/// already closed.
pub struct SameFile(Option<(u64, u64)>);

impl SameFile {
    /// Fails if the open file has lost its path, because closing it could then discard its data. Blocks.
    pub fn of(lun: &PreparedLun) -> Result<Self, VolumeError> {
        let LunImage { spec, file, .. } = lun.image().clone();
        if file.is_some_and(|file| !file.is_at(&spec.path)) {
            return Err(VolumeError::Replaced(spec.path));
        }
        Ok(Self(lun.key()))
    }

    /// Fails if `file`, which was opened at the same path, is another one.
    pub fn check(&self, file: &HostFile) -> Result<(), VolumeError> {
        let key = file.key().map_err(at(file.path()))?;
        if self.0.is_some_and(|old| old != (key.device, key.inode)) {
            return Err(VolumeError::ReplacedWhileClosed(file.path().into()));
        }
        Ok(())
    }
}
