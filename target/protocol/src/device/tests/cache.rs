//! SYNCHRONIZE CACHE and START STOP UNIT.

use lunkeep_common::scsi::cdb::SynchronizeCache;

use super::*;

const STOP: [u8; 6] = [0x1b, 0, 0, 0, 0, 0];
const START: [u8; 6] = [0x1b, 0, 0, 0, 1, 0];

fn sync(form: Form, lba: u64, blocks: u32, immediate: bool) -> [u8; 16] {
    Cdb::SynchronizeCache(SynchronizeCache { form, lba, blocks, immediate }).encode().unwrap()
}

fn not_ready() -> Sense {
    Sense::new(SenseKey::NotReady, Asc::INITIALIZING_COMMAND_REQUIRED)
}

#[test]
fn synchronize_cache_waits_for_flush() {
    for form in [Form::Ten, Form::Sixteen] {
        for immediate in [false, true] {
            let mut bench = Bench::new();
            let (task, step) = bench.begin(&sync(form, 0, 0, immediate), 0);
            assert!(matches!(step, Step::Media(MediaOp::Flush)), "{step:?}");
            let Step::Done(completion) = bench.unit.media_done(task, Ok(MediaReply::Done)) else {
                panic!("the command did not complete")
            };
            good(completion);
            let (task, _) = bench.begin(&sync(form, 0, 0, immediate), 0);
            let Step::Done(completion) = bench.unit.media_done(task, Err(MediaFailure::Write)) else {
                panic!("the command did not complete")
            };
            assert_eq!(sense(completion).asc, Asc::WRITE_ERROR);
        }
    }
}

#[test]
fn synchronize_cache_checks_range() {
    let mut bench = Bench::new();
    for form in [Form::Ten, Form::Sixteen] {
        good(bench.run(&sync(form, 0, 4096, false)));
        good(bench.run(&sync(form, BLOCKS, 0, false)));
        assert_eq!(sense(bench.run(&sync(form, 0, 4097, false))), out_of_range(BLOCKS));
        assert_eq!(sense(bench.run(&sync(form, BLOCKS + 1, 0, false))), out_of_range(BLOCKS + 1));
    }
}

#[test]
fn read_only_disk_skips_flush() {
    let mut bench = Bench::with(|config| config.medium.read_only = true);
    good(bench.run(&sync(Form::Ten, 0, 0, false)));
    good(bench.run(&STOP));
    assert_eq!(bench.ops, []);
}

#[test]
fn stop_unit_flushes_fixed_disk_but_leaves_it_ready() {
    let mut bench = Bench::new();
    bench.attach(2);
    // Send STOP UNIT with IMMED set, as Windows does at shutdown.
    good(bench.run(&[0x1b, 1, 0, 0, 0, 0]));
    assert_eq!(bench.ops, [MediaOp::Flush]);
    for nexus in [2, 1] {
        bench.nexus = NexusId(nexus);
        good(bench.run(&read_cdb(Form::Ten, 0, 1)));
    }
}

#[test]
fn stopped_disk_is_not_ready() {
    use lunkeep_common::scsi::opcode_table::{MediumAccess, TABLE};
    let mut bench = Bench::with(|config| config.removable = true);
    bench.attach(2);
    good(bench.run(&STOP));
    assert_eq!(bench.ops, [MediaOp::Flush], "stopping the unit must flush the cache");
    for info in TABLE {
        let mut cdb = vec![0; info.usage.len()];
        (cdb[0], cdb[1]) = (info.opcode, info.service_action.unwrap_or(0));
        let needs_medium = info.access != MediumAccess::None || info.opcode == 0;
        if needs_medium {
            assert_eq!(sense(bench.run(&cdb)), not_ready(), "{info:?}");
        } else if info.opcode != START[0] {
            let completion = bench.run(&cdb);
            assert_ne!(completion.sense, Some(not_ready()), "{info:?}");
        }
    }
    let data = good(bench.run(&[0x03, 0, 0, 0, 0xff, 0]));
    assert_eq!(Sense::decode(&data), Some(not_ready()), "REQUEST SENSE must report NOT READY");
    bench.nexus = NexusId(2);
    assert_eq!(sense(bench.run(&[0; 6])), not_ready(), "for every nexus");
    good(bench.run(&START));
    good(bench.run(&[0; 6]));
}

#[test]
fn stop_unit_fails_and_disk_stays_ready_if_flush_fails() {
    let mut bench = Bench::with(|config| config.removable = true);
    let (task, _) = bench.begin(&STOP, 0);
    let Step::Done(completion) = bench.unit.media_done(task, Err(MediaFailure::Write)) else {
        panic!("the command did not complete")
    };
    assert_eq!(sense(completion).asc, Asc::WRITE_ERROR);
    good(bench.run(&[0; 6]));
}

#[test]
fn stop_unit_with_no_flush_bit_does_not_flush() {
    let mut bench = Bench::with(|config| config.removable = true);
    good(bench.run(&[0x1b, 0, 0, 0, 4, 0]));
    assert_eq!(bench.ops, []);
    assert_eq!(sense(bench.run(&[0; 6])), not_ready());
}

#[test]
fn start_stop_unit_rejects_loej_and_power_condition_on_fixed_disk() {
    let mut bench = Bench::new();
    for (byte, value, bit) in [(4, 0x02, 1), (4, 0x03, 1), (4, 0x10, 7), (4, 0xb0, 7), (3, 0x01, 3)] {
        let mut cdb = [0x1b, 0, 0, 0, 0, 0];
        cdb[byte] = value;
        let expected = Sense::invalid_field_in_cdb(byte.try_into().unwrap(), Some(bit));
        assert_eq!(sense(bench.run(&cdb)), expected);
    }
    good(bench.run(&[0; 6]));
}
