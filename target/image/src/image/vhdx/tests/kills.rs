//! Recovery of unflushed table changes after a process kill, including a kill during recovery.

use std::collections::BTreeMap;

use super::*;

/// An image with a sidecar, in a simulated process that dies after a number of changes to either.
#[derive(Clone, Debug)]
struct KillableFile {
    file: Arc<MemoryFile>,
    sidecar: Arc<Mutex<Option<Arc<MemoryFile>>>>,
    changes_left: Arc<AtomicU64>,
    sidecar_fails: Arc<std::sync::atomic::AtomicBool>,
}

impl KillableFile {
    fn new(file: Arc<MemoryFile>, sidecar: Option<Arc<MemoryFile>>, changes: u64) -> Arc<Self> {
        let (sidecar, changes_left) = (Arc::new(Mutex::new(sidecar)), Arc::new(AtomicU64::new(changes)));
        Arc::new(Self { file, sidecar, changes_left, sidecar_fails: Arc::default() })
    }

    /// Simulates a restart: copies both files for a new process that dies after `changes` changes.
    fn restart(&self, changes: u64) -> Arc<Self> {
        let sidecar = self.sidecar.lock().unwrap().as_deref().map(killed);
        Self::new(killed(&self.file), sidecar, changes)
    }

    fn change(&self) -> io::Result<()> {
        let spent = |left: u64| left.checked_sub(1);
        let counted = self.changes_left.fetch_update(Ordering::SeqCst, Ordering::SeqCst, spent);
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
        self.file.write_all_vectored_at(bufs, offset)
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
