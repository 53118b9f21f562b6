//! Changes to a running `serve` by `ctl`: their effect on initiators and files, and the requests that are
//! refused.

use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;

use lunkeep_tests::wire::{Answer, Peer, opcode};

use super::*;

const GOOD: u8 = 0;
const BLOCK: usize = 512;

fn serve(disks: &[String]) -> Target {
    Target::serve(PROGRAMS, disks.iter().flat_map(|disk| ["--disk", disk]))
}

fn login(target: &Target, isid: u16) -> Peer {
    Peer::login(target.portal(), &target.iqn(), isid)
}

fn sense(peer: &mut Peer, lun: u8) -> Option<(u8, u8, u8)> {
    peer.command_in(lun, &[0; 6], 0).sense_code()
}

fn write(peer: &mut Peer, lun: u8, lba: u32, byte: u8) -> Answer {
    peer.write_blocks(lun, lba, &[byte; BLOCK], BLOCK)
}

fn byte_at(peer: &mut Peer, lun: u8, lba: u32) -> u8 {
    let read = peer.read_blocks(lun, lba, 1, 512);
    assert_eq!(read.status, GOOD, "{read:?}");
    read.data[0]
}

fn image(arguments: &[&str]) -> Outcome {
    PROGRAMS.target(["image"].iter().chain(arguments).copied())
}

#[test]
fn every_format_grows_online() {
    let folder = Folder::new();
    let names = ["a.raw", "b.vhd", "c.vhd,fixed", "d.vhdx", "e.vhdx,fixed"];
    let disks: Vec<String> = names.iter().map(|name| format!("{},size=4M", folder.name(name))).collect();
    let target = serve(&disks);
    let mut peer = login(&target, 1);
    for lun in 0..5 {
        assert!(peer.is_ready(lun));
        assert_eq!(write(&mut peer, lun, 7, 0x5a).status, GOOD);
        let grown = PROGRAMS.ctl(&target, &["lun", "grow", &lun.to_string(), "8M"]);
        assert_eq!(grown["size"], 8 << 20, "{}", names[usize::from(lun)]);
        assert_eq!(sense(&mut peer, lun), Some((6, 0x2a, 9)), "CAPACITY DATA HAS CHANGED");
        assert_eq!((byte_at(&mut peer, lun, 7), byte_at(&mut peer, lun, 16383)), (0x5a, 0));
        assert_eq!(write(&mut peer, lun, 16383, 0xa5).status, GOOD);
        let reason = PROGRAMS.ctl_refused(&target, &["lun", "grow", &lun.to_string(), "4M"]);
        assert!(reason.contains("only grow"), "{reason}");
    }
    drop(peer);
    target.stop();
    for name in names {
        let path = folder.name(name.split(',').next().unwrap());
        assert!(image(&["check", &path]).success(), "{name}");
    }
    let again: Vec<String> = names.iter().map(|name| folder.name(name.split(',').next().unwrap())).collect();
    let target = serve(&again);
    let mut peer = login(&target, 1);
    for lun in 0..5 {
        assert!(peer.is_ready(lun));
        assert_eq!((byte_at(&mut peer, lun, 7), byte_at(&mut peer, lun, 16383)), (0x5a, 0xa5));
    }
    drop(peer);
    target.stop();
}

/// Writes an increasing counter to one block until `stop` is set. No write may fail.
fn write_counter(peer: &mut Peer, acknowledged: &AtomicU32, stop: &AtomicBool) {
    let mut number = 0u32;
    while !stop.load(Ordering::SeqCst) {
        number += 1;
        let data: Vec<u8> = number.to_le_bytes().repeat(BLOCK / 4);
        let written = peer.write_blocks(0, 9, &data, BLOCK);
        assert_eq!(written.status, GOOD, "write {number} failed: {written:?}");
        acknowledged.store(number, Ordering::SeqCst);
    }
}

/// Reads the counter that `write_counter` wrote from the image at `path`.
fn read_counter(folder: &Folder, path: &str) -> u32 {
    let raw = folder.name("number.raw");
    let converted = image(&["convert", path, &raw, "--format", "raw"]);
    assert!(converted.success(), "{converted}");
    let content = std::fs::read(&raw).unwrap();
    std::fs::remove_file(&raw).unwrap();
    let block = &content[9 * BLOCK..10 * BLOCK];
    let number = u32::from_le_bytes(block[..4].try_into().unwrap());
    assert!(block.chunks(4).all(|part| part == number.to_le_bytes()), "a torn write");
    number
}

#[test]
fn snapshot_under_load_is_consistent() {
    for format in ["vhdx", "vhd"] {
        let folder = Folder::new();
        let disk = folder.name(&format!("disk.{format}"));
        let target = serve(&[format!("{disk},size=8M")]);
        let (stop, acknowledged) = (AtomicBool::new(false), AtomicU32::new(0));
        let mut peer = login(&target, 1);
        assert!(peer.is_ready(0));
        let mut marks: Vec<(String, u32, u32)> = Vec::new();
        thread::scope(|scope| {
            let writer = scope.spawn(|| write_counter(&mut peer, &acknowledged, &stop));
            for _ in 0..3 {
                let seen = acknowledged.load(Ordering::SeqCst);
                while acknowledged.load(Ordering::SeqCst) < seen + 5 && !writer.is_finished() {
                    thread::yield_now();
                }
                let before = acknowledged.load(Ordering::SeqCst);
                let made = PROGRAMS.ctl(&target, &["lun", "snapshot", "0"]);
                let after = acknowledged.load(Ordering::SeqCst);
                marks.push((made["parent"].as_str().unwrap().to_owned(), before, after));
            }
            stop.store(true, Ordering::SeqCst);
            writer.join().unwrap();
        });
        let status = PROGRAMS.ctl(&target, &["status"]);
        assert_eq!(status["targets"][0]["luns"][0]["chain"], 4);
        // Flush and kill the server. Despite the snapshots, the image at the configured path must have the
        // last write.
        assert_eq!(peer.command_in(0, &[0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0], 0).status, GOOD);
        let last = acknowledged.load(Ordering::SeqCst);
        target.kill();
        for (parent, before, after) in &marks {
            let number = read_counter(&folder, parent);
            // One more write may have been in flight when `ctl` returned.
            assert!((*before..=after + 1).contains(&number), "{format}: {before} <= {number} <= {after} + 1");
        }
        let target = serve(std::slice::from_ref(&disk));
        target.stop();
        assert_eq!(read_counter(&folder, &disk), last);
        assert!(image(&["check", &disk]).success());
    }
}

#[test]
fn lun_keeps_working_after_failed_snapshot() {
    let folder = Folder::new();
    let target =
        serve(&[format!("{},size=4M", folder.name("a.vhdx")), format!("{},size=4M", folder.name("b.raw"))]);
    let mut peer = login(&target, 1);
    assert!(peer.is_ready(0) && peer.is_ready(1));
    assert_eq!(write(&mut peer, 0, 1, 0x11).status, GOOD);
    // The name is too long for the file system, which is detected only after the image is closed.
    let long = "n".repeat(300);
    let reason = PROGRAMS.ctl_refused(&target, &["lun", "snapshot", "0", "--name", &long]);
    assert!(reason.contains("long"), "{reason}");
    assert_eq!((sense(&mut peer, 0), byte_at(&mut peer, 0, 1)), (None, 0x11));
    assert_eq!(write(&mut peer, 0, 2, 0x22).status, GOOD);
    assert!(PROGRAMS.ctl_refused(&target, &["lun", "snapshot", "1"]).contains("raw image"));
    PROGRAMS.ctl(&target, &["lun", "snapshot", "0", "--name", "one"]);
    assert!(
        PROGRAMS.ctl_refused(&target, &["lun", "snapshot", "0", "--name", "one"]).contains("exists already")
    );
    assert_eq!((byte_at(&mut peer, 0, 1), byte_at(&mut peer, 0, 2)), (0x11, 0x22));
    drop(peer);
    target.stop();
}

#[test]
fn snapshot_grow_and_reset_are_refused_if_parent_is_missing() {
    for format in ["vhdx", "vhd"] {
        let folder = Folder::new();
        let target = serve(&[format!("{},size=4M", folder.name(&format!("a.{format}")))]);
        let mut peer = login(&target, 1);
        assert!(peer.is_ready(0));
        assert_eq!(write(&mut peer, 0, 1, 0x11).status, GOOD);
        PROGRAMS.ctl(&target, &["lun", "snapshot", "0", "--name", "gold"]);
        let (parent, moved) = (folder.name(&format!("a.gold.{format}")), folder.name("moved"));
        std::fs::rename(&parent, &moved).unwrap();
        for change in [&["snapshot", "0"] as &[&str], &["grow", "0", "8M"], &["reset", "0", "--force"]] {
            let reason = PROGRAMS.ctl_refused(&target, &[&["lun"], change].concat());
            assert!(reason.contains("a.gold") && reason.contains("nothing was changed"), "{reason}");
            assert_eq!((sense(&mut peer, 0), byte_at(&mut peer, 0, 1)), (None, 0x11), "{format}: {change:?}");
        }
        std::fs::rename(&moved, &parent).unwrap();
        assert_eq!(PROGRAMS.ctl(&target, &["status"])["targets"][0]["luns"][0]["size"], 4 << 20);
        PROGRAMS.ctl(&target, &["lun", "grow", "0", "8M"]);
        drop(peer);
        target.stop();
    }
}

#[test]
fn snapshot_and_reset_are_refused_if_image_was_replaced() {
    let folder = Folder::new();
    let (disk, restored) = (folder.name("a.vhdx"), folder.name("restored"));
    let target = serve(&[format!("{disk},size=4M")]);
    let mut peer = login(&target, 1);
    assert!(peer.is_ready(0));
    PROGRAMS.ctl(&target, &["lun", "snapshot", "0"]);
    std::fs::copy(&disk, &restored).unwrap();
    std::fs::rename(&restored, &disk).unwrap();
    assert_eq!(write(&mut peer, 0, 1, 0x11).status, GOOD);
    let there = std::fs::read(&disk).unwrap();
    for change in [&["lun", "snapshot", "0"][..], &["lun", "reset", "0", "--force"]] {
        let reason = PROGRAMS.ctl_refused(&target, change);
        assert!(reason.contains("replaced or removed while"), "{reason}");
        assert_eq!((sense(&mut peer, 0), byte_at(&mut peer, 0, 1)), (None, 0x11));
    }
    assert!(std::fs::read(&disk).unwrap() == there);
    PROGRAMS.ctl(&target, &["lun", "remove", "0", "--force"]);
    target.wait_for_log("the data that initiators wrote to it is lost");
    drop(peer);
    target.stop();
}

#[test]
fn server_exits_with_1_if_image_was_deleted() {
    let folder = Folder::new();
    let disk = folder.name("a.raw");
    let mut command = Command::new(PROGRAMS.target);
    command.args(["serve", "--listen", "127.0.0.1:0", "--disk", &format!("{disk},size=1M")]);
    let mut daemon = Daemon::start(&mut command);
    daemon.wait_for_output(|lines| lines.iter().any(|line| line == "Ctrl-C stops.").then_some(()));
    std::fs::remove_file(&disk).unwrap();
    daemon.signal(Signal::TERM);
    assert_eq!(daemon.wait(TIMEOUT).and_then(|status| status.code()), Some(1), "{daemon}");
    assert!(daemon.log().contains("a.raw: it was replaced or removed"), "{daemon}");
}

#[test]
fn stdout_write_error_fails_command() {
    let folder = Folder::new();
    let target = serve(&[format!("{},size=1M", folder.name("a.raw"))]);
    let socket = target.socket().to_owned();
    folder.write("b.raw", [0; 512]);
    let disk = folder.name("b.raw");
    for call in [
        &["ctl", "--json", "--socket", &socket, "status"][..],
        &["image", "info", &disk],
        &["generate", "completions", "bash"],
        &["serve", "--check", "--disk", &disk],
    ] {
        let mut command = Command::new("sh");
        command.args(["-c", "exec \"$0\" \"$@\" > /dev/full", PROGRAMS.target]).args(call);
        let outcome = lunkeep_tests::process::run(&mut command, TIMEOUT);
        assert_eq!(outcome.code(), Some(1), "{outcome}");
        assert!(outcome.stderr.contains("standard output: "), "{outcome}");
    }
    target.stop();
}

#[test]
fn ctl_lun_reset_reverts_to_parent_and_raises_unit_attention() {
    let folder = Folder::new();
    for (format, lun) in [("vhdx", "disk.vhdx"), ("vhd", "disk.vhd")] {
        let disk = folder.name(lun);
        let target = serve(&[format!("{disk},size=8M")]);
        let (mut peer, mut other) = (login(&target, 1), login(&target, 2));
        assert!(peer.is_ready(0) && other.is_ready(0));
        assert!(PROGRAMS.ctl_refused(&target, &["lun", "reset", "0"]).contains("not a differencing disk"));
        assert_eq!(write(&mut peer, 0, 3, 0x33).status, GOOD);
        PROGRAMS.ctl(&target, &["lun", "snapshot", "0", "--name", "gold"]);
        for round in 0..3 {
            assert_eq!(write(&mut peer, 0, 3, 0x44 + round).status, GOOD);
            assert_eq!(write(&mut peer, 0, 4, 0x55).status, GOOD);
            PROGRAMS.ctl(&target, &["lun", "reset", "0", "--force"]);
            for peer in [&mut peer, &mut other] {
                assert_eq!(sense(peer, 0), Some((6, 0x28, 0)), "{format}: the medium may have changed");
                assert_eq!((byte_at(peer, 0, 3), byte_at(peer, 0, 4)), (0x33, 0));
            }
        }
        assert_eq!(peer.command_in(0, &[0x16, 0, 0, 0, 0, 0], 0).status, GOOD, "RESERVE(6)");
        assert!(PROGRAMS.ctl_refused(&target, &["lun", "reset", "0"]).contains("reserved"));
        PROGRAMS.ctl(&target, &["lun", "reset", "0", "--force"]);
        // A LUN that has grown keeps its new size after `lun reset`.
        PROGRAMS.ctl(&target, &["lun", "grow", "0", "12M"]);
        assert_eq!(PROGRAMS.ctl(&target, &["lun", "reset", "0", "--force"])["size"], 12 << 20, "{format}");
        drop((peer, other));
        target.stop();
        assert!(image(&["check", &disk]).success());
    }
}

#[test]
fn readded_lun_keeps_identity() {
    let folder = Folder::new();
    let target =
        serve(&[format!("{},size=4M", folder.name("a.vhdx")), format!("{},size=4M", folder.name("b.vhdx"))]);
    let path = folder.name("b.vhdx");
    let mut peer = login(&target, 1);
    assert!(peer.is_ready(0) && peer.is_ready(1));
    assert_eq!(write(&mut peer, 1, 0, 0x77).status, GOOD);
    let before = PROGRAMS.ctl(&target, &["status"])["targets"][0]["luns"][1].clone();
    assert!(image(&["resize", &path, "--size", "8M"]).stderr.contains("in use"));
    assert_eq!(PROGRAMS.ctl(&target, &["lun", "remove", "1", "--force"])["closed"], true);
    assert_eq!(sense(&mut peer, 1), Some((5, 0x25, 0)));
    assert_eq!(sense(&mut peer, 0), Some((6, 0x3f, 0x0e)));
    let resized = image(&["resize", &path, "--size", "8M"]);
    assert!(resized.success(), "{resized}");
    let iqn = target.iqn();
    PROGRAMS.ctl(&target, &["lun", "add", "--target", &iqn, "--number", "1", &path]);
    assert_eq!(sense(&mut peer, 1), Some((6, 0x29, 0)));
    while sense(&mut peer, 1).is_some() {}
    assert_eq!(byte_at(&mut peer, 1, 0), 0x77);
    let after = PROGRAMS.ctl(&target, &["status"])["targets"][0]["luns"][1].clone();
    for member in ["serial", "naa", "path"] {
        assert_eq!(after[member], before[member], "{member}");
    }
    assert_eq!(after["size"], 8 << 20);
    assert!(PROGRAMS.ctl_refused(&target, &["lun", "add", &path]).contains("is already the image of LUN"));
    assert!(
        PROGRAMS.ctl_refused(&target, &["lun", "add", &folder.name("no.vhdx")]).contains("does not exist")
    );
    assert!(PROGRAMS.ctl_refused(&target, &["lun", "remove", "9"]).contains("no LUN 9"));
    drop(peer);
    target.stop();
}

#[test]
fn eject_and_insert_change_medium() {
    let folder = Folder::new();
    let other = folder.name("other.raw");
    std::fs::write(&other, [0x99; 1 << 20]).unwrap();
    let target = serve(&[format!("{},size=4M,removable", folder.name("a.vhdx"))]);
    let mut peer = login(&target, 1);
    assert!(peer.is_ready(0));
    assert_eq!(write(&mut peer, 0, 0, 0x12).status, GOOD);
    assert!(PROGRAMS.ctl_refused(&target, &["lun", "insert", "0", &other]).contains("not ejected"));
    PROGRAMS.ctl(&target, &["lun", "eject", "0", "--force"]);
    assert_eq!(sense(&mut peer, 0), Some((2, 0x3a, 0)));
    PROGRAMS.ctl(&target, &["lun", "insert", "0", &other]);
    assert_eq!(sense(&mut peer, 0), Some((6, 0x28, 0)));
    while sense(&mut peer, 0).is_some() {}
    assert_eq!(byte_at(&mut peer, 0, 2047), 0x99);
    assert!(image(&["check", &folder.name("a.vhdx")]).success(), "the ejected image is free");
    PROGRAMS.ctl(&target, &["lun", "eject", "0"]);
    PROGRAMS.ctl(&target, &["lun", "insert", "0", &folder.name("a.vhdx")]);
    while sense(&mut peer, 0).is_some() {}
    assert_eq!(byte_at(&mut peer, 0, 0), 0x12);
    drop(peer);
    target.stop();
}

#[test]
fn reinserting_medium_applies_new_options() {
    let folder = Folder::new();
    let disk = folder.name("a.vhdx");
    let target = serve(&[format!("{disk},size=4M,removable")]);
    let mut peer = login(&target, 1);
    assert!(peer.is_ready(0));
    assert_eq!(write(&mut peer, 0, 0, 0x12).status, GOOD);
    let insert = ["lun", "insert", "0", &disk];
    PROGRAMS.ctl(&target, &["lun", "eject", "0", "--force"]);
    PROGRAMS.ctl(&target, &[&insert[..], &["--read-only"]].concat());
    while sense(&mut peer, 0).is_some() {}
    assert_eq!(write(&mut peer, 0, 0, 0x13).sense_code(), Some((7, 0x27, 0)), "WRITE PROTECTED");
    PROGRAMS.ctl(&target, &["lun", "eject", "0"]);
    let reason = PROGRAMS.ctl_refused(&target, &[&insert[..], &["--sector-size", "4096"]].concat());
    assert!(reason.contains("has blocks of 512 bytes"), "{reason}");
    PROGRAMS.ctl(&target, &["lun", "insert", "0"]);
    while sense(&mut peer, 0).is_some() {}
    assert_eq!(write(&mut peer, 0, 0, 0x13).sense_code(), Some((7, 0x27, 0)), "the same again");
    PROGRAMS.ctl(&target, &["lun", "eject", "0"]);
    PROGRAMS.ctl(&target, &insert);
    while sense(&mut peer, 0).is_some() {}
    assert_eq!(byte_at(&mut peer, 0, 0), 0x12);
    assert_eq!(write(&mut peer, 0, 0, 0x13).status, GOOD);
    drop(peer);
    target.stop();
}

#[test]
fn reinserting_medium_requires_path_if_file_was_replaced() {
    let folder = Folder::new();
    let (disk, new) = (folder.name("a.raw"), folder.write("new.raw", vec![0x99; 1 << 20]));
    let target = serve(&[format!("{disk},size=1M,removable")]);
    let mut peer = login(&target, 1);
    assert!(peer.is_ready(0));
    assert_eq!(write(&mut peer, 0, 0, 0x12).status, GOOD);
    PROGRAMS.ctl(&target, &["lun", "eject", "0", "--force"]);
    std::fs::rename(new, &disk).unwrap();
    let reason = PROGRAMS.ctl_refused(&target, &["lun", "insert", "0"]);
    assert!(reason.contains("give its path"), "{reason}");
    PROGRAMS.ctl(&target, &["lun", "insert", "0", &disk]);
    while sense(&mut peer, 0).is_some() {}
    assert_eq!(byte_at(&mut peer, 0, 0), 0x99);
    assert_eq!(write(&mut peer, 0, 0, 0x13).status, GOOD);
    drop(peer);
    target.stop();
    assert_eq!(std::fs::read(&disk).unwrap()[..=BLOCK], [&[0x13; BLOCK][..], &[0x99]].concat());
}

#[test]
fn image_with_reservation_cannot_be_inserted_as_writable_medium() {
    for more in [&[][..], &["--no-force-aptpl"]] {
        let folder = Folder::new();
        let disk = folder.name("b.raw");
        let disks = [format!("{},size=1M,removable", folder.name("a.raw")), format!("{disk},size=1M")];
        let disks = disks.iter().flat_map(|disk| ["--disk", disk]);
        let target = Target::serve(PROGRAMS, disks.chain(more.iter().copied()));
        let mut holder = login(&target, 1);
        assert!(holder.is_ready(1));
        assert_eq!([holder.reserve_out(1, 0, 0, 0xa, 0), holder.reserve_out(1, 1, 0xa, 0, 0)], [GOOD; 2]);
        PROGRAMS.ctl(&target, &["lun", "remove", "1"]);
        PROGRAMS.ctl(&target, &["lun", "eject", "0"]);
        let insert = ["lun", "insert", "0", &disk];
        let reason = PROGRAMS.ctl_refused(&target, &insert);
        assert!(reason.contains("as a separate LUN"), "{reason}");
        PROGRAMS.ctl(&target, &[&insert[..], &["--read-only"]].concat());
        PROGRAMS.ctl(&target, &["lun", "eject", "0"]);
        let reason = PROGRAMS.ctl_refused(&target, &insert);
        assert!(reason.contains("as a separate LUN"), "{reason}");
        drop(holder);
        target.stop();
    }
}

#[test]
fn lun_stays_read_only_after_medium_change() {
    let folder = Folder::new();
    let disk = folder.write("a.raw", vec![0; 1 << 20]).to_str().unwrap().to_owned();
    let other = folder.write("other.raw", vec![0; 1 << 20]).to_str().unwrap().to_owned();
    let target = serve(&[format!("{disk},ro,removable")]);
    let mut peer = login(&target, 1);
    for medium in [&disk, &other] {
        PROGRAMS.ctl(&target, &["lun", "eject", "0"]);
        PROGRAMS.ctl(&target, &["lun", "insert", "0", medium]);
        while sense(&mut peer, 0).is_some() {}
        assert_eq!(write(&mut peer, 0, 0, 1).sense_code(), Some((7, 0x27, 0)), "WRITE PROTECTED");
    }
    peer.logout();
    PROGRAMS.ctl(&target, &["lun", "remove", "0"]);
    PROGRAMS.ctl(&target, &["lun", "add", &disk]);
    let mut peer = login(&target, 1);
    assert!(peer.is_ready(0));
    assert_eq!(write(&mut peer, 0, 0, 1).status, GOOD);
    drop(peer);
    target.stop();
}

#[test]
fn target_removal_requests_logout() {
    let folder = Folder::new();
    let target = serve(&[format!("{},size=4M", folder.name("a.vhdx"))]);
    let name = "iqn.2026-11.org.example:late";
    let disk = format!("{},size=4M", folder.name("late.vhdx"));
    PROGRAMS.ctl(&target, &["target", "add", name, "--disk", &disk]);
    assert!(
        PROGRAMS.ctl_refused(&target, &["target", "add", name, "--disk", &disk]).contains("exists already")
    );
    let mut peer = Peer::login(target.portal(), name, 1);
    assert!(peer.is_ready(0));
    assert_eq!(write(&mut peer, 0, 0, 1).status, GOOD);
    let sessions = PROGRAMS.ctl(&target, &["session", "list"])["sessions"].clone();
    assert_eq!((&sessions[0]["target"], &sessions[0]["luns"]), (&name.into(), &serde_json::json!([0])));
    let session = sessions[0]["session"].to_string();
    let gone = PROGRAMS.ctl(&target, &["session", "logout", &session, "--within", "0"]);
    assert_eq!((&gone["obeyed"], &gone["dropped"]), (&0.into(), &1.into()));
    let told: Vec<_> = peer.until_closed().into_iter().map(|frame| (frame.opcode(), frame.bhs[36])).collect();
    assert_eq!(told, [(opcode::ASYNC_MESSAGE, 1), (opcode::ASYNC_MESSAGE, 3)]);
    let mut peer = Peer::login(target.portal(), name, 1);
    assert!(peer.is_ready(0));
    let removed = PROGRAMS.ctl(&target, &["target", "remove", name, "--within", "0", "--force"]);
    assert_eq!(removed["sessions"]["dropped"], 1);
    assert!(image(&["check", &folder.name("late.vhdx")]).success());
    let refused = Peer::login_with(target.portal(), name, 1, &[]).map(drop).unwrap_err();
    assert_eq!((refused.class, refused.detail), (2, 4));
    PROGRAMS.ctl(&target, &["target", "add", name, "--disk", &folder.name("late.vhdx")]);
    let mut peer = Peer::login(target.portal(), name, 1);
    assert!(peer.is_ready(0));
    assert_eq!(byte_at(&mut peer, 0, 0), 1);
    drop(peer);
    target.stop();
}

#[test]
fn control_socket_is_private_and_reusable() {
    let folder = Folder::new();
    let disk = format!("{},size=1M", folder.name("a.raw"));
    let first = serve(std::slice::from_ref(&disk));
    let socket = first.socket().to_owned();
    assert_eq!(std::fs::metadata(&socket).unwrap().permissions().mode() & 0o7777, 0o600);
    let other = format!("{},size=1M", folder.name("b.raw"));
    let error =
        PROGRAMS.refused(&["serve", "--disk", &other, "--listen", "127.0.0.1:0", "--control", &socket], 1);
    assert!(error.contains("another server is using"), "{error}");
    first.kill();
    assert_eq!(PROGRAMS.target(["ctl", "--socket", &socket, "status"]).code(), Some(4));
    let second = serve(std::slice::from_ref(&disk));
    let by_image = PROGRAMS.target(["ctl", "--image", &folder.name("a.raw"), "status"]);
    assert!(by_image.stdout.contains("a.raw"), "{by_image}");
    second.stop();
    assert!(!Path::new(&socket).exists());
    let none = Target::serve(PROGRAMS, ["--disk", &disk, "--no-control"]);
    assert_eq!(none.document()["control"], Value::Null);
    none.stop();
    assert_eq!(PROGRAMS.target(["ctl", "status"]).code(), Some(2), "no server specified");
}

#[test]
fn check_accepts_new_state_directory_without_luns() {
    let folder = Folder::new();
    let state = folder.name("new/state");
    PROGRAMS.target(["serve", "--check", "--state", &state]).expect_success();
    assert!(!folder.file("new").exists());
    let target = Target::serve(PROGRAMS, ["--state", &state]);
    assert_eq!(target.socket(), format!("{state}/control.sock"));
}

#[test]
fn control_socket_never_replaces_or_deletes_other_files() {
    let folder = Folder::new();
    let disk = folder.name("a.raw");
    folder.write("a.raw", [7; 512]);
    for name in ["a.raw", "missing/c.sock", &"x".repeat(120), "."] {
        let call = ["serve", "--disk", &disk, "--listen", "127.0.0.1:0", "--control", &folder.name(name)];
        for error in [PROGRAMS.refused(&call, 1), PROGRAMS.refused(&[&call[..], &["--check"]].concat(), 1)] {
            assert!(error.contains("cannot create the control socket"), "{error}");
        }
    }
    assert_eq!(std::fs::read(&disk).unwrap(), [7; 512]);
    // On exit, the server does not remove a file that has replaced its socket.
    let socket = folder.name("state/c.sock");
    let serve = ["--disk", &disk, "--state", &folder.name("state"), "--control", &socket];
    for new_state in [&serve[..], &["--disk", &disk, "--state", &folder.name("not-there-yet")]] {
        let checked = PROGRAMS.target(["serve", "--check"].iter().chain(new_state));
        assert!(
            checked.success(),
            "`--check` must accept a state directory that does not exist yet: {checked}"
        );
    }
    let target = Target::serve(PROGRAMS, serve);
    std::fs::remove_file(&socket).unwrap();
    std::fs::write(&socket, "mine").unwrap();
    target.stop();
    assert_eq!(std::fs::read(&socket).unwrap(), b"mine");
}

/// Sends raw bytes to the control socket, and returns the response.
fn exchange(target: &Target, request: &[u8]) -> String {
    let mut stream = UnixStream::connect(target.socket()).unwrap();
    // The server may reject the request and close before it is fully written.
    let _ = stream.write_all(request);
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer);
    String::from_utf8_lossy(&answer).into_owned()
}

#[test]
fn malformed_requests_get_errors() {
    let folder = Folder::new();
    let mut target = serve(&[format!("{},size=1M", folder.name("a.raw"))]);
    let post = |path: &str, body: &str| {
        let head = format!(
            "POST {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        format!("{head}{body}").into_bytes()
    };
    let cases: [(Vec<u8>, &str); 8] = [
        (b"GET /v1/nothing HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".to_vec(), " 404 "),
        (b"DELETE /v1/status HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".to_vec(), " 405 "),
        (post("/v1/luns/remove", "{"), " 400 "),
        (post("/v1/luns/remove", "{\"lun\": \"0\", \"more\": 1}"), " 400 "),
        (post("/v1/luns/grow", "{\"lun\": \"x\", \"size\": 1}"), " 400 "),
        (post("/v1/luns", "{\"path\": \"relative.raw\"}"), " 400 "),
        (post("/v1/luns", &format!("{{\"path\": \"/{}\"}}", "x".repeat(1 << 20))), " 413 "),
        (b"\x00\x01\x02 not HTTP at all\r\n\r\n".to_vec(), ""),
    ];
    for (request, status) in cases {
        let answer = exchange(&target, &request);
        let first = answer.lines().next().unwrap_or_default().to_owned();
        assert!(first.contains(status), "{first:?} is not{status}");
        target.assert_healthy();
    }
    let idle: Vec<_> = (0..40).map(|_| UnixStream::connect(target.socket()).unwrap()).collect();
    drop(idle);
    while !PROGRAMS.try_ctl(&target, &["status"]).success() {}
    target.stop();
}

#[test]
fn login_redirect_can_be_set_by_config_file_and_ctl() {
    let folder = Folder::new();
    let iqn = "iqn.2026-11.org.example:moved";
    let there = Target::serve(
        PROGRAMS,
        ["--disk", &format!("{},size=1M,serial=THERE", folder.name("there.raw")), "--iqn", iqn],
    );
    let config = folder.write(
        "here.toml",
        format!(
            "state = \"state\"\n[[portal]]\nlisten = \"127.0.0.1:0\"\n[[target]]\nname = \"{iqn}\"\n\
             lun = [{{ path = \"here.raw\", size = \"1M\", serial = \"HERE\" }}]\n\
             redirect = {{ to = \"{}\" }}\n",
            there.portal()
        ),
    );
    let here = Target::configured(PROGRAMS, &config, &[]);
    let url = format!("iscsi://{}/{iqn}/0", here.portal());
    let serial = || PROGRAMS.info(&folder, &url, &[])["device"]["serial"].clone();
    assert_eq!(serial(), "THERE");
    let off = PROGRAMS.ctl(&here, &["target", "redirect", iqn, "--off"]);
    assert_eq!(off["redirect"], Value::Null);
    assert_eq!(serial(), "HERE");
    let to = there.portal().to_string();
    PROGRAMS.ctl(&here, &["target", "redirect", iqn, "--to", &to, "--permanent"]);
    assert_eq!(serial(), "THERE");
    assert_eq!(PROGRAMS.ctl(&here, &["status"])["targets"][0]["redirect"]["to"], to);
    here.stop();
    there.stop();
}
