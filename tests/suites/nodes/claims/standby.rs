//! When a standby must not take over, and how a replaced owner's command is stopped.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lunkeep_common::name::Isid;
use lunkeep_common::scsi::Lun as LunNumber;
use lunkeep_initiator::block::{BlockDevice as _, Io, LunConfig};
use lunkeep_initiator::cluster::claim::{ClaimOptions, Claimed, ClaimedConfig, Mode, NodeId, StandbyEvent};
use lunkeep_initiator::iscsi::engine::{Config, Identity};
use lunkeep_tests::cut_relay::CutRelay;
use lunkeep_tests::process::{Daemon, TIMEOUT};
use rustix::process::Signal;
use serde_json::Value;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use super::standby_rig::{PROGRAMS, Rig, connect, events, exit_code, wait_for};

const FAST: [&str; 3] = ["--standby", "--standby-timeout", "0.25"];
/// Longer than a standby waits before taking over: a timeout of 2 s, plus 2 s for the owner to reconnect.
const LONG: Duration = Duration::from_secs(5);

fn write(block: u64, len: usize) -> Io {
    Io::Write { offset: block * len as u64, data: vec![0x5a; len].into(), force_unit_access: false }
}

async fn open(rig: &Rig, node: u8) -> Claimed {
    open_at(rig, rig.target.portal(), node, None).await
}

pub(super) async fn open_at(
    rig: &Rig,
    portal: SocketAddr,
    node: u8,
    lease_timeout: Option<Duration>,
) -> Claimed {
    let name = format!("iqn.2026-11.org.example:standby{node}-{}", portal.port()).parse().unwrap();
    let engine = Config::new(Identity { name, isid: Isid([0x80, 0, 0, 0, 0, node]) }).unwrap();
    let (portal, target) = (portal.to_string().parse().unwrap(), rig.target.iqn().parse().unwrap());
    let mut lun = LunConfig::new(engine, portal, target, LunNumber(0));
    lun.limits.commands = usize::MAX;
    let (node, mode) = (NodeId::new(node.into()).unwrap(), Mode::Exclusive { fence_reads: true });
    let mut options = ClaimOptions::default();
    options.heartbeat = true;
    options.lease_timeout = lease_timeout;
    Claimed::open_with(ClaimedConfig::new(lun, 7.try_into().unwrap(), node, mode), options).await.unwrap()
}

#[test]
fn heartbeats_continue_during_slow_io() {
    let rig = Rig::new();
    let delay = |operation, times| {
        let millis = LONG.as_millis().to_string();
        PROGRAMS.ctl(&rig.target, &["fault", "delay", &millis, "--operation", operation, "--times", times]);
    };
    Runtime::new().unwrap().block_on(async {
        let (owner, standby) = (open(&rig, 1).await, open(&rig, 2).await);
        assert_eq!(owner.stand_by(Claimed::STANDBY_TIMEOUT).await.unwrap(), 1);
        let seen = Arc::new(Mutex::new(Vec::new()));
        let waiting = tokio::spawn({
            let (standby, seen) = (standby.clone(), seen.clone());
            async move {
                standby
                    .stand_by_with(Claimed::STANDBY_TIMEOUT, |event| seen.lock().unwrap().push(event))
                    .await
            }
        });
        delay("write", "128");
        let writes: JoinSet<_> = (0..400).map(|block| owner.submit(write(block, 512))).collect();
        assert!(writes.join_all().await.iter().all(Result::is_ok));
        delay("flush", "1");
        owner.park().await.unwrap();
        assert_eq!(tokio::time::timeout(TIMEOUT, waiting).await.unwrap().unwrap().unwrap(), 2);
        let seen = seen.lock().unwrap().clone();
        assert!(matches!(seen[..], [StandbyEvent::Waiting { replaceable: true, .. }]), "{seen:?}");

        let waiting = tokio::spawn({
            let owner = owner.clone();
            async move { owner.stand_by(Duration::ZERO).await }
        });
        drop(standby);
        let replaced =
            tokio::time::timeout(TIMEOUT, waiting).await.expect("a dropped claim sends no heartbeats");
        assert_eq!(replaced.unwrap().unwrap(), 3);
    });
}

#[test]
fn closing_a_standby_cancels_its_wait_for_the_lun() {
    let rig = Rig::new();
    Runtime::new().unwrap().block_on(async {
        let (owner, standby) = (open(&rig, 1).await, open(&rig, 2).await);
        owner.acquire().await.unwrap();
        let (waits, mut waiting) = tokio::sync::mpsc::unbounded_channel();
        let result = standby.stand_by_with(TIMEOUT, |event| waits.send(event).unwrap());
        let close = async {
            waiting.recv().await;
            standby.close().await;
        };
        let (result, ()) =
            tokio::time::timeout(TIMEOUT, async { tokio::join!(result, close) }).await.unwrap();
        result.unwrap_err();
    });
}

#[test]
#[ignore = "system tier"] // Too slow for the default tier; CI runs it.
fn owner_keeps_claim_after_outage_of_standby_or_target() {
    let (mut rig, runtime) = (Rig::new(), Runtime::new().unwrap());
    let mut owner = rig.start(1, &["--standby", "--patience", "120"]);
    let device = runtime.block_on(connect(&wait_for(&owner, "claimed"))).unwrap();
    let load: Vec<_> = (0..128)
        .map(|block| {
            let device = device.clone();
            runtime.spawn(async move { while device.submit(write(block, 64 << 10)).await.is_ok() {} })
        })
        .collect();
    let standby = rig.start(2, &["--standby"]);
    assert_eq!(wait_for(&standby, "waiting")["replaceable"], true);
    let resumes = || drop(runtime.block_on(device.submit(write(200, 64 << 10))).unwrap());

    for process in [&standby, &*rig.target.daemon()] {
        process.signal(Signal::STOP);
        std::thread::sleep(LONG);
        process.signal(Signal::CONT);
        resumes();
    }
    let rig = rig.restart(Duration::from_secs(3));
    resumes();
    std::thread::sleep(LONG);
    assert_eq!(events(&standby, "taking_over"), [Value::Null; 0], "{owner}");
    assert!(owner.is_alive() && !load.iter().any(tokio::task::JoinHandle::is_finished), "{owner}");
    assert_eq!(rig.status()["holder"]["epoch"], 1);

    owner.kill();
    assert_eq!(wait_for(&standby, "taking_over")["holder"]["node"], 1, "took over from the wrong node");
    assert_eq!(wait_for(&standby, "claimed")["epoch"], 2);
}

#[test]
fn no_takeover_if_owner_never_sent_heartbeats_or_is_in_other_cluster() {
    let cases = [(&[][..], false), (&["--standby", "--cluster", "beef"], true)].map(|(flags, heartbeat)| {
        let rig = Rig::new();
        let mut owner = rig.start(1, flags);
        wait_for(&owner, "claimed");
        assert_eq!(rig.status()["heartbeat"], heartbeat);
        owner.kill();
        let standby = rig.start(2, &FAST);
        assert_eq!(wait_for(&standby, "waiting")["replaceable"], false);
        (standby, rig)
    });
    std::thread::sleep(LONG);
    for (standby, rig) in &cases {
        assert_eq!(rig.status()["holder"]["node"], 1, "{standby}");
    }
    let (standby, rig) = &cases[0];
    rig.run(1, &["--", "true"]).expect_success();
    assert_eq!(wait_for(standby, "claimed")["epoch"], 3, "wrong epoch after the owner parked the LUN");
}

/// Starts an owner whose command has a child, and returns the child's process ID too.
fn owner_with_child(rig: &Rig, url: &str, more: &[&str]) -> (Daemon, i32) {
    let words = [&["--standby"], more, &["--", "sh", "-c", "sleep 600 & echo $!; wait"]].concat();
    let owner = Daemon::start(&mut rig.command(url, 1, &words));
    let child = owner.wait_for_output(|lines| lines.first()?.parse().ok());
    (owner, child)
}

/// Waits until the process is gone or a zombie, since an orphan may never be reaped.
fn wait_for_end_of(process: i32) {
    let runs =
        || std::fs::read_to_string(format!("/proc/{process}/stat")).is_ok_and(|stat| !stat.contains(") Z "));
    let ended = (0..6000).any(|_| {
        std::thread::sleep(Duration::from_millis(10));
        !runs()
    });
    assert!(ended, "process {process} still runs");
}

#[test]
fn child_process_dies_when_claim_process_is_killed() {
    let rig = Rig::new();
    let (mut owner, child) = owner_with_child(&rig, &rig.target.url(0), &[]);
    owner.kill();
    wait_for_end_of(child);
    let next = rig.run(2, &[&FAST[..], &["--", "sh", "-c", "echo $LUNKEEP_EPOCH"]].concat());
    assert!(next.stderr.contains("the heartbeats of iqn."), "{next}");
    assert_eq!(next.expect_success().trim(), "2");
}

#[test]
fn owner_stops_its_child_process_if_target_is_unreachable() {
    let rig = Rig::new();
    let relay = CutRelay::to(rig.target.portal());
    let url = rig.target.url(0).replace(&rig.target.portal().to_string(), &relay.portal().to_string());
    let (mut owner, child) = owner_with_child(&rig, &url, &["--patience", "3"]);
    relay.silence();
    assert_eq!(wait_for(&rig.start(2, &FAST), "claimed")["epoch"], 2);
    assert_eq!(exit_code(&mut owner), Some(10), "{owner}");
    assert!(owner.log().contains("another node may own the LUN"), "{owner}");
    wait_for_end_of(child);
}

#[test]
fn contradictory_flags_are_usage_errors() {
    let rig = Rig::new();
    for flags in [
        "--standby --mode shared -- true",
        "--standby --force -- true",
        "--standby --wait -- true",
        "--standby-timeout 1 -- true",
        "--standby --standby-timeout 0.1 -- true",
        "--standby --standby-timeout inf -- true",
        "--early -- true",
        "--release -- true",
        "--release --migrate",
        "--migrate --layout last-mib",
        "--migrate --force",
    ] {
        let refused = rig.run(1, &flags.split(' ').collect::<Vec<_>>());
        assert_eq!(refused.code(), Some(2), "{flags}: {refused}");
    }
    assert_eq!(rig.status()["state"], "free");
}
