//! Aborts in every phase of a task, and the limits of the task set.

use super::*;
use crate::limits::TASKS_PER_NEXUS_SURE;

fn entry(task: TaskId, nexus: u64) -> AbortedTask {
    AbortedTask { task, nexus: NexusId(nexus), status: None }
}

/// A LUN with two nexuses. `owner` has three tasks: one waiting for data, one writing and one reading.
fn busy(owner: u64) -> (Bench, [TaskId; 3]) {
    let mut bench = Bench::with(|config| config.tasks = TaskLimits { per_nexus: 8, total: 16 });
    bench.attach(2);
    let waiting = waiting(&mut bench, owner);
    let writing = writing(&mut bench, owner);
    let (reading, step) = bench.begin_as(owner, &read_cdb(Form::Ten, 0, 1), 0);
    assert!(matches!(step, Step::Media(MediaOp::Read { .. })));
    (bench, [waiting, writing, reading])
}

fn waiting(bench: &mut Bench, owner: u64) -> TaskId {
    let (task, step) = bench.begin_as(owner, &write_cdb(Form::Ten, 0, 1), 512);
    assert!(matches!(step, Step::DataOut(512)));
    task
}

fn writing(bench: &mut Bench, owner: u64) -> TaskId {
    let task = waiting(bench, owner);
    let step = bench.unit.data_out(task, vec![Bytes::from_static(&[1; 512])]);
    assert!(matches!(step, Step::Media(MediaOp::Write { .. })));
    task
}

/// Asserts that all three tasks from `busy` were aborted. The checks are the same for every kind of abort.
fn assert_all_aborted(
    mut bench: Bench,
    [waiting, writing, reading]: [TaskId; 3],
    owner: u64,
    aborted: &Aborted,
) {
    assert_eq!(aborted.gone, [entry(waiting, owner)]);
    assert_eq!(aborted.draining, [entry(writing, owner)]);
    assert_eq!(aborted.reading, [entry(reading, owner)]);
    assert_eq!(bench.unit.task_count(), 2, "aborted tasks must remain until their I/O completes");
    let late = bench.unit.data_out(waiting, vec![Bytes::from_static(&[1; 512])]);
    assert!(matches!(late, Step::Aborted), "data-out for an aborted task must be discarded");
    assert!(matches!(bench.unit.media_done(writing, Ok(MediaReply::Done)), Step::Aborted));
    assert!(matches!(bench.unit.media_done(reading, Err(MediaFailure::Read)), Step::Aborted));
    assert_eq!(bench.unit.task_count(), 0);
}

#[test]
fn abort_task_set_aborts_waiting_writing_and_reading_tasks() {
    let (mut bench, tasks) = busy(1);
    let other = waiting(&mut bench, 2);
    let aborted = bench.unit.abort_task_set(NexusId(1));
    assert!(matches!(bench.unit.data_out(other, vec![]), Step::Done(_)), "the other nexus goes on");
    assert_eq!(bench.take_attentions(2), []);
    assert_all_aborted(bench, tasks, 1, &aborted);
}

#[test]
fn lun_reset_aborts_tasks_of_all_nexuses() {
    for owner in [1, 2] {
        let (mut bench, tasks) = busy(owner);
        let aborted = bench.unit.reset(Reset::LogicalUnit, NexusId(1));
        assert_all_aborted(bench, tasks, owner, &aborted);
    }
}

#[test]
fn nexus_loss_aborts_all_tasks() {
    let (mut bench, tasks) = busy(1);
    let aborted = bench.unit.detach(NexusId(1));
    assert!(matches!(bench.begin_as(1, &[0; 6], 0).1, Step::Aborted));
    assert_all_aborted(bench, tasks, 1, &aborted);
}

#[test]
fn clear_task_set_raises_unit_attention_for_other_nexuses_with_tasks() {
    let (mut bench, tasks) = busy(2);
    bench.attach(3);
    let own = waiting(&mut bench, 1);
    let mut aborted = bench.unit.clear_task_set(NexusId(1));
    assert_eq!(aborted.gone.pop(), Some(entry(own, 1)));
    assert_eq!(bench.take_attentions(1), [], "the sender of CLEAR TASK SET got a unit attention");
    assert_eq!(bench.take_attentions(2), [Asc::COMMANDS_CLEARED_BY_ANOTHER_INITIATOR]);
    assert_eq!(bench.take_attentions(3), [], "a nexus without tasks got a unit attention");
    assert_all_aborted(bench, tasks, 2, &aborted);
}

#[test]
fn clear_task_set_with_tas_sends_task_aborted_to_other_nexuses() {
    let mut bench = Bench::with(|config| config.task_aborted_status = true);
    bench.attach(2);
    let (own, other) = (waiting(&mut bench, 1), writing(&mut bench, 2));
    let aborted = bench.unit.clear_task_set(NexusId(1));
    let status = Some(Status::TaskAborted);
    assert_eq!(aborted.gone, [entry(own, 1)]);
    assert_eq!(aborted.draining, [AbortedTask { status, ..entry(other, 2) }]);
    assert_eq!(bench.take_attentions(2), []);
    assert_eq!(good(bench.run(&[0x1a, 8, 0x0a, 0, 0xff, 0]))[4 + 5], 0x40, "TAS must be reported");
}

#[test]
fn lun_or_warm_reset_with_tas_sends_task_aborted_to_other_nexuses() {
    for (kind, told) in [(Reset::LogicalUnit, true), (Reset::TargetWarm, true), (Reset::TargetCold, false)] {
        let mut bench = Bench::with(|config| config.task_aborted_status = true);
        bench.attach(2);
        let (own, other) = (waiting(&mut bench, 1), writing(&mut bench, 2));
        let aborted = bench.unit.reset(kind, NexusId(1));
        let status = told.then_some(Status::TaskAborted);
        assert_eq!(aborted.gone, [entry(own, 1)]);
        assert_eq!(aborted.draining, [AbortedTask { status, ..entry(other, 2) }]);
    }
}

#[test]
fn abort_task_cannot_abort_task_of_another_nexus() {
    let (mut bench, [waiting, writing, reading]) = busy(1);
    assert!(bench.unit.abort_task(NexusId(2), waiting).is_empty(), "another nexus's task was aborted");
    assert!(bench.unit.abort_task(NexusId(1), TaskId(999)).is_empty(), "no such task");
    assert_eq!(bench.unit.abort_task(NexusId(1), waiting).gone, [entry(waiting, 1)]);
    assert_eq!(bench.unit.abort_task(NexusId(1), writing).draining, [entry(writing, 1)]);
    assert_eq!(bench.unit.abort_task(NexusId(1), reading).reading, [entry(reading, 1)]);
    assert!(bench.unit.abort_task(NexusId(1), waiting).is_empty(), "an ended task was aborted again");
}

/// The write gets no TASK ABORTED status despite TAS, because its own nexus aborted it first.
#[test]
fn second_abort_also_waits_for_write_in_flight() {
    let mut bench = Bench::with(|config| config.task_aborted_status = true);
    bench.attach(2);
    let task = writing(&mut bench, 2);
    assert_eq!(bench.unit.abort_task(NexusId(2), task).draining, [entry(task, 2)]);
    assert_eq!(bench.unit.clear_task_set(NexusId(1)).draining, [entry(task, 2)]);
    assert!(matches!(bench.unit.media_done(task, Ok(MediaReply::Done)), Step::Aborted));
    assert!(bench.unit.clear_task_set(NexusId(1)).is_empty());
}

#[test]
fn aborting_fua_read_during_its_flush_skips_the_read() {
    let mut bench = Bench::new();
    let mut cdb = read_cdb(Form::Ten, 0, 1);
    cdb[1] |= 8;
    let (task, step) = bench.begin(&cdb, 0);
    assert!(matches!(step, Step::Media(MediaOp::Flush)));
    assert_eq!(bench.unit.abort_task_set(NexusId(1)).reading, [entry(task, 1)]);
    assert!(matches!(bench.unit.media_done(task, Ok(MediaReply::Done)), Step::Aborted));
}

#[test]
fn aborted_stop_unit_leaves_disk_ready() {
    let mut bench = Bench::with(|config| config.removable = true);
    let (task, _) = bench.begin(&[0x1b, 0, 0, 0, 0, 0], 0);
    bench.unit.abort_task(NexusId(1), task);
    assert!(matches!(bench.unit.media_done(task, Ok(MediaReply::Done)), Step::Aborted));
    good(bench.run(&[0; 6]));
}

#[test]
fn unexpected_data_out_or_io_completion_is_ignored() {
    let (mut bench, [waiting, writing, _]) = busy(1);
    assert!(matches!(bench.unit.media_done(waiting, Ok(MediaReply::Done)), Step::Aborted));
    assert!(matches!(bench.unit.data_out(writing, vec![]), Step::Aborted));
    assert_eq!(bench.unit.task_count(), 3);
}

#[test]
fn exceeding_per_nexus_task_limit_returns_task_set_full() {
    let mut bench = Bench::new();
    let tasks: Vec<_> = (0..3).map(|_| waiting(&mut bench, 1)).collect();
    let completion = bench.run(&[0; 6]);
    assert_eq!((completion.status, completion.sense), (Status::TaskSetFull, None));
    bench.unit.abort_task(NexusId(1), tasks[0]);
    good(bench.run(&[0; 6]));
}

#[test]
fn full_task_set_still_admits_a_few_tasks_per_nexus() {
    let mut bench = Bench::with(|config| config.tasks = TaskLimits { per_nexus: 16, total: 16 });
    bench.attach(2);
    bench.attach(3);
    for _ in 0..16 {
        waiting(&mut bench, 1);
    }
    for other in [2, 3] {
        for _ in 0..TASKS_PER_NEXUS_SURE {
            waiting(&mut bench, other);
        }
        let (_, step) = bench.begin_as(other, &[0; 6], 0);
        assert!(matches!(step, Step::Done(answer) if answer.status == Status::TaskSetFull));
    }
    assert_eq!([1, 2].map(|gone| bench.unit.detach(NexusId(gone)).gone.len()), [16, TASKS_PER_NEXUS_SURE]);
    assert!(matches!(bench.begin_as(3, &[0; 6], 0).1, Step::Done(answer) if answer.status == Status::Good));
}

#[test]
fn task_set_full_status_leaves_unit_attention_pending() {
    let mut bench = Bench::new();
    let tasks: Vec<_> = (0..3).map(|_| waiting(&mut bench, 1)).collect();
    bench.unit.establish_unit_attention(Asc::CAPACITY_DATA_CHANGED, None);
    assert_eq!(bench.run(&[0; 6]).status, Status::TaskSetFull);
    bench.unit.abort_task(NexusId(1), tasks[0]);
    assert_eq!(bench.take_attentions(1), [Asc::CAPACITY_DATA_CHANGED]);
}
