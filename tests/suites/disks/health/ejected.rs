//! Media that another process overwrites while they are ejected.

use std::io::Write as _;
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::UNIX_EPOCH;

use lunkeep_tests::foreign;
use lunkeep_tests::loopback::own_address;
use lunkeep_tests::mount::Mount;
use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::target::Target;
use lunkeep_tests::wire::rw10;

use super::*;

/// A block that the original image does not allocate.
const FAR: u32 = 20_000;
const EJECT: u8 = 0x02;
const LOAD: u8 = 0x03;
const NO_MEDIUM: Sense = Some((2, 0x3a, 0));

fn convert(folder: &Folder, from: &str, to: &str) {
    let (from, to) = (folder.name(from), folder.name(to));
    let qemu = |options: &[&str]| {
        run(foreign::command("qemu-img").arg("convert").args(options).args([&from, &to]), TIMEOUT)
    };
    let outcome = match [&from, &to].map(|name| name.rsplit('.').next().unwrap()) {
        [_, "qcow2"] => qemu(&["-Oqcow2"]),
        [_, "vmdk"] => qemu(&["-Ovmdk", "-osubformat=twoGbMaxExtentSparse"]),
        ["vmdk", _] => qemu(&[]),
        _ => PROGRAMS.target(["image", "convert", &from, &to]),
    };
    outcome.expect_success();
}

/// Serves a removable image of each format, and calls `test` with a function that overwrites it. The original
/// has 7 in block 0, and the new content has 9 in block `FAR`. Then inserts the image and checks its content.
fn with_each_format(formats: &[&str], test: impl Fn(&mut Probe, &dyn Fn())) {
    for format in formats
        .iter()
        .filter(|it| !["qcow2", "vmdk"].contains(it) || foreign::available(&["qemu-img", "qemu-nbd"]))
    {
        let (folder, [old, new]) = (Folder::new(), ["old", "new"].map(|name| format!("{name}.{format}")));
        let mut content = vec![0; 16 << 20];
        for (name, at, byte) in [(&old, 0, 1), (&new, FAR as usize * 512, 9)] {
            content.fill(0);
            content[at] = byte;
            folder.write("source.raw", &content);
            convert(&folder, "source.raw", name);
        }
        let mut probe = Probe::serve(PROGRAMS, &[format!("{},removable", folder.name(&old))]);
        assert_eq!((probe.write(0, 7), probe.flush(0)), (None, None));
        let [from, to] = [&new, &old].map(|name| folder.file(&name.replace(".vmdk", "-s001.vmdk")));
        test(&mut probe, &|| assert!(fs::copy(&from, &to).is_ok()));
        probe.ctl(&["lun", "insert", "0"]).expect_success();
        clear_attentions(&mut probe.peer, 0);
        assert_eq!((probe.read(0), probe.write(0, 8), probe.flush(0)), (Ok(0), None, None), "{format}");
        probe.stop();
        convert(&folder, &old, "result.raw");
        let result = fs::read(folder.file("result.raw")).unwrap();
        assert_eq!((result[0], result[FAR as usize * 512]), (8, 9), "{format}");
    }
}

fn initiator_eject(probe: &mut Probe) {
    assert_eq!(sense(&probe.peer.command_in(0, &[0x1b, 0, 0, 0, EJECT, 0], 0)), None);
}

fn eject(probe: &mut Probe, by_initiator: bool) {
    if by_initiator {
        initiator_eject(probe);
    } else {
        probe.ctl(&["lun", "eject", "0", "--force"]).expect_success();
    }
}

/// Returns the first result that is not a unit attention.
fn try_load(probe: &mut Probe) -> Sense {
    let mut results = (0..5).map(|_| sense(&probe.peer.command_in(0, &[0x1b, 0, 0, 0, LOAD, 0], 0)));
    results.find(|result| !matches!(result, Some((6, ..)))).unwrap()
}

#[track_caller]
fn assert_load_fails(probe: &mut Probe) {
    assert_eq!((try_load(probe), probe.read(0), probe.write(0, 5)), (NO_MEDIUM, Err(NO_MEDIUM), NO_MEDIUM));
}

fn load(probe: &mut Probe) {
    assert_eq!(try_load(probe), None);
    clear_attentions(&mut probe.peer, 0);
}

/// Creates and serves a removable image, and writes 7 to block 0 without a flush.
fn written(path: &str) -> Probe {
    let mut probe = Probe::serve(PROGRAMS, &[format!("{path},size=16M,removable")]);
    assert_eq!(probe.write(0, 7), None);
    probe
}

fn ejected(path: &str) -> Probe {
    let probe = written(path);
    probe.ctl(&["lun", "eject", "0", "--force"]).expect_success();
    probe
}

/// To the server, this looks like a copy that has the same header and length.
fn touch(path: &str) {
    fs::File::open(path).unwrap().set_modified(UNIX_EPOCH).unwrap();
}

#[test]
#[ignore = "system tier"]
fn insert_loads_the_new_content() {
    for is_ejected_again in [false, true] {
        with_each_format(&["raw", "vhd", "vhdx", "qcow2", "vmdk"], |probe, overwrite| {
            probe.ctl(&["lun", "eject", "0", "--force"]).expect_success();
            overwrite();
            if is_ejected_again {
                probe.ctl(&["lun", "eject", "0", "--force"]).expect_success();
            }
        });
    }
}

#[test]
#[ignore = "system tier"]
fn initiator_cannot_use_the_old_metadata() {
    for (by_initiator, by_operator) in [(false, true), (true, true), (true, false)] {
        with_each_format(&["vhdx", "qcow2", "vmdk"], |probe, overwrite| {
            if by_initiator {
                initiator_eject(probe);
            }
            if by_operator {
                probe.ctl(&["lun", "eject", "0", "--force"]).expect_success();
            }
            overwrite();
            assert_load_fails(probe);
            probe.await_health(0, "failed", "by another process");
            eject(probe, by_initiator);
        });
    }
}

#[test]
fn late_flush_and_repeated_eject_do_not_write_the_image() {
    const BLOCKS: u32 = 128;
    let folder = Folder::new();
    let path = folder.name("a.vhdx");
    PROGRAMS.target(["image", "create", &path, "--size", "128M", "--block-size", "1M"]).expect_success();
    let mut probe = serve_with_faults(&folder, "a.vhdx", 600);
    for block in 0..BLOCKS {
        assert_eq!(sense(&probe.peer.write_blocks(0, block * 2048, &[7; 512], 512)), None);
    }
    // Each flush punches holes for only some of the freed blocks.
    let list = [&[0, 22, 0, 16][..], &[0; 12], &(BLOCKS * 2048).to_be_bytes(), &[0; 4]].concat();
    assert_eq!(sense(&probe.peer.command_out(0, &rw10(0x42, 0, 24), &list)), None);
    probe.ctl(&["fault", "delay", "600000", "--operation", "0x35"]).expect_success();
    let flush = probe.peer.command_frame(0, &rw10(0x35, 0, 0), 0x81, 0);
    probe.peer.send(&flush);
    initiator_eject(&mut probe);
    let modified = || fs::metadata(&path).unwrap().modified().unwrap();
    let ejected_at = modified();
    probe.ctl(&["fault", "remove", "1"]).expect_success();
    probe.peer.expect(0x21);
    assert_eq!(modified(), ejected_at);
    for by_initiator in [true, false] {
        eject(&mut probe, by_initiator);
        assert_eq!(modified(), ejected_at);
    }
    load(&mut probe);
    assert_eq!(probe.read(0), Ok(0));
    probe.stop();
}

#[test]
fn read_only_child_is_not_inserted_while_its_parent_is_missing() {
    let folder = Folder::new();
    let [parent, moved, child] = ["parent.vhdx", "moved", "child.vhdx"].map(|name| folder.name(name));
    written(&parent).stop();
    PROGRAMS.target(["image", "create", &child, "--parent", &parent]).expect_success();
    let mut probe = Probe::serve(PROGRAMS, &[format!("{child},ro,removable")]);
    eject(&mut probe, false);
    fs::rename(&parent, &moved).unwrap();
    assert!(probe.ctl(&["lun", "insert", "0"]).expect_failure().contains("parent.vhdx"));
    fs::rename(&moved, &parent).unwrap();
    probe.ctl(&["lun", "insert", "0"]).expect_success();
    clear_attentions(&mut probe.peer, 0);
    assert_eq!(probe.read(0), Ok(7));
    probe.stop();
}

#[test]
#[ignore = "system tier"]
fn replaced_backing_file_is_loaded_only_with_the_image_path() {
    if !foreign::available(&["qemu-img", "qemu-nbd"]) {
        return;
    }
    let folder = Folder::new();
    let path = folder.name("a.qcow2");
    let base = folder.write("base.raw", vec![7; 1 << 20]);
    let create = ["create", "-fqcow2", "-bbase.raw", "-Fraw", &path];
    run(foreign::command("qemu-img").args(create), TIMEOUT).expect_success();
    let mut probe = Probe::serve(PROGRAMS, &[format!("{path},ro,removable")]);
    eject(&mut probe, false);
    fs::rename(folder.write("new.raw", vec![9; 1 << 20]), base).unwrap();
    assert!(probe.ctl(&["lun", "insert", "0"]).expect_failure().contains("give the image's path"));
    probe.ctl(&["lun", "insert", "0", &path]).expect_success();
    clear_attentions(&mut probe.peer, 0);
    assert_eq!(probe.read(0), Ok(9));
    probe.stop();
}

#[test]
fn read_only_option_of_a_reload_applies_to_every_medium() {
    let folder = Folder::new();
    for name in ["a.raw", "b.raw"] {
        folder.write(name, vec![0; 1 << 20]);
    }
    let mut probe = serve_with_faults(&folder, "a.raw", 600);
    let config = fs::read_to_string(folder.file("lab.toml")).unwrap();
    for read_only in [true, false] {
        folder.write("lab.toml", config.replace("removable", &format!("read_only = {read_only}, removable")));
        probe.ctl(&["reload"]).expect_success();
        for name in ["a.raw", "b.raw", "a.raw"] {
            eject(&mut probe, false);
            probe.ctl(&["lun", "insert", "0", &folder.name(name)]).expect_success();
            clear_attentions(&mut probe.peer, 0);
            assert_eq!(probe.write(0, 8), read_only.then_some((7, 0x27, 0)), "{name}");
        }
    }
    probe.stop();
}

#[test]
fn touching_an_ejected_image_loses_no_write() {
    let folder = Folder::new();
    let path = folder.name("a.vhdx");
    let probe = ejected(&path);
    touch(&path);
    probe.await_health(0, "failed", "`ctl lun insert`");
    probe.stop();
    assert_eq!(Probe::serve(PROGRAMS, &[path]).read(0), Ok(7));
}

#[test]
#[ignore = "system tier"]
fn insert_loads_the_new_content_after_an_initiator_has_ejected() {
    with_each_format(&["raw", "vhd", "vhdx", "qcow2", "vmdk"], |probe, overwrite| {
        initiator_eject(probe);
        overwrite();
    });
}

#[test]
fn modified_image_is_not_written_again() {
    for command in [
        &["status"][..],
        &["lun", "remove", "0"],
        &["lun", "grow", "0", "32M"],
        &["lun", "snapshot", "0"],
        &["lun", "reopen", "0"],
    ] {
        let folder = Folder::new();
        let path = folder.name("a.vhdx");
        let probe = ejected(&path);
        touch(&path);
        let outcome = probe.ctl(command);
        assert!(outcome.success() || outcome.stderr.contains("by another process"), "{}", outcome.stderr);
        probe.stop();
        assert_eq!(fs::metadata(&path).unwrap().modified().unwrap(), UNIX_EPOCH, "{command:?}");
        assert_eq!(Probe::serve(PROGRAMS, &[path]).read(0), Ok(7));
    }
}

#[test]
fn own_changes_neither_fail_nor_end_the_check() {
    for (name, is_touched) in [("a.vhd", false), ("a.vhd", true), ("a.vhdx", false), ("a.vhdx", true)] {
        let folder = Folder::new();
        let path = folder.name(name);
        let mut probe = ejected(&path);
        for line in [
            "lun grow 0 32M",
            "snapshot create one",
            "snapshot create two",
            "snapshot delete one",
            "snapshot revert two",
            "snapshot delete two",
            "lun reopen 0 --force",
        ] {
            probe.ctl(&line.split(' ').collect::<Vec<_>>()).expect_success();
            eject(&mut probe, false);
        }
        if is_touched {
            touch(&path);
            assert_load_fails(&mut probe);
        } else {
            load(&mut probe);
            assert_eq!(probe.read(0), Ok(7), "{name}");
        }
        probe.stop();
    }
}

#[test]
fn check_ends_when_the_medium_is_loaded() {
    let folder = Folder::new();
    let path = folder.name("a.vhdx");
    let mut probe = ejected(&path);
    probe.ctl(&["lun", "insert", "0"]).expect_success();
    touch(&path);
    clear_attentions(&mut probe.peer, 0);
    initiator_eject(&mut probe);
    load(&mut probe);
    assert_eq!(probe.write(0, 8), None);
    touch(&path);
    assert_eq!(probe.read(0), Ok(8));
    probe.stop();
}

#[test]
#[ignore = "system tier"]
fn check_applies_to_unknown_file_systems() {
    let folder = Folder::new();
    // The server treats ramfs like a network file system.
    let Some(host) = Mount::new(folder.file("ramfs"), &["-t", "ramfs", "ramfs"]) else { return };
    let path = host.name("a.vhdx");
    let mut probe = ejected(&path);
    touch(&path);
    assert_load_fails(&mut probe);
    probe.stop();
}

#[test]
fn failed_insert_keeps_a_modified_and_replaced_file() {
    let folder = Folder::new();
    let path = folder.name("a.raw");
    let mut probe = ejected(&path);
    touch(&path);
    fs::rename(folder.write("new.raw", vec![9; 1 << 20]), &path).unwrap();
    assert!(probe.ctl(&["lun", "insert", "0"]).stderr.contains("give its path"));
    folder.write("bad.vhdx", b"vhdxfile");
    assert!(!probe.ctl(&["lun", "insert", "0", &folder.name("bad.vhdx")]).success());
    load(&mut probe);
    assert_eq!(probe.read(0), Ok(7));
    probe.stop_with_failure();
}

#[test]
fn moved_image_can_be_inserted_after_an_initiator_has_ejected() {
    let folder = Folder::new();
    let [path, moved] = ["a.vhdx", "b.vhdx"].map(|name| folder.name(name));
    let mut probe = written(&path);
    initiator_eject(&mut probe);
    fs::rename(&path, &moved).unwrap();
    probe.ctl(&["lun", "insert", "0", &moved]).expect_success();
    clear_attentions(&mut probe.peer, 0);
    assert_eq!(probe.read(0), Ok(7));
    probe.stop();
}

#[test]
fn insert_loads_a_new_read_only_image_after_an_initiator_has_ejected() {
    for (format, is_loaded_first) in [("raw", false), ("vhdx", false), ("vhdx", true)] {
        let (folder, [old, new]) = (Folder::new(), ["old", "new"].map(|name| format!("{name}.{format}")));
        for (name, byte, size) in [(&old, 0, 1 << 20), (&new, 9, 16 << 20)] {
            folder.write("source.raw", vec![byte; size]);
            convert(&folder, "source.raw", name);
        }
        let mut probe = Probe::serve(PROGRAMS, &[format!("{},ro,removable", folder.name(&old))]);
        initiator_eject(&mut probe);
        fs::copy(folder.file(&new), folder.file(&old)).unwrap();
        if is_loaded_first {
            assert_load_fails(&mut probe);
        }
        probe.ctl(&["lun", "insert", "0"]).expect_success();
        clear_attentions(&mut probe.peer, 0);
        assert_eq!(probe.peer.read_blocks(0, FAR, 1, 512).data.first(), Some(&9), "{format}");
        probe.stop();
    }
}

/// Returns a second initiator that has sent a write of 9 to each of the first `blocks`.
fn queue_writes(probe: &Probe, blocks: u32) -> Peer {
    let mut writer = Peer::login(probe.target.portal(), &probe.target.iqn(), 2);
    clear_attentions(&mut writer, 0);
    for lba in 0..blocks {
        let write = writer.command_frame(0, &rw10(0x2a, lba, 1), 0xa1, 512).data([9; 512]);
        writer.send(&write);
    }
    // Commands start in order, so the response to this one shows that the writes are queued.
    let last = writer.command_frame(0, &[0; 6], 0x81, 0);
    writer.send(&last);
    assert!((0..=blocks).any(|_| writer.expect(0x21).word_at(16) == last.word_at(16)));
    writer
}

#[test]
fn eject_completes_throttled_writes() {
    for by_initiator in [false, true] {
        let folder = Folder::new();
        let path = folder.name("a.raw");
        let mut probe = written(&path);
        probe.ctl(&["lun", "limit", "0", "--iops", "1"]).expect_success();
        let writer = queue_writes(&probe, 24);
        eject(&mut probe, by_initiator);
        assert!(fs::read(&path).unwrap()[..24 * 512].iter().all(|byte| *byte == 9), "{by_initiator}");
        drop(writer);
        probe.stop();
    }
}

#[test]
#[ignore = "system tier"]
fn overwrite_is_detected_with_coarse_timestamps() {
    if !foreign::available(&["mkfs.ext4"]) {
        return;
    }
    let folder = Folder::new();
    let device = folder.name("device");
    // Small inodes store whole seconds.
    run(foreign::command("mkfs.ext4").args(["-q", "-I", "128", &device, "128M"]), TIMEOUT).expect_success();
    let Some(host) = Mount::new(folder.file("ext4"), &["-o", "loop", &device]) else { return };
    let path = host.name("a.vhdx");
    let mut probe = ejected(&path);
    fs::File::options().write(true).open(&path).unwrap().write_all(b"vhdxfile").unwrap();
    assert_load_fails(&mut probe);
    probe.stop();
}

fn serve_with_faults(folder: &Folder, name: &str, drain_timeout: u32) -> Probe {
    let config = format!(
        r#"faults = true
        limits = {{ drain_timeout = {drain_timeout} }}
        portal = [{{ listen = "127.0.0.1:0" }}]
        [[target]]
        name = "iqn.2026-11.org.example:eject"
        lun = [{{ path = "{name}", removable = true }}]"#
    );
    Probe::log_in(PROGRAMS, Target::configured(PROGRAMS, &folder.write("lab.toml", config), &[]), 1)
}

/// Serves `a.raw`, and returns a second initiator whose write of 9 to block 0 waits until fault 1 is removed.
fn with_delayed_write(folder: &Folder, drain_timeout: u32) -> (Probe, Peer) {
    folder.write("a.raw", vec![0; 1 << 20]);
    let probe = serve_with_faults(folder, "a.raw", drain_timeout);
    probe.ctl(&["fault", "delay", "600000", "--operation", "write"]).expect_success();
    let writer = queue_writes(&probe, 1);
    (probe, writer)
}

#[test]
fn eject_can_be_repeated_after_a_timeout() {
    for by_initiator in [false, true] {
        let folder = Folder::new();
        let (mut probe, mut writer) = with_delayed_write(&folder, 1);
        if by_initiator {
            assert_eq!(sense(&probe.peer.command_in(0, &[0x1b, 0, 0, 0, EJECT, 0], 0)), WRITE_ERROR);
        } else {
            let outcome = probe.ctl(&["lun", "eject", "0", "--force"]);
            assert!(!outcome.success() && outcome.stderr.contains("eject it again"), "{}", outcome.stderr);
        }
        assert_eq!(probe.read(0), Err(NO_MEDIUM));
        probe.ctl(&["fault", "remove", "1"]).expect_success();
        writer.expect(0x21);
        eject(&mut probe, by_initiator);
        load(&mut probe);
        assert_eq!(probe.read(0), Ok(9));
        drop(writer);
        probe.stop();
    }
}

#[test]
fn eject_fails_if_an_initiator_loads_the_medium_meanwhile() {
    let folder = Folder::new();
    let (mut probe, mut writer) = with_delayed_write(&folder, 600);
    let socket = probe.target.socket().to_owned();
    let eject = std::thread::spawn(move || {
        PROGRAMS.target(["ctl", "--socket", &socket, "lun", "eject", "0", "--force"])
    });
    while sense(&probe.peer.command_in(0, &[0; 6], 0)) != NO_MEDIUM {
        assert!(!eject.is_finished(), "the eject did not wait for the write");
        std::thread::sleep(Duration::from_millis(20));
    }
    load(&mut probe);
    clear_attentions(&mut writer, 0);
    // Another eject must not hide the load. The response to the next command shows that it has begun.
    let again = writer.command_frame(0, &[0x1b, 0, 0, 0, EJECT, 0], 0x81, 0);
    writer.send(&again);
    assert_eq!(sense(&writer.command_in(0, &[0; 6], 0)), NO_MEDIUM);
    probe.ctl(&["fault", "remove", "1"]).expect_success();
    let outcome = eject.join().unwrap();
    assert!(!outcome.success() && outcome.stderr.contains("loaded the medium again"), "{}", outcome.stderr);
    for _ in ["write", "eject"] {
        writer.expect(0x21);
    }
    load(&mut probe);
    assert_eq!((probe.read(0), probe.write(0, 8), probe.flush(0)), (Ok(9), None, None));
    drop(writer);
    probe.stop();
}

#[test]
fn resized_raw_image_needs_an_insert() {
    for size in [1 << 20, 32 << 20] {
        let folder = Folder::new();
        let mut probe = ejected(&folder.name("a.raw"));
        folder.write("a.raw", vec![9; size]);
        assert_load_fails(&mut probe);
        probe.ctl(&["lun", "insert", "0"]).expect_success();
        clear_attentions(&mut probe.peer, 0);
        let last = u32::try_from(size / 512 - 1).unwrap();
        assert_eq!(probe.peer.command_in(0, &rw10(0x25, 0, 0), 8).data[..4], last.to_be_bytes());
        probe.stop();
    }
}

#[test]
fn loading_new_raw_content_changes_the_content_id_once() {
    let folder = Folder::new();
    let mut probe = ejected(&folder.name("a.raw"));
    let content_id =
        |probe: &mut Probe| probe.peer.command_in(0, &[0x12, 1, 0xd4, 0, 64, 0], 64).data[12..20].to_vec();
    let old = content_id(&mut probe);
    folder.write("a.raw", vec![9; 16 << 20]);
    assert_eq!(try_load(&mut probe), None);
    assert_eq!((probe.read(0), probe.read(0), probe.write(0, 8)), (Err(Some((6, 0x28, 0))), Ok(9), None));
    let new = content_id(&mut probe);
    assert_ne!(new, old);
    initiator_eject(&mut probe);
    assert_eq!((try_load(&mut probe), probe.read(0), content_id(&mut probe)), (None, Ok(8), new));
    probe.stop();
}

#[test]
fn grow_does_not_truncate_an_extended_raw_image() {
    for start in [ejected, written] {
        let folder = Folder::new();
        let path = folder.name("a.raw");
        let probe = start(&path);
        fs::File::options().append(true).open(&path).unwrap().write_all(&vec![9; 2 << 20]).unwrap();
        assert!(probe.ctl(&["lun", "grow", "0", "17M"]).expect_failure().contains("would truncate"));
        probe.ctl(&["lun", "grow", "0", "18M"]).expect_success();
        probe.stop();
        assert_eq!(fs::read(&path).unwrap().last(), Some(&9));
    }
}

#[test]
fn grow_does_not_hide_a_truncation() {
    let folder = Folder::new();
    let probe = written(&folder.name("a.raw"));
    let path = folder.write("a.raw", [0; 4096]);
    probe.ctl(&["lun", "grow", "0", "32M"]).expect_failure();
    probe.await_health(0, "failed", "truncated");
    assert_eq!(fs::metadata(path).unwrap().len(), 4096);
    probe.stop_with_failure();
}

#[test]
#[ignore = "system tier"]
fn insert_loads_a_copy_with_the_same_length_and_time() {
    for (format, name) in [("vhdx", "old.vhdx"), ("qcow2", "old.qcow2"), ("qcow2", "moved.qcow2")]
        .into_iter()
        .filter(|it| it.0 == "vhdx" || foreign::available(&["qemu-img", "qemu-nbd"]))
    {
        let (folder, [old, new]) = (Folder::new(), ["old", "new"].map(|name| format!("{name}.{format}")));
        for (name, at) in [(&old, 0), (&new, 32 << 20)] {
            let mut content = vec![0; 64 << 20];
            content[at] = 9;
            folder.write("source.raw", content);
            convert(&folder, "source.raw", name);
        }
        let path = folder.name(&old);
        touch(&path);
        let mut probe = Probe::serve(PROGRAMS, &[format!("{path},ro,removable")]);
        assert_eq!(probe.read(0), Ok(9));
        initiator_eject(&mut probe);
        assert_eq!(fs::metadata(&path).unwrap().len(), fs::copy(folder.file(&new), &path).unwrap());
        touch(&path);
        // The qcow2 headers are equal too.
        if format == "vhdx" {
            assert_load_fails(&mut probe);
        }
        fs::rename(&path, folder.file(name)).unwrap();
        probe.ctl(&["lun", "insert", "0", &folder.name(name)]).expect_success();
        clear_attentions(&mut probe.peer, 0);
        assert_eq!(probe.read(0), Ok(0), "{name}");
        probe.stop();
    }
}

#[test]
fn replaced_image_accepts_no_write_after_a_load() {
    for (name, has_link) in [("a.raw", false), ("a.raw", true), ("a.vhdx", false)] {
        let folder = Folder::new();
        let path = folder.name(name);
        let mut probe = ejected(&path);
        if has_link {
            fs::hard_link(&path, folder.file("old")).unwrap();
        }
        fs::rename(folder.write("copy", fs::read(&path).unwrap()), &path).unwrap();
        load(&mut probe);
        assert_eq!((probe.write(0, 8), probe.read(0)), (WRITE_ERROR, Ok(7)), "{name}");
        eject(&mut probe, false);
        probe.ctl(&["lun", "insert", "0", &path]).expect_success();
        clear_attentions(&mut probe.peer, 0);
        assert_eq!((probe.write(0, 8), probe.flush(0)), (None, None));
        probe.stop();
    }
}

#[test]
fn check_applies_to_an_eject_during_startup() {
    const IQN: &str = "iqn.2026-11.org.example:eject";
    let folder = Folder::new();
    let path = folder.name("a.vhdx");
    // A full standard output stops the startup once the portal is open.
    let (mut output, _unread) = UnixStream::pair().unwrap();
    output.set_nonblocking(true).unwrap();
    assert!((0..1 << 20).any(|_| output.write(&[0; 512]).is_err()));
    output.set_nonblocking(false).unwrap();
    let portal = own_address();
    let mut server = Command::new(PROGRAMS.target)
        .args(["serve", "--json", "--iqn", IQN, "--listen", &portal.to_string()])
        .args(["--disk", &format!("{path},size=16M,removable")])
        .env("LUNKEEP_RUNTIME_DIR", folder.file("run"))
        .stdout(OwnedFd::from(output))
        .spawn()
        .unwrap();
    let results = std::panic::catch_unwind(|| {
        let deadline = Instant::now() + TIMEOUT;
        while TcpStream::connect(portal).is_err() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(20));
        }
        let mut peer = Peer::login(portal, IQN, 1);
        clear_attentions(&mut peer, 0);
        let ejected = sense(&peer.command_in(0, &[0x1b, 0, 0, 0, EJECT, 0], 0));
        touch(&path);
        (ejected, sense(&peer.command_in(0, &[0x1b, 0, 0, 0, LOAD, 0], 0)))
    });
    server.kill().unwrap();
    server.wait().unwrap();
    assert_eq!(results.unwrap(), (None, NO_MEDIUM));
}
