//! `claim --release` and `claim --migrate`. Both claim the LUN first, so they cannot race with a node that
//! starts to use it.

use tokio::time::timeout;

use super::super::failure::Failure;
use super::acquire::{acquire, unanswered};
use super::report::Reporter;
use super::{Arguments, ENDING};
use crate::api::claim_set::ClaimSet;
use crate::block::BlockDevice as _;
use crate::cluster::claim::{Holder, Phase};

/// Releases or migrates the disk at `index`.
pub(super) async fn run(arguments: &Arguments, index: usize, reporter: &Reporter) -> Result<(), Failure> {
    let set = arguments.open(&arguments.disks[index..=index]).await?;
    let lun = set.first();
    let task = async {
        if arguments.release {
            release(arguments, &set, reporter).await
        } else {
            migrate(arguments, &set, reporter).await
        }
    };
    let limit = arguments.patience() + std::time::Duration::from_secs(arguments.wait.unwrap_or(0).into());
    let result = timeout(limit, task).await;
    let result = result.unwrap_or_else(|_| Err(unanswered("the target did not respond in time")));
    if lun.status().borrow().phase == Phase::Owned {
        // The release or migration failed after claiming the LUN. Give up the claim, so that other nodes can
        // claim the LUN.
        drop(timeout(ENDING, lun.park()).await);
    }
    drop(timeout(ENDING, lun.close()).await);
    result
}

async fn release(arguments: &Arguments, set: &ClaimSet, reporter: &Reporter) -> Result<(), Failure> {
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

async fn migrate(arguments: &Arguments, set: &ClaimSet, reporter: &Reporter) -> Result<(), Failure> {
    let lun = set.first();
    let epoch = acquire(arguments, set, reporter).await?;
    let size = lun.geometry().size;
    lun.park().await?;
    reporter.migrated(epoch, size);
    Ok(())
}
