//! Tests of locking and I/O pauses during changes to a served image.

use std::fs::File;
use std::io::{self, IoSlice, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::thread;
use std::time::Instant;

use parking_lot::Mutex;

use super::*;
use crate::backend::SwappableDisk;
use crate::image::{BlockStatus, DiskError, Geometry};
use crate::settings::lun::LunSettings;
use crate::volume::open::PendingLun;

fn settings(folder: &Path, name: &str) -> LunSettings {
    format!("{}/{name},size=1M,removable", folder.display()).parse().unwrap()
}

fn spec(folder: &Path, name: &str) -> LunSpec {
    settings(folder, name).image()
}

fn lun(folder: &Path, name: &str, parents: &Arc<ParentFolders>) -> Arc<PreparedLun> {
    let opened = PendingLun::alone(&settings(folder, name), parents);
    opened.unwrap().lun().clone()
}

/// A file whose close(2) blocks until the returned peer has read all its data.
fn file_with_blocking_close() -> (HostFile, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (far, _) = listener.accept().unwrap();
    socket2::SockRef::from(&near).set_linger(Some(Duration::from_secs(600))).unwrap();
    near.set_nonblocking(true).unwrap();
    while near.write(&[0; 1 << 16]).is_ok() {}
    (HostFile::unlocked(File::from(OwnedFd::from(near)), Path::new("late")), far)
}

#[test]
fn hung_close_of_old_image_does_not_hold_image_mutex() {
    let folder = tempfile::tempdir().unwrap();
    let parents = ParentFolders::new(&[]).unwrap();
    let lun = lun(folder.path(), "a.raw", &parents);
    let path = folder.path().join("b.raw");
    let other = LunImage { spec: spec(folder.path(), "b.raw"), format: Format::Raw.into(), file: None };
    let (file, mut far) = file_with_blocking_close();
    lun.image().file = Some(Arc::new(file));
    let changed = lun.clone();
    let inserting = thread::spawn(move || changed.set_image(other));
    let until = Instant::now() + DRAIN_TIMEOUT;
    while lun.image.try_lock().is_none_or(|image| image.spec.path != path) {
        assert!(Instant::now() < until, "the image mutex is held while the old file is closing");
        thread::sleep(Duration::from_millis(1));
    }
    assert!(!inserting.is_finished());
    io::copy(&mut far, &mut io::sink()).unwrap();
    inserting.join().unwrap();
}

/// A disk that records at each flush whether commands are still admitted.
#[derive(Debug)]
struct Watched {
    disk: Arc<dyn Disk>,
    medium: Arc<SwappableDisk>,
    flushes: Arc<Mutex<Vec<bool>>>,
    _writer: Writer,
}

/// On drop, tries to open `images` for writing and records which ones it could.
#[derive(Debug, Default)]
struct Writer {
    images: Vec<PathBuf>,
    opened: Arc<Mutex<Vec<PathBuf>>>,
}

impl Drop for Writer {
    fn drop(&mut self) {
        let open = |path: &PathBuf| HostFile::open(path, Access::ReadWrite).is_ok();
        self.opened.lock().extend(self.images.drain(..).filter(open));
    }
}

impl Disk for Watched {
    fn geometry(&self) -> Geometry {
        self.disk.geometry()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<(), DiskError> {
        self.disk.read_at(buf, offset)
    }

    fn read_cached_at(&self, _: &mut [u8], _: u64) -> Result<bool, DiskError> {
        Ok(true)
    }

    fn write_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        self.disk.write_at(bufs, offset)
    }

    fn write_zeroes(&self, offset: u64, len: u64, may_deallocate: bool) -> Result<(), DiskError> {
        self.disk.write_zeroes(offset, len, may_deallocate)
    }

    fn flush(&self) -> Result<(), DiskError> {
        // Detect whether the LUN's I/O is paused: a non-blocking read returns `false` during a pause.
        let go_on = self.medium.read_cached_at(&mut [], 0)?;
        self.flushes.lock().push(go_on);
        self.disk.flush()
    }

    fn block_status(&self, offset: u64, len: u64) -> Result<(BlockStatus, u64), DiskError> {
        self.disk.block_status(offset, len)
    }

    fn close(&self) -> Result<(), DiskError> {
        self.disk.close()
    }
}

/// Wraps the LUN's disk in a [`Watched`]. The returned list shows, for each flush, whether the LUN was still
/// accepting commands.
fn watch(lun: &PreparedLun, writer: Writer) -> Arc<Mutex<Vec<bool>>> {
    let (medium, flushes) = (lun.disk.clone(), Arc::<Mutex<Vec<bool>>>::default());
    let noted = flushes.clone();
    let watched =
        |disk| (Some(Arc::new(Watched { disk, medium, flushes, _writer: writer }) as _), Ok::<_, String>(()));
    lun.disk.exchange(DRAIN_TIMEOUT, watched).unwrap();
    noted
}

fn snapshot(lun: &PreparedLun, parents: &Arc<ParentFolders>, base: &Path) -> Result<(), VolumeError> {
    replace(lun, parents, |current, open| {
        current.snapshot(base, crate::image::vhd::Checksum::Later, || Ok(()), open)
    })
}

fn reset(lun: &PreparedLun, parents: &Arc<ParentFolders>) -> Result<(), VolumeError> {
    replace(lun, parents, |current, open| current.reset(|| Ok(()), open))
}

#[test]
fn disk_is_flushed_before_io_is_paused_for_an_image_change() {
    type Change = fn(&PreparedLun, &Arc<ParentFolders>, &Path) -> Result<(), VolumeError>;
    let changes: [Change; 3] = [
        |lun, parents, _| grow(lun, parents, 2 << 20),
        |lun, parents, folder| snapshot(lun, parents, &folder.join("base.vhdx")),
        |lun, parents, _| reset(lun, parents),
    ];
    let folder = tempfile::tempdir().unwrap();
    let parents = ParentFolders::new(&[]).unwrap();
    let lun = lun(folder.path(), "a.vhdx", &parents);
    for change in changes {
        let flushes = watch(&lun, Writer::default());
        change(&lun, &parents, folder.path()).unwrap();
        assert_eq!(*flushes.lock(), [true, false]);
    }
}

#[test]
fn parents_stay_locked_during_grow_reset_and_snapshot() {
    let folder = tempfile::tempdir().unwrap();
    let parents = ParentFolders::new(&[]).unwrap();
    let lun = lun(folder.path(), "a.vhdx", &parents);
    let names = ["1.vhdx", "2.vhdx", "3.vhdx"].map(|name| folder.path().join(name));
    names[..2].iter().for_each(|base| snapshot(&lun, &parents, base).unwrap());
    let keep = || snapshot(&lun, &parents, &names[2]);
    let changes: [&dyn Fn() -> Result<(), VolumeError>; 3] =
        [&|| grow(&lun, &parents, 2 << 20), &|| reset(&lun, &parents), &keep];
    for change in changes {
        let opened = Arc::<Mutex<Vec<PathBuf>>>::default();
        let writer = Writer { images: names[..2].to_vec(), opened: opened.clone() };
        watch(&lun, writer);
        change().unwrap();
        let opened = opened.lock();
        assert!(opened.is_empty(), "{opened:?}");
    }
}

#[test]
fn release_waits_for_another_user_of_the_file() {
    let image = tempfile::NamedTempFile::new().unwrap();
    let open = || HostFile::open(image.path(), Access::ReadWrite);
    let file = Arc::new(open().unwrap());
    let other = file.clone();
    std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(20));
        drop(other);
    });
    release(Some(file));
    assert!(open().is_ok());
}
