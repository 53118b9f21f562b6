//! Logins of one initiator name that count as one port.
//!
//! libiscsi, and so QEMU, draws a new ISID for each connection. A registration then belongs to a port that never
//! returns (SPC-4 §5.13.7).
//!
//! # Live migration
//!
//! QEMU 11 expects the destination of a migration to be another port. The destination registers the guest's key,
//! and then preempts that key to remove the source. After a failed migration the source does the same. On a
//! shared port there is nothing to move, so both commands must succeed and leave the guest as it is:
//!
//! * `reservation::apply` accepts the repeated registration, and lets the sender keep it through the PREEMPT.
//! * [`LogicalUnit::follow_migration`] keeps the reservation's type through the PREEMPT.
//!
//! If another node has preempted the guest, the same REGISTER would lift that fence. QEMU 11.0 sends it
//! regardless. Later versions read the keys first, but the fence can complete between the two commands. A guest
//! that rejoins on purpose sends the same command, and differs only in having seen that its key is gone. So
//! [`LogicalUnit::would_lift_fence`] requires that of the login.
//!
//! The preempted keys are not stored, so a restart of the target forgets them.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use lunkeep_common::name::{InitiatorPort, Isid};
use lunkeep_common::scsi::Asc;
use lunkeep_common::scsi::persistent::{Key, OutAction, ReservationType};
use rustc_hash::FxHashSet;

use super::LogicalUnit;
use crate::device::attachment::is_random;
use crate::device::nexus::Nexus;
use crate::device::reservation::{PrOut, Record};
use crate::device::step::NexusId;
use crate::limits::REGISTRATIONS_MAX;

/// What tells the commands of a migration from a guest's own. It is empty unless ports are shared.
#[derive(Debug, Default)]
pub(in crate::device) struct Migrations {
    /// The logins whose last PERSISTENT RESERVE OUT repeated their port's registration.
    repeating: FxHashSet<NexusId>,
    /// Oldest first, and at most `REGISTRATIONS_MAX`, so that one command can preempt every registrant.
    preempted: VecDeque<PreemptedKey>,
}

/// A key that a shared port has lost to a PREEMPT, and has not registered since through any target port.
#[derive(Debug)]
struct PreemptedKey {
    port: InitiatorPort,
    key: Key,
    /// The logins that have read the reservations since.
    informed: FxHashSet<NexusId>,
}

impl Migrations {
    /// Takes note of a reservation change that takes effect, with the unit attentions that it raises. Those
    /// name the victims of a PREEMPT, also if it ran on another gateway.
    pub(in crate::device) fn record_changed(
        &mut self,
        old: &Record,
        new: &Record,
        attentions: &[(Nexus, Asc)],
    ) {
        // Without registrations there is no reservation, so nobody is fenced any more. A reset can remove them
        // without a change, which leaves `old` empty.
        if old.registrations.is_empty() || new.registrations.is_empty() {
            self.preempted.clear();
            return;
        }
        for (nexus, asc) in attentions {
            if *asc == Asc::REGISTRATIONS_PREEMPTED
                && nexus.is_shared_port()
                && let Some(key) = old.key_of(nexus)
            {
                let port = nexus.initiator.clone();
                self.preempted.push_back(PreemptedKey { port, key, informed: FxHashSet::default() });
            }
        }
        if self.preempted.is_empty() {
            return;
        }
        let mut registered = HashSet::new();
        for (nexus, registration) in &new.registrations {
            registered.insert((&nexus.initiator, registration.key));
        }
        self.preempted.retain(|lost| !registered.contains(&(&lost.port, lost.key)));
        let excess = self.preempted.len().saturating_sub(REGISTRATIONS_MAX);
        self.preempted.drain(..excess);
    }

    /// Takes note of a PERSISTENT RESERVE IN from a login of `port`.
    pub(super) fn reservations_read(&mut self, id: NexusId, port: &InitiatorPort) {
        for lost in &mut self.preempted {
            if lost.port == *port {
                lost.informed.insert(id);
            }
        }
    }

    pub(super) fn nexus_lost(&mut self, id: NexusId) {
        self.repeating.remove(&id);
        for lost in &mut self.preempted {
            lost.informed.remove(&id);
        }
    }
}

impl LogicalUnit {
    /// Whether the command registers a preempted key again, for a login that has not seen that it is gone.
    pub(in crate::device) fn would_lift_fence(&self, id: NexusId, nexus: &Nexus, out: &PrOut) -> bool {
        let Some(key) = out.plain_registration() else { return false };
        // QEMU's ISID is random. Other initiators are exempt, because a multipath host need not read the keys on
        // each of its paths.
        if self.nexuses.get(&id).is_some_and(|attached| !is_random(attached.isid)) {
            return false;
        }
        let mut preempted = self.migrations.preempted.iter();
        preempted.any(|lost| lost.key == key && lost.port == nexus.initiator && !lost.informed.contains(&id))
    }

    /// Takes note of a PERSISTENT RESERVE OUT that has arrived, and corrects the type in a migration's PREEMPT.
    pub(in crate::device) fn follow_migration(&mut self, id: NexusId, nexus: &Nexus, out: &mut PrOut) {
        if self.would_lift_fence(id, nexus, out) {
            // The refusal fails the migration, and QEMU 11.0 then registers on the source. That must fail too,
            // even if the guest has read the keys there.
            for lost in &mut self.migrations.preempted {
                if lost.port == nexus.initiator {
                    lost.informed.clear();
                }
            }
        }

        let record = self.reservations.record();
        let follows_repetition = self.migrations.repeating.remove(&id);
        if out.repeats_shared_registration(record, nexus) {
            self.migrations.repeating.insert(id);
        }

        // A QEMU that was started after the guest's RESERVE does not know of the reservation. It sends type zero
        // or Write Exclusive, which would replace the type (SPC-4 §5.13.11.2.4) and shut the other guests out.
        let preempts_itself = out.action == OutAction::Preempt && out.key() == out.service_action_key();
        let is_placeholder = out.kind <= ReservationType::WriteExclusive as u8;
        if follows_repetition
            && preempts_itself
            && is_placeholder
            && let Some(reservation) = &record.reservation
        {
            out.kind = reservation.kind as u8;
        }
    }

    /// Makes a nexus that was just attached the port that the logins of its name share. Its tasks and unit
    /// attentions stay its own.
    pub fn share_port(&mut self, id: NexusId) {
        if let Some(attached) = self.nexuses.get_mut(&id) {
            Arc::make_mut(&mut attached.nexus).initiator.isid = Isid::SHARED;
            self.attentions.share_port(attached.slot);
        }
    }

    /// Whether the nexus is unregistered, while an earlier login of its name that has ended is registered.
    #[must_use]
    pub fn has_lost_its_port(&self, id: NexusId) -> bool {
        let Some(own) = self.nexuses.get(&id).map(|attached| &*attached.nexus) else { return false };
        let with_isid = |isid| {
            let mut nexus = own.clone();
            nexus.initiator.isid = Isid(isid);
            nexus
        };
        let registrations = &self.reservation_record().registrations;
        let has_ended = |nexus: &Nexus| self.nexuses.values().all(|attached| *attached.nexus != *nexus);
        !registrations.contains_key(own)
            && registrations
                .range(with_isid([0; 6])..=with_isid([0xff; 6]))
                .any(|(nexus, _)| nexus.target == own.target && has_ended(nexus))
    }
}
