//! Operators' commands: validates them, and applies them to the stored state.

use lunkeep_common::config::nearest;

use super::Daemon;
use crate::cluster::membership::driver::now;
use crate::node_daemon::control::{AdminCommand, PendingCommand};
use crate::node_daemon::policy::{Block, DesiredState, EventKind, Place, UpdateOrigin};
use crate::node_daemon::status::GroupStatus;

impl Daemon {
    pub(super) fn order(&mut self, pending: PendingCommand) {
        let wishes = match self.apply_command(&pending.command) {
            Ok(wishes) => wishes,
            Err(reason) => return pending.refuse(reason),
        };
        let order = pending.command.clone();
        if let Some(done) = pending.accept() {
            self.wishes = wishes;
            self.keeper.keep(&self.wishes, Some(done));
            self.publish_report(now());
            self.journal.record(
                EventKind::Wish,
                None,
                None,
                serde_json::to_string(&order).unwrap_or_default(),
            );
        }
    }

    pub(super) fn voice(&self) -> UpdateOrigin {
        UpdateOrigin { node: self.me, view: self.snapshots.borrow().view().map_or(0, |view| view.epoch) }
    }

    /// Returns the stored state with the command applied, or the reason for rejecting it.
    fn apply_command(&self, order: &AdminCommand) -> Result<DesiredState, String> {
        if self.snapshots.borrow().view().is_none() {
            // A command accepted without quorum could later override a newer command that the majority has
            // accepted.
            return Err(format!(
                "{} has no quorum, and the command was not accepted; use a node that has quorum, or stop this node to stop its groups",
                self.cluster.name_of(self.me)
            ));
        }
        let mut wishes = self.wishes.clone();
        let status = self.status.borrow().clone();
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
            AdminCommand::Move { group: name, node: to } => {
                let (group, id) = (group(name)?, node(to)?);
                if !group.nodes.contains(&id) {
                    return Err(format!("{to} is not among the `nodes` of {name}"));
                }
                if group.is_shared() {
                    return Err(format!(
                        "{name} runs on several nodes at once; use `drain` to remove it from one"
                    ));
                }
                if let Some(reason) = status.group(name).and_then(GroupStatus::explain_block) {
                    return Err(reason);
                }
                let known =
                    status.group(name).and_then(|group| group.nodes.iter().find(|share| share.name == *to));
                let drained = status.nodes.iter().any(|node| node.name == *to && node.drained);
                match known.map(|share| share.fitness.as_str()) {
                    _ if drained => return Err(format!("{to} is drained; `undrain` it first")),
                    Some("able") => {}
                    Some("absent")
                        if status.nodes.iter().any(|node| node.name == *to && node.state != "absent") =>
                    {
                        return Err(format!(
                            "{to} lacks {name}; give it the same file, and run `cluster reload` there"
                        ));
                    }
                    fitness => {
                        let trouble = known.and_then(|share| share.trouble.clone()).unwrap_or_default();
                        return Err(format!(
                            "{to} cannot run {name}: {} {trouble}",
                            fitness.unwrap_or("unknown")
                        ));
                    }
                }
                wishes.set_place(name, Place::On(id.number()), voice);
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
            AdminCommand::Drain { node: name } => {
                let id = node(name)?;
                wishes.set_drained(id, true, voice);
            }
            AdminCommand::Undrain { node: name } => {
                let id = node(name)?;
                wishes.set_drained(id, false, voice);
            }
            AdminCommand::Unblock { group: name, node: on } => {
                group(name)?;
                let id = node(on)?;
                if wishes.block(name, id) != Block::Active {
                    return Err(format!("{name} is not blocked on {on}"));
                }
                wishes.set_block(name, id, Block::Waived, self.me);
            }
        }
        Ok(wishes)
    }
}

fn unknown<'a>(what: &str, name: &str, known: impl Iterator<Item = &'a str>) -> String {
    let near = nearest::of(name, known).map(|near| format!("; did you mean {near:?}?"));
    format!("there is no {what} {name:?}{}", near.unwrap_or_default())
}
