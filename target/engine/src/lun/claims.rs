//! Serves a LUN's claim metadata area, which records the cluster node that has claimed the LUN, from a
//! separate backend. Keeps the SCSI state machine's copy of the claim up to date.

use std::sync::Arc;

use lunkeep_common::claim_format::{ClaimSupport, Layout};

use super::attachments;
use super::error::RequestError;
use super::operations::read;
use super::unit::Unit;
use crate::backend::Backend;
use crate::budget::Lease;
use crate::device::{LogicalUnit, MediaOp, MediaReply};
use crate::image::Disk;
use crate::store::claims::renew_content_id;
use crate::store::{ClaimStore, StoreError};

/// Opens the claim metadata area, if `store` has one, and initialises the claim state of `device`. If the
/// stored state is damaged, cluster nodes' claims fail, but the LUN is still served. Blocks.
pub(crate) fn load(
    device: &mut LogicalUnit,
    store: Option<&dyn ClaimStore>,
    lun: &str,
) -> Option<Arc<dyn Disk>> {
    let content_id = store.map_or(Ok(0), ClaimStore::content_id).or_else(|error| {
        tracing::warn!(lun, %error, "the content identifier is lost; claims that are held will end");
        // Generate a new content ID. Persist it only if the file with the old ID is damaged: a file that is
        // unreadable or from a newer release must not be overwritten.
        renew_content_id(store.filter(|_| matches!(error, StoreError::Damaged { .. })))
            .or_else(|_| renew_content_id(None))
    });
    device.set_claim_support(ClaimSupport::new(content_id.unwrap_or(u64::MAX), None, store.is_some()));
    let area = store?.open_area();
    let mut block = vec![0; area.geometry().logical_block as usize];
    let read = area.read_at(&mut block, 0);
    set_record(device, read.map(|()| &block[..]).map_err(RequestError::Metadata), lun);
    Some(area)
}

/// Reloads the claim state, which another gateway may have changed. Blocks.
pub(super) fn reload(unit: &Unit) -> Result<(), StoreError> {
    let (Some(store), Some(area)) = (unit.config.reservations.store.claims(), &unit.metadata) else {
        return Ok(());
    };
    let content_id = match store.content_id() {
        Err(StoreError::Damaged { .. }) => renew_content_id(Some(store)),
        other => other,
    }?;
    let (block, mut device) = (area.read(0, area.geometry().logical_block as usize).wait(), unit.lock());
    device.adopt_content_id(content_id);
    match block {
        Ok(block) => set_record(&mut device, Ok(&block), &unit.keeper.place),
        Err(error) => set_record(&mut device, Err(of_metadata(error.into())), &unit.keeper.place),
    }
    Ok(())
}

fn set_record(device: &mut LogicalUnit, block: Result<&[u8], RequestError>, lun: &str) {
    match block {
        Ok(block) => device.set_claim_record(block),
        Err(error) => {
            tracing::error!(lun, %error, "claims and locks on this LUN will fail");
            device.set_claim_record_unreadable();
        }
    }
}

fn of_metadata(error: RequestError) -> RequestError {
    match error {
        RequestError::Disk(error) => RequestError::Metadata(error),
        error => error,
    }
}

/// Returns the backend of the claim metadata area if `op` addresses that area rather than the medium.
pub(super) fn area_for<'a>(unit: &'a Unit, op: &MediaOp) -> Option<&'a dyn Backend> {
    let (MediaOp::Read { offset, .. } | MediaOp::CompareAndWrite { offset, .. }) = *op else { return None };
    unit.metadata.as_deref().filter(|_| offset >= Layout::METADATA_OFFSET && unit.lock().is_metadata(offset))
}

/// Performs `op` on the LUN's claim metadata area, and updates the SCSI state machine's copy of the claim
/// record. The caller holds the range lock, so these updates happen in write order.
pub(super) async fn perform(
    unit: &Unit,
    area: &dyn Backend,
    op: MediaOp,
    memory: Option<Lease>,
) -> Result<MediaReply, RequestError> {
    let note = |offset, bytes: &[u8]| {
        if offset == Layout::METADATA_OFFSET {
            unit.lock().set_claim_record(bytes);
        }
    };
    let performed = async {
        match op {
            MediaOp::Read { offset, len } => {
                let data = read(area, offset - Layout::METADATA_OFFSET, len as usize).await?;
                note(offset, &data);
                Ok(MediaReply::Data(data.freeze(memory)))
            }
            MediaOp::CompareAndWrite { offset, expected, write, .. } => {
                let written = write.concat();
                match area.compare_and_write(offset - Layout::METADATA_OFFSET, expected, write, true).await? {
                    Some(at) => return Ok(MediaReply::Miscompare { at }),
                    None => note(offset, &written),
                }
                Ok(MediaReply::Done)
            }
            _ => unreachable!("`area_for` admits no other operation"),
        }
    };
    performed.await.map_err(of_metadata)
}

/// Begins a new generation of the LUN's content, which ends its claims and the attachments of its writers. Call
/// this before the data is replaced. Blocks.
pub(crate) fn renew_content(unit: &Unit) -> Result<(), StoreError> {
    unit.forget_content("got other content");
    let _renewing = unit.renewing_content.lock();
    let id = renew_content_id(unit.config.reservations.store.claims())?;
    unit.lock().set_content_id(id);
    attachments::replace_content(unit)
}
