//! A test cluster with one group, `data`, whose resources each test defines. `FOLDER` in the configuration
//! stands for the test's directory.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::{Duration, Instant};

use lunkeep_initiator_node::node_daemon::status::{ShareStatus, Status};
use lunkeep_tests::loopback::own_address;
use lunkeep_tests::process::{self, Daemon, Outcome, TIMEOUT};
use lunkeep_tests::target::{Folder, Target};

use super::fixture::{PROGRAMS, online, status_at};

pub(crate) struct Site {
    nodes: BTreeMap<String, Daemon>,
    pub(crate) target: Target,
    pub(crate) folder: Folder,
    /// Environment variables for the nodes.
    pub(crate) environment: Vec<(&'static str, String)>,
    /// Prefix for the nodes' command lines.
    pub(crate) prefix: Vec<String>,
}

impl Site {
    /// Writes the configuration, but starts no node. `top` is TOML for the top level, and `group` is TOML to
    /// insert after the group's name and LUN.
    pub(crate) fn new(names: &[&str], top: &str, group: &str) -> Self {
        Self::inside(Vec::new(), names, top, group)
    }

    /// Like [`Site::new`], with `prefix` before the command lines of the target and the nodes.
    pub(crate) fn inside(prefix: Vec<String>, names: &[&str], top: &str, group: &str) -> Self {
        let folder = Folder::new();
        let mut serve = Command::new("env");
        serve.args(&prefix).args([
            PROGRAMS.target,
            "serve",
            "--json",
            "--listen",
            &own_address().to_string(),
            "--disk",
        ]);
        serve.arg(format!("{},size=16M", folder.name("disk.raw")));
        let target = Target::start(serve);
        let nodes = names
            .iter()
            .map(|name| format!("[[node]]\nname = \"{name}\"\naddresses = [\"{}\"]\n", own_address()));
        let config = format!(
            "cluster = \"site\"\ntag = 7\nstate = \"state\"\nheartbeat = \"100ms\"\nmisses = 10\njoin_wait = \"20s\"\n{top}\n{}\
             [[group]]\nname = \"data\"\nnodes = {names:?}\nlun = [{{ url = \"{}\" }}]\n{group}",
            nodes.collect::<String>(),
            target.url(0),
        );
        folder.write_cluster("site.toml", config.replace("FOLDER", folder.path().to_str().unwrap()));
        Self { nodes: BTreeMap::new(), target, folder, environment: Vec::new(), prefix }
    }

    fn command(&self, name: &str) -> Command {
        let mut command = Command::new("env");
        command.args(&self.prefix).args([
            PROGRAMS.initiator,
            "node",
            &self.folder.name("site.toml"),
            "--name",
            name,
        ]);
        command.envs(self.environment.iter().cloned());
        command
    }

    pub(crate) fn boot(&mut self, name: &str) {
        self.nodes.insert(name.to_owned(), Daemon::start(&mut self.command(name)));
    }

    pub(crate) fn check(&self) -> Outcome {
        process::run(self.command("a").arg("--check"), TIMEOUT)
    }

    /// Runs a shell command in the nodes' namespaces.
    pub(crate) fn shell(&self, line: &str) -> String {
        process::run(Command::new("env").args(&self.prefix).args(["sh", "-c", line]), TIMEOUT)
            .expect_success()
    }

    pub(crate) fn node(&mut self, name: &str) -> &mut Daemon {
        self.nodes.get_mut(name).unwrap()
    }

    /// Replaces text in the configuration.
    pub(crate) fn edit(&self, from: &str, to: &str) {
        let config = self.read("site.toml");
        assert!(config.contains(from), "{from}");
        self.folder.write("site.toml", config.replace(from, to));
    }

    /// Writes an executable shell script.
    pub(crate) fn script(&self, name: &str, text: &str) {
        let text = text.replace("FOLDER", self.folder.path().to_str().unwrap());
        self.folder.write_program(name, format!("#!/bin/sh\n{text}\n"));
    }

    /// Reads a file. A missing file reads as empty.
    pub(crate) fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.folder.file(name)).unwrap_or_default()
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.folder.file(name).exists()
    }

    pub(crate) fn events(&self, node: &str) -> String {
        self.read(&format!("state/site/{node}/events.jsonl"))
    }

    pub(crate) fn cluster(&self, node: &str, words: &[&str]) -> Outcome {
        let socket = self.folder.name(&format!("state/site/{node}/control.sock"));
        PROGRAMS.initiator([&["cluster", "--json", "--socket", &socket], words].concat())
    }

    pub(crate) fn status(&self, node: &str) -> Option<Status> {
        status_at(&self.folder.file(&format!("state/site/{node}/control.sock")))
    }

    /// Waits until `node` reports that it runs the group.
    #[track_caller]
    pub(crate) fn wait_online(&self, node: &str) {
        self.wait_for("the group is online", |site| {
            site.status(node).as_ref().and_then(online).as_deref() == Some(node)
        });
    }

    /// Waits until `node` reports that the group has failed and stopped there, and returns the reason.
    #[track_caller]
    pub(crate) fn wait_failed(&self, node: &str) -> String {
        self.wait_share(node, |share| share.fitness == "failed" && share.state == "away").trouble.unwrap()
    }

    /// Waits until the group's status on `node`, as that node reports it, satisfies `holds`.
    #[track_caller]
    pub(crate) fn wait_share(&self, node: &str, holds: impl Fn(&ShareStatus) -> bool) -> ShareStatus {
        let mut found = None;
        self.wait_for("the state of the group on a node", |site| {
            let shares = site.status(node).map(|mut status| status.groups.remove(0).nodes);
            found = shares.into_iter().flatten().find(|share| share.name == node && holds(share));
            found.is_some()
        });
        found.unwrap()
    }

    #[track_caller]
    pub(crate) fn wait_for(&self, what: &str, mut holds: impl FnMut(&Self) -> bool) {
        let end = Instant::now() + TIMEOUT;
        while !holds(self) {
            let diagnostics =
                || self.nodes.iter().map(|(name, node)| format!("{}{node}\n", self.events(name)));
            assert!(
                Instant::now() < end,
                "timed out waiting for: {what}\n{}{}",
                diagnostics().collect::<String>(),
                self.read("trace")
            );
            std::thread::sleep(Duration::from_millis(30));
        }
    }
}
