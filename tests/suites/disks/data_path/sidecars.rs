//! The metadata sidecar that a killed server leaves is applied to its image even after a move, but never to
//! an earlier copy of the image.

use super::*;

/// Serves `lab/child`, whose parent image starts with 8 KiB of the byte 1.
fn start(extension: &str) -> (Folder, Target, Peer) {
    let folder = Folder::new();
    folder.shell("mkdir lab; truncate -s 8M ones.raw; head -c 8192 /dev/zero | tr '\\0' '\\1' 1<> ones.raw");
    PROGRAMS.target_in(&folder, &format!("image convert ones.raw lab/gold.{extension}")).expect_success();
    PROGRAMS
        .target_in(&folder, &format!("image create --parent lab/gold.{extension} lab/child.{extension}"))
        .expect_success();
    let (target, peer) = serve(&folder, &format!("lab/child.{extension}"));
    (folder, target, peer)
}

fn serve(folder: &Folder, image: &str) -> (Target, Peer) {
    let target = Target::serve(PROGRAMS, ["--disk", &folder.name(image)]);
    let peer = target.login(1);
    (target, peer)
}

fn write(peer: &mut Peer, block: u32, byte: u8) {
    assert_eq!(peer.write_blocks(0, block, &[byte; 512], 512).status, 0);
}

fn first_bytes(folder: &Folder, image: &str) -> [u8; 2] {
    let (target, mut peer) = serve(folder, image);
    // Some of the writes may be lost.
    peer.attach(0);
    let bytes = [0, 8].map(|block| peer.read_blocks(0, block, 1, 512).data[0]);
    peer.logout();
    target.stop();
    bytes
}

#[test]
fn sidecar_is_not_applied_to_restored_older_copy() {
    for extension in ["vhdx", "vhd"] {
        let (folder, target, mut peer) = start(extension);
        write(&mut peer, 0, 2);
        folder.shell(&format!("cp lab/child.{extension} backup"));
        write(&mut peer, 8, 3);
        target.kill();
        folder.shell(&format!("cp backup lab/child.{extension}"));
        // The killed server's metadata sidecar must not be applied to the restored file. The sidecar marks
        // block 8 as present, but the restored file has no data for that block.
        let bytes = first_bytes(&folder, &format!("lab/child.{extension}"));
        assert!(matches!(bytes, [1 | 2, 1]), "{extension}: {bytes:?}");
    }
}

#[test]
fn unflushed_writes_are_recovered_in_copied_directory() {
    for extension in ["vhdx", "vhd"] {
        let (folder, target, mut peer) = start(extension);
        write(&mut peer, 0, 2);
        write(&mut peer, 8, 3);
        target.kill();
        // Keep the original directory, so that the copy cannot reuse its inode numbers.
        folder.shell("cp -r lab new; rm -r new/*.lunkeep");
        assert_eq!(first_bytes(&folder, &format!("new/child.{extension}")), [2, 3], "{extension}");
        // The copied metadata sidecar still exists after the recovery. Check that it is not applied again
        // after the next kill.
        folder.shell("test $(ls -A new | grep -c lunkeep-open) = 1");
        let (target, mut peer) = serve(&folder, &format!("new/child.{extension}"));
        write(&mut peer, 0, 4);
        target.kill();
        assert_eq!(first_bytes(&folder, &format!("new/child.{extension}")), [4, 3], "{extension}");
    }
}

/// Serving the copy must leave the original's metadata sidecar in place.
#[test]
fn original_image_is_still_recoverable_after_copy_is_served() {
    let (folder, target, mut peer) = start("vhdx");
    write(&mut peer, 0, 2);
    target.kill();
    folder.shell("cp lab/child.vhdx lab/copy.vhdx");
    folder.shell("cp -r lab new; rm -r new/*.lunkeep");
    for directory in ["lab", "new"] {
        // Move the original away while the copy is served.
        folder.shell(&format!("mv {directory}/child.vhdx away"));
        first_bytes(&folder, &format!("{directory}/copy.vhdx"));
        folder.shell(&format!("mv away {directory}/child.vhdx"));
        assert_eq!(first_bytes(&folder, &format!("{directory}/child.vhdx")), [2, 1], "{directory}");
    }
}

#[test]
fn sidecar_is_not_applied_to_other_image_with_same_inode_number() {
    let (folder, target, mut peer) = start("vhdx");
    write(&mut peer, 0, 2);
    target.kill();
    PROGRAMS.target_in(&folder, "image create --size 8M lab/other.vhdx").expect_success();
    folder.shell(
        r#"cd lab; old=$(echo .lunkeep-open-*); mv $old .lunkeep-open-$(stat -c %i other.vhdx)-${old##*-}"#,
    );
    first_bytes(&folder, "lab/other.vhdx");
    assert_eq!(first_bytes(&folder, "lab/child.vhdx"), [2, 1]);
}

#[test]
fn sidecar_is_not_applied_to_an_image_that_has_got_a_child() {
    let (folder, target, mut peer) = start("vhd");
    write(&mut peer, 0, 2);
    target.kill();
    // Hide the metadata sidecar while creating `top.vhd` on top of the image. `image compact` must then be
    // refused, because applying the sidecar would modify the parent of `top.vhd`.
    folder.shell("mkdir away; mv lab/.lunkeep-open-* away");
    PROGRAMS.target_in(&folder, "image create --parent lab/child.vhd lab/top.vhd").expect_success();
    folder.shell("mv away/.lunkeep-open-* lab");
    assert!(
        PROGRAMS
            .target_in(&folder, "image compact lab/child.vhd")
            .expect_failure()
            .contains("top.vhd is based on it")
    );
    folder.shell("rm -r lab/top.vhd lab/lunkeep-children");
    PROGRAMS.target_in(&folder, "image check --repair lab/child.vhd").expect_success();
    assert_eq!(first_bytes(&folder, "lab/child.vhd"), [2, 1]);
}

#[test]
#[ignore = "system tier"]
fn overlay_is_refused_if_backing_image_needs_crash_recovery() {
    if !lunkeep_tests::foreign::available(&["qemu-img"]) {
        return;
    }
    for (extension, format) in [("vhdx", "vhdx"), ("vhd", "vpc")] {
        let (folder, target, mut peer) = start(extension);
        write(&mut peer, 0, 2);
        target.kill();
        let backing = format!("lab/child.{extension}");
        for (overlay, backing, format) in
            [("low.qcow2", &*backing, format), ("top.qcow2", "low.qcow2", "qcow2")]
        {
            let mut create = lunkeep_tests::foreign::command("qemu-img");
            create.args([
                "create",
                "-u",
                "-f",
                "qcow2",
                "-b",
                backing,
                "-F",
                format,
                &folder.name(overlay),
                "8M",
            ]);
            lunkeep_tests::process::run(&mut create, TIMEOUT).expect_success();
        }
        for disk in ["top.qcow2,ro", "new.raw,from=top.qcow2"] {
            let refused = PROGRAMS
                .target_in(&folder, &format!("serve --listen 127.0.0.1:0 --disk {disk}"))
                .expect_failure();
            assert!(refused.contains("unflushed writes"), "{refused}");
        }
        PROGRAMS.target_in(&folder, &format!("image check --repair {backing}")).expect_success();
        assert_eq!(first_bytes(&folder, "top.qcow2,ro"), [2, 1]);
    }
}

#[test]
#[ignore = "system tier"]
fn sidecar_is_found_after_image_moves_to_another_directory() {
    const ATTRIBUTE: &str = "user.lunkeep.sidecar";
    for (extension, command) in [("vhdx", "ln"), ("vhd", "mv")] {
        let (folder, target, mut peer) = start(extension);
        write(&mut peer, 0, 2);
        target.kill();
        let flags = rustix::fs::XattrFlags::empty();
        if let Err(error) = rustix::fs::setxattr(folder.file("ones.raw"), "user.test", b"", flags) {
            return lunkeep_tests::report::skip("", &format!("no extended attributes: {error}"));
        }
        let image = format!("lab/other/child.{extension}");
        folder.shell(&format!("mkdir lab/other; {command} lab/*.{extension} lab/other"));
        let noted = || {
            let mut path = [0; 4096];
            let len = rustix::fs::getxattr(folder.file(&image), ATTRIBUTE, &mut path[..]).ok()?;
            Some(String::from_utf8_lossy(&path[..len]).into_owned())
        };
        assert!(
            noted().is_some_and(|path| path.contains("/lab/.lunkeep-open-") && Path::new(&path).exists())
        );
        PROGRAMS.target_in(&folder, &format!("image convert {image} copy.raw")).expect_success();
        assert_eq!(std::fs::read(folder.file("copy.raw")).unwrap()[0], 2, "{extension}");
        assert_eq!(first_bytes(&folder, &image), [2, 1], "{extension}");
        folder.shell("! ls -A lab lab/other | grep lunkeep-open");
        assert_eq!(noted(), None);
    }
}
