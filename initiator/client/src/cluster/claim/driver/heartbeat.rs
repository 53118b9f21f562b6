//! Shows standbys that the owner is alive: REGISTER from its key to the same key increments PRGENERATION
//! (SPC-4 §6.15.2).
//!
//! The heartbeat command cannot register a fenced node again. It runs concurrently with the claim's own
//! commands, so it continues during a long flush or fence. A failure is ignored: RESERVATION CONFLICT is
//! normal while the key changes, and the [`Lun`] reports unit attentions to the claim.

use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::claim_format::KeyFlags;
use lunkeep_common::scsi::persistent::{BasicList, Key};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};

use super::Status;
use super::lease::Leases;
use crate::block::Lun;
use crate::cluster::claim::Phase;
use crate::iscsi::commands::PersistentReserveOut;

/// The heartbeat interval. It is the same for all owners, so that standbys can choose their timeouts.
const INTERVAL: Duration = Duration::from_millis(100);
/// Throttles heartbeats: with [`BACKLOG`] unanswered, only one in [`SLOWDOWN`] is sent, and at
/// [`OUTSTANDING_MAX`] sending stops. Responses may queue behind read data for many seconds, and each
/// unanswered heartbeat occupies a slot in the command window.
const BACKLOG: usize = 8;
const SLOWDOWN: u64 = 5;
const OUTSTANDING_MAX: usize = 64;
/// An unanswered heartbeat is aborted after this time if a later heartbeat was answered, because a reset can
/// terminate a command without a response.
const LOST_AFTER: Duration = Duration::from_secs(2);

/// Sends heartbeats while the claim's key has the heartbeat flag. Returns when the claim's task has ended.
/// `confirmed` receives the send time of the latest heartbeat that completed with GOOD.
pub(super) async fn run(
    lun: Lun,
    mut status: watch::Receiver<Status>,
    confirmed: watch::Sender<Option<Instant>>,
    leases: Arc<Leases>,
) {
    let mut tasks = JoinSet::new();
    let mut outstanding: Vec<(Instant, AbortHandle)> = Vec::new();
    for tick in 0_u64.. {
        if status.wait_for(|status| key(status).is_some()).await.is_err() || status.has_changed().is_err() {
            return;
        }
        sleep(INTERVAL).await;
        while tasks.try_join_next().is_some() {}
        outstanding.retain(|(_, task)| !task.is_finished());
        let latest = *confirmed.borrow();
        let (overtaken, backlog): (Vec<_>, Vec<_>) =
            outstanding.iter().partition(|(sent, _)| Some(*sent) < latest);
        overtaken.iter().filter(|(sent, _)| sent.elapsed() > LOST_AFTER).for_each(|(_, task)| task.abort());
        let sent = Instant::now();
        let current = *status.borrow();
        if let Some(key) = key(&current)
            && (backlog.len() < BACKLOG || tick.is_multiple_of(SLOWDOWN))
            && outstanding.len() < OUTSTANDING_MAX
        {
            let (lun, confirmed, leases) = (lun.clone(), confirmed.clone(), leases.clone());
            let beat = async move {
                if !beat(&lun, key).await {
                    return;
                }
                confirmed.send_modify(|latest| *latest = Some(sent).max(*latest));
                leases.count_change();
                // During a path failover even a fenced node can be registered for a moment.
                if current.phase != Phase::Verifying {
                    leases.renew(sent);
                }
            };
            outstanding.push((sent, tasks.spawn(beat)));
        }
    }
}

fn key(status: &Status) -> Option<Key> {
    status.key.filter(|&key| KeyFlags::of(key).heartbeat && status.phase != Phase::Lost)
}

async fn beat(lun: &Lun, key: Key) -> bool {
    let list = BasicList { key, service_action_key: key, activate_persist: true, ..BasicList::default() };
    lun.run(&PersistentReserveOut::Register(list)).await.is_ok()
}
