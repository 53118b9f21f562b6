//! The server's configuration.

use std::collections::BTreeSet;

use lunkeep_common::login::chap::ChapAlgorithm;
use lunkeep_common::login::target_side::Authentication;

pub use crate::backend::IoEngine;
pub use crate::iscsi::config::{
    AccessList, Announce, ColdResetPolicy, LunConfig, LunMap, PortalConfig, PortalGroups, Redirect, Settings,
    TargetConfig,
};
use crate::iscsi::single_path::NamePattern;
use crate::iscsi::sources::Sources;
use crate::iscsi::target::TargetSetup;
use crate::limits::MEMORY_BUDGET_DEFAULT;
pub use crate::lun::config::{ReservationConfig, UnitConfig};
pub use crate::lun::throttle::IoLimits;
use crate::store::PortNumbers;
use crate::store::known_disks::KnownDisks;

/// Everything that a [`Server`](super::Server) needs.
#[derive(Debug)]
pub struct ServerConfig {
    /// Where to listen; at least one.
    pub portals: Vec<PortalConfig>,
    /// Targets by name.
    pub targets: Vec<TargetConfig>,
    /// The authentication that discovery sessions need.
    pub discovery_authentication: Authentication,
    /// Settings of all sessions.
    pub settings: Settings,
    /// Relative target port identifiers from an earlier run. Other ports are assigned new ones.
    pub port_numbers: PortNumbers,
}

/// What a server starts with. The public [`ServerConfig`] is converted to it.
#[doc(hidden)]
pub struct ServerSetup {
    pub portals: Vec<PortalConfig>,
    pub targets: Vec<TargetSetup>,
    pub discovery_authentication: Authentication,
    pub discovery_sources: Sources,
    pub settings: Settings,
    pub port_numbers: PortNumbers,
    pub io: IoConfig,
    pub single_path: Vec<NamePattern>,
    pub chap_algorithms: BTreeSet<ChapAlgorithm>,
    pub known: KnownDisks,
    /// Whether to check ejected images for overwrites from the first login, before a manager exists.
    pub tracks_ejected: bool,
}

impl From<ServerConfig> for ServerSetup {
    fn from(config: ServerConfig) -> Self {
        let ServerConfig { portals, targets, discovery_authentication, settings, port_numbers } = config;
        Self {
            portals,
            targets: targets.into_iter().map(TargetSetup::from).collect(),
            discovery_authentication,
            discovery_sources: Sources::default(),
            settings,
            port_numbers,
            io: IoConfig::default(),
            single_path: Vec::new(),
            chap_algorithms: ChapAlgorithm::ALL.into(),
            known: KnownDisks::default(),
            tracks_ejected: false,
        }
    }
}

/// How a server performs I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct IoConfig {
    /// How files are read and written.
    pub engine: IoEngine,
    /// Bytes of data in flight over all sessions. Less than
    /// [`MEMORY_BUDGET_MIN`](crate::limits::MEMORY_BUDGET_MIN) is raised to that.
    pub memory_budget: u64,
}

impl Default for IoConfig {
    fn default() -> Self {
        Self { engine: IoEngine::default(), memory_budget: MEMORY_BUDGET_DEFAULT }
    }
}
