//! A block device in memory whose requests a test can hold back, refuse and count.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, broadcast};

use super::{
    Answer, BlockDevice, Cause, Event, Extent, ExtentKind, ExtentsAnswer, Geometry, Io, IoError, Outcome,
    Refreshed,
};

/// The in-memory device. Clones share their state.
#[derive(Clone)]
pub struct MemoryDevice {
    shared: Arc<Shared>,
}

struct Shared {
    state: Mutex<State>,
    /// Each request waits for a permit. `hold` removes all permits, and `release` adds some.
    gate: Semaphore,
    events: broadcast::Sender<Event>,
}

struct State {
    geometry: Geometry,
    content: Vec<u8>,
    /// Whether each block is allocated.
    mapped: Vec<bool>,
    log: Vec<String>,
    failures: VecDeque<(Outcome, Cause)>,
    flush_failure: Option<Cause>,
    reports_extents: bool,
    /// The number of zeroed blocks that the next `refresh` appends to the device.
    grown: usize,
}

impl MemoryDevice {
    /// Creates a zeroed device of `blocks` blocks of `block_len` bytes.
    pub fn new(block_len: u32, blocks: usize) -> Self {
        let size = blocks * block_len as usize;
        let geometry = Geometry {
            size: size as u64,
            block_len,
            physical_block_len: 4096,
            transfer_len_max: 1 << 20,
            read_only: false,
            unmap: true,
            unmapped_reads_zero: true,
            compare_and_write_len_max: block_len,
            volatile_cache: true,
            identity: "naa.6000000000000001".into(),
        };
        let state = State {
            geometry,
            content: vec![0; size],
            mapped: vec![false; blocks],
            log: Vec::new(),
            failures: VecDeque::new(),
            flush_failure: None,
            reports_extents: true,
            grown: 0,
        };
        let gate = Semaphore::new(Semaphore::MAX_PERMITS);
        Self { shared: Arc::new(Shared { state: Mutex::new(state), gate, events: broadcast::channel(16).0 }) }
    }

    fn state<T>(&self, look: impl FnOnce(&mut State) -> T) -> T {
        look(&mut self.shared.state.lock())
    }

    pub fn with(self, change: impl FnOnce(&mut Geometry)) -> Self {
        self.state(|state| change(&mut state.geometry));
        self
    }

    pub fn without_extents(self) -> Self {
        self.state(|state| state.reports_extents = false);
        self
    }

    /// Grows the device without emitting an event. The new size becomes visible after `refresh`.
    pub(crate) fn grow(&self, blocks: usize) {
        self.state(|state| state.grown += blocks);
    }

    /// Makes later requests wait for [`MemoryDevice::release`].
    pub(crate) fn hold(&self) {
        self.shared.gate.forget_permits(Semaphore::MAX_PERMITS);
    }

    /// Lets the given number of requests proceed after a call to `hold`.
    pub(crate) fn release(&self, requests: usize) {
        self.shared.gate.add_permits(requests);
    }

    /// Makes the next request fail.
    pub fn fail(&self, outcome: Outcome, cause: Cause) {
        self.state(|state| state.failures.push_back((outcome, cause)));
    }

    /// Makes the next flush fail.
    pub(crate) fn fail_flush(&self, cause: Cause) {
        self.state(|state| state.flush_failure = Some(cause));
    }

    pub(crate) fn announce(&self, event: Event) {
        drop(self.shared.events.send(event));
    }

    pub fn content(&self) -> Vec<u8> {
        self.state(|state| state.content.clone())
    }

    /// The submitted requests, in order.
    pub fn log(&self) -> Vec<String> {
        self.state(|state| state.log.clone())
    }
}

impl State {
    fn apply(&mut self, io: &Io) -> Result<Bytes, Cause> {
        let block = self.geometry.block_len as usize;
        let len = self.content.len();
        let range = |offset: u64, bytes: u64| {
            let start = usize::try_from(offset).unwrap();
            let end = start + usize::try_from(bytes).unwrap();
            if end > len || start % block != 0 || end % block != 0 {
                return Err(Cause::Request(format!("{offset}+{bytes}")));
            }
            Ok(start..end)
        };
        let put = |state: &mut Self, at: Range<usize>, data: Option<&[u8]>, mapped: bool| {
            match data {
                Some(data) => state.content[at.clone()].copy_from_slice(data),
                None => state.content[at.clone()].fill(0),
            }
            state.mapped[at.start / block..at.end / block].fill(mapped);
        };
        if self.geometry.read_only && io.changes_data() {
            return Err(Cause::ReadOnly);
        }
        match io {
            Io::Read { offset, len } => {
                return Ok(Bytes::copy_from_slice(&self.content[range(*offset, *len)?]));
            }
            Io::Write { offset, data, .. } => {
                put(self, range(*offset, data.len() as u64)?, Some(data), true);
            }
            Io::Flush => self.flush_failure.take().map_or(Ok(()), Err)?,
            Io::Unmap { ranges } => {
                for part in ranges {
                    put(self, range(part.start, part.end - part.start)?, None, false);
                }
            }
            Io::WriteZeroes { offset, len, may_unmap, .. } => {
                put(self, range(*offset, *len)?, None, !may_unmap);
            }
            Io::CompareAndWrite { offset, expected, data } => {
                let at = range(*offset, data.len() as u64)?;
                if self.content[at.clone()] != expected[..] {
                    return Err(Cause::Miscompare { offset: None });
                }
                put(self, at, Some(data), true);
            }
        }
        Ok(Bytes::new())
    }
}

impl BlockDevice for MemoryDevice {
    fn geometry(&self) -> Geometry {
        self.state(|state| state.geometry.clone())
    }

    fn refresh(&self) -> Refreshed {
        let device = self.clone();
        Box::pin(async move {
            device.state(|state| {
                let blocks = state.mapped.len() + std::mem::take(&mut state.grown);
                let size = blocks * state.geometry.block_len as usize;
                state.mapped.resize(blocks, false);
                state.content.resize(size, 0);
                state.geometry.size = size as u64;
            });
        })
    }

    fn submit(&self, io: Io) -> Answer {
        let device = self.clone();
        self.state(|state| state.log.push(format!("{io:?}")));
        Box::pin(async move {
            let pass = device.shared.gate.acquire().await;
            // Consume the permit, so that `release(n)` lets exactly n requests through.
            pass.unwrap().forget();
            let request = io.name();
            device.state(|state| match state.failures.pop_front() {
                Some((outcome, cause)) => Err(IoError { request, outcome, cause }),
                None => {
                    state.apply(&io).map_err(|cause| IoError { request, outcome: Outcome::NotDone, cause })
                }
            })
        })
    }

    fn extents(&self, range: Range<u64>) -> Option<ExtentsAnswer> {
        self.state(|state| {
            if !state.reports_extents {
                return None;
            }
            let block = u64::from(state.geometry.block_len);
            let mut found: Vec<Extent> = Vec::new();
            for at in range.start / block..range.end.div_ceil(block) {
                let mapped = state.mapped.get(usize::try_from(at).unwrap());
                let kind = if *mapped? { ExtentKind::Data } else { ExtentKind::Hole };
                match found.last_mut() {
                    Some(last) if last.kind == kind => last.len += block,
                    _ => found.push(Extent { len: block, kind }),
                }
            }
            let answer: ExtentsAnswer = Box::pin(async move { Ok(found) });
            Some(answer)
        })
    }

    fn events(&self) -> broadcast::Receiver<Event> {
        self.shared.events.subscribe()
    }
}
