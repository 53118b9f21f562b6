//! Appends log entries, and tracks the ring's head and tail.
//!
//! An entry passes through four stages: written, durable (synced), in place (its pages are written to their
//! final offsets) and retired (those writes are synced). Even then, its space is reusable only once a
//! *durable* entry records a later tail, because replay starts at the tail of the newest surviving entry.
//!
//! One sector is always kept free, so that an empty entry that only advances the tail fits into a full ring.

use std::collections::VecDeque;
use std::io;

use uuid::Uuid;

use super::log_entry::{self, EntryHeader, PageImage, Ring, SECTOR, length_for};
use crate::image::BlockFile;

/// Maximum number of pages per entry, whatever the size of the log.
const PAGES_MAX: u32 = 1024;

/// The append state of a log.
#[derive(Debug)]
pub(super) struct LogWriter {
    ring: Ring,
    log: Uuid,
    /// Sequence number of the next entry.
    sequence: u64,
    /// Ring position of the next entry.
    head: u32,
    /// Bytes in use, from the newest durable entry's tail to the head.
    used: u32,
    /// Entries that are not yet retired, oldest first.
    live: VecDeque<Live>,
    /// The tail positions recorded in unsynced entries. The next sync frees the log space before these
    /// positions.
    unsynced: VecDeque<u32>,
}

#[derive(Clone, Copy, Debug)]
struct Live {
    pos: u32,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Written,
    Durable,
    InPlace,
}

impl LogWriter {
    /// Starts an empty log with the GUID `log` in `ring`. Its first entry has the number `sequence`.
    pub(super) fn new(ring: Ring, log: Uuid, sequence: u64) -> Self {
        let (live, unsynced) = (VecDeque::new(), VecDeque::new());
        Self { ring, log, sequence, head: 0, used: 0, live, unsynced }
    }

    /// Creates a writer that appends to the existing log `log`. `entries` lists the log's entries with their
    /// ring positions, oldest first. They must all be applied and synced already.
    pub(super) fn resume(ring: Ring, log: Uuid, entries: &[(u32, EntryHeader)]) -> Self {
        let used = entries.iter().map(|(_, entry)| entry.length).sum();
        match entries.last() {
            Some((pos, newest)) => Self {
                head: ring.advance(*pos, newest.length),
                used,
                ..Self::new(ring, log, newest.sequence.saturating_add(1))
            },
            None => Self::new(ring, log, 1),
        }
    }

    pub(super) fn guid(&self) -> Uuid {
        self.log
    }

    /// Sequence number of the next entry.
    pub(super) fn next(&self) -> u64 {
        self.sequence
    }

    /// Maximum number of pages per entry: a quarter of the ring, so that several entries fit.
    pub(super) fn pages_max(&self) -> usize {
        let sectors = self.ring.len / SECTOR / 4;
        let pages = (1..=PAGES_MAX).rev().find(|pages| length_for(*pages) / SECTOR <= sectors);
        usize::try_from(pages.unwrap_or(1)).unwrap_or(1)
    }

    /// Whether an entry with `pages` pages can be written now.
    pub(super) fn has_room(&self, pages: usize) -> bool {
        let length = u32::try_from(pages).map_or(u32::MAX, length_for);
        u64::from(self.used) + u64::from(length) + u64::from(SECTOR) <= u64::from(self.ring.len)
    }

    /// Appends an entry with `pages`. The caller must have checked for room. `flushed_length` is a durable
    /// file length, and `last_length` one that covers all allocated space.
    ///
    /// # Errors
    /// Fails on an I/O error. The writer's state is unchanged, so the call can be retried.
    pub(super) fn append<'a>(
        &mut self,
        file: &dyn BlockFile,
        pages: impl ExactSizeIterator<Item = &'a PageImage>,
        flushed_length: u64,
        last_length: u64,
    ) -> io::Result<()> {
        let tail = self.live.front().map_or(self.head, |entry| entry.pos);
        let header = EntryHeader {
            length: 0,
            tail,
            sequence: self.sequence,
            descriptors: 0,
            log: self.log,
            flushed_length,
            last_length,
        };
        let bytes = log_entry::encode(header, pages);
        let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        let sequence = self
            .sequence
            .checked_add(1)
            .ok_or_else(|| io::Error::other("the log's sequence numbers are exhausted"))?;
        self.ring.write(file, self.head, &bytes)?;
        self.live.push_back(Live { pos: self.head, stage: Stage::Written });
        self.unsynced.push_back(tail);
        self.head = self.ring.advance(self.head, length);
        self.used = self.used.saturating_add(length);
        self.sequence = sequence;
        Ok(())
    }

    /// Updates the log's state after the file was synced. The sync must have started after the last call to
    /// this writer.
    pub(super) fn synced(&mut self) {
        while self.live.front().is_some_and(|entry| entry.stage == Stage::InPlace) {
            self.live.pop_front();
        }
        for entry in &mut self.live {
            if entry.stage == Stage::Written {
                entry.stage = Stage::Durable;
            }
        }
        if let Some(tail) = self.unsynced.drain(..).next_back() {
            self.used = if self.head > tail { self.head - tail } else { self.ring.len - tail + self.head };
        }
    }

    /// Records that the pages of all durable entries have been written in place.
    pub(super) fn in_place(&mut self) {
        for entry in &mut self.live {
            if entry.stage == Stage::Durable {
                entry.stage = Stage::InPlace;
            }
        }
    }
}
