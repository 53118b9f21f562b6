//! Prevents reusing a LUN number for a different disk while an initiator still associates it with the old
//! disk.
//!
//! Linux and QEMU retry a command after a unit attention or a new login without comparing the LUN's identity,
//! so writes for the old disk would land on the new one.
//!
//! The rule is [`Predecessor::allows`]. Predecessors come from two stores: this server's sessions, and the
//! [`History`] that gateways keep in Ceph.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use lunkeep_common::name::IscsiName;
use parking_lot::{Mutex, MutexGuard};

use super::configuration::Configuration;
use super::gateway::config_store::call_ceph;
use super::gateway::history::History;
use super::inventory::{DiskId, Disks, Inventory};
use super::refusal::ApiError;
use crate::image::Access as Mode;
use crate::settings::access::AccessRules;
use crate::settings::lun::LunSettings;
use crate::settings::model::{ServeSpec, TargetSpec};
use crate::settings::paths::{is_rbd, is_remote, real_name};
use crate::settings::plan::Plan;
use crate::settings::spec::LunAddress;
use crate::store::claims::ImageId;
use crate::store::{LunFolder, Naa};
use crate::tasks;

use crate::gateway::history::Binding;
use crate::volume::open::{nbd, rbd};

fn file_at(path: &Path) -> Option<ImageId> {
    path.metadata().ok().map(|found| ImageId::of(&found))
}

/// A disk that an initiator may associate with the number under which it would see a LUN.
enum Predecessor {
    /// A logged-in initiator has seen `disk`, and now has `present` under that number.
    Session {
        initiator: IscsiName,
        number: u16,
        disk: DiskId,
        present: Option<DiskId>,
    },
    Gateways(Binding),
}

/// Each predecessor with its LUN's number in the target.
type Predecessors = Vec<(u16, Predecessor)>;

impl Predecessor {
    /// Whether the number may lead to `new`.
    fn allows(&self, new: &DiskId) -> bool {
        match self {
            // No stray write can harm a read-only disk, but other blocks would be misread.
            Self::Session { disk, .. } if new.is_read_only && disk.has_blocks_of(new) => true,
            // A disk that the session already has is no reason to refuse a change, least of all a revocation.
            Self::Session { disk, present, .. } => present.iter().chain([disk]).any(|old| old.is(new)),
            Self::Gateways(old) => old.is(new.naa, new.block),
        }
    }

    fn conflict(&self, target: &IscsiName, new: &DiskId) -> String {
        let (initiator, number, old) = match self {
            Self::Session { initiator, number, disk, .. } => (initiator, number, disk),
            Self::Gateways(old) => return old.conflict(target, &new.path),
        };
        let other = if old.name() == new.name() { "another disk or block size at " } else { "" };
        let undoes_insert = old.medium != 0 && new.medium == 0 && old.naa == new.naa;
        format!(
            "{initiator} is logged in to {target} and knows LUN {number} as {}; its writes would go to {other}{}{}",
            old.name(),
            new.name(),
            if undoes_insert { " (insert that first, if the LUN is still served)" } else { "" }
        )
    }
}

fn of_gateways(earlier: BTreeMap<u16, Vec<Binding>>) -> Predecessors {
    let all = earlier.into_iter().flat_map(|(lun, all)| all.into_iter().map(move |old| (lun, old)));
    all.map(|(lun, old)| (lun, Predecessor::Gateways(old))).collect()
}

/// Fails if one of `luns` would replace another disk. Appends `advice` to the message.
fn refuse_reuse(
    target: &IscsiName,
    earlier: Predecessors,
    luns: &Disks,
    advice: &str,
) -> Result<(), ApiError> {
    for (lun, old) in earlier {
        if let Some(new) = luns.get(&lun).filter(|new| !old.allows(new)) {
            return Err(ApiError::conflict(format!("{}. {advice}", old.conflict(target, new))));
        }
    }
    Ok(())
}

/// Decides whether a LUN number may lead to a disk, from this server's sessions and the gateways' history.
#[derive(Debug)]
pub(super) struct Numbers {
    inventory: Arc<Inventory>,
    configuration: Arc<Configuration>,
    history: History,
    /// For each target and logged-in initiator, the disk that the initiator last saw at each LUN number.
    seen: Mutex<BTreeMap<(IscsiName, IscsiName), Disks>>,
}

impl Numbers {
    pub(super) fn new(history: History) -> Self {
        let History { inventory, configuration } = history.clone();
        Self { inventory, configuration, history, seen: Mutex::default() }
    }

    /// Records the disks that each logged-in initiator can see now, and forgets initiators that are not
    /// logged in.
    fn seen(&self) -> MutexGuard<'_, BTreeMap<(IscsiName, IscsiName), Disks>> {
        let targets: BTreeSet<_> =
            self.inventory.server.sessions().into_iter().filter_map(|own| Some(own.target?.name)).collect();
        let mut seen = self.seen.lock();
        let mut before = std::mem::take(&mut *seen);
        for target in targets {
            let luns = self.inventory.disks_of(&target);
            for (initiator, _, grant) in self.inventory.server.grants(&target) {
                let nexus = (target.clone(), initiator);
                let known = before.remove(&nexus).unwrap_or_default();
                seen.entry(nexus).or_insert(known).extend(grant.view(&luns));
            }
        }
        seen
    }

    /// Call it before any change that hides a disk from an initiator.
    pub(super) fn remember(&self) {
        drop(self.seen());
    }

    /// What the logged-in initiators have seen. Uses the LUN masks in `access` if given, and otherwise each
    /// session's current mask.
    fn in_sessions(&self, target: &IscsiName, access: Option<&AccessRules>) -> Predecessors {
        let seen = self.seen();
        let served = self.inventory.disks_of(target);
        let mut earlier = Vec::new();
        for (initiator, peer, own) in self.inventory.server.grants(target) {
            let grant = access.map_or(Some(&own), |access| Some(access.admit(&initiator, peer)?.0));
            let Some((grant, before)) = grant.zip(seen.get(&(target.clone(), initiator.clone()))) else {
                continue;
            };
            let mut present = own.view(&served);
            for (number, disk) in before.clone() {
                let lun = grant.luns.as_ref().map_or(Some(number), |mask| mask.get(&number).copied());
                let present = present.remove(&number);
                earlier.extend(lun.map(|lun| {
                    (lun, Predecessor::Session { initiator: initiator.clone(), number, disk, present })
                }));
            }
        }
        earlier
    }

    /// Fails if initiators may know one of the numbers in `luns` as another disk, through any gateway.
    pub(super) async fn check_history(
        &self,
        target: &IscsiName,
        access: &AccessRules,
        luns: &Disks,
        advice: &str,
    ) -> Result<(), ApiError> {
        let earlier = self.history.predecessors(target, access, luns, None).await?;
        refuse_reuse(target, of_gateways(earlier), luns, advice)
    }

    /// As [`Self::check_history`], for a configured LUN that is being opened after an earlier attempt failed.
    pub(super) async fn check_configured(&self, at: &LunAddress, new: DiskId) -> Result<(), ApiError> {
        let access = self.inventory.access(Some(&at.target))?;
        let luns = Disks::from([(at.number, new.clone())]);
        let earlier = self.history.predecessors(&at.target, &access, &luns, None).await?;
        let old = earlier.get(&at.number).into_iter().flatten().find(|old| !old.is(new.naa, new.block));
        old.map_or(Ok(()), |old| Err(ApiError::conflict(old.refusal(&at.target, &new.path))))
    }

    /// Fails if initiators may still associate one of the numbers in `luns` with another disk. `access` has the
    /// target's new rules, if they change.
    async fn check_reuse(
        &self,
        target: &IscsiName,
        access: Option<&AccessRules>,
        luns: &Disks,
        adds_luns: bool,
        advice: &str,
    ) -> Result<(), ApiError> {
        // A group's gateways use only their shared history, so that they all reach the same result.
        if !self.configuration.is_shared() {
            refuse_reuse(target, self.in_sessions(target, access), luns, advice)?;
        }
        let shows_more = adds_luns || access.is_some_and(|new| self.history.extends_view(target, new));
        match access.cloned().or_else(|| self.inventory.access(Some(target)).ok()) {
            Some(access) if shows_more => self.check_history(target, &access, luns, advice).await,
            _ => Ok(()),
        }
    }

    /// Fails if initiators may still associate the LUN `number` with a disk other than `disk`.
    pub(super) async fn check_addition(
        &self,
        target: &IscsiName,
        number: u16,
        disk: DiskId,
    ) -> Result<(), ApiError> {
        let advice = "Choose another number, or remove the old disk on the initiators and use --force";
        self.check_reuse(target, None, &Disks::from([(number, disk)]), true, advice).await
    }

    /// Fails if the LUN masks in `access` would show an initiator another disk under a number that it knows.
    pub(super) async fn check_access(
        &self,
        target: &IscsiName,
        access: &AccessRules,
    ) -> Result<(), ApiError> {
        let advice = "Remove the old disk on the initiator and use --force";
        self.check_reuse(target, Some(access), &self.inventory.disks_of(target), false, advice).await
    }

    /// The identity of the RBD image at `path`, if it has one.
    async fn peek_rbd(&self, path: &Path) -> Result<Option<Naa>, ApiError> {
        let (path, ceph) = (path.to_owned(), self.configuration.active().ceph.clone());
        call_ceph(move || Ok(rbd::peek(&path, &ceph))).await
    }

    /// If adding `new` would create an RBD image, checks first that the LUN number may be used for a new
    /// disk. Refusing the number after the creation would leave an unused image behind.
    pub(super) async fn check_before_creating(
        &self,
        target: &IscsiName,
        number: u16,
        new: &LunSettings,
    ) -> Result<(), ApiError> {
        let may_create = is_rbd(&new.path) && (new.size.is_some() || new.from.is_some());
        if !may_create || self.peek_rbd(&new.path).await?.is_some() {
            return Ok(());
        }
        self.check_addition(target, number, DiskId { path: new.path.clone(), ..DiskId::default() }).await
    }

    /// The LUN numbers under which initiators may have seen a disk other than the image at `path`, or the
    /// `medium` that is inserted in its place.
    pub(super) async fn retired(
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
        let access = self.inventory.access(Some(target))?;
        let mut earlier =
            of_gateways(self.history.predecessors(target, &access, &Disks::new(), Some(&new.path)).await?);
        earlier.extend(self.in_sessions(target, None));
        earlier.retain(|(_, old)| match old {
            // Only the designator of an RBD image was read, since its name may belong to another image by now.
            Predecessor::Session { disk, .. } if !is_rbd(&new.path) => {
                disk.path != new.path || !disk.may_share_file(&new)
            }
            _ => !old.allows(&new),
        });
        let mut retired: BTreeSet<_> = earlier.into_iter().map(|(lun, _)| lun).collect();
        // Also avoid the numbers of removed LUNs that are still in a LUN mask of the file. The mask could expose
        // the new disk to the old disk's initiators.
        let config = self.configuration.current();
        let rules = config.access(Some(target)).unwrap_or_default();
        let served = self.inventory.luns_of(target);
        let was_other = |number: &u16| {
            let old = config.image(&LunAddress { target: target.clone(), number: *number });
            !served.contains_key(number)
                && old.is_some_and(|old| old.path.file_name() != new.path.file_name())
        };
        let masks = rules.entries.values().flat_map(|entry| &entry.grant.luns);
        retired.extend(masks.flat_map(|mask| mask.values().copied()).filter(was_other));
        Ok(retired)
    }

    /// Predicts which disk each target will have under each LUN number once the reload `plan` is applied.
    /// Blocks.
    fn disks_after(&self, plan: &Plan, config: &ServeSpec) -> Vec<(IscsiName, Disks)> {
        let served = self.inventory.luns();
        let find = |address: &LunAddress| {
            let path = real_name(&config.image(address)?.path);
            let naa = match served.iter().find(|(_, lun)| *lun.path == path) {
                // Read the identity again: the name may belong to another RBD image by now.
                _ if is_rbd(&path) => rbd::peek(&path, &config.ceph),
                Some((_, lun)) => Some(lun.naa),
                None if is_remote(&path) => nbd::peek(&path, &config.state),
                // Ignore errors here: opening the LUN reports them.
                None => LunFolder::peek(&config.state, &path, Mode::ReadOnly).ok().flatten().map(|id| id.naa),
            };
            let block = config.image(address).map(|it| it.device_type.logical_block().or(it.block_size))?;
            let (file, is_read_only) = (file_at(&path), config.image(address)?.read_only);
            Some((address.number, DiskId { file, path, naa, block, is_read_only, ..DiskId::default() }))
        };
        let of_target = |(name, spec): (&IscsiName, &TargetSpec)| {
            let address = |number: &u16| LunAddress { target: name.clone(), number: *number };
            let mut luns = self.inventory.disks_of(name);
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
    pub(super) async fn check_reload(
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
            plan.added_luns.iter().filter(|(at, _)| !self.inventory.server.grants(&at.target).is_empty())
        {
            if let (Ok(named), Some(new)) = (self.inventory.at(address), config.image(address))
                && let Some(format) = new.format.filter(|format| format.name() != named.lun.format.name())
                && real_name(&new.path) == *named.lun.path
            {
                return Err(ApiError::conflict(format!(
                    "LUN {address} would be another disk with the format {format}. Remove it on the initiators and \
                     use `ctl {command} --force`"
                )));
            }
        }
        let (numbers, copies) = (self.clone(), (plan.clone(), config.clone()));
        let finding = tasks::spawn_blocking(move || numbers.disks_after(&copies.0, &copies.1));
        for (name, luns) in finding.await? {
            let mut specs = plan.changed_targets.iter().chain(&plan.added_targets);
            let new = specs.find(|(changed, _)| *changed == name).map(|(_, spec)| &spec.access);
            let adds_luns = plan.added_luns.iter().any(|(lun, _)| lun.target == name)
                || plan.added_targets.iter().any(|(added, _)| *added == name);
            self.check_reuse(&name, new, &luns, adds_luns, &advice).await?;
        }
        Ok(())
    }
}
