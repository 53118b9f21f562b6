//! Keeps a fence in force when a backing store is renamed, or replaced by another store.
//!
//! tgt discards a LUN's reservations together with the LUN, so a fenced node can write again after a restart.
//! Lunkeep keeps them in the backing store's state directory. The [index](crate::volume::state_index) maps the
//! names by which initiators knew a disk, and the disk's byte range, to its state directory. If that
//! directory has registrations, a store with different state may reuse the name or the range only if it is
//! known to be a different disk.
//!
//! A device gets its state through symbolic links in tgtd's state directory:
//!
//! * `devices/KEY` leads to a block device while it is served. KEY derives from the device's identity, so the
//!   server finds the same state whatever the device is called.
//! * `names/KEY` leads to the path of a device that has no identity, so that an alias gets the same KEY.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::replaced;
use crate::backend::file::extent::deleted_name;
use crate::backend::file::{HostFile, extent};
use crate::image::{Access, DiskFormat, Format};
use crate::store::claims::ImageId;
use crate::store::registered::{is_outdated, mark_of};
use crate::store::{LunFolder, Naa, StateLocation, stat};
use crate::volume::overlap::{self, OtherState, move_command};
use crate::volume::state_index::{Disk, Holder, Index, Name, set_link};

/// Maximum number of bytes read from a block device to check whether it is blank.
const BLANK_DEVICE_MAX: u64 = 4 << 30;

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
    folder: PathBuf,
    disk: Disk,
}

impl Store {
    pub(super) fn find(root: &Path, path: &Path) -> io::Result<Self> {
        let (metadata, disk) = (path.metadata()?, Disk::find(root, path)?);
        if disk.file.as_deref().and_then(deleted_name).is_some() {
            return Err(io::Error::other(
                "its backing file was deleted, so earlier reservations cannot be found",
            ));
        }
        let opened_as =
            if metadata.is_file() { path.canonicalize()? } else { root.join("devices").join(&disk.key) };
        let location = StateLocation::BesideImage.or_fallback(path, Some(root));
        let folder = location.folder_of(&opened_as);
        Ok(Self { root: root.into(), path: path.into(), opened_as, location, folder, disk })
    }

    fn is_device(&self) -> bool {
        self.opened_as.starts_with(self.root.join("devices"))
    }

    fn index<'a>(&'a self, name: &'a Name) -> Index<'a> {
        Index { root: &self.root, name }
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
        if extent::have_duplicate_id(&self.path, &self.opened_as) && LunFolder::is_in_use(&self.folder) {
            return Err(io::Error::other(
                "it has the same WWID as a LUN's backing store. If it is another disk, give it its own \
                 WWID, or use `lunkeep-target serve`",
            ));
        }
        // Remove other symbolic links to this device, so that the server does not use a state directory that
        // belongs to one of them.
        let node = self.path.canonicalize()?;
        self.unlink_devices(|link| link.read_link().is_ok_and(|to| to == node))?;
        if !self.disk.is_identified {
            set_link(&self.root, &self.root.join("names").join(&self.disk.key), &self.path)?;
        }
        set_link(&self.root, &self.opened_as, &node)
    }

    /// Checks that serving this backing store under the target and LUN number `name` would not let a fenced
    /// initiator write again. If a new blank file has replaced the old file, renames the old state directory.
    /// Returns a note for the user if existing registrations are kept.
    pub(super) fn admit(&self, name: &Name) -> io::Result<Option<String>> {
        self.check_extent()?;
        self.may_take(name)?;
        if let Some((folder, identity)) = LunFolder::state_in(&self.folder).map_err(io::Error::other)?
            && is_outdated(&self.root, &folder, identity.naa).map_err(io::Error::other)?
        {
            return Err(io::Error::other(format!(
                "its state is an older copy, which lacks later persistent reservations. Put the current state back; \
                 or to do without them, run `lunkeep-target image forget --name --force` on it and delete {}",
                mark_of(&self.root, identity.naa).display()
            )));
        }
        if LunFolder::registered_in(&self.folder).is_none()
            || replaced::set_aside(&self.opened_as, &self.location)?
        {
            return Ok(None);
        }
        Ok(self.naa().map(|naa| {
            format!(
                "note: {} keeps its persistent reservations. To discard them, delete the LUN, {} and {}",
                self.path.display(),
                self.folder.display(),
                mark_of(&self.root, naa).display()
            )
        }))
    }

    /// The NAA designator recorded in this store's state.
    fn naa(&self) -> Option<Naa> {
        LunFolder::readable_state_in(&self.folder).map(|(_, identity)| identity.naa)
    }

    fn is_own(&self, folder: &Path) -> bool {
        let real = |folder: &Path| {
            LunFolder::readable_state_in(folder).map_or_else(|| folder.into(), |(real, _)| real)
        };
        real(folder) == real(&self.folder)
    }

    /// Returns the other disks that `state_index` lists under `name`. Their reservations are in other state
    /// directories, and so would not be enforced for this backing store.
    fn others(&self, name: &Name) -> io::Result<Vec<Holder>> {
        // Skip index entries with this backing store's own NAA: they refer to an earlier location of its
        // state directory. But keep them if the current directory has no registrations, because it may then
        // be an outdated copy.
        let moved = LunFolder::registered_in(&self.folder).and_then(|_| self.naa());
        let mut holders = self.index(name).holders()?;
        holders
            .retain(|it| Some(it.naa) != moved && !it.state.as_ref().is_some_and(|(at, _)| self.is_own(at)));
        Ok(holders)
    }

    /// Whether this backing store is certainly not a renamed or copied version of a disk that was served as
    /// `name`. True if it contains only zeros, or if it passed this check before and no other disk has used
    /// `name` since. Having registrations of its own is not enough, because they may be outdated.
    fn is_another_disk(&self, name: &Name) -> io::Result<bool> {
        let limit = if self.is_device() { BLANK_DEVICE_MAX } else { u64::MAX };
        Ok(self.naa().is_some_and(|naa| self.index(name).was_last(&self.disk.key, naa))
            || self.disk.is_identified && replaced::is_blank(&self.path, limit)?)
    }

    /// Checks that this backing store does not overlap another disk that is either being served or has
    /// registrations in another state directory.
    pub(super) fn check_extent(&self) -> io::Result<()> {
        // Also look for the file's state directories directly, because the index does not cover files served
        // by `serve` or on another host.
        let mut states = Vec::new();
        if let Some(file) = &self.disk.file
            && stat::exists(file)?
        {
            states.push(Self::find(&self.root, file)?.folder);
            states.extend(overlap::states_of(file)?);
        }
        let is_superseded = |copy: &Path| LunFolder::supersedes(&self.folder, copy).unwrap_or(false);
        states.retain(|it| !self.is_own(it) && !is_superseded(it));
        let others = self.others(&self.disk.extent)?;
        for holder in &others {
            let Some((folder, identity)) = &holder.state else { continue };
            // Check whether the other disk's recorded image path still leads to this backing store's file or
            // device. A different file may now have that path.
            let is_here = || {
                let now = Self::find(&self.root, identity.image.as_ref());
                now.is_ok_and(|now| now.disk.extent.key == self.disk.extent.key)
            };
            if holder.has_registrations() || is_here() {
                states.push(folder.clone());
            }
        }
        if states.iter().any(|folder| LunFolder::is_in_use(folder)) {
            return Err(io::Error::other(
                "it shares blocks with a LUN's backing store; they cannot both be LUNs",
            ));
        }
        if let Some(other) = states.iter().find_map(|folder| LunFolder::registered_in(folder)) {
            let mark =
                LunFolder::readable_state_in(&other).map(|(_, identity)| mark_of(&self.root, identity.naa));
            let mark = mark.filter(|mark| mark.exists()).map(|mark| format!(" and {}", mark.display()));
            return Err(io::Error::other(format!(
                "it has persistent reservations under another name. To keep them, {}; to discard them, delete {}{}",
                self.advise_move(Some(&other)),
                other.display(),
                mark.unwrap_or_default()
            )));
        }
        let lost = others.iter().find(|holder| holder.has_registrations());
        lost.map_or(Ok(()), |lost| self.check_name_reuse(&self.disk.extent, lost, &lost.mark))
    }

    /// Checks that serving this backing store as `name` does not bypass the reservations of another disk that
    /// initiators knew by that name.
    pub(super) fn may_take(&self, name: &Name) -> io::Result<()> {
        // Skip disks that are still served: they have only changed their LUN number.
        let fenced = self.others(name)?.into_iter().find(|it| it.has_registrations() && !it.is_served());
        fenced.map_or(Ok(()), |fenced| self.check_name_reuse(name, &fenced, &self.index(name).folder()))
    }

    /// Checks that this backing store may reuse `name`, whose previous disk (`fenced`) still has
    /// registrations. The error message advises the user to delete the path `record` to override this check.
    fn check_name_reuse(&self, name: &Name, fenced: &Holder, record: &Path) -> io::Result<()> {
        if self.is_another_disk(name)? {
            return Ok(());
        }
        if let Some(folder) = LunFolder::unavailable_in(&fenced.folder).filter(|_| fenced.state.is_none()) {
            let other = OtherState::new(folder, record.into());
            return Err(overlap::state_unavailable(&name.text, &other, &self.opened_as, &self.location));
        }
        let state = fenced.state.as_ref().map(|(folder, _)| &**folder);
        let origin = match state {
            Some(_) => "from a backing store with another name".into(),
            None => {
                format!("in a directory that was {} and has been moved or deleted", fenced.folder.display())
            }
        };
        Err(io::Error::other(format!(
            "{} has persistent reservations {origin}. If this is the same disk, {}; if it is another disk, or to do \
             without them, delete {}",
            name.text,
            self.advise_move(state),
            record.display()
        )))
    }

    /// Tells the user how to transfer the state directory `other` to this backing store. `other` is `None` if
    /// its location is unknown.
    fn advise_move(&self, other: Option<&Path>) -> String {
        let command =
            move_command(other.unwrap_or(Path::new("THAT-DIRECTORY")), &self.opened_as, &self.location);
        format!("run `{command}`")
    }

    /// Rejects a file that `serve` has served in a format other than raw. `tgtd` would serve it as raw, and
    /// initiators would overwrite the image's headers.
    pub(super) fn refuse_image(&self) -> io::Result<()> {
        let (state, path, access) = (&self.location, &self.opened_as, Access::ReadOnly);
        let id = ImageId::of(&path.metadata()?);
        let identity = LunFolder::peek(state, path, access).ok().flatten();
        let served = LunFolder::peek_image(state, path, access).ok().flatten().map(|image| image.format);
        if identity.is_none_or(|it| (it.inode, it.born) != (id.inode, id.born)) || served == Some(Format::Raw)
        {
            return Ok(());
        }
        // Fall back to the file extension, because the state does not record formats that only QEMU reads.
        let format = served.map(DiskFormat::from).or_else(|| DiskFormat::of_extension(path));
        let is_in_file = |format: &DiskFormat| {
            HostFile::open(path, access).is_ok_and(|file| format.may_be_in(&file).unwrap_or(true))
        };
        match format.filter(|format| *format != Format::Raw).filter(is_in_file) {
            Some(format) => Err(io::Error::other(format!(
                "it was served as a {} image, but tgtd serves only raw files; convert it with `lunkeep-target image convert`",
                format.name()
            ))),
            None => Ok(()),
        }
    }

    /// Records in `state_index` that this backing store is served as `name`.
    pub(super) fn record(&self, name: &Name) -> io::Result<()> {
        let naa =
            self.naa().ok_or_else(|| io::Error::other(format!("cannot read {}", self.folder.display())))?;
        [&self.disk.extent, name]
            .into_iter()
            .try_for_each(|name| self.index(name).record(&self.disk.key, naa, &self.folder))
    }

    /// Removes the symbolic links of a backing store that is no longer served. Its `state_index` entries are
    /// kept if it has registrations.
    pub(super) fn forget(&self, names: &[Name]) {
        if self.is_device() {
            drop(fs::remove_file(&self.opened_as));
        }
        names.iter().chain([&self.disk.extent]).for_each(|name| self.index(name).prune());
    }
}
