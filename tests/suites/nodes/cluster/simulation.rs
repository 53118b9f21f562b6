//! Randomized simulations of whole clusters, with node crashes and freezes, partitions, path loss, resource
//! failures, operator commands and changes of the file.

use std::collections::BTreeSet;
use std::time::Duration;

use lunkeep_initiator::cluster::keys::NodeId;
use lunkeep_initiator_node::node_daemon::policy::{DesiredState, Place};
use lunkeep_initiator_node::node_daemon::settings::{Isolated, PathLost};
use lunkeep_tests::report::long_tier;
use lunkeep_tests::simulation::runs::{Findings, check_invariants, expect_violation};

use super::world::{Without, World};

/// Cluster sizes as (nodes, groups).
const SIZES: [(usize, usize); 4] = [(3, 2), (3, 5), (5, 4), (16, 2)];

/// Runs one seed: a period of faults, then a quiet period in which every group must recover.
fn simulate(seed: u64, without: Without) -> Findings {
    simulate_with(seed, without, &SIZES, inject_fault)
}

fn simulate_with(
    seed: u64,
    without: Without,
    sizes: &[(usize, usize)],
    inject_fault: fn(&mut World),
) -> Findings {
    let (nodes, groups) = sizes[usize::try_from(seed % sizes.len() as u64).unwrap()];
    let mut world = World::new(seed, nodes, groups, without);
    world.run(Duration::from_secs(8));
    world.steps_per_failure = 1000;
    world.pauses_between_luns = true;
    for _ in 0..12 {
        inject_fault(&mut world);
        let pause = world.sim.random.below(6000);
        world.run(Duration::from_millis(pause));
    }
    settle(world)
}

/// Ends all faults, and checks that every group recovers.
fn settle(mut world: World) -> Findings {
    let groups = world.spec.groups.len();
    world.steps_per_failure = 0;
    world.pauses_between_luns = false;
    world.failed_paths.clear();
    world.failing_stops.clear();
    for id in world.ids() {
        world.recover_daemon(id);
        world.set_partition(id, 0);
        world.update_desired(id, |wishes| (0..groups).for_each(|group| wishes.pardon(&format!("g{group}"))));
        for node in world.ids() {
            world.update_desired(id, |wishes| wishes.set_drained(node, false, id));
        }
    }
    for group in 0..groups {
        let first = world.ids()[0];
        world.update_desired(first, |wishes| {
            // Let the group run anywhere. Repeat the command to raise its version number, so that it
            // overrides all earlier operator commands.
            for _ in 0..20 {
                wishes.set_place(&format!("g{group}"), Place::Anywhere, first);
            }
        });
    }
    // Run until every group is online on the right number of nodes in four consecutive checks.
    let (mut wrong, mut calm) = (None, 0);
    for _ in 0..18 {
        world.run(Duration::from_secs(5));
        wrong = (0..groups).find_map(|group| placement_error(&world, group));
        calm = if wrong.is_none() { calm + 1 } else { 0 };
        if calm == 4 {
            break;
        }
    }
    if let Some(wrong) = wrong {
        world.sim.wrong(wrong);
    }
    world.sim.found
}

/// Describes the problem if a group is online on the wrong number of nodes.
fn placement_error(world: &World, group: usize) -> Option<String> {
    let online = world.online(group).len();
    let wanted = usize::try_from(world.spec.groups[group].nodes_at_once).unwrap().min(world.spec.nodes.len());
    let state = || format!("L: g{group} is on {online} nodes, and not on {wanted}\n{}", world.state(group));
    (online != wanted).then(state)
}

fn inject_fault(world: &mut World) {
    let ids = world.ids();
    let id = ids[world.sim.random.index(ids.len())];
    let groups = world.spec.groups.len();
    let number = world.sim.random.index(groups);
    let group = format!("g{number}");
    match world.sim.random.below(9) {
        0 => world.fail_daemon(id, true),
        1 => world.fail_daemon(id, false),
        2 | 3 => ids.iter().for_each(|id| world.recover_daemon(*id)),
        4 => {
            let side = world.sim.random.below(2);
            world.set_partition(id, side);
        }
        // Toggle the node's path to one LUN, or to all.
        5 => {
            let all = world.sim.random.one_in(2);
            let paths = (0..groups).filter(|group| all || *group == number).map(|group| (id, group));
            if world.failed_paths.contains(&(id, number)) {
                let healed: BTreeSet<_> = paths.collect();
                world.failed_paths.retain(|path| !healed.contains(path));
            } else {
                world.failed_paths.extend(paths);
            }
        }
        6 => world.update_desired(id, |wishes: &mut DesiredState| {
            wishes.set_place(&group, Place::On(id.number()), id)
        }),
        7 => world.update_desired(id, |wishes: &mut DesiredState| {
            let drained = wishes.drained(id);
            wishes.set_drained(id, !drained, id);
        }),
        _ => ids.iter().for_each(|id| world.set_partition(*id, 0)),
    }
}

/// Like `inject_fault`, but can also make resources fail to stop. Such a failure lasts until its cause is
/// fixed, the node is reset or an operator intervenes.
fn inject_fault_or_stop_failure(world: &mut World) {
    let ids = world.ids();
    let [id, other] = [(); 2].map(|()| ids[world.sim.random.index(ids.len())]);
    let number = world.sim.random.index(world.spec.groups.len());
    let stuck =
        world.failing_stops.iter().nth(world.sim.random.index(world.failing_stops.len().max(1))).copied();
    match (world.sim.random.below(10), stuck) {
        (0 | 1, _) | (2..=6, None) => {
            world.failing_stops.extend(world.online(number).into_iter().map(|owner| (owner, number)));
            world.update_desired(id, |wishes| {
                wishes.set_place(&format!("g{number}"), Place::On(id.number()), id)
            });
        }
        (2, Some((node, _))) => world.fail_daemon(node, true),
        (3, Some((node, _))) => world.set_partition(node, 1),
        (4, Some((node, _))) => world.reset(node),
        (5, Some((node, group))) => world.unblock(node, group, other),
        (6, Some(place)) => drop(world.failing_stops.remove(&place)),
        _ => inject_fault(world),
    }
}

/// The cluster sizes to simulate. The default run takes only the smallest, which is the cheapest.
fn sizes() -> &'static [(usize, usize)] {
    if long_tier() { &SIZES } else { &SIZES[..1] }
}

#[test]
fn failed_resource_stop_keeps_group_off_other_nodes() {
    let run = |without| move |seed| simulate_with(seed, without, sizes(), inject_fault_or_stop_failure);
    let total =
        check_invariants("clusters with failed stops", "3 or more nodes", [8, 10_000], run(Without::Nothing));
    assert!(total["failed stops"] > 0, "no run covered a failed resource stop");
    let title = "clusters with failed stops: runs until the oracle misses a safeguard";
    expect_violation(title, "a failed stop does not block the group", "B: ", run(Without::Block));
}

#[test]
fn cluster_invariants_hold_under_random_faults() {
    let total = check_invariants("clusters", "3, 5 and 16 nodes", [6, 10_000], |seed| {
        simulate(seed, Without::Nothing)
    });
    assert!(total["redirected"] > 0, "no group was redirected");
}

/// Runs one seed in which an operator changes the nodes, the timers and the LUNs, and restarts nodes one at a
/// time, while the network and the paths fail.
fn simulate_changes(seed: u64, without: Without) -> Findings {
    let mut world = World::new(seed, 3, 1, without);
    world.keeps_state = true;
    world.run(Duration::from_secs(8));
    world.pauses_between_luns = true;
    for _ in 0..24 {
        change_or_fail(&mut world);
        let pause = world.sim.random.below(3000);
        world.run(Duration::from_millis(pause));
    }
    for id in all_hosts() {
        world.restart(id);
    }
    for id in world.ids() {
        world.set_partition(id, 0);
    }
    world.failed_paths.clear();
    world.pauses_between_luns = false;
    // A removed node never returns, so the operator follows the advice to declare it off.
    for _ in 0..2 {
        world.run(Duration::from_secs(5));
        let mut removed = world.ids();
        removed.retain(|id| !world.spec.nodes.contains_key(id));
        let spec = world.spec.clone();
        for id in removed {
            world.update_desired(world.ids()[0], |wishes| {
                wishes.declare_off(&spec, &spec.groups[0], id);
            });
        }
    }
    settle(world)
}

/// The hosts that a file may list.
fn all_hosts() -> Vec<NodeId> {
    (1..=5).filter_map(NodeId::new).collect()
}

fn change_or_fail(world: &mut World) {
    match world.sim.random.below(12) {
        0 => world.edit_file(|file, _| file.nodes = if file.nodes == 3 { 5 } else { 3 }),
        1 => world.edit_file(|file, random| file.heartbeat_millis = [120, 200, 400][random.index(3)]),
        2 => world.edit_file(|file, random| file.choose_luns(0, random)),
        3..=6 => {
            for id in all_hosts() {
                if world.sim.random.one_in(2) {
                    world.restart(id);
                }
            }
        }
        7 => {
            for id in world.ids() {
                let side = world.sim.random.below(2);
                world.set_partition(id, side);
            }
        }
        8 => world.failed_paths.extend(world.online(0).into_iter().map(|owner| (owner, 0))),
        _ => inject_fault(world),
    }
}

#[test]
fn group_runs_once_while_the_file_changes() {
    let total = check_invariants("clusters", "changes of the file", [16, 30_000], |seed| {
        simulate_changes(seed, Without::Nothing)
    });
    assert!(total["two quorums"] > 0, "no run had two sides with quorum");
    assert!(total["paused between LUNs"] > 0, "no node was paused between two LUNs");
}

/// Checks a scenario with all safeguards, and then expects a `violation` without one.
fn check_scenario(title: &str, scenario: fn(u64, Without) -> Findings, without: Without, violation: &str) {
    check_invariants(title, "all safeguards", [10, 1_000], |seed| scenario(seed, Without::Nothing));
    expect_violation(title, &format!("without {without:?}"), violation, |seed| scenario(seed, without));
}

/// Starts a cluster whose nodes keep their state, with its only group on node 1.
fn owned_by_first_node(seed: u64, nodes: usize, without: Without) -> World {
    let mut world = World::new(seed, nodes, 1, without);
    world.keeps_state = true;
    let first = all_hosts()[0];
    world.update_desired(first, |wishes| wishes.set_place("g0", Place::On(1), first));
    world.run(Duration::from_secs(8));
    world
}

/// The group moves from node to node, and nodes are often paused between two of its LUNs.
fn move_with_pauses(seed: u64, without: Without) -> Findings {
    let mut world = owned_by_first_node(seed, 3, without);
    world.pauses_between_luns = true;
    for id in world.ids().repeat(2) {
        world.update_desired(id, |wishes| wishes.set_place("g0", Place::On(id.number()), id));
        world.run(Duration::from_secs(8));
    }
    settle(world)
}

#[test]
fn node_that_pauses_between_luns_spares_the_next_owner() {
    check_scenario("clusters with pauses between LUNs", move_with_pauses, Without::Confirmation, "fenced");
}

/// Two nodes are added, before or after a partition that leaves the owner with the old file and a majority of it.
/// The owner also loses its path.
fn add_nodes_around_a_partition(seed: u64, without: Without) -> Findings {
    let mut world = owned_by_first_node(seed, 3, without);
    let hosts = all_hosts();
    let (unchanged, changed) = hosts.split_at(2);
    let is_heard_first = seed.is_multiple_of(2);
    world.edit_file(|file, _| file.nodes = 5);
    for &id in changed {
        world.restart(id);
    }
    if is_heard_first {
        world.run(Duration::from_secs(5));
    }
    for &id in changed {
        world.set_partition(id, 1);
    }
    world.failed_paths.insert((unchanged[0], 0));
    world.failed_paths.insert((unchanged[1], 0));
    world.run(Duration::from_secs(15));
    for id in hosts {
        world.restart(id);
    }
    settle(world)
}

#[test]
fn group_runs_once_while_two_configurations_have_quorum() {
    check_scenario("clusters with two quorums", add_nodes_around_a_partition, Without::Outsiders, "lease");
}

/// The group gets other LUNs again and again, and all nodes restart each time.
fn exchange_luns(seed: u64, without: Without) -> Findings {
    let mut world = owned_by_first_node(seed, 3, without);
    for _ in 0..4 {
        world.edit_file(|file, random| file.choose_luns(0, random));
        for id in world.ids() {
            world.restart(id);
        }
        world.run(Duration::from_secs(8));
    }
    settle(world)
}

#[test]
fn epoch_increases_whatever_is_done_to_the_list_of_luns() {
    check_scenario("clusters with changing LUNs", exchange_luns, Without::LastClaim, "epoch");
}

/// The owner and one other node restart behind a partition, with fewer nodes and a longer heartbeat interval, and
/// claim the group again. The other three know nothing of that, and take over just as the owner loses its path.
fn replace_owner_with_longer_lease(seed: u64, without: Without) -> Findings {
    let mut world = owned_by_first_node(seed, 5, without);
    let hosts = all_hosts();
    let (changed, unchanged) = hosts.split_at(2);
    world.edit_file(|file, _| {
        file.nodes = 3;
        file.heartbeat_millis = 1000;
    });
    for &id in unchanged {
        world.fail_daemon(id, false);
    }
    for &id in changed {
        world.set_partition(id, 1);
        world.restart(id);
    }
    world.run(Duration::from_secs(10));
    for &id in unchanged {
        world.recover_daemon(id);
    }
    world.run(Duration::from_millis(900));
    world.failed_paths.extend(changed.iter().map(|&id| (id, 0)));
    world.run(Duration::from_secs(10));
    world.sim.found
}

#[test]
fn successor_waits_for_the_longer_lease_of_a_node_with_other_timers() {
    check_scenario(
        "clusters with unequal timers",
        replace_owner_with_longer_lease,
        Without::RecordedLease,
        "lease",
    );
}

/// Freezes and isolates a node while it joins a shared claim, so that it registers after the others have
/// fenced it. Random faults rarely hit this window.
fn isolate_joining_node(seed: u64, without: Without) -> Findings {
    let mut world = World::new(seed, 3, 1, without);
    let joining = (0..100).find_map(|_| {
        world.run(Duration::from_millis(50));
        world.joining(0)
    });
    if let Some(id) = joining {
        world.sim.found.count("isolated");
        world.fail_daemon(id, false);
        world.set_partition(id, 1);
        world.run(Duration::from_secs(8));
        world.recover_daemon(id);
        world.run(Duration::from_secs(10));
    }
    world.sim.found
}

#[test]
fn node_isolated_while_joining_shared_claim_does_not_run_group() {
    let total = check_invariants("clusters", "isolated while joining", [40, 1_000], |seed| {
        isolate_joining_node(seed, Without::Nothing)
    });
    assert!(total["isolated"] > 0, "no run had a shared group");
}

#[test]
fn disabled_safeguards_cause_violations() {
    let title = "clusters: runs until the oracle misses a safeguard";
    let simulate = |seed, without| simulate_with(seed, without, sizes(), inject_fault);
    expect_violation(title, "no watchdog kills resources on lease expiry", "safety", |seed| {
        simulate(seed, Without::Watchdog)
    });
    expect_violation(title, "takeover does not wait for the old owner's watchdog", "safety", |seed| {
        simulate(seed, Without::TakeoverWait)
    });
    expect_violation(title, "no suspension on lease expiry", "lease", |seed| {
        simulate(seed, Without::Suspension)
    });
    expect_violation(title, "no wait for the old lease", "lease", |seed| simulate(seed, Without::LeaseWait));
    expect_violation(title, "no membership check when joining a shared claim", "safety", |seed| {
        isolate_joining_node(seed, Without::MembershipCheck)
    });
}

#[test]
fn io_uses_helper_node_until_owners_path_returns() {
    let mut seen = 0;
    for seed in 0..20 {
        let mut world = World::new(seed, 3, 1, Without::Nothing);
        if world.spec.groups[0].path_lost == PathLost::Move || world.spec.groups[0].is_shared() {
            continue;
        }
        seen += 1;
        world.run(Duration::from_secs(12));
        let [owner] = world.online(0)[..] else { panic!("run {seed}: {}", world.state(0)) };
        world.failed_paths.insert((owner, 0));
        world.run(Duration::from_secs(4));
        assert_eq!(world.sim.found["redirected"], 1, "run {seed}: {}", world.state(0));
        // Kill or freeze the helper node that carries the owner's I/O. Another helper must take over.
        let helper = world.helper(owner, 0).unwrap();
        world.fail_daemon(helper, seed % 2 == 0);
        world.run(Duration::from_secs(8));
        assert!(
            world.helper(owner, 0).is_some_and(|other| other != helper),
            "run {seed}: {}",
            world.state(0)
        );
        world.failed_paths.remove(&(owner, 0));
        world.run(Duration::from_secs(2));
        assert_eq!(
            (world.helper(owner, 0), world.sim.found["returned"]),
            (None, 1),
            "run {seed}: {}",
            world.state(0)
        );
        assert_eq!((world.online(0), world.claims[0]), (vec![owner], 1), "run {seed}: the group moved");
        assert_eq!(world.sim.found.wrong, None, "run {seed}");
    }
    assert!(seen > 5);
}

/// One node claims the LUNs of two groups with the same epoch, and thus the same reservation key. Losing the
/// path to one LUN must not move the other group.
#[test]
fn groups_with_same_reservation_key_fail_over_independently() {
    let mut seen = 0;
    for seed in 0..60 {
        let mut world = World::new(seed, 3, 2, Without::Nothing);
        let [moves, stays] = &world.spec.groups[..] else { panic!("two groups") };
        if moves.path_lost != PathLost::Move || moves.is_shared() || stays.is_shared() {
            continue;
        }
        seen += 1;
        world.run(Duration::from_secs(12));
        let owners = [world.online(0), world.online(1)].concat();
        let third = world.ids().into_iter().find(|id| !owners.contains(id)).unwrap();
        world.update_desired(third, |wishes| {
            ["g0", "g1"].iter().for_each(|group| wishes.set_place(group, Place::On(third.number()), third));
        });
        world.run(Duration::from_secs(12));
        assert_eq!((world.online(0), world.online(1)), (vec![third], vec![third]), "run {seed}");
        assert_eq!(world.claims, [2, 2], "run {seed}");
        world.failed_paths.insert((third, 0));
        world.run(Duration::from_secs(30));
        assert_eq!(world.online(1), [third], "run {seed}");
        assert!(!world.online(0).is_empty(), "run {seed}: {}", world.state(0));
        assert_eq!(world.sim.found.wrong, None, "run {seed}");
    }
    assert!(seen > 0);
}

#[test]
fn owner_without_lun_path_stops_group_when_another_node_takes_over() {
    let mut seen = 0;
    for seed in 0..20 {
        let mut world = World::new(seed, 3, 1, Without::Nothing);
        if world.spec.groups[0].is_shared() || world.spec.groups[0].isolated == Isolated::Stop {
            continue;
        }
        seen += 1;
        world.run(Duration::from_secs(12));
        let [owner] = world.online(0)[..] else { panic!("run {seed}: {}", world.state(0)) };
        world.failed_paths.insert((owner, 0));
        // Freeze the owner's daemon long enough for another node to take over, but not so long that the
        // watchdog kills the group.
        world.fail_daemon(owner, false);
        world.run(Duration::from_millis(1800));
        world.recover_daemon(owner);
        world.run(Duration::from_secs(10));
        assert_eq!(world.sim.found.wrong, None, "run {seed}");
        assert!(!world.online(0).is_empty() && world.online(0) != [owner], "run {seed}: {}", world.state(0));
    }
    assert!(seen > 0);
}

#[test]
fn fenced_member_without_path_leaves_shared_group() {
    let worlds = (0..40).map(|seed| World::new(seed, 3, 1, Without::Nothing));
    let mut seen = 0;
    for mut world in worlds.filter(|world| world.spec.groups[0].is_shared()) {
        seen += 1;
        world.run(Duration::from_secs(12));
        let node = world.online(0)[0];
        world.failed_paths.insert((node, 0));
        // Long enough to be fenced, but not for the watchdog to act.
        world.fail_daemon(node, false);
        world.run(Duration::from_millis(1500));
        world.recover_daemon(node);
        world.run(world.spec.groups[0].path_wait + Duration::from_secs(2));
        assert!(!world.online(0).contains(&node), "{}", world.state(0));
        assert_eq!(world.sim.found.wrong, None);
    }
    assert!(seen > 0);
}

#[test]
fn failing_group_backs_off() {
    let mut world = World::new(1, 3, 1, Without::Nothing);
    for id in world.ids() {
        world.failing_starts.insert((id, 0));
    }
    world.run(Duration::from_secs(600));
    let early = world.claims[0];
    world.run(Duration::from_secs(1200));
    let late = world.claims[0] - early;
    assert!(early >= 3, "expected a claim from each node, got {early} claims");
    assert!(late < early, "{early} claims in ten minutes, then {late} in twenty");
    // Stop injecting start failures on one node. The group must come online there.
    let lucky = world.ids()[1];
    world.failing_starts.remove(&(lucky, 0));
    world.update_desired(lucky, |wishes| wishes.pardon("g0"));
    world.run(Duration::from_secs(60));
    assert_eq!(world.online(0), [lucky]);
}

mod long {
    use super::*;

    /// The first two controls are the rules of release 0.2.0. Random faults need up to a thousand runs to find these.
    #[test]
    #[ignore = "long tier"]
    fn negative_control_random_changes_break_clusters_without_their_safeguards() {
        let title = "clusters with changes: runs until the oracle misses a safeguard";
        for (safeguard, violation, without) in [
            ("the first LUN gives a right to the others", "fenced", Without::Confirmation),
            ("every quorum renews the lease", "lease", Without::Outsiders),
            ("no record of the last claim", "epoch", Without::LastClaim),
        ] {
            expect_violation(title, safeguard, violation, |seed| simulate_changes(seed, without));
        }
    }
}
