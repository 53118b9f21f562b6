//! The server-wide memory budget for data in flight. Pure accounting: it allocates no buffers and does no
//! I/O.
//!
//! Each session has an [`Account`] and holds a [`Lease`] for every buffer. The budget is split into two equal
//! pools, so that a write never waits on a pool from which it already holds memory:
//!
//! * data that the target requests ([`Kind::Read`], [`Kind::Solicited`]), for which commands wait;
//! * unsolicited data ([`Kind::Unsolicited`]), which is [promised](Account::promise) before the initiator may
//!   send it.
//!
//! Stalled sessions and hung LUNs do not return their memory, so each gets a bounded share. See
//! [`Pool::threshold`] and [`Pool::has_share`].

use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;

/// Number of command window slots guaranteed to a session with little data in flight, even if the memory pool
/// is full.
const GUARANTEED_SLOTS: u64 = 2;

/// The kind of data that a lease's memory is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Kind {
    /// Data read from storage that is waiting to be delivered to the initiator.
    Read,
    /// Write data that is requested by R2T.
    Solicited,
    /// Immediate and unsolicited write data.
    Unsolicited,
}

impl Kind {
    const fn pool(self) -> usize {
        matches!(self, Self::Unsolicited) as usize
    }
}

/// Server-wide identifiers of the LUN and the storage device that memory is charged to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Owner {
    pub lun: u64,
    pub storage: u64,
}

pub(crate) type Class = (Kind, Owner);

/// The budget of one server.
#[derive(Debug)]
pub struct Budget(Mutex<State>);

#[derive(Debug)]
struct State {
    pools: [Pool; 2],
    accounts: FxHashMap<u64, Usage>,
    /// The oldest waiting request for each combination of session and `Class`. The request with the highest
    /// `Rank` is served next.
    waiting: BTreeSet<Rank>,
    last_id: u64,
    /// The sum of [`Usage::promised`].
    promised: u64,
}

/// The sort key of a waiting memory request: its [`Pool::threshold`], arrival number (ticket), account ID,
/// class and size in bytes.
type Rank = (u64, Reverse<u64>, u64, Class, u64);

/// Byte counts per LUN or per storage device. An entry is removed when it reaches zero.
#[derive(Debug, Default)]
struct Tally(FxHashMap<u64, u64>);

impl Tally {
    fn of(&self, key: u64) -> u64 {
        self.0.get(&key).copied().unwrap_or(0)
    }

    fn add(&mut self, key: u64, bytes: u64) {
        *self.0.entry(key).or_default() += bytes;
    }

    fn remove(&mut self, key: u64, bytes: u64) {
        if let Entry::Occupied(mut entry) = self.0.entry(key) {
            *entry.get_mut() -= bytes;
            if *entry.get() == 0 {
                entry.remove();
            }
        }
    }
}

#[derive(Debug, Default)]
struct Pool {
    size: u64,
    /// Bytes reserved for each session.
    floor: u64,
    used: u64,
    luns: Tally,
    storage: Tally,
}

impl Pool {
    /// Returns the highest total pool usage at which a session's request for `bytes` is still granted. `held`
    /// is the memory that the session already has from this pool. If it has none for the request's LUN,
    /// `on_storage` is the memory that it has for all LUNs on the same storage device; otherwise `None`.
    ///
    /// Sessions with deep queues share the first half of the pool. A session gets no more once its usage
    /// reaches the free space in that half. The third quarter admits one request per session and LUN, and
    /// refuses long requests earlier than short ones. The last quarter is divided among the maximum number of
    /// sessions.
    fn threshold(&self, held: u64, on_storage: Option<u64>, bytes: u64) -> u64 {
        if held + bytes <= self.floor {
            return self.size - bytes;
        }
        let limit = if on_storage.is_some() { self.size / 4 * 3 } else { self.size / 2 };
        let headroom = bytes.min((self.size / 4).saturating_sub(bytes));
        limit.saturating_sub(on_storage.unwrap_or(held) + bytes + headroom)
    }

    fn admits(&self, owner: Owner, bytes: u64, threshold: u64) -> bool {
        self.used <= threshold && self.has_share(owner, bytes, threshold)
    }

    /// Whether the LUN and storage device in `owner` are within their fair share of the pool. The pool's
    /// usage plus a penalty must not exceed `threshold`. The penalty is half the LUN's usage or a quarter of
    /// the device's usage, whichever is larger, summed over all sessions. A LUN thus gets at most half of the
    /// pool, and a device at most three fifths.
    fn has_share(&self, owner: Owner, bytes: u64, threshold: u64) -> bool {
        let extra = || (self.luns.of(owner.lun) / 2).max(self.storage.of(owner.storage) / 4);
        let is_reserved = threshold == self.size - bytes;
        is_reserved || self.used + extra() <= threshold
    }
}

/// The memory that one session holds and waits for.
#[derive(Debug, Default)]
struct Usage {
    /// Bytes held in each pool.
    held: [u64; 2],
    /// Bytes of read and solicited write data held for each storage device.
    storage: Tally,
    /// Bytes reserved for unsolicited data that the initiator is allowed to send but has not sent yet.
    promised: u64,
    reads: u64,
    reads_max: u64,
    classes: FxHashMap<Class, Queue>,
    waiters: usize,
    /// This session's entries in `State::waiting`.
    ranks: Vec<Rank>,
}

#[derive(Debug, Default)]
struct Queue {
    held: u64,
    /// The waiting requests, in arrival (ticket) order.
    waiters: VecDeque<Waiter>,
}

#[derive(Debug)]
struct Waiter {
    ticket: u64,
    bytes: u64,
    waker: Option<Waker>,
}

impl Usage {
    /// [`Pool::threshold`] for a request, or `None` if the request would exceed the session's read limit.
    fn threshold(&self, pools: &[Pool; 2], class: Class, bytes: u64) -> Option<u64> {
        let (kind, owner) = class;
        // Exempt each LUN's first outstanding request from the session's read limit. Otherwise commands on a
        // hung LUN, which never free their memory, could starve the other LUNs.
        let first = kind != Kind::Unsolicited && self.classes.get(&class).is_none_or(|queue| queue.held == 0);
        let within_session = kind != Kind::Read || first || self.reads + bytes <= self.reads_max;
        let on_storage = first.then(|| self.storage.of(owner.storage));
        within_session.then(|| pools[kind.pool()].threshold(self.held[kind.pool()], on_storage, bytes))
    }

    /// Charges `bytes` to this session if the memory is available now. Returns false otherwise.
    fn take(&mut self, pools: &mut [Pool; 2], class: Class, bytes: u64) -> bool {
        let pool = &pools[class.0.pool()];
        let fits = |threshold| pool.admits(class.1, bytes, threshold);
        let is_available = self.threshold(pools, class, bytes).is_some_and(fits);
        if is_available {
            self.add(pools, class, bytes);
        }
        is_available
    }

    fn add(&mut self, pools: &mut [Pool; 2], class: Class, bytes: u64) {
        let ((kind, owner), pool) = (class, &mut pools[class.0.pool()]);
        pool.used += bytes;
        self.held[kind.pool()] += bytes;
        self.classes.entry(class).or_default().held += bytes;
        self.reads += if kind == Kind::Read { bytes } else { 0 };
        if kind != Kind::Unsolicited {
            pool.luns.add(owner.lun, bytes);
            pool.storage.add(owner.storage, bytes);
            self.storage.add(owner.storage, bytes);
        }
    }

    /// The inverse of [`Usage::add`], except that it does not update the entry in `classes`.
    fn remove(&mut self, pools: &mut [Pool; 2], (kind, owner): Class, bytes: u64) {
        let pool = &mut pools[kind.pool()];
        pool.used -= bytes;
        self.held[kind.pool()] -= bytes;
        self.reads -= if kind == Kind::Read { bytes } else { 0 };
        if kind != Kind::Unsolicited {
            pool.luns.remove(owner.lun, bytes);
            pool.storage.remove(owner.storage, bytes);
            self.storage.remove(owner.storage, bytes);
        }
    }

    /// Updates this session's entries in `waiting`. Call it whenever the session's memory usage or waiting
    /// requests change.
    fn update_ranks(&mut self, id: u64, pools: &[Pool; 2], waiting: &mut BTreeSet<Rank>) {
        self.ranks.drain(..).for_each(|rank| _ = waiting.remove(&rank));
        if self.waiters == 0 {
            return;
        }
        let ranks = self.classes.iter().filter_map(|(class, queue)| {
            let head = queue.waiters.front()?;
            Some((self.threshold(pools, *class, head.bytes)?, Reverse(head.ticket), id, *class, head.bytes))
        });
        self.ranks = ranks.collect();
        waiting.extend(&self.ranks);
    }
}

impl State {
    /// The account and class of the highest-ranked waiting request that can be granted now.
    fn next_waiter(&self) -> Option<(u64, Class)> {
        let pool = &self.pools[Kind::Read.pool()];
        let mut fitting = self.waiting.iter().rev().take_while(|(threshold, ..)| pool.used <= *threshold);
        let next =
            fitting.find(|&&(threshold, _, _, (_, owner), bytes)| pool.has_share(owner, bytes, threshold));
        next.map(|&(_, _, id, class, _)| (id, class))
    }

    /// Grants as many waiting requests as possible, starting with the sessions that use the least memory.
    /// Returns their wakers, to be called after unlocking.
    fn grant(&mut self) -> Vec<Waker> {
        let mut wakers = Vec::new();
        while let Some((id, class)) = self.next_waiter()
            && let Some(usage) = self.accounts.get_mut(&id)
            && let Some(waiter) = usage.classes.get_mut(&class).and_then(|queue| queue.waiters.pop_front())
        {
            usage.add(&mut self.pools, class, waiter.bytes);
            usage.waiters -= 1;
            usage.update_ranks(id, &self.pools, &mut self.waiting);
            wakers.extend(waiter.waker);
        }
        wakers
    }
}

impl Budget {
    /// A budget of `bytes` for at most `sessions` sessions.
    pub fn new(bytes: u64, sessions: usize) -> Arc<Self> {
        let pool = || Pool { size: bytes / 2, floor: bytes / 8 / sessions.max(1) as u64, ..Pool::default() };
        let (accounts, waiting) = Default::default();
        Arc::new(Self(Mutex::new(State {
            pools: [pool(), pool()],
            accounts,
            waiting,
            last_id: 0,
            promised: 0,
        })))
    }

    pub fn size(&self) -> u64 {
        self.0.lock().pools.iter().map(|pool| pool.size).sum()
    }

    pub fn used(&self) -> u64 {
        self.0.lock().pools.iter().map(|pool| pool.used).sum()
    }

    /// Opens the account of a session that may hold `reads_max` bytes of read data.
    pub fn open(self: &Arc<Self>, reads_max: u64) -> Arc<Account> {
        let mut state = self.0.lock();
        state.last_id += 1;
        let id = state.last_id;
        state.accounts.insert(id, Usage { reads_max, ..Usage::default() });
        Arc::new(Account { budget: self.clone(), id })
    }
}

/// A session's share of the budget.
#[derive(Debug)]
pub struct Account {
    budget: Arc<Budget>,
    id: u64,
}

impl Account {
    /// Reserves `bytes` of memory per command window slot for unsolicited data, replacing the amount that the
    /// session reserved before. Returns the number of slots granted, which is in the range `slots`.
    ///
    /// Slots cannot be taken back from an idle session, so each session's share shrinks as the number of
    /// sessions grows. A busy session's share stops growing when its usage equals the free memory.
    pub(crate) fn promise(&self, bytes: u64, slots: RangeInclusive<u32>) -> u32 {
        let state = &mut *self.budget.0.lock();
        let (sessions, pool) = (state.accounts.len() as u64, &state.pools[Kind::Unsolicited.pool()]);
        let usage = state.accounts.entry(self.id).or_default();
        state.promised -= usage.promised;
        let (free, held) =
            (pool.size.saturating_sub(pool.used + state.promised), usage.held[Kind::Unsolicited.pool()]);
        let share = (free / (2 * sessions + 2)).min(free.saturating_sub(held) / 2) / bytes;
        let sure = (GUARANTEED_SLOTS + 1).saturating_sub(held.div_ceil(bytes)).min(GUARANTEED_SLOTS);
        let count = u32::try_from(share.max(sure)).unwrap_or(u32::MAX).min(*slots.end()).max(*slots.start());
        usage.promised = u64::from(count) * bytes;
        state.promised += usage.promised;
        count
    }

    /// Leases memory for unsolicited data that `promise` has reserved. Always granted at once.
    pub(crate) fn take_promised(self: &Arc<Self>, bytes: u64) -> Lease {
        let class = (Kind::Unsolicited, Owner::default());
        let state = &mut *self.budget.0.lock();
        state.accounts.entry(self.id).or_default().add(&mut state.pools, class, bytes);
        Lease { account: self.clone(), class, bytes, ticket: None }
    }

    /// Leases memory for unsolicited data that `promise` has not reserved. Returns `None` if the memory is
    /// not available now.
    pub(crate) fn try_take(self: &Arc<Self>, bytes: u64) -> Option<Lease> {
        let class = (Kind::Unsolicited, Owner::default());
        let state = &mut *self.budget.0.lock();
        let taken = state.accounts.get_mut(&self.id)?.take(&mut state.pools, class, bytes);
        taken.then(|| Lease { account: self.clone(), class, bytes, ticket: None })
    }

    /// Leases memory for several reads at once, if it is available now. They get none of the exemptions of a
    /// LUN's first request, and do not overtake the session's waiting requests.
    pub fn try_take_reads(self: &Arc<Self>, owner: Owner, bytes: u64) -> Option<Lease> {
        let class = (Kind::Read, owner);
        let state = &mut *self.budget.0.lock();
        let (usage, pool) = (state.accounts.get_mut(&self.id)?, &state.pools[Kind::Read.pool()]);
        if usage.waiters > 0 || usage.reads + bytes > usage.reads_max {
            return None;
        }
        if !pool.admits(owner, bytes, pool.threshold(usage.held[Kind::Read.pool()], None, bytes)) {
            return None;
        }
        usage.add(&mut state.pools, class, bytes);
        Some(Lease { account: self.clone(), class, bytes, ticket: None })
    }

    /// Leases memory for read data or solicited write data. If none is available yet, wait for it with
    /// [`Lease::poll_granted`]. Leases of one class are granted in order.
    pub fn take(self: &Arc<Self>, class: Class, bytes: u64) -> Lease {
        let state = &mut *self.budget.0.lock();
        let usage = state.accounts.entry(self.id).or_default();
        let queued =
            usage.waiters > 0 && usage.classes.get(&class).is_some_and(|queue| !queue.waiters.is_empty());
        let mut ticket = None;
        if queued || !usage.take(&mut state.pools, class, bytes) {
            state.last_id += 1;
            ticket = Some(state.last_id);
            let waiter = Waiter { ticket: state.last_id, bytes, waker: None };
            usage.classes.entry(class).or_default().waiters.push_back(waiter);
            usage.waiters += 1;
        }
        usage.update_ranks(self.id, &state.pools, &mut state.waiting);
        Lease { account: self.clone(), class, bytes, ticket }
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        let mut state = self.budget.0.lock();
        state.promised -= state.accounts.remove(&self.id).map_or(0, |usage| usage.promised);
    }
}

/// A granted or pending request for memory. Dropping it releases the memory or cancels the request.
#[derive(Debug)]
pub struct Lease {
    account: Arc<Account>,
    class: Class,
    bytes: u64,
    /// The lease's ticket in the wait queue; `None` once the lease is known to be granted.
    ticket: Option<u64>,
}

impl Lease {
    /// Whether the lease is already known to be granted. Does not consult the budget.
    pub const fn is_granted(&self) -> bool {
        self.ticket.is_none()
    }

    /// Moves up to `bytes` of a granted lease into a lease of their own.
    #[must_use]
    pub fn split_off(&mut self, bytes: u64) -> Self {
        let bytes = if self.is_granted() { bytes.min(self.bytes) } else { 0 };
        self.bytes -= bytes;
        Self { account: self.account.clone(), class: self.class, bytes, ticket: None }
    }

    /// Returns `Ready` once the memory is granted. The waker is called by whichever thread frees memory,
    /// possibly while that thread holds its own locks.
    pub fn poll_granted(&mut self, context: &Context<'_>) -> Poll<()> {
        let Some(ticket) = self.ticket else { return Poll::Ready(()) };
        let mut state = self.account.budget.0.lock();
        let queue =
            state.accounts.get_mut(&self.account.id).and_then(|usage| usage.classes.get_mut(&self.class));
        if let Some(queue) = queue
            && let Ok(at) = queue.waiters.binary_search_by_key(&ticket, |waiter| waiter.ticket)
        {
            queue.waiters[at].waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        self.ticket = None;
        Poll::Ready(())
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut guard = self.account.budget.0.lock();
        let state = &mut *guard;
        let Some(usage) = state.accounts.get_mut(&self.account.id) else { return };
        let Some(queue) = usage.classes.get_mut(&self.class) else { return };
        let place = |ticket| queue.waiters.binary_search_by_key(&ticket, |waiter| waiter.ticket).ok();
        let waits = self.ticket.and_then(place);
        if let Some(at) = waits {
            queue.waiters.remove(at);
            usage.waiters -= 1;
        } else {
            queue.held -= self.bytes;
        }
        let is_empty = queue.held == 0 && queue.waiters.is_empty();
        if waits.is_none() {
            usage.remove(&mut state.pools, self.class, self.bytes);
        }
        if is_empty {
            usage.classes.remove(&self.class);
        }
        usage.update_ranks(self.account.id, &state.pools, &mut state.waiting);
        let wakers = state.grant();
        drop(guard);
        wakers.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests;
