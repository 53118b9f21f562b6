//! The claim state machine: its states, its inputs, and the sequencing of its commands.

use std::collections::VecDeque;
use std::num::NonZeroU16;
use std::time::Duration;

use lunkeep_common::claim_format::Announcement;
use lunkeep_common::name::InitiatorPort;
use lunkeep_common::scsi::Asc;
use lunkeep_common::scsi::persistent::{Key, ReservationType};

use super::command::{Answer, Command, CommandId};
use super::event::{Event, Failure, Loss};
use super::failover::Path;
use super::handover::{Admission, Expectation};
use super::layout::{DiskLayout, RecordSite};
use super::permit::PermitGate;
use super::predecessor::Predecessor;
use super::trigger::Trigger;
use super::view::{Registrations, View};
use crate::cluster::keys::{ClaimKey, EvictionProof, KeyFlags, KeyKind, NodeId, Peers, same_claim};
use crate::limits::CLAIM_ATTENTIONS_MAX;

/// Whether a LUN is claimed exclusively or shared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// One node owns the LUN, over one session. Even the same node's other sessions are denied access,
    /// because each is a different nexus.
    Exclusive {
        /// Also block other nodes' reads (type 3). Otherwise (type 1), a node that lost the LUN can read what
        /// its successor writes.
        fence_reads: bool,
    },
    /// Any number of nodes, each with its own key (type 7).
    Shared {
        /// Identifies this run of the node, and must change with each restart.
        incarnation: u32,
    },
}

impl Mode {
    /// The reservation type of this mode.
    #[must_use]
    pub const fn kind(self) -> ReservationType {
        match self {
            Self::Exclusive { fence_reads: true } => ReservationType::ExclusiveAccess,
            Self::Exclusive { fence_reads: false } => ReservationType::WriteExclusive,
            Self::Shared { .. } => ReservationType::WriteExclusiveAllRegistrants,
        }
    }

    /// Whether any claim mode uses the reservation type `kind`.
    pub(super) fn has(kind: ReservationType) -> bool {
        use ReservationType::{ExclusiveAccess, WriteExclusive, WriteExclusiveAllRegistrants};
        matches!(kind, ExclusiveAccess | WriteExclusive | WriteExclusiveAllRegistrants)
    }
}

/// The claimant's identity and mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    /// The cluster's tag.
    pub cluster: NonZeroU16,
    /// This node's number, unique within the cluster.
    pub node: NodeId,
    /// Exclusive or shared.
    pub mode: Mode,
    /// The LUN's block size in bytes.
    pub block_len: u32,
}

impl Config {
    /// Decodes `key` if it belongs to this cluster.
    pub(super) fn known(&self, key: Key) -> Option<ClaimKey> {
        ClaimKey::of(key).filter(|known| known.cluster == self.cluster)
    }
}

/// The phase of a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// There is no claim.
    Idle,
    /// An attempt to claim the LUN is in progress.
    Claiming,
    /// The claim is held, and write permits are available.
    Owned,
    /// The claim is suspended until the reservation has been checked.
    Verifying,
    /// The claim is being given up (parked).
    Draining,
    /// The claim was lost.
    Lost,
}

/// Completes "the claim is".
impl std::fmt::Display for Phase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Idle => "not held",
            Self::Claiming => "being acquired",
            Self::Owned => "held",
            Self::Verifying => "being confirmed",
            Self::Draining => "being given up",
            Self::Lost => "lost",
        })
    }
}

/// The purpose of the outstanding command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// No command is outstanding.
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
    PurgeOwn,
    ReadRecord,
    ChangeEpoch,
    WriteRecord,
    Confirm,
    WithdrawLook,
    Withdraw,
    Watch,
    RestateLease,
    TendSuccessors,
    VerifyReady,
    VerifyLook,
    Fence,
    FenceLook,
    Abandon,
    FailoverLook,
    Failover,
    Flush,
    DismissLook,
    Dismiss,
    Park,
    ParkLook,
}

/// The state of a claim attempt.
#[derive(Clone, Debug, Default)]
pub(super) struct Attempt {
    /// The reservation key that this attempt may preempt, as named in the caller's `EvictionProof`.
    pub(super) proof: Option<Key>,
    /// Fail if any node has claimed the LUN since the key in `proof` held it, even if the LUN is free again.
    pub(super) directly: bool,
    /// See [`Machine::defer_to_contenders`].
    pub(super) defers: bool,
    /// See [`Machine::succeed`].
    pub(super) succeeds: Option<Expectation>,
    /// The holder to preempt: its key, zero for all registrants, or `None` if there is none.
    pub(super) taken: Option<Key>,
    /// Set if registering alone may make this nexus a holder of the existing reservation. Contains the
    /// holder's key, left by an earlier run of this node, or zero for an all-registrants reservation.
    pub(super) inherited: Option<Key>,
    /// See [`Machine::displaces`]. It stays set through retries, since a lost PREEMPT may have succeeded.
    pub(super) displaces: bool,
    /// The key of the sole holder from which the LUN is taken.
    pub(super) holder: Option<Key>,
    /// See [`Machine::predecessor`].
    pub(super) predecessor: Option<Predecessor>,
    /// See [`Machine::require_epoch`].
    pub(super) least_epoch: u32,
    /// The LUN had no reservation when it was last inspected.
    pub(super) was_unreserved: bool,
    /// The last read of the registrations showed our key.
    pub(super) registered: bool,
    /// The block of the claim record as it was read.
    pub(super) block: Vec<u8>,
    /// The key that this attempt wrote, or may have written, to the claim record.
    pub(super) recorded: Option<Key>,
    /// Registrations that remain to be removed.
    pub(super) strangers: Vec<Key>,
    /// The failure to report once the attempt has been withdrawn.
    pub(super) failure: Option<Failure>,
    pub(super) sessions: u32,
    pub(super) rounds: u32,
}

/// A request to fence another node from a shared LUN.
#[derive(Clone, Copy, Debug)]
struct Fence {
    /// The key that the caller named.
    victim: Key,
    /// The key to preempt: `victim`, with the flag bits last seen on the LUN.
    registered: Key,
}

/// The claim of one node on one LUN, over one session.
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
    /// The key that this node registered last.
    pub(super) key: Option<Key>,
    pub(super) epoch: u32,
    /// The requested disk layout. `None` if `set_layout` was never called, as in programs written for release
    /// 0.1.0. With `None`, a shared claim neither reads nor writes the on-disk claim record.
    pub(super) layout: Option<DiskLayout>,
    pub(super) site: RecordSite,
    /// The flag bits encoded in this node's reservation key.
    pub(super) flags: KeyFlags,
    /// See [`Machine::with_lease_timeout`].
    pub(super) lease_timeout: Option<Duration>,
    /// The target has passed the capability checks.
    pub(super) fit: bool,
    pub(super) drained: bool,
    /// The node for which the claim is being parked.
    pub(super) successor: Option<NodeId>,
    pub(super) admission: Admission,
    /// The claim's reservation may have been changed to Write Exclusive for a successor.
    pub(super) has_admitted: bool,
    pub(super) announcements: Vec<Announcement>,
    /// The commands that the present parking has sent to dismiss successors.
    pub(super) dismissals: usize,
    /// In a shared claim, the pending fences. Only the first is in progress, so the response to one fence is
    /// never taken for the result of another.
    fences: VecDeque<Fence>,
    connected: bool,
    queued: Option<Command>,
    outstanding: Option<(CommandId, Command)>,
    last_id: u64,
    attentions: u32,
    events: VecDeque<Event>,
}

impl Machine {
    /// Creates an idle machine, whose session is connected.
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
            lease_timeout: None,
            fit: false,
            drained: false,
            successor: None,
            admission: Admission::Ignore,
            has_admitted: false,
            announcements: Vec::new(),
            dismissals: 0,
            fences: VecDeque::new(),
            connected: true,
            queued: None,
            outstanding: None,
            last_id: 0,
            attentions: 0,
            events: VecDeque::new(),
        }
    }

    /// Sets the session's initiator port. Another port's reservation is then never mistaken for ours, even if
    /// a second node has the same node number, and therefore the same reservation key.
    #[must_use]
    pub fn at(mut self, port: InitiatorPort) -> Self {
        self.port = Some(port);
        self
    }

    /// Sets the initiator ports of the cluster's nodes, which distinguish this cluster's claims from those of
    /// another cluster with the same tag.
    #[must_use]
    pub fn among(self, peers: Option<Peers>) -> Self {
        Self { peers, ..self }
    }

    /// Sets the disk layout for future claims; the default is [`DiskLayout::LastMib`]. After this call, the
    /// caller must read and write the claim record at [`Machine::record_site`].
    pub const fn set_layout(&mut self, layout: DiskLayout) {
        self.layout = Some(layout);
    }

    /// Sets [`KeyFlags::heartbeat`] in this claim's reservation keys. The caller must send the heartbeats.
    #[must_use]
    pub const fn with_heartbeat(mut self, heartbeat: bool) -> Self {
        self.flags.heartbeat = heartbeat;
        self
    }

    /// The location of the claim record, for [`Command::ReadRecord`] and [`Command::WriteRecord`]. Once the
    /// claim is granted, the location also shows which disk layout is in use.
    #[must_use]
    pub const fn record_site(&self) -> RecordSite {
        self.site
    }

    pub(super) fn key_of(&self, kind: KeyKind, epoch: u32) -> Key {
        ClaimKey { cluster: self.config.cluster, node: self.config.node, kind, epoch }.key_with(self.flags)
    }

    /// Ends the claim because the LUN's content was replaced. Marks the reservation key as unused (parked),
    /// so that any node can claim the LUN. [`Event::Lost`] follows.
    pub fn content_replaced(&mut self) {
        let (Phase::Owned | Phase::Verifying, Some(own)) = (self.phase, self.key) else { return };
        if self.phase == Phase::Owned {
            self.suspend();
        }
        self.send(Step::Abandon, Command::ChangeKey { own, new: self.key_of(KeyKind::Parked, self.epoch) });
    }

    /// Whether the attempt takes the LUN from a holder that has not parked it, whose lease may be running.
    pub(crate) const fn displaces(&self) -> bool {
        self.attempt.displaces
    }

    pub(crate) const fn is_shared(&self) -> bool {
        matches!(self.config.mode, Mode::Shared { .. })
    }

    /// The claim's phase.
    #[must_use]
    pub const fn phase(&self) -> Phase {
        self.phase
    }

    /// This node's last known registration key.
    #[must_use]
    pub const fn key(&self) -> Option<Key> {
        self.key
    }

    /// Returns a handle that issues write permits while the claim is valid.
    #[must_use]
    pub fn permits(&self) -> PermitGate {
        self.gate.clone()
    }

    /// Sets the incarnation number in the next shared claim's reservation key. Each claim needs a new number,
    /// or preempting the previous claim's key would fence the new claim too. Ignored while there is a claim.
    pub const fn set_incarnation(&mut self, next: u32) {
        if let (Phase::Idle | Phase::Lost, Mode::Shared { incarnation }) = (self.phase, &mut self.config.mode)
        {
            *incarnation = next;
        }
    }

    /// Starts claiming a LUN that is free, parked, or held by an earlier run of this node. All writes under
    /// earlier claims must have completed or been dropped.
    ///
    /// # Errors
    /// Returns the current phase if there is already a claim.
    pub fn acquire(&mut self) -> Result<(), Phase> {
        self.begin(None, false)
    }

    /// Like [`Machine::acquire`], but also preempts the reservation key in `departure`. If that key is zero,
    /// fences all nodes that share the LUN. If the target has lost its reservations, key zero fences all
    /// former users.
    ///
    /// # Errors
    /// Returns the current phase if there is already a claim.
    pub fn take_over(&mut self, departure: &EvictionProof) -> Result<(), Phase> {
        self.begin(Some(departure.victim()), departure.is_direct())
    }

    /// Makes the claim attempt just started yield to other nodes. If another node has already registered a
    /// key to claim the LUN, the attempt changes nothing and fails with
    /// [`Failure::LostRace`](super::Failure::LostRace).
    pub(crate) const fn defer_to_contenders(&mut self) {
        self.attempt.defers = true;
    }

    /// Gives the exclusive claim attempt just started at least this epoch.
    pub(crate) const fn require_epoch(&mut self, least: u32) {
        self.attempt.least_epoch = least;
    }

    fn begin(&mut self, proof: Option<Key>, directly: bool) -> Result<(), Phase> {
        if !matches!(self.phase, Phase::Idle | Phase::Lost) {
            return Err(self.phase);
        }
        self.phase = Phase::Claiming;
        self.key = None;
        self.path.reset();
        self.fences.clear();
        self.admission = Admission::Ignore;
        self.has_admitted = false;
        self.announcements.clear();
        self.attempt = Attempt { proof, directly, ..Attempt::default() };
        self.send(Step::Ready, Command::TestUnitReady);
        Ok(())
    }

    /// Checks that the claim is still held. Call it periodically. Ignored while a command is outstanding.
    pub fn watch(&mut self) {
        match (self.phase, self.step) {
            (Phase::Owned, Step::Rest) => self.send(Step::Watch, Command::ReadFullStatus),
            (Phase::Verifying, Step::Rest) => self.resume_on_session(),
            _ => {}
        }
    }

    /// Fences another node that shares the LUN. Requests run in order, and each yields [`Event::Fenced`]
    /// unless the claim is lost or parked first.
    ///
    /// # Errors
    /// Returns the current phase if no shared claim is held.
    pub fn fence(&mut self, departure: &EvictionProof) -> Result<(), Phase> {
        if !self.is_shared() || !matches!(self.phase, Phase::Owned | Phase::Verifying) {
            return Err(self.phase);
        }
        self.fences.push_back(Fence { victim: departure.victim(), registered: departure.victim() });
        if self.phase == Phase::Owned && self.step == Step::Rest {
            self.send_pending_fence();
        }
        Ok(())
    }

    /// Starts parking the claim, and emits [`Event::Drain`].
    ///
    /// With a successor, the key that is left names that node, and no other takes it without waiting.
    ///
    /// # Errors
    /// Returns the current phase unless it is [`Phase::Owned`].
    pub fn park(&mut self, successor: Option<NodeId>) -> Result<(), Phase> {
        if self.phase != Phase::Owned {
            return Err(self.phase);
        }
        self.gate.close();
        self.phase = Phase::Draining;
        self.rest();
        self.drained = false;
        self.successor = successor;
        self.dismissals = 0;
        self.events.push_back(Event::Drain);
        Ok(())
    }

    /// Reports that no write of the claim is in flight any more.
    pub fn drained(&mut self) {
        if self.phase == Phase::Draining && !self.drained {
            self.drained = true;
            if !self.path.moving {
                self.send(Step::Flush, Command::Flush);
            }
        }
    }

    /// Reports the loss of the session, and revokes all write permits.
    pub fn disconnected(&mut self) {
        self.connected = false;
        self.rest();
        if self.phase == Phase::Owned {
            self.suspend();
        }
    }

    /// Reports a new session, whose login has terminated the previous session's commands on that nexus. See
    /// also [`Machine::set_target_port`].
    pub fn connected(&mut self) {
        self.connected = true;
        self.rest();
        if self.phase == Phase::Claiming {
            self.try_again();
        } else {
            self.resume_on_session();
        }
    }

    /// Continues after a reconnect. Moves the claim to the new I_T nexus if the target port changed, and then
    /// checks the reservation.
    pub(super) fn resume_on_session(&mut self) {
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

    /// Reports a unit attention on a command that the application, not this state machine, has sent.
    pub fn attention(&mut self, asc: Asc) {
        match (self.phase, self.trigger(asc)) {
            (Phase::Owned | Phase::Verifying | Phase::Draining, Trigger::Lose) => {
                self.lose(Loss::Preempted { by: None });
            }
            (Phase::Owned, Trigger::Verify) => self.verify(),
            // Restart the reservation check, because it may have read the state from before this unit
            // attention.
            (Phase::Verifying, Trigger::Verify) if self.connected && !self.path.moving => {
                self.send(Step::VerifyReady, Command::TestUnitReady);
            }
            _ => {}
        }
    }

    /// Reports RESERVATION CONFLICT on a command that the application, not this state machine, has sent.
    pub fn conflict(&mut self) {
        if matches!(self.phase, Phase::Owned | Phase::Verifying | Phase::Draining) {
            self.lose(Loss::Preempted { by: None });
        }
    }

    /// Returns the next command to send. There is none while one is outstanding or the session is down.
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

    /// Reports a command's result. Results of superseded commands are ignored.
    pub fn answer(&mut self, id: CommandId, answer: Answer) {
        let Some((_, command)) = self.outstanding.take_if(|(waited, _)| *waited == id) else { return };
        match answer {
            Answer::Unknown => self.disconnected(),
            Answer::Attention(asc) => self.handle_command_attention(asc, command),
            answer => {
                self.attentions = 0;
                self.next(answer);
            }
        }
    }

    /// Handles a unit attention on the machine's own command, which was therefore not executed.
    fn handle_command_attention(&mut self, asc: Asc, command: Command) {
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
            Phase::Owned | Phase::Verifying => self.handle_owner_result(step, answer),
            Phase::Draining => self.leaving(step, answer),
            Phase::Idle | Phase::Lost => {}
        }
    }

    /// Handles the results of the commands with which an owner checks its reservation, or fences another
    /// node from a shared LUN.
    fn handle_owner_result(&mut self, step: Step, answer: Answer) {
        match (step, answer) {
            (Step::Abandon, _) | (_, Answer::InformationLost) => self.lose(Loss::ReservationGone),
            (Step::Watch, Answer::Status(status)) => {
                let view = self.view(&status);
                if self.holds(&view) {
                    self.events.push_back(Event::StillOurs);
                    if self.is_shared() { self.send_pending_fence() } else { self.tend_successors(&view) }
                } else {
                    self.lose_to(&view);
                }
            }
            (Step::RestateLease, answer) => {
                // A miscompare means that an earlier try has succeeded without an answer.
                if matches!(answer, Answer::Good | Answer::Miscompare) {
                    self.attempt.predecessor = None;
                }
                self.send(Step::Watch, Command::ReadFullStatus);
            }
            (Step::TendSuccessors, Answer::Good) => self.send(Step::Watch, Command::ReadFullStatus),
            (Step::VerifyReady, _) => self.send(Step::VerifyLook, Command::ReadFullStatus),
            (Step::VerifyLook, Answer::Status(status)) => {
                let view = self.view(&status);
                if self.holds(&view) {
                    self.phase = Phase::Owned;
                    self.open();
                    self.events.push_back(Event::Resumed);
                    self.send_pending_fence();
                } else {
                    self.lose_to(&view);
                }
            }
            (Step::Fence, Answer::Good | Answer::Conflict) => {
                self.send(Step::FenceLook, Command::ReadFullStatus);
            }
            (Step::FenceLook, Answer::Status(status)) => {
                let view = self.view(&status);
                if self.holds(&view) { self.check_fence(&view) } else { self.lose_to(&view) }
            }
            // A failed command says nothing about the reservation, so wait for the next periodic check.
            _ => {}
        }
    }

    /// Starts the oldest pending fence, if any.
    fn send_pending_fence(&mut self) {
        if let (Some(own), Some(fence)) = (self.key, self.fences.front()) {
            let kind = self.config.mode.kind();
            self.send(Step::Fence, Command::PreemptAndAbort { own, victim: fence.registered, kind });
        }
    }

    /// Completes the fence in progress if `view` no longer lists its victim.
    fn check_fence(&mut self, view: &View) {
        let Some(fence) = self.fences.front_mut() else { return };
        match view.keys.iter().copied().find(|&key| same_claim(key, fence.victim)) {
            // The preemption had no effect. The next periodic check repeats it.
            Some(key) if key == fence.registered => return,
            Some(key) => fence.registered = key,
            None => {
                self.events.push_back(Event::Fenced { victim: fence.victim });
                self.fences.pop_front();
            }
        }
        self.send_pending_fence();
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
        let Some(key) = self.key else { return false };
        view.holds(key, self.config.mode.kind())
            || self.has_admitted && view.holds(key, ReservationType::WriteExclusive)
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

    pub(super) fn emit(&mut self, event: Event) {
        self.events.push_back(event);
    }

    /// Starts issuing write permits, with a new serial number.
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

    /// Handles a failure to give up the claim. Checks the reservation again, because we may still hold it.
    pub(super) fn park_failed(&mut self, reason: String) {
        self.events.push_back(Event::NotParked { reason });
        self.phase = Phase::Verifying;
        self.resume_on_session();
    }

    pub(super) fn lose(&mut self, loss: Loss) {
        self.gate.close();
        self.phase = Phase::Lost;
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
