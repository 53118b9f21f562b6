//! Sends each deviation from RFC 7143 to tgt, to our `tgtd`, and to our `tgtd` when it is strict.

use std::net::SocketAddr;

use lunkeep_common::deviation::Deviation::{self, *};
use lunkeep_tests::target::Target;
use lunkeep_tests::wire::{Frame, Peer, login_request, opcode, rw10, text_keys};
use lunkeep_tests::{foreign, programs};

use super::rig::Rig;

use Expect::{Accepted, AcceptedUnlikeTgt, Refused, RefusedUnlikeTgt};

/// What Lunkeep does by default.
enum Expect {
    Accepted(Deviation),
    /// With the manual's description of the difference.
    AcceptedUnlikeTgt(Deviation, &'static str),
    Refused,
    RefusedUnlikeTgt(&'static str),
}

/// Returns `Some` if the client got its work done.
type Case = fn(&Client) -> Option<()>;

const CASES: &[(&str, Expect, Case)] = &[
    ("unterminated-login", Accepted(MissingNul), |c| {
        c.login(&[c.first(OPERATIONAL, "InitialR2T=Yes")]).map(drop)
    }),
    (
        "unterminated-text",
        AcceptedUnlikeTgt(MissingNul, "The last pair counts even without its NUL; tgt drops it."),
        |c| list(c.discover()?, 0, "SendTargets=All"),
    ),
    ("no-equals-sign", Accepted(BadPair), |c| c.works("Nonsense ")),
    ("bad-key-name", Accepted(BadPair), |c| c.works("_x=1 ")),
    ("bad-segment-length", Accepted(BadPair), |c| c.works("MaxRecvDataSegmentLength=0 ")),
    ("latin1-alias", Accepted(BadPair), |c| {
        let mut first = c.first(OPERATIONAL, "InitiatorAlias=");
        first.data.extend(b"\xc4\0");
        c.login(&[first]).map(drop)
    }),
    ("key-twice", Accepted(RepeatedKey), |c| c.works("InitialR2T=Yes InitialR2T=Yes ")),
    ("key-again", Accepted(RepeatedKey), |c| c.twice("HeaderDigest=CRC32C,None ", "HeaderDigest=None ")),
    ("new-segment-length", Accepted(RepeatedKey), |c| {
        c.twice("MaxRecvDataSegmentLength=4096 ", "MaxRecvDataSegmentLength=8192 ")
    }),
    ("late-auth-method", Accepted(MisplacedKey), |c| c.works("AuthMethod=None ")),
    ("targets-key", Accepted(MisplacedKey), |c| c.works("TargetAddress=192.0.2.1 ")),
    ("early-operational-key", Accepted(MisplacedKey), |c| {
        c.staged("AuthMethod=None ImmediateData=Yes ", |second| second)
    }),
    ("unwanted-chap-key", Accepted(MisplacedKey), |c| {
        c.staged("AuthMethod=CHAP,None CHAP_A=5 ", |second| second)
    }),
    ("login-key-in-text", Accepted(MisplacedKey), |c| {
        list(c.discover()?, 0, "MaxConnections=1 SendTargets=All ")
    }),
    ("answer-without-offer", Accepted(BadAnswer), |c| c.works("TargetPortalGroupTag=NotUnderstood ")),
    ("offer-ignored", Accepted(NoAnswer), |c| {
        c.login(&[c.bare(OPERATIONAL, ""), request(OPERATIONAL, "")]).map(drop)
    }),
    ("only-crc", Accepted(DigestWithoutNone), |c| c.works("HeaderDigest=CRC32C DataDigest=CRC32C ")),
    ("new-task-tag", Accepted(ChangedField), |c| c.staged(NO_AUTH, |second| second.word(16, 2))),
    ("new-cmd-sn", Accepted(ChangedField), |c| c.staged(NO_AUTH, |second| second.word(24, 2))),
    ("new-isid-tsih-cid", Accepted(ChangedField), |c| {
        c.staged(NO_AUTH, |second| second.put(8, &[7; 8]).put(20, &[7; 2]))
    }),
    ("transit-and-continue", Accepted(WrongFlags), |c| c.login(&[c.first(OPERATIONAL | 0x40, "")]).map(drop)),
    ("command-without-f", Accepted(WrongFlags), |c| c.test_unit_ready(0x01, 0)),
    ("length-without-direction", Accepted(WrongFlags), |c| c.test_unit_ready(0x81, 512)),
    ("reserved-attribute", Accepted(WrongFlags), |c| c.test_unit_ready(0x87, 0)),
    ("whole-write-without-f", Accepted(WrongFlags), |c| {
        c.write("", Write { flags: 0x21, len: 512, immediate: 512, ..WRITE })
    }),
    ("discovery-cmd-sn", Accepted(WrongNumber), |c| list(c.discover()?, 1000, "SendTargets=All ")),
    ("data-sn-zero", Accepted(WrongNumber), |c| c.write("", Write { data_sn: |_| 0, ..WRITE })),
    ("long-data-out", Accepted(LongSegment), |c| c.write("", Write { segment: 1 << 20, ..WRITE })),
    ("long-immediate-data", Accepted(LongSegment), |c| c.write("", Write { immediate: 32 << 10, ..WRITE })),
    ("immediate-data", Accepted(UnsolicitedData), |c| {
        c.write("ImmediateData=No ", Write { immediate: 512, ..WRITE })
    }),
    ("long-first-burst", Accepted(UnsolicitedData), |c| {
        c.write("FirstBurstLength=512 ", Write { immediate: 4096, ..WRITE })
    }),
    ("unsolicited-data-out", Accepted(UnsolicitedData), |c| c.write("", Write { flags: 0x21, ..WRITE })),
    ("short-bursts", Accepted(BurstLength), |c| c.write("", Write { burst: 8192, ..WRITE })),
    ("first-above-max-burst", Accepted(BurstLength), |c| {
        c.login(&[c.bare(STAY, "FirstBurstLength=65536 "), request(OPERATIONAL, "MaxBurstLength=4096 ")])
            .map(drop)
    }),
    (
        "two-values",
        RefusedUnlikeTgt(
            "Two values for a negotiated key end the login, because the client may act on either.",
        ),
        |c| c.works("ImmediateData=Yes ImmediateData=No "),
    ),
    (
        "new-target-name",
        RefusedUnlikeTgt(
            "A changed name or session type ends the login, because the client may expect another disk.",
        ),
        |c| c.twice("", "TargetName=iqn.other "),
    ),
    (
        "unknown-tsih",
        RefusedUnlikeTgt(
            "An unknown TSIH ends the login, because the client may expect its old commands to go on.",
        ),
        |c| c.login(&[c.first(OPERATIONAL, "").put(14, &[0x7f, 1])]).map(drop),
    ),
    (
        "short-write-data-sn",
        RefusedUnlikeTgt("A wrong DataSN fails a write of up to 8 KiB, as `iscsi-test-cu` expects."),
        |c| c.write("", Write { len: 512, data_sn: |_| 27, ..WRITE }),
    ),
    (
        "data-out-of-order",
        RefusedUnlikeTgt(
            "Data-Out that is out of order fails the write, because a gap must not pass for data.",
        ),
        |c| c.write("", Write { is_reversed: true, ..WRITE }),
    ),
    (
        "long-unsolicited-data-out",
        RefusedUnlikeTgt(
            "Unsolicited Data-Out beyond FirstBurstLength fails the write, because no memory is reserved for it.",
        ),
        |c| c.write("FirstBurstLength=512 ", Write { flags: 0x21, ..WRITE }),
    ),
    (
        "reserved-task-tag",
        RefusedUnlikeTgt("The task tag FFFFFFFFh is rejected, because it means \"no task\"."),
        |c| {
            let mut peer = c.ready("")?;
            let command = peer.command_frame(LUN, &[0; 6], 0x81, 0).word(16, u32::MAX);
            is_good(&exchange(&mut peer, &command)?)
        },
    ),
    (
        "tag-in-use",
        RefusedUnlikeTgt(
            "A task tag that is in use is rejected, because data could reach the wrong command.",
        ),
        |c| {
            let mut peer = c.ready("")?;
            let write = peer.command_frame(LUN, &rw10(0x2a, 0, 1), 0xa1, 512);
            exchange(&mut peer, &write)?;
            let command = peer.command_frame(LUN, &[0; 6], 0x81, 0).word(16, write.word_at(16));
            is_good(&exchange(&mut peer, &command)?)
        },
    ),
    (
        "beyond-window",
        RefusedUnlikeTgt("A command beyond MaxCmdSN is ignored, because the window limits memory."),
        |c| {
            let mut peer = c.ready("")?;
            for _ in 0..200 {
                let write = peer.command_frame(LUN, &rw10(0x2a, 0, 1), 0xa1, 512);
                peer.send(&write);
            }
            let command = peer.command_frame(LUN, &[0; 6], 0x81, 0);
            peer.send(&command);
            peer.send(
                &Frame::new(opcode::NOP_OUT | 0x40).word(16, 0xfeed).word(20, u32::MAX).word(24, peer.cmd_sn),
            );
            let mut before_pong =
                std::iter::from_fn(|| peer.receive()).take_while(|frame| frame.word_at(16) != 0xfeed);
            before_pong.find_map(|frame| is_good(&frame))
        },
    ),
    ("unknown-digest", Refused, |c| c.works("HeaderDigest=MD5 ")),
    ("only-chap", Refused, |c| c.staged("AuthMethod=CHAP ", |second| second)),
    ("back-to-security", Refused, |c| c.staged(NO_AUTH, |second| second.flags(SECURITY))),
    ("version-1", Refused, |c| c.login(&[c.first(OPERATIONAL, "").put(2, &[1, 1])]).map(drop)),
];

const TARGET: &str = "iqn.2026-11.org.example:deviations";
const LUN: u8 = 1;
const NO_AUTH: &str = "AuthMethod=None ";

/// Login flags: leave the security stage, leave the operational stage, or stay in it.
const SECURITY: u8 = 0x81;
const OPERATIONAL: u8 = 0x87;
const STAY: u8 = 0x04;

/// The targets need this key, so that they have an offer of their own for a client that omits it.
const BURST: &str = "MaxBurstLength=131072 ";

/// How a client writes.
#[derive(Clone, Copy)]
struct Write {
    flags: u8,
    len: usize,
    immediate: usize,
    segment: usize,
    /// The most that it sends for one R2T.
    burst: usize,
    data_sn: fn(u32) -> u32,
    is_reversed: bool,
}

/// A correct write.
const WRITE: Write = Write {
    flags: 0xa1,
    len: 64 << 10,
    immediate: 0,
    segment: 8192,
    burst: usize::MAX,
    data_sn: |n| n,
    is_reversed: false,
};

struct Client {
    portal: SocketAddr,
    name: String,
}

/// In all texts here, a space stands for NUL.
fn request(flags: u8, text: &str) -> Frame {
    login_request(flags, 1, &[]).data(text.replace(' ', "\0"))
}

fn exchange(peer: &mut Peer, frame: &Frame) -> Option<Frame> {
    peer.send(frame);
    answer(peer)
}

fn answer(peer: &mut Peer) -> Option<Frame> {
    std::iter::from_fn(|| peer.receive()).find(|frame| frame.opcode() != opcode::NOP_IN)
}

fn is_good(frame: &Frame) -> Option<()> {
    (frame.opcode() == opcode::SCSI_RESPONSE && frame.bhs[2..4] == [0, 0]).then_some(())
}

fn word(value: usize) -> u32 {
    u32::try_from(value).unwrap()
}

/// Lists the targets with a CmdSN that is `ahead` too high.
fn list(mut peer: Peer, ahead: u32, text: &str) -> Option<()> {
    let header = Frame::new(opcode::TEXT).word(16, 1).word(20, u32::MAX).word(24, peer.cmd_sn + ahead);
    let listing = exchange(&mut peer, &header.data(text.replace(' ', "\0")))?;
    text_keys(&listing.data).contains(&("TargetName".into(), TARGET.into())).then_some(())
}

impl Client {
    fn bare(&self, flags: u8, keys: &str) -> Frame {
        request(flags, &format!("InitiatorName={} TargetName={TARGET} {keys}", self.name))
    }

    fn first(&self, flags: u8, keys: &str) -> Frame {
        self.bare(flags, &format!("{BURST}{keys}"))
    }

    /// Gives up on a Reject of a digest, as u-root does.
    fn login(&self, requests: &[Frame]) -> Option<Peer> {
        let mut peer = Peer::connect(self.portal);
        let mut flags = 0;
        for request in requests {
            let response = exchange(&mut peer, request).filter(|response| response.bhs[36] == 0)?;
            let keys = text_keys(&response.data);
            assert!(keys.iter().all(|pair| *pair != ("MaxRecvDataSegmentLength".into(), "8192".into())));
            if keys.iter().any(|(key, value)| key.ends_with("Digest") && value == "Reject") {
                return None;
            }
            flags = response.bhs[1];
            peer.exp_stat_sn = response.word_at(24).wrapping_add(1);
        }
        (flags & 0x83 == 0x83).then_some(peer)
    }

    fn discover(&self) -> Option<Peer> {
        self.login(&[request(OPERATIONAL, &format!("InitiatorName={} SessionType=Discovery ", self.name))])
    }

    fn ready(&self, keys: &str) -> Option<Peer> {
        let mut peer = self.login(&[self.first(OPERATIONAL, keys)])?;
        peer.is_ready(LUN).then_some(peer)
    }

    fn works(&self, keys: &str) -> Option<()> {
        self.ready(keys).map(drop)
    }

    fn twice(&self, first: &str, second: &str) -> Option<()> {
        self.login(&[self.first(STAY, first), request(OPERATIONAL, second)])?.is_ready(LUN).then_some(())
    }

    fn staged(&self, security: &str, change: fn(Frame) -> Frame) -> Option<()> {
        let requests = [self.bare(SECURITY, security), change(request(OPERATIONAL, BURST))];
        self.login(&requests)?.is_ready(LUN).then_some(())
    }

    fn test_unit_ready(&self, flags: u8, expected: u32) -> Option<()> {
        let mut peer = self.ready("")?;
        let command = peer.command_frame(LUN, &[0; 6], flags, expected);
        is_good(&exchange(&mut peer, &command)?)
    }

    /// Asserts that a write that succeeds has stored its data.
    fn write(&self, keys: &str, how: Write) -> Option<()> {
        let mut peer = self.ready(keys)?;
        let blocks = u16::try_from(how.len / 512).unwrap();
        assert_eq!(peer.write_blocks(LUN, 0, &vec![0; how.len], 512).status, 0);
        let data: Vec<u8> = (0..how.len).map(|at| u8::try_from(at % 251).unwrap()).collect();
        let command = peer.command_frame(LUN, &rw10(0x2a, 0, blocks), how.flags, word(how.len));
        let send = |peer: &mut Peer, ttt: u32, start: usize, end: usize| {
            let mut offsets: Vec<_> = (start..end).step_by(how.segment).collect();
            if how.is_reversed {
                offsets.reverse();
            }
            for (number, &offset) in offsets.iter().enumerate() {
                let flags = if number + 1 == offsets.len() { 0x80 } else { 0 };
                let header =
                    Frame::new(opcode::DATA_OUT).flags(flags).put(8, &command.bhs[8..20]).word(20, ttt);
                let header = header.word(36, (how.data_sn)(word(number))).word(40, word(offset));
                // A strict target may have closed the connection.
                peer.send_what_fits(&header.data(&data[offset..end.min(offset + how.segment)]));
            }
        };
        peer.send_what_fits(&command.clone().data(&data[..how.immediate]));
        if how.flags & 0x80 == 0 {
            send(&mut peer, u32::MAX, how.immediate, how.len);
        }
        let mut frame = answer(&mut peer)?;
        while frame.opcode() == opcode::R2T {
            let start = frame.word_at(40) as usize;
            send(&mut peer, frame.word_at(20), start, start + how.burst.min(frame.word_at(44) as usize));
            frame = answer(&mut peer)?;
        }
        is_good(&frame)?;
        assert!(peer.read_blocks(LUN, 0, blocks, 512).data == data, "{} wrote other data", self.name);
        Some(())
    }
}

fn serve(rig: Rig) -> Rig {
    rig.disk("disk");
    rig.ok(&format!("-m target -o new -t 1 -T {TARGET}"));
    rig.ok("-m lu -o new -t 1 -l 1 -b @disk");
    rig.ok("-m target -o bind -t 1 -I ALL");
    rig.ok("-m target -o update -t 1 -n MaxBurstLength -v 131072");
    rig
}

fn client(portal: SocketAddr, name: &str) -> Client {
    Client { portal, name: format!("iqn.2026-11.org.example:{name}") }
}

/// Asserts that exactly the cases for which `works` holds succeed.
fn assert_outcomes(rig: &Rig, works: fn(&Expect) -> bool) {
    let is_wrong = |(name, expect, case): &&(&str, Expect, Case)| {
        println!("{name}");
        case(&client(rig.portal, name)).is_some() != works(expect)
    };
    let wrong: Vec<_> = CASES.iter().filter(is_wrong).map(|(name, ..)| name).collect();
    assert!(wrong.is_empty(), "{wrong:?}");
}

const fn accepted(expect: &Expect) -> Option<Deviation> {
    match *expect {
        Accepted(kind) | AcceptedUnlikeTgt(kind, _) => Some(kind),
        Refused | RefusedUnlikeTgt(_) => None,
    }
}

#[test]
#[ignore = "system tier"]
fn tgt_behaves_as_the_table_says() {
    if foreign::available(&["tgtd", "tgtadm"]) {
        assert_outcomes(&serve(Rig::real()), |expect| matches!(expect, Accepted(_) | RefusedUnlikeTgt(_)));
    }
}

#[test]
fn deviations_are_accepted_and_logged_once() {
    let rig = serve(Rig::ours());
    for _ in 0..2 {
        assert_outcomes(&rig, |expect| accepted(expect).is_some());
    }
    assert!(client(rig.portal, "correct").write("", WRITE).is_some());
    assert!(client(rig.portal, "last").works(NO_AUTH).is_some());
    rig.daemon().wait_for_log("example:last deviation");
    let log = rig.daemon().log();
    for (name, expect, _) in CASES {
        let Some(kind) = accepted(expect) else { continue };
        let line = format!("example:{name} deviation={}: ", kind.name());
        assert_eq!(log.matches(&line).count(), 1, "{line}\n{log}");
    }
    assert!(!log.contains("example:correct deviation"), "{log}");
}

#[test]
fn strict_target_refuses_every_deviation() {
    let rig = serve(Rig::ours());
    rig.ok("-m target -o update -t 1 -n Strict -v Yes");
    assert_outcomes(&rig, |_| false);
    let correct = client(rig.portal, "correct");
    assert!(correct.write("", WRITE).is_some());
    assert!(list(correct.discover().unwrap(), 0, "SendTargets=All ").is_some());
    rig.daemon().wait_for_log("strict=true refuses misplaced-key");
}

#[test]
fn no_deviation_avoids_required_chap_or_digests() {
    let assert_all_refused = |portal, except: &[&str]| {
        // Discovery requires neither.
        let is_discovery = |name: &str| name.ends_with("-text") || name.starts_with("discovery");
        for (name, _, case) in CASES.iter().filter(|(name, ..)| !is_discovery(name) && !except.contains(name))
        {
            assert!(case(&client(portal, name)).is_none(), "{name}");
        }
    };
    let rig = serve(Rig::ours());
    rig.ok("-m account -o new --user node --password a-secret-of-some-length");
    rig.ok("-m account -o bind -t 1 --user node");
    assert_all_refused(rig.portal, &[]);

    let disk = format!("{},size=16M", rig.folder.name("other.raw"));
    let target =
        Target::serve(programs!(), ["--disk", &disk, "--iqn", TARGET, "--login", "header_digest=require"]);
    assert_all_refused(target.portal(), &["only-crc", "key-again"]);
    let offering = client(target.portal(), "offering");
    assert!(offering.login(&[offering.first(OPERATIONAL, "HeaderDigest=CRC32C ")]).is_some());
}

/// The mistake and its treatment, as cells of the manual's table.
const fn description(kind: Deviation) -> &'static str {
    match kind {
        MissingNul => "Text without a final NUL | Used",
        BadPair => "Invalid pair or declaration | Ignored",
        RepeatedKey => "Key sent again | Ignored, but the latest declaration counts",
        MisplacedKey => "Key in the wrong stage or from the wrong side | Ignored, or answered NotUnderstood",
        BadAnswer => "Answer without an offer, or beyond it | Ignored, or limited to the offer",
        NoAnswer => "Offer not answered | The default applies, limited to the offer",
        DigestWithoutNone => "Only CRC32C offered to a target that refuses digests | Answered with None",
        ChangedField => "Header field changes during login | The first request decides session and numbers",
        WrongFlags => "Contradictory flags or login stages | Corrected",
        WrongNumber => {
            "CmdSN in discovery, TSIH 0, or at level 0 a DataSN, R2TSN or StatSN | Offsets and tags decide"
        }
        LongSegment => {
            "Data segment above the target's MaxRecvDataSegmentLength | Accepted up to MaxBurstLength"
        }
        UnsolicitedData => "Unsolicited data that was not negotiated, or too much immediate data | Accepted",
        BurstLength => {
            "Burst longer than negotiated, or shorter than requested | Sent, or the rest requested"
        }
    }
}

const REGENERATE: &str = "LUNKEEP_WRITE=1 cargo test --test server tgt::deviations::";

#[test]
fn reference_lists_each_deviation_and_difference() {
    let mut page = format!(
        "<!-- generated by `{REGENERATE}`; do not edit -->
# Accepted deviations

The target and the initiator accept these mistakes of a peer, and log each kind once: the target for each initiator
name, the initiator for each portal or session. Required CHAP and digests are always enforced.

To test a client, make the target refuse them with `serve --login strict=true`, or with
`tgtadm --mode target --op update --tid 1 --name Strict --value Yes`.

| Name in the log | Mistake | Treatment |
|---|---|---|
"
    );
    for &kind in Deviation::ALL {
        assert!(CASES.iter().any(|(_, expect, _)| accepted(expect) == Some(kind)), "{kind:?} has no case");
        page += &format!("| `{}` | {} |\n", kind.name(), description(kind));
    }
    page += "\n## Differences from tgt\n\n";
    for (_, expect, _) in CASES {
        if let AcceptedUnlikeTgt(_, difference) | RefusedUnlikeTgt(difference) = expect {
            page += &format!("* {difference}\n");
        }
    }
    let path = foreign::root().join("docs/reference/deviations.md");
    if std::env::var_os("LUNKEEP_WRITE").is_some() {
        std::fs::write(&path, &page).unwrap();
    }
    assert!(std::fs::read_to_string(path).unwrap() == page, "the page is out of date; run `{REGENERATE}`");
}
