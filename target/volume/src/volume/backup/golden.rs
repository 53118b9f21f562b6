//! The server's description of the golden images that the LUNs of a backup are cloned from.
//!
//! A LUN whose golden image cannot be opened is described as having none, and is backed up by itself.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::backend::file::stamps::Stamps;
use crate::backend::file::{HostFile, ParentFolders};
use crate::image::{Access, Disk, DiskError, DiskFormat, FileKey, Format};
use crate::settings::lun::LunSettings;
use crate::store::record::hex;
use crate::store::snapshots::name_of;
use crate::volume::changed_blocks;
use crate::volume::create::origin;
use crate::volume::images::{self, OpenImage};
use crate::volume::lun::PreparedLun;

/// An image that LUNs of a backup are cloned from.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schemas", derive(schemars::JsonSchema))]
pub struct FrozenGolden {
    /// The image file.
    pub path: PathBuf,
    /// A digest of the inodes, sizes and ctimes of its files, which changes whenever one is written. Absent if
    /// one is a device, or has times in whole seconds.
    pub stamp: Option<String>,
    /// The disk's size in bytes.
    pub size: u64,
    /// The logical block size in bytes.
    pub logical_block: u32,
    /// The physical block size in bytes.
    pub physical_block: u32,
    /// The index of the golden image that this one is cloned from, which comes earlier.
    pub golden: Option<usize>,
    /// The stored NAA designator of the LUN whose image or snapshot this is.
    pub owner: Option<String>,
}

/// The golden images of some LUNs. They stay open and locked against writers while this lives.
pub struct Goldens {
    pub described: Vec<FrozenGolden>,
    /// Their contents, in the same order.
    pub disks: Vec<Arc<dyn Disk>>,
    stamps: Vec<Stamps>,
    keys: Vec<FileKey>,
    /// The index of each LUN's golden image.
    of_luns: Vec<Option<usize>>,
    /// Apart from the server's, so that its open parents stay as they are.
    parents: Arc<ParentFolders>,
}

/// The files that a LUN reads, starting with its own.
struct Chain<'a> {
    lun: &'a PreparedLun,
    files: Vec<(FileKey, PathBuf)>,
    /// The format of all files, if they are differencing disks, which know the sectors that they hold, or of an
    /// [origin](Self::origin).
    format: Option<DiskFormat>,
}

/// The open files of a LUN's image and its parents, also if QEMU does its I/O. Does not block.
pub(super) fn files_of(lun: &PreparedLun, parents: &ParentFolders) -> Vec<Arc<HostFile>> {
    let own = lun.image().file.clone();
    match lun.disk.with_nbd(|qemu| qemu.backing().to_vec()) {
        Some(backing) => own.into_iter().chain(backing).collect(),
        None => lun.files(parents),
    }
}

impl<'a> Chain<'a> {
    fn of(lun: &'a PreparedLun, parents: &ParentFolders) -> Self {
        let format = lun.image().format;
        let files = files_of(lun, parents);
        let is_whole = files.len() == lun.disk.chain_depth();
        let format = Some(format).filter(|it| is_whole && (*it == Format::Vhdx || *it == Format::Vhd));
        let files = files.iter().map_while(|file| Some((file.key().ok()?, file.path().to_owned())));
        Self { lun, files: files.collect(), format }
    }

    /// The golden image of which the last file is a full copy, as a chain by itself.
    fn origin(&self, parents: &ParentFolders) -> Option<Self> {
        let (key, path, format) = origin::of(files_of(self.lun, parents).last()?)?;
        Some(Self { lun: self.lun, files: vec![(key, path)], format: Some(format) })
    }

    /// The number of files that are the LUN's image and its snapshots.
    fn own_len(&self) -> usize {
        let is_snapshot = |(_, path): &&(FileKey, PathBuf)| name_of(&self.lun.path, path).is_some();
        self.files.len().min(1) + self.files.iter().skip(1).take_while(is_snapshot).count()
    }

    /// Opens the file at `depth` with its parents, unless their names now lead to other files.
    fn open(&self, depth: usize, parents: &Arc<ParentFolders>) -> Option<OpenImage> {
        let files = self.files.get(depth..)?;
        files.iter().for_each(|(_, path)| parents.allow_golden(path));
        let block_size = Some(self.lun.disk.geometry().logical_block);
        let settings = LunSettings { format: self.format, block_size, ..LunSettings::of(&files.first()?.1) };
        let image = images::open(&settings.image(), Access::ReadOnly, parents).ok()?;
        let opened = parents.files.chain(&image.file, files.len());
        let is_same = opened.iter().map(|file| file.key().ok()).eq(files.iter().map(|(key, _)| Some(*key)));
        is_same.then_some(image)
    }
}

/// Finds the golden images of `luns`, whose chains must not change meanwhile. Blocks.
pub fn find(luns: &[Arc<PreparedLun>], parents: &Arc<ParentFolders>) -> Goldens {
    let chains: Vec<_> = luns.iter().map(|lun| Chain::of(lun, parents)).collect();
    let origins: Vec<_> = chains.iter().map(|chain| chain.origin(parents)).collect();
    let mut wanted = shared_files(&chains);
    wanted.extend(origins.iter().flatten().map(|origin| origin.files[0].0));
    let mut goldens = Goldens {
        described: Vec::new(),
        disks: Vec::new(),
        stamps: Vec::new(),
        keys: Vec::new(),
        of_luns: Vec::new(),
        parents: parents.separate(),
    };
    let mut indices = HashMap::new();
    for (chain, origin) in chains.into_iter().zip(origins) {
        let geometry = chain.lun.disk.geometry();
        let mut nearest = origin
            .and_then(|it| *indices.entry(it.files[0].0).or_insert_with(|| goldens.add(&it, 0, None)))
            .filter(|index| goldens.described[*index].can_be_under(geometry.size, geometry.logical_block));
        for (depth, (key, _)) in chain.files.iter().enumerate().rev() {
            if !wanted.contains(key) {
                continue;
            }
            let index = *indices.entry(*key).or_insert_with(|| goldens.add(&chain, depth, nearest));
            let Some(golden) = index.and_then(|index| goldens.described.get_mut(index)) else { continue };
            if depth < chain.own_len() {
                golden.owner = Some(chain.lun.naa.to_string());
            }
            if golden.can_be_under(geometry.size, geometry.logical_block) {
                nearest = index;
            }
        }
        goldens.of_luns.push(nearest);
    }
    goldens
}

/// The files to store as golden images: each LUN's nearest ancestor other than its own snapshots, and each
/// file with several children.
fn shared_files(chains: &[Chain<'_>]) -> HashSet<FileKey> {
    let mut wanted: HashSet<_> =
        chains.iter().filter_map(|chain| chain.files.get(chain.own_len())).map(|(key, _)| *key).collect();
    let mut children = HashMap::new();
    for &[(child, ..), (parent, ..)] in chains.iter().flat_map(|chain| chain.files.array_windows()) {
        if *children.entry(parent).or_insert(child) != child {
            wanted.insert(parent);
        }
    }
    wanted
}

impl FrozenGolden {
    /// Whether a VHDX with this geometry can be its child.
    const fn can_be_under(&self, size: u64, logical_block: u32) -> bool {
        self.size <= size && self.logical_block == logical_block
    }
}

impl Goldens {
    fn add(&mut self, chain: &Chain<'_>, depth: usize, below: Option<usize>) -> Option<usize> {
        let OpenImage { disk, file, .. } = chain.open(depth, &self.parents)?;
        let geometry = disk.geometry();
        let key = file.key().ok()?;
        let mut files = self.parents.files.dependencies(key);
        files.push(file.clone());
        let fits = |index: &usize| self.described[*index].can_be_under(geometry.size, geometry.logical_block);
        self.described.push(FrozenGolden {
            path: file.path().into(),
            stamp: stamp(&files),
            size: geometry.size,
            logical_block: geometry.logical_block,
            physical_block: geometry.physical_block,
            golden: below.filter(fits),
            owner: None,
        });
        self.stamps.push(Stamps::of(files));
        self.keys.push(key);
        self.disks.push(disk);
        Some(self.disks.len() - 1)
    }

    /// The index of the golden image of the LUN at index `lun`.
    pub fn of(&self, lun: usize) -> Option<usize> {
        *self.of_luns.get(lun)?
    }

    /// Calls `see` with ranges that cover all differences between `lun` and the golden image at `index`, except
    /// in blocks that are written meanwhile. Returns false if they are unknown. Blocks.
    pub fn own_ranges(
        &self,
        index: usize,
        lun: &PreparedLun,
        parents: &ParentFolders,
        see: &mut dyn FnMut(Range<u64>),
    ) -> bool {
        let chain = Chain::of(lun, parents);
        let Some(above) = chain.files.iter().position(|(key, _)| Some(key) == self.keys.get(index)) else {
            return false;
        };
        let layer = |depth| match depth {
            0 => held(&*lun.disk, see).is_ok(),
            _ => chain.open(depth, &self.parents).is_some_and(|image| held(&*image.disk, see).is_ok()),
        };
        (above == 0 || chain.format.is_some()) && (0..above).all(layer)
    }

    /// Fails if another program may have written the golden image at `index`.
    pub fn check(&self, index: usize) -> io::Result<()> {
        self.stamps.get(index).map_or(Ok(()), Stamps::check)
    }
}

/// Calls `see` with each range that `disk` does not inherit from its parent.
fn held(disk: &dyn Disk, see: &mut dyn FnMut(Range<u64>)) -> Result<(), DiskError> {
    let size = disk.geometry().size;
    let mut at = 0;
    while at < size {
        let (is_held, len) = disk.holds(at, size - at)?;
        if is_held {
            see(at..at + len);
        }
        at += len;
    }
    Ok(())
}

fn stamp(files: &[Arc<HostFile>]) -> Option<String> {
    let describe = |file: &Arc<HostFile>| serde_json::to_string(&changed_blocks::stamp(file)?).ok();
    let stamps: BTreeSet<_> = files.iter().map(describe).collect::<Option<_>>()?;
    Some(hex(&Sha256::digest(String::from_iter(stamps))))
}
