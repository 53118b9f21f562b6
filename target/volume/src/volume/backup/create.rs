//! Stores the LUNs that a server has captured as a new backup.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use serde::Serialize;

use super::Observer;
use super::directory::{Directory, Link, UNLISTED, random_tag};
use super::error::{BackupError, at};
use super::files::{create_private, partial, rename};
use super::golden::FrozenGolden;
use super::image::{self, PartialImage};
use super::manifest::{Base, Image, Manifest, SavedGolden, SavedLun, Shape, name_for};
use super::model::{Captured, CapturedLun, Scope, Source};
use super::reader::{ReadError, Reader};
use super::transfer::{Nowhere, put, receive};
use super::verify::check_base;
use crate::image::copy::{Before, Copier};
use crate::limits::MAX_CHAIN_DEPTH;
use crate::store::lun_folder::StoredState;
use crate::volume::host;
use crate::volume::parallel::parallel_map;

/// The most files that a golden image is based on, which leaves room for the backups of its clones.
const GOLDEN_DEPTH_MAX: usize = MAX_CHAIN_DEPTH / 2;
/// Images that stay open to be synced together.
const UNSYNCED_MAX: usize = 16;

/// The result of `backup create`.
#[derive(Serialize)]
pub struct Created {
    pub number: u64,
    pub created: u64,
    pub luns: Vec<Copied>,
    pub goldens: Vec<CopiedGolden>,
    pub notes: Vec<String>,
    /// Why selected LUNs are missing from the backup.
    pub skipped: Vec<String>,
}

#[derive(Serialize)]
pub struct Copied {
    pub lun: String,
    pub(crate) file: PathBuf,
    /// `full`, `incremental`, `clone` if its differences from its golden image were stored, or `compared` if the
    /// server did not know its changes.
    pub mode: &'static str,
    /// Why the mode is `full`.
    pub reason: Option<String>,
    pub(crate) size: u64,
    pub read: u64,
    pub stored: u64,
}

#[derive(Serialize)]
pub struct CopiedGolden {
    /// Its path on the server.
    pub image: PathBuf,
    pub(crate) file: PathBuf,
    pub read: u64,
    /// Zero if an earlier backup has stored it.
    pub stored: u64,
}

/// The token of each LUN's newest backup.
pub fn tokens(directory: &Directory) -> Vec<String> {
    let mut newest = BTreeMap::new();
    for lun in directory.intact().flat_map(|backup| &backup.luns) {
        newest.entry(&lun.disk.state.naa).or_insert(&lun.token);
    }
    BTreeSet::from_iter(newest.into_values().flatten().cloned()).into_iter().collect()
}

/// Adds a backup of the `captured` LUNs to `directory`. With `full`, it depends on no earlier backup. A LUN that
/// cannot be saved is left out. A failure leaves the directory unchanged.
pub fn create(
    directory: &mut Directory,
    (reader, captured): (Reader, Captured),
    full: bool,
    observer: Observer<'_>,
) -> Result<Created, BackupError> {
    let add = || -> Result<_, BackupError> {
        let manifest = Manifest {
            number: directory.next_number()?,
            created: captured.created,
            config: captured.config.clone(),
            luns: Vec::new(),
            layers: Vec::new(),
            goldens: Vec::new(),
        };
        let goldens = captured.goldens.iter().map(|_| Progress::default()).collect();
        let run = Run { directory, captured: &captured, reader, full, observer, manifest, goldens };
        let (manifest, created) = run.copy_all()?;
        directory.add(manifest).map(|()| created)
    };
    let added = add();
    // This also ends the markers of new golden images. The next command repeats it if it fails.
    drop(directory.remove_garbage());
    let mut created = added.map_err(|error| match lacks_files(&error) {
        true => BackupError::OpenFiles(error.into()),
        false => error,
    })?;
    if let Err(error) = note_deleted(directory, &captured) {
        created.notes.push(format!("`prune` will keep the backups of deleted disks for now: {error}"));
    }
    directory.keep_reserve();
    created.notes.extend(note_on_holes(directory, &created));
    Ok(created)
}

/// Records which disks of earlier backups the server no longer has. Those of other labs, which may share the
/// directory, stay as they are.
fn note_deleted(directory: &mut Directory, captured: &Captured) -> Result<(), BackupError> {
    let lab = &captured.lab;
    let mut history = directory.history.clone();
    history.deleted.clear();
    let mut seen = BTreeSet::new();
    for backup in directory.intact() {
        let is_own = backup.luns.iter().any(|lun| lab.served.contains(&lun.disk.state.naa));
        for lun in &backup.luns {
            let naa = &lun.disk.state.naa;
            if !seen.insert(naa) || lab.served.contains(naa) {
                continue;
            }
            let was_deleted = directory.history.deleted.get(naa).is_some_and(|last| *last >= backup.number);
            let is_missed = !lab.failed.contains(&lun.disk.lun) && (is_own || was_superseded(lun, captured));
            if was_deleted || is_missed {
                history.deleted.insert(naa.clone(), backup.number);
            }
        }
    }
    directory.save_history(history)
}

/// Whether `lun`, whose backup shares no disk with the server, was the server's all the same. A target's name
/// does not prove that, so its state must be gone from a directory that the server still uses.
fn was_superseded(lun: &SavedLun, captured: &Captured) -> bool {
    let disk = &lun.disk;
    let is_beside =
        |other: &CapturedLun| other.disk.state_directory.parent() == disk.state_directory.parent();
    let is_gone = match StoredState::at(&disk.state_directory) {
        Some(state) => state.identity.naa.to_string() != disk.state.naa,
        // It may also be unreadable.
        None => disk.state_directory.try_exists().is_ok_and(|exists| !exists),
    };
    is_gone && captured.lab.targets.contains(disk.target()) && captured.luns.iter().any(is_beside)
}

/// Explains a large backup on a file system without holes. Elsewhere, each image has some among its metadata.
fn note_on_holes(directory: &Directory, created: &Created) -> Option<String> {
    let is_dense = |lun: &Copied| lun.file.metadata().is_ok_and(|found| lun.stored >= found.len());
    created.luns.iter().all(is_dense).then(|| {
        format!(
            "the file system of {} reports no sparse files, so each changed block can take 2 MiB. On ext4, XFS or \
             Btrfs, a backup takes only the space of its data",
            directory.path.display()
        )
    })
}

/// Whether `error` is a lack of file descriptors. The search for a parent keeps only the text of its errors.
fn lacks_files(error: &BackupError) -> bool {
    let text = error.to_string();
    [Errno::MFILE, Errno::NFILE].iter().any(|errno| text.contains(&errno.to_string()))
}

/// What has been done for a golden image.
#[derive(Default)]
struct Progress {
    /// Its name in the manifest, once it is there.
    id: Option<String>,
    read: u64,
    stored: u64,
}

/// An image of an earlier backup that can be the parent of a new one.
struct Earlier<'a> {
    number: u64,
    lun: &'a SavedLun,
    chain: Vec<Link<'a>>,
}

/// An earlier image, or why none can be used.
enum Start<'a> {
    From(Earlier<'a>),
    Full(String),
}

type Finish<'a> = Box<dyn FnOnce() -> Result<(SavedLun, Copied), BackupError> + Send + 'a>;

struct Run<'a> {
    directory: &'a Directory,
    captured: &'a Captured,
    reader: Reader,
    full: bool,
    observer: Observer<'a>,
    manifest: Manifest,
    /// In the order of `captured.goldens`.
    goldens: Vec<Progress>,
}

impl<'a> Run<'a> {
    fn copy_all(mut self) -> Result<(Manifest, Created), BackupError> {
        let captured = self.captured;
        let plans = self.plan()?;
        let mut luns = Vec::new();
        let mut skipped = captured.skipped.clone();
        let mut unsynced = Vec::new();
        for (index, (lun, (start, scope))) in captured.luns.iter().zip(plans).enumerate() {
            match self.copy_lun((index, lun), start, &scope) {
                Ok(finish) => unsynced.push((lun, finish)),
                Err(error) => skipped.push(self.leave_out(lun, error)?),
            }
            if unsynced.len() < UNSYNCED_MAX && index + 1 < captured.luns.len() {
                continue;
            }
            for (lun, finished) in
                parallel_map(std::mem::take(&mut unsynced), |(lun, finish)| (lun, finish()))
            {
                match finished {
                    Ok((saved, copied)) => {
                        self.manifest.luns.push(saved);
                        luns.push(copied);
                    }
                    Err(error) => skipped.push(self.leave_out(lun, error)?),
                }
            }
        }
        if luns.is_empty() {
            return Err(BackupError::NothingSaved(skipped));
        }
        if luns.len() < captured.luns.len() {
            self.manifest.restrict_config()?;
            self.manifest.goldens = self.manifest.goldens_of_luns().into_iter().cloned().collect();
        }
        let mut goldens = Vec::new();
        for (golden, Progress { id, read, stored }) in captured.goldens.iter().zip(self.goldens) {
            if let Some(id) = id.filter(|id| self.manifest.golden(id).is_some()) {
                let file = self.directory.golden_path(&id);
                goldens.push(CopiedGolden { image: golden.path.clone(), file, read, stored });
            }
        }
        let number = self.manifest.number;
        let notes = captured.notes.clone();
        Ok((self.manifest, Created { number, created: captured.created, luns, goldens, notes, skipped }))
    }

    /// Chooses the parent of each LUN's image, and has the server preserve only what that lacks.
    fn plan(&mut self) -> Result<Vec<(Start<'a>, Scope)>, BackupError> {
        let captured = self.captured;
        let goldens = if self.full { 0 } else { captured.goldens.len() };
        for index in 0..goldens {
            match self.find_golden(index) {
                // Its clones then fail when it is to be stored.
                Ok(()) | Err(BackupError::Read(ReadError::Unreadable(_))) => {}
                Err(error) => return Err(error),
            }
        }
        let mut plans = Vec::new();
        for (index, lun) in captured.luns.iter().enumerate() {
            let start = self.start(&lun.disk.state.naa, lun.disk.shape(), lun.golden, MAX_CHAIN_DEPTH)?;
            let token = match &start {
                Start::From(earlier) => earlier.lun.token.clone().filter(|token| lun.since.contains(token)),
                Start::Full(_) => None,
            };
            let scope =
                token.map_or(if lun.golden.is_some() { Scope::Own } else { Scope::All }, Scope::Since);
            self.reader.select(index, scope.clone())?;
            plans.push((start, scope));
        }
        Ok(plans)
    }

    /// Says why `lun` is not in the backup, or fails if `error` ends the backup of the others too.
    fn leave_out(&mut self, lun: &CapturedLun, error: BackupError) -> Result<String, BackupError> {
        let error = match error {
            BackupError::Read(ReadError::Unreadable(_)) => error,
            BackupError::Read(_) | BackupError::Interrupted => return Err(error),
            _ if lacks_files(&error) => return Err(error),
            _ if error.is_out_of_space() => BackupError::NoSpace(self.directory.path.clone()),
            _ => error,
        };
        self.reader.skip_rest()?;
        Ok(format!("LUN {} was not backed up: {error}", lun.disk.lun))
    }

    /// Finds the newest backup of the LUN `naa`, as the parent of a new image whose golden image is `golden`.
    fn start(
        &self,
        naa: &str,
        shape: Shape,
        golden: Option<usize>,
        depth_max: usize,
    ) -> Result<Start<'a>, BackupError> {
        let Some((backup, lun)) = self.directory.newest_with(naa).filter(|_| !self.full) else {
            let reason = if self.full { "--full was given" } else { "it has no earlier backup" };
            return Ok(Start::Full(reason.into()));
        };
        let (number, old) = (backup.number, lun.disk.shape());
        let is_same_golden = |index: usize| {
            lun.golden.is_some() && self.goldens.get(index).is_some_and(|golden| golden.id == lun.golden)
        };
        let reason = if old.size > shape.size || (Shape { size: old.size, ..shape }) != old {
            format!("it has another block size than in backup {number}, or has shrunk")
        } else if !golden.is_none_or(is_same_golden) {
            format!("it has another golden image than in backup {number}")
        } else {
            match self.intact_chain(backup, Image::Lun(lun))? {
                Ok(chain) if chain.len() < depth_max => {
                    return Ok(Start::From(Earlier { number, lun, chain }));
                }
                Ok(_) => format!("the chain of backup {number} has reached {depth_max} files"),
                Err(damage) => format!("backup {number} is not intact: {damage}"),
            }
        };
        Ok(Start::Full(reason))
    }

    /// Checks an earlier image and its parents. The inner error is damage; the outer one says nothing about them.
    fn intact_chain(
        &self,
        backup: &'a Manifest,
        image: Image<'a>,
    ) -> Result<Result<Vec<Link<'a>>, BackupError>, BackupError> {
        let checked = self.directory.chain(backup, image).and_then(|chain| {
            chain.iter().try_for_each(|link| check_base(link, self.observer))?;
            image::open(&self.directory.path_of(backup, image)).map(|_| chain)
        });
        match checked {
            Err(error) if lacks_files(&error) || matches!(error, BackupError::Interrupted) => Err(error),
            checked => Ok(checked),
        }
    }

    /// Looks for a golden image in the earlier backups. Unless its stamp is unchanged, the content is compared.
    fn find_golden(&mut self, index: usize) -> Result<(), BackupError> {
        let (directory, golden) = (self.directory, &self.captured.goldens[index]);
        let clones = self.captured.luns.iter().filter(|lun| lun.golden == Some(index));
        let former: Vec<_> =
            clones.filter_map(|lun| directory.newest_with(&lun.disk.state.naa)?.1.golden.as_ref()).collect();
        let is_unchanged = |saved: &SavedGolden| golden.stamp.is_some() && saved.stamp == golden.stamp;
        let mut stored = Vec::new();
        for backup in directory.intact() {
            // A golden image that only a layer lists may be about to receive a merge.
            for saved in backup.goldens_of_luns() {
                if saved.shape == golden.shape() {
                    stored.push((backup, saved));
                }
            }
        }
        let is_likely = |saved: &SavedGolden| saved.path == golden.path || former.contains(&&saved.id);
        let unchanged = stored.iter().find(|(_, saved)| is_unchanged(saved));
        let found = unchanged.or_else(|| stored.iter().find(|(_, saved)| is_likely(saved)));
        let Some(&(backup, saved)) = found else { return Ok(()) };
        if self.intact_chain(backup, Image::Golden(saved))?.is_err()
            || !is_unchanged(saved) && !self.has_content(index, &directory.golden_path(&saved.id))?
        {
            return Ok(());
        }
        for ancestor in backup.goldens_of([&saved.id]) {
            if self.manifest.golden(&ancestor.id).is_none() {
                self.manifest.goldens.push(ancestor.clone());
            }
        }
        for own in self.manifest.goldens.iter_mut().filter(|own| own.id == saved.id) {
            own.stamp.clone_from(&golden.stamp);
            own.owner.clone_from(&golden.owner);
            own.path.clone_from(&golden.path);
        }
        self.goldens[index].id = Some(saved.id.clone());
        Ok(())
    }

    /// Whether a golden image has the content of the image at `path`.
    fn has_content(&mut self, index: usize, path: &Path) -> Result<bool, BackupError> {
        let (saved, observer) = (image::open(path)?, self.observer);
        let mut progress = |done| observer("Comparing a golden image", done, saved.disk.geometry().size);
        let mut nowhere = Nowhere;
        let mut copier = Copier::new(&mut nowhere, Before::Disk(&*saved.disk), &mut progress);
        self.reader.read(Source::Golden(index))?;
        self.goldens[index].read +=
            receive(&mut self.reader, &mut |extent, data| Ok(put(&mut copier, extent, data)?))?;
        Ok(copier.changed() == 0)
    }

    /// Stores a golden image, unless that was done already. Returns its name in the manifest.
    fn copy_golden(&mut self, index: usize) -> Result<String, BackupError> {
        let (directory, captured) = (self.directory, self.captured);
        let golden = captured.goldens.get(index).ok_or(ReadError::Malformed)?;
        if let Some(id) = &self.goldens[index].id {
            return Ok(id.clone());
        }
        let mut below =
            golden.golden.filter(|below| *below < index).map(|it| self.copy_golden(it)).transpose()?;
        if let Some(saved) = below.as_ref().and_then(|id| self.manifest.golden(id))
            && directory.chain(&self.manifest, Image::Golden(saved))?.len() >= GOLDEN_DEPTH_MAX
        {
            below = None;
        }
        // Most of a LUN's snapshot, or of a former LUN, is in that LUN's last backup.
        let mut saved_luns = directory.intact().flat_map(|backup| &backup.luns);
        let former =
            saved_luns.find(|lun| lun.path.as_ref() == Some(&golden.path)).map(|lun| &lun.disk.state.naa);
        let start = match golden.owner.as_ref().or(former) {
            Some(naa) => Some(self.start(naa, golden.shape(), golden.golden, GOLDEN_DEPTH_MAX)?),
            None => None,
        };
        let (base, parent) = match start {
            Some(Start::From(Earlier { number, lun, .. })) => {
                let base = Base { number, naa: lun.disk.state.naa.clone() };
                (Some(base), Some(directory.image_path(number, &lun.disk.name)))
            }
            _ => (None, below.as_ref().map(|id| directory.golden_path(id))),
        };
        let id = format!("{}-{}", random_tag().map_err(at(&directory.path))?, name_for(&golden.path));
        let (path, parent) = (directory.golden_path(&id), parent.as_deref().map(image::open).transpose()?);
        let (new, sum) = PartialImage::saved(&path, golden.shape(), parent.as_ref())?;
        self.reader.read(Source::Golden(index))?;
        new.fill(parent.as_ref(), self.observer, &mut |copier| {
            let read = receive(&mut self.reader, &mut |extent, data| Ok(put(copier, extent, data)?))?;
            self.goldens[index].read += read;
            Ok(())
        })?;
        let file = sum.finish().map_err(at(&path))?;
        new.keep();
        // The file must be unlocked before its clones can read it.
        drop(sum);
        // Its clones record its final name, before a manifest lists it.
        create_private(&path.with_extension(UNLISTED))?;
        rename(&partial(&path), &path)?;
        self.manifest.goldens.push(SavedGolden {
            id: id.clone(),
            path: golden.path.clone(),
            stamp: golden.stamp.clone(),
            shape: golden.shape(),
            owner: golden.owner.clone(),
            golden: below,
            base,
            file,
            replacement: None,
            merge: None,
        });
        self.goldens[index].stored = disk_usage(&path);
        Ok(self.goldens[index].id.insert(id).clone())
    }

    /// Writes the image of a LUN. The result syncs it.
    fn copy_lun(
        &mut self,
        (index, lun): (usize, &'a CapturedLun),
        start: Start<'_>,
        scope: &Scope,
    ) -> Result<Finish<'a>, BackupError> {
        let (directory, disk) = (self.directory, &lun.disk);
        let golden = lun.golden.map(|golden| self.copy_golden(golden)).transpose()?;
        let golden_path = golden.as_ref().map(|id| directory.golden_path(id));
        let (earlier, mode, reason) = match (start, scope) {
            (Start::From(earlier), Scope::Since(_)) => (Some(earlier), "incremental", None),
            (Start::From(earlier), _) => (Some(earlier), "compared", None),
            (Start::Full(_), Scope::Own) => (None, "clone", None),
            (Start::Full(reason), _) => (None, "full", Some(reason)),
        };
        let parent = earlier.as_ref().map(|it| directory.image_path(it.number, &it.lun.disk.name));
        let parent = parent.as_ref().or(golden_path.as_ref()).map(|path| image::open(path)).transpose()?;
        // What the server leaves out of `Own` is as in the golden image, though earlier backups may have
        // changes there that were reset since.
        let inherited = match (&earlier, &golden_path, scope) {
            (Some(earlier), Some(golden), Scope::Own) => {
                Some((image::open(golden)?, image::layers_above(&earlier.chain, golden)?))
            }
            _ => None,
        };
        let inherit = |copier: &mut Copier<'_>, range| match &inherited {
            Some((golden, layers)) => copier.copy_held(&*golden.disk, layers, range),
            None => Ok(()),
        };
        let path = directory.image_path(self.manifest.number, &disk.name);
        let (new, sum) = PartialImage::saved(&path, disk.shape(), parent.as_ref())?;
        self.reader.read(Source::Lun(index))?;
        let mut read = 0;
        new.fill(parent.as_ref(), self.observer, &mut |copier| {
            let mut done = 0;
            read = receive(&mut self.reader, &mut |extent, data| {
                inherit(copier, done..extent.offset)?;
                done = extent.offset.saturating_add(extent.len);
                Ok(put(copier, extent, data)?)
            })?;
            Ok(inherit(copier, done..disk.size)?)
        })?;
        let (token, base) = (self.captured.token.clone(), earlier.map(|earlier| earlier.number));
        Ok(Box::new(move || {
            let file = sum.finish().map_err(at(&path))?;
            new.keep();
            let saved = SavedLun {
                disk: disk.clone(),
                path: Some(lun.path.clone()),
                format: lun.format,
                token: Some(token),
                golden,
                base,
                file,
                replacement: None,
                merge: None,
                _layer: None,
            };
            let stored = disk_usage(&partial(&path));
            Ok((
                saved,
                Copied { lun: disk.lun.clone(), file: path, mode, reason, size: disk.size, read, stored },
            ))
        }))
    }
}

impl FrozenGolden {
    const fn shape(&self) -> Shape {
        Shape { size: self.size, logical_block: self.logical_block, physical_block: self.physical_block }
    }
}

/// The bytes that a file takes on its file system.
pub fn disk_usage(path: &Path) -> u64 {
    host::disk_usage(path).unwrap_or(0)
}
