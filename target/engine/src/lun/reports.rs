//! Reports reservation changes to the log, the event stream, the audit trail and the status.
//!
//! A reported PREEMPT implies that the fence is complete. So a change to a shared LUN is reported only once
//! all gateways enforce it, which may be long after this gateway has applied it.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use lunkeep_common::name::{InitiatorPort, IscsiName, TargetPort};
use parking_lot::{Mutex, MutexGuard};

use super::audit::Audit;
use super::config::ReservationConfig;
use crate::device::reservation::{Holder, Record};
use crate::device::{FenceFailure, Nexus, ReservationEvent};
use crate::image::Storage;
use crate::store::{LunStateStore, Version};
use crate::tasks;
use crate::telemetry::events::{Event, EventKind, Events};
use crate::telemetry::holders::{Holding, Timeline, Usage};
use crate::telemetry::summary::Change;

/// Per-unit limit on reservation changes whose reports are delayed until all gateways enforce them.
const PENDING_MAX: usize = 256;
const POLL: Duration = Duration::from_millis(10);

/// A host that the reservation keeps out makes one event in this time, and only so many hosts do.
const KEPT_OUT_QUIET: Duration = Duration::from_hours(1);
const KEPT_OUT_MAX: usize = 32;

/// Reports the reservation changes of one logical unit.
#[derive(Debug)]
pub struct Reports {
    lun: String,
    store: Arc<dyn LunStateStore>,
    events: Arc<Events>,
    timeline: Arc<Timeline>,
    audit: Option<Arc<Audit>>,
    pending: Mutex<Pending>,
    /// When an event last said that the reservation keeps a host out.
    kept_out: Mutex<HashMap<IscsiName, Instant>>,
}

/// The reservation changes that are not reported yet because some gateway may not enforce them, oldest first.
#[derive(Debug, Default)]
struct Pending {
    /// Each change, with who used the LUN before it.
    events: VecDeque<(Version, ReservationEvent, Holding)>,
    /// Pairs of a version that not all gateways enforce yet, and the older reservation record that status
    /// queries return in the meantime.
    records: VecDeque<(Version, Arc<Record>)>,
    is_polling: bool,
}

impl Reports {
    pub(super) fn new(
        config: &ReservationConfig,
        lun: String,
        events: Arc<Events>,
        storage: Storage,
    ) -> Arc<Self> {
        let audit = config.audit.clone().map(|trail| Audit::new(trail, lun.clone(), storage));
        let timeline = events.timelines.add(&lun, config.store.is_shared());
        Arc::new(Self {
            lun,
            store: config.store.clone(),
            events,
            timeline,
            audit,
            pending: Mutex::default(),
            kept_out: Mutex::default(),
        })
    }

    /// Takes note of the stored reservations. The audit trail has the names of their ports. Blocks.
    pub(super) fn loaded(&self, record: &Record) {
        let audit = self.audit.as_ref().filter(|_| !record.registrations.is_empty());
        let names = audit.map(|audit| audit.names()).unwrap_or_default();
        let name_of = |nexus: &Nexus| names.get(&nexus.initiator.to_string()).cloned();
        self.timeline.load(&self.events.ports, record, name_of);
    }

    /// Who uses the unit. `settled` reads its reservations unless a change is under way, so that those which
    /// no command has reported count too, as after a simulated power loss.
    pub(crate) fn usage(&self, settled: impl FnOnce() -> Option<Arc<Record>>) -> Usage {
        let (ports, version) = (&self.events.ports, self.timeline.version());
        if let Some(record) = settled() {
            self.timeline.follow(ports, self.earlier_record().unwrap_or(record), Some(version));
        }
        self.timeline.usage(ports)
    }

    /// Says that the reservation has refused a command of a host. A fence has its own event.
    pub(crate) fn report_kept_out(&self, initiator: &InitiatorPort, target: &TargetPort) {
        let ports = &self.events.ports;
        // Without a reservation, only a command that names a wrong key gets a conflict.
        let Some(reservation) = self.timeline.usage(ports).summary else { return };
        if ports.is_fenced(initiator, target) {
            return;
        }
        let now = Instant::now();
        let mut reported = self.kept_out.lock();
        reported.retain(|_, since| now < *since + KEPT_OUT_QUIET);
        if reported.len() == KEPT_OUT_MAX || reported.contains_key(&initiator.name) {
            return;
        }
        reported.insert(initiator.name.clone(), now);
        drop(reported);
        let node = ports.name(initiator, target).node;
        let text = format!("{} refused a command of {node}: it is {reservation}", self.timeline.label());
        self.events.record(EventKind::Session, &self.lun, initiator, text);
    }

    pub(crate) fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    fn enforced(&self) -> u64 {
        self.store.enforced().map_or(u64::MAX, |version| version.0)
    }

    /// Reports and removes the changes that all gateways now enforce, and returns those still pending.
    fn pending(&self) -> MutexGuard<'_, Pending> {
        let enforced = self.enforced();
        let mut pending = self.pending.lock();
        pending.records.retain(|(version, _)| version.0 > enforced);
        let due = pending.events.iter().take_while(|(version, ..)| version.0 <= enforced).count();
        pending.events.drain(..due).for_each(|(_, event, before)| self.emit(event, Ok(before)));
        pending
    }

    /// Makes status queries return the reservation record `record` until all gateways enforce `version`.
    pub(super) fn show_until(&self, version: Version, record: Arc<Record>) {
        if version.0 <= self.enforced() {
            return;
        }
        let records = &mut self.pending().records;
        // If the queue is full, merge with the last entry: show that entry's record until `version` is
        // enforced.
        let last = if records.len() == PENDING_MAX { records.pop_back() } else { None };
        records.push_back((version, last.map_or(record, |(_, last)| last)));
    }

    /// If some gateway might not enforce the latest change yet, returns the older reservation record that
    /// status queries must show instead. Call this after reading the unit's current record.
    pub fn earlier_record(&self) -> Option<Arc<Record>> {
        self.pending().records.front().map(|(_, record)| record.clone())
    }

    /// Queues a successful reservation change, to be reported once all gateways enforce `version`. Returns
    /// without waiting for the gateways.
    pub(super) async fn succeeded(
        self: &Arc<Self>,
        version: Version,
        event: ReservationEvent,
        before: Holding,
    ) {
        {
            let events = &mut self.pending().events;
            if events.len() == PENDING_MAX {
                events.pop_front();
                tracing::error!(lun = %self.lun, "a reservation change is not reported: too many wait for other gateways");
            }
            events.push_back((version, event, before));
        }
        {
            let mut pending = self.pending();
            if !pending.events.is_empty() && !std::mem::replace(&mut pending.is_polling, true) {
                tasks::spawn(poll(Arc::downgrade(self)));
            }
        }
        self.flush().await;
    }

    pub(super) async fn failed(&self, event: ReservationEvent, failure: FenceFailure) {
        self.emit(event, Err(failure));
        self.flush().await;
    }

    /// Reports the changes that all gateways now enforce, and waits briefly for their audit entries to be
    /// written.
    pub async fn flush(&self) {
        drop(self.pending());
        if let Some(audit) = &self.audit {
            audit.written().await;
        }
    }

    /// Reports a change. `outcome` has who used the LUN before it, or why it failed.
    fn emit(&self, event: ReservationEvent, outcome: Result<Holding, FenceFailure>) {
        let ports = &self.events.ports;
        let change = Change { ports, timeline: &self.timeline, event: &event };
        let (summary, used_by) = match &outcome {
            Ok(before) => {
                (change.succeeded(before), self.timeline.usage(ports).periods.pop().and_then(|now| now.node))
            }
            Err(_) => (change.failed(), None),
        };
        let outcome = outcome.map(drop);
        log_change(&self.lun, &event, outcome);
        self.events.add(Event { summary, used_by, ..to_entry(&self.lun, &event, outcome) });
        if let Some(audit) = &self.audit {
            audit.append(ports.alias_of(&event.nexus), event, outcome);
        }
    }
}

impl Drop for Reports {
    fn drop(&mut self) {
        self.timeline.end(&self.events.ports);
    }
}

/// Runs until no event is pending, or the unit is gone.
async fn poll(reports: Weak<Reports>) {
    let has_more = |reports: Arc<Reports>| {
        let mut pending = reports.pending();
        pending.is_polling = !pending.events.is_empty();
        pending.is_polling
    };
    while reports.upgrade().is_some_and(has_more) {
        tokio::time::sleep(POLL).await;
    }
}

/// Builds the event for a reservation change.
fn to_entry(lun: &str, event: &ReservationEvent, outcome: Result<(), FenceFailure>) -> Event {
    let removed = event.removed.iter().map(|(nexus, _)| nexus.initiator.to_string()).collect::<Vec<_>>();
    let mut text = event.action.to_owned();
    if !removed.is_empty() && outcome.is_ok() {
        text.push_str(&format!(", out are {}", removed.join(" ")));
    }
    if event.aborted > 0 {
        text.push_str(&format!(", aborted commands {}", event.aborted));
    }
    if outcome.is_err() {
        text.push_str(", which failed");
    }
    let holder = event.record.reservation.as_ref().map(|reservation| match &reservation.holder {
        Holder::AllRegistrants => "all registrants".into(),
        Holder::One(nexus) => nexus.initiator.to_string(),
    });
    let entry = Event::new(EventKind::Reservation, lun.into(), event.nexus.initiator.to_string(), text);
    Event { holder: outcome.is_ok().then_some(holder), ..entry }
}

pub(super) fn log_change(lun: &str, event: &ReservationEvent, outcome: Result<(), FenceFailure>) {
    let removed: Vec<String> =
        event.removed.iter().map(|(nexus, key)| format!("{} {key}", nexus.initiator)).collect();
    tracing::info!(
        target: "lunkeep::reservations",
        lun,
        action = event.action,
        initiator = %event.nexus.initiator,
        port = %event.nexus.target,
        key = %event.key,
        service_action_key = %event.service_action_key,
        removed = (!removed.is_empty()).then(|| removed.join("; ")),
        aborted = event.aborted,
        generation = event.record.generation,
        reservation = event.record.reservation.as_ref().map(|reservation| reservation.kind.to_string()),
        failure = outcome.err().map(|failure| match failure {
            FenceFailure::DrainTimeout => "earlier writes did not complete in time",
            FenceFailure::GivenUp => "the command was aborted or overtaken while it waited for earlier writes",
            FenceFailure::Persist => "the record could not be saved",
            FenceFailure::Replaced => "another gateway changed the reservations first",
            FenceFailure::NotMember => "this gateway has left the LUN's group",
        }),
        "reservations"
    );
}
