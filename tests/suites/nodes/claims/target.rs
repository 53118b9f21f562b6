//! The simulated target: the real device server, with simulated sessions and a medium that has latency.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use lunkeep_common::claim_format::{ClaimSupport, Layout};
use lunkeep_common::name::{InitiatorPort, Isid, PortalGroupTag, TargetPort};
use lunkeep_common::pdu::scsi_command::TaskAttribute;
use lunkeep_common::scsi::Status;
use lunkeep_common::scsi::persistent::Key;
use lunkeep_initiator::iscsi::commands::{Request, Transfer};
use lunkeep_target::device::reservation::Record;
use lunkeep_target::device::{
    Aborted, Command, CommandLimits, Completion, ExportPort, FenceFailure, Identity, LogicalUnit,
    LogicalUnitConfig, MediaOp, MediaReply, MediumChange, MediumShape, Nexus, NexusId, ReservationSetup,
    Reset, Resumed, Step, TaskId, TaskLimits,
};

use super::sabotage::Sabotage;

pub(super) const BLOCK_LEN: u32 = 512;
/// The administrator's node number.
pub(super) const OPERATOR: usize = 200;
/// Number of target ports. Sessions are keyed by endpoint, which is `node + port * PER_PORT`.
pub(super) const PORTS: usize = 3;
pub(super) const PER_PORT: usize = 1000;
/// Number of data blocks at the start of the LUN, before the region set aside for claim metadata.
pub(super) const DATA_BLOCKS: u64 = 6;
/// The first block of the metadata area.
pub(super) const AREA: u64 = Layout::METADATA_OFFSET / BLOCK_LEN as u64;
const BLOCKS: u64 = DATA_BLOCKS + (1 << 20) / BLOCK_LEN as u64;

/// A request that a node sends on its session.
#[derive(Clone, Debug)]
pub(super) enum SessionRequest {
    /// A command, with the epoch under which it was sent.
    Command {
        request: Request,
        epoch: u32,
    },
    Reset,
    /// ABORT TASK SET. When it completes, none of the node's commands is in flight, including those aborted
    /// earlier.
    Abort,
}

/// Actions of the target that take time or are visible outside it.
#[derive(Debug)]
pub(super) enum Effect {
    /// A medium operation has started.
    MediaStarted {
        task: TaskId,
    },
    /// The reservation state is being persisted.
    Recording {
        task: TaskId,
    },
    /// A fence is waiting for I/O to drain.
    Fencing {
        task: TaskId,
    },
    Answer {
        session: u64,
        tag: u64,
        completion: Option<Completion>,
        read: Option<ReadEpochs>,
    },
    LoggedIn {
        node: usize,
        session: u64,
    },
    /// The session's connection is closed.
    Ended {
        node: usize,
        session: u64,
    },
    /// A block has new content.
    Wrote {
        block: u64,
        data: Bytes,
    },
}

/// The epochs of a completed read: the sender's claim epoch, and the highest epoch that had been granted when
/// the medium was read.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadEpochs {
    pub(super) epoch: u32,
    pub(super) returned: u32,
}

#[derive(Debug)]
enum Continuation {
    Fence(TaskId),
    Login { node: usize, session: u64 },
    Answer { session: u64, tag: u64 },
}

/// Whether an administrator has sent CLEAR. Until the LUN is reserved again, the target accepts all I/O and
/// no guarantee applies.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cleared {
    No,
    Soon,
    Yes,
}

struct PendingCommand {
    session: u64,
    tag: u64,
    epoch: u32,
    sampled: Option<ReadEpochs>,
}

/// The COMPARE AND WRITE function: takes the block number and the current, expected and new data. Returns the
/// data to store, or `None` on a miscompare.
type Swap = fn(u64, &[u8], &[u8], &[u8]) -> Option<Vec<u8>>;

pub(super) struct Target {
    unit: LogicalUnit,
    sabotage: Sabotage,
    pub(super) swap: Swap,
    /// The highest claim epoch granted to any node so far.
    pub(super) returned: u32,
    cleared: Cleared,
    /// The data of writes that were admitted after a CLEAR. They may land until the next claim is granted.
    pub(super) unfenced_writes: BTreeSet<Bytes>,
    /// Blocks by which the LUN has grown.
    grown: u64,
    /// The content identifier.
    pub(super) content: u64,
    /// Whether the target has a metadata area, and whether it rejects version 0.1.0 nodes on a whole-disk
    /// LUN.
    claims: (bool, bool),
    durable: Record,
    pub(super) boot: u32,
    pub(super) up: bool,
    blocks: BTreeMap<u64, Bytes>,
    running: BTreeMap<TaskId, MediaOp>,
    /// Operations that are still running although they were reported to the device server as complete.
    completed_early: BTreeMap<TaskId, MediaOp>,
    recording: BTreeMap<TaskId, Option<Record>>,
    waits: Vec<(BTreeSet<TaskId>, Continuation)>,
    pending: BTreeMap<TaskId, PendingCommand>,
    sessions: BTreeMap<usize, u64>,
    /// For each (node, target port) endpoint, the tasks of old sessions that a new login must wait for.
    leftovers: BTreeMap<usize, BTreeSet<TaskId>>,
    last_session: u64,
    last_task: u64,
    effects: Vec<Effect>,
}

fn config(grown: u64) -> LogicalUnitConfig {
    LogicalUnitConfig {
        identity: Identity {
            naa: vec![0x36, 0, 0x10, 0x20, 0x30, 0x40, 0x50, 0x60],
            serial: "3600102030405060".into(),
            vendor: "LUNKEEP".into(),
            product: "TEST".into(),
            revision: "1".into(),
        },
        medium: MediumShape {
            size: (BLOCKS + grown) * u64::from(BLOCK_LEN),
            logical_block: BLOCK_LEN,
            physical_block: BLOCK_LEN,
            allocation_unit: 1 << 20,
            thin: false,
            read_only: false,
        },
        commands: CommandLimits::default(),
        tasks: TaskLimits::default(),
        task_aborted_status: false,
        removable: false,
        saved: None,
    }
}

pub(super) fn initiator(node: usize) -> InitiatorPort {
    let name = format!("iqn.2026-11.org.example:node{node}").parse().unwrap();
    InitiatorPort { name, isid: Isid([0x80, 0, 0, 0, 0, u8::try_from(node).unwrap()]) }
}

fn nexus(endpoint: usize) -> Nexus {
    let ExportPort { target, relative } = port(endpoint / PER_PORT);
    Nexus { initiator: initiator(endpoint % PER_PORT), target, relative_target_port: relative }
}

pub(super) fn port(path: usize) -> ExportPort {
    let (name, relative) =
        ("iqn.2026-11.org.example:disk".parse().unwrap(), u16::try_from(path + 1).unwrap());
    ExportPort { target: TargetPort { name, portal_group: PortalGroupTag(relative) }, relative }
}

fn unit(record: Record, grown: u64) -> LogicalUnit {
    let ports = (0..PORTS).map(port).collect();
    let setup = ReservationSetup { ports, force_persist: false, record };
    LogicalUnit::new(config(grown)).unwrap().with_reservations(setup)
}

impl Target {
    pub(super) fn new(sabotage: Sabotage) -> Self {
        Self {
            unit: unit(Record::default(), 0),
            sabotage,
            swap: |_, there, expected, new| (there == expected).then(|| new.to_vec()),
            returned: 0,
            cleared: Cleared::No,
            unfenced_writes: BTreeSet::new(),
            grown: 0,
            content: 0,
            claims: (false, false),
            durable: Record::default(),
            boot: 0,
            up: true,
            blocks: BTreeMap::new(),
            running: BTreeMap::new(),
            completed_early: BTreeMap::new(),
            recording: BTreeMap::new(),
            waits: Vec::new(),
            pending: BTreeMap::new(),
            sessions: BTreeMap::new(),
            leftovers: BTreeMap::new(),
            last_session: 0,
            last_task: 0,
            effects: Vec::new(),
        }
    }

    pub(super) fn block(&self, block: u64) -> Bytes {
        self.blocks.get(&block).cloned().unwrap_or_else(|| vec![0; BLOCK_LEN as usize].into())
    }

    pub(super) fn has_session(&self, endpoint: usize, session: u64) -> bool {
        self.sessions.get(&endpoint) == Some(&session)
    }

    /// Takes the effects since the last call.
    pub(super) fn effects(&mut self) -> Vec<Effect> {
        let is_reserved = self.unit.reservation_record().reservation.is_some();
        self.cleared = match self.cleared {
            Cleared::Soon if !is_reserved => Cleared::Yes,
            Cleared::Yes if is_reserved => Cleared::No,
            as_before => as_before,
        };
        std::mem::take(&mut self.effects)
    }

    /// Whether the LUN is unreserved after an administrator's CLEAR.
    pub(super) fn is_cleared(&self) -> bool {
        self.cleared == Cleared::Yes
    }

    pub(super) fn keys(&self) -> Vec<Key> {
        self.unit.reservation_record().registrations.values().map(|registration| registration.key).collect()
    }

    pub(super) fn holder(&self) -> String {
        format!("{:?}", self.unit.reservation_record().reservation)
    }

    /// Simulates a power loss. `landed` decides whether each in-flight operation takes effect.
    pub(super) fn crash(&mut self, mut landed: impl FnMut() -> bool) {
        for op in std::mem::take(&mut self.running).into_values() {
            if landed() {
                self.execute(op);
            }
        }
        self.completed_early.clear();
        self.up = false;
        self.boot += 1;
        self.recording.clear();
        self.waits.clear();
        self.pending.clear();
        self.sessions.clear();
        self.leftovers.clear();
    }

    pub(super) fn start(&mut self) {
        let kept = if self.sabotage.forgets_reservations { Record::default() } else { self.durable.clone() };
        self.durable = kept.clone();
        self.unit = unit(kept, self.grown);
        self.support_claims(self.claims.0, self.claims.1);
        self.up = true;
    }

    pub(super) fn support_claims(&mut self, area: bool, guard: bool) {
        self.claims = (area, guard);
        self.unit.set_claim_support(ClaimSupport::new(self.content, None, area));
        if guard {
            self.unit.set_claim_record(&self.block(AREA));
        }
    }

    /// The first block of the last MiB.
    pub(super) const fn last_mib(&self) -> u64 {
        DATA_BLOCKS + self.grown
    }

    pub(super) fn grow(&mut self) {
        self.grown += 1;
        self.change(MediumChange::Same);
    }

    /// Simulates `lun reset --force`, which replaces the LUN's data. Returns `false` and does nothing if I/O
    /// is in flight.
    pub(super) fn replace_content(&mut self) -> bool {
        if self.running.is_empty() {
            self.content += 1;
            self.blocks.retain(|&block, _| block >= AREA);
            self.change(MediumChange::Replaced { force: true });
            return true;
        }
        false
    }

    fn change(&mut self, change: MediumChange) {
        for refused in self.unit.begin_change(change).unwrap().refused {
            self.apply_step(refused.task, Step::Done(self.unit.interrupted()));
        }
        self.unit.end_change(change, Some(config(self.grown).medium)).unwrap();
        self.resume_tasks();
    }

    /// Logs in an [endpoint](PER_PORT), after ending its previous session and that session's commands.
    pub(super) fn login(&mut self, node: usize) {
        self.last_session += 1;
        let session = self.last_session;
        // Also wait for the operations that an earlier login is still draining.
        let mut wait = self.leftovers.remove(&node).unwrap_or_default();
        if let Some(old) = self.sessions.remove(&node) {
            self.effects.push(Effect::Ended { node, session: old });
            // With the injected bug `login_leaves_tasks`, abort the old session's tasks without detaching the
            // session. Detaching would make the new session's commands wait for the old writes, and so hide
            // the bug.
            let aborted = if self.sabotage.login_leaves_tasks {
                self.unit.abort_task_set(NexusId(old))
            } else {
                self.unit.detach(NexusId(old))
            };
            wait.extend(self.forget(&aborted));
            let resumed = self.unit.after_abort();
            self.resumed(resumed);
        }
        self.leftovers.insert(node, wait.clone());
        // Skip the wait in half of the logins, because the real target waits only briefly for the old
        // session's writes.
        if self.sabotage.login_leaves_tasks || session.is_multiple_of(2) {
            wait.clear();
        }
        self.wait(wait, Continuation::Login { node, session });
    }

    /// Drops the responses of aborted tasks, and returns the tasks that are still draining.
    fn forget(&mut self, aborted: &Aborted) -> BTreeSet<TaskId> {
        aborted.all().for_each(|task| {
            self.pending.remove(&task.task);
        });
        aborted.draining.iter().map(|task| task.task).collect()
    }

    fn wait(&mut self, mut tasks: BTreeSet<TaskId>, then: Continuation) {
        tasks.retain(|task| self.running.contains_key(task) || self.recording.contains_key(task));
        if tasks.is_empty() { self.proceed(then) } else { self.waits.push((tasks, then)) }
    }

    fn proceed(&mut self, then: Continuation) {
        match then {
            Continuation::Fence(task) => {
                let resumed = self.unit.fence_drained(task, Ok(()));
                self.resumed(resumed);
            }
            Continuation::Login { node, session } => {
                // End any existing session, because a later login may have completed first.
                if let Some(old) = self.sessions.insert(node, session) {
                    let _ = self.unit.detach(NexusId(old));
                    self.effects.push(Effect::Ended { node, session: old });
                }
                self.unit.attach(NexusId(session), nexus(node));
                self.effects.push(Effect::LoggedIn { node, session });
            }
            Continuation::Answer { session, tag } => {
                self.effects.push(Effect::Answer { session, tag, completion: None, read: None });
            }
        }
    }

    /// Handles a request from a session.
    pub(super) fn ask(&mut self, session: u64, tag: u64, ask: SessionRequest) {
        match ask {
            SessionRequest::Command { request, epoch } => self.command(session, tag, &request, epoch),
            _ if !self.sessions.values().any(|&live| live == session) => {}
            SessionRequest::Reset if self.sabotage.no_reset => {
                self.proceed(Continuation::Answer { session, tag })
            }
            SessionRequest::Reset => {
                let aborted = self.unit.reset(Reset::LogicalUnit, NexusId(session));
                self.aborted(&aborted, session, tag);
            }
            SessionRequest::Abort => {
                let aborted = self.unit.abort_task_set(NexusId(session));
                self.aborted(&aborted, session, tag);
            }
        }
        self.resume_tasks();
    }

    fn aborted(&mut self, aborted: &Aborted, session: u64, tag: u64) {
        let wait = self.forget(aborted);
        let resumed = self.unit.after_abort();
        self.resumed(resumed);
        self.wait(wait, Continuation::Answer { session, tag });
    }

    fn command(&mut self, session: u64, tag: u64, request: &Request, epoch: u32) {
        self.last_task += 1;
        let task = TaskId(self.last_task);
        let (data, expected_in) = match &request.transfer {
            Transfer::None => (Bytes::new(), 0),
            Transfer::In(len) => (Bytes::new(), *len),
            Transfer::Out(data) => (data.clone(), 0),
        };
        self.pending.insert(task, PendingCommand { session, tag, epoch, sampled: None });
        if request.cdb[..2] == [0x5f, 0x03] {
            self.cleared = Cleared::Soon;
        }
        let step = self.unit.begin(Command {
            nexus: NexusId(session),
            task,
            cdb: &request.cdb,
            attribute: TaskAttribute::Simple,
            expected_in,
            expected_out: u32::try_from(data.len()).unwrap(),
            knows_unit: true,
            now_ms: 0,
            luns: &[],
        });
        let step = match step {
            Step::DataOut(_) => self.unit.data_out(task, vec![data]),
            other => other,
        };
        self.apply_step(task, step);
    }

    fn apply_step(&mut self, task: TaskId, step: Step) {
        match step {
            Step::Media(op) => {
                if let (MediaOp::Write { data, .. }, true) = (&op, self.is_cleared()) {
                    self.unfenced_writes.insert(data.concat().into());
                }
                self.running.insert(task, op);
                self.effects.push(Effect::MediaStarted { task });
            }
            Step::Fence(fence) => {
                let mut wait = self.forget(&fence.aborted);
                wait.extend(fence.drain);
                if self.sabotage.no_drain {
                    std::mem::take(&mut wait).into_iter().for_each(|task| self.complete_early(task));
                }
                self.wait(wait, Continuation::Fence(task));
                self.effects.push(Effect::Fencing { task });
            }
            Step::Record(change) => {
                let _ = self.forget(&change.aborted);
                self.recording.insert(task, change.persist);
                self.effects.push(Effect::Recording { task });
            }
            Step::Done(completion) => {
                if let Some(pending) = self.pending.remove(&task) {
                    let PendingCommand { session, tag, sampled, .. } = pending;
                    let read = sampled.filter(|_| completion.status == Status::Good);
                    self.effects.push(Effect::Answer { session, tag, completion: Some(completion), read });
                }
            }
            Step::Aborted => {
                self.pending.remove(&task);
            }
            Step::Waiting => {}
            Step::DataOut(_) | Step::Erase(_) | Step::Copy(_) => panic!("not asked for: {step:?}"),
        }
    }

    /// Reports a medium operation as complete although it keeps running. Used by the `no_drain` negative
    /// control.
    fn complete_early(&mut self, task: TaskId) {
        if let Some(op) = self.running.remove(&task) {
            let reply = if let MediaOp::Read { offset, .. } = &op {
                MediaReply::Data(self.block(offset / u64::from(BLOCK_LEN)))
            } else {
                MediaReply::Done
            };
            self.completed_early.insert(task, op);
            let step = self.unit.media_done(task, Ok(reply));
            self.apply_step(task, step);
            self.ended(task);
        }
    }

    fn resumed(&mut self, resumed: Vec<Resumed>) {
        for Resumed { task, step, .. } in resumed {
            self.apply_step(task, step);
        }
    }

    fn resume_tasks(&mut self) {
        loop {
            let resumed = self.unit.resume();
            if resumed.is_empty() {
                return;
            }
            self.resumed(resumed);
        }
    }

    /// Completes a medium operation.
    pub(super) fn media(&mut self, boot: u32, task: TaskId) {
        if boot != self.boot {
            return;
        }
        if let Some(op) = self.completed_early.remove(&task) {
            self.execute(op);
        }
        let Some(op) = self.running.remove(&task) else { return };
        let returned = if self.is_cleared() { 0 } else { self.returned };
        if let (MediaOp::Read { .. }, Some(pending)) = (&op, self.pending.get_mut(&task)) {
            pending.sampled = Some(ReadEpochs { epoch: pending.epoch, returned });
        }
        let reply = self.execute(op);
        let step = self.unit.media_done(task, Ok(reply));
        self.apply_step(task, step);
        self.ended(task);
    }

    pub(super) fn recorded(&mut self, boot: u32, task: TaskId) {
        if boot != self.boot {
            return;
        }
        let Some(record) = self.recording.remove(&task) else { return };
        if let Some(record) = record {
            self.durable = record;
        }
        let resumed = self.unit.recorded(task, Ok(()));
        self.resumed(resumed);
        self.ended(task);
    }

    /// Fails a fence whose drain timeout has expired.
    pub(super) fn drain_limit(&mut self, boot: u32, task: TaskId) {
        let waits = |then: &Continuation| matches!(then, Continuation::Fence(fencing) if *fencing == task);
        if boot == self.boot && self.waits.iter().any(|(_, then)| waits(then)) {
            self.waits.retain(|(_, then)| !waits(then));
            let resumed = self.unit.fence_drained(task, Err(FenceFailure::DrainTimeout));
            self.resumed(resumed);
            self.resume_tasks();
        }
    }

    fn ended(&mut self, task: TaskId) {
        self.waits.iter_mut().for_each(|(tasks, _)| {
            tasks.remove(&task);
        });
        let (done, waiting) = std::mem::take(&mut self.waits).into_iter().partition(|(w, _)| w.is_empty());
        self.waits = waiting;
        let done: Vec<(BTreeSet<TaskId>, Continuation)> = done;
        done.into_iter().for_each(|(_, then)| self.proceed(then));
        self.resume_tasks();
    }

    fn execute(&mut self, op: MediaOp) -> MediaReply {
        let at = |offset: u64| offset / u64::from(BLOCK_LEN);
        match op {
            MediaOp::Read { offset, len } => {
                let blocks = at(offset)..at(offset + u64::from(len));
                return MediaReply::Data(
                    Vec::from_iter(blocks.map(|block| self.block(block))).concat().into(),
                );
            }
            MediaOp::Write { offset, data, .. } => self.write(at(offset), data.concat().into()),
            MediaOp::CompareAndWrite { offset, expected, write, .. } => {
                let (there, expected) = (self.block(at(offset)), expected.concat());
                let Some(new) = (self.swap)(at(offset), &there, &expected, &write.concat()) else {
                    let at = there.iter().zip(&expected).position(|(a, b)| a != b).unwrap_or(0);
                    return MediaReply::Miscompare { at: at as u64 };
                };
                self.write(at(offset), new.into());
            }
            MediaOp::Flush => {}
            other => panic!("not asked for: {other:?}"),
        }
        MediaReply::Done
    }

    fn write(&mut self, block: u64, data: Bytes) {
        self.blocks.insert(block, data.clone());
        if block == AREA && self.claims.1 {
            self.unit.set_claim_record(&data);
        }
        self.effects.push(Effect::Wrote { block, data });
    }
}
