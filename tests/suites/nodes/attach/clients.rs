//! Tests with third-party NBD clients.

use lunkeep_tests::content::{assert_same, sparse_disk};
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::report::test_name;
use lunkeep_tests::target::Folder;
use lunkeep_tests::{foreign, programs};
use serde_json::Value;

use super::fixture::{Attached, SIZE, check_file_system, file_system, qemu_io, qemu_io_outcome, serve, tool};

#[test]
#[ignore = "system tier"]
fn qemu_img_copies_file_system() {
    if !foreign::available(&["qemu-img", "mkfs.ext4", "fsck.ext4"]) {
        return;
    }
    let folder = Folder::new();
    let source = file_system(&folder, "source.raw");
    let target = serve(&folder, "disk.vhdx");
    let attached = Attached::to(&folder, &target.url(0), &[]);
    let uri = attached.uri();
    let info: Value = serde_json::from_str(
        &tool("qemu-img", &["info", "--output=json", "-f", "raw", &uri]).expect_success(),
    )
    .unwrap();
    assert_eq!(info["virtual-size"], SIZE);
    tool("qemu-img", &["convert", "-n", "-f", "raw", "-O", "raw", &source, &uri]).expect_success();
    tool("qemu-img", &["compare", "-f", "raw", "-F", "raw", &source, &uri]).expect_success();
    let back = folder.name("back.raw");
    tool("qemu-img", &["convert", "-f", "raw", "-O", "raw", &uri, &back]).expect_success();
    check_file_system(&back);
    attached.stop();
    target.stop();
    // Check the target's image with an independent VHDX implementation.
    let theirs = folder.name("theirs.raw");
    tool("qemu-img", &["convert", "-f", "vhdx", "-O", "raw", &folder.name("disk.vhdx"), &theirs])
        .expect_success();
    check_file_system(&theirs);
    assert_same(source.as_ref(), theirs.as_ref());
    programs!().target(["image", "check", &folder.name("disk.vhdx")]).expect_success();
}

#[test]
#[ignore = "system tier"]
fn qemu_io_patterns_survive_reattach() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let folder = Folder::new();
    let target = serve(&folder, "disk.vhdx");
    let attached = Attached::to(&folder, &target.url(0), &[]);
    let commands = [
        "read -P 0 0 1M",
        "write -P 0x11 0 64k",
        // Unaligned, so QEMU does a read-modify-write.
        "write -P 0x22 1000 3000",
        "read -P 0x11 0 1000",
        "read -P 0x22 1000 3000",
        "write -P 0x55 8M 24M",
        "flush",
        "write -z 9M 64k",
        "write -z -u 10M 1M",
        "discard 11M 1M",
        "read -P 0 9M 64k",
        "read -P 0 10M 1M",
        "read -P 0x55 12M 20M",
        "aio_write -P 0x66 40M 128k",
        "aio_write -P 0x77 41M 128k",
        "aio_write -P 0x78 42M 1M",
        "aio_flush",
        "read -P 0x66 40M 128k",
        "read -P 0x77 41M 128k",
        "write -f -P 0x99 44M 4k",
    ];
    qemu_io(&attached.uri(), &commands);
    attached.stop();
    let attached = Attached::to(&folder, &target.url(0), &[]);
    let again = ["read -P 0x22 1000 3000", "read -P 0 10M 1M", "read -P 0x78 42M 1M", "read -P 0x99 44M 4k"];
    qemu_io(&attached.uri(), &again);
    attached.stop();
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn nbdcopy_round_trips_with_multi_conn() {
    if !foreign::available(&["nbdinfo", "nbdcopy"]) {
        return;
    }
    let folder = Folder::new();
    let target = serve(&folder, "disk.vhdx");
    let attached = Attached::to(&folder, &target.url(0), &["--export", "shared"]);
    let uri = attached.uri();
    assert!(uri.contains("/shared?"), "{uri}");
    let info: Value = serde_json::from_str(&tool("nbdinfo", &["--json", &uri]).expect_success()).unwrap();
    let export = &info["exports"][0];
    assert_eq!(export["export-size"], SIZE, "{info:#}");
    assert_eq!(export["block_size_minimum"], 512, "{info:#}");
    for flag in ["can_flush", "can_fua", "can_multi_conn", "can_zero", "can_trim"] {
        assert_eq!(export[flag], true, "{flag}: {info:#}");
    }
    assert_eq!(export["is_read_only"], false, "{info:#}");
    let list: Value =
        serde_json::from_str(&tool("nbdinfo", &["--json", "--list", &uri]).expect_success()).unwrap();
    assert_eq!(list["exports"][0]["export-name"], "shared", "{list:#}");

    let source = folder.file("source.raw");
    sparse_disk(&source, SIZE, &mut Random::new(seed(&test_name())));
    let (source, back) = (folder.name("source.raw"), folder.name("back.raw"));
    tool("nbdcopy", &["--connections=4", "--flush", &source, &uri]).expect_success();
    tool("nbdcopy", &["--connections=4", &uri, &back]).expect_success();
    assert_same(source.as_ref(), back.as_ref());
    let wrong = uri.replace("/shared?", "/other?");
    assert!(!tool("nbdinfo", &[&wrong]).success(), "an unknown export name was accepted");
    attached.stop();
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn read_only_export_rejects_writes() {
    if !foreign::available(&["qemu-io", "nbdinfo"]) {
        return;
    }
    let folder = Folder::new();
    let target = serve(&folder, "disk.raw");
    let attached = Attached::to(&folder, &target.url(0), &[]);
    qemu_io(&attached.uri(), &["write -P 0xaa 0 1M", "flush"]);
    attached.stop();
    let attached = Attached::to(&folder, &target.url(0), &["--read-only"]);
    assert_eq!(attached.document()["read_only"], true);
    let info: Value =
        serde_json::from_str(&tool("nbdinfo", &["--json", &attached.uri()]).expect_success()).unwrap();
    assert_eq!(info["exports"][0]["is_read_only"], true, "{info:#}");
    let refused = qemu_io_outcome(&attached.uri(), &["write -P 0xbb 0 1M"]);
    assert!(!refused.stdout.contains("wrote "), "{refused}");
    attached.stop();
    target.stop();
    let disk = std::fs::read(folder.file("disk.raw")).unwrap();
    assert!(disk[..1 << 20].iter().all(|byte| *byte == 0xaa));
}
