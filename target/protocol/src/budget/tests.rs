//! Tests that the memory budget is never exceeded, is shared fairly, and eventually grants every request.

use proptest::prelude::*;

use super::*;

const MIB: u64 = 1 << 20;
const READ: Class = read(0, 0);

const fn read(lun: u64, storage: u64) -> Class {
    (Kind::Read, Owner { lun, storage })
}

fn granted(lease: &mut Lease) -> bool {
    lease.poll_granted(&Context::from_waker(Waker::noop())).is_ready()
}

/// Simulates a stalled session, which makes 128 memory requests and never releases the memory.
fn stall(budget: &Arc<Budget>, class: Class, bytes: u64) -> Vec<Lease> {
    let account = budget.open(64 * MIB);
    (0..128).map(|_| account.take(class, bytes)).collect()
}

#[test]
fn new_session_gets_memory_while_other_sessions_stall() {
    // Each case is the number of stalled sessions, the length of their requests, and the bytes that a new
    // session must still get.
    for (sessions, bytes, next) in
        [(80, MIB, MIB), (1000, 32 * MIB, MIB), (1023, MIB, 64 << 10), (1023, 4096, 64 << 10)]
    {
        let budget = Budget::new(1024 * MIB, 1024);
        // Leak the leases: dropping them would grant every queued request, which takes most of a minute.
        (0..sessions).for_each(|_| std::mem::forget(stall(&budget, READ, bytes)));
        assert!(budget.used() <= 512 * MIB);
        assert!(budget.open(64 * MIB).take(READ, next).is_granted(), "{sessions} sessions of {bytes}");
    }
}

#[test]
fn batch_of_reads_stays_within_the_limits_and_returns_all_memory() {
    let budget = Budget::new(64 * MIB, 1024);
    assert!(budget.open(MIB).try_take_reads(READ.1, 2 * MIB).is_none(), "beyond the session's limit");
    let account = budget.open(64 * MIB);
    let held = account.take(READ, 10 * MIB);
    assert!(account.try_take_reads(READ.1, MIB).is_none(), "beyond its part of the shared half");
    drop(held);
    let mut batch = account.try_take_reads(READ.1, MIB).unwrap();
    let skipped = batch.split_off(4096);
    assert_eq!(budget.used(), MIB);
    drop(batch);
    assert_eq!(budget.used(), 4096);
    drop(skipped);
    assert_eq!(budget.used(), 0);
    let _waiting = [account.take(READ, MIB), account.take(READ, 31 * MIB)];
    assert!(account.try_take_reads(READ.1, 4096).is_none(), "behind a waiting read");
}

#[test]
fn hung_lun_does_not_affect_other_luns() {
    let account = Budget::new(1024 * MIB, 1024).open(64 * MIB);
    let hung: Vec<_> = (0..128).map(|_| account.take(READ, MIB)).collect();
    assert_eq!(hung.iter().filter(|lease| lease.is_granted()).count(), 64);
    assert!(account.take(read(1, 0), 32 * MIB).is_granted());
}

#[test]
fn healthy_lun_gets_memory_while_other_luns_hang() {
    // Each case is the number of sessions, the number of hung LUNs, the request length, and the healthy LUN's
    // storage ID. Storage 0 has the hung LUNs.
    for (sessions, luns, bytes, healthy) in
        [(500, 1, MIB, 0), (500, 1, 16 * MIB, 0), (500, 500, 4 * MIB, 1), (1, 500, 8 * MIB, 1)]
    {
        let budget = Budget::new(1024 * MIB, 1024);
        let accounts: Vec<_> = (0..sessions).map(|_| budget.open(64 * MIB)).collect();
        let requests = accounts.iter().cycle().zip((0..luns).cycle()).take(1000);
        let _hung: Vec<_> = requests.map(|(account, lun)| account.take(read(lun, 0), bytes)).collect();
        let healthy = accounts[0].take(read(1000, healthy), 16 * MIB);
        assert!(healthy.is_granted(), "{sessions} sessions on {luns} LUNs");
    }
}

#[test]
fn busy_sessions_converge_to_equal_shares() {
    let budget = Budget::new(256 * MIB, 16);
    let accounts: Vec<_> = (0..4).map(|_| budget.open(1024 * MIB)).collect();
    let ask = |account: &Arc<Account>| account.take(READ, MIB);
    let mut queues: Vec<VecDeque<_>> =
        accounts.iter().map(|account| (0..128).map(|_| ask(account)).collect()).collect();
    let shares = |queues: &mut Vec<VecDeque<Lease>>| -> Vec<usize> {
        queues
            .iter_mut()
            .map(|queue| queue.iter_mut().map(granted).filter(|granted| *granted).count())
            .collect()
    };
    let before = shares(&mut queues);
    assert!(before[0] > 4 * before[3], "{before:?}");
    for _ in 0..200 {
        for (queue, account) in queues.iter_mut().zip(&accounts) {
            assert!(granted(&mut queue.pop_front().unwrap()));
            queue.push_back(ask(account));
        }
    }
    let after = shares(&mut queues);
    assert!(after.iter().max().unwrap() - after.iter().min().unwrap() <= 2, "{after:?}");
}

#[test]
fn deep_queues_do_not_starve_a_maximum_length_read() {
    let budget = Budget::new(crate::limits::MEMORY_BUDGET_MIN, 1024);
    let _busy: Vec<_> = (0..8)
        .map(|_| stall(&budget, READ, 4096))
        .chain([stall(&budget, READ, MIB), stall(&budget, READ, MIB)])
        .collect();
    assert!(budget.open(64 * MIB).take(READ, crate::limits::TRANSFER_LEN_MAX.into()).is_granted());
}

#[test]
fn unsolicited_data_does_not_starve_solicited_writes() {
    let budget = Budget::new(256 * MIB, 8);
    let accounts: Vec<_> = (0..8).map(|_| budget.open(64 * MIB)).collect();
    let fill = |account| std::iter::from_fn(move || Account::try_take(account, 256 << 10));
    let _held: Vec<_> = accounts.iter().flat_map(fill).collect();
    assert!(budget.used() <= 128 * MIB);
    assert!(accounts[0].take((Kind::Solicited, Owner::default()), 32 * MIB).is_granted());
}

proptest! {
    #[test]
    fn memory_requests_stay_within_budget_and_are_eventually_granted(
        steps in prop::collection::vec((0..6_usize, 0..3_u64, 9..=25_u32, prop::option::of(0..400_usize)), 1..400),
    ) {
        let budget = Budget::new(256 * MIB, 6);
        let accounts: Vec<_> = (0..6).map(|_| budget.open(16 * MIB)).collect();
        let mut leases = Vec::new();
        for (account, lun, shift, release) in steps {
            let kind = if lun == 0 { Kind::Solicited } else { Kind::Read };
            leases.push(accounts[account].take((kind, Owner { lun, storage: lun / 2 }), 1 << shift));
            if let Some(at) = release.filter(|at| at % 3 == 0) {
                leases.swap_remove(at % leases.len());
            }
            prop_assert!(budget.used() <= 128 * MIB);
        }
        while !leases.is_empty() {
            let at = leases.iter_mut().position(granted);
            prop_assert!(at.is_some(), "{} leases wait although nothing is held", leases.len());
            leases.swap_remove(at.unwrap());
        }
        prop_assert_eq!(budget.used(), 0);
        prop_assert!(budget.0.lock().pools.iter().all(|pool| pool.luns.0.is_empty() && pool.storage.0.is_empty()));
    }
}
