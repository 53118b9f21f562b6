//! Tagged records on a disk, their acknowledgements, and the check that the disk still has them.
//!
//! Records are written to a ring of blocks. Each holds its claim's epoch and a sequence number that continues
//! across epochs.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

/// Number of blocks in the ring.
pub(crate) const BLOCKS: usize = 2048;
/// Block size in bytes.
pub(crate) const BLOCK_LEN: usize = 512;

/// Identifies a record. Within a block, a greater tag means a later write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tag {
    pub(crate) epoch: u32,
    pub(crate) number: u32,
}

impl Tag {
    pub(crate) const fn block(self) -> usize {
        self.number as usize % BLOCKS
    }

    /// The record's data: the tag, repeated to fill a block.
    pub(crate) fn record(self) -> Vec<u8> {
        [self.epoch, self.number].map(u32::to_be_bytes).concat().repeat(BLOCK_LEN / 8)
    }

    /// The tag in each block of the ring.
    pub(crate) fn all(disk: &[u8]) -> impl Iterator<Item = Self> {
        let word = |bytes: &[u8]| u32::from_be_bytes(bytes.try_into().expect("four bytes"));
        let tag =
            move |block: &[u8; BLOCK_LEN]| Self { epoch: word(&block[..4]), number: word(&block[4..8]) };
        disk.as_chunks::<BLOCK_LEN>().0.iter().take(BLOCKS).map(tag)
    }
}

/// A write's result, which the writer appends to a file per epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Answer {
    /// Microseconds since the Unix epoch.
    pub(crate) at: u64,
    pub(crate) number: u32,
    /// The NBD error code. Zero means that the record is acknowledged.
    pub(crate) error: u32,
}

impl Answer {
    const LEN: usize = 16;

    pub(crate) fn bytes(self) -> [u8; Self::LEN] {
        let value = u128::from(self.at) << 64 | u128::from(self.number) << 32 | u128::from(self.error);
        value.to_be_bytes()
    }

    fn of(bytes: &[u8; Self::LEN]) -> Self {
        let value = u128::from_be_bytes(*bytes);
        let low = |value: u128| u32::try_from(value & u128::from(u32::MAX)).expect("32 bits");
        let at = u64::try_from(value >> 64).expect("64 bits");
        Self { at, number: low(value >> 32), error: low(value) }
    }
}

/// The directory of result files.
#[derive(Clone, Debug)]
pub(crate) struct Answers(PathBuf);

impl Answers {
    pub(crate) fn new(folder: &Path) -> Self {
        Self(folder.to_owned())
    }

    pub(crate) fn file(&self, epoch: u32) -> PathBuf {
        self.0.join(epoch.to_string())
    }

    /// The epochs that have a result file, in ascending order.
    fn epochs(&self) -> Vec<u32> {
        let names = std::fs::read_dir(&self.0).expect("the folder of answers");
        let epoch =
            |entry: std::io::Result<std::fs::DirEntry>| entry.ok()?.file_name().to_str()?.parse().ok();
        let mut epochs: Vec<u32> = names.filter_map(epoch).collect();
        epochs.sort_unstable();
        epochs
    }

    /// The newest epoch in which something was written.
    pub(crate) fn newest(&self) -> u32 {
        self.epochs().last().copied().unwrap_or(0)
    }

    /// Reads the write results logged in `epoch`, starting at index `skip`.
    pub(crate) fn of(&self, epoch: u32, skip: usize) -> Vec<Answer> {
        let mut bytes = Vec::new();
        if let Ok(mut file) = File::open(self.file(epoch)) {
            let from = u64::try_from(skip * Answer::LEN).expect("a length");
            file.seek(SeekFrom::Start(from)).and_then(|_| file.read_to_end(&mut bytes)).expect("answers");
        }
        bytes.as_chunks::<{ Answer::LEN }>().0.iter().map(Answer::of).collect()
    }
}

/// A consistency violation found on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Damage {
    /// The block still has the record that preceded the acknowledged one.
    Lost { acknowledged: Tag, there: Tag },
    /// A late write of an older claim has overwritten the acknowledged record.
    Stale { acknowledged: Tag, there: Tag },
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (what, Tag { epoch, number }, there) = match self {
            Self::Lost { acknowledged, there } => ("is lost", acknowledged, there),
            Self::Stale { acknowledged, there } => ("was overwritten by an older claim", acknowledged, there),
        };
        write!(f, "record {number} of epoch {epoch} was acknowledged, and {what}: there is {there:?}")
    }
}

/// The acknowledged records that the disk must contain.
#[derive(Debug)]
pub(crate) struct Ledger {
    /// For each block the newest acknowledged record, and the one before it.
    blocks: Vec<[Tag; 2]>,
    /// The number of results already read, per epoch.
    read: BTreeMap<u32, usize>,
    pub(crate) acknowledged: u64,
}

impl Ledger {
    pub(crate) fn new() -> Self {
        Self { blocks: vec![<[Tag; 2]>::default(); BLOCKS], read: BTreeMap::new(), acknowledged: 0 }
    }

    /// Reads the results added since the last call.
    pub(crate) fn update(&mut self, answers: &Answers) {
        for epoch in answers.epochs() {
            let read = self.read.entry(epoch).or_default();
            let new = answers.of(epoch, *read);
            *read += new.len();
            for answer in new.iter().filter(|answer| answer.error == 0) {
                self.acknowledge(Tag { epoch, number: answer.number });
            }
        }
    }

    fn acknowledge(&mut self, tag: Tag) {
        self.acknowledged += 1;
        let [newest, before] = &mut self.blocks[tag.block()];
        if tag > *newest {
            (*newest, *before) = (tag, *newest);
        }
    }

    /// Checks that `disk` has lost no acknowledged record. `disk` must have been read after the last call of
    /// `update`.
    pub(crate) fn check(&self, disk: &[u8]) -> Result<(), Damage> {
        for (&[acknowledged, before], there) in self.blocks.iter().zip(Tag::all(disk)) {
            if there < acknowledged {
                return Err(if there == before {
                    Damage::Lost { acknowledged, there }
                } else {
                    Damage::Stale { acknowledged, there }
                });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn tag(epoch: u32, number: u32) -> Tag {
        Tag { epoch, number }
    }

    /// Epoch 1 has written records 0 to 2999, epoch 2 those from 3000 to 4999, and all were acknowledged.
    fn two_epochs() -> (Ledger, Vec<u8>) {
        let (mut ledger, mut disk) = (Ledger::new(), vec![0; BLOCKS * BLOCK_LEN]);
        for tag in (0..5000).map(|number| tag(if number < 3000 { 1 } else { 2 }, number)) {
            ledger.acknowledge(tag);
            write(&mut disk, tag);
        }
        (ledger, disk)
    }

    fn write(disk: &mut [u8], tag: Tag) {
        disk[tag.block() * BLOCK_LEN..][..BLOCK_LEN].copy_from_slice(&tag.record());
    }

    #[test]
    fn disk_check_accepts_acknowledged_or_newer_records() {
        let (ledger, mut disk) = two_epochs();
        assert_eq!(ledger.check(&disk), Ok(()));
        write(&mut disk, tag(2, 5000));
        write(&mut disk, tag(3, 5000 + 1));
        assert_eq!((ledger.check(&disk), ledger.acknowledged), (Ok(()), 5000));
    }

    #[test]
    fn lost_record_is_detected() {
        let (ledger, mut disk) = two_epochs();
        let before = tag(1, 4999 - 2048);
        write(&mut disk, before);
        let lost = Damage::Lost { acknowledged: tag(2, 4999), there: before };
        assert_eq!(ledger.check(&disk), Err(lost));
    }

    #[test]
    fn stale_write_is_detected() {
        let (ledger, mut disk) = two_epochs();
        // This write was in flight when epoch 2 started at the same record number, and was never
        // acknowledged.
        let late = tag(1, 3000);
        write(&mut disk, late);
        let stale = Damage::Stale { acknowledged: tag(2, 3000), there: late };
        assert_eq!(ledger.check(&disk), Err(stale));
        assert!(stale.to_string().contains("overwritten by an older claim"));
    }

    #[test]
    fn acknowledged_writes_are_counted_once_and_failed_writes_ignored() {
        let folder = tempfile::tempdir().unwrap();
        let answers = Answers::new(folder.path());
        let answer = |number, error| Answer { at: u64::MAX - 1, number, error };
        let bytes = [answer(7, 0), answer(8, 5)].map(Answer::bytes).concat();
        std::fs::write(answers.file(3), &bytes).unwrap();
        let mut ledger = Ledger::new();
        ledger.update(&answers);
        ledger.update(&answers);
        assert_eq!((answers.newest(), ledger.acknowledged, ledger.blocks[7][0]), (3, 1, tag(3, 7)));
        assert_eq!(answers.of(3, 1), [answer(8, 5)]);
    }
}
