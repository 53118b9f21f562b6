//! Gives back what a claim has taken, when a signal arrives before COMMAND has used the LUNs. Nothing has
//! been written yet, so the exit waits only briefly for the target.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use super::super::failure::{Exit, Failure};
use super::super::output;
use super::super::signals::Signals;
use super::acquire::unanswered;
use super::report::Reporter;
use crate::api::open_set::OpenSet;
use crate::cluster::claim::Phase;
use crate::cluster::claim::driver::{ClaimError, Claimed};

/// The longest rest of the previous owner's lease that is waited for. It covers the default timeout, because a
/// LUN that is left reserved keeps the nodes with `--wait` out.
const LEASE_WAIT_MAX: Duration = Duration::from_secs(5);

/// Parks the LUNs that this node holds, and returns the error to exit with.
pub(super) async fn withdraw(set: &OpenSet, reporter: &Reporter, signals: &mut Signals) -> Failure {
    match give_back(set, reporter, signals).await {
        Ok(()) => Failure { exit: Exit::Conflict, message: "interrupted before the LUN was used".into() },
        Err(failure) => failure,
    }
}

/// Parks the LUNs that this node holds. Fails if one of them may have stayed reserved.
pub(super) async fn give_back(
    set: &OpenSet,
    reporter: &Reporter,
    signals: &mut Signals,
) -> Result<(), Failure> {
    let silent = || unanswered("interrupted while the target was not responding");
    // An attempt that is under way may yet win its LUN.
    signals.tidy(attempts_end(set)).await.ok_or_else(silent)?;
    let mut held = Vec::new();
    let mut lease = Duration::ZERO;
    for lun in set.disks() {
        if matches!(lun.status().borrow().phase, Phase::Owned | Phase::Verifying | Phase::Draining) {
            held.push(lun);
            lease = lease.max(lun.predecessor_end().saturating_duration_since(Instant::now()));
        }
    }
    if held.is_empty() {
        return Ok(());
    }
    // A LUN is parked only after that lease, because the next owner would start without waiting for it.
    if lease > LEASE_WAIT_MAX {
        return Err(during_lease());
    }
    if !lease.is_zero() {
        output::note(
            "parking the LUN when the previous owner's lease has ended; another signal exits at once",
        );
    }
    let lease_end = Instant::now() + lease;
    let parking = join_all(held.into_iter().map(park));
    let Some(results) = signals.tidy_after(lease, parking).await else {
        return Err(if Instant::now() < lease_end { during_lease() } else { silent() });
    };
    for parked in results {
        parked?;
    }
    reporter.left();
    Ok(())
}

async fn park(lun: &Claimed) -> Result<(), ClaimError> {
    // The step that was interrupted may have begun to park the LUN already.
    drop(lun.status().wait_for(|status| status.phase != Phase::Draining).await);
    let phase = lun.status().borrow().phase;
    if matches!(phase, Phase::Owned | Phase::Verifying) { lun.park().await } else { Ok(()) }
}

async fn attempts_end(set: &OpenSet) {
    for lun in set.disks() {
        drop(lun.status().wait_for(|status| status.phase != Phase::Claiming).await);
    }
}

fn during_lease() -> Failure {
    let message = "interrupted while the previous owner's lease was still running, so the LUN stays reserved for \
                   this node; run the command again to go on from there";
    Failure { exit: Exit::Lost, message: message.into() }
}
