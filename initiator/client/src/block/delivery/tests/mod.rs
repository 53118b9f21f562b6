//! Seeded simulations, and negative control tests that show what fails without each safeguard.

mod deferred;
mod durable;
mod failed_syncs;
mod medium;
mod oracle;
mod replay;
mod restarts;
mod world;

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use lunkeep_common::scsi::{Asc, Sense, Status};

use super::{Ended, Reason, RequestId, RetryQueue};
use crate::block::io::{Cause, Io, IoError, Outcome};
use crate::iscsi::commands::Completion;
use world::{Faults, Without, World};

/// A safeguard of [`RetryQueue`](super::RetryQueue) that a negative control test can disable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Safeguard {
    /// Overlapping writes are sent one at a time, oldest first.
    Order,
    /// A flush fails if the device may have lost earlier, unflushed writes.
    Cache,
    /// Writes still count as unflushed after a possible cache loss, because they may still be in the cache
    /// and be lost later.
    Survivors,
    /// After a reset, the commands sent before it are aborted and retried.
    Recheck,
    /// Requests time out at their deadline.
    Deadline,
    /// A COMPARE AND WRITE that may have executed is read back before a retry.
    ReadBack,
    /// Unflushed writes are replayed on every new session.
    Sessions,
    /// A FUA write removes older data for the same blocks from the replay buffer.
    Supersede,
    /// A flush removes a write from the replay buffer only if the write completed before the flush was sent.
    Covers,
    /// Commands that were in flight when the cache may have been lost are sent again.
    Resend,
    /// Callers' requests wait until a write replay has finished.
    Hold,
    /// Flushed blocks are read back after an outage, to detect a restore from backup.
    Witnesses,
}

const FAULTS: Faults = Faults {
    cut: 60,
    restart: 0,
    write_lost: 0,
    busy: 40,
    lost: 200,
    aborted: 80,
    reset: 150,
    attention: 60,
    stall: 100,
    abandon: 30,
};

const QUIET: Faults = Faults {
    cut: 0,
    restart: 0,
    write_lost: 0,
    busy: 0,
    lost: 0,
    aborted: 0,
    reset: 0,
    attention: 0,
    stall: 0,
    abandon: 0,
};

/// Injects deferred errors but no network faults, since a disconnect could drop the deferred error.
const LOSSES: Faults = Faults { write_lost: 15, busy: 40, aborted: 80, abandon: 30, ..QUIET };

fn run(seed: u64, faults: Faults, without: Without) -> World {
    let mut world = World::new(seed, faults, without, 120);
    world.run();
    world
}

/// The seeds to run. `LUNKEEP_SEED` selects a single one.
fn seeds() -> std::ops::Range<u64> {
    if let Some(seed) = std::env::var("LUNKEEP_SEED").ok().and_then(|seed| seed.parse().ok()) {
        return seed..seed + 1;
    }
    let full = std::env::var_os("LUNKEEP_TIER").is_some_and(|tier| tier == "long");
    let first = if full {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
        u64::try_from(now.as_micros()).unwrap()
    } else {
        1
    };
    first..first + if full { 6000 } else { 150 }
}

fn assert_invariants(faults: Faults) -> (u64, u64, u64) {
    let (mut cuts, mut restarts, mut done) = (0, 0, 0);
    for seed in seeds() {
        let world = run(seed, faults, Without::Nothing);
        assert!(world.oracle.wrong.is_empty(), "LUNKEEP_SEED={seed}: {:#?}", world.oracle.wrong);
        cuts += world.cuts;
        restarts += world.restarts;
        done += world.oracle.done;
    }
    (cuts, restarts, done)
}

#[test]
fn requests_take_effect_exactly_once_despite_faults() {
    let (cuts, _, done) = assert_invariants(FAULTS);
    assert!(cuts > 100 && done > 10_000, "too few disconnects ({cuts}) or completed requests ({done})");
}

#[test]
fn flush_after_device_restart_succeeds_only_if_data_is_durable() {
    let (_, restarts, done) = assert_invariants(Faults { restart: 25, ..FAULTS });
    assert!(restarts > 100 && done > 10_000, "too few restarts ({restarts}) or completed requests ({done})");
}

#[test]
fn flush_reports_lost_writes_after_deferred_errors() {
    let (_, _, done) = assert_invariants(LOSSES);
    assert!(done > 10_000, "too few completed requests ({done})");
}

/// With this seed, an unacknowledged write covers a lost block until a second loss.
#[test]
fn reported_loss_is_not_expected_to_be_reported_again() {
    let world = run(1_798_680_521_394_431, LOSSES, Without::Nothing);
    assert_eq!(world.oracle.wrong, [""; 0]);
}

#[test]
fn requests_do_not_hang_during_frequent_outages() {
    let (cuts, ..) = assert_invariants(Faults { cut: 6, stall: 12, lost: 20, ..FAULTS });
    assert!(cuts > 1000, "too few disconnects ({cuts})");
}

/// Runs the simulation with the safeguard `without` disabled. Asserts that at least one seed reports an
/// invariant violation whose message contains `what`.
#[track_caller]
fn assert_violation(faults: Faults, without: Without, what: &str) {
    let shown = (1..400).find(|&seed| {
        let world = run(seed, faults, without);
        world.oracle.wrong.iter().any(|wrong| wrong.contains(what))
    });
    assert!(shown.is_some(), "no seed produced the expected violation: {what}");
}

/// Negative control: overlapping writes may be in flight together.
#[test]
fn old_data_reappears_if_write_ordering_is_disabled() {
    assert_violation(FAULTS, Without::Safeguard(Safeguard::Order), "came back");
}

/// Negative control: the target keeps executing the previous session's commands after a new login.
#[test]
fn data_is_corrupted_if_old_session_writes_are_not_aborted() {
    let faults = Faults { cut: 15, stall: 8, ..FAULTS };
    assert_violation(faults, Without::Termination, "overtook");
}

/// Negative control: the command is retried without reading its blocks to see whether it already executed.
#[test]
fn blindly_retried_compare_and_write_reports_wrong_result() {
    assert_violation(
        Faults { cut: 20, ..FAULTS },
        Without::Safeguard(Safeguard::ReadBack),
        "was not done, and is there",
    );
}

/// Negative control for `Safeguard::Cache`.
#[test]
fn lost_writes_go_unreported_if_cache_tracking_is_disabled() {
    assert_violation(Faults { restart: 10, ..FAULTS }, Without::Safeguard(Safeguard::Cache), "not durable");
    assert_violation(LOSSES, Without::Safeguard(Safeguard::Cache), "not durable");
}

/// Negative control for `Safeguard::Deadline`.
#[test]
fn requests_hang_if_timeouts_are_disabled() {
    assert_violation(
        Faults { lost: 20, ..FAULTS },
        Without::Safeguard(Safeguard::Deadline),
        "never answered",
    );
}

#[test]
fn commands_aborted_by_lun_reset_are_retried_before_they_time_out() {
    let faults = Faults { reset: 10, ..QUIET };
    let slowest = |without| (1..60).map(|seed| run(seed, faults, without).oracle.longest).max().unwrap();
    let with = slowest(Without::Nothing);
    assert!(with < world::LIMITS.request / 4, "{with:?}");
    let control = slowest(Without::Safeguard(Safeguard::Recheck));
    assert!(control >= world::LIMITS.request, "no timeout with the safeguard disabled: {control:?}");
}

/// A connection reset error, to pass as the reason for a disconnect.
fn broken() -> Reason {
    Arc::new(std::io::Error::from(std::io::ErrorKind::ConnectionReset))
}

/// Completes a cached write, then restarts the device while a flush is in flight. Returns the retry queue,
/// the time and the ID of the flush.
fn restarted() -> (RetryQueue, Instant, RequestId) {
    let (mut core, now) = (RetryQueue::new(world::LIMITS, world::shape()), Instant::now());
    let (write, flush) = (RequestId(1), RequestId(2));
    core.submit(write, Io::Write { offset: 0, data: Bytes::from(vec![1; 8]), force_unit_access: false }, now);
    let (command, ..) = core.poll_command(now).unwrap();
    core.handle_end(command, Ended::Completed(medium::status(Status::Good)), now);
    assert!(matches!(core.poll_answer(), Some((id, Ok(_))) if id == write));
    core.submit(flush, Io::Flush, now);
    assert!(core.poll_command(now).is_some());
    core.handle_down(broken(), now);
    core.handle_sense(Sense::unit_attention(Asc::POWER_ON), None, now);
    core.handle_up(world::shape(), now);
    (core, now, flush)
}

/// Asserts that request `flush` fails with `CacheLost`, and that the next flush is sent normally.
#[track_caller]
fn assert_reports_loss_once(core: &mut RetryQueue, flush: RequestId, now: Instant) {
    assert!(core.poll_command(now).is_none());
    let answer = core.poll_answer();
    assert!(
        matches!(answer, Some((id, Err(IoError { cause: Cause::CacheLost, outcome: Outcome::Unknown, .. }))) if id == flush),
        "{answer:?}"
    );
    core.submit(RequestId(99), Io::Flush, now);
    assert!(core.poll_command(now).is_some());
}

#[test]
fn flush_in_flight_during_restart_reports_lost_writes() {
    let (mut core, now, flush) = restarted();
    assert_reports_loss_once(&mut core, flush, now);
}

#[test]
fn cancelled_flush_does_not_hide_lost_writes() {
    let (mut core, now, flush) = restarted();
    core.abandon(flush, now);
    let next = RequestId(3);
    core.submit(next, Io::Flush, now);
    assert_reports_loss_once(&mut core, next, now);
}

#[test]
fn unread_flush_error_is_reported_again_by_next_flush() {
    let (mut core, now, flush) = restarted();
    assert!(core.poll_command(now).is_none());
    assert!(core.poll_answer().is_some());
    core.abandon(flush, now);
    let next = RequestId(3);
    core.submit(next, Io::Flush, now);
    assert_reports_loss_once(&mut core, next, now);
}

#[test]
fn timed_out_flush_does_not_hide_lost_writes() {
    let (mut core, now, flush) = restarted();
    core.hold();
    let late = now + world::LIMITS.request;
    core.handle_time(late);
    let answer = core.poll_answer();
    assert!(
        matches!(answer, Some((id, Err(IoError { cause: Cause::Deadline, .. }))) if id == flush),
        "{answer:?}"
    );
    core.resume(None);
    let next = RequestId(3);
    core.submit(next, Io::Flush, late);
    assert_reports_loss_once(&mut core, next, late);
}

/// Sends two writes and a read. Completes the first write with REPORTED LUNS DATA HAS CHANGED, and the other
/// two commands with GOOD.
fn completed_after_lun_change() -> (RetryQueue, Instant) {
    let (mut core, now) = (RetryQueue::new(world::LIMITS, world::shape()), Instant::now());
    let write = |offset| Io::Write { offset, data: Bytes::from(vec![1; 8]), force_unit_access: false };
    for (id, io) in (1..).zip([write(0), write(8), Io::Read { offset: 16, len: 8 }]) {
        core.submit(RequestId(id), io, now);
    }
    let changed = medium::check(&Sense::unit_attention(Asc::REPORTED_LUNS_CHANGED));
    answer_all(&mut core, Some(changed), now);
    assert!(core.poll_command(now).is_none() && core.poll_answer().is_none(), "{core:?}");
    (core, now)
}

/// Completes three commands with GOOD. If `first` is given, the first command gets that completion instead.
fn answer_all(core: &mut RetryQueue, mut first: Option<Completion>, now: Instant) {
    let sent: Vec<_> = std::iter::from_fn(|| core.poll_command(now)).collect();
    assert_eq!(sent.len(), 3);
    let good = |name| Completion {
        data: Bytes::from(vec![2; if name == "read" { 8 } else { 0 }]),
        ..medium::status(Status::Good)
    };
    for (command, name, _) in sent {
        core.handle_end(command, Ended::Completed(first.take().unwrap_or_else(|| good(name))), now);
    }
}

#[test]
fn commands_are_retried_once_device_identity_is_confirmed() {
    let (mut core, now) = completed_after_lun_change();
    core.handle_shape(world::shape());
    answer_all(&mut core, None, now);
    let answers: Vec<_> = std::iter::from_fn(|| core.poll_answer()).collect();
    assert!(answers.len() == 3 && answers.iter().all(|(_, result)| result.is_ok()), "{answers:?}");
}

#[test]
fn requests_fail_if_the_device_was_replaced() {
    let (mut core, now) = completed_after_lun_change();
    core.end(Arc::new(std::io::Error::other("another device")), now);
    let outcomes: Vec<_> =
        std::iter::from_fn(|| core.poll_answer()).map(|(_, result)| result.unwrap_err().outcome).collect();
    assert_eq!(outcomes, [Outcome::NotDone, Outcome::Unknown, Outcome::NotDone]);
}

#[test]
fn io_to_missing_lun_is_suspended_until_it_is_probed_again() {
    let (mut core, now) = (RetryQueue::new(world::LIMITS, world::shape()), Instant::now());
    core.submit(RequestId(1), Io::Flush, now);
    let (command, ..) = core.poll_command(now).unwrap();
    let gone = Sense::illegal_request(Asc::LOGICAL_UNIT_NOT_SUPPORTED);
    core.handle_end(command, Ended::Completed(medium::check(&gone)), now);
    assert!(matches!(core.poll_answer(), Some((_, Err(IoError { cause: Cause::Device { .. }, .. })))));
    core.submit(RequestId(2), Io::Flush, now);
    assert!(core.poll_command(now).is_none() && core.poll_probe());
    // The LUN is absent: the queued request fails, and later ones wait for the next probe.
    core.handle_absence(Cause::Device { status: Status::CheckCondition, sense: Some(gone) });
    assert!(matches!(
        core.poll_answer(),
        Some((RequestId(2), Err(IoError { outcome: Outcome::NotDone, .. })))
    ));
    core.submit(RequestId(3), Io::Flush, now);
    assert!(core.poll_command(now).is_none() && core.poll_answer().is_none());
    core.handle_shape(world::shape());
    assert!(core.poll_command(now).is_some());
}
