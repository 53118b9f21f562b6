//! The manager's state, and the lookup of targets and LUNs.
//!
//! Unrelated changes run concurrently, and none holds a lock while it waits for a file. The inventory lists
//! every served image; a removed one is in `leaving` until it is closed.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::Thread;

use lunkeep_common::name::IscsiName;

use super::changes::{Change, Changes, Scope};
use super::claims::Claims;
use super::configuration::{Configuration, Reader};
use super::leaving::Leaving;
use super::model;
use super::refusal::ApiError;
use super::requests::{iscsi_name, parsed};
use crate::backend::file::ParentFolders;
use crate::image::Disk;
use crate::server::ServerHandle;
use crate::server::config::{PortalGroups, Redirect};
use crate::settings::access::AccessRules;
use crate::settings::login::LoginKeys;
use crate::settings::model::{ServeSpec, TargetSpec};
use crate::settings::spec::LunAddress;
use crate::store::claims::ImageId;
use crate::store::{Naa, StateLocation};
use crate::volume::lun::{FailedLun, FailedLuns, Prepared, PreparedLun, PreparedTarget};

/// Manages the running server and its open images, and holds the settings needed to open more images.
#[derive(Debug)]
pub struct Manager {
    pub(crate) server: ServerHandle,
    pub(crate) portals: Vec<SocketAddr>,
    pub(crate) parents: Arc<ParentFolders>,
    pub(crate) state: StateLocation,
    /// See [`ServeSpec::fallback_state`].
    pub(super) fallback_state: Option<std::path::PathBuf>,
    pub(crate) changes: Changes,
    inventory: Mutex<BTreeMap<IscsiName, ServedTarget>>,
    /// The current access rules for discovery sessions.
    discovery: Mutex<AccessRules>,
    failed: Mutex<FailedLuns>,
    /// Serializes the duplicate-identity check with the addition of a LUN.
    pub(super) additions: tokio::sync::Mutex<()>,
    /// Serializes changes to CHAP users with the check that no mutual CHAP secret equals a user's secret.
    pub(crate) users: tokio::sync::Mutex<()>,
    pub(super) numbers: SeenNumbers,
    pub(crate) leaving: Leaving,
    pub(crate) busy: BusyImages,
    pub(crate) monitor: Monitor,
    pub(crate) claims: Arc<Claims>,
    /// The configuration, and how to read it again.
    pub(crate) configuration: Configuration,
}

/// A target with the settings that are in force.
#[derive(Clone, Debug)]
pub(crate) struct ServedTarget {
    pub(crate) name: IscsiName,
    pub(crate) alias: Option<String>,
    /// The LUNs by number. Targets that export the same logical unit share one `Arc`.
    pub(crate) luns: BTreeMap<u16, Arc<PreparedLun>>,
    pub(crate) access: AccessRules,
    pub(crate) login: LoginKeys,
    pub(crate) portal_groups: PortalGroups,
    pub(crate) redirect: Option<Redirect>,
}

impl ServedTarget {
    /// Creates a target that has no LUNs yet.
    pub(super) fn new(name: IscsiName, spec: TargetSpec) -> Self {
        let TargetSpec { alias, access, login, portal_groups, redirect, .. } = spec;
        Self { name, alias, luns: BTreeMap::new(), access, login, portal_groups, redirect }
    }

    /// The target's settings, without its LUNs.
    pub(super) fn spec(&self) -> TargetSpec {
        let Self { name, alias, access, login, portal_groups, redirect, .. } = self.clone();
        TargetSpec { name: Some(name), alias, luns: BTreeMap::new(), access, login, portal_groups, redirect }
    }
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

    pub(crate) fn changed(&self) -> model::LunChanged {
        let path = self.lun.image().spec.path.clone();
        model::LunChanged { lun: self.name(), path, size: self.lun.disk.geometry().size }
    }
}

impl FailedLun {
    pub(super) fn refusal(&self, address: &LunAddress) -> ApiError {
        ApiError::conflict(format!("LUN {address} is not served: {}. `lun reopen` tries again", self.reason))
    }
}

impl Manager {
    /// Takes ownership of the prepared targets, which `server` serves on `portals`.
    pub(crate) fn serving(
        server: ServerHandle,
        portals: Vec<SocketAddr>,
        prepared: Prepared,
        spec: ServeSpec,
        read: Reader,
    ) -> Self {
        let (state, fallback_state) = (spec.state.clone(), spec.fallback_state.clone());
        let kept = prepared.targets.first().map(|target| target.name.clone());
        let configuration = Configuration::new(spec, read, kept);
        let spec = configuration.current();
        let targets = prepared.targets.into_iter().map(|target| {
            let PreparedTarget { name, alias, luns, authentication, access, portal_groups, redirect } =
                target;
            let (access, login) = match spec.target(&name) {
                Some(own) => (own.access.clone(), own.login.clone()),
                None => (AccessRules::of_list(authentication, access), LoginKeys::default()),
            };
            (name.clone(), ServedTarget { name, alias, luns, access, login, portal_groups, redirect })
        });
        server.track_ejected_images();
        let claims = Arc::new(Claims::new(server.clone()));
        Self {
            server,
            portals,
            parents: prepared.parents,
            state,
            fallback_state,
            changes: Changes::default(),
            inventory: Mutex::new(targets.collect()),
            discovery: Mutex::new(spec.discovery_access()),
            failed: Mutex::default(),
            additions: tokio::sync::Mutex::default(),
            users: tokio::sync::Mutex::default(),
            numbers: SeenNumbers::default(),
            leaving: Leaving::default(),
            busy: BusyImages::default(),
            monitor: Monitor::default(),
            claims,
            configuration,
        }
    }

    pub(crate) fn inventory(&self) -> MutexGuard<'_, BTreeMap<IscsiName, ServedTarget>> {
        self.inventory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn discovery(&self) -> MutexGuard<'_, AccessRules> {
        self.discovery.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The configured LUNs that could not be opened. Their LUN numbers stay reserved.
    pub(crate) fn failed(&self) -> MutexGuard<'_, FailedLuns> {
        self.failed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn failed_luns(&self) -> FailedLuns {
        self.failed().clone()
    }

    /// Resolves `text` to a LUN address, and returns the address only if that LUN failed to open.
    pub(crate) fn failed_at(&self, text: &str) -> Option<LunAddress> {
        self.address(text).ok().filter(|address| self.failed().contains_key(address))
    }

    /// Looks up a LUN by name, and locks it against other administrative operations until the returned
    /// `Change` is dropped.
    pub(crate) fn begin(&self, lun: &str) -> Result<(Named, Change<'_>), ApiError> {
        let named = self.named(lun)?;
        let change = self.changes.begin(named.touched())?;
        Ok((self.still(named)?, change))
    }

    /// Checks that a LUN was not removed or replaced since the lookup that returned `before`. Call it after
    /// locking the LUN.
    pub(super) fn still(&self, before: Named) -> Result<Named, ApiError> {
        let now = self.named(&before.name())?;
        if Arc::ptr_eq(&now.lun, &before.lun) {
            return Ok(now);
        }
        Err(ApiError::conflict(format!("another LUN was just added as {}; nothing was changed", now.name())))
    }

    /// The `Scope`s that removing a target affects: the target and each of its logical units.
    pub(crate) fn touched(&self, target: &IscsiName) -> Vec<Scope> {
        let inventory = self.inventory();
        let luns = inventory.get(target).into_iter().flat_map(|own| &own.luns);
        let named =
            luns.map(|(number, lun)| Named { target: target.clone(), number: *number, lun: lun.clone() });
        [Scope::Target(target.clone())].into_iter().chain(named.map(|named| named.unit())).collect()
    }

    /// Looks up a target by name; without a name, the only target.
    pub(crate) fn target(&self, name: Option<&str>) -> Result<IscsiName, ApiError> {
        let inventory = self.inventory();
        match name {
            Some(name) => {
                let name = iscsi_name(name)?;
                let there = inventory.contains_key(&name);
                if there { Ok(name) } else { Err(ApiError::absent(format!("there is no target {name}"))) }
            }
            None => {
                let mut names = inventory.keys();
                match (names.next(), names.next()) {
                    (Some(only), None) => Ok(only.clone()),
                    (None, _) => {
                        Err(ApiError::malformed("no target is served; add one with `ctl target add`"))
                    }
                    _ => Err(ApiError::malformed(format!(
                        "{} targets are served: specify one, as TARGET/NUMBER or by name",
                        inventory.len()
                    ))),
                }
            }
        }
    }

    fn address(&self, text: &str) -> Result<LunAddress, ApiError> {
        match text.parse::<u16>() {
            Ok(number) => Ok(LunAddress { target: self.target(None)?, number }),
            Err(_) => {
                let LunAddress { target, number } = parsed(text)?;
                Ok(LunAddress { target: self.target(Some(target.as_str()))?, number })
            }
        }
    }

    pub(crate) fn named(&self, text: &str) -> Result<Named, ApiError> {
        let address = self.address(text)?;
        let LunAddress { target, number } = address.clone();
        let lun = self.inventory().get(&target).and_then(|own| own.luns.get(&number)).cloned();
        let lun = lun.ok_or_else(|| match self.failed().get(&address) {
            Some(failed) => failed.refusal(&address),
            None => ApiError::absent(format!("target {target} has no LUN {number}")),
        })?;
        Ok(Named { target, number, lun })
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
        let all = self.inventoried().into_iter();
        all.filter(|(own, _)| wanted(own)).map(|(own, lun)| (own.to_string(), lun)).collect()
    }

    /// The LUNs of all served targets, each with its address.
    pub(crate) fn inventoried(&self) -> Vec<(LunAddress, Arc<PreparedLun>)> {
        let inventory = self.inventory();
        let all = inventory.values().flat_map(|target| {
            let at = |number: &u16| LunAddress { target: target.name.clone(), number: *number };
            target.luns.iter().map(move |(number, lun)| (at(number), lun.clone()))
        });
        all.collect()
    }

    /// Assigns relative port identifiers to a target's ports and stores them in each LUN's state. Must
    /// precede serving the LUNs.
    pub(crate) fn keep_ports<'a>(
        &self,
        target: &IscsiName,
        groups: &PortalGroups,
        luns: impl IntoIterator<Item = &'a Arc<PreparedLun>>,
    ) -> Result<(), ApiError> {
        for lun in luns {
            let known = lun.folder.port_numbers()?;
            let served = self.server.ports_in(target, groups);
            let all = self.server.number_ports(served.clone(), &known)?;
            let mut ports: std::collections::BTreeSet<_> =
                known.iter().map(|(port, _)| port.clone()).collect();
            ports.extend(served);
            let own = all.only(&ports);
            if own != known {
                lun.folder.keep_port_numbers(&own)?;
            }
        }
        Ok(())
    }
}

/// Controls the monitor's thread.
#[derive(Debug, Default)]
pub(crate) struct Monitor {
    pub(super) thread: OnceLock<Thread>,
    pub(super) stopped: AtomicBool,
}

impl Monitor {
    /// Wakes the monitor to run its checks now, so that newly opened files are watched from the start.
    pub(crate) fn wake(&self) {
        self.thread.get().into_iter().for_each(Thread::unpark);
    }
}

/// The images that are being flushed, closed or changed.
#[derive(Clone, Debug, Default)]
pub(crate) struct BusyImages(Arc<Mutex<Vec<PathBuf>>>);

impl BusyImages {
    pub(super) fn lock(&self) -> MutexGuard<'_, Vec<PathBuf>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks the image of `lun` as busy while `work` runs.
    pub(crate) fn during<T>(&self, lun: &PreparedLun, work: impl FnOnce() -> T) -> T {
        let path = lun.image().spec.path.clone();
        self.lock().push(path.clone());
        let result = work();
        let mut paths = self.lock();
        if let Some(at) = paths.iter().position(|other| *other == path) {
            paths.swap_remove(at);
        }
        result
    }
}

/// Identifies a disk, to detect that a LUN number is reused for a different disk.
#[derive(Clone, Debug, Default)]
pub(super) struct DiskId {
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
}

pub(super) type Luns = BTreeMap<u16, DiskId>;

/// For each target and logged-in initiator, the disk that the initiator last saw at each LUN number.
pub(super) type SeenNumbers = Mutex<BTreeMap<(IscsiName, IscsiName), Luns>>;
