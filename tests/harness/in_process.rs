//! The fixture for tests of the engine: a server in the test's own process, and its configuration.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::login::target_side::Authentication;
use lunkeep_common::name::PortalGroupTag;
use lunkeep_target::backend::file::HostEnvironment;
use lunkeep_target::image::{Access, Disk, Environment, Format, MemoryFile};
use lunkeep_target::server::config::IoConfig;
use lunkeep_target::server::config::{
    AccessList, LoginPolicy, LunConfig, PortalConfig, ServerConfig, TargetConfig,
};
use lunkeep_target::server::{Server, ServerHandle};
use tokio::runtime::Runtime;

use crate::gated_disk::GatedDisk;
use crate::wire::Peer;

/// A server on its own runtime. On drop it opens its disks' gates, and must then shut down completely.
pub struct InProcess {
    /// The runtime that the server runs on.
    pub runtime: Runtime,
    /// The addresses of the portals.
    pub portals: Vec<SocketAddr>,
    /// The gated disks of the first target, by LUN number.
    pub disks: Vec<Arc<GatedDisk>>,
    target: String,
    server: Option<Server>,
}

impl InProcess {
    /// Starts a server. `disks` are the gated disks that `config` contains.
    pub fn start(runtime: Runtime, config: ServerConfig, io: IoConfig, disks: Vec<Arc<GatedDisk>>) -> Self {
        let target = config.targets[0].name.to_string();
        let server = runtime.block_on(Server::start_with(config, io)).unwrap();
        Self { runtime, portals: server.portals(), disks, target, server: Some(server) }
    }

    /// The first portal.
    pub fn portal(&self) -> SocketAddr {
        self.portals[0]
    }

    /// A handle for changing the server.
    pub fn handle(&self) -> ServerHandle {
        self.server.as_ref().expect("the server runs").handle()
    }

    /// Logs in to the first target, and checks that the LUNs of [`Self::disks`] are ready.
    #[track_caller]
    pub fn login(&self, isid: u16) -> Peer {
        let mut peer = Peer::login(self.portal(), &self.target, isid);
        assert!((0..).take(self.disks.len()).all(|lun| peer.is_ready(lun)));
        peer
    }
}

impl Drop for InProcess {
    fn drop(&mut self) {
        for disk in &self.disks {
            disk.open();
            disk.release_reads();
        }
        if let Some(server) = self.server.take() {
            let report = self.runtime.block_on(server.shutdown(Duration::from_secs(30)));
            assert!(report.complete || std::thread::panicking(), "{report:?}");
        }
    }
}

/// 16 MiB of memory as a raw disk.
pub fn memory_disk() -> Arc<dyn Disk> {
    let env: Arc<dyn Environment> = Arc::new(HostEnvironment);
    Format::Raw.open(Arc::new(MemoryFile::with_len(16 << 20)), Access::ReadWrite, &env).unwrap()
}

/// A server with default settings and one portal.
pub fn server_config(targets: Vec<TargetConfig>) -> ServerConfig {
    ServerConfig::new(vec![portal_config(1)], targets)
}

/// A portal on a free loopback port.
pub fn portal_config(group: u16) -> PortalConfig {
    PortalConfig { listen: "127.0.0.1:0".parse().unwrap(), announce: None, group: PortalGroupTag(group) }
}

/// A target that admits everyone on every portal.
pub fn target_config(name: &str, luns: Vec<LunConfig>) -> TargetConfig {
    TargetConfig::new(
        name.parse().unwrap(),
        luns,
        LoginPolicy::new(Authentication::NotRequired, AccessList::Everyone),
    )
}
