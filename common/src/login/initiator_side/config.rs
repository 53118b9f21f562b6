//! The settings and the result of an initiator's login.

use super::failure::InitiatorConfigError;
use crate::limits::KEY_VALUE_LEN_MAX;
use crate::login::chap::ChapIdentity;
use crate::login::offer::ValidOffer;
use crate::login::parameters::{ConnectionParameters, SessionParameters};
use crate::name::{Cid, IscsiName, Isid, PortalGroupTag, Tsih};
use crate::pdu::InitiatorTaskTag;
use crate::serial::{CmdSn, StatSn};

/// The settings of one login.
#[derive(Clone, Debug)]
pub struct InitiatorLoginConfig {
    /// InitiatorName.
    pub name: IscsiName,
    /// InitiatorAlias.
    pub alias: Option<String>,
    /// The initiator port's ISID, the same at every login of this port.
    pub isid: Isid,
    /// 0 for a new session, otherwise the session to join.
    pub tsih: Tsih,
    /// The connection's ID.
    pub cid: Cid,
    /// The session type and target.
    pub session: InitiatorSession,
    /// The authentication settings.
    pub authentication: InitiatorAuthentication,
    /// The operational parameters to offer.
    pub offer: ValidOffer,
    /// The task tag of all requests of the login.
    pub itt: InitiatorTaskTag,
    /// The CmdSN of the login requests, and of the first non-immediate command after the login.
    pub cmd_sn: CmdSn,
}

/// The type of session to open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InitiatorSession {
    /// A normal session.
    Normal {
        /// The target's name.
        target: IscsiName,
    },
    /// A discovery session, for SendTargets only.
    Discovery,
}

/// An initiator's authentication method.
#[derive(Clone, Debug)]
pub enum InitiatorAuthentication {
    /// No authentication.
    None,
    /// CHAP. With mutual credentials, authentication is mandatory. Otherwise it is used only if the target
    /// requires it.
    Chap(Box<ChapIdentity>),
}

impl InitiatorAuthentication {
    /// The AuthMethod list to offer. With mutual CHAP, `None` is not offered. Otherwise `None` comes before
    /// `CHAP`: a LIO target picks the first method offered even when its authentication is disabled, and
    /// would then reject our CHAP credentials.
    pub(super) fn methods(&self) -> &'static [&'static str] {
        match self {
            Self::None => &["None"],
            Self::Chap(identity) if identity.mutual.is_some() => &["CHAP"],
            Self::Chap(_) => &["None", "CHAP"],
        }
    }

    /// Whether the login may proceed without authentication.
    pub(super) fn allows_none(&self) -> bool {
        self.methods().contains(&"None")
    }
}

impl InitiatorLoginConfig {
    pub(super) fn check(&self) -> Result<(), InitiatorConfigError> {
        if let InitiatorAuthentication::Chap(identity) = &self.authentication {
            identity.check()?;
            if identity.algorithms.is_empty() {
                return Err(InitiatorConfigError::NoAlgorithm);
            }
            check_text("CHAP name", &identity.credentials.name)?;
        }
        self.alias.as_deref().map_or(Ok(()), |alias| check_text("alias", alias))
    }
}

/// Rejects a value that would corrupt the key=value text.
fn check_text(what: &'static str, text: &str) -> Result<(), InitiatorConfigError> {
    if text.contains('\0') || text.len() > KEY_VALUE_LEN_MAX {
        return Err(InitiatorConfigError::Text { what });
    }
    Ok(())
}

/// A connection in the full feature phase.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EstablishedLogin {
    /// The session's handle.
    pub tsih: Tsih,
    /// The session's parameters. `None` if the connection joined an existing session.
    pub session: Option<SessionParameters>,
    /// The connection's parameters, in effect from the next PDU.
    pub connection: ConnectionParameters,
    /// The target portal group.
    pub portal_group: Option<PortalGroupTag>,
    /// TargetAlias.
    pub target_alias: Option<String>,
    /// CmdSN of the first command that is not immediate.
    pub cmd_sn: CmdSn,
    /// StatSN of the target's next response.
    pub exp_stat_sn: StatSn,
    /// ExpCmdSN of the last response.
    pub exp_cmd_sn: CmdSn,
    /// MaxCmdSN of the last response.
    pub max_cmd_sn: CmdSn,
}
