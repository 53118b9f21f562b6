//! A server in a container, which hides or renews what identifies the boot and the mount.
//!
//! A restart of the container must stay a pause, and a loss of writes must still be noticed.

use std::process::Command;

use lunkeep_tests::loopback::own_address;
use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::report::skip;
use lunkeep_tests::target::Target;
use lunkeep_tests::target_host::TargetHost;

use super::crashes::{resume, write_unflushed};
use super::*;

/// As LXC and systemd-nspawn do.
const NEW_BOOT_ID: &str =
    "cat /proc/sys/kernel/random/uuid >boot-id; mount --bind boot-id /proc/sys/kernel/random/boot_id";
/// As Podman does.
const MASKED_DEVICES: &str = "mount -t tmpfs -o ro none /sys/dev/block";
/// The images are in the container's own layer.
const OVERLAY: &str = "mkdir -p lower $HOST/upper $HOST/work images
    mount -t overlay -o lowerdir=lower,upperdir=$HOST/upper,workdir=$HOST/work none images";
/// The images are in a volume.
const VOLUME: &str = "mkdir -p images; mount --bind $HOST images";
/// Only the image is mounted, in a layer that ends with the container.
const FILE: &str = "mkdir -p images; mount -t tmpfs none images; touch images/a.vhdx
    mount --bind $HOST/a.vhdx images/a.vhdx; set -- \"$@\" --state state";

/// Serves `images/IMAGE` after `setup` has run in a new mount namespace. `$HOST` is the host's directory.
fn serve(folder: &Folder, host: &TargetHost, setup: &[&str], image: &str) -> Target {
    let script = format!("{}\nexec \"$@\"", setup.join("\n"));
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-euc", &script, "sh", PROGRAMS.target]);
    command.args([
        "serve",
        "--json",
        "--listen",
        "127.0.0.1:0",
        "--disk",
        &format!("images/{image},size=16M"),
    ]);
    command.env("HOST", host.name("")).current_dir(folder.path());
    Target::start(command)
}

fn host() -> Option<TargetHost> {
    if !run(Command::new("unshare").args(["--mount", "true"]), TIMEOUT).success() {
        skip("", "cannot make a mount namespace");
        return None;
    }
    TargetHost::new(PROGRAMS, &own_address().to_string(), &[])
}

#[test]
#[ignore = "system tier"] // It mounts file systems.
fn kill_of_a_container_is_a_pause() {
    let Some(host) = host() else { return };
    for storage in [VOLUME, OVERLAY] {
        for image in ["a.raw", "a.vhd", "a.vhdx"] {
            let folder = Folder::new();
            let setup = [NEW_BOOT_ID, MASKED_DEVICES, storage];
            let target = serve(&folder, &host, &setup, image);
            write_unflushed(&target);
            target.kill();
            assert_eq!(resume(&serve(&folder, &host, &setup, image)), (None, Some(2)), "{image}: {storage}");
        }
    }
}

#[test]
#[ignore = "system tier"] // It mounts file systems.
fn remount_under_a_container_is_a_loss() {
    let hidden_upper = "mount -t tmpfs none $HOST";
    for setup in [&[MASKED_DEVICES, VOLUME][..], &[OVERLAY], &[OVERLAY, hidden_upper]] {
        let Some(mut host) = host() else { return };
        let folder = Folder::new();
        let target = serve(&folder, &host, setup, "a.raw");
        write_unflushed(&target);
        target.kill();
        host.cut_power();
        assert_eq!(resume(&serve(&folder, &host, setup, "a.raw")), (WRITES_LOST, None), "{setup:?}");
    }
}

#[test]
#[ignore = "system tier"] // It mounts file systems.
fn command_on_the_host_sees_the_writes_of_a_killed_container() {
    let Some(host) = host() else { return };
    let folder = Folder::new();
    let target = serve(&folder, &host, &[NEW_BOOT_ID, VOLUME], "a.vhdx");
    assert_eq!(super::crashes::write(&mut super::crashes::reconnect(&target), 2), None);
    target.kill();
    PROGRAMS.target(["image", "convert", &host.name("a.vhdx"), &folder.name("copy.raw")]).expect_success();
    assert_eq!(fs::read(folder.file("copy.raw")).unwrap()[0], 2);
}

#[test]
#[ignore = "system tier"] // It mounts file systems.
fn commands_on_the_host_count_for_a_container_that_mounts_only_the_image() {
    let create = "image create a.vhdx --size 16M";
    for (line, expected) in [
        ("image info a.vhdx", (None, Some(2))),
        ("image compact a.vhdx", (None, Some(2))),
        ("image snapshot a.vhdx; $0 image merge --replace a.vhdx", (None, Some(2))),
        (&format!("image info a.vhdx; rm a.vhdx; $0 {create}"), (WRITES_LOST, None)),
    ] {
        for is_killed in [false, true] {
            let Some(host) = host() else { return };
            let folder = Folder::new();
            let on_host = |line: &str| {
                let mut shell = Command::new("sh");
                shell.args(["-euc", &format!("$0 {line}"), PROGRAMS.target]).current_dir(host.name(""));
                run(&mut shell, TIMEOUT).expect_success();
            };
            on_host(create);
            let target = serve(&folder, &host, &[FILE], "a.vhdx");
            assert_eq!(super::crashes::write(&mut super::crashes::reconnect(&target), 2), None);
            if is_killed {
                target.kill();
            } else {
                target.stop();
            }
            on_host(line);
            assert_eq!(
                resume(&serve(&folder, &host, &[FILE], "a.vhdx")),
                expected,
                "{line}, killed: {is_killed}"
            );
        }
    }
}
