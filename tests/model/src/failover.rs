//! Path failover of one claim: an owner, three target ports, one block, and a rival that may fence the owner
//! at any time.
//!
//! * The owner has one session at a time. It may abandon it at any moment and log in at any port.
//! * Commands of an abandoned session stay in the network and can still arrive, until the next login at that
//!   port.
//! * Reading the registrations is one step; the command that follows from it travels like any other.
//!
//! Not modelled: acquiring the claim (see [`crate::claim`]) and restarts of the owner, which the simulation
//! covers.

use stateright::{Model, Property};

use crate::queue::Queue;

const PORTS: usize = 3;
const WRITES: u8 = 2;

/// After the fence no write lands.
pub const FENCE_HOLDS: &str = "no write lands after the fence";
/// The content is never older than an acknowledged write.
pub const ORDER: &str = "no write overtakes a newer one";
/// Only a fence ends the claim.
pub const KEPT: &str = "the claim survives failover";
/// A fenced owner removes the registration that it made for the failover.
pub const WITHDRAWN: &str = "a fenced owner withdraws its registration";

/// A variant of the protocol. [`Failover::base`] is the one that is implemented.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "each is one safeguard, to be removed alone")]
pub struct Failover {
    /// Type 7, where every registration grants access; otherwise type 3.
    pub shared: bool,
    /// The owner accepts only a verified registration as proof that it still holds the claim. Its
    /// registration on a new path becomes verified once the target lists it together with an already verified
    /// one.
    pub verified_only: bool,
    /// Registrations on old paths stay verified (see `verified_only`) when the owner verifies its
    /// registration on a new path.
    pub keeps_verified: bool,
    /// The registrations are read again after REGISTER.
    pub rereads: bool,
    /// I/O on the new path waits until the old path's registration has been removed.
    pub evicts: bool,
    /// The owner removes its old registration with PREEMPT AND ABORT rather than PREEMPT.
    pub aborts: bool,
    /// A login ends the previous session at that port.
    pub reinstates: bool,
    /// A fenced owner unregisters.
    pub withdraws: bool,
    /// The maximum number of sessions that the owner abandons.
    pub cuts: u8,
}

impl Failover {
    /// The implemented protocol.
    #[must_use]
    pub const fn base(shared: bool, cuts: u8) -> Self {
        Self {
            shared,
            verified_only: true,
            keeps_verified: true,
            rereads: true,
            evicts: true,
            aborts: true,
            reinstates: true,
            withdraws: true,
            cuts,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Key {
    Live,
    Parked,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Request {
    Write(u8),
    Register,
    PreemptOwnKey,
    Unregister,
    Park,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Phase {
    Owned,
    Verifying,
    /// A reservation command is outstanding.
    Waiting,
    Parked,
    Lost,
}

/// Target, network and owner.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    keys: [Option<Key>; PORTS],
    /// The port through which the owner holds its type 3 reservation, or `None` if the rival is the holder.
    holder: Option<usize>,
    /// Commands in the network, and the session that sent each.
    network: [Queue<(u8, Request), 3>; PORTS],
    /// Writes on their way to the medium: port, session and number.
    tasks: Queue<(usize, u8, u8), 4>,
    content: u8,
    fenced: bool,
    landed_after_fence: bool,
    port: Option<usize>,
    /// The current session's number, which equals the number of disconnects so far.
    session: u8,
    phase: Phase,
    verified: [bool; PORTS],
    writing: bool,
    acknowledged: u8,
}

/// A state transition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the numbers are ports, or positions among the tasks")]
pub enum Action {
    Write,
    Park,
    Look,
    Cut,
    Login(usize),
    Arrive(usize),
    Land(usize),
    Fence,
}

impl State {
    fn is_live(&self, port: usize) -> bool {
        self.keys[port] == Some(Key::Live)
    }

    /// How the claim ended: `Parked` if any port has the owner's parked reservation key, and otherwise
    /// `Lost`.
    fn ended(&self) -> Phase {
        if self.keys.contains(&Some(Key::Parked)) { Phase::Parked } else { Phase::Lost }
    }

    fn send(&mut self, request: Request) -> Option<()> {
        if !matches!(request, Request::Write(_)) {
            self.phase = Phase::Waiting;
        }
        self.network[self.port?].push((self.session, request)).then_some(())
    }

    /// Removes the owner's active (not parked) reservation key from every port other than `except`.
    fn preempt(&mut self, except: Option<usize>, aborts: bool) {
        for port in (0..PORTS).filter(|&port| Some(port) != except) {
            if self.keys[port].take_if(|key| *key == Key::Live).is_some() && aborts {
                self.tasks.retain(|(of, ..)| of != port);
            }
        }
    }
}

impl Failover {
    fn admits(&self, state: &State, port: usize) -> bool {
        if self.shared { state.keys[port].is_some() } else { state.holder == Some(port) }
    }

    fn look(&self, state: &mut State) -> Option<()> {
        let here = state.port?;
        let counts = |port: usize| state.is_live(port) && (state.verified[port] || !self.verified_only);
        if !(0..PORTS).any(counts) {
            if state.is_live(here) && self.withdraws {
                return state.send(Request::Unregister);
            }
            state.phase = state.ended();
            return Some(());
        }
        if !state.is_live(here) {
            state.verified[here] = false;
            return state.send(Request::Register);
        }
        let elsewhere = (0..PORTS).any(|port| port != here && state.is_live(port));
        if !self.keeps_verified || !elsewhere {
            state.verified = [false; PORTS];
        }
        state.verified[here] = true;
        if elsewhere && self.evicts {
            return state.send(Request::PreemptOwnKey);
        }
        state.phase = if self.admits(state, here) { Phase::Owned } else { state.ended() };
        Some(())
    }

    fn arrive(&self, state: &mut State, port: usize) -> Option<()> {
        let (session, request) = state.network[port].take(0)?;
        let answered = session == state.session;
        match request {
            Request::Write(number) if self.admits(state, port) => {
                let begun = state.tasks.push((port, session, number));
                state.tasks.sort();
                return begun.then_some(());
            }
            Request::Write(_) => {
                if answered {
                    state.phase = Phase::Lost;
                }
                return Some(());
            }
            Request::Register => {
                state.keys[port].get_or_insert(Key::Live);
                state.verified[port] |= answered && !self.rereads;
            }
            _ if !state.is_live(port) => {}
            Request::PreemptOwnKey if self.shared => state.preempt(Some(port), self.aborts),
            Request::PreemptOwnKey if state.holder.is_some_and(|holder| state.is_live(holder)) => {
                state.holder = Some(port);
                state.preempt(Some(port), self.aborts);
            }
            Request::PreemptOwnKey => state.preempt(None, self.aborts),
            Request::Unregister => state.keys[port] = None,
            Request::Park => state.keys[port] = Some(Key::Parked),
        }
        if answered {
            state.phase =
                if request == Request::Park && !state.fenced { Phase::Parked } else { Phase::Verifying };
        }
        Some(())
    }
}

impl Model for Failover {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            keys: [Some(Key::Live), None, None],
            holder: Some(0),
            network: [Queue::new(); PORTS],
            tasks: Queue::new(),
            content: 0,
            fenced: false,
            landed_after_fence: false,
            port: Some(0),
            session: 0,
            phase: Phase::Owned,
            verified: [true, false, false],
            writing: false,
            acknowledged: 0,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend((0..PORTS).map(Action::Arrive));
        actions.extend(state.tasks.iter().enumerate().map(|(at, _)| Action::Land(at)));
        if !state.fenced && !state.keys.contains(&Some(Key::Parked)) {
            actions.push(Action::Fence);
        }
        match state.phase {
            Phase::Parked | Phase::Lost => return,
            _ if state.port.is_none() => return actions.extend((0..PORTS).map(Action::Login)),
            Phase::Owned if !state.writing => {
                actions.push(Action::Park);
                actions.extend((state.acknowledged < WRITES).then_some(Action::Write));
            }
            Phase::Verifying => actions.push(Action::Look),
            Phase::Owned | Phase::Waiting => {}
        }
        actions.extend((state.session < self.cuts).then_some(Action::Cut));
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Write => {
                state.writing = true;
                state.send(Request::Write(state.acknowledged + 1))?;
            }
            Action::Park => state.send(Request::Park)?,
            Action::Look => self.look(&mut state)?,
            Action::Cut => {
                (state.port, state.phase, state.writing) = (None, Phase::Verifying, false);
                state.session += 1;
            }
            Action::Login(port) => {
                state.port = Some(port);
                if self.reinstates {
                    state.network[port] = Queue::new();
                    state.tasks.retain(|(of, ..)| of != port);
                }
            }
            Action::Arrive(port) => self.arrive(&mut state, port)?,
            Action::Land(at) => {
                let (_, session, number) = state.tasks.take(at)?;
                state.content = number;
                state.landed_after_fence |= state.fenced;
                if session == state.session {
                    (state.writing, state.acknowledged) = (false, number);
                }
            }
            Action::Fence => {
                state.preempt(None, true);
                (state.holder, state.fenced) = (None, true);
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(FENCE_HOLDS, |_, state: &State| !state.landed_after_fence),
            Property::always(ORDER, |_, state: &State| state.content >= state.acknowledged),
            Property::always(KEPT, |_, state: &State| state.phase != Phase::Lost || state.fenced),
            Property::always(WITHDRAWN, |_, state: &State| {
                let registered = state.port.is_some_and(|port| state.is_live(port));
                !(state.phase == Phase::Lost && state.fenced && registered && !state.writing)
            }),
            Property::sometimes("a write is acknowledged on another port", |_, state: &State| {
                state.acknowledged == WRITES && state.phase == Phase::Owned && state.port == Some(2)
            }),
            Property::sometimes("the claim is parked on another port", |_, state: &State| {
                state.keys[1] == Some(Key::Parked)
            }),
        ]
    }
}
