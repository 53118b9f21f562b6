//! Executes the events of a session's state machine.

use std::sync::Arc;

use lunkeep_common::scsi::{Lun, Sense};

use super::session::SessionHandle;
use super::shared::Shared;
use super::{batch, commands, lifecycle, task_management};
use crate::device::{Completion, TaskId};
use crate::lun::unit::Ended;
use crate::session::{Event, TaskHandle};
use crate::tasks;

/// Dispatches all pending events from the session's state machine.
pub(super) fn pump(session: &Arc<SessionHandle>, shared: &Arc<Shared>) {
    let _one_at_a_time = session.pumping();
    loop {
        let mut machine = session.lock();
        let event = machine.poll_event();
        let followers = match &event {
            Some(Event::Command(first)) => batch::followers(&mut machine, first),
            _ => Vec::new(),
        };
        drop(machine);
        match event {
            None => return,
            Some(Event::Command(first)) if !followers.is_empty() => batch::begin(session, first, followers),
            Some(Event::Command(request)) => commands::begin(session, request),
            Some(Event::DataOut { task, lun, data }) => commands::data_out(session, task, lun, data),
            Some(Event::Abandon { task, lun, sense }) => abandon(session, shared, task, lun, sense),
            Some(Event::TaskManagement { cid, itt, function, scope }) => {
                task_management::start(shared, session, cid, itt, function, scope);
            }
            Some(Event::Logout { cid, itt, reason, subject }) => {
                lifecycle::log_out(session, shared, cid, itt, reason, subject);
            }
        }
    }
}

/// Fails a task that received invalid data. If the task has a write in flight, the response is sent after the
/// write completes.
fn abandon(session: &Arc<SessionHandle>, shared: &Arc<Shared>, handle: TaskHandle, lun: Lun, sense: Sense) {
    let task = TaskId(handle.0);
    let (seen, mut ended) = (session.view.now(), Ended::default());
    for unit in seen.resolve_task(lun) {
        ended.merge(unit.abort(|unit| unit.abort_task(session.nexus, task)));
    }
    // Keep the task in the session, so that it can be completed below.
    ended.gone.clear();
    let draining = task_management::drop_ended_tasks(shared, ended);
    // Transport errors also use the LUN's sense format (D_SENSE).
    let completion = seen.resolve(lun).map_or_else(
        || Completion::check_condition(sense.clone()),
        |unit| unit.lock().check_condition(sense.clone()),
    );
    if draining.is_empty() {
        return session.complete(task, completion);
    }
    let session = session.clone();
    shared.tasks.spawn(tasks::boxed(async move {
        for (_, left) in draining {
            // Ignore the error: it means that the logical unit was dropped, along with the task.
            let _ = left.await;
        }
        session.complete(task, completion);
    }));
}
