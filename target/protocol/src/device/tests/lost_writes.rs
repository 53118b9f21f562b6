//! Who is recorded as having unflushed writes, and who may use the disk after they were lost.

use std::collections::BTreeSet;

use lunkeep_common::name::IscsiName;

use super::*;
use crate::device::attachment::{Attachment, AttachmentRecord, Attachments};
use crate::limits::NEXUSES_REMEMBERED_MAX;

const LINUX: [u8; 3] = [0x00, 0x02, 0x3d];
const OTHER: [u8; 3] = [0x80, 0, 0];
const WINDOWS: [u8; 3] = [0x40, 0, 1];
const TYPE: &[u8] = &[0x12, 0, 0, 0, 36, 0];
const SIZE: &[u8] = &[0x25];
const CACHE_ID: &[u8] = &[0x12, 1, 0xd4, 0, 64, 0];
const READ: &[u8] = &[0x28, 0, 0, 0, 0, 0, 0, 0, 1, 0];
const FLUSH: &[u8] = &[0x35];
const LOST: Option<Sense> = Some(Sense::new(SenseKey::HardwareError, Asc::WRITE_ERROR));

fn names(nodes: &[u8]) -> BTreeSet<IscsiName> {
    nodes.iter().map(|node| nexus(*node).initiator.name).collect()
}

/// A LUN that has lost writes of node 2. Node 1 is logged in.
fn crashed() -> Bench {
    let mut bench = Bench::new();
    bench.restore(AttachmentRecord { stale: names(&[2]), ..AttachmentRecord::default() });
    bench
}

impl Bench {
    /// Gives the LUN the attachments that an earlier process has stored, and logs node 1 in again.
    fn restore(&mut self, record: AttachmentRecord) {
        drop(self.unit.detach(NexusId(1)));
        *self.unit.attachments_mut() = Attachments::from_record(&record);
        self.attach(1);
    }

    fn stale(&self) -> BTreeSet<IscsiName> {
        self.unit.attachments().record().stale
    }

    fn state_of_node_1(&self) -> Attachment {
        self.unit.attachments().state_of(&nexus(1).initiator.name)
    }

    /// Begins a write whose I/O has not completed.
    fn begin_write(&mut self) -> TaskId {
        let (task, _) = self.begin(&write_cdb(Form::Ten, 0, 1), 512);
        drop(self.unit.data_out(task, vec![Bytes::from_static(&[1; 512])]));
        task
    }

    /// The ticks until the record no longer lists unflushed writes, or the server is asked to flush.
    fn ticks_until_settled(&mut self) -> Option<usize> {
        (1..100).find(|_| self.unit.tick_attachments() || !self.unit.attachments().needs_ticks())
    }

    /// Logs a path of node 2 in, and sends `commands` over it.
    fn log_in_path(&mut self, path: u8, [a, b, c]: [u8; 3], commands: &[&[u8]]) {
        let mut own = nexus(2);
        own.initiator.isid = Isid([a, b, c, 0, 0, path]);
        self.unit.attach(NexusId(path.into()), own);
        for cdb in commands {
            self.over(path, cdb);
        }
    }

    /// The sense data of a command after any unit attentions.
    fn over(&mut self, path: u8, cdb: &[u8]) -> Option<Sense> {
        self.nexus = NexusId(path.into());
        let is_final =
            |sense: &Option<Sense>| sense.as_ref().is_none_or(|it| it.key != SenseKey::UnitAttention);
        (0..4).map(|_| self.run(cdb).sense).find(is_final).unwrap()
    }

    fn write_block(&mut self) -> Completion {
        self.run_out(&write_cdb(Form::Ten, 0, 1), &[1; 512])
    }
}

#[test]
fn every_access_to_the_medium_fails_but_other_commands_and_initiators_work() {
    let mut bench = crashed();
    bench.log_in_path(2, OTHER, &[]);
    assert_eq!([FLUSH, FLUSH, READ].map(|cdb| bench.over(2, cdb)), [LOST; 3]);
    assert_eq!((bench.write_block().sense, bench.over(2, FLUSH)), (LOST, LOST));
    let read_keys = &[0x5e, 0, 0, 0, 0, 0, 0, 0, 8, 0][..];
    assert_eq!([&[0][..], TYPE, SIZE, read_keys].map(|cdb| bench.over(2, cdb)), [const { None }; 4]);
    assert_eq!(bench.over(2, FLUSH), LOST, "a scan within the old attachment counts");
    assert_eq!((bench.over(1, FLUSH), bench.ops.len()), (None, 1));
}

#[test]
fn only_a_new_attachment_is_admitted() {
    for (isid, commands, expected) in [
        (OTHER, &[TYPE][..], LOST),
        (OTHER, &[SIZE], LOST),
        (WINDOWS, &[TYPE, SIZE], None),
        (OTHER, &[FLUSH, CACHE_ID], None),
        (LINUX, &[TYPE, SIZE], None),
        (LINUX, &[&[0], TYPE, SIZE], LOST),
        (LINUX, &[CACHE_ID], LOST),
    ] {
        let mut bench = crashed();
        bench.log_in_path(2, isid, commands);
        assert_eq!(bench.stale(), names(&[2]), "a tool that only asks has cleared the loss");
        assert_eq!(bench.over(2, FLUSH), expected, "{commands:?}");
        assert_eq!(bench.stale().is_empty(), expected.is_none());
    }
}

#[test]
fn reader_with_the_same_name_admits_only_itself() {
    let mut bench = crashed();
    bench.log_in_path(2, OTHER, &[TYPE]);
    bench.log_in_path(3, OTHER, &[TYPE, SIZE]);
    assert_eq!(
        [(3, READ), (3, FLUSH), (2, FLUSH), (3, READ)].map(|(path, cdb)| bench.over(path, cdb)),
        [None, None, LOST, None]
    );
    bench.unit.attachments_mut().log_out(NexusId(3));
    for path in [2, 3] {
        drop(bench.unit.detach(NexusId(path)));
    }
    bench.log_in_path(4, OTHER, &[TYPE]);
    assert_eq!(bench.over(4, FLUSH), LOST);
}

#[test]
fn new_writer_may_reconnect_but_admits_no_session_that_is_logged_in() {
    let mut bench = crashed();
    bench.log_in_path(2, OTHER, &[TYPE]);
    bench.log_in_path(3, OTHER, &[TYPE, SIZE]);
    good(bench.write_block());
    drop(bench.unit.detach(NexusId(3)));
    bench.log_in_path(4, OTHER, &[TYPE]);
    assert_eq!([4, 2, 4].map(|path| bench.over(path, FLUSH)), [None, LOST, None]);
    assert_eq!(bench.stale(), names(&[2]));
}

#[test]
fn recovered_linux_session_fails_even_if_it_is_scanned() {
    let mut bench = crashed();
    bench.log_in_path(2, LINUX, &[]);
    bench.unit.attachments_mut().resume(NexusId(2));
    assert_eq!([TYPE, SIZE, READ].map(|cdb| bench.over(2, cdb)), [None, None, LOST]);
}

#[test]
fn paths_that_log_in_again_one_by_one_keep_failing() {
    let mut bench = crashed();
    for path in [2, 3] {
        bench.log_in_path(path, LINUX, &[READ]);
    }
    for path in [2, 3] {
        bench.unit.attachments_mut().log_out(NexusId(path.into()));
        drop(bench.unit.detach(NexusId(path.into())));
        bench.log_in_path(path, LINUX, &[TYPE, SIZE]);
        assert_eq!(bench.over(path, READ), LOST);
    }
    for path in [2, 3] {
        drop(bench.unit.detach(NexusId(path)));
    }
    bench.log_in_path(2, LINUX, &[TYPE, SIZE]);
    bench.log_in_path(3, LINUX, &[]);
    assert_eq!([2, 3].map(|path| bench.over(path, READ)), [None, None]);
}

#[test]
fn logout_counts_as_detaching_only_after_the_error_and_on_the_last_path() {
    for (commands, paths, is_cleared) in [(&[READ][..], 1, true), (&[], 1, false), (&[READ], 2, false)] {
        let mut bench = crashed();
        (2..2 + paths).for_each(|path| bench.log_in_path(path, OTHER, commands));
        bench.unit.attachments_mut().log_out(NexusId(2));
        assert_eq!(bench.stale().is_empty(), is_cleared);
    }
}

#[test]
fn boot_loader_that_asks_only_for_the_size_can_read() {
    let mut bench = crashed();
    bench.log_in_path(2, OTHER, &[SIZE]);
    assert_eq!([READ, FLUSH, READ].map(|cdb| bench.over(2, cdb)), [None, LOST, LOST]);
}

#[test]
fn flush_clears_the_record_after_a_pause_but_a_busy_host_never_waits_for_it() {
    let mut bench = crashed();
    good(bench.write_block());
    assert!(bench.unit.attachments().has_unrecorded_writer());
    let version = bench.unit.attachments().version();
    bench.unit.attachments_mut().set_stored(version);
    for _ in 0..10 {
        good(bench.run(FLUSH));
        assert_eq!(bench.state_of_node_1(), Attachment::Written);
        assert!(!bench.unit.tick_attachments());
        good(bench.write_block());
        assert!(!bench.unit.attachments().has_unrecorded_writer());
    }
    good(bench.run(FLUSH));
    assert_eq!(bench.ticks_until_settled(), Some(3));
    good(bench.write_block());
    assert!(bench.unit.attachments().has_unrecorded_writer());
    assert_eq!((bench.ticks_until_settled(), bench.state_of_node_1()), (Some(20), Attachment::Unflushed));
}

#[test]
fn flush_covers_no_write_that_overlaps_it() {
    for is_write_first in [true, false] {
        let mut bench = crashed();
        let early = is_write_first.then(|| bench.begin_write());
        let (flush, _) = bench.begin(FLUSH, 0);
        let write = early.unwrap_or_else(|| bench.begin_write());
        assert_eq!(bench.ticks_until_settled(), None, "a write is in flight");
        for task in [write, flush] {
            drop(bench.unit.media_done(task, Ok(MediaReply::Done)));
        }
        assert_eq!(bench.state_of_node_1(), Attachment::Unflushed);
    }
}

#[test]
fn failed_flush_covers_nothing() {
    let mut bench = crashed();
    good(bench.write_block());
    let (flush, _) = bench.begin(FLUSH, 0);
    drop(bench.unit.media_done(flush, Err(MediaFailure::Write)));
    assert_eq!(bench.state_of_node_1(), Attachment::Unflushed);
}

#[test]
fn writer_that_logs_in_during_a_change_of_content_is_stale() {
    let mut bench = crashed();
    good(bench.write_block());
    drop(bench.unit.detach(NexusId(1)));
    let change = MediumChange::Replaced { force: false };
    bench.unit.begin_change(change).unwrap();
    bench.attach(1);
    bench.unit.attachments_mut().replace_content();
    bench.unit.end_change(change, Some(config().medium)).unwrap();
    assert_eq!(bench.over(1, READ), LOST);
}

#[test]
fn loss_of_the_cache_affects_only_cached_writes() {
    for (is_content_lost, lost) in [(false, &[1, 2][..]), (true, &[1, 2, 3])] {
        let mut bench = crashed();
        good(bench.write_block());
        bench.attach(3);
        bench.nexus = NexusId(3);
        good(bench.run_out(&[0x2a, 8, 0, 0, 0, 0, 0, 0, 1, 0], &[1; 512]));
        bench.unit.attachments_mut().lose_cache();
        if is_content_lost {
            bench.unit.attachments_mut().lose_content();
        }
        assert_eq!((bench.over(1, READ), bench.stale()), (LOST, names(lost)));
    }
}

#[test]
fn initiator_that_does_not_fit_into_the_record_writes_through() {
    let mut bench = Bench::new();
    let others =
        (0..NEXUSES_REMEMBERED_MAX).map(|n| format!("iqn.2026-11.org.example:x{n}").parse().unwrap());
    bench.restore(AttachmentRecord { unflushed: others.collect(), ..AttachmentRecord::default() });
    good(bench.write_block());
    assert!(matches!(bench.ops[..], [MediaOp::Write { force_unit_access: true, .. }]));
}
