//! The lease: how long an owner may act as one without hearing from the target, and how long its successor
//! waits for that time to pass. Fencing protects the disk; the lease protects everything else.
//!
//! * The owner counts from the moment that it *sent* a command which the target then confirmed. Every such
//!   command was executed before the successor's PREEMPT, so a whole timeout after the PREEMPT is enough.
//! * A standby may count from the last change of PRGENERATION instead, if the next changes were all its own.
//!   An owner with heartbeats therefore renews its lease only by commands that change PRGENERATION.
//! * The successor waits for the owner's timeout, which is in the claim record, and at least for its own. Where
//!   no record can state it, the owner uses at most [`STANDARD_LEASE_TIMEOUT`], and the successor at least that.
//! * A node that finds a parked key does not wait, so parking is delayed while any lease may be running.
//!
//! `tests/model/src/lease.rs` is the model.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::{ClaimError, Claimed};
use crate::cluster::claim::Phase;
use crate::cluster::claim::machine::Predecessor;
use crate::limits::STANDARD_LEASE_TIMEOUT;

/// Bounds the timeout, so that adding it to an instant cannot overflow.
const TIMEOUT_MAX: Duration = Duration::from_secs(1 << 30);

/// How long this node can be sure that no successor has started. A lease that ends earlier compares as less.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lease {
    /// The claim has not been granted, or has ended.
    None,
    /// The lease ends at this instant, which may have passed. It moves on whenever the target confirms the
    /// claim.
    Until(Instant),
    /// The claim is held, and was opened without a [lease](super::ClaimOptions::lease_timeout).
    Unlimited,
}

impl Lease {
    /// The time that is left.
    #[must_use]
    pub fn remaining(self) -> Duration {
        match self {
            Self::None => Duration::ZERO,
            Self::Until(end) => end.saturating_duration_since(Instant::now()),
            Self::Unlimited => Duration::MAX,
        }
    }

    /// Whether any time is left.
    #[must_use]
    pub fn is_valid(self) -> bool {
        !self.remaining().is_zero()
    }
}

/// A standby's observation that PRGENERATION has had this value since an instant.
#[derive(Clone, Copy, Debug)]
pub(super) struct Silence {
    pub(super) generation: u32,
    pub(super) since: Instant,
}

/// The lease of a claim and that of its predecessor, shared by the claim's task, heartbeats and handles.
#[derive(Debug)]
pub(super) struct Leases {
    timeout: Option<Duration>,
    own: watch::Sender<Lease>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// When the latest command was sent that the target has confirmed. It is tracked during an attempt too.
    renewed: Option<Instant>,
    /// The timeout of the granted claim, which can be shorter than the configured one.
    granted_timeout: Duration,
    /// The end of the leases that earlier attempts and claims have left running.
    earlier_end: Instant,
    /// The owner that the latest attempt has fenced.
    displaced: Option<Displaced>,
    /// The silence that led to the attempt, with PRGENERATION advanced by this node's own changes.
    silence: Option<Silence>,
    /// When the session last changed. A restart of the target can set PRGENERATION back.
    session_since: Instant,
}

#[derive(Clone, Copy, Debug)]
struct Displaced {
    /// Its lease was not renewed after this instant.
    since: Instant,
    /// The default until the claim record has been read.
    predecessor: Predecessor,
}

impl State {
    /// A tenth of the timeout is left as a margin for suspending processes, and for clock drift.
    fn lease(&self) -> Lease {
        let length = self.granted_timeout - self.granted_timeout / 10;
        Lease::Until(self.renewed.map_or(self.session_since, |sent| sent + length))
    }
}

impl Leases {
    pub(super) fn new(timeout: Option<Duration>) -> Self {
        let now = Instant::now();
        let state = State {
            renewed: None,
            granted_timeout: Duration::ZERO,
            earlier_end: now,
            displaced: None,
            silence: None,
            session_since: now,
        };
        Self {
            timeout: timeout.map(|timeout| timeout.min(TIMEOUT_MAX)),
            own: watch::Sender::new(Lease::None),
            state: Mutex::new(state),
        }
    }

    /// Renews the own lease with a confirmed command.
    pub(super) fn renew(&self, sent: Instant) {
        let mut state = self.state.lock();
        state.renewed = state.renewed.max(Some(sent));
        let renewed = state.lease();
        self.own.send_if_modified(|own| {
            matches!(own, Lease::Until(_)) && std::mem::replace(own, renewed) != renewed
        });
    }

    /// Begins the own lease. `is_recorded` says whether a successor finds its timeout in the claim record.
    pub(super) fn grant(&self, is_recorded: bool) {
        let Some(timeout) = self.timeout else {
            self.own.send_replace(Lease::Unlimited);
            return;
        };
        let mut state = self.state.lock();
        state.granted_timeout = if is_recorded { timeout } else { timeout.min(STANDARD_LEASE_TIMEOUT) };
        self.own.send_replace(state.lease());
    }

    pub(super) fn revoke(&self) {
        self.own.send_replace(Lease::None);
    }

    pub(super) fn begin_attempt(&self, silence: Option<Silence>) {
        let mut state = self.state.lock();
        state.earlier_end = self.end_of_predecessors(&state);
        state.displaced = None;
        state.silence = silence;
    }

    pub(super) fn session_changed(&self) {
        self.state.lock().session_since = Instant::now();
    }

    /// Records that a command of this node has incremented PRGENERATION.
    pub(super) fn count_change(&self) {
        if let Some(silence) = &mut self.state.lock().silence {
            silence.generation = silence.generation.wrapping_add(1);
        }
    }

    /// What PRGENERATION is by now if no other node has changed it. Call it before sending the read, or a
    /// later heartbeat of this node could stand in for one of the old owner.
    pub(super) fn expected_generation(&self) -> Option<u32> {
        self.state.lock().silence.map(|silence| silence.generation)
    }

    /// Records that a holder which had not parked is fenced by now.
    pub(super) fn displace(&self) {
        let mut state = self.state.lock();
        let predecessor = state.displaced.map(|displaced| displaced.predecessor).unwrap_or_default();
        state.displaced = Some(Displaced { since: Instant::now(), predecessor });
    }

    /// Records what the claim record says about the displaced holder.
    pub(super) fn learn(&self, predecessor: Predecessor) {
        let mut state = self.state.lock();
        let since = state.displaced.map_or_else(Instant::now, |displaced| displaced.since);
        state.displaced = Some(Displaced { since, predecessor });
    }

    /// Records that the displaced holder stayed silent until it was fenced.
    pub(super) fn confirm_silence(&self) {
        let mut state = self.state.lock();
        let silence = state.silence.filter(|silence| silence.since > state.session_since);
        if let (Some(silence), Some(displaced)) = (silence, &mut state.displaced) {
            displaced.since = displaced.since.min(silence.since);
        }
    }

    /// Makes the next parking wait for the own lease, which must not be renewed any more.
    pub(super) fn let_expire(&self) {
        let mut state = self.state.lock();
        state.earlier_end = state.earlier_end.max(Instant::now() + state.granted_timeout);
    }

    pub(super) fn predecessor_end(&self) -> Instant {
        self.end_of_predecessors(&self.state.lock())
    }

    fn end_of_predecessors(&self, state: &State) -> Instant {
        let Some(displaced) = state.displaced else { return state.earlier_end };
        state.earlier_end.max(displaced.since + self.wait_for(displaced.predecessor))
    }

    /// How long this node waits after fencing `predecessor`. A node without leases does not wait.
    fn wait_for(&self, predecessor: Predecessor) -> Duration {
        let Some(own) = self.timeout else { return Duration::ZERO };
        let theirs = predecessor.timeout().min(TIMEOUT_MAX);
        own.max(theirs)
    }
}

impl Claimed {
    /// A receiver for this node's lease and its renewals.
    #[must_use]
    pub fn lease(&self) -> watch::Receiver<Lease> {
        self.leases.own.subscribe()
    }

    /// Once the claim is granted: the instant at which the lease of the previous owner has surely ended. It
    /// has passed if the LUN was free or parked.
    #[must_use]
    pub fn predecessor_end(&self) -> Instant {
        self.leases.predecessor_end()
    }

    /// Waits until [`Claimed::predecessor_end`] has passed and this node's lease is valid. Call it between the
    /// grant and anything that must not overlap with the previous owner. Cancel-safe.
    ///
    /// # Errors
    /// [`ClaimError::Phase`] if the claim is not held, or ends meanwhile.
    pub async fn ready(&self) -> Result<(), ClaimError> {
        let mut renewals = self.lease();
        let mut ends = self.lease();
        let valid = async {
            if self.predecessor_end() > Instant::now() {
                sleep_until(self.predecessor_end()).await;
            }
            drop(renewals.wait_for(|lease| lease.is_valid()).await);
        };
        tokio::select! {
            () = valid => Ok(()),
            _ = ends.wait_for(|lease| *lease == Lease::None) => Err(ClaimError::Phase(Phase::Lost)),
        }
    }

    /// When the latest command was sent by which the target has confirmed this claim.
    #[doc(hidden)]
    #[must_use]
    pub fn confirmed_at(&self) -> Option<Instant> {
        self.leases.state.lock().renewed
    }

    /// The lease timeout that the claim record stated when this claim fenced its predecessor.
    #[doc(hidden)]
    #[must_use]
    pub fn predecessor_timeout(&self) -> Option<Duration> {
        self.leases.state.lock().displaced?.predecessor.recorded_timeout
    }

    /// How long the lease of a node that was fenced from a shared LUN can last. Zero without leases.
    pub(crate) fn lease_timeout(&self) -> Duration {
        self.leases.wait_for(Predecessor::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1000);
    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn lease_counts_from_sending_and_only_while_the_claim_is_held() {
        let leases = Leases::new(Some(TIMEOUT));
        let own = || *leases.own.borrow();
        let first = Instant::now();
        leases.renew(first);
        assert_eq!(own(), Lease::None);
        leases.grant(true);
        assert_eq!(own(), Lease::Until(first + 900 * SECOND));
        leases.renew(first + SECOND);
        leases.renew(first);
        assert_eq!(own(), Lease::Until(first + 901 * SECOND), "an overtaken answer shortens nothing");
        leases.revoke();
        leases.renew(first + 2 * SECOND);
        assert_eq!(own(), Lease::None);
    }

    #[test]
    fn lease_that_no_record_states_is_at_most_the_standard_one() {
        let leases = Leases::new(Some(TIMEOUT));
        let sent = Instant::now();
        leases.renew(sent);
        leases.grant(false);
        assert_eq!(*leases.own.borrow(), Lease::Until(sent + STANDARD_LEASE_TIMEOUT / 10 * 9));
    }

    #[test]
    fn successor_waits_at_least_the_standard_timeout_unless_the_record_states_one() {
        let leases = Leases::new(Some(SECOND / 4));
        let fenced = Instant::now();
        leases.displace();
        assert!(leases.predecessor_end() >= fenced + STANDARD_LEASE_TIMEOUT);
    }

    #[test]
    fn silence_counts_only_if_confirmed_within_one_session() {
        let later = || {
            std::thread::sleep(Duration::from_millis(1));
            Instant::now()
        };
        for (confirmed, reconnects) in [(true, false), (false, false), (true, true)] {
            let leases = Leases::new(Some(TIMEOUT));
            let since = later();
            leases.begin_attempt(Some(Silence { generation: u32::MAX, since }));
            leases.count_change();
            assert_eq!(leases.expected_generation(), Some(0));
            let fenced = later();
            if reconnects {
                leases.session_changed();
            }
            leases.displace();
            if confirmed {
                leases.confirm_silence();
            }
            assert!(leases.predecessor_end() >= since + TIMEOUT);
            assert_eq!(leases.predecessor_end() < fenced + TIMEOUT, confirmed && !reconnects);
        }
    }

    #[test]
    fn later_attempt_still_waits_for_the_owner_that_a_failed_one_fenced() {
        let leases = Leases::new(Some(TIMEOUT));
        leases.displace();
        let end = leases.predecessor_end();
        leases.begin_attempt(None);
        assert_eq!(leases.predecessor_end(), end);
    }
}
