//! `ctl group`.

use std::path::PathBuf;

use clap::Subcommand;
use lunkeep_common::text::{escape, escape_lines};

use super::client::Failure;
use super::{CtlContext, show};
use crate::cli::output;
use crate::manager::group::{ApplyGroup, GroupConfiguration, GroupMember};
use crate::settings::group::VERSION_LINE;
use crate::settings::paths::absolute;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Print the group's configuration, without secrets, and the version that each gateway has applied
    Show,
    /// Apply the targets, [discovery] and single_path settings from a file to all gateways
    Apply {
        /// A configuration file that the server can read, such as the edited output of `group show`
        file: PathBuf,
        /// Only show what would change
        #[arg(long)]
        check: bool,
        /// Allow reusing LUN numbers for different disks, and removing LUNs whose gateways cannot be checked
        #[arg(long)]
        force: bool,
    },
}

pub(super) fn run(context: &CtlContext, command: &Command) -> Result<(), Failure> {
    match command {
        Command::Show if context.json => context.get("/v1/group", text),
        // Print the text directly, because `context.get` would escape its newlines.
        Command::Show => {
            context.once()?;
            output::line(escape_lines(text(&context.fetch("/v1/group")?)));
            Ok(())
        }
        Command::Apply { file, check, force } => {
            let request = ApplyGroup { file: absolute(file), check: *check, force: *force };
            context.post("/v1/group", &request, show::reloaded)
        }
    }
}

fn text(GroupConfiguration { version, text, gateways }: &GroupConfiguration) -> String {
    let member = |GroupMember { name, version, error }: &GroupMember| {
        let error = error.as_ref().map_or_else(String::new, |error| format!(": {error}"));
        escape(format!("# gateway {name} has applied version {version}{error}"))
    };
    let lines = [format!("{VERSION_LINE}{version}")].into_iter().chain(gateways.iter().map(member));
    lines.chain([text.trim_end().to_owned()]).collect::<Vec<_>>().join("\n")
}
