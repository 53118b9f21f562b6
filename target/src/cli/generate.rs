//! The hidden command `lunkeep-target generate`: builds what the packages need, such as manual pages and shell
//! completions from the clap definitions.

mod explicit;

use std::io;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use clap_complete::Shell;
use lunkeep_host::output_file;

use super::{Exit, output};
use crate::settings::{config, portal_addresses};

/// The arguments of `generate`.
#[derive(Debug, Args)]
pub(super) struct GenerateArgs {
    #[command(subcommand)]
    what: Artifact,
}

#[derive(Debug, Subcommand)]
enum Artifact {
    /// Write a manual page for each command
    Man {
        /// Output directory
        folder: PathBuf,
    },
    /// Print shell completions to standard output
    Completions {
        /// The shell
        shell: Shell,
    },
    /// Print a configuration of release 0.1 with its default portals and access written out
    Explicit {
        /// Configuration file
        file: PathBuf,
    },
}

/// Runs `generate`.
#[must_use]
pub(super) fn run(args: &GenerateArgs) -> Exit {
    match &args.what {
        Artifact::Man { folder } => {
            if let Err(error) = pages(folder) {
                return Exit::Failure.with_error(format_args!("{}: {error}", folder.display()));
            }
        }
        Artifact::Completions { shell } => {
            let mut text = Vec::new();
            clap_complete::generate(*shell, &mut super::command(), "lunkeep-target", &mut text);
            // Work around clap_complete: its bash script encodes the program's name inconsistently, so no
            // subcommand would match.
            let text = String::from_utf8_lossy(&text).replace("lunkeep__subcmd__target", "lunkeep__target");
            output::line(text.trim_end());
        }
        Artifact::Explicit { file } => match config::read(file)
            .map(|text| explicit::configuration(&text, portal_addresses::has_ipv6()))
        {
            Ok(Ok(text)) => output::line(text.trim_end()),
            Ok(Err(error)) => {
                return Exit::Failure.with_error(format_args!("{}: {}", file.display(), error.message()));
            }
            Err(error) => return Exit::Failure.with_error(error),
        },
    }
    Exit::Success
}

fn pages(folder: &Path) -> io::Result<()> {
    output_file::write_all(folder, |new| clap_mangen::generate_to(super::command(), new))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn visible_commands_have_man_pages() {
        let folder = tempfile::tempdir().unwrap();
        pages(folder.path()).unwrap();
        let page = |name: &str| std::fs::read_to_string(folder.path().join(format!("{name}.1"))).unwrap();
        assert!(page("lunkeep-target-serve").contains("\\-\\-disk"));
        assert!(page("lunkeep-target-ctl-lun-grow").contains("SIZE"));
        assert!(!folder.path().join("lunkeep-target-generate.1").exists());
    }
}
