//! What a logical unit is made from.

use std::sync::Arc;

use crate::device::LogicalUnitConfig;
use crate::image::Disk;
use crate::store::{AlwaysOwner, AuditTrail, LunStateStore, MemoryState, Ownership, ParameterStore};

/// One logical unit.
#[derive(Debug)]
pub struct UnitConfig {
    /// Identity and shape.
    pub device: LogicalUnitConfig,
    /// The medium. For a [`Backend`](crate::backend::Backend) of your own, use [`into_disk`](crate::backend::into_disk).
    pub disk: Arc<dyn Disk>,
    /// Where its reservations are kept.
    pub reservations: ReservationConfig,
    /// Where its mode parameters and what else it keeps are. What is found there replaces `device.saved`.
    pub parameters: Arc<dyn ParameterStore>,
}

/// Where the reservations of a logical unit are kept, and who may serve it.
#[derive(Clone, Debug)]
pub struct ReservationConfig {
    /// The record.
    pub store: Arc<dyn LunStateStore>,
    /// Whether this process may serve the unit.
    pub ownership: Arc<dyn Ownership>,
    /// Where every change is written down for people.
    pub audit: Option<Arc<AuditTrail>>,
}

impl ReservationConfig {
    /// Reservations that end with the process: for tests, and for media that are made for one run.
    #[must_use]
    pub fn in_memory() -> Self {
        Self { store: Arc::new(MemoryState::default()), ownership: Arc::new(AlwaysOwner), audit: None }
    }
}
