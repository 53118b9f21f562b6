//! A resource's part in a live migration.
//!
//! | | OCF agent | QEMU |
//! |---|---|---|
//! | the destination prepares | nothing | QEMU starts, and listens |
//! | the source sends | `migrate_to` | `migrate`, through the daemons' tunnel |
//! | the source calls it off | `migrate_to` is killed | `migrate_cancel`, `cont` |
//! | the destination resumes | `migrate_from` | `cont` |

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;

use super::task::ResourceTask;
use crate::node_daemon::agent::{Agent, Operation};
use crate::node_daemon::outcome::ResourceError;
use crate::node_daemon::policy::Attempt;

/// How long a failed program's last output may need to arrive. The guard sends it after the exit code.
const OUTPUT_DELAY: Duration = Duration::from_millis(100);
const LINES_KEPT: usize = 16;
/// The lines end up in reports, which must fit into a datagram.
const LINE_LEN_MAX: usize = 200;

/// What the commands of a migration are told about it.
#[derive(Clone, Debug)]
pub(crate) struct Route {
    pub(crate) attempt: Attempt,
    /// The names of the nodes.
    pub(crate) source: String,
    pub(crate) target: String,
    /// This node's end of the tunnel.
    pub(crate) socket: PathBuf,
}

impl Route {
    fn variables(&self, agent: Agent) -> Vec<(String, String)> {
        if agent == Agent::Qemu {
            return vec![("LUNKEEP_MIGRATION_SOCKET".into(), self.socket.display().to_string())];
        }
        vec![
            ("OCF_RESKEY_CRM_meta_migrate_source".into(), self.source.clone()),
            ("OCF_RESKEY_CRM_meta_migrate_target".into(), self.target.clone()),
        ]
    }
}

/// An order to the task of a resource that is running or receiving.
#[derive(Debug)]
pub(crate) enum Order {
    Send(Route),
    Cancel,
    Arrive,
}

/// The latest lines that a group's programs have printed, with their labels.
#[derive(Clone, Debug, Default)]
pub(super) struct LastLines(Arc<Mutex<VecDeque<(String, String)>>>);

impl LastLines {
    pub(super) fn record(&self, label: &str, line: &str) {
        if line.trim().is_empty() {
            return;
        }
        let mut lines = self.0.lock();
        if lines.len() == LINES_KEPT {
            lines.pop_front();
        }
        lines.push_back((label.to_owned(), line.chars().take(LINE_LEN_MAX).collect()));
    }

    /// Up to `count` of the latest lines with this label, the oldest first.
    pub(super) fn of(&self, label: &str, count: usize) -> Vec<String> {
        let lines = self.0.lock();
        let lines: Vec<_> =
            lines.iter().filter(|(of, _)| of == label).map(|(_, line)| line.clone()).collect();
        lines[lines.len().saturating_sub(count)..].to_vec()
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }
}

impl ResourceTask {
    /// Prepares for the resource, calls `is_ready`, and resumes the resource when it is told that it has arrived.
    pub(super) async fn receive(&mut self, route: &Route, is_ready: impl Fn()) -> Result<(), ResourceError> {
        self.last_lines.clear();
        self.variables = route.variables(self.spec.agent);
        if let Err(error) = self.await_arrival(is_ready).await {
            return Err(self.explained(error, Operation::Run).await);
        }
        let resumed =
            self.start_command(Operation::MigrateFrom, &self.spec.migration(Operation::MigrateFrom)).await;
        self.variables.clear();
        match resumed {
            Ok(()) => Ok(()),
            Err(error) => {
                Err(ResourceError::MigrateFrom(self.explained(error, Operation::MigrateFrom).await.into()))
            }
        }
    }

    async fn await_arrival(&mut self, is_ready: impl Fn()) -> Result<(), ResourceError> {
        // For an OCF agent this runs nothing, but leaves the record by which a copy that has arrived is stopped.
        self.start(&self.spec.reception()).await?;
        self.has_started = true;
        is_ready();
        let mut process = self.process.clone();
        loop {
            tokio::select! {
                order = self.orders.recv() => match order {
                    Some(Order::Arrive) => return Ok(()),
                    Some(_) => {}
                    None => std::future::pending().await,
                },
                error = super::task::ended(&mut process) => return Err(error),
            }
        }
    }

    /// Sends the resource away, and reports the result. Returns once it runs here again. It is not monitored
    /// meanwhile, because it may rightly be gone.
    pub(super) async fn send(&mut self, route: &Route, report: impl Fn(Result<(), ResourceError>)) {
        self.kill_helper();
        self.spec = self.latest_spec.borrow().clone();
        self.variables = route.variables(self.spec.agent);
        let limit = self.spec.timeout(Operation::MigrateTo);
        let mut run = self.launch(Operation::MigrateTo, &self.spec.migration(Operation::MigrateTo));
        self.helper = Some(run.clone());
        let result = tokio::select! {
            exit = run.ended() => Some(exit.judge(self.spec.agent, Operation::MigrateTo)),
            // Report this before the destination can blame the broken stream.
            () = sleep(limit) => {
                report(Err(ResourceError::Timeout(limit)));
                None
            }
            _ = self.orders.recv() => None,
        };
        if result == Some(Ok(())) {
            self.helper = None;
            report(Ok(()));
            while !matches!(self.orders.recv().await, Some(Order::Cancel) | None) {}
        }
        self.kill_helper();
        if self.spec.agent == Agent::Qemu {
            // If this fails, QEMU has exited or hangs, which the monitor finds.
            let cancel = self.spec.migration(Operation::MigrateCancel);
            drop(self.command(Operation::MigrateCancel, &cancel).await);
        }
        self.variables.clear();
        if let Some(Err(error)) = result {
            report(Err(self.explained(error, Operation::MigrateTo).await));
        }
    }

    /// Adds the last words of the failed `operation` to its error, so that `cluster move` can show them.
    pub(super) async fn explained(&self, error: ResourceError, operation: Operation) -> ResourceError {
        sleep(OUTPUT_DELAY).await;
        // The last line of a `qemu` action repeats what matters of the earlier ones.
        let count = if self.spec.agent == Agent::Qemu { 1 } else { 2 };
        match self.last_lines.of(&operation.label(&self.spec.name), count) {
            lines if lines.is_empty() => error,
            lines => ResourceError::Explained(error.into(), lines.join("; ")),
        }
    }
}
