//! Collects the disks and hosts for the answer to a dry run.

use std::collections::{BTreeMap, BTreeSet};

use lunkeep_common::name::IscsiName;

use super::inventory::{Inventory, Named};
use super::model::{AffectedDisk, AffectedHost, Preview};
use crate::server::{AccessForecast, SessionStatus};
use crate::settings::spec::LunAddress;

impl Preview {
    /// The preview of a change that has `effect` on `disks`, and so on every LUN that exports one of them.
    pub(super) fn of_disks<'a>(
        inventory: &Inventory,
        disks: impl IntoIterator<Item = &'a Named>,
        effect: &str,
    ) -> Self {
        let units: BTreeSet<_> = disks.into_iter().map(|named| named.lun.naa).collect();
        let mut exports = inventory.named_where(|_| true);
        exports.retain(|named| units.contains(&named.lun.naa));
        let mut preview = Self::default();
        preview.add_luns(inventory, &exports, effect);
        preview
    }

    /// The preview of a change that ends `sessions`.
    pub(super) fn of_logouts(inventory: &Inventory, sessions: &[SessionStatus], change: &str) -> Self {
        let mut preview = Self { changes: vec![change.into()], ..Self::default() };
        let mut ending: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for session in sessions {
            if let Some(port) = &session.target {
                ending.entry(&port.name).or_default().insert(&session.initiator.name);
            }
        }
        for (target, initiators) in ending {
            for session in inventory.server.forecast_access(target, None) {
                if initiators.contains(&session.initiator) {
                    preview.add_host(inventory, target, &session, session.now.keys().copied()).logged_out =
                        true;
                }
            }
        }
        preview
    }

    /// Adds served `luns`, and the hosts that see them.
    pub(super) fn add_luns(&mut self, inventory: &Inventory, luns: &[Named], effect: &str) {
        let mut targets: BTreeMap<&IscsiName, Vec<u16>> = BTreeMap::new();
        for named in luns {
            self.disks.push(AffectedDisk {
                lun: named.name(),
                path: named.changed().path,
                effect: effect.into(),
            });
            targets.entry(&named.target).or_default().push(named.number);
        }
        for (target, numbers) in targets {
            for session in inventory.server.forecast_access(target, None) {
                let seen: Vec<u16> =
                    numbers.iter().copied().filter(|number| session.now.contains_key(number)).collect();
                if !seen.is_empty() {
                    self.add_host(inventory, target, &session, seen);
                }
            }
        }
    }

    /// Adds the initiator of `session`, for the LUNs `numbers` of `target`.
    pub(super) fn add_host(
        &mut self,
        inventory: &Inventory,
        target: &IscsiName,
        session: &AccessForecast,
        numbers: impl IntoIterator<Item = u16>,
    ) -> &mut AffectedHost {
        let initiator = session.initiator.to_string();
        let index = self.hosts.iter().position(|host| host.initiator == initiator).unwrap_or_else(|| {
            let node = session.node.clone();
            self.hosts.push(AffectedHost {
                initiator,
                node,
                luns: Vec::new(),
                has_written: false,
                logged_out: false,
            });
            self.hosts.len() - 1
        });
        let host = &mut self.hosts[index];
        for number in numbers {
            host.luns.push(LunAddress { target: target.clone(), number }.to_string());
            host.has_written |= inventory.server.writers_of(target, number).contains(&session.initiator);
        }
        host.luns.sort();
        host.luns.dedup();
        host
    }
}
