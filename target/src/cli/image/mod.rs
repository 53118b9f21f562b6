//! `lunkeep-target image`: creates, inspects, checks, converts and modifies images.

mod check;
mod convert;
mod create;
mod dependents;
mod error;
mod info;
mod measure;
mod open;
mod rbd;
mod rebase;
mod snapshot;
mod state;
mod tools;
mod work;

use std::path::Path;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use lunkeep_common::text::escape;

use self::error::{Error, Result, at, bytes};
use super::output;
use crate::image::{Allocation, CreateOptions, Format, Geometry};
use lunkeep_common::config::size;

/// Works on disk images: raw, VHD, VHDX.
#[derive(Debug, Args)]
pub(super) struct ImageArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Create(create::CreateArgs),
    Info(info::InfoArgs),
    Check(check::CheckArgs),
    Convert(convert::ConvertArgs),
    Map(tools::MapArgs),
    Compare(tools::CompareArgs),
    Digest(tools::DigestArgs),
    Resize(tools::ResizeArgs),
    Compact(tools::CompactArgs),
    Snapshot(snapshot::SnapshotArgs),
    Reset(snapshot::ResetArgs),
    Merge(snapshot::MergeArgs),
    Rebase(rebase::RebaseArgs),
    Forget(dependents::ForgetArgs),
    Measure(measure::MeasureArgs),
    State(state::StateArgs),
}

/// Runs an `image` command, and prints any error.
pub(super) fn run(args: &ImageArgs) -> ExitCode {
    super::serve::raise_open_files();
    let ended = match &args.command {
        Command::Create(args) => work::run(|stop| create::create(args, stop)),
        Command::Info(args) => info::run(args),
        Command::Check(args) => return check::run(args),
        Command::Convert(args) => work::run(|stop| convert::convert(args, stop)),
        Command::Map(args) => tools::map(args),
        Command::Compare(args) => work::run(|stop| tools::compare(args, stop)),
        Command::Digest(args) => work::run(|stop| tools::digest(args, stop)),
        Command::Resize(args) => work::run(|stop| tools::resize(args, stop)),
        Command::Compact(args) => work::run(|stop| tools::compact(args, stop)),
        Command::Snapshot(args) => work::run(|stop| snapshot::snapshot(args, stop)),
        Command::Reset(args) => work::run(|stop| snapshot::reset(args, stop)),
        Command::Merge(args) => work::run(|stop| snapshot::merge(args, stop)),
        Command::Rebase(args) => work::run(|stop| rebase::rebase(args, stop)),
        Command::Forget(args) => dependents::forget(args),
        Command::State(args) => state::run(args),
        Command::Measure(args) => work::run(|stop| measure::measure(args, stop)),
    };
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => super::Exit::Failure.with_error(error).into(),
    }
}

/// The output format of a command.
#[derive(Clone, Copy, Debug, Args)]
struct OutputArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl OutputArgs {
    /// Prints `document` if `--json` was given, and `text` otherwise.
    fn say(self, document: &serde_json::Value, text: impl std::fmt::Display) -> Result {
        if self.json {
            return Ok(output::json(document)?);
        }
        // Escaping all of `text` would also escape its line breaks. Escape only the names in it, which are
        // the string values of `document`.
        let values = document.as_object().into_iter().flat_map(serde_json::Map::values);
        let values =
            values.flat_map(|value| value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice));
        let names = values.filter_map(serde_json::Value::as_str);
        output::line(names.fold(text.to_string(), |text, name| text.replace(name, &escape(name))));
        Ok(())
    }
}

/// The options for a new image, which `create` and `convert` share.
#[derive(Clone, Debug, Args)]
struct NewImageArgs {
    /// Format of the new image [default: from the file extension]
    #[arg(long, value_name = "FORMAT")]
    format: Option<Format>,
    /// Preallocate all blocks instead of allocating them on first write
    #[arg(long)]
    fixed: bool,
    /// Block size, such as 2M [default: 2M for VHD, 32M for VHDX]
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    block_size: Option<u64>,
    /// Logical sector size: 512 or 4096 (VHDX only) [default: 512, or that of the input image]
    #[arg(long, value_name = "BYTES")]
    sector_size: Option<u32>,
    /// Physical sector size: 512 or 4096 (VHDX only) [default: 4096, or that of the input image]
    #[arg(long, value_name = "BYTES")]
    phys_sector_size: Option<u32>,
}

impl NewImageArgs {
    /// The format given with `--format`, or else the format implied by the file extension.
    fn format(&self, path: &Path) -> Result<Format> {
        self.format.or_else(|| Format::of_extension(path)).ok_or_else(|| Error::UnknownExtension(path.into()))
    }

    fn options(&self, size: u64) -> CreateOptions {
        CreateOptions {
            size,
            allocation: if self.fixed { Allocation::Fixed } else { Allocation::Dynamic },
            block_size: self.block_size,
            logical_sector: self.sector_size,
            physical_sector: self.phys_sector_size,
        }
    }

    /// Options for a copy of `source` with the same sector sizes, on which partition tables and file systems
    /// depend. A raw image records no sector size, and only VHDX records the physical sector size.
    fn options_of_copy(&self, format: Format, source: Geometry) -> CreateOptions {
        let sector = (format != Format::Raw).then_some(source.logical_block);
        let logical_sector = self.sector_size.or(sector);
        let physical = source.physical_block.max(logical_sector.unwrap_or_default());
        let physical_sector = self.phys_sector_size.or((format == Format::Vhdx).then_some(physical));
        CreateOptions { logical_sector, physical_sector, ..self.options(source.size) }
    }
}

/// Fails early if `path` exists.
fn must_not_exist(path: &Path, advice: &'static str) -> Result {
    let exists = path.try_exists().map_err(at(path.display()))?;
    if exists { Err(Error::Exists { path: path.into(), advice }) } else { Ok(()) }
}

#[cfg(test)]
mod tests;
