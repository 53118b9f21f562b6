//! An asynchronous service's shutdown, its health reports, and what the library logs about it.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_initiator::{Claim, Error, ErrorKind};
use lunkeep_tests::process::TIMEOUT;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::library::Lab;

const SHORT: Duration = Duration::from_millis(100);

#[tokio::test]
async fn service_finishes_its_work_before_the_disk_is_parked() {
    let lab = Lab::start();
    let started = Notify::new();
    let run = lab.node(1).standby().await.unwrap().run(started.notified(), async |claim: Claim| {
        started.notify_one();
        claim.stopping().await;
        // The shutdown has its own time limit.
        claim.report_healthy(SHORT);
        sleep(3 * SHORT).await;
        assert_eq!(lab.node(2).acquire().await.unwrap_err().kind(), ErrorKind::Busy);
        claim.write(0, &b"done"[..]).await
    });
    timeout(TIMEOUT, run).await.unwrap().unwrap();
    assert_eq!(lab.node(2).acquire().await.unwrap().read(0, 4).await.unwrap(), &b"done"[..]);
}

#[tokio::test]
async fn shutdown_waits_only_for_a_service_that_watches_for_it_and_not_for_ever() {
    for (watches, stop_timeout) in [(false, 100 * TIMEOUT), (true, SHORT)] {
        let lab = Lab::start();
        let started = Notify::new();
        let standby = lab.node(1).stop_timeout(stop_timeout).standby().await.unwrap();
        let run = standby.run(started.notified(), async |claim: Claim| {
            assert!(!watches || !claim.is_stopping());
            started.notify_one();
            pending::<Result<(), Error>>().await
        });
        let error = timeout(TIMEOUT, run).await.unwrap().err();
        assert_eq!(error.map(|error| error.kind()), watches.then_some(ErrorKind::TimedOut));
        lab.node(2).acquire().await.unwrap();
    }
}

#[tokio::test]
async fn service_that_parks_gives_way_to_another_node() {
    let lab = Lab::start();
    let parked = Notify::new();
    let standby = lab.node(1).standby_timeout(100 * TIMEOUT).standby().await.unwrap();
    let successor = async {
        parked.notified().await;
        sleep(5 * SHORT).await;
        assert_eq!(lab.node(2).standby().await.unwrap().wait().await.unwrap().epoch(), 2);
    };
    let run = standby.run(successor, async |claim: Claim| {
        parked.notify_one();
        claim.park().await
    });
    timeout(TIMEOUT, run).await.unwrap().unwrap();
}

#[tokio::test]
async fn deadlocked_service_is_replaced_and_not_restarted() {
    let lab = Lab::start();
    let run = lab.node(1).standby().await.unwrap().run(pending::<()>(), async |claim: Claim| {
        claim.report_healthy(100 * TIMEOUT);
        sleep(SHORT).await;
        claim.report_healthy(SHORT);
        pending::<Result<(), Error>>().await
    });
    let error = timeout(TIMEOUT, run).await.unwrap().unwrap_err();
    assert!(error.kind() == ErrorKind::ClaimLost && error.to_string().contains("health"), "{error:?}");
    let successor = timeout(TIMEOUT, lab.node(2).standby().await.unwrap().wait()).await;
    assert_eq!(successor.unwrap().unwrap().epoch(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn outage_of_the_target_does_not_count_against_the_health() {
    let mut lab = Lab::start();
    let claim = lab.node(1).heartbeat(true).path_timeout(TIMEOUT).acquire().await.unwrap();
    lab.target.stop().unwrap();
    timeout(TIMEOUT, claim.status().wait_for(|status| status.paused)).await.unwrap().unwrap();
    claim.report_healthy(SHORT);
    assert!(timeout(5 * SHORT, claim.lost()).await.is_err());
    lab.target.restart().unwrap();
    assert!(timeout(TIMEOUT, claim.lost()).await.unwrap().to_string().contains("health"));
}

#[tokio::test]
async fn standing_by_claiming_and_losing_are_logged_with_the_disk_and_the_reason() {
    let lab = Lab::start();
    let log = lab.folder.file("log");
    let file = Arc::new(std::fs::File::create(&log).unwrap());
    let subscriber = tracing_subscriber::fmt().with_writer(file).with_ansi(false).finish();
    let _logging = tracing::subscriber::set_default(subscriber);

    let old = lab.node(1).heartbeat(true).acquire().await.unwrap();
    old.close().await;
    let new = lab.node(2).standby().await.unwrap().wait().await.unwrap();
    let owner = lab.node(3).acquire().await.unwrap_err().owner().unwrap();
    let last = lab.node(3).allow_overlap(true).take_over(owner).await.unwrap();
    timeout(TIMEOUT, new.lost()).await.unwrap();
    last.park().await.unwrap();

    let log = std::fs::read_to_string(log).unwrap();
    for (event, detail) in [
        ("standing by", "node 1"),
        ("taking over", "its heartbeats have stopped"),
        ("claimed the disk", "epoch=2"),
        ("lost the claim", "reason="),
        ("parked the disk", ""),
    ] {
        let mut lines = log.lines().filter(|line| line.contains(event));
        assert!(lines.any(|line| line.contains(lab.target.url()) && line.contains(detail)), "{event}: {log}");
    }
    assert_eq!(log.matches("lost the claim").count(), 1, "{log}");
}
