//! Simulates whole-disk claims on a LUN that grows and is reset, mixed with nodes of release 0.1.0.
//!
//! Nodes read and write the claim record as the claim driver's `metadata` module does. A state machine
//! without a layout represents a node of release 0.1.0.

use lunkeep_initiator::cluster::claim::driver::wire::{self, RecordPlace};
use lunkeep_initiator::cluster::claim::{
    Answer, ClaimKey, ClaimRecord, Command, CommandId, DiskLayout, KeyFlags, KeyKind, LastMib, Phase,
    RecordSite,
};
use lunkeep_initiator::iscsi::commands::Completion;

use super::super::node::{Purpose, Tag};
use super::super::target::{AREA, BLOCK_LEN, DATA_BLOCKS, SessionRequest};
use super::World;

/// Number of extra blocks after [`DATA_BLOCKS`] that are written under a whole-disk claim. They extend into
/// the LUN's last MiB.
const TAIL: u64 = 3;

/// Simulation settings: which nodes run release 0.1.0, and which safeguard is disabled, if any.
#[derive(Clone, Copy, Debug, Default)]
pub(in super::super) struct Layouts {
    /// Nodes `0..legacy_nodes` run version 0.1.0.
    pub(in super::super) legacy_nodes: usize,
    pub(in super::super) without: Option<Safeguard>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in super::super) enum Safeguard {
    /// The target provides a metadata area, which stores the claim record outside the LUN's data.
    Area,
    /// A whole-disk claim does not write a copy of the claim record to the LUN's last MiB.
    RecordOutside,
    /// The target rejects nodes of release 0.1.0 on a whole-disk LUN.
    Guard,
    /// When a node revalidates its claim, it checks that the LUN's content identifier has not changed.
    ContentCheck,
}

impl World {
    fn lacks(&self, safeguard: Safeguard) -> bool {
        self.variant.layouts.is_some_and(|layouts| layouts.without == Some(safeguard))
    }

    pub(super) fn is_legacy(&self, node: usize) -> bool {
        self.variant.layouts.is_some_and(|layouts| node < layouts.legacy_nodes)
    }

    fn is_whole_disk(&self, node: usize) -> bool {
        self.nodes[node].machine.key().is_some_and(|key| KeyFlags::of(key).whole_disk)
    }

    /// Whether the target rejects `node`: it runs release 0.1.0, has no claim, and the LUN has the whole-disk
    /// layout.
    ///
    /// The node may still hold the SCSI reservation, if a delayed write of the claim record changed the
    /// layout after a CLEAR. It then cannot hand the LUN over, so another node has to take over by force.
    pub(super) fn is_locked_out(&self, node: usize) -> bool {
        let idle = matches!(self.nodes[node].machine.phase(), Phase::Idle | Phase::Lost);
        self.is_legacy(node) && idle && is_whole_disk(&self.san.target.block(AREA))
    }

    /// Whether the keys on a shared LUN disagree about its layout, with each other or with the claim record,
    /// and their nodes cannot remove them. A CLEAR during a conversion can cause that. Claims are then
    /// refused until an administrator removes the keys.
    pub(super) fn has_layout_conflict(&self) -> bool {
        let Some((_, healthy)) = &self.settled else { return false };
        let nodes = |whole_disk| {
            let keys = self.san.target.keys().into_iter();
            keys.filter(move |&key| KeyFlags::of(key).whole_disk == whole_disk)
                .filter_map(ClaimKey::of)
                .filter(|claim| claim.kind == KeyKind::Shared)
                .map(|claim| usize::from(claim.node.number()))
        };
        if is_whole_disk(&self.san.target.block(AREA)) {
            return nodes(false).next().is_some();
        }
        let stays = |node| !healthy.contains(&node) || self.is_legacy(node);
        nodes(false).any(stays) && nodes(true).any(stays)
    }

    pub(super) fn start_layouts(&mut self) {
        if self.variant.layouts.is_some() {
            self.san.target.support_claims(!self.lacks(Safeguard::Area), !self.lacks(Safeguard::Guard));
            // Write to the end of the LUN in only half of the runs. The other runs model encrypted volumes,
            // which may leave the end of the LUN blank for a long time.
            self.writes_tail = self.sim.random.one_in(2);
        }
    }

    /// Picks the `DiskLayout` (whole-disk or automatic) that `node` requests in its next claim attempt.
    pub(super) fn choose_layout(&mut self, node: usize) {
        let (floor, was_exposed) = (self.san.target.returned, self.exposed);
        (self.nodes[node].floor, self.nodes[node].was_exposed) = (floor, was_exposed);
        if self.variant.layouts.is_some() && !self.is_legacy(node) {
            let migrates = self.lacks(Safeguard::Area) || self.sim.random.one_in(4);
            self.nodes[node].machine.set_layout(if migrates {
                DiskLayout::WholeDisk
            } else {
                DiskLayout::Auto
            });
        }
    }

    /// The number of blocks that a node writes to.
    pub(super) fn data_blocks(&self, node: usize) -> u64 {
        DATA_BLOCKS + if self.writes_tail && self.is_whole_disk(node) { TAIL } else { 0 }
    }

    /// Simulates an administrator who grows the LUN or resets its content. Only whole-disk LUNs are changed,
    /// because version 0.1.0 supports neither operation.
    pub(super) fn change_lun(&mut self) {
        if !self.exposed || !self.san.target.up || !self.sim.random.one_in(3) {
            return;
        }
        if self.sim.random.one_in(2) {
            self.san.target.grow();
            return self.sim.found.count("grown");
        }
        let before: Vec<_> =
            (0..DATA_BLOCKS + TAIL).map(|block| Tag::decode(&self.san.target.block(block))).collect();
        if self.san.target.replace_content() {
            self.sim.found.count("reset");
            self.acknowledged.clear();
            self.recorded.retain(|&block, _| block == AREA);
            for (block, tag) in (0..).zip(before) {
                let discarded = self.discarded.entry(block).or_default();
                *discarded = tag.max(*discarded);
            }
        }
    }

    /// Handles [`Command::ReadRecord`] and [`Command::WriteRecord`]. Returns whether it consumed the command.
    pub(super) fn send_record(&mut self, node: usize, id: CommandId, command: &Command) -> bool {
        if self.variant.layouts.is_none() {
            return false;
        }
        match command {
            Command::ReadRecord => {
                (self.nodes[node].copies, self.nodes[node].content) = (Vec::new(), self.san.target.content);
                if self.is_legacy(node) || self.lacks(Safeguard::Area) {
                    self.read_last_mib(node, id);
                } else {
                    self.access(node, id, Command::ReadRecord, AREA);
                }
            }
            Command::WriteRecord { new, .. } => self.write_copy(node, id, new),
            _ => return false,
        }
        true
    }

    fn access(&mut self, node: usize, id: CommandId, command: Command, lba: u64) {
        let place = RecordPlace { lba, block_len: BLOCK_LEN, force_unit_access: true };
        let request = wire::request(&command, place).unwrap().unwrap();
        self.send_with_timeout(
            node,
            Purpose::Record { id, command, lba },
            SessionRequest::Command { request, epoch: u32::MAX },
        );
    }

    fn read_last_mib(&mut self, node: usize, id: CommandId) {
        let marked = self.nodes[node].copies.iter().any(|(_, block)| is_whole_disk(block));
        match self.nodes[node].machine.record_site() {
            RecordSite::LastMib(_) if marked => {
                self.nodes[node].machine.answer(id, Answer::Occupied { by: "a whole disk".into() });
            }
            RecordSite::Outside { check_last_mib }
                if (marked || !check_last_mib) && !self.lacks(Safeguard::RecordOutside) =>
            {
                self.record_read(node, id, None);
            }
            _ => self.access(node, id, Command::ReadRecord, self.san.target.last_mib()),
        }
    }

    fn record_read(&mut self, node: usize, id: CommandId, leftover: Option<Vec<u8>>) {
        let this = &mut self.nodes[node];
        let blocks = leftover.into_iter().chain(this.copies.iter().map(|(_, block)| block.clone()));
        let newest = blocks.max_by_key(|block| record(block).map(|record| record.epoch));
        this.machine.answer(id, Answer::Block(newest.unwrap_or_else(|| vec![0; BLOCK_LEN as usize])));
    }

    /// Overwrites the first outdated copy of the claim record with `new`. Completes the command if all copies
    /// are up to date.
    fn write_copy(&mut self, node: usize, id: CommandId, new: &[u8]) {
        match self.nodes[node].copies.iter().find(|(_, old)| old != new).cloned() {
            Some((lba, expected)) => {
                self.access(node, id, Command::WriteRecord { expected, new: new.to_vec() }, lba)
            }
            None => self.nodes[node].machine.answer(id, Answer::Good),
        }
    }

    pub(super) fn on_record_response(
        &mut self,
        node: usize,
        id: CommandId,
        (command, lba): (Command, u64),
        of: Completion,
    ) {
        match (wire::answer(&command, of), command, self.nodes[node].machine.record_site()) {
            (Answer::Good, Command::WriteRecord { new, .. }, _) => {
                let copies = self.nodes[node].copies.iter_mut();
                copies.filter(|copy| copy.0 == lba).for_each(|copy| copy.1.clone_from(&new));
                self.write_copy(node, id, &new);
            }
            (Answer::Block(block), ..) if lba == AREA => {
                self.nodes[node].copies.push((lba, block));
                self.read_last_mib(node, id);
            }
            (Answer::Block(block), _, RecordSite::Outside { .. }) => {
                if self.lacks(Safeguard::RecordOutside) {
                    self.nodes[node].copies.push((lba, block.clone()));
                }
                self.record_read(node, id, record(&block).map(|_| block));
            }
            (Answer::Block(block), _, RecordSite::LastMib(basis)) => {
                let mut found = LastMib::default();
                (found.has_metadata, found.metadata_area) = (record(&block).is_some(), true);
                found.occupant =
                    (!found.has_metadata && block.iter().any(|&byte| byte != 0)).then(|| "data".into());
                found.content_fits = self.sim.random.one_in(2);
                match found.usable(basis) {
                    Ok(()) => {
                        self.nodes[node].copies.push((lba, block));
                        self.record_read(node, id, None);
                    }
                    Err(by) => self.nodes[node].machine.answer(id, Answer::Occupied { by }),
                }
            }
            (answer, ..) => self.nodes[node].machine.answer(id, answer),
        }
    }

    fn has_old_content(&self, node: usize) -> bool {
        self.variant.layouts.is_some()
            && !self.is_legacy(node)
            && self.nodes[node].content != self.san.target.content
    }

    /// Whether `node` is revalidating its claim and, on receiving `answer`, detects that the LUN's content
    /// was replaced.
    pub(super) fn finds_other_content(&self, node: usize, answer: &Answer) -> bool {
        let machine = &self.nodes[node].machine;
        let verifies = machine.phase() == Phase::Verifying && !machine.is_failing_over();
        let checks = matches!(answer, Answer::Status(_)) && !self.lacks(Safeguard::ContentCheck);
        verifies && checks && self.has_old_content(node)
    }

    /// Checks a newly granted claim: an exclusive claim must increase the epoch, and a whole-disk LUN must
    /// not return to the last-MiB layout.
    pub(super) fn check_grant(&mut self, node: usize, epoch: u32) {
        let this = &self.nodes[node];
        if !self.plan.shared && epoch <= this.floor {
            self.sim.wrong(format!("P3: node {node} gets epoch {epoch} after {} was returned", this.floor));
        }
        if this.was_exposed && !self.is_whole_disk(node) {
            self.sim.wrong(format!("M3: node {node} gets a last-MiB claim on a whole-disk LUN"));
        }
        if self.variant.layouts.is_some() {
            let whole = self.is_whole_disk(node);
            self.exposed |= whole;
            self.sim.found.count(match (whole, self.is_legacy(node)) {
                (true, _) => "whole-disk claims",
                (false, true) => "claims of release 0.1.0",
                (false, false) => "last-MiB claims",
            });
        }
    }

    /// Checks that a suspended claim does not resume after the LUN's content was replaced.
    pub(super) fn check_resumption(&mut self, node: usize) {
        if self.has_old_content(node) {
            self.sim.wrong(format!("M4: the claim of node {node} resumes on other content"));
        }
    }

    /// Checks that a claim record written to `block` neither overwrites user data nor lowers the epoch stored
    /// there.
    pub(super) fn check_record(&mut self, block: u64, record: ClaimRecord) {
        if block != AREA && KeyFlags::of(record.key).whole_disk {
            self.sim.wrong(format!("M1: a whole-disk claim writes its record into block {block}"));
        } else if block != AREA && self.exposed {
            self.sim.wrong(format!("M2: a record lands in block {block}, which a claim has exposed"));
        }
        if let Some(before) =
            self.recorded.insert(block, record.epoch).filter(|&before| before > record.epoch)
        {
            self.sim.wrong(format!("P3: record of epoch {} after {before}", record.epoch));
        }
    }
}

pub(super) fn record(block: &[u8]) -> Option<ClaimRecord> {
    ClaimRecord::decode(block).ok().flatten()
}

fn is_whole_disk(block: &[u8]) -> bool {
    record(block).is_some_and(|record| KeyFlags::of(record.key).whole_disk)
}
