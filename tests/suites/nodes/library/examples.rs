//! Runs the programs in `initiator/examples`.

use lunkeep_tests::process::{self, Daemon, TIMEOUT};
use rustix::process::Signal;

use crate::library::pair::Pair;
use crate::library::{PROGRAMS, SIZE, claim_state, node_command, serve};

const FAILOVER: &str = include_str!("../../../../initiator/examples/failover.rs");

#[test]
fn read_write_example_reads_back_its_block() {
    let served = serve();
    let mut command = node_command(&served, env!("CARGO_BIN_EXE_example-read_write"), 1);
    let output = process::run(command.arg(served.target.url(0)), TIMEOUT).expect_success();
    assert_eq!(output, format!("{SIZE} bytes in blocks of 512\nhello, disk\n"));
    assert!(served.folder.file("node-1/slot-0.lock").exists(), "the state directory was not used");
}

#[test]
fn fencing_example_rejects_old_owner() {
    let served = serve();
    let mut command = node_command(&served, env!("CARGO_BIN_EXE_example-fencing"), 1);
    let output = process::run(command.arg(served.target.url(0)), TIMEOUT).expect_success();
    for text in ["node 2: cannot claim the LUN", "epoch 2 follows 1", "node 1: write: ", "data of node 2"] {
        assert!(output.contains(text), "{text}: {output}");
    }
    assert_eq!(claim_state(&served), "free");
}

/// The epoch and count in each line that a failover daemon has printed.
fn counts(daemon: &Daemon) -> Vec<(u64, u64)> {
    let number = |line: &str, index| line.split(' ').nth(index).unwrap().parse().unwrap();
    daemon.output().lines().map(|line| (number(line, 1), number(line, 3))).collect()
}

#[test]
fn failover_example_keeps_its_counter_across_takeovers() {
    let served = serve();
    let start = |node| {
        Daemon::start(
            node_command(&served, env!("CARGO_BIN_EXE_example-failover"), node).arg(served.target.url(0)),
        )
    };
    let wait_for_writes = |daemon: &Daemon, more: usize| {
        let wanted = counts(daemon).len() + more;
        daemon.wait_for_output(|lines| (lines.len() >= wanted).then_some(()));
    };
    let mut a = start(1);
    wait_for_writes(&a, 1);
    let mut b = start(2);
    // Let the owner run for longer than the standby's timeout.
    wait_for_writes(&a, 30);
    assert_eq!(b.output(), "", "a healthy owner was replaced");

    a.kill();
    wait_for_writes(&b, 2);

    let mut c = start(3);
    b.signal(Signal::STOP);
    wait_for_writes(&c, 2);
    b.signal(Signal::CONT);
    assert_eq!(b.wait(TIMEOUT).unwrap().code(), Some(1));
    assert!(b.log().contains("ClaimLost"), "{}", b.log());

    let mut restarted = start(1);
    c.signal(Signal::INT);
    assert!(c.wait(TIMEOUT).unwrap().success(), "{}", c.log());
    wait_for_writes(&restarted, 2);
    restarted.signal(Signal::INT);
    assert!(restarted.wait(TIMEOUT).unwrap().success(), "{}", restarted.log());
    assert_eq!(claim_state(&served), "parked");

    let all = [&a, &b, &c, &restarted].map(counts).concat();
    assert_eq!(all[0], (1, 1));
    for pair in all.windows(2) {
        let ((old_epoch, old), (epoch, count)) = (pair[0], pair[1]);
        // An owner can die after a write but before printing it.
        let steps = if epoch > old_epoch { 1..=2 } else { 1..=1 };
        assert!(epoch >= old_epoch && count > old && steps.contains(&(count - old)), "{all:?}");
    }
    assert_eq!(all.last().unwrap().0, 4, "{all:?}");
}

#[test]
fn failover_example_matches_readme() {
    let lines = FAILOVER.lines().map(str::trim);
    let code: Vec<_> = lines.filter(|line| !line.is_empty() && !line.starts_with("//")).collect();
    assert!(code.len() <= 20, "{} lines", code.len());
    let imports: Vec<_> = code.iter().filter(|line| line.contains("lunkeep")).collect();
    assert_eq!(imports, [&"use lunkeep_initiator::Standby;"]);

    let (_header, program) = FAILOVER.split_once("\n\n").unwrap();
    let readme = include_str!("../../../../README.md");
    assert!(readme.contains(&format!("```rust\n{program}```\n")), "README.md differs from failover.rs");
}

#[test]
fn redb_example_fails_over_and_keeps_its_entries() {
    let served = serve();
    let start = |node| {
        Daemon::start(
            node_command(&served, env!("CARGO_BIN_EXE_example-redb"), node).arg(served.target.url(0)),
        )
    };
    let mut first = start(1);
    first.wait_for_output(|lines| (lines.len() >= 3).then_some(()));
    let mut second = start(2);
    first.kill();
    second.wait_for_output(|lines| lines.first().cloned());
    second.signal(Signal::TERM);
    assert!(second.wait(TIMEOUT).unwrap().success(), "{second}");
    assert_eq!(claim_state(&served), "parked");

    let (_, last_count) = *counts(&first).last().unwrap();
    let (epoch, next_count) = counts(&second)[0];
    // An owner can die after a commit but before printing it.
    assert!(epoch == 2 && (1..=2).contains(&(next_count - last_count)), "{first}{second}");
}

#[test]
fn redb_example_is_short_and_uses_no_tokio() {
    let lines = include_str!("../../../../initiator/examples/redb.rs").lines().map(str::trim);
    let code: Vec<_> = lines.filter(|line| !line.is_empty() && !line.starts_with("//")).collect();
    assert!(code.len() <= 40, "{} lines", code.len());
    assert!(!code.concat().contains("tokio"));
}

#[test]
fn reservations_example_shows_what_a_preempted_port_sees() {
    let served = serve();
    let mut command = node_command(&served, env!("CARGO_BIN_EXE_example-reservations"), 1);
    let output = process::run(command.arg(served.target.url(0)), TIMEOUT).expect_success();
    assert!(
        output.to_lowercase().contains("preempted") && output.ends_with("ReservationConflict\n"),
        "{output}"
    );
    assert_eq!(claim_state(&served), "free");
}

#[test]
fn service_example_gets_its_disks_from_the_program_that_runs_it() {
    const SERVICE: &str = env!("CARGO_BIN_EXE_example-service");
    let pair = Pair::start();
    let [data, log] = pair.urls();
    let claim = |arguments: &[&str]| {
        let mut command = pair.command(PROGRAMS.initiator, 1);
        command.args(["claim", &format!("data={data}"), &format!("the-log={log}"), "--", SERVICE]);
        process::run(command.args(arguments), TIMEOUT)
    };
    assert_eq!(claim(&[]).expect_success(), "epoch 1 count 1\n");
    assert_eq!(claim(&["data"]).expect_success(), "epoch 2 count 2\n");
    assert_eq!(claim(&["the-log"]).expect_success(), "epoch 3 count 1\n");
    assert!(claim(&["other"]).expect_failure().contains("the disks are data, the_log"));

    let alone = process::run(pair.command(SERVICE, 1).env_remove("NBD_SOCKET"), TIMEOUT).expect_failure();
    assert!(alone.contains("was given no disks"), "{alone}");
}
