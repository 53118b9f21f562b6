//! Locks on a shared LUN: the initiator's state machine against the target's device server.

mod content;
mod life;
mod node;
mod processes;
mod world;

use lunkeep_tests::simulation::runs::{Findings, check_invariants, expect_violation};

use world::run;

/// The safeguard that a run disables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Missing {
    Nothing,
    ReadBack,
    Versions,
    Fence,
    Drain,
    UniqueKeys,
    ReadOrder,
    RecoveryLock,
    RecoveryMarker,
    WaitForWrites,
}

const CONTROLS: [(&str, Missing); 9] = [
    ("a timed-out lock write is assumed to have succeeded", Missing::ReadBack),
    ("blocks are compared without their versions", Missing::Versions),
    ("locks are broken without a fence", Missing::Fence),
    ("fences do not drain in-flight I/O", Missing::Drain),
    ("a node reuses its key after a restart", Missing::UniqueKeys),
    ("keys are read before the locks", Missing::ReadOrder),
    ("no recovery lock", Missing::RecoveryLock),
    ("completed recovery is not recorded", Missing::RecoveryMarker),
    ("locks are released with a write in flight", Missing::WaitForWrites),
];

#[test]
fn locks_are_exclusive_and_eventually_granted() {
    let mut total = Findings::default();
    for (nodes, runs) in [(3, [10, 15_000]), (5, [4, 5_000]), (16, [1, 1_000])] {
        let row = format!("{nodes} nodes");
        total.add(check_invariants("locks under faults", &row, runs, |seed| {
            run(nodes, Missing::Nothing, seed)
        }));
    }
    assert!(["written", "lost", "recovered", "replayed"].into_iter().all(|what| total[what] > 0), "{total}");
}

#[test]
fn disabling_a_safeguard_violates_lock_invariants() {
    for (name, missing) in CONTROLS {
        let title = "locks: runs until the oracle misses a safeguard";
        // Few seeds trigger these violations. To save time, skip ahead to the first default seed that does.
        let offset = match missing {
            Missing::Versions => 166,
            Missing::Drain => 35,
            Missing::Fence => 17,
            Missing::ReadOrder => 15,
            Missing::RecoveryMarker => 11,
            Missing::RecoveryLock => 7,
            _ => 0,
        };
        expect_violation(title, name, "safety", |seed| run(3, missing, seed.wrapping_add(offset)));
    }
}
