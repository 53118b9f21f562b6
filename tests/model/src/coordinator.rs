//! The race for coordinator LUNs, which decides who may take over after a partition.
//!
//! Every node is registered at every coordinator, and no coordinator is reserved. A node that suspects others
//! visits each coordinator and sends PREEMPT AND ABORT for their keys. It wins a coordinator if their keys
//! are gone and its own remains. A node that wins a majority may fence the others' claims, and every other
//! node fences itself.
//!
//! Any node may suspect any others, so all partitions are covered. A coordinator may be unreachable, a
//! response may be lost, and one coordinator may lose its registrations in a restart.

use stateright::{Model, Property};

const NODES: usize = 3;
/// Two nodes that suspect each other never both win.
pub const ONE_SIDE: &str = "one side wins";
/// Reachability: one node wins while another loses.
pub const CONTESTED: &str = "a contested race is won";
/// Reachability: a node loses the race.
pub const GIVES_UP: &str = "a loser gives up";

/// A variant of the race. [`Race::base`] is the correct one.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "each is one safeguard, to be taken away alone")]
pub struct Race {
    /// Number of coordinators, at most three.
    pub coordinators: u8,
    /// Number of coordinators needed to win.
    pub needed: u8,
    /// PREEMPT AND ABORT from an unregistered nexus fails with RESERVATION CONFLICT.
    pub stranger_conflicts: bool,
    /// After a lost response, the node checks that its own key is still registered, not only that the
    /// suspected nodes' keys are gone.
    pub looks_for_itself: bool,
    /// A node that finds itself unregistered registers again and continues.
    pub registers_again: bool,
    /// Registrations survive the restart of a coordinator.
    pub persist: bool,
    /// Number of nodes that may suspect others.
    pub suspicious: usize,
}

impl Race {
    /// The correct variant: a node must win two of three coordinators.
    #[must_use]
    pub const fn base() -> Self {
        Self {
            coordinators: 3,
            needed: 2,
            stranger_conflicts: true,
            looks_for_itself: true,
            registers_again: false,
            persist: false,
            suspicious: NODES,
        }
    }

    fn ask(&self, state: &mut State, node: usize, answered: bool) -> Option<()> {
        let Phase::Racing(mut race) = state.nodes[node] else { return None };
        let keys = &mut state.registered[usize::from(race.at)];
        if *keys & bit(node) == 0 && self.registers_again {
            *keys |= bit(node);
        }
        let refused = self.stranger_conflicts && *keys & bit(node) == 0;
        if !refused {
            *keys &= !race.against;
        }
        if answered {
            self.judged(state, node, race, !refused);
        } else {
            race.unsure = true;
            state.nodes[node] = Phase::Racing(race);
        }
        Some(())
    }

    fn look(&self, state: &mut State, node: usize) -> Option<()> {
        let Phase::Racing(race) = state.nodes[node] else { return None };
        let keys = state.registered[usize::from(race.at)];
        let own = keys & bit(node) != 0 || !self.looks_for_itself;
        self.judged(state, node, race, own && keys & race.against == 0);
        Some(())
    }

    fn judged(&self, state: &mut State, node: usize, mut race: Contest, won: bool) {
        race.won += u8::from(won);
        race.at += 1;
        race.unsure = false;
        state.nodes[node] = match race.at == self.coordinators {
            false => Phase::Racing(race),
            true if race.won >= self.needed => Phase::Winner { against: race.against },
            true => Phase::Out,
        };
    }
}

/// A node's progress in the race.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Contest {
    against: u8,
    at: u8,
    won: u8,
    unsure: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Phase {
    Member,
    Racing(Contest),
    Winner { against: u8 },
    Out,
}

/// The global state: nodes and coordinators.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    nodes: [Phase; NODES],
    /// Per coordinator, a bit for each registered node.
    registered: [u8; 3],
    restarted: bool,
}

/// A state transition. Positional fields are node numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it")]
pub enum Action {
    Suspect { node: usize, against: u8 },
    Ask(usize),
    AskWithoutAnswer(usize),
    Look(usize),
    Skip(usize),
    Restart { coordinator: usize },
}

const fn bit(node: usize) -> u8 {
    1 << node
}

impl Model for Race {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let all = bit(NODES) - 1;
        vec![State { nodes: [Phase::Member; NODES], registered: [all; 3], restarted: false }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for (at, node) in state.nodes.iter().enumerate() {
            match node {
                Phase::Member if at < self.suspicious => {
                    let masks = (1..bit(NODES)).filter(|against| against & bit(at) == 0);
                    actions.extend(masks.map(|against| Action::Suspect { node: at, against }));
                }
                Phase::Racing(race) if race.unsure => actions.push(Action::Look(at)),
                Phase::Racing(_) => {
                    actions.extend([Action::Ask(at), Action::AskWithoutAnswer(at), Action::Skip(at)]);
                }
                Phase::Member | Phase::Winner { .. } | Phase::Out => {}
            }
        }
        if !state.restarted && !self.persist {
            actions.extend((0..self.coordinators.into()).map(|coordinator| Action::Restart { coordinator }));
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut next = last.clone();
        match action {
            Action::Suspect { node, against } => {
                next.nodes[node] = Phase::Racing(Contest { against, at: 0, won: 0, unsure: false });
            }
            Action::Ask(node) => self.ask(&mut next, node, true)?,
            Action::AskWithoutAnswer(node) => self.ask(&mut next, node, false)?,
            Action::Look(node) => self.look(&mut next, node)?,
            Action::Skip(node) => {
                let Phase::Racing(race) = next.nodes[node] else { return None };
                self.judged(&mut next, node, race, false);
            }
            Action::Restart { coordinator } => {
                next.registered[coordinator] = 0;
                next.restarted = true;
            }
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_SIDE, |_, state: &State| {
                let won = |node: usize| match state.nodes[node] {
                    Phase::Winner { against } => against,
                    Phase::Member | Phase::Racing(_) | Phase::Out => 0,
                };
                let mutual = |a: usize, b: usize| won(a) & bit(b) != 0 && won(b) & bit(a) != 0;
                !(0..NODES).any(|a| (0..a).any(|b| mutual(a, b)))
            }),
            Property::sometimes(CONTESTED, |_, state: &State| {
                let won = |node: &Phase| matches!(node, Phase::Winner { .. });
                state.nodes.iter().any(won) && state.nodes.contains(&Phase::Out)
            }),
            Property::sometimes(GIVES_UP, |_, state: &State| state.nodes.contains(&Phase::Out)),
        ]
    }
}
