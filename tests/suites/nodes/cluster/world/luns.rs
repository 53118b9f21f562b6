//! Simulated LUNs, on which the product's own `ClaimSet` runs.
//!
//! Each command of a claim yields once before it takes effect. The world polls the attempt at random intervals, so
//! a node can be paused, and replaced, between any two commands.

use std::future::{pending, poll_fn};
use std::num::NonZeroU16;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;
use std::time::Duration;

use lunkeep_common::scsi::persistent::Key;
use lunkeep_initiator::cluster::claim::driver::{ClaimError, SetDisk};
use lunkeep_initiator::cluster::claim::{EvictionProof, Failure};
use lunkeep_initiator::cluster::keys::{ClaimKey, KeyKind, NodeId};

/// The reservation and the claim record of a LUN.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LunState {
    pub(super) key: Option<ClaimKey>,
    /// The group's owner, if a helper node holds the reservation on its behalf.
    pub(super) proxied_owner: Option<NodeId>,
    /// Bitmap of the nodes that hold a shared claim.
    pub(super) sharers: u64,
    pub(super) parked: bool,
    /// The length of the owner's lease.
    pub(super) lease: Duration,
}

impl LunState {
    pub(super) fn epoch(&self) -> u32 {
        self.key.map_or(0, |key| key.epoch)
    }

    /// The node that owns the LUN, directly or through a helper.
    pub(super) fn owner(&self) -> Option<NodeId> {
        self.proxied_owner.or(self.holder()).filter(|_| !self.parked)
    }

    /// The node whose key holds the reservation.
    pub(super) fn holder(&self) -> Option<NodeId> {
        Some(self.key?.node)
    }
}

pub(super) fn bit(node: NodeId) -> u64 {
    1 << node.number()
}

/// All LUNs of the cluster, by number.
#[derive(Clone, Debug)]
pub(super) struct Luns(Arc<Mutex<Vec<LunState>>>);

impl Luns {
    pub(super) fn new(count: usize) -> Self {
        Self(Arc::new(Mutex::new(vec![LunState::default(); count])))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Vec<LunState>> {
        self.0.lock().unwrap()
    }
}

/// One node's attempt at the LUNs of a group.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) luns: Luns,
    pub(super) cluster: NonZeroU16,
    pub(super) node: NodeId,
    pub(super) is_shared: bool,
    pub(super) lease: Duration,
    /// Without this, a node believes that it still has every LUN that it has taken.
    pub(super) confirms: bool,
    pub(super) progress: Mutex<Progress>,
}

/// What the world and an attempt tell each other between two polls.
#[derive(Debug, Default)]
pub(super) struct Progress {
    pub(super) is_cut_off: bool,
    /// The LUNs that the attempt has won, with its key on each.
    pub(super) won: Vec<(usize, ClaimKey)>,
    /// The longest lease of an owner that it has fenced.
    pub(super) fenced_lease: Duration,
}

pub(super) struct Disk {
    pub(super) session: Arc<Session>,
    pub(super) lun: usize,
}

impl Disk {
    /// Waits for the next poll, and returns the LUN's state at that time.
    async fn command(&self) -> Result<LunState, ClaimError> {
        let mut has_yielded = false;
        poll_fn(|_| if std::mem::replace(&mut has_yielded, true) { Poll::Ready(()) } else { Poll::Pending })
            .await;
        if self.progress().is_cut_off {
            return Err(Failure::Sessions { times: 1 }.into());
        }
        Ok(self.session.luns.lock()[self.lun])
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.session.progress.lock().unwrap()
    }

    fn holds(&self, state: &LunState) -> bool {
        if self.session.is_shared {
            return state.sharers & bit(self.session.node) != 0;
        }
        !state.parked && state.key.is_some_and(|key| self.progress().won.contains(&(self.lun, key)))
    }
}

impl SetDisk for Disk {
    async fn claim(&self, departure: Option<EvictionProof>, least_epoch: u32) -> Result<u32, ClaimError> {
        let Session { cluster, node, lease, .. } = *self.session;
        let seen = self.command().await?;
        if self.session.is_shared {
            self.session.luns.lock()[self.lun].sharers |= bit(node);
            return Ok(1);
        }
        let holder: Option<Key> = seen.key.map(ClaimKey::key);
        let victim = departure.map(|departure| departure.victim());
        let is_free = holder.is_none() || seen.parked || seen.holder() == Some(node);
        if !is_free && holder != victim {
            return Err(match victim {
                Some(_) => Failure::LostRace { now: holder }.into(),
                None => Failure::Busy { holder }.into(),
            });
        }
        // PREEMPT AND ABORT succeeds only if the key that was read still holds the LUN.
        let now = self.command().await?;
        if (now.key, now.parked) != (seen.key, seen.parked) {
            return Err(Failure::LostRace { now: now.key.map(ClaimKey::key) }.into());
        }
        let key =
            ClaimKey { cluster, node, kind: KeyKind::Exclusive, epoch: least_epoch.max(now.epoch() + 1) };
        self.session.luns.lock()[self.lun] = LunState { key: Some(key), lease, ..LunState::default() };
        let mut progress = self.progress();
        progress.won.push((self.lun, key));
        if !now.parked {
            progress.fenced_lease = progress.fenced_lease.max(now.lease);
        }
        Ok(key.epoch)
    }

    async fn last_epoch(&self) -> Option<u32> {
        Some(self.command().await.ok()?.epoch())
    }

    async fn is_still_held(&self) -> bool {
        !self.session.confirms || self.command().await.is_ok_and(|state| self.holds(&state))
    }

    /// The worst case, in which a node learns of a loss only by asking.
    async fn lost(&self) {
        pending().await
    }

    async fn give_back(&self) {
        if self.command().await.is_ok_and(|state| self.holds(&state)) {
            let lun = &mut self.session.luns.lock()[self.lun];
            lun.parked = !self.session.is_shared;
            lun.sharers &= !bit(self.session.node);
        }
    }
}
