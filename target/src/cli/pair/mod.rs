//! `pair`: two hosts that serve one replicated file system in turn. DRBD replicates it, and pacemaker chooses the
//! active host.

mod files;
mod init;
mod monitor;
mod timers;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};

/// Set up two storage hosts with DRBD and pacemaker.
#[derive(Debug, Args)]
#[command(after_help = "See docs/operating/pair.md.")]
pub(super) struct PairArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Write the configuration files of a pair for review, without applying them.
    Init(Box<init::InitArgs>),
    /// Check a server for ocf:lunkeep:target, with the exit codes of an OCF agent.
    #[command(hide = true)]
    Monitor { socket: PathBuf },
}

pub(super) fn run(args: PairArgs) -> ExitCode {
    match args.command {
        Command::Init(args) => init::run(&args).into(),
        Command::Monitor { socket } => monitor::run(socket),
    }
}
