//! PREEMPT and PREEMPT AND ABORT (SPC-4 §5.13.11.2.4 to §5.13.11.2.6).

use lunkeep_common::scsi::Asc;
use lunkeep_common::scsi::persistent::Key;

use super::super::nexus::Nexus;
use super::apply::{BAD_SERVICE_ACTION_KEY, Change, Outcome, Refusal};
use super::record::{Holder, Record, Reservation};
use super::request::PrOut;

/// The effect of a PREEMPT, which depends on the reservation and on the service action key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Plan {
    /// Remove all registrations with the preempted key, normally including the sender's. The reservation is
    /// unchanged.
    RemoveMatching,
    /// Like `RemoveMatching`, but keep the sender, which is a holder of an all-registrants reservation.
    RemoveMatchingOthers,
    /// Remove the registrations with the preempted key, except the sender's, and take over the reservation.
    TakeOver,
    /// Remove all registrations except the sender's, and take over the reservation.
    TakeOverFromAll,
}

pub(super) fn preempt(record: &Record, nexus: &Nexus, out: &PrOut, abort: bool) -> Outcome {
    let victim = out.service_action_key();
    let plan = plan(record, victim)?;
    let everyone = plan == Plan::TakeOverFromAll;
    let matches = |nexus: &Nexus| everyone || record.key_of(nexus) == Some(victim);
    // A migrating guest preempts its own key to unregister its old login, and on a shared port that would
    // unregister the new login too; see `unit::shared_port`.
    let may_be_migration = nexus.is_shared_port() && !abort;
    let keeps_own = plan != Plan::RemoveMatching || may_be_migration;

    let mut change = Change::to(record.clone());
    change.record.registrations.retain(|other, _| !matches(other) || keeps_own && other == nexus);
    let removed: Vec<Nexus> = record.others(nexus).filter(|other| matches(other)).cloned().collect();
    change.notify(removed.iter(), Asc::REGISTRATIONS_PREEMPTED);
    if matches!(plan, Plan::TakeOver | Plan::TakeOverFromAll) {
        let kind = out.reservation_type()?;
        let changed = record.reservation.as_ref().is_none_or(|old| old.kind != kind);
        change.record.reservation = Some(Reservation::new(kind, nexus));
        if changed {
            let remaining: Vec<Nexus> = change.record.others(nexus).cloned().collect();
            change.notify(remaining.iter(), Asc::RESERVATIONS_RELEASED);
        }
    }
    if abort {
        // Abort the commands of the preempted nexuses, whether or not they hold the reservation. This
        // includes the sender if it preempts its own key.
        let own = (!everyone && matches(nexus)).then(|| nexus.clone());
        change.abort = removed.iter().cloned().chain(own).collect();
    }
    change.removed = removed;
    Ok(change)
}

fn plan(record: &Record, victim: Key) -> Result<Plan, Refusal> {
    let holder = record.reservation.as_ref().map(|reservation| &reservation.holder);
    match holder {
        Some(Holder::AllRegistrants) if victim.is_zero() => return Ok(Plan::TakeOverFromAll),
        // Key zero is valid only against an all-registrants reservation (SPC-4 §5.13.11.2.4).
        _ if victim.is_zero() => return Err(BAD_SERVICE_ACTION_KEY.into()),
        Some(Holder::One(holder)) if record.key_of(holder) == Some(victim) => return Ok(Plan::TakeOver),
        _ => {}
    }
    // Return a conflict if no registration has the key. The victim may have unregistered, changed its key or
    // been preempted by another node.
    if record.registrations.values().all(|registration| registration.key != victim) {
        return Err(Refusal::Conflict);
    }
    match holder {
        Some(Holder::AllRegistrants) => Ok(Plan::RemoveMatchingOthers),
        _ => Ok(Plan::RemoveMatching),
    }
}
