//! The engine's entry point: discovery and login.

use std::sync::Arc;

use lunkeep_common::login::initiator_side::{EstablishedLogin, InitiatorSession};
use lunkeep_common::name::IscsiName;
use lunkeep_common::text::address::{DiscoveredTarget, Listing, decode_listing};
use lunkeep_common::text::{Key, Pairs, TargetAddress};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tracing::warn;

use super::config::Config;
use super::dial::dial;
use super::direct::Direct;
use super::driver::Driver;
use super::error::Error;
use super::handle::{Session, SessionInfo};
use super::joiner::Joiner;
use super::login::{LoggedIn, LoginIds, log_in, log_in_over};
use crate::iscsi::session::FullFeature;
use crate::limits::{CONNECTIONS_MAX, TASKS_MAX};

/// An initiator port that discovers targets and logs in to them.
#[derive(Clone, Debug)]
pub struct Initiator {
    config: Arc<Config>,
}

/// A TCP connection to a portal, before the login.
#[derive(Debug)]
pub struct Dialed {
    portal: TargetAddress,
    stream: TcpStream,
}

impl Initiator {
    /// Creates an initiator. This does no I/O.
    #[must_use]
    pub fn new(config: Config) -> Self {
        Self { config: Arc::new(config) }
    }

    /// Lists the targets that a portal shows to this initiator, with SendTargets=All in a discovery session.
    /// Targets with malformed names are logged and omitted.
    ///
    /// # Errors
    /// Fails if the connection, login or text request fails, or if the response is malformed.
    pub async fn discover(&self, portal: &TargetAddress) -> Result<Vec<DiscoveredTarget>, Error> {
        let session = self.open(portal, InitiatorSession::Discovery).await?;
        let mut pairs = Pairs::new();
        pairs.push(Key::SendTargets, "All");
        let answer = session.text(pairs).await?;
        let portal = session.info().portal.clone();
        session.logout().await?;
        match decode_listing(&answer) {
            Ok(Listing { mut targets, unreadable }) => {
                for target in &mut targets {
                    // A target without addresses is reachable at the queried portal (RFC 7143 Appendix C).
                    if target.addresses.is_empty() {
                        target.addresses.push(portal.clone());
                    }
                }
                for error in unreadable {
                    warn!(%portal, %error, "omitted from the list of targets");
                }
                Ok(targets)
            }
            Err(error) => Err(Error::Listing { portal, error }),
        }
    }

    /// Logs in to a target. Must be called within a tokio runtime, which then drives the session.
    ///
    /// # Errors
    /// Fails if the portal is unreachable, or the login is refused or times out.
    pub async fn login(&self, portal: &TargetAddress, target: &IscsiName) -> Result<Session, Error> {
        self.open(portal, InitiatorSession::Normal { target: target.clone() }).await
    }

    /// Logs in to a target, for a caller that drives the session itself.
    ///
    /// # Errors
    /// As for [`Initiator::login`].
    pub async fn login_direct(&self, portal: &TargetAddress, target: &IscsiName) -> Result<Direct, Error> {
        let kind = InitiatorSession::Normal { target: target.clone() };
        Ok(self.direct(portal, kind).await?.0)
    }

    /// Connects to a portal without logging in.
    ///
    /// # Errors
    /// [`Error::Resolve`] for an unknown host, and [`Error::Connect`] if the connection fails or times out.
    pub async fn dial(&self, portal: &TargetAddress) -> Result<Dialed, Error> {
        Ok(Dialed { portal: portal.clone(), stream: dial(&self.config, portal).await? })
    }

    /// Logs in on a connection from [`Initiator::dial`], for a caller that drives the session itself.
    ///
    /// # Errors
    /// As for [`Initiator::login`].
    pub async fn login_over(
        &self,
        dialed: Dialed,
        target: &IscsiName,
    ) -> Result<(Direct, SessionInfo), Error> {
        let kind = InitiatorSession::Normal { target: target.clone() };
        let Dialed { portal, stream } = dialed;
        let first = log_in_over(&self.config, stream, &portal, &kind, LoginIds::FIRST).await?;
        let (direct, login) = self.complete(first, kind.clone()).await?;
        let info = info(&direct, kind, login);
        Ok((direct, info))
    }

    /// Opens a session with all negotiated connections, and also returns the result of its leading login.
    async fn direct(
        &self,
        portal: &TargetAddress,
        kind: InitiatorSession,
    ) -> Result<(Direct, EstablishedLogin), Error> {
        let first = log_in(&self.config, portal, &kind, LoginIds::FIRST).await?;
        self.complete(first, kind).await
    }

    async fn complete(
        &self,
        first: LoggedIn,
        kind: InitiatorSession,
    ) -> Result<(Direct, EstablishedLogin), Error> {
        let login = first.established.clone();
        let machine = FullFeature::new(&login, first.cid, self.config.timing, super::direct::now());
        let wanted = match kind {
            InitiatorSession::Normal { .. } => machine.parameters().max_connections.min(CONNECTIONS_MAX),
            InitiatorSession::Discovery => 1,
        };
        let joiner = Joiner::new(self.config.clone(), first.portal.clone(), kind, wanted, first.cid);
        let mut direct = Direct::new(first, machine, joiner);
        direct.connect_all().await?;
        Ok((direct, login))
    }

    async fn open(&self, portal: &TargetAddress, kind: InitiatorSession) -> Result<Session, Error> {
        let (direct, login) = self.direct(portal, kind.clone()).await?;
        let info = info(&direct, kind, login);
        let (sender, messages) = mpsc::channel(TASKS_MAX);
        let (end, ended) = watch::channel(None);
        let (abandon, abandoned) = mpsc::unbounded_channel();
        let driver = Driver { direct, messages, abandoned, end };
        driver.start();
        Ok(Session::new(sender, abandon, ended, info))
    }
}

fn info(direct: &Direct, kind: InitiatorSession, login: EstablishedLogin) -> SessionInfo {
    SessionInfo {
        portal: direct.portal().clone(),
        target: match kind {
            InitiatorSession::Normal { target } => Some(target),
            InitiatorSession::Discovery => None,
        },
        alias: login.target_alias,
        portal_group: login.portal_group,
        tsih: login.tsih,
        parameters: direct.machine().parameters().clone(),
        connection: login.connection,
    }
}
