//! Images that the target refuses to pass to QEMU, and commands that it refuses for images served by QEMU.

use std::os::unix::fs::FileExt as _;

use super::*;

fn patch(path: &str, at: u64, bytes: &[u8]) {
    fs::File::options().write(true).open(path).unwrap().write_all_at(bytes, at).unwrap();
}

#[track_caller]
fn assert_refused(disk: &str, reason: &str) {
    let error = refusal(&["--disk", disk]);
    assert!(error.contains(reason), "{error}");
}

#[test]
#[ignore = "system tier"]
fn backing_file_in_other_directory_requires_parent_dir_flag() {
    if !has_qemu() {
        return;
    }
    let (folder, outside) = (Folder::new(), Folder::new());
    let base = outside.write("base.raw", sample());
    let overlay = |name: &str, backing: &str| {
        qemu(&folder, &format!("qemu-img create -u -f qcow2 -F raw -b {backing} {name} 8M")).expect_success();
        folder.name(name)
    };
    let image = overlay("a.qcow2", base.to_str().unwrap());
    assert_refused(&image, "--parent-dir");
    let mut probe =
        Probe::serve_with(PROGRAMS, &[image], &["--parent-dir", outside.path().to_str().unwrap()]);
    assert!(read_all(&mut probe.peer, 8 * MIB) == sample());
    probe.stop();
    for name in
        [format!("json:{{\"driver\":\"file\",\"filename\":{base:?}}}"), format!("file:{}", base.display())]
    {
        assert_refused(&overlay("b.qcow2", &name), "not found");
    }
    qemu(&folder, "qemu-img create -f qcow2 -o data_file=data.raw c.qcow2 8M").expect_success();
    assert_refused(&folder.name("c.qcow2"), "external data file");
}

#[test]
#[ignore = "system tier"]
fn raw_backing_file_is_not_probed() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    let mut guest_data = fs::read(create(&folder, "inner.qcow2", "8M")).unwrap();
    guest_data.resize(MIB, 0);
    folder.write("base.raw", &guest_data);
    qemu(&folder, "qemu-img create -f qcow2 -F raw -b base.raw a.qcow2").expect_success();
    let mut probe = Probe::serve(PROGRAMS, &[folder.name("a.qcow2")]);
    assert!(read_all(&mut probe.peer, MIB) == guest_data);
    probe.stop();
}

#[test]
#[ignore = "system tier"]
fn vmdk_descriptor_with_foreign_or_bad_extents_is_refused() {
    if !has_qemu() {
        return;
    }
    let (folder, outside) = (Folder::new(), Folder::new());
    let foreign = outside.write("foreign.vmdk", vec![1; MIB]);
    folder.write("other-lun.raw", vec![2; MIB]);
    folder.write("own-flat.vmdk", vec![3; MIB]);
    let descriptor = |extents: &str| {
        let head = "# Disk DescriptorFile\nversion=1\nCID=fffffffe\nparentCID=ffffffff\ncreateType=\"monolithicFlat\"\n# Extents\n";
        folder.write("a.vmdk", format!("{head}{extents}\n"));
        folder.name("a.vmdk")
    };
    let own = "RW 2048 FLAT \"own-flat.vmdk\" 0";
    Probe::serve(PROGRAMS, &[descriptor(own)]).stop();
    for (extents, reason) in [
        (format!("RW 2048 FLAT {foreign:?} 0"), "--parent-dir"),
        // QEMU would accept an extent description that is split over several lines.
        (format!("{own}\nRW\n2048 FLAT\n{foreign:?} 0"), "invalid line"),
        ("RW 2048 FLAT \"other-lun.raw\" 0".into(), "only a file named .vmdk"),
        (format!("RW 2048 ZERO\n{own}"), "ZERO"),
        ("RW 2049 FLAT \"own-flat.vmdk\" 0".into(), "truncated"),
    ] {
        assert_refused(&descriptor(&extents), reason);
    }
    // For a sparse file of capacity 0, QEMU would open the extents that its embedded descriptor names.
    let sparse = create(&folder, "b.vmdk", "1M");
    patch(&sparse, 12, &[0; 8]);
    assert_refused(&sparse, "not a sparse extent");
}

#[test]
#[ignore = "system tier"]
fn truncated_images_are_refused() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    folder.write("sample.raw", sample());
    for (name, options, cut) in [
        ("a.qcow2", "-O qcow2 -o extended_l2=on", "a.qcow2"),
        ("a.vdi", "-O vdi", "a.vdi"),
        ("a.vmdk", "-O vmdk", "a.vmdk"),
        ("b.vmdk", "-O vmdk -o subformat=streamOptimized", "b.vmdk"),
        ("c.vmdk", "-O vmdk -o subformat=twoGbMaxExtentSparse", "c-s001.vmdk"),
    ] {
        qemu(&folder, &format!("qemu-img convert -f raw {options} sample.raw {name}")).expect_success();
        let file = fs::File::options().write(true).open(folder.file(cut)).unwrap();
        file.set_len(file.metadata().unwrap().len() - 300_000).unwrap();
        assert_refused(&format!("{},ro", folder.name(name)), "truncated");
    }
}

#[test]
#[ignore = "system tier"]
fn suggested_commands_for_unwritable_images_work() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    folder.write("sample.raw", sample());
    qemu(&folder, "qemu-img convert -f raw -O vmdk -o subformat=streamOptimized sample.raw a.vmdk")
        .expect_success();
    qemu(&folder, "qemu-img convert -f raw -O vdi sample.raw b.vdi").expect_success();
    // Make the VDI header's count of allocated blocks too low, as a power cut can.
    patch(&folder.name("b.vdi"), 0x184, &1_u32.to_le_bytes());
    qemu(&folder, "qemu-img create -f vmdk -F vmdk -b a.vmdk c.vmdk").expect_success();
    for name in ["c.vmdk", "b.vdi", "a.vmdk"] {
        if name == "a.vmdk" {
            fs::remove_file(folder.file("c.vmdk")).unwrap();
            fs::remove_dir_all(folder.file("lunkeep-children")).unwrap();
        }
        let error = refusal(&["--disk", &folder.name(name)]);
        let disks: Vec<_> = error
            .split('`')
            .filter_map(|it| it.strip_prefix("lunkeep-target serve --disk '")?.strip_suffix('\''))
            .collect();
        assert_eq!(disks.len(), 2, "{error}");
        for disk in disks {
            let mut probe = Probe::serve(PROGRAMS, &[disk.into()]);
            assert!(read_all(&mut probe.peer, 8 * MIB) == sample(), "{disk}");
            probe.stop();
        }
    }
}

#[test]
#[ignore = "system tier"]
fn image_with_overlays_is_refused_for_writing() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    let base = create(&folder, "base.qcow2", "8M");
    qemu(&folder, "qemu-img create -f qcow2 -F qcow2 -b base.qcow2 base.1700000000").expect_success();
    assert_refused(&base, "base.1700000000 is based on it");
    // Serve the overlay as raw. The target then stops trusting its qcow2 header, which an initiator could
    // have written, and so allows the base to be served writable.
    Probe::serve(PROGRAMS, &[format!("{},format=raw", folder.name("base.1700000000"))]).stop();
    Probe::serve(PROGRAMS, &[base]).stop();

    let base = folder.write("base.raw", vec![0; MIB]);
    qemu(&folder, "qemu-img create -f qcow2 -F raw -b base.raw cloud.img").expect_success();
    Probe::serve(PROGRAMS, &[format!("{},format=qcow2", folder.name("cloud.img"))]).stop();
    assert_refused(base.to_str().unwrap(), "cloud.img is based on it");

    fs::create_dir(folder.file("Snapshots")).unwrap();
    let (base, child) = (create(&folder, "base.vdi", "8M"), create(&folder, "Snapshots/child.vdi", "8M"));
    patch(&child, 0x1a8, &fs::read(&base).unwrap()[0x188..0x198]);
    assert_refused(&base, "child.vdi is based on it");
    assert_refused(&child, "snapshot of another one");

    let base = create(&folder, "base.vmdk", "8M");
    qemu(&folder, "qemu-img create -f vmdk -F vmdk -b base.vmdk child.vmdk").expect_success();
    let mut probe = Probe::serve(PROGRAMS, &[format!("{base},break_children")]);
    assert_eq!(probe.write(0, 1), None);
    probe.stop();
    assert_refused(&format!("{},ro", folder.name("child.vmdk")), "modified or replaced");
}

#[test]
#[ignore = "system tier"]
fn differencing_backing_file_is_refused() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    let (base, child) = (folder.name("base.vhd"), folder.name("child.vhd"));
    PROGRAMS.target(["image", "create", "--size", "8M", &base]).expect_success();
    PROGRAMS.target(["image", "create", "--parent", &base, &child]).expect_success();
    qemu(&folder, "qemu-img create -u -f qcow2 -F vpc -b child.vhd a.qcow2 8M").expect_success();
    assert_refused(&folder.name("a.qcow2"), "QEMU cannot read a differencing disk");
}

#[test]
#[ignore = "system tier"]
fn maintenance_commands_are_refused_for_images_served_by_qemu() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    create(&folder, "base.qcow2", "8M");
    qemu(&folder, "qemu-img create -f qcow2 -F qcow2 -b base.qcow2 a.qcow2").expect_success();
    let mut probe = Probe::serve(PROGRAMS, &[folder.name("a.qcow2")]);
    assert_eq!(probe.write(0, 9), None);
    for command in ["lun snapshot 0", "lun reset 0", "lun grow 0 16M", "lun detach 0", "snapshot create one"]
    {
        let error = probe.ctl(&command.split(' ').collect::<Vec<_>>()).expect_failure();
        assert!(error.contains("QEMU"), "{command}: {error}");
    }
    assert_eq!((probe.read(0), probe.flush(0)), (Ok(9), None));
    probe.stop();
}

#[test]
#[ignore = "system tier"]
fn symlink_with_ambiguous_backing_file_is_refused() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    fs::create_dir(folder.file("store")).unwrap();
    folder.write("store/base.raw", sample());
    qemu(&folder, "qemu-img create -f qcow2 -F raw -b base.raw store/a.qcow2").expect_success();
    std::os::unix::fs::symlink("store/a.qcow2", folder.file("a.qcow2")).unwrap();
    qemu(&folder, "qemu-img create -u -f qcow2 -F qcow2 -b a.qcow2 top.qcow2 8M").expect_success();
    let (link, top) = (folder.name("a.qcow2"), folder.name("top.qcow2"));
    let serves_sample = |disk: String| {
        let mut probe = Probe::serve(PROGRAMS, &[disk]);
        assert!(read_all(&mut probe.peer, 8 * MIB) == sample());
        probe.stop();
    };
    serves_sample(format!("{link},ro"));
    serves_sample(top.clone());
    // QEMU uses the backing file beside the symbolic link, not the one beside the link's target.
    folder.write("base.raw", vec![1; 8 * MIB]);
    assert_eq!(content_of(&folder, "top.qcow2")[0], 1);
    for disk in [format!("{link},ro"), format!("{link},ro,driver=qemu"), format!("{top},ro"), top] {
        assert_refused(&disk, "symbolic link");
    }
    let error = PROGRAMS.target(["image", "convert", &link, &folder.name("copy.vhdx")]).expect_failure();
    assert!(error.contains("symbolic link"), "{error}");
    serves_sample(folder.name("store/a.qcow2,ro"));
}

#[test]
#[ignore = "system tier"]
fn gzipped_image_is_reported_as_compressed_despite_format_option() {
    if !has_qemu() || !foreign::available(&["gzip"]) {
        return;
    }
    let folder = Folder::new();
    create(&folder, "a.qcow2", "8M");
    qemu(&folder, "gzip a.qcow2").expect_success();
    for format in ["qcow2", "vhdx", "vmdk"] {
        assert_refused(&format!("{},format={format}", folder.name("a.qcow2.gz")), "packed as gzip");
    }
    qemu(&folder, "qemu-img create -u -f qcow2 -F qcow2 -b a.qcow2.gz top.qcow2 8M").expect_success();
    assert_refused(&folder.name("top.qcow2"), "compressed by gzip");
    let misnamed = folder.name("cloud.img");
    fs::rename(folder.file("a.qcow2.gz"), &misnamed).unwrap();
    assert_refused(
        &format!("{},from={misnamed},from_format=qcow2", folder.name("new.vhdx")),
        "add .gz to its name",
    );
}

#[test]
#[ignore = "system tier"]
fn changed_backing_file_is_refused() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    let base = |byte: u8, milliseconds: u64| {
        let file = fs::File::open(folder.write("base.raw", vec![byte; MIB])).unwrap();
        file.set_modified(std::time::UNIX_EPOCH + Duration::from_millis(1_790_000_000_000 + milliseconds))
            .unwrap();
    };
    let (image, record) = (folder.name("a.qcow2"), folder.name("a.qcow2.lunkeep/backing.json"));
    let write = || {
        let mut probe = Probe::serve(PROGRAMS, std::slice::from_ref(&image));
        assert_eq!(probe.write(0, 7), None);
        probe.stop();
    };
    base(1, 250);
    qemu(&folder, "qemu-img create -f qcow2 -F raw -b base.raw a.qcow2").expect_success();
    write();
    let mut attribute = [0; 512];
    let len = rustix::fs::getxattr(&image, "user.lunkeep.backing", &mut attribute[..]).unwrap();
    assert_eq!(attribute[..len], *include_bytes!("../../../../fixtures/backing-1.json"));
    // Release 0.1.2 kept a copy here, which may describe an earlier image of that name.
    fs::write(&record, &attribute[..len]).unwrap();

    base(2, 500);
    for disk in [&image, &format!("{image},ro"), &folder.name(&format!("copy.vhdx,from={image}"))] {
        assert_refused(disk, &format!("`lunkeep-target image forget --backing {image}`"));
    }
    fs::rename(&image, folder.file("renamed.qcow2")).unwrap();
    assert_refused(&folder.name("renamed.qcow2"), "backing file");
    fs::rename(folder.file("renamed.qcow2"), &image).unwrap();
    assert!(refusal(&["--check", "--disk", &image]).contains("backing file"));
    // Restore the original base as tar would, with its modification time truncated to whole seconds.
    base(1, 0);
    write();
    base(1, 9000);
    PROGRAMS.target(["image", "forget", "--backing", &image]).expect_success();
    write();
    qemu(&folder, "qemu-img commit a.qcow2").expect_success();
    write();

    // Take an external snapshot, and then change `base.raw`. The new overlay is empty, but must be refused
    // because `snapshot.qcow2` below it depends on the old base.
    fs::rename(&image, folder.file("snapshot.qcow2")).unwrap();
    qemu(&folder, "qemu-img create -f qcow2 -F qcow2 -b snapshot.qcow2 a.qcow2").expect_success();
    base(3, 0);
    assert_refused(&image, "backing file \"base.raw\"");
}

#[test]
#[ignore = "system tier"]
fn backing_file_change_is_detected_for_overlay_inserted_as_medium() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    folder.write("base.raw", vec![1; MIB]);
    qemu(&folder, "qemu-img create -f qcow2 -F raw -b base.raw a.qcow2").expect_success();
    let target = Target::serve(PROGRAMS, ["--disk", &folder.name("drive.raw,size=1M,removable")]);
    PROGRAMS.ctl(&target, &["lun", "eject", "0"]);
    PROGRAMS.ctl(&target, &["lun", "insert", "0", &folder.name("a.qcow2")]);
    let mut peer = login(&target, 1);
    assert_eq!(peer.write_blocks(0, 0, &[7; 512], 512).status, 0);
    peer.logout();
    target.stop();
    folder.write("base.raw", vec![2; 2 * MIB]);
    assert_refused(&folder.name("a.qcow2"), "backing file");
}

#[test]
#[ignore = "system tier"]
fn changes_to_extent_file_of_backing_vmdk_are_refused_or_detected() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    qemu(&folder, "qemu-img create -f vmdk -o subformat=monolithicFlat b.vmdk 1M").expect_success();
    qemu(&folder, "qemu-img create -f qcow2 -F vmdk -b b.vmdk a.qcow2").expect_success();
    assert_refused(&folder.name("b-flat.vmdk,format=raw"), "a.qcow2");
    let image = folder.name("a.qcow2");
    let target = Target::serve(PROGRAMS, ["--state", &folder.name("state"), "--disk", &image]);
    let mut peer = login(&target, 1);
    assert_eq!(peer.write_blocks(0, 0, &[7; 512], 512).status, 0);
    assert_eq!(peer.command_in(0, &[0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0], 0).status, 0);
    let extent = fs::File::options().write(true).open(folder.file("b-flat.vmdk")).unwrap();
    extent.write_all_at(&[9; 512], 512 << 10).unwrap();
    target.kill();

    fs::rename(folder.file("state"), folder.file("moved")).unwrap();
    let error = PROGRAMS.target(["image", "convert", &image, &folder.name("copy.raw")]).expect_failure();
    assert!(error.contains("backing file \"b-flat.vmdk\""), "{error}");
}

#[test]
#[ignore = "system tier"]
fn reload_refuses_direct_io_or_format_change_for_qcow2() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    create(&folder, "a.qcow2", "8M");
    let config = |luns| {
        folder.write("lab.toml", format!("[[target]]\nname = 'iqn.2026-11.org.example:a'\nlun = [{luns}]"))
    };
    config("{ path = 'a.qcow2' }");
    let target = Target::serve(PROGRAMS, [folder.name("lab.toml")]);
    let (_peer, socket) = (login(&target, 1), target.socket());
    for luns in [
        "{ path = 'a.qcow2', cache = 'none' }, { path = 'b.raw', size = '1M' }",
        "{ path = 'a.qcow2', format = 'raw' }",
    ] {
        config(luns);
        assert!(
            PROGRAMS
                .target(["ctl", "--socket", socket, "reload"])
                .expect_failure()
                .contains("nothing was changed")
        );
    }
    assert!(!folder.file("b.raw").exists());
}
