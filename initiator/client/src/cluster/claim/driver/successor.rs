//! The successor's side of a handover: announces itself on all disks of a set, follows their owner, and claims
//! them once all are handed over. `machine/handover.rs` has the rules.
//!
//! A successor's program may run before the handover, so it needs a lease of its own. Standbys act only when
//! PRGENERATION has been unchanged for their timeout. Each change that the successor sees therefore renews its lease
//! from the poll before, just as the owner's heartbeat has renewed the owner's.

use std::time::Duration;

use futures_util::future::{join_all, select_all, try_join_all};
use lunkeep_common::claim_format::{Announcement, KeyFlags};
use lunkeep_common::scsi::persistent::{BasicList, Key};
use tokio::time::{Instant, sleep, timeout};

use super::access::Part;
use super::metadata::Metadata;
use super::set::ClaimSet;
use super::space::Space;
use super::task::Attempt;
use super::{ClaimError, Claimed, registrations};
use crate::block::BlockDevice as _;
use crate::cluster::claim::machine::{Expectation, Standing};
use crate::cluster::claim::{ClaimKey, Failure, KeyKind, Registrations, View};
use crate::iscsi::commands::PersistentReserveOut;
use crate::iscsi::engine::Error;
use crate::iscsi::engine::retry::until_processed;
use crate::limits::STANDARD_LEASE_TIMEOUT;

/// The pause between two looks at a disk. The program's I/O may be waiting.
const POLL: Duration = Duration::from_millis(5);
/// The time allowed for each command. Another node's LUN reset can abort one without a response.
const COMMAND_LIMIT: Duration = Duration::from_secs(1);
/// How often a successor shows that it is alive. Standbys take that for a heartbeat, so it stops when the owner's do.
pub(super) const RENEWAL: Duration = Duration::from_secs(5);
/// How long a successor waits to be admitted, on a target that hides the size of a reserved LUN.
const SIZE_WAIT: Duration = Duration::from_secs(3);

/// This node's wait for disks that their owner is to hand over. Until then, it can read them, and writes wait.
///
/// Dropping it makes those writes fail. Call [`ClaimSet::retract`] afterwards, to remove the announcements.
#[derive(Debug)]
pub struct Succession {
    set: ClaimSet,
    /// In the order of [`ClaimSet::disks`].
    disks: Vec<Followed>,
}

/// What a successor knows of one disk.
#[derive(Debug)]
struct Followed {
    disk: Claimed,
    expectation: Expectation,
    content_id: Option<u64>,
    /// PRGENERATION at the last poll, and when that poll was sent.
    last_poll: Option<(u32, Instant)>,
    /// The owner was alive at this instant.
    alive: Instant,
    renewed: Instant,
}

impl ClaimSet {
    /// Announces this node as the successor of the disks' owner.
    ///
    /// # Errors
    /// [`Failure::NoOwner`] unless a node of this cluster has all disks exclusively, and [`ClaimError::Command`] if
    /// a command fails.
    pub async fn announce(&self) -> Result<Succession, ClaimError> {
        let random = getrandom::u32()
            .map_err(|error| Failure::Command { reason: format!("cannot get random bytes: {error}") })?;
        let announced = join_all(self.disks().iter().map(|disk| Followed::start(disk, random))).await;
        let disks = match announced.into_iter().collect::<Result<Vec<_>, _>>() {
            Ok(disks) => disks,
            Err(error) => {
                self.retract().await;
                return Err(error);
            }
        };
        for followed in &disks {
            followed.disk.access.part.send_replace(Part::Following);
            followed.disk.leases.renew(followed.alive);
            followed.disk.leases.grant(false);
        }
        Ok(Succession { set: self.clone(), disks })
    }

    /// Removes this node's announcements, so that the owner does not hand the disks to it.
    pub async fn retract(&self) {
        join_all(self.disks().iter().map(Claimed::retract)).await;
    }
}

impl Succession {
    /// The key of the owner on the first disk.
    #[must_use]
    pub fn owner(&self) -> Key {
        self.disks[0].expectation.owner
    }

    /// Waits until this node owns the disks, and returns the epoch. Gives up when the owner has shown no sign of
    /// life for `patience`.
    ///
    /// # Errors
    /// [`Failure::PassedOver`] if the disks may have changed since the owner had them, [`Failure::OwnerSilent`], and
    /// the errors of [`Claimed::acquire`]. No write has been sent then, and this node holds no disk.
    pub async fn complete(mut self, patience: Duration) -> Result<u32, ClaimError> {
        let result = self.follow_and_take(patience).await;
        if result.is_ok() {
            for disk in self.set.disks() {
                disk.access.part.send_replace(Part::None);
            }
        } else {
            self.set.give_back().await;
        }
        result
    }

    async fn follow_and_take(&mut self, patience: Duration) -> Result<u32, ClaimError> {
        loop {
            let asks = self.disks.iter().any(|one| *one.disk.access.part.borrow() == Part::Asking);
            let standings = try_join_all(self.disks.iter_mut().map(|one| one.poll(asks, patience))).await?;
            if standings.iter().all(|standing| *standing == Standing::Handed) {
                break;
            }
            sleep(POLL).await;
        }
        let disks = &self.disks;
        let taking = self.set.take(|turn| async move {
            let followed = &disks[turn.index()];
            let least_epoch = turn.least_epoch().await;
            let attempt = Attempt { succeeds: Some(followed.expectation), least_epoch, ..Attempt::default() };
            let epoch = followed.disk.attempt(attempt).await?;
            if followed.disk.content_id() != followed.content_id {
                return Err(ClaimError::from(Failure::ContentReplaced));
            }
            Ok(epoch)
        });
        let silences = disks.iter().map(|one| Box::pin(one.is_unreachable_for(patience)));
        tokio::select! {
            epochs = taking => Ok(epochs?.highest()),
            _ = select_all(silences) => Err(Failure::OwnerSilent.into()),
        }
    }
}

impl Drop for Succession {
    fn drop(&mut self) {
        for disk in self.set.disks() {
            if *disk.access.part.borrow() != Part::None {
                disk.leases.revoke();
                disk.access.end();
            }
        }
    }
}

impl Followed {
    async fn start(disk: &Claimed, random: u32) -> Result<Self, ClaimError> {
        let alive = Instant::now();
        let view = disk.look().await?;
        let is_owner = |key: &Key| {
            view.claim(*key).is_some_and(|key| key.cluster == disk.cluster && key.kind == KeyKind::Exclusive)
        };
        let owner = match view.holder_key() {
            Some(key) if is_owner(&key) && !disk.shared => key,
            _ => return Err(Failure::NoOwner.into()),
        };
        let metadata = Metadata::new(disk.lun.clone());
        let support = until_processed(|| metadata.support()).await.map_err(ClaimError::Command)?;
        let announcement = Announcement::new(disk.cluster, disk.node, random);
        disk.register_announcement(&view, announcement).await?;
        disk.predict_space().await;
        Ok(Self {
            disk: disk.clone(),
            expectation: Expectation { owner, announcement },
            content_id: support.map(|support| support.content_id),
            last_poll: None,
            alive,
            renewed: alive,
        })
    }

    async fn poll(&mut self, asks: bool, patience: Duration) -> Result<Standing, ClaimError> {
        let sent = Instant::now();
        let read = timeout(COMMAND_LIMIT, registrations::read(&self.disk.lun)).await;
        let mut standing = Standing::Waiting;
        if let Ok(Ok(registrations)) = read {
            let view = View::of(&registrations);
            standing = self.expectation.standing(&view, None);
            let (Standing::Waiting | Standing::Handed, Registrations::Each(status)) =
                (standing, registrations)
            else {
                let now = view.holder_key().filter(|&key| key != self.expectation.owner);
                return Err(Failure::PassedOver { now }.into());
            };
            self.note_life(status.generation, sent);
            if standing == Standing::Waiting {
                self.renew_announcement(&view, asks).await;
            }
        }
        if standing == Standing::Waiting && self.alive.elapsed() > patience {
            return Err(Failure::OwnerSilent.into());
        }
        Ok(standing)
    }

    fn note_life(&mut self, generation: u32, sent: Instant) {
        match self.last_poll.replace((generation, sent)) {
            // No standby replaces such an owner, and any other node waits a whole lease after fencing it.
            _ if !KeyFlags::of(self.expectation.owner).heartbeat => self.alive = sent,
            Some((before, then)) if before != generation => self.alive = then,
            _ => {}
        }
        self.disk.leases.renew(self.alive);
    }

    async fn renew_announcement(&mut self, view: &View, asks: bool) {
        let Some(current) = self.expectation.announcement.find(&view.keys) else { return };
        let is_due = self.renewed.elapsed() >= RENEWAL && self.alive.elapsed() < STANDARD_LEASE_TIMEOUT;
        if is_due || asks != current.asks {
            self.renewed = Instant::now();
            // The next poll shows whether it has worked.
            drop(
                timeout(COMMAND_LIMIT, self.disk.change_key(current.key(), current.renewed(asks).key()))
                    .await,
            );
        }
    }

    /// Completes when the disk has had no session for `patience`. A claim attempt would wait for it indefinitely.
    async fn is_unreachable_for(&self, patience: Duration) {
        let mut connected = Instant::now();
        while connected.elapsed() <= patience {
            sleep(COMMAND_LIMIT).await;
            if self.disk.lun.session().is_some() {
                connected = Instant::now();
            }
        }
    }
}

impl Claimed {
    /// Removes this node's announcement, if it has one.
    pub(super) async fn retract(&self) {
        let retracting = async {
            let Ok(view) = self.look().await else { return };
            for key in self.own_waiting_keys(&view).filter(|&key| Announcement::of(key).is_some()) {
                drop(self.change_key(key, Key(0)).await);
            }
        };
        drop(timeout(COMMAND_LIMIT, retracting).await);
    }

    /// Registers `announcement` in place of whatever an earlier run has left on this nexus. REGISTER AND IGNORE
    /// EXISTING KEY is not used, because it would also overwrite the holder's key.
    async fn register_announcement(&self, view: &View, announcement: Announcement) -> Result<(), ClaimError> {
        for old in std::iter::once(Key(0)).chain(self.own_waiting_keys(view)) {
            match self.change_key(old, announcement.key()).await {
                Err(Error::Command { error, .. }) if error.is_conflict() => {}
                result => return result.map_err(ClaimError::Command),
            }
        }
        Err(Failure::Busy { holder: view.holder_key() }.into())
    }

    /// The keys with this node's number, except the holder's.
    fn own_waiting_keys(&self, view: &View) -> impl Iterator<Item = Key> {
        let is_own =
            |key| ClaimKey::of(key).is_some_and(|key| key.cluster == self.cluster && key.node == self.node);
        view.keys.iter().copied().filter(move |&key| is_own(key) && Some(key) != view.holder_key())
    }

    async fn change_key(&self, old: Key, new: Key) -> Result<(), Error> {
        let list =
            BasicList { key: old, service_action_key: new, activate_persist: true, ..BasicList::default() };
        let register = PersistentReserveOut::Register(list);
        until_processed(|| self.lun.run(&register)).await
    }

    /// Learns the size and layout that the disk has under its present owner.
    async fn predict_space(&self) {
        let until = Instant::now() + SIZE_WAIT;
        self.lun.refresh().await;
        while self.lun.geometry().size == 0 && Instant::now() < until {
            sleep(10 * POLL).await;
            self.lun.refresh().await;
        }
        self.space.send_replace(Space::expected(&self.lun, self.layout, self.cluster).await);
    }
}
