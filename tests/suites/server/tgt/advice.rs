//! Error messages of `tgtadm` suggest only remedies that are possible with `tgtadm`, and those remedies work.

use std::fs;

use lunkeep_tests::foreign;
use lunkeep_tests::process::{TIMEOUT, run};

use super::front_end::node;
use super::rig::Rig;

/// Asserts that `tgtadm` fails with an error that contains `advice` and suggests no other option or command.
#[track_caller]
fn assert_suggests(rig: &Rig, line: &str, advice: &str) {
    let error = rig.adm(line).expect_failure();
    assert!(error.contains(advice), "{error}");
    let rest = error.replace(advice, "");
    assert!(!rest.contains('`') && !rest.contains(" --"), "{error}");
}

#[test]
#[ignore = "system tier"]
fn error_for_backing_file_suggests_serving_it_read_only() {
    if !foreign::available(&["qemu-img"]) {
        return;
    }
    let rig = Rig::ours();
    rig.disk("disk");
    rig.serve("disk");
    rig.disk("base");
    let create = "create -f qcow2 -F raw -b base overlay.qcow2".split(' ');
    run(foreign::command("qemu-img").current_dir(rig.folder.path()).args(create), TIMEOUT).expect_success();
    let add = "-m lu -o new -t 1 -l 2 -b base";
    let error = rig.adm(add).expect_failure();
    assert!(error.contains("--params readonly=1") && !error.contains("break_children"), "{error}");
    rig.ok(&format!("{add} --params readonly=1"));
    let mut peer = node(&rig, "a");
    peer.is_ready(2);
    assert_eq!(peer.write_blocks(2, 0, &[7; 512], 512).sense_code(), Some((7, 0x27, 0)));
    rig.refused("-m lu -o update -t 1 -l 2 --params readonly=0", "opened read-only");
    rig.refused("-m lu -o new -t 1 -l 3 -b other --params readonly=0,scsi_id=1", "--op update");
}

#[test]
fn lun_number_reuse_is_refused_without_force() {
    let rig = Rig::ours();
    rig.disk("disk");
    rig.disk("other");
    rig.serve("disk");
    let _peer = node(&rig, "a");
    rig.refused("-m lu -o new -t 1 -l 2 -b disk --params readonly=1", "cannot treat them differently");
    rig.ok("-m lu -o delete -t 1 -l 1");
    let add = "-m lu -o new -t 1 -l 1 -b other";
    assert_suggests(&rig, add, "--force");
    rig.ok(&format!("{add} --force"));
}

#[test]
fn error_for_replaced_medium_suggests_working_remedy() {
    let rig = Rig::ours();
    rig.disk("disk");
    rig.serve("disk");
    rig.ok("-m lu -o update -t 1 -l 1 --params removable=1,online=0");
    fs::rename(rig.folder.file("disk"), rig.folder.file("earlier")).unwrap();
    rig.disk("disk");
    assert_suggests(&rig, "-m lu -o update -t 1 -l 1 --params online=1", "delete the LUN and add it again");
    rig.ok("-m lu -o delete -t 1 -l 1");
    rig.ok("-m lu -o new -t 1 -l 1 -b disk");
}

#[test]
fn locked_medium_is_taken_offline_with_force() {
    let rig = Rig::ours();
    rig.disk("disk");
    rig.serve("disk -Y cd");
    let mut peer = node(&rig, "a");
    assert_eq!(peer.command_in(1, &[0x1e, 0, 0, 0, 1, 0], 0).status, 0);
    let offline = "-m lu -o update -t 1 -l 1 --params online=0";
    assert_suggests(
        &rig,
        offline,
        "this device has Prevent Removal set; unmount it on the initiator, or use --force",
    );
    assert!(peer.is_ready(1));
    rig.ok(&format!("{offline} --force"));
    assert!(!peer.is_ready(1));
}

#[test]
fn account_that_is_bound_both_ways_is_named_once() {
    let rig = Rig::ours();
    rig.ok("-m target -o new -t 1 -T iqn.a");
    rig.ok("-m account -o new -u one -p first");
    rig.ok("-m account -o bind -t 1 -u one");
    rig.refused(
        "-m account -o bind -t 1 -u one --outgoing",
        "account \"one\" cannot be both incoming and outgoing",
    );
    rig.ok("-m account -o new -u two -p second");
    rig.ok("-m account -o bind -t 1 -u two --outgoing");
}

#[test]
fn same_secret_for_incoming_and_outgoing_chap_is_refused() {
    for incoming in ["-m account -o bind -t 1 -u in", "-m account -o bind -u in"] {
        let rig = Rig::ours();
        for (tid, user) in [(1, "in"), (2, "out")] {
            rig.ok(&format!("-m target -o new -t {tid} -T iqn.{user}"));
            rig.ok(&format!("-m account -o new -u {user} -p same"));
        }
        let outgoing = "-m account -o bind -t 2 -u out --outgoing";
        for (first, second) in [(incoming, outgoing), (outgoing, incoming)] {
            rig.ok(first);
            rig.refused(second, "must differ");
            rig.ok(&first.replace("bind", "unbind"));
        }
    }
}
