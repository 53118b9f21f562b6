//! Operator tasks on a LUN: listing its locks, migrating it to the whole-disk layout, and releasing it for
//! ordinary use.

use bytes::Bytes;
use lunkeep_common::scsi::persistent::BasicList;

use super::metadata::Metadata;
use super::reread::read_settled;
use super::task::Attempt;
use super::{ClaimError, Claimed};
use crate::block::{BlockDevice as _, Io, IoError};
use crate::cluster::claim::{ClaimKey, ClaimRecord, DiskLayout, Failure, KeyFlags, KeyKind, Layout};
use crate::cluster::lock::{self, Area, Bucket, Listed};
use crate::iscsi::commands::PersistentReserveOut;
use crate::iscsi::engine::Error;
use crate::iscsi::engine::retry::until_processed;

impl Claimed {
    /// The LUN's locks, read without a claim. A LUN without a lock area has none.
    ///
    /// # Errors
    /// [`ClaimError::Command`] if a read fails, for example because an exclusive claim blocks it.
    /// [`Failure::Command`] if the lock area is damaged.
    pub async fn list_locks(&self) -> Result<Vec<Listed>, ClaimError> {
        let Some(layout) = self.space.borrow().location.locks() else { return Ok(Vec::new()) };
        let (first, blocks) = layout.locks();
        let Some(area) = Area::new(blocks, layout.block_len()) else { return Ok(Vec::new()) };
        let metadata = &Metadata::new(self.lun.clone());
        let read = |block, count| async move {
            Ok(until_processed(|| metadata.read(block..block + u64::from(count))).await?.to_vec())
        };
        let data =
            read_settled(first, area.blocks(), area.block_len(), read).await.map_err(ClaimError::Command)?;
        // Read the registered keys after the locks, so that a lock owner whose key is missing is certainly
        // dead.
        let keys = self.keys().await?;
        lock::list(area, &data, &keys).map_err(|error| Failure::Command { reason: error.to_string() }.into())
    }

    /// Claims a free or parked LUN as a whole disk, and returns the epoch. If the LUN had the last-MiB
    /// layout, its locks move to the target's metadata area and that MiB becomes usable. Nodes of release
    /// 0.1.0 cannot claim the LUN afterwards.
    ///
    /// # Errors
    /// As for [`Claimed::acquire`]. The claim must be exclusive.
    pub async fn migrate(&self) -> Result<u32, ClaimError> {
        let had_last_mib = {
            let view = self.look().await?;
            let site = DiskLayout::Auto.site(&view, self.cluster, None, false);
            site.is_ok_and(|site| site.is_last_mib_for_sure())
        };
        self.exclusive("migrate")?;
        let epoch =
            self.attempt(Attempt { layout: Some(DiskLayout::WholeDisk), ..Attempt::default() }).await?;
        if had_last_mib {
            self.vacate_last_mib().await.map_err(|error| failed("moving the old metadata", &error))?;
        }
        self.reset_damaged_locks().await.map_err(|error| failed("checking the lock area", &error))?;
        Ok(epoch)
    }

    /// Moves the locks from the LUN's last MiB to the target's metadata area, because the work of dead lock
    /// holders may still need recovery. Zeroes the blocks of that MiB that held metadata, and no others.
    async fn vacate_last_mib(&self) -> Result<(), IoError> {
        let geometry = self.geometry();
        let block_len = u64::from(geometry.block_len);
        let Ok(old) = Layout::new(geometry.size / block_len, geometry.block_len) else { return Ok(()) };
        let metadata = Metadata::new(self.lun.clone());
        if super::occupied::examine(old, |blocks| metadata.read(blocks))
            .await
            .is_ok_and(|(found, _)| found.occupant.is_some())
        {
            return Ok(());
        }
        let start = old.record() * block_len;
        let tail = self.submit(Io::Read { offset: start, len: Layout::RESERVED_LEN }).await?;
        let (locks, zeroes) = (self.locks(), Bytes::from(vec![0; geometry.block_len as usize]));
        for (block, index) in tail.chunks(zeroes.len()).zip(0_u64..) {
            let ours = match (index.checked_sub(1), Bucket::decode(block)) {
                (None, _) => matches!(ClaimRecord::decode(block), Ok(Some(_))),
                (Some(number), Ok(bucket)) if !bucket.entries.is_empty() && locks.blocks() > 0 => {
                    let present = locks.read(number, 1).await?;
                    locks.compare_and_write(number, present, tail.slice_ref(block)).await?;
                    true
                }
                (Some(_), bucket) => bucket.is_ok_and(|bucket| bucket.version > 0),
            };
            if ours {
                let offset = start + index * block_len;
                self.submit(Io::Write { offset, data: zeroes.clone(), force_unit_access: false }).await?;
            }
        }
        self.submit(Io::Flush).await.map(drop)
    }

    /// Zeroes corrupt lock blocks in the metadata area. This is safe because no node holds a lock while the
    /// LUN is claimed exclusively.
    async fn reset_damaged_locks(&self) -> Result<(), IoError> {
        let locks = self.locks();
        if locks.blocks() == 0 {
            return Ok(());
        }
        let data = locks.read(0, locks.blocks()).await?;
        for (block, number) in data.chunks(locks.block_len() as usize).zip(0..) {
            if Bucket::decode(block).is_err() {
                locks.compare_and_write(number, data.slice_ref(block), vec![0; block.len()].into()).await?;
            }
        }
        Ok(())
    }

    /// Ends an exclusive claim and removes the reservation and all keys, so that any initiator can use the
    /// LUN. This includes previously fenced nodes. A Lunkeep target still remembers the claim's epoch.
    ///
    /// # Errors
    /// As for [`Claimed::park`]. [`Failure::LostRace`] if another node claimed the LUN in the meantime.
    pub async fn release(&self) -> Result<(), ClaimError> {
        self.exclusive("release")?;
        let status = *self.status.borrow();
        let (own, claim) = status
            .key
            .and_then(|key| Some((key, ClaimKey::of(key)?)))
            .ok_or(ClaimError::Phase(status.phase))?;
        let parked = ClaimKey { kind: KeyKind::Parked, ..claim };
        let area = self.space.borrow().location.area;
        if let Some(area) = area {
            // Clear the whole-disk flag in the on-disk claim record, so that the target again lets Lunkeep
            // 0.1.0 initiators claim the LUN.
            let (offset, len) = (area.record() * u64::from(area.block_len()), area.block_len().into());
            let data = ClaimRecord { key: parked.key(), epoch: claim.epoch }.encode(area.block_len()).into();
            let unmark = async {
                let expected = self.lun.submit(Io::Read { offset, len }).await?;
                self.lun.submit(Io::CompareAndWrite { offset, expected, data }).await
            };
            unmark.await.map_err(|error| failed("writing the claim record", &error))?;
        }
        self.park().await?;
        let list = BasicList { key: parked.key_with(KeyFlags::of(own)), ..BasicList::default() };
        let clear = PersistentReserveOut::Clear(list);
        match until_processed(|| self.lun.run(&clear)).await {
            Err(Error::Command { error, .. }) if error.is_conflict() => {
                let now = self.look().await.ok().and_then(|view| view.holder_key());
                Err(Failure::LostRace { now }.into())
            }
            result => result.map_err(ClaimError::Command),
        }
    }

    fn exclusive(&self, operation: &str) -> Result<(), ClaimError> {
        let reason = format!("cannot {operation} a LUN with a shared claim; use an exclusive one");
        if self.shared { Err(Failure::Command { reason }.into()) } else { Ok(()) }
    }
}

fn failed(what: &str, error: &IoError) -> ClaimError {
    Failure::Command { reason: format!("{what} failed: {error}") }.into()
}
