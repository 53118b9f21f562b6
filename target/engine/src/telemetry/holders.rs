//! Who holds each logical unit, whether that node is there, and who held it before.
//!
//! A unit's [`Timeline`] is the one source for the status, the page and the events, so they cannot disagree. It
//! refers to initiator ports, which get their names only when they are shown.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use lunkeep_common::claim_format::{ClaimKey, KeyKind};
use lunkeep_common::name::IscsiName;
use lunkeep_common::scsi::persistent::Key;
use parking_lot::Mutex;

use super::ports::{Name, Ports, Standing, UnitId};
use crate::device::Nexus;
use crate::device::reservation::{Holder, Record};

pub(super) const ALL_REGISTRANTS: &str = "all registrants";
/// Changes kept for each unit. Every status has them all.
const CHANGES_MAX: usize = 64;

/// The owner of a claim checks it at least once a second, with or without heartbeats. It counts as silent after
/// this long without a command. So that a pause of the server itself does not count, it must also have been found
/// idle [`SILENT_CHECKS`] times in a row.
const SILENT_AFTER: Duration = Duration::from_secs(5);
const SILENT_CHECKS: u32 = 4;

/// Who uses a LUN, according to its reservation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Holding {
    Nobody,
    Shared,
    Held(Nexus, Key),
    /// A claim's last owner has finished, and any node may take the LUN.
    Parked(Nexus),
}

impl Holding {
    pub(crate) fn of(record: &Record) -> Self {
        let Some(reservation) = &record.reservation else { return Self::Nobody };
        match &reservation.holder {
            Holder::One(nexus) => match record.key_of(nexus).unwrap_or(Key(0)) {
                key if is_parked(key) => Self::Parked(nexus.clone()),
                key => Self::Held(nexus.clone(), key),
            },
            Holder::AllRegistrants => match record.registrations.keys().next() {
                Some(first) if active(record).next().is_none() => Self::Parked(first.clone()),
                _ => Self::Shared,
            },
        }
    }
}

pub(super) fn is_parked(key: Key) -> bool {
    ClaimKey::of(key).is_some_and(|key| key.kind == KeyKind::Parked)
}

/// The registrations that are not parked.
fn active(record: &Record) -> impl Iterator<Item = &Nexus> {
    record.registrations.iter().filter(|(_, own)| !is_parked(own.key)).map(|(nexus, _)| nexus)
}

/// A period in which the use of a LUN did not change. It lasts until the next one begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Period {
    pub since: SystemTime,
    /// The node that uses the LUN; `None` if it is free or released.
    pub node: Option<String>,
    /// The node that holds the reservation for `node`, and forwards its I/O.
    pub relay: Option<String>,
    /// Whether the holder of the reservation has no session.
    pub is_gone: bool,
    /// Whether the owner of a claim is logged in, but has stopped sending commands.
    pub is_silent: bool,
}

/// The use of a LUN.
#[derive(Clone, Debug, Default)]
pub struct Usage {
    /// A phrase such as `held by b for group data`; `None` without a reservation.
    pub summary: Option<String>,
    /// Oldest first, so the last is the present one. Empty if nobody has used the LUN.
    pub periods: Vec<Period>,
    /// Whether it has an exclusive claim whose owner is logged in here, and still sends commands.
    pub has_live_owner: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Use {
    /// `None` for all registrants.
    holder: Option<Nexus>,
    relays_for: Option<String>,
    is_gone: bool,
    is_silent: bool,
}

/// The time for which the owner of a claim has completed no command.
#[derive(Debug)]
struct Idleness {
    owner: Nexus,
    /// The count of its session's commands throughout that time.
    commands: u64,
    since: Instant,
    checks: u32,
}

#[derive(Debug, Default)]
struct State {
    record: Arc<Record>,
    /// Counts the changes of `record`.
    version: u64,
    changes: VecDeque<(SystemTime, Option<Use>)>,
    /// The periods of the server's earlier runs.
    earlier: Vec<Period>,
    idleness: Option<Idleness>,
    /// The owner whose idleness has lasted too long.
    silent: Option<Nexus>,
}

/// The use of one logical unit.
#[derive(Debug)]
pub(crate) struct Timeline {
    pub(super) unit: UnitId,
    /// Such as `LUN 3`.
    pub(super) label: String,
    /// Whether other gateways serve the unit too.
    is_shared: bool,
    state: Mutex<State>,
}

impl Timeline {
    /// Starts with the stored reservations, whose ports need not have logged in.
    pub(crate) fn load(&self, ports: &Ports, record: &Record, name_of: impl Fn(&Nexus) -> Option<Name>) {
        record.registrations.keys().for_each(|nexus| ports.recall(nexus, name_of(nexus)));
        active(record).for_each(|nexus| ports.set_standing(nexus, self.unit, Standing::Registered));
        self.follow(ports, Arc::new(record.clone()), None);
    }

    /// Takes note that the unit is no longer served.
    pub(crate) fn end(&self, ports: &Ports) {
        ports.forget(self.unit);
    }

    pub(crate) fn version(&self) -> u64 {
        self.state.lock().version
    }

    /// Takes note of new reservations. With a `version`, does so only if no others have come since that one.
    pub(crate) fn follow(&self, ports: &Ports, record: Arc<Record>, version: Option<u64>) {
        let mut state = self.state.lock();
        if version.is_none_or(|version| version == state.version) {
            state.record = record;
            state.version += 1;
            self.update(&mut state, ports);
        }
    }

    /// Returns whether the holder has gone just now.
    fn update(&self, state: &mut State, ports: &Ports) -> bool {
        let now = self.use_of(state, ports);
        if state.changes.back().and_then(|(_, last)| last.as_ref()) == now.as_ref() {
            return false;
        }
        if state.changes.len() == CHANGES_MAX {
            state.changes.pop_front();
        }
        let is_gone = now.as_ref().is_some_and(|now| now.is_gone);
        state.changes.push_back((SystemTime::now(), now));
        is_gone
    }

    pub(crate) fn label(&self) -> &str {
        &self.label
    }

    /// Puts the periods of earlier runs before those of this one.
    pub(crate) fn restore(&self, earlier: Vec<Period>) {
        let mut state = self.state.lock();
        // The last holder's period must end, even if its reservation has not survived.
        if state.changes.is_empty() {
            state.changes.push_back((SystemTime::now(), None));
        }
        state.earlier = earlier;
    }

    /// Looks whether the owner of a claim still sends commands. Call it about once a second. Returns the text of
    /// an event if that has changed.
    pub(crate) fn check_owner(&self, ports: &Ports, now: Instant) -> Option<String> {
        let mut state = self.state.lock();
        state.idleness = idleness(&state.record, ports, state.idleness.as_ref(), now);
        let is_long = |idle: &&Idleness| idle.checks >= SILENT_CHECKS && now >= idle.since + SILENT_AFTER;
        let silent = state.idleness.as_ref().filter(is_long).map(|idle| idle.owner.clone());
        if silent == state.silent {
            return None;
        }
        let before = std::mem::replace(&mut state.silent, silent);
        self.update(&mut state, ports);
        if let Some(owner) = &state.silent {
            return Some(format!("{} has stopped responding, and still holds it", ports.name_of(owner).node));
        }
        // A takeover and the end of the session have events of their own.
        let owner =
            before.filter(|before| state.idleness.as_ref().is_some_and(|idle| idle.owner == *before))?;
        Some(format!("{} responds again", ports.name_of(&owner).node))
    }

    fn use_of(&self, state: &State, ports: &Ports) -> Option<Use> {
        let record = &*state.record;
        let holder = match Holding::of(record) {
            Holding::Nobody | Holding::Parked(_) => return None,
            Holding::Shared => None,
            Holding::Held(nexus, _) => Some(nexus),
        };
        // A host that has lost one of its registered paths is still there.
        let is_holders =
            |path: &&Nexus| holder.as_ref().is_none_or(|holder| holder.initiator.name == path.initiator.name);
        // A port that this gateway has not seen may be logged in at another.
        let is_away = |path| ports.is_logged_in(path).map_or(!self.is_shared, |is_in| !is_in);
        let is_gone = active(record).filter(is_holders).all(is_away);
        let relays_for = holder.as_ref().and_then(|holder| ports.relays_for(holder));
        let is_silent = !is_gone && holder.is_some() && holder == state.silent;
        Some(Use { holder, relays_for, is_gone, is_silent })
    }

    /// The node whose I/O was forwarded by the present holder or, if the unit is released, by the last one.
    pub(super) fn last_relayed(&self) -> Option<String> {
        self.state.lock().changes.iter().rev().find_map(|(_, own)| own.as_ref())?.relays_for.clone()
    }

    pub(crate) fn usage(&self, ports: &Ports) -> Usage {
        let state = self.state.lock();
        let mut periods = state.earlier.clone();
        periods.extend(state.changes.iter().map(|(since, own)| period(ports, *since, own)));
        // Moving a reservation to another path of the same node is no handover.
        periods.dedup_by(|later, earlier| *later == Period { since: later.since, ..earlier.clone() });
        periods.drain(..periods.len().saturating_sub(CHANGES_MAX));
        let summary = summary(ports, &Holding::of(&state.record), periods.last());
        let has_owner = idleness(&state.record, ports, None, Instant::now()).is_some();
        Usage { summary, periods, has_live_owner: has_owner && state.silent.is_none() }
    }
}

/// Continues `before` if the owner of the claim in `record` has completed no command since. `None` if there is no
/// claim, or its owner is not logged in here.
fn idleness(record: &Record, ports: &Ports, before: Option<&Idleness>, now: Instant) -> Option<Idleness> {
    let Holding::Held(owner, key) = Holding::of(record) else { return None };
    if ClaimKey::of(key)?.kind != KeyKind::Exclusive {
        return None;
    }
    let commands = ports.commands_of(&owner)?;
    Some(match before {
        Some(before) if before.owner == owner && before.commands == commands => {
            Idleness { owner, commands, since: before.since, checks: before.checks.saturating_add(1) }
        }
        _ => Idleness { owner, commands, since: now, checks: 0 },
    })
}

fn period(ports: &Ports, since: SystemTime, own: &Option<Use>) -> Period {
    let Some(Use { holder, relays_for, is_gone, is_silent }) = own.clone() else {
        return Period { since, node: None, relay: None, is_gone: false, is_silent: false };
    };
    let holder = holder.map_or(ALL_REGISTRANTS.into(), |nexus| ports.name_of(&nexus).node);
    match relays_for {
        Some(owner) => Period { since, node: Some(owner), relay: Some(holder), is_gone, is_silent },
        None => Period { since, node: Some(holder), relay: None, is_gone, is_silent },
    }
}

fn summary(ports: &Ports, holding: &Holding, now: Option<&Period>) -> Option<String> {
    Some(match holding {
        Holding::Nobody => return None,
        Holding::Parked(nexus) => {
            format!("released by {}, and reserved for the next claim", ports.name_of(nexus).node)
        }
        Holding::Shared if now?.is_gone => format!("held by {ALL_REGISTRANTS}, but they are gone"),
        Holding::Shared => format!("held by {ALL_REGISTRANTS}"),
        Holding::Held(nexus, _) => {
            let Name { node, group, .. } = ports.name_of(nexus);
            let group = group.map(|group| format!(" for group {group}")).unwrap_or_default();
            match now? {
                Period { is_gone: true, .. } => format!("held by {node}{group}, but {node} is gone"),
                Period { is_silent: true, .. } => {
                    format!("held by {node}{group}, but {node} has stopped responding")
                }
                Period { node: Some(owner), relay: Some(_), .. } => {
                    format!("used by {owner}{group}; {node} relays for {owner}")
                }
                Period { .. } => format!("held by {node}{group}"),
            }
        }
    })
}

/// The timelines of a server's logical units.
#[derive(Debug, Default)]
pub(crate) struct Timelines {
    all: Mutex<Vec<Weak<Timeline>>>,
    count: AtomicU64,
}

impl Timelines {
    /// Adds the timeline of the unit at `place`, which begins with `TARGET LUN NUMBER`.
    pub(crate) fn add(&self, place: &str, is_shared: bool) -> Arc<Timeline> {
        let rest = place.split_once(" LUN ").map_or("", |(_, rest)| rest);
        let number: String = rest.chars().take_while(char::is_ascii_digit).collect();
        let timeline = Arc::new(Timeline {
            unit: UnitId(self.count.fetch_add(1, Ordering::Relaxed)),
            label: format!("LUN {number}"),
            is_shared,
            state: Mutex::default(),
        });
        let mut all = self.all.lock();
        all.retain(|own| own.strong_count() > 0);
        all.push(Arc::downgrade(&timeline));
        timeline
    }

    /// Takes note of a login or the end of a session. Returns the labels of the units whose holder has gone.
    pub(super) fn sessions_changed(&self, ports: &Ports, initiator: &IscsiName) -> Vec<String> {
        let has_gone = |timeline: &Arc<Timeline>| {
            let mut state = timeline.state.lock();
            let is_concerned = active(&state.record).any(|nexus| nexus.initiator.name == *initiator);
            is_concerned && timeline.update(&mut state, ports)
        };
        let all = self.all.lock();
        all.iter().filter_map(Weak::upgrade).filter(has_gone).map(|own| own.label.clone()).collect()
    }
}
