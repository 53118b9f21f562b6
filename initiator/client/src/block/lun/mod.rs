//! LUNs behind one target portal group. After a disconnect, the same initiator port logs in again and
//! requests are retried.
//!
//! One task owns the session, which it drives directly, the [`Reconnect`](crate::block::delivery::Reconnect)
//! schedule, and one `Unit` per LUN with its retry queue, [`RetryQueue`](crate::block::delivery::RetryQueue).
//! Most sessions have one LUN; [`Lun::beside`] opens more of the same target.
//!
//! ```text
//! Lun (handles) --messages--> task { Unit { RetryQueue }... <-> session (engine::Direct) } <--TCP--> target
//!                                  { Reconnect -> dials, one login at a time }
//! ```
//!
//! * A LUN uses a new session only after a [`Probe`](crate::block::delivery::Probe) has found the same
//!   logical unit. An unresponsive LUN does not delay the others.
//! * All sessions use one target portal group, so that each login terminates the previous session's tasks
//!   (RFC 7143 §6.3.5). Only claims use other groups, because they fence the previous session (`roaming`).
//! * The LUNs of a session send commands round-robin. If an abort times out on one, the session is dropped
//!   for all, and their requests are retried. A LUN with a [`Policy`], such as a claim, therefore gets its
//!   own session.
//! * This module never registers or reserves. Claims build on the policy, which is consulted before a new
//!   session is used, and on [`Lun::run`], which sends a command exactly once.

mod config;
mod extents;
mod identity;
mod roaming;
mod task;
mod unit;
mod wire;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use lunkeep_common::pdu::task_management::{TaskManagementFunction, TaskManagementResult};
use lunkeep_common::scsi::Lun as LunNumber;
use lunkeep_common::text::TargetAddress;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, broadcast, mpsc, oneshot};

pub use config::{LunConfig, OpenError};
pub(crate) use roaming::Roaming;

use super::{Answer, BlockDevice, Cause, Event, ExtentsAnswer, Geometry, Io, IoError, Outcome, Refreshed};
use crate::block::delivery::{ClaimKind, IoGate, Policy, Shape};
use crate::iscsi::commands::{CommandError, Completion, Operation, Request};
use crate::iscsi::engine::{Error, Pending, SessionInfo};
use crate::iscsi::session::SubmitError;
use task::Task;

/// Identifies a LUN within its session.
pub(super) type UnitId = u32;

/// A message from a `Lun` handle to the background task that owns the session.
pub(super) struct Envelope {
    pub(super) unit: UnitId,
    pub(super) message: Message,
}

pub(super) enum Message {
    Io(u64, Io, oneshot::Sender<Result<Bytes, IoError>>),
    /// A single command, which is never retried.
    Raw(u64, &'static str, Request, oneshot::Sender<Result<Completion, Error>>),
    Manage(TaskManagementFunction, oneshot::Sender<Result<TaskManagementResult, Error>>),
    /// The caller dropped the request or command with this ID.
    Abandon(u64),
    Change(Change, oneshot::Sender<()>),
    Drain(oneshot::Sender<()>),
    /// Probe the LUN again.
    Refresh(oneshot::Sender<()>),
    Renew,
    /// Send the wrapped command, but fail it if the session's relative target port identifier is not the
    /// given one.
    Through(Option<u16>, Box<Self>),
    /// Flush, log out, and log in at the portal with this index.
    Switch(usize),
    /// Open another LUN on this session.
    Beside(LunNumber, oneshot::Sender<Result<Lun, OpenError>>),
    Close(oneshot::Sender<()>),
    /// The last handle was dropped.
    Gone,
}

/// A control operation on a LUN's retry queue.
pub(super) enum Change {
    Policy(Option<Policy>),
    Hold,
    Fail(Cause),
    GoOn(Option<IoGate>),
    Admit,
    BeginClaim(ClaimKind),
}

/// State that `Lun` handles can read without sending a message to the session's background task.
#[derive(Debug)]
struct Shared {
    portal: TargetAddress,
    lun: LunNumber,
    /// The logical unit's designator, which must be the same after each login.
    designator: String,
    shape: Mutex<Shape>,
    session: Mutex<Option<SessionInfo>>,
    events: broadcast::Sender<Event>,
    unproven_restarts: AtomicU64,
    /// See [`RetryQueue::replay_transitions`](crate::block::delivery::RetryQueue::replay_transitions).
    replay_transitions: AtomicU64,
}

/// The inner value that all clones of a [`Lun`] share.
struct Handle {
    unit: UnitId,
    mailbox: mpsc::UnboundedSender<Envelope>,
    /// Limits the number of outstanding requests.
    room: Arc<Semaphore>,
    next_id: AtomicU64,
    shared: Arc<Shared>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        // Ignore a send error, which means that the task has already exited.
        drop(self.mailbox.send(Envelope { unit: self.unit, message: Message::Gone }));
    }
}

/// A handle to an open LUN, cheap to clone. The LUN closes once the last handle is dropped and all requests
/// have completed. The session logs out when its last LUN closes.
#[derive(Clone)]
pub struct Lun(Arc<Handle>);

impl std::fmt::Debug for Lun {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lun").field("shared", &self.0.shared).finish_non_exhaustive()
    }
}

impl Lun {
    /// The number of device restarts that may have lost unflushed writes. The count is updated just before
    /// each `Event` is published.
    pub(super) fn unproven_restarts(&self) -> u64 {
        self.0.shared.unproven_restarts.load(Ordering::SeqCst)
    }

    /// Logs in and probes the LUN, trying each portal once. Must be called within a tokio runtime, which then
    /// runs the LUN's task.
    ///
    /// # Errors
    /// Returns the last portal's error if the connection, login or probe fails at all of them.
    pub async fn open(config: LunConfig) -> Result<Self, OpenError> {
        Self::open_as(config, false).await
    }

    /// Like [`Lun::open`], for one path of a multipath device. If a login finds the LUN missing, queued
    /// requests fail immediately, so that they can use another path.
    pub(super) async fn open_path(config: LunConfig) -> Result<Self, OpenError> {
        Self::open_as(config, true).await
    }

    async fn open_as(config: LunConfig, fails_if_absent: bool) -> Result<Self, OpenError> {
        let (opened, port) = wire::open(&config, false).await?;
        let (mut task, lun) = Task::new(config, opened, port);
        task.fails_if_absent = fails_if_absent;
        task.start();
        Ok(lun)
    }

    /// Opens another LUN of the same target, sharing this LUN's session and limits. A LUN with a `Policy`
    /// callback, such as a claimed LUN, cannot share its session, because a disconnect affects all LUNs on
    /// the session.
    ///
    /// # Errors
    /// [`OpenError::Alone`] if the session's LUN has a policy, [`OpenError::LunInUse`] if `number` is already
    /// open, [`OpenError::Probe`] if it is unusable, and [`OpenError::Engine`] while there is no session.
    pub async fn beside(&self, number: LunNumber) -> Result<Self, OpenError> {
        self.call(|reply| Message::Beside(number, reply)).await.unwrap_or(Err(closed().into()))
    }

    /// The current session, if any.
    #[must_use]
    pub fn session(&self) -> Option<SessionInfo> {
        self.0.shared.session.lock().clone()
    }

    /// Runs a SCSI operation, without retries. The operation bypasses the request queue, even if the queue is
    /// suspended.
    ///
    /// # Errors
    /// [`Error::Lost`] if there is no session or it is lost, in which case the command may have executed.
    /// [`Error::Command`] for any status other than GOOD, including unit attentions.
    pub async fn run<O: Operation>(&self, operation: &O) -> Result<O::Output, Error> {
        let Shared { portal, lun, .. } = &*self.0.shared;
        let command = |error: CommandError| Error::Command { portal: portal.clone(), lun: *lun, error };
        let request = operation.request().map_err(command)?;
        let completion = self.execute(operation.name(), request).await?;
        operation.finish(completion).map_err(command)
    }

    /// Sends a raw command once. `operation` names it in messages. Dropping the future aborts the command.
    ///
    /// # Errors
    /// [`Error::Lost`] if there is no session or it is lost, and [`Error::Task`] if the command ends without
    /// a SCSI status.
    pub async fn execute(&self, operation: &'static str, request: Request) -> Result<Completion, Error> {
        let (reply, answer) = oneshot::channel();
        let (id, pending) = self.pending(answer);
        self.send(Message::Raw(id, operation, request, reply));
        pending.await.unwrap_or(Err(closed()))
    }

    /// Sends a task management function for the LUN. Requests that it aborts are retried.
    ///
    /// # Errors
    /// [`Error::Lost`] if there is no session or it is lost.
    pub async fn manage(&self, function: TaskManagementFunction) -> Result<TaskManagementResult, Error> {
        self.call(|reply| Message::Manage(function, reply)).await.unwrap_or(Err(closed()))
    }

    /// Sets the callback that decides whether I/O continues after new sessions, unit attentions and
    /// reservation conflicts.
    pub async fn set_policy(&self, policy: Option<Policy>) {
        self.change(Change::Policy(policy)).await;
    }

    /// Stops sending requests. They stay queued until they time out.
    pub async fn hold(&self) {
        self.change(Change::Hold).await;
    }

    /// Fails all current and future requests with `cause`. In-flight requests complete once they are aborted.
    pub async fn fail(&self, cause: Cause) {
        self.change(Change::Fail(cause)).await;
    }

    /// Resumes I/O that was stopped by [`Lun::hold`], [`Lun::fail`] or the `Policy` callback.
    pub async fn resume(&self) {
        self.change(Change::GoOn(None)).await;
    }

    /// Like [`Lun::resume`], but runs the callback `leave` before each command, and stops sending when the
    /// callback returns false. Call this method again to resume.
    pub async fn resume_while(&self, leave: IoGate) {
        self.change(Change::GoOn(Some(leave))).await;
    }

    /// Waits until all earlier requests have completed and are no longer executing at the target. Later
    /// requests wait for [`Lun::admit`].
    pub async fn drain(&self) {
        self.call(Message::Drain).await;
    }

    /// Resumes the requests that [`Lun::drain`] held back.
    pub async fn admit(&self) {
        self.change(Change::Admit).await;
    }

    /// Drops the session and logs in again, which terminates the old session's tasks at the target. Requests
    /// are retried.
    pub fn renew(&self) {
        self.send(Message::Renew);
    }

    /// Rejects new requests, waits for the outstanding ones, and logs out unless the session has other LUNs.
    pub async fn close(&self) {
        // No reply means that the LUN is already closed.
        self.call(Message::Close).await;
    }

    /// Starts tracking unflushed writes after this node has claimed the LUN. If `kind` enables write replay,
    /// replay stays enabled until [`Lun::fail`] is called.
    pub(crate) async fn begin_claim(&self, kind: ClaimKind) {
        self.change(Change::BeginClaim(kind)).await;
    }

    fn replay_transitions(&self) -> u64 {
        self.0.shared.replay_transitions.load(Ordering::SeqCst)
    }

    /// The logical unit's VPD page 83h designator that is most likely to be unique, for use as
    /// [`LunConfig::identity`].
    pub(crate) fn designator(&self) -> &str {
        &self.0.shared.designator
    }

    /// Whether the device has FUA (DPOFUA).
    pub(crate) fn has_force_unit_access(&self) -> bool {
        self.shape(|shape| shape.force_unit_access)
    }

    pub(crate) fn block_len(&self) -> u32 {
        self.shape(|shape| shape.geometry.block_len)
    }

    /// Maximum blocks per READ or WRITE.
    pub(crate) fn blocks_max(&self) -> u32 {
        self.shape(|shape| shape.blocks_max)
    }

    fn shape<T>(&self, of: impl FnOnce(&Shape) -> T) -> T {
        of(&self.0.shared.shape.lock())
    }

    async fn change(&self, change: Change) {
        self.call(|reply| Message::Change(change, reply)).await;
    }

    /// Sends a message to the session's background task and waits for the reply. Returns `None` if the LUN is
    /// closed.
    async fn call<T>(&self, message: impl FnOnce(oneshot::Sender<T>) -> Message) -> Option<T> {
        let (reply, answer) = oneshot::channel();
        self.send(message(reply));
        answer.await.ok()
    }

    fn send(&self, message: Message) {
        // Ignore a send error: if the background task has exited, the caller sees its reply channel close.
        drop(self.0.mailbox.send(Envelope { unit: self.0.unit, message }));
    }

    /// Returns a new request ID and a future for the reply. Dropping the future abandons the request.
    fn pending<T>(&self, answer: oneshot::Receiver<T>) -> (u64, Pending<T, impl FnOnce() + Unpin + use<T>>) {
        let Handle { unit, mailbox, next_id, .. } = &*self.0;
        let (unit, mailbox, id) = (*unit, mailbox.clone(), next_id.fetch_add(1, Ordering::Relaxed));
        let abandon = move || drop(mailbox.send(Envelope { unit, message: Message::Abandon(id) }));
        (id, Pending::new(answer, abandon))
    }
}

/// The error that a closed LUN returns.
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
            lun.call(Message::Refresh).await;
        })
    }

    fn submit(&self, io: Io) -> Answer {
        let (reply, answer) = oneshot::channel();
        let (id, pending) = self.pending(answer);
        let (request, message) = (io.name(), Message::Io(id, io, reply));
        let closed = move || Err(IoError { request, outcome: Outcome::NotDone, cause: Cause::Closed });
        // If the queue has space, submit now, so that requests are queued in call order. Otherwise the
        // returned future waits for space and then submits.
        if let Ok(place) = self.0.room.try_acquire() {
            place.forget();
            self.send(message);
            return Box::pin(async move { pending.await.unwrap_or_else(|_| closed()) });
        }
        let Handle { unit, mailbox, room, .. } = &*self.0;
        let (room, mailbox, envelope) = (room.clone(), mailbox.clone(), Envelope { unit: *unit, message });
        Box::pin(async move {
            match room.acquire().await {
                Ok(place) => place.forget(),
                Err(_) => return closed(),
            }
            drop(mailbox.send(envelope));
            pending.await.unwrap_or_else(|_| closed())
        })
    }

    /// Uses GET LBA STATUS if deallocated blocks read as zero (LBPRZ). Blocks of unknown status count as
    /// data.
    fn extents(&self, range: Range<u64>) -> Option<ExtentsAnswer> {
        let geometry = self.geometry();
        if !geometry.unmap || !geometry.unmapped_reads_zero {
            return None;
        }
        let lun = self.clone();
        Some(Box::pin(async move { Ok(extents::query(&lun, range, geometry.block_len).await) }))
    }

    fn events(&self) -> broadcast::Receiver<Event> {
        self.0.shared.events.subscribe()
    }
}
