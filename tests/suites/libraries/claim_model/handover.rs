//! Exhaustive check of the handover to a named successor.

use std::fmt::Write as _;

use lunkeep_model::handover::{Handover, NOBODY_BETWEEN, NOT_STALE, STANDBY_KEPT_OUT};
use lunkeep_tests::report::{long_tier, table as report};

/// A negative control: its name, the function that disables a safeguard, and the property that must then fail.
type Control = (&'static str, fn(&mut Handover), &'static str);

const CONTROLS: [Control; 4] = [
    ("no check for an owner in between", |model| model.checks_owner = false, NOBODY_BETWEEN),
    ("parking does not remove announcements", |model| model.dismisses = false, NOT_STALE),
    ("the owner leaves a parked key", |model| model.names_successor = false, STANDBY_KEPT_OUT),
    ("no confirmation after the last disk", |model| model.confirms = false, NOBODY_BETWEEN),
];

#[test]
fn successor_follows_its_owner_directly_only_with_all_safeguards_enabled() {
    let mut table = String::new();
    for (disks, takes) in [(1, 2), (2, 3)] {
        let base = Handover::base(disks, 2, if long_tier() { 4 } else { takes });
        let outcome = base.search(None);
        let _ = writeln!(table, "base\t{disks}\t{}", outcome.states);
        assert!(outcome.complete && outcome.violated.is_empty() && outcome.unseen.is_empty(), "{outcome:#?}");
        for (name, change, fails) in CONTROLS {
            let mut model = base;
            change(&mut model);
            let outcome = model.search(Some(&[fails]));
            let _ = writeln!(table, "{name}\t{disks}\t{}\t{:?}", outcome.states, outcome.violated);
            assert!(outcome.violated.contains(fails), "{name}: {outcome:#?}");
        }
    }
    report("claim-model-handover", &table);
}
