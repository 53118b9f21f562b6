//! Simulates whole clusters of membership machines, with an oracle that sees all nodes at once.

mod sockets;
mod world;

use std::num::NonZeroU16;

use lunkeep_initiator::cluster::keys::NodeId;
use lunkeep_initiator::cluster::membership::{
    Config, CoordinatorRequest, Proposal, Race, Record, Reply, Timing, Verdict,
};
use lunkeep_tests::report::long_tier;
use lunkeep_tests::simulation::MS;
use lunkeep_tests::simulation::runs::{check_invariants, expect_violation};

use world::{ALL_FAULTS, Change, Plan, REINSTALLS, RESTARTS, Sabotage, TIES, run};

const NONE: Sabotage = Sabotage {
    forgets_rounds: false,
    blind_writes: false,
    clock_stops: false,
    forgets_records: false,
    skips_recovery: false,
    ignores_unlisted: false,
    ignores_other_files: false,
};

/// The duration of the fault phase.
const UNTIL: u64 = 20_000 * MS;

const TWO_NODES: Plan = Plan {
    nodes: 2,
    nonvoters: 0,
    coordinators: 1,
    coordinators_up_at: 0,
    timing: Timing::AGGRESSIVE,
    faults: ALL_FAULTS,
    until: UNTIL,
    sabotage: NONE,
    change: None,
};

#[test]
fn nodes_converge_and_never_hold_conflicting_views() {
    for (nodes, nonvoters, coordinators, runs) in [
        (2, 0, 1, [5, 6_000]),
        (2, 0, 3, [5, 6_000]),
        (3, 0, 0, [5, 6_000]),
        (3, 1, 1, [5, 6_000]),
        (4, 0, 3, [5, 6_000]),
        (5, 0, 3, [2, 4_000]),
        (16, 0, 3, [1, 400]),
    ] {
        let until = if nodes > 8 && !long_tier() { UNTIL / 4 } else { UNTIL };
        let row = format!("{nodes} nodes, {nonvoters} of them without a vote, {coordinators} coordinators");
        let total = check_invariants("membership under faults", &row, runs, |seed| {
            let timing = if seed.is_multiple_of(2) { Timing::DEFAULT } else { Timing::AGGRESSIVE };
            run(Plan { nodes, nonvoters, coordinators, timing, until, ..TWO_NODES }, seed)
        });
        // Expect a tie-break to have occurred only with two or four nodes, because larger clusters rarely
        // split into exact halves.
        let splits = coordinators > 0 && matches!(nodes, 2 | 4);
        assert!(total["views"] >= runs[0] && (total["views of halves"] > 0 || !splits), "{row}: {total}");
    }
}

/// Forces ties and immediate restarts, because random faults rarely produce them.
#[test]
fn ties_and_fast_restarts_do_not_cause_split_brain() {
    for (name, plan) in [
        ("1 of 2 nodes dies right after convergence", Plan { until: 0, ..TWO_NODES }),
        (
            "2 of 4 nodes die right after convergence",
            Plan { until: 0, nodes: 4, coordinators: 3, ..TWO_NODES },
        ),
        ("fast restarts into a partition", Plan { faults: RESTARTS, ..TWO_NODES }),
        (
            "fast restarts into a partition, with a nonvoter",
            Plan { faults: RESTARTS, nodes: 3, nonvoters: 1, ..TWO_NODES },
        ),
    ] {
        check_invariants("membership of halves", name, [12, 2_000], |seed| run(plan, seed));
    }
}

#[test]
fn reinstalled_nodes_rejoin_without_split_brain() {
    for (nodes, coordinators, faults) in [
        (2, 1, TIES),
        (2, 3, REINSTALLS),
        (3, 0, REINSTALLS),
        (4, 3, REINSTALLS),
        (4, 1, TIES),
        (5, 0, REINSTALLS),
    ] {
        let row = format!("{nodes} nodes, {coordinators} coordinators");
        let total = check_invariants("membership with lost state", &row, [4, 3_000], |seed| {
            let timing = if seed.is_multiple_of(4) { Timing::AGGRESSIVE } else { Timing::DEFAULT };
            run(Plan { nodes, coordinators, timing, faults, ..TWO_NODES }, seed)
        });
        assert!(total["reinstalls"] > 0, "{row}: {total}");
    }
}

/// The nodes form views that never reach the coordinators. One node is then reinstalled behind a partition,
/// and finds the coordinators blank.
#[test]
fn reinstall_with_blank_coordinators_causes_no_split_brain() {
    let plan = Plan { timing: Timing::DEFAULT, faults: TIES, coordinators_up_at: 6_000 * MS, ..TWO_NODES };
    for (nodes, coordinators, runs) in [(2, 1, [20, 3_000]), (2, 3, [5, 3_000]), (4, 3, [2, 1_000])] {
        let row = format!("{nodes} nodes, {coordinators} blank coordinators");
        check_invariants("membership with lost state", &row, runs, |seed| {
            run(Plan { nodes, coordinators, ..plan }, seed)
        });
    }
}

/// The coordinator is never reachable, so partitioned nodes keep losing tie-breaks until they reconnect.
#[test]
fn halves_merge_after_both_lose_the_tie_break() {
    let plan = Plan { coordinators_up_at: u64::MAX, timing: Timing::DEFAULT, ..TWO_NODES };
    for seed in 0..20 {
        assert_eq!(run(plan, seed).wrong, None, "seed {seed}");
    }
}

/// A reinstalled proposer may reuse an epoch, and must then move to a higher one.
#[test]
fn record_with_the_same_epoch_and_other_nodes_counts_as_newer() {
    let (cluster, epoch) = (NonZeroU16::MIN, 4096);
    let [a, b] = [0, 1].map(|number| NodeId::new(number).unwrap());
    let mut race =
        Race::new(cluster, Proposal { epoch, nodes: [a, b].into(), agreed: true, last_view: None }, 1);
    race.answer(&Reply::Block(Record { cluster, epoch, nodes: [a].into() }.encode(512)));
    assert_eq!(race.poll(), CoordinatorRequest::Yield);
    race.answer(&Reply::Good);
    assert_eq!(race.poll(), CoordinatorRequest::Done(Verdict { epoch, won: 0, newest: epoch + 1 }));
}

/// Regression seeds: the coordinators' record is newer than the reinstalled node's first view; and a peer
/// knows the node's old incarnation only from a state fragment.
#[test]
fn cluster_regains_failover_after_reinstall() {
    for (nodes, coordinators, seed) in [(2, 3, 335), (3, 0, 443)] {
        let plan = Plan { nodes, coordinators, timing: Timing::DEFAULT, faults: REINSTALLS, ..TWO_NODES };
        assert_eq!(run(plan, seed).wrong, None, "{nodes} nodes, seed {seed}");
    }
}

#[test]
fn negative_control_voting_right_after_reinstall_causes_split_brain() {
    let sabotage = Sabotage { skips_recovery: true, ..NONE };
    let plan = Plan { timing: Timing::DEFAULT, faults: TIES, sabotage, ..TWO_NODES };
    let title = "membership: runs until the oracle misses a safeguard";
    expect_violation(title, "a reinstalled node votes at once", "V1", |seed| run(plan, seed));
}

fn first<const NODES: u16>(config: &mut Config) {
    config.nodes.retain(|node, _| node.number() < NODES);
}

fn favour<const NODE: u16>(config: &mut Config) {
    config.nodes.insert(NodeId::new(NODE).unwrap(), 3);
}

fn changing(nodes: u16, coordinators: u8, old: fn(&mut Config), new: fn(&mut Config)) -> Plan {
    let change = Some(Change { old, new, splits: false });
    Plan { nodes, coordinators, timing: Timing::DEFAULT, change, ..TWO_NODES }
}

#[test]
fn no_order_of_restarts_with_another_configuration_gives_two_quorums() {
    for (row, plan) in [
        ("a third node is added", changing(3, 1, first::<2>, |_| {})),
        ("three nodes are added to two", changing(5, 1, first::<2>, |_| {})),
        ("the third node is removed", changing(3, 1, |_| {}, first::<2>)),
        ("three of five nodes are removed", changing(5, 1, |_| {}, first::<2>)),
        ("another node gets the majority", changing(3, 0, favour::<0>, favour::<2>)),
        ("coordinators are added", changing(4, 3, |config| config.coordinators = 1, |_| {})),
        ("the timers change", changing(2, 1, |config| config.timing = Timing::AGGRESSIVE, |_| {})),
    ] {
        check_invariants("membership with two configurations", row, [6, 500], |seed| run(plan, seed));
        let change = plan.change.map(|change| Change { splits: true, ..change });
        check_invariants("two configurations that meet after a split", row, [3, 250], |seed| {
            run(Plan { change, ..plan }, seed)
        });
    }
}

#[test]
fn negative_control_configurations_that_ignore_each_other_both_have_quorum() {
    for (name, nodes, sabotage) in [
        ("nodes ignore other configurations", 3, Sabotage { ignores_other_files: true, ..NONE }),
        ("nodes do not answer unlisted ones", 5, Sabotage { ignores_unlisted: true, ..NONE }),
    ] {
        let plan = Plan { sabotage, ..changing(nodes, 1, first::<2>, |_| {}) };
        expect_violation("membership: runs until the oracle misses a safeguard", name, "V1", |seed| {
            run(plan, seed)
        });
    }
}

const CONTROLS: [(&str, Sabotage, u16, u8); 4] = [
    ("a node forgets which epochs it used", Sabotage { forgets_rounds: true, ..NONE }, 3, 0),
    ("coordinators write without comparing", Sabotage { blind_writes: true, ..NONE }, 2, 3),
    ("coordinators forget their records", Sabotage { forgets_records: true, ..NONE }, 2, 1),
    ("a paused node's clock stops", Sabotage { clock_stops: true, ..NONE }, 3, 0),
];

#[test]
fn oracle_detects_each_disabled_safeguard() {
    for (name, sabotage, nodes, coordinators) in CONTROLS {
        let plan = Plan { nodes, coordinators, timing: Timing::DEFAULT, sabotage, ..TWO_NODES };
        expect_violation("membership: runs until the oracle misses a safeguard", name, "V", |seed| {
            run(plan, seed)
        });
    }
}
