//! Options and errors for opening a LUN.

use std::sync::Arc;

use lunkeep_common::name::{IscsiName, PortalGroupTag};
use lunkeep_common::scsi::Lun as LunNumber;
use lunkeep_common::text::TargetAddress;

use crate::block::delivery::{Limits, Policy, ProbeError, ReconnectLimits};
use crate::iscsi::engine::state::Slot;
use crate::iscsi::engine::{Config, Error};

/// Options for [`Lun::open`](super::Lun::open).
pub struct LunConfig {
    /// Initiator identity and login settings.
    pub engine: Config,
    /// The file lock that keeps other processes from using the ISID in `engine`. It is held while the LUN is
    /// open.
    pub slot: Option<Slot>,
    /// Portals of the target, at least one. A claimed LUN may use any of them. Other LUNs use only the
    /// portals in the same portal group as their first session.
    pub portals: Vec<TargetAddress>,
    /// The target.
    pub target: IscsiName,
    /// The logical unit.
    pub lun: LunNumber,
    /// The required [`Geometry::identity`](crate::block::Geometry::identity) of the logical unit. Defaults to
    /// the identity found at the first login.
    pub identity: Option<String>,
    /// Timeouts and queue depth.
    pub limits: Limits,
    /// Reconnect backoff and limits.
    pub reconnect: ReconnectLimits,
    /// The callback that decides whether I/O continues after an event, such as a reconnect or a unit
    /// attention. `Lun::set_policy` can replace it later.
    pub policy: Option<Policy>,
}

impl LunConfig {
    /// Creates options with one portal and default limits.
    #[must_use]
    pub fn new(engine: Config, portal: TargetAddress, target: IscsiName, lun: LunNumber) -> Self {
        Self {
            engine,
            slot: None,
            portals: vec![portal],
            target,
            lun,
            identity: None,
            limits: Limits::default(),
            reconnect: ReconnectLimits::default(),
            policy: None,
        }
    }
}

impl std::fmt::Debug for LunConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { portals, target, lun, limits, reconnect, .. } = self;
        let mut shown = f.debug_struct("LunConfig");
        shown.field("portals", portals).field("target", target).field("lun", lun);
        shown.field("limits", limits).field("reconnect", reconnect).finish_non_exhaustive()
    }
}

/// Why a LUN has no session.
#[derive(Clone, Debug, thiserror::Error)]
pub enum OpenError {
    /// The configuration lists no portal.
    #[error("no portal was given for {0}")]
    NoPortal(IscsiName),
    /// Connection or login failed.
    #[error(transparent)]
    Engine(#[from] Error),
    /// The device cannot be used.
    #[error("LUN {lun} at {portal}: {error}")]
    Probe {
        /// The logical unit.
        lun: LunNumber,
        /// The portal.
        portal: TargetAddress,
        /// Why the probe failed.
        error: Arc<ProbeError>,
    },
    /// The portal is not in the target portal group that the LUN's first session used, so a login there would
    /// not terminate that session's SCSI tasks.
    #[error(
        "{portal} is in {}, but the LUN is used through {}; open it once for each group",
        portal_group(*found),
        portal_group(*wanted)
    )]
    PortalGroup {
        /// The portal.
        portal: TargetAddress,
        /// The portal's target portal group.
        found: Option<PortalGroupTag>,
        /// The target portal group of the LUN's first session.
        wanted: Option<PortalGroupTag>,
    },
    /// The logical unit at this LUN does not have the expected identity.
    #[error("LUN {lun} at {portal} is {found:?}, expected {wanted:?}; no I/O is sent to it")]
    Identity {
        /// The logical unit number.
        lun: LunNumber,
        /// The portal.
        portal: TargetAddress,
        /// The identity that was found.
        found: String,
        /// The expected identity.
        wanted: String,
    },
    /// The session was lost after login, before the probe finished.
    #[error("the session was lost right after its login: {0}")]
    Short(Error),
    /// This process already has a session with the same initiator name and ISID at this target portal group.
    #[error(
        "this process already uses the same initiator name and ISID at {}; give each LUN its own path slot",
        portal_group(*group)
    )]
    PortInUse {
        /// The target portal group.
        group: Option<PortalGroupTag>,
    },
    /// The LUN is open over this session already.
    #[error("LUN {lun} is open over this session already")]
    LunInUse {
        /// The logical unit.
        lun: LunNumber,
    },
    /// A LUN with a `Policy` callback, such as a claimed LUN, cannot share its session.
    #[error("LUN {lun} is claimed and needs its own session; open the other LUN with another path slot")]
    Alone {
        /// The LUN that needs a session of its own.
        lun: LunNumber,
    },
    /// The target closed several consecutive sessions right after login.
    #[error(
        "{target} closed {count} sessions in a row right after login: another machine probably uses the same initiator \
         name and ISID (was the state directory copied?); giving up"
    )]
    ThrownOut {
        /// The target's name.
        target: IscsiName,
        /// Number of consecutive sessions that the target closed.
        count: u32,
    },
}

fn portal_group(tag: Option<PortalGroupTag>) -> String {
    match tag {
        Some(PortalGroupTag(tag)) => format!("target portal group {tag}"),
        None => "a target portal group without a tag".into(),
    }
}

impl OpenError {
    /// Whether the target or the LUN is unavailable for now, as during a restart.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Engine(error) => error.is_transient(),
            Self::Probe { error, .. } => {
                matches!(**error, ProbeError::NotReady(_) | ProbeError::Unanswered { .. })
            }
            Self::Short(_) => true,
            _ => false,
        }
    }
}
