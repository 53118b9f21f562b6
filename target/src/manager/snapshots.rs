//! Snapshot commands. `ctl snapshot` acts on all writable LUNs of a target, while `ctl lun snapshot` and
//! `ctl lun reset` act on one LUN.

mod backup;
mod group;
pub(crate) mod model;

use std::collections::BTreeSet;
use std::sync::Arc;

use lunkeep_common::name::IscsiName;

use self::group::{Group, Member, hung};
use self::model::{
    CreateSnapshot, DeleteSnapshot, RevertSnapshot, SnapshotChanged, SnapshotsQuery, TargetSnapshots,
};
use super::changes::{self, Change, Job};
use super::gateway::rbd;
use super::inventory::Named;
use super::model::{ForceLun, LunChanged, Snapshot, SnapshotLun};
use super::refusal::ApiError;
use super::state::Manager;
use crate::store::snapshots::{file_of, name_of};
use crate::tasks;
use crate::telemetry::events::EventKind;
use crate::volume::change::online;
use crate::volume::lun::Storage;

/// Maximum number of LUNs in one snapshot transaction. All LUNs are processed at the same time, each on one
/// of the runtime's 512 blocking threads.
const LUNS_MAX: usize = 256;

impl Manager {
    fn begin_group(&self, target: Option<&str>) -> Result<(Group, Change<'_>), ApiError> {
        let target = self.inventory.target(target)?;
        let touched = self.inventory.touched(&target);
        // Check for hung LUNs before locking the target, so that waiting for them blocks no other change.
        let hung = hung(&self.inventory, &target);
        let change = self.changes.begin(touched.clone())?;
        if self.inventory.touched(&target) != touched {
            return Err(ApiError::conflict(format!("the LUNs of target {target} have just changed; retry")));
        }
        let group = Group::load(&self.maintenance, target, hung, true)?;
        if group.members.len() > LUNS_MAX {
            return Err(ApiError::conflict(format!("a snapshot covers at most {LUNS_MAX} LUNs")));
        }
        Ok((group, change))
    }

    pub(crate) async fn snapshots(
        self: Arc<Self>,
        request: SnapshotsQuery,
    ) -> Result<TargetSnapshots, ApiError> {
        let targets = match request.target {
            Some(target) => vec![self.inventory.target(Some(&target))?],
            None => self.inventory.target_names(),
        };
        let list = move || {
            let mut snapshots = Vec::new();
            for target in targets {
                let group = Group::inspect(&self.maintenance, target)?;
                group.refuse_hung()?;
                snapshots.extend(group.describe(&self.changes));
            }
            Ok(TargetSnapshots { snapshots })
        };
        tasks::spawn_blocking(list).await?
    }

    pub(crate) async fn create_snapshot(&self, request: CreateSnapshot) -> Result<SnapshotChanged, ApiError> {
        let (mut group, _under_way) = self.begin_group(request.target.as_deref())?;
        group.refuse_hung()?;
        group.excluded.drain(..).next().map_or(Ok(()), Err)?;
        if group.members.is_empty() {
            return Err(ApiError::conflict(format!("target {} has no writable LUN", group.target)));
        }
        let is_free =
            |name: &String| group.members.iter().all(|member| !file_of(&member.image, name).exists());
        let name = request.name.or_else(|| (1u32..).map(|n| n.to_string()).find(is_free)).unwrap_or_default();
        if group.entries(&name).next().is_some() {
            return Err(ApiError::conflict(format!("target {} has a snapshot {name} already", group.target)));
        }
        group.create(&self.maintenance, &name).await?;
        Ok(group.changed(name))
    }

    pub(crate) async fn snapshot_lun(&self, request: SnapshotLun) -> Result<Snapshot, ApiError> {
        let (named, _under_way) = self.begin(&request.lun)?;
        if let Storage::Rbd(gateway) = &named.lun.storage {
            return rbd::snapshot(&named, gateway, request.name).await;
        }
        let parent = online::may_snapshot(&named.lun, request.name.as_deref())?;
        let LunChanged { lun, path, .. } = named.changed();
        let name = name_of(&path, &parent).unwrap_or_default();
        Group::alone(named, &self.parents)?.create(&self.maintenance, &name).await?;
        Ok(Snapshot { lun, path, parent, children: Vec::new() })
    }

    /// Discards a LUN's changes since its parent image.
    pub(crate) async fn reset_lun(&self, request: ForceLun) -> Result<LunChanged, ApiError> {
        let (named, _under_way) = self.begin(&request.lun)?;
        named.refuse_rbd("use `lun snapshot` and `snapshot revert`, or make a new clone")?;
        named.lun.image().builtin()?;
        let changed = named.changed();
        if !online::is_child(&named.lun)
            || Member::load(named.clone(), &self.parents)?.chosen_parent().is_none()
        {
            let path = changed.path.display();
            return Err(ApiError::conflict(format!(
                "{path} is not a differencing disk, or only because of a backup, so it has no parent to reset to"
            )));
        }
        Group::alone(named, &self.parents)?.revert(&self.maintenance, None, request.force).await?;
        Ok(changed)
    }

    pub(crate) async fn revert_snapshot(&self, request: RevertSnapshot) -> Result<SnapshotChanged, ApiError> {
        let (mut group, _under_way) = self.begin_group(request.target.as_deref())?;
        // If no image file has a snapshot of this name, look for an RBD snapshot. A snapshot never spans both
        // image files and RBD LUNs.
        if let Some(name) = request.name.as_ref().filter(|name| group.entries(name).next().is_none()) {
            let all = self.inventory.writable_luns(&group.target);
            let is_alone = all.len() + self.inventory.unopened(&group.target).count() == 1;
            let luns =
                rbd::revert(&self.maintenance, all, name, is_alone || request.partial, request.force).await?;
            if !luns.is_empty() {
                return Ok(SnapshotChanged { target: group.target.to_string(), name: name.clone(), luns });
            }
        }
        if !request.partial || request.name.is_none() {
            group.refuse_hung()?;
        }
        let name = request.name.or_else(|| group.members.iter().find_map(|member| member.chosen()));
        let name =
            name.ok_or_else(|| ApiError::absent(format!("target {} has no current snapshot", group.target)))?;
        if group.entries(&name).any(|(_, entry)| entry.deleting) {
            return Err(ApiError::conflict(format!("snapshot {name} is being deleted")));
        }
        if let Some(reason) = group.why_partial(&name).filter(|_| !request.partial) {
            return Err(ApiError::conflict(format!(
                "snapshot {name} is partial: {reason}. Use --partial to revert only the LUNs that have it"
            )));
        }
        group.select(&name)?;
        group.revert(&self.maintenance, Some(&name), request.force).await?;
        Ok(group.changed(name))
    }

    pub(crate) async fn delete_snapshot(&self, request: DeleteSnapshot) -> Result<SnapshotChanged, ApiError> {
        let DeleteSnapshot { target, name } = request;
        let (group, change) = self.begin_group(target.as_deref())?;
        // Refuse while any LUN of the target is not open, since that LUN may have the snapshot too.
        self.inventory.refuse_unopened(&group.target)?;
        // If no image file has a snapshot of this name, look for an RBD snapshot. A snapshot never spans both
        // image files and RBD LUNs.
        if group.entries(&name).next().is_none() {
            let luns = rbd::delete_snapshot(self.inventory.writable_luns(&group.target), &name).await?;
            if !luns.is_empty() {
                return Ok(SnapshotChanged { target: group.target.to_string(), name, luns });
            }
        }
        group.delete(&self.maintenance, &change, name).await
    }

    /// Deletes the snapshot `name` of one LUN, if it exists.
    pub(super) async fn delete_own_snapshot(
        &self,
        named: Named,
        change: &Change<'_>,
        name: &str,
    ) -> Result<(), ApiError> {
        let group = Group::alone(named, &self.parents)?;
        if group.entries(name).next().is_none() {
            return Ok(());
        }
        group.delete(&self.maintenance, change, name.into()).await.map(drop)
    }

    pub(crate) async fn cancel_merge(&self, request: DeleteSnapshot) -> Result<SnapshotChanged, ApiError> {
        let DeleteSnapshot { target, name } = request;
        let target = self.inventory.target(target.as_deref())?;
        if !self.changes.cancel_job(&Job::Merge(target.clone(), name.clone())).await {
            return Err(ApiError::conflict(format!("snapshot {name} of {target} is not being merged")));
        }
        let event = format!("merge of snapshot {name} cancelled");
        self.server.events().record(EventKind::Configuration, &target, "", event);
        let mut group = Group::inspect(&self.maintenance, target)?;
        group.members.retain(|member| member.catalog.entry(&name).is_some());
        Ok(group.changed(name))
    }

    /// Finishes the merges that a shutdown or crash has interrupted.
    pub(crate) async fn resume_merges(self: Arc<Self>) {
        let resume = async {
            for target in self.inventory.target_names() {
                let Ok(group) = Group::inspect(&self.maintenance, target.clone()) else {
                    continue;
                };
                let entries = group.members.iter().flat_map(|member| &member.catalog.snapshots);
                let names: BTreeSet<_> =
                    entries.filter(|entry| entry.deleting).map(|entry| &entry.name).collect();
                for name in names {
                    if let Err(ApiError { reason, .. }) = self.resume_merge(&target, name).await {
                        tracing::warn!(%target, "cannot finish deleting snapshot {name}: {reason}");
                    }
                }
            }
        };
        changes::make(resume).await;
    }

    async fn resume_merge(&self, target: &IscsiName, name: &str) -> Result<SnapshotChanged, ApiError> {
        let (mut group, change) = self.begin_group(Some(target.as_str()))?;
        // Resume only on the LUNs that were deleting the snapshot. Other LUNs may have a snapshot of the same
        // name that must be kept.
        group.members.retain(|member| member.catalog.entry(name).is_some_and(|entry| entry.deleting));
        group.delete(&self.maintenance, &change, name.into()).await
    }
}
