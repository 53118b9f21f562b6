//! The `discover`, `info`, `read`, `write` and `copy` commands.

use std::collections::HashMap;
use std::fs;
use std::io::Read as _;
use std::process::{Command, Stdio};

use lunkeep_common::pdu::{InitiatorHeader, TargetHeader};
use lunkeep_tests::content::assert_same;
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::relay::{Passed, Relay};
use lunkeep_tests::report::test_name;
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::{foreign, programs};
use serde_json::Value;

use super::fixture::{
    RemoteDisk, SIZE, Served, TARGET_USER, TargetMode, USER, run_with_state, with_each_target,
};

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

#[test]
#[ignore = "system tier"]
fn discovery_lists_target_and_portal() {
    with_each_target(TargetMode::NoAuth, |remote| {
        let portal = remote.portal.to_string();
        let found = json(&remote.run(&["discover", &portal, "--json"]).expect_success());
        assert_eq!(found[0]["name"], remote.target.as_str());
        assert_eq!(found[0]["portals"][0]["address"], portal.as_str());
        assert_eq!(found[0]["portals"][0]["portal_group"], 1);
        let text = remote.run(&["discover", &portal]).expect_success();
        assert_eq!(text, format!("{portal},1 {}\n", remote.target));
    });
}

#[test]
#[ignore = "system tier"]
fn info_shows_size_and_digests() {
    with_each_target(TargetMode::NoAuth, |remote| {
        let digests = ["--header-digest", "prefer", "--data-digest", "prefer"];
        let info = remote.run(&[&["info", &remote.url, "--json"][..], &digests].concat()).expect_success();
        let info = json(&info);
        assert_eq!(info["capacity"]["bytes"], SIZE);
        assert_eq!(info["capacity"]["block_length"], 512);
        assert_eq!(info["session"]["header_digest"], true);
        assert_eq!(info["session"]["data_digest"], true);
        assert_eq!(info["session"]["target"], remote.target.as_str());
        assert!(info["device"]["identifiers"].as_array().is_some_and(|all| !all.is_empty()), "{info:#}");
        let luns: Vec<_> = info["luns"].as_array().unwrap().iter().map(|lun| lun.as_str().unwrap()).collect();
        assert!(luns.contains(&remote.lun.to_string().as_str()), "{luns:?}");
        let text = remote.run(&["info", &remote.url]).expect_success();
        assert!(text.contains("16 MiB") && text.contains("header none, data none"), "{text}");
    });
}

#[test]
fn connections_and_recovery_level_are_negotiated() {
    let remote = RemoteDisk::ours(TargetMode::Recovery);
    let asked = |connections: &'static str, level: &'static str| {
        let flags = ["--connections", connections, "--error-recovery-level", level];
        let info = remote.run(&[&["info", &remote.url, "--json"][..], &flags].concat()).expect_success();
        let session = json(&info)["session"].clone();
        (session["max_connections"].as_u64().unwrap(), session["error_recovery_level"].as_u64().unwrap())
    };
    assert_eq!((asked("1", "0"), asked("3", "1"), asked("9", "2")), ((1, 0), (3, 1), (4, 2)));
    let copy = remote.folder.name("copy.raw");
    let flags = ["--connections", "4", "--error-recovery-level", "2", "--data-digest", "crc32c"];
    remote.run(&[&["read", &remote.url, "-o", &copy][..], &flags].concat()).expect_success();
    assert_same(&remote.disk(), &remote.folder.file("copy.raw"));
    remote.run(&[&["write", &remote.url, "-i", &copy][..], &flags].concat()).expect_success();
    assert_same(&remote.disk(), &remote.folder.file("copy.raw"));
    let plain = RemoteDisk::ours(TargetMode::NoAuth);
    let info = plain.run(&[&["info", &plain.url, "--json"][..], &flags].concat()).expect_success();
    assert_eq!(
        json(&info)["session"]["error_recovery_level"],
        0,
        "the initiator must fall back to error recovery level 0"
    );
    for (flag, value) in [("--connections", "0"), ("--connections", "65"), ("--error-recovery-level", "3")] {
        assert_eq!(plain.run(&["info", &plain.url, flag, value]).code(), Some(2), "{flag} {value}");
    }
}

#[test]
#[ignore = "system tier"]
fn read_matches_image() {
    with_each_target(TargetMode::NoAuth, |remote| {
        let copy = remote.folder.name("copy.raw");
        for digest in ["none", "crc32c"] {
            remote
                .run(&["read", &remote.url, "-o", &copy, "--header-digest", digest, "--data-digest", digest])
                .expect_success();
            assert_same(&remote.disk(), &remote.folder.file("copy.raw"));
        }
    });
}

#[test]
#[ignore = "system tier"]
fn write_changes_only_its_range() {
    with_each_target(TargetMode::NoAuth, |remote| {
        let mut random = Random::new(seed(&test_name()));
        let mut expected = fs::read(remote.disk()).unwrap();
        for (digest, blocks) in [("none", 1), ("crc32c", 1), ("none", 5001), ("crc32c", 7777)] {
            let mut data = vec![0; blocks * 512];
            random.fill(&mut data);
            let at = usize::try_from(random.below(SIZE / 512 - blocks as u64)).unwrap() * 512;
            expected[at..at + data.len()].copy_from_slice(&data);
            remote.folder.write("in", &data);
            let (input, offset) = (remote.folder.name("in"), at.to_string());
            let digests = ["--header-digest", digest, "--data-digest", digest];
            let write = ["write", &remote.url, "-i", &input, "--offset", &offset];
            remote.run(&[&write[..], &digests].concat()).expect_success();
            assert!(fs::read(remote.disk()).unwrap() == expected, "{blocks} blocks at byte {at}");
        }
    });
}

#[test]
fn read_succeeds_when_output_pipe_closes_early() {
    let remote = RemoteDisk::ours(TargetMode::NoAuth);
    let mut command = Command::new(programs!().initiator);
    command.args(["read", &remote.url, "-o", "-", "--state", &remote.folder.name("state")]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // Read one block and close the pipe. The remaining output far exceeds the pipe's buffer.
    let mut first = [0; 512];
    child.stdout.take().unwrap().read_exact(&mut first).unwrap();
    assert!(fs::read(remote.disk()).unwrap().starts_with(&first));
    let outcome = child.wait_with_output().unwrap();
    assert!(outcome.status.success() && outcome.stderr.is_empty(), "{outcome:?}");
}

#[test]
fn read_accepts_unaligned_ranges() {
    let remote = RemoteDisk::ours(TargetMode::NoAuth);
    let disk = fs::read(remote.disk()).unwrap();
    let len = disk.len();
    for (offset, length) in [(0, 1), (511, 2), (512, 512), (1000, 3_000_000), (len - 1, 1), (len, 0), (7, 0)]
    {
        let (from, count) = (offset.to_string(), length.to_string());
        let out = remote.folder.name("out");
        remote
            .run(&["read", &remote.url, "--offset", &from, "--length", &count, "-o", &out])
            .expect_success();
        assert!(fs::read(&out).unwrap() == disk[offset..offset + length], "{length} bytes at {offset}");
    }
}

#[test]
fn invalid_write_changes_nothing() {
    let remote = RemoteDisk::ours(TargetMode::NoAuth);
    let before = fs::read(remote.disk()).unwrap();
    for (len, offset, culprit) in [
        (1000, "0", "pad it first"),
        (512, "100", "--offset 100"),
        (1024, &*(SIZE - 512).to_string(), "beyond the end"),
        (512, &*SIZE.to_string(), "beyond the end"),
    ] {
        remote.folder.write("in", vec![0xee; len]);
        let input = remote.folder.name("in");
        let outcome = remote.run(&["write", &remote.url, "-i", &input, "--offset", offset]);
        assert_eq!(outcome.code(), Some(2), "{outcome}");
        assert!(outcome.stderr.contains(culprit), "{outcome}");
    }
    assert!(fs::read(remote.disk()).unwrap() == before);
}

#[test]
fn copy_preserves_data_across_formats_and_block_sizes() {
    let folder = Folder::new();
    let large = format!("{},size=16M", folder.name("large.vhdx"));
    let blocks = format!("{},size=16M,block=4096", folder.name("blocks.raw"));
    let mut target = Target::serve(programs!(), ["--disk", &large, "--disk", &blocks]);
    let run = |arguments: &[&str]| run_with_state(programs!(), &folder, arguments);
    let mut random = Random::new(seed(&test_name()));
    let mut data = vec![0; 5 << 20];
    random.fill(&mut data);
    data[1 << 20..3 << 20].fill(0);
    folder.write("in", &data);
    let (source, destination) = (target.url(0), target.url(1));
    let (input, out) = (folder.name("in"), folder.name("out"));
    run(&["write", &source, "-i", &input, "--offset", "2M"]).expect_success();
    let copied = run(&["copy", &source, "--to", "1", "--length", "8M", "--to-offset", "4K", "--json"]);
    assert_eq!(json(&copied.expect_success())["length"], 8 << 20);
    run(&["read", &destination, "-o", &out]).expect_success();
    let mut expected = vec![0; 16 << 20];
    expected[(2 << 20) + 4096..(7 << 20) + 4096].copy_from_slice(&data);
    assert!(fs::read(&out).unwrap() == expected, "to blocks of 4096 bytes");
    // Copy back, overwriting the original data.
    run(&["copy", &destination, "--to", "0", "--offset", "4K", "--to-offset", "1M", "--length", "15M"])
        .expect_success();
    run(&["read", &source, "--offset", "1M", "-o", &out]).expect_success();
    assert!(fs::read(&out).unwrap() == expected[4096..(15 << 20) + 4096], "to blocks of 512 bytes");
    let uneven = run(&["copy", &source, "--to", "1", "--length", "512"]);
    assert_eq!(uneven.code(), Some(2), "{uneven}");
    let absent = run(&["copy", &source, "--to", "2"]);
    assert_eq!(absent.code(), Some(5), "{absent}");
    target.assert_healthy();
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn unsupported_offload_is_reported() {
    if !foreign::available(&["tgtd", "tgtadm"]) {
        return;
    }
    let remote = RemoteDisk::tgt(TargetMode::NoAuth);
    let to = remote.lun.to_string();
    // Use ranges that do not overlap, so that the copy can fail only because tgt lacks EXTENDED COPY.
    let copy =
        ["copy", &remote.url, "--to", &to, "--offload", "always", "--length", "512", "--to-offset", "1M"];
    let outcome = remote.run(&copy);
    assert_eq!(outcome.code(), Some(5), "{outcome}");
    assert!(outcome.stderr.contains("EXTENDED COPY"), "{outcome}");
}

#[test]
#[ignore = "system tier"]
fn chap_rejects_wrong_credentials() {
    with_each_target(TargetMode::Chap, |remote| {
        let out = remote.folder.name("out");
        let secret = remote.folder.name("secret");
        let read = |more: &[&str]| {
            remote.run(&[&["read", &remote.url, "--length", "512", "-o", &out][..], more].concat())
        };
        read(&["--chap-user", USER, "--chap-secret-file", &secret]).expect_success();
        remote.folder.write("wrong", "a secret of nobody");
        let wrong = remote.folder.name("wrong");
        for refused in [
            &["--chap-user", USER, "--chap-secret-file", &wrong][..],
            &["--chap-user", "nobody", "--chap-secret-file", &secret],
            &[],
        ] {
            let outcome = read(refused);
            assert_eq!(outcome.code(), Some(4), "{outcome}");
            assert!(outcome.stderr.contains(&remote.portal.to_string()), "{outcome}");
        }
    });
}

#[test]
#[ignore = "system tier"]
fn mutual_chap_rejects_wrong_target_secret() {
    with_each_target(TargetMode::MutualChap, |remote| {
        let (out, secret) = (remote.folder.name("out"), remote.folder.name("secret"));
        let read = |target_secret: &str| {
            let ours = ["--chap-user", USER, "--chap-secret-file", &secret];
            let theirs = ["--target-user", TARGET_USER, "--target-secret-file", target_secret];
            let read = ["read", &remote.url, "--length", "512", "-o", &out];
            remote.run(&[&read[..], &ours, &theirs].concat())
        };
        read(&remote.folder.name("target-secret")).expect_success();
        remote.folder.write("other", "a secret that differs");
        let outcome = read(&remote.folder.name("other"));
        assert_eq!(outcome.code(), Some(4), "{outcome}");
        assert!(outcome.stderr.contains("the target failed mutual authentication"), "{outcome}");
    });
}

#[test]
fn url_credentials_are_accepted() {
    let remote = RemoteDisk::ours(TargetMode::Chap);
    remote.folder.write("secret", "not this one, the URL comes first");
    let url = remote.url.replacen("iscsi://", &format!("iscsi://{USER}%{}@", super::fixture::SECRET), 1);
    remote.run(&["info", &url]).expect_success();
}

#[test]
fn failures_have_distinct_exit_codes() {
    let remote = RemoteDisk::ours(TargetMode::NoAuth);
    let out = remote.folder.name("out");
    let elsewhere = format!("iscsi://{}/iqn.2024-01.invalid:other/0", remote.portal);
    let no_lun = format!("iscsi://{}/{}/77", remote.portal, remote.target);
    let closed = format!("iscsi://127.0.0.1:1/{}/0", remote.target);
    let no_folder = remote.folder.name("no/such/folder/out");
    for (url, output, code, culprit) in [
        (&closed, &out, 3, "127.0.0.1:1"),
        (&elsewhere, &out, 4, "no such target"),
        (&no_lun, &out, 5, "LUN 77"),
        (&remote.url, &no_folder, 1, "no/such/folder"),
        (&"iscsi://nothing".to_owned(), &out, 2, "iscsi://nothing"),
    ] {
        let outcome = remote.run(&["read", url, "--length", "512", "-o", output]);
        assert_eq!(outcome.code(), Some(code), "{outcome}");
        assert!(outcome.stderr.contains(culprit), "{culprit:?} is not in {outcome}");
    }
}

#[test]
fn read_only_lun_rejects_write() {
    let remote = RemoteDisk::ours(TargetMode::NoAuth);
    let Served::Ours(target) = remote.served else { unreachable!("the target is not Lunkeep") };
    target.stop();
    let folder = remote.folder;
    let before = fs::read(folder.file("disk.raw")).unwrap();
    let disk = format!("{},ro", folder.name("disk.raw"));
    let target = lunkeep_tests::target::Target::serve(lunkeep_tests::programs!(), ["--disk", &disk]);
    folder.write("in", [0xee; 512]);
    let write = ["write", &target.url(0), "-i", &folder.name("in")];
    let outcome = super::fixture::run_with_state(lunkeep_tests::programs!(), &folder, &write);
    assert_eq!(outcome.code(), Some(5), "{outcome}");
    assert!(fs::read(folder.file("disk.raw")).unwrap() == before);
}

/// Encodes the traffic as letters: `W` WRITE, `w` its status, `S` SYNCHRONIZE CACHE, `s` its status, `L`
/// logout.
fn trace(passed: &[Passed]) -> String {
    let mut open = HashMap::new();
    let mut trace = String::new();
    for pdu in passed {
        match pdu {
            Passed::Request(InitiatorHeader::ScsiCommand(command)) => {
                let letter = match command.cdb[0] {
                    0x8a => 'W',
                    0x35 => 'S',
                    _ => continue,
                };
                open.insert(command.itt, letter);
                trace.push(letter);
            }
            Passed::Request(InitiatorHeader::LogoutRequest(_)) => trace.push('L'),
            Passed::Response(TargetHeader::ScsiResponse(response)) => {
                trace.extend(open.remove(&response.itt).map(|letter| letter.to_ascii_lowercase()));
            }
            _ => {}
        }
    }
    trace
}

#[test]
#[ignore = "system tier"]
fn write_flushes_before_logout() {
    with_each_target(TargetMode::NoAuth, |remote| {
        let relay = Relay::to(remote.portal);
        remote.folder.write("in", vec![0x77; 5 << 20]);
        let url = remote.url.replacen(&remote.portal.to_string(), &relay.portal().to_string(), 1);
        remote.run(&["write", &url, "-i", &remote.folder.name("in")]).expect_success();
        let trace = trace(&relay.passed());
        let writes = trace.strip_suffix("SsL").unwrap_or_else(|| panic!("no flush at the end: {trace}"));
        assert_eq!(writes.matches('W').count(), 5, "{trace}");
        assert_eq!(writes.matches('w').count(), 5, "{trace}");
    });
}

#[test]
#[ignore = "system tier"]
fn preempt_says_that_tgt_cannot_abort() {
    if !foreign::available(&["tgtd", "tgtadm"]) {
        return;
    }
    let remote = RemoteDisk::tgt(TargetMode::NoAuth);
    let state = remote.folder.name("state");
    let preempt = ["pr", "preempt", "--key=a", "--victim=b", "--type=1", &remote.url, "--state", &state];
    assert!(lunkeep_tests::programs!().initiator(preempt).expect_failure().contains("--no-abort"));
}

#[test]
fn preempt_aborts_outstanding_commands_by_default() {
    let remote = RemoteDisk::ours(TargetMode::NoAuth);
    let Served::Ours(target) = &remote.served else { unreachable!("the target is not ours") };
    let pr = |line: &str| {
        let state = remote.folder.name("state");
        let words = ["pr"].into_iter().chain(line.split(' ')).chain([&*remote.url, "--state", &state]);
        lunkeep_tests::programs!().initiator(words).expect_success();
    };
    pr("register --slot 0 --key a");
    for (flag, action) in [("", "PREEMPT AND ABORT"), (" --no-abort", "PREEMPT")] {
        pr("register --slot 1 --key b");
        pr(&format!("preempt --slot 0 --key a --victim b --type 1{flag}"));
        target.wait_for_log(&format!("action={action:?}"));
    }
}
