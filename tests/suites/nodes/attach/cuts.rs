//! Network outages while NBD clients are doing I/O.

use std::process::Command;

use lunkeep_tests::cut_relay::CutRelay;
use lunkeep_tests::foreign;
use lunkeep_tests::process::{Daemon, TIMEOUT};
use lunkeep_tests::target::Folder;

use super::fixture::{Attached, qemu_io, serve};

/// Starts a write-and-verify workload that runs long enough to be interrupted.
fn load(uri: &str) -> Daemon {
    let mut command: Command = foreign::command("qemu-io");
    command.args(["-f", "raw"]);
    for round in 0..8 {
        for at in 0..32 {
            command.args(["-c", &format!("write -P {} {at}M 1M", round * 32 + at)]);
        }
        for at in 0..32 {
            command.args(["-c", &format!("read -P {} {at}M 1M", round * 32 + at)]);
        }
        command.args(["-c", "flush"]);
    }
    Daemon::start(command.arg(uri))
}

fn assert_survives_disconnect(cut: impl Fn(&CutRelay)) {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let folder = Folder::new();
    let target = serve(&folder, "disk.raw");
    let relay = CutRelay::to(target.portal());
    let url = target.url(0).replacen(&target.portal().to_string(), &relay.portal().to_string(), 1);
    let attached = Attached::to(&folder, &url, &[]);
    let mut client = load(&attached.uri());
    for megabytes in [20, 120, 300] {
        while relay.passed() < megabytes << 20 && client.is_alive() {
            std::thread::yield_now();
        }
        cut(&relay);
        std::thread::sleep(std::time::Duration::from_millis(300));
        relay.heal();
    }
    let status = client.wait(TIMEOUT * 2);
    let said = format!("{client}");
    let bad = ["failed", "error", "Pattern"].iter().any(|word| said.contains(word));
    assert!(status.is_some_and(|status| status.success()) && !bad, "{said}");
    qemu_io(&attached.uri(), &["read -P 255 31M 1M", "read -P 224 0 1M"]);
    attached.stop();
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn disconnects_cause_no_io_errors() {
    assert_survives_disconnect(CutRelay::cut);
}

#[test]
#[ignore = "system tier"]
fn network_stalls_cause_no_io_errors() {
    assert_survives_disconnect(CutRelay::silence);
}
