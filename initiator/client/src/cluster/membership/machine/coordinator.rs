//! Coordinators: small LUNs that break the tie between two halves of a cluster.
//!
//! The first block of each coordinator holds a [`Record`] of the nodes that last won it, and their epoch. A
//! proposer replaces it with COMPARE AND WRITE, which it may do only with a higher epoch and at least one
//! node in common with the record. So only one half wins, and the other can win later only if a node of the
//! first has joined it, which ends the first half's view. The winner needs a majority of the coordinators.
//!
//! If the proposer's last view is newer than the record and overlaps it, that view counts instead: the
//! overlapping nodes accepted it, and the coordinator merely missed the update.
//!
//! Preempting registrations, as other clusters do, would be unsafe. A fenced node must register again when it
//! returns, and if that command is delayed past a second fence, both halves win. A delayed COMPARE AND WRITE
//! just fails.
//!
//! If all nodes in a record are gone for good, an operator must zero the block.
//!
//! A node without state *surveys* the coordinators. Finding them unused does not prove that no view exists,
//! because a majority forms views even if it cannot record them. So the survey also increments a counter on a
//! majority of the coordinators, and the counter selects a range of epochs above all earlier ones. It is
//! stored as a record of all voters with an epoch of round zero, which any proposal may replace.

use std::collections::BTreeSet;
use std::num::NonZeroU16;

use bytes::{Buf, BufMut, TryGetError};
use lunkeep_common::claim_format::{COORDINATOR_MAGIC as MAGIC, COORDINATOR_OWNERS_AT};

use super::identity::SURVEY_EPOCH;
use super::state::{Proposal, epoch};
use crate::cluster::keys::NodeId;
use crate::limits::{COORDINATOR_ROUNDS_MAX, NODES_MAX};

/// The encoded length of a record. It fits the smallest block, of 512 bytes.
const LEN: usize = 24 + 2 * NODES_MAX;
const _: () = assert!(LEN == COORDINATOR_OWNERS_AT);
/// The rounds in each survey's range of epochs. They must last until a view is recorded.
const ROUNDS_PER_SURVEY: u64 = 1 << 15;
/// Keeps rounds well below 2^21, where the versions of operators' commands stop increasing with them.
const SURVEYS_MAX: u64 = 32;

/// The content of a coordinator LUN's first block: the set of nodes whose proposal was last written there.
///
/// | Bytes | Field (big-endian) |
/// |---|---|
/// | 0 to 7 | `LKCOORD1` |
/// | 8 to 15 | epoch |
/// | 16 to 17 | tag of the cluster |
/// | 18 to 19 | number of nodes |
/// | 20 to 147 | the nodes, two bytes each |
/// | 148 to 151 | CRC-32C of all before |
///
/// A block of zeroes means that the coordinator is unused. The rest of the block may identify the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The cluster's tag.
    pub cluster: NonZeroU16,
    /// The epoch of the membership view or proposal that was written to this coordinator LUN.
    pub epoch: u64,
    /// The voting nodes.
    pub nodes: BTreeSet<NodeId>,
}

impl Record {
    /// Encodes the record, padded to one block.
    #[must_use]
    pub fn encode(&self, block_len: u32) -> Vec<u8> {
        let mut out = Vec::with_capacity(LEN);
        out.put_slice(MAGIC);
        out.put_u64(self.epoch);
        out.put_u16(self.cluster.get());
        out.put_u16(u16::try_from(self.nodes.len()).unwrap_or(u16::MAX));
        self.nodes.iter().for_each(|node| out.put_u16(node.number()));
        out.resize(LEN - 4, 0);
        out.put_u32(crc32c::crc32c(&out));
        out.resize(usize::try_from(block_len).unwrap_or(LEN).max(LEN), 0);
        out
    }

    /// Decodes a block. Returns `None` if it is all zeroes.
    ///
    /// # Errors
    /// Fails if the block holds anything but zeroes or a valid record.
    pub fn decode(block: &[u8]) -> Result<Option<Self>, ForeignBlock> {
        if block.len() >= LEN && block.iter().all(|&byte| byte == 0) {
            return Ok(None);
        }
        let (checked, mut sum) = block.split_at_checked(LEN - 4).ok_or(ForeignBlock)?;
        if sum.try_get_u32().ok() != Some(crc32c::crc32c(checked)) {
            return Err(ForeignBlock);
        }
        let fields = checked.strip_prefix(MAGIC).ok_or(ForeignBlock)?;
        Self::fields(fields).ok().flatten().map(Some).ok_or(ForeignBlock)
    }

    fn fields(mut fields: &[u8]) -> Result<Option<Self>, TryGetError> {
        let epoch = fields.try_get_u64()?;
        let cluster = NonZeroU16::new(fields.try_get_u16()?);
        let mut nodes = BTreeSet::new();
        for _ in 0..fields.try_get_u16()? {
            let Some(node) = NodeId::new(fields.try_get_u16()?) else { return Ok(None) };
            nodes.insert(node);
        }
        Ok(cluster.map(|cluster| Self { cluster, epoch, nodes }))
    }
}

/// The first block of a coordinator holds foreign data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the LUN is not a coordinator of this cluster: its first block contains other data; overwrite it with zeros if it is not needed"
)]
pub struct ForeignBlock;

/// The outcome of a [`Race`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// The proposal's epoch.
    pub epoch: u64,
    /// The number of coordinator LUNs that store the proposal.
    pub won: u16,
    /// The highest epoch read from any coordinator LUN or allocated by a survey, or zero.
    pub newest: u64,
}

/// The next step of a [`Race`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CoordinatorRequest {
    /// Read the coordinator's first block.
    Read {
        /// The coordinator's index.
        coordinator: u8,
    },
    /// COMPARE AND WRITE the coordinator's first block. The result must be durable before the reply.
    Swap {
        /// The coordinator's index.
        coordinator: u8,
        /// The block to compare with.
        expected: Vec<u8>,
        /// The block to write.
        new: Vec<u8>,
    },
    /// The other half of the split cluster wrote its proposal to this coordinator LUN first. Wait for one
    /// failure timeout, so that the other half can win the remaining coordinator LUNs too.
    Yield,
    /// No steps remain. Contains the outcome.
    Done(Verdict),
}

/// The result of a [`CoordinatorRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The block that was read.
    Block(Vec<u8>),
    /// The write or the wait has completed.
    Good,
    /// The comparison failed.
    Miscompare,
    /// A timeout or an error. A write may still take effect.
    Unreachable,
}

/// One attempt to write a membership proposal to the coordinator LUNs. All nodes visit the LUNs in the same
/// order, so the half of a split cluster that is first at one LUN is also first at the next.
#[derive(Debug)]
pub struct Race {
    cluster: NonZeroU16,
    proposal: Proposal,
    coordinators: u8,
    /// The index of the current coordinator.
    at: u8,
    rounds: u32,
    swap: Option<(Vec<u8>, Vec<u8>)>,
    /// The counter value that a survey tries to store.
    survey_number: u64,
    /// A survey writes only after it has found a majority unused, so that retries do not use up the counter.
    survey_writes: bool,
    yielding: bool,
    yielded: bool,
    verdict: Verdict,
}

impl Race {
    /// Starts submitting `proposal`. An agreed view is written to all coordinator LUNs; a tie-break stops
    /// once it has won a majority of them.
    #[must_use]
    pub const fn new(cluster: NonZeroU16, proposal: Proposal, coordinators: u8) -> Self {
        let verdict = Verdict { epoch: proposal.epoch, won: 0, newest: 0 };
        Self {
            cluster,
            proposal,
            coordinators,
            at: 0,
            rounds: 0,
            swap: None,
            survey_number: 1,
            survey_writes: false,
            yielding: false,
            yielded: false,
            verdict,
        }
    }

    /// Returns the next step, which stays the same until [`Race::answer`] is called.
    #[must_use]
    pub fn poll(&self) -> CoordinatorRequest {
        // End a tie-break once we have won a majority of the coordinator LUNs, or no longer can. Giving up
        // early leaves the remaining LUNs to the other half of the split cluster.
        let (of, lost) = (u16::from(self.coordinators), u16::from(self.at).saturating_sub(self.verdict.won));
        let decided = !self.proposal.agreed && (2 * self.verdict.won > of || 2 * lost > of);
        if decided || self.at >= self.coordinators {
            return CoordinatorRequest::Done(self.verdict);
        }
        if self.yielding {
            return CoordinatorRequest::Yield;
        }
        let coordinator = self.at;
        match &self.swap {
            Some((expected, new)) => {
                CoordinatorRequest::Swap { coordinator, expected: expected.clone(), new: new.clone() }
            }
            None => CoordinatorRequest::Read { coordinator },
        }
    }

    /// The outcome if the race ends before its last step. It wins nothing, but reports the epochs read.
    pub(crate) const fn abandon(&self) -> Verdict {
        Verdict { won: 0, ..self.verdict }
    }

    /// Gives up the current coordinator, whose first block is `block`, because it serves another cluster.
    pub(crate) fn skip(&mut self, block: &[u8]) {
        let epoch = Record::decode(block).ok().flatten().map_or(0, |record| record.epoch);
        self.verdict.newest = self.verdict.newest.max(epoch);
        self.next(false);
    }

    /// Supplies the result of the current step.
    pub fn answer(&mut self, reply: &Reply) {
        if std::mem::take(&mut self.yielding) {
            return self.next(false);
        }
        match (self.swap.take(), reply) {
            (None, Reply::Block(block)) => self.read(block),
            (Some(_), Reply::Good) => self.next(true),
            (Some(_), Reply::Miscompare) if self.rounds < COORDINATOR_ROUNDS_MAX => self.rounds += 1,
            _ => self.next(false),
        }
    }

    fn read(&mut self, block: &[u8]) {
        let record = match Record::decode(block) {
            Ok(record) => record,
            Err(ForeignBlock) => return self.next(false),
        };
        let Proposal { epoch, nodes, last_view, .. } = &self.proposal;
        self.verdict.newest = self.verdict.newest.max(record.as_ref().map_or(0, |record| record.epoch));
        if *epoch == SURVEY_EPOCH {
            return self.survey(block, record);
        }
        if let Some(record) = record {
            if record.cluster != self.cluster {
                return self.next(false);
            }
            if record.epoch == *epoch {
                if record.nodes == *nodes {
                    return self.next(true);
                }
                // A reinstalled proposer has reused this epoch. Report the record as newer, to get a new one.
                self.verdict.newest = self.verdict.newest.max(epoch.saturating_add(1));
            }
            let later =
                last_view.as_ref().filter(|(view, of)| *view > record.epoch && !record.nodes.is_disjoint(of));
            let holders = later.map_or(&record.nodes, |(_, nodes)| nodes);
            if record.epoch >= *epoch || holders.is_disjoint(nodes) {
                // Our proposal may not overwrite this coordinator LUN's record, so it loses the tie-break on
                // this LUN. The first time this happens, pause to let the other half of the split cluster
                // write to the next LUN.
                self.yielding = !std::mem::replace(&mut self.yielded, true);
                if !self.yielding {
                    self.next(false);
                }
                return;
            }
        }
        self.replace(block, *epoch);
    }

    /// Increments the survey counter in `block`, unless the coordinator has recorded a view.
    fn survey(&mut self, block: &[u8], record: Option<Record>) {
        let next = record.as_ref().map_or(1, |record| record.epoch.saturating_add(1));
        if next > SURVEYS_MAX || record.is_some_and(|record| record.cluster != self.cluster) {
            self.next(false);
        } else if next > self.survey_number {
            // Start again, because a majority of the coordinators must store the same number.
            (self.survey_number, self.at, self.verdict.won) = (next, 0, 0);
        } else if self.survey_writes {
            self.replace(block, self.survey_number);
        } else {
            self.next(true);
        }
    }

    fn replace(&mut self, block: &[u8], epoch: u64) {
        let block_len = u32::try_from(block.len()).unwrap_or_default();
        let new = Record { cluster: self.cluster, epoch, nodes: self.proposal.nodes.clone() };
        self.swap = Some((block.to_vec(), new.encode(block_len)));
    }

    fn next(&mut self, won: bool) {
        self.verdict.won += u16::from(won);
        self.at += 1;
        self.rounds = 0;
        if self.proposal.epoch == SURVEY_EPOCH && 2 * self.verdict.won > u16::from(self.coordinators) {
            if self.survey_writes {
                let first = epoch(self.survey_number * ROUNDS_PER_SURVEY, 0);
                self.verdict.newest = self.verdict.newest.max(first);
            } else {
                (self.survey_writes, self.at, self.verdict.won) = (true, 0, 0);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: NonZeroU16 = NonZeroU16::MIN;

    fn nodes(numbers: &[u16]) -> BTreeSet<NodeId> {
        numbers.iter().map(|&number| NodeId::new(number).unwrap()).collect()
    }

    fn proposal(epoch: u64, numbers: &[u16], agreed: bool) -> Proposal {
        Proposal { epoch, nodes: nodes(numbers), agreed, last_view: None }
    }

    /// Submits `proposal` to coordinator LUNs whose first blocks are `blocks`. Returns the outcome and the
    /// number of pauses (`CoordinatorRequest::Yield`). An empty block simulates an unreachable LUN.
    fn run(blocks: &mut [Vec<u8>], proposal: Proposal) -> (Verdict, u32) {
        let mut race = Race::new(CLUSTER, proposal, u8::try_from(blocks.len()).unwrap());
        let mut waits = 0;
        loop {
            let reply = match race.poll() {
                CoordinatorRequest::Done(verdict) => return (verdict, waits),
                CoordinatorRequest::Yield => {
                    waits += 1;
                    Reply::Good
                }
                CoordinatorRequest::Read { coordinator } | CoordinatorRequest::Swap { coordinator, .. }
                    if blocks[usize::from(coordinator)].is_empty() =>
                {
                    Reply::Unreachable
                }
                CoordinatorRequest::Read { coordinator } => {
                    Reply::Block(blocks[usize::from(coordinator)].clone())
                }
                CoordinatorRequest::Swap { coordinator, expected, new } => {
                    let block = &mut blocks[usize::from(coordinator)];
                    if *block == expected {
                        *block = new;
                        Reply::Good
                    } else {
                        Reply::Miscompare
                    }
                }
            };
            race.answer(&reply);
        }
    }

    #[test]
    fn record_round_trips_and_detects_corruption() {
        let record = Record { cluster: CLUSTER, epoch: 77, nodes: nodes(&[1, 2, 4095]) };
        let block = record.encode(512);
        assert_eq!((block.len(), Record::decode(&block)), (512, Ok(Some(record))));
        assert_eq!(Record::decode(&[0; 512]), Ok(None));
        for bit in 0..LEN * 8 {
            let mut changed = block.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Record::decode(&changed), Err(ForeignBlock), "bit {bit}");
        }
        assert_eq!(Record::decode(&[1; 512]), Err(ForeignBlock));
        assert_eq!(Record::decode(&[]), Err(ForeignBlock));
    }

    #[test]
    fn partition_loses_tie_break_if_disjoint_from_previous_winner() {
        let mut blocks = vec![vec![0; 512]; 3];
        assert_eq!(run(&mut blocks, proposal(5, &[1, 2], false)).0.won, 2);
        let (lost, waits) = run(&mut blocks, proposal(6, &[3, 4], false));
        assert_eq!((lost.won, lost.newest, waits), (0, 5, 1));
        assert_eq!(run(&mut blocks, proposal(7, &[2, 3], false)).0.won, 2);
        assert_eq!(run(&mut blocks, proposal(8, &[3, 4], false)).0.won, 2);
    }

    /// The coordinator LUN's record lists only node 1, at epoch 5. Node 2 can still win the tie-break if it
    /// has since been in a membership view with node 1.
    #[test]
    fn tie_break_tolerates_a_coordinator_that_missed_an_update() {
        let after = |view: u64, of: &[u16], epoch: u64, numbers: &[u16]| Proposal {
            last_view: Some((view, nodes(of))),
            ..proposal(epoch, numbers, false)
        };
        let cases = [
            (after(6, &[1, 2], 7, &[2]), 1, "a newer view that includes node 1 must win"),
            (after(4, &[1, 2], 7, &[2]), 0, "a view older than the record must lose"),
            (after(6, &[2, 3], 7, &[2]), 0, "a view without node 1 must lose"),
            (after(6, &[1, 2], 7, &[3]), 0, "a proposer outside the view must lose"),
        ];
        for (proposal, won, why) in cases {
            let mut blocks = vec![vec![0; 512]];
            assert_eq!(run(&mut blocks, self::proposal(5, &[1], false)).0.won, 1);
            assert_eq!(run(&mut blocks, proposal).0.won, won, "{why}");
        }
    }

    #[test]
    fn each_survey_allocates_higher_epochs_until_a_view_is_recorded() {
        let survey = || proposal(SURVEY_EPOCH, &[1, 2], false);
        let mut blocks = vec![vec![0; 512]; 3];
        for (number, unreachable) in [(1, 0), (2, 1), (3, 2)] {
            let saved = std::mem::take(&mut blocks[unreachable]);
            let (verdict, _) = run(&mut blocks, survey());
            assert_eq!((verdict.won, verdict.newest), (2, number << 27));
            blocks[unreachable] = saved;
        }
        assert_eq!(run(&mut blocks, proposal(epoch(1, 2), &[2], false)).0.won, 2);
        assert_eq!(run(&mut blocks, survey()).0.won, 0);
    }

    #[test]
    fn survey_of_a_minority_allocates_no_epochs() {
        let mut blocks = vec![vec![0; 512], Vec::new(), Vec::new()];
        let (verdict, _) = run(&mut blocks, proposal(SURVEY_EPOCH, &[1, 2], false));
        assert_eq!((verdict.won, verdict.newest), (1, 0));
        assert_eq!(blocks[0], [0; 512]);
    }

    #[test]
    fn survey_fails_once_the_counter_is_used_up() {
        let mut blocks = vec![vec![0; 512]];
        let won = (0..40).map(|_| run(&mut blocks, proposal(SURVEY_EPOCH, &[1, 2], false)).0.won);
        assert_eq!(won.sum::<u16>(), 32);
    }

    #[test]
    fn agreed_membership_is_written_to_all_coordinator_luns() {
        let mut blocks = vec![vec![0; 512]; 3];
        assert_eq!(run(&mut blocks, proposal(5, &[1, 2, 3], true)).0.won, 3);
        assert_eq!(run(&mut blocks, proposal(5, &[1, 2, 3], true)).0.won, 3, "repeating the write failed");
        let (late, _) = run(&mut blocks, proposal(4, &[1, 2], false));
        assert_eq!((late.won, late.newest), (0, 5));
    }

    /// A coordinator LUN is unusable if it is unreachable, or holds unrelated data or another cluster's
    /// record.
    #[test]
    fn tie_break_cannot_be_won_on_unusable_luns() {
        let foreign = Record { cluster: NonZeroU16::MAX, epoch: 1, nodes: nodes(&[1]) }.encode(512);
        let mut blocks = vec![vec![7; 512], Vec::new(), foreign.clone()];
        assert_eq!(run(&mut blocks, proposal(5, &[1], false)).0.won, 0);
        assert_eq!(blocks, [vec![7; 512], Vec::new(), foreign]);
    }
}
