//! An initiator's identity and settings.

use std::time::Duration;

use lunkeep_common::limits::KEY_VALUE_LEN_MAX;
use lunkeep_common::login::chap::ChapIdentity;
use lunkeep_common::login::initiator_side::InitiatorAuthentication;
use lunkeep_common::login::{ChapAlgorithm, ChapCredentials, Offer, OfferError, ValidOffer};
use lunkeep_common::name::{IscsiName, Isid};

use crate::iscsi::session::Timing;

/// The initiator port. Persistent reservations are tied to it, so it must be stable across restarts; see
/// [`state`](super::state).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// InitiatorName.
    pub name: IscsiName,
    /// The ISID. Concurrent sessions to one target portal group need different ones.
    pub isid: Isid,
}

/// The settings for a login, apart from the address.
#[derive(Clone, Debug)]
pub struct Config {
    /// The initiator port.
    pub identity: Identity,
    /// Credentials of the initiator and, for mutual CHAP, of the target. Also used for discovery.
    pub authentication: InitiatorAuthentication,
    /// The parameters offered in the login negotiation.
    pub offer: ValidOffer,
    /// Timeouts in the full feature phase.
    pub timing: Timing,
    /// Timeout for connecting, and separately for the login.
    pub login_limit: Duration,
    /// TCP_USER_TIMEOUT: how long sent data may stay unacknowledged before the connection fails. `None` keeps
    /// the system default of many minutes.
    pub unacknowledged_limit: Option<Duration>,
}

/// The CHAP algorithms, in the order offered.
///
/// SHA-256 comes last because tgt and its derivatives mistake its number, 7, for SHA-1, and choose the first
/// number that they know. With 7 before 5, every login to them would fail. Targets that choose by strength
/// can still select it.
pub const CHAP_ALGORITHMS: [ChapAlgorithm; 4] =
    [ChapAlgorithm::Sha3_256, ChapAlgorithm::Sha1, ChapAlgorithm::Md5, ChapAlgorithm::Sha256];

/// CHAP authentication as `ours`, offering [`CHAP_ALGORITHMS`]. With `theirs`, the target must authenticate
/// too.
#[must_use]
pub fn chap(ours: ChapCredentials, theirs: Option<ChapCredentials>) -> InitiatorAuthentication {
    let algorithms = CHAP_ALGORITHMS.to_vec();
    InitiatorAuthentication::Chap(Box::new(ChapIdentity { credentials: ours, algorithms, mutual: theirs }))
}

/// The DefaultTime2Retain offered at error recovery level 2, in seconds. Targets commonly use the same value.
pub const RETAIN_SECONDS: u16 = 20;

impl Config {
    /// Creates settings without authentication, and with default parameters and timeouts.
    ///
    /// # Errors
    /// Never fails in practice, because the default offer is valid.
    pub fn new(identity: Identity) -> Result<Self, OfferError> {
        Ok(Self {
            identity,
            authentication: InitiatorAuthentication::None,
            offer: Offer::initiator().validate()?,
            timing: Timing::default(),
            login_limit: Duration::from_secs(15),
            unacknowledged_limit: None,
        })
    }

    /// Offers `connections` per session (1 to 65535, of which at most
    /// [`CONNECTIONS_MAX`](crate::limits::CONNECTIONS_MAX) are opened) and an error recovery `level` (0 to
    /// 2). The target may lower both.
    ///
    /// Above level 0, MaxOutstandingR2T is 1, so that a lost R2T can be distinguished from a pending one. At
    /// level 2 the target is asked to keep a lost connection's commands for [`RETAIN_SECONDS`].
    ///
    /// # Errors
    /// [`OfferError::OutOfRange`] if either value is outside its range.
    pub fn with_recovery(mut self, connections: u16, level: u8) -> Result<Self, OfferError> {
        let mut offer = Offer::clone(&self.offer);
        (offer.max_connections, offer.error_recovery_level) = (connections, level);
        if level > 0 {
            offer.max_outstanding_r2t = 1;
        }
        if level > 1 {
            offer.default_time2retain = RETAIN_SECONDS;
        }
        let alias = self.offer.alias.take();
        self.offer = offer.validate()?;
        self.offer.alias = alias;
        Ok(self)
    }

    /// Sets InitiatorAlias, which targets show to their operators. Control characters are dropped, and the
    /// rest is cut to 255 bytes. The alias is part of [`Config::offer`], so set it after replacing that.
    pub fn set_alias(&mut self, alias: &str) {
        let mut alias = alias.replace(char::is_control, "");
        while alias.len() > KEY_VALUE_LEN_MAX {
            alias.pop();
        }
        self.offer.alias = (!alias.is_empty()).then(|| alias.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alias_is_valid_login_text_and_survives_other_settings() {
        let identity = Identity { name: "iqn.2026-11.org.example:a".parse().unwrap(), isid: Isid([0x80; 6]) };
        let mut config = Config::new(identity).unwrap();
        config.set_alias(&format!("a\0{}", "é".repeat(200)));
        let config = config.with_recovery(2, 1).unwrap();
        assert_eq!(config.offer.alias.as_deref(), Some(format!("a{}", "é".repeat(127)).as_str()));
    }
}
