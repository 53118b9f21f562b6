//! `tgtd` with refused settings, revoked initiators, hung disks and few file descriptors.

use std::time::Duration;

use lunkeep_tests::mount::Mount;
use lunkeep_tests::process::{Daemon, TIMEOUT};
use lunkeep_tests::wire::{opcode, rw10};

use super::front_end::node;
use super::rig::Rig;

/// Even if the `tgtadm` call fails, `readonly=1` must block writes, and binding a CHAP account must block
/// unauthenticated logins.
#[test]
fn access_restrictions_fail_closed_on_tgtadm_errors() {
    let rig = Rig::ours();
    rig.disk("disk");
    rig.serve("disk");
    rig.refused("-m lu -o update -t 1 -l 1 --params readonly=1,nothing=1", "no parameter nothing");
    assert_eq!(node(&rig, "a").write_blocks(1, 0, &[7; 512], 512).sense_code(), Some((7, 0x27, 0)));

    for account in ["out -p same", "in -p same", "other -p another"] {
        rig.ok(&format!("-m account -o new -u {account}"));
    }
    rig.ok("-m account -o bind -t 1 -u out --outgoing");
    rig.ok("-m target -o new -t 2 -T iqn.second");
    rig.refused("-m account -o bind -t 2 -u in", "must differ");
    rig.refused("-m target -o bind -t 2 -I ALL", "account was refused");
    rig.ok("-m account -o bind -t 2 -u other");
    rig.ok("-m target -o bind -t 2 -I ALL");

    // Target 1 allows all initiator addresses. If binding a CHAP account fails, it must reject new logins
    // rather than stay open without authentication.
    rig.refused("-m account -o bind -t 1 -u in", "must differ");
    assert!(rig.login("iqn.2026-11.org.example:b").is_err());
    rig.ok("-m account -o bind -t 1 -u other");
    rig.ok("-m account -o unbind -t 1 -u other");
    node(&rig, "b");
}

/// The initiator stays logged in after `unbind`, and the new disk reuses a LUN number that it had access to.
#[test]
fn revoked_initiator_cannot_access_newly_added_disk() {
    let rig = Rig::ours();
    rig.disk("disk");
    rig.disk("new");
    rig.serve("disk");
    let mut peer = node(&rig, "a");
    rig.ok("-m target -o unbind -t 1 -I ALL");
    rig.ok("-m lu -o delete -t 1 -l 1");
    rig.ok("-m lu -o new -t 1 -l 1 -b new --force");
    assert!(!peer.is_ready(1));
}

/// Revoking initiator access with `tgtadm -o unbind` must still work while the write hangs.
#[test]
#[ignore = "system tier"]
fn target_cannot_go_offline_while_write_hangs() {
    let rig = Rig::ours();
    let Some(mount) = Mount::ext4(&rig.folder, &rig.folder.name("device")) else { return };
    std::fs::write(mount.name("disk"), [0; 8192]).unwrap();
    rig.serve(&mount.name("disk"));
    let mut peer = node(&rig, "a");
    let frozen = mount.freeze();
    let write = peer.command_frame(1, &rw10(0x2a, 0, 1), 0xa1, 512);
    peer.send(&write);
    let r2t = peer.expect(opcode::R2T);
    peer.give(&r2t, &[7; 512]);
    peer.ping();
    let mut update =
        Daemon::start(rig.command("tgtadm").args("-m lu -o update -t 1 -l 1 --params readonly=1".split(' ')));
    assert_eq!(update.wait(Duration::from_millis(300)), None, "{update}");
    rig.ok("-m target -o unbind -t 1 -I ALL");
    assert!(update.is_alive(), "{update}");
    let offline = "-m target -o update -t 1 -n state -v offline";
    (0..2).for_each(|_| rig.refused(offline, "waiting for I/O"));
    drop(frozen);
    update.wait(TIMEOUT).unwrap();
    rig.ok(offline);
    rig.ok("-m target -o delete -t 1");
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn adding_luns_leaves_file_descriptors_for_logins() {
        let mut rig = Rig::new();
        let mut tgtd = rig.command("prlimit");
        tgtd.args(["--nofile=256", "tgtd"]);
        rig.start_with(tgtd);
        rig.disk("1");
        rig.serve("1");
        let mut added = (2..256).map(|lun| {
            rig.disk(&lun.to_string());
            rig.adm(&format!("-m lu -o new -t 1 -l {lun} -b {lun}"))
        });
        assert!(added.find(|it| !it.success()).unwrap().stderr.contains("too few file descriptors"));
        let _peers = ["a", "b", "c", "d"].map(|name| node(&rig, name));
        rig.ok("-m lu -o delete -t 1 -l 2");
    }
}
