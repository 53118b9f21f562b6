//! `image measure`.

use std::path::PathBuf;
use std::sync::atomic::AtomicBool;

use clap::Args;
use serde::Serialize;

use super::error::{Error, Result, at, other};
use super::open::SourceArgs;
use super::{NewImageArgs, OutputArgs, bytes, work};
use crate::image::{DiskFormat, Format, measure};
use lunkeep_common::config::size;

/// Calculate the space needed for a conversion, or for a new image of a given size
#[derive(Clone, Debug, Args)]
pub(super) struct MeasureArgs {
    /// The image to be converted
    #[arg(required_unless_present = "size")]
    path: Option<PathBuf>,
    /// Input format [default: detected from name and content]
    #[arg(short = 'f', long, value_name = "FORMAT")]
    input_format: Option<DiskFormat>,
    /// Measure a new, empty image of this size, such as 10G
    #[arg(long, value_parser = size::parse, conflicts_with = "path")]
    size: Option<u64>,
    #[command(flatten)]
    new: NewImageArgs,
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// The result; sizes are in bytes.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Measured {
    format: Format,
    virtual_size: u64,
    /// Length of the file that a conversion makes.
    pub(super) required: u64,
    /// Length of the file with every block allocated.
    pub(super) fully_allocated: u64,
    /// Non-zero data, counted in 4096-byte units.
    pub(super) data: u64,
}

pub(super) fn measure(args: &MeasureArgs, stop: &AtomicBool) -> Result {
    let found = measured(args, stop)?;
    let document = serde_json::to_value(found)?;
    args.output.say(
        &document,
        format_args!(
            "required:         {}\nfully allocated:  {}\nnot zero:         {}",
            bytes(found.required),
            bytes(found.fully_allocated),
            bytes(found.data)
        ),
    )
}

pub(super) fn measured(args: &MeasureArgs, stop: &AtomicBool) -> Result<Measured> {
    let format = args.new.format.ok_or(Error::NoFormat)?;
    let of_file = |options| format.measure(&options).map_err(other);
    let (virtual_size, file, content) = match &args.path {
        Some(path) => {
            let source = args.source.read(path, (args.input_format, "-f "), None, stop)?;
            let disk = &*source.disk;
            let size = disk.geometry().size;
            let file = of_file(args.new.options_of_copy(format, disk.geometry()))?;
            let content =
                work::with_progress(size, stop, |progress| measure::content(disk, file.block_size, progress));
            (size, file, content.map_err(at(path.display()))?)
        }
        None => {
            let size = args.size.unwrap_or_default();
            (size, of_file(args.new.options(size))?, measure::Content::default())
        }
    };
    Ok(Measured {
        format,
        virtual_size,
        required: file.len(content.blocks),
        fully_allocated: file.len(virtual_size.div_ceil(file.block_size)),
        data: content.data,
    })
}
