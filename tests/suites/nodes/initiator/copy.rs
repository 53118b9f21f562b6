//! `copy`: between LUNs, and between LUNs and files.

use std::fs;
use std::path::Path;

use lunkeep_tests::content::{assert_same, sparse_disk};
use lunkeep_tests::cut_relay::CutRelay;
use lunkeep_tests::process::{Daemon, Outcome, TIMEOUT};
use lunkeep_tests::programs;
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::report::test_name;
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::wire::Peer;
use serde_json::Value;

use super::fixture::run_with_state;

const SIZE: u64 = 48 << 20;

struct Setup {
    folder: Folder,
    /// The running targets. `Setup::new` starts two, with two LUNs each.
    targets: Vec<Target>,
    /// Path of the file with the content of the first target's LUN 0.
    source: String,
}

impl Setup {
    fn new() -> Self {
        let folder = Folder::new();
        let disk = |name: &str| format!("{},size={SIZE}", folder.name(name));
        let serve = |a: &str, b: &str| Target::serve(programs!(), ["--disk", &disk(a), "--disk", &disk(b)]);
        let targets = vec![serve("a.vhdx", "b.raw"), serve("c.vhdx", "d.raw")];
        sparse_disk(&folder.file("source"), SIZE, &mut Random::new(seed(&test_name())));
        let source = folder.name("source");
        let setup = Self { folder, targets, source };
        let told = setup.copy(&[&setup.source, &setup.url(0, 0)]);
        assert!(told["zero_bytes"].as_u64().unwrap() > 0, "{told:#}");
        setup
    }

    fn url(&self, target: usize, lun: usize) -> String {
        self.targets[target].url(lun)
    }

    fn run(&self, arguments: &[&str]) -> Outcome {
        run_with_state(programs!(), &self.folder, &[&["copy"], arguments].concat())
    }

    fn copy(&self, arguments: &[&str]) -> Value {
        let said = self.run(&[arguments, &["--json"]].concat()).expect_success();
        serde_json::from_str(&said).unwrap_or_else(|error| panic!("{error}: {said}"))
    }

    /// Verifies a LUN's content with `read`, independently of `copy`.
    fn assert_holds_source(&self, url: &str) {
        let out = self.folder.name("out");
        run_with_state(programs!(), &self.folder, &["read", url, "-o", &out]).expect_success();
        assert_same(self.source.as_ref(), out.as_ref());
    }
}

/// Allocated size of a file in bytes.
fn space(path: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt as _;
    fs::metadata(path).unwrap().blocks() * 512
}

#[test]
fn copy_preserves_data_and_holes() {
    let setup = Setup::new();
    let far = setup.copy(&[&setup.url(0, 0), &setup.url(1, 0), "--verify"]);
    assert_eq!((&far["offloaded"], &far["verified"]), (&false.into(), &true.into()), "{far:#}");
    assert_eq!(far["data_bytes"].as_u64().unwrap() + far["zero_bytes"].as_u64().unwrap(), SIZE);
    setup.assert_holds_source(&setup.url(1, 0));
    let image = setup.folder.file("c.vhdx");
    assert!(space(&image) < SIZE, "zeroes were written: {} bytes", space(&image));
    let file = setup.folder.name("file");
    fs::write(&file, "what was there before").unwrap();
    setup.copy(&[&setup.url(1, 0), &file, "--verify"]);
    assert_same(setup.source.as_ref(), file.as_ref());
    assert!(space(file.as_ref()) < SIZE, "{} bytes", space(file.as_ref()));
    // Copying a range to another offset leaves the surrounding data unchanged.
    setup.copy(&[
        &setup.url(0, 0),
        &setup.url(1, 1),
        "--offset",
        "1M",
        "--length",
        "3M",
        "--to-offset",
        "7M",
    ]);
    let source = fs::read(&setup.source).unwrap();
    let raw = fs::read(setup.folder.file("d.raw")).unwrap();
    assert!(raw[7 << 20..10 << 20] == source[1 << 20..4 << 20]);
    assert!(raw[..7 << 20].iter().chain(&raw[10 << 20..]).all(|byte| *byte == 0));
}

#[test]
fn same_target_copy_is_offloaded() {
    let setup = Setup::new();
    let own = setup.copy(&[&setup.url(0, 0), &setup.url(0, 1)]);
    assert_eq!((&own["offloaded"], &own["data_bytes"]), (&true.into(), &0.into()), "{own:#}");
    setup.assert_holds_source(&setup.url(0, 1));
    let through = setup.copy(&[&setup.url(0, 0), &setup.url(0, 1), "--offload", "never"]);
    assert_eq!(through["offloaded"], false, "{through:#}");
    let other = setup.run(&[&setup.url(0, 0), &setup.url(1, 0), "--offload", "always"]);
    assert_eq!(other.code(), Some(2), "{other}");
}

#[test]
fn same_target_copy_uses_one_session() {
    let setup = Setup::new();
    // `--slot` selects the ISID, and each further session uses the next slot number. Start at the maximum,
    // 255, so that opening a second session would fail.
    let copy = |to: &str| setup.run(&[&setup.url(0, 0), to, "--slot", "255", "--offload", "never"]);
    copy(&setup.url(0, 1)).expect_success();
    setup.assert_holds_source(&setup.url(0, 1));
    let two = copy(&setup.url(1, 0));
    assert_eq!(two.code(), Some(2), "{two}");
    assert!(two.stderr.contains("path slot 256"), "{two}");
}

#[test]
fn destination_is_zeroed_where_source_has_holes() {
    let setup = Setup::new();
    let full = setup.folder.name("full");
    fs::write(&full, vec![0xee; usize::try_from(SIZE).unwrap()]).unwrap();
    for lun in [0, 1] {
        setup.copy(&[&full, &setup.url(1, lun)]);
        setup.copy(&[&setup.url(0, 0), &setup.url(1, lun), "--verify"]);
        setup.assert_holds_source(&setup.url(1, lun));
    }
}

#[test]
fn copy_with_invalid_arguments_writes_nothing() {
    let setup = Setup::new();
    let (a, b) = (setup.url(0, 0), setup.url(0, 1));
    let odd = setup.folder.name("odd");
    fs::write(&odd, [1; 1000]).unwrap();
    let long = setup.folder.name("long");
    fs::File::create(&long).unwrap().set_len(SIZE + 512).unwrap();
    for (arguments, code, culprit) in [
        (&[odd.as_str(), &b][..], 2, "multiples of 512"),
        (&[&long, &b], 2, "end of the destination"),
        (&[&a, &b, "--length", "1T"], 2, "end of the source"),
        (&[&a, &a], 2, "overlap"),
        (&[&odd, &odd], 2, "same file"),
        (&[&odd, "--to", "1"], 2, "--to"),
        (&[&a], 2, "DESTINATION"),
        (&["/no/such/file", &b], 1, "/no/such/file"),
    ] {
        let outcome = setup.run(arguments);
        assert_eq!(outcome.code(), Some(code), "{outcome}");
        assert!(outcome.stderr.contains(culprit), "{culprit:?}: {outcome}");
    }
    assert!(fs::read(setup.folder.file("b.raw")).unwrap().iter().all(|byte| *byte == 0));
}

#[test]
fn failed_or_partial_copy_preserves_other_data_in_destination_file() {
    let setup = Setup::new();
    let (a, c) = (setup.url(0, 0), setup.url(1, 0));
    let (kept, state) = (setup.folder.name("kept"), setup.folder.name("copy.state"));
    let content: Vec<u8> = (0..3 << 20).map(|at: u32| at.to_le_bytes()[1]).collect();
    fs::write(&kept, &content).unwrap();
    let served = setup.folder.name("d.raw");
    for (arguments, code, culprit) in [
        (&[a.as_str(), &kept, "--offset", "100"][..], 2, "multiples of 512"),
        (&[&a, &kept, "--offload", "always"], 2, "two LUNs"),
        (&[&a, "-"], 2, "standard input or output"),
        (&["iscsi:127.0.0.1", &kept], 2, "iscsi://"),
        (&[&a, &served], 1, "another program uses this file"),
        (&["iscsi://me%hunter2@127.0.0.1/x", &kept], 2, "me%..."),
    ] {
        let outcome = setup.run(arguments);
        assert_eq!(outcome.code(), Some(code), "{outcome}");
        assert!(
            outcome.stderr.contains(culprit) && !outcome.stderr.contains("hunter2"),
            "{culprit:?}: {outcome}"
        );
        assert!(fs::read(&kept).unwrap() == content, "{arguments:?}");
    }
    let read = run_with_state(programs!(), &setup.folder, &["read", &c, "-o", &served]);
    assert!(read.code() == Some(1) && read.stderr.contains("another program uses this file"), "{read}");
    assert!(!setup.folder.file("-").exists());
    setup.copy(&[&a, &kept, "--to-offset", "1M", "--length", "1M"]);
    let (now, source) = (fs::read(&kept).unwrap(), fs::read(&setup.source).unwrap());
    let part = 1 << 20..2 << 20;
    assert!(now[part.clone()] == source[..1 << 20]);
    assert!(now[..part.start] == content[..part.start] && now[part.end..] == content[part.end..]);
    // With `--resume`, a copy that fails must not truncate its destination.
    fs::write(&state, "{}").unwrap();
    assert_eq!(setup.run(&[&a, &kept, "--resume", &state]).code(), Some(1));
    assert!(fs::read(&kept).unwrap() == now);
}

#[test]
fn offloaded_copy_is_redone_after_target_power_loss() {
    let folder = Folder::new();
    let disk = |name: &str| format!("{},size=4M", folder.name(name));
    let target = Target::serve(
        programs!(),
        [
            "--allow-faults",
            "--state",
            &folder.name("state"),
            "--disk",
            &disk("a.raw"),
            "--disk",
            &disk("b.raw"),
        ],
    );
    let ctl = |arguments: &[&str]| {
        let socket = target.socket();
        let all = [&["ctl", "--json", "--socket", socket, "fault"], arguments].concat();
        serde_json::from_str::<Value>(&programs!().target(all).expect_success()).unwrap()
    };
    let until_met = |times: u64| {
        let end = std::time::Instant::now() + TIMEOUT;
        while ctl(&["list"])["faults"][0]["met"].as_u64() < Some(times) {
            assert!(std::time::Instant::now() < end, "{}", ctl(&["list"]));
        }
    };
    ctl(&["delay", "3000", "--operation", "flush", "--lun", "1", "--times", "2"]);
    let (source, destination) = (target.url(0), target.url(1));
    let state = folder.name("initiator");
    let mut command = std::process::Command::new(programs!().initiator);
    command.args(["copy", &source, &destination, "--offload", "always", "--state", &state]);
    let mut copy = Daemon::start(&mut command);
    until_met(1);
    ctl(&["power-cycle"]);
    until_met(2);
    // Overwrite the destination, as if the power cycle had lost the copied data.
    let mut peer = Peer::login(target.portal(), &target.iqn(), 9);
    assert!(peer.is_ready(1));
    assert_eq!(peer.write_blocks(1, 0, &[0xee; 512], 512).status, 0);
    assert_eq!(copy.wait(TIMEOUT).and_then(|status| status.code()), Some(0), "{copy}");
    assert_eq!(peer.read_blocks(1, 0, 1, 512).data, [0; 512]);
    drop(peer);
    target.stop();
}

/// A later flush would succeed, although the data of the failed one may be lost.
#[test]
fn failed_flush_beside_the_writes_fails_the_copy() {
    let folder = Folder::new();
    let (source, disk) = (folder.name("source"), format!("{},size=24M", folder.name("a.raw")));
    fs::write(&source, vec![7; 24 << 20]).unwrap();
    let target = Target::serve(programs!(), ["--allow-faults", "--disk", &disk]);
    programs!().ctl(&target, &["fault", "error", "3/0c/00", "--operation", "flush", "--times", "1"]);
    let copy = || run_with_state(programs!(), &folder, &["copy", &source, &target.url(0)]);
    let error = copy().expect_failure();
    assert!(error.contains("copying from offset 0"), "{error}");
    copy().expect_success();
    assert_same(source.as_ref(), &folder.file("a.raw"));
}

#[test]
fn read_does_not_wait_for_unresponsive_path() {
    let setup = Setup::new();
    // Accepts connections but never responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (url, out) = (setup.url(0, 0), setup.folder.name("out"));
    let portal = setup.targets[0].portal().to_string();
    let other = url.replacen(&portal, &silent.local_addr().unwrap().to_string(), 1);
    // `--timeout` exceeds the test's time limit, so the test fails if the command waits for the dead path.
    for (first, path) in [(&url, &other), (&other, &url)] {
        let arguments = ["read", first, "--path", path, "--timeout", "600", "-o", &out];
        run_with_state(programs!(), &setup.folder, &arguments).expect_success();
        assert_same(setup.source.as_ref(), out.as_ref());
    }
}

/// Starts a copy, cuts its connection after `after` bytes, and restores the network once the copy has failed.
fn interrupted(setup: &Setup, arguments: &[&str], relay: &CutRelay, after: u64) {
    let state = setup.folder.name("initiator");
    let mut command = std::process::Command::new(programs!().initiator);
    command.arg("copy").args(arguments).args(["--state", &state, "--path-timeout", "1", "--timeout", "2"]);
    relay.cut_after(after);
    let mut copy = Daemon::start(&mut command);
    let status = copy.wait(TIMEOUT).expect("the copy did not exit");
    assert_eq!(status.code(), Some(6), "{copy}");
    relay.heal();
}

#[test]
fn interrupted_copy_resumes_at_checkpoint() {
    // Copy more than the checkpoint interval of 64 MiB.
    const LONG: u64 = 80 << 20;
    let folder = Folder::new();
    let source = folder.name("source");
    let file = fs::File::create(&source).unwrap();
    file.set_len(LONG).unwrap();
    let mut random = Random::new(seed(&test_name()));
    for at in (0..LONG).step_by(4 << 20) {
        use std::os::unix::fs::FileExt as _;
        let mut data = vec![0; 2 << 20];
        random.fill(&mut data);
        file.write_all_at(&data, at).unwrap();
    }
    let disk = format!("{},size={LONG}", folder.name("a.raw"));
    let target = Target::serve(programs!(), ["--disk", &disk]);
    let relay = CutRelay::to(target.portal());
    let url = target.url(0).replacen(&target.portal().to_string(), &relay.portal().to_string(), 1);
    let other = folder.name("other");
    fs::write(&other, vec![1; 1 << 20]).unwrap();
    let setup = Setup { folder, targets: vec![target], source };
    let state = setup.folder.name("copy.state");
    // Interrupt the copy after its first checkpoint, which is at offset 64 MiB. Half of the source is holes,
    // so the checkpoint comes after 32 MiB of traffic, out of 40 MiB in total.
    interrupted(&setup, &[&setup.source, &url, "--resume", &state], &relay, 36 << 20);
    let kept: Value = serde_json::from_str(&fs::read_to_string(&state).unwrap()).unwrap();
    assert_eq!(kept["flushed"], 64 << 20, "{kept:#}");
    let refused = setup.run(&[&other, &url, "--resume", &state]);
    assert_eq!(refused.code(), Some(2), "{refused}");
    assert!(refused.stderr.contains("another copy"), "{refused}");
    let before = relay.passed();
    let told = setup.copy(&[&setup.source, &url, "--resume", &state, "--assume-unchanged"]);
    assert_eq!(told["resumed_at"], 64 << 20, "{told:#}");
    assert!(relay.passed() - before < 16 << 20, "the copy restarted from the beginning");
    assert!(!Path::new(&state).exists());
    assert_same(setup.source.as_ref(), &setup.folder.file("a.raw"));
}

#[test]
fn copy_survives_disconnects() {
    let setup = Setup::new();
    let relays = [CutRelay::to(setup.targets[0].portal()), CutRelay::to(setup.targets[1].portal())];
    let url = |target: usize| {
        let portal = setup.targets[target].portal().to_string();
        setup.url(target, 0).replacen(&portal, &relays[target].portal().to_string(), 1)
    };
    std::thread::scope(|scope| {
        let copying = scope.spawn(|| setup.copy(&[&url(0), &url(1), "--verify"]));
        for relay in [&relays[1], &relays[0]] {
            let from = relay.passed();
            while relay.passed() < from + (2 << 20) && !copying.is_finished() {
                std::thread::yield_now();
            }
            relay.cut();
            relay.heal();
        }
        assert_eq!(copying.join().unwrap()["verified"], true);
    });
    setup.assert_holds_source(&setup.url(1, 0));
}
