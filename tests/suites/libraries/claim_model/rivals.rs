//! Exhaustive check of two sides with different node lists, with and without each safeguard.

use lunkeep_model::rivals::{FIRST_KEEPS, ONE_ONCE_HEARD, ONE_QUORUM, Rivals};

const PARTITIONED: Rivals = Rivals { partitions: true, ..Rivals::BASE };

#[test]
fn sides_that_hear_each_other_never_both_have_quorum() {
    let outcome = Rivals::BASE.search(None);
    assert!(outcome.complete && outcome.violated.is_empty() && outcome.unseen.is_empty(), "{outcome:#?}");
}

#[test]
fn two_quorums_of_a_partition_end_when_the_sides_meet() {
    let outcome = PARTITIONED.search(None);
    assert!(outcome.complete, "{outcome:#?}");
    assert_eq!(outcome.violated, [FIRST_KEEPS, ONE_QUORUM].into(), "{outcome:#?}");
}

#[test]
fn disabling_a_safeguard_gives_two_quorums() {
    let controls = [
        (Rivals { replies: false, ..Rivals::BASE }, ONE_QUORUM),
        (Rivals { waits_after_start: false, ..Rivals::BASE }, ONE_QUORUM),
        (Rivals { probation: false, ..Rivals::BASE }, ONE_QUORUM),
        (Rivals { yields: false, probation: false, pauses: false, ..Rivals::BASE }, ONE_ONCE_HEARD),
        (Rivals { pauses: false, ..PARTITIONED }, ONE_ONCE_HEARD),
    ];
    for (model, breaks) in controls {
        let outcome = model.search(Some(&[breaks]));
        assert!(outcome.violated.contains(breaks), "{model:?}: {outcome:#?}");
    }
}
