//! Snapshot commands. `ctl snapshot` acts on all writable LUNs of a target, while `ctl lun snapshot` and
//! `ctl lun reset` act on one LUN.

mod backup;
pub(crate) mod model;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use futures_util::future::{join, join_all};
use lunkeep_common::name::IscsiName;

use self::model::{SnapshotChanged, SnapshotFile, TargetSnapshot};
use super::changes::{self, Change, Job};
use super::model::{ForceLun, LunChanged, Snapshot, SnapshotLun};
use super::rbd;
use super::refusal::ApiError;
use super::state::{Manager, Named};
use crate::backend::file::bounded::{self, Call};
use crate::backend::file::{HostEnvironment, ParentFolders, new_file};
use crate::device::MediumChange;
use crate::image::{BlockFile as _, Disk as _, DiskFormat, Environment as _, Format};
use crate::store::snapshots::{Action, Catalog, Entry, file_of, name_of};
use crate::telemetry::events::EventKind;
use crate::volume::child;
use crate::volume::dependents::Dependents;
use crate::volume::error::VolumeError;
use crate::volume::lun::{LunImage, PreparedLun, gateway_of};
use crate::volume::media;
use crate::volume::parallel::parallel_map;
use crate::volume::recovery::settle;
use crate::volume::snapshots::transaction::{ABORTED, Outcome, Participant, Transaction, Voter};
use crate::volume::snapshots::tree::Tree;
use crate::volume::snapshots::{Volume, delete, replace, space};

/// Maximum number of LUNs in one snapshot transaction. All LUNs are processed at the same time, each on one
/// of the runtime's 512 blocking threads.
const LUNS_MAX: usize = 256;

/// A LUN that can have snapshots.
struct Member {
    named: Named,
    volume: Volume,
}

impl Deref for Member {
    type Target = Volume;

    fn deref(&self) -> &Volume {
        &self.volume
    }
}

impl Member {
    fn load(named: Named, parents: &ParentFolders) -> Result<Self, ApiError> {
        Ok(Self { volume: Volume::load(&named.lun, parents).map_err(ApiError::conflict)?, named })
    }

    /// Checks that a writable LUN can have snapshots.
    fn check(named: &Named) -> Result<(), ApiError> {
        let LunImage { spec, format, file } = named.lun.image().clone();
        let reason = match file {
            _ if gateway_of(&named.lun).is_some() => {
                "is an RBD image, for which there is `lun snapshot`".into()
            }
            _ if format == DiskFormat::Nbd => "is an NBD export".into(),
            _ if format.builtin().is_none() => format!("is a {format} image that QEMU writes"),
            None => "is closed".into(),
            Some(file) if file.is_device() => "is a block device".into(),
            _ if format != Format::Vhd && format != Format::Vhdx => format!("is a {format} image"),
            _ if spec.path != named.lun.path => "has an inserted medium".into(),
            _ => return Ok(()),
        };
        Err(ApiError::conflict(format!(
            "LUN {} {reason}; nothing was changed. A target's snapshot needs every LUN to be a VHDX or VHD file, or read-only",
            named.name()
        )))
    }

    fn refused(&self, reason: impl std::fmt::Display) -> ApiError {
        ApiError::conflict(format!("LUN {}: {reason}; nothing was changed", self.named.name()))
    }
}

/// A LUN that is not snapshotted itself, but whose I/O is paused during a snapshot transaction while `work`
/// runs.
struct PausedLun {
    named: Named,
    work: Box<PausedLunWork>,
}

type PausedLunWork = dyn FnOnce(&PreparedLun, Voter) -> Result<(), VolumeError> + Send + Sync;

/// The writable LUNs of a target.
struct Group {
    target: IscsiName,
    members: Vec<Member>,
    /// One error for each writable LUN that cannot have snapshots, and so is not in `members`.
    excluded: Vec<ApiError>,
    hung: Hung,
}

/// The writable LUNs whose snapshots are unknown because their storage hangs, by number.
type Hung = BTreeMap<u16, ApiError>;

impl Group {
    fn refuse_hung(&self) -> Result<(), ApiError> {
        self.hung.values().next().cloned().map_or(Ok(()), Err)
    }

    /// Whether `members` includes every LUN that was snapshotted together under `name`.
    fn has_all_of(&self, name: &str) -> bool {
        let entries: Vec<_> = self.entries(name).map(|(_, entry)| entry).collect();
        let is_whole =
            |entry: &&Entry| entries.iter().filter(|other| other.set == entry.set).count() >= entry.luns;
        !entries.is_empty() && entries.iter().all(is_whole)
    }

    fn entries<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a Member, &'a Entry)> {
        self.members.iter().filter_map(move |member| Some((member, member.catalog.entry(name)?)))
    }

    /// Explains why the snapshot `name` is partial, meaning that a revert would not restore the whole target
    /// to one point in time. Returns `None` otherwise.
    fn why_partial(&self, name: &str) -> Option<String> {
        let (_, first) = self.entries(name).next()?;
        if self.members.len() + self.excluded.len() > self.entries(name).count() {
            Some("not every writable LUN has it".into())
        } else if first.luns > self.members.len() {
            Some(format!("it was taken of {} LUNs, and not all are served writable", first.luns))
        } else {
            let is_one = self
                .entries(name)
                .all(|(_, entry)| entry.set == first.set && entry.luns == self.members.len());
            (!is_one).then(|| "it was not taken of all LUNs at one instant".into())
        }
    }

    /// Keeps only the LUNs that have the snapshot `name`. Fails if the snapshot belongs to a different disk
    /// that had the same file name.
    fn select(&mut self, name: &str) -> Result<(), ApiError> {
        if !self.has_all_of(name) {
            self.refuse_hung()?;
        }
        self.members.retain(|member| member.catalog.entry(name).is_some());
        if self.members.is_empty() {
            return Err(ApiError::absent(format!("target {} has no snapshot {name}", self.target)));
        }
        match self.members.iter().find(|member| Tree::of(member).is_foreign(name)) {
            Some(member) => Err(member.refused(format_args!(
                "snapshot {name} was taken of another disk that had the name {}, or its parent has been changed. \
                 In the first case you can clone {}; otherwise remove that file",
                member.image.display(),
                file_of(&member.image, name).display()
            ))),
            None => Ok(()),
        }
    }

    /// Flushes the LUNs before the transaction, so that no LUN has its I/O paused while another LUN writes
    /// back a large cache.
    fn flush(&self) {
        let luns = self.members.iter().map(|member| &member.named.lun).collect();
        // Ignore a failed flush here: it fails again in the transaction.
        parallel_map(luns, |lun| drop(lun.disk.flush()));
    }

    fn changed(&self, name: String) -> SnapshotChanged {
        let luns = self.members.iter().map(|member| member.named.number).collect();
        SnapshotChanged { target: self.target.to_string(), name, luns }
    }
}

impl Manager {
    fn writable_luns(&self, target: &IscsiName) -> Vec<Named> {
        let luns = self.inventoried().into_iter();
        let luns = luns.filter(|(at, lun)| at.target == *target && !lun.disk.geometry().read_only);
        luns.map(|(at, lun)| Named { target: at.target, number: at.number, lun }).collect()
    }

    /// Finds the target's writable LUNs for which reading the snapshot catalog times out. Blocks.
    fn hung(&self, target: &IscsiName) -> Hung {
        let start = |named: Named| {
            let call = Call::start(&named.lun.path, named.lun.disk.storage(), |image| {
                bounded::ping(image);
                drop(Catalog::load(image));
            });
            (named, call)
        };
        let luns = self.writable_luns(target).into_iter().filter(|named| Member::check(named).is_ok());
        let calls: Vec<_> = luns.map(start).collect();
        let failed = |(named, call): (Named, Call<()>)| {
            let reason = format!("LUN {}: cannot read the snapshots of {}", named.name(), call.wait().err()?);
            Some((named.number, ApiError::conflict(reason)))
        };
        calls.into_iter().filter_map(failed).collect()
    }

    /// Collects the target's writable LUNs that are not `hung`. If `settles` is set, first resolves any
    /// snapshot transactions left pending by an error. Blocks.
    fn group(&self, target: IscsiName, hung: Hung, settles: bool) -> Result<Group, ApiError> {
        let (mut members, mut excluded) = (Vec::new(), Vec::new());
        for named in self.writable_luns(&target).into_iter().filter(|named| !hung.contains_key(&named.number))
        {
            match Member::check(&named) {
                Ok(()) => members.push(named),
                Err(refusal) => excluded.push(refusal),
            }
        }
        excluded.extend(self.unopened(&target));
        if settles {
            members.iter().try_for_each(|named| settle(&named.lun.path))?;
        }
        let members = members.into_iter().map(|named| Member::load(named, &self.parents));
        Ok(Group { target, members: members.collect::<Result<_, _>>()?, excluded, hung })
    }

    /// Collects the target's writable LUNs for a read-only request, without resolving pending transactions.
    fn inspect(&self, target: IscsiName) -> Result<Group, ApiError> {
        let hung = self.hung(&target);
        self.group(target, hung, false)
    }

    /// The errors of a target's writable LUNs that could not be opened.
    pub(super) fn unopened(&self, target: &IscsiName) -> impl Iterator<Item = ApiError> {
        let failed =
            self.failed_luns().into_iter().filter(move |(at, lun)| at.target == *target && !lun.read_only);
        failed.map(|(at, lun)| lun.refusal(&at))
    }

    fn begin_group(&self, target: Option<&str>) -> Result<(Group, Change<'_>), ApiError> {
        let target = self.target(target)?;
        let touched = self.touched(&target);
        // Check for hung LUNs before locking the target, so that waiting for them blocks no other change.
        let hung = self.hung(&target);
        let change = self.changes.begin(touched.clone())?;
        if self.touched(&target) != touched {
            return Err(ApiError::conflict(format!("the LUNs of target {target} have just changed; retry")));
        }
        let group = self.group(target, hung, true)?;
        if group.members.len() > LUNS_MAX {
            return Err(ApiError::conflict(format!("a snapshot covers at most {LUNS_MAX} LUNs")));
        }
        Ok((group, change))
    }

    pub(crate) async fn snapshots(
        self: Arc<Self>,
        request: model::SnapshotsQuery,
    ) -> Result<model::TargetSnapshots, ApiError> {
        let targets = match request.target {
            Some(target) => vec![self.target(Some(&target))?],
            None => self.inventory().keys().cloned().collect(),
        };
        let list = move || {
            let groups = targets.into_iter().map(|target| {
                let group = self.inspect(target)?;
                group.refuse_hung().map(|()| self.describe(&group))
            });
            let groups = groups.collect::<Result<Vec<_>, ApiError>>()?;
            Ok(model::TargetSnapshots { snapshots: groups.into_iter().flatten().collect() })
        };
        tokio::task::spawn_blocking(list).await.map_err(|error| ApiError::failed(error.to_string()))?
    }

    fn describe(&self, group: &Group) -> Vec<TargetSnapshot> {
        let mut snapshots: Vec<TargetSnapshot> = Vec::new();
        let trees: Vec<_> = group.members.iter().map(|member| Tree::of(member)).collect();
        for Entry { name, created, .. } in group.members.iter().flat_map(|member| &member.catalog.snapshots) {
            if snapshots.iter().any(|known| known.name == *name) {
                continue;
            }
            let file = |(member, _): (&Member, _)| {
                let path = file_of(&member.image, name);
                let disk_usage = path.metadata().map_or(0, |found| found.blocks().saturating_mul(512));
                SnapshotFile { number: member.named.number, path, disk_usage }
            };
            let progress = self.changes.progress(&Job::Merge(group.target.clone(), name.clone()));
            let progress = progress.map(|progress| progress.fraction());
            let is_deleting = progress.is_some() || group.entries(name).any(|(_, entry)| entry.deleting);
            let state = match group.why_partial(name) {
                _ if is_deleting => "deleting",
                _ if trees.iter().any(|tree| tree.is_foreign(name)) => "foreign",
                Some(_) => "partial",
                None => "complete",
            };
            snapshots.push(TargetSnapshot {
                target: group.target.to_string(),
                name: name.clone(),
                created: *created,
                parent: trees.iter().find_map(|tree| tree.parent(name)).map(Into::into),
                state: state.into(),
                current: !is_deleting
                    && group.entries(name).all(|(member, _)| member.chosen().as_ref() == Some(name)),
                progress,
                files: group.entries(name).map(file).collect(),
            });
        }
        snapshots.sort_by_key(|snapshot| snapshot.created);
        snapshots
    }

    pub(crate) async fn create_snapshot(
        self: Arc<Self>,
        request: model::CreateSnapshot,
    ) -> Result<SnapshotChanged, ApiError> {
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
        self.create(&group, &name).await?;
        Ok(group.changed(name))
    }

    async fn create(&self, group: &Group, name: &str) -> Result<(), ApiError> {
        for member in &group.members {
            child::may_have_child(&member.image, member.format, member.named.lun.disk.chain_depth())
                .and_then(|()| child::snapshot_path(&member.image, Some(name)))
                .map_err(|reason| member.refused(reason))?;
        }
        group.flush();
        let (luns, created) = (group.members.len(), HostEnvironment.unix_time());
        let action = Action::Create { name: name.into(), luns, created };
        let event = format!("snapshot {name} created");
        self.transact(
            (&group.members, Vec::new()),
            action,
            MediumChange::Same,
            &event,
            std::iter::repeat(replace::create),
        )
        .await
    }

    /// Builds a `Group` with this LUN as its only member. The LUN's image must be a writable file.
    fn alone(&self, named: Named) -> Result<Group, ApiError> {
        let (image, _) = media::writable(&named.lun).map_err(ApiError::conflict)?;
        // A transaction would leave a catalog next to a device node.
        new_file::place_of(&image.spec.path).map_err(|error| ApiError::conflict(error.to_string()))?;
        settle(&image.spec.path)?;
        let target = named.target.clone();
        Ok(Group {
            target,
            members: vec![Member::load(named, &self.parents)?],
            excluded: Vec::new(),
            hung: Hung::new(),
        })
    }

    pub(crate) async fn snapshot_lun(self: Arc<Self>, request: SnapshotLun) -> Result<Snapshot, ApiError> {
        let (named, _under_way) = self.begin(&request.lun)?;
        if gateway_of(&named.lun).is_some() {
            return rbd::snapshot(&named, request.name).await;
        }
        let parent = media::may_snapshot(&named.lun, request.name.as_deref()).map_err(ApiError::conflict)?;
        let LunChanged { lun, path, .. } = named.changed();
        self.create(&self.alone(named)?, &name_of(&path, &parent).unwrap_or_default()).await?;
        Ok(Snapshot { lun, path, parent, children: Vec::new() })
    }

    /// Discards a LUN's changes since its parent image.
    pub(crate) async fn reset_lun(self: Arc<Self>, request: ForceLun) -> Result<LunChanged, ApiError> {
        let (named, _under_way) = self.begin(&request.lun)?;
        named.refuse_rbd("use `lun snapshot` and `snapshot revert`, or make a new clone")?;
        named.lun.image().builtin().map_err(ApiError::conflict)?;
        let changed = named.changed();
        if !media::is_child(&named.lun)
            || Member::load(named.clone(), &self.parents)?.chosen_parent().is_none()
        {
            let path = changed.path.display();
            return Err(ApiError::conflict(format!(
                "{path} is not a differencing disk, or only because of a backup, so it has no parent to reset to"
            )));
        }
        self.revert(&self.alone(named)?, None, request.force).await?;
        Ok(changed)
    }

    /// Reverts to the snapshot `name`, or to each image's parent if `name` is `None`.
    async fn revert(&self, group: &Group, name: Option<&str>, force: bool) -> Result<(), ApiError> {
        let mut work = Vec::new();
        for member in &group.members {
            let (server, target, number) = (self.server.clone(), group.target.clone(), member.named.number);
            server.may_replace_content(&target, number, force)?;
            let snapshot = name.map(|name| file_of(&member.image, name));
            work.push(move |lun: &PreparedLun, parents: &Arc<ParentFolders>, participant| {
                replace::revert(lun, parents, participant, snapshot, || {
                    server.end_claims(&target, number).map_err(VolumeError::Reported)
                })
            });
        }
        group.flush();
        let event = name.map_or("reset to its parent".into(), |name| format!("reverted to snapshot {name}"));
        self.transact(
            (&group.members, Vec::new()),
            Action::Revert,
            MediumChange::Replaced { force },
            &event,
            work,
        )
        .await
    }

    /// Runs `action` on all `members` as one transaction. Each closure in `work` changes one LUN, and calls
    /// [`Voter::commit`] while that LUN's I/O is paused.
    async fn transact<W>(
        &self,
        (members, guests): (&[Member], Vec<PausedLun>),
        action: Action,
        change: MediumChange,
        event: &str,
        work: impl IntoIterator<Item = W>,
    ) -> Result<(), ApiError>
    where
        W: FnOnce(&PreparedLun, &Arc<ParentFolders>, Participant) -> Result<(), VolumeError> + Send + 'static,
    {
        let volumes: Vec<&Volume> = members.iter().map(Deref::deref).collect();
        if !matches!(action, Action::Create { .. }) {
            space::use_reserves(&volumes.iter().map(|volume| &*volume.image).collect::<Vec<_>>());
        }
        let transaction = Transaction::new(volumes.first().copied(), volumes.len() + guests.len())
            .map_err(|error| ApiError::failed(error.to_string()))?;
        let mut errors = match transaction.prepare(&volumes, &action) {
            Ok(participants) => {
                let changes =
                    members.iter().zip(work).zip(participants).map(|((member, work), participant)| {
                        self.change_as(&member.named, change, false, event, move |lun, parents| {
                            work(lun, parents, participant)
                        })
                    });
                let visits =
                    guests.into_iter().map(|PausedLun { named, work }| {
                        let voter = transaction.voter();
                        async move {
                            self.change_as(&named, change, false, event, |lun, _| work(lun, voter)).await
                        }
                    });
                let (changes, visits) = (changes.collect::<Vec<_>>(), visits.collect::<Vec<_>>());
                let (changed, visited) = join(join_all(changes), join_all(visits)).await;
                changed.into_iter().chain(visited).filter_map(Result::err).collect()
            }
            Err(error) => vec![ApiError::from(error)],
        };
        let (outcome, unsettled) = transaction.end(&volumes);
        members
            .iter()
            .for_each(|member| space::keep_reserve(&member.image, media::is_child(&member.named.lun)));
        let later =
            |error| ApiError::failed(format!("{error}; the next snapshot command or restart cleans up"));
        let unsettled = unsettled.into_iter().map(later);
        // If the transaction committed, only warn about a failed cleanup, because the action is already
        // complete and durable. The exception is a snapshot deletion, where a failed cleanup is an error.
        if matches!(outcome, Some(Outcome::Committed)) && !matches!(action, Action::Delete { .. }) {
            unsettled.for_each(|error| tracing::warn!("{}", error.reason));
        } else {
            errors.extend(unsettled);
        }
        // Report the root cause first.
        errors.sort_by_key(|error| error.reason.contains(ABORTED));
        let Some(ApiError { status, .. }) = errors.first().cloned() else { return Ok(()) };
        let reasons =
            errors.iter().enumerate().filter(|(at, error)| *at == 0 || !error.reason.ends_with(ABORTED));
        let mut reasons: Vec<&str> = reasons.map(|(_, error)| &*error.reason).collect();
        reasons.extend(match (outcome, action) {
            (Some(Outcome::InDoubt(_)), _) => None,
            (Some(Outcome::Committed), Action::Delete { .. }) => {
                Some("the snapshot is deleted and the LUNs keep their data; repeat the command to finish the merge")
            }
            (Some(Outcome::Committed), _) => Some("the operation took effect on all LUNs"),
            _ => Some("the operation took effect on no LUN"),
        });
        Err(ApiError { status, reason: reasons.join("; ") })
    }

    pub(crate) async fn revert_snapshot(
        self: Arc<Self>,
        request: model::RevertSnapshot,
    ) -> Result<SnapshotChanged, ApiError> {
        let (mut group, _under_way) = self.begin_group(request.target.as_deref())?;
        // If no image file has a snapshot of this name, look for an RBD snapshot. A snapshot never spans both
        // image files and RBD LUNs.
        if let Some(name) = request.name.as_ref().filter(|name| group.entries(name).next().is_none()) {
            let all = self.writable_luns(&group.target);
            let is_alone = all.len() + self.unopened(&group.target).count() == 1;
            let luns = self.revert_rbd(all, name, is_alone || request.partial, request.force).await?;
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
        self.revert(&group, Some(&name), request.force).await?;
        Ok(group.changed(name))
    }

    pub(crate) async fn delete_snapshot(
        self: Arc<Self>,
        model::DeleteSnapshot { target, name }: model::DeleteSnapshot,
    ) -> Result<SnapshotChanged, ApiError> {
        let (group, change) = self.begin_group(target.as_deref())?;
        // Refuse while any LUN of the target is not open, since that LUN may have the snapshot too.
        self.unopened(&group.target).next().map_or(Ok(()), Err)?;
        // If no image file has a snapshot of this name, look for an RBD snapshot. A snapshot never spans both
        // image files and RBD LUNs.
        if group.entries(&name).next().is_none() {
            let luns = rbd::delete_snapshot(self.writable_luns(&group.target), &name).await?;
            if !luns.is_empty() {
                return Ok(SnapshotChanged { target: group.target.to_string(), name, luns });
            }
        }
        self.delete(group, &change, name).await
    }

    /// Deletes the snapshot `name` of one LUN, if it exists.
    pub(super) async fn delete_own_snapshot(
        &self,
        named: Named,
        change: &Change<'_>,
        name: &str,
    ) -> Result<(), ApiError> {
        let group = self.alone(named)?;
        if group.entries(name).next().is_none() {
            return Ok(());
        }
        self.delete(group, change, name.into()).await.map(drop)
    }

    async fn delete(
        &self,
        mut group: Group,
        change: &Change<'_>,
        name: String,
    ) -> Result<SnapshotChanged, ApiError> {
        group.select(&name)?;
        let mut dependents = Dependents::default();
        let plan = |member: &Member| {
            delete::plan(member, &name, &mut dependents, &self.parents)
                .map_err(|reason| member.refused(reason))
        };
        let plans = group.members.iter().map(plan).collect::<Result<Vec<_>, _>>()?;
        let merges: Vec<_> = group.members.iter().map(|member| &*member.named.lun).zip(&plans).collect();
        delete::check_readers(&merges, &self.served(), &self.parents)
            .and_then(|()| delete::check_space(&merges, &self.parents))
            .map_err(|reason| ApiError::conflict(format!("{reason}; nothing was changed")))?;
        let progress = change.report_progress(Job::Merge(group.target.clone(), name.clone()));
        change.narrow(group.members.iter().flat_map(|member| member.named.touched()).collect());
        let work = plans.into_iter().map(|plan| {
            let progress = progress.clone();
            move |lun: &PreparedLun, parents: &Arc<ParentFolders>, participant| {
                delete::run(lun, parents, participant, plan, &progress)
            }
        });
        let work: Vec<_> = work.collect();
        group.flush();
        let (action, event) = (Action::Delete { name: name.clone() }, format!("snapshot {name} deleted"));
        self.transact((&group.members, Vec::new()), action, MediumChange::Same, &event, work).await?;
        Ok(group.changed(name))
    }

    pub(crate) async fn cancel_merge(
        self: Arc<Self>,
        model::DeleteSnapshot { target, name }: model::DeleteSnapshot,
    ) -> Result<SnapshotChanged, ApiError> {
        let target = self.target(target.as_deref())?;
        if !self.changes.cancel_job(&Job::Merge(target.clone(), name.clone())).await {
            return Err(ApiError::conflict(format!("snapshot {name} of {target} is not being merged")));
        }
        let event = format!("merge of snapshot {name} cancelled");
        self.server.events().record(EventKind::Configuration, &target, "", event);
        let mut group = self.inspect(target)?;
        group.members.retain(|member| member.catalog.entry(&name).is_some());
        Ok(group.changed(name))
    }

    /// Finishes the merges that a shutdown or crash has interrupted.
    pub(crate) async fn resume_merges(self: Arc<Self>) {
        let targets: Vec<_> = self.inventory().keys().cloned().collect();
        let resume = async {
            for target in targets {
                let Ok(group) = self.inspect(target.clone()) else { continue };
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
        self.delete(group, &change, name.into()).await
    }

    /// Makes running merges stop, for a shutdown.
    pub(crate) fn cancel_merges(&self) {
        self.changes.cancel();
    }
}
