//! `backup restore`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use lunkeep_common::text::shell;
use serde_json::json;

use super::console::{Console, time};
use crate::backend::file::bounded;
use crate::cli::ctl::Place;
use crate::cli::ctl::client::{Client, Failure};
use crate::cli::output;
use crate::http::registry;
use crate::manager::luns::restore::{RestoreLun, ServedDisks};
use crate::manager::model::LunChanged;
use crate::settings::spec::parse_listen;
use crate::volume::backup::directory::{Directory, Purpose};
use crate::volume::backup::in_place::{self, Placed, ServedDisk};
use crate::volume::backup::restore::{self, Fencing, Options};
use crate::volume::backup::{Observer, config};

/// Restore the images of a backup with a configuration file (lab.toml) to serve them, or put one disk back in its
/// place
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("where").required(true))]
pub(super) struct RestoreArgs {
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
    /// The backup to restore [default: the newest, or the newest that has the LUNs that you name]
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

pub(super) fn run(args: &RestoreArgs, console: &Console, observer: Observer<'_>) -> Result<(), Failure> {
    match (&args.to, &args.in_place) {
        (Some(to), _) => restore(args, to, console, observer),
        (None, lun) => restore_in_place(args, lun.as_deref().unwrap_or_default(), console, observer),
    }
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
        output::note(format_args!(
            "LUN {lun} is only in other backups, and was not restored; to get it, restore to another directory with \
             --only {}",
            shell(lun)
        ));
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
        let LunChanged { lun, path, .. } = restore(Some(file.path.to_path_buf()))?;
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
