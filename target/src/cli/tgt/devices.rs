//! Identifies a block device by what the kernel reports in sysfs, since its name and number can change.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor};

use crate::store::claims::ImageId;

/// The attributes that are unique to a device: of device-mapper, MD, NVMe and SCSI.
const UNIQUE: [&str; 4] = ["dm/uuid", "md/uuid", "wwid", "device/wwid"];

/// Describes what the device `node` stores its data on. `None` if the kernel does not say.
pub(super) fn identify(node: &Metadata) -> Option<String> {
    in_sysfs(&sysfs_path(node)?)
}

/// What [`identify`] gives for a loop device over the whole of `file`.
pub(super) fn loop_over(file: &Metadata) -> String {
    format!("{} from byte 0", file_name(ImageId::of(file), file.dev()))
}

/// The backing file of `node`, if that is a loop device or one of its partitions.
pub(super) fn backing_file(node: &Metadata) -> Option<PathBuf> {
    let device = sysfs_path(node)?;
    let name =
        device.ancestors().take(2).find_map(|it| fs::read_to_string(it.join("loop/backing_file")).ok())?;
    Some(name.trim_end_matches('\n').into())
}

fn sysfs_path(node: &Metadata) -> Option<PathBuf> {
    let (major, minor) = (major(node.rdev()), minor(node.rdev()));
    Path::new("/sys/dev/block").join(format!("{major}:{minor}")).canonicalize().ok()
}

/// A unique name for a file. Without a creation time, inode numbers repeat between file systems.
pub(super) fn file_name(ImageId { inode, born }: ImageId, file_system: u64) -> String {
    format!("file-{inode}-{}", born.unwrap_or(file_system))
}

fn in_sysfs(device: &Path) -> Option<String> {
    let read = |name: &str| {
        let text = fs::read_to_string(device.join(name)).ok()?;
        Some(text.trim_end_matches('\n').to_owned()).filter(|text| !text.trim().is_empty())
    };
    if read("partition").is_some() {
        return Some(format!("{} from sector {}", in_sysfs(device.parent()?)?, read("start")?));
    }
    if let Some(file) = read("loop/backing_file") {
        let file = fs::metadata(file).ok()?;
        let file = if file.is_file() { file_name(ImageId::of(&file), file.dev()) } else { identify(&file)? };
        return Some(format!("{file} from byte {}", read("loop/offset")?));
    }
    UNIQUE.into_iter().find_map(|name| Some(format!("{name} {}", read(name)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_ignores_the_name() {
        let sysfs = tempfile::tempdir().unwrap();
        for (path, text) in [
            ("sda/device/wwid", "naa.1"),
            ("sda/sda1/partition", "1"),
            ("sda/sda1/start", "2048"),
            ("sdb/device/wwid", "naa.1"),
            ("dm-0/dm/uuid", "LVM-x"),
            ("dm-1/dm/uuid", ""),
        ] {
            let path = sysfs.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        }
        let of = |name| in_sysfs(&sysfs.path().join(name));
        assert_eq!(of("sda"), of("sdb"));
        assert_eq!(of("sda/sda1").unwrap(), "device/wwid naa.1 from sector 2048");
        assert_eq!((of("dm-0").unwrap(), of("dm-1")), ("dm/uuid LVM-x".into(), None));
    }
}
