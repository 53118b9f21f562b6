//! Two node daemons with a coordinator, each with its own configuration file. The group `data` starts on a.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::{Duration, Instant};

use lunkeep_tests::cut_relay::CutRelay;
use lunkeep_tests::loopback::own_address;
use lunkeep_tests::process::{Daemon, Outcome, TIMEOUT};
use lunkeep_tests::target::{Folder, Target};
use serde_json::{Value, json};

use super::fixture::{PROGRAMS, status_at};

/// The number of LUNs. LUN 0 is the group's, 1 the coordinator, and the last one is read-only.
pub(crate) const LUNS: usize = 5;

pub(crate) struct Pair {
    nodes: BTreeMap<&'static str, Daemon>,
    /// A second way to the target, which tests can cut.
    pub(crate) relay: CutRelay,
    pub(crate) target: Target,
    /// A target that a test has added.
    pub(crate) other: Option<Target>,
    pub(crate) folder: Folder,
}

impl Pair {
    /// Writes the files, but starts no node.
    pub(crate) fn new() -> Self {
        let folder = Folder::new();
        let disk = |number| {
            let path = folder.name(&format!("{number}.raw"));
            std::fs::File::create(&path).unwrap().set_len(16 << 20).unwrap();
            ["--disk".to_owned(), if number == LUNS - 1 { path + ",ro" } else { path }]
        };
        let target = Target::serve(PROGRAMS, (0..LUNS).flat_map(disk));
        let [a, b] = [own_address(), own_address()];
        let config = format!(
            r#"cluster = "pair"
            state = "state"
            heartbeat = "100ms"
            misses = 10
            join_wait = "20s"
            node = [{{ name = "a", addresses = ["{a}"] }}, {{ name = "b", addresses = ["{b}"] }}]
            coordinator = [{{ url = "{}" }}]
            [[group]]
            name = "data"
            nodes = ["a", "b"]
            lun = [{{ url = "{}" }}]
            [[group.resource]]
            name = "program"
            run = ["./run"]
            "#,
            target.url(1),
            target.url(0),
        );
        let script = format!(
            "#!/bin/sh\necho $LUNKEEP_NODE $LUNKEEP_GROUP/$LUNKEEP_RESOURCE >> {}\nexec sleep 1000\n",
            folder.name("trace")
        );
        for node in ["a", "b"] {
            folder.write_program(&format!("{node}/run"), &script);
            folder.write_cluster(&format!("{node}.toml"), &config);
        }
        Self { nodes: BTreeMap::new(), relay: CutRelay::to(target.portal()), target, other: None, folder }
    }

    /// Starts both nodes, and waits until the group runs on a.
    pub(crate) fn start(&mut self) {
        self.boot("a");
        self.boot("b");
        self.wait_for("the group runs on a", |pair| pair.owner("a", "data").as_deref() == Some("a"));
    }

    /// Starts a node in its own directory, where `./run` is its copy of the resource's program.
    pub(crate) fn boot(&mut self, name: &'static str) {
        let mut command = Command::new(PROGRAMS.initiator);
        command.current_dir(self.folder.file(name)).args(["node", &self.file(name), "--name", name]);
        self.nodes.insert(name, Daemon::start(&mut command));
    }

    pub(crate) fn node(&mut self, name: &str) -> &mut Daemon {
        self.nodes.get_mut(name).unwrap()
    }

    pub(crate) fn file(&self, node: &str) -> String {
        self.folder.name(&format!("{node}.toml"))
    }

    /// Replaces text in the files of `nodes`.
    #[track_caller]
    pub(crate) fn edit(&self, nodes: &[&str], from: &str, to: &str) {
        for node in nodes {
            let text = std::fs::read_to_string(self.file(node)).unwrap();
            assert!(text.contains(from), "{from}");
            std::fs::write(self.file(node), text.replace(from, to)).unwrap();
        }
    }

    pub(crate) fn cluster(&self, node: &str, words: &[&str]) -> Outcome {
        let socket = self.folder.name(&format!("state/pair/{node}/control.sock"));
        PROGRAMS.initiator([&["cluster", "--socket", &socket], words].concat())
    }

    /// A group in the status of `node`, or null.
    pub(crate) fn group(&self, node: &str, name: &str) -> Value {
        let status = json!(status_at(&self.folder.file(&format!("state/pair/{node}/control.sock"))));
        let mut groups = status["groups"].as_array().into_iter().flatten();
        groups.find(|group| group["name"] == name).cloned().unwrap_or_default()
    }

    /// The node on which `node` sees the group online.
    pub(crate) fn owner(&self, node: &str, name: &str) -> Option<String> {
        let group = self.group(node, name);
        group["node"].as_str().filter(|_| group["state"] == "online").map(str::to_owned)
    }

    /// Every start of a resource so far, as `NODE GROUP/RESOURCE`.
    pub(crate) fn starts(&self) -> Vec<String> {
        std::fs::read_to_string(self.folder.file("trace"))
            .unwrap_or_default()
            .lines()
            .map(str::to_owned)
            .collect()
    }

    pub(crate) fn holds_within(&self, limit: Duration, mut holds: impl FnMut(&Self) -> bool) -> bool {
        let end = Instant::now() + limit;
        while !holds(self) {
            if Instant::now() >= end {
                return false;
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        true
    }

    #[track_caller]
    pub(crate) fn wait_for(&self, what: &str, holds: impl FnMut(&Self) -> bool) {
        assert!(self.holds_within(TIMEOUT, holds), "timed out waiting for: {what}\n{}", self.diagnostics());
    }

    pub(crate) fn diagnostics(&self) -> String {
        self.nodes
            .iter()
            .map(|(name, node)| format!("{}{node}\n", self.cluster(name, &["status"]).stdout))
            .collect()
    }
}
