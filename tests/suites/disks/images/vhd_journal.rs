//! Tests the on-disk format of the VHD sidecar journal, using the files in `fixtures/vhd-journal-1` that a
//! killed `serve` left behind.

use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::{fs, io};

use lunkeep_target::backend::file::{HostEnvironment, HostFile, ParentFolders};
use lunkeep_target::image::{Access, Environment, Format};
use lunkeep_tests::target::Folder;
use uuid::Uuid;

const PARENT: &[u8] = include_bytes!("../../../../fixtures/vhd-journal-1/parent.vhd");
const CHILD: &[u8] = include_bytes!("../../../../fixtures/vhd-journal-1/child.vhd");
const JOURNAL: &[u8] = include_bytes!("../../../../fixtures/vhd-journal-1/journal");

#[derive(Debug)]
struct FixedBootId(Uuid);

impl Environment for FixedBootId {
    fn random_guid(&self) -> io::Result<Uuid> {
        HostEnvironment.random_guid()
    }
    fn boot_id(&self) -> Uuid {
        self.0
    }
    fn unix_time(&self) -> u64 {
        HostEnvironment.unix_time()
    }
}

/// In the fixture, the write to sector 1 of the child was flushed. The writes to sector 2 (same block) and
/// sector 1024 (new block) were acknowledged but not flushed.
#[test]
fn version_1_journal_is_replayed_unless_host_rebooted() {
    let same_boot = Uuid::from_slice(&JOURNAL[16..32]).unwrap();
    for (boot, expected) in [(same_boot, [1, 2, 3]), (Uuid::from_u128(1), [1, 0, 0])] {
        let folder = Folder::new();
        folder.write("parent.vhd", PARENT);
        let child = folder.write("child.vhd", CHILD);
        let sidecar =
            folder.write(&format!(".lunkeep-open-{}", fs::metadata(&child).unwrap().ino()), JOURNAL);
        let file = HostFile::open(&child, Access::ReadWrite).unwrap();
        file.allow_sidecar(true);
        let lineage = ParentFolders::new(&[]).unwrap().lineage(&file).unwrap();
        let env: Arc<dyn Environment> = Arc::new(FixedBootId(boot));
        let disk = Format::Vhd.open_in(Arc::new(file), Access::ReadWrite, &env, &lineage).unwrap();
        for (sector, byte) in [1, 2, 1024].into_iter().zip(expected) {
            let mut bytes = [0xff; 512];
            disk.read_at(&mut bytes, sector * 512).unwrap();
            assert_eq!(bytes, [byte; 512], "sector {sector}");
        }
        assert!(!sidecar.exists());
    }
}
