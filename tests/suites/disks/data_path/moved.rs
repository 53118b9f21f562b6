//! Tests that rename an image's directory while the image is being served.

use std::fs;

use super::hung::{login, send_reserve_out, status};
use super::*;

const GOOD: u8 = 0;
const RESERVATION_CONFLICT: u8 = 0x18;
const PREEMPT_AND_ABORT: u8 = 5;

#[test]
fn preempt_is_persisted_after_image_directory_is_renamed() {
    let folder = Folder::new();
    fs::create_dir(folder.file("old")).unwrap();
    let target = Target::serve(PROGRAMS, ["--disk", &format!("{},size=8M", folder.name("old/a.vhdx"))]);
    let (mut victim, mut other) = (login(&target, 1, 0), login(&target, 2, 0));
    for (peer, action, key, new) in [(0, 0, 0, 1), (1, 0, 0, 2), (0, 1, 1, 0)] {
        let peer = if peer == 0 { &mut victim } else { &mut other };
        send_reserve_out(peer, action, key, new);
        assert_eq!(status(peer), GOOD);
    }
    fs::rename(folder.file("old"), folder.file("new")).unwrap();
    // Create a new state directory at the old path. The reservation record must not be written there.
    fs::create_dir_all(folder.file("old/a.vhdx.lunkeep")).unwrap();
    send_reserve_out(&mut other, PREEMPT_AND_ABORT, 2, 1);
    assert_eq!(status(&mut other), GOOD);
    assert!(victim.is_ready(0));
    assert_eq!(victim.write_blocks(0, 0, &[1; 512], 512).status, RESERVATION_CONFLICT);
    assert_eq!(other.write_blocks(0, 0, &[2; 512], 512).status, GOOD);
    let record = fs::read_to_string(folder.file("new/a.vhdx.lunkeep/reservations.json")).unwrap();
    assert_eq!(record.matches("\"isid\"").count(), 1, "{record}");
    drop((victim, other));
    // `stop` also checks that the server does not exit with a data loss error.
    target.stop();
    assert_eq!(fs::read_dir(folder.file("old/a.vhdx.lunkeep")).unwrap().count(), 0);

    let target = Target::serve(PROGRAMS, ["--disk", &folder.name("new/a.vhdx")]);
    assert_eq!(login(&target, 2, 0).read_blocks(0, 0, 1, 512).data, [2; 512]);
    target.stop();
}

#[test]
fn lun_health_reports_unwritable_state_directory() {
    let folder = Folder::new();
    let disk = format!("{},size=8M", folder.name("a.vhdx"));
    let target = Target::serve(PROGRAMS, ["--disk", &disk, "--control", &folder.name("control")]);
    let mut peer = login(&target, 1, 0);
    fs::rename(folder.file("a.vhdx.lunkeep"), folder.file("aside")).unwrap();
    send_reserve_out(&mut peer, 0, 0, 1);
    assert_ne!(status(&mut peer), GOOD);
    let health = || PROGRAMS.ctl(&target, &["status"])["targets"][0]["luns"][0]["health"].clone();
    wait_until("the LUN has failed", || health()["state"] == "failed");
    assert!(health()["reason"].as_str().unwrap().contains("cannot write the LUN's state"), "{}", health());
    assert_eq!(peer.write_blocks(0, 0, &[1; 512], 512).status, GOOD);
    fs::rename(folder.file("aside"), folder.file("a.vhdx.lunkeep")).unwrap();
    send_reserve_out(&mut peer, 0, 0, 1);
    assert_eq!(status(&mut peer), GOOD);
    wait_until("the LUN has recovered", || health()["state"] == "ok");
}
