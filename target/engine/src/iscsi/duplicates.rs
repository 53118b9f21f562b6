//! Reports an initiator port that is used from two addresses.
//!
//! Hosts that were cloned with one initiator name also choose the same ISIDs. They are then one I_T nexus: each
//! login ends the other's session (RFC 7143 §6.3.5), and they share their registrations. A host that has changed
//! its address looks the same, so the login is never refused.

use std::collections::VecDeque;
use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use lunkeep_common::name::{InitiatorPort, IscsiName};
use parking_lot::{Mutex, MutexGuard};

use crate::limits::DUPLICATE_INITIATORS_MAX;

/// Minimum time between two warnings about the same initiator port.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// How long the server status lists an initiator port after its session was last replaced.
const LISTED_FOR: Duration = Duration::from_hours(1);

#[derive(Debug)]
struct Duplicate {
    initiator: InitiatorPort,
    target: IscsiName,
    /// The addresses of the last replaced session and of its successor.
    addresses: [IpAddr; 2],
    count: u64,
    seen: Instant,
    reported: Option<Instant>,
}

impl fmt::Display for Duplicate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { initiator, target, addresses: [old, new], count, .. } = self;
        write!(
            f,
            "a login from {new} replaced the session of {initiator} from {old} on {target} (replacements: {count}). If \
             these are two hosts, give each its own initiator name: fencing cannot tell them apart"
        )
    }
}

/// The ports whose session was recently replaced from another address, the most recent last.
#[derive(Debug, Default)]
pub(crate) struct Duplicates(Mutex<VecDeque<Duplicate>>);

impl Duplicates {
    fn recent(&self, now: Instant) -> MutexGuard<'_, VecDeque<Duplicate>> {
        let mut all = self.0.lock();
        all.retain(|entry| now.saturating_duration_since(entry.seen) < LISTED_FOR);
        all
    }

    /// Records that a login from `new` replaces a session with connections from `old`. Returns a warning if one
    /// is due.
    pub(super) fn replaced(
        &self,
        (initiator, target): (&InitiatorPort, &IscsiName),
        old: &[IpAddr],
        new: IpAddr,
        now: Instant,
    ) -> Option<String> {
        let (first, new) = (old.first()?.to_canonical(), new.to_canonical());
        if old.iter().any(|address| address.to_canonical() == new) {
            return None;
        }
        let mut all = self.recent(now);
        let known = all.iter().position(|entry| entry.initiator == *initiator && entry.target == *target);
        let (count, reported) =
            known.and_then(|at| all.remove(at)).map_or((0, None), |entry| (entry.count, entry.reported));
        let is_due = reported.is_none_or(|at| now.saturating_duration_since(at) >= REPORT_INTERVAL);
        let entry = Duplicate {
            initiator: initiator.clone(),
            target: target.clone(),
            addresses: [first, new],
            count: count + 1,
            seen: now,
            reported: if is_due { Some(now) } else { reported },
        };
        let warning = is_due.then(|| entry.to_string());
        if all.len() == DUPLICATE_INITIATORS_MAX {
            all.pop_front();
        }
        all.push_back(entry);
        warning
    }

    pub(crate) fn warnings(&self, now: Instant) -> Vec<String> {
        self.recent(now).iter().map(ToString::to_string).collect()
    }
}

#[cfg(test)]
mod tests {
    use lunkeep_common::name::Isid;

    use super::*;

    #[test]
    fn duplicate_initiator_warnings_are_rate_limited_and_expire() {
        let (all, start, name) = (Duplicates::default(), Instant::now(), IscsiName::foreign("n").unwrap());
        let [a, mapped, b] = ["192.0.2.1", "::ffff:192.0.2.1", "192.0.2.2"].map(|text| text.parse().unwrap());
        let replaced = |isid, old: &[IpAddr], new, now| {
            all.replaced((&InitiatorPort { name: name.clone(), isid: Isid([isid; 6]) }, &name), old, new, now)
        };
        assert_eq!([replaced(0, &[b, a], mapped, start), replaced(0, &[], a, start)], [None, None]);
        assert!(all.warnings(start).is_empty());
        assert!(replaced(0, &[a], b, start).is_some() && replaced(0, &[b], a, start).is_none());
        let later = start + REPORT_INTERVAL;
        assert!(replaced(0, &[a], b, later).unwrap().contains("replacements: 3"));
        (0..=255).for_each(|isid| drop(replaced(isid, &[a], b, later)));
        assert_eq!(all.warnings(later).len(), DUPLICATE_INITIATORS_MAX);
        assert!(all.warnings(later + LISTED_FOR).is_empty());
    }
}
