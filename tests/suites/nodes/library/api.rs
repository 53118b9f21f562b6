//! Disks, claims and standbys, using only names from the crate root.

use std::time::Duration;

use lunkeep_initiator::{Claim, DiskLayout, Error, ErrorKind, Mode, Options};
use lunkeep_tests::cut_relay::CutRelay;
use lunkeep_tests::process::{Daemon, TIMEOUT};
use lunkeep_tests::served::Served;
use lunkeep_tests::target::Folder;
use tokio::time::timeout;

use crate::library::{PROGRAMS, SIZE, node_command, node_options, options_at, run_claim, serve, serve_with};

fn block(byte: u8) -> Vec<u8> {
    vec![byte; 512]
}

#[track_caller]
fn kind<T: std::fmt::Debug>(result: Result<T, Error>) -> ErrorKind {
    result.unwrap_err().kind()
}

async fn lost(claim: &Claim) -> Error {
    timeout(TIMEOUT, claim.lost()).await.expect("the claim ends")
}

/// A relay to the target, and the LUN's URL through it.
fn relay(served: &Served) -> (CutRelay, String) {
    let relay = CutRelay::to(served.target.portal());
    let url = format!("iscsi://{}/{}/0", relay.portal(), served.target.iqn());
    (relay, url)
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_io_works_and_failures_have_expected_error_kinds() {
    let served = serve();
    let disk = node_options(&served, 1).digests(true).open().await.unwrap();
    assert_eq!((disk.size(), disk.block_size()), (SIZE, 512));
    disk.write(512, block(1)).await.unwrap();
    let clone = disk.clone();
    tokio::spawn(async move { clone.compare_and_write(512, block(1), block(2)).await })
        .await
        .unwrap()
        .unwrap();
    assert_eq!(kind(disk.compare_and_write(512, block(1), block(3)).await), ErrorKind::Miscompare);
    assert_eq!(disk.read(512, 512).await.unwrap(), block(2));
    disk.write_zeroes(512, 512).await.unwrap();
    assert_eq!(disk.read(512, 512).await.unwrap(), block(0));
    for offset in [SIZE - 1, SIZE] {
        let error = disk.write(offset, block(1)).await.unwrap_err();
        assert_eq!((error.kind(), error.is_outcome_unknown()), (ErrorKind::InvalidInput, false));
        assert_eq!(std::io::Error::from(error).kind(), std::io::ErrorKind::InvalidInput);
    }
    disk.close().await;
    assert_eq!(kind(disk.flush().await), ErrorKind::Closed);
}

#[tokio::test(flavor = "multi_thread")]
async fn option_errors_hide_secrets() {
    let served = serve();
    let valid = || node_options(&served, 1);
    for (options, text) in [
        (options_at(&served, 1, "iscsi://me%hunter2@127.0.0.1/disk/x"), "invalid URL"),
        (valid().portal("127.0.0.1:0"), "portal"),
        (valid().path(&served.target.url(0).replace("/0", "/1")), "same target"),
        (valid().initiator_name("m\ne"), "initiator name"),
        (valid().slot(256), "slot 256"),
        (valid().node(4096).cluster(0), "4096"),
        (valid().cluster(0), "cluster tag"),
        (valid().timeout(Duration::MAX), "timeout"),
        (valid().path_timeout(Duration::ZERO), "path_timeout"),
        (valid().standby_timeout(Duration::from_millis(1)), "at least"),
        (valid().chap_secret("hunter2"), "user name"),
        (valid().chap_user("me").chap_secret_file(served.folder.file("missing")), "missing"),
        (valid().mode(Mode::Shared), "shared"),
    ] {
        let error = options.standby().await.unwrap_err();
        assert!(error.kind() == ErrorKind::InvalidInput && error.to_string().contains(text), "{error:?}");
        assert!(!format!("{options:?} {error:?}").contains("hunter2"));
    }
    assert!(
        !format!("{:?}", Options::new(&served.target.url(0).replace("//", "//me%hunter2@")))
            .contains("hunter2")
    );
    assert_eq!(kind(valid().state_dir(served.folder.write("file", "")).open().await), ErrorKind::Local);
}

#[tokio::test(flavor = "multi_thread")]
async fn all_chap_secret_sources_work() {
    const SECRET: &str = "correct-horse-battery";
    let folder = Folder::new();
    let file = folder.write("secret", SECRET);
    let served = serve_with(folder, &["--chap-user", "me", "--chap-secret-file", file.to_str().unwrap()]);
    let user = || node_options(&served, 1).chap_user("me");
    assert_eq!(kind(node_options(&served, 1).open().await), ErrorKind::LoginRefused);
    assert_eq!(kind(user().chap_secret("not the right one").open().await), ErrorKind::LoginRefused);
    let mutual = user().chap_secret(SECRET).target_user("target").target_secret("the target has none");
    assert_eq!(kind(mutual.open().await), ErrorKind::LoginRefused);
    let in_url = options_at(&served, 1, &served.target.url(0).replace("//", &format!("//me%{SECRET}@")));
    for options in [user().chap_secret(SECRET), user().chap_secret_file(&file), in_url] {
        assert_eq!(options.open().await.unwrap().size(), SIZE);
    }
    let mut example = node_command(&served, env!("CARGO_BIN_EXE_example-read_write"), 2);
    example.arg(served.target.url(0).replace("//", "//me@")).env("LUNKEEP_CHAP_SECRET", SECRET);
    lunkeep_tests::process::run(&mut example, TIMEOUT).expect_success();
}

#[tokio::test(flavor = "multi_thread")]
async fn claimed_and_unclaimed_disks_fail_over_to_second_path() {
    let served = serve();
    for (byte, (claims, by_path)) in (1..).zip([(false, false), (false, true), (true, false), (true, true)]) {
        let (relay, url) = relay(&served);
        let options = options_at(&served, 1, &url);
        let options = if by_path {
            options.path(&served.target.url(0))
        } else {
            options.portal(&served.target.portal().to_string())
        };
        let claim = if claims { Some(options.acquire().await.unwrap()) } else { None };
        let disk = match claim.as_deref() {
            Some(disk) => disk.clone(),
            None => options.open().await.unwrap(),
        };
        assert!(relay.passed() > 0);
        relay.cut();
        disk.write_durable(0, block(byte)).await.unwrap();
        assert_eq!(disk.read(0, 512).await.unwrap(), block(byte));
        if let Some(claim) = claim {
            claim.park().await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn library_and_cli_claims_interoperate() {
    let served = serve();
    run_claim(&served, 1, &["--", "true"]).expect_success();
    let claim = node_options(&served, 7).acquire().await.unwrap();
    assert_eq!((claim.epoch(), claim.size()), (2, SIZE));
    let refused = run_claim(&served, 1, &["--", "true"]);
    assert!(refused.code() == Some(7) && refused.stderr.contains("node 7"), "{refused}");

    run_claim(&served, 1, &["--force", "--", "true"]).expect_success();
    // No I/O is running, so the claim must detect the fence through its background checks.
    assert_eq!(lost(&claim).await.kind(), ErrorKind::ClaimLost);
    assert_eq!(kind(claim.write(0, block(1)).await), ErrorKind::ClaimLost);
    assert_eq!(kind(claim.park().await), ErrorKind::ClaimLost);
}

#[tokio::test(flavor = "multi_thread")]
async fn failover_works_between_library_and_cli_nodes() {
    let served = serve();
    let claim = node_options(&served, 1).heartbeat(true).acquire().await.unwrap();
    let mut command = node_command(&served, PROGRAMS.initiator, 2);
    command.args([
        "claim",
        &served.target.url(0),
        "--standby",
        "--json",
        "--socket",
        &served.folder.name("nbd"),
    ]);
    let mut program = Daemon::start(&mut command);
    // Dropping the claim must stop its heartbeats, or the standby would never take over.
    drop(claim);
    program.wait_for_output(|lines| lines.iter().any(|line| line.contains("\"claimed\"")).then_some(()));

    let standby =
        node_options(&served, 3).standby_timeout(Duration::from_millis(250)).standby().await.unwrap();
    program.kill();
    let claim = timeout(TIMEOUT, tokio::spawn(standby.wait())).await.unwrap().unwrap().unwrap();
    assert_eq!(claim.epoch(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn park_method_keeps_lun_reserved_but_release_does_not() {
    let served = serve();
    let outsider = node_options(&served, 9).open().await.unwrap();
    let claim = node_options(&served, 1).acquire().await.unwrap();
    claim.write(SIZE - 512, block(1)).await.unwrap();
    claim.park().await.unwrap();
    assert_eq!(lost(&claim).await.kind(), ErrorKind::Closed);
    assert_eq!(kind(claim.flush().await), ErrorKind::Closed);
    assert_eq!(kind(outsider.read(0, 512).await), ErrorKind::Busy);
    assert_eq!(kind(node_options(&served, 2).cluster(5).acquire().await), ErrorKind::Busy);

    let claim = node_options(&served, 2).mode(Mode::OpenReads).acquire().await.unwrap();
    assert_eq!(outsider.read(SIZE - 512, 512).await.unwrap(), block(1));
    assert_eq!(kind(outsider.write(0, block(2)).await), ErrorKind::Busy);
    claim.release().await.unwrap();
    assert_eq!(lost(&claim).await.kind(), ErrorKind::Closed);
    outsider.write(0, block(2)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn claim_metadata_in_last_mib_reduces_usable_size() {
    let served = serve();
    let claim = node_options(&served, 1).layout(DiskLayout::LastMib).acquire().await.unwrap();
    assert_eq!(claim.size(), SIZE - (1 << 20));
}

#[tokio::test(flavor = "multi_thread")]
async fn takeover_fails_if_another_node_took_over_first() {
    let served = serve();
    let _first = node_options(&served, 1).acquire().await.unwrap();
    let owner = node_options(&served, 2).acquire().await.unwrap_err().owner().unwrap();
    assert_eq!((owner.node(), owner.cluster()), (Some(1), Some(0x1ee7)));
    let second = node_options(&served, 2).take_over(owner).await.unwrap();
    let late = node_options(&served, 3).take_over(owner).await.unwrap_err();
    assert_eq!((late.kind(), late.owner().unwrap().node()), (ErrorKind::Busy, Some(2)));
    second.write(0, block(2)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_of_shared_claim_can_be_fenced_by_another_node() {
    let served = serve();
    let one = node_options(&served, 1).mode(Mode::Shared).acquire().await.unwrap();
    let two = node_options(&served, 2).mode(Mode::Shared).acquire().await.unwrap();
    two.write(0, block(2)).await.unwrap();
    let peers = one.peers().await.unwrap();
    assert_eq!(peers.iter().map(|peer| peer.node()).collect::<Vec<_>>(), [Some(2)]);
    one.fence(peers[0]).await.unwrap();
    assert_eq!(kind(two.write(0, block(3)).await), ErrorKind::ClaimLost);
    assert_eq!(one.read(0, 512).await.unwrap(), block(2));

    let all = node_options(&served, 3).acquire().await.unwrap_err().owner().unwrap();
    let _exclusive = node_options(&served, 3).take_over(all).await.unwrap();
    assert_eq!(lost(&one).await.kind(), ErrorKind::ClaimLost);
}

#[tokio::test(flavor = "multi_thread")]
async fn claim_does_not_resume_after_path_timeout() {
    let served = serve();
    let (relay, url) = relay(&served);
    let options = options_at(&served, 1, &url).heartbeat(true).path_timeout(Duration::from_secs(2));
    let claim = options.acquire().await.unwrap();
    relay.cut();
    assert_eq!(kind(options.open().await), ErrorKind::Unreachable);
    let error = lost(&claim).await;
    assert!(error.kind() == ErrorKind::ClaimLost && error.to_string().contains("confirmed"), "{error}");

    // Restore the network while this node still holds the reservation on the target. The claim must stay
    // failed: if its heartbeats resumed, the standby node would never take over.
    relay.heal();
    assert_eq!(kind(claim.write(0, block(1)).await), ErrorKind::ClaimLost);
    let standby = node_options(&served, 2).standby().await.unwrap();
    assert_eq!(timeout(TIMEOUT, standby.wait()).await.unwrap().unwrap().epoch(), 2);
    drop(claim);
}

#[tokio::test(flavor = "multi_thread")]
async fn isid_is_reusable_after_claim_fails_or_ends() {
    let served = serve();
    let (one, two) = (node_options(&served, 1).slot(0), node_options(&served, 2).slot(0));
    let first = one.acquire().await.unwrap();
    let owner = two.acquire().await.unwrap_err().owner().unwrap();
    let second = two.take_over(owner).await.unwrap();
    lost(&first).await;
    first.close().await;
    let standby = one.standby().await.unwrap();
    second.park().await.unwrap();
    let third = timeout(TIMEOUT, standby.wait()).await.unwrap().unwrap();
    third.park().await.unwrap();
    assert_eq!(two.acquire().await.unwrap().epoch(), 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn acquire_fails_when_target_disappears() {
    let served = serve_with(Folder::new(), &["--allow-faults"]);
    // Make the target drop PERSISTENT RESERVE OUT, so that `acquire` is still running when the connection is
    // cut.
    served.ctl("fault drop --operation 0x5f");
    let (relay, url) = relay(&served);
    let options =
        options_at(&served, 1, &url).timeout(Duration::from_secs(4)).path_timeout(Duration::from_secs(1));
    let attempt = tokio::spawn(async move { options.acquire().await });
    while !attempt.is_finished() && served.ctl("fault list")["faults"][0]["met"] == 0 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    relay.cut();
    let error = timeout(TIMEOUT, attempt).await.unwrap().unwrap().unwrap_err();
    assert!(
        error.kind() == ErrorKind::Unreachable && error.to_string().contains("may be reserved"),
        "{error}"
    );
}
