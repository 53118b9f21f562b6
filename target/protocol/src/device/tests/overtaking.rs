//! Tests which reservation commands may run ahead of a command, such as PREEMPT, that is waiting for writes
//! to drain, and how they affect the waiting command.

use lunkeep_common::scsi::persistent::{BasicList, Key, OutAction};

use super::*;
use crate::limits::FENCE_ROUNDS_OVERTAKEN_MAX;

const WRITE: [u8; 10] = [0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0];
const WRITE_EXCLUSIVE: u8 = 1;
const REGISTRANTS_ONLY: u8 = 5;

/// A LUN with five nodes and a pending PREEMPT. Nodes 1 to 3 are registered, each with its node number as its
/// key, and node 1 holds the reservation.
struct Waiting {
    bench: Bench,
    /// Stalled writes.
    held: Vec<TaskId>,
    /// The task of node 2's PREEMPT, which waits for the preempted node's stalled write.
    fence: TaskId,
}

impl Waiting {
    /// Starts a PREEMPT that waits for the preempted node's write. It preempts node 3 if `kind` is
    /// `REGISTRANTS_ONLY`, and otherwise node 1.
    fn new(kind: u8, abort: bool) -> Self {
        let mut bench = Bench::with(|config| config.tasks = TaskLimits::default());
        for number in 1..=5 {
            bench.attach(number);
        }
        let mut waiting = Self { bench, held: Vec::new(), fence: TaskId(0) };
        for number in 1..=3 {
            waiting.good(number, OutAction::Register, 0, 0, number);
        }
        waiting.good(1, OutAction::Reserve, kind, 1, 0);
        let (victim, writer) = if kind == REGISTRANTS_ONLY { (3, 3) } else { (1, 1) };
        waiting.write(writer);
        let action = if abort { OutAction::PreemptAndAbort } else { OutAction::Preempt };
        let (task, step) = waiting.out(2, action, kind, 2, victim);
        let Step::Fence(fence) = step else { panic!("{step:?}") };
        assert_eq!(fence.drain.len(), 1);
        waiting.fence = task;
        waiting
    }

    fn out(&mut self, from: u64, action: OutAction, kind: u8, key: u64, other: u64) -> (TaskId, Step) {
        let list = BasicList { key: Key(key), service_action_key: Key(other), ..Default::default() };
        let cdb = [0x5f, action as u8, kind, 0, 0, 0, 0, 0, 24, 0];
        let (task, step) = self.bench.begin_as(from, &cdb, 24);
        match step {
            Step::DataOut(_) => (task, self.bench.unit.data_out(task, vec![list.encode().into()])),
            other => (task, other),
        }
    }

    /// Runs a PERSISTENT RESERVE OUT and returns its status. Panics if the command has to wait.
    #[track_caller]
    fn at_once(&mut self, from: u64, action: OutAction, kind: u8, key: u64, other: u64) -> Status {
        let (task, step) = self.out(from, action, kind, key, other);
        match step {
            Step::Done(completion) => completion.status,
            Step::Record(_) => {
                let resumed = self.bench.unit.recorded(task, Ok(()));
                let [Resumed { step: Step::Done(completion), .. }, ..] = &resumed[..] else {
                    panic!("{resumed:?}")
                };
                completion.status
            }
            other => panic!("{other:?}"),
        }
    }

    #[track_caller]
    fn good(&mut self, from: u64, action: OutAction, kind: u8, key: u64, other: u64) {
        assert_eq!(self.at_once(from, action, kind, key, other), Status::Good);
    }

    #[track_caller]
    fn waits(&mut self, from: u64, action: OutAction, kind: u8, key: u64, other: u64) -> TaskId {
        let (task, step) = self.out(from, action, kind, key, other);
        assert!(matches!(step, Step::Waiting), "{step:?}");
        task
    }

    /// Starts a write that stalls at the medium.
    #[track_caller]
    fn write(&mut self, from: u64) {
        let (task, step) = self.bench.begin_as(from, &WRITE, 512);
        assert!(matches!(step, Step::DataOut(512)), "{from}: {step:?}");
        let step = self.bench.unit.data_out(task, vec![Bytes::from(vec![0xaa; 512])]);
        assert!(matches!(step, Step::Media(_)), "{from}: {step:?}");
        self.held.push(task);
    }

    fn is_refused(&mut self, from: u64) -> bool {
        let (_, step) = self.bench.begin_as(from, &WRITE, 512);
        matches!(&step, Step::Done(completion) if completion.status == Status::ReservationConflict)
    }

    fn land(&mut self) {
        for task in std::mem::take(&mut self.held) {
            self.bench.unit.media_done(task, Ok(MediaReply::Done));
        }
    }

    /// Completes all writes. Returns the statuses of the pending PREEMPT and the queued commands in
    /// completion order.
    fn end(&mut self) -> Vec<(u64, Status)> {
        self.land();
        let mut answers = Vec::new();
        let mut steps = self.bench.unit.fence_drained(self.fence, Ok(()));
        while !steps.is_empty() {
            let Resumed { nexus, task, step } = steps.remove(0);
            match step {
                Step::Done(completion) => answers.push((nexus.0, completion.status)),
                Step::Record(_) => steps.extend(self.bench.unit.recorded(task, Ok(()))),
                Step::Fence(_) => {
                    self.land();
                    steps.extend(self.bench.unit.fence_drained(task, Ok(())));
                }
                Step::Aborted => {}
                other => panic!("{other:?}"),
            }
        }
        answers
    }

    /// The registered keys, ordered by node.
    fn keys(&self) -> Vec<u64> {
        let record = self.bench.unit.reservation_record();
        record.registrations.values().map(|registration| registration.key.0).collect()
    }

    /// The reservation type and the holder's key.
    fn held(&self) -> Option<(u8, u64)> {
        use crate::device::reservation::Holder;
        let record = self.bench.unit.reservation_record();
        let reservation = record.reservation.as_ref()?;
        let Holder::One(holder) = &reservation.holder else { panic!("no such type here") };
        Some((reservation.kind as u8, record.key_of(holder).unwrap().0))
    }
}

#[test]
fn register_completes_while_preempt_waits_for_writes() {
    let mut unit = Waiting::new(REGISTRANTS_ONLY, true);
    assert!(unit.is_refused(4));
    unit.good(4, OutAction::Register, 0, 0, 4);
    unit.write(4);
    unit.good(5, OutAction::RegisterAndIgnoreExistingKey, 0, 0, 5);
    assert_eq!(unit.keys(), [1, 2, 3, 4, 5], "the REGISTERs must take effect before the PREEMPT");
    assert!(unit.is_refused(3), "the node being preempted regained access");
    assert_eq!(unit.end(), [(2, Status::Good)]);
    assert_eq!((unit.keys(), unit.held()), (vec![1, 2, 4, 5], Some((5, 1))));
}

/// PREEMPT cancels only I/O that has not started. PREEMPT AND ABORT also stops I/O in progress.
#[test]
fn preempt_cancels_queued_io_of_preempted_nexus() {
    for abort in [false, true] {
        let mut unit = Waiting::new(REGISTRANTS_ONLY, abort);
        unit.write(1);
        let [shut_out, other] = unit.held[..] else { panic!() };
        let unit = &mut unit.bench.unit;
        assert_eq!((unit.may_begin(shut_out), unit.may_go_on(shut_out)), (false, !abort));
        assert!(unit.may_begin(other) && unit.may_go_on(other));
        match unit.media_done(shut_out, Ok(MediaReply::GivenUp)) {
            Step::Aborted => assert!(abort),
            Step::Done(completion) => {
                assert_eq!((completion.status, abort), (Status::ReservationConflict, false));
            }
            step => panic!("{step:?}"),
        }
    }
}

#[test]
fn holder_can_change_reservation_while_another_node_is_preempted() {
    let mut unit = Waiting::new(REGISTRANTS_ONLY, false);
    unit.good(1, OutAction::RegisterAndIgnoreExistingKey, 0, 0, 0x11);
    unit.good(1, OutAction::Reserve, 5, 0x11, 0);
    assert_eq!(unit.at_once(1, OutAction::Preempt, 5, 0x11, 0x99), Status::ReservationConflict);
    unit.good(1, OutAction::Release, 5, 0x11, 0);
    assert_eq!(unit.held(), None);
    assert_eq!(unit.end(), [(2, Status::Good)]);
    assert_eq!(
        (unit.keys(), unit.held()),
        (vec![0x11, 2], None),
        "the key change and the RELEASE must survive the PREEMPT"
    );
}

#[test]
fn nexus_that_registers_the_key_being_preempted_is_also_preempted() {
    for abort in [false, true] {
        let mut unit = Waiting::new(REGISTRANTS_ONLY, abort);
        unit.land();
        unit.good(4, OutAction::Register, 0, 0, 3);
        assert!(unit.is_refused(4), "a node that registered the preempted key has access");
        assert_eq!(unit.end(), [(2, Status::Good)]);
        assert_eq!(unit.keys(), [1, 2]);
        let attentions = unit.bench.take_attentions(4);
        assert_eq!(attentions, [Asc::REGISTRATIONS_PREEMPTED], "{abort}");
        assert!(unit.is_refused(4));
    }
}

/// Node 4 starts a write under its own key and then switches to the key being preempted, so the fence must
/// drain that write too.
#[test]
fn preempt_drains_writes_of_nexus_that_registers_the_preempted_key() {
    let mut unit = Waiting::new(REGISTRANTS_ONLY, true);
    unit.good(4, OutAction::Register, 0, 0, 4);
    unit.write(4);
    unit.good(4, OutAction::Register, 0, 4, 3);
    let first = unit.held.remove(0);
    unit.bench.unit.media_done(first, Ok(MediaReply::Done));
    let resumed = unit.bench.unit.fence_drained(unit.fence, Ok(())).remove(0);
    let Step::Fence(fence) = resumed.step else { panic!("{resumed:?}") };
    assert_eq!(fence.drain, unit.held, "the PREEMPT must also wait for node 4's write");
    assert_eq!(fence.aborted.draining.len(), 1, "node 4's write must be aborted too");
    assert_eq!(unit.end(), [(2, Status::Good)]);
    assert_eq!(unit.keys(), [1, 2]);
}

/// In each round, a new node starts a write and then registers the key being preempted, so that the PREEMPT
/// must wait for that write too.
#[test]
fn repeated_registers_cannot_delay_preempt_indefinitely() {
    let mut unit = Waiting::new(REGISTRANTS_ONLY, false);
    for round in 1..FENCE_ROUNDS_OVERTAKEN_MAX {
        let node = u64::from(round) + 5;
        unit.bench.attach(node.try_into().unwrap());
        unit.good(node, OutAction::Register, 0, 0, node);
        unit.land();
        unit.write(node);
        unit.good(node, OutAction::Register, 0, node, 3);
        let resumed = unit.bench.unit.fence_drained(unit.fence, Ok(())).remove(0);
        assert!(matches!(resumed.step, Step::Fence(_)), "{round}: {resumed:?}");
    }
    unit.waits(4, OutAction::Register, 0, 0, 3);
    unit.waits(5, OutAction::Register, 0, 0, 5);
    assert_eq!(unit.end(), [(2, Status::Good), (4, Status::Good), (5, Status::Good)]);
    assert_eq!(unit.keys(), [1, 2, 3, 5], "a key registered after the preemption stays");
}

#[test]
fn reservation_commands_of_preempted_nexus_wait_for_the_preempt() {
    let mut unit = Waiting::new(WRITE_EXCLUSIVE, false);
    // The holder tries to avoid preemption by changing its key, then by sending RELEASE and CLEAR.
    unit.waits(1, OutAction::RegisterAndIgnoreExistingKey, 0, 0, 9);
    unit.waits(1, OutAction::Release, 1, 1, 0);
    unit.waits(1, OutAction::Clear, 0, 1, 0);
    let answers = unit.end();
    assert_eq!(answers[0], (2, Status::Good));
    assert_eq!(
        answers[1..],
        [
            (1, Status::Good), // the node is unregistered now, and may register again
            (1, Status::ReservationConflict),
            (1, Status::ReservationConflict),
        ]
    );
    assert_eq!((unit.keys(), unit.held()), (vec![9, 2, 3], Some((1, 2))));
}

#[test]
fn register_and_release_queue_behind_preempt_from_same_nexus() {
    let mut unit = Waiting::new(REGISTRANTS_ONLY, false);
    unit.waits(2, OutAction::Register, 0, 2, 0);
    unit.waits(2, OutAction::Release, 5, 2, 0);
    assert_eq!(
        unit.end(),
        [
            (2, Status::Good),
            (2, Status::Good),
            (2, Status::ReservationConflict), // it had unregistered
        ]
    );
    assert_eq!(unit.keys(), [1]);
}

#[test]
fn clearing_registrations_makes_pending_preempt_fail() {
    let mut unit = Waiting::new(REGISTRANTS_ONLY, true);
    let (task, step) = unit.out(1, OutAction::Clear, 0, 1, 0);
    assert!(matches!(step, Step::Record(_)), "{step:?}");
    let resumed = unit.bench.unit.recorded(task, Ok(()));
    let answers: Vec<_> = resumed
        .iter()
        .map(|resumed| match &resumed.step {
            Step::Done(completion) => (resumed.nexus.0, completion.status),
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(answers, [(1, Status::Good), (2, Status::ReservationConflict)]);
    assert!(unit.bench.unit.fence_drained(unit.fence, Ok(())).is_empty(), "the PREEMPT was still pending");
    assert!(!unit.is_refused(4), "access is still denied after CLEAR");
}

/// The REGISTERs sent between the PREEMPTs complete immediately, and must not reorder the PREEMPTs.
#[test]
fn queued_preempts_run_in_arrival_order() {
    let mut unit = Waiting::new(REGISTRANTS_ONLY, false);
    unit.good(4, OutAction::Register, 0, 0, 4);
    unit.waits(4, OutAction::Preempt, 5, 4, 2);
    unit.good(5, OutAction::Register, 0, 0, 5);
    unit.waits(5, OutAction::PreemptAndAbort, 5, 5, 3);
    assert_eq!(
        unit.end(),
        [
            (2, Status::Good),
            (4, Status::Good),
            (5, Status::ReservationConflict), // the first fence removed that key
        ]
    );
    assert_eq!(unit.keys(), [1, 4, 5]);
}

#[test]
fn preempt_timeout_does_not_undo_concurrent_registration() {
    let mut unit = Waiting::new(REGISTRANTS_ONLY, false);
    unit.good(4, OutAction::Register, 0, 0, 4);
    let resumed = unit.bench.unit.fence_drained(unit.fence, Err(FenceFailure::DrainTimeout)).remove(0);
    assert!(matches!(&resumed.step, Step::Done(completion) if completion.status == Status::CheckCondition));
    assert_eq!((unit.keys(), unit.held()), (vec![1, 2, 3, 4], Some((5, 1))));
    assert!(!unit.is_refused(3) && !unit.is_refused(4));
}

#[test]
fn aborting_pending_preempt_lets_next_preempt_run() {
    let mut unit = Waiting::new(REGISTRANTS_ONLY, false);
    let second = unit.waits(1, OutAction::Preempt, 5, 1, 2);
    let aborted = unit.bench.unit.abort_task(NexusId(2), unit.fence);
    assert_eq!((aborted.gone.len(), aborted.draining.len()), (1, 0), "the abort must not wait for I/O");
    let resumed = unit.bench.unit.after_abort();
    assert!(
        matches!(
            &resumed[..],
            [
                Resumed { step: Step::Aborted, nexus: NexusId(2), .. },
                Resumed { step: Step::Record(_), nexus: NexusId(1), .. },
            ]
        ),
        "{resumed:?}"
    );
    unit.bench.unit.recorded(second, Ok(()));
    assert_eq!(unit.keys(), [1, 3], "only the second command took effect");
}

#[test]
fn reservation_commands_wait_while_a_change_is_being_saved() {
    let mut unit = Waiting::new(REGISTRANTS_ONLY, false);
    let (register, step) = unit.out(4, OutAction::Register, 0, 0, 4);
    assert!(matches!(step, Step::Record(_)));
    unit.waits(5, OutAction::Register, 0, 0, 5);
    unit.land();
    assert!(unit.bench.unit.fence_drained(unit.fence, Ok(())).is_empty(), "PREEMPT resumed during a save");
    let resumed = unit.bench.unit.recorded(register, Ok(()));
    let order: Vec<_> = resumed.iter().map(|resumed| resumed.nexus.0).collect();
    assert_eq!(order, [4, 2], "the fence goes on first; {resumed:?}");
    let resumed = unit.bench.unit.recorded(unit.fence, Ok(()));
    assert_eq!(resumed.iter().map(|resumed| resumed.nexus.0).collect::<Vec<_>>(), [2, 5]);
}

#[test]
fn register_completes_while_spc2_reserve_waits_for_writes() {
    let mut bench = Bench::with(|config| config.tasks = TaskLimits::default());
    (1..=5).for_each(|number| bench.attach(number));
    let mut unit = Waiting { bench, held: Vec::new(), fence: TaskId(0) };
    unit.write(3);
    let (task, step) = unit.bench.begin_as(2, &[0x16, 0, 0, 0, 0, 0], 0);
    assert!(matches!(step, Step::Fence(_)));
    unit.fence = task;
    let (second, step) = unit.bench.begin_as(1, &[0x16, 0, 0, 0, 0, 0], 0);
    assert!(matches!(step, Step::Waiting), "{second:?}: {step:?}");
    unit.good(4, OutAction::Register, 0, 0, 4);
    assert_eq!(unit.end(), []);
    assert_eq!(unit.keys(), [4]);
}
