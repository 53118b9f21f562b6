//! `image state`: the identity and reservations of an image.

use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use lunkeep_common::name::IscsiName;
use lunkeep_common::text::escape;
use serde_json::json;

use super::OutputArgs;
use super::error::{Result, at, other};
use crate::ceph::ImageName;
use crate::cli::ceph_flags::CephFlags;
use crate::cli::output;
use crate::cli::tgt;
use crate::gateway::offline::{self, Leftover};
use crate::settings::ceph::pool_name;
use crate::settings::config;
use crate::settings::paths::is_remote;
use crate::settings::paths::{absolute, folder_of, real_name};
use crate::store::StateLocation;
use crate::volume::change::state;

/// Size limit for an exported state file. It exceeds the largest state plus its metadata area.
const FILE_LEN_MAX: u64 = 64 << 20;

/// Manage LUN state (identity and reservations): move or reset it for files and devices, or export, restore
/// or remove it for RBD images
#[derive(Debug, Args)]
pub(super) struct StateArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Args)]
struct Common {
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    ceph: CephFlags,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Move a LUN's identity and reservations to another file or block device, for example after a rename.
    /// If the old file still exists, it keeps a copy
    Move {
        /// The state directory of the old image, such as OLD.lunkeep
        from: PathBuf,
        /// The destination file or device, given as the path that will be served. Its existing state is kept
        /// as old-*
        image: PathBuf,
        /// The server's state directory, if it has one
        #[arg(long, value_name = "DIR")]
        state: Option<PathBuf>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Make files or block devices new disks, with a new identity and no reservations. Their data stays
    Reset {
        /// The images, or one configuration file (*.toml) for the images in its directory. Their state is kept as old-*
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<PathBuf>,
        /// The server's state directory, if it has one
        #[arg(long, value_name = "DIR")]
        state: Option<PathBuf>,
        /// Let the tgtd with this control port do it. The images may then be in use as its LUNs
        #[arg(long, value_name = "PORT", num_args = 0..=1, require_equals = true, default_missing_value = "0", conflicts_with = "state")]
        tgtd: Option<u16>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Write the state of an image to a new file. The image may be in use
    Export {
        /// rbd:POOL/[NAMESPACE/]IMAGE
        image: ImageName,
        /// The file to create
        file: PathBuf,
        #[command(flatten)]
        common: Common,
    },
    /// Restore the identity of an image from an exported state. Its reservations are then reported as lost
    Restore {
        /// rbd:POOL/[NAMESPACE/]IMAGE
        image: ImageName,
        /// A file written by `image state export`
        file: PathBuf,
        /// Overwrite the image's existing state even if it is intact
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        common: Common,
    },
    /// After an RBD migration, give the image the identity and reservations of the source image
    Adopt {
        /// rbd:POOL/[NAMESPACE/]IMAGE
        image: ImageName,
        #[command(flatten)]
        common: Common,
    },
    /// Allow an image's LUN numbers to be reused for other disks. First stop the initiators that use the
    /// image
    Release {
        /// rbd:POOL/[NAMESPACE/]IMAGE, as it was served. It need not exist any more
        image: ImageName,
        /// The name of the target
        #[arg(value_parser = IscsiName::foreign)]
        target: IscsiName,
        #[command(flatten)]
        common: Common,
    },
    /// Allow an image to be served outside its gateway group. The group's access rules do not apply on other
    /// servers
    Ungroup {
        /// rbd:POOL/[NAMESPACE/]IMAGE
        image: ImageName,
        #[command(flatten)]
        common: Common,
    },
    /// Remove the state of deleted RBD images. Images in the trash or being migrated keep their state
    Prune {
        /// rbd:POOL[/NAMESPACE]
        #[arg(value_parser = pool_name)]
        pool: ImageName,
        /// Only show what would be removed
        #[arg(long)]
        check: bool,
        #[command(flatten)]
        common: Common,
    },
}

fn write_new(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut file = std::fs::File::create_new(path)?;
    file.write_all(bytes).and_then(|()| file.sync_all()).inspect_err(|_| drop(std::fs::remove_file(path)))
}

fn read(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(FILE_LEN_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// The disks that the arguments of `reset` name, and the location of their state.
fn disks_of(images: &[PathBuf], state: Option<&Path>) -> Result<(Vec<PathBuf>, StateLocation)> {
    let given = state.map(|folder| StateLocation::Folder(folder.into()));
    match images {
        [file] if file.extension().is_some_and(|it| it == "toml") => {
            let spec = config::load(file, true).map_err(other)?;
            // A copy of the file names the original's disks wherever it has a path that leaves its directory.
            let lab = real_name(folder_of(&absolute(file)));
            let mut inside = Vec::new();
            let mut outside = Vec::new();
            for path in spec.images().map(|lun| lun.path.clone()).filter(|path| !is_remote(path)) {
                if real_name(&path).starts_with(&lab) { inside.push(path) } else { outside.push(path) }
            }
            for path in &outside {
                output::note(format_args!(
                    "{} is outside {}, so another lab may use it, and it was not reset; to reset it, name it",
                    path.display(),
                    lab.display()
                ));
            }
            if inside.is_empty() && !outside.is_empty() {
                return Err(other(format!(
                    "no disk of {} is in its directory; name the disks to reset",
                    file.display()
                )));
            }
            Ok((inside, given.unwrap_or(spec.state.clone())))
        }
        _ => Ok((images.into(), given.unwrap_or(StateLocation::BesideImage))),
    }
}

fn earlier_state(kept: &[PathBuf]) -> String {
    let kept: Vec<_> = kept.iter().map(|folder| folder.to_string_lossy()).collect();
    if kept.is_empty() { String::new() } else { format!("; its earlier state is in {}", kept.join(" and ")) }
}

pub(super) fn run(StateArgs { command }: &StateArgs) -> Result {
    let done = |image: &ImageName, common: &Common, text: &str| {
        common.output.say(&json!({ "file": image.to_string() }), format_args!("{image}: {text}"))
    };
    match command {
        Command::Move { from, image, state, output } => {
            let location = state.clone().map_or(StateLocation::BesideImage, StateLocation::Folder);
            let kept = state::give(from, image, &location).map_err(other)?;
            let text = format!("{}: state moved{}", image.display(), earlier_state(&kept));
            output.say(&json!({ "file": image.to_string_lossy(), "kept": kept }), escape(text))
        }
        Command::Reset { images, state, tgtd, output } => {
            let (images, location) = disks_of(images, state.as_deref())?;
            let kept = match tgtd {
                Some(port) => images
                    .iter()
                    .map(|it| tgt::reset(*port, it).map(|()| Vec::new()).map_err(other))
                    .collect(),
                None => state::reset(&images, &location).map_err(other),
            }?;
            let disks = images.iter().zip(&kept);
            let line = |(image, kept): (&PathBuf, &Vec<_>)| {
                let now = if image.exists() {
                    "is a new disk"
                } else {
                    "does not exist, and can be created as a new disk"
                };
                escape(format!("{}: {now}{}", image.display(), earlier_state(kept)))
            };
            let entry =
                |(image, kept): (&PathBuf, _)| json!({ "file": image.to_string_lossy(), "kept": kept });
            let text = Vec::from_iter(disks.clone().map(line)).join("\n");
            output.say(&json!({ "images": Vec::from_iter(disks.map(entry)) }), text)
        }
        Command::Export { image, file, common } => {
            let bytes = offline::export(&common.ceph.config(), image).map_err(at(image))?;
            write_new(file, &bytes).map_err(at(file.display()))?;
            done(image, common, "state exported")
        }
        Command::Restore { image, file, force, common } => {
            let bytes = read(file).map_err(at(file.display()))?;
            offline::restore(&common.ceph.config(), image, &bytes, *force).map_err(at(image))?;
            done(
                image,
                common,
                "identity restored. The LUN refuses I/O until an initiator sends REPLACE LOST RESERVATION",
            )
        }
        Command::Adopt { image, common } => {
            offline::adopt(&common.ceph.config(), image).map_err(at(image))?;
            done(image, common, "it has the identity and reservations of its original")
        }
        Command::Release { image, target, common } => {
            offline::release(&common.ceph.config(), image, target).map_err(at(image))?;
            done(image, common, "other disks may have its LUN numbers")
        }
        Command::Ungroup { image, common } => {
            offline::ungroup(&common.ceph.config(), image).map_err(at(image))?;
            done(image, common, "any server may serve it")
        }
        Command::Prune { pool, check, common } => {
            let found = offline::prune(&common.ceph.config(), pool, *check).map_err(other)?;
            let line = |Leftover { id, kept }: &Leftover| match kept {
                Some(reason) => format!("{id}: kept: {reason}"),
                None => format!("{id}: {}", if *check { "would be removed" } else { "removed" }),
            };
            let lines: Vec<_> = found.iter().map(line).map(escape).collect();
            let text =
                if lines.is_empty() { "no deleted image has left a state".into() } else { lines.join("\n") };
            common.output.say(&json!({ "done": !check, "images": found }), text)
        }
    }
}
