//! An open VHD file and its link to its parent.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};

use super::fingerprint::Fingerprint;
use super::layout::Layout;
use crate::image::chain::Backing;
use crate::image::{BlockFile, FileVersion};

/// One open file of a VHD chain. Gives access to the link to the parent while the disk does I/O.
#[derive(Debug)]
pub struct Layer {
    pub(super) file: Arc<dyn BlockFile>,
    pub(super) link: Option<ParentLink>,
    /// The version of the file whose tables were loaded.
    pub(super) version: Option<FileVersion>,
    is_closed: AtomicBool,
}

#[derive(Debug)]
pub(super) struct ParentLink {
    pub(super) parent: Backing,
    /// Where the open child can store a fingerprint.
    pub(super) fingerprint_at: Option<u64>,
    fingerprint: Mutex<Option<Fingerprint>>,
}

impl ParentLink {
    pub(super) fn new(parent: Backing, layout: &Layout) -> Self {
        // A fingerprint in the header would hide the new one.
        let fingerprint_at = layout.fingerprint_at.filter(|_| layout.header.fingerprint().is_none());
        let fingerprint =
            Mutex::new(layout.fingerprint.filter(|fingerprint| fingerprint.parent == parent.id));
        Self { parent, fingerprint_at, fingerprint }
    }

    pub(super) fn fingerprint(&self) -> Option<Fingerprint> {
        *self.lock()
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Option<Fingerprint>> {
        self.fingerprint.lock()
    }
}

impl Layer {
    pub(super) fn new(file: Arc<dyn BlockFile>, link: Option<ParentLink>) -> Arc<Self> {
        Arc::new(Self {
            version: file.version().ok().flatten(),
            file,
            link,
            is_closed: AtomicBool::new(false),
        })
    }

    /// Whether no file of the chain has been modified since it was opened.
    pub(super) fn is_unmodified(&self) -> bool {
        let parent = self.link.as_ref().and_then(|link| link.parent.disk().vhd_layer());
        self.file.version().ok().flatten() == self.version
            && parent.is_none_or(|parent| parent.is_unmodified())
    }

    /// Waits for a fingerprint update in progress, and prevents later ones.
    pub(super) fn close(&self) {
        let _fingerprint = self.link.as_ref().map(ParentLink::lock);
        self.is_closed.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }
}
