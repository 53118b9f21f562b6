//! The backend of a disk, with each engine, format and cache mode.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use bytes::Bytes;
use parking_lot::Mutex;
use proptest::prelude::*;

use super::pool::Pool;
use super::*;
use crate::backend::file::{HostEnvironment, HostFile};
use crate::image::{Access, BlockFile, BlockStatus, CreateOptions, DiskError, Environment, Extent, Format};

const MIB: u64 = 1 << 20;
const SIZE: u64 = 8 * MIB;
const BLOCK: u64 = 2 * MIB;
const FORMATS: [Format; 3] = [Format::Raw, Format::Vhd, Format::Vhdx];

/// A host file that counts the blocking calls which reach it, and whose syncs wait for `gate`.
#[derive(Debug)]
struct Counted {
    file: HostFile,
    writes: AtomicUsize,
    syncs: AtomicUsize,
    gate: Mutex<()>,
    _directory: tempfile::TempDir,
}

impl BlockFile for Counted {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buf, offset)
    }
    fn write_all_vectored_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        self.writes.fetch_add(1, SeqCst);
        self.file.write_all_vectored_at(bufs, offset)
    }
    fn storage(&self) -> crate::image::Storage {
        self.file.storage()
    }
    fn has_extents(&self) -> bool {
        self.file.has_extents()
    }
    fn extent(&self, offset: u64, len: u64) -> Option<Extent> {
        self.file.extent(offset, len)
    }
    fn set_direct_io(&self, block: Option<u32>) -> io::Result<()> {
        self.file.set_direct_io(block)
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }
    fn sync_data(&self) -> io::Result<()> {
        self.syncs.fetch_add(1, SeqCst);
        drop(self.gate.lock());
        Ok(())
    }
    fn zero_range(&self, range: Range<u64>) -> io::Result<()> {
        self.file.zero_range(range)
    }
    fn punch_hole(&self, range: Range<u64>) -> io::Result<()> {
        self.file.punch_hole(range)
    }
    fn reserve(&self, range: Range<u64>) -> io::Result<()> {
        self.file.reserve(range)
    }
    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        self.file.next_data(offset)
    }
}

fn open_image(format: Format, file: &Arc<Counted>) -> Arc<dyn Disk> {
    let env: Arc<dyn Environment> = Arc::new(HostEnvironment);
    format.open(file.clone(), Access::ReadWrite, &env).unwrap()
}

fn new_image(format: Format) -> (Arc<Counted>, Arc<dyn Disk>) {
    let directory = tempfile::tempdir().unwrap();
    let file = HostFile::create_new(&directory.path().join("disk")).unwrap();
    let (writes, syncs, gate) = Default::default();
    let file = Arc::new(Counted { file, writes, syncs, gate, _directory: directory });
    let block_size = (format != Format::Raw).then_some(BLOCK);
    format
        .create(&*file, &CreateOptions { block_size, ..CreateOptions::dynamic(SIZE) }, &HostEnvironment)
        .unwrap();
    let disk = open_image(format, &file);
    (file, disk)
}

fn open(disk: &Arc<dyn Disk>, engine: IoEngine) -> Arc<dyn Backend> {
    super::open(disk, engine, Pool::new())
}

fn filled(byte: u8, len: usize) -> Vec<Bytes> {
    vec![vec![byte; len].into()]
}

fn index(offset: u64) -> usize {
    usize::try_from(offset).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn random_io_matches_in_memory_model(
        format in prop::sample::select(&FORMATS[..]),
        engine in prop::sample::select(&[IoEngine::Auto, IoEngine::Threads][..]),
        direct in any::<bool>(),
        steps in prop::collection::vec((0..8_u8, 0..SIZE / 512, 0..13_u32, 1..=255_u8), 1..60),
    ) {
        let (file, disk) = new_image(format);
        if let Err(error) = disk.set_direct_io(direct) {
            prop_assert_eq!(error.kind(), io::ErrorKind::Unsupported);
        }
        let (backend, mut model) = (open(&disk, engine), vec![0; index(SIZE)]);
        for (kind, sector, shift, byte) in steps {
            let len = (512 << shift).min(SIZE - sector * 512);
            // For a deallocation, use one whole image block, since partial blocks cannot be deallocated.
            let (offset, len) = if kind == 7 { (sector * 512 / BLOCK * BLOCK, BLOCK) } else { (sector * 512, len) };
            let part = &mut model[index(offset)..index(offset + len)];
            match kind {
                0..=2 => {
                    let data = [filled(byte, 100), filled(byte, part.len() - 100)].concat();
                    backend.write(offset, data, kind == 0).wait().unwrap();
                    part.fill(byte);
                }
                3 | 4 => prop_assert!(*backend.read(offset, part.len()).wait().unwrap() == *part),
                5 => {
                    let difference = part.iter().position(|found| *found != part[0]).map(|at| at as u64);
                    let swap = backend.compare_and_write(offset, filled(part[0], part.len()), filled(byte, part.len()), false);
                    prop_assert_eq!(swap.wait().unwrap(), difference);
                    if difference.is_none() {
                        part.fill(byte);
                    }
                }
                _ => {
                    backend.write_zeroes(offset, len, kind == 7).wait().unwrap();
                    part.fill(0);
                }
            }
        }
        disk.close().unwrap();
        file.set_direct_io(None).unwrap();
        let mut found = vec![1; index(SIZE)];
        open_image(format, &file).read_at(&mut found, 0).unwrap();
        prop_assert!(found == model);
    }
}

#[test]
fn flush_syncs_file_after_io_uring_write() {
    for (format, engine) in
        FORMATS.into_iter().flat_map(|format| [(format, IoEngine::Auto), (format, IoEngine::Threads)])
    {
        let (file, disk) = new_image(format);
        let backend = open(&disk, engine);
        let has_ring = engine == IoEngine::Auto && IoEngine::io_uring_error().is_none();
        assert_eq!(backend.engine(), if has_ring { "io_uring" } else { "threads" });
        let uses_ring = disk.set_direct_io(true).is_ok() && has_ring;
        backend.write(0, filled(1, 4096), true).wait().unwrap();
        let (writes, syncs) = (file.writes.load(SeqCst), file.syncs.load(SeqCst));
        backend.write(0, filled(2, 4096), false).wait().unwrap();
        assert_eq!(file.writes.load(SeqCst) - writes, usize::from(!uses_ring), "{format} {engine:?}");
        backend.flush().wait().unwrap();
        assert_eq!(file.syncs.load(SeqCst) - syncs, 1, "{format} {engine:?}");
    }
}

#[test]
fn waiting_flushes_share_next_sync() {
    let (file, disk) = new_image(Format::Raw);
    let (backend, before) = (open(&disk, IoEngine::Auto), file.syncs.load(SeqCst));
    let gate = file.gate.lock();
    let first = backend.flush();
    assert!((0..30_000).any(|_| {
        std::thread::sleep(std::time::Duration::from_millis(1));
        file.syncs.load(SeqCst) > before
    }));
    let later: Vec<_> = (0..20).map(|_| backend.flush()).collect();
    drop(gate);
    later.into_iter().chain([first]).for_each(|flush| flush.wait().unwrap());
    assert_eq!(file.syncs.load(SeqCst) - before, 2);
}

#[test]
fn dropped_requests_still_complete() {
    for engine in [IoEngine::Auto, IoEngine::Threads] {
        let (_file, disk) = new_image(Format::Raw);
        let backend = open(&disk, engine);
        // More requests than the ring holds at once.
        (0..SIZE)
            .step_by(16 << 10)
            .for_each(|offset| drop(backend.write(offset, filled(7, 16 << 10), false)));
        drop(backend);
        assert!((0..30_000).any(|_| {
            std::thread::sleep(std::time::Duration::from_millis(1));
            Arc::strong_count(&disk) == 1
        }));
        let mut found = vec![0; index(SIZE)];
        disk.read_at(&mut found, 0).unwrap();
        assert!(found.iter().all(|byte| *byte == 7), "{engine:?}");
    }
}

#[test]
fn read_from_a_truncated_image_fails() {
    let (file, disk) = new_image(Format::Raw);
    file.set_len(1024).unwrap();
    let read = open(&disk, IoEngine::Auto).read(0, 4096).wait();
    assert!(matches!(read, Err(BackendError::Storage(DiskError::Read(_)))), "{read:?}");
}

#[test]
fn image_block_is_not_deallocated_while_io_is_using_it() {
    for (format, in_use) in
        [(Format::Vhd, true), (Format::Vhd, false), (Format::Vhdx, true), (Format::Vhdx, false)]
    {
        let (_file, disk) = new_image(format);
        disk.write_at(&[IoSlice::new(&[1; 4096])], 0).unwrap();
        let extent = in_use.then_some(disk.map(0, 4096, Access::ReadWrite).unwrap());
        disk.write_zeroes(0, BLOCK, true).unwrap();
        assert_eq!(
            disk.block_status(0, 4096).unwrap().0 == BlockStatus::Mapped,
            extent.is_some(),
            "{format}"
        );
    }
}

/// Opening a backend for the adapter must also return the original backend.
#[test]
fn disk_adapter_forwards_io_to_its_backend() {
    let backend = open(&new_image(Format::Vhdx).1, IoEngine::Auto);
    let disk = into_disk(backend.clone());
    disk.write_at(&[IoSlice::new(&[3; 512]), IoSlice::new(&[4; 512])], 512).unwrap();
    let mut found = [9; 1536];
    disk.read_at(&mut found, 0).unwrap();
    assert_eq!(found[..], [[0; 512], [3; 512], [4; 512]].concat());
    assert!(Arc::ptr_eq(&open(&disk, IoEngine::Threads), &backend));
}

#[test]
fn direct_io_handles_unaligned_metadata() {
    let (file, _) = new_image(Format::Raw);
    file.set_len(1000).unwrap();
    if let Err(error) = file.set_direct_io(Some(4096)) {
        return assert_eq!(error.kind(), io::ErrorKind::Unsupported);
    }
    let mut model = vec![0; 1000];
    for (offset, len, byte) in [(3, 4, 1), (500, 30, 2), (990, 10, 3), (995, 4200, 4), (6000, 1, 5)] {
        file.write_all_at(&vec![byte; len], offset as u64).unwrap();
        model.resize(model.len().max(offset + len), 0);
        model[offset..offset + len].fill(byte);
        let mut found = vec![9; model.len() - 1];
        file.read_exact_at(&mut found, 1).unwrap();
        assert!(found == model[1..] && file.len().unwrap() == model.len() as u64, "{offset}");
    }
    assert_eq!(file.read_exact_at(&mut [0; 2], 6000).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
}
