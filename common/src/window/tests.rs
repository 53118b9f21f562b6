//! Tests of the command window: ordering, gaps, duplicates and wraparound.

use proptest::prelude::*;

use super::*;

#[test]
fn commands_are_accepted_until_window_is_full() {
    let mut window = CommandWindow::new(CmdSn(10), 3);
    assert_eq!((window.exp_cmd_sn(), window.max_cmd_sn()), (CmdSn(10), CmdSn(12)));
    for sn in 10..13 {
        assert_eq!(window.arrive(CmdSn(sn), false), Arrival::Deliver);
    }
    assert_eq!(window.room(), 0);
    // RFC 7143 §4.2.2.1: a closed window has MaxCmdSN = ExpCmdSN - 1.
    assert_eq!((window.exp_cmd_sn(), window.max_cmd_sn()), (CmdSn(13), CmdSn(12)));
    assert_eq!(window.arrive(CmdSn(13), false), Arrival::OutOfWindow);
    window.reopen();
    assert_eq!(window.arrive(CmdSn(13), false), Arrival::Deliver);
}

#[test]
fn commands_after_a_cmd_sn_gap_wait_until_it_is_filled() {
    let mut window = CommandWindow::new(CmdSn(0), 8);
    assert_eq!(window.arrive(CmdSn(2), false), Arrival::Future);
    assert_eq!(window.arrive(CmdSn(1), false), Arrival::Future);
    assert_eq!(window.arrive(CmdSn(4), false), Arrival::Future);
    assert_eq!(window.release(), None);
    assert_eq!(window.room(), 5);
    assert_eq!(window.arrive(CmdSn(0), false), Arrival::Deliver);
    assert_eq!(
        [window.release(), window.release(), window.release()],
        [Some(CmdSn(1)), Some(CmdSn(2)), None]
    );
    assert_eq!(window.exp_cmd_sn(), CmdSn(3));
    assert_eq!(window.arrive(CmdSn(3), false), Arrival::Deliver);
    assert_eq!(window.release(), Some(CmdSn(4)));
}

#[test]
fn repeated_cmd_sn_is_classified_as_duplicate() {
    let mut window = CommandWindow::new(CmdSn(0), 8);
    assert_eq!(window.arrive(CmdSn(0), false), Arrival::Deliver);
    assert_eq!(window.arrive(CmdSn(0), false), Arrival::Duplicate);
    assert_eq!(window.arrive(CmdSn(3), false), Arrival::Future);
    assert_eq!(window.arrive(CmdSn(3), false), Arrival::Duplicate);
    assert_eq!(window.arrive(CmdSn(u32::MAX), false), Arrival::Duplicate);
}

#[test]
fn immediate_command_does_not_advance_exp_cmd_sn() {
    let mut window = CommandWindow::new(CmdSn(5), 1);
    assert_eq!(window.arrive(CmdSn(5), false), Arrival::Deliver);
    assert_eq!(window.arrive(CmdSn(6), true), Arrival::Deliver);
    assert_eq!(window.exp_cmd_sn(), CmdSn(6));
}

#[test]
fn window_handles_wraparound() {
    let mut window = CommandWindow::new(CmdSn(u32::MAX), 4);
    assert_eq!(window.max_cmd_sn(), CmdSn(2));
    assert_eq!(window.arrive(CmdSn(1), false), Arrival::Future);
    assert_eq!(window.arrive(CmdSn(3), false), Arrival::OutOfWindow);
    assert_eq!(window.arrive(CmdSn(u32::MAX), false), Arrival::Deliver);
    assert_eq!(window.arrive(CmdSn(0), false), Arrival::Deliver);
    assert_eq!(window.release(), Some(CmdSn(1)));
    assert_eq!(window.arrive(CmdSn(u32::MAX - 1), false), Arrival::Duplicate);
}

#[test]
fn cmd_sn_2_pow_31_ahead_is_outside_the_window() {
    let mut window = CommandWindow::new(CmdSn(0), 1);
    assert_eq!(window.arrive(CmdSn(0x8000_0000), false), Arrival::OutOfWindow);
}

#[test]
fn command_window_never_grows_beyond_configured_depth() {
    let mut window = CommandWindow::new(CmdSn(0), 2);
    window.reopen();
    assert_eq!(window.max_cmd_sn(), CmdSn(1));
}

#[test]
fn resent_command_does_not_advance_max_cmd_sn_twice() {
    let mut window = CommandWindow::new(CmdSn(0), 2);
    window.arrive(CmdSn(0), false);
    window.reopen();
    window.take_beyond();
    window.arrive(CmdSn(1), false);
    window.reopen();
    assert_eq!(window.max_cmd_sn(), CmdSn(2));
    window.reopen();
    assert_eq!(window.max_cmd_sn(), CmdSn(3));
}

proptest! {
    /// Commands arrive in any order, some twice, and complete at any time.
    #[test]
    fn commands_are_delivered_exactly_once_in_cmd_sn_order(
        start in any::<u32>(),
        depth in 1u32..20,
        arrivals in proptest::collection::vec((0u32..30, any::<bool>()), 0..300),
    ) {
        let mut window = CommandWindow::new(CmdSn(start), depth);
        let mut expected = CmdSn(start);
        let (mut delivered, mut finished) = (0u32, 0u32);
        for (offset, finish) in arrivals {
            let max_before = window.max_cmd_sn();
            let sn = window.exp_cmd_sn().plus(offset).plus(u32::MAX - 9);
            if window.arrive(sn, false) == Arrival::Deliver {
                prop_assert_eq!(sn, expected);
                expected = expected.next();
                delivered += 1;
                while let Some(sn) = window.release() {
                    prop_assert_eq!(sn, expected);
                    expected = expected.next();
                    delivered += 1;
                }
            }
            if finish && finished < delivered {
                window.reopen();
                finished += 1;
            }
            prop_assert!(window.max_cmd_sn() >= max_before, "MaxCmdSN went back");
            prop_assert!(delivered - finished <= depth, "more commands than the window takes");
        }
    }
}
