//! A claim for blocking programs.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::{Disk, start_background};
use crate::api::background::Background;
use crate::api::{self, Error, Options, Owner, Status};
use crate::cluster::claim::Lease;

/// One or more LUNs that this node owns. It dereferences to the first of its [`disks`](Self::disks).
///
/// It has the guarantees of the [asynchronous `Claim`](api::Claim). Clones and their disks share the claim. End
/// it with [`park`](Self::park); dropping it leaves the LUNs reserved as a crash would.
#[derive(Clone, Debug)]
pub struct Claim {
    disks: Vec<Disk>,
    claim: api::Claim,
    background: Arc<Background>,
}

impl Claim {
    /// Claims the LUNs if no other node has them; see [`Options::acquire`].
    pub fn acquire(options: impl Into<Options>) -> Result<Self, Error> {
        let background = start_background()?;
        let claim = background.block_on(options.into().acquire())?;
        Ok(Self::wrap(claim, background))
    }

    /// Fences `owner` and claims the LUNs; see [`Options::take_over`].
    pub fn take_over(options: impl Into<Options>, owner: Owner) -> Result<Self, Error> {
        let background = start_background()?;
        let claim = background.block_on(options.into().take_over(owner))?;
        Ok(Self::wrap(claim, background))
    }

    pub(super) fn wrap(claim: api::Claim, background: Arc<Background>) -> Self {
        Self { disks: Disk::wrap_all(claim.disks(), &background), claim, background }
    }

    /// The disks, in the order in which they were given to [`Options::new`] and [`Options::disk`].
    #[must_use]
    pub fn disks(&self) -> &[Disk] {
        &self.disks
    }

    /// The status. `borrow` returns its current value.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<Status> {
        self.claim.status()
    }

    /// How long no successor can start. Check it before acting as the owner without the disks, for example
    /// before answering from memory. See [`lease`](api::Claim::lease).
    #[must_use]
    pub fn lease(&self) -> Lease {
        self.claim.lease()
    }

    /// A number that increases with every exclusive claim of the LUNs, for use as a fencing token.
    #[must_use]
    pub const fn epoch(&self) -> u32 {
        self.claim.epoch()
    }

    /// Waits until the claim has ended, and returns why; see [`lost`](api::Claim::lost).
    pub fn lost(&self) -> Error {
        self.background.block_on(self.claim.lost())
    }

    /// Whether the service should finish, because [`Standby::run`](super::Standby::run) is shutting down or the
    /// claim has ended.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.claim.is_stopping()
    }

    /// Sleeps for `limit`, but wakes as soon as the service should finish. Returns
    /// [`is_stopping`](Self::is_stopping).
    pub fn wait_for_stop(&self, limit: Duration) -> bool {
        self.background.block_on(async { tokio::time::timeout(limit, self.claim.stopping()).await.is_ok() })
    }

    /// Reports that the service works, so that a deadlocked one is replaced; see
    /// [`report_healthy`](api::Claim::report_healthy).
    pub fn report_healthy(&self, next_within: Duration) {
        self.claim.report_healthy(next_within);
    }

    /// Flushes, and leaves the LUNs to the next node of the cluster; see [`park`](api::Claim::park).
    pub fn park(&self) -> Result<(), Error> {
        self.sync_disks()?;
        self.background.block_on(self.claim.park())
    }

    /// Flushes, and opens the LUNs to any initiator; see [`release`](api::Claim::release).
    pub fn release(&self) -> Result<(), Error> {
        self.sync_disks()?;
        self.background.block_on(self.claim.release())
    }

    /// See [`peers`](api::Claim::peers).
    pub fn peers(&self) -> Result<Vec<Owner>, Error> {
        self.background.block_on(self.claim.peers())
    }

    /// See [`fence`](api::Claim::fence).
    pub fn fence(&self, peer: Owner) -> Result<(), Error> {
        self.background.block_on(self.claim.fence(peer))
    }

    /// Lost writes are reported to the handle that made them, and these disks are not those of `self.claim`.
    fn sync_disks(&self) -> Result<(), Error> {
        for disk in &self.disks {
            disk.sync()?;
        }
        Ok(())
    }
}

impl Deref for Claim {
    type Target = Disk;

    fn deref(&self) -> &Disk {
        &self.disks[0]
    }
}

impl DerefMut for Claim {
    fn deref_mut(&mut self) -> &mut Disk {
        &mut self.disks[0]
    }
}
