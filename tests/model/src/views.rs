//! Agreement on membership views: ballots, coordinators as tiebreakers, and node restarts.
//!
//! * Any node may propose any set of nodes at any time, so all partitions and false suspicions are covered. A
//!   node that accepts a ballot stops supporting older ones.
//! * A node relies on the support that it has heard of, and keeps its view while that support is sufficient.
//!   Before a node excludes a peer, it waits until the peer no longer relies on it. That wait is one step
//!   here.
//! * A node proposes an epoch above all that it has heard of. Ballots are therefore proposed in epoch order,
//!   since one with a lower epoch could equally have been proposed earlier.
//! * A coordinator's COMPARE AND WRITE is atomic with the preceding read, however late it arrives.
//!
//! Not modelled: which nodes are proposed, and when. The implementation derives that from connectivity.

use stateright::{Model, Property};

/// Maximum number of nodes.
const NODES: usize = 4;
/// Maximum number of ballots.
const BALLOTS: usize = 5;
const COORDINATORS: usize = 3;

/// Two different views never have the same epoch.
pub const ONE_EPOCH: &str = "one epoch, one view";
/// At any moment, all nodes that have a view have the same one.
pub const ONE_VIEW: &str = "one view at a time";
/// Nodes that survive from a membership view can win the coordinator tiebreak if they hold exactly half of
/// all votes.
pub const GOES_ON: &str = "who has a view can go on";
/// Reachability: one half of the nodes forms a view, and later the other half does.
pub const HALVES: &str = "one half after the other";
/// Reachability: a restarted node is in a view.
pub const BACK: &str = "a node is back";

/// A variant of the agreement. [`Agreement::base`] is the one that is implemented.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "each is one safeguard, to be taken away alone")]
pub struct Agreement {
    /// The votes of each node. The length is the number of nodes.
    pub votes: &'static [u8],
    /// Number of coordinators: zero, one or three.
    pub coordinators: u8,
    /// Number of coordinators needed to win a tie.
    pub needed: u8,
    /// Total ballots.
    pub ballots: usize,
    /// Total node restarts.
    pub restarts: u8,
    /// A restarted node remembers the highest epoch that it may have accepted.
    pub remembers: bool,
    /// Before a node excludes a peer, it waits until the peer no longer relies on its support.
    pub waits: bool,
    /// The `waits` safeguard also applies to a node that has just restarted.
    pub waits_after_start: bool,
    /// Coordinator records are updated with COMPARE AND WRITE.
    pub compares: bool,
    /// A set of nodes wins a coordinator's vote only if it includes a node listed in the coordinator's
    /// record.
    pub in_common: bool,
    /// Coordinator records list only nodes that have votes.
    pub only_voters: bool,
    /// For the `in_common` check, use the proposer's last membership view in place of the coordinator's
    /// record, if that view is newer than the record and shares a node with it.
    pub last_view_counts: bool,
}

impl Agreement {
    /// The implemented protocol.
    #[must_use]
    pub const fn base(votes: &'static [u8], coordinators: u8, ballots: usize, restarts: u8) -> Self {
        Self {
            votes,
            coordinators,
            needed: coordinators / 2 + 1,
            ballots,
            restarts,
            remembers: true,
            waits: true,
            waits_after_start: true,
            compares: true,
            in_common: true,
            only_voters: true,
            last_view_counts: true,
        }
    }

    fn votes(&self, nodes: u8) -> u8 {
        self.votes
            .iter()
            .enumerate()
            .filter(|(node, _)| nodes & bit(*node) != 0)
            .map(|(_, votes)| votes)
            .sum()
    }

    fn all(&self) -> u8 {
        self.votes(u8::MAX)
    }

    const fn everybody(&self) -> u8 {
        bit(self.votes.len()) - 1
    }

    /// The subset of `nodes` that a coordinator record lists.
    fn recorded(&self, nodes: u8) -> u8 {
        let voters = self.votes.iter().enumerate().filter(|(_, votes)| **votes > 0 || !self.only_voters);
        voters.map(|(node, _)| bit(node)).sum::<u8>() & nodes
    }

    /// Whether `nodes` have a majority, or exactly half of the votes with coordinators to break the tie.
    fn may_decide(&self, nodes: u8) -> bool {
        let half = 2 * self.votes(nodes) == self.all();
        2 * self.votes(nodes) > self.all() || (half && self.coordinators > 0)
    }

    /// Whether a coordinator that stores `record` gives its vote to `nodes` at `epoch`. `view` is the last
    /// membership view of those nodes.
    fn gives(&self, state: &State, record: Option<u8>, epoch: u8, nodes: u8, view: Option<u8>) -> bool {
        let Some(record) = record.map(|record| state.ballot(record)) else { return true };
        let of = |ballot: Ballot| self.recorded(ballot.nodes);
        let later = view
            .map(|view| state.ballot(view))
            .filter(|view| self.last_view_counts && view.epoch > record.epoch && of(*view) & of(record) != 0);
        let holders = of(later.unwrap_or(record));
        record.epoch < epoch && (!self.in_common || holders & self.recorded(nodes) != 0)
    }

    /// The index of the ballot that established the node's current membership view. `None` if the node has no
    /// view, or too few votes still support it.
    fn view(&self, state: &State, node: usize) -> Option<u8> {
        let this = state.nodes[node];
        let ballot = this.ballot.filter(|_| this.agreed)?;
        let support = 2 * self.votes(this.counts | bit(node));
        let half = 2 * self.votes(state.ballot(ballot).nodes) == self.all();
        (support > self.all() || (half && support == self.all())).then_some(ballot)
    }

    /// Before `node` accepts a ballot with the members `nodes`, makes the excluded peers stop counting its
    /// vote.
    fn leave(&self, state: &mut State, node: usize, nodes: u8) {
        let (left_out, waits) = match state.nodes[node].ballot {
            Some(before) => (state.ballot(before).nodes & !nodes, self.waits),
            None => (!nodes, self.waits_after_start),
        };
        if waits {
            let others = state.nodes.iter_mut().enumerate().filter(|(other, _)| left_out & bit(*other) != 0);
            others.for_each(|(_, other)| other.counts &= !bit(node));
        }
    }

    fn propose(&self, state: &mut State, node: usize, nodes: u8, epoch: u8) -> Option<()> {
        let place = Some(state.proposed().count()).filter(|at| *at < self.ballots)?;
        let named = (0..self.votes.len()).filter(|other| nodes & bit(*other) != 0);
        let lives = named.map(|other| state.nodes[other].life << (2 * other)).sum();
        let ballot =
            Ballot { epoch, nodes, lives, proposer: node, agreed: false, asked: false, won: 0, view: None };
        state.ballots[place] = ballot;
        self.accept(state, node, u8::try_from(place).ok()?)
    }

    fn accept(&self, state: &mut State, node: usize, at: u8) -> Option<()> {
        let ballot = state.ballot(at);
        let named = ballot.nodes & bit(node) != 0 && ballot.lives >> (2 * node) & 3 == state.nodes[node].life;
        if !named || ballot.epoch <= state.nodes[node].newest {
            return None;
        }
        self.leave(state, node, ballot.nodes);
        let this = &mut state.nodes[node];
        (this.ballot, this.newest, this.agreed) = (Some(at), ballot.epoch, false);
        (this.seen, this.counts) = (0, 0);
        Some(())
    }

    /// Delivers a heartbeat: `node` learns which ballot `from` supports.
    fn hear(&self, state: &mut State, node: usize, from: usize) {
        let that = state.nodes[from];
        let this = &mut state.nodes[node];
        if that.ballot.is_some() && that.ballot == this.ballot {
            this.counts |= bit(from);
            if that.agreed {
                state.install(node);
            } else if !this.agreed {
                this.seen |= bit(from);
            }
        } else {
            this.seen &= !bit(from);
            this.counts &= !bit(from);
        }
        self.conclude(state, node);
    }

    /// Once all members have accepted the ballot, installs it as a view, or starts the coordinator tiebreak.
    fn conclude(&self, state: &mut State, node: usize) {
        let this = state.nodes[node];
        let Some(at) = this.ballot.filter(|_| !this.agreed) else { return };
        let ballot = state.ballot(at);
        if (this.seen | bit(node)) & ballot.nodes != ballot.nodes {
            return;
        }
        if 2 * self.votes(ballot.nodes) > self.all() {
            state.install(node);
        } else if ballot.proposer == node && !ballot.asked {
            state.change(at, |ballot| (ballot.asked, ballot.view) = (true, this.view));
        }
    }

    /// Whether the ballot with index `at` may overwrite the membership record on `coordinator`. A ballot does
    /// so to win a tiebreak, or to store an agreed view.
    fn takes(&self, state: &State, at: u8, coordinator: usize) -> bool {
        let ballot = state.ballot(at);
        let view = if ballot.agreed { Some(at) } else { ballot.view };
        let record = state.records[coordinator];
        record != Some(at) && self.gives(state, record, ballot.epoch, ballot.nodes, view)
    }
}

/// A proposed set of nodes with its epoch and progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Ballot {
    epoch: u8,
    nodes: u8,
    /// Each member's restart count, in two bits per node.
    lives: u8,
    proposer: usize,
    /// Whether the ballot is, or was, a view.
    agreed: bool,
    /// The coordinator tiebreak has started.
    asked: bool,
    /// Bitmap of the coordinators that this ballot has won.
    won: u8,
    /// The proposer's last view before this ballot.
    view: Option<u8>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Node {
    life: u8,
    /// The ballot that this node supports.
    ballot: Option<u8>,
    agreed: bool,
    /// The highest epoch that this node may have accepted.
    newest: u8,
    /// Bitmap of the nodes seen to support the same ballot.
    seen: u8,
    /// Bitmap of the nodes that this node currently counts as supporters of its ballot.
    counts: u8,
    /// The ballot of this node's last membership view.
    view: Option<u8>,
}

/// The global state: nodes, ballots and coordinators.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    nodes: [Node; NODES],
    /// Entries with epoch 0 are unused.
    ballots: [Ballot; BALLOTS],
    /// The ballot in each coordinator's record.
    records: [Option<u8>; COORDINATORS],
    /// A delayed plain write (not COMPARE AND WRITE) of a coordinator's record, as (ballot, coordinator).
    late: Option<(u8, usize)>,
}

impl State {
    fn ballot(&self, at: u8) -> Ballot {
        self.ballots[usize::from(at)]
    }

    fn change(&mut self, at: u8, change: impl FnOnce(&mut Ballot)) {
        change(&mut self.ballots[usize::from(at)]);
    }

    /// Installs the node's ballot as its view. Clears the progress fields, so that equivalent states merge.
    fn install(&mut self, node: usize) {
        let this = &mut self.nodes[node];
        (this.agreed, this.view, this.seen) = (true, this.ballot, 0);
        if let Some(at) = this.ballot {
            self.change(at, |ballot| {
                (ballot.agreed, ballot.asked, ballot.won, ballot.view) = (true, false, 0, None);
            });
        }
    }

    /// The ballots proposed so far.
    fn proposed(&self) -> impl Iterator<Item = &Ballot> + Clone {
        self.ballots.iter().filter(|ballot| ballot.epoch > 0)
    }

    fn write(&mut self, at: u8, coordinator: usize) {
        self.records[coordinator] = Some(at);
        self.change(at, |ballot| ballot.won |= if ballot.agreed { 0 } else { bit(coordinator) });
    }
}

/// A state transition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it")]
pub enum Action {
    Propose { node: usize, nodes: u8, epoch: u8 },
    Accept { node: usize, ballot: u8 },
    Hear { node: usize, from: usize },
    Ask { ballot: u8, coordinator: usize },
    Look { ballot: u8, coordinator: usize },
    WriteLate,
    Win { node: usize },
    StartAgain { node: usize },
}

const fn bit(node: usize) -> u8 {
    1 << node
}

impl Model for Agreement {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            nodes: [Node::default(); NODES],
            ballots: [Ballot::default(); BALLOTS],
            records: [None; COORDINATORS],
            late: None,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let count = self.votes.len();
        let ballots = state.proposed();
        let highest = ballots.clone().map(|ballot| ballot.epoch).max().unwrap_or(0);
        for (node, this) in state.nodes.iter().enumerate().take(count) {
            // The low two bits of an epoch are the proposer's number.
            let before = if self.remembers { highest } else { this.newest };
            let epoch = (before / 4 + 1) * 4 + u8::try_from(node).unwrap_or(0);
            let sets =
                (1..=self.everybody()).filter(|nodes| nodes & bit(node) != 0 && self.may_decide(*nodes));
            actions.extend(sets.map(|nodes| Action::Propose { node, nodes, epoch }));
            let others = (0..count).filter(|from| *from != node);
            actions.extend(others.map(|from| Action::Hear { node, from }));
            if state.nodes.iter().map(|node| node.life).sum::<u8>() < self.restarts {
                actions.push(Action::StartAgain { node });
            }
            actions.push(Action::Win { node });
        }
        for (ballot, of) in (0..).zip(ballots) {
            actions.extend((0..count).map(|node| Action::Accept { node, ballot }));
            if of.asked || of.agreed {
                let coordinators = 0..usize::from(self.coordinators);
                actions.extend(coordinators.clone().map(|coordinator| Action::Ask { ballot, coordinator }));
                if !self.compares && state.late.is_none() {
                    actions.extend(coordinators.map(|coordinator| Action::Look { ballot, coordinator }));
                }
            }
        }
        if state.late.is_some() {
            actions.push(Action::WriteLate);
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut next = last.clone();
        match action {
            Action::Propose { node, nodes, epoch } => self.propose(&mut next, node, nodes, epoch)?,
            Action::Accept { node, ballot } => self.accept(&mut next, node, ballot)?,
            Action::Hear { node, from } => self.hear(&mut next, node, from),
            Action::Ask { ballot, coordinator } if self.takes(last, ballot, coordinator) => {
                next.write(ballot, coordinator);
            }
            Action::Look { ballot, coordinator } if self.takes(last, ballot, coordinator) => {
                next.late = Some((ballot, coordinator));
            }
            Action::Ask { .. } | Action::Look { .. } => return None,
            Action::WriteLate => {
                let (ballot, coordinator) = next.late.take()?;
                next.write(ballot, coordinator);
            }
            Action::Win { node } => {
                let this = next.nodes[node];
                let at = this.ballot.filter(|_| !this.agreed)?;
                let ballot = next.ballot(at);
                if ballot.proposer != node || !ballot.asked || ballot.won.count_ones() < self.needed.into() {
                    return None;
                }
                next.install(node);
            }
            Action::StartAgain { node } => {
                let Node { life, newest, .. } = next.nodes[node];
                let newest = if self.remembers { newest } else { 0 };
                next.nodes[node] = Node { life: life + 1, newest, ..Node::default() };
            }
        }
        (next != *last).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_EPOCH, |_, state: &State| {
                let views = || state.proposed().filter(|ballot| ballot.agreed);
                let same = |a: &Ballot, b: &Ballot| (a.nodes, a.lives) == (b.nodes, b.lives);
                views().all(|a| views().all(|b| a.epoch != b.epoch || same(a, b)))
            }),
            Property::always(ONE_VIEW, |model: &Self, state: &State| {
                let mut views = (0..model.votes.len()).filter_map(|node| model.view(state, node));
                views.next().is_none_or(|first| views.all(|view| view == first))
            }),
            Property::always(GOES_ON, |model: &Self, state: &State| {
                (0..model.votes.len()).all(|node| {
                    let Some(view) = model.view(state, node) else { return true };
                    let of = state.ballot(view).nodes;
                    let half = |nodes: &u8| {
                        nodes & !of == 0 && nodes & bit(node) != 0 && 2 * model.votes(*nodes) == model.all()
                    };
                    let records = state.records.iter().take(model.coordinators.into());
                    (1..=of).filter(half).all(|nodes| {
                        let given =
                            |record: &&Option<u8>| model.gives(state, **record, u8::MAX, nodes, Some(view));
                        model.coordinators == 0
                            || records.clone().filter(given).count() >= model.needed.into()
                    })
                })
            }),
            Property::sometimes(HALVES, |model: &Self, state: &State| {
                let views = || state.proposed().filter(|ballot| ballot.agreed);
                model.coordinators == 0
                    || model.ballots < 3
                    || views().any(|a| views().any(|b| a.nodes & b.nodes == 0))
            }),
            Property::sometimes(BACK, |model: &Self, state: &State| {
                let back = |node: usize| state.nodes[node].life > 0 && model.view(state, node).is_some();
                model.restarts == 0 || (0..model.votes.len()).any(back)
            }),
        ]
    }
}
