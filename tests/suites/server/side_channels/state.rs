//! Reservation commands when file descriptors or disk space run out, or when the state directory hangs.

use std::fs::File;
use std::io::Write as _;
use std::net::TcpStream;
use std::path::PathBuf;

use lunkeep_tests::mount::Mount;
use lunkeep_tests::{foreign, report};
use rustix::process::{Pid, Resource, Rlimit, prlimit};

use super::*;

fn state_file(target: &Target, name: &str) -> PathBuf {
    Path::new(target.document()["targets"][0]["luns"][0]["state"].as_str().unwrap()).join(name)
}

#[test]
fn idle_connections_cannot_exhaust_descriptors() {
    let folder = Folder::new();
    let target = serve(&folder, &folder.file("state"), 60, "ulimit -n 128");
    let (mut holder, mut other) = two_nodes(&target);
    let _idle: Vec<_> = (0..300).map(|_| TcpStream::connect(target.portal()).unwrap()).collect();
    // A new login must succeed although it is queued behind all the idle connections.
    assert_eq!(write(&mut login(&target, 3)), CONFLICT);
    assert_fences(&mut holder, &mut other);
    PROGRAMS.ctl(&target, &["status"]);
}

#[test]
fn fencing_works_without_free_descriptors() {
    let folder = Folder::new();
    let mut target = serve(&folder, &folder.file("state"), 60, "");
    let (mut holder, mut other) = two_nodes(&target);
    let id = target.daemon().id();
    let lowest_free = (0..).find(|fd| std::fs::read_link(format!("/proc/{id}/fd/{fd}")).is_err());
    let limit = Rlimit { current: lowest_free, maximum: lowest_free };
    prlimit(Pid::from_raw(id.try_into().unwrap()), Resource::Nofile, limit).unwrap();
    // The server keeps a few file descriptors in reserve. Send more commands than that, to check that the
    // reserve is not used up.
    for _ in 0..12 {
        assert_eq!(reserve_out(&mut holder, REGISTER, 0, 1).status, GOOD);
    }
    assert_fences(&mut holder, &mut other);
}

#[test]
fn reservation_change_has_no_effect_if_saving_it_times_out() {
    let folder = Folder::new();
    let target = serve(&folder, &folder.file("state"), 3, "");
    let (mut holder, mut other) = two_nodes(&target);
    let (record, spare) =
        (state_file(&target, "reservations.json"), state_file(&target, "reservations.json.new"));
    let before = std::fs::read(&record).unwrap();
    // Opening the FIFO blocks until its other end is opened.
    mkfifo(&spare);
    assert_eq!(reserve_out(&mut other, CLEAR, 2, 0).sense_code(), Some((4, 0x44, 0)));
    assert_eq!(reserve_out(&mut other, PREEMPT_AND_ABORT, 2, 1).sense_code(), Some((4, 0x44, 0)));
    assert_eq!((write(&mut holder), write(&mut login(&target, 3))), (GOOD, CONFLICT));

    let other_end = File::options().write(true).open(&spare).unwrap();
    std::fs::rename(folder.write("empty", ""), &spare).unwrap();
    drop(other_end);
    target.wait_for_log("responds again");
    assert!(std::fs::read(&record).unwrap() == before, "the reservation file was modified");
    target.kill();
    let target = serve(&folder, &folder.file("state"), 60, "");
    assert_eq!(write(&mut login(&target, 3)), CONFLICT);
    assert_fences(&mut login(&target, 1), &mut login(&target, 2));
}

#[test]
fn hung_audit_log_does_not_block_fencing_or_lose_entries() {
    let folder = Folder::new();
    let target = serve(&folder, &folder.file("state"), 60, "");
    let (mut holder, mut other) = two_nodes(&target);
    let trail = state_file(&target, "reservations.jsonl");
    mkfifo(&trail);
    assert_fences(&mut holder, &mut other);
    assert_eq!(reserve_out(&mut other, CLEAR, 2, 0).status, GOOD);
    let lines = std::io::BufReader::new(File::options().read(true).write(true).open(&trail).unwrap());
    let lines: Vec<_> = std::io::BufRead::lines(lines).take(2).map(Result::unwrap).collect();
    assert!(lines[0].contains("PREEMPT") && lines[1].contains("CLEAR"), "{lines:?}");
}

/// A small file system of the given kind.
fn mount(folder: &Folder, kind: &str) -> Option<Mount> {
    if kind == "tmpfs" {
        return Mount::tmpfs(folder, "1M");
    }
    let (mkfs, backing) = (format!("mkfs.{kind}"), folder.name("fs"));
    if !foreign::available(&[&mkfs]) {
        return None;
    }
    File::create(&backing).unwrap().set_len(if kind == "ext4" { 8 << 20 } else { 300 << 20 }).unwrap();
    run(foreign::command(&mkfs).args(["-q", &backing]), TIMEOUT).expect_success();
    Mount::new(folder.file("mount"), &["-o", "loop", &backing])
}

fn fill(mount: &Mount) {
    let mut filler = File::create(mount.name("filler")).unwrap();
    for size in [1 << 20, 4096, 4096, 512] {
        let block = vec![1; size];
        while filler.write_all(&block).is_ok() {}
        drop(filler.sync_all());
    }
}

#[test]
#[ignore = "system tier"]
fn reservations_work_on_full_disk() {
    let large = if report::long_tier() { &["xfs", "btrfs"][..] } else { &[] };
    for kind in ["tmpfs", "ext4"].iter().chain(large) {
        let folder = Folder::new();
        let Some(mount) = mount(&folder, kind) else { continue };
        let target = serve(&folder, Path::new(&mount.name("state")), 60, "");
        fill(&mount);
        let (mut holder, mut other) = two_nodes(&target);
        // Fill any space that the reservation commands in `two_nodes` have freed.
        let more = File::options().append(true).open(mount.name("filler"));
        assert!(more.unwrap().write_all(&vec![1; 16 << 20]).is_err(), "{kind} is not full");
        assert_fences(&mut holder, &mut other);
        target.kill();
    }
}
