//! Recovers a file that was not closed: replays its log and, after a process kill, applies the unflushed
//! table pages from the sidecar ([`crate::image::sidecar`]).
//!
//! Recovery finishes the killed process's write session: the pages go through that session's log in normal
//! flush order, and stay in the sidecar until all are durable in place. Recovery can therefore be repeated
//! after another kill at any point. It reads only this file, and so needs no parent.

use std::io;
use std::sync::Arc;

use uuid::Uuid;

use super::bat::{Entry, PAGE_ENTRIES, PAGE_LEN, Shape, State};
use super::bat_pages::BITMAP_PAGES;
use super::container::Container;
use super::log_entry::PageImage;
use super::log_writer::LogWriter;
use super::trim::ContentLayout;
use super::{MIB, inference, le};
use crate::image::sidecar::{self, Mark, MetadataSidecar};
use crate::image::{Access, BlockFile, Environment, Format, OpenError, OpenErrorKind};

/// Number of header updates needed to replay the log, start writing and close the image.
const UPDATES: u64 = 3;

fn failed(error: io::Error) -> OpenError {
    OpenError::io(Format::Vhdx, "log", error)
}

/// Truncates unreferenced space and returns the end of the content. Returns `None` for a block device, whose
/// stale tail remains.
fn truncate_tail(file: &dyn BlockFile, container: &Container) -> io::Result<Option<u64>> {
    let len = file.len()?;
    let end = ContentLayout::of(container, len).end_of_content(file)?;
    if end >= len {
        return Ok(Some(end));
    }
    match file.set_len(end) {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => Ok(None),
        cut => cut.map(|()| Some(end)),
    }
}

/// Replays the log in place, if necessary, and truncates unreferenced space. After a replay, returns the
/// offset from which the file is known to be empty.
pub(super) fn recover(
    file: &Arc<dyn BlockFile>,
    container: &mut Container,
    env: &Arc<dyn Environment>,
) -> Result<Option<u64>, OpenError> {
    let not_writable = |field: &'static str, detail: &'static str| {
        Err(OpenError::new(OpenErrorKind::NotWritable, Some(Format::Vhdx), field, detail)
            .advise("open it read-only, or convert it"))
    };
    if container.ring.is_none() {
        return not_writable("log", "it has no length, so no change could survive a crash");
    }
    if container.headers.updates_left() < UPDATES {
        return not_writable("header", "its sequence number is exhausted");
    }
    let Some(replay) = container.replay.take() else {
        return Ok(None);
    };
    tracing::info!(entries = replay.len(), "replaying the log of a VHDX file that was not closed");
    let file = file.as_ref();
    replay.apply(file).map_err(failed)?;
    let file_write = env.random_guid().map_err(failed)?;
    container
        .headers
        .update(file, |header| {
            header.file_write = file_write;
            header.log = Uuid::nil();
        })
        .map_err(|e| OpenError::io(Format::Vhdx, "headers", e))?;
    // No sidecar can belong to the file now, and the stamp's bytes are reserved.
    if stamp(file).is_some() {
        file.write_all_at(&[0; PAGE_LEN], STAMP_AT).map_err(failed)?;
    }
    truncate_tail(file, container).map_err(failed)
}

/// File offset of the stamp (session ID and update number) that ties the image to its sidecar. It lies in the
/// header section, of which VHDX uses only the first 320 KiB (MS-VHDX §2.2).
const STAMP_AT: u64 = 512 << 10;

/// Number of BAT pages. In the sidecar, the bitmap pages follow them.
pub(super) fn table_pages(shape: &Shape) -> u64 {
    shape.entries().div_ceil(PAGE_ENTRIES as u64)
}

/// Creates the sidecar state for `file`.
pub(super) fn sidecar_for(file: &Arc<dyn BlockFile>, container: &Container) -> MetadataSidecar {
    let shape = &container.shape;
    let bitmaps = if shape.is_differencing() { shape.chunks() * BITMAP_PAGES } else { 0 };
    MetadataSidecar::new(Arc::clone(file), table_pages(shape) + bitmaps).stamped_at(STAMP_AT)
}

/// Reads the session ID that links `file` to its sidecar. It remains if the file was not closed cleanly.
pub(in crate::image) fn stamp(file: &dyn BlockFile) -> Option<Uuid> {
    Some(sidecar::read_stamp(file, STAMP_AT).ok()?.0).filter(|session| !session.is_nil())
}

/// Returns whether a killed process left unflushed BAT or bitmap changes in the sidecar file. With
/// [`Access::ReadWrite`], also applies them to `file`.
///
/// # Errors
/// Fails if the file's structures are invalid, or on an I/O error. The sidecar is kept for another attempt.
pub fn recover_unflushed(
    file: &Arc<dyn BlockFile>,
    access: Access,
    env: &Arc<dyn Environment>,
) -> Result<bool, OpenError> {
    let container = Container::read(file)?;
    let sidecar = sidecar_for(file, &container);
    let session = container.headers.current().log;
    let pages = match &container.replay {
        Some(replay) => sidecar
            .resume(Mark { session, boot: env.boot_id(), flush: replay.newest() }, &**env)
            .map_err(failed)?,
        None => Vec::new(),
    };
    if access == Access::ReadOnly {
        return Ok(!pages.is_empty());
    }
    if pages.is_empty() {
        // Remove the sidecar, if there is one, because it is stale or empty.
        file.drop_companion();
        return Ok(false);
    }
    tracing::info!(pages = pages.len(), "recovering unflushed writes of a VHDX that was not closed");
    end_session(file, container, &sidecar, &pages, &**env).map_err(failed)?;
    let container = Container::read(file)?;
    truncate_tail(&**file, &container).map_err(failed)?;
    Ok(true)
}

/// Whether the image either was closed cleanly or has a valid sidecar file to recover from.
pub(in crate::image) fn is_recoverable(
    file: &Arc<dyn BlockFile>,
    env: &dyn Environment,
) -> Result<bool, OpenError> {
    let container = Container::read(file)?;
    let session = container.headers.current().log;
    let Some(replay) = &container.replay else { return Ok(session.is_nil()) };
    let sidecar = sidecar_for(file, &container);
    sidecar.resume(Mark { session, boot: env.boot_id(), flush: replay.newest() }, env).map_err(failed)?;
    Ok(sidecar.is_open())
}

/// Whether the sidecar has changes that replaying the log would not make.
pub(super) fn has_unlogged_changes(
    file: &Arc<dyn BlockFile>,
    env: &dyn Environment,
) -> Result<bool, OpenError> {
    let container = Container::read(file)?;
    let Some(replay) = &container.replay else { return Ok(false) };
    let sidecar = &sidecar_for(file, &container);
    let mark = Mark { session: container.headers.current().log, boot: env.boot_id(), flush: replay.newest() };
    let pages = &sidecar.resume(mark, env).map_err(failed)?;
    let file = &*container.view;
    let killed =
        KilledSession { file, container: &container, len: container.len, sidecar, pages, log: replay.log() };
    let is_logged = |page: u64| -> io::Result<bool> {
        let mut logged = [0; PAGE_LEN];
        file.read_exact_at(&mut logged, killed.place_of(page)?)?;
        Ok(logged == *killed.content_of(page)?)
    };
    Ok(!pages.iter().all(|page| is_logged(*page).unwrap_or(false)))
}

fn end_session(
    file: &Arc<dyn BlockFile>,
    mut container: Container,
    sidecar: &MetadataSidecar,
    pages: &[u64],
    env: &dyn Environment,
) -> io::Result<()> {
    let Some(replay) = container.replay.take() else { return Ok(()) };
    replay.apply(&**file)?;
    let (file_write, data_write) = (env.random_guid()?, env.content_guid()?);
    container.headers.update(&**file, |header| {
        header.file_write = file_write;
        header.data_write = data_write;
    })?;
    let len = file.len()?;
    let mut left =
        KilledSession { file: &**file, container: &container, len, sidecar, pages, log: replay.log() };
    left.flush()?;
    container.headers.update(&**file, |header| header.log = Uuid::nil())?;
    sidecar.end();
    Ok(())
}

/// The write session of a killed process, after its log has been replayed.
struct KilledSession<'a> {
    file: &'a dyn BlockFile,
    container: &'a Container,
    /// Length of the file.
    len: u64,
    sidecar: &'a MetadataSidecar,
    /// The numbers of the pages in the sidecar, in order.
    pages: &'a [u64],
    log: LogWriter,
}

impl KilledSession<'_> {
    /// Logs and applies all sidecar pages: the bitmap pages first, then the BAT pages in reverse order. The
    /// parent module explains this order.
    fn flush(&mut self) -> io::Result<()> {
        let of_table = self.pages.partition_point(|page| *page < table_pages(&self.container.shape));
        let (table, bitmaps) = self.pages.split_at(of_table);
        let order: Vec<u64> = bitmaps.iter().chain(table.iter().rev()).copied().collect();
        // Log an empty entry first, to advance the tail and make room in the log.
        self.log_pages(&[])?;
        order.chunks(self.log.pages_max()).try_for_each(|pages| self.log_pages(pages))
    }

    /// Logs `pages` as one entry, then writes them in place.
    fn log_pages(&mut self, pages: &[u64]) -> io::Result<()> {
        let image =
            |page: &u64| Ok(PageImage { offset: self.place_of(*page)?, bytes: self.content_of(*page)? });
        let images = pages.iter().map(image).collect::<io::Result<Vec<_>>>()?;
        self.sidecar.flushes(self.log.next())?;
        self.log.append(self.file, images.iter(), self.len, self.len.next_multiple_of(MIB))?;
        self.file.sync_data()?;
        self.log.synced();
        for image in &images {
            self.file.write_all_at(&image.bytes[..], image.offset)?;
        }
        self.log.in_place();
        self.file.sync_data()?;
        self.log.synced();
        Ok(())
    }

    /// The content of sidecar page `page`, with the bits that it lacks if it lags.
    fn content_of(&self, page: u64) -> io::Result<Box<[u8; PAGE_LEN]>> {
        let (shape, bytes) = (self.container.shape, self.sidecar.page(page)?);
        let Some(bitmap_page) = page.checked_sub(table_pages(&shape)) else { return Ok(bytes) };
        if !self.sidecar.is_lagging(page)? {
            return Ok(bytes);
        }
        let fresh_start = self.sidecar.fresh_start();
        inference::complete(self.file, shape, bitmap_page, &bytes, |block| {
            let entry = self.entry(shape.index(block))?;
            let is_new = entry.state() == State::PartiallyPresent && entry.offset() >= fresh_start;
            Ok(is_new.then(|| entry.offset()))
        })
    }

    /// The newest version of the BAT entry at `index`.
    fn entry(&self, index: u64) -> io::Result<Entry> {
        let (page, entry) = (index / PAGE_ENTRIES as u64, index % PAGE_ENTRIES as u64);
        let bytes = if self.pages.binary_search(&page).is_ok() {
            self.sidecar.page(page)?
        } else {
            let mut bytes = Box::new([0; PAGE_LEN]);
            self.file.read_exact_at(&mut bytes[..], self.place_of(page)?)?;
            bytes
        };
        Ok(Entry(le::u64_at(&bytes[..], usize::try_from(entry * 8).unwrap_or(PAGE_LEN))))
    }

    /// The offset in the image to which sidecar page `page` must be written.
    fn place_of(&self, page: u64) -> io::Result<u64> {
        let Container { shape, regions, reserved, .. } = self.container;
        let Some(bitmap_page) = page.checked_sub(table_pages(shape)) else {
            return Ok(regions.bat.start + page * PAGE_LEN as u64);
        };
        let index = shape.bitmap_index(bitmap_page / BITMAP_PAGES);
        let place = reserved.bitmap_at(index, self.entry(index)?, self.len).map_err(io::Error::other)?;
        let place =
            place.ok_or_else(|| io::Error::other(format!("the bitmap at entry {index} is not allocated")))?;
        Ok(place + bitmap_page % BITMAP_PAGES * PAGE_LEN as u64)
    }
}
