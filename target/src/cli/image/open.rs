//! Opening an image for a command.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use clap::Args;
use lunkeep_common::config::size;

use super::error::{Error, Result, at, other};
use super::work;
use crate::backend::file::{HostEnvironment, HostFile, ParentFolders};
use crate::cli::output;
use crate::image::{
    Access, BlockFile, Disk, DiskFormat, Environment, FileKey, Format, Lineage, OpenError, padded_file, raw,
};
use crate::limits::UNPACKED_LEN_DEFAULT;
use crate::volume::change::unserved;
use crate::volume::error::VolumeError;
use crate::volume::source::{Request, Source};
use crate::volume::{formats, images};

/// The directories that may contain parents of differencing disks.
#[derive(Clone, Debug, Default, Args)]
pub(super) struct ParentArgs {
    /// Directory that may contain parent images, in addition to the image's own; may be repeated
    #[arg(long, value_name = "DIR")]
    pub(super) parent_dir: Vec<PathBuf>,
}

/// An open, locked file and its format.
pub(super) struct Opened {
    pub(super) file: Arc<dyn BlockFile>,
    /// The same file, for its lock and its path.
    pub(super) host: Arc<HostFile>,
    pub(super) format: Format,
    pub(super) environment: Arc<dyn Environment>,
    pub(super) lineage: Lineage,
    pub(super) folders: Arc<ParentFolders>,
    pub(super) key: FileKey,
}

impl Opened {
    fn content(&self) -> Arc<dyn BlockFile> {
        let file = Arc::clone(&self.file);
        if self.format == Format::Raw { padded_file::pad(file) } else { file }
    }

    /// The disk in the file.
    pub(super) fn disk(&self, access: Access) -> Result<Arc<dyn Disk>, OpenError> {
        self.format.open_in(self.content(), access, &self.environment, &self.lineage)
    }

    /// Opens the disk for maintenance that preserves its content.
    pub(super) fn disk_for_maintenance(&self) -> Result<Arc<dyn Disk>, OpenError> {
        self.format.open_for_upkeep(self.content(), &self.environment, &self.lineage)
    }
}

/// The options for an image that is only read.
#[derive(Clone, Debug, Default, Args)]
pub(super) struct SourceArgs {
    #[command(flatten)]
    pub(super) parents: ParentArgs,
    /// Maximum amount of data to unpack from a compressed image or an OVA [default: 1T]
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    max_unpacked: Option<u64>,
}

/// The file to which an image is going to be copied.
#[derive(Clone, Copy)]
pub(super) struct Destination<'a> {
    pub(super) folder: &'a Path,
    /// Its format, if it has that format's default options.
    pub(super) format: Option<Format>,
}

impl SourceArgs {
    /// Opens an image of any readable format. `option` names the flag that sets `format`. A compressed file
    /// or archive is unpacked in the directory of its `copy`, or else in `$TMPDIR` or `/var/tmp`.
    pub(super) fn read(
        &self,
        path: &Path,
        (format, option): (Option<DiskFormat>, &'static str),
        copy: Option<Destination<'_>>,
        stop: &AtomicBool,
    ) -> Result<Source> {
        refuse_rbd(path)?;
        // Default to /var/tmp, because /tmp is often in memory.
        let temporary = std::env::var_os("TMPDIR").filter(|folder| !folder.is_empty());
        let temporary = temporary.map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from);
        let request = Request {
            path,
            format,
            format_option: option,
            raw_block: raw::USUAL_BLOCK,
            parents: &ParentFolders::new(&self.parents.parent_dir)?,
            scratch: copy.map_or(&temporary, |copy| copy.folder),
            unpacked_max: self.max_unpacked.unwrap_or(UNPACKED_LEN_DEFAULT),
            size_option: "--max-unpacked",
        };
        let format = copy.and_then(|copy| copy.format);
        Ok(work::with_activities(stop, |progress| request.open_for(format, progress))?)
    }
}

fn refuse_rbd(path: &Path) -> Result {
    let Ok(Some(name)) = super::rbd::name_of(path) else { return Ok(()) };
    Err(Error::Rbd(name))
}

/// Warns if a killed server left acknowledged but unflushed writes, which are not in `file` yet.
fn note_unflushed(file: &Arc<HostFile>, format: Format) {
    // Also warn if the check fails, for example for lack of permission, since there may be unflushed writes.
    if images::recover_unflushed(file, format, Access::ReadOnly).unwrap_or(true) {
        output::note(format_args!(
            "{}: the `serve` that had it open was killed; its unflushed writes are in the sidecar until the image is \
             served or modified again",
            file.path().display()
        ));
    }
}

/// The command opens the file again afterwards, so that its own changes do not pass for a server's.
fn close_after_kill(path: &Path, format: Option<Format>, folders: &Arc<ParentFolders>) -> Result {
    let file = Arc::new(HostFile::open(path, Access::ReadWrite)?);
    // The caller reports a format that is not recognized.
    match formats::detect(&file, format.map(DiskFormat::from)).and_then(|found| found.builtin()) {
        Ok(format @ (Format::Raw | Format::Vhd | Format::Vhdx)) => {
            Ok(unserved::close_after_kill(&file, format, folders)?)
        }
        _ => Ok(()),
    }
}

/// Opens the file and detects its format. Parents are not opened yet.
pub(super) fn open(
    path: &Path,
    format: Option<Format>,
    access: Access,
    parents: &ParentArgs,
) -> Result<Opened> {
    refuse_rbd(path)?;
    let folders = ParentFolders::new(&parents.parent_dir)?;
    if access == Access::ReadWrite {
        close_after_kill(path, format, &folders)?;
    }
    let host = Arc::new(HostFile::open(path, access)?);
    let lineage = folders.lineage(&host).map_err(at(path.display()))?;
    let key = host.key().map_err(at(path.display()))?;
    let format = formats::detect(&host, format.map(DiskFormat::from)).and_then(|found| found.builtin());
    let format = format.map_err(|error| Error::Detection { path: path.into(), source: error.into() })?;
    let (file, environment) = (host.clone(), Arc::new(HostEnvironment));
    let opened = Opened { file, host, format, environment, lineage, folders, key };
    if access == Access::ReadWrite {
        images::check_recovery_is_safe(&opened.host, format).map_err(other)?;
        // A killed server may have acknowledged writes that it did not flush. Recover them before modifying
        // the image.
        images::recover_unflushed(&opened.host, format, access)
            .map_err(|error| VolumeError::Recovery { path: path.into(), source: error.into() })?;
    } else {
        note_unflushed(&opened.host, format);
    }
    if let Err(error) = images::refuse_unrecovered_backing(&opened.host, format, &opened.lineage) {
        output::note(error);
    }
    Ok(opened)
}
