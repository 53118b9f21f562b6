//! Opening an image for a command.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;

use crate::backend::file::{HostEnvironment, HostFile, ParentFolders};
use crate::cli::output;
use crate::image::{
    Access, BlockFile, Disk, Environment, FileKey, Format, Lineage, OpenError, OpenErrorKind, decide,
    padded_file,
};
use crate::volume::{images, vmdk};

/// Where parents of differencing disks may be.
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
    pub(super) fn disk_for_upkeep(&self) -> Result<Arc<dyn Disk>, OpenError> {
        self.format.open_for_upkeep(self.content(), &self.environment, &self.lineage)
    }
}

/// An error message, and whether the cause is an unsupported format.
pub(super) struct Refused {
    pub(super) message: String,
    pub(super) unsupported: bool,
}

/// Opens a VMDK image, which has no [`Format`]. `None` for any other file, or if `format` is given.
pub(super) fn open_vmdk(
    path: &Path,
    format: Option<Format>,
    parents: &ParentArgs,
) -> Result<Option<Arc<dyn Disk>>, String> {
    if format.is_some() {
        return Ok(None);
    }
    Ok(vmdk::open(path, &ParentFolders::new(&parents.parent_dir)?)?)
}

/// Opens an image of any format that can be read. The disk keeps its files locked.
pub(super) fn read(
    path: &Path,
    format: Option<Format>,
    parents: &ParentArgs,
) -> Result<Arc<dyn Disk>, String> {
    if let Some(disk) = open_vmdk(path, format, parents)? {
        return Ok(disk);
    }
    let opened = open(path, format, Access::ReadOnly, parents).map_err(|refused| refused.message)?;
    opened.disk(Access::ReadOnly).map_err(|e| format!("{}: {e}", path.display()))
}

/// Opens the file and detects its format from the signature. Parents are not opened yet.
pub(super) fn open(
    path: &Path,
    format: Option<Format>,
    access: Access,
    parents: &ParentArgs,
) -> Result<Opened, Refused> {
    let failed = |message| Refused { message, unsupported: false };
    if let Ok(Some(name)) = super::rbd::name_of(path) {
        return Err(failed(format!(
            "{name}: only `image info` and `image convert` accept RBD images; use Ceph's `rbd` tool"
        )));
    }
    let folders = ParentFolders::new(&parents.parent_dir).map_err(failed)?;
    let host = Arc::new(HostFile::open(path, access).map_err(|e| failed(e.to_string()))?);
    let lineage = folders.lineage(&host).map_err(|e| failed(format!("{}: {e}", path.display())))?;
    let key = host.key().map_err(|e| failed(format!("{}: {e}", path.display())))?;
    let format = decide(&*host, path, format).map_err(|e| Refused {
        message: format!("{}: {e}", path.display()),
        unsupported: e.kind() == OpenErrorKind::Unsupported,
    })?;
    let (file, environment) = (host.clone(), Arc::new(HostEnvironment));
    let opened = Opened { file, host, format, environment, lineage, folders, key };
    if access == Access::ReadWrite {
        images::may_take_up(&opened.host, format).map_err(|error| failed(error.to_string()))?;
    }
    // A killed server may have acknowledged writes that it did not flush. Recover them before modifying the
    // image.
    match (access, images::take_up(&opened.host, format, access)) {
        (Access::ReadWrite, Ok(_)) | (Access::ReadOnly, Ok(false)) => {}
        (Access::ReadWrite, Err(error)) => {
            let detail = format!(
                "{}: cannot recover the unflushed writes of a killed `serve`: {error}",
                path.display()
            );
            return Err(failed(detail));
        }
        // An error, such as missing permission, leaves open whether there are unflushed writes, so warn too.
        (Access::ReadOnly, Ok(true) | Err(_)) => output::note(format_args!(
            "{}: the `serve` that had it open was killed; unflushed writes are not visible until the image is served \
             or modified again",
            path.display()
        )),
    }
    if let Err(error) = images::refuse_unrecovered_backing(&opened.host, format, &opened.lineage) {
        output::note(error);
    }
    Ok(opened)
}
