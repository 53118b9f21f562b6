//! Captures the storage networks, and checks the traffic with tshark's iSCSI dissector.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;

use super::Lab;
use crate::process::{Daemon, TIMEOUT, run};
use crate::{foreign, report};

/// The capture of each network stops after this many packets, of at most 64 KiB each.
const PACKETS: &str = "10000";

/// The fields that tshark prints for each iSCSI packet.
const FIELDS: [&str; 6] = [
    "tcp.stream",
    "iscsi.statsn",
    "frame.number",
    "_ws.malformed",
    "_ws.expert.severity",
    "_ws.expert.message",
];

/// How tshark writes the severity of an error.
const ERROR: &str = "8388608";

/// A lab's packet captures. They cover both storage networks, and the loopback interface, over which QEMU's
/// initiator reaches the target.
pub(super) struct Capture {
    parts: Vec<(Daemon, PathBuf)>,
}

impl Capture {
    /// Starts capturing, if tcpdump and tshark are installed.
    pub(super) fn start(lab: &Lab) -> Self {
        if !foreign::available_for("packet capture", &["tcpdump", "tshark"]) {
            return Self { parts: Vec::new() };
        }
        let parts = ["lab-a", "lab-b", "lo"].map(|network| {
            let file = lab.folder.file(&format!("{network}.pcap"));
            let mut command = lab.command("tcpdump");
            // Capture whole frames with a large buffer: a dropped packet would look like a protocol error.
            // Stay root, since changing the user clears PR_SET_PDEATHSIG.
            command.args(["-i", network, "-n", "-U", "-s", "0", "-B", "65536", "-Z", "root"]);
            command.args(["-c", PACKETS, "-w"]).arg(&file).arg("tcp port 3260");
            (Daemon::start(&mut command), file)
        });
        for (daemon, _) in &parts {
            daemon.wait_for_log("listening on");
        }
        Self { parts: parts.into() }
    }

    /// Ends the capture. The test fails when tshark finds a PDU that it cannot decode or that comes out of
    /// order.
    #[track_caller]
    pub(super) fn check(self) {
        for (mut daemon, file) in self.parts {
            daemon.signal(Signal::INT);
            assert!(daemon.wait(TIMEOUT).is_some(), "tcpdump does not end: {daemon}");
            let log = daemon.log();
            if !log.contains("\n0 packets dropped by kernel") {
                report::skip("packet capture", "packets were lost between the kernel and tcpdump");
                continue;
            }
            if log.contains("\n0 packets captured") {
                continue;
            }
            let found = complaints(&decoded(&file));
            assert!(found.is_empty(), "tshark complains about {}:\n{found}", file.display());
        }
    }
}

/// A line with [`FIELDS`] for each packet with PDUs.
fn decoded(file: &Path) -> String {
    let mut command = Command::new(foreign::find("tshark").expect("tshark not found"));
    command.args(["-n", "-d", "tcp.port==3260,iscsi", "-o", "tcp.check_checksum:false", "-Y", "iscsi"]);
    command.args(["-T", "fields"]).args(FIELDS.iter().flat_map(|field| ["-e", field])).arg("-r").arg(file);
    run(&mut command, TIMEOUT * 4).expect_success()
}

/// The protocol errors in a decoded capture; empty if there are none.
fn complaints(decoded: &str) -> String {
    let mut found = String::new();
    for line in decoded.lines() {
        let [.., malformed, severity, _] = line.split('\t').collect::<Vec<_>>()[..] else {
            panic!("tshark prints `{line}`")
        };
        // Ignore "malformed" from the SCSI dissector: that is parameter data truncated by the ALLOCATION
        // LENGTH (SPC-4 §4.2.5.6), such as the kernel's first four-byte read of a VPD page.
        let bad = malformed.replace("[Malformed Packet: SCSI]", "").contains("Malformed Packet");
        if bad || malformed.is_empty() && severity.split(',').any(|severity| severity == ERROR) {
            writeln!(found, "{line}").expect("text");
        }
    }
    if decoded.is_empty() {
        found.push_str("no PDU was decoded\n");
    }
    found + &out_of_order(decoded)
}

/// Reports StatSNs that go backwards or far ahead (RFC 7143 §4.2.2.2). Each line has a connection and the
/// StatSNs of one packet. A PDU without status has zero, or all ones from LIO. Gaps are allowed: tshark stops
/// decoding a packet at parameter data that it considers malformed.
fn out_of_order(decoded: &str) -> String {
    let mut last = std::collections::HashMap::new();
    let mut found = String::new();
    for line in decoded.lines() {
        let mut fields = line.split('\t');
        let stream = fields.next().unwrap_or_default();
        for value in fields.next().unwrap_or_default().split(',').filter(|value| !value.is_empty()) {
            let value =
                value.strip_prefix("0x").map_or_else(|| value.parse(), |hex| u32::from_str_radix(hex, 16));
            let value = value.unwrap_or_else(|error| panic!("{line}: {error}"));
            if value == 0 || value == u32::MAX {
                continue;
            }
            let before = last.insert(stream, value).unwrap_or(value);
            if value.wrapping_sub(before) > 100 {
                writeln!(found, "connection {stream}: StatSN {value} after {before}").expect("text");
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::{complaints, out_of_order};

    #[test]
    fn iscsi_errors_are_reported_but_warnings_and_scsi_errors_are_not() {
        let line = |malformed, severity| format!("0\t5\t17\t{malformed}\t{severity}\tmessage\n");
        assert_eq!(complaints(&line("", "")), "");
        assert_eq!(complaints(&line("", "6291456")), "", "a warning");
        assert_eq!(complaints(&line("[Malformed Packet: SCSI],_ws.malformed", "8388608")), "");
        assert!(complaints(&line("[Malformed Packet: iSCSI],_ws.malformed", "8388608")).contains("17"));
        assert!(complaints(&line("", "2097152,8388608")).contains("17"));
        assert!(complaints("").contains("no PDU"));
    }

    #[test]
    fn statsn_is_checked_per_connection() {
        assert_eq!(out_of_order("0\t5\n1\t9\n0\t5,0,6\n1\t9\n0\t8"), "");
        assert!(out_of_order("0\t5\n0\t700").contains("StatSN 700 after 5"));
        assert!(out_of_order("0\t5\n1\t1\n0\t4").contains("connection 0: StatSN 4 after 5"));
        assert_eq!(out_of_order("0\t0xfffffffe\n0\t0x00000001"), "");
        assert_eq!(out_of_order("0\t5\n0\t4294967295\n0\t6"), "");
    }
}
