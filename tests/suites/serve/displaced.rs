//! `serve` recreates a missing image if it was deleted, but not if it was moved or its file system is
//! unmounted.

use lunkeep_tests::mount::Mount;
use lunkeep_tests::process;

use super::control::ctl;
use super::dependents::{run, shell};
use super::*;

/// A command line of `serve` with the runtime directory and the fstab of `folder`.
fn serve(folder: &Folder, arguments: &str) -> Command {
    let mut command = Command::new(PROGRAMS.target);
    command
        .args(["serve", "--json", "--listen", "127.0.0.1:0"])
        .args(arguments.split(' '))
        .current_dir(folder.path());
    command.env("LUNKEEP_RUNTIME_DIR", folder.file("run")).env("LIBMOUNT_FSTAB", folder.file("fstab"));
    command
}

#[track_caller]
fn assert_creates(folder: &Folder, disk: &str) {
    let target = Target::start(serve(folder, &format!("--disk {disk}")));
    assert_eq!(target.document()["targets"][0]["luns"][0]["created"], true);
    target.stop();
}

#[track_caller]
fn assert_refuses(folder: &Folder, disk: &str, part: &str) {
    for check in ["--check ", ""] {
        let outcome = process::run(&mut serve(folder, &format!("{check}--disk {disk}")), TIMEOUT);
        assert!(outcome.code() == Some(1) && format!("{outcome}").contains(part), "{outcome}");
    }
}

#[test]
fn moved_clone_is_not_created_again() {
    let (folder, disk) = (Folder::new(), "lab/a.vhdx,from=gold.vhdx");
    run(&folder, "image create --size 8M gold.vhdx").expect_success();
    for afresh in ["mkdir lab", "rm lab/a.vhdx", "rm -r lab; mkdir lab"] {
        shell(&folder, afresh);
        assert_creates(&folder, disk);
    }
    shell(&folder, "find lunkeep-children -samefile lab/a.vhdx.lunkeep/child.json | grep -q .");
    shell(&folder, "mkdir old; mv lab old; mkdir lab");
    assert_refuses(&folder, disk, "was moved");
    run(&folder, "image forget gold.vhdx").expect_success();
    assert_creates(&folder, disk);
}

/// The clone is served once after the move, which adds its new path to the parent's list of children.
#[test]
fn moved_clone_still_prevents_resize_of_its_parent() {
    let folder = Folder::new();
    shell(&folder, "mkdir gold lab");
    run(&folder, "image create --size 8M gold/g.vhdx").expect_success();
    assert_creates(&folder, "lab/a.vhdx,from=gold/g.vhdx");
    shell(&folder, "mv lab moved");
    Target::start(serve(&folder, "--disk moved/a.vhdx,from=gold/g.vhdx")).stop();
    // Strip the parent's extended attributes by replacing it with a plain copy.
    shell(&folder, "cp gold/g.vhdx copy; mv copy gold/g.vhdx");
    run(&folder, "image forget gold/g.vhdx").expect_success();
    let error = run(&folder, "image resize --size 16M gold/g.vhdx").expect_failure();
    assert!(error.contains("moved/a.vhdx is based on it"), "{error}");
}

/// The overlay is served once first, which is how the target learns that it depends on the backing file.
#[test]
fn backing_file_in_other_directory_cannot_be_served_writable() {
    if !lunkeep_tests::foreign::available(&["qemu-img", "qemu-nbd"]) {
        return;
    }
    for (format, options) in [("raw", ""), ("qcow2", ""), ("qcow2", ",ro")] {
        let (folder, base) = (Folder::new(), format!("gold/base.{format}"));
        shell(&folder, &format!("mkdir gold lab; qemu-img create -f {format} {base} 8M"));
        shell(&folder, &format!("qemu-img create -f qcow2 -F {format} -b ../{base} lab/a.qcow2"));
        Target::start(serve(&folder, &format!("--parent-dir gold --disk lab/a.qcow2{options}"))).stop();
        assert_refuses(&folder, &base, "lab/a.qcow2 is based on it");
        shell(&folder, "rm -r lab");
        run(&folder, &format!("image forget {base}")).expect_success();
        Target::start(serve(&folder, &format!("--disk {base}"))).stop();
    }
}

#[test]
fn disk_is_not_recreated_after_its_file_system_is_unmounted() {
    let (folder, disk) = (Folder::new(), "tmpfs/a.raw,size=1M");
    let Some(host) = Mount::tmpfs(&folder, "8M") else { return };
    assert_creates(&folder, disk);
    shell(&folder, "rm -r tmpfs/*");
    assert_creates(&folder, disk);
    drop(host);
    assert_refuses(&folder, disk, "is not mounted");
    shell(&folder, "rmdir tmpfs; mkdir tmpfs");
    assert_creates(&folder, disk);
}

#[test]
fn image_is_not_created_below_unmounted_fstab_mount_point() {
    let (folder, disk) = (Folder::new(), "disks/lab/a.raw,size=1M");
    shell(&folder, r#"mkdir -p disks/lab; echo "LABEL=a $(pwd -P)/disks ext4 nofail 0 2" > fstab"#);
    assert_refuses(&folder, disk, "fstab records that mount point");
    run(&folder, "image create --size 1M disks/lab/a.raw").expect_success();
    Target::start(serve(&folder, &format!("--disk {disk}"))).stop();
}

#[test]
fn deleted_raw_clone_is_not_recreated_from_saved_config() {
    let folder = Folder::new();
    folder.write("gold.raw", [7; 4096]);
    let text = "control = 'sock'\n[[portal]]\nlisten = '127.0.0.1:0'\n[[target]]\n\
                name = 'iqn.2026-11.org.example:t'\nlun = [{ path = 'a.raw', size = '1M' }]\n";
    let target = Target::configured(PROGRAMS, &folder.write("lab.toml", text), &[]);
    ctl(&target, &["--save", "lun", "clone", &folder.name("gold.raw"), &folder.name("copy.raw")]);
    ctl(&target, &["reload"]);
    target.stop();
    shell(&folder, "rm -r copy.raw*");
    assert!(!run(&folder, "serve --check lab.toml").success());
}
