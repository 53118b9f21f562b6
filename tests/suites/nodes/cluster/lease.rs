//! What a group's lease does to real resources. `failovers` checks that successors do not overlap with them.

use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use lunkeep_tests::process::{send_signal, wait_until};
use lunkeep_tests::target::Target;
use rustix::process::Signal;

use super::fixture::{PROGRAMS, is_alive, is_suspended};
use super::site::Site;

/// Three processes that record their IDs: a program, what a `start` command leaves behind, and an exempt one.
const PROCESSES: &str = r#"
[[group.resource]]
name = "program"
run = "echo $$ >> FOLDER/program; exec sleep 1000"
[[group.resource]]
name = "forked"
start = "setsid sleep 1000 & echo $! >> FOLDER/forked"
[[group.resource]]
name = "exempt"
allow_overlap = true
run = "echo $$ >> FOLDER/exempt; exec sleep 1000"
"#;

/// A process whose `stop` undoes something that outlasts it, as with `docker run`.
const CONTAINER: &str = r#"
[[group.resource]]
name = "container"
run = "echo +$LUNKEEP_NODE >> FOLDER/trace; exec sleep 1000"
stop = "echo -$LUNKEEP_NODE >> FOLDER/trace"
"#;

const ADDRESS: &str = r#"
[[group.resource]]
name = "address"
start = "echo +$LUNKEEP_NODE >> FOLDER/trace"
stop = "test ! -e FOLDER/busy && echo -$LUNKEEP_NODE >> FOLDER/trace"
"#;

/// Boots the nodes, and returns the IDs of [`PROCESSES`] on node a.
fn start(site: &mut Site, names: &[&str]) -> [u32; 3] {
    names.iter().for_each(|name| site.boot(name));
    site.wait_online("a");
    ["program", "forked", "exempt"].map(|name| {
        site.wait_for("a process ID", |site| site.read(name).ends_with('\n'));
        site.read(name).trim().parse().unwrap()
    })
}

#[track_caller]
fn wait_suspended(site: &Site, pids: [u32; 3], expected: [bool; 3]) {
    site.wait_for("the processes' states", |_| pids.map(is_suspended) == expected);
    assert_eq!(pids.map(is_alive), [true; 3], "{}", site.events("a"));
}

#[test]
fn processes_are_suspended_while_the_daemon_is_frozen() {
    let mut site = Site::new(&["a"], "self_fence = \"1m\"", PROCESSES);
    let pids = start(&mut site, &["a"]);
    site.node("a").signal(Signal::STOP);
    wait_suspended(&site, pids, [true, true, false]);
    site.node("a").signal(Signal::CONT);
    wait_suspended(&site, pids, [false; 3]);
}

#[test]
fn address_is_stopped_while_neither_quorum_nor_the_target_renews_the_lease() {
    let mut site = Site::new(&["a", "b"], "self_fence = \"1m\"", &format!("{PROCESSES}{ADDRESS}"));
    let pids = start(&mut site, &["a", "b"]);
    site.node("b").kill();
    site.wait_for("the loss of quorum", |site| site.events("a").contains("no_view"));
    let target = site.target.daemon().id();
    send_signal(target, Signal::STOP).unwrap();
    wait_suspended(&site, pids, [true, true, false]);
    site.wait_for("the address stops", |site| site.read("trace").ends_with("-a\n"));
    send_signal(target, Signal::CONT).unwrap();
    wait_suspended(&site, pids, [false; 3]);
    site.wait_for("the address starts", |site| site.read("trace").ends_with("+a\n"));
}

#[test]
fn process_with_a_stop_is_stopped_before_its_successor_starts() {
    let names = ["a", "b", "c"];
    let mut site = Site::new(&names, "self_fence = \"1m\"", CONTAINER);
    names.iter().for_each(|name| site.boot(name));
    site.wait_online("a");
    site.wait_share("b", |share| share.fitness == "able");
    site.node("a").signal(Signal::STOP);
    site.wait_for("the successor starts", |site| site.read("trace").contains("+b"));
    site.node("a").signal(Signal::CONT);
    assert!(site.read("trace").starts_with("+a\n-a\n+b\n"), "{}", site.read("trace"));
}

#[test]
fn five_second_restart_of_the_target_ends_no_resource() {
    let mut site = Site::new(&["a", "b"], "", &format!("{PROCESSES}{ADDRESS}"));
    let pids = start(&mut site, &["a", "b"]);
    let mut serve = Command::new(PROGRAMS.target);
    serve.args(["serve", "--json", "--listen", &site.target.portal().to_string()]);
    serve.args(["--disk", &site.folder.name("disk.raw")]);
    send_signal(site.target.daemon().id(), Signal::KILL).unwrap();
    sleep(Duration::from_secs(5));
    std::mem::replace(&mut site.target, Target::start(serve)).kill();
    site.wait_share("a", |share| share.trouble.is_none());
    wait_suspended(&site, pids, [false; 3]);
    assert_eq!(site.read("trace"), "+a\n", "{}", site.events("a"));
}

/// With these timers, only a farewell lets another node start within the test's timeout.
#[test]
fn guard_of_a_killed_daemon_spares_the_successor_every_wait_unless_a_stop_fails() {
    for stop_fails in [false, true] {
        let names = ["a", "b", "c"];
        let mut site = Site::new(&names, "", &format!("{PROCESSES}{ADDRESS}"));
        site.edit("heartbeat = \"100ms\"\nmisses = 10", "heartbeat = \"700ms\"\nmisses = 100");
        let pids = start(&mut site, &names);
        site.wait_share("b", |share| share.fitness == "able");
        if stop_fails {
            site.folder.write("busy", "");
        }
        site.node("a").kill();
        if stop_fails {
            site.node("a").wait_for_log("cannot stop resource address");
            sleep(Duration::from_secs(1));
            assert!(!site.events("b").contains("claiming"), "{}", site.events("b"));
        } else {
            site.wait_online("b");
            assert_eq!(site.read("trace"), "+a\n-a\n+b\n");
        }
        wait_until("the processes of a have ended", || pids.map(is_alive) == [false; 3]);
    }
}
