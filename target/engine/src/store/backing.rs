//! Records which backing files a qcow2 image had when it was written.
//!
//! The record is an extended attribute, so that it follows the image, and a new image under its name has none.

use std::fs::File;

use rustix::fs::{XattrFlags, fgetxattr, fremovexattr, fsetxattr};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::record::{self, Record};

const ATTRIBUTE: &str = "user.lunkeep.backing";
/// XATTR_SIZE_MAX of Linux.
const ATTRIBUTE_LEN_MAX: usize = 1 << 16;

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackingFiles {
    /// The backing chain, starting at the direct parent. Each file is followed by its extent files.
    pub files: Vec<BackingFile>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackingFile {
    /// The last component of the path by which this file is referenced.
    pub name: String,
    pub len: u64,
    /// Modification time in milliseconds since 1970.
    pub modified: i64,
}

impl Record for BackingFiles {
    const KIND: &'static str = "backing files";
    const VERSION: u32 = 1;
}

impl BackingFiles {
    /// Reads the list of backing files from the extended attribute of `image`. `None` if the attribute is
    /// missing or invalid.
    pub fn attached_to(image: &File) -> Option<Self> {
        let mut bytes = vec![0; ATTRIBUTE_LEN_MAX];
        let len = fgetxattr(image, ATTRIBUTE, &mut bytes[..]).ok()?;
        record::decode(&bytes[..len]).ok()
    }

    /// Stores the record in an extended attribute of `image`, if its file system has those. An empty record
    /// removes the attribute.
    pub fn attach_to(&self, image: &File) -> std::io::Result<()> {
        if Self::attached_to(image).unwrap_or_default() == *self {
            return Ok(());
        }
        let changed = if self.files.is_empty() {
            fremovexattr(image, ATTRIBUTE)
        } else {
            fsetxattr(image, ATTRIBUTE, &record::encode(self, 0)?, XattrFlags::empty())
        };
        match changed {
            Err(Errno::NOTSUP) => Ok(()),
            changed => changed.map_err(Into::into).and_then(|()| image.sync_all()),
        }
    }

    /// Whether the length or modification time in `now` differs from the values recorded for that backing
    /// file. False if no file of that name is recorded, which is normal after a rebase or an external
    /// snapshot.
    pub fn has_changed(&self, now: &BackingFile) -> bool {
        // tar and some file systems keep only whole seconds.
        let has_time = |old: i64| [old, old - old.rem_euclid(1000)].contains(&now.modified);
        let mut named = self.files.iter().filter(|old| old.name == now.name).peekable();
        named.peek().is_some() && !named.any(|old| old.len == now.len && has_time(old.modified))
    }
}
