//! VHD, the format of Virtual PC and of Hyper-V generation 1.
//!
//! ```text
//! fixed    [data][footer]
//! dynamic  [footer copy][header][block table] [bitmap][payload] [bitmap][payload] ... [footer]
//! differencing: as dynamic, with the names of the parent between table and blocks
//! ```
//! The format is big-endian, has 512-byte sectors and holds at most 2040 GiB. A file is opened through the
//! footer at its end. If that is missing or damaged, a dynamic disk's copy at the start is used, and a
//! writable open restores the footer. All metadata is validated before any data is served (`layout`). Write
//! ordering is described in `dynamic`.
//!
//! A closed file holds nothing of Lunkeep's where the specification or another reader expects zeros (`write_id`,
//! `fingerprint`), and keeps Xen's `block_map` right.
//!
//! A disk that belongs to a virtual machine with saved state can only be read.

mod bitmap;
mod bits;
mod block_map;
mod bytes;
mod check;
mod checksum;
mod create;
mod dynamic;
mod fingerprint;
mod fixed;
mod flush;
mod footer;
mod geometry;
mod header;
mod journal;
mod layer;
mod layout;
mod metadata;
mod pack;
mod parent_check;
mod rebase;
mod recover;
mod resize;
mod space;
mod table;
mod write;
mod write_id;

use std::io;
use std::sync::Arc;

use uuid::Uuid;

use super::chain::Backing;
use super::disk::deferred;
use super::first_write::FirstWrite;
use super::pack::PackError;
use super::tools::Progress;
use super::{
    Access, BlockFile, CheckReport, ChildOptions, CreateError, CreateOptions, Disk, Environment, FileSize,
    Format, ImageInfo, Lineage, Link, OpenError, OpenErrorKind, ParentRecord,
};
pub use checksum::{checksum, keep_checksum};
use dynamic::DynamicDisk;
pub(super) use footer::MERGING;
use footer::{Footer, Kind};
use journal::Journal;
pub use layer::Layer;
use layer::ParentLink;
use layout::{FooterLocation, FoundFooter, Layout, Shape, find_footer};
pub(super) use metadata::set_fingerprint;
pub use parent_check::{
    Checksum, accepts_parent, complete_fingerprint, fingerprint, record_parent, relies_on_time,
};

pub use rebase::{relink, set_parent_path};
pub(super) use recover::{is_recoverable, stamp};
use space::Space;
pub(super) use write_id::{ids, set_ids};

/// Opens a VHD file.
///
/// # Errors
/// Fails if the file is damaged, its parent cannot be opened, or a writable open finds saved state, or on an
/// I/O error.
pub fn open(
    file: Arc<dyn BlockFile>,
    access: Access,
    env: &Arc<dyn Environment>,
    lineage: &Lineage,
) -> Result<Arc<dyn Disk>, OpenError> {
    if access == Access::ReadOnly {
        return open_now(file, access, env, lineage);
    }
    let (own_env, lineage) = (Arc::clone(env), lineage.clone());
    let recover = Box::new(move |file| open_now(file, access, &own_env, &lineage));
    deferred::open(file, recover, |file| recover_unflushed(file, Access::ReadOnly, env))
}

fn open_now(
    file: Arc<dyn BlockFile>,
    access: Access,
    env: &Arc<dyn Environment>,
    lineage: &Lineage,
) -> Result<Arc<dyn Disk>, OpenError> {
    if access == Access::ReadWrite {
        // Sync first: a killed process may have left writes in the page cache, and they must be durable
        // before any new write that depends on them.
        file.sync_data().map_err(|e| OpenError::io(Format::Vhd, "file", e))?;
        recover_unflushed(&file, access, env)?;
    }
    let mut found = find_footer(&*file)?;
    if access == Access::ReadWrite && found.footer.has_saved_state() {
        return Err(OpenError::new(
            OpenErrorKind::NotWritable,
            Some(Format::Vhd),
            "footer saved state",
            "the disk belongs to a virtual machine whose state is saved",
        )
        .advise("start and shut that machine down first, or open the disk read-only"));
    }
    let renewed = match access {
        Access::ReadWrite => renewed_write_id(&found.footer, &**env)?,
        Access::ReadOnly => None,
    };
    // The result of a merge into the served image is complete once it has replaced that image.
    if renewed.is_some() && found.footer.write_id() == MERGING {
        set_identity(&file, found.footer.unique_id(), env)?;
        found = find_footer(&*file)?;
    }
    match found.footer.kind()? {
        Kind::Fixed => fixed::open(file, &found, access, renewed),
        Kind::Dynamic | Kind::Differencing => open_dynamic(file, &found, access, renewed, (env, lineage)),
    }
}

/// Returns a new write ID, or `None` for maintenance that must keep the children valid. Such
/// maintenance presets the content GUID to the image's identity.
fn renewed_write_id(footer: &Footer, env: &dyn Environment) -> Result<Option<Uuid>, OpenError> {
    let id = env.content_guid().map_err(|e| OpenError::io(Format::Vhd, "write ID", e))?;
    Ok((id != footer.unique_id()).then(|| write_id::new(id, env.unix_time())))
}

fn open_dynamic(
    file: Arc<dyn BlockFile>,
    found: &FoundFooter,
    access: Access,
    renewed: Option<Uuid>,
    (env, lineage): (&Arc<dyn Environment>, &Lineage),
) -> Result<Arc<dyn Disk>, OpenError> {
    let layout = Layout::load(&*file, found)?;
    layout.require_sound()?;
    let backing = match link_of(&*file, found, &layout)? {
        Some(link) => Some(lineage.open_parent(&link, env)?),
        None => None,
    };
    build_dynamic(file, (found, layout), access, renewed, backing, env)
}

/// Keeps its copies of footers and headers off the stack while [`open_dynamic`] recurses through a chain.
#[inline(never)]
fn build_dynamic(
    file: Arc<dyn BlockFile>,
    (found, mut layout): (&FoundFooter, Layout),
    access: Access,
    renewed: Option<Uuid>,
    backing: Option<Backing>,
    env: &Arc<dyn Environment>,
) -> Result<Arc<dyn Disk>, OpenError> {
    backing.iter().try_for_each(|parent| parent_check::check((&*file, &found.footer, &layout), parent))?;
    let mut found = found.clone();
    if renewed.is_some() {
        // Only other programs need the repair, so it may fail, as on a full file system.
        let repaired = metadata::repair(&*file, &found, &layout);
        if repaired
            .inspect_err(|error| tracing::warn!(%error, "cannot repair the metadata of a VHD"))
            .unwrap_or(true)
        {
            found = find_footer(&*file)?;
            layout = Layout::load(&*file, &found)?;
            layout.require_sound()?;
        }
    }
    let len = match access {
        Access::ReadWrite => repair_tail(&*file, &found, &layout)?,
        Access::ReadOnly => found.len,
    };
    let (shape, end) = (layout.shape, layout.scan.end);
    let footer = if renewed.is_some() { found.footer.without_marks() } else { found.footer };
    // Rewriting the footers also advances the modification time before the content changes.
    let sectors = [len - footer::FOOTER_LEN as u64, 0].map(|at| (at, footer.bytes().to_vec()));
    let first_write = renewed.map(|id| FirstWrite::new(id, sectors.into())).unwrap_or_default();
    let adopts_parent = renewed.is_some() && layout.fingerprint.is_none_or(|it| it.content.is_none());
    let link = backing.map(|parent| ParentLink::new(parent, &layout));
    let journal = Journal::new(Arc::clone(&file), &footer, env);
    let space = Space::new(shape, footer, (end, len), &layout.scan.gaps, journal);
    let disk = Arc::new(DynamicDisk::new(file, layout, space, access, link, first_write));
    if adopts_parent && let Err(error) = complete_fingerprint(&*disk) {
        tracing::warn!(%error, "cannot record the checksum of a parent VHD");
    }
    Ok(disk)
}

/// Returns whether a killed process left unflushed changes in the sidecar journal. With
/// [`Access::ReadWrite`], also applies them to `file`.
pub(super) fn recover_unflushed(
    file: &Arc<dyn BlockFile>,
    access: Access,
    env: &Arc<dyn Environment>,
) -> Result<bool, OpenError> {
    recover::recover_unflushed(file, access, env)
}

/// Makes a closed VHD that a release up to 0.1.3 has written acceptable to other programs. Its content and
/// identity stay, but a child that [relies on its time](relies_on_time) may refuse it afterwards.
///
/// # Errors
/// Fails if the file is damaged, or on an I/O error.
pub fn conform(file: &dyn BlockFile) -> Result<(), OpenError> {
    let found = find_footer(file)?;
    if found.footer.has_saved_state() {
        return Ok(());
    }
    if found.footer.kind()? != Kind::Fixed {
        let layout = Layout::load(file, &found)?;
        layout.require_sound()?;
        metadata::repair(file, &found, &layout)?;
    }
    if found.footer.has_obsolete_marks() { set_ids(file, ids(file)?) } else { Ok(()) }
}

/// Whether [`conform`] would find nothing to correct in the footer, the header or the layout.
///
/// # Errors
/// As [`conform`].
pub fn is_conforming(file: &dyn BlockFile) -> Result<bool, OpenError> {
    let found = find_footer(file)?;
    let layout = (found.footer.kind()? != Kind::Fixed).then(|| Layout::load(file, &found)).transpose()?;
    let is_faulty =
        |layout: Layout| metadata::is_misplaced(&found.footer, &layout) || layout.header.has_obsolete_marks();
    Ok(!found.footer.has_obsolete_marks() && !layout.is_some_and(is_faulty))
}

/// Restores the footers and truncates the unused tail of a valid file; see [`restore_footers`]. Returns the
/// new length.
fn repair_tail(file: &dyn BlockFile, found: &FoundFooter, layout: &Layout) -> Result<u64, OpenError> {
    let mut len = found.len;
    if found.place != FooterLocation::End || !layout.shape.is_trimmed(layout.scan.end, len) {
        len = Shape::file_len(layout.scan.end);
    }
    restore_footers(file, found, len).map_err(|e| OpenError::io(Format::Vhd, "footer", e))?;
    Ok(len)
}

/// A differencing disk's reference to its parent, or `None` for other disks.
fn link_of(file: &dyn BlockFile, found: &FoundFooter, layout: &Layout) -> Result<Option<Link>, OpenError> {
    if found.footer.kind()? != Kind::Differencing {
        return Ok(None);
    }
    let mut ids = layout.header.parent_ids();
    ids.dedup();
    Ok(Some(Link {
        format: Format::Vhd,
        names: layout.header.parent_names(file),
        ids,
        size: layout.shape.size,
        logical_block: 512,
    }))
}

/// Reads the reference to the parent, if there is one.
///
/// # Errors
/// Fails if the footer or header is unreadable or invalid.
pub fn link(file: &Arc<dyn BlockFile>) -> Result<Option<Link>, OpenError> {
    let found = find_footer(&**file)?;
    match found.footer.kind()? {
        Kind::Differencing => link_of(&**file, &found, &Layout::load(&**file, &found)?),
        Kind::Fixed | Kind::Dynamic => Ok(None),
    }
}

/// The identity that children record for this file: the footer's unique ID.
///
/// # Errors
/// Fails if no valid footer can be read.
pub fn identity(file: &Arc<dyn BlockFile>) -> Result<Uuid, OpenError> {
    Ok(find_footer(&**file)?.footer.unique_id())
}

/// Repairs both footers and sets the file's length to `len`, just past the last block. This removes
/// unreferenced payload left by a crash, so that new blocks read as zero. The footer copy at offset 0 is
/// repaired first, so that one footer is always valid.
fn restore_footers(file: &dyn BlockFile, found: &FoundFooter, len: u64) -> io::Result<()> {
    if found.copy.as_ref() != Ok(&found.footer) {
        file.write_all_at(found.footer.bytes(), 0)?;
        file.sync_data()?;
    }
    if found.place != FooterLocation::End || found.len != len {
        move_footer(file, &found.footer, len)?;
        file.sync_data()?;
    }
    Ok(())
}

/// Sets the file's length to `len`, with `footer` at its end. The footer copy at offset 0 must be valid.
fn move_footer(file: &dyn BlockFile, footer: &Footer, len: u64) -> io::Result<()> {
    let (at, mut old) = (len - footer::FOOTER_LEN as u64, [0; footer::FOOTER_LEN]);
    if len < file.len()? {
        file.read_exact_at(&mut old, at)?;
    }
    if lunkeep_common::compare::is_zero(&old) {
        // This may be a hole, and truncating first frees the space to fill it.
        file.set_len(len)?;
        file.write_all_at(footer.bytes(), at)
    } else {
        // This may be an outdated footer. At the end of the file, it would override the copy after a crash.
        file.write_all_at(footer.bytes(), at)?;
        file.sync_data()?;
        file.set_len(len)
    }
}

/// Writes both footers of a dynamic disk, starting with the authoritative one at the end.
fn write_footers(file: &dyn BlockFile, footer: &Footer) -> io::Result<()> {
    for at in [file.len()? - footer::FOOTER_LEN as u64, 0] {
        file.write_all_at(footer.bytes(), at)?;
        file.sync_data()?;
    }
    Ok(())
}

/// Creates a VHD in an empty file and syncs it.
///
/// # Errors
/// Fails if VHD does not allow an option's value, or on an I/O error.
pub fn create(
    file: &dyn BlockFile,
    options: &CreateOptions,
    env: &dyn Environment,
) -> Result<(), CreateError> {
    create::create(file, options, env)
}

/// Creates a differencing disk in an empty file and syncs it.
///
/// # Errors
/// As [`create()`].
pub fn create_child(
    file: &dyn BlockFile,
    options: &ChildOptions,
    env: &dyn Environment,
) -> Result<(), CreateError> {
    create::create_child(file, options, env)
}

/// Moves blocks into earlier gaps and truncates the file.
///
/// # Errors
/// Fails on an I/O error or if `progress` cancels. A damaged file is refused unchanged.
pub fn compact(
    file: &Arc<dyn BlockFile>,
    _env: &Arc<dyn Environment>,
    progress: Progress<'_>,
) -> Result<(), PackError> {
    pack::compact(&**file, progress)
}

/// Predicts the file size of a new image.
///
/// # Errors
/// Fails if VHD does not allow an option's value.
pub fn measure(options: &CreateOptions) -> Result<FileSize, CreateError> {
    create::measure(options)
}

/// Points the differencing disk in `file` at `parent`.
///
/// # Errors
/// Fails if the file is not a valid differencing disk or the name is too long, or on an I/O error.
pub fn set_parent(
    file: &Arc<dyn BlockFile>,
    parent: &ParentRecord,
    _env: &Arc<dyn Environment>,
) -> Result<(), OpenError> {
    relink(&**file, parent, None)
}

/// Makes the child in `file` accept both its parent's current identity, `now`, and its future one, `next`.
///
/// # Errors
/// Fails if the header or table is invalid, or on an I/O error.
pub fn expect_parent(
    file: &Arc<dyn BlockFile>,
    now: Uuid,
    next: Uuid,
    _env: &Arc<dyn Environment>,
) -> Result<(), OpenError> {
    rebase::expect_parent(&**file, now, next)
}

/// Sets the file's unique ID, and clears the write ID that belonged to the old one.
///
/// # Errors
/// Fails if the file is damaged, or on an I/O error.
pub fn set_identity(
    file: &Arc<dyn BlockFile>,
    id: Uuid,
    _env: &Arc<dyn Environment>,
) -> Result<(), OpenError> {
    set_ids(&**file, (id, Uuid::nil()))
}

/// Resizes the disk to `size` bytes. A removed range must already be zero; an added range reads as zero.
///
/// # Errors
/// Fails if the image cannot have that size, or on an I/O error.
pub fn resize(file: &Arc<dyn BlockFile>, size: u64, _env: &Arc<dyn Environment>) -> Result<(), OpenError> {
    resize::resize(file, size)
}

/// Cleans up after an interrupted shrink to `size` bytes.
///
/// # Errors
/// Fails if the file is damaged, or on an I/O error.
pub fn undo_shrink(file: &Arc<dyn BlockFile>, size: u64) -> Result<(), OpenError> {
    resize::undo_shrink(file, size)
}

/// Describes a VHD file without changing it or opening its parent.
///
/// # Errors
/// Fails if the footer, header or table is unreadable or invalid.
pub fn inspect(file: &Arc<dyn BlockFile>) -> Result<ImageInfo, OpenError> {
    check::inspect(&**file)
}

/// Checks a VHD file. With `repair`, restores the footers and truncates the unused tail.
///
/// # Errors
/// Fails on an I/O error, or if the file is too damaged for its blocks to be examined.
pub fn check(
    file: &Arc<dyn BlockFile>,
    repair: bool,
    _env: &Arc<dyn Environment>,
) -> Result<CheckReport, OpenError> {
    check::check(file, repair)
}

/// The offset of the footer's copy, which a fixed VHD lacks.
pub(super) fn header_offset(file: &dyn BlockFile) -> Result<Option<u64>, OpenError> {
    Ok((find_footer(file)?.footer.kind()? != Kind::Fixed).then_some(0))
}
