//! The file into which a container is unpacked. It is sparse, and has no name, so that no failure or kill leaves
//! it behind. A raw disk can be unpacked straight into the format of its copy; the file then becomes that copy.

use std::error::Error;
use std::fs::{File, Permissions};
use std::io::IoSlice;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{AtFlags, CWD, linkat};

use super::{Named, Source};
use crate::backend::file::host_file::mark;
use crate::backend::file::new_file::{NewFile, imitate};
use crate::backend::file::{HostEnvironment, HostFile};
use crate::image::copy::data_runs;
use crate::image::{Access, BlockFile, CreateOptions, Disk, Format, MemoryFile};
use crate::volume::host::environment;
use crate::volume::margin::Space;

const SECTOR: usize = 512;

/// The size of a VHDX until the disk's own is known. Its table still takes the minimum of 1 MiB.
pub(super) const PROVISIONAL_SIZE: u64 = 2 << 40;

pub(super) type Failure = Box<dyn Error + Send + Sync>;

pub(super) struct Unnamed {
    file: Arc<HostFile>,
    /// The format of the copy that `file` is to become.
    copy: Option<Format>,
    /// The image in `file`, unless the bytes are stored as they are.
    image: Option<Arc<dyn Disk>>,
    space: Space,
    pub(super) len: u64,
}

impl Unnamed {
    /// Creates a file in `folder` that errors call `path`.
    pub(super) fn create(folder: &Path, path: &Path, copy: Option<Format>) -> Result<Self, Failure> {
        let file = tempfile::tempfile_in(folder)?;
        let Some(format) = copy else {
            let file = Arc::new(HostFile::locked(file, path, Access::ReadOnly)?);
            return Ok(Self { file, copy, image: None, space: Space::of(folder), len: 0 });
        };
        // `NewFile` takes the lock, when the file gets a name.
        let file = Arc::new(HostFile::unlocked(file, path));
        let mut image = None;
        if format != Format::Raw {
            format.create(&*file, &CreateOptions::dynamic(PROVISIONAL_SIZE), &HostEnvironment)?;
            image = Some(format.open(file.clone(), Access::ReadWrite, &environment())?);
        }
        Ok(Self { space: Space::of(folder).writing_back(&file), file, copy, image, len: 0 })
    }

    /// Only the last `chunk` may end within a sector.
    pub(super) fn append(&mut self, chunk: &[u8]) -> Result<(), Failure> {
        for run in data_runs(chunk) {
            let (at, data) = (self.len + run.start as u64, &chunk[run]);
            self.space.allow(data.len() as u64)?;
            let padding = &[0; SECTOR][..data.len().next_multiple_of(SECTOR) - data.len()];
            match &self.image {
                Some(image) if padding.is_empty() => image.write_at(&[IoSlice::new(data)], at)?,
                Some(image) => image.write_at(&[IoSlice::new(&[data, padding].concat())], at)?,
                None => self.file.write_all_at(data, at)?,
            }
        }
        self.len += chunk.len() as u64;
        Ok(())
    }

    /// Completes and syncs the file. Only a sync reports a failed writeback, whose pages would later read as
    /// zeros.
    pub(super) fn finish(self, name: &Path) -> Result<Named, Failure> {
        let Self { file, copy, image, len, .. } = self;
        let mut content: Arc<dyn BlockFile> = file.clone();
        if let (Some(format), Some(image)) = (copy, image) {
            let (size, ends) = (len.next_multiple_of(SECTOR as u64), MemoryFile::default());
            let mut sector = [0; SECTOR];
            for at in [0, size.saturating_sub(2 * SECTOR as u64), size - SECTOR as u64] {
                image.read_at(&mut sector, at)?;
                ends.write_all_at(&sector, at)?;
            }
            image.close()?;
            format.resize(&content, size, &environment())?;
            content = Arc::new(ends);
        }
        content.set_len(len)?;
        file.sync_data()?;
        Ok(Named { file, content, name: name.into(), copy })
    }
}

impl Source {
    /// Gives the unpacked file a temporary name beside `place`, if it already is the copy in `format` with
    /// `options`. Returns `None` if the disk must be copied, as on file systems without `O_TMPFILE`.
    pub(crate) fn as_copy(&self, format: Format, options: &CreateOptions, place: &Path) -> Option<NewFile> {
        let geometry = self.disk.geometry();
        let is_same = self.copy == Some(format)
            && CreateOptions { logical_sector: None, physical_sector: None, ..*options }
                == CreateOptions::dynamic(geometry.size)
            && options.logical_sector.is_none_or(|sector| sector == geometry.logical_block)
            && options.physical_sector.is_none_or(|sector| sector == geometry.physical_block);
        let file = self.file.descriptor().upgrade().filter(|_| is_same)?;
        if format == Format::Raw {
            file.set_len(geometry.size).ok()?;
        }
        link(&file, place).ok()
    }
}

fn link(file: &File, place: &Path) -> Result<NewFile, Failure> {
    let released = NewFile::beside(place)?.release()?;
    std::fs::remove_file(&released.path)?;
    // As `NewFile::beside` does for its own file.
    file.set_permissions(Permissions::from_mode(0o600))?;
    imitate(file, place);
    mark::inherit(file, place);
    let unnamed = format!("/proc/self/fd/{}", file.as_raw_fd());
    linkat(CWD, unnamed, CWD, &*released.path, AtFlags::SYMLINK_FOLLOW)?;
    let new = NewFile::adopt(&place.with_file_name(released.path.file_name().unwrap_or_default()), place)?;
    released.path.keep()?;
    Ok(new)
}
