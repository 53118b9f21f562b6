//! A second cluster cloned from the first, as for a test lab: other hosts, but the same cluster name, node
//! numbers and LUNs.

use std::process::Command;

use lunkeep_initiator_node::node_daemon::status::Status;
use lunkeep_tests::process::{self, Daemon, TIMEOUT};

use super::fixture::{NAMES, PROGRAMS, ThreeNodes, online};

/// The status reported by a node of the cloned cluster.
fn status(trio: &ThreeNodes, node: &str) -> Option<Status> {
    let socket = trio.clone_state_dir().join("test").join(node).join("control.sock");
    let mut command = Command::new(PROGRAMS.initiator);
    command.args(["cluster", "--json", "--socket"]).arg(socket).arg("status");
    serde_json::from_str(&process::run(&mut command, TIMEOUT * 2).stdout).ok()
}

/// Whether `node` of the cloned cluster reports that another cluster uses the same cluster tag. Panics if the
/// cloned cluster has brought the resource group online.
fn reports_tag_collision(trio: &ThreeNodes, node: &str) -> bool {
    let status = status(trio, node);
    let shares =
        status.as_ref().and_then(|status| status.group("data")).into_iter().flat_map(|group| &group.nodes);
    assert_eq!(
        status.as_ref().and_then(online),
        None,
        "the cloned cluster has the LUN: {}",
        trio.diagnostics()
    );
    let mut troubles = shares.filter_map(|share| share.trouble.as_deref());
    troubles.any(|trouble| trouble.contains("another cluster with the same tag uses it"))
}

#[test]
fn cloned_cluster_cannot_claim_luns_of_original() {
    let mut trio = ThreeNodes::start("");
    let config = trio.copy();
    let boot = |node: &str| {
        Daemon::start(Command::new(PROGRAMS.initiator).arg("node").arg(&config).args(["--name", node]))
    };
    // Start only nodes a and b of the cloned cluster. When the original cluster's node c holds the LUN, they
    // could mistake it for their own missing node c. They must not take over the LUN.
    let mut copy = ["a", "b"].map(boot);
    trio.wait_for("cloned node a reports the cluster tag collision", |trio| reports_tag_collision(trio, "a"));
    for node in ["b", "c"] {
        trio.cluster("a", &["move", "data", node]).expect_success();
    }
    // Kill the original cluster and restart it without c, the LUN's owner. The original must take over the
    // LUN from c, and the clone must not.
    NAMES.iter().for_each(|name| trio.node(name).kill());
    trio.wait_for("cloned node b reports the cluster tag collision", |trio| reports_tag_collision(trio, "b"));
    ["a", "b"].iter().for_each(|name| trio.boot(name));
    assert_eq!(trio.wait_for_start(3).node, "a", "{}", trio.diagnostics());
    trio.wait_for("a runs the group", |trio| {
        trio.status("a").as_ref().and_then(online).as_deref() == Some("a")
    });
    assert!(reports_tag_collision(&trio, "a"));
    assert_eq!(trio.starts().len(), 4, "{}", trio.diagnostics());
    copy.iter_mut().for_each(Daemon::kill);
}
