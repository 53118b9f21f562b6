//! Checks whether a served image can be reopened for writing, as far as possible while it is in use.
//!
//! A lock held by another program is detected only by the actual open.

use std::path::Path;
use std::sync::Arc;

use lunkeep_host::access::can_write;

use super::online::is_child;
use crate::backend::file::ParentFolders;
use crate::image::{Access, BlockFile, Disk as _, chain};
use crate::settings::lun::LunSettings;
use crate::settings::paths::is_remote;
use crate::settings::spec::LunSpec;
use crate::store::{LunFolder, StateLocation};
use crate::volume::error::{VolumeError, at};
use crate::volume::images;
use crate::volume::lun::{LunImage, PreparedLun};
use crate::volume::rules::dependents::Dependents;

/// If `settings` make a read-only LUN writable, checks that this is possible alongside the `served` LUNs.
///
/// # Errors
/// Fails if the image or its state is not writable, or the image is a parent.
pub fn may_write(
    lun: &PreparedLun,
    settings: &LunSettings,
    (state, parents): (&StateLocation, &Arc<ParentFolders>),
    served: &[(String, Arc<PreparedLun>)],
) -> Result<(), VolumeError> {
    let LunImage { spec: now, file, .. } = lun.image().clone();
    if settings.read_only || !now.read_only || is_remote(&lun.path) {
        return Ok(());
    }
    let path = &now.path;
    can_write(path).map_err(at(path))?;
    LunFolder::peek(state, path, Access::ReadWrite)?;
    match served.iter().find(|(_, other)| descends_from(other, parents, path)) {
        Some((place, child)) => Err(VolumeError::ServedChild {
            path: path.clone(),
            child: child.image().spec.path.clone(),
            lun: place.clone(),
        }),
        None => file.iter().try_for_each(|file| {
            let spec = LunSpec { read_only: false, ..now.clone() };
            let admitted = images::admit(&spec, file, &mut Dependents::default(), settings.break_children);
            admitted.map(drop).map_err(VolumeError::from)
        }),
    }
}

/// Whether `path` is an ancestor of the LUN's image.
fn descends_from(lun: &PreparedLun, parents: &Arc<ParentFolders>, path: &Path) -> bool {
    // Prefer the LUN's list of open files, because reading parent links from disk would block on a hung LUN.
    // That list covers the whole chain, except during a merge.
    let open = lun.files(parents);
    if open.len() == lun.disk.chain_depth() {
        return open.iter().skip(1).any(|ancestor| ancestor.path() == path);
    }
    let Ok(image) = lun.image().builtin() else { return false };
    let Some(file) = image.file.filter(|_| is_child(lun)) else { return false };
    let Ok(lineage) = parents.lineage(&file) else { return false };
    let content: Arc<dyn BlockFile> = file;
    let (ancestors, _) = chain::ancestors(image.format, &content, &lineage);
    ancestors.iter().any(|ancestor| Path::new(&ancestor.label) == path)
}
