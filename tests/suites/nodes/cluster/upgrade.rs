//! A rolling upgrade from 0.2.0: old and current nodes form one cluster and take over the group from
//! each other.

use std::process::Command;

use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::releases;
use lunkeep_tests::target::Programs;
use rustix::process::Signal;

use super::fixture::{NAMES, PROGRAMS, ThreeNodes};
use super::redirect::{Client, Tags};

struct Upgrade {
    trio: ThreeNodes,
    /// The `lunkeep-initiator` that each node runs.
    programs: [&'static str; 3],
    written: Tags,
    epoch: u32,
}

impl Upgrade {
    /// Waits until all nodes agree that the group is online and that every node could run it. Then verifies
    /// the blocks written so far, writes one more, and returns the node that runs the group.
    fn settle(&mut self) -> usize {
        self.trio.settle();
        let last_start = self.trio.starts().pop().unwrap();
        assert!(last_start.epoch >= self.epoch, "{}", self.trio.diagnostics());
        self.epoch = last_start.epoch;
        let client = Client::new(&last_start.socket);
        client.check(&self.written);
        let block = self.written.len() as u64;
        client.write(block, block + 1000);
        self.written.insert(block, block + 1000);
        NAMES.iter().position(|name| *name == last_start.node).unwrap()
    }

    /// The released daemon takes the group's epoch from the first LUN, and must not fall back to a lower one.
    fn raise_epoch_of_second_lun(&mut self) {
        self.trio.cluster("a", &["stop", "data"]).expect_success();
        self.trio.claim_repeatedly(1, 10);
        self.trio.cluster("a", &["start", "data"]).expect_success();
        self.settle();
    }

    /// Moves the group to node `to`. The command is sent by the client program of `to` to the daemon of
    /// `via`, in order to mix clients and daemons of both releases.
    fn move_group(&mut self, to: usize, via: usize) {
        let mut command = Command::new(self.programs[to]);
        command.arg("cluster").arg("--socket").arg(self.trio.file(NAMES[via], "control.sock"));
        run(command.args(["move", "data", NAMES[to]]), TIMEOUT * 2).expect_success();
        assert_eq!(self.settle(), to, "{}", self.trio.diagnostics());
    }

    /// Moves the group to `node`, signals its daemon, waits for the failover, and restarts the node with
    /// `program`.
    fn restart(&mut self, node: usize, signal: Signal, program: &'static str) {
        self.move_group(node, (node + 1) % NAMES.len());
        let (name, starts) = (NAMES[node], self.trio.starts().len());
        self.trio.node(name).signal(signal);
        let status = self.trio.node(name).wait(TIMEOUT).expect("the daemon ends");
        assert_eq!(status.success(), signal == Signal::TERM, "{}", self.trio.diagnostics());
        let next = self.trio.wait_for_start(starts);
        assert!(next.node != name && next.epoch > self.epoch, "{}", self.trio.diagnostics());
        self.programs[node] = program;
        self.trio.boot_as(name, &[program]);
        self.settle();
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn rolling_upgrade_from_0_2_0() {
        let Some(released) = releases::programs("0.2.0") else { return };
        // The target may be upgraded before the nodes or after them.
        for target in [released.target, PROGRAMS.target] {
            let trio = ThreeNodes::start_as(Programs { target, ..released });
            let mut upgrade =
                Upgrade { trio, programs: [released.initiator; 3], written: Tags::new(), epoch: 0 };
            upgrade.settle();
            upgrade.raise_epoch_of_second_lun();
            for upgraded in 0..NAMES.len() {
                upgrade.restart(upgraded, Signal::TERM, PROGRAMS.initiator);
                for node in 0..NAMES.len() {
                    upgrade.restart(node, Signal::KILL, upgrade.programs[node]);
                }
            }
            let diagnostics = upgrade.trio.diagnostics();
            assert!(!diagnostics.contains("\"differs\""), "{diagnostics}");
        }
    }
}
