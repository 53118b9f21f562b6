//! Stops and starts on a full file system.

use std::fs::{self, File};
use std::io::{ErrorKind, IoSlice, Write as _};
use std::process::Command;
use std::sync::Arc;

use lunkeep_target::image::{Access, BlockFile, CreateOptions, Disk, DiskError, Format, Lineage, MemoryFile};
use lunkeep_tests::faulty_file::{FaultyFile, Operation};
use lunkeep_tests::foreign;
use lunkeep_tests::mount::Mount;
use lunkeep_tests::probe::{Probe, Sense, clear_attentions, sense};
use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::test_environment::TestEnvironment;

use crate::storage::PROGRAMS;
use crate::storage::images::PIECE;

/// DATA PROTECT, SPACE ALLOCATION FAILED WRITE PROTECT.
const NO_SPACE: Sense = Some((7, 0x27, 7));

fn fill(host: &Mount) {
    let mut filler = File::options().create(true).append(true).open(host.name("filler")).unwrap();
    assert!((0..20_000).any(|_| filler.write_all(&[1; PIECE]).is_err()));
}

fn free(host: &Mount) {
    fs::remove_file(host.name("filler")).unwrap();
}

/// Repeats a command while it gets a unit attention, such as that for low space.
fn settled(mut command: impl FnMut() -> Sense) -> Sense {
    (0..5).map(|_| command()).find(|sense| !matches!(sense, Some((6, ..)))).unwrap()
}

fn write(probe: &mut Probe, mib: u32, byte: u8) -> Sense {
    settled(|| sense(&probe.peer.write_blocks(0, mib * 2048, &[byte; PIECE], 512)))
}

fn flush(probe: &mut Probe) -> Sense {
    settled(|| probe.flush(0))
}

#[track_caller]
fn assert_content(probe: &mut Probe, mib: u32, byte: u8) {
    let read = (0..5).map(|_| probe.peer.read_blocks(0, mib * 2048, 8, 512)).find(|read| read.status == 0);
    assert_eq!(read.unwrap().data, [byte; PIECE], "at {mib} MiB");
}

/// The `--disk` of a new clone whose parent has ones at its start.
fn new_clone(host: &Mount) -> [String; 1] {
    let golden = host.name("golden.vhdx");
    let mut probe = Probe::serve(PROGRAMS, &[format!("{golden},size=1G")]);
    assert_eq!(write(&mut probe, 0, 1), None);
    probe.stop();
    [format!("{},from={golden}", host.name("a.vhdx"))]
}

#[test]
#[ignore = "system tier"]
fn clone_closes_and_resets_after_filling_its_file_system() {
    let folder = Folder::new();
    let Some(host) = Mount::tmpfs(&folder, "32M") else { return };
    let disks = new_clone(&host);
    let mut probe = Probe::serve(PROGRAMS, &disks);
    // Each write changes another bitmap page.
    (1..5).for_each(|step| assert_eq!(write(&mut probe, step * 100, 2), None));
    fill(&host);
    assert_eq!((write(&mut probe, 900, 3), flush(&mut probe)), (NO_SPACE, None));
    probe.stop();
    let mut probe = Probe::serve(PROGRAMS, &disks);
    assert_content(&mut probe, 400, 2);
    assert_eq!(write(&mut probe, 400, 4), None, "an overwrite needs no space, and so no recovery");
    probe.ctl(&["lun", "reset", "0", "--force"]).expect_success();
    assert_content(&mut probe, 400, 0);
    probe.stop();
}

#[test]
#[ignore = "system tier"]
fn acknowledged_writes_can_be_flushed_although_the_log_was_a_hole() {
    let folder = Folder::new();
    let Some(host) = Mount::tmpfs(&folder, "32M") else { return };
    let disks = [host.name("a.vhdx")];
    PROGRAMS.target(["image", "create", "--size", "8G", &disks[0]]).expect_success();
    folder.shell(&format!("fallocate --dig-holes {}", disks[0]));
    let mut probe = Probe::serve(PROGRAMS, &disks);
    assert_eq!(write(&mut probe, 8000, 2), None);
    fill(&host);
    assert_eq!(flush(&mut probe), None);
    probe.stop();
    let mut probe = Probe::serve(PROGRAMS, &disks);
    assert_content(&mut probe, 8000, 2);
    probe.stop();
}

#[test]
#[ignore = "system tier"]
fn killed_clone_is_readable_until_there_is_space_for_its_recovery() {
    for is_flushed in [false, true] {
        let folder = Folder::new();
        let Some(host) = Mount::tmpfs(&folder, "32M") else { return };
        let disks = new_clone(&host);
        let mut probe = Probe::serve(PROGRAMS, &disks);
        assert_eq!(write(&mut probe, 100, 2), None);
        assert!(!is_flushed || flush(&mut probe).is_none());
        probe.target.kill();
        // As in a sparse copy, the rest of the log and the unwritten pages become holes.
        let image = host.name("a.vhdx");
        folder.shell(&format!("fallocate --dig-holes {image}"));
        fill(&host);
        let mut probe = Probe::serve(PROGRAMS, &disks);
        assert_content(&mut probe, 0, 1);
        assert_content(&mut probe, 100, 2);
        assert_eq!(write(&mut probe, 200, 3), NO_SPACE);
        assert_eq!(flush(&mut probe), NO_SPACE.filter(|_| !is_flushed));
        if is_flushed {
            probe.stop();
            probe = Probe::serve(PROGRAMS, &disks);
        }
        free(&host);
        assert_eq!((write(&mut probe, 200, 3), flush(&mut probe)), (None, None));
        assert_content(&mut probe, 100, 2);
        probe.stop();
        PROGRAMS.target(["image", "check", &image]).expect_success();
    }
}

/// On Btrfs and ZFS, even an overwrite needs space.
#[test]
fn images_open_and_close_where_every_write_needs_space() {
    let is_write = |operation: &Operation| matches!(operation, Operation::Write(_));
    let env = TestEnvironment::shared();
    for format in [Format::Vhd, Format::Vhdx] {
        let open = |file: &Arc<FaultyFile>| {
            format.open_in(file.clone(), Access::ReadWrite, &env, &Lineage::none()).unwrap()
        };
        let file = Arc::new(FaultyFile::new(MemoryFile::default()));
        format.create(&*file, &CreateOptions::dynamic(64 << 20), &*env).unwrap();
        let disk = open(&file);
        disk.write_at(&[IoSlice::new(&[1; PIECE])], 0).unwrap();
        disk.flush().unwrap();
        if format == Format::Vhd {
            // A crash between growing the file and writing its footer.
            drop(disk);
            file.set_len(file.len().unwrap() + (2 << 20)).unwrap();
            file.fail(move |operation| is_write(operation).then_some(ErrorKind::StorageFull));
        } else {
            file.fail(move |operation| is_write(operation).then_some(ErrorKind::StorageFull));
            disk.close().unwrap();
        }
        let closed = open(&file);
        closed.close().unwrap();
        let disk = open(&file);
        let write = |disk: &dyn Disk| disk.write_at(&[IoSlice::new(&[2; 512])], 0);
        let mut bytes = [0; PIECE];
        assert!(matches!(write(&*disk), Err(DiskError::NoSpace)), "{format}");
        disk.read_at(&mut bytes, 0).unwrap();
        assert_eq!(bytes, [1; PIECE]);
        file.heal();
        assert!(write(&*closed).is_err(), "a closed {format} was recovered");
        write(&*disk).unwrap();
        disk.close().unwrap();
        open(&file).read_at(&mut bytes, 0).unwrap();
        assert_eq!(bytes[511..513], [2, 1]);
    }
}

#[test]
#[ignore = "system tier"]
fn ctl_reaches_a_server_that_has_no_inode_for_its_socket() {
    let folder = Folder::new();
    let Some(host) = Mount::new(folder.file("tmpfs"), &["-t", "tmpfs", "-o", "nr_inodes=40", "tmpfs"]) else {
        return;
    };
    let image = host.name("a.vhdx");
    let disks = [format!("{image},size=8M")];
    Probe::serve(PROGRAMS, &disks).stop();
    assert!((0..40).any(|number| File::create(host.name(&format!("filler{number}"))).is_err()));
    let mut probe = Probe::serve(PROGRAMS, &disks);
    assert_eq!(write(&mut probe, 0, 1), None);
    PROGRAMS.target(["ctl", "--image", &image, "status"]).expect_success();
    probe.stop();
}

#[test]
#[ignore = "system tier"]
fn new_target_name_needs_no_space() {
    let folder = Folder::new();
    let Some(host) = Mount::tmpfs(&folder, "8M") else { return };
    let disks = [format!("{},size=8M", host.name("a.raw"))];
    Probe::serve_with(PROGRAMS, &disks, &["--iqn", "iqn.2026-11.org.example:old"]).stop();
    fill(&host);
    let probe = Probe::serve(PROGRAMS, &disks);
    let name = probe.target.iqn();
    probe.stop();
    free(&host);
    assert_eq!(Probe::serve(PROGRAMS, &disks).target.iqn(), name);
}

#[test]
#[ignore = "system tier"]
fn lun_without_space_for_its_state_does_not_keep_others_down() {
    let folder = Folder::new();
    let Some(host) = Mount::tmpfs(&folder, "8M") else { return };
    let image = host.name("a.raw");
    File::create(&image).unwrap().set_len(8 << 20).unwrap();
    fill(&host);
    let alone = PROGRAMS.refused(&["serve", "--listen", "127.0.0.1:0", "--disk", &image], 1);
    assert!(alone.contains("No space left"), "{alone}");
    let arguments = ["--disk", &image, "--disk", &format!("{},size=8M", folder.name("b.raw"))];
    let mut probe = Probe::log_in(PROGRAMS, Target::serve(PROGRAMS, arguments), 0);
    clear_attentions(&mut probe.peer, 1);
    assert_eq!(probe.write(1, 1), None);
    let status = probe.ctl(&["status"]).expect_success();
    assert!(status.contains("No space left"), "{status}");
    free(&host);
    probe.reopen(0, &[]);
    assert_eq!(write(&mut probe, 0, 1), None);
    let name = probe.target.iqn();
    probe.stop();
    assert_eq!(Target::serve(PROGRAMS, arguments).iqn(), name);
}

#[test]
#[ignore = "system tier"]
fn qemu_starts_although_the_temporary_directory_is_full() {
    let folder = Folder::new();
    if !foreign::available(&["qemu-img", "qemu-nbd"]) {
        return;
    }
    let Some(host) = Mount::new(folder.file("tmp"), &["-t", "tmpfs", "-o", "nr_inodes=1", "tmpfs"]) else {
        return;
    };
    let image = folder.name("a.qcow2");
    run(foreign::command("qemu-img").args(["create", "-f", "qcow2", &image, "8M"]), TIMEOUT).expect_success();
    let mut command = Command::new(PROGRAMS.target);
    command.args(["serve", "--json", "--listen", "127.0.0.1:0", "--disk", &image]).env("TMPDIR", host.path());
    let mut probe = Probe::log_in(PROGRAMS, Target::start(command), 1);
    assert_eq!(write(&mut probe, 0, 1), None);
    probe.stop();
}
