//! SEND DIAGNOSTIC.

use super::*;

/// Byte 1 of a CDB with SELFTEST.
const SELF_TEST: u8 = 0x04;

fn send(flags: u8) -> [u8; 6] {
    [0x1d, flags, 0, 0, 0, 0]
}

#[test]
fn self_test_flushes_and_reads_first_and_last_block() {
    let mut bench = Bench::new();
    good(bench.run(&send(0)));
    assert!(bench.ops.is_empty(), "I/O was done although SELFTEST was not set");
    // PF, DEVOFFL and UNITOFFL change nothing.
    for flags in [SELF_TEST, SELF_TEST | 0x13] {
        bench.ops.clear();
        good(bench.run(&send(flags)));
        let last = bench.medium.len() as u64 - 512;
        let read = |offset| MediaOp::Verify { offset, len: 512, compare: None };
        assert_eq!(bench.ops, [MediaOp::Flush, read(0), read(last)]);
    }
}

#[test]
fn failed_self_test_is_hardware_error() {
    for fails in 0..3 {
        let mut bench = Bench::new();
        let (task, mut step) = bench.begin(&send(SELF_TEST), 0);
        for _ in 0..fails {
            assert!(matches!(step, Step::Media(_)), "{step:?}");
            step = bench.unit.media_done(task, Ok(MediaReply::Done));
        }
        let Step::Done(completion) = bench.unit.media_done(task, Err(MediaFailure::Read)) else {
            panic!("the command did not complete")
        };
        assert_eq!(sense(completion).to_string(), "04/3e/03 LOGICAL UNIT FAILED SELF-TEST");
    }
}

#[test]
fn self_test_codes_and_parameter_lists_are_rejected() {
    let mut bench = Bench::new();
    for code in 1..8 {
        assert_eq!(sense(bench.run(&send(code << 5))), Sense::invalid_field_in_cdb(1, Some(7)));
    }
    assert_eq!(sense(bench.run(&[0x1d, 0x10, 0, 0, 4, 0])), Sense::invalid_field_in_cdb(3, None));
}
