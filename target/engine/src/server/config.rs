//! The server's configuration.

use std::collections::BTreeSet;

#[doc(inline)]
pub use lunkeep_common::login::chap::{ChapAlgorithm, ChapCredentials, ChapPolicy, ChapSecret};
#[doc(inline)]
pub use lunkeep_common::login::target_side::Authentication;
#[doc(inline)]
pub use lunkeep_common::login::{DigestPolicy, Offer, OfferError, TaskReporting, ValidOffer};
#[doc(inline)]
pub use lunkeep_common::text::address::TargetAddress;

pub use crate::backend::IoEngine;
#[doc(inline)]
pub use crate::device::{CommandLimits, Identity, LogicalUnitConfig, MediumShape, TaskLimits};
use crate::iscsi::single_path::NamePattern;
use crate::limits::MEMORY_BUDGET_DEFAULT;
pub use crate::lun::config::{ReservationConfig, UnitConfig};
pub use crate::lun::throttle::IoLimits;
#[doc(inline)]
pub use crate::session::SessionSettings;
use crate::store::PortNumbers;
use crate::store::known_disks::KnownDisks;
pub use crate::topology::config::{
    AccessList, Announce, ColdResetPolicy, LunMap, PortalConfig, PortalGroups, Redirect, Settings,
};
use crate::topology::sources::Sources;
pub use crate::topology::target::{LoginPolicy, LunConfig, TargetConfig};

/// Everything that a [`Server`](super::Server) needs. Start from [`ServerConfig::new`].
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
    /// The CHAP algorithms that initiators may choose.
    pub chap_algorithms: BTreeSet<ChapAlgorithm>,
    #[doc(hidden)]
    pub discovery_sources: Sources,
    #[doc(hidden)]
    pub single_path: Vec<NamePattern>,
    #[doc(hidden)]
    pub known: KnownDisks,
    /// Whether to check ejected images for overwrites from the first login, before a manager exists.
    #[doc(hidden)]
    pub tracks_ejected: bool,
}

impl ServerConfig {
    /// A server with default settings, whose discovery needs no authentication.
    #[must_use]
    pub fn new(portals: Vec<PortalConfig>, targets: Vec<TargetConfig>) -> Self {
        Self {
            portals,
            targets,
            discovery_authentication: Authentication::NotRequired,
            settings: Settings::default(),
            port_numbers: PortNumbers::default(),
            chap_algorithms: ChapAlgorithm::ALL.into(),
            discovery_sources: Sources::default(),
            single_path: Vec::new(),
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
