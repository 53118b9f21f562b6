//! Models an owner that hands one or two disks to a successor, beside a standby, while the nodes crash and pause.
//!
//! The owner offers its state to the successor, as the source of a live migration does. A write after that makes
//! the successor's copy stale, and the owner then parks. Taking one disk is two steps, as in [`crate::several`]. A
//! node that has crashed comes back as a standby.
//!
//! Time is left out. A key counts as silent only if a node that should act on it has stopped.

use stateright::{Model, Property};

/// The successor writes only if no other claim has had one of the disks since the owner's.
pub const NOBODY_BETWEEN: &str = "no other owner comes before the successor's write";
/// The successor writes only if the owner has not written since it offered its state.
pub const NOT_STALE: &str = "the successor's state is the owner's last";
/// A standby takes no disk during a handover, unless the owner or the successor has crashed or paused.
pub const STANDBY_KEPT_OUT: &str = "no standby comes between two live nodes";

const OWNER: usize = 0;
const SUCCESSOR: usize = 1;
const NODES: usize = 3;
const DISKS_MAX: usize = 2;
/// The key with which the owner starts.
const OWNED: Key = Key { node: OWNER, kind: Kind::Exclusive, epoch: 0 };
const HANDED: Key = Key { node: SUCCESSOR, kind: Kind::Handed, ..OWNED };
const PARKED: Key = Key { kind: Kind::Parked, ..OWNED };

/// The safeguards and bounds.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "each safeguard is switched by itself")]
pub struct Handover {
    /// The successor takes only the key that its owner has left, and not any parked key.
    pub checks_owner: bool,
    /// An owner that parks removes the announcements first.
    pub dismisses: bool,
    /// The owner leaves a key that names the successor, and not a parked key.
    pub names_successor: bool,
    /// The successor confirms all disks before it writes.
    pub confirms: bool,
    /// The number of disks: 1 or 2.
    pub disks: usize,
    /// The number of crashes and pauses.
    pub faults: u8,
    /// The number of times that a disk is taken.
    pub takes: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Kind {
    Exclusive,
    Handed,
    Parked,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Key {
    node: usize,
    kind: Kind,
    epoch: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Disk {
    holder: Key,
    is_announced: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Role {
    Owning,
    /// The owner has offered its state, and has not written since.
    Offering,
    Handing,
    Parking,
    /// The successor has yet to read the owner's key.
    Arriving,
    /// It has announced itself on this many disks.
    Announcing(usize),
    Following,
    /// It has seen that all disks are handed over.
    Taking,
    Succeeded,
    #[default]
    Standby,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Node {
    role: Role,
    /// The epochs of the disks that the node believes it holds, and sends heartbeats for.
    taken: [Option<u8>; DISKS_MAX],
    /// The disk and the key that it has decided to preempt.
    verdict: Option<(usize, Key)>,
    /// The disks on which a parking owner has found no announcement.
    cleared: [bool; DISKS_MAX],
    is_paused: bool,
}

/// The disks and the nodes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[expect(clippy::struct_excessive_bools, reason = "they record independent facts about the past")]
pub struct State {
    disks: [Disk; DISKS_MAX],
    nodes: [Node; NODES],
    faults: u8,
    /// The owner or the successor has crashed or paused.
    was_disturbed: bool,
    has_handed: bool,
    is_stale: bool,
    standby_took: bool,
    /// The first property that was violated on the way here.
    violated: Option<&'static str>,
}

/// What a node does, or what happens to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it")]
pub enum Action {
    Offer,
    Write,
    HandOver,
    Park,
    Dismiss(usize),
    Leave(usize),
    Announce,
    Poll,
    Observe,
    Preempt,
    Resume,
    Pause,
    Crash,
}

const STEPS: [Action; 13] = {
    use Action::{Announce, Dismiss, HandOver, Leave, Observe, Offer, Park, Poll, Preempt, Resume, Write};
    [
        Offer,
        Write,
        HandOver,
        Park,
        Dismiss(0),
        Dismiss(1),
        Leave(0),
        Leave(1),
        Announce,
        Poll,
        Observe,
        Preempt,
        Resume,
    ]
};
const FAULTS: [Action; 2] = [Action::Pause, Action::Crash];

fn of_each_node(actions: &[Action]) -> impl Iterator<Item = (usize, Action)> {
    (0..NODES).flat_map(move |node| actions.iter().map(move |&action| (node, action)))
}

impl State {
    fn holds(&self, node: usize, disk: usize) -> bool {
        self.nodes[node].taken[disk]
            .is_some_and(|epoch| self.disks[disk].holder == Key { node, kind: Kind::Exclusive, epoch })
    }

    fn is_silent(&self, disk: usize) -> bool {
        let Key { node, kind, .. } = self.disks[disk].holder;
        let Node { role, is_paused, .. } = self.nodes[node];
        match kind {
            Kind::Exclusive => is_paused || !self.holds(node, disk),
            // The successor takes nothing until it has been handed every disk.
            Kind::Handed => {
                let is_left = |disk: &Disk| disk.holder != OWNED;
                let owner = self.nodes[OWNER];
                let is_coming =
                    self.disks.iter().all(is_left) || owner.role == Role::Handing && !owner.is_paused;
                is_paused || !matches!(role, Role::Following | Role::Taking) || !is_coming
            }
            Kind::Parked => true,
        }
    }

    /// Parks what the node holds, withdraws its announcements, and makes it a standby.
    fn give_back(&mut self, node: usize) {
        for disk in 0..DISKS_MAX {
            if self.holds(node, disk) {
                self.disks[disk].holder.kind = Kind::Parked;
            }
            self.disks[disk].is_announced &= node != SUCCESSOR;
        }
        self.nodes[node] = Node::default();
    }

    fn preempt(&mut self, node: usize) -> Option<()> {
        let (disk, seen) = self.nodes[node].verdict.take()?;
        if self.disks[disk].holder != seen {
            return Some(());
        }
        let epoch = seen.epoch + 1;
        self.disks[disk] = Disk { holder: Key { node, kind: Kind::Exclusive, epoch }, is_announced: false };
        self.nodes[node].taken[disk] = Some(epoch);
        if self.nodes[node].role == Role::Standby {
            self.standby_took = true;
            self.require(STANDBY_KEPT_OUT, self.was_disturbed || !self.has_handed);
        }
        Some(())
    }

    fn require(&mut self, property: &'static str, holds: bool) {
        self.violated = self.violated.or((!holds).then_some(property));
    }
}

impl Handover {
    /// The protocol as it is implemented.
    #[must_use]
    pub const fn base(disks: usize, faults: u8, takes: u8) -> Self {
        Self {
            checks_owner: true,
            dismisses: true,
            names_successor: true,
            confirms: true,
            disks,
            faults,
            takes,
        }
    }

    fn holds_all(&self, state: &State, node: usize) -> bool {
        (0..self.disks).all(|disk| state.holds(node, disk))
    }

    /// Whether the successor may take the disk.
    fn is_handed(&self, disk: Disk) -> bool {
        if self.checks_owner {
            disk.is_announced && [HANDED, PARKED].contains(&disk.holder)
        } else {
            disk.holder.kind != Kind::Exclusive
        }
    }

    fn step_of_owner(&self, state: &mut State, action: Action) -> Option<()> {
        let Node { role, cleared, .. } = state.nodes[OWNER];
        let is_announced = state.disks[..self.disks].iter().all(|disk| disk.is_announced);
        state.nodes[OWNER].role = match (role, action) {
            (Role::Owning, Action::Offer) if is_announced && !state.is_stale => Role::Offering,
            (Role::Offering, Action::Write) if (0..self.disks).any(|disk| state.holds(OWNER, disk)) => {
                state.is_stale = true;
                Role::Owning
            }
            (Role::Offering, Action::HandOver) => {
                state.has_handed = true;
                Role::Handing
            }
            (Role::Owning | Role::Offering, Action::Park) => Role::Parking,
            (Role::Owning | Role::Parking, Action::Dismiss(disk)) if state.holds(OWNER, disk) => {
                state.disks[disk].is_announced = false;
                state.nodes[OWNER].cleared[disk] = role == Role::Parking;
                role
            }
            (Role::Handing, Action::Leave(disk)) => {
                return Self::leave(state, disk, if self.names_successor { HANDED } else { PARKED });
            }
            (Role::Parking, Action::Leave(disk)) if cleared[disk] || !self.dismisses => {
                return Self::leave(state, disk, PARKED);
            }
            _ => return None,
        };
        Some(())
    }

    fn leave(state: &mut State, disk: usize, key: Key) -> Option<()> {
        if state.holds(OWNER, disk) {
            state.disks[disk].holder = key;
        }
        state.nodes[OWNER].taken[disk].take()?;
        if state.nodes[OWNER].taken == [None; DISKS_MAX] {
            state.nodes[OWNER] = Node::default();
        }
        Some(())
    }

    fn step_of_successor(&self, state: &mut State, action: Action) -> Option<()> {
        let Node { role, taken, verdict, .. } = state.nodes[SUCCESSOR];
        let disks = &state.disks[..self.disks];
        let next = (0..self.disks).find(|&disk| taken[disk].is_none());
        let is_passed_over = |&disk: &Disk| {
            self.checks_owner && !self.is_handed(disk) && !(disk.is_announced && disk.holder == OWNED)
        };
        state.nodes[SUCCESSOR].role = match (role, action, next) {
            (Role::Arriving, Action::Poll, _) if disks.iter().all(|disk| disk.holder == OWNED) => {
                Role::Announcing(0)
            }
            (Role::Announcing(disk), Action::Announce, _) => {
                state.disks[disk].is_announced = true;
                if disk + 1 == self.disks { Role::Following } else { Role::Announcing(disk + 1) }
            }
            (Role::Following, Action::Poll, _) if disks.iter().all(|&disk| self.is_handed(disk)) => {
                Role::Taking
            }
            (Role::Following, Action::Poll, _) if disks.iter().any(is_passed_over) => Role::Standby,
            (Role::Taking, Action::Observe, Some(disk)) if verdict.is_none() => {
                state.nodes[SUCCESSOR].verdict = Some((disk, disks[disk].holder));
                if self.is_handed(disks[disk]) { role } else { Role::Standby }
            }
            (Role::Taking, Action::Write, None) if self.confirms && !self.holds_all(state, SUCCESSOR) => {
                Role::Standby
            }
            (Role::Taking, Action::Write, None) => {
                state.require(NOBODY_BETWEEN, !state.standby_took);
                state.require(NOT_STALE, !state.is_stale);
                Role::Succeeded
            }
            _ => return None,
        };
        if state.nodes[SUCCESSOR].role == Role::Standby {
            state.give_back(SUCCESSOR);
        }
        Some(())
    }

    fn step_of_standby(&self, state: &mut State, node: usize, action: Action) -> Option<()> {
        let Node { taken, verdict: None, .. } = state.nodes[node] else { return None };
        match action {
            Action::Observe => {
                let disk = (0..self.disks).find(|&disk| taken[disk].is_none())?;
                state.nodes[node].verdict = Some((disk, state.disks[disk].holder));
                state.is_silent(disk).then_some(())
            }
            Action::Park => {
                state.give_back(node);
                taken[0].map(drop)
            }
            _ => None,
        }
    }
}

impl Model for Handover {
    type State = State;
    type Action = (usize, Action);

    fn init_states(&self) -> Vec<State> {
        let mut state = State {
            disks: [Disk { holder: PARKED, is_announced: false }; DISKS_MAX],
            nodes: [Role::Owning, Role::Arriving, Role::Standby].map(|role| Node { role, ..Node::default() }),
            faults: 0,
            was_disturbed: false,
            has_handed: false,
            is_stale: false,
            standby_took: false,
            violated: None,
        };
        for disk in 0..self.disks {
            state.disks[disk].holder = OWNED;
            state.nodes[OWNER].taken[disk] = Some(OWNED.epoch);
        }
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Self::Action>) {
        actions.extend(of_each_node(&STEPS));
        if state.faults < self.faults {
            actions.extend(of_each_node(&FAULTS));
        }
    }

    fn next_state(&self, last: &State, (n, action): (usize, Action)) -> Option<State> {
        let mut next = last.clone();
        let node = last.nodes[n];
        if FAULTS.contains(&action) {
            next.faults += 1;
            next.was_disturbed |= node.role != Role::Standby;
        }
        match action {
            Action::Crash => next.nodes[n] = Node::default(),
            Action::Resume if node.is_paused => next.nodes[n].is_paused = false,
            _ if node.is_paused => return None,
            Action::Pause => next.nodes[n].is_paused = true,
            Action::Preempt => next.preempt(n)?,
            _ if node.role == Role::Standby => self.step_of_standby(&mut next, n, action)?,
            _ if n == OWNER => self.step_of_owner(&mut next, action)?,
            _ => self.step_of_successor(&mut next, action)?,
        }
        Some(next)
    }

    fn within_boundary(&self, state: &State) -> bool {
        state.disks.iter().map(|disk| disk.holder.epoch).sum::<u8>() <= self.takes
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(NOBODY_BETWEEN, |_, state: &State| state.violated != Some(NOBODY_BETWEEN)),
            Property::always(NOT_STALE, |_, state: &State| state.violated != Some(NOT_STALE)),
            Property::always(STANDBY_KEPT_OUT, |_, state: &State| state.violated != Some(STANDBY_KEPT_OUT)),
            Property::sometimes("the successor writes after a handover", |_, state: &State| {
                state.has_handed && state.nodes[SUCCESSOR].role == Role::Succeeded
            }),
            Property::sometimes("a standby takes what a paused successor was handed", |_, state: &State| {
                let successor = state.nodes[SUCCESSOR];
                successor.role == Role::Taking
                    && successor.is_paused
                    && state.has_handed
                    && state.standby_took
            }),
            Property::sometimes("a standby replaces the successor", |_, state: &State| {
                state.nodes[SUCCESSOR].role == Role::Succeeded && state.standby_took
            }),
        ]
    }
}
