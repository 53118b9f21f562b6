//! The extended attribute that names the path and the LUN under which an image was last served writable.
//!
//! It follows the image through `mv`, also to another file system, and so leads to a state directory that was
//! left behind. Its value is the NAA designator in hexadecimal, a space, and the path.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{XattrFlags, fgetxattr, fremovexattr, fsetxattr, getxattr};
use rustix::io::Errno;

use super::HostFile;
use crate::image::BlockFile as _;
use crate::store::Naa;

const ATTRIBUTE: &str = "user.lunkeep.lun";
/// Enough for a designator and `PATH_MAX`.
const VALUE_LEN_MAX: usize = 17 + 4096;

fn value_at(image: &Path) -> Option<Vec<u8>> {
    let mut value = vec![0; VALUE_LEN_MAX];
    let len = getxattr(image, ATTRIBUTE, &mut value[..]).ok()?;
    value.truncate(len);
    Some(value)
}

/// The LUN and the path under which `image`, or the file that it was copied from, was last served.
pub(crate) fn read(image: &Path) -> Option<(Naa, PathBuf)> {
    let value = String::from_utf8(value_at(image)?).ok()?;
    let (naa, path) = value.split_once(' ')?;
    Some((naa.parse().ok()?, path.into()))
}

/// Copies the attribute of the image at `path` to `successor`, which is about to replace it.
pub(crate) fn inherit(successor: &File, path: &Path) {
    if let Some(value) = value_at(path) {
        let _ = fsetxattr(successor, ATTRIBUTE, &value, XattrFlags::empty());
    }
}

impl HostFile {
    /// Removes the attribute, and returns whether the file had it.
    pub(crate) fn forget_served_as(&self) -> io::Result<bool> {
        match fremovexattr(&self.file, ATTRIBUTE) {
            Ok(()) => Ok(true),
            Err(Errno::NODATA | Errno::NOTSUP) => Ok(false),
            // Device nodes cannot have user attributes (xattr(7)).
            Err(Errno::PERM) if self.is_device() => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Records that this file is served as LUN `naa` from `path`, if its file system has extended attributes.
    pub(crate) fn note_served_as(&self, naa: Naa, path: &Path) {
        let (value, mut old) = (format!("{naa} {}", path.display()), vec![0; VALUE_LEN_MAX]);
        match fgetxattr(&self.file, ATTRIBUTE, &mut old[..]) {
            Ok(len) if old[..len] == *value.as_bytes() => {}
            _ if self.is_device() => {}
            _ => {
                // The attribute changes the ctime, which must not look like a change by another process.
                self.renew_cache_record();
                let _ = fsetxattr(&self.file, ATTRIBUTE, value.as_bytes(), XattrFlags::empty());
            }
        }
    }
}
