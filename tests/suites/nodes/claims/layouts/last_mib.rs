//! LUNs with the last-MiB layout of release 0.1.0 keep their size until they are migrated.

use lunkeep_initiator::block::BlockDevice;
use lunkeep_initiator::cluster::claim::{ClaimError, DiskLayout, EvictionProof, Evidence, Failure, Phase};

use super::fixture::eventually;
use super::fixture::{ClaimTarget, EXCLUSIVE, MIB, SIZE, departure, gpt_header, read_all, shared, write};
use DiskLayout::{Auto, LastMib, WholeDisk};

const DATA: u64 = SIZE - MIB;

#[tokio::test(flavor = "multi_thread")]
async fn last_mib_stays_hidden_until_migration_to_whole_disk_layout() {
    let served = ClaimTarget::new();
    let old = served.claim(1, EXCLUSIVE, LastMib).await;
    write(&old, 0, b"no known format").await.unwrap();
    write(&old, DATA - 512, b"the last block").await.unwrap();
    let mut expected = read_all(&old).await;

    let new = served.open(2, EXCLUSIVE, Auto).await;
    assert_eq!(new.geometry().size, DATA, "a standby reads the layout from the keys");
    assert_eq!((new.take_over(departure(&old)).await.unwrap(), new.geometry().size), (2, DATA));
    write(&new, DATA, &[1]).await.unwrap_err();
    new.park().await.unwrap();
    eventually("the old owner learns of the takeover", || old.status().borrow().phase == Phase::Lost).await;
    assert_eq!(old.acquire().await.unwrap(), 3, "nodes of both kinds take turns");
    assert!(matches!(new.migrate().await, Err(ClaimError::Failed(Failure::Busy { .. }))));
    old.park().await.unwrap();

    assert_eq!((new.migrate().await.unwrap(), new.geometry().size), (4, SIZE));
    expected.resize(usize::try_from(SIZE).unwrap(), 0);
    assert!(read_all(&new).await == expected);
    new.park().await.unwrap();
    assert_eq!(served.claim_and_park(3, Auto).await, (5, SIZE));

    let force =
        EvictionProof::new(new.look().await.unwrap().holder_key().unwrap(), Evidence::View { epoch: 1 });
    assert!(old.take_over(force).await.unwrap_err().to_string().contains("whole disk"));
    served.clear();
    assert!(old.acquire().await.unwrap_err().to_string().contains("whole disk"));
    assert!(served.image() == expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn reformatted_lun_is_not_truncated_by_leftover_claim_record() {
    for foreign in [false, true] {
        for (block, content, size) in
            [(1, gpt_header(DATA), DATA), (1, gpt_header(SIZE), SIZE), (0, b"LUKS".into(), SIZE)]
        {
            let served = if foreign { ClaimTarget::new().foreign() } else { ClaimTarget::new() };
            served.claim_and_park(1, LastMib).await;
            served.clear();
            write(&served.open_unclaimed().await, block * 512, &content).await.unwrap();
            let before = served.image();
            assert_eq!(served.claim_and_park(2, Auto).await, (2, size), "{content:?}");
            assert_eq!(served.image() == before, size == SIZE);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn gpt_covering_last_mib_forces_whole_disk_layout() {
    for mode in [EXCLUSIVE, shared(5)] {
        let served = ClaimTarget::new();
        let old = served.claim(1, EXCLUSIVE, LastMib).await;
        write(&old, 512, &gpt_header(SIZE)).await.unwrap();
        old.park().await.unwrap();
        let before = served.image();
        let refused = old.acquire().await.unwrap_err();
        assert!(matches!(refused, ClaimError::Failed(Failure::Occupied { .. })), "{refused}");
        assert_eq!(served.claim(2, mode, Auto).await.geometry().size, SIZE);
        assert!(served.image() == before);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_finds_claim_record_after_lun_grows() {
    let served = ClaimTarget::new();
    let standby = served.open(1, EXCLUSIVE, LastMib).await;
    served.grow(2 * SIZE);
    let owner = served.claim(2, EXCLUSIVE, LastMib).await;
    write(&owner, DATA, b"where the record would have been").await.unwrap();
    let expected = read_all(&owner).await;
    assert_eq!(standby.take_over(departure(&owner)).await.unwrap(), 2);
    assert!(read_all(&standby).await == expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_holders_agree_on_layout() {
    let served = ClaimTarget::new().foreign();
    let first = served.claim(1, shared(1), Auto).await;
    let second = served.claim(2, shared(2), Auto).await;
    assert_eq!(second.geometry().size, DATA);
    let whole = served.open(3, shared(3), WholeDisk).await;
    assert!(whole.acquire().await.unwrap_err().to_string().contains("--migrate"));

    // After the LUN grows, a new node must refuse to join the shared claim, because the existing holders may
    // still use the old last MiB.
    for node in [first, second, whole] {
        node.close().await;
    }
    served.grow(2 * SIZE);
    let late = served.open(4, shared(4), Auto).await;
    assert!(late.acquire().await.unwrap_err().to_string().contains("may have been resized"));
}
