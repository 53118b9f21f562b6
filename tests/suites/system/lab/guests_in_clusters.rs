//! A Linux guest as the `qemu` resource of a cluster, with the timers of `packaging/examples/guest.toml`.
//!
//! The guest's `writer` reports each synced record on the console, with a counter that exists only in its memory.

mod cluster;
mod console;
mod image;
mod record;

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use lunkeep_tests::report;
use rustix::process::Signal;
use serde_json::Value;

use cluster::{Cluster, DISK_LEN, NODES, PROGRAMS};

/// What the guest has reported between two boots.
struct Boot {
    /// The number of intact records that it found on its disk.
    found: u64,
    /// When each of its own records was reported as synced.
    synced: Vec<Instant>,
}

/// Reads the console. Fails if the guest has had an I/O error, or if its counter has skipped or repeated a value.
fn boots(cluster: &Cluster) -> Vec<Boot> {
    let mut boots: Vec<Boot> = Vec::new();
    for line in cluster.console.lines() {
        assert!(!line.text.contains("I/O error"), "{}", line.text);
        // The previous boot may have ended in the middle of a line.
        if let Some((_, found)) = line.text.split_once("booted ") {
            boots.push(Boot { found: found.parse().unwrap(), synced: Vec::new() });
        } else if let Some(numbers) = line.text.strip_prefix("synced ")
            && numbers.chars().all(|character| character.is_ascii_digit() || character == ' ')
        {
            let boot = boots.last_mut().unwrap();
            let counter = boot.synced.len() as u64;
            assert_eq!(numbers, format!("{} {counter}", boot.found + counter));
            boot.synced.push(line.at);
        }
    }
    boots
}

/// Waits until the guest has synced more records, and checks that it has booted `count` times.
#[track_caller]
fn expect_writing(cluster: &Cluster, count: usize) -> Vec<Boot> {
    let since = Instant::now();
    cluster.wait_until("the guest syncs records", || {
        let boots = boots(cluster);
        let synced = boots.last().map_or(0, |boot| boot.synced.iter().filter(|at| **at > since).count());
        boots.len() >= count && synced >= 20
    });
    let boots = boots(cluster);
    assert_eq!(boots.len(), count, "the number of boots");
    boots
}

/// Checks that the image holds every record that the guest has reported as synced.
fn expect_intact_records(cluster: &Cluster) {
    let boots = boots(cluster);
    let image = fs::read(cluster.folder.file("disk.raw")).unwrap();
    let sectors = image.as_chunks::<{ record::LEN }>().0;
    for boot in boots {
        for counter in 0..boot.synced.len() as u64 {
            let number = boot.found + counter;
            let sector = &sectors[usize::try_from(number).unwrap()];
            assert_eq!(record::counter(number, sector), Some(counter), "sector {number}");
        }
    }
}

fn has_printed(cluster: &Cluster, text: &str) -> bool {
    cluster.console.lines().iter().any(|line| line.text.contains(text))
}

/// Migrates the guest to `node`. Returns the longest time between two of its synced records meanwhile.
fn migrate(cluster: &Cluster, node: &str) -> Duration {
    let began = Instant::now();
    cluster.order(node, &["move", "vm", node]).expect_success();
    assert!(cluster.is_online_on(node));
    let boot = expect_writing(cluster, 1).remove(0);
    let mut longest = Duration::ZERO;
    for [before, after] in boot.synced.array_windows() {
        if *after > began {
            longest = longest.max(*after - *before);
        }
    }
    longest
}

/// For each migration, the time from the source's STOP event to the destination's RESUME, by QEMU's timestamps.
fn standstills(cluster: &Cluster) -> Vec<Duration> {
    let mut standstills = Vec::new();
    let mut stopped = None;
    for line in cluster.monitor.lines() {
        let message: Value = serde_json::from_str(&line.text).unwrap();
        let Some(seconds) = message["timestamp"]["seconds"].as_u64() else { continue };
        let microseconds = message["timestamp"]["microseconds"].as_u64().unwrap();
        let time = Duration::from_secs(seconds) + Duration::from_micros(microseconds);
        if message["event"] == "STOP" {
            stopped = Some(time);
        } else if message["event"] == "RESUME"
            && let Some(stopped) = stopped.take()
        {
            standstills.push(time.saturating_sub(stopped));
        }
    }
    standstills
}

fn report_pauses(cluster: &Cluster, pauses: &[Duration]) {
    let standstills = standstills(cluster);
    assert_eq!(standstills.len(), pauses.len(), "each migration pauses the guest once");
    let mut downtimes = Vec::new();
    for event in cluster.events() {
        if let Some((_, rest)) = event.split_once("downtime of ") {
            downtimes.push(rest.split(' ').next().unwrap().to_owned());
        }
    }
    assert_eq!(downtimes.len(), pauses.len(), "each migration logs QEMU's downtime once");
    let mut table =
        "| Migration | QEMU's downtime | Guest paused | Longest wait for a synced write |\n".to_owned();
    table += "|--:|--:|--:|--:|\n";
    for (index, downtime) in downtimes.iter().enumerate() {
        let standstill = standstills[index].as_millis();
        let pause = pauses[index].as_millis();
        table += &format!("| {} | {downtime} ms | {standstill} ms | {pause} ms |\n", index + 1);
    }
    report::table("guest-migration-pauses", &table);
}

/// Doubles the LUN, and has the guest write to its new end.
fn grow_disk(cluster: &Cluster) {
    let size = 2 * DISK_LEN;
    PROGRAMS.ctl(&cluster.target, &["lun", "grow", "0", &size.to_string()]);
    let sectors = size / 512;
    cluster.console.run(&format!("until [ $(cat /sys/block/vda/size) = {sectors} ]; do sleep 0.2; done"));
    let last = sectors - 1;
    cluster
        .console
        .run(&format!("echo end | dd of=/dev/vda seek={last} conv=fsync status=none && echo grown"));
    cluster.wait_until("the guest has written to the new end", || has_printed(cluster, "grown"));
    let image = fs::read(cluster.folder.file("disk.raw")).unwrap();
    assert!(image[usize::try_from(last * 512).unwrap()..].starts_with(b"end\n"));
}

#[test]
#[ignore = "system tier"]
fn guest_migrates_sees_its_disk_grow_and_fails_over() {
    let Some(cluster) = Cluster::start() else { return };
    expect_writing(&cluster, 1);
    let migrations = if report::long_tier() { 20 } else { 3 };
    let mut pauses = Vec::new();
    for number in 1..=migrations {
        pauses.push(migrate(&cluster, NODES[number % 3]));
        // So the disk grows under a guest that has migrated, and that migrates again.
        if number == 2 {
            grow_disk(&cluster);
        }
    }
    report_pauses(&cluster, &pauses);

    let host = NODES[migrations % 3];
    cluster.kill_host(host);
    let boots = expect_writing(&cluster, 2);
    assert!(boots[1].found >= boots[0].synced.len() as u64, "synced records are missing");
    cluster.wait_until("the group is online again", || NODES.iter().any(|node| cluster.is_online_on(node)));
    expect_writing(&cluster, 2);
    expect_intact_records(&cluster);
}

#[test]
#[ignore = "system tier"]
fn guest_runs_on_after_a_stalled_daemon_and_a_failed_migration() {
    let Some(cluster) = Cluster::start() else { return };
    expect_writing(&cluster, 1);
    let epoch = cluster.group("a").unwrap().epoch;
    cluster.daemon("a").signal(Signal::STOP);
    sleep(Duration::from_secs(3));
    cluster.daemon("a").signal(Signal::CONT);
    expect_writing(&cluster, 1);
    cluster.wait_until_online_on("a");
    assert_eq!(cluster.group("a").unwrap().epoch, epoch);

    // The destination refuses a guest whose memory differs from its own.
    cluster.folder.write("memory", "256M");
    let refusal = cluster.order("a", &["move", "vm", "b"]).expect_failure();
    assert!(refusal.contains("Size mismatch"), "{refusal}");
    expect_writing(&cluster, 1);
    cluster.wait_until_online_on("a");

    cluster.folder.write("memory", "128M");
    migrate(&cluster, "b");
    expect_intact_records(&cluster);
}

#[test]
#[ignore = "system tier"]
fn a_panic_restarts_the_guest_and_a_power_off_does_not() {
    let Some(cluster) = Cluster::start() else { return };
    expect_writing(&cluster, 1);
    cluster.console.run("echo c >/proc/sysrq-trigger");
    cluster.wait_for_event("it exited with code 1 (error: the guest has panicked");
    expect_writing(&cluster, 2);

    cluster.order("a", &["stop", "vm"]).expect_success();
    cluster.wait_until("the guest has seen its power button", || has_printed(&cluster, "power button"));
    cluster.wait_for_event("the guest has powered off");
    cluster.order("a", &["start", "vm"]).expect_success();
    expect_writing(&cluster, 3);

    cluster.console.run("shut_down");
    for node in NODES {
        cluster.wait_until("the group is down", || {
            cluster.group(node).is_some_and(|group| group.state == "down")
        });
    }
    assert_eq!(boots(&cluster).len(), 3);
    expect_intact_records(&cluster);
}
