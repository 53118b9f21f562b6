//! The lock manager's task: executes the state machine's commands and replies to callers.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;

use lunkeep_common::scsi::persistent::Key;
use tokio::sync::mpsc::{UnboundedReceiver, WeakUnboundedSender};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::space::LockSpace;
use super::{AcquireError, Lock, LockState};
use crate::cluster::claim::driver::reread::read_settled;
use crate::cluster::keys::EvictionProof;
use crate::cluster::lock::{
    Answer, Area, Command, CommandId, Config, Entry, Event, Machine, Mode, Pace, RequestId, Resource, Span,
};

/// A failure detector. It receives the reservation key of an unresponsive lock holder, and returns a
/// `EvictionProof` if that node may be fenced.
pub type FailureDetector = Box<dyn Fn(Key) -> Option<EvictionProof> + Send>;

/// Callback that repairs a dead node's incomplete work before its locks are granted to others. It may run
/// more than once, also on another node, but never after the first of those locks has been freed.
pub type Recover =
    Arc<dyn Fn(Key, Vec<Entry>) -> Pin<Box<dyn Future<Output = Result<(), String>> + Send>> + Send + Sync>;

/// Settings of a lock manager.
#[derive(Default)]
pub struct LocksConfig {
    /// Cache unused locks until another node wants them.
    pub keep: bool,
    /// Polling intervals and timeouts.
    pub pace: Pace,
    /// Decides whether to fence an unresponsive owner. If `None`, its locks are freed only when its key
    /// disappears or after [`Locks::departed`](super::Locks::departed).
    pub judge: Option<FailureDetector>,
    /// Recovery callback. If `None`, a dead node's locks are freed without repair.
    pub recover: Option<Recover>,
}

type Acquired = Result<Lock, AcquireError>;

pub(super) enum Message {
    Acquire { resource: Resource, span: Span, mode: Mode, patient: bool, reply: oneshot::Sender<Acquired> },
    Convert(RequestId, Mode, Option<oneshot::Sender<bool>>),
    Release(RequestId, Option<oneshot::Sender<()>>),
    Departed(EvictionProof),
    Look,
    Leave(oneshot::Sender<()>),
}

struct User {
    state: watch::Sender<LockState>,
    upgrade: Option<oneshot::Sender<bool>>,
}

pub(super) struct Task {
    space: Arc<dyn LockSpace>,
    machine: Machine,
    config: LocksConfig,
    sender: WeakUnboundedSender<Message>,
    started: Instant,
    waiting: BTreeMap<RequestId, (Mode, oneshot::Sender<Acquired>)>,
    users: BTreeMap<RequestId, User>,
    releasing: BTreeMap<RequestId, oneshot::Sender<()>>,
    proofs: BTreeMap<Key, EvictionProof>,
    /// When the leases of the owners that the current recovery pass found dead have ended.
    leases_end: Option<Instant>,
    leaving: Vec<oneshot::Sender<()>>,
    ended: bool,
}

impl Task {
    pub(super) fn new(
        space: Arc<dyn LockSpace>,
        key: Key,
        area: Area,
        config: LocksConfig,
        sender: WeakUnboundedSender<Message>,
    ) -> Self {
        Self {
            space,
            machine: Machine::new(Config { key, area, keep: config.keep, pace: config.pace }),
            config,
            sender,
            started: Instant::now(),
            waiting: BTreeMap::new(),
            users: BTreeMap::new(),
            releasing: BTreeMap::new(),
            proofs: BTreeMap::new(),
            leases_end: None,
            leaving: Vec::new(),
            ended: false,
        }
    }

    /// Runs until all handles are dropped and this node has no entries left on the LUN.
    pub(super) async fn run(mut self, mut inbox: UnboundedReceiver<Message>) {
        let mut running: JoinSet<(CommandId, Answer)> = JoinSet::new();
        let (space, mut open) = (Arc::clone(&self.space), true);
        let mut ended = space.ended();
        loop {
            self.machine.advance(self.started.elapsed());
            self.dispatch_events();
            while let Some((id, command)) = self.machine.poll_command() {
                let run = self.execute(command);
                running.spawn(async move { (id, run.await) });
            }
            if self.machine.is_idle() {
                for reply in self.leaving.drain(..) {
                    // Ignore a send error, because the caller may have stopped waiting.
                    let _ = reply.send(());
                }
                if !open {
                    return;
                }
            }
            let next = self.machine.deadline().map(|at| self.started + at);
            tokio::select! {
                message = inbox.recv(), if open => match message {
                    Some(message) => self.handle_message(message),
                    None => {
                        open = false;
                        self.machine.keep_nothing();
                    }
                },
                Some(Ok((id, answer))) = running.join_next() => self.machine.answer(id, answer),
                () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {}
                () = &mut ended, if !self.ended => self.machine.lose(),
            }
        }
    }

    fn handle_message(&mut self, message: Message) {
        match message {
            Message::Acquire { reply, .. } if self.ended => drop(reply.send(Err(AcquireError::Ended))),
            Message::Acquire { resource, span, mode, patient, reply } => {
                let id = self.machine.acquire(&resource, span, mode, patient);
                self.waiting.insert(id, (mode, reply));
            }
            // The locks are already lost, so just drop the reply channel, which wakes the caller.
            Message::Convert(..) | Message::Release(..) if self.ended => {}
            Message::Convert(id, mode, reply) => {
                if let Some(user) = self.users.get_mut(&id) {
                    user.upgrade = reply;
                    self.machine.convert(id, mode);
                }
            }
            Message::Release(id, reply) => {
                // Ignore a duplicate release. The guard's `Drop` sends one after `Lock::release`.
                if self.users.remove(&id).is_some() {
                    self.releasing.extend(reply.map(|reply| (id, reply)));
                    self.machine.release(id);
                }
            }
            Message::Departed(departure) => self.depart(departure),
            Message::Look => self.machine.look(),
            Message::Leave(reply) => {
                self.machine.keep_nothing();
                self.leaving.push(reply);
            }
        }
    }

    fn depart(&mut self, departure: EvictionProof) {
        let victim = departure.victim();
        self.proofs.insert(victim, departure);
        self.machine.depart(victim);
    }

    fn execute(&mut self, command: Command) -> Pin<Box<dyn Future<Output = Answer> + Send>> {
        let space = Arc::clone(&self.space);
        // Only a recovery pass reads several blocks, as its first step.
        if matches!(command, Command::Read { blocks: 2.., .. }) {
            self.leases_end = None;
        }
        match command {
            Command::Read { block, blocks } => Box::pin(async move {
                let space = &space;
                let read = |block, blocks| async move {
                    match space.read(block, blocks).await {
                        Answer::Data(data) => Ok(data),
                        other => Err(other),
                    }
                };
                let block_len = space.area().map_or(u32::MAX, Area::block_len);
                read_settled(block, blocks, block_len, read).await.map_or_else(|other| other, Answer::Data)
            }),
            Command::CompareAndWrite { block, expected, new } => {
                Box::pin(async move { space.compare_and_write(block, expected, new).await })
            }
            Command::ReadKeys => Box::pin(async move { space.keys().await }),
            Command::Fence { victim } => match self.proofs.remove(&victim) {
                Some(departure) => Box::pin(async move { space.fence(departure).await }),
                None => Box::pin(async { Answer::Failed("there is no proof of its eviction".into()) }),
            },
            Command::Recover { victim, locks } => {
                // The victim's key is gone, but another node may have fenced it only a moment ago.
                let end = *self.leases_end.get_or_insert_with(|| Instant::now() + space.lease_timeout());
                let recover = self.config.recover.clone();
                Box::pin(async move {
                    if end > Instant::now() {
                        sleep_until(end).await;
                    }
                    let Some(recover) = recover else { return Answer::Good };
                    recover(victim, locks).await.map_or_else(Answer::Failed, |()| Answer::Good)
                })
            }
        }
    }

    fn dispatch_events(&mut self) {
        // Cancel requests whose futures were dropped.
        let gone = self.waiting.iter().filter(|(_, (_, reply))| reply.is_closed()).map(|(id, _)| *id);
        for id in gone.collect::<Vec<_>>() {
            self.waiting.remove(&id);
            self.machine.release(id);
        }
        while let Some(event) = self.machine.poll_event() {
            self.handle_event(event);
        }
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Granted { id } => self.grant(id),
            Event::Refused { id, by } => self.refuse(id, AcquireError::Held { by }),
            Event::Failed { id, error } => self.refuse(id, error.into()),
            Event::Wanted { id, mode } => self.change(id, |state| state.wanted = Some(mode)),
            Event::Converted { id, mode } => {
                self.change(id, |state| (state.mode, state.wanted) = (mode, None));
                self.converted(id, true);
            }
            Event::NotConverted { id } => self.converted(id, false),
            Event::Released { id } => drop(self.releasing.remove(&id).map(|reply| reply.send(()))),
            Event::Silent { owner } => {
                let departure = self.config.judge.as_ref().and_then(|judge| judge(owner));
                tracing::debug!(%owner, departed = departure.is_some(), "the owner of a lock does not respond");
                if let Some(departure) = departure {
                    self.depart(departure);
                }
            }
            Event::Recovered { owner } => tracing::info!(%owner, "released the locks of a failed node"),
            Event::NotRecovered { reason } => {
                tracing::warn!(%reason, "cannot release the locks of a failed node; retrying");
            }
            Event::Lost => {
                self.ended = true;
                self.users.values().for_each(|user| user.state.send_modify(|state| state.ended = true));
                self.waiting.retain(|_, _| false);
                self.releasing.clear();
            }
        }
    }

    fn grant(&mut self, id: RequestId) {
        let (Some((mode, reply)), Some(sender)) = (self.waiting.remove(&id), self.sender.upgrade()) else {
            return self.machine.release(id);
        };
        let (publisher, state) = watch::channel(LockState { mode, wanted: None, ended: false });
        self.users.insert(id, User { state: publisher, upgrade: None });
        // If the receiver is gone, dropping the guard releases the lock.
        drop(reply.send(Ok(Lock { id, sender, state })));
    }

    fn refuse(&mut self, id: RequestId, error: AcquireError) {
        if let Some((_, reply)) = self.waiting.remove(&id) {
            drop(reply.send(Err(error)));
        }
    }

    fn change(&self, id: RequestId, change: impl FnOnce(&mut LockState)) {
        if let Some(user) = self.users.get(&id) {
            user.state.send_modify(change);
        }
    }

    fn converted(&mut self, id: RequestId, done: bool) {
        if let Some(reply) = self.users.get_mut(&id).and_then(|user| user.upgrade.take()) {
            let _ = reply.send(done);
        }
    }
}
