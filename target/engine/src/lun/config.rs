//! The configuration of a logical unit.

use std::sync::Arc;

use crate::backend::SwappableDisk;
use crate::device::LogicalUnitConfig;
use crate::image::Disk;
use crate::store::write_cache::WriteCache;
use crate::store::{AlwaysOwner, AuditTrail, LunStateStore, MemoryState, Ownership, ParameterStore};

/// The configuration of one logical unit.
#[derive(Debug)]
pub struct UnitConfig {
    /// Identity and geometry.
    pub device: LogicalUnitConfig,
    /// The medium. For a [`Backend`](crate::backend::Backend) of your own, use
    /// [`into_disk`](crate::backend::into_disk).
    pub disk: Arc<dyn Disk>,
    /// The storage and ownership of its reservations.
    pub reservations: ReservationConfig,
    /// The store for saved mode pages and other parameters. Its content overrides `device.saved`.
    pub parameters: Arc<dyn ParameterStore>,
}

impl UnitConfig {
    pub(crate) fn write_cache(&self) -> Option<WriteCache> {
        self.disk.as_any()?.downcast_ref::<SwappableDisk>()?.write_cache()
    }
}

/// Where a logical unit's reservations are stored, and which process may serve it.
#[derive(Clone, Debug)]
pub struct ReservationConfig {
    /// The store for the reservation record.
    pub store: Arc<dyn LunStateStore>,
    /// Whether this process may serve the unit.
    pub ownership: Arc<dyn Ownership>,
    /// The audit log of reservation changes.
    pub audit: Option<Arc<AuditTrail>>,
}

impl ReservationConfig {
    /// Reservations in memory only, for tests and temporary media.
    #[must_use]
    pub fn in_memory() -> Self {
        Self { store: Arc::new(MemoryState::default()), ownership: Arc::new(AlwaysOwner), audit: None }
    }
}
