//! Kills a simulated process after each write to the image or its sidecar, including during recovery.

use std::io::IoSlice;
use std::sync::atomic::{AtomicU64, Ordering};

use uuid::Uuid;

use parking_lot::Mutex;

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

/// An image and its sidecar in a simulated process, which is killed after a set number of changes to the two
/// files.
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

    /// Simulates a restart, with copies of both files in their current state.
    fn next(&self, changes: u64) -> Self {
        Self::new(&self.file, self.sidecar().as_deref(), changes)
    }

    fn sidecar(&self) -> Option<Arc<MemoryFile>> {
        self.sidecar.lock().clone()
    }

    fn change(&self) -> io::Result<()> {
        let counted = self.changes_left.try_update(Ordering::SeqCst, Ordering::SeqCst, |n| n.checked_sub(1));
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
            *self.sidecar.lock() = Some(Arc::default());
        }
        Ok(self.sidecar().map(|file| Arc::new(Self { file, ..self.clone() }) as _))
    }
    fn drop_companion(&self) {
        if self.change().is_ok() {
            *self.sidecar.lock() = None;
        }
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.change().and_then(|()| self.file.set_len(len))
    }
    fn sync_data(&self) -> io::Result<()> {
        self.change()
    }
    fn zero_range(&self, range: Range<u64>) -> io::Result<()> {
        // Zeroing allocates space, as on a real file system.
        self.write_all_at(&vec![0; usize::try_from(range.end - range.start).unwrap()], range.start)
    }
    fn punch_hole(&self, range: Range<u64>) -> io::Result<()> {
        self.change().and_then(|()| self.file.punch_hole(range))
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
    /// Fills the sectors with the given byte, or unmaps them if the byte is 0.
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

/// A workload that allocates blocks, writes new sectors in existing blocks, frees blocks and reuses their
/// file space, across several flushes.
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

/// Runs the steps until the process dies. Returns the content before and after the interrupted step, and
/// whether any step was interrupted.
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
fn acknowledged_writes_survive_kill_at_any_point() {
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
fn kill_during_recovery_loses_nothing() {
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
fn journal_is_ignored_after_reboot() {
    let (file, lineage) = differencing();
    let first = Process::new(&file, None, u64::MAX);
    let (acknowledged, ..) = run_steps(&first, &lineage);
    let flushed = Process::new(&first.file, None, u64::MAX).content(&lineage, 1);
    assert!(flushed != acknowledged);
    assert!(first.next(u64::MAX).content(&lineage, 2) == flushed);
}

#[test]
fn journal_is_ignored_if_another_program_changed_the_image() {
    let (file, lineage) = differencing();
    let first = Process::new(&file, None, u64::MAX);
    run_steps(&first, &lineage);
    // Simulate a program that ignores the sidecar, and so reuses the file space of the unflushed blocks for
    // other blocks.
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
fn writes_survive_kill_when_sidecar_cannot_be_created() {
    let (file, lineage) = differencing();
    let first = Process { may_create_sidecar: false, ..Process::new(&file, None, u64::MAX) };
    let (acknowledged, ..) = run_steps(&first, &lineage);
    assert!(first.next(u64::MAX).content(&lineage, 1) == acknowledged);
}

#[test]
fn journal_keeps_changes_made_during_a_flush() {
    let process = Process::new(&dynamic().0, None, u64::MAX);
    let (footer, env) = (find_footer(&process).unwrap().footer, Arc::new(Boot(1)) as Arc<dyn Environment>);
    let mut journal = journal::Journal::new(Arc::new(process.clone()), &footer, &env);
    let live =
        || Owner::new(&footer, &*env).read(&*process.sidecar().unwrap(), &*env).unwrap().unwrap().changes;
    let change = |block| Change { block, old: UNALLOCATED, new: 100 + block, sectors: 0..1 };
    journal.record(&change(0));
    journal.begin_flush();
    journal.record(&change(1));
    // Omitting `end_flush` simulates a failure of the first flush. The second flush succeeds.
    journal.begin_flush();
    journal.record(&change(2));
    assert_eq!(live(), [0, 1, 2].map(change));
    assert!(journal.end_flush().is_none());
    assert_eq!(live(), [1, 2].map(change));
    journal.record(&Change { block: 0, old: 100, new: UNALLOCATED, sectors: 0..0 });
    journal.begin_flush();
    assert!(journal.end_flush().is_some(), "a freed place is reused only after the sidecar is synced");
    assert_eq!(live(), []);
    // A sidecar write fails during a flush. Change 3 is newer than the flush, so its record must be kept.
    journal.record(&change(0));
    journal.begin_flush();
    journal.record(&change(3));
    journal.fail(&io::Error::other("full"));
    journal.end_flush();
    assert!(journal.is_incomplete() && live() == [change(3)]);
    // A single flush must clear the journal's failed state, even if the flush has no changes to write.
    for _ in 0..2 {
        journal.begin_flush();
        journal.end_flush();
        assert!(!journal.is_incomplete() && process.sidecar().is_none());
        journal.fail(&io::Error::other("full"));
    }
}

#[test]
fn journal_with_newer_version_is_refused_but_not_deleted() {
    let (file, lineage) = dynamic();
    let first = Process::new(&file, None, u64::MAX);
    run_steps(&first, &lineage);
    first.sidecar().unwrap().write_all_at(&2_u32.to_be_bytes(), 8).unwrap();
    let second = first.next(u64::MAX);
    let error = second.open(&lineage, 1).unwrap_err().to_string();
    assert!(error.contains("version 2") && second.sidecar().is_some(), "{error}");
}

/// A process that opens `file`, runs `steps` and is killed.
fn killed_after(file: &MemoryFile, lineage: &Lineage, boot: u128, steps: &[Step]) -> Process {
    let process = Process::new(file, None, u64::MAX);
    let disk = process.open(lineage, boot).unwrap();
    steps.iter().for_each(|step| step.run(&*disk).unwrap());
    process.next(u64::MAX)
}

fn assert_sidecar_changes_nothing(image: &MemoryFile, killed: &Process, lineage: &Lineage) {
    let expected = Process::new(image, None, u64::MAX).content(lineage, 1);
    assert!(Process::new(image, killed.sidecar().as_deref(), u64::MAX).content(lineage, 1) == expected);
}

#[test]
fn stale_journal_does_not_undo_later_flushed_writes() {
    let free = [Step::Write(0..8, 1), Step::Flush, Step::Write(0..1024, 0)];
    for ((file, lineage), steps) in [(dynamic(), &free[..]), (differencing(), &[Step::Write(0..8, 1)])] {
        let killed = killed_after(&file, &lineage, 1, steps);
        let other = killed_after(&killed.file, &lineage, 1, &[Step::Write(16..24, 9), Step::Flush]);
        assert_sidecar_changes_nothing(&other.file, &killed, &lineage);
    }
}

#[test]
fn recovery_does_not_free_block_rewritten_by_another_program() {
    let (file, lineage) = dynamic();
    let steps = [Step::Write(0..8, 1), Step::Flush, Step::Write(0..1024, 0), Step::Write(0..1, 2)];
    for (steps, byte) in [(&steps[..3], 9), (&steps, 9), (&steps, 0)] {
        let killed = killed_after(&file, &lineage, 1, steps);
        // Write as QEMU does: only the payload and a full bitmap.
        let layout = Layout::load(&killed, &find_footer(&killed).unwrap()).unwrap();
        let bytes = [[0xff; 512], [byte; 512]].concat();
        killed.file.write_all_at(&bytes, u64::from(layout.table[0]) * 512).unwrap();
        assert_sidecar_changes_nothing(&killed.file, &killed, &lineage);
    }
}

#[test]
fn journal_is_ignored_after_image_is_restored_from_backup() {
    let (file, lineage) = differencing();
    let backup = killed_after(&file, &lineage, 1, &[Step::Write(0..1, 1), Step::Flush]).file;
    let killed = killed_after(&backup, &lineage, 1, &[Step::Write(8..16, 2)]);
    assert_sidecar_changes_nothing(&backup, &killed, &lineage);
}

#[test]
fn write_survives_process_kill_if_boot_id_is_unavailable() {
    let (file, lineage) = dynamic();
    assert_eq!(killed_after(&file, &lineage, 0, &[Step::Write(0..1, 1)]).content(&lineage, 0)[0], 1);
}

/// The parent has data in the unmapped range, so the child must allocate a block to store zeros there.
#[test]
fn small_unmap_in_child_image_keeps_the_file_sparse() {
    let (file, lineage) = differencing();
    let gap =
        [Step::Write(1024..1025, 1), Step::Write(2048..2049, 1), Step::Write(1024..2048, 0), Step::Flush];
    let before = killed_after(&file, &lineage, 1, &gap).file;
    let after = killed_after(&before, &lineage, 1, &[Step::Write(0..8, 0)]).file;
    assert!(after.allocated() < before.allocated() + BLOCK / 2);
}
