//! An image or an archive is never taken for a raw disk, nor a raw disk for an image.

use std::fs;

use lunkeep_tests::programs;

use super::shell::{SIZE, Shell, suggested_commands};

const SERVE: &str = "exec lunkeep-target serve --listen 127.0.0.1:0";

/// Commands that make `inner`, an image with `want.raw` as its content and, except for the first, its parent.
const INNER_IMAGES: [&str; 4] = [
    "qemu-img convert -O qcow2 want.raw inner",
    "qemu-img create -q -f qcow2 -b want.raw -F raw inner",
    "lunkeep-target image convert want.raw p.vhdx; lunkeep-target image create --format vhdx --parent p.vhdx inner",
    "lunkeep-target image convert want.raw p.vhd; lunkeep-target image create --format vhd --parent p.vhd inner",
];

/// Serves a new raw disk called `name`, and writes `inner` to it as a guest would. `disk.copy` gets its content.
fn serve_and_write_inner(shell: &Shell, name: &str, options: &str) {
    let target = shell.serve(&format!("lunkeep-target serve --disk {name},size=16M,format=raw {options}"));
    let mut inner = fs::read(shell.at("inner")).unwrap();
    inner.resize(inner.len().next_multiple_of(512), 0);
    let mut peer = target.login(1);
    for (index, part) in (0..).zip(inner.chunks(8192)) {
        assert_eq!(peer.write_blocks(0, index * 16, part, 512).status, 0);
    }
    peer.logout();
    target.stop();
    shell.ok(&format!("cp {name} disk.copy"));
}

#[track_caller]
fn assert_served_as_raw(shell: &Shell, arguments: &str) {
    let target = shell.serve(&format!("lunkeep-target serve --disk {arguments}"));
    let lun = &target.document()["targets"][0]["luns"][0];
    assert!(lun["format"] == "raw" && lun["size"] == 16 << 20, "{lun}");
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn served_raw_disk_stays_raw_whatever_its_guest_wrote() {
    for (script, options) in INNER_IMAGES.into_iter().zip(["", "--state state", "", "--state state"]) {
        let Some(shell) = Shell::with(&["qemu-img"]) else { return };
        shell.ok(script);
        serve_and_write_inner(&shell, "vm.disk", options);
        shell.ok("lunkeep-target image convert vm.disk out.raw; cmp out.raw disk.copy
                  lunkeep-target image info vm.disk | grep '^format: *raw'");
        for clone in ["clone.raw,from=vm.disk", "clone.raw"] {
            assert_served_as_raw(&shell, &format!("{clone} {options}"));
            shell.ok("cmp clone.raw disk.copy");
        }
        shell.refused("lunkeep-target image create --parent vm.disk child.vhdx", "raw");
        // Give the disk another name and inode, as a move to another file system does.
        shell.ok("cp vm.disk moved; rm vm.disk; mv vm.disk.lunkeep moved.lunkeep
                  lunkeep-target image compare -F raw moved disk.copy");
        assert_served_as_raw(&shell, &format!("moved {options}"));
        // The state cannot tell this from an image that was copied over the disk.
        shell.ok("truncate -s 20M moved");
        shell.assert_copy_refused("moved", "a guest can write that");
    }
}

#[test]
#[ignore = "system tier"]
fn resized_raw_disk_stays_raw() {
    let Some(shell) = Shell::with(&["qemu-img"]) else { return };
    shell.ok(INNER_IMAGES[0]);
    serve_and_write_inner(&shell, "vm.raw", "");
    shell.ok("lunkeep-target image resize --size 32M vm.raw
              mkdir copy; cp -a vm.raw vm.raw.lunkeep copy
              lunkeep-target image resize --size 16M --shrink copy/vm.raw");
    assert_served_as_raw(&shell, "copy/vm.raw");
    shell.serve("lunkeep-target serve --disk vm.raw").stop();
}

#[test]
#[ignore = "system tier"]
fn raw_disk_may_have_the_name_and_the_header_of_an_image() {
    let Some(shell) = Shell::with(&["qemu-img"]) else { return };
    shell.ok(INNER_IMAGES[1]);
    serve_and_write_inner(&shell, "vm.qcow2", "");
    assert_served_as_raw(&shell, "vm.qcow2,format=raw");
}

#[test]
#[ignore = "system tier"]
fn content_alone_never_leads_to_a_parent() {
    for (script, format) in INNER_IMAGES.into_iter().zip(["", "qcow2", "vhdx", "vhd"]) {
        let Some(shell) = Shell::with(&["qemu-img", "gzip"]) else { return };
        shell.ok(&format!("{script}; gzip -k inner"));
        if format.is_empty() {
            shell.converts("inner");
            continue;
        }
        shell.assert_copy_refused("inner.gz", "a guest can write that");
        let error = shell.assert_copy_refused("inner", "a guest can write that");
        assert!(error.contains(&format!("-f {format})")), "{error}");
        shell.refused("lunkeep-target image info inner", "a guest can write that");
        shell.refused(&format!("{SERVE} --disk inner"), &format!("format={format},"));
        shell.converts(&format!("-f {format} inner"));
    }
}

#[test]
fn clone_without_an_extension_is_served_and_can_be_copied_with_its_state() {
    let Some(shell) = Shell::with(&[]) else { return };
    shell.ok("mkdir lab; lunkeep-target image convert want.raw lab/golden.vhdx");
    shell.assert_serves_expected(shell.serve("lunkeep-target serve --disk lab/vm,from=lab/golden.vhdx"), 1);
    shell.converts("lab/vm");
    shell.ok("cp -a lab lab2; lunkeep-target image state reset lab2/vm");
    shell.assert_serves_expected(shell.serve("lunkeep-target serve --disk lab2/vm"), 1);
}

#[test]
#[ignore = "system tier"]
fn image_that_is_said_to_be_raw_is_refused_with_a_command_that_works() {
    for (name, options) in [
        ("a.vhdx", "vhdx"),
        ("a.vhd", "vpc -o force_size"),
        ("a.vhd", "vpc -o force_size,subformat=fixed"),
        ("a.qcow2", "qcow2"),
        ("a.vmdk", "vmdk"),
        ("a.vdi", "vdi"),
    ] {
        let Some(shell) = Shell::with(&["qemu-img", "qemu-nbd"]) else { return };
        shell.ok(&format!("qemu-img convert -O {options} want.raw {name}; ln -s {name} link.raw"));
        for path in [name, "link.raw"] {
            shell.refused(&format!("{SERVE} --disk {path},format=raw"), "not a raw disk");
        }
        shell.refused(&format!("{SERVE} --disk b.raw,from={name},from_format=raw"), "not a raw disk");
        let error =
            shell.refused(&format!("lunkeep-target image resize -f raw --size 1G {name}"), "not a raw disk");
        shell.ok(&format!("{}; cmp {name}.raw want.raw", suggested_commands(&error)[0]));
    }
    let Some(shell) = Shell::with(&["qemu-img", "gzip", "tar"]) else { return };
    shell.ok("qemu-img convert -O qed want.raw a.qed; gzip -k want.raw; tar -cf a.ova want.raw");
    for (name, reason) in [("a.qed", "QED"), ("want.raw.gz", "gzip"), ("a.ova", "OVA")] {
        shell.refused(&format!("{SERVE} --disk {name},format=raw"), reason);
    }
}

#[test]
fn converted_disk_is_not_served_with_its_former_format() {
    for (name, reason) in [("disk.vhdx", "not a raw disk"), ("new.img", "has taken the place")] {
        let Some(shell) = Shell::with(&[]) else { return };
        shell.ok("cp want.raw disk.raw");
        shell.serve("lunkeep-target serve --disk disk.raw,format=raw").stop();
        shell.ok(&format!(
            "lunkeep-target image convert --format vhdx disk.raw {name}
             lunkeep-target image state move disk.raw.lunkeep {name}"
        ));
        let error = shell.refused(&format!("{SERVE} --disk {name},format=raw"), reason);
        assert!(error.contains("from raw to vhdx"), "{error}");
        shell.assert_serves_expected(
            shell.serve(&format!("lunkeep-target serve --disk {name},format=vhdx")),
            1,
        );
        shell.refused(&format!("{SERVE} --disk {name},format=raw"), "not a raw disk");
    }
}

#[test]
#[ignore = "system tier"]
fn raw_disk_that_replaces_another_is_served_after_a_reset() {
    let Some(shell) = Shell::with(&["qemu-img"]) else { return };
    shell.serve("lunkeep-target serve --disk a.img,size=1M").stop();
    shell.ok(&format!("{}; truncate -s 16M inner; mv inner a.img", INNER_IMAGES[1]));
    let error = shell.refused(&format!("{SERVE} --disk a.img,format=raw"), "has taken the place");
    shell.ok(suggested_commands(&error)[0]);
    assert_served_as_raw(&shell, "a.img,format=raw");
}

#[test]
#[ignore = "system tier"]
fn state_move_does_not_vouch_for_the_format_of_another_file() {
    let Some(shell) = Shell::with(&["qemu-img"]) else { return };
    shell.ok("qemu-img convert -O qcow2 want.raw a.qcow2");
    shell.serve("lunkeep-target serve --disk a.qcow2").stop();
    shell.ok(&format!("{}; lunkeep-target image state move a.qcow2.lunkeep inner", INNER_IMAGES[1]));
    shell.assert_copy_refused("inner", "a guest can write that");
}

#[test]
#[ignore = "system tier"]
fn initiator_transfers_only_raw_files() {
    let Some(shell) = Shell::with(&["qemu-img", "gzip"]) else { return };
    shell.ok("qemu-img convert -O vdi want.raw a.vdi; qemu-img convert -O qed want.raw qed.img
              gzip -k want.raw; truncate -s 4M want.raw.gz; cp want.raw a-flat.vmdk");
    let target = shell.serve(&format!("lunkeep-target serve --disk lun.raw,size={SIZE}"));
    let (initiator, url) = (programs!().initiator, target.url(0));
    let refused = |arguments: &str, reason| {
        let error = shell.run(&format!("{initiator} {arguments}")).expect_failure();
        assert!(error.contains(reason), "{error}");
    };
    for name in ["a.vdi", "qed.img", "want.raw.gz"] {
        refused(&format!("copy {name} {url}"), "not raw disk data");
        refused(&format!("write {url} -i {name}"), "not raw disk data");
    }
    for name in ["b.vdi", "b.raw.xz"] {
        refused(&format!("copy {url} {name}"), "the extension indicates");
    }
    shell.ok(&format!("{initiator} copy a-flat.vmdk {url}"));
    shell.assert_serves_expected(target, 1);
}

#[test]
fn failed_conversion_leaves_the_previous_file() {
    let Some(shell) = Shell::with(&["gzip"]) else { return };
    shell.ok("cp want.raw old.raw; gzip < want.raw | head -c 50000 > cut.raw.gz");
    shell.refused("lunkeep-target image convert --force cut.raw.gz old.raw", "truncated");
    shell.refused(
        "trap '' XFSZ; ulimit -f 1000; lunkeep-target image convert --force want.raw old.raw",
        "old.raw",
    );
    shell.refused("lunkeep-target image create --size 1M old.raw", "nothing was changed");
    shell.ok("cmp old.raw want.raw");
}
