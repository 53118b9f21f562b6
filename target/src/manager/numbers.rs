//! Prevents reusing a LUN number for a different disk while an initiator still associates it with the old
//! disk.
//!
//! Linux and QEMU retry a command after a unit attention or a new login without comparing the LUN's identity,
//! so writes for the old disk would land on the new one.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, MutexGuard, PoisonError};

use lunkeep_common::name::IscsiName;

use super::membership::blocking;
use super::refusal::ApiError;
use super::state::{DiskId, Luns, Manager};
use crate::image::{Access as Mode, Disk as _};
use crate::lun::health::Block;
use crate::settings::access::AccessRules;
use crate::settings::lun::LunSettings;
use crate::settings::model::{ServeSpec, TargetSpec};
use crate::settings::paths::{is_rbd, is_remote, real_name};
use crate::settings::plan::Plan;
use crate::settings::spec::LunAddress;
use crate::store::claims::ImageId;
use crate::store::{LunFolder, Naa};
use crate::volume::lun::PreparedLun;
use crate::volume::{nbd, rbd};

impl DiskId {
    pub(super) fn of(lun: &PreparedLun) -> Self {
        let image = lun.image();
        let file = image.file.as_ref().filter(|_| image.spec.path == lun.path).and_then(|file| file.id());
        Self {
            // Use an RBD image's current name, since it may have been renamed.
            path: if is_rbd(&lun.path) { image.spec.path.clone() } else { lun.path.clone() },
            naa: Some(lun.naa),
            file,
            medium: lun.disk.medium_id(),
            block: (file.is_some() || is_remote(&lun.path)).then(|| lun.disk.geometry().logical_block),
            is_overwritten: false,
        }
    }

    /// Whether `other` is the same disk as the previously seen `self`.
    pub(super) fn is(&self, other: &Self) -> bool {
        if self.naa.is_none() {
            return self.path == other.path;
        }
        let same_blocks = self.block.zip(other.block).is_none_or(|(own, other)| own == other);
        self.naa == other.naa && self.may_share_file(other) && same_blocks
    }

    fn name(&self) -> Cow<'_, str> {
        if self.medium == 0 { self.path.to_string_lossy() } else { "an inserted medium".into() }
    }

    fn may_share_file(&self, other: &Self) -> bool {
        self.is_overwritten == other.is_overwritten
            && self.medium == other.medium
            && self.file.zip(other.file).is_none_or(|(own, other)| own == other)
    }
}

fn file_at(path: &Path) -> Option<ImageId> {
    path.metadata().ok().map(|found| ImageId::of(&found))
}

impl Manager {
    /// Records the disks that each logged-in initiator can see now, and forgets initiators that are not
    /// logged in. Call it before any change that hides a disk from an initiator.
    fn seen_numbers(&self) -> MutexGuard<'_, BTreeMap<(IscsiName, IscsiName), Luns>> {
        let targets: BTreeSet<_> =
            self.server.sessions().into_iter().filter_map(|own| Some(own.target?.name)).collect();
        let mut seen = self.numbers.lock().unwrap_or_else(PoisonError::into_inner);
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

    pub(super) fn remember_numbers(&self) {
        drop(self.seen_numbers());
    }

    pub(super) fn served_disks(&self, target: &IscsiName) -> Luns {
        let describe = |(number, lun): (u16, Arc<PreparedLun>)| {
            let finding = self.server.health(target, number).map(|health| health.finding());
            let is_overwritten = finding.is_some_and(|it| it.overwritten && it.block == Block::Everything);
            (number, DiskId { is_overwritten, ..DiskId::of(&lun) })
        };
        self.served_luns(target).into_iter().map(describe).collect()
    }

    /// Fails if serving `luns` in `target` would change the disk behind a LUN number that a logged-in
    /// initiator has already seen. Uses the LUN masks in `access` if given, and otherwise each session's
    /// current mask.
    pub(super) fn refuse_swap(
        &self,
        target: &IscsiName,
        access: Option<&AccessRules>,
        luns: &Luns,
    ) -> Result<(), String> {
        // Skip this local check in a gateway group. Gateways use only their shared history of LUN numbers, so
        // that they all reach the same result.
        if self.configuration.group.is_some() {
            return Ok(());
        }
        let seen = self.seen_numbers();
        for (initiator, peer, own) in self.server.grants(target) {
            let grant = access.map_or(Some(&own), |access| Some(access.admit(&initiator, peer)?.0));
            let (Some(grant), Some(before)) = (grant, seen.get(&(target.clone(), initiator.clone()))) else {
                continue;
            };
            for (number, new) in grant.view(luns) {
                if let Some(old) = before.get(&number).filter(|old| !old.is(&new)) {
                    let other = if old.name() == new.name() { "another disk or block size at " } else { "" };
                    let undoes_insert = old.medium != 0 && new.medium == 0 && old.naa == new.naa;
                    return Err(format!(
                        "{initiator} is logged in to {target} and knows LUN {number} as {}; its writes would go \
                         to {other}{}{}",
                        old.name(),
                        new.name(),
                        if undoes_insert { " (insert that first, if the LUN is still served)" } else { "" }
                    ));
                }
            }
        }
        Ok(())
    }

    /// Fails if initiators may still associate the LUN `number` with a disk other than `disk`.
    pub(super) async fn refuse_number(
        &self,
        target: &IscsiName,
        number: u16,
        disk: DiskId,
    ) -> Result<(), ApiError> {
        let advice = "Choose another number, or remove the old disk on the initiators and use --force";
        let luns = Luns::from([(number, disk)]);
        self.refuse_swap(target, None, &luns)
            .map_err(|reason| ApiError::conflict(format!("{reason}. {advice}")))?;
        self.check_history(target, &self.access(Some(target))?, &luns, advice).await
    }

    /// The identity of the RBD image at `path`, if it has one.
    async fn peek_rbd(&self, path: &Path) -> Result<Option<Naa>, ApiError> {
        let (path, ceph) = (path.to_owned(), self.configuration.active().ceph.clone());
        blocking(move || Ok(rbd::peek(&path, &ceph))).await
    }

    /// If adding `new` would create an RBD image, checks first that the LUN number may be used for a new
    /// disk. Refusing the number after the creation would leave an unused image behind.
    pub(super) async fn refuse_number_early(
        &self,
        target: &IscsiName,
        number: u16,
        new: &LunSettings,
    ) -> Result<(), ApiError> {
        let may_create = is_rbd(&new.path) && (new.size.is_some() || new.from.is_some());
        if !may_create || self.peek_rbd(&new.path).await?.is_some() {
            return Ok(());
        }
        self.refuse_number(target, number, DiskId { path: new.path.clone(), ..DiskId::default() }).await
    }

    /// The LUN numbers under which initiators may have seen a disk other than the image at `path`, or the
    /// `medium` that is inserted in its place.
    pub(super) async fn retired_numbers(
        &self,
        target: &IscsiName,
        path: Option<&Path>,
        medium: u64,
    ) -> Result<BTreeSet<u16>, ApiError> {
        let path = path.filter(|path| is_remote(path) || path.exists()).map(real_name).unwrap_or_default();
        let mut new = DiskId { file: file_at(&path), path, medium, ..DiskId::default() };
        if is_rbd(&new.path) {
            new.naa = self.peek_rbd(&new.path).await?;
        }
        // Compare RBD images by NAA designator, since the image name may now belong to a different image.
        let is_same = |old: &DiskId| match is_rbd(&new.path) {
            true => old.is(&new),
            false => old.path == new.path && old.may_share_file(&new),
        };
        let mut retired = self.numbers_in_history(target, &new).await?;
        // Also avoid the numbers of removed LUNs that are still in a LUN mask. The mask would expose the new
        // disk to the old disk's initiators.
        let (config, rules, served) =
            (self.configuration.current(), self.access(Some(target))?, self.served_luns(target));
        let was_other = |number: &u16| {
            let old = config.image(&LunAddress { target: target.clone(), number: *number });
            !served.contains_key(number)
                && old.is_some_and(|old| old.path.file_name() != new.path.file_name())
        };
        let masks = rules.entries.values().flat_map(|entry| &entry.grant.luns);
        retired.extend(masks.flat_map(|mask| mask.values().copied()).filter(was_other));
        let seen = self.seen_numbers();
        for (initiator, _, grant) in self.server.grants(target) {
            let Some(before) = seen.get(&(target.clone(), initiator)) else { continue };
            let others = before.iter().filter(|(_, old)| !is_same(old));
            retired.extend(others.filter_map(|(number, _)| match &grant.luns {
                Some(map) => map.get(number),
                None => Some(number),
            }));
        }
        Ok(retired)
    }

    /// Predicts which disk each target will have under each LUN number once the reload `plan` is applied.
    /// Blocks.
    fn disks_after(&self, plan: &Plan, config: &ServeSpec) -> Vec<(IscsiName, Luns)> {
        let served = self.inventoried();
        let find = |address: &LunAddress| {
            let path = real_name(&config.image(address)?.path);
            let naa = match served.iter().find(|(_, lun)| lun.path == path) {
                // Read the identity again: the name may belong to another RBD image by now.
                _ if is_rbd(&path) => rbd::peek(&path, &config.ceph),
                Some((_, lun)) => Some(lun.naa),
                None if is_remote(&path) => nbd::peek(&path, &self.state),
                // Ignore errors here: opening the LUN reports them.
                None => LunFolder::peek(&self.state, &path, Mode::ReadOnly).ok().flatten().map(|id| id.naa),
            };
            Some((
                address.number,
                DiskId {
                    file: file_at(&path),
                    path,
                    naa,
                    block: config.image(address)?.block_size,
                    ..DiskId::default()
                },
            ))
        };
        let of_target = |(name, spec): (&IscsiName, &TargetSpec)| {
            let address = |number: &u16| LunAddress { target: name.clone(), number: *number };
            let mut luns = self.served_disks(name);
            luns.retain(|number, _| plan.keeps(&address(number)));
            let is_new = plan.added_targets.iter().any(|(added, _)| added == name);
            let of_new = spec.luns.keys().filter(|_| is_new).map(address);
            let added = plan.added_luns.iter().map(|(lun, _)| lun.clone()).filter(|lun| lun.target == *name);
            luns.extend(added.chain(of_new).filter_map(|lun| find(&lun)));
            (name.clone(), luns)
        };
        config.targets.iter().filter_map(|spec| Some((spec.name.as_ref()?, spec))).map(of_target).collect()
    }

    /// Fails if applying `plan` would show an initiator a different disk under a LUN number that it has
    /// already seen.
    pub(super) async fn refuse_renumbering(
        self: &Arc<Self>,
        plan: &Plan,
        config: &ServeSpec,
    ) -> Result<(), ApiError> {
        let command = if config.ceph.group.is_some() { "group apply" } else { "reload" };
        let advice = format!(
            "Give each LUN its present number with `number = N`, or remove the old disk on the initiators and use \
             `ctl {command} --force`"
        );
        for (address, _) in
            plan.added_luns.iter().filter(|(at, _)| !self.server.grants(&at.target).is_empty())
        {
            if let (Ok(named), Some(new)) = (self.named(&address.to_string()), config.image(address))
                && let Some(format) = new.format.filter(|format| format.name() != named.lun.format.name())
                && real_name(&new.path) == named.lun.path
            {
                return Err(ApiError::conflict(format!(
                    "LUN {address} would be another disk with the format {format}. Remove it on the initiators and \
                     use `ctl {command} --force`"
                )));
            }
        }
        let (manager, copies) = (self.clone(), (plan.clone(), config.clone()));
        let finding = tokio::task::spawn_blocking(move || manager.disks_after(&copies.0, &copies.1));
        for (name, luns) in finding.await.map_err(|error| ApiError::failed(error.to_string()))? {
            let mut specs = plan.changed_targets.iter().chain(&plan.added_targets);
            let new = specs.find(|(changed, _)| *changed == name).map(|(_, spec)| &spec.access);
            let allowed = self.refuse_swap(&name, new, &luns);
            allowed.map_err(|reason| ApiError::conflict(format!("{reason}. {advice}")))?;
            let shows_more = plan.added_luns.iter().any(|(lun, _)| lun.target == name)
                || plan.added_targets.iter().any(|(added, _)| *added == name)
                || new.is_some_and(|new| self.extends_view(&name, new));
            if let Some(access) =
                new.cloned().or_else(|| self.access(Some(&name)).ok()).filter(|_| shows_more)
            {
                self.check_history(&name, &access, &luns, &advice).await?;
            }
        }
        Ok(())
    }
}
