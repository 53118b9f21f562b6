//! The LUNs that a snapshot command covers, and the transaction that changes all of them or none.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};

use futures_util::future::join_all;
use lunkeep_common::name::IscsiName;

use super::model::{SnapshotChanged, SnapshotFile, TargetSnapshot};
use crate::backend::file::bounded::{self, Call};
use crate::backend::file::{HostEnvironment, ParentFolders, new_file};
use crate::device::MediumChange;
use crate::image::{BlockFile as _, Disk as _, DiskFormat, Environment as _, Format};
use crate::manager::inventory::{Inventory, Named};
use crate::manager::locks::{Job, Lock, Locks};
use crate::manager::maintenance::{Maintenance, Work};
use crate::manager::model::{self, Mode, Preview};
use crate::manager::refusal::ApiError;
use crate::refusal::{Code, Refusal, Remedy};
use crate::settings::spec::LunAddress;
use crate::store::snapshots::{Action, Catalog, Entry, OFFLINE, file_of};
use crate::telemetry::events::EventKind;
use crate::volume::change::online;
use crate::volume::change::snapshots::transaction::{Cause, Outcome, Participant, Transaction};
use crate::volume::change::snapshots::tree::Tree;
use crate::volume::change::snapshots::{Volume, delete, replace};
use crate::volume::create::child;
use crate::volume::error::VolumeError;
use crate::volume::lun::{LunImage, PreparedLun};
use crate::volume::open::recovery::settle;
use crate::volume::parallel::parallel_map;
use crate::volume::rules::dependents::Dependents;
use crate::volume::{host, space};

/// Maximum number of LUNs in one snapshot transaction. All LUNs are processed at the same time, each on a
/// transient thread, and none resumes its I/O before the last has made its change.
pub(in crate::manager) const LUNS_MAX: usize = 1024;

/// A LUN that can have snapshots.
pub(super) struct Member {
    pub(super) named: Named,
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
        Ok(Self { volume: Volume::load(&named.lun, parents)?, named })
    }

    /// Checks that a writable LUN can have snapshots.
    fn check(named: &Named) -> Result<(), ApiError> {
        named.refuse_rbd("snapshot it with `lun snapshot`")?;
        refuse_format(named)?;
        let Some(reason) = obstacle(named) else { return Ok(()) };
        Err(ApiError::conflict(
            Code::Unsupported,
            format!("LUN {} {reason}; nothing was changed", named.name()),
        ))
    }

    fn may_snapshot(&self, name: &str) -> Result<(), VolumeError> {
        child::may_have_child(&self.image, self.format, self.named.lun.disk.chain_depth())?;
        child::snapshot_path(&self.image, Some(name)).map(drop)
    }

    fn refused(&self, error: impl Into<ApiError>) -> ApiError {
        self.named.refused(error).about(format_args!("LUN {}", self.named.name())).and("nothing was changed")
    }
}

/// Why a LUN cannot be part of a snapshot of several, such as `is closed`. Reads no file.
pub(in crate::manager) fn obstacle(named: &Named) -> Option<String> {
    let LunImage { spec, file, .. } = named.lun.image().clone();
    Some(match other_kind(named) {
        _ if named.lun.is_rbd() => "is an RBD LUN, whose snapshots are taken one at a time".into(),
        Some(kind) => format!("is {kind}, so it has no snapshots"),
        None if file.is_none() => "is closed".into(),
        None if spec.path != *named.lun.path => "has an inserted medium".into(),
        None => return None,
    })
}

/// What the LUN is, unless it is a VHDX or VHD file, which alone have snapshots.
fn other_kind(named: &Named) -> Option<String> {
    let LunImage { format, file, .. } = named.lun.image().clone();
    Some(match file {
        _ if format == DiskFormat::Nbd => "an NBD export".into(),
        _ if format.builtin().is_none() => format!("a {format} image that QEMU writes"),
        Some(file) if file.is_device() => "a block device".into(),
        _ if format != Format::Vhd && format != Format::Vhdx => format!("a {format} image"),
        _ => return None,
    })
}

/// Fails unless the LUN's format has snapshots.
pub(in crate::manager) fn refuse_format(named: &Named) -> Result<(), ApiError> {
    let Some(kind) = other_kind(named) else { return Ok(()) };
    let cause = format!("LUN {} is {kind}, so it has no snapshots; nothing was changed", named.name());
    Err(ApiError::conflict(Code::Unsupported, cause).or(named.conversion()))
}

/// The LUNs of one target or of all targets, or a single LUN.
pub(super) struct Group {
    /// `None` for all targets.
    pub(super) target: Option<IscsiName>,
    /// How messages name the group.
    pub(super) subject: String,
    /// Every LUN, whether or not it can have snapshots.
    pub(super) luns: Vec<Named>,
    /// The writable LUNs that can have snapshots. One that several targets export appears once.
    pub(super) members: Vec<Member>,
    /// One error for each writable LUN that cannot have snapshots, and so is not in `members`.
    pub(super) excluded: Vec<ApiError>,
    /// The LUNs that are missing from `members` because their snapshots are unknown.
    pub(super) unreadable: Hung,
}

/// The writable LUNs whose snapshots are unknown because their storage hangs.
pub(super) type Hung = BTreeMap<LunAddress, ApiError>;

fn luns_of(inventory: &Inventory, target: Option<&IscsiName>) -> Vec<Named> {
    inventory.named_where(|at| target.is_none_or(|target| at.target == *target))
}

pub(super) fn is_writable(named: &Named) -> bool {
    !named.lun.disk.geometry().read_only
}

/// Finds the writable LUNs for which reading the snapshot catalog times out. Blocks.
pub(super) fn hung(inventory: &Inventory, target: Option<&IscsiName>) -> Hung {
    let start = |named: Named| {
        let call = Call::start(&named.lun.path, named.lun.disk.storage(), |image| {
            bounded::ping(image);
            drop(Catalog::load(image));
        });
        (named, call)
    };
    let luns = luns_of(inventory, target).into_iter().filter(is_writable);
    let calls: Vec<_> = luns.filter(|named| obstacle(named).is_none()).map(start).collect();
    let failed =
        |(named, call): (Named, Call<()>)| Some((named.address(), unread(&named, call.wait().err()?)));
    calls.into_iter().filter_map(failed).collect()
}

fn unread(named: &Named, reason: impl std::fmt::Display) -> ApiError {
    ApiError::storage(format!("LUN {}: cannot read its snapshots: {reason}", named.name()))
}

impl Group {
    /// Collects the LUNs of `target`, or of all targets. If `settles` is set, first resolves any snapshot
    /// transactions left pending by an error. Blocks, but not on the LUNs that are `hung`.
    pub(super) fn load(
        maintenance: &Maintenance,
        target: Option<IscsiName>,
        hung: Hung,
        settles: bool,
    ) -> Result<Self, ApiError> {
        let (mut members, mut excluded, mut seen) = (Vec::new(), Vec::new(), BTreeSet::new());
        let Maintenance { inventory, parents, .. } = maintenance;
        let luns = luns_of(inventory, target.as_ref());
        for named in luns.iter().filter(|named| is_writable(named) && seen.insert(named.lun.naa)) {
            match Member::check(named) {
                Ok(()) if hung.contains_key(&named.address()) => {}
                Ok(()) => members.push(named.clone()),
                Err(refusal) => excluded.push(refusal),
            }
        }
        if settles {
            members.iter().try_for_each(|named| settle(&named.lun.path))?;
        }
        let members = members.into_iter().map(|named| Member::load(named, parents));
        let subject = target.as_ref().map_or("the server".into(), |target| format!("target {target}"));
        Ok(Self {
            target,
            subject,
            luns,
            members: members.collect::<Result<_, _>>()?,
            excluded,
            unreadable: hung,
        })
    }

    /// Collects the LUNs of `target` for a listing. One that is `hung`, or has a damaged catalog, does not affect
    /// the others. Blocks.
    pub(super) fn survey(maintenance: &Maintenance, target: IscsiName, hung: &Hung) -> Self {
        let (mut members, mut unreadable, mut seen) = (Vec::new(), Hung::new(), BTreeSet::new());
        let luns = luns_of(&maintenance.inventory, Some(&target));
        let can_have = |named: &&Named| is_writable(named) && obstacle(named).is_none();
        for named in luns.iter().filter(can_have).filter(|named| seen.insert(named.lun.naa)) {
            let load =
                || Member::load(named.clone(), &maintenance.parents).map_err(|error| unread(named, error));
            match hung.get(&named.address()).cloned().map_or_else(load, Err) {
                Ok(member) => members.push(member),
                Err(error) => _ = unreadable.insert(named.address(), error),
            }
        }
        let subject = format!("target {target}");
        Self { target: Some(target), subject, luns, members, excluded: Vec::new(), unreadable }
    }

    /// Collects the LUNs for a read-only request, without resolving pending transactions.
    pub(super) fn inspect(maintenance: &Maintenance, target: Option<IscsiName>) -> Result<Self, ApiError> {
        let hung = hung(&maintenance.inventory, target.as_ref());
        Self::load(maintenance, target, hung, false)
    }

    /// Builds a `Group` of this LUN alone. Its image must be a writable file, or an RBD image.
    pub(super) fn alone(named: Named, parents: &ParentFolders) -> Result<Self, ApiError> {
        let mut members = Vec::new();
        if !named.lun.is_rbd() {
            let (image, _) = online::writable(&named.lun)?;
            // A transaction would leave a catalog next to a device node.
            new_file::place_of(&image.spec.path)
                .map_err(|error| ApiError::conflict(Code::Unsupported, error))?;
            settle(&image.spec.path)?;
            members.push(Member::load(named.clone(), parents)?);
        }
        let (target, subject) = (Some(named.target.clone()), format!("LUN {}", named.name()));
        Ok(Self {
            target,
            subject,
            luns: vec![named],
            members,
            excluded: Vec::new(),
            unreadable: Hung::new(),
        })
    }

    pub(super) fn refuse_unreadable(&self) -> Result<(), ApiError> {
        self.unreadable.values().next().cloned().map_or(Ok(()), Err)
    }

    /// Whether `members` includes every LUN that was snapshotted together under `name`.
    pub(super) fn has_all_of(&self, name: &str) -> bool {
        let entries: Vec<_> = self.entries(name).map(|(_, entry)| entry).collect();
        let is_whole =
            |entry: &&Entry| entries.iter().filter(|other| other.set == entry.set).count() >= entry.luns;
        !entries.is_empty() && entries.iter().all(is_whole)
    }

    pub(super) fn entries<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a Member, &'a Entry)> {
        self.members.iter().filter_map(move |member| Some((member, member.catalog.entry(name)?)))
    }

    /// The LUNs that have the snapshot `name`, or may have it.
    pub(super) fn having(&self, name: &str) -> Vec<Named> {
        let unknown = self.luns.iter().filter(|named| self.unreadable.contains_key(&named.address()));
        self.entries(name).map(|(member, _)| &member.named).chain(unknown).cloned().collect()
    }

    /// Whether LUNs got the name `name` at different times, so that it stands for no single instant.
    pub(super) fn is_partial(&self, name: &str) -> bool {
        let mut sets = self.entries(name).map(|(_, entry)| entry.set);
        sets.next().is_some_and(|first| sets.any(|set| set != first || set == 0 || set == OFFLINE))
    }

    /// The snapshot to revert to if the user does not name one.
    pub(super) fn current(&self) -> Result<String, ApiError> {
        self.refuse_unreadable()?;
        let names: BTreeSet<_> = self.members.iter().filter_map(|member| member.current()).collect();
        let mut names = Vec::from_iter(names);
        if names.len() > 1 {
            let (subject, names) = (&self.subject, names.join(", "));
            return Err(ApiError::conflict(
                Code::Ambiguous,
                format!("{subject} has several current snapshots: {names}"),
            )
            .advise("name one"));
        }
        names.pop().ok_or_else(|| ApiError::absent(format!("{} has no current snapshot", self.subject)))
    }

    /// Keeps only the LUNs that have the snapshot `name`. Fails if the snapshot belongs to a different disk
    /// that had the same file name.
    pub(super) fn select(&mut self, name: &str) -> Result<(), ApiError> {
        if !self.has_all_of(name) {
            self.refuse_unreadable()?;
        }
        self.members.retain(|member| member.catalog.entry(name).is_some());
        if self.members.is_empty() {
            return Err(ApiError::absent(format!("{} has no snapshot {name}", self.subject)));
        }
        match self.members.iter().find(|member| Tree::of(member).is_foreign(name)) {
            Some(member) => Err(member.refused(ApiError::conflict(Code::NotRecorded, format!(
                "snapshot {name} was taken of another disk that had the name {}, or its parent has been changed. \
                 In the first case you can clone {}; otherwise remove that file",
                member.image.display(),
                file_of(&member.image, name).display())))),
            None => Ok(()),
        }
    }

    /// Fails if only the name of a file makes it the snapshot `name`.
    pub(super) fn refuse_unrecorded(&self, name: &str) -> Result<(), ApiError> {
        match self.entries(name).find(|(member, _)| !member.is_recorded(name)) {
            Some((member, _)) => {
                Err(member.refused(VolumeError::NotRecordedSnapshot(file_of(&member.image, name))))
            }
            None => Ok(()),
        }
    }

    /// What a dry run says about a change that has `effect` on the `members`, and rewrites their images.
    fn preview(&self, inventory: &Inventory, effect: &str) -> Preview {
        let preview = Preview::of_disks(inventory, self.members.iter().map(|member| &member.named), effect);
        Preview {
            modified: self.members.iter().map(|member| member.image.to_path_buf()).collect(),
            ..preview
        }
    }

    fn files_of(&self, name: &str) -> Vec<PathBuf> {
        self.members.iter().map(|member| file_of(&member.image, name)).collect()
    }

    fn refuse_too_many(&self) -> Result<(), ApiError> {
        if self.members.len() > LUNS_MAX {
            let cause = format!("a snapshot covers at most {LUNS_MAX} LUNs");
            return Err(
                ApiError::conflict(Code::LimitReached, cause).or(Remedy::field("choose some", "target"))
            );
        }
        Ok(())
    }

    /// Flushes the LUNs before the transaction, so that no LUN has its I/O paused while another LUN writes
    /// back a large cache.
    fn flush(&self) {
        let luns = self.members.iter().map(|member| &member.named.lun).collect();
        // Ignore a failed flush here: it fails again in the transaction.
        parallel_map(luns, |lun| drop(lun.disk.flush()));
    }

    /// Reports a change to the `members`.
    pub(super) fn changed(&self, name: String) -> SnapshotChanged {
        let units: BTreeSet<_> = self.members.iter().map(|member| member.named.lun.naa).collect();
        self.report(name, &|named| units.contains(&named.lun.naa))
    }

    pub(super) fn report(&self, name: String, is_changed: &dyn Fn(&Named) -> bool) -> SnapshotChanged {
        let (changed, unchanged): (Vec<_>, Vec<_>) = self.luns.iter().partition(|named| is_changed(named));
        SnapshotChanged {
            target: self.target.as_ref().map(ToString::to_string),
            name,
            luns: changed.iter().filter(|_| self.target.is_some()).map(|named| named.number).collect(),
            changed: changed.into_iter().map(Named::name).collect(),
            unchanged: unchanged.into_iter().map(Named::name).collect(),
        }
    }

    /// Lists the snapshots of a group that holds the LUNs of `target`.
    pub(super) fn describe(&self, target: &IscsiName, changes: &Locks) -> Vec<TargetSnapshot> {
        let mut snapshots: Vec<TargetSnapshot> = Vec::new();
        let trees: Vec<_> = self.members.iter().map(|member| Tree::of(member)).collect();
        for Entry { name, created, .. } in self.members.iter().flat_map(|member| &member.catalog.snapshots) {
            if snapshots.iter().any(|known| known.name == *name) {
                continue;
            }
            let file = |(member, _): (&Member, _)| {
                let path = file_of(&member.image, name);
                let disk_usage = host::disk_usage(&path).unwrap_or(0);
                SnapshotFile { number: member.named.number, path, disk_usage }
            };
            let merge = |scope| changes.progress(&Job::Merge(scope, name.clone()));
            let progress = merge(Some(target.clone())).or_else(|| merge(None)).map(|it| it.fraction());
            let is_deleting = progress.is_some() || self.entries(name).any(|(_, entry)| entry.deleting);
            let state = match self.is_partial(name) {
                _ if is_deleting => "deleting",
                _ if trees.iter().any(|tree| tree.is_foreign(name)) => "foreign",
                true => "partial",
                false => "complete",
            };
            snapshots.push(TargetSnapshot {
                target: target.to_string(),
                name: name.clone(),
                created: *created,
                parent: trees.iter().find_map(|tree| tree.parent(name)).map(Into::into),
                state: state.into(),
                current: !is_deleting
                    && self.entries(name).all(|(member, _)| member.current().as_ref() == Some(name)),
                progress,
                files: self.entries(name).map(file).collect(),
            });
        }
        snapshots.sort_by_key(|snapshot| snapshot.created);
        snapshots
    }

    /// Takes the snapshot `name`. `luns` is what the catalogs record as [`Entry::luns`].
    pub(super) async fn create(
        &self,
        maintenance: &Maintenance,
        name: &str,
        luns: usize,
        mode: Mode,
    ) -> Result<model::Outcome<()>, ApiError> {
        self.refuse_too_many()?;
        for member in &self.members {
            member.may_snapshot(name).map_err(|reason| member.refused(reason))?;
        }
        let event = format!("snapshot {name} created");
        if mode.dry_run {
            return Ok(Preview {
                created: self.files_of(name),
                ..self.preview(&maintenance.inventory, &event)
            }
            .into());
        }
        self.flush();
        let action = Action::Create { name: name.into(), luns, created: HostEnvironment.unix_time() };
        let work = std::iter::repeat(replace::create);
        transact(maintenance, &self.members, action, MediumChange::Same, &event, work)
            .await
            .map(model::Outcome::Done)
    }

    /// Reverts to the snapshot `name`, or to each image's parent if `name` is `None`.
    pub(super) async fn revert(
        &self,
        maintenance: &Maintenance,
        name: Option<&str>,
        force: bool,
        mode: Mode,
    ) -> Result<model::Outcome<()>, ApiError> {
        self.refuse_too_many()?;
        let mut work = Vec::new();
        for member in &self.members {
            let server = maintenance.inventory.server.clone();
            let LunAddress { target, number } = member.named.address();
            server.may_replace_content(&target, number, force)?;
            // The transaction makes this check itself.
            if mode.dry_run {
                online::refuse_displaced(&member.named.lun).map_err(|error| member.named.refused(error))?;
            }
            let snapshot = name.map(|name| file_of(&member.image, name));
            work.push(move |lun: &PreparedLun, parents: &Arc<ParentFolders>, participant| {
                replace::revert(lun, parents, participant, snapshot, || {
                    server.end_claims(&target, number).map_err(|error| VolumeError::Claims(error.into()))
                })
            });
        }
        let event = name.map_or("reset to its parent".into(), |name| format!("reverted to snapshot {name}"));
        if mode.dry_run {
            return Ok(self
                .preview(&maintenance.inventory, &format!("{event}, which discards all later writes"))
                .into());
        }
        self.flush();
        let change = MediumChange::Replaced { force };
        transact(maintenance, &self.members, Action::Revert, change, &event, work)
            .await
            .map(model::Outcome::Done)
    }

    pub(super) async fn delete(
        mut self,
        maintenance: &Maintenance,
        change: &Lock<'_>,
        name: String,
        mode: Mode,
    ) -> Result<model::Outcome<SnapshotChanged>, ApiError> {
        self.select(&name)?;
        self.refuse_too_many()?;
        let mut dependents = Dependents::default();
        let plan = |member: &Member| {
            delete::plan(member, &name, &mut dependents, &maintenance.parents)
                .map_err(|reason| member.refused(reason))
        };
        let plans = self.members.iter().map(plan).collect::<Result<Vec<_>, _>>()?;
        let merges: Vec<_> = self.members.iter().map(|member| &*member.named.lun).zip(&plans).collect();
        delete::check_readers(&merges, &maintenance.inventory.served(), &maintenance.parents)
            .and_then(|()| delete::check_space(&merges, &maintenance.parents))
            .map_err(|error| ApiError::from(error).and("nothing was changed"))?;
        let event = format!("snapshot {name} deleted");
        if mode.dry_run {
            return Ok(Preview {
                removed: self.files_of(&name),
                ..self.preview(&maintenance.inventory, &event)
            }
            .into());
        }
        let progress = change.report_progress(Job::Merge(self.target.clone(), name.clone()));
        change.narrow(self.members.iter().flat_map(|member| member.named.touched()).collect());
        let work = plans.into_iter().map(|plan| {
            let progress = progress.clone();
            move |lun: &PreparedLun, parents: &Arc<ParentFolders>, participant| {
                delete::run(lun, parents, participant, plan, &progress)
            }
        });
        let work: Vec<_> = work.collect();
        self.flush();
        let action = Action::Delete { name: name.clone() };
        transact(maintenance, &self.members, action, MediumChange::Same, &event, work).await?;
        Ok(model::Outcome::Done(self.changed(name)))
    }
}

/// Runs `action` on all `members` as one transaction. Each closure in `work` changes one LUN, and calls
/// `commit` while that LUN's I/O is paused.
fn transact<W>(
    maintenance: &Maintenance,
    members: &[Member],
    action: Action,
    change: MediumChange,
    event: &str,
    work: impl IntoIterator<Item = W>,
) -> impl Future<Output = Result<(), ApiError>>
where
    W: FnOnce(&PreparedLun, &Arc<ParentFolders>, Participant) -> Result<(), VolumeError> + Send + 'static,
{
    let work = work.into_iter().take(members.len()).map(|work| Box::new(work) as Box<Part>).collect();
    transact_boxed(maintenance, members, action, change, event, work)
}

type Part = dyn FnOnce(&PreparedLun, &Arc<ParentFolders>, Participant) -> Result<(), VolumeError> + Send;

/// Not generic, so that it is compiled once.
async fn transact_boxed(
    maintenance: &Maintenance,
    members: &[Member],
    action: Action,
    change: MediumChange,
    event: &str,
    work: Vec<Box<Part>>,
) -> Result<(), ApiError> {
    let volumes: Vec<&Volume> = members.iter().map(Deref::deref).collect();
    if !matches!(action, Action::Create { .. }) {
        space::use_reserves(&volumes.iter().map(|volume| &*volume.image).collect::<Vec<_>>());
    }
    let Some(coordinator) = volumes.first() else { return Ok(()) };
    let transaction = Transaction::new(coordinator, volumes.len()).map_err(ApiError::failed)?;
    let run = |named, work| take_part(maintenance, named, change, work);
    let mut failures = match transaction.prepare(&volumes, &action) {
        Ok(participants) => {
            let changes = members.iter().zip(work).zip(participants).map(|((member, work), participant)| {
                run(member.named.clone(), Box::new(move |lun, parents| work(lun, parents, participant)))
            });
            join_all(changes).await.into_iter().flatten().collect()
        }
        Err(error) => vec![(Cause::Own, error.into())],
    };
    let (outcome, unsettled) = transaction.end(&volumes);
    let is_merged = failures.is_empty() || !matches!(action, Action::Delete { .. });
    if matches!(outcome, Some(Outcome::Committed)) && is_merged {
        report(maintenance, members, event);
    }
    members.iter().for_each(|member| space::keep_reserve(&member.image, online::is_child(&member.named.lun)));
    let later = |error| ApiError::failed(format!("{error}; the next snapshot command or restart cleans up"));
    let unsettled = unsettled.into_iter().map(later);
    // If the transaction committed, only warn about a failed cleanup, because the action is already
    // complete and durable. The exception is a snapshot deletion, where a failed cleanup is an error.
    if matches!(outcome, Some(Outcome::Committed)) && !matches!(action, Action::Delete { .. }) {
        unsettled.for_each(|error| tracing::warn!("{error}"));
    } else {
        failures.extend(unsettled.map(|error| (Cause::Own, error)));
    }
    // Report the root cause first.
    failures.sort_by_key(|(cause, _)| *cause != Cause::Own);
    let Some(((_, first), others)) = failures.split_first() else { return Ok(()) };
    let others = others.iter().filter(|(cause, _)| *cause != Cause::OtherLun);
    let mut reasons = vec![&*first.refusal.cause];
    reasons.extend(others.map(|(_, error)| &*error.refusal.cause));
    reasons.extend(match (outcome, action) {
        (Some(Outcome::InDoubt(_)), _) => None,
        (Some(Outcome::Committed), Action::Delete { .. }) => Some(
            "the snapshot is deleted and the LUNs keep their data; repeat the command to finish the merge",
        ),
        (Some(Outcome::Committed), _) => Some("the operation took effect on all LUNs"),
        _ => Some("the operation took effect on no LUN"),
    });
    Err(ApiError::new(first.status, Refusal { cause: reasons.join("; "), ..first.refusal.clone() }))
}

/// Records one event for a change to all `members`.
fn report(maintenance: &Maintenance, members: &[Member], event: &str) {
    let targets = BTreeSet::from_iter(members.iter().map(|member| member.named.target.to_string()));
    let (subject, text) = match (members, targets.len()) {
        ([only], _) => (only.named.name(), event.into()),
        (_, 1) => (targets.into_iter().collect(), format!("{} LUNs: {event}", members.len())),
        (_, count) => (String::new(), format!("{} LUNs of {count} targets: {event}", members.len())),
    };
    maintenance.inventory.server.events().record(EventKind::Configuration, subject, "", text);
}

/// Runs one LUN's part of a transaction, and returns its failure.
async fn take_part(
    maintenance: &Maintenance,
    named: Named,
    change: MediumChange,
    work: Box<Work>,
) -> Option<(Cause, ApiError)> {
    // The server returns only the text of the error.
    let (sender, cause) = mpsc::channel();
    let work =
        move |lun: &_, parents: &_| work(lun, parents).inspect_err(|error| _ = sender.send(Cause::of(error)));
    // The transaction has one event for all LUNs.
    let error = maintenance.change_as(&named, change, false, "", Box::new(work)).await.err()?;
    Some((cause.try_recv().unwrap_or(Cause::Own), error))
}
