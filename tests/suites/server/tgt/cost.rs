//! The work of adding a LUN, counted in system calls and in the bytes that they move.

use std::fs;

use lunkeep_tests::foreign;
use lunkeep_tests::process::{Daemon, TIMEOUT};

use super::rig::Rig;

/// The calls that `tgt-admin` makes for a target with one LUN.
fn add(rig: &Rig, number: u32) {
    rig.disk(&format!("{number}.img"));
    rig.ok(&format!("-m target -o new -t {number} -T iqn.t{number}"));
    rig.ok(&format!("-m lu -o new -t {number} -l 1 -b {number}.img"));
    rig.ok(&format!("-m lu -o update -t {number} -l 1 --params scsi_sn={number}"));
    rig.ok(&format!("-m target -o bind -t {number} -I ALL"));
}

/// The file system calls that the daemon makes to add target `number`, and the bytes that it sends on sockets.
fn work(rig: &Rig, number: u32) -> (usize, usize) {
    let (trace, pid) = (rig.folder.file("trace"), rig.pid().to_string());
    let mut strace = foreign::command("strace");
    strace.args(["-f", "-s0", "-etrace=%file,%stat,%fstat,writev,sendto", "-p", &pid, "-o"]).arg(&trace);
    let mut strace = Daemon::start(&mut strace);
    strace.wait_for_log("attached");
    add(rig, number);
    strace.interrupt(TIMEOUT).unwrap();
    let trace = fs::read_to_string(trace).unwrap();
    let (sends, others): (Vec<_>, Vec<_>) = trace
        .lines()
        .filter(|line| !line.ends_with("<unfinished ...>"))
        .partition(|line| line.contains("writev") || line.contains("sendto"));
    (others.len(), sends.iter().filter_map(|line| line.rsplit_once("= ")?.1.parse::<usize>().ok()).sum())
}

#[test]
#[ignore = "system tier"]
fn adding_a_lun_takes_no_work_for_each_served_lun() {
    if !foreign::available(&["strace"]) {
        return;
    }
    let rig = Rig::ours();
    // Take the least, because the health monitor checks every file once a second.
    let least = |first| (first..first + 5).map(|number| work(&rig, number)).min().unwrap();
    let few = least(1);
    (6..40).for_each(|number| add(&rig, number));
    let many = least(40);
    assert!(few.0 > 0 && few.1 > 0, "{few:?}");
    assert!(many.0 < few.0 + 20 && many.1 < few.1 + 200, "{few:?} with few LUNs, {many:?} with 40");
}
