//! Silent initiators: an idle one stays, and a dead or stuck one goes.

use std::net::TcpStream;

use lunkeep_common::claim_format::ClaimSupport;
use lunkeep_tests::process::wait_until;
use lunkeep_tests::wire::INITIATOR;
use socket2::{SockFilter, SockRef};

use super::*;

const RESERVE: [u8; 6] = [0x16, 0, 0, 0, 0, 0];

fn serve_impatiently() -> InProcess {
    serve_with(|config| {
        config.settings.session.ping_interval = Duration::from_secs(1);
        config.settings.session.ping_timeout = Duration::from_secs(1);
    })
}

/// The dead host falls silent after the idle one, so the idle one has outlasted the timers when the dead one
/// is noticed.
#[test]
#[ignore = "system tier"]
fn idle_initiator_stays_while_dead_host_loses_its_session() {
    let server = serve_impatiently();
    let mut idle = server.login(2);
    let mut other = server.login(3);
    let stream = TcpStream::connect(server.portal()).unwrap();
    let mut dead = Peer::over(stream.try_clone().unwrap());
    dead.negotiate(1, (0, 0), &[("InitiatorName", INITIATOR), ("TargetName", TARGET)]).unwrap();
    assert!(dead.is_ready(0));
    assert_eq!(dead.command_in(0, &RESERVE, 0).status, 0);
    // BPF `ret #0`: this socket's TCP no longer sees, and so no longer acknowledges, any segment.
    if let Err(error) = SockRef::from(&stream).attach_filter(&[SockFilter::new(0x06, 0, 0, 0)]) {
        return lunkeep_tests::report::skip("", &format!("cannot attach a socket filter: {error}"));
    }
    assert_ne!(other.command_in(0, &RESERVE, 0).status, 0);
    wait_until("the dead host's reservation ends", || other.command_in(0, &RESERVE, 0).status == 0);

    let command = idle.command_frame(1, &[0; 6], 0x81, 0);
    idle.send(&command);
    let first = idle.receive().expect("the idle initiator was cut off");
    assert_eq!(first.opcode(), opcode::SCSI_RESPONSE, "a simple client takes any PDU for its response");
}

#[test]
fn frozen_lunkeep_initiator_is_pinged_and_dropped() {
    let server = serve_impatiently();
    let mut peer = server.login(1);
    peer.command_in(0, &[0x12, 1, ClaimSupport::PAGE, 0, 255, 0], 255);
    assert_eq!(peer.until_closed()[0].opcode(), opcode::NOP_IN);
}

#[test]
fn initiator_that_owes_data_is_pinged_and_dropped() {
    let server = serve_impatiently();
    let mut peer = server.login(1);
    let write = peer.command_frame(0, &rw10(0x2a, 0, 8), 0xa1, 4096);
    peer.send(&write);
    peer.expect(opcode::R2T);
    assert_eq!(peer.until_closed()[0].opcode(), opcode::NOP_IN);
}
