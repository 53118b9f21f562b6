//! A second cluster cloned from the first, as for a test lab: other hosts, but the same cluster name, node
//! numbers and LUNs.

use std::os::unix::fs::FileExt as _;
use std::process::Command;

use lunkeep_common::claim_format::COORDINATOR_OWNERS_AT;
use lunkeep_initiator_node::node_daemon::status::Status;
use lunkeep_tests::process::Daemon;

use super::fixture::{NAMES, PROGRAMS, ThreeNodes, online, status_at};
use super::pair::Pair;
use super::readiness::wait_shown;

/// The status reported by a node of the cloned cluster.
fn status(trio: &ThreeNodes, node: &str) -> Option<Status> {
    status_at(&trio.clone_state_dir().join("test").join(node).join("control.sock"))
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

const READY: &str = "data: ready to fail over to b";

fn running_pair() -> Pair {
    let mut pair = Pair::new();
    pair.start();
    wait_shown(&pair, READY);
    // Both nodes read the record within the failure timeout of forming a view.
    std::thread::sleep(std::time::Duration::from_millis(1500));
    pair
}

/// Starts a cluster with the name and the coordinator of `original`, and everything else of its own.
fn copy_of(original: &Pair) -> Pair {
    let mut copy = Pair::new();
    copy.edit(&["a", "b"], &copy.target.url(1), &original.target.url(1));
    copy.start();
    copy
}

#[test]
fn copy_with_the_same_name_does_not_get_the_coordinator() {
    let mut original = running_pair();
    let mut copy = copy_of(&original);
    wait_shown(&copy, "it serves another cluster with the same name");
    copy.node("b").kill();
    wait_shown(&copy, "no quorum");
    wait_shown(&original, READY);
    original.node("a").kill();
    original.wait_for("b takes over", |pair| pair.owner("b", "data").as_deref() == Some("b"));
}

#[test]
fn negative_control_copy_takes_a_coordinator_without_marks() {
    let mut original = running_pair();
    // They would write their marks again.
    ["a", "b"].iter().for_each(|node| original.node(node).kill());
    let disk = std::fs::File::options().write(true).open(original.folder.file("1.raw")).unwrap();
    disk.write_all_at(&[0; 8], COORDINATOR_OWNERS_AT as u64).unwrap();
    wait_shown(&copy_of(&original), READY);
}

#[test]
fn cluster_keeps_its_coordinator_when_all_nodes_are_reinstalled() {
    let mut pair = running_pair();
    ["a", "b"].iter().for_each(|node| pair.node(node).kill());
    pair.folder.shell("rm -r state");
    ["a", "b"].iter().for_each(|node| pair.boot(node));
    wait_shown(&pair, "2 of 2 nodes");
    pair.node("a").kill();
    pair.wait_for("b wins the tie", |pair| pair.cluster("b", &["status"]).stdout.contains("1 of 2 nodes"));
}
