//! qcow2 backing files: content compared with QEMU, and restrictions on which files an image may name.

use std::fs;
use std::os::unix::fs::{FileExt, symlink};
use std::path::Path;

use lunkeep_target::backend::file::HostFile;
use lunkeep_target::image::Access;
use lunkeep_tests::{foreign, scratch};
use serde_json::Value;

use super::qcow2::{assert_reads_as_in_qemu, qemu, target};

/// Creates an overlay without looking at its backing file.
fn overlay(path: &Path, backing: &str, format: &str, options: &str) {
    let path = path.to_str().unwrap();
    qemu("qemu-img", ["create", "-q", "-u", "-f", "qcow2", "-b", backing, "-F", format, "-o", options, path]);
}

fn write(path: &Path, commands: &[&str]) {
    let commands = commands.iter().flat_map(|command| ["-c", command]);
    qemu("qemu-io", ["-f", "qcow2"].into_iter().chain(commands).chain(path.to_str()));
}

/// Removes the header extension that records the backing file's format, by giving it an unknown type.
fn strip_backing_format(path: &Path) {
    let at = fs::read(path).unwrap().windows(4).position(|bytes| bytes == [0xe2, 0x79, 0x2a, 0xca]).unwrap();
    fs::OpenOptions::new().write(true).open(path).unwrap().write_all_at(b"none", at as u64).unwrap();
}

#[test]
#[ignore = "system tier"]
fn chain_content_matches_qemu() {
    if !foreign::available(&["qemu-img", "qemu-io"]) {
        return;
    }
    let folder = scratch::folder();
    let at = |name: &str| folder.path().join(name);
    fs::create_dir(at("gold")).unwrap();
    // Build a chain of three: a raw base that ends within a sector, a larger qcow2 version 2 overlay, and a
    // top overlay that is smaller than its backing file.
    fs::write(
        at("gold/base"),
        (0..(2 << 20) + 100).map(|n: u32| u8::try_from(n % 251).unwrap()).collect::<Vec<_>>(),
    )
    .unwrap();
    overlay(&at("gold/middle.img"), "base", "raw", "size=6M,compat=0.10,cluster_size=4096");
    write(&at("gold/middle.img"), &["write -P 1 100k 8k", "write -P 2 3M 2M", "write -c -P 3 1M 4k"]);
    let top = at("top.qcow2");
    overlay(&top, "gold/middle.img", "qcow2", "size=4194816");
    write(&top, &["write -z 0 64k", "write -P 4 512k 512", "write -z -u 3M 128k", "write -c -P 5 640k 64k"]);
    assert_reads_as_in_qemu(&top, "qcow2");

    let json =
        |command| serde_json::from_str::<Value>(&target(&[command, "--json"], &[&top]).expect_success());
    let info = json("info").unwrap();
    assert_eq!(info["parent"]["names"][0], "gold/middle.img");
    let formats: Vec<_> = info["chain"].as_array().unwrap().iter().map(|file| &file["format"]).collect();
    assert_eq!(formats, ["qcow2", "raw"]);
    let map = json("map").unwrap();
    let run = |start: u64| map.as_array().unwrap().iter().find(|run| run["start"] == start).unwrap();
    for (start, data, own) in [(0, false, true), (64 << 10, true, false), (512 << 10, true, true)] {
        assert_eq!((&run(start)["data"], &run(start)["own"]), (&data.into(), &own.into()), "{map}");
    }
    let before = fs::read(at("gold/middle.img")).unwrap();
    for args in [&["merge"][..], &["reset"], &["snapshot"], &["rebase", "--unsafe", "--parent=absent.qcow2"]]
    {
        target(args, &[&top]).expect_failure();
    }
    assert!(fs::read(at("gold/middle.img")).unwrap() == before);

    for (name, format) in [("base.vhd", "vpc"), ("base.vhdx", "vhdx")] {
        target(&["convert"], &[&top, &at(name)]).expect_success();
        overlay(&at("other.qcow2"), name, format, "size=5M");
        write(&at("other.qcow2"), &["write -P 6 1M 4k"]);
        assert_reads_as_in_qemu(&at("other.qcow2"), "qcow2");
    }
}

#[test]
#[ignore = "system tier"]
fn backing_file_lookup_is_restricted() {
    if !foreign::available(&["qemu-img"]) {
        return;
    }
    let folder = scratch::folder();
    let at = |name: &str| folder.path().join(name);
    for directory in ["vm", "gold"] {
        fs::create_dir(at(directory)).unwrap();
    }
    fs::write(at("gold/base.raw"), [1; 4096]).unwrap();
    // A decoy with the same file name, which must never be used.
    fs::write(at("vm/base.raw"), [2; 4096]).unwrap();
    symlink("../gold/base.raw", at("vm/link.raw")).unwrap();
    let (top, gold) = (at("vm/top.qcow2"), at("gold"));
    for name in ["../gold/base.raw", "link.raw", at("gold/base.raw").to_str().unwrap()] {
        overlay(&top, name, "raw", "size=4096");
        let error = target(&["digest"], &[&top]).expect_failure();
        assert!(error.contains("--parent-dir"), "{name}: {error}");
        target(&["compare", "--parent-dir"], &[&gold, &top, &at("gold/base.raw")]).expect_success();
    }
    for name in ["../moved/base.raw", "BASE.raw", r#"json:{"driver":"file","filename":"base.raw"}"#] {
        overlay(&top, name, "raw", "size=4096");
        let error = target(&["digest"], &[&top]).expect_failure();
        assert!(error.contains("not found"), "{name}: {error}");
    }
    overlay(&top, "base.raw", "raw", "size=4096");
    let writer = HostFile::open(&at("vm/base.raw"), Access::ReadWrite).unwrap();
    assert!(target(&["digest"], &[&top]).expect_failure().contains("base.raw"));
    drop(writer);
    target(&["digest"], &[&top]).expect_success();
}

#[test]
#[ignore = "system tier"]
fn raw_backing_file_is_never_probed() {
    if !foreign::available(&["qemu-img"]) {
        return;
    }
    let folder = scratch::folder();
    let at = |name: &str| folder.path().join(name);
    let top = at("top.qcow2");
    fs::write(at("other.raw"), [9; 4096]).unwrap();
    for (name, version) in [("guest", "1.1"), ("guest.img", "0.10")] {
        // A raw disk to which a guest has written a qcow2 header.
        overlay(&at(name), "other.raw", "raw", "size=4096");
        overlay(&top, name, "raw", &format!("size=1M,compat={version}"));
        target(&["compare", "-F", "raw"], &[&top, &at(name)]).expect_success();
        strip_backing_format(&top);
        let error = target(&["digest"], &[&top]).expect_failure();
        assert!(error.contains("qemu-img rebase -u"), "{name}: {error}");
    }
    overlay(&at("base.qcow2"), "other.raw", "raw", "size=4096");
    overlay(&top, "base.qcow2", "qcow2", "size=4096");
    strip_backing_format(&at("base.qcow2"));
    strip_backing_format(&top);
    target(&["compare"], &[&top, &at("other.raw")]).expect_success();
}

#[test]
#[ignore = "system tier"]
fn cycles_and_long_chains_are_refused() {
    if !foreign::available(&["qemu-img"]) {
        return;
    }
    let folder = scratch::folder();
    let at = |n: u32| folder.path().join(format!("{n:02}.qcow2"));
    overlay(&at(1), "00.qcow2", "qcow2", "size=4096,cluster_size=512");
    let template = fs::read(at(1)).unwrap();
    let name = template.windows(8).position(|bytes| bytes == b"00.qcow2").unwrap();
    let link = |child, parent: u32| {
        let mut bytes = template.clone();
        bytes[name..name + 2].copy_from_slice(format!("{parent:02}").as_bytes());
        fs::write(at(child), bytes).unwrap();
    };
    link(0, 1);
    assert!(target(&["digest"], &[&at(1)]).expect_failure().contains("loop"));
    qemu("qemu-img", ["create", "-q", "-f", "qcow2", at(0).to_str().unwrap(), "4096"]);
    (2..=64).for_each(|n| link(n, n - 1));
    target(&["convert"], &[&at(63), &folder.path().join("flat.raw")]).expect_success();
    assert!(target(&["digest"], &[&at(64)]).expect_failure().contains("more than 64 files"));
    assert!(target(&["info"], &[&at(64)]).expect_success().contains("more than 64 files"));
}
