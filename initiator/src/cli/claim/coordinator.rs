//! Keeps `claim` from silently disabling a cluster's coordinator, which works only while it is unreserved.

use std::time::Duration;

use lunkeep_common::claim_format::COORDINATOR_MAGIC;
use tokio::time::timeout;

use super::super::output;
use super::{Arguments, ENDING};
use crate::block::BlockDevice as _;
use crate::cluster::claim::driver::Claimed;
use crate::iscsi::commands::Read;
use crate::iscsi::engine::retry::until_processed;

/// Short, because a claim must not wait long for these checks.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether the claim is to release the LUN if it is a coordinator. `--force` is run on every LUN of a
/// restored lab. A LUN that had keys stays reserved, because it may keep a fenced node out.
pub(super) async fn may_release(arguments: &Arguments, lun: &Claimed) -> bool {
    arguments.force
        && arguments.is_exclusive()
        && matches!(timeout(CHECK_TIMEOUT, lun.keys()).await, Ok(Ok(keys)) if keys.is_empty())
}

/// If the parked LUN is a coordinator, releases it or prints how to do so.
pub(super) async fn check(lun: &Claimed, may_release: bool) {
    if !is_coordinator(lun).await {
        return;
    }
    let release = async {
        lun.acquire().await?;
        lun.release().await
    };
    output::note(if may_release && matches!(timeout(ENDING, release).await, Ok(Ok(()))) {
        "note: the LUN is a cluster's coordinator, so it was left unreserved"
    } else {
        "warning: the LUN is a cluster's coordinator, and breaks no tie while it is reserved; \
         free it with `claim URL --release --force`"
    });
}

async fn is_coordinator(lun: &Claimed) -> bool {
    let read = Read { lba: 0, blocks: 1, block_len: lun.geometry().block_len, force_unit_access: false };
    let block = timeout(CHECK_TIMEOUT, until_processed(|| lun.lun().run(&read))).await;
    matches!(block, Ok(Ok(block)) if block.starts_with(COORDINATOR_MAGIC))
}
