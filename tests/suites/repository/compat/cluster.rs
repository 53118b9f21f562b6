//! The state of cluster nodes (identity, membership, operator commands, event log, stop records) and the
//! coordinator record.

use std::fs;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use lunkeep_common::claim_format::COORDINATOR_OWNERS_AT;
use lunkeep_initiator::cluster::membership::Record;
use lunkeep_initiator_node::node_daemon::journal;
use lunkeep_tests::loopback::own_address;
use lunkeep_tests::process::{Daemon, TIMEOUT};
use lunkeep_tests::target::{Folder, Programs, Target};
use rustix::process::Signal;
use serde_json::Value;
use uuid::Uuid;

use super::fences::wait_until;
use super::fixture;
use super::tools::{self, TODAY, assert_includes, read_json, run};

/// Nodes `a` and `b`, one coordinator, and the group `data`.
pub(super) struct Cluster<'a> {
    programs: Programs,
    folder: &'a Folder,
    target: Target,
    /// Where node `a` serves its metrics.
    pub(super) metrics: SocketAddr,
}

impl<'a> Cluster<'a> {
    pub(super) fn new(programs: Programs, folder: &'a Folder) -> Self {
        Self::with_resources(programs, folder, r#"{ name = "program", run = "exec sleep 600" }"#)
    }

    fn with_resources(programs: Programs, folder: &'a Folder, resources: &str) -> Self {
        let target = tools::serve(programs, folder, "--disk data.img,size=8M --disk coordinator.img,size=1M");
        let [a, b, metrics] = [own_address(), own_address(), own_address()];
        let (data, coordinator) = (target.url(0), target.url(1));
        let config = format!(
            r#"cluster = "lab"
            state = "state"
            join_wait = "1s"
            node = [{{ name = "a", addresses = ["{a}"], metrics = "{metrics}" }}, {{ name = "b", addresses = ["{b}"] }}]
            coordinator = [{{ url = "{coordinator}" }}]
            [[group]]
            name = "data"
            nodes = ["a"]
            lun = [{{ url = "{data}" }}]
            resource = [{resources}]"#
        );
        folder.write("lab.toml", config);
        // The releases ran without a secret, and the package leaves this opt-out for such a cluster.
        folder.write("lab.toml.no-secret", "");
        Self { programs, folder, target, metrics }
    }

    pub(super) fn start(&self, node: &str) -> Daemon {
        let line = format!("node lab.toml --name {node}");
        Daemon::start(&mut tools::command(self.programs.initiator, self.folder, &line))
    }

    /// Runs `cluster LINE` at node `a`.
    #[track_caller]
    pub(super) fn ask(&self, line: &str) -> Vec<Value> {
        tools::documents(self.programs.initiator, self.folder, &Self::line(line))
    }

    fn line(line: &str) -> String {
        format!("cluster --json --socket state/lab/a/control.sock {line}")
    }

    /// The first status of node `a` that satisfies `wanted`.
    #[track_caller]
    pub(super) fn wait(&self, wanted: impl Fn(&Value) -> bool) -> Value {
        let end = Instant::now() + TIMEOUT;
        loop {
            let outcome = run(self.programs.initiator, self.folder, &Self::line("status"));
            if let Some(status) = serde_json::from_str(&outcome.stdout).ok().filter(&wanted) {
                return status;
            }
            assert!(Instant::now() < end, "{outcome}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// The status once the group is online.
    #[track_caller]
    pub(super) fn online(&self) -> Value {
        self.wait(|status| status["groups"][0]["state"] == "online")
    }

    fn coordinator(&self) -> Record {
        let image = fs::read(self.folder.file("coordinator.img")).unwrap();
        Record::decode(&image[..512]).unwrap().expect("a coordinator record")
    }
}

#[track_caller]
pub(super) fn stop(mut node: Daemon) {
    node.signal(Signal::TERM);
    assert!(node.wait(TIMEOUT).is_some_and(|status| status.success()), "{node}");
}

fn record(programs: Programs, folder: &Folder) {
    let cluster = Cluster::new(programs, folder);
    let (a, b) = (cluster.start("a"), cluster.start("b"));
    folder.write("status.json", cluster.online().to_string());
    cluster.ask("stop data");
    cluster.ask("drain b");
    stop(b);
    cluster.wait(|status| status["nodes"][1]["state"] == "absent" && status["quorate"] == true);
    stop(a);
    cluster.target.stop();
    remove_cgroup_lists(folder);
}

/// Deletes the nodes' `cgroups` files. They list cgroups of the host that recorded the fixture, and a
/// starting node would kill the processes in those cgroups.
fn remove_cgroup_lists(folder: &Folder) {
    for path in tools::find(folder.path(), &|name| name == "cgroups") {
        fs::remove_file(path).unwrap();
    }
}

#[test]
fn node_and_coordinator_state_survives_upgrade() {
    for archive in fixture::archives("cluster", record) {
        let folder = archive.unpack();
        let state = |name: &str| read_json(&folder.file("state/lab/a").join(name));
        let (identity, membership) = (state("initiator/identity.json"), state("membership.json"));
        let log = || fs::read_to_string(folder.file("state/lab/a/events.jsonl")).unwrap();
        let old_log = log();
        for event in tools::parse(&old_log) {
            let decoded: journal::Entry = serde_json::from_value(event.clone()).unwrap();
            assert_includes(&serde_json::to_value(decoded).unwrap(), &event);
        }
        let cluster = Cluster::new(TODAY, &folder);
        let before = cluster.coordinator();
        assert_eq!(before.nodes.iter().map(|node| node.number()).collect::<Vec<_>>(), [1]);

        // Start only one of the two nodes. To reach quorum, it must read the coordinator record that the old
        // release wrote.
        let a = cluster.start("a");
        let status = cluster.wait(|status| status["quorate"] == true);
        let after = cluster.coordinator();
        assert!(after.cluster == before.cluster && after.epoch >= before.epoch, "{before:?} {after:?}");
        assert!(status["view"].as_u64().unwrap() > before.epoch, "{status:#}");
        assert_eq!(status["groups"][0]["state"], "down", "{status:#}");
        assert_eq!(status["nodes"][1]["drained"], true, "{status:#}");

        cluster.ask("start data");
        let epoch = |status: Value| status["groups"][0]["epoch"].as_u64().unwrap();
        assert!(epoch(cluster.online()) > epoch(read_json(&folder.file("status.json"))));
        stop(a);
        assert!(log().starts_with(&old_log));
        assert_eq!(state("initiator/identity.json")["isid_seed"], identity["isid_seed"]);
        assert!(state("membership.json")["incarnation"].as_u64() > membership["incarnation"].as_u64());
    }
}

#[test]
fn coordinator_serves_only_the_cluster_that_has_marked_it() {
    let archives = fixture::archives("coordinator-marks", |programs, folder| {
        let cluster = Cluster::new(programs, folder);
        let (a, b) = (cluster.start("a"), cluster.start("b"));
        cluster.online();
        stop(b);
        cluster.wait(|status| status["nodes"][1]["state"] == "absent" && status["quorate"] == true);
        let block = || fs::read(folder.file("coordinator.img")).unwrap();
        wait_until(|| block()[COORDINATOR_OWNERS_AT..].starts_with(b"LKOWNER1"));
        stop(a);
        cluster.target.stop();
        remove_cgroup_lists(folder);
    });
    for archive in archives {
        // The nodes get other ports in each run, so only their state directories can match the marks.
        let folder = archive.unpack();
        let cluster = Cluster::new(TODAY, &folder);
        let a = cluster.start("a");
        cluster.wait(|status| status["quorate"] == true);
        stop(a);
        cluster.target.stop();

        let folder = archive.unpack();
        fs::remove_dir_all(folder.file("state")).unwrap();
        let copy = Cluster::new(TODAY, &folder);
        let nodes = ["a", "b"].map(|node| copy.start(node));
        copy.wait(|status| status.to_string().contains("it serves another cluster with the same name"));
        nodes.into_iter().for_each(stop);
    }
}

/// Generates the fixture: the files under `started/` that record how to stop two running resources. A node
/// leaves these behind when its daemon and watchdog are killed together.
fn record_started(programs: Programs, folder: &Folder) {
    let commands = r#"start = "true", monitor = "true", stop = "echo $NAME >> stopped""#;
    let resources = format!(
        r#"{{ name = "files", {commands}, env = {{ NAME = "first" }} }},
        {{ name = "server", {commands}, env = {{ NAME = "second" }}, after = ["files"] }}"#
    );
    let cluster = Cluster::with_resources(programs, folder, &resources);
    let nodes = ["b", "a"].map(|node| cluster.start(node));
    cluster.online();
    let paths = tools::find(&folder.file("state/lab/a/started"), &|_| true);
    let records: Vec<_> = paths.into_iter().map(|path| (fs::read(&path).unwrap(), path)).collect();
    assert_eq!(records.len(), 2);
    cluster.ask("stop data");
    nodes.into_iter().for_each(stop);
    cluster.target.stop();
    for (bytes, path) in records {
        fs::write(path, bytes).unwrap();
    }
    fs::remove_file(folder.file("stopped")).unwrap();
    remove_cgroup_lists(folder);
}

#[test]
fn node_stops_resources_started_by_older_release() {
    for archive in fixture::archives("stop-records", record_started) {
        for rebooted in [false, true] {
            let folder = archive.unpack();
            let records = || tools::find(&folder.file("state/lab/a/started"), &|_| true);
            for path in records() {
                let mut record = read_json(&path);
                record["boot"] = if rebooted { Uuid::max() } else { tools::boot_id() }.to_string().into();
                fs::write(path, record.to_string()).unwrap();
            }
            // The current configuration defines neither resource, so the node must read their stop commands
            // from the files under `started/`.
            let cluster = Cluster::new(TODAY, &folder);
            let a = cluster.start("a");
            let stopped = || fs::read_to_string(folder.file("stopped")).unwrap_or_default();
            cluster.wait(|_| stopped().lines().count() >= 2);
            stop(a);
            assert_eq!(stopped(), "second\nfirst\n");
            assert!(records().is_empty(), "{:?}", records());
        }
    }
}
