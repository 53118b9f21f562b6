//! Keeps PERSISTENT RESERVE commands from waiting behind I/O.
//!
//! They carry heartbeats and fences, which matter most when the storage is slow and the command window is
//! full. They therefore go to the front of the queue, and a session that has used one keeps the last slot of
//! its window for them. Immediate delivery (RFC 7143 §4.2.2.1) is no alternative: LIO checks the CmdSN of an
//! immediate SCSI command like that of any other.

use lunkeep_common::pdu::InitiatorTaskTag;
use lunkeep_common::pdu::scsi_command::TaskAttribute;
use lunkeep_common::scsi::opcode_table::{OpcodeSet, Operation};

use super::FullFeature;
use crate::iscsi::commands::Request;

const PERSISTENT_RESERVE: OpcodeSet =
    OpcodeSet::of(&[Operation::PersistentReserveInReadKeys, Operation::PersistentReserveOutRegister]);

fn has_priority(request: &Request) -> bool {
    request.attribute == TaskAttribute::Simple && PERSISTENT_RESERVE.contains(request.cdb[0])
}

impl FullFeature {
    /// Inserts a new task's tag into the send queue. PERSISTENT RESERVE commands overtake queued tasks, but
    /// only tasks with the SIMPLE attribute (SAM-5 §8.6).
    pub(super) fn enqueue(&mut self, tag: InitiatorTaskTag, request: &Request) {
        if !has_priority(request) {
            return self.queue.push_back(tag);
        }
        self.keeps_last_slot = true;
        let stays_ahead =
            |request: &Request| has_priority(request) || request.attribute != TaskAttribute::Simple;
        let mut queued = self.queue.iter().map(|tag| self.tasks.get(tag));
        let last = queued.rposition(|task| task.is_some_and(|task| stays_ahead(&task.request)));
        self.queue.insert(last.map_or(0, |at| at + 1), tag);
    }

    /// The next task to send, if the command window has room for it.
    pub(super) fn dequeue(&mut self) -> Option<InitiatorTaskTag> {
        let may_send = if self.cmd_sn == self.max_cmd_sn && self.keeps_last_slot {
            let next = self.tasks.get(self.queue.front()?);
            // The command window's last slot is reserved for PERSISTENT RESERVE commands. Make an exception
            // if no command is in flight, because no response would then arrive to advance MaxCmdSN.
            self.tasks.len() == self.queue.len() || next.is_none_or(|task| has_priority(&task.request))
        } else {
            self.cmd_sn <= self.max_cmd_sn
        };
        if may_send { self.queue.pop_front() } else { None }
    }
}
