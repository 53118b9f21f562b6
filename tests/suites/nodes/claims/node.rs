//! A simulated node: the state machine under test, and a claim user that writes tagged blocks.

use std::collections::BTreeMap;

use bytes::Bytes;
use lunkeep_common::scsi::persistent::Key;
use lunkeep_common::scsi::{Sense, SenseKey, Status};
use lunkeep_initiator::cluster::claim::{Answer, Command, CommandId, Config, Machine, Mode, NodeId, Permit};
use lunkeep_initiator::iscsi::commands::Completion;

use super::target::BLOCK_LEN;

/// Identifies the write that produced a block. `number` increases within a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(super) struct Tag {
    pub(super) epoch: u32,
    pub(super) number: u32,
    pub(super) node: u32,
}

impl Tag {
    pub(super) fn encode(self) -> Bytes {
        let words = [self.epoch, self.number, self.node].map(u32::to_be_bytes).concat();
        let len = BLOCK_LEN as usize;
        Bytes::from(words.repeat(len.div_ceil(words.len()))).slice(..len)
    }

    pub(super) fn decode(block: &[u8]) -> Self {
        let word = |at: usize| u32::from_be_bytes(block[at..at + 4].try_into().unwrap());
        Self { epoch: word(0), number: word(4), node: word(8) }
    }
}

/// State of a write.
#[derive(Clone, Debug)]
pub(super) enum WriteState {
    /// The write has passed the node's own check of its claim, but has not been sent yet.
    Permitted(Option<Permit>),
    Sent {
        session: u64,
    },
    /// Sent, and being aborted.
    Aborting,
    /// No longer in flight and not known to have completed, so it must be resent.
    NeedsResend,
}

#[derive(Clone, Debug)]
pub(super) struct Write {
    pub(super) tag: Tag,
    pub(super) sending: WriteState,
}

/// The purpose of an outstanding command.
#[derive(Clone, Debug)]
pub(super) enum Purpose {
    Claim(CommandId, Command),
    /// A read or write of one copy of the claim record.
    Record {
        id: CommandId,
        command: Command,
        lba: u64,
    },
    Write {
        block: u64,
        tag: Tag,
    },
    Read,
    /// ABORT TASK SET, which ends all of the node's commands.
    Aborted,
    /// The response is ignored.
    Nothing,
}

pub(super) struct Node {
    pub(super) machine: Machine,
    pub(super) writes: BTreeMap<u64, Write>,
    pub(super) write_sequence: u32,
    pub(super) epoch: u32,
    pub(super) reading: bool,
    /// Whether the node is waiting for ABORT TASK SET to complete before it resumes a suspended claim.
    pub(super) aborting: bool,
    /// The reservation key of the LUN's holder, as reported by this node's last failed claim attempt.
    pub(super) seen: Option<Key>,
    pub(super) draining: bool,
    /// Negative control: the node ignores its registrations at other target ports.
    pub(super) ignores_other_ports: bool,
    /// Whether the node has begun to park its claim.
    pub(super) parking: bool,
    /// The block number and data of each copy of the claim record that the node has read.
    pub(super) copies: Vec<(u64, Vec<u8>)>,
    /// The LUN's content identifier at the time the node read the claim record.
    pub(super) content: u64,
    /// The highest epoch granted to any node before this node began its claim attempt.
    pub(super) floor: u32,
    /// Whether any node had been granted a whole-disk claim before this node began its claim attempt.
    pub(super) was_exposed: bool,
}

pub(super) fn config(node: usize, incarnation: Option<u32>) -> Config {
    Config {
        cluster: std::num::NonZeroU16::new(0x1ee7).unwrap(),
        node: NodeId::new(u16::try_from(node).unwrap()).unwrap(),
        mode: match incarnation {
            Some(incarnation) => Mode::Shared { incarnation },
            None => Mode::Exclusive { fence_reads: true },
        },
        block_len: BLOCK_LEN,
    }
}

impl Node {
    /// Creates a node with empty state. `shared` selects shared claims.
    pub(super) fn new(number: usize, shared: bool) -> Self {
        Self {
            machine: Machine::new(config(number, shared.then_some(0))),
            writes: BTreeMap::new(),
            write_sequence: 0,
            epoch: 0,
            reading: false,
            aborting: false,
            seen: None,
            draining: false,
            ignores_other_ports: false,
            parking: false,
            copies: Vec::new(),
            content: 0,
            floor: 0,
            was_exposed: false,
        }
    }
}

/// Converts a device server completion to the initiator's type.
pub(super) fn completion(of: lunkeep_target::device::Completion) -> Completion {
    let format = of.sense_format;
    Completion {
        status: of.status,
        sense: of.sense.map(|sense| Bytes::from(sense.encode(format))).unwrap_or_default(),
        data: of.data_in,
        residual: lunkeep_common::pdu::scsi_response::Residual::None,
    }
}

/// The outcome of a write, as the simulated application sees it.
pub(super) enum IoOutcome {
    Done,
    Conflict,
    Attention(lunkeep_common::scsi::Asc),
    Failed,
}

pub(super) fn io_outcome(completion: &Completion) -> IoOutcome {
    match (completion.status, completion.decoded_sense()) {
        (Status::Good, _) => IoOutcome::Done,
        (Status::ReservationConflict, _) => IoOutcome::Conflict,
        (Status::CheckCondition, Some(Sense { key: SenseKey::UnitAttention, asc, .. })) => {
            IoOutcome::Attention(asc)
        }
        _ => IoOutcome::Failed,
    }
}

/// Fakes a successful response to a claim command that a negative control skips.
pub(super) fn fake_success(command: &Command) -> Answer {
    match command {
        Command::ReadRecord => Answer::Block(vec![0; BLOCK_LEN as usize]),
        _ => Answer::Good,
    }
}
