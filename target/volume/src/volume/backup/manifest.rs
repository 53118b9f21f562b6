//! The manifest of one backup: a [record] that lists its images with their checksums.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use toml_edit::DocumentMut;

use super::config;
use super::error::{BackupError, at, damaged, named};
use super::model::{SavedConfig, SavedDisk};
use crate::image::Format;
use crate::limits::BACKUP_MANIFEST_LEN_MAX;
use crate::store::StoreError;
use crate::store::record::{self, Fault, Record};

/// The most characters and bytes of an image's name that are used in a backup's file names.
const NAME_LEN_MAX: usize = 100;
const NAME_BYTES_MAX: usize = 200;

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    pub number: u64,
    /// Seconds since 1970.
    pub created: u64,
    pub config: SavedConfig,
    /// The backup has been removed if this is empty.
    pub luns: Vec<SavedLun>,
    /// Images that `prune` has removed from the backup, but that are still the parents of others.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) layers: Vec<SavedLun>,
    /// The golden images of those and of each other, the oldest ancestor first. Backups share their files.
    #[serde(default)]
    pub goldens: Vec<SavedGolden>,
}

impl Record for Manifest {
    const KIND: &'static str = "backup";
    const VERSION: u32 = 2;
}

/// The parent of its file is the LUN's image in backup `base`, or else `golden`. The chain passes through
/// `golden` in either case.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedLun {
    pub disk: SavedDisk,
    /// Its image on the server. Absent in version 1.
    pub(super) path: Option<PathBuf>,
    /// Absent unless the image is a file in a format that Lunkeep creates.
    pub(super) format: Option<Format>,
    /// Names the instant of the backup to the server, which tracks the changes since then.
    pub(super) token: Option<String>,
    /// The `id` of its nearest ancestor that is a golden image.
    pub golden: Option<String>,
    pub base: Option<u64>,
    pub(super) file: Checksum,
    /// The checksum of the file without `base` with which the `prune` of 0.2.0 was replacing `file`.
    pub(super) replacement: Option<Checksum>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) merge: Option<Merge>,
    /// Version 1 names a snapshot on the server.
    #[serde(rename = "layer", default, skip_serializing)]
    pub(super) _layer: Option<IgnoredAny>,
}

/// The fields that it shares with [`SavedLun`] have the same meaning.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedGolden {
    /// `TAG-NAME`, with a random tag. An `id` never names other content.
    pub id: String,
    pub path: PathBuf,
    /// As long as the server reports this stamp, the image is unchanged.
    pub(super) stamp: Option<String>,
    pub shape: Shape,
    /// The designator of the LUN whose image or snapshot it is.
    pub(super) owner: Option<String>,
    pub(super) golden: Option<String>,
    pub(super) base: Option<Base>,
    pub(super) file: Checksum,
    pub(super) replacement: Option<Checksum>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) merge: Option<Merge>,
}

/// Marks an image that `prune` is merging with the layers below it. Their files then match no checksum, and those
/// that have been merged are gone.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Merge {
    /// The number of those layers.
    pub(super) depth: usize,
    /// The [digest](super::checksum::of_content) of the disk, which no step of the merge changes.
    pub(super) digest: String,
}

/// The image of a LUN in an earlier backup.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Base {
    pub(super) number: u64,
    pub(super) naa: String,
}

/// The sizes of a disk and its blocks, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Shape {
    pub size: u64,
    pub(super) logical_block: u32,
    pub(super) physical_block: u32,
}

impl SavedLun {
    /// The name of its image on the server.
    pub(super) fn file_name(&self) -> String {
        let name = self.path.as_deref().and_then(Path::file_name);
        name.map_or_else(|| format!("{}.vhdx", self.disk.name), |name| name.to_string_lossy().into_owned())
    }
}

impl SavedDisk {
    /// The name of its target.
    pub(super) fn target(&self) -> &str {
        self.lun.rsplit_once('/').unwrap_or_default().0
    }

    pub(super) const fn shape(&self) -> Shape {
        Shape { size: self.size, logical_block: self.logical_block, physical_block: self.physical_block }
    }
}

/// An entry of a manifest that has a file.
#[derive(Clone, Copy)]
pub(super) enum Image<'a> {
    Lun(&'a SavedLun),
    Golden(&'a SavedGolden),
}

impl<'a> Image<'a> {
    pub(super) const fn shape(self) -> Shape {
        match self {
            Self::Lun(lun) => lun.disk.shape(),
            Self::Golden(golden) => golden.shape,
        }
    }

    pub(super) const fn golden(self) -> Option<&'a String> {
        match self {
            Self::Lun(SavedLun { golden, .. }) | Self::Golden(SavedGolden { golden, .. }) => golden.as_ref(),
        }
    }

    /// The number of the backup that has its parent, and the designator of that LUN.
    pub(super) fn base(self) -> Option<(u64, &'a str)> {
        match self {
            Self::Lun(lun) => Some((lun.base?, &lun.disk.state.naa)),
            Self::Golden(golden) => golden.base.as_ref().map(|base| (base.number, &*base.naa)),
        }
    }

    pub(super) const fn checksum(self) -> &'a Checksum {
        match self {
            Self::Lun(SavedLun { file, .. }) | Self::Golden(SavedGolden { file, .. }) => file,
        }
    }

    pub(super) const fn merge(self) -> Option<&'a Merge> {
        match self {
            Self::Lun(SavedLun { merge, .. }) | Self::Golden(SavedGolden { merge, .. }) => merge.as_ref(),
        }
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Algorithm {
    /// The [digest](crate::image::tools::digest) of the file's bytes, as in version 1.
    #[default]
    Sha256,
    /// See [`checksum`](super::checksum).
    Chunks,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Checksum {
    pub(super) length: u64,
    #[serde(default)]
    pub(super) algorithm: Algorithm,
    pub(super) digest: String,
    /// The modification time in nanoseconds since 1970. While it is unchanged, `create` does not check the
    /// digest.
    pub(super) modified: u64,
}

impl Manifest {
    pub(super) fn lun(&self, naa: &str) -> Option<&SavedLun> {
        self.luns.iter().find(|lun| lun.disk.state.naa == naa)
    }

    /// The image of the LUN `naa`, even if it is only a layer.
    pub(super) fn image_of(&self, naa: &str) -> Option<&SavedLun> {
        self.luns.iter().chain(&self.layers).find(|lun| lun.disk.state.naa == naa)
    }

    /// Removes from the configuration the LUNs that the backup lacks.
    pub(super) fn restrict_config(&mut self) -> Result<(), BackupError> {
        let mut document: DocumentMut = self.config.text.parse().map_err(named)?;
        config::keep_only(&mut document, &Vec::from_iter(self.luns.iter().map(|lun| &lun.disk)));
        self.config.text = document.to_string();
        Ok(())
    }

    /// Whether it is a backup, and does not only list layers.
    pub const fn is_backup(&self) -> bool {
        !self.luns.is_empty()
    }

    pub(super) fn golden(&self, id: &str) -> Option<&SavedGolden> {
        self.goldens.iter().find(|golden| golden.id == id)
    }

    /// The golden image to which a reset of the restored `lun` returns. Its own snapshots do not count, though
    /// they are the golden images of its clones.
    pub(super) fn origin_of(&self, lun: &SavedLun) -> Option<&SavedGolden> {
        let is_foreign = |golden: &&SavedGolden| golden.owner.as_ref() != Some(&lun.disk.state.naa);
        let golden = |id: &Option<String>| self.golden(id.as_ref()?);
        std::iter::successors(golden(&lun.golden), |own| golden(&own.golden)).find(is_foreign)
    }

    /// The golden images `ids` and those that they are cloned from, the oldest ancestor first.
    pub(super) fn goldens_of<'a>(
        &'a self,
        ids: impl IntoIterator<Item = &'a String>,
    ) -> Vec<&'a SavedGolden> {
        let mut wanted = Vec::from_iter(ids);
        for golden in self.goldens.iter().rev() {
            if wanted.contains(&&golden.id) {
                wanted.extend(&golden.golden);
            }
        }
        self.goldens.iter().filter(|golden| wanted.contains(&&golden.id)).collect()
    }

    /// The golden images that a restore of this backup needs. Its others belong to layers.
    pub fn goldens_of_luns(&self) -> Vec<&SavedGolden> {
        self.goldens_of(self.luns.iter().filter_map(|lun| lun.golden.as_ref()))
    }

    /// Its golden images, LUNs and layers. Each comes after its parent.
    pub(super) fn images(&self) -> impl Iterator<Item = Image<'_>> {
        self.goldens.iter().map(Image::Golden).chain(self.luns.iter().chain(&self.layers).map(Image::Lun))
    }

    pub(super) fn load(path: &Path, number: u64) -> Result<Self, BackupError> {
        let manifest: Self = load(path)?;
        if manifest.number != number {
            return Err(damaged(path, format_args!("it belongs to backup {}", manifest.number)));
        }
        // Parents come earlier, so that every chain ends.
        let mut goldens = Vec::new();
        for image in manifest.images() {
            let name = match image {
                Image::Lun(lun) => &lun.disk.name,
                Image::Golden(golden) => &golden.id,
            };
            if !is_name(name)
                || matches!(image, Image::Golden(_)) && goldens.contains(&name)
                || image.base().is_some_and(|(base, _)| base >= number)
                || image.golden().is_some_and(|golden| !goldens.contains(&golden))
            {
                return Err(damaged(path, format_args!("its entry for {name:?} is not valid")));
            }
            goldens.extend(matches!(image, Image::Golden(_)).then_some(name));
        }
        Ok(manifest)
    }
}

/// Whether `text` is safe in a file name. Dots are excluded, so that the file cannot be mistaken for a
/// snapshot.
fn is_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(is_name_character)
}

/// What the image at `path` is called in the file names of a backup.
pub fn name_for(path: &Path) -> String {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy();
    let safe = stem.chars().take(NAME_LEN_MAX).map(|own| if is_name_character(own) { own } else { '_' });
    let mut name = String::from_iter(safe);
    name.truncate(name.floor_char_boundary(NAME_BYTES_MAX));
    name
}

fn is_name_character(character: char) -> bool {
    if character.is_ascii() {
        character.is_ascii_alphanumeric() || matches!(character, '-' | '_')
    } else {
        !character.is_control() && !character.is_whitespace()
    }
}

/// Loads a record, which may be larger than a state file.
pub(super) fn load<R: Record>(path: &Path) -> Result<R, BackupError> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(BACKUP_MANIFEST_LEN_MAX).read_to_end(&mut bytes));
    read.map_err(at(path))?;
    let has_version =
        |version| bytes.starts_with(format!(r#"{{"kind":"{}","version":{version},"#, R::KIND).as_bytes());
    match record::decode(&bytes) {
        // Check the header line here: the checksum does not cover it, and `decode` accepts any lower version.
        Ok(_) if !(1..=R::VERSION).any(has_version) => Err(damaged(path, "its header line is not valid")),
        Ok(record) => Ok(record),
        Err(Fault::Damaged(reason)) => Err(damaged(path, reason)),
        Err(Fault::Version(found)) => {
            Err(StoreError::NewerVersion { path: path.into(), found, known: R::VERSION }.into())
        }
    }
}
