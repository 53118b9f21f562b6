//! The reservation record across `kill -9` at random points, and after corruption.

use std::time::Duration;

use lunkeep_tests::random::Random;
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::{programs, report};

use super::*;

fn serve(folder: &Folder) -> Target {
    Target::serve(programs!(), ["--disk", &format!("{},size=16M", folder.name("disk.img"))])
}

/// Registers successive keys until the target is killed. Each restart must find the key of the last completed
/// command, or of the one in flight.
#[test]
fn acknowledged_change_survives_kill() {
    let rounds = if report::long_tier() { 1000 } else { 8 };
    let seed = lunkeep_tests::random::seed("acknowledged_change_survives_kill");
    let mut random = Random::new(seed);
    let folder = Folder::new();
    let (mut answered, mut tried) = (0, 0);
    for round in 0..rounds {
        let target = serve(&folder);
        let mut peer = target.login(1);
        let found = keys(&mut peer, 0).first().copied().unwrap_or(0);
        assert!(
            found == answered || found == tried,
            "round {round}: {found}, answered {answered}, tried {tried}"
        );
        let delay = Duration::from_micros(random.below(20_000));
        answered = found;
        let killer = std::thread::spawn(move || {
            std::thread::sleep(delay);
            target.kill();
        });
        loop {
            tried = answered + 1;
            let (cdb, list) = basic(6, 0, 0, tried);
            let frame = peer.command_frame(0, &cdb, 0xa1, 24).data(list);
            peer.send(&frame);
            match peer.receive() {
                Some(frame) if frame.bhs[3] == GOOD => {
                    peer.exp_stat_sn = frame.word_at(24).wrapping_add(1);
                    answered = tried;
                }
                Some(frame) => panic!("{frame:02x?}"),
                None => break,
            }
        }
        killer.join().unwrap();
    }
    assert!(answered > 0, "no command was ever answered");
}

/// I/O fails until an initiator sends the REPLACE LOST RESERVATION service action.
#[test]
fn corrupt_reservation_file_fails_io_until_repaired() {
    let folder = Folder::new();
    let target = serve(&folder);
    let mut one = target.login(1);
    assert_eq!(persistent_out(&mut one, 0, 0, 0, 0, 1).status, GOOD);
    assert_eq!(persistent_out(&mut one, 0, 1, 1, 1, 0).status, GOOD);
    target.kill();
    let path = folder.file("disk.img.lunkeep/reservations.json");
    let mut bytes = std::fs::read(&path).unwrap();
    let last = bytes.len() - 8;
    bytes[last] ^= 1;
    std::fs::write(&path, bytes).unwrap();

    let target = serve(&folder);
    target.wait_for_log("the reservations of a LUN are lost");
    let (mut one, mut two) = (target.login(1), target.login(2));
    let lost = Some((7, 0x44, 1));
    assert_eq!(one.write_blocks(0, 0, &[1; 512], 512).sense_code(), lost);
    assert_eq!(two.read_blocks(0, 0, 1, 512).sense_code(), lost);
    assert_eq!(persistent_in(&mut one, 0, 1).sense_code(), lost);
    assert_eq!(persistent_out(&mut two, 0, 8, 3, 0, 7).status, GOOD);
    assert_eq!((held(&mut two, 0), keys(&mut two, 0)), (Some((3, 7)), vec![7]));
    assert_eq!(one.write_blocks(0, 0, &[1; 512], 512).status, CONFLICT);
    assert_eq!(two.write_blocks(0, 0, &[1; 512], 512).status, GOOD);
    target.stop();
    let trail = std::fs::read_to_string(folder.file("disk.img.lunkeep/reservations.jsonl")).unwrap();
    let last: serde_json::Value = serde_json::from_str(trail.lines().last().unwrap()).unwrap();
    assert_eq!((&last["action"], &last["outcome"]), (&"REPLACE LOST RESERVATION".into(), &"done".into()));
}

#[test]
fn reservation_changes_appear_in_audit_log() {
    let folder = Folder::new();
    let target = serve(&folder);
    let (mut one, mut two) = (target.login(1), target.login(2));
    assert_eq!(persistent_out(&mut one, 0, 0, 0, 0, 1).status, GOOD);
    assert_eq!(persistent_out(&mut two, 0, 0, 0, 0, 2).status, GOOD);
    assert_eq!(persistent_out(&mut one, 0, 1, 5, 1, 0).status, GOOD);
    assert_eq!(persistent_out(&mut two, 0, 5, 5, 2, 1).status, GOOD);
    target.stop();
    let text = std::fs::read_to_string(folder.file("disk.img.lunkeep/reservations.jsonl")).unwrap();
    let lines: Vec<serde_json::Value> =
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let actions: Vec<_> = lines.iter().map(|line| line["action"].as_str().unwrap()).collect();
    assert_eq!(actions, ["REGISTER", "REGISTER", "RESERVE", "PREEMPT AND ABORT"]);
    let last = lines.last().unwrap();
    assert_eq!(
        (&last["isid"], &last["removed"][0]["isid"]),
        (&"0x800000000002".into(), &"0x800000000001".into())
    );
    assert_eq!((&last["generation"], &last["reservation_type"]), (&3.into(), &5.into()));
}
