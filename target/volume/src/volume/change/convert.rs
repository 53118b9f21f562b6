//! Moves a served disk to a new file without parents: in place of a clone (`detach`), or under another name and
//! in any format.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use lunkeep_common::compare::is_zero;

use super::destination::{self, Destination, Open};
use super::mirror::Mirror;
use super::online;
use super::relocate::{self, Move, Save};
use super::snapshots::{Progress, Volume};
use crate::backend::file::{ParentFolders, host_children, new_file};
use crate::image::{BlockFile as _, Disk as _, DiskFormat, Format, QemuFormat, qcow2, tools};
use crate::settings::lun::LunSettings;
use crate::store::children::{ChildRecord, overlay_key};
use crate::store::snapshots::{is_backup, name_of};
use crate::volume::create::new_image::{Extras, ImageSink};
use crate::volume::error::{VolumeError, at};
use crate::volume::host::disk_usage;
use crate::volume::lun::PreparedLun;
use crate::volume::rules::dependents::{self, Dependents};
use crate::volume::space::{self, Need};

/// A checked move of a LUN to a new file.
pub struct Conversion {
    /// The canonical path of the new file.
    pub path: PathBuf,
    /// The original's files, if nothing else needs them.
    pub leftovers: Vec<PathBuf>,
    /// How many snapshots are inside the original, a qcow2 image. The new file gets none.
    pub internal_snapshots: u32,
    format: Format,
    /// The block sizes that initiators know, where the new file would give them others.
    logical_block: Option<u32>,
    physical_block: Option<u32>,
}

impl Conversion {
    /// Checks that `lun` can move to `path`, in `format` or else that of its extension. Blocks.
    pub fn plan(
        lun: &PreparedLun,
        parents: &ParentFolders,
        path: &Path,
        format: Option<Format>,
    ) -> Result<Self, VolumeError> {
        let format = format.or_else(|| Format::of_extension(path));
        let format = format.ok_or_else(|| VolumeError::NoFormat(path.into()))?;
        let path = relocate::destination(lun, path)?;
        check_space(lun, parents, &path)?;
        check_tail(lun, format)?;
        let geometry = lun.disk.geometry();
        let unless_recorded = |bytes, usual| (bytes != usual && format != Format::Vhdx).then_some(bytes);
        Ok(Self {
            path,
            leftovers: leftovers(lun),
            internal_snapshots: internal_snapshots(lun)?,
            format,
            logical_block: unless_recorded(geometry.logical_block, 512),
            physical_block: unless_recorded(geometry.physical_block, 4096),
        })
    }

    /// Changes the LUN's options, other than its path, to those with which the new file is served.
    pub fn adjust(&self) -> impl Fn(LunSettings) -> LunSettings + use<> {
        let Self { format, logical_block, physical_block, .. } = *self;
        // Initiators can write any signature to a raw disk.
        let is_stated = format == Format::Raw || Format::of_extension(&self.path) != Some(format);
        move |old| LunSettings {
            format: is_stated.then(|| format.into()),
            driver: None,
            size: None,
            fixed: false,
            from: None,
            from_format: None,
            break_children: false,
            block_size: old.block_size.or(logical_block),
            physical_block: old.physical_block.or(physical_block),
            ..old
        }
    }

    /// Copies the LUN, saves the configuration, and serves the new file. Blocks.
    pub fn run(
        self,
        lun: &PreparedLun,
        parents: &Arc<ParentFolders>,
        save: &mut dyn Save,
        progress: &Progress,
    ) -> Result<(), VolumeError> {
        let original = lun.image().spec.path.clone();
        let records = child_records(lun, parents);
        let driver = match self.format {
            Format::Qcow2 => DiskFormat::Qemu(QemuFormat::Qcow2),
            format => format.into(),
        };
        // Now, so that initiators never see the new file's size.
        let chosen = lun.disk.chosen_physical_block();
        lun.disk.set_physical_block(chosen.or(self.physical_block));
        let converted = self.destination(lun, parents).and_then(|copy| {
            let mirror = Mirror::start(lun, parents, copy, progress)?;
            let moving = Move::begin(lun, &self.path, save)?;
            mirror.switch(parents, |new, open: Open<'_>| moving.switch_to_copy(new, driver, |_, _| open()))
        });
        converted.map(|()| forget(&records)).map_err(|error| {
            lun.disk.set_physical_block(chosen);
            match error {
                VolumeError::NotServed { .. } => error,
                _ => VolumeError::StillServed { cause: Box::new(error), path: original },
            }
        })
    }

    fn destination(
        &self,
        lun: &PreparedLun,
        parents: &Arc<ParentFolders>,
    ) -> Result<(Destination, ImageSink), VolumeError> {
        let (copy, sink) = Destination::create(lun, &self.path, self.format, parents)?;
        let original = lun.image().file.clone();
        original.iter().filter(|file| !file.is_device()).for_each(|file| copy.imitate(file.path()));
        // The next start would fail otherwise.
        if lun.disk.is_direct_io() {
            let set = |is_direct| copy.disk().set_direct_io(is_direct);
            set(true).map_err(|source| VolumeError::NoDirectIo { path: self.path.clone(), source })?;
            set(false).map_err(at(&self.path))?;
        }
        Ok((copy, sink))
    }
}

fn internal_snapshots(lun: &PreparedLun) -> Result<u32, VolumeError> {
    let image = lun.image().clone();
    match image.file.filter(|_| image.format.known() == Some(Format::Qcow2)) {
        Some(file) => qcow2::snapshots(&*file).map_err(at(file.path())),
        None => Ok(0),
    }
}

/// Fails if the LUN is a raw file with data beyond its last whole block, for which `format` has no place.
fn check_tail(lun: &PreparedLun, format: Format) -> Result<(), VolumeError> {
    let image = lun.image().clone();
    let Some(file) = image.file.filter(|_| image.format == Format::Raw && format != Format::Raw) else {
        return Ok(());
    };
    match Extras::of(&file, Format::Raw, lun.disk.geometry().size) {
        Extras::Tail(_, bytes) if !is_zero(&bytes) => Err(VolumeError::Tail(image.spec.path, bytes.len())),
        _ => Ok(()),
    }
}

/// The LUN's own files, unless other images may be based on them.
fn leftovers(lun: &PreparedLun) -> Vec<PathBuf> {
    let image = lun.image().clone();
    let Some(file) = image.file.filter(|file| !file.is_device()) else { return Vec::new() };
    if image.spec.read_only && Dependents::default().protect(&file, image.format.builtin()).is_err() {
        return Vec::new();
    }
    // Those of its backing files are among the extents too.
    let extents = lun.extents().into_iter().filter(|_| !online::is_child(lun));
    [image.spec.path].into_iter().chain(extents.map(|file| file.path().to_owned())).collect()
}

/// Checks that `lun` can be detached from its parents, assuming that the snapshots taken for backups are
/// deleted first. `volume` describes the LUN's files.
pub fn may_detach(lun: &PreparedLun, parents: &ParentFolders, volume: &Volume) -> Result<(), VolumeError> {
    // A golden image may be named like a snapshot.
    let snapshot_name =
        |file: &PathBuf| name_of(&volume.image, file).filter(|name| volume.catalog.entry(name).is_some());
    let mut names = volume.chain.iter().map(snapshot_name);
    match names.find(|name| !name.as_deref().is_some_and(is_backup)) {
        None => return Err(VolumeError::NoParent(volume.image.clone())),
        Some(Some(name)) => return Err(VolumeError::HasSnapshot(name)),
        Some(None) => {}
    }
    check_space(lun, parents, &volume.image)
}

/// Replaces the image of a clone with one that has no parent. Blocks.
pub fn detach(
    lun: &PreparedLun,
    parents: &Arc<ParentFolders>,
    progress: &Progress,
) -> Result<(), VolumeError> {
    let (image, file) = online::writable(lun)?;
    online::named(&image, &file)?;
    let path = &image.spec.path;
    let records = child_records(lun, parents);
    let copy = Destination::create(lun, path, image.format, parents)?;
    Mirror::start(lun, parents, copy, progress)
        .and_then(|mirror| mirror.switch(parents, destination::in_place(lun, parents, image.format)))
        .map_err(|error| VolumeError::StillClone(Box::new(error)))?;
    forget(&records);
    Ok(())
}

/// The files that may record the LUN's image as a child of one of its ancestors.
fn child_records(lun: &PreparedLun, parents: &ParentFolders) -> Vec<PathBuf> {
    let image = lun.image().clone();
    let mut records = Vec::new();
    for parent in lun.files(parents).iter().skip(1).map(|file| file.path()) {
        let id = image.format.builtin().and_then(|format| host_children::identity_at(parent, format).ok());
        let keys = id.into_iter().chain([overlay_key(parent)]);
        records.extend(keys.map(|key| dependents::record_file(parent, key, &image.spec.path)));
    }
    records
}

/// A record that remains only causes a needless refusal. An original that still exists is found without one.
fn forget(records: &[PathBuf]) {
    records.iter().for_each(|file| drop(ChildRecord::remove(file)));
}

/// Checks that a copy of the LUN fits at `path`. A device, a raw file or a fixed image may be mostly zeros, so
/// only the copying can tell.
fn check_space(lun: &PreparedLun, parents: &ParentFolders, path: &Path) -> Result<(), VolumeError> {
    let files = [lun.files(parents), lun.extents()].concat();
    if files.is_empty() || lun.image().format == Format::Raw || !lun.disk.geometry().thin {
        return Ok(());
    }
    new_file::remove_abandoned(new_file::folder_of(path));
    let mut mapped = 0;
    tools::map(&*lun.disk, |run| mapped += if run.mapped { run.length } else { 0 })?;
    // Mapped blocks may be holes in the image files.
    let bytes = files.iter().map(|file| disk_usage(file.path()).unwrap_or(mapped)).sum::<u64>().min(mapped);
    space::check(&[Need { parent: path.into(), bytes }]).map_err(VolumeError::NoSpaceToCopy)
}
