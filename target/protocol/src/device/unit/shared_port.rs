//! Logins of one initiator name that count as one port.
//!
//! libiscsi, and so QEMU, draws a new ISID for each connection. A registration then belongs to a port that never
//! returns (SPC-4 §5.13.7).

use std::sync::Arc;

use lunkeep_common::name::Isid;

use super::LogicalUnit;
use crate::device::nexus::Nexus;
use crate::device::step::NexusId;

impl LogicalUnit {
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
