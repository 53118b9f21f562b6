//! Says what a checked change would do.

use std::collections::BTreeSet;

use lunkeep_common::name::IscsiName;

use super::Change;
use crate::manager::model::{AffectedDisk, Preview};
use crate::server::SessionPolicy;
use crate::settings::model::LunSource;
use crate::settings::part::Part;
use crate::settings::paths::{absolute, is_remote};
use crate::settings::plan::changed_access_settings;
use crate::settings::spec::LunAddress;

impl Change<'_> {
    pub(in crate::manager) fn preview(&self) -> Preview {
        let inventory = &self.manager.inventory;
        let mut preview = Preview { modified: Vec::from_iter(self.changed_file()), ..Preview::default() };
        for part in Part::between(&self.old, &self.wanted) {
            if !matches!(part, Part::Lun(_)) {
                preview.changes.push(part.describe(&self.old, &self.wanted));
            }
        }
        let server_wide =
            changed_access_settings(&self.old, &self.wanted).filter(|key| *key != "[discovery]");
        preview.changes.extend(server_wide.map(|key| format!("{key}: changed")));

        preview.add_luns(inventory, &self.leaving_luns(), "removed");
        for (lun, failed) in inventory.failed_luns().into_iter().filter(|(lun, _)| !self.plan.keeps(lun)) {
            preview.disks.push(AffectedDisk {
                lun: lun.to_string(),
                path: failed.path,
                effect: "removed".into(),
            });
        }
        for (lun, image) in self.plan.updated_images() {
            let keys: Vec<_> = self
                .old
                .image(lun)
                .into_iter()
                .flat_map(|old| old.differences(image))
                .map(|option| option.key)
                .collect();
            if let Ok(named) = inventory.at(lun)
                && !keys.is_empty()
            {
                let exports: Vec<_> =
                    inventory.exports_of(&named).iter().filter_map(|lun| inventory.at(lun).ok()).collect();
                preview.add_luns(inventory, &exports, &format!("updated: {}", keys.join(", ")));
            }
        }
        for (lun, source) in &self.plan.added_luns {
            self.preview_addition(lun, source, &mut preview);
        }
        let targets = self.plan.changed_targets.keys().chain(&self.plan.removed_targets);
        for target in BTreeSet::from_iter(targets.chain(self.plan.added_luns.keys().map(|lun| &lun.target))) {
            self.preview_hosts(target, &mut preview);
        }
        for (lun, failed) in &self.broken {
            preview.notes.push(format!("LUN {lun} would not be served: {}", failed.refusal));
        }
        preview
    }

    fn preview_addition(&self, lun: &LunAddress, source: &LunSource, preview: &mut Preview) {
        let Some(image) = self.wanted.image(lun) else { return };
        let path = if is_remote(&image.path) { image.path.clone() } else { absolute(&image.path) };
        if source.image().is_some() && !is_remote(&path) && !path.exists() {
            preview.created.push(path.clone());
        }
        preview.disks.push(AffectedDisk { lun: lun.to_string(), path, effect: "added".into() });
    }

    /// Adds the hosts of `target` that gain or lose something.
    fn preview_hosts(&self, target: &IscsiName, preview: &mut Preview) {
        let old = self.old.access(Some(target)).unwrap_or_default();
        let new = self.wanted.access(Some(target));
        let added: Vec<u16> =
            self.plan.added_luns.keys().filter(|lun| lun.target == *target).map(|lun| lun.number).collect();
        let changes_ports = new.as_ref().is_some_and(|new| new.one_port_per_name != old.one_port_per_name);
        let grants = self.manager.server.grants(target);
        for session in self.forecast(target) {
            let then = session.then.as_ref().filter(|_| new.is_some() && !changes_ports);
            let mut numbers: BTreeSet<u16> =
                session.now.keys().chain(then.into_iter().flat_map(|then| then.keys())).copied().collect();
            numbers.retain(|number| then.is_none_or(|then| then.get(number) != session.now.get(number)));
            let is_ended = then.is_none()
                || !numbers.is_empty() && matches!(self.proposal.sessions, SessionPolicy::End { .. });
            let caller = grants
                .iter()
                .find(|(initiator, ..)| *initiator == session.initiator)
                .map(|(_, caller, _)| *caller);
            if let Some((grant, _)) =
                new.as_ref().zip(caller).and_then(|(new, caller)| new.admit(&session.initiator, caller))
            {
                let is_granted = |number: &u16| {
                    grant.luns.as_ref().is_none_or(|map| map.values().any(|own| own == number))
                };
                numbers.extend(added.iter().copied().filter(is_granted));
            }
            if is_ended || !numbers.is_empty() {
                preview.add_host(&self.manager.inventory, target, &session, numbers).logged_out |= is_ended;
            }
        }
    }
}
