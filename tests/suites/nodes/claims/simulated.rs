//! Simulations of path failover and of LUN changes, each with negative controls.

use lunkeep_tests::simulation::runs::{check_invariants, expect_violation};

use super::EXCLUSIVE;
use super::world::{Layouts, Paths, Plan, Safeguard, Variant, run_variant};

const SHARED: Plan = Plan { shared: true, ..EXCLUSIVE };

fn with_paths(paths: Paths) -> Variant {
    Variant { paths: Some(paths), ..Variant::default() }
}

#[test]
fn path_failover_is_safe_while_acquiring_holding_or_parking_lun() {
    for (name, plan) in [("exclusive", EXCLUSIVE), ("shared", SHARED)] {
        let run = |seed| run_variant(plan, with_paths(Paths::Safely), seed);
        let total = check_invariants("claims with path failover", name, [20, 10_000], run);
        let seen = ["moves while claiming", "moves while owning", "moves while parking", "resumed", "lost"];
        assert!(seen.into_iter().all(|what| total[what] > 0), "{total}");
    }
}

#[test]
fn claim_survives_path_failover_without_other_faults() {
    for (name, plan) in [("exclusive", EXCLUSIVE), ("shared", SHARED)] {
        let run = |seed| run_variant(Plan { faults: false, ..plan }, with_paths(Paths::Safely), seed);
        let total = check_invariants("path failover without other faults", name, [8, 3_000], run);
        // Check that path failovers actually occurred. The simulation itself fails if a node loses its claim
        // other than while parking the LUN.
        assert!(total["moves while owning"] > 0, "{total}");
    }
}

#[test]
fn disabling_a_path_failover_safeguard_violates_invariants() {
    let title = "path failover: runs until the oracle misses a safeguard";
    for (name, paths, promise) in [
        ("the new path is registered blindly", Paths::RegisteringBlindly, "P1"),
        ("the old path stays registered", Paths::WithoutEviction, "P2"),
    ] {
        expect_violation(title, name, promise, |seed| run_variant(SHARED, with_paths(paths), seed));
    }
}

fn with_layouts(legacy_nodes: usize, without: Option<Safeguard>) -> Variant {
    Variant { paths: Some(Paths::Safely), layouts: Some(Layouts { legacy_nodes, without }) }
}

#[test]
fn whole_disk_claims_survive_faults() {
    for (name, plan, legacy_nodes) in [
        ("exclusive", EXCLUSIVE, 0),
        ("exclusive, mixed", EXCLUSIVE, 1),
        ("exclusive, mixed, 5 nodes", Plan { nodes: 5, ..EXCLUSIVE }, 2),
        ("shared, mixed", SHARED, 1),
    ] {
        let run = |seed| run_variant(plan, with_layouts(legacy_nodes, None), seed);
        let total = check_invariants("whole-disk claims under faults", name, [20, 5_000], run);
        assert!(["whole-disk claims", "grown", "reset"].into_iter().all(|what| total[what] > 0), "{total}");
        assert_eq!(total["claims of release 0.1.0"] > 0, legacy_nodes > 0, "{total}");
        assert_eq!(total["last-MiB claims"] > 0, legacy_nodes > 0, "{total}");
    }
}

/// Regression seed: after a CLEAR, a node's delayed write of the claim record reaches the medium during that
/// node's next claim attempt, which has a lower epoch.
#[test]
fn claim_invariants_hold_if_claim_record_write_arrives_late() {
    assert_eq!(run_variant(EXCLUSIVE, with_layouts(1, None), 11_000_068).wrong, None);
}

/// Regression seed: a node's own stale key at another target port has a different disk layout than the key of
/// the node that shares the LUN.
#[test]
fn stale_key_with_other_layout_does_not_block_shared_claims() {
    assert_eq!(run_variant(SHARED, with_layouts(1, None), 168_378_137_635_625_838).wrong, None);
}

#[test]
fn clear_resolves_layout_conflict_left_by_failed_node() {
    let found = run_variant(SHARED, with_layouts(1, None), 6_654_196_182_220_414_737);
    assert_eq!((found["layout conflicts"], found.wrong), (1, None));
}

/// Regression seeds: a stale write is admitted after a CLEAR. In the first run it lands while the next claim
/// waits for it. In the second it overwrites a write whose acknowledgement is still in transit.
#[test]
fn oracle_accepts_writes_admitted_after_clear() {
    assert_eq!(run_variant(EXCLUSIVE, Variant::default(), 11_820_249_915_983_844_145).wrong, None);
    assert_eq!(run_variant(EXCLUSIVE, with_layouts(0, None), 2_420_036_294_034_791_913).wrong, None);
}

#[test]
fn disabling_a_whole_disk_safeguard_violates_invariants() {
    let title = "whole-disk claims: runs until the oracle misses a safeguard";
    for (name, plan, without, promise) in [
        ("no metadata area", EXCLUSIVE, Safeguard::Area, "P3"),
        ("a copy of the record in the last MiB", EXCLUSIVE, Safeguard::RecordOutside, "M1"),
        ("no guard against release 0.1.0", EXCLUSIVE, Safeguard::Guard, "M2"),
        ("no guard against release 0.1.0, shared", SHARED, Safeguard::Guard, "M3"),
        ("no content identifier", EXCLUSIVE, Safeguard::ContentCheck, "M4"),
    ] {
        let variant = with_layouts(usize::from(without == Safeguard::Guard), Some(without));
        expect_violation(title, name, promise, |seed| run_variant(plan, variant, seed));
    }
}

/// Regression seed: a node loses its session between getting a permit and sending the write.
#[test]
fn permitted_write_is_sent_after_reconnect() {
    assert_eq!(run_variant(SHARED, with_layouts(1, None), 17_327_826_207_504_165_276).wrong, None);
}
