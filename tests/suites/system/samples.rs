//! Tests with images made by other tools, from the directory that `LUNKEEP_SAMPLES` names. The directory's
//! MANIFEST.md gives each image's expected content, or says that the image must be refused. Without the
//! directory, the tests are reported as skipped.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use lunkeep_target::backend::file::{HostEnvironment, HostFile, ParentFolders};
use lunkeep_target::image::{
    Access, BlockFile, CreateOptions, Disk, Environment, Format, OpenError, OpenErrorKind, decide,
};
use lunkeep_tests::nz4k::nz4k;
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::{foreign, programs, report};

/// The manifest's entry for one image.
#[derive(Debug, Default)]
struct Sample {
    file: String,
    virtual_size: Option<u64>,
    nz4k: Option<String>,
    refuse: bool,
}

fn folder() -> Option<PathBuf> {
    let folder = std::env::var_os("LUNKEEP_SAMPLES").map(PathBuf::from);
    if folder.is_none() {
        report::skip("", "LUNKEEP_SAMPLES does not name a folder with sample images");
    }
    folder
}

/// Parses the manifest. Each entry is a heading with the file name in backquotes, then lines with `virtual
/// size: N`, "nz4k: `...`" and any statement that the image must be refused.
fn samples(folder: &Path) -> Vec<Sample> {
    let text = fs::read_to_string(folder.join("MANIFEST.md")).expect("cannot read MANIFEST.md");
    let mut samples: Vec<Sample> = Vec::new();
    for line in text.lines() {
        if let Some(name) = line.strip_prefix("### `").and_then(|rest| rest.split('`').next()) {
            samples.push(Sample { file: name.to_owned(), ..Sample::default() });
        }
        let Some(sample) = samples.last_mut() else { continue };
        if let Some(rest) = line.strip_prefix("- virtual size: ") {
            let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
            sample.virtual_size = digits.parse().ok();
            sample.nz4k =
                rest.split("nz4k: `").nth(1).and_then(|rest| rest.split('`').next()).map(str::to_owned);
        }
        sample.refuse |= line.contains("expected: **refuse") || line.contains("MUST be refused");
    }
    samples
}

/// Decompresses an image to a sparse file, named without the compression suffix.
fn unpack(packed: &Path, folder: &Path) -> PathBuf {
    let tool = match packed.extension().and_then(|e| e.to_str()) {
        Some("xz") => "xz",
        Some("bz2") => "bzip2",
        Some("gz") => "gzip",
        other => panic!("{}: unknown packer {other:?}", packed.display()),
    };
    let image = folder.join(packed.file_stem().expect("a name"));
    let mut unpacking = Command::new(tool)
        .arg("-dc")
        .stdin(File::open(packed).unwrap_or_else(|e| panic!("{}: {e}", packed.display())))
        .stdout(Stdio::piped())
        .spawn()
        .unwrap_or_else(|e| panic!("{tool}: {e}"));
    let copied = Command::new("cp")
        .args(["--sparse=always", "/dev/stdin"])
        .arg(&image)
        .stdin(unpacking.stdout.take().expect("piped"))
        .status()
        .expect("cp");
    assert!(copied.success() && unpacking.wait().expect("waits").success(), "{} unpacks", packed.display());
    image
}

type Opened = (Format, Arc<dyn BlockFile>, Arc<dyn Disk>);

fn open(image: &Path, access: Access) -> Result<Opened, OpenError> {
    let file = HostFile::open(image, access).expect("cannot open the sample file");
    let lineage = ParentFolders::new(&[]).unwrap().lineage(&file).expect("a folder");
    let file: Arc<dyn BlockFile> = Arc::new(file);
    let environment: Arc<dyn Environment> = Arc::new(HostEnvironment);
    let format = decide(&*file, image, None)?;
    let disk = format.open_in(Arc::clone(&file), access, &environment, &lineage)?;
    Ok((format, file, disk))
}

/// Compares one image with its manifest entry. `Ok` holds a short summary.
fn verify(sample: &Sample, image: &Path) -> Result<String, String> {
    let (_, _, disk) = match open(image, Access::ReadOnly) {
        Ok(opened) => opened,
        Err(e) => return verify_refusal(sample, &e),
    };
    if sample.refuse {
        return Err("it is served, but has to be refused".to_owned());
    }
    let expected = (sample.virtual_size, sample.nz4k.clone());
    let found = |disk: &dyn Disk| {
        let digest = nz4k(disk).map_err(|e| e.to_string())?;
        Ok::<_, String>((Some(disk.geometry().size), Some(digest)))
    };
    let same = |what: &str, seen: &(Option<u64>, Option<String>)| {
        if *seen == expected { Ok(()) } else { Err(format!("{what}: {seen:?} instead of {expected:?}")) }
    };
    same("read-only", &found(&*disk)?)?;
    drop(disk);
    let (format, file, disk) = match open(image, Access::ReadWrite) {
        Err(e) if e.kind() == OpenErrorKind::NotWritable && sample.file.contains(".qcow2") => {
            return Ok("qcow2, content as given".to_owned());
        }
        other => other.map_err(|e| format!("writable: {e}"))?,
    };
    same("writable", &found(&*disk)?)?;
    disk.close().map_err(|e| format!("close: {e}"))?;
    let environment: Arc<dyn Environment> = Arc::new(HostEnvironment);
    let check = format.check(&file, false, &environment).map_err(|e| format!("check: {e}"))?;
    if !check.is_sound() {
        return Err(format!("check: {:?}", check.findings));
    }
    drop((disk, file));
    let (_, _, disk) = open(image, Access::ReadOnly).map_err(|e| format!("again: {e}"))?;
    same("after a writable open", &found(&*disk)?)?;
    Ok(format!("{format}, content as given"))
}

/// Checks that an open error is expected: the manifest requires it, or the format is unsupported. If the
/// cause is a missing parent or an unsupported format, the message must say so.
fn verify_refusal(sample: &Sample, error: &OpenError) -> Result<String, String> {
    let text = error.to_string();
    let by_name = |extension: &str, name: &str| sample.file.contains(extension) && text.contains(name);
    let right = match error.kind() {
        OpenErrorKind::Unsupported => by_name(".qcow2", "qcow2") || by_name(".vmdk", "VMDK"),
        OpenErrorKind::ParentNeeded => sample.refuse && text.contains("parent"),
        _ => sample.refuse,
    };
    if right { Ok(format!("refused: {text}")) } else { Err(format!("refused: {text}")) }
}

#[test]
#[ignore = "system tier"]
fn samples_match_manifest() {
    let Some(folder) = folder() else { return };
    let samples = samples(&folder);
    assert!(samples.len() > 1, "the manifest lists too few images");
    let unpacked = tempfile::tempdir().unwrap();
    let (mut table, mut wrong) = (String::new(), 0);
    for sample in &samples {
        let known = sample.refuse || (sample.virtual_size.is_some() && sample.nz4k.is_some());
        assert!(known, "the manifest has no expected result for {}", sample.file);
        let image = unpack(&folder.join(&sample.file), unpacked.path());
        // A child needs its parent next to it.
        let parent = sample.file.contains("-child").then(|| PathBuf::from("generated/gen-parent.vhdx.xz"));
        let parent = parent.map(|parent| unpack(&folder.join(parent), unpacked.path()));
        let (mark, text) = match verify(sample, &image) {
            Ok(text) => ("ok", text),
            Err(text) => {
                wrong += 1;
                ("WRONG", text)
            }
        };
        fs::remove_file(&image).unwrap();
        parent.iter().for_each(|parent| fs::remove_file(parent).unwrap());
        writeln!(table, "{mark:<6}{:<40}{text}", sample.file).unwrap();
    }
    report::table("samples", &table);
    assert_eq!(wrong, 0, "samples do not match the manifest:\n{table}");
}

/// The size of the largest disk that is read completely over iSCSI, outside and in the long tier. For larger
/// disks only the size is compared.
const READ_MAX: [u64; 2] = [300 << 20, 2 << 30];

/// Serves one image to our initiator, and compares the data read with its manifest entry.
fn verify_over_iscsi(sample: &Sample, image: &Path, folder: &Folder) -> Result<String, String> {
    let disk = format!("{},ro", image.display());
    // The library does not open VMDK, but the program serves it through QEMU.
    let through_qemu = sample.file.contains(".vmdk") && foreign::available(&["qemu-nbd"]);
    if !through_qemu && open(image, Access::ReadOnly).is_err() {
        let outcome = programs!().target(["serve", "--listen", "127.0.0.1:0", "--disk", &disk]);
        let named =
            image.file_name().and_then(|name| name.to_str()).is_some_and(|n| outcome.stderr.contains(n));
        let right = outcome.code() == Some(1) && named && !outcome.stderr.contains("panicked at");
        return if right { Ok("refused by its name".to_owned()) } else { Err(outcome.to_string()) };
    }
    let target = Target::serve(programs!(), ["--disk", &disk]);
    let size = target.document()["targets"][0]["luns"][0]["size"].as_u64();
    if size != sample.virtual_size {
        return Err(format!("size {size:?} instead of {:?}", sample.virtual_size));
    }
    if size.is_some_and(|size| size > READ_MAX[usize::from(report::long_tier())]) {
        target.stop();
        return Ok("size as given".to_owned());
    }
    let (copy, state) = (folder.name("copy.raw"), folder.name("initiator"));
    programs!().initiator(["read", &target.url(0), "--output", &copy, "--state", &state]).expect_success();
    target.stop();
    let (_, _, disk) = open(Path::new(&copy), Access::ReadOnly).map_err(|e| e.to_string())?;
    let digest = nz4k(&*disk).map_err(|e| e.to_string())?;
    if Some(&digest) == sample.nz4k.as_ref() {
        Ok("content as given".to_owned())
    } else {
        Err(format!("{digest} instead of {:?}", sample.nz4k))
    }
}

/// The conversions to test: file name, options, and QEMU's format name if it can read the result.
const COPIES: [(&str, &[&str], &str); 6] = [
    ("copy.raw", &[], "raw"),
    ("dynamic.vhd", &[], "vpc"),
    ("fixed.vhd", &["--fixed"], "vpc"),
    ("dynamic.vhdx", &[], "vhdx"),
    ("fixed.vhdx", &["--fixed"], "vhdx"),
    ("sectors-4k.vhdx", &["--sector-size=4096"], ""),
];

/// Converts a disk through each format in turn, and compares every copy with the original. QEMU also compares
/// each copy with the previous copy.
fn verify_round_trip(sample: &Sample, image: &Path, folder: &Path) -> Result<String, String> {
    let Ok((_, _, disk)) = open(image, Access::ReadOnly) else { return Ok("refused".to_owned()) };
    let (size, format) = (disk.geometry().size, disk.geometry().logical_block);
    let digest = |disk: &dyn Disk| nz4k(disk).map_err(|e| e.to_string());
    let expected = digest(&*disk)?;
    drop(disk);
    let (mut from, mut qemu_from, mut made) = (image.to_owned(), "", 0);
    for (name, options, qemu) in COPIES {
        // Skip the conversion to 4096-byte sectors if the size is not a multiple of 4096. Convert a disk that
        // already has 4096-byte sectors only to VHDX, which preserves the sector size.
        if options == ["--sector-size=4096"] && !size.is_multiple_of(4096)
            || format == 4096 && !name.ends_with("vhdx")
        {
            continue;
        }
        if size > READ_MAX[1] && options == ["--fixed"] {
            continue;
        }
        let to = folder.join(name);
        let paths = [from.to_str().unwrap_or_default(), to.to_str().unwrap_or_default()];
        let outcome = programs!().target(["image", "convert"].iter().chain(options).chain(&paths));
        if !outcome.success() {
            return Err(format!("{name}: {outcome}"));
        }
        let (_, _, copy) = open(&to, Access::ReadOnly).map_err(|e| format!("{name}: {e}"))?;
        if copy.geometry().size != size || digest(&*copy)? != expected {
            return Err(format!("{name} has another content"));
        }
        drop(copy);
        // QEMU opens no VHDX whose logical sectors have 4096 bytes ("Operation not supported").
        let read_by_qemu = format == 512 && !qemu.is_empty() && !qemu_from.is_empty();
        if read_by_qemu && foreign::find("qemu-img").is_some() {
            let mut compare = foreign::command("qemu-img");
            compare.args(["compare", "-f", qemu_from, "-F", qemu]).args([&from, &to]);
            // Comparing the largest sample, of 127 GiB, takes QEMU minutes on a busy host.
            let compared = lunkeep_tests::process::run(&mut compare, lunkeep_tests::target::TOOL_LIMIT * 10);
            if !compared.success() {
                return Err(format!("{name}, as QEMU reads it: {compared}"));
            }
        }
        if from != image {
            fs::remove_file(&from).map_err(|e| e.to_string())?;
        }
        (from, qemu_from, made) = (to, qemu, made + 1);
    }
    fs::remove_file(&from).map_err(|e| e.to_string())?;
    Ok(format!("{made} copies of {} alike", sample.file))
}

#[test]
#[ignore = "system tier"]
fn samples_survive_format_conversions() {
    let Some(folder) = folder() else { return };
    let scratch =
        if report::long_tier() { tempfile::tempdir().unwrap() } else { lunkeep_tests::scratch::folder() };
    let (mut table, mut wrong) = (String::new(), 0);
    let longest = if report::long_tier() { u64::MAX } else { 80 << 20 };
    for sample in samples(&folder).iter().filter(|sample| !sample.file.contains("-child")) {
        if sample.virtual_size.is_none_or(|size| size > longest) {
            continue;
        }
        // Use a separate directory, so that files left by a failure do not fail the next sample.
        let own = tempfile::tempdir_in(scratch.path()).unwrap();
        let image = unpack(&folder.join(&sample.file), own.path());
        let (mark, text) = match verify_round_trip(sample, &image, own.path()) {
            Ok(text) => ("ok", text),
            Err(text) => {
                wrong += 1;
                ("WRONG", text)
            }
        };
        writeln!(table, "{mark:<6}{:<40}{text}", sample.file).unwrap();
    }
    report::table("samples-copied", &table);
    assert_eq!(wrong, 0, "samples did not survive conversion:\n{table}");
}

/// The sample's parent image is not available, so the test substitutes an all-zero parent. Sectors that the
/// sample inherits then read as zeros.
#[test]
#[ignore = "system tier"]
fn windows_differencing_vhd_is_readable_with_blank_parent() {
    const CHILD: &str = "dfvfs-win10-differencing-child.vhd.xz";
    let Some(folder) = folder() else { return };
    if !folder.join(CHILD).exists() {
        report::skip("", "the sample folder has no differencing VHD");
        return;
    }
    let unpacked = tempfile::tempdir().unwrap();
    let child = unpack(&folder.join(CHILD), unpacked.path());
    let missing = open(&child, Access::ReadOnly).unwrap_err();
    assert!(missing.to_string().contains("fat-parent.vhd"), "{missing}");
    let parent = unpacked.path().join("Fat-Parent.VHD");
    let file = HostFile::create_new(&parent).unwrap();
    Format::Vhd.create(&file, &CreateOptions::dynamic(4 << 20), &HostEnvironment).unwrap();
    let id = uuid::uuid!("5fa21a55-f394-aa4d-9958-1951a67d5540");
    for at in [0, file.len().unwrap() - 512] {
        let mut footer = [0; 512];
        file.read_exact_at(&mut footer, at).unwrap();
        footer[68..84].copy_from_slice(id.as_bytes());
        footer[64..68].fill(0);
        let sum = footer.iter().fold(0u32, |sum, byte| sum + u32::from(*byte));
        footer[64..68].copy_from_slice(&(!sum).to_be_bytes());
        file.write_all_at(&footer, at).unwrap();
    }
    drop(file);
    for access in [Access::ReadOnly, Access::ReadWrite, Access::ReadOnly] {
        let (_, _, disk) = open(&child, access).unwrap();
        assert_eq!(nz4k(&*disk).unwrap(), "d29ba6a3ed559ec3e709d66ed90eab1a07d2997a53c87b67d452c178b1c295fe");
        disk.close().unwrap();
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn samples_match_manifest_over_iscsi() {
        let Some(folder) = folder() else { return };
        let scratch = Folder::new();
        let (mut table, mut wrong) = (String::new(), 0);
        for sample in samples(&folder).iter().filter(|sample| !sample.file.contains("-child")) {
            let image = unpack(&folder.join(&sample.file), scratch.path());
            let (mark, text) = match verify_over_iscsi(sample, &image, &scratch) {
                Ok(text) => ("ok", text),
                Err(text) => {
                    wrong += 1;
                    ("WRONG", text)
                }
            };
            fs::remove_file(&image).unwrap();
            writeln!(table, "{mark:<6}{:<40}{text}", sample.file).unwrap();
        }
        report::table("samples-iscsi", &table);
        assert_eq!(wrong, 0, "samples do not match the manifest:\n{table}");
    }

    /// Converts each sample without decompressing it first. The result must match the data that QEMU reads from
    /// the image.
    #[test]
    #[ignore = "long tier"]
    fn compressed_samples_can_be_converted_directly() {
        let Some(folder) = folder().filter(|_| foreign::available(&["qemu-nbd"])) else { return };
        let (mut table, mut wrong) = (String::new(), 0);
        for sample in samples(&folder) {
            let own = tempfile::tempdir().unwrap();
            let (from, to) =
                (own.path().join(Path::new(&sample.file).file_name().unwrap()), own.path().join("copy.vhdx"));
            fs::copy(folder.join(&sample.file), &from).unwrap();
            if sample.file.contains("-child") {
                unpack(&folder.join("generated/gen-parent.vhdx.xz"), own.path());
            }
            let outcome =
                programs!().target(["image".as_ref(), "convert".as_ref(), from.as_path(), to.as_path()]);
            let (is_right, text) = if outcome.success() {
                let (_, _, copy) = open(&to, Access::ReadOnly).unwrap();
                let found = (Some(copy.geometry().size), nz4k(&*copy).ok());
                (!sample.refuse && found == (sample.virtual_size, sample.nz4k), "content as given".to_owned())
            } else {
                (sample.refuse && outcome.code() == Some(1), format!("refused: {}", outcome.stderr.trim()))
            };
            wrong += usize::from(!is_right);
            writeln!(table, "{:<6}{:<40}{text}", if is_right { "ok" } else { "WRONG" }, sample.file).unwrap();
        }
        report::table("samples-compressed", &table);
        assert_eq!(wrong, 0, "samples do not match the manifest:\n{table}");
    }
}
