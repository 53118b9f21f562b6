//! The state machine's interface, heartbeats and link tracking. [`super::agreement`] forms the views.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use lunkeep_common::scsi::persistent::Key;

use super::config::{Config, ConfigError};
use super::coordinator::Verdict;
use super::event::{Event, NoViewReason, PeerState};
use super::identity::Check;
use super::mac::Secret;
use super::peer::Peer;
use super::rivals::Outsider;
use super::view::{Incarnation, View};
use super::wire::{Ballot, BallotStatus, Body, Datagram, Fragment, Heartbeat, Members, Tenure};
use crate::cluster::keys::{EvictionProof, NodeId};
use crate::limits::{EPOCHS_AHEAD, PEER_STATE_LEN_MAX, STATE_PART_LEN};

/// The state that survives a restart. It is stored before any message that depends on it is sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Durable {
    /// The node's latest incarnation.
    pub incarnation: u32,
    /// An upper bound on the agreement round numbers that this node has used, or zero if unknown. The round
    /// number forms the high bits of an epoch.
    pub rounds: u64,
}

/// A datagram to send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transmit {
    /// The destination.
    pub to: NodeId,
    /// The network's index.
    pub network: u8,
    /// The payload.
    pub datagram: Bytes,
}

/// A proposed membership view, to be written to the coordinator (tie-breaker) LUNs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The proposed view's epoch. Zero requests a survey, which allocates epochs on coordinator LUNs that
    /// have not recorded a view yet.
    pub epoch: u64,
    /// The voting members.
    pub nodes: BTreeSet<NodeId>,
    /// Whether the view already has quorum. If so, it is only stored on the coordinator LUNs. Otherwise the
    /// writes to those LUNs break the tie between two halves of the cluster.
    pub agreed: bool,
    /// The epoch and voting members of the proposer's last membership view, which may not have been written
    /// to all coordinator LUNs.
    pub last_view: Option<(u64, BTreeSet<NodeId>)>,
}

/// A peer's link status, for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// The peer's incarnation, or `None` before its first heartbeat.
    pub incarnation: Option<Incarnation>,
    /// Heartbeats pass in both directions.
    pub linked: bool,
    /// The peer's configuration (nodes, votes, coordinators or timers) differs from ours, so it cannot be a
    /// member.
    pub differs: bool,
    /// Whether the peer has announced that it is leaving.
    pub leaving: bool,
    /// The time since the peer's last datagram on each network.
    pub heard: Vec<Option<Duration>>,
}

/// The membership state machine of one node.
///
/// Times come from a monotonic clock of the caller's choice, which should keep running during suspension.
/// After each call that takes a time, drain `poll_store`, `poll_transmit`, `poll_race` and `poll_event`, and
/// call [`Machine::handle_timeout`] again by [`Machine::poll_timeout`].
#[derive(Debug)]
pub struct Machine {
    pub(super) config: Config,
    pub(super) checksum: u32,
    pub(super) total_votes: u32,
    secret: Secret,
    pub(super) incarnation: Incarnation,
    /// When this incarnation began.
    pub(super) started: Duration,
    pub(super) checks: BTreeMap<NodeId, Check>,
    /// When to check next whether the coordinator LUNs are still unused. `Some` while this node may not vote,
    /// because it does not know the highest membership epoch yet.
    pub(super) survey_at: Option<Duration>,
    /// The kind of reply that the last datagram needs.
    reply_due: Option<fn(Heartbeat) -> Body>,
    pub(super) now: Duration,
    pub(super) stamp: u64,
    pub(super) next_heartbeat: Duration,
    /// A received datagram has made a call to `evaluate` necessary.
    pub(super) dirty: bool,
    /// The content of the state file, once this incarnation has written it.
    pub(super) stored: Option<Durable>,
    /// The desired content of the state file.
    to_store: Durable,
    /// Whether a write of the state file is in progress. Writes must not overlap, or an older record could
    /// overwrite a newer one.
    storing: bool,
    /// When view agreement became blocked on a write of the state file.
    store_needed_since: Option<Duration>,
    /// See [`Machine::vouch`].
    keepalive_until: Option<Duration>,
    pub(super) peers: BTreeMap<NodeId, Peer>,
    pub(super) outsiders: BTreeMap<NodeId, Outsider>,
    pub(super) tenure: Tenure,
    pub(super) tenure_since: Duration,
    pub(super) ballot: Ballot,
    pub(super) accepted_at: Duration,
    /// When any vote that this node cast before its restart expires. Until then, peers that are unaware of
    /// the restart may still count that vote.
    pub(super) predecessor_lease: Duration,
    /// If this node has withdrawn its vote for `ballot`, the timestamp of the last datagram sent before the
    /// withdrawal.
    pub(super) withdrawn: Option<Duration>,
    /// The latest agreed membership view, even if it has expired.
    pub(super) last_view: Option<View>,
    /// The members that this node wants to propose, and since when.
    pub(super) desired: Option<(Members, Duration)>,
    pub(super) propose_at: Option<Duration>,
    /// The highest membership epoch seen from any peer or coordinator LUN.
    pub(super) highest: u64,
    pub(super) races: VecDeque<Proposal>,
    pub(super) racing: Option<u64>,
    pub(super) lost_race: Option<Duration>,
    /// When to write the current membership view to the coordinator LUNs that do not store it yet.
    pub(super) record_at: Option<Duration>,
    /// The epoch of a view that must be proposed again, because the coordinators hold a higher epoch.
    pub(super) outdated: Option<u64>,
    /// The cached result of [`Machine::lease`], which is read far more often than it changes.
    lease_until: Option<Duration>,
    announced: Option<u64>,
    lapsed_at: Option<Duration>,
    pub(super) leaving: bool,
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
    /// Fails if the configuration is invalid.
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
        // Peers may still rely on a vote that this node cast before it restarted. Assume so even if this
        // looks like the first start, because the state file may have been lost.
        let predecessor_lease = now + config.timing.release();
        let survey_at = (before.rounds == 0 && config.can_tie()).then_some(predecessor_lease);
        let rounds = if survey_at.is_some() { 0 } else { before.rounds + EPOCHS_AHEAD };
        let incarnation = before.incarnation.saturating_add(1);
        // Start from the highest epoch that the state file's `rounds` limit allows, because this node may
        // have voted in any epoch up to that before it restarted.
        let ballot = Ballot {
            epoch: epoch(before.rounds, NodeId::MAX),
            members: Members::new(),
            status: BallotStatus::Accepted,
        };
        let others = config.nodes.keys().filter(|&&node| node != config.node);
        Self {
            started: now,
            checks: others.clone().map(|&node| (node, Check::default())).collect(),
            survey_at,
            reply_due: None,
            peers: others.map(|&node| (node, Peer::default())).collect(),
            outsiders: BTreeMap::new(),
            tenure: Tenure::None,
            tenure_since: now,
            checksum: config.checksum(),
            total_votes: config.votes(),
            secret,
            incarnation: Incarnation(incarnation),
            now,
            stamp: 0,
            next_heartbeat: now,
            dirty: false,
            stored: None,
            to_store: Durable { incarnation, rounds },
            storing: false,
            store_needed_since: None,
            keepalive_until: None,
            highest: ballot.epoch,
            ballot,
            accepted_at: now,
            predecessor_lease,
            withdrawn: None,
            last_view: None,
            desired: None,
            propose_at: None,
            races: VecDeque::new(),
            racing: None,
            lost_race: None,
            record_at: None,
            outdated: None,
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

    /// Restarts the state machine with an incarnation number above `known`. A peer has already seen this node
    /// use `known`, so the state file is out of date, including its limit on agreement round numbers.
    pub(super) fn reincarnate(&mut self, known: Incarnation) {
        let rounds = if self.config.can_tie() { 0 } else { self.to_store.rounds };
        let before = Durable { incarnation: known.0, rounds };
        let next = Self::start(self.config.clone(), self.secret.clone(), before, self.now);
        let Self { storing, keepalive_until, announced, leaving, state, events, highest, .. } =
            std::mem::replace(self, next);
        (self.storing, self.keepalive_until, self.announced, self.leaving) =
            (storing, keepalive_until, announced, leaving);
        (self.state, self.events, self.highest) = (state, events, highest.max(self.highest));
    }

    /// This node's incarnation. It can increase at run time, if a peer reports that the number was already
    /// used.
    #[must_use]
    pub const fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// The configuration.
    #[must_use]
    pub const fn config(&self) -> &Config {
        &self.config
    }

    /// The current view, or `None` if its lease has expired. Provided that clock rates agree, the lease
    /// expires before other nodes can form a view without this one.
    #[must_use]
    pub fn view(&self, now: Duration) -> Option<&View> {
        self.view_until().filter(|&until| now < until).and(self.last_view.as_ref())
    }

    /// When the current membership view expires, unless further heartbeats extend its lease.
    #[must_use]
    pub fn view_until(&self) -> Option<Duration> {
        self.lease_until.filter(|_| !self.leaving && !self.usurped && self.is_uncontested())
    }

    /// Returns permission to preempt the reservation key `victim`, if the node that registered it has left
    /// the cluster. Always returns `None` while this node has no membership view.
    #[must_use]
    pub fn departure(&self, now: Duration, victim: Key) -> Option<EvictionProof> {
        self.view(now)?.departure(self.config.cluster, victim)
    }

    /// The link status of each peer.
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

    /// Publishes this node's state. Returns false, without publishing, if it exceeds [`PEER_STATE_LEN_MAX`].
    #[must_use]
    pub fn set_state(&mut self, now: Duration, payload: Bytes) -> bool {
        if payload.len() > PEER_STATE_LEN_MAX {
            return false;
        }
        self.state = (self.state.0 + 1, payload);
        self.now = now;
        self.peers.values_mut().for_each(|peer| peer.state_sent_at = None);
        self.send_state();
        true
    }

    /// Gives up the view and announces that this node is leaving, so that peers drop it without waiting for a
    /// timeout.
    pub fn leave(&mut self, now: Duration) {
        self.now = now;
        self.leaving = true;
        self.next_heartbeat = now;
        self.evaluate();
    }

    /// Whether this node is leaving, and all connected peers have accepted a proposed view without it.
    #[must_use]
    pub fn has_left(&self) -> bool {
        let counts = |peer: &Peer| {
            peer.report.as_ref().is_some_and(|report| report.ballot.members.contains_key(&self.config.node))
        };
        self.leaving && !self.peers.values().any(|peer| peer.linked && counts(peer))
    }

    /// The next content to write durably to the state file. After returning `Some`, returns `None` until
    /// [`Machine::stored`] is called.
    pub fn poll_store(&mut self) -> Option<Durable> {
        if self.storing || self.stored == Some(self.to_store) {
            return None;
        }
        self.storing = true;
        Some(self.to_store)
    }

    /// Reports that `durable` has been stored.
    pub fn stored(&mut self, now: Duration, durable: Durable) {
        self.now = now;
        if self.is_silent() {
            self.next_heartbeat = now;
        }
        // Ignore a write that began before `reincarnate`, because it stored the old incarnation.
        let current = (durable.incarnation == self.incarnation.0).then_some(durable);
        (self.stored, self.storing, self.store_needed_since) = (current, false, None);
        self.evaluate();
    }

    /// Reserves agreement round numbers well beyond `round` in the state file, so that a membership change
    /// rarely has to wait for a disk write.
    pub(super) const fn reserve_rounds(&mut self, round: u64) {
        if self.to_store.rounds < round + EPOCHS_AHEAD / 2 {
            self.to_store.rounds = round + EPOCHS_AHEAD;
        }
    }

    /// Whether the agreement round number `round` is already reserved in the state file, and so may be used.
    /// If not, schedules a write that reserves it.
    pub(super) fn may_use(&mut self, round: u64) -> bool {
        self.reserve_rounds(round);
        let may = self.stored.is_some_and(|stored| round <= stored.rounds);
        if !may {
            self.store_needed_since.get_or_insert(self.now);
        }
        may
    }

    /// Sets the deadline of the application's keepalive, or `None` for no deadline. After the deadline the
    /// node stops sending heartbeats, and its peers drop it.
    pub fn vouch(&mut self, until: Option<Duration>) {
        self.keepalive_until = until;
    }

    /// Whether to stop sending heartbeats, because a state file write is stalled or the application has hung.
    /// Peers then drop this node instead of waiting for its vote.
    fn is_silent(&self) -> bool {
        let limit = self.config.timing.limit();
        self.stored.is_none()
            || self.store_needed_since.is_some_and(|since| since + limit <= self.now)
            || self.keepalive_until.is_some_and(|until| until <= self.now)
    }

    /// Handles a received datagram, and ignores it unless it comes from a node of this cluster.
    ///
    /// Decisions are deferred to [`Machine::handle_timeout`], which may become due at once. Pass in all
    /// queued datagrams first: deciding after each one would make a slow node fall further and further
    /// behind.
    ///
    /// Returns true if the datagram has the protocol's magic number but fails authentication.
    pub fn handle_datagram(&mut self, now: Duration, network: u8, datagram: &[u8]) -> bool {
        self.now = now;
        self.reply_due = None;
        let Some(decoded) = Datagram::decode(datagram, &self.secret) else {
            return Datagram::is_foreign(datagram, &self.secret);
        };
        if self.hear_outsider(&decoded) {
            self.reply_due = Some(Body::Reply);
        }
        let Datagram { from, incarnation, stamp, configuration, body } = decoded;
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
            // Only a heartbeat may raise the peer's incarnation. Our heartbeats omit a peer that has sent
            // none, so after a reinstall it could not learn why it is ignored.
            Body::Fragment(_) | Body::Farewell(_) if incarnation != known.incarnation => return false,
            Body::Fragment(_) | Body::Farewell(_) => false,
            Body::Reply(_) => return false,
        };
        let Some(peer) = self.peers.get_mut(&from) else { return false };
        if matches!(body, Body::Probe(_)) {
            // Rate-limit replies to identity probes, because a captured probe can be replayed from any
            // address.
            if passed && peer.replied.is_none_or(|at| now >= at + self.config.timing.interval / 2) {
                peer.replied = Some(now);
                self.reply_due = Some(Body::Heartbeat);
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
            Body::Probe(_) | Body::Reply(_) => {}
            Body::Farewell(note) => {
                peer.farewell(note);
                self.dirty = true;
            }
            Body::Fragment(fragment) => {
                if let Some(payload) = peer.fragment(fragment) {
                    self.events.push_back(Event::State(PeerState { node: from, incarnation, payload }));
                }
            }
            Body::Heartbeat(heartbeat) => {
                let of_me = heartbeat.heard.get(&me).copied();
                let confirmed = of_me.filter(|heard| passed && heard.incarnation == self.incarnation);
                self.highest = self.highest.max(heartbeat.ballot.epoch);
                let dirty = peer.report(stamp, confirmed.and_then(|heard| sent(own, heard.echo)), heartbeat);
                // Schedule `evaluate` only when necessary, because a large cluster has many heartbeats and
                // most of them change nothing.
                let lapsed = self.announced.is_none() || self.lapsed_at.is_some();
                let agreed = matches!(self.ballot.status, BallotStatus::Agreed(_));
                let waits = (lapsed && agreed) || self.withdrawn.is_some();
                self.dirty |= self.update_links() || dirty || waits;
            }
        }
        self.lease_until = self.lease();
        false
    }

    /// The response to the datagram just handled, to be sent to its source address. This lets a cloned node
    /// detect that the original is running, even if the clone's address is not configured, and a
    /// new node learn of a quorum whose nodes do not list it.
    pub fn poll_reply(&mut self) -> Option<Bytes> {
        let body = self.reply_due.take().filter(|_| !self.is_silent())?;
        Some(self.datagram(body(self.heartbeat())))
    }

    /// Runs timers and pending decisions.
    pub fn handle_timeout(&mut self, now: Duration) {
        self.now = now;
        self.evaluate();
    }

    /// The deadline for the next call of [`Machine::handle_timeout`].
    #[must_use]
    pub fn poll_timeout(&self) -> Duration {
        let limit = self.config.timing.limit();
        if self.is_silent() {
            return self.now + limit;
        }
        if self.dirty {
            return self.now;
        }
        let silences = self.peers.values().filter(|peer| peer.linked).filter_map(|peer| peer.confirmed);
        let lapses = self.lapsed_at.map(|at| at + limit);
        let lease = self.announced.and(self.view_until()).filter(|&until| until > self.now);
        let others = [Some(self.next_heartbeat), self.propose_at, self.record_at, lapses, lease];
        let others = others.into_iter().flatten();
        silences.map(|at| at + limit).chain(others).min().unwrap_or(self.next_heartbeat)
    }

    /// The next datagram to send.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.transmits.pop_front()
    }

    /// The next proposal to submit to the coordinator LUNs. It supersedes any proposal still in progress.
    /// Pass the result to [`Machine::raced`].
    pub fn poll_race(&mut self) -> Option<Proposal> {
        self.races.pop_front()
    }

    /// The next event.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Reports the outcome of a [`Proposal`].
    pub fn raced(&mut self, now: Duration, verdict: Verdict) {
        self.now = now;
        self.finish_race(verdict);
        self.evaluate();
    }

    /// Re-evaluates links, agreement and the view, and sends heartbeats if they are due.
    fn evaluate(&mut self) {
        self.dirty = false;
        self.update_links();
        if self.is_silent() {
            return self.announce();
        }
        self.propose_at = None;
        if !self.leaving {
            self.agree();
        }
        self.announce();
        if self.now >= self.next_heartbeat {
            self.send_heartbeats();
            self.send_state();
        }
    }

    /// Returns whether any link came up or went down.
    fn update_links(&mut self) -> bool {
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

    /// Emits an event if the membership view has changed or expired.
    fn announce(&mut self) {
        self.lease_until = self.lease();
        self.update_tenure(self.lease_until.is_some_and(|until| self.now < until));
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
                // Delay `Event::NoView` while the membership is changing, because a new view usually follows.
                let changing = (self.ballot.epoch != epoch || self.ballot.status == BallotStatus::Withdrawn)
                    && !self.leaving
                    && !self.usurped;
                if !changing || self.now >= since + self.config.timing.limit() {
                    let why = if self.leaving {
                        NoViewReason::Leaving
                    } else if changing {
                        NoViewReason::Changing
                    } else {
                        NoViewReason::Lonely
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
        Heartbeat { leaving: self.leaving, tenure: self.tenure, ballot: self.ballot.clone(), heard }
    }

    /// Sends each peer a heartbeat, or a probe if the identity check against that peer has not passed yet.
    fn send_heartbeats(&mut self) {
        self.next_heartbeat = self.now + self.config.timing.interval;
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

    /// Sends this node's state to the peers that have not acknowledged it, at most once per interval.
    fn send_state(&mut self) {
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
        let due = |peer: &Peer| peer.state_sent_at.is_none_or(|at| self.now >= at + interval);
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
            let fragment = Fragment {
                state: self.state.0,
                index: number(index),
                count: number(count),
                data: payload.slice(from..to),
            };
            self.send(&behind, Body::Fragment(fragment));
        }
        for node in behind {
            if let Some(peer) = self.peers.get_mut(&node) {
                peer.state_sent_at = Some(self.now);
            }
        }
    }
}

/// Builds an epoch from an agreement round number and the proposer's node ID, so that no two nodes propose
/// the same epoch.
pub(super) const fn epoch(round: u64, proposer: u16) -> u64 {
    round << 12 | proposer as u64
}

/// Extracts the agreement round number from an epoch. It increases with each membership view.
#[must_use]
pub const fn round(epoch: u64) -> u64 {
    epoch >> 12
}

/// The send time of the datagram that a peer acknowledged. `echo` is the low 32 bits of that datagram's
/// timestamp, and `last` is the newest timestamp sent.
#[expect(clippy::cast_possible_truncation, reason = "stamps are compared by their low halves")]
fn sent(last: u64, echo: u32) -> Option<Duration> {
    let age = (last as u32).wrapping_sub(echo);
    last.checked_sub(u64::from(age)).map(Duration::from_micros)
}
