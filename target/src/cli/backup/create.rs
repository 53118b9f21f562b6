//! `backup create`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Args;
use lunkeep_common::config::size;
use serde::Serialize;

use super::console::{Console, time};
use super::prune::{self, KeepArgs};
use super::stopped;
use crate::cli::ctl::Place;
use crate::cli::ctl::client::{Client, Failure};
use crate::cli::output;
use crate::manager::luns::restore::ServedDisks;
use crate::volume::backup::create::{self, Created};
use crate::volume::backup::directory::{Directory, Purpose};
use crate::volume::backup::error::BackupError;
use crate::volume::backup::model::CaptureRequest;
use crate::volume::backup::prune::{Choice, Plan};
use crate::volume::backup::{Observer, known};

/// The niceness of the command. The server reads only as fast as it does, so hosts keep most of the processors.
const NICENESS: i32 = 10;

/// Back up all LUNs at a single point in time, with their identities and the server's configuration. Later
/// runs copy only what has changed
#[derive(Debug, Args)]
pub(super) struct CreateArgs {
    /// The backup directory. The first backup creates it
    dir: PathBuf,
    #[command(flatten)]
    place: Place,
    /// Back up the lab of this configuration file, whether or not its server is running
    #[arg(long, value_name = "CONFIG.toml", conflicts_with_all = ["socket", "state", "image"])]
    config: Option<PathBuf>,
    /// Begin a new backup directory, although an earlier one at this path is missing
    #[arg(long)]
    init: bool,
    /// Back up only this target or LUN; repeatable
    #[arg(long, value_name = "TARGET|LUN")]
    only: Vec<String>,
    /// Leave out this target or LUN; repeatable
    #[arg(long, value_name = "TARGET|LUN")]
    exclude: Vec<String>,
    /// Copy everything, so that this backup depends on no earlier one
    #[arg(long)]
    full: bool,
    /// Directory in which the server keeps the blocks that hosts overwrite during the backup [default: the state
    /// directory with the most free space]
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
    /// Fail the backup if those blocks exceed this size [default and maximum: half of the free space]
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    scratch_size: Option<u64>,
    #[command(flatten, next_help_heading = "Removing old backups afterwards")]
    keep: KeepArgs,
}

#[derive(Serialize)]
struct Report<'a> {
    #[serde(flatten)]
    created: Option<&'a Created>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pruned: Option<&'a Plan>,
}

pub(super) fn run(args: &CreateArgs, console: &Console, observer: Observer<'_>) -> Result<(), Failure> {
    let (socket, temporary) = match &args.config {
        Some(config) => stopped::server_of(config)?,
        None => (args.place.socket()?, None),
    };
    // Only now, so that a temporary server does not inherit it. It fails if the caller has chosen a higher value.
    let _ = rustix::process::setpriority_process(None, NICENESS);
    let client = Client::new(socket);
    let ServedDisks { disks } = client.get("/v1/backups/disks")?;
    let disks = BTreeSet::from_iter(disks.into_iter().map(|disk| disk.naa));
    let (created, mut problems) = match back_up(args, &client, &disks, observer) {
        Ok(created) => (Some(created), Vec::new()),
        // Pruning may make room for the next attempt.
        Err(Failure::Backup(BackupError::NothingSaved(reasons))) => (None, reasons),
        Err(failure) => return Err(failure),
    };
    drop(temporary);

    let choice = args.keep.policy().map(|policy| Choice::Keep(policy, Some(&disks)));
    let pruned = choice.map(|choice| prune::remove(&args.dir, &choice, observer)).transpose();
    let plan = pruned.as_ref().ok().and_then(Option::as_ref);
    if created.is_some() || plan.is_some() {
        let of_backup = created.iter().flat_map(|created| lines(created, &args.dir));
        let of_prune = plan.into_iter().flat_map(|plan| prune::lines(plan, false));
        console.print(&Report { created: created.as_ref(), pruned: plan }, of_backup.chain(of_prune))?;
    }
    if let Some(created) = created {
        for note in &created.notes {
            output::note(note);
        }
        problems.extend(created.skipped);
    }
    if let Some(plan) = plan {
        for note in &plan.notes {
            output::note(note);
        }
    }
    problems.extend(pruned.err().map(|failure| format!("old backups were not pruned: {failure}")));
    let last = problems.pop();
    for problem in &problems {
        output::error(problem);
    }
    last.map_or(Ok(()), |problem| Err(Failure::Refused(problem)))
}

/// `disks` has the designators of all that the server serves.
fn back_up(
    args: &CreateArgs,
    client: &Client,
    disks: &BTreeSet<String>,
    observer: Observer<'_>,
) -> Result<Created, Failure> {
    if !args.init {
        known::refuse_missing(&args.dir, disks)?;
    }
    let mut directory = Directory::open(&args.dir, Purpose::Add)?;
    let absolute = |path: &PathBuf| {
        std::path::absolute(path).map_err(|source| Failure::File { path: path.clone(), source })
    };
    let request = CaptureRequest {
        series: directory.ensure_series()?,
        only: args.only.clone(),
        exclude: args.exclude.clone(),
        tokens: create::tokens(&directory),
        scratch: args.scratch.as_ref().map(absolute).transpose()?,
        scratch_size: args.scratch_size,
    };
    let _ = observer("Waiting for the server", 0, 1);
    let created = create::create(&mut directory, client.capture(&request)?, args.full, observer)?;
    known::remember(&directory, disks);
    Ok(created)
}

fn lines(created: &Created, dir: &Path) -> impl Iterator<Item = String> {
    let goldens = created.goldens.iter().map(|golden| {
        let (read, stored) = (size::display(golden.read), size::display(golden.stored));
        format!("  {}: read {read}, stored {stored}; golden image", golden.image.display())
    });
    let luns = created.luns.iter().map(|lun| {
        let reason = lun.reason.as_ref().map(|reason| format!(", because {reason}")).unwrap_or_default();
        let (read, stored) = (size::display(lun.read), size::display(lun.stored));
        format!("  {}: read {read}, stored {stored}; {}{reason}", lun.lun, lun.mode)
    });
    let heading = format!("Backup {} of {} in {}", created.number, time(created.created), dir.display());
    std::iter::once(heading).chain(goldens).chain(luns)
}
