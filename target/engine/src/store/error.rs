//! Errors of persistent state. Each message names the file and says what to do.

use std::io;
use std::path::{Path, PathBuf};

use super::stat::owner_note;

fn discard_advice(damaged: &Path) -> &'static str {
    if damaged.ends_with("reservations.json") {
        "use `lunkeep-initiator pr replace-lost`. Deleting both it and has-reservations lets fenced initiators write"
    } else {
        "delete it to create a new one; its content is then lost, and initiators may see a different disk or target"
    }
}

/// Why state could not be loaded or saved.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// A file operation failed.
    #[error("cannot {action} {}: {source}{}", path.display(), owner_note(path, source))]
    Host {
        /// The operation, as a verb.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The file is corrupt.
    #[error(
        "state file {} is damaged: {reason}. Restore it from a backup. Only if there is none, {}",
        path.display(), discard_advice(path)
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// The file was written by a newer program.
    #[error("state file {} has format version {found}; this program supports version {known}: use a newer lunkeep-target", path.display())]
    NewerVersion {
        /// The file.
        path: PathBuf,
        /// Its version.
        found: u32,
        /// The newest version that this program knows.
        known: u32,
    },
    /// Another process holds the state directory's lock.
    #[error("image {} is being served by another process (it holds {})", image.display(), lock.display())]
    InUse {
        /// The image.
        image: PathBuf,
        /// The lock file.
        lock: PathBuf,
    },
    /// A disk has a second state, for example beside a symbolic link to it.
    #[error("{} has two states, of which {} has other persistent reservations", link.display(), folder.display())]
    Rival {
        /// The name under which the image was given.
        link: PathBuf,
        /// The second state.
        folder: PathBuf,
    },
    /// An earlier release has moved the image's state, and only an older copy of it was found.
    #[error("the state of {} in {} is older than the image's last start", image.display(), folder.display())]
    Outdated {
        /// The image.
        image: PathBuf,
        /// The directory with the older copy.
        folder: PathBuf,
    },
    /// An earlier release has moved the image's state, and it was not found.
    #[error("the state of {} is missing from {}", image.display(), folder.display())]
    Away {
        /// The image.
        image: PathBuf,
        /// Where the state should be.
        folder: PathBuf,
    },
    /// The disk has no durable place beside it.
    #[error(
        "{} is {}, so its state cannot be kept next to it: {}give a state directory (--state DIR, or `state` in the configuration)",
        image.display(),
        if *is_file { "mounted without its directory" } else { "not a regular file" },
        if *is_file { "mount that directory instead, or " } else { "" }
    )]
    NeedsStateFolder {
        /// The image.
        image: PathBuf,
        /// Whether it is a regular file.
        is_file: bool,
    },
    /// `IMAGE.lunkeep` cannot be created.
    #[error("{0}. Give a state directory with --state, or serve the image read-only")]
    NoPlace(Box<Self>),
    /// The path is not valid UTF-8, and so cannot be stored in a state file.
    #[error("the path {} is not valid UTF-8: rename the image", path.display())]
    NotUtf8 {
        /// The path.
        path: PathBuf,
    },
}

impl StoreError {
    /// The file whose storage has [failed](super::stat::is_failure), if that is the error.
    pub(crate) fn failed_path(&self) -> Option<&Path> {
        match self {
            Self::Host { path, source, .. } if super::stat::is_failure(source) => Some(path),
            _ => None,
        }
    }

    /// Whether the state is unavailable, rather than damaged. A read-only LUN can then do without it.
    pub(super) const fn is_unavailable(&self) -> bool {
        !matches!(self, Self::Damaged { .. } | Self::NewerVersion { .. } | Self::NotUtf8 { .. })
    }

    /// Whether the file system is full or over quota.
    pub(super) fn is_full(&self) -> bool {
        let full = [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded];
        matches!(self, Self::Host { source, .. } if full.contains(&source.kind()))
    }

    /// Returns a closure for `map_err` that wraps an I/O error.
    pub(super) fn host(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Host { action, path, source }
    }
}
