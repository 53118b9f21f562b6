//! A claimed LUN: a block device that executes requests only while this node's claim is valid.
//!
//! ```text
//! Claimed (handles) --messages--> task { claim::Machine } --Lun::execute, manage--> target
//!     | submit                       ^ disconnects, sessions, unit attentions, conflicts (Policy)
//!     +----------------------------> Lun -- requests, through the claim's I/O gate --> target
//! ```
//!
//! | Claim | Requests |
//! |---|---|
//! | none, parked or lost | fail with [`Cause::ClaimLost`] |
//! | expected from its owner ([`Succession`]) | read and flush; a write waits, and so does all that follows it |
//! | being acquired or parked | wait |
//! | held | execute |
//! | [suspended](crate::cluster::claim::Event::Suspended) | wait; then unfinished ones are retried in order |
//!
//! * There is one session, always from the claim's initiator port. It may use any portal group of the target.
//!   When the group changes, requests wait until the reservation has moved and the previous nexus is fenced.
//! * An event that may have ended the claim suspends I/O in the task of the [`Lun`], before the state machine
//!   sees it. Only a check made after the latest such event resumes I/O.
//! * The claim exposes the whole LUN, or all but its last MiB ([`DiskLayout`]). [`Claimed::locks`] gives
//!   access to the lock blocks.
//!
//! The caller decides when to claim and when to park, or lets [`Claimed::stand_by`] watch the owner's
//! heartbeats. A grant fences the previous owner's I/O at once; [`Claimed::ready`] also waits for its
//! [`Lease`].

mod access;
mod config;
mod detector;
mod doubt;
mod execute;
mod heartbeat;
mod lease;
mod local;
mod locks;
mod maintenance;
mod metadata;
mod occupied;
mod registrations;
pub(crate) mod reread;
mod set;
mod set_disk;
mod set_standby;
mod space;
mod standby;
mod successor;
mod successors;
mod task;
#[doc(hidden)]
pub mod wire;

use std::num::NonZeroU16;
use std::ops::Range;
use std::sync::Arc;

use lunkeep_common::claim_format::Announcement;
use lunkeep_common::name::{InitiatorPort, IscsiName};
use lunkeep_common::scsi::persistent::Key;
use parking_lot::Mutex;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::Instant;

pub use crate::cluster::claim::DiskLayout;
pub use config::{ClaimError, ClaimOptions, ClaimedConfig, Status, Step};
pub(crate) use heartbeat::Pulse;
pub use lease::Lease;
pub use local::registered_by_claims;
pub use locks::LockArea;
pub use registrations::look;
pub use set::{ClaimSet, Epochs, Refused, SetDisk, Turn};
pub use standby::StandbyEvent;
pub use successor::Succession;
pub use successors::Successors;

use crate::block::delivery;
use crate::block::{
    Answer, BlockDevice, Cause, ExtentsAnswer, Geometry, Io, IoError, Lun, Outcome, Refreshed, Roaming,
};
use crate::cluster::claim::{self, EvictionProof, Layout, Machine, NodeId, View};
use crate::iscsi::engine::Identity;
use crate::limits::CLAIM_EVENTS_KEPT;
use crate::tasks;
use access::{Access, Part};
use doubt::Suspensions;
use lease::Leases;
use local::LocalNode;
use registrations::LastRead;
use space::Space;
use task::{Attempt, Message, Task};

/// A claimed LUN. Cheap to clone. Dropping the last handle logs out but keeps the reservation, so call
/// [`Claimed::park`] first.
#[derive(Clone, Debug)]
pub struct Claimed {
    lun: Lun,
    cluster: NonZeroU16,
    node: NodeId,
    shared: bool,
    layout: DiskLayout,
    /// Used to find keys left by this node's claims that are no longer running. `None` if there is no state
    /// directory, or if this handle was created by `observer`.
    local: Option<Arc<LocalNode>>,
    space: watch::Sender<Space>,
    access: Arc<Access>,
    announcements: watch::Receiver<Vec<Announcement>>,
    messages: mpsc::Sender<Message>,
    events: broadcast::Sender<claim::Event>,
    status: watch::Receiver<Status>,
    steps: Arc<Mutex<Vec<Step>>>,
    heartbeat: watch::Receiver<Option<Instant>>,
    leases: Arc<Leases>,
    last_read: LastRead,
}

impl Claimed {
    /// Logs in without claiming the LUN. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// [`ClaimError::Open`] if the login or probe fails.
    pub async fn open(config: ClaimedConfig) -> Result<Self, ClaimError> {
        Self::open_with(config, ClaimOptions::default()).await
    }

    /// See [`Lun::designator`].
    pub fn designator(&self) -> &str {
        self.lun.designator()
    }

    /// Like [`Claimed::open`], with further settings.
    ///
    /// # Errors
    /// [`ClaimError::Open`] if the login or probe fails, and [`ClaimError::Layout`] if the LUN cannot hold a
    /// requested last-MiB layout.
    pub async fn open_with(config: ClaimedConfig, options: ClaimOptions) -> Result<Self, ClaimError> {
        Self::open_in_set(config, options, Pulse::alone()).await
    }

    /// Like [`Claimed::open_with`], for a disk whose heartbeats depend on those of others.
    pub(crate) async fn open_in_set(
        config: ClaimedConfig,
        options: ClaimOptions,
        pulse: Pulse,
    ) -> Result<Self, ClaimError> {
        let ClaimedConfig { mut lun, cluster, node, mode, peers, watch } = config;
        let (suspensions, notice) = Suspensions::new();
        lun.policy = Some(suspensions.policy());
        let Identity { name, isid } = lun.engine.identity.clone();
        let port = InitiatorPort { name, isid };
        let local = lun.slot.as_ref().map(|slot| Arc::new(LocalNode::new(slot, port.name.clone(), node)));
        let paths = Roaming::open(lun, options.wait_for_target).await?;
        let lun = paths.lun().clone();
        lun.fail(Cause::ClaimLost("the LUN has not been claimed yet".into())).await;
        let geometry = lun.geometry();
        let block_len = geometry.block_len;
        // Skip this size check if another node's reservation blocked READ CAPACITY, which leaves the size
        // zero.
        if options.layout == DiskLayout::LastMib && geometry.size > 0 {
            Layout::new(geometry.size / u64::from(block_len.max(1)), block_len)?;
        }
        let space = watch::Sender::new(Space::expected(&lun, options.layout, cluster).await);
        let machine = Machine::new(claim::Config { cluster, node, mode, block_len }).at(port).among(peers);
        let machine = machine.with_heartbeat(options.heartbeat).with_lease_timeout(options.lease_timeout);
        let (messages, inbox) = mpsc::channel(16);
        let (events, _) = broadcast::channel(CLAIM_EVENTS_KEPT);
        let (status_in, status) = watch::channel(Status::of(&machine));
        let shared = matches!(mode, claim::Mode::Shared { .. });
        let task = Task::new(
            machine,
            paths,
            options.clone(),
            suspensions,
            (events.clone(), status_in, space.clone()),
        );
        let steps = task.steps();
        let leases = task.leases();
        let last_read = task.last_read();
        let announcements = task.announcements();
        tasks::spawn(task.run(inbox, notice, watch));
        let (confirmed, heartbeat) = watch::channel(None);
        if options.heartbeat {
            tasks::spawn(heartbeat::run(lun.clone(), status.clone(), confirmed, leases.clone(), pulse));
        }
        Ok(Self {
            lun,
            cluster,
            node,
            shared,
            layout: options.layout,
            local,
            space,
            access: Arc::default(),
            announcements,
            messages,
            events,
            status,
            steps,
            heartbeat,
            leases,
            last_read,
        })
    }

    /// Claims the LUN and returns the epoch. Requests wait during the attempt.
    ///
    /// If [`LunConfig::slot`](crate::block::LunConfig::slot) is set, claims that this node abandoned on other
    /// ports of the same state directory are fenced.
    ///
    /// # Errors
    /// [`ClaimError::Failed`] if the LUN is in use or cannot be claimed, and [`ClaimError::Phase`] if this
    /// node already has a claim.
    pub async fn acquire(&self) -> Result<u32, ClaimError> {
        self.attempt(Attempt::default()).await
    }

    /// Like [`Claimed::acquire`], but also takes the LUN from the evicted owner that `departure` names.
    ///
    /// # Errors
    /// As for [`Claimed::acquire`].
    pub async fn take_over(&self, departure: EvictionProof) -> Result<u32, ClaimError> {
        self.access.change(&[Part::Over], Part::None);
        let attempt = Attempt { departure: Some(departure), ..Attempt::default() };
        self.call(|reply| Message::Claim(attempt, reply)).await
    }

    /// Parks the claim: waits for outstanding requests, flushes, and leaves the LUN reserved for the next
    /// owner, though not before [`Claimed::predecessor_end`]. Requests submitted meanwhile wait, and fail
    /// once the claim is parked.
    ///
    /// # Errors
    /// [`ClaimError::NotParked`] if the flush or the key change fails, and [`ClaimError::Lost`] if the claim
    /// is lost first.
    pub async fn park(&self) -> Result<(), ClaimError> {
        self.call(|reply| Message::Leave(None, reply)).await
    }

    /// Fences another node that shares the LUN. Once this succeeds, none of its writes can reach the LUN.
    ///
    /// # Errors
    /// [`ClaimError::Lost`] if this node's claim is lost first, and [`ClaimError::Phase`] if it holds no
    /// shared claim or parks it first.
    pub async fn fence(&self, departure: EvictionProof) -> Result<(), ClaimError> {
        self.call(|reply| Message::Fence(departure, reply)).await
    }

    /// Subscribes to the claim's events. For device events, see [`BlockDevice::events`].
    #[must_use]
    pub fn claim_events(&self) -> broadcast::Receiver<claim::Event> {
        self.events.subscribe()
    }

    /// A receiver for the claim's current status and its changes.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<Status> {
        self.status.clone()
    }

    /// The send time of the latest heartbeat that the target confirmed, if any. A standby node's takeover
    /// timeout cannot have started before this time.
    pub fn confirmed_heartbeat(&self) -> watch::Receiver<Option<Instant>> {
        self.heartbeat.clone()
    }

    /// The commands of the latest claim attempt, with their latencies.
    #[must_use]
    pub fn steps(&self) -> Vec<Step> {
        self.steps.lock().clone()
    }

    /// Reads the current holder and registrations from the target.
    ///
    /// # Errors
    /// [`ClaimError::Command`] if PERSISTENT RESERVE IN fails.
    pub async fn look(&self) -> Result<View, ClaimError> {
        let read = registrations::read_past_attentions(&self.lun).await.map_err(ClaimError::Command)?;
        let view = View::of(&read);
        self.last_read.set(read);
        Ok(view)
    }

    /// The iSCSI name of the initiator that had `key` when this claim last read the registrations, as it does
    /// before it reports a holder. `None` if the target did not report the name.
    #[must_use]
    pub fn name_of(&self, key: Key) -> Option<IscsiName> {
        self.last_read.name_of(key)
    }

    /// Reads the registered keys from the target.
    ///
    /// # Errors
    /// As for [`Claimed::look`].
    pub async fn keys(&self) -> Result<Vec<Key>, ClaimError> {
        Ok(self.look().await?.keys)
    }

    /// The LUN's lock blocks.
    #[must_use]
    pub fn locks(&self) -> LockArea {
        LockArea::new(self.lun.clone(), self.space.subscribe())
    }

    /// Whether the claim exposes the whole LUN. Until the claim is granted, this is a prediction made at
    /// login.
    #[must_use]
    pub fn is_whole_disk(&self) -> bool {
        self.space.borrow().location.last_mib.is_none()
    }

    /// The LUN's content identifier when the last claim was granted. A revert, an image reset or a replaced
    /// image changes it. `None` on targets other than Lunkeep.
    pub fn content_id(&self) -> Option<u64> {
        self.space.borrow().content_id
    }

    /// The underlying LUN, for raw commands. These are sent whatever the state of the claim.
    #[must_use]
    pub const fn lun(&self) -> &Lun {
        &self.lun
    }

    /// Rejects new requests, waits for the outstanding ones, and logs out. The LUN stays reserved.
    pub async fn close(&self) {
        self.lun.close().await;
    }

    /// Passes a request to the LUN, which executes it only while the claim is valid.
    fn submit_claimed(&self, io: Io) -> Answer {
        let space = *self.space.borrow();
        let mut geometry = self.lun.geometry();
        let last_mib = geometry.size.saturating_sub(Layout::RESERVED_LEN);
        if !space.held && space::reaches(&io, last_mib) {
            // Defer the request until the claim is granted. Only then is it known whether the last MiB holds
            // user data or claim metadata.
            let this = self.clone();
            return Box::pin(async move {
                Space::held(&this.lun, &this.space.subscribe(), io.name()).await?;
                this.submit_claimed(io).await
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

    async fn call<T>(
        &self,
        build: impl FnOnce(oneshot::Sender<Result<T, ClaimError>>) -> Message,
    ) -> Result<T, ClaimError> {
        let (reply, answer) = oneshot::channel();
        self.messages.send(build(reply)).await.map_err(|_| ClaimError::Gone)?;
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
        self.route(io)
    }

    fn extents(&self, range: Range<u64>) -> Option<ExtentsAnswer> {
        self.lun.extents(range)
    }

    fn events(&self) -> broadcast::Receiver<crate::block::Event> {
        self.lun.events()
    }
}
