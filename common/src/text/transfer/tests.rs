//! Tests of text that is split across PDUs.

use proptest::prelude::*;

use super::*;
use crate::limits::{LISTING_LEN_MAX, TEXT_LEN_MAX};

#[test]
fn text_split_at_any_byte_is_reassembled() {
    let text = b"InitiatorName=iqn.2026-11.org:a\0SessionType=Discovery\0";
    let whole = Pairs::decode(text).unwrap();
    for cut in 0..=text.len() {
        let mut receiver = TextReceiver::default();
        let (head, tail) = text.split_at(cut);
        assert_eq!(receiver.push(head, true, &mut Deviations::default()), Ok(None));
        assert_eq!(
            receiver.push(tail, false, &mut Deviations::default()),
            Ok(Some(whole.clone())),
            "cut at {cut}"
        );
        assert!(receiver.buffer.is_empty());
    }
}

#[test]
fn multi_pdu_text_over_the_length_limit_is_rejected() {
    let piece = vec![b'A'; TEXT_LEN_MAX / 2];
    let mut receiver = TextReceiver::default();
    assert_eq!(receiver.push(&piece, true, &mut Deviations::default()), Ok(None));
    assert_eq!(receiver.push(&piece, true, &mut Deviations::default()), Ok(None));
    assert_eq!(
        receiver.push(b"A", true, &mut Deviations::default()),
        Err(TextError::TooLong { limit: TEXT_LEN_MAX })
    );
    assert_eq!(
        receiver.push(b"", false, &mut Deviations::default()),
        Err(TextError::TooLong { limit: TEXT_LEN_MAX }),
        "every PDU must be rejected once the length limit is exceeded"
    );
}

#[test]
fn send_targets_response_has_its_own_length_limit() {
    let mut receiver = TextReceiver::within(TextBounds::LISTING);
    let pair = format!("TargetName=iqn.2026-11.org.example:{}\0", "x".repeat(100));
    let pieces = LISTING_LEN_MAX / pair.len();
    for _ in 0..pieces {
        assert_eq!(receiver.push(pair.as_bytes(), true, &mut Deviations::default()), Ok(None));
    }
    assert_eq!(
        receiver.push(b"", false, &mut Deviations::default()).unwrap().map(|pairs| pairs.len()),
        Some(pieces)
    );
    assert_eq!(
        receiver.push(pair.as_bytes(), true, &mut Deviations::default()),
        Err(TextError::TooLong { limit: LISTING_LEN_MAX })
    );
}

#[test]
fn text_length_limit_is_cumulative_across_messages() {
    let mut receiver = TextReceiver::default();
    let text = format!("K={}\0", "x".repeat(TEXT_LEN_MAX / 2 - 3));
    assert!(receiver.push(text.as_bytes(), false, &mut Deviations::default()).is_ok());
    assert!(receiver.push(text.as_bytes(), false, &mut Deviations::default()).is_ok());
    assert_eq!(
        receiver.push(b"A=\0", false, &mut Deviations::default()),
        Err(TextError::TooLong { limit: TEXT_LEN_MAX })
    );
}

#[test]
fn empty_text_is_sent_as_one_final_pdu() {
    let piece = TextSender::default().next_piece(8192);
    assert_eq!(piece, TextPiece { data: Bytes::new(), continues: false });
}

proptest! {
    #[test]
    fn split_text_round_trips(
        values in proptest::collection::vec("[^\0]{0,50}", 1..20),
        limit in 1u32..200,
    ) {
        let mut pairs = Pairs::new();
        for (i, value) in values.iter().enumerate() {
            pairs.push_named(format!("K{i}"), value.as_str());
        }
        let mut sender = TextSender::default();
        let mut receiver = TextReceiver::default();
        sender.begin(&pairs);
        loop {
            let piece = sender.next_piece(limit);
            prop_assert!(piece.data.len() <= limit as usize);
            let received = receiver.push(&piece.data, piece.continues, &mut Deviations::default()).unwrap();
            prop_assert_eq!(received.is_some(), !piece.continues);
            if let Some(received) = received {
                prop_assert_eq!(&received, &pairs);
                break;
            }
        }
    }
}
