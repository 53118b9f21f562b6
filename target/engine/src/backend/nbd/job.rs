//! One backend request as a sequence of NBD requests, each within the server's limits. Does no I/O.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use lunkeep_common::compare::first_difference;
use lunkeep_common::nbd_wire::{Command, Request, allocation, command, transmission};

use super::handshake::Export;
use crate::backend::buffer::Buffer;
use crate::backend::request::Completer;
use crate::image::{BlockStatus, DiskError};

/// Maximum length of a request without payload. It must fit the 32-bit length field.
const RANGE_MAX: u32 = 1 << 30;
/// Bounds the memory for a read whose chunks arrive out of order.
const CHUNKS_MAX: usize = 1 << 16;
/// NBD error numbers (NBD spec, "Error values").
const ENOSPC: u32 = 28;
const ESHUTDOWN: u32 = 108;

static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

pub(super) enum Action {
    Read {
        buffer: Buffer,
        done: Completer<Buffer>,
    },
    /// The read phase of a compare-and-write. Becomes a `Write` if the data read equals `expected`.
    Compare {
        buffer: Buffer,
        expected: Vec<Bytes>,
        data: Vec<Bytes>,
        fua: bool,
        done: Done,
    },
    Write {
        data: VecDeque<Bytes>,
        fua: bool,
        done: Done,
    },
    Zero {
        may_unmap: bool,
        done: Done,
    },
    Trim {
        done: Done,
    },
    /// A flush. `covers` is the number of modifying requests that had completed when it was sent, and that it
    /// therefore makes durable.
    Flush {
        covers: u64,
        done: Done,
    },
    Status {
        block: u64,
        extent: Option<(u32, u32)>,
        done: Completer<(BlockStatus, u64)>,
    },
}

/// The completion action of a request that returns no data.
pub(super) enum Done {
    Complete(Completer<()>),
    Matched(Completer<Option<u64>>),
    /// Closes the connection before completing the request.
    Disconnect(Completer<()>),
    /// Marks an internal flush that later requests must wait for. There is no caller to notify.
    Barrier,
}

impl Done {
    fn complete(self, result: Result<(), DiskError>) {
        match self {
            Self::Complete(done) | Self::Disconnect(done) => done.complete(result),
            Self::Matched(done) => done.complete(result.map(|()| None)),
            Self::Barrier => {}
        }
    }
}

pub(super) struct Job {
    pub(super) action: Action,
    range: Range<u64>,
    /// The part of `range` that the current request covers.
    part: Range<u64>,
    /// The ranges that the reply to a read has filled.
    received: Vec<Range<u64>>,
    /// The first error in the reply, with the server's message.
    pub(super) error: Option<(u32, String)>,
    /// Whether the current request may change the tables of a qcow2 image.
    pub(super) remaps: bool,
}

/// What remains to be done after a request has succeeded.
pub(super) enum Next {
    Nothing,
    Send(Box<Job>),
    Disconnect(Completer<()>),
}

impl Job {
    pub(super) const fn new(offset: u64, len: u64, action: Action) -> Self {
        Self {
            action,
            range: offset..offset + len,
            part: offset..offset,
            received: Vec::new(),
            error: None,
            remaps: false,
        }
    }

    pub(super) const fn len(&self) -> u64 {
        self.range.end - self.range.start
    }

    pub(super) const fn changes_data(&self) -> bool {
        matches!(self.action, Action::Write { .. } | Action::Zero { .. } | Action::Trim { .. })
    }

    pub(super) const fn stores_data(&self) -> bool {
        matches!(self.action, Action::Write { .. } | Action::Zero { .. })
    }

    /// The qcow2 clusters that the current request touches.
    pub(super) fn clusters(&self, export: &Export) -> Option<Range<u64>> {
        export.cluster.map(u64::from).map(|len| self.part.start / len..self.part.end.div_ceil(len))
    }

    /// Whether this request must be the only one in flight. QEMU extends a zeroing to a whole qcow2 cluster
    /// if the rest reads as zero, and can then free the cluster during a concurrent write to it
    /// (`qcow2_co_pwrite_zeroes`).
    pub(super) const fn is_exclusive(&self, export: &Export) -> bool {
        matches!(self.action, Action::Zero { .. } | Action::Flush { done: Done::Barrier, .. })
            || self.frees_clusters(export)
    }

    /// Whether this request may free qcow2 clusters. QEMU can reuse a freed cluster while the tables on disk
    /// still hold its old mapping, so a flush must precede the next request that
    /// [allocates](Self::stores_data).
    pub(super) const fn frees_clusters(&self, export: &Export) -> bool {
        match (&self.action, export.cluster) {
            (Action::Zero { may_unmap, .. }, Some(_)) => *may_unmap,
            // A trim shorter than a cluster can still free the image's last cluster, which may be partial.
            (Action::Trim { .. }, Some(cluster)) => {
                self.len() >= cluster as u64 || self.range.end == export.size
            }
            _ => false,
        }
    }

    /// Whether the server syncs its storage for the current request.
    pub(super) const fn syncs(&self, export: &Export) -> bool {
        match self.action {
            Action::Flush { .. } => true,
            Action::Write { fua, .. } => fua && export.has(transmission::SEND_FUA),
            _ => false,
        }
    }

    /// Appends the next request and its payload to `out`.
    pub(super) fn encode(&mut self, cookie: u64, export: &Export, out: &mut Vec<Bytes>) {
        let flag = |flag, is_set| if is_set { flag } else { 0 };
        let (command, flags, max) = match self.action {
            Action::Read { .. } | Action::Compare { .. } => {
                let is_whole = export.reads_whole && export.has(transmission::SEND_DF);
                (Command::Read, flag(command::DF, is_whole), export.max_payload)
            }
            Action::Zero { may_unmap, .. } if export.has(transmission::SEND_WRITE_ZEROES) => {
                (Command::WriteZeroes, flag(command::NO_HOLE, !may_unmap), RANGE_MAX)
            }
            Action::Write { .. } | Action::Zero { .. } => {
                (Command::Write, flag(command::FUA, self.syncs(export)), export.max_payload)
            }
            Action::Trim { .. } => (Command::Trim, 0, RANGE_MAX),
            Action::Flush { .. } => (Command::Flush, 0, 0),
            Action::Status { .. } => (Command::BlockStatus, command::REQ_ONE, RANGE_MAX),
        };
        let (offset, max) = (self.part.end, max - max % export.min_block);
        let len = u32::try_from(self.range.end - offset).map_or(max, |left| left.min(max));
        let cluster = export.cluster.filter(|_| self.stores_data());
        let len = cluster.map_or(len, |cluster| aligned_len(offset, len, cluster));
        self.part = offset..offset + u64::from(len);
        self.received.clear();
        out.push(Request { flags, command, cookie, offset, len }.encode());
        let mut left = if command == Command::Write { len as usize } else { 0 };
        while left > 0 {
            let next = match &mut self.action {
                Action::Write { data, .. } => data.pop_front(),
                _ => None,
            };
            let mut part = next.unwrap_or(Bytes::from_static(&ZEROS));
            if part.len() > left {
                let rest = part.split_off(left);
                if let Action::Write { data, .. } = &mut self.action {
                    data.push_front(rest);
                }
            }
            left -= part.len();
            out.push(part);
        }
    }

    /// The range of the current request, if that is a read.
    pub(super) fn read_range(&self) -> Option<Range<u64>> {
        matches!(self.action, Action::Read { .. } | Action::Compare { .. }).then(|| self.part.clone())
    }

    /// Returns the part of the read buffer for a chunk of `len` bytes at `offset`. `None` if the chunk is
    /// outside the requested range.
    pub(super) fn receive(&mut self, offset: u64, len: u64) -> Option<&mut [u8]> {
        let (Action::Read { buffer, .. } | Action::Compare { buffer, .. }) = &mut self.action else {
            return None;
        };
        let end = offset.checked_add(len).filter(|end| self.part.start <= offset && *end <= self.part.end)?;
        match self.received.last_mut() {
            Some(last) if last.end == offset => last.end = end,
            _ => self.received.push(offset..end),
        }
        let index = |at: u64| usize::try_from(at - self.range.start).ok();
        buffer.get_mut(index(offset)?..index(end)?).filter(|_| self.received.len() <= CHUNKS_MAX)
    }

    /// Whether a successful reply has delivered all requested data. A read with gaps must be rejected,
    /// because the buffer may still contain data from an earlier request.
    pub(super) fn is_answered(&mut self) -> bool {
        match &self.action {
            Action::Status { extent, .. } => extent.is_some_and(|(len, _)| len > 0),
            Action::Read { .. } | Action::Compare { .. } => {
                self.received.sort_unstable_by_key(|range| range.start);
                let tile = |at, range: &Range<u64>| (range.start == at).then_some(range.end);
                self.received.iter().try_fold(self.part.start, tile) == Some(self.part.end)
            }
            _ => true,
        }
    }

    /// Continues after the current request has succeeded.
    pub(super) fn advance(self, export: &Export) -> Next {
        let (offset, len) = (self.range.start, self.len());
        if self.part.end < self.range.end && !matches!(self.action, Action::Status { .. }) {
            return Next::Send(self.into());
        }
        let synced = self.syncs(export);
        match self.action {
            Action::Read { buffer, done } => done.complete(Ok(buffer)),
            Action::Compare { buffer, expected, data, fua, done } => {
                match (first_difference(&buffer, &expected.concat()), done) {
                    (Some(at), Done::Matched(done)) => done.complete(Ok(Some(at as u64))),
                    (_, done) => {
                        let write = Action::Write { data: data.into(), fua, done };
                        return Next::Send(Self::new(offset, len, write).into());
                    }
                }
            }
            Action::Write { fua: true, done, .. } if !synced => {
                return Next::Send(Self::new(0, 0, Action::Flush { covers: 0, done }).into());
            }
            Action::Flush { done: Done::Disconnect(done), .. } => return Next::Disconnect(done),
            Action::Write { done, .. }
            | Action::Zero { done, .. }
            | Action::Trim { done }
            | Action::Flush { done, .. } => done.complete(Ok(())),
            Action::Status { block, extent, done } => {
                done.complete(Ok(status(extent.unwrap_or_default(), block, len)));
            }
        }
        Next::Nothing
    }

    /// Whether the reply says that the server is shutting down.
    pub(super) const fn reports_shutdown(&self) -> bool {
        matches!(self.error, Some((ESHUTDOWN, _)))
    }

    /// Fails the job with the error in its reply.
    pub(super) fn fail_as_replied(mut self) {
        let (number, message) = self.error.take().unwrap_or_default();
        if number == ENOSPC {
            return self.fail_with(DiskError::NoSpace);
        }
        let name = match number {
            ESHUTDOWN => "it is shutting down".into(),
            // NBD's other error numbers equal Linux's errno values.
            number => io::Error::from_raw_os_error(number.cast_signed()).to_string(),
        };
        let message = if message.is_empty() { message } else { format!(": {}", message.escape_debug()) };
        self.fail(&format!("the NBD server reports {name}{message}"));
    }

    pub(super) fn fail(self, reason: &str) {
        let error = io::Error::other(reason);
        let is_read = matches!(self.action, Action::Read { .. } | Action::Status { .. });
        self.fail_with(if is_read { DiskError::Read(error) } else { DiskError::Write(error) });
    }

    pub(super) fn fail_with(self, error: DiskError) {
        match self.action {
            Action::Read { done, .. } => done.complete(Err(error)),
            Action::Status { done, .. } => done.complete(Err(error)),
            Action::Compare { done, .. }
            | Action::Write { done, .. }
            | Action::Zero { done, .. }
            | Action::Trim { done }
            | Action::Flush { done, .. } => done.complete(Err(error)),
        }
    }

    /// Completes a flush that has nothing to do.
    pub(super) fn skip(self) {
        if let Action::Flush { done, .. } = self.action {
            done.complete(Ok(()));
        }
    }
}

/// Shortens a write so that it covers only whole clusters, or stays within one cluster. To allocate a partly
/// written cluster, QEMU first zeroes the request's whole range (`handle_alloc_space`), so an interruption
/// would destroy the data in the request's other clusters.
fn aligned_len(offset: u64, len: u32, cluster: u32) -> u32 {
    match u32::try_from(offset % u64::from(cluster)).unwrap_or(0) {
        0 if len >= cluster => len - len % cluster,
        within => len.min(cluster - within),
    }
}

/// Converts an NBD extent to a status and a block-aligned length of at most `len`. Deallocated blocks must
/// read as zero, so both HOLE and ZERO are required (NBD spec, "The `base:allocation` metadata context").
fn status((extent, flags): (u32, u32), block: u64, len: u64) -> (BlockStatus, u64) {
    const DEALLOCATED: u32 = allocation::HOLE | allocation::ZERO;
    let extent = u64::from(extent).min(len);
    if flags & DEALLOCATED == DEALLOCATED && extent >= block {
        (BlockStatus::Deallocated, extent - extent % block)
    } else {
        (BlockStatus::Mapped, extent.next_multiple_of(block))
    }
}
