//! Tests of deferred errors (SPC-4 §4.5.5). The device reports an earlier command's failure in the response
//! to a later command, which it does not execute.

use std::time::Instant;

use bytes::Bytes;
use lunkeep_common::scsi::{Asc, Sense, SenseKey, Status};

use super::super::{CommandId, Ended, Probe, ProbeStep, RequestId, RetryQueue};
use super::{Safeguard, assert_reports_loss_once, medium, world};
use crate::block::io::{Cause, Io, Outcome};
use crate::iscsi::commands::Completion;

const RECOVERED_WRITE_ERROR: [u8; 3] = [0x1, 0x0c, 0x01];
const WRITE_ERROR: [u8; 3] = [0x3, 0x0c, 0x00];

/// A CHECK CONDITION that reports a deferred error (response code 71h).
fn deferred([key, code, qualifier]: [u8; 3]) -> Ended {
    let sense = [0x71, 0, key, 0, 0, 0, 0, 10, 0, 0, 0, 0, code, qualifier, 0, 0, 0, 0];
    let completion = medium::status(Status::CheckCondition);
    Ended::Completed(Completion { sense: Bytes::copy_from_slice(&sense), ..completion })
}

fn good(data: Vec<u8>) -> Ended {
    Ended::Completed(Completion { data: data.into(), ..medium::status(Status::Good) })
}

fn write(core: &mut RetryQueue, id: RequestId, now: Instant) -> CommandId {
    core.submit(id, Io::Write { offset: 0, data: Bytes::from(vec![1; 8]), force_unit_access: false }, now);
    core.poll_command(now).expect("the write was not sent").0
}

#[test]
fn write_that_gets_a_deferred_error_is_retried() {
    let (mut core, now) = (RetryQueue::new(world::LIMITS, world::shape()), Instant::now());
    let command = write(&mut core, RequestId(1), now);
    core.handle_end(command, deferred(RECOVERED_WRITE_ERROR), now);
    assert!(core.poll_answer().is_none(), "the write completed although the device did not execute it");
    let (again, name, _) = core.poll_command(now).expect("the write was not retried");
    assert_eq!(name, "write");
    core.handle_end(again, good(Vec::new()), now);
    assert!(matches!(core.poll_answer(), Some((RequestId(1), Ok(_)))));
    // A recovered error loses no data, so the next flush is sent to the device instead of failing.
    core.submit(RequestId(2), Io::Flush, now);
    assert!(core.poll_command(now).is_some());
}

#[test]
fn next_flush_fails_after_a_deferred_write_error() {
    let (mut core, now) = (RetryQueue::new(world::LIMITS, world::shape()), Instant::now());
    let command = write(&mut core, RequestId(1), now);
    core.handle_end(command, good(Vec::new()), now);
    assert!(matches!(core.poll_answer(), Some((RequestId(1), Ok(_)))));

    core.submit(RequestId(2), Io::Read { offset: 64, len: 8 }, now);
    let (command, ..) = core.poll_command(now).unwrap();
    core.handle_end(command, deferred(WRITE_ERROR), now);
    let (again, ..) = core.poll_command(now).expect("the read was not retried");
    core.handle_end(again, good(vec![0; 8]), now);
    assert!(matches!(core.poll_answer(), Some((RequestId(2), Ok(_)))));

    core.submit(RequestId(3), Io::Flush, now);
    assert_reports_loss_once(&mut core, RequestId(3), now);
}

/// Writes one block, then simulates three cache losses by injecting the sense data `loss`. Returns, for each
/// loss, whether the next flush failed. The block is flushed successfully just before the third loss.
fn reported_losses(loss: &Sense, without: Option<Safeguard>) -> [bool; 3] {
    let (mut core, now) = (RetryQueue::new(world::LIMITS, world::shape()), Instant::now());
    core.without = without;
    let command = write(&mut core, RequestId(1), now);
    core.handle_end(command, good(Vec::new()), now);
    assert!(matches!(core.poll_answer(), Some((_, Ok(_)))));
    let flush_fails = |core: &mut RetryQueue, id| {
        core.submit(RequestId(id), Io::Flush, now);
        if let Some((command, ..)) = core.poll_command(now) {
            core.handle_end(command, good(Vec::new()), now);
        }
        core.poll_answer().unwrap().1.is_err_and(|error| matches!(error.cause, Cause::CacheLost))
    };
    [2, 3, 4].map(|id| {
        if id == 4 {
            assert!(!flush_fails(&mut core, 5));
        }
        core.handle_sense(loss.clone(), None, now);
        core.handle_shape(world::shape());
        flush_fails(&mut core, id)
    })
}

#[test]
fn second_cache_loss_is_reported_if_writes_are_still_unflushed() {
    let write_error = Sense { deferred: true, ..Sense::new(SenseKey::MediumError, Asc::WRITE_ERROR) };
    for loss in [write_error, Sense::unit_attention(Asc::POWER_ON)] {
        assert_eq!(reported_losses(&loss, None), [true, true, false]);
        assert_eq!(reported_losses(&loss, Some(Safeguard::Survivors)), [true, false, false]);
    }
}

#[test]
fn deferred_error_during_probe_is_reported_by_next_flush() {
    let (mut probe, now) = (Probe::new(), Instant::now());
    for told in [true, false] {
        let ProbeStep::Send("TEST UNIT READY", _) = probe.poll(now) else { panic!("{probe:?}") };
        probe.handle(if told { deferred(WRITE_ERROR) } else { good(Vec::new()) }, now);
    }
    assert!(matches!(probe.poll(now), ProbeStep::Send("INQUIRY", _)), "{probe:?}");

    let mut core = RetryQueue::new(world::LIMITS, world::shape());
    let command = write(&mut core, RequestId(1), now);
    core.handle_end(command, good(Vec::new()), now);
    assert!(core.poll_answer().is_some());
    probe.take_sense().into_iter().for_each(|sense| core.handle_sense(sense, None, now));
    core.submit(RequestId(2), Io::Flush, now);
    assert_reports_loss_once(&mut core, RequestId(2), now);
}

#[test]
fn compare_and_write_that_a_cache_loss_may_have_undone_has_unknown_outcome() {
    for (loses_cache, outcome) in [(false, Outcome::NotDone), (true, Outcome::Unknown)] {
        let (mut core, now) = (RetryQueue::new(world::LIMITS, world::shape()), Instant::now());
        let (expected, data) = (Bytes::from(vec![0; 8]), Bytes::from(vec![1; 8]));
        core.submit(RequestId(1), Io::CompareAndWrite { offset: 0, expected, data }, now);
        // The first attempt ends without a status, the blocks read back unchanged, and the second is refused.
        let conflict = Ended::Completed(medium::status(Status::ReservationConflict));
        let loss = loses_cache.then(|| deferred(WRITE_ERROR));
        for ended in [Some(Ended::Gone), loss, Some(good(vec![0; 8])), Some(conflict)].into_iter().flatten() {
            let (command, ..) = core.poll_command(now).unwrap();
            core.handle_end(command, ended, now);
        }
        assert_eq!(core.poll_answer().unwrap().1.unwrap_err().outcome, outcome);
    }
}

#[test]
fn write_fails_if_every_retry_gets_a_deferred_error() {
    let (mut core, now) = (RetryQueue::new(world::LIMITS, world::shape()), Instant::now());
    let mut command = write(&mut core, RequestId(1), now);
    for _ in 0..100 {
        core.handle_end(command, deferred(WRITE_ERROR), now);
        match core.poll_command(now) {
            Some((again, ..)) => command = again,
            None => break,
        }
    }
    assert!(matches!(core.poll_answer(), Some((RequestId(1), Err(_)))));
}
