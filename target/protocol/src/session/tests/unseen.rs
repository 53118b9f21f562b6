//! Whether a command was sent before or after the initiator saw a unit attention.

use super::*;

/// Sends `count` commands with this ExpStatSN. Returns their tasks and their `knows_unit` flags.
fn known(peer: &mut Peer, first: u32, count: u32, exp_stat_sn: u32) -> (Vec<TaskHandle>, Vec<bool>) {
    let requests = (first..first + count).map(|itt| {
        let command = ScsiCommand { read: true, exp_stat_sn: StatSn(exp_stat_sn), ..peer.command(itt, 512) };
        peer.send(command, &[]);
        let Some(Event::Command(request)) = peer.session.poll_event() else { panic!("no command") };
        (request.task, request.knows_unit)
    });
    requests.unzip()
}

fn add_unit_attention(peer: &mut Peer, task: TaskHandle, asc: Asc) {
    peer.session.complete(task, TaskResult::check_condition(Sense::unit_attention(asc)));
}

#[test]
fn unit_attention_counts_as_seen_once_status_is_acknowledged() {
    let mut peer = Peer::normal();
    let (first, seen) = known(&mut peer, 1, 1, 100);
    assert_eq!(seen, [true]);
    add_unit_attention(&mut peer, first[0], Asc::REPORTED_LUNS_CHANGED);
    assert_eq!(known(&mut peer, 2, 1, 100).1, [false], "unit attention counted as seen before being sent");
    peer.sent_one();
    assert_eq!(known(&mut peer, 3, 1, 100).1, [false], "unit attention counted as seen without an ack");
    assert_eq!(known(&mut peer, 4, 1, 101).1, [true]);
    let elsewhere = ScsiCommand { lun: Lun(1 << 48), ..peer.command(5, 0) };
    peer.send(elsewhere, &[]);
    let Some(Event::Command(request)) = peer.session.poll_event() else { panic!("no command") };
    assert!(request.knows_unit, "the unit attention must not affect another LUN");
}

#[test]
fn unit_attention_tracking_ignores_lun_addressing_method() {
    let mut peer = Peer::normal();
    let (first, _) = known(&mut peer, 1, 1, 100);
    add_unit_attention(&mut peer, first[0], Asc::REPORTED_LUNS_CHANGED);
    let command = peer.command(2, 0);
    peer.send(ScsiCommand { lun: Lun(command.lun.0 | 0b01 << 62), ..command }, &[]);
    let Some(Event::Command(request)) = peer.session.poll_event() else { panic!("no command") };
    assert!(!request.knows_unit);
}

/// If the initiator never advances ExpStatSN, it is assumed to have seen the unit attention after at most
/// `queue_depth` further commands.
#[test]
fn unacknowledged_unit_attention_eventually_counts_as_seen() {
    let mut peer = Peer::normal();
    let (tasks, _) = known(&mut peer, 1, 1, 100);
    add_unit_attention(&mut peer, tasks[0], Asc::POWER_ON_RESET);
    peer.sent_one();
    let mut tries = 0;
    while let (tasks, false) = {
        let (tasks, seen) = known(&mut peer, 2, 1, 100);
        (tasks, seen[0])
    } {
        add_unit_attention(&mut peer, tasks[0], Asc::POWER_ON_RESET);
        peer.sent_one();
        tries += 1;
        assert!(tries <= peer.session.settings.queue_depth);
    }
}

#[test]
fn mode_parameters_unit_attention_needs_no_acknowledgement() {
    let mut peer = Peer::normal();
    let (tasks, _) = known(&mut peer, 1, 1, 100);
    add_unit_attention(&mut peer, tasks[0], Asc::MODE_PARAMETERS_CHANGED);
    assert_eq!(known(&mut peer, 2, 1, 100).1, [true]);
}

#[test]
fn only_commands_sent_after_unit_attention_count_as_aware_of_it() {
    for cid in [CID, Cid(2)] {
        let mut peer = Peer::normal();
        let (parameters, directory) = (ConnectionParameters::default(), Arc::new(Listing(1)));
        let other = NewConnection { cid: Cid(2), parameters, stat_sn: StatSn(500), directory };
        peer.session.add_connection(other, peer.now);
        let (tasks, _) = known(&mut peer, 1, 1, 100);
        add_unit_attention(&mut peer, tasks[0], Asc::REPORTED_LUNS_CHANGED);
        peer.sent_one();
        let early = ScsiCommand { exp_stat_sn: StatSn(100), ..peer.command(2, 0) };
        let late = ScsiCommand { exp_stat_sn: StatSn(101), ..peer.command(3, 0) };
        let mut commands = [(cid, early), (CID, late)];
        if cid != CID {
            // The later command overtakes the earlier one in transit.
            commands.reverse();
        }
        for (cid, command) in commands {
            let raw = RawPdu { bhs: command.to_bhs(), ahs: Bytes::new(), data: Bytes::new() };
            peer.session.handle_pdu(cid, raw, peer.now).unwrap();
        }
        let known: Vec<_> = std::iter::from_fn(|| peer.session.poll_event())
            .map(|event| matches!(event, Event::Command(request) if request.knows_unit))
            .collect();
        assert_eq!(known, [false, true], "{cid:?}");
    }
}
