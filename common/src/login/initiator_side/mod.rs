//! The initiator's login state machine (RFC 7143 §6.3, §11.12, §11.13). It consumes responses and produces
//! requests, then a result.
//!
//! ```text
//!   start --> Security ---- answer T, NSG=1 ---> Operational ---- answer T, NSG=3 ---> Done
//!                |                                                                      ^
//!                +---- answer T, NSG=3 -------------------------------------------------+
//!   any state ---- status class 1 ----> Redirect        any state ---- anything else ----> Failed
//! ```
//!
//! | State | Response | Next state |
//! |---|---|---|
//! | Security | AuthMethod=CHAP, or the keys of a CHAP step | Security; the next step is sent |
//! | Security | T, with authentication complete | The stage in NSG |
//! | Security | T, with mutual authentication incomplete | Failed |
//! | Operational | Keys that the target originates | Operational; they are answered |
//! | Operational | T | Done |
//! | Any | C | Unchanged; an empty request fetches the rest |
//!
//! An unexpected ISID, task tag, stage or StatSN is a [`Deviation`]: the stage that counts is our own.
//!
//! The initiator starts in the security stage, with AuthMethod=None if it has no credentials. Every target
//! supports that, and it lets the target report that it requires authentication. Only a discovery session without
//! credentials starts in the operational stage, as those of libiscsi and open-iscsi do: gotgt reads SessionType in
//! no other stage, and a key must not be declared twice (§6.3).

mod config;
mod failure;
#[cfg(test)]
mod tests;

pub use config::{EstablishedLogin, InitiatorAuthentication, InitiatorLoginConfig, InitiatorSession};
pub use failure::{InitiatorConfigError, InitiatorLoginError};

use super::chap::{ChapInitiator, ChapRandom};
use super::negotiation::{Negotiation, Received};
use crate::deviation::{Deviation, Deviations};
use crate::limits::{DATA_SEGMENT_LEN_DEFAULT, LOGIN_EXCHANGES_MAX};
use crate::name::{PortalGroupTag, Tsih};
use crate::pdu::Pdu;
use crate::pdu::login::{LoginRequest, LoginResponse, LoginStatus, Stage};
use crate::serial::StatSn;
use crate::text::address::TargetAddress;
use crate::text::grammar::number;
use crate::text::keys::{Key, Phase, Role};
use crate::text::pairs::Pairs;
use crate::text::transfer::{TextReceiver, TextSender};

/// The only version of the protocol (RFC 7143 §11.12.4).
const VERSION: u8 = 0;

/// What to do after a response.
#[derive(Debug)]
pub enum InitiatorStep {
    /// Send this request and wait for the next response.
    Send(Pdu<LoginRequest>),
    /// The full feature phase begins.
    Done(Box<EstablishedLogin>),
    /// Close the connection and log in at another address, which should be remembered if the redirection is
    /// permanent.
    Redirect {
        /// The new address.
        address: TargetAddress,
        /// Whether the redirection applies to later logins too.
        permanent: bool,
    },
    /// Close the connection.
    Failed(InitiatorLoginError),
}

/// The login of one connection.
#[derive(Debug)]
pub struct InitiatorLogin {
    config: InitiatorLoginConfig,
    random: ChapRandom,
    state: State,
    authentication: AuthenticationState,
    negotiation: Negotiation,
    receiver: TextReceiver,
    sender: TextSender,
    /// Whether to set the T bit on the last PDU of the text that is being sent.
    wants_transit: bool,
    /// Whether the last request had the T bit set.
    sent_transit: bool,
    /// The expected StatSN, known after the first response.
    exp_stat_sn: Option<StatSn>,
    exchanges: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Security,
    Operational,
    Ended,
}

#[derive(Debug)]
enum AuthenticationState {
    /// AuthMethod was offered and has no reply yet.
    Offered,
    /// AuthMethod=None.
    NotNeeded,
    /// CHAP is in progress or complete.
    Chap(Box<ChapInitiator>),
}

impl InitiatorLogin {
    /// Starts a login and returns its first request. `random` must be fresh for each login.
    ///
    /// # Errors
    /// Fails if the configuration would violate the protocol.
    pub fn start(
        config: InitiatorLoginConfig,
        random: ChapRandom,
    ) -> Result<(Self, Pdu<LoginRequest>), InitiatorConfigError> {
        config.check()?;
        let mut negotiation = Negotiation::new(Role::Initiator, config.offer.clone());
        let mut text = Pairs::new();
        text.push(Key::InitiatorName, config.name.as_given());
        if let Some(alias) = &config.alias {
            text.push(Key::InitiatorAlias, alias.as_str());
        }
        match &config.session {
            InitiatorSession::Normal { target } => {
                text.push(Key::TargetName, target.as_given());
                text.push(Key::SessionType, "Normal");
            }
            InitiatorSession::Discovery => {
                negotiation.set_discovery();
                text.push(Key::SessionType, "Discovery");
            }
        }
        if config.tsih.0 != 0 {
            negotiation.set_not_leading();
        }
        let skips_security = matches!(config.session, InitiatorSession::Discovery)
            && matches!(config.authentication, InitiatorAuthentication::None);
        if skips_security {
            text.append(negotiation.begin());
            text.append(negotiation.declare());
        } else {
            text.push(Key::AuthMethod, config.authentication.methods().join(","));
        }
        // If we do not require authentication, ask to leave the security stage (T bit) in the first request.
        let ready = config.authentication.allows_none();
        let mut login = Self {
            random,
            state: if skips_security { State::Operational } else { State::Security },
            authentication: AuthenticationState::Offered,
            negotiation,
            receiver: TextReceiver::default(),
            sender: TextSender::default(),
            wants_transit: false,
            sent_transit: false,
            exp_stat_sn: None,
            exchanges: 0,
            config,
        };
        let request = login.send(&text, ready);
        Ok((login, request))
    }

    /// Processes a Login Response.
    pub fn handle(&mut self, response: &Pdu<LoginResponse>) -> InitiatorStep {
        let step = self.step(response).unwrap_or_else(InitiatorStep::Failed);
        if !matches!(step, InitiatorStep::Send(_)) {
            self.state = State::Ended;
        }
        step
    }

    /// The target's deviations, for logging.
    pub const fn deviations(&mut self) -> &mut Deviations {
        &mut self.negotiation.deviations
    }

    fn step(&mut self, response: &Pdu<LoginResponse>) -> Result<InitiatorStep, InitiatorLoginError> {
        use InitiatorLoginError as E;
        let header = &response.header;
        if self.state == State::Ended {
            return Err(E::AfterTheEnd);
        }
        self.exchanges += 1;
        if self.exchanges > LOGIN_EXCHANGES_MAX {
            return Err(E::TooManyResponses);
        }
        if header.itt != self.config.itt {
            self.deviations().note(Deviation::ChangedField, E::Changed { field: "Initiator Task Tag" });
        }
        match header.status {
            LoginStatus::Success => {}
            LoginStatus::TargetMovedTemporarily => return redirect(&response.data, false),
            LoginStatus::TargetMovedPermanently => return redirect(&response.data, true),
            status => return Err(E::Refused { status }),
        }
        self.check_header(header)?;
        if self.sender.is_pending() {
            if !response.data.is_empty() || header.continues || header.transit {
                return Err(E::TextInsteadOfContinuation);
            }
            return Ok(InitiatorStep::Send(self.next_request()));
        }
        let Some(text) =
            self.receiver.push(&response.data, header.continues, &mut self.negotiation.deviations)?
        else {
            // The response continues in another PDU. Fetch it with an empty request that has the same T bit.
            return Ok(InitiatorStep::Send(self.send(&Pairs::new(), self.wants_transit)));
        };
        let phase = if self.state == State::Security { Phase::Security } else { Phase::Operational };
        let received = self.negotiation.receive(phase, &text)?;
        match self.state {
            State::Security => self.security(header, received),
            _ => self.operational(header, received.answers),
        }
    }

    fn check_header(&mut self, header: &LoginResponse) -> Result<(), InitiatorLoginError> {
        use InitiatorLoginError as E;
        if header.version_active != VERSION {
            return Err(E::Version { active: header.version_active });
        }
        if header.isid != self.config.isid {
            self.deviations().note(Deviation::ChangedField, E::Changed { field: "ISID" });
        }
        if let Some(expected) = self.exp_stat_sn.filter(|&expected| expected != header.stat_sn) {
            self.deviations().note(Deviation::WrongNumber, E::StatSn { expected, found: header.stat_sn });
        }
        self.exp_stat_sn = Some(header.stat_sn.next());
        let (current, next) = (header.current_stage, header.next_stage);
        if current != self.stage() {
            self.deviations().note(Deviation::WrongFlags, E::WrongStage { current });
        }
        if header.transit && header.continues {
            return Err(E::TransitWithContinue);
        }
        if header.transit && next as u8 <= self.stage() as u8 {
            return Err(E::BadTransit { current, next });
        }
        if header.transit && (!self.sent_transit || next != self.next_stage()) {
            self.deviations().note(Deviation::WrongFlags, E::BadTransit { current, next });
        }
        Ok(())
    }

    fn security(
        &mut self,
        header: &LoginResponse,
        received: Received,
    ) -> Result<InitiatorStep, InitiatorLoginError> {
        let mut text = self.authenticate(&received.authentication)?;
        text.append(received.answers);
        if header.transit {
            self.check_authenticated()?;
            return self.enter(header, text);
        }
        let ready = match &self.authentication {
            AuthenticationState::Offered => self.config.authentication.allows_none(),
            AuthenticationState::NotNeeded => true,
            AuthenticationState::Chap(chap) => chap.has_responded(),
        };
        Ok(InitiatorStep::Send(self.send(&text, ready)))
    }

    fn authenticate(&mut self, keys: &[(Key, String)]) -> Result<Pairs, InitiatorLoginError> {
        use super::chap::ChapError;
        let (method, keys): (Vec<_>, Vec<_>) =
            keys.iter().cloned().partition(|(key, _)| *key == Key::AuthMethod);
        if let Some((_, method)) = method.into_iter().next() {
            let offered = self.config.authentication.methods();
            if !offered.contains(&method.as_str()) {
                return Err(InitiatorLoginError::Method { offered: offered.join(","), answered: method });
            }
            if let Some(&(key, _)) = keys.first() {
                return Err(ChapError::Unexpected { key }.into());
            }
            return Ok(match &self.config.authentication {
                InitiatorAuthentication::Chap(identity) if method == "CHAP" => {
                    let (chap, text) = ChapInitiator::start((**identity).clone(), self.random.clone());
                    self.authentication = AuthenticationState::Chap(Box::new(chap));
                    text
                }
                _ => {
                    self.authentication = AuthenticationState::NotNeeded;
                    Pairs::new()
                }
            });
        }
        match (&mut self.authentication, keys.first()) {
            (_, None) => Ok(Pairs::new()),
            (AuthenticationState::Chap(chap), Some(_)) => chap.receive(&keys).map_err(|error| match error {
                // For an initiator, `Denied` means that the target failed mutual CHAP with a wrong name or
                // response.
                ChapError::Denied { .. } => InitiatorLoginError::TargetNotProved,
                error => error.into(),
            }),
            (_, Some(&(key, _))) => Err(ChapError::Unexpected { key }.into()),
        }
    }

    /// Checks that authentication is complete when the target ends the security stage.
    fn check_authenticated(&self) -> Result<(), InitiatorLoginError> {
        let done = match &self.authentication {
            AuthenticationState::Chap(chap) => chap.is_done(),
            // The target did not reply to AuthMethod. Accept that only if our offer included `None`.
            AuthenticationState::Offered => self.config.authentication.allows_none(),
            AuthenticationState::NotNeeded => true,
        };
        if done { Ok(()) } else { Err(InitiatorLoginError::TargetNotProved) }
    }

    fn operational(
        &mut self,
        header: &LoginResponse,
        answers: Pairs,
    ) -> Result<InitiatorStep, InitiatorLoginError> {
        if header.transit {
            return self.enter(header, answers);
        }
        Ok(InitiatorStep::Send(self.send(&answers, true)))
    }

    /// Enters the next login stage. Replies (`text`) that we have not sent are dropped, because a key can be
    /// answered only in the stage in which it was offered.
    fn enter(&mut self, header: &LoginResponse, text: Pairs) -> Result<InitiatorStep, InitiatorLoginError> {
        if let Some(pair) = text.iter().next() {
            let error = InitiatorLoginError::KeysWithTransit { key: pair.name.clone() };
            self.deviations().note(Deviation::MisplacedKey, error);
        }
        if header.next_stage == Stage::OperationalNegotiation {
            self.state = State::Operational;
            let mut text = self.negotiation.begin();
            text.append(self.negotiation.declare());
            return Ok(InitiatorStep::Send(self.send(&text, true)));
        }
        let (session, connection) = self.negotiation.finish()?;
        let joins = self.config.tsih.0 != 0;
        if header.tsih.0 == 0 || joins && header.tsih != self.config.tsih {
            let error = InitiatorLoginError::Tsih { tsih: header.tsih };
            // The TSIH serves only to add or replace a connection.
            if joins || session.max_connections > 1 || session.error_recovery_level > 0 {
                return Err(error);
            }
            self.deviations().note(Deviation::WrongNumber, error);
        }
        let portal_group = self.negotiation.declared(Key::TargetPortalGroupTag);
        let portal_group =
            portal_group.and_then(|text| number(text).ok()).and_then(|tag| tag.try_into().ok());
        Ok(InitiatorStep::Done(Box::new(EstablishedLogin {
            tsih: header.tsih,
            session: (!joins).then_some(session),
            connection,
            portal_group: portal_group.map(PortalGroupTag),
            target_alias: self.negotiation.declared(Key::TargetAlias).map(str::to_owned),
            cmd_sn: self.config.cmd_sn,
            exp_stat_sn: header.stat_sn.next(),
            exp_cmd_sn: header.exp_cmd_sn,
            max_cmd_sn: header.max_cmd_sn,
        })))
    }

    /// Starts sending `text` and returns its first PDU. If `transit` is true, the last PDU has the T bit set.
    fn send(&mut self, text: &Pairs, transit: bool) -> Pdu<LoginRequest> {
        self.sender.begin(text);
        self.wants_transit = transit;
        self.next_request()
    }

    fn next_request(&mut self) -> Pdu<LoginRequest> {
        let piece = self.sender.next_piece(DATA_SEGMENT_LEN_DEFAULT);
        let transit = self.wants_transit && !piece.continues;
        self.sent_transit = transit;
        let header = LoginRequest {
            transit,
            continues: piece.continues,
            current_stage: self.stage(),
            next_stage: if transit { self.next_stage() } else { self.stage() },
            version_max: VERSION,
            version_min: VERSION,
            isid: self.config.isid,
            tsih: self.config.tsih,
            itt: self.config.itt,
            cid: self.config.cid,
            cmd_sn: self.config.cmd_sn,
            exp_stat_sn: self.exp_stat_sn.unwrap_or(StatSn(0)),
        };
        Pdu::with_data(header, piece.data)
    }

    const fn stage(&self) -> Stage {
        match self.state {
            State::Security => Stage::SecurityNegotiation,
            State::Operational | State::Ended => Stage::OperationalNegotiation,
        }
    }

    const fn next_stage(&self) -> Stage {
        match self.state {
            State::Security => Stage::OperationalNegotiation,
            State::Operational | State::Ended => Stage::FullFeaturePhase,
        }
    }

    /// The requested TSIH, which is 0 for a new session.
    #[must_use]
    pub const fn tsih(&self) -> Tsih {
        self.config.tsih
    }
}

fn redirect(data: &[u8], permanent: bool) -> Result<InitiatorStep, InitiatorLoginError> {
    let text = Pairs::decode(data)?;
    let value = text.get(Key::TargetAddress).ok_or(InitiatorLoginError::RedirectWithoutAddress)?;
    let address = value.parse().map_err(InitiatorLoginError::RedirectAddress)?;
    Ok(InitiatorStep::Redirect { address, permanent })
}
