//! Full file systems, failed writes and syncs, and sync counts.

use std::io::ErrorKind;
use std::ops::ControlFlow;

use super::*;
use crate::image::DiskError;

const BAT: u64 = 3 * MIB;

fn probe(blocks: u64) -> (Arc<MemoryFile>, Arc<ProbeFile>, Arc<dyn Disk>) {
    let file = created(&options(blocks * MIB, MIB));
    let probe = ProbeFile::new(&file);
    let disk = probe.open();
    (file, probe, disk)
}

fn try_write(disk: &dyn Disk, block: u64) -> Result<(), DiskError> {
    disk.write_at(&[IoSlice::new(&[block.to_le_bytes()[0] | 1; 512])], block * MIB)
}

#[test]
fn flush_syncs_file_at_most_once() {
    let (_, probe, disk) = probe(2000);
    assert_eq!(probe.syncs(), 0, "opening a clean file caused a sync");
    try_write(&*disk, 0).unwrap();
    assert_eq!(probe.syncs(), 3, "the first write must sync the log and both headers");
    for count in [1, 10, 600, 1] {
        for block in 0..count {
            try_write(&*disk, (block * 7 + count * 3) % 2000).unwrap();
        }
        assert_eq!(probe.syncs(), 0);
        disk.flush().unwrap();
        assert_eq!(probe.syncs(), 1);
    }
    disk.flush().unwrap();
    assert_eq!(probe.syncs(), 0, "a flush with no new writes caused a sync");
    try_write(&*disk, 3).unwrap();
    disk.flush().unwrap();
    assert_eq!(probe.syncs(), 1, "flushing an overwrite must sync once");
    disk.write_zeroes(3 * MIB, MIB, true).unwrap();
    assert_eq!(probe.syncs(), 0);
    disk.flush().unwrap();
    assert_eq!(probe.syncs(), 1);
    disk.close().unwrap();
    assert_eq!(probe.syncs(), 3, "close must sync the table pages and both headers");
}

#[test]
fn reusing_freed_block_space_needs_no_extra_sync() {
    let (_, probe, disk) = probe(64);
    try_write(&*disk, 0).unwrap();
    disk.flush().unwrap();
    disk.write_zeroes(0, MIB, true).unwrap();
    disk.flush().unwrap();
    try_write(&*disk, 1).unwrap();
    disk.flush().unwrap();
    probe.syncs();
    try_write(&*disk, 2).unwrap();
    assert_eq!(bytes_at(&*probe, 4 * MIB, 1), [3], "block 0's space was not reused");
    disk.flush().unwrap();
    assert_eq!(probe.syncs(), 1);
}

#[test]
fn disk_stays_usable_if_file_cannot_grow() {
    let (file, probe, disk) = probe(64);
    try_write(&*disk, 0).unwrap();
    probe.set(Some(Fault::SetLen(ErrorKind::StorageFull)));
    // The file grows in large steps, so writes succeed until the space from the last step is used up.
    let full = (1..64).find(|block| try_write(&*disk, *block).is_err()).unwrap();
    assert!(matches!(try_write(&*disk, full), Err(DiskError::NoSpace)));
    assert_eq!(read(&*disk, full * MIB, 512), [0; 512]);
    try_write(&*disk, 0).unwrap();
    disk.flush().unwrap();
    probe.set(None);
    try_write(&*disk, full).unwrap();
    disk.close().unwrap();
    assert_eq!(errors_and_leaks(&file), [""; 0]);
    assert_eq!(read(&*open(&file), full * MIB, 1), [full.to_le_bytes()[0] | 1]);
}

#[test]
fn failed_payload_write_leaves_block_unallocated() {
    let (file, probe, disk) = probe(64);
    try_write(&*disk, 0).unwrap();
    probe.set(Some(Fault::Write(4 * MIB, u64::MAX, ErrorKind::StorageFull)));
    assert!(matches!(try_write(&*disk, 1), Err(DiskError::NoSpace)));
    assert_eq!(read(&*disk, MIB, 512), [0; 512]);
    disk.flush().unwrap();
    probe.set(Some(Fault::Write(4 * MIB, u64::MAX, ErrorKind::Other)));
    assert!(matches!(try_write(&*disk, 1), Err(DiskError::Write(_))), "expected a write error");
    probe.set(None);
    try_write(&*disk, 1).unwrap();
    disk.close().unwrap();
    let disk = open(&file);
    assert_eq!(read(&*disk, MIB, 512), [1; 512]);
}

#[test]
fn flush_can_be_retried_after_enospc() {
    for (from, to, flush_fails) in [(MIB, 2 * MIB, true), (BAT, BAT + MIB, false)] {
        let (file, probe, disk) = probe(64);
        try_write(&*disk, 0).unwrap();
        disk.flush().unwrap();
        probe.set(Some(Fault::Write(from, to, ErrorKind::StorageFull)));
        for block in 1..20 {
            try_write(&*disk, block).unwrap();
            // The flush fails only if the log cannot be written. If the BAT write fails, its pages stay in
            // the log.
            assert_eq!(disk.flush().is_err(), flush_fails);
        }
        probe.set(None);
        disk.flush().unwrap();
        let disk = open(&killed(&file));
        for block in 0..20 {
            assert_eq!(read(&*disk, block * MIB, 1), [block.to_le_bytes()[0] | 1]);
        }
    }
}

#[test]
fn disk_serves_only_reads_after_metadata_write_or_sync_fails() {
    for fault in [
        Fault::Write(MIB, 2 * MIB, ErrorKind::Other),
        Fault::Write(BAT, BAT + MIB, ErrorKind::Other),
        Fault::Sync,
    ] {
        let (file, probe, disk) = probe(64);
        try_write(&*disk, 0).unwrap();
        disk.flush().unwrap();
        try_write(&*disk, 1).unwrap();
        probe.set(Some(fault));
        let flushed = disk.flush();
        // Once the pages are logged, a failure to write them in place does not fail the flush.
        assert_eq!(flushed.is_ok(), matches!(fault, Fault::Write(BAT, ..)), "{fault:?}");
        probe.set(None);
        assert!(matches!(try_write(&*disk, 0), Err(DiskError::Poisoned)));
        assert!(matches!(disk.flush(), Err(DiskError::Poisoned)), "the disk is not poisoned");
        assert!(matches!(disk.write_zeroes(0, MIB, true), Err(DiskError::Poisoned)));
        assert_eq!(read(&*disk, 0, 1), [1]);
        assert!(disk.close().is_err());
        // Flushed data survives a reopen.
        let disk = open(&file);
        assert_eq!(read(&*disk, 0, 1), [1]);
        if flushed.is_ok() {
            assert_eq!(read(&*disk, MIB, 1), [1]);
        }
    }
}

/// The first write after opening must update the log and the headers. Each case fails one of those steps.
#[test]
fn io_error_during_first_write_leaves_image_valid() {
    for (fault, poisons) in [
        (Fault::Write(MIB, 2 * MIB, ErrorKind::StorageFull), false),
        (Fault::Write(64 << 10, 192 << 10, ErrorKind::StorageFull), false),
        (Fault::Write(128 << 10, 192 << 10, ErrorKind::StorageFull), false),
        (Fault::Write(64 << 10, 192 << 10, ErrorKind::Other), true),
        (Fault::Sync, true),
    ] {
        let (file, probe, disk) = probe(64);
        probe.set(Some(fault));
        try_write(&*disk, 0).unwrap_err();
        assert_eq!(read(&*disk, 0, 1), [0]);
        probe.set(None);
        assert_eq!(try_write(&*disk, 0).is_err(), poisons, "{fault:?}");
        drop(disk);
        assert!(check(&file).is_sound());
        open(&file).close().unwrap();
    }
}

#[test]
fn block_overlapping_metadata_is_refused() {
    for place in [0, MIB, 2 * MIB, 3 * MIB] {
        let file = created(&options(4 * MIB, MIB));
        file.write_all_at(&((place | 6).to_le_bytes()), BAT).unwrap();
        let before = bytes_at(&*file, 0, 4 << 20);
        let disk = open(&file);
        assert!(matches!(disk.read_at(&mut [0; 512], 0), Err(DiskError::Corrupt(_))));
        assert!(matches!(try_write(&*disk, 0), Err(DiskError::Corrupt(_))));
        assert!(matches!(disk.write_zeroes(0, 512, false), Err(DiskError::Corrupt(_))));
        disk.close().unwrap();
        // The rejected writes must not have changed the metadata region or the BAT.
        assert_eq!(bytes_at(&*file, 2 * MIB, 2 << 20), before[2 << 20..]);
        assert!(errors_and_leaks(&file).iter().any(|c| c.contains("block 0 is at")), "{place}");
    }
}

#[test]
fn check_reports_overlapping_blocks() {
    let file = created(&options(8 * MIB, MIB));
    let disk = open(&file);
    for block in 0..4 {
        try_write(&*disk, block).unwrap();
    }
    disk.close().unwrap();
    let put = |index: u64, entry: u64| file.write_all_at(&entry.to_le_bytes(), BAT + index * 8).unwrap();
    put(5, (6 * MIB) | 6);
    put(6, (5 * MIB) | 3);
    put(7, 4);
    put(4, 8 | 2);
    let found = errors_and_leaks(&file);
    let expected = [
        "block 4: reserved bits 0x8 are set",
        "block 5 is at 6291456, overlapping another block",
        "block 6 is at 5242880, overlapping another block",
        "block 7 has the unknown state 4",
    ];
    assert_eq!(found, expected);
}

#[test]
fn failed_resize_of_fixed_disk_releases_space() {
    let file = created(&CreateOptions { block_size: Some(MIB), ..CreateOptions::fixed(4 * MIB) });
    let (before, probe) = (file.len().unwrap(), ProbeFile::new(&file));
    probe.set(Some(Fault::Reserve(before, ErrorKind::StorageFull)));
    let shared: Arc<dyn BlockFile> = probe;
    let identity = super::super::identity(&shared).unwrap();
    super::super::resize(&shared, 64 * MIB, &env()).unwrap_err();
    assert_eq!(super::super::identity(&shared).unwrap(), identity, "the data write GUID changed");
    assert_eq!(file.len().unwrap(), before);
    assert_eq!(errors_and_leaks(&file), [""; 0]);
}

#[test]
fn resize_to_same_size_keeps_data_write_guid() {
    let file = created(&options(4 * MIB, MIB));
    let shared: Arc<dyn BlockFile> = file;
    let identity = || super::super::identity(&shared).unwrap();
    let before = identity();
    super::super::resize(&shared, 4 * MIB, &env()).unwrap();
    assert_eq!(identity(), before);
}

#[test]
fn compact_works_on_block_device() {
    let (file, probe, disk) = probe(8);
    (0..4).for_each(|block| try_write(&*disk, block).unwrap());
    disk.write_zeroes(0, 2 * MIB, true).unwrap();
    disk.close().unwrap();
    probe.set(Some(Fault::SetLen(ErrorKind::Unsupported)));
    let device: Arc<dyn BlockFile> = probe;
    super::super::compact(&device, &env(), &mut |_| ControlFlow::Continue(())).unwrap();
    let disk = open(&file);
    assert_eq!([2, 3].map(|block| read(&*disk, block * MIB, 1)[0]), [3, 3]);
}

#[test]
fn image_with_overlapping_blocks_rejects_writes() {
    let file = created(&options(8 * MIB, MIB));
    let disk = open(&file);
    (0..3).for_each(|block| try_write(&*disk, block).unwrap());
    disk.close().unwrap();
    file.write_all_at(&((5 * MIB) | 6).to_le_bytes(), BAT + 5 * 8).unwrap();
    let disk = open(&file);
    assert!(matches!(try_write(&*disk, 1), Err(DiskError::Corrupt(_))));
    try_write(&*disk, 7).unwrap_err();
    assert_eq!(read(&*disk, 2 * MIB, 1), [3]);
    disk.close().expect("close failed although no write was accepted");
}

/// If the entry were accepted, a block appended to the file later could overlap the entry's block.
#[test]
fn bat_entry_pointing_past_end_of_file_is_refused() {
    // 512 entries in a page: block 600 is in the second page, 5 in the first.
    for block in [600, 5] {
        let file = created(&options(1024 * MIB, MIB));
        file.write_all_at(&(((6 * MIB) | 6).to_le_bytes()), BAT + block * 8).unwrap();
        assert!(!check(&file).is_sound());
        let error = crate::image::Format::Vhdx.open(file, Access::ReadWrite, &env()).err().unwrap();
        assert_eq!(error.kind(), crate::image::OpenErrorKind::Damaged);
    }
}
