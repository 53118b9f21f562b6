//! Finds the children of an image by scanning directories, since only children record the link.
//!
//! The scan takes no locks, so it does not keep other programs from opening those files.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lunkeep_common::disk_format::is_flat_extent;
use lunkeep_host::file_system::Kind;
use lunkeep_host::replace::probe;
use rustix::fs::{XattrFlags, getxattr, listxattr, removexattr, setxattr};
use rustix::io::Errno;
use uuid::Uuid;

use super::bounded;
use super::host_file::HostFile;
use super::new_file::{ATTRIBUTE_LEN_MAX, folder_of, is_temporary};
use crate::image::qemu::{extent_names, vdi_identifiers};
use crate::image::{BlockFile, DiskFormat, Format, Link, OpenErrorKind, QemuFormat};

/// Name prefix of the extended attributes on a parent image that list the directories of its children, one
/// directory per attribute.
const CHILD_FOLDER: &str = "user.lunkeep.children-1.";
/// How many of those an image gets. ext4 has one block for all attributes, including the ACL.
const CHILD_FOLDERS_MAX: usize = 8;

pub fn unlocked(path: &Path) -> io::Result<Arc<dyn BlockFile>> {
    Ok(Arc::new(HostFile::unlocked(probe(path)?, path)))
}

/// The UUID by which child images refer to the image at `path`.
pub fn identity_at(path: &Path, format: Format) -> io::Result<Uuid> {
    format.identity(&unlocked(path)?).map_err(io::Error::other)
}

/// The reference to a parent, if the file at `path` is a valid differencing disk of `format`.
pub fn link_at(path: &Path, format: Format) -> io::Result<Option<Link>> {
    let file = unlocked(path)?;
    if !format.may_be_in(&*file)? {
        return Ok(None);
    }
    match format.link(&file) {
        Err(error) if error.kind() == OpenErrorKind::Io => Err(io::Error::other(error)),
        link => Ok(link.unwrap_or(None)),
    }
}

/// Whether the file at `path` refers to a parent with the identity `id` and one of these file names.
fn names_parent(path: &Path, format: Format, names: &[&OsStr], id: Uuid) -> io::Result<bool> {
    let Some(link) = link_at(path, format)? else { return Ok(false) };
    let names: Vec<_> = names.iter().map(|name| name.to_string_lossy().to_lowercase()).collect();
    let last = |name: &String| name.rsplit(['/', '\\']).next().map(str::to_lowercase);
    Ok(link.ids.contains(&id) && link.names.iter().filter_map(last).any(|name| names.contains(&name)))
}

/// Whether the image at `path` is a child of `parent`.
pub fn is_child(path: &Path, parent: &Path, format: Format) -> io::Result<bool> {
    let parent_file = unlocked(parent)?;
    if !format.may_be_in(&*parent_file)? {
        return Ok(false);
    }
    match format.identity(&parent_file) {
        Ok(id) => names_parent(path, format, &[parent.file_name().unwrap_or_default()], id),
        Err(error) if error.kind() == OpenErrorKind::Io => Err(io::Error::other(error)),
        Err(_) => Ok(false),
    }
}

/// Records in an extended attribute of the image `parent` that it has a child image in `folder`. That
/// finds the children if the parent is moved without them. Does nothing if extended attributes are unsupported.
pub fn note_folder(parent: &Path, folder: &Path) {
    let (Ok(parent), Ok(folder)) = (parent.canonicalize(), folder.canonicalize()) else { return };
    // A search for children covers the parent's own directory. Record `folder` only if it is a different
    // directory, or if the parent has several hard links.
    if folder_of(&parent) == folder && !parent.metadata().is_ok_and(|found| found.nlink() > 1) {
        return;
    }
    // Check first: on a frozen file system `setxattr` blocks even if the attribute exists.
    if noted_folders(&parent).is_ok_and(|noted| noted.len() < CHILD_FOLDERS_MAX && !noted.contains(&folder)) {
        let _ = setxattr(&parent, attribute_of(&folder), folder.as_os_str().as_bytes(), XattrFlags::CREATE);
    }
}

/// Undoes [`note_folder`], if permitted.
pub fn forget_folder(parent: &Path, folder: &Path) {
    let _ = removexattr(parent, attribute_of(folder));
}

fn attribute_of(folder: &Path) -> String {
    format!("{CHILD_FOLDER}{:08x}", crc32c::crc32c(folder.as_os_str().as_bytes()))
}

/// The directories that may contain child images of `parent`, as recorded by [`note_folder`].
pub fn noted_folders(parent: &Path) -> io::Result<Vec<PathBuf>> {
    let (mut names, mut value) = (vec![0; ATTRIBUTE_LEN_MAX], vec![0; ATTRIBUTE_LEN_MAX]);
    let len = match listxattr(parent, &mut names[..]) {
        Err(Errno::OPNOTSUPP) => 0,
        // rclone 1.60 always answers so, and `note_folder` then sets none. If the storage has really failed, the
        // search of the parent's own directory fails too.
        Err(Errno::IO) if Kind::at(parent) == Kind::Other => 0,
        listed => listed?,
    };
    let names =
        names[..len].split(|byte| *byte == 0).filter(|name| name.starts_with(CHILD_FOLDER.as_bytes()));
    let path = |name: &[u8]| {
        match getxattr(parent, OsStr::from_bytes(name), &mut value[..]) {
            // Another process has just removed it.
            Err(Errno::NODATA) => None,
            len => Some(len.map(|len| OsStr::from_bytes(&value[..len]).into()).map_err(Into::into)),
        }
    };
    names.filter_map(path).collect()
}

/// The differencing disks of `format` in `folder`. Missing and inaccessible files are skipped.
pub fn differencing_disks(folder: &Path, format: Format) -> io::Result<Vec<(PathBuf, Link)>> {
    // Skip raw images, because an initiator could write data that makes one look like a differencing disk.
    let is_wanted = |path: &Path| Format::of_extension(path) != Some(Format::Raw) && !is_temporary(path);
    scan(folder, is_wanted, move |path| link_at(path, format))
}

/// The qcow2, VMDK and VDI images in `folder` that have a backing file, each with that file's canonical path.
/// `.img` files are examined too, because cloud images use that extension. With `any_name`, so is every file
/// except VHD and VHDX, because libvirt's overlays can have any extension. Without it, an `.img` file is
/// skipped if `is_raw` says so.
pub fn overlays(
    folder: &Path,
    any_name: bool,
    is_raw: &dyn Fn(&Path) -> bool,
) -> io::Result<Vec<(PathBuf, PathBuf)>> {
    let is_wanted = |path: &Path| match DiskFormat::of_extension(path) {
        // Skip flat VMDK extents, because an initiator could write data that makes one look like an overlay.
        Some(DiskFormat::Qemu(_)) => !is_flat_extent(path),
        Some(DiskFormat::Builtin(Format::Qcow2)) => true,
        Some(DiskFormat::Builtin(Format::Vhd | Format::Vhdx)) => false,
        _ if !any_name && path.extension().is_none_or(|extension| extension != "img" || is_raw(path)) => {
            false
        }
        // Skip symbolic links, which may lead to a hung file system.
        _ => !is_temporary(path) && !path.is_symlink(),
    };
    let parent_name = |path: &Path| {
        let format = QemuFormat::of_extension(path).unwrap_or(QemuFormat::Qcow2);
        DiskFormat::Qemu(format).parent_name(&*unlocked(path)?)
    };
    let mut found = virtualbox_snapshots(folder)?;
    for (overlay, name) in scan(folder, is_wanted, parent_name)? {
        let backing = bounded::call(&folder.join(OsStr::from_bytes(&name)), Path::canonicalize)?;
        found.extend(backing.map(|backing| (overlay, backing)));
    }
    Ok(found)
}

/// The VMDK descriptors in `folder`, each with the canonical paths of its extents.
pub fn descriptors(folder: &Path) -> io::Result<Vec<(PathBuf, Vec<PathBuf>)>> {
    let is_wanted =
        |path: &Path| QemuFormat::of_extension(path) == Some(QemuFormat::Vmdk) && !is_flat_extent(path);
    let found = scan(folder, is_wanted, |path| extent_names(&*unlocked(path)?).map(Some))?;
    let resolve =
        |names: Vec<String>| names.iter().filter_map(|name| folder.join(name).canonicalize().ok()).collect();
    Ok(found.into_iter().map(|(descriptor, names)| (descriptor, resolve(names))).collect())
}

/// The (child, parent) pairs for the VDI parents in `folder`. A child names its parent by identifier, and
/// VirtualBox keeps children in the subdirectory `Snapshots`.
fn virtualbox_snapshots(folder: &Path) -> io::Result<Vec<(PathBuf, PathBuf)>> {
    let is_vdi = |path: &Path| QemuFormat::of_extension(path) == Some(QemuFormat::Vdi);
    let images = |folder: &Path| scan(folder, is_vdi, |path| vdi_identifiers(&*unlocked(path)?));
    let parents = images(folder)?;
    let snapshots = if parents.is_empty() { Vec::new() } else { images(&folder.join("Snapshots"))? };
    let pairs = parents.iter().chain(&snapshots).flat_map(|(child, (_, link))| {
        let linked = parents.iter().filter(move |(_, (id, _))| id == link && *link != [0; 16]);
        linked.filter_map(|(parent, _)| Some((child.clone(), parent.canonicalize().ok()?)))
    });
    Ok(pairs.collect())
}

fn scan<T: Send + 'static>(
    folder: &Path,
    is_wanted: impl Fn(&Path) -> bool,
    read: impl Fn(&Path) -> io::Result<Option<T>> + Copy + Send + 'static,
) -> io::Result<Vec<(PathBuf, T)>> {
    let is_hidden = |error: &io::Error| {
        matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::PermissionDenied)
    };
    let entries = match fs::read_dir(folder) {
        Err(error) if is_hidden(&error) => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut found = Vec::new();
    for entry in entries {
        let entry = entry?;
        // Take the file type from the directory entry, because stat(2) blocks on the mount point of a hung
        // file system.
        let (path, kind) = (entry.path(), entry.file_type().ok());
        if kind.is_some_and(|kind| kind.is_dir()) || !is_wanted(&path) {
            continue;
        }
        let read = move |path: &Path| if path.is_file() { read(path) } else { Ok(None) };
        let is_link = kind.is_some_and(|kind| kind.is_symlink());
        match if is_link { bounded::call(&path, read)? } else { read(&path) } {
            Ok(link) => found.extend(link.map(|link| (path, link))),
            Err(error) if is_hidden(&error) => {}
            Err(error) => return Err(io::Error::other(format!("{}: {error}", path.display()))),
        }
    }
    found.sort_by(|one, other| one.0.cmp(&other.0));
    Ok(found)
}
