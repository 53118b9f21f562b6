//! A target and three node daemons on loopback, whose group `vm` is the guest.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use lunkeep_initiator_node::node_daemon::status::{GroupStatus, Status};
use lunkeep_tests::foreign;
use lunkeep_tests::loopback::own_address;
use lunkeep_tests::process::{Daemon, Outcome, TIMEOUT, run, send_signal};
use lunkeep_tests::target::{Folder, Programs, Target};
use rustix::process::Signal;

use super::console::Console;
use super::image;

pub(super) const PROGRAMS: Programs = lunkeep_tests::programs!();
pub(super) const NODES: [&str; 3] = ["a", "b", "c"];
pub(super) const DISK_LEN: u64 = 64 << 20;

const EXAMPLE: &str = include_str!("../../../../../packaging/examples/guest.toml");

pub(super) struct Cluster {
    daemons: Vec<Daemon>,
    pub(super) console: Console,
    /// A QMP monitor of the test's own, which only receives events.
    pub(super) monitor: Console,
    pub(super) target: Target,
    pub(super) folder: Folder,
}

impl Cluster {
    /// Starts the nodes, which boot the guest on a. If something is missing, the test is reported as skipped.
    pub(super) fn start() -> Option<Self> {
        let folder = Folder::new();
        let boot = image::build(&folder)?;
        let target =
            Target::serve(PROGRAMS, ["--disk", &format!("{},size={DISK_LEN}", folder.name("disk.raw"))]);
        let console = Console::listen(&folder.file("console"), "");
        let monitor = Console::listen(&folder.file("monitor"), r#"{"execute": "qmp_capabilities"}"#);
        folder.write("memory", "128M");
        let config = folder.write_cluster("cluster.toml", configuration(&folder, &target.url(0), &boot));
        let mut daemons = Vec::new();
        for name in NODES {
            let mut command = Command::new(PROGRAMS.initiator);
            command.arg("node").arg(&config).args(["--name", name]).env("PATH", foreign::path());
            daemons.push(Daemon::start(&mut command));
        }
        let cluster = Self { daemons, console, monitor, target, folder };
        cluster.wait_until_online_on("a");
        Some(cluster)
    }

    pub(super) fn daemon(&self, node: &str) -> &Daemon {
        &self.daemons[NODES.iter().position(|name| *name == node).unwrap()]
    }

    fn state_file(&self, node: &str, name: &str) -> PathBuf {
        self.folder.file(&format!("state/test/{node}/{name}"))
    }

    /// Runs `lunkeep-initiator cluster` against `node`.
    pub(super) fn order(&self, node: &str, arguments: &[&str]) -> Outcome {
        let mut command = Command::new(PROGRAMS.initiator);
        command.arg("cluster").arg("--socket").arg(self.state_file(node, "control.sock"));
        run(command.args(arguments), TIMEOUT * 2)
    }

    /// The group as `node` sees it.
    pub(super) fn group(&self, node: &str) -> Option<GroupStatus> {
        let status: Status = serde_json::from_str(&self.order(node, &["--json", "status"]).stdout).ok()?;
        status.group("vm").cloned()
    }

    pub(super) fn is_online_on(&self, node: &str) -> bool {
        self.group(node).is_some_and(|group| group.state == "online" && group.node.as_deref() == Some(node))
    }

    #[track_caller]
    pub(super) fn wait_until_online_on(&self, node: &str) {
        self.wait_until(&format!("the group is online on {node}"), || self.is_online_on(node));
    }

    /// Polls seldom, to leave the processors to the guest.
    #[track_caller]
    pub(super) fn wait_until(&self, what: &str, mut holds: impl FnMut() -> bool) {
        let end = Instant::now() + TIMEOUT * 2;
        while !holds() {
            assert!(Instant::now() < end, "timed out waiting until {what}");
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// The events of all nodes as JSON, the oldest first.
    pub(super) fn events(&self) -> Vec<String> {
        let mut events = Vec::new();
        for node in NODES {
            let text = fs::read_to_string(self.state_file(node, "events.jsonl")).unwrap_or_default();
            events.extend(text.lines().map(str::to_owned));
        }
        // Each line starts with its time.
        events.sort();
        events
    }

    #[track_caller]
    pub(super) fn wait_for_event(&self, text: &str) {
        self.wait_until(&format!("an event says {text:?}"), || self.events().concat().contains(text));
    }

    /// Kills a daemon and all its descendants. They are stopped first, so that none can warn the other nodes.
    pub(super) fn kill_host(&self, node: &str) {
        let mut stopped = Vec::new();
        stop_tree(self.daemon(node).id(), &mut stopped);
        for pid in stopped.into_iter().rev() {
            let _ = send_signal(pid, Signal::KILL);
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}", self.events().join("\n"));
            for line in self.console.lines().iter().filter(|line| !line.text.starts_with("synced ")) {
                println!("console: {}", line.text);
            }
        }
    }
}

fn stop_tree(pid: u32, stopped: &mut Vec<u32>) {
    if send_signal(pid, Signal::STOP).is_err() {
        return;
    }
    stopped.push(pid);
    for thread in fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
        let children = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        for child in children.split_whitespace() {
            stop_tree(child.parse().unwrap(), stopped);
        }
    }
}

fn configuration(folder: &Folder, url: &str, boot: &str) -> String {
    let mut text = "cluster = \"test\"\nstate = \"state\"\njoin_wait = \"20s\"\n".to_owned();
    for key in ["heartbeat = ", "misses = ", "self_fence = "] {
        text += EXAMPLE.lines().find(|line| line.starts_with(key)).unwrap();
        text += "\n";
    }
    for name in NODES {
        text += &format!("[[node]]\nname = \"{name}\"\naddresses = [\"{}\"]\n", own_address());
    }
    // Nested KVM may accept a guest and never run it, so it is used only on request.
    let accelerator = std::env::var("LUNKEEP_LAB_ACCEL").unwrap_or_else(|_| "tcg".to_owned());
    let qemu = format!(
        "qemu-system-x86_64 -accel {accelerator} -nodefaults -nic none -m $(cat '{}') {boot} \
         -serial 'unix:{}' -qmp 'unix:{}'",
        folder.name("memory"),
        folder.name("console"),
        folder.name("monitor"),
    );
    text += &format!("[[group]]\nname = \"vm\"\nnodes = {NODES:?}\n");
    text += &format!("[[group.lun]]\nname = \"data\"\nurl = \"{url}\"\n");
    text += &format!("[[group.resource]]\nname = \"guest\"\nqemu = {qemu:?}\n");
    text
}
