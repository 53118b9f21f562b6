//! Tests of complete negotiations on both sides.

use super::*;
use crate::login::offer::{DigestPolicy, Offer};

fn pairs(text: &str) -> Pairs {
    let text: String = text.split_whitespace().map(|pair| format!("{pair}\0")).collect();
    Pairs::decode(text.as_bytes()).unwrap()
}

fn text(pairs: &Pairs) -> String {
    pairs.iter().map(|pair| format!("{}={}", pair.name, pair.value)).collect::<Vec<_>>().join(" ")
}

fn target(change: impl FnOnce(&mut Offer)) -> Negotiation {
    let mut offer = Offer::target();
    change(&mut offer);
    Negotiation::new(Role::Target, offer.validate().unwrap())
}

fn initiator(change: impl FnOnce(&mut Offer)) -> Negotiation {
    let mut offer = Offer::initiator();
    change(&mut offer);
    Negotiation::new(Role::Initiator, offer.validate().unwrap())
}

fn answers(negotiation: &mut Negotiation, offered: &str) -> String {
    text(&negotiation.receive(Phase::Operational, &pairs(offered)).unwrap().answers)
}

fn error(negotiation: &mut Negotiation, phase: Phase, offered: &str) -> NegotiationError {
    negotiation.receive(phase, &pairs(offered)).unwrap_err()
}

/// Returns the answers to `offered`, which must be noted as a deviation of this kind.
#[track_caller]
fn tolerated(negotiation: &mut Negotiation, phase: Phase, offered: &str, kind: Deviation) -> String {
    let received = negotiation.receive(phase, &pairs(offered)).unwrap();
    assert_eq!(noted(negotiation), [kind], "{offered} in {phase}");
    assert!(received.authentication.is_empty());
    text(&received.answers)
}

fn noted(negotiation: &mut Negotiation) -> Vec<Deviation> {
    negotiation.deviations.take().iter().map(|note| note.kind).collect()
}

#[test]
fn keys_are_answered_in_the_order_offered() {
    let offered =
        "MaxBurstLength=262144 HeaderDigest=CRC32C,None InitialR2T=No ImmediateData=Yes DefaultTime2Wait=0";
    let expected =
        "MaxBurstLength=262144 HeaderDigest=CRC32C InitialR2T=No ImmediateData=Yes DefaultTime2Wait=0";
    assert_eq!(answers(&mut target(|_| {}), offered), expected);
}

#[test]
fn max_outstanding_r2t_is_1_if_error_recovery_level_is_above_0() {
    let recovering = |offer: &mut Offer| offer.error_recovery_level = 2;
    for offered in ["MaxOutstandingR2T=8 ErrorRecoveryLevel=1", "ErrorRecoveryLevel=2 MaxOutstandingR2T=8"] {
        let mut target = target(recovering);
        assert!(answers(&mut target, offered).contains("MaxOutstandingR2T=1"), "{offered}");
    }
    let mut plain = target(recovering);
    assert_eq!(
        answers(&mut plain, "MaxOutstandingR2T=8 ErrorRecoveryLevel=0"),
        "MaxOutstandingR2T=8 ErrorRecoveryLevel=0"
    );
    assert!(text(&initiator(recovering).begin()).contains("MaxOutstandingR2T=1"));
    assert!(text(&initiator(|_| {}).begin()).contains("MaxOutstandingR2T=8"));
}

#[test]
fn declarative_keys_are_recorded_without_a_reply() {
    let mut target = target(|_| {});
    assert_eq!(
        answers(&mut target, "MaxRecvDataSegmentLength=65536 InitiatorAlias=node X#NodeArchitecture=x86"),
        ""
    );
    assert_eq!(target.peer_max_recv_data_segment_length(), Some(65536));
    assert_eq!(target.declared(Key::InitiatorAlias), Some("node"));
}

#[test]
fn unknown_keys_get_not_understood() {
    let offered = "X-com.example.x=1 X#other=2 Foo=Bar initiatorname=x";
    let expected =
        "X-com.example.x=NotUnderstood X#other=NotUnderstood Foo=NotUnderstood initiatorname=NotUnderstood";
    assert_eq!(answers(&mut target(|_| {}), offered), expected);
}

#[test]
fn target_declines_obsolete_marker_keys() {
    let offered = "IFMarker=Yes OFMarker=No IFMarkInt=1~2048 OFMarkInt=2048~8192";
    let expected = "IFMarker=No OFMarker=No IFMarkInt=Reject OFMarkInt=Reject";
    assert_eq!(answers(&mut target(|_| {}), offered), expected);
}

/// The target replies `Irrelevant` to keys that apply only to normal sessions.
#[test]
fn normal_session_keys_are_not_negotiated_in_discovery() {
    let mut discovery = target(|_| {});
    discovery.set_discovery();
    let offered =
        "InitialR2T=No MaxConnections=4 HeaderDigest=None ErrorRecoveryLevel=2 DefaultTime2Retain=0";
    let expected = "InitialR2T=Irrelevant MaxConnections=Irrelevant HeaderDigest=None ErrorRecoveryLevel=0 DefaultTime2Retain=0";
    assert_eq!(answers(&mut discovery, offered), expected);
    assert!(discovery.finish().unwrap().0.initial_r2t, "InitialR2T must keep its default in discovery");
}

/// The target replies `Irrelevant` to session-wide keys.
#[test]
fn additional_connection_cannot_change_session_parameters() {
    let mut further = target(|_| {});
    further.set_not_leading();
    assert_eq!(
        answers(&mut further, "MaxBurstLength=512 DataDigest=CRC32C"),
        "MaxBurstLength=Irrelevant DataDigest=CRC32C"
    );
    let (session, connection) = further.finish().unwrap();
    assert_eq!(session, SessionParameters::default());
    assert!(connection.digests.data);
}

#[test]
fn repeated_key_fails_only_with_another_value() {
    for key in
        ["ImmediateData=Yes", "MaxRecvDataSegmentLength=8192", "X-com.example.x=1", "HeaderDigest=None"]
    {
        let mut target = target(|_| {});
        target.receive(Phase::Operational, &pairs(key)).unwrap();
        assert_eq!(tolerated(&mut target, Phase::Operational, key, Deviation::RepeatedKey), "");
    }
    for (phase, first, second) in [
        (Phase::Operational, "DataDigest=None", "DataDigest=CRC32C"),
        (Phase::Security, "CHAP_N=a", "CHAP_N=b"),
    ] {
        let mut target = target(|_| {});
        target.receive(phase, &pairs(first)).unwrap();
        assert!(matches!(error(&mut target, phase, second), NegotiationError::Repeated { .. }), "{second}");
    }
}

#[test]
fn key_in_wrong_phase_or_from_wrong_side_has_no_result() {
    use Phase::{FullFeature, Operational, Security};
    let cases = [
        (Security, "HeaderDigest=None"),
        (Security, "MaxRecvDataSegmentLength=8192"),
        (Operational, "AuthMethod=None"),
        (Operational, "CHAP_A=5"),
        (Operational, "SendTargets=All"),
        (Operational, "TargetPortalGroupTag=1"),
        (Operational, "TargetAlias=x"),
        (FullFeature, "HeaderDigest=None"),
        (FullFeature, "MaxBurstLength=512"),
        (FullFeature, "InitiatorName=iqn.2026-11.org:a"),
        (FullFeature, "TargetName=iqn.2026-11.org:a"),
    ];
    for (phase, key) in cases {
        let mut target = target(|_| {});
        let answer = tolerated(&mut target, phase, key, Deviation::MisplacedKey);
        assert!(answer.is_empty() || answer.ends_with("=NotUnderstood"), "{answer}");
        assert!(target.results.is_empty());
        assert_eq!(answers(&mut target, "HeaderDigest=CRC32C"), "HeaderDigest=CRC32C");
    }
}

#[test]
fn out_of_range_values_of_declarative_keys_are_ignored() {
    for value in ["512", "16777215", "0x200"] {
        assert_eq!(answers(&mut target(|_| {}), &format!("MaxRecvDataSegmentLength={value}")), "");
    }
    for value in ["511", "16777216", "0", "x", ""] {
        let mut target = target(|_| {});
        tolerated(
            &mut target,
            Phase::Operational,
            &format!("MaxRecvDataSegmentLength={value}"),
            Deviation::BadPair,
        );
        assert_eq!(target.peer_max_recv_data_segment_length(), None);
    }
    let alias = |len: usize| format!("InitiatorAlias={}", "a".repeat(len));
    assert!(target(|_| {}).receive(Phase::Security, &pairs(&alias(255))).is_ok());
    tolerated(&mut target(|_| {}), Phase::Security, &alias(256), Deviation::BadPair);
}

#[test]
fn first_burst_length_is_clamped_to_max_burst_length() {
    for offered in
        ["FirstBurstLength=262144 MaxBurstLength=65536", "MaxBurstLength=65536 FirstBurstLength=262144"]
    {
        let mut target = target(|_| {});
        let answer = answers(&mut target, offered);
        assert!(
            answer.contains("FirstBurstLength=65536") && answer.contains("MaxBurstLength=65536"),
            "{answer}"
        );
        let (session, _) = target.finish().unwrap();
        assert_eq!((session.first_burst_length, session.max_burst_length), (65536, 65536));
    }
    let mut target = target(|_| {});
    answers(&mut target, "MaxBurstLength=1024");
    assert_eq!(
        target.finish().unwrap().0.first_burst_length,
        1024,
        "the default FirstBurstLength was not clamped to MaxBurstLength"
    );
}

#[test]
fn later_max_burst_length_clamps_first_burst_length() {
    let mut target = target(|_| {});
    answers(&mut target, "FirstBurstLength=262144");
    answers(&mut target, "MaxBurstLength=1024");
    assert_eq!(target.finish().unwrap().0.first_burst_length, 1024);
    assert_eq!(noted(&mut target), [Deviation::BurstLength]);
}

#[test]
fn target_offers_key_only_if_it_needs_a_non_default_value() {
    assert_eq!(text(&target(|_| {}).begin()), "");
    let mut strict = target(|offer| {
        offer.header_digest = DigestPolicy::Require;
        offer.immediate_data = false;
        offer.max_burst_length = 131_072;
        offer.first_burst_length = 4096;
    });
    assert_eq!(answers(&mut strict, "ImmediateData=Yes"), "ImmediateData=No");
    assert_eq!(text(&strict.begin()), "HeaderDigest=CRC32C MaxBurstLength=131072 FirstBurstLength=4096");
    assert_eq!(strict.open_key(), Some(Key::HeaderDigest));
    assert_eq!(text(&strict.begin()), "", "keys were offered a second time");
    assert_eq!(answers(&mut strict, "HeaderDigest=CRC32C FirstBurstLength=2048 MaxBurstLength=65536"), "");
    let (session, connection) = strict.finish().unwrap();
    assert_eq!((session.first_burst_length, session.max_burst_length), (2048, 65536));
    assert!(connection.digests.header && !connection.digests.data && !session.immediate_data);
}

#[test]
fn negotiation_fails_if_peer_lacks_a_required_digest() {
    let strict = || target(|offer| offer.data_digest = DigestPolicy::Require);
    let found = error(&mut strict(), Phase::Operational, "DataDigest=None");
    assert!(matches!(found, NegotiationError::NoCommonValue { key: Key::DataDigest, .. }), "{found}");
    assert!(matches!(strict().finish(), Err(NegotiationError::NoCommonValue { .. })), "no digest was agreed");
    let mut asked = strict();
    asked.begin();
    answers(&mut asked, "DataDigest=Reject");
    assert!(matches!(asked.finish(), Err(NegotiationError::NoCommonValue { .. })), "rejected");
}

#[test]
fn reply_beyond_the_offer_fails_only_for_digests_and_recovery() {
    let mut offering = initiator(|offer| offer.immediate_data = false);
    offering.begin();
    let answered = "MaxBurstLength=16777215 ImmediateData=Yes InitialR2T=Perhaps DataPDUInOrder=No";
    tolerated(&mut offering, Phase::Operational, answered, Deviation::BadAnswer);
    let (session, _) = offering.finish().unwrap();
    assert_eq!(session.max_burst_length, Offer::initiator().max_burst_length);
    assert!(!session.immediate_data && session.initial_r2t && session.data_pdu_in_order);
    for answer in ["HeaderDigest=MD5", "ErrorRecoveryLevel=2"] {
        let mut initiator = initiator(|_| {});
        initiator.begin();
        let found = error(&mut initiator, Phase::Operational, answer);
        assert!(matches!(found, NegotiationError::BadAnswer { .. }), "{answer}: {found}");
    }
}

#[test]
fn reply_to_a_key_that_was_not_offered_is_ignored() {
    for answer in [
        "MaxBurstLength=Reject",
        "TaskReporting=NotUnderstood",
        "X-com.example.x=NotUnderstood",
        "InitialR2T=Irrelevant",
    ] {
        assert_eq!(tolerated(&mut target(|_| {}), Phase::Operational, answer, Deviation::BadAnswer), "");
    }
}

#[test]
fn missing_reply_leaves_the_default_within_our_offer() {
    let mut offering = initiator(|offer| offer.first_burst_length = 4096);
    offering.begin();
    assert_eq!(
        offering.finish().unwrap().0,
        SessionParameters { first_burst_length: 4096, ..Default::default() }
    );
    assert_eq!(noted(&mut offering), [Deviation::NoAnswer]);
    let mut offering = initiator(|offer| {
        offer.immediate_data = false;
        offer.initial_r2t = true;
    });
    offering.begin();
    // Omit the replies that are optional because the offer determines the result: ImmediateData=No (AND), and
    // InitialR2T, DataPDUInOrder and DataSequenceInOrder, all offered as Yes (OR).
    let answered = "HeaderDigest=None DataDigest=None MaxConnections=1 MaxBurstLength=262144 FirstBurstLength=65536 \
                    DefaultTime2Wait=2 DefaultTime2Retain=0 MaxOutstandingR2T=1 ErrorRecoveryLevel=0";
    answers(&mut offering, answered);
    let (session, _) = offering.finish().unwrap();
    assert!(!session.immediate_data && session.initial_r2t && session.data_pdu_in_order);
    assert_eq!(noted(&mut offering), []);
}

#[test]
fn default_value_applies_if_peer_rejects_an_offered_key() {
    let mut offering = initiator(|_| {});
    offering.begin();
    let answered = "HeaderDigest=Reject DataDigest=None MaxConnections=Irrelevant InitialR2T=NotUnderstood ImmediateData=Yes \
                    MaxBurstLength=Reject FirstBurstLength=Irrelevant DefaultTime2Wait=2 DefaultTime2Retain=0 \
                    MaxOutstandingR2T=8 DataPDUInOrder=Yes DataSequenceInOrder=Yes ErrorRecoveryLevel=0";
    answers(&mut offering, answered);
    let (session, _) = offering.finish().unwrap();
    let expected = SessionParameters { default_time2retain: 0, max_outstanding_r2t: 8, ..Default::default() };
    assert_eq!(session, expected);
}

#[test]
fn declarative_keys_are_accepted_in_full_feature_phase() {
    let mut target = target(|_| {});
    let received =
        target.receive(Phase::FullFeature, &pairs("SendTargets=All MaxRecvDataSegmentLength=4096 Foo=1"));
    assert_eq!(text(&received.unwrap().answers), "Foo=NotUnderstood");
    assert_eq!(target.declared(Key::SendTargets), Some("All"));
    assert_eq!(target.peer_max_recv_data_segment_length(), Some(4096));
    let mut initiator = initiator(|_| {});
    let listing =
        "TargetName=iqn.2026-11.org:a TargetAddress=a:1,1 TargetName=iqn.2026-11.org:b TargetAddress=a:1,1";
    assert!(initiator.receive(Phase::FullFeature, &pairs(listing)).is_ok());
}

#[test]
fn long_authentication_values_are_rejected() {
    let challenge = |digits: usize| format!("CHAP_I=1 CHAP_C=0x{}", "a".repeat(digits));
    assert!(target(|_| {}).receive(Phase::Security, &pairs(&challenge(2046))).is_ok());
    let found = error(&mut target(|_| {}), Phase::Security, &challenge(2047));
    assert!(matches!(found, NegotiationError::BadValue { key: Key::ChapC, .. }), "{found}");
}

#[test]
fn offer_validation_error_includes_the_key_name() {
    let refused = |change: fn(&mut Offer)| {
        let mut offer = Offer::target();
        change(&mut offer);
        offer.validate().unwrap_err().to_string()
    };
    assert!(refused(|o| o.max_burst_length = 511).starts_with("MaxBurstLength=511"));
    assert!(refused(|o| o.max_recv_data_segment_length = 1 << 24).starts_with("MaxRecvDataSegmentLength"));
    assert!(refused(|o| o.max_connections = 0).starts_with("MaxConnections=0"));
    assert!(refused(|o| o.default_time2wait = 3601).starts_with("DefaultTime2Wait=3601"));
    assert!(refused(|o| o.error_recovery_level = 3).starts_with("ErrorRecoveryLevel=3"));
    assert!(refused(|o| o.max_burst_length = 1024).starts_with("FirstBurstLength=262144 is larger"));
    assert!(refused(|o| o.task_reporting = &[]).starts_with("TaskReporting"));
}
