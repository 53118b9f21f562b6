//! Restarts of a device that reports a cache identifier.

use std::num::NonZeroU128;
use std::time::Instant;

use bytes::Bytes;
use lunkeep_common::scsi::{Asc, Sense, Status};

use super::super::{Ended, RequestId, RetryQueue};
use super::{assert_reports_loss_once, broken, medium, world};
use crate::block::io::{Event, Io};

const FLUSH: RequestId = RequestId(2);

/// Returns a retry queue with one acknowledged write and a flush in flight. The cache identifier is 7.
fn flushing() -> (RetryQueue, Instant) {
    let (mut core, now) = (RetryQueue::new(world::LIMITS, world::shape()), Instant::now());
    core.handle_cache_id(NonZeroU128::new(7));
    let write = Io::Write { offset: 0, data: Bytes::from(vec![1; 8]), force_unit_access: false };
    core.submit(RequestId(1), write, now);
    complete(&mut core, "write", now);
    core.submit(FLUSH, Io::Flush, now);
    assert!(core.poll_command(now).is_some());
    (core, now)
}

#[track_caller]
fn complete(core: &mut RetryQueue, expected: &str, now: Instant) {
    let (command, name, _) = core.poll_command(now).expect("a command");
    assert_eq!(name, expected);
    core.handle_end(command, Ended::Completed(medium::status(Status::Good)), now);
    assert!(matches!(core.poll_answer(), Some((_, Ok(_)))));
}

/// Simulates a reconnect after which the device reports `attention` and cache identifier `id` (0 for none).
fn reconnect(core: &mut RetryQueue, attention: Option<Asc>, id: u128, now: Instant) {
    core.handle_down(broken(), now);
    attention.into_iter().for_each(|asc| core.handle_sense(Sense::unit_attention(asc), None, now));
    core.handle_cache_id(NonZeroU128::new(id));
    core.handle_up(world::shape(), now);
}

#[test]
fn flush_succeeds_if_write_cache_survives_restart() {
    let (mut core, now) = flushing();
    for _ in 0..2 {
        reconnect(&mut core, Some(Asc::POWER_ON), 7, now);
        assert_eq!(core.poll_event(), Some(Event::UnitAttention { asc: Asc::POWER_ON }));
    }
    assert_eq!((core.unproven_restarts(), core.unflushed()), (0, Some(1)));
    complete(&mut core, "flush", now);
}

#[test]
fn flush_fails_if_restart_may_have_lost_the_write_cache() {
    for ids in [&[8][..], &[0], &[7, 8], &[8, 8], &[8, 7], &[0, 7], &[0, 0]] {
        let (mut core, now) = flushing();
        ids.iter().for_each(|id| reconnect(&mut core, Some(Asc::POWER_ON), *id, now));
        assert_ne!(core.unproven_restarts(), 0, "{ids:?}");
        assert_reports_loss_once(&mut core, FLUSH, now);
    }
}

#[test]
fn flush_fails_if_medium_or_write_cache_id_changes() {
    for (attention, id) in [(Some(Asc::MEDIUM_MAY_HAVE_CHANGED), 7), (None, 8)] {
        let (mut core, now) = flushing();
        reconnect(&mut core, attention, id, now);
        assert_reports_loss_once(&mut core, FLUSH, now);
    }
}

#[test]
fn flush_after_restart_waits_until_device_is_probed() {
    let (mut core, now) = flushing();
    core.handle_sense(Sense::unit_attention(Asc::POWER_ON), None, now);
    core.handle_end(core.last_command(), Ended::Completed(medium::status(Status::Good)), now);
    assert!(core.poll_answer().is_none() && core.poll_command(now).is_none() && core.poll_probe());
    core.handle_cache_id(None);
    core.confirm_identity();
    assert_reports_loss_once(&mut core, FLUSH, now);
}
