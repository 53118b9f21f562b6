//! Removes and grows LUNs.

use std::sync::Arc;

use lunkeep_common::config::size;

use super::changes::Scope;
use super::gateway::rbd;
use super::inventory::Named;
use super::model;
use super::refusal::ApiError;
use super::save::Saving;
use super::state::Manager;
use super::temporary;
use crate::backend::file::ParentFolders;
use crate::device::{AccessState, MediumChange};
use crate::image::Disk;
use crate::server::ChangeError;
use crate::volume::change::online;
use crate::volume::lun::{PreparedLun, Storage};
use crate::volume::open::rbd::hand_over;

impl Manager {
    pub(crate) async fn remove_lun(
        &self,
        request: model::LunName,
        saving: &Saving,
    ) -> Result<model::LunRemoved, ApiError> {
        if let Some(address) = self.inventory.failed_at(&request.lun) {
            self.refuse_unseen(&[], request.fingerprint.as_deref())?;
            let _under_way = self.changes.begin(vec![Scope::Lun(address.clone())])?;
            let apply = async { Ok(self.inventory.failed().remove(&address)) };
            self.saved(saving, false, &|spec| temporary::remove_lun(spec, &address), apply).await?;
            self.remove_grants(&address).await?;
            return Ok(model::LunRemoved { lun: address.to_string(), closed: true });
        }
        let named = self.inventory.named(&request.lun)?;
        let _under_way = self.changes.begin_removal(named.touched(), self.server.drain_timeout())?;
        let named = self.inventory.still(named)?;
        self.refuse_unseen(std::slice::from_ref(&named), request.fingerprint.as_deref())?;
        Ok(model::LunRemoved { lun: named.name(), closed: self.remove_served(named, saving).await? })
    }

    /// Removes a locked LUN from the configuration and the server. Returns whether its image was closed.
    pub(super) async fn remove_served(&self, named: Named, saving: &Saving) -> Result<bool, ApiError> {
        let address = named.address();
        let closed = self
            .saved(saving, false, &|spec| temporary::remove_lun(spec, &address), self.end_lun(named))
            .await;
        if self.inventory.at(&address).is_err() {
            self.remove_grants(&address).await?;
        }
        closed
    }

    pub(crate) async fn grow_lun(&self, request: model::GrowLun) -> Result<model::LunChanged, ApiError> {
        let (named, _under_way) = self.begin(&request.lun)?;
        let size = request.size;
        if named.lun.gateway().is_some_and(|gateway| gateway.status().access == AccessState::Active) {
            self.server.grow(&named.target, named.number, size).await?;
            return rbd::grown(&named, size).await;
        }
        let image = named.lun.image().builtin();
        let format = image.map_err(|error| named.refusal(error))?.format;
        may_grow(&named.lun, size)?;
        let resizable = self.server.check_resize(&named.target, named.number, size);
        resizable.map_err(|reason| ApiError::conflict(format!("{}: {reason}", named.name())))?;
        if let Storage::Rbd(gateway) = &named.lun.storage {
            return rbd::grow_elsewhere(&named, gateway, size).await;
        }
        let geometry = named.lun.disk.geometry();
        // Skip resizing a raw image to its current size, which would cut off a partial last block that is in
        // the file but not served.
        if format == crate::image::Format::Raw && size == geometry.size && !geometry.read_only {
            return Ok(named.changed());
        }
        let work = move |lun: &PreparedLun, parents: &Arc<ParentFolders>| online::grow(lun, parents, size);
        // An empty event is not recorded.
        let event =
            if size > geometry.size { format!("grown to {}", size::display(size)) } else { String::new() };
        self.maintenance.change(&named, MediumChange::Same, &event, work).await?;
        Ok(named.changed())
    }

    /// Removes a LUN, and closes its image unless another target exports it. Returns whether it was closed.
    pub(crate) async fn end_lun(&self, named: Named) -> Result<bool, ApiError> {
        self.history.record_removal(&named.target, vec![named.number]).await;
        hand_over(vec![named.lun.clone()]).await;
        self.numbers.remember();
        let removed = self.server.remove_lun(&named.target, named.number).await;
        if matches!(removed, Ok(_) | Err(ChangeError::StillBusy { .. }))
            && let Some(target) = self.inventory.targets().get_mut(&named.target)
        {
            target.luns.remove(&named.number);
        }
        match removed {
            Ok(removed) => {
                if removed.last {
                    self.leaving.close_all(vec![named.lun]).await?;
                }
                Ok(removed.last)
            }
            Err(error) => {
                if let ChangeError::StillBusy { last: true, remaining, .. } = &error {
                    drop(self.leaving.close(named.lun, remaining.clone()));
                }
                Err(error.into())
            }
        }
    }
}

/// Checks that a LUN can grow to `size` bytes.
///
/// # Errors
/// Fails if `size` is smaller than the LUN or not a multiple of the block size.
fn may_grow(lun: &PreparedLun, size: u64) -> Result<(), ApiError> {
    let geometry = lun.disk.geometry();
    if size < geometry.size {
        return Err(ApiError::conflict(format!(
            "it has {}, and can only grow while it is served: initiators may have data beyond the new end. To \
             shrink it, remove the LUN, use `image resize`, and add it again",
            size::display(geometry.size)
        )));
    }
    if !size.is_multiple_of(geometry.logical_block.into()) {
        return Err(ApiError::malformed(format!(
            "{size} bytes are not a multiple of its blocks of {} bytes",
            geometry.logical_block
        )));
    }
    Ok(())
}
