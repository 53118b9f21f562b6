//! Multipath access to a LUN with persistent reservations.

use lunkeep_tests::process::{Outcome, TIMEOUT};
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::{foreign, programs};
use rustix::process::Signal;

use super::fixture::{Attached, qemu_io, qemu_io_outcome, serve};

struct Nodes {
    folder: Folder,
    target: Target,
}

impl Nodes {
    fn new() -> Self {
        let folder = Folder::new();
        let target = serve(&folder, "disk.raw");
        Self { folder, target }
    }

    /// Runs `lunkeep-initiator pr` from the first initiator port (`--slot 0`) of `node`.
    fn pr(&self, node: &str, arguments: &[&str]) -> Outcome {
        let (action, rest) = arguments.split_first().unwrap();
        let (url, state) = (self.target.url(0), self.folder.name(node));
        let head = ["pr", action, &url, "--state", &state, "--slot", "0"];
        programs!().initiator([&head[..], rest].concat())
    }

    /// Registers the first initiator port of the node under test, and takes a reservation of type `kind`.
    fn reserve(&self, kind: &str) {
        self.pr("initiator", &["register", "--key", "abc1"]).expect_success();
        self.pr("initiator", &["reserve", "--key", "abc1", "--type", kind]).expect_success();
    }

    /// Counts the registrations with `key`.
    fn registered(&self, key: &str) -> usize {
        let keys = self.pr("other", &["keys"]).expect_success();
        keys.lines().filter(|line| line.contains(key)).count()
    }

    fn attach(&self, more: &[&str]) -> Attached {
        let url = self.target.url(0);
        let all = [&["--slot", "0", "--path", &url, "--policy", "round-robin"][..], more].concat();
        Attached::to(&self.folder, &url, &all)
    }
}

const LOAD: [&str; 4] = ["write -P 1 0 1M", "write -P 2 1M 1M", "read -P 1 0 1M", "read -P 2 1M 1M"];

#[test]
#[ignore = "system tier"]
fn second_path_to_reserved_lun_requires_reservation_key_option() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let nodes = Nodes::new();
    nodes.reserve("wero");
    let attached = nodes.attach(&[]);
    let path = &attached.document()["paths"][1];
    assert_eq!(path["up"], false, "{path:#}");
    assert!(path["reason"].as_str().is_some_and(|reason| reason.contains("reservation key")), "{path:#}");
    qemu_io(&attached.uri(), &LOAD);
    attached.stop();
    assert_eq!(nodes.registered("abc1"), 1);
    let attached = nodes.attach(&["--reservation-key", "abc1"]);
    assert_eq!(attached.document()["paths"][1]["up"], true, "{:#}", attached.document());
    assert_eq!(nodes.registered("abc1"), 2);
    qemu_io(&attached.uri(), &LOAD);
    attached.stop();
    nodes.target.stop();
}

#[test]
#[ignore = "system tier"]
fn second_path_stays_down_under_write_exclusive_reservation() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let nodes = Nodes::new();
    nodes.reserve("we");
    let attached = nodes.attach(&["--reservation-key", "abc1"]);
    assert_eq!(attached.document()["paths"][1]["up"], false, "{:#}", attached.document());
    qemu_io(&attached.uri(), &LOAD);
    attached.stop();
    assert_eq!(nodes.registered("abc1"), 1);
    nodes.target.stop();
}

#[test]
#[ignore = "system tier"]
fn fenced_node_does_not_reregister() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let nodes = Nodes::new();
    nodes.reserve("wero");
    nodes.pr("other", &["register", "--key", "def2"]).expect_success();
    let preempt = ["preempt", "--key", "def2", "--victim", "abc1", "--type", "wero", "--abort"];
    nodes.pr("other", &preempt).expect_success();
    let mut attached = nodes.attach(&["--reservation-key", "abc1"]);
    assert_eq!(nodes.registered("abc1"), 0);
    let refused = qemu_io_outcome(&attached.uri(), &["write -P 1 0 1M"]);
    assert!(refused.stdout.contains("Operation not permitted"), "{refused}");
    assert_eq!(nodes.registered("abc1"), 0);
    attached.daemon().signal(Signal::INT);
    let status = attached.daemon().wait(TIMEOUT);
    assert_eq!(status.and_then(|status| status.code()), Some(7), "{}", attached.daemon());
    let log = attached.daemon().log();
    assert!(log.contains("because a write failed"), "{log}");
    nodes.target.stop();
}

/// All writes are flushed before the other node takes its reservation.
#[test]
#[ignore = "system tier"]
fn attach_exits_cleanly_after_another_node_reserves_the_lun() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let nodes = Nodes::new();
    let attached = nodes.attach(&[]);
    qemu_io(&attached.uri(), &["write -P 1 0 1M", "flush"]);
    nodes.pr("other", &["register", "--key", "def2"]).expect_success();
    nodes.pr("other", &["reserve", "--key", "def2", "--type", "write-exclusive"]).expect_success();
    attached.stop();
    nodes.target.stop();
}

#[test]
fn attach_without_io_ignores_another_nodes_reservation() {
    let nodes = Nodes::new();
    nodes.reserve("write-exclusive");
    let (url, state) = (nodes.target.url(0), nodes.folder.name("other"));
    for more in [&[] as &[&str], &["--read-only"]] {
        let attach = [&["attach", &url, "--state", &state], more, &["--", "sh", "-c", "exit 3"]].concat();
        let ended = programs!().initiator(attach);
        assert_eq!(ended.code(), Some(3), "{ended}");
    }
}
