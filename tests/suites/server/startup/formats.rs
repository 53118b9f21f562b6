//! The data in an image must never change the format in which it is served, because an initiator can write
//! the signature of any other format. Only the operator chooses the format.

use super::*;

const GZIP: &[u8] = b"\x1f\x8b\x08";
const VHDX: &[u8] = b"vhdxfile";
const QCOW2: &[u8] = b"QFI\xfb\0\0\0\x03";
const VHD: &[u8] = b"conectix";

/// The last LBA of a 32 MiB disk. In a VHDX, the image block that holds it is at the end of the file.
const LAST: u32 = 65535;

/// For each image: its name, its creation options, and the LBA and signature that an initiator writes.
const LUNS: [(&str, &str, u32, &[u8]); 6] = [
    ("a.img", ",size=32M", 0, GZIP),
    ("b.img", ",size=32M", 0, VHDX),
    ("c.vhd", ",size=32M,fixed", 0, VHDX),
    ("d", ",size=32M,format=raw", 0, QCOW2),
    ("e.vhdx", ",size=32M", LAST, VHD),
    ("f", ",size=32M", LAST, VHD),
];

fn serve(disks: impl IntoIterator<Item = String>) -> Target {
    Target::serve(PROGRAMS, disks.into_iter().flat_map(|disk| ["--disk".to_owned(), disk]))
}

fn block(start: &[u8]) -> [u8; 512] {
    let mut block = [0x77; 512];
    block[..start.len()].copy_from_slice(start);
    block
}

/// Format and size of every LUN.
fn formats_and_sizes(target: &Target) -> Vec<(Value, Value)> {
    let luns = target.document()["targets"][0]["luns"].as_array().unwrap();
    luns.iter().map(|lun| (lun["format"].clone(), lun["size"].clone())).collect()
}

/// Writes the magic bytes of another image format to each LUN. If `read` is set, verifies them instead.
fn write_or_verify_magic(target: &Target, read: bool) {
    let mut peer = Peer::login(target.portal(), &target.iqn(), 1);
    for (lun, (name, _, lba, start)) in (0..).zip(LUNS) {
        assert!(peer.is_ready(lun), "{name}");
        if read {
            assert_eq!(peer.read_blocks(lun, lba, 1, 512).data, block(start), "{name}");
        } else {
            assert_eq!(peer.write_blocks(lun, lba, &block(start), 512).status, 0, "{name}");
        }
    }
    peer.logout();
}

#[test]
fn written_magic_bytes_do_not_change_image_format() {
    let folder = Folder::new();
    let again = || LUNS.map(|(name, ..)| folder.name(name));
    let target = serve(LUNS.map(|(name, options, ..)| folder.name(name) + options));
    let shapes_before = formats_and_sizes(&target);
    write_or_verify_magic(&target, false);
    target.stop();
    let end = std::fs::read(folder.file("f")).unwrap();
    assert!(end[end.len() - 512..].starts_with(VHD), "the VHDX file must end with the VHD signature");

    let check = again().into_iter().flat_map(|disk| ["--disk".to_owned(), disk]);
    PROGRAMS.target(["serve".to_owned(), "--check".to_owned()].into_iter().chain(check)).expect_success();
    let target = serve(again());
    assert_eq!(formats_and_sizes(&target), shapes_before);
    write_or_verify_magic(&target, true);

    // Growing an image or taking a snapshot must not change the format in which it is served.
    for lun in ["0", "1", "3"] {
        PROGRAMS.ctl(&target, &["lun", "grow", lun, "40M"]);
    }
    for lun in ["2", "4", "5"] {
        PROGRAMS.ctl(&target, &["lun", "snapshot", lun]);
    }
    write_or_verify_magic(&target, false);
    target.kill();
    let target = serve(again());
    let formats = |shapes: &[(Value, Value)]| shapes.iter().map(|shape| shape.0.clone()).collect::<Vec<_>>();
    assert_eq!(formats(&formats_and_sizes(&target)), formats(&shapes_before));
    write_or_verify_magic(&target, true);
    target.stop();
}

#[test]
fn format_is_detected_again_after_file_is_replaced() {
    let folder = Folder::new();
    let (raw, plain, other) = (folder.name("a.img"), folder.name("b"), folder.name("other.vhd"));
    serve([format!("{raw},size=4M"), format!("{plain},size=4M")]).stop();
    PROGRAMS.target(["image", "create", "--size=4M", &other]).expect_success();
    for in_its_place in [false, true] {
        for image in [&raw, &plain] {
            if in_its_place {
                std::fs::remove_file(image).unwrap();
            }
            std::fs::copy(&other, image).unwrap();
        }
        let error = PROGRAMS.refused(&["serve", "--listen", "127.0.0.1:0", "--disk", &raw], 1);
        assert!(error.contains("a.img") && error.contains("format option"), "{error}");
        let target = serve([plain.clone()]);
        assert_eq!(formats_and_sizes(&target), [("vhd".into(), (4 << 20).into())]);
        target.stop();
    }
}

#[test]
fn written_magic_bytes_do_not_change_format_of_new_medium() {
    let folder = Folder::new();
    let other = folder.write("other.raw", vec![0; 1 << 20]);
    let target = serve([format!("{},size=4M,removable", folder.name("a.vhdx"))]);
    PROGRAMS.ctl(&target, &["lun", "eject", "0"]);
    PROGRAMS.ctl(&target, &["lun", "insert", "0", other.to_str().unwrap()]);
    let mut peer = target.login(1);
    assert_eq!(peer.write_blocks(0, 0, &block(GZIP), 512).status, 0);
    assert_eq!(PROGRAMS.ctl(&target, &["lun", "grow", "0", "2M"])["size"], 2 << 20);
    assert!(peer.is_ready(0));
    assert_eq!(peer.read_blocks(0, 0, 1, 512).data, block(GZIP));
    peer.logout();
    let refusal = PROGRAMS.ctl_refused(&target, &["lun", "snapshot", "0"]);
    assert!(refusal.contains("raw image"), "{refusal}");
    target.stop();
}

#[test]
fn written_magic_bytes_do_not_change_format_of_reinserted_medium() {
    let folder = Folder::new();
    let (own, other) = (folder.name("d"), folder.write("other.raw", vec![0; 1 << 20]));
    let target = serve([format!("{own},size=4M,format=raw,removable")]);
    let mut peer = target.login(1);
    assert_eq!(peer.write_blocks(0, 0, &block(VHDX), 512).status, 0);
    for image in [other.to_str().unwrap(), &own] {
        PROGRAMS.ctl(&target, &["lun", "eject", "0", "--force"]);
        PROGRAMS.ctl(&target, &["lun", "insert", "0", image, "--force"]);
    }
    assert!(peer.is_ready(0));
    assert_eq!(peer.read_blocks(0, 0, 1, 512).data, block(VHDX));
    peer.logout();
    target.stop();
}

fn qemu_img(args: &[&str]) {
    let output = lunkeep_tests::foreign::command("qemu-img").args(args).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// The values of `--disk` in the commands that `serve` suggests for `image`, as a shell passes them on.
fn suggested_disks(image: &str) -> Vec<String> {
    let error =
        PROGRAMS.refused(&["serve", "--listen", "127.0.0.1:0", "--disk", &image.replace(',', ",,")], 1);
    let words = error.split('`').filter_map(|command| command.strip_prefix("lunkeep-target serve --disk "));
    let expand = |word| std::process::Command::new("sh").args(["-c", &format!("printf %s {word}")]).output();
    words.map(|word| String::from_utf8(expand(word).unwrap().stdout).unwrap()).collect()
}

#[test]
#[ignore = "system tier"]
fn suggested_qcow2_commands_work() {
    if !lunkeep_tests::foreign::available(&["qemu-img"]) {
        return;
    }
    let folder = Folder::new();
    folder.write("base.raw", block(b"base").repeat(2048));
    for name in ["Bob's cloud, amd64.img", "overlay.raw"] {
        let image = folder.name(name);
        qemu_img(&["create", "-q", "-f", "qcow2", "-b", "base.raw", "-F", "raw", &image]);
        let disks = suggested_disks(&image);
        assert_eq!(disks.len(), 2, "{disks:?}");
        for disk in disks {
            let target = serve([disk]);
            let mut peer = target.login(1);
            assert_eq!(peer.read_blocks(0, 7, 1, 512).data, block(b"base"));
            assert_eq!(peer.write_blocks(0, 8, &block(b"new"), 512).status, 0);
            peer.logout();
            target.stop();
        }
    }
}

#[test]
#[ignore = "system tier"]
fn backing_file_of_served_qcow2_cannot_be_resized() {
    if !lunkeep_tests::foreign::available(&["qemu-img"]) {
        return;
    }
    let folder = Folder::new();
    let (base, image) = (folder.write("base.raw", vec![1; 1 << 20]), folder.name("a.qcow2"));
    qemu_img(&["create", "-q", "-f", "qcow2", "-b", "base.raw", "-F", "raw", &image]);
    let target = serve([format!("{image},ro")]);
    let resize = ["image", "resize", "--size=2M", base.to_str().unwrap()];
    assert!(PROGRAMS.target(resize).expect_failure().contains("base.raw"));
    std::fs::remove_file(&base).unwrap();
    target.wait_for_log("base.raw was deleted");
    target.stop();
    std::fs::write(&base, vec![1; 1 << 20]).unwrap();
    std::fs::remove_file(&image).unwrap();
    PROGRAMS.target(["image", "forget", &folder.name("base.raw")]).expect_success();
    PROGRAMS.target(resize).expect_success();
}

#[test]
fn writable_iso_gets_warning() {
    let folder = Folder::new();
    let mut iso = vec![0; 1 << 20];
    for name in ["named.ISO", "plain.img"] {
        folder.write(name, &iso);
    }
    iso[32 << 10..][..6].copy_from_slice(b"\x01CD001");
    for name in ["hybrid.img", "protected.iso"] {
        folder.write(name, &iso);
    }
    // LUNs are opened in order, so once the last LUN's warning is logged, any unexpected warning is in the
    // log too.
    let target =
        serve(["plain.img", "protected.iso,ro", "named.ISO", "hybrid.img"].map(|disk| folder.name(disk)));
    let warned = || -> Vec<String> {
        target.log().lines().filter(|line| line.contains("ISO image")).map(str::to_owned).collect()
    };
    target.wait_for_log("hybrid.img");
    assert!(
        matches!(&warned()[..], [a, b] if a.contains("named.ISO") && b.contains("hybrid.img")),
        "{:?}",
        warned()
    );
    target.stop();
}
