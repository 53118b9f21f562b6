//! The metadata area and the content identifier in a LUN's state directory.

use std::fs;

use lunkeep_tests::target::Target;
use lunkeep_tests::wire::rw16;

use super::fixture;
use super::target_state::rebind;
use super::tools::{self, TODAY, pattern};

const FLAGS: &str = "--disk disk.img,size=8M";
/// The LBA of the last 4 KiB of the metadata area.
const LBA: u64 = (0x4c4b << 48) / 512 + 2040;

fn content_id(target: &Target) -> Vec<u8> {
    target.login(2).command_in(0, &[0x12, 1, 0xd4, 0, 255, 0], 255).data[12..20].to_vec()
}

#[test]
fn metadata_area_survives_upgrade() {
    let archives = fixture::archives("metadata-area", |programs, folder| {
        let target = tools::serve(programs, folder, FLAGS);
        for (old, new) in [(vec![0; 4096], pattern(1)), (pattern(1), pattern(2))] {
            assert_eq!(target.login(1).command_out(0, &rw16(0x89, LBA, 8), &[old, new].concat()).status, 0);
        }
        folder.write("content-id", content_id(&target));
        target.stop();
    });
    for archive in archives {
        // A restored backup is a different file, so it gets a new content identifier.
        for in_place in [true, false] {
            let folder = archive.unpack();
            if in_place {
                rebind(&folder);
            }
            let target = tools::serve(TODAY, &folder, FLAGS);
            assert_eq!(target.login(1).read16(0, LBA, 8, 512).data, pattern(2));
            assert_eq!(content_id(&target) == fs::read(folder.file("content-id")).unwrap(), in_place);
            target.stop();
        }
    }
}
