//! Tests of several lock managers on one in-memory LUN.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::scsi::persistent::Key;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::{AcquireError, Lock, LockSpace, Locks, LocksConfig, PendingAnswer};
use crate::cluster::keys::{EvictionProof, Evidence};
use crate::cluster::lock::{Answer, Area, Entry, Mode, Pace, Resource, Span};

const BLOCK_LEN: u32 = 512;

#[derive(Default)]
struct FakeLun {
    blocks: Mutex<BTreeMap<u64, Vec<u8>>>,
    keys: Mutex<Vec<Key>>,
    changes: watch::Sender<()>,
}

impl FakeLun {
    fn block(&self, block: u64) -> Vec<u8> {
        self.blocks.lock().get(&block).cloned().unwrap_or_else(|| vec![0; BLOCK_LEN as usize])
    }
}

/// One node's connection to the LUN.
struct Connection {
    lun: Arc<FakeLun>,
    key: Key,
}

impl Connection {
    fn is_fenced(&self) -> bool {
        !self.lun.keys.lock().contains(&self.key)
    }
}

impl LockSpace for Connection {
    fn key(&self) -> Option<Key> {
        (!self.is_fenced()).then_some(self.key)
    }

    fn area(&self) -> Option<Area> {
        Area::new(20, BLOCK_LEN)
    }

    fn read(&self, block: u64, blocks: u32) -> PendingAnswer<'_> {
        let data = (block..block + u64::from(blocks)).flat_map(|block| self.lun.block(block)).collect();
        Box::pin(async { Answer::Data(data) })
    }

    fn compare_and_write(&self, block: u64, expected: Vec<u8>, new: Vec<u8>) -> PendingAnswer<'_> {
        Box::pin(async move {
            if self.is_fenced() {
                return Answer::ShutOut;
            }
            let mut blocks = self.lun.blocks.lock();
            let there = blocks.entry(block).or_insert_with(|| vec![0; BLOCK_LEN as usize]);
            if *there != expected {
                return Answer::Miscompare;
            }
            *there = new;
            Answer::Good
        })
    }

    fn keys(&self) -> PendingAnswer<'_> {
        let keys = self.lun.keys.lock().clone();
        Box::pin(async { Answer::Keys(keys) })
    }

    fn fence(&self, departure: EvictionProof) -> PendingAnswer<'_> {
        Box::pin(async move {
            self.lun.keys.lock().retain(|key| *key != departure.victim());
            self.lun.changes.send_replace(());
            Answer::Good
        })
    }

    fn ended(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        let mut changes = self.lun.changes.subscribe();
        Box::pin(async move {
            while !self.is_fenced() {
                drop(changes.changed().await);
            }
        })
    }
}

fn pace() -> Pace {
    let ms = Duration::from_millis;
    Pace { look_min: ms(1), look_max: ms(5), bell: ms(5), ask: ms(10), silence: ms(100), stalled: ms(50) }
}

fn node(lun: &Arc<FakeLun>, key: u64, config: LocksConfig) -> Locks {
    lun.keys.lock().push(Key(key));
    let connection = Connection { lun: Arc::clone(lun), key: Key(key) };
    Locks::start(Arc::new(connection), LocksConfig { pace: pace(), ..config }).unwrap()
}

async fn get(locks: &Locks, name: &str, mode: Mode) -> Lock {
    let resource = Resource::new(name).unwrap();
    timeout(Duration::from_secs(20), locks.acquire(&resource, Span::ALL, mode)).await.unwrap().unwrap()
}

async fn attempt(locks: &Locks, name: &str, mode: Mode) -> Result<Lock, AcquireError> {
    let resource = Resource::new(name).unwrap();
    locks.try_acquire(&resource, Span::ALL, mode).await
}

#[tokio::test]
async fn holder_can_downgrade_for_a_waiter_and_upgrade_afterwards() {
    let lun = Arc::new(FakeLun::default());
    let (one, two) = (node(&lun, 1, LocksConfig::default()), node(&lun, 2, LocksConfig::default()));
    let held = get(&one, "a", Mode::Exclusive).await;
    assert!(
        matches!(attempt(&two, "a", Mode::Shared).await, Err(AcquireError::Held { by }) if by == [Key(1)])
    );
    let waiting = tokio::spawn(async move { get(&two, "a", Mode::Shared).await });
    assert_eq!(held.wanted().await, Mode::Shared);
    held.downgrade();
    let shared = waiting.await.unwrap();
    assert_eq!((shared.mode(), held.mode()), (Mode::Shared, Mode::Shared));
    assert!(!held.upgrade().await);
    shared.release().await;
    assert!(held.upgrade().await && held.mode() == Mode::Exclusive);
}

#[tokio::test]
async fn exclusive_lock_serialises_tasks_on_several_nodes() {
    let lun = Arc::new(FakeLun::default());
    let count = Arc::new(Mutex::new(0));
    let nodes: Vec<Locks> =
        (1..4).map(|key| node(&lun, key, LocksConfig { keep: key > 1, ..LocksConfig::default() })).collect();
    let tasks: Vec<_> = (0..60)
        .map(|number| {
            let (locks, count) = (nodes[number % 3].clone(), Arc::clone(&count));
            tokio::spawn(async move {
                let lock = get(&locks, "a", Mode::Exclusive).await;
                let before = *count.lock();
                tokio::task::yield_now().await;
                *count.lock() = before + 1;
                lock.release().await;
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
    assert_eq!(*count.lock(), 60);
    for locks in &nodes {
        locks.leave().await;
    }
    let left =
        (5..20).flat_map(|block| crate::cluster::lock::Bucket::decode(&lun.block(block)).unwrap().entries);
    assert_eq!(left.count(), 0);
}

#[tokio::test]
async fn dropping_a_request_or_guard_frees_the_lock() {
    let lun = Arc::new(FakeLun::default());
    let (one, two) = (node(&lun, 1, LocksConfig::default()), node(&lun, 2, LocksConfig::default()));
    let held = get(&one, "a", Mode::Exclusive).await;
    let resource = Resource::new("a").unwrap();
    let wait = two.acquire(&resource, Span::ALL, Mode::Exclusive);
    assert!(timeout(Duration::from_millis(30), wait).await.is_err());
    drop(held);
    get(&one, "a", Mode::Exclusive).await.release().await;
    get(&two, "a", Mode::Exclusive).await.release().await;
}

#[tokio::test]
async fn recovery_callback_runs_before_fenced_nodes_lock_is_granted() {
    let lun = Arc::new(FakeLun::default());
    let one = node(&lun, 1, LocksConfig::default());
    let lock = get(&one, "a", Mode::Exclusive).await;
    let found = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&found);
    let recover =
        move |victim: Key, locks: Vec<Entry>| -> Pin<Box<dyn Future<Output = Result<(), String>> + Send>> {
            seen.lock().push((victim, locks.len()));
            Box::pin(async { Ok(()) })
        };
    let two = node(&lun, 2, LocksConfig { recover: Some(Arc::new(recover)), ..LocksConfig::default() });
    two.departed(EvictionProof::new(Key(1), Evidence::Operator { reason: "test".into() }));
    let other = get(&two, "a", Mode::Exclusive).await;
    assert_eq!(*found.lock(), [(Key(1), 1)]);
    timeout(Duration::from_secs(20), lock.ended()).await.unwrap();
    assert!(matches!(attempt(&one, "b", Mode::Shared).await, Err(AcquireError::Ended)));
    drop(other);
}

#[tokio::test]
async fn failure_detector_lets_waiter_fence_an_unresponsive_lock_holder() {
    let lun = Arc::new(FakeLun::default());
    let one = node(&lun, 1, LocksConfig::default());
    get(&one, "a", Mode::Exclusive).await.release().await;
    // Leave behind the lock of a dead process whose key is still registered.
    let runtime = std::thread::spawn({
        let lun = Arc::clone(&lun);
        move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let lock = runtime
                .block_on(async { get(&node(&lun, 9, LocksConfig::default()), "a", Mode::Exclusive).await });
            std::mem::forget(lock);
        }
    });
    runtime.join().unwrap();
    let judge = |owner| Some(EvictionProof::new(owner, Evidence::Operator { reason: "test".into() }));
    let two = node(&lun, 2, LocksConfig { judge: Some(Box::new(judge)), ..LocksConfig::default() });
    get(&two, "a", Mode::Exclusive).await.release().await;
    assert_eq!(*lun.keys.lock(), [Key(1), Key(2)]);
}
