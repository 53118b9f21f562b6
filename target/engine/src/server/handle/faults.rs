//! Fault injection. The caller checks that the operator has enabled it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use lunkeep_common::name::IscsiName;
use lunkeep_common::scsi::Asc;

use super::sessions::closed_by;
use super::{ChangeError, ServerHandle, SessionSelector};
use crate::backend::SwappableDisk;
use crate::faults::{Chance, Fault, FaultStatus, InjectedConnectionFault, TooManyFaults};
use crate::iscsi::session::SessionHandle;
use crate::store::LunStateError;
use crate::tasks;
use crate::telemetry::events::EventKind;

/// Why a fault was not injected.
#[derive(Debug, thiserror::Error)]
pub enum FaultError {
    /// There is no such LUN, or its image failed.
    #[error(transparent)]
    Absent(#[from] ChangeError),
    /// Too many rules are active.
    #[error(transparent)]
    TooMany(#[from] TooManyFaults),
    /// This many sessions did not close in time.
    #[error("{0} sessions have not ended: they are waiting for I/O; the logical units were not reset")]
    SessionsRemain(usize),
    /// The surviving reservations could not be stored.
    #[error("cannot store the reservations after the simulated power loss: {0}")]
    Persist(#[from] LunStateError),
    /// The work on an I/O thread panicked.
    #[error("internal error (panic); see the log")]
    NoThread,
}

/// What a simulated power failure did.
#[derive(Clone, Copy, Debug)]
pub struct PowerCut {
    /// Number of sessions dropped.
    pub sessions: usize,
    /// Number of logical blocks that returned to older content.
    pub lost_blocks: u64,
}

impl ServerHandle {
    /// Adds a fault injection rule and returns its number.
    ///
    /// # Errors
    /// Fails if the rule's LUN does not exist, or too many rules are active.
    pub fn add_fault(&self, rule: Fault) -> Result<u64, FaultError> {
        let unit = match &rule.lun {
            None => None,
            Some((target, number)) => Some(self.unit(target, *number)?),
        };
        let number = self.shared.faults.add(rule, unit.as_ref(), &self.shared.stop)?;
        self.log_fault("", "", format_args!("fault {number} injected"));
        Ok(number)
    }

    /// Removes one rule or all of them, releasing their delayed commands. Returns the number removed.
    #[must_use]
    pub fn remove_faults(&self, number: Option<u64>) -> usize {
        let removed = self.shared.faults.remove(number);
        if removed > 0 {
            self.log_fault("", "", format_args!("faults removed: {removed}"));
        }
        removed
    }

    /// Ends the isolation of one initiator or of all. Returns the number of rules removed.
    pub fn heal(&self, initiator: Option<&IscsiName>) -> usize {
        let removed = self.shared.faults.heal(initiator);
        if removed > 0 {
            self.log_fault("", initiator.map(ToString::to_string).unwrap_or_default(), "isolation ended");
        }
        removed
    }

    /// All rules, including expired ones.
    #[must_use]
    pub fn faults(&self) -> Vec<FaultStatus> {
        self.shared.faults.all()
    }

    /// Raises a unit attention on a LUN, for one initiator or for all. Returns the number of sessions
    /// affected.
    ///
    /// # Errors
    /// Fails if the target or the LUN does not exist.
    pub fn force_attention(
        &self,
        (target, number): &(IscsiName, u16),
        initiator: Option<&IscsiName>,
        asc: Asc,
    ) -> Result<usize, FaultError> {
        let unit = self.unit(target, *number)?;
        let sessions = self.shared.sessions.all().into_iter().filter(|session| {
            initiator.is_none_or(|name| *name == session.initiator.name)
                && session.view.now().all().any(|other| Arc::ptr_eq(other, &unit))
        });
        let notified = sessions.map(|session| unit.lock().add_unit_attention(session.nexus, asc)).count();
        self.log_fault(format_args!("{target}/{number}"), "", format_args!("unit attention {asc:?}"));
        Ok(notified)
    }

    /// Resets every connection of these sessions without notice. Unless a connection can be recovered, this
    /// is an I_T nexus loss. Returns the number of sessions.
    #[must_use]
    pub fn disconnect(&self, which: &SessionSelector) -> usize {
        self.disturb(which, InjectedConnectionFault::Cut, "connections dropped")
    }

    /// Stops reading and sending on every connection of these sessions for `time`. I/O in flight continues.
    /// Returns the number of sessions.
    #[must_use]
    pub fn freeze(&self, which: &SessionSelector, time: Duration) -> usize {
        self.disturb(which, InjectedConnectionFault::Silent(Instant::now() + time), "connections frozen")
    }

    fn disturb(&self, which: &SessionSelector, disturbance: InjectedConnectionFault, text: &str) -> usize {
        let sessions = self.which(which);
        for session in &sessions {
            session.disturb(disturbance);
            let target = session.target.as_ref().map(|port| port.name.to_string()).unwrap_or_default();
            self.log_fault(target, &session.initiator, text);
        }
        sessions.len()
    }

    /// Simulates a power failure that lasts for `outage`: drops every session, refuses logins meanwhile, and
    /// resets every LUN to its power-on state. `loss` selects the blocks that volatile caches lose. With
    /// `only_aptpl`, registrations survive only if APTPL is set, whatever the settings.
    ///
    /// # Errors
    /// Fails if sessions do not close in time, or the reservations cannot be stored.
    pub async fn cut_power(
        &self,
        outage: Duration,
        only_aptpl: bool,
        loss: Chance,
    ) -> Result<PowerCut, FaultError> {
        let _change_lock = self.shared.changes.lock().await;
        let was_draining = self.refuse_logins();
        let done = self.lose_power(only_aptpl, loss).await;
        if done.is_ok() {
            tokio::time::sleep(outage).await;
        }
        self.shared.draining.store(was_draining, Ordering::SeqCst);
        done
    }

    /// As [`Self::cut_power`], where volatile caches lose every block. Returns the number of sessions dropped.
    ///
    /// # Errors
    /// As [`Self::cut_power`].
    pub async fn power_cycle(&self, outage: Duration, only_aptpl: bool) -> Result<usize, FaultError> {
        Ok(self.cut_power(outage, only_aptpl, Chance::ALWAYS).await?.sessions)
    }

    /// A writable LUN on which a power cut would lose nothing, because it has no volatile cache.
    #[doc(hidden)]
    #[must_use]
    pub fn lun_without_volatile_cache(&self) -> Option<(IscsiName, u16)> {
        for (name, target) in &self.shared.topology().targets {
            for (number, unit) in &target.units {
                let has_cache = unit.swappable().is_some_and(SwappableDisk::has_volatile_cache);
                if !has_cache && !unit.backend.geometry().read_only {
                    return Some((name.clone(), *number));
                }
            }
        }
        None
    }

    async fn lose_power(&self, only_aptpl: bool, loss: Chance) -> Result<PowerCut, FaultError> {
        let sessions = self.shared.sessions.all();
        for session in &sessions {
            session.disturb(InjectedConnectionFault::Cut);
            session.cancel.cancel();
        }
        let deadline = Instant::now() + self.shared.settings.drain_timeout;
        let mut remaining = 0;
        for session in &sessions {
            remaining += usize::from(!closed_by(session, deadline).await);
        }
        if remaining > 0 {
            return Err(FaultError::SessionsRemain(remaining));
        }
        self.shared.topology_mut().forget_retired();
        let units: Vec<_> = self.shared.topology().units().cloned().collect();
        for unit in units {
            let record = unit.lock().reservation_record().clone();
            let left = record.survivor(!only_aptpl || record.activate_persist);
            let left = (left != record).then_some(left);
            if let Some(left) = left.clone() {
                let own = unit.clone();
                let kept = unit.state_threads.call(move || own.keeper.replace(&left)).await;
                kept.ok_or(FaultError::NoThread)??;
            }
            let disk = unit.config.disk.clone();
            unit.state_threads.call(move || disk.reset_cache_id()).await.ok_or(FaultError::NoThread)?;
            // Discard the result: all sessions are closed, so there are no tasks to abort.
            drop(unit.abort(|unit| unit.power_on(left)));
        }
        self.log_fault("", "", "power lost");
        Ok(PowerCut { sessions: sessions.len(), lost_blocks: self.lose_unflushed(loss).await? })
    }

    /// Loses unflushed writes on the LUNs that have a volatile cache. Returns the number of blocks.
    async fn lose_unflushed(&self, loss: Chance) -> Result<u64, FaultError> {
        let targets = self.shared.topology().targets.clone();
        let mut total = 0;
        for (target, own) in targets {
            for (&number, unit) in &own.units {
                // An erasure continues after power-on, and must leave no old data behind.
                if !unit.swappable().is_some_and(SwappableDisk::has_volatile_cache)
                    || unit.lock().erasing().is_some()
                {
                    continue;
                }
                let unit = unit.clone();
                let lose = move || {
                    // Twice, because a backup can begin in between.
                    unit.forget_content("lost power");
                    let lost =
                        unit.swappable().map_or(Ok(0), |disk| disk.lose_unflushed(&|block| loss.hits(block)));
                    unit.forget_content("lost power");
                    lost
                };
                let lost = tasks::spawn_blocking(lose).await.map_err(|_| FaultError::NoThread)?;
                let lost = lost.map_err(|error| ChangeError::Work {
                    target: target.clone(),
                    number,
                    reason: format!("cannot undo its unflushed writes: {error}"),
                })?;
                if lost > 0 {
                    self.log_fault(
                        format!("{target}/{number}"),
                        "",
                        format!("unflushed blocks lost: {lost}"),
                    );
                }
                total += lost;
            }
        }
        Ok(total)
    }

    fn log_fault(&self, subject: impl ToString, initiator: impl ToString, text: impl ToString) {
        let [subject, initiator, text] = [subject.to_string(), initiator.to_string(), text.to_string()];
        tracing::warn!(
            subject = (!subject.is_empty()).then_some(&subject),
            initiator = (!initiator.is_empty()).then_some(&initiator),
            %text,
            "a fault was injected or removed"
        );
        self.shared.events.record(EventKind::Fault, subject, initiator, text);
    }

    /// The sessions that a selector matches.
    pub(super) fn which(&self, which: &SessionSelector) -> Vec<Arc<SessionHandle>> {
        match which {
            SessionSelector::Target(target) => self.sessions_of(target),
            SessionSelector::Session(tsih) => {
                self.shared.sessions.all().into_iter().filter(|session| session.tsih == *tsih).collect()
            }
        }
    }
}
