//! The metadata sidecar: a copy of the table pages that a format keeps in memory until its next flush, for
//! recovery after the process is killed.
//!
//! The sidecar is never synced. Like the payload that its tables refer to, it lasts as long as the host stays
//! up. Its header binds it to the image by session, boot ID and flush number. After a power cut, or if the
//! image was replaced by a copy, these do not match and only flushed data is recovered.
//!
//! The storage may also be detached and reattached without a reboot. Any part of the sidecar may then be
//! stale, and a stale page would undo flushed changes. Each update therefore carries a sequence number and a
//! checksum over all pages, and the pages are accepted only if together they match the newest update. The
//! header records the number of the last update that a flush may have included.
//!
//! A copy of the image that was taken during the session has the right session and flush number, but may lack
//! the payload of later updates. So each update first writes the session ID and its update number (the
//! *stamp*) into the image. The stamp precedes all payload, so a copying program reads it first. A sidecar
//! that is newer than the image's stamp is ignored.
//!
//! A page may be marked as *lagging*: it then lacks changes that recovery must infer from the payload.
//! Releases up to 0.1.2 take such a page for absent, find a wrong checksum, and ignore the sidecar.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use uuid::Uuid;

use parking_lot::Mutex;

use super::BlockFile;
use super::environment::Environment;

/// Page size in bytes.
pub const PAGE_LEN: usize = 4096;

/// Page size in 64-bit words.
pub const PAGE_WORDS: usize = PAGE_LEN / 8;

/// Words per part, the unit of a sidecar write. A part is half a page, so that it fits in one host page
/// together with its [`Change`] header, and a process kill cannot tear the write.
const PART_WORDS: usize = PAGE_WORDS / 2;

/// Number of separately written parts in a table page.
const PARTS: u64 = 2;

/// Values of a page's presence byte, which is zero if the page is absent.
const PRESENT: u8 = 1;
const LAGGING: u8 = 2;

/// Identifies the state of the image that a sidecar belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The ID of the image's write session, which lasts from the first change until the image is closed.
    pub session: Uuid,
    /// The host's boot ID. If it is nil, no sidecar is written, because a stale one could not be detected
    /// after a power cut.
    pub boot: Uuid,
    /// Number of the latest flush that was started.
    pub flush: u64,
}

impl Mark {
    /// Where the encoded mark has the boot ID.
    const BOOT: std::ops::Range<usize> = 16..32;
    const LEN: usize = 40;

    fn encode(self) -> Vec<u8> {
        [&self.session.into_bytes()[..], &self.boot.into_bytes(), &self.flush.to_le_bytes()].concat()
    }
}

/// The header stored with each half page: the sequence number of its last update, and the checksum over all
/// pages after that update.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Change {
    number: u64,
    sum: u64,
}

impl Change {
    const WORDS: usize = 2;
}

/// The contribution of `words`, starting at word `first` of `page`, to the checksum. Each word is hashed with
/// its position, so that equal changes in two places do not cancel. The hashes are added, so that an update
/// need not read the rest of the page.
fn checksum_term(page: u64, first: usize, words: &[u64]) -> u64 {
    let place = page * PAGE_WORDS as u64 + u64::try_from(first).unwrap_or_default();
    (place..).zip(words).fold(0, |sum, (place, word)| sum.wrapping_add(splitmix64(word ^ splitmix64(place))))
}

/// The SplitMix64 finalizer: each output bit depends on every input bit.
fn splitmix64(word: u64) -> u64 {
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

/// The sidecar of an image that is being modified. It holds a header, one presence byte per page, and the
/// pages, each split into parts.
#[derive(Debug)]
pub struct MetadataSidecar {
    image: Arc<dyn BlockFile>,
    pages: u64,
    /// The offset in the image of the page that holds the stamp (session and update number), if any.
    stamp_at: Option<u64>,
    /// See [`MetadataSidecar::fresh_start`].
    fresh_start: u64,
    open: Mutex<Option<OpenSidecar>>,
    failed: AtomicBool,
}

#[derive(Debug)]
struct OpenSidecar {
    file: Arc<dyn BlockFile>,
    mark: Mark,
    /// The pages present in the sidecar.
    present: HashSet<u64>,
    newest: Change,
    /// Whether each update's number is also written into the image. False for sidecars from releases up to
    /// 0.1.1.
    is_stamped: bool,
    fresh_start: u64,
    /// Whether the file system reports holes. Otherwise inferring would read every new block in full.
    allows_lag: bool,
}

impl OpenSidecar {
    fn write_mark(&self) -> io::Result<()> {
        let (number, fresh_start) = (self.newest.number.to_le_bytes(), self.fresh_start.to_le_bytes());
        let header = [&self.mark.encode()[..], &number, &[self.is_stamped.into()], &fresh_start].concat();
        self.file.write_all_at(&header, 0)
    }

    fn write_presence(&self, page: u64, presence: u8) -> io::Result<()> {
        self.file.write_all_at(&[presence], PAGE_LEN as u64 + page)
    }

    /// Writes the changed halves of `page`, which is stored at sidecar offset `place`. `old` holds the
    /// previous values of the changed words, starting at index `first`.
    fn keep(
        &mut self,
        page: u64,
        words: &[u64; PAGE_WORDS],
        (first, old): (usize, &[u64]),
        place: u64,
    ) -> io::Result<()> {
        let is_present = self.present.contains(&page);
        let starts = (0..PAGE_WORDS).step_by(PART_WORDS);
        for ((part, start), place) in words.chunks(PART_WORDS).zip(starts).zip((place..).step_by(PAGE_LEN)) {
            // The changed words that fall within this part.
            let from = first.clamp(start, start + PART_WORDS);
            let to = (first + old.len()).clamp(start, start + PART_WORDS);
            if !is_present {
                self.write(part, checksum_term(page, start, part), place)?;
            } else if from < to {
                let was = checksum_term(page, from, old.get(from - first..to - first).unwrap_or_default());
                let is = checksum_term(page, from, part.get(from - start..to - start).unwrap_or_default());
                self.write(part, is.wrapping_sub(was), place)?;
            }
        }
        if is_present {
            return Ok(());
        }
        self.present.insert(page);
        self.write_presence(page, PRESENT)
    }

    /// Writes half a page and its `Change` header at sidecar offset `place`. `more` is the amount by which
    /// this update changes the checksum over all pages.
    fn write(&mut self, part: &[u64], more: u64, place: u64) -> io::Result<()> {
        let Change { number, sum } = self.newest;
        self.newest = Change { number: number + 1, sum: sum.wrapping_add(more) };
        let mut bytes = [0; (Change::WORDS + PART_WORDS) * 8];
        for (word, to) in
            [self.newest.number, self.newest.sum].iter().chain(part).zip(bytes.as_chunks_mut::<8>().0)
        {
            *to = word.to_le_bytes();
        }
        self.file.write_all_at(&bytes, place)
    }
}

impl MetadataSidecar {
    /// Creates the sidecar state for an image with `pages` table pages, without touching any file.
    #[must_use]
    pub fn new(image: Arc<dyn BlockFile>, pages: u64) -> Self {
        let (open, failed) = Default::default();
        Self { image, pages, stamp_at: None, fresh_start: u64::MAX, open, failed }
    }

    /// Sets the image offset of the page that stores the stamp (session ID and update number).
    pub(super) fn stamped_at(self, offset: u64) -> Self {
        Self { stamp_at: Some(offset), ..self }
    }

    /// Sets [`MetadataSidecar::fresh_start`] for the session that is about to begin.
    pub(super) fn fresh_from(self, fresh_start: u64) -> Self {
        Self { fresh_start, ..self }
    }

    /// The offset from which the image held no data when the sidecar's session began.
    pub(super) fn fresh_start(&self) -> u64 {
        let open = self.open.lock();
        open.as_ref().map_or(self.fresh_start, |open| open.fresh_start)
    }

    /// Writes `session` and `number` into the image, to record that the image contains the payload for all
    /// sidecar updates up to `number`.
    fn stamp(&self, session: Uuid, number: u64) -> io::Result<()> {
        let Some(offset) = self.stamp_at else { return Ok(()) };
        let mut page = [0; PAGE_LEN];
        page[..16].copy_from_slice(session.as_bytes());
        page[16..24].copy_from_slice(&number.to_le_bytes());
        self.image.write_all_at(&page, offset)
    }

    /// Reads the session ID and update number from the image's stamp. The ID is nil if there is no stamp.
    fn read_stamp(&self) -> io::Result<(Uuid, u64)> {
        self.stamp_at.map_or(Ok((Uuid::nil(), 0)), |offset| read_stamp(&*self.image, offset))
    }

    /// Whether creating or writing the sidecar has failed.
    pub(super) fn has_failed(&self) -> bool {
        self.failed.load(Ordering::SeqCst)
    }

    /// Whether the sidecar was created, or accepted by [`MetadataSidecar::resume`].
    pub(super) fn is_open(&self) -> bool {
        self.open.lock().is_some()
    }

    fn fail(&self, error: &io::Error) {
        self.failed.store(true, Ordering::SeqCst);
        tracing::warn!(%error, "cannot write the sidecar of a VHDX; allocating writes wait for a flush instead");
    }

    fn offset_of(&self, page: u64) -> u64 {
        let map = PAGE_LEN as u64 + self.pages;
        map.next_multiple_of(PAGE_LEN as u64) + page * PARTS * PAGE_LEN as u64
    }

    /// Starts an empty sidecar. If the image cannot have one, later updates are not recorded.
    pub fn begin(&self, mark: Mark) {
        let begun = || -> io::Result<Option<OpenSidecar>> {
            if self.image.is_device() {
                return Err(io::Error::other("a block device has no directory for it"));
            }
            let Some(file) = self.image.companion(true)? else { return Ok(None) };
            if mark.boot.is_nil() {
                self.image.drop_companion();
                return Err(io::Error::other("the host has no boot ID"));
            }
            file.set_len(0)?;
            file.set_len(self.offset_of(self.pages))?;
            let (present, is_stamped) = (HashSet::new(), self.stamp_at.is_some());
            let (newest, fresh_start) = (Change::default(), self.fresh_start);
            let allows_lag = matches!(file.next_data(0), Ok(None));
            let open = OpenSidecar { file, mark, present, newest, is_stamped, fresh_start, allows_lag };
            open.write_mark()?;
            Ok(Some(open))
        };
        let begun = begun().unwrap_or_else(|error| {
            self.fail(&error);
            None
        });
        *self.open.lock() = begun;
    }

    /// Writes the new content `words` of a table page to the sidecar. `old` holds the previous values of the
    /// changed words, starting at index `first`; all other words must be unchanged since the page was last
    /// recorded. The caller must serialise updates of a page.
    pub fn keep(&self, page: u64, words: &[u64; PAGE_WORDS], first: usize, old: &[u64]) {
        let mut open = self.open.lock();
        let Some(sidecar) = &mut *open else { return };
        // If a write fails, stop updating the sidecar. Its state is then the same as after a process kill.
        // The next flush invalidates the sidecar, because the flush number in its header no longer matches.
        let stamped = self.stamp(sidecar.mark.session, sidecar.newest.number + PARTS);
        if let Err(error) =
            stamped.and_then(|()| sidecar.keep(page, words, (first, old), self.offset_of(page)))
        {
            self.fail(&error);
            *open = None;
        }
    }

    /// Marks a page that has been kept as lagging or as complete. Returns whether it did.
    pub(super) fn set_lagging(&self, page: u64, lags: bool) -> bool {
        let mut open = self.open.lock();
        let Some(sidecar) = open.as_ref().filter(|open| open.allows_lag && open.present.contains(&page))
        else {
            return false;
        };
        if let Err(error) = sidecar.write_presence(page, if lags { LAGGING } else { PRESENT }) {
            self.fail(&error);
            *open = None;
        }
        open.is_some()
    }

    /// Whether a page is marked as lagging.
    pub(super) fn is_lagging(&self, page: u64) -> io::Result<bool> {
        let open = self.open.lock();
        let Some(OpenSidecar { file, .. }) = &*open else { return Err(io::ErrorKind::NotFound.into()) };
        let mut presence = [0];
        file.read_exact_at(&mut presence, PAGE_LEN as u64 + page).map(|()| presence == [LAGGING])
    }

    /// Stores a flush's sequence number in the sidecar header. Call this before the flush writes to the
    /// image.
    ///
    /// # Errors
    /// Fails if the header cannot be written. The pages remain, and are valid again after the next successful
    /// call.
    pub fn flushes(&self, flush: u64) -> io::Result<()> {
        let mut open = self.open.lock();
        let Some(open) = &mut *open else { return Ok(()) };
        open.mark.flush = flush;
        open.write_mark()
    }

    /// Removes the sidecar once the image no longer needs it.
    pub fn end(&self) {
        if self.open.lock().take().is_some() || self.has_failed() {
            self.image.drop_companion();
            // Clear the session ID stored in the image. Ignore errors, because a leftover ID cannot match the
            // sidecar of a later session.
            if self.read_stamp().is_ok_and(|(session, _)| !session.is_nil()) {
                drop(self.stamp(Uuid::nil(), 0));
            }
        }
    }

    /// Reopens an existing sidecar if it is intact and matches the session, boot ID and flush number in
    /// `mark`. Returns the sorted numbers of its pages, or an empty list if the sidecar is missing or stale.
    ///
    /// # Errors
    /// Fails if the sidecar cannot be read.
    pub fn resume(&self, mut mark: Mark, env: &dyn Environment) -> io::Result<Vec<u64>> {
        let Some(file) = self.image.companion(false)? else { return Ok(Vec::new()) };
        let mut owner = [0; Mark::LEN];
        if file.len()? != self.offset_of(self.pages) {
            return Ok(Vec::new());
        }
        file.read_exact_at(&mut owner, 0)?;
        if let Some(boot) = Uuid::from_slice(&owner[Mark::BOOT]).ok().filter(|boot| env.is_this_boot(*boot)) {
            mark.boot = boot;
        }
        // Also accept the next flush number: the process may have been killed after recording a flush in the
        // sidecar but before writing it to the image.
        let begun = Mark { flush: mark.flush.wrapping_add(1), ..mark };
        if owner[..] != mark.encode() && owner[..] != begun.encode() {
            return Ok(Vec::new());
        }
        let (mut rest, mut fresh_start) = ([0; 9], [0; 8]);
        file.read_exact_at(&mut rest, Mark::LEN as u64)?;
        file.read_exact_at(&mut fresh_start, (Mark::LEN + rest.len()) as u64)?;
        let ([flushed @ .., stamped], fresh_start) = (rest, u64::from_le_bytes(fresh_start));
        let found = self.pages_in(&*file)?;
        let (mut newest, mut sum) = (Change::default(), 0_u64);
        for page in &found {
            let (change, bytes) = self.read(&*file, *page)?;
            newest = newest.max(change);
            sum = sum.wrapping_add(checksum_term(*page, 0, &words_of(&bytes[..])));
        }
        if newest.sum != sum || newest.number < u64::from_le_bytes(flushed) {
            tracing::warn!(
                "the storage was detached after the process was killed: only flushed writes are recovered"
            );
            return Ok(Vec::new());
        }
        let (is_stamped, (session, number)) = (stamped == 1, self.read_stamp()?);
        if is_stamped && !found.is_empty() && (session != mark.session || number < newest.number) {
            tracing::warn!("ignoring the sidecar of a VHDX: the image is an earlier copy");
            return Ok(Vec::new());
        }
        let present = found.iter().copied().collect();
        *self.open.lock() =
            Some(OpenSidecar { file, mark, present, newest, is_stamped, fresh_start, allows_lag: false });
        Ok(found)
    }

    /// The numbers of the pages marked present in `file`, in order.
    fn pages_in(&self, file: &dyn BlockFile) -> io::Result<Vec<u64>> {
        let mut found = Vec::new();
        let mut part = [0; PAGE_LEN];
        for first in (0..self.pages).step_by(PAGE_LEN) {
            file.read_exact_at(&mut part, PAGE_LEN as u64 + first)?;
            let present =
                (first..self.pages).zip(part).filter(|(_, byte)| matches!(*byte, PRESENT | LAGGING));
            found.extend(present.map(|(page, _)| page));
        }
        Ok(found)
    }

    /// Reads a page from the sidecar. Also returns the newer of the `Change` headers of the page's two
    /// halves.
    fn read(&self, file: &dyn BlockFile, page: u64) -> io::Result<(Change, Box<[u8; PAGE_LEN]>)> {
        let (mut newest, mut bytes) = (Change::default(), Box::new([0; PAGE_LEN]));
        let places = (self.offset_of(page)..).step_by(PAGE_LEN);
        for (part, place) in bytes.as_chunks_mut::<{ PART_WORDS * 8 }>().0.iter_mut().zip(places) {
            let mut change = [0; Change::WORDS * 8];
            file.read_exact_at(&mut change, place)?;
            file.read_exact_at(part, place + change.len() as u64)?;
            if let [number, sum] = words_of(&change)[..] {
                newest = newest.max(Change { number, sum });
            }
        }
        Ok((newest, bytes))
    }

    /// Reads a page that is present in the sidecar.
    ///
    /// # Errors
    /// Fails if the sidecar is not open or cannot be read.
    pub fn page(&self, page: u64) -> io::Result<Box<[u8; PAGE_LEN]>> {
        let open = self.open.lock();
        let Some(OpenSidecar { file, .. }) = &*open else { return Err(io::ErrorKind::NotFound.into()) };
        self.read(&**file, page).map(|(_, bytes)| bytes)
    }
}

/// The session and update number of the stamp at `offset`.
pub(super) fn read_stamp(image: &dyn BlockFile, offset: u64) -> io::Result<(Uuid, u64)> {
    let mut bytes = [0; 24];
    image.read_exact_at(&mut bytes, offset)?;
    let [session @ .., a, b, c, d, e, f, g, h] = bytes;
    Ok((Uuid::from_bytes(session), u64::from_le_bytes([a, b, c, d, e, f, g, h])))
}

fn words_of(bytes: &[u8]) -> Vec<u64> {
    bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect()
}
