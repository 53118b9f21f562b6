//! Records where a disk's state is, for disks that cannot have `IMAGE.lunkeep`: block devices, and images in
//! a directory that is not writable. Otherwise another `--state`, an unmounted one or an older copy would let
//! fenced initiators write.
//!
//! The record is an [index](super::state_index) in `serve/` of the user's `tgtd` state directory, and the
//! [marker](crate::store::registered) that `tgtd` uses too. Both exist only while the LUN has registrations.
//! Each link has the form `MOUNT-POINT/./REST`, which distinguishes unmounted state from deleted state.

use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use super::state_index::{self, Disk, Holder, Index, Name, set_link};
use crate::image::Access;
use crate::settings::paths::{is_remote, real_name};
use crate::store::registered::{self, mark_of};
use crate::store::summary::{Destination, Summary};
use crate::store::{LunFolder, Naa, StateLocation, mounts};

/// The part of the index that covers one disk's blocks.
struct Entries {
    /// The user's `tgtd` state directory.
    root: PathBuf,
    index_root: PathBuf,
    extent: Name,
}

impl Entries {
    fn find(root: PathBuf, image: &Path) -> io::Result<Self> {
        let index_root = root.join("serve");
        Ok(Self { extent: Disk::find(&index_root, image)?.extent, root, index_root })
    }

    fn index(&self) -> Index<'_> {
        Index { root: &self.index_root, name: &self.extent }
    }

    /// Adds or removes the LUN `naa`. `target` is the content of its link.
    fn update(&self, naa: Naa, target: &Path, summary: Summary) -> io::Result<()> {
        let (link, mark) = (self.index().link(&naa.to_string()), mark_of(&self.root, naa));
        if summary.has_registrations {
            let marked = registered::store_revision(&mark, summary.revision);
            return set_link(&self.index_root, &link, target).and(marked);
        }
        // Later registrations do not concern storage that the LUN has left.
        let mut former = self.index().other_extents(naa);
        former.retain(|link| link.read_link().is_ok_and(|to| to == target));
        former.iter().chain([&link]).for_each(|link| remove(link));
        drop(fs::remove_file(mark));
        Ok(())
    }

    /// Removes the LUNs other than `own` whose state was deleted.
    fn remove_deleted(&self, image: &Path, own: Naa) {
        let is_deleted =
            |it: &Holder| it.state.is_none() && !it.is_unavailable() && changed_mount(it).is_none();
        for holder in self.index().holders().iter().flatten().filter(|it| it.naa != own && is_deleted(it)) {
            tracing::warn!(
                image = %image.display(),
                "its state in {} is gone, so serving it discards its reservations", holder.folder.display()
            );
            remove(&holder.link);
            drop(fs::remove_file(mark_of(&self.root, holder.naa)));
        }
    }
}

/// Errors are ignored, since a leftover link can only cause a refusal, which names it.
fn remove(link: &Path) {
    drop(fs::remove_file(link));
    drop(link.parent().map(fs::remove_dir));
}

fn link_target(folder: &Path) -> PathBuf {
    let point = mounts::point_of(folder);
    point.join(".").join(folder.strip_prefix(point).unwrap_or(folder))
}

/// Describes the mount or unmount that has put the holder's directory on another file system, if any.
fn changed_mount(holder: &Holder) -> Option<String> {
    let target = holder.link.read_link().ok()?;
    let text = target.as_os_str().as_bytes();
    let end = text.windows(3).position(|part| part == b"/./")?;
    let then = Path::new(std::ffi::OsStr::from_bytes(&text[..end.max(1)]));
    match mounts::point_of(&holder.folder) {
        now if now == then => None,
        now if now.starts_with(then) => Some(format!("the mount at {} hides. Unmount it", now.display())),
        _ => Some(format!("is missing because {} is not mounted. Mount it", then.display())),
    }
}

/// Whether `image` cannot point to its state through `IMAGE.lunkeep`.
fn lacks_pointer(image: &Path) -> bool {
    !is_remote(image) && (!image.is_file() || StateLocation::BesideImage.check(image).is_err())
}

/// Lists the LUNs that had registrations for the blocks of `image` when `serve` last served them.
pub(super) fn holders(image: &Path) -> io::Result<Vec<Holder>> {
    let root = state_index::root().filter(|root| root.join("serve").is_dir());
    root.map_or(Ok(Vec::new()), |root| Entries::find(root, image)?.index().holders())
}

/// Fails if the current state for the blocks of `image` is unmounted, or was replaced by an older copy.
/// `holders` are the index entries for those blocks.
pub(super) fn check(holders: &[Holder], image: &Path, state: &StateLocation) -> io::Result<()> {
    if holders.is_empty() && !lacks_pointer(image) {
        return Ok(());
    }
    // An error in the image's own state is reported when it is opened.
    let Ok(own) = LunFolder::peek_state(state, image, Access::ReadWrite) else { return Ok(()) };
    for holder in holders.iter().filter(|it| own.as_ref().is_none_or(|(_, own)| own.naa != it.naa)) {
        if let Some((folder, _)) = &holder.state {
            refuse_outdated(folder, holder.naa)?;
        } else if let Some(problem) = changed_mount(holder) {
            return Err(io::Error::other(format!(
                "it has persistent reservations in {}, which {problem}; or to do without them, delete {}",
                holder.folder.display(),
                holder.link.display()
            )));
        }
    }
    match own {
        // A file records its last revision itself.
        Some(_) if image.is_file() => Ok(()),
        Some((folder, identity)) => refuse_outdated(&folder, identity.naa),
        // The index may be unmounted too, and lacks the disks of other users and of earlier releases.
        None => mounts::refuse_new_state(&real_name(&state.folder_of(image))),
    }
}

/// Fails if the state of the LUN `naa` in `folder` is older than its marker.
pub(super) fn refuse_outdated(folder: &Path, naa: Naa) -> io::Result<()> {
    let Some(root) = state_index::root().filter(|root| mark_of(root, naa).exists()) else { return Ok(()) };
    // A lost record permits no write.
    if !registered::is_outdated(&root, folder, naa).map_err(io::Error::other)?
        || LunFolder::summary_in(folder, naa).is_ok_and(|it| it.is_lost)
    {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "the state in {} is an older copy, which lacks later persistent reservations. Put the current state \
         back; or to do without them, delete {}",
        folder.display(),
        mark_of(&root, naa).display()
    )))
}

/// Keeps the index current while `folder` is open. A failure is only logged, because a server must work
/// without a home directory, and a fence must succeed on a full one.
pub(crate) fn watch(folder: &LunFolder) {
    let (image, naa) = (PathBuf::from(&folder.identity().image), folder.identity().naa);
    if !folder.is_authoritative() || !lacks_pointer(&image) {
        return;
    }
    let root = state_index::root().ok_or_else(|| io::Error::other("there is no home directory"));
    let entries = root.and_then(|root| Entries::find(root, &image)).map_err(|error| error.to_string());
    entries.iter().for_each(|entries| entries.remove_deleted(&image, naa));
    let recorded = entries
        .as_ref()
        .ok()
        .filter(|_| !image.is_file())
        .and_then(|it| registered::revision_in(&mark_of(&it.root, naa)));
    let (target, warning) = (link_target(&real_name(folder.path())), std::sync::Once::new());
    folder.watch_reservations(Destination::UserIndex, recorded, move |summary| {
        let update = |it: &Entries| it.update(naa, &target, summary).map_err(|error| error.to_string());
        if let Err(error) = entries.as_ref().map_err(Clone::clone).and_then(update)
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
