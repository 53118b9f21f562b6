//! The sentences that describe events, and the names of nodes in `ctl`.

use lunkeep_tests::served::Served;

use super::*;

const REGISTER: u8 = 6;
const RESERVE: u8 = 1;
const RELEASE: u8 = 2;
const CLEAR: u8 = 3;
const PREEMPT_AND_ABORT: u8 = 5;

/// The keys of whole-disk claims in cluster 7.
const CLAIM_A: u64 = 0x0007_0015_0000_0001;
const PARKED_A: u64 = 0x0007_0016_0000_0001;
const CLAIM_B: u64 = 0x0007_0025_0000_0002;

fn login(served: &Served, host: &str, isid: u16, alias: Option<&str>) -> Peer {
    let name = format!("iqn.2026-11.org.example:{host}");
    let mut keys = vec![("InitiatorName", &*name)];
    keys.extend(alias.map(|alias| ("InitiatorAlias", alias)));
    Peer::login_with(served.target.portal(), &served.target.iqn(), isid, &keys).unwrap()
}

#[track_caller]
fn send(peer: &mut Peer, action: u8, key: u64, action_key: u64) {
    assert!(peer.is_ready(0));
    assert_eq!(peer.reserve_out(0, action, key, action_key, 0), 0);
}

fn text(served: &Served, line: &str) -> String {
    PROGRAMS
        .target(["ctl", "--socket", served.target.socket()].into_iter().chain(line.split(' ')))
        .expect_success()
}

/// The sentences that are not routine.
fn story(served: &Served) -> Vec<String> {
    let events = served.ctl("events");
    let notable = events["events"].as_array().unwrap().iter().filter(|event| event["routine"] == false);
    notable.map(|event| event["summary"].as_str().unwrap().to_owned()).collect()
}

fn wait_for_endings(served: &Served, count: usize) {
    wait_until("the sessions have ended", || {
        text(served, "events --all").matches("session ended").count() == count
    });
}

#[test]
fn takeover_says_what_became_of_the_holder() {
    #[derive(Clone, Copy, PartialEq)]
    enum Holder {
        Parks,
        Crashes,
        LogsOut,
        Stays,
    }
    let nodes = [Some("data on a"), Some("data on b")];
    for (aliases, holder, expected) in [
        (nodes, Holder::Parks, "b took over data from a, which had released it"),
        (nodes, Holder::Crashes, "b took over data from a, which had stopped responding"),
        (nodes, Holder::Stays, "b took over data from a, which had stopped responding"),
        (nodes, Holder::LogsOut, "b took over data from a, which had logged out"),
        ([Some("a"), Some("b")], Holder::Stays, "b took over LUN 0 from a and fenced it"),
        ([None, None], Holder::Parks, "host-2 took over LUN 0 from host-1, which had released it"),
    ] {
        let served = Served::disk(PROGRAMS, "a.raw,size=4M");
        let mut a = login(&served, "host-1", 1, aliases[0]);
        let mut b = login(&served, "host-2", 1, aliases[1]);
        send(&mut a, REGISTER, 0, CLAIM_A);
        send(&mut a, RESERVE, CLAIM_A, 0);
        let key = if holder == Holder::Parks { PARKED_A } else { CLAIM_A };
        match holder {
            Holder::Parks => send(&mut a, REGISTER, 0, key),
            Holder::Crashes => drop(a),
            Holder::LogsOut => a.logout(),
            Holder::Stays => {}
        }
        wait_for_endings(&served, matches!(holder, Holder::Crashes | Holder::LogsOut).into());
        send(&mut b, REGISTER, 0, CLAIM_B);
        send(&mut b, PREEMPT_AND_ABORT, CLAIM_B, key);
        assert_eq!(story(&served).last().unwrap(), expected);
        let line = text(&served, "events --last 1");
        assert!(line.contains(expected) && !line.contains("PREEMPT"), "{line}");
        assert_eq!(text(&served, "session list").contains("fenced"), holder == Holder::Stays, "{expected}");
    }
}

#[test]
fn fencing_and_releasing_are_told_without_routine_steps() {
    let served = Served::disk(PROGRAMS, "a.raw,size=4M");
    let mut a = login(&served, "host-1", 1, Some("a"));
    let mut b = login(&served, "host-2", 1, Some("b"));
    send(&mut a, REGISTER, 0, 0xa);
    send(&mut b, REGISTER, 0, 0xb);
    send(&mut a, RESERVE, 0xa, 0);
    assert!(text(&served, "status").contains("LUN 0: held by a"));
    assert!(text(&served, "reservations").contains("  b  iqn.2026-11.org.example:host-2"));
    send(&mut a, PREEMPT_AND_ABORT, 0xa, 0xb);
    assert!(text(&served, "session list").contains("  b  fenced  "));
    send(&mut a, RELEASE, 0xa, 0);
    assert!(!text(&served, "session list").contains("fenced"));
    send(&mut a, CLEAR, 0xa, 0);
    let expected = [
        "a logged in",
        "b logged in",
        "a took LUN 0",
        "a fenced b from LUN 0",
        "a released LUN 0",
        "a cleared the reservation and all registrations of LUN 0",
    ];
    assert_eq!(story(&served), expected);
    assert!(text(&served, "events --all").contains("b registered for LUN 0  [REGISTER AND IGNORE"));
}

#[test]
fn sessions_that_only_check_a_lun_are_routine() {
    let served = Served::disk(PROGRAMS, "a.raw,size=4M");
    let mut owner = login(&served, "host", 1, Some("data on a"));
    send(&mut owner, REGISTER, 0, CLAIM_A);
    send(&mut owner, RESERVE, CLAIM_A, 0);
    login(&served, "host", 2, Some("a")).logout();
    drop(login(&served, "host", 3, Some("a")));
    wait_for_endings(&served, 2);
    assert!(text(&served, "events --last 1").contains("a took data"));
    drop(owner);
    wait_for_endings(&served, 3);
    let _back = login(&served, "host", 2, Some("a"));
    assert_eq!(
        story(&served),
        [
            "a logged in",
            "a took data",
            "a is gone: it lost its connection, and still holds data",
            "a logged in again"
        ]
    );
}

#[test]
fn new_login_ends_the_fenced_mark_only_for_a_cluster_node() {
    for (alias, stays_fenced) in [("a", true), ("data on a", false)] {
        let served = Served::disk(PROGRAMS, "a.raw,size=4M");
        let mut a = login(&served, "host-1", 1, Some(alias));
        let mut b = login(&served, "host-2", 1, None);
        send(&mut a, REGISTER, 0, CLAIM_A);
        send(&mut a, RESERVE, CLAIM_A, 0);
        send(&mut b, REGISTER, 0, CLAIM_B);
        send(&mut b, PREEMPT_AND_ABORT, CLAIM_B, CLAIM_A);
        a.logout();
        let _again = login(&served, "host-1", 1, Some(alias));
        assert_eq!(text(&served, "session list").contains("fenced"), stays_fenced, "{alias}");
    }
}

#[test]
fn shared_claim_tells_who_joins_and_leaves() {
    let served = Served::disk(PROGRAMS, "a.raw,size=4M");
    let mut a = login(&served, "host-1", 1, Some("data on a"));
    let mut b = login(&served, "host-2", 1, Some("data on b"));
    send(&mut b, REGISTER, 0, CLAIM_B);
    let all_registrants = [0x5f, RESERVE, 7, 0, 0, 0, 0, 0, 24, 0];
    assert_eq!(
        b.command_out(0, &all_registrants, &[&CLAIM_B.to_be_bytes()[..], &[0; 16]].concat()).status,
        0
    );
    send(&mut a, REGISTER, 0, CLAIM_A);
    send(&mut a, REGISTER, 0, PARKED_A);
    let expected = ["b reserved data for all registrants", "a registered for data", "a released data"];
    assert_eq!(story(&served)[2..], expected);
}
