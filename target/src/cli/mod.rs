//! The command line of `lunkeep-target`.
//!
//! Each command is a module with its arguments (a clap `Args`) and a `run` that returns an [`Exit`]. Printing
//! is in [`output`]; the lower layers do the work.

mod backup;
pub(crate) mod ceph_flags;
pub mod ctl;
pub mod exit;
pub mod generate;
mod group;
pub mod image;
mod import;
pub mod output;
pub mod serve;
mod tgt;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

pub use exit::Exit;
#[doc(hidden)]
pub use {crate::import::tgt::table as tgt_table, tgt::options_of as tgtadm_options};

/// Serves virtual disk images as iSCSI LUNs, and manages images.
#[derive(Debug, Parser)]
#[command(name = "lunkeep-target", version = lunkeep_console::LONG_VERSION, max_term_width = 100)]
pub struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// The commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Serve images as LUNs of an iSCSI target until Ctrl-C.
    Serve(serve::ServeArgs),
    /// Create, inspect, check and convert disk images: raw, VHD, VHDX.
    Image(image::ImageArgs),
    /// Generate manual pages and shell completions.
    #[command(hide = true)]
    Generate(generate::GenerateArgs),
    /// Inspect and reconfigure a running server.
    Ctl(ctl::CtlArgs),
}

/// The full clap definition: [`Cli`], plus the flags and subcommands that its public types do not cover.
fn command() -> clap::Command {
    Cli::command()
        .mut_subcommand("serve", serve::IoArgs::add_to)
        .subcommand(backup::BackupArgs::command())
        .subcommand(import::ImportArgs::command())
        .subcommand(group::GroupArgs::command())
        .subcommands(tgt::commands())
}

/// A parsed command line. It adds the subcommands missing from [`Command`], which is public API and cannot
/// gain a variant.
enum Parsed {
    Released(Box<(Cli, serve::IoArgs)>),
    Backup(backup::BackupArgs),
    Import(import::ImportArgs),
    Group(group::GroupArgs),
}

fn parse() -> Result<Parsed, clap::Error> {
    let matches = command().try_get_matches()?;
    if let Some(matches) = matches.subcommand_matches("backup") {
        return backup::BackupArgs::from_arg_matches(matches).map(Parsed::Backup);
    }
    if let Some(matches) = matches.subcommand_matches("import") {
        return import::ImportArgs::from_arg_matches(matches).map(Parsed::Import);
    }
    if let Some(matches) = matches.subcommand_matches("group") {
        return group::GroupArgs::from_arg_matches(matches).map(Parsed::Group);
    }
    let io = matches.subcommand_matches("serve").map(serve::IoArgs::of).transpose()?;
    Ok(Parsed::Released(Box::new((Cli::from_arg_matches(&matches)?, io.unwrap_or_default()))))
}

/// Runs `lunkeep-target` with the process's arguments. A wrong command line ends with [`Exit::Usage`].
#[must_use]
pub fn main() -> ExitCode {
    let status = run();
    crate::ceph::exit_if_loaded(status);
    status
}

fn run() -> ExitCode {
    if let Some(exit) = tgt::run(&Vec::from_iter(std::env::args_os())) {
        return exit;
    }
    let (cli, io) = match parse() {
        Ok(Parsed::Released(parsed)) => *parsed,
        Ok(Parsed::Backup(args)) => return backup::run(&args).into(),
        Ok(Parsed::Import(args)) => return import::run(args).into(),
        Ok(Parsed::Group(args)) => return group::run(&args).into(),
        Err(error) => {
            let exit = if error.use_stderr() { Exit::Usage } else { Exit::Success };
            lunkeep_console::usage(error);
            return exit.into();
        }
    };
    let ended = match cli.command {
        // For a server, make output non-blocking, and return early so that output errors do not affect the
        // exit code.
        Command::Serve(args) if !args.check => {
            let _console = lunkeep_console::detach();
            return serve::launch(serve::Launch::of(args, io)).into();
        }
        Command::Serve(args) => serve::launch(serve::Launch::of(args, io)).into(),
        Command::Image(args) => image::run(&args),
        Command::Generate(args) => generate::run(&args).into(),
        Command::Ctl(args) => ctl::run(&args).into(),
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
