//! The changes that are in force but not saved. Finding them needs no file I/O.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::Configuration;
use crate::settings::model::LunSource;
use crate::settings::part::Part;
use crate::settings::paths::absolute;

impl Configuration {
    /// The parts in which the running configuration differs from the saved one.
    pub(in crate::manager) fn temporary_parts(&self) -> Vec<Part> {
        Part::between(&self.saved(), &self.running())
    }

    /// Takes note that the disk at `from` has moved `to` another path, or is deleted.
    pub(in crate::manager) fn note_departure(&self, from: &Path, to: Option<&Path>) {
        let from = absolute(from);
        let to = to.map(Path::to_owned);
        let saved: BTreeSet<PathBuf> = self.saved().images().map(|image| absolute(&image.path)).collect();
        let mut departed = self.departed.lock();
        for now in departed.values_mut().filter(|now| now.as_ref() == Some(&from)) {
            now.clone_from(&to);
        }
        departed.insert(from, to);
        departed.retain(|path, now| saved.contains(path) && now.as_ref() != Some(path));
    }

    /// Takes note that a disk is served from `path` again.
    pub(in crate::manager) fn note_arrival(&self, path: &Path) {
        self.departed.lock().remove(&absolute(path));
    }

    /// Warns of each saved path that its disk has left.
    pub(in crate::manager) fn stale_paths(&self) -> Vec<String> {
        let remedy = if self.file.is_some() { "save the configuration" } else { "change the command line" };
        let departed = self.departed.lock().clone();
        let mut warnings = Vec::new();
        for image in self.saved().images().take_while(|_| !departed.is_empty()) {
            let fate = match departed.get(&absolute(&image.path)) {
                None => continue,

                Some(None) => "was deleted".into(),
                Some(Some(now)) => format!("is now {}", now.display()),
            };
            let path = image.path.display();
            warnings.push(format!("{path} {fate}, and the next start will refuse the old path; {remedy}"));
        }
        warnings
    }

    /// Describes the changes that a restart would undo.
    pub(in crate::manager) fn describe_temporary(&self) -> Vec<String> {
        let saved = self.saved();
        let running = self.running();
        let departed = self.departed.lock().clone();
        // A rename, a conversion or a deletion lasts even if it is not saved.
        let lasts = |part: &Part| {
            let Part::Lun(lun) = part else { return false };
            let Some(now) = saved.image(lun).and_then(|image| departed.get(&absolute(&image.path))) else {
                return false;
            };
            match running.lun(lun) {
                Some(LunSource::Image(image)) => now.as_ref() == Some(&image.path),
                Some(LunSource::SameAs(_)) => false,
                None => now.is_none(),
            }
        };
        let parts = Part::between(&saved, &running).into_iter().filter(|part| !lasts(part));
        parts.map(|part| part.describe(&saved, &running)).collect()
    }
}
