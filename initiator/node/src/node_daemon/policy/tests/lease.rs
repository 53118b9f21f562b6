//! The lease of a group with a program and an address, under the default timers.

use super::*;

const START_SERVER: Action = Action::Start { resource: 0 };
const START_ADDRESS: Action = Action::Start { resource: 1 };
const STOP_ADDRESS: Action = Action::Stop { resource: 1 };

fn ms(millis: u64) -> Moment {
    Duration::from_millis(10_000 + millis)
}

/// Creates a group that is away. `address` has further keys of that resource.
fn group(address: &str) -> Group {
    let cluster = cluster(&format!(
        "resource = [{{ name = 'server', run = 'x' }}, {{ name = 'address', start = 'y', stop = 'z'{address} }}]"
    ));
    let mut group = Group::new(&cluster, Arc::new(cluster.groups[0].clone()), node(1));
    group.path(Ok(()));
    group
}

/// Claims epoch 7 at `ms(0)`, and returns the resources that start at once.
fn claim(group: &mut Group, situation: &Situation) -> Vec<Action> {
    assert!(matches!(step(group, 0, situation)[..], [Action::Claim { .. }]));
    group.claimed(ms(0), 7, true);
    actions(group)
}

fn step(group: &mut Group, millis: u64, situation: &Situation) -> Vec<Action> {
    group.plan(ms(millis), situation);
    actions(group)
}

/// Plans every 100 ms, and returns each action with its time.
fn run(group: &mut Group, from: u64, to: u64, situation: &Situation) -> Vec<(u64, Action)> {
    let timed = |at| step(group, at, situation).into_iter().map(move |action| (at, action));
    (from..=to).step_by(100).flat_map(timed).collect()
}

fn online(address: &str) -> Group {
    let mut group = group(address);
    assert_eq!(claim(&mut group, &situation("...")), [START_SERVER, START_ADDRESS], "no node is absent");
    group.started(ms(0), 0);
    group.started(ms(0), 1);
    group
}

fn isolated() -> Situation {
    Situation { quorate: false, ..situation("o--") }
}

/// Replaces the report of node b.
fn with_b(mut situation: Situation, share: Share) -> Situation {
    situation.members.get_mut(&node(2)).unwrap().groups.insert("g".into(), share);
    situation
}

#[test]
fn successor_waits_for_the_lease_of_an_absent_node() {
    let mut group = group("");
    assert_eq!(claim(&mut group, &situation(".-.")), []);
    assert_eq!((group.next_start(), group.sole_claim(ms(1299))), (Some(ms(600)), None));
    assert_eq!(run(&mut group, 100, 2000, &situation("o-.")), [(600, START_SERVER), (1300, START_ADDRESS)]);
    assert_eq!((group.next_start(), group.sole_claim(ms(2000))), (None, Some(7)));
    assert_eq!(claim(&mut self::group(", allow_overlap = true"), &situation(".-.")), [START_ADDRESS]);
}

#[test]
fn only_a_farewell_of_the_preceding_claim_ends_the_wait() {
    for (name, epoch, expected) in [("g", 6, 2), ("g", 5, 0), ("other", 6, 0)] {
        let mut group = group("");
        claim(&mut group, &situation(".-."));
        let ended = Situation { ended: [(name.to_owned(), epoch)].into(), ..situation("o-.") };
        assert_eq!(step(&mut group, 1, &ended).len(), expected, "{name} {epoch}");
    }
}

#[test]
fn wait_ends_when_the_absent_node_returns_and_is_idle() {
    let mut group = group("");
    claim(&mut group, &situation(".-."));
    assert_eq!(step(&mut group, 1, &situation("op.")), []);
    assert_eq!(step(&mut group, 2, &situation("o..")), [START_SERVER, START_ADDRESS]);
}

#[test]
fn handover_needs_no_wait_if_the_predecessor_had_finished_its_own() {
    for (phase, epoch, expected) in [(Phase::Online, 6, 2), (Phase::Starting, 6, 0), (Phase::Online, 5, 0)] {
        let mut group = group("");
        step(
            &mut group,
            0,
            &with_b(situation("..-"), Share { phase, epoch: Some(epoch), ..Share::default() }),
        );
        assert_eq!(claim(&mut group, &situation("..-")).len(), expected, "{phase:?} {epoch}");
    }
}

#[test]
fn address_does_not_start_until_stopped_on_the_other_node() {
    let mut group = group("");
    claim(&mut group, &situation(".-."));
    assert_eq!(run(&mut group, 100, 1200, &situation("o-.")), [(600, START_SERVER)]);
    let (running, stopped) = (ResourceState::Running, ResourceState::Stopped);
    for (phase, address, expected) in [
        (Phase::Online, running, None),
        (Phase::Starting, stopped, None),
        (Phase::Stopping, ResourceState::Stopping, None),
        (Phase::Stopping, stopped, Some(START_ADDRESS)),
    ] {
        let share = Share { phase, resources: vec![running, address], ..Share::default() };
        assert_eq!(
            step(&mut group, 1300, &with_b(situation("o.."), share)),
            Vec::from_iter(expected),
            "{phase:?}"
        );
    }
}

#[test]
fn quorum_alone_renews_the_lease_across_a_change_of_view() {
    let mut group = online("");
    assert_eq!(run(&mut group, 100, 5000, &situation("o..")), []);
    assert_eq!(run(&mut group, 5100, 5300, &isolated()), []);
    assert_eq!(run(&mut group, 5400, 6000, &situation("o.-")), []);
    assert_eq!(group.lease(), Lease { suspend_at: ms(6500), kill_at: ms(6800) });
}

#[test]
fn target_alone_renews_the_lease_from_when_the_check_was_sent() {
    let mut group = online("");
    group.confirmed(ms(300));
    assert_eq!(run(&mut group, 400, 1000, &isolated()), [(800, STOP_ADDRESS)]);
    assert_eq!(group.lease(), Lease { suspend_at: ms(800), kill_at: ms(3300) });
    group.stopped(ms(1000), 1, Ok(()));
    group.confirmed(ms(1050));
    assert_eq!(step(&mut group, 1100, &isolated()), [START_ADDRESS]);
}

#[test]
fn later_view_renews_the_lease_only_after_the_target_has() {
    let claiming = with_b(situation("o.."), Share { phase: Phase::Claiming, ..Share::default() });
    for (interruption, until) in [(isolated(), 1000), (claiming, 100)] {
        let mut group = online(", allow_overlap = true");
        run(&mut group, 100, until, &interruption);
        run(&mut group, until + 100, 2000, &situation("o.."));
        assert_eq!(group.lease().suspend_at, ms(500));
        group.confirmed(ms(2000));
        run(&mut group, 2100, 3000, &situation("o.."));
        assert_eq!(group.lease().suspend_at, ms(3500));
    }
}

#[test]
fn resource_that_needs_quorum_stops_although_the_target_confirms() {
    let mut group = online(", needs_quorum = true");
    assert_eq!(step(&mut group, 100, &isolated()), []);
    assert_eq!(step(&mut group, 110, &situation("o.-")), []);
    group.confirmed(ms(300));
    assert_eq!(step(&mut group, 310, &isolated()), [STOP_ADDRESS]);
    group.stopped(ms(320), 1, Ok(()));
    group.confirmed(ms(1490));
    assert_eq!(step(&mut group, 1500, &isolated()), [], "the server runs on");
    assert_eq!(step(&mut group, 1600, &situation("o..")), [START_ADDRESS]);
}
