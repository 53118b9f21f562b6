//! Keeps the [attribute](served_as) of a LUN's own file current, whether that file is loaded, ejected or
//! closed after a failure. A start can then refuse a copy of the state that lacks a fence.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::backend::file::HostFile;
use crate::backend::file::host_file::served_as::{self, ServedAs};
use crate::settings::paths::{is_remote, real_name};
use crate::store::LunFolder;

/// The attribute that describes one open LUN.
pub(super) struct Attribute<'a> {
    pub(super) folder: &'a LunFolder,
    /// The path with which the LUN was opened.
    pub(super) name: &'a Path,
}

impl Attribute<'_> {
    /// Records the reservations in the open `file` at `path`, now and after each change. A read-only file is
    /// touched only after a change, and only if it belongs to this LUN.
    pub(super) fn watch_open(&self, file: &Arc<HostFile>, path: &Path, read_only: bool) -> io::Result<()> {
        let (folder, naa) = (self.folder, self.folder.identity().naa);
        let mut recorded = None;
        if read_only || !folder.is_authoritative() {
            recorded = match served_as::of_lun(path, naa)?.filter(|_| !folder.is_private()) {
                Some(served) if served.is_current(folder.path()).map_err(io::Error::other)? => {
                    Some((served.revision, served.has_registrations))
                }
                None if self.is_replacement(path)? => {
                    let now = folder.summary().get();
                    Some((now.revision, now.has_registrations))
                }
                _ => return Ok(()),
            };
        }
        let (name, file) = (self.name.to_owned(), Arc::downgrade(file));
        folder.watch_reservations(served_as::last_revision(path, naa), move |summary| {
            if recorded != Some((summary.revision, summary.has_registrations))
                && let Some(file) = file.upgrade()
            {
                file.note_served_as(&ServedAs::new(naa, summary, name.clone()));
            }
        });
        Ok(())
    }

    /// Whether the file at `path` continues this LUN at the next start, and has no other name or registrations.
    fn is_replacement(&self, path: &Path) -> io::Result<bool> {
        let folder = self.folder;
        Ok(folder.is_authoritative()
            && path.symlink_metadata().is_ok_and(|it| it.is_file() && it.nlink() == 1)
            && served_as::read(path)?.is_none_or(|(it, _)| !it.has_registrations)
            && LunFolder::readable_state_in(folder.path())
                .is_some_and(|(_, it)| it.naa == folder.identity().naa))
    }

    /// Records the reservations in the file that the LUN had open at `path`, and in any that continues it under
    /// the LUN's name. No descriptor is kept, so that their file system can be unmounted for a repair.
    pub(super) fn watch_closed(&self, path: PathBuf) {
        let (folder, naa) = (self.folder, self.folder.identity().naa);
        if is_remote(&path) || folder.is_private() {
            return;
        }
        let (name, state, moved_state) = (self.name.to_owned(), folder.current_path(), folder.moved_path());
        let (opened, is_authoritative) = (folder.path().to_owned(), folder.is_authoritative());
        folder.watch_reservations(None, move |summary| {
            let now = moved_state().unwrap_or_else(|| real_name(&opened));
            let moved = moved_along(&path, &state, &now);
            for path in BTreeSet::from_iter([&name, &path].into_iter().chain(&moved)) {
                if let Err(error) = served_as::advance(path, naa, summary, &now) {
                    served_as::warn_unrecorded(path, &error);
                }
            }
            let lun = ServedAs::new(naa, summary, name.clone());
            if is_authoritative && let Err(error) = mark_replacement(&lun, &opened) {
                served_as::warn_unrecorded(&name, &error);
            }
        });
    }
}

/// If a copy of the state that lacks the registrations of `lun` has taken the place of its `state`, records them
/// in the file that has its name. That file may be a copy too, whose attribute would accept the state.
fn mark_replacement(lun: &ServedAs, state: &Path) -> io::Result<()> {
    if !lun.has_registrations || !lun.path.symlink_metadata().is_ok_and(|it| it.is_file()) {
        return Ok(());
    }
    let found = LunFolder::state_in(state).map_err(io::Error::other)?;
    let Some((state, _)) = found.filter(|(_, identity)| identity.naa == lun.naa) else { return Ok(()) };
    let accepts = |served: &ServedAs| served.is_current(&state).map_err(io::Error::other);
    if accepts(lun)? {
        return Ok(());
    }
    match served_as::read(&lun.path)? {
        // This attribute refuses the state too, and may protect other fences.
        Some((old, _)) if old.has_registrations && (old.naa != lun.naa || !accepts(&old)?) => Ok(()),
        _ => served_as::mark_copy(lun),
    }
}

/// Where `path` is if it has kept its position relative to a directory that was moved from `old` to `new`.
fn moved_along(path: &Path, old: &Path, new: &Path) -> Option<PathBuf> {
    old.ancestors().zip(new.ancestors()).find_map(|(old, new)| Some(new.join(path.strip_prefix(old).ok()?)))
}
