//! Reservation checks for commands, and the state of reservation changes in progress.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use lunkeep_common::claim_format::KeyFlags;
use lunkeep_common::scsi::opcode_table::ReservationRule;
use lunkeep_common::scsi::persistent::OutAction;
use lunkeep_common::scsi::{Asc, Sense, SenseKey};
use rustc_hash::FxHashMap;

use super::super::attention::Slot;
use super::super::commands::{Next, Outcome};
use super::super::nexus::{ExportPort, Nexus};
use super::super::reservation::{
    Change, PrContext, PrOut, Record, Refusal, Relation, Reported, apply, passes, passes_reserved,
};
use super::super::step::{Completion, NexusId, TaskId};
use super::request::{Decided, Origin, Request};
use super::{FENCE_ROUNDS_OVERTAKEN_MAX, ReservationSetup};

/// The reservation state that commands are checked against.
#[derive(Clone, Debug, Default)]
pub(super) struct Gate {
    pub(super) record: Arc<Record>,
    /// The holder of the SPC-2 reservation, which ends with its session.
    pub(super) reserved: Option<NexusId>,
}

/// A reservation command that is waiting for the I/O of the excluded nexuses to drain.
#[derive(Debug)]
pub(super) struct Fencing {
    pub(super) origin: Origin,
    pub(super) request: Request,
    /// The reservation state that would result if the command took effect now.
    pub(super) next: Gate,
    /// The nexuses that would lose their registration or the reservation.
    losers: Vec<Nexus>,
    /// The nexuses that get COMMANDS CLEARED BY ANOTHER INITIATOR.
    pub(super) cleared: Vec<Slot>,
    /// Number of commands aborted so far.
    pub(super) aborted: usize,
    /// How many times this command has started waiting for I/O to drain.
    pub(super) rounds: u32,
    /// Whether the I/O that this command last waited for has drained.
    pub(super) drained: bool,
}

/// A reservation change that is being written to stable storage.
#[derive(Debug)]
pub(super) struct Recording {
    pub(super) command: Waiting,
    pub(super) next: Gate,
    pub(super) attentions: Vec<(Nexus, Asc)>,
    /// The nexuses that get COMMANDS CLEARED BY ANOTHER INITIATOR.
    pub(super) cleared: Vec<Slot>,
    pub(super) persists: bool,
}

/// A queued reservation command.
#[derive(Debug)]
pub(super) struct Waiting {
    pub(super) origin: Origin,
    pub(super) request: Request,
}

/// Reservations of a logical unit.
#[derive(Debug, Default)]
pub(in super::super) struct Reservations {
    ports: Vec<ExportPort>,
    pub(in super::super) force_persist: bool,
    pub(super) gate: Gate,
    pub(super) fencing: Option<Fencing>,
    pub(super) recording: Option<Recording>,
    /// Commands that have taken effect locally and await confirmation from the other gateways.
    pub(super) publishing: Vec<(TaskId, NexusId)>,
    /// The queued reservation commands: changes from other gateways first, then local commands in arrival
    /// order.
    pub(super) waiting: VecDeque<Waiting>,
    /// Saving the reservation record failed, so the store may hold either the old or the new version.
    pub(super) suspect: bool,
    /// A save of the reservation record has timed out but is still running, so no new save may start.
    pub(super) overdue: bool,
    /// Whether this is the LUN's only gateway. If so, a heartbeat REGISTER, which changes only PRGENERATION,
    /// need not be stored, because no other gateway reports that counter.
    pub(super) sole_gateway: bool,
    known: RelationCache,
}

/// Caches whether each nexus is the reservation holder, a registrant or unregistered. Every command needs
/// this, and an uncached lookup compares port names.
#[derive(Default)]
struct RelationCache {
    /// The reservation record that the cached relations were computed from. Holding the `Arc` prevents the
    /// record from being modified and its address from being reused.
    of: Arc<Record>,
    relations: FxHashMap<NexusId, (Arc<Nexus>, Relation)>,
}

/// Omits the contents, which are only a cache.
impl fmt::Debug for RelationCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RelationCache")
    }
}

impl RelationCache {
    fn relation(&mut self, record: &Arc<Record>, id: NexusId, nexus: &Arc<Nexus>) -> Relation {
        if !Arc::ptr_eq(&self.of, record) {
            *self = Self { of: record.clone(), relations: FxHashMap::default() };
        }
        match self.relations.get(&id) {
            Some((known, relation)) if Arc::ptr_eq(known, nexus) => *relation,
            _ => {
                let relation = record.relation(nexus);
                self.relations.insert(id, (nexus.clone(), relation));
                relation
            }
        }
    }
}

impl Gate {
    /// Returns the error to send if the reservations forbid a command from nexus `id`. `relation` returns
    /// whether that nexus is the holder, a registrant or unregistered.
    pub(super) fn refuses(
        &self,
        id: NexusId,
        rule: ReservationRule,
        relation: impl FnOnce(&Record) -> Relation,
    ) -> Option<Refusal> {
        if self.reserved.is_some_and(|holder| !passes_reserved(rule, holder == id)) {
            return Some(Refusal::Conflict);
        }
        let record = &*self.record;
        if record.lost {
            let needs_record = matches!(
                rule,
                ReservationRule::Read
                    | ReservationRule::Write
                    | ReservationRule::StartStop
                    | ReservationRule::Reserve
                    | ReservationRule::Release
            );
            let lost = Sense::new(SenseKey::DataProtect, Asc::PERSISTENT_RESERVATION_INFORMATION_LOST);
            return needs_record.then_some(Refusal::Sense(lost));
        }
        let reservation = record.reservation.as_ref()?;
        (!passes(rule, false, reservation.kind, relation(record))).then_some(Refusal::Conflict)
    }
}

impl Fencing {
    pub(super) fn new(origin: Origin, request: Request, record: &Record, next: Gate) -> Self {
        let mut fencing = Self {
            origin,
            request,
            next: Gate::default(),
            losers: Vec::new(),
            cleared: Vec::new(),
            aborted: 0,
            rounds: 0,
            drained: false,
        };
        fencing.set_next(record, next);
        fencing
    }

    /// Sets the pending reservation state to `next`. Compares it with the current state, `record`, to find
    /// the nexuses that would lose their registered key or the reservation.
    pub(super) fn set_next(&mut self, record: &Record, next: Gate) {
        let loses = |nexus: &Nexus| {
            next.record.key_of(nexus) != record.key_of(nexus)
                || record.holds(nexus) && !next.record.holds(nexus)
        };
        self.losers = record.registrations.keys().filter(|nexus| loses(nexus)).cloned().collect();
        self.next = next;
    }

    /// Whether `nexus` sent the fencing command, or would lose its key or the reservation as a result.
    pub(super) fn concerns(&self, nexus: &Nexus) -> bool {
        *self.origin.nexus == *nexus || self.losers.contains(nexus)
    }
}

impl Refusal {
    pub(in super::super) fn completion(self) -> Completion {
        match self {
            Self::Conflict => Completion::conflict(),
            Self::Sense(sense) => Completion::check_condition(sense),
        }
    }
}

impl From<Refusal> for Outcome {
    fn from(refusal: Refusal) -> Self {
        Ok(Next::Done(refusal.completion()))
    }
}

impl Reservations {
    pub(super) fn new(setup: ReservationSetup) -> Self {
        let ReservationSetup { ports, force_persist, record } = setup;
        let gate = Gate { record: Arc::new(record), reserved: None };
        Self { ports, force_persist, gate, ..Self::default() }
    }

    /// Checks a command against the reservations. During a change it must pass both the old and the new
    /// state.
    pub(in super::super) fn refuses(
        &mut self,
        id: NexusId,
        nexus: &Arc<Nexus>,
        rule: ReservationRule,
    ) -> Option<Refusal> {
        let known = &mut self.known;
        let refusal = self.gate.refuses(id, rule, |_| known.relation(&self.gate.record, id, nexus));
        // Exempt reservation commands from the check against a pending change, because they are evaluated
        // later, against the reservations in effect when they run.
        let decided_later = matches!(
            rule,
            ReservationRule::PersistentIn
                | ReservationRule::PersistentOut
                | ReservationRule::Reserve
                | ReservationRule::Release
        );
        if refusal.is_some() || decided_later || !self.is_changing() {
            return refusal;
        }
        let fencing = self.fencing.iter().map(|fencing| &fencing.next);
        let mut under_way = fencing.chain(self.recording.iter().map(|recording| &recording.next));
        under_way.find_map(|next| next.refuses(id, rule, |record| record.relation(nexus)))
    }

    /// Sets the target ports and returns whether they changed.
    pub(in super::super) fn set_ports(&mut self, ports: Vec<ExportPort>) -> bool {
        let changed = self.ports != ports;
        self.ports = ports;
        changed
    }

    pub(in super::super) fn is_reserved(&self) -> bool {
        self.gate.reserved.is_some() || self.gate.record.reservation.is_some()
    }

    /// Like [`Self::is_reserved`], but false for the reservation that a claim leaves when it ends.
    pub(in super::super) fn is_in_use(&self) -> bool {
        self.gate.reserved.is_some() || self.gate.record.is_in_use()
    }

    pub(in super::super) fn ports(&self) -> &[ExportPort] {
        &self.ports
    }

    /// Replaces the reservation record without draining I/O. The caller ensures that no logged-in nexus gains
    /// or loses access.
    pub(in super::super) fn replace(&mut self, record: Record) {
        self.gate.record = Arc::new(record);
    }

    /// Whether a reservation change is in progress.
    pub(in super::super) const fn is_changing(&self) -> bool {
        self.fencing.is_some() || self.recording.is_some()
    }

    /// Whether another gateway's reservation change has arrived but not yet taken effect here.
    pub(super) fn is_behind(&self) -> bool {
        let first = self.waiting.front().map(|waiting| &waiting.request);
        let fencing = self.fencing.as_ref().map(|fencing| &fencing.request);
        first.into_iter().chain(fencing).any(Request::is_follow)
    }

    /// Queues a reservation command behind the changes from other gateways, but ahead of all local commands.
    pub(super) fn queue_first(&mut self, command: Waiting) {
        let at = self.waiting.iter().take_while(|other| other.request.is_follow()).count();
        self.waiting.insert(at, command);
    }

    pub(in super::super) fn record(&self) -> &Record {
        &self.gate.record
    }

    pub(in super::super) fn reported(&self) -> Reported {
        Reported { persists: self.persists(&self.gate.record) }
    }

    pub(super) fn persists(&self, record: &Record) -> bool {
        self.force_persist || record.activate_persist
    }

    /// Handles the end of a session, releasing the SPC-2 reservation if the session held it (SPC-2 §5.5.1).
    pub(in super::super) fn nexus_lost(&mut self, id: NexusId) {
        self.known.relations.remove(&id);
        if self.gate.reserved == Some(id) {
            self.gate.reserved = None;
        }
    }

    /// Releases the SPC-2 reservation. A power-on also drops non-persistent registrations and reservations
    /// (RFC 7143 §11.5.1).
    pub(in super::super) fn reset(&mut self, power_on: bool) {
        self.gate.reserved = None;
        if !power_on {
            return;
        }
        if !self.persists(&self.gate.record) {
            self.gate.record = Arc::new(self.gate.record.survivor(false));
        }
        let force = self.force_persist;
        if let Some(recording) = &mut self.recording
            && !(force || recording.next.record.activate_persist)
        {
            recording.next.record = Arc::new(recording.next.record.survivor(false));
            recording.attentions.clear();
        }
    }

    /// Fast path for an initiator's heartbeat: a REGISTER whose reservation key has Lunkeep's heartbeat flag,
    /// and which changes only PRGENERATION. A heartbeat is not stored, logged or queued. Returns false for
    /// any other command, since other initiators may rely on PRGENERATION surviving a target restart.
    pub(super) fn heartbeat(&mut self, nexus: &Nexus, request: &Request) -> bool {
        let Request::Out(out) = request else { return false };
        let same_key = KeyFlags::of(out.key()).heartbeat && out.key() == out.service_action_key();
        if !self.sole_gateway || out.action != OutAction::Register || !same_key {
            return false;
        }
        let old = &*self.gate.record;
        let world = PrContext { ports: &self.ports, known: &[] };
        let Ok(Change { mut record, .. }) = apply(old, world, nexus, out) else { return false };
        let generation = std::mem::replace(&mut record.generation, old.generation);
        if record != *old {
            return false;
        }
        self.gate.record = Arc::new(Record { generation, ..record });
        // If a new reservation record is being saved, increment its PRGENERATION too, because it will replace
        // the current record. A command that is still waiting for I/O to drain needs no adjustment, since it
        // will be re-evaluated.
        if let Some(recording) = &mut self.recording {
            let next = Arc::make_mut(&mut recording.next.record);
            next.generation = next.generation.wrapping_add(1);
        }
        true
    }

    /// Converts the result of evaluating a PERSISTENT RESERVE OUT into the actions to take. Returns `None` if
    /// there is nothing to do.
    pub(super) fn decided(&self, out: &PrOut, change: Change) -> Option<Decided> {
        let old = &self.gate.record;
        let persists = self.persists(&change.record);
        let must_persist = persists || self.persists(old) || self.suspect;
        if change.record == **old && change.abort.is_empty() && !self.suspect {
            return None;
        }
        let record = Arc::new(change.record);
        let with_key = |nexus: Nexus| {
            let key = old.key_of(&nexus).unwrap_or_default();
            (nexus, key)
        };
        Some(Decided {
            attentions: change.attentions,
            abort: change.abort,
            persist: must_persist.then(|| record.survivor(persists)),
            action: out.action.name(),
            key: out.key(),
            service_action_key: out.service_action_key(),
            removed: change.removed.into_iter().map(with_key).collect(),
            next: Gate { record, reserved: self.gate.reserved },
        })
    }

    /// Whether a reservation change that has no I/O to wait for may run ahead of the pending command, which
    /// is waiting for I/O to drain. It may if it affects neither that command's sender nor the nexuses being
    /// fenced, or if it is a CLEAR, which revokes no access. The pending command is then re-evaluated. To
    /// guarantee progress, that command cannot be overtaken once it has started `FENCE_ROUNDS_OVERTAKEN_MAX`
    /// drains.
    pub(super) fn overtakes(&self, request: &Request, decided: &Decided) -> bool {
        let Some(fencing) = &self.fencing else { return true };
        let out = match request {
            Request::Out(out) => out,
            // Let another gateway's change run ahead of the pending command, because it is already in effect
            // on that gateway. A change that aborts commands must still wait.
            Request::Follow(_) => return decided.abort.is_empty(),
            Request::Reserve | Request::Release | Request::Clear { .. } => return false,
        };
        let (old, new) = (&self.gate.record, &decided.next.record);
        let leaves_alone = match out.action {
            OutAction::Clear => true,
            OutAction::Register | OutAction::RegisterAndIgnoreExistingKey | OutAction::Release => {
                fencing.losers.iter().all(|nexus| {
                    old.key_of(nexus) == new.key_of(nexus) && old.holds(nexus) == new.holds(nexus)
                }) && old.key_of(&fencing.origin.nexus) == new.key_of(&fencing.origin.nexus)
            }
            _ => false,
        };
        leaves_alone && !fencing.drained && fencing.rounds < FENCE_ROUNDS_OVERTAKEN_MAX
    }
}

#[cfg(test)]
mod tests {
    use lunkeep_common::name::{InitiatorPort, Isid, PortalGroupTag, TargetPort};
    use lunkeep_common::scsi::persistent::{Key, ReservationType};

    use super::super::super::reservation::{Registration, Reservation};
    use super::*;

    fn nexus(number: u8) -> Arc<Nexus> {
        let name = format!("iqn.2026-11.org.example:node{number}").parse().unwrap();
        let target = "iqn.2026-11.org.example:disks".parse().unwrap();
        Arc::new(Nexus {
            initiator: InitiatorPort { name, isid: Isid([0x80, 0, 0, 0, 0, number]) },
            target: TargetPort { name: target, portal_group: PortalGroupTag(1) },
            relative_target_port: 1,
        })
    }

    /// Node 1 holds the reservation, and node 2 is registered.
    fn record() -> Record {
        let registration = |key| Registration { key: Key(key), all_target_ports: false };
        Record {
            registrations: [(1, 7), (2, 8)].map(|(n, key)| ((*nexus(n)).clone(), registration(key))).into(),
            reservation: Some(Reservation::new(ReservationType::WriteExclusiveRegistrantsOnly, &nexus(1))),
            ..Record::default()
        }
    }

    /// The cache must notice both a reservation change and the reuse of a `NexusId` by another nexus.
    #[test]
    fn registration_cache_never_returns_stale_status() {
        let mut known = RelationCache::default();
        let (first, other) = (nexus(2), nexus(3));
        let registered = Arc::new(record());
        for _ in 0..2 {
            assert_eq!(known.relation(&registered, NexusId(5), &first), Relation::Registrant);
        }
        assert_eq!(
            known.relation(&registered, NexusId(5), &other),
            Relation::Stranger,
            "stale cache entry for a reused nexus ID"
        );
        assert_eq!(known.relation(&registered, NexusId(5), &first), Relation::Registrant);
        let mut preempted = record();
        preempted.registrations.remove(&first);
        assert_eq!(known.relation(&Arc::new(preempted), NexusId(5), &first), Relation::Stranger);
        assert_eq!(known.relation(&registered, NexusId(6), &nexus(1)), Relation::Holder);
    }

    #[test]
    fn nexus_loss_drops_its_cached_registration_status() {
        let mut reservations =
            Reservations::new(ReservationSetup { record: record(), ..ReservationSetup::default() });
        for id in 0..100 {
            assert!(reservations.refuses(NexusId(id), &nexus(3), ReservationRule::Write).is_some());
            reservations.nexus_lost(NexusId(id));
        }
        assert!(reservations.known.relations.is_empty());
    }
}
