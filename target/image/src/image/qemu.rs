//! Inspects images before they are handed to a QEMU process for serving.
//!
//! QEMU opens any file or URL that an image refers to, and reads the missing end of a truncated file as
//! zeros. This module therefore lists the referenced files, for the caller to resolve and lock, and checks
//! file lengths. Apart from `stream_vmdk`, it reads only metadata.

mod clusters;
#[cfg(feature = "decompress")]
pub mod stream_vmdk;
mod vdi;
mod vmdk;

use std::fmt;
use std::io;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;

use lunkeep_common::disk_format::Kind;
use serde::{Serialize, Serializer};

pub use self::clusters::AllocatedClusters;
pub use self::vdi::identifiers as vdi_identifiers;
pub use self::vmdk::{Extent, extent_names};
use super::{Access, BlockFile, Environment, Format, OpenError, OpenErrorKind, content, qcow2};

/// A format that QEMU reads and writes for us.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QemuFormat {
    /// QEMU's own format.
    Qcow2,
    /// VMware's format.
    Vmdk,
    /// VirtualBox's format.
    Vdi,
}

impl QemuFormat {
    const ALL: [Self; 3] = [Self::Qcow2, Self::Vmdk, Self::Vdi];

    /// The name of QEMU's driver, which is also the extension.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Qcow2 => "qcow2",
            Self::Vmdk => "vmdk",
            Self::Vdi => "vdi",
        }
    }

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|format| format.name().eq_ignore_ascii_case(name))
    }

    pub fn of_extension(path: &Path) -> Option<Self> {
        Self::named(path.extension()?.to_str()?)
    }

    fn error(self, kind: OpenErrorKind, detail: impl fmt::Display) -> OpenError {
        OpenError::new(kind, None, DiskFormat::Qemu(self).to_string(), detail.to_string())
    }

    fn truncated(self, len: u64, needed: u64) -> OpenError {
        let detail = format!(
            "the file has {len} bytes, and its data ends at {needed}: it was truncated, or not copied completely"
        );
        self.error(OpenErrorKind::Damaged, detail)
    }
}

/// The format of a served disk, which also determines its driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFormat {
    /// A file that this process reads itself.
    Builtin(Format),
    /// A file that is accessed through a QEMU process.
    Qemu(QemuFormat),
    /// An export of an NBD server.
    Nbd,
}

impl DiskFormat {
    /// The name that options and JSON use.
    pub fn name(self) -> &'static str {
        match self {
            Self::Builtin(format) => format.name(),
            Self::Qemu(format) => format.name(),
            Self::Nbd => "nbd",
        }
    }

    pub const fn builtin(self) -> Option<Format> {
        match self {
            Self::Builtin(format) => Some(format),
            _ => None,
        }
    }

    /// The corresponding [`Format`], if any. qcow2 has one even when it is accessed through QEMU.
    pub const fn known(self) -> Option<Format> {
        match self {
            Self::Qemu(QemuFormat::Qcow2) => Some(Format::Qcow2),
            _ => self.builtin(),
        }
    }

    /// Whether the block size must be stored in the LUN's state, because the disk does not record it.
    pub const fn takes_any_block_size(self) -> bool {
        !matches!(self, Self::Builtin(Format::Vhd | Format::Vhdx | Format::Qcow2))
    }

    pub fn of_extension(path: &Path) -> Option<Self> {
        Self::of_kind(Kind::named(path)?)
    }

    pub fn of_kind(kind: Kind) -> Option<Self> {
        let mut all = Format::ALL.map(Self::Builtin).into_iter().chain(QemuFormat::ALL.map(Self::Qemu));
        all.find(|format| format.kind() == Some(kind))
    }

    pub(super) fn kind(self) -> Option<Kind> {
        match self {
            Self::Qemu(QemuFormat::Vmdk) => Some(Kind::Vmdk),
            Self::Qemu(QemuFormat::Vdi) => Some(Kind::Vdi),
            _ => self.known().map(Format::kind),
        }
    }

    /// Whether `file` has this format's signature.
    pub fn may_be_in(self, file: &dyn BlockFile) -> io::Result<bool> {
        self.kind().map_or(Ok(false), |kind| Ok(kind == Kind::Raw || content::read(file)?.has(kind)))
    }

    /// Checks `file` for use by QEMU with `access`.
    pub fn inspect(
        self,
        file: &Arc<dyn BlockFile>,
        access: Access,
        env: &Arc<dyn Environment>,
    ) -> Result<Layout, OpenError> {
        match self {
            Self::Qemu(QemuFormat::Qcow2) | Self::Builtin(Format::Qcow2) => qcow2::layout(&**file, access),
            Self::Qemu(QemuFormat::Vmdk) => vmdk::layout(&**file, access),
            Self::Qemu(QemuFormat::Vdi) => vdi::layout(&**file, access),
            Self::Builtin(Format::Raw) | Self::Nbd => Ok(Layout::default()),
            // Refuse a differencing VHD, which QEMU would read as if it had no parent.
            Self::Builtin(format) if format.link(file)?.is_some() => {
                Err(OpenError::unsupported(format, "parent", "QEMU cannot read a differencing disk"))
            }
            Self::Builtin(format) => {
                format.open(file.clone(), Access::ReadOnly, env).map(|_| Layout::default())
            }
        }
    }

    /// Reads the name of the backing file of `file`, even if the image is otherwise unusable.
    pub fn parent_name(self, file: &dyn BlockFile) -> io::Result<Option<Vec<u8>>> {
        match self {
            Self::Qemu(QemuFormat::Vmdk) => vmdk::parent_name(file),
            _ => qcow2::backing_name(file),
        }
    }
}

impl From<Format> for DiskFormat {
    fn from(format: Format) -> Self {
        Self::Builtin(format)
    }
}

impl PartialEq<Format> for DiskFormat {
    fn eq(&self, other: &Format) -> bool {
        *self == Self::Builtin(*other)
    }
}

impl fmt::Display for DiskFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.known() {
            Some(format) => format.fmt(f),
            None => f.write_str(&self.name().to_ascii_uppercase()),
        }
    }
}

impl Serialize for DiskFormat {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

impl FromStr for DiskFormat {
    type Err = super::UnknownFormat;

    fn from_str(text: &str) -> Result<Self, super::UnknownFormat> {
        let format = text.parse().ok().map(Self::Builtin).or_else(|| QemuFormat::named(text).map(Self::Qemu));
        format.ok_or_else(|| super::UnknownFormat::Any(text.into()))
    }
}

/// An image's properties and the other files that it needs, as read from its metadata.
#[derive(Debug, Default)]
pub struct Layout {
    /// The size of the disk in bytes; `None` if QEMU may compute a different size.
    pub size: Option<u64>,
    /// The files that hold a VMDK descriptor's data, in order.
    pub extents: Vec<Extent>,
    pub parent: Option<Parent>,
    /// A VMDK's content ID (CID), which changes on the first write to the image.
    pub id: Option<u32>,
    /// The size of a qcow2 image's clusters, or of its subclusters if it has them.
    pub cluster: Option<u32>,
    /// Set for a qcow2 image without subclusters.
    pub tables: Option<qcow2::Tables>,
    /// The allocated clusters. Filled only for a writable qcow2 image without subclusters.
    pub allocated: AllocatedClusters,
    /// Whether this is a qcow2 image with no data of its own and no internal snapshots.
    pub is_empty: bool,
    /// The file offset at which a VDI allocates its next block. Any data beyond this offset is left over from
    /// an interrupted write.
    pub used_len: Option<u64>,
}

/// An image's reference to its backing file.
#[derive(Debug)]
pub struct Parent {
    pub name: String,
    /// QEMU's name for the backing file's format, if the image records it.
    pub format: Option<String>,
    /// The [`Layout::id`] that the backing file must have.
    pub id: Option<u32>,
}

/// The first sector, padded with zeros.
fn head(file: &dyn BlockFile) -> io::Result<[u8; 512]> {
    let mut head = [0; 512];
    let len = usize::try_from(file.len()?.min(512)).unwrap_or(512);
    file.read_exact_at(&mut head[..len], 0).map(|()| head)
}

fn field<const LEN: usize>(bytes: &[u8], at: usize) -> [u8; LEN] {
    bytes.get(at..).and_then(<[u8]>::first_chunk).copied().unwrap_or([0; LEN])
}

fn le32(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(field(bytes, at))
}

fn le64(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(field(bytes, at))
}

/// Reads `len` bytes at `offset` into a new buffer, so the caller must limit `len`. `format` is for errors.
fn read(format: QemuFormat, file: &dyn BlockFile, offset: u64, len: u64) -> Result<Vec<u8>, OpenError> {
    check_length(format, file, offset.saturating_add(len))?;
    let mut bytes = vec![0; usize::try_from(len).unwrap_or(0)];
    file.read_exact_at(&mut bytes, offset).map_err(|error| format.error(OpenErrorKind::Io, error))?;
    Ok(bytes)
}

fn check_length(format: QemuFormat, file: &dyn BlockFile, needed: u64) -> Result<(), OpenError> {
    let len = file.len().map_err(|error| format.error(OpenErrorKind::Io, error))?;
    if needed <= len { Ok(()) } else { Err(format.truncated(len, needed)) }
}

/// The entries of a table of 32-bit numbers.
fn entries(table: &[u8]) -> impl Iterator<Item = u32> {
    table.as_chunks().0.iter().map(|entry| u32::from_le_bytes(*entry))
}
