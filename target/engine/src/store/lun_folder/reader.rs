//! The state of a read-only LUN.
//!
//! The first server that can write to the image's state directory uses it. Any other gets *private state*, which
//! never counts for the image. It has the image's identity, or else one that is derived from the file, so that
//! it stays the same even if the private state is lost.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use sha2::{Digest as _, Sha256};

use super::location::StateLocation;
use super::make_folder;
use super::moves::Locked;
use super::place::{Found, StatePaths};
use crate::store::error::StoreError;
use crate::store::files::Files;
use crate::store::record::hex;
use crate::store::runtime;

/// Maximum number of one user's servers that read the same image without a state directory.
const READERS_MAX: usize = 256;

/// How often to look for the identity that another server is just creating, [`WAIT_PAUSE`] apart.
const WAITS_MAX: usize = 100;
const WAIT_PAUSE: Duration = Duration::from_millis(20);

impl StatePaths<'_> {
    /// `further` names the LUN, if its server has another with this image. It then gets an identity of its own.
    pub(super) fn settle_reader(
        &self,
        files: &impl Files,
        further: Option<&str>,
        random: [u8; 8],
    ) -> Result<Locked, StoreError> {
        let error = match self.settle(files, random) {
            Err(error) if error.is_unavailable() => error,
            settled => return settled,
        };
        tracing::debug!("{error}. The read-only LUN gets private state");
        let mut source = None;
        for _ in (0..WAITS_MAX).filter(|_| further.is_none()) {
            source = self.look(files)?;
            if source.is_some() || !matches!(error, StoreError::InUse { .. }) {
                break;
            }
            std::thread::sleep(WAIT_PAUSE);
        }
        let tag = further.map_or_else(String::new, |lun| format!("{}-", hex(&Sha256::digest(lun)[..8])));
        let file = format!("{tag}{} {} {}", self.metadata.len(), self.metadata.mtime(), self.image.display());
        let digest = Sha256::digest(file);
        let seed = std::array::from_fn(|at| digest[at]);

        if let StateLocation::Folder(folder) = self.location {
            // The names in it depend on its canonical path.
            drop(make_folder(files, folder));
        }
        let usual = self.location.folder_of(&self.image);
        let name = format!("reader-{tag}{}", usual.file_name().unwrap_or_default().display());
        let is_durable = further.is_some() || *self.location != StateLocation::BesideImage;
        let durable = is_durable.then(|| usual.with_file_name(name));
        let temporary = runtime::socket_directories().filter_map(|it| runtime::create_private(it).ok());
        let temporary = temporary
            .flat_map(|it| (0..READERS_MAX).map(move |n| it.join(format!("readers/{}-{n}", hex(&seed)))));
        for folder in durable.into_iter().chain(temporary) {
            match self.open_private(files, &folder, source.as_ref(), seed) {
                Err(error) if error.is_unavailable() => {}
                opened => return opened,
            }
        }
        Err(error)
    }

    fn open_private(
        &self,
        files: &impl Files,
        folder: &Path,
        source: Option<&Found>,
        seed: [u8; 8],
    ) -> Result<Locked, StoreError> {
        let naa = Found::read(files, folder)?.map(|it| it.identity.naa);
        match source.filter(|it| Some(it.identity.naa) != naa) {
            Some(source) => self.copy_into(files, source, folder, true),
            None => self.open(files, folder, seed),
        }
    }
}
