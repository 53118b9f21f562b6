//! A second cluster cloned from the first, as for a test lab: other hosts, but the same cluster name, node
//! numbers and LUNs.

use std::process::Command;

use lunkeep_initiator::node::status::Status;
use lunkeep_tests::process::{self, Daemon, TIMEOUT};

use super::lab::{Lab, NAMES, PROGRAMS, online};

/// The status reported by a node of the cloned cluster.
fn status(lab: &Lab, node: &str) -> Option<Status> {
    let socket = lab.clone_state_dir().join("test").join(node).join("control.sock");
    let mut command = Command::new(PROGRAMS.initiator);
    command.args(["cluster", "--json", "--socket"]).arg(socket).arg("status");
    serde_json::from_str(&process::run(&mut command, TIMEOUT * 2).stdout).ok()
}

/// Whether `node` of the cloned cluster reports that another cluster uses the same cluster tag. Panics if the
/// cloned cluster has brought the resource group online.
fn reports_tag_collision(lab: &Lab, node: &str) -> bool {
    let status = status(lab, node);
    let shares =
        status.as_ref().and_then(|status| status.group("data")).into_iter().flat_map(|group| &group.nodes);
    assert_eq!(
        status.as_ref().and_then(online),
        None,
        "the cloned cluster has the LUN: {}",
        lab.diagnostics()
    );
    let mut troubles = shares.filter_map(|share| share.trouble.as_deref());
    troubles.any(|trouble| trouble.contains("another cluster with the same tag uses it"))
}

#[test]
fn cloned_cluster_cannot_claim_luns_of_original() {
    let mut lab = Lab::start("");
    let config = lab.copy();
    let boot = |node: &str| {
        Daemon::start(Command::new(PROGRAMS.initiator).arg("node").arg(&config).args(["--name", node]))
    };
    // Start only nodes a and b of the cloned cluster. When the original cluster's node c holds the LUN, they
    // could mistake it for their own missing node c. They must not take over the LUN.
    let mut copy = ["a", "b"].map(boot);
    lab.wait_for("cloned node a reports the cluster tag collision", |lab| reports_tag_collision(lab, "a"));
    for node in ["b", "c"] {
        lab.cluster("a", &["move", "data", node]).expect_success();
    }
    // Kill the original cluster and restart it without c, the LUN's owner. The original must take over the
    // LUN from c, and the clone must not.
    NAMES.iter().for_each(|name| lab.node(name).kill());
    lab.wait_for("cloned node b reports the cluster tag collision", |lab| reports_tag_collision(lab, "b"));
    ["a", "b"].iter().for_each(|name| lab.boot(name));
    assert_eq!(lab.wait_for_start(3).node, "a", "{}", lab.diagnostics());
    lab.wait_for("a runs the group", |lab| lab.status("a").as_ref().and_then(online).as_deref() == Some("a"));
    assert!(reports_tag_collision(&lab, "a"));
    assert_eq!(lab.starts().len(), 4, "{}", lab.diagnostics());
    copy.iter_mut().for_each(Daemon::kill);
}
