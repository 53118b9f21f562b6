//! Power cuts when a differencing VHDX is written during a flush.
//!
//! A flush syncs twice. A write that arrives during the first sync is made durable by the second, so the next
//! flush needs only one sync. That does not apply to a write that arrives during the second sync.

use std::collections::BTreeSet;
use std::io::{self, IoSlice};
use std::ops::{ControlFlow, Range};
use std::sync::{Arc, OnceLock, Weak};

use lunkeep_target::image::{Access, BlockFile, Disk, Format};
use lunkeep_tests::crash::stamp;
use lunkeep_tests::crash_file::{CrashFile, Syncs};
use lunkeep_tests::random::Random;
use lunkeep_tests::test_environment::TestEnvironment;

use super::chains::base_and_child;

const UNIT: u64 = 1 << 20;

/// The indices of the first flush's two syncs. Syncs 0 to 2 prepare the VHDX for writing.
const PAYLOAD_SYNC: u64 = 3;
const LOG_SYNC: u64 = 4;

/// The sectors that are written during the flush, one in an allocated block and one in a new block. The parent
/// has data in both.
const LATE: [u64; 2] = [1024, UNIT];
const NEW: [u8; 512] = [7; 512];

/// A file that simulates a concurrent writer: while the sync with index `during` runs, it writes the [`LATE`]
/// sectors to `disk`. That sync does not make them durable.
#[derive(Debug)]
struct WriteDuringSync {
    file: CrashFile,
    during: u64,
    disk: OnceLock<Weak<dyn Disk>>,
}

impl BlockFile for WriteDuringSync {
    fn sync_data(&self) -> io::Result<()> {
        let number = self.file.syncs();
        self.file.sync_data()?;
        if number == self.during {
            let disk = self.disk.get().unwrap().upgrade().unwrap();
            for at in LATE {
                disk.write_at(&[IoSlice::new(&NEW)], at).unwrap();
            }
        }
        Ok(())
    }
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

/// The damage that a power cut can do to one of the `LATE` sectors.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Damage {
    Unreadable,
    /// The sector reads as the parent's data, although the write was flushed.
    Lost,
    /// The sector is marked present without its payload.
    NeitherOldNorNew,
}

/// Flushes twice, and writes the `LATE` sectors while the sync with index `during` runs. Returns the number
/// of syncs in the second flush, and the kinds of damage that simulated power cuts cause.
fn run(during: u64, syncs: Syncs) -> (u64, BTreeSet<Damage>) {
    let env = TestEnvironment::shared();
    let (folder, child) = base_and_child(Format::Vhdx, UNIT, "base.vhdx", &env);
    let lineage = folder.lineage("child.vhdx");
    let open = |file: Arc<dyn BlockFile>| Format::Vhdx.open_in(file, Access::ReadWrite, &env, &lineage);
    let hooked =
        Arc::new(WriteDuringSync { file: CrashFile::new(&child, syncs), during, disk: OnceLock::new() });
    let (disk, file) = (open(hooked.clone()).unwrap(), &hooked.file);
    hooked.disk.set(Arc::downgrade(&disk)).unwrap();
    disk.write_at(&[IoSlice::new(&NEW)], 0).unwrap();
    disk.flush().unwrap();
    assert_eq!(file.syncs(), LOG_SYNC + 1);
    disk.flush().unwrap();
    let (flushed, mut damage) = (file.changes(), BTreeSet::new());
    // `crash_images` generates both systematic and random crash states. A limit of 200 covers all systematic
    // ones, even if a skipped sync leaves more writes unsynced.
    let _ = file.crash_images(200, &mut Random::new(1), |image| {
        let disk = open(Arc::new(image.file));
        damage.extend(LATE.into_iter().filter_map(|at| {
            let mut sector = [0; 512];
            if !disk.as_ref().is_ok_and(|disk| disk.read_at(&mut sector, at).is_ok()) {
                Some(Damage::Unreadable)
            } else if sector[..] == stamp(at / 512, 1 << 40, 512) {
                (image.after >= flushed).then_some(Damage::Lost)
            } else {
                (sector != NEW).then_some(Damage::NeitherOldNorNew)
            }
        }));
        ControlFlow::<()>::Continue(())
    });
    (file.syncs() - (LOG_SYNC + 1), damage)
}

#[test]
fn next_flush_syncs_once_after_write_during_payload_sync() {
    assert_eq!(run(PAYLOAD_SYNC, Syncs::Honest), (1, BTreeSet::new()));
}

#[test]
fn next_flush_syncs_twice_after_write_during_log_sync() {
    assert_eq!(run(LOG_SYNC, Syncs::Honest), (2, BTreeSet::new()));
}

/// The data of a write that arrives during a sync is made durable only by the next sync. If that next sync is
/// skipped, a power cut can leave the sector marked present without its data.
#[test]
fn negative_control_skipped_sync_corrupts_concurrent_write() {
    for during in [PAYLOAD_SYNC, LOG_SYNC] {
        let (_, damage) = run(during, Syncs::AllBut { divisor: 100, remainder: during + 1 });
        assert!(damage.contains(&Damage::NeitherOldNorNew), "without sync {}: {damage:?}", during + 1);
    }
}
