//! Locates the sidecar of an image: `.lunkeep-open-INODE-BIRTH` in the image's current directory.
//!
//! The sidecar's name survives a rename of the image. A move to another file system changes the name, and the
//! sidecar is then found by its content. The name includes the birth time, so that an unrelated file with the
//! same inode number cannot adopt the sidecar. The birth time is omitted on file systems that lack it, and by
//! releases up to 0.1.1.
//!
//! While the sidecar exists, an extended attribute of the image holds the sidecar's path. The sidecar can
//! thus be found even if the image is opened through a hard link in another directory, or was moved.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use parking_lot::MutexGuard;
use rustix::fs::{XattrFlags, fgetxattr, fremovexattr, fsetxattr};
use rustix::io::Errno;

use super::HostFile;
use crate::image::BlockFile as _;
use crate::store::claims::ImageId;

const PREFIX: &str = ".lunkeep-open-";
const ATTRIBUTE: &str = "user.lunkeep.sidecar";
/// `PATH_MAX` of Linux.
const PATH_LEN_MAX: usize = 4096;

fn long_name(ImageId { inode, born }: ImageId) -> Option<String> {
    Some(format!("{PREFIX}{inode}-{:x}", born?))
}

impl HostFile {
    /// Sets whether the image format may save its unflushed metadata in a sidecar file, so that the metadata
    /// survives if this process is killed.
    pub fn allow_sidecar(&self, allowed: bool) {
        self.allows_sidecar.store(allowed && self.device.is_none(), Ordering::Relaxed);
    }

    /// Whether a sidecar exists, which means that a writer has not closed the image.
    #[must_use]
    pub fn has_sidecar(&self) -> bool {
        self.sidecar_path().is_ok_and(|path| path.exists())
    }

    pub(super) fn adopted(&self) -> MutexGuard<'_, Option<PathBuf>> {
        self.adopted.lock()
    }

    #[doc(hidden)]
    pub fn sidecar_path(&self) -> io::Result<PathBuf> {
        if let Some(path) = &*self.adopted() {
            return Ok(path.clone());
        }
        let name = self.id.and_then(long_name);
        // A copy of the image may have inherited the attribute of its original, so check that the sidecar is
        // this file's.
        let is_own =
            |noted: &PathBuf| name.as_ref().is_some_and(|name| noted.ends_with(name)) && noted.exists();
        if let Some(noted) = self.noted_sidecar().filter(is_own) {
            return Ok(noted);
        }
        let now = fs::read_link(format!("/proc/self/fd/{}", self.file.as_raw_fd()))?;
        let short = now.with_file_name(format!("{PREFIX}{}", self.key()?.inode));
        let long = name.map(|name| now.with_file_name(name));
        Ok(long.filter(|long| long.exists() || !short.exists()).unwrap_or(short))
    }

    /// False if the last writer is known to have left no sidecar.
    pub(super) fn may_have_had_sidecar(&self) -> bool {
        self.device.is_none() && fgetxattr(&self.file, ATTRIBUTE, &mut [0_u8; 0][..]) != Err(Errno::NODATA)
    }

    fn noted_sidecar(&self) -> Option<PathBuf> {
        let mut path = [0; PATH_LEN_MAX];
        let len = fgetxattr(&self.file, ATTRIBUTE, &mut path[..]).ok()?;
        Some(OsStr::from_bytes(path.get(..len)?).into())
    }

    /// Records the sidecar's path in the image, or that there is no sidecar. If this fails, the sidecar can
    /// be found only next to the image.
    pub(super) fn note_sidecar(&self, path: Option<&Path>) {
        if self.noted_sidecar().as_deref() == path {
            return;
        }
        // Setting an attribute changes the file's ctime. Renew the cache record, so that this does not look
        // like a change by another process.
        self.renew_cache_record();
        let _ = match path {
            Some(path) => fsetxattr(&self.file, ATTRIBUTE, path.as_os_str().as_bytes(), XattrFlags::empty()),
            None => fremovexattr(&self.file, ATTRIBUTE),
        };
    }

    /// Tries each orphaned sidecar in the image's directory, and adopts the first for which `matches` returns
    /// true.
    #[doc(hidden)]
    pub fn adopt_sidecar(&self, matches: impl Fn() -> bool) -> io::Result<()> {
        let own = self.sidecar_path()?;
        let entries = fs::read_dir(own.with_file_name(""))?.collect::<io::Result<Vec<_>>>()?;
        let (mut orphans, files): (Vec<_>, Vec<_>) =
            entries.into_iter().partition(|entry| entry.file_name().to_string_lossy().starts_with(PREFIX));
        let names = |file: &fs::DirEntry| {
            let found = file.metadata().ok()?;
            Some(long_name(ImageId::of(&found)).unwrap_or_else(|| format!("{PREFIX}{}", found.ino())))
        };
        let owned: HashSet<_> = files.iter().filter_map(names).collect();
        orphans.retain(|entry| entry.file_name().to_str().is_some_and(|name| !owned.contains(name)));
        let found = orphans.iter().map(fs::DirEntry::path).find(|orphan| {
            *self.adopted() = Some(orphan.clone());
            matches()
        });
        *self.adopted() = found;
        Ok(())
    }

    /// Copies the sidecar file that `adopt_sidecar` found, if any, to this image's own sidecar path, where it
    /// may be modified and removed. The original is kept: if this image is a copy, the source image still
    /// needs it.
    #[doc(hidden)]
    pub fn copy_adopted_sidecar(&self) -> io::Result<()> {
        let Some(original) = self.adopted().take() else { return Ok(()) };
        let own = self.sidecar_path()?;
        self.copy_sidecar(&original, &own).map_err(|error| {
            let (original, own) = (original.display(), own.display());
            let advice = format!("if the image was moved and not copied, rename {original} to {own}");
            io::Error::new(error.kind(), format!("{error}; {advice}"))
        })
    }

    fn copy_sidecar(&self, original: &Path, own: &Path) -> io::Result<()> {
        let from = Self::unlocked(File::open(original)?, original);
        let to = tempfile::NamedTempFile::new_in(own.with_file_name(""))?;
        to.as_file().set_len(from.len()?)?;
        // Copy only the data ranges, because the sidecar of a large disk is mostly holes.
        let mut at = 0;
        while let Some(data) = from.next_data(at)? {
            let (mut from, mut to) = (&*from.file, to.as_file());
            from.seek(SeekFrom::Start(data.start))?;
            to.seek(SeekFrom::Start(data.start))?;
            io::copy(&mut from.take(data.end - data.start), &mut to)?;
            at = data.end;
        }
        to.persist(own)?;
        tracing::info!(
            image = %self.path().display(), sidecar = %original.display(),
            "applying the sidecar of another file; delete it unless that file still exists"
        );
        Ok(())
    }
}
