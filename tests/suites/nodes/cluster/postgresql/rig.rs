//! Three machines that run the packaged example, and a target in the test's network namespace.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use lunkeep_initiator_node::node_daemon::journal::Entry;
use lunkeep_initiator_node::node_daemon::status::Status;
use lunkeep_tests::agents::{Agents, postgresql_bin};
use lunkeep_tests::foreign;
use lunkeep_tests::network::{Network, Side};
use lunkeep_tests::process::{Daemon, Outcome, TIMEOUT, run};
use lunkeep_tests::report::skip;
use lunkeep_tests::target::Folder;
use lunkeep_tests::target_host::TargetHost;
use rustix::process::Signal;

use super::address::{Overlaps, has_address};
use super::client::Client;
use super::machine::{Machine, POSTGRESQL_BIN};
use crate::cluster::fixture::{PROGRAMS, now};

pub(super) const NAMES: [&str; 3] = ["alpha", "beta", "gamma"];

const TARGET: &str = "198.51.100.1";
const FLOATING: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 50);

/// The only changes to the shipped configuration: addresses and paths.
const SUBSTITUTIONS: [(&str, &str); 7] = [
    ("10.0.0.9", TARGET),
    ("10.0.0.50", "198.51.100.50"),
    ("10.0.0.", "198.51.100.1"),
    ("10.1.0.", "192.0.2.1"),
    ("device = true", "device = \"/dev/lunkeep/database/data\""),
    ("/dev/lunkeep/", "/run/lunkeep/"),
    ("/usr/lib/postgresql/15/bin", POSTGRESQL_BIN),
];

/// The fields are declared in drop order.
pub(super) struct Rig {
    pub(super) client: Client,
    pub(super) overlaps: Overlaps,
    machines: Vec<Machine>,
    nodes: Vec<Daemon>,
    host: TargetHost,
    folder: Folder,
    agents: Agents,
    postgresql_bin: PathBuf,
    _network: Network,
}

impl Rig {
    /// Starts the cluster with its configuration modified by `edit`. Returns `None` if the test is skipped.
    pub(super) fn start(edit: fn(String) -> String) -> Option<Self> {
        let (agents, postgresql_bin) = (Agents::find()?, postgresql_bin()?);
        if !["/dev/fuse", "/dev/loop-control"].iter().all(|device| Path::new(device).exists()) {
            skip("", "needs FUSE and loop devices");
            return None;
        }
        if !foreign::available(&["nbdfuse", "mkfs.ext4", "setpriv"]) {
            return None;
        }
        let (network, folder) = (Network::enter()?, Folder::new());
        let machines = (1..).zip(NAMES).map(|(n, name)| Machine::new(network.host(n), name, &postgresql_bin));
        let machines: Vec<_> = machines.collect();
        let example =
            std::fs::read_to_string(foreign::root().join("packaging/examples/cluster.toml")).unwrap();
        let config = SUBSTITUTIONS.iter().fold(example, |text, (from, to)| text.replace(from, to));
        folder.write_cluster_secret();
        folder.write("cluster.toml", edit(config));
        create_database(&machines[0], &folder.name("disk.raw"));
        let flags =
            ["--log", "warn", "--allow-faults", "--allow-anyone", "--iqn", "iqn.2026-11.org.example:cluster"];
        let host = TargetHost::new(PROGRAMS, TARGET, &flags)?;
        let image = host.name("disk.raw");
        run(Command::new("cp").args(["--sparse=always", &folder.name("disk.raw"), &image]), TIMEOUT)
            .expect_success();
        std::fs::File::open(image).unwrap().sync_all().unwrap();
        let mut rig = Self {
            client: Client::start(SocketAddr::from((FLOATING, 5432))),
            overlaps: Overlaps::watch(machines.iter().map(Machine::proc).collect(), FLOATING),
            machines,
            nodes: Vec::new(),
            host,
            folder,
            agents,
            postgresql_bin,
            _network: network,
        };
        run(rig.node_command(0).arg("--check"), TIMEOUT).expect_success();
        rig.restart_target();
        rig.nodes = (0..NAMES.len()).map(|node| Daemon::start(&mut rig.node_command(node))).collect();
        Some(rig)
    }

    /// Kills the target, if it runs, and starts it.
    pub(super) fn restart_target(&mut self) {
        self.host.serve("disk.raw");
    }

    /// Crashes the target's host while it holds writes that `owner` has not flushed.
    pub(super) fn crash_host(&mut self, owner: usize) {
        self.psql("checkpoint");
        // Starts write-back of ext4's metadata, as the kernel does by itself after vm.dirty_expire_centisecs.
        let write_back = "dd if=/run/lunkeep/database/data iflag=nocache count=0 status=none";
        self.machines[owner].shell(write_back);
        self.host.crash();
        self.restart_target();
    }

    /// Builds the command that starts a node. Its first output line is the daemon's PID inside the machine.
    fn node_command(&self, node: usize) -> Command {
        let mut command = self.machines[node].command("sh");
        command.args(["-c", "echo $$; exec \"$@\"", "sh", PROGRAMS.initiator, "node", "--state"]);
        command.arg(self.folder.file(NAMES[node])).arg(self.folder.file("cluster.toml"));
        command.env("OCF_ROOT", self.agents.ocf_root()).env("HA_BIN", self.agents.ha_bin());
        command
    }

    pub(super) fn boot(&mut self, node: usize) {
        self.nodes[node] = Daemon::start(&mut self.node_command(node));
    }

    /// Signals only the node's daemon.
    pub(super) fn signal(&self, node: usize, signal: Signal) {
        let pid = self.nodes[node].wait_for_output(|lines| lines.first().cloned());
        self.machines[node].shell(&format!("kill -{} {pid}", signal.as_raw()));
        if signal == Signal::CONT {
            // Send SIGCONT to nsenter too, because it suspends itself when its child is suspended.
            self.nodes[node].signal(signal);
        }
    }

    /// Connects or disconnects both networks of a node.
    pub(super) fn connect(&self, node: usize, connected: bool) {
        let host = &self.machines[node].host;
        for side in [Side::Front, Side::Storage] {
            if connected { host.heal(side) } else { host.cut(side) }
        }
    }

    pub(super) fn cluster(&self, node: usize, arguments: &[&str]) -> Outcome {
        let socket = self.folder.name(&format!("{}/control.sock", NAMES[node]));
        PROGRAMS.initiator([&["cluster", "--socket", &socket], arguments].concat())
    }

    /// Asks `node` which node runs the group. Returns `None` unless the group is online and all nodes are
    /// eligible to run it.
    fn owner(&self, node: usize) -> Option<usize> {
        let status: Status = serde_json::from_str(&self.cluster(node, &["--json", "status"]).stdout).ok()?;
        let group = status.group("database")?;
        let well = group.state == "online" && group.nodes.iter().all(|node| node.fitness == "able");
        NAMES.iter().position(|name| well && Some(*name) == group.node.as_deref())
    }

    pub(super) fn has_address(&self, node: usize) -> bool {
        has_address(&self.machines[node].proc(), FLOATING)
    }

    /// Waits until the client commits a transaction, all nodes agree on the group's owner, and only the owner
    /// has the floating IP address and the database mount. Returns the owner.
    pub(super) fn settle(&self) -> usize {
        self.wait("one node runs the group, and the others have cleaned up", || {
            self.await_commit(now());
            let owner = self.owner(0)?;
            let is_right = |node: usize| {
                let has = [self.has_address(node), self.machines[node].has_mounted("/srv/database")];
                has == [node == owner; 2] && self.owner(node) == Some(owner)
            };
            (0..NAMES.len()).all(is_right).then_some(owner)
        })
    }

    pub(super) fn await_commit(&self, since: Duration) {
        self.wait("the client commits", || self.client.has_committed_since(since).then_some(()));
    }

    #[track_caller]
    pub(super) fn wait<T>(&self, what: &str, mut find: impl FnMut() -> Option<T>) -> T {
        let end = Instant::now() + TIMEOUT;
        loop {
            if let Some(found) = find() {
                return found;
            }
            assert!(Instant::now() < end, "timed out waiting for: {what}\n{}", self.diagnostics());
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// The events of all nodes, by time.
    pub(super) fn events(&self) -> Vec<Entry> {
        let read =
            |name| std::fs::read_to_string(self.folder.file(name).join("events.jsonl")).unwrap_or_default();
        let logs = NAMES.map(read);
        let lines = logs.iter().flat_map(|log| log.lines());
        let mut events: Vec<Entry> = lines.filter_map(|line| serde_json::from_str(line).ok()).collect();
        events.sort_by_key(|event| event.time);
        events
    }

    pub(super) fn diagnostics(&self) -> String {
        let events = self.events();
        let line = |Entry { time, node, event, resource, detail, .. }: &Entry| {
            format!("{time} {node} {event:?} {} {detail}", resource.as_deref().unwrap_or_default())
        };
        let last_words = self.nodes.iter().filter_map(|node| node.log().lines().last().map(str::to_owned));
        let lines = events[events.len().saturating_sub(300)..].iter().map(line).chain(last_words);
        lines.collect::<Vec<_>>().join("\n")
    }

    /// Runs a query with PostgreSQL's own client.
    pub(super) fn psql(&self, sql: &str) -> String {
        let mut psql = Command::new(self.postgresql_bin.join("psql"));
        psql.args(["-XAt", "-h", &FLOATING.to_string(), "-U", "postgres", "-c", sql]);
        run(&mut psql, TIMEOUT).expect_success()
    }

    /// Stops the group and the daemons, which must leave nothing behind.
    pub(super) fn shut_down(mut self) {
        self.client.stop();
        self.cluster(0, &["stop", "database"]).expect_success();
        for node in 0..NAMES.len() {
            self.signal(node, Signal::TERM);
            assert!(
                self.nodes[node].wait(TIMEOUT).is_some_and(|status| status.success()),
                "{}",
                self.diagnostics()
            );
            assert!(!self.has_address(node) && !self.machines[node].has_mounted("/srv/database"));
        }
        run(foreign::command("e2fsck").args(["-fn", &self.host.name("disk.raw")]), TIMEOUT).expect_success();
    }
}

/// Writes an ext4 image with a database cluster that has the table `rows`.
fn create_database(machine: &Machine, image: &str) {
    machine.shell(&format!(
        "install -d -o postgres -m 700 /run/new/data
        postgres='setpriv --reuid postgres --clear-groups --regid 65534 {POSTGRESQL_BIN}'
        $postgres/initdb --no-sync --auth=trust /run/new/data
        echo 'host all all samenet trust' >>/run/new/data/pg_hba.conf
        echo 'create table rows (id bigint primary key)' | $postgres/postgres --single -D /run/new/data postgres
        mkfs.ext4 -q -b 4096 -d /run/new {image} 256M
        rm -r /run/new"
    ));
}
