//! The owner's side of a handover: admits successors, and hands a set of disks over. `machine/handover.rs` has the
//! rules.

use std::time::Duration;

use futures_util::future::{join_all, select_all};
use lunkeep_common::claim_format::Announcement;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::set::{ClaimSet, SetDisk as _};
use super::successor::RENEWAL;
use super::task::Message;
use super::{ClaimError, Claimed};
use crate::cluster::claim::machine::Admission;
use crate::cluster::claim::{EvictionProof, Evidence, KeyKind, NodeId};

/// A successor whose announcement has not changed for this long is taken for dead.
const EXPIRY: Duration = RENEWAL.saturating_mul(3);
/// How long a successor may need to claim what it was handed.
const TAKING_LIMIT: Duration = Duration::from_secs(5);
/// The pause between two looks at whether it has.
const TAKING_POLL: Duration = Duration::from_millis(20);

impl Claimed {
    /// Like [`Claimed::park`], but only the node `successor` can claim the LUN afterwards, through
    /// [`ClaimSet::announce`]. Standbys take the LUN if that node does not.
    ///
    /// # Errors
    /// As for [`Claimed::park`], and [`ClaimError::Phase`] for a shared claim.
    pub async fn hand_over(&self, successor: NodeId) -> Result<(), ClaimError> {
        if self.shared {
            return Err(ClaimError::Phase(self.phase()));
        }
        self.call(|reply| Message::Leave(Some(successor), reply)).await?;
        self.access.end();
        Ok(())
    }

    /// Waits until a successor has claimed the LUN. If none does, claims it again and parks it.
    async fn see_taken(&self) -> bool {
        let until = Instant::now() + TAKING_LIMIT;
        loop {
            let Ok(view) = self.look().await else { return true };
            let is_handed = |key| view.claim(key).is_some_and(|claim| claim.kind == KeyKind::Handed);
            let Some(handed) = view.holder_key().filter(|&key| is_handed(key)) else { return true };
            if Instant::now() >= until {
                let evidence = Evidence::Cluster { reason: "the successor has not claimed the LUN".into() };
                let is_back = self.take_over(EvictionProof::new(handed, evidence)).await.is_ok();
                self.give_back().await;
                return !is_back;
            }
            sleep(TAKING_POLL).await;
        }
    }
}

impl ClaimSet {
    /// Lets the nodes that have [announced](Self::announce) themselves read the disks. So can any other initiator,
    /// until they are dismissed or the disks change hands.
    pub async fn admit_successors(&self) {
        self.set_admission(Admission::Admit).await;
    }

    /// Makes the nodes that have announced themselves give up.
    pub async fn dismiss_successors(&self) {
        self.set_admission(Admission::Dismiss).await;
    }

    /// Hands every disk to `successor`; see [`Claimed::hand_over`].
    ///
    /// # Errors
    /// The first error. The other disks may have been handed over, and the successor then gets none.
    pub async fn hand_over(&self, successor: NodeId) -> Result<(), ClaimError> {
        join_all(self.disks().iter().map(|disk| disk.hand_over(successor))).await.into_iter().collect()
    }

    /// After [`hand_over`](Self::hand_over): waits a few seconds for the successor to claim the disks, and parks
    /// those that it has not, so that they are not left reserved for a dead node. Returns whether it has.
    pub async fn see_taken(&self) -> bool {
        let seeing = join_all(self.disks().iter().map(Claimed::see_taken));
        // Without an answer from the target there is nothing to be done, and no reason to doubt the successor.
        timeout(3 * TAKING_LIMIT, seeing).await.unwrap_or_default().into_iter().all(|taken| taken)
    }

    async fn set_admission(&self, admission: Admission) {
        for disk in self.disks() {
            // A disk that is closed has no successors.
            drop(disk.messages.send(Message::Admission(admission)).await);
        }
    }
}

/// Admits every successor that announces itself, for an owner that has no other way to talk to it.
#[derive(Debug)]
pub struct Successors {
    set: ClaimSet,
    announced: Vec<watch::Receiver<Vec<Announcement>>>,
    /// The announcements that were last seen, and since when they are unchanged.
    last: (Vec<Announcement>, Instant),
    /// The successor that has asked for the disks, and the number of the owner's writes at that time.
    request: Option<(NodeId, u64)>,
}

impl Successors {
    /// Watches the disks of `set`. Successors are admitted only while one of this type's futures runs.
    #[must_use]
    pub fn new(set: &ClaimSet) -> Self {
        let announced = set.disks().iter().map(|disk| disk.announcements.clone()).collect();
        Self { set: set.clone(), announced, last: (Vec::new(), Instant::now()), request: None }
    }

    /// Waits until a successor is admitted. Cancel-safe.
    pub async fn admitted(&mut self) -> NodeId {
        loop {
            if let Some(successor) = self.update().await {
                return successor.node;
            }
            self.changed().await;
        }
    }

    /// Waits until a successor has a write waiting at a moment when the owner has flushed all of its own. That is
    /// how the end of a live migration looks. If the owner writes after such a request, the successor's view of the
    /// disks is out of date, and it is dismissed. Cancel-safe.
    pub async fn request(&mut self) -> NodeId {
        loop {
            let asking = self.update().await.filter(|successor| successor.asks);
            match (asking, self.request) {
                (Some(_), Some((_, writes))) if writes != self.writes() => {
                    self.set.dismiss_successors().await
                }
                (Some(successor), None) => {
                    self.request = Some((successor.node, self.writes()));
                    if self.set.disks().iter().all(|disk| disk.access.is_flushed()) {
                        return successor.node;
                    }
                }
                (Some(_), Some(_)) => {}
                (None, _) => self.request = None,
            }
            self.changed().await;
        }
    }

    /// The successor that should get the disks now that the owner has finished with them, if any.
    pub async fn heir(&self) -> Option<NodeId> {
        if self.request.is_some_and(|(_, writes)| writes != self.writes()) {
            return None;
        }
        let mut announced = Vec::new();
        for disk in self.set.disks() {
            let keys = disk.keys().await.ok()?.into_iter();
            announced
                .push(keys.filter_map(Announcement::of).filter(|one| one.cluster == disk.cluster).collect());
        }
        choose(&announced).map(|successor| successor.node)
    }

    /// Admits or dismisses the announced successors, and returns the one that is first in line.
    async fn update(&mut self) -> Option<Announcement> {
        let announced: Vec<_> =
            self.announced.iter_mut().map(|disk| disk.borrow_and_update().clone()).collect();
        let all = announced.concat();
        let successor = choose(&announced);
        if all != self.last.0 {
            if all.is_empty() {
                self.set.dismiss_successors().await;
            } else if self.last.0.is_empty() {
                self.set.admit_successors().await;
            }
            self.last = (all, Instant::now());
        } else if !all.is_empty() && self.last.1.elapsed() >= EXPIRY {
            self.set.dismiss_successors().await;
            return None;
        }
        successor
    }

    /// Waits for a change of the announcements. While there are any, also wakes to notice writes and expiry.
    async fn changed(&mut self) {
        let limit = if self.last.0.is_empty() { Duration::MAX } else { 5 * TAKING_POLL };
        let changes = self.announced.iter_mut().map(|disk| Box::pin(disk.changed()));
        if let Ok((Err(_), ..)) = timeout(limit, select_all(changes)).await {
            std::future::pending::<()>().await;
        }
    }

    fn writes(&self) -> u64 {
        self.set.disks().iter().map(|disk| disk.access.writes()).sum()
    }
}

/// Of the successors that are announced on all disks, the first that asks for them, or else the first.
fn choose(announced: &[Vec<Announcement>]) -> Option<Announcement> {
    let is_everywhere =
        |one: &&Announcement| announced.iter().all(|disk| disk.iter().any(|other| other.node == one.node));
    announced.iter().flatten().filter(is_everywhere).min_by_key(|one| !one.asks).copied()
}
