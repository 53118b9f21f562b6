//! The `bench` load generator.

use std::fs;
use std::process::Command;

use lunkeep_tests::process::{Daemon, TIMEOUT};
use lunkeep_tests::programs;
use serde_json::Value;

use super::fixture::{RemoteDisk, SIZE, Served, TargetMode, with_each_target};

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

fn count(report: &Value, part: &str) -> u64 {
    report[part]["commands"].as_u64().unwrap_or_else(|| panic!("no {part} in {report:#}"))
}

const BRIEF: [&str; 5] = ["--json", "--time", "0.3", "--warmup", "0"];

#[test]
#[ignore = "system tier"]
fn read_benchmark_leaves_disk_unchanged() {
    with_each_target(TargetMode::NoAuth, |remote| {
        let before = fs::read(remote.disk()).unwrap();
        for flags in [
            &["--pattern", "randread", "--sessions", "3", "--queue-depth", "4"][..],
            &["--pattern", "seqread", "--request-size", "64K", "--digests"],
        ] {
            let report =
                json(&remote.run(&[&["bench", &remote.url][..], &BRIEF, flags].concat()).expect_success());
            assert!(count(&report, "total") > 0, "{report:#}");
            assert_eq!(report["span"], SIZE);
            assert!(
                report["reads"].is_null() && report["process"].is_null(),
                "`reads` and `process` must be null: {report:#}"
            );
            let [p50, p99, max] =
                ["p50", "p99", "max"].map(|key| report["total"]["latency_us"][key].as_f64().unwrap());
            assert!(0.0 < p50 && p50 <= p99 && p99 <= max, "{report:#}");
            assert!(report["generator"]["cpu_seconds"].as_f64().unwrap() > 0.0, "{report:#}");
        }
        assert!(fs::read(remote.disk()).unwrap() == before, "the disk changed");
    });
}

#[test]
#[ignore = "system tier"]
fn write_benchmark_is_refused_without_destructive_flag() {
    with_each_target(TargetMode::NoAuth, |remote| {
        let before = fs::read(remote.disk()).unwrap();
        let load = ["--pattern", "mixed", "--read-share", "50", "--request-size", "8K", "--span", "1M"];
        let without = [&["bench", &remote.url][..], &BRIEF, &load].concat();
        let refused = remote.run(&without);
        assert_eq!(refused.code(), Some(2), "{refused}");
        assert!(refused.stderr.contains("--destructive"), "{refused}");
        assert!(fs::read(remote.disk()).unwrap() == before, "the refused benchmark wrote to the disk");

        let pid = std::process::id().to_string();
        let report =
            json(&remote.run(&[&without[..], &["--destructive", "--pid", &pid]].concat()).expect_success());
        assert_eq!(count(&report, "reads") + count(&report, "writes"), count(&report, "total"));
        assert!(count(&report, "reads") > 0 && count(&report, "writes") > 0, "{report:#}");
        assert!(report["process"]["processors"].is_number(), "{report:#}");
        let after = fs::read(remote.disk()).unwrap();
        let (span, rest) = after.split_at(1 << 20);
        assert!(span != &before[..1 << 20], "nothing was written");
        assert!(rest == &before[1 << 20..], "written beyond the span");
    });
}

#[test]
#[ignore = "system tier"]
fn invalid_bench_flags_are_refused() {
    with_each_target(TargetMode::NoAuth, |remote| {
        for (flags, culprit) in [
            (["--request-size", "1000"], "--request-size 1000"),
            (["--span", "1T"], "--span"),
            (["--pid", "4294967295"], "--pid"),
        ] {
            let refused = remote.run(&[&["bench", &remote.url][..], &flags].concat());
            assert_eq!(refused.code(), Some(2), "{refused}");
            assert!(refused.stderr.contains(culprit), "{refused}");
        }
    });
}

#[test]
fn bench_exits_with_error_when_target_is_killed() {
    let RemoteDisk { folder, served: Served::Ours(target), url, .. } = RemoteDisk::ours(TargetMode::NoAuth)
    else {
        unreachable!("the target is not Lunkeep")
    };
    let mut command = Command::new(programs!().initiator);
    command.args(["bench", &url, "--state", &folder.name("state"), "--time", "86400"]);
    let mut load = Daemon::start(&mut command);
    let answered = || {
        let sessions = &programs!().ctl(&target, &["session", "list"])["sessions"];
        sessions[0]["commands"].as_u64().unwrap_or_default()
    };
    while answered() < 1000 {
        assert!(load.is_alive(), "{load}");
    }
    target.kill();
    assert_eq!(load.wait(TIMEOUT).and_then(|status| status.code()), Some(6), "{load}");
}
