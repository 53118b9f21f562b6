//! Pending unit attention conditions of each nexus (SAM-5 §5.14, §6.2).
//!
//! Conditions are keyed by initiator port and target port, not by session, so they survive a logout. Each
//! condition is queued at most once per nexus. The number of remembered nexuses is bounded; an evicted nexus
//! gets POWER ON, RESET, OR BUS DEVICE RESET OCCURRED, which covers anything it missed.

use std::collections::HashMap;

use lunkeep_common::name::{InitiatorPort, Isid, TargetPort};
use lunkeep_common::scsi::Asc;

use crate::limits::NEXUSES_REMEMBERED_MAX;

/// The identity of an I_T nexus.
pub(super) type NexusKey = (InitiatorPort, TargetPort);

/// Precedence of a condition; lower values are reported first (SAM-5 table 45).
fn rank(asc: Asc) -> u8 {
    match asc {
        Asc::POWER_ON_RESET => 0,
        Asc::POWER_ON | Asc::DEVICE_INTERNAL_RESET => 1,
        Asc::SCSI_BUS_RESET => 2,
        Asc::BUS_DEVICE_RESET => 3,
        Asc::NEXUS_LOSS => 4,
        _ => 5,
    }
}

/// Conditions of one nexus, in the order in which they are reported.
#[derive(Debug)]
struct Pending {
    nexus: NexusKey,
    /// The ISID under which the nexus registers. Logins that share a port each get every condition.
    port: Isid,
    queue: Vec<Asc>,
    /// The unit attention reported for the last command. It counts as delivered only when the next command
    /// arrives.
    reported: Option<Asc>,
    /// Number of conditions reported, not counting repeats.
    reports: u64,
    /// Open sessions of this nexus. Exceeds one only during session reinstatement.
    sessions: u32,
    /// Logical time of the last attach, for LRU eviction.
    seen: u64,
}

impl Pending {
    /// A new nexus starts with the power-on condition.
    fn new(nexus: NexusKey) -> Self {
        let port = nexus.0.isid;
        let queue = vec![Asc::POWER_ON_RESET];
        Self { nexus, port, queue, reported: None, reports: 0, sessions: 0, seen: 0 }
    }

    fn establish(&mut self, asc: Asc) {
        // Among resets and I_T nexus loss, keep only the condition with the highest precedence (SAM-5 §6.2).
        let reset = |other: Asc| rank(other) < 5;
        if self.queue.contains(&asc) || (reset(asc) && self.queue.iter().any(|&o| rank(o) <= rank(asc))) {
            return;
        }
        if rank(asc) == 0 {
            self.queue.clear();
        } else if reset(asc) {
            self.queue.retain(|&other| !reset(other));
        }
        let at = self.queue.partition_point(|&other| rank(other) <= rank(asc));
        self.queue.insert(at, asc);
    }
}

/// Index of an attached nexus's conditions. Valid until its last session is detached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Slot(usize);

/// Conditions of all nexuses.
#[derive(Debug, Default)]
pub(super) struct UnitAttentions {
    /// Indexed by `Slot`, so that port names are compared only at login.
    slots: Vec<Pending>,
    index: HashMap<NexusKey, usize>,
    clock: u64,
}

impl UnitAttentions {
    /// Registers a new session of this nexus. An unknown nexus gets the power-on condition.
    pub(super) fn attach(&mut self, nexus: NexusKey) -> Slot {
        self.clock += 1;
        let at = self.index.get(&nexus).copied().unwrap_or_else(|| {
            let new = Pending::new(nexus.clone());
            let at = match self.eviction_candidate() {
                Some(at) => {
                    let old = std::mem::replace(&mut self.slots[at], new);
                    self.index.remove(&old.nexus);
                    at
                }
                None => {
                    self.slots.push(new);
                    self.slots.len() - 1
                }
            };
            self.index.insert(nexus, at);
            at
        });
        let pending = &mut self.slots[at];
        pending.port = pending.nexus.0.isid;
        pending.sessions += 1;
        pending.seen = self.clock;
        Slot(at)
    }

    pub(super) fn share_port(&mut self, slot: Slot) {
        self.slots[slot.0].port = Isid::SHARED;
    }

    /// Records I_T nexus loss (SAM-5 §6.3.4). A condition whose delivery is unconfirmed is queued again.
    pub(super) fn detach(&mut self, slot: Slot) {
        if let Some(pending) = self.slots.get_mut(slot.0) {
            pending.sessions = pending.sessions.saturating_sub(1);
            if let Some(asc) = pending.reported.take() {
                pending.establish(asc);
            }
            pending.establish(Asc::NEXUS_LOSS);
        }
    }

    /// If the table is full, returns the least recently attached nexus without a session. Nexuses with a
    /// session are never evicted; the session limit bounds them.
    fn eviction_candidate(&self) -> Option<usize> {
        if self.slots.len() < NEXUSES_REMEMBERED_MAX {
            return None;
        }
        let detached = self.slots.iter().enumerate().filter(|(_, pending)| pending.sessions == 0);
        detached.min_by_key(|(_, pending)| pending.seen).map(|(at, _)| at)
    }

    /// Queues a condition for every remembered nexus that matches `applies`.
    pub(super) fn establish(&mut self, asc: Asc, applies: impl Fn(Slot) -> bool) {
        for (at, pending) in self.slots.iter_mut().enumerate() {
            if applies(Slot(at)) {
                pending.establish(asc);
            }
        }
    }

    /// Queues a condition for one nexus, whether or not it is logged in. An unknown nexus is skipped, because
    /// it gets the power-on condition at login.
    pub(super) fn establish_for(&mut self, nexus: &NexusKey, asc: Asc) {
        let (initiator, target) = nexus;
        if initiator.isid == Isid::SHARED {
            let is_login = |it: &&mut Pending| {
                it.port == Isid::SHARED && it.nexus.0.name == initiator.name && it.nexus.1 == *target
            };
            self.slots.iter_mut().filter(is_login).for_each(|pending| pending.establish(asc));
        } else if let Some(pending) = self.index.get(nexus).and_then(|&at| self.slots.get_mut(at)) {
            pending.establish(asc);
        }
    }

    /// The initiator ports of all remembered nexuses.
    pub(super) fn initiators(&self) -> impl Iterator<Item = InitiatorPort> {
        self.slots
            .iter()
            .map(|pending| InitiatorPort { name: pending.nexus.0.name.clone(), isid: pending.port })
    }

    /// Takes the next condition to report. If `seen` is false, the initiator has not seen the last reported
    /// condition, so that condition is returned again.
    pub(super) fn take(&mut self, slot: Slot, seen: bool) -> Option<Asc> {
        let Pending { queue, reported, reports, .. } = self.slots.get_mut(slot.0)?;
        if seen || reported.is_none() {
            *reported = (!queue.is_empty()).then(|| queue.remove(0));
            *reports += u64::from(reported.is_some());
        }
        *reported
    }

    /// Number of unit attentions reported to the nexus so far. Used to detect that one was reported after a
    /// command arrived.
    pub(super) fn reports(&self, slot: Slot) -> u64 {
        self.slots.get(slot.0).map_or(0, |pending| pending.reports)
    }

    /// Clears one condition without reporting it.
    pub(super) fn clear(&mut self, slot: Slot, asc: Asc) {
        if let Some(pending) = self.slots.get_mut(slot.0) {
            pending.queue.retain(|&other| other != asc);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use lunkeep_common::name::PortalGroupTag;

    fn nexus(number: u32) -> NexusKey {
        let name = format!("iqn.2026-11.org:{number}").parse().unwrap();
        let target = "iqn.2026-11.org:target".parse().unwrap();
        (
            InitiatorPort { name, isid: Isid::default() },
            TargetPort { name: target, portal_group: PortalGroupTag(1) },
        )
    }

    fn all(attentions: &mut UnitAttentions, slot: Slot) -> Vec<Asc> {
        std::iter::from_fn(|| attentions.take(slot, true)).collect()
    }

    #[test]
    fn unit_attentions_are_prioritized_and_deduplicated() {
        let mut attentions = UnitAttentions::default();
        let slot = attentions.attach(nexus(1));
        assert_eq!(all(&mut attentions, slot), [Asc::POWER_ON_RESET]);
        for asc in [
            Asc::REPORTED_LUNS_CHANGED,
            Asc::NEXUS_LOSS,
            Asc::CAPACITY_DATA_CHANGED,
            Asc::REPORTED_LUNS_CHANGED,
        ] {
            attentions.establish(asc, |_| true);
        }
        let expected = [Asc::NEXUS_LOSS, Asc::REPORTED_LUNS_CHANGED, Asc::CAPACITY_DATA_CHANGED];
        assert_eq!(all(&mut attentions, slot), expected);
    }

    #[test]
    fn reset_unit_attention_supersedes_lower_priority_ones() {
        let mut attentions = UnitAttentions::default();
        let slot = attentions.attach(nexus(1));
        attentions.establish(Asc::BUS_DEVICE_RESET, |_| true);
        assert_eq!(all(&mut attentions, slot), [Asc::POWER_ON_RESET]);
        for asc in [Asc::NEXUS_LOSS, Asc::MODE_PARAMETERS_CHANGED, Asc::BUS_DEVICE_RESET] {
            attentions.establish(asc, |_| true);
        }
        assert_eq!(all(&mut attentions, slot), [Asc::BUS_DEVICE_RESET, Asc::MODE_PARAMETERS_CHANGED]);
        for asc in [Asc::MODE_PARAMETERS_CHANGED, Asc::POWER_ON_RESET] {
            attentions.establish(asc, |_| true);
        }
        assert_eq!(all(&mut attentions, slot), [Asc::POWER_ON_RESET]);
    }

    #[test]
    fn unit_attention_raised_while_logged_out_is_reported_after_login() {
        let mut attentions = UnitAttentions::default();
        let slot = attentions.attach(nexus(1));
        all(&mut attentions, slot);
        attentions.detach(slot);
        attentions.establish(Asc::REGISTRATIONS_PREEMPTED, |_| true);
        assert_eq!(attentions.attach(nexus(1)), slot);
        assert_eq!(all(&mut attentions, slot), [Asc::NEXUS_LOSS, Asc::REGISTRATIONS_PREEMPTED]);
    }

    #[test]
    fn unit_attention_reported_just_before_logout_is_reported_again() {
        let mut attentions = UnitAttentions::default();
        let slot = attentions.attach(nexus(1));
        for _ in 0..2 {
            assert_eq!(attentions.take(slot, true), Some(Asc::POWER_ON_RESET));
            attentions.detach(slot);
            attentions.attach(nexus(1));
        }
        assert_eq!(all(&mut attentions, slot), [Asc::POWER_ON_RESET]);
        attentions.detach(slot);
        assert_eq!(all(&mut attentions, slot), [Asc::NEXUS_LOSS]);
    }

    #[test]
    fn oldest_logged_out_nexus_is_evicted_when_table_is_full() {
        let mut attentions = UnitAttentions::default();
        let limit = u32::try_from(NEXUSES_REMEMBERED_MAX).unwrap();
        let slots: Vec<_> = (0..limit).map(|number| attentions.attach(nexus(number))).collect();
        for &slot in &slots {
            all(&mut attentions, slot);
        }
        attentions.detach(slots[5]);
        attentions.detach(slots[3]);
        let new = attentions.attach(nexus(limit));
        assert_eq!((new, attentions.slots.len()), (slots[3], NEXUSES_REMEMBERED_MAX), "wrong eviction");
        assert_eq!(all(&mut attentions, new), [Asc::POWER_ON_RESET]);
        assert_eq!(all(&mut attentions, slots[5]), [Asc::NEXUS_LOSS]);
        let back = attentions.attach(nexus(3));
        assert_eq!(all(&mut attentions, back), [Asc::POWER_ON_RESET], "evicted nexus must get a reset");
    }

    #[test]
    fn logged_in_nexus_is_never_evicted_from_unit_attention_table() {
        let mut attentions = UnitAttentions::default();
        let limit = u32::try_from(NEXUSES_REMEMBERED_MAX).unwrap();
        for number in 0..=limit {
            let slot = attentions.attach(nexus(number));
            all(&mut attentions, slot);
        }
        let again = attentions.attach(nexus(0));
        assert_eq!(all(&mut attentions, again), []);
    }
}
