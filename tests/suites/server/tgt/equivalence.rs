//! Runs the same `tgtadm` calls against tgt and against Lunkeep's `tgtd`, and compares the results.

use std::fmt::Write as _;
use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use lunkeep_target::cli::tgt_table::{Entry, Kind, Support, TABLE, find};
use lunkeep_target::cli::tgtadm_options;
use lunkeep_tests::foreign;
use lunkeep_tests::loopback::own_address;
use lunkeep_tests::process::{Daemon, TIMEOUT, run, wait_until};
use lunkeep_tests::wire::Peer;

use super::rig::{Rig, TARGET, geometry, has_write_cache};

/// Each line has either arguments for `tgtadm` or, if it starts with `?`, an initiator action. `SID` stands
/// for the ID of the session that the `hold` action opened, and `ADDRESS` for an unused address. After `~`,
/// only the exit codes are compared. After `+`, tgt may fail, because it lacks that in some builds or on some
/// file systems.
const CALLS: &str = "\
-m target -o show
--lld iscsi --op new --mode target --tid 1 -T iqn.lunkeep.no-date
-m target -o new -t 1 -T iqn.other
-m target -o new -t 2 -T iqn.lunkeep.no-date
-m target -o new -t 2 -T under_score
-m target -o new -t 0 -T iqn.other
-m target -o new -t 2
-m target -o new -T iqn.other
-m target -o new -t 2 -T iqn.other -l 1
-m target -o new --tid=17 --targetname=iqn.2026-11.org.example:Second
-m target -o delete -t 3
-m nothing -o show
-m target -o nothing
-m target
--lld nothing -m target -o show
? login a
-m target -o bind -t 1 -Q iqn.2026-11.org.example:a
-m target -o bind -t 1 -Q iqn.2026-11.org.example:a
-m target -o bind -t 1 -I 192.0.2.0/24
? login a
? login b
-m target -o bind -t 1 -I 127.0.0.0/8
? login b
? discover
-m target -o unbind -t 1 -I 127.0.0.0/8
-m target -o unbind -t 1 -I 127.0.0.0/8
? login b
? discover
-m target -o bind -t 1 -I ALL
-m target -o bind -t 3 -I ALL
? login b
-m lu -o new -t 1 -l 1 -b @one.img
-m lu -o new -t 1 -l 1 -b @two
-m lu -o new -t 1 -l 0 -b @two
-m lu -o new -t 3 -l 2 -b @two
-m lu -o new -t 1 -l 2 -b @missing
-m lu -o new -t 1 -l 2 -b @two --bsoflags nothing
-m logicalunit -o new -t 1 -l 12 -b @two --blocksize=4096 --bstype rdwr --device-type disk
-m lu -o update -t 1 -l 1 --params thin_provisioning=1
-m lu -o update -t 1 -l 12 --params thin_provisioning=1
-m lu -o update -t 1 -l 12
-m lu -o update -t 1 -l 5 --params readonly=1
-m lu -o update -t 1 -l 1 --params nothing=1
? disk 1
? disk 12
-m lu -o update -t 1 -l 1 --params scsi_id=volume-a19767d8-31bc-4396-a62f-3b35fd57185f,scsi_sn=s1
-m lu -o update -t 1 -l 1 --params vendor_id=Somebody,product_id=A_disk,product_rev=12345
-m lu -o update -t 1 -l 1 --params mode_page=8:0:18:0x10:0:0xff:0xff:0:0:0xff:0xff:0xff:0xff:0x80:0x14:0:0:0:0:0:0
-m lu -o update -t 1 -l 12 --params readonly=1,removable=1
? disk 1
? disk 12
-m lu -o update -t 1 -l 1 --params lbppbe=0,thin_provisioning=0\treadonly=1
? disk 1
? geometry 1
-m lu -o update -t 1 -l 1 --params lbppbe=3,thin_provisioning=1,sense_format=0,la_lba=0,readonly=0,removable=0
? geometry 1
-m lu -o update -t 1 -l 1 --params mode_page=0x08:0:18:0x14:0
? disk 1
-m lu -o update -t 1 -l 1 --params mode_page=0x8:0:18:0:0
? disk 1
-m lu -o new -t 17 -l 1 -b @shared --blocksize 512 --bsoflags sync --bsopts any
-m lu -o update -t 17 -l 1 --params readonly=1
-m lu -o new -t 1 -l 2 -b @shared
-m lu -o update -t 1 -l 2 --params readonly=1
? disk 2
-m lu -o update -t 17 -l 1 --params optimal_xfer_gran=8,optimal_xfer_len=256,rotation_rate=1,la_lba=7,sense_format=1
-m lu -o update -t 17 -l 1 --params mode_page=0x1c:0:10:8
-m lu -o delete -t 17 -l 1
? disk 2
-m lu -o delete -t 1 -l 2
+ -m lu -o new -t 17 -l 1 -b @shared --bstype aio --bsoflags direct
+ -m lu -o delete -t 17 -l 1
+ -m lu -o new -t 17 -l 1 -b @shared --bstype io_uring
+ -m lu -o delete -t 17 -l 1
-m lu -o new -t 1 -l 3 -b @one.iso --device-type cd --bstype mmc --blocksize 2048
? cd 3
-m lu -o update -t 1 -l 3 --params path=@two.iso
-m lu -o update -t 1 -l 3 --params online=0
-m lu -o update -t 1 -l 3 --params online=1
-m lu -o update -t 1 -l 3 --params online=0
-m lu -o update -t 1 -l 3 --params path=@two.iso
? cd 3
-m lu -o update -t 1 -l 3 --params readonly=1
-m target -o show
-m lu -o delete -t 1 -l 3
-m lu -o new -t 1: -l 3, --device-type cd
? ready 3
-m lu -o update -t 1 -l 3 --params online=1
? ready 3
-m lu -o update -t 1 -l 3 --params path=@two.iso
? cd 3
-m lu -o delete -t 1 -l 3
-m lu -o update -t 1 -l 1 --params online=0
? ready 1
-m lu -o update -t 1 -l 1 --params online=1
? ready 1
-m target -o new -t 2147483647 -T iqn.last
+ -m lu -o new -t 2147483647 -l 1 -b @shared --bsopts allow-in-use
-m target -o delete -t 2147483647
-m portal -o new
-m portal -o new --param portal=ADDRESS
? portal
-m portal -o new --param portal=ADDRESS
~ -m portal -o show
-m portal -o delete --param portal=ADDRESS
? portal
-m portal -o delete --param portal=ADDRESS
~ -m system -o show --debug
~ -m lld -o show
-m lld -o start --lld iscsi
-m system -o update -n debug -v on
-m system -o update -n debug -v off
-m system -o update -n iSNSServerIP -v 127.0.0.1
-m system -o update -n iSNSServerPort -v 3205
-m system -o update -n iSNSAccessControl -v Off
-m system -o update -n iSNS -v Off
-m target -o update -t 17 -n HeaderDigest -v None
-m target -o update -t 17 -n DataDigest -v CRC32C,None
-m target -o update -t 17 -n DataDigest -v None,CRC32C
-m target -o update -t 17 -n DataDigest -v None
-m target -o update -t 17 -n immediatedata -v Yes
-m target -o update -t 17 -n MaxBurstLength -v 16776192
-m target -o update -t 17 -n FirstBurstLength -v 262144
-m target -o update -t 17 -n MaxOutstandingR2T -v 4
-m target -o update -t 17 -n MaxConnections -v 2
-m target -o update -t 17 -n ErrorRecoveryLevel -v 1
-m target -o update -t 17 -n DefaultTime2Wait -v 0
-m target -o update -t 17 -n DefaultTime2Retain -v 30
-m target -o update -t 17 -n DataPDUInOrder -v Yes
-m target -o update -t 17 -n DataSequenceInOrder -v Yes
-m target -o update -t 17 -n IFMarker -v No
-m target -o update -t 17 -n OFMarker -v No
-m target -o show -t 17
-m target -o update -t 17 -n MaxConnections -v 65535
-m target -o update -t 17 -n MaxRecvDataSegmentLength -v 16777215
-m target -o update -t 17 -n DataPDUInOrder -v No
-m target -o update -t 17 -n DataSequenceInOrder -v No
-m target -o update -t 17 -n IFMarker -v Yes
-m target -o update -t 17 -n OFMarker -v Yes
-m target -o update -t 17 -n IFMarkInt -v 2048
-m target -o update -t 17 -n OFMarkInt -v 2048
-m target -o update -t 17 -n MaxXmitDataSegmentLength -v 262144
-m target -o update -t 17 -n MaxQueueCmd -v 256
-m target -o update -t 17 -n RDMAExtensions -v No
-m target -o update -t 17 -n TargetRecvDataSegmentLength -v 8192
-m target -o update -t 17 -n InitiatorRecvDataSegmentLength -v 8192
-m target -o update -t 17 -n MaxOutstandingUnexpectedPDUs -v 16
-m target -o update -t 17 -n nop_interval -v 0
-m target -o update -t 17 -n nop_count -v 0
+ -m target -o update -t 17 -n Strict -v Yes
+ -m target -o update -t 17 -n Strict -v No
+ -m target -o update -t 17 -n OnePortPerName -v Yes
+ -m target -o update -t 17 -n OnePortPerName -v No
-m target -o update -t 17 -n nothing -v 0
-m target -o show -t 1
? digest
-m target -o update -t 1 -n HeaderDigest -v CRC32C
-m target -o update -t 1 -n InitialR2T -v No
-m target -o update -t 1 -n MaxRecvDataSegmentLength -v 65536
-m target -o update -t 1 -n MaxBurstLength -v 1
-m target -o update -t 1 -n DataDigest -v MD5
-m target -o show -t 1
? digest
? hold
-m target -o show
-m conn -o show -t 1
-m target -o delete -t 1
-m system -o delete
-m conn -o delete -t 1 --sid 60000 --cid 0
-m conn -o delete -t 1 --sid SID --cid 9
-m conn -o delete -t 17 --sid SID --cid 0
-m conn -o delete -t 1 --sid SID --cid 0
? dropped
-m target -o update -t 1 -n state -v offline
? login a
-m target -o update -t 1 -n state -v ready
? login a
-m system -o update -n State -v offline
? chap any any any
-m system -o update -n State -v ready
? login a
-m account -o show
-m account -o new --user in --password six666
-m account -o new --user in --password other
-m account -o new --user out --password outgoing
-m account -o new --user more --password x
-m account -o bind -t 1 --user nobody
-m account -o bind -t 3 --user in
-m account -o bind -t 1 --user out --outgoing
? login a
-m account -o bind -t 1 --user in
-m account -o bind -t 1 --user in
-m account -o bind -t 1 --user more
-m account -o bind -t 1 --user more --outgoing
-m account -o show
-m target -o show
? login a
? chap in six666 outgoing
? chap in six666 wrong
? chap in wrong outgoing
? chap more x outgoing
-m account -o unbind -t 1 --user more
-m account -o unbind -t 1 --user more
? chap more x outgoing
-m account -o delete --user in
-m account -o delete --user in
? login a
-m account -o bind --user more
? discover
-m account -o unbind --user more
? discover
-m lu -o delete -t 1 -l 12
-m lu -o delete -t 1 -l 12
-m lu -o delete -t 1 -l 0
-m target -o show
? hold
-m target -o delete -t 1 --force
? dropped
? login a
-m lu -o update -t 17 -l 0 --params vendor_id=QUANTUM,scsi_sn=CTRL
-m lu -o update -t 17 -l 0 --params nothing=1
-m target -o delete -t 17
-m target -o show
-m system -o delete";

/// iSCSI parameters that only tgt prints: the iSER parameters, and tgt's own limit on Data-In segment length.
const ONLY_IN_TGT: [&str; 5] = [
    "RDMAExtensions=",
    "TargetRecvDataSegmentLength=",
    "InitiatorRecvDataSegmentLength=",
    "MaxOutstandingUnexpectedPDUs=",
    "MaxXmitDataSegmentLength=",
];

const SUCCESS: &str = "exit Some(0)\n";

struct Run {
    rig: Rig,
    held: Option<Peer>,
    /// The session ID that `tgtadm` uses for the session in `held`. In tgt, it is the byte-swapped TSIH.
    sid: String,
    address: SocketAddr,
}

impl Run {
    fn new(rig: Rig) -> Self {
        // The image must be served as raw, although its content suggests VHDX.
        let mut image = b"vhdxfile".to_vec();
        image.resize(3 << 20, 0);
        fs::write(rig.folder.file("one.img"), image).unwrap();
        rig.disk("two");
        rig.disk("shared");
        for (name, byte) in [("one.iso", 1), ("two.iso", 2)] {
            fs::write(rig.folder.file(name), vec![byte; 1 << 20]).unwrap();
        }
        Self { rig, held: None, sid: "0".into(), address: own_address() }
    }

    /// Runs one line of `CALLS`, and returns its normalized output and its error message.
    fn step(&mut self, line: &str) -> (String, String) {
        if let Some(action) = line.strip_prefix("? ") {
            return (self.client(&Vec::from_iter(action.split(' '))), String::new());
        }
        let sid = &self.sid;
        let call = line.trim_start_matches(['~', '+', ' ']);
        let outcome = self.rig.adm(&call.replace("SID", sid).replace("ADDRESS", &self.address.to_string()));
        let mut result = format!("exit {:?}\n", outcome.code());
        if call != line {
            return (result, String::new());
        }
        for line in outcome.stdout.lines().filter(|line| !ONLY_IN_TGT.iter().any(|key| line.starts_with(key)))
        {
            let line = line.replace(&self.rig.folder.name(""), "@");
            let line = line.replace(&format!("nexus: {sid}"), "nexus: SID");
            writeln!(result, "{}", line.replace(&format!("Session: {sid}"), "Session: SID")).unwrap();
        }
        (
            result,
            outcome
                .stderr
                .lines()
                .find(|line| !line.starts_with("tgtadm: note: "))
                .unwrap_or_default()
                .into(),
        )
    }

    fn client(&mut self, action: &[&str]) -> String {
        let (rig, portal) = (&self.rig, self.rig.portal);
        let login = |name: &str| rig.login(&format!("iqn.2026-11.org.example:{name}"));
        match *action {
            ["login", name] => format!("admitted: {}", login(name).map(Peer::logout).is_ok()),
            ["digest"] => {
                let peer = Peer::login_with(portal, TARGET, 1, &[("HeaderDigest", "CRC32C,None")]).unwrap();
                let digests = peer.digests;
                peer.logout();
                format!("{digests:?}")
            }
            ["discover"] => {
                let found = run(foreign::command("iscsi-ls").arg(format!("iscsi://{portal}")), TIMEOUT);
                format!("{}: {}", found.success(), found.stdout.replace(&portal.to_string(), "PORTAL"))
            }
            ["chap", user, secret, target_secret] => {
                let mut command = foreign::command("iscsi-inq");
                command.env("LIBISCSI_CHAP_TARGET_USERNAME", "out");
                command.env("LIBISCSI_CHAP_TARGET_PASSWORD", target_secret);
                let url = format!("iscsi://{user}%{secret}@{portal}/{TARGET}/1");
                format!("admitted: {}", run(command.arg(url), TIMEOUT).success())
            }
            ["disk", lun] => disk(login("a").unwrap(), lun.parse().unwrap()),
            ["geometry", lun] => format!("{:?}", geometry(&mut login("a").unwrap(), lun.parse().unwrap())),
            ["ready", lun] => {
                let (mut peer, lun) = (login("a").unwrap(), lun.parse().unwrap());
                peer.is_ready(lun);
                let sense = peer.command_in(lun, &[0; 6], 0).sense_code();
                peer.logout();
                format!("{sense:?}")
            }
            ["cd", lun] => {
                let (mut peer, lun) = (login("a").unwrap(), lun.parse().unwrap());
                assert!(peer.is_ready(lun));
                let inquiry = peer.command_in(lun, &[0x12, 0, 0, 0, 36, 0], 36).data;
                let data = peer.read_blocks(lun, 1, 1, 2048).data;
                let names = String::from_utf8_lossy(&inquiry[8..]).replace('\0', " ");
                format!("{:?} {names} {} {}", &inquiry[..2], data.len(), data[0])
            }
            ["portal"] => {
                let added = self.address;
                format!(
                    "{:?}",
                    TcpStream::connect(added).ok().map(|_| Peer::login(added, TARGET, 1).is_ready(1))
                )
            }
            ["hold"] => {
                // Sessions that have logged out may still be listed for a moment.
                let end = Instant::now() + TIMEOUT;
                while !rig.ok("-m conn -o show -t 1").is_empty() && Instant::now() < end {
                    std::thread::sleep(Duration::from_millis(10));
                }
                let is_ready = self.held.insert(login("held").unwrap()).is_ready(1);
                self.sid = rig.ok("-m conn -o show -t 1").split_whitespace().nth(1).unwrap().into();
                format!("ready: {is_ready}")
            }
            ["dropped"] => {
                self.held.take().unwrap().until_closed();
                String::new()
            }
            _ => panic!("{action:?}"),
        }
    }
}

/// Describes a LUN as an initiator sees it, including whether it is writable.
fn disk(mut peer: Peer, lun: u8) -> String {
    assert!(peer.is_ready(lun));
    let mut inquiry = |evpd, page| peer.command_in(lun, &[0x12, evpd, page, 4, 0, 0], 1024).data;
    let (standard, serial, page) = (inquiry(0, 0), inquiry(1, 0x80), inquiry(1, 0x83));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).replace('\0', " ");
    let (mut designators, mut rest) =
        (Vec::new(), &page[4..4 + usize::from(page[3]) + 256 * usize::from(page[2])]);
    while let [_, kind, _, len, tail @ ..] = rest {
        let (value, next) = tail.split_at((*len).into());
        // Compare only the logical unit's designators, since tgt has none for ports.
        match kind & 0x3f {
            1 => designators.push(text(value).trim_end().to_owned()),
            3 => designators.push(format!("{value:02x?}")),
            _ => {}
        }
        rest = next;
    }
    designators.sort();
    let capacity = peer.command_in(lun, &[0x25, 0, 0, 0, 0, 0, 0, 0, 0, 0], 8).data;
    let block = u32::from_be_bytes(capacity[4..].try_into().unwrap());
    let first = peer.read_blocks(lun, 0, 1, block).data;
    let written = peer.write_blocks(lun, 1, &first, first.len()).sense_code().map(|(key, ..)| key);
    let (names, removable) = (text(&standard[8..36]), standard[1] & 0x80 != 0);
    let (serial, cache) = (text(&serial[4..]), has_write_cache(&mut peer, lun));
    peer.logout();
    format!(
        "{names:?} {serial:?} {designators:?} {capacity:?} {:?} {written:?} {removable} {cache}",
        &first[..8]
    )
}

#[test]
#[ignore = "system tier"]
fn tgtadm_results_match_real_tgt() {
    if !foreign::available(&["tgtd", "tgtadm", "iscsi-inq", "iscsi-ls"]) {
        return;
    }
    let (mut real, mut ours) = (Run::new(Rig::real()), Run::new(Rig::ours()));
    let (mut differences, mut used) = (String::new(), Vec::new());
    for line in CALLS.lines() {
        println!("{line}");
        let ((expected, complaint), (found, message)) = (real.step(line), ours.step(line));
        let expected = if line.starts_with('+') { SUCCESS.into() } else { expected };
        if found.starts_with(SUCCESS) {
            let call = line.trim_start_matches(['~', '+', ' ']);
            // The rig adds the control port for tgt.
            used.extend(tgtadm_options(&Vec::from_iter(call.split(' ').chain(["-C1"]))));
        }
        // Our error message may be tgt's message followed by a reason.
        let is_explained = !complaint.is_empty() && message.starts_with(&format!("{complaint}: "));
        if expected != found || complaint != message && !is_explained {
            writeln!(differences, "{line}\n--- tgt\n{expected}{complaint}\n--- ours\n{found}{message}\n")
                .unwrap();
        }
    }
    assert!(differences.is_empty(), "{differences}");
    assert_eq!(ours.rig.adm("-m target -o show").code(), Some(107));
    assert_eq!(
        untested(&[Kind::Operation, Kind::Option, Kind::Lun, Kind::Target, Kind::System], &used),
        [""; 0]
    );
}

/// The options and values of these `kinds` that Lunkeep takes, but that are not among those `used`.
fn untested(kinds: &[Kind], used: &[(Kind, String, String)]) -> Vec<String> {
    let mut missing = Vec::new();
    let is_taken = |entry: &&Entry| matches!(entry.support, Support::Implemented(_) | Support::Hint(_));
    for entry in TABLE.iter().filter(|entry| kinds.contains(&entry.kind)).filter(is_taken) {
        let own = used.iter().filter(|(kind, name, value)| find(*kind, name, value) == Some(entry));
        let own = Vec::from_iter(own.map(|(_, name, value)| (entry.name(name), entry.value(value))));
        let names = entry.names.iter().filter(|name| !own.iter().any(|it| it.0 == Some(name)));
        let values = entry.values.iter().filter(|value| !own.iter().any(|it| it.1 == Some(value)));
        missing.extend(names.chain(values).map(|what| format!("{what} in {entry:?}")));
    }
    missing
}

#[test]
#[ignore = "system tier"]
fn tgtd_takes_the_options_of_real_tgt() {
    const LONG: &str =
        "--foreground --nodaemonize --control-port 1 --pid-file pid --debug 0 --nr_iothreads 2 --iscsi";
    const ISCSI: &str = "portal=127.0.0.1:0,nop_interval=5,nop_count=3";
    let names = LONG.split(' ').filter_map(|word| word.strip_prefix("--")).chain(ISCSI.split([',', '=']));
    let used = Vec::from_iter(names.map(|name| (Kind::Daemon, name.to_owned(), String::new())));
    assert_eq!(untested(&[Kind::Daemon], &used), [""; 0]);
    assert_ne!(untested(&[Kind::Daemon], &used[1..]), [""; 0]);
    if !foreign::available(&["tgtd", "tgtadm"]) {
        return;
    }
    let [real, ours] = [Rig::linked_to(|name| foreign::find(name).unwrap()), Rig::new()].map(|rig| {
        let _daemon = Daemon::start(rig.command("tgtd").args(LONG.split(' ')).arg(ISCSI));
        wait_until("tgtd runs", || rig.adm("-C1 -m target -o new -t 1 -T iqn.a").success());
        rig.ok("-C1 -m target -o show")
    });
    assert_eq!(real, ours);
}
