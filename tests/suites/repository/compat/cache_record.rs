//! The cache identifier in the extended attribute `user.lunkeep.cache` of an image.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use lunkeep_tests::report::skip;
use lunkeep_tests::target::Target;
use rustix::fs::{XattrFlags, major, minor, setxattr, statfs};
use sha2::{Digest, Sha256};

use super::fixture;
use super::tools::{self, TODAY};

const ATTRIBUTE: &str = "user.lunkeep.cache";
const FLAGS: &str = "--disk disk.img,size=8M";
const TMPFS_MAGIC: i128 = 0x0102_1994;

fn cache_id(target: &Target) -> Vec<u8> {
    target.login(2).command_in(0, &[0x12, 1, 0xd4, 0, 255, 0], 255).data[20..36].to_vec()
}

/// The hash that release 0.1.1 would store for `image`. It identifies the current boot, mount and inode.
fn identity(image: &Path) -> Option<Vec<u8>> {
    let file = image.metadata().unwrap();
    let mount = if i128::from(statfs(image).unwrap().f_type) == TMPFS_MAGIC {
        0
    } else {
        let device =
            fs::read_link(format!("/sys/dev/block/{}:{}", major(file.dev()), minor(file.dev()))).ok()?;
        let directory = |kind| Path::new("/sys/fs").join(kind).join(device.file_name()?).metadata().ok();
        ["ext4", "xfs"].into_iter().find_map(directory)?.ino()
    };
    let born = file.created().ok()?.duration_since(UNIX_EPOCH).unwrap().as_nanos();
    let mut hash = Sha256::new().chain_update(tools::boot_id()).chain_update(born.to_be_bytes());
    [mount, file.dev(), file.ino()].into_iter().for_each(|number| hash.update(number.to_be_bytes()));
    Some(hash.finalize()[..16].to_vec())
}

#[test]
#[ignore = "system tier"]
fn cache_identifier_survives_upgrade() {
    if !tools::has_attributes() {
        return;
    }
    let archives = fixture::archives("cache-attribute", |programs, folder| {
        let target = tools::serve(programs, folder, FLAGS);
        tools::write_pattern(&mut target.login(1), 1);
        folder.write("cache-id", cache_id(&target));
        target.stop();
    });
    for archive in archives {
        // The cache identifier must survive an in-place upgrade, but change if the image was restored from a
        // backup.
        for in_place in [true, false] {
            let folder = archive.unpack();
            let image = folder.file("disk.img");
            let (_, mut record) = tools::attributes(&image, ATTRIBUTE).pop().expect("a cache record");
            if in_place {
                let Some(identity) = identity(&image) else {
                    return skip("", "needs TMPDIR on ext4, XFS or tmpfs");
                };
                record[18..34].copy_from_slice(&identity);
            }
            // The fixture's cache record expired long ago, so move its expiry time into the future.
            record[34..42].fill(0x7f);
            setxattr(&image, ATTRIBUTE, &record, XattrFlags::REPLACE).unwrap();
            let target = tools::serve(TODAY, &folder, FLAGS);
            assert_eq!(cache_id(&target) == fs::read(folder.file("cache-id")).unwrap(), in_place);
        }
    }
}
