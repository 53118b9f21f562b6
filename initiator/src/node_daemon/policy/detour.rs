//! The way of a group through another node: when its owner asks for it, and when the other one has helped for
//! long enough.

use std::time::Duration;

use super::Moment;
use crate::cluster::keys::NodeId;
use crate::limits::{HELP_PAUSE, REDIRECT_LIMIT};
use crate::node_daemon::settings::{GroupSettings, PathLost};

/// What a group does whose node has lost the path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    Wait,
    /// Goes on through another node.
    Redirect,
    /// Goes to another node.
    Move,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Detour {
    /// The node through which this one reaches the LUNs.
    pub(super) through: Option<NodeId>,
    /// Since when it looks for one.
    began: Option<Moment>,
    /// One was asked.
    asked: bool,
    /// None is asked before this moment.
    again: Moment,
    /// The node for which this one holds them.
    pub(super) lent: Option<NodeId>,
    recalled: bool,
}

impl Detour {
    /// The group has not reached its LUNs since `since`, and another node does.
    pub(super) fn next(&mut self, now: Moment, since: Moment, group: &GroupSettings) -> Next {
        // Whoever was helped needs no proof that the path is gone.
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

    /// Requests go on, over this way.
    pub(super) fn redirected(&mut self, through: Option<NodeId>) {
        self.through = through;
        self.confirmed();
    }

    /// The node that was asked could not help.
    pub(super) fn refused(&mut self, now: Moment) {
        (self.asked, self.again) = (false, now + HELP_PAUSE);
    }

    /// Requests are answered again: the next loss is another one.
    pub(super) fn confirmed(&mut self) {
        (self.began, self.asked) = (None, false);
    }

    pub(super) fn lent(&mut self, to: Option<NodeId>) {
        (self.lent, self.recalled) = (to, false);
    }

    /// Whether the help is to end now: said once.
    pub(super) fn recall(&mut self, needed: bool) -> bool {
        self.lent.is_some() && !needed && !std::mem::replace(&mut self.recalled, true)
    }
}
