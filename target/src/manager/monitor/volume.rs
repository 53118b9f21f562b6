//! One thread for each file system that holds images. It runs the file checks and watches the free space.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::file::Watch;
use crate::lun::health::{Block, Finding, STALL_AFTER, State};
use crate::manager::model::FileSystemSpace;
use crate::tasks;

/// A file system is low on space below this percentage of free space, and recovers at `RECOVERED_PERCENT`.
pub(super) const LOW_PERCENT: u64 = 10;
const RECOVERED_PERCENT: u64 = 12;

/// Subtracted from `STALL_AFTER` when deciding whether a file check has stalled. A check starts just after
/// the health monitor polls, so a stall would otherwise be reported one polling interval late.
const SLACK: Duration = Duration::from_millis(200);

/// The file systems, by device number.
#[derive(Default)]
pub(super) struct Volumes(HashMap<u64, Volume>);

/// A handle to the thread that checks one file system. Dropping it ends the thread.
struct Volume {
    jobs: mpsc::Sender<(Vec<Arc<Watch>>, bool)>,
    busy: Busy,
    /// Set when a check of all files has changed a result.
    news: Arc<AtomicBool>,
    /// As of the last check of all files. `None` if no image can grow there.
    space: Arc<Mutex<Option<FileSystemSpace>>>,
}

/// When the running check started.
#[derive(Clone, Default)]
struct Busy(Arc<Mutex<Option<Instant>>>);

impl Volumes {
    /// Starts checking these files, except on file systems that are still busy with the last round. Wakes the
    /// calling thread when a result changes. Unless `all`, skips the files that have a result.
    pub(super) fn check<'a>(&mut self, files: impl Iterator<Item = &'a Arc<Watch>>, all: bool) {
        let mut jobs: HashMap<u64, Vec<_>> = HashMap::new();
        let files = files.filter(|file| all || file.finding().is_none());
        files.for_each(|file| jobs.entry(file.key.device).or_default().push(file.clone()));
        self.0.retain(|device, volume| !all || jobs.contains_key(device) || volume.busy.0.lock().is_some());
        for (device, job) in jobs {
            let volume = match self.0.entry(device) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(place) => match Volume::start() {
                    Ok(volume) => place.insert(volume),
                    Err(error) => {
                        tracing::warn!(%error, "cannot start a thread to check images");
                        continue;
                    }
                },
            };
            let mut since = volume.busy.0.lock();
            if since.is_none() && volume.jobs.send((job, all)).is_ok() {
                *since = Some(Instant::now());
            }
        }
    }

    /// Whether a check of all files has changed a result since the last call.
    pub(super) fn take_news(&self) -> bool {
        self.0.values().filter(|volume| volume.news.swap(false, Ordering::AcqRel)).count() > 0
    }

    /// The space of each file system that has writable images.
    pub(super) fn spaces(&self) -> BTreeMap<u64, FileSystemSpace> {
        let mut spaces = BTreeMap::new();
        for (device, volume) in &self.0 {
            if let Some(space) = volume.space.lock().clone() {
                spaces.insert(*device, space);
            }
        }
        spaces
    }

    /// Returns a `Stalled` finding if a check on the file system of `file` is hung.
    pub(super) fn stall(&self, file: &Watch) -> Option<Finding> {
        let since = (*self.0.get(&file.key.device)?.busy.0.lock())?;
        (since.elapsed() + SLACK >= STALL_AFTER).then(|| Finding {
            state: State::Stalled,
            block: Block::Nothing,
            overwritten: false,
            displaced: false,
            reason: format!("the file system of {} does not respond", file.name()),
        })
    }
}

impl Volume {
    fn start() -> io::Result<Self> {
        let (jobs, queue) = mpsc::channel::<(Vec<Arc<Watch>>, bool)>();
        let (busy, monitor) = (Busy::default(), thread::current());
        let news = Arc::<AtomicBool>::default();
        let (progress, has_news) = (busy.clone(), news.clone());
        let space = Arc::<Mutex<Option<FileSystemSpace>>>::default();
        let thread_space = space.clone();
        tasks::spawn_thread("health-check", move || {
            let mut is_low = false;
            let mut mount_point = None;
            for (files, all) in queue {
                let mut changed = false;
                let measured = measure(&files, &mut mount_point);
                let is_low_now = measured.as_ref().is_some_and(|space| is_low_on_space(space, is_low));
                is_low = is_low_now || is_low && !all;
                if all {
                    *thread_space.lock() = measured;
                }
                for file in files {
                    changed |= file.check(is_low);
                    *progress.0.lock() = Some(Instant::now());
                }
                *progress.0.lock() = None;
                if changed {
                    has_news.fetch_or(all, Ordering::AcqRel);
                    monitor.unpark();
                }
            }
        })?;
        Ok(Self { jobs, busy, news, space })
    }
}

/// The space of the file system of `files`, and how far they can grow. `mount_point` is looked up only once.
fn measure(files: &[Arc<Watch>], mount_point: &mut Option<PathBuf>) -> Option<FileSystemSpace> {
    let mut space = files.iter().find_map(|file| file.file_system())?;
    space.path = mount_point.get_or_insert_with(|| files[0].mount_point()).clone();
    for file in files {
        space.may_grow = space.may_grow.saturating_add(file.unallocated().unwrap_or(0));
    }
    Some(space)
}

/// Whether free space is below the threshold, and the images could grow enough to exhaust it.
fn is_low_on_space(space: &FileSystemSpace, was_low: bool) -> bool {
    let percent = if was_low { RECOVERED_PERCENT } else { LOW_PERCENT };
    space.free < space.size / 100 * percent && space.free / percent * LOW_PERCENT < space.may_grow
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_space_has_hysteresis() {
        for (free, unallocated, was_low, expected) in [
            (900, 5000, false, true),
            (1100, 5000, false, false),
            (1100, 5000, true, true),
            (1300, 5000, true, false),
            (900, 800, false, false),
            (900, 800, true, true),
            (0, 0, true, false),
        ] {
            let space = FileSystemSpace { path: PathBuf::new(), size: 10_000, free, may_grow: unallocated };
            assert_eq!(is_low_on_space(&space, was_low), expected, "{free} {unallocated} {was_low}");
        }
    }
}
