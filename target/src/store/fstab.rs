//! Reads the mount points in fstab(5).

use std::fs;
use std::io;
use std::path::{Component, Path, PathBuf};

use super::stat;

/// The number of symbolic links that Linux follows in one path (path_resolution(7)).
const LINKS_MAX: usize = 40;

struct Entry {
    device: String,
    point: PathBuf,
}

pub(super) fn path() -> PathBuf {
    // mount(8) uses the same environment variable.
    std::env::var_os("LIBMOUNT_FSTAB").map_or_else(|| "/etc/fstab".into(), PathBuf::from)
}

/// The mount points in `fstab` that are ancestors of the canonical `path`. Like mount(8), this follows
/// symbolic links.
pub(super) fn points_above(fstab: &Path, path: &Path) -> io::Result<Vec<PathBuf>> {
    // Another network or FUSE file system may hang.
    let mut avoided = read("/proc/self/mounts".as_ref())?;
    avoided.retain(|it| !it.device.starts_with("/dev/") && !path.starts_with(&it.point));
    let points = read(fstab)?.into_iter().filter_map(|it| resolve(it.point, &avoided));
    Ok(points.filter(|point| path.starts_with(point)).collect())
}

fn read(table: &Path) -> io::Result<Vec<Entry>> {
    Ok(parse(&String::from_utf8_lossy(&stat::optional(table, fs::read(table))?.unwrap_or_default())))
}

/// Skips swap, and tmpfs and ramfs, which are empty when mounted.
fn parse(table: &str) -> Vec<Entry> {
    let entry = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [device, point, kind, ..]
            if !device.starts_with('#') && !["swap", "tmpfs", "ramfs"].contains(&kind) =>
        {
            let point = point.replace("\\040", " ").replace("\\011", "\t").into();
            Some(Entry { device: device.into(), point })
        }
        _ => None,
    };
    table.lines().filter_map(entry).filter(|it| it.point.is_absolute()).collect()
}

/// Resolves the links in `path`, which need not exist. Returns `None` instead of entering an `avoided` mount.
fn resolve(mut path: PathBuf, avoided: &[Entry]) -> Option<PathBuf> {
    for _ in 0..LINKS_MAX {
        let (mut real, mut rest) = (PathBuf::new(), path.components());
        let target = loop {
            match rest.next() {
                None => return Some(real),
                Some(Component::ParentDir) => _ = real.pop(),
                Some(name) => real.push(name),
            }
            if avoided.iter().any(|it| it.point == real) {
                return None;
            }
            if let Ok(target) = real.read_link() {
                break target;
            }
        };
        path = real.parent()?.join(target).join(rest);
    }
    None
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn fstab_is_parsed() {
        let text = "# /dev/a /old ext4\n\nUUID=1\t/my\\040disks/  xfs noauto 0 2\ntmpfs /tmp tmpfs\n/s /s swap\nbad\n";
        assert_eq!(Vec::from_iter(parse(text).into_iter().map(|it| it.point)), [Path::new("/my disks")]);
    }

    #[test]
    fn links_are_resolved_outside_avoided_mounts() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name| folder.path().canonicalize().unwrap().join(name);
        fs::create_dir(at("nfs")).unwrap();
        for (link, target) in [("home", at("nfs/up")), ("nfs/up", "../real".into()), ("loop", "loop".into())]
        {
            symlink(target, at(link)).unwrap();
        }
        assert_eq!(resolve(at("home/disks"), &[]), Some(at("real/disks")));
        assert_eq!(resolve(at("home/disks"), &[Entry { device: "host:/".into(), point: at("nfs") }]), None);
        assert_eq!(resolve(at("loop"), &[]), None);
    }
}
