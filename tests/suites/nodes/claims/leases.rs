//! The old owner's COMMAND has stopped before its successor's starts, and an outage is only a pause.

use std::time::Duration;

use lunkeep_initiator::cluster::claim::{Claimed, Event, EvictionProof, Evidence, Lease, StandbyEvent};
use lunkeep_tests::foreign;
use lunkeep_tests::process::{Daemon, TIMEOUT, wait_until};
use lunkeep_tests::report::table;
use lunkeep_tests::valve_relay::{Valve, ValveRelay};
use rustix::process::{Pid, Signal, kill_process};
use tokio::runtime::Runtime;
use tokio::time::Instant;

use super::standby::open_at;
use super::standby_rig::{Rig, exit_code, wait_for};
use super::supervision::{check_in_parallel, command, pid, start, start_behind_relay, state, value};

const CLAIM: &str = "claim --standby --standby-timeout 1";
const LOCK: &str = "lock name --holder-timeout 1";

/// Ignores SIGTERM, and writes from a new process each time, in a session of its own.
const OLD: &str = r#"trap '' TERM; echo old >>log; echo started; setsid sh -c 'while (echo old >>log); do sleep 0.05; done' & wait"#;
const NEW: &str = "echo new >>log";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Kill,
    Freeze,
    Partition,
}

const FAULTS: [Fault; 3] = [Fault::Kill, Fault::Freeze, Fault::Partition];

fn log(rig: &Rig) -> String {
    std::fs::read_to_string(rig.folder.file("log")).unwrap()
}

/// Both commands append to one file, so its order is that of their output.
fn overlaps(rig: &Rig) -> bool {
    log(rig).split_once("new").is_some_and(|(_, later)| later.contains("old"))
}

fn start_owner(rig: &Rig, words: &str) -> (Daemon, ValveRelay) {
    rig.folder.write("log", "");
    let (owner, relay) = start_behind_relay(rig, &format!("{words} --grace 600"), OLD);
    value(&owner, "started");
    (owner, relay)
}

fn start_successor(rig: &Rig, node: &str, words: &str, script: &str) -> Daemon {
    Daemon::start(&mut command(rig, &rig.target.url(0), node, words, script))
}

/// Returns the old owner once its successor has run.
fn replace(rig: &Rig, words: &str, fault: Fault) -> (Daemon, ValveRelay) {
    let (owner, relay) = start_owner(rig, words);
    let mut successor = start_successor(rig, "next", words, NEW);
    if words.starts_with("claim") {
        successor.wait_for_log("standing by");
    }
    // A standby that has seen no heartbeats waits longer, which would hide an overlap.
    std::thread::sleep(Duration::from_millis(500));
    match fault {
        Fault::Kill => owner.signal(Signal::KILL),
        Fault::Freeze => owner.signal(Signal::STOP),
        Fault::Partition => relay.set(Valve::Silent),
    }
    assert_eq!(exit_code(&mut successor), Some(0), "{successor}");
    (owner, relay)
}

fn check_takeover(rig: &Rig, words: &str, fault: Fault) {
    let (mut owner, relay) = replace(rig, words, fault);
    std::thread::sleep(Duration::from_millis(150));
    relay.set(Valve::Open);
    owner.signal(Signal::CONT);
    assert_eq!(exit_code(&mut owner), (fault != Fault::Kill).then_some(10), "{words}, {fault:?}: {owner}");
    assert!(log(rig).ends_with("old\nnew\n"), "{words}, {fault:?}: the commands overlapped: {owner}");
}

#[test]
fn old_command_has_stopped_before_the_new_one_starts() {
    let cases = [CLAIM, LOCK].into_iter().flat_map(|words| FAULTS.map(|fault| (words, fault)));
    check_in_parallel(cases, |rig, (words, fault)| check_takeover(rig, words, fault));
}

#[test]
fn negative_control_commands_overlap_with_the_opt_out() {
    let faults = [Fault::Freeze, Fault::Partition];
    let cases = [CLAIM, LOCK].into_iter().flat_map(|words| faults.map(|fault| (words, fault)));
    check_in_parallel(cases, |rig, (words, fault)| {
        let _owner = replace(rig, &format!("{words} --allow-overlap"), fault);
        wait_until("the old command writes after the new one", || overlaps(rig));
    });
}

fn check_many_takeovers(words: &str) {
    const LUNS: usize = 10;
    const ROUNDS: usize = 20;
    for fault in FAULTS {
        check_in_parallel(0..LUNS, |rig, _| (0..ROUNDS).for_each(|_| check_takeover(rig, words, fault)));
        let name = format!("leases-{}-{fault:?}", words.split(' ').next().unwrap());
        table(&name, &format!("`{words}`, {fault:?}: {} takeovers without an overlap", LUNS * ROUNDS));
    }
}

/// The owner is healthy, and its command ignores the SIGTERM that follows the loss.
#[test]
fn forced_takeover_waits_for_the_lease() {
    let cases = [("claim", ""), ("claim --standby --standby-timeout 3", " --standby-timeout 3"), (LOCK, "")];
    check_in_parallel(cases, |rig, (words, timeout)| {
        let (mut owner, _relay) = start_owner(rig, words);
        let mut successor = start_successor(rig, "next", &format!("claim --force{timeout}"), NEW);
        assert_eq!(exit_code(&mut successor), Some(0), "{successor}");
        assert_eq!(exit_code(&mut owner), Some(10), "{owner}");
        assert!(log(rig).ends_with("old\nnew\n"), "{words}: {owner}");
    });
}

#[test]
fn successor_with_a_shorter_timeout_waits_for_the_owners_lease() {
    let cases =
        ["claim --standby --standby-timeout 0.5", "claim --force --standby-timeout 0.5", "claim --force"];
    check_in_parallel(cases, |rig, words| {
        let (_owner, relay) = start_owner(rig, "claim --standby --standby-timeout 6");
        relay.set(Valve::Silent);
        let mut successor = start_successor(rig, "next", words, NEW);
        assert_eq!(exit_code(&mut successor), Some(0), "{successor}");
        std::thread::sleep(Duration::from_millis(300));
        assert!(log(rig).ends_with("old\nnew\n"), "{words}: the commands overlapped");
    });
}

#[test]
fn long_lease_is_passed_on_only_until_it_has_ended() {
    const LONG: Duration = Duration::from_secs(5);
    const SHORT: Duration = Duration::from_millis(500);
    let rig = Rig::new();
    Runtime::new().unwrap().block_on(async {
        let open = |node, timeout| open_at(&rig, rig.target.portal(), node, Some(timeout));
        let fence = async |successor: &Claimed, owner: &Claimed| {
            let key = owner.status().borrow().key.unwrap();
            let reason = "a test".to_owned();
            successor.take_over(EvictionProof::new(key, Evidence::Operator { reason })).await.unwrap();
        };
        let first = open(1, LONG).await;
        let second = open(2, SHORT).await;
        let third = open(3, SHORT).await;
        first.acquire().await.unwrap();
        let fenced = Instant::now();
        fence(&second, &first).await;
        fence(&third, &second).await;
        assert!(third.predecessor_end() >= fenced + LONG, "the first node's lease is forgotten");

        third.ready().await.unwrap();
        let mut events = third.claim_events();
        for _ in 0..2 {
            assert_eq!(events.recv().await, Ok(Event::StillOurs));
        }
        let fourth = open(4, SHORT).await;
        fence(&fourth, &third).await;
        assert!(fourth.predecessor_end() <= Instant::now() + SHORT);
    });
}

#[test]
fn interrupted_successor_does_not_let_a_third_node_start_early() {
    let rig = Rig::new();
    let (mut owner, _relay) = start_owner(&rig, "claim --standby --standby-timeout 4");
    let mut third = start_successor(&rig, "third", "claim --wait", NEW);
    third.wait_for_log("waiting for");
    let second = start_successor(&rig, "second", "claim --force --standby-timeout 4", "true");
    wait_until("the owner is fenced", || rig.status()["holder"]["epoch"] != 1);
    second.signal(Signal::TERM);
    assert_eq!(exit_code(&mut third), Some(0), "{third}");
    assert_eq!(exit_code(&mut owner), Some(10), "{owner}");
    assert!(log(&rig).ends_with("old\nnew\n"), "{owner}");
}

#[test]
fn standby_waits_again_only_if_a_heartbeat_slips_in_before_the_fence() {
    const LEASE: Duration = Duration::from_secs(4);
    check_in_parallel([true, false], |rig, slips| {
        let relay = ValveRelay::to(rig.target.portal());
        Runtime::new().unwrap().block_on(async {
            let owner = open_at(rig, relay.portal(), 1, Some(LEASE)).await;
            let standby = open_at(rig, rig.target.portal(), 2, Some(LEASE)).await;
            owner.acquire().await.unwrap();
            assert!(owner.predecessor_end() <= Instant::now(), "a free LUN needs no wait");
            relay.set(Valve::Silent);
            let lease = owner.lease();
            let mut last = Lease::None;
            let report = |event| {
                if slips && matches!(event, StandbyEvent::TakingOver { .. }) {
                    relay.set(Valve::Open);
                    wait_until("the owner's lease is renewed", || lease.borrow().is_valid());
                }
                last = *lease.borrow();
            };
            standby.stand_by_with(LEASE, report).await.unwrap();
            assert!(last <= Lease::Until(standby.predecessor_end()));
            assert_eq!(standby.predecessor_end() > Instant::now(), slips);
            standby.ready().await.unwrap();
            assert!(!lease.borrow().is_valid() && standby.lease().borrow().is_valid());
            standby.park().await.unwrap();
            assert_eq!(*standby.lease().borrow(), Lease::None);
            let third = open_at(rig, rig.target.portal(), 3, Some(TIMEOUT)).await;
            third.acquire().await.unwrap();
            assert!(third.predecessor_end() <= Instant::now(), "a parked LUN needs no wait");
        });
    });
}

#[track_caller]
fn wait_for_suspension(process: Pid) {
    wait_until("the process is suspended", || state(process) == Some('T'));
}

#[test]
fn restart_of_the_target_is_a_pause() {
    let script = "
        sh -c 'kill -s STOP $$' & echo stopped $!
        sh -c 'echo worker $$; exec sleep 600' &
        until [ -e go ]; do sleep 0.05; done; echo resumed; wait
    ";
    std::thread::scope(|scope| {
        for words in ["claim", "claim --standby", "claim --standby --foreground", "lock name"] {
            scope.spawn(move || {
                let rig = Rig::new();
                let mut owner = start(&rig, words, script);
                let (stopped, worker) = (pid(&owner, "stopped"), pid(&owner, "worker"));
                wait_for_suspension(stopped);
                let rig = std::thread::scope(|scope| {
                    scope.spawn(|| wait_for_suspension(worker));
                    rig.restart(Duration::from_secs(5))
                });
                rig.folder.write("go", "");
                value(&owner, "resumed");
                assert_eq!(
                    state(stopped),
                    Some('T'),
                    "{words}: a process that the user stopped was continued"
                );
                owner.signal(Signal::TERM);
                assert_eq!(exit_code(&mut owner), Some(143), "{owner}");
            });
        }
    });
}

#[test]
fn suspended_command_is_not_woken_by_signals() {
    let script = "trap 'echo terminated; exit 3' TERM; echo shell $$; sleep 600 & wait";
    check_in_parallel([true, false], |rig, recovers| {
        let (mut owner, relay) = start_behind_relay(rig, "claim --grace 600", script);
        let shell = pid(&owner, "shell");
        relay.set(Valve::Silent);
        wait_for_suspension(shell);
        // As a shell's `fg` does.
        kill_process(shell, Signal::CONT).unwrap();
        wait_for_suspension(shell);
        owner.signal(Signal::TERM);
        owner.wait_for_log("a second signal kills it");
        std::thread::sleep(Duration::from_millis(500));
        assert_eq!(state(shell), Some('T'), "{owner}");
        if !recovers {
            owner.signal(Signal::TERM);
            wait_until("the command is killed", || state(shell).is_none());
        }
        relay.set(Valve::Open);
        assert_eq!(exit_code(&mut owner), Some(if recovers { 3 } else { 137 }), "{owner}");
        assert_eq!(owner.output().contains("terminated"), recovers);
    });
}

/// The main thread is blocked in the kernel, as it would be on a disk: its vfork child opens a FIFO.
#[test]
#[ignore = "system tier"]
fn threads_are_suspended_while_the_main_thread_is_blocked() {
    const PROGRAM: &str = "import os, threading, time
os.mkfifo('fifo')
thread = threading.Thread(target=time.sleep, args=[600])
thread.start()
print('main', os.getpid())
print('thread', thread.native_id, flush=True)
os.posix_spawn('/bin/true', ['true'], {}, file_actions=[(os.POSIX_SPAWN_OPEN, 0, 'fifo', os.O_RDONLY, 0)])
";
    if !foreign::available(&["python3"]) {
        return;
    }
    let rig = Rig::new();
    rig.folder.write("program", PROGRAM);
    let owner = start(&rig, "claim", "exec python3 program");
    let (main, thread) = (pid(&owner, "main"), pid(&owner, "thread"));
    wait_until("the main thread is blocked", || state(main) == Some('D'));
    owner.signal(Signal::STOP);
    wait_for_suspension(thread);
    owner.signal(Signal::CONT);
    wait_until("the thread is resumed", || state(thread) == Some('S'));
}

#[test]
fn early_command_runs_without_a_grant_but_not_without_its_claim() {
    let rig = Rig::new();
    let (mut owner, _relay) = start_owner(&rig, "claim");
    let early = start_successor(&rig, "next", "claim --wait --early --json", "echo shell $$; exec sleep 600");
    let shell = pid(&early, "shell");
    std::thread::sleep(Claimed::STANDBY_TIMEOUT + Duration::from_millis(500));
    let wait_until_running = || wait_until("COMMAND runs", || state(shell) == Some('S'));
    wait_until_running();
    // The grant may have arrived just before such a stop.
    early.signal(Signal::STOP);
    wait_for_suspension(shell);
    early.signal(Signal::CONT);
    wait_until_running();
    owner.signal(Signal::TERM);
    std::thread::sleep(Duration::from_millis(300));
    owner.signal(Signal::INT);
    exit_code(&mut owner);
    wait_for(&early, "claimed");
    early.signal(Signal::STOP);
    wait_for_suspension(shell);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn commands_never_overlap_in_many_takeovers_of_a_claim() {
        check_many_takeovers(CLAIM);
    }

    #[test]
    #[ignore = "long tier"]
    fn commands_never_overlap_in_many_takeovers_of_a_lock() {
        check_many_takeovers(LOCK);
    }
}
