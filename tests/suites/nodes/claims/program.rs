//! The `lunkeep-initiator claim` and `demo` commands.

use std::process::Command;
use std::time::Duration;

use lunkeep_tests::process::{Daemon, Outcome, TIMEOUT, wait_for_end_of};
use lunkeep_tests::served::Served;
use lunkeep_tests::target::{Folder, Programs};
use lunkeep_tests::tgt::Tgt;
use lunkeep_tests::{foreign, programs};
use rustix::process::Signal;
use serde_json::Value;

const PROGRAMS: Programs = programs!();

fn serve() -> Served {
    Served::disk(PROGRAMS, "disk.raw,size=16M")
}

/// Corrupts the target's reservation state and restarts it.
fn lose_reservations(served: Served) -> Served {
    served.restart(|folder| {
        let record = folder.file("disk.raw.lunkeep/reservations.json");
        let mut bytes = std::fs::read(&record).unwrap();
        let last = bytes.len() - 8;
        bytes[last] ^= 1;
        std::fs::write(&record, bytes).unwrap();
    })
}

/// The arguments for running `claim` as node `number`.
fn claim_words(served: &Served, number: u16, more: &[&str]) -> Vec<String> {
    let state = served.folder.name(&format!("node{number}"));
    let (url, number) = (served.target.url(0), number.to_string());
    let words = ["claim", &url, "--state", &state, "--node", &number];
    words.into_iter().chain(more.iter().copied()).map(str::to_owned).collect()
}

fn run_claim(served: &Served, number: u16, more: &[&str]) -> Outcome {
    PROGRAMS.initiator(claim_words(served, number, more))
}

/// Starts `claim`, and waits until its command prints `ready`.
fn start_claim(served: &Served, number: u16, more: &[&str]) -> Daemon {
    let daemon = Daemon::start(Command::new(PROGRAMS.initiator).args(claim_words(served, number, more)));
    daemon.wait_for_output(|lines| lines.iter().any(|line| line == "ready").then_some(()));
    daemon
}

/// Runs `pr` to imitate other software that uses reservations.
fn run_pr(served: &Served, action: &str, more: &[&str]) {
    let (url, state) = (served.target.url(0), served.folder.name("software"));
    let words = [&["pr", action, &url, "--state", &state], more].concat();
    PROGRAMS.initiator(words).expect_success();
}

fn claim_state(served: &Served) -> Value {
    serde_json::from_str(&run_claim(served, 9, &["--status", "--json"]).expect_success()).unwrap()
}

#[test]
#[ignore = "system tier"]
fn claim_parks_lun_after_child_process_exits() {
    let served = serve();
    assert_eq!(claim_state(&served)["state"], "free");
    let script = "test -S \"$NBD_SOCKET\" && echo \"$NBD_URI $LUNKEEP_EPOCH $LUNKEEP_KEY\"; exit 7";
    let first = run_claim(&served, 1, &["--", "sh", "-c", script]);
    assert_eq!(first.code(), Some(7), "{first}");
    let said: Vec<&str> = first.stdout.split_whitespace().collect();
    assert!(said[0].starts_with("nbd+unix:///?socket=/") && said[1] == "1", "{first}");
    assert_eq!(claim_state(&served)["state"], "parked");

    if foreign::available(&["qemu-io"]) {
        let qemu_io = foreign::find("qemu-io").unwrap();
        let write = format!("{} -f raw -c 'write -P 0x5a 1M 1M' \"$NBD_URI\"", qemu_io.display());
        let second = run_claim(&served, 2, &["--json", "--", "sh", "-c", &write]);
        assert!(second.success() && second.stdout.contains("wrote 1048576"), "{second}");
        let events: Vec<Value> =
            second.stdout.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
        let names: Vec<&str> = events.iter().filter_map(|event| event["event"].as_str()).collect();
        assert_eq!(names, ["claimed", "command_ended", "left"], "{second}");
        assert_eq!(events[0]["epoch"], 2);
        let disk = std::fs::read(served.folder.file("disk.raw")).unwrap();
        assert!(disk[1 << 20..2 << 20].iter().all(|byte| *byte == 0x5a), "flushed at the end");
    }
    served.target.stop();
}

#[test]
fn claiming_a_busy_lun_fails_without_wait_flag() {
    let served = serve();
    let mut first = start_claim(&served, 1, &["--", "sh", "-c", "echo ready; exec sleep 60"]);
    let refused = run_claim(&served, 2, &["--", "echo", "never"]);
    assert_eq!((refused.code(), refused.stdout.as_str()), (Some(7), ""), "{refused}");
    for word in ["held by iqn.", "(node 1, epoch 1, key 0x", "--wait", "--force"] {
        assert!(refused.stderr.contains(word), "{word}: {refused}");
    }
    let state = claim_state(&served);
    assert_eq!((&state["state"], &state["holder"]["node"]), (&"held".into(), &1.into()), "{state:#}");
    let shared = run_claim(&served, 2, &["--mode", "shared", "--wait=1", "--", "true"]);
    assert_eq!(shared.code(), Some(7), "{shared}");

    let words = claim_words(&served, 3, &["--wait", "--", "sh", "-c", "echo \"$LUNKEEP_EPOCH\""]);
    let mut third = Daemon::start(Command::new(PROGRAMS.initiator).args(words));
    assert!(third.wait_for_log("waiting for iqn.").contains("(node 1, epoch 1"), "{third}");
    first.signal(Signal::TERM);
    assert_eq!(first.wait(TIMEOUT).and_then(|status| status.code()), Some(143), "{first}");
    assert_eq!(third.wait(TIMEOUT).and_then(|status| status.code()), Some(0), "{third}");
    assert_eq!(third.output(), "2");
    served.target.stop();
}

#[test]
fn lost_claim_kills_process_tree() {
    let served = serve();
    // The command and its child both ignore SIGTERM.
    let stubborn = "trap '' TERM; sleep 600 & echo $! >\"$0\"; echo ready; wait; wait";
    let child = served.folder.name("child");
    let mut first = start_claim(&served, 1, &["--grace", "1", "--", "sh", "-c", stubborn, &child]);
    let child = std::fs::read_to_string(child).unwrap().trim().to_owned();
    // Count a zombie child as dead.
    let runs = || {
        let stat = std::fs::read_to_string(format!("/proc/{child}/stat"));
        stat.is_ok_and(|stat| !stat.contains(") Z "))
    };
    assert!(runs());

    let second = run_claim(&served, 2, &["--force", "--", "true"]);
    assert!(second.success(), "{second}");
    assert_eq!(first.wait(TIMEOUT).and_then(|status| status.code()), Some(10), "{first}");
    assert!(first.log().contains("the claim was lost, and the command was stopped"), "{first}");
    assert!(!runs(), "the command's child is still running");
    served.target.stop();
}

#[test]
#[ignore = "system tier"]
fn repeated_sigint_terminates_initiator_while_target_hangs() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let mut served = serve();
    let writes = "echo ready; yes 'write 0 512' | qemu-io -f raw \"$NBD_URI\"";
    let mut claim = start_claim(&served, 1, &["--patience", "600", "--", "sh", "-c", writes]);
    claim.wait_for_output(|lines| lines.iter().any(|line| line.contains("wrote 512")).then_some(()));
    served.target.daemon().signal(Signal::STOP);
    let ended = claim.interrupt(TIMEOUT);
    served.target.daemon().signal(Signal::CONT);
    assert_eq!(ended.and_then(|status| status.code()), Some(6), "{claim}");
    assert!(claim.log().contains("the LUN stays reserved for this node"), "{claim}");
    run_claim(&served, 1, &["--", "true"]).expect_success();
    served.target.stop();
}

#[test]
fn single_sigterm_does_not_interrupt_parking_of_lun() {
    let mut served = serve();
    let go = served.folder.file("go");
    let script = format!("echo $$; echo ready; until [ -e {} ]; do sleep 0.01; done; exit 3", go.display());
    let mut claim = start_claim(&served, 1, &["--", "sh", "-c", &script]);
    let command = claim.wait_for_output(|lines| lines.first().and_then(|line| line.parse().ok()));
    served.target.daemon().signal(Signal::STOP);
    std::fs::write(&go, "").unwrap();
    wait_for_end_of(command);
    claim.signal(Signal::TERM);
    // Wait long enough that the process would have exited if it did not wait for the target.
    assert_eq!(claim.wait(Duration::from_millis(500)), None, "{claim}");
    served.target.daemon().signal(Signal::CONT);
    assert_eq!(claim.wait(TIMEOUT).and_then(|status| status.code()), Some(3), "{claim}");
    assert_eq!(claim_state(&served)["state"], "parked");
    served.target.stop();
}

#[test]
fn lost_claim_is_an_error_even_if_command_succeeded() {
    let served = serve();
    let go = served.folder.file("go");
    let script = format!("echo ready; until [ -e {} ]; do sleep 0.01; done", go.display());
    let mut claim = start_claim(&served, 1, &["--", "sh", "-c", &script]);
    claim.signal(Signal::STOP);
    std::fs::write(&go, "").unwrap();
    run_claim(&served, 2, &["--force", "--", "true"]).expect_success();
    claim.signal(Signal::CONT);
    assert_eq!(claim.wait(TIMEOUT).and_then(|status| status.code()), Some(10), "{claim}");
    assert!(claim.log().contains("the claim was lost"), "{claim}");
    served.target.stop();
}

#[test]
fn claim_needs_force_if_other_software_holds_reservation() {
    let served = serve();
    // A Windows reservation key that happens to look like Lunkeep's key for a parked claim.
    let key = "9a2b7f324d534654";
    run_pr(&served, "register", &["--key", key]);
    run_pr(&served, "reserve", &["--key", key, "--type", "5"]);
    for cluster in ["1ee7", "9a2b"] {
        let refused = run_claim(&served, 1, &["--cluster", cluster, "--", "true"]);
        assert!(
            refused.code() == Some(7) && refused.stderr.contains("The key belongs to other software"),
            "{refused}"
        );
    }
    let state = claim_state(&served);
    assert_eq!((&state["state"], &state["holder"]["node"]), (&"held".into(), &Value::Null), "{state:#}");
    run_claim(&served, 1, &["--force", "--", "true"]).expect_success();
    served.target.stop();
}

#[test]
fn claim_needs_force_if_other_software_is_registered() {
    let served = serve();
    // The second key must also be treated as foreign, although its bits decode as a parked claim.
    for key in ["a1", "9a2b7f324d534654"] {
        run_pr(&served, "register", &["--key", key, "--ignore"]);
        let refused = run_claim(&served, 1, &["--", "true"]);
        assert!(refused.code() == Some(7) && refused.stderr.contains("others are registered"), "{refused}");
        assert_eq!(claim_state(&served)["state"], "registered");
    }
    run_claim(&served, 1, &["--force", "--", "true"]).expect_success();
    let state = claim_state(&served);
    assert_eq!((&state["state"], state["registrations"].as_array().unwrap().len()), (&"parked".into(), 1));
    served.target.stop();
}

#[test]
fn lost_reservation_state_is_recoverable() {
    let mut served = serve();
    run_claim(&served, 1, &["--", "true"]).expect_success();
    for mode in ["exclusive", "shared"] {
        served = lose_reservations(served);
        let refused = run_claim(&served, 2, &["--mode", mode, "--", "true"]);
        assert!(refused.code() == Some(5) && refused.stderr.contains("claim --force`"), "{refused}");
        let epoch = ["--mode", mode, "--force", "--", "sh", "-c", "echo $LUNKEEP_EPOCH"];
        let said = run_claim(&served, 2, &epoch).expect_success();
        assert!(mode == "shared" || said.trim() == "2", "the epoch did not advance to 2: {said}");
        assert_eq!(claim_state(&served)["registrations"].as_array().unwrap().len(), 1);
    }
    served = lose_reservations(served);
    run_pr(&served, "replace-lost", &["--key", "a1", "--type", "3"]);
    let state = claim_state(&served);
    let holder = &state["holder"]["key"];
    assert_eq!((&state["state"], holder), (&"held".into(), &"0x00000000000000a1".into()), "{state:#}");
    served.target.stop();
}

#[test]
fn exclusive_claim_succeeds_only_after_shared_holders_exit() {
    let served = serve();
    let hold = ["--mode", "shared", "--", "sh", "-c", "echo ready; exec sleep 60"];
    let mut nodes = [1, 2].map(|node| start_claim(&served, node, &hold));
    assert_eq!(claim_state(&served)["state"], "shared");
    let refused = run_claim(&served, 3, &["--", "true"]);
    assert!(refused.code() == Some(7) && refused.stderr.contains("shared by iqn."), "{refused}");
    for node in &mut nodes {
        node.signal(Signal::TERM);
        assert_eq!(node.wait(TIMEOUT).and_then(|status| status.code()), Some(143), "{node}");
    }
    assert_eq!(claim_state(&served)["state"], "parked");
    assert!(run_claim(&served, 3, &["--", "true"]).success());
    served.target.stop();
}

#[test]
fn force_flag_evicts_dead_holders_of_shared_claim() {
    let served = serve();
    let hold = ["--mode", "shared", "--", "sh", "-c", "echo ready; exec sleep 60"];
    [1, 2].map(|node| start_claim(&served, node, &hold)).iter_mut().for_each(Daemon::kill);
    let refused = run_claim(&served, 3, &["--", "true"]);
    assert!(refused.code() == Some(7) && refused.stderr.contains("--force"), "{refused}");
    run_claim(&served, 3, &["--force", "--", "true"]).expect_success();
    let state = claim_state(&served);
    assert_eq!((&state["state"], state["registrations"].as_array().unwrap().len()), (&"parked".into(), 1));
    served.target.stop();
}

#[test]
#[ignore = "system tier"]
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

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn claims_handle_800_registrations() {
        let served = serve();
        let url = served.target.url(0);
        // Create 800 stale registrations, as killed holders of a shared claim would leave behind. Use several
        // commands, because each can register only a limited number of initiator ports.
        let key = "1ee7001300000001";
        for part in 0..8 {
            let state = served.folder.name(&format!("killed{part}"));
            let register =
                ["pr", "register", &url, "--state", &state, "--aptpl", "--key", key].map(str::to_owned);
            let others = (1..100).map(|n| {
                format!(
                    "--also-port=iqn.2026-11.org.example:killed-while-it-shared-{part}{n:02},i,0x800000000001"
                )
            });
            PROGRAMS.initiator(register.into_iter().chain(others)).expect_success();
        }
        let refused = run_claim(&served, 1, &["--", "true"]);
        assert!(refused.code() == Some(5) && refused.stderr.contains("`pr clear"), "{refused}");
        let state = served.folder.name("killed0");
        PROGRAMS
            .initiator(["pr", "reserve", &url, "--state", &state, "--key", key, "--type", "7"])
            .expect_success();

        let registrations = || claim_state(&served)["registrations"].as_array().unwrap().len();
        assert_eq!((registrations(), &claim_state(&served)["state"]), (800, &"shared".into()));
        for node in [1, 2, 3] {
            run_claim(&served, node, &["--mode", "shared", "--", "true"]).expect_success();
            assert_eq!(registrations(), 801, "the next claim removes the departed node's key");
        }
        let lock = ["lock", &url, "name", "--state", &served.folder.name("node4"), "--", "true"];
        PROGRAMS.initiator(lock).expect_success();
        PROGRAMS.initiator(["pr", "status", &url, "--state", &state]).expect_success();
        let refused = run_claim(&served, 1, &["--", "true"]);
        assert!(refused.code() == Some(7) && refused.stderr.contains("--force"), "{refused}");
        run_claim(&served, 1, &["--force", "--", "true"]).expect_success();
        assert_eq!((registrations(), &claim_state(&served)["state"]), (1, &"parked".into()));
        served.target.stop();
    }
}
