//! `packaging/examples/libvirt-guest.toml` on two hosts, each with its own libvirtd and sshd, and Debian's agent.
//!
//! The guest is a boot sector that counts its boots and its writes on its disk.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{ChildStdin, Command};
use std::time::{Duration, Instant};

use lunkeep_initiator_node::node_daemon::status::Status;
use lunkeep_tests::agents::Agents;
use lunkeep_tests::network::{Host, Network, Side};
use lunkeep_tests::process::{Daemon, Outcome, TIMEOUT, run};
use lunkeep_tests::target::{Folder, Programs, Target};
use lunkeep_tests::{foreign, report};

const PROGRAMS: Programs = lunkeep_tests::programs!();
const NAMES: [&str; 2] = ["alpha", "beta"];
const ALPHA: usize = 0;
const BETA: usize = 1;

const TARGET: &str = "198.51.100.1";
const SSHD: &str = ".build/tools/openssh/usr/sbin/sshd";

/// The changes to the example: addresses, the device's path, and a small emulated machine.
const SUBSTITUTIONS: [(&str, &str); 6] = [
    ("10.0.0.9", TARGET),
    ("10.0.0.", "198.51.100.1"),
    ("device = true", "device = \"/dev/lunkeep/web/system\""),
    ("/dev/lunkeep/", "/run/lunkeep/"),
    ("type='kvm'", "type='qemu'"),
    (">2048<", ">64<"),
];

const PREPARE: &str = "as --32 -o guest.o guest.s
    ld -m elf_i386 -Ttext=0x7c00 -e 0x7c00 --oformat=binary -o disk.raw guest.o
    truncate -s 8M disk.raw coordinator.raw
    ssh-keygen -q -t ed25519 -N '' -f key";

/// A host, whose processes all end with `init`.
struct Machine {
    input: ChildStdin,
    init: Daemon,
    host: Host,
}

impl Machine {
    fn start(host: Host, name: &str, folder: &Folder, agents: &Agents) -> Self {
        let mut command = host.command(foreign::find("unshare").unwrap());
        command.args(["--uts", "sh", "-ec", r#"hostname "$0"; exec "$@""#, name]);
        command.arg(foreign::root().join("tests/lab/libvirt")).arg(include_str!("libvirt_clusters/host.sh"));
        command.current_dir(folder.path()).env("PATH", foreign::path()).env("OCF_ROOT", agents.ocf_root());
        command.env("INITIATOR", PROGRAMS.initiator).env("SSHD", foreign::root().join(SSHD));
        let (init, input) = Daemon::with_input(&mut command);
        Self { input, init, host }
    }

    /// Runs one line in the host's shell, where `$daemon` is the node daemon's process, and returns its output.
    fn shell(&self, line: &str) -> String {
        let known = self.init.output().lines().count();
        writeln!(&self.input, "{line}; echo finished").unwrap();
        self.init.wait_for_output(|lines| {
            let (last, output) = lines[known..].split_last()?;
            (last == "finished").then(|| output.join("\n"))
        })
    }

    fn has_guest(&self) -> bool {
        self.shell("virsh --connect qemu:///system list --name").trim() == "web"
    }

    fn kill(&mut self) {
        // The loop device would outlive the host. While QEMU has it open, this only marks it for removal.
        let link = format!("/proc/{}/root/run/lunkeep/web/system", self.init.id());
        if let Ok(device) = std::fs::read_link(link) {
            run(foreign::command("losetup").arg("--detach").arg(device), TIMEOUT);
        }
        self.init.kill();
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}", self.init.log());
        }
        self.kill();
    }
}

/// The fields are declared in drop order.
struct Cluster {
    machines: [Machine; 2],
    _target: Target,
    folder: Folder,
    _network: Network,
}

impl Cluster {
    /// Waits until the guest runs on alpha. If something is missing, the test is reported as skipped.
    fn start() -> Option<Self> {
        if !has_tools() {
            return None;
        }
        let (agents, network, folder) = (Agents::find()?, Network::enter()?, Folder::new());
        folder.write_cluster_secret();
        // On a busy machine, beta would otherwise start the guest while alpha still asks libvirt about it.
        folder.write("cluster.toml", format!("join_wait = \"1m\"\n{}", example("libvirt-guest.toml")));
        folder.write("libvirt-guest.xml", example("libvirt-guest.xml"));
        folder.write("guest.s", include_str!("libvirt_clusters/guest.s"));
        folder.shell(PREPARE);

        let mut serve = Command::new(PROGRAMS.target);
        serve.args(["serve", "--json", "--listen", TARGET, "--allow-from", "198.51.100.0/24"]);
        serve.args(["--iqn", "iqn.2026-11.org.example:cluster"]);
        serve.args(["--disk", &folder.name("disk.raw"), "--disk", &folder.name("coordinator.raw")]);
        let target = Target::start(serve);

        let machines = [(1, ALPHA), (2, BETA)]
            .map(|(number, node)| Machine::start(network.host(number), NAMES[node], &folder, &agents));
        let cluster = Self { machines, _target: target, folder, _network: network };
        cluster.expect_guest(ALPHA, 1);
        Some(cluster)
    }

    /// Runs `lunkeep-initiator cluster` against `node`.
    fn order(&self, node: usize, arguments: &[&str]) -> Outcome {
        let mut command = Command::new(PROGRAMS.initiator);
        command.arg("cluster").arg("--socket").arg(self.folder.file(NAMES[node]).join("control.sock"));
        run(command.args(arguments), TIMEOUT * 2)
    }

    fn is_online_on(&self, node: usize) -> bool {
        let Ok(status) = serde_json::from_str::<Status>(&self.order(node, &["--json", "status"]).stdout)
        else {
            return false;
        };
        let group = status.group("web");
        group.is_some_and(|group| group.state == "online" && group.node.as_deref() == Some(NAMES[node]))
    }

    /// How often the guest has booted, and how often it has written since.
    fn counters(&self) -> (u32, u32) {
        let disk = File::open(self.folder.file("disk.raw")).unwrap();
        let mut words = [[0; 4]; 2];
        disk.read_exact_at(words.as_flattened_mut(), 512).unwrap();
        (u32::from_le_bytes(words[0]), u32::from_le_bytes(words[1]))
    }

    /// Waits until the guest writes on `node`, and checks that it has booted `boots` times.
    #[track_caller]
    fn expect_guest(&self, node: usize, boots: u32) {
        wait_until("the group is online", || self.is_online_on(node));
        wait_until("the guest has booted", || self.counters().0 >= boots);
        let (_, writes) = self.counters();
        wait_until("the guest writes", || self.counters().1 > writes + 10);
        assert_eq!(self.counters().0, boots, "the number of boots");
        assert!(self.machines[node].has_guest());
    }

    #[track_caller]
    fn migrate(&self, from: usize, to: usize) {
        self.order(to, &["move", "web", NAMES[to]]).expect_success();
        self.expect_guest(to, 1);
        assert!(!self.machines[from].has_guest());
    }
}

fn has_tools() -> bool {
    if ![".build/tools/libvirt", SSHD].iter().all(|path| foreign::root().join(path).exists()) {
        report::skip("", "libvirt or sshd not found; tests/run --long unpacks them");
        return false;
    }
    if !["/dev/fuse", "/dev/loop-control", "/dev/net/tun"].iter().all(|path| Path::new(path).exists()) {
        report::skip("", "needs FUSE, loop devices and /dev/net/tun");
        return false;
    }
    foreign::available(&["qemu-system-x86_64", "nbdfuse", "losetup", "ssh", "ssh-keygen", "as", "ld"])
}

fn example(name: &str) -> String {
    let mut text = std::fs::read_to_string(foreign::root().join("packaging/examples").join(name)).unwrap();
    for (from, to) in SUBSTITUTIONS {
        text = text.replace(from, to);
    }
    text
}

/// Polls seldom, to leave the processors to the guest.
#[track_caller]
fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let end = Instant::now() + TIMEOUT * 2;
    while !holds() {
        assert!(Instant::now() < end, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(200));
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn guest_migrates_survives_a_stall_and_fails_over() {
        let Some(mut cluster) = Cluster::start() else { return };
        cluster.migrate(ALPHA, BETA);
        cluster.migrate(BETA, ALPHA);

        cluster.machines[ALPHA].shell("kill -STOP $daemon; sleep 3; kill -CONT $daemon");
        cluster.expect_guest(ALPHA, 1);

        // The cut keeps the dying host from warning the other.
        cluster.machines[ALPHA].host.cut(Side::Front);
        cluster.machines[ALPHA].kill();
        cluster.expect_guest(BETA, 2);
    }

    #[test]
    #[ignore = "long tier"]
    fn guest_stays_after_a_failed_migration_and_ends_on_a_host_that_is_cut_off() {
        let Some(cluster) = Cluster::start() else { return };
        let [alpha, beta] = &cluster.machines;
        beta.shell("ip link delete br0");
        let refusal = cluster.order(ALPHA, &["move", "web", "beta"]).expect_failure();
        assert!(refusal.contains("br0"), "{refusal}");
        cluster.expect_guest(ALPHA, 1);
        beta.shell("ip link add br0 up type bridge");

        alpha.host.cut(Side::Front);
        cluster.expect_guest(BETA, 2);
        // QEMU cannot exit before its last write has failed, which takes until `self_fence`.
        wait_until("alpha has ended its guest", || !alpha.has_guest());
    }
}
