//! Identifies a block device by what the kernel reports in sysfs, since its name and number can change.

use std::fs;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use lunkeep_host::boot;
use rustix::fs::{major, minor};
use rustix::io::Errno;

use crate::store::claims::ImageId;
use crate::store::stat;

/// The sysfs attributes that uniquely identify a device-mapper, MD, NVMe or SCSI device.
const UNIQUE: [&str; 4] = ["dm/uuid", "md/uuid", "wwid", "device/wwid"];

/// The unit of a partition's `start` and `size`, whatever the device's sectors are.
const SECTOR: u64 = 512;

/// Where a file or device stores its data.
#[derive(Debug, PartialEq, Eq)]
pub struct Extent {
    /// A unique identifier of this file or device.
    pub name: String,
    /// The identifier of the underlying disk or file, after resolving partitions and loop devices.
    pub base: String,
    /// The range that this extent occupies in `base`.
    pub bytes: Range<u64>,
    /// The path of the underlying file; `None` if `base` is not a file.
    pub(crate) file: Option<PathBuf>,
}

impl Extent {
    fn whole(name: String, file: Option<PathBuf>) -> Self {
        Self { base: name.clone(), name, bytes: 0..u64::MAX, file }
    }

    /// The part of this extent that starts at `offset`. With a `len` of 0 it extends to the end.
    fn part(self, suffix: &str, offset: u64, len: u64) -> Self {
        let start = self.bytes.start.saturating_add(offset);
        let end = if len == 0 { self.bytes.end } else { self.bytes.end.min(start.saturating_add(len)) };
        Self { name: format!("{} {suffix}", self.name), bytes: start..end, ..self }
    }
}

/// Identifies the storage behind the file or block device at `path`. Returns `None` for a device that has no
/// unique ID in sysfs.
pub fn identify(path: &Path) -> io::Result<Option<Extent>> {
    let Some(found) = stat::metadata(path)? else { return Ok(None) };
    if found.is_file() {
        // Inode numbers repeat between file systems, so add the creation time, or else the device number.
        let ImageId { inode, born } = ImageId::of(&found);
        let name = format!("file-{inode}-{}", born.unwrap_or(found.dev()));
        return Ok(Some(Extent::whole(name, stat::optional(path, path.canonicalize())?)));
    }
    sysfs_folder(found.rdev())?.map_or(Ok(None), |device| in_sysfs(&device))
}

/// Whether two block devices are on different disks that report the same ID. These can be two paths to one
/// disk, or disks whose ID is not unique, as with tgt's default designators.
pub fn have_duplicate_id(one: &Path, other: &Path) -> bool {
    let disk = |path: &Path| {
        let device = sysfs_folder(path.metadata().ok()?.rdev()).ok()??;
        let disk = if device.join("partition").exists() { device.parent()?.into() } else { device };
        Some((unique_id(&disk).ok()??, disk))
    };
    let Some((id, own)) = disk(one) else { return false };
    disk(other).is_some_and(|(other_id, other)| id == other_id && own != other)
}

fn sysfs_folder(number: u64) -> io::Result<Option<PathBuf>> {
    let link = PathBuf::from(format!("/sys/dev/block/{}:{}", major(number), minor(number)));
    stat::optional(&link, link.canonicalize())
}

fn attribute(device: &Path, name: &str) -> io::Result<Option<String>> {
    let path = device.join(name);
    let text = match fs::read_to_string(&path) {
        // Linux's `scsi_vpd_lun_id` returns these for a disk without VPD page 83h or a usable designator.
        Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NXIO | Errno::INVAL)) => None,
        text => stat::optional(&path, text)?,
    };
    Ok(text.map(|text| text.trim_end_matches('\n').to_owned()).filter(|text| !text.trim().is_empty()))
}

fn unique_id(device: &Path) -> io::Result<Option<String>> {
    for name in UNIQUE {
        if let Some(value) = attribute(device, name)? {
            return Ok(Some(format!("{name} {value}")));
        }
    }
    Ok(None)
}

fn in_sysfs(device: &Path) -> io::Result<Option<Extent>> {
    let number = |name| attribute(device, name).map(|text| text?.parse::<u64>().ok());
    if let Some(disk) = attribute(device, "partition")?.and(device.parent()) {
        let range = number("start")?.zip(number("size")?);
        return Ok(in_sysfs(disk)?.zip(range).map(|(whole, (start, size))| {
            let [offset, len] = [start, size].map(|sectors| sectors.saturating_mul(SECTOR));
            whole.part(&format!("from sector {start}"), offset, len)
        }));
    }
    let Some(file) = attribute(device, "loop/backing_file")? else {
        return Ok(unique_id(device)?.map(|id| Extent::whole(id, None)));
    };
    let whole = match identify(file.as_ref())? {
        // The backing file is deleted or in another mount namespace. Identify the loop device by `diskseq`,
        // which changes with each attachment (Linux 5.15).
        None => boot::procfs_id()
            .or_else(boot::current)
            .zip(number("diskseq")?)
            .map(|(boot, sequence)| Extent::whole(format!("loop-{boot}-{sequence}"), Some(file.into()))),
        whole => whole,
    };
    let range = number("loop/offset")?.zip(number("loop/sizelimit")?);
    Ok(whole.zip(range).map(|(whole, (offset, len))| whole.part(&format!("from byte {offset}"), offset, len)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_does_not_depend_on_the_device_name() {
        let sysfs = tempfile::tempdir().unwrap();
        for (path, text) in [
            ("sda/device/wwid", "naa.1"),
            ("sda/sda1/partition", "1"),
            ("sda/sda1/start", "2048"),
            ("sda/sda1/size", "2048"),
            ("sdb/device/wwid", "naa.1"),
            ("dm-0/dm/uuid", "LVM-x"),
            ("dm-1/dm/uuid", ""),
        ] {
            let path = sysfs.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        }
        let of = |name| in_sysfs(&sysfs.path().join(name)).unwrap();
        assert_eq!(of("sda"), of("sdb"));
        let Extent { name, base, bytes, .. } = of("sda/sda1").unwrap();
        assert_eq!((&*name, &*base), ("device/wwid naa.1 from sector 2048", "device/wwid naa.1"));
        assert_eq!(bytes, 1 << 20..2 << 20);
        assert_eq!((of("dm-0").unwrap().name, of("dm-1")), ("dm/uuid LVM-x".into(), None));
    }
}
