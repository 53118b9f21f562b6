//! Connection and session teardown: logout, connection loss, and draining of their I/O.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use lunkeep_common::name::Cid;
use lunkeep_common::pdu::InitiatorTaskTag;
use lunkeep_common::pdu::logout::{LogoutReason, LogoutResult};

use super::session::{Link, SessionHandle};
use super::shared::Shared;
use super::task_management;
use crate::device::TaskId;
use crate::lun::unit::{Draining, Ended};
use crate::session::{LogoutEnds, LostTask, Session};
use crate::tasks;
use crate::telemetry::events::{Event, EventKind};
use crate::telemetry::ports::Ending;
use crate::telemetry::summary::{self, Summary};

/// Keeps a session open during a login that joins it. The login may be reinstating the session's only
/// connection (RFC 7143 §6.3.4).
#[derive(Debug)]
pub(super) struct Joining {
    session: Arc<SessionHandle>,
    shared: Arc<Shared>,
}

impl Joining {
    pub(super) fn new(session: &Arc<SessionHandle>, shared: &Arc<Shared>) -> Self {
        session.joining.fetch_add(1, Ordering::SeqCst);
        Self { session: session.clone(), shared: shared.clone() }
    }
}

impl Drop for Joining {
    fn drop(&mut self) {
        self.session.joining.fetch_sub(1, Ordering::SeqCst);
        // Close the session if a failed login has left it without connections.
        if self.session.lock().is_over() {
            let (session, shared) = (self.session.clone(), self.shared.clone());
            self.shared.tasks.spawn(tasks::boxed(async move {
                close_if_over(&session, &shared).await;
            }));
        }
    }
}

/// Cleans up after a socket closed: ends or suspends the connection's tasks. Also closes the session if it
/// has no other connection and no state to recover.
pub(super) async fn disconnect(session: &Arc<SessionHandle>, shared: &Arc<Shared>, link: &Arc<Link>) {
    let ending = {
        let mut machine = session.lock();
        if session.cancel.is_cancelled() {
            machine.end();
        }
        machine.is_ending()
    };
    let left = end_tasks(session, shared, |machine| machine.remove_connection(link.cid, Instant::now()));
    await_drain(session, shared, left).await;
    session.links().retain(|other| !Arc::ptr_eq(other, link));
    link.closed.send_replace(true);
    if ending {
        session.cancel.cancel();
    }
    if close_if_over(session, shared).await {
        return;
    }
    session.wake();
    if session.lock().poll_retention().is_some() {
        shared.tasks.spawn(tasks::boxed(retain_tasks(session.clone(), shared.clone())));
    }
}

/// Closes the session if it has no connection and no state to recover. Returns whether it did.
async fn close_if_over(session: &SessionHandle, shared: &Arc<Shared>) -> bool {
    {
        let mut machine = session.lock();
        if !machine.is_over() || session.joining.load(Ordering::SeqCst) > 0 {
            return false;
        }
        machine.end();
    }
    await_drain(session, shared, detach(session, shared)).await;

    shared.sessions.remove(session);
    if !session.closed.send_replace(true) {
        tracing::info!(initiator = %session.initiator, "session ended");
        report_end(shared, session);
    }
    true
}

pub(super) fn report_login(shared: &Shared, session: &SessionHandle, alias: Option<&str>) {
    let known = (&shared.events.ports, &shared.events.timelines);
    let (text, summary) = match &session.target {
        Some(port) => (
            "session began",
            summary::login(known, &session.initiator, port, alias, session.counters.clone()),
        ),
        None => ("discovery session began", summary::discovery("discovery session began")),
    };
    report(shared, session, text, summary);
}

fn report_end(shared: &Shared, session: &SessionHandle) {
    let ending = if session.has_left.load(Ordering::Relaxed) {
        Ending::Logout
    } else if session.is_evicted.load(Ordering::Relaxed) {
        Ending::Eviction
    } else {
        Ending::Loss
    };
    let known = (&shared.events.ports, &shared.events.timelines);
    let summary = match &session.target {
        Some(port) => summary::logout(known, &session.initiator, port, ending),
        None => summary::discovery("discovery session ended"),
    };
    report(shared, session, "session ended", summary);
}

fn report(shared: &Shared, session: &SessionHandle, text: &str, summary: Summary) {
    let target = session.target.as_ref().map(|port| port.name.to_string()).unwrap_or_default();
    let entry = Event::new(EventKind::Session, target, session.initiator.to_string(), text.into());
    shared.events.add(Event { summary, ..entry });
}

/// Aborts the tasks of a lost connection, and returns those with writes in flight. Event processing is paused
/// meanwhile; otherwise a command that is about to start would be neither aborted nor drained.
fn end_tasks(
    session: &Arc<SessionHandle>,
    shared: &Arc<Shared>,
    end: impl FnOnce(&mut Session) -> Vec<LostTask>,
) -> Draining {
    let _paused = session.pumping();
    let lost = end(&mut session.lock());
    let mut ended = Ended::default();
    for LostTask { task, lun } in lost {
        for unit in session.view.now().resolve_task(lun) {
            ended.merge(unit.abort(|unit| unit.abort_task(session.nexus, TaskId(task.0))));
        }
    }
    task_management::drop_ended_tasks(shared, ended)
}

/// Releases a cancelled session's I_T nexus, so that a new login can use it. The old session closes when its
/// writes have drained. Until then, the new session's commands to the affected LUNs wait.
pub(super) fn supersede(session: &SessionHandle, shared: &Arc<Shared>) {
    let _paused = session.pumping();
    session.lock().end();
    // Do not wait for the writes in flight here: the old session's teardown drains them.
    drop(detach(session, shared));
    shared.sessions.release_nexus(session);
}

/// Waits without a time limit for the tasks to drain.
async fn await_drain(session: &SessionHandle, shared: &Arc<Shared>, draining: Draining) {
    let left = task_management::drained_fully(shared, draining);
    tokio::pin!(left);
    if tokio::time::timeout(shared.settings.drain_timeout, &mut left).await.is_err() {
        tracing::error!(
            initiator = %session.initiator,
            "I/O of a closed connection is still in progress; the initiator cannot use that LUN until it completes"
        );
        left.await;
    }
}

pub(super) fn log_out(
    session: &Arc<SessionHandle>,
    shared: &Arc<Shared>,
    cid: Cid,
    itt: InitiatorTaskTag,
    reason: LogoutReason,
    subject: Cid,
) {
    let (session, shared) = (session.clone(), shared.clone());
    shared.clone().tasks.spawn(tasks::boxed(async move {
        let own = subject == cid;
        if reason == LogoutReason::CloseSession && !session.is_evicted.load(Ordering::Relaxed) {
            report_logout(&session);
        }
        let drained = match reason {
            LogoutReason::CloseSession => task_management::drain(&shared, detach(&session, &shared)).await,
            LogoutReason::CloseConnection => {
                let left = end_tasks(&session, &shared, |machine| machine.end_tasks_of(subject));
                task_management::drain(&shared, left).await
            }
            LogoutReason::RemoveForRecovery => session.lock().suspend_connection(subject, Instant::now()),
        };
        if !own && let Some(link) = session.link(subject) {
            link.cancel.cancel();
            // This wait cannot fail, since the sender lives as long as `link`.
            let _ = link.closed.subscribe().wait_for(|&closed| closed).await;
        }
        let response = if drained { LogoutResult::Closed } else { LogoutResult::CleanupFailed };
        let ends = {
            // Check for the last connection and complete the logout under one lock, so that no connection
            // joins in between.
            let mut machine = session.lock();
            let last = own && machine.is_last(cid);
            let ends = match reason {
                LogoutReason::CloseSession => LogoutEnds::Session,
                LogoutReason::CloseConnection if last => LogoutEnds::Session,
                _ if own => LogoutEnds::Connection,
                _ => LogoutEnds::OtherConnection,
            };
            if ends == LogoutEnds::Session && !session.is_evicted.load(Ordering::Relaxed) {
                session.has_left.store(true, Ordering::Relaxed);
            }
            machine.logout_done(cid, itt, response, ends);
            ends
        };
        // Closing the last connection ends the session too.
        if reason != LogoutReason::CloseSession && session.has_left.load(Ordering::Relaxed) {
            report_logout(&session);
        }
        session.wake();
        if !drained && reason != LogoutReason::RemoveForRecovery {
            // The drain timed out, but close the connection or session anyway, because its tasks were aborted
            // without responses.
            match (ends, session.link(cid)) {
                (LogoutEnds::Connection, Some(link)) => link.cancel.cancel(),
                (LogoutEnds::Session, _) => session.cancel.cancel(),
                _ => {}
            }
        }
    }));
}

/// Tells the session's LUNs that it ends of its own accord.
fn report_logout(session: &SessionHandle) {
    for unit in session.view.now().all() {
        unit.change_attachments(|attachments| attachments.log_out(session.nexus));
    }
}

/// Detaches the nexus from every LUN, and returns the tasks with writes in flight.
fn detach(session: &SessionHandle, shared: &Arc<Shared>) -> Draining {
    let mut ended = Ended::default();
    for unit in session.view.end() {
        ended.merge(unit.abort(|unit| unit.detach(session.nexus)));
    }
    task_management::drop_ended_tasks(shared, ended)
}

/// Retains the tasks of lost connections for reassignment, and ends them when the retention time expires.
async fn retain_tasks(session: Arc<SessionHandle>, shared: Arc<Shared>) {
    loop {
        let Some(until) = session.lock().poll_retention() else { return };
        tokio::select! {
            () = tokio::time::sleep_until(until.into()) => {}
            () = session.cancel.cancelled() => session.lock().end(),
        }
        let left = end_tasks(&session, &shared, |machine| machine.handle_retention(Instant::now()));
        await_drain(&session, &shared, left).await;
        if close_if_over(&session, &shared).await || session.cancel.is_cancelled() {
            return;
        }
    }
}
