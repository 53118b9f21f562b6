//! Processes in uninterruptible sleep, as when they wait for a hung disk.

use std::path::Path;
use std::process::{ChildStdin, Command};
use std::time::{Duration, Instant};

use lunkeep_initiator_node::node_daemon::status::Status;
use lunkeep_tests::loopback::own_address;
use lunkeep_tests::process::{self, Daemon, Outcome, TIMEOUT, send_signal};
use lunkeep_tests::report::skip;
use lunkeep_tests::target::{Folder, Target};
use rustix::process::Signal;

use super::fixture::{PROGRAMS, host_has_cgroups, is_alive};

/// Freezes process `$1` until stdin closes. It uses the cgroup v1 freezer, which, unlike v2, also defers
/// SIGKILL.
const FREEZE: &str = r#"
mount -t cgroup -o freezer none "$0" && mkdir "$0/lunkeep-$1" && cd "$0/lunkeep-$1" || exit
echo "$1" > cgroup.procs && echo FROZEN > freezer.state || exit
until [ "$(cat freezer.state)" = FROZEN ]; do sleep 0.01; done
echo frozen
read -r _
echo THAWED > freezer.state
echo "$1" > ../cgroup.procs
cd / && until rmdir "$0/lunkeep-$1"; do sleep 0.05; done
"#;

/// Keeps a process unkillable until this value is dropped.
pub(crate) struct Frozen {
    keeper: Daemon,
    /// The stdin of the `FREEZE` script. This pipe closes when the test process exits for any reason, and the
    /// script then thaws the frozen process.
    input: Option<ChildStdin>,
    _mount: Folder,
}

impl Frozen {
    /// Returns `None`, and reports a skip, if the freezer is unavailable.
    pub(crate) fn new(pid: u32) -> Option<Self> {
        let mount = Folder::new();
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", FREEZE]).arg(mount.path()).arg(pid.to_string());
        let (keeper, input) = Daemon::with_input(&mut command);
        let frozen =
            keeper.find_output(TIMEOUT, |lines| lines.iter().any(|line| line == "frozen").then_some(()));
        if frozen.is_none() {
            skip("", &format!("needs root and the freezer of cgroups of version 1: {}", keeper.log()));
            return None;
        }
        Some(Self { keeper, input: Some(input), _mount: mount })
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        self.input = None;
        let _ = self.keeper.wait(TIMEOUT);
    }
}

/// A one-node cluster with the groups `data` and `stuck`. The stop command of `stuck` fails, so that group
/// can only be killed.
struct SingleNode {
    folder: Folder,
    target: Target,
    node: Daemon,
}

/// The resource of `stuck`. It writes the PIDs of its watchdog and its process to `trace`.
const STUCK: &str = r#"
[[group.resource]]
name = "program"
start = "sleep 1000 & echo $(cut -d' ' -f4 /proc/$PPID/stat) $! > FOLDER/trace"
stop = "false"
on_stop_failure = "move"
monitor = "test ! -e FOLDER/broken"
interval = "200ms"
"#;

fn node(folder: &Folder) -> Daemon {
    let file = folder.file("lone.toml");
    Daemon::start(Command::new(PROGRAMS.initiator).arg("node").arg(file).args(["--name", "a"]))
}

impl SingleNode {
    /// Starts the node with both groups online.
    fn start() -> Self {
        let single = Self::with("", STUCK);
        single.cluster(&["start", "stuck"]).expect_success();
        single
    }

    /// Starts the node, and waits until the group `data` is online. `cluster` is TOML for the top level of
    /// the configuration, and `stuck` is TOML for the group of that name.
    fn with(cluster: &str, stuck: &str) -> Self {
        let folder = Folder::new();
        let disk =
            |number: u8| ["--disk".into(), format!("{},size=16M", folder.name(&format!("{number}.raw")))];
        let target = Target::serve(PROGRAMS, (0..2).flat_map(disk));
        let config = format!(
            "cluster = \"lone\"\ntag = 7\nstate = \"state\"\n{cluster}\n[[node]]\nname = \"a\"\naddresses = [\"{}\"]\n\
             [[group]]\nname = \"data\"\nlun = [{{ url = \"{}\" }}]\n[[group.resource]]\nname = \"program\"\nrun = \"echo $$ > {}; exec sleep 1000\"\nstop_timeout = \"200ms\"\n\
             [[group]]\nname = \"stuck\"\nlun = [{{ url = \"{}\" }}]\n{}",
            own_address(),
            target.url(0),
            folder.name("pid"),
            target.url(1),
            stuck.replace("FOLDER", &folder.path().display().to_string()),
        );
        folder.write_cluster("lone.toml", config);
        let node = node(&folder);
        let single = Self { folder, target, node };
        single.wait_for("the group `data` starts", |single| single.cluster(&["start", "data"]).success());
        single
    }

    fn cluster(&self, words: &[&str]) -> Outcome {
        let socket = self.folder.name("state/lone/a/control.sock");
        PROGRAMS.initiator([&["cluster", "--json", "--socket", &socket], words].concat())
    }

    fn has_cgroups(&self) -> bool {
        let status: Status = serde_json::from_str(&self.cluster(&["status"]).expect_success()).unwrap();
        let is_possible = host_has_cgroups();
        assert!(status.nodes[0].cgroups || !is_possible, "the node does not use the host's cgroups");
        is_possible
    }

    /// Returns the PIDs of the watchdog and the resource process of the group `stuck`.
    fn processes(&self) -> [u32; 2] {
        let trace = || std::fs::read_to_string(self.folder.file("trace")).unwrap_or_default();
        self.wait_for("`stuck` starts", |_| trace().ends_with('\n'));
        let trace = trace();
        let ids: Vec<u32> = trace.split_whitespace().map(|id| id.parse().unwrap()).collect();
        ids.try_into().unwrap()
    }

    #[track_caller]
    fn wait_for(&self, what: &str, holds: impl Fn(&Self) -> bool) {
        let end = Instant::now() + TIMEOUT;
        while !holds(self) {
            assert!(Instant::now() < end, "not in time: {what}: {}", self.node);
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    #[track_caller]
    fn wait_for_event(&self, group: &str, event: &str) {
        let event = format!("\"event\":\"{event}\",\"group\":\"{group}\"");
        self.wait_for(&event, |single| single.cluster(&["events"]).stdout.contains(&event));
    }
}

#[test]
#[ignore = "system tier"]
fn unkillable_process_blocks_only_its_group() {
    let single = SingleNode::start();
    if !single.has_cgroups() {
        return;
    }
    let [guard, program] = single.processes();
    let Some(freezer) = Frozen::new(program) else { return };
    single.cluster(&["stop", "stuck", "--wait", "0"]).expect_success();
    single.wait_for_event("stuck", "killed");
    // Kill the watchdog, which would otherwise wait for the frozen process and then retry `stop`. Ignore
    // errors: the daemon may already have killed the watchdog for responding slowly.
    let _ = send_signal(guard, Signal::KILL);
    single.wait_for("the guard is dead", |_| !is_alive(guard));
    // The daemon must still be able to restart the group `data`, which involves reaping that group's watchdog
    // and starting a new one.
    single.cluster(&["stop", "data"]).expect_success();
    single.cluster(&["start", "data"]).expect_success();
    assert!(is_alive(program), "the frozen process has exited");
    drop(freezer);
    single.cluster(&["stop", "stuck"]).expect_success();
    assert!(!is_alive(program));
}

#[test]
#[ignore = "system tier"]
fn process_outside_cgroup_is_killed_despite_unkillable_process() {
    let started = "start = \"sleep 1000 & echo $! > FOLDER/login; ";
    for daemon_dies in [false, true] {
        let mut single = SingleNode::with("", &STUCK.replace("start = \"", started));
        let [guard, program] = single.processes();
        if !single.has_cgroups() {
            return;
        }
        let cgroups = std::fs::read_to_string(single.folder.file("state/lone/a/cgroups")).unwrap();
        let login = std::fs::read_to_string(single.folder.file("login")).unwrap();
        // Move the process out of the group's cgroup, as `su -` may.
        std::fs::write(Path::new(&cgroups).with_file_name("cgroup.procs"), &login).unwrap();
        let login = login.trim().parse().unwrap();
        let Some(freezer) = Frozen::new(program) else { return };
        if daemon_dies {
            single.node.kill();
        } else {
            send_signal(guard, Signal::KILL).unwrap();
        }
        single.wait_for("the process outside the cgroup exits", |_| !is_alive(login));
        assert!(is_alive(program), "the frozen process has exited");
        drop(freezer);
        single.wait_for("the thawed process exits", |_| !is_alive(program));
    }
}

/// The number of processes in the chain from `id` up to init.
fn depth(id: u32) -> usize {
    let parent = |id: &u32| {
        let status = std::fs::read_to_string(format!("/proc/{id}/status")).ok()?;
        status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()
    };
    std::iter::successors(Some(id), parent).count()
}

#[test]
#[ignore = "system tier"]
fn restarted_node_kills_old_processes_even_if_one_is_unkillable() {
    for frozen in [0, 1] {
        let mut single = SingleNode::start();
        if !single.has_cgroups() {
            return;
        }
        let program = std::fs::read_to_string(single.folder.file("pid")).unwrap().trim().parse().unwrap();
        let left = [program, single.processes()[1]];
        let prefix = std::fs::read_to_string(single.folder.file("state/lone/a/cgroups")).unwrap();
        // List the watchdogs and subreapers. They all get SIGSTOP before SIGKILL, so that none of them reacts
        // to the death of another.
        let all =
            format!("grep -l ^lunkeep $(sed 's,.*,/proc/&/comm,' {prefix}*/cgroup.procs) | cut -d/ -f3");
        let all = process::run(Command::new("sh").args(["-c", &all]), TIMEOUT).expect_success();
        let mut all: Vec<u32> = all.split_whitespace().map(|id| id.parse().unwrap()).collect();
        // Kill children before their parents, because the kernel resumes a stopped process group when its
        // parent exits.
        all.sort_by_key(|id| depth(*id));
        single.node.signal(Signal::STOP);
        for signal in [Signal::STOP, Signal::KILL] {
            // Tolerate ESRCH, because the subreaper of a `monitor` command may have exited since it was
            // listed.
            for id in all.iter().rev() {
                assert!(matches!(send_signal(*id, signal), Ok(()) | Err(rustix::io::Errno::SRCH)));
            }
        }
        single.node.kill();
        let Some(freezer) = Frozen::new(left[frozen]) else { return };
        assert!(left.into_iter().all(is_alive), "a resource exited before the restart: {}", single.node);
        single.node = node(&single.folder);
        single.wait_for("the unfrozen process exits", |_| !is_alive(left[1 - frozen]));
        assert!(is_alive(left[frozen]), "the frozen process has exited");
        drop(freezer);
        single.wait_for("the thawed process exits", |_| !is_alive(left[frozen]));
    }
}

#[test]
#[ignore = "system tier"]
fn hung_watchdog_delays_resource_restart() {
    let failing = "[[group.resource]]\nname = \"failing\"\nrun = \"echo >> FOLDER/begun; exit 1\"\n";
    let single = SingleNode::with("self_fence = \"1s\"", &format!("restarts = 100\n{STUCK}{failing}"));
    let [guard, program] = single.processes();
    let Some(freezer) = Frozen::new(program) else { return };
    let failed =
        |single: &SingleNode| single.cluster(&["events"]).stdout.matches("\"event\":\"failed\"").count();
    let before = failed(&single).max(2);
    single.wait_for("the resource fails again", |single| failed(single) > before);
    send_signal(guard, Signal::STOP).unwrap();
    let start_count = || std::fs::read(single.folder.file("begun")).unwrap().len();
    let before = start_count();
    // Outlast the restart delay, which is 2 s, or 4 s after one more failure.
    std::thread::sleep(Duration::from_secs(5));
    assert!(is_alive(program), "the frozen process has exited");
    assert_eq!(start_count(), before, "{}", single.node);
    drop(freezer);
    single.cluster(&["stop", "stuck"]).expect_success();
    assert!(!is_alive(program));
}

#[test]
#[ignore = "system tier"]
fn resource_stop_runs_only_after_unkillable_start_process_exits() {
    let starting = "[[group.resource]]\nname = \"program\"\nstart = \"echo 0 $$ > FOLDER/trace; exec sleep 1000\"\nstop = \"touch FOLDER/undone\"\nstop_timeout = \"1s\"\n";
    let single = SingleNode::with("", starting);
    let Some(freezer) = Frozen::new(single.processes()[1]) else { return };
    single.cluster(&["stop", "stuck", "--wait", "0"]).expect_success();
    single.wait_for_event("stuck", "killed");
    // Let some time pass by stopping the unrelated group `data`. The stop command of `stuck` must not run in
    // the meantime.
    single.cluster(&["stop", "data"]).expect_success();
    assert!(!single.folder.file("undone").exists());
    drop(freezer);
    single.cluster(&["stop", "stuck"]).expect_success();
    assert!(single.folder.file("undone").exists());
}

#[test]
#[ignore = "system tier"]
fn group_stop_waits_for_unkillable_process_even_after_claim_loss() {
    let single = SingleNode::start();
    let [_, program] = single.processes();
    let Some(freezer) = Frozen::new(program) else { return };
    // Make the resource's `monitor` command fail, so that the node restarts the resource.
    single.folder.write("broken", "");
    single.wait_for_event("stuck", "killed");
    let (url, state) = (single.target.url(1), single.folder.name("thief"));
    let theft = ["claim", &url, "--state", &state, "--cluster", "7", "--node", "9", "--force", "--", "true"];
    PROGRAMS.initiator(theft).expect_success();
    single.wait_for_event("stuck", "lost");
    let refused = single.cluster(&["stop", "stuck", "--wait", "5"]).expect_failure();
    assert!(refused.contains("stuck is stopping"), "{refused}");
    drop(freezer);
    single.cluster(&["stop", "stuck"]).expect_success();
    assert!(!is_alive(program));
}

#[test]
#[ignore = "system tier"]
fn stop_timeout_escalates_to_kill() {
    let single = SingleNode::start();
    let program = std::fs::read_to_string(single.folder.file("pid")).unwrap().trim().parse().unwrap();
    let Some(freezer) = Frozen::new(program) else { return };
    single.cluster(&["stop", "data", "--wait", "0"]).expect_success();
    // The stop must escalate to killing the group. Only then does the LUN fail its pending I/O, on which an
    // unkillable process could be blocked.
    single.wait_for_event("data", "killed");
    drop(freezer);
    single.cluster(&["stop", "data"]).expect_success();
    assert!(!is_alive(program));
}
