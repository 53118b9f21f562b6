//! Tests that durable requests use FUA if the command and the device support it, and are otherwise followed
//! by SYNCHRONIZE CACHE.

use std::time::Instant;

use bytes::Bytes;
use lunkeep_common::scsi::{Asc, Cdb, Sense, SenseKey, Status};

use super::super::{CommandId, Ended, RequestId, RetryQueue, Shape};
use super::{broken, medium, world};
use crate::block::io::Io;
use crate::iscsi::commands::{Completion, Request, Transfer};

/// Returns a retry queue for a device that has a volatile cache, with or without FUA support.
fn over(force_unit_access: bool) -> (RetryQueue, Instant) {
    let shape = Shape { force_unit_access, ..world::shape() };
    (RetryQueue::new(world::LIMITS, shape), Instant::now())
}

#[track_caller]
fn next(core: &mut RetryQueue, now: Instant) -> (CommandId, Cdb) {
    let (command, _, request) = core.poll_command(now).expect("no command was sent");
    (command, Cdb::parse(&request.cdb).unwrap().1)
}

fn good(core: &mut RetryQueue, command: CommandId, now: Instant) {
    core.handle_end(command, Ended::Completed(medium::status(Status::Good)), now);
}

/// A one-block device without FUA.
struct Block {
    now: Bytes,
    durable: Bytes,
}

impl Block {
    /// Executes commands in order until none is left.
    fn serve(&mut self, core: &mut RetryQueue, now: Instant) {
        loop {
            let sent: Vec<_> = std::iter::from_fn(|| core.poll_command(now)).collect();
            if sent.is_empty() {
                return;
            }
            for (command, _, request) in sent {
                let ended = self.answer(&request);
                core.handle_end(command, Ended::Completed(ended), now);
            }
        }
    }

    fn answer(&mut self, request: &Request) -> Completion {
        let mut answer = medium::status(Status::Good);
        match (Cdb::parse(&request.cdb).unwrap().1, &request.transfer) {
            (Cdb::Read(_), _) => answer.data = self.now.clone(),
            (Cdb::CompareAndWrite(_), Transfer::Out(both)) => {
                if both[..8] != self.now {
                    let sense = Sense::new(SenseKey::Miscompare, Asc::MISCOMPARE_DURING_VERIFY);
                    return medium::check(&sense);
                }
                self.now = both.slice(8..);
            }
            (Cdb::SynchronizeCache(_), _) => self.durable = self.now.clone(),
            (other, _) => panic!("{other:?}"),
        }
        answer
    }
}

fn restart(core: &mut RetryQueue, now: Instant) {
    core.handle_down(broken(), now);
    core.handle_sense(Sense::unit_attention(Asc::POWER_ON), None, now);
    core.handle_up(Shape { force_unit_access: false, ..world::shape() }, now);
}

#[test]
fn compare_and_write_completes_durably_despite_device_restarts() {
    let (old, new) = (Bytes::from(vec![1; 8]), Bytes::from(vec![2; 8]));
    for (left, restarts) in [(&old, 1), (&new, 1), (&old, 2), (&new, 2)] {
        let (mut core, now) = over(false);
        let swap = Io::CompareAndWrite { offset: 0, expected: old.clone(), data: new.clone() };
        core.submit(RequestId(1), swap, now);
        let (command, cdb) = next(&mut core, now);
        assert!(matches!(cdb, Cdb::CompareAndWrite(_)), "{cdb:?}");
        good(&mut core, command, now);
        for _ in 0..restarts {
            // Discard the pending commands, as if they never reached the device.
            while core.poll_command(now).is_some() {}
            restart(&mut core, now);
        }
        let mut block = Block { now: left.clone(), durable: left.clone() };
        block.serve(&mut core, now);
        let answer = core.poll_answer();
        assert!(matches!(answer, Some((RequestId(1), Ok(_)))), "{answer:?}");
        assert_eq!(block.durable, new, "the completed write is not durable after {restarts} restarts");
    }
}

/// WRITE SAME has no FUA bit, so a flush must follow it. This holds even if the device meanwhile rejects
/// another request's WRITE SAME, which makes the queue use WRITE for later zeroing.
#[test]
fn durable_write_same_is_followed_by_a_flush() {
    let (mut core, now) = over(true);
    let zeroes =
        |offset, force_unit_access| Io::WriteZeroes { offset, len: 8, may_unmap: false, force_unit_access };
    core.submit(RequestId(1), zeroes(0, true), now);
    core.submit(RequestId(2), zeroes(64, false), now);
    let ((first, _), (second, _)) = (next(&mut core, now), next(&mut core, now));
    let refused = medium::check(&Sense::illegal_request(Asc::INVALID_FIELD_IN_CDB));
    core.handle_end(second, Ended::Completed(refused), now);
    let (_, cdb) = next(&mut core, now);
    assert!(matches!(cdb, Cdb::Write(_)), "{cdb:?}");

    good(&mut core, first, now);
    assert!(core.poll_answer().is_none(), "the request completed before the zeroes were flushed");
    let (flush, cdb) = next(&mut core, now);
    assert!(matches!(cdb, Cdb::SynchronizeCache(_)), "{cdb:?}");
    good(&mut core, flush, now);
    assert!(matches!(core.poll_answer(), Some((RequestId(1), Ok(_)))));
}

/// A durable write is sent without FUA, and the device starts to report FUA support while the write is in
/// flight. A flush must still follow the write.
#[test]
fn durable_write_sent_without_fua_is_followed_by_a_flush() {
    let (mut core, now) = over(false);
    let write = Io::Write { offset: 0, data: Bytes::from(vec![1; 8]), force_unit_access: true };
    core.submit(RequestId(1), write, now);
    let (command, _) = next(&mut core, now);
    core.handle_shape(world::shape());
    good(&mut core, command, now);
    let (_, cdb) = next(&mut core, now);
    assert!(matches!(cdb, Cdb::SynchronizeCache(_)), "{cdb:?}");
}
