//! A LUN that this node claims: a block device whose requests pass while the claim holds, and only then.
//!
//! ```text
//! Claimed (handles) --asks--> task { claim::Machine } --Lun::execute, manage--> target
//!     | submit                    ^ cuts, sessions, unit attentions, conflicts (Policy)
//!     +-------------------------> Lun -- requests, each with the claim's leave --> target
//! ```
//!
//! | the claim | requests |
//! |---|---|
//! | none, or it was left or lost | fail with [`Cause::ClaimLost`]; before the first one they may wait ([`ClaimedConfig::early`]) |
//! | in the making, being left | wait |
//! | holds | pass |
//! | in doubt ([`Event::Suspended`](crate::cluster::claim::Event::Suspended)) | wait; then those without an answer are sent again, the oldest first |
//!
//! * There is one session, always of the same initiator port: the claim's. It may be at any portal group of the target: when the group
//!   changes, requests wait until the reservation has moved and the previous nexus is fenced.
//! * What puts the claim in doubt stops the requests where it is met, in the task of the [`Lun`], before the machine has heard of it. They go on
//!   only by a leave that is younger than the last doubt.
//! * The claim exposes the whole LUN, or all but its last MiB ([`DiskLayout`]). [`Claimed::locks`] reaches the blocks for locks.
//!
//! The caller decides when to claim and when to leave, or lets [`Claimed::stand_by`] watch the owner's heartbeats.

mod config;
mod detector;
mod doubt;
mod execute;
mod heartbeat;
mod local;
mod locks;
mod maintenance;
mod metadata;
mod occupied;
mod registrations;
pub(crate) mod reread;
mod space;
mod standby;
mod task;
#[doc(hidden)]
pub mod wire;

use std::num::NonZeroU16;
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

use lunkeep_common::name::InitiatorPort;
use lunkeep_common::scsi::persistent::Key;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::Instant;

pub use crate::cluster::claim::DiskLayout;
pub use config::{ClaimError, ClaimOptions, ClaimedConfig, Status, Step};
pub(crate) use local::registered_by_claims;
pub use locks::LockArea;
pub use registrations::look;
pub use standby::StandbyEvent;

use crate::block::delivery;
use crate::block::{
    Answer, BlockDevice, Cause, ExtentsAnswer, Geometry, Io, IoError, Lun, Outcome, Refreshed, Roaming,
};
use crate::cluster::claim::{self, Departure, Layout, Machine, Successor, View};
use crate::iscsi::engine::Identity;
use crate::limits::CLAIM_EVENTS_KEPT;
use doubt::Doubts;
use local::LocalNode;
use space::Space;
use task::{Ask, Attempt, Task};

/// A claimed LUN. Cheap to clone. When the last handle is dropped it logs out, and the LUN stays reserved: [`Claimed::park`] first.
#[derive(Clone, Debug)]
pub struct Claimed {
    lun: Lun,
    cluster: NonZeroU16,
    shared: bool,
    /// `None` without a state directory.
    local: Option<Arc<LocalNode>>,
    space: watch::Receiver<Space>,
    asks: mpsc::Sender<Ask>,
    events: broadcast::Sender<claim::Event>,
    status: watch::Receiver<Status>,
    steps: Arc<Mutex<Vec<Step>>>,
    heartbeat: watch::Receiver<Option<Instant>>,
}

impl Claimed {
    /// Logs in. Nothing is claimed yet, and requests fail. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// [`ClaimError::Open`], [`ClaimError::Layout`].
    pub async fn open(config: ClaimedConfig) -> Result<Self, ClaimError> {
        Self::open_with(config, ClaimOptions::default()).await
    }

    /// As [`Claimed::open`], with further settings.
    ///
    /// # Errors
    /// [`ClaimError::Open`], [`ClaimError::Layout`].
    pub async fn open_with(config: ClaimedConfig, options: ClaimOptions) -> Result<Self, ClaimError> {
        let ClaimedConfig { mut lun, cluster, node, mode, peers, watch, early } = config;
        let (doubts, told) = Doubts::new();
        lun.policy = Some(doubts.policy());
        let Identity { name, isid } = lun.engine.identity.clone();
        let port = InitiatorPort { name, isid };
        let local = lun.slot.as_ref().map(|slot| Arc::new(LocalNode::new(slot, port.name.clone(), node)));
        let paths = Roaming::open(lun, options.wait_for_target).await?;
        let lun = paths.lun().clone();
        if early {
            lun.hold().await;
        } else {
            lun.fail(Cause::ClaimLost("the LUN has not been claimed yet".into())).await;
        }
        let geometry = lun.geometry();
        let block_len = geometry.block_len;
        // The size is zero while another node's reservation hides it.
        if options.layout == DiskLayout::LastMib && geometry.size > 0 {
            Layout::new(geometry.size / u64::from(block_len.max(1)), block_len)?;
        }
        let (space_in, space) = watch::channel(Space::expected(&lun, options.layout, cluster).await);
        let machine = Machine::new(claim::Config { cluster, node, mode, block_len }).at(port).among(peers);
        let machine = machine.with_heartbeat(options.heartbeat);
        let (asks, asked) = mpsc::channel(16);
        let (events, _) = broadcast::channel(CLAIM_EVENTS_KEPT);
        let (status_in, status) = watch::channel(Status::of(&machine));
        let shared = matches!(mode, claim::Mode::Shared { .. });
        let task =
            Task::new(machine, paths, options.clone(), doubts, (events.clone(), status_in, space_in), early);
        let steps = task.steps();
        tokio::spawn(task.run(asked, told, watch));
        let (confirmed, heartbeat) = watch::channel(None);
        if options.heartbeat {
            tokio::spawn(heartbeat::run(lun.clone(), status.clone(), confirmed));
        }
        Ok(Self { lun, cluster, shared, local, space, asks, events, status, steps, heartbeat })
    }

    /// Claims the LUN and returns the epoch. Requests wait from now on.
    ///
    /// If [`LunConfig::slot`](crate::block::LunConfig::slot) is set, claims that this node abandoned on other
    /// ports of the same state directory are fenced.
    ///
    /// # Errors
    /// [`ClaimError::Failed`] says who holds it, or what is wrong.
    pub async fn acquire(&self) -> Result<u32, ClaimError> {
        self.attempt(Attempt::default()).await
    }

    /// As [`Claimed::acquire`], and takes it from an owner that takes part no more.
    ///
    /// # Errors
    /// [`ClaimError::Failed`].
    pub async fn take_over(&self, departure: Departure) -> Result<u32, ClaimError> {
        let attempt = Attempt { departure: Some(departure), ..Attempt::default() };
        self.ask(|reply| Ask::Claim(attempt, reply)).await
    }

    /// Leaves the claim: requests under way end, the cache is flushed, the unit stays reserved for whoever comes next. Requests that come
    /// meanwhile wait, and fail when it is left.
    ///
    /// # Errors
    /// [`ClaimError::NotParked`], [`ClaimError::Lost`].
    pub async fn park(&self) -> Result<(), ClaimError> {
        self.ask(|reply| Ask::Leave(None, reply)).await
    }

    /// As [`Claimed::park`], for one node alone where the target can do that (REGISTER AND MOVE). It must call [`Claimed::acquire`] either way.
    ///
    /// # Errors
    /// [`ClaimError::NotParked`], [`ClaimError::Lost`].
    pub async fn hand_over(&self, successor: Successor) -> Result<(), ClaimError> {
        self.ask(|reply| Ask::Leave(Some(successor), reply)).await
    }

    /// Shuts a node out of a shared claim. When this returns, nothing of it can change the unit any more.
    ///
    /// # Errors
    /// [`ClaimError::Lost`], [`ClaimError::Phase`].
    pub async fn fence(&self, departure: Departure) -> Result<(), ClaimError> {
        self.ask(|reply| Ask::Fence(departure, reply)).await
    }

    /// What happens to the claim from now on. [`BlockDevice::events`] has what happens to the device.
    #[must_use]
    pub fn claim_events(&self) -> broadcast::Receiver<claim::Event> {
        self.events.subscribe()
    }

    /// Where the claim stands; also to wait for changes.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<Status> {
        self.status.clone()
    }

    /// The send time of the latest heartbeat that the target confirmed; `None` before the first one.
    /// A standby's timeout cannot have started earlier.
    #[cfg_attr(not(feature = "cli"), allow(dead_code))]
    pub(crate) fn confirmed_heartbeat(&self) -> watch::Receiver<Option<Instant>> {
        self.heartbeat.clone()
    }

    /// The commands of the last attempt at the claim, with the time that each took.
    #[must_use]
    pub fn steps(&self) -> Vec<Step> {
        self.steps.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Who holds the unit and who is registered, as the target says now.
    ///
    /// # Errors
    /// [`ClaimError::Command`].
    pub async fn look(&self) -> Result<View, ClaimError> {
        look(&self.lun).await.map_err(ClaimError::Command)
    }

    /// The keys that are registered now.
    ///
    /// # Errors
    /// [`ClaimError::Command`].
    pub async fn keys(&self) -> Result<Vec<Key>, ClaimError> {
        Ok(self.look().await?.keys)
    }

    /// The blocks for locks.
    #[must_use]
    pub fn locks(&self) -> LockArea {
        LockArea::new(self.lun.clone(), self.space.clone())
    }

    /// Whether the claim exposes the whole LUN. Until it is granted, this is what the LUN suggested at login.
    #[must_use]
    pub fn is_whole_disk(&self) -> bool {
        self.space.borrow().location.last_mib.is_none()
    }

    /// The content identifier under which the last claim was granted. A revert, a reset or a replaced image
    /// changes it. `None` on other targets.
    #[cfg(feature = "node")]
    pub(crate) fn content_id(&self) -> Option<u64> {
        self.space.borrow().content_id
    }

    /// The LUN below, for commands that are no requests. They pass whatever the claim is.
    #[must_use]
    pub const fn lun(&self) -> &Lun {
        &self.lun
    }

    /// Takes no more requests, waits until all are answered, and logs out. The unit stays reserved.
    pub async fn close(&self) {
        self.lun.close().await;
    }

    async fn ask<T>(
        &self,
        ask: impl FnOnce(oneshot::Sender<Result<T, ClaimError>>) -> Ask,
    ) -> Result<T, ClaimError> {
        let (reply, answer) = oneshot::channel();
        self.asks.send(ask(reply)).await.map_err(|_| ClaimError::Gone)?;
        answer.await.map_err(|_| ClaimError::Gone)?
    }
}

impl BlockDevice for Claimed {
    fn geometry(&self) -> Geometry {
        let geometry = self.lun.geometry();
        Geometry { size: self.space.borrow().size(geometry.size), ..geometry }
    }

    fn refresh(&self) -> Refreshed {
        self.lun.refresh()
    }

    fn submit(&self, io: Io) -> Answer {
        let (space, mut geometry) = (*self.space.borrow(), self.lun.geometry());
        let last_mib = geometry.size.saturating_sub(Layout::RESERVED_LEN);
        if !space.held && space::reaches(&io, last_mib) {
            // Whether this is data is known only when the claim is granted.
            let this = self.clone();
            return Box::pin(async move {
                Space::held(&this.lun, &this.space, io.name()).await?;
                this.submit(io).await
            });
        }
        geometry.size = space.size(geometry.size);
        match delivery::check(&io, &geometry) {
            Ok(()) => self.lun.submit(io),
            Err(cause) => {
                let error = IoError { request: io.name(), outcome: Outcome::NotDone, cause };
                Box::pin(async move { Err(error) })
            }
        }
    }

    fn extents(&self, range: Range<u64>) -> Option<ExtentsAnswer> {
        self.lun.extents(range)
    }

    fn events(&self) -> broadcast::Receiver<crate::block::Event> {
        self.lun.events()
    }
}
