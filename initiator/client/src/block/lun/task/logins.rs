//! Handles the loss of the session, and reconnects and logs in again.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::scsi::{Asc, Sense, SenseKey};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::{debug, info, warn};

use super::super::config::OpenError;
use super::super::roaming::ActivePort;
use super::super::unit::{Unit, send};
use super::super::wire::{Expected, Opened, Owner, Wire, log_in, longer, loss, now};
use super::Task;
use crate::block::delivery::{Ended, Reason};
use crate::iscsi::engine::{Dialed, Error, LostCause};
use crate::limits::{DIALS_MAX, RELOGIN_LIMIT_MIN};

impl Task {
    /// Starts the connection attempts that are due.
    pub(super) fn dial(&mut self) {
        if self.wire.is_some() || self.login.is_some() {
            return;
        }
        while let Some(index) = self.reconnect.poll_try(now()) {
            let Some(portal) = self.config.portals.get(index).cloned() else { return };
            let initiator = self.initiator.clone();
            let handle = self.dials.spawn(async move { (index, initiator.dial(&portal).await) });
            self.dial_order.push_back(handle);
            if self.dial_order.len() > DIALS_MAX
                && let Some(oldest) = self.dial_order.pop_front()
            {
                oldest.abort();
            }
        }
    }

    pub(super) fn dialed(&mut self, portal: usize, dialed: Result<Dialed, Error>) {
        match dialed {
            Ok(dialed) if self.wire.is_none() && self.login.is_none() => {
                // Cancel the other connection attempts, because a second login with the same ISID would
                // terminate the session that is about to be established.
                self.stop_dialing();
                let (initiator, config, limit) =
                    (self.initiator.clone(), self.config.clone(), self.login_limit);
                let units = self.units.values().map(Unit::wanted).collect();
                let roams_from = self.roaming.as_ref().and_then(ActivePort::get);
                let expected = Expected {
                    group: self.group,
                    roams_from,
                    units,
                    login_sense: self.login_sense.0.clone(),
                };
                self.login = Some(Box::pin(async move {
                    let opens =
                        log_in(&initiator, &config, portal, dialed, Some(expected), roams_from.is_some());
                    let slow = |_| {
                        let portal = config.portals.get(portal).cloned();
                        let portal = portal.ok_or_else(|| OpenError::NoPortal(config.target.clone()))?;
                        Err(Error::Slow { portal, what: "finish the login", limit }.into())
                    };
                    (portal, timeout(limit, opens).await.unwrap_or_else(slow).map(|(opened, _)| opened))
                }));
            }
            Ok(_) => {}
            Err(error) => {
                debug!(%error, "no connection yet");
                // A timeout does not show that the target is absent, because only the network may have failed.
                if matches!(&error, Error::Connect { source, .. } if source.kind() != io::ErrorKind::TimedOut)
                {
                    self.reconnect.handle_absence(portal);
                }
                self.no_session(Arc::new(error));
            }
        }
    }

    pub(super) fn stop_dialing(&mut self) {
        self.dials.abort_all();
        self.dials = JoinSet::new();
        self.dial_order.clear();
    }

    fn no_session(&mut self, reason: Reason) {
        self.units.values_mut().for_each(|unit| unit.core.handle_no_session(reason.clone()));
    }

    pub(super) fn logged_in(&mut self, portal: usize, result: Result<Opened, OpenError>) {
        self.forward_login_sense();
        self.login = None;
        match result {
            Ok(Opened { wire, first, more, probes, failed }) => {
                info!(portal = %wire.info.portal, target = %self.config.target, "session re-established");
                self.login_limit = RELOGIN_LIMIT_MIN;
                // After a login has ended a session, a Lunkeep target reports a nexus loss and not a restart. Other
                // targets may report a restart to every session, so it proves nothing there.
                let is_lunkeep = first.content_id.is_some();
                if std::mem::take(&mut self.has_seen_restart) && is_lunkeep {
                    self.reconnect.handle_absence(portal);
                }
                self.reconnect.handle_up(portal, now());
                self.enter_group(&wire);
                self.wire = Some(wire);
                self.probes = probes.into_iter().map(|probe| (probe.unit(), probe)).collect();
                let found = std::iter::once(first).chain(more).map(|found| (found.unit, Ok(found)));
                let failed = failed.into_iter().map(|(id, error)| (id, Err(error)));
                found.chain(failed).for_each(|(id, answer)| self.handle_probe_result(id, answer));
            }
            Err(error) => {
                debug!(%error, "no session yet");
                if matches!(&error, OpenError::Engine(Error::Slow { .. })) {
                    self.login_limit = longer(self.login_limit, self.config.engine.login_limit);
                }
                let thrown_out =
                    matches!(&error, OpenError::Short(error) if loss(error, Duration::ZERO).by_target);
                let missing = match &error {
                    OpenError::Identity { lun, .. } => Some(*lun),
                    OpenError::Probe { lun, error, .. } if error.is_absence() => Some(*lun),
                    _ => None,
                };
                for unit in self.units.values_mut().filter(|unit| missing == Some(unit.number)) {
                    if matches!(error, OpenError::Identity { .. }) {
                        unit.replaced(&error);
                    }
                    if self.fails_if_absent {
                        unit.fail_as_absent();
                        unit.touch(&mut self.touched);
                    }
                }
                self.no_session(Arc::new(error));
                self.reconnect.handle_failure(thrown_out, now());
                self.give_up_if_evicted();
            }
        }
    }

    /// Records the new session's target port and portal group. A change of group is treated as a device
    /// restart, because portal groups may have separate write caches. The restart is ignored if the target
    /// then reports an unchanged write cache ID.
    fn enter_group(&mut self, wire: &Wire) {
        self.roaming.iter().for_each(|active| active.set(wire.target_port));
        if std::mem::replace(&mut self.group, wire.info.portal_group) != self.group {
            let restart = Sense::new(SenseKey::UnitAttention, Asc::POWER_ON_RESET);
            self.units.values_mut().for_each(|unit| unit.core.handle_sense(restart.clone(), None, now()));
        }
    }

    /// Handles the loss of the session.
    pub(super) fn lose(&mut self, error: Error) {
        let Some(mut wire) = self.wire.take() else { return };
        let (path, now) = (wire.info.portal.to_string(), now());
        if matches!(error, Error::Lost { cause: LostCause::Stalled { .. }, .. }) {
            // The next login will succeed and stall again, so no request reports this until its own timeout.
            warn!(%error, "session lost");
        } else {
            info!(%error, "session lost");
        }
        let loss = wire.loss(&error);
        // If this initiator dropped the session on purpose, the path has not failed. Reconnect to the same
        // portal in that case, to avoid a needless move to another portal group.
        let renewed =
            self.roaming.is_some() && matches!(error, Error::Lost { cause: LostCause::Renewed, .. });
        let next = wire.successor.or(renewed.then_some(wire.portal));
        for (ticket, (id, owner)) in wire.owners.drain() {
            match owner {
                Owner::Request(command) if wire.direct.machine().is_unsent(ticket) => {
                    if let Some(unit) = self.units.get_mut(&id) {
                        unit.core.handle_end(command, Ended::NeverSent, now);
                    }
                }
                Owner::Raw { reply, .. } => send(reply, Err(error.clone())),
                Owner::Manage { reply } => send(reply, Err(error.clone())),
                Owner::Request(_) | Owner::Probe { .. } | Owner::LastFlush { .. } => {}
            }
        }
        self.forward_login_sense();
        self.probes.clear();
        for (_, pending_open) in self.pending_opens.drain() {
            send(pending_open.reply, Err(error.clone().into()));
        }
        self.units.values_mut().for_each(|unit| unit.handle_down(&error, &path, now));
        self.touch_all();
        self.last = error;
        let ids: Vec<_> = self.units.keys().copied().collect();
        ids.into_iter().for_each(|id| self.take_waiting(id, now));
        self.reconnect.handle_loss(loss, now);
        next.into_iter().for_each(|portal| self.reconnect.prefer(portal));
        self.give_up_if_evicted();
    }

    /// Fails all units if the target keeps closing sessions right after login. The likely cause is another
    /// machine with the same initiator name and ISID.
    fn give_up_if_evicted(&mut self) {
        if self.reconnect.is_stopped() {
            let count = self.config.reconnect.short_sessions_max;
            let reason = Arc::new(OpenError::ThrownOut { target: self.config.target.clone(), count });
            warn!(%reason, "giving up");
            self.units.values_mut().for_each(|unit| unit.end(reason.clone(), now()));
            self.touch_all();
        }
    }
}
