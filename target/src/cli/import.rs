//! `import`: converts the configuration of LIO or tgt.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use lunkeep_common::text::escape;

use super::{Exit, output};
use crate::import::{Selection, import};
use crate::settings::spec::parse_listen;

/// Convert targetcli's saveconfig.json or tgt's targets.conf into a configuration file.
#[derive(Debug, Args)]
pub(super) struct ImportArgs {
    /// The saveconfig.json or targets.conf
    file: PathBuf,
    /// The configuration file to create. Secrets go into the directory NAME.toml.secrets beside it
    #[arg(short, long, value_name = "NAME.toml")]
    output: PathBuf,
    /// Import only this target; repeatable
    #[arg(long, value_name = "NAME")]
    target: Vec<String>,
    /// Serve all targets at this address; repeatable [default: LIO's portals, or port 3260 of all addresses for tgt]
    #[arg(long, value_name = "ADDR:PORT", value_parser = parse_listen)]
    listen: Vec<SocketAddr>,
    /// Serve tgt's targets that have no access rule to any host, on all addresses
    #[arg(long)]
    allow_anyone: bool,
}

pub(super) fn run(args: ImportArgs) -> Exit {
    let selection = Selection { targets: args.target, listen: args.listen, allow_anyone: args.allow_anyone };
    let report = import(&args.file, &selection, &args.output);
    if !report.problems.is_empty() {
        for problem in &report.problems {
            output::error_lines(
                problem.lines().map(|line| escape(line).to_string()).collect::<Vec<_>>().join("\n"),
            );
        }
        output::note("nothing was written");
        return Exit::Failure;
    }
    report.notes.iter().for_each(output::note);
    output::note("persistent reservations are not carried over: hosts must register and reserve again");
    let (name, targets, luns) = (args.output.display(), report.targets, report.luns);
    output::row(format_args!("Wrote {name}: targets {targets}, LUNs {luns}."));
    output::row(format_args!("Stop the old target, then run: lunkeep-target serve {name}"));
    Exit::Success
}
