//! The extended attribute that describes the LUN as which an image was last served writable.
//!
//! `mv` preserves the attribute, also across file systems, so it stays with an image that has left its state
//! behind. The value is `NAA INODE:BTIME REVISION REGISTERED PATH`. The inode number and birth time (in
//! nanoseconds, or 0 if unknown) distinguish the original file from a copy. `REVISION` has 32 hexadecimal
//! digits and `REGISTERED` is 0 or 1, so that an update needs no more space on a full file system.

use std::fs::{File, Metadata};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{XattrFlags, fgetxattr, fremovexattr, fsetxattr, getxattr, setxattr};
use rustix::io::Errno;

use super::HostFile;
use crate::image::BlockFile as _;
use crate::store::claims::ImageId;
use crate::store::revisions::Revision;
use crate::store::summary::Summary;
use crate::store::{LunFolder, Naa, StoreError};

const ATTRIBUTE: &str = "user.lunkeep.lun";
/// Enough for the numbers and `PATH_MAX`.
const VALUE_LEN_MAX: usize = 96 + 4096;
/// The file ID in the attribute of a copy.
const OTHER_FILE: &str = "0:0";
/// The errors of getxattr(2) for a missing file, and for an attribute that is missing, foreign or forbidden.
const ABSENT: [Errno; 7] =
    [Errno::NOENT, Errno::NOTDIR, Errno::NODATA, Errno::RANGE, Errno::NOTSUP, Errno::ACCESS, Errno::PERM];

/// The LUN as which an image was last served.
pub(crate) struct ServedAs {
    pub(crate) naa: Naa,
    /// The last revision of its reservation record.
    pub(crate) revision: Revision,
    pub(crate) has_registrations: bool,
    pub(crate) path: PathBuf,
}

/// The file that has the attribute.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bearer {
    /// The served file, or one that has replaced it in a snapshot or a similar operation.
    Original,
    Copy,
}

impl ServedAs {
    pub(crate) const fn new(
        naa: Naa,
        Summary { revision, has_registrations, .. }: Summary,
        path: PathBuf,
    ) -> Self {
        Self { naa, revision, has_registrations, path }
    }

    /// Whether the state of this LUN in `folder` is known to have every fence that the image has recorded.
    pub(crate) fn is_current(&self, folder: &Path) -> Result<bool, StoreError> {
        Ok(!self.has_registrations || LunFolder::has_revision(folder, self.naa, self.revision)? == Some(true))
    }

    /// Whether this records registrations from a change that an open LUN with `summary` has not made.
    pub(crate) fn is_newer_than(&self, summary: Summary) -> bool {
        self.has_registrations && summary.lacks(self.revision)
    }

    /// Also returns the file ID.
    fn decode(value: &[u8]) -> Option<(Self, &str)> {
        let mut fields = str::from_utf8(value).ok()?.splitn(5, ' ');
        let (naa, id) = (fields.next()?.parse().ok()?, fields.next()?);
        let (revision, has_registrations) = (Revision::parse(fields.next()?)?, fields.next()? == "1");
        Some((Self { naa, revision, has_registrations, path: fields.next()?.into() }, id))
    }

    fn encode(&self, file_id: &str) -> String {
        let Self { naa, revision, has_registrations, path } = self;
        format!("{naa} {file_id} {revision} {} {}", u8::from(*has_registrations), path.display())
    }
}

fn file_id(file: &Metadata) -> String {
    let ImageId { inode, born } = ImageId::of(file);
    format!("{inode}:{}", born.unwrap_or(0))
}

/// Sets the attribute, if the file system has extended attributes.
fn write(file: &File, value: &str) -> io::Result<()> {
    match fsetxattr(file, ATTRIBUTE, value.as_bytes(), XattrFlags::empty()) {
        Err(Errno::NOTSUP) => Ok(()),
        written => Ok(written?),
    }
}

/// Reads the attribute. An I/O error must not pass for its absence, which disables the checks on the state.
pub(crate) fn read(image: &Path) -> io::Result<Option<(ServedAs, Bearer)>> {
    let mut value = vec![0; VALUE_LEN_MAX];
    let len = match getxattr(image, ATTRIBUTE, &mut value[..]) {
        Err(error) if ABSENT.contains(&error) => return Ok(None),
        len => len?,
    };
    let Some((served, id)) = ServedAs::decode(&value[..len]) else { return Ok(None) };
    Ok(Some((served, if file_id(&image.metadata()?) == id { Bearer::Original } else { Bearer::Copy })))
}

/// The attribute of `image`, if it describes the LUN `naa`.
pub(crate) fn of_lun(image: &Path, naa: Naa) -> io::Result<Option<ServedAs>> {
    Ok(read(image)?.map(|(served, _)| served).filter(|served| served.naa == naa))
}

/// The revision that `image` records for the LUN `naa`, or a newer one if the attribute cannot be read.
pub(crate) fn last_revision(image: &Path, naa: Naa) -> Option<Revision> {
    of_lun(image, naa).map_or_else(|_| Some(Revision::new_history()), |served| Some(served?.revision))
}

/// Durably sets the attribute of an `image` that has not been served yet.
#[cfg(feature = "cli")]
pub(crate) fn initialize(image: &Path, lun: &ServedAs) -> io::Result<()> {
    let file = File::open(image)?;
    write(&file, &lun.encode(&file_id(&file.metadata()?)))?;
    file.sync_all()
}

/// Durably sets the attribute of the file that has replaced the image of `lun`.
pub(crate) fn mark_copy(lun: &ServedAs) -> io::Result<()> {
    let file = File::open(&lun.path)?;
    write(&file, &lun.encode(OTHER_FILE))?;
    file.sync_all()
}

/// Passes the attribute of `image` on to `successor`, which is about to replace it. An error is returned only
/// if the attribute may protect registrations.
pub(crate) fn inherit(successor: &File, image: &Path) -> io::Result<()> {
    let Some((served, bearer)) = read(image)? else { return Ok(()) };
    let id = if bearer == Bearer::Original { file_id(&successor.metadata()?) } else { OTHER_FILE.into() };
    write(successor, &served.encode(&id)).or_else(|e| if served.has_registrations { Err(e) } else { Ok(()) })
}

/// Updates the attribute of a closed `image` to `summary`, if it describes the LUN `naa` and records no fence
/// that `summary` or the state in `folder` lacks.
pub(crate) fn advance(image: &Path, naa: Naa, summary: Summary, folder: &Path) -> io::Result<()> {
    let Some((old, bearer)) = read(image)?.filter(|(old, _)| old.naa == naa) else { return Ok(()) };
    if (old.revision, old.has_registrations) == (summary.revision, summary.has_registrations)
        || old.is_newer_than(summary)
        || !old.is_current(folder).map_err(io::Error::other)?
    {
        return Ok(());
    }
    let id = if bearer == Bearer::Original { file_id(&image.metadata()?) } else { OTHER_FILE.into() };
    let value = ServedAs::new(naa, summary, old.path).encode(&id);
    Ok(setxattr(image, ATTRIBUTE, value.as_bytes(), XattrFlags::REPLACE)?)
}

pub(crate) fn warn_unrecorded(image: &Path, error: &io::Error) {
    tracing::warn!(
        image = %image.display(), %error,
        "cannot set {ATTRIBUTE}; the image may lose a fence if it is moved, or gets a copy of its state"
    );
}

impl HostFile {
    /// Removes the attribute.
    pub(crate) fn forget_served_as(&self) -> io::Result<()> {
        Ok(fremovexattr(&self.file, ATTRIBUTE)?)
    }

    /// Records that this file is served as `lun`. A failure is only logged, because fencing must work on a
    /// full file system.
    pub(crate) fn note_served_as(&self, lun: &ServedAs) {
        let Some(file) = self.file.metadata().ok().filter(|_| !self.is_device()) else { return };
        let (value, mut old) = (lun.encode(&file_id(&file)), vec![0; VALUE_LEN_MAX]);
        if fgetxattr(&self.file, ATTRIBUTE, &mut old[..]).is_ok_and(|len| old[..len] == *value.as_bytes()) {
            return;
        }
        // The attribute changes the ctime, which must not look like a change by another process.
        self.renew_cache_record();
        if let Some(error) = write(&self.file, &value).err().filter(|_| lun.has_registrations) {
            warn_unrecorded(&lun.path, &error);
        }
    }
}
