//! Initiators that read their responses slowly or not at all.

use std::net::TcpStream;

use lunkeep_tests::wire::INITIATOR;

use super::*;

const MIB: u32 = 1 << 20;

/// A session with a small receive buffer.
fn login_with_small_buffer(server: &InProcess) -> Peer {
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    socket.set_recv_buffer_size(64 << 10).unwrap();
    socket.connect(&server.portal().into()).unwrap();
    let mut peer = Peer::over(TcpStream::from(socket));
    let keys = [("InitiatorName", INITIATOR), ("TargetName", TARGET), ("SessionType", "Normal")];
    peer.negotiate(1, (0, 0), &keys).unwrap();
    assert!(peer.is_ready(0) && peer.is_ready(1));
    peer
}

fn send_reads(peer: &mut Peer, reads: u32) {
    for _ in 0..reads {
        let frame = peer.command_frame(1, &rw10(0x28, 0, 2048), 0xc1, MIB);
        peer.send(&frame);
    }
}

#[test]
fn slow_reader_is_not_timed_out() {
    const READS: u32 = 24;
    let server = serve_with(|config| {
        config.settings.session.ping_interval = Duration::from_secs(1);
        config.settings.session.ping_timeout = Duration::from_secs(2);
    });
    let mut peer = login_with_small_buffer(&server);
    send_reads(&mut peer, READS);
    let (mut bytes, mut rests) = (0, 0);
    while bytes < READS * MIB {
        let frame = peer.receive().unwrap_or_else(|| panic!("thrown out after {bytes} bytes"));
        bytes += u32::try_from(frame.data.len()).unwrap();
        // Sleep after every 64 KiB, for about seven seconds in total.
        while rests < bytes / (64 << 10) {
            std::thread::sleep(Duration::from_millis(18));
            rests += 1;
        }
    }
}

#[test]
fn initiator_that_reads_no_responses_can_still_reset_lun() {
    let server = serve();
    let mut other = server.login(2);
    let mut peer = login_with_small_buffer(&server);
    send_reads(&mut peer, 24);
    // Wait until the socket buffers are full.
    std::thread::sleep(Duration::from_secs(1));
    send_tmf(&mut peer, 5, 0, u32::MAX);
    let told = (0..1000).any(|_| {
        std::thread::sleep(Duration::from_millis(10));
        other.command_in(0, &[0; 6], 0).status == CHECK_CONDITION
    });
    assert!(told, "the unit was not reset");
}
