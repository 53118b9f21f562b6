//! Tests of claims and locks: cluster simulations that run the initiator's state machines against the
//! target's device server, and tests with real processes.

mod background;
mod contention;
mod handover;
mod identity;
mod interruptions;
mod layouts;
mod leases;
mod locks;
mod messages;
mod node;
mod paths;
mod processes;
mod program;
mod redirect;
mod release;
mod sabotage;
mod san;
mod signals;
mod simulated;
mod sockets;
mod standby;
mod standby_rig;
mod supervision;
mod takeovers;
mod target;
mod world;

use lunkeep_tests::simulation::runs::{Findings, check_invariants, expect_violation};

use sabotage::Sabotage;
use world::{Plan, run};

const NONE: Sabotage = Sabotage {
    no_drain: false,
    no_reset: false,
    forgets_reservations: false,
    login_leaves_tasks: false,
    no_abort_before_resend: false,
    keeps_old_writes: false,
    leaves_by_release: false,
    unregisters_unknown: false,
    no_record: false,
    ignores_permits: false,
};

/// Three nodes, exclusive claims, all fault types.
const EXCLUSIVE: Plan = Plan { nodes: 3, faults: true, shared: false, members: false, sabotage: NONE };

fn check_cluster_sizes(what: &str, plan: Plan, sizes: &[(usize, [u64; 2])]) -> Findings {
    let mut total = Findings::default();
    for &(nodes, runs) in sizes {
        total.add(check_invariants(what, &format!("{nodes} nodes"), runs, |seed| {
            run(Plan { nodes, ..plan }, seed)
        }));
    }
    total
}

#[test]
fn no_stale_or_lost_writes() {
    let sizes = [(3, [30, 20_000]), (5, [15, 10_000]), (16, [3, 2_000])];
    let total = check_cluster_sizes("claims under faults", EXCLUSIVE, &sizes);
    assert!(["lost", "resumed", "parked", "refused"].into_iter().all(|what| total[what] > 0), "{total}");
}

#[test]
fn node_in_majority_eventually_claims_lun() {
    let sizes = [(3, [5, 20_000]), (5, [2, 10_000]), (16, [0, 1_000])];
    let total = check_cluster_sizes("whole clusters", Plan { members: true, ..EXCLUSIVE }, &sizes);
    assert!(total["views"] > 0 && total["claims"] > 0, "{total}");
}

#[test]
fn planned_move_causes_no_io_errors() {
    let total =
        check_cluster_sizes("planned moves", Plan { faults: false, ..EXCLUSIVE }, &[(3, [10, 2_000])]);
    assert!(total["parked"] > 0 && total["refused"] == 0 && total["lost"] == 0, "{total}");
}

#[test]
fn shared_claims_fence_safely() {
    let sizes = [(3, [40, 15_000]), (5, [20, 5_000]), (16, [0, 1_000])];
    let total = check_cluster_sizes("shared claims under faults", Plan { shared: true, ..EXCLUSIVE }, &sizes);
    assert!(["fenced", "lost", "resumed", "parked"].into_iter().all(|what| total[what] > 0), "{total}");
}

#[test]
fn target_fences_node_that_keeps_writing_after_losing_claim() {
    // A node that ignores the revocation of its write permits may overwrite its own acknowledged write with
    // an older write. The target cannot prevent that, so tolerate violations of P2, but of no other property.
    let plan = Plan { sabotage: NO_PERMITS, ..EXCLUSIVE };
    check_invariants("claims: permits are ignored", "3 nodes", [8, 5_000], |seed| {
        let found = run(plan, seed);
        let own = found.wrong.as_ref().is_some_and(|what| what.starts_with("P2"));
        if own { Findings::default() } else { found }
    });
}

const NO_PERMITS: Sabotage = Sabotage { ignores_permits: true, ..NONE };

/// Negative controls, as (description, safeguards to disable, property that must fail). If a second safeguard
/// would hide the failure, it is disabled too.
const CONTROLS: [(&str, Sabotage, &str); 9] = [
    ("fences do not drain in-flight I/O", Sabotage { no_drain: true, ..NONE }, "P1"),
    ("no LUN reset after winning the reservation", Sabotage { no_reset: true, ..NONE }, "P1"),
    ("a login leaves tasks running", Sabotage { login_leaves_tasks: true, ..NONE }, "P2"),
    ("writes are resent without an abort", Sabotage { no_abort_before_resend: true, ..NONE }, "P2"),
    ("a new claim resends the previous claim's writes", Sabotage { keeps_old_writes: true, ..NONE }, "P1"),
    ("no claim record", Sabotage { no_record: true, ..NONE }, "P3"),
    ("restarts lose reservations, no permits", Sabotage { forgets_reservations: true, ..NO_PERMITS }, "P1"),
    ("nodes leave by RELEASE, no permits", Sabotage { leaves_by_release: true, ..NO_PERMITS }, "P"),
    (
        "nodes unregister after an unknown outcome, no permits",
        Sabotage { unregisters_unknown: true, ..NO_PERMITS },
        "P",
    ),
];

#[test]
fn disabling_a_safeguard_violates_claim_invariants() {
    let title = "claims: runs until the oracle misses a safeguard";
    for (name, sabotage, promise) in CONTROLS {
        expect_violation(title, name, promise, |seed| run(Plan { sabotage, ..EXCLUSIVE }, seed));
    }
    let shared = Plan { shared: true, sabotage: Sabotage { no_drain: true, ..NONE }, ..EXCLUSIVE };
    expect_violation(title, "shared-claim fences do not drain in-flight I/O", "P", |seed| run(shared, seed));
}
