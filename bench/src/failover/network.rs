//! A private network for one cluster: a bridge with the target, and a link to each node that can be
//! disconnected.
//!
//! It consists of network namespaces, which disappear with the processes that hold them.

use std::ffi::OsStr;
use std::process::{ChildStdin, Command};

use lunkeep_tests::process::{Daemon, TIMEOUT, run};

/// The target's IP address.
pub(crate) const TARGET: &str = "10.31.0.1";

/// A network namespace.
struct Namespace {
    holder: Daemon,
    /// The stdin of `holder`, which exits when this pipe closes and so never outlives this process.
    _input: ChildStdin,
}

impl Namespace {
    fn new() -> Self {
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-ec", "ip link set lo up; echo ready; exec cat"]);
        let (holder, input) = Daemon::with_input(&mut command);
        holder.wait_for_output(|lines| lines.iter().any(|line| line == "ready").then_some(()));
        Self { holder, _input: input }
    }

    /// Builds a command that runs `program` in the namespace and is killed when this thread exits.
    fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "nsenter"]);
        command.arg(format!("--net=/proc/{}/ns/net", self.holder.id())).arg(program);
        command
    }

    fn ip(&self, line: &str) {
        run(self.command("ip").args(line.split(' ')), TIMEOUT).expect_success();
    }
}

pub(crate) struct Network {
    switch: Namespace,
    nodes: Vec<Namespace>,
}

impl Network {
    /// The reason why network namespaces are unavailable, if they are.
    pub(crate) fn unavailable_reason() -> Option<String> {
        let outcome = run(Command::new("unshare").args(["--net", "ip", "link", "set", "lo", "up"]), TIMEOUT);
        let reason = format!("no network namespace can be made: {}", outcome.stderr.trim());
        (!outcome.success()).then_some(reason)
    }

    /// Creates a network with `nodes` nodes.
    pub(crate) fn new(nodes: usize) -> Self {
        let switch = Namespace::new();
        // Set a MAC address. Otherwise the bridge borrows a port's, which changes when that port is detached.
        switch.ip("link add switch address 02:00:00:00:00:01 type bridge forward_delay 0");
        switch.ip(&format!("address add {TARGET}/24 dev switch"));
        switch.ip("link set switch up");
        let plug = |node: usize| {
            let namespace = Namespace::new();
            switch.ip(&format!("link add node{node} type veth peer name cable"));
            switch.ip(&format!("link set cable netns {}", namespace.holder.id()));
            switch.ip(&format!("link set node{node} master switch up"));
            namespace.ip(&format!("address add {}/24 dev cable", Self::address(node)));
            namespace.ip("link set cable up");
            namespace
        };
        let nodes = (0..nodes).map(plug).collect();
        Self { switch, nodes }
    }

    pub(crate) fn address(node: usize) -> String {
        format!("10.31.0.{}", 10 + node)
    }

    /// Builds a command that runs `program` in the target's namespace.
    pub(crate) fn at_target(&self, program: impl AsRef<OsStr>) -> Command {
        self.switch.command(program)
    }

    /// Builds a command that runs `program` in a node's namespace.
    pub(crate) fn at_node(&self, node: usize, program: impl AsRef<OsStr>) -> Command {
        self.nodes[node].command(program)
    }

    /// Disconnects a node.
    pub(crate) fn cut(&self, node: usize) {
        self.switch.ip(&format!("link set node{node} nomaster"));
    }

    /// Drops what a node sends to the other nodes, or with `false` ends that. It still reaches the target.
    pub(crate) fn split(&self, node: usize, apart: bool) {
        let verb = if apart { "add" } else { "delete" };
        for other in (0..self.nodes.len()).filter(|other| *other != node) {
            self.nodes[node].ip(&format!("route {verb} blackhole {}", Self::address(other)));
        }
    }

    /// Reconnects a node.
    pub(crate) fn mend(&self, node: usize) {
        self.switch.ip(&format!("link set node{node} master switch"));
    }
}
