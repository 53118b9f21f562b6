//! A view of a file whose changes stay in memory, for recovering an image that cannot be written.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;

use parking_lot::RwLock;

use crate::image::{BlockFile, FileVersion, Storage};
use crate::limits::MAX_VHDX_OVERLAY_PAGES;

const PAGE_LEN: usize = 4096;
const PAGE: u64 = PAGE_LEN as u64;

/// `inner` with some pages replaced. `inner` and its sidecar are never written.
pub(in crate::image) struct Overlay {
    inner: Arc<dyn BlockFile>,
    changes: RwLock<Changes>,
}

#[derive(Default)]
struct Changes {
    len: u64,
    /// How much of `inner` is visible. Later bytes read as zero.
    inner_len: u64,
    zeroed: Vec<Range<u64>>,
    /// Replaced pages by offset. They take precedence over `zeroed`.
    pages: BTreeMap<u64, Box<[u8; PAGE_LEN]>>,
}

impl fmt::Debug for Overlay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Overlay").field("inner", &self.inner).finish_non_exhaustive()
    }
}

impl Overlay {
    pub(in crate::image) fn of(inner: &Arc<dyn BlockFile>) -> io::Result<Arc<dyn BlockFile>> {
        let len = inner.len()?;
        let changes = RwLock::new(Changes { len, inner_len: len, ..Changes::default() });
        Ok(Arc::new(Self { inner: Arc::clone(inner), changes }))
    }
}

impl Changes {
    fn read(&self, inner: &dyn BlockFile, buf: &mut [u8], offset: u64) -> io::Result<()> {
        if let Some(there) = part(buf, offset, &(0..self.inner_len)) {
            inner.read_exact_at(there, offset)?;
        }
        for range in self.zeroed.iter().chain([&(self.inner_len..u64::MAX)]) {
            part(buf, offset, range).unwrap_or_default().fill(0);
        }
        for (start, page) in self.pages.range(with_first_page(&span(buf, offset))) {
            copy(&page[..], *start, buf, offset);
        }
        Ok(())
    }

    fn zero(&mut self, range: Range<u64>) -> io::Result<()> {
        if range.is_empty() {
            return Ok(());
        }
        for (start, page) in self.pages.range_mut(with_first_page(&range)) {
            part(&mut page[..], *start, &range).unwrap_or_default().fill(0);
        }
        self.zeroed.push(range);
        self.check_size()
    }

    fn touch(&self, range: &Range<u64>) -> bool {
        range.end > self.inner_len
            || self.pages.range(with_first_page(range)).next().is_some()
            || self.zeroed.iter().any(|zero| zero.start < range.end && range.start < zero.end)
    }

    fn check_size(&self) -> io::Result<()> {
        if self.pages.len().max(self.zeroed.len()) > MAX_VHDX_OVERLAY_PAGES {
            return Err(io::Error::new(io::ErrorKind::OutOfMemory, "it is too large to replay in memory"));
        }
        Ok(())
    }
}

fn span(buf: &[u8], at: u64) -> Range<u64> {
    at..at.saturating_add(buf.len() as u64)
}

/// `range`, extended to the start of its first page.
fn with_first_page(range: &Range<u64>) -> Range<u64> {
    range.start - range.start % PAGE..range.end
}

/// The part of `buf`, which starts at file offset `at`, that falls within `range`.
fn part<'a>(buf: &'a mut [u8], at: u64, range: &Range<u64>) -> Option<&'a mut [u8]> {
    let common = range.start.max(at)..range.end.min(span(buf, at).end);
    if common.is_empty() {
        return None;
    }
    buf.get_mut(usize::try_from(common.start - at).ok()?..usize::try_from(common.end - at).ok()?)
}

/// Copies the bytes that two buffers, at the given file offsets, have in common.
fn copy(from: &[u8], from_at: u64, to: &mut [u8], to_at: u64) {
    let skipped = usize::try_from(to_at.saturating_sub(from_at)).unwrap_or(usize::MAX);
    if let Some(to) = part(to, to_at, &span(from, from_at))
        && let Some(bytes) = from.get(skipped..).and_then(|bytes| bytes.get(..to.len()))
    {
        to.copy_from_slice(bytes);
    }
}

impl BlockFile for Overlay {
    fn len(&self) -> io::Result<u64> {
        Ok(self.changes.read().len)
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let changes = self.changes.read();
        if span(buf, offset).end > changes.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        changes.read(&*self.inner, buf, offset)
    }

    fn read_cached_at(&self, buf: &mut [u8], offset: u64) -> io::Result<bool> {
        let is_changed = self.changes.read().touch(&span(buf, offset));
        Ok(!is_changed && self.inner.read_cached_at(buf, offset)?)
    }

    fn storage(&self) -> Storage {
        self.inner.storage()
    }

    fn version(&self) -> io::Result<Option<FileVersion>> {
        self.inner.version()
    }

    fn set_direct_io(&self, block: Option<u32>) -> io::Result<()> {
        self.inner.set_direct_io(block)
    }

    fn write_all_vectored_at(&self, bufs: &[IoSlice<'_>], mut offset: u64) -> io::Result<()> {
        let mut changes = self.changes.write();
        for buf in bufs {
            let range = span(buf, offset);
            for start in with_first_page(&range).step_by(PAGE_LEN) {
                let mut page = Box::new([0; PAGE_LEN]);
                if start < range.start || range.end - start < PAGE {
                    changes.read(&*self.inner, &mut page[..], start)?;
                }
                copy(buf, offset, &mut page[..], start);
                changes.pages.insert(start, page);
                changes.check_size()?;
            }
            offset = range.end;
        }
        changes.len = changes.len.max(offset);
        Ok(())
    }

    fn companion(&self, _create: bool) -> io::Result<Option<Arc<dyn BlockFile>>> {
        self.inner.companion(false)?.as_ref().map(Self::of).transpose()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut changes = self.changes.write();
        let removed = len..changes.len;
        changes.len = len;
        changes.inner_len = changes.inner_len.min(len);
        changes.zero(removed)
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn zero_range(&self, range: Range<u64>) -> io::Result<()> {
        self.changes.write().zero(range)
    }

    fn punch_hole(&self, range: Range<u64>) -> io::Result<()> {
        self.zero_range(range)
    }

    fn reserve(&self, _range: Range<u64>) -> io::Result<()> {
        Ok(())
    }

    /// A page of the overlay counts as data even where the file has a hole. So may a zeroed range.
    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        let changes = self.changes.read();
        let inner = if offset < changes.inner_len { self.inner.next_data(offset)? } else { None };
        let inner = inner.map(|data| data.start..data.end.min(changes.inner_len));
        let page = changes.pages.range(offset - offset % PAGE..).next();
        let page = page.map(|(start, _)| (*start).max(offset)..start.saturating_add(PAGE).min(changes.len));
        Ok(inner.into_iter().chain(page).filter(|data| !data.is_empty()).min_by_key(|data| data.start))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::MemoryFile;

    fn file() -> Arc<dyn BlockFile> {
        let file = MemoryFile::default();
        file.write_all_at(&[1; 40_000], 0).unwrap();
        Arc::new(file)
    }

    fn change(file: Arc<dyn BlockFile>) -> Arc<dyn BlockFile> {
        file.write_all_at(&[2; 4096], 4096).unwrap();
        file.punch_hole(5000..16_384).unwrap();
        file.write_all_at(&[3; 5000], 8000).unwrap();
        file.write_all_at(&[5; 512], 36_000).unwrap();
        file.set_len(36_100).unwrap();
        file.write_all_at(&[4; 4096], 53_248).unwrap();
        file.set_len(60_000).unwrap();
        file
    }

    fn overlay() -> Arc<dyn BlockFile> {
        change(Overlay::of(&file()).unwrap())
    }

    fn read(file: &Arc<dyn BlockFile>, offset: u64, len: usize) -> Vec<u8> {
        let mut bytes = vec![9; len];
        file.read_exact_at(&mut bytes, offset).unwrap();
        bytes
    }

    #[test]
    fn overlay_reads_like_a_changed_file_and_leaves_its_own_unchanged() {
        let inner = file();
        let overlay = change(Overlay::of(&inner).unwrap());
        for (offset, len) in [(0, 60_000), (9000, 5000), (36_050, 100)] {
            assert_eq!(read(&overlay, offset, len), read(&change(file()), offset, len));
        }
        assert!(overlay.read_exact_at(&mut [0; 5000], 55_001).is_err());
        assert_eq!(read(&inner, 0, 40_000), [1; 40_000]);
    }

    #[test]
    fn nonblocking_read_misses_on_changed_ranges() {
        for (offset, is_read) in [(0, true), (4090, false), (16_300, false), (39_990, false)] {
            assert_eq!(overlay().read_cached_at(&mut [9; 100], offset).unwrap(), is_read, "{offset}");
        }
    }

    #[test]
    fn overlay_pages_are_not_holes_and_page_limit_is_enforced() {
        let overlay = overlay();
        assert_eq!(overlay.next_data(45_000).unwrap(), Some(53_248..57_344));
        assert_eq!(overlay.next_data(58_000).unwrap(), None);
        assert!(overlay.write_all_at(&vec![1; PAGE_LEN * MAX_VHDX_OVERLAY_PAGES + 1], 0).is_err());
    }
}
