//! Boundary tests of the result functions, for both roles.

use proptest::prelude::*;

use super::*;
use crate::login::offer::Offer;
use crate::text::keys::{KEYS, Key};

/// The reply and outcome for an offered value.
fn respond(key: Key, ours: Rule, offered: &str) -> (String, Outcome) {
    let Reply { answer, outcome } = ours.respond(key.row(), offered);
    (answer, outcome)
}

fn yes_no(value: bool) -> &'static str {
    encode_boolean(value)
}

#[test]
fn negotiation_rules_match_the_key_table() {
    let offer = Offer::target();
    for row in KEYS {
        let rule = Rule::of(row.key, &offer);
        let agrees = match (&rule, row.kind) {
            (Some(Rule::And(_)), Kind::And) | (Some(Rule::Or(_)), Kind::Or) => true,
            (Some(Rule::Minimum(_)), Kind::Minimum { .. }) => true,
            (Some(Rule::Maximum(_)), Kind::Maximum { .. }) => true,
            (Some(Rule::List(ours)), Kind::List(all)) => ours.iter().all(|value| all.contains(value)),
            // AuthMethod has no `Rule`, because the login state machines negotiate it directly.
            (None, Kind::List(_)) => row.key == Key::AuthMethod,
            (None, Kind::Declaration(_) | Kind::Authentication { .. } | Kind::Obsolete { .. }) => true,
            _ => false,
        };
        assert!(agrees, "{}: {rule:?} against {:?}", row.name, row.kind);
    }
}

/// The result function is AND for ImmediateData, and OR for InitialR2T.
#[test]
fn boolean_keys_negotiate_to_logical_and_or_logical_or() {
    for ours in [true, false] {
        for theirs in [true, false] {
            let and = respond(Key::ImmediateData, Rule::And(ours), yes_no(theirs));
            assert_eq!(and, (yes_no(ours && theirs).into(), Outcome::Boolean(ours && theirs)));
            let or = respond(Key::InitialR2T, Rule::Or(ours), yes_no(theirs));
            assert_eq!(or, (yes_no(ours || theirs).into(), Outcome::Boolean(ours || theirs)));
        }
    }
}

#[test]
fn numeric_keys_negotiate_to_minimum_or_maximum() {
    let number = |n: u32| (n.to_string(), Outcome::Number(n));
    assert_eq!(respond(Key::MaxBurstLength, Rule::Minimum(65536), "0x8000"), number(32768));
    assert_eq!(respond(Key::MaxBurstLength, Rule::Minimum(65536), "262144"), number(65536));
    assert_eq!(respond(Key::DefaultTime2Wait, Rule::Maximum(2), "0"), number(2));
    assert_eq!(respond(Key::DefaultTime2Wait, Rule::Maximum(2), "3600"), number(3600));
}

#[test]
fn invalid_offered_values_are_answered_with_reject() {
    let rejected = ("Reject".to_owned(), Outcome::Unchanged);
    for value in ["511", "16777216", "4294967808", "many", "-1", ""] {
        assert_eq!(respond(Key::MaxBurstLength, Rule::Minimum(65536), value), rejected, "{value}");
    }
    for value in ["512", "16777215"] {
        assert_ne!(respond(Key::MaxBurstLength, Rule::Minimum(65536), value), rejected, "{value}");
    }
    assert_eq!(respond(Key::DefaultTime2Wait, Rule::Maximum(2), "3601"), rejected);
    assert_eq!(respond(Key::ImmediateData, Rule::And(true), "yes"), rejected);
    assert_eq!(respond(Key::HeaderDigest, Rule::List(vec!["None"]), "None,,"), rejected);
}

#[test]
fn list_negotiation_picks_first_supported_value_offered() {
    let ours = || Rule::List(vec!["None", "CRC32C"]);
    let choice = |value: &'static str| (value.to_owned(), Outcome::Choice(value));
    assert_eq!(respond(Key::HeaderDigest, ours(), "CRC32C,None"), choice("CRC32C"));
    assert_eq!(respond(Key::HeaderDigest, ours(), "None,CRC32C"), choice("None"));
    assert_eq!(respond(Key::HeaderDigest, ours(), "Y-com.example.sum,CRC32C"), choice("CRC32C"));
    let rejected = ("Reject".to_owned(), Outcome::Unchanged);
    assert_eq!(respond(Key::HeaderDigest, Rule::List(vec!["CRC32C"]), "None"), rejected);
}

#[test]
fn reply_inconsistent_with_offer_is_rejected() {
    let conclude = |key: Key, ours: &Rule, answer: &str| ours.conclude(key.row(), answer);
    assert_eq!(conclude(Key::ImmediateData, &Rule::And(false), "Yes"), None);
    assert_eq!(conclude(Key::InitialR2T, &Rule::Or(true), "No"), None);
    assert_eq!(conclude(Key::MaxBurstLength, &Rule::Minimum(65536), "65537"), None);
    assert_eq!(conclude(Key::MaxBurstLength, &Rule::Minimum(65536), "511"), None);
    assert_eq!(conclude(Key::DefaultTime2Wait, &Rule::Maximum(2), "1"), None);
    assert_eq!(conclude(Key::HeaderDigest, &Rule::List(vec!["None"]), "CRC32C"), None);
    assert_eq!(conclude(Key::HeaderDigest, &Rule::List(vec!["CRC32C", "None"]), "CRC32C,None"), None);
    assert_eq!(conclude(Key::ImmediateData, &Rule::And(true), "Perhaps"), None);
    for answer in [REJECT, NOT_UNDERSTOOD, IRRELEVANT] {
        assert_eq!(conclude(Key::MaxBurstLength, &Rule::Minimum(65536), answer), Some(Outcome::Unchanged));
    }
}

#[test]
fn rule_accepts_only_defaults_compatible_with_local_value() {
    assert!(Rule::And(true).accepts("Yes"));
    assert!(!Rule::And(false).accepts("Yes"));
    assert!(Rule::Or(false).accepts("Yes"));
    assert!(Rule::Minimum(262_144).accepts("262144"));
    assert!(!Rule::Minimum(262_143).accepts("262144"));
    assert!(Rule::Maximum(2).accepts("2"));
    assert!(!Rule::Maximum(3).accepts("2"));
    assert!(!Rule::List(vec!["CRC32C"]).accepts("None"));
}

proptest! {
    /// The originator always accepts the responder's reply, and both get the same outcome.
    #[test]
    fn originator_and_responder_compute_the_same_value(ours in any::<bool>(), theirs in any::<bool>(), a in 512u32..1 << 24, b in 512u32..1 << 24) {
        let cases = [
            (Key::ImmediateData, Rule::And(ours), Rule::And(theirs)),
            (Key::InitialR2T, Rule::Or(ours), Rule::Or(theirs)),
            (Key::MaxBurstLength, Rule::Minimum(a), Rule::Minimum(b)),
            (Key::DefaultTime2Wait, Rule::Maximum(a % 3601), Rule::Maximum(b % 3601)),
        ];
        for (key, originator, responder) in cases {
            let reply = responder.respond(key.row(), &originator.offered());
            prop_assert_eq!(originator.conclude(key.row(), &reply.answer), Some(reply.outcome));
        }
    }
}
