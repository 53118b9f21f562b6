//! The status of a claim or a standby, and the tasks that keep it up to date.
//!
//! The tasks run on the [`Background`] runtime. The claim's own runtime may be blocked, idle or gone, and that is
//! just when its lease runs out.

use std::io;
use std::sync::Arc;

use lunkeep_common::name::IscsiName;
use lunkeep_common::scsi::persistent::Key;
use parking_lot::Mutex;
use tokio::sync::{broadcast, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::Owner;
use super::background::Background;
use crate::block::BlockDevice as _;
use crate::cluster::claim::driver::Claimed;
use crate::cluster::claim::{Event, Failure, Lease, Phase};
use crate::tasks;

/// The state of a [`Claim`](super::Claim) or a [`Standby`](super::Standby). It is the default once they are
/// closed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// This node has all disks, and no other node can be acting as their owner: the lease of the previous owner
    /// has ended, and this node's [lease](super::Claim::lease) has not. It can return after an outage.
    pub owned: bool,
    /// The node that had the disks when the target last answered, which may be this one.
    pub owner: Option<Owner>,
    /// The owner's iSCSI name, if the target reports it. See
    /// [`Options::initiator_name`](super::Options::initiator_name).
    pub owner_name: Option<String>,
    /// Requests wait until the target confirms the claim.
    pub paused: bool,
    /// This node's [lease](super::Claim::lease) is valid. That is the same as [`owned`](Self::owned).
    pub leased: bool,
    /// Every disk's target answers.
    pub reachable: bool,
    lease: UnwatchedLease,
}

/// A lease is renewed ten times a second, which must not count as a change of the status.
#[derive(Clone, Copy, Debug, Default)]
struct UnwatchedLease(Option<Lease>);

impl PartialEq for UnwatchedLease {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for UnwatchedLease {}

impl Status {
    /// Whether this node is the owner at this instant, by the clock.
    ///
    /// The fields are as they were last published. That is current when `status()` returns. But in a receiver that
    /// you keep, they can be a moment behind after the process was paused, just when a successor may have started.
    #[must_use]
    pub fn is_owned_now(&self) -> bool {
        self.owned && self.lease.0.is_some_and(Lease::is_valid)
    }
}

/// Publishes the status and the lease of a set of disks until it is closed or dropped.
#[derive(Debug)]
pub(super) struct Tracker {
    shared: Arc<Shared>,
    _tasks: JoinSet<()>,
}

#[derive(Debug)]
struct Shared {
    disks: Vec<Claimed>,
    own_name: IscsiName,
    status: watch::Sender<Status>,
    lease: watch::Sender<Lease>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The node that this one is waiting for, and its name.
    other: Option<(Key, Option<String>)>,
    /// Once set, `Shared::status` is left alone, because the next set may use it.
    closed: bool,
}

impl Tracker {
    pub(super) fn start(
        disks: &[Claimed],
        own_name: IscsiName,
        status: watch::Sender<Status>,
    ) -> io::Result<Self> {
        let background = Background::shared()?;
        let disks = disks.iter().map(Claimed::observer).collect();
        let lease = watch::Sender::new(Lease::None);
        let shared = Arc::new(Shared { disks, own_name, status, lease, state: Mutex::default() });
        let mut tasks = JoinSet::new();
        for disk in &shared.disks {
            tasks.spawn_on(
                tasks::boxed(follow(shared.clone(), disk.clone(), disk.claim_events())),
                &background,
            );
        }
        shared.update(|_| {});
        Ok(Self { shared, _tasks: tasks })
    }

    pub(super) fn status(&self) -> watch::Receiver<Status> {
        self.refresh();
        self.shared.status.subscribe()
    }

    pub(super) fn lease(&self) -> watch::Receiver<Lease> {
        self.shared.lease.subscribe()
    }

    /// Publishes a change without waiting for the tasks to notice it.
    pub(super) fn refresh(&self) {
        self.shared.update(|_| {});
    }

    pub(super) fn close(&self) {
        self.shared.update(|state| state.closed = true);
    }
}

impl Drop for Tracker {
    fn drop(&mut self) {
        self.close();
    }
}

impl Shared {
    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        if state.closed {
            return;
        }
        change(&mut state);
        let (status, lease) = if state.closed { (Status::default(), Lease::None) } else { self.read(&state) };
        publish(&self.lease, lease);
        publish(&self.status, status);
    }

    fn read(&self, state: &State) -> (Status, Lease) {
        let claims: Vec<_> = self.disks.iter().map(|disk| *disk.status().borrow()).collect();
        let held = claims
            .iter()
            .all(|claim| matches!(claim.phase, Phase::Owned | Phase::Verifying | Phase::Draining));
        let own = claims.first().and_then(|claim| claim.key).filter(|_| held);
        let owner = own.map(|key| (key, Some(self.own_name.to_string()))).or_else(|| state.other.clone());
        let lease = self.disks.iter().map(|disk| *disk.lease().borrow()).min().unwrap_or(Lease::None);
        let has_predecessor_ended = self.disks.iter().all(|disk| disk.predecessor_end() <= Instant::now());
        // Without a lease, a node that the target no longer answers cannot know that it has been replaced.
        let owned = held && has_predecessor_ended && lease.is_valid();
        let status = Status {
            owned,
            owner: owner.as_ref().map(|(key, _)| Owner(*key)),
            owner_name: owner.and_then(|(_, name)| name),
            paused: held && claims.iter().any(|claim| claim.phase == Phase::Verifying),
            leased: owned,
            lease: UnwatchedLease(Some(lease)),
            reachable: self.disks.iter().all(|disk| disk.lun().session().is_some()),
        };
        (status, lease)
    }
}

fn publish<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|shown| std::mem::replace(shown, value) != *shown);
}

/// Updates the status whenever something happens to `disk`.
async fn follow(shared: Arc<Shared>, disk: Claimed, mut events: broadcast::Receiver<Event>) {
    let mut status = disk.status();
    let mut lease = disk.lease();
    let mut device_events = disk.events();
    // The claim's task closes `status` when the LUN is closed or has failed.
    while status.has_changed().is_ok() {
        let now = Instant::now();
        let lease_end = match *lease.borrow_and_update() {
            Lease::Until(end) => Some(end),
            Lease::None | Lease::Unlimited => None,
        };
        let next = lease_end.into_iter().chain([disk.predecessor_end()]).filter(|&end| end > now).min();
        shared.update(|_| {});
        tokio::select! {
            _ = status.changed() => {}
            Ok(()) = lease.changed() => {}
            _ = device_events.recv() => {}
            () = sleep_until(next.unwrap_or(now)), if next.is_some() => {}
            event = events.recv() => match event {
                Ok(Event::Failed(Failure::Busy { holder })) => {
                    let key = holder.unwrap_or(Owner::ALL.0);
                    if shared.state.lock().other.as_ref().is_none_or(|(known, _)| *known != key) {
                        let name = disk.name_of(key).map(|name| name.to_string());
                        shared.update(|state| state.other = Some((key, name)));
                    }
                }
                Ok(Event::Owned { .. }) => shared.update(|state| state.other = None),
                _ => {}
            },
        }
    }
    shared.update(|state| state.closed = true);
}
