//! Detects secret files with overly broad permissions.

/// A user and group ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ids {
    /// The user ID.
    pub user: u32,
    /// The group ID.
    pub group: u32,
}

/// Returns a warning if the permissions of the secret file `name` are broader than necessary. `owner` is the
/// file's owner, and `process` is the user and group that must be able to read the file.
#[must_use]
pub fn note(name: &str, mode: u32, owner: Ids, process: Ids) -> Option<String> {
    // An unprivileged service needs group permissions to read a root-owned file. So accept read access for
    // the service's group, but not write access.
    let serves_group = owner.user == 0 && process.user != 0;
    let (allowed, command) = if serves_group && owner.group == process.group {
        (0o740, format!("chmod 640 {name}"))
    } else if serves_group {
        (0o700, format!("chgrp {} {name} && chmod 640 {name}", process.group))
    } else {
        (0o700, format!("chmod 600 {name}"))
    };
    let exposed = mode & 0o777 & !allowed != 0;
    exposed.then(|| format!("the secret file {name} can be read by others; {command} restricts access to it"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_file_with_broad_permissions_causes_a_warning() {
        let (root, service, user) =
            (Ids { user: 0, group: 0 }, Ids { user: 99, group: 98 }, Ids { user: 1000, group: 98 });
        let of_service = Ids { user: 0, group: 98 };
        for (mode, owner, process, advice) in [
            (0o100600, user, user, None),
            (0o100400, service, service, None),
            (0o100640, service, service, Some("; chmod 600 /s ")),
            (0o100604, root, root, Some("; chmod 600 /s ")),
            (0o100640, root, root, Some("; chmod 600 /s ")),
            (0o100640, of_service, service, None),
            (0o100644, of_service, service, Some("; chmod 640 /s ")),
            (0o100660, of_service, service, Some("; chmod 640 /s ")),
            (0o100644, root, service, Some("; chgrp 98 /s && chmod 640 /s ")),
            // Expect a warning for a group-readable file that another non-root user owns, because anyone
            // could be in the group.
            (0o100640, user, service, Some("; chmod 600 /s ")),
        ] {
            let note = note("/s", mode, owner, process);
            assert_eq!(note.is_some(), advice.is_some(), "{mode:o} {owner:?} {process:?}: {note:?}");
            assert!(note.unwrap_or_default().contains(advice.unwrap_or_default()), "{mode:o} {owner:?}");
        }
    }
}
