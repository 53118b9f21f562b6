//! Tests the store of the redb example as its author would: a power cut must not take a committed entry.

#[expect(dead_code, reason = "the suite `examples` runs its `main`")]
#[path = "../../../../initiator/examples/redb.rs"]
mod example;

use example::{ENTRIES, Store};
use lunkeep_initiator::blocking::Claim;
use redb::{BackendError, Database, ReadableDatabase as _, ReadableTableMetadata as _, StorageBackend};

use crate::library::Lab;

#[test]
fn committed_entries_survive_a_power_cut() {
    assert_eq!(entries_after_a_power_cut(|store| store), Some(3));
}

#[test]
fn power_cut_finds_a_removed_sync() {
    assert_ne!(entries_after_a_power_cut(WithoutSync), Some(3));
}

/// Commits three entries, and cuts the power of the node and the target. Returns how many the next node finds.
fn entries_after_a_power_cut<S: StorageBackend>(wrap: fn(Store) -> S) -> Option<u64> {
    let lab = Lab::start();
    let claim = Claim::acquire(lab.node(1)).unwrap();
    let database = Database::builder().create_with_backend(wrap(Store(claim.disks()[0].clone()))).unwrap();
    for number in 0..3 {
        let transaction = database.begin_write().unwrap();
        transaction.open_table(ENTRIES).unwrap().insert(number, 0).unwrap();
        transaction.commit().unwrap();
    }
    // A claim that outlived the power cut would write its unflushed data again.
    claim.close();
    lab.target.cut_power().unwrap();

    let owner = Claim::acquire(lab.node(2)).unwrap_err().owner().unwrap();
    let claim = Claim::take_over(lab.node(2).allow_overlap(true), owner).unwrap();
    let database = Database::builder().create_with_backend(Store(claim.disks()[0].clone())).ok()?;
    database.begin_read().unwrap().open_table(ENTRIES).ok()?.len().ok()
}

/// The example's store, with the call in its `sync_data` removed.
#[derive(Debug)]
struct WithoutSync(Store);

impl StorageBackend for WithoutSync {
    fn len(&self) -> Result<u64, BackendError> {
        self.0.len()
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.0.set_len(len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.0.read(offset, out)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.0.write(offset, data)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }
}
