//! Shows standbys that the owner is alive: REGISTER from its key to the same key increments PRGENERATION (SPC-4 §6.15.2).
//!
//! The command cannot register a fenced node again. It runs beside the claim's own commands, so it continues during a long flush or fence.
//! A failure is ignored: RESERVATION CONFLICT is normal while the key changes, and the [`Lun`] reports unit attentions to the claim.

use std::time::Duration;

use lunkeep_common::claim_format::KeyFlags;
use lunkeep_common::scsi::persistent::{BasicList, Key};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::Status;
use crate::block::Lun;
use crate::cluster::claim::Phase;
use crate::iscsi::commands::PersistentReserveOut;

/// The same for all owners, so that standbys can choose their timeouts.
const INTERVAL: Duration = Duration::from_millis(100);
/// A response may wait behind read data, which must not delay the next heartbeat.
const OUTSTANDING_MAX: usize = 8;
/// A reset or a path failover can end a heartbeat without a response. It is aborted after this time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends heartbeats whenever the claim's key announces them. Returns when the claim's task has ended.
/// `confirmed` receives the send time of the latest heartbeat that completed with GOOD.
pub(super) async fn run(
    lun: Lun,
    mut status: watch::Receiver<Status>,
    confirmed: watch::Sender<Option<Instant>>,
) {
    let mut outstanding = JoinSet::new();
    while status.wait_for(|status| key(status).is_some()).await.is_ok() && status.has_changed().is_ok() {
        sleep(INTERVAL).await;
        while outstanding.try_join_next().is_some() {}
        if let Some(key) = key(&status.borrow())
            && outstanding.len() < OUTSTANDING_MAX
        {
            outstanding.spawn(beat(lun.clone(), key, confirmed.clone()));
        }
    }
}

fn key(status: &Status) -> Option<Key> {
    status.key.filter(|&key| KeyFlags::of(key).heartbeat && status.phase != Phase::Lost)
}

async fn beat(lun: Lun, key: Key, confirmed: watch::Sender<Option<Instant>>) {
    let list = BasicList { key, service_action_key: key, activate_persist: true, ..BasicList::default() };
    let sent = Some(Instant::now());
    if let Ok(Ok(_)) = timeout(RESPONSE_TIMEOUT, lun.run(&PersistentReserveOut::Register(list))).await {
        confirmed.send_modify(|latest| *latest = sent.max(*latest));
    }
}
