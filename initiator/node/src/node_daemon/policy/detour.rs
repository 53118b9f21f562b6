//! Decides when a group's owner redirects its I/O through another node, and when that node stops helping.

use std::time::Duration;

use super::Moment;
use crate::cluster::keys::NodeId;
use crate::limits::{HELP_PAUSE, REDIRECT_LIMIT};
use crate::node_daemon::settings::{GroupSettings, PathLost};

/// The next step of a group whose node has lost its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    Wait,
    /// Continue through another node.
    Redirect,
    /// Move the group to another node.
    Move,
}

#[derive(Clone, Debug, Default)]
pub(super) struct RedirectState {
    /// The helper node that forwards this node's I/O.
    pub(super) through: Option<NodeId>,
    /// When the search for a helper began.
    began: Option<Moment>,
    /// A request to a helper is pending.
    asked: bool,
    /// The earliest time at which another redirection request may be sent.
    again: Moment,
    /// The node for which this node forwards I/O.
    pub(super) lent: Option<NodeId>,
    recalled: bool,
}

impl RedirectState {
    /// Decides whether to wait, redirect I/O or move the group. Call this while another node can reach the
    /// LUNs and this node cannot; `since` is when that began.
    pub(super) fn next(&mut self, now: Moment, since: Moment, group: &GroupSettings) -> Next {
        // Skip `path_wait` if I/O is already redirected, because the direct path is known to be down.
        let patience = if self.through.is_some() { Duration::ZERO } else { group.path_wait };
        if now.saturating_sub(since) < patience {
            return Next::Wait;
        }
        let began = *self.began.get_or_insert(now);
        if group.path_lost == PathLost::Move || now.saturating_sub(began) >= REDIRECT_LIMIT {
            return Next::Move;
        }
        if self.asked || now < self.again {
            return Next::Wait;
        }
        self.asked = true;
        Next::Redirect
    }

    /// Records that I/O has resumed through the node `through`, or with `None` directly.
    pub(super) fn redirected(&mut self, through: Option<NodeId>) {
        self.through = through;
        self.confirmed();
    }

    /// Records that a redirection request has failed, and delays the next request.
    pub(super) fn refused(&mut self, now: Moment) {
        (self.asked, self.again) = (false, now + HELP_PAUSE);
    }

    /// Resets the search for a helper node, because I/O works again.
    pub(super) fn confirmed(&mut self) {
        (self.began, self.asked) = (None, false);
    }

    pub(super) fn lent(&mut self, to: Option<NodeId>) {
        (self.lent, self.recalled) = (to, false);
    }

    /// Whether to stop forwarding another node's I/O now. Returns true only once per redirection.
    pub(super) fn recall(&mut self, needed: bool) -> bool {
        self.lent.is_some() && !needed && !std::mem::replace(&mut self.recalled, true)
    }
}
