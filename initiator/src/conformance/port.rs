//! An initiator port used by a case: its identity and current session.
//!
//! Each session has its own runtime. Shutting that down drops the connection without a logout, and ensures
//! that no task outlives its case.

use std::fmt;

use bytes::Bytes;
use lunkeep_common::login::OfferError;
use lunkeep_common::name::NameError;
use lunkeep_common::pdu::task_management::{TaskManagementFunction, TaskManagementResult};
use lunkeep_common::scsi::{Asc, Sense, SenseKey, Status};
use tokio::runtime::{Builder, Runtime};
use tokio::time::{Instant, sleep, timeout};

use super::case::Stop;
use super::lab::{Portal, Settings};
use super::wire;
use crate::iscsi::commands::{Completion, Request, Transfer};
use crate::iscsi::engine::{Config, Error, Identity, Initiator, LostCause, Session};

/// Maximum number of times that a command is retried because of unit attentions.
const ATTENTIONS_MAX: usize = 16;

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Good(Bytes),
    Conflict,
    /// CHECK CONDITION with valid sense data.
    Check(SenseKey, Asc),
    /// Any other status.
    Status(Status),
    /// No usable status: the command was aborted, was rejected or timed out.
    None(String),
    /// The session has ended.
    Lost(String),
}

impl Answer {
    fn new(result: Result<Completion, Error>) -> Self {
        match result {
            Ok(Completion { status: Status::Good, data, .. }) => Self::Good(data),
            Ok(Completion { status: Status::ReservationConflict, .. }) => Self::Conflict,
            Ok(Completion { status: Status::CheckCondition, sense, .. }) => match Sense::decode(&sense) {
                // Treat a deferred error as no status, because it belongs to an earlier command.
                Some(sense) if sense.deferred => Self::None(sense.to_string()),
                Some(sense) => Self::Check(sense.key, sense.asc),
                None => Self::None("CHECK CONDITION without sense data that can be read".into()),
            },
            Ok(Completion { status, .. }) => Self::Status(status),
            Err(error @ Error::Lost { .. }) => Self::Lost(error.to_string()),
            Err(error) => Self::None(error.to_string()),
        }
    }

    /// Whether the device reports the command as unsupported: ILLEGAL REQUEST with 20/00 or 24/00.
    pub(super) fn is_unsupported(&self) -> bool {
        let codes = [Asc { code: 0x20, qualifier: 0 }, Asc { code: 0x24, qualifier: 0 }];
        matches!(self, Self::Check(SenseKey::IllegalRequest, asc) if codes.contains(asc))
    }

    /// Says that this answer came in place of the `expected` one.
    pub(super) fn instead_of(&self, expected: &dyn fmt::Display) -> String {
        match self {
            Self::None(why) | Self::Lost(why) => format!("expected {expected}, but got no status ({why})"),
            _ => format!("the target answered {self} instead of {expected}"),
        }
    }
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Good(_) => f.write_str("GOOD"),
            Self::Conflict => f.write_str("RESERVATION CONFLICT"),
            Self::Check(key, asc) => write!(f, "CHECK CONDITION {:02x}/{asc:?}", *key as u8),
            Self::Status(status) => write!(f, "{status}"),
            Self::None(text) | Self::Lost(text) => f.write_str(text),
        }
    }
}

/// A command to send.
#[derive(Clone, Debug)]
pub(super) struct Command {
    pub(super) cdb: [u8; 16],
    pub(super) transfer: Transfer,
}

impl Command {
    pub(super) const fn new(cdb: [u8; 16], transfer: Transfer) -> Self {
        Self { cdb, transfer }
    }

    /// PERSISTENT RESERVE IN.
    pub(super) fn reserve_in(action: u8, allocation: u16) -> Self {
        Self::new(wire::reserve_in(action, allocation), Transfer::In(allocation.into()))
    }

    /// PERSISTENT RESERVE OUT with a parameter list.
    pub(super) fn reserve_out(action: u8, scope_type: u8, list: Vec<u8>) -> Self {
        Self::new(wire::reserve_out(action, scope_type, list.len()), Transfer::Out(list.into()))
    }

    pub(super) const fn test_unit_ready() -> Self {
        Self::new([0; 16], Transfer::None)
    }
}

/// PERSISTENT RESERVE OUT with a parameter list that has only the two keys.
pub(super) fn out(action: u8, kind: u8, key: u64, action_key: u64) -> Command {
    Command::reserve_out(action, kind, wire::basic_list(key, action_key, wire::ListFlags::default(), None))
}

/// Why a port has no session, or the target's properties are unknown.
#[derive(Debug, thiserror::Error)]
pub(super) enum SetupError {
    #[error("this machine cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Offer(#[from] OfferError),
    #[error(transparent)]
    Session(#[from] Error),
    #[error("the login did not end: {0}")]
    Login(#[from] tokio::task::JoinError),
    #[error("the logout was not answered in time")]
    Logout,
    #[error("{0}: {1}")]
    Refused(&'static str, Answer),
    #[error("the data of {0} cannot be read")]
    Unreadable(&'static str),
}

/// An initiator port.
pub(super) struct Port {
    identity: Identity,
    portal: Portal,
    settings: Settings,
    live: Option<(Session, Runtime)>,
    /// Unit attentions received and not yet checked.
    pub(super) attentions: Vec<Asc>,
}

impl Port {
    pub(super) const fn new(identity: Identity, portal: Portal, settings: Settings) -> Self {
        Self { identity, portal, settings, live: None, attentions: Vec::new() }
    }

    pub(super) fn transport_id(&self) -> Vec<u8> {
        wire::transport_id(self.identity.name.as_str(), self.identity.isid.0)
    }

    /// The name and ISID in the format of READ FULL STATUS.
    pub(super) fn text(&self) -> String {
        format!("{},i,{}", self.identity.name, self.identity.isid).to_lowercase()
    }

    pub(super) const fn session(&self) -> Option<&Session> {
        match &self.live {
            Some((session, _)) => Some(session),
            None => None,
        }
    }

    /// Logs in. If a session exists, this reinstates it (RFC 7143 §6.3.5).
    pub(super) async fn log_in(&mut self) -> Result<(), SetupError> {
        let mut config = Config::new(self.identity.clone())?;
        config.authentication = self.settings.authentication.clone();
        config.offer = self.settings.offer.clone();
        config.login_limit = self.settings.command_limit;
        config.timing.command = self.settings.command_limit;
        config.timing.answer = self.settings.command_limit;
        let (address, target) = (self.portal.address.clone(), self.portal.target.clone());
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let login = runtime.spawn(async move { Initiator::new(config).login(&address, &target).await });
        let session = match login.await {
            Ok(Ok(session)) => session,
            failed => {
                runtime.shutdown_background();
                return Ok(failed?.map(drop)?);
            }
        };
        // Drop the old session only now, so that the target sees a reinstatement and not a lost connection.
        self.disconnect();
        self.live = Some((session, runtime));
        Ok(())
    }

    /// Logs in and discards the new nexus's unit attentions.
    pub(super) async fn open(&mut self) -> Result<(), SetupError> {
        self.log_in().await?;
        self.drain_attentions().await;
        self.attentions.clear();
        Ok(())
    }

    pub(super) async fn log_out(&mut self) -> Result<(), SetupError> {
        let Some((session, runtime)) = self.live.take() else { return Ok(()) };
        let result = timeout(self.settings.command_limit, session.logout()).await;
        runtime.shutdown_background();
        Ok(result.map_err(|_| SetupError::Logout)??)
    }

    /// Drops the connection without a logout.
    pub(super) fn disconnect(&mut self) {
        if let Some((_, runtime)) = self.live.take() {
            runtime.shutdown_background();
        }
    }

    /// Sends a command once.
    pub(super) async fn once(&self, command: &Command) -> Answer {
        let Some((session, _)) = &self.live else { return Answer::Lost("there is no session".into()) };
        send(session, &self.portal, command).await
    }

    /// Sends a command, retrying after BUSY, TASK SET FULL and unit attentions, which it records.
    pub(super) async fn send(&mut self, command: &Command) -> Answer {
        let end = Instant::now() + self.settings.command_limit;
        let mut attentions = 0;
        loop {
            match self.once(command).await {
                Answer::Check(SenseKey::UnitAttention, asc) if attentions < ATTENTIONS_MAX => {
                    attentions += 1;
                    self.attentions.push(asc);
                }
                Answer::Status(Status::Busy | Status::TaskSetFull) if Instant::now() < end => {
                    sleep(std::time::Duration::from_millis(20)).await;
                }
                other => return other,
            }
        }
    }

    /// Sends a command that must succeed. `what` names it in the reason.
    pub(super) async fn good(&mut self, what: &str, command: Command) -> Result<Bytes, Stop> {
        match self.send(&command).await {
            Answer::Good(data) => Ok(data),
            other if other.is_unsupported() => Err(Stop::NotSupported(format!("{what}: {other}"))),
            other => Err(Stop::Failed(format!("{what}: {}", other.instead_of(&"GOOD")))),
        }
    }

    /// Collects all pending unit attentions.
    pub(super) async fn drain_attentions(&mut self) {
        drop(self.send(&Command::test_unit_ready()).await);
    }

    pub(super) async fn manage(
        &self,
        function: TaskManagementFunction,
    ) -> Result<TaskManagementResult, Error> {
        let gone = || Error::Lost { portal: self.portal.address.clone(), cause: LostCause::Gone };
        let Some((session, _)) = &self.live else { return Err(gone()) };
        session.manage(function, self.portal.lun).await
    }
}

/// Sends a command on a session.
pub(super) async fn send(session: &Session, portal: &Portal, command: &Command) -> Answer {
    let request = Request::new(command.cdb, command.transfer.clone());
    Answer::new(session.execute("a command of the suite", portal.lun, request).await)
}

impl Drop for Port {
    fn drop(&mut self) {
        self.disconnect();
    }
}
