//! A failed stop blocks the group.

use super::*;

const NOW: Moment = Duration::from_secs(5);
const RESOURCE: &str = r#"resource = [{ name = "r", start = "x", stop = "y" }]"#;

fn failure() -> [Cleaned; 1] {
    [Cleaned {
        resource: Some("r".into()),
        result: Err(ResourceError::Unkillable),
        consequence: Consequence::Reset,
    }]
}

/// Replans the group as the daemon does. Returns node `a`'s `Block` entry, which shows whether a failed stop
/// there prevents failover.
fn step(group: &mut Group, wishes: &mut DesiredState) -> Block {
    group.plan(NOW, &Situation { wishes: wishes.clone(), ..situation("...") });
    group.publish_block(wishes);
    wishes.block("g", node(1))
}

/// Returns node a's state after the first `stop` has failed during a move of the group to node b.
fn stopping(resource: &str) -> (Group, DesiredState) {
    let (mut group, mut wishes) = (planned(&cluster(resource), NOW), DesiredState::default());
    group.claimed(NOW, 1, true);
    group.started(NOW, 0);
    wishes.set_place("g", Place::On(2), node(2));
    assert_eq!(step(&mut group, &mut wishes), Block::Cleared);
    group.stopped(NOW, 0, Err(ResourceError::Unkillable));
    (group, wishes)
}

/// Like `stopping`, but the retry of `stop` has failed too, and the LUNs are released.
fn failed(resource: &str) -> (Group, DesiredState) {
    let (mut group, mut wishes) = stopping(resource);
    group.cleaned(NOW, &failure());
    group.killed(NOW);
    group.released(NOW, "");
    step(&mut group, &mut wishes);
    (group, wishes)
}

fn finish_cleanup(group: &mut Group, outcome: &[Cleaned]) {
    group.cleaned(NOW, outcome);
    group.killed(NOW);
}

fn b_claims(situation: &Situation) -> bool {
    let cluster = cluster(RESOURCE);
    let mut group = Group::new(&cluster, Arc::new(cluster.groups[0].clone()), node(2));
    group.path(Ok(()));
    group.plan(NOW, situation);
    actions(&mut group) == [Action::Claim { over: None }]
}

fn with_report(group: &Group, wishes: DesiredState) -> Situation {
    let mut situation = Situation { wishes, ..situation("...") };
    situation.members.get_mut(&node(1)).unwrap().groups.insert("g".into(), group.share(NOW));
    situation
}

#[test]
fn successful_retry_of_a_failed_stop_unblocks_the_group() {
    let (mut group, mut wishes) = stopping(RESOURCE);
    assert_eq!(step(&mut group, &mut wishes), Block::Active);
    finish_cleanup(&mut group, &[]);
    assert_eq!(step(&mut group, &mut wishes), Block::Cleared);
}

#[test]
fn failed_stop_prevents_failover_unless_configured_to_move() {
    let moving = RESOURCE.replace(" }", r#", on_stop_failure = "move" }"#);
    for (resource, claims) in [(RESOURCE, false), (&moving, true)] {
        let (group, wishes) = failed(resource);
        assert_eq!(b_claims(&with_report(&group, wishes.clone())), claims);
        let stored = serde_json::from_slice(&serde_json::to_vec(&wishes).unwrap()).unwrap();
        assert_eq!(b_claims(&Situation { wishes: stored, ..situation("-..") }), claims);
    }
}

#[test]
fn blocked_group_state_round_trips_through_json() {
    let stored = r#"{"b":{"g":{"1":{"v":1,"b":1,"t":"a","i":7},"2":{"v":2,"b":3,"t":"w"},"3":{"v":2,"b":3,"t":"c"}}}}"#;
    let wishes: DesiredState = serde_json::from_str(stored).unwrap();
    assert_eq!(
        [1, 2, 3].map(|id| wishes.block("g", node(id))),
        [Block::Active, Block::Waived, Block::Cleared]
    );
    assert_eq!(wishes.block_boot("g", node(1)), Some(7));
    assert_eq!(serde_json::to_string(&wishes).unwrap(), stored);
}

/// The failed node also reports `Phase::Stopping`, and that alone must prevent a takeover.
#[test]
fn failed_stop_prevents_failover_even_without_a_block_entry() {
    assert!(!b_claims(&with_report(&failed(RESOURCE).0, DesiredState::default())));
}

/// The group is unblocked only if the new daemon succeeds in stopping the leftover resources.
#[test]
fn daemon_restart_alone_does_not_clear_a_failed_stop() {
    for (outcome, expected) in [(&failure()[..], Block::Active), (&[], Block::Cleared)] {
        let (cluster, mut wishes) = (cluster(RESOURCE), failed(RESOURCE).1);
        let mut group = Group::new(&cluster, Arc::new(cluster.groups[0].clone()), node(1));
        group.clean();
        assert_eq!(step(&mut group, &mut wishes), Block::Active);
        finish_cleanup(&mut group, outcome);
        assert_eq!(step(&mut group, &mut wishes), expected);
    }
}

/// A reboot unblocks the group at once. After only a daemon restart, the group stays blocked until its
/// leftover resources have been stopped.
#[test]
fn node_reboot_clears_a_failed_stop() {
    let (cluster, mut raised) = (cluster(RESOURCE), DesiredState::default());
    raised.raise_block("g", node(1), crc32c::crc32c(b"first"));
    for (boot, expected) in [("first", Block::Active), ("second", Block::Cleared)] {
        let mut wishes = raised.clone();
        let mut group = Group::new(&cluster, Arc::new(cluster.groups[0].clone()), node(1)).with_boot(boot);
        assert_eq!(step(&mut group, &mut wishes), expected);
        assert_eq!(group.poll_cleanup().is_some_and(|request| request.assume_started), boot == "first");
        finish_cleanup(&mut group, &[]);
        assert_eq!(step(&mut group, &mut wishes), Block::Cleared);
    }
}

/// To end the retries, the operator must run `unblock` and then `start`, which clears the group's failures.
#[test]
fn operator_can_cancel_retries_of_a_failing_stop_command() {
    let (mut group, mut wishes) = failed(RESOURCE);
    wishes.pardon("g");
    assert_eq!(step(&mut group, &mut wishes), Block::Active);
    assert_eq!(group.poll_cleanup(), Some(CleanupRequest { abandon: [].into(), assume_started: true }));
    finish_cleanup(&mut group, &failure());

    wishes.set_block("g", node(1), Block::Waived, node(3));
    assert_eq!(step(&mut group, &mut wishes), Block::Waived);
    assert!(b_claims(&with_report(&group, wishes.clone())), "the retry is not waited for");
    assert_eq!(group.poll_cleanup(), Some(CleanupRequest::default()));
    finish_cleanup(&mut group, &failure());
    assert_eq!(step(&mut group, &mut wishes), Block::Waived);
    assert_eq!((group.poll_cleanup(), group.share(NOW).fitness), (None, Eligibility::Failed));

    wishes.pardon("g");
    step(&mut group, &mut wishes);
    assert_eq!(group.poll_cleanup().unwrap().abandon, ["r".to_owned()].into());
    finish_cleanup(&mut group, &[]);
    assert_eq!(step(&mut group, &mut wishes), Block::Cleared);
}

#[test]
fn node_is_ineligible_while_stopping_leftover_resources() {
    let cluster = cluster(RESOURCE);
    let mut group = Group::new(&cluster, Arc::new(cluster.groups[0].clone()), node(1));
    group.path(Ok(()));
    group.clean();
    assert_ne!(group.share(NOW).fitness, Eligibility::Able);
    finish_cleanup(&mut group, &[]);
    assert_eq!(group.share(NOW).fitness, Eligibility::Able);
}

#[test]
fn delayed_unblock_command_does_not_clear_a_newer_failure() {
    let mut own = failed(RESOURCE).1;
    let mut remote = own.clone();
    own.set_block("g", node(1), Block::Cleared, node(1));
    own.set_block("g", node(1), Block::Active, node(1));
    remote.set_block("g", node(1), Block::Waived, node(3));
    assert!(!own.blocks_known_to(&remote, node(1)));
    assert!(!own.merge(&remote) && remote.merge(&own));
    assert!(remote.block("g", node(1)) == Block::Active && own.blocks_known_to(&remote, node(1)));
}

#[test]
fn group_does_not_move_after_a_resource_fails_to_stop() {
    // A failed stop on node `a` blocks the group, and an operator has requested a move to node `c`.
    for (keys, nodes, expected) in [
        ("", "-..", ""),
        ("", "-o.", "b"),
        ("", "-D.", "b"),
        ("nodes_at_once = 2", "-o.", "b"),
        ("nodes_at_once = 2", "...", "b"),
        ("nodes_at_once = 2", "-oo", "bc"),
    ] {
        let (cluster, mut situation) = (cluster(keys), situation(nodes));
        situation.wishes.merge(&failed(RESOURCE).1);
        situation.wishes.set_place("g", Place::On(3), node(3));
        let owns = |(me, report): (&NodeId, &Report)| {
            let placement = choose(&cluster.groups[0], &situation, *me, &report.groups["g"]);
            (placement.owner == Some(*me)).then(|| cluster.name_of(*me))
        };
        assert_eq!(situation.members.iter().filter_map(owns).collect::<String>(), expected, "{keys} {nodes}");
    }
}

#[test]
fn shared_group_starts_on_new_node_only_after_old_node_stops() {
    let process = r#"resource = [{ name = "r", run = "x" }]"#;
    for (resource, nodes, expected) in
        [(RESOURCE, "Do.", "b"), (RESOURCE, "do.", "bc"), (RESOURCE, "DD.", ""), (process, "Do.", "bc")]
    {
        let (cluster, situation) = (cluster(&format!("nodes_at_once = 2\n{resource}")), situation(nodes));
        let owns = |(me, report): (&NodeId, &Report)| {
            let placement = choose(&cluster.groups[0], &situation, *me, &report.groups["g"]);
            (placement.owner == Some(*me)).then(|| cluster.name_of(*me))
        };
        assert_eq!(situation.members.iter().filter_map(owns).collect::<String>(), expected, "{nodes}");
    }
}

#[test]
fn failed_stop_is_forgotten_when_node_is_removed_from_group() {
    let (mut cluster, mut wishes) = (cluster(RESOURCE), failed(RESOURCE).1);
    wishes.prune(&cluster);
    assert_eq!(wishes.blockers("g").count(), 1);
    cluster.groups[0].nodes.remove(0);
    wishes.prune(&cluster);
    assert_eq!(wishes.blockers("g").count(), 0);
}

#[test]
fn status_still_shows_failed_stop_after_the_node_disappears() {
    let (group, wishes) = failed(RESOURCE);
    for (situation, resource) in [
        (with_report(&group, wishes.clone()), "broken"),
        (Situation { wishes, ..situation("-..") }, "unknown"),
    ] {
        let status = Status::build(&cluster(RESOURCE), node(2), Some(1), &situation, &Absent::default());
        let group = &status.groups[0];
        assert_eq!((&*group.state, group.node.as_deref()), ("blocked", Some("a")));
        assert_eq!(group.resources[0].state, resource);
        assert!(group.explain_block().unwrap().contains("cluster unblock g a"));
    }
}
