//! The file `revisions`, which lists the revisions that a LUN's reservation record has had.
//!
//! An image records the last revision with which it was served. An older copy of the state has a lower
//! sequence number. If that copy is then changed often enough, only this list shows that its history differs.
//!
//! The file is a ring of 16-byte slots, indexed by sequence number. Each holds that number and the record's
//! digest, big-endian. A slot is synced before its revision is replaced, so the revision that an image
//! records is either current or listed. Earlier releases update neither the list nor the image's record.

use std::fmt;
use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::UNIX_EPOCH;

use super::files::descriptors::with_file;

pub(super) const REVISIONS: &str = "revisions";
/// Limits the file to 1 MiB.
const SLOTS: u64 = 1 << 16;
const SLOT_LEN: usize = 16;
/// A higher sequence number can only be damage, and could overflow.
const SEQUENCE_MAX: u64 = 1 << 63;
/// Each [history](Revision::new_history) starts at a multiple of this sequence number.
pub(super) const HISTORY_LEN: u64 = 1 << 30;

/// One stored version of a reservation record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Revision {
    pub(super) sequence: u64,
    /// A hash of the record.
    pub(super) digest: u64,
}

impl Revision {
    /// Stands for a damaged record without a list. Any revision follows it.
    pub(super) const UNKNOWN: Self = Self { sequence: 0, digest: 0 };

    /// Starts a new history, which no existing record follows, for a LUN whose last revision is unknown.
    /// Histories are numbered by the second in which they start.
    pub(crate) fn new_history() -> Self {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        Self { sequence: now.clamp(1, SEQUENCE_MAX / HISTORY_LEN - 1) * HISTORY_LEN, digest: 0 }
    }

    /// Returns `None` if `sequence` is out of range.
    pub(super) fn without_digest(sequence: u64) -> Option<Self> {
        (sequence < SEQUENCE_MAX).then_some(Self { sequence, digest: 0 })
    }

    pub(super) const fn history(self) -> u64 {
        self.sequence / HISTORY_LEN
    }

    /// Parses the form that `Display` writes.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        u128::from_str_radix(text, 16)
            .ok()
            .filter(|_| text.len() == 32)
            .map(|it| Self::decode(it.to_be_bytes()))
            .filter(|it| it.sequence < SEQUENCE_MAX)
    }

    pub(super) const fn encode(self) -> [u8; SLOT_LEN] {
        ((self.sequence as u128) << 64 | self.digest as u128).to_be_bytes()
    }

    pub(super) const fn decode(slot: [u8; SLOT_LEN]) -> Self {
        let slot = u128::from_be_bytes(slot);
        Self { sequence: (slot >> 64) as u64, digest: (slot & 0xffff_ffff_ffff_ffff) as u64 }
    }

    const fn offset(self) -> u64 {
        self.sequence % SLOTS * SLOT_LEN as u64
    }

    /// Whether this revision, whose predecessors are in the file `list`, is `earlier` or a successor of it.
    /// Returns `None` if it has a higher sequence number, but the list does not cover `earlier`.
    pub(super) fn follows(self, earlier: Self, list: &Path) -> io::Result<Option<bool>> {
        if earlier == Self::UNKNOWN || self.sequence <= earlier.sequence {
            return Ok(Some(earlier == Self::UNKNOWN || self == earlier));
        }
        if self.sequence - earlier.sequence >= SLOTS {
            return Ok(None);
        }
        let mut slot = [0; SLOT_LEN];
        let listed =
            match with_file(|| File::open(list), |file| file.read_exact_at(&mut slot, earlier.offset())) {
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof) => {
                    return Ok(None);
                }
                read => read.map(|()| Self::decode(slot))?,
            };
        Ok((listed != Self::UNKNOWN && listed.sequence >= earlier.sequence).then_some(listed == earlier))
    }

    /// Adds this revision to the file `list`.
    pub(super) fn add_to(self, list: &Path) -> io::Result<()> {
        with_file(
            || File::options().write(true).create(true).truncate(false).open(list),
            |file| file.write_all_at(&self.encode(), self.offset()),
        )
    }

    /// The newest revision in the file `list`, or a newer one if the file cannot be read.
    pub(super) fn last_in(list: &Path) -> Option<Self> {
        let mut bytes = Vec::new();
        let read =
            with_file(|| File::open(list), |file| file.take(SLOTS * SLOT_LEN as u64).read_to_end(&mut bytes));
        if let Err(error) = read {
            return (error.kind() != ErrorKind::NotFound).then(Self::new_history);
        }
        let slots = bytes.as_chunks().0.iter().map(|slot| Self::decode(*slot)).zip((0..).step_by(SLOT_LEN));
        // The file has no checksum, so skip slots that cannot be genuine.
        let valid = slots.filter(|(it, offset)| it.offset() == *offset && it.sequence < SEQUENCE_MAX);
        valid.map(|(it, _)| it).max_by_key(|it| it.sequence)
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}{:016x}", self.sequence, self.digest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn revision(sequence: u64, digest: u64) -> Revision {
        Revision { sequence, digest }
    }

    #[test]
    fn older_or_diverged_revision_is_no_successor() {
        let list = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        revision(2, 0xa).add_to(&list).unwrap();
        for (name, earlier, expected) in [
            ("same", revision(4, 0xa), Some(true)),
            ("listed", revision(2, 0xa), Some(true)),
            ("unknown", Revision::UNKNOWN, Some(true)),
            ("in a gap", revision(1, 0xa), None),
            ("past the end of the list", revision(3, 0xa), None),
            ("newer", revision(5, 0xa), Some(false)),
            ("diverged now", revision(4, 0xb), Some(false)),
            ("diverged earlier", revision(2, 0xb), Some(false)),
        ] {
            assert_eq!(revision(4, 0xa).follows(earlier, &list).unwrap(), expected, "{name}");
        }
    }

    #[test]
    fn overwritten_revision_has_no_successor() {
        let list = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let [first, second, last] = [1, 2, SLOTS + 1].map(|sequence| revision(sequence, 0xa));
        [first, second, last].iter().for_each(|it| it.add_to(&list).unwrap());
        assert_eq!([first, second].map(|it| last.follows(it, &list).unwrap()), [None, Some(true)]);
        assert_eq!(Revision::last_in(&list), Some(last));
    }

    #[test]
    fn new_history_is_unrelated_to_listed_revisions() {
        let list = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let (old, new) = (revision(5, 0xa), Revision::new_history());
        [old, new].iter().for_each(|it| it.add_to(&list).unwrap());
        assert_eq!(old.follows(new, &list).unwrap(), Some(false));
        assert_eq!(new.follows(old, &list).unwrap(), None);
        assert_eq!(Revision::parse(&new.to_string()), Some(new));
    }

    #[test]
    fn sequence_that_could_overflow_is_not_parsed() {
        assert_eq!(Revision::parse(&revision(u64::MAX, 0xa).to_string()), None);
    }

    #[test]
    fn unreadable_list_starts_a_new_history() {
        let folder = tempfile::tempdir().unwrap();
        assert!(Revision::last_in(folder.path()).unwrap().sequence >= HISTORY_LEN);
        assert_eq!(Revision::last_in(&folder.path().join(REVISIONS)), None);
    }

    #[test]
    fn damaged_list_has_no_last_revision() {
        let list = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        std::fs::write(&list, vec![0xff; 2 << 20]).unwrap();
        assert_eq!(Revision::last_in(&list), None);
    }
}
