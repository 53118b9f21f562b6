//! Admission of restarted, reinstalled and cloned nodes, on a lossless network.

use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::time::Duration;

use bytes::Bytes;

use super::Check;
use crate::cluster::keys::NodeId;
use crate::cluster::membership::{Config, Durable, Event, Machine, Secret, Timing};

struct Host {
    machine: Machine,
    durable: Option<Durable>,
    states: BTreeMap<u16, Bytes>,
    refused: bool,
}

/// A cluster of three nodes. Several hosts may use the same node ID, and all of them receive the datagrams
/// sent to that node.
struct Cluster {
    now: Duration,
    hosts: Vec<Host>,
}

impl Cluster {
    /// Returns a running cluster in which node 1 has been started `starts` times. Node 1 is last in `hosts`.
    fn running(starts: u32) -> Self {
        let mut cluster = Self { now: Duration::ZERO, hosts: Vec::new() };
        cluster.boot(2, None, "");
        cluster.boot(3, None, "");
        let before = (starts > 1).then(|| Durable { incarnation: starts - 1, rounds: 64 });
        cluster.boot(1, before, "old");
        cluster.run(3000);
        assert_eq!(cluster.admitted(), Some((starts, "old".into())));
        cluster
    }

    fn boot(&mut self, node: u16, durable: Option<Durable>, state: &'static str) {
        let id = |number| NodeId::new(number).unwrap();
        let config = Config {
            cluster: NonZeroU16::MIN,
            node: id(node),
            nodes: (1..=3).map(|number| (id(number), 1)).collect(),
            networks: 1,
            coordinators: 0,
            timing: Timing::DEFAULT,
        };
        let mut machine = Machine::new(config, Secret::new("test", b""), durable, self.now).unwrap();
        assert!(machine.set_state(self.now, state.into()));
        self.hosts.push(Host { machine, durable, states: BTreeMap::new(), refused: false });
    }

    fn run(&mut self, millis: u32) {
        for _ in 0..millis / 20 {
            self.now += Duration::from_millis(20);
            let mut sent = Vec::new();
            for Host { machine, durable, states, refused } in &mut self.hosts {
                while let Some(next) = machine.poll_store() {
                    *durable = Some(next);
                    machine.stored(self.now, next);
                }
                machine.handle_timeout(self.now);
                sent.extend(std::iter::from_fn(|| machine.poll_transmit()));
                while let Some(event) = machine.poll_event() {
                    match event {
                        Event::State(state) => drop(states.insert(state.node.number(), state.payload)),
                        Event::Usurped { .. } => *refused = true,
                        _ => {}
                    }
                }
            }
            for transmit in sent {
                for host in self.hosts.iter_mut().filter(|host| host.machine.config().node == transmit.to) {
                    host.machine.handle_datagram(self.now, 0, &transmit.datagram);
                }
            }
        }
    }

    /// Node 1's incarnation and state, as node 2 sees them.
    fn admitted(&self) -> Option<(u32, Bytes)> {
        let view = self.hosts[0].machine.view(self.now)?;
        Some((view.members.get(&NodeId::new(1)?)?.0, self.hosts[0].states.get(&1)?.clone()))
    }
}

#[test]
fn node_that_lost_its_state_rejoins_with_a_higher_incarnation() {
    let restored = Some(Durable { incarnation: 2, rounds: 128 });
    for (starts, durable) in [(1, None), (5, None), (3, restored), (5, restored)] {
        for downtime in [0, 2000] {
            let mut cluster = Cluster::running(starts);
            cluster.hosts.pop();
            cluster.run(downtime);
            cluster.boot(1, durable, "new");
            cluster.run(4000);
            assert_eq!(cluster.admitted(), Some((starts + 1, "new".into())), "{durable:?}, {downtime} ms");
            assert_eq!(cluster.hosts[2].durable.unwrap().incarnation, starts + 1);
        }
    }
}

/// Negative control for the test above. The reinstalled node skips the startup identity check.
#[test]
fn incarnation_number_is_reused_if_identity_check_is_skipped() {
    let mut cluster = Cluster::running(1);
    cluster.hosts.pop();
    cluster.boot(1, None, "new");
    cluster.hosts[2].machine.checks.values_mut().for_each(|check| *check = Check::Passed);
    cluster.run(4000);
    assert_eq!(cluster.admitted(), Some((1, "old".into())), "peers take it for its predecessor");
}

#[test]
fn cloned_node_is_refused_and_the_original_stays_a_member() {
    for copies_state in [true, false] {
        let mut cluster = Cluster::running(3);
        let view = cluster.hosts[2].machine.view(cluster.now).cloned();
        cluster.boot(1, cluster.hosts[2].durable.filter(|_| copies_state), "clone");
        for _ in 0..20 {
            cluster.run(200);
            assert!(!cluster.hosts[3].machine.is_unique());
        }
        assert!(cluster.hosts[3].refused && !cluster.hosts[2].refused);
        assert_eq!(cluster.hosts[2].machine.view(cluster.now), view.as_ref());
        assert_eq!(cluster.admitted(), Some((3, "old".into())));
    }
}

/// A clone that gets past the identity check displaces the original node.
#[test]
fn node_displaced_by_its_clone_does_not_rejoin() {
    let mut cluster = Cluster::running(3);
    cluster.boot(1, cluster.hosts[2].durable, "clone");
    cluster.hosts[3].machine.checks.values_mut().for_each(|check| *check = Check::Passed);
    cluster.run(4000);
    assert!(cluster.hosts[2].refused && !cluster.hosts[3].refused);
    assert_eq!(cluster.admitted(), Some((4, "clone".into())));
}
