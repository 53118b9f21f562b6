//! The claim protocol: three nodes, one block, and a target with persistent reservations.
//!
//! * Each node has one session, whose commands reach the target in order. A disconnect loses commands in
//!   transit and all responses. Commands that the target has started keep running until the node's next login
//!   ends them.
//! * A write starts when the reservation admits it, and lands in a later step. Changes to reservations and to
//!   the claim record are atomic.
//! * Any node may attempt a takeover at any time, so false suspicions are covered. Fenced nodes keep
//!   resending their old writes.
//! * A response arrives immediately or never. This loses no generality: a late response is equivalent to a
//!   node that acts later, and both guarantees (a granted claim, an acknowledged write) are assumed from the
//!   earliest possible moment.
//!
//! Not modelled: several sessions per node, and anything beyond [`Bounds`].

use stateright::{Model, Property};

use crate::queue::Queue;

const NODES: usize = 3;
/// Once a claim is granted, no write from an older epoch reaches the medium.
pub const P1: &str = "P1";
/// The content is never older than an acknowledged write.
pub const P2: &str = "P2";
/// Epochs of claims that the target granted strictly increase.
pub const P3: &str = "P3";
/// No read of an older epoch accesses the medium after a claim was granted.
pub const P4: &str = "P4";
/// Reachability: a successor's write is acknowledged.
pub const SUCCESSOR_WROTE: &str = "a successor writes";
/// Reachability: the new owner's reservation rejects a fenced node.
pub const FENCED: &str = "a fenced node is refused";

/// The reservation type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Type 1: others may read.
    WriteExclusive,
    /// Type 3: others may neither read nor write.
    ExclusiveAccess,
    /// Type 5: registrants may write.
    RegistrantsOnly,
}

/// When the winner of a claim sends LOGICAL UNIT RESET.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reset {
    /// Every time it acquires the reservation.
    Always,
    /// Never.
    Never,
    /// Only after the winner has taken an unreserved LUN with RESERVE.
    AfterOwnReserve,
    /// Always, unless the node preempted a reservation key whose epoch matches the claim record.
    UnlessRecorded,
}

/// How a node handles an acquisition whose outcome is unknown after a disconnect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unknown {
    /// Check who holds the reservation, and continue the claim if this node does.
    Adopt,
    /// Unregister the key without finding out whether the command succeeded.
    Unregister,
}

/// How a planned move hands over the LUN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Move {
    /// No planned moves.
    Never,
    /// The owner drains, and the successor preempts.
    SuccessorPreempts,
    /// The owner drains its I/O and marks its reservation key as parked (free to take). The successor
    /// preempts that key.
    Park,
    /// The owner drains and releases, and the successor reserves.
    Release,
}

/// Limits of the state space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// Highest epoch.
    pub epochs: u8,
    /// Writes per claim.
    pub writes: u8,
    /// Total disconnects.
    pub cuts: u8,
    /// Total target restarts.
    pub restarts: u8,
    /// Total node restarts. A node loses its state, but may find its old reservation.
    pub crashes: u8,
}

/// A variant of the protocol and the target. [`Config::base`] is the one that is implemented.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "each is one safeguard, to be taken away alone")]
pub struct Config {
    /// Type of the reservation.
    pub kind: Kind,
    /// Start unreserved, with a former owner's write in flight. Otherwise node 0 starts as the owner.
    pub cold: bool,
    /// When the node that acquires the reservation sends LOGICAL UNIT RESET.
    pub reset: Reset,
    /// LOGICAL UNIT RESET also aborts the commands of the nexus that sent it.
    pub reset_covers_own: bool,
    /// Use PREEMPT AND ABORT instead of PREEMPT.
    pub abort: bool,
    /// Reservations survive a restart of the target.
    pub persist: bool,
    /// A login ends the commands of the node's previous session.
    pub login_ends_tasks: bool,
    /// The reservation check happens after a command has entered the task set, where an abort can find it.
    pub check_inside: bool,
    /// PREEMPT of an unregistered key fails with RESERVATION CONFLICT.
    pub unmatched_conflicts: bool,
    /// Reservation keys include the claim's epoch.
    pub epoch_keys: bool,
    /// A node registers again after a disconnect, without checking that it is still registered.
    pub blind_register: bool,
    /// How a node handles a claim attempt whose response was lost in a disconnect.
    pub unknown: Unknown,
    /// How the LUN is handed over in a planned move.
    pub moves: Move,
    /// The LUN has a claim record.
    pub record: bool,
    /// The winner verifies that it holds the reservation. PREEMPT also returns GOOD if the victim was not the
    /// holder.
    pub verify: bool,
    /// Keep searching after [`P3`] is violated, to find the consequences of a duplicate epoch.
    pub past_p3: bool,
    /// The target completes older commands before it completes RESERVE.
    pub reserve_drains: bool,
    /// Owners also read.
    pub reads: bool,
    /// Limits of the state space.
    pub bounds: Bounds,
}

impl Config {
    /// The implemented protocol, with reservation type `kind`.
    #[must_use]
    pub const fn base(kind: Kind, cold: bool, bounds: Bounds) -> Self {
        Self {
            kind,
            cold,
            reset: Reset::Always,
            reset_covers_own: true,
            abort: true,
            persist: true,
            login_ends_tasks: true,
            check_inside: true,
            unmatched_conflicts: true,
            epoch_keys: true,
            blind_register: false,
            unknown: Unknown::Adopt,
            moves: Move::Never,
            record: true,
            verify: true,
            past_p3: false,
            reserve_drains: false,
            reads: false,
            bounds,
        }
    }
}

/// A reservation key: epoch, node, and whether the claim is parked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Key {
    epoch: u8,
    node: u8,
    parked: bool,
}

/// The data of a write: its epoch and sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Tag {
    epoch: u8,
    number: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Request {
    Write(Tag),
    Read {
        epoch: u8,
    },
    Register(Key),
    Preempt {
        own: Key,
        victim: Key,
    },
    Reserve {
        own: Key,
    },
    Reset,
    Record,
    /// REGISTER that replaces this key with the parked key of the same epoch.
    Park(Key),
    Unregister,
    Release,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Access {
    Write(Tag),
    Read { epoch: u8 },
}

/// A command that has started but not yet reached the medium.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct Task {
    node: u8,
    access: Access,
    /// Whether the command's session still exists, so that the response can be delivered.
    answerable: bool,
    /// The write has passed the reservation check, but PREEMPT AND ABORT cannot find it yet.
    hidden: bool,
}

/// An attempt to claim the LUN.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Attempt {
    key: Key,
    epoch: u8,
    /// The holder's key, or `None` if the LUN was unreserved.
    victim: Option<Key>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Phase {
    Idle,
    Trying(Attempt),
    Owner(Attempt),
    /// A former owner that has received a reservation conflict.
    Lost(Attempt),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Outstanding {
    None,
    Sent(Tag),
    /// No response will arrive, so the write may be resent.
    Unanswered(Tag),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Node {
    connected: bool,
    phase: Phase,
    written: u8,
    write: Outstanding,
    reading: bool,
    channel: Queue<Request, 3>,
}

/// The global state: nodes and target.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    nodes: [Node; NODES],
    registered: [Option<Key>; NODES],
    holder: Option<u8>,
    record: u8,
    tasks: Queue<Task, 5>,
    content: Tag,
    cuts: u8,
    restarts: u8,
    crashes: u8,
    // History variables for the properties.
    acknowledged: Tag,
    returned: u8,
    granted: u8,
    repeated: bool,
    broken: Option<&'static str>,
}

/// A state transition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it, and the numbers are nodes or places among the tasks")]
pub enum Action {
    Challenge(usize),
    Write(usize),
    Read(usize),
    Resend(usize),
    Process(usize),
    Enter(usize),
    Land(usize),
    Cut(usize),
    Login(usize),
    Restart,
    Crash(usize),
    HandOver(usize),
}

fn as_u8(node: usize) -> u8 {
    u8::try_from(node).unwrap_or(u8::MAX)
}

impl Config {
    fn key(&self, node: usize, epoch: u8) -> Key {
        Key { epoch: if self.epoch_keys { epoch } else { 0 }, node: as_u8(node), parked: false }
    }

    fn admits(&self, state: &State, node: usize, access: Access) -> bool {
        let Some(holder) = state.holder else { return true };
        let own = usize::from(holder) == node;
        match (self.kind, access) {
            (Kind::WriteExclusive, Access::Write(_)) | (Kind::ExclusiveAccess, _) => own,
            (Kind::RegistrantsOnly, Access::Write(_)) => state.registered[node].is_some(),
            (Kind::WriteExclusive | Kind::RegistrantsOnly, Access::Read { .. }) => true,
        }
    }

    fn challenge(&self, state: &mut State, node: usize) -> Option<()> {
        let victim = state.holder.and_then(|holder| state.registered[usize::from(holder)]);
        let recorded = if self.record { state.record } else { 0 };
        let epoch = 1 + recorded.max(victim.map_or(0, |key| key.epoch));
        if epoch > self.bounds.epochs {
            return None;
        }
        let key = self.key(node, epoch);
        let this = &mut state.nodes[node];
        this.phase = Phase::Trying(Attempt { key, epoch, victim });
        this.write = Outstanding::None;
        this.reading = false;
        this.written = 0;
        this.channel.push(Request::Register(key)).then_some(())
    }

    /// Continues a claim attempt after the node has acquired the reservation, with a LUN reset if required.
    fn won(&self, state: &mut State, node: usize, attempt: Attempt) {
        let recorded = attempt.victim.is_some_and(|victim| victim.epoch == state.record);
        let reset = match self.reset {
            Reset::Always => true,
            Reset::Never => false,
            Reset::AfterOwnReserve => attempt.victim.is_none(),
            Reset::UnlessRecorded => !recorded,
        };
        if reset {
            let _ = state.nodes[node].channel.push(Request::Reset);
        } else {
            self.fenced(state, node, attempt);
        }
    }

    /// Continues an attempt once no I/O of an earlier owner can land.
    fn fenced(&self, state: &mut State, node: usize, attempt: Attempt) {
        if self.record {
            let _ = state.nodes[node].channel.push(Request::Record);
        } else {
            state.own(node, attempt);
        }
    }

    fn process(&self, state: &mut State, node: usize) -> Option<()> {
        let request = state.nodes[node].channel.take(0)?;
        let attempt = match state.nodes[node].phase {
            Phase::Trying(attempt) => Some(attempt),
            Phase::Idle | Phase::Owner(_) | Phase::Lost(_) => None,
        };
        match request {
            Request::Write(tag) => {
                if self.admits(state, node, Access::Write(tag)) {
                    return state.begin(node, Access::Write(tag), !self.check_inside);
                }
                state.refused(node, tag.epoch);
                let write = &mut state.nodes[node].write;
                if *write == Outstanding::Sent(tag) {
                    *write = Outstanding::Unanswered(tag);
                }
            }
            Request::Read { epoch } => {
                if self.admits(state, node, Access::Read { epoch }) {
                    return state.begin(node, Access::Read { epoch }, !self.check_inside);
                }
                state.refused(node, epoch);
                state.nodes[node].reading = false;
            }
            Request::Register(key) => {
                state.registered[node] = Some(key);
                let Some(attempt) = attempt.filter(|attempt| attempt.key == key) else { return Some(()) };
                // Skip PREEMPT if the node is taking over the reservation that it held before its restart.
                // REGISTER has already moved that reservation to the new key, unless another node preempted
                // it first.
                if attempt.victim.is_some_and(|victim| usize::from(victim.node) == node) {
                    let ours = state.holder == Some(as_u8(node));
                    self.decided(state, node, attempt, ours);
                } else {
                    let next = match attempt.victim {
                        Some(victim) => Request::Preempt { own: key, victim },
                        None => Request::Reserve { own: key },
                    };
                    let _ = state.nodes[node].channel.push(next);
                }
            }
            Request::Preempt { own, victim } => {
                let good = state.registered[node] == Some(own) && self.preempt(state, node, victim);
                self.decided(state, node, attempt?, good);
            }
            Request::Reserve { own } => {
                if self.reserve_drains && !state.tasks.is_empty() {
                    return None;
                }
                let free = state.holder.is_none_or(|holder| usize::from(holder) == node);
                let good = state.registered[node] == Some(own) && free;
                if good {
                    state.holder = Some(as_u8(node));
                }
                self.decided(state, node, attempt?, good);
            }
            Request::Reset => {
                let own = !self.reset_covers_own;
                state.abort(|task| !(own && usize::from(task.node) == node));
                self.fenced(state, node, attempt?);
            }
            Request::Record => {
                let attempt = attempt?;
                if self.admits(state, node, Access::Write(state.content)) {
                    state.record = attempt.epoch;
                    state.own(node, attempt);
                } else {
                    state.nodes[node].phase = Phase::Idle;
                }
            }
            Request::Park(own) => {
                if state.registered[node] == Some(own) {
                    state.registered[node] = Some(Key { parked: true, ..own });
                }
            }
            Request::Unregister => {
                state.registered[node] = None;
                state.release(node);
            }
            Request::Release => state.release(node),
        }
        Some(())
    }

    /// Executes PREEMPT or PREEMPT AND ABORT, and returns whether the status is GOOD.
    fn preempt(&self, state: &mut State, node: usize, victim: Key) -> bool {
        let hit: Vec<usize> = (0..NODES).filter(|&at| state.registered[at] == Some(victim)).collect();
        if hit.is_empty() {
            return !self.unmatched_conflicts;
        }
        if state.holder.is_some_and(|holder| hit.contains(&usize::from(holder))) {
            state.holder = Some(as_u8(node));
        }
        for &at in hit.iter().filter(|&&at| at != node) {
            state.registered[at] = None;
        }
        if self.abort {
            state.abort(|task| hit.contains(&usize::from(task.node)) && !task.hidden);
        }
        true
    }

    fn decided(&self, state: &mut State, node: usize, attempt: Attempt, good: bool) {
        let ours = state.holder == Some(as_u8(node));
        if good && (ours || !self.verify) {
            state.repeated |= attempt.epoch <= state.granted;
            state.granted = state.granted.max(attempt.epoch);
            self.won(state, node, attempt);
        } else {
            state.nodes[node].phase = Phase::Idle;
        }
    }

    fn login(&self, state: &mut State, node: usize) {
        state.nodes[node].connected = true;
        if self.login_ends_tasks {
            state.tasks.retain(|task| usize::from(task.node) != node);
        }
        match state.nodes[node].phase {
            Phase::Trying(attempt) => {
                let ours = state.holder == Some(as_u8(node)) && state.registered[node] == Some(attempt.key);
                match self.unknown {
                    Unknown::Adopt if ours => self.won(state, node, attempt),
                    Unknown::Adopt => state.nodes[node].phase = Phase::Idle,
                    Unknown::Unregister => {
                        state.nodes[node].phase = Phase::Idle;
                        let _ = state.nodes[node].channel.push(Request::Unregister);
                    }
                }
            }
            Phase::Owner(attempt) | Phase::Lost(attempt) if self.blind_register => {
                let _ = state.nodes[node].channel.push(Request::Register(attempt.key));
            }
            Phase::Idle | Phase::Owner(_) | Phase::Lost(_) => {}
        }
    }

    fn restart(&self, state: &mut State) {
        for node in 0..NODES {
            state.cut(node);
        }
        state.tasks = Queue::new();
        if !self.persist {
            state.registered = [None; NODES];
            state.holder = None;
        }
        state.restarts += 1;
    }
}

impl State {
    fn own(&mut self, node: usize, attempt: Attempt) {
        self.nodes[node].phase = Phase::Owner(attempt);
        self.returned = self.returned.max(attempt.epoch);
    }

    fn begin(&mut self, node: usize, access: Access, hidden: bool) -> Option<()> {
        let task = Task { node: as_u8(node), access, answerable: true, hidden };
        let begun = self.tasks.push(task);
        self.tasks.sort();
        begun.then_some(())
    }

    fn refused(&mut self, node: usize, epoch: u8) {
        if let Phase::Owner(attempt) = self.nodes[node].phase
            && attempt.epoch == epoch
        {
            self.nodes[node].phase = Phase::Lost(attempt);
        }
    }

    fn release(&mut self, node: usize) {
        if self.holder == Some(as_u8(node)) {
            self.holder = None;
        }
    }

    /// Aborts the matching tasks. Their nodes learn that no response will arrive.
    fn abort(&mut self, ends: impl Fn(&Task) -> bool) {
        let nodes = &mut self.nodes;
        self.tasks.retain(|task| {
            let ended = ends(&task);
            if ended && task.answerable {
                nodes[usize::from(task.node)].unanswered(task.access);
            }
            !ended
        });
    }

    fn cut(&mut self, node: usize) {
        let this = &mut self.nodes[node];
        this.connected = false;
        this.channel = Queue::new();
        this.reading = false;
        if let Outstanding::Sent(tag) = this.write {
            this.write = Outstanding::Unanswered(tag);
        }
        self.tasks.for_each(|task| task.answerable &= usize::from(task.node) != node);
        self.tasks.sort();
    }

    fn land(&mut self, at: usize) -> Option<()> {
        let task = self.tasks.take(at)?;
        let node = &mut self.nodes[usize::from(task.node)];
        match task.access {
            Access::Write(tag) => {
                self.content = tag;
                if task.answerable && node.write == Outstanding::Sent(tag) {
                    node.write = Outstanding::None;
                    self.acknowledged = self.acknowledged.max(tag);
                }
                if tag.epoch < self.returned {
                    self.broken = Some(P1);
                }
            }
            Access::Read { epoch } => {
                if task.answerable {
                    node.reading = false;
                }
                if epoch < self.returned {
                    self.broken = Some(P4);
                }
            }
        }
        Some(())
    }
}

impl Node {
    fn unanswered(&mut self, access: Access) {
        match access {
            Access::Write(tag) if self.write == Outstanding::Sent(tag) => {
                self.write = Outstanding::Unanswered(tag);
            }
            Access::Write(_) => {}
            Access::Read { .. } => self.reading = false,
        }
    }

    /// The epoch under which the node issues I/O, if it believes that it is the owner.
    const fn owns(&self) -> Option<u8> {
        match self.phase {
            Phase::Owner(attempt) => Some(attempt.epoch),
            Phase::Idle | Phase::Trying(_) | Phase::Lost(_) => None,
        }
    }
}

impl Model for Config {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let idle = Node {
            connected: true,
            phase: Phase::Idle,
            written: 0,
            write: Outstanding::None,
            reading: false,
            channel: Queue::new(),
        };
        let mut state = State {
            nodes: [idle; NODES],
            registered: [None; NODES],
            holder: None,
            record: 1,
            tasks: Queue::new(),
            content: Tag { epoch: 1, number: 0 },
            cuts: 0,
            restarts: 0,
            crashes: 0,
            acknowledged: Tag { epoch: 1, number: 0 },
            returned: 1,
            granted: 1,
            repeated: false,
            broken: None,
        };
        let first = Attempt { key: self.key(0, 1), epoch: 1, victim: None };
        if self.cold {
            let tag = Tag { epoch: 1, number: 1 };
            state.nodes[0].phase = Phase::Lost(first);
            state.nodes[0].written = 1;
            state.nodes[0].write = Outstanding::Sent(tag);
            let _ = state.begin(0, Access::Write(tag), false);
            if self.reads {
                state.nodes[0].reading = true;
                let _ = state.begin(0, Access::Read { epoch: 1 }, false);
            }
        } else {
            state.nodes[0].phase = Phase::Owner(first);
            state.registered[0] = Some(first.key);
            state.holder = Some(0);
        }
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        // Stop exploring after a violation.
        let over = state.broken.is_some() || state.content < state.acknowledged;
        if over || state.repeated && !self.past_p3 {
            return;
        }
        for (at, node) in state.nodes.iter().enumerate() {
            if !node.connected {
                actions.push(Action::Login(at));
                continue;
            }
            if !node.channel.is_empty() {
                actions.push(Action::Process(at));
            }
            if state.cuts < self.bounds.cuts {
                actions.push(Action::Cut(at));
            }
            let room = node.channel.has_room(1);
            if state.crashes < self.bounds.crashes && node.phase != Phase::Idle {
                actions.push(Action::Crash(at));
            }
            if room && matches!(node.phase, Phase::Idle | Phase::Lost(_)) {
                actions.push(Action::Challenge(at));
            }
            if room && matches!(node.write, Outstanding::Unanswered(_)) {
                actions.push(Action::Resend(at));
            }
            if node.owns().is_some() {
                let quiet = node.write == Outstanding::None;
                if room && quiet && node.written < self.bounds.writes {
                    actions.push(Action::Write(at));
                }
                if room && self.reads && !node.reading {
                    actions.push(Action::Read(at));
                }
                if self.moves != Move::Never && quiet && node.channel.is_empty() {
                    actions.push(Action::HandOver(at));
                }
            }
        }
        for (at, task) in state.tasks.iter().enumerate() {
            actions.push(if task.hidden { Action::Enter(at) } else { Action::Land(at) });
        }
        if state.restarts < self.bounds.restarts {
            actions.push(Action::Restart);
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut next = last.clone();
        match action {
            Action::Challenge(node) => self.challenge(&mut next, node)?,
            Action::Write(node) => {
                let this = &mut next.nodes[node];
                this.written += 1;
                let tag = Tag { epoch: this.owns()?, number: this.written };
                this.write = Outstanding::Sent(tag);
                let _ = this.channel.push(Request::Write(tag));
            }
            Action::Read(node) => {
                let this = &mut next.nodes[node];
                this.reading = true;
                let epoch = this.owns()?;
                let _ = this.channel.push(Request::Read { epoch });
            }
            Action::Resend(node) => {
                let this = &mut next.nodes[node];
                let Outstanding::Unanswered(tag) = this.write else { return None };
                this.write = Outstanding::Sent(tag);
                let _ = this.channel.push(Request::Write(tag));
            }
            Action::Process(node) => self.process(&mut next, node)?,
            Action::Enter(at) => {
                let mut task = next.tasks.take(at)?;
                task.hidden = false;
                let _ = next.tasks.push(task);
                next.tasks.sort();
            }
            Action::Land(at) => next.land(at)?,
            Action::Cut(node) => {
                next.cut(node);
                next.cuts += 1;
            }
            Action::Login(node) => self.login(&mut next, node),
            Action::Restart => self.restart(&mut next),
            Action::Crash(node) => {
                next.cut(node);
                let this = &mut next.nodes[node];
                (this.phase, this.written, this.write) = (Phase::Idle, 0, Outstanding::None);
                next.crashes += 1;
            }
            Action::HandOver(node) => {
                let this = &mut next.nodes[node];
                let Phase::Owner(attempt) = this.phase else { return None };
                this.phase = Phase::Idle;
                let _ = match self.moves {
                    Move::Release => this.channel.push(Request::Release),
                    Move::Park => this.channel.push(Request::Park(attempt.key)),
                    Move::Never | Move::SuccessorPreempts => true,
                };
            }
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(P1, |_, state: &State| state.broken != Some(P1)),
            Property::always(P2, |_, state: &State| state.content >= state.acknowledged),
            Property::always(P3, |_, state: &State| !state.repeated),
            Property::always(P4, |_, state: &State| state.broken != Some(P4)),
            Property::sometimes(SUCCESSOR_WROTE, |_, state: &State| state.acknowledged.epoch >= 2),
            Property::sometimes(FENCED, |config: &Self, state: &State| {
                let lost = state.nodes.iter().any(|node| matches!(node.phase, Phase::Lost(_)));
                let owned = state.nodes.iter().any(|node| node.owns().is_some());
                lost && owned && (config.cold || state.returned > 1)
            }),
        ]
    }
}
