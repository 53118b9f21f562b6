//! The machine: heartbeats in and out, links, and what its user sees. How views come about is in [`super::agreement`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use lunkeep_common::scsi::persistent::Key;

use super::config::{Config, ConfigError};
use super::coordinator::Verdict;
use super::event::{Event, PeerState, Why};
use super::identity::Check;
use super::peer::Peer;
use super::seal::Secret;
use super::view::{Incarnation, View};
use super::wire::{Ballot, Body, Datagram, Heartbeat, Members, Part, Standing};
use crate::cluster::keys::{Departure, NodeId};
use crate::limits::{EPOCHS_AHEAD, PEER_STATE_LEN_MAX, STATE_PART_LEN};

/// What a node must not forget. It is written to stable storage before anything that rests on it is said to others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Durable {
    /// The node's life.
    pub incarnation: u32,
    /// The highest round (the upper part of an epoch) that may have been used. Zero means unknown.
    pub rounds: u64,
}

/// A datagram to send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transmit {
    /// To whom.
    pub to: NodeId,
    /// Over which network, counted from zero.
    pub network: u8,
    /// What.
    pub datagram: Bytes,
}

/// Nodes that the coordinators are asked for, or told of. Only those with votes: the others decide nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The view's epoch. Zero makes a read-only survey, which wins each coordinator that is unused.
    pub epoch: u64,
    /// Its nodes.
    pub nodes: BTreeSet<NodeId>,
    /// They have agreed, and the coordinators are told; else they need them.
    pub agreed: bool,
    /// Epoch and nodes of the last view that the asking node had: not all coordinators may know it yet.
    pub last_view: Option<(u64, BTreeSet<NodeId>)>,
}

/// What a node knows of another one, for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// In which life it was heard; none when it never was.
    pub incarnation: Option<Incarnation>,
    /// Messages go back and forth.
    pub linked: bool,
    /// Its list of nodes, votes or coordinators is another one: it is no member until that is mended.
    pub differs: bool,
    /// It has said that it leaves.
    pub leaving: bool,
    /// How long ago it was heard over each network.
    pub heard: Vec<Option<Duration>>,
}

/// One node's part in the cluster. Times are on a clock of the caller's choice that never goes back; it should go on while the machine sleeps.
///
/// After each call that takes the time: `poll_store`, `poll_transmit`, `poll_race` and `poll_event` until they have nothing, and the next
/// [`Machine::handle_timeout`] no later than [`Machine::poll_timeout`] says.
#[derive(Debug)]
pub struct Machine {
    pub(super) config: Config,
    checksum: u32,
    pub(super) total_votes: u32,
    secret: Secret,
    pub(super) incarnation: Incarnation,
    /// When this incarnation began.
    pub(super) started: Duration,
    pub(super) checks: BTreeMap<NodeId, Check>,
    /// When to survey the coordinators, while the node does not know enough epochs to vote.
    pub(super) survey_at: Option<Duration>,
    /// The last datagram was a probe that should be answered.
    reply_due: bool,
    pub(super) now: Duration,
    pub(super) stamp: u64,
    pub(super) next_beat: Duration,
    /// Something was heard that may change what this node does.
    news: bool,
    /// What is on stable storage.
    pub(super) stored: Option<Durable>,
    /// What is to be there.
    to_store: Durable,
    /// It is being written. One record at a time: an older one that arrives last would be what is remembered.
    storing: bool,
    /// Since when a round is needed that is not there yet.
    forgetful: Option<Duration>,
    /// See [`Machine::vouch`].
    vouched: Option<Duration>,
    pub(super) peers: BTreeMap<NodeId, Peer>,
    pub(super) ballot: Ballot,
    pub(super) accepted_at: Duration,
    /// Until when who does not know of this life may count on the one before.
    pub(super) bound_until: Duration,
    /// The last stamp before the ballot was withdrawn.
    pub(super) withdrawn: Option<Duration>,
    /// The last view, also after it has lost its support.
    pub(super) last_view: Option<View>,
    /// Whom this node would have in the cluster instead, and since when.
    pub(super) wish: Option<(Members, Duration)>,
    pub(super) propose_at: Option<Duration>,
    /// The highest epoch that was seen anywhere.
    pub(super) highest: u64,
    pub(super) races: VecDeque<Proposal>,
    pub(super) racing: Option<u64>,
    pub(super) lost_race: Option<Duration>,
    /// When the coordinators are to be told of the view, while some do not know it.
    pub(super) record_at: Option<Duration>,
    /// The result of [`Machine::lease`], which is needed far more often than it changes.
    lease_until: Option<Duration>,
    announced: Option<u64>,
    lapsed_at: Option<Duration>,
    leaving: bool,
    pub(super) usurped: bool,
    state: (u32, Bytes),
    transmits: VecDeque<Transmit>,
    pub(super) events: VecDeque<Event>,
}

impl Machine {
    /// Starts a new incarnation. `before` is the last value that was stored, or `None` for a node that is new
    /// or has lost its storage.
    ///
    /// # Errors
    /// What is wrong with the configuration.
    pub fn new(
        config: Config,
        secret: Secret,
        before: Option<Durable>,
        now: Duration,
    ) -> Result<Self, ConfigError> {
        config.check()?;
        Ok(Self::start(config, secret, before.unwrap_or_default(), now))
    }

    fn start(config: Config, secret: Secret, before: Durable, now: Duration) -> Self {
        // Even a node without state may have had a predecessor.
        let bound_until = now + config.timing.release();
        let survey_at = (before.rounds == 0 && config.can_tie()).then_some(bound_until);
        let rounds = if survey_at.is_some() { 0 } else { before.rounds + EPOCHS_AHEAD };
        let incarnation = before.incarnation.saturating_add(1);
        // Of what was accepted in earlier lives no more is known than this: nothing up to there may be accepted again.
        let ballot = Ballot {
            epoch: epoch(before.rounds, NodeId::MAX),
            members: Members::new(),
            standing: Standing::Accepted,
        };
        let others = config.nodes.keys().filter(|&&node| node != config.node);
        Self {
            started: now,
            checks: others.clone().map(|&node| (node, Check::default())).collect(),
            survey_at,
            reply_due: false,
            peers: others.map(|&node| (node, Peer::default())).collect(),
            checksum: config.checksum(),
            total_votes: config.votes(),
            secret,
            incarnation: Incarnation(incarnation),
            now,
            stamp: 0,
            next_beat: now,
            news: false,
            stored: None,
            to_store: Durable { incarnation, rounds },
            storing: false,
            forgetful: None,
            vouched: None,
            highest: ballot.epoch,
            ballot,
            accepted_at: now,
            bound_until,
            withdrawn: None,
            last_view: None,
            wish: None,
            propose_at: None,
            races: VecDeque::new(),
            racing: None,
            lost_race: None,
            record_at: None,
            lease_until: None,
            announced: None,
            lapsed_at: None,
            leaving: false,
            usurped: false,
            state: (0, Bytes::new()),
            transmits: VecDeque::new(),
            events: VecDeque::new(),
            config,
        }
    }

    /// Restarts in place above the incarnation that a peer knows. The stored rounds are evidently stale too.
    pub(super) fn reincarnate(&mut self, known: Incarnation) {
        let rounds = if self.config.can_tie() { 0 } else { self.to_store.rounds };
        let before = Durable { incarnation: known.0, rounds };
        let next = Self::start(self.config.clone(), self.secret.clone(), before, self.now);
        let Self { storing, vouched, announced, leaving, state, events, highest, .. } =
            std::mem::replace(self, next);
        (self.storing, self.vouched, self.announced, self.leaving) = (storing, vouched, announced, leaving);
        (self.state, self.events, self.highest) = (state, events, highest.max(self.highest));
    }

    /// This node's incarnation. It rises while the machine runs if peers turn out to know a higher one.
    #[must_use]
    pub const fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// The configuration.
    #[must_use]
    pub const fn config(&self) -> &Config {
        &self.config
    }

    /// The view that this node may act on at this time; none when too few of its nodes support it, as far as this node can know. Others agree
    /// on a view without this node only when this one has lapsed, unless clocks run at different speeds.
    #[must_use]
    pub fn view(&self, now: Duration) -> Option<&View> {
        self.view_until().filter(|&until| now < until).and(self.last_view.as_ref())
    }

    /// Until when [`Machine::view`] gives the view that it gives now, if nothing else is heard.
    #[must_use]
    pub fn view_until(&self) -> Option<Duration> {
        if self.leaving || self.usurped { None } else { self.lease_until }
    }

    /// The proof that the owner of a key takes part no more; `None` while it does, or while that is not known.
    #[must_use]
    pub fn departure(&self, now: Duration, victim: Key) -> Option<Departure> {
        self.view(now)?.departure(self.config.cluster, victim)
    }

    /// What is known of each other node.
    #[must_use]
    pub fn peers(&self) -> BTreeMap<NodeId, PeerStatus> {
        let status = |peer: &Peer| PeerStatus {
            incarnation: peer.is_known().then_some(peer.incarnation),
            linked: peer.linked,
            differs: peer.differs,
            leaving: peer.report.as_ref().is_some_and(|report| report.leaving),
            heard: (0..self.config.networks)
                .map(|network| peer.networks.get(&network).map(|&at| self.now.saturating_sub(at)))
                .collect(),
        };
        self.peers.iter().map(|(&node, peer)| (node, status(peer))).collect()
    }

    /// Says something new of this node to all others. False when it is longer than [`PEER_STATE_LEN_MAX`]: nothing is said then.
    #[must_use]
    pub fn set_state(&mut self, now: Duration, payload: Bytes) -> bool {
        if payload.len() > PEER_STATE_LEN_MAX {
            return false;
        }
        self.state = (self.state.0 + 1, payload);
        self.now = now;
        self.peers.values_mut().for_each(|peer| peer.told = None);
        self.tell_state();
        true
    }

    /// The node leaves: the others go on without it at once. It has no view from now on, and goes on saying so until it ends.
    pub fn leave(&mut self, now: Duration) {
        self.now = now;
        self.leaving = true;
        self.next_beat = now;
        self.review();
    }

    /// No other node counts on this one any more, as far as is known.
    #[must_use]
    pub fn has_left(&self) -> bool {
        let counts = |peer: &Peer| {
            peer.report.as_ref().is_some_and(|report| report.ballot.members.contains_key(&self.config.node))
        };
        self.leaving && !self.peers.values().any(|peer| peer.linked && counts(peer))
    }

    /// What is to be written to stable storage now. There is nothing more until [`Machine::stored`] says that it is there.
    pub fn poll_store(&mut self) -> Option<Durable> {
        if self.storing || self.stored == Some(self.to_store) {
            return None;
        }
        self.storing = true;
        Some(self.to_store)
    }

    /// `durable` is on stable storage.
    pub fn stored(&mut self, now: Duration, durable: Durable) {
        self.now = now;
        if self.is_silent() {
            self.next_beat = now;
        }
        // The write may have begun before a reincarnation.
        let current = (durable.incarnation == self.incarnation.0).then_some(durable);
        (self.stored, self.storing, self.forgetful) = (current, false, None);
        self.review();
    }

    /// Keeps the stored rounds well ahead of `round`, so that agreement rarely waits for the disk.
    pub(super) const fn reserve_rounds(&mut self, round: u64) {
        if self.to_store.rounds < round + EPOCHS_AHEAD / 2 {
            self.to_store.rounds = round + EPOCHS_AHEAD;
        }
    }

    /// Whether the stored state covers `round`.
    pub(super) fn may_use(&mut self, round: u64) -> bool {
        self.reserve_rounds(round);
        let may = self.stored.is_some_and(|stored| round <= stored.rounds);
        if !may {
            self.forgetful.get_or_insert(self.now);
        }
        may
    }

    /// Until when what the node is there for works, as far as is known; `None`: for as long as this does. After that the node is silent, and the others
    /// go on without it.
    pub fn vouch(&mut self, until: Option<Duration>) {
        self.vouched = until;
    }

    /// Whether this node says nothing, since the others wait for those that they hear: it cannot remember what it would agree to, or is stuck.
    fn is_silent(&self) -> bool {
        let limit = self.config.timing.limit();
        self.stored.is_none()
            || self.forgetful.is_some_and(|since| since + limit <= self.now)
            || self.vouched.is_some_and(|until| until <= self.now)
    }

    /// A datagram came over a network. What no node of the cluster sent is ignored. What follows from it is left to [`Machine::handle_timeout`], which is
    /// due at once then: hand in all that has come before that. A node that looked at everything anew for each datagram would fall the further
    /// behind the more it was behind already.
    ///
    /// True when it looks like one of a node, and was not sealed with the secret of this cluster.
    pub fn handle_datagram(&mut self, now: Duration, network: u8, datagram: &[u8]) -> bool {
        (self.now, self.reply_due) = (now, false);
        let Some(Datagram { from, incarnation, stamp, configuration, body }) =
            Datagram::decode(datagram, &self.secret)
        else {
            return Datagram::is_foreign(datagram, &self.secret);
        };
        let (own, me) = (self.stamp, self.config.node);
        let differs = configuration != self.checksum;
        let Some(known) = self.peers.get(&from).filter(|_| network < self.config.networks) else {
            return false;
        };
        let passed = match &body {
            Body::Heartbeat(_) if incarnation < known.incarnation => return false,
            Body::Heartbeat(heartbeat) | Body::Probe(heartbeat) => {
                self.check_record(from, heartbeat.heard.get(&me).copied())
            }
            Body::Part(_) => false,
        };
        let Some(peer) = self.peers.get_mut(&from) else { return false };
        if matches!(body, Body::Probe(_)) {
            // Rate-limited, because anyone can replay a probe from any address.
            if passed && peer.replied.is_none_or(|at| now >= at + self.config.timing.interval / 2) {
                (peer.replied, self.reply_due) = (Some(now), true);
            }
            return false;
        }
        let (before, was_linked) = (peer.incarnation, peer.linked);
        if !peer.heard(incarnation, network, now) {
            return false;
        }
        if was_linked && before != incarnation {
            self.events.push_back(Event::Suspected(from));
        }
        peer.differs = differs;
        match body {
            Body::Probe(_) => {}
            Body::Part(part) => {
                if let Some(payload) = peer.part(part) {
                    self.events.push_back(Event::State(PeerState { node: from, incarnation, payload }));
                }
            }
            Body::Heartbeat(heartbeat) => {
                let of_me = heartbeat.heard.get(&me).copied();
                let confirmed = of_me.filter(|heard| passed && heard.incarnation == self.incarnation);
                self.highest = self.highest.max(heartbeat.ballot.epoch);
                let news = peer.report(stamp, confirmed.and_then(|heard| sent(own, heard.echo)), heartbeat);
                // Most heartbeats say nothing new, and are many in a large cluster.
                let lapsed = self.announced.is_none() || self.lapsed_at.is_some();
                let agreed = matches!(self.ballot.standing, Standing::Agreed(_));
                let waits = (lapsed && agreed) || self.withdrawn.is_some();
                self.news |= self.look_at_links() || news || waits;
            }
        }
        self.lease_until = self.lease();
        false
    }

    /// The response to the datagram just handled, to be sent to its source address. It lets a clone at an
    /// address that the cluster does not know find out that its original is running.
    pub(crate) fn poll_reply(&mut self) -> Option<Bytes> {
        let due = std::mem::take(&mut self.reply_due) && !self.is_silent();
        due.then(|| self.datagram(Body::Heartbeat(self.heartbeat())))
    }

    /// Time has passed.
    pub fn handle_timeout(&mut self, now: Duration) {
        self.now = now;
        self.review();
    }

    /// When [`Machine::handle_timeout`] must be called at the latest.
    #[must_use]
    pub fn poll_timeout(&self) -> Duration {
        let limit = self.config.timing.limit();
        if self.is_silent() {
            return self.now + limit;
        }
        if self.news {
            return self.now;
        }
        let silences = self.peers.values().filter(|peer| peer.linked).filter_map(|peer| peer.confirmed);
        let lapses = self.lapsed_at.map(|at| at + limit);
        let lease = self.announced.and(self.view_until()).filter(|&until| until > self.now);
        let others = [Some(self.next_beat), self.propose_at, self.record_at, lapses, lease];
        let others = others.into_iter().flatten();
        silences.map(|at| at + limit).chain(others).min().unwrap_or(self.next_beat)
    }

    /// The next datagram to send.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.transmits.pop_front()
    }

    /// What to ask the coordinators now; [`Machine::raced`] takes the answer. A newer question makes an older one void.
    pub fn poll_race(&mut self) -> Option<Proposal> {
        self.races.pop_front()
    }

    /// The next event.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// What the coordinators say to a [`Proposal`].
    pub fn raced(&mut self, now: Duration, verdict: Verdict) {
        self.now = now;
        self.judged(verdict);
        self.review();
    }

    /// Looks at everything anew.
    fn review(&mut self) {
        self.news = false;
        self.look_at_links();
        if self.is_silent() {
            return self.announce();
        }
        self.propose_at = None;
        if !self.leaving {
            self.agree();
        }
        self.announce();
        if self.now >= self.next_beat {
            self.beat();
            self.tell_state();
        }
    }

    /// True when one has come or gone.
    fn look_at_links(&mut self) -> bool {
        let limit = self.config.timing.limit();
        let mut changed = false;
        for (&node, peer) in &mut self.peers {
            let linked = !peer.differs && peer.confirmed.is_some_and(|at| at + limit > self.now);
            if linked != peer.linked {
                (peer.linked, changed) = (linked, true);
                self.events.push_back(match linked {
                    true => Event::Heard { node, incarnation: peer.incarnation },
                    false => Event::Suspected(node),
                });
            }
        }
        changed
    }

    /// Tells the user when the view is another one, or has none of the support that it needs.
    fn announce(&mut self) {
        self.lease_until = self.lease();
        let held = self.view(self.now).cloned();
        match (held, self.announced) {
            (Some(view), announced) => {
                self.lapsed_at = None;
                if announced != Some(view.epoch) {
                    self.announced = Some(view.epoch);
                    self.events.push_back(Event::View(view));
                }
            }
            (None, Some(epoch)) => {
                let since = *self.lapsed_at.get_or_insert(self.now);
                // Another view is on its way, as a rule.
                let changing = (self.ballot.epoch != epoch || self.ballot.standing == Standing::Withdrawn)
                    && !self.leaving
                    && !self.usurped;
                if !changing || self.now >= since + self.config.timing.limit() {
                    let why = if self.leaving {
                        Why::Leaving
                    } else if changing {
                        Why::Changing
                    } else {
                        Why::Lonely
                    };
                    (self.announced, self.lapsed_at) = (None, None);
                    self.events.push_back(Event::NoView(why));
                }
            }
            (None, None) => self.lapsed_at = None,
        }
    }

    fn stamp(&mut self) -> u64 {
        let now = u64::try_from(self.now.as_micros()).unwrap_or(u64::MAX);
        self.stamp = now.max(self.stamp + 1);
        self.stamp
    }

    fn datagram(&mut self, body: Body) -> Bytes {
        let datagram = Datagram {
            from: self.config.node,
            incarnation: self.incarnation,
            stamp: self.stamp(),
            configuration: self.checksum,
            body,
        };
        datagram.encode(&self.secret)
    }

    fn heartbeat(&self) -> Heartbeat {
        let heard = self.peers.iter().filter(|(_, peer)| peer.is_known());
        let heard = heard.map(|(&node, peer)| (node, peer.echo())).collect();
        Heartbeat { leaving: self.leaving, ballot: self.ballot.clone(), heard }
    }

    /// Sends each peer a heartbeat, or a probe until its check has passed.
    fn beat(&mut self) {
        self.next_beat = self.now + self.config.timing.interval;
        for (passed, body) in [(true, Body::Heartbeat as fn(_) -> _), (false, Body::Probe)] {
            let peers = self.checks.iter().filter(|(_, check)| check.has_passed() == passed);
            let peers: Vec<NodeId> = peers.map(|(&node, _)| node).collect();
            if !peers.is_empty() {
                self.send(&peers, body(self.heartbeat()));
            }
        }
    }

    /// Sends `body` to `peers` over every network.
    fn send(&mut self, peers: &[NodeId], body: Body) {
        let datagram = self.datagram(body);
        for &to in peers {
            for network in 0..self.config.networks {
                self.transmits.push_back(Transmit { to, network, datagram: datagram.clone() });
            }
        }
    }

    /// Sends this node's state to those that have not confirmed it, not more often than heartbeats.
    fn tell_state(&mut self) {
        let (number, me) = (self.state.0, self.config.node);
        let interval = self.config.timing.interval;
        if number == 0 || self.stored.is_none() {
            return;
        }
        let has = |peer: &Peer| {
            let heard = peer.report.as_ref().and_then(|report| report.heard.get(&me));
            heard.is_some_and(|heard| {
                heard.incarnation == self.incarnation && u32::from(heard.state) == number & 0xffff
            })
        };
        let due = |peer: &Peer| peer.told.is_none_or(|at| self.now >= at + interval);
        let behind = self.peers.iter().filter(|(_, peer)| peer.linked && !has(peer) && due(peer));
        let behind: Vec<NodeId> = behind.map(|(&node, _)| node).collect();
        if behind.is_empty() {
            return;
        }
        let payload = self.state.1.clone();
        let count = payload.len().div_ceil(STATE_PART_LEN).max(1);
        for index in 0..count {
            let (from, to) = (index * STATE_PART_LEN, payload.len().min((index + 1) * STATE_PART_LEN));
            let number = |n: usize| u8::try_from(n).unwrap_or(u8::MAX);
            let part = Part {
                state: self.state.0,
                index: number(index),
                count: number(count),
                data: payload.slice(from..to),
            };
            self.send(&behind, Body::Part(part));
        }
        for node in behind {
            if let Some(peer) = self.peers.get_mut(&node) {
                peer.told = Some(self.now);
            }
        }
    }
}

/// An epoch: a round, and the node that proposed the view in it. So no two nodes ever propose different views under one epoch.
pub(super) const fn epoch(round: u64, proposer: u16) -> u64 {
    round << 12 | proposer as u64
}

/// The round of an epoch: it grows from view to view.
#[must_use]
pub const fn round(epoch: u64) -> u64 {
    epoch >> 12
}

/// When that datagram was sent whose stamp ends in `echo`, if `last` is the newest stamp.
#[expect(clippy::cast_possible_truncation, reason = "stamps are compared by their low halves")]
fn sent(last: u64, echo: u32) -> Option<Duration> {
    let age = (last as u32).wrapping_sub(echo);
    last.checked_sub(u64::from(age)).map(Duration::from_micros)
}
