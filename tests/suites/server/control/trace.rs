//! Session traces: the text output, and the pcap file as Wireshark decodes it.

use lunkeep_tests::process;
use lunkeep_tests::report::skip;
use lunkeep_tests::wire::Peer;

use super::*;

const GOOD: u8 = 0;
const CONFLICT: u8 = 0x18;

/// PERSISTENT RESERVE OUT with a service action, type 5, key and service action key.
fn reserve(peer: &mut Peer, action: u8, key: u64, new: u64) -> u8 {
    let mut list = [0; 24];
    list[..8].copy_from_slice(&key.to_be_bytes());
    list[8..16].copy_from_slice(&new.to_be_bytes());
    peer.command_out(0, &[0x5f, action, 5, 0, 0, 0, 0, 0, 24, 0], &list).status
}

#[test]
#[ignore = "system tier"]
fn trace_prints_text_and_valid_pcap() {
    let folder = Folder::new();
    let target = Target::serve(PROGRAMS, ["--disk", &format!("{},size=4M", folder.name("disk.raw"))]);
    let (mut a, mut b) =
        (Peer::login(target.portal(), &target.iqn(), 1), Peer::login(target.portal(), &target.iqn(), 2));
    assert!(a.is_ready(0) && b.is_ready(0));
    let sessions = PROGRAMS.ctl(&target, &["session", "list"]);
    let session = |isid: &str| {
        let all = sessions["sessions"].as_array().unwrap();
        let own = all.iter().find(|own| own["isid"].as_str().unwrap().ends_with(isid));
        own.unwrap()["session"].to_string()
    };
    let pcap = folder.name("trace.pcap");
    let socket = target.socket();
    let mut command = Command::new(PROGRAMS.target);
    command.args(["ctl", "--socket", socket, "session", "trace", &session("2"), "--pcap", &pcap]);
    let mut trace = Daemon::start(&mut command);
    // The trace is active once it has shown a PDU.
    while !trace.output().contains("NOP-Out") {
        b.ping();
    }
    assert_eq!([reserve(&mut a, 0, 0, 0xa), reserve(&mut a, 1, 0xa, 0)], [GOOD; 2]);
    assert_eq!(b.write_blocks(0, 8, &[7; 512], 512).status, CONFLICT);
    assert_eq!(reserve(&mut b, 0, 0, 0xb), GOOD);
    let long = vec![7; 1 << 20];
    assert_eq!(b.write_blocks(0, 8, &long, 512).status, GOOD);
    assert_eq!(b.read_blocks(0, 8, 2048, 512).data, long);
    assert_eq!(reserve(&mut b, 5, 0xb, 0xa), GOOD, "PREEMPT AND ABORT");
    b.logout();
    let status = trace.wait(TIMEOUT);
    assert_eq!(
        status.and_then(|status| status.code()),
        Some(0),
        "the trace must exit when the session ends: {trace}"
    );
    let text = trace.output();
    let line = |parts: &[&str]| {
        let found = text.lines().any(|line| parts.iter().all(|part| line.contains(part)));
        assert!(found, "no line with {parts:?} in\n{text}");
    };
    line(&["->", "WRITE(10), block 8, count 1", "[the sender is not registered, held by", "0x800000000001"]);
    line(&["<-", "SCSI Response", "RESERVATION CONFLICT"]);
    line(&["WRITE(10), block 8, count 2048", "[the sender is registered, held by"]);
    line(&["PREEMPT AND ABORT", "type 5"]);
    line(&["<-", "Logout Response", "Closed"]);
    // The checks below show that this has left the capture.
    assert!(
        PROGRAMS.ctl_refused(&target, &["session", "trace", "999", "--pcap", &pcap]).contains("no session")
    );
    drop(a);
    let iscsi = format!("tcp.port=={},iscsi", target.portal().port());
    target.stop();

    if Command::new("tshark").arg("--version").output().is_err() {
        return skip("the trace in Wireshark", "there is no tshark");
    }
    let tshark = |filter: &str| {
        let mut command = Command::new("tshark");
        command.args([
            "-r",
            &pcap,
            "-d",
            &iscsi,
            "-Y",
            filter,
            "-T",
            "fields",
            "-e",
            "iscsi.opcode",
            "-e",
            "_ws.expert.message",
        ]);
        process::run(&mut command, TIMEOUT).expect_success()
    };
    let bad = "_ws.malformed || _ws.short || tcp.analysis.lost_segment || tcp.analysis.ack_lost_segment || ip.checksum.status == 0";
    assert_eq!(tshark(bad), "");
    let seen: usize =
        tshark("iscsi").lines().map(|line| line.split('\t').next().unwrap().split(',').count()).sum();
    assert_eq!(seen, text.lines().count(), "Wireshark decoded a different number of PDUs");
    assert!(tshark("scsi_sbc.opcode == 0x2a").lines().count() >= 2, "Wireshark did not decode the writes");
}

#[test]
fn json_trace_stops_at_limit() {
    let folder = Folder::new();
    let target = Target::serve(PROGRAMS, ["--disk", &format!("{},size=4M", folder.name("disk.raw"))]);
    let mut peer = Peer::login(target.portal(), &target.iqn(), 1);
    let session = PROGRAMS.ctl(&target, &["session", "list"])["sessions"][0]["session"].to_string();
    let socket = target.socket();
    let mut command = Command::new(PROGRAMS.target);
    command.args(["ctl", "--json", "--socket", socket, "session", "trace", &session, "--pdus", "4"]);
    let mut trace = Daemon::start(&mut command);
    while trace.is_alive() {
        peer.ping();
    }
    let lines: Vec<Value> = trace.output().lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let numbers: Vec<_> = lines.iter().map(|line| line["number"].as_u64().unwrap()).collect();
    assert_eq!(numbers, [1, 2, 3, 4]);
    assert!(
        lines.iter().all(|line| line["bytes"].is_null() && line["text"].as_str().unwrap().starts_with("NOP"))
    );
    assert_eq!(lines[0]["initiator"], peer.address().to_string());
    drop(peer);
    target.stop();
}
