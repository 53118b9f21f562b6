//! Tests for login bugs that other targets are known to have.

use super::*;
use crate::serial::StatSn;

/// Every response of an ordinary login with two stages.
fn responses() -> (Vec<LoginResponse>, LoginOutcome) {
    let (mut login, policy) = (login(), Policy::open());
    let first = send(&mut login, &policy, &request(Sec, None, &names())).header;
    let second = send(&mut login, &policy, &request(Sec, Some(Op), "AuthMethod=None")).header;
    let third = send(&mut login, &policy, &request(Op, None, "HeaderDigest=None")).header;
    let completed = complete(&mut login, &policy, &request(Op, Some(Full), "ImmediateData=Yes"));
    let window = CommandWindow::new(completed.outcome.initial_cmd_sn, 32);
    let last = completed.reply.respond(TSIH, &window).header;
    (vec![first, second, third, last], completed.outcome)
}

#[test]
fn responses_echo_isid_and_initiator_task_tag() {
    for response in responses().0 {
        assert_eq!((response.isid, response.itt), (ISID, InitiatorTaskTag(0x11)));
    }
    let failure = fail(&mut login(), &Policy::open(), &request(Sec, Some(Op), "")).response.unwrap().header;
    assert_eq!((failure.isid, failure.itt), (ISID, InitiatorTaskTag(0x11)), "a refusal too");
}

#[test]
fn tsih_is_set_only_in_final_response() {
    let tsihs: Vec<_> = responses().0.iter().map(|response| response.tsih).collect();
    assert_eq!(tsihs, [Tsih(0), Tsih(0), Tsih(0), TSIH]);
}

#[test]
fn stat_sn_advances_per_response() {
    let (responses, outcome) = responses();
    let numbers: Vec<_> = responses.iter().map(|response| response.stat_sn).collect();
    assert_eq!(numbers, [StatSn(0x30), StatSn(0x31), StatSn(0x32), StatSn(0x33)]);
    assert_eq!(outcome.next_stat_sn, StatSn(0x34));
}

#[test]
fn login_does_not_advance_cmd_sn() {
    let (responses, outcome) = responses();
    assert!(responses.iter().all(|response| response.exp_cmd_sn == CmdSn(0x20)));
    assert_eq!(responses.last().unwrap().max_cmd_sn, CmdSn(0x20 + 31));
    assert_eq!(outcome.initial_cmd_sn, CmdSn(0x20));
}

#[test]
fn response_sets_transit_bit_only_if_request_did() {
    let (responses, _) = responses();
    let transits: Vec<_> = responses.iter().map(|response| response.transit).collect();
    assert_eq!(transits, [false, true, false, true]);
}

#[test]
fn unknown_keys_get_not_understood_in_both_login_stages() {
    let (mut login, policy) = (login(), Policy::open());
    let pairs = format!("{} X-com.example.a=1", names());
    let answer = send(&mut login, &policy, &request(Sec, Some(Op), &pairs));
    assert!(shown(&answer.data).ends_with("X-com.example.a=NotUnderstood"));
    let answer = send(&mut login, &policy, &request(Op, None, "Whatever=2"));
    assert!(shown(&answer.data).contains("Whatever=NotUnderstood"));
}

#[test]
fn transition_to_same_or_earlier_stage_fails_login() {
    for (current, next) in [(Sec, Sec), (Op, Op), (Op, Sec), (Full, Full)] {
        let failure = fail(&mut login(), &Policy::open(), &request(current, Some(next), &names()));
        assert_eq!(failure.error.status(), LoginStatus::InitiatorError, "{current:?} to {next:?}");
    }
    let (mut login, policy) = (login(), Policy::open());
    send(&mut login, &policy, &request(Sec, Some(Op), &names()));
    let failure = fail(&mut login, &policy, &request(Sec, Some(Op), ""));
    assert_eq!(failure.error, TargetLoginError::WrongStage { current: Sec });
}

#[test]
fn first_request_decides_session_and_numbers() {
    type Change = fn(&mut LoginRequest);
    let changes: [(&str, Change); 7] = [
        ("ISID", |header| header.isid = Isid([0; 6])),
        ("TSIH", |header| header.tsih = Tsih(1)),
        ("CID", |header| header.cid = Cid(2)),
        ("Initiator Task Tag", |header| header.itt = InitiatorTaskTag(0x12)),
        ("CmdSN", |header| header.cmd_sn = CmdSn(0x21)),
        ("Version-max", |header| header.version_max = 1),
        ("Version-min", |header| header.version_min = 1),
    ];
    for (field, change) in changes {
        let (mut login, policy) = (login(), Policy::open());
        send(&mut login, &policy, &request(Sec, Some(Op), &names()));
        let mut next = request(Op, Some(Full), "");
        change(&mut next.header);
        let completed = complete(&mut login, &policy, &next);
        assert_eq!(completed.outcome.initiator.isid, ISID);
        assert_eq!((completed.outcome.cid, completed.outcome.initial_cmd_sn), (Cid(1), CmdSn(0x20)));
        assert!(matches!(completed.outcome.login, SessionLogin::New(_)));
        let response = completed.reply.respond(TSIH, &CommandWindow::new(CmdSn(0x20), 32));
        assert_eq!(response.header.itt, next.header.itt);
        assert!(login.deviations().first().unwrap().detail.starts_with(field));
    }
}

#[test]
fn login_fails_if_iscsi_names_or_session_type_change() {
    for late in
        ["InitiatorName=iqn.2026-11.org:other", "TargetName=iqn.2026-11.org:other", "SessionType=Discovery"]
    {
        let (mut login, policy) = (login(), Policy::open());
        send(&mut login, &policy, &request(Sec, None, &names()));
        let failure = fail(&mut login, &policy, &request(Sec, None, late));
        assert!(matches!(failure.error, TargetLoginError::LateIdentity { .. }), "{}", failure.error);
    }
}
