//! Operators' commands: validates them, and applies them to the stored state.

use lunkeep_common::config::nearest;

use super::Daemon;
use crate::cluster::keys::NodeId;
use crate::node_daemon::control::{AdminCommand, PendingCommand, Rejection};
use crate::node_daemon::policy::{Block, DesiredState, EventKind, Place, UpdateOrigin};
use crate::node_daemon::settings::GroupSettings;
use crate::node_daemon::status::{GroupStatus, Status};

impl Daemon {
    pub(super) fn order(&mut self, pending: PendingCommand) {
        let wishes = match self.apply_command(&pending.command) {
            Ok(wishes) => wishes,
            Err(reason) => return pending.refuse(reason),
        };
        let order = pending.command.clone();
        if let Some(done) = pending.accept() {
            self.wishes = wishes;
            self.journal.record_node(EventKind::Wish, serde_json::to_string(&order).unwrap_or_default());
            // The status must show the command by the time that the client has its confirmation.
            self.decide();
            self.keeper.keep(&self.wishes, Some(done));
        }
    }

    fn voice(&self) -> UpdateOrigin {
        UpdateOrigin { node: self.me, view: self.snapshots.borrow().view().map_or(0, |view| view.epoch) }
    }

    /// Returns the stored state with the command applied, or the reason for rejecting it.
    fn apply_command(&self, order: &AdminCommand) -> Result<DesiredState, Rejection> {
        if self.snapshots.borrow().view().is_none() && !matches!(order, AdminCommand::Return { .. }) {
            // A command accepted without quorum could later override a newer command that the majority has
            // accepted.
            return Err(Rejection::NoQuorum(self.cluster.name_of(self.me)));
        }
        let mut wishes = self.wishes.clone();
        let (cluster, voice) = (&self.cluster, self.voice());
        let group = |name: &str| {
            let names = cluster.groups.iter().map(|group| group.name.as_str());
            cluster.group(name).ok_or_else(|| unknown("group", name, names))
        };
        let node = |name: &str| {
            let names = cluster.nodes.values().map(|node| node.name.as_str());
            cluster.node(name).ok_or_else(|| unknown("node", name, names))
        };
        match order {
            AdminCommand::Move { group: name, node: to, cold } => {
                let (group, id) = (group(name)?, node(to)?);
                check_move(&self.status.borrow(), group, to)?;
                wishes.set_place(name, Place::On(id.number()), voice);
                if *cold {
                    wishes.set_cold_move(name);
                }
            }
            AdminCommand::Try { group: name, revision, .. }
            | AdminCommand::Return { group: name, revision, .. }
                if *revision != wishes.revision(name) =>
            {
                return Err(Rejection::Superseded(name.clone()));
            }
            AdminCommand::Try { group: name, node: to, .. } => {
                let (group, id) = (group(name)?, node(to)?);
                check_move(&self.status.borrow(), group, to)?;
                wishes.amend_place(name, Place::On(id.number()), true);
            }
            AdminCommand::Return { group: name, moved_to, .. } => {
                group(name)?;
                let moved_to = moved_to.as_deref().map(node).transpose()?;
                wishes.amend_place(
                    name,
                    moved_to.map_or(Place::Anywhere, |id| Place::On(id.number())),
                    false,
                );
                wishes.pardon(name);
            }
            AdminCommand::Stop { group: name } => {
                group(name)?;
                wishes.set_place(name, Place::Nowhere, voice);
            }
            AdminCommand::Start { group: name } => {
                group(name)?;
                wishes.set_place(name, Place::Anywhere, voice);
                wishes.pardon(name);
            }
            AdminCommand::Drain { node: name, cold } => {
                wishes.set_drained(node(name)?, true, voice);
                if *cold {
                    wishes.set_cold_drain(node(name)?);
                }
            }
            AdminCommand::Undrain { node: name } => wishes.set_drained(node(name)?, false, voice),
            AdminCommand::Unblock { group: name, node: on } => {
                let group = group(name)?;
                // A node that was removed from the file has only its number left.
                let removed =
                    on.parse().ok().and_then(NodeId::new).filter(|id| !cluster.nodes.contains_key(id));
                let id = node(on).or_else(|unknown| removed.ok_or(unknown))?;
                let is_member = self.view.as_ref().is_some_and(|view| view.members.contains_key(&id));
                let has_ended_claim = !is_member && wishes.declare_off(cluster, group, id);
                if wishes.block(name, id) == Block::Active {
                    wishes.set_block(name, id, Block::Waived, self.me);
                } else if !has_ended_claim {
                    return Err(Rejection::NotBlocked { group: name.clone(), node: on.clone() });
                }
            }
        }
        Ok(wishes)
    }
}

/// Checks that `group` can move to the node called `to`.
fn check_move(status: &Status, group: &GroupSettings, to: &str) -> Result<(), Rejection> {
    let name = group.name.clone();
    let shown = status.group(&name);
    let Some(share) = shown.and_then(|shown| shown.nodes.iter().find(|share| share.name == to)) else {
        return Err(Rejection::NotAllowed { group: name, node: to.to_owned() });
    };
    if group.is_shared() {
        return Err(Rejection::Shared(name));
    }
    if let Some(reason) = shown.and_then(GroupStatus::explain_block) {
        return Err(Rejection::Blocked(reason));
    }
    let is_present = status.nodes.iter().any(|node| node.name == to && node.state != "absent");
    match share.fitness.as_str() {
        _ if status.is_drained(to) => Err(Rejection::Drained(to.to_owned())),
        "able" => Ok(()),
        "absent" if is_present => Err(Rejection::NotConfigured { group: name, node: to.to_owned() }),
        _ => Err(Rejection::Unfit { group: name, share: share.clone() }),
    }
}

fn unknown<'a>(what: &'static str, name: &str, known: impl Iterator<Item = &'a str>) -> Rejection {
    let hint = nearest::of(name, known).map(|near| format!("; did you mean {near:?}?"));
    Rejection::Unknown { what, name: name.to_owned(), hint: hint.unwrap_or_default() }
}
