//! Waits for a LUN, and takes it over when its owner's heartbeats stop. A waiting standby does not change the
//! reservation or the registrations.
//!
//! Standbys do not communicate, so each waits for a random delay before it acts. The first standby to
//! register changes PRGENERATION. The other standbys see the change and keep waiting, so the target does not
//! have to persist their registrations.

use std::pin::pin;
use std::time::Duration;

use lunkeep_common::claim_format::KeyFlags;
use lunkeep_common::scsi::persistent::{Key, ReadReservation, ReservationType};
use tokio::time::{Instant, sleep, timeout};

use super::detector::FailureDetector;
use super::lease::Silence;
use super::task::Attempt;
use super::{ClaimError, Claimed};
use crate::cluster::claim::{ClaimKey, EvictionProof, Evidence, Failure, KeyKind};
use crate::iscsi::commands::PersistentReadReservation;
use crate::limits::STANDARD_LEASE_TIMEOUT;

/// The delay between claim attempts when there is no owner whose heartbeats can be monitored.
const RETRY: Duration = Duration::from_millis(100);
/// The timeout for polling the reservation. It is needed because another node's LUN reset can abort a command
/// without a response.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of consecutive claim attempts that may fail with a command error.
const FAILURES_MAX: u32 = 5;
/// The random delay before a claim attempt is at most this long, and at most a quarter of the standby
/// timeout.
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// The maximum number of consecutive backoffs while other nodes are trying to claim a free LUN.
const BACKOFF_ROUNDS: u32 = 4;

/// The progress of [`Claimed::stand_by_with`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StandbyEvent {
    /// The LUN is in use. Reported once for each holder.
    Waiting {
        /// The holder's key; `None` if the LUN is shared.
        holder: Option<Key>,
        /// Whether the standby will take over if this holder dies.
        replaceable: bool,
    },
    /// The owner's heartbeats have stopped. Another standby may still win the takeover.
    TakingOver {
        /// The owner's key.
        owner: Key,
    },
}

/// How the standby of one LUN depends on other LUNs. The defaults are those of a LUN that is claimed alone.
pub(super) trait Role: Sync {
    /// Completes when the LUN may be claimed. Until then its owner's heartbeats are only watched.
    fn begins(&self) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }

    /// Receives the result of each poll before [`Role::begins`]: whether it showed that no live owner sends
    /// heartbeats.
    fn observed(&self, _is_unattended: bool) {}

    /// Whether an owner whose heartbeats have stopped may be fenced now.
    fn may_fence(&self) -> bool {
        true
    }

    /// The lowest epoch that the next attempt may get.
    fn least_epoch(&self) -> impl Future<Output = u32> + Send {
        std::future::ready(0)
    }
}

struct Alone;

impl Role for Alone {}

/// What a standby has seen of one owner's heartbeats.
struct Watch {
    owner: Key,
    detector: FailureDetector,
    silence: Silence,
    is_dead: bool,
}

impl Claimed {
    /// The default timeout for [`Claimed::stand_by`].
    pub const STANDBY_TIMEOUT: Duration = STANDARD_LEASE_TIMEOUT;
    /// The shortest timeout for [`Claimed::stand_by`]. A shorter one is raised to this.
    pub const STANDBY_TIMEOUT_MIN: Duration = Duration::from_millis(250);

    /// Waits until this node owns the LUN, and returns the epoch.
    ///
    /// A free or parked LUN is claimed at once. An owner of the same cluster that was opened with
    /// [`ClaimOptions::heartbeat`](super::ClaimOptions::heartbeat) is fenced when it has been silent for
    /// `timeout`, or for 2 s longer if it may be reconnecting to the target. A random delay of up to a
    /// quarter of `timeout`, at most 500 ms, keeps standbys from contending. Any other holder is waited for.
    /// Set the option on the standby too, so that it can be replaced in turn. Call [`Claimed::ready`] before
    /// acting as the owner.
    ///
    /// If the future is dropped, an attempt that has begun continues and may succeed; see
    /// [`Claimed::status`].
    ///
    /// # Errors
    /// As [`Claimed::acquire`], except that a LUN in use, a lost race and an unreachable target are not
    /// errors.
    pub async fn stand_by(&self, timeout: Duration) -> Result<u32, ClaimError> {
        self.stand_by_with(timeout, |_| {}).await
    }

    /// As [`Claimed::stand_by`], and reports its progress.
    ///
    /// # Errors
    /// As [`Claimed::stand_by`].
    pub async fn stand_by_with(
        &self,
        timeout: Duration,
        report: impl FnMut(StandbyEvent),
    ) -> Result<u32, ClaimError> {
        self.stand_by_as(&Alone, timeout, report).await
    }

    /// As [`Claimed::stand_by_with`], for a LUN that may be one of several.
    pub(super) async fn stand_by_as(
        &self,
        role: &impl Role,
        timeout: Duration,
        mut report: impl FnMut(StandbyEvent),
    ) -> Result<u32, ClaimError> {
        let timeout = timeout.max(Self::STANDBY_TIMEOUT_MIN);
        let mut watch = self.watch_until_turn(role, timeout).await;
        let (mut dead, mut reported, mut failures) = (None, None, 0);
        // Let another standby go first if it has already registered its key. Do so only once until the
        // reservation holder changes, because that standby may have died after registering.
        let mut defers = true;
        loop {
            let (owner, silence) = dead.take().unzip();
            let departure = owner.map(|owner| {
                report(StandbyEvent::TakingOver { owner });
                EvictionProof::new(
                    owner,
                    Evidence::Cluster { reason: format!("no heartbeat for {timeout:?}") },
                )
            });
            let least_epoch = role.least_epoch().await;
            let attempt =
                self.attempt(Attempt { departure, defers, silence, least_epoch, ..Attempt::default() }).await;
            let (holder, owner) = match attempt {
                Err(ClaimError::Failed(Failure::Busy { holder })) => {
                    (holder, holder.filter(|&key| self.may_replace(key)))
                }
                Err(ClaimError::Failed(Failure::Namesake(other))) => (Some(other.key), None),
                Err(ClaimError::Failed(Failure::LostRace { .. } | Failure::Sessions { .. })) => {
                    defers = false;
                    sleep(RETRY).await;
                    self.back_off(timeout).await;
                    continue;
                }
                Err(ClaimError::Failed(Failure::Command { .. })) if failures + 1 < FAILURES_MAX => {
                    failures += 1;
                    sleep(RETRY * 2_u32.pow(failures)).await;
                    continue;
                }
                result => return result,
            };
            let waiting = StandbyEvent::Waiting { holder, replaceable: owner.is_some() };
            if reported.replace(waiting) != Some(waiting) {
                defers = true;
                report(waiting);
            }
            match owner {
                Some(owner) => {
                    let silence = self.wait_for_heartbeat_loss(role, owner, watch.take(), timeout).await;
                    dead = Some(owner).zip(silence);
                }
                None => sleep(RETRY).await,
            }
            if dead.is_none() {
                failures = 0;
                self.back_off(timeout).await;
            }
        }
    }

    /// Watches the owner's heartbeats until the LUN may be claimed, and returns what it has seen.
    async fn watch_until_turn(&self, role: &impl Role, limit: Duration) -> Option<Watch> {
        let mut turn = pin!(role.begins());
        let mut watch = None;
        while timeout(interval(watch.as_ref()), &mut turn).await.is_err() {
            let Some(read) = self.poll().await else {
                watch = None;
                role.observed(false);
                continue;
            };
            watch = sample(read, watch, limit);
            role.observed(watch.as_ref().is_none_or(|watch| watch.is_dead || !self.may_replace(watch.owner)));
        }
        watch
    }

    fn may_replace(&self, key: Key) -> bool {
        KeyFlags::of(key).heartbeat && ClaimKey::of(key).is_some_and(|claim| claim.cluster == self.cluster)
    }

    /// Returns once the heartbeats of `owner` have stopped. Returns `None` if `owner` no longer holds the
    /// reservation, or if a poll fails, since the target may then have restarted.
    async fn wait_for_heartbeat_loss(
        &self,
        role: &impl Role,
        owner: Key,
        mut watch: Option<Watch>,
        limit: Duration,
    ) -> Option<Silence> {
        if watch.is_none() {
            sleep(interval(None)).await;
        }
        loop {
            let current = sample(self.poll().await?, watch, limit).filter(|watch| watch.owner == owner)?;
            if current.is_dead && role.may_fence() {
                return Some(current.silence);
            }
            sleep(current.detector.interval()).await;
            watch = Some(current);
        }
    }

    /// If the LUN is unreserved or its owner has given it up, sleeps for random periods until one passes
    /// without a PRGENERATION change. This avoids racing with other standbys to claim it.
    async fn back_off(&self, limit: Duration) {
        let is_parked = |key| ClaimKey::of(key).is_some_and(|claim| claim.kind == KeyKind::Parked);
        let mut last = None;
        for _ in 0..BACKOFF_ROUNDS {
            let Some(read) = self.poll().await else { return };
            // Treat a LUN with an all-registrants reservation as possibly free. READ RESERVATION always
            // reports key zero for that type, and so does not show whether the LUN is in use.
            let in_use =
                read.held.is_some_and(|held| !held.kind.is_all_registrants() && !is_parked(held.key));
            if in_use || last.replace(read.generation) == Some(read.generation) {
                return;
            }
            sleep(random_delay(limit)).await;
        }
    }

    async fn poll(&self) -> Option<ReadReservation> {
        timeout(POLL_TIMEOUT, self.lun().run(&PersistentReadReservation)).await.ok()?.ok()
    }
}

/// Continues `watch` with the result of a poll, if the holder is the same. Returns `None` if the LUN has no
/// exclusive owner.
fn sample(read: ReadReservation, watch: Option<Watch>, limit: Duration) -> Option<Watch> {
    use ReservationType::{ExclusiveAccess, WriteExclusive};
    let ReadReservation { generation, held } = read;
    // Ignore other reservation types: exclusive claims never use them, so the holder is other software.
    let owner = held.filter(|held| matches!(held.kind, ExclusiveAccess | WriteExclusive))?.key;
    let silence = Silence { generation, since: Instant::now() };
    let mut watch = watch.filter(|watch| watch.owner == owner).unwrap_or_else(|| {
        let detector = FailureDetector::new(limit.saturating_add(random_delay(limit)));
        Watch { owner, detector, silence, is_dead: false }
    });
    if watch.silence.generation != generation {
        watch.silence = silence;
    }
    watch.is_dead = watch.detector.sample(generation, silence.since.into_std());
    Some(watch)
}

/// The pause before the next poll.
fn interval(watch: Option<&Watch>) -> Duration {
    watch.map_or(RETRY, |watch| watch.detector.interval())
}

/// A random backoff. It is zero if `getrandom` fails, which only makes contention more likely.
fn random_delay(timeout: Duration) -> Duration {
    let fraction = f64::from(getrandom::u32().unwrap_or(0)) / f64::from(u32::MAX);
    (timeout / 4).min(BACKOFF_MAX).mul_f64(fraction)
}
