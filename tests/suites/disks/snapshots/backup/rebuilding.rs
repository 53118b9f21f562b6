//! What an image keeps when a restore or a conversion rebuilds it.

use std::os::unix::fs::PermissionsExt as _;

use lunkeep_tests::mount::Mount;

use super::*;

/// What `image info` says of the file's format, and its mode.
fn describe(folder: &Folder, name: &str) -> Vec<Value> {
    let info = PROGRAMS.target_in(folder, &format!("image info --json {name}")).expect_success();
    let info: Value = serde_json::from_str(&info).unwrap();
    let mode = folder.file(name).metadata().unwrap().mode();
    let options = ["subformat", "block_size", "physical_sector"].map(|member| info[member].clone());
    [&options[..], &[info["ids"]["virtual disk"].clone(), mode.into()]].concat()
}

#[test]
fn vhd_and_vhdx_keep_their_options() {
    let folder = Folder::new();
    let images = [
        ("a.vhdx", "--block-size 1M --phys-sector-size 512"),
        ("b.vhdx", "--fixed"),
        ("c.vhd", "--block-size 512K"),
        ("d.vhd", "--fixed"),
    ];
    for (name, options) in images {
        PROGRAMS.target_in(&folder, &format!("image create --size 2M {name} {options}")).expect_success();
        fs::set_permissions(folder.file(name), fs::Permissions::from_mode(0o640)).unwrap();
    }
    let all = |prefix: &str| images.map(|(name, _)| describe(&folder, &format!("{prefix}{name}")));
    let before = all("");
    assert!(before[0].iter().all(|member| !member.is_null()), "{before:?}");
    let disks = ["a.vhdx,no_unmap", "b.vhdx", "c.vhd,no_unmap", "d.vhd"];
    let target = serve(&folder, &disks);
    create(&folder, &target, "dir");
    for (name, _) in images {
        backup(&folder, &format!("restore dir --socket {} --in-place {name}", target.socket()));
    }
    target.stop();
    assert_eq!(all(""), before);
    for (name, _) in images {
        backup(&folder, &format!("restore dir --socket none --in-place {name}"));
    }
    assert_eq!(all(""), before);
    let target = serve(&folder, &disks);
    for (lun, (name, _)) in images.iter().enumerate() {
        PROGRAMS.ctl(&target, &["lun", "convert", &lun.to_string(), &folder.name(&format!("new-{name}"))]);
    }
    target.stop();
    assert_eq!(all("new-"), before);
}

#[test]
fn damaged_image_keeps_its_snapshots() {
    let folder = Folder::new();
    let (target, mut model) = (serve(&folder, &["a.vhdx,size=1M"]), Model::new(0, 1));
    model.write(&target, 0, 8, 1);
    PROGRAMS.ctl(&target, &["snapshot", "create", "mine"]);
    let snapshot = model.clone();
    model.write(&target, 4, 8, 2);
    create(&folder, &target, "dir");
    target.stop();
    folder.shell("truncate -s 100 a.vhdx");
    backup(&folder, "restore dir --socket none --in-place a.vhdx");
    let target = serve(&folder, &["a.vhdx"]);
    model.assert_served(&target);
    PROGRAMS.ctl(&target, &["snapshot", "revert", "mine"]);
    snapshot.assert_served(&target);
    target.stop();
}

#[test]
fn raw_image_keeps_its_name_allocation_and_last_bytes() {
    let folder = Folder::new();
    let content = [&vec![0; 1 << 20][..], b"signature"].concat();
    folder.write("डिस्क.raw", &content);
    let assert_kept = |name: &str| {
        let is_allocated = folder.file(name).metadata().unwrap().blocks() * 512 >= MIB;
        assert!(is_allocated && fs::read(folder.file(name)).unwrap() == content, "{name}");
    };
    let target = serve(&folder, &["डिस्क.raw"]);
    create(&folder, &target, "dir");
    Model::new(0, 1).write(&target, 0, 4, 1);
    backup(&folder, &format!("restore dir --socket {} --in-place 0", target.socket()));
    assert_kept("डिस्क.raw");
    assert!(
        PROGRAMS.ctl_refused(&target, &["lun", "convert", "0", &folder.name("b.vhdx")]).contains("9 bytes")
    );
    PROGRAMS.ctl(&target, &["lun", "convert", "0", &folder.name("b.raw")]);
    target.stop();
    assert_kept("b.raw");
    backup(&folder, "restore dir --socket none --in-place b.raw");
    assert_kept("b.raw");
    backup(&folder, "restore dir --to copy");
    assert!(folder.file("copy/डिस्क.vhdx").exists());
}

#[test]
#[ignore = "system tier"] // It needs QEMU.
fn qcow2_keeps_its_options_and_internal_snapshots() {
    if !foreign::available(&["qemu-img", "qemu-nbd"]) {
        return;
    }
    for (options, has_snapshot) in [
        ("cluster_size=512,refcount_bits=64", false),
        ("cluster_size=2M,refcount_bits=2,compression_type=zstd,extended_l2=on,lazy_refcounts=on", false),
        ("compat=0.10", false),
        ("cluster_size=4k", true),
    ] {
        let folder = Folder::new();
        folder.shell(&format!("qemu-img create -f qcow2 -o {options} a.qcow2 300M"));
        if has_snapshot {
            folder.shell("qemu-io -c 'write -P 7 0 64k' a.qcow2; qemu-img snapshot -c mine a.qcow2");
        }
        let varying = "-e 'disk size' -e 'file length' -e a.qcow2 -e b.qcow2";
        let info =
            |name: &str| format!("qemu-img check {name} >&2; qemu-img info {name} | grep -v {varying}");
        folder.shell(&format!("({}) > before", info("a.qcow2")));
        let assert_same =
            |name: &str| folder.shell(&format!("({}) > after; diff before after >&2", info(name)));

        let (target, mut model) = (serve(&folder, &["a.qcow2"]), Model::new(0, 1));
        model.write(&target, 0, 64, 1);
        create(&folder, &target, "dir");
        model.clone().write(&target, 32, 64, 2);
        backup(&folder, &format!("restore dir --socket {} --in-place 0", target.socket()));
        model.assert_served(&target);
        target.stop();
        assert_same("a.qcow2");
        backup(&folder, "restore dir --socket none --in-place a.qcow2");
        assert_same("a.qcow2");

        let target = serve(&folder, &["a.qcow2"]);
        let convert = ["lun", "convert", "0", &folder.name("b.qcow2"), "--leave-snapshots"];
        assert_eq!(PROGRAMS.try_ctl(&target, &convert[..4]).success(), !has_snapshot);
        if has_snapshot {
            assert_eq!(PROGRAMS.ctl(&target, &convert)["leftovers"], serde_json::json!([]));
        }
        model.assert_served(&target);
        target.stop();
        if has_snapshot {
            folder.shell("qemu-img snapshot -a mine a.qcow2; qemu-io -c 'read -P 7 0 64k' a.qcow2");
        } else {
            assert_same("b.qcow2");
        }
    }
}

#[test]
#[ignore = "system tier"] // It mounts a file system.
fn restore_leaves_a_margin_and_a_disk_can_leave_a_full_file_system() {
    let folder = Folder::new();
    let Some(drive) = Mount::tmpfs(&folder, "64M") else { return };
    let (target, mut model) = (serve(&folder, &["tmpfs/a.vhdx,size=8M"]), Model::new(0, 8));
    model.write(&target, 0, 4 << 10, 1);
    create(&folder, &target, "dir");
    // The copy would fit, but not with the margin of 2 MiB.
    fill_up_to(drive.name("filler").as_ref(), 5 * MIB + MIB / 2);
    let line = format!("backup restore dir --socket {} --in-place 0", target.socket());
    assert_fails(&PROGRAMS.target_in(&folder, &line), "kept for other files");

    fill_up_to(drive.name("rest").as_ref(), 0);
    PROGRAMS.ctl(&target, &["lun", "convert", "0", &folder.name("b.raw")]);
    model.write(&target, 6 << 10, 1 << 10, 2);
    model.assert_served(&target);
    target.stop();
}
