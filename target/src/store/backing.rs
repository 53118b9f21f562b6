//! The backing files on which a qcow2 image was written.

use serde::{Deserialize, Serialize};

use super::record::Record;

/// Stored in `backing.json`.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct BackingFiles {
    /// The nearest first, each followed by its extents.
    pub(crate) files: Vec<BackingFile>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct BackingFile {
    /// The last component of the name that refers to it.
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
    /// Whether `now` differs from the recorded backing file of the same name. An unknown name does not count
    /// as a change, since it comes from a rebase or an external snapshot.
    pub(crate) fn has_changed(&self, now: &BackingFile) -> bool {
        // tar and some file systems keep only whole seconds.
        let has_time = |old: i64| [old, old - old.rem_euclid(1000)].contains(&now.modified);
        let mut named = self.files.iter().filter(|old| old.name == now.name).peekable();
        named.peek().is_some() && !named.any(|old| old.len == now.len && has_time(old.modified))
    }
}
