//! The extended attribute that names the path and the LUN under which an image was last served writable.
//!
//! `mv` preserves the attribute, also across file systems, so the target can find the state directory of a
//! renamed image. The value is `NAA INODE:BTIME PATH`. The target compares the inode number and birth time (in
//! nanoseconds, or 0 if unknown) with those of the image to distinguish the original file from a copy.

use std::fs::{File, Metadata};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{XattrFlags, fgetxattr, fremovexattr, fsetxattr, getxattr};

use super::HostFile;
use crate::image::BlockFile as _;
use crate::store::Naa;
use crate::store::claims::ImageId;

const ATTRIBUTE: &str = "user.lunkeep.lun";
/// Enough for a designator, two 64-bit numbers and `PATH_MAX`.
const VALUE_LEN_MAX: usize = 17 + 42 + 4096;

/// The LUN and the path under which an image, or the file that it was copied from, was last served.
pub(crate) struct ServedAs {
    pub(crate) naa: Naa,
    pub(crate) path: PathBuf,
    /// Whether the image is the served file, or has replaced it in a snapshot or a similar operation.
    pub(crate) is_original: bool,
}

fn file_id(file: &Metadata) -> String {
    let ImageId { inode, born } = ImageId::of(file);
    format!("{inode}:{}", born.unwrap_or(0))
}

fn value(naa: Naa, file_id: &str, path: &Path) -> String {
    format!("{naa} {file_id} {}", path.display())
}

pub(crate) fn read(image: &Path) -> Option<ServedAs> {
    let mut value = vec![0; VALUE_LEN_MAX];
    let len = getxattr(image, ATTRIBUTE, &mut value[..]).ok()?;
    let mut fields = str::from_utf8(&value[..len]).ok()?.splitn(3, ' ');
    let (naa, id, path) = (fields.next()?.parse().ok()?, fields.next()?, fields.next()?.into());
    Some(ServedAs { naa, path, is_original: image.metadata().is_ok_and(|file| file_id(&file) == id) })
}

/// Passes the attribute of `image` on to `successor`, which is about to replace it.
pub(crate) fn inherit(successor: &File, image: &Path) {
    let Some(ServedAs { naa, path, is_original }) = read(image) else { return };
    let id = successor.metadata().ok().filter(|_| is_original).map_or("0:0".into(), |file| file_id(&file));
    let _ = fsetxattr(successor, ATTRIBUTE, value(naa, &id, &path).as_bytes(), XattrFlags::empty());
}

impl HostFile {
    /// Removes the attribute.
    pub(crate) fn forget_served_as(&self) -> io::Result<()> {
        Ok(fremovexattr(&self.file, ATTRIBUTE)?)
    }

    /// Records that this file is served as LUN `naa` from `path`, if its file system has extended attributes.
    pub(crate) fn note_served_as(&self, naa: Naa, path: &Path) {
        let Some(file) = self.file.metadata().ok().filter(|_| !self.is_device()) else { return };
        let (value, mut old) = (value(naa, &file_id(&file), path), vec![0; VALUE_LEN_MAX]);
        if !fgetxattr(&self.file, ATTRIBUTE, &mut old[..]).is_ok_and(|len| old[..len] == *value.as_bytes()) {
            // The attribute changes the ctime, which must not look like a change by another process.
            self.renew_cache_record();
            let _ = fsetxattr(&self.file, ATTRIBUTE, value.as_bytes(), XattrFlags::empty());
        }
    }
}
