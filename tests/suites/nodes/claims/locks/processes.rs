//! `lunkeep-initiator lock` processes on one or several hosts, including killed and stopped ones.

use std::process::Command;
use std::time::Duration;

use lunkeep_tests::process::{Daemon, TIMEOUT, wait_for_end_of};
use lunkeep_tests::served::Served;
use lunkeep_tests::target::Programs;
use lunkeep_tests::{foreign, programs};
use rustix::process::{Pid, Signal};
use serde_json::Value;

const PROGRAMS: Programs = programs!();

fn serve() -> Served {
    Served::disk(PROGRAMS, "disk.raw,size=16M")
}

/// Builds a `lock` command that uses the state directory of host `machine`.
fn lock_command(served: &Served, machine: &str, arguments: &[&str], script: &str) -> Command {
    let mut command = Command::new(PROGRAMS.initiator);
    command.args(["lock", &served.target.url(0), "--state", &served.folder.name(machine)]);
    command.args(arguments).args(["--", "sh", "-c", script]);
    command
}

fn start_lock(served: &Served, machine: &str, arguments: &[&str], script: &str) -> Daemon {
    Daemon::start(&mut lock_command(served, machine, arguments, script))
}

/// Starts a process that holds the lock until it is terminated. Also returns the PID of its command.
fn hold_lock(served: &Served, machine: &str, arguments: &[&str]) -> (Daemon, Pid) {
    let daemon = start_lock(served, machine, arguments, "echo $$; exec sleep 600");
    let id = daemon.wait_for_output(|lines| lines.first().and_then(|line| line.parse().ok()));
    (daemon, Pid::from_raw(id).unwrap())
}

fn list_locks(served: &Served) -> Vec<Value> {
    let state = served.folder.name("looker");
    let listed = PROGRAMS.initiator(["lock", &served.target.url(0), "--list", "--json", "--state", &state]);
    serde_json::from_str(&listed.expect_success()).unwrap()
}

#[track_caller]
fn assert_exit_code(daemon: &mut Daemon, code: i32) {
    let status = daemon.wait(TIMEOUT);
    assert_eq!(status.and_then(|status| status.code()), Some(code), "{daemon}");
}

#[test]
#[ignore = "system tier"]
fn lock_serializes_commands_across_hosts() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let served = serve();
    let file = served.folder.name("count");
    std::fs::write(&file, "0").unwrap();
    let qemu_io = foreign::command("qemu-io").get_program().to_string_lossy().into_owned();
    // Each command checks that the counters on the LUN and in the file match, then increments both.
    let script = format!(
        "n=$(cat {file}); m=$((n + 1)); \
         {qemu_io} -f raw -c \"read -P $n 0 512\" -c \"write -P $m 0 512\" \"$NBD_URI\" | grep -q failed && exit 9; \
         echo $m > {file}"
    );
    let mut counting: Vec<Daemon> = (0..9)
        .map(|number| start_lock(&served, ["one", "two", "three"][number % 3], &["counter"], &script))
        .collect();
    counting.iter_mut().for_each(|daemon| assert_exit_code(daemon, 0));
    assert_eq!(std::fs::read_to_string(&file).unwrap().trim(), "9");
    assert_eq!(list_locks(&served), Vec::<Value>::new());
    served.target.stop();
}

#[test]
fn held_locks_conflict_and_are_listed() {
    let served = serve();
    let (mut first, _) = hold_lock(&served, "one", &["vm.vhdx"]);
    let (mut part, _) = hold_lock(&served, "one", &["table", "--range", "0-10", "--shared"]);
    for (arguments, code) in [
        (&["vm.vhdx", "--no-wait"][..], 11),
        (&["vm.vhdx", "--wait", "1"], 11),
        (&["table", "--no-wait", "--range", "5-6"], 11),
        (&["table", "--no-wait", "--range", "10-11"], 7),
        (&["table", "--no-wait", "--range", "5-6", "--shared"], 7),
        (&["vm2.vhdx", "--no-wait"], 7),
    ] {
        assert_exit_code(&mut start_lock(&served, "two", arguments, "exit 7"), code);
    }
    let listed = list_locks(&served);
    let words = |one: &Value| ["name", "state", "mode"].map(|key| one[key].as_str().unwrap().to_owned());
    assert_eq!(
        listed.iter().map(words).collect::<Vec<_>>(),
        [["table", "held", "shared"], ["vm.vhdx", "held", "exclusive"]]
    );
    assert_eq!(listed[0]["range"], serde_json::json!([0, 10]));
    for daemon in [&mut first, &mut part] {
        // The signal terminates the command, and `lock` exits with the command's status.
        daemon.signal(Signal::TERM);
        assert_exit_code(daemon, 128 + 15);
    }
    assert_eq!(list_locks(&served), Vec::<Value>::new());
    served.target.stop();
}

#[test]
fn list_fails_with_reason_on_exclusively_claimed_lun() {
    let served = serve();
    let (url, state) = (served.target.url(0), served.folder.name("looker"));
    let list = || PROGRAMS.initiator(["lock", &url, "--list", "--state", &state]);
    let claim = |script| {
        let mut command = Command::new(PROGRAMS.initiator);
        command.args([
            "claim",
            &url,
            "--node",
            "1",
            "--state",
            &served.folder.name("owner"),
            "--",
            "sh",
            "-c",
        ]);
        Daemon::start(command.arg(script))
    };
    let mut owner = claim("echo ready; exec sleep 600");
    owner.wait_for_output(|lines| (!lines.is_empty()).then_some(()));
    let held = list();
    assert!(held.code() == Some(7) && held.stderr.contains("(node 1, "), "{held}");
    owner.signal(Signal::TERM);
    assert_exit_code(&mut owner, 128 + 15);
    let left = list();
    assert!(left.code() == Some(7) && left.stderr.contains("nobody uses the LUN"), "{left}");
    assert!(left.stderr.contains("The next claim or lock with --cluster "), "{left}");
    // Check that the next `lock` command succeeds, as the error message promises.
    assert_exit_code(&mut start_lock(&served, "two", &["a"], "exit 3"), 3);
    assert_eq!(list_locks(&served), Vec::<Value>::new());
    served.target.stop();
}

#[test]
fn lock_can_be_acquired_after_its_holder_is_killed() {
    let served = serve();
    for (machine, timeout) in [("one", "0"), ("two", "1")] {
        let (mut held, command) = hold_lock(&served, "one", &["a"]);
        held.signal(Signal::KILL);
        wait_for_end_of(command.as_raw_nonzero().get());
        held.wait(TIMEOUT).expect("the killed holder did not exit");
        assert_eq!(list_locks(&served).len(), 1);
        assert_exit_code(&mut start_lock(&served, machine, &["a", "--holder-timeout", timeout], "exit 3"), 3);
        assert_eq!(list_locks(&served), Vec::<Value>::new());
    }
    served.target.stop();
}

#[test]
fn fenced_lock_holder_terminates_its_child_process() {
    let served = serve();
    let (mut held, command) = hold_lock(&served, "one", &["a"]);
    held.signal(Signal::STOP);
    assert_exit_code(&mut start_lock(&served, "two", &["a", "--holder-timeout", "1"], "exit 3"), 3);
    held.signal(Signal::CONT);
    assert_exit_code(&mut held, 10);
    wait_for_end_of(command.as_raw_nonzero().get());
    served.target.stop();
}

#[test]
fn fenced_lock_holder_exits_with_10_even_after_sigterm() {
    let served = serve();
    let script = "trap 'echo asked' TERM; echo ready; while :; do sleep 0.05; done";
    // With a lease, the command would be killed without a SIGTERM.
    let mut held = start_lock(&served, "one", &["a", "--allow-overlap"], script);
    let said = |held: &Daemon, word| {
        held.wait_for_output(|lines| lines.iter().any(|line| line == word).then_some(()))
    };
    said(&held, "ready");
    held.signal(Signal::STOP);
    assert_exit_code(&mut start_lock(&served, "two", &["a", "--holder-timeout", "1"], "exit 3"), 3);
    held.signal(Signal::CONT);
    said(&held, "asked");
    held.signal(Signal::TERM);
    assert_exit_code(&mut held, 10);
    served.target.stop();
}

#[test]
fn single_sigterm_does_not_interrupt_unlocking() {
    let mut served = serve();
    let go = served.folder.file("go");
    let script = format!("echo $$; until [ -e {} ]; do sleep 0.01; done; exit 3", go.display());
    let mut held = start_lock(&served, "one", &["a"], &script);
    let id = held.wait_for_output(|lines| lines.first().and_then(|line| line.parse().ok()));
    served.target.daemon().signal(Signal::STOP);
    std::fs::write(&go, "").unwrap();
    wait_for_end_of(id);
    held.signal(Signal::TERM);
    // Wait long enough that the process would have exited if it did not wait for the target.
    assert_eq!(held.wait(Duration::from_millis(500)), None, "{held}");
    served.target.daemon().signal(Signal::CONT);
    assert_exit_code(&mut held, 3);
    assert_eq!(list_locks(&served), Vec::<Value>::new());
    served.target.stop();
}

#[test]
#[ignore = "system tier"]
fn repeated_sigint_terminates_initiator_while_target_hangs() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let mut served = serve();
    let mut held = start_lock(&served, "one", &["a"], "yes 'write 0 512' | qemu-io -f raw \"$NBD_URI\"");
    held.wait_for_output(|lines| lines.iter().any(|line| line.contains("wrote 512")).then_some(()));
    served.target.daemon().signal(Signal::STOP);
    let ended = held.interrupt(TIMEOUT);
    served.target.daemon().signal(Signal::CONT);
    assert_eq!(ended.and_then(|status| status.code()), Some(6), "{held}");
    assert_eq!(list_locks(&served).len(), 1);
    assert_exit_code(&mut start_lock(&served, "two", &["a", "--holder-timeout", "1"], "exit 3"), 3);
    served.target.stop();
}
