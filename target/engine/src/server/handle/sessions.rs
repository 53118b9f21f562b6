//! Graceful session termination: request a logout, then announce and drop the sessions that remain (RFC 7143
//! §11.9.1, events 1 and 3).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use lunkeep_common::name::{IscsiName, Tsih};

use super::{ChangeError, Remaining, ServerHandle};
use crate::backend::SwappableDisk;
use crate::device::attachment::DiskId;
use crate::iscsi::session::SessionHandle;
use crate::limits::LOGOUT_SECONDS;
use crate::lun::unit::InterruptedCommands;
use crate::store::known_disks::{Disks, KnownDisks};
use crate::telemetry::events::EventKind;
use crate::topology::known_disks::{Savers, disk_of};

/// Time, beyond the drain timeout, that a dropped session gets to close.
const END_MARGIN: Duration = Duration::from_secs(5);

/// Selects sessions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionSelector {
    /// All sessions of one target.
    Target(IscsiName),
    /// The session with this TSIH.
    Session(Tsih),
}

/// The outcome of a logout request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LoggedOut {
    /// Sessions that ended within the time limit.
    pub obeyed: usize,
    /// Sessions that were dropped after the time limit.
    pub dropped: usize,
    /// Sessions that are still waiting for I/O to drain.
    pub remaining: usize,
}

/// The result of removing a target.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RemovedTarget {
    /// How its sessions ended.
    pub sessions: LoggedOut,
    /// The LUNs that only the removed target exported. Their media are no longer in use.
    pub last: Vec<u16>,
}

impl ServerHandle {
    /// Refuses new sessions with login status 0301h (service unavailable), which initiators retry. Ends the
    /// existing sessions like [`ServerHandle::request_logout`].
    pub async fn drain(&self, within: Option<u16>) -> LoggedOut {
        self.refuse_logins();
        self.shared.events.record(EventKind::Configuration, "", "", "draining: logins are refused");
        self.end_sessions(self.shared.sessions.all(), within).await
    }

    /// Starts refusing new sessions, and returns the previous setting. The topology lock ensures that a
    /// concurrent login has either registered its session by now or is refused.
    pub(super) fn refuse_logins(&self) -> bool {
        let _topology = self.shared.topology_mut();
        self.shared.draining.swap(true, Ordering::SeqCst)
    }

    /// Prepares for shutdown: refuses new sessions, requests logouts, and waits up to `within` seconds.
    /// Returns the number of sessions left, which [`Server::shutdown`](crate::server::Server::shutdown)
    /// drops.
    pub async fn take_leave(&self, within: u16) -> usize {
        self.refuse_logins();
        let (_, rest) = self.await_logout(self.shared.sessions.all(), Some(within)).await;
        rest.len()
    }

    /// Accepts new sessions again.
    pub fn end_drain(&self) {
        if self.shared.draining.swap(false, Ordering::SeqCst) {
            self.shared.events.record(EventKind::Configuration, "", "", "logins are accepted again");
        }
    }

    /// Whether new sessions are refused.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.shared.draining.load(Ordering::SeqCst)
    }

    /// Requests a logout within `within` seconds (default [`LOGOUT_SECONDS`]), drops the sessions that
    /// remain, and waits for them to close. The initiators may log in again.
    pub async fn request_logout(&self, which: &SessionSelector, within: Option<u16>) -> LoggedOut {
        self.end_sessions(self.which(which), within).await
    }

    /// Removes a target: refuses its logins and ends its sessions like [`ServerHandle::request_logout`]. On
    /// success, none of their I/O is still running.
    ///
    /// # Errors
    /// Fails without a change if the target does not exist or one of its LUNs is being erased. Returns
    /// [`ChangeError::SessionsRemain`] if the target was removed but did not drain in time.
    pub async fn remove_target(
        &self,
        name: &IscsiName,
        within: Option<u16>,
    ) -> Result<RemovedTarget, ChangeError> {
        let change_lock = self.shared.changes.lock().await;
        let (sessions, last, held, units) = {
            let mut topology = self.shared.topology_mut();
            let target = topology.targets.get(name).ok_or_else(|| ChangeError::NoTarget(name.clone()))?;
            for (number, unit) in &target.units {
                unit.lock().may_leave().map_err(|refusal| ChangeError::Unit {
                    target: name.clone(),
                    number: *number,
                    refusal,
                })?;
            }
            let removed = topology.remove_target(name).ok_or_else(|| ChangeError::NoTarget(name.clone()))?;
            let elsewhere = |number: &u16| {
                let own = removed.units.get(number);
                own.is_some_and(|own| topology.units().any(|unit| Arc::ptr_eq(unit, own)))
            };
            let mut seen = BTreeSet::new();
            let distinct = removed.units.iter().filter(|(_, unit)| seen.insert(Arc::as_ptr(unit)));
            let last: Vec<u16> = distinct.map(|(number, _)| *number).filter(|it| !elsewhere(it)).collect();
            let own = self.sessions_of(name);
            // Also wait for sessions of other targets. A target that removed one of these units earlier may
            // still have I/O in flight on that unit.
            let units: Vec<_> = last.iter().filter_map(|number| removed.units.get(number).cloned()).collect();
            units.iter().for_each(|unit| unit.captures.end("was removed"));
            let held = units.iter().map(|unit| {
                let mut others = self.shared.sessions.all();
                others.retain(|other| {
                    other.view.has(unit) && !own.iter().any(|session| Arc::ptr_eq(session, other))
                });
                (unit.clone(), others)
            });
            let held: Vec<_> =
                held.filter(|(unit, others)| !others.is_empty() || *unit.changing.borrow()).collect();
            (own, last, held, units)
        };
        drop(change_lock);
        tracing::info!(target = %name, sessions = sessions.len(), "target removed");
        self.shared.events.record(EventKind::Configuration, name, "", "target removed");
        let mut remaining = Remaining(sessions.iter().map(|session| session.closed.subscribe()).collect());
        let others: usize = held.iter().map(|(_, others)| others.len()).sum();
        let mut elsewhere = Remaining(
            held.into_iter()
                .map(|(unit, others)| self.leaving(unit, others, InterruptedCommands::nothing()))
                .collect(),
        );
        let ended = self.end_sessions(sessions, within).await;
        // Also wait for reservation records that are being written, because the write can outlast its command
        // and its session.
        let writing = units.into_iter().filter(|unit| unit.lock().is_changing_reservations());
        elsewhere
            .0
            .extend(writing.map(|unit| self.leaving(unit, Vec::new(), InterruptedCommands::nothing())));
        remaining.0.extend(elsewhere.0.iter().cloned());
        let waited = tokio::time::timeout(self.shared.settings.drain_timeout, elsewhere.ended()).await;
        let is_over = waited.is_ok();
        let sessions = ended.remaining + if is_over { 0 } else { others };
        if sessions > 0 || !is_over {
            return Err(ChangeError::SessionsRemain { target: name.clone(), sessions, last, remaining });
        }
        Ok(RemovedTarget { sessions: ended, last })
    }

    /// Warnings about initiator ports that were recently used from two addresses, and about refused logins.
    #[doc(hidden)]
    pub fn warnings(&self) -> Vec<String> {
        let now = Instant::now();
        [self.shared.duplicates.warnings(now), self.shared.refused_logins.warnings(now)].concat()
    }

    /// The disk that each initiator last saw under each LUN number.
    #[doc(hidden)]
    pub fn known_disks(&self) -> KnownDisks {
        self.known_disks_changes(&KnownDisks::default(), &mut None)
    }

    /// What to [apply](KnownDisks::apply) to `known` to get [`Self::known_disks`]. `seen` starts as `None`, and
    /// limits later calls to the entries that may have changed.
    #[doc(hidden)]
    pub fn known_disks_changes(&self, known: &KnownDisks, seen: &mut Option<usize>) -> KnownDisks {
        self.shared.sessions.known_disks(known, seen)
    }

    /// For each initiator that is logged in to `target`, the disk that it can use under each LUN number.
    #[doc(hidden)]
    pub fn disks_in_use(&self, target: &IscsiName) -> BTreeMap<String, Disks> {
        self.shared.sessions.disks_in_use(target)
    }

    /// For each initiator that is logged in to `target`, the LUN numbers that it knows, with the fingerprint of the
    /// disk that it knows there.
    #[doc(hidden)]
    pub fn known_in_sessions(&self, target: &IscsiName) -> BTreeMap<IscsiName, BTreeSet<(u16, u64)>> {
        self.shared.sessions.known_in_sessions(target)
    }

    /// The identity of the disk that a LUN has now.
    #[doc(hidden)]
    pub fn disk_id(&self, target: &IscsiName, number: u16) -> Option<DiskId> {
        self.unit_at(target, number).map(|unit| disk_of(&unit))
    }

    /// Records which disk each initiator has used under each LUN number on other gateways.
    #[doc(hidden)]
    pub fn learn_disks(&self, target: &IscsiName, news: &BTreeMap<String, Disks>) {
        self.shared.sessions.learn(target, news);
    }

    /// Records that initiators know a LUN's new medium in place of the one with the ID `ejected`. The
    /// operator has asked for this change, so it needs no rescan, unlike a restart that undoes it.
    #[doc(hidden)]
    pub async fn record_medium(&self, target: &IscsiName, number: u16, ejected: u64) {
        let Some(unit) = self.unit_at(target, number) else { return };
        let disk = disk_of(&unit);
        let mut previous = disk;
        previous.medium ^= unit.swappable().map_or(0, SwappableDisk::medium_id) ^ ejected;
        // No entry matches if the block size has changed too, so returning initiators must then rescan.
        self.shared.sessions.replace_disk(previous, disk);
        self.shared.sessions.savers.save_one().await;
    }

    #[doc(hidden)]
    pub fn known_disks_savers(&self) -> &Savers {
        &self.shared.sessions.savers
    }

    /// A value that changes whenever [`Self::known_disks`] does.
    #[doc(hidden)]
    pub fn known_disks_version(&self) -> (u64, usize) {
        (self.shared.events.last(), self.shared.sessions.unscanned())
    }

    pub(super) async fn end_sessions(
        &self,
        sessions: Vec<Arc<SessionHandle>>,
        within: Option<u16>,
    ) -> LoggedOut {
        let (obeyed, rest) = self.await_logout(sessions, within).await;
        let mut ended = LoggedOut { obeyed, ..LoggedOut::default() };
        for session in &rest {
            tracing::info!(initiator = %session.initiator, "the initiator did not log out in time: its session is dropped");
            session.cancel.cancel();
        }
        let deadline = Instant::now() + self.shared.settings.drain_timeout + END_MARGIN;
        for session in rest {
            if closed_by(&session, deadline).await {
                ended.dropped += 1;
            } else {
                ended.remaining += 1;
            }
        }
        ended
    }

    /// Requests a logout. Returns the number of sessions that ended in time, and the remaining sessions.
    async fn await_logout(
        &self,
        sessions: Vec<Arc<SessionHandle>>,
        within: Option<u16>,
    ) -> (usize, Vec<Arc<SessionHandle>>) {
        // Set the deadline regardless of the session's negotiated timeouts, because the initiator's access
        // may have been revoked.
        let seconds = within.unwrap_or(LOGOUT_SECONDS);
        let deadline = Instant::now() + Duration::from_secs(seconds.into());
        for session in &sessions {
            session.is_evicted.store(true, Ordering::Relaxed);
            session.lock().request_logout(seconds);
            session.wake();
        }
        let (mut obeyed, mut rest) = (0, Vec::new());
        for session in sessions {
            if closed_by(&session, deadline).await {
                obeyed += 1;
            } else {
                rest.push(session);
            }
        }
        (obeyed, rest)
    }
}

pub(super) async fn closed_by(session: &SessionHandle, deadline: Instant) -> bool {
    let mut closed = session.closed.subscribe();
    matches!(tokio::time::timeout_at(deadline.into(), closed.wait_for(|&closed| closed)).await, Ok(Ok(_)))
}
