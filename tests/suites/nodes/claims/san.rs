//! The simulated storage network: sessions that end and reconnect, message latency, a slow medium, and
//! administrator commands.

use std::collections::BTreeMap;

use bytes::Bytes;
use lunkeep_target::device::{Completion, TaskId};
use lunkeep_tests::simulation::{MS, Simulation};

use super::target::{Effect, OPERATOR, PER_PORT, ReadEpochs, SessionRequest, Target};

/// Network and target events.
#[derive(Debug)]
pub(super) enum SanEvent {
    /// A node checks its session, and logs in if it has none.
    CheckSession {
        node: usize,
    },
    Login {
        endpoint: usize,
    },
    LoggedIn {
        node: usize,
        session: u64,
    },
    Request {
        session: u64,
        tag: u64,
        ask: SessionRequest,
    },
    Answer {
        node: usize,
        session: u64,
        tag: u64,
        completion: Option<Completion>,
    },
    /// A command times out.
    Timeout {
        node: usize,
        tag: u64,
    },
    Media {
        boot: u32,
        task: TaskId,
    },
    Recorded {
        boot: u32,
        task: TaskId,
    },
    DrainLimit {
        boot: u32,
        task: TaskId,
    },
    TargetUp,
    /// The connection of a session is closed.
    Ended {
        node: usize,
        session: u64,
    },
}

/// Events delivered to a node. `W` is the purpose of a command.
pub(super) enum NodeEvent<W> {
    /// The node has a new session.
    Connected {
        node: usize,
    },
    /// The target ended the node's session.
    Ended {
        node: usize,
    },
    Answer {
        node: usize,
        what: W,
        completion: Option<Completion>,
    },
    /// A command timed out.
    TimedOut {
        node: usize,
        tag: u64,
    },
}

/// Events for the oracle.
pub(super) enum Observation {
    Wrote {
        block: u64,
        data: Bytes,
    },
    /// A read completed.
    Read(ReadEpochs),
}

/// Latency parameters.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    /// Maximum latency of the medium during a slow period.
    pub(super) slowest: u64,
    /// `(n, delay)`: outside slow periods, one in `n` operations is delayed by up to `delay`.
    pub(super) late: (u64, u64),
    /// How long a fence waits for in-flight I/O to drain.
    pub(super) drain: u64,
}

/// A node's connection state.
pub(super) struct Port<W> {
    pub(super) session: Option<u64>,
    /// The target port of the session, or of the next login.
    pub(super) path: usize,
    logging_in: bool,
    pub(super) cut_until: u64,
    /// Outstanding commands, by tag.
    pub(super) outstanding: BTreeMap<u64, W>,
}

pub(super) struct San<W> {
    pub(super) target: Target,
    pub(super) ports: Vec<Port<W>>,
    pub(super) slow_until: u64,
    pub(super) pace: Pace,
    /// Arrival time of the last message, per session and direction. It keeps messages in order.
    last: BTreeMap<(u64, bool), u64>,
    tags: u64,
    /// Commands that the administrator sends after the next login.
    admin_requests: Vec<SessionRequest>,
}

impl<W> San<W> {
    pub(super) fn new(target: Target, nodes: usize, pace: Pace) -> Self {
        let port = |_| Port {
            session: None,
            path: 0,
            logging_in: false,
            cut_until: 0,
            outstanding: BTreeMap::new(),
        };
        let ports = (0..nodes).map(port).collect();
        let last = BTreeMap::new();
        Self { target, ports, slow_until: 0, pace, last, tags: 0, admin_requests: Vec::new() }
    }

    /// Resets the connection state of a node that has just started.
    pub(super) fn start<E: From<SanEvent>>(&mut self, sim: &mut Simulation<E>, node: usize) {
        self.disconnect(node);
        self.ports[node].logging_in = false;
        sim.own(node, 0..20 * MS, SanEvent::CheckSession { node });
    }

    /// Drops a node's session. Returns its outstanding commands, or `None` if it had no session.
    pub(super) fn disconnect(&mut self, node: usize) -> Option<BTreeMap<u64, W>> {
        let port = &mut self.ports[node];
        port.session.take().map(|_| std::mem::take(&mut port.outstanding))
    }

    /// Sends a command and returns its tag, or `None` if the node has no session.
    pub(super) fn ask<E: From<SanEvent>>(
        &mut self,
        sim: &mut Simulation<E>,
        node: usize,
        what: W,
        ask: SessionRequest,
    ) -> Option<u64> {
        let session = self.ports[node].session?;
        let tag = self.send(sim, session, ask);
        self.ports[node].outstanding.insert(tag, what);
        Some(tag)
    }

    fn send<E: From<SanEvent>>(&mut self, sim: &mut Simulation<E>, session: u64, ask: SessionRequest) -> u64 {
        self.tags += 1;
        let (tag, after) = (self.tags, self.transit_time(sim, session, true));
        sim.at(after, SanEvent::Request { session, tag, ask });
        tag
    }

    /// Picks the transit time of a message.
    fn transit_time<E>(&mut self, sim: &mut Simulation<E>, session: u64, up: bool) -> u64 {
        let late = sim.random.one_in(100);
        let arrives = sim.now + 50 + sim.random.below(if late { 50 * MS } else { 200 });
        let last = self.last.entry((session, up)).or_default();
        *last = arrives.max(*last + 1);
        *last - sim.now
    }

    /// Delays a node's outgoing (`up`) or incoming messages until `until`.
    pub(super) fn stall(&mut self, node: usize, up: bool, until: u64) {
        if let Some(session) = self.ports[node].session {
            let last = self.last.entry((session, up)).or_default();
            *last = until.max(*last);
        }
    }

    /// Logs in as the administrator and sends `admin_requests`.
    pub(super) fn administer(&mut self, admin_requests: Vec<SessionRequest>) {
        if self.target.up {
            self.admin_requests = admin_requests;
            self.target.login(OPERATOR);
        }
    }

    /// Cuts the target's power for `time`.
    pub(super) fn crash<E: From<SanEvent>>(&mut self, sim: &mut Simulation<E>, time: u64) {
        if !self.target.up {
            return;
        }
        self.target.crash(|| sim.random.one_in(2));
        for (node, port) in self.ports.iter().enumerate() {
            if let Some(session) = port.session {
                sim.reach(node, 100..5 * MS, SanEvent::Ended { node, session });
            }
        }
        sim.at(time, SanEvent::TargetUp);
    }

    /// Ends all outages and slowdowns.
    pub(super) fn heal<E: From<SanEvent>>(&mut self, sim: &mut Simulation<E>) {
        self.slow_until = 0;
        self.ports.iter_mut().for_each(|port| port.cut_until = 0);
        if !self.target.up {
            sim.at(0, SanEvent::TargetUp);
        }
    }

    /// Processes an event, and returns the resulting notification for a node, if any.
    pub(super) fn handle<E: From<SanEvent>>(
        &mut self,
        sim: &mut Simulation<E>,
        event: SanEvent,
    ) -> Option<NodeEvent<W>> {
        match event {
            SanEvent::CheckSession { node } => {
                let port = &mut self.ports[node];
                // An unanswered login is eventually retried.
                let wants = port.session.is_none() && (!port.logging_in || sim.random.one_in(8));
                if wants && port.cut_until <= sim.now {
                    port.logging_in = true;
                    sim.at(100..MS, SanEvent::Login { endpoint: node + port.path * PER_PORT });
                }
                sim.own(node, 10 * MS..50 * MS, SanEvent::CheckSession { node });
            }
            SanEvent::Login { endpoint } if self.target.up => self.target.login(endpoint),
            SanEvent::LoggedIn { node, session } => {
                let port = &mut self.ports[node];
                // Ignore a login that a later one has superseded: its connection is closed.
                let is_current = self.target.has_session(node + port.path * PER_PORT, session);
                if port.logging_in && port.cut_until <= sim.now && is_current {
                    (port.logging_in, port.session) = (false, Some(session));
                    return Some(NodeEvent::Connected { node });
                }
            }
            SanEvent::Ended { node, session } => {
                return (self.ports[node].session == Some(session)).then_some(NodeEvent::Ended { node });
            }
            SanEvent::Request { session, tag, ask } if self.target.up => self.target.ask(session, tag, ask),
            SanEvent::Answer { node, session, tag, completion }
                if self.ports[node].session == Some(session) =>
            {
                let what = self.ports[node].outstanding.remove(&tag);
                return what.map(|what| NodeEvent::Answer { node, what, completion });
            }
            SanEvent::Timeout { node, tag } => {
                return self.ports[node]
                    .outstanding
                    .contains_key(&tag)
                    .then_some(NodeEvent::TimedOut { node, tag });
            }
            SanEvent::Media { boot, task } => self.target.media(boot, task),
            SanEvent::Recorded { boot, task } => self.target.recorded(boot, task),
            SanEvent::DrainLimit { boot, task } => self.target.drain_limit(boot, task),
            SanEvent::TargetUp if !self.target.up => self.target.start(),
            SanEvent::Login { .. }
            | SanEvent::Request { .. }
            | SanEvent::Answer { .. }
            | SanEvent::TargetUp => {}
        }
        None
    }

    /// Schedules the target's pending effects, and returns the events for the oracle.
    pub(super) fn apply_effects<E: From<SanEvent>>(&mut self, sim: &mut Simulation<E>) -> Vec<Observation> {
        let (mut seen, boot) = (Vec::new(), self.target.boot);
        for effect in self.target.effects() {
            match effect {
                Effect::MediaStarted { task } => {
                    let after = self.latency(sim);
                    sim.at(after, SanEvent::Media { boot, task });
                }
                Effect::Recording { task } => sim.at(20..2 * MS, SanEvent::Recorded { boot, task }),
                Effect::Fencing { task } => sim.at(self.pace.drain, SanEvent::DrainLimit { boot, task }),
                Effect::Answer { session, tag, completion, read } => {
                    seen.extend(read.map(Observation::Read));
                    if let Some(node) = self.ports.iter().position(|port| port.session == Some(session)) {
                        let after = self.transit_time(sim, session, false);
                        sim.reach(node, after, SanEvent::Answer { node, session, tag, completion });
                    }
                }
                Effect::LoggedIn { node: OPERATOR, session } => {
                    for ask in std::mem::take(&mut self.admin_requests) {
                        self.send(sim, session, ask);
                    }
                }
                Effect::LoggedIn { node, session } => {
                    let (node, after) = (node % PER_PORT, self.transit_time(sim, session, false));
                    sim.own(node, after, SanEvent::LoggedIn { node, session });
                }
                Effect::Ended { node: OPERATOR, .. } => {}
                Effect::Ended { node, session } => {
                    let (node, after) = (node % PER_PORT, self.transit_time(sim, session, false));
                    sim.reach(node, after, SanEvent::Ended { node, session });
                }
                Effect::Wrote { block, data } => seen.push(Observation::Wrote { block, data }),
            }
        }
        seen
    }

    fn latency<E>(&self, sim: &mut Simulation<E>) -> u64 {
        let (one_in, late) = self.pace.late;
        let more = if sim.now < self.slow_until && sim.random.one_in(3) {
            self.pace.slowest
        } else if sim.random.one_in(one_in) {
            late
        } else {
            500
        };
        50 + sim.random.below(more)
    }
}
