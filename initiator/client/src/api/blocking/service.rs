//! The disks of a blocking program that `claim`, `lock`, `attach` or the node daemon has started.

use super::{Disk, start_background};
use crate::api::{self, Error};

/// What this process has been given by the `lunkeep-initiator` that runs it; see the
/// [asynchronous `Service`](api::Service).
#[derive(Clone, Debug)]
pub struct Service {
    service: api::Service,
    disks: Vec<Disk>,
}

impl Service {
    /// Connects to the disks that the environment names.
    pub fn from_env() -> Result<Self, Error> {
        let background = start_background()?;
        let service = background.block_on(api::Service::from_env())?;
        let disks = Disk::wrap_all(service.disks(), &background);
        Ok(Self { service, disks })
    }

    /// The disks, in the order of the URLs or of the group's LUNs. There is at least one.
    #[must_use]
    pub fn disks(&self) -> &[Disk] {
        &self.disks
    }

    /// The disk with this name in the group, or in `claim NAME=URL`.
    pub fn disk(&self, name: &str) -> Result<&Disk, Error> {
        Ok(&self.disks[self.service.index_of(name)?])
    }

    /// See [`epoch`](api::Service::epoch).
    #[must_use]
    pub const fn epoch(&self) -> Option<u32> {
        self.service.epoch()
    }
}
