//! `lunkeep-target backup`: backups of a server's LUNs.

mod console;
mod create;
mod prune;
mod restore;
mod stopped;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use lunkeep_common::config::size;
use serde_json::json;

use self::console::{Console, time};
use self::create::CreateArgs;
use self::prune::PruneArgs;
use self::restore::RestoreArgs;
use super::Exit;
use super::ctl::client::Failure;
use crate::volume::backup::create::disk_usage;
use crate::volume::backup::directory::{Directory, Purpose};
use crate::volume::backup::{Observer, verify};

/// Back up the LUNs of a server, and restore them
#[derive(Debug, Args)]
#[command(
    after_help = "See docs/operating/backup.md.\n\nExit codes: 0 success, 1 refused, failed or damaged, 2 invalid command line, 4 cannot connect to the control socket."
)]
pub(super) struct BackupArgs {
    /// Print the result as one line of JSON
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Create(CreateArgs),
    /// List the backups in a directory
    List {
        /// The backup directory
        dir: PathBuf,
    },
    /// Check every byte of the backups against their checksums
    Verify {
        /// The backup directory
        dir: PathBuf,
        /// Check only this backup and the images that it is based on
        #[arg(long, value_name = "NUMBER")]
        backup: Option<u64>,
    },
    Prune(PruneArgs),
    Restore(RestoreArgs),
}

pub(super) fn run(BackupArgs { json, command }: &BackupArgs) -> Exit {
    super::serve::raise_open_files();
    let console = Console::new(*json);
    let observer: Observer<'_> = &|step, done, total| console.progress(step, done, total);
    let done = match command {
        Command::Create(args) => create::run(args, &console, observer),
        Command::List { dir } => list(dir, &console),
        Command::Verify { dir, backup } => verify(dir, *backup, &console, observer),
        Command::Prune(args) => prune::run(args, &console, observer),
        Command::Restore(args) => restore::run(args, &console, observer),
    };
    console.clear();
    match done {
        Ok(()) => Exit::Success,
        Err(failure) => failure.report(),
    }
}

fn list(dir: &Path, console: &Console) -> Result<(), Failure> {
    let directory = Directory::open(dir, Purpose::List)?;
    let (mut backups, mut lines) = (Vec::new(), Vec::new());
    for (number, backup) in directory.backups() {
        let backup = match backup {
            Ok(backup) => backup,
            Err(error) => {
                lines.push(format!("Backup {number}: {error}"));
                backups.push(json!({ "number": number, "error": error }));
                continue;
            }
        };
        lines.push(format!("Backup {number} of {}", time(backup.created)));
        let mut goldens = Vec::new();
        for golden in backup.goldens_of_luns() {
            let (size, file) = (golden.shape.size, directory.golden_path(&golden.id));
            let stored = disk_usage(&file);
            lines.push(list_row(&golden.path.to_string_lossy(), size, "golden image", &file));
            goldens.push(json!({
                "id": golden.id, "image": golden.path, "size": size, "file": file.to_string_lossy(), "stored": stored,
            }));
        }
        let mut luns = Vec::new();
        for lun in &backup.luns {
            let (disk, file) = (&lun.disk, directory.image_path(number, &lun.disk.name));
            let kind = match (lun.base, &lun.golden) {
                (Some(base), _) => format!("based on backup {base}"),
                (None, Some(_)) => "clone".into(),
                (None, None) => "full".into(),
            };
            lines.push(list_row(&disk.lun, disk.size, &kind, &file));
            luns.push(json!({
                "lun": disk.lun, "naa": disk.state.naa, "size": disk.size, "base": lun.base,
                "golden": lun.golden, "file": file.to_string_lossy(), "stored": disk_usage(&file),
            }));
        }
        backups
            .push(json!({ "number": number, "created": backup.created, "luns": luns, "goldens": goldens }));
    }
    let mut layers = Vec::new();
    for file in directory.layers().into_iter().filter(|file| file.exists()) {
        let stored = disk_usage(&file);
        let name = file.file_name().unwrap_or_default().display();
        lines.push(format!("Layer of a removed backup: {} in {name}", size::display(stored)));
        layers.push(json!({ "file": file.to_string_lossy(), "stored": stored }));
    }
    lines.extend(backups.is_empty().then(|| "No backups.".into()));
    console.print(&json!({ "backups": backups, "layers": layers }), lines)
}

fn list_row(name: &str, size: u64, kind: &str, file: &Path) -> String {
    let (size, stored) = (size::display(size), size::display(disk_usage(file)));
    format!("  {name}: {size}, {kind}, {stored} in {}", file.file_name().unwrap_or_default().display())
}

fn verify(dir: &Path, only: Option<u64>, console: &Console, observer: Observer<'_>) -> Result<(), Failure> {
    let verified = verify::verify(&Directory::open(dir, Purpose::Read)?, only, observer)?;
    let lines = verified.backups.iter().flat_map(|backup| {
        let state = match (backup.damaged, backup.errors.is_empty()) {
            (true, _) => "DAMAGED",
            (false, true) => "intact",
            (false, false) => "NOT CHECKED",
        };
        let errors = backup.errors.iter().map(|error| format!("  {error}"));
        std::iter::once(format!("Backup {}: {state}", backup.number)).chain(errors)
    });
    console.print(&verified, lines.chain(verified.errors.iter().cloned()))?;
    let is_damaged = !verified.errors.is_empty() || verified.backups.iter().any(|backup| backup.damaged);
    let problem = if is_damaged { "is damaged" } else { "could not be checked" };
    if verified.intact { Ok(()) } else { Err(Failure::Refused(format!("{} {problem}", dir.display()))) }
}
