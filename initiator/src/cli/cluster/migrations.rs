//! Shows the live migrations that a command has caused, and stops the clock of `--wait` while one runs.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::super::failure::Failure;
use super::super::output;
use crate::node_daemon::control::AdminCommand;
use crate::node_daemon::status::{GroupStatus, MigrationStatus, Status};

/// How long the daemon may report no change during a migration. The migration has a time limit of its own.
const SILENCE_MAX: Duration = Duration::from_hours(24);
/// How long a failure must last before it is reported. Both nodes give their reasons meanwhile, and a drain may go on
/// to another node.
const FAILURE_WAIT: Duration = Duration::from_secs(1);
/// The same for a group that is not online, so that the report can say where it has ended up.
const RECOVERY_WAIT: Duration = Duration::from_secs(15);

pub(super) struct Migrations<'a> {
    order: &'a AdminCommand,
    limit: Duration,
    /// When the clock of `--wait` was last started.
    since: Instant,
    /// By group: what was last printed about a migration that is still under way.
    running: BTreeMap<String, MigrationStatus>,
    /// The groups that the command has been seen to affect.
    affected: Vec<String>,
    /// The group whose migration has failed, as last seen, and when it was first seen so.
    failed: Option<(GroupStatus, Instant)>,
}

impl<'a> Migrations<'a> {
    pub(super) fn new(order: &'a AdminCommand, limit: Duration) -> Self {
        Self {
            order,
            limit,
            since: Instant::now(),
            running: BTreeMap::new(),
            affected: Vec::new(),
            failed: None,
        }
    }

    /// How long to wait for the next status.
    pub(super) fn time_left(&self) -> Duration {
        match &self.failed {
            Some((group, since)) => {
                let has_settled =
                    ["online", "down"].contains(&group.state.as_str()) && group.migration.is_none();
                let wait = if has_settled { FAILURE_WAIT } else { RECOVERY_WAIT };
                wait.saturating_sub(since.elapsed())
            }
            None if self.running.is_empty() => self.limit.saturating_sub(self.since.elapsed()),
            None => SILENCE_MAX,
        }
    }

    /// Prints what is new in `status`.
    pub(super) fn follow(&mut self, status: &Status) {
        let failed_since = self.failed.take().map_or_else(Instant::now, |(_, since)| since);
        for group in &status.groups {
            if self.affects(group) && !self.affected.contains(&group.name) {
                self.affected.push(group.name.clone());
            }
            if !self.affected.contains(&group.name) {
                continue;
            }
            if group.migration_failure.is_some() {
                self.failed = Some((group.clone(), failed_since));
            }
            match group.migration.as_ref().filter(|migration| self.has_caused(migration)) {
                Some(migration) => {
                    if self.running.insert(group.name.clone(), migration.clone()).as_ref() != Some(migration)
                    {
                        output::note(format_args!("{}: {migration}", group.name));
                    }
                }
                None => {
                    if self.running.remove(&group.name).is_some() {
                        self.since = Instant::now();
                    }
                }
            }
        }
    }

    fn affects(&self, group: &GroupStatus) -> bool {
        match self.order {
            AdminCommand::Move { group: name, .. } | AdminCommand::Try { group: name, .. } => {
                *name == group.name
            }
            AdminCommand::Drain { node, .. } => group.node.as_ref() == Some(node),
            _ => false,
        }
    }

    /// The end of an earlier migration may still show.
    fn has_caused(&self, migration: &MigrationStatus) -> bool {
        match self.order {
            AdminCommand::Move { node, .. } | AdminCommand::Try { node, .. } => *node == migration.to,
            AdminCommand::Drain { node, .. } => *node == migration.from,
            _ => false,
        }
    }

    /// The error to exit with, if a migration has failed.
    pub(super) fn failure(&self) -> Option<Failure> {
        let (group, _) = self.failed.as_ref()?;
        let reason = group.migration_failure.as_ref()?;
        let place = match &group.node {
            Some(node) => format!("It is {} on {node}", group.state),
            None => format!("It is {}", group.state),
        };
        let advice = match self.order {
            AdminCommand::Drain { node, .. } if group.node.as_ref() == Some(node) => {
                ". The cluster tries again later; `--cold` stops and starts it instead"
            }
            AdminCommand::Move { node, .. } if group.node.as_ref().is_some_and(|holder| holder != node) => {
                ". Remove the cause and try again; `--cold` stops and starts it instead"
            }
            _ => "",
        };
        Some(Failure::local(format!("{} has not migrated: {reason}. {place}{advice}", group.name)))
    }
}
