//! Features of our `tgtd` that tgt lacks, and its interaction with the rest of Lunkeep.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _, chown};
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};

use lunkeep_tests::process::{Outcome, TIMEOUT, run, wait_for_end_of};
use lunkeep_tests::report::skip;
use lunkeep_tests::wire::{Peer, rw10};
use lunkeep_tests::{foreign, programs};
use rustix::process::{Pid, Signal, geteuid, kill_process};

use super::rig::{Rig, TARGET, has_write_cache};

const NOBODY: u32 = 65534;

pub(super) fn node(rig: &Rig, name: &str) -> Peer {
    let mut peer = rig.login(&format!("iqn.2026-11.org.example:{name}")).unwrap();
    peer.is_ready(1);
    peer
}

/// Node a takes a Write Exclusive reservation on LUN 1, without APTPL.
pub(super) fn reserve(rig: &Rig) {
    let mut peer = node(rig, "a");
    for (action, kind, at) in [(0, 0, 15), (1, 1, 7)] {
        let mut keys = [0; 24];
        keys[at] = 0xa;
        assert_eq!(peer.command_out(1, &[0x5f, action, kind, 0, 0, 0, 0, 0, 24, 0], &keys).status, 0);
    }
    peer.logout();
}

/// Whether a write from node b gets RESERVATION CONFLICT. Writes zeros, so that a blank disk stays blank.
pub(super) fn is_fenced(rig: &Rig) -> bool {
    let mut peer = node(rig, "b");
    let status = peer.write_blocks(1, 9, &[0; 512], 512).status;
    peer.logout();
    assert!(matches!(status, 0 | 0x18), "status {status:#x}");
    status == 0x18
}

#[test]
fn reservation_persists_until_image_is_replaced_by_blank_file() {
    let mut rig = Rig::ours();
    rig.disk("disk");
    assert_eq!(rig.serve("disk"), "");
    assert!(!is_fenced(&rig));
    reserve(&rig);
    for params in ["scsi_id=other", "readonly=1", "readonly=0"] {
        rig.ok(&format!("-m lu -o update -t 1 -l 1 --params {params}"));
    }
    assert!(is_fenced(&rig));
    rig.start();
    assert!(rig.serve("disk").contains("keeps its persistent reservations"));
    assert!(is_fenced(&rig));

    let stays_fenced = |change: &dyn Fn()| {
        rig.ok("-m target -o delete -t 1");
        change();
        rig.serve("disk");
        is_fenced(&rig)
    };
    assert!(stays_fenced(&|| fill(&rig.disk("disk"))));
    assert!(!stays_fenced(&|| drop(rig.disk("disk"))));
    reserve(&rig);
    // Replace the image with a blank file, but keep the old file under another name. The node must stay
    // fenced, because the old file may be renamed back.
    assert!(stays_fenced(&|| {
        fs::rename(rig.folder.file("disk"), rig.folder.file("backup")).unwrap();
        rig.disk("disk");
    }));
}

/// A loop device that is detached when it is dropped.
pub(super) struct Loop(pub(super) String);

impl Loop {
    pub(super) fn attach(file: &Path) -> Option<Self> {
        Self::with(file, "")
    }

    pub(super) fn with(file: &Path, options: &str) -> Option<Self> {
        let options = ["--find", "--show"].into_iter().chain(options.split_whitespace());
        let attach = || run(foreign::command("losetup").args(options).arg(file), TIMEOUT);
        let attached = foreign::available(&["losetup"]).then(attach).filter(Outcome::success);
        attached.map(|attached| Self(attached.stdout.trim().into()))
    }
}

impl Drop for Loop {
    fn drop(&mut self) {
        run(foreign::command("losetup").args(["-d", &self.0]), TIMEOUT);
    }
}

/// Writes data to the disk at `path`, so that `tgtd` does not treat it as a new, blank disk.
pub(super) fn fill(path: &Path) {
    File::options().write(true).open(path).unwrap().write_all_at(b"x", 5 << 20).unwrap();
}

#[test]
fn lun_of_tgtd_is_not_converted() {
    let rig = Rig::ours();
    rig.disk("disk");
    rig.serve("@disk");
    let refusal = rig.try_ctl("lun convert 1 disk.vhdx").expect_failure();
    assert!(refusal.contains("is a tgtd"), "{refusal}");
    assert!(!rig.folder.file("disk.vhdx").exists());
}

#[test]
#[ignore = "system tier"]
fn fence_persists_when_block_device_path_changes() {
    let mut rig = Rig::ours();
    let disk = rig.disk("disk");
    fill(&disk);
    let files = [disk.clone(), disk, rig.disk("blank")];
    let [Some(first), Some(second), Some(blank)] = files.map(|file| Loop::attach(&file)) else {
        return skip("", "cannot attach loop devices");
    };
    std::os::unix::fs::symlink(&first.0, rig.folder.file("volume")).unwrap();
    rig.serve("@volume");
    rig.ok("-m lu -o update -t 1 -l 1 --params scsi_sn=1,readonly=1");
    rig.ok("-m lu -o update -t 1 -l 1 --params readonly=0");
    assert!(rig.ok("-m target -o show").contains(&format!("path: {}\n", rig.folder.name("volume"))));
    reserve(&rig);
    fs::remove_file(rig.folder.file("volume")).unwrap();
    for device in [&first, &second] {
        rig.start();
        assert!(rig.serve(&device.0).contains("keeps its persistent reservations"));
        assert!(is_fenced(&rig));
    }

    rig.start();
    assert_eq!(rig.serve(&blank.0), "");
    assert!(!is_fenced(&rig));
}

#[test]
fn lun_update_keeps_pending_commands_and_reservation() {
    let rig = Rig::ours();
    rig.disk("disk");
    rig.serve("disk");
    let update = |params: &str| rig.ok(&format!("-m lu -o update -t 1 -l 1 --params {params}"));
    let (mut peer, mut other) = (node(&rig, "a"), node(&rig, "b"));
    let write = |peer: &mut Peer| {
        peer.is_ready(1);
        peer.write_blocks(1, 9, &[7; 512], 512).sense_code()
    };
    assert_eq!(peer.command_in(1, &[0x16, 0, 0, 0, 0, 0], 0).status, 0);

    // A write that is waiting for its Data-Out must survive the LUN updates.
    let command = peer.command_frame(1, &rw10(0x2a, 0, 1), 0xa1, 512);
    peer.send(&command);
    let r2t = peer.expect(0x31);
    for params in ["vendor_id=other,scsi_sn=7,scsi_id=1,removable=1", "readonly=1", "readonly=0"] {
        update(params);
    }
    peer.give(&r2t, &[5; 512]);
    assert_eq!(peer.expect(0x21).word_at(0) & 0xffff, 0);
    assert_eq!(peer.command_in(1, &[0; 6], 0).sense_code().unwrap().0, 6);
    let inquiry = peer.command_in(1, &[0x12, 0, 0, 0, 36, 0], 36).data;
    assert_eq!((inquiry[1], &inquiry[8..16]), (0x80, &b"other   "[..]));
    assert_eq!(write(&mut peer), None);
    assert_eq!(peer.read_blocks(1, 0, 1, 512).data, [5; 512]);
    other.is_ready(1);
    assert_eq!(other.read_blocks(1, 0, 1, 512).status, 0x18, "the RESERVE(6) reservation was lost");

    update("readonly=1");
    assert_eq!(write(&mut peer), Some((7, 0x27, 0)));
    let mut page = peer.command_in(1, &[0x1a, 8, 0x0a, 0, 255, 0], 255).data;
    assert_eq!(page[2] & 0x80, 0x80, "WP");
    update("readonly=0");
    peer.is_ready(1);
    page[..5].copy_from_slice(&[0, 0, 0, 0, 0x0a]);
    page[8] |= 8; // SWP
    assert_eq!(peer.command_out(1, &[0x15, 0x10, 0, 0, 16, 0], &page).status, 0);
    update("vendor_id=third,mode_page=8:0:18:0x10:0:0xff:0xff:0:0:0xff:0xff:0xff:0xff:0x80:0x14:0:0:0:0:0:0");
    assert_eq!(write(&mut peer), Some((7, 0x27, 2)));
    assert!(!has_write_cache(&mut peer, 1));

    update("online=0");
    update("vendor_id=fourth");
    assert_eq!(write(&mut peer), Some((2, 0x3a, 0)));
    update("online=1,removable=0");
    assert!(peer.is_ready(1));
}

#[test]
#[ignore = "system tier"]
fn fence_persists_if_image_directory_is_not_writable() {
    if !geteuid().is_root() {
        return skip("", "needs root, to change the user");
    }
    let mut rig = Rig::new();
    // Link or copy the program, because other users may not have access to the build directory.
    let copy = rig.folder.file("lunkeep-target");
    fs::hard_link(programs!().target, &copy)
        .or_else(|_| fs::copy(programs!().target, &copy).map(drop))
        .unwrap();
    fs::create_dir(rig.folder.file("closed")).unwrap();
    for path in [rig.folder.path(), &rig.disk("closed/disk")] {
        chown(path, Some(NOBODY), None).unwrap();
    }
    let start = |rig: &mut Rig| {
        let mut tgtd = rig.command(&copy);
        tgtd.arg("tgtd")
            .uid(NOBODY)
            .gid(NOBODY)
            .env_remove("LUNKEEP_TGTD_STATE")
            .env_remove("XDG_STATE_HOME");
        tgtd.env("HOME", rig.folder.path());
        rig.start_with(tgtd);
        rig.serve("closed/disk");
    };
    start(&mut rig);
    reserve(&rig);
    assert!(rig.folder.file(".local/state/lunkeep-tgtd/luns").is_dir());
    // Make the image's directory writable. `tgtd` must keep using the state in `$HOME` rather than create new
    // state beside the image.
    fs::set_permissions(rig.folder.file("closed"), Permissions::from_mode(0o777)).unwrap();
    start(&mut rig);
    assert!(is_fenced(&rig));
    rig.disk("closed/other");
    rig.ok("-m lu -o new -t 1 -l 2 -b closed/other");
    assert!(rig.ok("-m target -o show").contains("Readonly: Yes"));
    rig.ok("-m lu -o delete -t 1 -l 1");
    fs::rename(rig.folder.file("closed"), rig.folder.file("moved")).unwrap();
    rig.ok("-m lu -o new -t 1 -l 1 -b moved/disk");
    assert!(is_fenced(&rig));
}

#[test]
fn lun_is_still_served_after_failed_update() {
    let rig = Rig::ours();
    let disk = rig.disk("disk");
    rig.disk("other");
    rig.serve("disk");
    rig.ok("-m lu -o new -t 1 -l 2 -b other --bsoflags sync");
    rig.ok("-m lu -o update -t 1 -l 1 --params scsi_sn=1");
    rig.ok("-m lu -o update -t 1 -l 2 --params scsi_id=abc");
    let before = rig.ok("-m target -o show");
    for (line, reason) in [
        ("-m lu -o update -t 1 -l 1 --params scsi_id=abc", "invalid request"),
        ("-m lu -o update -t 1 -l 1 --params vendor_id=x,lbppbe=16", "must be 0 to 15"),
        ("-m lu -o update -t 1 -l 1 --params path=other", "take it offline first"),
        ("-m lu -o new -t 1 -l 3 -b disk --blocksize 4096", "the same --blocksize"),
        ("-m lu -o new -t 1 -l 3 -b disk --bstype null", "bstype null"),
        ("-m lu -o new -t 1 -l 3 -b disk --blocksize 2048", "512 or 4096"),
        ("-m target -o bind -t 1 -I 192.0.2.7/24", "host bits"),
        ("-m target -o update -t 1 -n RedirectCallback -v x", "RedirectCallback"),
        ("-m system -o update -n iSNS -v On", "iSNS=On"),
    ] {
        rig.refused(line, reason);
    }
    assert_eq!(rig.ok("-m target -o show"), before);
    let mut peer = node(&rig, "a");
    assert!(peer.is_ready(2) && has_write_cache(&mut peer, 1) && !has_write_cache(&mut peer, 2));
    fs::rename(disk, rig.folder.file("moved")).unwrap();
    rig.disk("disk");
    // The server also looks for replaced images by itself, so the LUN may have failed before the update.
    rig.refused("-m lu -o update -t 1 -l 1 --params readonly=1", "invalid request");
    let after = rig.ok("-m target -o show");
    assert!(after.contains("LUN: 1\n") && !after.contains("Readonly: Yes"), "{after}");
    assert!(peer.is_ready(2));
}

#[test]
fn offline_target_does_no_io() {
    let rig = Rig::ours();
    rig.disk("disk");
    rig.serve("disk");
    let mut peer = node(&rig, "a");
    for _ in 0..2 {
        rig.ok("-m target -o update -t 1 -n state -v offline");
    }
    assert_eq!(rig.ok("-m conn -o show -t 1"), "");
    peer.until_closed();
    rig.ok("-m target -o update -t 1 -n state -v ready");
    assert!(node(&rig, "a").is_ready(1));
}

#[test]
fn ctl_and_tgtadm_share_a_server() {
    let rig = Rig::ours();
    rig.disk("disk");
    rig.serve("disk");
    rig.ctl("lun grow 1 32M");
    rig.ctl("lun limit 1 --iops 1234");
    rig.ok("-m lu -o update -t 1 -l 1 --params scsi_sn=new");
    assert!(rig.ctl("--json status").contains("\"iops\":1234"));
    assert!(rig.ok("-m target -o show").contains("Size: 34 MB"));
    for change in [
        "lun add added.vhdx,size=8M",
        "lun update 1 ro",
        "access others allow",
        &format!("target remove {TARGET}"),
    ] {
        assert!(rig.try_ctl(change).expect_failure().contains("with tgtadm"), "{change}");
    }
}

#[test]
fn fence_persists_while_state_directory_is_missing() {
    let rig = Rig::ours();
    let rename = |from: &str, to: &str| fs::rename(rig.folder.file(from), rig.folder.file(to)).unwrap();
    rig.disk("disk");
    rig.serve("disk");
    reserve(&rig);
    rename("disk.lunkeep", "away");
    rig.ok("-m lu -o update -t 1 -l 1 --params vendor_id=other");
    assert!(is_fenced(&rig));
    rename("away", "disk.lunkeep");

    rig.ok("-m lu -o delete -t 1 -l 1");
    rename("disk", "renamed");
    rig.refused("-m lu -o new -t 1 -l 1 -b renamed", "has persistent reservations");
    rename("disk.lunkeep", "renamed.lunkeep");
    rig.ok("-m lu -o new -t 1 -l 1 -b renamed");
    assert!(is_fenced(&rig));
}

#[test]
fn concurrent_tgtadm_calls_lose_no_updates() {
    const CALLERS: usize = 6;
    let rig = &Rig::ours();
    (0..CALLERS).for_each(|at| drop(rig.disk(&format!("disk{at}"))));
    let caller = |at: usize| {
        let won = rig.adm(&format!("-m target -o new -t 1 -T iqn.name{at}")).success();
        rig.ok(&format!("-m lu -o new -t 1 -l {} -b disk{at}", at + 1));
        rig.ok(&format!("-m lu -o update -t 1 -l {} --params scsi_sn=serial{at}", at + 1));
        rig.ok(&format!("-m target -o bind -t 1 -I 192.0.2.{at}"));
        rig.ok(&format!("-m account -o new -u user{at} -p secret"));
        rig.ok(&format!("-m account -o bind -t 1 -u user{at}"));
        rig.ok(&format!("-m target -o new -t {} -T iqn.own{at}", at + 2));
        won
    };
    let won = std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..CALLERS).map(|at| scope.spawn(move || caller(at))));
        threads.into_iter().filter_map(|thread| thread.join().unwrap().then_some(())).count()
    });
    assert_eq!(won, 1);
    let shown = rig.ok("-m target -o show");
    for part in ["SN: serial", "  192.0.2.", "  user", ": iqn.own"] {
        assert_eq!(shown.matches(part).count(), CALLERS, "{part}: {shown}");
    }
}

/// On drop, kills the daemon named in this PID file, if the file still exists.
struct PidFile(PathBuf);

impl PidFile {
    fn read(&self) -> Option<i32> {
        fs::read_to_string(&self.0).ok()?.trim().parse().ok()
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        if let Some(pid) = self.read().and_then(Pid::from_raw) {
            let _ = kill_process(pid, Signal::KILL);
        }
    }
}

/// `tgtd` must accept commands as soon as it has daemonized. Neither our `tgtd` nor our `tgtadm` may connect
/// to the control socket that the original tgt uses.
#[test]
fn tgtd_starts_and_stops_as_daemon() {
    let rig = Rig::new();
    let foreign = UnixListener::bind(rig.folder.file("tgt.0")).unwrap();
    foreign.set_nonblocking(true).unwrap();
    assert_eq!(rig.adm("-m system -o show").code(), Some(107));
    let tgtd = |line: &str| run(rig.command("tgtd").args(line.split(' ')), TIMEOUT);
    let pid_file = PidFile(rig.folder.file("pid"));
    tgtd("--iscsi portal=127.0.0.1:0,nop_interval=1,nop_count=3, -p pid").expect_success();
    let pid = pid_file.read().unwrap();
    assert_eq!(fs::read_to_string(format!("/proc/{pid}/comm")).unwrap(), "tgtd\n");
    assert!(rig.ok("-m system -o show").contains(" rdwr"));
    assert!(tgtd("--iscsi portal=127.0.0.1:0").expect_failure().contains("another tgtd is using"));
    let portal = rig.ok("-m portal -o show").replace("Portal: ", "portal=").replace(",1\n", "");
    let error = tgtd(&format!("-C 1 --iscsi {portal}")).expect_failure();
    assert!(error.contains("in use") && error.contains("--iscsi portal=ADDR:PORT"), "{error}");
    assert_eq!(tgtd("--iser port=1").code(), Some(22));
    rig.ok("-m system -o delete");
    assert_eq!(pid_file.read(), None);
    wait_for_end_of(pid);
    assert!(foreign.accept().is_err());
}

#[test]
fn lun_goes_offline_under_a_writer_but_gets_no_other_backing_store() {
    let rig = Rig::ours();
    rig.disk("disk");
    rig.disk("other");
    rig.serve("disk");
    let mut peer = node(&rig, "a");
    assert_eq!(peer.write_blocks(1, 0, &[1; 512], 512).status, 0);
    rig.ok("-m lu -o update -t 1 -l 1 --params removable=1,online=0");
    let change = "-m lu -o update -t 1 -l 1 --params path=other";
    let error = rig.adm(change).expect_failure();
    assert!(error.contains("example:a, still logged in"), "{error}");
    rig.ok(&format!("{change} --force"));
}
