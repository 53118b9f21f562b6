//! Models the leases of an owner and two successors, in discrete time.
//!
//! A heartbeat is sent, executed and answered in separate steps, with any delay between them. A successor
//! decides, preempts and reads PRGENERATION in separate steps too. A node that takes no step is frozen or cut
//! off, and its supervisor suspends the program when the lease is zero. Clocks run at the same rate; the
//! product's margin of a tenth is left out.

use stateright::{Model, Property};

/// At most one node's program runs.
pub const ONE_PROGRAM: &str = "one program runs";

const NODES: usize = 3;
/// The length of a lease, in ticks.
const TIMEOUT: u8 = 2;
/// Changes of PRGENERATION are counted up to this, which is more than restarts can take back.
const CHANGES_MAX: i8 = 4;

/// The safeguards. [`Leases::BASE`] has them all.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "each is one safeguard, to be taken away alone")]
pub struct Leases {
    /// A successor waits after preempting a key that is not parked.
    pub waits: bool,
    /// Observed silence counts only if PRGENERATION shows no change but the successor's own.
    pub checks_generation: bool,
    /// Observed silence does not count after a restart of the target.
    pub distrusts_restarts: bool,
    /// A lease counts from the sending of a heartbeat, not from its answer.
    pub counts_from_sending: bool,
    /// Reading the reservation, which a standby cannot see, renews no lease.
    pub ignores_reads: bool,
    /// A node parks only when its predecessor's lease has ended.
    pub parks_late: bool,
}

impl Leases {
    /// The protocol as it is implemented.
    pub const BASE: Self = Self {
        waits: true,
        checks_generation: true,
        distrusts_restarts: true,
        counts_from_sending: true,
        ignores_reads: true,
        parks_late: true,
    };
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Standby,
    /// It has decided to preempt this node.
    Preempting(usize),
    /// It has won, and has not read PRGENERATION yet.
    Won,
    Granted,
    Started,
    Parked,
}

/// What a standby has seen since its last sample that differed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Silence {
    age: u8,
    /// The current PRGENERATION minus the sampled one.
    changes: i8,
    restarted: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Heartbeat {
    age: u8,
    executed: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Node {
    phase: Phase,
    /// The ticks left of its own lease.
    lease: u8,
    /// The ticks left of its predecessor's lease.
    wait: u8,
    silence: Option<Silence>,
    heartbeat: Option<Heartbeat>,
}

impl Node {
    fn runs(self) -> bool {
        self.phase == Phase::Started && self.lease > 0
    }

    fn tick(&mut self) {
        self.lease = self.lease.saturating_sub(1);
        self.wait = self.wait.saturating_sub(1);
        let ages = self.silence.iter_mut().map(|silence| &mut silence.age);
        for age in ages.chain(self.heartbeat.iter_mut().map(|heartbeat| &mut heartbeat.age)) {
            *age = TIMEOUT.min(*age + 1);
        }
    }
}

/// The LUN's holder and the nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    holder: usize,
    restarted: bool,
    nodes: [Node; NODES],
}

impl State {
    fn silences(&mut self) -> impl Iterator<Item = &mut Silence> {
        self.nodes.iter_mut().filter_map(|node| node.silence.as_mut())
    }

    fn change_generation(&mut self) {
        self.silences().for_each(|silence| silence.changes = CHANGES_MAX.min(silence.changes + 1));
    }
}

/// A state transition. The numbers are nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it")]
pub enum Action {
    Tick,
    /// The target restarts with an older PRGENERATION, because heartbeats are not stored.
    Restart,
    Send(usize),
    Execute(usize),
    ExecuteAsRead(usize),
    Receive(usize),
    Sample(usize),
    /// Decides to take over, after silence or by force.
    Decide(usize),
    Preempt(usize),
    ReadGeneration(usize),
    Start(usize),
    Park(usize),
}

impl Leases {
    fn step(self, state: &mut State, action: Action) -> Option<()> {
        let holder = state.holder;
        match action {
            Action::Tick => state.nodes.iter_mut().for_each(Node::tick),
            Action::Restart => {
                (!std::mem::replace(&mut state.restarted, true)).then_some(())?;
                for silence in state.silences() {
                    silence.changes -= 1;
                    silence.restarted = true;
                }
            }
            Action::Send(at) => {
                let node = &mut state.nodes[at];
                matches!(node.phase, Phase::Granted | Phase::Started).then_some(())?;
                node.heartbeat.get_or_insert(Heartbeat { age: 0, executed: false });
            }
            Action::Execute(at) | Action::ExecuteAsRead(at) => {
                let heartbeat = state.nodes[at].heartbeat.as_mut();
                heartbeat.filter(|heartbeat| at == holder && !heartbeat.executed)?.executed = true;
                if action == Action::Execute(at) {
                    state.change_generation();
                }
            }
            Action::Receive(at) => {
                let node = &mut state.nodes[at];
                let heartbeat = node.heartbeat.take_if(|heartbeat| heartbeat.executed)?;
                let age = if self.counts_from_sending { heartbeat.age } else { 0 };
                node.lease = node.lease.max(TIMEOUT - age);
            }
            Action::Sample(at) => {
                let node = Some(&mut state.nodes[at]).filter(|node| node.phase == Phase::Standby)?;
                node.silence = Some(Silence { age: 0, changes: 0, restarted: false });
            }
            Action::Decide(at) => {
                let node = Some(&mut state.nodes[at]).filter(|node| node.phase == Phase::Standby)?;
                node.phase = Phase::Preempting(holder);
                node.silence = node.silence.filter(|silence| silence.changes == 0);
            }
            Action::Preempt(at) => {
                let displaces = self.waits && state.nodes[holder].phase != Phase::Parked;
                let node =
                    Some(&mut state.nodes[at]).filter(|node| node.phase == Phase::Preempting(holder))?;
                node.phase = Phase::Won;
                node.wait = if displaces { TIMEOUT } else { 0 };
                state.holder = at;
                state.change_generation();
            }
            Action::ReadGeneration(at) => {
                let node = Some(&mut state.nodes[at]).filter(|node| node.phase == Phase::Won)?;
                node.phase = Phase::Granted;
                if let Some(silence) = node.silence.take()
                    && (silence.changes == 1 || !self.checks_generation)
                    && (!silence.restarted || !self.distrusts_restarts)
                {
                    node.wait = node.wait.min(TIMEOUT - silence.age);
                }
            }
            Action::Start(at) => {
                let node = &mut state.nodes[at];
                (node.phase == Phase::Granted && node.wait == 0 && node.lease > 0).then_some(())?;
                node.phase = Phase::Started;
            }
            Action::Park(at) => {
                let node = &mut state.nodes[at];
                let holds = at == holder && matches!(node.phase, Phase::Granted | Phase::Started);
                (holds && (node.wait == 0 || !self.parks_late)).then_some(())?;
                *node = Node { phase: Phase::Parked, ..Node::default() };
                state.change_generation();
            }
        }
        Some(())
    }
}

impl Model for Leases {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut state = State::default();
        state.nodes[0] = Node { phase: Phase::Started, lease: TIMEOUT, ..Node::default() };
        vec![state]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        use Action::{Decide, Execute, Park, Preempt, ReadGeneration, Receive, Sample, Send, Start};
        actions.extend([Action::Tick, Action::Restart]);
        for node in 0..NODES {
            let steps = [Send, Execute, Receive, Sample, Decide, Preempt, ReadGeneration, Start, Park];
            actions.extend(steps.map(|step| step(node)));
            actions.extend((!self.ignores_reads).then_some(Action::ExecuteAsRead(node)));
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut next = last.clone();
        self.step(&mut next, action).map(|()| next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_PROGRAM, |_, state: &State| {
                state.nodes.iter().filter(|node| node.runs()).count() <= 1
            }),
            Property::sometimes("the second successor runs", |_, state: &State| {
                state.nodes.iter().all(|node| node.phase == Phase::Started)
                    && state.nodes[state.holder].runs()
            }),
            Property::sometimes("a heartbeat slips in before the PREEMPT", |_, state: &State| {
                let slipped = |silence: Silence| silence.age == TIMEOUT && silence.changes > 1;
                let node = state.nodes[state.holder];
                state.nodes[0].runs() && node.phase == Phase::Won && node.silence.is_some_and(slipped)
            }),
        ]
    }
}
