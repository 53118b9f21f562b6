//! What a daemon sees of its claim: the status, the lease, the node name, and the loop of `Standby::run`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use lunkeep_initiator::{Claim, Error, ErrorKind, Status};
use lunkeep_tests::process::{self, TIMEOUT};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};

use crate::library::pair::Pair;
use crate::library::{PROGRAMS, node_options, serve};

async fn reach(status: &mut watch::Receiver<Status>, wanted: fn(&Status) -> bool) -> Status {
    let reached = timeout(TIMEOUT, async { status.wait_for(wanted).await.unwrap().clone() }).await;
    reached.unwrap_or_else(|_| panic!("still {:?}", *status.borrow()))
}

#[tokio::test(flavor = "multi_thread")]
async fn status_follows_the_owner_the_pause_and_the_target() {
    const NAME: &str = "iqn.2026-11.org.example:alpha";
    let pair = Pair::start();
    let first = pair.options(1, &pair.urls()).initiator_name(NAME).heartbeat(true).acquire().await.unwrap();
    let own = first.status().borrow().clone();
    assert!(own.owned && own.leased && own.reachable && !own.paused, "{own:?}");

    let (relays, urls) = pair.relays();
    let standby = pair.options(2, &urls).path_timeout(TIMEOUT).standby().await.unwrap();
    let mut status = standby.status();
    let waiting = tokio::spawn(standby.wait());
    let seen = reach(&mut status, |status| status.owner.is_some()).await;
    assert_eq!((seen.owner, seen.owner_name.as_deref()), (own.owner, Some(NAME)));
    assert!(seen.reachable && !seen.owned && !seen.leased, "{seen:?}");
    relays[1].cut();
    reach(&mut status, |status| !status.reachable).await;
    relays[1].heal();
    reach(&mut status, |status| status.reachable).await;

    first.park().await.unwrap();
    assert_eq!(*first.status().borrow(), Status::default());
    let second = timeout(TIMEOUT, waiting).await.unwrap().unwrap().unwrap();
    let seen = status.borrow().clone();
    assert!(seen.owned && seen.owner.unwrap().node() == Some(2), "{seen:?}");
    assert!(second.lease().remaining() <= Duration::from_millis(1800));

    relays[1].cut();
    reach(&mut status, |status| !status.owned && status.paused && !status.reachable && !status.leased).await;
    assert!(!second.lease().is_valid());
    relays[1].heal();
    reach(&mut status, |status| status.owned && !status.paused && status.reachable && status.leased).await;
    drop(second);
    reach(&mut status, |status| *status == Status::default()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn run_holds_its_service_without_a_lease_and_stands_by_again_after_a_loss() {
    let pair = Pair::start();
    let (relays, urls) = pair.relays();
    let standby = pair.options(1, &urls).path_timeout(TIMEOUT).standby().await.unwrap();
    let mut status = standby.status();
    let (started, mut starts) = mpsc::unbounded_channel();
    let (stop, stopped) = oneshot::channel::<()>();
    let ticks = Arc::new(AtomicU32::new(0));
    let counter = ticks.clone();
    let daemon = tokio::spawn(standby.run(stopped, move |claim: Claim| {
        let (alive, dropped) = oneshot::channel::<()>();
        started.send((claim.epoch(), dropped)).unwrap();
        let counter = counter.clone();
        async move {
            while !alive.is_closed() {
                counter.fetch_add(1, Ordering::SeqCst);
                sleep(Duration::from_millis(5)).await;
            }
            Ok::<_, Error>(())
        }
    }));
    let ticks_soon = async || {
        let before = ticks.load(Ordering::SeqCst);
        sleep(Duration::from_millis(300)).await;
        ticks.load(Ordering::SeqCst) - before
    };
    let (first_epoch, dropped) = timeout(TIMEOUT, starts.recv()).await.unwrap().unwrap();

    relays[1].silence();
    reach(&mut status, |status| !status.owned && !status.leased).await;
    assert!(ticks_soon().await <= 1, "the service ran without a lease");
    relays[1].heal();
    timeout(TIMEOUT, async { while ticks_soon().await < 2 {} }).await.unwrap();
    assert!(starts.is_empty(), "an outage restarted the service");

    let other = pair.options(2, &pair.urls());
    let owner = other.acquire().await.unwrap_err().owner().unwrap();
    let other = other.take_over(owner).await.unwrap();
    timeout(TIMEOUT, dropped).await.unwrap().unwrap_err();
    reach(&mut status, |status| status.owner.is_some_and(|owner| owner.node() == Some(2))).await;
    other.park().await.unwrap();
    let (last_epoch, _dropped) = timeout(TIMEOUT, starts.recv()).await.unwrap().unwrap();
    assert!(first_epoch < other.epoch() && other.epoch() < last_epoch);

    stop.send(()).unwrap();
    timeout(TIMEOUT, daemon).await.unwrap().unwrap().unwrap();
    assert_eq!(pair.states(), ["parked"; 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn run_survives_a_park_by_its_service_and_returns_its_error() {
    let pair = Pair::start();
    let standby = pair.options(1, &pair.urls()).standby().await.unwrap();
    let run = standby.run(std::future::pending::<()>(), async |claim: Claim| {
        if claim.epoch() == 1 {
            claim.park().await?;
        }
        claim.write(claim.size(), vec![0; 512]).await
    });
    assert_eq!(timeout(TIMEOUT, run).await.unwrap().unwrap_err().kind(), ErrorKind::InvalidInput);
    assert_eq!(pair.states(), ["parked"; 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn target_knows_claims_and_locks_by_node_name() {
    let served = serve();
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    for (options, name) in [
        (node_options(&served, 1), format!("{host}/1")),
        (node_options(&served, 2).node_name("alpha"), "alpha".into()),
        (node_options(&served, 3).initiator_name("iqn.2026-11.org.example:beta"), "beta".into()),
    ] {
        let _standby = options.standby().await.unwrap();
        let sessions = served.ctl("session list").to_string();
        assert!(sessions.contains(&format!(r#""node":"{name}""#)), "{name}: {sessions}");
    }
    for (words, name) in [(&["claim"][..], "gamma"), (&["lock", "job"], "delta")] {
        let mut command = crate::library::node_command(&served, PROGRAMS.initiator, 4);
        command.args([words[0], &served.target.url(0)]).args(&words[1..]).args(["--node-name", name, "--"]);
        command.args([
            PROGRAMS.target,
            "ctl",
            "--socket",
            served.target.socket(),
            "--json",
            "session",
            "list",
        ]);
        let sessions = process::run(&mut command, TIMEOUT).expect_success();
        assert!(sessions.contains(&format!(r#""node":"{name}""#)), "{name}: {sessions}");
    }
}
