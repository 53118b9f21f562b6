//! A disk whose state is wanted.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::location::{StateLocation, beside, names_of};
use super::{IDENTITY, READER, make_folder};
use crate::image::Access;
use crate::store::claims::ImageId;
use crate::store::error::StoreError;
use crate::store::files::Files;
use crate::store::identity::{LunIdentity, Naa};
use crate::store::record;

/// The locations of an image and its state.
pub(super) struct StatePaths<'a> {
    pub(super) location: &'a StateLocation,
    pub(super) access: Access,
    /// The first of `names`.
    pub(super) image: PathBuf,
    /// See [`names_of`].
    pub(super) names: Vec<PathBuf>,
    pub(super) metadata: Metadata,
    /// Where the state belongs. Only a read-only file can do without such a place.
    pub(super) home: Option<PathBuf>,
}

/// An identity, and the directory in which it was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Found {
    pub(super) folder: PathBuf,
    pub(super) identity: LunIdentity,
    /// Whether it was created for a read-only LUN.
    pub(super) is_reader: bool,
}

impl Found {
    pub(super) fn read(files: &impl Files, folder: &Path) -> Result<Option<Self>, StoreError> {
        let Some(identity) = record::load(files, &folder.join(IDENTITY))? else { return Ok(None) };
        let marker = folder.join(READER);
        let is_reader = files.read(&marker).map_err(StoreError::host("read", &marker))?.is_some();
        Ok(Some(Self { folder: folder.into(), identity, is_reader }))
    }

    /// The disk for which the state was last used.
    pub(super) fn image(&self) -> &Path {
        Path::new(&self.identity.image)
    }
}

impl<'a> StatePaths<'a> {
    pub(super) fn find(
        location: &'a StateLocation,
        image: &Path,
        access: Access,
    ) -> Result<Self, StoreError> {
        let metadata = image.metadata().map_err(StoreError::host("look at", image))?;
        let names = names_of(image).map_err(StoreError::host("find", image))?;
        let image = names[0].clone();
        if image.to_str().is_none() {
            return Err(StoreError::NotUtf8 { path: image });
        }
        let home = location.home_of(&image).map(std::path::absolute);
        let home = home.transpose().map_err(StoreError::host("find the state of", &image))?;
        let place = Self { location, access, image, names, metadata, home };
        if access == Access::ReadWrite || !place.metadata.is_file() {
            place.home()?;
        }
        Ok(place)
    }

    /// Like [`Self::find`], but first creates the server's state directory if the disk needs it. The names in
    /// it depend on its canonical path.
    pub(super) fn prepare(
        files: &impl Files,
        location: &'a StateLocation,
        image: &Path,
        access: Access,
    ) -> Result<Self, StoreError> {
        let place = Self::find(location, image, access)?;
        match location {
            StateLocation::Folder(folder) if !folder.exists() && place.home != Some(beside(&place.image)) => {
                make_folder(files, folder)?;
                Self::find(location, image, access)
            }
            _ => Ok(place),
        }
    }

    pub(super) fn home(&self) -> Result<&Path, StoreError> {
        let missing =
            || StoreError::NeedsStateFolder { image: self.image.clone(), is_file: self.metadata.is_file() };
        self.home.as_deref().ok_or_else(missing)
    }

    /// The directories at the disk's names, in order of precedence.
    pub(super) fn starts(&self) -> Vec<PathBuf> {
        let others = self.location.starts(&self.names).into_iter();
        let others = others.filter(|start| self.home.as_ref().is_none_or(|home| !is_same(start, home)));
        self.home.iter().cloned().chain(others).collect()
    }

    /// Whether `path` leads to another file or device than this image.
    pub(super) fn is_other_disk(&self, path: &Path) -> bool {
        path != self.image && path.metadata().is_ok_and(|it| key(&it) != key(&self.metadata))
    }

    /// Whether `identity` was recorded for this same inode or device.
    pub(super) fn is_file_of(&self, identity: &LunIdentity) -> bool {
        if !self.metadata.is_file() {
            return is_same(identity.image.as_ref(), &self.image);
        }
        let ImageId { inode, born } = ImageId::of(&self.metadata);
        identity.inode == inode && identity.born.zip(born).is_none_or(|(then, now)| then == now)
    }

    /// `identity`, updated to refer to this image.
    pub(super) fn bind(&self, identity: LunIdentity) -> LunIdentity {
        let ImageId { inode, born } = ImageId::of(&self.metadata);
        LunIdentity { image: self.image.to_string_lossy().into(), inode, born, ..identity }
    }

    pub(super) fn new_identity(&self, seed: [u8; 8]) -> LunIdentity {
        self.bind(LunIdentity::new(Naa::generate(seed), &self.image))
    }
}

fn key(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}

/// Whether two paths refer to the same file or directory.
pub fn is_same(one: &Path, other: &Path) -> bool {
    let key = |path: &Path| path.metadata().ok().map(|it| key(&it));
    one == other || key(one).is_some_and(|found| key(other) == Some(found))
}
