//! The target's login state machine (RFC 7143 §6.3, §11.12, §11.13). It consumes requests and produces
//! responses, then a result.
//!
//! ```text
//!              first request, CSG=1
//!   Start ------------------------------------+
//!     |                                       |
//!     | first request, CSG=0                  v
//!     +-------> Security ---- T, NSG=1 ---> Operational ---- T, NSG=3 ---> Complete
//!                  |                                                         ^
//!                  +---------------------- T, NSG=3 -------------------------+
//!   any state ---- a request that breaks a rule, or that the policy refuses ----> Ended
//! ```
//!
//! | State | Request | Next state |
//! |---|---|---|
//! | Start | InitiatorName, SessionType and TargetName, admitted by the [`TargetPolicy`] | The stage in CSG |
//! | Start | CSG=1, but the policy requires authentication | Ended, 0201 |
//! | Security | T, with authentication complete or not required | The stage in NSG |
//! | Security, Operational | T, with a CHAP step, a reply or text still pending | Unchanged, T=0 |
//! | Security | T, NSG=3, but we have keys to offer | Operational |
//! | Any but Start | Another stage | Ended, 0200 |
//! | Any | A [`Deviation`], at a strict target | Ended, 0200 |
//! | Any | C | Unchanged; the response has no text |
//!
//! A response has the T bit set only if the request did. The caller sends the final response ([`FinalReply`])
//! and supplies the TSIH. No request is accepted after the login has ended.
//!
//! The state machine does not track sessions. The policy and the caller check the TSIH and the connection
//! limit, and handle session reinstatement.

mod failure;
mod identity;
mod policy;
mod reply;
#[cfg(test)]
mod tests;

pub use failure::{LoginFailure, TargetLoginError};
pub use policy::{
    Admission, Authentication, LoginIdentity, LoginRefusal, RequestedSession, SessionNumbers, TargetPolicy,
};
pub use reply::{CompletedLogin, FinalReply, LoginOutcome, LoginSession, SessionLogin};

use super::chap::{ChapError, ChapRandom, ChapTarget};
use super::negotiation::Negotiation;
use super::offer::ValidOffer;
use crate::deviation::{Deviation, Deviations};
use crate::limits::{DATA_SEGMENT_LEN_DEFAULT, LOGIN_EXCHANGES_MAX};
use crate::name::{Cid, InitiatorPort, Isid, PortalGroupTag, Tsih};
use crate::pdu::login::{LoginRequest, LoginResponse, LoginStatus, Stage};
use crate::pdu::{Bhs, InitiatorTaskTag, Pdu, PduError};
use crate::serial::{CmdSn, StatSn};
use crate::text::keys::{Key, Phase, Role};
use crate::text::pairs::Pairs;
use crate::text::transfer::{TextReceiver, TextSender};
use identity::Identity;
use reply::Header;

/// The only version of the protocol (RFC 7143 §11.12.4).
const VERSION: u8 = 0;

/// What to do after a request.
#[derive(Debug)]
pub enum TargetStep {
    /// Send this response and wait for the next request.
    Send(Pdu<LoginResponse>),
    /// Negotiation is complete. Find or create the session, then build the last response with [`FinalReply`].
    Complete(Box<CompletedLogin>),
}

/// The login of one connection, from its first PDU to the full feature phase.
#[derive(Debug)]
pub struct TargetLogin {
    state: State,
    random: ChapRandom,
    negotiation: Negotiation,
    receiver: TextReceiver,
    sender: TextSender,
    /// The first request's header, whose session and numbers hold for the whole login.
    first: Option<LoginRequest>,
    /// The initiator's identity, known once its first set of keys has been received in full.
    identity: Option<Identity>,
    admitted: Option<Admitted>,
    /// Whether our latest text offers keys.
    has_offered: bool,
    stat_sn: StatSn,
    exchanges: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Start,
    Security,
    Operational,
    Ended,
}

/// The state of a login that `TargetPolicy::admit` has accepted.
#[derive(Debug)]
struct Admitted {
    numbers: Option<SessionNumbers>,
    portal_group: Option<PortalGroupTag>,
    authentication: AuthenticationState,
}

#[derive(Debug)]
enum AuthenticationState {
    /// No authentication is required.
    NotRequired,
    /// CHAP is required, and the initiator has not yet agreed to it.
    Required(Box<ChapTarget>),
    /// CHAP is in progress or complete.
    Chap(Box<ChapTarget>),
}

impl AuthenticationState {
    fn is_done(&self) -> bool {
        match self {
            Self::NotRequired => true,
            Self::Required(_) => false,
            Self::Chap(chap) => chap.authenticated().is_some(),
        }
    }
}

impl TargetLogin {
    /// Creates the login state machine for a new connection. `random` must be fresh for each connection.
    #[must_use]
    pub fn new(offer: ValidOffer, random: ChapRandom) -> Self {
        Self {
            state: State::Start,
            random,
            negotiation: Negotiation::new(Role::Target, offer),
            receiver: TextReceiver::default(),
            sender: TextSender::default(),
            first: None,
            identity: None,
            admitted: None,
            has_offered: false,
            stat_sn: StatSn(0),
            exchanges: 0,
        }
    }

    /// Processes a Login Request.
    ///
    /// # Errors
    /// Fails if the request violates the protocol or the login is refused. Send the failure's response, if
    /// any, and close the connection.
    pub fn handle(
        &mut self,
        policy: &dyn TargetPolicy,
        request: &Pdu<LoginRequest>,
    ) -> Result<TargetStep, Box<LoginFailure>> {
        let step = self.step(policy, request).and_then(|step| match self.negotiation.deviations.first() {
            Some(note) if self.negotiation.is_strict() => Err(TargetLoginError::Strict(note.clone())),
            _ => Ok(step),
        });
        step.map_err(|error| {
            self.state = State::Ended;
            Box::new(LoginFailure::new(error, &request.header))
        })
    }

    /// Fails the login with status 0200 after a Login Request with a malformed header or a bad digest. The
    /// response echoes the ISID, TSIH and task tag of the login's first request, which may be `bhs` itself.
    #[must_use]
    pub fn handle_undecodable(&mut self, bhs: &Bhs, error: PduError) -> LoginFailure {
        self.state = State::Ended;
        let request = self.first.clone().unwrap_or_else(|| LoginRequest {
            transit: false,
            continues: false,
            current_stage: Stage::SecurityNegotiation,
            next_stage: Stage::SecurityNegotiation,
            version_max: VERSION,
            version_min: VERSION,
            isid: Isid([bhs[8], bhs[9], bhs[10], bhs[11], bhs[12], bhs[13]]),
            tsih: Tsih(u16::from_be_bytes([bhs[14], bhs[15]])),
            itt: InitiatorTaskTag(u32::from_be_bytes([bhs[16], bhs[17], bhs[18], bhs[19]])),
            cid: Cid(u16::from_be_bytes([bhs[20], bhs[21]])),
            cmd_sn: CmdSn(u32::from_be_bytes([bhs[24], bhs[25], bhs[26], bhs[27]])),
            exp_stat_sn: StatSn(0),
        });
        LoginFailure::new(error.into(), &request)
    }

    /// Handles any PDU other than a Login Request, given its task tag.
    ///
    /// Before the first Login Request, the connection is closed silently (RFC 7143 §6.3). Afterwards the
    /// login fails with 020b.
    #[must_use]
    pub fn handle_other(&mut self, itt: InitiatorTaskTag) -> LoginFailure {
        self.state = State::Ended;
        let error = TargetLoginError::NotALoginRequest;
        match &self.first {
            Some(first) => LoginFailure::new(error, &LoginRequest { itt, ..first.clone() }),
            None => LoginFailure::silent(error),
        }
    }

    /// The initiator port, once it is known, for logging.
    #[must_use]
    pub fn initiator(&self) -> Option<&InitiatorPort> {
        self.identity.as_ref().map(|identity| &identity.port)
    }

    /// The initiator's deviations, for logging.
    pub const fn deviations(&mut self) -> &mut Deviations {
        &mut self.negotiation.deviations
    }

    fn step(
        &mut self,
        policy: &dyn TargetPolicy,
        request: &Pdu<LoginRequest>,
    ) -> Result<TargetStep, TargetLoginError> {
        let header = &self.check_header(&request.header)?;
        if self.sender.is_pending() {
            // Our response spans several PDUs, so the initiator may only send an empty request to fetch the
            // next PDU (RFC 7143 §6.2).
            if !request.data.is_empty() || header.continues {
                return Err(TargetLoginError::TextInsteadOfContinuation);
            }
            return self.answer(header, None);
        }
        match self.receiver.push(&request.data, header.continues, &mut self.negotiation.deviations)? {
            None => Ok(TargetStep::Send(self.respond(header, false, false, bytes::Bytes::new()))),
            Some(text) => {
                let reply = self.take_text(policy, header, &text)?;
                self.answer(header, Some(reply))
            }
        }
    }

    /// Validates a Login Request header against the current state. For the first request, also enters the
    /// stage that its CSG field names. Returns the header with the session and numbers of the first request.
    fn check_header(&mut self, header: &LoginRequest) -> Result<LoginRequest, TargetLoginError> {
        use TargetLoginError as E;
        if self.state == State::Ended {
            return Err(E::AfterTheEnd);
        }
        self.exchanges += 1;
        if self.exchanges > LOGIN_EXCHANGES_MAX {
            return Err(E::TooManyRequests);
        }
        match &self.first {
            None => {
                if !(header.version_min..=header.version_max).contains(&VERSION) {
                    return Err(E::Version { min: header.version_min, max: header.version_max });
                }
            }
            Some(first) => {
                let changed = [
                    ("ISID", first.isid != header.isid),
                    ("TSIH", first.tsih != header.tsih),
                    ("CID", first.cid != header.cid),
                    ("Initiator Task Tag", first.itt != header.itt),
                    ("CmdSN", first.cmd_sn != header.cmd_sn),
                    ("Version-min", first.version_min != header.version_min),
                    ("Version-max", first.version_max != header.version_max),
                ];
                if let Some(&(field, _)) = changed.iter().find(|(_, changed)| *changed) {
                    self.negotiation.deviations.note(Deviation::ChangedField, E::Changed { field });
                }
            }
        }
        let (current, next) = (header.current_stage, header.next_stage);
        let expected = match self.state {
            State::Security => current == Stage::SecurityNegotiation,
            State::Operational => current == Stage::OperationalNegotiation,
            State::Start | State::Ended => current != Stage::FullFeaturePhase,
        };
        if !expected {
            return Err(E::WrongStage { current });
        }
        if header.transit && header.continues {
            return Err(E::TransitWithContinue);
        }
        if header.transit && next as u8 <= current as u8 {
            return Err(E::BadTransit { current, next });
        }
        if self.first.is_none() {
            // Any initial StatSN is valid. Start at the initiator's ExpStatSN, so that StatSN does not go
            // backwards when the initiator logs in again.
            self.stat_sn = header.exp_stat_sn;
        }
        self.state = match current {
            Stage::SecurityNegotiation => State::Security,
            Stage::OperationalNegotiation | Stage::FullFeaturePhase => State::Operational,
        };
        let &mut LoginRequest { isid, tsih, cid, cmd_sn, .. } =
            self.first.get_or_insert_with(|| header.clone());
        Ok(LoginRequest { isid, tsih, cid, cmd_sn, ..header.clone() })
    }

    /// Processes the keys of a fully reassembled request and returns the keys to reply with.
    fn take_text(
        &mut self,
        policy: &dyn TargetPolicy,
        header: &LoginRequest,
        text: &Pairs,
    ) -> Result<Pairs, TargetLoginError> {
        let phase = match self.state {
            State::Security => Phase::Security,
            _ => Phase::Operational,
        };
        let mut reply = Pairs::new();
        self.has_offered = false;
        let received = match &self.identity {
            None => {
                self.admit(policy, header, text, &mut reply)?;
                self.negotiation.receive(phase, text)?
            }
            Some(identity) => {
                let text = identity::strip_repeated_identity(identity, text)?;
                self.negotiation.receive(phase, &text)?
            }
        };
        if phase == Phase::Security {
            reply.append(self.authenticate(&received.authentication)?);
        }
        reply.append(received.answers);
        if phase == Phase::Operational {
            reply.append(self.negotiation.declare());
            if header.transit {
                // The T bit means that the initiator has no more keys, so offer the keys that we still need
                // to negotiate.
                let offers = self.negotiation.begin();
                self.has_offered = !offers.is_empty();
                reply.append(offers);
            }
        }
        Ok(reply)
    }

    /// Reads the initiator's identity from `text`, and calls `policy` to accept or refuse the login.
    fn admit(
        &mut self,
        policy: &dyn TargetPolicy,
        header: &LoginRequest,
        text: &Pairs,
        reply: &mut Pairs,
    ) -> Result<(), TargetLoginError> {
        let identity = self.identity.insert(Identity::read(header, text)?);
        let admission = policy
            .admit(&identity.as_request(header))
            .map_err(|refusal| TargetLoginError::Refused { refusal, target: identity.target.clone() })?;
        if let Some(offer) = policy.offer(&identity.as_request(header)) {
            self.negotiation.set_offer(offer);
        }
        if identity.target.is_none() {
            self.negotiation.set_discovery();
        }
        if header.tsih.0 != 0 {
            self.negotiation.set_not_leading();
        }
        let authentication = match admission.authentication {
            Authentication::NotRequired => AuthenticationState::NotRequired,
            Authentication::Chap(chap) => {
                AuthenticationState::Required(Box::new(ChapTarget::new(chap, self.random.clone())))
            }
        };
        if self.state == State::Operational && !authentication.is_done() {
            return Err(TargetLoginError::AuthenticationSkipped);
        }
        if identity.target.is_some() {
            // Send TargetPortalGroupTag in the first response of a normal session (RFC 7143 §13.9).
            if let Some(tag) = admission.portal_group {
                reply.push(Key::TargetPortalGroupTag, tag.0.to_string());
            }
            if let Some(alias) = admission.target_alias {
                reply.push(Key::TargetAlias, alias);
            }
        }
        self.admitted = Some(Admitted {
            numbers: admission.numbers,
            portal_group: admission.portal_group,
            authentication,
        });
        Ok(())
    }

    /// Handles AuthMethod and the CHAP keys, and returns the keys to reply with.
    fn authenticate(&mut self, keys: &[(Key, String)]) -> Result<Pairs, TargetLoginError> {
        let Some(admitted) = self.admitted.as_mut() else { return Ok(Pairs::new()) };
        let mut reply = Pairs::new();
        let (offer, keys): (Vec<_>, Vec<_>) =
            keys.iter().cloned().partition(|(key, _)| *key == Key::AuthMethod);
        if let Some((_, offered)) = offer.into_iter().next() {
            let methods: Vec<&str> = offered.split(',').collect();
            let state = std::mem::replace(&mut admitted.authentication, AuthenticationState::NotRequired);
            let (method, state) = match state {
                AuthenticationState::NotRequired => ("None", AuthenticationState::NotRequired),
                AuthenticationState::Required(chap) | AuthenticationState::Chap(chap) => {
                    ("CHAP", AuthenticationState::Chap(chap))
                }
            };
            if !methods.contains(&method) {
                return Err(TargetLoginError::NoCommonMethod { offered, needed: method });
            }
            admitted.authentication = state;
            reply.push(Key::AuthMethod, method);
        } else if let AuthenticationState::Chap(chap) = &mut admitted.authentication {
            return Ok(chap.receive(&keys)?);
        } else if let (AuthenticationState::Required(_), Some(&(key, _))) =
            (&admitted.authentication, keys.first())
        {
            return Err(ChapError::Unexpected { key }.into());
        }
        // A method's keys count only after it was agreed (RFC 7143 §12.1).
        for (key, _) in keys {
            self.negotiation.forget(key);
            self.negotiation.deviations.note(Deviation::MisplacedKey, ChapError::Unexpected { key });
        }
        Ok(reply)
    }

    /// Builds the next Login Response. If `text` is given, starts sending those keys. Otherwise continues the
    /// multi-PDU response in progress. Moves to the next stage once both sides are ready.
    fn answer(&mut self, header: &LoginRequest, text: Option<Pairs>) -> Result<TargetStep, TargetLoginError> {
        if let Some(text) = text {
            self.sender.begin(&text);
        }
        let piece = self.sender.next_piece(DATA_SEGMENT_LEN_DEFAULT);
        let authenticated = self.admitted.as_ref().is_some_and(|admitted| admitted.authentication.is_done());
        if header.transit && !authenticated {
            self.check_authentication_began()?;
        }
        let ready = header.transit
            && !piece.continues
            && authenticated
            && !(self.has_offered && self.negotiation.open_key().is_some());
        if !ready {
            return Ok(TargetStep::Send(self.respond(header, false, piece.continues, piece.data)));
        }
        // We may choose an earlier stage than the initiator asks for (RFC 7143 §11.13.1).
        let has_offers = self.state == State::Security && !self.negotiation.clone().begin().is_empty();
        if header.next_stage == Stage::FullFeaturePhase && !has_offers {
            return self.complete(header, piece.data);
        }
        self.state = State::Operational;
        Ok(TargetStep::Send(self.respond(header, true, false, piece.data)))
    }

    /// Called when the initiator asks to leave the security stage. Fails if CHAP is required and the
    /// initiator has not offered AuthMethod.
    fn check_authentication_began(&self) -> Result<(), TargetLoginError> {
        match self.admitted.as_ref().map(|admitted| &admitted.authentication) {
            Some(AuthenticationState::Required(_)) => Err(TargetLoginError::AuthenticationSkipped),
            _ => Ok(()),
        }
    }

    fn complete(
        &mut self,
        header: &LoginRequest,
        data: bytes::Bytes,
    ) -> Result<TargetStep, TargetLoginError> {
        let (session, connection) = self.negotiation.finish()?;
        let (Some(identity), Some(admitted)) = (&self.identity, self.admitted.take()) else {
            return Err(TargetLoginError::AfterTheEnd);
        };
        self.state = State::Ended;
        let stat_sn = self.stat_sn.advance();
        let requested = match identity.target.clone() {
            Some(target) => LoginSession::Normal { target, portal_group: admitted.portal_group },
            None => LoginSession::Discovery,
        };
        let authenticated_as = match &admitted.authentication {
            AuthenticationState::Chap(chap) => chap.authenticated().cloned(),
            _ => None,
        };
        let outcome = LoginOutcome {
            initiator: identity.port.clone(),
            initiator_alias: self.negotiation.declared(Key::InitiatorAlias).map(str::to_owned),
            session: requested,
            login: if header.tsih.0 == 0 {
                SessionLogin::New(session)
            } else {
                SessionLogin::Joins(header.tsih)
            },
            cid: header.cid,
            connection,
            authenticated_as,
            initial_cmd_sn: header.cmd_sn,
            next_stat_sn: self.stat_sn,
        };
        let reply =
            FinalReply::new(Header { request: header.clone(), stat_sn }, data, identity.target.clone());
        Ok(TargetStep::Complete(Box::new(CompletedLogin { outcome, reply })))
    }

    /// Builds an intermediate response and advances StatSN.
    fn respond(
        &mut self,
        header: &LoginRequest,
        transit: bool,
        continues: bool,
        data: bytes::Bytes,
    ) -> Pdu<LoginResponse> {
        let stat_sn = self.stat_sn.advance();
        let numbers = self.admitted.as_ref().and_then(|admitted| admitted.numbers);
        let mut response = Header { request: header.clone(), stat_sn }.response(LoginStatus::Success);
        response.transit = transit;
        response.continues = continues;
        if let Some(SessionNumbers { exp_cmd_sn, max_cmd_sn }) = numbers {
            response.exp_cmd_sn = exp_cmd_sn;
            response.max_cmd_sn = max_cmd_sn;
        }
        if transit {
            response.next_stage = Stage::OperationalNegotiation;
        }
        Pdu::with_data(response, data)
    }
}
