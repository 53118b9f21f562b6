//! If a resource cannot be stopped, its resource group is blocked from starting on any node. The `cleanup`
//! module tests the setting that lets the group move anyway.

use lunkeep_tests::process::TIMEOUT;
use rustix::process::Signal;

use super::cleanup::MARKER;
use super::site::Site;

/// Starts a cluster with the group online on node a, where the resource's `stop` will fail.
fn site_with_failing_stop() -> Site {
    let mut site = Site::new(&["a", "b", "c"], "", &format!("retry_after = \"1h\"\n{MARKER}"));
    ["a", "b", "c"].iter().for_each(|name| site.boot(name));
    site.wait_online("a");
    site.wait_for("all nodes are eligible", |site| {
        let is_eligible = |name| {
            site.status(name)
                .is_some_and(|status| status.groups[0].nodes.iter().all(|node| node.fitness == "able"))
        };
        ["a", "b", "c"].into_iter().all(is_eligible)
    });
    site.folder.write("busy", "");
    site
}

#[track_caller]
fn expect_refusal(site: &Site, via: &str, command: &[&str]) {
    let outcome = site.cluster(via, command);
    let advice = ["data is blocked on a", "cluster unblock data a"];
    assert!(
        outcome.code() == Some(1) && advice.iter().all(|text| outcome.stderr.contains(text)),
        "{outcome}"
    );
}

/// Waits until node `via` has quorum, and reports the group as blocked and node a's eligibility as `fitness`.
#[track_caller]
fn wait_blocked(site: &Site, via: &str, fitness: &str) {
    site.wait_for("the group is blocked", |site| {
        site.status(via).is_some_and(|status| {
            let group = &status.groups[0];
            let is_ready = group.nodes[1..].iter().all(|node| node.fitness == "able");
            status.quorate && is_ready && group.state == "blocked" && group.nodes[0].fitness == fitness
        })
    });
    assert_eq!(site.read("trace"), "start\n");
}

#[test]
fn admin_commands_fail_while_a_resource_cannot_be_stopped() {
    let mut site = site_with_failing_stop();
    expect_refusal(&site, "c", &["move", "data", "b"]);
    expect_refusal(&site, "c", &["move", "data", "c"]);
    expect_refusal(&site, "c", &["stop", "data"]);
    expect_refusal(&site, "c", &["start", "data", "--wait", "1"]);
    assert!(site.events("c").contains("\"blocked\""));
    site.node("a").kill();
    wait_blocked(&site, "c", "absent");
    site.boot("a");
    wait_blocked(&site, "c", "failed");
    std::fs::remove_file(site.folder.file("busy")).unwrap();
    site.cluster("c", &["start", "data"]).expect_success();
    assert_eq!(site.read("trace"), "start\nstop\nstart\n");
}

#[test]
fn group_that_failed_to_stop_stays_blocked_after_cluster_restart() {
    let mut site = site_with_failing_stop();
    for name in ["a", "b", "c"] {
        site.node(name).signal(Signal::TERM);
    }
    for name in ["a", "b", "c"] {
        site.node(name).wait(TIMEOUT).unwrap();
    }
    ["b", "c"].iter().for_each(|name| site.boot(name));
    wait_blocked(&site, "c", "absent");
}

#[test]
fn daemon_exits_with_1_if_stop_fails_without_quorum() {
    let mut site = site_with_failing_stop();
    for name in ["b", "c"] {
        site.node(name).kill();
    }
    site.wait_for("the loss of quorum", |site| site.events("a").contains("\"no_view\""));
    site.node("a").signal(Signal::TERM);
    assert_eq!(site.node("a").wait(TIMEOUT).unwrap().code(), Some(1));
}

#[test]
fn watchdog_stops_resources_even_if_state_directory_is_missing() {
    let mut site = site_with_failing_stop();
    std::fs::remove_file(site.folder.file("busy")).unwrap();
    std::fs::rename(site.folder.file("state/site/a"), site.folder.file("moved")).unwrap();
    site.node("a").kill();
    site.wait_for("the stop", |site| site.read("trace").contains("stop"));
}

#[test]
fn group_stays_blocked_across_restarts_until_unblock_command() {
    let mut site = site_with_failing_stop();
    for name in ["a", "b", "c"] {
        site.node(name).signal(Signal::TERM);
        site.node(name).wait(TIMEOUT).unwrap();
    }
    site.edit("join_wait = \"20s\"", "join_wait = \"0s\"");
    ["b", "c"].iter().for_each(|name| site.boot(name));
    wait_blocked(&site, "b", "absent");
    assert!(site.cluster("b", &["unblock", "data", "c"]).expect_failure().contains("not blocked on c"));
    site.cluster("b", &["unblock", "data", "a"]).expect_success();
    site.wait_online("b");
    site.boot("a");
    // The resource on node a still cannot be stopped, so the group cannot move there. After `unblock`, it can
    // run on the other nodes.
    site.wait_failed("a");
    assert!(site.cluster("a", &["move", "data", "a", "--wait", "0"]).code() == Some(1));
    std::fs::remove_file(site.folder.file("busy")).unwrap();
    site.wait_for("the retry is accepted", |site| {
        site.cluster("a", &["start", "data", "--wait", "0"]).success()
    });
    site.wait_share("a", |share| share.fitness == "able");
    assert!(site.read("trace").starts_with("start\nstart\nstop\n"));
}

#[test]
fn group_can_move_after_reboot_of_node_that_failed_to_stop_it() {
    let mut site = site_with_failing_stop();
    expect_refusal(&site, "b", &["move", "data", "b"]);
    site.node("a").kill();
    // Simulate a reboot: remove the resource, and change the boot ID in its records under `started/`.
    std::fs::remove_file(site.folder.file("up.a")).unwrap();
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    for entry in std::fs::read_dir(site.folder.file("state/site/a/started/data")).unwrap() {
        let path = entry.unwrap().path();
        std::fs::write(&path, std::fs::read_to_string(&path).unwrap().replace(boot.trim(), "earlier"))
            .unwrap();
    }
    site.boot("a");
    site.wait_online("b");
}

#[test]
fn group_stays_blocked_after_node_loses_its_state() {
    let mut site = site_with_failing_stop();
    expect_refusal(&site, "b", &["move", "data", "b"]);
    site.node("a").kill();
    wait_blocked(&site, "b", "absent");
    std::fs::remove_dir_all(site.folder.file("state/site/a")).unwrap();
    site.boot("a");
    wait_blocked(&site, "b", "failed");
    std::fs::remove_file(site.folder.file("busy")).unwrap();
    site.cluster("b", &["start", "data"]).expect_success();
    assert_eq!(site.read("trace"), "start\nstop\nstart\n");
}

/// The node's `started` directory records how to stop the resources that it has started.
#[test]
fn group_stays_blocked_if_started_directory_is_deleted() {
    let site = site_with_failing_stop();
    std::fs::remove_dir_all(site.folder.file("state/site/a/started")).unwrap();
    expect_refusal(&site, "b", &["move", "data", "b"]);
    std::fs::remove_dir_all(site.folder.file("state/site/a/started")).unwrap();
    expect_refusal(&site, "b", &["start", "data", "--wait", "2"]);
}

/// A one-node cluster whose resource runs the script `bin/control` for `start`, `stop` and `monitor`.
fn scripted(keys: &str) -> Site {
    let command = |action| format!("{action} = \"FOLDER/bin/control {action}\"\n");
    let commands = ["start", "stop", "monitor"].map(command).concat();
    Site::new(&["a"], "", &format!("restarts = 0\n[[group.resource]]\nname = \"r\"\n{commands}{keys}"))
}

#[test]
fn group_is_blocked_if_stop_and_monitor_cannot_run() {
    for keys in ["", "directory = \"FOLDER/bin\"\n"] {
        let mut site = scripted(keys);
        site.script("bin/control", "true");
        site.boot("a");
        site.wait_online("a");
        std::fs::rename(site.folder.file("bin"), site.folder.file("moved")).unwrap();
        expect_refusal(&site, "a", &["stop", "data"]);
    }
}

/// The resource group must be reported as failed, but not blocked as it is after a failed `stop`.
#[test]
fn missing_resource_script_is_an_ordinary_start_failure() {
    let mut site = scripted("");
    site.boot("a");
    assert_eq!(site.wait_failed("a"), "r: it exited with code 127");
}

#[test]
fn blocked_group_cannot_be_renamed() {
    let mut site = Site::new(&["a"], "", r#"resource = [{ name = "r", start = "true", stop = "false" }]"#);
    site.boot("a");
    site.wait_online("a");
    expect_refusal(&site, "a", &["stop", "data"]);
    site.wait_for("the block is stored", |site| {
        site.read("state/site/a/wishes.json").contains(r#""t":"a","i""#)
    });
    site.edit("name = \"data\"", "name = \"renamed\"");
    let outcome = site.check();
    assert!(outcome.code() == Some(2) && outcome.stderr.contains("group data is blocked on a"), "{outcome}");
}

#[test]
fn restarted_daemon_retries_failed_stop_with_new_timeout() {
    let resource = r#"resource = [{ name = "r", start = "true", stop = "sleep 2", stop_timeout = "100ms" }]"#;
    let mut site = Site::new(&["a"], "", resource);
    site.boot("a");
    site.wait_online("a");
    expect_refusal(&site, "a", &["stop", "data"]);
    site.node("a").kill();
    site.edit("stop_timeout = \"100ms\"", "stop_timeout = \"1m\"");
    site.boot("a");
    site.wait_share("a", |share| share.state == "away" && share.fitness == "able");
}
