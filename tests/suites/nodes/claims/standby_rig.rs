//! A target and `claim` processes for the tests of standbys and of releasing a LUN.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_initiator::block::{BlockDevice, Geometry};
use lunkeep_initiator::nbd::Remote;
use lunkeep_tests::loopback::own_address;
use lunkeep_tests::process::{Daemon, Outcome, TIMEOUT};
use lunkeep_tests::programs;
use lunkeep_tests::target::{Folder, Programs, Target};
use serde_json::Value;

pub(super) const PROGRAMS: Programs = programs!();
pub(super) const SIZE: u64 = 16 << 20;

pub(super) struct Rig {
    pub(super) target: Target,
    pub(super) folder: Folder,
}

impl Rig {
    pub(super) fn new() -> Self {
        let folder = Folder::new();
        std::fs::File::create(folder.file("disk.raw")).unwrap().set_len(SIZE).unwrap();
        Self::serve(folder, &own_address().to_string())
    }

    fn serve(folder: Folder, portal: &str) -> Self {
        let mut command = Command::new(PROGRAMS.target);
        command.args(["serve", "--json", "--allow-faults", "--listen", portal, "--disk"]);
        command.arg(folder.file("disk.raw"));
        Self { target: Target::start(command), folder }
    }

    /// Kills the target, and starts it on the same port after `pause`.
    pub(super) fn restart(self, pause: Duration) -> Self {
        let portal = self.target.portal().to_string();
        self.target.kill();
        std::thread::sleep(pause);
        Self::serve(self.folder, &portal)
    }

    pub(super) fn command(&self, url: &str, node: u32, more: &[&str]) -> Command {
        let mut command = Command::new(PROGRAMS.initiator);
        command.args(["claim", url, "--node", &node.to_string(), "--state"]);
        command.arg(self.folder.file(&format!("node{node}"))).args(more);
        command
    }

    pub(super) fn run(&self, node: u32, more: &[&str]) -> Outcome {
        lunkeep_tests::process::run(&mut self.command(&self.target.url(0), node, more), TIMEOUT)
    }

    /// Starts `claim --json` without a command.
    pub(super) fn start(&self, node: u32, more: &[&str]) -> Daemon {
        let socket = self.folder.name(&format!("{node}.sock"));
        let words = [&["--json", "--socket", &socket], more].concat();
        Daemon::start(&mut self.command(&self.target.url(0), node, &words))
    }

    pub(super) fn status(&self) -> Value {
        serde_json::from_str(&self.run(4095, &["--status", "--json"]).expect_success()).unwrap()
    }

    pub(super) fn image(&self) -> Vec<u8> {
        std::fs::read(self.folder.file("disk.raw")).unwrap()
    }
}

/// The events of this name that a `claim --json` has printed.
pub(super) fn events(node: &Daemon, name: &str) -> Vec<Value> {
    let output = node.output();
    let all = output.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    all.filter(|event| event["event"] == name).collect()
}

#[track_caller]
pub(super) fn wait_for(node: &Daemon, name: &str) -> Value {
    node.wait_for_output(|lines| {
        let mut all = lines.iter().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        all.find(|event| event["event"] == name)
    })
}

#[track_caller]
pub(super) fn exit_code(node: &mut Daemon) -> Option<i32> {
    node.wait(TIMEOUT).unwrap_or_else(|| panic!("still running: {node}")).code()
}

/// Connects to the NBD socket of a `claimed` event.
pub(super) async fn connect(claimed: &Value) -> Option<Arc<dyn BlockDevice>> {
    let geometry = Geometry {
        size: SIZE,
        block_len: 512,
        physical_block_len: 512,
        transfer_len_max: 1 << 20,
        read_only: false,
        unmap: false,
        unmapped_reads_zero: false,
        compare_and_write_len_max: 0,
        volatile_cache: true,
        identity: String::new(),
    };
    let stream = tokio::net::UnixStream::connect(claimed["socket"].as_str()?).await.ok()?;
    Some(Arc::new(Remote::connect(stream, geometry).await.ok()?))
}
