//! `lunkeep-initiator lock` processes on one or several hosts, including killed and stopped ones.

use std::process::Command;
use std::time::Duration;

use lunkeep_tests::process::{Daemon, TIMEOUT, wait_for_end_of};
use lunkeep_tests::target::{Folder, Programs, Target};
use lunkeep_tests::{foreign, programs};
use rustix::process::{Pid, Signal};
use serde_json::Value;

const PROGRAMS: Programs = programs!();

struct Lab {
    folder: Folder,
    target: Target,
}

impl Lab {
    fn new() -> Self {
        let folder = Folder::new();
        let target = Target::serve(PROGRAMS, ["--disk", &format!("{},size=16M", folder.name("disk.raw"))]);
        Self { folder, target }
    }

    /// Builds a `lock` command that uses the state directory of host `machine`.
    fn lock(&self, machine: &str, arguments: &[&str], script: &str) -> Command {
        let mut command = Command::new(PROGRAMS.initiator);
        command.args(["lock", &self.target.url(0), "--state", &self.folder.name(machine)]);
        command.args(arguments).args(["--", "sh", "-c", script]);
        command
    }

    fn start(&self, machine: &str, arguments: &[&str], script: &str) -> Daemon {
        Daemon::start(&mut self.lock(machine, arguments, script))
    }

    /// Starts a process that holds the lock until it is terminated. Also returns the PID of its command.
    fn hold(&self, machine: &str, arguments: &[&str]) -> (Daemon, Pid) {
        let daemon = self.start(machine, arguments, "echo $$; exec sleep 600");
        let id = daemon.wait_for_output(|lines| lines.first().and_then(|line| line.parse().ok()));
        (daemon, Pid::from_raw(id).unwrap())
    }

    fn list(&self) -> Vec<Value> {
        let state = self.folder.name("looker");
        let listed = PROGRAMS.initiator(["lock", &self.target.url(0), "--list", "--json", "--state", &state]);
        serde_json::from_str(&listed.expect_success()).unwrap()
    }
}

#[track_caller]
fn assert_exit_code(daemon: &mut Daemon, code: i32) {
    let status = daemon.wait(TIMEOUT);
    assert_eq!(status.and_then(|status| status.code()), Some(code), "{daemon}");
}

#[test]
fn lock_serializes_commands_across_hosts() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let lab = Lab::new();
    let file = lab.folder.name("count");
    std::fs::write(&file, "0").unwrap();
    let qemu_io = foreign::command("qemu-io").get_program().to_string_lossy().into_owned();
    // Each command checks that the counters on the LUN and in the file match, then increments both.
    let script = format!(
        "n=$(cat {file}); m=$((n + 1)); \
         {qemu_io} -f raw -c \"read -P $n 0 512\" -c \"write -P $m 0 512\" \"$NBD_URI\" | grep -q failed && exit 9; \
         echo $m > {file}"
    );
    let mut counting: Vec<Daemon> =
        (0..9).map(|number| lab.start(["one", "two", "three"][number % 3], &["counter"], &script)).collect();
    counting.iter_mut().for_each(|daemon| assert_exit_code(daemon, 0));
    assert_eq!(std::fs::read_to_string(&file).unwrap().trim(), "9");
    assert_eq!(lab.list(), Vec::<Value>::new());
    lab.target.stop();
}

#[test]
fn held_locks_conflict_and_are_listed() {
    let lab = Lab::new();
    let (mut first, _) = lab.hold("one", &["vm.vhdx"]);
    let (mut part, _) = lab.hold("one", &["table", "--range", "0-10", "--shared"]);
    for (arguments, code) in [
        (&["vm.vhdx", "--no-wait"][..], 11),
        (&["vm.vhdx", "--wait", "1"], 11),
        (&["table", "--no-wait", "--range", "5-6"], 11),
        (&["table", "--no-wait", "--range", "10-11"], 7),
        (&["table", "--no-wait", "--range", "5-6", "--shared"], 7),
        (&["vm2.vhdx", "--no-wait"], 7),
    ] {
        assert_exit_code(&mut lab.start("two", arguments, "exit 7"), code);
    }
    let listed = lab.list();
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
    assert_eq!(lab.list(), Vec::<Value>::new());
    lab.target.stop();
}

#[test]
fn list_fails_with_reason_on_exclusively_claimed_lun() {
    let lab = Lab::new();
    let (url, state) = (lab.target.url(0), lab.folder.name("looker"));
    let list = || PROGRAMS.initiator(["lock", &url, "--list", "--state", &state]);
    let claim = |script| {
        let mut command = Command::new(PROGRAMS.initiator);
        command.args(["claim", &url, "--node", "1", "--state", &lab.folder.name("owner"), "--", "sh", "-c"]);
        Daemon::start(command.arg(script))
    };
    let mut owner = claim("echo ready; exec sleep 600");
    owner.wait_for_output(|lines| (!lines.is_empty()).then_some(()));
    let held = list();
    assert!(held.code() == Some(7) && held.stderr.contains("held by node 1"), "{held}");
    owner.signal(Signal::TERM);
    assert_exit_code(&mut owner, 128 + 15);
    let left = list();
    assert!(left.code() == Some(7) && left.stderr.contains("nobody uses the LUN"), "{left}");
    assert!(left.stderr.contains("The next claim or lock with --cluster "), "{left}");
    // Check that the next `lock` command succeeds, as the error message promises.
    assert_exit_code(&mut lab.start("two", &["a"], "exit 3"), 3);
    assert_eq!(lab.list(), Vec::<Value>::new());
    lab.target.stop();
}

#[test]
fn lock_can_be_acquired_after_its_holder_is_killed() {
    let lab = Lab::new();
    for (machine, timeout) in [("one", "0"), ("two", "1")] {
        let (mut held, command) = lab.hold("one", &["a"]);
        held.signal(Signal::KILL);
        wait_for_end_of(command.as_raw_nonzero().get());
        held.wait(TIMEOUT).expect("the killed holder did not exit");
        assert_eq!(lab.list().len(), 1);
        assert_exit_code(&mut lab.start(machine, &["a", "--holder-timeout", timeout], "exit 3"), 3);
        assert_eq!(lab.list(), Vec::<Value>::new());
    }
    lab.target.stop();
}

#[test]
fn fenced_lock_holder_terminates_its_child_process() {
    let lab = Lab::new();
    let (mut held, command) = lab.hold("one", &["a"]);
    held.signal(Signal::STOP);
    assert_exit_code(&mut lab.start("two", &["a", "--patience", "1"], "exit 3"), 3);
    held.signal(Signal::CONT);
    assert_exit_code(&mut held, 10);
    wait_for_end_of(command.as_raw_nonzero().get());
    lab.target.stop();
}

#[test]
fn fenced_lock_holder_exits_with_10_even_after_sigterm() {
    let lab = Lab::new();
    let script = "trap 'echo asked' TERM; echo ready; while :; do sleep 0.05; done";
    let mut held = lab.start("one", &["a"], script);
    let said = |held: &Daemon, word| {
        held.wait_for_output(|lines| lines.iter().any(|line| line == word).then_some(()))
    };
    said(&held, "ready");
    held.signal(Signal::STOP);
    assert_exit_code(&mut lab.start("two", &["a", "--patience", "1"], "exit 3"), 3);
    held.signal(Signal::CONT);
    said(&held, "asked");
    held.signal(Signal::TERM);
    assert_exit_code(&mut held, 10);
    lab.target.stop();
}

#[test]
fn single_sigterm_does_not_interrupt_unlocking() {
    let mut lab = Lab::new();
    let go = lab.folder.file("go");
    let script = format!("echo $$; until [ -e {} ]; do sleep 0.01; done; exit 3", go.display());
    let mut held = lab.start("one", &["a"], &script);
    let id = held.wait_for_output(|lines| lines.first().and_then(|line| line.parse().ok()));
    lab.target.daemon().signal(Signal::STOP);
    std::fs::write(&go, "").unwrap();
    wait_for_end_of(id);
    held.signal(Signal::TERM);
    // Wait long enough that the process would have exited if it did not wait for the target.
    assert_eq!(held.wait(Duration::from_millis(500)), None, "{held}");
    lab.target.daemon().signal(Signal::CONT);
    assert_exit_code(&mut held, 3);
    assert_eq!(lab.list(), Vec::<Value>::new());
    lab.target.stop();
}

#[test]
fn repeated_sigint_terminates_initiator_while_target_hangs() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let mut lab = Lab::new();
    let mut held = lab.start("one", &["a"], "yes 'write 0 512' | qemu-io -f raw \"$NBD_URI\"");
    held.wait_for_output(|lines| lines.iter().any(|line| line.contains("wrote 512")).then_some(()));
    lab.target.daemon().signal(Signal::STOP);
    let ended = held.interrupt(TIMEOUT);
    lab.target.daemon().signal(Signal::CONT);
    assert_eq!(ended.and_then(|status| status.code()), Some(6), "{held}");
    assert_eq!(lab.list().len(), 1);
    assert_exit_code(&mut lab.start("two", &["a", "--patience", "1"], "exit 3"), 3);
    lab.target.stop();
}
