//! Exhaustive check of the lease, with and without each safeguard.

use std::fmt::Write as _;

use lunkeep_model::lease::{Leases, ONE_PROGRAM};
use lunkeep_tests::report::table as report;

/// A negative control: its name, and the function that disables a safeguard.
type Control = (&'static str, fn(&mut Leases));

const CONTROLS: [Control; 6] = [
    ("the successor starts at the grant", |model| model.waits = false),
    ("silence counts although a heartbeat slipped in", |model| model.checks_generation = false),
    ("silence counts across a restart of the target", |model| model.distrusts_restarts = false),
    ("the lease counts from the answer", |model| model.counts_from_sending = false),
    ("a read renews the lease", |model| model.ignores_reads = false),
    ("a waiting successor parks at once", |model| model.parks_late = false),
];

#[test]
fn one_program_runs_only_with_all_safeguards_enabled() {
    let outcome = Leases::BASE.search(None);
    let mut table = format!("base\t{}\n", outcome.states);
    assert!(outcome.complete && outcome.violated.is_empty() && outcome.unseen.is_empty(), "{outcome:#?}");
    for (name, change) in CONTROLS {
        let mut model = Leases::BASE;
        change(&mut model);
        let outcome = model.search(Some(&[ONE_PROGRAM]));
        let _ = writeln!(table, "{name}\t{}\t{:?}", outcome.states, outcome.example);
        assert!(outcome.violated.contains(ONE_PROGRAM), "{name}: {outcome:#?}");
    }
    report("claim-model-lease", &table);
}
