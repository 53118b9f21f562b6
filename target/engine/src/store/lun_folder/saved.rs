//! Saves a LUN's state for a backup, and rebuilds the state directory for a restore.
//!
//! Reservations are not saved, because they may admit a node that was fenced after the backup.

use std::io::{self, IoSlice};
use std::path::Path;

use data_encoding::BASE64;
use lunkeep_common::claim_format::Layout;
use serde::{Deserialize, Serialize};

use super::{IDENTITY, LunFolder, PARAMETERS, RESTORED, StateLocation, make_folder};
use crate::device::reservation::Record;
use crate::store::claims::renew_content_id;
use crate::store::claims::{AREA, ClaimStore, FileClaims, ImageId};
use crate::store::error::StoreError;
use crate::store::files::followed::FollowedFiles;
use crate::store::files::{Files as _, HostFiles};
use crate::store::identity::{LunIdentity, Naa};
use crate::store::identity_lock::Key;
use crate::store::parameters::{self, ParameterStore};
use crate::store::record;
use crate::store::reservations::{self, Kept, MARKER};

/// The state of a LUN, without its reservations.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schemas", derive(schemars::JsonSchema))]
pub struct SavedState {
    /// The stored NAA designator.
    pub naa: String,
    /// The stored serial number.
    pub serial: String,
    /// The record of its saved mode pages and identifying information.
    pub parameters: Option<String>,
    /// Its metadata area without trailing zeros, in Base64.
    pub(crate) claims: String,
}

/// The LUN state that a restore writes to the new state directory.
pub struct RestoredState<'a> {
    pub naa: Naa,
    pub serial: String,
    /// Whether no other LUN has had this identity.
    pub is_new: bool,
    pub parameters: Option<&'a str>,
    /// The whole metadata area.
    pub area: Vec<u8>,
    /// Whether the LUN reports PERSISTENT RESERVATION INFORMATION LOST, instead of having no registrations.
    pub is_lost: bool,
}

fn empty_area() -> Vec<u8> {
    vec![0; usize::try_from(Layout::RESERVED_LEN).unwrap_or_default()]
}

impl SavedState {
    /// The whole metadata area; `None` if it is malformed.
    pub fn area(&self) -> Option<Vec<u8>> {
        let (mut area, used) = (empty_area(), BASE64.decode(self.claims.as_bytes()).ok()?);
        area.get_mut(..used.len())?.copy_from_slice(&used);
        Some(area)
    }
}

impl LunFolder {
    /// Reads the state of a LUN that is being served. `shared` has its claims and parameters, if the directory
    /// does not.
    #[doc(hidden)]
    pub fn save(
        &self,
        shared: Option<(&dyn ClaimStore, &dyn ParameterStore)>,
    ) -> Result<SavedState, StoreError> {
        let LunIdentity { naa, serial, .. } = self.identity.clone();
        let mut area = empty_area();
        let claims = FileClaims::new(self.files.clone(), &self.path, naa);
        let claims = shared.map_or::<&dyn ClaimStore, _>(&claims, |(claims, _)| claims);
        let mut read = || claims.open_area().read_at(&mut area, 0).map_err(io::Error::other);
        // Retry once, because a read that races with a write may find both copies of the metadata area torn.
        read().or_else(|_| read()).map_err(StoreError::host("read", &self.path.join(AREA)))?;
        area.truncate(area.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
        let path = self.path.join(PARAMETERS);
        let parameters = match shared {
            Some((_, store)) => store.load()?.as_ref().map(parameters::encode).transpose(),
            None => self.files.read(&path),
        };
        let parameters = parameters.map_err(StoreError::host("read", &path))?;
        let parameters = parameters.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        Ok(SavedState { naa: naa.to_string(), serial, parameters, claims: BASE64.encode(&area) })
    }

    /// Whether the LUN `naa` is being served, either by one of this user's processes on this host, or by any
    /// server that uses the state directory `folder`.
    #[doc(hidden)]
    pub fn is_serving(folder: &Path, naa: Naa) -> bool {
        let identity = record::load::<LunIdentity>(&HostFiles, &folder.join(IDENTITY));
        let is_there = identity.is_ok_and(|found| found.is_some_and(|found| found.naa == naa));
        (is_there && Self::is_in_use(folder)) || Key::Lun(naa).is_held_elsewhere()
    }

    /// Creates the state directory for a restored image. `id` identifies the file, and `image` is the
    /// canonical path that it is about to get. No content identifier is written, so the LUN gets a new one
    /// when first served, which invalidates cluster nodes' claims.
    #[doc(hidden)]
    pub fn restore(image: &Path, id: ImageId, state: RestoredState<'_>) -> Result<(), StoreError> {
        let RestoredState { naa, serial, is_new, parameters, area, is_lost } = state;
        let folder = StateLocation::BesideImage.folder_of(image);
        make_folder(&HostFiles, &folder)?;
        let write = |name, text: &str| {
            let path = folder.join(name);
            let written = HostFiles.write(&path, text.as_bytes()).and_then(|()| HostFiles.sync_file(&path));
            written.map_err(StoreError::host("write", &path))
        };
        let record = if is_lost { Record::lost() } else { Record::default() };
        let kept = Kept::new(naa, 1, &record);
        record::save(&HostFiles, &reservations::file_in(&folder), &kept)?;
        write(MARKER, "")?;
        if !is_new {
            write(RESTORED, &format!("{}\n", renew_content_id(None)?))?;
        }
        parameters.map_or(Ok(()), |text| write(PARAMETERS, text))?;
        if area != empty_area() {
            let disk = FileClaims::new(FollowedFiles::FIXED, &folder, naa).open_area();
            let written = disk.write_at(&[IoSlice::new(&area)], 0).map_err(io::Error::other);
            written.map_err(StoreError::host("write", &folder.join(AREA)))?;
        }
        let image = image.to_str().ok_or_else(|| StoreError::NotUtf8 { path: image.into() })?.into();
        let identity = LunIdentity { naa, serial, image, inode: id.inode, born: id.born, starts: [0; 2] };
        record::save(&HostFiles, &folder.join(IDENTITY), &identity)
    }
}
