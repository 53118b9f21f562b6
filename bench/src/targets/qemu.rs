//! Durable first writes with `qemu-img bench`, and the qcow2 overlay that a clone is compared with.

use std::path::Path;
use std::time::Duration;

use lunkeep_tests::foreign;
use lunkeep_tests::process::{Daemon, TIMEOUT, run, wait_until};
use serde_json::{Value, json};

use super::loads::{Cache, Load};
use super::settings::Settings;

/// Assumed writes per second, since `qemu-img bench` runs for a number of requests and not for a time.
const RATE: f64 = 2000.0;

/// Distance between writes. It is odd in pages, so a run spreads over the image and repeats no page.
const STEP: u64 = 4099 * 4096;

/// Measures a new overlay on the raw image `base`, created with the qcow2 `options`.
pub(crate) fn measure_overlay(settings: &Settings, load: &Load, base: &Path, options: &str) -> Value {
    let folder = tempfile::tempdir_in(&settings.dir).expect("a folder for the overlay");
    // The path of a socket must be short.
    let sockets = tempfile::tempdir().expect("a folder for the socket");
    let (overlay, socket) = (folder.path().join("overlay.qcow2"), sockets.path().join("nbd"));
    let mut create = foreign::command("qemu-img");
    create.args(["create", "-f", "qcow2", "-o", options, "-F", "raw", "-b"]);
    run(create.arg(base.canonicalize().expect("the image exists")).arg(&overlay), TIMEOUT).expect_success();
    let mut serve = foreign::command("qemu-nbd");
    serve.args(["--format=qcow2", "--cache=writeback", "--aio=threads", "--persistent", "--socket"]);
    let mut server = Daemon::start(serve.args([&socket, &overlay]));
    wait_until("qemu-nbd listens", || socket.exists());
    let result = generate(settings, load, &format!("nbd+unix:///?socket={}", socket.display()));
    server.interrupt(TIMEOUT);
    result
}

/// One round of FUA writes, with the rate in the format of `lunkeep-initiator bench --json`.
pub(crate) fn generate(settings: &Settings, load: &Load, url: &str) -> Value {
    let flag = |name| load.flag(name).expect("the workload lacks a required flag");
    let pages = (settings.size(Cache::Cold) << 8) as f64;
    let count = (settings.cold_time * RATE).min(pages / 2.0).round();
    let mut command = foreign::command("qemu-img");
    command
        .args(["bench", "-w", "--pattern=90", "-f", "raw", "-t", "directsync", url])
        .args(["-s", flag("--request-size"), "-d", flag("--queue-depth")])
        .args([format!("-S{STEP}"), format!("-c{count}")]);
    // Allow for a disk with 50 writes per second.
    let text = run(&mut command, TIMEOUT + Duration::from_secs_f64(count / 50.0)).expect_success();
    // "Run completed in 0.123 seconds."
    let seconds = text.split_whitespace().rev().find_map(|word| word.parse::<f64>().ok());
    json!({ "total": { "iops": count / seconds.unwrap_or_else(|| panic!("no time in {text:?}")) } })
}
