//! Commands whose responses show whether a gateway has seen another gateway's writes. Each command accesses a
//! separate, newly created RADOS object. On a stale gateway, librbd's cached object map lacks that object, so
//! librbd would answer without asking an OSD.

use std::collections::BTreeMap;

use lunkeep_tests::wire::{Frame, Peer, opcode, rw16};

use super::group::{Group, IMAGE, OBJECT_LEN};

const LEN: usize = 1024;
const BLOCKS: u32 = 2;
/// The indices of the image's RADOS objects that the test commands use in turn. Lower indices are reserved
/// for [`Load`](super::load::Load).
const OBJECTS: std::ops::Range<usize> = 128..1024;
const PINGS_MAX: usize = 30;
const MISCOMPARE: u8 = 0xe;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Probe {
    Read,
    VerifyZeros,
    VerifyData,
    BlockStatus,
    CompareAndWrite,
    Unmap,
    WriteSame,
}

const PROBES: [Probe; 7] = [
    Probe::Read,
    Probe::VerifyZeros,
    Probe::VerifyData,
    Probe::BlockStatus,
    Probe::CompareAndWrite,
    Probe::Unmap,
    Probe::WriteSame,
];

impl Probe {
    /// The CDB, the data to send and the length of the data to receive.
    fn command(self, lba: u64, written: &[u8]) -> (Vec<u8>, Vec<u8>, usize) {
        let cdb = |operation, flags, blocks| {
            let mut cdb = rw16(operation, lba, blocks).to_vec();
            cdb[1] = flags;
            cdb
        };
        match self {
            Self::Read => (cdb(0x88, 0, BLOCKS), vec![], LEN),
            Self::VerifyZeros => (cdb(0x8f, 2, BLOCKS), vec![0; LEN], 0),
            Self::VerifyData => (cdb(0x8f, 2, BLOCKS), written.to_vec(), 0),
            Self::BlockStatus => (cdb(0x9e, 0x12, 24), vec![], 24),
            Self::CompareAndWrite => (cdb(0x89, 0, BLOCKS), written.repeat(2), 0),
            Self::Unmap => {
                let list =
                    [&[0, 22, 0, 16, 0, 0, 0, 0][..], &lba.to_be_bytes(), &BLOCKS.to_be_bytes(), &[0; 4]];
                (vec![0x42, 0, 0, 0, 0, 0, 0, 0, 24, 0], list.concat(), 0)
            }
            Self::WriteSame => (cdb(0x93, 8, BLOCKS), vec![0; 512], 0),
        }
    }
}

/// Writes the test data for one round, and sends the commands that check it.
pub(super) struct Probes {
    round: usize,
}

/// Commands that were sent on one connection, by task tag.
pub(super) struct PendingProbes<'a> {
    probes: &'a Probes,
    peer: Peer,
    open: BTreeMap<u32, Probe>,
}

/// Logs in and clears the unit attentions, which would otherwise fail the first commands.
pub(super) fn session(group: &Group, gateway: usize) -> Peer {
    let mut peer = Peer::login(group.portal(gateway).parse().unwrap(), &group.iqn, 9);
    peer.is_ready(0);
    peer
}

/// The next PDU other than a ping. Unanswered pings would end the session while a command waits.
pub(super) fn receive(peer: &mut Peer) -> Option<Frame> {
    for _ in 0..PINGS_MAX {
        let frame = peer.receive()?;
        if frame.opcode() != opcode::NOP_IN {
            return Some(frame);
        }
        let reply = Frame::new(0x40 | opcode::NOP_OUT).flags(0x80).put(8, &frame.bhs[8..24]);
        peer.send_what_fits(&reply.word(24, peer.cmd_sn).word(28, peer.exp_stat_sn));
    }
    panic!("the gateway does not answer");
}

impl Probes {
    /// Calls `write` to store the data that each command will access.
    pub(super) fn prepare(round: usize, mut write: impl FnMut(u64, Vec<u8>)) -> Self {
        let probes = Self { round };
        for probe in PROBES {
            write(probes.offset(probe) as u64, probes.data());
        }
        probes
    }

    fn offset(&self, probe: Probe) -> usize {
        (OBJECTS.start + (self.round * PROBES.len() + probe as usize) % OBJECTS.len()) * OBJECT_LEN
    }

    fn data(&self) -> Vec<u8> {
        vec![u8::try_from(self.round % 255).unwrap() + 1; LEN]
    }

    /// Sends all commands without waiting for responses.
    pub(super) fn send(&self, mut peer: Peer) -> PendingProbes<'_> {
        let mut open = BTreeMap::new();
        for probe in PROBES {
            let (cdb, out, len_in) = probe.command(self.offset(probe) as u64 / 512, &self.data());
            let flags = if out.is_empty() { 0xc1 } else { 0xa1 };
            open.insert(peer.tag, probe);
            let frame = peer.command_frame(0, &cdb, flags, (out.len() + len_in).try_into().unwrap());
            peer.send(&frame.data(out));
        }
        PendingProbes { probes: self, peer, open }
    }
}

impl PendingProbes<'_> {
    /// Asserts that no response is stale; rejected commands are acceptable. Returns the number of GOOD
    /// responses.
    #[track_caller]
    pub(super) fn check(mut self, group: &Group) -> usize {
        let (mut received, mut answers) = (BTreeMap::new(), Vec::new());
        while !self.open.is_empty() {
            let Some(frame) = receive(&mut self.peer) else { break };
            let (tag, is_data) = (frame.word_at(16), frame.opcode() == opcode::DATA_IN);
            if is_data {
                received.insert(tag, frame.data.clone());
            }
            if frame.opcode() == opcode::SCSI_RESPONSE || is_data && frame.bhs[1] & 1 != 0 {
                let miscompare = !is_data && frame.data.get(4).is_some_and(|key| key & 0xf == MISCOMPARE);
                let data = received.remove(&tag).unwrap_or_default();
                answers.push((self.open.remove(&tag).unwrap(), frame.bhs[3] == 0, miscompare, data));
            }
        }
        let image = std::cell::LazyCell::new(|| group.pool.export(IMAGE));
        let is_stale = |(probe, good, miscompare, data): &&(Probe, bool, bool, Vec<u8>)| match probe {
            Probe::Read => *good && *data != self.probes.data(),
            Probe::VerifyZeros => *good,
            Probe::VerifyData | Probe::CompareAndWrite => *miscompare,
            Probe::BlockStatus => *good && data[20] & 0xf == 1,
            Probe::Unmap | Probe::WriteSame => {
                *good && image[self.probes.offset(*probe)..][..LEN] != [0; LEN]
            }
        };
        let wrong: Vec<_> = answers.iter().filter(is_stale).map(|answer| answer.0).collect();
        assert!(wrong.is_empty(), "outdated answers to {wrong:?}");
        answers.iter().filter(|answer| answer.1).count()
    }
}
