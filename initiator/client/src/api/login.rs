//! Turns a URL and login settings into session configurations, for the library and the command line alike.

use std::num::NonZeroU16;
use std::path::PathBuf;
use std::time::Duration;

use lunkeep_common::login::initiator_side::InitiatorAuthentication;
use lunkeep_common::login::{
    ChapAlgorithm, ChapCredentials, ChapSecret, DigestPolicy, Offer, OfferError, ValidOffer,
};
use lunkeep_common::name::{IscsiName, Isid};
use lunkeep_common::text::url::Url;
use tokio::time::{Instant, sleep};
use zeroize::Zeroizing;

use crate::block::multipath::PathConfig;
use crate::block::{Limits, LunConfig};
use crate::cluster::claim::{ClaimedConfig, Mode, NodeId};
use crate::iscsi::engine::secret::{self, SecretError};
use crate::iscsi::engine::state::{GENERATED_NAME_PREFIX, Slot, StateError, StateFolder, temporary_identity};
use crate::iscsi::engine::{Config, Identity, chap};
use crate::iscsi::session::Timing;

pub const STATE_VARIABLE: &str = "LUNKEEP_INITIATOR_STATE";
pub const CHAP_SECRET_VARIABLE: &str = "LUNKEEP_CHAP_SECRET";
const TARGET_SECRET_VARIABLE: &str = "LUNKEEP_TARGET_SECRET";

/// The default timeout of a login or command, in seconds.
pub const TIMEOUT: u64 = 30;
/// The default time that requests wait for an unreachable target, in seconds.
pub const PATH_TIMEOUT: u64 = 60;

/// How long to wait for a dropped `Claim` to log out and unlock the ISID that a new claim needs. `SLOT_PAUSE`
/// is the polling interval.
const SLOT_WAIT: Duration = Duration::from_secs(5);
const SLOT_PAUSE: Duration = Duration::from_millis(10);

/// The default time that a LUN's owner waits for an unreachable target. An owner that sends heartbeats waits
/// only long enough for the target to restart, because the outage may instead be a broken path, in which case
/// a standby node takes over the LUN.
pub const fn claim_path_timeout(heartbeat: bool) -> Duration {
    Duration::from_secs(if heartbeat { 10 } else { PATH_TIMEOUT })
}

/// The initiator's identity, credentials and session parameters.
#[derive(Clone, Debug)]
pub struct Login {
    pub initiator_name: Option<IscsiName>,
    /// What targets call this node in their logs while it claims a LUN.
    pub node_name: Option<String>,
    pub state_dir: Option<PathBuf>,
    /// Selects the first session's ISID by its index (slot number) among this node's ISIDs. Additional
    /// sessions use consecutive numbers.
    pub slot: Option<u16>,
    /// ISIDs that must not be chosen automatically.
    pub skipped: Vec<Isid>,
    /// Whether the sessions register a reservation key. They then need an identity that outlasts the process.
    pub registers: bool,
    pub chap_user: Option<String>,
    pub chap_secret: Option<Secret>,
    pub target_user: Option<String>,
    pub target_secret: Option<Secret>,
    /// The only CHAP algorithm to offer.
    pub chap_algorithm: Option<ChapAlgorithm>,
    pub header_digest: DigestPolicy,
    pub data_digest: DigestPolicy,
    pub connections: u16,
    pub error_recovery_level: u8,
    /// The values of the login keys that have no field above.
    pub other_keys: Offer,
    pub timeout: Duration,
    /// Reports settings that work but are questionable.
    pub warn: fn(&str),
}

/// Who claims a LUN, and in which mode.
#[derive(Clone, Copy, Debug)]
pub struct Claimant {
    pub cluster: NonZeroU16,
    /// The node number. By default it is derived from the initiator name.
    pub node: Option<NodeId>,
    pub mode: Mode,
}

/// A CHAP secret, or the file that has it in its first line.
#[derive(Clone, Debug)]
pub enum Secret {
    Value(ChapSecret),
    File(PathBuf),
}

/// Why the settings cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum LoginError {
    #[error("there is no state directory, because HOME is not set; name one in {STATE_VARIABLE}")]
    NoStateDir,
    #[error(transparent)]
    State(#[from] StateError),
    #[error("CHAP needs a user name")]
    NoUser,
    #[error("mutual CHAP needs the target's user name")]
    NoTargetUser,
    #[error("CHAP needs a secret; none was given, and the variable {0} is not set")]
    NoSecret(&'static str),
    #[error("the variable {0} is empty")]
    EmptySecret(&'static str),
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error("cannot negotiate: {0}")]
    Offer(#[from] OfferError),
}

impl Default for Login {
    fn default() -> Self {
        Self {
            initiator_name: None,
            node_name: None,
            state_dir: None,
            slot: None,
            skipped: Vec::new(),
            registers: false,
            chap_user: None,
            chap_secret: None,
            target_user: None,
            target_secret: None,
            chap_algorithm: None,
            header_digest: DigestPolicy::Refuse,
            data_digest: DigestPolicy::Refuse,
            connections: 1,
            error_recovery_level: 0,
            other_keys: Offer::initiator(),
            timeout: Duration::from_secs(TIMEOUT),
            warn: |message| tracing::warn!("{message}"),
        }
    }
}

impl Login {
    /// These settings, overridden by the credentials and arguments of `url`.
    pub fn for_url(&self, url: &Url) -> Self {
        let arguments = &url.arguments;
        if url.password.is_some() && self.chap_secret.is_some() {
            (self.warn)(
                "the URL has a password, so the other CHAP secret is ignored; give a user name that contains a colon outside the URL",
            );
        }
        for key in &arguments.unknown {
            (self.warn)(&format!("the unknown URL argument {key:?} is ignored"));
        }
        let secret = |text: &Option<String>| text.as_deref().map(|text| Secret::Value(ChapSecret::new(text)));
        let digest = |required| if required { DigestPolicy::Require } else { DigestPolicy::Refuse };
        let own = self.clone();
        Self {
            chap_user: url.user.clone().or(own.chap_user),
            chap_secret: secret(&url.password).or(own.chap_secret),
            target_user: arguments.target_user.clone().or(own.target_user),
            target_secret: secret(&arguments.target_password).or(own.target_secret),
            chap_algorithm: arguments.auth.and_then(|number| ChapAlgorithm::from_number(number.into())),
            header_digest: arguments.header_digest.map_or(own.header_digest, digest),
            data_digest: arguments.data_digest.map_or(own.data_digest, digest),
            ..own
        }
    }

    /// Builds the configuration for opening a LUN over a single session. `index` is the session's zero-based
    /// number, which is added to `self.slot`, if set, to select the ISID.
    pub(super) fn lun(&self, url: &Url, index: u16, path_timeout: Duration) -> Result<LunConfig, LoginError> {
        let (slot, engine) = self.session(url, index)?;
        let config = LunConfig::new(engine, url.portal.clone(), url.target.clone(), url.lun);
        Ok(LunConfig { slot, limits: self.limits(path_timeout), ..config })
    }

    /// Returns the configuration for a LUN that this node will claim. The session has short timeouts,
    /// because the LUN's owner must notice quickly that the target is unreachable.
    pub async fn claimed_lun(
        &self,
        url: &Url,
        index: u16,
        path_timeout: Duration,
        claimant: Claimant,
    ) -> Result<ClaimedConfig, LoginError> {
        let mut config = self.claim_session(url, index, claimant).await?;
        config.lun.limits = self.limits(path_timeout);
        detect_failures_quickly(&mut config.lun.engine);
        Ok(config)
    }

    /// Like [`Self::claimed_lun`], but with the default timeouts. If `self.slot` is set, the session uses
    /// this node's ISID number `self.slot + index`. Otherwise it uses an ISID that is dedicated to the claim.
    pub async fn claim_session(
        &self,
        url: &Url,
        index: u16,
        claimant: Claimant,
    ) -> Result<ClaimedConfig, LoginError> {
        let state = self.state()?;
        let name = self.initiator_name.as_ref().unwrap_or(state.name()).clone();
        let node = claimant.node.unwrap_or_else(|| NodeId::of_name(&name));
        let slot = match self.slot {
            Some(first) => wait_for_slot(&state, first.saturating_add(index)).await?,
            None => state.take_claim_port(&claim_isid_input(&name, claimant.cluster, node, url))?,
        };
        let alias = self.node_name.clone().or_else(|| default_node_name(&name, claimant.node));
        let mut engine = self.for_url(url).config(Identity { name, isid: slot.identity().isid })?;
        engine.set_alias(&alias.unwrap_or_default());
        let config = LunConfig::new(engine, url.portal.clone(), url.target.clone(), url.lun);
        Ok(ClaimedConfig::new(
            LunConfig { slot: Some(slot), ..config },
            claimant.cluster,
            node,
            claimant.mode,
        ))
    }

    /// Configures one path of a multipath device, with short timeouts so that an unresponsive path fails over
    /// quickly.
    pub(super) fn path(&self, url: &Url, index: u16) -> Result<PathConfig, LoginError> {
        let (slot, mut engine) = self.session(url, index)?;
        detect_failures_quickly(&mut engine);
        let Url { portal, target, lun, .. } = url.clone();
        Ok(PathConfig { engine, slot, portal, target, lun })
    }

    /// Returns `Limits` that give a request `path_timeout` to wait for a reconnect, plus one command timeout.
    pub fn limits(&self, path_timeout: Duration) -> Limits {
        Limits { path: path_timeout, request: path_timeout.saturating_add(self.timeout), ..Limits::default() }
    }

    /// Locks one of this node's ISIDs, and configures a session with that ISID.
    pub(crate) fn session(&self, url: &Url, index: u16) -> Result<(Option<Slot>, Config), LoginError> {
        let (slot, identity) = self.take_slot(index)?;
        Ok((slot, self.for_url(url).config(identity)?))
    }

    /// Chooses and locks an ISID for a session that will not claim a LUN. There is no slot if the session does
    /// without the state directory, as it may in a container or under a service account.
    pub fn take_slot(&self, index: u16) -> Result<(Option<Slot>, Identity), LoginError> {
        let needs_state = self.registers || self.slot.is_some() || self.chosen_state_dir().is_some();
        let slot = match self.lock_slot(index) {
            Ok(slot) => Some(slot),
            Err(LoginError::NoStateDir | LoginError::State(StateError::Io { .. })) if !needs_state => None,
            Err(error) => return Err(error),
        };
        let mut identity = match &slot {
            Some(slot) => slot.identity().clone(),
            None => temporary_identity(default_state_dir().as_deref())?,
        };
        if let Some(name) = &self.initiator_name {
            identity.name = name.clone();
        }
        Ok((slot, identity))
    }

    fn lock_slot(&self, index: u16) -> Result<Slot, LoginError> {
        let state = self.state()?;
        let slot = match self.slot {
            Some(first) => state.take_slot(Some(first.saturating_add(index)))?,
            None => state.take_free_slot(&self.skipped)?,
        };
        slot.mark_idle();
        Ok(slot)
    }

    /// Opens the state directory, creating it if necessary.
    pub fn state(&self) -> Result<StateFolder, LoginError> {
        let path = self.chosen_state_dir().or_else(default_state_dir).ok_or(LoginError::NoStateDir)?;
        Ok(StateFolder::open(&path)?)
    }

    fn chosen_state_dir(&self) -> Option<PathBuf> {
        self.state_dir.clone().or_else(|| path_in(STATE_VARIABLE))
    }

    /// Configures a session with the given initiator name and ISID.
    pub fn config(&self, identity: Identity) -> Result<Config, LoginError> {
        let config = Config {
            offer: self.offer()?,
            authentication: self.authentication()?,
            login_limit: self.timeout,
            timing: Timing { command: self.timeout, ..Timing::default() },
            ..Config::new(identity)?
        };
        Ok(config.with_recovery(self.connections, self.error_recovery_level)?)
    }

    pub fn offer(&self) -> Result<ValidOffer, LoginError> {
        let Self { header_digest, data_digest, .. } = *self;
        Ok(Offer { header_digest, data_digest, ..self.other_keys.clone() }.validate()?)
    }

    pub fn authentication(&self) -> Result<InitiatorAuthentication, LoginError> {
        let Some(name) = &self.chap_user else {
            if self.target_user.is_some() || self.chap_secret.is_some() || self.target_secret.is_some() {
                return Err(LoginError::NoUser);
            }
            return Ok(InitiatorAuthentication::None);
        };
        let secret =
            read_secret(self.chap_secret.as_ref(), [CHAP_SECRET_VARIABLE, "LIBISCSI_CHAP_PASSWORD"])?;
        let mutual = match &self.target_user {
            Some(name) => {
                let secret = read_secret(
                    self.target_secret.as_ref(),
                    [TARGET_SECRET_VARIABLE, "LIBISCSI_CHAP_TARGET_PASSWORD"],
                )?;
                Some(ChapCredentials { name: name.clone(), secret })
            }
            None if self.target_secret.is_some() => return Err(LoginError::NoTargetUser),
            None => None,
        };
        if secret.is_short() || mutual.as_ref().is_some_and(|mutual| mutual.secret.is_short()) {
            (self.warn)("a CHAP secret is shorter than 12 bytes, which RFC 7143 9.2.1 advises against");
        }
        let mut authentication = chap(ChapCredentials { name: name.clone(), secret }, mutual);
        if let (InitiatorAuthentication::Chap(identity), Some(only)) =
            (&mut authentication, self.chap_algorithm)
        {
            identity.algorithms = vec![only];
        }
        Ok(authentication)
    }
}

fn default_state_dir() -> Option<PathBuf> {
    if let Some(state_home) = path_in("XDG_STATE_HOME").filter(|path| path.is_absolute()) {
        return Some(state_home.join("lunkeep/initiator"));
    }
    let home = path_in("HOME").filter(|path| path.is_absolute())?;
    Some(home.join(".local/state/lunkeep/initiator"))
}

fn path_in(variable: &str) -> Option<PathBuf> {
    std::env::var_os(variable).filter(|value| !value.is_empty()).map(PathBuf::from)
}

/// The host name, with the node number if one was given, since several nodes may run on one host. Targets
/// show an initiator name that the user has chosen, so none is needed then.
fn default_node_name(initiator: &IscsiName, node: Option<NodeId>) -> Option<String> {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let name = node.map_or_else(|| host.clone(), |node| format!("{host}/{node}"));
    initiator.as_str().starts_with(GENERATED_NAME_PREFIX).then_some(name)
}

/// The bytes from which a claim's ISID is derived. Keep the format stable, or an upgrade would change each
/// node's initiator port.
fn claim_isid_input(initiator: &IscsiName, cluster: NonZeroU16, node: NodeId, url: &Url) -> Vec<u8> {
    let (initiator, target) = (initiator.as_str(), url.target.as_str());
    format!("{initiator} {cluster} {} {target} {:016x}", node.number(), url.lun.0).into_bytes()
}

/// Locks the ISID with index `slot`. If the ISID is already locked but no active claim uses it, waits up to
/// `SLOT_WAIT`, because a dropped `Claim` keeps its ISID locked until it has logged out.
async fn wait_for_slot(state: &StateFolder, slot: u16) -> Result<Slot, StateError> {
    let deadline = Instant::now() + SLOT_WAIT;
    while state.is_slot_idle(slot) && Instant::now() < deadline {
        sleep(SLOT_PAUSE).await;
    }
    // Try twice: an ISID has two lock files, and its previous user may have unlocked only the first so far.
    if let Ok(slot) = state.take_slot(Some(slot)) {
        return Ok(slot);
    }
    sleep(SLOT_PAUSE).await;
    state.take_slot(Some(slot))
}

fn detect_failures_quickly(engine: &mut Config) {
    engine.timing = Timing { command: engine.timing.command, ..Timing::tight() };
    engine.unacknowledged_limit = Some(engine.timing.ping);
}

fn read_secret(
    given: Option<&Secret>,
    [variable, fallback]: [&'static str; 2],
) -> Result<ChapSecret, LoginError> {
    match given {
        Some(Secret::Value(secret)) => Ok(secret.clone()),
        Some(Secret::File(path)) => Ok(secret::read_chap(path)?),
        None => {
            let text = std::env::var(variable).or_else(|_| std::env::var(fallback)).map(Zeroizing::new);
            let text = text.map_err(|_| LoginError::NoSecret(variable))?;
            let line = text.lines().next().filter(|line| !line.is_empty());
            line.map(ChapSecret::new).ok_or(LoginError::EmptySecret(variable))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::claim::DEFAULT_CLUSTER;

    #[tokio::test]
    async fn isid_derived_for_a_claim_matches_known_value() {
        let directory = tempfile::tempdir().unwrap();
        let identity = r#"{"version": 1, "initiator_name": "iqn.2026-11.org:a", "isid_seed": [1, 2, 3]}"#;
        std::fs::write(directory.path().join("identity.json"), identity).unwrap();
        let login = Login { state_dir: Some(directory.path().into()), ..Login::default() };
        let url = lunkeep_common::text::url::parse("iscsi://127.0.0.1/iqn.2026-11.org:t/0").unwrap();
        let mode = Mode::Exclusive { fence_reads: true };
        let claimant = Claimant { cluster: DEFAULT_CLUSTER, node: NodeId::new(1), mode };
        let config = login.claim_session(&url, 0, claimant).await.unwrap().lun;
        assert_eq!(config.engine.identity.isid.0, [0x80, 0x2, 0xe7, 0x6c, 0x12, 0]);
    }
}
