//! SEND DIAGNOSTIC (SPC-4 §6.42) with the default self-test, which SBC-3 requires.

use super::super::config::MediumShape;
use super::super::media::MediaOp;
use super::super::step::Completion;
use super::super::task_set::Continuation;
use super::cache::after_flush;
use super::{Next, Outcome};

/// The self-test flushes the cache, then reads the first and the last block.
pub(super) fn send(medium: &MediumShape, self_test: bool) -> Outcome {
    let len = u64::from(medium.logical_block);
    if !self_test || medium.size < len {
        return Ok(Next::Done(Completion::good()));
    }
    let read = |offset| MediaOp::Verify { offset, len, compare: None };
    let last = Continuation::Run(Box::new((read(medium.size - len), Continuation::SelfTested)));
    Ok(after_flush(medium, read(0), last))
}
