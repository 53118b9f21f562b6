//! Keeps a LUN number from changing its disk under an initiator that has seen it.
//!
//! Linux and QEMU retry a command after a unit attention or a new login without comparing the LUN's identity,
//! so writes for the old disk would land on the new one.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{MutexGuard, PoisonError};

use lunkeep_common::name::IscsiName;

use super::refusal::Refusal;
use super::state::{DiskId, Luns, Manager};
use crate::image::{Access as Mode, Disk as _};
use crate::settings::access::AccessRules;
use crate::settings::model::ServeSpec;
use crate::settings::paths::{is_rbd, real_name};
use crate::settings::plan::Plan;
use crate::settings::spec::LunAddress;
use crate::store::LunFolder;
use crate::store::claims::ImageId;
use crate::volume::lun::PreparedLun;
use crate::volume::rbd;

impl DiskId {
    pub(super) fn of(lun: &PreparedLun) -> Self {
        let image = lun.image();
        let file = image.file.as_ref().filter(|_| image.spec.path == lun.path).and_then(|file| file.id());
        Self {
            // An RBD image may have been renamed.
            path: if is_rbd(&lun.path) { image.spec.path.clone() } else { lun.path.clone() },
            naa: Some(lun.naa),
            file,
            block: (file.is_some() || is_rbd(&lun.path)).then(|| lun.disk.geometry().logical_block),
        }
    }

    /// Whether `other` is the disk that was seen as `self`.
    pub(super) fn is(&self, other: &Self) -> bool {
        if self.naa.is_none() {
            return self.path == other.path;
        }
        let same_blocks = self.block.zip(other.block).is_none_or(|(own, other)| own == other);
        self.naa == other.naa && self.may_be_in(other.file) && same_blocks
    }

    fn may_be_in(&self, file: Option<ImageId>) -> bool {
        self.file.zip(file).is_none_or(|(own, other)| own == other)
    }
}

fn file_at(path: &Path) -> Option<ImageId> {
    path.metadata().ok().map(|found| ImageId::of(&found))
}

impl Manager {
    /// Adds what is served now to what each logged-in initiator has seen, and forgets the other initiators.
    /// Must precede every change that takes a disk out of a view.
    fn seen_numbers(&self) -> MutexGuard<'_, BTreeMap<(IscsiName, IscsiName), Luns>> {
        let targets: BTreeSet<_> =
            self.server.sessions().into_iter().filter_map(|own| Some(own.target?.name)).collect();
        let mut seen = self.numbers.of_sessions.lock().unwrap_or_else(PoisonError::into_inner);
        let mut before = std::mem::take(&mut *seen);
        for target in targets {
            let luns = self.served_disks(&target);
            for (initiator, _, grant) in self.server.grants(&target) {
                let nexus = (target.clone(), initiator);
                let known = before.remove(&nexus).unwrap_or_default();
                seen.entry(nexus).or_insert(known).extend(grant.view(&luns));
            }
        }
        seen
    }

    pub(super) fn remember_numbers(&self, target: &IscsiName) {
        drop(self.seen_numbers());
        self.remember_for_group(target);
    }

    pub(super) fn served_disks(&self, target: &IscsiName) -> Luns {
        let inventory = self.inventory();
        let luns = inventory.get(target).into_iter().flat_map(|own| &own.luns);
        luns.map(|(number, lun)| (*number, DiskId::of(lun))).collect()
    }

    /// Checks that `target` may have `luns`, with the grants of its sessions or with those of a new `access`.
    pub(super) fn refuse_swap(
        &self,
        target: &IscsiName,
        access: Option<&AccessRules>,
        luns: &Luns,
    ) -> Result<(), String> {
        let seen = self.seen_numbers();
        for (initiator, peer, own) in self.server.grants(target) {
            let grant = access.map_or(Some(&own), |access| Some(access.admit(&initiator, peer)?.0));
            let (Some(grant), Some(before)) = (grant, seen.get(&(target.clone(), initiator.clone()))) else {
                continue;
            };
            for (number, new) in grant.view(luns) {
                if let Some(old) = before.get(&number).filter(|old| !old.is(&new)) {
                    return Err(format!(
                        "{initiator} is logged in to {target} and knows LUN {number} as {}; its writes would go \
                         to {}{}",
                        old.path.display(),
                        if old.path == new.path { "another disk or block size at " } else { "" },
                        new.path.display()
                    ));
                }
            }
        }
        Ok(())
    }

    /// Checks that `lun` may be added under `number`.
    pub(super) fn refuse_number(
        &self,
        target: &IscsiName,
        number: u16,
        lun: &PreparedLun,
    ) -> Result<(), Refusal> {
        let access = self.access(Some(target))?;
        let luns = Luns::from([(number, DiskId::of(lun))]);
        let allowed = self.refuse_swap(target, None, &luns);
        allowed.and_then(|()| self.refuse_group_swap(target, &access, &luns)).map_err(|reason| {
            Refusal::conflict(format!(
                "{reason}. Choose another number, or remove the old disk on the initiators and use --force"
            ))
        })
    }

    /// The numbers under which logged-in initiators have seen a disk other than the one at `path`.
    pub(super) fn retired_numbers(&self, target: &IscsiName, path: Option<&Path>) -> BTreeSet<u16> {
        let path = path.filter(|path| is_rbd(path) || path.exists()).map(real_name);
        let file = path.as_deref().and_then(file_at);
        let seen = self.seen_numbers();
        let mut retired = self.retired_in_group(target, path.as_deref());
        for (initiator, _, grant) in self.server.grants(target) {
            let Some(before) = seen.get(&(target.clone(), initiator)) else { continue };
            let others =
                before.iter().filter(|(_, old)| Some(&old.path) != path.as_ref() || !old.may_be_in(file));
            retired.extend(others.filter_map(|(number, _)| match &grant.luns {
                Some(map) => map.get(number),
                None => Some(number),
            }));
        }
        retired
    }

    /// Checks the numbers and masks that the targets have after `plan`. A configuration that a group has stored was
    /// compared with the group's earlier numbers before. Blocks.
    pub(super) fn refuse_renumbering(
        &self,
        plan: &Plan,
        config: &ServeSpec,
        is_stored: bool,
    ) -> Result<(), String> {
        let served = self.inventoried();
        let command = if config.ceph.group.is_some() { "group apply" } else { "reload" };
        let find = |address: &LunAddress| {
            let path = real_name(&config.image(address)?.path);
            let naa = match served.iter().find(|(_, lun)| lun.path == path) {
                // The name may belong to another image by now.
                _ if is_rbd(&path) => rbd::peek(&path, &config.ceph),
                Some((_, lun)) => Some(lun.naa),
                // Opening reports an error.
                None => LunFolder::peek(&self.state, &path, Mode::ReadOnly).ok().flatten().map(|id| id.naa),
            };
            Some((
                address.number,
                DiskId { file: file_at(&path), path, naa, block: config.image(address)?.block_size },
            ))
        };
        for (name, spec) in config.targets.iter().filter_map(|spec| Some((spec.name.as_ref()?, spec))) {
            let mut luns = self.served_disks(name);
            luns.retain(|number, _| plan.keeps(&LunAddress { target: name.clone(), number: *number }));
            let added = plan.added_luns.iter().filter(|(address, _)| address.target == *name);
            luns.extend(added.filter_map(|(address, _)| find(address)));
            let changed = plan.changed_targets.iter().find(|(changed, _)| changed == name);
            let changed = changed.map(|(_, spec)| &spec.access);
            let in_group = || match is_stored {
                true => Ok(()),
                false => self.refuse_group_swap(name, changed.unwrap_or(&spec.access), &luns),
            };
            self.refuse_swap(name, changed, &luns).and_then(|()| in_group()).map_err(|reason| {
                format!(
                    "{reason}. Give each LUN its present number with `number = N`, or remove the old disk on the \
                     initiators and use `ctl {command} --force`"
                )
            })?;
        }
        Ok(())
    }
}
