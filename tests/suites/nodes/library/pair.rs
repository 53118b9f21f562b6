//! Two disks on two targets.

use std::process::Command;

use lunkeep_common::claim_format::ClaimKey;
use lunkeep_common::scsi::persistent::Key;
use lunkeep_initiator::Options;
use lunkeep_tests::cut_relay::CutRelay;
use lunkeep_tests::served::Served;
use lunkeep_tests::target::Folder;
use lunkeep_tests::wire::Peer;

use crate::library::{PROGRAMS, claim_state, node_command, options_at, serve_with};

pub(crate) struct Pair {
    /// In the order in which every node takes their disks.
    pub(crate) targets: [Served; 2],
}

impl Pair {
    pub(crate) fn start() -> Self {
        let mut targets = [(); 2].map(|()| serve_with(Folder::new(), &["--allow-faults"]));
        targets.sort_by_cached_key(|served| {
            let info = PROGRAMS.info(&served.folder, &served.target.url(0), &[]).to_string();
            info[info.find("naa.").expect("a designator")..].to_owned()
        });
        Self { targets }
    }

    pub(crate) fn urls(&self) -> [String; 2] {
        self.targets.each_ref().map(|served| served.target.url(0))
    }

    /// A relay to each target, and the URLs through them.
    pub(crate) fn relays(&self) -> ([CutRelay; 2], [String; 2]) {
        let relays = self.targets.each_ref().map(|served| CutRelay::to(served.target.portal()));
        let url =
            |disk: usize| format!("iscsi://{}/{}/0", relays[disk].portal(), self.targets[disk].target.iqn());
        let urls = [0, 1].map(url);
        (relays, urls)
    }

    pub(crate) fn options(&self, node: u16, [first, second]: &[String; 2]) -> Options {
        options_at(&self.targets[0], node, first).disk(second)
    }

    /// The options of a node that has only one of the disks.
    pub(crate) fn single(&self, node: u16, disk: usize) -> Options {
        options_at(&self.targets[0], node, &self.urls()[disk])
    }

    pub(crate) fn command(&self, program: &str, node: u16) -> Command {
        node_command(&self.targets[0], program, node)
    }

    pub(crate) fn states(&self) -> [String; 2] {
        self.targets.each_ref().map(claim_state)
    }

    /// A session that reads who holds a disk, fast enough to catch a takeover halfway.
    pub(crate) fn probe(&self, disk: usize) -> Probe {
        let target = &self.targets[disk].target;
        Probe(Peer::login(target.portal(), &target.iqn(), 1))
    }
}

pub(crate) struct Probe(Peer);

impl Probe {
    pub(crate) fn holder(&mut self) -> Option<ClaimKey> {
        const READ_RESERVATION: [u8; 10] = [0x5e, 1, 0, 0, 0, 0, 0, 0, 24, 0];
        // Each takeover resets the LUN, which gives a unit attention.
        let answer =
            (0..8).map(|_| self.0.command_in(0, &READ_RESERVATION, 24)).find(|answer| answer.status == 0);
        ClaimKey::of(Key(u64::from_be_bytes(answer.unwrap().data.get(8..16)?.try_into().unwrap())))
    }
}

pub(crate) fn reversed([first, second]: [String; 2]) -> [String; 2] {
    [second, first]
}
