//! What a nightly job meets: missing directories, stopped servers, other users and LUNs that cannot be saved.

use std::os::unix::fs::chown;

use lunkeep_tests::mount::Mount;

use super::*;

const NOBODY: u32 = 65534;

#[test]
fn directory_that_has_gone_missing_is_an_error_for_its_lab_only() {
    let folder = Folder::new();
    let create = |target: &Target, options: &[&str]| {
        let mut command = Command::new(PROGRAMS.target);
        command.args(["backup", "create", "dir", "--socket", target.socket()]).args(options);
        command.current_dir(folder.path()).env("LUNKEEP_TGTD_STATE", folder.file("index"));
        process::run(&mut command, TIMEOUT)
    };
    let target = serve(&folder, &["a.raw,size=1M"]);
    create(&target, &[]).expect_success();
    fs::remove_dir_all(folder.file("dir")).unwrap();
    assert_fails(&create(&target, &[]), "--init");
    assert!(!folder.file("dir").exists());
    fs::create_dir(folder.file("dir")).unwrap();
    assert_fails(&create(&target, &[]), "--init");
    create(&target, &["--init"]).expect_success();
    target.stop();

    fs::remove_dir_all(folder.file("dir")).unwrap();
    let other = serve(&folder, &["b.raw,size=1M"]);
    create(&other, &[]).expect_success();
    other.stop();
}

fn write_lab(folder: &Folder) -> std::path::PathBuf {
    let luns = r#"[{ path = "a.vhdx", size = "1M" }, { path = "b.raw", size = "1M" }]"#;
    let portal = r#"[{ listen = "127.0.0.2:0" }]"#;
    folder.write("lab.toml", format!("portal = {portal}\ntarget = [{{ name = \"{IQN}\", lun = {luns} }}]"))
}

#[test]
fn lab_is_backed_up_from_its_file_whether_or_not_it_runs() {
    let folder = Folder::new();
    let config = write_lab(&folder);
    let (target, mut model) = (Target::configured(PROGRAMS, &config, &[]), Model::new(0, 1));
    backup(&folder, "create dir --config lab.toml");
    model.write(&target, 0, 4, 1);
    target.stop();
    assert_eq!(modes(&backup(&folder, "create dir --config lab.toml")), ["incremental"; 2]);

    fs::remove_file(folder.file("b.raw")).unwrap();
    assert_fails(&PROGRAMS.target_in(&folder, "backup create dir --config lab.toml"), "/1 was not backed up");
    assert!(!folder.file("b.raw").exists());
    let copy = serve_copy(&folder, "dir --backup 3");
    model.assert_served(&copy);
    assert_eq!(copy.portal().ip().to_string(), "127.0.0.2");
    copy.stop();
}

#[test]
#[ignore = "system tier"] // It mounts a file system.
fn luns_that_are_too_large_for_the_format_or_the_drive_do_not_stop_the_others() {
    let folder = Folder::new();
    let Some(_drive) = Mount::tmpfs(&folder, "8M") else { return };
    let target = serve(&folder, &["tmpfs/huge.raw,size=70T", "big.raw,size=16M", "small.raw,size=1M"]);
    Model::new(1, 16).write(&target, 0, 16 << 10, 1);
    let mut small = Model::new(2, 1);
    small.write(&target, 0, 4, 2);
    let outcome = try_create(&folder, &target, "tmpfs/dir");
    assert_fails(&outcome, "/0 was not backed up");
    assert_fails(&outcome, "is almost full");
    target.stop();
    assert_eq!(images(&folder.file("tmpfs/dir")), ["1-small.vhdx"]);
    let copy = serve_copy(&folder, "tmpfs/dir");
    small.assert_served(&copy);
    copy.stop();
}

#[test]
#[ignore = "system tier"] // It mounts a file system.
fn nothing_is_saved_or_restored_beneath_a_missing_mount() {
    let folder = Folder::new();
    let Some(drive) = Mount::ext4(&folder, &folder.name("drive.img")) else { return };
    let point = drive.path().to_owned();
    let run = |line: &str| {
        let mut command = Command::new(PROGRAMS.target);
        command
            .args(line.split(' '))
            .current_dir(folder.path())
            .env("LUNKEEP_TGTD_STATE", folder.file("index"));
        command
    };
    let target =
        Target::start(run(&format!("serve --json --listen 127.0.0.1:0 --disk {point}/a.raw,size=1M")));
    create(&folder, &target, "dir");
    target.stop();
    drop(drive);
    fs::create_dir_all(&point).unwrap();
    let restore = format!("backup restore dir --socket none --in-place {point}/a.raw");
    assert_fails(&process::run(&mut run(&restore), TIMEOUT), "is not mounted");
    let target = serve(&folder, &["b.raw,size=1M"]);
    let create = format!("backup create {point}/dir --socket {}", target.socket());
    assert_fails(&process::run(&mut run(&create), TIMEOUT), "is not mounted");
    assert_eq!(names(point.as_ref()), [""; 0]);
    target.stop();
}

/// Runs `lunkeep-target LINE` in `folder` as nobody.
fn as_nobody(folder: &Folder, line: &str) -> Command {
    let mut command = foreign::command("setpriv");
    command.args(["--reuid=65534", "--regid=65534", "--clear-groups", "./lunkeep-target"]);
    command.args(line.split(' ')).current_dir(folder.path());
    command.env("LUNKEEP_RUNTIME_DIR", "").env("LUNKEEP_TGTD_STATE", folder.file("index"));
    command
}

#[test]
#[ignore = "system tier"] // It needs root.
fn what_root_does_in_a_lab_and_its_backups_stays_the_users() {
    if !rustix::process::geteuid().is_root() {
        return report::skip(&report::test_name(), "needs root");
    }
    let folder = Folder::new();
    fs::copy(PROGRAMS.target, folder.file("lunkeep-target")).unwrap();
    for path in [write_lab(&folder), folder.path().into()] {
        chown(path, Some(NOBODY), Some(NOBODY)).unwrap();
    }
    let target = Target::start(as_nobody(&folder, "serve --json lab.toml"));
    let mut model = Model::new(1, 1);
    model.write(&target, 0, 4, 1);
    process::run(&mut as_nobody(&folder, "backup create dir --config lab.toml"), TIMEOUT).expect_success();
    create(&folder, &target, "dir");
    target.stop();

    backup(&folder, "create dir --config lab.toml --keep 1");
    folder.shell("rm -r a.vhdx b.raw b.raw.lunkeep");
    for image in ["a.vhdx", "b.raw"] {
        backup(&folder, &format!("restore dir --socket none --clear-reservations --in-place {image}"));
    }
    backup(&folder, "restore dir --to copy --new-identities");
    folder.shell("! find . -user root ! -name lunkeep-target | grep . >&2");
    for config in ["lab.toml", "copy/lab.toml"] {
        let target = Target::start(as_nobody(&folder, &format!("serve --json {config}")));
        model.assert_served(&target);
        target.stop();
    }
}

#[test]
#[ignore = "system tier"] // It needs a mount namespace.
fn cron_and_a_login_session_find_each_others_server() {
    if !rustix::process::geteuid().is_root() || !foreign::available(&["unshare"]) {
        return report::skip(&report::test_name(), "needs root");
    }
    let script = r#"exec 3<"$0"
        mount -t tmpfs none /tmp; mount -t tmpfs none /run
        cd /tmp; cat <&3 >lunkeep-target; chmod +x lunkeep-target; mkdir -p /run/user/0
        cron() { env -i LUNKEEP_TGTD_STATE=/tmp/index ./lunkeep-target "$@"; }
        login() { env -i LUNKEEP_TGTD_STATE=/tmp/index XDG_RUNTIME_DIR=/run/user/0 ./lunkeep-target "$@"; }
        login serve --disk a.raw,size=1M --background; cron backup create dir; cron ctl stop
        cron serve --disk a.raw --background; login backup create dir; login ctl stop"#;
    let mut command = foreign::command("unshare");
    command.args(["--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-ec", script]);
    let output = process::run(command.arg(PROGRAMS.target), TIMEOUT).expect_success();
    assert!(output.contains("Backup 2"), "{output}");
}

#[test]
#[ignore = "system tier"] // It needs FUSE and e2fsprogs.
fn recipe_of_the_manual_gets_one_file_back() {
    if !foreign::available(&["nbdfuse", "fusermount3", "mkfs.ext4"]) {
        return;
    }
    let folder = Folder::new();
    folder.shell("mkdir -p root/etc; echo saved > root/etc/fstab; mkfs.ext4 -q -d root web.raw 8M");
    let target = serve(&folder, &["web.raw"]);
    create(&folder, &target, "backups");
    target.stop();
    let page = fs::read_to_string(foreign::root().join("docs/operating/backup.md")).unwrap();
    let section = page.split_once("## Get one file back").unwrap().1;
    let recipe = section.split("```").nth(1).unwrap().strip_prefix("bash").unwrap();
    let Programs { target, initiator } = PROGRAMS;
    let programs =
        format!("mkdir bin; ln -s {target} bin/lunkeep-target; ln -s {initiator} bin/lunkeep-initiator");
    folder.shell(&format!("{programs}; export PATH=$PWD/bin:$PATH XDG_STATE_HOME=$PWD/state{recipe}"));
    assert_eq!(fs::read_to_string(folder.file("fstab")).unwrap(), "saved\n");
    backup(&folder, "verify backups");
}
