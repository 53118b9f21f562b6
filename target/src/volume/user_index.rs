//! Records where a disk's state is, for disks that cannot have `IMAGE.lunkeep`: block devices, and images in
//! a directory that is not writable. Otherwise another `--state`, an unmounted one or an older copy would let
//! fenced initiators write.
//!
//! While such a LUN has registrations, the user's `tgtd` state directory holds:
//!
//! * an entry in the [index](super::state_index) `serve/index/`;
//! * `serve/luns/NAA.json`, which distinguishes unmounted state from deleted state;
//! * the [marker](crate::store::registered) that `tgtd` uses too.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Once;

use serde::{Deserialize, Serialize};

use super::state_index::{self, Disk, Holder, Index, Name, set_link};
use crate::backend::file::extent;
use crate::image::Access;
use crate::settings::paths::{folder_of, is_remote, real_name};
use crate::store::files::HostFiles;
use crate::store::lun_folder::make_folder;
use crate::store::mounts::{self, Mount};
use crate::store::record::{self, Record};
use crate::store::registered::{self, mark_of};
use crate::store::summary::Summary;
use crate::store::{LunFolder, Naa, StateLocation, StoreError, stat};

const SERVE: &str = "serve";

/// Where a LUN's disk and state were when it was last served.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Location {
    image: PathBuf,
    folder: PathBuf,
    mount: Mount,
}

impl Record for Location {
    const KIND: &'static str = "state location";
    const VERSION: u32 = 1;
}

impl Location {
    fn path(root: &Path, naa: Naa) -> PathBuf {
        root.join(SERVE).join(format!("luns/{naa}.json"))
    }

    /// Returns `None` if `holder` is an entry of another index.
    fn of(holder: &Holder) -> io::Result<Option<Self>> {
        let root = state_index::root().filter(|root| holder.link.starts_with(root.join(SERVE)));
        let load = |root: PathBuf| record::load(&HostFiles, &Self::path(&root, holder.naa));
        root.map_or(Ok(None), load).map_err(io::Error::other)
    }

    fn save(&self, path: &Path) -> Result<(), StoreError> {
        if record::load(&HostFiles, path).is_ok_and(|stored| stored.as_ref() == Some(self)) {
            return Ok(());
        }
        make_folder(&HostFiles, folder_of(path))?;
        record::save(&HostFiles, path, self)
    }

    /// Describes what has put the state's path on another file system, if anything has.
    fn changed_mount(&self) -> Option<String> {
        let now = Some(Mount::of(&self.folder)).filter(|now| *now != self.mount)?;
        Some(if now.point.starts_with(&self.mount.point) {
            format!("another file system is now mounted at {}. Restore the mounts", now.point.display())
        } else {
            format!("{} is not mounted. Mount it", self.mount.point.display())
        })
    }
}

/// The records of one open LUN.
struct Entry {
    root: PathBuf,
    name: Name,
    naa: Naa,
    location: Location,
}

impl Entry {
    fn new(lun: &LunFolder, image: PathBuf) -> io::Result<Self> {
        let root = state_index::root().ok_or_else(|| io::Error::other("there is no home directory"))?;
        let folder = real_name(lun.path());
        // A file that replaces the image continues the LUN. A renamed image is recognised by its attribute.
        let name = if image.is_file() {
            Name::of_path(&image)
        } else {
            Disk::find(&root.join(SERVE), &image)?.extent
        };
        state_index::keep_mounted(&root);
        let location = Location { image, mount: Mount::of(&folder), folder };
        Ok(Self { root, name, naa: lun.identity().naa, location })
    }

    /// `moved` is the state's new path, if it has moved since the LUN was opened.
    fn update(&self, summary: Summary, moved: Option<PathBuf>) -> io::Result<()> {
        state_index::require_mounted()?;
        let Self { root, name, naa, location } = self;
        let moved =
            moved.map(|folder| Location { image: location.image.clone(), mount: Mount::of(&folder), folder });
        let location = moved.as_ref().unwrap_or(location);
        let index = Index { root: &root.join(SERVE), name };
        let link = index.link(&naa.to_string());
        if summary.has_registrations {
            let marked = registered::store_revision(&mark_of(root, *naa), summary);
            let saved = location.save(&Location::path(root, *naa)).map_err(io::Error::other);
            return set_link(index.root, &link, &location.folder).and(marked).and(saved);
        }
        // Later registrations do not concern storage that the LUN has left.
        let mut former = index.other_extents(*naa).unwrap_or_default();
        former.retain(|link| link.read_link().is_ok_and(|to| to == location.folder));
        former.iter().chain([&link]).for_each(|link| self.remove(*naa, link));
        Ok(())
    }

    /// Removes the disk's other LUNs whose state was deleted.
    fn remove_deleted(&self) {
        let is_deleted = |holder: &Holder| {
            holder.state.is_none()
                && !holder.is_unavailable()
                && Location::of(holder).is_ok_and(|it| it.is_none_or(|it| it.changed_mount().is_none()))
        };
        let image = &self.location.image;
        for holder in holders(image).iter().flatten().filter(|it| it.naa != self.naa && is_deleted(it)) {
            tracing::warn!(
                image = %image.display(),
                "its state in {} is gone, so serving it discards its reservations", holder.folder.display()
            );
            self.remove(holder.naa, &holder.link);
        }
    }

    /// Errors are ignored, since a leftover file can only cause a refusal, which names it.
    fn remove(&self, naa: Naa, link: &Path) {
        let paths = [link, folder_of(link), &Location::path(&self.root, naa), &mark_of(&self.root, naa)];
        // Even removing a missing file blocks on a frozen file system.
        for path in paths.into_iter().filter(|path| path.symlink_metadata().is_ok()) {
            drop(fs::remove_file(path).or_else(|_| fs::remove_dir(path)));
        }
    }
}

/// Whether `image` cannot point to its state through `IMAGE.lunkeep`.
fn lacks_pointer(image: &Path) -> bool {
    !is_remote(image) && (!image.is_file() || StateLocation::BesideImage.check(image).is_err())
}

/// Lists the LUNs that had registrations for `image` or its blocks when `serve` last served them.
pub(super) fn holders(image: &Path) -> io::Result<Vec<Holder>> {
    let Some(root) = state_index::root().map(|root| root.join(SERVE)) else { return Ok(Vec::new()) };
    if !stat::is_dir(&root).map_err(state_index::unusable)? {
        return Ok(Vec::new());
    }
    let disk = Disk::find(&root, image)?;
    let mut found = Index { root: &root, name: &disk.extent }.holders().map_err(state_index::unusable)?;
    if let Some(file) = &disk.file {
        let name = &Name::of_path(extent::last_name(file));
        found.extend(Index { root: &root, name }.holders().map_err(state_index::unusable)?);
    }
    Ok(found)
}

/// The path under which the disk of `holder` was last served.
pub(super) fn image_of(holder: &Holder) -> Option<PathBuf> {
    match &holder.state {
        Some((_, identity)) => Some(identity.image.clone().into()),
        None => Some(Location::of(holder).ok()??.image),
    }
}

/// Fails if the current state for the blocks of `image` is unmounted, or was replaced by an older copy.
/// `holders` are the index entries for those blocks.
pub(super) fn check(holders: &[Holder], image: &Path, state: &StateLocation) -> io::Result<()> {
    // A file records its last revision itself.
    let is_file = image.is_file();
    if is_file && holders.is_empty() {
        return Ok(());
    }
    let own = match LunFolder::peek_state(state, image, Access::ReadWrite) {
        Ok(own) => own,
        Err(error @ StoreError::Host { .. }) => return Err(io::Error::other(error)),
        // Opening the state reports this, with advice.
        Err(_) => return Ok(()),
    };
    for holder in holders.iter().filter(|it| own.as_ref().is_none_or(|(_, own)| own.naa != it.naa)) {
        if let Some((folder, _)) = &holder.state {
            refuse_outdated(folder, holder.naa)?;
        } else if let Some(location) = Location::of(holder)?
            && let Some(problem) = location.changed_mount()
        {
            return Err(io::Error::other(format!(
                "it seems to be the disk that was served as {}, with persistent reservations in {}, but \
                 {problem}; or to serve that disk without them, delete {}",
                location.image.display(),
                location.folder.display(),
                holder.link.display()
            )));
        }
    }
    own.filter(|_| !is_file).map_or(Ok(()), |(folder, identity)| refuse_outdated(&folder, identity.naa))
}

/// Fails if `image` would get new state below an unmounted mount point. This also covers the disks of other
/// users and of earlier releases, which the index lacks.
pub(super) fn refuse_unmounted(image: &Path, state: &StateLocation) -> io::Result<()> {
    if !lacks_pointer(image) {
        return Ok(());
    }
    let checked = mounts::refuse_new_state(&real_name(&state.folder_of(image)));
    checked.or_else(|error| if LunFolder::may_be_new(state, image) { Err(error) } else { Ok(()) })
}

/// Fails if `image` depends on the index, and that is unmounted.
pub(super) fn require(image: &Path) -> io::Result<()> {
    if lacks_pointer(image) { state_index::require_mounted() } else { Ok(()) }
}

/// Fails if the state of the LUN `naa` in `folder` is older than its marker.
pub(super) fn refuse_outdated(folder: &Path, naa: Naa) -> io::Result<()> {
    let Some(root) = state_index::root() else { return Ok(()) };
    // A lost record permits no write.
    if !stat::exists(&mark_of(&root, naa)).map_err(state_index::unusable)?
        || !registered::is_outdated(&root, folder, naa).map_err(io::Error::other)?
        || LunFolder::summary_in(folder, naa).is_ok_and(|it| it.is_lost)
    {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "the state in {} is an older copy, which lacks later persistent reservations. Put the current state \
         back; or to do without them, or if this record of them is damaged, delete {}",
        folder.display(),
        mark_of(&root, naa).display()
    )))
}

/// Keeps the entry of `image` current while its state `folder` is open. A failure is only logged, because a
/// server must work without a home directory, and a fence must succeed on a full one.
pub(crate) fn watch(folder: &LunFolder, image: &Path) {
    let image = image.to_owned();
    if !folder.is_authoritative() || !lacks_pointer(&image) {
        return;
    }
    let entry = Entry::new(folder, image.clone()).map_err(|error| error.to_string());
    if let Err(error) = &entry
        && folder.summary().is_indexed()
    {
        tracing::warn!(image = %image.display(), %error, "cannot renew its entry in the index of disks");
        return;
    }
    let mark = entry.as_ref().ok().filter(|_| !image.is_file()).map(|it| mark_of(&it.root, it.naa));
    let (pruning, warning, moved_path) = (Once::new(), Once::new(), folder.moved_path());
    folder.index_reservations(mark.as_deref().and_then(registered::revision_in), move |summary| {
        pruning.call_once(|| entry.iter().for_each(Entry::remove_deleted));
        let update = |entry: &Entry| entry.update(summary, moved_path()).map_err(|error| error.to_string());
        if let Err(error) = entry.as_ref().map_err(Clone::clone).and_then(update)
            && summary.has_registrations
        {
            warning.call_once(|| {
                tracing::warn!(
                    image = %image.display(), %error,
                    "cannot record where its reservations are, so other or outdated state will not be refused; \
                     set LUNKEEP_TGTD_STATE to a writable directory"
                );
            });
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn location_fixture_loads() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/state-location.json");
        let location: Location = record::load(&HostFiles, path.as_ref()).unwrap().unwrap();
        assert_eq!(location.image, Path::new("/srv/volume"));
        assert_eq!(location.changed_mount().unwrap(), "/srv/lab-state is not mounted. Mount it");
    }
}
