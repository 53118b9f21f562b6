//! Who is recorded as having unflushed writes, and who may use the disk after they were lost.

use std::collections::BTreeSet;

use lunkeep_common::name::IscsiName;

use super::*;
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
    bench.unit.track_unflushed(Unflushed { lost: names(&[2]), ..Unflushed::default() });
    bench
}

impl Bench {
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
        assert_eq!(bench.unit.lost_writers(), &names(&[2]), "a tool that only asks has cleared the loss");
        assert_eq!(bench.over(2, FLUSH), expected, "{commands:?}");
        assert_eq!(bench.unit.lost_writers().is_empty(), expected.is_none());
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
    bench.unit.log_out(NexusId(3));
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
    assert_eq!(bench.unit.lost_writers(), &names(&[2]));
}

#[test]
fn recovered_linux_session_fails_even_if_it_is_scanned() {
    let mut bench = crashed();
    bench.log_in_path(2, LINUX, &[]);
    bench.unit.resume_attachment(NexusId(2));
    assert_eq!([TYPE, SIZE, READ].map(|cdb| bench.over(2, cdb)), [None, None, LOST]);
}

#[test]
fn paths_that_log_in_again_one_by_one_keep_failing() {
    let mut bench = crashed();
    for path in [2, 3] {
        bench.log_in_path(path, LINUX, &[READ]);
    }
    for path in [2, 3] {
        bench.unit.log_out(NexusId(path.into()));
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
        bench.unit.log_out(NexusId(2));
        assert_eq!(bench.unit.lost_writers().is_empty(), is_cleared);
    }
}

#[test]
fn boot_loader_that_asks_only_for_the_size_can_read() {
    let mut bench = crashed();
    bench.log_in_path(2, OTHER, &[SIZE]);
    assert_eq!([READ, FLUSH, READ].map(|cdb| bench.over(2, cdb)), [None, LOST, LOST]);
}

#[test]
fn writer_is_forgotten_only_after_a_pause_without_writes_in_flight() {
    let mut bench = crashed();
    good(bench.write_block());
    let (unflushed, version) = bench.unit.unflushed();
    assert!(unflushed.cached == names(&[1]) && bench.unit.has_unrecorded_writer());
    bench.unit.set_unflushed_recorded(version);
    let (task, _) = bench.begin(&write_cdb(Form::Ten, 0, 1), 512);
    drop(bench.unit.data_out(task, vec![Bytes::from_static(&[1; 512])]));
    assert!(!bench.unit.has_unrecorded_writer() && (0..10).all(|_| !bench.unit.tick_unflushed()));
    drop(bench.unit.media_done(task, Ok(MediaReply::Done)));
    for writes_during_flush in [true, false] {
        assert_eq!([(); 4].map(|()| bench.unit.tick_unflushed()), [false, false, false, true]);
        if writes_during_flush {
            good(bench.write_block());
        }
        bench.unit.forget_idle_writers();
        assert_eq!(bench.unit.unflushed().0.cached.is_empty(), !writes_during_flush);
    }
}

#[test]
fn loss_of_the_cache_affects_only_cached_writes() {
    for (is_content_lost, lost) in [(false, &[1, 2][..]), (true, &[1, 2, 3])] {
        let mut bench = crashed();
        good(bench.write_block());
        bench.attach(3);
        bench.nexus = NexusId(3);
        good(bench.run_out(&[0x2a, 8, 0, 0, 0, 0, 0, 0, 1, 0], &[1; 512]));
        bench.unit.lose_unflushed_writes(is_content_lost);
        assert_eq!((bench.over(1, READ), bench.unit.lost_writers()), (LOST, &names(lost)));
    }
}

#[test]
fn initiator_that_does_not_fit_into_the_record_writes_through() {
    let mut bench = Bench::new();
    let others =
        (0..NEXUSES_REMEMBERED_MAX).map(|n| format!("iqn.2026-11.org.example:x{n}").parse().unwrap());
    bench.unit.track_unflushed(Unflushed { cached: others.collect(), ..Unflushed::default() });
    good(bench.write_block());
    assert!(matches!(bench.ops[..], [MediaOp::Write { force_unit_access: true, .. }]));
}
