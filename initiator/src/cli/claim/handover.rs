//! Both ends of a handover under `claim`: `--early` asks for the LUNs, and every exclusive owner gives them.

use std::time::Duration;

use tokio::time::timeout;

use super::super::failure::{Exit, Failure};
use super::Arguments;
use super::report::{Registrant, Reporter};
use crate::api::open_set::OpenSet;
use crate::block::BlockDevice as _;
use crate::cluster::claim::driver::{ClaimError, Succession};
use crate::cluster::claim::{self, NodeId};

/// How this node comes by the LUNs.
pub(super) enum Start {
    /// It has claimed them with this epoch.
    Owner(u32),
    /// It expects them from their owner, and COMMAND starts meanwhile.
    Successor(Succession),
}

/// Runs `--early`. Returns `None` if the LUNs are in use, but not by an owner that could hand them over.
pub(super) async fn begin(set: &OpenSet, reporter: &Reporter) -> Result<Option<Start>, Failure> {
    if let Ok(epochs) = set.take_from(None, |_| None).await {
        return Ok(Some(Start::Owner(epochs.highest())));
    }
    let succession = match set.announce().await {
        Ok(succession) => succession,
        Err(ClaimError::Failed(claim::Failure::NoOwner)) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    if set.disks().iter().any(|lun| lun.geometry().size == 0) {
        let message = "--early needs the LUN's size, which this target hides while the owner blocks reads; upgrade \
                       the owner, or use --mode open-reads on all nodes";
        return Err(Failure { exit: Exit::Conflict, message: message.into() });
    }
    reporter.expecting(&Registrant::of(succession.owner(), set.first(), None));
    Ok(Some(Start::Successor(succession)))
}

/// Waits for the handover, for as long as `--wait` allows, and returns the epoch.
pub(super) async fn complete(arguments: &Arguments, succession: Succession) -> Result<u32, Failure> {
    let limit = arguments.wait.map_or(Duration::MAX, |seconds| Duration::from_secs(seconds.into()));
    let reason = match timeout(limit, succession.complete(arguments.patience())).await {
        Ok(Ok(epoch)) => return Ok(epoch),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "it was not handed over within the time of --wait".into(),
    };
    let message = format!(
        "nothing was written to the LUN: {reason}. What the command knew of the disk may be out of date, so start it \
         afresh"
    );
    Err(Failure { exit: Exit::ClaimLost, message })
}

/// Waits briefly for `successor` to claim what it was handed, and warns if it does not.
pub(super) async fn see_taken(set: &OpenSet, successor: NodeId, reporter: &Reporter) {
    if !set.see_taken().await {
        reporter.not_taken(successor);
    }
}
