//! Prevents reusing a LUN number for a different disk while an initiator still associates it with the old
//! disk.
//!
//! Linux and QEMU retry a command after a unit attention or a new login without comparing the LUN's identity,
//! so writes for the old disk would land on the new one.
//!
//! The rule is [`Predecessor::allows`]. Predecessors come from two stores: this server's sessions, and the
//! [`History`] that gateways keep in Ceph.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;

use lunkeep_common::name::IscsiName;
use parking_lot::Mutex;

use super::configuration::Configuration;
use super::gateway::config_store::call_ceph;
use super::gateway::history::History;
use super::inventory::{DiskFacts, Disks, Inventory};
use super::refusal::ApiError;
use crate::image::Access as Mode;
use crate::settings::access::AccessRules;
use crate::settings::lun::LunSettings;
use crate::settings::model::ServeSpec;
use crate::settings::paths::{is_rbd, is_remote, real_name};
use crate::settings::plan::Plan;
use crate::settings::spec::LunAddress;
use crate::store::claims::ImageId;
use crate::store::{LunFolder, Naa};
use crate::tasks;

use crate::device::DeviceType;
use crate::gateway::history::Binding;
use crate::refusal::Code;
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
        disk: DiskFacts,
        present: Option<DiskFacts>,
    },
    Gateways(Binding),
}

/// Each predecessor with its LUN's number in the target.
type Predecessors = Vec<(u16, Predecessor)>;

impl Predecessor {
    /// Whether the number may lead to `new`.
    fn allows(&self, new: &DiskFacts) -> bool {
        match self {
            // Hosts expect a drive's medium to change, and no stray write can harm a read-only one.
            Self::Session { disk, .. }
                if disk.is_removable && new.is_removable && new.is_read_only && disk.has_blocks_of(new) =>
            {
                true
            }
            // The LUNs that share a read-only image have several identities, but the same content.
            Self::Session { disk, .. } if new.is_read_only && disk.has_content_of(new) => true,
            // A disk that the session already has is no reason to refuse a change, least of all a revocation.
            Self::Session { disk, present, .. } => present.iter().chain([disk]).any(|old| old.is(new)),
            Self::Gateways(old) => old.is(new.naa, new.block),
        }
    }

    fn conflict(&self, target: &IscsiName, new: &DiskFacts) -> String {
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

/// Fails if one of `luns` would replace another disk.
fn refuse_reuse(target: &IscsiName, earlier: Predecessors, luns: &Disks) -> Result<(), ApiError> {
    for (lun, old) in earlier {
        if let Some(new) = luns.get(&lun).filter(|new| !old.allows(new)) {
            return Err(ApiError::conflict(Code::LunNumberKnown, old.conflict(target, new)));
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
    /// The disks that sessions know, by fingerprint, as they were when they were last served. The sessions say who
    /// knows which of them, and under which number.
    facts: Mutex<HashMap<u64, DiskFacts>>,
}

impl Numbers {
    pub(super) fn new(history: History) -> Self {
        let History { inventory, configuration } = history.clone();
        Self { inventory, configuration, history, facts: Mutex::default() }
    }

    /// Notes the facts of the disks that sessions know, and forgets the others. Call it before any change that hides a
    /// disk from an initiator.
    pub(super) fn remember(&self) {
        let server = &self.inventory.server;
        let targets = BTreeSet::from_iter(
            server.sessions().into_iter().filter_map(|session| Some(session.target?.name)),
        );
        let mut facts = self.facts.lock();
        let mut known = HashSet::new();
        for target in &targets {
            self.describe(target, &self.inventory.disks_of(target), &mut facts);
            known.extend(server.known_in_sessions(target).into_values().flatten().map(|(_, disk)| disk));
        }
        facts.retain(|disk, _| known.contains(disk));
    }

    /// Adds the disks that are `served` in `target` to `facts`.
    fn describe(&self, target: &IscsiName, served: &Disks, facts: &mut HashMap<u64, DiskFacts>) {
        for (number, disk) in served {
            if let Some(id) = self.inventory.server.disk_id(target, *number) {
                facts.insert(id.fingerprint(), disk.clone());
            }
        }
    }

    /// What the logged-in initiators have seen. Uses the LUN masks in `access` if given, and otherwise each
    /// session's current mask.
    fn in_sessions(&self, target: &IscsiName, access: Option<&AccessRules>) -> Predecessors {
        let grants = self.inventory.server.grants(target);
        if grants.is_empty() {
            return Vec::new();
        }
        let known = self.inventory.server.known_in_sessions(target);
        let served = self.inventory.disks_of(target);
        let mut facts = self.facts.lock();
        self.describe(target, &served, &mut facts);
        let mut earlier = Vec::new();
        for (initiator, caller, own) in grants {
            let grant = access.map_or(Some(&own), |access| Some(access.admit(&initiator, caller)?.0));
            let Some((grant, known)) = grant.zip(known.get(&initiator)) else { continue };
            let present = own.view(&served);
            for (number, fingerprint) in known {
                // The server itself refuses I/O for a disk that was known before it started.
                let Some(disk) = facts.get(fingerprint).cloned() else { continue };
                let lun = grant.luns.as_ref().map_or(Some(*number), |mask| mask.get(number).copied());
                let Some(lun) = lun else { continue };
                let present = present.get(number).cloned();
                let initiator = initiator.clone();
                earlier.push((lun, Predecessor::Session { initiator, number: *number, disk, present }));
            }
        }
        earlier
    }

    /// Fails if initiators of any gateway may know the number of a configured LUN as another disk, when the LUN is
    /// opened after an earlier attempt failed.
    pub(super) async fn check_configured(&self, at: &LunAddress, new: DiskFacts) -> Result<(), ApiError> {
        let access = self.inventory.access(Some(&at.target))?;
        let luns = Disks::from([(at.number, new.clone())]);
        let earlier = self.history.predecessors(&at.target, &access, &luns, None).await?;
        let old = earlier.get(&at.number).into_iter().flatten().find(|old| !old.is(new.naa, new.block));
        old.map_or(Ok(()), |old| {
            Err(ApiError::conflict(Code::LunNumberKnown, old.refusal(&at.target, &new.path)))
        })
    }

    /// Fails if initiators may still associate one of the numbers in `luns` with another disk. `access` has the
    /// target's new rules, if they change.
    pub(super) async fn check_reuse(
        &self,
        target: &IscsiName,
        access: Option<&AccessRules>,
        luns: &Disks,
        adds_luns: bool,
    ) -> Result<(), ApiError> {
        // A group's gateways use only their shared history, so that they all reach the same result.
        if !self.configuration.is_shared() {
            refuse_reuse(target, self.in_sessions(target, access), luns)?;
        }
        let shows_more = adds_luns || access.is_some_and(|new| self.history.extends_view(target, new));
        match access.cloned().or_else(|| self.inventory.access(Some(target)).ok()) {
            Some(access) if shows_more => {
                let earlier = self.history.predecessors(target, &access, luns, None).await?;
                refuse_reuse(target, of_gateways(earlier), luns)
            }
            _ => Ok(()),
        }
    }

    /// The identity of the RBD image at `path`, if it has one.
    async fn peek_rbd(&self, path: &Path) -> Result<Option<Naa>, ApiError> {
        let (path, ceph) = (path.to_owned(), self.configuration.running().ceph.clone());
        call_ceph(move || Ok(rbd::peek(&path, &ceph))).await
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
        let mut new = DiskFacts { file: file_at(&path), path, medium, ..DiskFacts::default() };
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
        let config = self.configuration.saved();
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

    /// Fails if applying `plan`, which leads to `wanted`, would show an initiator a different disk under a LUN
    /// number that it has already seen.
    pub(super) async fn check_plan(&self, plan: &Plan, wanted: &ServeSpec) -> Result<(), ApiError> {
        let mut targets: BTreeMap<&IscsiName, Vec<&LunAddress>> = BTreeMap::new();
        for name in plan.changed_targets.keys() {
            targets.entry(name).or_default();
        }
        for lun in plan.added_luns.keys() {
            targets.entry(&lun.target).or_default().push(lun);
        }
        for (name, added) in targets {
            let has_sessions = !self.inventory.server.grants(name).is_empty();
            if !has_sessions && wanted.ceph.gateway.is_none() {
                continue;
            }
            let mut luns = self.inventory.disks_of(name);
            luns.retain(|&number, _| plan.keeps(&LunAddress { target: name.clone(), number }));
            for lun in &added {
                let Some(image) = wanted.image(lun) else { continue };
                if has_sessions {
                    self.refuse_other_format(lun, image)?;
                }
                let disk = self.predict(plan, lun, image, wanted).await?;
                // In a group, a LUN that cannot be opened is checked when it is tried again.
                if disk.naa.is_some() || !image.optional || wanted.ceph.group.is_none() {
                    luns.insert(lun.number, disk);
                }
            }
            let access = plan.settings_of(name).map(|settings| &settings.access);
            self.check_reuse(name, access, &luns, !added.is_empty()).await?;
        }
        Ok(())
    }

    fn refuse_other_format(&self, lun: &LunAddress, new: &LunSettings) -> Result<(), ApiError> {
        if let Ok(named) = self.inventory.at(lun)
            && let Some(format) = new.format.filter(|format| format.name() != named.lun.format.name())
            && real_name(&new.path) == *named.lun.path
        {
            let cause = format!("LUN {lun} would be another disk with the format {format}");
            return Err(ApiError::conflict(Code::LunNumberKnown, cause));
        }
        Ok(())
    }

    /// The disk that `plan` will serve as `lun`, from `image`.
    async fn predict(
        &self,
        plan: &Plan,
        lun: &LunAddress,
        image: &LunSettings,
        wanted: &ServeSpec,
    ) -> Result<DiskFacts, ApiError> {
        if let Some(origin) = wanted.origin(lun).filter(|origin| *origin != lun && plan.keeps(origin))
            && let Ok(named) = self.inventory.at(origin)
        {
            return Ok(DiskFacts::of(&named.lun));
        }
        let block = image.device_type.logical_block().or(image.block_size);
        let is_removable = image.removable || image.device_type == DeviceType::Cd;
        let disk = DiskFacts { block, is_read_only: image.read_only, is_removable, ..DiskFacts::default() };
        if is_rbd(&image.path) {
            // Read the identity again: the name may belong to another RBD image by now.
            return Ok(DiskFacts {
                path: image.path.clone(),
                naa: self.peek_rbd(&image.path).await?,
                ..disk
            });
        }
        let path = image.path.clone();
        let state = wanted.state.clone();
        let fallback = wanted.fallback_state.clone();
        let look = move || {
            let path = real_name(&path);
            let file = file_at(&path);
            let state = state.or_fallback(&path, fallback.as_deref());
            // Ignore errors here: opening the LUN reports them. A file that is yet to be created is a new disk.
            let stored =
                || LunFolder::peek(&state, &path, Mode::ReadOnly).ok().flatten().map(|identity| identity.naa);
            let naa = if is_remote(&path) { nbd::peek(&path, &state) } else { file.and_then(|_| stored()) };
            DiskFacts { path, naa, file, ..disk }
        };
        let mut disk = tasks::spawn_blocking(look).await?;
        // A disk that moves from another LUN keeps its identity, also if that is not stored.
        let mut leaving = plan.removed_luns.iter().filter_map(|lun| self.inventory.at(lun).ok());
        if disk.naa.is_none() && disk.file.is_some() {
            disk.naa = leaving.find(|named| *named.lun.path == disk.path).map(|named| named.lun.naa);
        }
        Ok(disk)
    }
}
