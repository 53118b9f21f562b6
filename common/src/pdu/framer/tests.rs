//! Tests of the framer with complete, split, oversized and corrupted streams.

use proptest::prelude::*;
use proptest::sample::Index;

use super::super::{InitiatorPdu, strategies};
use super::*;

const DIGEST_CHOICES: [Digests; 4] = [
    Digests::NONE,
    Digests { header: true, data: false },
    Digests { header: false, data: true },
    Digests::BOTH,
];

/// An encoded NOP-Out with the given data.
fn ping(data: &[u8], digests: Digests) -> Vec<u8> {
    let mut bhs = [0; BHS_LEN];
    bhs[1] = 0x80;
    let raw = RawPdu { bhs, ahs: Bytes::new(), data: Bytes::copy_from_slice(data) };
    InitiatorPdu::decode(raw).unwrap().encode(digests).unwrap().to_bytes().to_vec()
}

fn framer(digests: Digests) -> Framer {
    let mut framer = Framer::new(FrameLimits::default());
    framer.set_digests(digests);
    framer
}

/// A basic header segment with the given length fields.
fn header_with_lengths(ahs_words: u8, data_len: u32) -> Vec<u8> {
    let mut bhs = vec![0; BHS_LEN];
    bhs[1] = 0x80;
    bhs[4..8].copy_from_slice(&data_len.to_be_bytes());
    bhs[4] = ahs_words;
    bhs
}

#[test]
fn pdu_is_returned_only_after_its_last_byte_arrives() {
    for digests in DIGEST_CHOICES {
        let wire = ping(b"hello", digests);
        let mut framer = framer(digests);
        for byte in &wire[..wire.len() - 1] {
            framer.push(&[*byte]);
            assert_eq!(framer.next_pdu(), Ok(None));
        }
        framer.push(&wire[wire.len() - 1..]);
        assert_eq!(framer.next_pdu().unwrap().unwrap().data, "hello");
        assert_eq!((framer.next_pdu(), framer.buffered()), (Ok(None), 0));
    }
}

#[test]
fn oversized_data_segment_is_rejected_once_header_arrives() {
    let limit = DATA_SEGMENT_LEN_DEFAULT;
    let mut at_limit = framer(Digests::NONE);
    at_limit.push(&header_with_lengths(0, limit));
    assert_eq!(at_limit.next_pdu(), Ok(None));

    let mut over = framer(Digests::NONE);
    let bhs = header_with_lengths(0, limit + 1);
    over.push(&bhs[..BHS_LEN - 1]);
    assert_eq!(over.next_pdu(), Ok(None));
    over.push(&bhs[BHS_LEN - 1..]);
    let error = over.next_pdu().unwrap_err();
    assert!(matches!(&error, FrameError::DataTooLong { len: 8193, limit: 8192, .. }), "{error}");
    assert!(error.is_fatal());
    over.push(&ping(b"", Digests::NONE));
    assert_eq!(over.next_pdu(), Err(error), "a fatal error stays");
}

#[test]
fn ahs_length_is_limited() {
    let limits = FrameLimits { ahs_len: 8, ..FrameLimits::default() };
    let mut framer = Framer::new(limits);
    framer.push(&header_with_lengths(2, 0));
    framer.push(&[0; 8]);
    assert_eq!(framer.next_pdu().unwrap().unwrap().ahs.len(), 8);
    framer.push(&header_with_lengths(3, 0));
    assert!(matches!(framer.next_pdu(), Err(FrameError::AhsTooLong { len: 12, limit: 8, .. })));
}

#[test]
fn data_segment_length_limit_can_be_raised() {
    let mut framer = framer(Digests::NONE);
    framer.set_limits(FrameLimits { data_segment_len: 9000, ..FrameLimits::default() });
    framer.push(&header_with_lengths(0, 9000));
    framer.push(&[5; 9000]);
    assert_eq!(framer.next_pdu().unwrap().unwrap().data.len(), 9000);
}

#[test]
fn oversized_length_in_header_does_not_grow_the_buffer() {
    let mut framer = framer(Digests::NONE);
    framer.push(&header_with_lengths(0, (1 << 24) - 1));
    assert!(framer.room().get_ref().capacity() < 4 * READ_CHUNK);
    assert!(framer.next_pdu().is_err());
    assert_eq!(framer.buffered(), 0);
}

#[test]
fn socket_read_size_grows_to_fit_a_large_data_segment() {
    let len = 1 << 20;
    let mut framer = Framer::new(FrameLimits { data_segment_len: 1 << 20, ..FrameLimits::default() });
    framer.push(&header_with_lengths(0, len));
    assert_eq!(framer.next_pdu(), Ok(None));
    let mut room = framer.room();
    assert_eq!(room.remaining_mut(), len as usize + READ_AHEAD);
    room.put_bytes(3, len as usize);
    room.put_slice(&header_with_lengths(0, len));
    assert_eq!(framer.next_pdu().unwrap().unwrap().data.len(), len as usize);
    assert_eq!(framer.next_pdu(), Ok(None));
    assert_eq!(framer.room().remaining_mut(), len as usize + READ_AHEAD);
}

/// After a large PDU, the framer reads little more than the next header. After a small PDU, it reads in bulk.
#[test]
fn socket_read_size_depends_on_length_of_previous_pdu() {
    let mut framer = Framer::new(FrameLimits { data_segment_len: 1 << 20, ..FrameLimits::default() });
    framer.push(&ping(&[7; 1 << 16], Digests::NONE));
    assert!(framer.next_pdu().unwrap().is_some());
    assert_eq!(framer.room().remaining_mut(), READ_AHEAD);
    framer.push(&ping(&[7; 64], Digests::NONE));
    assert!(framer.next_pdu().unwrap().is_some());
    assert!(framer.room().remaining_mut() >= READ_CHUNK / 4);
}

#[test]
fn low_traffic_connection_uses_small_receive_buffer() {
    let mut framer = framer(Digests::NONE);
    let small = |framer: &mut Framer| {
        let room = framer.room();
        (room.remaining_mut(), room.get_ref().capacity()) == (READ_AHEAD, READ_AHEAD)
    };
    for more in [ping(&[7; 16], Digests::NONE).repeat(READ_AHEAD / 64), header_with_lengths(0, 4096)] {
        assert!(small(&mut framer));
        framer.room().put_slice(&ping(b"", Digests::NONE));
        assert!(framer.next_pdu().unwrap().is_some());
        assert_eq!(framer.room().remaining_mut(), READ_AHEAD);
        framer.relax();
        framer.room().put_slice(&more);
        while framer.next_pdu().unwrap().is_some() {}
        assert!(framer.room().remaining_mut() >= READ_CHUNK / 4);
        let rest = if framer.buffered() > 0 { 4096 } else { 0 };
        framer.room().put_bytes(0, rest);
        while framer.next_pdu().unwrap().is_some() {}
        framer.relax();
    }
}

#[test]
fn data_segment_is_not_copied_out_of_the_receive_buffer() {
    let mut framer = framer(Digests::NONE);
    framer.push(&ping(&[7; 64], Digests::NONE));
    let expected = framer.buffer[BHS_LEN..].as_ptr();
    assert_eq!(framer.next_pdu().unwrap().unwrap().data.as_ptr(), expected);
}

#[test]
fn receive_buffer_is_reused_after_its_pdus_are_dropped() {
    let mut framer = framer(Digests::NONE);
    // Make the connection busy, so that it uses a full-size buffer.
    framer.room().put_slice(&ping(&[7; 16], Digests::NONE).repeat(READ_AHEAD / 64));
    while framer.next_pdu().unwrap().is_some() {}
    let mut read = || {
        framer.room().put_slice(&ping(&[7; 64], Digests::NONE));
        framer.next_pdu().unwrap().unwrap().data
    };
    let kept = [read(), read()];
    assert_ne!(kept[0].as_ptr(), kept[1].as_ptr());
    drop(kept);
    let start = read().as_ptr();
    for _ in 0..3 {
        assert_eq!(read().as_ptr(), start);
    }
}

#[test]
fn data_digest_error_discards_only_the_corrupt_pdu() {
    let digests = Digests { header: false, data: true };
    let mut bad = ping(b"spoiled", digests);
    bad[BHS_LEN] ^= 1;
    let mut framer = framer(digests);
    framer.push(&bad);
    framer.push(&ping(b"fine", digests));
    let error = framer.next_pdu().unwrap_err();
    assert!(!error.is_fatal());
    assert!(matches!(&error, FrameError::DataDigest { bhs, .. } if bhs[..] == bad[..BHS_LEN]));
    assert_eq!(framer.next_pdu().unwrap().unwrap().data, "fine");
}

#[test]
fn data_digest_covers_padding() {
    let digests = Digests { header: false, data: true };
    let mut bad = ping(b"abc", digests);
    bad[BHS_LEN + 3] = 1;
    let mut framer = framer(digests);
    framer.push(&bad);
    assert!(matches!(framer.next_pdu(), Err(FrameError::DataDigest { .. })));
}

#[test]
fn nonzero_padding_is_accepted_when_digests_are_off() {
    let mut wire = ping(b"abc", Digests::NONE);
    wire[BHS_LEN + 3] = 0xee;
    let mut framer = framer(Digests::NONE);
    framer.push(&wire);
    assert_eq!(framer.next_pdu().unwrap().unwrap().data, "abc");
}

#[test]
fn header_bit_flip_is_fatal() {
    let wire = ping(b"", Digests::BOTH);
    for bit in 0..wire.len() * 8 {
        let mut wire = wire.clone();
        wire[bit / 8] ^= 1 << (bit % 8);
        let mut framer = framer(Digests::BOTH);
        framer.push(&wire);
        framer.push(&[0; AHS_LEN_MAX]); // a flipped TotalAHSLength moves the digest
        let error = framer.next_pdu().unwrap_err();
        assert!(matches!(error, FrameError::HeaderDigest { .. }), "bit {bit}: {error}");
        assert!(error.is_fatal());
    }
}

#[test]
fn enabling_digests_applies_to_pdus_already_buffered() {
    let mut framer = framer(Digests::NONE);
    framer.push(&ping(b"last of the login", Digests::NONE));
    framer.push(&ping(b"first of full feature", Digests::BOTH));
    assert_eq!(framer.next_pdu().unwrap().unwrap().data, "last of the login");
    framer.set_digests(Digests::BOTH);
    assert_eq!(framer.next_pdu().unwrap().unwrap().data, "first of full feature");
}

#[test]
fn enabling_digests_applies_to_a_partly_received_pdu() {
    let wire = ping(b"data", Digests::BOTH);
    let mut spoiled = wire.clone();
    spoiled[BHS_LEN] ^= 1;
    for (wire, is_right) in [(wire, true), (spoiled, false)] {
        let mut framer = framer(Digests::NONE);
        framer.push(&wire[..BHS_LEN]);
        assert_eq!(framer.next_pdu(), Ok(None));
        framer.set_digests(Digests::BOTH);
        framer.push(&wire[BHS_LEN..]);
        assert_eq!(framer.next_pdu().is_ok(), is_right);
    }
}

/// Feeds `stream` to a framer, split at the offsets in `cuts`, and returns all PDUs and errors. `place` is
/// the threshold, in bytes, that is passed to `Framer::place` for direct data placement.
fn frame(stream: &[u8], cuts: &[usize], digests: Digests, place: usize) -> Vec<Result<RawPdu, FrameError>> {
    let mut framer = framer(digests);
    let mut out = Vec::new();
    let mut from = 0;
    for to in cuts.iter().copied().chain([stream.len()]) {
        while from < to {
            let mut room = framer.room();
            let len = room.remaining_mut().min(to - from);
            room.put_slice(&stream[from..from + len]);
            from += len;
            loop {
                match next(&mut framer) {
                    Ok(Some(pdu)) => out.push(Ok(pdu)),
                    Ok(None) => break,
                    Err(error) if error.is_fatal() => {
                        out.push(Err(error));
                        return out;
                    }
                    Err(error) => out.push(Err(error)),
                }
            }
            framer.place(place, |_| Some(BytesMut::from(BEFORE)));
        }
    }
    out
}

/// The initial contents of the buffer given to `Framer::place`, which must append the data segment to them.
const BEFORE: &str = "what came before";

/// Returns the next PDU, whether its data was received by direct placement or into the framer's buffer.
fn next(framer: &mut Framer) -> Result<Option<RawPdu>, FrameError> {
    let Some((bhs, memory)) = framer.next_placed()? else { return framer.next_pdu() };
    let data = memory.freeze();
    assert!(data.starts_with(BEFORE.as_bytes()));
    Ok(Some(RawPdu { bhs, ahs: Bytes::new(), data: data.slice(BEFORE.len()..) }))
}

#[test]
fn data_segments_are_received_contiguously_into_caller_buffer() {
    let limits = FrameLimits { data_segment_len: 1 << 20, ..FrameLimits::default() };
    let mut framer = Framer::new(limits);
    let mut whole = BytesMut::with_capacity(300_000);
    let start = whole.as_ptr();
    for (value, len) in [(1, 100_000), (2, 200_000)] {
        framer.room().put_slice(&header_with_lengths(0, u32::try_from(len).unwrap()));
        framer.room().put_slice(&[value; 100]);
        assert_eq!(framer.next_pdu(), Ok(None));
        framer.place(len, |_| panic!("a buffer was requested for a remainder below the minimum length"));
        let here = whole.len();
        framer.place(len - 100, |_| Some(whole.split_off(here)));
        assert_eq!((framer.next_pdu(), framer.room().remaining_mut()), (Ok(None), len - 100));
        framer.room().put_bytes(value, len - 100);
        let (_, data) = framer.next_placed().unwrap().unwrap();
        assert!(data.iter().all(|&byte| byte == value));
        whole.unsplit(data);
    }
    assert_eq!((whole.len(), whole.as_ptr()), (300_000, start), "the data was not received in place");
    assert!(framer.room().remaining_mut() <= READ_AHEAD, "read size is too big after a large PDU");
    framer.push(&ping(b"", Digests::NONE));
    assert!(framer.next_pdu().unwrap().is_some());
    assert!(framer.room().remaining_mut() > READ_CHUNK);
}

#[test]
fn data_buffer_is_not_requested_before_header_digest_arrives() {
    let mut framer = framer(Digests { header: true, data: false });
    framer.push(&header_with_lengths(0, 8000));
    assert_eq!(framer.next_pdu(), Ok(None));
    framer.place(1, |_| panic!("a buffer was requested before the header digest arrived"));
}

fn cuts(indices: &[Index], len: usize) -> Vec<usize> {
    let mut cuts: Vec<usize> = indices.iter().map(|i| i.index(len + 1)).collect();
    cuts.sort_unstable();
    cuts
}

proptest! {
    #[test]
    fn pdus_round_trip_wherever_the_stream_is_split(
        pdus in prop::collection::vec(strategies::initiator_pdu(), 1..6),
        indices in prop::collection::vec(any::<Index>(), 0..12),
        choice in 0..4usize,
        place in 1..64usize,
    ) {
        let digests = DIGEST_CHOICES[choice];
        let stream: Vec<u8> =
            pdus.iter().flat_map(|pdu| pdu.encode(digests).unwrap().to_bytes()).collect();
        let framed = frame(&stream, &cuts(&indices, stream.len()), digests, place);
        let decoded: Vec<_> = framed.into_iter().map(|raw| InitiatorPdu::decode(raw.unwrap()).unwrap()).collect();
        prop_assert_eq!(decoded, pdus);
    }

    #[test]
    fn errors_do_not_depend_on_how_the_stream_is_split(
        pdus in prop::collection::vec(strategies::initiator_pdu(), 1..5),
        indices in prop::collection::vec(any::<Index>(), 0..12),
        flips in prop::collection::vec((any::<Index>(), 1..=255u8), 1..4),
        choice in 0..4usize,
        place in 1..64usize,
    ) {
        let digests = DIGEST_CHOICES[choice];
        let mut stream: Vec<u8> =
            pdus.iter().flat_map(|pdu| pdu.encode(digests).unwrap().to_bytes()).collect();
        for (index, mask) in flips {
            let at = index.index(stream.len());
            stream[at] ^= mask;
        }
        let whole = frame(&stream, &[], digests, usize::MAX);
        prop_assert_eq!(frame(&stream, &cuts(&indices, stream.len()), digests, place), whole);
    }
}
