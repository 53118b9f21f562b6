//! Machines without a disk that boot from a LUN through the initiators of iPXE and OVMF, with CHAP. They use
//! QEMU's user network.

mod ovmf;

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use lunkeep_tests::foreign;
use lunkeep_tests::lab::{A, IQN, Lab, host};
use lunkeep_tests::process::{Outcome, TIMEOUT, run};
use lunkeep_tests::report::skip;
use lunkeep_tests::target::Target;

const USER: &str = "alice";
const SECRET: &str = "firmware-secret";
const MAC: &str = "52:54:00:12:34:56";

/// Copies 64 sectors from LBA 2048 to LBA 67584 through INT 13h, and makes QEMU exit with 33.
const BOOT_SECTOR: &[&[u8]] = &[
    &[0x31, 0xc0, 0x8e, 0xd8], // xor ax, ax; mov ds, ax
    &[0xbe, 0x17, 0x7c],       // mov si, packet
    &[0xb4, 0x42, 0xcd, 0x13], // extended read
    &[0xfe, 0x44, 0x0a],       // inc byte [si + 10]
    &[0xb8, 0x00, 0x43],       // extended write
    &[0xcd, 0x13],
    &[0xb0, 0x10, 0xe6, 0xf4], // mov al, 16; out 0xf4, al
    &[16, 0, 64, 0, 0, 0, 0, 0x10, 0, 8, 0, 0, 0, 0, 0, 0], // packet: 64 sectors at 1000h:0, LBA 2048
];

fn lab() -> Option<Lab> {
    Lab::new(lunkeep_tests::programs!(), 1).filter(Lab::has_qemu)
}

fn serve(lab: &Lab, disk: &str) -> Target {
    lab.folder.write("secret", SECRET);
    let secret = lab.folder.name("secret");
    lab.serve([
        "--disk",
        disk,
        "--chap-user",
        USER,
        "--chap-secret-file",
        &secret,
        "--allow-initiator",
        &host(1),
    ])
}

/// Runs the lab's QEMU until the machine powers off.
fn boot(lab: &Lab, arguments: &[&str]) -> Outcome {
    let mut command = lab.command("qemu-system-x86_64");
    command.args("-M q35,graphics=off -accel tcg -m 256M -nodefaults -no-user-config".split(' '));
    command.args("-no-reboot -display none -serial stdio".split(' '));
    run(command.args(arguments), TIMEOUT * 5)
}

/// Makes `disk` a FAT file system with a GRUB that saves a variable and halts.
fn make_system_partition(lab: &Lab, disk: &str, grub: &Path) {
    let efi = lab.folder.file("EFI");
    for folder in ["BOOT", "debian"] {
        fs::create_dir_all(efi.join(folder)).unwrap();
    }
    fs::copy(grub, efi.join("BOOT/BOOTX64.EFI")).unwrap();
    lab.folder.write("EFI/debian/grub.cfg", "set booted=yes\nsave_env booted\nhalt\n");
    lab.folder.write("EFI/debian/grubenv", format!("{:#<1024}", "# GRUB Environment Block\n"));
    run(foreign::command("mformat").args(["-C", "-T", "131072", "-i", disk, "::"]), TIMEOUT).expect_success();
    run(foreign::command("mcopy").args(["-s", "-i", disk]).arg(efi).arg("::"), TIMEOUT).expect_success();
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn ipxe_boots_and_writes() {
        let Some(lab) = lab() else { return };
        let disk = lab.folder.name("disk.raw");
        let data: Vec<u8> = (0_u32..64 * 128).flat_map(u32::to_le_bytes).collect();
        let file = File::create(&disk).unwrap();
        file.set_len(64 << 20).unwrap();
        for (bytes, at) in [(&BOOT_SECTOR.concat()[..], 0), (&[0x55, 0xaa], 510), (&data, 2048 * 512)] {
            file.write_all_at(bytes, at).unwrap();
        }
        let script = format!(
            "#!ipxe\nset initiator-iqn {}\nset username {USER}\nset password {SECRET}\nsanboot iscsi:{A}::::{IQN} || reboot\n",
            host(1)
        );
        lab.folder.write("boot.ipxe", script);
        let target = serve(&lab, &disk);
        let network = format!("user,id=net,tftp={},bootfile=boot.ipxe", lab.folder.path().display());
        let card = "virtio-net-pci,netdev=net,bootindex=0";
        let outcome =
            boot(&lab, &["-netdev", &network, "-device", card, "-device", "isa-debug-exit,iobase=0xf4"]);
        assert_eq!(outcome.code(), Some(33), "{outcome}");
        target.stop();
        assert!(fs::read(&disk).unwrap()[67584 * 512..].starts_with(&data), "{outcome}");
    }

    #[test]
    #[ignore = "long tier"]
    fn ovmf_boots_grub_and_writes() {
        let Some(lab) = lab() else { return };
        let tools = foreign::root().join(".build/tools");
        let firmware = tools.join("ovmf/usr/share/OVMF");
        let grub = tools.join("grub/usr/lib/grub/x86_64-efi/monolithic/grubx64.efi");
        if !firmware.exists() || !grub.exists() {
            return skip("", "OVMF or GRUB is missing; tests/run --long unpacks them");
        }
        if !foreign::available(&["mformat", "mcopy"]) {
            return;
        }
        let disk = lab.folder.name("disk.raw");
        make_system_partition(&lab, &disk, &grub);
        let mut variables = fs::read(firmware.join("OVMF_VARS_4M.fd")).unwrap();
        ovmf::configure_iscsi(&mut variables);
        let variables =
            format!("if=pflash,format=raw,file={}", lab.folder.write("variables", variables).display());
        let code =
            format!("if=pflash,format=raw,readonly=on,file={}", firmware.join("OVMF_CODE_4M.fd").display());
        let target = serve(&lab, &disk);
        // Disable the card's option ROM, which is iPXE, so that OVMF uses its own initiator.
        let card = format!("virtio-net-pci,netdev=net,mac={MAC},romfile=");
        let outcome =
            boot(&lab, &["-drive", &code, "-drive", &variables, "-netdev", "user,id=net", "-device", &card]);
        assert!(outcome.success() && outcome.stdout.contains("/iSCSI("), "{outcome}");
        target.stop();
        let saved = run(foreign::command("mcopy").args(["-i", &disk, "::/EFI/debian/grubenv", "-"]), TIMEOUT);
        assert!(saved.expect_success().contains("\nbooted=yes\n"), "{outcome}");
    }
}
