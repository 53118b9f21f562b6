//! `group`: repairs the shared configuration of a gateway group when no running gateway can change it.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::ceph_flags::CephFlags;
use super::{Exit, output};
use crate::manager::gateway::config_store::ConfigStore;

/// Repair the shared configuration of a gateway group. For normal changes through a running gateway, use
/// `ctl group`
#[derive(Debug, Args)]
pub(super) struct GroupArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Replace a configuration that is lost, damaged or keeps the gateways from starting
    Restore {
        /// A configuration file with the key `group`, such as the output of `ctl group show`
        file: PathBuf,
        /// Accept CHAP secrets of fewer than 12 bytes
        #[arg(long)]
        allow_short_secrets: bool,
        /// Accept a file that defines no targets. This removes all of the group's targets
        #[arg(long)]
        force: bool,
        /// Print the new version as JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        ceph: CephFlags,
    },
}

pub(super) fn run(GroupArgs { command }: &GroupArgs) -> Exit {
    let Command::Restore { file, allow_short_secrets, force, json, ceph } = command;
    match ConfigStore::restore(file, &ceph.config(), *allow_short_secrets, *force) {
        Ok(version) if *json => output::line(format_args!("{:#}", serde_json::json!({ "version": version }))),
        Ok(version) => {
            output::line(format_args!("stored as version {version}; running gateways apply it now"))
        }
        Err(error) => return Exit::Failure.with_error_lines(error),
    }
    Exit::Success
}
