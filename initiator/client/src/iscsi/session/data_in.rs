//! Reassembles the Data-In PDUs of one command.
//!
//! Data from a single short PDU stays in the receive buffer. Long data is received directly into its final
//! buffer, provided by [`DataInBuffer::place`]. Other segments are copied there.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use lunkeep_common::deviation::{Deviation, Deviations};
use lunkeep_common::pdu::data_in::DataIn;
use lunkeep_common::serial::DataSn;

use super::error::DataInFault;
use super::memory::Memory;

/// The data segment of one Data-In PDU.
#[derive(Debug)]
pub(super) enum Segment {
    /// A slice of the connection's receive buffer.
    Apart(Bytes),
    /// The filled buffer from [`DataInBuffer::place`].
    InPlace(BytesMut),
}

impl Segment {
    fn len(&self) -> usize {
        match self {
            Self::Apart(data) => data.len(),
            Self::InPlace(data) => data.len(),
        }
    }
}

#[derive(Debug)]
pub(super) struct DataInBuffer {
    limit: u32,
    next_sn: DataSn,
    /// The data of the first PDU, while it is the only one.
    first: Bytes,
    /// The reassembled data, unless `first` holds all data received so far.
    all: BytesMut,
    /// Segments received after a gap, by DataSN.
    early: BTreeMap<u32, (u32, Segment)>,
}

/// Below this many bytes a slice is copied, so that it does not keep a whole receive buffer alive.
const SMALL: usize = 4096;

impl Default for DataInBuffer {
    fn default() -> Self {
        Self::new(0)
    }
}

impl DataInBuffer {
    /// Creates a buffer for a command that expects `limit` bytes.
    pub(super) fn new(limit: u32) -> Self {
        let (first, all, early) = (Bytes::new(), BytesMut::new(), BTreeMap::new());
        Self { limit, next_sn: DataSn(0), first, all, early }
    }

    fn len(&self) -> usize {
        self.first.len() + self.all.len()
    }

    /// If `header` is the next PDU in order, returns the unfilled part of the reassembly buffer, so that the
    /// PDU's data can be received without a copy.
    pub(super) fn place(&mut self, header: &DataIn, memory: &mut Memory) -> Option<BytesMut> {
        let here = self.len();
        if header.data_sn != self.next_sn || header.buffer_offset as usize != here {
            return None;
        }
        Some(self.together(memory).split_off(here))
    }

    /// The reassembly buffer, with capacity for the whole transfer.
    fn together(&mut self, memory: &mut Memory) -> &mut BytesMut {
        let limit = self.limit as usize;
        if self.all.is_empty() && self.all.capacity() < limit {
            self.all = memory.take(limit);
        }
        // The capacity is normally sufficient. It falls short only if `place` split off the rest of the
        // buffer for a PDU that was then lost.
        self.all.reserve(limit.saturating_sub(self.all.len()));
        self.all.extend_from_slice(&std::mem::take(&mut self.first));
        &mut self.all
    }

    /// Accepts a PDU that may be out of order or a duplicate.
    pub(super) fn push_or_keep(
        &mut self,
        header: &DataIn,
        data: Segment,
        memory: &mut Memory,
    ) -> Result<(), DataInFault> {
        if header.data_sn < self.next_sn || self.early.contains_key(&header.data_sn.0) {
            return Ok(());
        }
        let end = u64::from(header.buffer_offset) + data.len() as u64;
        if end > u64::from(self.limit) {
            return Err(DataInFault::TooLong { end, limit: self.limit });
        }
        self.early.insert(header.data_sn.0, (header.buffer_offset, data));
        while let Some((offset, data)) = self.early.remove(&self.next_sn.0) {
            self.append(offset, data, memory)?;
        }
        Ok(())
    }

    /// The first DataSN and the length of the first run of missing PDUs. The run ends at the next PDU that
    /// was received, or else at `end`.
    pub(super) fn missing(&self, end: Option<DataSn>) -> Option<(DataSn, u32)> {
        let known = self.early.first_key_value().map(|(&number, _)| DataSn(number));
        let until = known.or(end.filter(|&end| end > self.next_sn))?;
        Some((self.next_sn, until.distance_from(self.next_sn)))
    }

    /// The first DataSN that has not been received.
    pub(super) const fn next_sn(&self) -> DataSn {
        self.next_sn
    }

    /// Drops the segments after a gap, because the target will resend them.
    pub(super) fn forget_early(&mut self) {
        self.early.clear();
    }

    /// Accepts a PDU, whose offset must be the next in order.
    pub(super) fn push(
        &mut self,
        header: &DataIn,
        data: Segment,
        memory: &mut Memory,
        deviations: &mut Deviations,
    ) -> Result<(), DataInFault> {
        if header.data_sn != self.next_sn {
            deviations.note(
                Deviation::WrongNumber,
                DataInFault::DataSn { expected: self.next_sn, found: header.data_sn },
            );
        }
        self.append(header.buffer_offset, data, memory)
    }

    fn append(&mut self, offset: u32, segment: Segment, memory: &mut Memory) -> Result<(), DataInFault> {
        let expected = u32::try_from(self.len()).unwrap_or(u32::MAX);
        // The offset of an empty PDU does not matter.
        if offset != expected && segment.len() > 0 {
            return Err(DataInFault::Offset { expected, found: offset });
        }
        let end = u64::from(expected) + segment.len() as u64;
        if end > u64::from(self.limit) {
            return Err(DataInFault::TooLong { end, limit: self.limit });
        }
        self.next_sn = self.next_sn.next();
        match segment {
            Segment::Apart(data) if self.len() == 0 => self.first = data,
            Segment::Apart(data) => self.together(memory).extend_from_slice(&data),
            // The buffers are adjacent, so this copies nothing.
            Segment::InPlace(data) => self.all.unsplit(data),
        }
        Ok(())
    }

    /// Returns the received data.
    pub(super) fn finish(self, memory: &mut Memory) -> Bytes {
        match self.first.len() {
            0 => {
                let all = self.all.freeze();
                memory.give(&all);
                all
            }
            1..SMALL => Bytes::copy_from_slice(&self.first),
            _ => self.first,
        }
    }
}
