//! The active gateway fails while writers fill blocks with increasing numbers. No acknowledged write may be
//! lost, no stale write may land, and no path may give an outdated answer.

use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use lunkeep_initiator::Claim;
use lunkeep_tests::ceph::{Cluster, Pool};
use lunkeep_tests::network::Side;
use lunkeep_tests::report::{long_tier, table};
use rustix::process::Signal;
use serde_json::Value;

use super::group::{Group, IMAGE, NAMES, wait_for};
use super::load::{Load, stamps};
use super::questions::{Probes, session};

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Pause,
    CutFromCeph,
    CutFromInitiators,
}

const FAULTS: [Fault; 4] = [Fault::Kill, Fault::Pause, Fault::CutFromCeph, Fault::CutFromInitiators];

impl Fault {
    fn inject(self, group: &mut Group, gateway: usize) {
        match self {
            Self::Kill => group.take(gateway).kill(),
            Self::Pause => group.gateway(gateway).daemon().signal(Signal::STOP),
            Self::CutFromCeph => group.hosts[gateway].cut(Side::Storage),
            Self::CutFromInitiators => group.hosts[gateway].cut(Side::Front),
        }
    }

    /// Repairs the fault, and waits until the gateway has rejoined. By then its old Ceph client has sent all
    /// queued requests.
    fn repair(self, group: &mut Group, gateway: usize) {
        match self {
            Self::Kill => group.start(gateway),
            Self::Pause => group.gateway(gateway).daemon().signal(Signal::CONT),
            Self::CutFromCeph => group.hosts[gateway].heal(Side::Storage),
            Self::CutFromInitiators => group.hosts[gateway].heal(Side::Front),
        }
        group.settled();
    }
}

/// The setup for fencing the holder of `claim`: a second initiator has registered through the standby gateway
/// `other`, and is ready to preempt the reservation.
struct Fence {
    claim: Arc<Claim>,
    active: usize,
    other: usize,
}

impl Fence {
    fn prepare(group: &Group, round: usize) -> Self {
        let claim = Arc::new(group.claim(1));
        let active = group.pin();
        let other = (active + 1 + round % 2) % NAMES.len();
        group.operator(other, &["pr", "register"], &["--key", "1", "--ignore"]).expect_success();
        Self { claim, active, other }
    }

    fn preempt(&self, group: &Group) -> lunkeep_tests::process::Outcome {
        let victim = self.claim.claimed().status().borrow().key.unwrap().to_string();
        group.operator(
            self.other,
            &["pr", "preempt"],
            &["--key", "1", "--type", "1", "--abort", "--victim", &victim],
        )
    }
}

/// Checks that I/O continues through another gateway after `fault`, and that no gateway returns stale data.
/// Returns how long I/O paused.
fn fail_over(group: &mut Group, fault: Fault, round: usize) -> Duration {
    let claim = Arc::new(group.claim(1));
    let load = Load::start(group, &claim);
    load.wait_for_progress();
    let active = group.settled();
    let former = matches!(fault, Fault::Pause).then(|| session(group, active));
    fault.inject(group, active);
    let pause = load.wait_for_progress();
    let probes =
        Probes::prepare(round, |offset, data| group.runtime.block_on(claim.write(offset, data)).unwrap());
    let former = former.map(|peer| probes.send(peer));
    for other in (0..NAMES.len()).filter(|other| *other != active || matches!(fault, Fault::CutFromCeph)) {
        probes.send(session(group, other)).check(group);
    }
    let (acknowledged, error) = load.stop(group);
    assert!(error.is_none(), "{fault:?}: {error:?}");
    assert_eq!(stamps(group), acknowledged, "{fault:?}");
    fault.repair(group, active);
    assert_eq!(stamps(group), acknowledged, "{fault:?}: a stale write landed");
    if let Some(former) = former {
        former.check(group);
    }
    probes.send(session(group, active)).check(group);
    group.runtime.block_on(claim.park()).unwrap();
    pause
}

/// Injects `fault` into the active gateway, then fences the writer through a standby gateway. Returns how
/// long the fence took.
fn fence(group: &mut Group, fault: Fault, round: usize) -> Duration {
    let fence = Fence::prepare(group, round);
    let load = Load::start(group, &fence.claim);
    load.wait_for_progress();
    fault.inject(group, fence.active);
    // Vary the delay, so that the preemption sometimes has to evict the failed gateway itself, and sometimes
    // races with a standby gateway's takeover.
    std::thread::sleep(Duration::from_millis(round as u64 * 733 % 3000));
    let began = Instant::now();
    fence.preempt(group).expect_success();
    let (took, fenced) = (began.elapsed(), stamps(group));
    fault.repair(group, fence.active);
    wait_for("the writer learns of the fence", || {
        fence.claim.claimed().status().borrow().phase.eq(&LOST).then_some(())
    });
    let (acknowledged, _) = load.stop(group);
    assert_eq!(stamps(group), fenced, "{fault:?}: a write landed after the fence");
    assert!(
        fenced.iter().zip(&acknowledged).all(|(there, acknowledged)| there >= acknowledged),
        "{fault:?}: a write was lost"
    );
    group.operator(fence.other, &["pr", "clear"], &["--key", "1"]).expect_success();
    group.runtime.block_on(fence.claim.close());
    took
}

/// Checks that a former owner of the LUN returns no stale data. It resumes after a takeover while cut off
/// from Ceph, and so still considers itself the owner. The LUN is not claimed, because a claim's reservation
/// would reject the commands that write.
fn probe_former_owner(group: &mut Group, round: usize) {
    let active = group.pin();
    // Rename the image, so that the next owner has to open it by ID.
    let (name, renamed) = (group.pool.spec(IMAGE), group.pool.spec("renamed"));
    group.pool.rbd(&["rename", &name, &renamed]);
    let former = session(group, active);
    Fault::Pause.inject(group, active);
    Fault::CutFromCeph.inject(group, active);
    let (next, mut successor) = wait_for("the takeover", || {
        let mut others = (0..NAMES.len()).filter(|other| *other != active).map(|at| (at, session(group, at)));
        others.find_map(|(at, mut peer)| peer.is_ready(0).then_some((at, peer)))
    });
    group.ctl(next, &["gateway", "move", "0", NAMES[next]]);
    let probes = Probes::prepare(round, |offset, data| {
        assert_eq!(successor.write16(0, offset / 512, &data, 512).status, 0);
    });
    group.pool.rbd(&["rename", &renamed, &name]);
    let pending = probes.send(former);
    group.gateway(active).daemon().signal(Signal::CONT);
    assert_eq!(pending.check(group), 0);
    // Control case: send the same commands to the current owner. All succeed, except the command that
    // compares the written data with zeros.
    assert_eq!(probes.send(session(group, next)).check(group), 6);
    Fault::CutFromCeph.repair(group, active);
}

const LOST: lunkeep_initiator::cluster::claim::Phase = lunkeep_initiator::cluster::claim::Phase::Lost;

#[test]
#[ignore = "system tier"]
fn gateway_failover_loses_no_write() {
    let Some(mut group) = Group::with_network() else { return };
    let rounds = std::env::var("LUNKEEP_GATEWAY_ROUNDS")
        .map_or(if long_tier() { 25 } else { 1 }, |text| text.parse().unwrap());
    (0..rounds).for_each(|round| probe_former_owner(&mut group, rounds * FAULTS.len() + round));
    let mut report = String::new();
    for (number, fault) in FAULTS.into_iter().enumerate() {
        let round = |round| {
            let round = round * FAULTS.len() + number;
            (fail_over(&mut group, fault, round), fence(&mut group, fault, round))
        };
        let (mut pauses, mut fences): (Vec<_>, Vec<_>) = (0..rounds).map(round).unzip();
        pauses.sort();
        fences.sort();
        let [median, longest] = [pauses[rounds / 2], pauses[rounds - 1]];
        writeln!(
            report,
            "{fault:?} x{rounds}: I/O paused {median:.1?} (longest {longest:.1?}); longest fence {:.1?}",
            fences[rounds - 1]
        )
        .unwrap();
    }
    table("gateway failures", &report);

    // Blocklist entries must be long-lived: with Ceph's default of one hour, a gateway paused for longer
    // could write again.
    let listed = group.pool.ceph(&["osd", "blocklist", "ls", "-f", "json"]);
    // Parse only the first JSON document. The second lists address ranges.
    let entries: Value = serde_json::Deserializer::from_str(&listed).into_iter().next().unwrap().unwrap();
    let year = |entry: &Value| entry["until"].as_str().unwrap()[..4].parse::<u64>().unwrap();
    let now = 1970 + std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / (365 * 24 * 3600);
    let entries = entries.as_array().unwrap();
    assert!(!entries.is_empty() && entries.iter().all(|entry| year(entry) > now + 5), "{entries:?}");
}

/// Queues writes in a gateway that is cut off from Ceph, and lets `sabotage` fence the writer. Returns
/// whether a write landed after the fence.
fn write_lands_after_fence(group: &mut Group, sabotage: impl FnOnce(&Group, &Fence)) -> bool {
    let fence = Fence::prepare(group, 0);
    let instance = group.state()["gateways"][NAMES[fence.active]]["instance"].clone();
    group.hosts[fence.active].cut(Side::Storage);
    let load = Load::start(group, &fence.claim);
    sabotage(group, &fence);
    let fenced = stamps(group);
    group.hosts[fence.active].heal(Side::Storage);
    let rejoined = || {
        Some(group.state()["gateways"][NAMES[fence.active]]["instance"].clone())
            .filter(|now| now.is_object() && *now != instance)
    };
    wait_for("the gateway joins again", rejoined);
    group.settled();
    load.stop(group);
    group.operator(fence.other, &["pr", "clear"], &["--key", "1"]).expect_success();
    group.runtime.block_on(fence.claim.close());
    stamps(group) != fenced
}

#[test]
#[ignore = "system tier"]
fn moves_and_restarts_cause_no_io_errors() {
    let Some(pool) = Pool::shared() else { return };
    let mut group = Group::on(pool, 3);
    let claim = Arc::new(group.claim(1));
    let load = Load::start(&group, &claim);
    load.wait_for_progress();
    let mut pauses = Vec::new();
    let moves = if long_tier() { 6 } else { 3 };
    for _ in 0..moves {
        let next = (group.settled() + 1) % NAMES.len();
        group.ctl(0, &["gateway", "move", "0", NAMES[next]]);
        pauses.push(load.wait_for_progress());
        assert_eq!(group.settled(), next);
    }
    for gateway in 0..NAMES.len() {
        group.take(gateway).stop();
        pauses.push(load.wait_for_progress());
        group.start(gateway);
        group.settled();
    }
    let (acknowledged, error) = load.stop(&group);
    assert!(error.is_none(), "{error:?}");
    assert_eq!(stamps(&group), acknowledged);
    table("gateway moves", &format!("longest write in {moves} moves and three restarts: {pauses:.2?}"));
}

mod long {
    use super::*;

    /// Negative control for the fencing tests.
    #[test]
    #[ignore = "long tier"]
    fn fenced_write_reaches_image_if_blocklist_or_drain_is_bypassed() {
        let Some(mut group) = Group::with_network() else { return };
        // Allocate the RADOS objects first. The first write to an object also updates the RBD object map, and
        // that update would block the stale write that this test needs to get through.
        fail_over(&mut group, Fault::Kill, 0);
        assert!(!write_lands_after_fence(&mut group, |group, fence| drop(
            fence.preempt(group).expect_success()
        )));

        let without_blocklist = |group: &Group, fence: &Fence| {
            fence.preempt(group).expect_success();
            group.pool.ceph(&["osd", "blocklist", "clear"]);
        };
        assert!(write_lands_after_fence(&mut group, without_blocklist));

        // Forge heartbeats to simulate a gateway that acknowledges every state change without draining its I/O.
        let (object, stop) = (group.object(), Arc::new(AtomicBool::new(false)));
        let mut forger = None;
        let without_drain = |group: &Group, fence: &Fence| {
            let (name, stop, pool) = (NAMES[fence.active], stop.clone(), group.pool.name().to_owned());
            let (cluster, instance) =
                (Cluster::clone(&group.pool), group.state()["gateways"][name]["instance"]["id"].clone());
            forger = Some(std::thread::spawn(move || {
                for count in (1..10_000).take_while(|_| !stop.load(Ordering::SeqCst)) {
                    let beat = serde_json::json!({ "instance": instance, "count": count, "applied": u64::MAX, "ready": true, "initiators": [1] });
                    cluster
                        .run(
                            "rados",
                            &[
                                "-p",
                                &pool,
                                "setxattr",
                                &object,
                                &format!("gateway.{name}"),
                                &beat.to_string(),
                            ],
                        )
                        .expect_success();
                    std::thread::sleep(Duration::from_millis(100));
                }
            }));
            fence.preempt(group).expect_success();
            // Wait until the gateway times out its requests and has to rejoin.
            std::thread::sleep(Duration::from_secs(5));
        };
        let landed = write_lands_after_fence(&mut group, without_drain);
        stop.store(true, Ordering::SeqCst);
        forger.unwrap().join().unwrap();
        assert!(landed);
    }

    #[test]
    #[ignore = "long tier"]
    fn gateway_takeover_waits_while_ceph_monitors_are_down() {
        let Some(cluster) = Cluster::start(&[]) else { return };
        let mut group = Group::on(cluster.pool(), 2);
        let claim = Arc::new(group.claim(1));
        let active = group.settled();
        let fence = Fence { claim, active, other: 1 - active };
        group.operator(fence.other, &["pr", "register"], &["--key", "1", "--ignore"]).expect_success();
        cluster.daemon("kill", "mon");
        group.runtime.block_on(fence.claim.write(0, vec![1; 512])).expect("the owner needs no monitor");

        Fault::Pause.inject(&mut group, active);
        let refused = fence.preempt(&group);
        assert!(!refused.success(), "{refused}");
        group.gateway(fence.other).wait_for_log("monitors do not answer");
        let read = |group: &Group| {
            group.operator(
                fence.other,
                &["read"],
                &["--length", "512", "-o", &group.folder.name("out"), "--timeout", "2"],
            )
        };
        assert!(!read(&group).success());

        cluster.daemon("start", "mon");
        wait_for("the other gateway serves", || read(&group).success().then_some(()));
        Fault::Pause.repair(&mut group, active);
    }

    #[test]
    #[ignore = "long tier"]
    fn osd_failure_loses_no_write() {
        let Some(cluster) = Cluster::start(&["--osds", "3", "--store", "bluestore"]) else { return };
        let group = Group::on(cluster.pool(), 2);
        let claim = Arc::new(group.claim(1));
        let load = Load::start(&group, &claim);
        load.wait_for_progress();
        let placed: Value = serde_json::from_str(&cluster.ceph(&[
            "osd",
            "map",
            group.pool.name(),
            &group.object(),
            "-f",
            "json",
        ]))
        .unwrap();
        cluster.daemon("kill", &format!("osd.{}", placed["acting_primary"]));
        let pause = load.wait_for_progress();
        let (acknowledged, error) = load.stop(&group);
        assert!(error.is_none(), "{error:?}");
        assert_eq!(stamps(&group), acknowledged);
        table("gateways without an OSD", &format!("longest write: {pause:.1?}"));
    }
}
