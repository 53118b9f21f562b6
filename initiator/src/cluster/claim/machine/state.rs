//! The machine: its states, what it is told from outside, and one command at a time.

use std::collections::VecDeque;
use std::num::NonZeroU16;

use lunkeep_common::name::InitiatorPort;
use lunkeep_common::scsi::Asc;
use lunkeep_common::scsi::persistent::{Key, ReservationType, TransportId};

use super::command::{Answer, Command, CommandId};
use super::event::{Event, Failure, Loss};
use super::failover::Path;
use super::layout::{DiskLayout, RecordSite};
use super::permit::PermitGate;
use super::trigger::Trigger;
use super::view::{Registrations, View};
use crate::cluster::keys::{ClaimKey, Departure, KeyFlags, KeyKind, NodeId, Peers, same_claim};
use crate::limits::CLAIM_ATTENTIONS_MAX;

/// How a unit is claimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// By one node. One session: another session of the node is another nexus, and is refused.
    Exclusive {
        /// Others cannot read either (type 3); else they can (type 1), and a node that lost the unit may read what its successor
        /// writes.
        fence_reads: bool,
    },
    /// By any number of nodes at a time, each with its own key (type 7).
    Shared {
        /// Never the same in two lives of the node.
        incarnation: u32,
    },
}

impl Mode {
    /// Type of the reservation.
    #[must_use]
    pub const fn kind(self) -> ReservationType {
        match self {
            Self::Exclusive { fence_reads: true } => ReservationType::ExclusiveAccess,
            Self::Exclusive { fence_reads: false } => ReservationType::WriteExclusive,
            Self::Shared { .. } => ReservationType::WriteExclusiveAllRegistrants,
        }
    }

    /// Whether claims of any mode reserve with this type.
    pub(super) fn has(kind: ReservationType) -> bool {
        use ReservationType::{ExclusiveAccess, WriteExclusive, WriteExclusiveAllRegistrants};
        matches!(kind, ExclusiveAccess | WriteExclusive | WriteExclusiveAllRegistrants)
    }
}

/// Who claims, and how.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    /// Tag of the cluster.
    pub cluster: NonZeroU16,
    /// The node; no other one of the cluster has this number.
    pub node: NodeId,
    /// How.
    pub mode: Mode,
    /// Bytes of a block of the unit.
    pub block_len: u32,
}

impl Config {
    /// A key of this cluster.
    pub(super) fn known(&self, key: Key) -> Option<ClaimKey> {
        ClaimKey::of(key).filter(|known| known.cluster == self.cluster)
    }
}

/// Where a claim stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// There is none.
    Idle,
    /// In the making.
    Claiming,
    /// It holds; permits are given.
    Owned,
    /// In doubt.
    Verifying,
    /// Being left.
    Draining,
    /// It was lost.
    Lost,
}

/// What the command under way is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Nothing is under way.
    Rest,
    Ready,
    Capabilities,
    Look,
    ReadEpoch,
    Register,
    Probe,
    Inherit,
    StillLeft,
    Win,
    Refused,
    Reset,
    Survey,
    Purge,
    ReadRecord,
    ChangeEpoch,
    WriteRecord,
    Confirm,
    WithdrawLook,
    Withdraw,
    Watch,
    VerifyReady,
    VerifyLook,
    Fence,
    FenceLook,
    Abandon,
    FailoverLook,
    Failover,
    Flush,
    Park,
    Move,
    ParkLook,
}

/// A claim in the making.
#[derive(Clone, Debug, Default)]
pub(super) struct Attempt {
    /// Whom the caller has proof against.
    pub(super) proof: Option<Key>,
    /// Nobody else's unit is taken, not even when it is parked.
    pub(super) directly: bool,
    /// See [`Machine::defer_to_contenders`].
    pub(super) defers: bool,
    /// Whose reservation we are after: a key, zero for all registrants, or nobody's.
    pub(super) taken: Option<Key>,
    /// A reservation that an earlier life of this node may have left to this nexus.
    pub(super) inherited: Option<Key>,
    /// The last look showed our key.
    pub(super) registered: bool,
    /// The block of the claim record as it was read.
    pub(super) block: Vec<u8>,
    /// With which key it was written, or may have been.
    pub(super) recorded: Option<Key>,
    /// Registrations that have no business on the unit.
    pub(super) strangers: Vec<Key>,
    /// What will be said when the attempt has been taken back.
    pub(super) failure: Option<Failure>,
    pub(super) sessions: u32,
    pub(super) rounds: u32,
}

/// Where a claim moves when it is left.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Successor {
    /// The node.
    pub node: NodeId,
    /// Its initiator port.
    pub port: TransportId,
    /// Relative identifier of the target port that it uses.
    pub relative_target_port: u16,
}

/// The claim of one node on one unit, over one session.
#[derive(Debug)]
pub struct Machine {
    pub(super) config: Config,
    port: Option<InitiatorPort>,
    pub(super) path: Path,
    peers: Option<Peers>,
    gate: PermitGate,
    serial: u64,
    pub(super) phase: Phase,
    pub(super) step: Step,
    pub(super) attempt: Attempt,
    /// What we registered with last.
    pub(super) key: Option<Key>,
    pub(super) epoch: u32,
    /// `None` for programs written for release 0.1.0, whose shared claims do not touch the record.
    pub(super) layout: Option<DiskLayout>,
    pub(super) site: RecordSite,
    /// The flags of `key`.
    pub(super) flags: KeyFlags,
    /// The target was seen to do what claims rest on.
    pub(super) fit: bool,
    pub(super) drained: bool,
    pub(super) successor: Option<Successor>,
    /// Whom to shut out of a shared claim.
    pub(super) victim: Option<Key>,
    /// The victim's key as it is registered, if that has other flags.
    victim_registered: Option<Key>,
    connected: bool,
    queued: Option<Command>,
    outstanding: Option<(CommandId, Command)>,
    last_id: u64,
    attentions: u32,
    events: VecDeque<Event>,
}

impl Machine {
    /// No claim yet, over a session that is up.
    #[must_use]
    pub fn new(config: Config) -> Self {
        Self {
            config,
            port: None,
            path: Path::default(),
            peers: None,
            gate: PermitGate::default(),
            serial: 0,
            phase: Phase::Idle,
            step: Step::Rest,
            attempt: Attempt::default(),
            key: None,
            epoch: 0,
            layout: None,
            site: DiskLayout::LastMib.first_site(),
            flags: KeyFlags::default(),
            fit: false,
            drained: false,
            successor: None,
            victim: None,
            victim_registered: None,
            connected: true,
            queued: None,
            outstanding: None,
            last_id: 0,
            attentions: 0,
            events: VecDeque::new(),
        }
    }

    /// The initiator port of the session. With it a reservation of another port is never taken for ours, not even when a second node has our
    /// number and so our key.
    #[must_use]
    pub fn at(mut self, port: InitiatorPort) -> Self {
        self.port = Some(port);
        self
    }

    /// The nodes of the cluster. With them a claim of another cluster with the same tag is never taken for one of this cluster.
    #[must_use]
    pub fn among(self, peers: Option<Peers>) -> Self {
        Self { peers, ..self }
    }

    /// Sets the layout of later claims; the default is [`DiskLayout::LastMib`]. The caller must then honour [`Machine::record_site`].
    pub const fn set_layout(&mut self, layout: DiskLayout) {
        self.layout = Some(layout);
    }

    /// Announces heartbeats in the keys of this machine ([`KeyFlags::heartbeat`]). The caller must send them.
    #[must_use]
    pub const fn with_heartbeat(mut self, heartbeat: bool) -> Self {
        self.flags.heartbeat = heartbeat;
        self
    }

    /// Where [`Command::ReadRecord`] and [`Command::WriteRecord`] go. Once the claim is granted, this is its layout.
    #[must_use]
    pub const fn record_site(&self) -> RecordSite {
        self.site
    }

    pub(super) fn key_of(&self, kind: KeyKind, epoch: u32) -> Key {
        ClaimKey { cluster: self.config.cluster, node: self.config.node, kind, epoch }.key_with(self.flags)
    }

    /// Ends a claim whose LUN now has other content. The key is parked so that any node can claim the LUN; [`Event::Lost`] follows.
    pub fn content_replaced(&mut self) {
        let (Phase::Owned | Phase::Verifying, Some(own)) = (self.phase, self.key) else { return };
        if self.phase == Phase::Owned {
            self.suspend();
        }
        self.send(Step::Abandon, Command::ChangeKey { own, new: self.key_of(KeyKind::Parked, self.epoch) });
    }

    pub(crate) const fn is_shared(&self) -> bool {
        matches!(self.config.mode, Mode::Shared { .. })
    }

    /// Where it stands.
    #[must_use]
    pub const fn phase(&self) -> Phase {
        self.phase
    }

    /// The key that the node is registered with, as far as is known.
    #[must_use]
    pub const fn key(&self) -> Option<Key> {
        self.key
    }

    /// Where permits come from.
    #[must_use]
    pub fn permits(&self) -> PermitGate {
        self.gate.clone()
    }

    /// The incarnation of the next claim, if it is a shared one: each needs one of its own, or what was done to the key of the one before would be
    /// done to it. Nothing happens while there is a claim.
    pub const fn set_incarnation(&mut self, next: u32) {
        if let (Phase::Idle | Phase::Lost, Mode::Shared { incarnation }) = (self.phase, &mut self.config.mode)
        {
            *incarnation = next;
        }
    }

    /// Begins to claim a unit that nobody holds, that was parked, or that an earlier life of this node holds. Before this, every write that
    /// the node sent under an earlier claim must have been dropped or have ended.
    ///
    /// # Errors
    /// The phase, when there is a claim already.
    pub fn acquire(&mut self) -> Result<(), Phase> {
        self.begin(None, false)
    }

    /// As [`Machine::acquire`], and also if the unit is held with the key that `departure` is about. A key of zero stands for all who share it, or
    /// whom the target has forgotten.
    ///
    /// # Errors
    /// The phase, when there is a claim already.
    pub fn take_over(&mut self, departure: &Departure) -> Result<(), Phase> {
        self.begin(Some(departure.victim()), departure.is_direct())
    }

    /// Makes the attempt that has just begun fail with [`Failure::LostRace`](super::Failure::LostRace), without
    /// changing anything, if another node has already registered for the next epoch.
    pub(crate) const fn defer_to_contenders(&mut self) {
        self.attempt.defers = true;
    }

    fn begin(&mut self, proof: Option<Key>, directly: bool) -> Result<(), Phase> {
        if !matches!(self.phase, Phase::Idle | Phase::Lost) {
            return Err(self.phase);
        }
        self.phase = Phase::Claiming;
        self.key = None;
        self.path.reset();
        self.attempt = Attempt { proof, directly, ..Attempt::default() };
        self.send(Step::Ready, Command::TestUnitReady);
        Ok(())
    }

    /// Looks whether the claim still holds; to be called now and then. Nothing happens while a command is under way.
    pub fn watch(&mut self) {
        match (self.phase, self.step) {
            (Phase::Owned, Step::Rest) => self.send(Step::Watch, Command::ReadFullStatus),
            (Phase::Verifying, Step::Rest) => self.go_on_connected(),
            _ => {}
        }
    }

    /// Shuts a node out of a shared claim. [`Event::Fenced`] follows, or a loss.
    ///
    /// # Errors
    /// The phase, when there is no claim, or none that is shared.
    pub fn fence(&mut self, departure: &Departure) -> Result<(), Phase> {
        if !self.is_shared() || !matches!(self.phase, Phase::Owned | Phase::Verifying) {
            return Err(self.phase);
        }
        (self.victim, self.victim_registered) = (Some(departure.victim()), None);
        if self.phase == Phase::Owned && self.step == Step::Rest {
            self.send_fence();
        }
        Ok(())
    }

    /// Begins to leave the claim in order: [`Event::Drain`] comes first.
    ///
    /// With a successor, the reservation is moved to its port where the target can do that (REGISTER AND MOVE); else, and where it cannot,
    /// the successor preempts the parked key. Either way it calls [`Machine::acquire`].
    ///
    /// # Errors
    /// The phase, when the claim does not hold.
    pub fn park(&mut self, successor: Option<Successor>) -> Result<(), Phase> {
        if self.phase != Phase::Owned {
            return Err(self.phase);
        }
        self.gate.close();
        self.phase = Phase::Draining;
        self.rest();
        self.drained = false;
        self.successor = successor;
        self.events.push_back(Event::Drain);
        Ok(())
    }

    /// No write of the claim is under way any more.
    pub fn drained(&mut self) {
        if self.phase == Phase::Draining && !self.drained {
            self.drained = true;
            if !self.path.moving {
                self.send(Step::Flush, Command::Flush);
            }
        }
    }

    /// The session is gone. Permits are revoked.
    pub fn disconnected(&mut self) {
        self.connected = false;
        self.rest();
        if self.phase == Phase::Owned {
            self.suspend();
        }
    }

    /// A session is up, and the target has ended all commands of the previous one on that nexus. See also [`Machine::set_target_port`].
    pub fn connected(&mut self) {
        self.connected = true;
        self.rest();
        if self.phase == Phase::Claiming {
            self.try_again();
        } else {
            self.go_on_connected();
        }
    }

    /// Moves the claim to this session's nexus if necessary, then finds out where it stands.
    pub(super) fn go_on_connected(&mut self) {
        match self.phase {
            Phase::Idle | Phase::Owned | Phase::Lost => {}
            _ if self.path.moving && self.key.is_some() => self.fail_over(),
            Phase::Claiming => {
                self.path.moving = false;
                self.send(Step::Ready, Command::TestUnitReady);
            }
            Phase::Verifying => self.send(Step::VerifyReady, Command::TestUnitReady),
            Phase::Draining if self.drained => self.send(Step::ParkLook, Command::ReadFullStatus),
            Phase::Draining => {}
        }
    }

    fn trigger(&self, asc: Asc) -> Trigger {
        match Trigger::of(asc) {
            Trigger::Lose if self.path.may_be_self_preempted(self.connected) => Trigger::Verify,
            trigger => trigger,
        }
    }

    /// A command of the claim's user ended with this unit attention.
    pub fn attention(&mut self, asc: Asc) {
        match (self.phase, self.trigger(asc)) {
            (Phase::Owned | Phase::Verifying | Phase::Draining, Trigger::Lose) => {
                self.lose(Loss::Preempted { by: None });
            }
            (Phase::Owned, Trigger::Verify) => self.verify(),
            // What is being looked at may be older than this.
            (Phase::Verifying, Trigger::Verify) if self.connected && !self.path.moving => {
                self.send(Step::VerifyReady, Command::TestUnitReady);
            }
            _ => {}
        }
    }

    /// A command of the claim's user ended with RESERVATION CONFLICT.
    pub fn conflict(&mut self) {
        if matches!(self.phase, Phase::Owned | Phase::Verifying | Phase::Draining) {
            self.lose(Loss::Preempted { by: None });
        }
    }

    /// The next command to send; none while one is under way or the session is gone.
    pub fn poll_command(&mut self) -> Option<(CommandId, Command)> {
        if !self.connected {
            return None;
        }
        let command = self.queued.take()?;
        self.last_id += 1;
        let id = CommandId(self.last_id);
        self.outstanding = Some((id, command.clone()));
        Some((id, command))
    }

    /// The next event.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// How a command ended. An answer that nobody waits for any more is ignored.
    pub fn answer(&mut self, id: CommandId, answer: Answer) {
        let Some((_, command)) = self.outstanding.take_if(|(waited, _)| *waited == id) else { return };
        match answer {
            Answer::Unknown => self.disconnected(),
            Answer::Attention(asc) => self.command_met(asc, command),
            answer => {
                self.attentions = 0;
                self.next(answer);
            }
        }
    }

    /// A unit attention in the place of an answer: the command was not processed.
    fn command_met(&mut self, asc: Asc, command: Command) {
        let held = matches!(self.phase, Phase::Owned | Phase::Verifying | Phase::Draining);
        self.attentions += 1;
        match self.trigger(asc) {
            Trigger::Lose if held => self.lose(Loss::Preempted { by: None }),
            Trigger::Verify if self.phase == Phase::Owned => self.verify(),
            _ if self.attentions > CLAIM_ATTENTIONS_MAX => {
                self.attentions = 0;
                self.next(Answer::Failed(format!("too many unit attentions; the last was {asc:?}")));
            }
            _ => self.send(self.step, command),
        }
    }

    fn next(&mut self, answer: Answer) {
        let step = std::mem::replace(&mut self.step, Step::Rest);
        let Some(answer) = self.failing_over(step, answer) else { return };
        match self.phase {
            Phase::Claiming => self.claiming(step, answer),
            Phase::Owned | Phase::Verifying => self.defending(step, answer),
            Phase::Draining => self.leaving(step, answer),
            Phase::Idle | Phase::Lost => {}
        }
    }

    /// What an owner sends: looks, and the fence of a shared claim.
    fn defending(&mut self, step: Step, answer: Answer) {
        match (step, answer) {
            (Step::Abandon, _) | (_, Answer::InformationLost) => self.lose(Loss::ReservationGone),
            (Step::Watch, Answer::Status(status)) => {
                let view = self.view(&status);
                if self.holds(&view) {
                    self.events.push_back(Event::StillOurs);
                    self.go_on();
                } else {
                    self.lose_to(&view);
                }
            }
            (Step::VerifyReady, _) => self.send(Step::VerifyLook, Command::ReadFullStatus),
            (Step::VerifyLook, Answer::Status(status)) => {
                let view = self.view(&status);
                if self.holds(&view) {
                    self.phase = Phase::Owned;
                    self.open();
                    self.events.push_back(Event::Resumed);
                    self.go_on();
                } else {
                    self.lose_to(&view);
                }
            }
            (Step::Fence, Answer::Good | Answer::Conflict) => {
                self.send(Step::FenceLook, Command::ReadFullStatus);
            }
            (Step::FenceLook, Answer::Status(status)) => {
                let view = self.view(&status);
                let is_victim = |key: &Key| self.victim.is_some_and(|victim| same_claim(*key, victim));
                let registered = view.keys.iter().copied().find(is_victim);
                let tried = std::mem::replace(&mut self.victim_registered, registered).or(self.victim);
                match self.victim.take() {
                    _ if !self.holds(&view) => self.lose_to(&view),
                    Some(victim) if registered.is_some() => {
                        self.victim = Some(victim);
                        if registered != tried {
                            self.send_fence();
                        }
                    }
                    Some(victim) => self.events.push_back(Event::Fenced { victim }),
                    None => {}
                }
            }
            // A look that failed has shown nothing; the next one may.
            _ => {}
        }
    }

    /// What waited while a command was under way.
    fn go_on(&mut self) {
        if self.victim.is_some() {
            self.send_fence();
        }
    }

    fn send_fence(&mut self) {
        if let (Some(own), Some(victim)) = (self.key, self.victim_registered.or(self.victim)) {
            let kind = self.config.mode.kind();
            self.send(Step::Fence, Command::PreemptAndAbort { own, victim, kind });
        }
    }

    pub(super) fn view(&self, status: &Registrations) -> View {
        let mut view = View::from(status, self.port.as_ref());
        if let (Some(port), Some(target_port)) = (&self.port, self.path.port) {
            view.locate(status, port, target_port);
        }
        match &self.peers {
            Some(peers) => view.among(status, self.config.cluster, peers),
            None => view,
        }
    }

    pub(super) fn holds(&self, view: &View) -> bool {
        self.key.is_some_and(|key| view.holds(key, self.config.mode.kind()))
    }

    pub(super) fn send(&mut self, step: Step, command: Command) {
        self.step = step;
        self.outstanding = None;
        self.queued = Some(command);
    }

    fn rest(&mut self) {
        self.step = Step::Rest;
        self.outstanding = None;
        self.queued = None;
        self.attentions = 0;
    }

    pub(super) fn tell(&mut self, event: Event) {
        self.events.push_back(event);
    }

    /// Gives permits.
    pub(super) fn open(&mut self) {
        self.serial += 1;
        self.gate.open(self.serial);
    }

    fn suspend(&mut self) {
        self.gate.close();
        self.phase = Phase::Verifying;
        self.events.push_back(Event::Suspended);
    }

    fn verify(&mut self) {
        self.suspend();
        self.send(Step::VerifyReady, Command::TestUnitReady);
    }

    /// The claim could not be left, and may hold.
    pub(super) fn stay(&mut self, reason: String) {
        self.events.push_back(Event::NotParked { reason });
        self.phase = Phase::Verifying;
        self.go_on_connected();
    }

    pub(super) fn lose(&mut self, loss: Loss) {
        self.gate.close();
        self.phase = Phase::Lost;
        self.victim = None;
        self.rest();
        self.events.push_back(Event::Lost(loss));
    }

    pub(super) fn lose_to(&mut self, view: &View) {
        let by = view.holder_key().filter(|&by| Some(by) != self.key);
        let registered = self.key.is_some_and(|key| view.has(key));
        self.lose(match by {
            Some(by) => Loss::Preempted { by: Some(by) },
            None if registered || view.keys.is_empty() => Loss::ReservationGone,
            None => Loss::Preempted { by: None },
        });
    }
}
