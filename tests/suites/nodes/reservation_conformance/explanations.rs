//! What the suite tells its user about a target that misbehaves or dies.

use std::process::Command;

use lunkeep_tests::liar::{Liar, Twist};
use lunkeep_tests::process::{TIMEOUT, run};

use super::served::{Served, with_verdict};

#[test]
fn failure_is_explained_in_words() {
    let served = Served::ours();
    let accept_all: Twist = Box::new(|pdu| {
        if pdu.cdb.is_some_and(|cdb| cdb[..2] == [0x5f, 4]) && pdu.status().is_some() {
            pdu.set_status(0);
        }
    });
    let liar = Liar::to(served.portals[0], Box::new(|_| {}), accept_all);
    let outcome = served.run_as_text(liar.portal(), &["--only", "preempt/no-reservation-zero"]);
    let lines: Vec<&str> = outcome.stdout.lines().map(str::trim).collect();
    assert_eq!(
        lines[1..4],
        [
            "failed         preempt/no-reservation-zero",
            "Required: Without a reservation, zero is no key that can be preempted. (SPC-4 §5.13.11.2.4)",
            "Found: initiator A sent PREEMPT against key 0 for type 1 (Write Exclusive), using key a: the \
             target answered GOOD instead of CHECK CONDITION 05/26/00 INVALID FIELD IN PARAMETER LIST or \
             RESERVATION CONFLICT. Before that: initiator A sent REGISTER for key a; initiator B sent \
             REGISTER for key b",
        ]
    );
    assert_eq!(outcome.code(), Some(8), "{outcome}");
}

/// A relay that kills the target when it receives the first PREEMPT AND ABORT.
fn deadly(served: &Served) -> Liar {
    let mut script = Some(served.kill_script());
    let kill: Twist = Box::new(move |pdu| {
        if pdu.cdb.is_some_and(|cdb| cdb[..2] == [0x5f, 5])
            && let Some(script) = script.take()
        {
            run(Command::new("sh").arg(script), TIMEOUT).expect_success();
        }
    });
    Liar::to(served.portals[0], kill, Box::new(|_| {}))
}

const CASES: [&str; 4] = ["--only", "register/new", "--only", "preempt-and-abort/no-reservation"];
const OUTAGE: &str = "the target stopped accepting logins during case preempt-and-abort/no-reservation";

#[test]
fn case_that_ended_the_target_is_named() {
    let served = Served::ours();
    let only = [&CASES[..], &["--only", "session"]].concat();
    let outcome = served.run_as_text(deadly(&served).portal(), &only);
    assert_eq!(outcome.code(), Some(8), "{outcome}");
    assert!(outcome.stderr.contains("failed 1 of") && outcome.stderr.contains(OUTAGE), "{outcome}");
    let not_run: Vec<&str> = outcome.stdout.lines().filter(|line| line.starts_with("not run")).collect();
    assert!(
        matches!(not_run[..], [line] if line.contains(OUTAGE) && line.contains("--restart-command")),
        "{outcome}"
    );
}

#[test]
fn suite_restarts_a_target_that_died_and_continues() {
    let served = Served::ours();
    let restart = served.restart_command();
    let arguments = [&CASES[..], &["--only", "session/logout", "--restart-command", &restart]].concat();
    let (outcome, report) = served.run_suite(deadly(&served).portal(), &arguments);
    let failed = with_verdict(&report, "failed");
    assert!(
        matches!(&failed[..], [one] if one.contains(&format!("{OUTAGE}, and was restarted"))),
        "{failed:?}"
    );
    assert!(with_verdict(&report, "passed").iter().any(|case| case.starts_with("session/")), "{outcome}");
    assert!(outcome.stderr.contains(OUTAGE), "{outcome}");
}

#[test]
fn target_that_dies_between_cases_is_blamed_on_the_earlier_one() {
    let served = Served::ours();
    // The cleanup after a case ends with a READ KEYS that follows CLEAR. The next one starts the next case.
    let (mut script, mut reads) = (Some(served.kill_script()), None);
    let kill: Twist = Box::new(move |pdu| {
        match pdu.cdb.filter(|_| pdu.opcode() == 1) {
            Some([0x5f, 3, ..]) => reads = Some(0),
            Some([0x5e, 0, ..]) => reads = reads.map(|count| count + 1),
            _ => {}
        }
        if let Some(script) = script.take_if(|_| reads == Some(2)) {
            run(Command::new("sh").arg(script), TIMEOUT).expect_success();
        }
    });
    let liar = Liar::to(served.portals[0], kill, Box::new(|_| {}));
    let (outcome, _) = served.run_suite(liar.portal(), &CASES);
    assert!(outcome.stderr.contains("stopped accepting logins after case register/new"), "{outcome}");
}
