//! What the server remembers of each initiator port, so that events can name it after its session has ended.
//!
//! Names are chosen by initiators. They are only displayed, and never decide anything.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lunkeep_common::name::{InitiatorPort, IscsiName, TargetPort};
use lunkeep_common::text::escape;
use parking_lot::Mutex;

use super::counters::SessionCounters;
use crate::device::Nexus;

/// Ports remembered. Each takes about 1 KiB, and this is far more than the nodes of a cluster have.
const PORTS_MAX: usize = 4096;
/// Characters shown of a name, which is the length of a host name's label.
const NAME_LEN_MAX: usize = 63;
/// Aliases that unconfigured hosts send.
const ANONYMOUS: [&str; 4] = ["", "(none)", "localhost", "localhost.localdomain"];

/// What operators call an initiator port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Name {
    pub node: String,
    /// The cluster group that the port serves.
    pub group: Option<String>,
    /// The node whose I/O this one forwards. A cluster node keeps an extra session to say so.
    pub relays_for: Option<String>,
}

impl Name {
    /// Reads an InitiatorAlias, which is `NODE`, `GROUP on NODE` or `GROUP on NODE relaying for NODE`.
    fn new(initiator: &IscsiName, alias: Option<&str>) -> Self {
        let shown = |text: &str| escape(text.trim().chars().take(NAME_LEN_MAX).collect::<String>());
        let alias = alias.map(str::trim).filter(|alias| !ANONYMOUS.contains(alias));
        let alias = alias.unwrap_or_else(|| short(initiator));
        let Some((group, node)) = alias.rsplit_once(" on ") else {
            return Self { node: shown(alias), group: None, relays_for: None };
        };
        let relay = node.split_once(" relaying for ");
        Self {
            node: shown(relay.map_or(node, |(node, _)| node)),
            group: Some(shown(group)),
            relays_for: relay.map(|(_, owner)| shown(owner)),
        }
    }
}

/// The part of an iSCSI name that its owner chose.
fn short(name: &IscsiName) -> &str {
    name.as_str().rsplit(':').find(|part| !part.is_empty()).unwrap_or_default()
}

/// How a session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    Logout,
    /// The target ended it.
    Eviction,
    Loss,
}

/// What a login says about its initiator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    New,
    /// The initiator is back after a loss that was reported.
    Returned,
    Known,
}

/// A port's relation to a LUN's reservations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// Not registered, or registered with a parked key.
    Idle,
    Registered,
    Fenced,
}

/// A logical unit. One that takes over the number of another has a new ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct UnitId(pub(super) u64);

#[derive(Debug, Default)]
struct Port {
    /// `None` if the port is known only from a stored registration.
    name: Option<Name>,
    /// Those of its latest session.
    counters: Arc<SessionCounters>,
    /// More than one while a reinstated session drains.
    sessions: usize,
    ending: Option<Ending>,
    /// The session was lost while it was registered, and its initiator has not logged in since.
    is_missed: bool,
    registered: BTreeSet<UnitId>,
    /// For each unit, how many commands of the session had succeeded at the time.
    fenced: BTreeMap<UnitId, u64>,
    /// 0 if it has not logged in to this server.
    login: u64,
}

impl Port {
    fn group(&self) -> Option<&String> {
        self.name.as_ref()?.group.as_ref()
    }

    /// A cluster node registers again only when it takes over. It is a standby if its session has never sent
    /// any data, and from the first command that succeeds after the fence, by which it has learned of that.
    fn is_fenced(&self) -> bool {
        let is_unaware =
            |succeeded: &u64| self.counters.totals().bytes_in > 0 && self.counters.succeeded() <= *succeeded;
        self.fenced.values().any(|succeeded| self.group().is_none() || is_unaware(succeeded))
    }
}

#[derive(Debug, Default)]
struct Table {
    ports: BTreeMap<(InitiatorPort, TargetPort), Port>,
    logins: u64,
}

impl Table {
    fn ports_of<'a>(&'a self, initiator: &'a IscsiName) -> impl Iterator<Item = (&'a TargetPort, &'a Port)> {
        let all = self.ports.iter().filter(move |((own, _), _)| own.name == *initiator);
        all.map(|((_, target), port)| (target, port))
    }

    fn trim(&mut self) {
        if self.ports.len() > PORTS_MAX {
            let worth = |port: &Port| (port.sessions > 0, !port.registered.is_empty(), port.login);
            let least = self.ports.iter().min_by_key(|(_, port)| worth(port)).map(|(key, _)| key.clone());
            least.and_then(|key| self.ports.remove(&key));
        }
    }
}

/// The initiator ports that have logged in to a target.
#[derive(Debug, Default)]
pub struct Ports(Mutex<Table>);

impl Ports {
    fn with<T>(
        &self,
        initiator: &InitiatorPort,
        target: &TargetPort,
        work: impl FnOnce(&mut Port) -> T,
    ) -> Option<T> {
        self.0.lock().ports.get_mut(&(initiator.clone(), target.clone())).map(work)
    }

    /// The port's name. One that has not told its own is named after another port of its initiator, or else after
    /// its iSCSI name.
    pub fn name(&self, initiator: &InitiatorPort, target: &TargetPort) -> Name {
        self.with(initiator, target, |port| port.name.clone()).flatten().unwrap_or_else(|| {
            let table = self.0.lock();
            let other = table.ports_of(&initiator.name).find_map(|(_, port)| port.name.clone());
            other.map_or_else(
                || Name::new(&initiator.name, None),
                |name| Name { group: None, relays_for: None, ..name },
            )
        })
    }

    pub(crate) fn name_of(&self, nexus: &Nexus) -> Name {
        self.name(&nexus.initiator, &nexus.target)
    }

    /// The name that the port has told, unless that says no more than its iSCSI name.
    pub(crate) fn alias(&self, initiator: &InitiatorPort, target: &TargetPort) -> Option<Name> {
        let name = self.with(initiator, target, |port| port.name.clone())??;
        (name != Name::new(&initiator.name, None)).then_some(name)
    }

    pub(crate) fn alias_of(&self, nexus: &Nexus) -> Option<Name> {
        self.alias(&nexus.initiator, &nexus.target)
    }

    /// Whether another initiator has preempted the port on a LUN, and it has not recovered since.
    pub fn is_fenced(&self, initiator: &InitiatorPort, target: &TargetPort) -> bool {
        self.with(initiator, target, |port| port.is_fenced()) == Some(true)
    }

    /// `None` if the port has never logged in to this server.
    pub(super) fn is_logged_in(&self, nexus: &Nexus) -> Option<bool> {
        self.with(&nexus.initiator, &nexus.target, |port| (port.login > 0).then_some(port.sessions > 0))?
    }

    /// How many commands the port's session has completed; `None` if it has no session here.
    pub(super) fn commands_of(&self, nexus: &Nexus) -> Option<u64> {
        let commands = |port: &mut Port| (port.sessions > 0).then(|| port.counters.totals().commands);
        self.with(&nexus.initiator, &nexus.target, commands)?
    }

    /// The node for which the port's node forwards the I/O of the port's group.
    pub(super) fn relays_for(&self, nexus: &Nexus) -> Option<String> {
        let group = self.with(&nexus.initiator, &nexus.target, |port| port.group().cloned())??;
        let table = self.0.lock();
        let mut others = table.ports_of(&nexus.initiator.name).filter(|(target, port)| {
            target.name == nexus.target.name && port.sessions > 0 && port.group() == Some(&group)
        });
        others.find_map(|(_, port)| port.name.as_ref()?.relays_for.clone())
    }

    /// Adds the port of a stored registration, with the name that it had before.
    pub(super) fn recall(&self, nexus: &Nexus, name: Option<Name>) {
        let mut table = self.0.lock();
        let port = table.ports.entry((nexus.initiator.clone(), nexus.target.clone()));
        let port = port.or_insert_with(|| Port { is_missed: true, ..Port::default() });
        port.name = port.name.take().or(name);
        table.trim();
    }

    /// How the port's last session ended; `None` while it has one, or if it is unknown.
    pub(super) fn ending(&self, nexus: &Nexus) -> Option<Ending> {
        self.with(&nexus.initiator, &nexus.target, |port| port.ending)?
    }

    pub(super) fn log_in(
        &self,
        initiator: &InitiatorPort,
        target: &TargetPort,
        alias: Option<&str>,
        counters: Arc<SessionCounters>,
    ) -> Arrival {
        let mut name = Name::new(&initiator.name, alias);
        let mut table = self.0.lock();
        let mut arrival = Arrival::New;
        let mut is_taken = false;
        for ((other, at), port) in &mut table.ports {
            if other.name != initiator.name {
                let is_namesake = port.name.as_ref().is_some_and(|other| other.node == name.node);
                is_taken |= port.sessions > 0 && at.name == target.name && is_namesake;
            } else if std::mem::take(&mut port.is_missed) {
                arrival = Arrival::Returned;
            } else if arrival == Arrival::New {
                arrival = Arrival::Known;
            }
        }
        // Cloned hosts send the same alias, and must not appear as one node.
        if is_taken {
            name.node = format!("{} ({})", name.node, initiator.name);
        }
        table.logins += 1;
        let login = table.logins;
        let port = table.ports.entry((initiator.clone(), target.clone())).or_default();
        // A cluster node that logs in again is a standby, which registers only when it takes over.
        if name.group.is_some() {
            port.fenced.clear();
        }
        port.name = Some(name);
        port.counters = counters;
        port.sessions += 1;
        port.ending = None;
        port.login = login;
        table.trim();
        arrival
    }

    /// Returns whether a registered port has lost its last session.
    pub(super) fn log_out(&self, initiator: &InitiatorPort, target: &TargetPort, ending: Ending) -> bool {
        let end = |port: &mut Port| {
            port.sessions = port.sessions.saturating_sub(1);
            port.ending = (port.sessions == 0).then_some(ending);
            port.is_missed = port.ending == Some(Ending::Loss) && !port.registered.is_empty();
            port.is_missed
        };
        self.with(initiator, target, end) == Some(true)
    }

    pub(super) fn set_standing(&self, nexus: &Nexus, unit: UnitId, standing: Standing) {
        self.with(&nexus.initiator, &nexus.target, |port| {
            port.registered.remove(&unit);
            port.fenced.remove(&unit);
            match standing {
                Standing::Idle => {}
                Standing::Registered => _ = port.registered.insert(unit),
                Standing::Fenced => _ = port.fenced.insert(unit, port.counters.succeeded()),
            }
        });
    }

    /// Records that a unit no longer excludes any initiator.
    pub(super) fn lift_fences(&self, unit: UnitId) {
        for port in self.0.lock().ports.values_mut() {
            port.fenced.remove(&unit);
        }
    }

    /// Records that a unit is no longer served.
    pub(super) fn forget(&self, unit: UnitId) {
        for port in self.0.lock().ports.values_mut() {
            port.registered.remove(&unit);
            port.fenced.remove(&unit);
        }
    }
}

#[cfg(test)]
mod tests {
    use lunkeep_common::name::{Isid, PortalGroupTag};

    use super::*;

    fn initiator(name: &str) -> InitiatorPort {
        InitiatorPort {
            name: format!("iqn.2026-11.org.example:{name}").parse().unwrap(),
            isid: Isid([0x80; 6]),
        }
    }

    fn target() -> TargetPort {
        TargetPort { name: initiator("disks").name, portal_group: PortalGroupTag(1) }
    }

    #[test]
    fn alias_gives_short_printable_names() {
        let long = "x".repeat(200);
        for (alias, node, group) in [
            (None, "host", None),
            (Some("localhost"), "host", None),
            (Some("b"), "b", None),
            (Some("data on b"), "b", Some("data")),
            (Some("data on b relaying for a"), "b", Some("data")),
            (Some("b\u{1b}[2J"), "b\\u001b[2J", None),
            (Some(&*long), &long[..NAME_LEN_MAX], None),
        ] {
            let name = Name::new(&initiator("host").name, alias);
            assert_eq!((&*name.node, name.group.as_deref()), (node, group));
        }
    }

    #[test]
    fn initiators_with_the_same_alias_get_distinct_names() {
        let ports = Ports::default();
        let names = ["original", "clone"].map(|name| {
            ports.log_in(&initiator(name), &target(), Some("a"), Arc::default());
            ports.name(&initiator(name), &target()).node
        });
        assert_eq!(names, ["a", "a (iqn.2026-11.org.example:clone)"]);
    }

    #[test]
    fn full_table_forgets_ports_without_a_session_first() {
        let ports = Ports::default();
        let target = target();
        ports.log_in(&initiator("stays"), &target, Some("a"), Arc::default());
        for number in 0..PORTS_MAX {
            let passing = initiator(&number.to_string());
            ports.log_in(&passing, &target, None, Arc::default());
            ports.log_out(&passing, &target, Ending::Logout);
        }
        assert_eq!(ports.0.lock().ports.len(), PORTS_MAX);
        assert_eq!(ports.name(&initiator("stays"), &target).node, "a");
    }
}
