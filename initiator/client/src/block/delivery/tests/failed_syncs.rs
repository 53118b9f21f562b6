//! Which errors of a flush or FUA write may have cost the device its cached writes.

use std::time::Instant;

use lunkeep_common::scsi::{Asc, Sense, SenseKey, Status};

use super::super::{ClaimKind, Ended, RequestId, RetryQueue};
use super::{medium, world};
use crate::block::io::{Cause, Event, Io, Outcome};

fn check(key: SenseKey, code: u8, qualifier: u8) -> Ended {
    Ended::Completed(medium::check(&Sense::new(key, Asc { code, qualifier })))
}

fn status(status: Status) -> Ended {
    Ended::Completed(medium::status(status))
}

fn write(offset: u64, force_unit_access: bool) -> Io {
    Io::Write { offset, data: vec![1; 8].into(), force_unit_access }
}

/// Ends that do not promise that the storage was left alone.
fn failures() -> Vec<Ended> {
    vec![
        // LIO, SCST and tgt.
        check(SenseKey::NotReady, 0x08, 0x00),
        check(SenseKey::MediumError, 0x0c, 0x00),
        check(SenseKey::MediumError, 0x11, 0x00),
        check(SenseKey::HardwareError, 0x44, 0x00),
        check(SenseKey::NotReady, 0x04, 0x00),
        check(SenseKey::NotReady, 0x04, 0x03),
        check(SenseKey::IllegalRequest, 0x00, 0x00),
        check(SenseKey::AbortedCommand, 0x00, 0x00),
        check(SenseKey::NoSense, 0x00, 0x00),
        status(Status::CheckCondition),
        status(Status::TaskAborted),
        Ended::Failed,
    ]
}

/// Completes a cached write, ends the first command of `io` with `ended`, and flushes. All other commands
/// succeed. Returns whether a flush reported lost writes, and how often the cached write was sent.
fn after(io: Io, ended: Ended, replays: bool) -> (bool, usize) {
    let (mut core, mut now) = (RetryQueue::new(world::LIMITS, world::shape()), Instant::now());
    if replays {
        core.begin_claim(ClaimKind::Exclusive { replay_buffer: 1 << 20, checks_content: false });
    }
    let mut writes = 0;
    for (id, (io, mut first)) in (1..).zip([(write(0, false), None), (io, Some(ended)), (Io::Flush, None)]) {
        core.submit(RequestId(id), io, now);
        for _ in 0..2 {
            while let Some((command, name, request)) = core.poll_command(now) {
                // The FUA bit of WRITE (SBC-3 §5.32).
                writes += usize::from(name == "write" && request.cdb[1] & 0x08 == 0);
                core.handle_end(command, first.take().unwrap_or(status(Status::Good)), now);
            }
            now += world::LIMITS.request / 4;
            core.handle_time(now);
        }
    }
    let answers: Vec<_> = std::iter::from_fn(|| core.poll_answer()).map(|(_, answer)| answer).collect();
    assert_eq!(answers.len(), 3, "{answers:?}");
    (answers.iter().any(|it| it.as_ref().is_err_and(|error| matches!(error.cause, Cause::CacheLost))), writes)
}

#[test]
fn failed_sync_is_reported_as_lost_writes_or_repaired_by_a_replay() {
    for ended in failures() {
        for io in [Io::Flush, write(8, true)] {
            assert_eq!(after(io.clone(), ended.clone(), false), (true, 1), "{io:?}: {ended:?}");
            assert_eq!(after(io.clone(), ended.clone(), true), (false, 2), "{io:?}: {ended:?}");
        }
    }
}

#[test]
fn refused_sync_loses_nothing() {
    for ended in [
        check(SenseKey::NotReady, 0x04, 0x01),
        check(SenseKey::NotReady, 0x04, 0x0b),
        check(SenseKey::NotReady, 0x3a, 0x00),
        check(SenseKey::IllegalRequest, 0x24, 0x00),
        check(SenseKey::DataProtect, 0x27, 0x00),
        check(SenseKey::AbortedCommand, 0x47, 0x05),
        check(SenseKey::NoSense, 0x5d, 0x00),
        status(Status::Busy),
        status(Status::ReservationConflict),
        Ended::Refused,
    ] {
        for io in [Io::Flush, write(8, true)] {
            assert_eq!(after(io.clone(), ended.clone(), false), (false, 1), "{io:?}: {ended:?}");
        }
    }
}

#[test]
fn lack_of_space_loses_cached_writes_only_in_a_flush() {
    let full = check(SenseKey::DataProtect, 0x27, 0x07);
    assert_eq!(after(Io::Flush, full.clone(), false), (true, 1));
    assert_eq!(after(write(8, true), full, false), (false, 1));
}

#[test]
fn write_that_lio_fails_has_an_unknown_outcome() {
    let (mut core, now) = (RetryQueue::new(world::LIMITS, world::shape()), Instant::now());
    core.submit(RequestId(1), write(0, false), now);
    let (command, ..) = core.poll_command(now).unwrap();
    core.handle_end(command, check(SenseKey::NotReady, 0x08, 0x00), now);
    assert_eq!(core.poll_answer().unwrap().1.unwrap_err().outcome, Outcome::Unknown);
}

/// Another path of a multipath device may have unflushed writes.
#[test]
fn failed_flush_outside_the_queue_is_announced_without_unflushed_writes() {
    let mut core = RetryQueue::new(world::LIMITS, world::shape());
    core.handle_flush_end(&check(SenseKey::NotReady, 0x08, 0x00));
    assert_eq!(core.poll_event(), Some(Event::FlushFailed));
}
