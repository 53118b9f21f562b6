//! A guest that boots in a few seconds: the kernel and BusyBox of `lunkeep-lab`, without a root file system.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::target::Folder;
use lunkeep_tests::{foreign, lab, report};

/// The drivers for panics and the power button, which the guest of `lunkeep-lab` leaves out.
const MODULES: [&str; 4] = ["pvpanic.ko", "pvpanic-mmio.ko", "evdev.ko", "button.ko"];

/// Unpacks the files `$2...` of the kernel package `$1` into the working directory.
const UNPACK: &str = r#"package=$1; shift
    dpkg-deb --fsys-tarfile "$package" | tar -x --transform 's|.*/||' --wildcards "$@"
    xz -d ./*.xz"#;

/// The words from `tsc` on skip calibrations and defences that are slow under emulation.
const KERNEL_OPTIONS: &str = "console=ttyS0 quiet tsc=reliable no_timer_check mitigations=off nokaslr \
    cryptomgr.notests init_on_alloc=0 rodata=off initcall_blacklist=jent_mod_init";

/// Builds the guest in `folder`, and returns the options with which QEMU boots it. If something is missing, the
/// test is reported as skipped.
pub(super) fn build(folder: &Folder) -> Option<String> {
    if !lab::has_guest() || !foreign::available(&["rustc", "dpkg-deb", "xz"]) {
        return None;
    }
    let mut check = Command::new("python3");
    check.args(["-B", "-m", "lunkeep.lab", "build", "--check"]);
    check.env("PYTHONPATH", foreign::root().join("packaging/python/src"));
    let guest = PathBuf::from(run(&mut check, TIMEOUT).expect_success().trim());
    let modules = unpack_modules(&guest)?;

    // The kernel unpacks one archive after the other.
    let mut initrd = fs::read(guest.join("initrd")).unwrap();
    append_file(&mut initrd, "init", include_bytes!("init.sh"));
    append_file(&mut initrd, "writer", &compile_writer(folder));
    for name in MODULES {
        append_file(&mut initrd, name, &fs::read(modules.join(name)).unwrap());
    }
    append_file(&mut initrd, "TRAILER!!!", b"");
    let initrd = folder.write("initrd", initrd);
    let kernel = guest.join("vmlinuz");
    Some(format!("-kernel '{}' -initrd '{}' -append '{KERNEL_OPTIONS}'", kernel.display(), initrd.display()))
}

/// Returns a directory with [`MODULES`]. It is kept, because unpacking takes seconds.
fn unpack_modules(guest: &Path) -> Option<PathBuf> {
    let manifest: serde_json::Value =
        serde_json::from_slice(&fs::read(guest.join("guest.json")).unwrap()).unwrap();
    let package_name = format!("linux-image-{}", manifest["kernel"].as_str().unwrap());
    let cache = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let kept = cache.join(&package_name);
    if kept.exists() {
        return Some(kept);
    }
    let downloads = fs::read_dir(guest.with_file_name("downloads")).into_iter().flatten().flatten();
    let prefix = format!("{package_name}_");
    let Some(package) =
        downloads.into_iter().find(|file| file.file_name().to_string_lossy().starts_with(&prefix))
    else {
        report::skip("", "the guest's kernel package is gone; `lunkeep-lab build --refresh` downloads it");
        return None;
    };
    let work = tempfile::tempdir_in(cache).unwrap();
    let mut unpack = Command::new("sh");
    unpack.args(["-ec", UNPACK, "sh"]).arg(package.path()).args(MODULES.map(|name| format!("*/{name}.xz")));
    run(unpack.current_dir(work.path()), TIMEOUT).expect_success();
    // This fails if another test has been quicker.
    drop(fs::rename(work.path(), &kept));
    Some(kept)
}

fn compile_writer(folder: &Folder) -> Vec<u8> {
    let mut rustc = foreign::command("rustc");
    rustc.args(["--edition=2024", "-O", "-Ctarget-feature=+crt-static", "-Cstrip=symbols"]);
    rustc.arg(foreign::root().join("tests/suites/system/lab/guests_in_clusters/writer.rs"));
    run(rustc.arg("-o").arg(folder.file("writer")), TIMEOUT).expect_success();
    fs::read(folder.file("writer")).unwrap()
}

/// Appends an executable file in the format "newc" (the kernel's `early-userspace/buffer-format.rst`).
fn append_file(archive: &mut Vec<u8>, name: &str, content: &[u8]) {
    let mode = 0o100_755;
    let links = 1;
    archive.extend(b"070701");
    for field in [0, mode, 0, 0, links, 0, content.len(), 0, 0, 0, 0, name.len() + 1, 0] {
        archive.extend(format!("{field:08x}").bytes());
    }
    for part in [format!("{name}\0").as_bytes(), content] {
        archive.extend(part);
        archive.resize(archive.len().next_multiple_of(4), 0);
    }
}
