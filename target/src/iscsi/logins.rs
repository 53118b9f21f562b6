//! Connections that have not finished their login, those of discovery sessions, and those of the control interface: a bounded number of each, of which the
//! oldest gives way to the newest.
//!
//! Refusing the newest would let a handful of silent peers keep everybody out for as long as they have to log in; an honest login
//! or discovery takes milliseconds, so that it is over long before it is the oldest.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio_util::sync::{CancellationToken, WaitForCancellationFuture};

/// The connections of one kind.
#[derive(Debug)]
pub(crate) struct Logins {
    places: Mutex<Places>,
    max: usize,
}

#[derive(Debug, Default)]
struct Places {
    /// In the order in which they were taken.
    taken: BTreeMap<u64, CancellationToken>,
    next: u64,
}

/// A place among them, given back when dropped.
#[derive(Debug)]
pub(crate) struct LoginPlace {
    logins: Arc<Logins>,
    number: u64,
    displaced: CancellationToken,
}

impl Logins {
    /// Room for `max` connections, at least one.
    pub(crate) fn new(max: usize) -> Self {
        Self { places: Mutex::default(), max: max.max(1) }
    }

    fn places(&self) -> MutexGuard<'_, Places> {
        self.places.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a place, from the oldest connection when there is no other.
    pub(crate) fn enter(self: &Arc<Self>) -> LoginPlace {
        self.enter_as(CancellationToken::new())
    }

    /// Takes a place for a connection that ends with `displaced`.
    pub(crate) fn enter_as(self: &Arc<Self>, displaced: CancellationToken) -> LoginPlace {
        let mut places = self.places();
        let number = places.next;
        places.next += 1;
        places.taken.insert(number, displaced.clone());
        while places.taken.len() > self.max {
            let Some((_, oldest)) = places.taken.pop_first() else { break };
            oldest.cancel();
        }
        LoginPlace { logins: self.clone(), number, displaced }
    }

    /// Ends the oldest connection. Returns false if there is none.
    pub(crate) fn displace_oldest(&self) -> bool {
        self.places().taken.pop_first().inspect(|(_, oldest)| oldest.cancel()).is_some()
    }
}

impl LoginPlace {
    /// Ends when a younger connection has taken the place.
    pub(crate) fn displaced(&self) -> WaitForCancellationFuture<'_> {
        self.displaced.cancelled()
    }

    /// Gives the place back and keeps the connection.
    pub(crate) fn leave(&self) {
        self.logins.places().taken.remove(&self.number);
    }
}

impl Drop for LoginPlace {
    fn drop(&mut self) {
        self.leave();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_gives_way_and_a_place_given_back_is_free() {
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
        assert!(logins.places().taken.is_empty());
    }
}
