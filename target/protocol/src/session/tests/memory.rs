//! The per-session limits on write data.

use std::collections::BTreeMap;

use super::*;

#[test]
fn solicited_data_stays_within_quota() {
    let mut peer = Peer::new(SessionKind::Normal, |_, _, settings| settings.solicited_bytes_max = 2048);
    let tasks: Vec<_> = (0..3).map(|itt| peer.write(itt, 2048, &[], true)).collect();
    tasks.iter().for_each(|&task| peer.session.solicit(task, 2048));
    for itt in 0..3 {
        let asked = r2ts(&peer.sent());
        assert_eq!(asked.len(), 1, "the quota must allow an R2T for exactly one task");
        peer.data_out(itt, asked[0].2, 0, 0, &[0; 2048], true);
        assert_eq!(delivered(&mut peer).len(), 2048);
        peer.session.abort_task(tasks[itt as usize]);
    }
}

#[test]
fn write_reserves_memory_quota_for_all_its_bursts_at_once() {
    let mut peer = Peer::new(SessionKind::Normal, |session, _, settings| {
        session.max_outstanding_r2t = 1;
        settings.solicited_bytes_max = 8192;
    });
    let tasks: Vec<_> = (0..4).map(|itt| peer.write(itt, 6144, &[], true)).collect();
    tasks.iter().for_each(|&task| peer.session.solicit(task, 6144));
    let mut asked = BTreeMap::new();
    loop {
        let sent = peer.sent();
        for pdu in &sent {
            let TargetHeader::R2t(r2t) = &pdu.header else { panic!("{pdu:?}") };
            let (itt, offset) = (r2t.itt.0, r2t.buffer_offset);
            *asked.entry(itt).or_insert(0) += r2t.desired_data_transfer_length;
            if offset < 4096 {
                peer.data_out(itt, r2t.ttt, 0, offset, &[0; 2048], true);
            }
        }
        if sent.is_empty() {
            break;
        }
    }
    // The last burst of each command never arrives, so none completes.
    assert_eq!(asked, BTreeMap::from([(0, 6144), (1, 6144)]));
}

#[test]
fn write_data_counts_against_quota_until_command_completes() {
    let mut peer = Peer::new(SessionKind::Normal, |_, _, settings| settings.solicited_bytes_max = 2048);
    let tasks: Vec<_> = (0..2).map(|itt| peer.write(itt, 2048, &[], true)).collect();
    tasks.iter().for_each(|&task| peer.session.solicit(task, 2048));
    let asked = r2ts(&peer.sent());
    peer.data_out(0, asked[0].2, 0, 0, &[0; 2048], true);
    assert_eq!(delivered(&mut peer).len(), 2048);
    assert!(peer.sent().is_empty(), "an R2T was sent before the first write completed");
    peer.good(tasks[0], &[]);
    let asks = |pdu: &TargetPdu| matches!(pdu.header, TargetHeader::R2t(_));
    assert_eq!(peer.sent().iter().filter(|pdu| asks(pdu)).count(), 1);
}

#[test]
fn hung_lun_does_not_starve_others() {
    let mut peer = Peer::new(SessionKind::Normal, |_, _, settings| {
        (settings.solicited_bytes_max, settings.queue_depth) = (4096, 16);
    });
    let mut begin = |itt, lun: u64| {
        let command = ScsiCommand { write: true, lun: Lun(lun << 48), ..peer.command(itt, 1024) };
        let task = peer.send_command(command, &[]);
        peer.session.solicit(task, 1024);
        task
    };
    // LUN 1 hangs.
    for itt in 0..6 {
        begin(itt, 1);
    }
    let others = [(6, 2), (7, 2), (8, 3), (9, 4), (10, 5)].map(|(itt, lun)| begin(itt, lun));
    let asked = |peer: &mut Peer| -> Vec<u32> {
        let tag = |pdu: TargetPdu| match pdu.header {
            TargetHeader::R2t(r2t) => r2t.itt.0,
            other => panic!("expected an R2T, got {other:?}"),
        };
        peer.sent().into_iter().map(tag).collect()
    };
    // LUN 4 gets no R2T although it has no write data outstanding, because the session has already exceeded
    // its write data quota by the maximum allowed.
    assert_eq!(asked(&mut peer), [0, 1, 2, 3, 6, 8]);
    peer.session.abort_task(others[0]);
    assert_eq!(asked(&mut peer), [7]);
    peer.session.abort_task(others[2]);
    assert_eq!(asked(&mut peer), [9]);
    peer.session.abort_task(others[1]);
    assert_eq!(asked(&mut peer), [10]);
}

#[test]
fn aborted_write_stops_waiting_for_memory_quota() {
    let mut peer = Peer::new(SessionKind::Normal, |_, _, settings| settings.solicited_bytes_max = 2048);
    let first = peer.write(0, 2048, &[], true);
    peer.session.solicit(first, 2048);
    for itt in 1..100 {
        let task = peer.write(itt, 2048, &[], true);
        peer.session.solicit(task, 2048);
        peer.session.abort_task(task);
    }
    assert!(peer.session.waiting_for_quota.is_empty());
}

#[test]
fn tiny_segments_are_coalesced() {
    let mut peer = Peer::normal();
    let task = peer.write(1, 2048, &[], true);
    peer.session.solicit(task, 2048);
    let ttt = r2ts(&peer.sent())[0].2;
    let data: Vec<u8> = (0..2048_u32).map(|n| n.to_le_bytes()[0]).collect();
    for (n, byte) in (0..).zip(&data) {
        peer.data_out(1, ttt, n, n, &[*byte], n == 2047);
    }
    let Some(Event::DataOut { data: pieces, .. }) = peer.session.poll_event() else {
        panic!("no DataOut event although all data was sent")
    };
    assert_eq!(pieces.len(), 1);
    assert_eq!(pieces.concat(), data);
}

#[test]
fn data_out_buffered_for_rejected_command_is_discarded() {
    let mut peer = Peer::normal();
    let first = peer.command(1, 0);
    let second = ScsiCommand { write: true, is_final: false, ..peer.command(2, 512) };
    peer.send(second, &[7; 513]);
    peer.data_out(2, TargetTransferTag::RESERVED, 0, 0, &[7; 512], true);
    peer.send(first, &[]);
    assert!(matches!(peer.session.poll_event(), Some(Event::Command(_))));
    assert_eq!(peer.rejected(), RejectReason::ProtocolError);
    // The next command with this tag gets only its own data.
    let task = peer.write(2, 512, &[], false);
    peer.session.solicit(task, 512);
    assert_eq!(peer.session.poll_event(), None);
    peer.data_out(2, TargetTransferTag::RESERVED, 0, 0, &[8; 512], true);
    assert_eq!(delivered(&mut peer), [8; 512]);
}
