//! Runs the `sh` blocks of the README and the guides as written, and checks the links of the manual.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use lunkeep_tests::process::{self, Outcome};
use lunkeep_tests::report::{full, skip};
use lunkeep_tests::target::{Folder, Programs};
use lunkeep_tests::{foreign, manual, programs};

const PROGRAMS: Programs = programs!();

/// `unshare` flags for running a page's commands. The network namespace ensures that port 3260 is free. The
/// PID namespace kills background servers after a failure, which would otherwise keep the shell's pipes open.
const NAMESPACES: [&str; 5] = ["--net", "--pid", "--fork", "--kill-child", "--mount-proc"];

fn repository() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

/// The contents of a page's `sh` blocks.
fn commands(page: &str) -> String {
    let mut all = String::new();
    let mut inside = false;
    for line in page.lines() {
        match line.trim_start() {
            "```sh" => inside = true,
            "```" => inside = false,
            _ if inside => {
                all.push_str(line);
                all.push('\n');
            }
            _ => {}
        }
    }
    all
}

/// Runs a page's commands in one shell; `None` if the test was skipped.
///
/// The programs are those built for this suite, except that `--full` really runs `cargo install` in a fresh
/// clone.
fn run_page(page: &str) -> Option<Outcome> {
    let script = commands(&std::fs::read_to_string(repository().join(page)).unwrap());
    assert!(script.lines().count() > 10, "{page} has too few commands: {script}");
    if !Command::new("unshare").args(NAMESPACES).arg("true").status().is_ok_and(|status| status.success()) {
        skip(page, "needs network and PID namespaces, and so root");
        return None;
    }
    let folder = Folder::new();
    let (checkout, bin) = (folder.file("checkout"), folder.file("bin"));
    let installs = full() && script.contains("cargo install");
    if installs {
        let clone = Command::new("git").args(["clone", "-q"]).arg(repository()).arg(&checkout).status();
        assert!(clone.unwrap().success());
    } else {
        std::fs::create_dir(&checkout).unwrap();
        for name in ["packaging", "tests"] {
            symlink(repository().join(name), checkout.join(name)).unwrap();
        }
        std::fs::create_dir(&bin).unwrap();
        symlink(PROGRAMS.target, bin.join("lunkeep-target")).unwrap();
        symlink(PROGRAMS.initiator, bin.join("lunkeep-initiator")).unwrap();
    }
    let cargo = if installs { "" } else { "cargo() { :; }" };
    // `tests/run` would run this test again, so it gets `--list` and only checks its arguments.
    let whole = format!(
        r#"set -eEuo pipefail
trap 'echo "FAILED: $BASH_COMMAND" >&2' ERR
ip link set lo up
PATH=$CARGO_INSTALL_ROOT/bin:$PATH
tests/run() {{ command tests/run "$@" --list; }}
{cargo}
{script}echo REACHED THE END
"#
    );
    let mut command = Command::new("unshare");
    command.args(NAMESPACES).args(["bash", "-c", &whole]);
    command.current_dir(&checkout).env("HOME", folder.path());
    command.env("CARGO_INSTALL_ROOT", folder.path()).env("CARGO_NET_OFFLINE", "true");
    command.env_remove("XDG_STATE_HOME").env_remove("LUNKEEP_LOG");
    let outcome = process::run(&mut command, Duration::from_secs(if installs { 1800 } else { 120 }));
    assert!(outcome.success() && outcome.stdout.ends_with("REACHED THE END\n"), "{outcome}");
    Some(outcome)
}

#[test]
fn readme_commands_work() {
    let Some(outcome) = run_page("README.md") else { return };
    assert!(outcome.stdout.contains("3 takeovers"), "{outcome}");
    assert!(outcome.stdout.contains("node B owns the disk"), "{outcome}");
    assert!(outcome.stdout.contains("node A was fenced: exit code 10"), "{outcome}");
}

#[test]
fn tutorial_commands_work() {
    let Some(outcome) = run_page("docs/guide.md") else { return };
    assert!(outcome.stdout.contains("hello from node a"), "{outcome}");
    assert!(outcome.stdout.contains("PREEMPT AND ABORT"), "{outcome}");
}

#[test]
fn howto_commands_work() {
    let Some(outcome) = run_page("docs/howto.md") else { return };
    assert!(outcome.stdout.contains("reverted to snapshot installed (LUN 0,1)"), "{outcome}");
}

#[test]
fn tgt_commands_work() {
    let Some(outcome) = run_page("docs/from-tgt.md") else { return };
    assert!(outcome.stdout.contains("Backing store path: disk.img"), "{outcome}");
}

#[test]
fn cluster_commands_work() {
    let Some(outcome) = run_page("docs/cluster.md") else { return };
    assert!(outcome.stdout.contains("b     member, drained"), "{outcome}");
    assert!(outcome.stdout.contains("b online data"), "{outcome}");
}

#[test]
fn ceph_commands_work() {
    if !foreign::available(&["ceph-mon", "ceph-osd"]) {
        return;
    }
    let Some(outcome) = run_page("docs/ceph.md") else { return };
    assert!(outcome.stdout.contains("the LUN is available"), "{outcome}");
    assert!(outcome.stdout.lines().any(|line| line.starts_with("b ") && line.contains("down")), "{outcome}");
}

#[test]
fn readme_states_the_guarantees_verbatim() {
    let [readme, page] = ["README.md", "docs/guarantees.md"].map(|page| {
        let text = std::fs::read_to_string(repository().join(page)).unwrap();
        let section = text.split("\n## Guarantees\n\n").nth(1).unwrap();
        section.split("\n\n").next().unwrap().to_owned()
    });
    assert!(page.starts_with("1. "), "{page}");
    assert_eq!(readme, page);
}

#[test]
fn links_and_anchors_resolve() {
    manual::assert_links_resolve(repository());
}

#[test]
fn readme_lists_every_page() {
    let readme = std::fs::read_to_string(repository().join("README.md")).unwrap();
    for page in manual::pages(&repository().join("docs")) {
        let link = format!("(docs/{})", page.file_name().unwrap().display());
        assert!(readme.contains(&link), "README.md has no link {link}");
    }
}
