//! Targets that are down or draining, and LUNs that are full or missing.

use std::time::Duration;

use lunkeep_initiator::ErrorKind;
use lunkeep_tests::cut_relay::CutRelay;
use lunkeep_tests::process::{Daemon, TIMEOUT};
use lunkeep_tests::target::Folder;
use rustix::process::Signal;
use tokio::time::timeout;

use crate::{Lab, PROGRAMS};

#[tokio::test(flavor = "multi_thread")]
async fn draining_target_is_reported_as_unreachable() {
    let lab = Lab::new();
    PROGRAMS.ctl(&lab.target, &["drain"]);
    let error = lab.node(1).standby().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unreachable && error.to_string().contains("try again"), "{error:?}");
    assert_eq!(lab.claim(2, &["--", "true"]).code(), Some(3));
    assert_eq!(lab.claim(2, &["--wait-for-target=1", "--", "true"]).code(), Some(3));

    let start = |node| {
        let mut command = lab.command(PROGRAMS.initiator, node);
        let claim =
            Daemon::start(command.args(["claim", &lab.url, "--standby", "--wait-for-target", "--", "true"]));
        claim.wait_for_log("waiting for the target");
        claim
    };
    let [mut interrupted, mut waiting] = [3, 4].map(start);
    interrupted.signal(Signal::TERM);
    assert!(!interrupted.wait(TIMEOUT).unwrap().success(), "{interrupted}");
    PROGRAMS.ctl(&lab.target, &["drain", "--off"]);
    assert!(waiting.wait(TIMEOUT).unwrap().success(), "{waiting}");
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_node_can_wait_until_target_is_reachable() {
    let lab = Lab::new();
    let relay = CutRelay::to(lab.target.portal());
    relay.cut();
    let options = lab.node_at(1, &format!("iscsi://{}/{}/0", relay.portal(), lab.target.iqn()));
    assert_eq!(options.standby().await.unwrap_err().kind(), ErrorKind::Unreachable);
    let options = options.wait_for_target(Duration::MAX);
    let mut standby = Box::pin(options.standby());
    assert!(timeout(Duration::from_millis(600), &mut standby).await.is_err());
    relay.heal();
    assert_eq!(timeout(TIMEOUT, standby).await.unwrap().unwrap().wait().await.unwrap().epoch(), 1);

    let misspelt = lab.node_at(2, &lab.url.replace("/0", "x/0")).wait_for_target(Duration::MAX);
    assert_eq!(
        timeout(TIMEOUT, misspelt.standby()).await.unwrap().unwrap_err().kind(),
        ErrorKind::LoginRefused
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn full_and_missing_luns_give_different_error_kinds() {
    let lab = Lab::with(Folder::new(), &["--allow-faults"]);
    let missing = lab.node_at(1, &format!("iscsi://{}/{}/5", lab.target.portal(), lab.target.iqn()));
    for error in [missing.open().await.unwrap_err(), missing.acquire().await.unwrap_err()] {
        assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
        assert_eq!(std::io::Error::from(error).kind(), std::io::ErrorKind::NotFound);
    }
    let disk = lab.node(1).open().await.unwrap();
    for (sense, kind) in [("7/27/07", ErrorKind::NoSpace), ("3/0c/00", ErrorKind::Device)] {
        PROGRAMS.ctl(&lab.target, &["fault", "error", sense, "--operation", "write", "--times", "1"]);
        assert_eq!(disk.write(0, vec![1; 512]).await.unwrap_err().kind(), kind);
    }
    PROGRAMS.ctl(&lab.target, &["lun", "remove", "0"]);
    assert_eq!(disk.write(0, vec![1; 512]).await.unwrap_err().kind(), ErrorKind::NotFound);
}
