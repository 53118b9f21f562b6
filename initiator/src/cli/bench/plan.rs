//! Generates the addresses and directions of each session's commands.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use clap::ValueEnum;

use super::Arguments;
use crate::cli::failure::Failure;
use crate::cli::size;
use crate::cli::transfer::Unit;
use crate::iscsi::commands::{CommandError, Operation, Read, Request, Write};
use crate::random::Random;

/// The default of `--read-share`.
const READ_SHARE: u8 = 70;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "lower")]
pub(super) enum Pattern {
    /// Sequential reads.
    SeqRead,
    /// Sequential writes.
    SeqWrite,
    /// Random reads.
    RandRead,
    /// Random writes.
    RandWrite,
    /// Random writes with FUA (force unit access).
    FuaWrite,
    /// Random reads and writes.
    Mixed,
}

impl Pattern {
    pub(super) const fn writes(self) -> bool {
        !matches!(self, Self::SeqRead | Self::RandRead)
    }

    const fn is_sequential(self) -> bool {
        matches!(self, Self::SeqRead | Self::SeqWrite)
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::SeqRead => "seqread",
            Self::SeqWrite => "seqwrite",
            Self::RandRead => "randread",
            Self::RandWrite => "randwrite",
            Self::FuaWrite => "fuawrite",
            Self::Mixed => "mixed",
        })
    }
}

/// The workload of all sessions, validated against the LUN.
#[derive(Debug)]
pub(super) struct Plan {
    pattern: Pattern,
    /// Percentage of reads.
    read_share: u64,
    block_len: u32,
    /// Blocks per command.
    blocks: u32,
    /// The size of the tested range (`--span`), in units of one command's transfer length.
    pub(super) slots: u64,
    sessions: u64,
    seed: u64,
    depth: usize,
    data: Arc<Bytes>,
}

impl Plan {
    pub(super) fn new(arguments: &Arguments, unit: Unit, seed: u64) -> Result<Self, Failure> {
        let Unit { block_len, len, longest, .. } = unit;
        let size = arguments.block_size;
        if size == 0 || !size.is_multiple_of(block_len.into()) {
            return Err(Failure::usage(format!(
                "--request-size {size} is not a multiple of the LUN's {block_len} byte blocks"
            )));
        }
        let blocks = u32::try_from(size / u64::from(block_len)).unwrap_or(u32::MAX);
        if blocks > longest {
            let most = size::show(u64::from(longest) * u64::from(block_len));
            return Err(Failure::usage(format!(
                "the LUN accepts at most {most} per command; reduce --request-size"
            )));
        }
        let span = arguments.span.unwrap_or(len);
        if span > len {
            return Err(Failure::usage(format!(
                "--span goes beyond the end of the LUN, which has {len} bytes"
            )));
        }
        let (slots, sessions) = (span / size, u64::from(arguments.sessions));
        if slots < sessions {
            return Err(Failure::usage(format!(
                "a span of {span} bytes has no room for a block of {size} bytes per session"
            )));
        }
        let mut random = Random(seed);
        let data: Vec<u8> = (0..size.div_ceil(8)).flat_map(|_| random.next().to_le_bytes()).collect();
        let read_share = match arguments.pattern {
            Pattern::SeqRead | Pattern::RandRead => 100,
            Pattern::SeqWrite | Pattern::RandWrite | Pattern::FuaWrite => 0,
            Pattern::Mixed => arguments.read_share.unwrap_or(READ_SHARE).into(),
        };
        Ok(Self {
            pattern: arguments.pattern,
            read_share,
            block_len,
            blocks,
            slots,
            sessions,
            seed: random.next(),
            depth: usize::from(arguments.queue_depth),
            // The data was generated in units of eight bytes, so trim it to the command size.
            data: Arc::new(Bytes::from(data).slice(..usize::try_from(size).unwrap_or(0))),
        })
    }

    /// The workload of one session.
    pub(super) fn share(&self, session: u16) -> Workload {
        let begin = self.slots * u64::from(session) / self.sessions;
        let end = self.slots * (u64::from(session) + 1) / self.sessions;
        let mut random = Random(self.seed ^ (u64::from(session) << 32));
        random.next();
        Workload {
            sequential: self.pattern.is_sequential().then_some(Sequence { begin, end, next: begin }),
            slots: self.slots,
            read_share: self.read_share,
            force_unit_access: self.pattern == Pattern::FuaWrite,
            block_len: self.block_len,
            blocks: self.blocks,
            depth: self.depth,
            random,
            data: Bytes::clone(&self.data),
        }
    }

    /// Bytes per command.
    pub(super) fn block_size(&self) -> u64 {
        u64::from(self.blocks) * u64::from(self.block_len)
    }
}

/// The part of the tested range that one session accesses sequentially, wrapping around at the end.
#[derive(Debug)]
struct Sequence {
    begin: u64,
    end: u64,
    next: u64,
}

/// An endless stream of commands for one session.
#[derive(Debug)]
pub(super) struct Workload {
    sequential: Option<Sequence>,
    slots: u64,
    read_share: u64,
    force_unit_access: bool,
    block_len: u32,
    blocks: u32,
    pub(super) depth: usize,
    random: Random,
    data: Bytes,
}

/// The direction of a command's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    Read,
    Write,
}

impl Workload {
    /// Returns the next command's direction, and its offset in units of the command size.
    pub(super) fn next(&mut self) -> (Direction, u64) {
        let slot = match &mut self.sequential {
            Some(sequence) => {
                let slot = sequence.next;
                sequence.next = if slot + 1 < sequence.end { slot + 1 } else { sequence.begin };
                slot
            }
            None => self.random.below(self.slots),
        };
        let reads = match self.read_share {
            0 => false,
            100 => true,
            share => self.random.below(100) < share,
        };
        (if reads { Direction::Read } else { Direction::Write }, slot)
    }

    pub(super) fn request(&self, direction: Direction, slot: u64) -> Result<Request, CommandError> {
        let (lba, blocks, block_len) = (slot * u64::from(self.blocks), self.blocks, self.block_len);
        match direction {
            Direction::Read => Read { lba, blocks, block_len, force_unit_access: false }.request(),
            Direction::Write => {
                Write { lba, data: self.data.clone(), block_len, force_unit_access: self.force_unit_access }
                    .request()
            }
        }
    }

    /// Bytes per command.
    pub(super) fn len(&self) -> u64 {
        u64::from(self.blocks) * u64::from(self.block_len)
    }
}
