//! A ring buffer of recent events for operators: sessions, reservations and configuration changes. Events are
//! numbered consecutively from 1, so a reader can detect missed ones. Writers never wait for readers.

use std::collections::VecDeque;
use std::time::SystemTime;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::holders::Timelines;
use super::ports::Ports;
use super::summary::{self, Summary};
use crate::limits::EVENTS_KEPT_MAX;

/// The category of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum EventKind {
    /// A session began or ended.
    Session,
    /// A LUN's reservations changed, or a requested change failed.
    Reservation,
    /// The configuration changed.
    Configuration,
    /// A fault was injected or removed.
    Fault,
    /// A LUN's health changed.
    Health,
    /// A LUN moved between gateways, or a gateway joined or left.
    Gateway,
}

impl EventKind {
    /// Its name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Session => "session",
            Self::Reservation => "reservation",
            Self::Configuration => "configuration",
            Self::Fault => "fault",
            Self::Health => "health",
            Self::Gateway => "gateway",
        }
    }
}

/// An entry in the event log.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Event {
    /// Its sequence number.
    pub number: u64,
    /// When it happened.
    pub time: SystemTime,
    /// Its category.
    pub kind: EventKind,
    /// The initiator port concerned, or empty.
    pub initiator: String,
    /// The target or LUN, or empty.
    pub subject: String,
    /// The event in the terms of SCSI and iSCSI.
    pub text: String,
    #[doc(hidden)]
    pub summary: Summary,
    /// For a reservation event, the holder afterwards. `Some(None)` means that there is no reservation.
    pub holder: Option<Option<String>>,
    /// For a reservation event, the name of the node that uses the LUN afterwards.
    pub used_by: Option<String>,
}

impl Event {
    /// An event that happens now.
    #[must_use]
    pub fn new(kind: EventKind, subject: String, initiator: String, text: String) -> Self {
        let summary = summary::plain(&subject, &text);
        let time = SystemTime::now();
        Self { number: 0, time, kind, initiator, subject, text, summary, holder: None, used_by: None }
    }
}

/// The log of recent events.
#[derive(Debug)]
pub struct Events {
    ring: Mutex<VecDeque<Event>>,
    last: watch::Sender<u64>,
    #[doc(hidden)]
    pub ports: Ports,
    pub(crate) timelines: Timelines,
}

impl Default for Events {
    fn default() -> Self {
        Self {
            ring: Mutex::default(),
            last: watch::Sender::new(0),
            ports: Ports::default(),
            timelines: Timelines::default(),
        }
    }
}

impl Events {
    /// Adds an event of the kind `health`.
    pub fn health_changed(&self, lun: impl ToString, text: String) {
        self.record(EventKind::Health, lun, "", text);
    }

    /// Like `health_changed`, for the kind `gateway`.
    pub fn gateway_changed(&self, lun: impl ToString, text: String) {
        self.record(EventKind::Gateway, lun, "", text);
    }

    /// Adds an event and assigns its number.
    pub fn add(&self, entry: Event) {
        let mut ring = self.ring.lock();
        let number = self.last() + 1;
        if ring.len() == EVENTS_KEPT_MAX {
            // Routine events go first, so that frequent logins cannot displace a failover.
            let routine = ring.iter().take(EVENTS_KEPT_MAX / 2).position(|old| old.summary.is_routine);
            ring.remove(routine.unwrap_or(0));
        }
        ring.push_back(Event { number, ..entry });
        self.last.send_replace(number);
    }

    /// Adds an event with the current time.
    pub fn record(
        &self,
        kind: EventKind,
        subject: impl ToString,
        initiator: impl ToString,
        text: impl ToString,
    ) {
        self.add(Event::new(kind, subject.to_string(), initiator.to_string(), text.to_string()));
    }

    /// The retained events after number `after`, oldest first.
    #[must_use]
    pub fn after(&self, after: u64) -> Vec<Event> {
        self.ring.lock().iter().filter(|entry| entry.number > after).cloned().collect()
    }

    /// The number of the latest event; 0 if there is none.
    #[must_use]
    pub fn last(&self) -> u64 {
        *self.last.borrow()
    }

    /// Waits for an event after number `after`. Returns at once if that number was never issued, since it
    /// must come from an earlier run of the server.
    pub async fn wait(&self, after: u64) {
        if after > self.last() {
            return;
        }
        let mut last = self.last.subscribe();
        // `self` owns the sender, so this cannot fail.
        let _ = last.wait_for(|&last| last > after).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn full_ring_drops_oldest_events() {
        let events = std::sync::Arc::new(Events::default());
        let waiting = {
            let events = events.clone();
            tokio::spawn(async move { events.wait(EVENTS_KEPT_MAX as u64 + 1).await })
        };
        for n in 1..=EVENTS_KEPT_MAX + 2 {
            events.record(EventKind::Session, "", "", n);
        }
        waiting.await.unwrap();
        let all = events.after(0);
        assert_eq!((all.len(), all[0].number), (EVENTS_KEPT_MAX, 3));
        assert_eq!(all[0].text, "3");
        assert_eq!(events.after(EVENTS_KEPT_MAX as u64 + 1).len(), 1);
    }

    #[test]
    fn routine_events_do_not_displace_others() {
        for (is_routine, first) in [(true, 1), (false, 2)] {
            let events = Events::default();
            events.record(EventKind::Reservation, "", "", "takeover");
            for _ in 0..EVENTS_KEPT_MAX {
                let mut login = Event::new(EventKind::Session, String::new(), String::new(), "login".into());
                login.summary.is_routine = is_routine;
                events.add(login);
            }
            let all = events.after(0);
            assert_eq!((all.len(), all[0].number), (EVENTS_KEPT_MAX, first));
        }
    }
}
