//! Reads and writes a claim's record, in the target's metadata area, in the LUN's last MiB or in both.

use std::ops::Range;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use lunkeep_common::claim_format::ClaimSupport;
use parking_lot::Mutex;

use super::occupied::examine;
use super::wire::{self, RecordPlace};
use crate::block::{BlockDevice as _, Lun};
use crate::cluster::claim::{Answer, Basis, ClaimRecord, Command, KeyFlags, Layout, LayoutError, RecordSite};
use crate::iscsi::commands::{
    CommandError, Read, ReadCapacity10, ReadCapacity16, SynchronizeCache, VitalProductData,
};
use crate::iscsi::engine::Error;

/// How many times a node that joins a shared LUN polls for the on-disk claim record. The node that reserved
/// the LUN may not have written it yet.
const RECORD_POLLS_MAX: u32 = 20;
const RECORD_POLL_INTERVAL: Duration = Duration::from_millis(100);

const MOVED: &str = "other nodes share the LUN, but its last MiB has no claim metadata, so it may have been resized under them. Stop \
                     them first; if the LUN was never resized, join once with `lunkeep-initiator claim URL --mode shared --layout last-mib -- true`";

/// Where a claim's metadata is.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Location {
    /// The position of the metadata in the LUN's last MiB. `None` for a whole-disk claim.
    pub(super) last_mib: Option<Layout>,
    /// The target's metadata area.
    pub(super) area: Option<Layout>,
}

impl Location {
    pub(super) fn locks(self) -> Option<Layout> {
        self.last_mib.or(self.area)
    }

    pub(super) const fn has_record(self) -> bool {
        self.last_mib.is_some() || self.area.is_some()
    }
}

/// The result of the last `read_record`.
#[derive(Debug, Default)]
struct Found {
    location: Location,
    content_id: Option<u64>,
    /// The LBA and contents of each on-disk copy of the claim record.
    copies: Vec<(u64, Bytes)>,
}

#[derive(Debug)]
pub(super) struct Metadata {
    lun: Lun,
    found: Mutex<Found>,
}

impl Metadata {
    pub(super) fn new(lun: Lun) -> Self {
        Self { lun, found: Mutex::default() }
    }

    /// Where the last successful `read_record` found the claim record.
    pub(super) fn location(&self) -> Location {
        self.found.lock().location
    }

    /// The LUN's content identifier at the last successful `read_record`; `None` on targets other than
    /// Lunkeep.
    pub(super) fn content_id(&self) -> Option<u64> {
        self.found.lock().content_id
    }

    /// Reads the `ClaimSupport` VPD page. Returns `None` on targets other than Lunkeep.
    pub(super) async fn support(&self) -> Result<Option<ClaimSupport>, Error> {
        match self.lun.run(&VitalProductData(ClaimSupport::PAGE)).await {
            Ok(body) => Ok(ClaimSupport::decode(&body)),
            Err(Error::Command { error, .. }) if is_missing(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether the LUN's content was replaced since the claim record was read.
    pub(super) async fn content_replaced(&self) -> Result<bool, Error> {
        let Some(before) = self.content_id() else { return Ok(false) };
        Ok(self.support().await?.is_some_and(|now| now.content_id != before))
    }

    /// Reads the current capacity to locate the LUN's last MiB. The size from login may be stale, and using
    /// it could place the claim record in user data.
    async fn last_mib(&self) -> Result<Result<Layout, LayoutError>, Error> {
        let capacity = match self.lun.run(&ReadCapacity16).await {
            Err(Error::Command { error, .. }) if is_missing(&error) => self.lun.run(&ReadCapacity10).await?,
            capacity => capacity?,
        };
        let blocks = capacity.last_lba + 1;
        if self.lun.geometry().size != blocks.saturating_mul(capacity.block_len.into()) {
            self.lun.refresh().await;
        }
        Ok(Layout::new(blocks, capacity.block_len))
    }

    /// Runs [`Command::ReadRecord`]. Returns the copy of the claim record with the highest epoch.
    pub(super) async fn read_record(&self, site: RecordSite) -> Result<Answer, Error> {
        let support = self.support().await?;
        let last_mib = self.last_mib().await?;
        let block_len = self.lun.geometry().block_len;
        let area = support.filter(|support| support.metadata_area).and(Layout::metadata(block_len).ok());
        let mut copies = Vec::new();
        if let Some(area) = area {
            copies.push((area.record(), self.read(area.record()..area.record() + 1).await?));
        }
        let marked_whole = copies.iter().any(|(_, block)| {
            ClaimRecord::decode(block).ok().flatten().is_some_and(|last| KeyFlags::of(last.key).whole_disk)
        });
        let mut location = Location { last_mib: None, area };
        let mut leftover = None;
        match (site, last_mib) {
            (RecordSite::LastMib(_), _) if marked_whole => {
                return Ok(Answer::Occupied { by: "the LUN was last claimed as a whole disk".into() });
            }
            (RecordSite::LastMib(_), Err(error)) => return Ok(Answer::Occupied { by: error.to_string() }),
            (RecordSite::LastMib(basis), Ok(layout)) => {
                match self.read_last_mib(layout, basis, area.is_some()).await? {
                    Ok(block) => copies.push((layout.record(), block)),
                    Err(refusal) => return Ok(refusal),
                }
                location.last_mib = Some(layout);
            }
            (RecordSite::Outside { check_last_mib: true }, Ok(layout)) if !marked_whole => {
                let block = self.read(layout.record()..layout.record() + 1).await?;
                leftover = matches!(ClaimRecord::decode(&block), Ok(Some(_))).then_some(block);
            }
            (RecordSite::Outside { .. }, _) => {}
        }
        // Rank a damaged copy of the claim record highest, so that the caller sees and reports the damage.
        let epoch = |block: &&Bytes| match ClaimRecord::decode(block) {
            Ok(record) => record.map(|record| u64::from(record.epoch)),
            Err(_) => Some(u64::MAX),
        };
        let newest = leftover.iter().chain(copies.iter().map(|(_, block)| block)).max_by_key(epoch);
        let block = newest.map_or_else(|| vec![0; block_len as usize], |block| block.to_vec());
        *self.found.lock() =
            Found { location, content_id: support.map(|support| support.content_id), copies };
        Ok(Answer::Block(block))
    }

    /// Reads the claim record from the last MiB. The inner error says why the last MiB cannot be used.
    async fn read_last_mib(
        &self,
        layout: Layout,
        basis: Basis,
        metadata_area: bool,
    ) -> Result<Result<Bytes, Answer>, Error> {
        for _ in 0..RECORD_POLLS_MAX {
            let (mut found, block) = examine(layout, |blocks| self.read(blocks)).await?;
            found.metadata_area = metadata_area;
            if !found.may_have_moved(basis) {
                return Ok(found.usable(basis).map(|()| block).map_err(|by| Answer::Occupied { by }));
            }
            tokio::time::sleep(RECORD_POLL_INTERVAL).await;
        }
        Ok(Err(Answer::Failed(MOVED.into())))
    }

    /// Runs [`Command::WriteRecord`]: overwrites every copy of the claim record that `read_record` last
    /// found. Unless `durably` is set, a crash of the target may undo the write.
    pub(super) async fn write_record(&self, new: &[u8], durably: bool) -> Result<Answer, Error> {
        // Resize the claim record to exactly one block. It may have been encoded for a different block size,
        // because the real size can be unknown until the LUN is reserved.
        let mut new = new.to_vec();
        new.resize(self.lun.geometry().block_len as usize, 0);
        let (new, copies) = (new.as_slice(), self.found.lock().copies.clone());
        for (index, (lba, old)) in copies.into_iter().enumerate() {
            match self.replace(lba, &old, new, durably).await? {
                Answer::Good => {}
                other => return Ok(other),
            }
            // Update the cached contents of this block. A unit attention on the next copy makes the caller
            // rewrite all copies, and COMPARE AND WRITE must then expect the new data here.
            if let Some((_, copy)) = self.found.lock().copies.get_mut(index) {
                *copy = Bytes::copy_from_slice(new);
            }
        }
        Ok(Answer::Good)
    }

    /// Replaces one block with COMPARE AND WRITE.
    async fn replace(&self, lba: u64, old: &[u8], new: &[u8], durably: bool) -> Result<Answer, Error> {
        let force_unit_access = self.lun.has_force_unit_access();
        let place = RecordPlace { lba, block_len: self.lun.geometry().block_len, force_unit_access };
        let command = Command::WriteRecord { expected: old.to_vec(), new: new.to_vec() };
        let Ok(Some(request)) = wire::request(&command, place) else {
            return Ok(Answer::Failed(format!("cannot encode COMPARE AND WRITE for block {lba}")));
        };
        let answer = wire::answer(&command, self.lun.execute("COMPARE AND WRITE", request).await?);
        // Do not flush after a write to the target's metadata area, which has no write cache. The flush could
        // fail because of a previous owner's writes to the LUN's data.
        let is_cached = lba.saturating_mul(self.lun.geometry().block_len.into()) < Layout::METADATA_OFFSET;
        if answer == Answer::Good && durably && !force_unit_access && is_cached {
            self.lun.run(&SynchronizeCache).await?;
        }
        Ok(answer)
    }

    pub(super) async fn read(&self, blocks: Range<u64>) -> Result<Bytes, Error> {
        let (mut data, mut lba) = (BytesMut::new(), blocks.start);
        let block_len = self.lun.geometry().block_len;
        while lba < blocks.end {
            let most = u64::from(self.lun.blocks_max().max(1));
            let count = u32::try_from(most.min(blocks.end - lba)).unwrap_or(1);
            let read = Read { lba, blocks: count, block_len, force_unit_access: false };
            data.extend_from_slice(&self.lun.run(&read).await?);
            lba += u64::from(count);
        }
        Ok(data.freeze())
    }
}

/// Whether `error` means that a command or VPD page is unsupported. A malformed response counts too.
fn is_missing(error: &CommandError) -> bool {
    error.is_not_supported() || matches!(error, CommandError::Unreadable { .. })
}
