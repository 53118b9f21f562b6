//! An operator removes a reservation whose holder will not return.

use lunkeep_tests::http::Door;
use lunkeep_tests::served::Served;
use serde_json::json;

use super::nodes::*;
use super::*;

const RESERVATION_CONFLICT: u8 = 0x18;

/// A LUN that `a` holds, and `b`, which it has fenced.
fn fence(served: &Served) -> [Peer; 2] {
    let mut a = login(served, "host-1", 1, Some("a"));
    let mut b = login(served, "host-2", 1, Some("b"));
    send(&mut a, REGISTER, 0, 0xa);
    send(&mut b, REGISTER, 0, 0xb);
    send(&mut a, RESERVE, 0xa, 0);
    send(&mut a, PREEMPT_AND_ABORT, 0xa, 0xb);
    [a, b]
}

/// The status of a write, after any unit attentions.
fn write(peer: &mut Peer) -> u8 {
    peer.is_ready(0);
    peer.write_blocks(0, 0, &[1; 512], 512).status
}

#[test]
fn dead_nodes_reservation_is_cleared_only_after_confirmation() {
    let served = Served::disk(PROGRAMS, "a.raw,size=4M");
    let [a, mut b] = fence(&served);
    drop(a);
    let step = format!("ctl reservations {}/0 --clear", served.target.iqn());
    wait_until("the status names the way out", || text(&served, "status").contains(&step));

    let refusal = served.refused("reservations 0 --clear");
    assert!(
        refusal.contains("registrations of a (not logged in)") && refusal.contains("--force"),
        "{refusal}"
    );
    assert!(refusal.contains("fenced and still logged in: b"), "{refusal}");
    served.ctl("--dry-run reservations 0 --clear --force");
    assert_eq!(write(&mut b), RESERVATION_CONFLICT);

    assert_eq!(served.ctl("reservations 0 --clear --force")["registrants"], json!(["a"]));
    assert_eq!(write(&mut b), 0);
    assert!(!text(&served, "status").contains(&step));
    let audit = text(&served, "reservations 0 --history 1");
    assert!(audit.contains("CLEAR") && audit.contains("lunkeep:operator:"), "{audit}");
    b.logout();

    let served = served.restart(|_| {});
    assert_eq!(write(&mut login(&served, "host-2", 1, None)), 0);
}

#[test]
fn live_registrant_learns_that_it_was_cleared() {
    let served = Served::disk(PROGRAMS, "a.raw,size=4M");
    let [mut a, _b] = fence(&served);
    assert!(served.refused("reservations 0 --clear").contains("a (logged in)"));
    served.ctl("reservations 0 --clear --force");
    // RESERVATIONS PREEMPTED, as after a CLEAR (SPC-4 5.13.11.2.7).
    assert_eq!(a.write_blocks(0, 0, &[1; 512], 512).sense_code(), Some((6, 0x2a, 0x03)));
}

#[test]
fn claim_whose_owner_responds_is_not_stale() {
    let served = Served::disk(PROGRAMS, "a.raw,size=4M");
    let mut claim = Command::new(PROGRAMS.initiator);
    claim.args(["claim", &served.target.url(0), "--standby", "--state", &served.folder.name("node")]);
    claim.args(["--socket", &served.folder.name("nbd.sock")]);
    let mut owner = Daemon::start(claim.env("LUNKEEP_LOG", "info"));
    owner.wait_for_log("claimed, epoch 1");
    assert!(served.refused("reservations 0 --clear --force").contains("still responds"));
    owner.kill();
    wait_until("the owner is gone", || text(&served, "status").contains("--clear"));
    served.ctl("reservations 0 --clear --force");
}

#[test]
fn confirmation_covers_only_the_reservations_that_were_shown() {
    let served = Served::disk(PROGRAMS, "a.raw,size=4M");
    let [mut a, mut b] = fence(&served);
    let shown = served.ctl("reservations 0")["luns"][0]["generation"].take();
    assert!(shown.is_number());
    send(&mut a, REGISTER, 0, 0xaa);
    let request = json!({"lun": "0", "force": true, "generation": shown}).to_string();
    let reply = Door::Socket(served.target.socket()).ask("POST", "/v1/reservations/clear", Some(&request));
    assert_eq!(reply.json()["code"], "changed");
    assert_eq!(write(&mut b), RESERVATION_CONFLICT);
}

#[test]
fn clearing_replaces_reservations_that_were_lost() {
    let served = Served::disk(PROGRAMS, "a.raw,size=4M");
    drop(fence(&served));
    let served = served.restart(|folder| {
        folder.shell("for record in a.raw.lunkeep/reservations*; do echo damaged > $record; done");
    });
    let mut b = login(&served, "host-2", 1, None);
    assert_ne!(write(&mut b), 0);
    assert!(text(&served, "status").contains("--clear"));
    served.ctl("reservations 0 --clear --force");
    assert_eq!(write(&mut b), 0);
}
