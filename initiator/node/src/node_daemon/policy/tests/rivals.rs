//! Nodes and commands that compete with this node's.

use super::*;
use crate::cluster::keys::{ClaimKey, KeyKind};

/// Whether node a takes the LUN back from c, which has fenced it. `before` is what a saw until then.
fn takes_back(before: &Situation, after: &Situation) -> bool {
    let at = |millis: u64| Duration::from_millis(10_000 + millis);
    let cluster = cluster("");
    let mut group = Group::new(&cluster, Arc::new(cluster.groups[0].clone()), node(1));
    group.path(Ok(()));
    group.plan(at(0), &situation("..-"));
    group.claimed(at(0), 7, true);
    group.confirmed(at(100));
    group.plan(at(200), before);
    group.lost(at(300), "fenced");
    group.killed(at(300));
    group.released(at(300), "");
    drop(actions(&mut group));
    let key = ClaimKey { cluster: cluster.tag, node: node(3), kind: KeyKind::Exclusive, epoch: 8 }.key();
    (4..50).any(|tick| {
        group.plan(at(tick * 100), after);
        let asked = actions(&mut group);
        group.refused(at(tick * 100), &Refusal::Held(Held { key: key.0, disk: 0 }));
        asked.contains(&Action::Claim { over: Some(key) })
    })
}

#[test]
fn node_that_was_fenced_despite_its_quorum_does_not_fence_back() {
    let without_c = situation("..-");
    assert!(!takes_back(&without_c, &without_c));
    assert!(takes_back(&Situation { quorate: false, ..situation(".--") }, &without_c), "a was isolated");
    assert!(takes_back(&situation("..."), &without_c), "c was a member");
    let mut started = without_c.clone();
    started.wishes.pardon("g");
    assert!(takes_back(&without_c, &started), "an operator ran `cluster start`");
}

/// The placement after node c's `write` has crossed an operator's `stop` on node a.
fn after_crossing_a_stop(write: impl Fn(&mut DesiredState)) -> Place {
    let mut on_c = DesiredState::default();
    on_c.set_place("g", Place::Anywhere, node(2));
    let mut on_a = on_c.clone();
    on_a.set_place("g", Place::Nowhere, node(1));
    write(&mut on_c);
    on_a.merge(&on_c);
    on_c.merge(&on_a);
    assert_eq!(on_a, on_c);
    on_a.place("g")
}

#[test]
fn trial_moves_lose_to_a_command_that_they_cross() {
    let trials =
        |wishes: &mut DesiredState| (1..9).for_each(|to| wishes.amend_place("g", Place::On(to), true));
    assert_eq!(after_crossing_a_stop(trials), Place::Nowhere);
}

#[test]
fn negative_control_ordinary_move_overrides_a_command_that_it_crosses() {
    assert_eq!(after_crossing_a_stop(|wishes| wishes.set_place("g", Place::On(2), node(3))), Place::On(2));
}

#[test]
fn each_amendment_replaces_the_last_even_when_its_counter_runs_out() {
    let mut wishes = DesiredState::default();
    let mut peer = wishes.clone();
    for count in 0..40_000_u16 {
        let is_trial = count % 3 > 0;
        wishes.amend_place("g", Place::On(count % 2), is_trial);
        peer.merge(&wishes);
        assert_eq!((peer.place("g"), peer.is_on_trial("g")), (Place::On(count % 2), is_trial));
    }
    assert_eq!(peer.revision("g"), 1);
}
