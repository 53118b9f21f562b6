//! The largest disks must open quickly and in bounded memory.

use super::super::bat::Entry;
use super::super::disk::Vhdx;
use super::*;
use crate::image::table_cache::TableCache;

const SIZE: u64 = 64 << 40;
const CACHED: usize = 512;

fn opened(file: &Arc<MemoryFile>) -> Vhdx {
    let mut disk = Vhdx::open(file.clone(), Access::ReadWrite, &env(), &Lineage::none()).unwrap();
    disk.bat.cache = TableCache::separate(CACHED, 4096);
    disk
}

#[test]
fn maximum_size_disk_is_writable_at_start_middle_and_end() {
    for (block, sector) in [(1, 512), (1, 4096), (32, 512), (256, 4096)] {
        let block = block * MIB;
        let file = created(&CreateOptions { logical_sector: Some(sector), ..options(SIZE, block) });
        let disk = opened(&file);
        assert_eq!(disk.bat.resident(), 0, "opening the image cached BAT pages");
        let places = [0, 4 << 30, (4 << 30) - 4096, SIZE / 2 - 4096, SIZE - 4096];
        for (n, at) in (1..).zip(places) {
            write(&disk, at, &[n; 4096]);
        }
        disk.flush().unwrap();
        assert!(disk.bat.resident() <= places.len());
        let crashed = opened(&killed(&file));
        for disk in [&disk, &crashed] {
            for (n, at) in (1..).zip(places) {
                assert_eq!(read(disk, at, 4096), [n; 4096]);
            }
        }
        disk.close().unwrap();
        assert_eq!(errors_and_leaks(&file), [""; 0]);
        assert!(file.allocated() < 2 << 20, "{} bytes for five writes", file.allocated());
    }
}

/// Opening reads even a fully populated BAT at most once, or twice after a crash. The test measures the cost
/// in bytes read rather than in time.
#[test]
fn open_reads_bat_once_if_clean_and_twice_after_crash() {
    let file = created(&options(SIZE, 32 * MIB));
    let disk = opened(&file);
    let (table, entries) = (disk.bat.page_offset(0).unwrap(), disk.shape.entries());
    drop(disk);
    // Fill the BAT with "zero" entries, so that it has no holes.
    for at in (0..entries * 8).step_by(1 << 16) {
        let len = (entries * 8 - at).min(1 << 16) / 8;
        let zero = Entry::ZERO.0.to_le_bytes().repeat(usize::try_from(len).unwrap());
        file.write_all_at(&zero, table + at).unwrap();
    }
    let probe = ProbeFile::new(&file);
    let disk = probe.open();
    let read = probe.read();
    assert!(read < entries * 8 + 2 * MIB, "{read} bytes for a clean open");
    disk.write_at(&[IoSlice::new(&[7; 4096])], SIZE - 4096).unwrap();
    disk.flush().unwrap();
    drop(disk);
    let crashed = ProbeFile::new(&killed(&file));
    drop(crashed.open());
    let read = crashed.read();
    println!("{read} bytes, of which the table has {}", entries * 8);
    assert!(read < 2 * entries * 8 + 4 * MIB, "{read} bytes for an open after a crash");
}

#[test]
fn scattered_writes_keep_cache_bounded() {
    // 64 TiB of 1 MiB blocks needs 131072 pages of 512 entries. Write one block in each of 10000 pages.
    const STEP: u64 = 512 * MIB;
    let pages = 10_000;
    let file = created(&options(SIZE, MIB));
    let disk = opened(&file);
    for page in 0..pages {
        write(&disk, page * STEP, &page.to_le_bytes().repeat(64));
        // Without an early flush, 1024 changed pages would be pinned.
        assert!(disk.bat.resident() <= CACHED + CACHED / 4, "{}", disk.bat.resident());
    }
    disk.close().unwrap();
    let disk = opened(&file);
    for page in 0..pages {
        assert_eq!(read(&disk, page * STEP, 8), page.to_le_bytes());
    }
    assert!(disk.bat.resident() <= CACHED + CACHED / 16);
    assert_eq!(errors_and_leaks(&file), [""; 0]);
}
