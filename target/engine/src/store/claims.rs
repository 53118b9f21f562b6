//! The persistent state that cluster nodes need to claim a LUN: a metadata area for the claim record, and a
//! content identifier that changes when the LUN's content is replaced.

use std::fmt::Debug;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};

use super::error::StoreError;
use super::files::Files as _;
use super::files::followed::FollowedFiles;
use super::identity::Naa;
use super::metadata_area::MetadataArea;
use super::record::{self, Record};
use crate::image::Disk;

pub(super) const AREA: &str = "metadata.bin";
pub(super) const CONTENT: &str = "content.json";

/// Stores a logical unit's metadata area and content identifier, which whole-disk claims rely on.
pub trait ClaimStore: Debug + Send + Sync {
    /// Opens the metadata area: 1 MiB, initially zero. Writes must be atomic, even across a crash. The server
    /// accesses it only with reads and with COMPARE AND WRITE with FUA. For a
    /// [`Backend`](crate::backend::Backend), use [`into_disk`](crate::backend::into_disk).
    fn open_area(&self) -> Arc<dyn Disk>;

    /// Returns the content identifier, or zero if none was stored. Blocks.
    ///
    /// # Errors
    /// Fails if the stored identifier is unreadable or damaged.
    fn content_id(&self) -> Result<u64, StoreError>;

    /// Replaces the content identifier durably. Blocks.
    ///
    /// # Errors
    /// Fails if it cannot be written. Either the old or the new value is then stored.
    fn set_content_id(&self, id: u64) -> Result<(), StoreError>;
}

/// Generates and stores a new content identifier. It is random, so that it cannot recur after the state is
/// restored from a backup.
pub(crate) fn renew_content_id(store: Option<&dyn ClaimStore>) -> Result<u64, StoreError> {
    let id = getrandom::u64().map_err(|error| StoreError::Host {
        action: "draw an identifier for",
        path: CONTENT.into(),
        source: std::io::Error::other(error.to_string()),
    })?;
    store.map_or(Ok(()), |store| store.set_content_id(id)).map(|()| id)
}

/// Claim state in memory only.
#[derive(Debug, Default)]
pub(super) struct MemoryClaims {
    area: Arc<MetadataArea>,
    content_id: AtomicU64,
}

impl ClaimStore for MemoryClaims {
    fn open_area(&self) -> Arc<dyn Disk> {
        self.area.clone()
    }

    fn content_id(&self) -> Result<u64, StoreError> {
        Ok(self.content_id.load(Ordering::Relaxed))
    }

    fn set_content_id(&self, id: u64) -> Result<(), StoreError> {
        self.content_id.store(id, Ordering::Relaxed);
        Ok(())
    }
}

/// A `ClaimStore` backed by files in a LUN's state directory.
#[derive(Debug)]
pub(super) struct FileClaims {
    files: FollowedFiles,
    folder: PathBuf,
    naa: Naa,
}

impl FileClaims {
    pub(super) fn new(files: FollowedFiles, folder: &Path, naa: Naa) -> Self {
        Self { files, folder: folder.into(), naa }
    }

    fn content(&self) -> Result<Option<Content>, StoreError> {
        record::load(&self.files, &self.folder.join(CONTENT))
    }

    fn save(&self, content: &Content) -> Result<(), StoreError> {
        record::save(&self.files, &self.folder.join(CONTENT), content)
    }

    /// Generates a new content identifier before `image` is served. Keeps the old identifier if it was stored
    /// for this same file and no other process has `changed` the image.
    pub(super) fn start(&self, image: ImageId, changed: bool) {
        match self.content() {
            Ok(Some(content)) if content.image == Some(image) && !changed => return,
            Ok(_) | Err(StoreError::Damaged { .. }) => {}
            // Ignore other errors here, because they are reported when the LUN is loaded.
            Err(_) => return,
        }
        if let Err(error) =
            renew_content_id(None).and_then(|id| self.save(&Content { id, image: Some(image) }))
        {
            tracing::warn!(%error, "cannot store the content identifier");
            // Fall back to removing the identifier's file. Removal works on a full file system, and still
            // changes the identifier (to zero).
            drop(self.files.remove(&self.folder.join(CONTENT)));
        }
    }

    /// Makes the next [`Self::start`] generate a new content identifier. This needs no free space.
    pub(super) fn end(&self) -> Result<(), StoreError> {
        let path = self.folder.join(CONTENT);
        self.files.remove(&path).map_err(StoreError::host("remove", &path))?;
        record::sync_folder_of(&self.files, &path)
    }

    /// Records that the current content identifier belongs to the file `image`. If `image` is `None` or
    /// saving fails, the LUN gets a new identifier when it is next opened.
    pub(super) fn bind(&self, image: Option<ImageId>) {
        let bound = self.content().and_then(|content| match content {
            Some(content) if content.image != image => self.save(&Content { image, ..content }),
            _ => Ok(()),
        });
        if let Err(error) = bound {
            tracing::warn!(%error, "the next start will end the claims on this LUN");
        }
    }
}

impl ClaimStore for FileClaims {
    fn open_area(&self) -> Arc<dyn Disk> {
        Arc::new(MetadataArea::in_file(self.files.clone(), self.folder.join(AREA), self.naa))
    }

    fn content_id(&self) -> Result<u64, StoreError> {
        Ok(self.content()?.map_or(0, |content| content.id))
    }

    fn set_content_id(&self, id: u64) -> Result<(), StoreError> {
        self.save(&Content { id, image: self.content().ok().flatten().and_then(|content| content.image) })
    }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Content {
    id: u64,
    /// The image file that the identifier belongs to.
    image: Option<ImageId>,
}

/// Distinguishes an image file from a later one with the same name. All device nodes get the default value,
/// because they are recreated at each boot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImageId {
    pub inode: u64,
    /// Creation time in nanoseconds since 1970, if the file system records it. Needed because inode numbers
    /// are reused.
    pub born: Option<u64>,
}

impl ImageId {
    pub fn of(file: &Metadata) -> Self {
        if !file.is_file() {
            return Self::default();
        }
        let born = file.created().ok().and_then(|born| born.duration_since(UNIX_EPOCH).ok());
        Self { inode: file.ino(), born: born.and_then(|born| born.as_nanos().try_into().ok()) }
    }
}

impl Record for Content {
    const KIND: &'static str = "lun content";
    const VERSION: u32 = 1;
}
