//! The login phase: access control, authentication, and creating or joining a session (RFC 7143 §6.3).

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use lunkeep_common::deviation::Deviation;
use lunkeep_common::login::SessionParameters;
use lunkeep_common::login::chap::ChapRandom;
use lunkeep_common::login::offer::ValidOffer;
use lunkeep_common::login::target_side::{
    Admission as LoginAdmission, Authentication, CompletedLogin, LoginIdentity, LoginOutcome, LoginRefusal,
    LoginSession, RequestedSession, SessionLogin, SessionNumbers, TargetLogin, TargetLoginError,
    TargetPolicy, TargetStep,
};
use lunkeep_common::name::{InitiatorPort, IscsiName, PortalGroupTag, TargetPort, Tsih};
use lunkeep_common::pdu::login::LoginResponse;
use lunkeep_common::pdu::{
    FrameError, InitiatorHeader, InitiatorPdu, InitiatorTaskTag, LoginRequest, Pdu, RawPdu,
};
use tokio::sync::watch;

use super::directory::ConnectionDirectory;
use super::lifecycle::{self, Joining};
use super::refused_logins::RefusedLogin;
use super::session::{Link, NewSession, Origin, Peer, SessionHandle};
use super::sessions::Admission;
use super::shared::Shared;
use super::trace::Route;
use super::wire::Wire;
use super::{advice, moves, single_path};
use crate::device::attachment;
use crate::lun::unit::LunView;
use crate::session::{NewConnection, Session, SessionKind};
use crate::telemetry::events::EventKind;
use crate::topology::access::{Caller, Grant};
use crate::topology::config::Redirect;
use crate::topology::target::Target;
use crate::topology::view;

/// Time, beyond the drain timeout, that a reinstating login waits for the old session to close.
const REINSTATEMENT_MARGIN: Duration = Duration::from_secs(5);

/// How long a login waits for the old session of its nexus to close. After that the login proceeds, and the
/// old session closes when its hung writes end.
const SUPERSEDE_AFTER: Duration = Duration::from_secs(1);

/// Why a login failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum LoginFailure {
    #[error("{error}{}{advice}", who(.initiator.as_deref()))]
    Refused { error: TargetLoginError, initiator: Option<String>, advice: String },
    #[error("malformed PDU: {0}")]
    Frame(#[from] FrameError),
    #[error("{0}")]
    Io(#[from] std::io::Error),
    #[error("cannot get random bytes for a CHAP challenge: {0}")]
    Random(#[from] getrandom::Error),
    #[error("the initiator was isolated by an injected fault")]
    Isolated,
}

fn who(initiator: Option<&str>) -> String {
    initiator.map_or_else(String::new, |name| format!(" (initiator {name})"))
}

/// A connection in the full feature phase.
pub(super) struct Established {
    pub(super) session: Arc<SessionHandle>,
    pub(super) link: Arc<Link>,
    pub(super) login: LoginOutcome,
}

/// Runs the login exchange, except for the final response. Returns `None` if the peer closed the connection
/// before its first request.
///
/// # Errors
/// Fails if the login is rejected, a PDU is malformed, the socket fails, or no random bytes are available. A
/// rejection is sent to the peer first.
pub(super) async fn log_in(
    shared: &Arc<Shared>,
    portal_group: PortalGroupTag,
    wire: &mut Wire,
) -> Result<Option<CompletedLogin>, LoginFailure> {
    let policy = Policy { shared, portal_group, route: wire.route, caller: wire.caller };
    let mut login = TargetLogin::new(shared.offer.clone(), challenge()?);
    let mut begun = false;
    loop {
        let Some(raw) = next_pdu(wire).await? else {
            return if begun { Err(closed_early(&login)) } else { Ok(None) };
        };
        begun = true;
        let step = match login_request(&mut login, raw) {
            Ok(request) => login.handle(&policy, &request),
            Err(failure) => Err(failure),
        };
        let isolation = |port: &InitiatorPort| shared.faults.isolation(&port.name, wire.route.target);
        if let Some(isolation) = login.initiator().and_then(isolation) {
            // Do not continue afterwards: a login that the initiator has given up would replace its new session.
            Box::pin(isolation.over()).await;
            return Err(LoginFailure::Isolated);
        }
        match step {
            Ok(TargetStep::Send(response)) => send(wire, response).await?,
            Ok(TargetStep::Complete(completed)) => {
                shared.log_deviations(&completed.outcome.initiator.name, login.deviations().take());
                return Ok(Some(*completed));
            }
            Err(failure) => {
                let initiator = login.initiator().map(|port| port.name.to_string());
                let mut advice = String::new();
                if let Some(port) = login.initiator() {
                    advice = advice::for_refusal(shared, &failure.error, &port.name, wire.caller);
                    report_refusal(shared, &failure.error, &port.name, wire, advice.clone());
                }
                return Err(refuse(wire, *failure, initiator, advice).await);
            }
        }
    }
}

/// Shows a refusal in the status and the events, unless it is a step of ordinary operation.
fn report_refusal(
    shared: &Shared,
    error: &TargetLoginError,
    initiator: &IscsiName,
    wire: &Wire,
    advice: String,
) {
    // A login that has waited out a pause of the server may have been given up. Its socket then has no user, so the
    // rules can refuse an initiator that they would admit.
    if wire.socket.has_hung_up() {
        return;
    }
    let target = match error {
        TargetLoginError::Refused { refusal, target } => match refusal {
            LoginRefusal::MovedTemporarily(_)
            | LoginRefusal::MovedPermanently(_)
            | LoginRefusal::SessionDoesNotExist
            | LoginRefusal::ServiceUnavailable => return,
            LoginRefusal::NotFound => None,
            _ => target.clone(),
        },
        _ => None,
    };
    let reason = match error {
        TargetLoginError::Refused { refusal, target: Some(wanted) } => format!("{refusal} ({wanted})"),
        TargetLoginError::Refused { target: None, .. } => "it is not admitted to discovery".into(),
        _ => error.to_string(),
    };
    let login =
        RefusedLogin { initiator: initiator.clone(), address: wire.caller.address, target, reason, advice };
    shared.refused_logins.report(login, &shared.events);
}

fn challenge() -> Result<ChapRandom, getrandom::Error> {
    let mut random = ChapRandom { identifier: 0, challenge: [0; 32] };
    getrandom::fill(std::slice::from_mut(&mut random.identifier))?;
    getrandom::fill(&mut random.challenge)?;
    Ok(random)
}

/// The next PDU; `None` when the peer closed the connection.
async fn next_pdu(wire: &mut Wire) -> Result<Option<RawPdu>, LoginFailure> {
    loop {
        if let Some(pdu) = wire.framer.next_pdu()? {
            return Ok(Some(pdu));
        }
        if !wire.read().await? {
            return Ok(None);
        }
    }
}

/// Decodes a PDU, which must be a Login Request.
fn login_request(
    login: &mut TargetLogin,
    mut raw: RawPdu,
) -> Result<Pdu<LoginRequest>, Box<lunkeep_common::login::target_side::LoginFailure>> {
    if let Some(wrong) = raw.repair_request() {
        login.deviations().note(Deviation::WrongFlags, wrong);
    }
    let bhs = raw.bhs;
    let InitiatorPdu { header, ahs, data } =
        InitiatorPdu::decode(raw).map_err(|error| login.handle_undecodable(&bhs, error))?;
    match header {
        InitiatorHeader::LoginRequest(header) => Ok(Pdu { header, ahs, data }),
        _ => Err(Box::new(
            login.handle_other(InitiatorTaskTag(u32::from_be_bytes([bhs[16], bhs[17], bhs[18], bhs[19]]))),
        )),
    }
}

async fn send(wire: &mut Wire, response: Pdu<LoginResponse>) -> Result<(), LoginFailure> {
    queue(wire, response);
    Ok(wire.flush().await?)
}

fn queue(wire: &mut Wire, response: Pdu<LoginResponse>) {
    match response.encode(wire.digests) {
        Ok(pdu) => wire.out.push(pdu),
        Err(error) => tracing::error!(%error, "cannot encode a login response"),
    }
}

/// Sends the rejection to the peer, and returns the reason for the log.
async fn refuse(
    wire: &mut Wire,
    failure: lunkeep_common::login::target_side::LoginFailure,
    initiator: Option<String>,
    advice: String,
) -> LoginFailure {
    if let Some(response) = failure.response
        && let Err(error) = send(wire, response).await
    {
        tracing::debug!(%error, "cannot send the login rejection to the peer");
    }
    LoginFailure::Refused { error: failure.error, initiator, advice }
}

fn closed_early(login: &TargetLogin) -> LoginFailure {
    let initiator = login.initiator().map(|port| port.name.to_string());
    tracing::debug!(?initiator, "the peer closed the connection during login");
    LoginFailure::Io(std::io::ErrorKind::UnexpectedEof.into())
}

/// Creates or joins a session for a completed login. An old session of the same nexus, or a connection with
/// the same CID, is closed first (RFC 7143 §6.3.4, §6.3.5). The final response is queued but not sent.
///
/// Nothing is awaited once the session exists. Otherwise a stalled peer or a shutdown could cancel this
/// future and leak the session.
///
/// # Errors
/// Returns [`LoginFailure::Refused`] if a limit is reached, access was revoked meanwhile, the session to join
/// is gone, or the old session or connection does not close in time.
pub(super) async fn establish(
    shared: &Arc<Shared>,
    wire: &mut Wire,
    completed: CompletedLogin,
    peer: SocketAddr,
) -> Result<Established, LoginFailure> {
    let CompletedLogin { outcome, reply } = completed;
    let initiator = Some(outcome.initiator.name.to_string());
    let admitted = match &outcome.login {
        SessionLogin::New(parameters) => begin(shared, wire, &outcome, parameters, peer).await,
        SessionLogin::Joins(tsih) => join(shared, wire, &outcome, *tsih).await,
    };
    let (session, link) = match admitted {
        Ok(admitted) => admitted,
        Err(refusal) => {
            let failure = reply.refuse(refusal);
            report_refusal(shared, &failure.error, &outcome.initiator.name, wire, String::new());
            failure.response.into_iter().for_each(|response| queue(wire, response));
            return Err(LoginFailure::Refused { error: failure.error, initiator, advice: String::new() });
        }
    };
    let machine = session.lock();
    let mut response = reply.respond(session.tsih, machine.window());
    response.header.max_cmd_sn = machine.max_cmd_sn();
    drop(machine);
    queue(wire, response);
    if let Some(port) = &session.target {
        shared.refused_logins.admitted(&outcome.initiator.name, &port.name);
    }
    let target = session.target.as_ref().map(ToString::to_string);
    let (tsih, cid) = (session.tsih.0, link.cid.0);
    tracing::info!(%peer, initiator = %outcome.initiator, target, tsih, cid, "connection established");
    Ok(Established { session, link, login: outcome })
}

type Admitted = (Arc<SessionHandle>, Arc<Link>);

/// Creates a session with its first connection.
async fn begin(
    shared: &Arc<Shared>,
    wire: &Wire,
    outcome: &LoginOutcome,
    parameters: &SessionParameters,
    peer: SocketAddr,
) -> Result<Admitted, LoginRefusal> {
    let port = match &outcome.session {
        LoginSession::Discovery => None,
        LoginSession::Normal { target, portal_group } => {
            Some(TargetPort { name: target.clone(), portal_group: portal_group.unwrap_or_default() })
        }
    };
    let key = port.clone().map(|port| (outcome.initiator.clone(), port));
    let connection = new_connection(shared, wire, outcome);
    let source = peer_of(wire, outcome);
    let mut reinstates = false;
    loop {
        let admission = {
            // Hold the lock until the session is registered, so that a concurrent LUN change either comes
            // before the login or finds the new session.
            let topology = shared.topology();
            if shared.draining.load(Ordering::SeqCst) {
                return Err(LoginRefusal::ServiceUnavailable);
            }
            let (initiator, luns, grant, offer) = match &port {
                None => (
                    outcome.initiator.clone(),
                    LunView::new(),
                    Grant::FULL,
                    Some(shared.discovery_offer(&topology)),
                ),
                Some(port) => {
                    let target = topology.target(&port.name)?;
                    let grant = recheck_access(target, outcome, wire.caller)?;
                    let initiator = target.logins.access.port_of(&outcome.initiator);
                    (initiator, grant.view(&target.units), grant.clone(), target.logins.offer.clone())
                }
            };
            let make = |nexus, tsih| {
                let kind = if port.is_some() { SessionKind::Normal } else { SessionKind::Discovery };
                let machine = Session::new(
                    kind,
                    parameters.clone(),
                    offer.unwrap_or_else(|| shared.offer.clone()),
                    shared.settings.session,
                    outcome.initial_cmd_sn,
                    shared.numbers.clone(),
                );
                if let Some(port) = &port
                    && let Ok(target) = topology.target(&port.name)
                {
                    let nexus_value = topology.nexus(&initiator, port);
                    for (unit, protection) in view::protections(&luns, &grant, target) {
                        view::attach(unit, nexus, &nexus_value, outcome.initiator.isid, protection);
                        if is_resumed(outcome) {
                            unit.lock().attachments_mut().resume(nexus);
                        }
                    }
                }
                let cancel = shared.stop.child_token();
                let place = port.is_none().then(|| shared.discoveries.enter_as(cancel.clone()));
                SessionHandle::new(NewSession {
                    nexus,
                    tsih,
                    login: outcome.initiator.clone(),
                    initiator,
                    target: port.clone(),
                    luns,
                    savers: shared.sessions.savers.clone(),
                    grant,
                    credentials: outcome.authenticated_as.clone(),
                    peer: Arc::downgrade(&source),
                    machine,
                    reactor: wire.socket.reactor().clone(),
                    cancel,
                    place,
                    account: shared.budget.open(shared.settings.session_buffer_bytes.into()),
                    counters: shared.counters.for_session(),
                    faults: shared.faults.clone(),
                    origin: Origin { peer, since: SystemTime::now(), is_own_user: wire.caller.is_own_user },
                })
            };
            shared.sessions.add(key.clone(), reinstates, make)
        };
        match admission {
            Admission::Added(session) => {
                moves::follow(shared, &session, wire.route);
                let link = session.lead(connection, source);
                shared.counters.sessions_begun.fetch_add(1, Ordering::Relaxed);
                lifecycle::report_login(shared, &session, outcome.initiator_alias.as_deref());
                return Ok((session, link));
            }
            Admission::Full(refusal) => return Err(refusal),
            Admission::Occupied(old) => {
                tracing::info!(initiator = %outcome.initiator, "session reinstatement ends the old session");
                warn_of_duplicate(shared, &old, peer.ip());
                old.cancel.cancel();
                if wait_closed(&old.closed, Instant::now() + SUPERSEDE_AFTER).await.is_err() {
                    lifecycle::supersede(&old, shared);
                }
                reinstates = true;
            }
        }
    }
}

fn peer_of(wire: &Wire, outcome: &LoginOutcome) -> Arc<Peer> {
    Arc::new(Peer {
        address: wire.route.initiator,
        portal: wire.route.target,
        alias: outcome.initiator_alias.clone(),
        is_own_user: wire.caller.is_own_user,
    })
}

fn warn_of_duplicate(shared: &Shared, old: &SessionHandle, peer: IpAddr) {
    let Some(TargetPort { name, .. }) = old.target.as_ref().filter(|_| !old.cancel.is_cancelled()) else {
        return;
    };
    let now = Instant::now();
    if let Some(warning) = shared.duplicates.replaced((&old.login, name), &old.peers(), peer, now) {
        if let Some(left_out) = shared.failures.admit(now) {
            tracing::warn!(left_out, "{warning}");
        }
        shared.events.record(EventKind::Session, name, &old.initiator, warning);
    }
}

/// Whether Linux is recovering a session, whose disks stay attached. Its CmdSN then runs on, while that of a new
/// session starts at zero (`iscsi_session_setup`).
fn is_resumed(outcome: &LoginOutcome) -> bool {
    attachment::is_linux(outcome.initiator.isid) && outcome.initial_cmd_sn.0 > 1
}

/// Checks a completed login against the access rules again, in case they changed during the login. On
/// failure, returns "service unavailable" so that the initiator retries; the retry gets the specific error.
fn recheck_access<'a>(
    target: &'a Target,
    outcome: &LoginOutcome,
    caller: Caller,
) -> Result<&'a Grant, LoginRefusal> {
    match target.logins.access.admit(&outcome.initiator.name, caller) {
        Some((grant, authentication)) if authentication.accepts(outcome.authenticated_as.as_ref()) => {
            Ok(grant)
        }
        _ => Err(LoginRefusal::ServiceUnavailable),
    }
}

/// Adds a connection to a session, or reinstates the one with the same CID.
async fn join(
    shared: &Arc<Shared>,
    wire: &Wire,
    outcome: &LoginOutcome,
    tsih: Tsih,
) -> Result<Admitted, LoginRefusal> {
    let LoginSession::Normal { target, portal_group } = &outcome.session else {
        return Err(LoginRefusal::SessionDoesNotExist);
    };
    let port = TargetPort { name: target.clone(), portal_group: portal_group.unwrap_or_default() };
    let session = shared
        .sessions
        .find(&(outcome.initiator.clone(), port), tsih)
        .ok_or(LoginRefusal::SessionDoesNotExist)?;
    let deadline = Instant::now() + shared.settings.drain_timeout + REINSTATEMENT_MARGIN;
    let _joining = Joining::new(&session, shared);
    while let Some(old) = session.link(outcome.cid) {
        tracing::info!(initiator = %outcome.initiator, cid = outcome.cid.0, "connection reinstatement ends the old connection");
        old.cancel.cancel();
        wait_closed(&old.closed, deadline).await?;
    }
    let source = peer_of(wire, outcome);
    {
        // Hold the lock until the credentials and address are recorded, so that a concurrent change to the
        // access rules either applies to this login or sees the new connection.
        let topology = shared.topology();
        let target = topology.target(target)?;
        // Require the same LUNs and write protection as the session has, since this connection's address may
        // match a different access entry.
        if !target.grants_agree(recheck_access(target, outcome, wire.caller)?, &session.grant()) {
            return Err(LoginRefusal::CantIncludeInSession);
        }
        session.add_peer(&source);
        session.add_credentials(outcome.authenticated_as.clone());
    }
    let link = session.connect(new_connection(shared, wire, outcome), source)?;
    Ok((session, link))
}

async fn wait_closed(closed: &watch::Sender<bool>, deadline: Instant) -> Result<(), LoginRefusal> {
    let mut closed = closed.subscribe();
    let gone = tokio::time::timeout_at(deadline.into(), closed.wait_for(|&closed| closed)).await;
    if matches!(gone, Ok(Ok(_))) { Ok(()) } else { Err(LoginRefusal::ServiceUnavailable) }
}

fn new_connection(shared: &Arc<Shared>, wire: &Wire, outcome: &LoginOutcome) -> NewConnection {
    let own = match &outcome.session {
        LoginSession::Discovery => None,
        LoginSession::Normal { target, .. } => Some(target.clone()),
    };
    let directory = Arc::new(ConnectionDirectory {
        shared: shared.clone(),
        initiator: outcome.initiator.name.clone(),
        own,
        local: wire.route.target,
        caller: wire.caller,
    });
    let (cid, parameters, stat_sn) = (outcome.cid, outcome.connection.clone(), outcome.next_stat_sn);
    NewConnection { cid, parameters, stat_sn, directory }
}

/// The access and authentication policy for one login.
struct Policy<'a> {
    shared: &'a Shared,
    portal_group: PortalGroupTag,
    route: Route,
    caller: Caller,
}

impl TargetPolicy for Policy<'_> {
    fn admit(&self, identity: &LoginIdentity<'_>) -> Result<LoginAdmission, LoginRefusal> {
        if identity.tsih.0 == 0 && self.shared.draining.load(Ordering::SeqCst) {
            return Err(LoginRefusal::ServiceUnavailable);
        }
        // Check access first, so that an excluded host learns nothing about sessions.
        let peer = self.route.initiator.ip();
        let is_allowed = match identity.session {
            RequestedSession::Discovery => self.shared.admits_discovery(peer),
            RequestedSession::Normal { target } => {
                let topology = self.shared.topology();
                topology
                    .targets
                    .get(target)
                    .is_none_or(|own| own.logins.access.admit(identity.initiator, self.caller).is_some())
            }
        };
        if !is_allowed {
            return Err(LoginRefusal::AuthorizationFailure);
        }
        let numbers = if identity.tsih.0 == 0 { None } else { Some(self.admit_to_session(identity)?) };
        let (mut authentication, target_alias) = match identity.session {
            RequestedSession::Discovery => {
                let asked = self.shared.discovery_authentication.read();
                (asked.clone(), None)
            }
            RequestedSession::Normal { target } => {
                let topology = self.shared.topology();
                let target = topology.target(target)?;
                let admitted = target.logins.access.admit(identity.initiator, self.caller);
                let (grant, authentication) = admitted.ok_or(LoginRefusal::AuthorizationFailure)?;
                if !target.portal_groups.contains(self.portal_group) {
                    return Err(LoginRefusal::NotFound);
                }
                // Redirect only new sessions. An added connection must stay with its session.
                if let Some(Redirect { to, permanent }) =
                    target.redirect.clone().filter(|_| numbers.is_none())
                {
                    return Err(if permanent {
                        LoginRefusal::MovedPermanently(to)
                    } else {
                        LoginRefusal::MovedTemporarily(to)
                    });
                }
                if numbers.is_none() && self.shared.is_single_path(identity.initiator) {
                    single_path::admit(&grant.view(&target.units), self.portal_group, self.route)?;
                }
                (authentication.clone(), target.alias.clone())
            }
        };
        if let Authentication::Chap(policy) = &mut authentication {
            let allowed = |algorithm: &_| self.shared.chap_algorithms.contains(algorithm);
            policy.algorithms = policy.algorithms.iter().copied().filter(allowed).collect();
        }
        Ok(LoginAdmission { authentication, portal_group: Some(self.portal_group), target_alias, numbers })
    }

    fn offer(&self, identity: &LoginIdentity<'_>) -> Option<ValidOffer> {
        let topology = self.shared.topology();
        match identity.session {
            RequestedSession::Normal { target } => topology.targets.get(target)?.logins.offer.clone(),
            RequestedSession::Discovery => Some(self.shared.discovery_offer(&topology)),
        }
    }
}

impl Policy<'_> {
    /// Whether a connection may join the session that it names.
    fn admit_to_session(&self, identity: &LoginIdentity<'_>) -> Result<SessionNumbers, LoginRefusal> {
        let RequestedSession::Normal { target } = identity.session else {
            return Err(LoginRefusal::SessionDoesNotExist);
        };
        let initiator = InitiatorPort { name: identity.initiator.clone(), isid: identity.isid };
        let port = TargetPort { name: target.clone(), portal_group: self.portal_group };
        let Some(session) = self.shared.sessions.find(&(initiator.clone(), port), identity.tsih) else {
            // Check whether the session exists in another portal group, to choose the login status. All
            // connections of a session must use the same portal group (RFC 7143 §4.2.7.2).
            let elsewhere = self.shared.sessions.all().into_iter().any(|session| {
                session.tsih == identity.tsih
                    && session.login == initiator
                    && session.target.as_ref().is_some_and(|port| port.name == *target)
            });
            return Err(if elsewhere {
                LoginRefusal::CantIncludeInSession
            } else {
                LoginRefusal::SessionDoesNotExist
            });
        };
        let machine = session.lock();
        if machine.is_ending() {
            return Err(LoginRefusal::SessionDoesNotExist);
        }
        if !machine.admits(identity.cid) {
            return Err(LoginRefusal::TooManyConnections);
        }
        Ok(SessionNumbers { exp_cmd_sn: machine.window().exp_cmd_sn(), max_cmd_sn: machine.max_cmd_sn() })
    }
}
