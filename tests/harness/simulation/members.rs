//! Nodes that agree on who is in the cluster: the membership of the initiator over simulated networks.

use bytes::Bytes;
use lunkeep_initiator::cluster::membership::{Config, Durable, Event as Told, Machine, Secret};

use super::network::Network;
use super::{MS, Simulation};

/// What happens to a node.
#[derive(Debug)]
pub enum Word {
    /// A datagram arrives.
    Arrives {
        /// At which node.
        to: usize,
        /// Over which network.
        network: u8,
        /// What it says.
        datagram: Bytes,
    },
    /// The time has come that the machine asked for.
    Timer {
        /// Of which node.
        node: usize,
        /// When that was to be, which tells it from timers that are out of date.
        due: u64,
    },
    /// What a node must remember is on its disk.
    Stored {
        /// Of which node.
        node: usize,
        /// What it is.
        durable: Durable,
    },
}

#[derive(Debug, Default)]
struct Member {
    machine: Option<Machine>,
    durable: Option<Durable>,
    due: u64,
}

/// All nodes, and what is between them.
#[derive(Debug)]
pub struct Members {
    /// What is between them.
    pub network: Network,
    members: Vec<Member>,
}

impl Members {
    /// So many nodes, none of which has started.
    #[must_use]
    pub fn new(nodes: usize, networks: u8) -> Self {
        let members = (0..nodes).map(|_| Member::default()).collect();
        Self { network: Network::new(nodes, networks), members }
    }

    /// The node that `config` names begins a life. `forgets` changes what it remembers of those before.
    pub fn start<E>(&mut self, sim: &Simulation<E>, config: Config, forgets: impl Fn(&mut Durable)) {
        let node = usize::from(config.node.number());
        let member = &mut self.members[node];
        let mut before = member.durable;
        before.iter_mut().for_each(forgets);
        let machine = Machine::new(config, Secret::new("sim", b"secret"), before, sim.clock(node)).unwrap();
        (member.machine, member.due) = (Some(machine), 0);
    }

    /// The content of a node's state file.
    pub fn durable(&mut self, node: usize) -> &mut Option<Durable> {
        &mut self.members[node].durable
    }

    /// A node is gone.
    pub fn stop(&mut self, node: usize) {
        self.members[node].machine = None;
    }

    /// A node's machine, while there is one.
    #[must_use]
    pub fn machine(&self, node: usize) -> Option<&Machine> {
        self.members[node].machine.as_ref()
    }

    /// The same, to change it. `converse` follows.
    pub fn machine_mut(&mut self, node: usize) -> Option<&mut Machine> {
        self.members[node].machine.as_mut()
    }

    /// Something happens to a node, which is named if its machine has noticed. `converse` follows.
    pub fn happen<E>(&mut self, sim: &Simulation<E>, word: Word) -> Option<usize> {
        let (Word::Arrives { to: node, .. } | Word::Timer { node, .. } | Word::Stored { node, .. }) = word;
        let (now, member) = (sim.clock(node), &mut self.members[node]);
        let machine = member.machine.as_mut()?;
        match word {
            Word::Arrives { network, datagram, .. } => {
                machine.handle_datagram(now, network, &datagram);
            }
            Word::Timer { due, .. } if due != member.due => return None,
            Word::Timer { .. } => {
                member.due = 0;
                machine.handle_timeout(now);
            }
            Word::Stored { durable, .. } => {
                machine.stored(now, durable);
                member.durable = Some(durable);
            }
        }
        Some(node)
    }

    /// Does what a node's machine asks for, and gives what it tells.
    pub fn converse<E: From<Word>>(&mut self, sim: &mut Simulation<E>, node: usize) -> Vec<Told> {
        let member = &mut self.members[node];
        let Some(machine) = &mut member.machine else { return Vec::new() };
        while let Some(durable) = machine.poll_store() {
            sim.own(node, 100..10 * MS, Word::Stored { node, durable });
        }
        while let Some(transmit) = machine.poll_transmit() {
            let (to, network) = (usize::from(transmit.to.number()), transmit.network);
            if let Some(after) = self.network.carry(&mut sim.random, sim.now, network, node, to) {
                sim.reach(to, after, Word::Arrives { to, network, datagram: transmit.datagram });
            }
        }
        let after = machine.poll_timeout().saturating_sub(sim.clock(node));
        let due = sim.now + u64::try_from(after.as_micros()).unwrap().max(1);
        if due != member.due {
            member.due = due;
            sim.own(node, due - sim.now, Word::Timer { node, due });
        }
        std::iter::from_fn(|| machine.poll_event()).collect()
    }
}
