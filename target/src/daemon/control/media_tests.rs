//! What changes of an image hold up, and for how long.

use std::fs::File;
use std::io::{self, IoSlice, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Instant;

use super::*;
use crate::backend::SwappableDisk;
use crate::daemon::disk_flag::DiskFlag;
use crate::daemon::prepare::OpenLun;
use crate::image::{BlockStatus, DiskError, Geometry};
use crate::store::StateLocation;

fn spec(folder: &Path, name: &str) -> LunSpec {
    let DiskFlag(spec) = format!("{}/{name},size=1M,removable", folder.display()).parse().unwrap();
    spec
}

fn lun(folder: &Path, name: &str, parents: &Arc<ParentFolders>) -> Arc<PreparedLun> {
    let opened = OpenLun::open(&spec(folder, name), &StateLocation::BesideImage, parents, "LUN 0", &[]);
    opened.unwrap().lun().clone()
}

/// A file whose close(2) returns when all that was written to it has been read from the other end.
fn closes_late() -> (HostFile, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (far, _) = listener.accept().unwrap();
    socket2::SockRef::from(&near).set_linger(Some(Duration::from_secs(600))).unwrap();
    near.set_nonblocking(true).unwrap();
    while near.write(&[0; 1 << 16]).is_ok() {}
    (HostFile::unlocked(File::from(OwnedFd::from(near)), Path::new("late")), far)
}

#[test]
fn a_medium_on_a_dead_file_system_gives_way_and_the_lun_can_be_looked_at() {
    let folder = tempfile::tempdir().unwrap();
    let parents = ParentFolders::new(&[]).unwrap();
    let lun = lun(folder.path(), "a.raw", &parents);
    let path = folder.path().join("b.raw");
    let other = LunImage { spec: spec(folder.path(), "b.raw"), format: Format::Raw, file: None };
    let (file, mut far) = closes_late();
    lun.image().file = Some(Arc::new(file));
    let changed = lun.clone();
    let inserting = thread::spawn(move || changed.set_image(other));
    let until = Instant::now() + PATIENCE;
    while lun.image.try_lock().map_or(true, |image| image.spec.path != path) {
        assert!(Instant::now() < until, "who looks at the LUN waits for the old file system");
        thread::sleep(Duration::from_millis(1));
    }
    assert!(!inserting.is_finished());
    io::copy(&mut far, &mut io::sink()).unwrap();
    inserting.join().unwrap();
}

/// A disk that notes at each flush whether commands go on meanwhile.
#[derive(Debug)]
struct Watched {
    disk: Arc<dyn Disk>,
    medium: Arc<SwappableDisk>,
    flushes: Arc<Mutex<Vec<bool>>>,
    _writer: Writer,
}

/// Somebody who begins to write to these images as soon as a disk is gone.
#[derive(Debug, Default)]
struct Writer {
    images: Vec<PathBuf>,
    opened: Arc<Mutex<Vec<PathBuf>>>,
}

impl Drop for Writer {
    fn drop(&mut self) {
        let open = |path: &PathBuf| HostFile::open(path, Access::ReadWrite).is_ok();
        self.opened.lock().unwrap().extend(self.images.drain(..).filter(open));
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
        // Without waiting a medium answers only while it holds nothing up.
        let go_on = self.medium.read_cached_at(&mut [], 0)?;
        self.flushes.lock().unwrap_or_else(PoisonError::into_inner).push(go_on);
        self.disk.flush()
    }

    fn block_status(&self, offset: u64, len: u64) -> Result<(BlockStatus, u64), DiskError> {
        self.disk.block_status(offset, len)
    }

    fn close(&self) -> Result<(), DiskError> {
        self.disk.close()
    }
}

/// Has the disk of a LUN watched, and gives what is noted.
fn watch(lun: &PreparedLun, writer: Writer) -> Arc<Mutex<Vec<bool>>> {
    let (medium, flushes) = (lun.disk.clone(), Arc::<Mutex<Vec<bool>>>::default());
    let noted = flushes.clone();
    let watched =
        |disk| (Some(Arc::new(Watched { disk, medium, flushes, _writer: writer }) as _), Ok::<_, String>(()));
    lun.disk.exchange(PATIENCE, watched).unwrap();
    noted
}

#[test]
fn what_was_written_is_made_stable_before_commands_are_held_and_only_the_rest_while_they_are() {
    type Change = fn(&PreparedLun, &Arc<ParentFolders>, &Path) -> Result<(), String>;
    let changes: [Change; 3] = [
        |lun, parents, _| grow(lun, parents, 2 << 20),
        |lun, parents, folder| snapshot(lun, parents, &folder.join("base.vhdx")).map(drop),
        |lun, parents, _| reset(lun, parents),
    ];
    let folder = tempfile::tempdir().unwrap();
    let parents = ParentFolders::new(&[]).unwrap();
    let lun = lun(folder.path(), "a.vhdx", &parents);
    for change in changes {
        let flushes = watch(&lun, Writer::default());
        change(&lun, &parents, folder.path()).unwrap();
        assert_eq!(*flushes.lock().unwrap(), [true, false]);
    }
}

#[test]
fn nobody_can_write_to_a_parent_while_its_child_is_changed() {
    let folder = tempfile::tempdir().unwrap();
    let parents = ParentFolders::new(&[]).unwrap();
    let lun = lun(folder.path(), "a.vhdx", &parents);
    let names = ["1.vhdx", "2.vhdx", "3.vhdx"].map(|name| folder.path().join(name));
    names[..2].iter().for_each(|base| drop(snapshot(&lun, &parents, base).unwrap()));
    let keep = || snapshot(&lun, &parents, &names[2]).map(drop);
    let changes: [&dyn Fn() -> Result<(), String>; 3] =
        [&|| grow(&lun, &parents, 2 << 20), &|| reset(&lun, &parents), &keep];
    for change in changes {
        let opened = Arc::<Mutex<Vec<PathBuf>>>::default();
        let writer = Writer { images: names[..2].to_vec(), opened: opened.clone() };
        watch(&lun, writer);
        change().unwrap();
        let opened = opened.lock().unwrap();
        assert!(opened.is_empty(), "{opened:?}");
    }
}
