//! Handing disks to a named successor, in the library.

use lunkeep_initiator::cluster::claim::NodeId;
use lunkeep_initiator::{Claim, Error, ErrorKind, Mode, Options, Successor};
use lunkeep_tests::process::TIMEOUT;
use tokio::time::timeout;

use crate::library::pair::{Pair, reversed};

fn block(byte: u8) -> Vec<u8> {
    vec![byte; 512]
}

/// Announces a successor, and has `owner` admit it.
async fn admit(owner: &Claim, options: Options) -> Successor {
    let successor = options.succeed().await.unwrap();
    assert_eq!(timeout(TIMEOUT, owner.successor()).await.unwrap().unwrap(), 2);
    successor
}

async fn wait(successor: Successor) -> Result<Claim, Error> {
    timeout(TIMEOUT, successor.wait()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn successor_reads_early_and_writes_after_the_handover() {
    let pair = Pair::start();
    let owner = pair.options(1, &pair.urls()).heartbeat(true).acquire().await.unwrap();
    let standby = tokio::spawn(pair.options(3, &pair.urls()).standby().await.unwrap().wait());
    owner.disks()[1].write(0, block(1)).await.unwrap();
    let successor = admit(&owner, pair.options(2, &reversed(pair.urls()))).await;
    assert_eq!(successor.owner().node(), Some(1));
    let early = successor.disks()[0].clone();
    assert_eq!(early.read(0, 512).await.unwrap(), block(1));
    let write = tokio::spawn(async move { early.write(0, block(2)).await });
    owner.disks()[1].write(512, block(3)).await.unwrap();
    assert_eq!(owner.disks()[1].read(0, 512).await.unwrap(), block(1));

    owner.hand_over(2).await.unwrap();
    assert_eq!(owner.lost().await.kind(), ErrorKind::Closed);
    assert!(!owner.lease().is_valid());
    let claim = wait(successor).await.unwrap();
    write.await.unwrap().unwrap();
    assert_eq!(claim.epoch(), owner.epoch() + 1);
    assert!(claim.lease().is_valid() && !standby.is_finished());
    assert_eq!(claim.read(0, 1024).await.unwrap(), [block(2), block(3)].concat());

    // Only an owner with heartbeats is replaced.
    claim.close().await;
    assert_eq!(timeout(TIMEOUT, standby).await.unwrap().unwrap().unwrap().epoch(), claim.epoch() + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn parking_fails_the_successor_and_its_writes() {
    let pair = Pair::start();
    let owner = pair.options(1, &pair.urls()).acquire().await.unwrap();
    let successor = admit(&owner, pair.options(2, &pair.urls())).await;
    let early = successor.disks()[0].clone();
    let write = tokio::spawn(async move { early.write(0, block(2)).await });
    owner.park().await.unwrap();
    assert_eq!(wait(successor).await.unwrap_err().kind(), ErrorKind::Busy);
    timeout(TIMEOUT, write).await.unwrap().unwrap().unwrap_err();
    assert_eq!(pair.states(), ["parked"; 2]);
    let next = pair.options(3, &pair.urls()).acquire().await.unwrap();
    assert_eq!(next.read(0, 512).await.unwrap(), block(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_exclusive_owner_of_all_disks_can_be_succeeded() {
    let pair = Pair::start();
    let refusal = async || pair.options(2, &pair.urls()).succeed().await.unwrap_err().kind();
    assert_eq!(refusal().await, ErrorKind::Busy);
    let _owner = pair.single(1, 0).acquire().await.unwrap();
    assert_eq!(refusal().await, ErrorKind::Busy);
    let _sharer = pair.single(3, 1).mode(Mode::Shared).acquire().await.unwrap();
    assert_eq!(refusal().await, ErrorKind::Busy);
}

#[tokio::test(flavor = "multi_thread")]
async fn handover_to_another_node_passes_the_successor_over_and_ends_in_parking() {
    let pair = Pair::start();
    let owner = pair.options(1, &pair.urls()).acquire().await.unwrap();
    let successor = admit(&owner, pair.options(2, &pair.urls())).await;
    assert_eq!(owner.hand_over(u16::MAX).await.unwrap_err().kind(), ErrorKind::InvalidInput);
    assert_eq!(owner.hand_over(3).await.unwrap_err().kind(), ErrorKind::Unreachable);
    assert_eq!(wait(successor).await.unwrap_err().kind(), ErrorKind::Busy);
    assert_eq!(pair.states(), ["parked"; 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn revert_between_the_two_owners_fails_the_successor() {
    for reverts in [false, true] {
        let pair = Pair::start();
        let (relays, urls) = pair.relays();
        let owner = pair.options(1, &pair.urls()).acquire().await.unwrap();
        pair.targets[1].ctl("snapshot create old");
        owner.disks()[1].write(0, block(1)).await.unwrap();
        let successor = admit(&owner, pair.options(2, &urls).path_timeout(TIMEOUT)).await;
        relays[1].cut();
        let (handed, taken) = tokio::join!(owner.hand_over(2), async {
            let mut probe = pair.probe(1);
            let is_handed = async {
                while probe.holder().is_none_or(|key| Some(key.node) != NodeId::new(2)) {
                    tokio::task::yield_now().await;
                }
            };
            timeout(TIMEOUT, is_handed).await.unwrap();
            if reverts {
                pair.targets[1].ctl("snapshot revert old --force");
            }
            relays[1].heal();
            wait(successor).await
        });
        if reverts {
            let error = taken.unwrap_err();
            assert!(error.to_string().contains("replaced"), "{error}");
            assert_eq!(pair.states(), ["parked"; 2]);
        } else {
            handed.unwrap();
            assert_eq!(taken.unwrap().disks()[1].read(0, 512).await.unwrap(), block(1));
        }
    }
}
