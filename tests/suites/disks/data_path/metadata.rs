//! Target support for whole-disk claims, which store their ownership record in a separate metadata area
//! instead of on the disk. Uses raw SCSI commands to test that area, the LUN's content identifier, and the
//! refusal of incompatible claims and resizes.

use std::fs;
use std::os::unix::fs::FileExt as _;

use lunkeep_common::claim_format::{ClaimRecord, ClaimSupport, Layout};
use lunkeep_common::scsi::persistent::Key;
use lunkeep_tests::process::Outcome;
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::wire::{Answer, Peer, rw16};
use serde_json::{Value, json};

use super::PROGRAMS;

const AREA: u64 = Layout::METADATA_OFFSET / 512;
const CONFLICT: u8 = 0x18;
const REJECTED: Option<(u8, u8, u8)> = Some((5, 0x26, 0));

const REGISTER: u8 = 0;
const RESERVE: u8 = 1;
const CLEAR: u8 = 3;
const PREEMPT_AND_ABORT: u8 = 5;
const REGISTER_AND_IGNORE: u8 = 6;

/// Values of the claim type field in a reservation key. The flag `WHOLE` marks a whole-disk claim, which
/// stores its metadata in the target's metadata area instead of on the disk.
const EXCLUSIVE: u64 = 1;
const PARKED: u64 = 2;
const SHARED: u64 = 3;
const WHOLE: u64 = 4;
const PROBE: u64 = 15;

/// Builds the reservation key of a claim by node 9.
const fn key(cluster: u64, kind: u64, epoch: u64) -> u64 {
    cluster << 48 | 9 << 36 | kind << 32 | epoch
}

const OWNER: u64 = key(7, EXCLUSIVE | WHOLE, 5);

fn serve(folder: &Folder, disk: &str) -> Target {
    Target::serve(PROGRAMS, ["--disk", &folder.name(disk)])
}

fn try_ctl(target: &Target, arguments: &[&str]) -> Outcome {
    PROGRAMS.target([&["ctl", "--socket", target.socket()], arguments].concat())
}

/// PERSISTENT RESERVE OUT of type Exclusive Access.
fn pr_out(peer: &mut Peer, action: u8, key: u64, action_key: u64) -> Answer {
    let list = [key.to_be_bytes(), action_key.to_be_bytes(), [0; 8]].concat();
    peer.command_out(0, &[0x5f, action, 3, 0, 0, 0, 0, 0, 24, 0], &list)
}

fn reserve(peer: &mut Peer, key: u64) {
    assert_eq!(pr_out(peer, REGISTER_AND_IGNORE, 0, key).status, 0);
    assert_eq!(pr_out(peer, RESERVE, key, 0).status, 0);
}

fn swap(peer: &mut Peer, block: u64, old: &[u8], new: &[u8]) -> Answer {
    peer.command_out(0, &rw16(0x89, AREA + block, 1), &[old, new].concat())
}

fn record(key: u64) -> Vec<u8> {
    ClaimRecord { key: Key(key), epoch: 5 }.encode(512)
}

fn content_id(target: &Target) -> u64 {
    let page = target.login(90).command_in(0, &[0x12, 1, ClaimSupport::PAGE, 0, 255, 0], 255);
    let support = ClaimSupport::decode(&page.data[4..]).unwrap();
    assert!(support.metadata_area);
    support.content_id
}

/// Also checks that none of these operations changes the data in the LUN's claim metadata area.
#[test]
fn content_id_changes_when_image_is_reset_or_replaced() {
    let folder = Folder::new();
    let target = serve(&folder, "disk.vhdx,size=8M");
    let mut peer = target.login(1);
    assert!(peer.read16(0, AREA, 2048, 512).data == [0; 1 << 20]);
    assert_eq!(swap(&mut peer, 2047, &[0; 512], &[1; 512]).status, 0);
    assert_eq!(swap(&mut peer, 2047, &[0; 512], &[2; 512]).sense_code(), Some((0x0e, 0x1d, 0)));
    assert_eq!(peer.write16(0, AREA, &[3; 512], 512).sense_code(), Some((5, 0x21, 0)));
    reserve(&mut peer, 1);
    assert_eq!(pr_out(&mut peer, CLEAR, 1, 0).status, 0);

    let mut seen = vec![content_id(&target)];
    let mut check = |target: &Target, step: &str, changes: bool| {
        assert_eq!(target.login(2).read16(0, AREA + 2047, 1, 512).data, [1; 512], "{step}");
        let id = content_id(target);
        assert!(
            if changes { !seen.contains(&id) } else { seen.last() == Some(&id) },
            "{step}: {id} after {seen:?}"
        );
        seen.push(id);
    };
    let restart = |target: Target| {
        target.kill();
        serve(&folder, "disk.vhdx")
    };
    let mut target = target;
    for (line, changes) in [
        ("grow 0 16M", false),
        ("snapshot 0", false),
        ("reset 0", true),
        ("reset 0", true),
        ("reopen 0 --force", false),
    ] {
        PROGRAMS.ctl(&target, &[vec!["lun"], line.split(' ').collect()].concat());
        check(&target, line, changes);
        target = restart(target);
        check(&target, &format!("restart after {line}"), false);
    }
    let replace = || {
        fs::copy(folder.file("disk.1.vhdx"), folder.file("copy")).unwrap();
        fs::rename(folder.file("copy"), folder.file("disk.vhdx")).unwrap();
    };
    replace();
    PROGRAMS.ctl(&target, &["lun", "reopen", "0", "--force"]);
    check(&target, "reopen of another file", true);
    target.stop();
    replace();
    let target = serve(&folder, "disk.vhdx");
    check(&target, "start with another file", true);
    target.stop();
    let target =
        Target::serve(PROGRAMS, ["--disk", &folder.name("disk.vhdx"), "--state", &folder.name("state")]);
    check(&target, "start with a state directory", false);
    target.stop();
}

#[test]
fn inserted_medium_gets_new_content_id() {
    let folder = Folder::new();
    let target = serve(&folder, "disk.raw,size=4M,removable");
    let first = content_id(&target);
    folder.write("other.raw", vec![0; 1 << 20]);
    PROGRAMS.ctl(&target, &["lun", "eject", "0"]);
    PROGRAMS.ctl(&target, &["lun", "insert", "0", &folder.name("other.raw")]);
    let inserted = content_id(&target);
    assert_ne!(inserted, first);
    target.stop();
    let target = serve(&folder, "disk.raw,removable");
    assert_ne!(content_id(&target), inserted, "the configured image is served again");
    target.stop();
}

#[test]
fn metadata_area_access_is_subject_to_reservation() {
    let folder = Folder::new();
    let target = serve(&folder, "disk.raw,size=4M");
    let claim = || PROGRAMS.ctl(&target, &["reservations", "0"])["luns"][0]["claim"].clone();
    let (mut owner, mut other) = (target.login(1), target.login(2));
    // Write a stale claim record to the disk's last MiB. The target must ignore it, because under a
    // whole-disk claim that range is user data.
    assert_eq!(owner.write16(0, 6144, &record(key(7, EXCLUSIVE, 5)), 512).status, 0);
    assert_eq!(swap(&mut other, 1, &[0; 512], &[1; 512]).status, 0, "control: no reservation yet");
    reserve(&mut owner, OWNER);
    assert_eq!(claim(), Value::Null);
    assert_eq!(other.read16(0, AREA, 1, 512).status, CONFLICT);
    assert_eq!(swap(&mut other, 1, &[1; 512], &[2; 512]).status, CONFLICT);
    assert_eq!(owner.read16(0, AREA + 1, 1, 512).data, [1; 512]);

    let marker = record(key(7, SHARED | WHOLE, 5));
    assert_eq!(swap(&mut owner, 0, &[0; 512], &marker).status, 0);
    assert_eq!(claim(), Value::Null);
    assert_eq!(swap(&mut owner, 0, &marker, &record(OWNER)).status, 0);
    assert_eq!(claim(), json!({"node": 9, "epoch": 5, "in_force": true}));
    assert_eq!(pr_out(&mut owner, REGISTER, OWNER, key(7, PARKED | WHOLE, 5)).status, 0);
    assert_eq!(claim(), json!({"node": 9, "epoch": 5, "in_force": false}));
    target.stop();
}

/// Sends the PREEMPT AND ABORT with which a version 0.1.0 initiator probes the target before claiming a LUN.
/// Returns true for the sense code `REJECTED`, and false for RESERVATION CONFLICT, after which that initiator
/// would go on to claim the LUN.
fn is_probe_rejected(peer: &mut Peer, epoch: u64) -> bool {
    let own = key(8, EXCLUSIVE, 1);
    assert_eq!(pr_out(peer, REGISTER_AND_IGNORE, 0, own).status, 0, "a key of another cluster");
    let answer = pr_out(peer, PREEMPT_AND_ABORT, own, key(8, PROBE, epoch));
    assert!(answer.status == CONFLICT || answer.sense_code() == REJECTED, "{answer:?}");
    assert_eq!(pr_out(peer, REGISTER, own, 0).status, 0);
    answer.status != CONFLICT
}

/// Once a whole-disk claim is recorded in the metadata area, the target must refuse to register a reservation
/// key that encodes an exclusive or shared claim without the `WHOLE` flag.
#[test]
fn legacy_claim_keys_are_rejected_after_whole_disk_claim() {
    let check = |target: &Target, is_guarded: bool| {
        let mut peer = target.login(3);
        let mut register = |action, key| {
            let answer = pr_out(&mut peer, action, 0, key);
            assert_eq!(pr_out(&mut peer, REGISTER_AND_IGNORE, 0, 0).status, 0);
            answer.sense_code()
        };
        for action in [REGISTER, REGISTER_AND_IGNORE] {
            for kind in [EXCLUSIVE, SHARED] {
                assert_eq!(register(action, key(7, kind, 6)), REJECTED.filter(|_| is_guarded));
                assert_eq!(register(action, key(7, kind | WHOLE, 6)), None);
            }
            for foreign in [1, 0x1122_3344_5566_7788, key(7, 4, 1), u64::MAX] {
                assert_eq!(register(action, foreign), None);
            }
        }
        assert_eq!(is_probe_rejected(&mut peer, 0xffff_ffff), is_guarded);
        assert!(!is_probe_rejected(&mut peer, 0xffff_fffe));
    };
    let folder = Folder::new();
    let target = serve(&folder, "disk.raw,size=4M");
    check(&target, false);
    let mut owner = target.login(1);
    reserve(&mut owner, OWNER);
    assert_eq!(swap(&mut owner, 0, &[0; 512], &record(OWNER)).status, 0);
    assert_eq!(pr_out(&mut owner, CLEAR, OWNER, 0).status, 0);
    check(&target, true);
    target.wait_for_log("upgrade lunkeep-initiator");
    target.kill();

    let target = serve(&folder, "disk.raw");
    check(&target, true);
    assert_eq!(swap(&mut target.login(1), 0, &record(OWNER), &[0; 512]).status, 0);
    check(&target, false);
    target.stop();
}

#[test]
fn damaged_metadata_area_does_not_affect_disk_io() {
    let folder = Folder::new();
    let target = serve(&folder, "disk.raw,size=4M");
    assert_eq!(swap(&mut target.login(1), 0, &[0; 512], &record(OWNER)).status, 0);
    target.stop();
    let path = folder.file("disk.raw.lunkeep/metadata.bin");
    let good = fs::read(&path).unwrap();
    fs::write(&path, vec![0; good.len()]).unwrap();

    let target = serve(&folder, "disk.raw");
    target.wait_for_log("metadata.bin is damaged");
    let mut peer = target.login(1);
    assert_eq!(peer.read16(0, AREA, 1, 512).sense_code(), Some((3, 0x31, 0)));
    assert_eq!(swap(&mut peer, 0, &[0; 512], &[1; 512]).sense_code(), Some((3, 0x31, 0)));
    assert!(is_probe_rejected(&mut peer, 0xffff_ffff));
    assert_eq!(peer.write16(0, 0, &[1; 512], 512).status, 0);
    assert_eq!(peer.command_in(0, &[0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0], 0).status, 0);

    fs::OpenOptions::new().write(true).open(&path).unwrap().write_all_at(&good, 0).unwrap();
    assert_eq!(peer.read16(0, AREA, 1, 512).data, record(OWNER), "a restored file is used at once");
    target.stop();
}

#[test]
fn resize_is_refused_while_claim_metadata_is_at_end_of_disk() {
    let folder = Folder::new();
    let target = serve(&folder, "disk.raw,size=4M");
    let grow = |size| try_ctl(&target, &["lun", "grow", "0", size]);
    let is_refused =
        |outcome: Outcome| outcome.expect_failure().contains("lunkeep-initiator claim URL --migrate");
    let mut peer = target.login(1);
    assert_eq!(pr_out(&mut peer, REGISTER, 0, key(7, EXCLUSIVE, 1)).status, 0);
    grow("5M").expect_success();
    for (key, size) in [(1, "6M"), (OWNER, "7M")] {
        assert!(peer.is_ready(0));
        reserve(&mut peer, key);
        grow(size).expect_success();
    }
    assert!(peer.is_ready(0));
    for kind in [EXCLUSIVE, SHARED, PARKED] {
        reserve(&mut peer, key(7, kind, 1));
        assert!(is_refused(grow("8M")));
    }
    assert_eq!(folder.file("disk.raw").metadata().unwrap().len(), 7 << 20);

    // Grow the backing file externally, as `lvextend` would grow a volume.
    let image = fs::OpenOptions::new().write(true).open(folder.file("disk.raw")).unwrap();
    image.set_len(8 << 20).unwrap();
    assert!(is_refused(try_ctl(&target, &["lun", "reopen", "0", "--force"])));
    image.set_len(7 << 20).unwrap();
    try_ctl(&target, &["lun", "reopen", "0", "--force"]).expect_success();

    peer.logout();
    // Retry, because the session still exists briefly after its logout response.
    assert!((0..100).any(|_| grow("8M").code() == Some(0)));
    target.stop();
}
