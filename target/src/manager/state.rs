//! [`Manager`], which coordinates the requests to a running server.
//!
//! The manager keeps no table of its own. Each has one owner, which knows nothing of the manager:
//!
//! | Owner | State |
//! |---|---|
//! | [`Inventory`] | the open LUNs of each target, and the LUNs that failed to open |
//! | [`Configuration`] | the settings that are in force, and those that a restart would have |
//! | [`Locks`] | which targets, LUNs and images a request is changing |
//! | [`Numbers`] | which disk each logged-in initiator has seen under each LUN number |
//! | [`History`], [`Rollout`] | what gateways share in Ceph: past LUN numbers, and their configuration |
//! | [`Maintenance`] | the served images that are being changed |
//! | [`Leaving`] | the images of removed LUNs, until they are closed |
//! | [`Claims`] | the claim records that were last read |
//!
//! An owner locks its table only to read or update it, never while it waits for a file or for Ceph, because either
//! may hang for good.
//!
//! One task that owned everything and took requests from a queue would need no locks. But one hung disk would
//! then stop every request behind it, including the one that removes that disk or revokes an initiator's
//! access. One lock around the manager has the same fault. The price of separate owners is that a handler must
//! repeat its checks after it has waited: see [`Inventory::still`] and [`Lock::check_still_valid`].

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::time::SystemTime;

use super::claims::Claims;
use super::configuration::{Configuration, Reader};
use super::gateway::config_store::ConfigStore;
use super::gateway::history::History;
use super::gateway::rollout::Rollout;
use super::inventory::{Inventory, Named};
use super::leaving::Leaving;
use super::locks::{Lock, Locks};
use super::maintenance::{BusyImages, Maintenance, Monitor};
use super::model::Mode;
use super::numbers::Numbers;
use super::refusal::ApiError;
use super::stop::Stop;
use crate::backend::file::ParentFolders;
use crate::refusal::Code;
use crate::server::ServerHandle;
use crate::settings::model::ServeSpec;
use crate::store::StateLocation;
use crate::volume::lun::Prepared;
use crate::volume::open::Context;

/// Manages the running server and its open images, and holds the settings needed to open more images.
#[derive(Debug)]
pub(crate) struct Manager {
    pub(crate) server: ServerHandle,
    pub(super) started: SystemTime,
    /// The bound address of each configured portal.
    pub(crate) portals: Vec<SocketAddr>,
    pub(crate) parents: Arc<ParentFolders>,
    pub(crate) state: StateLocation,
    /// See [`ServeSpec::fallback_state`].
    pub(super) fallback_state: Option<PathBuf>,
    pub(crate) inventory: Arc<Inventory>,
    pub(crate) configuration: Arc<Configuration>,

    pub(crate) locks: Locks,
    pub(super) numbers: Arc<Numbers>,
    pub(super) history: History,
    /// `None` unless the server is in a group of gateways.
    pub(super) rollout: Option<Rollout>,
    pub(super) maintenance: Maintenance,
    pub(super) leaving: Leaving,
    pub(super) claims: Arc<Claims>,
    pub(super) monitor: Arc<Monitor>,
    pub(crate) stop: Stop,
    /// Serializes the duplicate-identity check with the addition of a LUN.
    pub(super) additions: tokio::sync::Mutex<()>,
    /// Serializes changes to CHAP users with the check that no mutual CHAP secret equals a user's secret.
    pub(super) users: tokio::sync::Mutex<()>,
}

/// Where the configuration is read from and saved to.
pub(crate) struct ConfigSource {
    pub(crate) read: Reader,
    pub(crate) file: Option<PathBuf>,
    pub(crate) group: Option<ConfigStore>,
}

impl Manager {
    /// Takes ownership of the prepared targets, which `server` serves on `portals`.
    pub(crate) fn serving(
        server: ServerHandle,
        portals: Vec<SocketAddr>,
        prepared: Prepared,
        spec: ServeSpec,
        source: ConfigSource,
    ) -> Self {
        let stored_name = prepared.targets.first().map(|target| target.name.clone());
        let configuration = Arc::new(Configuration::new(spec, source.read, source.file, stored_name));
        let spec = configuration.running();
        let inventory = Arc::new(Inventory::new(server.clone(), prepared.targets, configuration.clone()));
        let history = History { inventory: inventory.clone(), configuration: configuration.clone() };
        let monitor = Arc::<Monitor>::default();
        server.track_ejected_images();
        Self {
            numbers: Arc::new(Numbers::new(history.clone())),
            rollout: source.group.map(|store| Rollout {
                store: Arc::new(store),
                inventory: inventory.clone(),
                configuration: configuration.clone(),
            }),
            maintenance: Maintenance {
                inventory: inventory.clone(),
                parents: prepared.parents.clone(),
                monitor: monitor.clone(),
                busy: BusyImages::default(),
            },
            claims: Arc::new(Claims::new(server.clone())),
            server,
            started: SystemTime::now(),
            portals,
            leaving: Leaving::new(prepared.parents.clone()),
            parents: prepared.parents,
            state: spec.state.clone(),
            fallback_state: spec.fallback_state.clone(),
            inventory,
            configuration,

            locks: Locks::default(),
            history,
            monitor,
            stop: Stop::default(),
            additions: tokio::sync::Mutex::default(),
            users: tokio::sync::Mutex::default(),
        }
    }

    /// Looks up a LUN by name, and locks it against other administrative operations until the returned
    /// `Lock` is dropped.
    pub(crate) fn begin(&self, lun: &str) -> Result<(Named, Lock<'_>), ApiError> {
        let named = self.inventory.named(lun)?;
        let lock = self.locks.begin(named.touched())?;
        Ok((self.inventory.still(named)?, lock))
    }

    /// How long another change must have run before a removal invalidates it. A dry run never does.
    pub(super) fn patience(&self, mode: Mode) -> Duration {
        if mode.dry_run { Duration::MAX } else { self.server.drain_timeout() }
    }

    /// Where the state of the image at `path` is, and the server that may have registrations for it. Blocks.
    pub(super) fn context(&self, path: &Path) -> Context {
        let state = self.state.clone().or_fallback(path, self.fallback_state.as_deref());
        Context { state, server: Some(self.server.clone()) }
    }

    pub(super) fn own_group(&self) -> Result<&Rollout, ApiError> {
        let none = || {
            ApiError::conflict(Code::Unsupported, "this server has its own configuration")
                .advise("set `group` to share one")
        };
        self.rollout.as_ref().ok_or_else(none)
    }
}
