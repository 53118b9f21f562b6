//! A short run of `bench/run failover`: writing nodes are killed, frozen, partitioned or moved, and the
//! image is checked after each failover. So is that no program and no address was on two nodes.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use lunkeep_tests::process::run;
use lunkeep_tests::report::{long_tier, skip, table};
use lunkeep_tests::target::Folder;
use serde_json::Value;

const BENCH: &str = env!("CARGO_BIN_EXE_lunkeep-bench");

#[test]
#[ignore = "system tier"]
fn failovers_lose_no_acknowledged_write_and_never_overlap() {
    // Five faults for each of three settings, two of which have a lease.
    let (failovers, parallel, limit) = if long_tier() { ("1500", "3", 2 * 3600) } else { ("15", "3", 300) };
    let mut command = Command::new(BENCH);
    command.arg("failover");
    for (flag, name) in [("--target-program", "target"), ("--initiator-program", "initiator")] {
        // The package `lunkeep-tests` builds these, so run this test with the whole workspace selected.
        command.arg(flag).arg(Path::new(BENCH).with_file_name(format!("lunkeep-{name}-under-test")));
    }
    command.args(["--failovers", failovers, "--parallel", parallel]);
    let folder = Folder::new();
    command.args(["--json", &folder.name("failovers.json")]);
    let outcome = run(&mut command, Duration::from_secs(limit));
    if outcome.code() == Some(3) {
        return skip("", outcome.stderr.trim());
    }
    table("failovers of clusters", &outcome.expect_success());
    // The control: the benchmark fails on an overlap, except with `allow_overlap`.
    let results: Value =
        serde_json::from_slice(&std::fs::read(folder.file("failovers.json")).unwrap()).unwrap();
    for key in ["writers_overlap", "addresses_overlap"] {
        assert!(
            results["failovers"].as_array().unwrap().iter().any(|one| one[key] == true),
            "{key}: {results}"
        );
    }
}
