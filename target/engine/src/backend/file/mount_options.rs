//! Options of network file systems that weaken flushes or locks.

use lunkeep_host::file_system::Kind;
use lunkeep_host::mounts;
use procfs::process::MountInfo;

use super::HostFile;

/// A mount option, as mountinfo shows it (`cifs_show_options` and `nfs_show_mount_options` in Linux).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Hazard {
    #[error("its file system is mounted with `nostrictsync`, which drops flushes; mount it without that")]
    NoFlushes,
    #[error("its file system is mounted with `{0}`, so other hosts cannot see that it is in use")]
    LocalLocks(&'static str),
}

/// The most dangerous option of the mount that contains `file`. `None` if the mount has no dangerous option,
/// or cannot be found.
pub fn hazard(file: &HostFile) -> Option<Hazard> {
    let file = file.descriptor().upgrade()?;
    if !matches!(Kind::of(&*file), Kind::Nfs | Kind::Smb) {
        return None;
    }
    hazard_of(&mounts::entry_of(&file)?)
}

fn hazard_of(MountInfo { super_options: options, .. }: &MountInfo) -> Option<Hazard> {
    if options.contains_key("nostrictsync") {
        return Some(Hazard::NoFlushes);
    }
    let is_set = |name: &&str| options.get(*name).is_some_and(|value| value.as_deref() != Some("none"));
    ["nolock", "nobrl", "local_lock"].into_iter().find(is_set).map(Hazard::LocalLocks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsafe_nfs_and_smb_mount_options_are_detected() {
        for (mount, hazard) in [
            ("cifs //s/a rw,vers=3.1.1,cache=strict", None),
            ("cifs //s/a rw,nobrl,nostrictsync", Some(Hazard::NoFlushes)),
            ("cifs //s/a rw,nobrl", Some(Hazard::LocalLocks("nobrl"))),
            ("nfs4 s:/a rw,hard,local_lock=none", None),
            ("nfs4 s:/a rw,hard,local_lock=flock", Some(Hazard::LocalLocks("local_lock"))),
            ("nfs s:/a rw,nolock,local_lock=all", Some(Hazard::LocalLocks("nolock"))),
        ] {
            let info = MountInfo::from_line(&format!("36 25 0:44 / /mnt rw - {mount}")).unwrap();
            assert_eq!(hazard_of(&info), hazard, "{mount}");
        }
    }
}
