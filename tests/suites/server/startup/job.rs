//! `serve -- COMMAND`, `serve --background` and `ctl stop`.

use std::fs::{self, File};
use std::io::Write as _;
use std::net::TcpListener;
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::{Duration, SystemTime};

use lunkeep_tests::foreign;
use lunkeep_tests::http::Door;
use lunkeep_tests::process::{self, Daemon, Outcome, TIMEOUT, wait_until};
use lunkeep_tests::target::{Folder, Target};
use rustix::fs::{Mode, OFlags, open};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;

use super::PROGRAMS;

const SERVE: &str = "lunkeep-target serve --disk a.raw,size=1M";

/// A directory in which scripts find both programs. It stops the background server that a test leaves.
struct Place(Folder);

impl Place {
    fn new() -> Self {
        let folder = Folder::new();
        symlink(PROGRAMS.target, folder.file("lunkeep-target")).unwrap();
        symlink(PROGRAMS.initiator, folder.file("lunkeep-initiator")).unwrap();
        Self(folder)
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        let path = format!("{}:{}", self.0.path().display(), std::env::var("PATH").unwrap());
        command.current_dir(self.0.path()).env("PATH", path).env("LUNKEEP_RUNTIME_DIR", self.0.file("run"));
        command.env("LUNKEEP_INITIATOR_STATE", self.0.file("initiator"));
        command.env_remove("LUNKEEP_LOG").env_remove("LUNKEEP_CONTROL");
        command
    }

    fn run(&self, script: &str) -> Outcome {
        process::run(self.command("bash").args(["-ec", script]), TIMEOUT)
    }

    /// Starts a job in its own process group. `script` must print `running`.
    fn start(&self, script: &str) -> Daemon {
        self.0.write("job", script);
        let mut command = self.command("sh");
        let job = Daemon::start(command.args(["-c", &format!("exec {SERVE} -- sh job")]).process_group(0));
        wait_for(&job, "running");
        job
    }

    fn socket(&self) -> String {
        self.0.name("a.raw.lunkeep/control.sock")
    }

    fn server(&self) -> u32 {
        let status = Door::Socket(&self.socket()).ask("GET", "/v1/status", None).json();
        status["pid"].as_u64().unwrap().try_into().unwrap()
    }

    /// Whether the server has stopped cleanly and released its image.
    fn is_released(&self) -> bool {
        !fs::exists(self.socket()).unwrap() && self.run(&format!("{SERVE} -- true")).success()
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.run("lunkeep-target ctl stop");
    }
}

fn wait_for(job: &Daemon, text: &str) {
    job.wait_for_output(|lines| lines.iter().any(|line| line.contains(text)).then_some(()));
}

fn exit_code(job: &mut Daemon) -> Option<i32> {
    job.wait(TIMEOUT).and_then(|status| status.code())
}

/// A command that uses its target after a signal.
const CLEANS_UP: &str = r#"trap 'lunkeep-initiator info $LUNKEEP_URL && exit 42' INT TERM HUP
echo running
for second in $(seq 600); do sleep 0.1; done
"#;

#[test]
fn command_gets_its_target_and_the_standard_streams() {
    let place = Place::new();
    place.0.write(
        "job",
        r#"echo "$LUNKEEP_URL|$LUNKEEP_URLS|$LUNKEEP_PORTAL|$LUNKEEP_TARGET|$LUNKEEP_CONTROL"
        dd bs=512 conv=sync status=none | lunkeep-initiator write $LUNKEEP_URL -i - >&2
        LUNKEEP_RUNTIME_DIR= lunkeep-target ctl status >&2"#,
    );
    let name = "iqn.2026-11.org.example:job";
    let outcome = place.run(&format!("echo input | {SERVE} --disk b.raw,size=1M --iqn {name} -- sh -e job"));
    assert!(!outcome.stderr.contains("INFO") && !outcome.stderr.contains("note:"), "{outcome}");
    let output = outcome.expect_success();
    let portal = output.split('|').nth(2).unwrap();
    assert!(portal.starts_with("127.0.0.1:") && !portal.ends_with(":3260"), "{output}");
    let url = |lun| format!("iscsi://{portal}/{name}/{lun}");
    assert_eq!(output, format!("{0}|{0} {1}|{portal}|{name}|{2}\n", url(0), url(1), place.socket()));
    assert!(fs::read(place.0.file("a.raw")).unwrap().starts_with(b"input\n"));
    assert!(place.is_released());
}

#[test]
fn job_has_the_exit_code_of_the_command_or_of_a_failed_server() {
    let place = Place::new();
    for (rest, code, error) in [
        ("-- sh -c 'exit 7'", 7, ""),
        ("-- sh -c 'kill -9 $$'", 137, ""),
        ("--", 2, "no command"),
        ("-- ./missing", 127, "cannot run ./missing"),
        ("-- ./a.raw", 126, "Permission denied"),
        ("-- sh -c 'lunkeep-target ctl stop >&2 && exit 9'", 9, "the server has stopped"),
        ("--disk missing.raw -- echo ran", 1, "missing.raw"),
        ("--log lunkeep_target=loud -- echo ran", 2, "loud"),
        ("--disk gone.raw,size=1M -- rm gone.raw", 1, "gone.raw"),
    ] {
        let outcome = place.run(&format!("{SERVE} {rest}"));
        assert_eq!((outcome.code(), outcome.stdout.as_str()), (Some(code), ""), "{outcome}");
        assert!(outcome.stderr.contains(error) && place.is_released(), "{outcome}");
    }
}

#[test]
fn command_inherits_from_the_caller_and_not_from_the_server() {
    let place = Place::new();
    let shown = |prefix: &str| {
        let script = format!(
            "ulimit -Sn 512; trap '' HUP; exec 7< /dev/null
            {prefix} grep -E 'SigBlk|SigIgn|open files' /proc/self/status /proc/self/limits
            {prefix} ls /proc/self/fd"
        );
        place.run(&script).expect_success()
    };
    assert_eq!(shown(&format!("{SERVE} --")), shown("env"));
}

#[test]
fn command_keeps_its_target_while_it_cleans_up() {
    let place = Place::new();
    for (signal, is_for_group) in [(Signal::TERM, false), (Signal::HUP, false), (Signal::TERM, true)] {
        // The group's signal arrives twice: directly, and passed on.
        let mut job = place.start(&CLEANS_UP.replace("trap '", "trap 'trap \"\" TERM; "));
        if is_for_group {
            kill_process_group(Pid::from_raw(job.id().cast_signed()).unwrap(), signal).unwrap();
        } else {
            job.signal(signal);
        }
        assert_eq!(exit_code(&mut job), Some(42), "{job}");
        assert!(place.is_released());
    }
}

#[test]
#[ignore = "system tier"]
fn command_reads_the_terminal_and_gets_ctrl_c_once() {
    if !foreign::available(&["script", "strace"]) {
        return;
    }
    let place = Place::new();
    place.0.write("job", format!("read -r line; echo \"got $line\"\n{CLEANS_UP}"));
    // Two signals in quick succession may merge, so look at what is sent.
    let line = format!("exec strace -o sent -I never -e trace=kill {SERVE} -- sh job");
    let mut script = place.command("script");
    let (mut terminal, mut keys) =
        Daemon::with_input(script.args(["-qec", &line, "/dev/null"]).env("SHELL", "/bin/sh"));
    keys.write_all(b"hello\n").unwrap();
    wait_for(&terminal, "got hello");
    wait_for(&terminal, "running");
    keys.write_all(b"\x03").unwrap();
    assert_eq!(exit_code(&mut terminal), Some(42), "{terminal}");
    let sent = fs::read_to_string(place.0.file("sent")).unwrap();
    assert!(sent.contains("exited with 42") && !sent.contains("kill("), "{sent}");
}

#[test]
fn signal_cancels_the_start() {
    let place = Place::new();
    for rest in ["--background", "-- echo ran"] {
        // The server waits for its configuration.
        let line = format!("exec lunkeep-target serve lab.toml {rest}");
        place.0.shell("rm -f lab.toml; mkfifo lab.toml");
        let mut job = Daemon::start(place.command("sh").args(["-c", &line]));
        let mut writer = None;
        wait_until("the server reads", || {
            writer = open(place.0.file("lab.toml"), OFlags::WRONLY | OFlags::NONBLOCK, Mode::empty()).ok();
            writer.is_some()
        });
        job.signal(Signal::TERM);
        assert_eq!(exit_code(&mut job), Some(143), "{job}");
        assert_eq!((job.output(), job.log()), Default::default());
    }
}

#[test]
fn killed_server_ends_the_job() {
    let place = Place::new();
    let mut job = place.start("echo running; exec sleep 600");
    process::send_signal(place.server(), Signal::KILL).unwrap();
    assert_eq!(exit_code(&mut job), Some(1), "{job}");
    assert!(job.log().contains("the server was killed by signal 9"), "{job}");
}

#[test]
fn killed_job_leaves_neither_server_nor_command() {
    let place = Place::new();
    let mut job =
        place.start("trap 'echo ended; exit' TERM; echo running; for i in $(seq 600); do sleep 0.1; done");
    job.kill();
    wait_for(&job, "ended");
    wait_until("the server has stopped", || place.is_released());
}

#[test]
fn job_reloads_its_configuration_and_exports_no_secret() {
    let place = Place::new();
    place.0.write_cluster_secret();
    place.0.write(
        "lab.toml",
        r#"state = "state"
        [[target]]
        name = "iqn.2026-11.org.example:empty"
        [[target]]
        name = "iqn.2026-11.org.example:lab"
        lun = [{ path = "a.raw", size = "1M", number = 3 }]"#,
    );
    let job = "lunkeep-target ctl lun add b.raw,size=1M --target lab && lunkeep-target ctl reload && echo $LUNKEEP_TARGET";
    let output = place.run(&format!("lunkeep-target serve lab.toml -- sh -c '{job}'")).expect_success();
    assert!(output.ends_with("example:lab\n") && !output.contains("restart"), "{output}");
    assert!(!fs::read_to_string(place.0.file("lab.toml")).unwrap().contains("portal"));

    let chap = "--listen 127.0.0.1:0 --chap-user alice --chap-secret-file cluster.secret";
    let output =
        place.run(&format!("lunkeep-target serve --disk c.raw,size=1M {chap} -- env")).expect_success();
    assert!(output.contains("LUNKEEP_URL=iscsi://127") && !output.contains("of a test cluster"), "{output}");
}

#[test]
fn inner_job_hides_the_variables_of_the_outer_one() {
    let place = Place::new();
    let inner = "lunkeep-target serve --state inner --listen 127.0.0.1:0 --no-control";
    let job = r#"echo "$LUNKEEP_URL$LUNKEEP_URLS$LUNKEEP_TARGET$LUNKEEP_PORTAL"; lunkeep-target ctl stop"#;
    let outcome = place.run(&format!("{SERVE} -- {inner} -- sh -c '{job}'"));
    assert!(outcome.stdout.starts_with("127.0.0.1:") && outcome.code() == Some(2), "{outcome}");
}

#[test]
fn background_server_keeps_nothing_of_its_caller() {
    let place = Place::new();
    let chap = "--listen 127.0.0.1:0 --chap-user alice --chap-secret-file <(echo a-long-secret)";
    // `run` returns only when nothing holds its pipes.
    let outcome = place.run(&format!("exec 8>&1 9> lock; flock 9; yes | {SERVE} {chap} --background"));
    assert!(outcome.success() && !outcome.stderr.contains("INFO"), "{outcome}");
    File::open(place.0.file("lock")).unwrap().try_lock().unwrap();
    let url = outcome.stdout.strip_suffix('\n').unwrap();
    PROGRAMS.info(&place.0, &url.replace("//", "//alice%a-long-secret@"), &[]);

    let server = place.server();
    place.run("lunkeep-target ctl stop").expect_success();
    let state = fs::read_to_string(format!("/proc/{server}/status")).unwrap_or_default();
    assert!(state.is_empty() || state.contains("State:\tZ") || state.contains("State:\tX"), "{state}");
    TcpListener::bind(url.split('/').nth(2).unwrap()).unwrap();
    assert!(place.is_released());
    let log = outcome.stderr.lines().find_map(|line| line.strip_prefix("note: the server logs to "));
    assert!(fs::read_to_string(log.unwrap()).unwrap().contains("stopping"), "{outcome}");
}

#[test]
fn background_start_reports_errors_and_leaves_no_server() {
    let place = Place::new();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let listen = format!("--listen {}", taken.local_addr().unwrap());
    for (rest, code, error) in [
        (listen.as_str(), 1, "error: cannot listen on"),
        ("--log lunkeep_target=loud", 2, "error: --log"),
        ("> /dev/full", 1, "error: standard output"),
    ] {
        let outcome = place.run(&format!("{SERVE} --background {rest}"));
        assert_eq!((outcome.code(), outcome.stdout.as_str()), (Some(code), ""), "{outcome}");
        assert!(outcome.stderr.contains(error) && place.is_released(), "{outcome}");
    }
}

#[test]
fn background_log_is_a_redirected_file_or_expires() {
    let place = Place::new();
    let start = |rest: &str| {
        let output = place.run(&format!("lunkeep-target serve --json --background {rest}")).expect_success();
        serde_json::from_str::<Value>(&output).unwrap()
    };
    assert_eq!(start("--disk a.raw,size=1M 2> own.log").get("log"), None);
    place.run("lunkeep-target ctl stop && grep stopping own.log").expect_success();

    let ended = start("--disk a.raw")["log"].as_str().unwrap().to_owned();
    place.run("lunkeep-target ctl stop").expect_success();
    let running = start("--disk a.raw --log error")["log"].as_str().unwrap().to_owned();
    for log in [&ended, &running] {
        File::open(log).unwrap().set_modified(SystemTime::now() - Duration::from_secs(48 * 3600)).unwrap();
    }
    start("--disk b.raw,size=1M");
    place.run("lunkeep-target ctl --image b.raw stop").expect_success();
    assert_eq!([ended, running].map(|log| fs::exists(log).unwrap()), [false, true]);
}

#[test]
fn stop_fails_if_an_image_is_not_closed_cleanly() {
    let place = Place::new();
    let outcome = place.run(&format!("{SERVE} --background; rm a.raw; lunkeep-target ctl stop --force"));
    assert!(outcome.code() == Some(1) && outcome.stderr.contains("not closed cleanly"), "{outcome}");
}

#[test]
fn one_signal_does_not_abandon_a_requested_stop() {
    let folder = Folder::new();
    let mut target = Target::serve(PROGRAMS, ["--disk", &format!("{},size=1M", folder.name("a.raw"))]);
    // It delays the stop, because it does not log out.
    let _session = target.login(1);
    let mut stop =
        Daemon::start(Command::new(PROGRAMS.target).args(["ctl", "stop", "--socket", target.socket()]));
    target.wait_for_log("stopping");
    target.daemon().signal(Signal::TERM);
    assert_eq!(exit_code(&mut stop), Some(0), "{stop}");
    assert_eq!(exit_code(target.daemon()), Some(0));
    target.kill();
}

#[test]
fn stop_is_refused_over_the_network_and_by_tgtd() {
    let place = Place::new();
    let token = "a-token-for-tests-only";
    place.0.write("token", token);
    let disk = format!("{},size=1M", place.0.name("a.raw"));
    let web = ["--web", "127.0.0.1:0", "--web-token-file", &place.0.name("token")];
    let target = Target::serve(PROGRAMS, [&["--disk", &disk][..], &web].concat());
    for (token, status) in [(None, 401), (Some(token), 403)] {
        assert_eq!(Door::Web(target.web(), token).ask("POST", "/v1/stop", Some("{}")).status, status);
    }
    PROGRAMS.info(&place.0, &target.url(0), &[]);
    target.stop();

    let script = "lunkeep-target tgtd --iscsi portal=127.0.0.1:0
        lunkeep-target ctl stop || echo refused
        lunkeep-target tgtadm --mode system --op delete";
    let outcome = place.run(script);
    assert!(
        outcome.success() && outcome.stdout == "refused\n" && outcome.stderr.contains("--op delete"),
        "{outcome}"
    );
}
