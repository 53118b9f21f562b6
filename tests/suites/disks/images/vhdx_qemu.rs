//! QEMU and Lunkeep write one VHDX file in turns. Every other turn ends without a close, so that the log must
//! be replayed.

use std::ffi::OsStr;
use std::path::Path;
use std::sync::Arc;

use lunkeep_target::backend::file::{HostEnvironment, HostFile};
use lunkeep_target::image::{Access, BlockFile, CreateOptions, Disk, Environment, Format, Severity};
use lunkeep_tests::foreign;

const MIB: u64 = 1 << 20;
/// The disk size. It exceeds 4 GiB, so that with 512-byte sectors the BAT extends past its first sector
/// bitmap entry.
const SIZE: u64 = 9 << 30;
const LEN: usize = 8192;

fn environment() -> Arc<dyn Environment> {
    Arc::new(HostEnvironment)
}

fn open(path: &Path, access: Access) -> Arc<dyn Disk> {
    let file: Arc<dyn BlockFile> = Arc::new(HostFile::open(path, access).unwrap());
    Format::Vhdx.open(file, access, &environment()).unwrap()
}

/// Runs `qemu-io` commands on the file. A pattern mismatch is a failure.
fn qemu_io(path: &Path, commands: &[String]) {
    let args = commands.iter().flat_map(|command| ["-c", command]);
    let output = foreign::command("qemu-io").args(["-f", "vhdx"]).args(args).arg(path).output().unwrap();
    let text =
        String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && !text.contains("failed"), "{commands:?}: {text}");
}

fn qemu_img(args: &[&str], path: &Path) {
    let args = args.iter().map(OsStr::new).chain([path.as_os_str()]);
    let output = foreign::command("qemu-img").args(args).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

/// In each turn we write (and skip the close every other time), QEMU verifies and writes, and we verify.
fn alternate_with_qemu(path: &Path) {
    let (ours, theirs) = (|turn: u64| turn * 700 * MIB + 512, |turn: u64| turn * 700 * MIB + 300 * MIB);
    let fill = |turn: u64| u8::try_from(turn + 1).unwrap();
    let read = |disk: &dyn Disk, at: u64| {
        let mut buf = vec![0; LEN];
        disk.read_at(&mut buf, at).unwrap();
        buf
    };
    for turn in 0..12 {
        let disk = open(path, Access::ReadWrite);
        disk.write_at(&[std::io::IoSlice::new(&[fill(turn); LEN])], ours(turn)).unwrap();
        if turn >= 4 {
            let unit = u64::from(disk.geometry().allocation_unit);
            // Zero the unit that holds QEMU's write from four turns ago.
            disk.write_zeroes(theirs(turn - 4) / unit * unit, unit, true).unwrap();
        }
        disk.flush().unwrap();
        if turn % 2 == 0 {
            disk.close().unwrap();
        }
        drop(disk);
        let mut commands: Vec<String> =
            (0..=turn).map(|earlier| format!("read -P {} {} {LEN}", fill(earlier), ours(earlier))).collect();
        commands.push(format!("write -P {} {} {LEN}", fill(turn) + 100, theirs(turn)));
        qemu_io(path, &commands);
        let disk = open(path, Access::ReadOnly);
        for earlier in 0..=turn {
            assert_eq!(read(&*disk, ours(earlier)), [fill(earlier); LEN], "ours of turn {earlier}");
            let kept = if earlier + 4 <= turn { 0 } else { fill(earlier) + 100 };
            assert_eq!(read(&*disk, theirs(earlier)), [kept; LEN], "theirs of turn {earlier}");
        }
    }
    qemu_img(&["check", "-f", "vhdx"], path);
    let file: Arc<dyn BlockFile> = Arc::new(HostFile::open(path, Access::ReadOnly).unwrap());
    let report = Format::Vhdx.check(&file, false, &environment()).unwrap();
    assert!(report.findings.iter().all(|f| f.severity != Severity::Error), "{report:?}");
}

#[test]
#[ignore = "system tier"]
fn vhdx_written_in_turns_with_qemu_keeps_all_data() {
    if !foreign::available(&["qemu-img", "qemu-io"]) {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    for block in [1, 32] {
        let path = folder.path().join(format!("ours-{block}.vhdx"));
        let options = CreateOptions { block_size: Some(block * MIB), ..CreateOptions::dynamic(SIZE) };
        let file = HostFile::create_new(&path).unwrap();
        Format::Vhdx.create(&file, &options, &HostEnvironment).unwrap();
        drop(file);
        alternate_with_qemu(&path);

        let path = folder.path().join(format!("theirs-{block}.vhdx"));
        let output = foreign::command("qemu-img")
            .args(["create", "-q", "-f", "vhdx", "-o", &format!("block_size={}", block * MIB)])
            .args([path.as_os_str(), OsStr::new(&SIZE.to_string())])
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        alternate_with_qemu(&path);
    }
}
