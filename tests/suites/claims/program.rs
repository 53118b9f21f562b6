//! The `lunkeep-initiator claim` and `demo` commands.

use std::process::Command;
use std::time::Duration;

use lunkeep_tests::process::{Daemon, Outcome, TIMEOUT, wait_for_end_of};
use lunkeep_tests::target::{Folder, Programs, Target};
use lunkeep_tests::tgt::Tgt;
use lunkeep_tests::{foreign, programs};
use rustix::process::Signal;
use serde_json::Value;

const PROGRAMS: Programs = programs!();

struct Bench {
    folder: Folder,
    target: Target,
}

impl Bench {
    fn new() -> Self {
        Self::serve(Folder::new())
    }

    fn serve(folder: Folder) -> Self {
        let disk = format!("{},size=16M", folder.name("disk.raw"));
        let target = Target::serve(PROGRAMS, ["--disk", &disk]);
        Self { folder, target }
    }

    /// Corrupts the target's reservation state and restarts it.
    fn lose_reservations(self) -> Self {
        self.target.stop();
        let record = self.folder.file("disk.raw.lunkeep/reservations.json");
        let mut bytes = std::fs::read(&record).unwrap();
        let last = bytes.len() - 8;
        bytes[last] ^= 1;
        std::fs::write(&record, bytes).unwrap();
        Self::serve(self.folder)
    }

    /// The arguments for running `claim` as node `number`.
    fn words(&self, number: u16, more: &[&str]) -> Vec<String> {
        let state = self.folder.name(&format!("node{number}"));
        let (url, number) = (self.target.url(0), number.to_string());
        let words = ["claim", &url, "--state", &state, "--node", &number];
        words.into_iter().chain(more.iter().copied()).map(str::to_owned).collect()
    }

    fn run(&self, number: u16, more: &[&str]) -> Outcome {
        PROGRAMS.initiator(self.words(number, more))
    }

    /// Starts `claim`, and waits until its command prints `ready`.
    fn start(&self, number: u16, more: &[&str]) -> Daemon {
        let daemon = Daemon::start(Command::new(PROGRAMS.initiator).args(self.words(number, more)));
        daemon.wait_for_output(|lines| lines.iter().any(|line| line == "ready").then_some(()));
        daemon
    }

    /// Runs `pr` to imitate other software that uses reservations.
    fn reservations(&self, action: &str, more: &[&str]) {
        let (url, state) = (self.target.url(0), self.folder.name("software"));
        let words = [&["pr", action, &url, "--state", &state], more].concat();
        PROGRAMS.initiator(words).expect_success();
    }

    fn state(&self) -> Value {
        serde_json::from_str(&self.run(9, &["--status", "--json"]).expect_success()).unwrap()
    }
}

#[test]
fn claim_parks_lun_after_child_process_exits() {
    let bench = Bench::new();
    assert_eq!(bench.state()["state"], "free");
    let script = "test -S \"$NBD_SOCKET\" && echo \"$NBD_URI $LUNKEEP_EPOCH $LUNKEEP_KEY\"; exit 7";
    let first = bench.run(1, &["--", "sh", "-c", script]);
    assert_eq!(first.code(), Some(7), "{first}");
    let said: Vec<&str> = first.stdout.split_whitespace().collect();
    assert!(said[0].starts_with("nbd+unix:///?socket=/") && said[1] == "1", "{first}");
    assert_eq!(bench.state()["state"], "parked");

    if foreign::available(&["qemu-io"]) {
        let qemu_io = foreign::find("qemu-io").unwrap();
        let write = format!("{} -f raw -c 'write -P 0x5a 1M 1M' \"$NBD_URI\"", qemu_io.display());
        let second = bench.run(2, &["--json", "--", "sh", "-c", &write]);
        assert!(second.success() && second.stdout.contains("wrote 1048576"), "{second}");
        let events: Vec<Value> =
            second.stdout.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
        let names: Vec<&str> = events.iter().filter_map(|event| event["event"].as_str()).collect();
        assert_eq!(names, ["claimed", "command_ended", "left"], "{second}");
        assert_eq!(events[0]["epoch"], 2);
        let disk = std::fs::read(bench.folder.file("disk.raw")).unwrap();
        assert!(disk[1 << 20..2 << 20].iter().all(|byte| *byte == 0x5a), "flushed at the end");
    }
    bench.target.stop();
}

#[test]
fn claiming_a_busy_lun_fails_without_wait_flag() {
    let bench = Bench::new();
    let mut first = bench.start(1, &["--", "sh", "-c", "echo ready; exec sleep 60"]);
    let refused = bench.run(2, &["--", "echo", "never"]);
    assert_eq!((refused.code(), refused.stdout.as_str()), (Some(7), ""), "{refused}");
    for word in ["held by node 1, epoch 1", "key 0x", "--wait", "--force"] {
        assert!(refused.stderr.contains(word), "{word}: {refused}");
    }
    let state = bench.state();
    assert_eq!((&state["state"], &state["holder"]["node"]), (&"held".into(), &1.into()), "{state:#}");
    let shared = bench.run(2, &["--mode", "shared", "--wait=1", "--", "true"]);
    assert_eq!(shared.code(), Some(7), "{shared}");

    let words = bench.words(3, &["--wait", "--", "sh", "-c", "echo \"$LUNKEEP_EPOCH\""]);
    let mut third = Daemon::start(Command::new(PROGRAMS.initiator).args(words));
    third.wait_for_log("waiting for node 1, epoch 1");
    first.signal(Signal::TERM);
    assert_eq!(first.wait(TIMEOUT).and_then(|status| status.code()), Some(143), "{first}");
    assert_eq!(third.wait(TIMEOUT).and_then(|status| status.code()), Some(0), "{third}");
    assert_eq!(third.output(), "2");
    bench.target.stop();
}

#[test]
fn lost_claim_kills_process_tree() {
    let bench = Bench::new();
    // The command and its child both ignore SIGTERM.
    let stubborn = "trap '' TERM; sleep 600 & echo $! >\"$0\"; echo ready; wait; wait";
    let child = bench.folder.name("child");
    let mut first = bench.start(1, &["--grace", "1", "--", "sh", "-c", stubborn, &child]);
    let child = std::fs::read_to_string(child).unwrap().trim().to_owned();
    // Count a zombie child as dead.
    let runs = || {
        let stat = std::fs::read_to_string(format!("/proc/{child}/stat"));
        stat.is_ok_and(|stat| !stat.contains(") Z "))
    };
    assert!(runs());

    let second = bench.run(2, &["--force", "--", "true"]);
    assert!(second.success(), "{second}");
    assert_eq!(first.wait(TIMEOUT).and_then(|status| status.code()), Some(10), "{first}");
    assert!(first.log().contains("the claim was lost, and the command was stopped"), "{first}");
    assert!(!runs(), "the command's child is still running");
    bench.target.stop();
}

#[test]
fn repeated_sigint_terminates_initiator_while_target_hangs() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let mut bench = Bench::new();
    let writes = "echo ready; yes 'write 0 512' | qemu-io -f raw \"$NBD_URI\"";
    let mut claim = bench.start(1, &["--patience", "600", "--", "sh", "-c", writes]);
    claim.wait_for_output(|lines| lines.iter().any(|line| line.contains("wrote 512")).then_some(()));
    bench.target.daemon().signal(Signal::STOP);
    let ended = claim.interrupt(TIMEOUT);
    bench.target.daemon().signal(Signal::CONT);
    assert_eq!(ended.and_then(|status| status.code()), Some(6), "{claim}");
    assert!(claim.log().contains("the LUN stays reserved for this node"), "{claim}");
    bench.run(1, &["--", "true"]).expect_success();
    bench.target.stop();
}

#[test]
fn single_sigterm_does_not_interrupt_parking_of_lun() {
    let mut bench = Bench::new();
    let go = bench.folder.file("go");
    let script = format!("echo $$; echo ready; until [ -e {} ]; do sleep 0.01; done; exit 3", go.display());
    let mut claim = bench.start(1, &["--", "sh", "-c", &script]);
    let command = claim.wait_for_output(|lines| lines.first().and_then(|line| line.parse().ok()));
    bench.target.daemon().signal(Signal::STOP);
    std::fs::write(&go, "").unwrap();
    wait_for_end_of(command);
    claim.signal(Signal::TERM);
    // Wait long enough that the process would have exited if it did not wait for the target.
    assert_eq!(claim.wait(Duration::from_millis(500)), None, "{claim}");
    bench.target.daemon().signal(Signal::CONT);
    assert_eq!(claim.wait(TIMEOUT).and_then(|status| status.code()), Some(3), "{claim}");
    assert_eq!(bench.state()["state"], "parked");
    bench.target.stop();
}

#[test]
fn lost_claim_is_an_error_even_if_command_succeeded() {
    let bench = Bench::new();
    let go = bench.folder.file("go");
    let script = format!("echo ready; until [ -e {} ]; do sleep 0.01; done", go.display());
    let mut claim = bench.start(1, &["--", "sh", "-c", &script]);
    claim.signal(Signal::STOP);
    std::fs::write(&go, "").unwrap();
    bench.run(2, &["--force", "--", "true"]).expect_success();
    claim.signal(Signal::CONT);
    assert_eq!(claim.wait(TIMEOUT).and_then(|status| status.code()), Some(10), "{claim}");
    assert!(claim.log().contains("the claim was lost"), "{claim}");
    bench.target.stop();
}

#[test]
fn claim_needs_force_if_other_software_holds_reservation() {
    let bench = Bench::new();
    // A Windows reservation key that happens to look like Lunkeep's key for a parked claim.
    let key = "9a2b7f324d534654";
    bench.reservations("register", &["--key", key]);
    bench.reservations("reserve", &["--key", key, "--type", "5"]);
    for cluster in ["1ee7", "9a2b"] {
        let refused = bench.run(1, &["--cluster", cluster, "--", "true"]);
        assert!(
            refused.code() == Some(7) && refused.stderr.contains("held by an unknown initiator with key"),
            "{refused}"
        );
    }
    let state = bench.state();
    assert_eq!((&state["state"], &state["holder"]["node"]), (&"held".into(), &Value::Null), "{state:#}");
    bench.run(1, &["--force", "--", "true"]).expect_success();
    bench.target.stop();
}

#[test]
fn claim_needs_force_if_other_software_is_registered() {
    let bench = Bench::new();
    // The second key must also be treated as foreign, although its bits decode as a parked claim.
    for key in ["a1", "9a2b7f324d534654"] {
        bench.reservations("register", &["--key", key, "--ignore"]);
        let refused = bench.run(1, &["--", "true"]);
        assert!(refused.code() == Some(7) && refused.stderr.contains("others are registered"), "{refused}");
        assert_eq!(bench.state()["state"], "registered");
    }
    bench.run(1, &["--force", "--", "true"]).expect_success();
    let state = bench.state();
    assert_eq!((&state["state"], state["registrations"].as_array().unwrap().len()), (&"parked".into(), 1));
    bench.target.stop();
}

#[test]
fn lost_reservation_state_is_recoverable() {
    let mut bench = Bench::new();
    bench.run(1, &["--", "true"]).expect_success();
    for mode in ["exclusive", "shared"] {
        bench = bench.lose_reservations();
        let refused = bench.run(2, &["--mode", mode, "--", "true"]);
        assert!(refused.code() == Some(5) && refused.stderr.contains("`claim --force`"), "{refused}");
        let epoch = ["--mode", mode, "--force", "--", "sh", "-c", "echo $LUNKEEP_EPOCH"];
        let said = bench.run(2, &epoch).expect_success();
        assert!(mode == "shared" || said.trim() == "2", "the epoch did not advance to 2: {said}");
        assert_eq!(bench.state()["registrations"].as_array().unwrap().len(), 1);
    }
    bench = bench.lose_reservations();
    bench.reservations("replace-lost", &["--key", "a1", "--type", "3"]);
    let state = bench.state();
    let holder = &state["holder"]["key"];
    assert_eq!((&state["state"], holder), (&"held".into(), &"0x00000000000000a1".into()), "{state:#}");
    bench.target.stop();
}

#[test]
fn exclusive_claim_succeeds_only_after_shared_holders_exit() {
    let bench = Bench::new();
    let hold = ["--mode", "shared", "--", "sh", "-c", "echo ready; exec sleep 60"];
    let mut nodes = [1, 2].map(|node| bench.start(node, &hold));
    assert_eq!(bench.state()["state"], "shared");
    let refused = bench.run(3, &["--", "true"]);
    assert!(refused.code() == Some(7) && refused.stderr.contains("shared by node 1"), "{refused}");
    for node in &mut nodes {
        node.signal(Signal::TERM);
        assert_eq!(node.wait(TIMEOUT).and_then(|status| status.code()), Some(143), "{node}");
    }
    assert_eq!(bench.state()["state"], "parked");
    assert!(bench.run(3, &["--", "true"]).success());
    bench.target.stop();
}

#[test]
fn claims_handle_800_registrations() {
    if !lunkeep_tests::report::full_only() {
        return;
    }
    let bench = Bench::new();
    let url = bench.target.url(0);
    // Create 800 stale registrations, as killed holders of a shared claim would leave behind. Use several
    // commands, because each can register only a limited number of initiator ports.
    let key = "1ee7001300000001";
    for part in 0..8 {
        let state = bench.folder.name(&format!("killed{part}"));
        let register =
            ["pr", "register", &url, "--state", &state, "--aptpl", "--key", key].map(str::to_owned);
        let others = (1..100).map(|n| {
            format!("--also=iqn.2026-11.org.example:killed-while-it-shared-{part}{n:02},i,0x800000000001")
        });
        PROGRAMS.initiator(register.into_iter().chain(others)).expect_success();
    }
    let refused = bench.run(1, &["--", "true"]);
    assert!(refused.code() == Some(5) && refused.stderr.contains("`pr clear"), "{refused}");
    let state = bench.folder.name("killed0");
    PROGRAMS
        .initiator(["pr", "reserve", &url, "--state", &state, "--key", key, "--type", "7"])
        .expect_success();

    let registrations = || bench.state()["registrations"].as_array().unwrap().len();
    assert_eq!((registrations(), &bench.state()["state"]), (800, &"shared".into()));
    for node in [1, 2, 3] {
        bench.run(node, &["--mode", "shared", "--", "true"]).expect_success();
        assert_eq!(registrations(), 801, "the next claim removes the departed node's key");
    }
    let lock = ["lock", &url, "name", "--state", &bench.folder.name("node4"), "--", "true"];
    PROGRAMS.initiator(lock).expect_success();
    PROGRAMS.initiator(["pr", "status", &url, "--state", &state]).expect_success();
    let refused = bench.run(1, &["--", "true"]);
    assert!(refused.code() == Some(7) && refused.stderr.contains("--force"), "{refused}");
    bench.run(1, &["--force", "--", "true"]).expect_success();
    assert_eq!((registrations(), &bench.state()["state"]), (1, &"parked".into()));
    bench.target.stop();
}

#[test]
fn force_flag_evicts_dead_holders_of_shared_claim() {
    let bench = Bench::new();
    let hold = ["--mode", "shared", "--", "sh", "-c", "echo ready; exec sleep 5"];
    [1, 2].map(|node| bench.start(node, &hold)).iter_mut().for_each(Daemon::kill);
    let refused = bench.run(3, &["--", "true"]);
    assert!(refused.code() == Some(7) && refused.stderr.contains("--force"), "{refused}");
    bench.run(3, &["--force", "--", "true"]).expect_success();
    let state = bench.state();
    assert_eq!((&state["state"], state["registrations"].as_array().unwrap().len()), (&"parked".into(), 1));
    bench.target.stop();
}

#[test]
fn target_without_fencing_is_refused() {
    if !foreign::available(&["tgtd", "tgtadm"]) {
        return;
    }
    let folder = Folder::new();
    let disk = folder.file("disk.raw");
    std::fs::File::create(&disk).unwrap().set_len(4 << 20).unwrap();
    let tgt = Tgt::serve(folder.path(), &disk);
    for mode in ["exclusive", "open-reads", "shared"] {
        let state = folder.name("node");
        let refused =
            PROGRAMS.initiator(["claim", &tgt.url(), "--state", &state, "--mode", mode, "--", "true"]);
        assert_eq!(refused.code(), Some(5), "{refused}");
        assert!(refused.stderr.contains("this target does not support claims: "), "{refused}");
    }
}

#[test]
fn demo_shows_three_takeovers() {
    let demo = PROGRAMS.initiator(["demo", "--json", "--target-program", PROGRAMS.target]);
    let shown: Value = serde_json::from_str(&demo.expect_success()).unwrap();
    let takeovers = shown["takeovers"].as_array().unwrap();
    let faults: Vec<&str> = takeovers.iter().filter_map(|one| one["fault"].as_str()).collect();
    assert_eq!(faults, ["killed", "frozen", "asked"], "{shown:#}");
    assert!(takeovers.iter().all(|one| one["from"] != one["to"]), "{shown:#}");
    assert!(shown["acknowledged_writes"].as_u64().unwrap() >= 300, "{shown:#}");
}
