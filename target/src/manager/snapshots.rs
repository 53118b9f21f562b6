//! Snapshot commands. `ctl snapshot` acts on the writable LUNs of one target or of all, while `ctl lun snapshot`
//! and `ctl lun reset` act on one LUN.
//!
//! A snapshot belongs to the images that have it, and to no target. So LUNs can be added, removed and moved.

mod convertible;
mod group;
pub(crate) mod model;

use std::collections::BTreeSet;
use std::sync::Arc;

use lunkeep_common::name::IscsiName;

use self::group::{Group, hung, is_writable};
pub(super) use self::group::{LUNS_MAX, obstacle, refuse_format};
use self::model::{
    CreateSnapshot, DeleteSnapshot, LunReset, RevertSnapshot, SnapshotChanged, SnapshotsQuery,
    TargetSnapshots,
};
use super::gateway::rbd;
use super::inventory::Named;
use super::locks::{self, Job, Lock};
use super::model::{ForceLun, LunChanged, Problem, Snapshot, SnapshotLun};
use super::model::{Mode, Outcome, Preview};
use super::refusal::ApiError;
use super::state::Manager;
use crate::refusal::{Code, Remedy};
use crate::store::snapshots::{FOR_CLONES, file_of, name_of};
use crate::tasks;
use crate::telemetry::events::EventKind;
use crate::volume::change::online;
use crate::volume::lun::Storage;

impl Manager {
    /// The target that a request names or, without a name, the only one. `None` stands for several targets.
    fn target_or_all(&self, name: Option<&str>) -> Result<Option<IscsiName>, ApiError> {
        if name.is_none() && self.inventory.targets().len() > 1 {
            return Ok(None);
        }
        self.inventory.target(name).map(Some)
    }

    fn begin_group(&self, target: Option<&str>) -> Result<(Group, Lock<'_>), ApiError> {
        let target = self.target_or_all(target)?;
        let scopes = || {
            let targets = target.clone().map_or_else(|| self.inventory.target_names(), |one| vec![one]);
            Vec::from_iter(targets.iter().flat_map(|target| self.inventory.touched(target)))
        };
        let touched = scopes();
        // Check for hung LUNs before locking the targets, so that waiting for them blocks no other change.
        let hung = hung(&self.inventory, target.as_ref());
        let change = self.locks.begin(touched.clone())?;
        let group = Group::load(&self.maintenance, target.clone(), hung, true)?;
        if scopes() != touched {
            return Err(ApiError::conflict(
                Code::Changed,
                format!("the LUNs of {} have just changed", group.subject),
            )
            .advise("retry"));
        }
        Ok((group, change))
    }

    pub(crate) async fn snapshots(
        self: Arc<Self>,
        request: SnapshotsQuery,
    ) -> Result<TargetSnapshots, ApiError> {
        let only = request.target.map(|target| self.inventory.target(Some(&target))).transpose()?;
        let list = move || {
            // One check for all targets, so that their timeouts do not add up.
            let hung = hung(&self.inventory, only.as_ref());
            let (mut snapshots, mut unreadable) = (Vec::new(), Vec::new());
            for target in only.map_or_else(|| self.inventory.target_names(), |only| vec![only]) {
                let group = Group::survey(&self.maintenance, target.clone(), &hung);
                if !request.partial {
                    group.refuse_unreadable()?;
                }
                snapshots.extend(group.describe(&target, &self.locks));
                unreadable.extend(group.unreadable.into_iter().map(|(lun, error)| Problem {
                    lun: Some(lun.to_string()),
                    severe: false,
                    text: error.refusal.cause,
                    advice: None,
                }));
            }
            Ok(TargetSnapshots { snapshots, unreadable })
        };
        tasks::spawn_blocking(list).await?
    }

    /// The LUNs of `target` that have the snapshot `name`, or may have it. Blocks.
    pub(super) fn luns_with_snapshot(&self, target: IscsiName, name: &str) -> Vec<Named> {
        let hung = hung(&self.inventory, Some(&target));
        Group::survey(&self.maintenance, target, &hung).having(name)
    }

    /// Blocks.
    pub(super) fn snapshots_of(&self, target: &IscsiName) -> Result<Vec<model::TargetSnapshot>, ApiError> {
        let group = Group::inspect(&self.maintenance, Some(target.clone()))?;
        group.refuse_unreadable()?;
        Ok(group.describe(target, &self.locks))
    }

    pub(crate) async fn create_snapshot(
        &self,
        request: CreateSnapshot,
        mode: Mode,
    ) -> Result<Outcome<SnapshotChanged>, ApiError> {
        let (mut group, _under_way) = self.begin_group(request.target.as_deref())?;
        group.refuse_unreadable()?;
        group.excluded.drain(..).next().map_or(Ok(()), Err)?;
        self.inventory.refuse_unopened(group.target.as_ref())?;
        if group.members.is_empty() {
            return Err(ApiError::conflict(Code::ReadOnly, format!("{} has no writable LUN", group.subject)));
        }
        let is_free =
            |name: &String| group.members.iter().all(|member| !file_of(&member.image, name).exists());
        let name = request.name.or_else(|| (1u32..).map(|n| n.to_string()).find(is_free)).unwrap_or_default();
        if group.entries(&name).next().is_some() {
            return Err(ApiError::conflict(
                Code::Exists,
                format!("{} has a snapshot {name} already", group.subject),
            ));
        }
        let created = group.create(&self.maintenance, &name, group.members.len(), mode).await?;
        Ok(created.map(|()| group.changed(name)))
    }

    pub(crate) async fn snapshot_lun(
        &self,
        request: SnapshotLun,
        mode: Mode,
    ) -> Result<Outcome<Snapshot>, ApiError> {
        self.snapshot_alone(&request.lun, request.name, 1, mode).await
    }

    /// Takes the snapshot that clones of a served LUN are based on.
    pub(super) async fn snapshot_for_clones(
        &self,
        lun: &str,
        name: String,
        mode: Mode,
    ) -> Result<Outcome<Snapshot>, ApiError> {
        self.snapshot_alone(lun, Some(name), FOR_CLONES, mode).await
    }

    async fn snapshot_alone(
        &self,
        lun: &str,
        name: Option<String>,
        luns: usize,
        mode: Mode,
    ) -> Result<Outcome<Snapshot>, ApiError> {
        let (named, _under_way) = self.begin(lun)?;
        if let Storage::Rbd(gateway) = &named.lun.storage {
            let snapshot = rbd::snapshot(&named, gateway, name, mode).await?;
            if mode.dry_run {
                let preview = Preview::of_disks(&self.inventory, [&named], "snapshot created");
                return Ok(Preview { created: vec![snapshot.parent], ..preview }.into());
            }
            return Ok(Outcome::Done(snapshot));
        }
        refuse_format(&named)?;
        let parent = online::may_snapshot(&named.lun, name.as_deref())?;
        let LunChanged { lun, path, .. } = named.changed();
        let name = name_of(&path, &parent).unwrap_or_default();
        let created =
            Group::alone(named, &self.parents)?.create(&self.maintenance, &name, luns, mode).await?;
        Ok(created.map(|()| Snapshot { lun, path, parent, children: Vec::new() }))
    }

    /// Returns a LUN to its golden image, or to the latest snapshot that a user took.
    pub(crate) async fn reset_lun(
        &self,
        request: ForceLun,
        mode: Mode,
    ) -> Result<Outcome<LunReset>, ApiError> {
        let (named, _under_way) = self.begin(&request.lun)?;
        named.refuse_rbd("use `lun snapshot` and `snapshot revert`, or make a new clone")?;
        refuse_format(&named)?;
        let changed = named.changed();
        let group = Group::alone(named, &self.parents)?;
        let Some(parent) = group.members.first().and_then(|member| member.base()).cloned() else {
            let path = changed.path.display();
            let cause = format!(
                "{path} is not a differencing disk, or only because it was cloned or backed up, so it has no parent to reset to"
            );
            return Err(ApiError::conflict(Code::Unsupported, cause)
                .or(Remedy::control("see what it can be reverted to", &["snapshot", "list"])));
        };
        let reverted = group.revert(&self.maintenance, None, request.force, mode).await?;
        Ok(reverted.map(|()| LunReset { changed, parent }))
    }

    pub(crate) async fn revert_snapshot(
        &self,
        request: RevertSnapshot,
        mode: Mode,
    ) -> Result<Outcome<SnapshotChanged>, ApiError> {
        let RevertSnapshot { target, lun, name, force, partial, fingerprint } = request;
        let (mut group, _under_way) = match &lun {
            None => self.begin_group(target.as_deref())?,
            Some(lun) => {
                let lun = target.map_or(lun.clone(), |target| format!("{target}/{lun}"));
                let (named, change) = self.begin(&lun)?;
                (Group::alone(named, &self.parents)?, change)
            }
        };
        let name = name.map_or_else(|| group.current(), Ok)?;
        self.refuse_unseen(&group.having(&name), fingerprint.as_deref())?;
        let luns =
            rbd::revert(&self.maintenance, rbd_candidates(&group, &name)?, &name, partial, force, mode)
                .await?;
        if !luns.is_empty() {
            return Ok(self.report_rbd(&group, name, &luns, "reverted", mode));
        }
        if group.entries(&name).any(|(_, entry)| entry.deleting) {
            return Err(ApiError::conflict(Code::Busy, format!("snapshot {name} is being deleted")));
        }
        if !partial && group.is_partial(&name) {
            return Err(rbd::partial_snapshot(&name).or(Remedy::field("choose one target", "target")));
        }
        if !partial && lun.is_none() && !group.has_all_of(&name) {
            self.inventory.refuse_unopened(group.target.as_ref()).map_err(|error| {
                error
                    .and(format_args!("it may have snapshot {name}"))
                    .or(Remedy::field("revert the others", "partial"))
            })?;
        }
        group.select(&name)?;
        let reverted = group.revert(&self.maintenance, Some(&name), force, mode).await?;
        Ok(reverted.map(|()| group.changed(name)))
    }

    /// The answer when the RBD LUNs `numbers` of `group` are `done` with the snapshot `name`.
    fn report_rbd(
        &self,
        group: &Group,
        name: String,
        numbers: &[u16],
        done: &str,
        mode: Mode,
    ) -> Outcome<SnapshotChanged> {
        let is_changed = |named: &Named| numbers.contains(&named.number);
        if mode.dry_run {
            let luns = group.luns.iter().filter(|named| is_changed(named));
            return Preview::of_disks(&self.inventory, luns, &format!("{done}: snapshot {name}")).into();
        }
        Outcome::Done(group.report(name, &is_changed))
    }

    pub(crate) async fn delete_snapshot(
        &self,
        request: DeleteSnapshot,
        mode: Mode,
    ) -> Result<Outcome<SnapshotChanged>, ApiError> {
        let DeleteSnapshot { target, name, force } = request;
        let (group, change) = self.begin_group(target.as_deref())?;
        // Refuse while any LUN is not open, since that LUN may have the snapshot too.
        self.inventory.refuse_unopened(group.target.as_ref())?;
        let luns = rbd::delete_snapshot(rbd_candidates(&group, &name)?, &name, mode).await?;
        if !luns.is_empty() {
            return Ok(self.report_rbd(&group, name, &luns, "deleted", mode));
        }
        let targets: BTreeSet<_> = group.entries(&name).map(|(member, _)| &member.named.target).collect();
        if targets.len() > 1 && group.is_partial(&name) {
            let cause = format!("several targets got a snapshot {name} at different times");
            return Err(
                ApiError::conflict(Code::PartialSnapshot, cause).or(Remedy::field("choose one", "target"))
            );
        }
        if !force {
            group.refuse_unrecorded(&name)?;
        }
        group.delete(&self.maintenance, &change, name, mode).await
    }

    /// Deletes the snapshot `name` of one LUN, if it exists.
    pub(super) async fn delete_own_snapshot(
        &self,
        named: Named,
        change: &Lock<'_>,
        name: &str,
    ) -> Result<(), ApiError> {
        let group = Group::alone(named, &self.parents)?;
        if group.entries(name).next().is_none() {
            return Ok(());
        }
        group.refuse_unrecorded(name)?;
        group.delete(&self.maintenance, change, name.into(), Mode::default()).await.map(drop)
    }

    pub(crate) async fn cancel_merge(&self, request: DeleteSnapshot) -> Result<SnapshotChanged, ApiError> {
        let DeleteSnapshot { target, name, .. } = request;
        let target = self.target_or_all(target.as_deref())?;
        let targets = target.clone().map_or_else(|| self.inventory.target_names(), |one| vec![one]);
        let mut was_running = false;
        for scope in targets.into_iter().map(Some).chain([None]) {
            if self.locks.cancel_job(&Job::Merge(scope.clone(), name.clone())).await {
                was_running = true;
                let (scope, event) = (
                    scope.as_ref().map_or("", IscsiName::as_str),
                    format!("merge of snapshot {name} cancelled"),
                );
                self.server.events().record(EventKind::Configuration, scope, "", event);
            }
        }
        if !was_running {
            return Err(ApiError::conflict(Code::NotRunning, format!("snapshot {name} is not being merged")));
        }
        let mut group = Group::inspect(&self.maintenance, target)?;
        group.members.retain(|member| member.catalog.entry(&name).is_some());
        Ok(group.changed(name))
    }

    /// Finishes the merges that a shutdown or crash has interrupted.
    pub(crate) async fn resume_merges(self: Arc<Self>) {
        let resume = async {
            for target in self.inventory.target_names() {
                let Ok(group) = Group::inspect(&self.maintenance, Some(target.clone())) else {
                    continue;
                };
                let entries = group.members.iter().flat_map(|member| &member.catalog.snapshots);
                let names: BTreeSet<_> =
                    entries.filter(|entry| entry.deleting).map(|entry| &entry.name).collect();
                for name in names {
                    if let Err(error) = self.resume_merge(&target, name).await {
                        tracing::warn!(%target, "cannot finish deleting snapshot {name}: {error}");
                    }
                }
            }
        };
        locks::make(resume).await;
    }

    async fn resume_merge(&self, target: &IscsiName, name: &str) -> Result<(), ApiError> {
        let (mut group, change) = self.begin_group(Some(target.as_str()))?;
        // Resume only on the LUNs that were deleting the snapshot. Other LUNs may have a snapshot of the same
        // name that must be kept.
        group.members.retain(|member| member.catalog.entry(name).is_some_and(|entry| entry.deleting));
        group.delete(&self.maintenance, &change, name.into(), Mode::default()).await.map(drop)
    }
}

/// The RBD LUNs that may have the snapshot `name`. A snapshot never spans both image files and RBD LUNs, nor the
/// RBD LUNs of several targets.
fn rbd_candidates(group: &Group, name: &str) -> Result<Vec<Named>, ApiError> {
    if group.entries(name).next().is_some() {
        return Ok(Vec::new());
    }
    let luns = Vec::from_iter(group.luns.iter().filter(|it| it.lun.is_rbd() && is_writable(it)).cloned());
    if group.target.is_none() && !luns.is_empty() {
        return Err(ApiError::absent(format!("no image file has a snapshot {name}"))
            .or(Remedy::field("for RBD LUNs, name their target", "target")));
    }
    Ok(luns)
}
