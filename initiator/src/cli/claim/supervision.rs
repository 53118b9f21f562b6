//! The flags of `claim` that control how COMMAND is run and stopped.

use std::time::Duration;

use clap::Args;

use super::super::job::{JobArguments, Limits};
use super::arguments::{Arguments, standby_timeout};
use crate::api::open_set::OpenSet;
use crate::cluster::claim::driver::Claimed;

#[derive(Debug, Args)]
pub(super) struct SupervisionArguments {
    #[command(flatten)]
    pub(super) job: JobArguments,
    /// With --standby: when the lease runs out, kill COMMAND instead of suspending it. SECONDS sets the
    /// length of the lease apart from the time before a takeover [default: --standby-timeout].
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true, value_parser = standby_timeout)]
    #[arg(requires_all = ["standby", "command"], conflicts_with_all = ["early", "wait", "force", "allow_overlap"])]
    #[arg(help_heading = "Failover", hide_short_help = true)]
    pub(super) self_fence: Option<Option<Duration>>,
}

pub(super) fn lease_timeout(arguments: &Arguments) -> Option<Duration> {
    let SupervisionArguments { job, self_fence } = arguments.supervision;
    job.lease_timeout(self_fence.flatten().unwrap_or_else(|| arguments.standby_timeout()))
}

pub(super) fn limits(arguments: &Arguments, set: &OpenSet) -> Limits {
    Limits {
        stall: Some(arguments.patience()),
        leases: set.disks().iter().map(Claimed::lease).collect(),
        self_fence: arguments.supervision.self_fence.is_some(),
    }
}
