//! What the server remembers of each initiator port, so that events can name it after its session has ended.
//!
//! Names are chosen by initiators. They are only displayed, and never decide anything.

use std::collections::{BTreeMap, BTreeSet};

use lunkeep_common::name::{InitiatorPort, IscsiName, TargetPort};
use lunkeep_common::text::escape;
use parking_lot::Mutex;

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
}

impl Name {
    /// Reads an InitiatorAlias, which is `NODE` or `GROUP on NODE`.
    fn new(initiator: &IscsiName, alias: Option<&str>) -> Self {
        let shown = |text: &str| escape(text.trim().chars().take(NAME_LEN_MAX).collect::<String>());
        let alias = alias.map(str::trim).filter(|alias| !ANONYMOUS.contains(alias));
        let alias = alias.unwrap_or_else(|| short(initiator));
        match alias.rsplit_once(" on ") {
            Some((group, node)) => Self { node: shown(node), group: Some(shown(group)) },
            None => Self { node: shown(alias), group: None },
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

#[derive(Debug)]
struct Port {
    name: Name,
    /// More than one while a reinstated session drains.
    sessions: usize,
    ending: Option<Ending>,
    /// The session was lost while it was registered, and its initiator has not logged in since.
    is_missed: bool,
    registered: BTreeSet<String>,
    fenced: BTreeSet<String>,
    login: u64,
}

#[derive(Debug, Default)]
struct Table {
    ports: BTreeMap<(InitiatorPort, TargetPort), Port>,
    logins: u64,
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

    /// The port's name. One that has not logged in to this server is named after its iSCSI name.
    pub fn name(&self, initiator: &InitiatorPort, target: &TargetPort) -> Name {
        let known = self.with(initiator, target, |port| port.name.clone());
        known.unwrap_or_else(|| Name::new(&initiator.name, None))
    }

    /// Whether another initiator has preempted the port on a LUN, and it has not registered there since.
    pub fn is_fenced(&self, initiator: &InitiatorPort, target: &TargetPort) -> bool {
        self.with(initiator, target, |port| !port.fenced.is_empty()) == Some(true)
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
    ) -> Arrival {
        let mut name = Name::new(&initiator.name, alias);
        let mut table = self.0.lock();
        let mut arrival = Arrival::New;
        let mut is_taken = false;
        for ((other, at), port) in &mut table.ports {
            if other.name != initiator.name {
                is_taken |= port.sessions > 0 && at.name == target.name && port.name.node == name.node;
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
        let port = table.ports.entry((initiator.clone(), target.clone())).or_insert_with(|| Port {
            name: name.clone(),
            sessions: 0,
            ending: None,
            is_missed: false,
            registered: BTreeSet::new(),
            fenced: BTreeSet::new(),
            login,
        });
        // A cluster node that logs in again is a standby, which registers only when it takes over.
        if name.group.is_some() {
            port.fenced.clear();
        }
        port.name = name;
        port.sessions += 1;
        port.ending = None;
        port.login = login;
        if table.ports.len() > PORTS_MAX {
            let worth = |port: &Port| (port.sessions > 0, !port.registered.is_empty(), port.login);
            let least = table.ports.iter().min_by_key(|(_, port)| worth(port)).map(|(key, _)| key.clone());
            least.and_then(|key| table.ports.remove(&key));
        }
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

    pub(super) fn set_standing(&self, nexus: &Nexus, lun: &str, standing: Standing) {
        self.with(&nexus.initiator, &nexus.target, |port| {
            port.registered.remove(lun);
            port.fenced.remove(lun);
            match standing {
                Standing::Idle => false,
                Standing::Registered => port.registered.insert(lun.into()),
                Standing::Fenced => port.fenced.insert(lun.into()),
            }
        });
    }

    /// Records that a LUN no longer excludes any initiator.
    pub(crate) fn lift_fences(&self, lun: &str) {
        for port in self.0.lock().ports.values_mut() {
            port.fenced.remove(lun);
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
            ports.log_in(&initiator(name), &target(), Some("a"));
            ports.name(&initiator(name), &target()).node
        });
        assert_eq!(names, ["a", "a (iqn.2026-11.org.example:clone)"]);
    }

    #[test]
    fn full_table_forgets_ports_without_a_session_first() {
        let ports = Ports::default();
        let target = target();
        ports.log_in(&initiator("stays"), &target, Some("a"));
        for number in 0..PORTS_MAX {
            let passing = initiator(&number.to_string());
            ports.log_in(&passing, &target, None);
            ports.log_out(&passing, &target, Ending::Logout);
        }
        assert_eq!(ports.0.lock().ports.len(), PORTS_MAX);
        assert_eq!(ports.name(&initiator("stays"), &target).node, "a");
    }
}
