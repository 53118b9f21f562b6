//! The write ID, by which a VHD child detects that its parent has been written.

use std::io::{ErrorKind, IoSlice};
use std::sync::Arc;

use lunkeep_target::image::{
    Access, BlockFile, CreateOptions, Disk, Environment, Format, MemoryFile, OpenErrorKind,
};
use lunkeep_tests::chain::Folder;
use lunkeep_tests::crash_file::{CrashFile, Syncs};
use lunkeep_tests::faulty_file::{FaultyFile, Operation};
use lunkeep_tests::test_environment::TestEnvironment;
use uuid::Uuid;

use super::operations::{copy, search};

const SIZE: u64 = 2 << 20;
/// An offset that the fingerprint does not sample.
const AT: u64 = SIZE - 512;

fn write(disk: &dyn Disk, at: u64) {
    disk.write_at(&[IoSlice::new(&[1; 512])], at).unwrap();
    disk.close().unwrap();
}

/// Returns a parent with ones at `AT`, and a child that got its fingerprint with its first write.
fn pair(options: &CreateOptions) -> (MemoryFile, MemoryFile) {
    let (env, folder) = (TestEnvironment::shared(), Folder::default());
    let parent: Arc<dyn BlockFile> = Arc::new(MemoryFile::default());
    Format::Vhd.create(&*parent, options, &*env).unwrap();
    write(&*Format::Vhd.open(parent.clone(), Access::ReadWrite, &env).unwrap(), AT);
    folder.put("parent", parent.clone());
    let child: Arc<dyn BlockFile> = Arc::new(folder.child_of(Format::Vhd, "parent", None, &env));
    write(
        &*Format::Vhd.open_in(child.clone(), Access::ReadWrite, &env, &folder.lineage("child")).unwrap(),
        0,
    );
    (copy(&*parent), copy(&*child))
}

fn open_parent(file: Arc<dyn BlockFile>) -> Arc<dyn Disk> {
    Format::Vhd.open(file, Access::ReadWrite, &super::operations::env_skipping_guids(20)).unwrap()
}

/// The byte that `child` reads at `AT`, or `None` if it refuses `parent`.
fn inherited(parent: MemoryFile, child: &MemoryFile) -> Option<u8> {
    let (env, folder) = (TestEnvironment::shared(), Folder::default());
    folder.put("parent", Arc::new(parent));
    let disk = Format::Vhd.open_in(Arc::new(child.clone()), Access::ReadOnly, &env, &folder.lineage("child"));
    let disk = disk.inspect_err(|error| assert_eq!(error.kind(), OpenErrorKind::ParentNeeded)).ok()?;
    let mut sector = [0; 512];
    disk.read_at(&mut sector, AT).unwrap();
    Some(sector[0])
}

/// A [`TestEnvironment`] whose clock is ahead by a number of seconds.
#[derive(Debug)]
struct ShiftedClock(TestEnvironment, i64);

impl Environment for ShiftedClock {
    fn random_guid(&self) -> std::io::Result<Uuid> {
        self.0.random_guid()
    }

    fn unix_time(&self) -> u64 {
        self.0.unix_time().saturating_add_signed(self.1)
    }
}

fn clock(seconds: i64) -> Arc<dyn Environment> {
    Arc::new(ShiftedClock(TestEnvironment::default(), seconds))
}

#[test]
fn child_without_fingerprint_refuses_parent_written_later() {
    // The times are relative to the parent's modification time as the child records it.
    let cases =
        [(0, -1, Some(1)), (0, 0, Some(1)), (0, 1, None), (-9, 0, Some(1)), (9, 9, Some(1)), (9, 10, None)];
    for options in [CreateOptions::dynamic(SIZE), CreateOptions::fixed(SIZE)] {
        for (created, written, expected) in cases {
            let (folder, parent) = (Folder::default(), Arc::new(MemoryFile::default()));
            Format::Vhd.create(&*parent, &options, &*super::operations::env_skipping_guids(20)).unwrap();
            folder.put("parent", parent.clone());
            let child = folder.child_of(Format::Vhd, "parent", None, &clock(created));
            write(&*Format::Vhd.open(parent.clone(), Access::ReadWrite, &clock(written)).unwrap(), AT);
            assert_eq!(inherited(copy(&*parent), &child), expected, "created {created}, written {written}");
        }
    }
}

#[test]
fn write_id_is_durable_before_content_changes() {
    for options in [CreateOptions::dynamic(SIZE), CreateOptions::fixed(SIZE)] {
        let (parent, child) = pair(&options);
        assert_eq!(inherited(parent.clone(), &child), Some(1));
        let check = |syncs| {
            let file = Arc::new(CrashFile::new(&parent, syncs));
            open_parent(file.clone()).write_zeroes(AT, 512, false).unwrap();
            search(&file, |parent| match inherited(parent, &child) {
                None | Some(1) => Ok(()),
                Some(byte) => Err(format!("the child reads {byte}")),
            })
        };
        check(Syncs::Honest).unwrap();
        check(Syncs::None).expect_err("negative control");
    }
}

#[test]
fn write_fails_until_write_id_is_durable() {
    for options in [CreateOptions::dynamic(SIZE), CreateOptions::fixed(SIZE)] {
        let (parent, child) = pair(&options);
        let file = Arc::new(FaultyFile::new(parent));
        let disk = open_parent(file.clone());
        file.fail(|operation| matches!(operation, Operation::Sync).then_some(ErrorKind::Other));
        for _ in 0..2 {
            disk.write_at(&[IoSlice::new(&[2; 512])], AT).unwrap_err();
        }
        file.heal();
        write(&*disk, AT);
        assert_eq!(inherited(copy(&*file), &child), None);
    }
}
