//! `image map`, `compare`, `digest`, `resize`, `compact`.

use std::path::PathBuf;
use std::sync::atomic::AtomicBool;

use clap::Args;
use lunkeep_common::config::size::NewSize;
use serde::Serialize;
use serde_json::json;

use super::dependents::ChildrenArgs;
use super::error::{self, Cause, Error, Result, at};
use super::open::{Opened, ParentArgs, SourceArgs, open};
use super::{OutputArgs, bytes, work};
use crate::cli::output;
use crate::image::{Access, DiskFormat, Format, chain, qcow2, tools};
use crate::store::snapshots::refuse_pending;
use crate::volume::change::state::keep_raw_length;
use crate::volume::rules::dependents::Dependents;
use crate::volume::source::Source;

/// An image that a command works on.
#[derive(Clone, Debug, Args)]
pub(super) struct ImageArg {
    /// The image
    pub(super) path: PathBuf,
    /// Image format [default: detected from name and content]
    #[arg(short = 'f', long, value_name = "FORMAT")]
    pub(super) format: Option<Format>,
    #[command(flatten)]
    pub(super) parents: ParentArgs,
}

impl ImageArg {
    pub(super) fn open(&self, access: Access) -> Result<Opened> {
        let opened = open(&self.path, self.format, access, &self.parents)?;
        if (opened.format, access) == (Format::Qcow2, Access::ReadWrite) {
            return Err(self.failed(qcow2::not_writable()));
        }
        Ok(opened)
    }

    /// The image's path with a symbolic link resolved, so that the file is replaced and not the link.
    pub(super) fn real(&self) -> Result<PathBuf> {
        if self.path.is_symlink() {
            return self.path.canonicalize().map_err(|e| self.failed(e));
        }
        Ok(self.path.clone())
    }

    pub(super) fn failed(&self, error: impl Into<Cause>) -> Error {
        at(self.path.display())(error)
    }
}

/// An image that a command only reads.
#[derive(Clone, Debug, Args)]
struct InputArg {
    /// The image
    path: PathBuf,
    /// Image format [default: detected from name and content]
    #[arg(short = 'f', long, value_name = "FORMAT")]
    format: Option<DiskFormat>,
    #[command(flatten)]
    source: SourceArgs,
}

impl InputArg {
    fn read(&self, stop: &AtomicBool) -> Result<Source> {
        self.source.read(&self.path, (self.format, "-f "), None, stop)
    }
}

/// List the allocated ranges of the disk, and whether they are in this file or in a parent
#[derive(Clone, Debug, Args)]
pub(super) struct MapArgs {
    #[command(flatten)]
    image: InputArg,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct Run {
    start: u64,
    length: u64,
    data: bool,
    own: bool,
}

pub(super) fn map(args: &MapArgs) -> Result {
    let source = args.image.read(&AtomicBool::new(false))?;
    let disk = &source.disk;
    let mut runs = Vec::new();
    tools::map(&**disk, |e| runs.push(Run { start: e.offset, length: e.length, data: e.mapped, own: e.own }))
        .map_err(at(args.image.path.display()))?;
    if args.output.json {
        return Ok(output::json(&runs)?);
    }
    for run in runs {
        let what = if run.data { "data" } else { "zero" };
        let whose = if run.own { "" } else { ", of a parent" };
        output::line(format_args!("{:>20} {:>20} {what}{whose}", run.start, run.length));
    }
    Ok(())
}

/// Compare the content of two images of any format
#[derive(Clone, Debug, Args)]
#[command(after_help = "Exit codes: 0 identical content, 1 different content or an error")]
pub(super) struct CompareArgs {
    #[command(flatten)]
    image: InputArg,
    /// The other image
    other: PathBuf,
    /// Image format [default: detected from name and content]
    #[arg(short = 'F', long, value_name = "FORMAT")]
    other_format: Option<DiskFormat>,
    #[command(flatten)]
    output: OutputArgs,
}

pub(super) fn compare(args: &CompareArgs, stop: &AtomicBool) -> Result {
    let first = args.image.read(stop)?;
    let other = args.image.source.read(&args.other, (args.other_format, "-F "), None, stop)?;
    let (a, b) = (&*first.disk, &*other.disk);
    let sizes = (a.geometry().size, b.geometry().size);
    let found = work::with_progress(sizes.0.max(sizes.1), stop, |progress| tools::compare(a, b, progress));
    let found = found.map_err(error::other)?;
    let document = json!({
        "equal": found.is_none(), "first_difference": found, "virtual_sizes": [sizes.0, sizes.1],
    });
    if let Some(offset) = found {
        if args.output.json {
            output::json(&document)?;
        }
        return Err(Error::Differs(offset));
    }
    let more = match sizes.0 == sizes.1 {
        true => String::new(),
        false => format!("; the sizes are {} and {} bytes", sizes.0, sizes.1),
    };
    args.output.say(&document, format_args!("the same content{more}"))
}

/// Print a digest of the content, independent of format, holes and chain
#[derive(Clone, Debug, Args)]
pub(super) struct DigestArgs {
    #[command(flatten)]
    image: InputArg,
    #[command(flatten)]
    output: OutputArgs,
}

pub(super) fn digest(args: &DigestArgs, stop: &AtomicBool) -> Result {
    let image = &args.image;
    let source = image.read(stop)?;
    let disk = &*source.disk;
    let size = disk.geometry().size;
    let digest = work::with_progress(size, stop, |progress| tools::digest(disk, progress));
    let text = data_encoding::HEXLOWER.encode(&digest.map_err(at(image.path.display()))?);
    args.output.say(
        &json!({ "file": image.path, "digest": text, "virtual_size": size }),
        format_args!("{text}  {}", image.path.display()),
    )
}

/// Resize the disk
#[derive(Clone, Debug, Args)]
pub(super) struct ResizeArgs {
    #[command(flatten)]
    image: ImageArg,
    /// The new size, such as 20G, or +5G to add to the current size
    #[arg(long, value_parser = NewSize::parse)]
    size: NewSize,
    /// Allow shrinking, provided that the removed range contains only zeros
    #[arg(long)]
    shrink: bool,
    #[command(flatten)]
    children: ChildrenArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub(super) fn resize(args: &ResizeArgs, stop: &AtomicBool) -> Result {
    let image = &args.image;
    let opened = image.open(Access::ReadWrite)?;
    // The children need not be invalidated: a resize only adds or removes zeros, so any child that still
    // opens afterwards has unchanged content.
    args.children.allow_change(&opened.host, opened.format)?;
    refuse_pending(&image.path)?;
    if let (true, NewSize::Absolute(size)) = (args.shrink, args.size) {
        opened.format.undo_shrink(&opened.file, size).map_err(|e| image.failed(e))?;
    }
    // Open the image with all its parents, so that a broken chain fails before the resize starts.
    let disk = opened.disk(Access::ReadWrite).map_err(|e| image.failed(e))?;
    let old = disk.geometry().size;
    let size = args.size.of(old);
    let mut cut = Ok(None);
    if size < old {
        if !args.shrink {
            return Err(image.failed(Error::Smaller { old, new: size }));
        }
        let (parents, _) = chain::ancestors(opened.format, &opened.file, &opened.lineage);
        if let Some(parent) = parents.first().filter(|parent| parent.info.virtual_size > size) {
            let size = parent.info.virtual_size;
            return Err(image.failed(Error::SmallerThanParent { parent: parent.label.clone(), size }));
        }
        cut = work::with_progress(old, stop, |progress| tools::shrinkable(&*disk, size, progress));
    }
    disk.close().map_err(|e| image.failed(e))?;
    drop(disk);
    if let Some(offset) = cut.map_err(|e| image.failed(e))? {
        return Err(image.failed(Error::WouldDiscard(offset)));
    }
    opened.format.resize(&opened.file, size, &opened.environment).map_err(|e| image.failed(e))?;
    if opened.format == Format::Raw {
        keep_raw_length(&opened.host, old, size).map_err(|e| image.failed(Error::AfterResize(e.into())))?;
    }
    args.output.say(
        &json!({ "file": image.path, "virtual_size": size, "previous_virtual_size": old }),
        format_args!("{}: {} instead of {}", image.path.display(), bytes(size), bytes(old)),
    )
}

/// Reclaim the space of zeroed blocks, and move blocks to shorten the file. Safe to interrupt
#[derive(Clone, Debug, Args)]
pub(super) struct CompactArgs {
    #[command(flatten)]
    image: ImageArg,
    /// Only move blocks; do not scan for zeros
    #[arg(long)]
    quick: bool,
    #[command(flatten)]
    output: OutputArgs,
}

pub(super) fn compact(args: &CompactArgs, stop: &AtomicBool) -> Result {
    use std::os::unix::fs::MetadataExt;
    let image = &args.image;
    let sizes = || {
        let found = std::fs::metadata(&image.path);
        found.map_or((0, 0), |m| (m.len(), m.blocks().saturating_mul(512)))
    };
    let before = sizes();
    let opened = image.open(Access::ReadWrite)?;
    Dependents::default()
        .protect_rewrite(&image.path, opened.format, &opened.file)
        .map_err(|e| image.failed(e))?;
    // Open the image with all its parents, so that a broken chain fails before compaction starts.
    let disk = opened.disk_for_maintenance().map_err(|e| image.failed(e))?;
    if !disk.geometry().thin {
        return Err(image.failed(if opened.format == Format::Raw { Error::NoHoles } else { Error::Fixed }));
    }
    let size = disk.geometry().size;
    let done = match args.quick {
        true => Ok(()),
        false => work::with_progress(size, stop, |progress| tools::compact(&*disk, progress)),
    };
    disk.close().map_err(|e| image.failed(e))?;
    drop(disk);
    done.map_err(|e| image.failed(e))?;
    work::with_progress(sizes().0, stop, |progress| {
        opened.format.compact(&opened.file, &opened.environment, progress)
    })
    .map_err(|e| image.failed(e))?;
    drop(opened);
    let after = sizes();
    args.output.say(
        &json!({
            "file": image.path, "file_size": after.0, "previous_file_size": before.0,
            "disk_usage": after.1, "previous_disk_usage": before.1,
        }),
        format_args!(
            "{}: {} on disk instead of {}, a file of {} instead of {}",
            image.path.display(),
            bytes(after.1),
            bytes(before.1),
            bytes(after.0),
            bytes(before.0)
        ),
    )
}
