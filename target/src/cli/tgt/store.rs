//! A backing store of `tgtd`, and the place of its state.
//!
//! A device gets its state through symbolic links in tgtd's state directory:
//!
//! * `devices/KEY` leads to a block device while it is served. KEY derives from the device's identity, so the
//!   server finds the same state whatever the device is called.
//! * `names/KEY` leads to the path of a device that has no identity, so that an alias gets the same KEY.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::paths::StateDirectory;
use super::replaced;
use crate::backend::file::extent;
use crate::backend::file::host_file::mark;
use crate::image::Access;
use crate::store::lun_folder::{Keep, StoredState, beside};
use crate::store::{LunFolder, StateLocation};
use crate::volume::change::state;
use crate::volume::rules::index::{self, set_link};

/// The hard link under which the file at `path` was last served, and so has its state, if that is another.
fn other_hard_link(path: &Path) -> Option<PathBuf> {
    let found = path.metadata().ok().filter(|found| found.is_file() && found.nlink() > 1)?;
    let name = mark::read(path).ok()??.path;
    let other = name.metadata().ok()?;
    let is_link = (other.dev(), other.ino()) == (found.dev(), found.ino());
    (is_link && name.canonicalize().ok()? != path.canonicalize().ok()?).then_some(name)
}

/// A LUN's backing file or block device, and the location of its state directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Store {
    /// tgtd's state directory.
    root: PathBuf,
    /// The path as given to `tgtadm`.
    path: PathBuf,
    /// The path under which the server opens the backing store.
    pub(super) opened_as: PathBuf,
    location: StateLocation,
    /// The link in `names/`, for a device that has no identity.
    name_link: Option<PathBuf>,
}

impl Store {
    pub(super) fn find(directory: &StateDirectory, path: &Path, is_writable: bool) -> io::Result<Self> {
        let root = directory.path.clone();
        let served_as = other_hard_link(path).filter(|_| is_writable);
        let path = served_as.as_deref().unwrap_or(path);
        let location = StateLocation::BesideImage.or_fallback(path, Some(&root));
        if is_writable && location != StateLocation::BesideImage {
            directory.require_durable()?;
        }
        let (opened_as, name_link) = if path.metadata()?.is_file() {
            // The server must see a symbolic link that has state of its own.
            let has_state = path.is_symlink() && beside(path).exists();
            (if has_state { std::path::absolute(path)? } else { path.canonicalize()? }, None)
        } else {
            let (key, is_identified) = index::device_key(&root, path)?;
            (root.join("devices").join(&key), (!is_identified).then(|| root.join("names").join(key)))
        };
        Ok(Self { root, path: path.into(), opened_as, location, name_link })
    }

    pub(super) fn is_device(&self) -> bool {
        self.opened_as.starts_with(self.root.join("devices"))
    }

    fn stored(&self, access: Access) -> Option<StoredState> {
        // The server reports an error when it opens the LUN.
        LunFolder::inspect(&self.location, &self.opened_as, access).ok()?
    }

    /// Removes the symbolic links in `devices/` that match `stale`, except the link for this backing store.
    fn unlink_devices(&self, stale: impl Fn(&Path) -> bool) -> io::Result<()> {
        let links = self.root.join("devices").read_dir().into_iter().flatten().flatten();
        let links = links.map(|entry| entry.path()).filter(|link| *link != self.opened_as);
        links.filter(|link| stale(link)).try_for_each(fs::remove_file)
    }

    /// For a block device, creates the symbolic link `opened_as` that points to it.
    pub(super) fn link_device(&self) -> io::Result<()> {
        if !self.is_device() {
            return Ok(());
        }
        let folder = self.location.folder_of(&self.opened_as);
        if extent::have_duplicate_id(&self.path, &self.opened_as) && LunFolder::is_in_use(&folder) {
            return Err(io::Error::other(
                "it has the same WWID as a LUN's backing store. If it is another disk, give it its own \
                 WWID, or use `lunkeep-target serve`",
            ));
        }
        // Remove other symbolic links to this device, so that the server does not use a state directory that
        // belongs to one of them.
        let node = self.path.canonicalize()?;
        self.unlink_devices(|link| link.read_link().is_ok_and(|to| to == node))?;
        self.name_link.iter().try_for_each(|link| set_link(&self.root, link, &self.path))?;
        set_link(&self.root, &self.opened_as, &node)
    }

    /// Whether this writable store keeps earlier registrations. A new file of zeros is a new disk instead, and
    /// the state at its name is set aside.
    pub(super) fn keeps_registrations(&self) -> io::Result<bool> {
        let Some(stored) = self.stored(Access::ReadWrite) else { return Ok(false) };
        if !stored.has_registrations() {
            return Ok(false);
        }
        if !replaced::is_new_disk(&self.opened_as, &stored)? {
            return Ok(true);
        }
        LunFolder::set_aside(&self.location, &self.opened_as, Keep::Last).map_err(io::Error::other)?;
        Ok(false)
    }

    /// Makes this store a new disk. It must not be served.
    pub(super) fn reset(&self) -> io::Result<()> {
        self.link_device()?;
        let reset = state::reset(std::slice::from_ref(&self.opened_as), &self.location);
        reset.map(drop).map_err(io::Error::other)
    }

    /// Removes the symbolic link of a device that is no longer served.
    pub(super) fn forget(&self) {
        if self.is_device() {
            drop(fs::remove_file(&self.opened_as));
        }
    }
}
