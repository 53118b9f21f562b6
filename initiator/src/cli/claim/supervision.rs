//! The flags of `claim` that control how COMMAND is run and stopped.

use std::time::Duration;

use clap::Args;

use super::super::job::{JobArguments, Limits, SelfFence};
use super::arguments::{Arguments, standby_timeout};
use crate::cluster::claim::driver::Claimed;

#[derive(Debug, Args)]
pub(super) struct SupervisionArguments {
    #[command(flatten)]
    pub(super) job: JobArguments,
    /// With --standby: if the target stops confirming heartbeats, even temporarily, kill COMMAND before
    /// another node can take over. SECONDS is the shortest --standby-timeout of the other nodes [default:
    /// this node's --standby-timeout].
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true, value_parser = standby_timeout)]
    #[arg(requires_all = ["standby", "command"], conflicts_with_all = ["early", "wait", "force"])]
    #[arg(help_heading = "Failover", hide_short_help = true)]
    pub(super) self_fence: Option<Option<Duration>>,
}

pub(super) fn limits(arguments: &Arguments, lun: &Claimed) -> Limits {
    let self_fence = arguments.supervision.self_fence.map(|timeout| SelfFence {
        timeout: timeout.unwrap_or_else(|| arguments.standby_timeout()),
        heartbeat: lun.confirmed_heartbeat(),
    });
    Limits { stall: Some(arguments.patience()), self_fence }
}
