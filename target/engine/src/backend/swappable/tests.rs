//! Tests that `SwappableDisk::exchange` has exclusive use of the disk, and that I/O waits until it is done.

use std::path::Path;
use std::sync::mpsc;
use std::{fs, thread};

use super::*;
use crate::backend::file::{HostEnvironment, HostFile};
use crate::image::{Access, BlockFile, Environment, Format, MemoryFile};

const TIMEOUT: Duration = Duration::from_secs(30);

fn disk(len: u64) -> Arc<dyn Disk> {
    let env: Arc<dyn Environment> = Arc::new(HostEnvironment);
    Format::Raw.open(Arc::new(MemoryFile::with_len(len)), Access::ReadWrite, &env).unwrap()
}

fn first_byte(medium: &SwappableDisk) -> u8 {
    let mut byte = [0; 512];
    medium.read_at(&mut byte, 0).unwrap();
    byte[0]
}

#[test]
fn swap_replaces_the_disk_and_updates_geometry() {
    let medium = SwappableDisk::new(disk(1 << 20));
    medium.write_at(&[IoSlice::new(&[1; 512])], 0).unwrap();
    let kept = medium.exchange(TIMEOUT, |old| {
        assert_eq!(Arc::strong_count(&old), 1, "the old disk is still referenced during the swap");
        (Some(disk(2 << 20)), Ok::<_, ()>(7))
    });
    assert_eq!(kept.unwrap(), 7);
    assert_eq!((medium.geometry().size, first_byte(&medium)), (2 << 20, 0));
}

#[test]
fn read_during_disk_swap_waits_and_uses_new_disk() {
    let medium = SwappableDisk::new(disk(1 << 20));
    let (begun, may_end) = (mpsc::channel(), mpsc::channel::<()>());
    thread::scope(|scope| {
        let (medium, begun, may_end) = (&medium, begun, may_end);
        let exchange = scope.spawn(move || {
            medium.exchange(TIMEOUT, |_| {
                begun.0.send(()).unwrap();
                may_end.1.recv().unwrap();
                let new = disk(1 << 20);
                new.write_at(&[IoSlice::new(&[9; 512])], 0).unwrap();
                (Some(new), Ok::<_, ()>(()))
            })
        });
        begun.1.recv().unwrap();
        assert!(!medium.read_cached_at(&mut [0; 512], 0).unwrap(), "a cached read succeeded mid-swap");
        let reader = scope.spawn(move || first_byte(medium));
        may_end.0.send(()).unwrap();
        exchange.join().unwrap().unwrap();
        assert_eq!(reader.join().unwrap(), 9);
    });
}

#[test]
fn swap_times_out_on_stalled_io_and_keeps_the_old_disk() {
    let medium = SwappableDisk::new(disk(1 << 20));
    let stalled = medium.enter(Access::ReadOnly);
    let refused = medium.exchange(Duration::from_millis(20), |old| (Some(old), Ok::<_, ()>(())));
    assert!(matches!(refused, Err(ExchangeError::Busy(_))));
    assert_eq!(first_byte(&medium), 0);
    drop(stalled);
    medium.exchange(TIMEOUT, |old| (Some(old), Ok::<_, ()>(()))).unwrap();
}

#[test]
fn swap_waits_until_no_range_is_mapped_for_io() {
    let folder = tempfile::tempdir().unwrap();
    let env: Arc<dyn Environment> = Arc::new(HostEnvironment);
    let file = HostFile::create_new(&folder.path().join("disk")).unwrap();
    file.write_all_vectored_at(&[IoSlice::new(&[1; 8192])], 0).unwrap();
    let medium = SwappableDisk::new(Format::Raw.open(Arc::new(file), Access::ReadWrite, &env).unwrap());
    let extent = medium.map(0, 4096, Access::ReadWrite).unwrap();
    let stay = |old| (Some(old), Ok::<_, ()>(()));
    assert!(matches!(medium.exchange(Duration::from_millis(20), stay), Err(ExchangeError::Busy(_))));
    drop(extent);
    let exchanged = medium.exchange(TIMEOUT, |old| {
        assert!(medium.map(0, 4096, Access::ReadWrite).is_none());
        stay(old)
    });
    exchanged.unwrap();
    assert!(medium.map(0, 4096, Access::ReadWrite).is_some());
}

#[test]
fn failed_swap_can_keep_serving_the_old_disk() {
    let medium = SwappableDisk::new(disk(1 << 20));
    let failed = medium.exchange(TIMEOUT, |old| (Some(old), Err::<(), _>("no")));
    assert!(matches!(failed, Err(ExchangeError::Work("no"))));
    assert_eq!(first_byte(&medium), 0);
}

#[test]
fn close_releases_disk_and_keeps_geometry() {
    let inner = disk(1 << 20);
    let medium = SwappableDisk::new(Arc::clone(&inner));
    medium.close().unwrap();
    assert_eq!(Arc::strong_count(&inner), 1);
    assert!(medium.read_at(&mut [0; 512], 0).is_err() && medium.flush().is_err());
    assert_eq!(medium.geometry().size, 1 << 20);
    medium.close().unwrap();
}

/// Returns an ejected disk in the new file `path`, and the flag that loads it.
fn ejected(path: &Path) -> (SwappableDisk, Arc<AtomicBool>) {
    let env: Arc<dyn Environment> = Arc::new(HostEnvironment);
    fs::write(path, [1; 8192]).unwrap();
    let file = Arc::new(HostFile::open(path, Access::ReadWrite).unwrap());
    let medium = SwappableDisk::new(Format::Raw.open(file.clone(), Access::ReadWrite, &env).unwrap());
    medium.ejected.set_files(vec![(path.to_owned(), file)], true);
    let is_loaded = Arc::new(AtomicBool::new(false));
    let flag = is_loaded.clone();
    medium.eject(Box::new(move || flag.load(Ordering::Relaxed))).unwrap();
    (medium, is_loaded)
}

#[test]
fn first_request_after_a_load_detects_an_overwrite() {
    let requests: [fn(&SwappableDisk) -> bool; 4] = [
        |disk| disk.read_at(&mut [0; 512], 0).is_ok(),
        |disk| disk.write_at(&[IoSlice::new(&[5; 512])], 0).is_ok(),
        |disk| disk.flush().is_ok(),
        |disk| disk.map(0, 4096, Access::ReadWrite).is_some(),
    ];
    let folder = tempfile::tempdir().unwrap();
    for (index, succeeds) in requests.into_iter().enumerate() {
        let path = folder.path().join(index.to_string());
        let (medium, is_loaded) = ejected(&path);
        is_loaded.store(true, Ordering::Relaxed);
        fs::write(&path, [9; 8192]).unwrap();
        assert!(!succeeds(&medium), "request {index}");
        assert_eq!(fs::read(&path).unwrap(), [9; 8192]);
    }
}

#[test]
fn overwritten_disk_fails_until_a_replacement_succeeds() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("disk");
    let (medium, is_loaded) = ejected(&path);
    fs::write(&path, [9; 4096]).unwrap();
    is_loaded.store(true, Ordering::Relaxed);
    assert!(medium.replace(TIMEOUT, |old| (old, Err::<(), ()>(()))).is_err());
    assert!(medium.read_at(&mut [0; 512], 0).is_err());
    assert!(medium.replace(TIMEOUT, |_| (Some(disk(8192)), Ok::<(), ()>(()))).is_ok());
    assert_eq!(first_byte(&medium), 0);
}

#[test]
fn ejected_disk_needs_a_flush_after_a_write_or_load() {
    let folder = tempfile::tempdir().unwrap();
    let (written, _) = ejected(&folder.path().join("written"));
    let (loaded, is_loaded) = ejected(&folder.path().join("loaded"));
    let are_flushed = || [&written, &loaded].map(|disk| disk.ejected.is_flushed().unwrap());
    assert_eq!(are_flushed(), [true, true]);
    written.write_at(&[IoSlice::new(&[5; 512])], 0).unwrap();
    is_loaded.store(true, Ordering::Relaxed);
    assert_eq!(are_flushed(), [false, false]);
}
