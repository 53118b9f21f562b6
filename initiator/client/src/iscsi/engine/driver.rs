//! The task that drives one session.

use lunkeep_common::pdu::task_management::{TaskManagementFunction, TaskManagementResult};
use lunkeep_common::scsi::Lun;
use lunkeep_common::text::{Pairs, TargetAddress};
use rustc_hash::FxHashMap;
use tokio::sync::{mpsc, oneshot, watch};
use tracing::{debug, info};

use super::direct::{Direct, now};
use super::error::{Error, LostCause};
use super::pending::{close_and_drain, yield_to_callers};
use crate::iscsi::commands::{Completion, Request};
use crate::iscsi::session::{
    Event, FullFeature, SessionError, SubmitError, TaskFailure, TextFailure, Ticket,
};

/// A message from a handle to the task.
pub(super) enum Message {
    Command { id: u64, lun: Lun, request: Request, reply: Reply<Result<Completion, TaskFailure>> },
    Manage { function: TaskManagementFunction, lun: Lun, reply: Reply<TaskManagementResult> },
    Text { pairs: Pairs, reply: Reply<Result<Pairs, TextFailure>> },
    Logout,
}

/// A reply channel. It is dropped unused if the session ends.
pub(super) type Reply<T> = oneshot::Sender<Result<T, SubmitError>>;

/// The reply channel of an outstanding request.
enum Waiting {
    Command(u64, Reply<Result<Completion, TaskFailure>>),
    Management(Reply<TaskManagementResult>),
    Text(Reply<Result<Pairs, TextFailure>>),
}

pub(super) struct Driver {
    pub(super) direct: Direct,
    pub(super) messages: mpsc::Receiver<Message>,
    /// IDs of commands whose callers have dropped them.
    pub(super) abandoned: mpsc::UnboundedReceiver<u64>,
    /// Set when the session ends, before the outstanding reply channels are dropped.
    pub(super) end: watch::Sender<Option<Error>>,
}

impl Driver {
    /// Not `async`, so that the task is compiled in this crate, which is optimised for speed.
    pub(super) fn start(self) {
        tokio::spawn(self.run());
    }

    /// Runs the session to its end.
    async fn run(mut self) {
        let mut waiting = FxHashMap::default();
        let cause = match self.drive(&mut waiting).await {
            Ok(()) => LostCause::Session(SessionError::LoggedOut),
            Err(cause) => cause,
        };
        let error = self.direct.lost(cause);
        debug!(%error, "session ended");
        self.end.send_replace(Some(error));
        drop(waiting);
        close_and_drain(&mut self.messages).await;
    }

    async fn drive(&mut self, waiting: &mut FxHashMap<Ticket, Waiting>) -> Result<(), LostCause> {
        let mut handles = true;
        loop {
            let mut answered = 0;
            while let Some(event) = self.direct.poll_event() {
                if event == Event::LoggedOut {
                    return Ok(());
                }
                answer(waiting, event, self.direct.portal());
                answered += 1;
            }
            yield_to_callers(answered).await;
            // Drain the channel first, so that its commands are sent in one batch.
            for _ in 0..self.messages.len() {
                if self.direct.machine().has_room()
                    && let Ok(message) = self.messages.try_recv()
                {
                    take(self.direct.machine_mut(), waiting, message);
                }
            }
            let listens = handles && self.direct.machine().has_room();
            tokio::select! {
                step = self.direct.step(None) => step?,
                Some(id) = self.abandoned.recv() => abort(&mut self.direct, waiting, id),
                message = self.messages.recv(), if listens => match message {
                    Some(message) => take(self.direct.machine_mut(), waiting, message),
                    None => {
                        handles = false;
                        self.direct.logout();
                    }
                },
            }
        }
    }
}

fn take(machine: &mut FullFeature, waiting: &mut FxHashMap<Ticket, Waiting>, message: Message) {
    let (ticket, waiter) = match message {
        // Skip a command whose caller has already dropped its future.
        Message::Command { reply, .. } if reply.is_closed() => return,
        Message::Command { id, lun, request, reply } => match machine.submit(lun, request, now()) {
            Ok(ticket) => (ticket, Waiting::Command(id, reply)),
            Err(error) => return send(reply, Err(error)),
        },
        Message::Manage { function, lun, reply } => match machine.manage(function, lun, now()) {
            Ok(ticket) => (ticket, Waiting::Management(reply)),
            Err(error) => return send(reply, Err(error)),
        },
        Message::Text { pairs, reply } => match machine.text(&pairs, now()) {
            Ok(ticket) => (ticket, Waiting::Text(reply)),
            Err(error) => return send(reply, Err(error)),
        },
        Message::Logout => return machine.logout(now()),
    };
    waiting.insert(ticket, waiter);
}

/// Aborts the command that a session handle submitted under `id`.
fn abort(direct: &mut Direct, waiting: &FxHashMap<Ticket, Waiting>, id: u64) {
    let is_it = |waiting: &Waiting| matches!(waiting, Waiting::Command(own, _) if *own == id);
    if let Some((&ticket, _)) = waiting.iter().find(|(_, waiting)| is_it(waiting)) {
        direct.abort(ticket);
    }
}

/// Sends a reply, ignoring a dropped receiver.
fn send<T>(reply: Reply<T>, result: Result<T, SubmitError>) {
    let _ = reply.send(result);
}

/// Routes an event to its reply channel.
fn answer(waiting: &mut FxHashMap<Ticket, Waiting>, event: Event, portal: &TargetAddress) {
    match event {
        Event::Command { ticket, result } => {
            if let Some(Waiting::Command(_, reply)) = waiting.remove(&ticket) {
                send(reply, Ok(result));
            }
        }
        Event::Management { ticket, result } => {
            if let Some(Waiting::Management(reply)) = waiting.remove(&ticket) {
                send(reply, Ok(result));
            }
        }
        Event::Text { ticket, result } => {
            if let Some(Waiting::Text(reply)) = waiting.remove(&ticket) {
                send(reply, Ok(result));
            }
        }
        Event::Message { message, .. } => {
            info!(%portal, event = %message.event, "asynchronous message from the target")
        }
        Event::LoggedOut => {}
    }
}
