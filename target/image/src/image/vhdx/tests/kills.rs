//! Recovery of unflushed table changes after a process kill, including a kill during recovery.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;

use super::*;

/// An image with a sidecar, in a simulated process that dies after a number of changes to either.
#[derive(Clone, Debug)]
struct KillableFile {
    file: Arc<MemoryFile>,
    sidecar: Arc<Mutex<Option<Arc<MemoryFile>>>>,
    changes_left: Arc<AtomicU64>,
    sidecar_fails: Arc<AtomicBool>,
    /// Makes one write report an error although it has stored its data.
    next_write_fails: Arc<AtomicBool>,
}

impl KillableFile {
    fn new(file: Arc<MemoryFile>, sidecar: Option<Arc<MemoryFile>>, changes: u64) -> Arc<Self> {
        let (sidecar, changes_left) = (Arc::new(Mutex::new(sidecar)), Arc::new(AtomicU64::new(changes)));
        Arc::new(Self {
            file,
            sidecar,
            changes_left,
            sidecar_fails: Arc::default(),
            next_write_fails: Arc::default(),
        })
    }

    /// Simulates a restart: copies both files for a new process that dies after `changes` changes.
    fn restart(&self, changes: u64) -> Arc<Self> {
        let sidecar = self.sidecar.lock().unwrap().as_deref().map(killed);
        Self::new(killed(&self.file), sidecar, changes)
    }

    fn change(&self) -> io::Result<()> {
        let spent = |left: u64| left.checked_sub(1);
        let counted = self.changes_left.try_update(Ordering::SeqCst, Ordering::SeqCst, spent);
        counted.map(drop).map_err(|_| io::Error::other("killed"))
    }

    fn open(self: &Arc<Self>, lineage: &Lineage) -> Result<Arc<dyn Disk>, OpenError> {
        super::super::open(Arc::clone(self) as Arc<dyn BlockFile>, Access::ReadWrite, &env(), lineage)
    }
}

impl BlockFile for KillableFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buf, offset)
    }
    fn write_all_vectored_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        let is_sidecar =
            self.sidecar.lock().unwrap().as_ref().is_some_and(|file| Arc::ptr_eq(file, &self.file));
        if is_sidecar && self.sidecar_fails.load(Ordering::SeqCst) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.change()?;
        self.file.write_all_vectored_at(bufs, offset)?;
        if self.next_write_fails.swap(false, Ordering::SeqCst) {
            Err(io::ErrorKind::StorageFull.into())
        } else {
            Ok(())
        }
    }
    fn extent(&self, offset: u64, _len: u64) -> Option<Extent> {
        Some(Extent::new(Arc::new(std::fs::File::open("/dev/null").unwrap()), 0, offset, 1))
    }
    fn companion(&self, create: bool) -> io::Result<Option<Arc<dyn BlockFile>>> {
        let mut sidecar = self.sidecar.lock().unwrap();
        if create && sidecar.is_none() {
            self.change()?;
            *sidecar = Some(Arc::default());
        }
        let file = sidecar.clone();
        Ok(file.map(|file| Arc::new(Self { file, ..self.clone() }) as Arc<dyn BlockFile>))
    }
    fn drop_companion(&self) {
        if self.change().is_ok() {
            *self.sidecar.lock().unwrap() = None;
        }
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.change()?;
        self.file.set_len(len)
    }
    fn sync_data(&self) -> io::Result<()> {
        self.change()
    }
    fn zero_range(&self, range: Range<u64>) -> io::Result<()> {
        self.change()?;
        self.file.zero_range(range)
    }
    fn punch_hole(&self, range: Range<u64>) -> io::Result<()> {
        self.change()?;
        self.file.punch_hole(range)
    }
    fn reserve(&self, _range: Range<u64>) -> io::Result<()> {
        Ok(())
    }
    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        self.file.next_data(offset)
    }
}

#[test]
fn kill_during_recovery_loses_nothing() {
    // Each block is in its own BAT page, and there are more pages than fit in one log entry.
    let (apart, count) = (512 * MIB, 80);
    let empty = || created(&options(count * apart, MIB));
    for (file, lineage) in [(empty(), Lineage::none()), child_of(empty(), count * apart)] {
        let first = KillableFile::new(file, None, u64::MAX);
        let disk = first.open(&lineage).unwrap();
        let mut expected = BTreeMap::new();
        for block in 0..count {
            let (at, byte) = (block * apart, block.to_le_bytes()[0] | 1);
            write(&*disk, at, &[byte; 512]);
            expected.insert(at, byte);
            if block == 5 {
                disk.flush().unwrap();
            }
        }
        disk.write_zeroes(apart, MIB, true).unwrap();
        expected.insert(apart, 0);
        drop(disk);
        let (mut changes, mut kills) = (0, 0);
        loop {
            let second = first.restart(changes);
            let survived = second.open(&lineage).is_ok();
            let third = second.restart(u64::MAX);
            let disk = third.open(&lineage).unwrap_or_else(|e| panic!("killed after {changes} changes: {e}"));
            for (at, byte) in &expected {
                let found = read(&*disk, *at, 512);
                assert!(found == [*byte; 512], "{} at {at}, killed after {changes} changes", found[0]);
            }
            disk.close().unwrap();
            let findings = check(&third.file).findings;
            let damage: Vec<_> = findings.iter().filter(|f| f.severity == Severity::Error).collect();
            assert!(damage.is_empty(), "killed after {changes} changes: {damage:?}");
            if survived {
                break;
            }
            kills += 1;
            // The later writes are all alike, so test only every 11th kill point.
            changes += if changes < 20 { 1 } else { 11 };
        }
        println!("{kills} kills");
        assert!(kills > 20);
    }
}

fn first_byte(process: &Arc<KillableFile>) -> u8 {
    let mut sector = [0; 512];
    process.restart(u64::MAX).open(&Lineage::none()).unwrap().read_at(&mut sector, 0).unwrap();
    sector[0]
}

/// After the sidecar file starts failing, the process is killed at each step of the next write.
#[test]
fn sidecar_write_error_does_not_lose_earlier_writes() {
    let survivor = (0..50).find(|changes| {
        let first = KillableFile::new(created(&options(8 * MIB, MIB)), None, u64::MAX);
        let disk = first.open(&Lineage::none()).unwrap();
        write(&*disk, 0, &[1; 512]);
        first.sidecar_fails.store(true, Ordering::SeqCst);
        first.changes_left.store(*changes, Ordering::SeqCst);
        let written = disk.write_at(&[IoSlice::new(&[2; 512])], MIB);
        assert_eq!(first_byte(&first), 1, "killed after {changes} changes");
        written.is_ok()
    });
    assert!(survivor.is_some());
}

const PARENT_BYTE: u8 = 9;

/// An unopened child of 3 MiB, whose parent is filled with [`PARENT_BYTE`].
fn new_child() -> (Arc<KillableFile>, Lineage) {
    let parent = created(&options(3 * MIB, MIB));
    let disk = open(&parent);
    write(&*disk, 0, &vec![PARENT_BYTE; 3 << 20]);
    disk.close().unwrap();
    let (file, lineage) = child_of(parent, 3 * MIB);
    (KillableFile::new(file, None, u64::MAX), lineage)
}

/// The first byte of each of the first 8 sectors after a kill.
fn recovered(process: &KillableFile, lineage: &Lineage) -> Vec<u8> {
    let disk = process.restart(u64::MAX).open(lineage).unwrap();
    read(&*disk, 0, 4096).into_iter().step_by(512).collect()
}

#[test]
fn first_write_to_a_new_block_of_a_child_is_one_host_write() {
    let (process, lineage) = new_child();
    let disk = process.open(&lineage).unwrap();
    (0..2).for_each(|sector| write(&*disk, sector * 512, &[1; 512]));
    process.changes_left.store(2, Ordering::SeqCst);
    write(&*disk, 3 * 512, &[2; 1024]);
    write(&*disk, 7 * 512, &[3; 512]);
    assert_eq!(recovered(&process, &lineage), [1, 1, PARENT_BYTE, 2, 2, PARENT_BYTE, PARENT_BYTE, 3]);
}

#[test]
fn kill_while_an_unrecorded_sector_is_zeroed_does_not_expose_the_parent() {
    for (by_write, sidecar_fails) in [(true, false), (false, false), (true, true), (false, true)] {
        let survivor = (0..50).find(|changes| {
            let (process, lineage) = new_child();
            let disk = process.open(&lineage).unwrap();
            (0..2).for_each(|sector| write(&*disk, sector * 512, &[1; 512]));
            process.sidecar_fails.store(sidecar_fails, Ordering::SeqCst);
            process.changes_left.store(*changes, Ordering::SeqCst);
            let zeroed = match by_write {
                true => disk.write_at(&[IoSlice::new(&[0; 1024])], 512),
                false => disk.write_zeroes(512, 1024, true),
            };
            match recovered(&process, &lineage)[..3] {
                [1, 0, 0] => {}
                [1, 0 | 1, PARENT_BYTE] if zeroed.is_err() => {}
                ref found => panic!("{found:?}, killed after {changes} changes"),
            }
            zeroed.is_ok()
        });
        assert!(survivor.is_some());
    }
}

#[test]
fn unrecorded_sector_is_not_mapped_for_writing() {
    let (process, lineage) = new_child();
    let disk = process.open(&lineage).unwrap();
    (0..2).for_each(|sector| write(&*disk, sector * 512, &[1; 512]));
    let is_mapped = |offset, access| disk.map(offset, 512, access).is_some();
    assert!(is_mapped(0, Access::ReadWrite) && is_mapped(512, Access::ReadOnly));
    assert!(!is_mapped(512, Access::ReadWrite));
    disk.flush().unwrap();
    assert!(is_mapped(512, Access::ReadWrite));
}

#[test]
fn data_of_a_failed_write_does_not_appear_after_a_kill() {
    let (process, lineage) = new_child();
    let disk = process.open(&lineage).unwrap();
    (0..2).for_each(|sector| write(&*disk, sector * 512, &[1; 512]));
    process.next_write_fails.store(true, Ordering::SeqCst);
    assert!(disk.write_at(&[IoSlice::new(&[2; 512])], 1024).is_err());
    assert_eq!(recovered(&process, &lineage)[..3], [1, 1, PARENT_BYTE]);
    write(&*disk, 1536, &[3; 512]);
    assert_eq!(recovered(&process, &lineage)[..4], [1, 1, PARENT_BYTE, 3]);
}

#[test]
fn data_that_an_earlier_session_lost_does_not_appear_after_a_kill() {
    let (first, lineage) = new_child();
    let disk = first.open(&lineage).unwrap();
    write(&*disk, 0, &[1; 512]);
    disk.flush().unwrap();
    write(&*disk, 512, &[2; 512]);
    // Without the sidecar, the second write leaves only its payload.
    let second = KillableFile::new(killed(&first.file), None, u64::MAX);
    let disk = second.open(&lineage).unwrap();
    for offset in [MIB, MIB + 512, 1024, MIB + 1024] {
        write(&*disk, offset, &[3; 512]);
    }
    assert_eq!(recovered(&second, &lineage)[..3], [1, PARENT_BYTE, 3]);
}

/// Blocks are smaller and larger than the range of a bitmap page, and lie in two chunks.
#[test]
fn random_changes_of_a_child_survive_a_kill() {
    for (sector, block) in [(512, MIB), (512, 32 * MIB), (4096, 2 * MIB), (4096, 256 * MIB)] {
        let (len, chunk) = (usize::try_from(sector).unwrap(), u64::from(sector) << 23);
        let (size, places) = (chunk + block / 2, [0, block / 2, block, chunk - block / 2, chunk]);
        let parent = created(&CreateOptions { logical_sector: Some(sector), ..options(size, block) });
        let disk = open(&parent);
        places.iter().for_each(|place| write(&*disk, *place, &vec![PARENT_BYTE; 16 * len]));
        disk.close().unwrap();
        let (file, lineage) = child_with(parent, size, block, sector);
        let mut process = KillableFile::new(file, None, u64::MAX);
        let mut disk = process.open(&lineage).unwrap();
        let (mut expected, mut state) = (places.map(|_| vec![PARENT_BYTE; 16 * len]), block);
        let mut below = |limit: u8| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            state.to_be_bytes()[0] % limit
        };
        for step in 1..=90_u8 {
            let (place, at) = (usize::from(below(5)), usize::from(below(15)) * len);
            let (offset, part) = (places[place] + at as u64, &mut expected[place][at..at + 2 * len]);
            part.fill(0);
            match below(8) {
                0 => disk.write_zeroes(offset, part.len() as u64, true).unwrap(),
                kind => {
                    (part[len - 1], part[len]) = (step, if kind == 1 { 0 } else { step });
                    write(&*disk, offset, part);
                }
            }
            if below(20) == 0 {
                disk.flush().unwrap();
            }
            if step % 6 == 0 {
                let next = process.restart(u64::MAX);
                let reopened = next.open(&lineage).unwrap();
                for (place, bytes) in places.iter().zip(&expected) {
                    assert!(read(&*reopened, *place, bytes.len()) == *bytes, "step {step}, at {place}");
                }
                if step == 60 {
                    (process, disk) = (next, reopened);
                }
            }
        }
    }
}

#[test]
fn write_survives_process_kill_if_boot_id_is_unavailable() {
    #[derive(Debug)]
    struct NoBootId;
    impl Environment for NoBootId {
        fn random_guid(&self) -> io::Result<Uuid> {
            TestEnvironment.random_guid()
        }
        fn unix_time(&self) -> u64 {
            TestEnvironment.unix_time()
        }
    }
    let first = KillableFile::new(created(&options(8 * MIB, MIB)), None, u64::MAX);
    let env: Arc<dyn Environment> = Arc::new(NoBootId);
    let disk = super::super::open(first.clone(), Access::ReadWrite, &env, &Lineage::none()).unwrap();
    write(&*disk, 0, &[1; 512]);
    assert_eq!(first_byte(&first), 1);
}
