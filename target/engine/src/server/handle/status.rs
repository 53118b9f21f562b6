//! Status snapshots of targets, LUNs and sessions.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use lunkeep_common::name::{InitiatorPort, IscsiName, TargetPort, Tsih};

use super::{ServerHandle, SessionSelector};
use crate::device::reservation::Record;
use crate::iscsi::trace::{TooManyTraces, Traced};
use crate::telemetry::counters::{CommandTotals, Totals};
use crate::telemetry::events::Events;
use crate::telemetry::holders::{Period, Usage};
use crate::topology::config::{PortalGroups, Redirect};

/// The current status of a target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetStatus {
    /// TargetName.
    pub name: IscsiName,
    /// TargetAlias.
    pub alias: Option<String>,
    /// The portal groups that serve it.
    pub portal_groups: PortalGroups,
    /// Its login redirection, if any.
    pub redirect: Option<Redirect>,
    /// Number of sessions.
    pub sessions: usize,
    /// Its LUNs, in ascending order.
    pub luns: Vec<LunStatus>,
}

/// The current status of a LUN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LunStatus {
    /// LUN, 0 to 16383.
    pub number: u16,
    /// Whether a medium is loaded.
    pub medium: bool,
    /// Whether an initiator holds a reservation.
    pub reserved: bool,
    /// Its registrations and persistent reservation.
    pub record: Arc<Record>,
    /// Progress of a running FORMAT UNIT or SANITIZE, in units of 1/65536.
    pub erasing: Option<u16>,
    /// Number of outstanding commands.
    pub tasks: usize,
    /// I/O counters since the LUN was added.
    pub totals: Totals,
}

/// The current status of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionStatus {
    /// Its TSIH, unique within the server.
    pub tsih: Tsih,
    /// The initiator port.
    pub initiator: InitiatorPort,
    /// The target port; `None` for discovery.
    pub target: Option<TargetPort>,
    /// Number of logged-in connections.
    pub connections: usize,
    /// Number of outstanding commands.
    pub tasks: usize,
    /// LUNs that it sees.
    pub luns: Vec<u16>,
    /// The address of its first connection.
    pub peer: SocketAddr,
    /// The login time.
    pub since: SystemTime,
    /// Its command counters.
    pub totals: CommandTotals,
}

/// Counters since the server started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServerTotals {
    /// I/O counters of all LUNs, including removed ones.
    pub operations: Totals,
    /// Command counters of all sessions, including closed ones.
    pub commands: CommandTotals,
    /// Sessions opened.
    pub sessions_begun: u64,
    /// Connections that ended abnormally, or whose login failed.
    pub connections_failed: u64,
    /// Successful erasures (FORMAT UNIT, SANITIZE).
    pub erasures: u64,
    /// Erasures that failed.
    pub erasures_failed: u64,
}

impl ServerHandle {
    /// The counters since the server started.
    #[must_use]
    pub fn totals(&self) -> ServerTotals {
        let counters = &self.shared.counters;
        ServerTotals {
            operations: counters.units(),
            commands: counters.sessions(),
            sessions_begun: counters.sessions_begun.load(Ordering::Relaxed),
            connections_failed: counters.connections_failed.load(Ordering::Relaxed),
            erasures: counters.erasures.load(Ordering::Relaxed),
            erasures_failed: counters.erasures_failed.load(Ordering::Relaxed),
        }
    }

    /// Returns a session's PDUs after number `after`, waiting up to `wait` for one. The first call starts the
    /// trace. Returns `None` if there is no such session.
    ///
    /// # Errors
    /// Fails if this would start a trace beyond the limit on concurrent traces.
    pub async fn trace(
        &self,
        tsih: Tsih,
        after: u64,
        wait: Duration,
    ) -> Result<Option<Traced>, TooManyTraces> {
        let find = || {
            let session = self.which(&SessionSelector::Session(tsih)).pop()?;
            Some((session.tap.clone(), session.closed.subscribe()))
        };
        self.shared.traces.poll(tsih, after, wait, find).await
    }

    /// The log of recent events.
    #[must_use]
    pub fn events(&self) -> Arc<Events> {
        self.shared.events.clone()
    }

    /// Who uses a LUN, and who did before.
    #[doc(hidden)]
    pub fn usage(&self, target: &IscsiName, number: u16) -> Option<Usage> {
        let unit = self.unit_at(target, number)?;
        let record = || Arc::new(unit.lock().reservation_record().clone());
        Some(unit.keeper.reports.usage(|| (!unit.keeper.is_writing()).then(record)))
    }

    /// Adds who used a LUN during earlier runs of the server.
    #[doc(hidden)]
    pub fn restore_usage(&self, target: &IscsiName, number: u16, earlier: Vec<Period>) {
        if let Some(unit) = self.unit_at(target, number) {
            unit.keeper.reports.timeline().restore(earlier);
        }
    }

    /// Records an event if the owner of a LUN's claim has stopped or resumed sending commands. Call it about once
    /// a second.
    #[doc(hidden)]
    pub fn check_owner(&self, target: &IscsiName, number: u16) {
        let events = &self.shared.events;
        let Some(unit) = self.unit_at(target, number) else { return };
        if let Some(text) = unit.keeper.reports.timeline().check_owner(&events.ports, Instant::now()) {
            events.health_changed(format_args!("{target}/{number}"), text);
        }
    }

    /// All targets, sorted by name.
    #[must_use]
    pub fn targets(&self) -> Vec<TargetStatus> {
        let topology = self.shared.topology();
        let targets: Vec<_> = topology.targets.values().map(Arc::clone).collect();
        drop(topology);
        let status = |target: &Arc<_>| {
            let target: &crate::topology::target::Target = target;
            let luns = target.units.iter().map(|(number, unit)| {
                let (totals, device) = (unit.counters.totals(), unit.lock());
                let status = LunStatus {
                    totals,
                    number: *number,
                    medium: device.has_medium(),
                    reserved: device.is_reserved(),
                    record: Arc::new(device.reservation_record().clone()),
                    erasing: device.erasing(),
                    tasks: device.task_count(),
                };
                drop(device);
                match unit.keeper.reports.earlier_record() {
                    Some(record) => LunStatus { reserved: record.reservation.is_some(), record, ..status },
                    None => status,
                }
            });
            TargetStatus {
                name: target.name.clone(),
                alias: target.alias.clone(),
                portal_groups: target.portal_groups.clone(),
                redirect: target.redirect.clone(),
                sessions: self.sessions_of(&target.name).len(),
                luns: luns.collect(),
            }
        };
        targets.iter().map(status).collect()
    }

    /// All sessions, sorted by TSIH.
    #[must_use]
    pub fn sessions(&self) -> Vec<SessionStatus> {
        let mut sessions = self.shared.sessions.all();
        sessions.sort_by_key(|session| session.tsih.0);
        let status = |session: &Arc<crate::iscsi::session::SessionHandle>| {
            let luns = session.view.now().units.keys().copied().collect();
            SessionStatus {
                tsih: session.tsih,
                initiator: session.initiator.clone(),
                target: session.target.clone(),
                connections: session.connections(),
                tasks: session.lock().task_count(),
                luns,
                peer: session.origin.peer,
                since: session.origin.since,
                totals: session.counters.totals(),
            }
        };
        sessions.iter().map(status).collect()
    }
}
