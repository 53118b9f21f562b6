//! The advice on the task limit, for LUNs that are served through QEMU.

use std::os::unix::process::CommandExt as _;

use super::*;

/// Serves `count` qcow2 images as a user that has no other processes, and may have `limit` tasks.
fn serve(folder: &Folder, count: usize, limit: u64) -> Probe {
    let (user, program) = (40_000 + std::process::id() % 20_000, folder.file("lunkeep-target"));
    if !program.exists() {
        fs::hard_link(PROGRAMS.target, &program)
            .or_else(|_| fs::copy(PROGRAMS.target, &program).map(drop))
            .unwrap();
        (0..4).for_each(|number| drop(create(folder, &format!("{number}.qcow2"), "8M")));
        folder.shell(&format!("chown {user}:{user} . *.qcow2"));
    }
    let mut command = foreign::command("prlimit");
    command.uid(user).gid(user).env("LUNKEEP_RUNTIME_DIR", "").env("TMPDIR", folder.path());
    command.arg(format!("--nproc={limit}")).arg(program).current_dir(folder.path());
    command.args(["serve", "--json", "--listen", "127.0.0.1:0", "--control", &folder.name("control")]);
    command.args((0..count).map(|number| format!("--disk={number}.qcow2")));
    Probe::log_in(PROGRAMS, Target::start(command), count)
}

#[test]
#[ignore = "system tier"]
fn advised_task_limit_counts_the_threads_of_qemu() {
    if !has_qemu() || !foreign::available(&["prlimit"]) {
        return;
    }
    if !rustix::process::geteuid().is_root() {
        return lunkeep_tests::report::skip("", "needs root");
    }
    let folder = Folder::new();
    let probe = serve(&folder, 3, 256);
    probe.target.wait_for_log("the limit of 256 tasks can make qemu-nbd abort under load; raise it to 512");
    probe.stop();

    let probe = serve(&folder, 3, 512);
    assert!(!probe.target.log().contains("tasks can"));
    probe.ctl(&["lun", "add", &folder.name("3.qcow2")]).expect_success();
    probe.target.wait_for_log("the limit of 512 tasks can make qemu-nbd abort under load; raise it to 1024");
    probe.stop();
}
