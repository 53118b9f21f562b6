//! Errors of persistent state. Each message names the file and says what to do.

use std::io;
use std::path::{Path, PathBuf};

/// Empty for a device, which has no `IMAGE.lunkeep`.
fn takeover_advice(original: &Path) -> String {
    if original.metadata().is_ok_and(|it| !it.is_file()) {
        return String::new();
    }
    format!(
        "Only if that is the disk that was served, and {0} is a new one, delete {0}.lunkeep instead, which \
         leaves it without reservations. ",
        original.display()
    )
}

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
    #[error("cannot {action} {}: {source}", path.display())]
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
    /// The image was copied together with its state directory, so two images have the same identity.
    #[error(
        "state directory {} was copied: it holds the identity of {}, and two LUNs must not share \
         an identity. Rename the directory {} to {} to give {} its own identity, which has no \
         reservations; if it has had other state, put that back instead. {}After `image state move`, \
         serve the new image, or repeat that command if it has failed",
        folder.display(), original.display(), folder.display(), aside.display(), image.display(), takeover_advice(original)
    )]
    Copied {
        /// The directory that holds the copied identity.
        folder: PathBuf,
        /// A suggested new name for `folder`. After the rename, the state is still found for the original
        /// image.
        aside: PathBuf,
        /// The image that the identity belongs to.
        original: PathBuf,
        /// The image that was to be served.
        image: PathBuf,
    },
    /// The LUN state found for this image belongs to a different file, which may still need it. That file
    /// used to be at this image's path, or at the same relative path before the state directory was moved.
    #[error(
        "{} is not the file whose identity and reservations are in {}, and {}.lunkeep does not link it to them. If the \
         original file was moved, or this is a new disk, rename {} to {}, where the original will find it. If this is \
         the same disk, restored or converted, create an empty directory {}.lunkeep, replacing any existing one",
        image.display(), folder.display(), image.display(), folder.display(), aside.display(), image.display()
    )]
    Replaced {
        /// The image.
        image: PathBuf,
        /// The state directory of the earlier image file.
        folder: PathBuf,
        /// A suggested new name for `folder`. After the rename, the state is found only for the earlier image
        /// file.
        aside: PathBuf,
    },
    /// The state is stale: the image has since been served with another copy of it.
    #[error(
        "the state of {} in {} is out of date: the image has since been served with another copy of the state, \
         possibly on an unmounted file system or another host. Use that copy, or copy it here while the image is not \
         served. Only if it is permanently lost, delete the directory {} and move {} to its place, then run `image \
         forget --name --force` on the image: initiators fenced since then will be able to write",
        image.display(), folder.display(), beside.display(), folder.display()
    )]
    Outdated {
        /// The image.
        image: PathBuf,
        /// The directory with the stale state.
        folder: PathBuf,
        /// `IMAGE.lunkeep`, which records that the image was later served with another copy of the state.
        beside: PathBuf,
    },
    /// The counter that detects stale copies of the LUN's state could not be updated in `IMAGE.lunkeep`.
    #[error(
        "{source}. Each start records a number there to detect outdated copies of the image's state: make {} writable, \
         or delete it if there is no other copy",
        folder.display()
    )]
    Unnumbered {
        /// The directory next to the image.
        folder: PathBuf,
        /// Why the write failed.
        source: Box<StoreError>,
    },
    /// The image has state, but it is missing from its recorded location.
    #[error(
        "the state of {} (identity and reservations) should be in {}, according to {}, but is missing. If its file \
         system is not mounted, mount it; if the directory was moved, give the new path with --state DIR, or `state` \
         in the configuration; if it was moved with another name of the image, use `image state move`; if another \
         host has it, share it with that host. Only if it is permanently lost, delete \
         the directory {}: initiators will see a new disk, and fenced initiators will be able to write to it",
        image.display(), folder.display(), word.display(), word.parent().unwrap_or(word).display()
    )]
    Away {
        /// The image.
        image: PathBuf,
        /// Where the state should be.
        folder: PathBuf,
        /// The `moved.json` file that points to `folder`.
        word: PathBuf,
    },
    /// The image is not a regular file, so its state cannot be stored next to it.
    #[error("{} is not a regular file, so its state cannot be kept next to it: give a state directory (--state DIR, or `state` in the configuration)", image.display())]
    NeedsStateFolder {
        /// The image.
        image: PathBuf,
    },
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

    /// Whether the state is unavailable or ambiguous, rather than damaged. A read-only LUN can then be served
    /// with separate state.
    pub(super) const fn is_unavailable(&self) -> bool {
        matches!(self, Self::Away { .. } | Self::Outdated { .. } | Self::Replaced { .. } | Self::Host { .. })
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
