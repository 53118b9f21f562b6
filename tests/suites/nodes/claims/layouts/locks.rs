//! Locks stay valid when a LUN grows or is migrated to the whole-disk layout.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use lunkeep_initiator::block::BlockDevice;
use lunkeep_initiator::cluster::claim::{Claimed, DiskLayout, EvictionProof, Evidence};
use lunkeep_initiator::cluster::lock::{
    AcquireError, Lock, LockLun, Locks, LocksConfig, Mode, Resource, Span,
};
use lunkeep_tests::liar::{Liar, Lie};
use lunkeep_tests::process::Daemon;

use super::fixture::{
    ClaimTarget, EXCLUSIVE, PROGRAMS, SIZE, departure, eventually, gpt_header, shared, write,
};
use DiskLayout::{Auto, LastMib, WholeDisk};

fn start(claimed: &Claimed) -> Locks {
    Locks::start(Arc::new(claimed.clone()), LocksConfig::default()).unwrap()
}

async fn try_lock(locks: &Locks) -> Result<Lock, AcquireError> {
    locks.try_acquire(&Resource::new("name").unwrap(), Span::ALL, Mode::Exclusive).await
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_survives_online_growth() {
    let served = ClaimTarget::new();
    let first = served.claim(1, shared(1), Auto).await;
    let holder = start(&first);
    let lock = try_lock(&holder).await.unwrap();
    served.grow(2 * SIZE);
    let second = served.claim(2, shared(2), Auto).await;
    let waiter = start(&second);
    assert!(matches!(try_lock(&waiter).await, Err(AcquireError::Held { .. })));
    eventually("both see the new size", || {
        [&first, &second].iter().all(|node| node.geometry().size == 2 * SIZE)
    })
    .await;
    lock.release().await;
    try_lock(&waiter).await.unwrap();
    assert!(served.image().iter().all(|&byte| byte == 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn layout_migration_preserves_locks_of_dead_nodes() {
    let served = ClaimTarget::new();
    let (dead, other) = (served.claim(1, shared(1), LastMib).await, served.claim(2, shared(2), Auto).await);
    let (locks, key) = (start(&dead), departure(&dead).victim());
    std::mem::forget(try_lock(&locks).await.unwrap());
    other.fence(departure(&dead)).await.unwrap();
    other.park().await.unwrap();

    let operator = served.open(3, EXCLUSIVE, Auto).await;
    operator.migrate().await.unwrap();
    let listed = operator.list_locks().await.unwrap();
    assert_eq!(
        listed.iter().map(|lock| (lock.entry.owner, lock.registered)).collect::<Vec<_>>(),
        [(key, false)]
    );
    assert!(served.image().iter().all(|&byte| byte == 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn torn_lock_block_is_reread() {
    let served = ClaimTarget::new();
    let first = served.claim(1, shared(1), Auto).await;
    let holder = start(&first);
    let _lock = try_lock(&holder).await.unwrap();

    let tears = Arc::new(AtomicU32::new(0));
    let left = tears.clone();
    let tear = move |pdu: &mut Lie| {
        let Some(at) = pdu.data.chunks(512).position(|block| block.starts_with(b"LKLOCKS1")) else { return };
        if left.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)).is_ok() {
            pdu.data[at * 512 + 30] ^= 1;
        }
    };
    let served =
        ClaimTarget { portal: Liar::to(served.portal, Box::new(|_| {}), Box::new(tear)).portal(), ..served };
    let second = served.claim(2, shared(2), Auto).await;
    tears.store(2, Ordering::SeqCst);
    assert_eq!(second.list_locks().await.unwrap().len(), 1);
    assert_eq!(tears.swap(2, Ordering::SeqCst), 0);
    assert!(matches!(try_lock(&start(&second)).await, Err(AcquireError::Held { .. })));
    assert_eq!(tears.swap(u32::MAX, Ordering::SeqCst), 0);
    let damaged = second.list_locks().await.unwrap_err().to_string();
    assert!(damaged.contains("wrong checksum") && !damaged.contains("zero"), "{damaged}");
}

/// The locks are on a separate LUN. Fencing the holder from only that LUN must not free its lock.
#[tokio::test(flavor = "multi_thread")]
async fn lock_takeover_requires_fencing_holder_from_data_lun() {
    let served = ClaimTarget::new().foreign();
    let join = async |node: u8| {
        let data = served.claim(node, shared(node.into()), WholeDisk).await;
        let locks = Claimed::open(served.config(node, 1, shared(node.into()))).await.unwrap();
        locks.acquire().await.unwrap();
        let space = LockLun::new(data.clone(), locks.clone()).unwrap();
        (data, locks, Locks::start(Arc::new(space), LocksConfig::default()).unwrap())
    };
    let (first, first_locks, holder) = join(1).await;
    // The first node takes the lock and then does nothing, as if it were frozen.
    let (victim, lock) = (departure(&first_locks), try_lock(&holder).await.unwrap());
    served.grow(2 * SIZE);
    let (_second, second_locks, waiter) = join(2).await;
    assert!(matches!(try_lock(&waiter).await, Err(AcquireError::Held { .. })));

    second_locks.fence(victim.clone()).await.unwrap();
    assert!(matches!(try_lock(&waiter).await, Err(AcquireError::Held { .. })), "the lock was freed early");
    write(&first, 0, &[1]).await.unwrap();
    waiter.departed(EvictionProof::new(victim.victim(), Evidence::View { epoch: 1 }));
    let _taken = waiter.acquire(&Resource::new("name").unwrap(), Span::ALL, Mode::Exclusive).await.unwrap();
    write(&first, 0, &[2]).await.unwrap_err();
    lock.ended().await;
}

/// The target has no metadata area, and a GPT covers the whole disk.
#[tokio::test(flavor = "multi_thread")]
async fn locks_need_separate_lun_if_data_lun_has_no_room() {
    let served = ClaimTarget::new();
    write(&served.open_unclaimed().await, 512, &gpt_header(SIZE)).await.unwrap();
    let before = served.image();
    let lock = |served: &ClaimTarget, more: &[&str]| {
        served.initiator(&[&["lock", &served.url(0), "name"], more, &["--", "true"]].concat())
    };
    assert_eq!(
        lock(&served, &["--lock-lun", &served.url(1)]).code(),
        Some(2),
        "--lock-lun must be refused if the target has a metadata area"
    );

    let served = served.foreign();
    let refused = lock(&served, &[]);
    assert!(refused.code() == Some(5) && refused.stderr.contains("--lock-lun"), "{refused}");
    write(&served.open_unclaimed().await, 512, &gpt_header(SIZE))
        .await
        .expect("the refused lock left a reservation");

    let (url, lock_lun, state) = (served.url(0), served.url(1), served.folder.name("holder"));
    let words = [
        "lock",
        &url,
        "name",
        "--lock-lun",
        &lock_lun,
        "--state",
        &state,
        "--",
        "sh",
        "-c",
        "echo held; exec cat",
    ];
    let (holder, _input) = Daemon::with_input(Command::new(PROGRAMS.initiator).args(words));
    holder.wait_for_output(|lines| lines.iter().any(|line| line == "held").then_some(()));
    assert_eq!(lock(&served, &["--lock-lun", &lock_lun, "--no-wait"]).code(), Some(11));
    let listed = served.initiator(&["lock", &url, "--list", "--lock-lun", &lock_lun]).expect_success();
    assert!(listed.starts_with("name: held"), "{listed}");
    assert!(served.image() == before);
}
