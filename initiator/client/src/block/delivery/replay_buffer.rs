//! The latest content of each block that the device has acknowledged but not flushed.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use crate::block::io::Io;

/// The most recently written content of a byte range.
#[derive(Clone, Debug)]
pub(super) enum Content {
    Data(Bytes),
    Zeroes { may_unmap: bool },
    Unmapped,
}

#[derive(Clone, Debug)]
struct Entry {
    len: u64,
    content: Content,
    /// The write's sequence number (`Cache::acknowledged`), assigned when the write completed.
    position: u64,
}

impl Entry {
    /// Returns a copy of this entry trimmed to the byte range `part`, which is relative to the entry's start.
    fn slice(&self, part: Range<u64>) -> Self {
        let index = |at| usize::try_from(at).unwrap_or(usize::MAX);
        let content = match &self.content {
            Content::Data(data) => Content::Data(data.slice(index(part.start)..index(part.end))),
            other => other.clone(),
        };
        Self { len: part.end - part.start, content, position: self.position }
    }
}

/// The unflushed writes, keyed by byte offset on the device. Entries never overlap.
#[derive(Debug, Default)]
pub(super) struct ReplayBuffer(BTreeMap<u64, Entry>);

impl ReplayBuffer {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn overlaps(&self, range: &Range<u64>) -> bool {
        self.0.range(..range.end).next_back().is_some_and(|(start, entry)| start + entry.len > range.start)
    }

    pub(super) fn insert(&mut self, range: Range<u64>, content: Content, position: u64) {
        self.remove(&range);
        self.0.insert(range.start, Entry { len: range.end - range.start, content, position });
    }

    /// Removes the entries within `range`, and trims the entries that partly overlap it.
    pub(super) fn remove(&mut self, range: &Range<u64>) {
        while let Some((&start, entry)) = self.0.range(..range.end).next_back()
            && start + entry.len > range.start
            && let Some(entry) = self.0.remove(&start)
        {
            if start + entry.len > range.end {
                self.0.insert(range.end, entry.slice(range.end - start..entry.len));
            }
            if start < range.start {
                self.0.insert(start, entry.slice(0..range.start - start));
            }
        }
    }

    /// Whether any buffered write has a sequence number greater than `position`.
    pub(super) fn has_after(&self, position: u64) -> bool {
        self.0.values().any(|entry| entry.position > position)
    }

    /// Removes the writes whose sequence number is greater than `after` and at most `until`.
    pub(super) fn retire(&mut self, after: u64, until: u64) {
        self.0.retain(|_, entry| entry.position <= after || entry.position > until);
    }

    /// The requests that replay the buffered writes, in offset order.
    pub(super) fn requests(&self) -> impl Iterator<Item = Io> {
        self.0.iter().map(|(&offset, &Entry { len, ref content, .. })| match content {
            Content::Data(data) => Io::Write { offset, data: data.clone(), force_unit_access: false },
            &Content::Zeroes { may_unmap } => {
                Io::WriteZeroes { offset, len, may_unmap, force_unit_access: false }
            }
            Content::Unmapped => Io::Unmap { ranges: std::iter::once(offset..offset + len).collect() },
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The byte value that represents unmapped data in the reference model.
    const UNMAPPED: u8 = 255;

    fn contents(buffer: &ReplayBuffer) -> [Option<u8>; 32] {
        let mut bytes = [None; 32];
        for io in buffer.requests() {
            for (index, at) in io.changes().remove(0).enumerate() {
                let value = match &io {
                    Io::Write { data, .. } => data[index],
                    Io::WriteZeroes { .. } => 0,
                    _ => UNMAPPED,
                };
                assert_eq!(bytes[usize::try_from(at).unwrap()].replace(value), None, "entries overlap");
            }
        }
        bytes
    }

    proptest! {
        #[test]
        fn random_buffer_operations_match_reference_model(steps in prop::collection::vec((0..5_u8, 0..24_u8, 1..9_u8), 1..25)) {
            let (mut buffer, mut model) = (ReplayBuffer::default(), [None; 32]);
            for (position, (kind, start, len)) in (1_u8..).zip(steps) {
                let range = u64::from(start)..u64::from(start + len);
                let part = &mut model[start.into()..(start + len).into()];
                prop_assert_eq!(buffer.overlaps(&range), part.iter().any(Option::is_some));
                let data: Vec<u8> = (0..len).map(|index| position * 8 + index).collect();
                match kind {
                    0 => {
                        part.iter_mut().zip(&data).for_each(|(byte, &new)| *byte = Some((new, position)));
                        buffer.insert(range, Content::Data(data.into()), position.into());
                    }
                    1 => {
                        part.fill(Some((0, position)));
                        buffer.insert(range, Content::Zeroes { may_unmap: false }, position.into());
                    }
                    2 => {
                        part.fill(Some((UNMAPPED, position)));
                        buffer.insert(range, Content::Unmapped, position.into());
                    }
                    3 => {
                        part.fill(None);
                        buffer.remove(&range);
                    }
                    _ => {
                        for byte in &mut model {
                            byte.take_if(|(_, at)| *at > start && *at <= start + len);
                        }
                        buffer.retire(range.start, range.end);
                    }
                }
                prop_assert_eq!(contents(&buffer), model.map(|byte| byte.map(|(value, _)| value)));
            }
        }
    }
}
