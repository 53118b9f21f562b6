//! Models three nodes that claim two disks as one, while they crash, pause and hand over.
//!
//! Taking one disk is two steps: observing a key that may be preempted, and preempting that key.
//! [`crate::claim`] checks their internals. Node 1 lists the disks in the opposite order.

use stateright::{Model, Property};

/// A node that holds both disks, and has not paused since it began to take them, is never fenced.
pub const HEALTHY_OWNER_KEPT: &str = "a healthy owner is not fenced";
/// While no node is paused, one serves or can take a step.
pub const NO_DEADLOCK: &str = "no deadlock";
/// Each node that starts to serve has a higher epoch than the one before it.
pub const EPOCHS_INCREASE: &str = "epochs increase";

const NODES: usize = 3;
const DISKS: usize = 2;
/// The disks have had different numbers of claims.
const FIRST_EPOCHS: [u8; DISKS] = [0, 2];

/// The order in which a node takes the disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// By their designators, which is the same on all nodes.
    Common,
    /// As the node lists them.
    Listed,
    /// Whichever is available, like two standbys that are awaited together.
    Any,
}

/// When a node that has taken one disk fences the holder of the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fence {
    /// When the holder's heartbeats have stopped, as a standby does.
    Silent,
    /// When it has read the holder's key and then confirmed its own disk, as a forced claim does.
    Confirmed,
    /// At once.
    Always,
}

/// The safeguards and bounds.
#[derive(Clone, Copy, Debug)]
pub struct Several {
    /// See [`Order`].
    pub order: Order,
    /// See [`Fence`].
    pub fence: Fence,
    /// A node confirms both disks before it serves.
    pub confirms: bool,
    /// The claim's epoch is the highest of its disks, and not that of the first in the node's list.
    pub highest_epoch: bool,
    /// The number of crashes, pauses and handovers.
    pub faults: u8,
    /// The number of times that a disk is taken.
    pub takes: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Disk {
    /// The node whose key holds the reservation. `None` if the disk is free or parked.
    holder: Option<usize>,
    epoch: u8,
}

/// A key that a node has decided to preempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Verdict {
    disk: usize,
    seen: Disk,
    needs_confirmation: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Node {
    /// The epochs of the disks that the node believes it holds, and sends heartbeats for.
    taken: [Option<u8>; DISKS],
    verdict: Option<Verdict>,
    serves: bool,
    is_paused: bool,
    was_paused: bool,
}

/// The disks and the nodes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    disks: [Disk; DISKS],
    nodes: [Node; NODES],
    faults: u8,
    last_epoch: u8,
    epoch_reused: bool,
    healthy_owner_fenced: bool,
}

/// What a node does, or what happens to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it")]
pub enum Action {
    Observe(usize),
    Confirm,
    Preempt,
    Serve,
    NoticeLoss,
    Resume,
    Pause,
    Restart,
    Park,
}

const STEPS: [Action; 7] = {
    use Action::{Confirm, NoticeLoss, Observe, Preempt, Resume, Serve};
    [Observe(0), Observe(1), Confirm, Preempt, Serve, NoticeLoss, Resume]
};
const FAULTS: [Action; 3] = [Action::Pause, Action::Restart, Action::Park];

fn of_each_node(actions: &[Action]) -> impl Iterator<Item = (usize, Action)> {
    (0..NODES).flat_map(move |node| actions.iter().map(move |&action| (node, action)))
}

const fn list(node: usize) -> [usize; DISKS] {
    if node == 1 { [1, 0] } else { [0, 1] }
}

impl State {
    fn holds(&self, node: usize, disk: usize) -> bool {
        self.nodes[node].taken[disk]
            .is_some_and(|epoch| self.disks[disk] == Disk { holder: Some(node), epoch })
    }

    fn holds_all(&self, node: usize) -> bool {
        (0..DISKS).all(|disk| self.holds(node, disk))
    }

    fn has_lost_one(&self, node: usize) -> bool {
        (0..DISKS).any(|disk| self.nodes[node].taken[disk].is_some() && !self.holds(node, disk))
    }

    fn has_heartbeats(&self, disk: usize) -> bool {
        self.disks[disk].holder.is_some_and(|node| self.holds(node, disk) && !self.nodes[node].is_paused)
    }

    fn park(&mut self, node: usize) {
        for disk in 0..DISKS {
            if self.holds(node, disk) {
                self.disks[disk].holder = None;
            }
        }
        self.nodes[node] = Node::default();
    }

    fn preempt(&mut self, node: usize) -> Option<()> {
        let verdict = self.nodes[node].verdict.take().filter(|verdict| !verdict.needs_confirmation)?;
        let Verdict { disk, seen, .. } = verdict;
        if self.disks[disk] == seen {
            let is_healthy = |victim| self.holds_all(victim) && !self.nodes[victim].was_paused;
            self.healthy_owner_fenced |= seen.holder.is_some_and(is_healthy);
            self.disks[disk] = Disk { holder: Some(node), epoch: seen.epoch + 1 };
            self.nodes[node].taken[disk] = Some(seen.epoch + 1);
        }
        Some(())
    }
}

impl Several {
    /// The protocol of standbys, as it is implemented.
    #[must_use]
    pub const fn base(faults: u8, takes: u8) -> Self {
        Self {
            order: Order::Common,
            fence: Fence::Silent,
            confirms: true,
            highest_epoch: true,
            faults,
            takes,
        }
    }

    fn observe(&self, state: &mut State, node: usize, disk: usize) -> Option<()> {
        let Node { taken, verdict, .. } = state.nodes[node];
        let order = match self.order {
            Order::Common => [0, 1],
            Order::Listed => list(node),
            Order::Any => [disk, disk],
        };
        let is_next = order.into_iter().find(|&disk| taken[disk].is_none()) == Some(disk);
        let forces = state.has_heartbeats(disk);
        let may_force = self.fence != Fence::Silent && taken.iter().any(Option::is_some);
        let needs_confirmation = forces && self.fence == Fence::Confirmed;
        state.nodes[node].verdict = Some(Verdict { disk, seen: state.disks[disk], needs_confirmation });
        (verdict.is_none() && is_next && (may_force || !forces)).then_some(())
    }

    fn serve(&self, state: &mut State, node: usize) -> Option<()> {
        let Node { taken: [Some(first), Some(second)], serves: false, .. } = state.nodes[node] else {
            return None;
        };
        let epoch = if self.highest_epoch { first.max(second) } else { [first, second][list(node)[0]] };
        state.epoch_reused |= epoch <= state.last_epoch;
        state.last_epoch = epoch;
        state.nodes[node].serves = true;
        (state.holds_all(node) || !self.confirms).then_some(())
    }

    fn is_deadlocked(&self, state: &State) -> bool {
        state.nodes.iter().all(|node| !node.is_paused && !node.serves)
            && of_each_node(&STEPS).all(|step| self.next_state(state, step).is_none())
    }
}

impl Model for Several {
    type State = State;
    type Action = (usize, Action);

    fn init_states(&self) -> Vec<State> {
        vec![State {
            disks: FIRST_EPOCHS.map(|epoch| Disk { holder: None, epoch }),
            nodes: [Node::default(); NODES],
            faults: 0,
            last_epoch: 0,
            epoch_reused: false,
            healthy_owner_fenced: false,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Self::Action>) {
        actions.extend(of_each_node(&STEPS));
        if state.faults < self.faults {
            actions.extend(of_each_node(&FAULTS));
        }
    }

    fn next_state(&self, last: &State, (n, action): (usize, Action)) -> Option<State> {
        let (mut next, node) = (last.clone(), last.nodes[n]);
        next.faults += u8::from(FAULTS.contains(&action));
        match action {
            Action::Restart => next.nodes[n] = Node::default(),
            Action::Resume if node.is_paused => next.nodes[n].is_paused = false,
            _ if node.is_paused => return None,
            Action::Pause => {
                next.nodes[n].is_paused = true;
                next.nodes[n].was_paused |= node.taken.iter().any(Option::is_some);
            }
            Action::Park if node.serves => next.park(n),
            Action::Observe(disk) => self.observe(&mut next, n, disk)?,
            Action::Confirm if !last.has_lost_one(n) => {
                let verdict = node.verdict.filter(|verdict| verdict.needs_confirmation)?;
                next.nodes[n].verdict = Some(Verdict { needs_confirmation: false, ..verdict });
            }
            Action::Preempt => next.preempt(n)?,
            Action::Serve => self.serve(&mut next, n)?,
            // A node that has served only logs out, so that its successor waits for its lease.
            Action::NoticeLoss if last.has_lost_one(n) && node.serves => next.nodes[n] = Node::default(),
            Action::NoticeLoss if last.has_lost_one(n) => next.park(n),
            _ => return None,
        }
        Some(next)
    }

    fn within_boundary(&self, state: &State) -> bool {
        state.disks.iter().zip(FIRST_EPOCHS).map(|(disk, first)| disk.epoch - first).sum::<u8>() <= self.takes
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(HEALTHY_OWNER_KEPT, |_, state: &State| !state.healthy_owner_fenced),
            Property::always(NO_DEADLOCK, |model: &Self, state| !model.is_deadlocked(state)),
            Property::always(EPOCHS_INCREASE, |_, state: &State| !state.epoch_reused),
            Property::sometimes("a node wakes in the middle of a takeover", |_, state: &State| {
                let is_awake = |node: &Node| node.was_paused && !node.is_paused && !node.serves;
                state.nodes.iter().any(is_awake)
                    && (0..NODES).any(|n| state.nodes[n].serves && state.holds_all(n))
            }),
        ]
    }
}
