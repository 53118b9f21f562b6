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
use crate::backend::file::bounded;
use crate::http::registry;
use crate::manager::luns::restore::{RestoreLun, ServedDisks};
use crate::manager::model::LunChanged;
use crate::settings::spec::parse_listen;
use crate::volume::backup::create::{self, disk_usage};
use crate::volume::backup::directory::{Directory, Purpose};
use crate::volume::backup::in_place::{self, Placed, ServedDisk};
use crate::volume::backup::model::CaptureRequest;
use crate::volume::backup::prune::{self, Choice};
use crate::volume::backup::restore::{self, Fencing, Options};
use crate::volume::backup::{Observer, config, verify};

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
    /// Directory in which the server keeps the blocks that hosts overwrite during the backup [default: the state
    /// directory with the most free space]
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
    /// Fail the backup if those blocks exceed this size [default and maximum: half of the free space]
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    scratch_size: Option<u64>,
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

/// Restore the images of a backup with a configuration file (lab.toml) to serve them, or put one disk back in its
/// place
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("where").required(true))]
struct RestoreArgs {
    /// The backup directory
    dir: PathBuf,
    /// A new or empty directory
    #[arg(long, value_name = "NEW", group = "where", conflicts_with_all = ["socket", "state", "image"])]
    to: Option<PathBuf>,
    /// Replace the content of this served LUN or image file, or recreate a deleted disk at this path. It keeps its
    /// format, identity and reservations
    #[arg(long, value_name = "LUN", group = "where", conflicts_with_all = ["only", "new_identities", "listen"])]
    in_place: Option<String>,
    #[command(flatten)]
    place: Option<Place>,
    /// Restore only this target, LUN or image; repeatable
    #[arg(long, value_name = "TARGET|LUN")]
    only: Vec<String>,
    /// The backup to restore [default: the newest that has the LUNs]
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
    /// With --to, restore the original identities even if the originals are still being served. With --in-place,
    /// replace a disk that is reserved or in use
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
        Command::Restore(args) => match (&args.to, &args.in_place) {
            (Some(to), _) => restore(args, to, &console, observer),
            (None, lun) => restore_in_place(args, lun.as_deref().unwrap_or_default(), &console, observer),
        },
    };
    console.bar.finish_and_clear();
    match done {
        Ok(()) => Exit::Success,
        Err(failure) => failure.report(),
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
    let scratch = args
        .scratch
        .as_ref()
        .map(|path| std::path::absolute(path).map_err(|source| Failure::File { path: path.clone(), source }));
    let request = CaptureRequest {
        series: directory.ensure_series()?,
        only: args.only.clone(),
        exclude: args.exclude.clone(),
        tokens: create::tokens(&directory),
        scratch: scratch.transpose()?,
        scratch_size: args.scratch_size,
    };
    let _ = observer("Waiting for the server", 0, 1);
    let created = create::create(&mut directory, client.capture(&request)?, args.full, observer)?;
    let goldens = created.goldens.iter().map(|golden| {
        let (read, stored) = (size::display(golden.read), size::display(golden.stored));
        format!("  {}: read {read}, stored {stored}; golden image", golden.image.display())
    });
    let luns = created.luns.iter().map(|lun| {
        let reason = lun.reason.as_ref().map(|reason| format!(", because {reason}")).unwrap_or_default();
        let (read, stored) = (size::display(lun.read), size::display(lun.stored));
        format!("  {}: read {read}, stored {stored}; {}{reason}", lun.lun, lun.mode)
    });
    let heading = format!("Backup {} of {} in {}", created.number, time(created.created), args.dir.display());
    console.print(&created, std::iter::once(heading).chain(goldens).chain(luns))?;
    created.notes.iter().for_each(output::note);
    if created.skipped.is_empty() { Ok(()) } else { Err(Failure::Refused(created.skipped.join("\n"))) }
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
        let mut goldens = Vec::new();
        for golden in &backup.goldens {
            let (size, file) = (golden.shape.size, directory.golden_path(&golden.id));
            let stored = disk_usage(&file);
            lines.push(list_row(&golden.path.to_string_lossy(), size, "golden image", &file));
            goldens.push(json!({
                "id": golden.id, "image": golden.path, "size": size, "file": file.to_string_lossy(), "stored": stored,
            }));
        }
        let mut luns = Vec::new();
        for lun in &backup.luns {
            let (disk, file) = (&lun.disk, directory.image_path(*number, &lun.disk.name));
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
    lines.extend(backups.is_empty().then(|| "No backups.".into()));
    console.print(&json!({ "backups": backups }), lines)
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

/// What becomes of the identities and reservations, and a note about that.
const fn fencing(args: &RestoreArgs) -> (Fencing, &'static str) {
    if args.new_identities {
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
    }
}

fn restore(args: &RestoreArgs, to: &Path, console: &Console, observer: Observer<'_>) -> Result<(), Failure> {
    let (fencing, note) = fencing(args);
    let options = Options {
        number: args.backup,
        only: args.only.clone(),
        fencing,
        listen: args.listen,
        force: args.force,
    };
    let restored = restore::restore(&Directory::open(&args.dir, Purpose::Read)?, to, &options, observer)?;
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

/// A running server.
struct Server {
    socket: PathBuf,
    disks: Vec<ServedDisk>,
}

impl Server {
    fn at(socket: &Path) -> Result<Self, Failure> {
        let ServedDisks { disks } = Client::new(socket.into()).get("/v1/backups/disks")?;
        Ok(Self { socket: socket.into(), disks })
    }

    /// The server that the user has named, if any.
    fn named(place: Option<&Place>) -> Option<Result<Self, Failure>> {
        let variable = || std::env::var_os("LUNKEEP_CONTROL").filter(|socket| !socket.is_empty());
        let socket = place.map(Place::socket).or_else(|| Some(Ok(registry::locate(variable()?.into()))))?;
        Some(socket.and_then(|socket| Self::at(&socket)))
    }

    /// This user's servers, except those that do not respond.
    fn all() -> Vec<Self> {
        let sockets = registry::sockets().unwrap_or_default();
        sockets.iter().filter_map(|socket| bounded::call(socket, Self::at).ok()?.ok()).collect()
    }

    fn client(&self) -> Client {
        Client::new(self.socket.clone())
    }
}

fn restore_in_place(
    args: &RestoreArgs,
    name: &str,
    console: &Console,
    observer: Observer<'_>,
) -> Result<(), Failure> {
    let directory = Directory::open(&args.dir, Purpose::Read)?;
    let named = Server::named(args.place.as_ref());
    let is_named = named.is_some();
    let (servers, unreachable) = match named {
        Some(Ok(server)) => (vec![server], None),
        Some(Err(failure)) => (Vec::new(), Some(failure)),
        None => (Server::all(), None),
    };
    let has_name = |server: &&Server| !matches!(in_place::find_served(name, &server.disks), Ok(None));
    let fitting = Vec::from_iter(servers.iter().filter(has_name));
    if fitting.len() > 1 {
        let sockets = Vec::from_iter(fitting.iter().map(|server| server.socket.to_string_lossy())).join(", ");
        return Err(Failure::Usage(format!(
            "several servers have {name} ({sockets}); name one with --socket"
        )));
    }
    let served = Vec::from_iter(servers.iter().flat_map(|server| server.disks.clone()));
    let choice = in_place::Choice::find(&directory, name, args.backup, &served)?;
    let (fencing, note) = fencing(args);
    let mut notes = Vec::new();
    let (placed, lun) = if let Some((server, disk)) = fitting.first().zip(choice.served) {
        let restore = |file| {
            let request = RestoreLun { disk: disk.clone(), file, force: args.force };
            server.client().post::<LunChanged>("/v1/backups/restore", &request)
        };
        restore(None)?;
        let file = choice.prepare(disk, observer)?;
        let LunChanged { lun, path, .. } = restore(Some(file.to_path_buf()))?;
        (Placed { path, is_recreated: false, former_parent: None }, Some(lun))
    } else if choice.is_in_use() {
        let refusal = format!("another server has LUN {}; name that one with --socket", choice.lun.disk.lun);
        return Err(unreachable.unwrap_or(Failure::Refused(refusal)));
    } else {
        let placed = choice.restore_unserved(fencing, args.force, observer)?;
        let own = servers.iter().find(|server| is_named || choice.belongs_with(&server.disks));
        let lun = serve_again(own, &choice, &placed).map_err(|step| notes.extend(step)).ok();
        (placed, lun)
    };
    let Placed { path, is_recreated, former_parent } = placed;
    let (number, created) = (choice.backup.number, choice.backup.created);
    let served = lun.as_ref().map(|lun| format!(", LUN {lun},")).unwrap_or_default();
    let line = format!("Restored {}{served} from backup {number} of {}", path.display(), time(created));
    let result =
        json!({ "number": number, "created": created, "lun": lun, "path": path, "recreated": is_recreated });
    console.print(&result, [line])?;
    notes.iter().for_each(output::note);
    if let Some(parent) = former_parent {
        output::note(format_args!(
            "it was a clone of {}, and now holds all its data itself",
            parent.display()
        ));
    }
    if is_recreated {
        output::note(note);
    } else if args.clear_reservations {
        output::note(
            "the disk keeps its reservations, because --clear-reservations applies only to a deleted disk. To clear \
             them, run `lunkeep-initiator pr clear URL --key KEY` on a registered node",
        );
    }
    Ok(())
}

/// Adds a recreated disk to `server`, which is that of its lab. Returns its LUN, or else any step that the user needs.
fn serve_again(
    server: Option<&Server>,
    choice: &in_place::Choice<'_>,
    placed: &Placed,
) -> Result<String, Option<String>> {
    let disk = &choice.lun.disk;
    let socket = server.map_or_else(|| "SOCKET".into(), |server| shell(&server.socket.to_string_lossy()));
    let block = (disk.logical_block != 512).then(|| format!(",block={}", disk.logical_block));
    let image = shell(&(placed.path.to_string_lossy().replace(',', ",,") + &block.unwrap_or_default()));
    let target = shell(disk.lun.rsplit_once('/').unwrap_or_default().0);
    let add = format!("`lunkeep-target ctl --socket {socket} lun add {image} --target {target}`");
    match (server, placed.is_recreated) {
        (Some(server), true) => add_again(&server.client(), choice, &placed.path)
            .map_err(|error| Some(format!("it is not served: {error}. To add it, run {add}"))),
        (Some(_), false) => {
            Err(Some(format!("it is not served; run {add}, or `lun reopen` if its LUN has failed")))
        }
        (None, true) => {
            Err(Some(format!("it is not served. Start its lab's server, and if that lacks it, run {add}")))
        }
        (None, false) => Err(None),
    }
}

/// Serves a deleted disk under its former target and number.
fn add_again(client: &Client, choice: &in_place::Choice<'_>, path: &Path) -> Result<String, Failure> {
    let disk = &choice.lun.disk;
    let mut request = config::options_of(&choice.backup.config, disk);
    request.insert("target".into(), json!(disk.lun.rsplit_once('/').map(|(target, _)| target)));
    request.insert("path".into(), json!(path));
    request.insert("block_size".into(), json!(Some(disk.logical_block).filter(|block| *block != 512)));
    request.retain(|_, value| !value.is_null());
    client.post("/v1/luns", &request).map(|LunChanged { lun, .. }| lun)
}
