//! Finds the optional LUNs whose file system does not respond, before opening them would hold up a start or reload.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::backend::file::bounded;
use crate::settings::lun::LunSettings;
use crate::settings::paths::folder_of;
use crate::tasks;

/// How long hung probes may delay the other LUNs at startup. It is short because a claim with heartbeats ends
/// once its target has been unreachable for 10 seconds.
const START_TIMEOUT: Duration = Duration::from_secs(4);

/// Creates a file in `folder`. Reading would not do, because a frozen file system can still be read.
fn probe(folder: &Path) {
    drop(tempfile::tempfile_in(folder));
}

/// Probes the file system of `lun`, and fails if the probe hangs. A running server can call this repeatedly,
/// because retrying a hung probe does not tie up another thread.
pub fn check(lun: &LunSettings) -> io::Result<()> {
    bounded::call(folder_of(&lun.path), probe)
}

/// The paths of the `luns` whose probes time out. Each hung probe occupies a thread until it returns.
pub(crate) fn unresponsive<'a>(luns: impl Iterator<Item = &'a LunSettings>) -> BTreeSet<&'a Path> {
    let mut probes: BTreeMap<PathBuf, Vec<&Path>> = BTreeMap::new();
    for lun in luns {
        probes.entry(folder_of(&lun.path).into()).or_default().push(&lun.path);
    }
    let ((answer, answers), deadline) = (tasks::channel(), Instant::now() + START_TIMEOUT);
    probes.retain(|folder, _| {
        let (answer, folder) = (answer.clone(), folder.clone());
        let work = move || {
            probe(&folder);
            answer.send(folder);
        };
        tasks::spawn_thread("probe", work).is_ok()
    });
    drop(answer);
    while let Ok(folder) = answers.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
        probes.remove(&folder);
    }
    probes.into_values().flatten().collect()
}
