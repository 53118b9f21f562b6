//! Checks that this node could claim a LUN. It only reads the reservation, through the session that the claim
//! would use.

use std::num::NonZeroU16;

use tokio::time::{sleep, timeout};

use crate::cluster::claim::driver::{ClaimError, Claimed};
use crate::cluster::claim::{ClaimKey, KeyKind, Phase};
use crate::iscsi::engine::Error;
use crate::node_daemon::checks::{CHECK_INTERVAL, CHECK_LIMIT};
use crate::node_daemon::settings::LunSettings;

/// Passes the result of each check to `report`. Never returns.
pub(super) async fn repeat(
    claimed: &Claimed,
    spec: &LunSettings,
    tag: NonZeroU16,
    report: impl Fn(Option<String>),
) {
    loop {
        sleep(CHECK_INTERVAL).await;
        // A claim watches its own LUN.
        let is_idle = matches!(claimed.status().borrow().phase, Phase::Idle | Phase::Lost);
        report(if is_idle { obstacle(claimed, spec, tag).await } else { None });
    }
}

/// The key with which a node of this cluster has parked the LUN, if one has.
pub(super) async fn parked_key(claimed: &Claimed, tag: NonZeroU16) -> Option<ClaimKey> {
    let view = timeout(CHECK_LIMIT, claimed.look()).await.ok()?.ok()?;
    view.claim(view.holder_key()?).filter(|key| key.cluster == tag && key.kind == KeyKind::Parked)
}

async fn obstacle(claimed: &Claimed, spec: &LunSettings, tag: NonZeroU16) -> Option<String> {
    let address = spec.address();
    let view = match timeout(CHECK_LIMIT, claimed.look()).await {
        Ok(Ok(view)) => view,
        Ok(Err(ClaimError::Command(Error::Command { error, .. }))) => {
            return Some(format!("{address}: {error}; check the LUN and its access rules at the target"));
        }
        // A lost session is reported as a lost path.
        Ok(Err(_)) => return None,
        Err(_) => return Some(format!("{address} does not answer; check the target")),
    };
    let holder = view.holder_key()?;
    let may_take =
        view.claim(holder).is_some_and(|claim| claim.cluster == tag || claim.kind == KeyKind::Parked);
    let advice = || format!("`lunkeep-initiator claim {} --status` shows by whom", spec.arguments());
    (!may_take).then(|| format!("{address} is reserved outside this cluster; {}", advice()))
}
