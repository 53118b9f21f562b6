//! `ctl lun`.

use std::num::NonZeroU64;
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args, Subcommand};
use lunkeep_common::config::size::NewSize;
use lunkeep_common::name::IscsiName;
use serde_json::{Map, Value};

use super::client::Failure;
use super::convert::{ConvertArgs, DetachArgs};
use super::files::{DeleteArgs, RenameArgs};
use super::{CtlContext, absolute, list, of_target, show};
use crate::cli::output;
use crate::cli::serve::help::disk_help;
use crate::image::{DiskFormat, Format};
use crate::manager::luns::clones::{CloneLun, Cloned};
use crate::manager::luns::limit::LunLimits;
use crate::manager::luns::lost_writes::ClearLoss;
use crate::manager::model;
use crate::manager::model::{AddLun, NewLun};
use crate::manager::snapshots::model::LunReset;
use crate::manager::status::listing::LunList;
use crate::settings::io;
use crate::settings::lun::{Effect, Kind, LunOption, LunSettings, OPTIONS};
use crate::settings::paths::{is_nbd, is_rbd, nbd_url};
use crate::settings::spec::LunAddress;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List LUNs with the space that they use, and golden images with their clones
    List {
        /// List only the LUNs of this target
        #[arg(long, value_name = "NAME")]
        target: Option<String>,
    },
    Add(AddArgs),
    Clone(CloneArgs),
    Detach(DetachArgs),
    Convert(ConvertArgs),
    Rename(RenameArgs),
    Remove(RemoveArgs),
    Delete(DeleteArgs),
    #[command(alias = "resize")]
    Grow(GrowArgs),
    Limit(LimitArgs),
    Update(UpdateArgs),
    Snapshot(SnapshotArgs),
    Reset(ForceArgs),
    Reopen(ReopenArgs),
    ClearLoss(ClearLossArgs),
    Eject(EjectArgs),
    Insert(InsertArgs),
}

#[derive(Debug, Args)]
struct PlaceArgs {
    /// The target; optional if only one is served
    #[arg(long, value_name = "NAME", value_parser = IscsiName::foreign)]
    target: Option<IscsiName>,
    /// LUN number [default: the lowest free number at which no logged-in initiator has seen a different disk]
    #[arg(long, value_name = "N")]
    number: Option<u16>,
    /// Reuse the LUN number even if a logged-in initiator has seen a different disk at that number
    #[arg(long)]
    force: bool,
}

impl PlaceArgs {
    fn request(&self, lun: NewLun) -> AddLun {
        let target = self.target.as_ref().map(ToString::to_string);
        AddLun { target, force: self.force, lun: NewLun { number: self.number, ..lun } }
    }
}

/// Add a LUN. Initiators that are logged in see it immediately
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("what").args(["disk", "same_as"]).required(true))]
pub(super) struct AddArgs {
    /// The image, with options such as size=10G or ro (--help lists them)
    #[arg(value_name = "PATH[,OPTIONS]", long_help = disk_help("It is served as by `serve --disk`."))]
    disk: Option<LunSettings>,
    /// Share an existing LUN
    #[arg(long, value_name = "TARGET/NUMBER")]
    same_as: Option<LunAddress>,
    /// With --same-as: reject writes through the new LUN
    #[arg(long, conflicts_with = "disk")]
    read_only: bool,
    #[command(flatten)]
    place: PlaceArgs,
}

/// Create an image from a golden image and serve it as a new LUN. A VHDX or VHD clone of the same format is a differencing disk
#[derive(Debug, Args)]
pub(super) struct CloneArgs {
    /// The source: a golden image that is not open for writing, or a LUN as TARGET/NUMBER or NUMBER. A
    /// writable LUN is snapshotted first
    golden: PathBuf,
    /// The image to create, with the options of `serve --disk`
    #[arg(value_name = "PATH[,OPTIONS]")]
    disk: LunSettings,
    /// Clone this snapshot of the LUN instead of taking a new one
    #[arg(long, value_name = "NAME")]
    snapshot: Option<String>,
    /// Make N clones, or none if one fails. vm.vhdx becomes vm-1.vhdx, vm-2.vhdx, ..., after the highest such number in
    /// its directory
    #[arg(long, value_name = "N")]
    count: Option<u16>,
    /// Format of the golden image [default: detected from name and content]
    #[arg(long, value_name = "FORMAT")]
    from_format: Option<DiskFormat>,
    #[command(flatten)]
    place: PlaceArgs,
}

impl CloneArgs {
    /// Returns the source argument (`golden`) if it refers to a LUN: it must parse as NUMBER or
    /// TARGET/NUMBER, and must not name an existing file.
    fn source(&self) -> Option<&str> {
        let is_lun = |text: &&str| text.parse::<u16>().is_ok() || text.parse::<LunAddress>().is_ok();
        self.golden.to_str().filter(is_lun).filter(|_| !self.golden.exists() && !is_rbd(&self.golden))
    }

    fn run(&self, context: &CtlContext) -> Result<(), Failure> {
        let source = self.source();
        if self.disk.from.is_some() {
            return Err(Failure::Usage("the golden image is the first argument; omit from=".into()));
        }
        if source.is_none() && self.snapshot.is_some() {
            return Err(Failure::Usage("--snapshot needs a LUN as the first argument".into()));
        }
        let from = Some(self.golden.clone());
        let mut disk = LunSettings { from, from_format: self.from_format, ..self.disk.clone() };
        if source.is_none() || !is_rbd(&disk.path) {
            disk.validate().map_err(|(_, reason)| Failure::Usage(reason.into()))?;
        }
        disk.from.take_if(|_| source.is_some());
        let AddLun { target, force, lun } = self.place.request(new_lun(&disk)?);
        let (source, snapshot) = (source.map(Into::into), self.snapshot.clone());
        let request = CloneLun { source, snapshot, lun, count: self.count, target, force };
        context.change("/v1/luns/clone", &request, |Cloned { clones, snapshot, warning, .. }| {
            if let Some(warning) = warning {
                output::note(warning);
            }
            snapshot.iter().for_each(|name| output::note(format_args!("took the snapshot {name}")));
            Vec::from_iter(clones.iter().map(|clone| show::lun_changed("cloned")(clone))).join("\n")
        })
    }
}

/// Remove a LUN. Returns when its I/O has finished and the image is closed
#[derive(Debug, Args)]
pub(super) struct RemoveArgs {
    /// TARGET/NUMBER, or NUMBER if only one target is served
    lun: String,
    /// Remove it even if a logged-in initiator has written to it, or its deleted image has the only copy of its data
    #[arg(long)]
    force: bool,
}

/// Grow a LUN
#[derive(Debug, Args)]
pub(super) struct GrowArgs {
    /// TARGET/NUMBER, or NUMBER if only one target is served
    lun: String,
    /// The new size, such as 20G, or +5G to add to the current size
    #[arg(value_parser = NewSize::parse)]
    size: NewSize,
}

/// Change the I/O limits of a LUN. A limit that is not given stays as it is
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("limits").args(["iops", "bandwidth"]).required(true).multiple(true))]
pub(super) struct LimitArgs {
    /// TARGET/NUMBER, or NUMBER if only one target is served
    lun: String,
    /// Requests per second
    #[arg(long, value_name = "N|off", value_parser = |text: &str| io::iops(text).map(zero_if_off))]
    iops: Option<u64>,
    /// Bytes per second, such as 100M
    #[arg(long, value_name = "SIZE|off", value_parser = |text: &str| io::bandwidth(text).map(zero_if_off))]
    bandwidth: Option<u64>,
}

fn zero_if_off(limit: Option<NonZeroU64>) -> u64 {
    limit.map_or(0, u64::from)
}

/// Change a LUN's options online
#[derive(Debug, Args)]
pub(super) struct UpdateArgs {
    /// TARGET/NUMBER, or NUMBER if only one target is served
    lun: String,
    /// Options of `serve --disk`: ro, removable, write_through, serial=TEXT, serial_width=N, naa=HEX, second_naa=HEX,
    /// t10_id=TEXT, vendor=TEXT, product=TEXT, revision=TEXT. `ro=false` clears a flag, and `serial=` restores a default
    #[arg(value_name = "OPTION[=VALUE],...", required = true, value_delimiter = ',', value_parser = updated_option)]
    options: Vec<(String, Value)>,
    /// Make it read-only even if a logged-in initiator has written to it
    #[arg(long)]
    force: bool,
}

/// Converts an option to its key and value in a request.
fn updated_option(text: &str) -> Result<(String, Value), Failure> {
    let (name, value) = text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value)));
    let updatable = || OPTIONS.iter().filter(|option| option.effect == Effect::Update);
    let option =
        updatable().find(|option| [option.key, option.flag_name()].contains(&name)).ok_or_else(|| {
            let names = Vec::from_iter(updatable().map(LunOption::flag_name));
            Failure::Usage(format!("these can be updated: {}", names.join(", ")))
        })?;
    let mut lun = LunSettings::default();
    match value {
        Some("") => {}
        Some(value) => (option.set)(&mut lun, value)?,
        None if option.kind == Kind::Flag => (option.set)(&mut lun, "true")?,
        None => return Err(Failure::Usage(format!("it needs a value, as in {}", option.flag))),
    }
    let set = serde_json::to_value(model::Options::from(&lun))?;
    Ok((option.key.into(), set.get(option.key).cloned().unwrap_or_default()))
}

/// Snapshot a LUN: its file is renamed to the snapshot's name, and a new differencing disk takes its place. An RBD LUN gets an RBD snapshot
#[derive(Debug, Args)]
pub(super) struct SnapshotArgs {
    /// TARGET/NUMBER, or NUMBER if only one target is served
    lun: String,
    /// Snapshot name, as in IMAGE.NAME.EXTENSION [default: the first free number]
    #[arg(long)]
    name: Option<String>,
}

/// Discard a LUN's changes since its latest snapshot. A clone without one returns to its golden image. The snapshots
/// that `lun clone` takes do not count
#[derive(Debug, Args)]
pub(super) struct ForceArgs {
    /// TARGET/NUMBER, or NUMBER if only one target is served
    lun: String,
    /// Proceed even if the LUN is reserved, or a logged-in initiator has written to it
    #[arg(long)]
    force: bool,
}

/// Close the image of a failed LUN and open it again. Writes that could not be flushed are lost
#[derive(Debug, Args)]
pub(super) struct ReopenArgs {
    /// TARGET/NUMBER, or NUMBER if only one target is served
    lun: String,
    /// Reopen even if the LUN has not failed, or its image was replaced or overwritten
    #[arg(long)]
    force: bool,
}

/// Let initiators whose writes were lost continue without attaching the disk again. A file system that is still
/// mounted then goes on without those writes, and may be corrupted
#[derive(Debug, Args)]
pub(super) struct ClearLossArgs {
    /// TARGET/NUMBER, or NUMBER if only one target is served
    lun: String,
    /// The initiator's name [default: all]
    initiator: Option<String>,
}

/// Eject the medium of a removable LUN
#[derive(Debug, Args)]
pub(super) struct EjectArgs {
    /// TARGET/NUMBER, or NUMBER if only one target is served
    lun: String,
    /// Eject even if a logged-in initiator has written to the medium or prevents its removal, or its file was deleted
    #[arg(long)]
    force: bool,
}

/// Insert a medium into an empty removable LUN
#[derive(Debug, Args)]
pub(super) struct InsertArgs {
    /// TARGET/NUMBER, or NUMBER if only one target is served
    lun: String,
    /// The image [default: the one that was ejected]
    path: Option<PathBuf>,
    /// Image format [default: detected from name and content]
    #[arg(long, value_name = "FORMAT", requires = "path")]
    format: Option<Format>,
    /// Logical block size of a raw image: 512 or 4096
    #[arg(long = "sector-size", value_name = "BYTES", requires = "path")]
    block_size: Option<u32>,
    /// Reject writes
    #[arg(long, requires = "path")]
    read_only: bool,
    /// Insert even if a logged-in initiator has written to the previous medium
    #[arg(long)]
    force: bool,
}

pub(super) fn run(context: &CtlContext, command: &Command) -> Result<(), Failure> {
    match command {
        Command::Add(args) => {
            let lun = match (&args.disk, &args.same_as) {
                (Some(disk), _) => new_lun(disk)?,
                (None, same_as) => {
                    let options =
                        (&LunSettings { read_only: args.read_only, ..LunSettings::default() }).into();
                    NewLun {
                        same_as: same_as.as_ref().map(ToString::to_string),
                        options,
                        ..NewLun::default()
                    }
                }
            };
            context.change("/v1/luns", &args.place.request(lun), |model::LunAdded { added, warning }| {
                if let Some(warning) = warning {
                    output::note(warning);
                }
                show::lun_changed("served")(added)
            })
        }
        Command::List { target } => context.get(&of_target("/v1/luns", target.as_deref()), list::luns),
        Command::Clone(args) => args.run(context),
        Command::Detach(args) => args.run(context),
        Command::Convert(args) => args.run(context),
        Command::Rename(args) => args.run(context),
        Command::Delete(args) => args.run(context),
        Command::Remove(RemoveArgs { lun, force }) => {
            let request = model::RemoveLun { lun: lun.clone(), fingerprint: None, force: *force };
            context.change("/v1/luns/remove", &request, show::lun_removed)
        }
        Command::Grow(GrowArgs { lun, size }) => {
            let size = match size {
                NewSize::Absolute(size) => *size,
                NewSize::Increment(_) => {
                    context.refuse_save()?;
                    // If the LUN does not exist, use size 0 and let the server reject the grow request.
                    size.of(size_of(context, lun)?.unwrap_or(0))
                }
            };
            let request = model::GrowLun { lun: lun.clone(), size };
            context.post("/v1/luns/grow", &request, show::lun_changed("grown"))
        }
        Command::Limit(LimitArgs { lun, iops, bandwidth }) => {
            let request = LunLimits { lun: lun.clone(), iops: *iops, bandwidth: *bandwidth };
            context.change("/v1/luns/limit", &request, show::limits)
        }
        Command::Update(UpdateArgs { lun, options, force }) => {
            let mut request = Map::from_iter(options.iter().cloned());
            request.insert("lun".into(), lun.as_str().into());
            request.extend(force.then(|| ("force".into(), true.into())));
            context.change("/v1/luns/update", &request, show::lun_changed("updated"))
        }
        Command::Snapshot(SnapshotArgs { lun, name }) => {
            let request = model::SnapshotLun { lun: lun.clone(), name: name.clone() };
            context.post("/v1/luns/snapshot", &request, show::snapshot)
        }
        Command::Reset(ForceArgs { lun, force }) => {
            let request = model::ForceLun { lun: lun.clone(), force: *force };
            context.post("/v1/luns/reset", &request, |LunReset { changed, parent }| {
                format!("{}: as {} again", changed.lun, parent.display())
            })
        }
        Command::Reopen(ReopenArgs { lun, force }) => {
            let request = model::ForceLun { lun: lun.clone(), force: *force };
            context.post("/v1/luns/reopen", &request, show::lun_changed("reopened"))
        }
        Command::ClearLoss(ClearLossArgs { lun, initiator }) => {
            let request = ClearLoss { lun: lun.clone(), initiator: initiator.clone() };
            context.post("/v1/luns/clear-loss", &request, show::lun_changed("cleared"))
        }
        Command::Eject(EjectArgs { lun, force }) => {
            let request = model::ForceLun { lun: lun.clone(), force: *force };
            context.post("/v1/luns/eject", &request, show::lun_changed("ejected"))
        }
        Command::Insert(args) => {
            let request = model::InsertMedium {
                lun: args.lun.clone(),
                path: args.path.as_deref().map(image_path).transpose()?,
                format: args.format.map(|format| format.name().to_owned()),
                block_size: args.block_size,
                read_only: args.read_only,
                force: args.force,
            };
            context.change("/v1/luns/insert", &request, show::lun_changed("in"))
        }
    }
}

/// The size of a LUN, if it is served.
fn size_of(context: &CtlContext, lun: &str) -> Result<Option<u64>, Failure> {
    let (target, number) =
        lun.rsplit_once('/').map_or((None, lun), |(target, number)| (Some(target), number));
    let LunList { luns, .. } = context.client.get(&of_target("/v1/luns", target))?;
    Ok(luns.into_iter().find(|listed| number.parse() == Ok(listed.number)).and_then(|listed| listed.size))
}

/// Makes a file's path absolute, since the server has another working directory.
fn image_path(path: &Path) -> Result<PathBuf, Failure> {
    match path {
        _ if is_rbd(path) => Ok(path.into()),
        _ if is_nbd(path) => Ok(nbd_url(path, Path::new(""))),
        _ => absolute(path),
    }
}

/// Converts a `--disk` flag to a request.
pub(super) fn new_lun(disk: &LunSettings) -> Result<NewLun, Failure> {
    let mut lun = disk.clone();
    for (option, path) in disk.options().filter(|(option, _)| option.kind == Kind::Path) {
        (option.set)(&mut lun, &image_path(path.as_ref())?.to_string_lossy())?;
    }
    Ok(NewLun { path: Some(image_path(&lun.path)?), options: (&lun).into(), ..NewLun::default() })
}
