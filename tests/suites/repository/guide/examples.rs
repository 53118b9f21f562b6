//! Runs the `sh` blocks of the README and the manual as written, while another target has port 3260.

use std::os::unix::fs::symlink;
use std::process::Command;
use std::time::Duration;

use lunkeep_tests::process;
use lunkeep_tests::report::{long_tier, skip};
use lunkeep_tests::target::Folder;
use lunkeep_tests::{foreign, manual};

use super::{PROGRAMS, read, repository};

/// `unshare` flags for running a page's commands. The network namespace keeps pages off each other's ports.
/// The PID namespace kills background servers after a failure, which would otherwise keep the shell's pipes
/// open.
const NAMESPACES: [&str; 5] = ["--net", "--pid", "--fork", "--kill-child", "--mount-proc"];

/// Takes port 3260 as the packaged service does. `ctl` does not find it.
const SERVICE: &str = r#"LUNKEEP_RUNTIME_DIR= lunkeep-target serve --disk "$HOME/first.raw,size=1M" \
    --listen 127.0.0.1:3260 --background > /dev/null 2> "$HOME/service.log"
"#;

/// The running server that task pages assume.
const LAB: &str = r#"cat > lab.toml <<'TOML'
faults = true
portal = [{ listen = "127.0.0.1:0" }]
[[target]]
name = "iqn.2026-11.org.example:lab"
lun = [{ path = "disk.vhdx", size = "64M" }, { path = "data.vhdx", size = "64M" }]
TOML
URL=$(lunkeep-target serve lab.toml --background)
"#;

/// The contents of a page's `sh` blocks.
fn commands(page: &str) -> String {
    let mut all = String::new();
    let mut indent = None;
    for line in page.lines() {
        match (line.trim_start(), indent) {
            ("```sh", _) => indent = line.find('`'),
            ("```", _) => indent = None,
            (_, Some(indent)) => {
                all.push_str(line.get(indent..).unwrap_or_default());
                all.push('\n');
            }
            (_, None) => {}
        }
    }
    assert!(!all.is_empty(), "the page has no commands");
    all
}

/// Runs a script in one shell and returns its output; `None` if the test was skipped.
///
/// The programs are those built for this suite, except that the long tier really runs `packaging/demo` and
/// `cargo install` in a fresh clone.
fn run(page: &str, script: &str) -> Option<String> {
    if !Command::new("unshare").args(NAMESPACES).arg("true").status().is_ok_and(|status| status.success()) {
        skip(page, "needs network and PID namespaces, and so root");
        return None;
    }
    let folder = Folder::new();
    let checkout = folder.file("checkout");
    let built = folder.file("built");
    std::fs::create_dir(&built).unwrap();
    symlink(PROGRAMS.target, built.join("lunkeep-target")).unwrap();
    symlink(PROGRAMS.initiator, built.join("lunkeep-initiator")).unwrap();
    let installs = long_tier() && script.contains("cargo install");
    if installs {
        let clone = Command::new("git").args(["clone", "-q"]).arg(repository()).arg(&checkout).status();
        assert!(clone.unwrap().success());
    } else {
        std::fs::create_dir(&checkout).unwrap();
        for name in ["packaging", "tests"] {
            symlink(repository().join(name), checkout.join(name)).unwrap();
        }
    }
    let cargo = if installs { "" } else { "cargo() { :; }; packaging/demo() { lunkeep-initiator demo; }" };
    // `tests/run` would run this test again, so it gets `--list` and only checks its arguments.
    let whole = format!(
        r#"set -eEuo pipefail
trap 'echo "FAILED: $BASH_COMMAND" >&2' ERR
ip link set lo up
PATH=$CARGO_INSTALL_ROOT/bin:$HOME/built:$PATH
tests/run() {{ "$HOME/checkout/tests/run" "$@" --list; }}
{cargo}
{SERVICE}{script}echo REACHED THE END
"#
    );
    let mut command = Command::new("unshare");
    command.args(NAMESPACES).args(["bash", "-c", &whole]);
    command.current_dir(&checkout).env("HOME", folder.path()).env("TMPDIR", folder.path());
    command.env("LUNKEEP_RUNTIME_DIR", folder.file("run"));
    command.env("CARGO_INSTALL_ROOT", folder.path()).env("CARGO_NET_OFFLINE", "true");
    command.env_remove("XDG_STATE_HOME").env_remove("LUNKEEP_LOG");
    let outcome = process::run(&mut command, Duration::from_secs(if installs { 1800 } else { 240 }));
    assert!(outcome.success() && outcome.stdout.ends_with("REACHED THE END\n"), "{outcome}");
    Some(outcome.stdout)
}

/// Runs a page that starts its own servers twice in a row. Each run must print every `expected` text.
fn runs_twice(page: &str, expected: &[&str]) {
    let script = commands(&read(page));
    let Some(output) = run(page, &format!("{script}echo AGAIN; cd \"$HOME/checkout\"\n{script}")) else {
        return;
    };
    for output in output.split("AGAIN\n") {
        assert_prints(output, expected);
    }
}

fn runs_with_qemu(page: &str, expected: &[&str]) {
    if foreign::available(&["qemu-system-x86_64"]) {
        runs_twice(page, expected);
    }
}

/// Runs a page against a running server.
fn runs_in_lab(page: &str, expected: &[&str]) {
    let script = format!("{LAB}{}lunkeep-target ctl --image disk.vhdx stop\n", commands(&read(page)));
    if let Some(output) = run(page, &script) {
        assert_prints(&output, expected);
    }
}

fn assert_prints(output: &str, expected: &[&str]) {
    for text in expected {
        assert!(output.contains(text), "{text:?} is missing from:\n{output}");
    }
}

macro_rules! pages {
    ($($test:ident: $run:ident $page:literal $expected:expr;)*) => {
        $(#[test]
        #[ignore = "system tier"]
        fn $test() {
            $run($page, &$expected);
        })*

        const PAGES: &[&str] = &[$($page),*];
    };
}

fn runs_with_ceph(page: &str, expected: &[&str]) {
    if foreign::available(&["ceph-mon", "ceph-osd"]) {
        runs_twice(page, expected);
    }
}

pages! {
    readme: runs_twice "README.md" ["3 takeovers", "node B owns the disk", "node A was fenced: exit code 10"];
    tutorial: runs_twice "docs/start/tutorial.md" ["hello from node a", "PREEMPT AND ABORT", "node a is fenced"];
    from_tgt: runs_twice "docs/operating/from-tgt.md" ["Backing store path: disk.img"];
    clusters: runs_twice "docs/operating/clusters.md" ["b     member, drained", "b online data"];
    virtual_machines: runs_with_qemu "docs/operating/virtual-machines.md" ["online  a     guest running", "online  b     guest running"];
    ci: runs_twice "docs/operating/ci.md" ["LUNKEEP Virtual Disk"];
    images: runs_twice "docs/operating/images.md" ["vhdx"];
    gateways: runs_with_ceph "docs/operating/ceph.md" ["the LUN is available", " down"];
    luns: runs_in_lab "docs/operating/luns.md" ["logs.vhdx"];
    access: runs_in_lab "docs/operating/access.md" ["iqn.2026-11.org.example:node-a"];
    snapshots: runs_in_lab "docs/operating/snapshots.md" ["reverted to snapshot installed (LUN 0,1)"];
    clones: runs_in_lab "docs/operating/clones.md" ["vm1.vhdx"];
    backup: runs_in_lab "docs/operating/backup.md" ["lab.toml"];
    faults: runs_in_lab "docs/operating/faults.md" ["delay"];
    monitoring: runs_in_lab "docs/operating/monitoring.md" ["disk.vhdx"];
    transfer: runs_in_lab "docs/operating/initiator.md" ["LUNKEEP Virtual Disk"];
}

#[test]
fn every_page_with_commands_is_run() {
    for page in manual::pages_below(&repository().join("docs")) {
        let is_run = PAGES.iter().any(|run| page.ends_with(run));
        assert!(is_run || !read(&page).contains("```sh\n"), "add {} to `pages!`", page.display());
    }
}

#[test]
fn no_example_waits_without_a_bound() {
    let mut pages = manual::pages_below(&repository().join("docs"));
    pages.extend(["README.md", "packaging/examples/ci.yml"].map(|page| repository().join(page)));
    for page in pages {
        for line in read(&page).lines().filter(|line| line.contains("; do sleep")) {
            assert!(line.contains("timeout "), "{}: {line}", page.display());
        }
    }
}
