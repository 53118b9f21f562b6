//! Remembers the failed writes of an export until their blocks are written again.
//!
//! The client gets each error, but its user may not: the kernel discards a page whose write-back failed, and
//! neither `close` nor `umount` reports that. Other clients repeat the write, as QEMU does once there is space.

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use parking_lot::Mutex;
use tracing::warn;

use crate::block::{Cause, Io, IoError};

/// Bounds the memory, and the work for each write. Once there are more ranges, the failure is permanent.
const RANGES_MAX: usize = 4096;

/// A client's write failed, and its blocks were not written again.
#[derive(Debug, thiserror::Error)]
#[error("data is missing from the LUN because a write failed ({0}); correct that and write the data again")]
pub struct FailedWrite(pub IoError);

impl FailedWrite {
    /// Whether `error` says only that writes were refused because the claim had ended, as after a takeover.
    #[must_use]
    pub fn is_lost_claim(error: &io::Error) -> bool {
        let write = error.get_ref().and_then(|inner| inner.downcast_ref::<Self>());
        write.is_some_and(|write| matches!(write.0.cause, Cause::ClaimLost(_)))
    }
}

#[derive(Default)]
pub(super) struct FailedWrites {
    /// The number of failures so far. While it is zero, writes take no lock.
    count: AtomicU64,
    failures: Mutex<Vec<Failure>>,
}

#[derive(Clone)]
struct Failure {
    range: Range<u64>,
    /// The value of `FailedWrites::count` before this failure.
    number: u64,
    error: IoError,
}

/// A write in flight.
pub(super) struct Write {
    range: Range<u64>,
    /// The number of failures before its submission. It cannot repair later ones.
    after: u64,
}

impl FailedWrites {
    /// Call this before submitting `io`. Returns `None` unless it writes data or zeroes: UNMAP is only a hint.
    pub(super) fn begin(&self, io: &Io) -> Option<Write> {
        let (offset, len) = match io {
            Io::Write { offset, data, .. } => (*offset, data.len() as u64),
            Io::WriteZeroes { offset, len, .. } => (*offset, *len),
            _ => return None,
        };
        Some(Write { range: offset..offset.saturating_add(len), after: self.count.load(SeqCst) })
    }

    /// Records the result of `write`.
    pub(super) fn end(&self, Write { range, after }: Write, error: Option<&IoError>) {
        let is_invalid = error.is_some_and(|error| matches!(error.cause, Cause::Request(_)));
        if is_invalid || error.is_none() && after == 0 {
            return;
        }
        let mut failures = self.failures.lock();
        if failures.len() > RANGES_MAX {
            return;
        }
        // The first failure is what gets reported. A lost claim must not replace one of the storage.
        if !failures.is_empty() && error.is_some_and(|error| matches!(error.cause, Cause::ClaimLost(_))) {
            return;
        }
        if let Some(error) = error.filter(|_| failures.is_empty()) {
            warn!(%error, offset = range.start, "a write of an NBD client failed");
        }
        // This write supersedes the earlier failures in its range, whether or not it succeeded.
        let is_superseded = |old: &mut Failure| {
            old.number < after && old.range.start < range.end && range.start < old.range.end
        };
        let superseded: Vec<_> = failures.extract_if(.., is_superseded).collect();
        for old in superseded {
            let rests = [old.range.start..range.start, range.end..old.range.end];
            let rests = rests.into_iter().filter(|rest| !rest.is_empty());
            failures.extend(rests.map(|range| Failure { range, ..old.clone() }));
        }
        if let Some(error) = error {
            failures.push(Failure { range, number: self.count.fetch_add(1, SeqCst), error: error.clone() });
        }
    }

    /// The error of the earliest write that is still missing from the device.
    pub(super) fn first(&self) -> Option<IoError> {
        let failures = self.failures.lock();
        failures.iter().min_by_key(|failure| failure.number).map(|failure| failure.error.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block::Outcome;

    const ERROR: IoError = IoError { request: "write", outcome: Outcome::Unknown, cause: Cause::Deadline };

    fn begin(writes: &FailedWrites, offset: u64, len: u64) -> Write {
        writes.begin(&Io::WriteZeroes { offset, len, may_unmap: false, force_unit_access: false }).unwrap()
    }

    #[test]
    fn failure_remains_until_all_its_bytes_are_written_by_later_writes() {
        let writes = FailedWrites::default();
        writes.end(begin(&writes, 100, 1), Some(&ERROR));
        writes.end(begin(&writes, 100, 1), None);
        let earlier = begin(&writes, 0, 30);
        writes.end(begin(&writes, 0, 30), Some(&ERROR));
        writes.end(earlier, None);
        for offset in [10, 0, 30, 20] {
            assert!(writes.first().is_some(), "before the write at {offset}");
            writes.end(begin(&writes, offset, 10), None);
        }
        assert!(writes.first().is_none());
    }

    #[test]
    fn lost_claim_does_not_hide_an_earlier_failure() {
        let fenced = IoError { cause: Cause::ClaimLost("another node has taken it".into()), ..ERROR };
        for earlier in [None, Some(&ERROR)] {
            let writes = FailedWrites::default();
            writes.end(begin(&writes, 0, 10), earlier);
            writes.end(begin(&writes, 0, 10), Some(&fenced));
            let reported = io::Error::other(FailedWrite(writes.first().unwrap()));
            assert_eq!(FailedWrite::is_lost_claim(&reported), earlier.is_none());
        }
    }

    #[test]
    fn failures_beyond_the_limit_are_not_forgotten() {
        let writes = FailedWrites::default();
        let end = RANGES_MAX as u64 + 2;
        (0..end).for_each(|offset| writes.end(begin(&writes, offset, 1), Some(&ERROR)));
        writes.end(begin(&writes, 0, end - 1), None);
        assert!(writes.first().is_some());
    }
}
