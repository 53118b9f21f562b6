//! A resource's `stop` command must run whenever its node loses the resource group, for any reason. Also
//! covers a failing `stop`.

use lunkeep_tests::process::TIMEOUT;
use rustix::process::Signal;

use super::fixture::{PROGRAMS, is_alive};
use super::site::Site;
use super::unkillable::Frozen;

/// A dependency chain: `files`, then `program` (which has no `stop`), then `server`. `server` is slow to
/// stop, so that the trace reveals if `files` is stopped too early.
const CHAIN: &str = r#"
[[group.resource]]
name = "files"
start = "true"
stop = "echo $LUNKEEP_NODE files $LUNKEEP_EPOCH >> FOLDER/trace"
[[group.resource]]
name = "program"
after = ["files"]
run = "echo $(cut -d' ' -f4 /proc/$PPID/stat) $$ > FOLDER/pids; exec sleep 1000"
[[group.resource]]
name = "server"
after = ["program"]
start = "true"
stop = "sleep 0.1; echo $LUNKEEP_NODE server $LUNKEEP_EPOCH >> FOLDER/trace"
"#;

const STOPPED: &str = "a server 1\na files 1\n";

fn signal(pid: u32, signal: Signal) {
    lunkeep_tests::process::send_signal(pid, signal).unwrap();
}

/// Starts a cluster with the group online on node a. Also returns the PIDs of its watchdog and its program.
fn chain(names: &[&str], group: &str) -> (Site, [u32; 2]) {
    let mut site = Site::new(names, "self_fence = \"2s\"", &format!("{group}\n{CHAIN}"));
    names.iter().for_each(|name| site.boot(name));
    site.wait_online("a");
    site.wait_for("the program", |site| site.read("pids").ends_with('\n'));
    let pids: Vec<u32> = site.read("pids").split_whitespace().map(|pid| pid.parse().unwrap()).collect();
    (site, pids.try_into().unwrap())
}

#[track_caller]
fn expect_stops(site: &Site) {
    site.wait_for("both stops", |site| site.read("trace").lines().count() >= 2);
    assert_eq!(site.read("trace"), STOPPED);
}

#[test]
fn watchdog_stops_resources_if_daemon_dies_or_hangs() {
    for fault in [Signal::STOP, Signal::KILL] {
        let (mut site, [guard, program]) = chain(&["a"], "");
        site.node("a").signal(fault);
        expect_stops(&site);
        assert!(!is_alive(program));
        site.wait_for("the watchdog exits", |_| !is_alive(guard));
        if fault == Signal::STOP {
            site.node("a").signal(Signal::CONT);
        } else {
            site.boot("a");
        }
        site.wait_for("a new start", |site| !site.read("pids").starts_with(&format!("{guard} ")));
        assert_eq!(site.read("trace"), STOPPED, "each resource must be stopped exactly once");
    }
}

#[test]
fn resources_stop_on_claim_loss() {
    let (site, _) = chain(&["a"], "");
    let (url, state) = (site.target.url(0), site.folder.name("other"));
    let force = ["claim", &url, "--state", &state, "--cluster", "7", "--node", "9", "--force", "--", "true"];
    PROGRAMS.initiator(force).expect_success();
    expect_stops(&site);
}

#[test]
fn resources_stop_on_quorum_loss() {
    let (mut site, _) = chain(&["a", "b"], "isolated = \"stop\"");
    site.node("b").kill();
    site.wait_for("the release", |site| site.events("a").contains("\"released\""));
    assert_eq!(site.read("trace"), STOPPED);
}

#[test]
fn daemon_stops_resources_if_watchdog_dies_or_hangs() {
    for fault in [Signal::KILL, Signal::STOP] {
        let (site, [guard, _]) = chain(&["a"], "");
        signal(guard, fault);
        site.wait_for("a new start", |site| !site.read("pids").starts_with(&format!("{guard} ")));
        assert_eq!(site.read("trace"), STOPPED);
    }
}

#[test]
fn restarted_daemon_stops_leftover_resources_using_old_config() {
    for (from, to) in [(">> ", "> /dev/null # "), ("name = \"data\"", "name = \"renamed\"")] {
        let (mut site, [guard, _]) = chain(&["a"], "");
        signal(guard, Signal::STOP);
        site.node("a").signal(Signal::STOP);
        signal(guard, Signal::KILL);
        site.node("a").kill();
        site.edit(from, to);
        assert_eq!(site.read("trace"), "");
        site.boot("a");
        site.wait_for("a new start", |site| !site.read("pids").starts_with(&format!("{guard} ")));
        assert_eq!(site.read("trace"), STOPPED);
    }
}

#[test]
#[ignore = "system tier"]
fn stop_commands_run_despite_unkillable_resource_process() {
    let (mut site, [_, program]) = chain(&["a"], "");
    let Some(_frozen) = Frozen::new(program) else { return };
    site.node("a").kill();
    expect_stops(&site);
    assert!(is_alive(program));
}

/// A resource that is active while the file `up.NODE` exists. Its `stop` fails on node a while the file
/// `busy` exists.
pub(super) const MARKER: &str = r#"
[[group.resource]]
name = "r"
directory = "FOLDER"
start = "touch up.$LUNKEEP_NODE; echo start >> trace"
stop = "test ! -e busy -o $LUNKEEP_NODE != a && rm up.$LUNKEEP_NODE && echo stop >> trace"
monitor = "test -e up.$LUNKEEP_NODE"
"#;

#[test]
fn daemon_runs_stop_at_startup_only_if_resource_is_active() {
    for (files, expected) in
        [(&[][..], "start\n"), (&["up.a"], "stop\nstart\n"), (&["up.a", "busy"], "start\n")]
    {
        let mut site = Site::new(&["a"], "", MARKER);
        files.iter().for_each(|file| drop(site.folder.write(file, "")));
        site.boot("a");
        site.wait_online("a");
        assert_eq!(site.read("trace"), expected);
        assert_eq!(site.events("a").contains("\"failed\""), files.contains(&"busy"));
    }
}

#[test]
fn group_moves_despite_stop_failure_if_configured_to() {
    let group = format!("retry_after = \"1s\"\n{MARKER}on_stop_failure = \"move\"\n");
    let mut site = Site::new(&["a", "b", "c"], "", &group);
    ["a", "b", "c"].iter().for_each(|name| site.boot(name));
    site.wait_online("a");
    site.wait_share("b", |share| share.fitness == "able");
    site.folder.write("busy", "");
    site.wait_for("the move", |site| site.cluster("a", &["move", "data", "b"]).success());
    let trouble = "r could not be stopped: `stop`: it exited with code 1";
    assert_eq!(site.wait_failed("a"), trouble);
    assert!(site.has("up.a") && site.has("up.b"));
    assert!(site.cluster("a", &["move", "data", "a"]).expect_failure().contains(trouble));
    site.node("a").kill();
    site.boot("a");
    assert_eq!(site.wait_failed("a"), trouble, "the stop failure was not kept across the restart");
    std::fs::remove_file(site.folder.file("busy")).unwrap();
    site.wait_share("a", |share| share.fitness == "able");
    assert!(!site.has("up.a"));
    site.wait_for("the move back", |site| site.cluster("a", &["move", "data", "a"]).success());
}

#[test]
fn stop_failure_is_ignored_if_resource_is_inactive() {
    let mut site = Site::new(&["a"], "", &format!("{MARKER}interval = \"1s\"\n"));
    site.boot("a");
    site.wait_online("a");
    std::fs::remove_file(site.folder.file("up.a")).unwrap();
    site.wait_for("the restart", |site| site.read("trace") == "start\nstart\n");
    assert!(!site.events("a").contains("given_up"));
}

#[test]
fn resource_monitor_failure_is_ignored_while_target_hangs() {
    let resource =
        r#"resource = [{ name = "r", start = "true", monitor = "test ! -e FOLDER/fails", interval = "1s" }]"#;
    let mut site = Site::new(&["a"], "", resource);
    site.boot("a");
    site.wait_online("a");
    let target = site.target.daemon().id();
    signal(target, Signal::STOP);
    site.folder.write("fails", "");
    site.wait_share("a", |share| share.trouble.as_ref().is_some_and(|text| text.contains("I/O is paused")));
    std::fs::remove_file(site.folder.file("fails")).unwrap();
    signal(target, Signal::CONT);
    site.wait_for("I/O resumes", |site| site.events("a").contains("\"resumed\""));
    assert!(!site.events("a").contains("\"failed\""), "{}", site.events("a"));
    site.folder.write("fails", "");
    site.wait_for("the monitor failure is logged", |site| site.events("a").contains("\"failed\""));
}

#[test]
fn hung_stop_command_times_out_and_other_resources_still_stop() {
    let hanging = "[[group.resource]]\nname = \"hangs\"\nafter = [\"r\"]\nstart = \"true\"\nstop = \"sleep 1000\"\nstop_timeout = \"200ms\"\n";
    let mut site = Site::new(&["a"], "", &format!("{MARKER}{hanging}"));
    site.boot("a");
    site.wait_online("a");
    site.node("a").kill();
    site.node("a").wait_for_log("cannot stop resource hangs: `stop`: it took longer than 0.2 s");
    site.wait_for("the other resource stops", |site| !site.has("up.a"));
}

#[test]
fn watchdog_device_is_not_fed_after_failed_resource_stop() {
    let mut site = Site::new(&["a"], "watchdog = \"device\"", &format!("retry_after = \"1s\"\n{MARKER}"));
    assert!(site.check().expect_failure().contains("cannot use the watchdog device"));
    site.folder.write("device", "");
    site.check().expect_success();
    assert_eq!(site.read("device"), "");
    site.boot("a");
    site.wait_online("a");
    site.wait_for("keepalives", |site| site.read("device").len() >= 2);

    site.folder.write("busy", "");
    site.cluster("a", &["stop", "data", "--wait", "0"]).expect_success();
    site.node("a").wait_for_log("the watchdog device will reset this node");
    let (sent, tries) = (site.read("device"), |site: &Site| site.events("a").matches("\"failed\"").count());
    let before = tries(&site).max(2);
    site.wait_for("a retry", |site| tries(site) > before);
    assert_eq!(site.read("device"), sent);

    site.cluster("a", &["unblock", "data", "a"]).expect_success();
    site.wait_for("more keepalives", |site| site.read("device").len() > sent.len());
    std::fs::remove_file(site.folder.file("busy")).unwrap();
    site.cluster("a", &["start", "data"]).expect_success();
    site.node("a").signal(Signal::TERM);
    assert!(site.node("a").wait(TIMEOUT).unwrap().success());
    assert_eq!(site.read("device").trim_start_matches('.'), "V");
}
