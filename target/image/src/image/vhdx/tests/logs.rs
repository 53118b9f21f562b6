//! Replay of logs that were not written by the code under test.

use super::raw_log::{BLOCK, Change, LOG, RING_LEN, RawEntry, base, dirty, entry, lay, name_log, sum};
use super::*;
use crate::image::OpenErrorKind;

/// Returns the first byte of each page of block 0 after replay. Checks that read-only and writable opens
/// agree, that the read-only open leaves the file unchanged, and that the writable open leaves the log clean.
fn replayed(file: &Arc<MemoryFile>) -> Vec<u8> {
    let first_bytes =
        |disk: &dyn Disk| -> Vec<u8> { read(disk, 0, 1 << 20).chunks(4096).map(|page| page[0]).collect() };
    let before = bytes_at(&**file, 0, 5 << 20);
    assert!(check(file).is_sound());
    let read_only = first_bytes(&*try_open(file, Access::ReadOnly).unwrap());
    assert!(bytes_at(&**file, 0, 5 << 20) == before, "a read-only open changed the file");
    let disk = open(file);
    assert_eq!(first_bytes(&*disk), read_only);
    drop(disk);
    let info = super::super::inspect(&(Arc::clone(file) as Arc<dyn BlockFile>)).unwrap();
    assert_eq!(info.log.as_deref(), Some("clean"), "the log is not clean after replay");
    assert_eq!(first_bytes(&*open(file)), read_only);
    read_only
}

fn refusal(file: &Arc<MemoryFile>) -> String {
    let before = bytes_at(&**file, 0, 5 << 20);
    let error = try_open(file, Access::ReadWrite).unwrap_err();
    assert_eq!(try_open(file, Access::ReadOnly).unwrap_err().to_string(), error.to_string());
    assert_eq!(error.kind(), OpenErrorKind::Damaged);
    assert!(bytes_at(&**file, 0, 5 << 20) == before, "a refused file was changed");
    error.to_string()
}

fn pages(changed: &[(usize, u8)]) -> Vec<u8> {
    let mut pages = vec![1; 256];
    for (page, value) in changed {
        pages[*page] = *value;
    }
    pages
}

#[test]
fn replay_restores_every_byte_of_logged_page() {
    let page: Vec<u8> = (0..4096_u32).map(|n| (n * 31 + n / 256).to_le_bytes()[0]).collect();
    let changes = vec![Change::Page(BLOCK + 8192, page.clone())];
    let file = dirty(&[(0, RawEntry { changes, ..entry(u64::MAX - 1, 0, &[], 0) }.bytes())]);
    assert_eq!(read(&*try_open(&file, Access::ReadOnly).unwrap(), 8192, 4096), page);
    assert_eq!(read(&*open(&file), 8192, 4096), page);
}

#[test]
fn replay_starts_at_tail() {
    // An entry with two pages takes three sectors.
    let at = |n: u8| u64::from(n) * 12_288;
    let laid: Vec<_> =
        (0..5).map(|n| (at(n), entry(10 + u64::from(n), at(2), &[n.into(), 9], 20 + n).bytes())).collect();
    assert_eq!(replayed(&dirty(&laid)), pages(&[(2, 22), (3, 23), (4, 24), (9, 24)]));
}

#[test]
fn replay_wraps_around_ring() {
    let first = RING_LEN - 3 * 4096;
    // The second entry wraps: its header is in the ring's last sector, and its page in the ring's first
    // sector.
    let laid = [
        (first, entry(7, first, &[0], 50).bytes()),
        (RING_LEN - 4096, entry(8, first, &[1], 51).bytes()),
        (4096, entry(9, first, &[2], 52).bytes()),
    ];
    assert_eq!(replayed(&dirty(&laid)), pages(&[(0, 50), (1, 51), (2, 52)]));
}

#[test]
fn replay_ignores_stale_entries_and_other_log_guids() {
    let other = |sequence, page| RawEntry { log: Uuid::from_u128(9), ..entry(sequence, 0, &[page], 99) };
    let laid = [
        (0, other(5, 0).bytes()),
        (8192, entry(6, 8192, &[1], 60).bytes()),
        (16_384, other(7, 2).bytes()),
        // Two stale entries with the right log GUID, but older, non-consecutive sequence numbers.
        (40_960, entry(3, 40_960, &[3], 99).bytes()),
        (49_152, entry(5, 49_152, &[4], 99).bytes()),
    ];
    assert_eq!(replayed(&dirty(&laid)), pages(&[(1, 60)]));
}

#[test]
fn replay_picks_entry_with_highest_sequence_number() {
    let old = (0, entry(100, 0, &[1], 61).bytes());
    let new = (81_920, entry(200, 81_920, &[2], 62).bytes());
    assert_eq!(replayed(&dirty(&[old, new])), pages(&[(2, 62)]));
    let new = (0, entry(200, 0, &[2], 62).bytes());
    let old = (81_920, entry(100, 81_920, &[1], 61).bytes());
    assert_eq!(replayed(&dirty(&[new, old])), pages(&[(2, 62)]));
}

#[test]
fn valid_entry_after_corrupt_entry_is_not_replayed() {
    // Entry 12 is corrupt, so entry 13 cannot be replayed: it needs an unbroken sequence from its tail, entry
    // 11.
    let laid = [
        (0, entry(11, 0, &[1], 71).bytes()),
        (8192, {
            let mut torn = entry(12, 0, &[2], 72).bytes();
            torn[5000] ^= 1;
            torn
        }),
        (16_384, entry(13, 0, &[3], 73).bytes()),
    ];
    assert_eq!(replayed(&dirty(&laid)), pages(&[(1, 71)]));
}

#[test]
fn replay_stops_at_sequence_number_gap() {
    let laid = [(0, entry(11, 0, &[1], 71).bytes()), (8192, entry(13, 0, &[3], 73).bytes())];
    assert_eq!(replayed(&dirty(&laid)), pages(&[(1, 71)]));
}

#[test]
fn replay_stops_at_torn_entry() {
    let newest = entry(12, 0, &[2], 72).bytes();
    for sector in 0..2 {
        let mut torn = newest.clone();
        torn[sector * 4096..(sector + 1) * 4096].fill(0);
        let laid = [(0, entry(11, 0, &[1], 71).bytes()), (8192, torn)];
        assert_eq!(replayed(&dirty(&laid)), pages(&[(1, 71)]));
    }
}

#[test]
fn replay_handles_empty_entries_zeroed_ranges_and_long_entries() {
    let nothing = entry(1, 0, &[], 0).bytes();
    assert_eq!(nothing.len(), 4096);
    assert_eq!(replayed(&dirty(&[(0, nothing.clone())])), pages(&[]));

    let zero = Change::Zero(BLOCK + 3 * 4096, 2 * 4096);
    let mixed = RawEntry {
        changes: vec![
            Change::Page(BLOCK + 4 * 4096, vec![80; 4096]),
            zero,
            Change::Page(BLOCK + 3 * 4096, vec![81; 4096]),
            Change::Zero(BLOCK, 0),
        ],
        ..entry(2, 4096, &[], 0)
    };
    let laid = [(0, nothing), (4096, mixed.bytes())];
    assert_eq!(replayed(&dirty(&laid)), pages(&[(3, 81), (4, 0)]));

    // Test both sides of the limit: 126 descriptors fit in the header's sector, and more need a second
    // sector.
    for count in [125, 126, 127, 200_u64] {
        let many: Vec<u64> = (0..count).collect();
        let file = dirty(&[(0, entry(1, 0, &many, 90).bytes())]);
        let count = usize::try_from(count).unwrap();
        assert_eq!(replayed(&file), pages(&(0..count).map(|n| (n, 90)).collect::<Vec<_>>()), "{count}");
    }
}

#[test]
fn log_is_not_replayed_if_header_has_no_log_guid() {
    let file = base();
    lay(&file, &[(0, entry(1, 0, &[1], 99).bytes())]);
    assert_eq!(replayed(&file), pages(&[]));
}

#[test]
fn log_with_no_valid_sequence_of_entries_is_refused() {
    assert!(refusal(&dirty(&[])).contains("no valid sequence"));
    let file = base();
    lay(&file, &[(0, entry(1, 0, &[1], 99).bytes())]);
    name_log(&file, Uuid::from_u128(1234));
    assert!(refusal(&file).contains("no valid sequence"));
    // Also refuse an entry whose tail field points at no entry, and an entry with sequence number 0.
    assert!(refusal(&dirty(&[(0, entry(1, 4096, &[1], 9).bytes())])).contains("no valid sequence"));
    assert!(refusal(&dirty(&[(0, entry(0, 0, &[1], 9).bytes())])).contains("no valid sequence"));
}

#[test]
fn truncated_file_is_refused() {
    let long = RawEntry { flushed: 5 * MIB + 1, ..entry(1, 0, &[1], 9) };
    assert!(refusal(&dirty(&[(0, long.bytes())])).contains("truncated"));
    let exact = RawEntry { flushed: 5 * MIB, ..entry(1, 0, &[1], 9) };
    assert_eq!(replayed(&dirty(&[(0, exact.bytes())])), pages(&[(1, 9)]));
}

#[test]
fn log_entry_that_writes_to_invalid_range_is_refused() {
    let page = |offset| Change::Page(offset, vec![9; 4096]);
    for (change, what) in [
        (page(0), "headers"),
        (page(64 << 10), "headers"),
        (page(MIB - 4096), "headers"),
        (page(MIB), "log"),
        (page(2 * MIB - 4096), "log"),
        (page(5 * MIB), "past the end"),
        (page(u64::MAX - 4095), "past the end"),
        (page(BLOCK + 512), "multiple"),
        (Change::Zero(0, 4096), "headers"),
        (Change::Zero(2 * MIB - 4096, 8192), "log"),
        (Change::Zero(4 * MIB, 1 << 40), "past the end"),
        (Change::Zero(4 * MIB, u64::MAX - 4095), "zeroes"),
        (Change::Zero(4 * MIB, 512), "zeroes"),
    ] {
        let text = format!("{change:?}").chars().take(40).collect::<String>();
        let bad = RawEntry { changes: vec![change], ..entry(2, 0, &[], 0) };
        let good = entry(1, 0, &[1], 9).bytes();
        let laid = [(0, good.clone()), (good.len() as u64, bad.bytes())];
        let error = refusal(&dirty(&laid));
        assert!(error.contains(what), "{text}: {error}");
    }
    let far = RawEntry { last: u64::MAX, ..entry(1, 0, &[], 0) };
    assert!(refusal(&dirty(&[(0, far.bytes())])).contains("asks for a file of"));
}

#[test]
fn entry_with_invalid_descriptor_or_data_sector_is_refused() {
    let spoil = |at: usize| {
        let mut bytes = entry(5, 0, &[1], 9).bytes();
        bytes[at] ^= 1;
        sum(&mut bytes);
        refusal(&dirty(&[(0, bytes)]))
    };
    assert!(spoil(64).contains("unknown signature"));
    assert!(spoil(64 + 24).contains("another entry"), "bad descriptor sequence not reported");
    assert!(spoil(4096).contains("another entry"), "bad data sector signature not reported");
    assert!(spoil(4096 + 4).contains("another entry"), "bad SequenceHigh not reported");
    assert!(spoil(8191).contains("another entry"), "bad SequenceLow not reported");
    // Build an entry with two data descriptors but only one data sector.
    let mut bytes = entry(5, 0, &[1, 2], 9).bytes();
    bytes.truncate(8192);
    bytes[8..12].copy_from_slice(&8192_u32.to_le_bytes());
    sum(&mut bytes);
    assert!(refusal(&dirty(&[(0, bytes)])).contains("no data sector"));
}

#[test]
fn replay_extends_file_to_logged_length() {
    // The logged BAT page puts block 1 at 5 MiB, where the file ends.
    let mut table = bytes_at(&*base(), 3 * MIB, 4096);
    table[8..16].copy_from_slice(&((5 * MIB) | 6).to_le_bytes());
    let grown =
        |last| RawEntry { changes: vec![Change::Page(3 * MIB, table.clone())], last, ..entry(1, 0, &[], 0) };
    let file = dirty(&[(0, grown(6 * MIB).bytes())]);
    let disk = try_open(&file, Access::ReadOnly).unwrap();
    assert_eq!(read(&*disk, 0, 1), [1]);
    assert_eq!(read(&*disk, MIB, 1 << 20), vec![0; 1 << 20]);
    drop(disk);
    let disk = open(&file);
    assert_eq!(file.len().unwrap(), 6 * MIB);
    write(&*disk, MIB, &[5; 512]);
    write(&*disk, 2 * MIB, &[6; 512]);
    disk.close().unwrap();
    assert_eq!(errors_and_leaks(&file), [""; 0]);
    assert_eq!(read(&*open(&file), MIB, 512), [5; 512]);
}

#[test]
fn replay_truncates_unreferenced_data_at_end_of_file() {
    let file = dirty(&[(0, entry(1, 0, &[1], 9).bytes())]);
    file.write_all_at(&[7; 4096], 9 * MIB).unwrap();
    let disk = open(&file);
    assert_eq!(file.len().unwrap(), 5 * MIB);
    // The truncated range reads as zero when the file grows again.
    write(&*disk, 5 * MIB, &[8; 512]);
    assert!(read(&*disk, 5 * MIB + 512, 8192).iter().all(|b| *b == 0));
    disk.close().unwrap();
    assert_eq!(errors_and_leaks(&file), [""; 0]);
}

#[test]
fn replay_can_be_retried_after_write_error() {
    let laid = [(0, entry(1, 0, &[1, 2, 3], 9).bytes())];
    for offset in [BLOCK + 4096, BLOCK + 8192, 64 << 10, 128 << 10] {
        let file = dirty(&laid);
        let probe = ProbeFile::new(&file);
        probe.set(Some(Fault::Write(offset, offset + 4096, io::ErrorKind::Other)));
        let failed = super::super::open(
            Arc::clone(&probe) as Arc<dyn BlockFile>,
            Access::ReadWrite,
            &env(),
            &Lineage::none(),
        );
        assert_eq!(failed.unwrap_err().kind(), OpenErrorKind::Io);
        assert_eq!(replayed(&file), pages(&[(1, 9), (2, 9), (3, 9)]));
    }
}

#[test]
fn unknown_log_version_is_refused_only_if_replay_is_needed() {
    let with_version = |log: Uuid| {
        let file = dirty(&[(0, entry(1, 0, &[1], 9).bytes())]);
        let mut headers = super::super::header::Headers::read(&*file).unwrap().unwrap();
        headers
            .update(&*file, |header| {
                header.log_version = 1;
                header.log = log;
            })
            .unwrap();
        file
    };
    assert_eq!(
        try_open(&with_version(LOG), Access::ReadOnly).unwrap_err().kind(),
        OpenErrorKind::Unsupported
    );
    let file = with_version(Uuid::nil());
    let disk = open(&file);
    write(&*disk, 0, &[3; 512]);
    disk.flush().unwrap();
    // The write above reset the log version to 0, so opening the file after a kill must succeed.
    assert_eq!(read(&*open(&killed(&file)), 0, 512), [3; 512]);
}

#[test]
fn log_with_too_many_overlapping_entries_is_refused() {
    let file = base();
    let mut header = entry(1, 0, &[], 0).bytes();
    header[8..12].copy_from_slice(&u32::try_from(RING_LEN).unwrap().to_le_bytes());
    for pos in (0..RING_LEN).step_by(4096) {
        file.write_all_at(&header, MIB + pos).unwrap();
    }
    name_log(&file, LOG);
    assert!(refusal(&file).contains("overlap too often"));
}

#[test]
fn repair_replays_log() {
    let file = dirty(&[(0, entry(1, 0, &[1], 9).bytes())]);
    let file_dyn: Arc<dyn BlockFile> = Arc::clone(&file) as _;
    let report = super::super::check(&file_dyn, true, &env()).unwrap();
    assert!(report.is_sound() && report.repaired == 1, "{report:?}");
    assert_eq!(check(&file).findings.len(), 0);
    assert_eq!(replayed(&file), pages(&[(1, 9)]));
    // In a clean file, a repair only truncates the unused tail.
    file.set_len(12 * MIB).unwrap();
    let report = super::super::check(&file_dyn, true, &env()).unwrap();
    assert!(report.is_sound() && report.repaired == 1 && report.leaks == 0, "{report:?}");
    assert_eq!(file.len().unwrap(), 5 * MIB);
}

#[test]
fn repair_succeeds_on_device_that_cannot_be_truncated() {
    let file = created(&options(4 * MIB, MIB));
    file.set_len(12 * MIB).unwrap();
    let probe = ProbeFile::new(&file);
    probe.set(Some(Fault::SetLen(io::ErrorKind::Unsupported)));
    let device: Arc<dyn BlockFile> = probe;
    let report = super::super::check(&device, true, &env()).unwrap();
    assert!(report.is_sound() && report.repaired == 0, "{report:?}");
}

#[test]
fn replaying_a_zeroed_range_allocates_no_space() {
    let zeros = RawEntry { changes: vec![Change::Zero(BLOCK, 8192)], ..entry(1, 0, &[], 0) };
    let probe = ProbeFile::new(&dirty(&[(0, zeros.bytes())]));
    probe.set(Some(Fault::Reserve(BLOCK, io::ErrorKind::StorageFull)));
    assert_eq!(read(&*probe.open(), 4096, 8192), [[0; 4096], [1; 4096]].concat());
}

#[test]
fn replay_works_on_block_device() {
    let file = dirty(&[(0, entry(1, 0, &[1], 9).bytes())]);
    file.write_all_at(&[7; 4096], 5 * MIB).unwrap();
    file.set_len(9 * MIB).unwrap();
    let probe = ProbeFile::new(&file);
    probe.set(Some(Fault::SetLen(io::ErrorKind::Unsupported)));
    let disk = probe.open();
    assert_eq!(read(&*disk, 4096, 1), [9]);
    // A newly allocated block must not expose the stale data that follows the last block on the device.
    write(&*disk, 3 * MIB + 8192, &[5; 512]);
    assert_eq!(read(&*disk, 3 * MIB, 8192 + 512), [vec![0; 8192], vec![5; 512]].concat());
    disk.close().unwrap();
    assert_eq!(check(&file).errors, 0);
}

#[test]
fn block_device_with_unaligned_size_reopens_after_process_kill() {
    let file = created(&options(4 * MIB, MIB));
    file.set_len(9 * MIB + 512).unwrap();
    let opened = |file: &Arc<MemoryFile>| {
        let device = ProbeFile::new(file);
        device.set(Some(Fault::SetLen(io::ErrorKind::Unsupported)));
        device.open()
    };
    let disk = opened(&file);
    write(&*disk, 0, &[7; 512]);
    disk.flush().unwrap();
    assert_eq!(read(&*opened(&killed(&file)), 0, 512), [7; 512]);
}
