//! An open VHD file and its link to its parent.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::header::Header;
use crate::image::BlockFile;
use crate::image::chain::Backing;

/// One open file of a VHD chain. Gives access to the link to the parent while the disk does I/O.
#[derive(Debug)]
pub struct Layer {
    pub(super) file: Arc<dyn BlockFile>,
    pub(super) link: Option<ParentLink>,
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

    pub(super) fn header(&self) -> MutexGuard<'_, Header> {
        self.header.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Layer {
    pub(super) fn new(file: Arc<dyn BlockFile>, link: Option<ParentLink>) -> Arc<Self> {
        Arc::new(Self { file, link, is_closed: AtomicBool::new(false) })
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
