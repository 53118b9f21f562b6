//! Reading QEMU's qcow2 images: conversion to every writable format, unsupported features, and corruption.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lunkeep_target::backend::file::{HostEnvironment, HostFile};
use lunkeep_target::image::{Access, Disk, Environment, Format, OpenError, OpenErrorKind};
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::{foreign, report};

const MIB: u64 = 1 << 20;

pub(super) fn qemu<S: AsRef<OsStr>>(program: &str, args: impl IntoIterator<Item = S>) {
    let output = foreign::command(program).args(args).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Creates a qcow2 image of just over 40 MiB, with data, explicit zeros and holes.
fn create_qcow2(path: &Path, options: &str) {
    let path = path.to_str().unwrap();
    let options = ["create", "-q", "-f", "qcow2", "-o", options, path, "41944064"];
    qemu("qemu-img", options.into_iter().filter(|o| !o.is_empty()));
    let commands = [
        "write -P 1 0 64k",
        "write -P 2 20M 1M",
        "write -z 20992k 4k",
        "write -P 3 41943552 512",
        "write -P 4 5M 4k",
    ];
    qemu("qemu-io", ["-f", "qcow2"].into_iter().chain(commands.iter().flat_map(|c| ["-c", c])).chain([path]));
}

fn open(path: &Path, access: Access) -> Result<Arc<dyn Disk>, OpenError> {
    let env: Arc<dyn Environment> = Arc::new(HostEnvironment);
    let file = HostFile::open(path, Access::ReadOnly).unwrap();
    Format::Qcow2.open(Arc::new(file), access, &env)
}

pub(super) fn target(args: &[&str], paths: &[&Path]) -> lunkeep_tests::process::Outcome {
    let paths = paths.iter().map(|p| p.to_str().unwrap());
    lunkeep_tests::programs!().target(["image"].iter().copied().chain(args.iter().copied()).chain(paths))
}

/// Checks that a copy of `image` has the content that QEMU reads from it.
#[track_caller]
pub(super) fn assert_reads_as_in_qemu(image: &Path, format: &str) {
    let copy = image.with_extension("copy.raw");
    target(&["convert", "--force"], &[image, &copy]).expect_success();
    qemu("qemu-img", ["compare", "-f", format, "-F", "raw", image.to_str().unwrap(), copy.to_str().unwrap()]);
    target(&["compare"], &[image, &copy]).expect_success();
}

#[test]
#[ignore = "system tier"]
fn converted_qcow2_matches_qemu() {
    if !foreign::available(&["qemu-img", "qemu-io"]) {
        return;
    }
    let folder = lunkeep_tests::scratch::folder();
    let at = |name: &str| folder.path().join(name);
    let kinds = [
        ("plain", "cluster_size=65536"),
        ("old", "compat=0.10"),
        ("small", "cluster_size=512"),
        ("large", "cluster_size=2M"),
        ("preallocated", "preallocation=metadata"),
        ("lazy", "lazy_refcounts=on,refcount_bits=64"),
    ];
    let mut images: Vec<PathBuf> = Vec::new();
    for (name, options) in kinds {
        let image = at(&format!("{name}.qcow2"));
        create_qcow2(&image, options);
        images.push(image);
    }
    let compressed = at("compressed.qcow2");
    qemu(
        "qemu-img",
        [
            OsStr::new("convert"),
            "-O".as_ref(),
            "qcow2".as_ref(),
            "-c".as_ref(),
            images[0].as_ref(),
            compressed.as_ref(),
        ],
    );
    images.push(compressed);
    qemu("qemu-img", [OsStr::new("snapshot"), "-c".as_ref(), "kept".as_ref(), images[3].as_ref()]);
    qemu("qemu-io", [OsStr::new("-c"), "write -P 9 1M 4k".as_ref(), images[3].as_ref()]);
    for (number, image) in images.iter().enumerate() {
        let before = fs::read(image).unwrap();
        let expected = at("expected.raw");
        qemu(
            "qemu-img",
            [OsStr::new("convert"), "-O".as_ref(), "raw".as_ref(), image.as_ref(), expected.as_ref()],
        );
        let destinations = [
            ("a.raw", "raw", &[][..]),
            ("b.vhd", "vpc", &[]),
            ("c.vhdx", "vhdx", &["--block-size=1M"]),
            ("d.vhd", "vpc", &["--fixed"]),
            ("e.vhdx", "vhdx", &["--fixed"]),
        ];
        for (to, qemu_name, more) in report::sample(destinations, destinations.len(), number) {
            let to = at(to);
            target(&[&["convert", "--force"], more].concat(), &[image, &to]).expect_success();
            target(&["compare"], &[image, &to]).expect_success();
            qemu(
                "qemu-img",
                [
                    OsStr::new("compare"),
                    "-f".as_ref(),
                    "raw".as_ref(),
                    "-F".as_ref(),
                    qemu_name.as_ref(),
                    expected.as_ref(),
                    to.as_ref(),
                ],
            );
        }
        let data: u64 =
            serde_json::from_str::<serde_json::Value>(&target(&["map", "--json"], &[image]).expect_success())
                .unwrap()
                .as_array()
                .unwrap()
                .iter()
                .filter(|run| run["data"] == true)
                .map(|run| run["length"].as_u64().unwrap())
                .sum();
        assert!((MIB..41 * MIB).contains(&data), "{}: holes are known: {data}", image.display());
        target(&["info"], &[image]).expect_success();
        assert!(fs::read(image).unwrap() == before, "{} was changed", image.display());
    }
}

#[test]
#[ignore = "system tier"]
fn truncated_qcow2_is_refused_as_by_qemu() {
    if !foreign::available(&["qemu-img", "qemu-io"]) {
        return;
    }
    let folder = lunkeep_tests::scratch::folder();
    let image = folder.path().join("a.qcow2");
    for (cut, is_valid) in [(0, true), (32 << 10, true), (64 << 10, false), (MIB, false)] {
        create_qcow2(&image, "cluster_size=65536");
        let file = fs::File::options().write(true).open(&image).unwrap();
        file.set_len(file.metadata().unwrap().len() - cut).unwrap();
        let checked = foreign::command("qemu-img").arg("check").arg(&image).output().unwrap();
        assert_eq!(checked.status.success(), is_valid, "{cut}");
        assert_eq!(open(&image, Access::ReadOnly).is_ok(), is_valid, "{cut}");
    }
}

#[test]
#[ignore = "system tier"]
fn error_names_the_unsupported_qcow2_feature() {
    if !foreign::available(&["qemu-img", "qemu-io"]) {
        return;
    }
    let folder = lunkeep_tests::scratch::folder();
    let at = |name: &str| folder.path().join(name);
    create_qcow2(&at("base.qcow2"), "cluster_size=65536");
    let data = format!("data_file={},data_file_raw=on", at("secret").display());
    qemu("qemu-img", ["create", "-q", "-f", "qcow2", "-o", &data, at("data.qcow2").to_str().unwrap(), "1M"]);
    let error = target(&["convert"], &[&at("data.qcow2"), &at("to.raw")]).expect_failure();
    assert!(error.contains("external data file") && error.contains("data.qcow2"), "{error}");
    // The built-in reader refuses these features. Such images can be read only through QEMU.
    for (options, word) in [("compression_type=zstd", "compression"), ("extended_l2=on", "subclusters")] {
        let image = at("new-feature.qcow2");
        qemu("qemu-img", ["create", "-q", "-f", "qcow2", "-o", options, image.to_str().unwrap(), "1M"]);
        let error = open(&image, Access::ReadOnly).unwrap_err().to_string();
        assert!(error.contains(word), "{error}");
    }
    // Set crypt_method (bytes 32 to 35, see QEMU's docs/interop/qcow2) to AES. QEMU no longer creates such
    // images, and creating LUKS ones fails on a loaded machine, where it cannot time its key derivation.
    let locked = at("locked.qcow2");
    qemu("qemu-img", ["create", "-q", "-f", "qcow2", locked.to_str().unwrap(), "1M"]);
    fs::OpenOptions::new().write(true).open(&locked).unwrap().write_all_at(&[0, 0, 0, 1], 32).unwrap();
    assert!(target(&["convert"], &[&locked, &at("to.raw")]).expect_failure().contains("encrypted"));
    assert!(!at("to.raw").exists());
    // Writing, creating and checking are refused.
    let base = at("base.qcow2");
    assert_eq!(open(&base, Access::ReadWrite).unwrap_err().kind(), OpenErrorKind::NotWritable);
    for args in [&["resize", "--size=1G"][..], &["compact"], &["snapshot"], &["reset"]] {
        let error = target(args, &[&base]).expect_failure();
        assert!(error.contains("base.qcow2"), "{args:?}: {error}");
    }
    assert!(target(&["create", "--size=1G"], &[&at("new.qcow2")]).expect_failure().contains("is read-only"));
    assert_eq!(target(&["check"], &[&base]).code(), Some(63));
}

/// Reads all of a disk that may be damaged.
fn read_all(path: &Path) -> Result<(), String> {
    let disk = open(path, Access::ReadOnly).map_err(|e| e.to_string())?;
    let size = disk.geometry().size.min(64 * MIB);
    let (mut buf, mut at) = (vec![0; 1 << 20], 0);
    while at < size {
        let len = (size - at).min(MIB);
        let (_, covered) = disk.block_status(at, len).map_err(|e| e.to_string())?;
        assert!(covered > 0 && covered <= len, "{covered} of {len}");
        disk.read_at(&mut buf[..usize::try_from(len).unwrap()], at).map_err(|e| e.to_string())?;
        at += len;
    }
    Ok(())
}

#[test]
#[ignore = "system tier"]
fn corrupt_qcow2_never_panics() {
    if !foreign::available(&["qemu-img", "qemu-io"]) {
        return;
    }
    let folder = lunkeep_tests::scratch::folder();
    let (image, spoiled) = (folder.path().join("a.qcow2"), folder.path().join("b.qcow2"));
    create_qcow2(&image, "cluster_size=4096");
    let original = fs::read(&image).unwrap();
    // Boundary values for every header field.
    let mut cases: Vec<(usize, Vec<u8>)> = Vec::new();
    for (at, len) in [
        (4, 4),
        (8, 8),
        (16, 4),
        (20, 4),
        (24, 8),
        (32, 4),
        (36, 4),
        (40, 8),
        (48, 8),
        (56, 4),
        (60, 4),
        (64, 8),
        (72, 8),
        (80, 8),
        (88, 8),
        (96, 4),
        (100, 4),
        (104, 1),
    ] {
        let old = original[at..at + len].iter().fold(0u64, |n, b| n << 8 | u64::from(*b));
        let all = u64::MAX >> (64 - 8 * len);
        for value in [
            0,
            1,
            old.wrapping_add(1),
            old.wrapping_sub(1),
            all,
            all >> 1,
            (all >> 1) + 1,
            old.wrapping_mul(2),
            4096,
        ] {
            cases.push((at, value.to_be_bytes()[8 - len..].to_vec()));
        }
    }
    let seed = seed("qcow2");
    let mut random = Random::new(seed);
    let rounds = if lunkeep_tests::report::long_tier() { 5000 } else { 300 };
    for _ in 0..rounds {
        let at = match random.below(3) {
            0 => random.below(112),
            1 => (1 + random.below(8)) * 4096 + random.below(64) * 8,
            _ => random.below(original.len() as u64),
        };
        let value = [0, u64::MAX, 1 << 63, 1 << 62, u64::MAX >> 1, random.below(u64::MAX)]
            [usize::try_from(random.below(6)).unwrap()];
        cases.push((usize::try_from(at).unwrap(), value.to_be_bytes().to_vec()));
    }
    let (mut refused, mut read) = (0, 0);
    for (at, bytes) in cases {
        let mut content = original.clone();
        let end = content.len().min(at + bytes.len());
        content[at..end].copy_from_slice(&bytes[..end - at]);
        fs::write(&spoiled, &content).unwrap();
        match read_all(&spoiled) {
            Ok(()) => read += 1,
            Err(error) => {
                assert!(
                    !error.contains("reader failed"),
                    "seed {seed}: a panic for {bytes:x?} at {at}: {error}"
                );
                refused += 1;
            }
        }
        assert!(fs::read(&spoiled).unwrap() == content, "written to: {bytes:x?} at {at}");
    }
    for len in [0, 1, 71, 72, 111, 4096, 8192, original.len() / 2] {
        fs::write(&spoiled, &original[..len]).unwrap();
        drop(read_all(&spoiled));
    }
    println!("{refused} refused, {read} read; seed {seed}");
    assert!(refused > 50 && read > 50);
}
