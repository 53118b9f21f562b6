//! Tests that no command passes off an overwritten or replaced file as the disk that a LUN was serving.

use lunkeep_tests::foreign;

use super::unknown_children::write;
use super::*;

fn configure(folder: &Folder, image: &str, read_only: bool) -> std::path::PathBuf {
    let lun = format!("lun = [{{ path = \"{image}\", read_only = {read_only} }}]");
    let target = "[[target]]\nname = \"iqn.2026-11.org.example:overwritten\"";
    folder.write("lab.toml", format!("[[portal]]\nlisten = \"127.0.0.1:0\"\n{target}\n{lun}\n"))
}

fn serve(folder: &Folder, image: &str, read_only: bool) -> (Target, Peer) {
    let target = Target::configured(PROGRAMS, &configure(folder, image, read_only), &[]);
    let peer = target.login(1);
    (target, peer)
}

/// Runs `change` until the health monitor has noticed it.
fn until_failed(target: &Target, change: impl Fn()) {
    wait_until("the LUN fails", || {
        change();
        PROGRAMS.ctl(target, &["status"])["targets"][0]["luns"][0]["health"]["state"] == "failed"
    });
}

#[test]
fn overwritten_image_is_not_backed_up_or_cloned() {
    let folder = Folder::new();
    write(&folder, "a.vhdx,size=8M", 1);
    write(&folder, "b.vhdx,size=8M", 2);
    let (target, _peer) = serve(&folder, "a.vhdx", true);
    folder.shell("cp b.vhdx a.vhdx");
    let backup = PROGRAMS.target_in(&folder, &format!("backup create dir --socket {}", target.socket()));
    assert!(backup.expect_failure().contains("by another process"));
    assert!(
        PROGRAMS
            .ctl_refused(&target, &["lun", "clone", "0", &folder.name("c.vhdx")])
            .contains("no longer leads")
    );
}

#[test]
#[ignore = "system tier"]
fn overwritten_image_is_another_disk_for_its_initiators() {
    if !foreign::available(&["qemu-img", "qemu-nbd"]) {
        return;
    }
    let folder = Folder::new();
    folder.shell("qemu-img create -f vdi a.vdi 4M");
    let (target, _peer) = serve(&folder, "a.vdi", true);
    until_failed(&target, || folder.shell("qemu-img create -f vdi b.vdi 4M; cp b.vdi a.vdi"));
    configure(&folder, "a.vdi", false);
    PROGRAMS.ctl_refused(&target, &["reload"]);
    PROGRAMS.ctl(&target, &["--temporary", "lun", "remove", "0"]);
    let add = ["--temporary", "lun", "add", &folder.name("a.vdi"), "--number", "0", "--force"];
    assert!(PROGRAMS.ctl_refused(&target, &add[..6]).contains("another disk"));
    PROGRAMS.ctl(&target, &add);
}

#[test]
#[ignore = "system tier"]
fn reload_keeps_a_replaced_backing_file_open() {
    if !foreign::available(&["qemu-img", "qemu-io", "qemu-nbd"]) {
        return;
    }
    let folder = Folder::new();
    folder.write("base.raw", vec![1; 1 << 20]);
    folder.shell("qemu-img create -f qcow2 -F raw -b base.raw a.qcow2; qemu-io -c 'write 64k 512' a.qcow2");
    let (target, mut peer) = serve(&folder, "a.qcow2", false);
    std::fs::rename(folder.write("new.raw", vec![2; 1 << 20]), folder.file("base.raw")).unwrap();
    until_failed(&target, || ());
    configure(&folder, "a.qcow2", true);
    assert!(PROGRAMS.ctl_refused(&target, &["reload"]).contains("no longer leads"));
    assert_eq!(peer.read_blocks(0, 0, 1, 512).data, [1; 512]);
}
