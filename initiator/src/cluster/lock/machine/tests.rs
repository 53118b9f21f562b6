//! Nodes over one unit in memory, whose commands are carried out at once and counted.

use std::collections::BTreeMap;
use std::time::Duration;

use lunkeep_common::scsi::persistent::Key;

use super::{
    Answer, Area, Bucket, Command, Config, Entry, Event, LockError, Machine, Mode, Pace, RequestId, Resource,
    Span,
};

const BLOCK_LEN: u32 = 512;
const BLOCKS: u32 = 12;

struct Unit {
    blocks: BTreeMap<u64, Vec<u8>>,
    keys: Vec<Key>,
    nodes: Vec<Machine>,
    events: Vec<Vec<Event>>,
    /// Commands so far, those of bells aside.
    commands: u32,
    now: Duration,
    /// What was put in order for whom.
    recovered: Vec<(usize, Key, usize)>,
}

fn key(node: usize) -> Key {
    Key(node as u64 + 1)
}

fn name(text: &str) -> Resource {
    Resource::new(text).unwrap()
}

impl Unit {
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

    /// Until nobody has anything to do at once.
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

    /// Lets time pass, in which the nodes of `alive` do what they want to.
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
fn one_holds_and_the_next_gets_it_after_the_release() {
    let mut unit = Unit::new(2, false);
    let first = unit.acquire(0, "a", Exclusive, true);
    let second = unit.acquire(1, "a", Exclusive, true);
    let beside = unit.acquire(1, "b", Exclusive, true);
    assert!(unit.granted(0, first) && !unit.granted(1, second) && unit.granted(1, beside));
    unit.pass(ALL, &[0, 1]);
    assert!(unit.has(0, &Event::Wanted { id: first, mode: Exclusive }) && !unit.granted(1, second));
    unit.release(0, first);
    assert!(unit.has(0, &Event::Released { id: first }));
    unit.pass(ALL, &[0, 1]);
    assert!(unit.granted(1, second));
    unit.release(1, second);
    unit.release(1, beside);
    assert!(unit.entries().is_empty() && unit.nodes.iter().all(Machine::is_idle));
}

#[test]
fn many_share_and_one_alone_waits_for_all_of_them_but_not_for_later_ones() {
    let mut unit = Unit::new(4, false);
    let shared: Vec<RequestId> = (0..2).map(|node| unit.acquire(node, "a", Shared, true)).collect();
    let alone = unit.acquire(2, "a", Exclusive, true);
    let late = unit.acquire(3, "a", Shared, true);
    assert!(unit.granted(0, shared[0]) && unit.granted(1, shared[1]));
    unit.release(0, shared[0]);
    unit.pass(ALL, &[0, 1, 2, 3]);
    assert!(!unit.granted(2, alone) && !unit.granted(3, late));
    unit.release(1, shared[1]);
    unit.pass(ALL, &[0, 1, 2, 3]);
    assert!(unit.granted(2, alone) && !unit.granted(3, late));
    // Less is possible at any time, and lets the next one in.
    unit.nodes[2].convert(alone, Shared);
    unit.pass(ALL, &[0, 1, 2, 3]);
    assert!(unit.has(2, &Event::Converted { id: alone, mode: Shared }) && unit.granted(3, late));
    // More is not, while others share it.
    unit.nodes[2].convert(alone, Exclusive);
    unit.settle();
    assert!(unit.has(2, &Event::NotConverted { id: alone }));
    unit.release(3, late);
    unit.nodes[2].convert(alone, Exclusive);
    unit.settle();
    assert!(unit.has(2, &Event::Converted { id: alone, mode: Exclusive }));
}

#[test]
fn parts_that_do_not_overlap_are_held_by_different_nodes() {
    let mut unit = Unit::new(2, false);
    let part = |unit: &mut Unit, node: usize, start, end| {
        let id = unit.nodes[node].acquire(&name("a"), Span::new(start, end).unwrap(), Exclusive, false);
        unit.settle();
        id
    };
    let (low, high) = (part(&mut unit, 0, 0, 10), part(&mut unit, 1, 10, 20));
    assert!(unit.granted(0, low) && unit.granted(1, high));
    let both = part(&mut unit, 1, 9, 11);
    assert!(unit.has(1, &Event::Refused { id: both, by: vec![key(0), key(1)] }), "{:?}", unit.events);
}

#[test]
fn who_does_not_want_to_wait_leaves_nothing_behind() {
    let mut unit = Unit::new(2, false);
    let first = unit.acquire(0, "a", Exclusive, false);
    let held =
        |unit: &Unit| unit.entries().iter().map(|entry| (entry.owner, entry.held())).collect::<Vec<_>>();
    let before = held(&unit);
    let second = unit.acquire(1, "a", Shared, false);
    assert!(unit.has(1, &Event::Refused { id: second, by: vec![key(0)] }));
    // Who gives up waiting does not either.
    let third = unit.acquire(1, "a", Shared, true);
    assert_eq!(unit.entries().len(), 2);
    unit.release(1, third);
    unit.pass(ALL, &[0, 1]);
    assert_eq!(held(&unit), before);
    assert!(unit.nodes[1].is_idle());
    unit.release(0, first);
}

#[test]
fn a_lock_that_is_kept_costs_nothing_until_another_node_wants_it() {
    let mut unit = Unit::new(2, true);
    let first = unit.acquire(0, "a", Exclusive, true);
    unit.release(0, first);
    unit.pass(ALL, &[0, 1]);
    let cost = unit.counted(|unit| {
        for _ in 0..5 {
            let again = unit.acquire(0, "a", Exclusive, true);
            assert!(unit.granted(0, again));
            unit.release(0, again);
            assert!(unit.has(0, &Event::Released { id: again }));
        }
    });
    assert_eq!(cost, 0);
    // Who wants to share it leaves the owner a share.
    let other = unit.acquire(1, "a", Shared, true);
    unit.pass(ALL, &[0, 1]);
    assert!(unit.granted(1, other));
    assert_eq!(unit.entries().iter().filter(|entry| entry.held() == Some(Shared)).count(), 2);
    unit.release(1, other);
    let alone = unit.acquire(1, "a", Exclusive, true);
    unit.pass(ALL, &[0, 1]);
    assert!(unit.granted(1, alone));
    assert_eq!(unit.entries().len(), 1);
}

#[test]
fn users_of_one_node_take_turns_with_those_of_others() {
    let mut unit = Unit::new(2, true);
    let here: Vec<RequestId> = (0..3).map(|_| unit.acquire(0, "a", Exclusive, true)).collect();
    assert!(unit.granted(0, here[0]) && !unit.granted(0, here[1]));
    let there = unit.acquire(1, "a", Exclusive, true);
    unit.pass(ALL, &[0, 1]);
    unit.release(0, here[0]);
    unit.pass(ALL, &[0, 1]);
    assert!(unit.granted(1, there) && !unit.granted(0, here[1]));
    unit.release(1, there);
    unit.pass(ALL, &[0, 1]);
    unit.release(0, here[1]);
    assert!(unit.granted(0, here[1]) && unit.granted(0, here[2]));
}

#[test]
fn who_has_ended_its_wait_is_not_granted_the_lock_that_just_came() {
    let mut unit = Unit::new(1, false);
    let [first, second] = [(); 2].map(|()| unit.acquire(0, "a", Exclusive, true));
    unit.events[0].clear();
    let machine = &mut unit.nodes[0];
    machine.release(first);
    machine.release(second);
    unit.settle();
    assert_eq!(unit.events[0], [Event::Released { id: first }, Event::Released { id: second }]);
}

#[test]
fn two_that_share_and_both_want_more_do_not_wait_for_each_other() {
    let mut unit = Unit::new(2, true);
    let shared: Vec<RequestId> = (0..2).map(|node| unit.acquire(node, "a", Shared, true)).collect();
    (0..2).for_each(|node| unit.release(node, shared[node]));
    // Both keep a share, and want all of it.
    let alone: Vec<RequestId> = (0..2).map(|node| unit.acquire(node, "a", Exclusive, true)).collect();
    unit.pass(ALL, &[0, 1]);
    let first = usize::from(!unit.granted(0, alone[0]));
    assert!(unit.granted(first, alone[first]) && !unit.granted(1 - first, alone[1 - first]));
    unit.release(first, alone[first]);
    unit.pass(ALL, &[0, 1]);
    assert!(unit.granted(1 - first, alone[1 - first]));
}

#[test]
fn an_owner_that_does_not_answer_is_named_and_its_locks_are_freed_when_it_has_departed() {
    let mut unit = Unit::new(3, false);
    let dead = unit.acquire(0, "a", Exclusive, true);
    for other in ["b", "c", "d"] {
        unit.acquire(0, other, Shared, true);
    }
    let waiting = unit.acquire(1, "a", Exclusive, true);
    assert!(unit.granted(0, dead));
    unit.pass(Duration::from_secs(4), &[1, 2]);
    assert!(!unit.has(1, &Event::Silent { owner: key(0) }));
    unit.pass(Duration::from_secs(2), &[1, 2]);
    assert!(unit.has(1, &Event::Silent { owner: key(0) }) && !unit.granted(1, waiting));

    unit.nodes[1].depart(key(0));
    unit.pass(ALL, &[1, 2]);
    assert!(unit.has(1, &Event::Recovered { owner: key(0) }) && unit.granted(1, waiting));
    assert_eq!(unit.recovered, [(1, key(0), 4)]);
    assert_eq!(unit.entries().len(), 1, "{:?}", unit.entries());
    // It comes back too late.
    unit.nodes[0].release(dead);
    unit.settle();
    assert!(unit.has(0, &Event::Lost) && unit.nodes[0].is_idle());
}

#[test]
fn an_owner_that_answers_is_not_silent_however_long_it_holds_the_lock() {
    let mut unit = Unit::new(2, false);
    unit.acquire(0, "a", Exclusive, true);
    unit.acquire(1, "a", Exclusive, true);
    unit.pass(Duration::from_secs(60), &[0, 1]);
    assert!(!unit.has(1, &Event::Silent { owner: key(0) }));
}

#[test]
fn locks_of_a_key_that_is_not_registered_are_nobodys_even_for_who_does_not_wait() {
    let mut unit = Unit::new(2, false);
    unit.acquire(0, "a", Exclusive, true);
    unit.keys.retain(|registered| *registered != key(0));
    let id = unit.acquire(1, "a", Exclusive, false);
    unit.pass(ALL, &[1]);
    assert!(unit.granted(1, id), "{:?}", unit.events);
}

#[test]
fn who_takes_over_from_a_recoverer_puts_nothing_in_order_twice_once_a_lock_was_freed() {
    for steps in 0..40 {
        let mut unit = Unit::new(3, false);
        for lock in ["a", "b", "c", "d", "e"] {
            unit.acquire(0, lock, Exclusive, true);
        }
        unit.keys.retain(|registered| *registered != key(0));
        // The first recoverer dies after so many commands.
        unit.nodes[1].acquire(&name("a"), Span::ALL, Exclusive, true);
        for _ in 0..steps {
            let Some((id, command)) = unit.nodes[1].poll_command() else { break };
            let answer = unit.run(1, command);
            unit.nodes[1].answer(id, answer);
        }
        let before = unit.entries();
        let freed =
            (before.iter().filter(|entry| entry.owner == key(0) && entry.held().is_some()).count()) < 5;
        let times = unit.recovered.len();
        unit.keys.retain(|registered| *registered != key(1));
        let waiting: Vec<RequestId> =
            ["a", "b", "c", "d", "e"].map(|lock| unit.acquire(2, lock, Exclusive, true)).into();
        unit.pass(ALL, &[2]);
        assert!(waiting.iter().all(|id| unit.granted(2, *id)), "{steps}: {:?}", unit.entries());
        let again = unit.recovered.iter().skip(times).any(|(_, victim, _)| *victim == key(0));
        assert!(!(freed && again), "{steps}: {:?}", unit.recovered);
        assert!(unit.entries().iter().all(|entry| entry.owner == key(2)), "{steps}: {:?}", unit.entries());
    }
}

#[test]
fn one_who_waits_and_is_gone_holds_up_nobody() {
    let mut unit = Unit::new(3, false);
    let first = unit.acquire(0, "a", Exclusive, true);
    unit.acquire(1, "a", Exclusive, true);
    let last = unit.acquire(2, "a", Exclusive, true);
    unit.release(0, first);
    unit.pass(Duration::from_secs(10), &[0, 2]);
    assert!(unit.granted(2, last));
}

#[test]
fn a_block_that_is_full_and_one_with_other_data_are_errors_of_those_who_need_them() {
    let mut unit = Unit::new(1, false);
    let text = |number: u32| format!("{number:064}");
    let ids: Vec<RequestId> =
        (0..80).map(|number| unit.acquire(0, &text(number), Exclusive, false)).collect();
    let full = |id: &&RequestId| unit.has(0, &Event::Failed { id: **id, error: LockError::Full });
    let refused = ids.iter().filter(full).count();
    let granted = ids.iter().filter(|id| unit.granted(0, **id)).count();
    assert!(refused > 0 && granted > 30 && refused + granted == 80, "{refused} {granted}");

    let mut unit = Unit::new(1, false);
    (5..12).for_each(|block| drop(unit.blocks.insert(block, vec![1; 512])));
    let id = unit.acquire(0, "a", Exclusive, true);
    let failed =
        |event: &Event| matches!(event, Event::Failed { id: of, error: LockError::Bucket(_) } if *of == id);
    assert!(unit.events[0].iter().any(failed), "{:?}", unit.events);
    unit.pass(ALL, &[0]);
    assert!(unit.nodes[0].is_idle() && unit.blocks[&5] == vec![1; 512]);
}

#[test]
fn what_a_lock_costs() {
    let mut unit = Unit::new(2, false);
    let mut id = RequestId(0);
    assert_eq!(unit.counted(|unit| id = unit.acquire(0, "a", Exclusive, true)), 2, "read, compare and write");
    assert_eq!(unit.counted(|unit| unit.nodes[0].convert(id, Shared)), 0);
    assert_eq!(unit.counted(Unit::settle), 1, "downgrade");
    assert_eq!(
        unit.counted(|unit| {
            unit.nodes[0].convert(id, Exclusive);
            unit.settle();
        }),
        1,
        "upgrade"
    );
    assert_eq!(unit.counted(|unit| unit.release(0, id)), 1, "release");
    assert_eq!(
        unit.counted(|unit| id = unit.acquire(0, "a", Exclusive, true)),
        1,
        "again, with the block still known"
    );
    assert_eq!(unit.counted(|unit| unit.release(0, id)), 1);
    assert_eq!(unit.counted(|unit| id = unit.acquire(1, "a", Exclusive, true)), 2);
    assert_eq!(unit.counted(|unit| unit.release(1, id)), 1);
    assert_eq!(
        unit.counted(|unit| id = unit.acquire(0, "a", Exclusive, true)),
        3,
        "when another has had it since"
    );
}

#[test]
fn an_answer_that_is_lost_leaves_neither_a_lock_that_nobody_knows_nor_one_too_many() {
    // Whether the command was done before, is done later, or is not done.
    for (done, late) in [(true, false), (false, true), (false, false)] {
        for give_up in [false, true] {
            let mut unit = Unit::new(2, false);
            let id = unit.nodes[0].acquire(&name("a"), Span::ALL, Exclusive, true);
            let (read, command) = unit.nodes[0].poll_command().unwrap();
            let answer = unit.run(0, command);
            unit.nodes[0].answer(read, answer);
            let (write, command) = unit.nodes[0].poll_command().unwrap();
            if done {
                unit.run(0, command.clone());
            }
            unit.nodes[0].answer(write, Answer::Unknown);
            if give_up {
                unit.nodes[0].release(id);
            }
            unit.pass(ALL, &[0, 1]);
            if late {
                assert_eq!(unit.run(0, command), Answer::Miscompare, "no content comes again");
            }
            assert_eq!(unit.granted(0, id), !give_up, "{done} {late} {give_up}");
            let other = unit.acquire(1, "a", Exclusive, false);
            assert_eq!(unit.granted(1, other), give_up);
        }
    }
}

#[test]
fn an_owner_that_answers_is_not_silent_however_many_ask_it() {
    for run in 0..4 {
        let mut unit = Unit::new(11, false);
        let all: Vec<usize> = (0..11).collect();
        unit.acquire(0, "a", Exclusive, true);
        for node in 1..11 {
            unit.pass(Duration::from_millis((run * 131 + node as u64 * 397) % 1000), &all);
            unit.acquire(node, "a", Exclusive, true);
        }
        unit.pass(Duration::from_secs(30), &all);
        let silent = |node: &usize| unit.has(*node, &Event::Silent { owner: key(0) });
        assert!(!all.iter().any(silent), "run {run}");
    }
}

#[test]
fn time_in_which_nobody_looked_is_not_the_silence_of_the_owner() {
    for (offset, waiters) in (0..20).flat_map(|offset| [(offset, 1), (offset, 3)]) {
        for owner_runs in [true, false] {
            let mut unit = Unit::new(waiters + 1, false);
            let (all, waiting): (Vec<usize>, Vec<usize>) = ((0..=waiters).collect(), (1..=waiters).collect());
            for &node in &all {
                unit.acquire(node, "a", Exclusive, true);
            }
            unit.pass(Duration::from_millis(2000 + offset * 50), &all);
            // Who waits is stopped; or the unit is out of reach for everybody.
            let end = unit.now + Duration::from_secs(12);
            if owner_runs {
                unit.pass(Duration::from_secs(12), &[0]);
            }
            unit.now = end;
            unit.pass(Duration::from_millis(1), &waiting);
            unit.pass(ALL, &all);
            let silent = |node: &usize| unit.has(*node, &Event::Silent { owner: key(0) });
            assert!(!waiting.iter().any(silent), "{waiters} waiters, {offset}, {owner_runs}");
        }
    }
}

#[test]
fn who_looks_seldom_finds_a_silent_owner_too() {
    let mut unit = Unit::new(2, false);
    unit.acquire(0, "a", Exclusive, true);
    unit.acquire(1, "a", Exclusive, true);
    for _ in 0..10 {
        unit.now += Duration::from_secs(20);
        unit.pass(Duration::ZERO, &[1]);
    }
    assert!(unit.has(1, &Event::Silent { owner: key(0) }), "{:?}", unit.events);
}

#[test]
fn a_lock_that_several_users_of_one_node_share_is_nobodys_alone() {
    let mut unit = Unit::new(1, true);
    // The node may have all of it from before.
    for kept in [Shared, Exclusive] {
        let before = unit.acquire(0, "a", kept, true);
        unit.release(0, before);
        let [first, second] = [(); 2].map(|()| unit.acquire(0, "a", Shared, true));
        assert!(unit.granted(0, first) && unit.granted(0, second));
        for id in [first, second] {
            unit.nodes[0].convert(id, Exclusive);
        }
        unit.settle();
        for id in [first, second] {
            assert!(unit.has(0, &Event::NotConverted { id }), "{kept:?}: {:?}", unit.events);
        }
        unit.release(0, second);
        unit.nodes[0].convert(first, Exclusive);
        unit.settle();
        assert!(unit.has(0, &Event::Converted { id: first, mode: Exclusive }), "{kept:?}: {:?}", unit.events);
        unit.release(0, first);
    }
}

#[test]
fn who_finds_no_room_to_share_a_lock_is_told_and_does_not_wait() {
    let mut unit = Unit::new(60, false);
    let shared: Vec<RequestId> = (0..60).map(|node| unit.acquire(node, "a", Shared, true)).collect();
    let full = |node: &usize| unit.has(*node, &Event::Failed { id: shared[*node], error: LockError::Full });
    let refused = (0..60).filter(full).count();
    let granted = (0..60).filter(|node| unit.granted(*node, shared[*node])).count();
    assert!(granted >= 48 && refused > 0 && granted + refused == 60, "{granted} {refused}");
}

#[test]
fn the_dead_take_no_room_from_who_shares_a_lock() {
    // Whether it was told before that there is no room, when they were alive.
    for (node, patient) in [(59, true), (60, true), (60, false)] {
        let mut unit = Unit::new(61, false);
        for other in 0..60 {
            unit.acquire(other, "a", Shared, true);
        }
        unit.keys.retain(|registered| *registered == key(node));
        let shared = unit.acquire(node, "a", Shared, patient);
        unit.pass(ALL, &[node]);
        assert!(unit.granted(node, shared), "{node}: {:?}", unit.events[node]);
        assert_eq!(unit.entries().len(), 1, "{node}");
    }
}

#[test]
fn who_does_not_want_to_wait_does_not_wait_for_others_of_its_own_node_either() {
    for keep in [false, true] {
        let mut unit = Unit::new(2, keep);
        let refused = |unit: &Unit, id, by| unit.has(0, &Event::Refused { id, by: vec![key(by)] });
        let held = unit.acquire(0, "a", Shared, true);
        let alone = unit.acquire(0, "a", Exclusive, false);
        let shared = unit.acquire(0, "a", Shared, false);
        assert!(refused(&unit, alone, 0) && unit.granted(0, shared), "{:?}", unit.events);
        // Nor for one that waits already, whomever that waits for.
        let there = unit.acquire(1, "b", Exclusive, true);
        for (name, by) in [("a", 0), ("b", 1)] {
            let patient = unit.acquire(0, name, Exclusive, true);
            let behind = unit.acquire(0, name, Shared, false);
            assert!(refused(&unit, behind, by), "{name}: {:?}", unit.events);
            unit.release(0, patient);
        }
        unit.release(0, held);
        unit.release(0, shared);
        unit.release(1, there);
        let free = unit.acquire(0, "a", Exclusive, false);
        assert!(unit.granted(0, free), "{:?}", unit.events);
    }
}
