//! The sessions to disks that a program claims together, and the status that it publishes for them.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tokio::sync::watch;

use super::status::{Status, Tracker};
use crate::cluster::claim::Lease;
use crate::cluster::claim::driver::{
    ClaimError, ClaimOptions, ClaimSet, Claimed, ClaimedConfig, Pulse, StandbyEvent,
};

/// Why the disks cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum SetError {
    #[error(transparent)]
    Claim(#[from] ClaimError),
    #[error("two of the URLs lead to the same disk, {0}; list each disk once")]
    SameDisk(String),
}

/// A [`ClaimSet`] with its status. Clones share the sessions.
#[derive(Clone, Debug)]
pub struct OpenSet {
    set: ClaimSet,
    tracker: Arc<Tracker>,
}

impl OpenSet {
    /// Logs in to the disks, of which there must be at least one. The set reports its state to `status`. Its
    /// disks are taken in the order of their designators, so nodes may list them in any order.
    pub async fn open(
        configs: Vec<ClaimedConfig>,
        options: &ClaimOptions,
        status: watch::Sender<Status>,
    ) -> Result<Self, SetError> {
        let name = configs[0].lun.engine.identity.name.clone();
        let targets: Vec<_> = configs.iter().map(|config| config.lun.target.clone()).collect();
        let portals: Vec<_> = configs.iter().map(|config| config.lun.portals.first().cloned()).collect();
        let pulses = Pulse::of_disks(configs.len());
        let opening = configs.into_iter().zip(pulses);
        let disks =
            try_join_all(opening.map(|(config, pulse)| Claimed::open_in_set(config, options.clone(), pulse)))
                .await?;
        let designators: Vec<_> = disks.iter().map(|disk| disk.designator().to_owned()).collect();
        for later in 0..disks.len() {
            for earlier in 0..later {
                // Unrelated servers can use the same designator: tgt derives it from the target and LUN numbers.
                let same_server = targets[earlier] == targets[later] || portals[earlier] == portals[later];
                if same_server && designators[earlier] == designators[later] {
                    return Err(SetError::SameDisk(designators[later].clone()));
                }
            }
        }
        let tracker = Arc::new(Tracker::start(&disks, name, status));
        let set = ClaimSet::new(disks).ordered_by(|index| (&designators[index], targets[index].as_str()));
        Ok(Self { set, tracker })
    }

    pub fn status(&self) -> watch::Receiver<Status> {
        self.tracker.status()
    }

    /// The lease that ends first.
    pub fn lease(&self) -> watch::Receiver<Lease> {
        self.tracker.lease()
    }

    /// See [`Claimed::observer`].
    pub(super) fn observer(&self) -> Self {
        Self { set: self.set.map(Claimed::observer), tracker: self.tracker.clone() }
    }

    /// See [`ClaimSet::stand_by`]. The status is up to date when this returns.
    pub async fn stand_by(
        &self,
        timeout: Duration,
        report: impl Fn(usize, StandbyEvent),
    ) -> Result<u32, ClaimError> {
        let epoch = self.set.stand_by(timeout, report).await?;
        self.tracker.refresh();
        Ok(epoch)
    }

    /// See [`ClaimSet::ready`]. The status is up to date when this returns.
    pub async fn ready(&self) -> Result<(), ClaimError> {
        self.set.ready().await?;
        self.tracker.refresh();
        Ok(())
    }

    /// Parks every disk that can be parked, and returns the first error.
    pub async fn park(&self) -> Result<(), ClaimError> {
        join_all(self.disks().iter().map(Claimed::park)).await.into_iter().collect()
    }

    /// Shows the claim as ended, for a caller that is about to close it.
    pub(super) fn end_lease(&self) {
        self.tracker.close();
    }

    /// Logs out. The disks stay reserved.
    pub async fn close(&self) {
        self.tracker.close();
        join_all(self.disks().iter().map(Claimed::close)).await;
    }
}

impl Deref for OpenSet {
    type Target = ClaimSet;

    fn deref(&self) -> &ClaimSet {
        &self.set
    }
}
