//! What `tgtd` asks of the server in its own process, because the control API has no request for it, or only
//! one that lists every LUN.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use lunkeep_common::name::{IscsiName, PortalGroupTag};
use tokio::runtime::Handle;

use super::error::{Error, Result};
use crate::image::Disk as _;
use crate::manager::state::Manager;
use crate::server::config::PortalConfig;
use crate::store::Naa;

pub(super) struct Local {
    manager: Arc<Manager>,
    runtime: Handle,
}

/// A LUN that is served.
pub(super) struct Served {
    pub(super) number: u16,
    /// The path of its current image.
    pub(super) path: PathBuf,
    pub(super) has_medium: bool,
    /// Whether this LUN is offline although its disk may have a medium.
    pub(super) is_offline: bool,
    /// Whether its disk is read-only, for all of its LUNs.
    pub(super) is_read_only: bool,
    pub(super) is_thin: bool,
    /// The LUNs of one disk have the same.
    pub(super) disk: Naa,
}

impl Local {
    /// Call it inside the server's runtime.
    pub(super) fn new(manager: Arc<Manager>) -> Self {
        Self { manager, runtime: Handle::current() }
    }

    pub(super) fn has_target(&self, name: &str) -> bool {
        IscsiName::foreign(name).is_ok_and(|name| self.manager.inventory.has_target(&name))
    }

    pub(super) fn lun(&self, target: &str, number: u64) -> Option<Served> {
        let named = self.manager.inventory.named(&format!("{target}/{number}")).ok()?;
        let path = named.lun.image().spec.path.clone();
        let has_medium = self.manager.server.has_medium(&named.target, named.number);
        let running = self.manager.configuration.running();
        let is_offline = running.target(&named.target)?.access.offline_luns.contains(&named.number);
        Some(Served {
            is_offline,
            is_read_only: named.lun.disk.geometry().read_only,
            number: named.number,
            path,
            has_medium,
            is_thin: named.lun.disk.geometry().thin,
            disk: named.lun.naa,
        })
    }

    /// Takes one of several LUNs of a disk offline, or brings it online.
    pub(super) fn set_online(&self, lun: &str, is_online: bool) -> Result<()> {
        Ok(self.runtime.block_on(self.manager.set_online(lun, is_online))?)
    }

    pub(super) fn add_portal(&self, listen: SocketAddr) -> Result<()> {
        let _context = self.runtime.enter();
        let config = PortalConfig { listen, announce: None, group: PortalGroupTag(1) };
        let added = self.manager.server.add_portal(config);
        added.map_err(|error| Error::invalid(format_args!("cannot listen at {listen}: {error}")))
    }

    pub(super) fn remove_portal(&self, address: SocketAddr) -> Result<()> {
        if self.runtime.block_on(self.manager.server.remove_portal(address)) {
            return Ok(());
        }
        Err(Error::invalid(format_args!("there is no portal {address}; see --mode portal --op show")))
    }
}
