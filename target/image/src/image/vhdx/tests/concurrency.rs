//! Concurrent access to the same blocks.

use std::sync::Barrier;
use std::sync::atomic::AtomicBool;
use std::thread;

use super::gate_file::{GateFile, Kind, give_other_thread_time};
use super::*;

/// A 4 KiB pattern that identifies its block and round.
fn stamp(block: u64, round: u64) -> Vec<u8> {
    [(block + 1).to_le_bytes(), round.to_le_bytes()].concat().repeat(256)
}

#[test]
fn concurrent_writers_allocate_block_once() {
    const BLOCKS: u64 = 200;
    const THREADS: u64 = 4;
    let file = created(&options(BLOCKS * MIB, MIB));
    let disk = open(&file);
    let barrier = Barrier::new(4);
    thread::scope(|scope| {
        for n in 0..THREADS {
            let (disk, barrier) = (&disk, &barrier);
            scope.spawn(move || {
                for block in 0..BLOCKS {
                    barrier.wait();
                    write(&**disk, block * MIB + n * 4096, &stamp(block, n));
                }
            });
        }
    });
    for (block, n) in (0..BLOCKS).flat_map(|block| (0..THREADS).map(move |n| (block, n))) {
        assert_eq!(read(&*disk, block * MIB + n * 4096, 4096), stamp(block, n));
    }
    disk.close().unwrap();
    assert_eq!(file.len().unwrap(), (4 + BLOCKS) * MIB, "expected one allocation per block");
    assert_eq!(errors_and_leaks(&file), [""; 0]);
}

#[test]
fn reads_never_see_another_blocks_data_when_space_is_reused() {
    const BLOCKS: u64 = 12;
    let file = created(&options(BLOCKS * MIB, MIB));
    let disk = open(&file);
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        for reader in 0..2 {
            let (disk, stop) = (&disk, &stop);
            scope.spawn(move || {
                let mut n = reader;
                while !stop.load(Ordering::Relaxed) {
                    n = (n + 5) % BLOCKS;
                    let mut seen = vec![9; 4096];
                    if n.is_multiple_of(2) || !disk.read_cached_at(&mut seen, n * MIB).unwrap() {
                        disk.read_at(&mut seen, n * MIB).unwrap();
                    }
                    let owner = u64::from_le_bytes(seen[..8].try_into().unwrap());
                    assert!(owner == 0 || owner == n + 1, "block {n} shows bytes of block {}", owner - 1);
                }
            });
        }
        let writers: Vec<_> = (0..2)
            .map(|writer| {
                let disk = &disk;
                scope.spawn(move || {
                    for round in 0..1500 {
                        let block = (round * 7 + writer * 6) % BLOCKS;
                        match round % 4 {
                            0 | 1 => write(&**disk, block * MIB, &stamp(block, round)),
                            2 => disk.write_zeroes(block * MIB, MIB, true).unwrap(),
                            _ => disk.flush().unwrap(),
                        }
                    }
                })
            })
            .collect();
        for writer in writers {
            writer.join().unwrap();
        }
        stop.store(true, Ordering::Relaxed);
    });
    disk.close().unwrap();
    assert!(check(&file).is_sound());
    assert!(file.len().unwrap() < 200 * MIB, "freed space was not reused");
}

#[test]
fn concurrently_flushed_writes_survive_process_kill() {
    let file = created(&options(256 * MIB, MIB));
    let probe = ProbeFile::new(&file);
    let disk = probe.open();
    thread::scope(|scope| {
        for n in 0..4 {
            let (disk, file) = (&disk, &file);
            scope.spawn(move || {
                for round in 0..12 {
                    let block = n * 64 + round;
                    write(&**disk, block * MIB, &stamp(block, round));
                    disk.flush().unwrap();
                    // A kill at this point must not lose the write.
                    let crashed = open(&killed(file));
                    assert_eq!(read(&*crashed, block * MIB, 4096), stamp(block, round));
                }
            });
        }
    });
    assert!(probe.syncs() <= 3 + 48);
    disk.close().unwrap();
    assert_eq!(errors_and_leaks(&file), [""; 0]);
}

#[test]
fn acknowledged_writes_survive_concurrent_close() {
    for _ in 0..20 {
        let file = created(&options(64 * MIB, MIB));
        let disk = open(&file);
        let written = Mutex::new(Vec::new());
        thread::scope(|scope| {
            for n in 0..3 {
                let (disk, written) = (&disk, &written);
                scope.spawn(move || {
                    for block in (n..64).step_by(3) {
                        let bytes = stamp(block, 0);
                        if disk.write_at(&[IoSlice::new(&bytes)], block * MIB).is_err() {
                            break;
                        }
                        written.lock().unwrap().push(block);
                    }
                });
            }
            scope.spawn(|| {
                thread::yield_now();
                disk.close().unwrap();
            });
        });
        let report = check(&file);
        assert!(report.is_sound() && report.findings.is_empty(), "{report:?}");
        let disk = open(&file);
        for block in written.into_inner().unwrap() {
            assert_eq!(read(&*disk, block * MIB, 4096), stamp(block, 0));
        }
    }
}

/// Offset of the first block of a new file with 1 MiB blocks.
const FIRST: u64 = 4 * MIB;

#[test]
fn racing_first_writes_to_a_block_allocate_it_only_once() {
    let file = created(&options(64 * MIB, MIB));
    let gate = GateFile::new(&file);
    let disk = gate.open();
    // Stall the read of the BAT page, so that both writers find the block unallocated.
    gate.hold(Kind::Read, 3 * MIB..4 * MIB);
    thread::scope(|scope| {
        for n in 0..2 {
            let disk = &disk;
            scope.spawn(move || write(&**disk, n * 4096, &stamp(0, n)));
        }
        gate.until_held();
        give_other_thread_time();
        gate.release();
    });
    for n in 0..2 {
        assert_eq!(read(&*disk, n * 4096, 4096), stamp(0, n));
    }
    disk.close().unwrap();
    assert_eq!(errors_and_leaks(&file), [""; 0]);
}

#[test]
fn unmapped_block_is_not_reallocated_while_its_io_is_in_flight() {
    for kind in [Kind::Read, Kind::Write] {
        let file = created(&options(64 * MIB, MIB));
        let gate = GateFile::new(&file);
        let disk = gate.open();
        write(&*disk, 0, &stamp(0, 1));
        disk.flush().unwrap();
        gate.hold(kind, FIRST..FIRST + 4096);
        thread::scope(|scope| {
            let slow = scope.spawn(|| match kind {
                Kind::Read => assert_eq!(read(&*disk, 0, 4096), stamp(0, 1), "bytes of another block"),
                Kind::Write => write(&*disk, 0, &stamp(0, 2)),
            });
            gate.until_held();
            scope.spawn(|| {
                disk.write_zeroes(0, MIB, true).unwrap();
                disk.flush().unwrap();
                write(&*disk, MIB, &stamp(1, 1));
                disk.flush().unwrap();
                // If block 0 were freed while its I/O is in flight, this write would reuse its file space.
                write(&*disk, 2 * MIB, &stamp(2, 1));
            });
            give_other_thread_time();
            gate.release();
            slow.join().unwrap();
        });
        assert_eq!(read(&*disk, 0, 4096), [0; 4096]);
        assert_eq!(read(&*disk, 2 * MIB, 4096), stamp(2, 1));
    }
}

#[test]
fn close_waits_for_writes_in_flight() {
    let file = created(&options(64 * MIB, MIB));
    let gate = GateFile::new(&file);
    let disk = gate.open();
    write(&*disk, 0, &stamp(0, 1));
    gate.hold(Kind::Write, FIRST + MIB..FIRST + 2 * MIB);
    thread::scope(|scope| {
        let slow = scope.spawn(|| disk.write_at(&[IoSlice::new(&stamp(1, 1))], MIB));
        gate.until_held();
        let close = scope.spawn(|| disk.close());
        give_other_thread_time();
        gate.release();
        slow.join().unwrap().unwrap();
        close.join().unwrap().unwrap();
    });
    assert_eq!(read(&*open(&file), MIB, 4096), stamp(1, 1));
    assert_eq!(errors_and_leaks(&file), [""; 0]);
}
