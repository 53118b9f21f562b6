//! Managers over one unit in memory.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lunkeep_common::scsi::persistent::Key;
use tokio::sync::watch;
use tokio::time::timeout;

use super::{AcquireError, Asked, Lock, LockSpace, Locks, LocksConfig};
use crate::cluster::keys::{Departure, Evidence};
use crate::cluster::lock::{Answer, Area, Entry, Mode, Pace, Resource, Span};

const BLOCK_LEN: u32 = 512;

#[derive(Default)]
struct Unit {
    blocks: Mutex<BTreeMap<u64, Vec<u8>>>,
    keys: Mutex<Vec<Key>>,
    changes: watch::Sender<()>,
}

impl Unit {
    fn block(&self, block: u64) -> Vec<u8> {
        self.blocks.lock().unwrap().get(&block).cloned().unwrap_or_else(|| vec![0; BLOCK_LEN as usize])
    }
}

/// A node's way to it.
struct Way {
    unit: Arc<Unit>,
    key: Key,
}

impl Way {
    fn shut_out(&self) -> bool {
        !self.unit.keys.lock().unwrap().contains(&self.key)
    }
}

impl LockSpace for Way {
    fn key(&self) -> Option<Key> {
        Some(self.key).filter(|_| !self.shut_out())
    }

    fn area(&self) -> Option<Area> {
        Area::new(20, BLOCK_LEN)
    }

    fn read(&self, block: u64, blocks: u32) -> Asked<'_> {
        let data = (block..block + u64::from(blocks)).flat_map(|block| self.unit.block(block)).collect();
        Box::pin(async { Answer::Data(data) })
    }

    fn compare_and_write(&self, block: u64, expected: Vec<u8>, new: Vec<u8>) -> Asked<'_> {
        Box::pin(async move {
            if self.shut_out() {
                return Answer::ShutOut;
            }
            let mut blocks = self.unit.blocks.lock().unwrap();
            let there = blocks.entry(block).or_insert_with(|| vec![0; BLOCK_LEN as usize]);
            if *there != expected {
                return Answer::Miscompare;
            }
            *there = new;
            Answer::Good
        })
    }

    fn keys(&self) -> Asked<'_> {
        let keys = self.unit.keys.lock().unwrap().clone();
        Box::pin(async { Answer::Keys(keys) })
    }

    fn fence(&self, departure: Departure) -> Asked<'_> {
        Box::pin(async move {
            self.unit.keys.lock().unwrap().retain(|key| *key != departure.victim());
            self.unit.changes.send_replace(());
            Answer::Good
        })
    }

    fn ended(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        let mut changes = self.unit.changes.subscribe();
        Box::pin(async move {
            while !self.shut_out() {
                drop(changes.changed().await);
            }
        })
    }
}

fn pace() -> Pace {
    let ms = Duration::from_millis;
    Pace { look_min: ms(1), look_max: ms(5), bell: ms(5), ask: ms(10), silence: ms(100), stalled: ms(50) }
}

fn node(unit: &Arc<Unit>, key: u64, config: LocksConfig) -> Locks {
    unit.keys.lock().unwrap().push(Key(key));
    let way = Way { unit: Arc::clone(unit), key: Key(key) };
    Locks::start(Arc::new(way), LocksConfig { pace: pace(), ..config }).unwrap()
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
async fn a_lock_goes_from_node_to_node_and_its_holder_hears_who_waits() {
    let unit = Arc::new(Unit::default());
    let (one, two) = (node(&unit, 1, LocksConfig::default()), node(&unit, 2, LocksConfig::default()));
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
async fn users_of_one_manager_exclude_each_other_and_none_is_lost() {
    let unit = Arc::new(Unit::default());
    let count = Arc::new(Mutex::new(0));
    let nodes: Vec<Locks> =
        (1..4).map(|key| node(&unit, key, LocksConfig { keep: key > 1, ..LocksConfig::default() })).collect();
    let tasks: Vec<_> = (0..60)
        .map(|number| {
            let (locks, count) = (nodes[number % 3].clone(), Arc::clone(&count));
            tokio::spawn(async move {
                let lock = get(&locks, "a", Mode::Exclusive).await;
                let before = *count.lock().unwrap();
                tokio::task::yield_now().await;
                *count.lock().unwrap() = before + 1;
                lock.release().await;
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
    assert_eq!(*count.lock().unwrap(), 60);
    for locks in &nodes {
        locks.leave().await;
    }
    let left =
        (5..20).flat_map(|block| crate::cluster::lock::Bucket::decode(&unit.block(block)).unwrap().entries);
    assert_eq!(left.count(), 0);
}

#[tokio::test]
async fn who_stops_waiting_or_drops_its_lock_holds_up_nobody() {
    let unit = Arc::new(Unit::default());
    let (one, two) = (node(&unit, 1, LocksConfig::default()), node(&unit, 2, LocksConfig::default()));
    let held = get(&one, "a", Mode::Exclusive).await;
    let resource = Resource::new("a").unwrap();
    let wait = two.acquire(&resource, Span::ALL, Mode::Exclusive);
    assert!(timeout(Duration::from_millis(30), wait).await.is_err());
    drop(held);
    get(&one, "a", Mode::Exclusive).await.release().await;
    get(&two, "a", Mode::Exclusive).await.release().await;
}

#[tokio::test]
async fn a_node_that_departed_is_told_and_its_work_is_put_in_order_before_others_have_its_locks() {
    let unit = Arc::new(Unit::default());
    let one = node(&unit, 1, LocksConfig::default());
    let lock = get(&one, "a", Mode::Exclusive).await;
    let found = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&found);
    let recover =
        move |victim: Key, locks: Vec<Entry>| -> Pin<Box<dyn Future<Output = Result<(), String>> + Send>> {
            seen.lock().unwrap().push((victim, locks.len()));
            Box::pin(async { Ok(()) })
        };
    let two = node(&unit, 2, LocksConfig { recover: Some(Arc::new(recover)), ..LocksConfig::default() });
    two.departed(Departure::new(Key(1), Evidence::Operator { reason: "test".into() }));
    let other = get(&two, "a", Mode::Exclusive).await;
    assert_eq!(*found.lock().unwrap(), [(Key(1), 1)]);
    timeout(Duration::from_secs(20), lock.ended()).await.unwrap();
    assert!(matches!(attempt(&one, "b", Mode::Shared).await, Err(AcquireError::Ended)));
    drop(other);
}

#[tokio::test]
async fn a_judge_is_asked_about_owners_that_do_not_answer() {
    let unit = Arc::new(Unit::default());
    let one = node(&unit, 1, LocksConfig::default());
    get(&one, "a", Mode::Exclusive).await.release().await;
    // A lock of a process that is gone, whose key is still there.
    let runtime = std::thread::spawn({
        let unit = Arc::clone(&unit);
        move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let lock = runtime
                .block_on(async { get(&node(&unit, 9, LocksConfig::default()), "a", Mode::Exclusive).await });
            std::mem::forget(lock);
        }
    });
    runtime.join().unwrap();
    let judge = |owner| Some(Departure::new(owner, Evidence::Operator { reason: "test".into() }));
    let two = node(&unit, 2, LocksConfig { judge: Some(Box::new(judge)), ..LocksConfig::default() });
    get(&two, "a", Mode::Exclusive).await.release().await;
    assert_eq!(*unit.keys.lock().unwrap(), [Key(1), Key(2)]);
}
