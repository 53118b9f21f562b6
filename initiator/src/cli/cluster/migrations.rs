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

pub(super) struct Migrations<'a> {
    order: &'a AdminCommand,
    limit: Duration,
    /// When the clock of `--wait` was last started.
    since: Instant,
    /// By group: what was last printed about a migration that is still under way.
    running: BTreeMap<String, MigrationStatus>,
    /// The groups that the command has been seen to affect.
    affected: Vec<String>,
}

impl<'a> Migrations<'a> {
    pub(super) fn new(order: &'a AdminCommand, limit: Duration) -> Self {
        Self { order, limit, since: Instant::now(), running: BTreeMap::new(), affected: Vec::new() }
    }

    pub(super) fn time_left(&self) -> Duration {
        if self.running.is_empty() { self.limit.saturating_sub(self.since.elapsed()) } else { SILENCE_MAX }
    }

    /// Prints what is new in `status`. Fails once a migration has.
    pub(super) fn follow(&mut self, status: &Status) -> Result<(), Failure> {
        for group in &status.groups {
            if self.affects(group) && !self.affected.contains(&group.name) {
                self.affected.push(group.name.clone());
            }
            if !self.affected.contains(&group.name) {
                continue;
            }
            match (&group.migration, &group.migration_failure) {
                (Some(migration), _) => {
                    if self.running.insert(group.name.clone(), migration.clone()).as_ref() != Some(migration)
                    {
                        output::note(format_args!("{}: {migration}", group.name));
                    }
                }
                (None, Some(reason)) => return Err(self.failure(group, reason)),
                (None, None) => {
                    if self.running.remove(&group.name).is_some() {
                        self.since = Instant::now();
                    }
                }
            }
        }
        Ok(())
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

    fn failure(&self, group: &GroupStatus, reason: &str) -> Failure {
        let place = match &group.node {
            Some(node) => format!("It is {} on {node}", group.state),
            None => format!("It is {}", group.state),
        };
        let retry = match self.order {
            AdminCommand::Drain { .. } => "The cluster tries again later",
            _ => "Remove the cause and try again",
        };
        Failure::local(format!(
            "{} has not migrated ({reason}). {place}. {retry}; `--cold` stops and starts it instead",
            group.name
        ))
    }
}
