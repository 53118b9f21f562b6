//! The initiator's membership protocol over simulated networks.

use bytes::Bytes;
use lunkeep_initiator::cluster::membership::{Config, Durable, Event as MemberEvent, Machine, Secret};

use super::network::Network;
use super::{MS, Simulation};

/// An event for a node.
#[derive(Debug)]
pub enum Word {
    /// A datagram arrives.
    Arrives {
        /// The sender.
        from: usize,
        /// The receiver.
        to: usize,
        /// The network that carried it.
        network: u8,
        /// Its content.
        datagram: Bytes,
    },
    /// The state machine's timer fires.
    Timer {
        /// The node.
        node: usize,
        /// The timer's deadline, used to ignore timers that have been superseded.
        due: u64,
    },
    /// A node's durable state has been written.
    Stored {
        /// The node.
        node: usize,
        /// The stored state.
        durable: Durable,
    },
}

#[derive(Debug, Default)]
struct Member {
    machine: Option<Machine>,
    durable: Option<Durable>,
    due: u64,
    /// The receiver, network and content of a reply that is still to be sent.
    reply: Option<(usize, u8, Bytes)>,
}

/// All nodes and their networks.
#[derive(Debug)]
pub struct Members {
    /// The networks between the nodes.
    pub network: Network,
    /// Whether nodes answer a datagram at its source address. Equal configurations do not depend on that.
    pub replies: bool,
    members: Vec<Member>,
}

impl Members {
    /// Creates `nodes` nodes, none started yet.
    #[must_use]
    pub fn new(nodes: usize, networks: u8) -> Self {
        let members = (0..nodes).map(|_| Member::default()).collect();
        Self { network: Network::new(nodes, networks), replies: false, members }
    }

    /// Starts node `config.node`. The `forgets` callback can modify the node's persisted state before the
    /// node loads it.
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

    /// Stops a node.
    pub fn stop(&mut self, node: usize) {
        self.members[node].machine = None;
    }

    /// A node's state machine, if it is running.
    #[must_use]
    pub fn machine(&self, node: usize) -> Option<&Machine> {
        self.members[node].machine.as_ref()
    }

    /// Mutable access to a node's state machine, if it is running. Call `converse` afterwards.
    pub fn machine_mut(&mut self, node: usize) -> Option<&mut Machine> {
        self.members[node].machine.as_mut()
    }

    /// Delivers an event, and returns the node if its state machine handled it. Call `converse` afterwards.
    pub fn happen<E>(&mut self, sim: &Simulation<E>, word: Word) -> Option<usize> {
        let (Word::Arrives { to: node, .. } | Word::Timer { node, .. } | Word::Stored { node, .. }) = word;
        let (now, member) = (sim.clock(node), &mut self.members[node]);
        let machine = member.machine.as_mut()?;
        match word {
            Word::Arrives { from, network, datagram, .. } => {
                machine.handle_datagram(now, network, &datagram);
                let reply = self.replies.then(|| machine.poll_reply()).flatten();
                member.reply = reply.map(|reply| (from, network, reply));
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

    /// Schedules the state writes, datagrams and timer that a node's state machine requests. Returns the
    /// state machine's events.
    pub fn converse<E: From<Word>>(&mut self, sim: &mut Simulation<E>, node: usize) -> Vec<MemberEvent> {
        let member = &mut self.members[node];
        let Some(machine) = &mut member.machine else { return Vec::new() };
        while let Some(durable) = machine.poll_store() {
            sim.own(node, 100..10 * MS, Word::Stored { node, durable });
        }
        let transmits = std::iter::from_fn(|| machine.poll_transmit());
        let transmits = transmits.map(|sent| (usize::from(sent.to.number()), sent.network, sent.datagram));
        for (to, network, datagram) in member.reply.take().into_iter().chain(transmits) {
            if let Some(after) = self.network.carry(&mut sim.random, sim.now, network, node, to) {
                sim.reach(to, after, Word::Arrives { from: node, to, network, datagram });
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
