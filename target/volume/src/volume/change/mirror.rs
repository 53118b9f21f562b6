//! Copies a served disk to a [`Destination`] while I/O continues, and switches the LUN to it.
//!
//! One pass copies everything, and what was written meanwhile is copied again until little is left. That rest
//! is copied while I/O is paused. Until the switch the LUN's image is complete, so a failure or a crash loses
//! only the copy.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use super::destination::{Destination, Install};
use super::names::check_unmodified;
use super::online::{self, DRAIN_TIMEOUT};
use super::snapshots::Progress;
use crate::backend::MirroredDisk;
use crate::backend::file::ParentFolders;
use crate::image::copy::{Before, Copier};
use crate::image::{CopyError, Disk};
use crate::volume::create::new_image::ImageSink;
use crate::volume::error::{VolumeError, at};
use crate::volume::lun::PreparedLun;

/// Bytes that are copied at a time, and between two flushes of the copy. A long flush would delay those of other
/// LUNs on its file system, and hide how fast the copy really is.
const WINDOW: u64 = 256 << 20;

/// A copy of a LUN that lacks only the latest writes. Dropping it removes the copy.
pub(super) struct Mirror<'a> {
    follower: Follower<'a>,
    destination: Destination,
}

impl<'a> Mirror<'a> {
    /// Copies the LUN to `destination`. Blocks.
    pub(super) fn start(
        lun: &'a PreparedLun,
        parents: &Arc<ParentFolders>,
        (mut destination, sink): (Destination, ImageSink),
        progress: &'a Progress,
    ) -> Result<Self, VolumeError> {
        check_source(lun, parents)?;
        let disk = lun.disk.exchange(DRAIN_TIMEOUT, |source| {
            let disk = Arc::new(MirroredDisk::new(source));
            (Some(disk.clone() as Arc<dyn Disk>), Ok::<_, VolumeError>(disk))
        })?;
        let mut follower = Follower { lun, disk, progress, sink, unflushed: 0 };
        let size = follower.disk.geometry().size;
        let mut done = 0;
        while done < size {
            let end = size.min(done + WINDOW);
            follower.disk.track_up_to(end);
            follower.copy(&destination, done..end, Pass::First)?;
            done = end;
        }
        destination.prepare(parents)?;
        follower.sink.reopened(destination.disk().clone(), destination.path());
        follower.catch_up(&destination)?;
        Ok(Self { follower, destination })
    }

    /// Completes the copy, and installs it while I/O is paused. Blocks.
    pub(super) fn switch(
        self,
        parents: &Arc<ParentFolders>,
        install: impl Install,
    ) -> Result<(), VolumeError> {
        let Self { mut follower, destination } = self;
        let lun = follower.lun;
        check_source(lun, parents)?;
        follower.catch_up(&destination)?;
        let complete = |served: &Arc<dyn Disk>, destination: &Destination| {
            if !follower.is(served) {
                return Err(VolumeError::Interrupted);
            }
            follower.copy_backlog(destination, 0)
        };
        destination.serve(lun, parents, complete, install)
    }
}

/// Flushes the LUN, and checks that its files hold what initiators have written.
fn check_source(lun: &PreparedLun, parents: &ParentFolders) -> Result<(), VolumeError> {
    check_unmodified(lun, parents).map_err(VolumeError::Modified)?;
    if online::is_truncated(lun) {
        return Err(VolumeError::Truncated(lun.image().spec.path.clone()));
    }
    Ok(lun.disk.flush()?)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    /// The range is still zero in the copy.
    First,
    Again,
}

/// Keeps a copy up with the writes to its LUN.
struct Follower<'a> {
    lun: &'a PreparedLun,
    disk: Arc<MirroredDisk>,
    progress: &'a Progress,
    sink: ImageSink,
    unflushed: u64,
}

impl Follower<'_> {
    fn is(&self, disk: &Arc<dyn Disk>) -> bool {
        std::ptr::addr_eq(Arc::as_ptr(disk), Arc::as_ptr(&self.disk))
    }

    /// Leaves little to copy and to flush. The second round covers the writes during the first flush.
    fn catch_up(&mut self, to: &Destination) -> Result<(), VolumeError> {
        for _ in 0..2 {
            self.copy_backlog(to, MirroredDisk::SMALL_BACKLOG)?;
            self.disk.release();
            self.flush(to)?;
        }
        Ok(())
    }

    fn copy_backlog(&mut self, to: &Destination, tolerated: u64) -> Result<(), VolumeError> {
        while let Some(range) = self.disk.take(tolerated) {
            let mut start = range.start;
            while start < range.end {
                let end = range.end.min(start + WINDOW);
                self.copy(to, start..end, Pass::Again)?;
                start = end;
            }
        }
        Ok(())
    }

    fn flush(&mut self, to: &Destination) -> Result<(), VolumeError> {
        self.unflushed = 0;
        to.disk().flush().map_err(at(to.path()))
    }

    fn copy(&mut self, to: &Destination, range: Range<u64>, pass: Pass) -> Result<(), VolumeError> {
        let size = self.disk.geometry().size;
        let mut done = range.start;
        let mut progress = |offset: u64| {
            if pass == Pass::Again {
                self.disk.copied(offset - done);
            }
            done = offset;
            let reached = self.progress.reach(if pass == Pass::First { offset } else { size }, size);
            if reached.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        let before = if pass == Pass::First { Before::Zeros } else { Before::Unknown };
        let mut copier = Copier::new(&mut self.sink, before, &mut progress);
        copier.copy(&*self.disk, range).map_err(|error| match error {
            CopyError::Read(error) => error.into(),
            CopyError::Write(error) => at(to.path())(error),
            CopyError::Stopped => VolumeError::Interrupted,
        })?;
        self.unflushed += copier.changed();
        if self.unflushed >= WINDOW {
            self.flush(to)?;
        }
        Ok(())
    }
}

/// Stops recording the LUN's writes, unless it has another disk by now.
impl Drop for Follower<'_> {
    fn drop(&mut self) {
        self.disk.release();
        if Arc::strong_count(&self.disk) > 1 {
            let source = |disk| if self.is(&disk) { self.disk.source().clone() } else { disk };
            // If I/O does not drain, the recording goes on, which does no harm.
            drop(
                self.lun.disk.exchange(DRAIN_TIMEOUT, |disk| (Some(source(disk)), Ok::<_, VolumeError>(()))),
            );
        }
    }
}
