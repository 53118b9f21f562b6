//! Adds connections to a session, at its start and to replace lost ones.
//!
//! A session has as many connections as were negotiated (MaxConnections). At error recovery level 2, a lost
//! one is replaced after Time2Wait. If none is left, attempts continue until Time2Wait plus Time2Retain have
//! passed and the target has discarded the session (RFC 7143 §7.5, §13.15, §13.16).

use std::sync::Arc;
use std::time::{Duration, Instant};

use lunkeep_common::login::ConnectionState;
use lunkeep_common::login::initiator_side::{InitiatorLoginError, InitiatorSession};
use lunkeep_common::name::Cid;
use lunkeep_common::pdu::login::LoginStatus;
use lunkeep_common::text::TargetAddress;
use tokio::task::{AbortHandle, JoinError, JoinSet};

use super::config::Config;
use super::error::{Error, LostCause};
use super::login::{LoggedIn, LoginIds, log_in};
use crate::iscsi::session::{FullFeature, SessionError};
use crate::limits::{REJOIN_PAUSE_MAX, REJOIN_PAUSE_MIN};

/// Logs in further connections of an existing session.
pub(super) struct Joiner {
    config: Arc<Config>,
    portal: TargetAddress,
    session: InitiatorSession,
    wanted: usize,
    next_cid: u16,
    /// The CID of the connection that was lost last.
    lost_cid: Option<Cid>,
    /// The login in progress.
    login: JoinSet<(Cid, Result<LoggedIn, Error>)>,
    /// When the next login may begin.
    at: Option<Instant>,
    /// How long to wait after the next failure.
    pause: Duration,
    /// When the target discards the session. Set only while no connection is left.
    until: Option<Instant>,
    /// Why the session has no connection.
    cause: Option<LostCause>,
}

impl Joiner {
    /// Creates a joiner for a session whose first connection, with the CID `first`, is logged in at `portal`.
    pub(super) fn new(
        config: Arc<Config>,
        portal: TargetAddress,
        session: InitiatorSession,
        wanted: u16,
        first: Cid,
    ) -> Self {
        Self {
            config,
            portal,
            session,
            wanted: usize::from(wanted),
            next_cid: first.0,
            lost_cid: None,
            login: JoinSet::new(),
            at: None,
            pause: REJOIN_PAUSE_MIN,
            until: None,
            cause: None,
        }
    }

    /// Number of connections that the session should have.
    pub(super) const fn wanted(&self) -> usize {
        self.wanted
    }

    /// Logs in one more connection.
    pub(super) async fn join_now(&mut self, machine: &FullFeature) -> (Cid, Result<LoggedIn, Error>) {
        let place = self.place(machine, 1);
        let cid = place.cid;
        (cid, log_in(&self.config, &self.portal, &self.session, place).await)
    }

    /// Chooses the IDs for the next login, normally with an unused CID. If no connection is left, the lost
    /// connection's CID is reused, so that the login implicitly logs that connection out (RFC 7143 §6.3.4).
    fn place(&mut self, machine: &FullFeature, links: usize) -> LoginIds {
        let again = self.lost_cid.take().filter(|&cid| links == 0 && machine.is_free(cid));
        let cid = again.unwrap_or_else(|| {
            loop {
                self.next_cid = self.next_cid.wrapping_add(1);
                let cid = Cid(self.next_cid);
                if machine.is_free(cid) && machine.connection_state(cid) == ConnectionState::Free {
                    return cid;
                }
            }
        });
        LoginIds { tsih: machine.tsih(), cid, cmd_sn: machine.cmd_sn() }
    }

    /// Records why a connection was lost, to report it if no replacement succeeds.
    pub(super) fn note(&mut self, cause: LostCause) {
        self.cause = Some(cause);
    }

    /// Schedules the replacement of a lost connection.
    pub(super) fn lost(&mut self, machine: &FullFeature, now: Instant) {
        let parameters = machine.parameters();
        let wait = Duration::from_secs(parameters.default_time2wait.into());
        self.at = Some(self.at.map_or(now + wait, |at| at.max(now + wait)));
        self.lost_cid = machine.last_lost();
        if machine.connection_count() == 0 {
            let retain = Duration::from_secs(parameters.default_time2retain.into());
            self.until.get_or_insert(now + wait + retain);
        }
    }

    /// Resets the backoff after a successful login.
    pub(super) fn succeeded(&mut self) {
        (self.at, self.until, self.cause) = (None, None, None);
        self.pause = REJOIN_PAUSE_MIN;
    }

    /// Schedules a retry after a failed login.
    ///
    /// # Errors
    /// Fails if no connection is left and the target reports that the session does not exist. The cause is
    /// [`LostCause::Rejoin`], or a clean logout if one was in progress.
    pub(super) fn failed(
        &mut self,
        error: Error,
        machine: &FullFeature,
        now: Instant,
    ) -> Result<(), LostCause> {
        tracing::info!(portal = %self.portal, %error, "cannot replace a lost connection yet");
        let gone = matches!(
            &error,
            Error::Login {
                error: InitiatorLoginError::Refused { status: LoginStatus::SessionDoesNotExist },
                ..
            }
        );
        let cause = LostCause::Rejoin(Arc::new(error));
        if gone && machine.connection_count() == 0 {
            // If a logout was in progress, "session does not exist" means that the logout succeeded and the
            // Logout Response was lost.
            let over = || LostCause::Session(SessionError::LoggedOut);
            return Err(if machine.is_logging_out() { over() } else { cause });
        }
        self.cause = Some(cause);
        self.at = Some(now + self.pause);
        self.pause = (self.pause * 2).min(REJOIN_PAUSE_MAX);
        Ok(())
    }

    /// Whether a connection must be replaced, and no login is in progress.
    fn needs_connection(&self, machine: &FullFeature, links: usize) -> bool {
        // During a logout, one connection is enough to receive the Logout Response.
        let wanted = if machine.is_logging_out() { 1 } else { self.wanted };
        machine.keeps_tasks() && links < wanted && self.login.is_empty()
    }

    /// When [`Joiner::start_due_login`] next has work.
    pub(super) fn poll_time(&self, machine: &FullFeature, links: usize) -> Option<Instant> {
        let at = self.at.filter(|_| self.needs_connection(machine, links));
        at.into_iter().chain(self.until).min()
    }

    /// Starts the login of a missing connection if it is due. `now` is a closure to avoid reading the clock
    /// in the usual case, where no connection is missing.
    ///
    /// # Errors
    /// Returns the cause of the loss once no connection is left and Time2Retain has expired.
    pub(super) fn start_due_login(
        &mut self,
        machine: &FullFeature,
        links: usize,
        now: impl Fn() -> Instant,
    ) -> Result<(), LostCause> {
        let closed = || LostCause::Session(SessionError::Closed);
        if links == 0 && self.until.is_some_and(|until| until <= now()) {
            return Err(self.cause.take().unwrap_or_else(closed));
        }
        if self.needs_connection(machine, links) && self.at.is_none_or(|at| at <= now()) {
            let place = self.place(machine, links);
            let (config, portal, session) = (self.config.clone(), self.portal.clone(), self.session.clone());
            let _: AbortHandle = self.login.spawn(async move {
                let cid = place.cid;
                (cid, log_in(&config, &portal, &session, place).await)
            });
        }
        Ok(())
    }

    /// Waits for the login in progress. Never returns if there is none.
    pub(super) async fn joined(&mut self) -> (Cid, Box<Result<LoggedIn, Error>>) {
        let Some(joined) = self.login.join_next().await else { return std::future::pending().await };
        let (cid, result) = joined.unwrap_or_else(|error: JoinError| {
            // A `JoinError` means that the runtime is shutting down, because the login task does not panic
            // and is not aborted.
            let cause = LostCause::Gone;
            tracing::debug!(%error, "a login task has exited");
            (Cid(0), Err(Error::Lost { portal: self.portal.clone(), cause }))
        });
        (cid, Box::new(result))
    }
}
