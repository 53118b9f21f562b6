//! Detects that a LUN's content was replaced, for example by a restore, while its I/O was switching routes. A
//! route is either the direct path or a helper node.
//!
//! The check reads back recently flushed writes ([`Witnesses`]). Each route has its own claim, which tracks
//! only its own writes, so this module tracks the writes of all routes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::broadcast;

use crate::block::delivery::Witnesses;
use crate::block::io::overlap;
use crate::block::{Answer, BlockDevice, Event, ExtentsAnswer, Geometry, Io, Refreshed};
use crate::cluster::redirect::Refusal;

/// The latest flushed writes of a group's LUN.
#[derive(Clone, Default)]
pub(super) struct WriteHistory(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    witnesses: Witnesses,
    /// A logical clock that advances when a modifying request is submitted and when a completed write is
    /// recorded.
    position: u64,
    /// For each modifying request in flight: its ranges, and whether a concurrent request has overlapped
    /// them. Overlapping requests leave unpredictable data.
    changes: BTreeMap<u64, (Vec<Range<u64>>, bool)>,
}

impl WriteHistory {
    /// Reads recently flushed blocks back through `route`, and fails if their content has changed.
    pub(super) async fn verify(&self, route: &dyn BlockDevice) -> Result<(), Refusal> {
        self.0.lock().witnesses.suspect();
        let requests: Vec<Io> = self.0.lock().witnesses.requests().collect();
        let reads: Vec<_> = requests.into_iter().map(|io| (route.submit(io.clone()), io)).collect();
        for (read, io) in reads {
            // A failed read says nothing about the content, so ignore it.
            if let (Ok(data), Io::Read { offset, .. }) = (read.await, io)
                && !self.0.lock().witnesses.verify(offset, &data)
            {
                return Err(Refusal::Taken("the LUN's content was replaced".into()));
            }
        }
        Ok(())
    }

    fn begin(&self, ranges: Vec<Range<u64>>) -> Change {
        let mut state = self.0.lock();
        ranges.iter().for_each(|range| state.witnesses.forget(range));
        let mut overlaps = false;
        for (_, other) in state.changes.values_mut().filter(|(other, _)| overlap(other, &ranges)) {
            (overlaps, *other) = (true, true);
        }
        state.position += 1;
        let id = state.position;
        state.changes.insert(id, (ranges, overlaps));
        Change(self.clone(), id)
    }
}

/// Tracks a modifying request in flight, and removes it from `State::changes` on drop.
struct Change(WriteHistory, u64);

impl Drop for Change {
    fn drop(&mut self) {
        self.0.0.lock().changes.remove(&self.1);
    }
}

/// A device that records its writes in `history`.
pub(super) struct Witnessed {
    pub(super) device: Arc<dyn BlockDevice>,
    pub(super) history: WriteHistory,
    pub(super) block_len: usize,
}

impl BlockDevice for Witnessed {
    fn submit(&self, io: Io) -> Answer {
        let history = self.history.clone();
        let change = io.changes_data().then(|| history.begin(io.changes()));
        let covers = matches!(io, Io::Flush).then(|| history.0.lock().position);
        let written = match &io {
            Io::Write { offset, data, force_unit_access } => {
                Some((*offset, data.slice(..data.len().min(self.block_len)), *force_unit_access))
            }
            _ => None,
        };
        let answer = self.device.submit(io);
        Box::pin(async move {
            let data = answer.await?;
            let mut state = history.0.lock();
            if let Some(covers) = covers {
                state.witnesses.flushed(covers);
            }
            if let (Some((offset, block, is_durable)), Some(change)) = (written, &change)
                && state.changes.get(&change.1).is_some_and(|(_, overlapped)| !overlapped)
            {
                state.position += 1;
                let position = (!is_durable).then_some(state.position);
                state.witnesses.written(offset, block, position);
            }
            // Unlock first, because dropping `change` takes the same lock.
            drop(state);
            Ok(data)
        })
    }

    fn geometry(&self) -> Geometry {
        self.device.geometry()
    }

    fn refresh(&self) -> Refreshed {
        self.device.refresh()
    }

    fn extents(&self, range: Range<u64>) -> Option<ExtentsAnswer> {
        self.device.extents(range)
    }

    fn events(&self) -> broadcast::Receiver<Event> {
        self.device.events()
    }
}
