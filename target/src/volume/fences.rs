//! Checks that a served LUN bypasses no fence when it opens an image for writing.

use std::path::Path;

use super::error::VolumeError;
use super::lun::PreparedLun;
use crate::server::ServerHandle;
use crate::settings::paths::real_name;
use crate::settings::spec::LunSpec;
use crate::store::{LunFolder, LunIdentity, StateLocation, StoreError};

/// Where to look for the registrations that an image got when it was served as a separate LUN.
pub(crate) struct Fences {
    pub(crate) state: StateLocation,
    pub(crate) server: ServerHandle,
}

impl Fences {
    /// Refuses a writable `spec` if its image has registrations that `lun` would not enforce. Another server
    /// can add registrations until the image is locked. Blocks.
    pub(crate) fn check(&self, lun: &PreparedLun, spec: &LunSpec) -> Result<(), VolumeError> {
        if spec.read_only {
            return Ok(());
        }
        lun.refuse_fenced(&spec.path, &self.state)?;
        let kept = lun.state_of(&spec.path, &self.state)?;
        let Some((folder, LunIdentity { naa, .. })) = kept else { return Ok(()) };
        // New fences are recorded in the LUN's own file, or in the index for a device.
        let is_recorded = lun.is_own_image(spec) || spec.path.metadata().is_ok_and(|it| !it.is_file());
        let is_enforced = is_recorded && naa == lun.naa && includes(lun, &folder)?;
        if is_enforced
            || LunFolder::registered_in(&folder).is_none() && !self.server.has_registrations(&naa.to_bytes())
        {
            return Ok(());
        }
        let path = spec.path.clone();
        Err(if path == lun.path {
            VolumeError::OtherState(path, folder)
        } else {
            VolumeError::Registered(path)
        })
    }
}

/// Whether `folder` is the state of `lun`, or a copy of it without later changes.
fn includes(lun: &PreparedLun, folder: &Path) -> Result<bool, StoreError> {
    let own = lun.folder.current_path();
    if real_name(folder) == own {
        return Ok(true);
    }
    let copy = LunFolder::summary_in(folder, lun.naa)?;
    Ok(!copy.is_lost && LunFolder::has_revision(&own, lun.naa, copy.revision)? == Some(true))
}
