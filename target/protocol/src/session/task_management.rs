//! Task management function requests (RFC 7143 §11.5, §11.6).
//!
//! Nothing of a covered task may follow the function's response (§11.5.1). The device cannot ensure that,
//! because it forgets a task before the session has its result. So the session ends those tasks itself.

use lunkeep_common::login::TaskReporting;
use lunkeep_common::name::Cid;
use lunkeep_common::pdu::async_message::AsyncEvent;
use lunkeep_common::pdu::reject::RejectReason;
use lunkeep_common::pdu::task_management::{TaskManagementFunction, TaskManagementResult};
use lunkeep_common::pdu::{InitiatorHeader, InitiatorTaskTag, TaskManagementRequest};
use lunkeep_common::scsi::Lun;
use lunkeep_common::serial::CmdSn;
use lunkeep_common::window::Arrival;

use super::event::{Event, ManagementScope};
use super::transmit::{Item, Message};
use super::{PendingRequest, Session, TaskHandle, is_same_lun};
use crate::limits;

/// A task management function that overtook earlier commands on other connections, and must still abort them.
///
/// RFC 7143 §4.2.3.3 has the target wait for those commands first. Running the function at once and dropping
/// them on arrival looks the same to the initiator, and also works if one of them never arrives.
#[derive(Debug)]
pub(super) struct Cutoff {
    /// The task tag of the task management request; `None` once the function has completed.
    request: Option<InitiatorTaskTag>,
    scope: ManagementScope,
    /// The CmdSN of the task management request.
    before: CmdSn,
}

impl ManagementScope {
    /// Whether it includes every task of the session on `lun`.
    fn includes(self, lun: Lun) -> bool {
        match self {
            Self::Task { .. } => false,
            Self::LogicalUnit(own) => is_same_lun(own, lun),
            Self::Target => true,
        }
    }
}

impl Cutoff {
    fn ends(&self, header: &InitiatorHeader) -> bool {
        let InitiatorHeader::ScsiCommand(command) = header else { return false };
        self.scope.includes(command.lun) && !command.immediate && command.cmd_sn < self.before
    }
}

impl Session {
    pub(super) fn receive_task_management(
        &mut self,
        cid: Cid,
        request: &TaskManagementRequest,
    ) -> Result<(), RejectReason> {
        use TaskManagementFunction as Function;
        if self.cutoffs.len() >= limits::REQUESTS_PER_SESSION_MAX {
            return Err(RejectReason::ImmediateCommandReject);
        }
        self.begin_request(cid, request.itt)?;
        let scope = match request.function {
            Function::AbortTask => self.referenced_task(request),
            Function::AbortTaskSet | Function::ClearTaskSet | Function::LogicalUnitReset => {
                Ok(ManagementScope::LogicalUnit(request.lun))
            }
            Function::TargetWarmReset | Function::TargetColdReset => Ok(ManagementScope::Target),
            Function::TaskReassign => {
                let response = self.reassign(cid, request);
                self.task_management_done(cid, request.itt, response);
                self.resume_reassigned();
                return Ok(());
            }
            // NormACA is not offered in INQUIRY, so no ACA is ever in effect.
            Function::ClearAca | Function::Other(_) => Err(TaskManagementResult::NotSupported),
        };
        let is_fenced = match scope {
            Ok(ManagementScope::Task { task, .. }) => self.tasks.get(&task).is_none_or(|it| it.cid != cid),
            // A cold reset closes the connections, which could then not confirm the fence.
            Ok(_) => request.function != Function::TargetColdReset,
            // The task's status may be under way on another connection.
            Err(response) => response == TaskManagementResult::TaskDoesNotExist,
        };
        let aborts = scope.ok().map(|scope| (scope, self.numbers.next()));
        let (itt, function) = (request.itt, request.function);
        self.requests.insert(itt, PendingRequest { cid, logs_out: None, aborts, is_fenced });
        match scope {
            Ok(scope) => {
                if function != Function::AbortTask {
                    self.cut_off(request, scope);
                }
                self.events.push_back(Event::TaskManagement { cid, itt, function, scope });
            }
            Err(response) => self.task_management_done(cid, itt, response),
        }
        Ok(())
    }

    /// Reports the result of a task management function. Success ends the tasks that it covers.
    pub fn task_management_done(&mut self, cid: Cid, itt: InitiatorTaskTag, response: TaskManagementResult) {
        let Some(request) = self.requests.remove(&itt) else { return };
        self.finish_cutoff(itt, response);
        if let (Some((scope, before)), TaskManagementResult::FunctionComplete) = (request.aborts, response) {
            self.end_covered(scope, before);
        }
        let item = Item::TaskManagementResponse { itt, response };
        if request.is_fenced { self.push_fenced(cid, item) } else { self.push(cid, item) }
    }

    /// Reports that the task, a PREEMPT AND ABORT, has aborted the other tasks of this session on its LUN.
    pub fn aborted_by(&mut self, handle: TaskHandle) {
        let Some(task) = self.tasks.get_mut(&handle) else { return };
        task.is_fenced = true;
        let scope = ManagementScope::LogicalUnit(task.lun);
        self.end_covered(scope, handle);
    }

    /// Ends the tasks in `scope` that are older than `before`. A queued status without data is left to go
    /// first, as it may carry a unit attention. Data is not, because other PDUs overtake it.
    fn end_covered(&mut self, scope: ManagementScope, before: TaskHandle) {
        self.lose_tasks(|task| {
            let is_named = scope == ManagementScope::Task { task: task.handle, lun: task.lun };
            let goes_first = task.answering && task.answer.as_ref().is_some_and(|it| it.data_in.is_empty());
            (is_named || scope.includes(task.lun) && task.handle < before) && !goes_first
        });
    }

    fn cut_off(&mut self, request: &TaskManagementRequest, scope: ManagementScope) {
        let (due, last) = (self.window.exp_cmd_sn(), self.window.max_cmd_sn());
        // Add a `Cutoff` only if commands sent before this request have yet to arrive. Add none if the
        // request's CmdSN is beyond the command window, where no command can have been sent.
        if request.cmd_sn > due && request.cmd_sn <= last.next() {
            self.cutoffs.push(Cutoff { request: Some(request.itt), scope, before: request.cmd_sn });
        }
    }

    /// Updates the `Cutoff` of a completed task management function. On failure, removes the cutoff. On
    /// success, discards the held commands that the function aborted, so that their tags can be reused.
    fn finish_cutoff(&mut self, itt: InitiatorTaskTag, response: TaskManagementResult) {
        let Some(at) = self.cutoffs.iter().position(|cutoff| cutoff.request == Some(itt)) else { return };
        let mut cutoff = self.cutoffs.remove(at);
        if response == TaskManagementResult::FunctionComplete {
            self.drop_held(|_, header| cutoff.ends(header));
            cutoff.request = None;
            self.cutoffs.push(cutoff);
        }
    }

    /// Whether this command was aborted by a task management function that was sent after it but ran first.
    pub(super) fn is_aborted_by_tmf(&self, header: &InitiatorHeader) -> bool {
        self.cutoffs.iter().any(|cutoff| cutoff.ends(header))
    }

    /// Stops tracking each task management function once all commands sent before it have arrived.
    pub(super) fn forget_cutoffs(&mut self) {
        let due = self.window.exp_cmd_sn();
        self.cutoffs.retain(|cutoff| cutoff.before > due);
    }

    /// If FastAbort was negotiated, reports on each of these connections that another nexus aborted tasks on
    /// the LUN (RFC 7143 §4.2.3.4, §11.9.1).
    pub fn tasks_terminated(&mut self, lun: Lun, cids: &[Cid]) {
        if self.parameters.task_reporting == TaskReporting::FastAbort {
            for &cid in cids {
                self.push(cid, Item::Message(Message { lun, ..Message::new(AsyncEvent::TasksTerminated) }));
            }
        }
    }

    /// The logical unit and connection of a task that has not been answered.
    #[must_use]
    pub fn allegiance(&self, task: TaskHandle) -> Option<(Lun, Cid)> {
        self.tasks.get(&task).map(|task| (task.lun, task.cid))
    }

    /// Finds the task of an ABORT TASK. A missing task has either completed or not arrived yet (RFC 7143
    /// §11.5.4, §11.6.1).
    fn referenced_task(
        &mut self,
        request: &TaskManagementRequest,
    ) -> Result<ManagementScope, TaskManagementResult> {
        let handle = self.by_itt.get(&request.referenced_task_tag);
        let Some(task) = handle.and_then(|handle| self.tasks.get(handle)) else {
            // If RefCmdSN names an earlier command that has not been delivered yet, treat that command as
            // received and aborted.
            let missing = request.ref_cmd_sn;
            let due = missing >= self.window.exp_cmd_sn() && missing < request.cmd_sn;
            if due && self.window.arrive(missing, false) != Arrival::OutOfWindow {
                // Release the aborted command's window slot here only if ExpCmdSN has moved past it.
                // Otherwise `deliver_held` releases the slot later.
                self.held.remove(&missing);
                self.early_data.remove(&request.referenced_task_tag);
                if self.window.exp_cmd_sn() > missing {
                    self.window.reopen();
                }
                return Err(TaskManagementResult::FunctionComplete);
            }
            return Err(TaskManagementResult::TaskDoesNotExist);
        };
        Ok(ManagementScope::Task { task: task.handle, lun: task.lun })
    }
}
