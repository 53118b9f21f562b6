//! An open VHD file and its link to its parent.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::fingerprint::Fingerprint;
use super::header::Header;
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
    pub(super) header_at: u64,
    header: Mutex<Header>,
}

impl ParentLink {
    pub(super) const fn new(parent: Backing, header: Header, header_at: u64) -> Self {
        Self { parent, header_at, header: Mutex::new(header) }
    }

    pub(super) fn fingerprint(&self) -> Option<Fingerprint> {
        self.header().fingerprint().filter(|fingerprint| fingerprint.parent == self.parent.id)
    }

    pub(super) fn header(&self) -> MutexGuard<'_, Header> {
        self.header.lock().unwrap_or_else(PoisonError::into_inner)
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

    /// Waits for a header update in progress, and prevents later ones.
    pub(super) fn close(&self) {
        let _header = self.link.as_ref().map(ParentLink::header);
        self.is_closed.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }
}
