//! The command line of `lunkeep-target`.
//!
//! Each command is a module with its arguments (a clap `Args`) and a `run` that returns an `Exit`. Printing
//! is in `output`; the lower layers do the work.

mod access_flags;
pub mod allocator;
mod backup;
mod ceph_flags;
mod ctl;
mod exit;
mod generate;
mod group;
mod image;
mod import;
mod output;
mod pair;
mod serve;
mod tgt;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use exit::Exit;
pub use {crate::import::tgt::table as tgt_table, tgt::options_of as tgtadm_options};

/// Serves virtual disk images as iSCSI LUNs, and manages images.
#[derive(Debug, Parser)]
#[command(name = "lunkeep-target", version = lunkeep_console::LONG_VERSION, max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Serve images as LUNs of an iSCSI target until Ctrl-C.
    Serve(Box<serve::ServeArgs>),
    /// Create, inspect, check and convert disk images: raw, VHD, VHDX.
    Image(image::ImageArgs),
    /// Generate manual pages and shell completions.
    #[command(hide = true)]
    Generate(generate::GenerateArgs),
    /// Inspect and reconfigure a running server.
    Ctl(Box<ctl::CtlArgs>),
    Backup(backup::BackupArgs),
    Import(import::ImportArgs),
    Group(group::GroupArgs),
    Pair(pair::PairArgs),
}

/// The clap definition. `tgtd` and `tgtadm` are in it for the help, and parse their arguments themselves.
fn command() -> clap::Command {
    Cli::command().mut_subcommand("serve", serve::help::arrange).subcommands(tgt::commands())
}

/// Runs `lunkeep-target` with the process's arguments. A wrong command line ends with exit code 2.
pub fn main() -> ExitCode {
    let status = run();
    crate::ceph::exit_if_loaded(status);
    status
}

fn run() -> ExitCode {
    if let Some(exit) = tgt::run(&Vec::from_iter(std::env::args_os())) {
        return exit;
    }
    let cli = match command().try_get_matches().and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(error) => {
            let exit = if error.use_stderr() { Exit::Usage } else { Exit::Success };
            lunkeep_console::usage(error);
            return exit.into();
        }
    };
    let ended = match cli.command {
        // Return early, so that output errors do not affect a server's exit code.
        Command::Serve(args) if !args.check => return serve::run(*args),
        Command::Serve(args) => serve::launch(serve::Launch::of(*args)).into(),
        Command::Image(args) => image::run(&args),
        Command::Generate(args) => generate::run(&args).into(),
        Command::Ctl(args) => ctl::run(&args).into(),
        Command::Backup(args) => backup::run(&args).into(),
        Command::Import(args) => import::run(args).into(),
        Command::Group(args) => group::run(&args).into(),
        Command::Pair(args) => pair::run(args),
    };
    if ended == ExitCode::SUCCESS && output::is_lost() { Exit::Failure.into() } else { ended }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        command().debug_assert();
    }
}
