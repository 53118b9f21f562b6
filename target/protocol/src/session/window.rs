//! Flow control through the command window.
//!
//! Each open slot lets the initiator send up to FirstBurstLength bytes of unsolicited data, and MaxCmdSN
//! cannot decrease (RFC 7143 §4.2.2.1). So a slot opens only when the memory budget has reserved memory for
//! that data (`Account::promise`).
//!
//! Commands on a hung LUN keep their slots. When they have closed the window, a few more slots open for
//! reservation commands and for the session's other LUNs.

use std::time::{Duration, Instant};

use lunkeep_common::pdu::ScsiCommand;
use lunkeep_common::scsi::Lun;
use lunkeep_common::scsi::opcode_table::{OpcodeSet, Operation};
use lunkeep_common::serial::CmdSn;
use lunkeep_common::window::CommandWindow;
use rustc_hash::FxHashMap;

use super::task::Task;
use super::{Session, SessionKind};

/// Commands that keep the window closed for this long count as hung.
const HUNG_AFTER: Duration = Duration::from_secs(2);

/// Extra slots that open when hung commands have closed the window.
const SPARE_SLOTS: u32 = 16;

/// Number of extra command window slots that open when a session's only LUN hangs, so that reservation
/// commands can still be sent. Smaller than `SPARE_SLOTS`, because these slots have no reserved memory and
/// the initiator may fill them with more writes.
const RESERVATION_SLOTS: u32 = 2;

/// Number of window updates after which the memory reserved for unsolicited data is recalculated, so that it
/// adapts to the number of sessions.
const RENEW_AFTER: u32 = 64;

/// Commands that do not need the LUN's storage.
const WITHOUT_STORAGE: OpcodeSet = OpcodeSet::of(&[
    Operation::Inquiry,
    Operation::ReportLuns,
    Operation::PersistentReserveInReadKeys,
    Operation::PersistentReserveOutRegister,
]);

#[derive(Debug)]
pub(super) struct FlowControl {
    /// The MaxCmdSN to advertise. It never exceeds the MaxCmdSN of [`CommandWindow`], which considers the
    /// queue depth but not the memory budget.
    max_cmd_sn: CmdSn,
    /// The ExpCmdSN and MaxCmdSN of `CommandWindow` when `max_cmd_sn` was last updated.
    updated_for: (CmdSn, CmdSn),
    /// Number of window slots for which the server's memory budget has reserved memory.
    promised: u32,
    /// Number of window updates since `promised` was last recalculated. `received` counts the unsolicited
    /// bytes over the same period.
    updates: u32,
    received: u64,
    closed_since: Option<Instant>,
    /// The number of hung commands of each LUN.
    hung: FxHashMap<Lun, usize>,
    /// The first LUN that received a command needing storage. `has_several_luns` is set once a second LUN
    /// does.
    first_lun: Option<Lun>,
    has_several_luns: bool,
}

impl FlowControl {
    pub(super) fn new(window: &CommandWindow) -> Self {
        Self {
            max_cmd_sn: window.max_cmd_sn(),
            updated_for: (window.exp_cmd_sn(), window.max_cmd_sn()),
            promised: 0,
            updates: 0,
            received: 0,
            closed_since: None,
            hung: FxHashMap::default(),
            first_lun: None,
            has_several_luns: false,
        }
    }

    /// Accounts for a command with `bytes` of immediate data, and returns whether to accept it. A command
    /// that needs a hung LUN's storage is refused, to keep the extra window slots free for other LUNs. A
    /// session that uses only one LUN is exempt, because QEMU fails a command after seven refusals.
    pub(super) fn admits(&mut self, command: &ScsiCommand, bytes: usize) -> bool {
        self.received +=
            if command.is_final { bytes as u64 } else { command.expected_data_transfer_length.into() };
        if WITHOUT_STORAGE.contains(command.cdb[0]) {
            return true;
        }
        self.has_several_luns |= *self.first_lun.get_or_insert(command.lun) != command.lun;
        !self.has_several_luns || self.hung.is_empty() || !self.hung.contains_key(&command.lun)
    }
}

impl Session {
    /// The last CmdSN that the initiator may use.
    pub const fn max_cmd_sn(&self) -> CmdSn {
        self.flow.max_cmd_sn
    }

    /// The number of slots from ExpCmdSN up to `last`.
    fn slots_up_to(&self, last: CmdSn) -> u32 {
        let next = self.window.exp_cmd_sn();
        if last >= next { last.next().distance_from(next) } else { 0 }
    }

    /// Initialises the command window. Call it before any MaxCmdSN has been sent.
    pub(super) fn open_window(&mut self) {
        self.flow.max_cmd_sn = self.window.exp_cmd_sn();
        self.renew_window();
        self.advertised_max_cmd_sn = self.flow.max_cmd_sn;
    }

    fn is_window_stale(&self) -> bool {
        self.flow.updated_for != (self.window.exp_cmd_sn(), self.window.max_cmd_sn())
    }

    /// Whether `cmd_sn` exceeds MaxCmdSN, even after advancing the window as far as possible.
    pub(super) fn is_beyond_window(&mut self, cmd_sn: CmdSn) -> bool {
        if cmd_sn > self.flow.max_cmd_sn {
            self.update_window();
        }
        cmd_sn > self.flow.max_cmd_sn
    }

    /// Advances MaxCmdSN as far as the queue depth and the memory budget allow.
    pub(super) fn update_window(&mut self) {
        if !self.is_window_stale() {
            return;
        }
        self.flow.updates += 1;
        let is_covered = self.slots_up_to(self.window.max_cmd_sn()) <= self.flow.promised
            && self.flow.received < self.bursts.first_burst_length.into()
            && self.flow.updates < RENEW_AFTER;
        if is_covered { self.advance_to(self.window.max_cmd_sn()) } else { self.renew_window() }
    }

    /// Whether unsolicited data was negotiated, so that open slots have memory reserved for it.
    pub(super) const fn takes_unsolicited(&self) -> bool {
        self.parameters.immediate_data || !self.parameters.initial_r2t
    }

    /// Recalculates the memory reserved for unsolicited data, and opens as many slots as that memory covers.
    pub(super) fn renew_window(&mut self) {
        let (open, wanted) =
            (self.slots_up_to(self.flow.max_cmd_sn), self.slots_up_to(self.window.max_cmd_sn()));
        let promised = match &self.memory {
            Some(memory) if self.takes_unsolicited() && self.kind == SessionKind::Normal => {
                let hung: usize = self.flow.hung.values().sum();
                let healthy = u32::try_from(self.tasks.len() - hung).unwrap_or(u32::MAX);
                let spare = if self.flow.has_several_luns { SPARE_SLOTS } else { RESERVATION_SLOTS };
                let spare = if hung > 0 { spare.saturating_sub(healthy).min(wanted) } else { 0 };
                let slots = open.max(spare)..=self.window.depth();
                memory.account.promise(self.bursts.first_burst_length.into(), slots)
            }
            _ => u32::MAX,
        };
        (self.flow.promised, self.flow.updates, self.flow.received) = (promised, 0, 0);
        self.advance_to(CmdSn(self.window.exp_cmd_sn().plus(wanted.min(promised)).0.wrapping_sub(1)));
    }

    fn advance_to(&mut self, last: CmdSn) {
        self.flow.updated_for = (self.window.exp_cmd_sn(), self.window.max_cmd_sn());
        if last > self.flow.max_cmd_sn {
            (self.flow.max_cmd_sn, self.flow.closed_since) = (last, None);
        }
    }

    /// Whether MaxCmdSN may have to be sent although no response is due.
    pub(super) fn has_window_update(&self) -> bool {
        let (known, last) = (self.advertised_max_cmd_sn, self.flow.max_cmd_sn);
        // While the memory budget limits the window, MaxCmdSN advances with every command, and responses
        // advertise it often enough. Send a separate update only if fewer than half of the open slots have
        // been advertised.
        let is_needed =
            last == self.window.max_cmd_sn() || 2 * self.slots_up_to(known) < self.slots_up_to(last);
        !self.ending
            && (self.is_window_stale() && last != self.window.max_cmd_sn() || known != last && is_needed)
    }

    /// When to call [`Session::handle_closed_window`].
    pub(super) fn window_timeout(&mut self, now: Instant) -> Option<Instant> {
        // A window with one free slot counts as closed, because Lunkeep's initiator keeps the last slot for
        // reservation commands.
        let is_closed = self.slots_up_to(self.flow.max_cmd_sn) <= 1 && !self.tasks.is_empty();
        self.flow.closed_since.take_if(|_| !is_closed);
        is_closed.then(|| *self.flow.closed_since.get_or_insert(now) + HUNG_AFTER)
    }

    /// Opens extra slots if hung commands have kept the command window closed for `HUNG_AFTER`.
    pub(super) fn handle_closed_window(&mut self, now: Instant) {
        if self.flow.closed_since.take_if(|since| now >= *since + HUNG_AFTER).is_none() {
            return;
        }
        // Mark the tasks as hung only if none has completed. A completed task shows that the window is full
        // because the initiator is not reading its responses.
        if self.flow.hung.is_empty()
            && !self.tasks.is_empty()
            && !self.tasks.values().any(|task| task.has_result())
        {
            for task in self.tasks.values_mut() {
                task.is_hung = true;
                *self.flow.hung.entry(task.lun).or_default() += 1;
            }
            // Reopen the window by releasing the slots of up to `SPARE_SLOTS` hung commands before they
            // complete.
            for task in
                self.tasks.values_mut().filter(|task| task.holds_window_slot).take(SPARE_SLOTS as usize)
            {
                task.holds_window_slot = false;
                self.window.reopen();
            }
        }
        self.renew_window();
    }

    /// Frees the slot of a task that has ended.
    pub(super) fn release_slot(&mut self, task: &Task) {
        if task.is_hung {
            self.flow.hung.retain(|lun, count| {
                *count -= usize::from(*lun == task.lun);
                *count > 0
            });
        }
        if task.holds_window_slot {
            self.window.reopen();
        }
    }
}
