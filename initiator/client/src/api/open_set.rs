//! The sessions to disks that a program claims together, and the status that it publishes for them.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tokio::sync::watch;

use super::status::{Status, Tracker};
use crate::block::LunConfig;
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
    #[error("cannot start the thread that publishes the status: {0}")]
    Thread(std::io::Error),
}

/// A [`ClaimSet`] with its status. Clones share the sessions.
#[derive(Clone, Debug)]
pub struct OpenSet {
    set: ClaimSet,
    tracker: Arc<Tracker>,
    /// The disks' URLs without credentials, for the log.
    names: Arc<[String]>,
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
        let names = configs.iter().map(|config| url_without_credentials(&config.lun)).collect();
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
        let tracker = Arc::new(Tracker::start(&disks, name, status).map_err(SetError::Thread)?);
        let set = ClaimSet::new(disks).ordered_by(|index| (&designators[index], targets[index].as_str()));
        Ok(Self { set, tracker, names })
    }

    /// The name of the first disk, which stands for the set in the log.
    pub(super) fn name(&self) -> &str {
        self.name_of(0)
    }

    pub(super) fn name_of(&self, index: usize) -> &str {
        &self.names[index]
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
        Self {
            set: self.set.map(Claimed::observer),
            tracker: self.tracker.clone(),
            names: self.names.clone(),
        }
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

fn url_without_credentials(config: &LunConfig) -> String {
    let portal = config.portals.first().map(ToString::to_string).unwrap_or_default();
    format!("iscsi://{portal}/{}/{}", config.target, config.lun)
}
