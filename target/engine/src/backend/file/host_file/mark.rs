//! The mark of an image: an extended attribute that names the LUN as which it was last opened for writing.
//!
//! `mv` preserves the attribute, also across file systems, so it stays with an image that has left its state
//! behind. The value is `NAA INODE:BTIME REVISION FLAG PATH`. The inode number and birth time (in
//! nanoseconds, or 0 if unknown) distinguish the original file from a copy. FLAG is 2 if the state is not beside
//! the image. REVISION and other values of FLAG mean nothing since 0.1.3.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use lunkeep_host::mounts::is_mount_root;
use lunkeep_host::{Answer, replaced};
use rustix::fs::{XattrFlags, fgetxattr, fremovexattr, fsetxattr, getxattr};
use rustix::io::Errno;

use super::HostFile;
use crate::image::BlockFile as _;
use crate::store::Naa;
use crate::store::claims::ImageId;

const ATTRIBUTE: &str = replaced::MARK;
/// Enough for the numbers and `PATH_MAX`.
const VALUE_LEN_MAX: usize = 96 + 4096;
/// The errors of getxattr(2) for a missing file, and for an attribute that is missing, foreign or forbidden.
const ABSENT: [Errno; 7] =
    [Errno::NOENT, Errno::NOTDIR, Errno::NODATA, Errno::RANGE, Errno::NOTSUP, Errno::ACCESS, Errno::PERM];

pub struct Mark {
    pub naa: Naa,
    pub path: PathBuf,
    /// Whether the attribute was copied from the served file. A move to another file system counts too.
    pub is_copy: bool,
    /// Whether the state was in a server's state directory.
    pub is_elsewhere: bool,
}

fn id_text(ImageId { inode, born }: ImageId) -> String {
    format!("{inode}:{}", born.unwrap_or(0))
}

fn encode(naa: Naa, file: ImageId, path: &Path, is_elsewhere: bool) -> String {
    format!("{naa} {} {:032} {} {}", id_text(file), 0, if is_elsewhere { 2 } else { 0 }, path.display())
}

/// Sets the attribute, if the file system has extended attributes.
fn write(file: &File, value: &str) -> io::Result<()> {
    match fsetxattr(file, ATTRIBUTE, value.as_bytes(), XattrFlags::empty()) {
        Err(Errno::NOTSUP) => Ok(()),
        written => Ok(written?),
    }
}

pub fn read(image: &Path) -> io::Result<Option<Mark>> {
    let mut value = vec![0; VALUE_LEN_MAX];
    let len = match getxattr(image, ATTRIBUTE, &mut value[..]) {
        Err(error) if ABSENT.contains(&error) => return Ok(None),
        len => len?,
    };
    let text = String::from_utf8_lossy(&value[..len]);
    let [naa, id, _, flag, path] = text.splitn(5, ' ').collect::<Vec<_>>()[..] else { return Ok(None) };
    let is_copy = id != id_text(ImageId::of(&image.metadata()?));
    Ok(naa.parse().ok().map(|naa| Mark { naa, path: path.into(), is_copy, is_elsewhere: flag == "2" }))
}

/// Marks the new file `image`, which is about to be renamed to `path`.
pub fn initialize(image: &Path, naa: Naa, path: &Path) -> io::Result<()> {
    let file = File::open(image)?;
    write(&file, &encode(naa, ImageId::of(&file.metadata()?), path, false))
}

/// Passes the mark of `image` on to `successor`, which is about to replace it.
pub fn inherit(successor: &File, image: &Path) {
    let copy = || {
        let Some(Mark { naa, path, is_copy, is_elsewhere }) = read(image)? else { return Ok(()) };
        let id = if is_copy { ImageId::default() } else { ImageId::of(&successor.metadata()?) };
        write(successor, &encode(naa, id, &path, is_elsewhere))
    };
    copy().unwrap_or_else(|error| warn(image, &error));
}

fn warn(image: &Path, error: &io::Error) {
    tracing::warn!(
        image = %image.display(), %error,
        "cannot set {ATTRIBUTE}, so renaming the image without its state will not be detected"
    );
}

impl HostFile {
    #[doc(hidden)]
    pub fn remove_mark(&self) -> io::Result<()> {
        Ok(fremovexattr(&self.file, ATTRIBUTE)?)
    }

    /// Whether a command has [replaced] the content, but could not record that in the disk's state.
    #[doc(hidden)]
    pub fn was_replaced(&self) -> bool {
        replaced::is_noted(&self.file)
    }

    /// Notes a replacement if this file is mounted without its directory, and lacks the mark of the LUN `naa`. A
    /// command outside the container cannot leave the note if the previous file was deleted first.
    #[doc(hidden)]
    pub fn note_replacement_if_unmarked(&self, naa: Naa) {
        if is_mount_root(&self.path) != Answer::Yes {
            return;
        }
        let mark = read(&self.path).ok().flatten();
        let is_marked = mark.is_some_and(|mark| mark.naa == naa && mark.is_elsewhere);
        if !is_marked {
            // This fails on a file system without extended attributes, where a missing mark proves nothing.
            drop(replaced::write_note(&self.file));
        }
    }

    /// Ends [`Self::was_replaced`].
    #[doc(hidden)]
    pub fn acknowledge_replacement(&self) -> io::Result<()> {
        self.renew_cache_record();
        replaced::acknowledge(&self.file)
    }

    /// Records that this file is the LUN `naa` under the name `path`. A failure is only logged.
    #[doc(hidden)]
    pub fn set_mark(&self, naa: Naa, path: &Path, is_elsewhere: bool) {
        let Some(id) = self.id().filter(|_| !self.is_device()) else { return };
        let value = encode(naa, id, path, is_elsewhere);
        let mut old = vec![0; VALUE_LEN_MAX];
        if fgetxattr(&self.file, ATTRIBUTE, &mut old[..]).is_ok_and(|len| old[..len] == *value.as_bytes()) {
            return;
        }
        // The attribute changes the ctime, which must not look like a change by another process.
        self.renew_cache_record();
        write(&self.file, &value).unwrap_or_else(|error| warn(path, &error));
    }
}
