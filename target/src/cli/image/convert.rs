//! `image convert`.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use clap::Args;
use lunkeep_host::replace::{file_at, leads_to};
use serde_json::json;

use super::super::output;
use super::dependents::ChildrenArgs;
use super::error::{Error, Result, at, other};
use super::open::{Destination, SourceArgs};
use super::{NewImageArgs, OutputArgs, bytes, must_not_exist, rbd, work};
use crate::backend::file::HostFile;
use crate::backend::file::host_file::mark;
use crate::backend::file::new_file::{Existing, NewFile, folder_of, place_of};
use crate::ceph::ImageName;
use crate::cli::ceph_flags::CephFlags;
use crate::image::copy::{Before, Copier, CopyError};
use crate::image::{Access, CreateOptions, Disk, DiskFormat, Format, Geometry, OpenErrorKind};
use crate::settings::paths::real_name;
use crate::store::lun_folder::refuse_reserved_name;
use crate::store::lun_folder::transfer::{copy_to, would_lift_fences};
use crate::store::lun_folder::{Keep, StoredState, beside};
use crate::store::snapshots::refuse_deleted;
use crate::store::{LunFolder, StateLocation};
use crate::volume::change::state::with_registrations;
use crate::volume::change::unserved;
use crate::volume::create::new_image::{Blueprint, NewImage};
use crate::volume::error::VolumeError;
use crate::volume::formats;
use crate::volume::open::sector_size;
use crate::volume::rules::altered::refuse_partly_merged;
use crate::volume::source::Source;

/// Convert an image to another format or allocation type. Zeros take no space in the copy. The output file appears only when it
/// is complete. A disk with registrations passes its identity and reservations on to the copy
#[derive(Clone, Debug, Args)]
pub(super) struct ConvertArgs {
    /// The image to read: rbd:POOL/IMAGE, or a raw, VHD, VHDX, qcow2, VMDK, VDI or OVA file, also as .gz, .xz, .zst or .bz2. It is not changed
    input: PathBuf,
    /// The image to create: rbd:POOL/IMAGE, or a file whose extension selects the format: .vhdx, .vhd, or .raw, .img, .bin
    output: PathBuf,
    /// Input format [default: detected from name and content]
    #[arg(short = 'f', long, value_name = "FORMAT")]
    input_format: Option<DiskFormat>,
    /// Overwrite the output file if it exists
    #[arg(long)]
    force: bool,
    /// Make the output a new disk, without the input's identity and reservations. Fenced nodes can write to it
    #[arg(long)]
    new_disk: bool,
    /// The server's state directory, if the input's state is there
    #[arg(long, value_name = "DIR", conflicts_with = "new_disk")]
    state: Option<PathBuf>,
    #[command(flatten)]
    children: ChildrenArgs,
    #[command(flatten)]
    new: NewImageArgs,
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    print: OutputArgs,
    #[command(flatten)]
    ceph: CephFlags,
}

/// The image that is read.
struct Input {
    disk: Arc<dyn Disk>,
    /// The geometry of `disk`. If the image records no sector size, this has the sector size that was used
    /// when the image was served as a LUN.
    geometry: Geometry,
    file: Option<Source>,
    rbd: Option<rbd::Source>,
    /// The state that the copy is to get.
    state: Option<StoredState>,
}

fn unfenced_by_ceph(path: &Path, direction: &'static str) -> Error {
    Error::Unfenced(Error::CephReservations { path: path.into(), direction }.into())
}

impl Input {
    fn open(args: &ConvertArgs, to: Option<Destination<'_>>, stop: &AtomicBool) -> Result<Self> {
        let from = &args.input;
        if let Some(name) = rbd::name_of(from)? {
            rbd::refuse_flags(&name, &[("--input-format", args.input_format.is_some())])?;
            let source = rbd::Source::open(name, &args.ceph)?;
            if !args.new_disk && source.has_registrations()? {
                return Err(unfenced_by_ceph(from, "out of"));
            }
            return Ok(Self {
                state: None,
                disk: source.disk(),
                geometry: source.disk().geometry(),
                file: None,
                rbd: Some(source),
            });
        }
        refuse_deleted(from)?;
        let source = args.source.read(from, (args.input_format, "-f "), to, stop)?;
        if let Some(format) = source.format.builtin() {
            refuse_partly_merged(format, &(source.file.clone() as _)).map_err(at(from.display()))?;
        }
        let disk = source.disk.clone();
        let location = args.state.clone().map_or(StateLocation::BesideImage, StateLocation::Folder);
        let state = if args.new_disk {
            None
        } else {
            with_registrations(from, &location).map_err(|error| Error::Unfenced(error.into()))?
        };
        Ok(Self {
            state,
            geometry: source.geometry(sector_size::as_served(from)),
            disk,
            file: Some(source),
            rbd: None,
        })
    }

    /// Writes a copy beside `place`.
    fn copy_to_file(
        &self,
        args: &ConvertArgs,
        place: &Path,
        blueprint: &Blueprint,
        stop: &AtomicBool,
    ) -> Result<NewFile> {
        let copy = work::with_progress(self.geometry.size, stop, |progress| {
            if let Some(source) = &self.file {
                return NewImage::copy_of(source, place, blueprint, progress);
            }
            let image = NewImage::create(place, blueprint)?;
            image.fill_from(&*self.disk, &args.input, progress).map(|()| image)
        })?;
        self.check_unchanged()?;
        Ok(copy.into_file())
    }

    fn copy_to_rbd(&self, args: &ConvertArgs, new: &mut rbd::NewImage, stop: &AtomicBool) -> Result {
        let size = self.geometry.size;
        let copied = work::with_progress(size, stop, |progress| {
            Copier::new(new, Before::Zeros, progress).copy(&*self.disk, 0..size)
        });
        copied.map_err(|error| match error {
            CopyError::Read(error) => at(args.input.display())(error),
            CopyError::Write(error) => at(args.output.display())(error),
            CopyError::Stopped => VolumeError::Cancelled(args.output.clone()).into(),
        })?;
        self.check_unchanged()
    }

    fn check_unchanged(&self) -> Result {
        self.file.iter().try_for_each(|source| source.stamps.check()).map_err(other)?;
        // An RBD source is read without a lock, so a writer may have opened it during the copy.
        self.rbd.as_ref().map_or(Ok(()), rbd::Source::must_be_unused)
    }
}

/// Runs the conversion; `stop` cancels it between two steps.
pub(super) fn convert(args: &ConvertArgs, stop: &AtomicBool) -> Result {
    let (from, to) = (&args.input, &args.output);
    let (format, geometry) = match rbd::name_of(to)? {
        Some(name) => (None, to_rbd(args, name, stop)?),
        None => {
            refuse_reserved_name(to).map_err(other)?;
            let format = args.new.format(to)?;
            (Some(format), to_file(args, format, stop)?)
        }
    };
    let (size, sector) = (geometry.size, geometry.logical_block);
    if matches!(format, None | Some(Format::Raw)) && sector != 512 {
        let kind = if format.is_some() { "a raw" } else { "an RBD" };
        output::note(format_args!(
            "{}: {kind} image does not record the sector size of {sector} bytes; serve it with block={sector}",
            to.display(),
        ));
    }
    if format != Some(Format::Vhdx) && geometry.physical_block == 512 {
        output::note(format_args!(
            "{}: only VHDX records the physical sector size of 512 bytes; serve the copy with physical_block=512",
            to.display(),
        ));
    }
    let (value, name) =
        format.map_or((json!("rbd"), "rbd".into()), |format| (json!(format), format.to_string()));
    args.print.say(
        &json!({ "file": to, "format": value, "virtual_size": size, "source": from }),
        format_args!("{}: {name}, {}", to.display(), bytes(size)),
    )
}

fn to_rbd(args: &ConvertArgs, name: ImageName, stop: &AtomicBool) -> Result<Geometry> {
    let NewImageArgs { format, fixed, block_size, sector_size, phys_sector_size } = args.new;
    let flags = [
        ("--force", args.force),
        ("--format", format.is_some()),
        ("--fixed", fixed),
        ("--block-size", block_size.is_some()),
        ("--sector-size", sector_size.is_some()),
        ("--phys-sector-size", phys_sector_size.is_some()),
    ];
    rbd::refuse_flags(&name, &flags)?;
    let input = Input::open(args, None, stop)?;
    if input.state.is_some() {
        return Err(unfenced_by_ceph(&args.input, "into"));
    }
    let geometry = input.geometry;
    let mut new = rbd::NewImage::create(name, &args.ceph, geometry.size)?;
    input.copy_to_rbd(args, &mut new, stop)?;
    work::unless_stopped(stop, &args.output)?;
    new.commit()?;
    Ok(geometry)
}

fn to_file(args: &ConvertArgs, format: Format, stop: &AtomicBool) -> Result<Geometry> {
    let to = &args.output;
    let place = place_of(to)?;
    if !args.force {
        must_not_exist(to, "; --force replaces it")?;
    }
    if file_at(to).is_ok_and(|output| leads_to(&args.input, output)) {
        return Err(Error::OntoItself(to.clone()));
    }
    let folder = folder_of(&place);
    let has_defaults = args.new.options(0) == CreateOptions::dynamic(0);
    let input =
        Input::open(args, Some(Destination { folder, format: has_defaults.then_some(format) }), stop)?;
    if to.exists() && input.state.as_ref().is_some_and(|state| would_lift_fences(state, &real_name(to))) {
        return Err(Error::OtherReservations { from: args.input.clone(), to: to.clone() });
    }
    // Lock the file to be replaced: it must not be in use, even as the source. If the destination does not
    // exist now, a file created there during the conversion is never overwritten.
    let (existing, replaced) = if args.force && to.exists() {
        let old = Arc::new(HostFile::open(to, Access::ReadWrite)?);
        let format = match formats::presume(&old) {
            Err(error) if error.kind() == OpenErrorKind::Io => {
                return Err(at(to.display())(error));
            }
            format => format.unwrap_or(Format::Raw),
        };
        args.children.allow_change(&old, format)?;
        (Existing::Replace, Some(old))
    } else {
        (Existing::Keep, None)
    };
    let geometry = input.geometry;
    let blueprint = Blueprint::new(format, args.new.options_of_copy(format, geometry));
    let new = input.copy_to_file(args, &place, &blueprint, stop)?;
    work::unless_stopped(stop, to)?;
    // The state comes first, so that the image never exists without its fences.
    let name = real_name(&place);
    match &input.state {
        Some(state) => copy_to(state, &name),
        None if args.new_disk => {
            // It has inherited that of a file that it replaces.
            drop(new.file().remove_mark());
            LunFolder::set_aside(&StateLocation::BesideImage, to, Keep::Always).map(drop)
        }
        None => Ok(()),
    }?;
    // The disk that had this name keeps its state.
    if input.state.is_none() {
        unserved::replace_content(&place)?;
    }
    new.commit(existing)?;
    if let Some(state) = &input.state {
        drop(mark::initialize(&name, state.identity.naa, &name));
        output::note(format_args!(
            "{}: it has the identity and reservations of {}; keep {} with it",
            to.display(),
            args.input.display(),
            beside(&name).display()
        ));
    }
    drop(replaced);
    Ok(geometry)
}
