//! Tests of placement, failure handling and the order of operators' commands.

mod blocks;
mod lease;
mod rivals;
mod simulation;

use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::name::{InitiatorPort, Isid};

use super::failures::Failures;
use super::group::Group;
use super::*;
use crate::cluster::keys::{NodeId, Origin};
use crate::node_daemon::outcome::{Exit, ResourceError};
use crate::node_daemon::settings;
use crate::node_daemon::settings::ClusterSettings;
use crate::node_daemon::status::Status;

fn node(number: u16) -> NodeId {
    NodeId::new(number).unwrap()
}

fn cluster(more: &str) -> ClusterSettings {
    let text = format!(
        r#"
        cluster = "lab"
        join_wait = "0s"
        node = [
            {{ name = "a", addresses = ["127.0.0.1:1"] }},
            {{ name = "b", addresses = ["127.0.0.1:2"] }},
            {{ name = "c", addresses = ["127.0.0.1:3"] }},
        ]
        [[group]]
        name = "g"
        nodes = ["a", "b", "c"]
        lun = [{{ url = "iscsi://127.0.0.1/iqn.2026-11.org.example:lab/0" }}]
        {more}
        "#
    );
    settings::parse("test", &text).unwrap_or_else(|error| panic!("{error}"))
}

/// Builds a cluster state from one character per node: `.` eligible, `p` no path, `f` group failed there, `l`
/// leaving, `d` drained, `-` not a member. `o`, `F`, `L` and `D` are like `.`, `f`, `l` and `d`, with the
/// group online on that node.
fn situation(nodes: &str) -> Situation {
    let mut situation = Situation { quorate: true, complete: true, ..Situation::default() };
    for (number, letter) in (1..).zip(nodes.chars()) {
        let fitness = match letter {
            'p' => Eligibility::NoPath,
            'f' | 'F' => Eligibility::Failed,
            _ => Eligibility::Able,
        };
        let phase = if "oFLD".contains(letter) { Phase::Online } else { Phase::Away };
        let standing = if "lL".contains(letter) { Standing::Leaving } else { Standing::Ready };
        if "dD".contains(letter) {
            situation.wishes.set_drained(node(number), true, node(1));
        }
        if letter != '-' {
            let groups = [("g".to_owned(), Share { phase, fitness, ..Share::default() })].into();
            situation.members.insert(node(number), Report { standing, groups, ..Report::default() });
        }
    }
    situation
}

#[test]
fn short_form_of_node_report_omits_error_messages() {
    let failed = Share { fitness: Eligibility::Failed, epoch: Some(7), trouble: None, ..Share::default() };
    let explained = Share { trouble: Some("x".repeat(1 << 20)), ..failed.clone() };
    let report = |share| Report { groups: [("g".to_owned(), share)].into(), ..Report::default() };
    assert_eq!(Report::of(&report(explained).in_short().bytes()), Some(report(failed)));
}

#[test]
fn all_nodes_choose_the_same_owner() {
    let cluster = cluster("");
    // Each row: the states of nodes a, b and c, the operator's placement, and the expected owner.
    let table = [
        ("...", Place::Anywhere, Some(1)),
        ("-..", Place::Anywhere, Some(2)),
        (".o.", Place::Anywhere, Some(2)),
        ("p..", Place::Anywhere, Some(2)),
        ("fp.", Place::Anywhere, Some(3)),
        ("fpf", Place::Anywhere, None),
        ("-oF", Place::Anywhere, Some(2)),
        ("..F", Place::Anywhere, Some(1)),
        ("..L", Place::Anywhere, Some(1)),
        ("--L", Place::Anywhere, None),
        ("d..", Place::Anywhere, Some(2)),
        ("D..", Place::Anywhere, Some(2)),
        ("Dff", Place::Anywhere, Some(1)),
        ("dff", Place::Anywhere, None),
        ("o..", Place::On(3), Some(3)),
        ("o.-", Place::On(3), Some(1)),
        ("o.f", Place::On(3), Some(1)),
        ("-.f", Place::On(3), Some(2)),
        ("o..", Place::Nowhere, None),
        ("...", Place::On(9), Some(1)),
    ];
    for (nodes, wish, expected) in table {
        let mut situation = situation(nodes);
        situation.wishes.set_place("g", wish, node(1));
        for (me, report) in &situation.members {
            let placement = choose(&cluster.groups[0], &situation, *me, &report.groups["g"]);
            assert_eq!(placement.owner.map(NodeId::number), expected, "{nodes} {wish:?}: wrong on node {me}");
        }
    }
}

#[test]
fn shared_group_stays_on_its_current_nodes() {
    let cluster = cluster("nodes_at_once = 2");
    let table = [
        ("...", "ab"),
        ("..o", "ac"),
        ("-..", "bc"),
        ("opo", "ac"),
        ("ooo", "ab"),
        ("do.", "bc"),
        ("Dff", "a"),
        ("fp-", ""),
    ];
    for (nodes, expected) in table {
        let situation = situation(nodes);
        let mine = |(me, report): (&NodeId, &Report)| {
            let placement = choose(&cluster.groups[0], &situation, *me, &report.groups["g"]);
            assert_eq!(placement.holder, None, "a shared group has an exclusive holder");
            (placement.owner == Some(*me)).then(|| ["", "a", "b", "c"][usize::from(me.number())])
        };
        let owners: String = situation.members.iter().filter_map(mine).collect();
        assert_eq!(owners, expected, "{nodes}");
    }
}

/// Creates the first group's state machine on node 1, with a path to its LUNs and all three nodes as members.
fn planned(cluster: &ClusterSettings, now: Moment) -> Group {
    let mut group = Group::new(cluster, Arc::new(cluster.groups[0].clone()), node(1));
    group.path(Ok(()));
    group.plan(now, &situation("..."));
    group
}

#[test]
fn departed_node_is_fenced_from_shared_luns_only_once() {
    let cluster = cluster("nodes_at_once = 3");
    let now = Duration::from_secs(5);
    let mut group = planned(&cluster, now);
    assert_eq!(actions(&mut group), [Action::Claim { over: None }]);
    group.claimed(now, 7, true);
    for (nodes, expected) in [("o..", None), ("o-.", Some(2)), ("o-.", None), ("o..", None), ("o.-", Some(3))]
    {
        group.confirmed(now);
        group.plan(now, &situation(nodes));
        let fences = expected.map(|number| Action::Fence { node: node(number) });
        assert_eq!(actions(&mut group), Vec::from_iter(fences), "{nodes}");
    }
}

#[test]
fn node_without_quorum_releases_newly_claimed_shared_luns() {
    let cluster = cluster("nodes_at_once = 3\nresource = [{ name = \"server\", run = \"x\" }]");
    let now = Duration::from_secs(5);
    for (is_member, expected) in [(true, Action::Start { resource: 0 }), (false, Action::Release)] {
        let mut group = planned(&cluster, now);
        assert_eq!(actions(&mut group), [Action::Claim { over: None }]);
        group.claimed(now, 7, is_member);
        assert_eq!(actions(&mut group), [expected]);
    }
}

#[test]
fn latest_operator_command_wins_regardless_of_merge_order() {
    let (mut a, mut b) = (DesiredState::default(), DesiredState::default());
    a.set_place("g", Place::On(1), node(1));
    b.set_place("g", Place::On(2), node(2));
    b.pardon("g");
    b.set_drained(node(3), true, node(2));
    let mut both = a.clone();
    assert!(both.merge(&b) && !both.merge(&a) && !both.merge(&b));
    assert!(a.merge(&b) && !b.merge(&a));
    assert_eq!(a, both);
    assert_eq!((a.place("g"), a.pardons("g"), a.drained(node(3))), (Place::On(2), 1, true));
    // A newer command wins even if it comes from a lower-numbered node. Node numbers only break ties.
    a.set_place("g", Place::Nowhere, node(1));
    assert!(b.merge(&a));
    assert_eq!(b.place("g"), Place::Nowhere);
}

#[test]
fn majority_partition_wins_if_operator_commands_conflict() {
    let [before, after] = [7, 8].map(|round| (round << 12) | 1);
    let mut others = DesiredState::default();
    others.set_place("g", Place::On(1), UpdateOrigin { node: node(1), view: before });
    let mut cut_off = others.clone();
    for place in [Place::On(3), Place::On(2), Place::Anywhere] {
        cut_off.set_place("g", place, UpdateOrigin { node: node(3), view: before });
    }
    others.set_place("g", Place::Nowhere, UpdateOrigin { node: node(1), view: after });
    assert!(!others.merge(&cut_off) && cut_off.merge(&others));
    assert_eq!(cut_off.place("g"), Place::Nowhere);
    // Membership view numbers start over if all nodes lose their state. A new operator command must then take
    // effect despite its lower view number.
    cut_off.set_place("g", Place::On(2), UpdateOrigin { node: node(3), view: 1 });
    assert!(others.merge(&cut_off));
}

#[test]
fn operator_commands_for_unconfigured_groups_and_nodes_are_pruned() {
    let (mut wishes, mut kept) = (DesiredState::default(), DesiredState::default());
    for (group, number) in [("g", 3), ("removed", 9)] {
        wishes.set_place(group, Place::Nowhere, node(1));
        wishes.pardon(group);
        wishes.set_drained(node(number), true, node(1));
        if group == "g" {
            kept = wishes.clone();
        }
    }
    wishes.prune(&cluster(""));
    assert_eq!(wishes, kept);
}

#[test]
fn retry_delay_of_a_repeatedly_failing_group_doubles() {
    let cluster = cluster("restarts = 2\nretry_after = \"10s\"");
    let group = &cluster.groups[0];
    let mut failures = Failures::default();
    let mut now = Duration::from_secs(100);
    for expected in [10, 20, 40] {
        assert_eq!(failures.record(now, group), Verdict::Restart(now), "the first restart is immediate");
        let Verdict::Restart(later) = failures.record(now, group) else { panic!("two restarts") };
        assert!(later > now);
        assert_eq!(failures.record(now, group), Verdict::GiveUp(now + Duration::from_secs(expected)));
        assert!(failures.banned(now + Duration::from_secs(expected - 1)));
        now += Duration::from_secs(expected);
        assert!(!failures.banned(now));
    }
    // Failures that are far apart cause no ban, and a long time online resets the count.
    for _ in 0..10 {
        now += group.restart_window;
        assert_eq!(failures.record(now, group), Verdict::Restart(now));
    }
    failures.online_since(now, now + group.restart_window, group);
    now += group.restart_window * 2;
    failures.record(now, group);
    failures.record(now, group);
    assert_eq!(failures.record(now, group), Verdict::GiveUp(now + Duration::from_secs(10)));
}

#[test]
fn largest_node_report_fits_the_membership_payload_limit() {
    let held = Some(Held { key: u64::MAX, disk: u32::MAX });
    let share = Share {
        migration: None,
        migration_failure: Some(MigrationFailure { stamp: u32::MAX, reason: String::new() }),
        phase: Phase::Starting,
        fitness: Eligibility::Failed,
        epoch: Some(u32::MAX),
        wants: held,
        disowns: held,
        resources: vec![ResourceState::Running; crate::limits::RESOURCES_MAX],
        through: Some(4095),
        trouble: None,
        luns: vec![u32::MAX; usize::from(crate::limits::SLOTS_MAX) / crate::limits::GROUPS_MAX],
        obstacle: Some(String::new()),
    };
    // A node that takes part in a migration neither wants a claim nor disowns one.
    let attempt = Attempt { from: 4095, to: 4095, epoch: u32::MAX, number: u32::MAX };
    let migration = Some(Migration { attempt, step: MigrationStep::Failed, progress: None });
    let migrating = Share { migration, wants: None, disowns: None, ..share.clone() };
    assert!(serde_json::to_vec(&migrating).unwrap().len() <= serde_json::to_vec(&share).unwrap().len());
    let mut report = Report { cgroups: true, config: u32::MAX, ..Report::default() };
    for number in 0..crate::limits::GROUPS_MAX {
        let name = format!("{number:064}");
        report.wishes.set_place(&name, Place::On(4095), node(4095));
        report.wishes.pardon(&name);
        report.wishes.set_cold_move(&name);
        report.wishes.note_claim(
            &name,
            super::desired_state::LastClaim::new(u32::MAX, node(4095), u32::MAX, u32::MAX),
        );
        report.groups.insert(name, share.clone());
    }
    for number in (1..=4095).rev().take(crate::limits::NODES_MAX) {
        report.wishes.set_drained(node(number), false, node(4095));
        report.wishes.set_cold_drain(node(number));
        report.wishes.set_configuration(node(number), u32::MAX, node(4095));
        let isid = Isid([0xff; 6]);
        let name = "iqn.2026-11.org.example:node".parse().unwrap();
        report.wishes.set_origin(node(number), Origin::of(&InitiatorPort { name, isid }));
    }
    let report = report.in_short();
    let bytes = report.bytes();
    // The report's counters (versions of operator commands, and counts of cleared failures) grow over time.
    // Allow nine more digits for each counter.
    let orders = 2 * (crate::limits::GROUPS_MAX + crate::limits::NODES_MAX);
    let longest = bytes.len() + 9 * orders;
    assert!(longest <= crate::limits::PEER_STATE_LEN_MAX, "{longest} bytes");
    assert_eq!(Report::of(&bytes), Some(report));
    assert_eq!(Report::of(b"{\"s\":\"q\"}"), None);
}

fn actions(group: &mut Group) -> Vec<Action> {
    std::iter::from_fn(|| group.poll_action()).collect()
}

#[test]
fn resources_follow_dependency_order() {
    let cluster = cluster(
        r#"resource = [
            { name = "server", run = "x", after = ["files", "address"] },
            { name = "address", start = "x" },
            { name = "files", start = "x" },
        ]"#,
    );
    let names: Vec<_> = cluster.groups[0].resources.iter().map(|resource| resource.name.as_str()).collect();
    assert_eq!(names, ["address", "files", "server"]);
    let now = Duration::from_secs(5);
    let mut group = planned(&cluster, now);
    assert_eq!(actions(&mut group), [Action::Claim { over: None }]);
    group.claimed(now, 7, true);
    assert_eq!(actions(&mut group), [Action::Start { resource: 0 }, Action::Start { resource: 1 }]);
    group.started(now, 1);
    assert_eq!(actions(&mut group), []);
    group.started(now, 0);
    assert_eq!(actions(&mut group), [Action::Start { resource: 2 }]);
    group.started(now, 2);
    assert_eq!(group.share(now).phase, Phase::Online);

    // When a dependency fails, the dependent resource stops first, and then both start again.
    group.failed(now, 1, &Exit::Code(1).into(), false);
    assert_eq!(actions(&mut group), [Action::Stop { resource: 2 }]);
    group.stopped(now, 2, Ok(()));
    assert_eq!(actions(&mut group), [Action::Stop { resource: 1 }]);
    group.stopped(now, 1, Ok(()));
    assert_eq!(actions(&mut group), [Action::Start { resource: 1 }]);
    group.started(now, 1);
    assert_eq!(actions(&mut group), [Action::Start { resource: 2 }]);

    // Draining the node while the last resource is starting stops that resource too.
    let mut drained = situation("...");
    drained.wishes.set_drained(node(1), true, node(1));
    group.plan(now, &drained);
    assert_eq!(actions(&mut group), [Action::Stop { resource: 2 }]);
    group.started(now, 2);
    group.stopped(now, 2, Ok(()));
    assert_eq!(actions(&mut group), [Action::Stop { resource: 0 }, Action::Stop { resource: 1 }]);
    group.stopped(now, 0, Ok(()));
    group.stopped(now, 1, Err(ResourceError::Unkillable));
    assert_eq!(actions(&mut group), [Action::Kill { again: false }]);
    group.killed(now);
    assert_eq!(actions(&mut group), [Action::Release]);
    group.released(now, "");
    assert!(group.is_away());
}

#[test]
fn resource_start_is_cancelled_if_its_dependency_fails() {
    let cluster = cluster(
        r#"resource = [{ name = "files", start = "x" }, { name = "server", run = "x", after = ["files"] }]"#,
    );
    let now = Duration::from_secs(5);
    let mut group = planned(&cluster, now);
    group.claimed(now, 7, true);
    group.started(now, 0);
    actions(&mut group);
    group.failed(now, 0, &Exit::Code(1).into(), false);
    assert_eq!(actions(&mut group), [Action::Stop { resource: 1 }]);
    // Resource 1 failed only because its dependency did, so this does not count as a second failure.
    group.failed(now, 1, &Exit::Code(1).into(), false);
    group.stopped(now, 1, Ok(()));
    assert_eq!(actions(&mut group), [Action::Stop { resource: 0 }]);
    group.stopped(now, 0, Ok(()));
    assert_eq!(actions(&mut group), [Action::Start { resource: 0 }]);
}

/// Creates a group whose processes are being killed after a failed stop, and that will then restart on the
/// same node.
fn killed_to_start_again(now: Duration) -> Group {
    let cluster = cluster(r#"resource = [{ name = "r", start = "true", stop = "false" }]"#);
    let mut group = planned(&cluster, now);
    group.claimed(now, 1, true);
    group.started(now, 0);
    group.failed(now, 0, &Exit::Code(1).into(), false);
    group.stopped(now, 0, Err(ResourceError::Unkillable));
    assert_eq!(actions(&mut group).last(), Some(&Action::Kill { again: true }));
    group
}

/// The LUN becomes unreachable while the group is being killed before a restart. After `path_wait`, the node
/// gives up the group instead of restarting it.
#[test]
fn path_loss_cancels_a_pending_local_restart_of_the_group() {
    let now = Duration::from_secs(5);
    let mut group = killed_to_start_again(now);
    group.suspended();
    group.plan(now, &situation("o.."));
    assert_eq!(actions(&mut group), []);
    group.plan(now + group.spec().path_wait, &situation("o.."));
    assert_eq!(actions(&mut group), [Action::Kill { again: false }]);
}

#[test]
fn operator_stop_command_cancels_a_pending_group_restart() {
    let now = Duration::from_secs(5);
    let mut group = killed_to_start_again(now);
    let mut stopped = situation("o..");
    stopped.wishes.set_place("g", Place::Nowhere, node(1));
    group.plan(now, &stopped);
    assert_eq!(actions(&mut group), [Action::Kill { again: false }]);
}

#[test]
fn hung_watchdog_process_is_killed_before_resources_restart() {
    let cluster = cluster(r#"resource = [{ name = "a", run = "x" }, { name = "b", run = "x" }]"#);
    let now = Duration::from_secs(5);
    let mut group = planned(&cluster, now);
    group.claimed(now, 1, true);
    group.started(now, 0);
    actions(&mut group);
    group.abandoned(now, "it hangs");
    assert_eq!(actions(&mut group), [Action::Kill { again: true }]);
    group.failed(now, 1, &Exit::Code(1).into(), false);
    group.confirmed(now + cluster.self_fence / 2);
    group.plan(now + cluster.self_fence / 2, &situation("o.."));
    assert_eq!(actions(&mut group), []);
    group.killed(now + cluster.self_fence / 2);
    assert_eq!(actions(&mut group), [Action::Start { resource: 0 }, Action::Start { resource: 1 }]);
}

/// A node that has left the cluster is preempted without consent. A key of another cluster is never
/// preempted.
#[test]
fn cluster_member_is_not_preempted_without_its_consent() {
    let cluster = cluster("");
    let now = Duration::from_secs(5);
    let key = |number, cluster| {
        let key = crate::cluster::keys::ClaimKey {
            cluster,
            node: node(number),
            kind: crate::cluster::keys::KeyKind::Exclusive,
            epoch: 3,
        };
        key.key()
    };
    let theirs = key(2, cluster.tag);
    let held = |key: lunkeep_common::scsi::persistent::Key| Held { key: key.0, disk: 7 };
    let mut group = planned(&cluster, now);
    group.refused(now, &Refusal::Held(held(theirs)));
    assert_eq!(actions(&mut group), [Action::Claim { over: None }]);
    // The node that holds the claim is still a member and has not offered it for preemption, so do not
    // preempt it.
    group.plan(now, &situation("..."));
    assert_eq!(actions(&mut group), []);
    assert_eq!(group.share(now).wants, Some(held(theirs)));
    // Node 2's consent to preemption applies to one disk. Consent for the same reservation key on disk 8 does
    // not allow preempting it on disk 7.
    for (disk, expected) in [(8, None), (7, Some(Action::Claim { over: Some(theirs) }))] {
        let mut answered = situation("...");
        let share = answered.members.get_mut(&node(2)).unwrap().groups.get_mut("g").unwrap();
        share.disowns = Some(Held { disk, ..held(theirs) });
        group.plan(now, &answered);
        assert_eq!(actions(&mut group), Vec::from_iter(expected));
    }
    // Once node 2 has left the cluster, its reservation key is preempted without consent.
    group.refused(now, &Refusal::Held(held(theirs)));
    group.plan(now, &situation(".-."));
    assert_eq!(actions(&mut group), [Action::Claim { over: Some(theirs) }]);
    // A reservation key that belongs to another cluster is never preempted.
    let strange = key(2, std::num::NonZeroU16::new(cluster.tag.get() ^ 1).unwrap());
    group.refused(now, &Refusal::Held(held(strange)));
    group.plan(now, &situation(".-."));
    assert_eq!(actions(&mut group), []);
    assert!(group.share(now).trouble.unwrap().contains("does not belong to this cluster"));
}

#[test]
fn error_for_lost_reservations_suggests_a_recovery_command() {
    let (cluster, now) = (cluster(""), Duration::from_secs(5));
    let mut group = planned(&cluster, now);
    group.refused(now, &Refusal::Forgotten);
    let trouble = group.share(now).trouble.unwrap_or_default();
    assert!(trouble.contains(&format!("--cluster {:x} --force", cluster.tag)), "{trouble}");
    assert!(trouble.contains("iscsi://127.0.0.1:3260/iqn.2026-11.org.example:lab/0"), "{trouble}");
}

#[test]
fn recovery_command_is_withdrawn_once_a_member_runs_the_group() {
    let (cluster, now) = (cluster(""), Duration::from_secs(5));
    let mut group = planned(&cluster, now);
    group.refused(now, &Refusal::Namesake("node 2".into()));
    group.plan(now, &situation("..."));
    assert!(group.share(now).trouble.unwrap().contains("--force"));
    let mut running = situation(".o.");
    running.members.get_mut(&node(2)).unwrap().groups.get_mut("g").unwrap().epoch = Some(2);
    group.plan(now, &running);
    assert_eq!(group.share(now).trouble, None);
}

#[test]
fn node_does_not_allow_preemption_of_a_disk_it_is_using() {
    let (cluster, now) = (cluster(""), Duration::from_secs(100));
    let kind = crate::cluster::keys::KeyKind::Exclusive;
    let key = crate::cluster::keys::ClaimKey { cluster: cluster.tag, node: node(2), kind, epoch: 1 }.key().0;
    let held = Held { key, disk: 7 };
    let mut wanted = situation("...");
    wanted.members.get_mut(&node(1)).unwrap().groups.get_mut("g").unwrap().wants = Some(held);
    for (in_use, disowns) in [(vec![], Some(held)), (vec![8], Some(held)), (vec![8, 7], None)] {
        wanted.in_use = in_use.into_iter().collect();
        let mut group = Group::new(&cluster, Arc::new(cluster.groups[0].clone()), node(2));
        group.answer(&wanted);
        assert_eq!(group.share(now).disowns, disowns, "{:?}", wanted.in_use);
    }
}

#[test]
fn status_shows_newer_owner_if_two_nodes_report_a_group() {
    let cluster = cluster("");
    let mut situation = situation("oo.");
    for (number, epoch) in [(1, 3), (2, 4)] {
        let share = situation.members.get_mut(&node(number)).unwrap().groups.get_mut("g").unwrap();
        share.epoch = Some(epoch);
    }
    let status = Status::build(&cluster, node(1), Some(1), &situation, &Absent::default());
    assert_eq!(status.groups[0].node.as_deref(), Some("b"));
}

#[test]
fn resource_failure_is_not_counted_if_the_lun_was_preempted() {
    let cluster = cluster("restarts = 0\nresource = [{ name = \"server\", run = \"x\" }]");
    let now = Duration::from_secs(5);
    let mut group = planned(&cluster, now);
    group.claimed(now, 7, true);
    group.started(now, 0);
    group.failed(now, 0, &Exit::Code(1).into(), false);
    assert_eq!(group.share(now).fitness, Eligibility::Failed);
    group.lost(now, "another node has taken it");
    assert_eq!(group.share(now).fitness, Eligibility::Able);
    group.killed(now);
    group.released(now, "");
    actions(&mut group);

    let now = now + crate::limits::CLAIM_PAUSE;
    group.plan(now, &situation("..."));
    group.claimed(now, 9, true);
    assert_eq!(actions(&mut group), [Action::Claim { over: None }, Action::Start { resource: 0 }]);
}

#[test]
fn repeated_claim_failure_bans_the_group_from_the_node() {
    let cluster = cluster("restarts = 1");
    let mut now = Duration::from_secs(5);
    let mut group = Group::new(&cluster, Arc::new(cluster.groups[0].clone()), node(1));
    group.path(Ok(()));
    for fitness in [Eligibility::Able, Eligibility::Failed] {
        group.plan(now, &situation("..."));
        assert_eq!(actions(&mut group), [Action::Claim { over: None }]);
        group.refused(now, &Refusal::Failed("the medium stalls".into()));
        assert_eq!(group.share(now).fitness, fitness);
        now += crate::limits::CLAIM_PAUSE;
    }
    group.plan(now, &situation("f.."));
    assert_eq!(actions(&mut group), []);
}

#[test]
fn newly_started_node_waits_for_preferred_nodes_before_claiming() {
    let mut cluster = cluster("");
    cluster.join_wait = Duration::from_secs(5);
    let now = Duration::from_secs(5);
    let mut group = Group::new(&cluster, Arc::new(cluster.groups[0].clone()), node(2));
    group.path(Ok(()));
    for (nodes, expected) in
        [("-..", None), ("p..", None), ("...", None), ("p..", Some(Action::Claim { over: None }))]
    {
        group.plan(now, &situation(nodes));
        assert_eq!(actions(&mut group), Vec::from_iter(expected), "{nodes}");
    }
}

#[test]
fn group_status_is_unknown_while_an_absent_node_may_run_it() {
    let cluster = cluster("");
    let share = |phase, epoch| Share { phase, epoch, ..Share::default() };
    let report = |share| Report { groups: [("g".to_owned(), share)].into(), ..Report::default() };
    let had = report(share(Phase::Online, Some(3)));
    let ended = Report { standing: Standing::Leaving, ..report(Share::default()) };
    let mut reported = report(Share::default());
    reported.wishes.set_place("g", Place::Nowhere, node(1));
    let state = |absent: &mut Absent, last: &Report, situation: &Situation| {
        absent.update(&cluster, situation, |_| Some(last));
        Status::build(&cluster, node(1), Some(1), situation, absent).groups[0].state.clone()
    };
    // Each case has the last report that node `b` sent before it disappeared, and the expected group status.
    for (last, expected) in [
        (&had, "unknown"),
        (&report(Share::default()), "unknown"),
        (&ended, "offline"),
        (&reported, "offline"),
    ] {
        assert_eq!(state(&mut Absent::default(), last, &situation(".-.")), expected, "{last:?}");
    }

    let mut absent = Absent::default();
    let mut succeeded = situation("o-.");
    for (epoch, expected) in [(2, "unknown"), (4, "offline")] {
        let group = succeeded.members.get_mut(&node(1)).unwrap().groups.get_mut("g").unwrap();
        group.epoch = Some(epoch);
        assert_eq!(state(&mut absent, &had, &succeeded), "online");
        assert_eq!(state(&mut absent, &had, &situation(".-.")), expected, "after epoch {epoch}");
    }
    // After a loss of quorum the state is unknown again, because the absent node may have joined a majority
    // and started the group.
    state(&mut absent, &had, &Situation { quorate: false, ..situation(".--") });
    assert_eq!(state(&mut absent, &had, &situation(".-.")), "unknown");

    let mut ordered = situation("...");
    ordered.wishes = reported.wishes.clone();
    assert_eq!(state(&mut absent, &had, &ordered), "unknown", "before members received the stop command");
    ordered.members.values_mut().for_each(|report| report.wishes = reported.wishes.clone());
    assert_eq!(state(&mut absent, &had, &ordered), "down");
}

/// After a takeover, the former owner rejoins with an old report that says that it still runs the group.
#[test]
fn outdated_node_report_makes_group_status_unknown() {
    let cluster = cluster("");
    let with_epochs = |nodes, epochs: [Option<u32>; 3]| {
        let mut situation = situation(nodes);
        for (id, report) in &mut situation.members {
            report.groups.get_mut("g").unwrap().epoch = epochs[usize::from(id.number()) - 1];
        }
        situation
    };
    let stale = with_epochs("o..", [Some(2), None, None]);
    let mut absent = Absent::default();
    let mut state = |situation: &Situation| {
        absent.update(&cluster, situation, |id| stale.members.get(&id));
        Status::build(&cluster, node(3), Some(1), situation, &absent).groups.remove(0).state
    };
    assert_eq!(state(&stale), "online");
    assert_eq!(state(&with_epochs("-o.", [None, Some(3), None])), "online");
    // Node a is a member again, but its report is still the one from before the takeover.
    assert_eq!(state(&stale), "unknown");
    assert_eq!(state(&with_epochs("o..", [Some(4), None, None])), "online");
}

#[test]
fn shared_group_waits_while_no_node_has_a_path() {
    let (cluster, now) = (cluster("nodes_at_once = 3"), Duration::from_secs(5));
    for (others_paused, expected) in [(true, None), (false, Some(Action::Kill { again: false }))] {
        let mut group = planned(&cluster, now);
        group.claimed(now, 1, true);
        group.suspended();
        actions(&mut group);
        let mut situation = situation("ooo");
        for report in situation.members.values_mut().filter(|_| others_paused) {
            report.groups.insert("g".into(), group.share(now));
        }
        group.plan(now, &situation);
        group.plan(now + group.spec().path_wait, &situation);
        assert_eq!(actions(&mut group), Vec::from_iter(expected));
    }
}
