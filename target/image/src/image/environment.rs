//! The access mode, random identifiers and the time. Formats get randomness and time only through
//! [`Environment`], so that tests are reproducible.

use std::fmt;
use std::io;
use std::sync::Arc;

use uuid::Uuid;

use super::provisional::{OPEN, provisional};

/// The mode in which an image is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// The file is never modified, not even for crash recovery.
    ReadOnly,
    /// The file may be modified, even while it is being opened (log replay, truncating a leaked tail).
    ReadWrite,
}

/// The caller's source of randomness and time.
pub trait Environment: Send + Sync + fmt::Debug {
    /// A random identifier (RFC 9562 version 4).
    ///
    /// # Errors
    /// Fails if the system's random source is unavailable.
    fn random_guid(&self) -> io::Result<Uuid>;

    /// Returns the new GUID for an image whose content is about to change, such as a VHDX's data write GUID.
    /// Child images identify their parent by this GUID. It is random, unless it was preset with
    /// `with_content_guid`.
    ///
    /// # Errors
    /// As [`Environment::random_guid`].
    fn content_guid(&self) -> io::Result<Uuid> {
        self.random_guid()
    }

    /// Like [`Environment::content_guid`], for the time until the image is closed.
    #[doc(hidden)]
    fn provisional_guid(&self) -> io::Result<Uuid> {
        self.content_guid().map(|id| provisional(id, OPEN))
    }

    /// The host's boot ID, or nil if it has none.
    fn boot_id(&self) -> Uuid {
        Uuid::nil()
    }

    /// Whether a process has stored `id` since the host booted. A boot may have several IDs.
    fn is_this_boot(&self, id: Uuid) -> bool {
        !id.is_nil() && id == self.boot_id()
    }

    /// Seconds since 1970-01-01T00:00:00Z.
    fn unix_time(&self) -> u64;
}

/// Wraps `inner` so that `content_guid` returns the fixed GUID `content`, which the image's children already
/// accept as their parent's ID.
#[must_use]
pub fn with_content_guid(inner: &Arc<dyn Environment>, content: Uuid) -> Arc<dyn Environment> {
    Arc::new(PresetContentGuid { inner: Arc::clone(inner), content })
}

#[derive(Debug)]
struct PresetContentGuid {
    inner: Arc<dyn Environment>,
    content: Uuid,
}

impl Environment for PresetContentGuid {
    fn random_guid(&self) -> io::Result<Uuid> {
        self.inner.random_guid()
    }

    fn content_guid(&self) -> io::Result<Uuid> {
        Ok(self.content)
    }

    fn provisional_guid(&self) -> io::Result<Uuid> {
        Ok(self.content)
    }

    fn boot_id(&self) -> Uuid {
        self.inner.boot_id()
    }

    fn is_this_boot(&self, id: Uuid) -> bool {
        self.inner.is_this_boot(id)
    }

    fn unix_time(&self) -> u64 {
        self.inner.unix_time()
    }
}
