//! A real cluster of the nodes alpha and bravo. LUN 0 is its coordinator, and LUN 1 the disk of its group db.

use std::process::Command;

use lunkeep_tests::loopback::own_address;
use lunkeep_tests::process::Daemon;

use super::*;

pub(crate) const NODES: [&str; 2] = ["alpha", "bravo"];

/// A name that does not reveal the node's, as the generated ones do not.
pub(crate) fn initiator(node: usize) -> String {
    format!("iqn.2026-11.org.example:node-{node}")
}

pub(crate) struct Cluster {
    config: String,
    state: String,
    pub(crate) nodes: [Option<Daemon>; 2],
}

impl Cluster {
    /// Starts both nodes, and waits until alpha runs the group.
    pub(crate) fn start(served: &Served, browser: &mut Browser) -> Self {
        Self::start_with(served, browser, "")
    }

    /// Like `start`, with further top-level `settings`.
    pub(crate) fn start_with(served: &Served, browser: &mut Browser, settings: &str) -> Self {
        served.folder.write_cluster_secret();
        let addresses = [own_address(), own_address()];
        let [alpha, bravo] = [0, 1].map(|node| {
            let (name, address, initiator) = (NODES[node], addresses[node], initiator(node));
            format!(r#"{{ name = "{name}", addresses = ["{address}"], initiator = "{initiator}" }}"#)
        });
        let [coordinator, data] = [0, 1].map(|lun| format!("iscsi://{}/{IQN}/{lun}", served.target.portal()));
        let config = format!(
            r#"cluster = "lab"
state = "nodes"
{settings}
secret_file = "cluster.secret"
node = [{alpha}, {bravo}]
coordinator = [{{ url = "{coordinator}" }}]
[[group]]
name = "db"
nodes = ["alpha", "bravo"]
path_wait = "1s"
lun = [{{ url = "{data}" }}]
resource = [{{ name = "program", run = "exec sleep 1000", allow_overlap = true }}]"#
        );
        served.folder.write("cluster.toml", config);
        let (config, state) = (served.folder.name("cluster.toml"), served.folder.name("nodes/lab"));
        let mut cluster = Self { config, state, nodes: [None, None] };
        (0..2).for_each(|node| cluster.start_node(node));
        cluster.move_to(0);
        browser.wait_for_text(&row(1), "held by alpha for group db");
        cluster
    }

    pub(crate) fn start_node(&mut self, node: usize) {
        let arguments = ["node", &self.config, "--name", NODES[node]];
        self.nodes[node] = Some(Daemon::start(Command::new(PROGRAMS.initiator).args(arguments)));
    }

    pub(crate) fn kill(&mut self, node: usize) {
        self.nodes[node].take().expect("the node runs").kill();
    }

    pub(crate) fn move_to(&self, node: usize) {
        let socket = format!("{}/{}/control.sock", self.state, NODES[node]);
        let command = ["cluster", "--socket", &socket, "move", "db", NODES[node]];
        wait_until("the group has moved", || PROGRAMS.initiator(command).success());
    }
}
