//! Prepares an image for its first write, flushes it and closes it. The parent module documents the order of
//! writes and syncs.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::Ordering;

use uuid::Uuid;

use super::bat::PAGE_LEN;
use super::bat_pages::Dirty;
use super::disk::Vhdx;
use super::header::Headers;
use super::log_entry::{PageImage, Ring};
use super::log_writer::LogWriter;
use super::writers;
use crate::image::block_file::allocate;
use crate::image::provisional::after_close;
use crate::image::sidecar::Mark;
use crate::image::{Access, Disk, DiskError, is_provisional};
use crate::limits::{MAX_VHDX_DIRTY_PAGES, MAX_VHDX_FREED};

/// Maximum number of freed blocks whose file space a flush hole-punches after its sync. The rest wait for the
/// next flush.
const PUNCH_PER_FLUSH: usize = 16;

/// Maximum number of free block slots that are hole-punched before the first write. Limited because the
/// punching delays that write.
const PUNCH_AT_START: usize = 64;

/// Header and log state, used by one flush at a time.
#[derive(Debug)]
pub(super) struct Writer {
    headers: Headers,
    ring: Option<Ring>,
    /// The log writer; `None` until the first write to the image.
    log: Option<LogWriter>,
    /// Whether both headers refer to `log`.
    is_in_session: bool,
    /// Page images that are logged but not yet written in place, in log order. Each pins its page in the
    /// cache.
    images: Vec<Image>,
    /// The first `durable` elements of `images` have been synced to the log.
    durable: usize,
    /// The file length as of the last sync.
    durable_len: u64,
}

#[derive(Debug)]
struct Image {
    page: Page,
    image: PageImage,
}

/// Identifies a cached BAT page or bitmap page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Page {
    Bat(u32),
    Bitmap(u32),
}

impl Writer {
    /// Creates the state for a file of `len` bytes with an empty log in `ring`.
    pub(super) fn new(headers: Headers, ring: Option<Ring>, len: u64) -> Self {
        Self {
            headers,
            ring,
            log: None,
            is_in_session: false,
            images: Vec::new(),
            durable: 0,
            durable_len: len,
        }
    }
}

/// Makes all changes that completed before the call durable.
pub(super) fn flush(disk: &Vhdx) -> Result<(), DiskError> {
    if disk.health.access() == Access::ReadOnly {
        return disk.health.readable();
    }
    disk.health.writable()?;
    disk.gate.flush(|| disk.flush_now())?;
    disk.space.punch(disk.file.as_ref(), PUNCH_PER_FLUSH);
    Ok(())
}

/// Flushes the image and marks it as cleanly closed, so that the next open needs no log replay.
pub(super) fn close(disk: &Vhdx) -> Result<(), DiskError> {
    if !disk.health.close() || disk.health.access() == Access::ReadOnly {
        return Ok(());
    }
    // Wait for the operations that passed the health check before the close.
    disk.drain();
    // Check whether the log was started. This cannot race with the first write, which holds the writer lock
    // while it starts the log and updates the headers.
    let closed = if disk.writer.lock().log.is_none() {
        // Nothing was written since the image was opened, but a crash may have left its identity provisional.
        disk.mark_closed(&mut disk.writer.lock())
    } else {
        disk.gate.flush(|| disk.flush_now())?;
        disk.end_session()
    };
    if let Err(DiskError::NoSpace) = closed {
        tracing::warn!(
            "a VHDX has all its data, but no space to be marked as closed; the next writer does that"
        );
        disk.sidecar.iter().for_each(|sidecar| sidecar.end());
        return Ok(());
    }
    closed
}

impl Vhdx {
    /// Starts the write session if necessary: initialises the log and updates the headers. Must precede any
    /// change.
    ///
    /// # Errors
    /// As [`crate::image::Disk::write_at`].
    pub(super) fn start_session(&self) -> Result<(), DiskError> {
        if self.started.load(Ordering::Acquire) {
            return Ok(());
        }
        let mut writer = self.writer.lock();
        self.health.writable()?;
        let Some(ring) = writer.ring.filter(|_| !self.started.load(Ordering::Acquire)) else {
            return Ok(());
        };
        let file_write = self.env.random_guid().map_err(DiskError::Write)?;
        let data_write = self.env.provisional_guid().map_err(DiskError::Write)?;
        // Keep the log of a failed attempt, because one header may already refer to it.
        let mark = match &writer.log {
            Some(log) => self.mark_of(log),
            None => self.start_log(&mut writer, ring)?,
        };
        let is_first = !writer.is_in_session;
        // Within a session, the new identity makes the children that were created during it refuse the image.
        let updated = writer.headers.update(&*self.file, |header| {
            header.data_write = data_write;
            if is_first {
                header.file_write = file_write;
                header.log = mark.session;
                header.log_version = 0;
            }
        });
        updated.map_err(|e| if is_first { self.fail(e) } else { self.poison(e) })?;
        writer.is_in_session = true;
        if let Some(sidecar) = self.sidecar.as_ref().filter(|_| is_first) {
            sidecar.begin(mark);
        }
        writers::register(data_write, &self.started);
        Ok(())
    }

    fn mark_of(&self, log: &LogWriter) -> Mark {
        Mark { session: log.guid(), boot: self.env.boot_id(), flush: log.next() - 1 }
    }

    /// Makes the first entry of a new log durable. A header that refers to an empty log makes the file unreadable.
    fn start_log(&self, writer: &mut Writer, ring: Ring) -> Result<Mark, DiskError> {
        let guid = || self.env.random_guid().map_err(DiskError::Write);
        let name = guid()?;
        let number = u64::try_from(guid()?.as_u128() & u128::from(u64::MAX >> 2)).unwrap_or(0).max(1);
        let mut log = LogWriter::new(ring, name, number);
        let file = self.file.as_ref();
        // The log is a hole in a sparse copy, and in an image from qemu-img.
        allocate(file, ring.range())
            .and_then(|()| log.append(file, [].iter(), writer.durable_len, self.space.last_length()))
            .map_err(DiskError::of_write)?;
        // Find the free block slots and punch holes in them now, so that the sync below makes them reusable.
        // Any failure from here on poisons the disk, so a retry cannot add the same slots to the allocator
        // twice.
        self.find_free_slots().inspect_err(|_| self.health.poison())?;
        self.space.punch(file, PUNCH_AT_START);
        let mark = self.mark_of(&log);
        writer.log = Some(log);
        self.sync(writer).inspect_err(|_| writer.log = None)?;
        Ok(mark)
    }

    /// Flushes if too many pages or freed slots are pending, to bound memory use. The caller must not hold a
    /// block's lock.
    ///
    /// # Errors
    /// As [`crate::image::Disk::write_at`].
    pub(super) fn flush_if_backlogged(&self) -> Result<(), DiskError> {
        let (pages, freed) = self.bat.backlog();
        let pages = pages + self.bitmaps.backlog().0;
        if pages < MAX_VHDX_DIRTY_PAGES
            && freed < MAX_VHDX_FREED
            && !self.bat.cache.needs_flush(pages * PAGE_LEN)
        {
            return Ok(());
        }
        self.gate.flush(|| self.flush_now())?;
        while self.space.punch(self.file.as_ref(), PUNCH_PER_FLUSH) {}
        Ok(())
    }

    /// Flushes pending BAT and bitmap changes if the sidecar file could not be written, because a process
    /// kill would otherwise lose them.
    ///
    /// # Errors
    /// As [`crate::image::Disk::flush`].
    pub(super) fn flush_if_unprotected(&self) -> Result<(), DiskError> {
        if self.is_unprotected() {
            flush(self)?;
            // Set the flag again, so that the initiator's next flush still syncs despite this internal flush.
            self.unsynced.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Whether a process kill would lose a change to the tables.
    pub(super) fn is_unprotected(&self) -> bool {
        // Check for dirty pages (`is_volatile`) both before and after reading `committing`. A single check
        // could miss them, because a concurrent flush empties the dirty set, and refills it on failure.
        let changed = || self.is_volatile() || self.committing.load(Ordering::SeqCst) || self.is_volatile();
        self.sidecar.as_ref().is_some_and(|sidecar| sidecar.has_failed()) && changed()
    }

    fn flush_now(&self) -> Result<(), DiskError> {
        self.committing.store(true, Ordering::SeqCst);
        let committed = self.commit();
        self.committing.store(false, Ordering::SeqCst);
        committed
    }

    fn commit(&self) -> Result<(), DiskError> {
        if self.health.is_poisoned() {
            return Err(DiskError::Poisoned);
        }
        let mut writer = self.writer.lock();
        if writer.log.is_none() {
            return Ok(());
        }
        // Collect the dirty BAT pages before the bitmap pages, so that this flush includes the sector bits of
        // every BAT entry that it logs.
        let Dirty { pages, freed } = self.bat.take_dirty();
        let table = self.images(pages.iter().rev().map(|page| Page::Bat(*page)));
        let bitmaps = self.bitmaps.take_dirty().pages;
        let bitmaps_images = self.images(bitmaps.iter().map(|page| Page::Bitmap(*page)));
        // Recovery replaces logged pages with those of the sidecar, which must therefore not be older.
        self.bitmaps.end_lags(&bitmaps);
        let has_pages = !pages.is_empty() || !bitmaps.is_empty();
        self.committing.store(has_pages, Ordering::SeqCst);
        let unsynced = self.unsynced.swap(false, Ordering::AcqRel);
        // Skip the sync only if nothing has changed and no earlier, failed flush left unsynced pages in the
        // log.
        if !has_pages && !unsynced && writer.durable == writer.images.len() {
            return Ok(());
        }
        // In a differencing disk, sync the data before logging the pages that point to it. Writers set
        // `unsynced` before changing a page, so if the flag is clear, an earlier sync has covered that data.
        let payload_first = self.backing.is_some() && has_pages && unsynced;
        let mut images = VecDeque::new();
        let logged = bitmaps_images
            .and_then(|bitmaps| {
                images.extend(bitmaps.into_iter().chain(table?));
                Ok(())
            })
            .and_then(|()| if payload_first { self.sync(&mut writer) } else { Ok(()) })
            .and_then(|()| self.log_pages(&mut writer, &mut images))
            .and_then(|()| self.sync(&mut writer));
        if let Err(e) = logged {
            let rest = |bitmap: bool| {
                images.iter().filter_map(move |image| match image.page {
                    Page::Bat(page) => (!bitmap).then_some(page),
                    Page::Bitmap(page) => bitmap.then_some(page),
                })
            };
            self.bat.restore(Dirty { pages: rest(false).collect(), freed });
            self.bitmaps.restore(Dirty { pages: rest(true).collect(), freed: Vec::new() });
            self.unsynced.store(true, Ordering::Release);
            return Err(e);
        }
        self.space.release(freed);
        // Ignore errors: the log is durable, so the flush has already succeeded. Pages that cannot be written
        // to their final offsets stay in the log.
        let _ = self.write_in_place(&mut writer);
        Ok(())
    }

    /// Copies the current content of `pages`.
    fn images(&self, pages: impl Iterator<Item = Page>) -> Result<Vec<Image>, DiskError> {
        let image = |page| {
            let (of, number) = match page {
                Page::Bat(number) => (&self.bat, number),
                Page::Bitmap(number) => (&self.bitmaps, number),
            };
            let image = PageImage { offset: of.page_offset(number)?, bytes: of.image(number)? };
            Some(Image { page, image })
        };
        // Pinned pages are never evicted. If one is missing anyway, poison the disk rather than lose a
        // change.
        let lost = || self.poison(io::Error::other("a modified table page is missing from the cache"));
        pages.map(|page| image(page).ok_or_else(lost)).collect()
    }

    /// Logs `images` in one or more entries, removing each image from the queue once it is logged.
    fn log_pages(&self, writer: &mut Writer, images: &mut VecDeque<Image>) -> Result<(), DiskError> {
        while let Some(most) = writer.log.as_ref().map(LogWriter::pages_max).filter(|_| !images.is_empty()) {
            let count = images.len().min(most);
            if !writer.log.as_ref().is_some_and(|log| log.has_room(count)) {
                self.drain_log(writer)?;
            }
            let now: Vec<&PageImage> = images.iter().take(count).map(|image| &image.image).collect();
            self.append(writer, now.into_iter())?;
            writer.images.extend(images.drain(..count));
        }
        Ok(())
    }

    /// Appends a log entry. The page `images` must have been copied before this call, so that the
    /// `last_length` read here covers every block that they refer to.
    fn append<'a>(
        &self,
        writer: &mut Writer,
        images: impl ExactSizeIterator<Item = &'a PageImage>,
    ) -> Result<(), DiskError> {
        let (file, last_length) = (self.file.as_ref(), self.space.last_length());
        let durable_len = writer.durable_len;
        let Some(log) = &mut writer.log else { return Ok(()) };
        if let Some(Err(error)) = self.sidecar.as_ref().map(|sidecar| sidecar.flushes(log.next())) {
            tracing::warn!(%error, "unflushed writes would be lost if this process were killed");
        }
        log.append(file, images, durable_len, last_length).map_err(|e| self.fail(e))
    }

    /// Empties the log: writes all pages in place, syncs, and appends an entry that advances the tail.
    fn drain_log(&self, writer: &mut Writer) -> Result<(), DiskError> {
        self.sync(writer)?;
        if !writer.images.is_empty() {
            self.write_in_place(writer)?;
            self.sync(writer)?;
        }
        self.append(writer, [].iter())?;
        self.sync(writer)
    }

    /// Writes the pages that are durable in the log to their final offsets.
    fn write_in_place(&self, writer: &mut Writer) -> Result<(), DiskError> {
        let mut done = 0;
        let mut result = Ok(());
        for Image { page, image } in writer.images.iter().take(writer.durable) {
            if let Err(e) = self.file.write_all_at(image.bytes.as_slice(), image.offset) {
                result = Err(self.fail(e));
                break;
            }
            match page {
                Page::Bat(page) => self.bat.unpin(*page),
                Page::Bitmap(page) => self.bitmaps.unpin(*page),
            }
            done += 1;
        }
        writer.images.drain(..done);
        writer.durable -= done;
        if let (Ok(()), Some(log)) = (&result, &mut writer.log) {
            log.in_place();
        }
        result
    }

    fn sync(&self, writer: &mut Writer) -> Result<(), DiskError> {
        let (len, punched) = (self.space.len(), self.space.take_punched());
        // Clear the flag, because this sync covers all payload written so far, including writes that are
        // still waiting for the next flush.
        self.unsynced.swap(false, Ordering::AcqRel);
        self.file.sync_data().map_err(|e| self.poison(e))?;
        if let Some(log) = &mut writer.log {
            log.synced();
        }
        writer.durable = writer.images.len();
        writer.durable_len = len;
        self.space.mark_clean(punched);
        Ok(())
    }

    fn end_session(&self) -> Result<(), DiskError> {
        let mut writer = self.writer.lock();
        let file = self.file.as_ref();
        if writer.log.is_some() {
            self.write_in_place(&mut writer)?;
            while self.space.punch(file, PUNCH_PER_FLUSH) {}
            self.sync(&mut writer)?;
            self.mark_closed(&mut writer)?;
            writer.log = None;
            if let Some(sidecar) = &self.sidecar {
                sidecar.end();
            }
        }
        // Only warn if truncation fails. An unused tail is harmless: new blocks are allocated after it.
        if let Err(error) = self.space.cut(file) {
            tracing::warn!(%error, "cannot truncate the unused end of a VHDX file");
        }
        Ok(())
    }

    /// Removes the log from the headers, and replaces a provisional identity.
    fn mark_closed(&self, writer: &mut Writer) -> Result<(), DiskError> {
        let old = writer.headers.current().data_write;
        let new = if writer.headers.is_unclosed() {
            self.env.content_guid().map_err(DiskError::Write)?
        } else {
            old
        };
        // Maintenance presets `new` to `old`.
        let new =
            if new != old && is_provisional(old) && writer.is_in_session { after_close(old) } else { new };
        if writer.log.is_none() && (new == old || self.health.is_poisoned()) {
            return Ok(());
        }
        let closed =
            writer.headers.update(&*self.file, |header| (header.log, header.data_write) = (Uuid::nil(), new));
        closed.map_err(|e| self.fail(e))
    }

    /// Handles a failed metadata write. Any error other than a full file system poisons the disk.
    fn fail(&self, error: io::Error) -> DiskError {
        match DiskError::of_write(error) {
            DiskError::NoSpace => DiskError::NoSpace,
            DiskError::Write(error) => self.poison(error),
            other => other,
        }
    }

    fn poison(&self, error: io::Error) -> DiskError {
        self.health.poison();
        DiskError::Write(error)
    }
}
