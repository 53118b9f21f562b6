//! A rolling upgrade from each release: old and current nodes form one cluster and take over the group from
//! each other.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use lunkeep_initiator::node::status::Status;
use lunkeep_tests::foreign;
use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::report::{full, skip};
use lunkeep_tests::target::Programs;
use rustix::process::Signal;

use super::fixture::{NAMES, PROGRAMS, ThreeNodes, online};
use super::redirect::{Client, Tags};

/// Finds the programs in `$LUNKEEP_RELEASED/RELEASE`, or with `--full` builds them from `commit`. Returns
/// `None` if the test must be skipped.
pub(super) fn released(release: &str, commit: &str) -> Option<Programs> {
    let given = std::env::var_os("LUNKEEP_RELEASED").map(|directory| PathBuf::from(directory).join(release));
    let directory = match given.filter(|directory| directory.exists()) {
        Some(directory) => directory,
        None if full() => build(release, commit)?,
        None => {
            skip("", &format!("needs --full, or the released programs in $LUNKEEP_RELEASED/{release}"));
            return None;
        }
    };
    let program = |name| -> &'static str { directory.join(name).to_str().unwrap().to_owned().leak() };
    Some(Programs { target: program("lunkeep-target"), initiator: program("lunkeep-initiator") })
}

/// Calls [`released`] for the latest release.
pub(crate) fn last_release() -> Option<Programs> {
    released("0.1.1", "1321604")
}

fn build(release: &str, commit: &str) -> Option<PathBuf> {
    let source = foreign::root().join(".build/released").join(release);
    std::fs::create_dir_all(&source).unwrap();
    // Lock the build directory, because several tests may build the same release at once.
    let lock = std::fs::File::create(source.join("build.lock")).unwrap();
    lock.lock().unwrap();
    let archive = source.join("source.tar");
    let mut git = Command::new("git");
    git.current_dir(foreign::root()).args(["archive", commit, "--output"]).arg(&archive);
    if foreign::find("git").is_none() || !run(&mut git, TIMEOUT).success() {
        skip("", &format!("needs a git checkout that has commit {commit}"));
        return None;
    }
    run(Command::new("tar").current_dir(&source).arg("-xf").arg(&archive), TIMEOUT).expect_success();
    let mut cargo = Command::new(env!("CARGO"));
    cargo.current_dir(&source).args(["build", "--locked", "--bins", "--target-dir", ".build"]);
    run(&mut cargo, Duration::from_secs(3600)).expect_success();
    Some(source.join(".build/debug"))
}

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
        let owner_for = |status: Status| {
            let members = status.nodes.iter().all(|node| node.state == "member" && node.same_configuration);
            let able = status.groups[0].nodes.iter().all(|node| node.fitness == "able");
            Some((online(&status).filter(|_| members && able)?, status.groups[0].epoch?))
        };
        self.trio.wait_for("all nodes agree", |trio| {
            let [a, b, c] = NAMES.map(|name| trio.status(name).and_then(owner_for));
            let started = trio.starts().pop().map(|start| (start.node, start.epoch));
            a.is_some() && a == b && b == c && c == started
        });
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

#[test]
fn rolling_upgrade_from_0_1_0() {
    roll("0.1.0", "e47cdf2");
}

#[test]
fn rolling_upgrade_from_0_1_1() {
    roll("0.1.1", "1321604");
}

#[test]
fn rolling_upgrade_from_0_1_2() {
    roll("0.1.2", "22e2b4b0");
}

fn roll(release: &str, commit: &str) {
    let Some(released) = released(release, commit) else { return };
    // The target may be upgraded before the nodes or after them.
    for target in [released.target, PROGRAMS.target] {
        let trio = ThreeNodes::start_as(Programs { target, ..released });
        let mut upgrade = Upgrade { trio, programs: [released.initiator; 3], written: Tags::new(), epoch: 0 };
        upgrade.settle();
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
