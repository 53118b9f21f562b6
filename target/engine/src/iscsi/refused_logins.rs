//! The logins that were refused lately, for the status and the events.
//!
//! An initiator retries every few seconds, and a stranger can invent any number of names. So a repetition only
//! counts, and both the list and the events have a bound.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use lunkeep_common::name::IscsiName;
use lunkeep_common::text::escape;
use parking_lot::Mutex;

use crate::telemetry::events::{EventKind, Events};

/// How long the status lists a refusal after its last repetition.
const LISTED_FOR: Duration = Duration::from_mins(5);
const LISTED_MAX: usize = 32;

/// At most this many refusals become events in any hour.
const EVENTS_PER_HOUR_MAX: usize = 32;
const HOUR: Duration = Duration::from_hours(1);

/// A reason can quote what the initiator has sent.
const REASON_LEN_MAX: usize = 300;

/// A login, and why it was refused.
#[derive(Debug)]
pub(super) struct RefusedLogin {
    pub(super) initiator: IscsiName,
    pub(super) address: IpAddr,
    /// The target, if it is known and exists.
    pub(super) target: Option<IscsiName>,
    pub(super) reason: String,
    /// Empty, or what would let the initiator in, after a semicolon.
    pub(super) advice: String,
}

#[derive(Debug)]
struct Listed {
    login: RefusedLogin,
    count: u64,
    last: Instant,
}

#[derive(Debug, Default)]
pub(crate) struct RefusedLogins(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The most recent last.
    listed: VecDeque<Listed>,
    /// When the events of the last hour were recorded.
    events: VecDeque<Instant>,
}

impl RefusedLogins {
    /// Lists a refusal, and records an event if one is due.
    pub(super) fn report(&self, login: RefusedLogin, events: &Events) {
        let subject = login.target.as_ref().map(ToString::to_string).unwrap_or_default();
        let initiator = login.initiator.clone();
        if let Some(text) = self.add(login, Instant::now()) {
            events.record(EventKind::Session, subject, initiator, text);
        }
    }

    /// Lists a refusal. Returns the text of an event, if one is due.
    fn add(&self, mut login: RefusedLogin, now: Instant) -> Option<String> {
        login.address = login.address.to_canonical();
        login.reason = escape(login.reason.chars().take(REASON_LEN_MAX).collect::<String>());
        let text = format!("refused {} from {}: {}", login.initiator, login.address, login.reason);
        let mut state = self.0.lock();
        state.forget_old(now);
        let earlier = state.listed.iter().position(|listed| listed.login.is_repeated_by(&login));
        let count = earlier.and_then(|at| state.listed.remove(at)).map_or(0, |listed| listed.count);
        if state.listed.len() == LISTED_MAX {
            state.listed.pop_front();
        }
        state.listed.push_back(Listed { login, count: count + 1, last: now });
        if count > 0 || state.events.len() == EVENTS_PER_HOUR_MAX {
            return None;
        }
        state.events.push_back(now);
        Some(text)
    }

    /// Forgets the refusals that a successful login to `target` shows to be over.
    pub(super) fn admitted(&self, initiator: &IscsiName, target: &IscsiName) {
        self.0.lock().listed.retain(|listed| {
            let login = &listed.login;
            login.initiator != *initiator || login.target.as_ref().is_some_and(|refusing| refusing != target)
        });
    }

    pub(crate) fn warnings(&self, now: Instant) -> Vec<String> {
        let mut state = self.0.lock();
        state.forget_old(now);
        let mut warnings = Vec::new();
        for Listed { login, count, .. } in &state.listed {
            let RefusedLogin { initiator, address, reason, advice, .. } = login;
            let times = if *count == 1 { String::new() } else { format!(" {count} times") };
            warnings.push(format!("{initiator} from {address} was refused{times}: {reason}{advice}"));
        }
        warnings
    }
}

impl State {
    fn forget_old(&mut self, now: Instant) {
        self.listed.retain(|listed| now < listed.last + LISTED_FOR);
        self.events.retain(|recorded| now < *recorded + HOUR);
    }
}

impl RefusedLogin {
    fn is_repeated_by(&self, other: &Self) -> bool {
        self.initiator == other.initiator && self.address == other.address && self.reason == other.reason
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(number: usize) -> IscsiName {
        format!("iqn.2026-11.org.example:{number}").parse().unwrap()
    }

    fn login(number: usize) -> RefusedLogin {
        let address = [192, 0, 2, 1].into();
        RefusedLogin {
            initiator: name(number),
            address,
            target: Some(name(0)),
            reason: "no".into(),
            advice: String::new(),
        }
    }

    #[test]
    fn neither_repetitions_nor_invented_names_flood_the_events() {
        let refused = RefusedLogins::default();
        let now = Instant::now();
        assert_eq!((0..1000).filter_map(|_| refused.add(login(1), now)).count(), 1);
        assert!(refused.warnings(now)[0].contains("refused 1000 times"));
        assert_eq!(
            (2..1000).filter_map(|number| refused.add(login(number), now)).count(),
            EVENTS_PER_HOUR_MAX - 1
        );
        assert_eq!(refused.warnings(now).len(), LISTED_MAX);
        assert!(refused.add(login(1), now + HOUR).is_some());
    }

    #[test]
    fn refusal_ends_with_time_or_with_a_login_to_its_target() {
        let refused = RefusedLogins::default();
        let now = Instant::now();
        refused.add(login(1), now);
        refused.add(login(2), now);
        refused.admitted(&name(1), &name(0));
        refused.admitted(&name(2), &name(9));
        assert_eq!(refused.warnings(now).len(), 1);
        assert!(refused.warnings(now + LISTED_FOR).is_empty());
    }
}
