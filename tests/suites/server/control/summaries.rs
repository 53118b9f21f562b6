//! The sentences that describe events, and the names of nodes in `ctl`.

use lunkeep_tests::http::Door;
use lunkeep_tests::served::Served;
use serde_json::json;

use super::nodes::*;
use super::*;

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
    assert_eq!(story(&served).last().unwrap(), "a took data");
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

/// What the page shows for a refused request.
fn cause(served: &Served, path: &str, request: &Value) -> String {
    let reply = Door::Socket(served.target.socket()).ask("POST", path, Some(&request.to_string()));
    let body: Value = serde_json::from_str(&reply.body).unwrap();
    body["cause"].as_str().or(body["error"].as_str()).unwrap().to_owned()
}

fn lun(served: &Served, number: usize) -> Value {
    served.ctl("status")["targets"][0]["luns"][number].take()
}

#[test]
fn claimed_lun_names_its_node_and_stays_reserved() {
    let served = Served::disk(PROGRAMS, "a.raw,size=4M");
    let mut a = login(&served, "host-1", 1, Some("vm/1"));
    assert!(a.is_ready(0));
    assert_eq!(a.write_blocks(0, 0, &[1; 512], 512).status, 0);
    send(&mut a, REGISTER, 0, CLAIM_A);
    send(&mut a, RESERVE, CLAIM_A, 0);
    let cause = cause(&served, "/v1/luns/delete", &json!({"lun": "0"}));
    assert!(cause.contains("it was written by vm/1, still logged in"), "{cause}");
    send(&mut a, REGISTER, 0, PARKED_A);
    assert_eq!(lun(&served, 0)["summary"], "released by vm/1, and reserved for the next claim");
}

#[test]
fn changes_to_files_are_told_as_lasting() {
    let served = Served::disk(PROGRAMS, "a.vhdx,size=4M");
    let [a, b, c] = ["a.vhdx", "b.vhdx", "c.raw"].map(|name| served.folder.name(name));
    let check = |fate: Option<&str>| {
        let warning = |fate| {
            format!("{a} {fate}, and the next start will refuse the old path; change the command line")
        };
        let status = served.ctl("status");
        assert_eq!(status["warnings"], json!(Vec::from_iter(fate.map(warning))));
        assert_eq!(status["temporary"], json!([]));
    };
    served.ctl("lun grow 0 4M");
    served.ctl(&format!("lun rename 0 {b}"));
    check(Some(&format!("is now {b}")));
    served.ctl(&format!("lun rename 0 {a}"));
    assert_eq!(served.ctl("status")["warnings"], json!([]));
    served.ctl(&format!("lun convert 0 {c}"));
    check(Some(&format!("is now {c}")));
    let delete = json!({"lun": "0"}).to_string();
    assert_eq!(
        Door::Socket(served.target.socket()).ask("POST", "/v1/luns/delete", Some(&delete)).status,
        200
    );
    check(Some("was deleted"));
    let expected = [
        format!("LUN 0: renamed from {a} to {b}"),
        format!("LUN 0: renamed from {b} to {a}"),
        format!("LUN 0: converted to {c}"),
        "LUN 0 removed".into(),
        format!("LUN 0 deleted, with its image {c}"),
    ];
    assert_eq!(story(&served), expected);
}

#[test]
fn causes_are_true_and_need_no_command_line() {
    let served = Served::disk(PROGRAMS, "golden.vhdx,size=4M");
    let [golden, clone, missing, unknown] =
        ["golden.vhdx", "clone.vhdx", "missing.raw", "unknown.dat"].map(|name| served.folder.name(name));
    served.ctl("lun remove 0");
    let lun = served.ctl(&format!("lun add {clone},from={golden}"))["lun"].take();
    let name = lun.as_str().unwrap();
    std::fs::write(&unknown, [7; 4096]).unwrap();
    for (path, ending) in [
        (&missing, "does not exist".into()),
        (&clone, format!("is already the image of LUN {name}")),
        (&unknown, "from the name or the content".into()),
        (&golden, format!("is the parent of LUN {name}, so it cannot be written")),
    ] {
        let cause = cause(&served, "/v1/luns", &json!({"path": path}));
        assert!(cause.ends_with(&ending), "{cause}");
    }
    let cause = cause(&served, "/v1/luns/grow", &json!({"lun": lun, "size": 1 << 20}));
    assert!(cause.starts_with("it has 4 MiB, and can only grow"), "{cause}");
}

#[test]
fn changes_that_a_link_or_a_lost_file_prevents_are_not_offered() {
    let served = Served::disk(PROGRAMS, "a.raw,size=4M");
    let [a, b, c, link] = ["a.raw", "b.raw", "c.raw", "link.raw"].map(|name| served.folder.name(name));
    std::fs::write(&b, [0; 4096]).unwrap();
    std::os::unix::fs::symlink(&b, &link).unwrap();
    served.ctl(&format!("lun add {link}"));
    assert_eq!(lun(&served, 1)["refusals"]["delete"], "its path is a symbolic link");
    served.ctl(&format!("lun rename 1 {c}"));
    assert_eq!(lun(&served, 1)["refusals"]["delete"], Value::Null);
    std::fs::rename(&c, &b).unwrap();
    wait_until("the move is noticed", || lun(&served, 1)["refusals"]["rename"].is_string());
    assert!(lun(&served, 1)["refusals"]["grow"].is_string());
    assert!(served.refused("lun grow 1 8M").contains("move it back"));

    std::fs::remove_file(&a).unwrap();
    let cause = cause(&served, "/v1/luns/grow", &json!({"lun": "0", "size": 8 << 20}));
    assert!(cause.contains("moved, replaced or removed"), "{cause}");
    wait_until("the deletion is noticed", || lun(&served, 0)["refusals"]["grow"].is_string());
    for change in ["grow", "rename", "delete"] {
        let reason = "the image was deleted; converting the LUN rescues its data";
        assert_eq!(lun(&served, 0)["refusals"][change], reason);
    }
    served.ctl(&format!("lun convert 0 {}", served.folder.name("rescued.raw")));
    wait_until("it can grow again", || lun(&served, 0)["refusals"]["grow"].is_null());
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
