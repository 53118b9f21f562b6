//! Reads and writes each image format in place, and verifies the result with `qemu-img`.

use super::*;

/// The image's name, and the options with which `qemu-img convert` creates it.
const WRITABLE: [(&str, &str); 10] = [
    ("plain.qcow2", "-O qcow2"),
    ("old.qcow2", "-O qcow2 -o compat=0.10"),
    ("zstd.qcow2", "-O qcow2 -o compression_type=zstd"),
    ("subclusters.qcow2", "-O qcow2 -o extended_l2=on"),
    ("lazy.qcow2", "-O qcow2 -o lazy_refcounts=on"),
    ("sparse.vmdk", "-O vmdk"),
    ("split.vmdk", "-O vmdk -o subformat=twoGbMaxExtentSparse"),
    ("flat.vmdk", "-O vmdk -o subformat=monolithicFlat"),
    ("dynamic.vdi", "-O vdi"),
    ("fixed.vdi", "-O vdi -o static=on"),
];

/// Modifies LUN 0 with each kind of write command, and applies the same changes to `model`.
pub(super) fn exercise(peer: &mut Peer, model: &mut [u8]) {
    assert!(read_all(peer, model.len()) == model, "before any write");
    let mut random = Random::new(11);
    for sectors in [1, 8, 129, 2048] {
        let lba = random.index(model.len() / 512 - sectors);
        let range = &mut model[lba * 512..][..sectors * 512];
        random.fill(range);
        assert_eq!(sense(&peer.write16(0, lba as u64, range, 512)), None);
    }
    // WRITE SAME (10) of zeros, with and without UNMAP.
    for (lba, flags) in [(3, 8), (3000, 0)] {
        let mut cdb = lunkeep_tests::wire::rw10(0x41, lba, 300);
        cdb[1] = flags;
        assert_eq!(sense(&peer.command_out(0, &cdb, &[0; 512])), None);
        model[lba as usize * 512..][..300 * 512].fill(0);
    }
    // COMPARE AND WRITE with FUA succeeds the first time, and miscompares when repeated.
    let mut cdb = lunkeep_tests::wire::rw16(0x89, 1, 1);
    cdb[1] = 8;
    let data = [&model[512..1024], &[0xc7; 512]].concat();
    assert_eq!(sense(&peer.command_out(0, &cdb, &data)), None);
    assert_eq!(sense(&peer.command_out(0, &cdb, &data)), Some((0xe, 0x1d, 0)));
    model[512..1024].fill(0xc7);
    assert_eq!(flush(peer, 0), None);
    assert!(read_all(peer, model.len()) == model, "after the writes");
}

#[test]
#[ignore = "system tier"]
fn images_are_written_in_place() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    folder.write("sample.raw", sample());
    for (name, options) in WRITABLE {
        println!("{name}");
        qemu(&folder, &format!("qemu-img convert -f raw {options} sample.raw {name}")).expect_success();
        let (mut probe, mut model) = (Probe::serve(PROGRAMS, &[folder.name(name)]), sample());
        assert_eq!(
            probe.target.document()["targets"][0]["luns"][0]["format"],
            name.rsplit('.').next().unwrap()
        );
        exercise(&mut probe.peer, &mut model);
        probe.await_health(0, "ok", "");
        probe.stop();
        assert!(content_of(&folder, name) == model);
        qemu(&folder, &format!("qemu-img check {name}")).expect_success();
        let mut probe = Probe::serve(PROGRAMS, &[format!("{},ro", folder.name(name))]);
        assert!(read_all(&mut probe.peer, model.len()) == model);
        assert_eq!(probe.write(0, 1), Some((7, 0x27, 0)));
        probe.stop();
    }
}

#[test]
#[ignore = "system tier"]
fn backing_files_are_read_and_locked() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    folder.write("base.raw", sample());
    for line in [
        "convert -f raw -O vmdk -o subformat=twoGbMaxExtentSparse base.raw base.vmdk",
        "create -f vmdk -b base.vmdk -F vmdk snapshot.vmdk",
        "create -f qcow2 -b snapshot.vmdk -F vmdk on-vmdk.qcow2",
        "create -f qcow2 -b base.raw -F raw middle.qcow2",
        "create -f qcow2 -b middle.qcow2 -F qcow2 top.qcow2",
        "convert -f raw -O vhdx base.raw base.vhdx",
        "create -f qcow2 -b base.vhdx -F vhdx on-vhdx.qcow2",
    ] {
        qemu(&folder, &format!("qemu-img {line}")).expect_success();
    }
    for (top, base) in
        [("top.qcow2", "middle.qcow2"), ("on-vmdk.qcow2", "snapshot.vmdk"), ("on-vhdx.qcow2", "base.vhdx")]
    {
        assert!(refusal(&["--disk", &folder.name(base)]).contains(&format!("{top} is based on it")));
        let (mut probe, mut model) = (Probe::serve(PROGRAMS, &[folder.name(top)]), sample());
        exercise(&mut probe.peer, &mut model);
        for name in [top, base] {
            assert!(qemu(&folder, &format!("qemu-io -c flush {name}")).expect_failure().contains("lock"));
        }
        probe.stop();
        assert!(content_of(&folder, top) == model && content_of(&folder, base) == sample());
    }
}

pub(super) fn unmap_first_cluster(peer: &mut Peer) -> u8 {
    let list = [&[0, 22, 0, 16, 0, 0, 0, 0][..], &[0; 8], &128_u32.to_be_bytes(), &[0; 4]].concat();
    peer.command_out(0, &[0x42, 0, 0, 0, 0, 0, 0, 0, 24, 0], &list).status
}

#[test]
#[ignore = "system tier"]
fn unmap_frees_clusters() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    let mut probe = Probe::serve(PROGRAMS, &[create(&folder, "a.qcow2", "8M")]);
    // The provisioning status and the number of blocks in the first descriptor of GET LBA STATUS.
    let status = |peer: &mut Peer| {
        let data = peer.command_in(0, &[0x9e, 0x12, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 24, 0, 0], 24).data;
        (data[20], u32::from_be_bytes(data[16..20].try_into().unwrap()))
    };
    assert_eq!(probe.write(0, 1), None);
    assert_eq!(status(&mut probe.peer), (0, 128));
    assert_eq!(unmap_first_cluster(&mut probe.peer), 0);
    assert_eq!(status(&mut probe.peer), (1, 16384));
    probe.stop();
}

#[test]
#[ignore = "system tier"]
fn block_size_and_driver_survive_save_and_restart() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    let (image, other) = (create(&folder, "a.qcow2", "8M"), create(&folder, "b.qcow2", "8M"));
    Probe::serve(PROGRAMS, &[format!("{image},block=4096")]).stop();
    let config = "[[portal]]\nlisten = '127.0.0.1:0'\n[[target]]\nname = 'iqn.2026-11.org.example:t'\n\
                  [[target.lun]]\npath = 'a.qcow2'\n";
    let config = folder.write("lab.toml", config);
    let probe = Probe::log_in(PROGRAMS, Target::configured(PROGRAMS, &config, &[]), 1);
    probe.ctl(&["lun", "add", &format!("{other},driver=qemu,ro"), "--save"]).expect_success();
    probe.ctl(&["reload"]).expect_success();
    probe.stop();
    let probe = Probe::log_in(PROGRAMS, Target::configured(PROGRAMS, &config, &[]), 2);
    let luns = probe.get("/v1/status").json()["targets"][0]["luns"].clone();
    assert_eq!(luns[0]["block_size"], 4096);
    assert_eq!([&luns[0]["io"]["engine"], &luns[1]["io"]["engine"]], ["qemu"; 2], "{luns}");
    probe.stop();
}

#[test]
#[ignore = "system tier"]
fn read_only_qcow2_needs_no_qemu() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    let image = create(&folder, "a.qcow2", "8M");
    let serve = |disk: &str| {
        let mut command = std::process::Command::new(PROGRAMS.target);
        command
            .args(["serve", "--json", "--listen", "127.0.0.1:0", "--disk", disk])
            .env("PATH", folder.path());
        command
    };
    assert!(run(&mut serve(&image), TIMEOUT).expect_failure().contains("qemu-utils"));
    let target = Target::start(serve(&format!("{image},ro")));
    let read = PROGRAMS
        .initiator_in(&folder, &["read", &target.url(0), "--length", "4K", "-o", &folder.name("read")]);
    read.expect_success();
    assert_eq!(fs::read(folder.file("read")).unwrap(), [0; 4096]);
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn serve_check_does_not_modify_or_create_files() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    let image = create(&folder, "a.vmdk", "8M");
    let before = fs::read(&image).unwrap();
    PROGRAMS.target(["serve", "--check", "--disk", &image]).expect_success();
    assert!(fs::read(&image).unwrap() == before);
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
}

#[test]
fn clone_inherits_physical_block_size_of_source_lun() {
    let folder = Folder::new();
    folder.write("a.raw", sample());
    let mut probe = Probe::serve(PROGRAMS, &[folder.name("a.raw,ro,physical_block=512")]);
    probe.ctl(&["lun", "clone", "0", &folder.name("b.raw")]).expect_success();
    clear_attentions(&mut probe.peer, 1);
    let capacity =
        probe.peer.command_in(1, &[0x9e, 0x10, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 32, 0, 0], 32).data;
    assert_eq!(capacity[13] & 0xf, 0, "logical blocks per physical block");
    probe.stop();
}
