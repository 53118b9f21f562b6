//! The dispatch table for opening, creating, describing and checking images.

use std::fmt;
use std::io;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;

use lunkeep_common::disk_format::Kind;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use uuid::Uuid;

use super::environment::with_content_guid;
use super::pack::PackError;
use super::tools::Progress;

use super::block_file::overlay::Overlay;
use super::{
    Access, BlockFile, CheckReport, ChildOptions, CreateError, CreateOptions, Disk, Environment, FileSize,
    ImageInfo, Lineage, Link, OpenError, OpenErrorKind, ParentRecord, Severity, chain, content, qcow2, raw,
    vhd, vhdx,
};

/// An image format that can be served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Format {
    /// The disk's bytes and nothing else.
    Raw,
    /// Virtual PC and Hyper-V generation 1.
    Vhd,
    /// Hyper-V since Windows 8.
    Vhdx,
    /// QEMU's format, supported read-only.
    Qcow2,
}

type OpenFn =
    fn(Arc<dyn BlockFile>, Access, &Arc<dyn Environment>, &Lineage) -> Result<Arc<dyn Disk>, OpenError>;
type LinkFn = fn(&Arc<dyn BlockFile>) -> Result<Option<Link>, OpenError>;
type IdentityFn = fn(&Arc<dyn BlockFile>) -> Result<Uuid, OpenError>;
type CreateChildFn = fn(&dyn BlockFile, &ChildOptions, &dyn Environment) -> Result<(), CreateError>;
type CreateFn = fn(&dyn BlockFile, &CreateOptions, &dyn Environment) -> Result<(), CreateError>;
type MeasureFn = fn(&CreateOptions) -> Result<FileSize, CreateError>;
type SetParentFn = fn(&Arc<dyn BlockFile>, &ParentRecord, &Arc<dyn Environment>) -> Result<(), OpenError>;
type RecoverFn = fn(&Arc<dyn BlockFile>, Access, &Arc<dyn Environment>) -> Result<bool, OpenError>;
type IsRecoverableFn = fn(&Arc<dyn BlockFile>, &dyn Environment) -> Result<bool, OpenError>;
type ResizeFn = fn(&Arc<dyn BlockFile>, u64, &Arc<dyn Environment>) -> Result<(), OpenError>;
type UndoShrinkFn = fn(&Arc<dyn BlockFile>, u64) -> Result<(), OpenError>;
type ExpectParentFn = fn(&Arc<dyn BlockFile>, Uuid, Uuid, &Arc<dyn Environment>) -> Result<(), OpenError>;
type SetIdentityFn = fn(&Arc<dyn BlockFile>, Uuid, &Arc<dyn Environment>) -> Result<(), OpenError>;
type CompactFn = fn(&Arc<dyn BlockFile>, &Arc<dyn Environment>, Progress<'_>) -> Result<(), PackError>;
type InspectFn = fn(&Arc<dyn BlockFile>) -> Result<ImageInfo, OpenError>;
type CheckFn = fn(&Arc<dyn BlockFile>, bool, &Arc<dyn Environment>) -> Result<CheckReport, OpenError>;

struct FormatOps {
    kind: Kind,
    open: OpenFn,
    create: CreateFn,
    measure: MeasureFn,
    /// Operations on differencing disks; `None` if the format has none.
    chain: Option<ChainOps>,
    /// Recovery after a process kill; `None` if the format uses no sidecar.
    sidecar: Option<SidecarOps>,
    resize: ResizeFn,
    /// Cleans up after an interrupted shrink; `None` if the format needs no such cleanup.
    undo_shrink: Option<UndoShrinkFn>,
    /// Moves blocks to shorten the file; `None` if the format has no blocks.
    compact: Option<CompactFn>,
    inspect: InspectFn,
    check: CheckFn,
}

struct SidecarOps {
    recover_unflushed: RecoverFn,
    is_recoverable: IsRecoverableFn,
    header_offset: fn(&dyn BlockFile) -> Result<Option<u64>, OpenError>,
    stamp: fn(&dyn BlockFile) -> Option<Uuid>,
}

struct ChainOps {
    link: LinkFn,
    identity: IdentityFn,
    create_child: CreateChildFn,
    set_identity: SetIdentityFn,
    set_parent: SetParentFn,
    expect_parent: ExpectParentFn,
}

static RAW: FormatOps = FormatOps {
    kind: Kind::Raw,
    open: raw::open,
    create: raw::create,
    measure: raw::measure,
    chain: None,
    sidecar: None,
    resize: raw::resize,
    undo_shrink: None,
    compact: None,
    inspect: raw::inspect,
    check: raw::check,
};
static VHD: FormatOps = FormatOps {
    kind: Kind::Vhd,
    open: vhd::open,
    create: vhd::create,
    measure: vhd::measure,
    chain: Some(ChainOps {
        link: vhd::link,
        identity: vhd::identity,
        create_child: vhd::create_child,
        set_identity: vhd::set_identity,
        set_parent: vhd::set_parent,
        expect_parent: vhd::expect_parent,
    }),
    sidecar: Some(SidecarOps {
        recover_unflushed: vhd::recover_unflushed,
        is_recoverable: vhd::is_recoverable,
        header_offset: vhd::header_offset,
        stamp: vhd::stamp,
    }),
    resize: vhd::resize,
    undo_shrink: Some(vhd::undo_shrink),
    compact: Some(vhd::compact),
    inspect: vhd::inspect,
    check: vhd::check,
};
static VHDX: FormatOps = FormatOps {
    kind: Kind::Vhdx,
    open: vhdx::open,
    create: vhdx::create,
    measure: vhdx::measure,
    chain: Some(ChainOps {
        link: vhdx::link,
        identity: vhdx::identity,
        create_child: vhdx::create_child,
        set_identity: vhdx::set_identity,
        set_parent: vhdx::set_parent,
        expect_parent: vhdx::expect_parent,
    }),
    sidecar: Some(SidecarOps {
        recover_unflushed: vhdx::recover_unflushed,
        is_recoverable: vhdx::is_recoverable,
        header_offset: |_| Ok(Some(vhdx::HEADER_OFFSETS[0])),
        stamp: vhdx::stamp,
    }),
    resize: vhdx::resize,
    undo_shrink: None,
    compact: Some(vhdx::compact),
    inspect: vhdx::inspect,
    check: vhdx::check,
};

static QCOW2: FormatOps = FormatOps {
    kind: Kind::Qcow2,
    open: qcow2::open,
    create: qcow2::create,
    measure: qcow2::measure,
    chain: None,
    sidecar: None,
    resize: qcow2::resize,
    undo_shrink: None,
    compact: None,
    inspect: qcow2::inspect,
    check: qcow2::check,
};

impl Format {
    /// Every format, in the order of the documentation.
    pub const ALL: [Self; 4] = [Self::Raw, Self::Vhd, Self::Vhdx, Self::Qcow2];

    fn ops(self) -> &'static FormatOps {
        match self {
            Self::Raw => &RAW,
            Self::Vhd => &VHD,
            Self::Vhdx => &VHDX,
            Self::Qcow2 => &QCOW2,
        }
    }

    /// The name that options use: `raw`, `vhd`, `vhdx`, `qcow2`.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.kind().extension()
    }

    #[doc(hidden)]
    pub fn kind(self) -> Kind {
        self.ops().kind
    }

    /// The format indicated by the extension of `path`, ignoring case.
    #[must_use]
    pub fn of_extension(path: &Path) -> Option<Self> {
        let named = Kind::named(path)?;
        Self::ALL.into_iter().find(|format| format.kind() == named)
    }

    /// Whether `file` has this format's signature. Always true for raw, which has none.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn may_be_in(self, file: &dyn BlockFile) -> io::Result<bool> {
        Ok(self == Self::Raw || content::read(file)?.has(self.kind()))
    }

    /// Opens `file` as this format. A differencing disk is refused: it needs [`Format::open_in`].
    ///
    /// # Errors
    /// As [`Format::open_in`].
    pub fn open(
        self,
        file: Arc<dyn BlockFile>,
        access: Access,
        env: &Arc<dyn Environment>,
    ) -> Result<Arc<dyn Disk>, OpenError> {
        self.open_in(file, access, env, &Lineage::none())
    }

    /// Opens `file` as this format, with its parents from `lineage`.
    ///
    /// # Errors
    /// Fails if the file has another format, is damaged or uses an unsupported feature, or if a parent cannot
    /// be opened.
    pub fn open_in(
        self,
        file: Arc<dyn BlockFile>,
        access: Access,
        env: &Arc<dyn Environment>,
        lineage: &Lineage,
    ) -> Result<Arc<dyn Disk>, OpenError> {
        (self.ops().open)(file, access, env, lineage)
    }

    /// Opens `file` for reading, with the content that a writable open would find. What a killed process has left
    /// in the image's sidecar is applied in memory.
    ///
    /// # Errors
    /// As [`Format::open_in`], and if the sidecar cannot be read.
    #[doc(hidden)]
    pub fn open_recovered(
        self,
        file: Arc<dyn BlockFile>,
        env: &Arc<dyn Environment>,
        lineage: &Lineage,
    ) -> Result<Arc<dyn Disk>, OpenError> {
        if !self.recover_unflushed(&file, Access::ReadOnly, env)? {
            return self.open_in(file, Access::ReadOnly, env, lineage);
        }
        let view = Overlay::of(&file).map_err(|error| OpenError::io(self, "file", error))?;
        self.recover_unflushed(&view, Access::ReadWrite, env).map_err(|error| {
            error.advise("apply the writes of the killed server with `image check --repair`")
        })?;
        self.open_in(view, Access::ReadOnly, env, lineage)
    }

    /// Opens `file` for maintenance that does not change the disk's content. The image keeps its identity, so
    /// its children stay valid.
    ///
    /// # Errors
    /// As [`Format::open_in`].
    pub fn open_for_upkeep(
        self,
        file: Arc<dyn BlockFile>,
        env: &Arc<dyn Environment>,
        lineage: &Lineage,
    ) -> Result<Arc<dyn Disk>, OpenError> {
        let env = match &self.ops().chain {
            Some(chain) => with_content_guid(env, (chain.identity)(&file)?),
            None => Arc::clone(env),
        };
        self.open_in(file, Access::ReadWrite, &env, lineage)
    }

    /// Returns whether a killed process left unflushed metadata changes in the image's sidecar file. With
    /// [`Access::ReadWrite`], also applies them to `file`, as a writable open does, but without opening the
    /// parent.
    ///
    /// # Errors
    /// Fails on an I/O error or if the metadata is too damaged.
    pub fn recover_unflushed(
        self,
        file: &Arc<dyn BlockFile>,
        access: Access,
        env: &Arc<dyn Environment>,
    ) -> Result<bool, OpenError> {
        self.ops().sidecar.as_ref().map_or(Ok(false), |ops| (ops.recover_unflushed)(file, access, env))
    }

    /// Whether opening `file` recovers all the metadata that a killed process had only in memory. Changes
    /// nothing.
    #[doc(hidden)]
    pub fn is_recoverable(self, file: &Arc<dyn BlockFile>, env: &dyn Environment) -> bool {
        self.ops().sidecar.as_ref().is_none_or(|ops| (ops.is_recoverable)(file, env).unwrap_or(false))
    }

    /// The offset of a header that differs between images, and between versions of one. `None` if the image
    /// has no tables, so that nothing in memory depends on its content.
    #[doc(hidden)]
    pub fn header_offset(self, file: &dyn BlockFile) -> Result<Option<u64>, OpenError> {
        self.ops().sidecar.as_ref().map_or(Ok(None), |ops| (ops.header_offset)(file))
    }

    /// Returns the ID that links `file` to its metadata sidecar file, even after a rename. The ID remains in
    /// `file` if a process exits without closing the image.
    #[doc(hidden)]
    pub fn stamp(self, file: &dyn BlockFile) -> Option<Uuid> {
        (self.ops().sidecar.as_ref()?.stamp)(file)
    }

    /// Reads the reference to the parent from `file`, if it has one.
    ///
    /// # Errors
    /// Fails if the metadata is unreadable or too damaged.
    pub fn link(self, file: &Arc<dyn BlockFile>) -> Result<Option<Link>, OpenError> {
        self.ops().chain.as_ref().map_or(Ok(None), |chain| (chain.link)(file))
    }

    /// The UUID by which child images identify `file` as their parent. For VHDX, it changes with the content.
    ///
    /// # Errors
    /// Fails if the format has no identity, or the metadata is unreadable or too damaged.
    pub fn identity(self, file: &Arc<dyn BlockFile>) -> Result<Uuid, OpenError> {
        match &self.ops().chain {
            Some(chain) => (chain.identity)(file),
            None => {
                Err(OpenError::unsupported(self, "parent", "this format does not support differencing disks"))
            }
        }
    }

    /// Creates a differencing disk in the empty `file` and syncs it.
    ///
    /// # Errors
    /// As [`Format::create`].
    pub fn create_child(
        self,
        file: &dyn BlockFile,
        options: &ChildOptions,
        env: &dyn Environment,
    ) -> Result<(), CreateError> {
        match &self.ops().chain {
            Some(chain) => (chain.create_child)(file, options, env),
            None => Err(CreateError::option(
                self,
                "parent",
                &options.parent.relative,
                "this format does not support differencing disks",
            )),
        }
    }

    /// Creates an image in the empty `file` and syncs it.
    ///
    /// # Errors
    /// Fails if the format does not allow an option's value, or on an I/O error.
    pub fn create(
        self,
        file: &dyn BlockFile,
        options: &CreateOptions,
        env: &dyn Environment,
    ) -> Result<(), CreateError> {
        (self.ops().create)(file, options, env)
    }

    /// Predicts the file size of an image with these options.
    ///
    /// # Errors
    /// Fails if the format does not allow an option's value.
    pub fn measure(self, options: &CreateOptions) -> Result<FileSize, CreateError> {
        (self.ops().measure)(options)
    }

    /// Points the closed child in `file` at `parent`. Only the reference changes, so the caller must ensure
    /// that the content stays the same; see [`super::rebase`]. After a crash, the child refers to either the
    /// old parent or the new one.
    ///
    /// # Errors
    /// Fails if the file is not a differencing disk or the name is too long, or on an I/O error.
    pub fn set_parent(
        self,
        file: &Arc<dyn BlockFile>,
        parent: &ParentRecord,
        env: &Arc<dyn Environment>,
    ) -> Result<(), OpenError> {
        match &self.ops().chain {
            Some(chain) => (chain.set_parent)(file, parent, env),
            None => {
                Err(OpenError::unsupported(self, "parent", "this format does not support differencing disks"))
            }
        }
    }

    /// Prepares the child in `file` for its parent's identity to change from `now` to `next`.
    ///
    /// # Errors
    /// Fails if the file is not a differencing disk, or on an I/O error.
    pub fn expect_parent(
        self,
        file: &Arc<dyn BlockFile>,
        now: Uuid,
        next: Uuid,
        env: &Arc<dyn Environment>,
    ) -> Result<(), OpenError> {
        self.ops().chain.as_ref().map_or(Ok(()), |chain| (chain.expect_parent)(file, now, next, env))
    }

    /// Sets the UUID by which child images identify the closed image in `file`. Children that recorded
    /// another UUID no longer accept the image as their parent.
    ///
    /// # Errors
    /// Fails if the image is damaged, or on an I/O error.
    pub fn set_identity(
        self,
        file: &Arc<dyn BlockFile>,
        id: Uuid,
        env: &Arc<dyn Environment>,
    ) -> Result<(), OpenError> {
        self.ops().chain.as_ref().map_or(Ok(()), |chain| (chain.set_identity)(file, id, env))
    }

    /// Resizes the closed image in `file`. Before shrinking, the caller must ensure that the removed range is
    /// zero and deallocated; see [`super::tools::shrinkable`]. A crash leaves the old or the new size.
    ///
    /// # Errors
    /// Fails if the format does not allow that size, or on an I/O error.
    pub fn resize(
        self,
        file: &Arc<dyn BlockFile>,
        size: u64,
        env: &Arc<dyn Environment>,
    ) -> Result<(), OpenError> {
        (self.ops().resize)(file, size, env)
    }

    /// Cleans up the closed image in `file` after an interrupted shrink to `size` bytes.
    ///
    /// # Errors
    /// Fails if the image is damaged, or on an I/O error.
    pub fn undo_shrink(self, file: &Arc<dyn BlockFile>, size: u64) -> Result<(), OpenError> {
        self.ops().undo_shrink.map_or(Ok(()), |undo| undo(file, size))
    }

    /// Moves the last blocks of the closed image in `file` into earlier gaps, and truncates the file.
    /// Cancellation or a crash at any point leaves the content unchanged.
    ///
    /// # Errors
    /// Fails if the image is damaged, on an I/O error, or if `progress` cancels.
    pub fn compact(
        self,
        file: &Arc<dyn BlockFile>,
        env: &Arc<dyn Environment>,
        progress: Progress<'_>,
    ) -> Result<(), PackError> {
        self.ops().compact.map_or(Ok(()), |compact| compact(file, env, progress))
    }

    /// Describes `file` without changing it.
    ///
    /// # Errors
    /// Fails if the metadata is unreadable or too damaged.
    pub fn inspect(self, file: &Arc<dyn BlockFile>) -> Result<ImageInfo, OpenError> {
        (self.ops().inspect)(file)
    }

    /// Checks `file` and, with `repair`, fixes what can be fixed without losing data. A file too damaged to
    /// open yields a report with an error, not an `Err`.
    ///
    /// # Errors
    /// Fails on an I/O error, or if this kind of image cannot be checked.
    pub fn check(
        self,
        file: &Arc<dyn BlockFile>,
        repair: bool,
        env: &Arc<dyn Environment>,
    ) -> Result<CheckReport, OpenError> {
        match (self.ops().check)(file, repair, env) {
            Err(e) if e.kind() == OpenErrorKind::Damaged => {
                let mut report = CheckReport::default();
                report.found(Severity::Error, e.to_string());
                Ok(report)
            }
            other => other,
        }
    }
}

impl Format {
    /// Like [`Format::check`], but also checks the ancestors that `lineage` finds, without changing them.
    ///
    /// # Errors
    /// As [`Format::check`].
    pub fn check_in(
        self,
        file: &Arc<dyn BlockFile>,
        repair: bool,
        env: &Arc<dyn Environment>,
        lineage: &Lineage,
    ) -> Result<CheckReport, OpenError> {
        let mut report = self.check(file, repair, env)?;
        chain::check(self, file, lineage, env, &mut report)?;
        Ok(report)
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind().title())
    }
}

impl Serialize for Format {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

impl<'de> Deserialize<'de> for Format {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// A name that is no image format, or not a supported one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnknownFormat {
    /// Not a [`Format`].
    #[error("unknown image format {0:?}; expected raw, vhd, vhdx or qcow2")]
    Builtin(String),
    /// A format that only QEMU implements.
    #[error(
        "unknown image format {0:?}; expected raw, vhd, vhdx or qcow2 (VMDK and VDI images can only be copied or served)"
    )]
    OnlyQemu(String),
    /// Neither of those.
    #[error("unknown image format {0:?}; expected raw, vhd, vhdx, qcow2, vmdk or vdi")]
    Any(String),
}

impl FromStr for Format {
    type Err = UnknownFormat;

    fn from_str(s: &str) -> Result<Self, UnknownFormat> {
        let is_qemu = ["vmdk", "vdi"].iter().any(|name| s.eq_ignore_ascii_case(name));
        let unknown = if is_qemu { UnknownFormat::OnlyQemu } else { UnknownFormat::Builtin };
        Self::ALL.into_iter().find(|f| f.name().eq_ignore_ascii_case(s)).ok_or_else(|| unknown(s.into()))
    }
}
