//! LUNs behind NBD: qcow2, VMDK and VDI images through a supervised `qemu-nbd`, and exports of other servers.

mod cached;
mod clusters;
mod exports;
mod failures;
mod formats;
mod hosts;
mod kills;
mod protocol;
mod refusals;
mod restarts;
mod tasks;

use std::fs;
use std::time::Duration;

use lunkeep_tests::probe::*;
use lunkeep_tests::process::{Daemon, Outcome, TIMEOUT, run, wait_until};
use lunkeep_tests::random::Random;
use lunkeep_tests::target::{Folder, Programs, Target};
use lunkeep_tests::wire::{Answer, Peer};
use lunkeep_tests::{foreign, programs};
use rustix::process::{Pid, Signal, kill_process};

const PROGRAMS: Programs = programs!();
const MIB: usize = 1 << 20;
const CONFLICT: u8 = 0x18;

fn has_qemu() -> bool {
    foreign::available(&["qemu-img", "qemu-io", "qemu-nbd"])
}

/// Runs one of QEMU's tools in `folder`.
fn qemu(folder: &Folder, line: &str) -> Outcome {
    let mut words = line.split(' ');
    let mut command = foreign::command(words.next().unwrap());
    run(command.args(words).current_dir(folder.path()), TIMEOUT)
}

/// Creates an empty image, whose extension is its format, and returns its path.
fn create(folder: &Folder, name: &str, size: &str) -> String {
    let format = name.rsplit('.').next().unwrap();
    qemu(folder, &format!("qemu-img create -f {format} {name} {size}")).expect_success();
    folder.name(name)
}

/// Reads the whole content of an image with `qemu-img`.
fn content_of(folder: &Folder, name: &str) -> Vec<u8> {
    qemu(folder, &format!("qemu-img convert -O raw {name} content.bin")).expect_success();
    fs::read(folder.file("content.bin")).unwrap()
}

/// 8 MiB of data with a hole in the middle.
fn sample() -> Vec<u8> {
    let mut disk = vec![0; 8 * MIB];
    Random::new(7).fill(&mut disk[..2 * MIB]);
    disk[7 * MIB..].fill(0x5a);
    disk
}

fn read_all(peer: &mut Peer, len: usize) -> Vec<u8> {
    let read = |at: usize| {
        let answer = peer.read16(0, at as u64 / 512, 2048, 512);
        assert_eq!(sense(&answer), None, "at {at}");
        answer.data
    };
    (0..len).step_by(MIB).map(read).collect::<Vec<_>>().concat()
}

/// Runs `serve`, asserts that it fails, and returns the error message.
#[track_caller]
fn refusal(arguments: &[&str]) -> String {
    PROGRAMS.target(["serve", "--listen", "127.0.0.1:0"].iter().chain(arguments)).expect_failure()
}

/// The only QEMU process of `target`.
fn qemu_of(target: &mut Target) -> Pid {
    let parent = format!("\nPPid:\t{}\n", target.daemon().id());
    let processes = fs::read_dir("/proc").unwrap().flatten();
    let children = processes
        .filter(|it| fs::read_to_string(it.path().join("status")).is_ok_and(|it| it.contains(&parent)));
    let children: Vec<i32> = children.filter_map(|it| it.file_name().to_str()?.parse().ok()).collect();
    assert_eq!(children.len(), 1, "{children:?}");
    Pid::from_raw(children[0]).unwrap()
}

/// Waits until the process is gone or a zombie, since an orphan may never be reaped.
fn wait_for_exit(process: Pid) {
    let status = format!("/proc/{}/status", process.as_raw_nonzero());
    wait_until("QEMU has exited", || {
        fs::read_to_string(&status)
            .map_or(true, |it| it.contains("State:\tZ") && it.contains("Threads:\t1\n"))
    });
}

fn login(target: &Target, isid: u16) -> Peer {
    let mut peer = Peer::login(target.portal(), &target.iqn(), isid);
    assert!((0..5).any(|_| peer.command_in(0, &[0; 6], 0).status != 2));
    peer
}

/// PERSISTENT RESERVE OUT with APTPL and the type Write Exclusive, Registrants Only.
fn try_reserve_out(peer: &mut Peer, action: u8, key: u64, other: u64) -> Answer {
    let list = [&key.to_be_bytes()[..], &other.to_be_bytes(), &[0, 0, 0, 0, 1, 0, 0, 0]].concat();
    peer.command_out(0, &[0x5f, action, 5, 0, 0, 0, 0, 0, 24, 0], &list)
}

#[track_caller]
fn reserve_out(peer: &mut Peer, action: u8, key: u64, other: u64) {
    let answer = try_reserve_out(peer, action, key, other);
    assert_eq!((answer.status, answer.sense_code()), (0, None), "service action {action}");
}

const RESERVE: u8 = 1;
const PREEMPT_AND_ABORT: u8 = 5;
const REGISTER: u8 = 6;

/// Sends a write of 4 KiB without waiting for its status.
fn send_write(peer: &mut Peer, lba: u32, data: &[u8; 4096]) {
    let command = peer.command_frame(0, &lunkeep_tests::wire::rw10(0x2a, lba, 8), 0xa1, 4096);
    peer.send(&command);
    if let Some(r2t) = peer.receive() {
        peer.give(&r2t, data);
    }
}
