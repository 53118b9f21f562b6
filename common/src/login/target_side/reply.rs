//! The result of a login, and its final response, which needs the session's TSIH and command window.

use bytes::Bytes;

use super::VERSION;
use super::failure::{LoginFailure, TargetLoginError};
use super::policy::LoginRefusal;
use crate::login::chap::ChapCredentials;
use crate::login::parameters::{ConnectionParameters, SessionParameters};
use crate::name::{Cid, InitiatorPort, IscsiName, PortalGroupTag, Tsih};
use crate::pdu::Pdu;
use crate::pdu::login::{LoginRequest, LoginResponse, LoginStatus, Stage};
use crate::serial::{CmdSn, StatSn};
use crate::window::CommandWindow;

/// A login whose negotiation is complete.
#[derive(Debug)]
pub struct CompletedLogin {
    /// The result.
    pub outcome: LoginOutcome,
    /// Builds the final response.
    pub reply: FinalReply,
}

/// The initiator, session and parameters of a successful login.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoginOutcome {
    /// The initiator port.
    pub initiator: InitiatorPort,
    /// InitiatorAlias, if it was sent.
    pub initiator_alias: Option<String>,
    /// The session type and target.
    pub session: LoginSession,
    /// Whether the session is new.
    pub login: SessionLogin,
    /// The connection's ID.
    pub cid: Cid,
    /// The connection's parameters, in effect from the next PDU.
    pub connection: ConnectionParameters,
    /// The authenticated CHAP account, with its secret.
    pub authenticated_as: Option<ChapCredentials>,
    /// The CmdSN of the first non-immediate command. A new session uses it as the initial ExpCmdSN (RFC 7143
    /// §11.12.8).
    pub initial_cmd_sn: CmdSn,
    /// The StatSN of the first response in the full feature phase: one after that of the last login response.
    pub next_stat_sn: StatSn,
}

/// The type of session that an initiator logged in to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LoginSession {
    /// A normal session.
    Normal {
        /// The target's name.
        target: IscsiName,
        /// The portal group tag that `TargetPolicy::admit` returned.
        portal_group: Option<PortalGroupTag>,
    },
    /// A discovery session, for SendTargets only.
    Discovery,
}

/// Whether a login creates or joins a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionLogin {
    /// A new session. It replaces any existing session with the same initiator port, target and portal group
    /// (session reinstatement, RFC 7143 §6.3.5).
    New(SessionParameters),
    /// An additional connection of this session, or a replacement for its connection with the same CID (RFC
    /// 7143 §6.3.4).
    Joins(Tsih),
}

/// Builds the final login response, once the caller has found or created the session.
#[derive(Debug)]
pub struct FinalReply {
    header: Header,
    data: Bytes,
    target: Option<IscsiName>,
}

impl FinalReply {
    pub(super) const fn new(header: Header, data: Bytes, target: Option<IscsiName>) -> Self {
        Self { header, data, target }
    }

    /// Builds the success response with the session's non-zero `tsih` and its command window.
    #[must_use]
    pub fn respond(self, tsih: Tsih, window: &CommandWindow) -> Pdu<LoginResponse> {
        let mut response = self.header.response(LoginStatus::Success);
        response.transit = true;
        response.next_stage = Stage::FullFeaturePhase;
        response.tsih = tsih;
        response.exp_cmd_sn = window.exp_cmd_sn();
        response.max_cmd_sn = window.max_cmd_sn();
        Pdu::with_data(response, self.data)
    }

    /// Refuses the login although negotiation succeeded, for example because no session can be created.
    #[must_use]
    pub fn refuse(self, refusal: LoginRefusal) -> LoginFailure {
        LoginFailure::new(TargetLoginError::Refused { refusal, target: self.target }, &self.header.request)
    }
}

/// The fields that every response copies from its request.
#[derive(Clone, Debug)]
pub(super) struct Header {
    pub(super) request: LoginRequest,
    pub(super) stat_sn: StatSn,
}

impl Header {
    /// Builds a response with the T and C bits clear. ISID, TSIH and task tag are copied from the request
    /// (RFC 7143 §11.13).
    pub(super) fn response(&self, status: LoginStatus) -> LoginResponse {
        let request = &self.request;
        LoginResponse {
            transit: false,
            continues: false,
            current_stage: request.current_stage,
            // NSG is reserved when T is zero.
            next_stage: request.current_stage,
            version_max: VERSION,
            version_active: VERSION,
            isid: request.isid,
            tsih: request.tsih,
            itt: request.itt,
            stat_sn: self.stat_sn,
            exp_cmd_sn: request.cmd_sn,
            max_cmd_sn: request.cmd_sn,
            status,
        }
    }
}
