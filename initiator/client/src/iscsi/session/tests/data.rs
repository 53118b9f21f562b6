//! Tests of Data-In, Data-Out and R2T handling.

use lunkeep_common::pdu::Bhs;
use lunkeep_common::pdu::snack::SnackKind;

use super::*;

#[test]
fn data_in_is_reassembled() {
    let mut peer = Peer::new();
    let ticket = peer.submit(Transfer::In(1500));
    let command = peer.command().header;
    assert!(command.read && !command.write && command.is_final);
    assert_eq!(command.expected_data_transfer_length, 1500);
    let data = pattern(1500);
    peer.send(data_in(command.itt, 0, 0, None), data.slice(..512)).unwrap();
    peer.send(data_in(command.itt, 1, 512, None), data.slice(512..1024)).unwrap();
    assert_eq!(peer.event(), None);
    peer.send(data_in(command.itt, 2, 1024, good(Residual::None)), data.slice(1024..)).unwrap();
    let completion = peer.result(ticket).unwrap();
    assert_eq!((completion.status, completion.data), (Status::Good, data));
}

/// Encodes the header of a Data-In, as it arrives before the data.
fn arriving(header: &DataIn) -> Bhs {
    let wire = TargetPdu::new(header.clone().into()).encode(Digests::NONE).unwrap().to_bytes();
    *wire.first_chunk().unwrap()
}

#[test]
fn zero_copy_receive_recovers_from_a_lost_pdu() {
    for lost in [None, Some(0), Some(1), Some(2)] {
        let mut peer = Peer::new();
        let ticket = peer.submit(Transfer::In(1500));
        let itt = peer.command().header.itt;
        let (data, mut first) = (pattern(1500), None);
        for piece in 0..3 {
            let at = piece * 500;
            let header = data_in(itt, piece, at, None);
            let wrong = [data_in(itt, piece + 1, at, None), data_in(itt, piece, at + 1, None)];
            assert!(wrong.into_iter().all(|header| peer.session.place(&arriving(&header)).is_none()));
            if lost == Some(piece) {
                // Simulate a lost connection or a digest error.
                drop(peer.session.place(&arriving(&header)).unwrap());
            }
            let mut memory = peer.session.place(&arriving(&header)).unwrap();
            first.get_or_insert(memory.as_ptr());
            memory.extend_from_slice(&data[at as usize..at as usize + 500]);
            peer.session.handle_data_in(Cid(0), &header, memory, peer.now).unwrap();
        }
        peer.respond(itt, Status::Good, b"");
        let found = peer.result(ticket).unwrap().data;
        assert_eq!(found, data, "{lost:?}");
        assert!(lost.is_some() || Some(found.as_ptr()) == first, "the received data was copied");
    }
}

#[test]
fn short_read_reports_the_residual_from_the_scsi_response() {
    let mut peer = Peer::new();
    let ticket = peer.submit(Transfer::In(255));
    let itt = peer.command().header.itt;
    peer.send(data_in(itt, 0, 0, None), &b"short"[..]).unwrap();
    let response = ScsiResponse { residual: Residual::Underflow(250), ..response(itt, Status::Good) };
    peer.send(response, Bytes::new()).unwrap();
    let completion = peer.result(ticket).unwrap();
    assert_eq!((&completion.data[..], completion.residual), (&b"short"[..], Residual::Underflow(250)));
}

#[test]
fn read_completes_only_after_damaged_data_in_is_resent() {
    let mut peer = Peer::with(SessionParameters { error_recovery_level: 1, ..parameters() });
    let ticket = peer.submit(Transfer::In(1500));
    let (itt, data) = (peer.command().header.itt, pattern(1500));
    peer.send(data_in(itt, 0, 0, None), data.slice(..500)).unwrap();
    let damaged = data_in(itt, 1, 500, None);
    peer.session.handle_damaged(Cid(0), &arriving(&damaged), peer.now).unwrap();
    peer.send(data_in(itt, 2, 1000, good(Residual::None)), data.slice(1000..)).unwrap();
    assert_eq!(peer.event(), None, "the read completed although data is missing");

    let pdu = peer.pdu().expect("no SNACK was sent");
    let InitiatorHeader::SnackRequest(snack) = pdu.header else { panic!("{pdu:?}") };
    assert_eq!((snack.kind, snack.beg_run, snack.run_length), (SnackKind::DataOrR2t, 1, 1));
    assert_eq!(snack.exp_stat_sn, StatSn(500), "acknowledging the status would release the data");
    assert_eq!(peer.pdu(), None);

    peer.send(damaged, data.slice(500..1000)).unwrap();
    let completion = peer.result(ticket).unwrap();
    assert_eq!((completion.status, completion.data), (Status::Good, data));
    peer.tick(5).unwrap();
    assert_eq!(peer.nop_out().exp_stat_sn, StatSn(501));
}

#[test]
fn invalid_data_in_ends_session() {
    let fault = |sn, offset, len| {
        let mut peer = Peer::new();
        peer.submit(Transfer::In(1000));
        let itt = peer.command().header.itt;
        peer.send(data_in(itt, 0, 0, None), pattern(100)).unwrap();
        match peer.send(data_in(itt, sn, offset, None), pattern(len)) {
            Err(SessionError::DataIn { fault, .. }) => Some(fault),
            other => {
                other.unwrap();
                None
            }
        }
    };
    assert_eq!(fault(1, 100, 900), None, "the last byte fits");
    assert_eq!(fault(2, 100, 100), None, "the offset decides, not the DataSN");
    assert_eq!(fault(1, 200, 100), Some(DataInFault::Offset { expected: 100, found: 200 }));
    assert_eq!(fault(1, 0, 100), Some(DataInFault::Offset { expected: 100, found: 0 }));
    assert_eq!(fault(1, 100, 901), Some(DataInFault::TooLong { end: 1001, limit: 1000 }));
}

#[test]
fn unexpected_data_in_ends_session() {
    let mut peer = Peer::new();
    peer.submit(Transfer::None);
    let itt = peer.command().header.itt;
    assert!(peer.send(data_in(itt, 0, 0, None), pattern(1)).is_err());
}

#[test]
fn small_write_is_sent_as_immediate_data() {
    let mut peer = Peer::new();
    let ticket = peer.submit(Transfer::Out(pattern(512)));
    let command = peer.command();
    assert!(command.header.write && !command.header.read && command.header.is_final);
    assert_eq!(command.data, pattern(512));
    assert_eq!(peer.pdu(), None);
    peer.respond(command.header.itt, Status::Good, &[]);
    assert_eq!(peer.result(ticket).unwrap().status, Status::Good);
}

#[test]
fn unsolicited_burst_precedes_r2t_data() {
    let mut peer = Peer::new();
    let ticket = peer.submit(Transfer::Out(pattern(4000)));
    let command = peer.command();
    let itt = command.header.itt;
    assert!(!command.header.is_final, "unsolicited data follows");
    let mut written = command.data.to_vec();
    assert_eq!(written.len(), 512);

    let unsolicited = peer.data_out();
    assert_eq!(unsolicited.header.ttt, TargetTransferTag::RESERVED);
    assert_eq!((unsolicited.header.buffer_offset, unsolicited.header.is_final), (512, true));
    written.extend(unsolicited.data);
    assert_eq!((peer.pdu(), written.len()), (None, 1024));

    peer.send(r2t(itt, 0, 1024, 2048), Bytes::new()).unwrap();
    peer.send(r2t(itt, 1, 3072, 928), Bytes::new()).unwrap();
    let expected = [
        (0x1000, 0, 1024, false),
        (0x1000, 1, 1536, false),
        (0x1000, 2, 2048, false),
        (0x1000, 3, 2560, true),
        (0x1001, 0, 3072, false),
        (0x1001, 1, 3584, true),
    ];
    for (ttt, data_sn, offset, is_final) in expected {
        let Pdu { header, data, .. } = peer.data_out();
        assert_eq!((header.ttt, header.data_sn), (TargetTransferTag(ttt), DataSn(data_sn)));
        assert_eq!((header.buffer_offset, header.is_final, header.itt), (offset, is_final, itt));
        written.extend(data);
    }
    assert_eq!(peer.pdu(), None);
    assert_eq!(written, pattern(4000));
    peer.respond(itt, Status::Good, &[]);
    assert!(peer.result(ticket).is_ok());
}

#[test]
fn unsolicited_data_obeys_initial_r2t_and_immediate_data_settings() {
    for (initial_r2t, immediate_data, immediate, unsolicited) in
        [(true, true, 512, 0), (true, false, 0, 0), (false, false, 0, 1024), (false, true, 512, 512)]
    {
        let mut peer = Peer::with(SessionParameters { initial_r2t, immediate_data, ..parameters() });
        peer.submit(Transfer::Out(pattern(4000)));
        let command = peer.command();
        assert_eq!((command.data.len(), command.header.is_final), (immediate, unsolicited == 0));
        let mut followed = 0;
        while let Some(pdu) = peer.pdu() {
            followed += pdu.data.len();
        }
        assert_eq!(followed, unsolicited);
    }
}

#[test]
fn early_r2t_is_served_after_the_unsolicited_data() {
    let mut peer = Peer::with(SessionParameters { immediate_data: false, ..parameters() });
    peer.submit(Transfer::Out(pattern(2048)));
    let itt = peer.command().header.itt;
    assert_eq!(peer.data_out().header.buffer_offset, 0);
    peer.send(r2t(itt, 0, 1024, 1024), Bytes::new()).unwrap();
    let offsets: Vec<u32> = std::iter::from_fn(|| peer.pdu())
        .map(|pdu| match pdu.header {
            InitiatorHeader::DataOut(header) => header.buffer_offset,
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(offsets, [512, 1024, 1536]);
}

#[test]
fn invalid_r2t_ends_session() {
    let fault = |r2ts: &[(u32, u32, u32)]| {
        let mut peer = Peer::new();
        peer.submit(Transfer::Out(pattern(4000)));
        let itt = peer.command().header.itt;
        let mut last = Ok(());
        for &(sn, offset, len) in r2ts {
            last = peer.send(r2t(itt, sn, offset, len), Bytes::new());
        }
        match last {
            Err(SessionError::R2t { fault, .. }) => Some(fault),
            other => {
                other.unwrap();
                None
            }
        }
    };
    assert_eq!(fault(&[(0, 1952, 2048)]), None, "the last byte may be asked for");
    let out_of_range = |end| R2tFault::OutOfRange { offset: 1952 + 1, end, available: 4000 };
    assert_eq!(fault(&[(0, 1953, 2048)]), Some(out_of_range(4001)));
    assert_eq!(fault(&[(0, 1953, u32::MAX)]), Some(out_of_range(1953 + u64::from(u32::MAX))));
    assert_eq!(fault(&[(1, 0, 2049)]), None, "a wrong R2TSN and a long burst are harmless");
    assert_eq!(fault(&[(0, 0, 512), (1, 512, 512)]), None);
    assert_eq!(fault(&[(0, 0, 512), (1, 512, 512), (2, 1024, 512)]), Some(R2tFault::TooMany { limit: 2 }));
}

#[test]
fn large_writes_interleave_with_commands() {
    let mut peer = Peer::with(SessionParameters { initial_r2t: true, ..parameters() });
    peer.submit(Transfer::Out(pattern(2560)));
    peer.submit(Transfer::Out(pattern(2560)));
    let (a, b) = (peer.command().header.itt, peer.command().header.itt);
    peer.send(r2t(a, 0, 512, 2048), Bytes::new()).unwrap();
    peer.send(r2t(b, 0, 512, 2048), Bytes::new()).unwrap();
    assert_eq!(peer.data_out().header.itt, a);
    assert_eq!(peer.data_out().header.itt, b);
    peer.submit(Transfer::In(512));
    assert!(peer.command().header.read, "a small command goes before the rest of the data");
    let order: Vec<_> = (0..6).map(|_| peer.data_out().header.itt).collect();
    assert_eq!(order, [a, b, a, b, a, b]);
    assert_eq!(peer.pdu(), None);
}

/// The first write's R2T arrives while its unsolicited data is still being sent.
#[test]
fn early_r2t_does_not_break_round_robin_between_writes() {
    let unsolicited = SessionParameters { immediate_data: false, first_burst_length: 2048, ..parameters() };
    let mut peer = Peer::with(unsolicited);
    peer.submit(Transfer::Out(pattern(4096)));
    let a = peer.command().header.itt;
    peer.data_out();
    peer.send(r2t(a, 0, 2048, 2048), Bytes::new()).unwrap();
    (0..3).for_each(|_| assert!(peer.data_out().header.buffer_offset < 2048));
    peer.submit(Transfer::Out(pattern(4096)));
    let b = peer.command().header.itt;
    (0..4).for_each(|_| assert_eq!(peer.data_out().header.itt, b));
    peer.send(r2t(b, 0, 2048, 2048), Bytes::new()).unwrap();
    let order: Vec<_> = (0..8).map(|_| peer.data_out().header.itt).collect();
    assert_eq!(order, [a, b, a, b, a, b, a, b]);
}

#[test]
fn unsolicited_data_precedes_next_command() {
    let mut peer = Peer::new();
    peer.submit(Transfer::Out(pattern(1024)));
    peer.submit(Transfer::None);
    let first = peer.command().header.itt;
    assert_eq!(peer.data_out().header.itt, first);
    assert_ne!(peer.command().header.itt, first);
}

#[test]
fn unsent_write_data_is_dropped_when_status_arrives() {
    let mut peer = Peer::new();
    let ticket = peer.submit(Transfer::Out(pattern(4000)));
    let itt = peer.command().header.itt;
    peer.send(r2t(itt, 0, 1024, 2048), Bytes::new()).unwrap();
    peer.respond(itt, Status::CheckCondition, &[0x70, 0, 5]);
    assert_eq!(&peer.result(ticket).unwrap().sense[..], [0x70, 0, 5]);
    assert_eq!(peer.pdu(), None);
    peer.send(r2t(itt, 1, 3072, 100), Bytes::new()).unwrap();
    assert_eq!(peer.pdu(), None, "the session answered an R2T for a completed task");
}
