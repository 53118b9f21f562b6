//! One image in several LUNs, and devices that something else holds.

use std::fs;
use std::os::unix::fs::symlink;

use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::programs;
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::report::skip;
use lunkeep_tests::target::Target;
use lunkeep_tests::wire::{Peer, opcode, rw10};
use rustix::fs::{Mode, OFlags};

use super::front_end::{Loop, fill, node, reserve};
use super::rig::{Rig, TARGET};

#[track_caller]
fn assert_read_only(peer: &mut Peer, lun: u8) {
    assert!(peer.is_ready(lun));
    assert_eq!(peer.read_blocks(lun, 0, 1, 512).data, [7; 512]);
    assert_eq!(peer.write_blocks(lun, 0, &[8; 512], 512).sense_code(), Some((7, 0x27, 0)));
}

#[test]
fn read_only_luns_share_an_image_that_none_can_make_writable() {
    let rig = Rig::ours();
    fs::write(rig.folder.file("boot"), [7; 8192]).unwrap();
    fs::hard_link(rig.folder.file("boot"), rig.folder.file("link")).unwrap();
    rig.serve("boot");
    rig.refused("-m lu -o new -t 1 -l 2 -b link --params readonly=1", "cannot treat them differently");
    rig.ok("-m lu -o update -t 1 -l 1 --params readonly=1");
    for (lun, path) in [(2, "boot"), (3, "boot"), (4, "link")] {
        assert!(
            rig.adm(&format!("-m lu -o new -t 1 -l {lun} -b {path}")).stderr.contains("so it is read-only")
        );
    }
    for lun in [1, 2] {
        rig.refused(&format!("-m lu -o update -t 1 -l {lun} --params readonly=0"), "invalid request");
    }
    let mut peer = node(&rig, "a");
    (1..=4).for_each(|lun| assert_read_only(&mut peer, lun));
    for lun in 1..=4 {
        rig.ok(&format!("-m lu -o delete -t 1 -l {lun}"));
        rig.ok(&format!("-m lu -o new -t 1 -l {lun} -b {}", if lun == 4 { "link" } else { "boot" }));
    }
    (1..=4).for_each(|lun| assert_read_only(&mut peer, lun));
}

const SECOND: &str = "iqn.lunkeep.second";

/// Whether a write of node b to this LUN gets RESERVATION CONFLICT.
fn is_fenced_at(portal: std::net::SocketAddr, target: &str, lun: u8) -> bool {
    let keys = [("InitiatorName", "iqn.2026-11.org.example:b")];
    let mut peer = Peer::login_with(portal, target, 1, &keys).unwrap();
    peer.is_ready(lun);
    let status = peer.write_blocks(lun, 9, &[9; 512], 512).status;
    peer.logout();
    assert!(matches!(status, 0 | 0x18), "status {status:#x}");
    status == 0x18
}

/// Serves `paths` as LUNs 1 and 2 of [`TARGET`], and LUN 1 of [`SECOND`].
fn serve_thrice(rig: &Rig, paths: [&str; 3]) {
    rig.serve(paths[0]);
    assert!(rig.adm(&format!("-m lu -o new -t 1 -l 2 -b {}", paths[1])).stderr.contains("one disk"));
    rig.ok(&format!("-m target -o new -t 2 -T {SECOND}"));
    rig.ok(&format!("-m lu -o new -t 2 -l 1 -b {}", paths[2]));
    rig.ok("-m target -o bind -t 2 -I ALL");
}

#[test]
fn luns_of_a_writable_disk_have_one_fence() {
    let mut rig = Rig::ours();
    fill(&rig.disk("disk"));
    rig.disk("other");
    symlink("disk", rig.folder.file("symlink")).unwrap();
    fs::hard_link(rig.folder.file("disk"), rig.folder.file("link")).unwrap();
    let fences = |rig: &Rig| {
        [(TARGET, 1), (TARGET, 2), (SECOND, 1)].map(|(at, lun)| is_fenced_at(rig.portal, at, lun))
    };
    serve_thrice(&rig, ["disk", "symlink", "link"]);
    assert_eq!(fences(&rig), [false; 3]);
    reserve(&rig);
    assert_eq!(fences(&rig), [true; 3]);

    // The disk outlasts its first LUN, whose place another disk can take.
    rig.ok("-m lu -o delete -t 1 -l 1");
    rig.ok("-m lu -o new -t 1 -l 1 -b other --force");
    rig.ok("-m lu -o update -t 2 -l 1 --params scsi_sn=shared");
    assert_eq!(rig.ok("-m target -o show").matches("SCSI SN: shared").count(), 2);
    assert_eq!(fences(&rig), [false, true, true]);
    rig.ok("-m target -o delete -t 1 --force");
    assert!(is_fenced_at(rig.portal, SECOND, 1));

    for paths in [["symlink", "link", "disk"], ["link", "disk", "symlink"]] {
        rig.start();
        serve_thrice(&rig, paths);
        assert_eq!(fences(&rig), [true; 3], "{paths:?}");
    }
    rig.run_suggested("lunkeep-target image state reset --tgtd=0 link");
    assert_eq!(fences(&rig), [false; 3]);
}

#[test]
fn session_keeps_a_disk_while_one_of_its_luns_remains() {
    let rig = Rig::ours();
    rig.disk("disk");
    rig.serve("disk");
    let mut peer = node(&rig, "a");
    rig.ok("-m lu -o new -t 1 -l 2 -b disk");
    assert!(peer.is_ready(2));
    // This write waits for its data while its LUN is deleted.
    let write = peer.command_frame(1, &rw10(0x2a, 0, 1), 0xa0, 512);
    peer.send(&write);
    let r2t = peer.expect(opcode::R2T);
    rig.ok("-m lu -o delete -t 1 -l 1");
    peer.give(&r2t, &[7; 512]);
    peer.expect(opcode::SCSI_RESPONSE);
    assert!(peer.is_ready(2) && !peer.is_ready(1));
    assert_eq!(peer.read_blocks(2, 0, 1, 512).data, [7; 512]);
    rig.ok("-m lu -o delete -t 1 -l 2");
    assert_eq!(peer.write_blocks(2, 0, &[8; 512], 512).sense_code(), Some((5, 0x25, 0)));
}

#[test]
fn imported_luns_of_a_writable_disk_have_one_fence() {
    let rig = Rig::new();
    let (disk, link) = (rig.disk("disk").display().to_string(), rig.folder.name("link"));
    symlink(&disk, &link).unwrap();
    let stores = format!("backing-store {disk}\nbacking-store {link}");
    let text =
        format!("<target {TARGET}>\n{stores}\n</target>\n<target {SECOND}>\nbacking-store {disk}\n</target>");
    rig.folder.write("targets.conf", text);
    let config = rig.folder.name("lab.toml");
    let import = ["import", &rig.folder.name("targets.conf"), "--listen", "127.0.0.1:0", "-o", &config];
    run(rig.command(programs!().target).args(import), TIMEOUT).expect_success();
    for is_first_start in [true, false] {
        let target = Target::configured(programs!(), config.as_ref(), &[]);
        if is_first_start {
            let mut peer = Peer::login(target.portal(), TARGET, 1);
            assert!(peer.is_ready(2));
            assert_eq!([peer.reserve_out(2, 0, 0, 0xa, 1), peer.reserve_out(2, 1, 0xa, 0, 0)], [0; 2]);
        }
        for (name, lun) in [(TARGET, 1), (TARGET, 2), (SECOND, 1)] {
            assert!(is_fenced_at(target.portal(), name, lun), "{name}/{lun}");
        }
        target.stop();
    }
}

#[test]
#[ignore = "system tier"]
fn device_in_use_is_served_only_where_that_is_allowed() {
    let rig = Rig::ours();
    let Some(device) = Loop::attach(&rig.disk("disk")) else { return skip("", "cannot attach loop devices") };
    let _holder = rustix::fs::open(&device.0, OFlags::EXCL | OFlags::CLOEXEC, Mode::empty()).unwrap();
    let add = format!("-m lu -o new -t 1 -l 1 -b {}", device.0);
    rig.ok(&format!("-m target -o new -t 1 -T {TARGET}"));
    rig.refused(&add, "`allow-in-use yes`");
    rig.ok(&format!("{add} --bsopts allow-in-use"));
    rig.ok("-m lu -o delete -t 1 -l 1");

    // Like the real one, this `tgt-admin` passes nothing on.
    rig.folder.write("tgt-admin", format!("tgtadm {add} || exit"));
    for (allowed, is_served) in [("no", false), ("yes", true)] {
        let store = format!("<backing-store {}>\nallow-in-use {allowed}\n</backing-store>", device.0);
        rig.folder.write("targets.conf", format!("<target {TARGET}>\n{store}\n</target>\n"));
        let outcome = run(rig.command("sh").args(["tgt-admin", "-e", "-c", "targets.conf"]), TIMEOUT);
        assert_eq!(outcome.success(), is_served, "{outcome}");
        let import = ["import", "targets.conf", "--allow-anyone", "-o", allowed];
        run(rig.command(programs!().target).args(import), TIMEOUT).expect_success();
        assert_eq!(fs::read_to_string(rig.folder.file(allowed)).unwrap().contains("allow_in_use"), is_served);
    }
}

#[test]
fn imported_targets_share_a_read_only_image() {
    let rig = Rig::new();
    let image = rig.folder.name("boot");
    fs::write(&image, [7; 8192]).unwrap();
    let names = [1, 2, 3].map(|number| format!("{TARGET}{number}"));
    let block = |name| format!("<target {name}>\nbacking-store {image}\nreadonly 1\n</target>\n");
    rig.folder.write("targets.conf", String::from_iter(names.iter().map(block)));
    let config = rig.folder.name("lab.toml");
    let import = ["import", &rig.folder.name("targets.conf"), "--listen", "127.0.0.1:0", "-o", &config];
    run(rig.command(programs!().target).args(import), TIMEOUT).expect_success();
    for _ in 0..2 {
        run(rig.command(programs!().target).args(["serve", "--check", &config]), TIMEOUT).expect_success();
        let target = Target::configured(programs!(), config.as_ref(), &[]);
        names.iter().for_each(|name| assert_read_only(&mut Peer::login(target.portal(), name, 1), 1));
        target.stop();
    }
}

#[test]
fn readonly_and_online_change_only_the_lun_that_they_name() {
    let rig = Rig::ours();
    rig.disk("disk");
    rig.serve("disk");
    rig.ok(&format!("-m target -o new -t 2 -T {SECOND}"));
    rig.ok("-m lu -o update -t 1 -l 1 --params online=0");
    rig.ok("-m lu -o new -t 2 -l 1 -b disk");
    rig.ok("-m target -o bind -t 2 -I ALL");
    let mut peers = [TARGET, SECOND].map(|target| Peer::login(rig.portal, target, 1));
    // Whether each target's LUN is read-only, and whether it is online.
    let mut expected = [(false, false), (false, true)];
    let mut random = Random::new(seed("exports"));
    for _ in 0..24 {
        let index = random.index(2);
        let value = random.one_in(2);
        let (read_only, online) = &mut expected[index];
        let (key, setting) = if random.one_in(2) { ("readonly", read_only) } else { ("online", online) };
        *setting = value;
        rig.ok(&format!("-m lu -o update -t {} -l 1 --params {key}={}", index + 1, u8::from(value)));
        for (peer, (read_only, online)) in peers.iter_mut().zip(expected) {
            assert_eq!(peer.is_ready(1), online, "{expected:?}");
            assert_eq!(
                peer.write_blocks(1, 0, &[8; 512], 512).status == 0,
                online && !read_only,
                "{expected:?}"
            );
        }
        let shown = rig.ok("-m target -o show");
        assert_eq!(
            shown.matches("Readonly: Yes").count(),
            expected.iter().filter(|(read_only, _)| *read_only).count()
        );
        assert_eq!(
            shown.matches("Online: No").count(),
            expected.iter().filter(|(_, online)| !online).count()
        );
    }
}

#[test]
fn lun_of_a_deleted_file_is_deleted_only_by_force() {
    let rig = Rig::ours();
    let disk = rig.disk("disk");
    rig.serve("disk");
    fs::remove_file(disk).unwrap();
    rig.refused("-m lu -o delete -t 1 -l 1", "--force");
    rig.refused("-m target -o delete -t 1", "--force");
    rig.ok("-m lu -o delete -t 1 -l 1 --force");
}
