//! Targets that are down or draining, and LUNs that are full or missing.

use std::time::Duration;

use lunkeep_initiator::ErrorKind;
use lunkeep_tests::cut_relay::CutRelay;
use lunkeep_tests::process::{Daemon, TIMEOUT};
use lunkeep_tests::target::Folder;
use rustix::process::Signal;
use tokio::time::timeout;

use crate::library::{PROGRAMS, node_command, node_options, options_at, run_claim, serve, serve_with};

#[tokio::test(flavor = "multi_thread")]
async fn draining_target_is_reported_as_unreachable() {
    let served = serve();
    served.ctl("drain");
    let error = node_options(&served, 1).standby().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unreachable && error.to_string().contains("try again"), "{error:?}");
    assert_eq!(run_claim(&served, 2, &["--", "true"]).code(), Some(3));
    assert_eq!(run_claim(&served, 2, &["--wait-for-target=1", "--", "true"]).code(), Some(3));

    let start = |node| {
        let mut command = node_command(&served, PROGRAMS.initiator, node);
        let claim = Daemon::start(command.args([
            "claim",
            &served.target.url(0),
            "--standby",
            "--wait-for-target",
            "--",
            "true",
        ]));
        claim.wait_for_log("waiting for the target");
        claim
    };
    let [mut interrupted, mut waiting] = [3, 4].map(start);
    interrupted.signal(Signal::TERM);
    assert!(!interrupted.wait(TIMEOUT).unwrap().success(), "{interrupted}");
    served.ctl("drain --off");
    assert!(waiting.wait(TIMEOUT).unwrap().success(), "{waiting}");
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_node_can_wait_until_target_is_reachable() {
    let served = serve();
    let relay = CutRelay::to(served.target.portal());
    relay.cut();
    let options = options_at(&served, 1, &format!("iscsi://{}/{}/0", relay.portal(), served.target.iqn()));
    assert_eq!(options.standby().await.unwrap_err().kind(), ErrorKind::Unreachable);
    let options = options.wait_for_target(Duration::MAX);
    let mut standby = Box::pin(options.standby());
    assert!(timeout(Duration::from_millis(600), &mut standby).await.is_err());
    relay.heal();
    assert_eq!(timeout(TIMEOUT, standby).await.unwrap().unwrap().wait().await.unwrap().epoch(), 1);

    let misspelt =
        options_at(&served, 2, &served.target.url(0).replace("/0", "x/0")).wait_for_target(Duration::MAX);
    assert_eq!(
        timeout(TIMEOUT, misspelt.standby()).await.unwrap().unwrap_err().kind(),
        ErrorKind::LoginRefused
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn full_and_missing_luns_give_different_error_kinds() {
    let served = serve_with(Folder::new(), &["--allow-faults"]);
    let missing =
        options_at(&served, 1, &format!("iscsi://{}/{}/5", served.target.portal(), served.target.iqn()));
    for error in [missing.open().await.unwrap_err(), missing.acquire().await.unwrap_err()] {
        assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
        assert_eq!(std::io::Error::from(error).kind(), std::io::ErrorKind::NotFound);
    }
    let disk = node_options(&served, 1).open().await.unwrap();
    for (sense, kind) in [("7/27/07", ErrorKind::NoSpace), ("3/0c/00", ErrorKind::Device)] {
        PROGRAMS.ctl(&served.target, &["fault", "error", sense, "--operation", "write", "--times", "1"]);
        assert_eq!(disk.write(0, vec![1; 512]).await.unwrap_err().kind(), kind);
    }
    served.ctl("lun remove 0");
    assert_eq!(disk.write(0, vec![1; 512]).await.unwrap_err().kind(), ErrorKind::NotFound);
}
