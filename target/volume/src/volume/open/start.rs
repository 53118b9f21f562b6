//! Opens all LUNs of a `ServeSpec`: the last step before the engine starts.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lunkeep_common::name::{IscsiName, TargetPort};

use super::check::{images_of, parents_of, place_of, same_as_of};
use super::duplicates::Seen;
#[cfg(feature = "cli")]
use super::numbers;
#[cfg(feature = "cli")]
use super::rbd;
use super::{Opener, PendingLun, log_close};
use crate::image::Access;
use crate::image::disk::is_out_of_space;

use crate::refusal::Explain as _;
use crate::server::config::PortalConfig;
#[cfg(feature = "cli")]
use crate::settings::ceph::refused;
use crate::settings::lun::LunSettings;
use crate::settings::model::{LunSource, ServeSpec, TargetSpec};
use crate::settings::name;
use crate::settings::paths::{is_rbd, real_name};
use crate::settings::spec::LunAddress;
use crate::store::{LunFolder, PortNumbers, StoreError};
use crate::volume::create::created::CreatedImage;
use crate::volume::error::{LunError, PrepareError};
use crate::volume::lun::{FailedLun, FailedLuns, Prepared, PreparedLun, PreparedTarget};
use crate::volume::parallel::parallel_map;

impl Prepared {
    /// Opens all images and state directories of `spec`. Also returns the LUNs that failed, and are
    /// optional or lack space.
    ///
    /// # Errors
    /// Returns the first error, or all refusals, with everything closed again and the new images removed.
    pub fn open_all(spec: &ServeSpec) -> Result<(Self, FailedLuns), LunError> {
        let opener = Opener::new(&spec.state, &parents_of(spec)?, Seen::default());
        let mut start = Start {
            spec,
            opener,
            open: Vec::new(),
            created: Vec::new(),
            tolerated: Tolerated { spec, luns: Vec::new(), shortage: None },
            failed: FailedLuns::new(),
        };
        match start.targets() {
            Ok((targets, port_numbers)) => {
                let Opener { mut notes, parents, .. } = start.opener;
                notes.extend(keep_numbers(&targets));
                Ok((Self { targets, port_numbers, notes, parents, created: start.created }, start.failed))
            }
            Err(error) => {
                for (_, lun) in start.open {
                    PendingLun::New(lun, None).give_up();
                }
                start.created.iter().rev().for_each(CreatedImage::remove);
                Err(error)
            }
        }
    }
}

/// Adds the RBD LUNs of a gateway to the history of its LUN numbers.
#[cfg(feature = "cli")]
fn record_numbers(spec: &ServeSpec, targets: &[PreparedTarget]) -> Result<(), PrepareError> {
    let record = |target: &PreparedTarget| {
        let Some(first) = target.luns.values().find(|lun| lun.is_rbd()) else { return Ok(()) };
        let recorded =
            numbers::record(spec, (&target.name, &target.access), &target.luns, numbers::Recording::Export);
        recorded.map_err(|error| refused(&first.image().spec, error).into())
    };
    parallel_map(targets.iter().collect(), record).into_iter().collect()
}

/// Open LUNs whose state could not be written.
type LunErrors = Vec<(Arc<PreparedLun>, PrepareError)>;

/// A LUN's position in the configuration.
#[derive(Clone, Copy)]
pub(super) struct Slot {
    /// The index of its target.
    pub(super) target: usize,
    pub(super) number: u16,
}

/// The state that accumulates while LUNs are opened.
struct Start<'a> {
    spec: &'a ServeSpec,
    opener: Opener<'a>,
    open: Vec<(Slot, Arc<PreparedLun>)>,
    created: Vec<CreatedImage>,
    tolerated: Tolerated<'a>,
    failed: FailedLuns,
}

/// The LUNs that have failed without failing the start, before their target's name is known.
struct Tolerated<'a> {
    spec: &'a ServeSpec,
    luns: Vec<(Slot, FailedLun)>,
    /// The first error of a required LUN that lacks space. It fails the start only if no LUN is open.
    shortage: Option<LunError>,
}

impl Tolerated<'_> {
    /// Returns `error`, unless the LUN is optional or lacks space.
    fn add(&mut self, slot: Slot, error: LunError) -> Result<(), LunError> {
        let target = &self.spec.targets[slot.target];
        // A LUN without state has no stored name that its target would lose.
        let is_new = |lun: &LunSettings| {
            !lun.path.exists()
                || matches!(LunFolder::peek(&self.spec.state, &lun.path, Access::ReadWrite), Ok(None))
        };
        match target.luns.get(&slot.number) {
            Some(LunSource::Image(lun))
                if is_out_of_space(&error) && (has_name_without(target, slot.number) || is_new(lun)) =>
            {
                self.luns.push((slot, FailedLun::new(lun, error.explain())));
                self.shortage = self.shortage.take().or((!lun.optional).then_some(error));
            }
            _ => self.luns.push((slot, tolerate(target, slot.number, error)?)),
        }
        Ok(())
    }
}

impl<'a> Start<'a> {
    fn targets(&mut self) -> Result<(Vec<PreparedTarget>, PortNumbers), LunError> {
        let spec = self.spec;
        let names: Vec<_> = spec.targets.iter().map(|target| target.name.clone()).collect();
        // A generated name is known only once its LUN is open.
        if names.iter().all(Option::is_some) {
            same_as_of(spec, &names).try_for_each(|pair| pair.map(drop))?;
        }
        let mut luns: Vec<_> = images_of(spec).collect();
        #[cfg(feature = "cli")]
        let remote = self.take_rbd(&mut luns)?;
        let named: Vec<_> = luns
            .iter()
            .map(|&(slot, lun)| (place_of(&spec.targets[slot.target], slot.number), lun))
            .collect();
        let local =
            self.opener.open_all(&named, &mut |index, error| self.tolerated.add(luns[index].0, error))?;
        // Add every LUN before returning an error, so that all of them are closed.
        let mut outcome = Ok(());
        for (index, opened) in local {
            if let PendingLun::New(lun, created) = opened {
                self.created.extend(created);
                outcome = outcome.and(self.add(luns[index].0, Ok(lun)));
            }
        }
        #[cfg(feature = "cli")]
        for (target, number, lun) in rbd::open_all(remote, &spec.ceph, &spec.state) {
            outcome = outcome.and(self.add(Slot { target, number }, lun.map(Arc::new)));
        }
        outcome?;
        if let Some(shortage) = self.tolerated.shortage.take().filter(|_| self.open.is_empty()) {
            return Err(shortage);
        }

        let mut targets = self.assemble()?;
        let (port_numbers, errors) = number_ports(&targets, &spec.portals)?;
        self.fail_luns(&mut targets, errors)?;
        #[cfg(feature = "cli")]
        record_numbers(spec, &targets)?;
        Ok((targets, port_numbers))
    }

    /// Removes the RBD images from `luns`, and checks all LUN numbers against the history that gateways share.
    #[cfg(feature = "cli")]
    fn take_rbd(
        &mut self,
        luns: &mut Vec<(Slot, &'a LunSettings)>,
    ) -> Result<Vec<(usize, &'a LunSettings, rbd::Export)>, LunError> {
        let spec = self.spec;
        let mut histories = parallel_map(spec.targets.iter().collect(), |it| numbers::predecessors(spec, it));
        let mut remote = Vec::new();
        for (slot, lun) in std::mem::take(luns) {
            let target = &spec.targets[slot.target];
            let history = &mut histories[slot.target];
            let predecessors =
                history.as_mut().ok().and_then(|it| it.remove(&slot.number)).unwrap_or_default();
            let refusal = if is_rbd(&lun.path) {
                history.as_ref().err().map(ToString::to_string)
            } else {
                // The history lists only RBD images, so initiators know that number as a different disk.
                predecessors.first().zip(target.name.as_ref()).map(|(old, name)| old.refusal(name, &lun.path))
            };
            if let Some(reason) = refusal {
                self.tolerated.add(slot, refused(&lun.image(), reason).into())?;
            } else if is_rbd(&lun.path) {
                self.opener.check(lun, &place_of(target, slot.number))?;
                let export = rbd::Export {
                    target: target.name.clone(),
                    number: slot.number,
                    logins: rbd::Logins::new(&target.access),

                    predecessors,
                };
                remote.push((slot.target, lun, export));
            } else {
                luns.push((slot, lun));
            }
        }
        Ok(remote)
    }

    fn add(&mut self, slot: Slot, lun: Result<Arc<PreparedLun>, PrepareError>) -> Result<(), LunError> {
        // Read the stored relative port identifiers now, so that damage to their file counts as a failure of
        // this LUN, not of the whole startup.
        let readable = |lun: Arc<PreparedLun>| {
            lun.folder.port_numbers().inspect_err(|_| log_close(&lun.path, lun.close()))?;
            Ok(lun)
        };
        match lun.and_then(readable) {
            Ok(lun) => self.open.push((slot, lun)),
            Err(error) => self.tolerated.add(slot, error.into())?,
        }
        Ok(())
    }

    /// Groups the open LUNs into named targets, and adds the `same_as` LUNs.
    fn assemble(&mut self) -> Result<Vec<PreparedTarget>, PrepareError> {
        let spec = self.spec;
        let mut luns = vec![BTreeMap::new(); spec.targets.len()];
        for (slot, lun) in &self.open {
            luns[slot.target].insert(slot.number, lun.clone());
        }
        let targets = spec.targets.iter().zip(luns).map(|(target, luns)| prepared(target, luns));
        let mut targets = refuse_same_names(targets.collect::<Result<_, _>>()?)?;
        for (slot, lun) in std::mem::take(&mut self.tolerated.luns) {
            self.add_failed(
                LunAddress { target: targets[slot.target].name.clone(), number: slot.number },
                lun,
            );
        }
        let names: Vec<_> = targets.iter().map(|target| Some(target.name.clone())).collect();
        for (slot, origin) in same_as_of(spec, &names).collect::<Result<Vec<_>, _>>()? {
            let address =
                |slot: Slot| LunAddress { target: targets[slot.target].name.clone(), number: slot.number };
            if let Some(failed) = self.failed.get(&address(origin)).cloned() {
                self.failed.insert(address(slot), failed);
            } else if let Some(lun) = targets[origin.target].luns.get(&origin.number).cloned() {
                targets[slot.target].luns.insert(slot.number, lun);
            }
        }
        Ok(targets)
    }

    fn add_failed(&mut self, address: LunAddress, lun: FailedLun) {
        self.opener.notes.push(format!("LUN {address} is not served: {}", lun.refusal));
        self.failed.insert(address, lun);
    }

    /// Closes the LUNs in `errors`, and removes them from all `targets`. Fails unless they are optional.
    fn fail_luns(&mut self, targets: &mut [PreparedTarget], errors: LunErrors) -> Result<(), LunError> {
        let spec = self.spec;
        for (lun, error) in errors {
            let (mut addresses, mut origin) = (Vec::new(), None);
            for (target, own) in targets.iter_mut().zip(&spec.targets) {
                for (number, _) in target.luns.clone().into_iter().filter(|(_, it)| Arc::ptr_eq(it, &lun)) {
                    target.luns.remove(&number);
                    addresses.push(LunAddress { target: target.name.clone(), number });
                    if matches!(own.luns.get(&number), Some(LunSource::Image(_))) {
                        origin = Some((own, number));
                    }
                }
            }
            // A LUN that targets share can be listed twice.
            let Some((own, number)) = origin else { continue };
            let failed = tolerate(own, number, error.into())?;
            log_close(&lun.path, lun.close());
            self.open.retain(|(_, other)| !Arc::ptr_eq(other, &lun));
            addresses.into_iter().for_each(|address| self.add_failed(address, failed.clone()));
        }
        Ok(())
    }
}

/// Whether the target keeps its name if LUN `number` fails. A generated name is stored in the first LUN's state.
fn has_name_without(target: &TargetSpec, number: u16) -> bool {
    target.name.is_some() || target.luns.keys().next() != Some(&number)
}

/// Returns a `FailedLun` for `error` if the LUN is optional, and `Err(error)` otherwise.
fn tolerate(target: &TargetSpec, number: u16, error: LunError) -> Result<FailedLun, LunError> {
    let has_name = has_name_without(target, number);
    match target.luns.get(&number) {
        Some(LunSource::Image(lun)) if lun.optional && has_name => Ok(FailedLun::new(lun, error.explain())),
        _ => Err(error),
    }
}

fn prepared(
    spec: &TargetSpec,
    luns: BTreeMap<u16, Arc<PreparedLun>>,
) -> Result<PreparedTarget, PrepareError> {
    let target = PreparedTarget::new(name_of(spec, &luns)?, spec.clone());
    Ok(PreparedTarget { luns, ..target })
}

/// The configured name, or the one stored with the identity of the first LUN.
fn name_of(spec: &TargetSpec, luns: &BTreeMap<u16, Arc<PreparedLun>>) -> Result<IscsiName, PrepareError> {
    let proposal = |path: &Path| name::proposal(&name::of_host(), path);
    let first = match (&spec.name, spec.luns.iter().next(), luns.values().next()) {
        (Some(name), ..) => return Ok(name.clone()),
        // The name that the LUN will store once there is space for its state.
        (None, Some((number, LunSource::Image(lun))), _) if !luns.contains_key(number) => {
            return name_from(proposal(&real_name(&lun.path)), PathBuf::new());
        }
        (None, _, None) => return name_from(proposal("".as_ref()), PathBuf::new()),
        (None, _, Some(first)) => first,
    };
    let proposal = proposal(&first.path);
    let kept = first.folder.target_name(&proposal).or_else(|error| postpone(error).map(|()| proposal))?;
    name_from(kept, first.folder.path().into())
}

/// Tolerates a record that lacks space. The next start derives the same content, and stores it.
fn postpone(error: StoreError) -> Result<(), StoreError> {
    if !is_out_of_space(&error) {
        return Err(error);
    }
    tracing::warn!("{error}. The next start tries again");
    Ok(())
}

fn name_from(text: String, folder: PathBuf) -> Result<IscsiName, PrepareError> {
    text.parse().map_err(|source| PrepareError::KeptName { folder, source })
}

fn refuse_same_names(targets: Vec<PreparedTarget>) -> Result<Vec<PreparedTarget>, PrepareError> {
    let mut names = BTreeSet::new();
    match targets.iter().find(|target| !names.insert(&target.name)) {
        Some(target) => Err(PrepareError::SameName(target.name.clone())),
        None => Ok(targets),
    }
}

/// Assigns each target port its relative identifier, and stores it with every LUN that the port exports.
/// Keeps the identifiers of removed ports, because persistent reservation registrations may refer to them.
fn number_ports(
    targets: &[PreparedTarget],
    portals: &[PortalConfig],
) -> Result<(PortNumbers, LunErrors), PrepareError> {
    let groups: BTreeSet<_> = portals.iter().map(|portal| portal.group).collect();
    let ports_of = |target: &PreparedTarget| -> BTreeSet<TargetPort> {
        let port = |&portal_group| TargetPort { name: target.name.clone(), portal_group };
        groups.iter().filter(|group| target.portal_groups.contains(**group)).map(port).collect()
    };
    let served: BTreeSet<TargetPort> = targets.iter().flat_map(ports_of).collect();
    let mut luns: HashMap<*const PreparedLun, (&Arc<PreparedLun>, BTreeSet<TargetPort>)> = HashMap::new();
    for target in targets {
        for lun in target.luns.values() {
            luns.entry(Arc::as_ptr(lun)).or_insert((lun, BTreeSet::new())).1.extend(ports_of(target));
        }
    }
    let mut kept = Vec::new();
    for (lun, ports) in luns.into_values() {
        kept.push((lun, ports, lun.folder.port_numbers()?));
    }
    // Make the result independent of the hash order.
    kept.sort_by_key(|(lun, ..)| lun.naa);
    let known =
        || kept.iter().flat_map(|(.., known)| known.iter()).map(|(port, number)| (port.clone(), number));
    let mut numbers = PortNumbers::default();
    numbers.adopt(known().filter(|(port, _)| served.contains(port)));
    numbers.adopt(known());
    numbers.assign(served.iter().cloned().chain(known().map(|(port, _)| port)))?;
    let keep = |(lun, mut ports, known): (&Arc<PreparedLun>, BTreeSet<TargetPort>, PortNumbers)| {
        ports.extend(known.iter().map(|(port, _)| port.clone()));
        let own = numbers.only(&ports);
        let stored = if own == known { Ok(()) } else { lun.folder.keep_port_numbers(&own).or_else(postpone) };
        stored.err().map(|error| (lun.clone(), error.into()))
    };
    let errors = parallel_map(kept, keep).into_iter().flatten().collect();
    Ok((numbers, errors))
}

/// Records the LUN numbers, and returns a note for each that has changed.
fn keep_numbers(targets: &[PreparedTarget]) -> Vec<String> {
    let luns = targets.iter().flat_map(|target| target.luns.iter().map(move |lun| (target, lun)));
    // A logical unit stores its LUN numbers for all targets in one record. Group by unit, so that only one
    // thread updates each record.
    let mut units: BTreeMap<_, Vec<_>> = BTreeMap::new();
    luns.for_each(|(target, (number, lun))| units.entry(lun.naa).or_default().push((target, *number, lun)));
    let notes = parallel_map(units.into_values().collect(), |mut exports| {
        // A disk with several LUNs in one target is recorded under the first.
        exports.dedup_by_key(|(target, ..)| &target.name);
        exports
            .into_iter()
            .filter_map(|(target, number, lun)| lun.keep_number(&target.name, number))
            .collect::<Vec<_>>()
    });
    notes.into_iter().flatten().collect()
}
