//! The simulated device: 8-byte blocks, a volatile cache, stepwise tasks and unit attentions.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use bytes::Bytes;
use lunkeep_common::pdu::scsi_response::Residual;
use lunkeep_common::scsi::{Asc, Cdb, Sense, SenseFormat, SenseKey, Status};

use super::super::CommandId;
use crate::iscsi::commands::{Completion, Request, Transfer};

pub(super) const BLOCKS: usize = 16;
pub(super) const BLOCK: usize = 8;

/// One value in a block's history.
#[derive(Clone, Copy, Debug)]
pub(super) struct Entry {
    pub(super) value: u64,
    pub(super) version: u64,
    pub(super) at: Instant,
    /// This entry is an older value that the block reverted to when the cache was lost.
    pub(super) reverted: bool,
}

/// A command that the device has received and not yet completed.
#[derive(Clone, Debug)]
pub(super) struct Task {
    pub(super) cdb: Cdb,
    pub(super) data: Bytes,
    /// Blocks still to be written, in order.
    pub(super) left: VecDeque<(usize, u64)>,
    pub(super) begun: bool,
    /// A snapshot of all blocks from when the command began. SYNCHRONIZE CACHE makes only this snapshot
    /// durable.
    covers: [(u64, u64); BLOCKS],
}

#[derive(Debug)]
pub(super) struct Device {
    pub(super) now: [(u64, u64); BLOCKS],
    pub(super) durable: [(u64, u64); BLOCKS],
    pub(super) log: Vec<Vec<Entry>>,
    pub(super) tasks: BTreeMap<(u64, CommandId), Task>,
    pub(super) attentions: VecDeque<Asc>,
    /// The next command gets a deferred write error.
    lost_write: bool,
    version: u64,
}

fn block(lba: u64) -> usize {
    usize::try_from(lba).unwrap()
}

fn values(data: &[u8]) -> impl Iterator<Item = u64> {
    data.chunks(BLOCK).map(|chunk| u64::from_be_bytes(chunk.try_into().unwrap()))
}

impl Device {
    pub(super) fn new(at: Instant) -> Self {
        let log = vec![vec![Entry { value: 0, version: 0, at, reverted: false }]; BLOCKS];
        Self {
            now: [(0, 0); BLOCKS],
            durable: [(0, 0); BLOCKS],
            log,
            tasks: BTreeMap::new(),
            attentions: VecDeque::new(),
            lost_write: false,
            version: 0,
        }
    }

    pub(super) fn take(&mut self, key: (u64, CommandId), request: &Request) {
        let (_, cdb) = Cdb::parse(&request.cdb).unwrap();
        let data = match &request.transfer {
            Transfer::Out(data) => data.clone(),
            _ => Bytes::new(),
        };
        self.tasks.insert(key, Task { cdb, data, left: VecDeque::new(), begun: false, covers: self.now });
    }

    /// Runs one step of a task. Returns its completion after the last step.
    pub(super) fn step(&mut self, key: (u64, CommandId), at: Instant) -> Option<Completion> {
        if let Some(asc) =
            self.tasks.get(&key).filter(|task| !task.begun).and_then(|_| self.attentions.pop_front())
        {
            self.tasks.remove(&key);
            return Some(check(&Sense::unit_attention(asc)));
        }
        if self.lost_write && self.tasks.get(&key).is_some_and(|task| !task.begun) {
            self.lost_write = false;
            self.tasks.remove(&key);
            let sense = Sense::new(SenseKey::MediumError, Asc::WRITE_ERROR);
            return Some(check(&Sense { deferred: true, ..sense }));
        }
        let task = self.tasks.get_mut(&key)?;
        if !std::mem::replace(&mut task.begun, true) {
            task.covers = self.now;
            let blocks: Vec<(usize, u64)> = match &task.cdb {
                Cdb::Write(w) => (block(w.lba)..).zip(values(&task.data)).collect(),
                Cdb::WriteSame(w) => (block(w.lba)..).take(w.blocks as usize).map(|at| (at, 0)).collect(),
                Cdb::CompareAndWrite(c) => {
                    let (expected, data) = task.data.split_at(task.data.len() / 2);
                    let found =
                        (block(c.lba)..).zip(values(expected)).all(|(at, value)| self.now[at].0 == value);
                    if !found {
                        self.tasks.remove(&key);
                        let sense = Sense::new(SenseKey::Miscompare, Asc::MISCOMPARE_DURING_VERIFY);
                        return Some(check(&sense));
                    }
                    // Write all blocks in one step, because COMPARE AND WRITE is atomic.
                    let (all, durable): (Vec<_>, _) =
                        ((block(c.lba)..).zip(values(data)).collect(), c.force_unit_access);
                    for (block, value) in all {
                        self.put(block, value, at);
                        if durable {
                            self.durable[block] = self.now[block];
                        }
                    }
                    Vec::new()
                }
                _ => Vec::new(),
            };
            self.tasks.get_mut(&key)?.left = blocks.into();
            return None;
        }
        if let Some((block, value)) = task.left.pop_front() {
            self.put(block, value, at);
            return None;
        }
        let task = self.tasks.remove(&key)?;
        let mut data = Bytes::new();
        match task.cdb {
            Cdb::SynchronizeCache(_) => {
                for (durable, covered) in self.durable.iter_mut().zip(task.covers) {
                    *durable = std::cmp::max_by_key(*durable, covered, |(_, version)| *version);
                }
            }
            Cdb::Write(w) if w.force_unit_access => {
                for at in block(w.lba)..block(w.lba) + w.blocks as usize {
                    self.durable[at] = self.now[at];
                }
            }
            Cdb::Read(r) => {
                let range = block(r.lba)..block(r.lba) + r.blocks as usize;
                data = self.now[range].iter().flat_map(|(value, _)| value.to_be_bytes()).collect();
            }
            _ => {}
        }
        Some(Completion { status: Status::Good, sense: Bytes::new(), data, residual: Residual::None })
    }

    fn put(&mut self, block: usize, value: u64, at: Instant) {
        self.version += 1;
        self.now[block] = (value, self.version);
        self.log[block].push(Entry { value, version: self.version, at, reverted: false });
    }

    /// Simulates a power loss. `keeps` decides whether each unflushed block survives.
    pub(super) fn restart(&mut self, at: Instant, keeps: impl FnMut() -> bool) {
        self.tasks.clear();
        self.attentions.clear();
        self.attentions.push_back(Asc::POWER_ON);
        self.lost_write = false;
        self.forget(at, keeps);
        self.durable = self.now;
    }

    /// Simulates a failed cache write-back, which causes a deferred error. Does nothing while a command is
    /// executing, because a real device would fail that command instead.
    pub(super) fn lose_writes(&mut self, at: Instant, keeps: impl FnMut() -> bool) {
        if self.tasks.values().all(|task| !task.begun) {
            self.lost_write = true;
            self.forget(at, keeps);
        }
    }

    fn forget(&mut self, at: Instant, mut keeps: impl FnMut() -> bool) {
        for block in 0..BLOCKS {
            if self.now[block].1 > self.durable[block].1 && !keeps() {
                self.now[block] = self.durable[block];
                let (value, version) = self.now[block];
                self.log[block].push(Entry { value, version, at, reverted: true });
            }
        }
    }
}

pub(super) fn status(status: Status) -> Completion {
    Completion { status, sense: Bytes::new(), data: Bytes::new(), residual: Residual::None }
}

pub(super) fn check(sense: &Sense) -> Completion {
    Completion { sense: sense.encode(SenseFormat::Fixed).into(), ..status(Status::CheckCondition) }
}
