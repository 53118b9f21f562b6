//! Busy polling: a connection that has answered everything polls its socket briefly before it sleeps.
//!
//! An initiator with one command at a time sends the next some microseconds after a response, and sleeping takes longer than that. Three rules keep the
//! cost low:
//!
//! * after an unsuccessful poll the connection sleeps at once the next 1, 2, 4 ... times, so an idle or distant peer costs nothing;
//! * no connection polls while another one is active, since that may need the same thread;
//! * after [`STRETCH`] the thread returns to the runtime.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Longest look: an initiator on the same machine has sent its next command after 15 to 30 microseconds.
const POLL_TIME: Duration = Duration::from_micros(50);

/// Time after which the runtime gets its thread back between two looks.
const STRETCH: Duration = Duration::from_micros(200);

/// Looks in vain, one after another, after which the sleeps in between are not doubled any more.
const VAIN_MAX: u32 = 10;

/// What the connections of a server know of each other.
#[derive(Debug)]
pub(super) struct Turns {
    /// Goes up whenever one of them has been served.
    count: AtomicU64,
    /// On a single CPU, polling would keep the initiator from sending its next command.
    may_poll: bool,
}

impl Turns {
    /// For a runtime with so many threads.
    pub(super) const fn new(threads: usize) -> Self {
        Self { count: AtomicU64::new(0), may_poll: threads > 1 }
    }
}

/// What a connection does that has nothing left to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Look at the socket until then, and call [`BusyPoll::polled`].
    Poll(Instant),
    /// Let others have their turn, and then look again.
    Yield,
    Sleep,
}

/// The polling state of one connection.
#[derive(Debug, Default)]
pub(super) struct BusyPoll {
    turn: u64,
    /// Sleeps that are left before the next look.
    rests: u32,
    /// Looks in vain since the last one that was not.
    vain: u32,
    /// When the looks began since the runtime had the thread.
    since: Option<Instant>,
}

impl BusyPoll {
    /// The connection was served: what comes next. `is_idle` says whether everything is answered and sent.
    pub(super) fn next(&mut self, turns: &Turns, is_idle: bool, now: Instant) -> Next {
        let turn = turns.count.fetch_add(1, Ordering::Relaxed) + 1;
        let is_alone = turn == self.turn + 1;
        self.turn = turn;
        if !turns.may_poll || !is_idle || !is_alone {
            self.since = None;
            return Next::Sleep;
        }
        if self.rests > 0 {
            self.rests -= 1;
            return Next::Sleep;
        }
        let since = *self.since.get_or_insert(now);
        if now.saturating_duration_since(since) < STRETCH {
            return Next::Poll(now + POLL_TIME);
        }
        self.since = None;
        Next::Yield
    }

    /// Whether a look found something.
    pub(super) fn polled(&mut self, found: bool) {
        if found {
            self.vain = 0;
        } else {
            self.since = None;
            self.rests = 1 << self.vain;
            self.vain = (self.vain + 1).min(VAIN_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MICRO: Duration = Duration::from_micros(1);

    /// What a connection does each time it has nothing left, when no look finds anything.
    fn in_vain(busy_poll: &mut BusyPoll, turns: &Turns, times: usize) -> String {
        let now = Instant::now();
        let mut step = || match busy_poll.next(turns, true, now) {
            Next::Poll(_) => {
                busy_poll.polled(false);
                'L'
            }
            Next::Yield => 'Y',
            Next::Sleep => '.',
        };
        (0..times).map(|_| step()).collect()
    }

    #[test]
    fn who_looks_in_vain_looks_ever_more_rarely_until_a_look_finds_something() {
        let (turns, mut busy_poll) = (Turns::new(2), BusyPoll::default());
        assert_eq!(in_vain(&mut busy_poll, &turns, 18), "L.L..L....L.......");
        let later = in_vain(&mut busy_poll, &turns, 100_000);
        assert!(later.ends_with('.') && later.matches('L').count() < 110);
        while !matches!(busy_poll.next(&turns, true, Instant::now()), Next::Poll(_)) {}
        busy_poll.polled(true);
        assert_eq!(in_vain(&mut busy_poll, &turns, 4), "L.L.");
    }

    #[test]
    fn nobody_looks_who_is_not_alone_or_has_something_to_do_or_only_one_processor() {
        let now = Instant::now();
        let (turns, mut one, mut other) = (Turns::new(2), BusyPoll::default(), BusyPoll::default());
        assert_eq!(one.next(&turns, false, now), Next::Sleep);
        assert_eq!(one.next(&turns, true, now), Next::Poll(now + POLL_TIME));
        assert_eq!(other.next(&turns, true, now), Next::Sleep);
        assert_eq!(one.next(&turns, true, now), Next::Sleep);
        assert_eq!(one.next(&turns, true, now), Next::Poll(now + POLL_TIME));
        assert_eq!(BusyPoll::default().next(&Turns::new(1), true, now), Next::Sleep);
    }

    #[test]
    fn the_runtime_gets_its_thread_back_however_much_is_found() {
        let (turns, mut busy_poll, begin) = (Turns::new(2), BusyPoll::default(), Instant::now());
        let mut found_until = |micros: u32| {
            let next = busy_poll.next(&turns, true, begin + micros * MICRO);
            busy_poll.polled(true);
            next
        };
        for micros in [0, 50, 199] {
            assert_eq!(found_until(micros), Next::Poll(begin + micros * MICRO + POLL_TIME));
        }
        assert_eq!(found_until(200), Next::Yield);
        assert_eq!(found_until(201), Next::Poll(begin + 201 * MICRO + POLL_TIME));
    }
}
