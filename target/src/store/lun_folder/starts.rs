//! The file `starts`, which lists the start numbers that a LUN's state has had, one on each line.
//!
//! An image records the number of its last start. A copy of the state from before that start never has the
//! number, however often it is started with other files.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;

use crate::store::identity::LunIdentity;

pub(super) const STARTS: &str = "starts";

/// Adds `number` to the list in `folder`. This may fail or be lost in a power cut, because the identity
/// holds the two latest numbers too.
pub(super) fn add(folder: &Path, number: u64) {
    let file = File::options().append(true).create(true).open(folder.join(STARTS));
    drop(file.and_then(|mut file| file.write_all(format!("{number:016x}\n").as_bytes())));
}

/// Whether the state `identity` in `folder` has had the start `number`.
pub(crate) fn has_start(folder: &Path, identity: &LunIdentity, number: u64) -> bool {
    let is_listed = || {
        let list = fs::read(folder.join(STARTS)).unwrap_or_default();
        String::from_utf8_lossy(&list).contains(&format!("{number:016x}\n"))
    };
    // Every state begins with 0. Compare the numbers too, because a copy made with `cp -al` shares the list.
    identity.starts[1] >= number && (number == 0 || identity.starts.contains(&number) || is_listed())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::Access;
    use crate::store::{LunFolder, StateLocation};

    #[test]
    fn each_start_of_a_device_has_a_new_number_that_the_state_remembers() {
        let folder = tempfile::tempdir().unwrap();
        let state = StateLocation::Folder(folder.path().into());
        let start = |random| {
            let settled = LunFolder::settle(&state, "/dev/null".as_ref(), Access::ReadWrite, [random; 8]);
            LunFolder::state_in(settled.unwrap().begin().unwrap().path()).unwrap()
        };
        let [(_, first), _, _, (path, last)] = [1, 2, 3, 4].map(start);
        assert!(has_start(&path, &last, first.starts[1]));
        assert!(!has_start(&path, &last, first.starts[1] + 1));
        assert!(!has_start(&path, &first, last.starts[1]));
    }
}
