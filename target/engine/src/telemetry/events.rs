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

tokio::task_local! {
    /// Who has asked for the change that the current task makes.
    static USER: String;
}

/// Runs `change`, and attributes the events that it records to `user`.
#[doc(hidden)]
pub async fn on_behalf_of<F: Future>(user: String, change: F) -> F::Output {
    USER.scope(user, change).await
}

pub(crate) fn current_user() -> Option<String> {
    USER.try_with(Clone::clone).ok()
}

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
    /// The kind that has this [name](Self::name).
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        let all =
            [Self::Session, Self::Reservation, Self::Configuration, Self::Fault, Self::Health, Self::Gateway];
        all.into_iter().find(|kind| kind.name() == name)
    }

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
    /// Who asked for the change, if it came through the control interface.
    pub user: Option<String>,
}

impl Event {
    /// An event that happens now.
    #[must_use]
    pub fn new(kind: EventKind, subject: String, initiator: String, text: String) -> Self {
        let summary = summary::plain(&subject, &text);
        let time = SystemTime::now();
        Self {
            number: 0,
            time,
            kind,
            initiator,
            subject,
            text,
            summary,
            holder: None,
            used_by: None,
            user: None,
        }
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
        push(&mut ring, Event { number, ..entry });
        self.last.send_replace(number);
    }

    /// Adds an event with the current time. A change names the user that it is made [for](on_behalf_of).
    pub fn record(
        &self,
        kind: EventKind,
        subject: impl ToString,
        initiator: impl ToString,
        text: impl ToString,
    ) {
        let mut event = Event::new(kind, subject.to_string(), initiator.to_string(), text.to_string());
        if let Some(user) = current_user() {
            event.summary.text += &format!(" (by {user})");
            event.user = Some(user);
        }
        self.add(event);
    }

    /// Puts the events of earlier runs, oldest first, before those of this one, which get new numbers. Call it
    /// before anybody has read the log.
    #[doc(hidden)]
    pub fn restore(&self, earlier: Vec<Event>) {
        let mut ring = self.ring.lock();
        let recent = std::mem::take(&mut *ring);
        let mut number = earlier.last().map_or(0, |last| last.number);
        for event in earlier {
            push(&mut ring, event);
        }
        for event in recent {
            number += 1;
            push(&mut ring, Event { number, ..event });
        }
        self.last.send_replace(number);
    }

    /// The retained events after number `after`, oldest first.
    #[must_use]
    pub fn after(&self, after: u64) -> Vec<Event> {
        let ring = self.ring.lock();
        let first = ring.partition_point(|entry| entry.number <= after);
        ring.range(first..).cloned().collect()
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

fn push(ring: &mut VecDeque<Event>, event: Event) {
    if ring.len() == EVENTS_KEPT_MAX {
        // Routine events go first, so that frequent logins cannot displace a failover.
        let routine = ring.iter().take(EVENTS_KEPT_MAX / 2).position(|old| old.summary.is_routine);
        ring.remove(routine.unwrap_or(0));
    }
    ring.push_back(event);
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
