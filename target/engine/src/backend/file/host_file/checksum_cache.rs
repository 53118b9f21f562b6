//! Caches the checksum of a parent image in an extended attribute, and in memory for files that cannot have
//! one. The attribute holds the key and the checksum, each as a big-endian u64.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::sync::mpsc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{XattrFlags, fgetxattr, fsetxattr};

const ATTRIBUTE: &str = "user.lunkeep.checksum";
const ATTRIBUTE_TIMEOUT: Duration = Duration::from_millis(500);
const MEMORY_ENTRIES: usize = 1 << 16;
/// The coarsest resolution of modification times, that of FAT.
const TIME_RESOLUTION: Duration = Duration::from_secs(2);

fn memory() -> MutexGuard<'static, BTreeMap<u64, u64>> {
    static MEMORY: Mutex<BTreeMap<u64, u64>> = Mutex::new(BTreeMap::new());
    MEMORY.lock()
}

pub(super) fn get(file: &File, key: u64) -> Option<u64> {
    let mut value = [[0; 8]; 2];
    let is_stored = fgetxattr(file, ATTRIBUTE, value.as_flattened_mut()) == Ok(16);
    match value.map(u64::from_be_bytes) {
        [stored, sum] if is_stored && stored == key => Some(sum),
        _ => memory().get(&key).copied(),
    }
}

pub(super) fn set(file: &File, key: u64, sum: u64) {
    // The key covers the modification time. Keep the file locked until another write would change that.
    let coarse = file.metadata().ok().filter(|found| found.mtime_nsec() == 0);
    if let Some(age) = coarse.and_then(|found| found.modified().ok()?.elapsed().ok()) {
        std::thread::sleep(TIME_RESOLUTION.saturating_sub(age));
    }
    {
        let mut memory = memory();
        if memory.len() >= MEMORY_ENTRIES {
            memory.pop_first();
        }
        memory.insert(key, sum);
    }
    // Setting the attribute blocks on a frozen file system, which must stay readable.
    let (Ok(file), (done, finished)) = (file.try_clone(), mpsc::channel::<()>()) else { return };
    drop(std::thread::Builder::new().spawn(move || {
        let _ =
            fsetxattr(file, ATTRIBUTE, [key, sum].map(u64::to_be_bytes).as_flattened(), XattrFlags::empty());
        drop(done);
    }));
    let _ = finished.recv_timeout(ATTRIBUTE_TIMEOUT);
}
