//! Copying from images that only QEMU can read, and the properties that a copy inherits from its source.

use lunkeep_tests::target::Target;
use lunkeep_tests::wire::Peer;
use lunkeep_tests::{process, programs};
use serde_json::Value;

use super::shell::{Shell, suggested_commands};

/// File name, format, and further arguments of `qemu-img convert`.
const KINDS: [(&str, &str, &str); 8] = [
    ("sparse.vmdk", "vmdk", ""),
    ("stream.vmdk", "vmdk", "-o subformat=streamOptimized"),
    ("split.vmdk", "vmdk", "-o subformat=twoGbMaxExtentSparse"),
    ("dynamic.vdi", "vdi", ""),
    ("static.vdi", "vdi", "-o static=on"),
    ("zstd.qcow2", "qcow2", "-c -o compression_type=zstd"),
    ("sub.qcow2", "qcow2", "-o extended_l2=on"),
    ("both.qcow2", "qcow2", "-c -o extended_l2=on,compression_type=zstd"),
];

fn shell() -> Option<Shell> {
    let shell = Shell::with(&["qemu-img", "qemu-io", "qemu-nbd", "zstd"])?;
    for (name, format, more) in KINDS {
        shell.ok(&format!("qemu-img convert -f raw -O {format} {more} want.raw {name}"));
    }
    Some(shell)
}

#[test]
#[ignore = "system tier"]
fn converted_images_match_source_as_read_by_qemu() {
    let Some(shell) = shell() else { return };
    let mut serve = "lunkeep-target serve".to_owned();
    for (name, format, _) in KINDS {
        shell.ok(&format!(
            "cp {name} before; lunkeep-target image convert --force {name} copy.vhdx
             qemu-img compare -f {format} -F vhdx {name} copy.vhdx; cmp {name} before; zstd -q {name}"
        ));
        if name == "split.vmdk" {
            shell.assert_copy_refused("split.vmdk.zst", "decompressed first");
        } else {
            shell.converts(&format!("{name}.zst"));
        }
        let info: Value =
            serde_json::from_str(&shell.ok(&format!("lunkeep-target image info --json {name}"))).unwrap();
        assert_eq!((&info["format"], &info["virtual_size"]), (&format.into(), &(4 << 20).into()));
        serve += &format!(" --disk {name}.vhdx,from={name}");
    }
    shell.assert_serves_expected(shell.serve(&serve), 8);
    shell.ok("qemu-img create -q -f qcow2 -b zstd.qcow2 -F qcow2 a.qcow2; qemu-img create -q -f qcow2 -b stream.vmdk -F vmdk b.qcow2
              qemu-img create -q -f vmdk -b sparse.vmdk -F vmdk c.vmdk");
    ["a.qcow2", "b.qcow2", "c.vmdk"].into_iter().for_each(|name| shell.converts(name));
    shell.ok("cp dynamic.vdi unnamed; zstd -q unnamed");
    shell.converts("-f vdi unnamed.zst");
    // Convert a VMDK with several extents, and with large holes that the copy skips.
    shell.ok("qemu-img create -q -f vmdk -o subformat=twoGbMaxExtentSparse big.vmdk 5G
              qemu-io -f vmdk -c 'write -P 1 2047M 2M' -c 'write -P 2 5119M 1M' big.vmdk
              lunkeep-target image convert big.vmdk big.raw; qemu-img compare -f vmdk -F raw big.vmdk big.raw");
}

#[test]
#[ignore = "system tier"]
fn header_written_by_guest_does_not_select_format() {
    let Some(shell) = shell() else { return };
    for name in ["sparse.vmdk", "dynamic.vdi", "zstd.qcow2"] {
        shell.ok(&format!("cp {name} guest.img; zstd -qf guest.img"));
        shell.assert_copy_refused("guest.img", "raw");
        shell.assert_copy_refused("guest.img.zst", "raw");
        shell.ok(&format!(
            "lunkeep-target image convert --force -f raw guest.img a.raw; cmp -n $(wc -c < {name}) {name} a.raw"
        ));
    }
}

#[test]
#[ignore = "system tier"]
fn truncated_image_is_refused() {
    let Some(shell) = shell() else { return };
    shell.ok("qemu-img convert -f raw -O qcow2 want.raw plain.qcow2; qemu-img convert -f raw -O qcow2 -c want.raw deflate.qcow2");
    let single = KINDS.iter().map(|(name, ..)| *name).filter(|name| *name != "split.vmdk");
    for name in single.chain(["plain.qcow2", "deflate.qcow2"]) {
        let short = format!("short-{name}");
        // Truncate before the last nonzero byte, because QEMU pads the last grain of a stream-optimized VMDK
        // to its uncompressed size.
        let end = std::fs::read(shell.at(name)).unwrap().iter().rposition(|byte| *byte != 0).unwrap();
        for len in [end - 1024, end - 40_000] {
            shell.copy_prefix(name, &short, |_| len);
            shell.assert_copy_refused(&short, "truncated");
        }
        shell.copy_prefix(name, &short, |_| 600);
        shell.assert_copy_refused(&short, "bytes");
    }
    shell.ok("truncate -s -512 split-s001.vmdk");
    shell.assert_copy_refused("split.vmdk", "truncated");
    for (name, format) in [("plain.qcow2", "qcow2"), ("sub.qcow2", "qcow2"), ("sparse.vmdk", "vmdk")] {
        shell.ok(&format!(
            "qemu-img create -q -f qcow2 -b {name} -F {format} top.qcow2; truncate -s -512 {name}"
        ));
        shell.assert_copy_refused("top.qcow2", "truncated");
    }
}

/// VMware writes the grain directory's offset only in a footer.
#[test]
#[ignore = "system tier"]
fn stream_vmdk_without_its_footer_is_refused() {
    let Some(shell) = shell() else { return };
    shell.edit("stream.vmdk", |bytes| {
        let (footer, mut marker) = (bytes[..512].to_vec(), vec![0; 512]);
        (marker[0], marker[12]) = (1, 3);
        bytes[56..64].fill(0xff);
        bytes.resize(bytes.len().next_multiple_of(512), 0);
        bytes.extend([marker, footer, vec![0; 512]].concat());
    });
    shell.converts("stream.vmdk");
    shell.copy_prefix("stream.vmdk", "short.vmdk", |len| len - 2048);
    shell.assert_copy_refused("short.vmdk", "truncated");
    shell.edit("stream.vmdk", |bytes| *bytes.iter_mut().nth_back(511).unwrap() = 1);
    shell.assert_copy_refused("stream.vmdk", "footer");
}

#[test]
#[ignore = "system tier"]
fn stream_vmdk_is_read_without_qemu() {
    let Some(shell) = Shell::with(&["qemu-img"]) else { return };
    // A grain table covers 32 MiB. The data crosses from one to the next, and ends within a grain.
    shell.ok(r"for at in 30 100; do dd if=want.raw of=a.raw bs=1M seek=$at conv=sparse; done; truncate -s -1536 a.raw
        qemu-img convert -f raw -O vmdk -o subformat=streamOptimized a.raw a.vmdk
        alone() { env PATH=none $(command -v lunkeep-target) image $@; }
        alone convert a.vmdk b.raw; cmp a.raw b.raw; test $(du -k b.raw | cut -f1) -lt 1000; rm b.raw
        alone compare a.raw a.vmdk");
    let whole = std::fs::read(shell.at("a.vmdk")).unwrap();
    let number = |at: usize| u32::from_le_bytes(whole[at..at + 4].try_into().unwrap()) as usize;
    let grain = number(64) * 512;
    // Damage the first grain's length, its data, and its checksum.
    for at in [grain + 11, grain + 1000, grain + 11 + number(grain + 8)] {
        shell.copy_prefix("a.vmdk", "b.vmdk", |len| len);
        shell.edit("b.vmdk", |bytes| bytes[at] ^= 1);
        shell.assert_copy_refused("b.vmdk", "cannot be decompressed");
    }
}

#[test]
#[ignore = "system tier"]
fn qemu_opens_only_allowed_files() {
    let Some(shell) = shell() else { return };
    shell.ok(r#"mkdir d; qemu-img create -q -f qcow2 -o extended_l2=on -b ../want.raw -F raw d/a.qcow2
                sed 's|"split-|"../split-|' split.vmdk > d/b.vmdk; sed 's/^RW/RDONLY/' split.vmdk > skipped.vmdk
                qemu-img create -q -f qcow2 -o extended_l2=on,data_file=data.raw data.qcow2 4M
                qemu-img create -q -f qcow2 -o extended_l2=on -u -F raw -b 'json:{"driver":"null-co"}' json.qcow2 4M"#);
    for name in ["d/a.qcow2", "d/b.vmdk"] {
        shell.assert_copy_refused(name, "--parent-dir");
        shell.converts(&format!("--parent-dir . {name}"));
    }
    shell.assert_copy_refused("data.qcow2", "external data file");
    shell.assert_copy_refused("json.qcow2", "not found");
    shell.assert_copy_refused("skipped.vmdk", "RDONLY");
}

#[test]
#[ignore = "system tier"]
fn error_names_missing_qemu_package() {
    let Some(shell) = shell() else { return };
    for name in ["sparse.vmdk", "dynamic.vdi", "zstd.qcow2"] {
        let mut convert = std::process::Command::new(programs!().target);
        convert
            .args(["image", "convert"])
            .args([shell.at(name), shell.at("a.raw")])
            .env("PATH", shell.at("none"));
        let error = process::run(&mut convert, process::TIMEOUT).expect_failure();
        assert!(error.contains("qemu-utils") && error.contains(name), "{error}");
    }
}

/// Before QEMU 5.1, the header had no compression type field at offset 104. Header extensions began there.
#[test]
#[ignore = "system tier"]
fn qcow2_header_of_104_bytes_is_read() {
    let Some(shell) = Shell::with(&["qemu-img"]) else { return };
    shell.ok("qemu-img convert -f raw -O qcow2 want.raw base.qcow2; qemu-img create -q -f qcow2 -b base.qcow2 -F qcow2 top.qcow2");
    for name in ["base.qcow2", "top.qcow2"] {
        shell.edit(name, |bytes| {
            assert_eq!(bytes[100..104], 112u32.to_be_bytes());
            bytes[103] = 104;
            bytes.copy_within(112..4096, 104);
            assert_ne!(bytes[104], 0);
            let backing = u64::from_be_bytes(bytes[8..16].try_into().unwrap());
            bytes[8..16].copy_from_slice(&backing.saturating_sub(8).to_be_bytes());
        });
        shell.ok(&format!("qemu-img check {name}; qemu-img compare -F raw {name} want.raw"));
        shell.converts(name);
    }
    shell.assert_serves_expected(shell.serve("lunkeep-target serve --disk top.qcow2,ro"), 1);
}

/// The physical block size that READ CAPACITY (16) reports for a LUN with blocks of 512 bytes.
fn physical_block_size(target: &Target, lun: u8) -> u32 {
    let mut peer = Peer::login(target.portal(), &target.iqn(), 1);
    assert!(peer.is_ready(lun));
    512 << (peer.command_in(lun, &[0x9e, 0x10, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 32, 0, 0], 32).data[13] & 15)
}

#[test]
fn physical_sector_size_is_kept_or_set() {
    let Some(shell) = Shell::with(&[]) else { return };
    shell.ok("lunkeep-target image create --size 8M --phys-sector-size 512 gold.vhdx
              lunkeep-target image create --size 8M --sector-size 4096 native.vhdx
              lunkeep-target image convert gold.vhdx converted.vhdx; cp converted.vhdx overridden.vhdx
              lunkeep-target image convert --phys-sector-size 4096 gold.vhdx changed.vhdx
              lunkeep-target image convert --sector-size 4096 gold.vhdx large.vhdx");
    let note = shell.run("lunkeep-target image convert gold.vhdx converted.raw").stderr;
    assert!(note.contains("physical_block=512"), "{note}");
    let disks = [
        ("child.vhdx,from=gold.vhdx", 512),
        ("fixed.vhdx,from=gold.vhdx,fixed,size=8M", 512),
        ("converted.vhdx", 512),
        ("changed.vhdx", 4096),
        ("overridden.vhdx,physical_block=4096", 4096),
        ("converted.raw,physical_block=512", 512),
        ("new.vhdx,size=8M,physical_block=512", 512),
        ("copy.vhdx,from=want.raw,physical_block=512", 512),
        ("new.vhd,size=8M,physical_block=512", 512),
        ("default.vhdx,size=8M", 4096),
    ];
    let flags: Vec<_> = disks.iter().map(|(disk, _)| format!("--disk {disk}")).collect();
    let target = shell.serve(&format!("lunkeep-target serve {}", flags.join(" ")));
    for (lun, (disk, expected)) in (0..).zip(disks) {
        assert_eq!(physical_block_size(&target, lun), expected, "{disk}");
    }
    programs!().ctl(&target, &["lun", "grow", "4", "16M"]);
    programs!().ctl(&target, &["lun", "snapshot", "4"]);
    assert_eq!(physical_block_size(&target, 4), 4096);
    target.stop();
    for name in ["new.vhdx", "copy.vhdx"] {
        assert!(shell.ok(&format!("lunkeep-target image info {name}")).contains("512 physical"), "{name}");
    }
    shell.refused(
        "lunkeep-target serve --check --disk native.vhdx,physical_block=512",
        "less than its logical",
    );
    let contradictory =
        shell.run("lunkeep-target serve --check --disk a.raw,size=1M,block=4096,physical_block=512");
    assert!(contradictory.expect_failure().contains("at least the logical"));
}

/// Partition tables depend on the sector size that initiators saw, which qcow2 and VMDK do not record.
#[test]
#[ignore = "system tier"]
fn copy_inherits_sector_size_with_which_source_was_served() {
    let Some(shell) = shell() else { return };
    for name in ["sub.qcow2", "sparse.vmdk"] {
        shell.serve(&format!("lunkeep-target serve --disk {name},block=4096")).stop();
        shell.ok(&format!("lunkeep-target image convert {name} a.{name}.vhdx"));
        shell.serve(&format!("lunkeep-target serve --disk b.{name}.vhdx,from={name}")).stop();
        for copy in [format!("a.{name}.vhdx"), format!("b.{name}.vhdx")] {
            assert!(
                shell.ok(&format!("lunkeep-target image info {copy}")).contains("4096 logical"),
                "{copy}"
            );
            shell.ok(&format!("lunkeep-target image compare {copy} want.raw"));
        }
    }
}

#[test]
#[ignore = "system tier"]
fn suggested_commands_for_unwritable_formats_work() {
    let Some(shell) = shell() else { return };
    for name in ["stream.vmdk", "dynamic.vdi"] {
        let error = shell.refused(&format!("lunkeep-target image resize --size 1G {name}"), "only be copied");
        let [serve] = suggested_commands(&error)[..] else { panic!("{error}") };
        shell.assert_serves_expected(shell.serve(serve), 1);
    }
}
