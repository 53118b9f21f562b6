//! A process is killed after each single change to the image or its sidecar, and so is the one that recovers.

use std::io::IoSlice;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use uuid::Uuid;

use super::*;
use crate::image::{
    ChildOptions, CreateOptions, Disk, DiskError, FileKey, Lineage, MemoryFile, ParentFile, ParentFiles,
    ParentRecord, ParentSource, Severity, vhd,
};

const BLOCK: u64 = 512 << 10;
const SIZE: u64 = 4 * BLOCK;
const PARENT_BYTE: u8 = 0xbb;

/// An environment with this boot id.
#[derive(Debug)]
struct Boot(u128);

impl Environment for Boot {
    fn random_guid(&self) -> io::Result<Uuid> {
        static COUNT: AtomicU64 = AtomicU64::new(1);
        Ok(Uuid::from_u64_pair(COUNT.fetch_add(1, Ordering::Relaxed) << 32, 1))
    }
    fn boot_id(&self) -> Uuid {
        Uuid::from_u128(self.0)
    }
    fn unix_time(&self) -> u64 {
        1_800_000_000
    }
}

/// An image with a sidecar, in a process that dies after a number of changes to either.
#[derive(Clone, Debug)]
struct Process {
    file: Arc<MemoryFile>,
    sidecar: Arc<Mutex<Option<Arc<MemoryFile>>>>,
    changes_left: Arc<AtomicU64>,
    may_create_sidecar: bool,
}

impl Process {
    fn new(file: &MemoryFile, sidecar: Option<&MemoryFile>, changes: u64) -> Self {
        Self {
            file: Arc::new(file.clone()),
            sidecar: Arc::new(Mutex::new(sidecar.cloned().map(Arc::new))),
            changes_left: Arc::new(AtomicU64::new(changes)),
            may_create_sidecar: true,
        }
    }

    /// The next process, which finds both files as they are now.
    fn next(&self, changes: u64) -> Self {
        Self::new(&self.file, self.sidecar().as_deref(), changes)
    }

    fn sidecar(&self) -> Option<Arc<MemoryFile>> {
        self.sidecar.lock().unwrap().clone()
    }

    fn change(&self) -> io::Result<()> {
        let counted =
            self.changes_left.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |n| n.checked_sub(1));
        counted.map(drop).map_err(|_| io::Error::other("killed"))
    }

    fn open(&self, lineage: &Lineage, boot: u128) -> Result<Arc<dyn Disk>, OpenError> {
        vhd::open(Arc::new(self.clone()), Access::ReadWrite, &(Arc::new(Boot(boot)) as _), lineage)
    }

    /// Opens the disk, reads the first byte of each sector, closes it and checks the image.
    fn content(&self, lineage: &Lineage, boot: u128) -> Vec<u8> {
        let disk = self.open(lineage, boot).unwrap();
        let mut bytes = vec![0; usize::try_from(SIZE).unwrap()];
        disk.read_at(&mut bytes, 0).unwrap();
        disk.close().unwrap();
        assert!(self.sidecar().is_none());
        let report = vhd::check(&(self.file.clone() as _), false, &(Arc::new(Boot(boot)) as _)).unwrap();
        assert!(report.findings.iter().all(|finding| finding.severity != Severity::Error), "{report:?}");
        bytes.into_iter().step_by(512).collect()
    }
}

impl BlockFile for Process {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buf, offset)
    }
    fn write_all_vectored_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        self.change().and_then(|()| self.file.write_all_vectored_at(bufs, offset))
    }
    fn companion(&self, create: bool) -> io::Result<Option<Arc<dyn BlockFile>>> {
        if create && self.sidecar().is_none() {
            if !self.may_create_sidecar {
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            self.change()?;
            *self.sidecar.lock().unwrap() = Some(Arc::default());
        }
        Ok(self.sidecar().map(|file| Arc::new(Self { file, ..self.clone() }) as _))
    }
    fn drop_companion(&self) {
        if self.change().is_ok() {
            *self.sidecar.lock().unwrap() = None;
        }
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.change().and_then(|()| self.file.set_len(len))
    }
    fn sync_data(&self) -> io::Result<()> {
        self.change()
    }
    fn zero_range(&self, range: Range<u64>) -> io::Result<()> {
        self.change().and_then(|()| self.file.zero_range(range))
    }
    fn punch_hole(&self, range: Range<u64>) -> io::Result<()> {
        self.zero_range(range)
    }
    fn reserve(&self, _range: Range<u64>) -> io::Result<()> {
        Ok(())
    }
    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        self.file.next_data(offset)
    }
}

#[derive(Clone, Debug)]
struct Parent(Arc<MemoryFile>);

impl ParentSource for Parent {
    fn child(&self) -> Option<FileKey> {
        None
    }
    fn find<'a>(&'a self, _name: &str, _below: &'a [FileKey]) -> ParentFiles<'a> {
        let (file, key) = (self.0.clone() as _, FileKey { device: 1, inode: 1 });
        let parents = Arc::new(self.clone());
        Box::new(std::iter::once(Ok(ParentFile { file, key, label: "parent".to_owned(), parents })))
    }
}

fn dynamic() -> (MemoryFile, Lineage) {
    let file = MemoryFile::default();
    let options = CreateOptions { block_size: Some(BLOCK), ..CreateOptions::dynamic(SIZE) };
    vhd::create(&file, &options, &Boot(1)).unwrap();
    (file, Lineage::none())
}

/// A child whose parent has data in its first block.
fn differencing() -> (MemoryFile, Lineage) {
    let parent = Process::new(&dynamic().0, None, u64::MAX);
    let disk = parent.open(&Lineage::none(), 1).unwrap();
    Step::Write(0..1024, PARENT_BYTE).run(&*disk).unwrap();
    disk.close().unwrap();
    let id = vhd::identity(&(parent.file.clone() as _)).unwrap();
    let options = ChildOptions {
        parent: ParentRecord { id, relative: "parent".into(), absolute: "/parent".into(), modified: 0 },
        size: SIZE,
        block_size: Some(BLOCK),
        logical_sector: 512,
        physical_sector: 512,
    };
    let file = MemoryFile::default();
    vhd::create_child(&file, &options, &Boot(1)).unwrap();
    (file, Lineage::new(Arc::new(Parent(parent.file))))
}

enum Step {
    /// Fills sectors with a byte; zero unmaps them.
    Write(Range<usize>, u8),
    Flush,
}

impl Step {
    fn run(&self, disk: &dyn Disk) -> Result<(), DiskError> {
        let bytes = |sectors: usize| u64::try_from(sectors).unwrap() * 512;
        match self {
            Self::Write(sectors, 0) => disk.write_zeroes(bytes(sectors.start), bytes(sectors.len()), true),
            Self::Write(sectors, byte) => {
                disk.write_at(&[IoSlice::new(&vec![*byte; sectors.len() * 512])], bytes(sectors.start))
            }
            Self::Flush => disk.flush(),
        }
    }

    fn applied_to(&self, content: &[u8]) -> Vec<u8> {
        let mut content = content.to_vec();
        if let Self::Write(sectors, byte) = self {
            content[sectors.clone()].fill(*byte);
        }
        content
    }
}

/// New blocks, new sectors in old blocks, freed blocks and reused places, over several generations.
const STEPS: [Step; 14] = [
    Step::Write(3..5, 1),
    Step::Write(1030..1031, 2),
    Step::Write(9..10, 3),
    Step::Flush,
    Step::Write(20..24, 0),
    Step::Write(1024..2048, 0),
    Step::Write(1040..1041, 4),
    Step::Flush,
    Step::Write(2050..2051, 5),
    Step::Write(2048..3072, 0),
    Step::Flush,
    Step::Write(3072..4096, 6),
    Step::Write(2060..2061, 7),
    Step::Write(30..31, 8),
];

/// Runs the steps until the process dies. Gives the content before and after the step that was cut short, and whether one was.
fn run_steps(process: &Process, lineage: &Lineage) -> (Vec<u8>, Vec<u8>, bool) {
    let mut content = process.next(u64::MAX).content(lineage, 1);
    let Ok(disk) = process.open(lineage, 1) else { return (content.clone(), content, true) };
    for step in &STEPS {
        let after = step.applied_to(&content);
        if step.run(&*disk).is_err() {
            return (content, after, true);
        }
        content = after;
    }
    (content.clone(), content, false)
}

#[test]
fn acknowledged_writes_survive_a_kill_at_any_point() {
    for (file, lineage) in [dynamic(), differencing()] {
        let survivor = (0..500).find(|changes| {
            let first = Process::new(&file, None, *changes);
            let (before, after, killed) = run_steps(&first, &lineage);
            let found = first.next(u64::MAX).content(&lineage, 1);
            assert!(found == before || found == after, "killed after {changes} changes");
            !killed
        });
        assert!(survivor.is_some_and(|changes| changes > 30), "{survivor:?}");
    }
}

#[test]
fn a_kill_during_recovery_loses_nothing() {
    for (file, lineage) in [dynamic(), differencing()] {
        let first = Process::new(&file, None, u64::MAX);
        let (expected, ..) = run_steps(&first, &lineage);
        let survivor = (0..100).find(|changes| {
            let second = first.next(*changes);
            let opened = second.open(&lineage, 1).is_ok();
            assert!(second.next(u64::MAX).content(&lineage, 1) == expected, "after {changes} changes");
            opened
        });
        assert!(survivor.is_some_and(|changes| changes > 4), "{survivor:?}");
    }
}

#[test]
fn the_journal_is_ignored_after_a_reboot() {
    let (file, lineage) = differencing();
    let first = Process::new(&file, None, u64::MAX);
    let (acknowledged, ..) = run_steps(&first, &lineage);
    let flushed = Process::new(&first.file, None, u64::MAX).content(&lineage, 1);
    assert!(flushed != acknowledged);
    assert!(first.next(u64::MAX).content(&lineage, 2) == flushed);
}

#[test]
fn the_journal_is_ignored_when_the_image_was_changed_or_replaced() {
    let (file, lineage) = differencing();
    let first = Process::new(&file, None, u64::MAX);
    run_steps(&first, &lineage);
    // A program that does not know the sidecar gives the unflushed places to other blocks.
    let other = Process::new(&first.file, None, u64::MAX);
    let disk = other.open(&lineage, 0).unwrap();
    for sector in [2100, 3100] {
        Step::Write(sector..sector + 1, 9).run(&*disk).unwrap();
    }
    disk.close().unwrap();
    for image in [&*other.file, &file] {
        let expected = Process::new(image, None, u64::MAX).content(&lineage, 1);
        assert!(Process::new(image, first.sidecar().as_deref(), u64::MAX).content(&lineage, 1) == expected);
    }
}

#[test]
fn without_a_sidecar_allocating_writes_are_flushed() {
    let (file, lineage) = differencing();
    let first = Process { may_create_sidecar: false, ..Process::new(&file, None, u64::MAX) };
    let (acknowledged, ..) = run_steps(&first, &lineage);
    assert!(first.next(u64::MAX).content(&lineage, 1) == acknowledged);
}

#[test]
fn changes_during_a_flush_stay_in_the_journal() {
    let process = Process::new(&dynamic().0, None, u64::MAX);
    let (footer, env) = (find_footer(&process).unwrap().footer, Arc::new(Boot(1)) as Arc<dyn Environment>);
    let mut journal = journal::Journal::new(Arc::new(process.clone()), &footer, &[UNALLOCATED; 4], &env);
    let live = || Owner::new(&footer, &*env).read(&*process.sidecar().unwrap()).unwrap().unwrap();
    let change = |block| Change { block, old: UNALLOCATED, new: 100 + block, sectors: 0..1 };
    journal.record(&change(0));
    journal.begin_flush();
    journal.record(&change(1));
    // That flush failed; the next one succeeds.
    journal.begin_flush();
    journal.record(&change(2));
    assert_eq!(live(), (0, [0, 1, 2].map(change).to_vec()));
    assert!(journal.end_flush().is_none());
    assert_eq!(live(), (journal::table_checksum(&[100]), [1, 2].map(change).to_vec()));
    journal.record(&Change { block: 0, old: 100, new: UNALLOCATED, sectors: 0..0 });
    journal.begin_flush();
    assert!(journal.end_flush().is_some(), "a freed place is reused only after the sidecar is synced");
    assert_eq!(live().1, []);
}

#[test]
fn a_journal_of_a_later_version_is_refused_and_kept() {
    let (file, lineage) = dynamic();
    let first = Process::new(&file, None, u64::MAX);
    run_steps(&first, &lineage);
    first.sidecar().unwrap().write_all_at(&2_u32.to_be_bytes(), 8).unwrap();
    let second = first.next(u64::MAX);
    let error = second.open(&lineage, 1).unwrap_err().to_string();
    assert!(error.contains("version 2") && second.sidecar().is_some(), "{error}");
}
