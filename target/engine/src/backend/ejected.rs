//! Detects that another process has overwritten an ejected medium. Its image stays open, so that an initiator
//! can load it again, but the cached metadata must not be used with other content.
//!
//! [`SwappableDisk`](super::SwappableDisk) consults this before each request, swap or close. The files
//! are compared with their state after this process last changed them.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::{fmt, io};

use parking_lot::Mutex;

use super::file::HostFile;
use super::file::host_file::baseline::Baseline;
use crate::image::Geometry;

/// What has happened to a medium's files since it was ejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SinceEject {
    Unknown,
    Unchanged,
    Overwritten,
}

/// Returns whether the medium is loaded again.
pub(crate) type IsLoaded = Box<dyn Fn() -> bool + Send>;

/// Tracks a medium from its eject until the first comparison after it is loaded.
#[derive(Default)]
pub struct EjectedMedium {
    /// Locked during a comparison, which may hang.
    state: Mutex<State>,
    /// Whether `State::is_loaded` is set.
    is_tracked: AtomicBool,
    is_stale: AtomicBool,
    /// Whether a file had been deleted or replaced when an initiator loaded the medium.
    is_displaced: AtomicBool,
}

#[derive(Default)]
struct State {
    files: Vec<TrackedFile>,
    is_strict: bool,
    is_loaded: Option<IsLoaded>,
    /// The number of [`OwnChange`] guards.
    writers: usize,
    /// Whether no own change has begun since an eject flushed the idle disk.
    is_flushed: bool,
    is_overwritten: bool,
}

struct TrackedFile {
    path: PathBuf,
    file: Weak<HostFile>,
    baseline: Baseline,
}

impl State {
    fn open_files(&self) -> impl Iterator<Item = (Arc<HostFile>, &TrackedFile)> {
        self.files.iter().filter_map(|tracked| Some((tracked.file.upgrade()?, tracked)))
    }

    fn renew_baselines(&mut self) {
        for tracked in &mut self.files {
            tracked.baseline = tracked.file.upgrade().map(|file| Baseline::of(&file)).unwrap_or_default();
        }
    }

    /// Whether a file has changed. Only a strict comparison fails; otherwise an error counts as a change.
    fn differs(&self) -> io::Result<bool> {
        for (file, tracked) in self.open_files() {
            match tracked.baseline.matches(&file) {
                Ok(true) => {}
                Err(error) if self.is_strict => return Err(error),
                _ => return Ok(true),
            }
        }
        Ok(false)
    }
}

/// While this guard exists, changes to the files are attributed to this process.
#[must_use]
pub struct OwnChange<'a>(&'a EjectedMedium);

impl Drop for OwnChange<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.writers -= 1;
        if state.writers == 0 && state.is_loaded.is_some() {
            state.renew_baselines();
        }
    }
}

impl fmt::Debug for EjectedMedium {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EjectedMedium").finish_non_exhaustive()
    }
}

impl EjectedMedium {
    /// Sets the paths and files of the open image. With `is_strict`, an overwrite makes it stale. Blocks.
    pub fn set_files(&self, files: Vec<(PathBuf, Arc<HostFile>)>, is_strict: bool) {
        let mut state = self.state.lock();
        let mut before = std::mem::take(&mut state.files);
        for (path, file) in files {
            let baseline = match before.iter_mut().find(|it| it.file.as_ptr() == Arc::as_ptr(&file)) {
                Some(known) => std::mem::take(&mut known.baseline),
                None if state.is_loaded.is_some() => Baseline::of(&file),
                None => Baseline::default(),
            };
            state.files.push(TrackedFile { path, file: Arc::downgrade(&file), baseline });
        }
        state.is_strict = is_strict;
    }

    /// Starts or continues the tracking. Blocks.
    pub(super) fn track(&self, is_loaded: IsLoaded) -> io::Result<()> {
        let _change = self.begin_change()?;
        let mut state = self.state.lock();
        // An RBD image has no files.
        if !state.files.is_empty() && !is_loaded() {
            state.is_loaded = Some(is_loaded);
            self.is_tracked.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Records a flush. The disk must have been idle since that flush began.
    pub(super) fn set_flushed(&self) {
        self.state.lock().is_flushed = true;
    }

    /// Whether the medium is still ejected and has nothing to flush. Fails as [`Self::check`].
    ///
    /// A flush must then be skipped. As an own change it would hide an overwrite, and a VHDX would punch its
    /// remaining free blocks out of the new content.
    pub(super) fn is_flushed(&self) -> io::Result<bool> {
        if !self.needs_check() {
            return Ok(false);
        }
        let mut state = self.state.lock();
        self.refresh(&mut state)?;
        Ok(state.is_loaded.is_some() && state.is_flushed && state.writers == 0)
    }

    /// Whether I/O must call [`Self::check`] or [`Self::begin_change`] first.
    pub(super) fn needs_check(&self) -> bool {
        self.is_tracked.load(Ordering::Acquire)
            || self.is_stale()
            || self.is_displaced.load(Ordering::Acquire)
    }

    /// Fails while writes would be lost, because a file was displaced before the load. The monitor needs a
    /// second to find that out. Blocks only in that case.
    pub(super) fn check_writable(&self) -> io::Result<()> {
        if self.is_displaced.load(Ordering::Acquire) && self.check_paths(&self.state.lock()) {
            return Err(io::Error::other("the image was deleted or replaced while it was ejected"));
        }
        Ok(())
    }

    /// Updates and returns `is_displaced`.
    fn check_paths(&self, state: &State) -> bool {
        let is_displaced = state.open_files().any(|(file, tracked)| file.is_displaced(&tracked.path));
        self.is_displaced.store(is_displaced, Ordering::Release);
        is_displaced
    }

    /// Checks that the open image can be loaded as it is. That includes a raw image with new content of the
    /// same size, once `announce` has succeeded. Blocks.
    pub(crate) fn prepare_load(
        &self,
        geometry: Geometry,
        announce: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let mut state = self.state.lock();
        self.refresh(&mut state)?;
        if state.is_overwritten {
            state.renew_baselines();
            for (file, _) in state.open_files() {
                if file.current_len()?.abs_diff(geometry.size) >= geometry.logical_block.into() {
                    return Err(io::Error::other("the ejected image was resized; `ctl lun insert` loads it"));
                }
            }
            announce()?;
            state.is_overwritten = false;
        }
        self.check_paths(&state);
        Ok(())
    }

    /// Whether the image's cached metadata is known to be unusable.
    pub fn is_stale(&self) -> bool {
        self.is_stale.load(Ordering::Acquire)
    }

    /// Records an overwrite that another check has found.
    pub fn set_stale(&self) {
        self.is_stale.store(true, Ordering::Release);
    }

    /// Compares the files now. An overwrite is remembered until the new content is loaded. Blocks.
    pub fn compare(&self) -> SinceEject {
        let mut state = self.state.lock();
        let compared = self.refresh(&mut state);
        if state.is_overwritten || self.is_stale() {
            SinceEject::Overwritten
        } else if compared.is_ok() && state.is_loaded.is_some() {
            SinceEject::Unchanged
        } else {
            SinceEject::Unknown
        }
    }

    /// Compares the files, and fails if the image is stale or may be. Blocks.
    pub fn check(&self) -> io::Result<()> {
        self.refresh(&mut self.state.lock())
    }

    /// As [`Self::check`], before this process changes the files.
    pub fn begin_change(&self) -> io::Result<OwnChange<'_>> {
        let mut state = self.state.lock();
        self.refresh(&mut state)?;
        state.writers += 1;
        state.is_flushed = false;
        Ok(OwnChange(self))
    }

    /// Forgets the files and any overwrite, because another image is open now.
    pub(super) fn reset(&self) {
        let mut state = self.state.lock();
        (state.files, state.is_overwritten) = Default::default();
        self.is_stale.store(false, Ordering::Release);
        self.is_displaced.store(false, Ordering::Release);
    }

    fn refresh(&self, state: &mut State) -> io::Result<()> {
        // Ask first, so that the last comparison follows the load.
        let is_loaded = state.is_loaded.as_ref().map(|is_loaded| is_loaded());
        if is_loaded.is_some() && state.writers == 0 && !self.is_stale() && state.differs()? {
            state.is_overwritten = true;
            self.is_stale.fetch_or(state.is_strict, Ordering::Release);
        }
        if is_loaded == Some(true) {
            state.is_loaded = None;
            self.is_tracked.store(false, Ordering::Release);
        }
        let reason = "the ejected image was modified by another process; `ctl lun insert` loads it";
        if self.is_stale() { Err(io::Error::other(reason)) } else { Ok(()) }
    }
}
