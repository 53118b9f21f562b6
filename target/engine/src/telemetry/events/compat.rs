//! The event type of releases 0.1.0 to 0.1.2, frozen, and the methods that take or return it.

use std::time::SystemTime;

use super::{Entry, EventKind, Events};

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

impl Events {
    /// Adds an event and assigns its number.
    pub fn add(&self, event: Event) {
        let Event { time, kind, initiator, subject, text, holder, .. } = event;
        self.push(Entry { time, holder, ..Entry::new(kind.name(), subject, initiator, text) });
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

    /// The retained events after number `after`, oldest first. Kinds that [`EventKind`] lacks appear as faults.
    #[must_use]
    pub fn after(&self, after: u64) -> Vec<Event> {
        let frozen = |Entry { number, time, kind, initiator, subject, text, holder, .. }| {
            let known = [EventKind::Session, EventKind::Reservation, EventKind::Configuration];
            let kind = known.into_iter().find(|known| known.name() == kind).unwrap_or(EventKind::Fault);
            Event { number, time, kind, initiator, subject, text, holder }
        };
        self.entries_after(after).into_iter().map(frozen).collect()
    }
}
