//! A bounded set of connections in which a new one evicts the oldest. Used for unfinished logins, discovery
//! sessions and the control interface.
//!
//! Refusing new connections instead would let a few silent peers lock everyone out until the login timeout. A
//! legitimate login or discovery takes milliseconds, so it finishes long before it is the oldest.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, WaitForCancellationFuture};

/// A bounded set of connections of one kind, such as unfinished logins.
#[derive(Debug)]
pub struct Logins {
    places: Mutex<Places>,
    max: usize,
}

#[derive(Debug, Default)]
struct Places {
    /// Each connection's eviction token, in arrival order.
    taken: BTreeMap<u64, CancellationToken>,
    next: u64,
}

/// A connection's entry in `Logins`, removed on drop.
#[derive(Debug)]
pub struct LoginSlot {
    logins: Arc<Logins>,
    number: u64,
    displaced: CancellationToken,
}

impl Logins {
    /// Creates a set for `max` connections, at least one.
    pub fn new(max: usize) -> Self {
        Self { places: Mutex::default(), max: max.max(1) }
    }

    /// Takes a slot, evicting the oldest connection if the set is full.
    pub(crate) fn enter(self: &Arc<Self>) -> LoginSlot {
        self.enter_as(CancellationToken::new())
    }

    /// Like `enter`, but cancels the caller's token `displaced` if this connection is evicted.
    pub fn enter_as(self: &Arc<Self>, displaced: CancellationToken) -> LoginSlot {
        let mut places = self.places.lock();
        let number = places.next;
        places.next += 1;
        places.taken.insert(number, displaced.clone());
        while places.taken.len() > self.max {
            let Some((_, oldest)) = places.taken.pop_first() else { break };
            oldest.cancel();
        }
        LoginSlot { logins: self.clone(), number, displaced }
    }

    /// Evicts the oldest connection. Returns false if there is none.
    pub(crate) fn displace_oldest(&self) -> bool {
        self.places.lock().taken.pop_first().inspect(|(_, oldest)| oldest.cancel()).is_some()
    }
}

impl LoginSlot {
    /// Completes when a newer connection evicts this one.
    pub(crate) fn displaced(&self) -> WaitForCancellationFuture<'_> {
        self.displaced.cancelled()
    }

    /// Removes the connection from `Logins` without closing it.
    pub(crate) fn leave(&self) {
        self.logins.places.lock().taken.remove(&self.number);
    }
}

impl Drop for LoginSlot {
    fn drop(&mut self) {
        self.leave();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_connection_evicts_oldest_at_the_limit() {
        let logins = Arc::new(Logins::new(2));
        let first = logins.enter();
        let second = logins.enter();
        assert!(!first.displaced.is_cancelled());
        let third = logins.enter();
        assert!(first.displaced.is_cancelled() && !second.displaced.is_cancelled());
        drop(second);
        let fourth = logins.enter();
        assert!(!third.displaced.is_cancelled() && !fourth.displaced.is_cancelled());
        drop((first, third, fourth));
        assert!(logins.places.lock().taken.is_empty());
    }
}
