//! The version and the commit that the programs report.

use std::fs;
use std::process::Command;

use lunkeep_tests::foreign;
use lunkeep_tests::http::Door;
use lunkeep_tests::target::{Folder, Target};

use crate::packaging::{PROGRAMS, repository, run};

const VERSION: &str = env!("CARGO_PKG_VERSION");

#[test]
fn reported_version_matches_changelog() {
    let commit = lunkeep_console::COMMIT;
    let long = commit.map_or_else(|| VERSION.to_owned(), |commit| format!("{VERSION} ({commit})"));
    assert_eq!(PROGRAMS.target(["--version"]).expect_success(), format!("lunkeep-target {long}\n"));
    assert_eq!(PROGRAMS.initiator(["--version"]).expect_success(), format!("lunkeep-initiator {long}\n"));

    let folder = Folder::new();
    let (disk, socket) = (folder.name("disk.img,size=1M"), folder.name("sock"));
    let _target = Target::serve(PROGRAMS, ["--disk", &disk, "--control", &socket]);
    let get = |path| Door::Socket(&socket).ask("GET", path, None);
    let health = get("/health").json();
    assert_eq!((health["version"].as_str(), health["commit"].as_str()), (Some(VERSION), commit));
    let sample = format!("lunkeep_build_info{{version=\"{VERSION}\",commit=\"{}\"}} 1", commit.unwrap_or(""));
    assert!(get("/metrics").body.contains(&sample));

    let changelog = fs::read_to_string(repository().join("CHANGELOG.md")).unwrap();
    let mut headings = changelog.lines().filter_map(|line| line.strip_prefix("## "));
    assert_eq!(headings.find(|heading| *heading != "Unreleased"), Some(VERSION));
}

#[test]
#[ignore = "system tier"]
fn packaged_lab_reports_the_same_version() {
    if !foreign::available(&["python3"]) {
        return;
    }
    let folder = Folder::new();
    let lab = folder.file("lunkeep-lab");
    run(Command::new(repository().join("packaging/build-lab")).arg(&lab), 60).expect_success();
    let reported = run(Command::new(&lab).arg("--version"), 60).expect_success();
    assert_eq!(reported, format!("lunkeep-lab {VERSION}\n"));
}

#[test]
#[ignore = "system tier"]
fn build_embeds_commit_of_own_repository_not_enclosing_one() {
    if !foreign::available(&["git"]) {
        return;
    }
    let folder = Folder::new();
    let script = folder.file("script");
    let mut rustc = Command::new("rustc");
    rustc.args(["--edition=2024", "-o"]).arg(&script).arg(repository().join("console/build.rs"));
    run(&mut rustc, 300).expect_success();
    let git = |line: &str| {
        let mut git = Command::new("git");
        git.args("-c user.name=Test -c user.email=test@example.org -c commit.gpgsign=false".split(' '));
        run(git.args(line.split(' ')).current_dir(folder.path()), 60).expect_success()
    };
    git("init -q repo");
    git("-C repo commit -q --allow-empty -m first");
    git("-C repo worktree add -q ../linked");
    let head = git("-C repo rev-parse --short=10 HEAD");

    let build = |package: &str, given: Option<&str>| {
        fs::create_dir_all(folder.file(package)).unwrap();
        let mut command = Command::new(&script);
        command.current_dir(folder.file(package)).env("CARGO_MANIFEST_DIR", folder.file(package));
        command.env_remove("LUNKEEP_COMMIT").envs(given.map(|given| ("LUNKEEP_COMMIT", given)));
        run(&mut command, 60).expect_success()
    };
    for (package, given, commit) in [
        ("repo/console", None, head.trim()),
        ("linked/console", None, head.trim()),
        ("repo/third-party/lunkeep/console", None, ""),
        ("repo/lunkeep-console", None, ""),
        ("repo/console", Some("abc123"), "abc123"),
        ("repo/console", Some(""), ""),
    ] {
        let output = build(package, given);
        assert!(output.contains(&format!("BUILD_COMMIT={commit}\n")), "{package}: {output}");
        assert_eq!(output.contains("rerun-if-changed"), commit == head.trim(), "{package}: {output}");
    }
    assert!(build("repo/console", Some("two\nlines")).contains("cargo::error=LUNKEEP_COMMIT"));
}
