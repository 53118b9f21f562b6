//! `claim --release` and `claim --migrate`. Both claim the LUN first, so they cannot race with a node that
//! starts to use it.

use tokio::time::timeout;

use super::super::failure::Failure;
use super::super::signals::Signals;
use super::acquire::{acquire, unanswered};
use super::report::Reporter;
use super::withdrawal::withdraw;
use super::{Arguments, ENDING, interrupted_login, log_out};
use crate::api::open_set::OpenSet;
use crate::block::BlockDevice as _;
use crate::cluster::claim::{Holder, Phase};

/// Releases or migrates each disk.
pub(super) async fn run(arguments: &Arguments, reporter: &Reporter) -> Result<(), Failure> {
    let mut signals = Signals::listen()?;
    for index in 0..arguments.disks.len() {
        let reporter = reporter.about(arguments.label(index));
        let result = maintain(arguments, index, &reporter, &mut signals).await;
        result.map_err(|failure| reporter.label(failure))?;
    }
    Ok(())
}

async fn maintain(
    arguments: &Arguments,
    index: usize,
    reporter: &Reporter,
    signals: &mut Signals,
) -> Result<(), Failure> {
    let opened = signals.unless_stopped(arguments.open(&arguments.disks[index..=index])).await;
    let set = opened.ok_or_else(interrupted_login)??;
    let lun = set.first();
    let task = async {
        if arguments.release {
            release(arguments, &set, reporter).await
        } else {
            migrate(arguments, &set, reporter).await
        }
    };
    let limit = arguments.patience() + std::time::Duration::from_secs(arguments.wait.unwrap_or(0).into());
    let Some(result) = signals.unless_stopped(timeout(limit, task)).await else {
        let failure = withdraw(&set, reporter, signals).await;
        log_out(&set, signals).await;
        return Err(failure);
    };
    let result = result.unwrap_or_else(|_| Err(unanswered("the target did not respond in time")));
    if lun.status().borrow().phase == Phase::Owned {
        // The release or migration failed after claiming the LUN. Give up the claim, so that other nodes can
        // claim the LUN.
        signals.tidy(timeout(ENDING, lun.park())).await;
    }
    log_out(&set, signals).await;
    result
}

async fn release(arguments: &Arguments, set: &OpenSet, reporter: &Reporter) -> Result<(), Failure> {
    let lun = set.first();
    // If the reservation cannot be read, try to claim the LUN anyway. `acquire` then reports the error. With
    // --force, it instead recovers from PERSISTENT RESERVATION INFORMATION LOST.
    let free = lun.look().await.is_ok_and(|view| view.holder == Holder::None && view.keys.is_empty());
    if !free {
        acquire(arguments, set, reporter).await?;
        lun.release().await?;
    }
    reporter.released(!free);
    Ok(())
}

async fn migrate(arguments: &Arguments, set: &OpenSet, reporter: &Reporter) -> Result<(), Failure> {
    let lun = set.first();
    let epoch = acquire(arguments, set, reporter).await?;
    let size = lun.geometry().size;
    lun.park().await?;
    reporter.migrated(epoch, size);
    Ok(())
}
