//! The flags that every command has for logging in to a target.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use lunkeep_common::login::DigestPolicy;
use lunkeep_common::name::{IscsiName, Isid};

use super::failure::Failure;
use super::output;
use super::url::Url;
use crate::api::login::{self, Login, LoginError, Secret};
use crate::iscsi::StateError;
use crate::iscsi::engine::state::Slot;
use crate::iscsi::engine::{Identity, Initiator, LunHandle};
use crate::limits::CONNECTIONS_MAX;

/// Arguments of every command.
#[derive(Debug, Args)]
pub(super) struct ConnectionArguments {
    /// Print JSON.
    #[arg(long)]
    pub(super) json: bool,
    /// Use this initiator name instead of the name stored in the state directory.
    #[arg(long, value_name = "IQN", value_parser = IscsiName::foreign)]
    #[arg(help_heading = "Connection", hide_short_help = true)]
    initiator_name: Option<IscsiName>,
    /// Directory for this node's initiator name and ISIDs; created if missing
    /// [default: $XDG_STATE_HOME/lunkeep/initiator or ~/.local/state/lunkeep/initiator].
    #[arg(long, value_name = "DIR", env = login::STATE_VARIABLE)]
    #[arg(help_heading = "Connection")]
    state: Option<PathBuf>,
    /// Path slot: a number that selects one of this node's ISIDs [default: the first free slot; `claim` and
    /// `lock` get a dedicated ISID].
    #[arg(long, value_name = "N")]
    #[arg(help_heading = "Connection", hide_short_help = true)]
    slot: Option<u16>,
    /// CHAP user, unless the URL has one.
    #[arg(long, value_name = "NAME")]
    #[arg(help_heading = "Connection")]
    chap_user: Option<String>,
    /// File whose first line is the CHAP secret [default: $LUNKEEP_CHAP_SECRET].
    ///
    /// A secret in the URL is visible to other users of this machine.
    #[arg(long, value_name = "FILE")]
    #[arg(help_heading = "Connection")]
    chap_secret_file: Option<PathBuf>,
    /// Require the target to authenticate as this user (mutual CHAP).
    #[arg(long, value_name = "NAME")]
    #[arg(help_heading = "Connection", hide_short_help = true)]
    target_user: Option<String>,
    /// File whose first line is the target's secret [default: $LUNKEEP_TARGET_SECRET].
    #[arg(long, value_name = "FILE")]
    #[arg(help_heading = "Connection", hide_short_help = true)]
    target_secret_file: Option<PathBuf>,
    /// Use CRC32C header digests.
    #[arg(long, value_name = "WHEN", default_value = "none")]
    #[arg(help_heading = "Connection", hide_short_help = true)]
    header_digest: Digest,
    /// Use CRC32C data digests.
    #[arg(long, value_name = "WHEN", default_value = "none")]
    #[arg(help_heading = "Connection", hide_short_help = true)]
    data_digest: Digest,
    /// Connections per session; the target may agree to fewer.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=i64::from(CONNECTIONS_MAX)))]
    #[arg(help_heading = "Connection", hide_short_help = true)]
    connections: u16,
    /// Error recovery level, 0 to 2; the target may negotiate a lower one.
    #[arg(long, value_name = "LEVEL", default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=2))]
    #[arg(help_heading = "Connection", hide_short_help = true)]
    error_recovery_level: u8,
    /// Timeout for connecting, for logging in and for each command.
    #[arg(long, value_name = "SECONDS", default_value_t = login::TIMEOUT, value_parser = clap::value_parser!(u64).range(1..=3600))]
    #[arg(help_heading = "Connection", hide_short_help = true)]
    timeout: u64,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Digest {
    /// No digest.
    None,
    /// Require digests; fail if the target does not support them.
    Crc32c,
    /// Use digests if the target supports them.
    Prefer,
}

impl Digest {
    const fn policy(self) -> DigestPolicy {
        match self {
            Self::None => DigestPolicy::Refuse,
            Self::Crc32c => DigestPolicy::Require,
            Self::Prefer => DigestPolicy::Prefer,
        }
    }
}

/// An initiator, and the lock that keeps other processes from using its ISID.
pub(super) struct Node {
    pub(super) initiator: Initiator,
    /// `None` if the state directory cannot be written, and the ISID is random.
    pub(super) slot: Option<Slot>,
    pub(super) name: IscsiName,
    pub(super) isid: Isid,
}

impl ConnectionArguments {
    /// Converts the arguments to login settings.
    pub(super) fn login(&self) -> Login {
        Login {
            initiator_name: self.initiator_name.clone(),
            state_dir: self.state.clone(),
            slot: self.slot,
            chap_user: self.chap_user.clone(),
            chap_secret: self.chap_secret_file.clone().map(Secret::File),
            target_user: self.target_user.clone(),
            target_secret: self.target_secret_file.clone().map(Secret::File),
            header_digest: self.header_digest.policy(),
            data_digest: self.data_digest.policy(),
            connections: self.connections,
            error_recovery_level: self.error_recovery_level,
            timeout: self.limit(),
            warn: |message| output::note(format_args!("note: {message}")),
            ..Login::default()
        }
    }

    /// Locks one of this node's ISIDs, and creates an initiator that uses it.
    pub(super) fn node(&self, url: &Url) -> Result<Node, Failure> {
        self.node_with(&self.login(), url)
    }

    fn node_with(&self, login: &Login, url: &Url) -> Result<Node, Failure> {
        let (slot, identity) = login.take_slot(0)?;
        let Identity { name, isid } = identity.clone();
        let initiator = self.initiator(identity, url, false)?;
        Ok(Node { initiator, slot, name, isid })
    }

    /// Creates an initiator with `identity`. If `digests` is set, header and data digests are required.
    pub(super) fn initiator(
        &self,
        identity: Identity,
        url: &Url,
        digests: bool,
    ) -> Result<Initiator, Failure> {
        let mut login = self.login().for_url(url);
        if digests {
            (login.header_digest, login.data_digest) = (DigestPolicy::Require, DigestPolicy::Require);
        }
        Ok(Initiator::new(login.config(identity)?))
    }

    /// Logs in to the target of a URL.
    pub(super) async fn open(&self, url: &Url) -> Result<(Node, LunHandle), Failure> {
        self.open_with(&self.login(), url).await
    }

    /// Like [`Self::open`], for a command that changes reservations. The next command must be the same port.
    pub(super) async fn open_to_register(&self, url: &Url) -> Result<(Node, LunHandle), Failure> {
        self.open_with(&Login { registers: true, ..self.login() }, url).await
    }

    async fn open_with(&self, login: &Login, url: &Url) -> Result<(Node, LunHandle), Failure> {
        let node = self.node_with(login, url)?;
        let session = node.initiator.login(&url.portal, &url.target).await?;
        Ok((node, session.lun(url.lun)))
    }

    /// The initiator name from `--initiator-name`, or else from the state directory.
    pub(super) fn name(&self) -> Result<IscsiName, Failure> {
        match &self.initiator_name {
            Some(name) => Ok(name.clone()),
            None => Ok(self.login().state()?.name().clone()),
        }
    }

    /// The timeout for connecting, for logging in and for each command.
    pub(super) const fn limit(&self) -> Duration {
        Duration::from_secs(self.timeout)
    }
}

/// Converts a login error to a message that names the missing command-line flag, if any.
impl From<LoginError> for Failure {
    fn from(error: LoginError) -> Self {
        match error {
            LoginError::State(error @ StateError::Io { .. }) => {
                Self::local(format!("{error}; name a writable directory with --state DIR"))
            }
            LoginError::State(error) => error.into(),
            LoginError::NoStateDir => Self::usage("neither XDG_STATE_HOME nor HOME is set; use --state DIR"),
            LoginError::NoUser => Self::usage("CHAP needs --chap-user (or a user in the URL)"),
            LoginError::NoTargetUser => {
                Self::usage("mutual CHAP needs --target-user (or target_user in the URL)")
            }
            LoginError::NoSecret(variable) => {
                let side = if variable == login::CHAP_SECRET_VARIABLE { "chap" } else { "target" };
                Self::usage(format!("CHAP needs --{side}-secret-file or the variable {variable}"))
            }
            LoginError::EmptySecret(_) | LoginError::Secret(_) | LoginError::Offer(_) => {
                Self::usage(error.to_string())
            }
        }
    }
}
