//! Support for a LUN served by several gateways: target port groups (implicit ALUA, SPC-4 §5.15.2) and
//! ownership changes.

use std::collections::BTreeSet;
use std::sync::Arc;

use lunkeep_common::name::{IscsiName, PortalGroupTag, TargetPort};
use lunkeep_common::scsi::Asc;
use lunkeep_common::scsi::target_port_groups::AccessState as GroupState;

use super::access_state::PortGroup;
use super::config::MediumShape;
use super::erase::EraseState;
use super::nexus::{ExportPort, Nexus};
use super::online::{ChangeRefusal, Interrupted};
use super::parameters::SavedParameters;
use super::unit::LogicalUnit;

/// The target port groups of all gateways. Empty for a unit that has no gateways.
#[derive(Debug, Default)]
pub(super) struct PortGroups {
    pub(super) own: u16,
    /// The groups, sorted by identifier so that all gateways return identical REPORT TARGET PORT GROUPS data.
    pub(super) all: Vec<PortGroup>,
    /// The ports of all gateways, in the order of their groups.
    ports: Vec<ExportPort>,
    /// The initiators that have logged in since the coordinator last polled.
    logins: BTreeSet<IscsiName>,
}

/// Maximum size of `logins`, which keeps growing if the gateway's coordinator stops polling it.
const LOGINS_MAX: usize = 1024;

impl PortGroups {
    pub(super) fn record_login(&mut self, initiator: &IscsiName) {
        if !self.is_empty() && self.logins.len() < LOGINS_MAX {
            self.logins.insert(initiator.clone());
        }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn is_transitioning(&self) -> bool {
        self.all.iter().any(|group| group.id == self.own && group.state == GroupState::Transitioning)
    }

    /// The LUN's target ports: those of all gateways, or `local` if there are no gateways.
    pub(super) fn ports<'a>(&'a self, local: &'a [ExportPort]) -> &'a [ExportPort] {
        if self.is_empty() { local } else { &self.ports }
    }

    /// The relative identifier that all gateways use for a port.
    pub(super) fn number_of(&self, port: &TargetPort) -> Option<u16> {
        self.ports.iter().find(|known| known.target == *port).map(|known| known.relative)
    }
}

impl LogicalUnit {
    /// Sets the target port groups of all gateways. All serve the same target, and each gateway's portal
    /// group tag is its group identifier.
    pub fn set_port_groups(&mut self, own: u16, mut all: Vec<PortGroup>) {
        all.sort_by_key(|group| group.id);
        if (self.groups.own, &self.groups.all) == (own, &all) || self.groups.is_empty() && all.is_empty() {
            return;
        }
        let Some(name) = self.reservations.ports().first().map(|port| &port.target.name) else { return };
        let port = |group: &PortGroup| ExportPort {
            target: TargetPort { name: name.clone(), portal_group: PortalGroupTag(group.id) },
            relative: group.relative_port,
        };
        let ports = all.iter().map(port).collect();
        let logins = std::mem::take(&mut self.groups.logins);
        let old = std::mem::replace(&mut self.groups, PortGroups { own, all, ports, logins });
        // Persist reservations regardless of APTPL, because other gateways see only the stored record.
        self.reservations.force_persist = true;
        self.establish_unit_attention(Asc::ASYMMETRIC_ACCESS_STATE_CHANGED, None);
        if old.ports == self.groups.ports {
            return;
        }
        // Replace locally assigned port numbers with those that all gateways share.
        let groups = &self.groups;
        for attached in self.nexuses.values_mut() {
            if let Some(relative_target_port) = groups.number_of(&attached.nexus.target) {
                attached.nexus = Arc::new(Nexus { relative_target_port, ..Nexus::clone(&attached.nexus) });
            }
        }
        let record = self.reservations.record().with_port_numbers(|port| groups.number_of(port));
        self.reservations.replace(record);
        self.establish_unit_attention(Asc::INQUIRY_DATA_CHANGED, None);
    }

    /// The target ports that lead to the unit, on all gateways.
    pub(super) fn ports(&self) -> &[ExportPort] {
        self.groups.ports(self.reservations.ports())
    }

    /// The initiators that have a session, or have logged in since the last call.
    pub fn initiators(&mut self) -> Vec<IscsiName> {
        let mut names = std::mem::take(&mut self.groups.logins);
        names.extend(self.nexuses.values().map(|attached| attached.nexus.initiator.name.clone()));
        names.into_iter().collect()
    }

    /// Adopts the current size, which another gateway may have changed.
    pub fn set_size(&mut self, size: u64) {
        let old = self.config.medium;
        let Ok(new) = (MediumShape { size, ..old }).checked() else { return };
        if new != old {
            self.config.medium = new;
            self.tokens.changed(&(size..u64::MAX));
            self.establish_unit_attention(Asc::CAPACITY_DATA_CHANGED, None);
        }
    }

    /// Ends the commands and revokes the ROD tokens that remain from the last time this gateway owned the
    /// LUN. They are stale, because another gateway may have written to the LUN since then.
    pub fn end_previous_ownership(&mut self) -> Result<Interrupted, ChangeRefusal> {
        self.may_leave()?;
        self.invalidate_copies();
        self.reservations.reset(false);
        let (refused, finishing) = self.tasks.clear_data_commands();
        refused.iter().for_each(|task| self.leave_order(task.task));
        Ok(Interrupted { refused, finishing })
    }

    /// Loads the parameters saved by the gateway that previously owned the LUN. Unsaved values are reset, as
    /// in a restart.
    pub fn adopt_parameters(&mut self, saved: Option<SavedParameters>) {
        let saved = saved.or_else(|| self.config.saved.clone());
        let saved = saved.unwrap_or_else(|| SavedParameters::new(self.state.default_mode));
        if self.state.mode != saved.mode {
            self.establish_unit_attention(Asc::MODE_PARAMETERS_CHANGED, None);
        }
        if (&self.state.saved.identifying, &self.state.saved.text) != (&saved.identifying, &saved.text) {
            self.establish_unit_attention(Asc::DEVICE_IDENTIFIER_CHANGED, None);
        }
        (self.state.mode, self.state.erase) = (saved.mode, EraseState::from_saved(&saved));
        self.state.saved = saved;
    }

    /// Applies the content identifier that the gateways share. A new value means that the LUN's previous
    /// owner replaced the disk's content, for example by a rollback.
    pub fn adopt_content_id(&mut self, id: u64) {
        if self.claims.support(&self.config.medium).is_some_and(|support| support.content_id != id) {
            self.set_content_id(id);
            self.establish_unit_attention(Asc::MEDIUM_MAY_HAVE_CHANGED, None);
        }
    }
}
