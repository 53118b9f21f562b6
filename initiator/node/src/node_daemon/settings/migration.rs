//! Which of a group's resources can migrate, and the commands that do it.

use super::model::{GroupSettings, ResourceSettings, Start};
use crate::node_daemon::agent::{Agent, Operation};

impl GroupSettings {
    /// The indices of the resources that a planned move must migrate.
    pub(crate) fn migrating(&self) -> impl Iterator<Item = usize> {
        (0..self.resources.len()).filter(|&index| !self.is_shared() && self.resources[index].migrates())
    }

    /// Whether the state of a migrating resource passes through the daemons.
    pub(crate) fn needs_tunnel(&self) -> bool {
        self.migrating().any(|index| self.resources[index].agent == Agent::Qemu)
    }

    /// Why the group cannot migrate although one of its resources could, with the remedy.
    pub(crate) fn migration_obstacle(&self) -> Option<String> {
        let mut migrating = self.migrating().map(|index| &self.resources[index]);
        let first = migrating.next()?;
        if let Some(second) = migrating.next() {
            return Some(format!(
                "both {} and {} can migrate, but only one resource of a group may; give each its own group, or set \
                 `migrate = false`",
                first.name, second.name
            ));
        }
        let mut dependencies = first.after.iter().filter_map(|&index| self.resources.get(index));
        dependencies.find(|dependency| !dependency.is_device()).map(|dependency| {
            format!(
                "{} comes after {}, which cannot run on two nodes at once; remove that from `after`, or set \
                 `migrate = false`",
                first.name, dependency.name
            )
        })
    }
}

impl ResourceSettings {
    fn migrates(&self) -> bool {
        self.migrate
            && (self.agent == Agent::Qemu
                || self.advertised.migrate_to.and(self.advertised.migrate_from).is_some())
    }

    /// The command for a step of a migration.
    pub(crate) fn migration(&self, operation: Operation) -> Vec<String> {
        let words: &[&str] = match (self.agent, operation) {
            (Agent::Qemu, Operation::MigrateTo) => &["qemu", "migrate-to"],
            (Agent::Qemu, Operation::MigrateFrom) => &["qemu", "migrate-from"],
            (Agent::Qemu, _) => &["qemu", "migrate-cancel"],
            (_, Operation::MigrateTo) => &["migrate_to"],
            _ => &["migrate_from"],
        };
        std::iter::once(self.program()).chain(words.iter().copied()).map(str::to_owned).collect()
    }

    /// What the destination starts before the resource is sent.
    pub(crate) fn reception(&self) -> Start {
        match self.start {
            Start::Process(_) => Start::Process(self.guest_command("incoming")),
            Start::Command(_) => Start::Command(["/bin/sh", "-c", ":"].map(str::to_owned).to_vec()),
        }
    }

    /// A guest's start command, with `action` in place of `run`.
    pub(crate) fn guest_command(&self, action: &str) -> Vec<String> {
        let (Start::Process(mut words) | Start::Command(mut words)) = self.start.clone();
        if let Some(word) = words.get_mut(2) {
            action.clone_into(word);
        }
        words
    }
}
