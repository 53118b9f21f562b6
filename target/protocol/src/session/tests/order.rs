//! The transmission order of responses.

use super::*;

/// The tags of Data-In PDUs.
fn tags(pdus: &[TargetPdu]) -> Vec<u32> {
    let tag = |pdu: &TargetPdu| match &pdu.header {
        TargetHeader::DataIn(data_in) => data_in.itt.0,
        other => panic!("{other:?}"),
    };
    pdus.iter().map(tag).collect()
}

#[test]
fn long_reads_are_not_interleaved() {
    let mut peer = Peer::new(SessionKind::Normal, |session, connection, _| {
        session.max_burst_length = 1 << 18;
        connection.peer_max_recv_data_segment_length = 1 << 16;
    });
    let long = vec![1; 1 << 18];
    for itt in 1..=2 {
        let task = peer.read(itt, 1 << 18);
        peer.good(task, &long);
    }
    let first: Vec<_> = std::iter::from_fn(|| peer.session.poll_transmit(CID)).take(2).collect();
    assert_eq!(tags(&first), [1, 1]);
    let short = peer.read(3, 16);
    peer.good(short, &[3; 16]);
    assert_eq!(tags(&peer.sent()), [1, 2, 3, 1, 2, 2, 2]);
}

#[test]
fn short_read_overtakes_long_read() {
    let mut peer = Peer::normal();
    let (long, short) = (peer.read(1, 10_240), peer.read(2, 16));
    peer.good(long, &[1; 10_240]);
    peer.good(short, &[2; 16]);
    let order = tags(&peer.sent());
    assert_eq!(order[..3], [1, 2, 1]);
}

#[test]
fn pending_event_wakes_all_connections() {
    let mut peer = Peer::normal();
    let task = peer.write(7, 512, &[1; 512], true);
    assert_eq!(peer.session.ready().next(), None);
    peer.session.solicit(task, 512);
    assert_eq!(peer.session.ready().next(), Some(CID));
    assert_eq!(delivered(&mut peer), [1; 512]);
    assert_eq!(peer.session.ready().next(), None);
}
