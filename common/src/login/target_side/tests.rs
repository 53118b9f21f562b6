//! Tests of the target's login against scripted initiators.

mod known_mistakes;
mod matrix;
mod transcripts;

use super::*;
use crate::limits::DATA_SEGMENT_LEN_MIN;
use crate::login::offer::{DigestPolicy, Offer};
use crate::login::testing::{INITIATOR, ISID, Policy, SECRET, TARGET, TSIH, USER, random, request, shown};
use crate::serial::CmdSn;
use crate::text::grammar::BinaryEncoding;
use crate::window::CommandWindow;

use Stage::{FullFeaturePhase as Full, OperationalNegotiation as Op, SecurityNegotiation as Sec};

fn names() -> String {
    format!("InitiatorName={INITIATOR} TargetName={TARGET} SessionType=Normal")
}

fn login() -> TargetLogin {
    TargetLogin::new(Offer::target().validate().unwrap(), random(1))
}

fn send(login: &mut TargetLogin, policy: &Policy, request: &Pdu<LoginRequest>) -> Pdu<LoginResponse> {
    match login.handle(policy, request) {
        Ok(TargetStep::Send(response)) => response,
        other => panic!("not a response to go on with: {other:?}"),
    }
}

fn complete(login: &mut TargetLogin, policy: &Policy, request: &Pdu<LoginRequest>) -> CompletedLogin {
    match login.handle(policy, request) {
        Ok(TargetStep::Complete(completed)) => *completed,
        other => panic!("the login goes on: {other:?}"),
    }
}

fn fail(login: &mut TargetLogin, policy: &Policy, request: &Pdu<LoginRequest>) -> LoginFailure {
    match login.handle(policy, request) {
        Err(failure) => *failure,
        other => panic!("the login does not fail: {other:?}"),
    }
}

/// The status of a login that fails at its first request.
fn status_of(policy: &Policy, request: &Pdu<LoginRequest>) -> LoginStatus {
    fail(&mut login(), policy, request).response.unwrap().header.status
}

#[test]
fn login_fails_if_identity_keys_are_missing_or_invalid() {
    let policy = Policy::open();
    let status = |pairs: &str| status_of(&policy, &request(Sec, Some(Op), pairs));
    assert_eq!(status(""), LoginStatus::MissingParameter);
    assert_eq!(status(&format!("TargetName={TARGET}")), LoginStatus::MissingParameter);
    assert_eq!(status(&format!("InitiatorName={INITIATOR}")), LoginStatus::MissingParameter);
    assert_eq!(
        status(&format!("InitiatorName={INITIATOR} SessionType=Normal")),
        LoginStatus::MissingParameter
    );
    assert_eq!(status(&format!("InitiatorName=m\x7fe TargetName={TARGET}")), LoginStatus::InitiatorError);
    assert_eq!(status(&format!("InitiatorName={INITIATOR} TargetName=you")), LoginStatus::NotFound);
    assert_eq!(status(&format!("InitiatorName={INITIATOR} TargetName={TARGET}0")), LoginStatus::NotFound);
    let odd = format!("InitiatorName={INITIATOR} SessionType=Other TargetName={TARGET}");
    assert_eq!(status(&odd), LoginStatus::SessionTypeNotSupported);
}

#[test]
fn session_type_defaults_to_normal() {
    let first = request(Op, Some(Full), &format!("InitiatorName={INITIATOR} TargetName={TARGET}"));
    let outcome = complete(&mut login(), &Policy::open(), &first).outcome;
    assert!(matches!(outcome.session, LoginSession::Normal { .. }));
    let first = request(Op, Some(Full), &format!("InitiatorName={INITIATOR} SessionType=Discovery"));
    let completed = complete(&mut login(), &Policy::open(), &first);
    assert_eq!(completed.outcome.session, LoginSession::Discovery);
    let response = completed.reply.respond(TSIH, &CommandWindow::new(CmdSn(0), 1));
    assert_eq!(shown(&response.data), "MaxRecvDataSegmentLength=262144", "no portal group in discovery");
}

#[test]
fn login_fails_unless_initiator_supports_protocol_version_0() {
    let mut first = request(Op, Some(Full), &names());
    (first.header.version_min, first.header.version_max) = (1, 2);
    assert_eq!(status_of(&Policy::open(), &first), LoginStatus::UnsupportedVersion);
    (first.header.version_min, first.header.version_max) = (0, 2);
    let completed = complete(&mut login(), &Policy::open(), &first);
    let response = completed.reply.respond(TSIH, &CommandWindow::new(CmdSn(0), 1));
    assert_eq!((response.header.version_max, response.header.version_active), (0, 0));
}

#[test]
fn authentication_cannot_be_skipped() {
    let policy = Policy::chap();
    let failed = LoginStatus::AuthenticationFailure;
    assert_eq!(status_of(&policy, &request(Op, Some(Full), &names())), failed);
    assert_eq!(status_of(&policy, &request(Op, None, &names())), failed);
    assert_eq!(status_of(&policy, &request(Sec, Some(Op), &names())), failed);
    assert_eq!(status_of(&policy, &request(Sec, Some(Full), &names())), failed);
    assert_eq!(status_of(&policy, &request(Sec, Some(Op), &format!("{} AuthMethod=None", names()))), failed);
    assert_eq!(status_of(&policy, &request(Sec, None, &format!("{} AuthMethod=KRB5,SRP", names()))), failed);
    // Starting CHAP is not enough: the stage ends only after a correct response.
    let mut login = login();
    let first = request(Sec, Some(Op), &format!("{} AuthMethod=CHAP,None", names()));
    let answer = send(&mut login, &policy, &first);
    assert!(!answer.header.transit && shown(&answer.data).ends_with("AuthMethod=CHAP"));
    for pairs in ["", "CHAP_A=5", ""] {
        assert!(!send(&mut login, &policy, &request(Sec, Some(Full), pairs)).header.transit, "{pairs}");
    }
    assert!(matches!(
        fail(&mut login, &policy, &request(Op, Some(Full), "")).error,
        TargetLoginError::WrongStage { .. }
    ));
}

#[test]
fn target_without_auth_chooses_auth_method_none() {
    let (mut login, policy) = (login(), Policy::open());
    let first = request(Sec, Some(Op), &format!("{} AuthMethod=CHAP,None", names()));
    let answer = send(&mut login, &policy, &first);
    assert!(answer.header.transit && shown(&answer.data).ends_with("AuthMethod=None"));
    let only_chap = request(Sec, None, &format!("{} AuthMethod=CHAP", names()));
    assert_eq!(status_of(&policy, &only_chap), LoginStatus::AuthenticationFailure);
}

/// Sends AuthMethod and CHAP_A, and returns the target's challenge.
fn challenged(login: &mut TargetLogin, policy: &Policy) -> Pdu<LoginResponse> {
    send(login, policy, &request(Sec, None, &format!("{} AuthMethod=CHAP", names())));
    send(login, policy, &request(Sec, None, "CHAP_A=7,5"))
}

/// The correct CHAP_N and CHAP_R for the challenge from `random(1)`.
fn proof(encoding: BinaryEncoding) -> String {
    use crate::login::chap::{ChapAlgorithm, ChapSecret};
    let response = ChapAlgorithm::Sha256.respond(1, &ChapSecret::new(SECRET), &[1; 32]);
    format!("CHAP_N={USER} CHAP_R={}", crate::text::grammar::encode_binary(&response, encoding))
}

#[test]
fn correct_chap_response_completes_security_stage() {
    for encoding in [BinaryEncoding::Hexadecimal, BinaryEncoding::Base64] {
        let (mut login, policy) = (login(), Policy::chap());
        challenged(&mut login, &policy);
        let answer = send(&mut login, &policy, &request(Sec, Some(Op), &proof(encoding)));
        assert!(answer.header.transit && answer.data.is_empty());
        let done = complete(&mut login, &policy, &request(Op, Some(Full), ""));
        assert_eq!(done.outcome.authenticated_as.map(|user| user.name).as_deref(), Some(USER));
    }
}

#[test]
fn wrong_chap_response_ends_login() {
    let (mut login, policy) = (login(), Policy::chap());
    challenged(&mut login, &policy);
    let wrong = format!("CHAP_N={USER} CHAP_R=0x{}", "00".repeat(32));
    let failure = fail(&mut login, &policy, &request(Sec, Some(Op), &wrong));
    assert_eq!(failure.response.unwrap().header.status, LoginStatus::AuthenticationFailure);
    assert!(failure.error.to_string().contains(USER));
    let right = proof(BinaryEncoding::Hexadecimal);
    let later = fail(&mut login, &policy, &request(Sec, Some(Op), &right));
    assert_eq!(later.response.unwrap().header.status, LoginStatus::InvalidDuringLogin);
}

#[test]
fn connection_joins_existing_session_only_if_target_allows_it() {
    let mut first = request(Op, Some(Full), &names());
    first.header.tsih = Tsih(7);
    let refused = Policy::refusing(LoginRefusal::SessionDoesNotExist);
    assert_eq!(status_of(&refused, &first), LoginStatus::SessionDoesNotExist);
    let mut policy = Policy::open();
    let numbers = SessionNumbers { exp_cmd_sn: CmdSn(500), max_cmd_sn: CmdSn(531) };
    policy.terms.as_mut().unwrap().numbers = Some(numbers);
    let mut login = login();
    let mut begin = request(Sec, Some(Op), &names());
    begin.header.tsih = Tsih(7);
    let answer = send(&mut login, &policy, &begin).header;
    assert_eq!((answer.tsih, answer.exp_cmd_sn, answer.max_cmd_sn), (Tsih(7), CmdSn(500), CmdSn(531)));
    let mut end = request(Op, Some(Full), "MaxBurstLength=512 HeaderDigest=CRC32C");
    end.header.tsih = Tsih(7);
    let completed = complete(&mut login, &policy, &end);
    assert_eq!(completed.outcome.login, SessionLogin::Joins(Tsih(7)));
    assert!(completed.outcome.connection.digests.header);
    let response = completed.reply.respond(Tsih(7), &CommandWindow::new(CmdSn(500), 32));
    assert!(shown(&response.data).starts_with("MaxBurstLength=Irrelevant HeaderDigest=CRC32C"));
}

#[test]
fn each_login_refusal_maps_to_its_status_code() {
    let moved = Policy::moved;
    for (refusal, status) in [
        (LoginRefusal::MovedTemporarily(moved()), LoginStatus::TargetMovedTemporarily),
        (LoginRefusal::MovedPermanently(moved()), LoginStatus::TargetMovedPermanently),
        (LoginRefusal::AuthorizationFailure, LoginStatus::AuthorizationFailure),
        (LoginRefusal::NotFound, LoginStatus::NotFound),
        (LoginRefusal::TargetRemoved, LoginStatus::TargetRemoved),
        (LoginRefusal::TooManyConnections, LoginStatus::TooManyConnections),
        (LoginRefusal::CantIncludeInSession, LoginStatus::CantIncludeInSession),
        (LoginRefusal::SessionTypeNotSupported, LoginStatus::SessionTypeNotSupported),
        (LoginRefusal::SessionDoesNotExist, LoginStatus::SessionDoesNotExist),
        (LoginRefusal::TargetError, LoginStatus::TargetError),
        (LoginRefusal::ServiceUnavailable, LoginStatus::ServiceUnavailable),
        (LoginRefusal::OutOfResources, LoginStatus::OutOfResources),
        (LoginRefusal::TooManySessions, LoginStatus::OutOfResources),
    ] {
        let redirects = refusal.address().is_some();
        let first = request(Sec, Some(Op), &names());
        let response = fail(&mut login(), &Policy::refusing(refusal.clone()), &first).response.unwrap();
        assert_eq!(response.header.status, status);
        assert!(!response.header.transit);
        let expected = if redirects { "TargetAddress=[2001:db8::7]:3261" } else { "" };
        assert_eq!(shown(&response.data), expected);
        // A login that is refused after negotiation (`FinalReply::refuse`) must get the same status and
        // TargetAddress as a login that is refused at its first request.
        let done = complete(&mut login(), &Policy::open(), &request(Op, Some(Full), &names()));
        let late = done.reply.refuse(refusal).response.unwrap();
        assert_eq!((late.header.status, late.header.transit), (status, false));
        assert_eq!(shown(&late.data), expected);
    }
}

#[test]
fn target_and_initiator_names_are_available_after_refused_login() {
    let mut login = login();
    let failure =
        fail(&mut login, &Policy::refusing(LoginRefusal::NotFound), &request(Sec, Some(Op), &names()));
    assert_eq!(failure.error.to_string(), format!("login to {TARGET} refused: there is no such target"));
    assert_eq!(login.initiator().map(|port| port.name.as_str()), Some(INITIATOR));
}

/// The target sends an error response only if it has already received a Login Request.
#[test]
fn non_login_pdu_aborts_the_login() {
    let failure = login().handle_other(InitiatorTaskTag(9));
    assert!(failure.response.is_none(), "the target responded before any Login Request");
    let mut begun = login();
    send(&mut begun, &Policy::open(), &request(Sec, Some(Op), &names()));
    let response = begun.handle_other(InitiatorTaskTag(9)).response.unwrap().header;
    assert_eq!((response.status, response.itt), (LoginStatus::InvalidDuringLogin, InitiatorTaskTag(9)));
    assert_eq!(response.isid, ISID);
}

#[test]
fn undecodable_request_gets_initiator_error() {
    let error = || PduError::Contradiction { pdu: "Login Request", rule: "a test" };
    let bhs = request(Op, Some(Full), "").header.encode();
    let response = login().handle_undecodable(&bhs, error()).response.unwrap().header;
    assert_eq!(response.status, LoginStatus::InitiatorError);
    assert_eq!((response.isid, response.itt, response.tsih), (ISID, InitiatorTaskTag(0x11), Tsih(0)));
}

#[test]
fn login_fails_after_too_many_exchanges() {
    let (mut login, policy) = (login(), Policy::open());
    send(&mut login, &policy, &request(Sec, None, &names()));
    for _ in 1..LOGIN_EXCHANGES_MAX {
        send(&mut login, &policy, &request(Sec, None, ""));
    }
    let failure = fail(&mut login, &policy, &request(Sec, None, ""));
    assert_eq!(failure.error, TargetLoginError::TooManyRequests);
}

#[test]
fn request_split_across_pdus_is_reassembled() {
    let policy = Policy::open();
    let whole = request(Op, Some(Full), &names());
    for cut in [1, 20, whole.data.len() - 1] {
        let mut login = login();
        let mut head = request(Op, None, "");
        head.header.continues = true;
        head.data = whole.data.slice(..cut);
        let answer = send(&mut login, &policy, &head);
        assert!(answer.data.is_empty() && !answer.header.transit && !answer.header.continues);
        let mut tail = whole.clone();
        tail.data = whole.data.slice(cut..);
        complete(&mut login, &policy, &tail);
    }
}

#[test]
fn long_response_is_split() {
    let (mut login, policy) = (login(), Policy::open());
    let unknown: String = (0..200).map(|i| format!("X-{}{i}=1 ", "k".repeat(58))).collect();
    let mut answer = send(&mut login, &policy, &request(Op, Some(Full), &format!("{} {unknown}", names())));
    let mut text = Vec::new();
    loop {
        assert!(answer.header.continues && !answer.header.transit);
        assert_eq!(answer.data.len(), DATA_SEGMENT_LEN_DEFAULT as usize);
        text.extend_from_slice(&answer.data);
        match login.handle(&policy, &request(Op, Some(Full), "")).unwrap() {
            TargetStep::Send(next) => answer = next,
            TargetStep::Complete(completed) => {
                let last = completed.reply.respond(TSIH, &CommandWindow::new(CmdSn(0), 1));
                text.extend_from_slice(&last.data);
                break;
            }
        }
    }
    assert_eq!(shown(&text).matches("=NotUnderstood").count(), 200);
}

/// The initiator sends new keys instead of the empty request that fetches the next PDU.
#[test]
fn login_fails_if_initiator_interrupts_multi_pdu_response() {
    let (mut login, policy) = (login(), Policy::open());
    let unknown: String = (0..200).map(|i| format!("X-{}{i}=1 ", "k".repeat(58))).collect();
    send(&mut login, &policy, &request(Op, Some(Full), &format!("{} {unknown}", names())));
    let failure = fail(&mut login, &policy, &request(Op, Some(Full), "HeaderDigest=None"));
    assert_eq!(failure.error, TargetLoginError::TextInsteadOfContinuation);
}

#[test]
fn login_completes_only_after_initiator_answers_offered_keys() {
    let offer = Offer { header_digest: DigestPolicy::Require, ..Offer::target() };
    let mut login = TargetLogin::new(offer.validate().unwrap(), random(1));
    let policy = Policy::open();
    let asked = send(&mut login, &policy, &request(Op, Some(Full), &names()));
    assert!(!asked.header.transit && shown(&asked.data).contains("HeaderDigest=CRC32C"));
    let done = complete(&mut login, &policy, &request(Op, Some(Full), "HeaderDigest=CRC32C"));
    assert!(done.outcome.connection.digests.header);
}

#[test]
fn default_parameters_apply_if_operational_stage_is_skipped() {
    let done = complete(&mut login(), &Policy::open(), &request(Sec, Some(Full), &names()));
    let SessionLogin::New(session) = done.outcome.login else { panic!("a new session") };
    assert_eq!(session, crate::login::SessionParameters::default());
    assert_eq!(done.outcome.connection, crate::login::ConnectionParameters::default());
    let offer = Offer { header_digest: DigestPolicy::Require, ..Offer::target() };
    let mut strict = TargetLogin::new(offer.validate().unwrap(), random(1));
    let detour = send(&mut strict, &Policy::open(), &request(Sec, Some(Full), &names())).header;
    assert_eq!((detour.transit, detour.next_stage), (true, Op));
    send(&mut strict, &Policy::open(), &request(Op, Some(Full), ""));
    let failure = fail(&mut strict, &Policy::open(), &request(Op, Some(Full), ""));
    let error = failure.error;
    assert!(
        matches!(error, TargetLoginError::Negotiation(crate::login::NegotiationError::NoCommonValue { .. })),
        "{error}"
    );
}

#[test]
fn login_result_contains_negotiated_connection_parameters() {
    let pairs = format!("{} InitiatorAlias=one MaxRecvDataSegmentLength={DATA_SEGMENT_LEN_MIN}", names());
    let done = complete(&mut login(), &Policy::open(), &request(Op, Some(Full), &pairs)).outcome;
    assert_eq!(done.connection.max_recv_data_segment_length, 262_144);
    assert_eq!(done.connection.peer_max_recv_data_segment_length, DATA_SEGMENT_LEN_MIN);
    assert_eq!(done.initiator_alias.as_deref(), Some("one"));
    assert_eq!(done.initiator.to_string(), format!("{INITIATOR},i,{ISID}"));
    assert_eq!((done.cid, done.initial_cmd_sn), (Cid(1), CmdSn(0x20)));
}
