//! Tests of when a flush reports lost writes, and when it waits for a disconnected path.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::super::core::{Access, Core, Policy};
use super::{done, succeeds, world};
use crate::block::io::Io;

/// A write without FUA, which a restart can lose.
fn write() -> Io {
    Io::Write { offset: 0, data: Bytes::from_static(b"."), force_unit_access: false }
}

/// Reconnects each path in turn and has it report a restart.
fn report_restart(core: &mut Core, paths: std::ops::Range<usize>) {
    for path in paths {
        core.handle_down(path, "restarted".into());
        core.handle_up(path, Access::Optimized);
        core.handle_restart(path);
    }
}

#[test]
fn only_the_first_flush_fails_after_restart_loses_a_write() {
    // Each case writes on path 0. Columns: FUA, flushed before logout, the paths that report a restart, and
    // whether the flush must report a loss.
    let cases = [
        (false, false, 0..1, true),
        (true, false, 0..1, false),
        (false, true, 0..3, false),
        // No loss: the session of path 0 is still alive, so the restart happened before the write.
        (false, false, 1..2, false),
        (false, false, 1..3, false),
    ];
    for (force_unit_access, saved, paths, lost) in cases {
        let mut core = world(Policy::Failover).core;
        assert!(done(
            &mut core,
            1,
            Io::Write { offset: 0, data: Bytes::from(vec![1; 8]), force_unit_access }
        ));
        if saved {
            core.handle_path_flushed(0);
        }
        report_restart(&mut core, paths.clone());
        assert_eq!(done(&mut core, 2, Io::Flush), !lost, "{force_unit_access} {saved} {paths:?}");
        assert!(done(&mut core, 3, Io::Flush));
    }
}

#[test]
fn flush_waits_for_disconnected_path_with_unflushed_writes() {
    /// Columns: an event on the path that carried the write, whether the flush still waits after the event,
    /// and whether the flush reports lost writes.
    type Case = (fn(&mut Core), bool, bool);
    let cases: [Case; 4] = [
        (|core| core.handle_up(0, Access::Optimized), false, false),
        (|core| report_restart(core, 0..1), false, true),
        (|core| core.handle_dead(0, "thrown out".into()), false, true),
        (|_| {}, true, true),
    ];
    for (becomes, waits, lost) in cases {
        let mut core = Core::new(Policy::Failover, 2, Duration::from_secs(60));
        core.handle_volatile_cache();
        core.handle_up(0, Access::Optimized);
        assert!(done(&mut core, 1, write()));
        core.handle_down(0, "cut".into());
        core.handle_up(1, Access::Optimized);
        core.handle_restart(1);
        let now = Instant::now();
        core.submit(2, Io::Flush, now);
        core.handle_time(now);
        assert!(core.poll_action().is_none());
        becomes(&mut core);
        assert_eq!(core.poll_time().is_some(), waits);
        core.handle_time(core.poll_time().unwrap_or(now));
        assert_eq!(succeeds(&mut core), !lost);
        assert!(done(&mut core, 3, Io::Flush));
    }
}

/// The device restarts after the path that carried the write has failed for good. The write must then be
/// assumed lost.
#[test]
fn flush_reports_writes_lost_on_a_permanently_failed_path() {
    let mut core = world(Policy::Failover).core;
    assert!(done(&mut core, 1, write()));
    core.handle_dead(0, "thrown out".into());
    report_restart(&mut core, 1..2);
    assert!(!done(&mut core, 2, Io::Flush));
    assert!(done(&mut core, 3, Io::Flush));
}

/// Path 0 reports a device restart. Path 1 becomes unusable before its session is checked, and later becomes
/// active again. No write preceded the restart, so all flushes must succeed.
#[test]
fn reactivated_path_does_not_falsely_report_lost_writes() {
    let mut core = world(Policy::Failover).core;
    report_restart(&mut core, 0..1);
    core.handle_access(1, Access::Unusable);
    assert!(done(&mut core, 1, Io::Flush));
    core.handle_access(1, Access::Optimized);
    core.handle_access(0, Access::Unusable);
    for id in [2, 4] {
        assert!(done(&mut core, id, write()) && done(&mut core, id + 1, Io::Flush));
    }
}

#[test]
fn next_flush_fails_after_deferred_error_if_writes_were_unflushed() {
    for flushed in [false, true] {
        let mut core = Core::new(Policy::Failover, 2, Duration::from_secs(60));
        core.handle_up(0, Access::Optimized);
        assert!(done(&mut core, 1, write()));
        assert!(!flushed || done(&mut core, 2, Io::Flush));
        core.handle_restart(0);
        core.handle_write_lost();
        assert_eq!(done(&mut core, 3, Io::Flush), flushed);
        assert!(done(&mut core, 4, Io::Flush));
    }
}
