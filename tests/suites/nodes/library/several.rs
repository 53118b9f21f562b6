//! Claims on several disks, in the library.

use std::time::Duration;

use lunkeep_initiator::{Claim, ErrorKind, Mode};
use lunkeep_tests::process::{TIMEOUT, wait_until};
use tokio::time::{sleep, timeout};

use crate::library::pair::{Pair, reversed};

fn block(byte: u8) -> Vec<u8> {
    vec![byte; 512]
}

async fn write_to_all(claim: &Claim) {
    for disk in claim.disks() {
        disk.write_durable(0, block(9)).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn disks_keep_their_places_and_share_one_epoch_in_any_order() {
    let pair = Pair::start();
    for _ in 0..3 {
        pair.single(9, 1).acquire().await.unwrap().park().await.unwrap();
    }
    let first = pair.options(1, &reversed(pair.urls())).acquire().await.unwrap();
    first.write(0, block(1)).await.unwrap();
    first.disks()[1].write(0, block(2)).await.unwrap();
    first.park().await.unwrap();
    assert_eq!(first.lost().await.kind(), ErrorKind::Closed);
    assert_eq!(pair.states(), ["parked"; 2]);

    let second = pair.options(2, &pair.urls()).slot(4).acquire().await.unwrap();
    assert_eq!((first.epoch(), second.epoch()), (4, 5));
    assert_eq!(second.disks()[0].read(0, 512).await.unwrap(), block(2));
    assert_eq!(second.disks()[1].read(0, 512).await.unwrap(), block(1));
    second.release().await.unwrap();
    assert_eq!(pair.states(), ["free"; 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn unusable_lists_are_refused_before_anything_is_claimed() {
    let pair = Pair::start();
    let url = &pair.urls()[0];
    let many = (0..16).fold(pair.single(1, 0), |options, _| options.disk(url));
    for (error, text) in [
        (pair.single(1, 0).disk(url).standby().await.unwrap_err(), "same disk"),
        (pair.single(1, 0).disk("log").path(url).acquire().await.unwrap_err(), "invalid URL"),
        (many.acquire().await.unwrap_err(), "at most 16"),
        (pair.options(1, &pair.urls()).open().await.unwrap_err(), "only be claimed"),
    ] {
        assert!(error.kind() == ErrorKind::InvalidInput && error.to_string().contains(text), "{error:?}");
    }
    assert_eq!(pair.states(), ["free"; 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn losing_one_disk_ends_the_claim_for_all() {
    let pair = Pair::start();
    let claim = pair.options(1, &pair.urls()).acquire().await.unwrap();
    let thief = pair.single(2, 1);
    let owner = thief.acquire().await.unwrap_err().owner().unwrap();
    let _taken = thief.take_over(owner).await.unwrap();
    assert_eq!(timeout(TIMEOUT, claim.lost()).await.unwrap().kind(), ErrorKind::ClaimLost);
    assert!(!claim.lease().is_valid());
    assert_eq!(claim.disks()[0].write(0, block(1)).await.unwrap_err().kind(), ErrorKind::ClaimLost);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_cannot_get_every_disk_fences_nobody_and_keeps_none() {
    let pair = Pair::start();
    let healthy = pair.single(1, 1).heartbeat(true).acquire().await.unwrap();
    let busy = pair.options(2, &pair.urls()).acquire().await.unwrap_err();
    assert_eq!((busy.kind(), busy.owner().unwrap().node()), (ErrorKind::Busy, Some(1)));
    assert_eq!(pair.states(), ["parked", "held"]);

    let (relays, urls) = pair.relays();
    let waiting = tokio::spawn(pair.options(2, &urls).standby().await.unwrap().wait());
    wait_until("the standby has the first disk", || pair.states() == ["held"; 2]);
    relays[1].cut();
    wait_until("it has given the first disk back", || pair.states() == ["parked", "held"]);
    relays[1].heal();
    wait_until("it has the first disk again", || pair.states() == ["held"; 2]);
    write_to_all(&healthy).await;
    assert!(!waiting.is_finished());
    healthy.park().await.unwrap();
    write_to_all(&timeout(TIMEOUT, waiting).await.unwrap().unwrap().unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn takeover_that_stalls_between_the_disks_spares_the_next_owner() {
    let pair = Pair::start();
    let rightful = pair.options(1, &pair.urls());
    let old = rightful.acquire().await.unwrap();
    let (relays, urls) = pair.relays();
    let stalled = pair.options(2, &urls);
    let owner = stalled.acquire().await.unwrap_err().owner().unwrap();

    // Delay the first disk's claim record until the second disk is out of reach.
    pair.targets[0].ctl("fault delay 1000 --operation 0x89 --times 1");
    let takeover = tokio::spawn(async move { stalled.take_over(owner).await });
    wait_until("the takeover has begun", || pair.targets[0].ctl("fault list")["faults"][0]["met"] != 0);
    relays[1].cut();
    timeout(TIMEOUT, old.lost()).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    relays[0].cut();

    // The node that it meant to fence becomes the owner again.
    let usurper = rightful.acquire().await.unwrap_err().owner().unwrap();
    let new = rightful.take_over(usurper).await.unwrap();
    relays[1].heal();
    sleep(Duration::from_secs(2)).await;
    relays[0].heal();
    assert_eq!(timeout(TIMEOUT, takeover).await.unwrap().unwrap().unwrap_err().kind(), ErrorKind::Busy);
    write_to_all(&new).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn takeover_waits_for_the_old_lease_unless_overlap_is_allowed() {
    for allows_overlap in [false, true] {
        let pair = Pair::start();
        pair.single(9, 1).acquire().await.unwrap().park().await.unwrap();
        // The control gets a lease that no slow machine outlasts.
        let lease = Duration::from_secs(if allows_overlap { 50 } else { 2 });
        let (relays, urls) = pair.relays();
        let old = pair.options(1, &urls).standby_timeout(lease).acquire().await.unwrap();
        let new =
            pair.options(2, &reversed(pair.urls())).standby_timeout(lease).allow_overlap(allows_overlap);
        let owner = new.acquire().await.unwrap_err().owner().unwrap();
        relays.iter().for_each(|relay| relay.silence());
        let new = new.take_over(owner).await.unwrap();
        assert_eq!(old.lease().is_valid(), allows_overlap);
        assert!(new.lease().is_valid() && new.epoch() > old.epoch());
        write_to_all(&new).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_of_a_shared_claim_is_fenced_from_all_disks() {
    let pair = Pair::start();
    let one = pair.options(1, &pair.urls()).mode(Mode::Shared).acquire().await.unwrap();
    let _two = pair.options(2, &reversed(pair.urls())).mode(Mode::Shared).acquire().await.unwrap();
    let peers = one.peers().await.unwrap();
    assert_eq!(peers.iter().map(|peer| peer.node()).collect::<Vec<_>>(), [Some(2)]);
    one.fence(peers[0]).await.unwrap();
    assert_eq!(one.peers().await.unwrap(), []);
}
