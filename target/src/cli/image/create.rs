//! `image create`.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use clap::Args;
use serde_json::json;

use super::dependents::warn_if_unrecorded;
use super::error::{Error, Result, at};
use super::open::ParentArgs;
use super::{NewImageArgs, OutputArgs, bytes, must_not_exist, work};
use crate::backend::file::new_file::{Existing, NewFile};
use crate::backend::file::{HostEnvironment, ParentFolders};
use crate::image::Format;
use crate::store::lun_folder::refuse_reserved_name;
use crate::volume::create::child;
use lunkeep_common::config::size;

use crate::volume::change::unserved;

/// Create an empty image. An existing file is never overwritten
#[derive(Clone, Debug, Args)]
pub(super) struct CreateArgs {
    /// The image to create. The extension selects the format: .vhdx, .vhd, or .raw, .img, .bin
    path: PathBuf,
    /// Size of the disk, such as 10G, 1.5T or a number of bytes [with --parent: the parent's]
    #[arg(long, value_parser = size::parse, required_unless_present = "parent")]
    size: Option<u64>,
    /// Create a differencing disk on this parent image, which must not change afterwards
    #[arg(long, value_name = "IMAGE", conflicts_with_all = ["fixed", "sector_size", "phys_sector_size"])]
    parent: Option<PathBuf>,
    #[command(flatten)]
    new: NewImageArgs,
    #[command(flatten)]
    parents: ParentArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Creates the image; `stop` cancels it before the file gets its final name.
pub(super) fn create(args: &CreateArgs, stop: &AtomicBool) -> Result {
    let path = &args.path;
    if crate::settings::paths::is_rbd(path) {
        return Err(Error::CreateRbd(path.clone()));
    }
    let format = args.new.format(path)?;
    must_not_exist(path, "; nothing was changed")?;
    refuse_reserved_name(path).map_err(super::error::other)?;
    // A deleted image may have left its state, which the new one inherits.
    let proceed = || work::unless_stopped(stop, path).and_then(|()| unserved::replace_content(path));
    if let Some(parent) = &args.parent {
        let folders = ParentFolders::new(&args.parents.parent_dir)?;
        let is_stopped = || stop.load(Ordering::Relaxed);
        let like = (args.size, args.new.block_size);
        let (size, _) =
            child::create(path, format, parent, like, &folders, Existing::Keep, (&is_stopped, proceed))?;
        warn_if_unrecorded(parent, format, path);
        return args.output.say(
            &json!({
                "file": path, "format": format, "subformat": "differencing", "virtual_size": size, "parent": parent,
            }),
            format_args!("{}: {format} differencing, {}", path.display(), bytes(size)),
        );
    }
    let size = args.size.unwrap_or_default();
    let new = NewFile::beside(path)?;
    let options = args.new.options(size);
    format.create(&*new.file(), &options, &HostEnvironment).map_err(at(path.display()))?;
    proceed()?;
    new.commit(Existing::Keep)?;
    // Report a raw image as neither fixed nor dynamic, because its allocation is up to the file system.
    let kind = match (format, args.new.fixed) {
        (Format::Raw, _) => None,
        (_, true) => Some("fixed"),
        (_, false) => Some("dynamic"),
    };
    args.output.say(
        &json!({ "file": path, "format": format, "subformat": kind, "virtual_size": size }),
        format_args!(
            "{}: {}, {}",
            path.display(),
            format!("{format} {}", kind.unwrap_or_default()).trim_end(),
            bytes(size)
        ),
    )
}
