//! What is served now, and to whom.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use lunkeep_common::name::{InitiatorPort, IscsiName, TargetPort, Tsih};

use super::{ServerHandle, Which};
use crate::device::reservation::Record;
use crate::iscsi::config::{PortalGroups, Redirect};
use crate::iscsi::trace::{TooManyTraces, Traced};
use crate::telemetry::counters::{CommandTotals, Totals};
use crate::telemetry::events::Events;

/// A target as it is served now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetStatus {
    /// TargetName.
    pub name: IscsiName,
    /// TargetAlias.
    pub alias: Option<String>,
    /// Where it can be reached.
    pub portal_groups: PortalGroups,
    /// Where it is instead.
    pub redirect: Option<Redirect>,
    /// Sessions of it.
    pub sessions: usize,
    /// Its LUNs, in their order.
    pub luns: Vec<LunStatus>,
}

/// A LUN as it is served now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LunStatus {
    /// LUN, 0 to 16383.
    pub number: u16,
    /// Whether a medium is in.
    pub medium: bool,
    /// Whether an initiator holds a reservation.
    pub reserved: bool,
    /// Its registrations and persistent reservation.
    pub record: Arc<Record>,
    /// Parts of 65536 of the medium that FORMAT UNIT or SANITIZE has erased; `None`: none is under way.
    pub erasing: Option<u16>,
    /// Commands that have not ended.
    pub tasks: usize,
    /// What was counted of it since it is served.
    pub totals: Totals,
}

/// A session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionStatus {
    /// Its handle, unique among those of the server.
    pub tsih: Tsih,
    /// Who.
    pub initiator: InitiatorPort,
    /// With what; `None` for discovery.
    pub target: Option<TargetPort>,
    /// Connections that are logged in.
    pub connections: usize,
    /// Commands that have not been answered.
    pub tasks: usize,
    /// LUNs that it sees.
    pub luns: Vec<u16>,
    /// The address of its first connection.
    pub peer: SocketAddr,
    /// When it began.
    pub since: SystemTime,
    /// What was counted of it.
    pub totals: CommandTotals,
}

/// What was counted since the server started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServerTotals {
    /// Operations on media, also of LUNs that are not served any more.
    pub operations: Totals,
    /// Commands of all sessions, also of those that ended.
    pub commands: CommandTotals,
    /// Sessions that began.
    pub sessions_begun: u64,
    /// Connections that ended before their time, or whose login failed.
    pub connections_failed: u64,
    /// Erasures of a medium (FORMAT UNIT, SANITIZE) that ended as they should.
    pub erasures: u64,
    /// Erasures that failed.
    pub erasures_failed: u64,
}

impl ServerHandle {
    /// What was counted since the server started.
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

    /// What passed on the connections of a session after PDU `after`; waits until there is something, at most for `wait`. The first question
    /// begins the trace. `None`: there is no such session.
    ///
    /// # Errors
    /// [`TooManyTraces`].
    pub async fn trace(
        &self,
        tsih: Tsih,
        after: u64,
        wait: Duration,
    ) -> Result<Option<Traced>, TooManyTraces> {
        let find = || {
            let session = self.which(&Which::Session(tsih)).pop()?;
            Some((session.tap.clone(), session.closed.subscribe()))
        };
        self.shared.traces.look(tsih, after, wait, find).await
    }

    /// What happened lately.
    #[must_use]
    pub fn events(&self) -> Arc<Events> {
        self.shared.events.clone()
    }

    /// Every target, in the order of the names.
    #[must_use]
    pub fn targets(&self) -> Vec<TargetStatus> {
        let topology = self.shared.topology();
        let targets: Vec<_> = topology.targets.values().map(Arc::clone).collect();
        drop(topology);
        let status = |target: &Arc<_>| {
            let target: &crate::iscsi::target::Target = target;
            let luns = target.units.iter().map(|(number, unit)| {
                let totals = unit.counters.totals();
                let unit = unit.lock();
                LunStatus {
                    totals,
                    number: *number,
                    medium: unit.has_medium(),
                    reserved: unit.is_reserved(),
                    record: Arc::new(unit.reservation_record().clone()),
                    erasing: unit.erasing(),
                    tasks: unit.task_count(),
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

    /// Every session, in the order of the handles.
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
