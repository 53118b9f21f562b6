//! Reads of a qcow2 image that do not go through QEMU.

use std::io::IoSliceMut;

use lunkeep_tests::wire::rw16;
use rustix::io::{ReadWriteFlags, preadv2};

use super::*;

/// Reads 16 KiB that cross a boundary of clusters and, if those are small, of tables.
fn read(peer: &mut Peer) -> Vec<u8> {
    peer.read16(0, 2048 - 3, 32, 512).data
}

#[test]
#[ignore = "system tier"]
fn plain_clusters_are_read_while_qemu_is_stopped() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    let sample = &sample()[..MIB + MIB / 4];
    let file = fs::File::open(folder.write("sample.raw", sample)).unwrap();
    if preadv2(file, &mut [IoSliceMut::new(&mut [0])], 0, ReadWriteFlags::NOWAIT).is_err() {
        return lunkeep_tests::report::skip("", "this file system has no RWF_NOWAIT");
    }
    for options in ["cluster_size=2K", "compat=0.10", "cluster_size=1M"] {
        qemu(&folder, &format!("qemu-img convert -t writeback -O qcow2 -o {options} sample.raw a.qcow2"))
            .expect_success();
        qemu(&folder, "qemu-img snapshot -c shared a.qcow2").expect_success();
        let mut probe = Probe::serve(PROGRAMS, &[folder.name("a.qcow2")]);
        let mut expected = sample[MIB - 3 * 512..][..32 * 512].to_vec();
        // Moves the second cluster, and leaves the first to the snapshot.
        assert_eq!((sense(&probe.peer.write16(0, 2048, &[9; 512], 512)), probe.flush(0)), (None, None));
        // An overwrite needs no flush.
        assert_eq!(sense(&probe.peer.write16(0, 2048, &[7; 512], 512)), None);
        expected[3 * 512..][..512].fill(7);
        fs::read(folder.file("a.qcow2")).unwrap();
        let process = qemu_of(&mut probe.target);
        lunkeep_tests::process::send_signal(process.as_raw_pid().unsigned_abs(), Signal::STOP).unwrap();
        assert!(read(&mut probe.peer) == expected, "{options}");
        kill_process(process, Signal::CONT).unwrap();
        probe.stop();
    }
}

/// Until a flush, the file's tables lead to the old data.
#[test]
#[ignore = "system tier"]
fn reads_see_changes_of_tables_that_are_only_in_qemu() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    folder.write("sample.raw", sample());
    for (operation, byte) in [(0x8a, 7), (0x93, 0)] {
        qemu(&folder, "qemu-img convert -t writeback -O qcow2 sample.raw a.qcow2").expect_success();
        qemu(&folder, "qemu-img snapshot -c shared a.qcow2").expect_success();
        let mut probe = Probe::serve(PROGRAMS, &[folder.name("a.qcow2")]);
        // WRITE or WRITE SAME of both clusters.
        let data = vec![byte; if byte == 0 { 512 } else { 256 * 512 }];
        assert_eq!(sense(&probe.peer.command_out(0, &rw16(operation, 2048 - 128, 256), &data)), None);
        assert!(read(&mut probe.peer) == [byte; 32 * 512], "before the flush");
        assert_eq!(probe.flush(0), None);
        assert!(read(&mut probe.peer) == [byte; 32 * 512], "after the flush");
        probe.stop();
    }
}
