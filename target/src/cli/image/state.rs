//! `image state`: the identity and reservations of an image.

use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use lunkeep_common::name::IscsiName;
use serde_json::json;

use super::OutputArgs;
use crate::backend::file::host_file::served_as::{self, ServedAs};
use crate::backend::file::{HostFile, extent};
use crate::ceph::ImageName;
use crate::cli::ceph_flags::CephFlags;
use crate::gateway::offline::{self, Leftover};
use crate::image::Access;
use crate::store::StateLocation;
use crate::store::lun_folder::transfer::transfer;
use crate::volume::{overlap, renamed, user_index};

/// Size limit for an exported state file. It exceeds the largest state plus its metadata area.
const FILE_LEN_MAX: u64 = 64 << 20;

/// Manage LUN state (identity and reservations): move it between files or devices, or export, restore or
/// remove it for RBD images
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
    /// Move a LUN's identity and reservations to another file or block device, for example after a conversion
    /// or a rename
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
        #[arg(value_parser = pool)]
        pool: ImageName,
        /// Only show what would be removed
        #[arg(long)]
        check: bool,
        #[command(flatten)]
        common: Common,
    },
}

fn pool(text: &str) -> Result<ImageName, String> {
    format!("{text}/*")
        .parse()
        .map_err(|_| format!("{text:?} is not of the form rbd:POOL or rbd:POOL/NAMESPACE"))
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

pub(super) fn run(StateArgs { command }: &StateArgs) -> Result<(), String> {
    let done = |image: &ImageName, common: &Common, text: &str| {
        common.output.say(&json!({ "file": image.to_string() }), format_args!("{image}: {text}"))
    };
    match command {
        Command::Move { from, image, state, output } => {
            let location = state.clone().map_or(StateLocation::BesideImage, StateLocation::Folder);
            // Lock the image itself, to exclude a server that writes it but uses another state directory.
            let locked = HostFile::open(image, Access::ReadOnly).map_err(|e| e.to_string())?;
            renamed::refuse_outdated(image, from)?;
            let random = getrandom::u64().map_err(|e| e.to_string())?.to_be_bytes();
            let storage = |path: &Path| extent::identify(path).ok()?.map(|it| (it.base, it.bytes));
            let has_same_data = |old: &Path| {
                old.is_file() != image.is_file()
                    && storage(old).is_some_and(|old| Some(old) == storage(image))
            };
            let (moved, kept) =
                transfer(from, (image, &location), has_same_data, random).map_err(|e| e.to_string())?;
            let (naa, path) = (moved.identity().naa, PathBuf::from(&moved.identity().image));
            moved.watch_reservations(served_as::last_revision(&path, naa), move |summary| {
                locked.note_served_as(&ServedAs::new(naa, summary, path.clone()));
            });
            overlap::forget(moved.identity().image.as_ref(), &location, &kept);
            user_index::watch(&moved, moved.identity().image.as_ref());
            let kept: Vec<_> = kept.iter().map(|folder| folder.to_string_lossy()).collect();
            let rest = if kept.is_empty() {
                String::new()
            } else {
                format!("; its earlier state is in {}", kept.join(" and "))
            };
            let file = image.to_string_lossy();
            output.say(
                &json!({ "file": file, "kept": kept }),
                lunkeep_common::text::escape(format!("{file}: state moved{rest}")),
            )
        }
        Command::Export { image, file, common } => {
            let bytes = offline::export(&common.ceph.config(), image).map_err(|e| format!("{image}: {e}"))?;
            write_new(file, &bytes).map_err(|e| format!("{}: {e}", file.display()))?;
            done(image, common, "state exported")
        }
        Command::Restore { image, file, force, common } => {
            let bytes = read(file).map_err(|e| format!("{}: {e}", file.display()))?;
            offline::restore(&common.ceph.config(), image, &bytes, *force)
                .map_err(|e| format!("{image}: {e}"))?;
            done(
                image,
                common,
                "identity restored. The LUN refuses I/O until an initiator sends REPLACE LOST RESERVATION",
            )
        }
        Command::Adopt { image, common } => {
            offline::adopt(&common.ceph.config(), image).map_err(|e| format!("{image}: {e}"))?;
            done(image, common, "it has the identity and reservations of its original")
        }
        Command::Release { image, target, common } => {
            offline::release(&common.ceph.config(), image, target).map_err(|e| format!("{image}: {e}"))?;
            done(image, common, "other disks may have its LUN numbers")
        }
        Command::Ungroup { image, common } => {
            offline::ungroup(&common.ceph.config(), image).map_err(|e| format!("{image}: {e}"))?;
            done(image, common, "any server may serve it")
        }
        Command::Prune { pool, check, common } => {
            let found = offline::prune(&common.ceph.config(), pool, *check).map_err(|e| e.to_string())?;
            let line = |Leftover { id, kept }: &Leftover| match kept {
                Some(reason) => format!("{id}: kept: {reason}"),
                None => format!("{id}: {}", if *check { "would be removed" } else { "removed" }),
            };
            let lines: Vec<_> = found.iter().map(line).map(lunkeep_common::text::escape).collect();
            let text =
                if lines.is_empty() { "no deleted image has left a state".into() } else { lines.join("\n") };
            common.output.say(&json!({ "done": !check, "images": found }), text)
        }
    }
}
