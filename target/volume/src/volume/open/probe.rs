//! Finds the optional LUNs whose file system does not respond, before opening them would hold up a start or reload.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::backend::file::bounded;
use crate::settings::lun::LunSettings;
use crate::settings::paths::{folder_of, real_name};
use crate::store::StateLocation;
use crate::store::snapshots::Catalog;
use crate::tasks;

/// How long hung probes may delay the other LUNs at startup. It is short because a claim with heartbeats ends
/// once its target has been unreachable for 10 seconds.
const START_TIMEOUT: Duration = Duration::from_secs(4);

/// The file system operation to test before opening a LUN. Reads and writes are separate probes, because a
/// frozen file system can still be read.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Probe {
    /// Create a file in this directory.
    Write(PathBuf),
    /// Read this image.
    Read(PathBuf),
}

impl Probe {
    fn of(lun: &LunSettings, state: &StateLocation) -> Self {
        if lun.read_only && *state != StateLocation::BesideImage {
            Self::Read(lun.path.clone())
        } else {
            Self::Write(folder_of(&lun.path).into())
        }
    }

    fn run(&self) {
        let folder = match self {
            Self::Read(image) if is_ready(image) => return,
            Self::Read(image) => folder_of(image),
            Self::Write(folder) => folder,
        };
        drop(tempfile::tempfile_in(folder));
    }
}

/// Whether `image` can be opened and has no pending snapshot transaction to recover.
fn is_ready(image: &Path) -> bool {
    File::open(image).is_ok()
        && Catalog::load(&real_name(image)).ok().flatten().is_none_or(|catalog| catalog.pending.is_none())
}

/// Probes the file system of `lun`, and fails if the probe hangs. A running server can call this repeatedly,
/// because retrying a hung probe does not tie up another thread.
pub fn check(lun: &LunSettings, state: &StateLocation) -> io::Result<()> {
    let probe = Probe::of(lun, state);
    let (Probe::Write(path) | Probe::Read(path)) = probe.clone();
    bounded::call(&path, move |_| probe.run())
}

/// The paths of the `luns` whose probes time out. Each hung probe occupies a thread until it returns.
pub(crate) fn unresponsive<'a>(
    luns: impl Iterator<Item = &'a LunSettings>,
    state: &StateLocation,
) -> BTreeSet<&'a Path> {
    let mut probes: BTreeMap<Probe, Vec<&Path>> = BTreeMap::new();
    for lun in luns {
        probes.entry(Probe::of(lun, state)).or_default().push(&lun.path);
    }
    let ((answer, answers), deadline) = (tasks::channel(), Instant::now() + START_TIMEOUT);
    probes.retain(|probe, _| {
        let (answer, probe) = (answer.clone(), probe.clone());
        let work = move || {
            probe.run();
            answer.send(probe);
        };
        tasks::spawn_thread("probe", work).is_ok()
    });
    drop(answer);
    while let Ok(probe) = answers.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
        probes.remove(&probe);
    }
    probes.into_values().flatten().collect()
}
