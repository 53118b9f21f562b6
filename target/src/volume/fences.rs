//! Checks that a served LUN bypasses no fence when it opens an image for writing.

use super::error::VolumeError;
use super::lun::PreparedLun;
use crate::server::ServerHandle;
use crate::settings::spec::LunSpec;
use crate::store::{LunFolder, LunIdentity, StateLocation};

/// Where to look for the registrations that an image got when it was served as a separate LUN.
#[derive(Clone)]
pub(crate) struct Fences {
    pub(crate) state: StateLocation,
    pub(crate) server: ServerHandle,
}

impl Fences {
    /// Refuses a writable `spec` if its image has registrations that `lun` would not enforce. The result is
    /// final only once the image is [locked](super::images::lock). Blocks.
    pub(crate) fn check(&self, lun: &PreparedLun, spec: &LunSpec) -> Result<(), VolumeError> {
        if spec.read_only {
            return Ok(());
        }
        lun.refuse_fenced(&spec.path, &self.state)?;
        let kept = lun.state_of(&spec.path, &self.state)?;
        let Some((folder, LunIdentity { naa, .. })) = kept else { return Ok(()) };
        // New fences are recorded in the LUN's own file, or in the index for a device.
        let is_recorded = lun.is_own_image(spec) || spec.path.metadata().is_ok_and(|it| !it.is_file());
        let is_enforced = is_recorded && naa == lun.naa && lun.folder.includes(&folder)?;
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
