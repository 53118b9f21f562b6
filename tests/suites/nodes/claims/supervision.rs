//! How `claim`, `lock` and `attach` run and stop COMMAND and its descendants.

use std::io::Write as _;
use std::process::Command;
use std::time::{Duration, Instant};

use lunkeep_initiator::block::Io;
use lunkeep_tests::foreign;
use lunkeep_tests::process::{Daemon, TIMEOUT, run, send_signal};
use lunkeep_tests::valve_relay::{Valve, ValveRelay};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use super::standby_rig::{PROGRAMS, Rig, connect, exit_code};

const TOOLS: [&str; 4] = ["claim", "claim --foreground", "lock name", "attach"];

/// Starts two workers that ignore SIGTERM: one in a session of its own and without a parent, one under
/// timeout(1).
const STUBBORN: &str = r#"
    worker='trap "" TERM; echo $0 $$; exec sleep 100'
    (setsid sh -c "$worker" detached &)
    timeout 100 sh -c "$worker" timed &
    echo supervisor $PPID
    echo shell $$
"#;

/// Runs `check` for all cases at once, each with its own target.
pub(super) fn check_in_parallel<T: Send>(cases: impl IntoIterator<Item = T>, check: impl Fn(&Rig, T) + Sync) {
    std::thread::scope(|scope| {
        for case in cases {
            scope.spawn(|| check(&Rig::new(), case));
        }
    });
}

/// `words` is a subcommand and its flags. The script runs in the rig's directory.
pub(super) fn command(rig: &Rig, url: &str, state: &str, words: &str, script: &str) -> Command {
    let mut words = words.split(' ');
    let mut command = Command::new(PROGRAMS.initiator);
    command.args(words.next()).arg(url).args(words).args(["--state", state, "--", "sh", "-c", script]);
    command.current_dir(rig.folder.path());
    command
}

pub(super) fn start(rig: &Rig, words: &str, script: &str) -> Daemon {
    Daemon::start(&mut command(rig, &rig.target.url(0), "first", words, script))
}

pub(super) fn start_behind_relay(rig: &Rig, words: &str, script: &str) -> (Daemon, ValveRelay) {
    let relay = ValveRelay::to(rig.target.portal());
    let url = rig.target.url(0).replace(&rig.target.portal().to_string(), &relay.portal().to_string());
    (Daemon::start(&mut command(rig, &url, "first", words, script)), relay)
}

/// The rest of the output line that starts with `name`.
#[track_caller]
pub(super) fn value(holder: &Daemon, name: &str) -> String {
    holder.wait_for_output(|lines| {
        lines.iter().find_map(|line| Some(line.strip_prefix(name)?.trim().to_owned()))
    })
}

#[track_caller]
pub(super) fn pid(holder: &Daemon, name: &str) -> Pid {
    Pid::from_raw(value(holder, name).parse().unwrap()).unwrap()
}

#[track_caller]
fn workers(holder: &Daemon) -> [Pid; 2] {
    [pid(holder, "detached"), pid(holder, "timed")]
}

/// The state letter of proc_pid_stat(5). `None` if the process has ended.
pub(super) fn state(pid: Pid) -> Option<char> {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero())).ok()?;
    stat.rsplit_once(") ")?.1.chars().next().filter(|state| *state != 'Z')
}

fn is_running(pid: Pid) -> bool {
    state(pid).is_some()
}

#[track_caller]
fn wait_until_dead(pids: &[Pid]) {
    let end = Instant::now() + TIMEOUT;
    while pids.iter().copied().any(is_running) {
        assert!(Instant::now() < end, "{pids:?} still run");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn child_processes_can_write_during_shutdown_grace_period() {
    let script = r#"
        echo socket $NBD_SOCKET
        echo shell $$
        setsid sh -c '
            trap "echo saving; until [ -e saved ]; do sleep 0.02; done; exit" TERM
            echo ready
            # A child that is forked just as SIGTERM arrives misses it, so none may last long.
            for _ in $(seq 2000); do sleep 0.05; done'
        echo unreachable
    "#;
    check_in_parallel(TOOLS, |rig, tool| {
        let mut holder = start(rig, &format!("{tool} --grace 600"), script);
        value(&holder, "ready");
        holder.signal(Signal::TERM);
        value(&holder, "saving");
        wait_until_dead(&[pid(&holder, "shell")]);
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let disk = connect(&json!({ "socket": value(&holder, "socket") })).await.expect(tool);
            disk.submit(Io::Write { offset: 0, data: vec![7; 512].into(), force_unit_access: false })
                .await
                .unwrap();
        });
        rig.folder.write("saved", "");
        assert_eq!(exit_code(&mut holder), Some(143), "{holder}");
        assert_eq!(rig.image()[..512], [7; 512]);
    });
}

#[test]
fn grace_expiry_or_second_signal_kills_process_tree() {
    check_in_parallel(TOOLS.into_iter().flat_map(|tool| [(tool, 1), (tool, 600)]), |rig, (tool, grace)| {
        let mut holder = start(rig, &format!("{tool} --grace {grace}"), &format!("{STUBBORN} wait"));
        let (workers, shell) = (workers(&holder), pid(&holder, "shell"));
        holder.signal(Signal::TERM);
        if grace == 600 {
            wait_until_dead(&[shell]);
            assert_eq!(holder.wait(Duration::from_millis(500)), None, "{holder}");
            assert!(workers.into_iter().all(is_running), "a worker exited on SIGTERM alone");
            holder.signal(Signal::INT);
        }
        assert_eq!(exit_code(&mut holder), Some(143), "{holder}");
        assert!(!workers.into_iter().any(is_running), "{holder}");
    });
}

#[test]
fn command_descendants_are_killed_before_initiator_exits() {
    let script = format!("{STUBBORN} until [ -e go ]; do sleep 0.02; done; exit 3");
    check_in_parallel(TOOLS, |rig, tool| {
        let mut holder = start(rig, &format!("{tool} --grace 0"), &script);
        let workers = workers(&holder);
        rig.folder.write("go", "");
        assert_eq!(exit_code(&mut holder), Some(3), "{holder}");
        assert!(!workers.into_iter().any(is_running), "{holder}");
    });
}

#[test]
fn lock_is_held_while_descendants_run() {
    let rig = Rig::new();
    let mut holder = start(&rig, "lock name --grace 600", &format!("{STUBBORN} exit 3"));
    let workers = workers(&holder);
    wait_until_dead(&[pid(&holder, "shell")]);
    let next = || run(&mut command(&rig, &rig.target.url(0), "next", "lock name --no-wait", "true"), TIMEOUT);
    assert_eq!(next().code(), Some(11));
    workers.into_iter().for_each(|worker| kill_process(worker, Signal::KILL).unwrap());
    assert_eq!(exit_code(&mut holder), Some(3), "{holder}");
    next().expect_success();
}

#[test]
fn process_tree_dies_when_initiator_is_killed() {
    check_in_parallel(TOOLS, |rig, tool| {
        let mut holder = start(rig, &format!("{tool} --grace 600"), &format!("{STUBBORN} wait"));
        let workers = workers(&holder);
        holder.kill();
        wait_until_dead(&workers);
    });
}

#[test]
fn process_tree_dies_with_supervisor() {
    check_in_parallel(TOOLS, |rig, tool| {
        let mut holder = start(rig, &format!("{tool} --grace 600"), &format!("{STUBBORN} wait"));
        let workers = workers(&holder);
        kill_process(pid(&holder, "supervisor"), Signal::KILL).unwrap();
        assert_eq!(exit_code(&mut holder), Some(1), "{holder}");
        assert!(holder.log().contains("the supervisor process"), "{holder}");
        assert!(!workers.into_iter().any(is_running), "{holder}");
    });
}

#[test]
fn process_group_dies_if_initiator_and_supervisor_are_both_killed() {
    let rig = Rig::new();
    let mut holder = start(&rig, "claim --json", &format!("sleep 100 & echo member $!; {STUBBORN} wait"));
    let (workers, supervisor) = (workers(&holder), pid(&holder, "supervisor"));
    holder.wait_for_output(|lines| lines.iter().any(|line| line.contains("\"claimed\"")).then_some(()));
    // The initiator first, because it would resume the supervisor.
    holder.signal(Signal::STOP);
    send_signal(supervisor.as_raw_pid().unsigned_abs(), Signal::STOP).unwrap();
    kill_process(supervisor, Signal::KILL).unwrap();
    holder.kill();
    wait_until_dead(&[pid(&holder, "shell"), pid(&holder, "member")]);
    // The workers must still be alive, so killing them must succeed. This shows that in the other tests it is
    // the supervisor that kills them.
    workers.into_iter().for_each(|worker| kill_process(worker, Signal::KILL).unwrap());
}

#[test]
fn supervisor_process_is_resumed_after_sigstop() {
    let rig = Rig::new();
    let mut holder = start(&rig, "claim", "kill -s STOP $PPID; exit 3");
    assert_eq!(exit_code(&mut holder), Some(3), "{holder}");
}

#[test]
fn process_tree_is_killed_if_initiator_stays_suspended() {
    check_in_parallel(
        [("claim --patience", 3), ("lock name --path-timeout", 3), ("claim --patience", 600)],
        |rig, (tool, limit)| {
            let mut holder = start(rig, &format!("{tool} {limit} --grace 1"), &format!("{STUBBORN} wait"));
            let workers = workers(&holder);
            holder.signal(Signal::STOP);
            if limit == 600 {
                std::thread::sleep(Duration::from_secs(5));
                holder.signal(Signal::CONT);
                return assert!(workers.into_iter().all(is_running), "a worker died before the timeout");
            }
            wait_until_dead(&workers);
            holder.signal(Signal::CONT);
            assert_eq!(exit_code(&mut holder), Some(10), "{holder}");
            assert!(holder.log().contains("stopped or hung for 3 s"), "{holder}");
            // No other node took over, so the holder parked the LUN or released the lock before it exited.
            // The next `claim` or `lock` must therefore succeed.
            let next = if tool.starts_with("lock") { "lock name --no-wait" } else { "claim" };
            run(&mut command(rig, &rig.target.url(0), "next", next, "true"), TIMEOUT).expect_success();
        },
    );
}

#[test]
fn lock_holder_kills_its_process_tree_if_target_is_unreachable() {
    check_in_parallel([3, 600], |rig, limit| {
        let words = format!("lock name --path-timeout {limit} --grace 0");
        let (mut holder, relay) = start_behind_relay(rig, &words, &format!("{STUBBORN} wait"));
        let workers = workers(&holder);
        relay.set(Valve::Closed);
        if limit == 600 {
            assert_eq!(holder.wait(Duration::from_secs(4)), None, "{holder}");
            assert!(workers.into_iter().all(is_running), "control: a shorter outage is a pause");
            relay.set(Valve::Open);
            holder.signal(Signal::TERM);
            return assert_eq!(exit_code(&mut holder), Some(137), "{holder}");
        }
        assert_eq!(exit_code(&mut holder), Some(10), "{holder}");
        assert!(holder.log().contains("could not reach the target"), "{holder}");
        assert!(!workers.into_iter().any(is_running), "{holder}");
    });
}

/// Starts a standby whose COMMAND reports whether the COMMAND of `owner` still runs.
fn start_successor(rig: &Rig, owner: &Daemon) -> Daemon {
    let worker = workers(owner)[0];
    let probe = format!(
        "case $(cat /proc/{}/stat) in *'(sleep) T'*) echo old suspended;; *'(sleep) '[RS]*) echo old runs;; *) echo old dead; esac",
        worker.as_raw_nonzero()
    );
    let words = "claim --standby --standby-timeout 4";
    let standby = Daemon::start(&mut command(rig, &rig.target.url(0), "next", words, &probe));
    standby.wait_for_log("standing by");
    standby
}

#[test]
fn self_fence_ends_command_before_successor_starts() {
    check_in_parallel(
        [(" --self-fence=4", true), (" --self-fence=4", false), (" --allow-overlap", true)],
        |rig, (flag, cut)| {
            let overlaps = flag.ends_with("overlap");
            let words = format!("claim --standby --standby-timeout 600 --patience 600 --grace 600{flag}");
            let (mut owner, relay) = start_behind_relay(rig, &words, &format!("{STUBBORN} wait"));
            let standby = start_successor(rig, &owner);
            // Check that the owner does not fence itself while its heartbeats succeed, by waiting longer than
            // the self-fence timeout.
            assert_eq!(owner.wait(Duration::from_millis(4500)), None, "{owner}");
            if cut {
                relay.set(Valve::Silent)
            } else {
                owner.signal(Signal::STOP)
            }
            assert_eq!(value(&standby, "old"), if overlaps { "runs" } else { "dead" }, "{owner}");
            if !overlaps {
                relay.set(Valve::Open);
                owner.signal(Signal::CONT);
                assert_eq!(exit_code(&mut owner), Some(10), "{owner}");
            }
        },
    );
}

/// The owner parks a LUN whose content was replaced, which lets the standby start without a wait.
#[test]
fn command_stops_before_successor_starts_when_lun_data_is_reset() {
    let cases = [(" --self-fence=4", "dead"), ("", "suspended or dead"), (" --allow-overlap", "runs")];
    check_in_parallel(cases, |rig, (flag, expected)| {
        PROGRAMS.ctl(&rig.target, &["lun", "remove", "0"]);
        PROGRAMS.ctl(&rig.target, &["lun", "add", &format!("{},size=8M", rig.folder.name("reset.vhdx"))]);
        PROGRAMS.ctl(&rig.target, &["lun", "snapshot", "0"]);
        let owner = start(rig, &format!("claim --standby --grace 600{flag}"), &format!("{STUBBORN} wait"));
        let standby = start_successor(rig, &owner);
        PROGRAMS.ctl(&rig.target, &["lun", "reset", "0", "--force"]);
        assert!(expected.contains(&value(&standby, "old")), "{flag}: {standby}{owner}");
    });
}

#[test]
fn claim_with_bad_socket_path_does_not_leave_lun_held() {
    let rig = Rig::new();
    let failed = rig.run(1, &["--socket", &rig.folder.name("missing/socket"), "--", "true"]);
    assert_eq!(failed.code(), Some(1), "{failed}");
    rig.run(2, &["--", "true"]).expect_success();
}

#[test]
fn invalid_self_fence_flag_combinations_are_usage_errors() {
    let rig = Rig::new();
    for flags in [
        "--self-fence -- true",
        "--self-fence --wait -- true",
        "--self-fence --force -- true",
        "--self-fence --standby --socket unused",
        "--self-fence --standby --early -- true",
        "--self-fence --standby --allow-overlap -- true",
        "--self-fence=0.1 --standby -- true",
    ] {
        let refused = rig.run(1, &flags.split(' ').collect::<Vec<_>>());
        assert_eq!(refused.code(), Some(2), "{flags}: {refused}");
    }
}

#[test]
fn command_inherits_only_the_callers_descriptors() {
    let script =
        "read -r line; echo input $line; echo open $(ls /proc/self/fd); kill -s HUP $$; echo survived";
    check_in_parallel(TOOLS, |rig, tool| {
        let inner = command(rig, &rig.target.url(0), "first", tool, script);
        let mut caller = Command::new("sh");
        caller.args([
            "-c",
            "trap '' HUP; exec 7</dev/null; echo given $(ls /proc/self/fd); exec \"$@\"",
            "sh",
        ]);
        caller.arg(inner.get_program()).args(inner.get_args()).current_dir(rig.folder.path());
        let (mut holder, mut input) = Daemon::with_input(&mut caller);
        input.write_all(b"hello\n").unwrap();
        assert_eq!(exit_code(&mut holder), Some(0), "an ignored SIGHUP stays ignored: {holder}");
        assert_eq!(value(&holder, "input"), "hello");
        assert_eq!(value(&holder, "open"), value(&holder, "given"), "{tool}");
    });
}

#[test]
fn foreground_command_reads_the_terminal() {
    if !foreign::available(&["script"]) {
        return;
    }
    check_in_parallel(["claim --foreground", "lock name --foreground", "attach"], |rig, tool| {
        rig.folder.write("job", format!("read -r line; echo input $line; {STUBBORN} wait"));
        let (subcommand, flags) = tool.split_once(' ').unwrap_or((tool, ""));
        let (program, url) = (PROGRAMS.initiator, rig.target.url(0));
        let line = format!("exec '{program}' {subcommand} {url} {flags} --state first --grace 1 -- sh job");
        let mut script = Command::new("script");
        script.args(["-qec", &line, "/dev/null"]).env("SHELL", "/bin/sh").current_dir(rig.folder.path());
        let (mut terminal, mut keys) = Daemon::with_input(&mut script);
        keys.write_all(b"hello\n").unwrap();
        assert_eq!(value(&terminal, "input"), "hello");
        let workers = workers(&terminal);
        // Ctrl-C
        keys.write_all(b"\x03").unwrap();
        assert!(matches!(exit_code(&mut terminal), Some(130 | 143)), "{terminal}");
        assert!(!workers.into_iter().any(is_running), "{terminal}");
    });
}
