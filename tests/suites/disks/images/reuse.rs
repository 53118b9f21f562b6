//! Negative controls for the safeguards that keep reused file space (a slot) from exposing another block's
//! data.

use std::io::{self, IoSlice};
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use lunkeep_target::image::{Access, BlockFile, CreateOptions, Format, MemoryFile};
use lunkeep_tests::crash::{content, stamp};
use lunkeep_tests::crash_file::{CrashFile, Syncs};
use lunkeep_tests::random::Random;
use lunkeep_tests::test_environment::TestEnvironment;

use super::operations::image;

const FORMATS: [(Format, u64); 2] = [(Format::Vhd, 4096), (Format::Vhdx, 1 << 20)];

fn options(unit: u64) -> CreateOptions {
    CreateOptions { block_size: Some(unit), ..CreateOptions::dynamic(3 * unit) }
}

/// Frees an image block and reuses its file space for another block. Returns the number of power cuts after
/// which one block shows the other's data, and the number of power cuts after which the image opens.
fn count_exposures(format: Format, unit: u64, syncs: Syncs) -> (usize, usize) {
    let env = TestEnvironment::shared();
    let file = Arc::new(CrashFile::new(&image(format, &options(unit), &[]), syncs));
    let disk = format.open(Arc::clone(&file) as _, Access::ReadWrite, &env).unwrap();
    let write = |block: u64| disk.write_at(&[IoSlice::new(&stamp(block, 1, 512))], block * 512).unwrap();
    write(2);
    write(unit / 512);
    disk.flush().unwrap();
    let len = file.len().unwrap();
    disk.write_zeroes(0, unit, true).unwrap();
    disk.flush().unwrap();
    if format == Format::Vhdx {
        // Force one more sync, which VHDX requires before it reuses hole-punched file space.
        write(unit / 512);
        disk.flush().unwrap();
    }
    write(2 * unit / 512 + 2);
    disk.flush().unwrap();
    assert_eq!(file.len().unwrap(), len, "{format}: the freed space was not reused");
    let (mut found, mut opened) = (0, 0);
    let flow = file.crash_images(60, &mut Random::new(1), |image| -> ControlFlow<()> {
        let Ok(disk) = format.open(Arc::new(image.file), Access::ReadOnly, &env) else {
            return ControlFlow::Continue(());
        };
        let seen = content(&*disk).unwrap_or_default();
        let is_foreign =
            |(block, bytes): (u64, &[u8])| bytes.starts_with(b"blk=") && bytes[..12] != stamp(block, 1, 12);
        opened += 1;
        found += usize::from((0..).zip(seen.chunks(512)).any(is_foreign));
        ControlFlow::Continue(())
    });
    assert!(flow.is_continue());
    (found, opened)
}

/// A sync must come between freeing a block's file space and reusing it for another block. Otherwise, after a
/// power cut, one block's table entry may point at the other block's data.
#[test]
fn negative_control_slot_reuse_without_sync_exposes_data() {
    for (format, unit) in FORMATS {
        let honest = count_exposures(format, unit, Syncs::Honest);
        assert!(honest.0 == 0 && honest.1 > 20, "{format}: {honest:?}");
        let none = count_exposures(format, unit, Syncs::None);
        let without =
            |remainder| count_exposures(format, unit, Syncs::AllBut { divisor: 1000, remainder }).0 > 0;
        let needed: Vec<u64> = (3..7).filter(|number| without(*number)).collect();
        println!("{format}: required syncs {needed:?}, {honest:?}, {none:?}");
        assert!(!needed.is_empty(), "{format}: no skipped sync exposed data");
    }
}

/// A file that, if `ignore_zeroing` is set, ignores requests to zero a range or punch a hole.
#[derive(Debug)]
struct IgnoresZeroing {
    file: MemoryFile,
    ignore_zeroing: bool,
}

impl BlockFile for IgnoresZeroing {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buf, offset)
    }

    fn write_all_vectored_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        self.file.write_all_vectored_at(bufs, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn zero_range(&self, range: Range<u64>) -> io::Result<()> {
        if self.ignore_zeroing { Ok(()) } else { self.file.zero_range(range) }
    }

    fn punch_hole(&self, range: Range<u64>) -> io::Result<()> {
        if self.ignore_zeroing { Ok(()) } else { self.file.punch_hole(range) }
    }

    fn reserve(&self, range: Range<u64>) -> io::Result<()> {
        self.file.reserve(range)
    }

    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        self.file.next_data(offset)
    }
}

/// Frees an image block and allocates another. Returns the new block's unwritten bytes, and whether the freed
/// space was reused.
fn reallocate_block(format: Format, unit: u64, ignore_zeroing: bool) -> (Vec<u8>, bool) {
    let env = TestEnvironment::shared();
    let file: Arc<dyn BlockFile> =
        Arc::new(IgnoresZeroing { file: image(format, &options(unit), &[]), ignore_zeroing });
    let disk = format.open(Arc::clone(&file), Access::ReadWrite, &env).unwrap();
    disk.write_at(&[IoSlice::new(&stamp(7, 7, 4096))], 0).unwrap();
    disk.write_at(&[IoSlice::new(&[1; 512])], unit).unwrap();
    disk.flush().unwrap();
    let len = file.len().unwrap();
    disk.write_zeroes(0, unit, true).unwrap();
    disk.flush().unwrap();
    if format == Format::Vhdx {
        // Force one more sync, which VHDX requires before it reuses hole-punched file space.
        disk.write_at(&[IoSlice::new(&[1; 512])], unit).unwrap();
        disk.flush().unwrap();
    }
    disk.write_at(&[IoSlice::new(&[1; 512])], 2 * unit).unwrap();
    disk.flush().unwrap();
    let mut rest = vec![1; 4096 - 512];
    disk.read_at(&mut rest, 2 * unit + 512).unwrap();
    (rest, file.len().unwrap() == len)
}

#[test]
fn negative_control_slot_reuse_without_zeroing_exposes_data() {
    for (format, unit) in FORMATS {
        let (zeroed, again) = reallocate_block(format, unit, false);
        assert!(again && zeroed.iter().all(|byte| *byte == 0), "{format}: {again}");
        let (kept, again) = reallocate_block(format, unit, true);
        assert!(
            again && kept == stamp(7, 7, 4096)[512..],
            "{format}: skipping the zeroing exposed no stale data"
        );
    }
}
