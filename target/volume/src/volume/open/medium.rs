//! Opens another image as the medium of a removable LUN. The LUN keeps its own identity and state.

use std::sync::Arc;
use std::time::Duration;

use twox_hash::XxHash64;

use super::recovery::recover;
use super::server_config::device_config;
use super::{Context, admit_medium, interrupted, sector_size};
use crate::backend::file::{HostFile, ParentFolders};
use crate::device::Properties;
use crate::image::{Access, BlockFile as _, Disk};
use crate::server::config::UnitConfig;
use crate::settings::lun::LunSettings;
use crate::settings::spec::LunSpec;
use crate::store::{LunFolder, StateLocation};
use crate::volume::error::{VolumeError, at};
use crate::volume::images::{self, OpenImage};
use crate::volume::lun::{LunImage, PreparedLun};
use crate::volume::rules::dependents::{Dependents, record_chain};

/// How long an insertion waits for I/O to drain.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Locks the image in `spec`, applies the rules to it, and completes its options.
fn lock(
    lun: &PreparedLun,
    spec: LunSpec,
    context: &Context,
    dependents: &mut Dependents,
) -> Result<(LunSpec, Arc<HostFile>), VolumeError> {
    let file = images::lock(&spec, |_| admit_medium(lun, &spec, context))?;
    // The medium's own state gives only its format and sector size.
    let stored = LunFolder::inspect(&context.state, &spec.path, Access::ReadOnly)?;
    let spec = if stored.is_some() { sector_size::resolve(&spec, stored.as_ref()) } else { spec };
    let spec = images::as_before(&spec, stored.and_then(|state| state.image).as_ref(), &file)?;
    images::admit(&spec, &file, dependents, false)?;
    Ok((spec, file))
}

/// A dry run of [`open`].
pub(in crate::volume) fn check(
    lun: &PreparedLun,
    parents: &Arc<ParentFolders>,
    spec: LunSpec,
    context: &Context,
) -> Result<(), VolumeError> {
    let (spec, file) = lock(lun, spec, context, &mut Dependents::default())?;
    images::check_file(&spec, file, None, parents)?;
    Ok(())
}

/// Opens the image in `spec`. Returns it with its complete options.
pub(in crate::volume) fn open(
    lun: &PreparedLun,
    parents: &Arc<ParentFolders>,
    spec: LunSpec,
    context: &Context,
) -> Result<(LunSpec, OpenImage), VolumeError> {
    interrupted::recover(&spec.path, &context.state)?;
    recover(&spec.path, parents)?;
    let mut dependents = Dependents::default();
    let (spec, file) = lock(lun, spec, context, &mut dependents)?;
    let open = images::open_file(&spec, file, images::access_of(&spec), parents)?;
    images::verify(&open, parents)?;
    if let Some(warning) = dependents.forget_gone() {
        tracing::warn!("{warning}");
    }
    record_chain(&open.file, open.disk.chain_depth(), open.format, parents);
    Ok((LunSpec { format: Some(open.format), ..spec }, open))
}

/// Replaces the current image with `open`.
///
/// # Errors
/// Fails if I/O does not drain; the old image then stays.
pub(in crate::volume) fn insert(
    lun: &PreparedLun,
    spec: LunSpec,
    open: OpenImage,
) -> Result<(), VolumeError> {
    let OpenImage { format, file, disk } = open;
    let medium_id = if lun.is_own_image(&spec) { 0 } else { medium_id(&file) };
    let work = |old: Option<Arc<dyn Disk>>| {
        if let Some(Err(error)) = old.map(|old| old.close()) {
            tracing::error!(%error, "cannot close the image that was ejected");
        }
        (Some(disk), Ok::<_, VolumeError>(()))
    };
    lun.disk.replace(DRAIN_TIMEOUT, work)?;
    lun.disk.set_medium_id(medium_id);
    lun.set_image(LunImage { spec, format, file: Some(file) });
    lun.keep_image();
    Ok(())
}

/// Identifies a file wherever it is moved, and a block device by its path.
fn medium_id(file: &HostFile) -> u64 {
    match file.id().filter(|_| !file.is_device()) {
        Some(id) => XxHash64::oneshot(id.inode, &id.born.unwrap_or(0).to_le_bytes()),
        None => XxHash64::oneshot(0, file.path().as_os_str().as_encoded_bytes()),
    }
}

/// Loads the medium that `settings` name into a LUN that is not served yet.
///
/// A medium is often deleted once it has been used. The drive then starts empty, since its own image would be
/// another disk to the initiators.
pub(super) fn load_saved(
    lun: &mut PreparedLun,
    settings: &LunSettings,
    state: &StateLocation,
    parents: &Arc<ParentFolders>,
) {
    let Some(spec) = settings.loaded_medium() else { return };
    let context = Context { state: state.clone(), server: None };
    if let Err(error) = load(lun, spec, &context, parents) {
        tracing::warn!(image = %lun.path.display(), %error, "cannot load its medium, so the drive is empty");
        lun.set_properties(Properties { starts_empty: true, ..lun.properties() });
    }
}

fn load(
    lun: &mut PreparedLun,
    spec: LunSpec,
    context: &Context,
    parents: &Arc<ParentFolders>,
) -> Result<(), VolumeError> {
    let path = spec.path.canonicalize().map_err(at(&spec.path))?;
    if path == *lun.path {
        return Ok(());
    }
    // A LUN without authoritative state does not persist its reservations.
    let read_only = spec.read_only || !lun.folder.is_authoritative();
    let (spec, open) = open(lun, parents, LunSpec { path, read_only, ..spec }, context)?;
    insert(lun, spec, open)?;
    let Properties { serial, removable, .. } = lun.properties();
    lun.unit = Arc::new(UnitConfig {
        device: device_config(lun.disk.geometry(), (lun.naa, &serial), removable),
        disk: lun.unit.disk.clone(),
        reservations: lun.unit.reservations.clone(),
        parameters: lun.unit.parameters.clone(),
    });
    Ok(())
}
