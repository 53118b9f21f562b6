//! Tests of both CHAP sides, against each other and against misbehaving peers.

use super::*;
use crate::text::Pairs;

const ALICE: &str = "alice";
const SECRET: &str = "correct horse battery";
const MUTUAL: &str = "staple of another";

fn credentials(name: &str, secret: &str) -> ChapCredentials {
    ChapCredentials { name: name.into(), secret: ChapSecret::new(secret) }
}

fn random(seed: u8) -> ChapRandom {
    ChapRandom { identifier: seed, challenge: [seed; 32] }
}

fn target(mutual: Option<&str>) -> ChapTarget {
    let accounts = vec![credentials("bob", "bob's own secret"), credentials(ALICE, SECRET)];
    ChapTarget::new(ChapPolicy::new(accounts, mutual.map(|secret| credentials("disk", secret))), random(1))
}

fn initiator(secret: &str, mutual: Option<&str>) -> (ChapInitiator, Pairs) {
    let identity =
        ChapIdentity::new(credentials(ALICE, secret), mutual.map(|secret| credentials("disk", secret)));
    ChapInitiator::start(identity, random(2))
}

fn keys(pairs: &Pairs) -> Vec<(Key, String)> {
    pairs.iter().map(|pair| (Key::from_name(&pair.name).unwrap(), pair.value.clone())).collect()
}

fn list_of(pairs: &[(Key, &str)]) -> Vec<(Key, String)> {
    pairs.iter().map(|&(key, value)| (key, value.to_owned())).collect()
}

/// Runs a CHAP exchange between initiator and target. On failure, returns the side that failed and its error.
fn run(
    mut target: ChapTarget,
    initiator: (ChapInitiator, Pairs),
) -> Result<ChapTarget, (&'static str, ChapError)> {
    let (mut initiator, mut to_target) = initiator;
    while !(initiator.is_done() && target.authenticated().is_some()) {
        let to_initiator = target.receive(&keys(&to_target)).map_err(|error| ("target", error))?;
        to_target = initiator.receive(&keys(&to_initiator)).map_err(|error| ("initiator", error))?;
    }
    Ok(target)
}

/// The expected values were computed with an independent hash implementation, from identifier 27h, `SECRET`
/// and the challenge bytes 00h to 0Fh.
#[test]
fn responses_match_known_vectors() {
    let challenge: Vec<u8> = (0..16).collect();
    for (algorithm, expected) in [
        (ChapAlgorithm::Md5, "0x8932cabbad7c42bb3333a152d9788f08"),
        (ChapAlgorithm::Sha1, "0x81a18461b50d21082ca558caba48c5b4e84832e0"),
        (ChapAlgorithm::Sha256, "0x2d181eac18fb1d54a5a1e39e891eb1aba7a971f8974808a7549b834b912dbb3b"),
        (ChapAlgorithm::Sha3_256, "0x2d50da028db8adfeff0497c77b461f7b1646ef0851a699e3ba48f56857697720"),
    ] {
        let response = algorithm.respond(0x27, &ChapSecret::new(SECRET), &challenge);
        assert_eq!(hexadecimal(&response), expected, "{algorithm}");
        assert_eq!(response.len(), algorithm.response_len());
        assert_eq!(ChapAlgorithm::from_number(algorithm.number().into()), Some(algorithm));
    }
}

#[test]
fn all_algorithms_authenticate() {
    for mutual in [None, Some(MUTUAL)] {
        for algorithm in ChapAlgorithm::ALL {
            let mut identity =
                ChapIdentity::new(credentials(ALICE, SECRET), mutual.map(|s| credentials("disk", s)));
            identity.algorithms = vec![algorithm];
            let done = run(target(mutual), ChapInitiator::start(identity, random(2))).unwrap();
            assert_eq!(done.authenticated(), Some(&credentials(ALICE, SECRET)));
        }
    }
}

#[test]
fn wrong_name_and_wrong_secret_get_the_same_error() {
    let denied = |error| matches!(error, ("target", ChapError::Denied { .. }));
    assert!(denied(run(target(None), initiator("wrong", None)).unwrap_err()));
    let nobody = ChapIdentity::new(credentials("nobody", ""), None);
    assert!(denied(run(target(None), ChapInitiator::start(nobody, random(2))).unwrap_err()));
    let bob = ChapIdentity::new(credentials("bob", SECRET), None);
    assert!(denied(run(target(None), ChapInitiator::start(bob, random(2))).unwrap_err()));
}

#[test]
fn mutual_chap_fails_if_target_secret_is_wrong_or_missing() {
    let (side, error) = run(target(Some("not the one")), initiator(SECRET, Some(MUTUAL))).unwrap_err();
    assert!(side == "initiator" && matches!(error, ChapError::Denied { .. }), "{error}");
    let (side, error) = run(target(None), initiator(SECRET, Some(MUTUAL))).unwrap_err();
    assert_eq!((side, error), ("target", ChapError::NoMutual));
}

#[test]
fn mutual_chap_checks_target_name() {
    let identity = ChapIdentity::new(credentials(ALICE, SECRET), Some(credentials("other disk", MUTUAL)));
    let (side, error) = run(target(Some(MUTUAL)), ChapInitiator::start(identity, random(2))).unwrap_err();
    assert_eq!((side, error), ("initiator", ChapError::Denied { name: None }));
}

#[test]
fn target_picks_first_offered_algorithm_that_it_allows() {
    for (offered, expected) in [("5,7", "5"), ("8,7,6,5", "8"), ("6,8", "6"), ("5", "5"), ("99,0x8,5", "8")] {
        let answer = target(None).receive(&list_of(&[(Key::ChapA, offered)])).unwrap();
        assert_eq!(answer.get(Key::ChapA), Some(expected), "{offered}");
    }
    let mut policy = ChapPolicy::new(vec![], None);
    policy.algorithms = [ChapAlgorithm::Sha256].into();
    let answer = ChapTarget::new(policy.clone(), random(1)).receive(&list_of(&[(Key::ChapA, "5,7")]));
    assert_eq!(answer.unwrap().get(Key::ChapA), Some("7"));
    let refused = ChapTarget::new(policy, random(1)).receive(&list_of(&[(Key::ChapA, "5,8")])).unwrap_err();
    assert!(matches!(refused, ChapError::NoAlgorithm { .. }), "{refused}");
    let garbage = target(None).receive(&list_of(&[(Key::ChapA, "MD5")])).unwrap_err();
    assert!(matches!(garbage, ChapError::Value { key: Key::ChapA, .. }), "{garbage}");
}

#[test]
fn unoffered_algorithm_is_rejected() {
    let identity = ChapIdentity {
        algorithms: vec![ChapAlgorithm::Sha256],
        ..ChapIdentity::new(credentials(ALICE, SECRET), None)
    };
    let (mut initiator, _) = ChapInitiator::start(identity, random(2));
    let answer = list_of(&[(Key::ChapA, "5"), (Key::ChapI, "1"), (Key::ChapC, "0x0102")]);
    assert!(matches!(initiator.receive(&answer), Err(ChapError::NoAlgorithm { .. })));
}

/// Returns a target that has sent an MD5 challenge, along with the CHAP identifier and the challenge.
fn challenged() -> (ChapTarget, u8, Vec<u8>) {
    let mut target = target(Some(MUTUAL));
    let asked = keys(&target.receive(&list_of(&[(Key::ChapA, "5")])).unwrap());
    let (identifier, challenge) = challenge_of(&asked).unwrap();
    (target, identifier, challenge)
}

#[test]
fn reflected_challenge_is_rejected() {
    let (mut target, identifier, challenge) = challenged();
    let response = hexadecimal(&ChapAlgorithm::Md5.respond(identifier, &ChapSecret::new(SECRET), &challenge));
    let reflected = encode_binary(&challenge, BinaryEncoding::Base64);
    let keys =
        list_of(&[(Key::ChapN, ALICE), (Key::ChapR, &response), (Key::ChapI, "9"), (Key::ChapC, &reflected)]);
    assert_eq!(target.receive(&keys), Err(ChapError::Reflected));
    assert_eq!(target.authenticated(), None);

    let identity = ChapIdentity::new(credentials(ALICE, SECRET), Some(credentials("disk", MUTUAL)));
    let (mut initiator, _) = ChapInitiator::start(identity, random(1));
    let ours = hexadecimal(&[1; 16]);
    let keys = list_of(&[(Key::ChapA, "5"), (Key::ChapI, "1"), (Key::ChapC, &ours)]);
    assert_eq!(initiator.receive(&keys), Err(ChapError::Reflected));
}

#[test]
fn same_secret_in_both_directions_is_rejected() {
    let policy = ChapPolicy::new(vec![credentials(ALICE, SECRET)], Some(credentials("disk", SECRET)));
    assert_eq!(policy.check(), Err(ChapError::SameSecret));
    assert_eq!(
        ChapPolicy::new(vec![credentials(ALICE, SECRET)], Some(credentials("disk", MUTUAL))).check(),
        Ok(())
    );
    let identity = ChapIdentity::new(credentials(ALICE, SECRET), Some(credentials("disk", SECRET)));
    assert_eq!(identity.check(), Err(ChapError::SameSecret));
    let result = run(ChapTarget::new(policy, random(1)), ChapInitiator::start(identity, random(2)));
    assert_eq!(result.unwrap_err(), ("target", ChapError::SameSecret));
}

#[test]
fn wrong_response_length_is_rejected() {
    for response in ["0x00", "0x112233445566778899aabbccddeeff0011", "0b"] {
        let (mut target, ..) = challenged();
        let error = target.receive(&list_of(&[(Key::ChapN, ALICE), (Key::ChapR, response)])).unwrap_err();
        assert!(matches!(error, ChapError::ResponseLength { .. } | ChapError::Value { .. }), "{error}");
    }
}

#[test]
fn missing_or_unexpected_keys_rejected() {
    let error = |keys: &[(Key, &str)]| challenged().0.receive(&list_of(keys)).unwrap_err();
    let full = "0x00112233445566778899aabbccddeeff";
    assert_eq!(error(&[(Key::ChapN, ALICE)]), ChapError::Missing { key: Key::ChapR });
    assert_eq!(error(&[(Key::ChapR, full)]), ChapError::Missing { key: Key::ChapN });
    assert_eq!(error(&[(Key::ChapA, "5")]), ChapError::Unexpected { key: Key::ChapA });
    let early = target(None).receive(&list_of(&[(Key::ChapN, ALICE), (Key::ChapR, full)])).unwrap_err();
    assert_eq!(early, ChapError::Unexpected { key: Key::ChapN });

    let (mut target, identifier, challenge) = challenged();
    let response = hexadecimal(&ChapAlgorithm::Md5.respond(identifier, &ChapSecret::new(SECRET), &challenge));
    let half = list_of(&[(Key::ChapN, ALICE), (Key::ChapR, &response), (Key::ChapI, "9")]);
    assert_eq!(target.receive(&half), Err(ChapError::Missing { key: Key::ChapC }));
    assert_eq!(target.authenticated(), None);
}

#[test]
fn out_of_range_identifier_or_challenge_length_is_rejected() {
    let answer = |identifier: &str, challenge_len: usize| {
        let challenge = hexadecimal(&vec![7; challenge_len]);
        let keys = list_of(&[(Key::ChapA, "5"), (Key::ChapI, identifier), (Key::ChapC, &challenge)]);
        initiator(SECRET, None).0.receive(&keys)
    };
    assert!(answer("0", 1).is_ok());
    assert!(answer("255", 1023).is_ok());
    assert!(answer("0xff", 16).is_ok());
    assert!(matches!(answer("256", 16), Err(ChapError::Value { key: Key::ChapI, .. })));
    assert!(matches!(answer("1", 1024), Err(ChapError::Value { key: Key::ChapC, .. })));
    assert!(matches!(answer("1", 0), Err(ChapError::Value { key: Key::ChapC, .. })));
}

#[test]
fn debug_output_hides_secrets_and_short_secrets_are_detected() {
    assert_eq!(
        format!("{:?}", credentials(ALICE, SECRET)),
        "ChapCredentials { name: \"alice\", secret: ChapSecret(..) }"
    );
    assert!(!format!("{:?}", target(Some(MUTUAL))).contains("116"), "no bytes of a secret");
    assert!(ChapSecret::new("elevenchars").is_short());
    assert!(!ChapSecret::new("twelve chars").is_short());
}
