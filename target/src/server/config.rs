//! The server's configuration.

use lunkeep_common::login::target_side::Authentication;

pub use crate::backend::IoEngine;
pub use crate::iscsi::config::{
    AccessList, Announce, ColdResetPolicy, LunConfig, LunMap, PortalConfig, PortalGroups, Redirect, Settings,
    TargetConfig,
};
use crate::limits::MEMORY_BUDGET_DEFAULT;
pub use crate::lun::config::{ReservationConfig, UnitConfig};
pub use crate::lun::throttle::IoLimits;
use crate::store::PortNumbers;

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
