//! Recognises a served RBD image under the name that `rbd rename` has given it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::manager::inventory::Inventory;
use crate::manager::refusal::ApiError;
use crate::refusal::Code;
use crate::settings::ceph::snapshot_of;
use crate::settings::lun::LunSettings;
use crate::settings::model::{LunSource, ServeSpec};
use crate::settings::paths::is_rbd;
use crate::settings::spec::LunAddress;
use crate::tasks;
use crate::volume::lun::PreparedLun;

/// Whether `path` names the image that `lun` serves.
async fn is_named(lun: Arc<PreparedLun>, path: &Path) -> Result<bool, ApiError> {
    let Some(name) = path.to_str().and_then(|path| path.parse().ok()) else { return Ok(false) };
    let asking = tasks::spawn_blocking(move || lun.gateway().map_or(Ok(false), |lun| lun.is_named(name)));
    asking.await?.map_err(ApiError::storage)
}

/// Updates the paths of renamed RBD images in `old` to match `new`, so that a reload does not replace
/// their LUNs.
pub(crate) async fn follow(
    inventory: &Inventory,
    old: &mut ServeSpec,
    new: &ServeSpec,
) -> Result<Vec<(LunAddress, PathBuf)>, ApiError> {
    let mut renamed = Vec::new();
    for (address, lun) in inventory.luns() {
        let (Some(before), Some(after)) = (old.image(&address), new.image(&address)) else { continue };
        if before.path != after.path && is_rbd(&after.path) && is_named(lun, &after.path).await? {
            renamed.push((address, after.path.clone()));
        }
    }
    restate(old, &renamed);
    Ok(renamed)
}

/// Gives the `renamed` images of `spec` their new names.
pub(crate) fn restate(spec: &mut ServeSpec, renamed: &[(LunAddress, PathBuf)]) {
    for (address, path) in renamed {
        if let Some(image) = spec.image(address) {
            spec.put_lun(
                address,
                Some(LunSource::Image(LunSettings { path: path.clone(), ..image.clone() })),
            );
        }
    }
}

pub(crate) async fn show(inventory: &Inventory, renamed: Vec<(LunAddress, PathBuf)>) {
    for (address, path) in renamed {
        if let Ok(named) = inventory.at(&address) {
            let name = path.to_str().and_then(|path| path.parse().ok());
            named.lun.image().spec.path = path;
            let record = move || named.lun.gateway().zip(name).map(|(lun, name)| lun.record_name(name));
            // Ignore a failure to record the new name in Ceph. At worst, the old image name cannot be
            // reused for this LUN number.
            drop(tasks::spawn_blocking(record).await);
        }
    }
}

/// Fails if the clone source `golden`, an RBD snapshot, uses the old name of a served image that has been
/// renamed.
pub(crate) async fn refuse_old_name(inventory: &Inventory, golden: &Path) -> Result<(), ApiError> {
    let Some((image, _)) = snapshot_of(golden) else { return Ok(()) };
    let path = PathBuf::from(image.to_string());
    for (address, lun) in inventory.luns() {
        let has_name = lun.image().spec.path == path;
        if has_name && !is_named(lun, &path).await? {
            return Err(ApiError::conflict(
                Code::ImageReplaced,
                format!("the image of LUN {address} is no longer named {image}"),
            )
            .advise("put its new name into the configuration")
            .advise("clone rbd:POOL/NEW-NAME@SNAPSHOT"));
        }
    }
    Ok(())
}
