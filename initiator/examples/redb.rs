//! A redb database that fails over, without tokio. Run `redb URL` on every node, with a blank disk. The owner adds
//! an entry ten times a second, and the others stand by.

use std::{io::Write, os::unix::fs::FileExt, time::Duration};

use lunkeep_initiator::blocking::{Disk, Standby, Stop};
use redb::{BackendError, Database, ReadableTableMetadata, StorageBackend, TableDefinition};

pub(crate) const ENTRIES: TableDefinition<'_, u64, u32> = TableDefinition::new("entries");

/// redb needs a file that can grow. The disk begins with that file's length, and its data follows from here.
const START: u64 = 4096;

#[derive(Debug)]
pub(crate) struct Store(pub(crate) Disk);

impl StorageBackend for Store {
    fn len(&self) -> Result<u64, BackendError> {
        let mut len = [0; 8];
        self.0.read_exact_at(&mut len, 0)?;
        Ok(u64::from_le_bytes(len))
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.0.write_zeroes(START + self.len()?, len.saturating_sub(self.len()?))?;
        Ok(self.0.write_all_at(&len.to_le_bytes(), 0)?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.0.read_exact_at(out, START + offset)?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.0.write_all_at(data, START + offset)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.0.sync_all()?)
    }
}

fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    Standby::open(std::env::args().nth(1).ok_or("usage: redb URL")?)?.run(&Stop::on_signals()?, |claim| {
        let database = Database::builder().create_with_backend(Store(claim.disks()[0].clone()))?;
        while !claim.wait_for_stop(Duration::from_millis(100)) {
            let transaction = database.begin_write()?;
            let count = transaction.open_table(ENTRIES)?.len()? + 1;
            transaction.open_table(ENTRIES)?.insert(count, claim.epoch())?;
            transaction.commit()?;
            writeln!(std::io::stdout(), "epoch {} count {count}", claim.epoch())?;
        }
        Ok(())
    })
}
