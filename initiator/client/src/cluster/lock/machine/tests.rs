//! Tests of several machines on one in-memory LUN, which executes and counts commands synchronously.

use std::collections::BTreeMap;
use std::time::Duration;

use lunkeep_common::scsi::persistent::Key;

use super::{
    Answer, Area, Bucket, Command, Config, Entry, Event, LockError, Machine, Mode, Pace, RequestId, Resource,
    Span,
};

const BLOCK_LEN: u32 = 512;
const BLOCKS: u32 = 12;

struct Cluster {
    blocks: BTreeMap<u64, Vec<u8>>,
    keys: Vec<Key>,
    nodes: Vec<Machine>,
    events: Vec<Vec<Event>>,
    /// Commands executed, excluding those on the doorbell blocks, which lock owners poll for notifications.
    commands: u32,
    now: Duration,
    /// Recoveries run: the recovering node, the victim and the number of locks.
    recovered: Vec<(usize, Key, usize)>,
}

fn key(node: usize) -> Key {
    Key(node as u64 + 1)
}

fn name(text: &str) -> Resource {
    Resource::new(text).unwrap()
}

impl Cluster {
    fn new(nodes: usize, keep: bool) -> Self {
        let area = Area::new(BLOCKS.into(), BLOCK_LEN).unwrap();
        let config = |node| Config { key: key(node), area, keep, pace: Pace::default() };
        Self {
            blocks: BTreeMap::new(),
            keys: (0..nodes).map(key).collect(),
            nodes: (0..nodes).map(|node| Machine::new(config(node))).collect(),
            events: vec![Vec::new(); nodes],
            commands: 0,
            now: Duration::ZERO,
            recovered: Vec::new(),
        }
    }

    fn block(&self, block: u64) -> Vec<u8> {
        self.blocks.get(&block).cloned().unwrap_or_else(|| vec![0; BLOCK_LEN as usize])
    }

    fn run(&mut self, node: usize, command: Command) -> Answer {
        let bell = |block: u64| (1..5).contains(&block);
        self.commands += match &command {
            Command::Read { block, blocks: 1 } | Command::CompareAndWrite { block, .. } if bell(*block) => 0,
            _ => 1,
        };
        match command {
            Command::Read { block, blocks } => {
                Answer::Data((block..block + u64::from(blocks)).flat_map(|block| self.block(block)).collect())
            }
            Command::CompareAndWrite { .. } if !self.keys.contains(&key(node)) => Answer::ShutOut,
            Command::CompareAndWrite { block, expected, new } => {
                if self.block(block) != expected {
                    return Answer::Miscompare;
                }
                self.blocks.insert(block, new);
                Answer::Good
            }
            Command::ReadKeys => Answer::Keys(self.keys.clone()),
            Command::Fence { victim } => {
                self.keys.retain(|key| *key != victim);
                Answer::Good
            }
            Command::Recover { victim, locks } => {
                self.recovered.push((node, victim, locks.len()));
                Answer::Good
            }
        }
    }

    /// Runs commands until all nodes are quiescent.
    fn settle(&mut self) {
        loop {
            let mut rest = true;
            for node in 0..self.nodes.len() {
                while let Some((id, command)) = self.nodes[node].poll_command() {
                    rest = false;
                    let answer = self.run(node, command);
                    self.nodes[node].answer(id, answer);
                }
                while let Some(event) = self.nodes[node].poll_event() {
                    self.events[node].push(event);
                }
            }
            if rest {
                return;
            }
        }
    }

    /// Advances time, running only the timers of the nodes in `alive`.
    fn pass(&mut self, time: Duration, alive: &[usize]) {
        let end = self.now + time;
        loop {
            let next = alive.iter().filter_map(|&node| self.nodes[node].deadline()).min();
            self.now = next.unwrap_or(end).clamp(self.now, end);
            alive.iter().for_each(|&node| self.nodes[node].advance(self.now));
            self.settle();
            if next.is_none_or(|next| next >= end) {
                return;
            }
        }
    }

    fn acquire(&mut self, node: usize, text: &str, mode: Mode, patient: bool) -> RequestId {
        let id = self.nodes[node].acquire(&name(text), Span::ALL, mode, patient);
        self.settle();
        id
    }

    fn release(&mut self, node: usize, id: RequestId) {
        self.nodes[node].release(id);
        self.settle();
    }

    fn has(&self, node: usize, event: &Event) -> bool {
        self.events[node].contains(event)
    }

    fn granted(&self, node: usize, id: RequestId) -> bool {
        self.has(node, &Event::Granted { id })
    }

    fn counted(&mut self, run: impl FnOnce(&mut Self)) -> u32 {
        let before = self.commands;
        run(self);
        self.commands - before
    }

    fn entries(&self) -> Vec<Entry> {
        self.blocks.values().flat_map(|raw| Bucket::decode(raw).unwrap().entries).collect()
    }
}

use Mode::{Exclusive, Shared};

const ALL: Duration = Duration::from_secs(3);

#[test]
fn waiter_gets_the_lock_when_the_holder_releases_it() {
    let mut cluster = Cluster::new(2, false);
    let first = cluster.acquire(0, "a", Exclusive, true);
    let second = cluster.acquire(1, "a", Exclusive, true);
    let beside = cluster.acquire(1, "b", Exclusive, true);
    assert!(cluster.granted(0, first) && !cluster.granted(1, second) && cluster.granted(1, beside));
    cluster.pass(ALL, &[0, 1]);
    assert!(cluster.has(0, &Event::Wanted { id: first, mode: Exclusive }) && !cluster.granted(1, second));
    cluster.release(0, first);
    assert!(cluster.has(0, &Event::Released { id: first }));
    cluster.pass(ALL, &[0, 1]);
    assert!(cluster.granted(1, second));
    cluster.release(1, second);
    cluster.release(1, beside);
    assert!(cluster.entries().is_empty() && cluster.nodes.iter().all(Machine::is_idle));
}

#[test]
fn writer_waits_for_earlier_readers() {
    let mut cluster = Cluster::new(4, false);
    let shared: Vec<RequestId> = (0..2).map(|node| cluster.acquire(node, "a", Shared, true)).collect();
    let alone = cluster.acquire(2, "a", Exclusive, true);
    let late = cluster.acquire(3, "a", Shared, true);
    assert!(cluster.granted(0, shared[0]) && cluster.granted(1, shared[1]));
    cluster.release(0, shared[0]);
    cluster.pass(ALL, &[0, 1, 2, 3]);
    assert!(!cluster.granted(2, alone) && !cluster.granted(3, late));
    cluster.release(1, shared[1]);
    cluster.pass(ALL, &[0, 1, 2, 3]);
    assert!(cluster.granted(2, alone) && !cluster.granted(3, late));
    // A downgrade always succeeds, and admits the next waiter.
    cluster.nodes[2].convert(alone, Shared);
    cluster.pass(ALL, &[0, 1, 2, 3]);
    assert!(cluster.has(2, &Event::Converted { id: alone, mode: Shared }) && cluster.granted(3, late));
    // An upgrade fails while there are other holders.
    cluster.nodes[2].convert(alone, Exclusive);
    cluster.settle();
    assert!(cluster.has(2, &Event::NotConverted { id: alone }));
    cluster.release(3, late);
    cluster.nodes[2].convert(alone, Exclusive);
    cluster.settle();
    assert!(cluster.has(2, &Event::Converted { id: alone, mode: Exclusive }));
}

#[test]
fn disjoint_spans_do_not_conflict() {
    let mut cluster = Cluster::new(2, false);
    let part = |cluster: &mut Cluster, node: usize, start, end| {
        let id = cluster.nodes[node].acquire(&name("a"), Span::new(start, end).unwrap(), Exclusive, false);
        cluster.settle();
        id
    };
    let (low, high) = (part(&mut cluster, 0, 0, 10), part(&mut cluster, 1, 10, 20));
    assert!(cluster.granted(0, low) && cluster.granted(1, high));
    let both = part(&mut cluster, 1, 9, 11);
    assert!(cluster.has(1, &Event::Refused { id: both, by: vec![key(0), key(1)] }), "{:?}", cluster.events);
}

#[test]
fn failed_try_lock_leaves_no_entry_on_the_lun() {
    let mut cluster = Cluster::new(2, false);
    let first = cluster.acquire(0, "a", Exclusive, false);
    let held = |cluster: &Cluster| {
        cluster.entries().iter().map(|entry| (entry.owner, entry.held())).collect::<Vec<_>>()
    };
    let before = held(&cluster);
    let second = cluster.acquire(1, "a", Shared, false);
    assert!(cluster.has(1, &Event::Refused { id: second, by: vec![key(0)] }));
    // A cancelled wait leaves no entry either.
    let third = cluster.acquire(1, "a", Shared, true);
    assert_eq!(cluster.entries().len(), 2);
    cluster.release(1, third);
    cluster.pass(ALL, &[0, 1]);
    assert_eq!(held(&cluster), before);
    assert!(cluster.nodes[1].is_idle());
    cluster.release(0, first);
}

#[test]
fn reacquiring_a_cached_lock_sends_no_scsi_commands() {
    let mut cluster = Cluster::new(2, true);
    let first = cluster.acquire(0, "a", Exclusive, true);
    cluster.release(0, first);
    cluster.pass(ALL, &[0, 1]);
    let cost = cluster.counted(|cluster| {
        for _ in 0..5 {
            let again = cluster.acquire(0, "a", Exclusive, true);
            assert!(cluster.granted(0, again));
            cluster.release(0, again);
            assert!(cluster.has(0, &Event::Released { id: again }));
        }
    });
    assert_eq!(cost, 0);
    // Node 1's shared request makes node 0 downgrade its cached lock rather than release it.
    let other = cluster.acquire(1, "a", Shared, true);
    cluster.pass(ALL, &[0, 1]);
    assert!(cluster.granted(1, other));
    assert_eq!(cluster.entries().iter().filter(|entry| entry.held() == Some(Shared)).count(), 2);
    cluster.release(1, other);
    let alone = cluster.acquire(1, "a", Exclusive, true);
    cluster.pass(ALL, &[0, 1]);
    assert!(cluster.granted(1, alone));
    assert_eq!(cluster.entries().len(), 1);
}

#[test]
fn lock_alternates_between_local_and_remote_waiters() {
    let mut cluster = Cluster::new(2, true);
    let here: Vec<RequestId> = (0..3).map(|_| cluster.acquire(0, "a", Exclusive, true)).collect();
    assert!(cluster.granted(0, here[0]) && !cluster.granted(0, here[1]));
    let there = cluster.acquire(1, "a", Exclusive, true);
    cluster.pass(ALL, &[0, 1]);
    cluster.release(0, here[0]);
    cluster.pass(ALL, &[0, 1]);
    assert!(cluster.granted(1, there) && !cluster.granted(0, here[1]));
    cluster.release(1, there);
    cluster.pass(ALL, &[0, 1]);
    cluster.release(0, here[1]);
    assert!(cluster.granted(0, here[1]) && cluster.granted(0, here[2]));
}

#[test]
fn cancelling_a_request_discards_its_undelivered_granted_event() {
    let mut cluster = Cluster::new(1, false);
    let [first, second] = [(); 2].map(|()| cluster.acquire(0, "a", Exclusive, true));
    cluster.events[0].clear();
    let machine = &mut cluster.nodes[0];
    machine.release(first);
    machine.release(second);
    cluster.settle();
    assert_eq!(cluster.events[0], [Event::Released { id: first }, Event::Released { id: second }]);
}

#[test]
fn cached_shared_locks_do_not_deadlock() {
    let mut cluster = Cluster::new(2, true);
    let shared: Vec<RequestId> = (0..2).map(|node| cluster.acquire(node, "a", Shared, true)).collect();
    (0..2).for_each(|node| cluster.release(node, shared[node]));
    // Both nodes cache a shared lock and request an exclusive one.
    let alone: Vec<RequestId> = (0..2).map(|node| cluster.acquire(node, "a", Exclusive, true)).collect();
    cluster.pass(ALL, &[0, 1]);
    let first = usize::from(!cluster.granted(0, alone[0]));
    assert!(cluster.granted(first, alone[first]) && !cluster.granted(1 - first, alone[1 - first]));
    cluster.release(first, alone[first]);
    cluster.pass(ALL, &[0, 1]);
    assert!(cluster.granted(1 - first, alone[1 - first]));
}

#[test]
fn unresponsive_holder_is_reported_and_fencing_frees_its_locks() {
    let mut cluster = Cluster::new(3, false);
    let dead = cluster.acquire(0, "a", Exclusive, true);
    for other in ["b", "c", "d"] {
        cluster.acquire(0, other, Shared, true);
    }
    let waiting = cluster.acquire(1, "a", Exclusive, true);
    assert!(cluster.granted(0, dead));
    cluster.pass(Duration::from_secs(4), &[1, 2]);
    assert!(!cluster.has(1, &Event::Silent { owner: key(0) }));
    cluster.pass(Duration::from_secs(2), &[1, 2]);
    assert!(cluster.has(1, &Event::Silent { owner: key(0) }) && !cluster.granted(1, waiting));

    cluster.nodes[1].depart(key(0));
    cluster.pass(ALL, &[1, 2]);
    assert!(cluster.has(1, &Event::Recovered { owner: key(0) }) && cluster.granted(1, waiting));
    assert_eq!(cluster.recovered, [(1, key(0), 4)]);
    assert_eq!(cluster.entries().len(), 1, "{:?}", cluster.entries());
    // The fenced node resumes.
    cluster.nodes[0].release(dead);
    cluster.settle();
    assert!(cluster.has(0, &Event::Lost) && cluster.nodes[0].is_idle());
}

#[test]
fn live_lock_holder_is_never_reported_as_unresponsive() {
    let mut cluster = Cluster::new(2, false);
    cluster.acquire(0, "a", Exclusive, true);
    cluster.acquire(1, "a", Exclusive, true);
    cluster.pass(Duration::from_secs(60), &[0, 1]);
    assert!(!cluster.has(1, &Event::Silent { owner: key(0) }));
}

#[test]
fn try_lock_succeeds_if_holder_is_no_longer_registered() {
    let mut cluster = Cluster::new(2, false);
    cluster.acquire(0, "a", Exclusive, true);
    cluster.keys.retain(|registered| *registered != key(0));
    let id = cluster.acquire(1, "a", Exclusive, false);
    cluster.pass(ALL, &[1]);
    assert!(cluster.granted(1, id), "{:?}", cluster.events);
}

#[test]
fn dead_node_recovery_is_not_rerun_once_any_of_its_locks_is_freed() {
    for steps in 0..40 {
        let mut cluster = Cluster::new(3, false);
        for lock in ["a", "b", "c", "d", "e"] {
            cluster.acquire(0, lock, Exclusive, true);
        }
        cluster.keys.retain(|registered| *registered != key(0));
        // Node 1 starts recovering node 0's locks, and dies after `steps` commands.
        cluster.nodes[1].acquire(&name("a"), Span::ALL, Exclusive, true);
        for _ in 0..steps {
            let Some((id, command)) = cluster.nodes[1].poll_command() else { break };
            let answer = cluster.run(1, command);
            cluster.nodes[1].answer(id, answer);
        }
        let before = cluster.entries();
        let freed =
            (before.iter().filter(|entry| entry.owner == key(0) && entry.held().is_some()).count()) < 5;
        let times = cluster.recovered.len();
        cluster.keys.retain(|registered| *registered != key(1));
        let waiting: Vec<RequestId> =
            ["a", "b", "c", "d", "e"].map(|lock| cluster.acquire(2, lock, Exclusive, true)).into();
        cluster.pass(ALL, &[2]);
        assert!(waiting.iter().all(|id| cluster.granted(2, *id)), "{steps}: {:?}", cluster.entries());
        let again = cluster.recovered.iter().skip(times).any(|(_, victim, _)| *victim == key(0));
        assert!(!(freed && again), "{steps}: {:?}", cluster.recovered);
        assert!(
            cluster.entries().iter().all(|entry| entry.owner == key(2)),
            "{steps}: {:?}",
            cluster.entries()
        );
    }
}

#[test]
fn lock_goes_to_next_waiter_if_first_waiter_stalls() {
    let mut cluster = Cluster::new(3, false);
    let first = cluster.acquire(0, "a", Exclusive, true);
    cluster.acquire(1, "a", Exclusive, true);
    let last = cluster.acquire(2, "a", Exclusive, true);
    cluster.release(0, first);
    cluster.pass(Duration::from_secs(10), &[0, 2]);
    assert!(cluster.granted(2, last));
}

#[test]
fn request_fails_if_lock_block_is_full_or_holds_foreign_data() {
    let mut cluster = Cluster::new(1, false);
    let text = |number: u32| format!("{number:064}");
    let ids: Vec<RequestId> =
        (0..80).map(|number| cluster.acquire(0, &text(number), Exclusive, false)).collect();
    let full = |id: &&RequestId| cluster.has(0, &Event::Failed { id: **id, error: LockError::Full });
    let refused = ids.iter().filter(full).count();
    let granted = ids.iter().filter(|id| cluster.granted(0, **id)).count();
    assert!(refused > 0 && granted > 30 && refused + granted == 80, "{refused} {granted}");

    let mut cluster = Cluster::new(1, false);
    (5..12).for_each(|block| drop(cluster.blocks.insert(block, vec![1; 512])));
    let id = cluster.acquire(0, "a", Exclusive, true);
    let failed =
        |event: &Event| matches!(event, Event::Failed { id: of, error: LockError::Bucket(_) } if *of == id);
    assert!(cluster.events[0].iter().any(failed), "{:?}", cluster.events);
    cluster.pass(ALL, &[0]);
    assert!(cluster.nodes[0].is_idle() && cluster.blocks[&5] == vec![1; 512]);
}

#[test]
fn lock_operations_send_the_expected_number_of_commands() {
    let mut cluster = Cluster::new(2, false);
    let mut id = RequestId(0);
    assert_eq!(
        cluster.counted(|cluster| id = cluster.acquire(0, "a", Exclusive, true)),
        2,
        "expected one READ and one COMPARE AND WRITE"
    );
    assert_eq!(cluster.counted(|cluster| cluster.nodes[0].convert(id, Shared)), 0);
    assert_eq!(cluster.counted(Cluster::settle), 1, "downgrade");
    assert_eq!(
        cluster.counted(|cluster| {
            cluster.nodes[0].convert(id, Exclusive);
            cluster.settle();
        }),
        1,
        "upgrade"
    );
    assert_eq!(cluster.counted(|cluster| cluster.release(0, id)), 1, "release");
    assert_eq!(
        cluster.counted(|cluster| id = cluster.acquire(0, "a", Exclusive, true)),
        1,
        "again, with the block still known"
    );
    assert_eq!(cluster.counted(|cluster| cluster.release(0, id)), 1);
    assert_eq!(cluster.counted(|cluster| id = cluster.acquire(1, "a", Exclusive, true)), 2);
    assert_eq!(cluster.counted(|cluster| cluster.release(1, id)), 1);
    assert_eq!(
        cluster.counted(|cluster| id = cluster.acquire(0, "a", Exclusive, true)),
        3,
        "wrong command count for reacquiring a lock that another node has used"
    );
}

#[test]
fn locks_stay_consistent_if_a_write_response_is_lost() {
    // Cover three outcomes of the unanswered write: it has executed, executes late, or never executes.
    for (done, late) in [(true, false), (false, true), (false, false)] {
        for give_up in [false, true] {
            let mut cluster = Cluster::new(2, false);
            let id = cluster.nodes[0].acquire(&name("a"), Span::ALL, Exclusive, true);
            let (read, command) = cluster.nodes[0].poll_command().unwrap();
            let answer = cluster.run(0, command);
            cluster.nodes[0].answer(read, answer);
            let (write, command) = cluster.nodes[0].poll_command().unwrap();
            if done {
                cluster.run(0, command.clone());
            }
            cluster.nodes[0].answer(write, Answer::Unknown);
            if give_up {
                cluster.nodes[0].release(id);
            }
            cluster.pass(ALL, &[0, 1]);
            if late {
                assert_eq!(cluster.run(0, command), Answer::Miscompare, "no content comes again");
            }
            assert_eq!(cluster.granted(0, id), !give_up, "{done} {late} {give_up}");
            let other = cluster.acquire(1, "a", Exclusive, false);
            assert_eq!(cluster.granted(1, other), give_up);
        }
    }
}

#[test]
fn live_holder_with_many_waiters_is_not_reported_as_unresponsive() {
    for run in 0..4 {
        let mut cluster = Cluster::new(11, false);
        let all: Vec<usize> = (0..11).collect();
        cluster.acquire(0, "a", Exclusive, true);
        for node in 1..11 {
            cluster.pass(Duration::from_millis((run * 131 + node as u64 * 397) % 1000), &all);
            cluster.acquire(node, "a", Exclusive, true);
        }
        cluster.pass(Duration::from_secs(30), &all);
        let silent = |node: &usize| cluster.has(*node, &Event::Silent { owner: key(0) });
        assert!(!all.iter().any(silent), "run {run}");
    }
}

#[test]
fn paused_waiter_does_not_report_holder_as_unresponsive() {
    for (offset, waiters) in (0..20).flat_map(|offset| [(offset, 1), (offset, 3)]) {
        for owner_runs in [true, false] {
            let mut cluster = Cluster::new(waiters + 1, false);
            let (all, waiting): (Vec<usize>, Vec<usize>) = ((0..=waiters).collect(), (1..=waiters).collect());
            for &node in &all {
                cluster.acquire(node, "a", Exclusive, true);
            }
            cluster.pass(Duration::from_millis(2000 + offset * 50), &all);
            // Pause the waiters for 12 s. Unless `owner_runs`, pause the owner too, as in a target outage.
            let end = cluster.now + Duration::from_secs(12);
            if owner_runs {
                cluster.pass(Duration::from_secs(12), &[0]);
            }
            cluster.now = end;
            cluster.pass(Duration::from_millis(1), &waiting);
            cluster.pass(ALL, &all);
            let silent = |node: &usize| cluster.has(*node, &Event::Silent { owner: key(0) });
            assert!(!waiting.iter().any(silent), "{waiters} waiters, {offset}, {owner_runs}");
        }
    }
}

#[test]
fn waiter_that_polls_rarely_still_detects_unresponsive_holder() {
    let mut cluster = Cluster::new(2, false);
    cluster.acquire(0, "a", Exclusive, true);
    cluster.acquire(1, "a", Exclusive, true);
    for _ in 0..10 {
        cluster.now += Duration::from_secs(20);
        cluster.pass(Duration::ZERO, &[1]);
    }
    assert!(cluster.has(1, &Event::Silent { owner: key(0) }), "{:?}", cluster.events);
}

#[test]
fn upgrade_fails_while_another_local_user_shares_the_lock() {
    let mut cluster = Cluster::new(1, true);
    // Run once for each mode in which the node may have cached the lock.
    for kept in [Shared, Exclusive] {
        let before = cluster.acquire(0, "a", kept, true);
        cluster.release(0, before);
        let [first, second] = [(); 2].map(|()| cluster.acquire(0, "a", Shared, true));
        assert!(cluster.granted(0, first) && cluster.granted(0, second));
        for id in [first, second] {
            cluster.nodes[0].convert(id, Exclusive);
        }
        cluster.settle();
        for id in [first, second] {
            assert!(cluster.has(0, &Event::NotConverted { id }), "{kept:?}: {:?}", cluster.events);
        }
        cluster.release(0, second);
        cluster.nodes[0].convert(first, Exclusive);
        cluster.settle();
        assert!(
            cluster.has(0, &Event::Converted { id: first, mode: Exclusive }),
            "{kept:?}: {:?}",
            cluster.events
        );
        cluster.release(0, first);
    }
}

#[test]
fn shared_request_fails_if_lock_block_is_full() {
    let mut cluster = Cluster::new(60, false);
    let shared: Vec<RequestId> = (0..60).map(|node| cluster.acquire(node, "a", Shared, true)).collect();
    let full =
        |node: &usize| cluster.has(*node, &Event::Failed { id: shared[*node], error: LockError::Full });
    let refused = (0..60).filter(full).count();
    let granted = (0..60).filter(|node| cluster.granted(*node, shared[*node])).count();
    assert!(granted >= 48 && refused > 0 && granted + refused == 60, "{granted} {refused}");
}

#[test]
fn entries_of_dead_holders_are_freed_from_a_full_block() {
    // Node 59 has already had a request refused because the block was full. Node 60 makes its first request
    // only after the holders have died.
    for (node, patient) in [(59, true), (60, true), (60, false)] {
        let mut cluster = Cluster::new(61, false);
        for other in 0..60 {
            cluster.acquire(other, "a", Shared, true);
        }
        cluster.keys.retain(|registered| *registered == key(node));
        let shared = cluster.acquire(node, "a", Shared, patient);
        cluster.pass(ALL, &[node]);
        assert!(cluster.granted(node, shared), "{node}: {:?}", cluster.events[node]);
        assert_eq!(cluster.entries().len(), 1, "{node}");
    }
}

#[test]
fn try_lock_fails_on_conflict_with_a_request_on_the_same_node() {
    for keep in [false, true] {
        let mut cluster = Cluster::new(2, keep);
        let refused = |cluster: &Cluster, id, by| cluster.has(0, &Event::Refused { id, by: vec![key(by)] });
        let held = cluster.acquire(0, "a", Shared, true);
        let alone = cluster.acquire(0, "a", Exclusive, false);
        let shared = cluster.acquire(0, "a", Shared, false);
        assert!(refused(&cluster, alone, 0) && cluster.granted(0, shared), "{:?}", cluster.events);
        // A try-lock also fails if a local request is already waiting, whichever node holds the lock.
        let there = cluster.acquire(1, "b", Exclusive, true);
        for (name, by) in [("a", 0), ("b", 1)] {
            let patient = cluster.acquire(0, name, Exclusive, true);
            let behind = cluster.acquire(0, name, Shared, false);
            assert!(refused(&cluster, behind, by), "{name}: {:?}", cluster.events);
            cluster.release(0, patient);
        }
        cluster.release(0, held);
        cluster.release(0, shared);
        cluster.release(1, there);
        let free = cluster.acquire(0, "a", Exclusive, false);
        assert!(cluster.granted(0, free), "{:?}", cluster.events);
    }
}
