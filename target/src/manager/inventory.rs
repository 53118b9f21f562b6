//! The targets and LUNs that are served, and their lookup by the names that requests use.
//!
//! The inventory lists every served image; a removed one is in [`leaving`](super::leaving) until it is closed.
//! Its locks are never held while waiting for a file.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use hyper::StatusCode;
use lunkeep_common::name::{IscsiName, Tsih};
use parking_lot::{Mutex, MutexGuard};

use super::locks::Scope;

use crate::settings::paths::is_remote;
use crate::store::Naa;
use crate::store::claims::ImageId;

use super::configuration::Configuration;
use super::model;
use super::refusal::ApiError;
use super::requests::{iscsi_name, parsed};
use crate::device::DeviceType;
use crate::image::Disk as _;
use crate::lun::health::{Block, Health};
use crate::refusal::{Code, Refusal, Remedy};
use crate::server::{ServerHandle, SessionSelector};
use crate::settings::access::AccessRules;
use crate::settings::lun::LunSettings;
use crate::settings::spec::LunAddress;
use crate::volume::lun::{FailedLun, FailedLuns, PreparedLun, PreparedTarget};

/// The folder in `tgtd`'s state directory whose files stand in for the media of drives that were made empty.
pub(crate) const EMPTY_DRIVES: &str = "empty";

/// The LUNs of a target, by number. Targets that export the same unit hold the same `Arc`.
pub(crate) type OpenLuns = BTreeMap<u16, Arc<PreparedLun>>;

/// What `server` serves.
#[derive(Debug)]
pub(crate) struct Inventory {
    pub(super) server: ServerHandle,
    configuration: Arc<Configuration>,
    targets: Mutex<BTreeMap<IscsiName, OpenLuns>>,
    failed: Mutex<FailedLuns>,
}

/// An existing LUN, resolved from its name in a request.
#[derive(Clone)]
pub(crate) struct Named {
    pub(crate) target: IscsiName,
    pub(crate) number: u16,
    pub(crate) lun: Arc<PreparedLun>,
}

impl Named {
    pub(super) fn address(&self) -> LunAddress {
        LunAddress { target: self.target.clone(), number: self.number }
    }

    pub(crate) fn name(&self) -> String {
        self.address().to_string()
    }

    /// The objects to lock for an administrative operation on this LUN: its address, and its logical unit,
    /// which other targets may also export.
    pub(crate) fn touched(&self) -> Vec<Scope> {
        vec![Scope::Lun(self.address()), self.unit()]
    }

    pub(crate) fn unit(&self) -> Scope {
        Scope::Unit(self.lun.naa, self.address())
    }

    /// Names this LUN in the commands that `error` suggests.
    pub(crate) fn refused(&self, error: impl Into<ApiError>) -> ApiError {
        error.into().for_lun(&self.name())
    }

    pub(crate) fn changed(&self) -> model::LunChanged {
        let path = self.lun.image().spec.path.clone();
        model::LunChanged { lun: self.name(), path, size: self.lun.disk.geometry().size }
    }
}

fn not_served(failed: &FailedLun, address: &LunAddress) -> ApiError {
    ApiError::conflict(Code::NotServed, format!("LUN {address} is not served: {}", failed.refusal.cause))
        .or(Remedy::control("try again", &["lun", "reopen", &address.to_string()]))
}

fn ambiguous(cause: String) -> ApiError {
    ApiError::new(StatusCode::BAD_REQUEST, Refusal::new(Code::Ambiguous, cause))
}

/// The disks of a target, by LUN number.
pub(crate) type Disks = BTreeMap<u16, DiskFacts>;

/// What is known of a disk, which may not be open or even exist yet. It predicts whether a LUN number would get
/// another disk, and names that disk.
#[derive(Clone, Debug, Default)]
pub(crate) struct DiskFacts {
    pub(super) path: PathBuf,
    /// `None` for an image that has no identity yet, or whose identity was not read.
    pub(super) naa: Option<Naa>,
    /// The image file's identity, or `None` if unknown. The NAA is not enough, since a file inherits the NAA
    /// of the file that it replaces.
    pub(super) file: Option<ImageId>,
    /// See `SwappableDisk::medium_id`.
    pub(super) medium: u64,
    /// The logical block size, if it is known.
    pub(super) block: Option<u32>,
    /// Another process has overwritten a file of the disk, so opening it again gives another disk.
    pub(super) is_overwritten: bool,
    pub(super) is_read_only: bool,
    pub(super) is_removable: bool,
}

impl DiskFacts {
    pub(super) fn of(lun: &PreparedLun) -> Self {
        let properties = lun.properties();
        let image = lun.image();
        let file = image.file.as_ref().filter(|_| image.spec.path == *lun.path).and_then(|file| file.id());
        Self {
            // Use an RBD image's current name, since it may have been renamed.
            path: if lun.is_rbd() { image.spec.path.clone() } else { lun.path.clone() },
            naa: Some(lun.naa),
            file,
            medium: lun.disk.medium_id(),
            block: (file.is_some() || is_remote(&lun.path)).then(|| lun.logical_block()),
            is_overwritten: false,
            is_read_only: image.spec.read_only,
            is_removable: properties.removable || properties.device_type == DeviceType::Cd,
        }
    }

    /// Whether `other` is the same disk as the previously seen `self`.
    pub(super) fn is(&self, other: &Self) -> bool {
        if self.naa.is_none() {
            return self.path == other.path;
        }
        self.naa == other.naa && self.may_share_file(other) && self.has_blocks_of(other)
    }

    /// Whether both are known to show the same file, in the same blocks.
    pub(super) fn has_content_of(&self, other: &Self) -> bool {
        self.file.is_some()
            && self.file == other.file
            && self.may_share_file(other)
            && self.has_blocks_of(other)
    }

    pub(super) fn has_blocks_of(&self, other: &Self) -> bool {
        self.block.zip(other.block).is_none_or(|(own, other)| own == other)
    }

    pub(super) fn name(&self) -> Cow<'_, str> {
        if self.medium == 0 { self.path.to_string_lossy() } else { "an inserted medium".into() }
    }

    pub(super) fn may_share_file(&self, other: &Self) -> bool {
        self.is_overwritten == other.is_overwritten
            && self.medium == other.medium
            && self.file.zip(other.file).is_none_or(|(own, other)| own == other)
    }
}

impl Inventory {
    pub(super) fn new(
        server: ServerHandle,
        targets: Vec<PreparedTarget>,
        configuration: Arc<Configuration>,
    ) -> Self {
        let targets = targets.into_iter().map(|target| (target.name, target.luns));
        Self { server, configuration, targets: Mutex::new(targets.collect()), failed: Mutex::default() }
    }

    pub(crate) fn targets(&self) -> MutexGuard<'_, BTreeMap<IscsiName, OpenLuns>> {
        self.targets.lock()
    }

    pub(super) fn target_names(&self) -> Vec<IscsiName> {
        self.targets().keys().cloned().collect()
    }

    pub(crate) fn has_target(&self, name: &IscsiName) -> bool {
        self.targets().contains_key(name)
    }

    fn with_target<T>(&self, name: &IscsiName, read: impl FnOnce(&OpenLuns) -> T) -> Result<T, ApiError> {
        self.targets()
            .get(name)
            .map(read)
            .ok_or_else(|| ApiError::absent(format!("there is no target {name}")))
    }

    /// The configured LUNs that could not be opened. Their LUN numbers stay reserved.
    pub(crate) fn failed(&self) -> MutexGuard<'_, FailedLuns> {
        self.failed.lock()
    }

    pub(crate) fn failed_luns(&self) -> FailedLuns {
        self.failed().clone()
    }

    /// Resolves `text` to a LUN address, and returns the address only if that LUN failed to open.
    pub(crate) fn failed_at(&self, text: &str) -> Option<LunAddress> {
        self.address(text).ok().filter(|address| self.failed().contains_key(address))
    }

    /// Fails if a writable LUN of `target`, or of any target if that is `None`, could not be opened.
    pub(super) fn refuse_unopened(&self, target: Option<&IscsiName>) -> Result<(), ApiError> {
        let failed = self.failed();
        let mut all = failed.iter().filter(|(at, _)| target.is_none_or(|target| at.target == *target));
        all.find(|(_, lun)| !lun.read_only).map_or(Ok(()), |(at, lun)| Err(not_served(lun, at)))
    }

    /// Expands the unique end of a served target's name, and returns any other name as it is.
    ///
    /// The end must consist of whole words, so that a repeated `target remove db` does not remove `mydb`.
    pub(super) fn full_name(&self, text: &str) -> Result<IscsiName, ApiError> {
        let end = iscsi_name(text)?;
        if end.is_standard() || self.has_target(&end) {
            return Ok(end);
        }
        let begins_word = end.as_str().starts_with(char::is_alphanumeric);
        let mut names = self.target_names();
        names.retain(|name| {
            let start = name.as_str().strip_suffix(end.as_str());
            start.is_some_and(|start| !(start.ends_with(char::is_alphanumeric) && begins_word))
        });
        if names.len() > 1 {
            let names = Vec::from_iter(names.iter().map(IscsiName::as_str)).join(", ");
            return Err(
                ambiguous(format!("{end} fits several targets: {names}")).advise("give more of the name")
            );
        }
        Ok(names.pop().unwrap_or(end))
    }

    /// Looks up a target by its name or a unique end of it; without a name, the only target.
    pub(crate) fn target(&self, name: Option<&str>) -> Result<IscsiName, ApiError> {
        if let Some(name) = name.map(|name| self.full_name(name)).transpose()? {
            return self.with_target(&name, |_| ()).map(|()| name);
        }
        let targets = self.targets();
        match targets.keys().next() {
            Some(only) if targets.len() == 1 => Ok(only.clone()),
            Some(_) => Err(ambiguous(format!("{} targets are served", targets.len()))
                .advise("specify one, as TARGET/NUMBER or by name")),
            None => Err(ApiError::malformed("no target is served")
                .or(Remedy::control("add one", &["target", "add", "NAME"]))),
        }
    }

    /// Parses the name of a LUN, which need not exist.
    pub(super) fn address(&self, text: &str) -> Result<LunAddress, ApiError> {
        match text.parse::<u16>() {
            Ok(number) => Ok(LunAddress { target: self.target(None)?, number }),
            Err(_) => {
                let LunAddress { target, number } = parsed(text)?;
                Ok(LunAddress { target: self.full_name(target.as_str())?, number })
            }
        }
    }

    pub(crate) fn named(&self, text: &str) -> Result<Named, ApiError> {
        self.at(&self.address(text)?)
    }

    pub(super) fn at(&self, address: &LunAddress) -> Result<Named, ApiError> {
        let LunAddress { target, number } = address.clone();
        let lun = self.with_target(&target, |luns| luns.get(&number).cloned())?;
        let lun = lun.ok_or_else(|| match self.failed().get(address) {
            Some(failed) => not_served(failed, address),
            None => ApiError::absent(format!("target {target} has no LUN {number}")),
        })?;
        Ok(Named { target, number, lun })
    }

    /// Checks that a LUN was not removed or replaced since the lookup that returned `before`. Call it after
    /// locking the LUN.
    pub(super) fn still(&self, before: Named) -> Result<Named, ApiError> {
        let now = self.at(&before.address())?;
        if Arc::ptr_eq(&now.lun, &before.lun) {
            return Ok(now);
        }
        Err(ApiError::conflict(
            Code::Changed,
            format!("another LUN was just added as {}; nothing was changed", now.name()),
        ))
    }

    /// The LUNs of all served targets, each with its address.
    pub(crate) fn luns(&self) -> Vec<(LunAddress, Arc<PreparedLun>)> {
        let targets = self.targets();
        let all = targets.iter().flat_map(|(target, luns)| {
            luns.iter().map(|(&number, lun)| (LunAddress { target: target.clone(), number }, lun.clone()))
        });
        all.collect()
    }

    /// The LUNs of `target`; none if it is not served.
    pub(super) fn luns_of(&self, target: &IscsiName) -> OpenLuns {
        self.with_target(target, OpenLuns::clone).unwrap_or_default()
    }

    pub(super) fn named_in(&self, target: &IscsiName) -> Vec<Named> {
        self.luns_of(target)
            .into_iter()
            .map(|(number, lun)| Named { target: target.clone(), number, lun })
            .collect()
    }

    pub(super) fn named_where(&self, wanted: impl Fn(&LunAddress) -> bool) -> Vec<Named> {
        let luns = self.luns().into_iter().filter(|(at, _)| wanted(at));
        luns.map(|(at, lun)| Named { target: at.target, number: at.number, lun }).collect()
    }

    /// Every LUN that is served, with its name.
    pub(crate) fn served(&self) -> Vec<(String, Arc<PreparedLun>)> {
        self.served_where(|_| true)
    }

    /// The served LUNs whose address matches `wanted`.
    pub(crate) fn served_where(
        &self,
        wanted: impl Fn(&LunAddress) -> bool,
    ) -> Vec<(String, Arc<PreparedLun>)> {
        let all = self.luns().into_iter();
        all.filter(|(own, _)| wanted(own)).map(|(own, lun)| (own.to_string(), lun)).collect()
    }

    /// Returns every served LUN with its address and health state.
    pub(crate) fn with_health(&self) -> Vec<(LunAddress, Arc<PreparedLun>, Arc<Health>)> {
        let luns = self.luns().into_iter();
        luns.filter_map(|(at, lun)| self.server.health(&at.target, at.number).map(|health| (at, lun, health)))
            .collect()
    }

    pub(crate) fn health_of(&self, named: &Named) -> Result<Arc<Health>, ApiError> {
        let health = self.server.health(&named.target, named.number);
        health.ok_or_else(|| ApiError::absent(format!("there is no LUN {}", named.name())))
    }

    pub(super) fn disks_of(&self, target: &IscsiName) -> Disks {
        let describe = |(number, lun): (u16, Arc<PreparedLun>)| {
            let finding = self.server.health(target, number).map(|health| health.finding());
            let is_overwritten = finding.is_some_and(|it| it.overwritten && it.block == Block::Everything);
            (number, DiskFacts { is_overwritten, ..DiskFacts::of(&lun) })
        };
        self.luns_of(target).into_iter().map(describe).collect()
    }

    /// The `Scope`s that removing a target affects: the target and each of its logical units.
    pub(super) fn touched(&self, target: &IscsiName) -> Vec<Scope> {
        let luns = self.named_in(target);
        [Scope::Target(target.clone())].into_iter().chain(luns.iter().map(Named::unit)).collect()
    }

    /// Selects an existing session or target. Exactly one of the two must be given.
    pub(crate) fn which(
        &self,
        session: Option<u16>,
        target: Option<&str>,
    ) -> Result<SessionSelector, ApiError> {
        match (session, target) {
            (Some(tsih), None) => {
                if !self.server.sessions().iter().any(|session| session.tsih.0 == tsih) {
                    return Err(ApiError::absent(format!("there is no session {tsih}")));
                }
                Ok(SessionSelector::Session(Tsih(tsih)))
            }
            (None, Some(target)) => Ok(SessionSelector::Target(self.target(Some(target))?)),
            _ => Err(ApiError::malformed("specify exactly one of `session` and `target`")),
        }
    }

    /// The access rules of `target`, or of discovery sessions if `target` is `None`.
    pub(super) fn access(&self, target: Option<&IscsiName>) -> Result<AccessRules, ApiError> {
        let absent =
            || ApiError::absent(format!("there is no target {}", target.map_or("", IscsiName::as_str)));
        self.configuration.running().access(target).ok_or_else(absent)
    }

    /// The entry with which the image of `named` is served.
    pub(super) fn settings_of(&self, named: &Named) -> Result<LunSettings, ApiError> {
        let settings = self.configuration.running().image(&named.address()).cloned();
        settings.ok_or_else(|| ApiError::absent(format!("there is no LUN {}", named.name())))
    }

    /// All LUNs that export the disk of `named`, including itself.
    pub(super) fn exports_of(&self, named: &Named) -> Vec<LunAddress> {
        let mut exports = Vec::new();
        for (target, luns) in self.targets().iter() {
            for (&number, _) in luns.iter().filter(|(_, lun)| Arc::ptr_eq(lun, &named.lun)) {
                exports.push(LunAddress { target: target.clone(), number });
            }
        }
        exports
    }

    /// Removes a target from the inventory, and returns its LUNs with the given numbers.
    pub(super) fn take_out(&self, name: &IscsiName, numbers: &[u16]) -> Vec<Arc<PreparedLun>> {
        self.failed().retain(|lun, _| lun.target != *name);
        let taken = self.targets().remove(name);
        let luns = taken.into_iter().flatten();
        luns.filter(|(number, _)| numbers.contains(number)).map(|(_, lun)| lun).collect()
    }
}
