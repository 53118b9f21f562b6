//! Checks the simulation's invariants against the medium's full write history, which reveals violations that
//! reads would miss.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::super::RequestId;
use super::medium::{BLOCK, BLOCKS, Device, Entry};
use crate::block::io::{Cause, Io, IoError, Outcome};

/// A submitted request, with the timing and result that its caller observed.
#[derive(Clone, Debug)]
struct Record {
    io: Io,
    submitted: Instant,
    answered: Option<(Instant, Fate)>,
    /// For a flush, the block versions that must be durable when it completes.
    covers: [u64; BLOCKS],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Done,
    NotDone,
    Unknown,
}

#[derive(Debug, Default)]
pub(super) struct Oracle {
    records: HashMap<RequestId, Record>,
    acknowledged: [u64; BLOCKS],
    pub(super) wrong: Vec<String>,
    pub(super) done: u64,
    pub(super) unknown: u64,
    pub(super) longest: Duration,
}

/// The blocks that a write changes, with their new values.
pub(super) fn written_blocks(io: &Io) -> Vec<(usize, u64)> {
    match io {
        Io::Write { offset, data, .. } | Io::CompareAndWrite { offset, data, .. } => {
            let first = usize::try_from(*offset).unwrap() / BLOCK;
            let value = |chunk: &[u8]| u64::from_be_bytes(chunk.try_into().unwrap());
            (first..).zip(data.chunks(BLOCK).map(value)).collect()
        }
        _ => Vec::new(),
    }
}

impl Oracle {
    pub(super) fn submitted(&mut self, id: RequestId, io: &Io, at: Instant) {
        let covers = self.acknowledged;
        self.records.insert(id, Record { io: io.clone(), submitted: at, answered: None, covers });
    }

    /// Records that the caller dropped request `id`, so that its outcome is unknown.
    pub(super) fn abandoned(&mut self, id: RequestId, at: Instant) {
        if let Some(record) = self.records.get_mut(&id) {
            record.answered = Some((at, Fate::Unknown));
        }
    }

    pub(super) fn answered(
        &mut self,
        id: RequestId,
        result: &Result<Bytes, IoError>,
        device: &Device,
        at: Instant,
        limit: Duration,
    ) {
        let Some(record) = self.records.get_mut(&id) else { return };
        let fate = match result {
            Ok(_) => Fate::Done,
            Err(error) if error.outcome == Outcome::NotDone => Fate::NotDone,
            Err(_) => Fate::Unknown,
        };
        record.answered = Some((at, fate));
        self.done += u64::from(fate == Fate::Done);
        self.unknown += u64::from(fate == Fate::Unknown);
        let took = at - record.submitted;
        self.longest = self.longest.max(took);
        if took > limit {
            self.wrong.push(format!("{:?} took {took:?}", record.io));
        }
        let (record, mut wrong) = (record.clone(), Vec::new());
        match (&record.io, result) {
            (Io::Read { offset, .. }, Ok(data)) => {
                let first = usize::try_from(*offset).unwrap() / BLOCK;
                for (block, chunk) in (first..).zip(data.chunks(BLOCK)) {
                    let value = u64::from_be_bytes(chunk.try_into().unwrap());
                    if !block_held_value(&device.log[block], value, record.submitted, at) {
                        wrong.push(format!("block {block}: {value} was read, and was not there"));
                    }
                }
            }
            (Io::Flush, Ok(_)) => {
                for block in 0..BLOCKS {
                    if device.durable[block].1 < record.covers[block] {
                        wrong.push(format!(
                            "block {block}: flushed, and what was acknowledged is not durable"
                        ));
                    }
                }
            }
            (Io::Flush, Err(IoError { cause: Cause::CacheLost, .. })) => {
                let pending = self.records.values_mut().filter(|other| other.answered.is_none());
                for versions in pending.map(|other| &mut other.covers).chain([&mut self.acknowledged]) {
                    for (version, log) in versions.iter_mut().zip(&device.log) {
                        *version = surviving_version(log, *version);
                    }
                }
            }
            (_, Ok(_)) => {
                for (block, value) in written_blocks(&record.io) {
                    let written = |entry: &&Entry| entry.value == value && !entry.reverted;
                    let Some(entry) = device.log[block].iter().rev().find(written) else {
                        wrong.push(format!("block {block}: {value} was acknowledged and never written"));
                        continue;
                    };
                    self.acknowledged[block] = self.acknowledged[block].max(entry.version);
                    if record.io.is_durable() && device.durable[block].1 < entry.version {
                        wrong.push(format!(
                            "block {block}: {value} was acknowledged, and is not on stable storage"
                        ));
                    }
                }
            }
            _ => {}
        }
        self.wrong.extend(wrong);
    }

    /// Runs the final checks at the end of the simulation.
    pub(super) fn check_final_state(&mut self, device: &Device) {
        let mut writes: HashMap<u64, &Record> = HashMap::new();
        for record in self.records.values() {
            writes.extend(written_blocks(&record.io).into_iter().map(|(_, value)| (value, record)));
            if record.answered.is_none() {
                self.wrong.push(format!("{:?} was never answered", record.io));
            }
        }
        for (block, log) in device.log.iter().enumerate() {
            // Split the block's history at each cache loss and check the parts separately, because a cache
            // loss legitimately brings back older data.
            for epoch in log.split(|entry| entry.reverted) {
                let mut values: Vec<u64> = epoch.iter().map(|entry| entry.value).collect();
                values.dedup();
                for (index, &value) in values.iter().enumerate() {
                    let Some(record) = writes.get(&value) else { continue };
                    if matches!(record.answered, Some((_, Fate::NotDone))) {
                        self.wrong.push(format!("block {block}: {value} was not done, and is there"));
                    }
                    if values[..index].contains(&value) {
                        self.wrong.push(format!("block {block}: {value} came back"));
                    }
                    let overtaken = |newer: &u64| {
                        let Some((answered, Fate::Done)) = record.answered else { return false };
                        writes.get(newer).is_some_and(|newer| newer.submitted > answered)
                    };
                    if let Some(newer) = values[..index].iter().find(|value| overtaken(value)) {
                        self.wrong.push(format!("block {block}: {value} overtook {newer}, which was newer"));
                    }
                }
            }
        }
    }
}

/// Returns `version`, or the older one to which a cache loss has since reverted the block. A later write does
/// not bring the lost version back.
fn surviving_version(log: &[Entry], version: u64) -> u64 {
    log.iter().map(|entry| entry.version).skip_while(|other| *other != version).min().unwrap_or(version)
}

/// Whether a block held `value` at any time from `from` to `to`.
fn block_held_value(log: &[Entry], value: u64, from: Instant, to: Instant) -> bool {
    log.iter().enumerate().any(|(index, entry)| {
        let until = log.get(index + 1).map(|next| next.at);
        entry.value == value && entry.at <= to && until.is_none_or(|until| until >= from)
    })
}
