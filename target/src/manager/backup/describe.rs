//! Which LUNs a backup includes, and what it stores about them besides their data.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use lunkeep_common::name::PortalGroupTag;

use super::left_out;
use crate::backend::file::{HostFile, ParentFolders, bounded};
use crate::device::AccessState;
use crate::image::{BlockFile as _, Disk as _, DiskFormat};
use crate::lun::health::State;
use crate::manager::inventory::{Inventory, Named};
use crate::manager::locks::Scope;
use crate::manager::refusal::ApiError;
use crate::refusal::Code;
use crate::server::ServerHandle;
use crate::server::config::PortalConfig;
use crate::settings::lun::LunSettings;
use crate::settings::model::{LunSource, ServeSpec};
use crate::settings::spec::LunAddress;
use crate::store::LunFolder;
use crate::volume::backup::manifest::name_for;
use crate::volume::backup::model::{CaptureRequest, Lab, SavedDisk};
use crate::volume::change::names::check_unmodified;
use crate::volume::lun::PreparedLun;

/// The whole targets and individual LUNs that a backup request includes or excludes.
pub(super) struct Selection {
    only: Vec<Scope>,
    exclude: Vec<Scope>,
}

impl Selection {
    pub(super) fn of(inventory: &Inventory, request: &CaptureRequest) -> Result<Self, ApiError> {
        let scope = |text: &String| match inventory.failed_at(text) {
            Some(address) => Ok(Scope::Lun(address)),
            None if text.contains('/') || text.parse::<u16>().is_ok() => {
                Ok(Scope::Lun(inventory.named(text)?.address()))
            }
            None => inventory.target(Some(text)).map(Scope::Target),
        };
        let scopes = |texts: &[String]| texts.iter().map(scope).collect::<Result<_, ApiError>>();
        Ok(Self { only: scopes(&request.only)?, exclude: scopes(&request.exclude)? })
    }

    pub(super) fn luns(&self, inventory: &Inventory) -> Vec<Named> {
        inventory.named_where(|at| self.has(at))
    }

    pub(super) fn has(&self, lun: &LunAddress) -> bool {
        let covers =
            |scope: &Scope| *scope == Scope::Target(lun.target.clone()) || *scope == Scope::Lun(lun.clone());
        (self.only.is_empty() || self.only.iter().any(covers)) && !self.exclude.iter().any(covers)
    }
}

/// A logical unit that is about to be captured.
pub(super) struct Candidate {
    pub(super) named: Named,
    pub(super) disk: SavedDisk,
}

/// Fails if a LUN's reads would hang, fail or return other data than hosts have written. Blocks for a bounded time.
pub(super) fn check(
    inventory: &Inventory,
    parents: &Arc<ParentFolders>,
    named: &Named,
) -> Result<(), ApiError> {
    let health = inventory.health_of(named)?.report();
    if health.state >= State::Stalled {
        return Err(ApiError::conflict(
            Code::Unhealthy,
            format!("it is {}: {}", health.state.label(), health.reason),
        ));
    }
    let Some(file) = named.lun.image().file.clone() else { return Ok(()) };
    let (lun, parents) = (named.lun.clone(), parents.clone());
    let checked = bounded::call(file.path(), move |path| {
        bounded::ping(path);
        check_unmodified(&lun, &parents)
    });
    checked.flatten().map_err(ApiError::storage)
}

/// Whether the LUN's writes are its only changes. Other clients may write to an NBD export or an RBD image, and a
/// read-only device is not opened exclusively.
pub(super) fn is_tracked(lun: &PreparedLun) -> bool {
    let image = lun.image().clone();
    let is_shared = |file: &Arc<HostFile>| file.is_device() && image.spec.read_only;
    image.format != DiskFormat::Nbd && image.file.as_ref().is_some_and(|file| !is_shared(file))
}

/// Reads the state of each LUN, and gives each LUN a name that is unique even on a case-insensitive file
/// system.
pub(super) fn candidates(
    units: Vec<Named>,
    server: &ServerHandle,
    skipped: &mut Vec<String>,
) -> Vec<Candidate> {
    let (mut taken, count) = (BTreeSet::new(), units.len());
    let candidate = |named: Named| {
        let (lun, geometry) = (&named.lun, named.lun.disk.geometry());
        let shared = lun.unit.reservations.store.claims().filter(|_| lun.is_rbd());
        let state = lun.folder.save(shared.map(|claims| (claims, &*lun.unit.parameters)));
        let state = state.map_err(|reason| skipped.push(left_out(&named.address(), reason))).ok()?;
        let stem = name_for(&lun.path);
        let mut names =
            std::iter::once(stem.clone()).chain((2..=count + 1).map(|count| format!("{stem}-{count}")));
        let disk = SavedDisk {
            name: names.find(|name| taken.insert(name.to_lowercase())).unwrap_or_default(),
            lun: named.name(),
            size: geometry.size,
            logical_block: geometry.logical_block,
            physical_block: geometry.physical_block,
            fenceable: !geometry.read_only
                || server.may_fence(&lun.naa.to_bytes())
                || LunFolder::registered_in(&lun.folder.current_path()).is_some(),
            state,
            state_directory: lun.folder.current_path(),
        };
        Some(Candidate { named, disk })
    };
    units.into_iter().filter_map(candidate).collect()
}

pub(super) fn lab(inventory: &Inventory, spec: &ServeSpec) -> Lab {
    Lab {
        targets: spec.targets.iter().filter_map(|target| Some(target.name.as_ref()?.to_string())).collect(),
        served: inventory.luns().into_iter().map(|(_, lun)| lun.naa.to_string()).collect(),
        failed: inventory.failed_luns().keys().map(ToString::to_string).collect(),
    }
}

/// What a user might not expect of the backup.
pub(super) fn notes(candidates: &[Candidate]) -> Vec<String> {
    let luns = || candidates.iter().map(|it| &it.named);
    let inserted = luns().filter(|named| named.lun.disk.medium_id() != 0).map(|named| {
        format!(
            "the backup of LUN {} has its inserted medium, and not {}",
            named.name(),
            named.lun.path.display()
        )
    });
    let is_elsewhere = |named: &&Named| {
        !named.lun.disk.geometry().read_only
            && named.lun.gateway().is_some_and(|it| it.status().access != AccessState::Active)
    };
    let elsewhere = (luns().filter(is_elsewhere).count() > 1).then(|| {
        "the RBD LUNs that other gateways own were saved moments apart; for one instant, first move them here with \
         `ctl gateway move`"
            .into()
    });
    inserted.chain(elsewhere).collect()
}

/// Builds the server configuration to store in a backup: the active settings, with each LUN's path
/// replaced by that of its restored image.
pub(super) fn restorable(
    inventory: &Inventory,
    mut spec: ServeSpec,
    exports: &[Named],
    candidates: &[Candidate],
    selection: &Selection,
) -> Result<ServeSpec, ApiError> {
    for target in &mut spec.targets {
        target.luns.clear();
    }
    if spec.is_tgtd {
        // `tgtadm` changes the portals without the configuration.
        let portal = |listen| PortalConfig { listen, announce: None, group: PortalGroupTag(1) };
        spec.portals = inventory.server.portals().into_iter().map(portal).collect();
        spec.default_portals = false;
        // The ping times of `tgtd` may be longer than a configuration file allows.
        let (session, usual) = (&mut spec.settings.session, ServeSpec::default().settings.session);
        (session.ping_interval, session.ping_timeout) = (usual.ping_interval, usual.ping_timeout);
    }
    spec.targets.retain(|target| {
        let Some(name) = target.name.clone() else { return false };
        // Test whether the whole target is selected by looking up a number that no LUN can have.
        let is_whole = selection.has(&LunAddress { target: name.clone(), number: u16::MAX });
        is_whole || exports.iter().any(|named| named.target == name)
    });
    for Candidate { named: origin, disk } in candidates {
        let (lun, properties) = (&origin.lun, origin.lun.properties());
        let serial = Some(properties.serial).filter(|serial| *serial != disk.state.serial);
        let image = LunSettings {
            read_only: lun.disk.geometry().read_only,
            removable: properties.removable,
            device_type: properties.device_type,
            serial: serial.map(|serial| serial.parse()).transpose().map_err(ApiError::failed)?,
            identity: properties.identity,
            write_through: properties.write_through,
            no_unmap: lun.disk.no_unmap(),
            cache: lun.cache(),
            ..LunSettings::of(PathBuf::from(format!("{}.vhdx", disk.name)))
        };
        for export in exports.iter().filter(|named| named.lun.naa == lun.naa) {
            spec.put_lun(&export.address(), Some(LunSource::SameAs(origin.address())));
        }
        let served = inventory.settings_of(origin)?;
        let image = LunSettings { iops: served.iops, bandwidth: served.bandwidth, ..image };
        spec.put_lun(&origin.address(), Some(LunSource::Image(image)));
    }
    Ok(spec)
}
