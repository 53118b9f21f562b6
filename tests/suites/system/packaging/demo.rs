//! `packaging/demo` says what is missing. The suite `guide` runs its build in the long tier.

use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::process::Command;

use lunkeep_tests::process::Outcome;
use lunkeep_tests::target::Folder;

use crate::packaging::{repository, run};

/// Runs the script on a host that has the base utilities and these shell scripts as programs.
fn demo_with(programs: &[(&str, &str)]) -> Outcome {
    let folder = Folder::new();
    for name in ["dirname", "head", "realpath", "sed", "sort", "uname"] {
        let found = run(Command::new("sh").args(["-c", "command -v $0", name]), 60).expect_success();
        symlink(found.trim(), folder.file(name)).unwrap();
    }
    std::fs::create_dir(folder.file("demo")).unwrap();
    for (name, script) in programs {
        let path = folder.write(name, format!("#!/bin/sh\n{script}\n"));
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
    }
    let mut demo = Command::new(repository().join("packaging/demo"));
    demo.args(["--takeovers", "1"]).current_dir(folder.path()).env_clear();
    for variable in ["PATH", "HOME", "CARGO_TARGET_DIR"] {
        demo.env(variable, folder.path());
    }
    run(&mut demo, 60)
}

#[test]
fn names_missing_tool() {
    for (programs, message) in [
        (&[][..], "Rust is not installed"),
        (&[("cargo", "echo cargo 1.99.0")], "Rust 1.99.0 is too old"),
        (&[("cargo", "echo 'cargo 1.9.0 (abc 2016-05-01)'")], "Rust 1.9.0 is too old"),
        (&[("cargo", "echo cargo 1.1000.0-nightly")], "no C compiler"),
    ] {
        let outcome = demo_with(programs);
        assert!(outcome.code() == Some(1) && outcome.stderr.contains(message), "{message}: {outcome}");
    }
}

#[test]
fn starts_demo_with_oldest_rust() {
    let cargo = format!("[ $1 = build ] || echo cargo {}.0", env!("CARGO_PKG_RUST_VERSION"));
    let outcome = demo_with(&[("cargo", &cargo), ("cc", ""), ("demo/lunkeep-initiator", "echo \"$@\"")]);
    assert_eq!(outcome.expect_success(), "demo --takeovers 1\n");
}
