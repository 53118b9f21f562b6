//! Reads a range of a disk in steps, some of them ahead of their use.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::mpsc;
use std::thread::{self, Scope};

use super::{STEP, status, step_len, threads};
use crate::image::{BlockStatus, Disk, DiskError};

/// Steps that each thread reads ahead.
const AHEAD: usize = 2;

/// A part of the range.
pub(super) enum Step<'a> {
    Zeros(Range<u64>),
    /// The offset, and the bytes there.
    Data(u64, &'a [u8]),
}

/// A step that has been planned.
enum Pending {
    Zeros(Range<u64>),
    /// No thread reads it.
    Unread(u64, Vec<u8>),
    /// The offset, and the index of the thread that reads it.
    Reading(u64, usize),
}

pub(super) struct ReadAhead<'scope, 'env> {
    scope: &'scope Scope<'scope, 'env>,
    from: &'scope dyn Disk,
    /// What has not been planned yet.
    rest: Range<u64>,
    /// The end of the run of data in which `rest` begins.
    data_end: u64,
    /// Threads pay only for more than one step of data, so they start when that is found.
    readers: Vec<Reader>,
    /// The bytes of data that have been planned.
    planned: u64,
    turn: usize,
    pending: VecDeque<Pending>,
    /// The bytes of the step that was returned last.
    current: Vec<u8>,
    spare: Vec<Vec<u8>>,
}

impl<'scope, 'env> ReadAhead<'scope, 'env> {
    pub(super) const fn new(
        scope: &'scope Scope<'scope, 'env>,
        from: &'scope dyn Disk,
        range: Range<u64>,
    ) -> Self {
        Self {
            scope,
            from,
            data_end: range.start,
            rest: range,
            readers: Vec::new(),
            planned: 0,
            turn: 0,
            pending: VecDeque::new(),
            current: Vec::new(),
            spare: Vec::new(),
        }
    }

    /// The next step in ascending order, or `None` after the last.
    pub(super) fn next(&mut self) -> Result<Option<Step<'_>>, DiskError> {
        self.spare.push(std::mem::take(&mut self.current));
        self.spare.retain(|buffer| buffer.capacity() > 0);
        while self.rest.start < self.rest.end && self.pending.len() <= self.readers.len() * AHEAD {
            let step = self.plan()?;
            self.pending.push_back(step);
        }
        let offset = match self.pending.pop_front() {
            None => return Ok(None),
            Some(Pending::Zeros(range)) => return Ok(Some(Step::Zeros(range))),
            Some(Pending::Unread(offset, buffer)) => {
                self.current = buffer;
                self.from.read_at(&mut self.current, offset)?;
                offset
            }
            Some(Pending::Reading(offset, reader)) => {
                // A reader ends early only by a panic, which the scope passes on.
                let reply = self.readers[reader].replies.recv();
                self.current = reply.map_err(|error| DiskError::Read(io::Error::other(error)))??;
                offset
            }
        };
        Ok(Some(Step::Data(offset, &self.current)))
    }

    fn plan(&mut self) -> Result<Pending, DiskError> {
        let offset = self.rest.start;
        if offset >= self.data_end {
            let (status, len) = status(self.from, self.rest.clone())?;
            if status == BlockStatus::Deallocated {
                self.rest.start += len;
                return Ok(Pending::Zeros(offset..offset + len));
            }
            self.data_end = offset + len;
        }
        let mut buffer = self.spare.pop().unwrap_or_default();
        buffer.resize(step_len(offset..self.data_end), 0);
        self.rest.start += buffer.len() as u64;
        let was_short = self.planned <= STEP;
        self.planned += buffer.len() as u64;
        if was_short && self.planned > STEP {
            // A copy works without them too, if the process may start no more threads.
            self.readers.extend((0..threads()).map_while(|_| Reader::start(self.scope, self.from).ok()));
        }
        if self.readers.is_empty() {
            return Ok(Pending::Unread(offset, buffer));
        }
        self.turn = (self.turn + 1) % self.readers.len();
        drop(self.readers[self.turn].requests.send((offset, buffer)));
        Ok(Pending::Reading(offset, self.turn))
    }
}

/// A thread that fills buffers from the given offsets, in order. It ends when this is dropped.
struct Reader {
    requests: mpsc::Sender<(u64, Vec<u8>)>,
    replies: mpsc::Receiver<Result<Vec<u8>, DiskError>>,
}

impl Reader {
    fn start<'scope>(scope: &'scope Scope<'scope, '_>, from: &'scope dyn Disk) -> io::Result<Self> {
        let (requests, requested) = mpsc::channel::<(u64, Vec<u8>)>();
        let (reply, replies) = mpsc::channel();
        let work = move || {
            for (offset, mut buffer) in requested {
                let read = from.read_at(&mut buffer, offset);
                if reply.send(read.map(|()| buffer)).is_err() {
                    break;
                }
            }
        };
        thread::Builder::new().name("read-ahead".into()).spawn_scoped(scope, work)?;
        Ok(Self { requests, replies })
    }
}
