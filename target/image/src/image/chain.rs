//! Chains of differencing disks. Each holds only the differences from its parent.
//!
//! Each format reads the parent's names and identity from the child, and [`Lineage`] does the rest: it takes
//! the first file from the [`ParentSource`] that has the right identity, checks its size and sector size, and
//! opens it read-only. This module opens no files itself. The source resolves names and decides which
//! directories may be searched.
//!
//! A qcow2 backing file or a VMDK extent has no identity, so it is looked for only under its exact name.
//!
//! An open parent never changes, so several children may share it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;

use super::{
    Access, BlockFile, BlockStatus, CheckReport, Disk, DiskError, Environment, Format, ImageInfo, OpenError,
    OpenErrorKind, Severity, qcow2, unclosed_parent, vhdx,
};
use crate::limits::MAX_CHAIN_DEPTH;

pub use lunkeep_common::file_key::FileKey;

/// A candidate for a parent.
#[derive(Clone, Debug)]
pub struct ParentFile {
    /// The file, open for reading and locked against writers.
    pub file: Arc<dyn BlockFile>,
    /// The file's device and inode.
    pub key: FileKey,
    /// The file's name in error messages.
    pub label: String,
    /// Finds this file's own parents.
    pub parents: Arc<dyn ParentSource>,
}

/// Finds the parents of one file.
pub trait ParentSource: Send + Sync + fmt::Debug {
    /// The device and inode of the child image, for detecting cycles in the chain. `None` if the child has no
    /// inode, and so cannot be part of a cycle.
    fn child(&self) -> Option<FileKey>;

    /// Returns the files that may be the parent `name` recorded in the child, most likely first. Files are
    /// opened lazily. The files in `below` are already in the chain, so they are [refused](own_ancestor).
    fn find<'a>(&'a self, name: &str, below: &'a [FileKey]) -> ParentFiles<'a>;

    /// Resolves `name` strictly as a host path relative to the child's directory, or returns `None` if there
    /// is no such file. Used for formats that record no parent ID, where a wrong file with a similar name
    /// would go undetected.
    fn find_exact(&self, name: &str, below: &[FileKey]) -> Option<Result<ParentFile, String>> {
        self.find(name, below).next()
    }

    /// Returns the parent with this key if another child already has it open.
    fn shared(&self, _key: FileKey) -> Option<Arc<dyn Disk>> {
        None
    }

    /// Registers an open parent, so that `shared` can return it to other children.
    fn share(&self, _key: FileKey, _parent: &Arc<dyn Disk>) {}
}

/// Candidates for a parent, each an open file or the reason why it was rejected.
pub type ParentFiles<'a> = Box<dyn Iterator<Item = Result<ParentFile, String>> + 'a>;

/// The error message for a candidate parent that is already in the chain, and so would form a cycle.
#[must_use]
pub fn own_ancestor(label: impl fmt::Display) -> String {
    format!(
        "{label} cannot be its own ancestor: the chain contains a loop. If the parent is another file with that name, \
         give its directory with --parent-dir"
    )
}

/// A child's reference to its parent.
#[derive(Clone, Debug)]
pub struct Link {
    /// The image format, which is the same for the child and the parent.
    pub format: Format,
    /// The parent's recorded names, most preferred first.
    pub names: Vec<String>,
    /// The identities that the child accepts for its parent.
    pub ids: Vec<Uuid>,
    /// The child's virtual size in bytes.
    pub size: u64,
    /// The child's logical sector size in bytes.
    pub logical_block: u32,
}

impl Link {
    /// Returns `parent` if its identity matches one of the parent IDs recorded in the child.
    fn check_identity(&self, parent: ParentFile) -> Result<ParentFile, String> {
        match self.format.identity(&parent.file) {
            Ok(id) if self.ids.contains(&id) => Ok(parent),
            Ok(id) => Err(format!(
                "{} is not the parent: its identity is {id}, but the child was created from {}; it has been modified or replaced",
                parent.label,
                self.ids.iter().map(Uuid::to_string).collect::<Vec<_>>().join(" or ")
            )),
            Err(e) => Err(format!("{}: {e}", parent.label)),
        }
    }
}

/// The context for opening an image's backing chain: how to locate the parent files, and which files are
/// already in the chain.
#[derive(Clone, Debug, Default)]
pub struct Lineage {
    source: Option<Arc<dyn ParentSource>>,
    /// The files from the top child to this one, for cycle and depth checks.
    descendants: Vec<FileKey>,
}

/// A parent file, and the `Lineage` for finding that file's own parents.
pub(super) struct FoundParent {
    pub(super) parent: ParentFile,
    pub(super) lineage: Lineage,
}

fn too_deep(format: Format) -> OpenError {
    OpenError::unsupported(
        format,
        "parent",
        format!("the chain of parents has more than {MAX_CHAIN_DEPTH} files"),
    )
    .advise("merge some of them")
}

/// Wraps an error from `parent` as an error of its child.
pub(super) fn parent_error(child: Format, parent: &ParentFile, error: &OpenError) -> OpenError {
    OpenError::new(error.kind(), Some(child), "parent", format!("{}: {error}", parent.label))
}

impl Lineage {
    /// Creates a `Lineage` that cannot locate parent images, so opening a differencing disk with it fails.
    #[must_use]
    pub fn none() -> Self {
        Self::default()
    }

    /// Creates a `Lineage` for the top image of a backing chain. `source` locates that image's parent file.
    #[must_use]
    pub fn new(source: Arc<dyn ParentSource>) -> Self {
        let descendants = source.child().into_iter().collect();
        Self { source: Some(source), descendants }
    }

    /// Opens the parent that `link` refers to.
    ///
    /// # Errors
    /// [`OpenErrorKind::ParentNeeded`] if no file matches, or the error from opening the parent.
    pub fn open_parent(&self, link: &Link, env: &Arc<dyn Environment>) -> Result<Backing, OpenError> {
        let FoundParent { parent, lineage } = self.find(link)?;
        parent.file.note_loaded().map_err(|error| OpenError::io(link.format, "file", error))?;
        let disk = self.open(link, (&parent, &lineage), env)?;
        unclosed_parent::verify(&link.ids, &parent.file, &*disk, &parent.label)?;
        Backing::new(link.format, &*parent.file, &parent.label, disk)
    }

    /// The two linkages that the VHDX child in `file` should have, if it lacks the checksum of its
    /// [unclosed parent](unclosed_parent).
    #[doc(hidden)]
    pub fn missing_checksum(
        &self,
        file: &Arc<dyn BlockFile>,
        env: &Arc<dyn Environment>,
    ) -> Result<Option<(Uuid, Uuid)>, OpenError> {
        let link = vhdx::link(file)?.filter(|link| unclosed_parent::recorded(&link.ids).is_none());
        let Some(link) = link else { return Ok(None) };
        let FoundParent { parent, lineage } = self.find(&link)?;
        if !vhdx::is_unclosed(&parent.file)? {
            return Ok(None);
        }
        let (id, disk) = (vhdx::identity(&parent.file)?, self.open(&link, (&parent, &lineage), env)?);
        Ok(unclosed_parent::linkage(link.format, &parent.file, &*disk, &|| false)?.map(|sum| (id, sum)))
    }

    /// Opens `parent` with the caller's `open` function, which allows the parent's format to differ from the
    /// child's. The open parent is not shared with other children, because they may record a different
    /// backing format.
    pub(super) fn open_unshared(
        &self,
        child: Format,
        parent: &ParentFile,
        open: impl FnOnce() -> Result<Arc<dyn Disk>, OpenError>,
    ) -> Result<Backing, OpenError> {
        self.check_depth(child, 1)?;
        // Call `shared` only to notify the `ParentSource` which file was chosen as the parent.
        drop(self.source.as_ref().and_then(|source| source.shared(parent.key)));
        parent.file.note_loaded().map_err(|error| OpenError::io(child, "file", error))?;
        let disk = open().map_err(|e| parent_error(child, parent, &e))?;
        Backing::new(child, &*parent.file, &parent.label, disk)
    }

    /// Checks that the chain stays within `MAX_CHAIN_DEPTH` if `depth` more files are added.
    fn check_depth(&self, format: Format, depth: usize) -> Result<(), OpenError> {
        if self.descendants.len().max(1) + depth <= MAX_CHAIN_DEPTH { Ok(()) } else { Err(too_deep(format)) }
    }

    fn open(
        &self,
        link: &Link,
        (parent, lineage): (&ParentFile, &Self),
        env: &Arc<dyn Environment>,
    ) -> Result<Arc<dyn Disk>, OpenError> {
        self.check_depth(link.format, 1)?;
        let known = self.source.as_ref().and_then(|source| source.shared(parent.key));
        let opened = match known {
            Some(opened) => opened,
            None => {
                let file = Arc::clone(&parent.file);
                let opened = link.format.open_in(file, Access::ReadOnly, env, lineage);
                let opened = opened.map_err(|e| parent_error(link.format, parent, &e))?;
                if let Some(source) = &self.source {
                    source.share(parent.key, &opened);
                }
                opened
            }
        };
        self.check_depth(link.format, opened.chain_depth())?;
        let geometry = opened.geometry();
        let refuse = |what: &str, child: u64, parent_has: u64| {
            Err(OpenError::new(
                OpenErrorKind::ParentNeeded,
                Some(link.format),
                "parent",
                format!("{} has a {what} of {parent_has} bytes, the child of {child}", parent.label),
            ))
        };
        if geometry.logical_block != link.logical_block {
            return refuse("logical sector", link.logical_block.into(), geometry.logical_block.into());
        }
        if geometry.size > link.size {
            return refuse("size", link.size, geometry.size);
        }
        Ok(opened)
    }

    fn found(&self, parent: ParentFile) -> FoundParent {
        let descendants = self.descendants.iter().copied().chain([parent.key]).collect();
        let source = Some(Arc::clone(&parent.parents));
        FoundParent { parent, lineage: Self { source, descendants } }
    }

    /// Finds a file that an image refers to by name only, with no ID to verify; see
    /// [`ParentSource::find_exact`].
    pub(super) fn find_exact(&self, name: &str) -> Result<FoundParent, String> {
        let found = self.source.as_ref().and_then(|source| source.find_exact(name, &self.descendants));
        Ok(self.found(found.ok_or_else(|| format!("{name:?} is needed and not found"))??))
    }

    /// Finds the parent of `file`, if it has one, and the parent's format.
    fn parent_of(
        &self,
        format: Format,
        file: &Arc<dyn BlockFile>,
    ) -> Result<Option<(Format, FoundParent)>, OpenError> {
        if format == Format::Qcow2 {
            return qcow2::find_backing(&**file, self);
        }
        format.link(file)?.map(|link| Ok((format, self.find(&link)?))).transpose()
    }

    fn find(&self, link: &Link) -> Result<FoundParent, OpenError> {
        let error = |kind, detail: String| OpenError::new(kind, Some(link.format), "parent", detail);
        let names = if link.names.is_empty() {
            "an unnamed file".to_owned()
        } else {
            link.names.iter().map(|n| format!("{n:?}")).collect::<Vec<_>>().join(" or ")
        };
        let Some(source) = &self.source else {
            return Err(error(
                OpenErrorKind::ParentNeeded,
                format!("{names} is needed: this is a differencing disk"),
            ));
        };
        let mut problems: Vec<String> = Vec::new();
        for file in link.names.iter().flat_map(|name| source.find(name, &self.descendants)) {
            match file.and_then(|parent| link.check_identity(parent)) {
                Ok(parent) => return Ok(self.found(parent)),
                // Report each problem once, since two names may resolve to the same file.
                Err(problem) if problems.contains(&problem) => {}
                Err(problem) => problems.push(problem),
            }
        }
        Err(if problems.is_empty() {
            error(OpenErrorKind::ParentNeeded, format!("{names} is needed and not found"))
                .advise("put it next to the child, or give its directory with --parent-dir")
        } else {
            error(OpenErrorKind::ParentNeeded, problems.join("; "))
        })
    }
}

/// An open parent as its child sees it: reads past its end return zeros.
#[derive(Clone, Debug)]
pub struct Backing {
    disk: Arc<dyn Disk>,
    size: u64,
    pub(super) label: String,
    pub(super) file_len: u64,
    /// The unique ID and the write ID of a VHD's parent; nil for other formats.
    pub(super) id: Uuid,
    pub(super) write_id: Uuid,
    /// The file's modification time since the Unix epoch, if it has one.
    pub(super) modified: Option<Duration>,
}

impl Backing {
    /// Describes `disk`, which is stored in `file`, as the parent of an image in the format `child`.
    pub fn new(
        child: Format,
        file: &dyn BlockFile,
        label: impl fmt::Display,
        disk: Arc<dyn Disk>,
    ) -> Result<Self, OpenError> {
        let failed = |error| OpenError::io(child, "parent", error);
        let (id, write_id) = if child == Format::Vhd { super::vhd::ids(file)? } else { Default::default() };
        Ok(Self {
            size: disk.geometry().size,
            disk,
            label: label.to_string(),
            file_len: file.len().map_err(failed)?,
            id,
            write_id,
            modified: file.version().map_err(failed)?.map(|version| version.modified),
        })
    }

    /// The parent's disk.
    #[must_use]
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    fn split<'a>(&self, buf: &'a mut [u8], offset: u64) -> (&'a mut [u8], &'a mut [u8]) {
        let there = usize::try_from(self.size.saturating_sub(offset)).unwrap_or(usize::MAX).min(buf.len());
        buf.split_at_mut(there)
    }

    /// Fills `buf` from `offset`.
    ///
    /// # Errors
    /// As [`Disk::read_at`].
    pub fn read(&self, buf: &mut [u8], offset: u64) -> Result<(), DiskError> {
        let (there, past) = self.split(buf, offset);
        past.fill(0);
        if there.is_empty() { Ok(()) } else { self.disk.read_at(there, offset) }
    }

    /// Like [`Backing::read`], but returns `Ok(false)` if the read would block.
    ///
    /// # Errors
    /// As [`Disk::read_cached_at`].
    pub fn read_cached(&self, buf: &mut [u8], offset: u64) -> Result<bool, DiskError> {
        let (there, past) = self.split(buf, offset);
        past.fill(0);
        if there.is_empty() { Ok(true) } else { self.disk.read_cached_at(there, offset) }
    }

    /// As [`Disk::map`], for a read.
    pub(super) fn map(&self, offset: u64, len: u64) -> Option<super::Extent> {
        if offset.saturating_add(len) <= self.size {
            self.disk.map(offset, len, super::Access::ReadOnly)
        } else {
            None
        }
    }

    /// Returns the allocation status at `offset` and the length of that run, at most `len`.
    ///
    /// # Errors
    /// As [`Disk::block_status`].
    pub fn status(&self, offset: u64, len: u64) -> Result<(BlockStatus, u64), DiskError> {
        match self.size.checked_sub(offset) {
            None | Some(0) => Ok((BlockStatus::Deallocated, len)),
            Some(left) => self.disk.block_status(offset, len.min(left)),
        }
    }

    /// Whether the whole range is deallocated, and so reads as zero.
    ///
    /// # Errors
    /// As [`Disk::block_status`].
    pub fn is_empty(&self, offset: u64, len: u64) -> Result<bool, DiskError> {
        let end = offset.saturating_add(len);
        let mut at = offset;
        while at < end {
            match self.status(at, end - at)? {
                (BlockStatus::Deallocated, len) => at += len.max(1),
                (BlockStatus::Mapped, _) => return Ok(false),
            }
        }
        Ok(true)
    }
}

/// One file in a chain.
#[derive(Debug)]
pub struct Member {
    /// The file's name in error messages.
    pub label: String,
    /// The file.
    pub file: Arc<dyn BlockFile>,
    /// The description read from the file.
    pub info: ImageInfo,
}

/// Describes the ancestors of `file`, nearest first. If the chain is broken, also returns the error at the
/// break.
#[must_use]
pub fn ancestors(
    format: Format,
    file: &Arc<dyn BlockFile>,
    lineage: &Lineage,
) -> (Vec<Member>, Option<OpenError>) {
    let mut members: Vec<Member> = Vec::new();
    let (mut format, mut file, mut lineage) = (format, Arc::clone(file), lineage.clone());
    loop {
        let found = match lineage.parent_of(format, &file) {
            Ok(Some(_)) if members.len() + 1 >= MAX_CHAIN_DEPTH => return (members, Some(too_deep(format))),
            Ok(Some(found)) => found,
            Ok(None) => return (members, None),
            Err(e) => return (members, Some(e)),
        };
        let parent;
        (format, FoundParent { parent, lineage }) = found;
        file = Arc::clone(&parent.file);
        match format.inspect(&file) {
            Ok(info) => members.push(Member { label: parent.label, file: parent.file, info }),
            Err(e) => return (members, Some(e)),
        }
    }
}

/// Checks the ancestors of `file`, and adds a broken link or damage in any of them to `report`.
///
/// # Errors
/// Fails on an I/O error.
pub fn check(
    format: Format,
    file: &Arc<dyn BlockFile>,
    lineage: &Lineage,
    env: &Arc<dyn Environment>,
    report: &mut CheckReport,
) -> Result<(), OpenError> {
    let Ok(Some(link)) = format.link(file) else { return Ok(()) };
    let (members, broken) = ancestors(format, file, lineage);
    for member in &members {
        let found = format.check(&member.file, false, env)?;
        for finding in found.findings.iter().filter(|f| f.severity == Severity::Error) {
            report.found(Severity::Error, format!("{}: {}", member.label, finding.message));
        }
    }
    // For VHD, open the child rather than just its parent. Only opening the child compares the parent's
    // content with the fingerprint stored in the child.
    let is_sound = report.errors == 0;
    let opened = || match format {
        Format::Vhd if is_sound => format.open_in(Arc::clone(file), Access::ReadOnly, env, lineage).err(),
        _ => lineage.open_parent(&link, env).err(),
    };
    match broken.or_else(opened) {
        Some(error) if error.kind() == OpenErrorKind::Io => return Err(error),
        Some(error) => report.found(Severity::Error, error.to_string()),
        None => {}
    }
    Ok(())
}
