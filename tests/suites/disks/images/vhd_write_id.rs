//! A VHD child detects that its parent has been written, on storage without attributes and times.

use std::io::{ErrorKind, IoSlice};
use std::sync::Arc;

use lunkeep_target::image::{Access, BlockFile, CreateOptions, Disk, Format, MemoryFile, OpenErrorKind};
use lunkeep_tests::chain::Folder;
use lunkeep_tests::faulty_file::{FaultyFile, Operation};
use lunkeep_tests::test_environment::TestEnvironment;

use super::operations::copy;

const SIZE: u64 = 2 << 20;
/// An offset that the fingerprint does not sample.
const AT: u64 = SIZE - 512;

fn write(disk: &dyn Disk, at: u64) {
    disk.write_at(&[IoSlice::new(&[1; 512])], at).unwrap();
    disk.close().unwrap();
}

/// Returns a parent with ones at `AT`, and a child that got its fingerprint when it was opened for writing.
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

#[test]
fn child_refuses_a_changed_parent() {
    for options in [CreateOptions::dynamic(SIZE), CreateOptions::fixed(SIZE)] {
        let (parent, child) = pair(&options);
        assert_eq!(inherited(parent.clone(), &child), Some(1));
        let parent = Arc::new(parent);
        open_parent(parent.clone()).write_zeroes(AT, 512, false).unwrap();
        assert_eq!(inherited(copy(&*parent), &child), None);
    }
}

#[test]
fn first_write_fails_until_the_footers_are_durable() {
    for options in [CreateOptions::dynamic(SIZE), CreateOptions::fixed(SIZE)] {
        let (parent, child) = pair(&options);
        let file = Arc::new(FaultyFile::new(parent));
        let disk = open_parent(file.clone());
        file.fail(|operation| matches!(operation, Operation::Sync).then_some(ErrorKind::Other));
        for _ in 0..2 {
            disk.write_at(&[IoSlice::new(&[2; 512])], AT).unwrap_err();
        }
        file.heal();
        assert_eq!(inherited(copy(&*file), &child), Some(1));
        write(&*disk, AT);
    }
}
