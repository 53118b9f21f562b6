//! LUNs exposed as local block devices by `claim --device`, a resource group and the OCF agent. The checks
//! are in `device.sh`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use lunkeep_tests::agents::Agents;
use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::target::{Folder, Programs};
use lunkeep_tests::{foreign, programs, report};

const PROGRAMS: Programs = programs!();

fn check(name: &str) {
    check_in(&Folder::new(), name, |_| {});
}

fn check_in(folder: &Folder, name: &str, prepare: impl FnOnce(&mut Command)) {
    if !foreign::available(&["nbdfuse", "losetup", "mkfs.ext4", "ip", "pgrep"]) {
        return;
    }
    let usable = |device| fs::File::options().write(true).open(Path::new("/dev").join(device)).is_ok();
    let isolated = run(Command::new("unshare").args(["--net", "--mount", "true"]), TIMEOUT).success();
    if !(isolated && usable("fuse") && usable("loop-control")) {
        return report::skip("", "needs root, namespaces, FUSE and loop devices");
    }
    let mut command = Command::new("unshare");
    command.args([
        "--net",
        "--mount",
        "sh",
        "-ec",
        "PATH=$PATH:/sbin; ip link set lo up; exec \"$0\" \"$1\"",
    ]);
    command
        .arg(foreign::root().join("tests/suites/nodes/attach/device.sh"))
        .arg(name)
        .current_dir(folder.path());
    command.env("TARGET", PROGRAMS.target).env("INITIATOR", PROGRAMS.initiator);
    command.env("AGENT", foreign::root().join("packaging/ocf/claim"));
    prepare(&mut command);
    run(&mut command, TIMEOUT * 4).expect_success();
}

#[test]
#[ignore = "system tier"]
fn flushes_zeroes_and_discards_reach_the_target() {
    check("flushes");
}

#[test]
#[ignore = "system tier"]
fn failed_write_back_is_reported() {
    check("write_back");
}

#[test]
#[ignore = "system tier"]
fn failback_reads_no_stale_data() {
    check("failback");
}

#[test]
#[ignore = "system tier"]
fn unmount_works_after_claim_process_is_killed() {
    check("signals");
}

#[test]
#[ignore = "system tier"]
fn device_option_overwrites_only_stale_symlinks() {
    check("paths");
}

#[test]
#[ignore = "system tier"]
fn device_is_removed_if_node_daemon_hangs_dies_or_exits() {
    check("group");
}

#[test]
#[ignore = "system tier"]
fn resource_agent_takes_over_only_if_owner_is_frozen() {
    check("takeover");
}

#[test]
#[ignore = "system tier"]
fn agent_stop_reports_failed_flush() {
    check("unflushed");
}

#[test]
#[ignore = "system tier"]
fn agent_passes_ocf_tester() {
    let Some(agents) = Agents::find() else { return };
    let folder = Folder::new();
    // Patch a copy of ocf-tester, because it hard-codes the DTD's directory. Make a world-readable copy of
    // the agent, because ocf-tester also runs it as `nobody`.
    let tester = fs::read_to_string(agents.tester()).unwrap();
    let data = format!("\nDATADIR='{}'\n", agents.schemas().parent().unwrap().display());
    let tester = folder.write("ocf-tester", tester.replace("\nDATADIR=/usr/share\n", &data));
    let agent = folder.write("claim", fs::read(foreign::root().join("packaging/ocf/claim")).unwrap());
    for path in [folder.path(), &tester, &agent] {
        fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
    }
    check_in(&folder, "tester", |command| {
        command.env("OCF_ROOT", agents.ocf_root()).env("TESTER", &tester).env("AGENT", &agent);
    });
}
