//! Checks whether something is mounted on a directory.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use procfs::process::MountInfo;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxAttributes, StatxFlags, statx};
use rustix::io::Errno;

use crate::answer::Answer;

/// Whether anything is mounted on `path`, which may be a file.
pub fn is_mount_root(path: &Path) -> Answer {
    match statx(CWD, path, AtFlags::empty(), StatxFlags::empty()) {
        Ok(found) if found.stx_attributes_mask.contains(StatxAttributes::MOUNT_ROOT) => {
            found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT).into()
        }
        Err(Errno::NOENT | Errno::NOTDIR) => Answer::No,
        // The attribute exists since Linux 5.8.
        _ => match (id_at(path), path.parent().and_then(id_at)) {
            (Some(own), Some(above)) => Answer::from(own != above),
            _ => Answer::Unknown,
        },
    }
}

/// Whether a mount makes `folder` show other files than those that lie under it. That is so for another file
/// system and for a bind mount of another directory, but not for a Btrfs subvolume, or for a directory that is
/// bound onto itself, as systemd does for `ReadWritePaths=`.
pub fn is_mounted(folder: &Path) -> Answer {
    let Some(parent) = folder.parent() else { return Answer::Yes };
    match is_mount_root(folder) {
        Answer::No => return Answer::No,
        Answer::Yes if let Some(shows_others) = shows_other_files(folder) => return shows_others.into(),
        Answer::Yes | Answer::Unknown => {}
    }
    match (folder.metadata(), parent.metadata()) {
        (Ok(own), Ok(above)) if own.dev() != above.dev() => Answer::Yes,
        (Err(error), _) if error.kind() == ErrorKind::NotFound => Answer::No,
        _ => Answer::Unknown,
    }
}

/// Goes down the mounts that are stacked on `folder`, and looks for one that changes what it shows.
fn shows_other_files(folder: &Path) -> Option<bool> {
    let mut id = id_at(folder)?;
    let table = table()?;
    let point = &table.iter().find(|entry| entry.mnt_id == id)?.mount_point;
    for _ in &table {
        let mount = table.iter().find(|entry| entry.mnt_id == id)?;
        if mount.mount_point != *point {
            return Some(false);
        }
        let below = table.iter().find(|entry| entry.mnt_id == mount.pid)?;
        let covered = Path::new(&below.root).join(point.strip_prefix(&below.mount_point).ok()?);
        if mount.majmin != below.majmin || Path::new(&mount.root) != covered {
            return Some(true);
        }
        id = below.mnt_id;
    }
    None
}

/// The mount that holds `file`.
#[must_use]
pub fn entry_of(file: &File) -> Option<MountInfo> {
    let id = id_of(file)?;
    table()?.into_iter().find(|entry| entry.mnt_id == id)
}

fn id_at(path: &Path) -> Option<i32> {
    id_of(&rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?.into())
}

/// fdinfo has had the mount's ID since Linux 3.15. statx(2) has it only since 5.8.
fn id_of(file: &File) -> Option<i32> {
    let info = fs::read_to_string(format!("/proc/thread-self/fdinfo/{}", file.as_raw_fd())).ok()?;
    info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?.trim().parse().ok()
}

/// Any user may mount something on a path that is not UTF-8, which must not hide the other mounts.
fn table() -> Option<Vec<MountInfo>> {
    let bytes = fs::read("/proc/thread-self/mountinfo").ok()?;
    Some(String::from_utf8_lossy(&bytes).lines().filter_map(|line| MountInfo::from_line(line).ok()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_of_an_open_file_is_found() {
        let mount = entry_of(&File::open("/proc/self/status").unwrap()).unwrap();
        assert_eq!((&*mount.fs_type, mount.mount_point.to_str()), ("proc", Some("/proc")));
    }

    #[test]
    fn only_a_mount_point_is_mounted() {
        let answers = ["/proc", "/proc/self", "/proc/missing"].map(|folder| is_mounted(Path::new(folder)));
        assert_eq!(answers, [Answer::Yes, Answer::No, Answer::No]);
    }
}
