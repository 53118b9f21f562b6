//! Exhaustive check of a claim on two disks, and of the obvious ways to join two claims.

use std::fmt::Write as _;

use lunkeep_model::several::{EPOCHS_INCREASE, Fence, HEALTHY_OWNER_KEPT, NO_DEADLOCK, Order, Several};
use lunkeep_tests::report::{long_tier, table as report};

/// A negative control: its name, the function that disables a safeguard, and the property that must then fail.
type Control = (&'static str, fn(&mut Several), &'static str);

const CONTROLS: [Control; 5] = [
    ("two standbys are awaited together", |model| model.order = Order::Any, NO_DEADLOCK),
    ("each node follows its own list", |model| model.order = Order::Listed, NO_DEADLOCK),
    ("the second disk is taken by force", |model| model.fence = Fence::Always, HEALTHY_OWNER_KEPT),
    ("no confirmation after the last disk", |model| model.confirms = false, EPOCHS_INCREASE),
    ("the epoch is that of the first disk listed", |model| model.highest_epoch = false, EPOCHS_INCREASE),
];

#[test]
fn two_disks_have_one_owner_only_with_all_safeguards_enabled() {
    let base = if long_tier() { Several::base(3, 8) } else { Several::base(2, 6) };
    let mut table = String::new();
    for fence in [Fence::Silent, Fence::Confirmed] {
        let outcome = Several { fence, ..base }.search(None);
        let _ = writeln!(table, "base\t{fence:?}\t{}", outcome.states);
        assert!(outcome.complete && outcome.violated.is_empty() && outcome.unseen.is_empty(), "{outcome:#?}");
    }
    for (name, change, fails) in CONTROLS {
        let mut model = base;
        change(&mut model);
        let outcome = model.search(Some(&[fails]));
        let _ = writeln!(table, "{name}\t{}\t{:?}", outcome.states, outcome.violated);
        assert!(outcome.violated.contains(fails), "{name}: {outcome:#?}");
    }
    report("claim-model-several", &table);
}
