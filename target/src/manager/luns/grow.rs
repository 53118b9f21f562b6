//! `ctl lun grow`.

use std::sync::Arc;

use lunkeep_common::config::size;

use crate::backend::file::ParentFolders;
use crate::device::{AccessState, MediumChange};
use crate::image::Disk;
use crate::image::Format;
use crate::manager::gateway::rbd;
use crate::manager::inventory::Named;
use crate::manager::model::{GrowLun, LunChanged, Mode, Outcome, Preview};
use crate::manager::refusal::ApiError;
use crate::manager::state::Manager;
use crate::refusal::{Code, Remedy};
use crate::volume::change::online;
use crate::volume::lun::{PreparedLun, Storage};

impl Manager {
    pub(crate) async fn grow_lun(
        &self,
        request: GrowLun,
        mode: Mode,
    ) -> Result<Outcome<LunChanged>, ApiError> {
        let (named, _lock) = self.begin(&request.lun)?;
        let size = request.size;
        let format = named.lun.image().builtin();
        let format = format.map_err(|error| named.refusal(error))?.format;
        may_grow(&named.lun, size)?;
        let resizable = self.server.check_resize(&named.target, named.number, size);
        resizable.map_err(|refusal| named.refused(refusal.about(named.name())))?;
        if named.lun.disk.geometry().read_only {
            return Err(ApiError::conflict(
                Code::ReadOnly,
                format!("LUN {} is served read-only", named.name()),
            ));
        }
        online::refuse_displaced(&named.lun).map_err(|error| named.refused(error))?;
        if mode.dry_run {
            let effect = format!("grown to {}", size::display(size));
            let preview = Preview::of_disks(&self.inventory, [&named], &effect);
            return Ok(Preview { modified: vec![named.changed().path], ..preview }.into());
        }
        self.grow(&named, format, size).await.map(Outcome::Done)
    }

    async fn grow(&self, named: &Named, format: Format, size: u64) -> Result<LunChanged, ApiError> {
        if let Storage::Rbd(gateway) = &named.lun.storage {
            if gateway.status().access != AccessState::Active {
                return rbd::grow_elsewhere(named, gateway, size).await;
            }
            self.server.grow(&named.target, named.number, size).await?;
            return rbd::grown(named, size).await;
        }
        let geometry = named.lun.disk.geometry();
        // Skip resizing a raw image to its current size, which would cut off a partial last block that is in
        // the file but not served.
        if format == Format::Raw && size == geometry.size {
            return Ok(named.changed());
        }
        let work = move |lun: &PreparedLun, parents: &Arc<ParentFolders>| online::grow(lun, parents, size);
        // An empty event is not recorded.
        let event =
            if size > geometry.size { format!("grown to {}", size::display(size)) } else { String::new() };
        self.maintenance.change(named, MediumChange::Same, &event, work).await?;
        Ok(named.changed())
    }
}

/// Checks that a LUN can grow to `size` bytes.
///
/// # Errors
/// Fails if `size` is smaller than the LUN or not a multiple of the block size.
fn may_grow(lun: &PreparedLun, size: u64) -> Result<(), ApiError> {
    let geometry = lun.disk.geometry();
    if size < geometry.size {
        let cause = format!(
            "it has {}, and can only grow while it is served: initiators may have data beyond the new end",
            size::display(geometry.size)
        );
        let shrink = Remedy::command(
            "to shrink it, remove the LUN, and run",
            &["lunkeep-target", "image", "resize", &lun.path.to_string_lossy(), &size.to_string()],
        );
        return Err(ApiError::conflict(Code::Unsupported, cause).or(shrink));
    }
    if !size.is_multiple_of(geometry.logical_block.into()) {
        return Err(ApiError::malformed(format!(
            "{size} bytes are not a multiple of its blocks of {} bytes",
            geometry.logical_block
        )));
    }
    Ok(())
}
