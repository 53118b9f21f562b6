//! The status names whatever keeps a host from working, and how much space is left.

use lunkeep_tests::served::Served;
use serde_json::json;

use super::nodes::*;
use super::*;

const NODE_A: &str = "iqn.2026-11.org.example:node-a";
const MISSPELLED: &str = "iqn.2026-11.org.example:node-aa";

fn problems(served: &Served) -> String {
    served.ctl("status")["problems"].to_string()
}

#[test]
fn refused_name_is_one_problem_and_one_event_until_it_is_admitted() {
    let served = Served::disk(PROGRAMS, "a.raw,size=4M");
    served.ctl(&format!("access allow {NODE_A}"));
    let keys = [("InitiatorName", MISSPELLED)];
    let log_in = || Peer::login_with(served.target.portal(), &served.target.iqn(), 1, &keys);
    for _ in 0..5 {
        assert!(log_in().is_err());
    }
    wait_until("the refusals are counted", || problems(&served).contains("refused 5 times"));
    let status = text(&served, "status");
    assert!(status.contains(&format!(" allow {MISSPELLED}")), "{status}");
    wait_until("the event is recorded", || text(&served, "events").contains(MISSPELLED));
    assert_eq!(story(&served).iter().filter(|line| line.contains(MISSPELLED)).count(), 1);

    served.ctl(&format!("access allow {MISSPELLED}"));
    let _session = log_in().unwrap();
    wait_until("the problem has ended", || problems(&served) == "[]");
}

#[test]
fn wrong_secret_is_named_without_showing_a_secret() {
    let served = Served::disk(PROGRAMS, "a.raw,size=4M");
    let secret = served.folder.write("secret", "the-right-secret");
    served.ctl(&format!("access allow {NODE_A} --chap-user a --chap-secret-file {}", secret.display()));
    let keys = [("InitiatorName", NODE_A)];
    let user = ("a", "the-wrong-secret");
    assert!(Peer::login_as(served.target.portal(), &served.target.iqn(), 1, user, &keys).is_err());
    wait_until("the refusal is listed", || problems(&served).contains(NODE_A));
    let status = text(&served, "status");
    assert!(status.contains("give the initiator the CHAP user and secret"), "{status}");
    assert!(!status.contains("-secret"), "{status}");

    let swapped = ("the-right-secret", "a");
    assert!(Peer::login_as(served.target.portal(), &served.target.iqn(), 1, swapped, &keys).is_err());
    served.target.wait_for_log("unknown CHAP user");
    for shown in [text(&served, "status"), text(&served, "events --all"), served.target.log()] {
        assert!(!shown.contains("the-right-secret"), "{shown}");
    }
}

#[test]
fn host_that_a_reservation_keeps_out_makes_one_event() {
    let served = Served::disk(PROGRAMS, "a.raw,size=4M");
    let mut holder = login(&served, "host-1", 1, Some("a"));
    send(&mut holder, REGISTER, 0, 0xa);
    send(&mut holder, RESERVE, 0xa, 0);
    for isid in 1..4 {
        let mut other = login(&served, "host-2", isid, Some("b"));
        other.is_ready(0);
        assert_ne!(other.write_blocks(0, 0, &[1; 512], 512).status, 0);
    }
    let refusals = Vec::from_iter(story(&served).into_iter().filter(|line| line.contains("refused")));
    assert_eq!(refusals, ["LUN 0 refused a command of b: it is held by a"]);
}

#[test]
fn owner_that_sends_nothing_is_a_problem_until_it_continues() {
    let served = Served::disk(PROGRAMS, "a.raw,size=4M");
    served.ctl(&format!("lun add {}", served.folder.name("b.raw,size=4M")));
    let mut owner = login(&served, "host-1", 1, Some("a"));
    send(&mut owner, REGISTER, 0, CLAIM_A);
    send(&mut owner, RESERVE, CLAIM_A, 0);
    // An ordinary reservation promises no heartbeats, so its holder may be idle.
    let mut idle = login(&served, "host-2", 1, Some("b"));
    assert!(idle.is_ready(1));
    assert_eq!(idle.reserve_out(1, REGISTER, 0, 0xb, 0), 0);
    assert_eq!(idle.reserve_out(1, RESERVE, 0xb, 0, 0), 0);

    wait_until("the owner counts as silent", || problems(&served).contains("a has stopped responding"));
    assert!(!problems(&served).contains("b has stopped responding"));
    assert!(text(&served, "status").contains("resume or restart that node"));
    wait_until("the owner counts as alive", || owner.is_ready(0) && problems(&served) == "[]");
    // The status can be ahead of the event.
    wait_until("the events say both", || {
        let events = text(&served, "events");
        events.contains("a has stopped responding") && events.contains("a responds again")
    });
}

#[test]
fn disk_that_cannot_fit_says_so_and_counts_in_the_status() {
    let served = Served::disk(PROGRAMS, "a.raw,size=1M");
    let small = served.ctl(&format!("lun add {}", served.folder.name("small.raw,size=1M")));
    assert_eq!(small["warning"], json!(null));
    // No test machine has 60 TiB free.
    let huge = served.ctl(&format!("lun add {}", served.folder.name("huge.vhdx,size=60T")));
    assert!(huge["warning"].as_str().unwrap().contains("the file system has only"), "{huge}");
    wait_until("the new disk is counted", || {
        served.ctl("status")["file_systems"][0]["may_grow"].as_u64().is_some_and(|bytes| bytes > 59 << 40)
    });
    assert!(text(&served, "status").contains("free; its thin disks may take"));
}
