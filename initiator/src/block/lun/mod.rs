//! LUNs over one target portal group: the session is renewed after every cut, as the same initiator port, and requests get through.
//!
//! One task owns everything: the session, which it drives in place, the state machine over logins,
//! [`Reconnect`](crate::block::delivery::Reconnect), and for each LUN a `Unit` with that over its requests, [`Delivery`](crate::block::delivery::Delivery).
//! Most sessions have one LUN; [`Lun::beside`] opens more of the same target.
//!
//! ```text
//! Lun (handles) --letters--> task { Unit { Delivery }... <-> session (engine::Direct) } <--TCP--> target
//!                                 { Reconnect -> dials, one login at a time }
//! ```
//!
//! * A LUN is used over a new session only after a [`Probe`](crate::block::delivery::Probe) has found the same logical unit behind it. One that does
//!   not answer keeps the others from nothing.
//! * All sessions are of one target portal group, so that each login ends the tasks of the session before (RFC 7143 §6.3.5). A portal
//!   of another group is used only by claims, which fence the session before (`roaming`).
//! * LUNs of one session take turns with their commands, and share its end: one that does not even abort ends the session for all, and
//!   requests of the others are sent again as after any cut. So a LUN with a [`Policy`], which a claim has, has its session for itself.
//! * Nothing is ever registered or reserved here. What a claim needs is a policy, asked before anything is sent over a new session,
//!   and [`Lun::run`], which sends one command once.

mod config;
mod extents;
mod identity;
mod roaming;
mod task;
mod unit;
mod wire;

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use lunkeep_common::pdu::task_management::{TaskManagementFunction, TaskManagementResult};
use lunkeep_common::scsi::Lun as LunNumber;
use lunkeep_common::text::TargetAddress;
use tokio::sync::{Semaphore, broadcast, mpsc, oneshot};

pub use config::{LunConfig, OpenError};
pub(crate) use roaming::Roaming;

use super::{Answer, BlockDevice, Cause, Event, ExtentsAnswer, Geometry, Io, IoError, Outcome, Refreshed};
use crate::block::delivery::{ClaimKind, Leave, Policy, Shape};
use crate::iscsi::commands::{CommandError, Completion, Operation, Request};
use crate::iscsi::engine::{Error, Pending, SessionInfo};
use crate::iscsi::session::SubmitError;
use task::Task;

/// Names a LUN within its session.
pub(super) type UnitId = u32;

/// What users send.
pub(super) struct Letter {
    pub(super) unit: UnitId,
    pub(super) what: What,
}

pub(super) enum What {
    Io(u64, Io, oneshot::Sender<Result<Bytes, IoError>>),
    /// One command, sent once.
    Raw(u64, &'static str, Request, oneshot::Sender<Result<Completion, Error>>),
    Manage(TaskManagementFunction, oneshot::Sender<Result<TaskManagementResult, Error>>),
    /// Nobody waits for the answer to this any more.
    Abandon(u64),
    Change(Change, oneshot::Sender<()>),
    Drain(oneshot::Sender<()>),
    /// It is to say what it is.
    Refresh(oneshot::Sender<()>),
    Renew,
    /// A command that may only be sent through this relative target port.
    Through(Option<u16>, Box<Self>),
    /// Flush, log out, and log in at the portal with this index.
    Switch(usize),
    /// Another LUN is wanted over the session.
    Beside(LunNumber, oneshot::Sender<Result<Lun, OpenError>>),
    Close(oneshot::Sender<()>),
    /// The last handle was dropped.
    Gone,
}

/// Of what is done with requests.
pub(super) enum Change {
    Policy(Option<Policy>),
    Hold,
    Fail(Cause),
    GoOn(Option<Leave>),
    Admit,
    BeginClaim(ClaimKind),
}

/// What handles see without asking the task.
#[derive(Debug)]
struct Shared {
    portal: TargetAddress,
    lun: LunNumber,
    shape: Mutex<Shape>,
    session: Mutex<Option<SessionInfo>>,
    events: broadcast::Sender<Event>,
    unproven_restarts: AtomicU64,
    /// See [`Delivery::replay_transitions`](crate::block::delivery::Delivery::replay_transitions).
    replay_transitions: AtomicU64,
}

/// What all handles of a LUN are.
struct Handle {
    unit: UnitId,
    letters: mpsc::UnboundedSender<Letter>,
    /// For requests that the task has not ended yet.
    room: Arc<Semaphore>,
    next_id: AtomicU64,
    shared: Arc<Shared>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        // When nobody takes it, the task is gone already.
        drop(self.letters.send(Letter { unit: self.unit, what: What::Gone }));
    }
}

/// A LUN. Cheap to clone; when the last handle is dropped, and all requests are answered, it is closed, and its session logs out with its last
/// LUN.
#[derive(Clone)]
pub struct Lun(Arc<Handle>);

impl std::fmt::Debug for Lun {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lun").field("shared", &self.0.shared).finish_non_exhaustive()
    }
}

impl Lun {
    /// How many of the restarts that its events have reported may have lost unflushed writes.
    pub(super) fn unproven_restarts(&self) -> u64 {
        self.0.shared.unproven_restarts.load(Ordering::SeqCst)
    }

    /// Logs in and finds out what the LUN is. Each portal is tried once. Must be called within a tokio runtime, which then drives it.
    ///
    /// # Errors
    /// [`OpenError`], of the last portal.
    pub async fn open(config: LunConfig) -> Result<Self, OpenError> {
        Self::open_as(config, false).await
    }

    /// The same for one of several paths: what waits fails at once when a login finds that the LUN is not there any more, and then takes another path.
    ///
    /// # Errors
    /// As for [`Lun::open`].
    pub(super) async fn open_path(config: LunConfig) -> Result<Self, OpenError> {
        Self::open_as(config, true).await
    }

    async fn open_as(config: LunConfig, gives_back: bool) -> Result<Self, OpenError> {
        let (opened, port) = wire::open(&config, false).await?;
        let (mut task, lun) = Task::new(config, opened, port);
        task.gives_back = gives_back;
        tokio::spawn(task.run());
        Ok(lun)
    }

    /// Opens another LUN of the target over the session of this one, with the same limits. What ends the session is a cut for both, so a LUN
    /// with a policy has its session for itself.
    ///
    /// # Errors
    /// [`OpenError::Alone`], [`OpenError::LunInUse`], [`OpenError::Probe`]; [`OpenError::Engine`] while there is no session.
    pub async fn beside(&self, number: LunNumber) -> Result<Self, OpenError> {
        self.ask(|reply| What::Beside(number, reply)).await.unwrap_or(Err(closed().into()))
    }

    /// The session that is used now; `None` while there is none.
    #[must_use]
    pub fn session(&self) -> Option<SessionInfo> {
        self.0.shared.session.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Runs an operation once, beside the requests and whatever holds them: it is never sent again.
    ///
    /// # Errors
    /// [`Error::Lost`] while there is no session, or when it is lost: then the command may or may not have been done.
    /// [`Error::Command`] for any status other than GOOD, unit attentions among them.
    pub async fn run<O: Operation>(&self, operation: &O) -> Result<O::Output, Error> {
        let Shared { portal, lun, .. } = &*self.0.shared;
        let command = |error: CommandError| Error::Command { portal: portal.clone(), lun: *lun, error };
        let request = operation.request().map_err(command)?;
        let completion = self.execute(operation.name(), request).await?;
        operation.finish(completion).map_err(command)
    }

    /// Sends a command as it is, once. `operation` is for messages. Dropping the future aborts the command.
    ///
    /// # Errors
    /// [`Error::Lost`], [`Error::Task`] when there is no SCSI status.
    pub async fn execute(&self, operation: &'static str, request: Request) -> Result<Completion, Error> {
        let (reply, answer) = oneshot::channel();
        let (id, pending) = self.pending(answer);
        self.send(What::Raw(id, operation, request, reply));
        pending.await.unwrap_or(Err(closed()))
    }

    /// Sends a task management function for the LUN. Requests that it ends are sent again.
    ///
    /// # Errors
    /// [`Error::Lost`].
    pub async fn manage(&self, function: TaskManagementFunction) -> Result<TaskManagementResult, Error> {
        self.ask(|reply| What::Manage(function, reply)).await.unwrap_or(Err(closed()))
    }

    /// Has a policy asked about new sessions, unit attentions and reservation conflicts from now on.
    pub async fn set_policy(&self, policy: Option<Policy>) {
        self.change(Change::Policy(policy)).await;
    }

    /// Sends no requests from now on; they wait, within their limits.
    pub async fn hold(&self) {
        self.change(Change::Hold).await;
    }

    /// Answers all requests with `cause` from now on. Those at the target are aborted and answered when they are over.
    pub async fn fail(&self, cause: Cause) {
        self.change(Change::Fail(cause)).await;
    }

    /// Ends [`Lun::hold`] and [`Lun::fail`], and what a policy wanted of the kind.
    pub async fn go_on(&self) {
        self.change(Change::GoOn(None)).await;
    }

    /// As [`Lun::go_on`], and `leave` is asked before each command. Once it has said no, this must be called again.
    pub async fn go_on_while(&self, leave: Leave) {
        self.change(Change::GoOn(Some(leave))).await;
    }

    /// Waits until what was submitted before this has ended, also at the target. What comes later waits for [`Lun::admit`].
    pub async fn drain(&self) {
        self.ask(What::Drain).await;
    }

    /// Ends [`Lun::drain`].
    pub async fn admit(&self) {
        self.change(Change::Admit).await;
    }

    /// Ends the session and logs in anew, which ends everything that is under way at the target. Requests are sent again.
    pub fn renew(&self) {
        self.send(What::Renew);
    }

    /// Takes no more requests, waits until all are answered, and logs out, unless the session has other LUNs.
    pub async fn close(&self) {
        // When nobody answers, it is closed already.
        self.ask(What::Close).await;
    }

    /// Starts the accounting of a claim that was just granted. Replay lasts until [`Lun::fail`].
    pub(crate) async fn begin_claim(&self, kind: ClaimKind) {
        self.change(Change::BeginClaim(kind)).await;
    }

    fn replay_transitions(&self) -> u64 {
        self.0.shared.replay_transitions.load(Ordering::SeqCst)
    }

    /// Whether the device has FUA (DPOFUA).
    pub(crate) fn has_force_unit_access(&self) -> bool {
        self.shape(|shape| shape.force_unit_access)
    }

    /// Most blocks of one READ or WRITE.
    pub(crate) fn blocks_max(&self) -> u32 {
        self.shape(|shape| shape.blocks_max)
    }

    fn shape<T>(&self, of: impl FnOnce(&Shape) -> T) -> T {
        of(&self.0.shared.shape.lock().unwrap_or_else(PoisonError::into_inner))
    }

    async fn change(&self, change: Change) {
        self.ask(|reply| What::Change(change, reply)).await;
    }

    /// Has the task do something, and waits for its answer; `None` when the LUN is closed.
    async fn ask<T>(&self, what: impl FnOnce(oneshot::Sender<T>) -> What) -> Option<T> {
        let (reply, answer) = oneshot::channel();
        self.send(what(reply));
        answer.await.ok()
    }

    fn send(&self, what: What) {
        // When nobody takes it, who waits for an answer hears of that.
        drop(self.0.letters.send(Letter { unit: self.0.unit, what }));
    }

    /// A number for something that is asked, and the future of its answer.
    fn pending<T>(&self, answer: oneshot::Receiver<T>) -> (u64, Pending<T, impl FnOnce() + Unpin + use<T>>) {
        let Handle { unit, letters, next_id, .. } = &*self.0;
        let (unit, letters, id) = (*unit, letters.clone(), next_id.fetch_add(1, Ordering::Relaxed));
        let abandon = move || drop(letters.send(Letter { unit, what: What::Abandon(id) }));
        (id, Pending::new(answer, abandon))
    }
}

/// What a LUN says that was closed.
fn closed() -> Error {
    SubmitError::Ending.into()
}

impl BlockDevice for Lun {
    fn geometry(&self) -> Geometry {
        self.shape(|shape| shape.geometry.clone())
    }

    fn refresh(&self) -> Refreshed {
        let lun = self.clone();
        Box::pin(async move {
            lun.ask(What::Refresh).await;
        })
    }

    fn submit(&self, io: Io) -> Answer {
        let (reply, answer) = oneshot::channel();
        let (id, pending) = self.pending(answer);
        let (request, what) = (io.name(), What::Io(id, io, reply));
        let closed = move || Err(IoError { request, outcome: Outcome::NotDone, cause: Cause::Closed });
        // At once where there is room, so that the order is that of the calls; else when the answer is waited for.
        if let Ok(place) = self.0.room.try_acquire() {
            place.forget();
            self.send(what);
            return Box::pin(async move { pending.await.unwrap_or_else(|_| closed()) });
        }
        let Handle { unit, letters, room, .. } = &*self.0;
        let (room, letters, letter) = (room.clone(), letters.clone(), Letter { unit: *unit, what });
        Box::pin(async move {
            match room.acquire().await {
                Ok(place) => place.forget(),
                Err(_) => return closed(),
            }
            drop(letters.send(letter));
            pending.await.unwrap_or_else(|_| closed())
        })
    }

    /// By GET LBA STATUS, where deallocated blocks read as zero (LBPRZ); what a device does not answer is data.
    fn extents(&self, range: Range<u64>) -> Option<ExtentsAnswer> {
        let geometry = self.geometry();
        if !geometry.unmap || !geometry.unmapped_reads_zero {
            return None;
        }
        let lun = self.clone();
        Some(Box::pin(async move { Ok(extents::ask(&lun, range, geometry.block_len).await) }))
    }

    fn events(&self) -> broadcast::Receiver<Event> {
        self.0.shared.events.subscribe()
    }
}
