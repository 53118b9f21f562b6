//! Text negotiation in the full feature phase (RFC 7143 §6.2, §6.3.3, §11.10, §13).

use super::*;

/// The response to a text request: its text, or the reason of a Reject.
fn answered(peer: &mut Peer, text: &str) -> String {
    let pdu = ask(peer, 1, TargetTransferTag::RESERVED, text.replace(' ', "\0").as_bytes());
    match pdu.header {
        TargetHeader::TextResponse(response) => {
            assert!(response.is_final && response.ttt == TargetTransferTag::RESERVED, "{text}: {response:?}");
            String::from_utf8_lossy(&pdu.data).replace('\0', " ").trim_end().to_owned()
        }
        TargetHeader::Reject(reject) => format!("Reject {:?}", reject.reason),
        other => panic!("{text}: {other:?}"),
    }
}

#[test]
fn only_valid_full_feature_phase_keys_are_accepted() {
    for (text, expected) in [
        ("", ""),
        // The initiator's declaration takes effect at once. The response is empty, because the target
        // declared its own value at login.
        ("MaxRecvDataSegmentLength=8192 ", ""),
        ("MaxRecvDataSegmentLength=511 ", ""),
        ("MaxRecvDataSegmentLength=8192 MaxRecvDataSegmentLength=8192 ", ""),
        ("InitiatorAlias=node ", ""),
        ("X-com.example.key=1 ", "X-com.example.key=NotUnderstood"),
        ("Nonsense=1 ", "Nonsense=NotUnderstood"),
        // Login-only keys (§13: use LO, IO).
        ("HeaderDigest=CRC32C ", "HeaderDigest=NotUnderstood"),
        ("MaxConnections=2 ", "MaxConnections=NotUnderstood"),
        ("ErrorRecoveryLevel=1 ", "ErrorRecoveryLevel=NotUnderstood"),
        ("InitiatorName=iqn.2026-11.org.example:other ", ""),
        ("AuthMethod=None ", ""),
        // Keys that only a target sends.
        ("TargetAlias=mine ", ""),
        ("=1 ", ""),
        ("without an equals sign", ""),
    ] {
        assert_eq!(answered(&mut Peer::normal(), text), expected, "{text:?}");
    }
}

#[test]
fn rejected_text_request_applies_none_of_its_keys() {
    let mut peer = Peer::strict();
    assert_eq!(
        answered(&mut peer, "MaxRecvDataSegmentLength=4096 MaxConnections=2 "),
        "Reject ProtocolError"
    );
    assert_eq!(peer.session.connection(CID).unwrap().parameters.peer_max_recv_data_segment_length, 1024);
    assert_eq!(answered(&mut peer, "MaxRecvDataSegmentLength=4096 "), "");
    assert_eq!(peer.session.connection(CID).unwrap().parameters.peer_max_recv_data_segment_length, 4096);
    let task = peer.read(7, 4096);
    peer.good(task, &[1; 4096]);
    let pieces: Vec<_> = peer.sent().iter().map(|pdu| pdu.data.len()).collect();
    assert_eq!(
        pieces,
        [2048, 2048],
        "Data-In PDUs must be limited by MaxBurstLength, which is below the new segment length"
    );
}

/// Sends one part of a text request and returns the response.
fn piece(peer: &mut Peer, ttt: TargetTransferTag, text: &[u8], continues: bool) -> TargetPdu {
    let header = TextRequest {
        immediate: true,
        is_final: !continues,
        continues,
        lun: Lun(0),
        itt: InitiatorTaskTag(1),
        ttt,
        cmd_sn: peer.cmd_sn,
        exp_stat_sn: StatSn(0),
    };
    peer.send(header, text);
    peer.sent_one()
}

fn tag(pdu: &TargetPdu) -> TargetTransferTag {
    let TargetHeader::TextResponse(response) = &pdu.header else { panic!("{pdu:?}") };
    assert!(!response.is_final && pdu.data.is_empty(), "{pdu:?}");
    response.ttt
}

#[test]
fn text_request_can_be_split_across_pdus_at_any_byte() {
    let whole = b"X-com.example.first=1\0X-com.example.second=2\0";
    for cut in 1..whole.len() - 1 {
        let mut peer = Peer::normal();
        let first = piece(&mut peer, TargetTransferTag::RESERVED, &whole[..cut], true);
        let answer = piece(&mut peer, tag(&first), &whole[cut..], false);
        assert_eq!(
            &answer.data[..],
            b"X-com.example.first=NotUnderstood\0X-com.example.second=NotUnderstood\0",
            "{cut}"
        );
    }
}

#[test]
fn reserved_transfer_tag_restarts_text_exchange() {
    let mut peer = Peer::normal();
    let first = piece(&mut peer, TargetTransferTag::RESERVED, b"X-com.example.first=", true);
    let open = tag(&first);
    assert_eq!(answered(&mut peer, "Nonsense=1 "), "Nonsense=NotUnderstood");
    let late = piece(&mut peer, open, b"1\0", false);
    assert!(
        matches!(late.header, TargetHeader::Reject(reject) if reject.reason == RejectReason::InvalidPduField)
    );
}
