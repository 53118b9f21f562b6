//! The CD-ROM LUN: machines boot from it, and the option `type` works wherever LUNs are configured. Linux's
//! tests are in `tests/python/test_lab_cd.py`.

use std::fs;

use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::served::Served;
use lunkeep_tests::target::Folder;
use lunkeep_tests::wire::Peer;
use lunkeep_tests::{foreign, programs};

/// Reads the volume descriptor through INT 13h, and makes QEMU exit with a code derived from its "CD001".
const BOOT_IMAGE: &[&[u8]] = &[
    &[0x31, 0xc0, 0x8e, 0xd8],                              // xor ax, ax; mov ds, ax
    &[0xbe, 0x10, 0x7c],                                    // mov si, packet
    &[0xb4, 0x42, 0xcd, 0x13],                              // extended read
    &[0xa0, 0x01, 0x90],                                    // mov al, [9001h]
    &[0xe6, 0xf4],                                          // out 0xf4, al
    &[16, 0, 1, 0, 0, 0x90, 0, 0, 16, 0, 0, 0, 0, 0, 0, 0], // packet: one block at 0:9000h, LBA 16
];

/// Serves an El Torito image as a CD-ROM, and boots a machine with the devices that `arguments` returns.
fn boots(arguments: impl FnOnce(&Served) -> String) {
    if !foreign::available(&["xorriso", "qemu-system-x86_64"]) {
        return;
    }
    let folder = Folder::new();
    let mut code = BOOT_IMAGE.concat();
    code.resize(2048, 0);
    folder.write("boot", code);
    folder.shell("xorriso -as mkisofs -quiet -o boot.iso -b boot -no-emul-boot -boot-load-size 4 boot");
    let disk = folder.name("boot.iso,type=cd");
    let served = Served::start(programs!(), folder, &["--disk", &disk]);
    let mut qemu = foreign::command("qemu-system-x86_64");
    qemu.args("-M q35,graphics=off -accel tcg -m 128M -nodefaults -no-user-config -no-reboot".split(' '));
    qemu.args(
        "-display none -serial stdio -boot reboot-timeout=0 -device isa-debug-exit,iobase=0xf4".split(' '),
    );
    let outcome = run(qemu.args(arguments(&served).split(' ')), TIMEOUT * 5);
    assert_eq!(outcome.code(), Some(i32::from(b'C') << 1 | 1), "{outcome}");
    served.target.stop();
}

fn drive(served: &Served) -> String {
    format!("-drive if=none,id=cd,format=raw,readonly=on,file={}", served.target.url(0))
}

#[test]
#[ignore = "system tier"]
fn qemu_boots_from_an_emulated_drive() {
    boots(|served| format!("{} -device ide-cd,drive=cd,bootindex=0", drive(served)));
}

/// Here the firmware's own commands reach the LUN.
#[test]
#[ignore = "system tier"]
fn qemu_boots_with_passthrough() {
    boots(|served| {
        format!("{} -device virtio-scsi-pci -device scsi-block,drive=cd,bootindex=0", drive(served))
    });
}

#[test]
#[ignore = "system tier"]
fn ipxe_boots() {
    boots(|Served { target, folder, .. }| {
        // QEMU's user network maps 10.0.2.2 to the host's loopback address.
        let (port, name) = (target.portal().port(), target.iqn());
        folder.write("boot.ipxe", format!("#!ipxe\nsanboot iscsi:10.0.2.2::{port}::{name} || reboot\n"));
        let network = format!("user,id=net,tftp={},bootfile=boot.ipxe", folder.path().display());
        format!("-netdev {network} -device virtio-net-pci,netdev=net,bootindex=0")
    });
}

const CONFIG: &str = "[[portal]]\nlisten = '127.0.0.1:0'\n[[target]]\nname = 'iqn.2026-11.org.example:cd'\n\
    [[target.lun]]\npath = 'a.iso'\nread_only = true\n";

/// Serves `a.iso` as a read-only disk, with `b.iso` and `c.iso` beside it.
fn serve() -> Served {
    let folder = Folder::new();
    for (name, len) in [("a.iso", 8192), ("b.iso", 3 * 2048 + 500), ("c.iso", 10 * 2048)] {
        folder.write(name, vec![name.as_bytes()[0]; len]);
    }
    Served::configured(programs!(), folder, CONFIG)
}

/// The peripheral device type, the number of blocks and their size.
fn device(peer: &mut Peer, lun: u8) -> (u8, u32, u32) {
    assert!(peer.is_ready(lun));
    let capacity = peer.command_in(lun, &[0x25, 0, 0, 0, 0, 0, 0, 0, 0, 0], 8).data;
    let word = |at: usize| u32::from_be_bytes(capacity[at..at + 4].try_into().unwrap());
    (peer.command_in(lun, &[0x12, 0, 0, 0, 36, 0], 36).data[0], word(0) + 1, word(4))
}

#[test]
fn type_is_added_saved_and_reloaded() {
    let served = serve();
    served.ctl(&format!("--save lun add {}", served.folder.name("b.iso,type=cd")));
    let saved = fs::read_to_string(served.folder.file("lab.toml")).unwrap();
    assert!(saved.contains("type = \"cd\"") && !saved.contains("removable"), "{saved}");
    let served = served.restart(|_| {});
    let status = served.ctl("status");
    let luns = &status["targets"][0]["luns"];
    assert!(luns[0].get("type").is_none(), "{status}");
    assert!(luns[1]["type"] == "cd" && luns[1]["block_size"] == 2048, "{status}");
    assert!(luns[1]["read_only"] == true && luns[1]["removable"] == true, "{status}");
    let mut peer = served.target.login(1);
    assert_eq!([device(&mut peer, 0), device(&mut peer, 1)], [(0, 16, 512), (5, 4, 2048)]);

    // An initiator that knows the disk would misread the larger blocks.
    served.folder.write("lab.toml", saved.replace("read_only = true", "type = 'cd'\nread_only = false"));
    let refusal = served.refused("reload");
    assert!(refusal.contains("LUN"), "{refusal}");
    assert_eq!(device(&mut peer, 0), (0, 16, 512));
    peer.logout();
    served.ctl("reload");
    let mut peer = served.target.login(2);
    assert_eq!(device(&mut peer, 0), (5, 4, 2048));
    assert_eq!(served.ctl("status")["targets"][0]["luns"][0]["read_only"], true);
}

#[test]
fn drive_keeps_its_type_through_changes() {
    let served = serve();
    let name = |name: &str| served.folder.name(name);
    served.ctl(&format!("lun add {}", name("b.iso,type=cd")));
    served.ctl("lun update 1 serial=CD");
    let refusal = served.refused("lun update 1 ro=false");
    assert!(refusal.contains("always read-only"), "{refusal}");
    served.ctl("lun reopen 1 --force");
    fs::copy(name("b.iso"), name("newer.iso")).unwrap();
    fs::rename(name("newer.iso"), name("b.iso")).unwrap();
    served.ctl("lun reopen 1");
    let mut peer = served.target.login(1);
    assert_eq!(device(&mut peer, 1), (5, 4, 2048));
    assert_eq!(peer.read_blocks(1, 3, 1, 2048).data, [&[b'b'; 500][..], &[0; 1548]].concat());

    served.ctl("lun eject 1");
    served.folder.write("tiny.iso", [0; 512]);
    for (medium, reason) in
        [("tiny.iso", "smaller than one"), ("c.iso --sector-size 4096", "larger than those")]
    {
        let refusal = served.refused(&format!("lun insert 1 {}", name(medium)));
        assert!(refusal.contains(reason), "{refusal}");
    }
    served.ctl(&format!("lun insert 1 {}", name("c.iso")));
    assert_eq!(device(&mut peer, 1), (5, 10, 2048));
    assert_eq!(peer.read_blocks(1, 9, 1, 2048).data, [b'c'; 2048]);
    assert_eq!(peer.write_blocks(1, 0, &[0; 2048], 2048).sense_code(), Some((5, 0x20, 0)));
}

#[test]
fn next_disc_of_a_drive_needs_no_scan() {
    let served = serve();
    let name = |name: &str| served.folder.name(name);
    served.ctl(&format!("lun add {}", name("b.iso,type=cd")));
    let mut peer = served.target.login(1);
    assert!(peer.is_ready(1));
    served.ctl("lun remove 1");
    served.ctl(&format!("lun add {} --number 1", name("c.iso,type=cd")));
    assert!(peer.is_ready(1));
    assert_eq!(peer.read_blocks(1, 0, 1, 2048).data, [b'c'; 2048]);

    // A host that returns to another disc is told of it, and reads it.
    drop(peer);
    let served = served.restart(|folder| {
        folder.write("lab.toml", format!("{CONFIG}[[target.lun]]\npath = 'b.iso'\ntype = 'cd'\n"));
    });
    let mut peer = served.target.login(1);
    assert!(peer.is_ready(1));
    assert_eq!(peer.read_blocks(1, 0, 1, 2048).data, [b'b'; 2048]);
}

#[test]
fn initiator_copies_a_disc() {
    let served = serve();
    served.ctl(&format!("lun add {}", served.folder.name("c.iso,type=cd")));
    let (url, file, state) = (
        format!("iscsi://{}/{}/1", served.target.portal(), served.target.iqn()),
        served.folder.name("copy.iso"),
        served.folder.name("node"),
    );
    let copy = |from, to| {
        run(
            std::process::Command::new(programs!().initiator).args(["copy", from, to, "--state", &state]),
            TIMEOUT,
        )
    };
    copy(&url, &file).expect_success();
    assert_eq!(fs::read(&file).unwrap(), [b'c'; 10 * 2048]);
    assert!(!copy(&file, &url).success());
}

#[test]
fn unsuitable_images_are_refused() {
    let served = serve();
    served.folder.write("tiny.iso", [0; 512]);
    for (name, sector, header) in [("mode1.bin", 2352, 16), ("mode2.bin", 2336, 8)] {
        // This many sectors are also a whole number of blocks.
        let mut image = vec![0; 128 * sector];
        image[16 * sector + header..][..6].copy_from_slice(b"\x01CD001");
        served.folder.write(name, image);
    }
    for (disk, reason) in [
        ("mode1.bin,type=cd,format=raw", "raw sectors of 2352 bytes"),
        ("mode2.bin,type=cd,format=raw", "raw sectors of 2336 bytes"),
        ("tiny.iso,type=cd", "smaller than one CD-ROM block"),
        ("c.iso,type=cd,block=4096", "larger than those of a CD-ROM"),
        ("c.iso,type=tape", "expected disk or cd"),
        ("nbd+unix:///?socket=absent,type=cd", "cannot be a CD-ROM"),
    ] {
        let outcome =
            programs!().target_in(&served.folder, &format!("serve --listen 127.0.0.1:0 --disk {disk}"));
        assert!(!outcome.success() && outcome.stderr.contains(reason), "{outcome}");
    }
}
