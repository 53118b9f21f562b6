//! Stores the LUNs that a server has captured as a new backup.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use serde::Serialize;

use super::Observer;
use super::directory::{Directory, Link, partial, random_tag, rename};
use super::error::{BackupError, at};
use super::golden::FrozenGolden;
use super::image::{self, NewImage};
use super::manifest::{Base, Image, Manifest, SavedGolden, SavedLun, Shape, name_for};
use super::model::{Captured, CapturedLun, Scope, Source};
use super::reader::Reader;
use super::transfer::{Writer, receive};
use super::verify::check_base;
use crate::limits::MAX_CHAIN_DEPTH;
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

/// Adds a backup of the `captured` LUNs to `directory`. With `full`, it depends on no earlier backup. A failure
/// leaves the directory unchanged.
pub fn create(
    directory: &mut Directory,
    (reader, captured): (Reader, Captured),
    full: bool,
    observer: Observer<'_>,
) -> Result<Created, BackupError> {
    let add = || -> Result<_, BackupError> {
        let (number, created) = (directory.next_number()?, captured.created);
        let manifest = Manifest {
            number,
            created,
            config: captured.config.clone(),
            luns: Vec::new(),
            goldens: Vec::new(),
        };
        let goldens = captured.goldens.iter().map(|_| Progress::default()).collect();
        let run = Run { directory, captured: &captured, reader, full, observer, manifest, goldens };
        let (manifest, luns, goldens) = run.copy_all()?;
        directory.add(manifest)?;
        Ok(Created { number, created, luns, goldens, notes: captured.notes, skipped: captured.skipped })
    };
    add().inspect_err(|_| drop(directory.remove_garbage())).map_err(|error| match lacks_files(&error) {
        true => BackupError::OpenFiles(error.into()),
        false => error,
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
    fn copy_all(mut self) -> Result<(Manifest, Vec<Copied>, Vec<CopiedGolden>), BackupError> {
        let captured = self.captured;
        if !self.full {
            (0..captured.goldens.len()).try_for_each(|index| self.find_golden(index))?;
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
        let (mut luns, mut unsynced) = (Vec::new(), Vec::new());
        for (index, (lun, (start, scope))) in captured.luns.iter().zip(plans).enumerate() {
            unsynced.push(self.copy_lun((index, lun), start, &scope)?);
            if unsynced.len() == UNSYNCED_MAX || index + 1 == captured.luns.len() {
                for finished in parallel_map(std::mem::take(&mut unsynced), |finish| finish()) {
                    let (saved, copied) = finished?;
                    self.manifest.luns.push(saved);
                    luns.push(copied);
                }
            }
        }
        let report = |(golden, Progress { id, read, stored }): (&FrozenGolden, Progress)| {
            let file = self.directory.golden_path(&id?);
            Some(CopiedGolden { image: golden.path.clone(), file, read, stored })
        };
        Ok((self.manifest, luns, captured.goldens.iter().zip(self.goldens).filter_map(report).collect()))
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
        let stored = || {
            let all = directory.intact().flat_map(|backup| backup.goldens.iter().map(move |it| (backup, it)));
            all.filter(|(_, saved)| saved.shape == golden.shape())
        };
        let is_likely = |saved: &SavedGolden| saved.path == golden.path || former.contains(&&saved.id);
        let found =
            stored().find(|(_, it)| is_unchanged(it)).or_else(|| stored().find(|(_, it)| is_likely(it)));
        let Some((backup, saved)) = found else { return Ok(()) };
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
        let mut writer = Writer::new(None, Some(&*saved.disk), &mut progress);
        self.reader.read(Source::Golden(index))?;
        self.goldens[index].read +=
            receive(&mut self.reader, &mut |extent, data| Ok(writer.put(extent, data)?))?;
        Ok(writer.changed == 0)
    }

    /// Stores a golden image, unless that was done already. Returns its name in the manifest.
    fn copy_golden(&mut self, index: usize) -> Result<String, BackupError> {
        let (directory, captured) = (self.directory, self.captured);
        let golden = captured.goldens.get(index).ok_or(super::reader::ReadError::Malformed)?;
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
        let new = NewImage::saved(&path)?;
        new.format(golden.shape(), parent.as_ref())?;
        self.reader.read(Source::Golden(index))?;
        new.fill(parent.as_ref(), self.observer, &mut |writer| {
            let read = receive(&mut self.reader, &mut |extent, data| Ok(writer.put(extent, data)?))?;
            self.goldens[index].read += read;
            Ok(())
        })?;
        self.manifest.goldens.push(SavedGolden {
            id: id.clone(),
            path: golden.path.clone(),
            stamp: golden.stamp.clone(),
            shape: golden.shape(),
            owner: golden.owner.clone(),
            golden: below,
            base,
            file: new.finish()?,
            replacement: None,
        });
        // Its clones record its final name. It is garbage until a manifest lists it.
        rename(&partial(&path), &path)?;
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
        let inherit = |writer: &mut Writer<'_>, range| match &inherited {
            Some((golden, layers)) => writer.copy_held(&*golden.disk, layers, range),
            None => Ok(()),
        };
        let path = directory.image_path(self.manifest.number, &disk.name);
        let new = NewImage::saved(&path)?;
        new.format(disk.shape(), parent.as_ref())?;
        self.reader.read(Source::Lun(index))?;
        let mut read = 0;
        new.fill(parent.as_ref(), self.observer, &mut |writer| {
            let mut done = 0;
            read = receive(&mut self.reader, &mut |extent, data| {
                inherit(writer, done..extent.offset)?;
                done = extent.offset.saturating_add(extent.len);
                Ok(writer.put(extent, data)?)
            })?;
            Ok(inherit(writer, done..disk.size)?)
        })?;
        let (token, base) = (self.captured.token.clone(), earlier.map(|earlier| earlier.number));
        Ok(Box::new(move || {
            let saved = SavedLun {
                disk: disk.clone(),
                path: Some(lun.path.clone()),
                format: lun.format,
                token: Some(token),
                golden,
                base,
                file: new.finish()?,
                replacement: None,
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
