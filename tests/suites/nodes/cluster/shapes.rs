//! Cluster sizes that [`super::fixture`] does not cover: two nodes with a coordinator, and sixteen nodes with
//! several groups.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::{Duration, Instant};

use lunkeep_initiator_node::node_daemon::status::{GroupStatus, Status};
use lunkeep_tests::loopback::own_address;
use lunkeep_tests::process::{Daemon, TIMEOUT};
use lunkeep_tests::programs;
use lunkeep_tests::report::table;
use lunkeep_tests::target::{Folder, Programs, Target};

use super::fixture::status_at;

const PROGRAMS: Programs = programs!();

/// A cluster with a coordinator, whose groups may run on any node.
struct Cluster {
    folder: Folder,
    /// Keeps the target running.
    _target: Target,
    names: Vec<String>,
    running: BTreeMap<String, Daemon>,
}

impl Cluster {
    /// Starts the cluster, and waits until every group is online.
    fn start(nodes: u8, groups: u8, times: &str) -> Self {
        let folder = Folder::new();
        let disk = |number| ["--disk".into(), format!("{},size=16M", folder.name(&format!("{number}.raw")))];
        let target = Target::serve(PROGRAMS, (0..=groups).flat_map(disk));
        let names: Vec<String> = (0..nodes).map(|number| char::from(b'a' + number).into()).collect();
        let node = |name| format!("[[node]]\nname = \"{name}\"\naddresses = [\"{}\"]\n", own_address());
        let group = |number: u8| {
            let url = target.url(number.into());
            format!(
                "[[group]]\nname = \"group{number}\"\nlun = [{{ url = \"{url}\" }}]\n\
                 [[group.resource]]\nname = \"program\"\nrun = \"exec sleep 1000\"\n"
            )
        };
        let config = format!(
            "cluster = \"test\"\nstate = \"state\"\n{times}[[coordinator]]\nurl = \"{}\"\n{}{}",
            target.url(0),
            names.iter().map(node).collect::<String>(),
            (1..=groups).map(group).collect::<String>(),
        );
        folder.write_cluster("cluster.toml", config);
        let mut cluster = Self { folder, _target: target, names: names.clone(), running: BTreeMap::new() };
        names.iter().for_each(|name| cluster.boot(name));
        cluster.wait_until_healthy();
        cluster
    }

    fn boot(&mut self, name: &str) {
        let mut command = Command::new(PROGRAMS.initiator);
        command.arg("node").arg(self.folder.file("cluster.toml")).args(["--name", name]);
        self.running.insert(name.to_owned(), Daemon::start(&mut command));
    }

    fn kill(&mut self, name: &str) {
        self.running.remove(name).unwrap().kill();
    }

    fn status(&self, node: &str) -> Option<Status> {
        status_at(&self.folder.file("state/test").join(node).join("control.sock"))
    }

    /// Whether all running nodes agree that they are the only members, and that each group is online on a
    /// running node.
    fn is_healthy(&self) -> bool {
        let mut first: Option<Status> = None;
        self.running.keys().all(|name| {
            let Some(status) = self.status(name) else { return false };
            let there = |node: &String| self.running.contains_key(node);
            let online =
                |group: &GroupStatus| group.state == "online" && group.node.as_ref().is_some_and(there);
            let members = status.nodes.iter().filter(|node| node.state == "member");
            let well = status.groups.iter().all(online)
                && members.map(|node| &node.name).eq(self.running.keys())
                && first
                    .as_ref()
                    .is_none_or(|first| (first.view, &first.groups) == (status.view, &status.groups));
            first.get_or_insert(status);
            well
        })
    }

    /// Waits until the cluster is healthy, and returns the status of its groups.
    #[track_caller]
    fn wait_until_healthy(&self) -> Vec<GroupStatus> {
        let end = Instant::now() + 2 * TIMEOUT;
        while !self.is_healthy() {
            assert!(Instant::now() < end, "not in time:\n{}", self.diagnostics());
            std::thread::sleep(Duration::from_millis(100));
        }
        self.running.keys().next().and_then(|name| self.status(name)).unwrap().groups
    }

    /// The merged event logs of all nodes, for failure messages.
    fn diagnostics(&self) -> String {
        let log = |name| self.folder.file("state/test").join(name).join("events.jsonl");
        let logs = self.names.iter().map(|name| std::fs::read_to_string(log(name)).unwrap_or_default());
        let text = logs.collect::<String>();
        // Each line starts with its timestamp.
        let mut lines: Vec<&str> = text.lines().collect();
        lines.sort_unstable();
        lines.join("\n")
    }
}

#[test]
fn two_nodes_with_coordinator_fail_over_in_both_directions() {
    let times = "heartbeat = \"100ms\"\nmisses = 10\nself_fence = \"1500ms\"\njoin_wait = \"20s\"\n";
    let mut cluster = Cluster::start(2, 1, times);
    let mut group = cluster.wait_until_healthy().remove(0);
    for _ in 0..2 {
        let dies = group.node.clone().unwrap();
        cluster.kill(&dies);
        let next = cluster.wait_until_healthy().remove(0);
        assert!(next.node != group.node && next.epoch > group.epoch, "{}", cluster.diagnostics());
        cluster.boot(&dies);
        group = cluster.wait_until_healthy().remove(0);
        assert_eq!(
            (&group.node, group.epoch),
            (&next.node, next.epoch),
            "a returning node does not take the group back"
        );
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn sixteen_nodes_survive_seven_kills() {
        // Slow heartbeats, because sixteen daemons share one machine's CPUs.
        let times = "heartbeat = \"500ms\"\nmisses = 6\nself_fence = \"5s\"\njoin_wait = \"40s\"\n";
        let from = Instant::now();
        let mut cluster = Cluster::start(16, 6, times);
        let began = from.elapsed();
        let groups = cluster.wait_until_healthy();
        // Choose seven nodes to kill, starting with the owners of groups.
        let having = groups.iter().filter_map(|group| group.node.clone());
        let mut dead: Vec<String> = having.chain(cluster.names.clone()).collect();
        let mut seen = std::collections::BTreeSet::new();
        dead.retain(|name| seen.insert(name.clone()));
        dead.truncate(7);
        let moved = groups.iter().filter(|group| group.node.as_ref().is_some_and(|node| dead.contains(node)));
        let moved = moved.count();
        let from = Instant::now();
        dead.iter().for_each(|name| cluster.kill(name));
        cluster.wait_until_healthy();
        let outage = from.elapsed();
        dead.iter().for_each(|name| cluster.boot(name));
        let from = Instant::now();
        cluster.wait_until_healthy();
        table(
            "sixteen nodes, seven of them killed",
            &format!(
                "all groups online after the start {began:?}\n{moved} of 6 groups lost their node, and all are online after {outage:?}\n\
                 the dead are back after {:?}",
                from.elapsed()
            ),
        );
    }
}
