//! Removes backups.
//!
//! An image that a remaining backup still reads stays as a *layer*. [`layers`] then merges it with its child, which
//! frees what the child has overwritten. The remaining backups are complete after every step.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::PathBuf;

use jiff::tz::TimeZone;
use serde::Serialize;

use super::directory::Directory;
use super::error::{BackupError, at, named};
use super::manifest::{Image, Manifest, SavedLun};
use super::retention::{self, Entry, Policy, Reason};
use super::verify::Checker;
use super::{Observer, files, layers};
use crate::backend::file::{HostFile, HostFileError, host_children};
use crate::image::{Access, Format};
use crate::volume::rules::dependents::Dependents;

/// Which backups to remove.
pub enum Choice<'a> {
    /// With designators, only the backups of the lab that serves those disks are considered.
    Keep(Policy, Option<&'a BTreeSet<String>>),
    Remove(&'a [u64]),
}

/// What `prune` removes and keeps.
#[derive(Default, Serialize)]
pub struct Plan {
    pub removed: BTreeSet<u64>,
    /// The backups that a rule keeps, the oldest first.
    pub kept: Vec<Kept>,
    /// Remarks for the user.
    pub notes: Vec<String>,
    /// The designators of the disks that stay in each backup that loses others.
    #[serde(skip)]
    reduced: BTreeMap<u64, BTreeSet<String>>,
}

#[derive(Serialize)]
pub struct Kept {
    pub number: u64,
    pub created: u64,
    pub reasons: BTreeSet<Reason>,
    /// The images for which it is kept. Empty if it is kept for every disk that has not been deleted.
    pub only_for: Vec<String>,
}

impl Plan {
    /// Changes nothing.
    pub fn of(directory: &Directory, choice: &Choice<'_>) -> Result<Self, BackupError> {
        let numbers = match choice {
            Choice::Keep(policy, served) => return Ok(Self::by_rules(directory, policy, *served)),
            Choice::Remove(numbers) => numbers,
        };
        let mut plan = Self { removed: numbers.iter().copied().collect(), ..Self::default() };
        for &number in &plan.removed {
            match directory.backups().find(|(own, _)| *own == number) {
                None => {
                    return Err(BackupError::Absent { path: directory.path.clone(), number: Some(number) });
                }
                Some((_, Ok(_))) => {}
                Some((_, Err(_))) => plan.notes.push(format!(
                    "the manifest of backup {number} cannot be read, so its images stay; delete the files \
                     {number}-*.vhdx that belong to it"
                )),
            }
        }
        Ok(plan)
    }

    fn by_rules(directory: &Directory, policy: &Policy, served: Option<&BTreeSet<String>>) -> Self {
        let mut backups = Vec::from_iter(directory.intact().filter(|manifest| manifest.is_backup()));
        if let Some(served) = served {
            retain_lab(&mut backups, served, &directory.history.deleted);
        }
        let mut entries = Vec::new();
        for backup in &backups {
            let disks = backup.luns.iter().map(|lun| &*lun.disk.state.naa).collect();
            entries.push(Entry { number: backup.number, created: backup.created, disks });
        }
        let deleted = &directory.history.deleted;
        let verdicts = retention::decide(&entries, deleted, policy, &TimeZone::system());
        let mut plan = Self::default();
        for backup in backups.into_iter().rev() {
            let number = backup.number;
            let Some(verdict) = verdicts.get(&number) else {
                plan.removed.insert(number);
                continue;
            };
            let is_reason = |lun: &&SavedLun| verdict.disks.contains(&*lun.disk.state.naa);
            let is_for_all = verdict.is_whole()
                && backup.luns.iter().all(|lun| is_reason(&lun) || deleted.contains_key(&lun.disk.state.naa));
            let only_for = backup.luns.iter().filter(|lun| !is_for_all && is_reason(lun));
            let only_for = only_for.map(SavedLun::file_name).collect();
            plan.kept.push(Kept {
                number,
                created: backup.created,
                reasons: verdict.reasons.clone(),
                only_for,
            });
            if !verdict.is_whole() && verdict.disks.len() < backup.luns.len() {
                plan.reduced.insert(number, verdict.disks.iter().map(|naa| (*naa).to_owned()).collect());
            }
        }
        plan
    }

    fn keeps(&self, number: u64, lun: &SavedLun) -> bool {
        !self.removed.contains(&number)
            && self.reduced.get(&number).is_none_or(|disks| disks.contains(&lun.disk.state.naa))
    }

    /// Keeps all of the backup `number` after all.
    fn spare(&mut self, number: u64, reason: &BackupError) {
        self.removed.remove(&number);
        self.reduced.remove(&number);
        self.notes.push(format!("backup {number} stays for now: {reason}"));
    }

    fn changes(&self, number: u64) -> bool {
        self.removed.contains(&number) || self.reduced.contains_key(&number)
    }
}

/// Reduces `backups`, the newest first, to those of the lab that has the disks `served`.
fn retain_lab(backups: &mut Vec<&Manifest>, served: &BTreeSet<String>, deleted: &BTreeMap<String, u64>) {
    let mut own_disks = served.clone();
    let mut own_numbers = BTreeSet::new();
    let mut other_targets = BTreeSet::new();
    for backup in backups.iter().copied() {
        let disks = Vec::from_iter(backup.luns.iter().map(|lun| &lun.disk));
        if disks.iter().any(|disk| own_disks.contains(&disk.state.naa)) {
            own_numbers.insert(backup.number);
            own_disks.extend(disks.iter().map(|disk| disk.state.naa.clone()));
        } else if disks.iter().any(|disk| !deleted.contains_key(&disk.state.naa)) {
            other_targets.extend(disks.iter().map(|disk| disk.target()));
        }
    }
    // A backup of deleted disks alone shares no disk with any lab. It stays if it may be another lab's.
    let is_unclaimed = |lun: &SavedLun| {
        deleted.contains_key(&lun.disk.state.naa) && !other_targets.contains(lun.disk.target())
    };
    backups.retain(|backup| own_numbers.contains(&backup.number) || backup.luns.iter().all(is_unclaimed));
}

/// Removes the backups that `choice` selects.
pub fn prune(
    directory: &mut Directory,
    choice: &Choice<'_>,
    observer: Observer<'_>,
) -> Result<Plan, BackupError> {
    let mut plan = Plan::of(directory, choice)?;
    let mut checker = Checker::new(observer);
    let is_by_rules = matches!(choice, Choice::Keep(..));
    check_readable(directory, &plan)?;
    let mut dependents = Dependents::default();
    while let Some((number, error)) = first_in_use(directory, &plan, &mut dependents) {
        if !is_by_rules || !plan.changes(number) {
            return Err(error);
        }
        plan.spare(number, &error);
    }
    check_kept(directory, &plan, is_by_rules, &mut checker)?;
    directory.use_reserve();
    let mut work = || {
        sweep(directory, &plan)?;
        // A merge can make room for another, or finish what has stood in its way.
        loop {
            let before = directory.layers().len();
            let needed = needed_files(directory, &Plan::default());
            let notes = layers::merge_all(directory, &needed, &mut checker, observer)?;
            sweep(directory, &Plan::default())?;
            if directory.layers().len() == before {
                return Ok::<_, BackupError>(notes);
            }
        }
    };
    let done = work().inspect_err(|_| drop(directory.remove_garbage()));
    directory.keep_reserve();
    match done {
        Ok(notes) => plan.notes.extend(notes),
        Err(error) if error.is_out_of_space() => {
            return Err(BackupError::NoSpaceToPrune(directory.path.clone()));
        }
        Err(error) => return Err(error),
    }
    Ok(plan)
}

/// A kept backup with an unreadable manifest may be based on any earlier one.
fn check_readable(directory: &Directory, plan: &Plan) -> Result<(), BackupError> {
    let mut is_after_change = false;
    for (&number, manifest) in &directory.manifests {
        match manifest {
            _ if plan.changes(number) => is_after_change = true,
            Ok(manifest) => is_after_change |= !manifest.layers.is_empty(),
            Err(reason) if is_after_change => {
                let source = Box::new(BackupError::Named(reason.clone().into()));
                return Err(BackupError::KeptIsDamaged { numbers: vec![number], source });
            }
            Err(_) => {}
        }
    }
    Ok(())
}

/// Finds a file that is to be removed or merged, but that something other than a backup uses. Also returns the
/// manifest that lists it.
fn first_in_use(
    directory: &Directory,
    plan: &Plan,
    dependents: &mut Dependents,
) -> Option<(u64, BackupError)> {
    let mut listed_in = BTreeMap::new();
    let mut kept = HashSet::new();
    for manifest in directory.intact() {
        kept.extend(kept_images(manifest, plan).map(|image| directory.path_of(manifest, image)));
        for image in manifest.images() {
            listed_in.entry(directory.path_of(manifest, image)).or_insert(manifest.number);
        }
    }
    let own = Vec::from_iter(listed_in.keys().cloned());
    let needed = needed_files(directory, plan);
    for (path, &number) in listed_in.iter().filter(|(path, _)| !kept.contains(*path)) {
        // No child could use a damaged image as its parent.
        let Ok(id) = host_children::identity_at(path, Format::Vhdx) else { continue };
        if let Err(error) = dependents.protect_children(path, Format::Vhdx, id, &own) {
            return Some((number, at(path)(error.against_removal())));
        }
        // A needed image stays as a layer for as long as it is open.
        if !needed.contains(path)
            && let Err(in_use @ HostFileError::InUse { .. }) = HostFile::open(path, Access::ReadWrite)
        {
            return Some((number, named(in_use)));
        }
    }
    None
}

/// The LUNs of `manifest` that `plan` keeps, and their golden images.
fn kept_images<'a>(manifest: &'a Manifest, plan: &Plan) -> impl Iterator<Item = Image<'a>> + use<'a> {
    let luns = Vec::from_iter(manifest.luns.iter().filter(|lun| plan.keeps(manifest.number, lun)));
    let goldens = manifest.goldens_of(luns.iter().filter_map(|lun| lun.golden.as_ref()));
    luns.into_iter().map(Image::Lun).chain(goldens.into_iter().map(Image::Golden))
}

/// Verifies the backups that stay: all if rules remove old ones, and otherwise those that lose a parent.
fn check_kept(
    directory: &Directory,
    plan: &Plan,
    is_by_rules: bool,
    checker: &mut Checker<'_>,
) -> Result<(), BackupError> {
    let loses_base = |image: Image<'_>| image.base().is_some_and(|(base, _)| plan.changes(base));
    let mut checks_all = is_by_rules && !(plan.removed.is_empty() && plan.reduced.is_empty());
    let mut numbers = Vec::new();
    let mut first_damage = None;
    for backup in directory.manifests.values().flatten() {
        if !checks_all && !backup.images().any(loses_base) {
            continue;
        }
        let mut kept = backup.luns.iter().filter(|lun| plan.keeps(backup.number, lun));
        match kept.try_for_each(|lun| checker.lun(directory, backup, lun)) {
            Ok(()) => {}
            Err(error @ (BackupError::Interrupted | BackupError::Unchecked(_))) => return Err(error),
            Err(error) => {
                // Later backups may be based on this one, and the advice must name them too.
                checks_all = true;
                numbers.push(backup.number);
                first_damage.get_or_insert(error);
            }
        }
    }
    first_damage.map_or(Ok(()), |error| Err(BackupError::KeptIsDamaged { numbers, source: Box::new(error) }))
}

/// The files that the remaining backups read. A chain that is broken already needs none.
fn needed_files(directory: &Directory, plan: &Plan) -> HashSet<PathBuf> {
    let mut needed = HashSet::new();
    for backup in directory.intact() {
        for image in kept_images(backup, plan) {
            needed.extend(directory.links(backup, image).map_while(Result::ok).map(|link| link.path));
        }
    }
    needed
}

/// Takes out of the backups what `plan` does not keep, and deletes the files that no backup reads any more.
fn sweep(directory: &mut Directory, plan: &Plan) -> Result<(), BackupError> {
    let needed = needed_files(directory, plan);
    let is_needed = |manifest: &Manifest, lun: &SavedLun| {
        needed.contains(&directory.image_path(manifest.number, &lun.disk.name))
    };
    // Children go before their parents. Whole manifests go first where they can, as that needs no free space.
    let mut first = Vec::new();
    let mut later = Vec::new();
    let mut parents_of_later = BTreeSet::new();
    for (&number, manifest) in directory.manifests.iter().rev() {
        let Ok(manifest) = manifest else {
            first.extend(plan.removed.get(&number));
            continue;
        };
        let mut luns = manifest.luns.iter().chain(&manifest.layers);
        if !parents_of_later.contains(&number) && !luns.any(|lun| is_needed(manifest, lun)) {
            first.push(number);
        } else {
            parents_of_later.extend(manifest.images().filter_map(|image| Some(image.base()?.0)));
            later.push(manifest.clone());
        }
    }
    directory.remove(&first)?;
    later.into_iter().try_for_each(|manifest| reduce(directory, manifest, plan, &needed))
}

/// Leaves in `manifest` the LUNs that `plan` keeps, and the layers that are `needed`.
fn reduce(
    directory: &mut Directory,
    mut manifest: Manifest,
    plan: &Plan,
    needed: &HashSet<PathBuf>,
) -> Result<(), BackupError> {
    let number = manifest.number;
    let is_needed = |directory: &Directory, lun: &SavedLun| {
        needed.contains(&directory.image_path(number, &lun.disk.name))
    };
    if !manifest.luns.iter().chain(&manifest.layers).any(|lun| is_needed(directory, lun)) {
        return directory.remove(&[number]);
    }
    if plan.changes(number) {
        let leaving = Vec::from_iter(manifest.luns.extract_if(.., |lun| !plan.keeps(number, lun)));
        manifest.layers.extend(leaving);
        manifest.restrict_config()?;
        directory.update(manifest.clone())?;
    }
    // The manifest lists these files until they are gone.
    let unneeded = Vec::from_iter(manifest.layers.extract_if(.., |lun| !is_needed(directory, lun)));
    if unneeded.is_empty() {
        return Ok(());
    }
    for lun in unneeded {
        files::remove_image(&directory.image_path(number, &lun.disk.name))?;
    }
    let of_luns = manifest.luns.iter().chain(&manifest.layers).filter_map(|lun| lun.golden.as_ref());
    let goldens = Vec::from_iter(manifest.goldens_of(of_luns).into_iter().cloned());
    for golden in manifest.goldens.iter().filter(|golden| goldens.iter().all(|kept| kept.id != golden.id)) {
        directory.remove_golden(&golden.id, Some(number))?;
    }
    manifest.goldens = goldens;
    directory.sync()?;
    directory.update(manifest)
}
