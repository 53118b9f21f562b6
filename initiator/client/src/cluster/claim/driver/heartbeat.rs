//! Shows standbys that the owner is alive: REGISTER from its key to the same key increments PRGENERATION
//! (SPC-4 §6.15.2).
//!
//! The heartbeat command cannot register a fenced node again. It runs concurrently with the claim's own
//! commands, so it continues during a long flush or fence. A failure is ignored: RESERVATION CONFLICT is
//! normal while the key changes, and the [`Lun`] reports unit attentions to the claim.
//!
//! An owner of several disks is only alive for as long as it reaches all of them. While the target of one does
//! not answer, the owner sends no heartbeats to the others, so that a standby which reaches them all takes over.

use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::claim_format::KeyFlags;
use lunkeep_common::scsi::persistent::{BasicList, Key};
use parking_lot::Mutex;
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

/// A target that has confirmed no heartbeat for this long holds back those of the other disks. By then its own
/// disk's lease is the older one, so holding them back does not shorten the lease of the set.
const STALL: Duration = INTERVAL.saturating_mul(2);

/// One disk's view of the heartbeats of the disks that are claimed with it.
#[derive(Clone, Debug)]
pub(crate) struct Pulse {
    /// For each disk: when the first heartbeat was sent that no confirmation has followed.
    waiting_since: Arc<Mutex<Vec<Option<Instant>>>>,
    index: usize,
}

impl Pulse {
    /// Creates the view of each of `count` disks.
    pub(crate) fn of_disks(count: usize) -> Vec<Self> {
        let waiting_since = Arc::new(Mutex::new(vec![None; count]));
        (0..count).map(|index| Self { waiting_since: waiting_since.clone(), index }).collect()
    }

    pub(super) fn alone() -> Self {
        Self { waiting_since: Arc::new(Mutex::new(vec![None])), index: 0 }
    }

    fn expect_answer(&self, sent: Instant) {
        self.waiting_since.lock()[self.index].get_or_insert(sent);
    }

    fn expect_nothing(&self) {
        self.waiting_since.lock()[self.index] = None;
    }

    /// Whether another disk has stalled. A stalled disk goes on sending, in order to notice its recovery.
    fn is_held_back(&self, now: Instant) -> bool {
        let waiting_since = self.waiting_since.lock();
        let has_stalled = |since: &Option<Instant>| since.is_some_and(|since| now >= since + STALL);
        !has_stalled(&waiting_since[self.index]) && waiting_since.iter().any(has_stalled)
    }
}

/// Sends heartbeats while the claim's key has the heartbeat flag. Returns when the claim's task has ended.
/// `confirmed` receives the send time of the latest heartbeat that completed with GOOD.
pub(super) async fn run(
    lun: Lun,
    mut status: watch::Receiver<Status>,
    confirmed: watch::Sender<Option<Instant>>,
    leases: Arc<Leases>,
    pulse: Pulse,
) {
    let mut tasks = JoinSet::new();
    let mut outstanding: Vec<(Instant, AbortHandle)> = Vec::new();
    for tick in 0_u64.. {
        if key(&status.borrow()).is_none() {
            pulse.expect_nothing();
        }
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
            && !pulse.is_held_back(sent)
        {
            pulse.expect_answer(sent);
            let lun = lun.clone();
            let confirmed = confirmed.clone();
            let leases = leases.clone();
            let pulse = pulse.clone();
            let beat = async move {
                if !beat(&lun, key).await {
                    return;
                }
                pulse.expect_nothing();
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
