//! Exhaustive check of the replay of unflushed writes, with and without each safeguard.

use std::fmt::Write as _;

use lunkeep_model::replay::{CONTAINED, DURABLE, FRESH, Replay};
use lunkeep_tests::report::{long_tier, table as report};

/// A negative control: its name, the function that disables a safeguard, and the property that must then
/// fail.
type Control = (&'static str, fn(&mut Replay), &'static str);

const CONTROLS: [Control; 7] = [
    ("replay only after a reported restart", |model| model.distrusts_sessions = false, DURABLE),
    ("a FUA write leaves the older entry", |model| model.fua_removes = false, DURABLE),
    ("a flush retires later writes", |model| model.retires_earlier_only = false, DURABLE),
    ("no resend after a cache loss", |model| model.resends = false, DURABLE),
    ("reads do not wait for the replay", |model| model.holds_reads = false, FRESH),
    ("a revert goes unnoticed", |model| model.checks_content = false, CONTAINED),
    ("the buffer outlives the claim", |model| model.discards = false, CONTAINED),
];

#[test]
fn properties_hold_only_with_all_safeguards_enabled() {
    let base = if long_tier() { Replay::base(4, 3) } else { Replay::base(3, 2) };
    let outcome = base.clone().search(None);
    let mut table = format!("base\t{}\n", outcome.states);
    assert!(outcome.complete && outcome.violated.is_empty() && outcome.unseen.is_empty(), "{outcome:#?}");
    for (name, change, fails) in CONTROLS {
        let mut model = base.clone();
        change(&mut model);
        let outcome = model.search(Some(&[fails]));
        let _ = writeln!(table, "{name}\t{}\t{:?}", outcome.states, outcome.violated);
        assert!(outcome.violated.contains(fails), "{name}: {outcome:#?}");
    }
    report("claim-model-replay", &table);
}
