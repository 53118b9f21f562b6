//! Our initiator against LIO, the Linux kernel's target, in a guest.

use std::process::Command;

use lunkeep_tests::lab::Lab;
use lunkeep_tests::peers;
use lunkeep_tests::process::{Daemon, TIMEOUT, run};
use lunkeep_tests::report::{long_tier, table, test_name};
use rustix::process::Signal;
use serde_json::Value;

/// The step that `claim` advises. LIO as installed lacks this directory, and then fails registrations with APTPL.
pub(super) const ENABLE_APTPL: &str = "mkdir -p $(cat /sys/kernel/config/target/dbroot)/pr";

const URL: &str = "10.30.1.101/iqn.2003-01.org.linux-iscsi:lio/0";

#[test]
#[ignore = "system tier"]
fn discovery_and_io_work_against_lio() {
    let Some(lab) = Lab::new(lunkeep_tests::programs!(), 1) else { return };
    let mut guest = lab.boot(1);
    guest.run("lio");
    let url = format!("iscsi://{URL}");
    assert!(lab.initiator(["discover", "10.30.1.101"]).contains("iqn.2003-01.org.linux-iscsi:lio"));
    assert!(lab.initiator(["info", &url]).contains("LIO-ORG"));
    // Offering credentials to a target that requires none must work.
    let secret = lab.folder.write("secret", "secret-of-alice");
    for place in [["discover", "10.30.1.101"], ["info", &url]] {
        let credentials = ["--chap-user", "alice", "--chap-secret-file", secret.to_str().unwrap()];
        lab.initiator([&place[..], &credentials].concat());
    }
    // A second target for the same disk. LIO matches its name case-sensitively.
    let nas = "iqn.2003-01.org.example:NAS";
    guest.run(&format!(
        "cd /sys/kernel/config/target; mkdir iscsi/{nas}; mkdir iscsi/{nas}/tpgt_1; cd iscsi/{nas}/tpgt_1; \
         mkdir np/10.30.1.101:3260 lun/lun_0; ln -s /sys/kernel/config/target/core/fileio_0/disk lun/lun_0/disk; \
         echo 1 >attrib/generate_node_acls; echo 0 >attrib/authentication; echo 1 >enable"
    ));
    assert!(lab.initiator(["info", &format!("iscsi://10.30.1.101/{nas}/0")]).contains(nas));
    let content: Vec<u8> =
        (0..8_u32 << 18).flat_map(|i| i.wrapping_mul(2_654_435_761).to_le_bytes()).collect();
    let (from, to) = (lab.folder.write("content", &content), lab.folder.name("back"));
    lab.initiator(["info", "--header-digest", "crc32c", "--data-digest", "crc32c", &url]);
    lab.initiator(["write", "--data-digest", "crc32c", "--input", from.to_str().unwrap(), &url]);
    lab.initiator(["read", "--length", "8M", "--output", &to, &url]);
    assert!(std::fs::read(&to).unwrap() == content, "the data read from LIO differs from the data written");
    // Verify LIO's backing file too.
    let sum = run(Command::new("md5sum").arg(&from), TIMEOUT).expect_success();
    let there = guest.run("head -c 8M /run/disk.img | md5sum");
    assert_eq!(sum.split_whitespace().next(), there.split_whitespace().next());
    assert!(!lab.initiator(["pr", "keys", &url]).contains("0x"));
    guest.run("! dmesg | grep -E 'iSCSI Login timeout|Unable to|BUG|WARNING'");
    let claim = || run(lab.initiator_command().args(["claim", &url, "--", "echo", "command ran"]), TIMEOUT);
    let refused = claim();
    assert!(!refused.success() && refused.stdout.is_empty(), "{refused}");
    assert!(refused.stderr.contains("APTPL") && refused.stderr.contains(ENABLE_APTPL), "{refused}");
    assert!(!lab.initiator(["pr", "keys", &url]).contains("0x"));
    guest.run(ENABLE_APTPL);
    assert!(claim().expect_success().contains("command ran"));
    lab.initiator(["claim", &url, "--release"]);
    if long_tier() {
        run_conformance(&lab, &url);
    }
}

/// Runs the reservation conformance suite against LIO, to check that the suite completes. Cases that LIO
/// fails do not fail the test.
fn run_conformance(lab: &Lab, url: &str) {
    let mut command = lab.initiator_command();
    command.args(["conformance", "reservations", url, "--destructive", "--json"]);
    let outcome = run(&mut command, TIMEOUT * 15);
    assert!(matches!(outcome.code(), Some(0 | 8)), "{outcome}");
    let report: Value = serde_json::from_str(&outcome.stdout).unwrap();
    let count = |verdict: &str| report["totals"][verdict].as_u64().unwrap();
    assert!(count("passed") > 1000, "{:#}", report["totals"]);
    table(
        "reservation-conformance-lio",
        &format!(
            "reservation conformance of LIO (Linux 6.1): {} passed, {} failed, {} not supported, {} not run",
            count("passed"),
            count("failed"),
            count("not_supported"),
            count("not_run")
        ),
    );
}

mod long {
    use super::*;

    /// If `LUNKEEP_PEER='COLUMN=iscsi://ADDRESS/TARGET/LUN'` is set, tests that target instead of LIO, and
    /// compares the results with column `COLUMN` of the interoperability table. This overwrites the LUN and
    /// clears its reservations.
    #[test]
    #[ignore = "long tier"]
    fn lio_matches_interop_table() {
        if let Ok(peer) = std::env::var("LUNKEEP_PEER") {
            let (column, url) = peer.split_once('=').expect("LUNKEEP_PEER is COLUMN=URL");
            return peers::judge(lunkeep_tests::programs!(), column, url);
        }
        let Some(lab) = Lab::new(lunkeep_tests::programs!(), 1) else { return };
        let mut guest = lab.boot(1);
        guest.run("lio");
        guest.run(ENABLE_APTPL);
        // The guest is reachable only from the lab's network, so rerun this test there.
        let mut command = lab.command(std::env::current_exe().unwrap());
        command.args(["--exact", &test_name(), "--ignored", "--nocapture"]);
        command.env("LUNKEEP_PEER", format!("LIO=iscsi://{URL}"));
        let said = run(&mut command, TIMEOUT * if long_tier() { 10 } else { 4 }).expect_success();
        assert!(said.contains("1 passed"), "{said}");
        guest.run("! dmesg | grep -E 'BUG|WARNING'");
    }

    #[test]
    #[ignore = "long tier"]
    fn standby_takes_over_lio_lun_only_after_owner_fails() {
        let Some(lab) = Lab::new(lunkeep_tests::programs!(), 1) else { return };
        let mut guest = lab.boot(1);
        // Use 4096-byte blocks, to check that a standby node does not assume 512. The standby cannot query the
        // block size, because LIO hides the capacity of a LUN that another node has claimed.
        guest.run(r#"sed '\|disk/enable|a echo 4096 >core/fileio_0/disk/attrib/block_size' "$(command -v lio)" >/run/lio && bash /run/lio"#);
        guest.run(ENABLE_APTPL);
        let url = format!("iscsi://{URL}");
        assert!(lab.initiator(["info", &url]).contains("4096"));
        let start = |node: &str| {
            let mut command = lab.initiator_command();
            command.args([
                "claim",
                &url,
                "--json",
                "--standby",
                "--standby-timeout",
                "4",
                "--patience",
                "120",
            ]);
            command.args(["--node", node, "--state", &lab.folder.name(node), "--socket"]);
            Daemon::start(command.arg(lab.folder.name(&format!("{node}.sock"))))
        };
        let event = |node: &Daemon, name: &str| {
            node.wait_for_output(|lines| {
                lines
                    .iter()
                    .filter_map(|line| serde_json::from_str::<Value>(line).ok())
                    .find(|event| event["event"] == name)
            })
        };
        let mut first = start("1");
        assert_eq!(event(&first, "claimed")["epoch"], 1);
        let mut second = start("2");
        assert_eq!(event(&second, "waiting")["replaceable"], true);
        std::thread::sleep(std::time::Duration::from_secs(8));
        assert!(!second.output().contains("taking_over"), "{second}");
        first.kill();
        assert_eq!(event(&second, "claimed")["epoch"], 2);

        let third = start("3");
        event(&third, "waiting");
        second.signal(Signal::STOP);
        assert_eq!(event(&third, "claimed")["epoch"], 3);
        second.signal(Signal::CONT);
        assert_eq!(second.wait(TIMEOUT).and_then(|status| status.code()), Some(10), "{second}");
        let stop = |mut node: Daemon| {
            node.signal(Signal::TERM);
            assert_eq!(node.wait(TIMEOUT).and_then(|status| status.code()), Some(0), "{node}");
        };
        stop(third);

        let refused = run(lab.initiator_command().args(["read", &url, "--output", "/dev/null"]), TIMEOUT);
        assert!(refused.code() == Some(7) && refused.stderr.contains("--release"), "{refused}");
        // A successor learns the size, because the owner opens reads for it.
        let owner = start("4");
        event(&owner, "claimed");
        let early = lab.initiator(["claim", &url, "--json", "--wait", "--early", "--", "echo", "started"]);
        assert!(early.contains("waiting") && early.contains("started"), "{early}");
        stop(owner);
        lab.initiator(["claim", &url, "--layout", "last-mib", "--", "true"]);
        let migrated: Value =
            serde_json::from_str(&lab.initiator(["claim", &url, "--migrate", "--json"])).unwrap();
        assert_eq!(migrated["size"], 64 << 20);
        lab.initiator(["claim", &url, "--release"]);
        assert!(!lab.initiator(["pr", "keys", &url]).contains("0x"));
        guest.run("! dmesg | grep -E 'BUG|WARNING'");
    }

    #[test]
    #[ignore = "long tier"]
    fn mutual_chap_with_lio_needs_correct_credentials() {
        let Some(lab) = Lab::new(lunkeep_tests::programs!(), 1) else { return };
        let mut guest = lab.boot(1);
        guest.run("lio alice 'secret-of-alice' lio 'secret-of-lio'");
        let secret = |name: &str, secret: &str| lab.folder.write(name, secret).to_str().unwrap().to_owned();
        let (right, wrong) = (secret("right", "secret-of-alice"), secret("wrong", "something else"));
        let (target, liar) = (secret("target", "secret-of-lio"), secret("liar", "something else"));
        let info = |user: &str, own: &str, more: &[&str]| {
            let url = format!("iscsi://{URL}");
            let arguments = [&["info", &url, "--chap-user", user, "--chap-secret-file", own], more].concat();
            run(lab.initiator_command().args(arguments), TIMEOUT)
        };
        info("alice", &right, &[]).expect_success();
        info("alice", &right, &["--target-user", "lio", "--target-secret-file", &target]).expect_success();
        info("alice", &wrong, &[]).expect_failure();
        info("bob", &right, &[]).expect_failure();
        info("alice", &right, &["--target-user", "lio", "--target-secret-file", &liar]).expect_failure();
        info("alice", &right, &["--target-user", "other", "--target-secret-file", &target]).expect_failure();
    }
}
