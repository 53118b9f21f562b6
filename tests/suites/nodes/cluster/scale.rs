//! A cluster of 32 node daemons on loopback.
//!
//! A release build uses the default timers. Debug daemons would saturate a small machine with their 5000
//! heartbeats per second, so a debug build uses slower ones. `LUNKEEP_HEARTBEAT_MS` overrides both.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::{Duration, Instant};

use lunkeep_tests::loopback::own_address;
use lunkeep_tests::process::{Daemon, TIMEOUT};
use lunkeep_tests::report::table;
use lunkeep_tests::target::{Folder, Target};
use serde_json::Value;

use super::fixture::{PROGRAMS, is_alive};

const NODES: usize = 32;
const GROUPS: usize = 4;

fn heartbeat_ms() -> u32 {
    let default = if cfg!(debug_assertions) { 1000 } else { 200 };
    std::env::var("LUNKEEP_HEARTBEAT_MS").map_or(default, |text| text.parse().unwrap())
}

struct Cluster {
    nodes: BTreeMap<usize, Daemon>,
    _target: Target,
    folder: Folder,
}

impl Cluster {
    /// Configures a cluster in which every group may run on every node. A coordinator LUN breaks ties, so
    /// that half of the nodes can keep quorum.
    fn new() -> Self {
        let folder = Folder::new();
        let disk = |lun| ["--disk".into(), format!("{},size=4M", folder.name(&format!("{lun}.raw")))];
        let target = Target::serve(PROGRAMS, (0..=GROUPS).flat_map(disk));
        let nodes = (0..NODES)
            .map(|node| format!("[[node]]\nname = \"{node}\"\naddresses = [\"{}\"]\n", own_address()));
        let groups = (0..GROUPS).map(|group| {
            let (url, trace) = (target.url(group), folder.name(&format!("owner{group}")));
            format!(
                "[[group]]\nname = \"g{group}\"\nlun = [{{ url = \"{url}\" }}]\n[[group.resource]]\nname = \"r\"\n\
                 run = \"echo $LUNKEEP_NODE $$ >> {trace}; exec sleep 1000\"\n"
            )
        });
        folder.write("secret", "the secret of this test");
        let config = format!(
            "cluster = \"large\"\nstate = \"state\"\nsecret_file = \"secret\"\n\
             heartbeat = \"{}ms\"\nself_fence = \"{}ms\"\njoin_wait = \"{}ms\"\n\
             {}[[coordinator]]\nurl = \"{}\"\n{}",
            heartbeat_ms(),
            15 * heartbeat_ms(),
            25 * heartbeat_ms(),
            nodes.collect::<String>(),
            target.url(GROUPS),
            groups.collect::<String>(),
        );
        folder.write("cluster.toml", config);
        Self { nodes: BTreeMap::new(), _target: target, folder }
    }

    fn boot(&mut self, node: usize) {
        // Lower the daemon's priority, because in a real cluster the target does not compete with 32 daemons
        // for a CPU.
        let mut command = Command::new("nice");
        command.args(["-n", "10", PROGRAMS.initiator]);
        command.args(["node", &self.folder.name("cluster.toml"), "--name", &node.to_string()]);
        self.nodes.insert(node, Daemon::start(&mut command));
    }

    fn kill(&mut self, nodes: &[usize]) {
        let mut daemons: Vec<_> = nodes.iter().map(|node| self.nodes.remove(node).unwrap()).collect();
        daemons.iter_mut().for_each(|daemon| daemon.signal(rustix::process::Signal::KILL));
        daemons.iter_mut().for_each(|daemon| assert!(daemon.wait(TIMEOUT).is_some()));
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.folder.file(name)).unwrap_or_default()
    }

    fn events(&self, node: usize) -> String {
        self.read(&format!("state/large/{node}/events.jsonl"))
    }

    /// Reads the node's last membership view, as `EPOCH (NODE, ...)`, from its event log, which is cheaper to
    /// poll than the control socket.
    fn view(&self, node: usize) -> Option<String> {
        let events = self.events(node);
        let events = events.lines().rev().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let mut changes = events
            .filter(|event| ["view", "no_view", "node_started"].iter().any(|kind| event["event"] == *kind));
        let last = changes.next().filter(|event| event["event"] == "view")?;
        last["detail"].as_str().map(str::to_owned)
    }

    fn has_converged(&self) -> bool {
        let names: Vec<_> = self.nodes.keys().map(ToString::to_string).collect();
        let mut views = self.nodes.keys().map(|&node| self.view(node));
        let first = views.next().flatten().filter(|view| view.ends_with(&format!("({})", names.join(", "))));
        first.is_some() && views.all(|view| view == first)
    }

    /// The node that runs the group's resource, if that node's daemon is alive.
    fn owner(&self, group: usize) -> Option<usize> {
        let trace = self.read(&format!("owner{group}"));
        let starts = trace.lines().filter_map(|line| line.split_once(' '));
        let mut running = starts.filter(|(_, pid)| is_alive(pid.parse().unwrap()));
        running
            .next_back()
            .map(|(node, _)| node.parse().unwrap())
            .filter(|node| self.nodes.contains_key(node))
    }

    /// Runs `step`, and reports how long it takes until all nodes have one view and every group runs.
    fn measure(&mut self, what: &str, step: impl FnOnce(&mut Self)) {
        let (start, mut view, mut groups) = (Instant::now(), None, None);
        step(self);
        let (view, groups) = loop {
            view = self.has_converged().then(|| view.unwrap_or(start.elapsed()));
            let online = (0..GROUPS).all(|group| self.owner(group).is_some());
            groups = online.then(|| groups.unwrap_or(start.elapsed()));
            if let Some(both) = view.zip(groups) {
                break both;
            }
            if start.elapsed() > TIMEOUT * 2 {
                let logs = self
                    .nodes
                    .iter()
                    .take(3)
                    .map(|(&node, daemon)| format!("{}{daemon}\n", self.events(node)));
                panic!("{what}: view {view:?}, groups {groups:?}\n{}", logs.collect::<String>());
            }
            std::thread::sleep(Duration::from_millis(50));
        };
        let row = format!(
            "{what}\tone view after {} ms\tall groups run after {} ms",
            view.as_millis(),
            groups.as_millis()
        );
        table(&format!("32 node daemons, {} ms heartbeats", heartbeat_ms()), &row);
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn thirty_two_nodes_converge_and_fail_over() {
        let mut cluster = Cluster::new();
        cluster.measure("all nodes start", |cluster| (0..NODES).for_each(|node| cluster.boot(node)));
        for group in 0..GROUPS {
            let owner = cluster.owner(group).unwrap();
            cluster.measure("an owner is killed", |cluster| cluster.kill(&[owner]));
            cluster.measure("it returns", |cluster| cluster.boot(owner));
        }
        let first = cluster.owner(0).unwrap();
        let half: Vec<_> = (first..first + NODES / 2).map(|node| node % NODES).collect();
        cluster.measure("16 nodes are killed", |cluster| cluster.kill(&half));
        cluster.measure("they return", |cluster| half.iter().for_each(|&node| cluster.boot(node)));
    }
}
