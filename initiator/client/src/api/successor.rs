//! Taking disks over from a live owner that hands them to this node.

use std::time::Duration;

use tokio::task::JoinSet;

use super::disk::Backend;
use super::error::require_runtime;
use super::open_set::OpenSet;
use super::{Claim, Disk, Error, Owner};
use crate::cluster::claim::driver::{ClaimError, Succession};
use crate::tasks;

/// A node that waits for the owner of some LUNs to [hand them over](Claim::hand_over), as the destination of a live
/// migration does. [`Options::succeed`](super::Options::succeed) creates it.
///
/// It gets the disks exactly as the owner left them, or not at all. Dropping it logs out.
#[derive(Debug)]
pub struct Successor {
    set: OpenSet,
    disks: Vec<Disk>,
    owner: Owner,
    path_timeout: Duration,
    /// Follows the owner, so that the caller need not be in [`Successor::wait`].
    following: JoinSet<Result<u32, ClaimError>>,
}

impl Successor {
    pub(super) fn start(set: OpenSet, succession: Succession, path_timeout: Duration) -> Self {
        let disks = set.disks().iter().map(|disk| Disk::new(Backend::Expected(disk.observer()))).collect();
        let owner = Owner(succession.owner());
        let mut following = JoinSet::new();
        following.spawn(tasks::boxed(succession.complete(path_timeout)));
        Self { set, disks, owner, path_timeout, following }
    }

    /// The disks, which can be read once the owner has [admitted](Claim::successor) this node. The owner may still
    /// change them. A write waits for the handover, and fails if that does not come.
    #[must_use]
    pub fn disks(&self) -> &[Disk] {
        &self.disks
    }

    /// The owner that this node expects the disks from.
    #[must_use]
    pub const fn owner(&self) -> Owner {
        self.owner
    }

    /// Waits for the handover. The returned claim sends heartbeats.
    ///
    /// Fails with [`ErrorKind::Busy`](super::ErrorKind::Busy) if the owner parks the disks or dies, or if any other
    /// node gets one of them. Whatever this node has read or received is then out of date, and must be discarded.
    pub async fn wait(mut self) -> Result<Claim, Error> {
        require_runtime()?;
        let attempt = async {
            let followed = self.following.join_next().await.and_then(Result::ok);
            let epoch = followed.unwrap_or(Err(ClaimError::Gone))?;
            self.set.ready().await?;
            Ok(epoch)
        };
        Claim::establish(&self.set, self.path_timeout, attempt).await
    }
}
