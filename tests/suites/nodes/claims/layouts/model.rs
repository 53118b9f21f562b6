//! Exhaustive check of the layout model, with a negative control for each safeguard.

use std::collections::BTreeSet;

use lunkeep_model::layout::{EPOCHS_INCREASE, Layouts, SIZE_KEPT, VOLUME_INTACT};

#[test]
fn claims_never_overwrite_or_hide_user_data() {
    let outcome = Layouts::BASE.search(None);
    assert!(outcome.complete && outcome.violated.is_empty() && outcome.unseen.is_empty(), "{outcome:?}");
}

#[test]
fn disabling_a_safeguard_violates_invariants() {
    let base = Layouts::BASE;
    for (model, property) in [
        (Layouts { rereads_capacity: false, ..base }, VOLUME_INTACT),
        (Layouts { distrusts_leftovers: false, ..base }, VOLUME_INTACT),
        (Layouts { rejects_released: false, ..base }, VOLUME_INTACT),
        (Layouts { refuses_growth: false, ..base }, VOLUME_INTACT),
        (Layouts { metadata_area: false, ..base }, EPOCHS_INCREASE),
        (Layouts { follows_keys: false, ..base }, SIZE_KEPT),
    ] {
        let outcome = model.search(None);
        assert!(outcome.violated.is_superset(&BTreeSet::from([property])), "{model:?}: {outcome:?}");
    }
}
