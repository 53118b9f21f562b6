//! The part of a LUN that a claim exposes, and the position of its locks.

use std::num::NonZeroU16;

use tokio::sync::watch;

use super::metadata::{Location, Metadata};
use super::registrations::look;
use crate::block::{BlockDevice as _, Cause, Geometry, Io, IoError, Lun, Outcome};
use crate::cluster::claim::{Answer, DiskLayout, Layout, RecordSite};

/// Where the claim's metadata is stored. While no claim is held, this is a prediction for the next claim.
#[derive(Clone, Copy, Debug)]
pub(super) struct Space {
    pub(super) location: Location,
    pub(super) held: bool,
    /// The LUN's content identifier when the claim was granted.
    pub(super) content_id: Option<u64>,
}

impl Space {
    /// Predicts where a new claim would store its metadata, without modifying the LUN. Falls back to a guess
    /// if a query fails.
    pub(super) async fn expected(lun: &Lun, wanted: DiskLayout, cluster: NonZeroU16) -> Self {
        let metadata = Metadata::new(lun.clone());
        let site = look(lun).await.ok().and_then(|view| wanted.site(&view, cluster, None, false).ok());
        let site = site.unwrap_or(wanted.first_site());
        let uses_last_mib = match site {
            RecordSite::Outside { .. } => false,
            RecordSite::LastMib(_) => match metadata.read_record(site).await {
                Ok(answer) => matches!(answer, Answer::Block(_)) || wanted == DiskLayout::LastMib,
                // The claim record cannot be read, perhaps because an exclusive reservation blocks reads, so
                // guess the layout.
                Err(_) => site.is_last_mib_for_sure(),
            },
        };
        let Geometry { size, block_len, .. } = lun.geometry();
        let has_area = metadata.support().await.ok().flatten().is_some_and(|support| support.metadata_area);
        let location = Location {
            last_mib: Layout::new(size / u64::from(block_len.max(1)), block_len)
                .ok()
                .filter(|_| uses_last_mib),
            area: Layout::metadata(block_len).ok().filter(|_| has_area),
        };
        Self { location, held: false, content_id: None }
    }

    /// Returns where the current claim stores its metadata. If no claim is held, issues a read, which either
    /// waits for the claim or fails. `request` names the operation in errors.
    pub(super) async fn held(
        lun: &Lun,
        space: &watch::Receiver<Self>,
        request: &'static str,
    ) -> Result<Self, IoError> {
        let not_done = |cause| IoError { request, outcome: Outcome::NotDone, cause };
        if !space.borrow().held {
            let read = Io::Read { offset: 0, len: lun.geometry().block_len.into() };
            lun.submit(read).await.map_err(|error| not_done(error.cause))?;
        }
        let space = *space.borrow();
        if space.held { Ok(space) } else { Err(not_done(Cause::ClaimLost("the claim has ended".into()))) }
    }

    /// The size available for user data on a LUN of `size` bytes. If the claim's metadata is in the last MiB,
    /// growing the LUN adds no space while the claim is held, because the metadata does not move.
    pub(super) fn size(&self, size: u64) -> u64 {
        match self.location.last_mib {
            None => size,
            Some(layout) if self.held => size.min(layout.data_blocks() * u64::from(layout.block_len())),
            Some(_) => size.saturating_sub(Layout::RESERVED_LEN),
        }
    }
}

/// Whether a request changes or reads anything at or after the byte `start`.
pub(super) fn reaches(io: &Io, start: u64) -> bool {
    match io {
        Io::Flush => false,
        Io::Read { offset, len } | Io::WriteZeroes { offset, len, .. } => offset.saturating_add(*len) > start,
        Io::Write { offset, data, .. } | Io::CompareAndWrite { offset, data, .. } => {
            offset.saturating_add(data.len() as u64) > start
        }
        Io::Unmap { ranges } => ranges.iter().any(|range| range.end > start),
    }
}
