//! The backing files on which a qcow2 image was written.

use serde::{Deserialize, Serialize};

use super::record::Record;

/// Stored in `backing.json`.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct BackingFiles {
    /// The nearest first.
    pub(crate) files: Vec<BackingFile>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct BackingFile {
    /// As its child names it.
    pub(crate) name: String,
    pub(crate) len: u64,
    /// In milliseconds since 1970.
    pub(crate) modified: i64,
}

impl Record for BackingFiles {
    const KIND: &'static str = "backing files";
    const VERSION: u32 = 1;
}

impl BackingFiles {
    /// The first file that differs in `now`. One with another name, and those below it, come from a rebase.
    pub(crate) fn first_changed(&self, now: &Self) -> Option<&str> {
        let mut pairs = self.files.iter().zip(&now.files).take_while(|(old, new)| old.name == new.name);
        // tar and some file systems keep only whole seconds.
        let is_kept = |old: i64, new| [old, old - old.rem_euclid(1000)].contains(&new);
        pairs
            .find(|(old, new)| old.len != new.len || !is_kept(old.modified, new.modified))
            .map(|(old, _)| &*old.name)
    }
}
