//! The command window: the CmdSN that a target expects, and how many more commands it accepts (RFC 7143
//! §4.2.2.1).
//!
//! ```text
//!              ExpCmdSN                       MaxCmdSN
//!   Duplicate  | Deliver | Future (hole before)  |  OutOfWindow
//! ```
//!
//! The window classifies CmdSNs; the session stores the commands. It opens by one slot for each completed
//! command ([`CommandWindow::reopen`]), so MaxCmdSN never decreases.

use std::collections::HashSet;

use crate::serial::CmdSn;

/// What to do with a command that has just arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Arrival {
    /// In order: execute it, then call [`CommandWindow::release`] for the commands queued behind it.
    Deliver,
    /// An earlier CmdSN has not arrived yet, perhaps because it was sent on another connection of the
    /// session. Queue the command.
    Future,
    /// Already received: drop it silently.
    Duplicate,
    /// Beyond MaxCmdSN: drop it silently.
    OutOfWindow,
}

/// A session's command window: ExpCmdSN, MaxCmdSN and the CmdSNs that arrived out of order.
#[derive(Clone, Debug)]
pub struct CommandWindow {
    exp_cmd_sn: CmdSn,
    max_cmd_sn: CmdSn,
    ahead: HashSet<CmdSn>,
    depth: u32,
    /// The number of future command completions that must not advance MaxCmdSN, because it was already
    /// advanced for a command that the initiator then resent. See `take_beyond`.
    advances_to_skip: u32,
}

impl CommandWindow {
    /// Creates a window that expects `initial` first and accepts up to `depth` commands (1 to 2^31-1) at a
    /// time.
    #[must_use]
    pub fn new(initial: CmdSn, depth: u32) -> Self {
        let depth = depth.clamp(1, (1 << 31) - 1);
        Self {
            exp_cmd_sn: initial,
            max_cmd_sn: initial.plus(depth - 1),
            ahead: HashSet::new(),
            depth,
            advances_to_skip: 0,
        }
    }

    /// ExpCmdSN, for the header of every PDU to the initiator.
    #[must_use]
    pub const fn exp_cmd_sn(&self) -> CmdSn {
        self.exp_cmd_sn
    }

    /// MaxCmdSN, for the header of every PDU to the initiator.
    #[must_use]
    pub const fn max_cmd_sn(&self) -> CmdSn {
        self.max_cmd_sn
    }

    /// The window's capacity in commands.
    #[must_use]
    pub const fn depth(&self) -> u32 {
        self.depth
    }

    /// How many more commands the initiator may send now.
    #[must_use]
    pub fn room(&self) -> u32 {
        let open = self.max_cmd_sn.next().distance_from(self.exp_cmd_sn);
        open.saturating_sub(u32::try_from(self.ahead.len()).unwrap_or(u32::MAX))
    }

    /// Records the CmdSN of an arriving command and classifies it.
    ///
    /// An immediate command is delivered at once and uses no slot: its CmdSN is that of the next
    /// non-immediate command (RFC 7143 §4.2.2.1). The session limits the number of immediate commands.
    pub fn arrive(&mut self, cmd_sn: CmdSn, immediate: bool) -> Arrival {
        if immediate {
            return Arrival::Deliver;
        }
        if cmd_sn == self.exp_cmd_sn && self.max_cmd_sn >= cmd_sn {
            self.exp_cmd_sn = cmd_sn.next();
            return Arrival::Deliver;
        }
        if cmd_sn > self.max_cmd_sn {
            return Arrival::OutOfWindow;
        }
        if cmd_sn > self.exp_cmd_sn {
            return if self.ahead.insert(cmd_sn) { Arrival::Future } else { Arrival::Duplicate };
        }
        // A CmdSN exactly 2^31 away from ExpCmdSN is neither smaller nor larger, and counts as out of window.
        if cmd_sn < self.exp_cmd_sn { Arrival::Duplicate } else { Arrival::OutOfWindow }
    }

    /// If the command with ExpCmdSN has already arrived out of order, returns its CmdSN and advances
    /// ExpCmdSN. After each [`Arrival::Deliver`], call this until it returns `None`.
    pub fn release(&mut self) -> Option<CmdSn> {
        let next = self.exp_cmd_sn;
        // Skip the hash lookup in the common in-order case.
        (!self.ahead.is_empty() && self.ahead.remove(&next)).then(|| self.exp_cmd_sn.advance())
    }

    /// Forgets an out-of-order command that was lost with its connection, so that the initiator can resend it
    /// (RFC 7143 §7.2.1).
    pub fn forget(&mut self, cmd_sn: CmdSn) {
        self.ahead.remove(&cmd_sn);
    }

    /// Records that the initiator has resent a command for which MaxCmdSN was already advanced. To avoid
    /// counting the command twice, the next completion (`reopen`) does not advance MaxCmdSN.
    pub fn take_beyond(&mut self) {
        self.advances_to_skip = self.advances_to_skip.saturating_add(1);
    }

    /// Advances MaxCmdSN for a completed command. The window never grows beyond `depth` commands.
    pub fn reopen(&mut self) {
        if self.advances_to_skip > 0 {
            self.advances_to_skip -= 1;
            return;
        }
        let open = self.max_cmd_sn.next().distance_from(self.exp_cmd_sn);
        if open < self.depth {
            self.max_cmd_sn = self.max_cmd_sn.next();
        }
    }
}

#[cfg(test)]
mod tests;
