//! Starts a server on an image whose state is missing or outdated, with each file system call failing in turn.
//! A check that cannot be completed must refuse the image too. The long tier tries every fault.

use std::path::Path;
use std::process::Command;

use lunkeep_tests::inject::{Features, Tracer};
use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::target::Target;
use lunkeep_tests::{report, scratch, traced_folder};
use serde_json::json;
use sha2::{Digest as _, Sha256};

use crate::storage::PROGRAMS;
use crate::storage::failures::register;

const SERVE: &str = "serve --listen 127.0.0.1:0 --disk %/a.raw --state %/state";

fn shell(folder: &Path, line: &str) {
    run(Command::new("sh").args(["-ec", line]).current_dir(folder), TIMEOUT).expect_success();
}

/// Splits a command line, in which `%` stands for `folder`.
fn words(line: &str, folder: &Path) -> Vec<String> {
    line.split(' ').map(|word| word.replace('%', folder.to_str().unwrap())).collect()
}

/// Registers each of `keys` on the image `a.raw`.
fn change(folder: &Path, options: &str, keys: &[u8]) {
    let target = Target::serve(PROGRAMS, words(&format!("--disk %/a.raw,{options}"), folder));
    let mut peer = target.login(1);
    assert!(keys.iter().all(|key| register(&mut peer, *key)));
    peer.logout();
    target.stop();
}

/// Creates `a.raw` with a registration, and checks that `serve` always fails after `prepare`.
fn assert_always_refused(prepare: impl Fn(&Path)) {
    if !traced_folder::available() {
        return;
    }
    let (folder, traces) = (scratch::folder(), scratch::folder());
    change(folder.path(), "size=1M --state %/state", &[1]);
    prepare(folder.path());
    let line = words(SERVE, folder.path());
    let refusal = |tracer: &Tracer<'_>| {
        tracer.run(PROGRAMS.target, &line, |daemon| {
            let output = daemon.find_output(TIMEOUT, |lines| lines.first().cloned());
            assert_eq!(output, None, "{:?}\n{}", tracer.fault, tracer.text());
            // Calls are counted per thread, so a fault can also hit the dynamic loader, which exits with 127.
            assert!(matches!(daemon.wait(TIMEOUT).unwrap().code(), Some(1 | 127)), "{daemon}");
            daemon.log()
        })
    };
    let tracer = |fault| Tracer { trace: traces.path().join("trace"), features: Features::All, fault };
    let error = refusal(&tracer(None));
    assert!(error.contains("image state reset"), "{error}");
    let faults = tracer(None).faults(folder.path());
    let sample = faults.iter().step_by(if report::long_tier() { 1 } else { 5 });
    let errors: Vec<_> = sample.map(|fault| refusal(&tracer(Some(fault)))).collect();
    assert!(errors.iter().any(|error| error.contains("Input/output error")), "{errors:?}");
}

/// Moves the state to `state/luns` as release 0.1.3 did, which last started the image under the number `start`.
fn move_as_released(folder: &Path, start: u64) {
    shell(folder, "mkdir -p state/luns; mv a.raw.lunkeep state/luns/moved; mkdir a.raw.lunkeep");
    let body = json!({ "to": folder.join("state/luns/moved"), "start": start }).to_string();
    let sha256: String = Sha256::digest(&body).iter().map(|byte| format!("{byte:02x}")).collect();
    let header = json!({ "kind": "moved state", "version": 3, "sha256": sha256 });
    std::fs::write(folder.join("a.raw.lunkeep/moved.json"), format!("{header}\n{body}")).unwrap();
}

#[test]
#[ignore = "system tier"]
fn missing_state() {
    assert_always_refused(|folder| {
        move_as_released(folder, 0);
        shell(folder, "rm -r state/luns/*");
    });
}

#[test]
#[ignore = "system tier"]
fn older_state() {
    assert_always_refused(|folder| move_as_released(folder, 1));
}
