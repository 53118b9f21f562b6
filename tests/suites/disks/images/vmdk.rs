//! VMDK images as copy sources: flat extents, and descriptors that are refused.

use std::fs;
use std::os::unix::fs::symlink;

use lunkeep_target::backend::file::HostFile;
use lunkeep_target::image::Access;
use lunkeep_tests::{foreign, scratch};
use serde_json::Value;

use super::qcow2::{assert_reads_as_in_qemu, qemu, target};

/// A descriptor with the keys, line ends and padding that VMware's products write.
fn descriptor(extents: &str) -> String {
    format!(
        "# Disk DescriptorFile\r\nversion=1\r\nencoding=\"UTF-8\"\r\nCID=fffffffe\r\nparentCID=ffffffff\r\nisNativeSnapshot=\"no\"\r\n\
         createType=\"vmfs\"\r\n\r\n# Extent description\r\n{extents}\r\n\r\nddb.adapterType = \"lsilogic\"\r\n\0\0\0"
    )
}

#[test]
#[ignore = "system tier"]
fn flat_images_match_qemu() {
    if !foreign::available(&["qemu-img", "qemu-io"]) {
        return;
    }
    let folder = scratch::folder();
    for subformat in ["monolithicFlat", "twoGbMaxExtentFlat"] {
        let image = folder.path().join(format!("{subformat}.vmdk"));
        let (path, option) = (image.to_str().unwrap(), format!("subformat={subformat}"));
        qemu("qemu-img", ["create", "-q", "-f", "vmdk", "-o", &option, path, "8M"]);
        qemu("qemu-io", ["-f", "vmdk", "-c", "write -P 1 0 4k", "-c", "write -P 2 5M 1M", path]);
        assert_reads_as_in_qemu(&image, "vmdk");
        let json = |args: &[&str]| serde_json::from_str::<Value>(&target(args, &[&image]).expect_success());
        let info = json(&["info", "--json"]).unwrap();
        assert_eq!((&info["format"], &info["virtual_size"]), (&"vmdk".into(), &(8 << 20).into()));
        assert_eq!(json(&["measure", "--json", "--format=vhdx"]).unwrap()["data"], (1 << 20) + 4096);
        assert_eq!(
            json(&["map", "--json"]).unwrap()[1]["data"],
            false,
            "the hole must not be mapped as data"
        );
        assert_eq!(json(&["info", "--json", "-f", "vmdk"]).unwrap(), info);
        assert_eq!(target(&["check"], &[&image]).code(), Some(63));
        assert!(target(&["resize", "--size=1G"], &[&image]).expect_failure().contains("only be copied"));
    }
}

#[test]
fn vmware_extents_are_joined_in_order() {
    let folder = scratch::folder();
    let at = |name: &str| folder.path().join(name);
    fs::write(at("my VMFS-flat.vmdk"), [1; 1024]).unwrap();
    fs::write(at("b.bin"), [[2; 512], [3; 512], [4; 512]].concat()).unwrap();
    let extents = "RW 2 VMFS \"my VMFS-flat.vmdk\"\r\nRW 3 ZERO\r\nRDONLY 1 FLAT \"b.bin\" 1";
    fs::write(at("a.vmdk"), descriptor(extents)).unwrap();
    target(&["convert"], &[&at("a.vmdk"), &at("a.raw")]).expect_success();
    assert!(fs::read(at("a.raw")).unwrap() == [&[1; 1024][..], &[0; 1536], &[3; 512]].concat());
    // A raw disk that contains a VMDK descriptor must not be opened as VMDK.
    fs::copy(at("a.vmdk"), at("guest.img")).unwrap();
    assert!(target(&["digest"], &[&at("guest.img")]).expect_failure().contains("specify the format raw"));
    target(&["convert", "-f", "raw"], &[&at("guest.img"), &at("b.raw")]).expect_success();
    assert!(fs::read(at("b.raw")).unwrap().starts_with(b"# Disk"));
}

#[test]
fn extent_file_is_refused_if_outside_allowed_directories_or_in_use() {
    let folder = scratch::folder();
    let at = |name: &str| folder.path().join(name);
    for directory in ["vm", "other"] {
        fs::create_dir(at(directory)).unwrap();
    }
    let (image, data) = (at("vm/a.vmdk"), at("other/data.raw"));
    fs::write(&data, [1; 512]).unwrap();
    symlink(&data, at("vm/link")).unwrap();
    let compare = || target(&["compare", "--parent-dir"], &[&at("other"), &image, &data]);
    for name in ["../other/data.raw", "link", data.to_str().unwrap()] {
        fs::write(&image, descriptor(&format!("RW 1 FLAT \"{name}\" 0"))).unwrap();
        let error = target(&["digest"], &[&image]).expect_failure();
        assert!(error.contains("--parent-dir"), "{name}: {error}");
        compare().expect_success();
    }
    let _writer = HostFile::open(&data, Access::ReadWrite).unwrap();
    let error = target(&["digest", "--parent-dir"], &[&at("other"), &image]).expect_failure();
    assert!(error.contains("data.raw") && !error.contains("--parent-dir"), "{error}");
}

#[test]
fn unsupported_vmdk_is_refused_with_reason() {
    let folder = scratch::folder();
    let at = |name: &str| folder.path().join(name);
    let image = at("a.vmdk");
    fs::write(at("data"), [1; 1024]).unwrap();
    for (content, reason) in [
        (descriptor("RW 2 SESPARSE \"data\""), "SESPARSE"),
        (descriptor("RW 2 VMFSSPARSE \"data\""), "qemu-img convert -f vmdk"),
        (descriptor("RW 2 SPARSE \"data\"\nRW 2 ZERO"), "not supported in a sparse image"),
        (descriptor("RW 2 SPARSE \"data\"\nencryption.keySafe=\"x\""), "encrypted"),
        (descriptor("encryption.keySafe=\"x\"\nRW 2 VMFS \"data\""), "encrypted"),
        (descriptor("RW 3 FLAT \"data\" 0"), "truncated"),
        (descriptor("RW 2 FLAT \"data\" 1"), "truncated"),
        (descriptor("RW 2 FLAT \"absent\" 0"), "not found"),
        (descriptor("RW 2 FLAT \"a.vmdk\" 0"), "loop"),
        (descriptor("RW many ZERO"), "Line 10"),
        (descriptor("NOACCESS 2 ZERO"), "NOACCESS"),
        (descriptor(""), "nonzero"),
        (descriptor("RW 137438953473 ZERO"), "64 TiB"),
        (descriptor("RW 18446744073709551615 ZERO"), "overflow"),
        (descriptor(&"RW 1 ZERO\n".repeat(4097)), "4097 extents"),
        (descriptor(&"\n".repeat(1 << 20)), "bytes long"),
    ] {
        fs::write(&image, content).unwrap();
        let error = target(&["convert"], &[&image, &at("a.raw")]).expect_failure();
        assert!(error.contains(reason) && error.contains("VMDK"), "{reason}: {error}");
    }
}
