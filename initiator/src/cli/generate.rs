//! `lunkeep-initiator generate`: a hidden command that writes manual pages and shell completions for
//! packages.

use std::path::PathBuf;

use clap::{CommandFactory as _, Subcommand};
use clap_complete::Shell;
use lunkeep_host::output_file;

use super::failure::Failure;
use super::{Cli, output};

#[derive(Debug, Subcommand)]
pub(super) enum Artifact {
    /// Write a manual page for each command.
    Man {
        /// Output directory.
        folder: PathBuf,
    },
    /// Print shell completions to standard output.
    Completions {
        /// The shell.
        shell: Shell,
    },
}

pub(super) fn run(what: &Artifact) -> Result<(), Failure> {
    match what {
        Artifact::Man { folder } => {
            output_file::write_all(folder, |new| clap_mangen::generate_to(Cli::command(), new))
                .map_err(|error| Failure::at(folder, error))
        }
        Artifact::Completions { shell } => {
            let mut text = Vec::new();
            clap_complete::generate(*shell, &mut Cli::command(), "lunkeep-initiator", &mut text);
            // clap_complete's bash script spells the hyphenated program name in two ways, which breaks
            // subcommand completion.
            let text =
                String::from_utf8_lossy(&text).replace("lunkeep__subcmd__initiator", "lunkeep__initiator");
            output::lines(text.trim_end());
            Ok(())
        }
    }
}
