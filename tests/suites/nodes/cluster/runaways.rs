//! Cleanup of resource processes that have daemonized (new session, parent gone), including when the daemon
//! and the watchdog die together.

use std::process::Command;
use std::time::{Duration, Instant};

use lunkeep_initiator_node::node_daemon::journal::Entry;
use lunkeep_initiator_node::node_daemon::policy::EventKind;
use lunkeep_tests::loopback::own_address;
use lunkeep_tests::process::{Daemon, TIMEOUT, send_signal};
use lunkeep_tests::programs;
use lunkeep_tests::report::skip;
use lunkeep_tests::target::{Folder, Programs, Target};
use rustix::process::{Pid, Signal, kill_process};

use super::fixture::{host_has_cgroups, is_alive};

const PROGRAMS: Programs = programs!();

/// Daemonizes a process, then records the PIDs of the watchdog (the script's grandparent) and of that
/// process.
const DAEMONIZE: &str = "setsid sh -c 'setsid sleep 1000 & echo $! > runaway'; echo $(cut -d' ' -f4 /proc/$PPID/stat) $(cat runaway) >> trace";

/// A cluster of one node.
struct SingleNode {
    folder: Folder,
    _target: Target,
}

impl SingleNode {
    fn new() -> Self {
        Self::with(&format!("start = \"{DAEMONIZE}\""))
    }

    /// Configures the cluster with `resource`, whose command runs in the test's directory.
    fn with(resource: &str) -> Self {
        let folder = Folder::new();
        let disk = format!("{},size=64M", folder.name("disk.raw"));
        let target = Target::serve(PROGRAMS, ["--disk", &disk]);
        let config = format!(
            "cluster = \"lone\"\nstate = \"state\"\n[[node]]\nname = \"a\"\naddresses = [\"{}\"]\n[[group]]\nname = \"data\"\nlun = [{{ url = \"{}\" }}]\n\
             [[group.resource]]\nname = \"runaway\"\n{}\n",
            own_address(),
            target.url(0),
            resource.replacen("= \"", &format!("= \"cd {} && ", folder.path().display()), 1),
        );
        folder.write_cluster("lone.toml", config);
        Self { folder, _target: target }
    }

    /// Starts the node, and waits for line number `times` of the file `trace`, to which the resource appends
    /// at each start. Returns the daemon and the two PIDs on that line.
    fn boot(&self, prefix: &[&str], times: usize) -> (Daemon, [u32; 2]) {
        let config = self.folder.name("lone.toml");
        let words = [prefix, &[PROGRAMS.initiator, "node", &config, "--name", "a"]].concat();
        let node = Daemon::start(Command::new(words[0]).args(&words[1..]));
        let end = Instant::now() + TIMEOUT;
        loop {
            let trace = std::fs::read_to_string(self.folder.file("trace")).unwrap_or_default();
            if let Some(line) = trace.lines().nth(times - 1) {
                let ids: Vec<u32> = line.split(' ').map(|id| id.parse().unwrap()).collect();
                return (node, ids.try_into().unwrap());
            }
            assert!(Instant::now() < end, "the resource does not start: {node}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Waits for the node's first event of this kind, and returns its detail.
    fn event(&self, kind: EventKind) -> String {
        let end = Instant::now() + TIMEOUT;
        loop {
            let log = std::fs::read_to_string(self.folder.file("state/lone/a/events.jsonl")).unwrap();
            let mut records = log.lines().filter_map(|line| serde_json::from_str::<Entry>(line).ok());
            if let Some(record) = records.find(|record| record.event == kind) {
                return record.detail;
            }
            assert!(Instant::now() < end, "no event {kind:?}: {log}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// The detail of the node's start event, which says whether it uses cgroups.
    fn cgroup_support(&self) -> String {
        self.event(EventKind::NodeStarted)
    }
}

/// Kills the daemon and the watchdog together, and restarts the daemon. Returns whether the daemonized
/// process survived, or `None` (skipped) if `cgroups` is set and the host has none.
fn orphan_survives_restart(prefix: &[&str], cgroups: bool) -> Option<bool> {
    if cgroups && !host_has_cgroups() {
        return None;
    }
    let single = SingleNode::new();
    let (mut node, [guard, runaway]) = single.boot(prefix, 1);
    let detail = single.cgroup_support();
    assert_eq!(detail.starts_with("a cgroup for each group"), cgroups, "{detail}");
    // Kill the supervisor that stays after the `start` command. It would react to the watchdog's death by
    // killing the daemonized process, which this test needs to survive.
    single.event(EventKind::Online);
    let status = std::fs::read_to_string(format!("/proc/{runaway}/status")).unwrap();
    let warden = status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok()).unwrap();
    kill_process(Pid::from_raw(warden).unwrap(), Signal::KILL).unwrap();
    // Suspend the daemon first, so that neither it nor the watchdog reacts to the other's death. A suspended
    // watchdog would not do, because it could get SIGCONT when its parent dies (exit(3)).
    node.signal(Signal::STOP);
    wait_until_stopped(node.id());
    kill_process(Pid::from_raw(guard.try_into().unwrap()).unwrap(), Signal::KILL).unwrap();
    wait_for_exit(guard);
    node.kill();
    assert!(is_alive(runaway), "the daemonized process exited before the node restarted");
    let (node, [_, again]) = single.boot(prefix, 2);
    let left = is_alive(runaway);
    if left {
        kill_process(Pid::from_raw(runaway.try_into().unwrap()).unwrap(), Signal::KILL).unwrap();
    }
    // Now kill only the daemon. The watchdog must kill the daemonized process, with or without cgroups.
    drop(node);
    wait_for_exit(again);
    Some(left)
}

/// Waits until the process has stopped. Its threads keep running for a moment after SIGSTOP is sent.
fn wait_until_stopped(process: u32) {
    let is_running = |thread: std::fs::DirEntry| {
        std::fs::read_to_string(thread.path().join("stat")).is_ok_and(|stat| !stat.contains(") T "))
    };
    let end = Instant::now() + TIMEOUT;
    while std::fs::read_dir(format!("/proc/{process}/task")).unwrap().flatten().any(is_running) {
        assert!(Instant::now() < end, "{process} does not stop");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[track_caller]
fn wait_for_exit(process: u32) {
    let end = Instant::now() + TIMEOUT;
    while is_alive(process) {
        assert!(Instant::now() < end, "{process} is left");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
#[ignore = "system tier"]
fn restart_kills_orphaned_processes() {
    assert_ne!(orphan_survives_restart(&[], true), Some(true));
}

#[test]
fn orphans_die_before_resource_restart() {
    for program in [
        "rm -f ready; setsid sh -c 'echo 0 $$ >> trace; touch ready; exec sleep 1000' & until test -e ready; do sleep 0.05; done; sleep 0.5; exit 1",
        // The orphan has a cleared environment, as under `su -`.
        "rm -f ready; setsid env -i sh -c 'echo 0 $$ >> trace; touch ready; exec sleep 1000' & until test -e ready; do sleep 0.05; done; sleep 0.5; exit 1",
        // The program orphans itself by killing its parent, the subreaper that tracks the resource's
        // processes.
        "echo 0 $$ >> trace; if mkdir once; then kill -9 $PPID; fi; exec sleep 1000",
    ] {
        let single = SingleNode::with(&format!("run = \"{program}\""));
        let (_node, [_, second]) = single.boot(&[], 2);
        let trace = std::fs::read_to_string(single.folder.file("trace")).unwrap();
        let first = trace.lines().next().unwrap().split(' ').nth(1).unwrap().parse().unwrap();
        assert!(
            is_alive(second) && !is_alive(first),
            "only the restarted process should be running: {program}"
        );
    }
}

#[test]
fn killing_idle_subreaper_does_not_kill_resource_group() {
    let program = "guard=$(cut -d' ' -f4 /proc/$PPID/stat); echo $guard $$ >> trace; if mkdir once; then sleep 0.5; \
                   for warden in $(pgrep -P $guard); do test $warden = $PPID && continue; kill -9 $warden; \
                   while grep -qsv ') Z ' /proc/$warden/task/*/stat; do sleep 0.02; done; done; exit 1; fi; exec sleep 1000";
    let single = SingleNode::with(&format!("run = \"{program}\""));
    let (_node, [guard, _]) = single.boot(&[], 2);
    let trace = std::fs::read_to_string(single.folder.file("trace")).unwrap();
    assert!(trace.starts_with(&format!("{guard} ")), "the whole group was restarted: {trace}");
}

#[test]
fn stop_waits_for_descendants() {
    let single = SingleNode::with("run = \"setsid sh worker $$; true\"\nstop_timeout = \"10m\"");
    let save = "until [ -e go ]; do sleep 0.02; done; test -S $NBD_SOCKET && touch saved; exit";
    // A child that is forked just as SIGTERM arrives misses the signal, so use only short sleeps.
    let idle = "for _ in $(seq 2000); do sleep 0.05; done";
    single.folder.write("worker", format!("trap '{save}' TERM; echo $1 $$ >> trace; {idle}"));
    let (mut node, [wrapper, worker]) = single.boot(&[], 1);
    node.signal(Signal::TERM);
    wait_for_exit(wrapper);
    assert_eq!(node.wait(Duration::from_millis(300)), None, "{node}");
    single.folder.write("go", "");
    assert!(node.wait(TIMEOUT).is_some_and(|status| status.success()), "{node}");
    assert!(single.folder.file("saved").exists() && !is_alive(worker));
}

/// Command prefix that hides cgroups from a node.
const HIDE_CGROUPS: [&str; 5] =
    ["unshare", "--mount", "sh", "-c", "umount -a -t cgroup2 && exec \"$0\" \"$@\""];

fn can_hide_cgroups() -> bool {
    let can =
        Command::new(HIDE_CGROUPS[0]).args(["--mount", "true"]).status().is_ok_and(|status| status.success());
    if !can {
        skip("", "needs `unshare --mount`, and so root");
    }
    can
}

#[test]
#[ignore = "system tier"]
fn orphaned_process_survives_node_restart_without_cgroups() {
    if can_hide_cgroups() {
        assert_ne!(orphan_survives_restart(&HIDE_CGROUPS, false), Some(false));
    }
}

#[test]
#[ignore = "system tier"]
fn killing_watchdog_kills_orphaned_process_even_without_cgroups() {
    if !can_hide_cgroups() {
        return;
    }
    let single = SingleNode::with(&format!("run = \"{DAEMONIZE}; exec sleep 1000\""));
    let (mut node, [guard, runaway]) = single.boot(&HIDE_CGROUPS, 1);
    // Suspend the daemon, so that only the supervisor can react. A suspended watchdog would get SIGCONT when the
    // daemon dies, and could kill the supervisor just before its own death.
    node.signal(Signal::STOP);
    wait_until_stopped(node.id());
    send_signal(guard, Signal::KILL).unwrap();
    wait_for_exit(guard);
    node.kill();
    wait_for_exit(runaway);
}
