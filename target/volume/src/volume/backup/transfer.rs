//! Passes what the server sends of a disk to a [`Copier`].

use std::ops::Range;
use std::sync::mpsc;

use super::error::{BackupError, named};
use super::reader::{Extent, Reader};
use crate::image::copy::{Copier, Sink};
use crate::image::{CopyError, DiskError};

/// Extents that are received ahead of the one being written.
const AHEAD: usize = 4;

/// For a [`Copier`] that only counts the differences.
pub(super) struct Nowhere;

impl Sink for Nowhere {
    fn write(&mut self, _: u64, _: &[u8]) -> Result<(), DiskError> {
        Ok(())
    }

    fn zero(&mut self, _: Range<u64>) -> Result<(), DiskError> {
        Ok(())
    }
}

/// Stores an extent that the server has sent with `data`.
pub(super) fn put(copier: &mut Copier<'_>, extent: Extent, data: &[u8]) -> Result<(), CopyError> {
    if extent.is_zero {
        copier.put_zeros(extent.offset..extent.offset.saturating_add(extent.len))
    } else {
        copier.put_data(extent.offset, data)
    }
}

type Store<'a> = &'a mut dyn FnMut(Extent, &[u8]) -> Result<(), BackupError>;

/// Passes each extent of the source that `reader` is reading to `store`, while a thread receives the next ones.
/// Returns the number of data bytes.
pub(super) fn receive(reader: &mut Reader, store: Store<'_>) -> Result<u64, BackupError> {
    std::thread::scope(|scope| {
        let (sender, received) = mpsc::sync_channel(AHEAD);
        let (recycler, spent) = mpsc::channel();
        let work = move || loop {
            let mut data = spent.try_recv().unwrap_or_default();
            match reader.next_extent(&mut data)? {
                Some(extent) if sender.send((extent, data)).is_ok() => {}
                _ => return Ok(()),
            }
        };
        let thread = std::thread::Builder::new().spawn_scoped(scope, work).map_err(named)?;
        let mut read = 0;
        for (extent, data) in received {
            store(extent, &data)?;
            read += if extent.is_zero { 0 } else { extent.len };
            drop(recycler.send(data));
        }
        let ended = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        ended.map(|()| read).map_err(BackupError::Read)
    })
}
