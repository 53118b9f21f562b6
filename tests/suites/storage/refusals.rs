//! Starts a server on an image whose state lacks a fence, with each file system call failing in turn. A
//! check that cannot be completed must refuse the image too. `--full` tries every fault.

use std::path::Path;
use std::process::Command;

use lunkeep_tests::inject::{Fault, Features, Tracer};
use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::target::Target;
use lunkeep_tests::{report, scratch, traced_folder};

use crate::PROGRAMS;
use crate::failures::{login, register};

const SERVE: &str = "serve --listen 127.0.0.1:0 --disk %/a.raw";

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
    let mut peer = login(&target);
    assert!(keys.iter().all(|key| register(&mut peer, *key)));
    peer.logout();
    target.stop();
}

/// Creates `a.raw` with a registration, and checks that the command `line` always fails after `prepare`.
fn assert_always_refused(line: &str, prepare: impl Fn(&Path)) {
    if !traced_folder::available() {
        return;
    }
    let (folder, traces) = (scratch::folder(), scratch::folder());
    change(folder.path(), "size=1M", &[1]);
    prepare(folder.path());
    let line = words(line, folder.path());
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
    assert!(error.contains("fence"), "{error}");
    let mut faults = tracer(None).faults(folder.path());
    faults.retain(|fault| report::full() || fault.reads_attribute());
    let errors: Vec<_> = faults.iter().map(|fault| refusal(&tracer(Some(fault)))).collect();
    assert!(errors.iter().any(|error| error.contains("Input/output error")), "{errors:?}");
}

fn restore_older_state(folder: &Path) {
    shell(folder, "cp -a a.raw.lunkeep copy");
    change(folder, "size=1M", &[2]);
    shell(folder, "rm -r a.raw.lunkeep; mv copy a.raw.lunkeep");
}

#[test]
fn older_state() {
    assert_always_refused(SERVE, restore_older_state);
}

#[test]
fn move_of_older_state() {
    assert_always_refused("image state move %/a.raw.lunkeep %/b.raw", |folder| {
        restore_older_state(folder);
        shell(folder, "mv a.raw b.raw");
    });
}

#[test]
fn diverged_state() {
    assert_always_refused(SERVE, |folder| {
        restore_older_state(folder);
        change(folder, "ro", &[3, 4]);
    });
}

#[test]
fn state_of_an_earlier_identity() {
    assert_always_refused(SERVE, |folder| {
        shell(folder, "mv a.raw.lunkeep copy");
        change(folder, "size=1M", &[2]);
        shell(folder, "rm -r a.raw.lunkeep; mv copy a.raw.lunkeep");
    });
}

#[test]
fn renamed_image_whose_state_is_gone() {
    assert_always_refused(&SERVE.replace("a.raw", "b.raw"), |folder| {
        shell(folder, "mv a.raw b.raw; rm -r a.raw.lunkeep")
    });
}

#[test]
fn changed_copy_of_a_reader() {
    assert_always_refused(&format!("{SERVE} --state %/state"), |folder| {
        change(folder, "ro --state %/state", &[2])
    });
}

#[test]
fn move_over_a_changed_copy() {
    assert_always_refused("image state move %/a.raw.lunkeep %/a.raw --state %/state", |folder| {
        change(folder, "ro --state %/state", &[2]);
    });
}

#[test]
fn move_over_newer_state_without_attribute() {
    assert_always_refused("image state move %/copy %/a.raw", |folder| {
        shell(folder, "cp -a a.raw.lunkeep copy");
        change(folder, "size=1M", &[2]);
        rustix::fs::removexattr(folder.join("a.raw"), "user.lunkeep.lun").unwrap();
    });
}

#[test]
fn unreadable_attribute_keeps_its_revision_while_the_record_is_lost() {
    if !traced_folder::available() {
        return;
    }
    let traces = scratch::folder();
    for line in [SERVE, "image state move %/a.raw.lunkeep %/a.raw"] {
        let attempt = |fault: Option<&Fault>| {
            let folder = scratch::folder();
            let folder = folder.path();
            change(folder, "size=1M", &[1]);
            restore_older_state(folder);
            shell(folder, "mv a.raw.lunkeep/reservations.json .");
            let tracer = Tracer { trace: traces.path().join("trace"), features: Features::All, fault };
            tracer.run(PROGRAMS.target, &words(line, folder), |daemon| {
                daemon.find_output(TIMEOUT, |lines| lines.first().cloned());
                daemon.kill();
            });
            shell(folder, "mv reservations.json a.raw.lunkeep");
            let checked = PROGRAMS.target(words(&format!("{SERVE} --check"), folder));
            assert!(checked.stderr.contains("outdated copy"), "{line}: {fault:?}");
            tracer.faults(folder)
        };
        let faults = Vec::from_iter(attempt(None).into_iter().filter(Fault::reads_attribute));
        assert!(faults.len() >= 2, "{faults:?}");
        faults.iter().for_each(|fault| drop(attempt(Some(fault))));
    }
}

/// Otherwise a power cut could leave the current state without the revision that its image records.
#[test]
fn revision_is_synced_before_it_is_replaced() {
    if !traced_folder::available() {
        return;
    }
    let folder = scratch::folder();
    let mut target =
        Target::serve(PROGRAMS, ["--disk", &format!("{}/a.raw,size=1M", folder.path().display())]);
    let mut peer = login(&target);
    let tracer = Tracer { trace: folder.path().join("trace"), features: Features::All, fault: None };
    assert!(tracer.attach(target.daemon().id(), || register(&mut peer, 1)));
    let trace = tracer.text();
    let position =
        |call, file| trace.lines().position(|it| it.contains(call) && it.contains(file)).expect(&trace);
    assert!(position("sync(", "/revisions") < position("rename", "/reservations.json"), "{trace}");
}
