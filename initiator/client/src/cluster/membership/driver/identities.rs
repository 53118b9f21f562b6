//! Which disks the coordinators are, and which cluster they serve.
//!
//! A copy of a cluster has the same tag and node IDs, so the [`Record`](super::super::Record) does not tell them
//! apart. A node therefore follows it with the cluster's *marks*, such as the fingerprints of the nodes'
//! initiator ports, and leaves a coordinator alone if it knows none of the marks there.
//!
//! | Bytes of the first block | Field (big-endian) |
//! |---|---|
//! | 152 to 159 | `LKOWNER1` |
//! | 160 to 163 | checksum of the disk's identity |
//! | then | up to 64 marks of four bytes, and zeroes |
//!
//! Marks that were written to another disk do not count, so a copy of the coordinator is free for a copy of the
//! cluster. Releases up to 0.1.3 ignore these bytes, and zero them with each record.

use std::collections::BTreeSet;
use std::sync::Arc;

use lunkeep_common::claim_format::COORDINATOR_OWNERS_AT;
use parking_lot::Mutex;

use crate::limits::NODES_MAX;

const MAGIC: &[u8; 8] = b"LKOWNER1";

/// What a node knows about its coordinators, which are named by index. Clones share their state.
#[derive(Clone, Debug)]
pub struct Identities(Arc<Mutex<Known>>);

#[derive(Debug)]
struct Known {
    marks: Vec<u32>,
    disks: Vec<Option<u32>>,
    unshared: BTreeSet<usize>,
}

impl Identities {
    pub(super) fn new(coordinators: usize) -> Self {
        let known = Known { marks: Vec::new(), disks: vec![None; coordinators], unshared: BTreeSet::new() };
        Self(Arc::new(Mutex::new(known)))
    }

    /// Sets the numbers by which the cluster recognises itself, the most important first.
    pub fn set_marks(&self, marks: impl IntoIterator<Item = u32>) {
        self.0.lock().marks = marks.into_iter().filter(|mark| *mark != 0).collect();
    }

    /// The checksum of each coordinator's identity, once it has been read.
    #[must_use]
    pub fn disks(&self) -> Vec<Option<u32>> {
        self.0.lock().disks.clone()
    }

    pub(super) fn set_disk(&self, coordinator: usize, identity: &str) {
        if let Some(disk) = self.0.lock().disks.get_mut(coordinator) {
            *disk = Some(crc32c::crc32c(identity.as_bytes()));
        }
    }

    /// Sets the coordinators that another node does not use. They break no tie, because that node could win it
    /// elsewhere.
    pub fn set_unshared(&self, coordinators: BTreeSet<usize>) {
        self.0.lock().unshared = coordinators;
    }

    pub(super) fn is_shared(&self, coordinator: usize) -> bool {
        !self.0.lock().unshared.contains(&coordinator)
    }

    /// Whether `block`, the coordinator's first, says that it serves another cluster.
    #[must_use]
    pub fn is_foreign(&self, coordinator: usize, block: &[u8]) -> bool {
        let known = self.0.lock();
        let owners = block.get(COORDINATOR_OWNERS_AT..).unwrap_or_default();
        owners.strip_prefix(known.header(coordinator).as_slice()).is_some_and(|marks| {
            !marks
                .as_chunks::<4>()
                .0
                .iter()
                .any(|mark| known.marks.iter().any(|own| own.to_be_bytes() == *mark))
        })
    }

    /// Adds this cluster's marks to `block`, a new first block for the coordinator.
    pub(super) fn mark(&self, coordinator: usize, block: &mut [u8]) {
        let known = self.0.lock();
        if known.marks.is_empty() {
            return;
        }
        let marks = known.marks.iter().take(NODES_MAX).flat_map(|mark| mark.to_be_bytes());
        let owners = known.header(coordinator).into_iter().chain(marks);
        block.iter_mut().skip(COORDINATOR_OWNERS_AT).zip(owners).for_each(|(to, byte)| *to = byte);
    }
}

impl Known {
    fn header(&self, coordinator: usize) -> Vec<u8> {
        let disk = self.disks.get(coordinator).copied().flatten().unwrap_or_default();
        [&MAGIC[..], &disk.to_be_bytes()].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORED: &[u8] = include_bytes!("../../../../testdata/coordinator-owners-1.bin");

    fn node(disk: &str, marks: &[u32]) -> Identities {
        let identities = Identities::new(1);
        identities.set_disk(0, disk);
        identities.set_marks(marks.iter().copied());
        identities
    }

    #[test]
    fn marks_keep_their_stored_form() {
        let mut block = STORED.to_vec();
        block[COORDINATOR_OWNERS_AT..].fill(0);
        node("naa.1", &[7, 0x8000_0009]).mark(0, &mut block);
        assert_eq!(block, STORED);
        assert_eq!(crate::cluster::membership::Record::decode(STORED).unwrap().unwrap().epoch, 4097);
    }

    #[test]
    fn coordinator_is_foreign_only_with_unknown_marks_for_this_disk() {
        assert!(node("naa.1", &[0, 8]).is_foreign(0, STORED));
        assert!(!node("naa.1", &[8, 0x8000_0009]).is_foreign(0, STORED), "one mark suffices");
        assert!(!node("naa.2", &[8]).is_foreign(0, STORED), "a copy of the disk is free");
        assert!(!node("naa.1", &[8]).is_foreign(0, &[0; 512]));
    }
}
