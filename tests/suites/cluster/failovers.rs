//! A short run of `tests/bench-failover`: writing nodes are killed, frozen, partitioned or moved, and the
//! image is checked after each failover.

use std::process::Command;
use std::time::Duration;

use lunkeep_tests::process::run;
use lunkeep_tests::programs;
use lunkeep_tests::report::{full, skip, table};
use lunkeep_tests::target::Programs;

const PROGRAMS: Programs = programs!();

#[test]
fn failovers_lose_no_acknowledged_write() {
    let (failovers, parallel, limit) = if full() { ("1000", "4", 2 * 3600) } else { ("8", "2", 300) };
    let mut command = Command::new(env!("CARGO_BIN_EXE_lunkeep-bench-failover"));
    command.args(["--target-program", PROGRAMS.target, "--initiator-program", PROGRAMS.initiator]);
    command.args(["--failovers", failovers, "--parallel", parallel]);
    let outcome = run(&mut command, Duration::from_secs(limit));
    if outcome.code() == Some(3) {
        return skip("", outcome.stderr.trim());
    }
    table("failovers of clusters", &outcome.expect_success());
}
