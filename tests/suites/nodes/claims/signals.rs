//! The signals that `claim`, `lock` and `attach` pass on to COMMAND, and those of a terminal.

use std::io::Write as _;
use std::process::{ChildStdin, Command};
use std::time::Duration;

use lunkeep_tests::foreign;
use lunkeep_tests::process::{Daemon, send_signal, wait_for_end_of, wait_until};
use rustix::process::{Pid, Signal, kill_process};

use super::standby_rig::{PROGRAMS, Rig, exit_code, wait_for};
use super::supervision::{check_in_parallel, command, pid, start, state, value};

const RELOADS: [(Signal, &str); 5] = [
    (Signal::HUP, "HUP"),
    (Signal::USR1, "USR1"),
    (Signal::USR2, "USR2"),
    (Signal::ALARM, "ALRM"),
    (Signal::WINCH, "WINCH"),
];

/// Records its signals in the file `heard`. Any signal but SIGINT, SIGQUIT and SIGWINCH would kill its worker.
const SERVICE: &str = r#"
    for name in HUP USR1 USR2 ALRM WINCH QUIT; do trap "echo $name >>heard" $name; done
    trap 'echo TERM >>heard; exit 0' TERM
    sleep 100 &
    echo worker $!
    echo supervisor $PPID
    while kill -0 $!; do wait; done
"#;

fn heard(rig: &Rig) -> Vec<String> {
    let text = std::fs::read_to_string(rig.folder.file("heard")).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

#[track_caller]
fn wait_until_heard(rig: &Rig, name: &str) {
    wait_until(&format!("the service gets SIG{name}"), || heard(rig).iter().any(|line| line == name));
}

#[test]
fn signals_for_the_service_reach_it_once_and_spare_its_workers() {
    check_in_parallel(["claim --standby", "claim --foreground", "lock name", "attach"], |rig, tool| {
        let mut holder = start(rig, tool, SERVICE);
        let worker = pid(&holder, "worker");
        for (signal, name) in RELOADS.into_iter().chain([(Signal::QUIT, "QUIT")]) {
            // As killall(1) does.
            kill_process(pid(&holder, "supervisor"), signal).unwrap();
            holder.signal(signal);
            wait_until_heard(rig, name);
        }
        assert!(state(worker).is_some(), "{holder}");
        holder.signal(Signal::TERM);
        assert_eq!(exit_code(&mut holder), Some(0), "{holder}");
        assert_eq!(heard(rig), ["HUP", "USR1", "USR2", "ALRM", "WINCH", "QUIT", "TERM"]);
    });
}

#[test]
fn command_that_dies_of_a_signal_gives_up_the_lun() {
    let rig = Rig::new();
    let mut owner = start(&rig, "claim", "echo ready; exec sleep 100");
    value(&owner, "ready");
    owner.signal(Signal::HUP);
    assert_eq!(exit_code(&mut owner), Some(129), "{owner}");
    assert_eq!(rig.status()["state"], "parked");
}

#[test]
fn reload_neither_ends_a_standby_nor_reaches_its_later_command() {
    check_in_parallel(["claim --standby", "claim --wait", "lock name"], |rig, tool| {
        let owner = start(rig, tool, "echo ready; exec sleep 100");
        value(&owner, "ready");
        let mut standby = Daemon::start(&mut command(rig, &rig.target.url(0), "next", tool, "sleep 1"));
        wait_until_listening(&standby);
        for (signal, _) in RELOADS {
            standby.signal(signal);
            standby.wait_for_log(&format!("signal {} is ignored", signal.as_raw()));
        }
        owner.signal(Signal::TERM);
        assert_eq!(exit_code(&mut standby), Some(0), "{standby}");
    });
}

/// Waits until the process has a handler for SIGTERM, which is the last that it installs.
pub(super) fn wait_until_listening(process: &Daemon) {
    wait_until("SIGTERM is caught", || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", process.id())).unwrap();
        let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap();
        u64::from_str_radix(caught.trim(), 16).unwrap() & (1 << (Signal::TERM.as_raw() - 1)) != 0
    });
}

#[test]
fn signal_that_was_ignored_at_the_start_is_not_passed_on() {
    let rig = Rig::new();
    // A shell cannot trap a signal that it has inherited as ignored.
    let script = "exec env --default-signal=HUP sh service";
    rig.folder.write("service", SERVICE);
    let claim = command(&rig, &rig.target.url(0), "first", "claim", script);
    let mut nohup = Command::new("nohup");
    nohup.arg(claim.get_program()).args(claim.get_args()).current_dir(rig.folder.path());
    let owner = Daemon::start(&mut nohup);
    pid(&owner, "worker");
    owner.signal(Signal::HUP);
    owner.signal(Signal::USR1);
    wait_until_heard(&rig, "USR1");
    assert_eq!(heard(&rig), ["USR1"]);
}

/// A pseudo-terminal, which closes when `script` is killed.
struct Terminal {
    script: Daemon,
    keys: ChildStdin,
    claim: Pid,
}

impl Terminal {
    /// Runs the shell script `session`, in which `sh claim` starts `claim` with `flags` and [`SERVICE`].
    fn open(rig: &Rig, flags: &str, session: &str) -> Self {
        let claim = format!("'{}' claim {} {flags} --state first", PROGRAMS.initiator, rig.target.url(0));
        rig.folder.write("claim", format!("echo claim $$; exec {claim} -- sh service"));
        rig.folder.write("service", SERVICE);
        let mut script = Command::new("script");
        script.args(["-qec", session, "/dev/null"]).env("SHELL", "/bin/sh").current_dir(rig.folder.path());
        let (script, keys) = Daemon::with_input(&mut script);
        let claim = pid(&script, "claim");
        Self { script, keys, claim }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        if state(self.claim).is_some() {
            let _ = kill_process(self.claim, Signal::KILL);
        }
    }
}

#[test]
fn quit_key_reaches_the_command_once() {
    if !foreign::available(&["script"]) {
        return;
    }
    check_in_parallel(["--allow-overlap", "--allow-overlap --foreground"], |rig, flags| {
        let mut terminal = Terminal::open(rig, flags, "trap : QUIT; sh claim; exit");
        pid(&terminal.script, "supervisor");
        // Hold `claim` back, because two signals that arrive together would merge.
        send_signal(terminal.claim.as_raw_pid().unsigned_abs(), Signal::STOP).unwrap();
        terminal.keys.write_all(b"\x1c").unwrap();
        if flags.ends_with("--foreground") {
            wait_until_heard(rig, "QUIT");
        }
        kill_process(terminal.claim, Signal::CONT).unwrap();
        wait_until_heard(rig, "QUIT");
        // A copy of SIGQUIT would be passed on before this signal.
        kill_process(terminal.claim, Signal::ALARM).unwrap();
        wait_until_heard(rig, "ALRM");
        assert_eq!(heard(rig), ["QUIT", "ALRM"], "{flags}");
    });
}

#[test]
fn resized_window_does_not_signal_a_service() {
    if !foreign::available(&["script"]) {
        return;
    }
    let rig = Rig::new();
    let session = "exec 3<&0; sh claim & read -r _; stty cols 77 <&3; echo resized; wait";
    let mut terminal = Terminal::open(&rig, "", session);
    pid(&terminal.script, "supervisor");
    terminal.keys.write_all(b"\n").unwrap();
    value(&terminal.script, "resized");
    for (signal, name) in [(Signal::USR1, "USR1"), (Signal::USR2, "USR2")] {
        kill_process(terminal.claim, signal).unwrap();
        wait_until_heard(&rig, name);
    }
    assert_eq!(heard(&rig), ["USR1", "USR2"]);
}

/// Sessions in which SIGHUP comes from the kernel, and from the shell.
const SESSIONS: [&str; 2] = ["exec sh claim", "trap 'kill -s HUP $!' HUP; sh claim & wait; wait"];

#[test]
fn closed_terminal_stops_the_command_and_parks_the_lun() {
    if !foreign::available(&["script"]) {
        return;
    }
    check_in_parallel(SESSIONS, |rig, session| {
        let mut terminal = Terminal::open(rig, "", session);
        pid(&terminal.script, "supervisor");
        terminal.script.kill();
        wait_for_end_of(terminal.claim.as_raw_pid());
        assert_eq!(heard(rig), ["TERM"], "{session}");
        assert_eq!(rig.status()["state"], "parked", "{session}");
    });
}

#[test]
fn closed_terminal_ends_a_standby() {
    if !foreign::available(&["script"]) {
        return;
    }
    check_in_parallel(SESSIONS, |rig, session| {
        let owner = rig.start(1, &["--standby"]);
        wait_for(&owner, "claimed");
        let mut terminal = Terminal::open(rig, "--standby", session);
        value(&terminal.script, "standing by");
        terminal.script.kill();
        wait_for_end_of(terminal.claim.as_raw_pid());
    });
}

#[test]
fn job_that_has_outlived_its_terminal_can_be_reloaded() {
    if !foreign::available(&["script"]) {
        return;
    }
    let rig = Rig::new();
    let mut terminal = Terminal::open(&rig, "", "trap : HUP; sh claim & wait; wait");
    pid(&terminal.script, "supervisor");
    terminal.script.kill();
    // For a few seconds, a SIGHUP is taken for the terminal's.
    std::thread::sleep(Duration::from_secs(6));
    kill_process(terminal.claim, Signal::HUP).unwrap();
    wait_until_heard(&rig, "HUP");
}
