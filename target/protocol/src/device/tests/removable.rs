//! A medium that can be ejected and loaded (SBC-3 §4.4, §5.10, §5.25).

use super::*;

const EJECT: [u8; 6] = [0x1b, 0, 0, 0, 2, 0];
const LOAD: [u8; 6] = [0x1b, 0, 0, 0, 3, 0];
const PREVENT: [u8; 6] = [0x1e, 0, 0, 0, 1, 0];
const ALLOW: [u8; 6] = [0x1e, 0, 0, 0, 0, 0];

fn removable() -> Bench {
    let mut bench = Bench::with(|config| config.removable = true);
    bench.attach(2);
    bench
}

const fn absent() -> Sense {
    Sense::new(SenseKey::NotReady, Asc::MEDIUM_NOT_PRESENT)
}

#[track_caller]
fn failure(step: Step) -> Sense {
    let Step::Done(completion) = step else { panic!("not completed: {step:?}") };
    sense(completion)
}

#[test]
fn eject_and_load_notify_other_nexuses() {
    let mut bench = removable();
    good(bench.run(&EJECT));
    assert_eq!(bench.ops, [MediaOp::Flush]);
    for cdb in
        [&[0; 6][..], &read_cdb(Form::Ten, 0, 1), &[0x25, 0, 0, 0, 0, 0, 0, 0, 0, 0], &[0x1b, 0, 0, 0, 1, 0]]
    {
        assert_eq!(sense(bench.run(cdb)), absent(), "{cdb:02x?}");
    }
    assert_eq!(Sense::decode(&good(bench.run(&[0x03, 0, 0, 0, 0xff, 0]))), Some(absent()));
    good(bench.run(&[0x12, 0, 0, 0, 0xff, 0]));
    good(bench.run(&LOAD));
    good(bench.run(&[0; 6]));
    assert_eq!(bench.take_attentions(2), [Asc::MEDIUM_MAY_HAVE_CHANGED]);
}

#[test]
fn eject_takes_effect_before_its_flush() {
    let (mut bench, write) = (removable(), write_cdb(Form::Ten, 0, 1));
    let (eject, _) = bench.begin_as(2, &EJECT, 0);
    assert_eq!(sense(bench.run_out(&write, &[0; 512])), absent());
    good(bench.run(&LOAD));
    let step = bench.unit.media_done(eject, Ok(MediaReply::Done));
    assert_eq!(failure(step), Sense::unit_attention(Asc::MEDIUM_MAY_HAVE_CHANGED));
    good(bench.run_out(&write, &[0; 512]));
}

#[test]
fn commands_from_before_an_eject_fail_after_a_load() {
    for by_initiator in [false, true] {
        let mut bench = removable();
        let (write, _) = bench.begin_as(2, &write_cdb(Form::Ten, 0, 1), 512);
        let (read, _) = bench.begin_as(2, &read_cdb(Form::Ten, 0, 1), 0);
        if by_initiator {
            good(bench.run(&EJECT));
        } else {
            bench.unit.eject(false).unwrap();
        }
        good(bench.run(&LOAD));
        assert_eq!(failure(bench.unit.data_out(write, vec![vec![0; 512].into()])), absent());
        let reply = MediaReply::Data(vec![0; 512].into());
        assert_eq!(failure(bench.unit.media_done(read, Ok(reply))), absent());
    }
}

#[test]
fn pending_stop_or_load_does_not_undo_an_eject() {
    let mut bench = removable();
    for cdb in [[0x1b, 0, 0, 0, 0, 0], LOAD] {
        let (task, _) = bench.begin_as(2, &cdb, 0);
        good(bench.run(&EJECT));
        assert_eq!(failure(bench.unit.media_done(task, Ok(MediaReply::Done))), absent());
        assert!(!bench.unit.has_medium());
    }
}

#[test]
fn eject_of_an_absent_medium_still_flushes() {
    let mut bench = removable();
    bench.unit.eject(false).unwrap();
    good(bench.run(&EJECT));
    assert_eq!(bench.ops, [MediaOp::Flush]);
}

#[test]
fn eject_is_rejected_while_any_nexus_prevents_medium_removal() {
    let mut bench = removable();
    good(bench.run(&PREVENT));
    bench.nexus = NexusId(2);
    good(bench.run(&PREVENT));
    assert_eq!(sense(bench.run(&EJECT)), illegal(Asc::MEDIUM_REMOVAL_PREVENTED));
    good(bench.run(&ALLOW));
    assert_eq!(sense(bench.run(&EJECT)), illegal(Asc::MEDIUM_REMOVAL_PREVENTED), "the first still does");
    bench.unit.detach(NexusId(1));
    good(bench.run(&EJECT));
}

#[test]
fn load_is_rejected_while_medium_removal_is_prevented() {
    let mut bench = removable();
    good(bench.run(&EJECT));
    bench.nexus = NexusId(2);
    good(bench.run(&PREVENT));
    bench.nexus = NexusId(1);
    assert_eq!(sense(bench.run(&LOAD)), illegal(Asc::MEDIUM_REMOVAL_PREVENTED));
    assert_eq!(sense(bench.run(&[0; 6])), absent());
    bench.unit.detach(NexusId(2));
    good(bench.run(&LOAD));
    bench.nexus = NexusId(1);
    good(bench.run(&PREVENT));
    good(bench.run(&LOAD));
}

#[test]
fn reset_clears_removal_prevention() {
    for kind in [Reset::LogicalUnit, Reset::TargetWarm, Reset::TargetCold] {
        let mut bench = removable();
        good(bench.run(&PREVENT));
        bench.unit.reset(kind, NexusId(1));
        bench.take_attentions(1);
        good(bench.run(&EJECT));
    }
}

#[test]
fn preempt_and_abort_clears_removal_prevention() {
    for (service_action, removable_again) in [(4, false), (5, true)] {
        let mut bench = removable();
        good(bench.run_out(&[0x5f, 0, 0, 0, 0, 0, 0, 0, 24, 0], &registration(1)));
        bench.nexus = NexusId(2);
        good(bench.run_out(&[0x5f, 0, 0, 0, 0, 0, 0, 0, 24, 0], &registration(2)));
        good(bench.run(&PREVENT));
        bench.nexus = NexusId(1);
        let preempt = [0x5f, service_action, 0, 0, 0, 0, 0, 0, 24, 0];
        let mut list = registration(2);
        list[7] = 1;
        good(bench.run_out(&preempt, &list));
        assert_eq!(bench.run(&EJECT).status == Status::Good, removable_again);
    }
}

/// A PERSISTENT RESERVE OUT parameter list with this key.
fn registration(key: u8) -> Vec<u8> {
    let mut list = vec![0; 24];
    list[15] = key;
    list
}

#[test]
fn fixed_disk_rejects_eject_and_prevent_medium_removal_commands() {
    let mut bench = Bench::new();
    assert_eq!(sense(bench.run(&EJECT)), Sense::invalid_field_in_cdb(4, Some(1)));
    assert_eq!(sense(bench.run(&PREVENT)), illegal(Asc::INVALID_OPERATION_CODE));
    assert_eq!(good(bench.run(&[0x12, 0, 0, 0, 0xff, 0]))[1], 0, "RMB");
    assert_eq!(good(removable().run(&[0x12, 0, 0, 0, 0xff, 0]))[1], 0x80);
}
