//! Exchanges images with QEMU, through the program's own commands.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::sync::Arc;

use lunkeep_target::backend::file::{HostEnvironment, HostFile};
use lunkeep_target::image::{Access, BlockFile, Disk, Environment, Format};
use lunkeep_tests::content::{assert_same, sparse_disk};
use lunkeep_tests::foreign;
use lunkeep_tests::random::{Random, seed};

/// The disk size. It spans several VHD blocks, and is not a multiple of any format's allocation unit.
const SIZE: u64 = (5 << 20) + 66 * 512;

fn qemu_img<A: AsRef<OsStr>>(args: impl IntoIterator<Item = A>) -> Output {
    foreign::command("qemu-img").args(args).output().unwrap()
}

#[track_caller]
fn assert_success(output: &Output) {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

fn convert(from: &Path, to: &Path, more: &[&str]) {
    let mut args: Vec<&OsStr> = ["image", "convert"].map(OsStr::new).to_vec();
    args.extend(more.iter().map(OsStr::new));
    args.extend([from.as_os_str(), to.as_os_str()]);
    lunkeep_tests::programs!().target(args).expect_success();
}

fn qemu_name(format: Format) -> &'static str {
    match format {
        Format::Raw => "raw",
        Format::Vhd => "vpc",
        Format::Vhdx => "vhdx",
        Format::Qcow2 => "qcow2",
    }
}

struct Folder(tempfile::TempDir);

impl Folder {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn at(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Creates a sparse raw disk of `size` bytes with random content.
    fn raw(&self, test: &str, size: u64) -> PathBuf {
        let path = self.at("original.raw");
        sparse_disk(&path, size, &mut Random::new(seed(test)));
        path
    }
}

/// QEMU reads an image that we wrote, and reports no errors.
fn ours_to_qemu(format: Format, more: &[&str]) {
    if !foreign::available(&["qemu-img"]) {
        return;
    }
    let folder = Folder::new();
    let original = folder.raw(format.name(), SIZE);
    let image = folder.at(&format!("ours.{}", format.name()));
    convert(&original, &image, more);
    let back = folder.at("back.raw");
    let args = ["convert", "-f", qemu_name(format), "-O", "raw"].map(OsStr::new);
    assert_success(&qemu_img(args.into_iter().chain([image.as_os_str(), back.as_os_str()])));
    assert_same(&original, &back);
    if format == Format::Vhdx {
        let args = ["check", "-f", "vhdx"].map(OsStr::new);
        assert_success(&qemu_img(args.into_iter().chain([image.as_os_str()])));
    }
}

/// We read an image that QEMU wrote.
fn qemu_to_ours(format: Format, options: &str) {
    if !foreign::available(&["qemu-img"]) {
        return;
    }
    let folder = Folder::new();
    let original = folder.raw(format.name(), SIZE);
    let image = folder.at(&format!("theirs.{}", format.name()));
    let args = ["convert", "-f", "raw", "-O", qemu_name(format), "-o", options].map(OsStr::new);
    assert_success(&qemu_img(args.into_iter().chain([original.as_os_str(), image.as_os_str()])));
    let check =
        lunkeep_tests::programs!().target([OsStr::new("image"), OsStr::new("check"), image.as_os_str()]);
    // QEMU leaks space in VHDX files.
    assert!(matches!(check.code(), Some(0 | 3)), "{check:?}");
    let back = folder.at("back.raw");
    convert(&image, &back, &[]);
    assert_same(&original, &back);
}

#[test]
#[ignore = "system tier"]
fn qemu_reads_our_dynamic_vhd() {
    ours_to_qemu(Format::Vhd, &[]);
    ours_to_qemu(Format::Vhd, &["--block-size", "64k"]);
}

#[test]
#[ignore = "system tier"]
fn qemu_reads_our_fixed_vhd() {
    ours_to_qemu(Format::Vhd, &["--fixed"]);
}

#[test]
#[ignore = "system tier"]
fn qemu_reads_our_vhdx() {
    ours_to_qemu(Format::Vhdx, &["--block-size", "1M"]);
    ours_to_qemu(Format::Vhdx, &["--fixed"]);
}

#[test]
#[ignore = "system tier"]
fn reads_vhd_from_qemu() {
    // force_size: QEMU otherwise rounds the disk up to its geometry.
    qemu_to_ours(Format::Vhd, "subformat=dynamic,force_size");
    qemu_to_ours(Format::Vhd, "subformat=fixed,force_size");
}

#[test]
#[ignore = "system tier"]
fn reads_vhdx_from_qemu() {
    qemu_to_ours(Format::Vhdx, "subformat=dynamic,block_size=1M");
    qemu_to_ours(Format::Vhdx, "subformat=fixed");
}

/// QEMU and Lunkeep take turns allocating blocks in one image.
#[test]
#[ignore = "system tier"]
fn vhd_written_in_turns_with_qemu_keeps_all_data() {
    if !foreign::available(&["qemu-img", "qemu-io"]) {
        return;
    }
    let folder = Folder::new();
    let image = folder.at("shared.vhd");
    lunkeep_tests::programs!()
        .target(["image", "create", "--size", "64M", image.to_str().unwrap()])
        .expect_success();
    let open = || -> Arc<dyn Disk> {
        let file: Arc<dyn BlockFile> = Arc::new(HostFile::open(&image, Access::ReadWrite).unwrap());
        let environment: Arc<dyn Environment> = Arc::new(HostEnvironment);
        Format::Vhd.open(file, Access::ReadWrite, &environment).unwrap()
    };
    let mut expected = vec![0; 64 << 20];
    for turn in 0..8usize {
        let (ours, theirs) = (turn * (6 << 20) + 4096, turn * (6 << 20) + (3 << 20));
        let fill = u8::try_from(turn + 1).unwrap();
        let disk = open();
        disk.write_at(&[std::io::IoSlice::new(&[fill; 8192])], ours as u64).unwrap();
        disk.flush().unwrap();
        // In half of the turns, the process ends without closing the image.
        if turn % 2 == 0 {
            disk.close().unwrap();
        }
        drop(disk);
        expected[ours..ours + 8192].fill(fill);
        let command = format!("write -P {} {theirs} 8192", fill + 100);
        let output =
            foreign::command("qemu-io").args(["-f", "vpc", "-c", &command]).arg(&image).output().unwrap();
        assert_success(&output);
        expected[theirs..theirs + 8192].fill(fill + 100);
    }
    let disk = open();
    let mut seen = vec![0; 64 << 20];
    disk.read_at(&mut seen, 0).unwrap();
    let wrong = seen.chunks(512).zip(expected.chunks(512)).position(|(a, b)| a != b);
    assert_eq!(wrong, None, "first wrong sector");
    disk.close().unwrap();
    drop(disk);
    let back = folder.at("back.raw");
    let args = ["convert", "-f", "vpc", "-O", "raw"].map(OsStr::new);
    assert_success(&qemu_img(args.into_iter().chain([image.as_os_str(), back.as_os_str()])));
    assert!(std::fs::read(&back).unwrap() == expected);
}

/// QEMU takes the size of its own VHDs from the CHS geometry, which cannot express every size.
#[test]
#[ignore = "system tier"]
fn qemu_sees_full_size_after_resize() {
    if !foreign::available(&["qemu-img"]) {
        return;
    }
    let folder = Folder::new();
    let image = folder.at("theirs.vhd");
    let path = image.to_str().unwrap();
    assert_success(&qemu_img(["create", "-q", "-f", "vpc", path, "37M"]));
    lunkeep_tests::programs!().target(["image", "resize", "--size=50M", path]).expect_success();
    let info = qemu_img(["info", "--output=json", "-f", "vpc", path]);
    assert_success(&info);
    let info: serde_json::Value = serde_json::from_slice(&info.stdout).unwrap();
    assert_eq!(info["virtual-size"], 50 << 20);
}
