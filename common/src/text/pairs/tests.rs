//! Tests of pair lists: order, delimiters, errors and limits.

use proptest::prelude::*;

use super::*;
use crate::limits::{TEXT_LEN_MAX, TEXT_PAIRS_MAX};

fn decode(text: &str) -> Result<Vec<(String, String)>, TextError> {
    let pairs = Pairs::decode(text.as_bytes())?;
    Ok(pairs.iter().map(|pair| (pair.name.clone(), pair.value.clone())).collect())
}

fn pair(name: &str, value: &str) -> (String, String) {
    (name.into(), value.into())
}

#[test]
fn decoding_keeps_pair_order_and_ignores_extra_nuls() {
    let expected = vec![pair("B", "1"), pair("A", ""), pair("C", "x=y")];
    assert_eq!(decode("B=1\0A=\0C=x=y\0"), Ok(expected.clone()));
    assert_eq!(decode("\0\0B=1\0\0A=\0\0\0C=x=y\0\0"), Ok(expected));
    assert_eq!(decode(""), Ok(vec![]));
    assert_eq!(decode("\0\0\0"), Ok(vec![]));
}

#[test]
fn values_may_be_utf8() {
    assert_eq!(decode("InitiatorAlias=Knoten Ä\0"), Ok(vec![pair("InitiatorAlias", "Knoten Ä")]));
    assert_eq!(
        Pairs::decode(b"InitiatorName=\xff\0"),
        Err(TextError::NotUtf8 { key: "InitiatorName".into() })
    );
}

#[test]
fn deviations_are_noted_and_the_other_pairs_kept() {
    let too_long = format!("A=1\0{}=1\0", "K".repeat(64));
    for (text, kind, detail) in [
        (&b"A=1"[..], Deviation::MissingNul, "key A"),
        (b"B\0A=1\0", Deviation::BadPair, "byte 0"),
        (b"A=1\0=2\0", Deviation::BadPair, "byte 4"),
        (b"A=1\0\0\0 B=2\0", Deviation::BadPair, "byte 6"),
        (too_long.as_bytes(), Deviation::BadPair, "byte 4"),
        (b"A=1\0InitiatorAlias=\xff\0", Deviation::BadPair, "UTF-8"),
        (b"A=1\0A=2\0", Deviation::RepeatedKey, "key A"),
    ] {
        let mut deviations = Deviations::default();
        let pairs = Pairs::decode_within(text, TextBounds::NEGOTIATION, &mut deviations);
        assert_eq!(pairs.unwrap().encode(), "A=1\0");
        let note = deviations.first().unwrap();
        assert!(note.kind == kind && note.detail.contains(detail), "{note}");
    }
}

#[test]
fn only_target_name_and_address_may_have_two_values() {
    assert_eq!(decode("CHAP_N=a\0CHAP_N=b\0"), Err(TextError::Repeated { key: "CHAP_N".into() }));
    let listing = "TargetName=iqn.2026-11.org:a\0TargetAddress=a:1,1\0TargetAddress=b:1,1\0TargetName=iqn.2026-11.org:b\0";
    assert_eq!(decode(listing).map(|pairs| pairs.len()), Ok(4));
}

#[test]
fn pair_count_is_limited() {
    let text = |count: usize| (0..count).map(|i| format!("K{i}=\0")).collect::<String>();
    assert_eq!(decode(&text(TEXT_PAIRS_MAX)).map(|pairs| pairs.len()), Ok(TEXT_PAIRS_MAX));
    assert_eq!(decode(&text(TEXT_PAIRS_MAX + 1)), Err(TextError::TooManyPairs { limit: TEXT_PAIRS_MAX }));
}

#[test]
fn text_length_is_limited() {
    let text = |len: usize| format!("K={}\0", "x".repeat(len - 3));
    assert!(decode(&text(TEXT_LEN_MAX)).is_ok());
    assert_eq!(decode(&text(TEXT_LEN_MAX + 1)), Err(TextError::TooLong { limit: TEXT_LEN_MAX }));
}

proptest! {
    #[test]
    fn pairs_round_trip(
        pairs in proptest::collection::btree_map("[A-Za-z][A-Za-z0-9.+@_-]{0,62}", "[^\0]{0,40}", 0..40)
    ) {
        let mut list = Pairs::new();
        for (name, value) in &pairs {
            list.push_named(name.as_str(), value.as_str());
        }
        prop_assert_eq!(Pairs::decode(&list.encode()), Ok(list));
    }

    #[test]
    fn parser_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
        let _ = Pairs::decode(&bytes);
    }
}
