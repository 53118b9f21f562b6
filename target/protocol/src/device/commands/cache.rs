//! SYNCHRONIZE CACHE (SBC-3 §5.26, §5.27), and the implicit flush before commands that bypass the cache.

use lunkeep_common::scsi::cdb::SynchronizeCache;

use super::super::attachment::FlushNumber;
use super::super::config::MediumShape;
use super::super::media::MediaOp;
use super::super::task_set::Continuation;
use super::{Next, Outcome, extent};

/// Flushes the whole medium, whatever the range. IMMED is ignored: the command completes after the flush. A
/// read-only medium needs no flush.
pub(super) fn synchronize(medium: &MediumShape, cdb: SynchronizeCache) -> Outcome {
    extent(medium, cdb.lba, cdb.blocks)?;
    Ok(if medium.read_only {
        Next::NothingToFlush
    } else {
        Next::Media { op: MediaOp::Flush, then: Continuation::Synchronized(FlushNumber::default()) }
    })
}

/// Flushes the medium, then runs `op`.
pub(super) fn after_flush(medium: &MediumShape, op: MediaOp, then: Continuation) -> Next {
    if medium.read_only {
        Next::Media { op, then }
    } else {
        Next::Media { op: MediaOp::Flush, then: Continuation::Run(Box::new((op, then))) }
    }
}
