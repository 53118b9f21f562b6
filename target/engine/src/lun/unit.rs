//! A logical unit: the SCSI state machine behind a lock, with its backend and its queues.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Once, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore, oneshot, watch};
use tokio::task::JoinHandle;

use super::capture::Captures;
use super::config::UnitConfig;
use super::context::Context;
use super::drains::Drains;
use super::health::Health;
use super::operator::OperatorRequests;
use super::range_lock::RangeLock;
use super::record_keeper::RecordKeeper;
use super::throttle::Throttle;

use crate::backend::changed_blocks::ChangedBlocks;
use crate::backend::pool::Pool;
use crate::backend::{self, Backend, IoEngine};
use crate::budget::Owner;
use crate::device::attachment::{AttachmentRecord, Attachments};
use crate::device::{
    Aborted, AbortedTask, ChangeRefusal, Completion, DeviceType, Interrupted, LogicalUnit, NexusId, Resumed,
    Step, TaskId,
};
use crate::image::Disk;
use crate::limits::{LONG_WRITES_MAX, UNIT_OPERATIONS_MAX};
use crate::store::write_cache::WriteCache;
use crate::tasks;
use crate::telemetry::counters::UnitCounters;
use crate::telemetry::log_limit::LogLimit;

/// The interface from a logical unit to the server's sessions. Calls for a nexus that no longer exists are
/// ignored.
pub(crate) trait Transport: Send + Sync {
    /// Sends a task's response.
    fn complete(&self, nexus: NexusId, task: TaskId, completion: Completion);

    /// Ends an aborted task, with the status that the device gave it or with no response.
    fn drop_task(&self, task: &AbortedTask);

    /// Ends the earlier tasks of a nexus that preempts itself, including those that the device has finished.
    fn aborted_by(&self, nexus: NexusId, task: TaskId);

    /// Continues a task that had to wait for other tasks.
    fn resume(&self, unit: &Arc<Unit>, resumed: Resumed, waits: Waits);
}

/// A logical unit that several sessions share.
pub(crate) struct Unit {
    state: Mutex<LogicalUnit>,
    device_type: DeviceType,
    /// The configuration that it was created from.
    pub(crate) config: Arc<UnitConfig>,
    pub(crate) backend: Arc<dyn Backend>,
    pub(super) metadata: Option<Arc<dyn Backend>>,
    /// Held while the content ID is replaced, so that the stored one and the reported one agree.
    pub(super) renewing_content: Mutex<()>,
    /// Orders ejects and loads, and limits them to one thread on a hung file system.
    pub(super) ejecting: tokio::sync::Mutex<()>,
    pub(crate) keeper: RecordKeeper,
    pub(super) operator_requests: OperatorRequests,

    pub(super) context: Arc<Context>,
    pub(super) transport: Weak<dyn Transport>,
    /// A separate queue for the state directory, which can hang independently of the image.
    pub(crate) state_threads: Pool,

    pub(crate) throttle: Throttle,
    /// One permit for each request that the backend may have at a time.
    pub(super) queue: Semaphore,
    pub(super) long_writes: Semaphore,
    pub(super) ranges: RangeLock,
    pub(crate) captures: Captures,
    pub(super) changed_blocks: Arc<ChangedBlocks>,
    drains: Drains,
    /// Wakes requests that wait for admission, to check whether they were aborted or fenced.
    pub(super) interrupted: Notify,
    pub(super) flush_scheduled: AtomicBool,
    pub(super) recorder: Recorder,

    /// Whether the operator is changing the medium.
    pub(crate) changing: watch::Sender<bool>,
    pub(super) joined: Once,
    /// The task ID and deadline of the pending fencing command, such as PREEMPT.
    deadline: Mutex<Option<(TaskId, Instant)>>,

    /// Set after a request panicked. Only reads are allowed from then on.
    pub(crate) defective: AtomicBool,
    pub(crate) health: Arc<Health>,
    pub(crate) counters: Arc<UnitCounters>,
    /// Rate limit for logging failed requests.
    pub(crate) failures: LogLimit,
    /// Rate limit for the warning that a claim by a node running Lunkeep 0.1.0 was rejected.
    old_nodes: LogLimit,
}

/// The state of the module `attachments`.
#[derive(Debug, Default)]
pub(super) struct Recorder {
    /// What was stored last. Locked during a save.
    pub(super) saved: tokio::sync::Mutex<Option<SavedAttachments>>,
    /// Whether the last save has failed or is overdue. Writes then do not wait for another.
    pub(super) is_failing: AtomicBool,
    /// Wakes its task.
    pub(super) changes: watch::Sender<()>,
}

/// A record of attachments, and the cache that has its unflushed writes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SavedAttachments {
    pub(super) record: AttachmentRecord,
    pub(super) cache: Option<WriteCache>,
}

/// The logical units that a session sees, by LUN number.
pub(crate) type LunView = BTreeMap<u16, Arc<Unit>>;

/// Aborted tasks that still have I/O in flight.
pub(crate) type Draining = Vec<(AbortedTask, oneshot::Receiver<()>)>;

/// The I/O that a fence or an erase must drain.
#[derive(Debug, Default)]
pub(crate) struct FenceWaits {
    /// Receivers that resolve when the in-flight I/O of the fenced nexuses has ended. For an erase, they
    /// cover all writes in flight. This I/O is allowed to complete.
    pub(crate) shut_out: Vec<oneshot::Receiver<()>>,
    /// Commands that were aborted.
    pub(crate) aborted: Draining,
    /// Resolves when the fencing task itself ends, whatever its outcome.
    pub(crate) over: Option<oneshot::Receiver<()>>,
}

/// The I/O in flight that must end before a `Step` of the SCSI state machine can proceed; usually `None`.
pub(crate) type Waits = Option<Box<FenceWaits>>;

/// The result of an abort: the tasks that ended, and those that must be drained.
#[derive(Debug, Default)]
pub(crate) struct Ended {
    /// Tasks that their sessions can drop at once.
    pub(crate) gone: Vec<AbortedTask>,
    /// Tasks with I/O in flight, each with a receiver that resolves when the I/O ends.
    pub(crate) draining: Draining,
    /// Commands that were waiting for an aborted task.
    pub(crate) resumed: Vec<(Arc<Unit>, Resumed, Waits)>,
}

/// The commands that an administrative change interrupted, grouped by how they must be handled.
#[derive(Debug)]
pub(crate) struct InterruptedCommands {
    /// Commands to fail at once.
    pub(crate) refused: Vec<AbortedTask>,
    /// One receiver per command whose I/O must finish first.
    pub(crate) finishing: Vec<oneshot::Receiver<()>>,
    /// Commands that were waiting for an interrupted task.
    pub(crate) resumed: Vec<(Arc<Unit>, Resumed, Waits)>,
    /// The response to send to the `refused` commands during a medium change.
    pub(crate) answer: Completion,
}

impl InterruptedCommands {
    /// The result when no command was interrupted.
    pub(crate) fn nothing() -> Self {
        let answer = Completion::good();
        Self { refused: Vec::new(), finishing: Vec::new(), resumed: Vec::new(), answer }
    }
}

impl Ended {
    /// Adds the result of an abort on another logical unit.
    pub(crate) fn merge(&mut self, mut other: Self) {
        self.gone.append(&mut other.gone);
        self.draining.append(&mut other.draining);
        self.resumed.append(&mut other.resumed);
    }
}

impl std::fmt::Debug for Unit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Unit")
            .field("state", &self.state)
            .field("keeper", &self.keeper)
            .finish_non_exhaustive()
    }
}

impl Unit {
    /// The block size that initiators see.
    pub(crate) fn logical_block(&self) -> u32 {
        self.device_type.logical_block().unwrap_or_else(|| self.backend.geometry().logical_block)
    }

    pub(crate) fn new(
        mut device: LogicalUnit,
        config: Arc<UnitConfig>,
        metadata: Option<Arc<dyn Disk>>,
        keeper: RecordKeeper,

        context: &Arc<Context>,
        transport: Weak<dyn Transport>,
    ) -> Self {
        let backend = backend::open(&config.disk, context.io_engine, Pool::new());
        let storage = config.disk.storage();
        let swappable = config.disk.as_any().and_then(|disk| disk.downcast_ref::<backend::SwappableDisk>());
        let changed_blocks = swappable.map(|disk| disk.changed_blocks.clone()).unwrap_or_default();
        device.set_unmapped_reads_zero(backend.unmap_zeroes());
        Self {
            device_type: device.device_type(),
            state: Mutex::new(device),
            config,
            backend,
            metadata: metadata.map(|area| backend::open(&area, IoEngine::Threads, Pool::for_state(storage))),
            keeper,
            operator_requests: OperatorRequests::default(),
            renewing_content: Mutex::default(),
            ejecting: tokio::sync::Mutex::default(),
            context: context.clone(),
            transport,
            state_threads: Pool::for_state(storage),
            throttle: Throttle::default(),
            queue: Semaphore::new(UNIT_OPERATIONS_MAX),
            long_writes: Semaphore::new(LONG_WRITES_MAX),
            ranges: RangeLock::default(),
            captures: Captures::default(),
            changed_blocks,
            drains: Drains::default(),
            interrupted: Notify::new(),
            flush_scheduled: AtomicBool::new(false),
            recorder: Recorder::default(),
            changing: watch::Sender::new(false),
            joined: Once::new(),
            deadline: Mutex::default(),
            defective: AtomicBool::new(false),
            health: Arc::default(),
            counters: context.counters.for_unit(),
            failures: LogLimit::default(),
            old_nodes: LogLimit::default(),
        }
    }

    /// The IDs under which the memory budget accounts for this unit and its backing storage.
    pub(crate) fn owner(&self) -> Owner {
        let lun = std::ptr::from_ref(self).addr() as u64;
        Owner { lun, storage: self.config.disk.storage().id.map_or(lun, u64::from) }
    }

    /// Sends a task's response through the session that `nexus` identifies.
    pub(crate) fn complete(&self, nexus: NexusId, task: TaskId, completion: Completion) {
        if let Some(transport) = self.transport.upgrade() {
            transport.complete(nexus, task, completion);
        }
    }

    /// Ends an aborted task in its session.
    pub(super) fn drop_task(&self, task: &AbortedTask) {
        if let Some(transport) = self.transport.upgrade() {
            transport.drop_task(task);
        }
    }

    /// See [`drop_later`].
    pub(super) fn drop_later(&self, task: AbortedTask, left: oneshot::Receiver<()>) -> JoinHandle<()> {
        drop_later(self.transport.clone(), task, left)
    }

    /// Waits until the operator's medium change has finished.
    pub(crate) async fn changed(&self) {
        // The sender lives as long as the unit, so this cannot fail.
        let _ = self.changing.subscribe().wait_for(|&changing| !changing).await;
    }

    /// Locks the SCSI state machine, and refreshes its `AccessState` (whether this process may serve the
    /// LUN).
    pub(crate) fn lock(&self) -> MutexGuard<'_, LogicalUnit> {
        // The state machine is not expected to panic. If it does, continue with the state after its last
        // complete step.
        let mut unit = self.state.lock();
        unit.set_access(self.keeper.access());
        unit
    }

    /// Stops this unit from changing its reservations, so that a replacement unit can load them. Does nothing
    /// and returns false while a reservation change is in progress, since that command must get its response
    /// first.
    pub(crate) fn try_retire_keeper(&self) -> bool {
        let unit = self.lock();
        let settled = !unit.is_changing_reservations();
        if settled {
            self.keeper.retire();
        }
        settled
    }

    /// Runs `change` under the lock, unlocks, and passes the result to `then`. Tasks that `change` unblocked
    /// are resumed only afterwards, so that responses are sent in task order.
    pub(crate) fn with<T, R>(
        self: &Arc<Self>,
        change: impl FnOnce(&mut LogicalUnit) -> T,
        then: impl FnOnce(T) -> R,
    ) -> R {
        let mut unit = self.lock();
        let done = change(&mut unit);
        // Check for dormant (queued) tasks before unlocking. No later check is needed, because a task that
        // arrives afterwards cannot be waiting for a task that `change` ended.
        let has_dormant = unit.has_dormant();
        let rejected = unit.take_rejected_node();
        self.pass_on_attachments(unit.attachments_mut());
        drop(unit);
        if let Some(initiator) = rejected
            && let Some(left_out) = self.old_nodes.admit(Instant::now())
        {
            tracing::warn!(
                lun = %self.keeper.place, %initiator, left_out,
                "rejected a claim that would write into the last MiB of a whole-disk LUN: upgrade lunkeep-initiator on that node"
            );
        }
        let result = then(done);
        if has_dormant {
            let resumed = self.with_waits(self.lock().resume());
            self.resume(resumed);
        }
        result
    }

    /// Runs `change` on the attachments, and has their record stored in the background.
    pub(crate) fn change_attachments<T>(&self, change: impl FnOnce(&mut Attachments) -> T) -> T {
        let mut device = self.lock();
        let result = change(device.attachments_mut());
        self.pass_on_attachments(device.attachments_mut());
        result
    }

    /// Tells the store and the recorder's task of any change. The device's lock keeps the changes in order.
    fn pass_on_attachments(&self, attachments: &mut Attachments) {
        if attachments.take_change() {
            if let Some(store) = self.config.reservations.store.attachments() {
                store.update(attachments.record());
            }
            self.recorder.changes.send_replace(());
        }
    }

    /// Resumes unblocked SCSI tasks from a new tokio task. Resuming them inline would recurse deeply if many
    /// queued tasks complete immediately.
    fn resume(self: &Arc<Self>, resumed: Vec<(Resumed, Waits)>) {
        let Some(transport) = self.transport.upgrade().filter(|_| !resumed.is_empty()) else { return };
        let unit = self.clone();
        self.context.tasks.spawn(tasks::boxed(async move {
            resumed.into_iter().for_each(|(resumed, waits)| transport.resume(&unit, resumed, waits));
        }));
    }

    /// Runs `abort` and, under the same lock, registers a waiter for each aborted task whose I/O must drain.
    pub(crate) fn abort(self: &Arc<Self>, abort: impl FnOnce(&mut LogicalUnit) -> Aborted) -> Ended {
        let noted = |unit: &mut LogicalUnit| {
            let mut aborted = abort(unit);
            let draining = std::mem::take(&mut aborted.draining).into_iter();
            let draining = draining.map(|task| (task, self.drains.wait_for(task.task))).collect();
            self.interrupted.notify_waiters();
            let resumed = self.with_waits(unit.after_abort());
            (aborted, draining, resumed)
        };
        let (aborted, draining, resumed) = self.with(noted, |noted| noted);
        // Reads need no drain: their data is discarded on arrival.
        let gone = aborted.gone.into_iter().chain(aborted.reading).collect();
        let resumed = resumed.into_iter().map(|(resumed, waits)| (self.clone(), resumed, waits)).collect();
        Ended { gone, draining, resumed }
    }

    /// Calls `interrupt` on the locked SCSI state machine. Before unlocking, registers a waiter for each
    /// interrupted command that is allowed to finish its I/O.
    pub(crate) fn interrupt(
        self: &Arc<Self>,
        interrupt: impl FnOnce(&mut LogicalUnit) -> Result<Interrupted, ChangeRefusal>,
    ) -> Result<InterruptedCommands, ChangeRefusal> {
        let noted = |unit: &mut LogicalUnit| {
            let Interrupted { refused, finishing } = interrupt(unit)?;
            let finishing = finishing.into_iter().map(|task| self.drains.wait_for(task)).collect();
            self.interrupted.notify_waiters();
            let resumed = self.with_waits(unit.after_abort()).into_iter();
            let resumed = resumed.map(|(resumed, waits)| (self.clone(), resumed, waits)).collect();
            Ok(InterruptedCommands { refused, finishing, resumed, answer: unit.interrupted() })
        };
        self.with(noted, |noted| noted)
    }

    pub(crate) fn swappable(&self) -> Option<&backend::SwappableDisk> {
        self.config.disk.as_any()?.downcast_ref()
    }

    /// Fails the running backups and makes the next one read everything, because the content can change without
    /// a write. `what` says what has happened to the LUN.
    pub(crate) fn forget_content(&self, what: &'static str) {
        self.captures.end(what);
        self.changed_blocks.discard();
    }

    /// Returns receivers that resolve when the present writes have ended. Lifts the rate limits for them.
    pub(super) fn writes_in_flight(&self) -> Vec<oneshot::Receiver<()>> {
        let device = self.lock();
        let ends = device.writing().map(|task| self.drains.wait_for(task)).collect();
        self.interrupted.notify_waiters();
        ends
    }

    /// Runs one step of the SCSI state machine. If the step starts a fence, registers waiters for the I/O in
    /// flight under the same lock, so that no completion is missed.
    pub(crate) fn step(
        self: &Arc<Self>,
        task: TaskId,
        step: impl FnOnce(&mut LogicalUnit) -> Step,
        then: impl FnOnce(Step, Waits),
    ) {
        let noted = |unit: &mut LogicalUnit| {
            let step = step(unit);
            let waits = self.waits_of(task, &step);
            (step, waits)
        };
        self.with(noted, |(step, waits)| then(step, waits));
    }

    /// Like [`Unit::step`], for a call that returns several steps.
    pub(crate) fn steps(
        self: &Arc<Self>,
        steps: impl FnOnce(&mut LogicalUnit) -> Vec<Resumed>,
        then: impl FnMut((Resumed, Waits)),
    ) {
        let noted = |unit: &mut LogicalUnit| self.with_waits(steps(unit));
        self.with(noted, |steps| steps.into_iter().for_each(then));
    }

    fn with_waits(&self, steps: Vec<Resumed>) -> Vec<(Resumed, Waits)> {
        let noted = |resumed: Resumed| {
            let waits = self.waits_of(resumed.task, &resumed.step);
            (resumed, waits)
        };
        steps.into_iter().map(noted).collect()
    }

    fn waits_of(&self, task: TaskId, step: &Step) -> Waits {
        let left = |tasks: &[TaskId]| tasks.iter().map(|&task| self.drains.wait_for(task)).collect();
        let waits = match step {
            Step::Fence(fence) => {
                let draining = fence.aborted.draining.iter();
                FenceWaits {
                    shut_out: left(&fence.drain),
                    aborted: draining.map(|&task| (task, self.drains.wait_for(task.task))).collect(),
                    over: Some(self.drains.wait_for(task)),
                }
            }
            Step::Erase(erase) => FenceWaits { shut_out: left(&erase.drain), ..FenceWaits::default() },
            Step::Record(_) => FenceWaits::default(),
            _ => return None,
        };
        self.interrupted.notify_waiters();
        Some(Box::new(waits))
    }

    /// The deadline for the fencing command `task`. The first call for a task sets it to `limit` from now,
    /// and later calls return the same deadline.
    pub(crate) fn fence_deadline(&self, task: TaskId, limit: Duration) -> Instant {
        let mut deadline = self.deadline.lock();
        match *deadline {
            Some((of, until)) if of == task => until,
            _ => deadline.insert((task, Instant::now() + limit)).1,
        }
    }

    /// Whether a task may submit a backend request. Takes the state machine's lock only if something, such as
    /// an abort or a fence, is waiting for I/O to drain. A drain that starts during this check waits for the
    /// request, so the race is harmless.
    pub(crate) fn may_begin(&self, task: TaskId) -> bool {
        !self.drains.any() || self.lock().may_begin(task)
    }

    /// Like [`Unit::may_begin`], between two parts of an operation that has begun.
    pub(crate) fn may_go_on(&self, task: TaskId) -> bool {
        !self.drains.any() || self.lock().may_go_on(task)
    }

    /// Whether an operation such as an abort or a fence is waiting for the I/O of `task` to end.
    pub(super) fn is_awaited(&self, task: TaskId) -> bool {
        self.drains.awaits(task)
    }

    /// Notifies drains that the I/O of `task` has ended.
    pub(crate) fn notify_io_ended(&self, task: TaskId) {
        self.drains.left(task);
    }
}

/// Removes an aborted task from its session once its I/O has ended, even if the caller has stopped waiting.
/// Until then, the task keeps its tag and its command window slot.
pub(crate) fn drop_later(
    transport: Weak<dyn Transport>,
    task: AbortedTask,
    left: oneshot::Receiver<()>,
) -> JoinHandle<()> {
    tokio::spawn(async move {
        // Ignore the error: it means that the logical unit was dropped, along with the task.
        let _ = left.await;
        if let Some(transport) = transport.upgrade() {
            transport.drop_task(&task);
        }
    })
}
