//! Resources with `needs_quorum`.

use super::*;

const START_ADDRESS: Action = Action::Start { resource: 1 };

fn ms(millis: u64) -> Moment {
    Duration::from_millis(10_000 + millis)
}

/// Creates a group with two resources: `server`, which is running, and `address`, which has `needs_quorum`
/// and has not started. The group's LUNs were claimed at `ms(0)`.
fn claimed(nodes: &str) -> Group {
    let cluster = cluster(
        r#"resource = [{ name = "server", run = "x" }, { name = "address", start = "y", needs_quorum = true }]"#,
    );
    let mut group = Group::new(&cluster, Arc::new(cluster.groups[0].clone()), node(1));
    group.path(Ok(()));
    assert_eq!(step(&mut group, 0, &situation(nodes)), [Action::Claim { over: None }]);
    group.claimed(ms(0), 7, true);
    assert_eq!(actions(&mut group), [Action::Start { resource: 0 }]);
    group.started(ms(0), 0);
    group
}

fn step(group: &mut Group, millis: u64, situation: &Situation) -> Vec<Action> {
    group.plan(ms(millis), situation);
    actions(group)
}

fn online() -> Group {
    let mut group = claimed("...");
    assert_eq!(
        step(&mut group, 0, &situation("o..")),
        [START_ADDRESS],
        "the start was delayed although no node is absent"
    );
    group.started(ms(0), 1);
    group
}

fn isolated() -> Situation {
    Situation { quorate: false, ..situation("o--") }
}

#[test]
fn resource_start_is_delayed_after_a_node_disappears() {
    let mut group = claimed(".-.");
    assert_eq!(step(&mut group, 699, &situation("o-.")), []);
    assert_eq!(step(&mut group, 700, &situation("o-.")), [START_ADDRESS]);
}

#[test]
fn resource_does_not_start_until_stopped_on_the_other_node() {
    let mut group = claimed("...");
    let (running, stopped) = (ResourceState::Running, ResourceState::Stopped);
    for (phase, address, expected) in [
        (Phase::Online, running, None),
        (Phase::Starting, stopped, None),
        (Phase::Stopping, ResourceState::Stopping, None),
        (Phase::Stopping, stopped, Some(START_ADDRESS)),
    ] {
        let mut situation = situation("o..");
        let share = Share { phase, resources: vec![running, address], ..Share::default() };
        situation.members.get_mut(&node(2)).unwrap().groups.insert("g".into(), share);
        assert_eq!(step(&mut group, 1, &situation), Vec::from_iter(expected), "{phase:?}");
    }
}

#[test]
fn resource_survives_membership_change_but_stops_on_quorum_loss() {
    let mut group = online();
    assert_eq!(step(&mut group, 100, &isolated()), []);
    assert_eq!(step(&mut group, 110, &situation("o.-")), []);
    assert_eq!(step(&mut group, 310, &isolated()), [Action::Stop { resource: 1 }]);
    group.stopped(ms(320), 1, Ok(()));
    assert_eq!(step(&mut group, 1500, &isolated()), [], "the server runs on");
    assert_eq!(step(&mut group, 1600, &situation("o..")), [START_ADDRESS]);
}

#[test]
fn watchdog_lease_is_shorter_while_a_resource_needs_quorum() {
    assert_eq!(claimed("...").lease(), ms(3000));
    assert_eq!(online().lease(), ms(800));
}
