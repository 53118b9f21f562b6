//! What people read during an ordinary failover.

use std::process::Command;

use lunkeep_tests::process::{Daemon, TIMEOUT, run};

use super::standby_rig::{Rig, exit_code};

const FIRST: &str = "iqn.2026-11.org.example:first";
const SECOND: &str = "iqn.2026-11.org.example:second";

fn claim(rig: &Rig, node: u32, name: &str, more: &[&str]) -> Command {
    let socket = rig.folder.name(&format!("{node}.sock"));
    let mut command = rig.command(&rig.target.url(0), node, &["--initiator-name", name, "--socket", &socket]);
    command.args(more).env("LUNKEEP_LOG", "info");
    command
}

/// Whether `line` has an option, a list, a struct or the name of a variant, as Rust's `{:?}` writes them.
fn has_debug_notation(line: &str) -> bool {
    if ["Some(", "None", "Ok(", "Err(", "=[", " { "].iter().any(|mark| line.contains(mark)) {
        return true;
    }
    // Only the start of a value is examined, because the names of temporary directories mix cases too.
    for value in line.split('=').skip(1) {
        if let [first, second, ..] = value.as_bytes()
            && first.is_ascii_uppercase()
            && second.is_ascii_lowercase()
        {
            return true;
        }
    }
    false
}

#[test]
fn failover_is_logged_in_words_and_with_names() {
    assert!(has_debug_notation("reservation=ExclusiveAccess"));
    let rig = Rig::new();
    let mut owner = Daemon::start(&mut claim(&rig, 1, FIRST, &["--standby"]));
    owner.wait_for_log("claimed, epoch 1");
    let status = rig.run(9, &["--status"]).expect_success();
    assert!(status.starts_with(&format!("the LUN is held by {FIRST} (node 1, epoch 1, key ")), "{status}");
    assert_eq!(rig.status()["holder"]["name"], FIRST);
    let refused = rig.run(9, &["--", "true"]).expect_failure();
    assert!(refused.contains(&format!("held by {FIRST} (node 1, ")), "{refused}");

    let mut standby = Daemon::start(&mut claim(&rig, 2, SECOND, &["--standby"]));
    standby.wait_for_log(&format!("standing by for {FIRST} (node 1, epoch 1, "));
    owner.kill();
    standby.wait_for_log(&format!("the heartbeats of {FIRST} (node 1, epoch 1, "));
    standby.wait_for_log("claimed, epoch 2");

    let forced = run(&mut claim(&rig, 3, FIRST, &["--force", "--", "true"]), TIMEOUT);
    assert!(forced.success(), "{forced}");
    assert_eq!(exit_code(&mut standby), Some(10), "{standby}");
    let status = rig.run(9, &["--status"]).expect_success();
    assert!(status.contains(&format!("parked by {FIRST} (node 3, after epoch 3, ")), "{status}");

    rig.target.wait_for_log("reservation=\"exclusive access\"");
    rig.target.wait_for_log(&format!("removed=\"{SECOND},"));
    for log in [rig.target.log(), owner.log(), standby.log(), forced.stderr] {
        for line in log.lines() {
            assert!(!has_debug_notation(line) && !line.contains("missing"), "{line}");
        }
    }
}
