//! Task management functions across logical units and sessions (SAM-5 §7; RFC 7143 §4.2.3, §11.5).

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use lunkeep_common::name::Cid;
use lunkeep_common::pdu::InitiatorTaskTag;
use lunkeep_common::pdu::task_management::{TaskManagementFunction, TaskManagementResult};
use lunkeep_common::scsi::Lun;

use super::session::SessionHandle;
use super::shared::Shared;
use crate::device::{NexusId, Reset, TaskId};
use crate::lun::unit::{Draining, Ended, Transport as _, Unit, drop_later};
use crate::lun::{gateway, reservations};
use crate::session::{ManagementScope, TaskHandle};
use crate::store::Abort;
use crate::tasks;
use crate::topology::config::ColdResetPolicy;

/// Starts a task management function. The tasks are aborted immediately, before any later request is
/// processed. The response is sent once their writes have drained.
pub(super) fn start(
    shared: &Arc<Shared>,
    session: &Arc<SessionHandle>,
    cid: Cid,
    itt: InitiatorTaskTag,
    function: TaskManagementFunction,
    scope: ManagementScope,
) {
    if function == TaskManagementFunction::TargetColdReset && !may_reset_cold(shared, session) {
        tracing::warn!(initiator = %session.initiator, "TARGET COLD RESET refused: it could release reservations of other initiators");
        let refused = TaskManagementResult::AuthorizationFailed;
        session.lock().task_management_done(cid, itt, refused);
        return session.wake();
    }
    let everywhere = on_all_gateways(session, function, scope);
    let ended = abort(session, function, scope).map(|ended| {
        notify_fast_abort(shared, session, &ended);
        drop_ended_tasks(shared, ended)
    });
    let (session, shared) = (session.clone(), shared.clone());
    shared.clone().tasks.spawn(tasks::boxed(async move {
        let response = match ended {
            None => TaskManagementResult::LunDoesNotExist,
            Some(draining) => {
                let others =
                    join_all(everywhere.iter().map(|(unit, abort)| gateway::publish_abort(unit, *abort)));
                let others = tokio::time::timeout(shared.settings.drain_timeout, others);
                let (here, others) = tokio::join!(drain(&shared, draining), others);
                let drained = here && others.is_ok_and(|others| others.into_iter().all(|done| done));
                if drained { TaskManagementResult::FunctionComplete } else { TaskManagementResult::Rejected }
            }
        };
        let closing = sessions_to_close(&shared, &session, function, response);
        {
            // Respond and cancel under one lock, so that the initiator cannot continue in a session that is
            // about to close.
            let mut state = session.lock();
            state.task_management_done(cid, itt, response);
            closing.iter().for_each(|other| other.cancel.cancel());
        }
        session.wake();
    }));
}

fn may_reset_cold(shared: &Shared, session: &SessionHandle) -> bool {
    match shared.settings.cold_reset {
        ColdResetPolicy::Everyone => true,
        ColdResetPolicy::Nobody => false,
        ColdResetPolicy::Harmless => {
            // An initiator whose access was revoked must not close the sessions of others.
            let units = &session.view.now().units;
            !units.is_empty() && units.values().all(|unit| unit.lock().power_on_is_harmless(session.nexus))
        }
    }
}

/// The logical units on which `function` must also abort other gateways' tasks, each with the kind of abort.
fn on_all_gateways(
    session: &SessionHandle,
    function: TaskManagementFunction,
    scope: ManagementScope,
) -> Vec<(Arc<Unit>, Abort)> {
    let abort = match function {
        TaskManagementFunction::AbortTaskSet => return Vec::new(),
        TaskManagementFunction::ClearTaskSet => Abort::ClearTaskSet,
        _ => Abort::Reset,
    };
    let seen = session.view.now();
    let units: Vec<_> = match scope {
        ManagementScope::Task { .. } => Vec::new(),
        ManagementScope::LogicalUnit(lun) => seen.resolve(lun).into_iter().collect(),
        ManagementScope::Target => seen.units.values().collect(),
    };
    units.into_iter().map(|unit| (unit.clone(), abort)).collect()
}

/// Aborts the tasks in the function's scope; `None` if its LUN does not exist.
fn abort(
    session: &Arc<SessionHandle>,
    function: TaskManagementFunction,
    scope: ManagementScope,
) -> Option<Ended> {
    use TaskManagementFunction as Function;
    let (nexus, seen) = (session.nexus, session.view.now());
    // The units that are being removed come last. Only the session's own tasks on them are aborted.
    let (units, present): (Vec<_>, _) = match scope {
        ManagementScope::Task { lun, .. } => (seen.resolve_task(lun).collect(), 0),
        ManagementScope::LogicalUnit(lun) => {
            seen.resolve(lun).map(|_| (seen.resolve_units(lun).collect(), 1))?
        }
        ManagementScope::Target => (seen.all().collect(), seen.units.len()),
    };
    let mut ended = Ended::default();
    for (at, unit) in units.into_iter().enumerate() {
        ended.merge(unit.abort(|unit| match (scope, function) {
            (ManagementScope::Task { task, .. }, _) => unit.abort_task(nexus, TaskId(task.0)),
            _ if at >= present => unit.abort_task_set(nexus),
            (_, Function::AbortTaskSet) => unit.abort_task_set(nexus),
            (_, Function::ClearTaskSet) => unit.clear_task_set(nexus),
            (_, Function::TargetWarmReset) => unit.reset(Reset::TargetWarm, nexus),
            (_, Function::TargetColdReset) => unit.reset(Reset::TargetCold, nexus),
            _ => unit.reset(Reset::LogicalUnit, nexus),
        }));
    }
    Some(ended)
}

/// Sends FastAbort notifications to the other sessions whose tasks were aborted without a status.
fn notify_fast_abort(shared: &Shared, session: &SessionHandle, ended: &Ended) {
    let mut to_notify: BTreeMap<(NexusId, Lun), Vec<Cid>> = BTreeMap::new();
    let tasks = ended.gone.iter().chain(ended.draining.iter().map(|(task, _)| task));
    for task in tasks.filter(|task| task.nexus != session.nexus && task.status.is_none()) {
        let Some(other) = shared.sessions.of_nexus(task.nexus) else { continue };
        let Some((lun, cid)) = other.lock().allegiance(TaskHandle(task.task.0)) else { continue };
        let cids = to_notify.entry((task.nexus, lun)).or_default();
        if !cids.contains(&cid) {
            cids.push(cid);
        }
    }
    for ((nexus, lun), cids) in to_notify {
        if let Some(other) = shared.sessions.of_nexus(nexus) {
            other.lock().tasks_terminated(lun, &cids);
            other.wake();
        }
    }
}

/// Removes the ended tasks from their sessions, and resumes the tasks that were waiting for them. Returns the
/// tasks to [`drain`].
pub(super) fn drop_ended_tasks(shared: &Arc<Shared>, ended: Ended) -> Draining {
    ended.gone.iter().for_each(|task| shared.sessions.drop_task(task));
    for (unit, resumed, waits) in ended.resumed {
        reservations::resume(&unit, resumed, waits);
    }
    ended.draining
}

/// Waits for the tasks' writes and removes the tasks from their sessions. Returns false on timeout; the
/// remaining tasks are then removed as they finish.
pub(super) async fn drain(shared: &Arc<Shared>, draining: Draining) -> bool {
    tokio::time::timeout(shared.settings.drain_timeout, drained_fully(shared, draining)).await.is_ok()
}

/// Like [`drain`], without a timeout.
pub(super) async fn drained_fully(shared: &Arc<Shared>, draining: Draining) {
    let dropped: Vec<_> =
        draining.into_iter().map(|(task, left)| drop_later(shared.transport(), task, left)).collect();
    for task in dropped {
        // This fails only when the runtime shuts down.
        let _ = task.await;
    }
}

/// The sessions to close after `function`: all sessions of the target after a successful TARGET COLD RESET
/// (RFC 7143 §11.5.1), and otherwise none.
fn sessions_to_close(
    shared: &Shared,
    session: &SessionHandle,
    function: TaskManagementFunction,
    response: TaskManagementResult,
) -> Vec<Arc<SessionHandle>> {
    if function != TaskManagementFunction::TargetColdReset
        || response != TaskManagementResult::FunctionComplete
    {
        return Vec::new();
    }
    let target = |session: &SessionHandle| session.target.as_ref().map(|port| port.name.clone());
    let own = target(session);
    shared.sessions.all().into_iter().filter(|other| target(other) == own).collect()
}
