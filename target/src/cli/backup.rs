//! `lunkeep-target backup`: backups of a running server.

use std::io::IsTerminal as _;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use clap::{ArgGroup, Args, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use lunkeep_common::config::size;
use lunkeep_common::text::shell;
use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::json;
use signal_hook::consts::{SIGINT, SIGTERM, SIGXFSZ};

use super::ctl::Place;
use super::ctl::client::{Client, Failure};
use super::{Exit, output};
use crate::settings::spec::parse_listen;
use crate::volume::backup::create::{self, Created, disk_usage};
use crate::volume::backup::directory::{Directory, Purpose};
use crate::volume::backup::model::BackupReleased;
use crate::volume::backup::prune::{self, Choice};
use crate::volume::backup::restore::{self, Fencing, Options};
use crate::volume::backup::{Observer, verify};

/// Back up the LUNs of a running server, and restore them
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

/// Back up all LUNs at a single point in time, with their identities and the server's configuration. Later
/// runs copy only what has changed
#[derive(Debug, Args)]
struct CreateArgs {
    /// The backup directory, which is created if necessary
    dir: PathBuf,
    #[command(flatten)]
    place: Place,
    /// Back up only this target or LUN; repeatable
    #[arg(long, value_name = "TARGET|LUN")]
    only: Vec<String>,
    /// Leave out this target or LUN; repeatable
    #[arg(long, value_name = "TARGET|LUN")]
    exclude: Vec<String>,
    /// Copy everything, so that this backup depends on no earlier one
    #[arg(long)]
    full: bool,
}

/// Remove backups. Any remaining backup that depends on them first receives the data that it needs
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("choice").required(true))]
struct PruneArgs {
    /// The backup directory
    dir: PathBuf,
    /// Keep this many of the newest backups of each LUN
    #[arg(long, value_name = "COUNT", group = "choice")]
    keep: Option<NonZeroUsize>,
    /// Remove these backups
    #[arg(long, value_name = "NUMBER", group = "choice", num_args = 1..)]
    remove: Vec<u64>,
    /// Only show what would be removed
    #[arg(long)]
    check: bool,
}

/// Restore the images of a backup, and write a configuration file (lab.toml) to serve them
#[derive(Debug, Args)]
struct RestoreArgs {
    /// The backup directory
    dir: PathBuf,
    /// A new or empty directory
    #[arg(long, value_name = "NEW")]
    to: PathBuf,
    /// The backup to restore [default: the newest]
    #[arg(long, value_name = "NUMBER")]
    backup: Option<u64>,
    /// Give the LUNs new identities and the targets new names, for a copy that runs beside the original
    #[arg(long, conflicts_with_all = ["clear_reservations", "force"])]
    new_identities: bool,
    /// Restore the LUNs with no reservations, instead of reporting their reservations as lost. Fenced nodes
    /// can then write again
    #[arg(long)]
    clear_reservations: bool,
    /// Listen on this address instead of the saved portals
    #[arg(long, value_name = "ADDRESS", value_parser = parse_listen)]
    listen: Option<SocketAddr>,
    /// Restore the LUNs with their original identities even if the originals are still being served
    #[arg(long)]
    force: bool,
}

/// The output of one command.
struct Console {
    json: bool,
    bar: ProgressBar,
    stop: Arc<AtomicBool>,
}

impl Console {
    fn new(json: bool) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        // Handle SIGXFSZ, so that exceeding the file size limit fails the write instead of killing the
        // process.
        drop(signal_hook::flag::register(SIGXFSZ, Arc::default()));
        for signal in [SIGINT, SIGTERM] {
            // The first signal sets `stop`, and a second kills the process. Ignore registration errors: the
            // first signal then kills the process, which is safe at any step.
            drop(signal_hook::flag::register_conditional_default(signal, stop.clone()));
            drop(signal_hook::flag::register(signal, stop.clone()));
        }
        let bar = if std::io::stderr().is_terminal() { ProgressBar::new(1) } else { ProgressBar::hidden() };
        if let Ok(style) = ProgressStyle::with_template("{bar:40} {percent:>3}% {wide_msg}") {
            bar.set_style(style);
        }
        Self { json, bar, stop }
    }

    fn progress(&self, step: &str, done: u64, total: u64) -> ControlFlow<()> {
        if !self.bar.is_hidden() {
            if self.bar.message() != step {
                self.bar.set_length(total);
                self.bar.set_message(step.to_owned());
            }
            self.bar.set_position(done);
        }
        if self.stop.load(Ordering::Relaxed) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    fn print(&self, result: &impl Serialize, lines: impl IntoIterator<Item = String>) -> Result<(), Failure> {
        self.bar.finish_and_clear();
        if self.json {
            output::line(serde_json::to_string(result).map_err(|error| Failure::Refused(error.to_string()))?);
        } else {
            lines.into_iter().for_each(output::row);
        }
        Ok(())
    }
}

pub(super) fn run(BackupArgs { json, command }: &BackupArgs) -> Exit {
    super::serve::raise_open_files();
    let console = Console::new(*json);
    let observer: Observer<'_> = &|step, done, total| console.progress(step, done, total);
    let done = match command {
        Command::Create(args) => create(args, &console, observer),
        Command::List { dir } => list(dir, &console),
        Command::Verify { dir, backup } => verify(dir, *backup, &console, observer),
        Command::Prune(args) => prune(args, &console, observer),
        Command::Restore(args) => restore(args, &console, observer),
    };
    console.bar.finish_and_clear();
    match done {
        Ok(()) => Exit::Success,
        Err(failure) => failure.exit().with_error(failure),
    }
}

fn time(seconds: u64) -> String {
    // humantime formats only years of four digits.
    const LAST: u64 = 253_402_300_799;
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds.min(LAST))).to_string()
}

fn create(args: &CreateArgs, console: &Console, observer: Observer<'_>) -> Result<(), Failure> {
    let client = Client::new(args.place.socket()?);
    // Check that the server is running before creating the backup directory.
    client.get::<IgnoredAny>("/v1/connections")?;
    let mut directory = Directory::open(&args.dir, Purpose::Add)?;
    let _ = observer("Taking snapshots", 0, 1);
    let frozen =
        client.post("/v1/backups/freeze", &create::request(&directory, &args.only, &args.exclude)?)?;
    let created = create::create(&mut directory, frozen, args.full, observer);
    // Release the snapshots that are no longer needed: the new ones if the backup failed, otherwise the old
    // ones.
    let _ = observer("Merging snapshots", 0, 1);
    let request = create::request(&directory, &args.only, &args.exclude).map_err(Failure::from);
    let notes = match request.and_then(|request| client.post("/v1/backups/release", &request)) {
        Ok(BackupReleased { notes }) => notes,
        Err(error) => vec![format!("a snapshot stays until the next backup deletes it: {error}")],
    };
    console.bar.finish_and_clear();
    let mut created: Created = created.inspect_err(|_| notes.iter().for_each(output::note))?;
    created.notes.extend(notes);
    let luns = created.luns.iter().map(|lun| {
        let reason = lun.reason.as_ref().map(|reason| format!(", because {reason}")).unwrap_or_default();
        let (read, stored) = (size::display(lun.read), size::display(lun.stored));
        format!("  {}: read {read}, stored {stored}; {}{reason}", lun.lun, lun.mode)
    });
    let heading = format!("Backup {} of {} in {}", created.number, time(created.created), args.dir.display());
    console.print(&created, std::iter::once(heading).chain(luns))?;
    created.notes.iter().for_each(output::note);
    Ok(())
}

fn list(dir: &Path, console: &Console) -> Result<(), Failure> {
    let directory = Directory::open(dir, Purpose::List)?;
    let (mut backups, mut lines) = (Vec::new(), Vec::new());
    for (number, backup) in &directory.backups {
        let backup = match backup {
            Ok(backup) => backup,
            Err(error) => {
                lines.push(format!("Backup {number}: {error}"));
                backups.push(json!({ "number": number, "error": error }));
                continue;
            }
        };
        lines.push(format!("Backup {number} of {}", time(backup.created)));
        let mut luns = Vec::new();
        for lun in &backup.luns {
            let (disk, file) = (&lun.disk, directory.image_path(*number, &lun.disk.name));
            let (stored, base) = (disk_usage(&file), lun.base.map(|base| format!("based on backup {base}")));
            lines.push(format!(
                "  {}: {}, {}, {} in {}",
                disk.lun,
                size::display(disk.size),
                base.as_deref().unwrap_or("full"),
                size::display(stored),
                file.file_name().unwrap_or_default().display()
            ));
            luns.push(json!({
                "lun": disk.lun, "naa": disk.state.naa, "size": disk.size, "base": lun.base,
                "file": file.to_string_lossy(), "stored": stored,
            }));
        }
        backups.push(json!({ "number": number, "created": backup.created, "luns": luns }));
    }
    lines.extend(backups.is_empty().then(|| "No backups.".into()));
    console.print(&json!({ "backups": backups }), lines)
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

fn prune(args: &PruneArgs, console: &Console, observer: Observer<'_>) -> Result<(), Failure> {
    let choice = args.keep.map_or(Choice::Remove(&args.remove), Choice::Keep);
    let (removed, verb) = if args.check {
        (prune::select(&Directory::open(&args.dir, Purpose::List)?, &choice)?, "would be removed")
    } else {
        (prune::prune(&mut Directory::open(&args.dir, Purpose::Remove)?, &choice, observer)?, "removed")
    };
    let lines = removed.iter().map(|number| format!("Backup {number} {verb}"));
    let none = removed.is_empty().then(|| "Nothing to remove.".into());
    console.print(&json!({ "removed": removed, "check": args.check }), lines.chain(none))
}

fn restore(args: &RestoreArgs, console: &Console, observer: Observer<'_>) -> Result<(), Failure> {
    let (fencing, note) = if args.new_identities {
        (Fencing::NewIdentities, "the LUNs have new identities, and the targets new names")
    } else if args.clear_reservations {
        (
            Fencing::ReservationsCleared,
            "the LUNs have no reservations, so nodes that were fenced can write again",
        )
    } else {
        (
            Fencing::ReservationsLost,
            "a node may have been fenced after the backup, so each writable LUN except a coordinator refuses I/O until \
             `lunkeep-initiator pr replace-lost URL --key KEY --type TYPE`, or for claims `lunkeep-initiator claim URL --force \
             -- true`. If all nodes are stopped, restore with --clear-reservations instead",
        )
    };
    let options = Options { number: args.backup, fencing, listen: args.listen, force: args.force };
    let restored =
        restore::restore(&Directory::open(&args.dir, Purpose::Read)?, &args.to, &options, observer)?;
    let lines = [
        format!("Restored backup {} of {}. To serve it:", restored.number, time(restored.created)),
        format!("  lunkeep-target serve {}", shell(&restored.config.to_string_lossy())),
    ];
    console.print(&restored, lines)?;
    output::note(note);
    for name in &restored.open {
        output::note(format_args!(
            "target {name} admitted anyone when it was backed up, and still does; to restrict it, replace `others = \"allow\"`"
        ));
    }
    for lun in &restored.omitted {
        output::note(format_args!("LUN {lun} of another backup is not in this one, and was not restored"));
    }
    Ok(())
}
