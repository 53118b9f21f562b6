//! Safeguards against cases in which QEMU's qcow2 driver damages data outside the range of a request.

use lunkeep_tests::wire::{opcode, rw16};

use super::*;

const WRITE: u8 = 0x8a;
const WRITE_SAME: u8 = 0x93;
/// The qcow2 cluster size, in blocks of 512 bytes.
const CLUSTER: u64 = 128;

/// Leaves a cluster allocated, but marked as reading zeros.
fn allocate_as_zero(peer: &mut Peer, lba: u64) {
    assert_eq!(sense(&peer.write16(0, lba, &[1; 512], 512)), None);
    assert_eq!(sense(&peer.command_out(0, &rw16(WRITE_SAME, lba, 128), &[0; 512])), None);
}

#[test]
#[ignore = "system tier"]
fn zeroing_does_not_affect_concurrent_write() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    let target = Target::serve(PROGRAMS, ["--disk", &create(&folder, "a.qcow2", "8M")]);
    let mut peer = Peer::login_with(target.portal(), &target.iqn(), 1, &[("ImmediateData", "Yes")]).unwrap();
    assert!(peer.is_ready(0));
    for lba in (0..100).map(|cluster| cluster * CLUSTER) {
        allocate_as_zero(&mut peer, lba);
        let mut unmap = rw16(WRITE_SAME, lba + 8, 8);
        unmap[1] = 0x08;
        let commands = [(rw16(WRITE, lba, 1), 7), (unmap, 0)].map(|(cdb, byte)| {
            peer.command_frame(0, &cdb, 0xa1, 512).data([byte; 512]).bytes(Default::default())
        });
        peer.send_bytes(&commands.concat());
        (0..2).for_each(|_| assert_eq!(peer.expect(opcode::SCSI_RESPONSE).word_at(0) & 0xffff, 0));
        assert!(peer.read16(0, lba, 1, 512).data == [7; 512], "at {lba}");
    }
    drop(peer);
    target.stop();
    qemu(&folder, "qemu-img check a.qcow2").expect_success();
}

#[test]
#[ignore = "system tier"]
fn interrupted_overwrite_keeps_flushed_data() {
    if !has_qemu() || !foreign::available(&["strace"]) {
        return;
    }
    if !rustix::process::geteuid().is_root() {
        return lunkeep_tests::report::skip("", "attaching strace needs root");
    }
    for (subclusters, flushed) in [("on", 64), ("off", CLUSTER)] {
        let folder = Folder::new();
        qemu(&folder, &format!("qemu-img create -f qcow2 -o extended_l2={subclusters} a.qcow2 8M"))
            .expect_success();
        let mut target = Target::serve(PROGRAMS, ["--disk", &folder.name("a.qcow2,write_through")]);
        let mut peer = login(&target, 1);
        allocate_as_zero(&mut peer, 0);
        assert_eq!(sense(&peer.write16(0, flushed, &[7; 512], 512)), None);
        let process = qemu_of(&mut target).as_raw_nonzero().to_string();
        let kill = "inject=pwrite64,pwritev,pwritev2:signal=KILL";
        let strace =
            Daemon::start(foreign::command("strace").args(["-fo/dev/null", "-e", kill, "-p", &process]));
        strace.wait_for_log("attached");
        assert!(sense(&peer.write16(0, 1, &vec![7; 200 * 512], 512)).is_some());
        drop(peer);
        target.kill();
        let target = Target::serve(PROGRAMS, ["--disk", &folder.name("a.qcow2")]);
        assert!(login(&target, 1).read16(0, flushed, 1, 512).data == [7; 512], "subclusters {subclusters}");
    }
}

#[test]
#[ignore = "system tier"]
fn unmap_reaches_qcow2_file_before_next_write_completes() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    let mut probe = Probe::serve(PROGRAMS, &[create(&folder, "a.qcow2", "8M")]);
    let is_mapped = || {
        qemu(
            &folder,
            "qemu-img map --output=json --image-opts driver=qcow2,file.filename=a.qcow2,file.locking=off",
        )
        .expect_success()
        .lines()
        .next()
        .unwrap()
        .contains("offset")
    };
    assert_eq!((sense(&probe.peer.write16(0, CLUSTER - 1, &[1; 1024], 512)), probe.flush(0)), (None, None));
    assert!(is_mapped());
    formats::unmap_first_cluster(&mut probe.peer);
    assert_eq!(sense(&probe.peer.write16(0, CLUSTER, &[2; 512], 512)), None);
    assert!(!is_mapped());
}

#[test]
#[ignore = "system tier"]
fn lazy_refcounts_are_off() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    qemu(&folder, "qemu-img create -f qcow2 -o lazy_refcounts=on a.qcow2 8M").expect_success();
    let mut probe = Probe::serve(PROGRAMS, &[folder.name("a.qcow2")]);
    assert_eq!((probe.write(0, 1), probe.flush(0)), (None, None));
    assert_eq!(fs::read(folder.file("a.qcow2")).unwrap()[79] & 1, 0, "the dirty bit");
}

#[test]
#[ignore = "system tier"]
fn compressed_qcow2_is_not_writable_but_its_copy_or_overlay_is() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    folder.write("sample.raw", sample());
    qemu(&folder, "qemu-img convert -c -f raw -O qcow2 sample.raw cloud.img").expect_success();
    let error = refusal(&["--disk", &folder.name("cloud.img,format=qcow2")]);
    let advised = Vec::from_iter(
        error
            .split('`')
            .filter_map(|it| it.strip_prefix("lunkeep-target serve --disk '")?.strip_suffix('\'')),
    );
    assert!(error.contains("compressed clusters") && advised.len() == 2, "{error}");
    for disk in advised {
        let mut probe = Probe::serve(PROGRAMS, &[disk.to_owned()]);
        assert!(read_all(&mut probe.peer, 8 * MIB) == sample(), "{disk}");
        probe.stop();
    }
    qemu(&folder, "qemu-img create -f qcow2 -b cloud.img -F qcow2 vm.qcow2").expect_success();
    formats::exercise(&mut Probe::serve(PROGRAMS, &[folder.name("vm.qcow2")]).peer, &mut sample());
}
