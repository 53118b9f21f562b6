//! Why the imago library is used only to read qcow2: killing a process that writes through imago leaves a
//! corrupt image.
//!
//! These tests assert that imago has this bug. If a new version makes them fail, reconsider writing through
//! it.

use std::fs;
use std::path::Path;

use imago::file::File;
use imago::qcow2::Qcow2;
use imago::{DenyImplicitOpenGate, FormatAccess, FormatDriverBuilder};
use lunkeep_tests::foreign;

use super::qcow2::qemu;

const CLUSTER: usize = 64 << 10;

fn open(path: &Path) -> FormatAccess<File> {
    let file = fs::OpenOptions::new().read(true).write(true).open(path).unwrap();
    let builder = Qcow2::<File>::builder(file.try_into().unwrap()).write(true);
    FormatAccess::new(builder.open(DenyImplicitOpenGate::default()).unwrap())
}

/// Writes to a new image, optionally flushes, and simulates a kill. Then reopens the image, and writes and
/// flushes another cluster. Returns the exit code of `qemu-img check` after the kill, and whether QEMU can
/// read the second write.
fn kill_and_restart(flush_before_kill: bool) -> (Option<i32>, bool) {
    let folder = lunkeep_tests::scratch::folder();
    let (live, killed) = (folder.path().join("live.qcow2"), folder.path().join("killed.qcow2"));
    qemu("qemu-img", ["create", "-q", "-f", "qcow2", live.to_str().unwrap(), "16M"]);
    let image = open(&live);
    image.write(&vec![1; CLUSTER][..], 0).unwrap();
    if flush_before_kill {
        image.flush().unwrap();
    }
    // Simulate `kill -9` by copying the file: the copy has every issued write, but nothing cached by imago.
    fs::copy(&live, &killed).unwrap();
    let check = foreign::command("qemu-img").args(["check", "-f", "qcow2"]).arg(&killed).output().unwrap();

    let image = open(&killed);
    image.write(&vec![2; CLUSTER][..], 1 << 20).unwrap();
    image.flush().unwrap();
    image.sync().unwrap();
    drop(image);
    let read = ["-r", "-f", "qcow2", "-c", "read -P 2 1M 64k"];
    (
        check.status.code(),
        foreign::command("qemu-io").args(read).arg(&killed).output().unwrap().status.success(),
    )
}

/// After the kill, the L2 table's cluster has a reference count of 0. imago therefore allocates that cluster
/// for new data, and then overwrites the data when it writes the L2 table.
#[test]
#[ignore = "system tier"]
fn imago_loses_flushed_write_after_kill() {
    if !foreign::available(&["qemu-img", "qemu-io"]) {
        return;
    }
    assert_eq!(kill_and_restart(true), (Some(0), true), "the control");
    assert_eq!(kill_and_restart(false), (Some(2), false));
}
