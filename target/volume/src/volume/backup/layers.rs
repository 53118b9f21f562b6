//! Merges the layers that removed backups have left with the image above them.
//!
//! A golden image that no backup has any more counts as a layer too.
//!
//! The newer data is written into the oldest file, which then takes the image's name and identity. That needs room
//! only for blocks that the oldest file lacks, and the image's children stay valid.
//!
//! | Step | After a crash |
//! |---|---|
//! | 1. The manifest gets a [`Merge`] with the digest of the disk | `verify` checks that digest, and `prune` goes on |
//! | 2. From the bottom up, each file is merged into its parent, which is renamed over it | The same |
//! | 3. The manifest gets the new file's checksum and parent | The layers are listed, but not needed |
//!
//! Layers that cannot be merged now stay as they are. Their backups are complete either way.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lunkeep_common::config::size;

use super::batches::batches;
use super::directory::Directory;
use super::error::{BackupError, at, named};
use super::manifest::{Algorithm, Base, Checksum, Image, Manifest, Merge};
use super::sparse_file::SparseFile;
use super::verify::Checker;
use super::{Observer, checksum, files, image, transfer};
use crate::backend::file::{HostFile, ParentFolders};
use crate::image::copy::{Before, Copier};
use crate::image::merge::{self, MergeError};
use crate::image::{Access, BlockFile, CopyError, Format, tools};
use crate::volume::host::{disk_usage, environment};
use crate::volume::margin;
use crate::volume::parallel::parallel_map;

/// An image, and the layers that only it reads.
struct Stack<'a> {
    image: Image<'a>,
    path: PathBuf,
    /// The nearest first.
    layers: Vec<Layer>,
}

struct Layer {
    path: PathBuf,
    /// Whether a manifest can give the image this layer's parent.
    can_be_lowest: bool,
    /// Its own parent, unless that is a golden image.
    base: Option<Base>,
}

/// The entry that an image gets in the manifests.
struct Entry<'a> {
    image: Image<'a>,
    base: Option<Base>,
    file: Checksum,
    merge: Option<Merge>,
}

/// Merges all layers that can be. `needed` has the files that backups read. Returns a note for each obstacle.
pub(super) fn merge_all(
    directory: &mut Directory,
    needed: &HashSet<PathBuf>,
    checker: &mut Checker<'_>,
    observer: Observer<'_>,
) -> Result<Vec<String>, BackupError> {
    let mergeable = mergeable_layers(directory, needed);
    let mut notes = Vec::new();
    for number in Vec::from_iter(directory.intact().map(|manifest| manifest.number)).into_iter().rev() {
        let manifest = directory.backup(number)?.clone();
        let mut of_luns = Vec::new();
        let mut groups = Vec::new();
        for image in manifest.images().filter(|image| needed.contains(&directory.path_of(&manifest, *image)))
        {
            match (stack_of(directory, &manifest, image, &mergeable), image) {
                (None, _) => {}
                // The others may read a golden image, so it is merged alone.
                (Some(stack), Image::Golden(_)) => groups.push(vec![stack]),
                (Some(stack), Image::Lun(_)) => of_luns.push(stack),
            }
        }
        groups.extend(batches(directory, &manifest, of_luns, |stack| stack.image)?);
        for stacks in groups {
            for stack in &stacks {
                // A new checksum would hide damage.
                checker.image(directory, &manifest, stack.image)?;
            }
            notes.extend(merge_together(directory, number, stacks, observer)?);
        }
    }
    notes.dedup();
    Ok(notes)
}

/// The files of the layers that have one child, and take no part in an unfinished merge.
fn mergeable_layers(directory: &Directory, needed: &HashSet<PathBuf>) -> BTreeSet<PathBuf> {
    let mut children = HashMap::<PathBuf, HashSet<PathBuf>>::new();
    let mut layers = directory.layers();
    for manifest in directory.intact() {
        for image in manifest.images() {
            let path = directory.path_of(manifest, image);
            if image.merge().is_some() {
                layers.remove(&path);
            }
            if needed.contains(&path)
                && let Ok(Some((base, parent))) = directory.parent(manifest, image)
            {
                children.entry(directory.path_of(base, parent)).or_default().insert(path);
            }
        }
    }
    layers.retain(|layer| children.get(layer).is_some_and(|children| children.len() == 1));
    layers
}

/// The layers that can be merged with `image`, or with which a merge has begun.
fn stack_of<'a>(
    directory: &Directory,
    manifest: &Manifest,
    image: Image<'a>,
    mergeable: &BTreeSet<PathBuf>,
) -> Option<Stack<'a>> {
    let path = directory.path_of(manifest, image);
    if mergeable.contains(&path) {
        return None;
    }
    let own_golden = image.golden().map(|id| directory.golden_path(id));
    let mut layers = Vec::new();
    for link in directory.links(manifest, image).skip(1).map_while(Result::ok) {
        let is_free = mergeable.contains(&link.path) && Some(&link.path) != own_golden.as_ref();
        if !(if image.merge().is_some() { link.is_being_merged } else { is_free }) {
            break;
        }
        // The entry of a LUN can name only its own earlier image, or its own golden image.
        let can_be_lowest = match (link.image.base(), image) {
            (Some((_, naa)), Image::Lun(lun)) => naa == lun.disk.state.naa,
            (Some(_), Image::Golden(_)) => true,
            (None, _) => link.image.golden() == image.golden(),
        };
        layers.push(Layer { path: link.path, can_be_lowest, base: base_of(link.image) });
    }
    let mut stack = Stack { image, path, layers };
    stack.end_at_valid_layer();
    (!stack.layers.is_empty()).then_some(stack)
}

fn base_of(image: Image<'_>) -> Option<Base> {
    image.base().map(|(number, naa)| Base { number, naa: naa.into() })
}

/// Merges `stacks`, whose images are in the manifest `number`. They share the waits for syncs.
fn merge_together(
    directory: &mut Directory,
    number: u64,
    stacks: Vec<Stack<'_>>,
    observer: Observer<'_>,
) -> Result<Vec<String>, BackupError> {
    let mut notes = Vec::new();
    let mut ready = Vec::new();
    let mut room = margin::to_borrow(&directory.path);
    for mut stack in stacks {
        if let Some(obstacle) = stack.obstacle() {
            notes.push(format!("some space of removed backups is not freed yet, because {obstacle}"));
            continue;
        }
        notes.extend(stack.fit_into(&mut room)?);
        if !stack.layers.is_empty() {
            ready.push(stack);
        }
    }
    let begun = parallel_map(ready.iter().collect(), |stack| stack.begin(observer));
    record(directory, number, &begun.into_iter().collect::<Result<Vec<_>, _>>()?)?;
    let mut merged = Vec::new();
    let mut result = Ok(notes);
    for outcome in parallel_map(ready, |stack| stack.merge(observer)) {
        match outcome {
            Ok(entry) => merged.push(entry),
            Err(error) => result = Err(error),
        }
    }
    record(directory, number, &merged).and(result)
}

impl<'a> Stack<'a> {
    /// Its files, the image's first. Those that an interrupted run has merged are gone.
    fn files(&self) -> Vec<&Path> {
        let layers = self.layers.iter().map(|layer| &*layer.path).filter(|path| path.exists());
        std::iter::once(&*self.path).chain(layers).collect()
    }

    fn end_at_valid_layer(&mut self) {
        while self.layers.pop_if(|lowest| !lowest.can_be_lowest).is_some() {}
    }

    /// Why its files must not be written now.
    fn obstacle(&self) -> Option<String> {
        for path in self.files() {
            if path.metadata().is_ok_and(|found| found.nlink() > 1) {
                return Some(format!(
                    "{} has other hard links, whose content would change too",
                    path.display()
                ));
            }
            if let Err(error) = HostFile::open(path, Access::ReadWrite) {
                return Some(error.to_string());
            }
        }
        None
    }

    /// Leaves out the lowest layers until the merge fits into `room`, and takes what it needs from that. Returns a
    /// note if any were left out.
    fn fit_into(&mut self, room: &mut u64) -> Result<Option<String>, BackupError> {
        let mut note = None;
        while self.image.merge().is_none()
            && let [uppers @ .., lowest] = &self.files()[..]
            && !uppers.is_empty()
        {
            // Each upper file is deleted before the next is merged.
            let mut needed = 0;
            for upper in uppers {
                let bytes = disk_usage(upper).map_err(at(upper))?;
                let overwritten = if bytes > *room { overlap(upper, lowest)? } else { 0 };
                needed = needed.max(bytes.saturating_sub(overwritten));
            }
            if needed <= *room {
                *room -= needed;
                break;
            }
            note.get_or_insert_with(|| {
                let file = lowest.display();
                let needed = size::display(margin::to_lend(lowest, needed));
                format!("{file} stays for later backups, until {needed} are free for merging it")
            });
            self.layers.pop();
            self.end_at_valid_layer();
        }
        Ok(note)
    }

    fn begin(&self, observer: Observer<'_>) -> Result<Entry<'a>, BackupError> {
        let merge = if let Some(begun) = self.image.merge() {
            begun.clone()
        } else {
            let digest = checksum::of_content(&*image::open(&self.path)?.disk, &self.path, observer)?;
            Merge { depth: self.layers.len(), digest }
        };
        let file = self.image.checksum().clone();
        Ok(Entry { image: self.image, base: base_of(self.image), file, merge: Some(merge) })
    }

    fn merge(mut self, observer: Observer<'_>) -> Result<Entry<'a>, BackupError> {
        for [child, parent] in self.files().array_windows().rev() {
            merge_into(parent, child, self.image.shape().size, observer)?;
            files::rename(parent, child)?;
        }
        let file = checksum::of(&self.path, Algorithm::Chunks, observer)?;
        let base = self.layers.pop().and_then(|lowest| lowest.base);
        Ok(Entry { image: self.image, base, file, merge: None })
    }
}

/// The bytes of data in the file `lower` that the file `upper` replaces.
fn overlap(upper: &Path, lower: &Path) -> Result<u64, BackupError> {
    let mut held = Vec::new();
    let note = |run: tools::Extent| held.extend(run.own.then_some(run.offset..run.offset + run.length));
    tools::map(&*image::open(upper)?.disk, note).map_err(at(upper))?;
    let disk = image::open(lower)?.disk;
    let mut proceed = |_| ControlFlow::Continue(());
    let mut nowhere = transfer::Nowhere;
    let mut counter = Copier::new(&mut nowhere, Before::Zeros, &mut proceed);
    for range in held {
        counter.copy_held(&*disk, std::slice::from_ref(&disk), range).map_err(at(lower))?;
    }
    Ok(counter.changed())
}

/// Gives `parent` the content and the identity of `child`.
fn merge_into(parent: &Path, child: &Path, size: u64, observer: Observer<'_>) -> Result<(), BackupError> {
    let file = HostFile::open(child, Access::ReadWrite).map_err(named)?;
    let key = file.key().map_err(at(child))?;
    let file: Arc<dyn BlockFile> = Arc::new(SparseFile(Arc::new(file)));
    let mut writable = Arc::<ParentFolders>::default().writable(parent).map_err(named)?;
    let merged_file = Arc::new(SparseFile(writable.file));
    writable.file = merged_file.clone();
    let step = format!("Merging {}", child.file_name().unwrap_or_default().display());
    let mut progress = |done| observer(&step, done, size);
    match merge::merge(Format::Vhdx, (&file, key), writable, true, &environment(), &mut progress) {
        Err(MergeError::Copy(CopyError::Stopped)) => Err(BackupError::Interrupted),
        Err(error) => Err(at(parent)(error)),
        Ok(()) => merged_file.trim().map_err(at(parent)),
    }
}

/// Writes `entries` to each manifest that lists their images. Those of LUNs are in the manifest `number`.
fn record(directory: &mut Directory, number: u64, entries: &[Entry<'_>]) -> Result<(), BackupError> {
    let lists = |manifest: &Manifest, entry: &Entry<'_>| match entry.image {
        Image::Lun(_) => manifest.number == number,
        Image::Golden(golden) => manifest.golden(&golden.id).is_some(),
    };
    let listing = directory.intact().filter(|manifest| entries.iter().any(|entry| lists(manifest, entry)));
    for mut manifest in Vec::from_iter(listing.cloned()) {
        for Entry { image, base, file, merge } in entries {
            match image {
                Image::Lun(lun) => {
                    let all = manifest.luns.iter_mut().chain(&mut manifest.layers);
                    for own in all.filter(|own| own.disk.name == lun.disk.name) {
                        own.base = base.as_ref().map(|base| base.number);
                        own.file = file.clone();
                        own.merge.clone_from(merge);
                    }
                }
                Image::Golden(golden) => {
                    for own in manifest.goldens.iter_mut().filter(|own| own.id == golden.id) {
                        own.base.clone_from(base);
                        own.file = file.clone();
                        own.merge.clone_from(merge);
                    }
                }
            }
        }
        directory.update(manifest)?;
    }
    Ok(())
}
