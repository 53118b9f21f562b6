//! Opens and locks every file that an image needs, and describes them to QEMU as a graph of block nodes.
//!
//! Each node has an explicit driver, file and backing node, so QEMU probes nothing and follows no name in an
//! image. The exception is a VMDK descriptor, whose extents QEMU insists on opening itself.

use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::sync::Arc;

use serde_json::{Value, json};

use crate::backend::file::host_parents::HostParents;
use crate::backend::file::{HostEnvironment, HostFile, ParentFolders};
use crate::image::content::Detection;
use crate::image::qcow2::Tables;
use crate::image::qemu::{AllocatedClusters, Extent, Layout, Parent};
use crate::image::{
    Access, BlockFile, DiskFormat, Environment, FileKey, Format, OpenError, OpenErrorKind, QemuFormat,
};
use crate::limits::MAX_CHAIN_DEPTH;

/// An image with its extents and backing files, all checked and locked.
pub struct Chain {
    pub(super) format: QemuFormat,
    /// The image and then its backing files.
    pub members: Vec<(Arc<HostFile>, DiskFormat)>,
    /// The VMDK extent files of each entry in `members`.
    pub(super) extents: Vec<Vec<Arc<HostFile>>>,
    pub(super) size: Option<u64>,
    pub(super) cluster: Option<u32>,
    pub(super) tables: Option<Tables>,
    pub(super) allocated: AllocatedClusters,
    pub(super) used_len: Option<u64>,
}

fn error(kind: OpenErrorKind, field: &'static str, detail: impl ToString) -> OpenError {
    OpenError::new(kind, None, field, detail.to_string())
}

impl Chain {
    /// Opens the extents and backing files that are needed to use `file` with `access`. Modifies no file.
    pub fn open(
        file: Arc<HostFile>,
        format: QemuFormat,
        access: Access,
        parents: &Arc<ParentFolders>,
    ) -> Result<Self, OpenError> {
        let failed = |source| error(OpenErrorKind::Io, "file", source);
        let mut layout = inspect(&file, DiskFormat::Qemu(format), access)?;
        super::process::program()
            .map_err(|source| error(OpenErrorKind::Unsupported, format.name(), source))?;
        let mut source = parents.of(&file).map_err(failed)?;
        let mut below = vec![file.key().map_err(failed)?];
        let mut chain = Self {
            format,
            extents: vec![open_extents(&layout, &source, &below, access)?],
            members: vec![(file, DiskFormat::Qemu(format))],
            size: layout.size,
            cluster: layout.cluster,
            tables: layout.tables,
            allocated: std::mem::take(&mut layout.allocated),
            used_len: layout.used_len,
        };
        while let Some(parent) = layout.parent.take() {
            let needed = |detail| error(OpenErrorKind::ParentNeeded, "backing file", detail);
            if below.len() == MAX_CHAIN_DEPTH {
                return Err(needed(format!("the chain has more than {MAX_CHAIN_DEPTH} files")));
            }
            let (file, next) = source.open_exact(&parent.name, &below, Access::ReadOnly).map_err(needed)?;
            let named = |cause: OpenError| {
                error(cause.kind(), "backing file", format_args!("{}: {cause}", file.path().display()))
            };
            let format = format_of(&parent, &file).map_err(named)?;
            layout = inspect(&file, format, Access::ReadOnly).map_err(named)?;
            if parent.id.is_some() && parent.id != layout.id {
                return Err(needed(format!("{} has been modified or replaced", file.path().display())));
            }
            source.link(&next);
            below.push(file.key().map_err(failed)?);
            chain.extents.push(open_extents(&layout, &next, &below, Access::ReadOnly).map_err(named)?);
            chain.members.push((file, format));
            source = next;
        }
        Ok(chain)
    }

    /// The image and its own extents.
    pub fn own_files(&self) -> impl Iterator<Item = &Arc<HostFile>> {
        let image = self.members.iter().map(|(file, _)| file).take(1);
        image.chain(self.extents.iter().take(1).flatten())
    }

    pub(super) fn files(&self) -> Vec<Arc<HostFile>> {
        self.members.iter().map(|(file, _)| file).chain(self.extents.iter().flatten()).cloned().collect()
    }

    /// Builds QEMU's block node options for the image, with its backing chain nested inside
    /// (`BlockdevOptions` in QEMU's QAPI schema).
    pub(super) fn options(&self) -> Result<Value, OpenError> {
        let mut members = self.members.iter().zip(&self.extents).rev();
        members.try_fold(Value::Null, |backing, ((file, format), extents)| {
            let name = match file.descriptor().upgrade() {
                Some(open) if extents.is_empty() => format!("/proc/self/fd/{}", open.as_raw_fd()),
                _ => (file.path().canonicalize().ok().and_then(|path| path.into_os_string().into_string().ok()))
                    .ok_or_else(|| error(OpenErrorKind::Unsupported, "file", "its path is not UTF-8"))?,
            };
            // We hold the locks, and QEMU's own would conflict with them.
            let protocol = if file.is_device() { "host_device" } else { "file" };
            let driver = if *format == Format::Vhd { "vpc" } else { format.name() };
            let mut node =
                json!({ "driver": driver, "file": { "driver": protocol, "filename": name, "locking": "off" } });
            if matches!(driver, "qcow2" | "vmdk") {
                node["backing"] = backing;
            }
            if driver == "qcow2" {
                // Disable lazy refcounts. With them, QEMU does not sync a new cluster before writing the
                // table that maps it.
                node["lazy-refcounts"] = false.into();
            }
            if !extents.is_empty() {
                node["extents"] = vec![json!({ "locking": "off" }); extents.len()].into();
            }
            Ok(node)
        })
    }
}

fn inspect(file: &Arc<HostFile>, format: DiskFormat, access: Access) -> Result<Layout, OpenError> {
    let content: Arc<dyn BlockFile> = file.clone();
    let environment: Arc<dyn Environment> = Arc::new(HostEnvironment);
    format.inspect(&content, access, &environment)
}

/// The format of a backing file. It is never inferred from the content alone, because a guest can write any
/// header to a raw disk.
fn format_of(parent: &Parent, file: &HostFile) -> Result<DiskFormat, OpenError> {
    let name = Path::new(&parent.name);
    let unsupported = |detail: String| error(OpenErrorKind::Unsupported, "format", detail);
    match parent.format.as_deref() {
        Some("vpc") => Ok(Format::Vhd.into()),
        Some(format) => format.parse().map_err(|_| unsupported(format!("{format:?} is not supported"))),
        None => Detection::of(file, name, None, None)?.format().ok().ok_or_else(|| {
            unsupported("it is not recorded, and the extension does not tell".into())
                .advise("record it with qemu-img rebase -u -b BACKING -F FORMAT IMAGE")
        }),
    }
}

fn open_extents(
    layout: &Layout,
    source: &HostParents,
    below: &[FileKey],
    access: Access,
) -> Result<Vec<Arc<HostFile>>, OpenError> {
    let open = |extent: &Extent| {
        let opened = source.open_exact(&extent.name, below, access);
        let (file, _) = opened.map_err(|detail| error(OpenErrorKind::ParentNeeded, "extent", detail))?;
        let named = |kind, cause: &dyn std::fmt::Display| {
            error(kind, "extent", format_args!("{}: {cause}", file.path().display()))
        };
        // Write only to extent files named `*.vmdk`. Otherwise an untrusted VMDK descriptor could let
        // initiators overwrite another image, or a LUN's state.
        if access == Access::ReadWrite && QemuFormat::of_extension(file.path()) != Some(QemuFormat::Vmdk) {
            return Err(named(
                OpenErrorKind::NotWritable,
                &"only a file named .vmdk is written as an extent",
            ));
        }
        extent.check(&*file, access).map_err(|cause| named(cause.kind(), &cause))?;
        Ok(file)
    };
    layout.extents.iter().map(open).collect()
}
