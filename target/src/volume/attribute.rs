//! Keeps the [attribute](served_as) of a LUN's own file current, whether that file is loaded, ejected or
//! closed after a failure. A start can then refuse a copy of the state that lacks a fence.

use std::cell::Cell;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::backend::file::HostFile;
use crate::backend::file::host_file::served_as::{self, ServedAs};
use crate::settings::paths::{folder_of, is_remote};
use crate::store::LunFolder;
use crate::store::files::followed::current_path;

/// The attribute that describes one open LUN.
pub(super) struct Attribute<'a> {
    pub(super) folder: &'a LunFolder,
    /// The path with which the LUN was opened.
    pub(super) name: &'a Path,
}

impl Attribute<'_> {
    /// Records the reservations in the open `file` at `path`, now and after each change. A read-only file is
    /// touched only if the reservations that it has recorded change.
    pub(super) fn watch_open(&self, file: &Arc<HostFile>, path: &Path, read_only: bool) -> io::Result<()> {
        let (folder, naa) = (self.folder, self.folder.identity().naa);
        let mut recorded = None;
        if read_only || !folder.is_authoritative() {
            let served = served_as::of_lun(path, naa)?;
            let Some(served) = served.filter(|_| !folder.is_private()) else { return Ok(()) };
            if !served.is_current(folder.path()).map_err(io::Error::other)? {
                return Ok(());
            }
            recorded = Some((served.revision, served.has_registrations));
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

    /// Records the reservations in the file at `path`, which the LUN no longer has open.
    pub(super) fn watch_closed(&self, path: PathBuf) {
        let (folder, naa) = (self.folder, self.folder.identity().naa);
        if is_remote(&path) || folder.is_private() || matches!(served_as::of_lun(&path, naa), Ok(None)) {
            return;
        }
        // Follow the directory rather than the file, which an offline snapshot replaces.
        let directory = File::open(folder_of(&path)).ok();
        let (state, moved_state) = (folder.path().to_owned(), folder.moved_path());
        let stored = Cell::new(None);
        folder.watch_reservations(None, move |summary| {
            // Closing the LUN must not needlessly wait for this file system.
            if stored.get() == Some(summary) {
                return;
            }
            let moved = directory.as_ref().and_then(current_path).filter(|it| it.is_dir());
            let path = moved.zip(path.file_name()).map_or_else(|| path.clone(), |(at, name)| at.join(name));
            match served_as::advance(&path, naa, summary, moved_state().as_ref().unwrap_or(&state)) {
                Ok(()) => stored.set(Some(summary)),
                Err(error) => served_as::warn_unrecorded(&path, &error),
            }
        });
    }
}
