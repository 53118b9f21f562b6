//! Multipath access to one LUN.

use std::process::Command;
use std::time::Instant;

use lunkeep_tests::cut_relay::CutRelay;
use lunkeep_tests::process::{Daemon, TIMEOUT};
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::{foreign, programs};

use super::fixture::{Attached, SIZE, qemu_io};

/// A target with two portals, each behind its own relay.
struct TwoPortals {
    folder: Folder,
    target: Target,
    relays: [CutRelay; 2],
    urls: [String; 2],
}

impl TwoPortals {
    /// `groups` holds the portal group tag of each portal.
    fn new(groups: [u16; 2]) -> Self {
        let folder = Folder::new();
        let [first, second] = groups;
        let config = format!(
            "[[portal]]\nlisten = \"127.0.0.1:0\"\ngroup = {first}\n\
             [[portal]]\nlisten = \"127.0.0.1:0\"\ngroup = {second}\n\
             [[target]]\nname = \"iqn.2026-11.org.example:disk\"\n\
             [[target.lun]]\npath = \"disk.raw\"\nsize = \"{SIZE}\"\n"
        );
        let target = Target::configured(programs!(), &folder.write("config.toml", config), &[]);
        let portals = target.document()["portals"].as_array().unwrap().clone();
        let portal = |index: usize| portals[index]["listen"].as_str().unwrap().parse().unwrap();
        let relays = [0, 1].map(|index| CutRelay::to(portal(index)));
        let urls =
            [0, 1].map(|index| format!("iscsi://{}/iqn.2026-11.org.example:disk/0", relays[index].portal()));
        Self { folder, target, relays, urls }
    }

    fn attach(&self, policy: &str) -> Attached {
        let more = ["--path", &self.urls[1], "--policy", policy];
        let attached = Attached::to(&self.folder, &self.urls[0], &more);
        let paths = attached.document()["paths"].as_array().unwrap();
        assert!(paths.len() == 2 && paths.iter().all(|path| path["up"] == true), "{paths:?}");
        attached
    }
}

/// Starts a write-and-verify workload.
fn load(uri: &str, rounds: usize) -> Daemon {
    let mut command: Command = foreign::command("qemu-io");
    command.args(["-f", "raw"]);
    for round in 0..rounds {
        let pattern = |at: usize| (round * 16 + at) % 255 + 1;
        for at in 0..16 {
            command.args(["-c", &format!("aio_write -q -P {} {at}M 1M", pattern(at))]);
        }
        command.args(["-c", "aio_flush"]);
        for at in 0..16 {
            command.args(["-c", &format!("read -q -P {} {at}M 1M", pattern(at))]);
        }
    }
    Daemon::start(command.arg(uri))
}

#[track_caller]
fn assert_client_succeeds(mut client: Daemon) {
    let status = client.wait(TIMEOUT * 2);
    let said = format!("{}{}", client.output(), client.log());
    let bad = ["failed", "error", "Pattern"].iter().any(|word| said.contains(word));
    assert!(status.is_some_and(|status| status.success()) && !bad, "{said}");
}

fn wait_for(relay: &CutRelay, megabytes: u64, client: &mut Daemon) {
    let from = relay.passed();
    while relay.passed() < from + (megabytes << 20) && client.is_alive() {
        std::thread::yield_now();
    }
}

fn assert_survives_path_loss(policy: &str, lose: impl Fn(&CutRelay)) {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let setup = TwoPortals::new([1, 1]);
    let attached = setup.attach(policy);
    let mut client = load(&attached.uri(), 12);
    wait_for(&setup.relays[0], 30, &mut client);
    lose(&setup.relays[0]);
    // The failed path never recovers, so the client succeeds only if its requests are retried on the other
    // path.
    assert_client_succeeds(client);
    attached.stop();
    setup.target.stop();
}

#[test]
#[ignore = "system tier"]
fn portal_loss_causes_no_io_errors() {
    for policy in ["least-queue", "round-robin"] {
        assert_survives_path_loss(policy, CutRelay::cut);
    }
}

#[test]
#[ignore = "system tier"]
fn stalled_portal_causes_no_io_errors() {
    assert_survives_path_loss("least-queue", CutRelay::silence);
}

#[test]
#[ignore = "system tier"]
fn measure_path_failover_time() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let mut table =
        String::from("gap after the loss of one of two portals, 4 KiB writes one after another\n");
    for (name, lose) in [("cut", CutRelay::cut as fn(&CutRelay)), ("silent", CutRelay::silence)] {
        let setup = TwoPortals::new([1, 1]);
        let attached = setup.attach("failover");
        let uri = attached.uri();
        qemu_io(&uri, &["write -P 1 0 4k"]);
        lose(&setup.relays[0]);
        let begun = Instant::now();
        // The measured time is an upper bound: it includes starting qemu-io, connecting and reading the size.
        qemu_io(&uri, &["write -P 2 0 4k", "read -P 2 0 4k"]);
        let gap = begun.elapsed();
        table.push_str(&format!("  {name}: {} ms, of which a client of its own takes ", gap.as_millis()));
        let begun = Instant::now();
        qemu_io(&uri, &["write -P 3 0 4k", "read -P 3 0 4k"]);
        table.push_str(&format!("{} ms\n", begun.elapsed().as_millis()));
        setup.relays[0].heal();
        attached.stop();
        setup.target.stop();
    }
    lunkeep_tests::report::table("attach-gap", &table);
}

/// Writes in flight on the failed portal group wait until it is reachable again.
#[test]
#[ignore = "system tier"]
fn reads_continue_while_one_portal_group_is_down() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let setup = TwoPortals::new([1, 2]);
    let attached = setup.attach("round-robin");
    let mut client = load(&attached.uri(), 8);
    wait_for(&setup.relays[0], 20, &mut client);
    setup.relays[0].cut();
    // Reads fail over to the other portal group at once, unless they overlap a pending write.
    qemu_io(&attached.uri(), &["read -P 0 60M 1M", "read -P 0 61M 1M", "read -P 0 62M 1M"]);
    setup.relays[0].heal();
    assert_client_succeeds(client);
    attached.stop();
    setup.target.stop();
}

#[test]
fn paths_to_different_luns_are_refused() {
    let folder = Folder::new();
    let disks = ["a.raw", "b.raw"].map(|name| format!("{},size=8M", folder.name(name)));
    let target = Target::serve(programs!(), ["--disk", &disks[0], "--disk", &disks[1]]);
    let (socket, state) = (folder.name("nbd.sock"), folder.name("initiator"));
    let refused = programs!().initiator([
        "attach",
        &target.url(0),
        "--path",
        &target.url(1),
        "--socket",
        &socket,
        "--state",
        &state,
    ]);
    assert_eq!(refused.code(), Some(5), "{refused}");
    assert!(refused.stderr.contains("different logical units"), "{refused}");
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn failover_to_initially_down_portal() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let setup = TwoPortals::new([1, 1]);
    setup.relays[1].cut();
    let more = ["--path", &setup.urls[1], "--policy", "round-robin"];
    let attached = Attached::to(&setup.folder, &setup.urls[0], &more);
    assert_eq!(attached.document()["paths"][1]["up"], false, "{:#}", attached.document());
    qemu_io(&attached.uri(), &["write -P 1 0 1M"]);
    setup.relays[1].heal();
    setup.relays[0].cut();
    qemu_io(&attached.uri(), &["read -P 1 0 1M", "write -P 2 1M 1M", "read -P 2 1M 1M"]);
    attached.stop();
    setup.target.stop();
}

#[test]
#[ignore = "system tier"]
fn initially_down_portal_group_is_used_once_reachable() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let setup = TwoPortals::new([1, 2]);
    setup.relays[1].cut();
    let more = ["--path", &setup.urls[1], "--policy", "round-robin"];
    let attached = Attached::to(&setup.folder, &setup.urls[0], &more);
    qemu_io(&attached.uri(), &["write -P 1 0 1M"]);
    setup.relays[1].heal();
    let (end, before) = (Instant::now() + TIMEOUT, setup.relays[1].passed());
    while setup.relays[1].passed() < before + (4 << 20) {
        assert!(Instant::now() < end, "the second path is not used");
        qemu_io(&attached.uri(), &["write -P 2 0 4M", "read -P 2 0 4M"]);
    }
    attached.stop();
    setup.target.stop();
}
