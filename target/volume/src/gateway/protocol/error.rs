//! Why a gateway cannot serve or change a LUN.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CephCause {
    Blocklisted,
    Denied,
    NotFound,
    Other,
}

#[derive(Clone, Debug, thiserror::Error)]
pub enum GatewayError {
    #[error("{message}")]
    Ceph { message: String, cause: CephCause },
    #[error(
        "the LUN's state in RADOS object {object} is {reason}. The LUN stays offline, because its reservations are unknown. Restore it \
         with `lunkeep-target image state restore`, or stop all gateways and remove the object with `rados rm`; the LUN then gets a new identity and no reservations"
    )]
    Damaged { object: String, reason: String },
    #[error("the LUN's state has format version {0}; use a newer lunkeep-target")]
    Newer(u32),
    #[error("this gateway was fenced or has lost contact with Ceph")]
    NotMember,
    #[error("the image or its state does not exist yet")]
    New,
    #[error("{0}")]
    Refused(String),
    #[error(
        "the LUN's state changes too often to be updated; try again. If it was overwritten with `rados put`, use `lunkeep-target image state restore`"
    )]
    Contended,
    #[error(
        "Ceph does not answer; check `ceph -s` for OSDs that are down and placement groups that are inactive"
    )]
    Timeout,
    #[error(
        "another program has blocklisted the LUN's former owner for a short time only, after which it could write again. \
         Run `ceph osd blocklist rm {0}`; the gateway then makes a lasting entry"
    )]
    ShortBlocklistEntry(String),
    #[error("no gateway serves the LUN: {0}")]
    Unserved(String),
}

impl GatewayError {
    /// Whether this error forces the gateway to give up its current membership and stop serving the LUN.
    pub(crate) fn is_fatal(&self) -> bool {
        match self {
            Self::Ceph { cause, .. } => *cause == CephCause::Blocklisted,
            Self::Damaged { .. } | Self::Newer(_) | Self::NotMember => true,
            Self::New
            | Self::Refused(_)
            | Self::Contended
            | Self::Timeout
            | Self::ShortBlocklistEntry(_)
            | Self::Unserved(_) => false,
        }
    }
}

pub(crate) type Result<T> = std::result::Result<T, GatewayError>;
