//! Exhaustive check of a claim's path failover, with and without each safeguard.

use std::fmt::Write as _;

use lunkeep_model::failover::{FENCE_HOLDS, Failover, KEPT, ORDER, WITHDRAWN};
use lunkeep_tests::report::{long_tier, table as report};

/// A negative control: its name, the function that disables a safeguard, the property that must then fail,
/// and whether it applies only to reservation type 7, where registering grants access.
type Control = (&'static str, fn(&mut Failover), &'static str, bool);

const CONTROLS: [Control; 7] = [
    ("unverified registrations are trusted", |model| model.verified_only = false, FENCE_HOLDS, true),
    ("only the latest registration is trusted", |model| model.keeps_verified = false, KEPT, false),
    ("no second read after REGISTER", |model| model.rereads = false, FENCE_HOLDS, true),
    ("the old registration stays", |model| model.evicts = false, ORDER, true),
    ("PREEMPT without ABORT", |model| model.aborts = false, ORDER, false),
    ("no session reinstatement", |model| model.reinstates = false, ORDER, false),
    ("a fenced owner stays registered", |model| model.withdraws = false, WITHDRAWN, false),
];

#[test]
fn properties_hold_only_with_all_safeguards_enabled() {
    let mut table = String::new();
    for shared in [false, true] {
        let base = Failover::base(shared, if long_tier() { 6 } else { 4 });
        let outcome = base.clone().search(None);
        let _ = writeln!(table, "base\tshared: {shared}\t{}", outcome.states);
        assert!(outcome.complete && outcome.violated.is_empty() && outcome.unseen.is_empty(), "{outcome:#?}");
        for (name, change, fails, _) in CONTROLS.into_iter().filter(|control| shared || !control.3) {
            let mut model = base.clone();
            change(&mut model);
            let outcome = model.search(Some(&[fails]));
            let _ = writeln!(table, "{name}\tshared: {shared}\t{}\t{:?}", outcome.states, outcome.violated);
            assert!(outcome.violated.contains(fails), "{name}, shared: {shared}: {outcome:#?}");
        }
    }
    report("claim-model-failover", &table);
}
