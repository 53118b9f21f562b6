//! The effect of task attributes on commands (SAM-5 §8.6). `task_order` tests the ordering itself.

use lunkeep_common::scsi::persistent::{BasicList, Key};

use super::*;

fn bench() -> Bench {
    let mut bench = Bench::with(|config| config.tasks = TaskLimits { per_nexus: 8, total: 16 });
    bench.attach(2);
    bench
}

fn begin(bench: &mut Bench, nexus: u64, attribute: TaskAttribute, cdb: &[u8], out: u32) -> (TaskId, Step) {
    let mut padded = cdb.to_vec();
    padded.resize(16, 0);
    bench.last_task += 1;
    let task = TaskId(bench.last_task);
    let step = bench.unit.begin(Command {
        nexus: NexusId(nexus),
        task,
        cdb: &padded,
        attribute,
        expected_in: 512,
        expected_out: out,
        knows_unit: true,
        now_ms: NOW_MS,
        luns: &[],
    });
    (task, step)
}

/// Starts a read that reaches the medium.
fn reading(bench: &mut Bench, nexus: u64, attribute: TaskAttribute) -> TaskId {
    let (task, step) = begin(bench, nexus, attribute, &read_cdb(Form::Ten, 0, 1), 0);
    assert!(matches!(step, Step::Media(MediaOp::Read { .. })), "{step:?}");
    task
}

/// Starts a read that must be blocked.
fn dormant(bench: &mut Bench, nexus: u64, attribute: TaskAttribute) -> TaskId {
    let (task, step) = begin(bench, nexus, attribute, &read_cdb(Form::Ten, 1, 1), 0);
    assert!(matches!(step, Step::Waiting), "{step:?}");
    task
}

fn finish(bench: &mut Bench, task: TaskId) {
    let step = bench.unit.media_done(task, Ok(MediaReply::Data(Bytes::from_static(&[0; 512]))));
    assert!(matches!(step, Step::Done(_) | Step::Aborted), "{step:?}");
}

/// Resumes the unblocked tasks and returns their IDs. Asserts that each starts a read of the medium.
fn resumed(bench: &mut Bench) -> Vec<TaskId> {
    let on_medium = |resumed: Resumed| {
        assert!(matches!(resumed.step, Step::Media(MediaOp::Read { .. })), "{:?}", resumed.step);
        resumed.task
    };
    bench.unit.resume().into_iter().map(on_medium).collect()
}

#[test]
fn ordered_task_is_barrier_across_nexuses() {
    let mut bench = bench();
    let older =
        [reading(&mut bench, 1, TaskAttribute::Simple), reading(&mut bench, 2, TaskAttribute::Untagged)];
    let ordered = dormant(&mut bench, 1, TaskAttribute::Ordered);
    let younger =
        [dormant(&mut bench, 2, TaskAttribute::Simple), dormant(&mut bench, 1, TaskAttribute::Simple)];
    finish(&mut bench, older[0]);
    assert_eq!(resumed(&mut bench), []);
    finish(&mut bench, older[1]);
    assert_eq!(resumed(&mut bench), [ordered]);
    finish(&mut bench, ordered);
    assert_eq!(resumed(&mut bench), younger);
}

#[test]
fn ordered_task_waits_until_earlier_read_has_sent_its_data() {
    let mut bench = bench();
    let older = reading(&mut bench, 1, TaskAttribute::Simple);
    let ordered = dormant(&mut bench, 2, TaskAttribute::Ordered);
    assert_eq!(resumed(&mut bench), []);
    let step = bench.unit.media_done(older, Ok(MediaReply::Sent));
    assert!(matches!(step, Step::Done(completion) if completion == Completion::good()));
    assert_eq!(resumed(&mut bench), [ordered]);
}

#[test]
fn head_of_queue_task_runs_at_once_and_blocks_others() {
    let mut bench = bench();
    let older = reading(&mut bench, 1, TaskAttribute::Ordered);
    let younger = dormant(&mut bench, 1, TaskAttribute::Simple);
    let head = reading(&mut bench, 2, TaskAttribute::HeadOfQueue);
    finish(&mut bench, older);
    assert_eq!(resumed(&mut bench), []);
    finish(&mut bench, head);
    assert_eq!(resumed(&mut bench), [younger]);
}

#[test]
fn simple_tasks_run_concurrently() {
    let mut bench = bench();
    let tasks = [1, 2, 1].map(|nexus| reading(&mut bench, nexus, TaskAttribute::Simple));
    tasks.into_iter().rev().for_each(|task| finish(&mut bench, task));
    assert_eq!((resumed(&mut bench), bench.unit.task_count()), (vec![], 0));
}

#[test]
fn dormant_command_is_validated_when_enabled() {
    let mut bench = bench();
    let ordered = reading(&mut bench, 1, TaskAttribute::Ordered);
    // Neither the CDB error nor the unit attention is reported while the task is dormant.
    let (wrong, step) = begin(&mut bench, 1, TaskAttribute::Simple, &read_cdb(Form::Ten, BLOCKS, 1), 0);
    assert!(matches!(step, Step::Waiting));
    let unknown = begin(&mut bench, 2, TaskAttribute::Simple, &[0xee], 0).0;
    bench.unit.establish_unit_attention(Asc::CAPACITY_DATA_CHANGED, Some(NexusId(1)));
    finish(&mut bench, ordered);
    let ended: Vec<_> = bench
        .unit
        .resume()
        .into_iter()
        .map(|Resumed { nexus, task, step }| match step {
            Step::Done(completion) => (nexus, task, sense(completion)),
            other => panic!("{other:?}"),
        })
        .collect();
    let attention = Sense::unit_attention(Asc::CAPACITY_DATA_CHANGED);
    assert_eq!(ended, [(NexusId(1), wrong, out_of_range(BLOCKS)), (NexusId(2), unknown, attention)]);
    assert_eq!(bench.unit.task_count(), 0);
}

#[test]
fn dormant_task_is_in_task_set_and_can_be_aborted() {
    let mut bench = bench();
    let first = reading(&mut bench, 1, TaskAttribute::Simple);
    let ordered = dormant(&mut bench, 1, TaskAttribute::Ordered);
    let other = dormant(&mut bench, 2, TaskAttribute::Simple);
    assert_eq!(bench.unit.task_count(), 3);
    let aborted = bench.unit.abort_task(NexusId(1), ordered);
    assert_eq!(aborted.gone, [AbortedTask { task: ordered, nexus: NexusId(1), status: None }]);
    assert_eq!(resumed(&mut bench), [other], "the abort must unblock the later task");
    finish(&mut bench, first);
    finish(&mut bench, other);
    assert_eq!(bench.unit.task_count(), 0);
}

#[test]
fn aborted_ordered_write_blocks_other_nexuses_until_drained() {
    let ways: [fn(&mut LogicalUnit, TaskId) -> Aborted; 3] = [
        |unit, _| unit.abort_task_set(NexusId(1)),
        |unit, _| unit.detach(NexusId(1)),
        |unit, task| unit.abort_task(NexusId(1), task),
    ];
    for (number, way) in ways.into_iter().enumerate() {
        let mut bench = bench();
        let (ordered, _) = begin(&mut bench, 1, TaskAttribute::Ordered, &write_cdb(Form::Ten, 0, 1), 512);
        let step = bench.unit.data_out(ordered, vec![Bytes::from_static(&[1; 512])]);
        assert!(matches!(step, Step::Media(MediaOp::Write { .. })), "{step:?}");
        let other = dormant(&mut bench, 2, TaskAttribute::Simple);
        drop(way(&mut bench.unit, ordered));
        // The ORDERED write, even if aborted, blocks the other nexus's task until its I/O completes.
        assert_eq!(resumed(&mut bench), []);
        finish(&mut bench, ordered);
        assert_eq!(resumed(&mut bench), [other], "{number}");
    }
}

#[test]
fn aborting_ordered_read_unblocks_later_tasks_immediately() {
    let mut bench = bench();
    reading(&mut bench, 1, TaskAttribute::Ordered);
    let other = dormant(&mut bench, 2, TaskAttribute::Simple);
    drop(bench.unit.abort_task_set(NexusId(1)));
    assert_eq!(resumed(&mut bench), [other]);
}

#[test]
fn lun_reset_and_clear_task_set_abort_dormant_tasks() {
    let ways: [fn(&mut LogicalUnit) -> Aborted; 2] =
        [|unit| unit.reset(Reset::LogicalUnit, NexusId(1)), |unit| unit.clear_task_set(NexusId(1))];
    for way in ways {
        let mut bench = bench();
        let ordered = reading(&mut bench, 1, TaskAttribute::Ordered);
        let other = dormant(&mut bench, 2, TaskAttribute::Simple);
        let aborted = way(&mut bench.unit);
        assert_eq!(aborted.gone.iter().map(|gone| gone.task).collect::<Vec<_>>(), [other]);
        finish(&mut bench, ordered);
        assert_eq!((resumed(&mut bench), bench.unit.task_count()), (vec![], 0));
    }
}

#[test]
fn ordered_write_awaiting_data_blocks_only_its_own_nexus() {
    let mut bench = bench();
    let (write, step) = begin(&mut bench, 1, TaskAttribute::Ordered, &write_cdb(Form::Ten, 0, 1), 512);
    assert!(matches!(step, Step::DataOut(512)));
    let own = dormant(&mut bench, 1, TaskAttribute::Simple);
    let other = reading(&mut bench, 2, TaskAttribute::Simple);
    let other_ordered = dormant(&mut bench, 2, TaskAttribute::Ordered);
    finish(&mut bench, other);
    assert_eq!(resumed(&mut bench), [other_ordered]);
    finish(&mut bench, other_ordered);
    // Once its data has arrived, the write blocks all nexuses.
    assert!(matches!(bench.unit.data_out(write, vec![Bytes::from_static(&[1; 512])]), Step::Media(_)));
    let late = dormant(&mut bench, 2, TaskAttribute::Simple);
    assert!(matches!(bench.unit.media_done(write, Ok(MediaReply::Done)), Step::Done(_)));
    assert_eq!(resumed(&mut bench), [own, late]);
}

#[test]
fn reservation_commands_bypass_ordering() {
    for attribute in [TaskAttribute::Simple, TaskAttribute::Ordered, TaskAttribute::HeadOfQueue] {
        let mut bench = bench();
        let stuck = reading(&mut bench, 1, TaskAttribute::Ordered);
        let list = BasicList { service_action_key: Key(7), ..BasicList::default() }.encode();
        let register = [0x5f, 0x06, 0, 0, 0, 0, 0, 0, 24, 0];
        let (task, step) = begin(&mut bench, 2, attribute, &register, 24);
        assert!(matches!(step, Step::DataOut(24)), "{step:?}");
        assert!(matches!(bench.unit.data_out(task, vec![list.into()]), Step::Record(_)));
        // A HEAD OF QUEUE read and an INQUIRY must still run while the registration is pending.
        let head = reading(&mut bench, 1, TaskAttribute::HeadOfQueue);
        finish(&mut bench, head);
        assert!(matches!(
            begin(&mut bench, 2, TaskAttribute::Simple, &[0x12, 0, 0, 0, 36], 0).1,
            Step::Done(_)
        ));
        finish(&mut bench, stuck);
        let simple = reading(&mut bench, 1, TaskAttribute::Simple);
        assert!(matches!(bench.unit.recorded(task, Ok(())).remove(0).step, Step::Done(_)));
        finish(&mut bench, simple);
        assert_eq!((resumed(&mut bench), bench.unit.task_count()), (vec![], 0));
    }
}

#[test]
fn ordered_task_waits_during_format_but_fails_during_sanitize() {
    for (cdb, waits) in [([0x04, 0], true), ([0x48, 0x02], false)] {
        let mut bench = bench();
        let (erasing, step) = begin(&mut bench, 1, TaskAttribute::Simple, &cdb, 0);
        assert!(matches!(step, Step::Erase(_)), "{step:?}");
        assert_eq!(bench.unit.erase_begun(), None, "the response waits for the erase");
        let (ordered, step) = begin(&mut bench, 2, TaskAttribute::Ordered, &[0; 6], 0);
        if waits {
            assert!(matches!(step, Step::Waiting), "{step:?}");
            assert_eq!(bench.unit.erase_done(Ok(())), Some((erasing, Completion::good())));
            let resumed = bench.unit.resume();
            assert_eq!(resumed.iter().map(|resumed| resumed.task).collect::<Vec<_>>(), [ordered]);
        } else {
            let Step::Done(completion) = step else { panic!("{step:?}") };
            assert_eq!(sense(completion).asc, Asc::SANITIZE_IN_PROGRESS);
        }
    }
}

#[test]
fn inquiry_and_mode_sense_report_task_attribute_support() {
    let mut bench = bench();
    let inquiry = good(bench.run(&[0x12, 0, 0, 0, 0xff, 0]));
    assert_eq!(inquiry[7] & 0x02, 0x02, "CMDQUE");
    let extended = good(bench.run(&[0x12, 1, 0x86, 0, 0xff, 0]));
    assert_eq!(extended[5] & 0x07, 0x07, "HEADSUP, ORDSUP, SIMPSUP");
    let control = good(bench.run(&[0x1a, 8, 0x0a, 0, 0xff, 0]));
    assert_eq!((control[4 + 2] & 0xe0, control[4 + 3] & 0xf0), (0, 0x10), "TST, QUEUE ALGORITHM MODIFIER");
}

#[test]
fn masking_lun_from_a_nexus_fails_its_dormant_tasks() {
    let mut bench = bench();
    let first = reading(&mut bench, 1, TaskAttribute::Simple);
    let ordered = dormant(&mut bench, 2, TaskAttribute::Ordered);
    let behind = dormant(&mut bench, 1, TaskAttribute::Simple);
    let interrupted = bench.unit.begin_withdrawal(&[NexusId(2)]).unwrap();
    assert_eq!(interrupted.refused.iter().map(|task| task.task).collect::<Vec<_>>(), [ordered]);
    assert_eq!(resumed(&mut bench), [behind]);
    finish(&mut bench, first);
    finish(&mut bench, behind);
    assert_eq!(bench.unit.task_count(), 0);
}

#[test]
fn unit_attention_is_reported_to_every_dormant_command() {
    let mut bench = bench();
    let older = reading(&mut bench, 2, TaskAttribute::Ordered);
    for _ in 0..3 {
        dormant(&mut bench, 1, TaskAttribute::Simple);
    }
    bench.unit.establish_unit_attention(Asc::REPORTED_LUNS_CHANGED, None);
    finish(&mut bench, older);
    let outcomes = bench.unit.resume().into_iter().map(|resumed| match resumed.step {
        Step::Done(completion) => sense(completion).asc,
        other => panic!("{other:?}"),
    });
    assert_eq!(outcomes.collect::<Vec<_>>(), [Asc::REPORTED_LUNS_CHANGED; 3]);
}
