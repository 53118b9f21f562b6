//! A ring buffer of recent events for operators: sessions, reservations and configuration changes. Events are
//! numbered consecutively from 1, so a reader can detect missed ones. Writers never wait for readers.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use tokio::sync::watch;

use crate::limits::EVENTS_KEPT_MAX;

/// The category of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// A session began or ended.
    Session,
    /// A LUN's reservations changed, or a requested change failed.
    Reservation,
    /// The configuration changed.
    Configuration,
    /// A fault was injected or removed.
    Fault,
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
        }
    }
}

/// An entry in the event log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Its sequence number.
    pub number: u64,
    /// The time of the event.
    pub time: SystemTime,
    /// Its kind.
    pub kind: EventKind,
    /// The initiator port concerned, or empty.
    pub initiator: String,
    /// The target or LUN, or empty.
    pub subject: String,
    /// A description, without a final full stop.
    pub text: String,
    /// For a reservation event, the holder afterwards. `Some(None)` means that there is no reservation.
    pub holder: Option<Option<String>>,
}

/// The log of recent events.
#[derive(Debug)]
pub struct Events {
    /// Each event with its kind name, which may be one that [`EventKind`] lacks.
    ring: Mutex<VecDeque<(Event, &'static str)>>,
    last: watch::Sender<u64>,
}

impl Default for Events {
    fn default() -> Self {
        Self { ring: Mutex::default(), last: watch::Sender::new(0) }
    }
}

impl Events {
    fn ring(&self) -> MutexGuard<'_, VecDeque<(Event, &'static str)>> {
        self.ring.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds an event and assigns its number.
    pub fn add(&self, event: Event) {
        let kind = event.kind.name();
        self.add_named(event, kind);
    }

    /// Adds an event of the kind `health`. [`Events::after`] shows it as [`EventKind::Fault`].
    pub fn health_changed(&self, lun: impl ToString, text: String) {
        self.add_for_lun("health", lun.to_string(), text);
    }

    /// Like `health_changed`, for the kind `gateway`.
    pub fn gateway_changed(&self, lun: impl ToString, text: String) {
        self.add_for_lun("gateway", lun.to_string(), text);
    }

    fn add_for_lun(&self, name: &'static str, subject: String, text: String) {
        let (time, kind) = (SystemTime::now(), EventKind::Fault);
        let event = Event { number: 0, time, kind, initiator: String::new(), subject, text, holder: None };
        self.add_named(event, name);
    }

    fn add_named(&self, event: Event, kind: &'static str) {
        let mut ring = self.ring();
        let number = ring.back().map_or(1, |(last, _)| last.number + 1);
        if ring.len() == EVENTS_KEPT_MAX {
            ring.pop_front();
        }
        ring.push_back((Event { number, ..event }, kind));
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
        let (subject, initiator, text) = (subject.to_string(), initiator.to_string(), text.to_string());
        self.add(Event { number: 0, time: SystemTime::now(), kind, initiator, subject, text, holder: None });
    }

    #[doc(hidden)]
    pub fn tell(
        &self,
        kind: EventKind,
        subject: impl ToString,
        initiator: impl ToString,
        text: impl ToString,
    ) {
        self.record(kind, subject, initiator, text);
    }

    /// The retained events after number `after`, oldest first.
    #[must_use]
    pub fn after(&self, after: u64) -> Vec<Event> {
        self.named_after(after).into_iter().map(|(event, _)| event).collect()
    }

    /// Like [`Events::after`], with each event's kind name.
    pub fn named_after(&self, after: u64) -> Vec<(Event, &'static str)> {
        self.ring().iter().filter(|(event, _)| event.number > after).cloned().collect()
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
}
