//! Reloading the configuration: only the differences are applied, and other sessions are not affected.

use std::thread;

use lunkeep_tests::report::long_tier;
use lunkeep_tests::served::Served;
use lunkeep_tests::wire::{INITIATOR, Peer, Refused, opcode, rw10};
use rustix::process::{Pid, kill_process};
use serde_json::json;

use super::*;

const GOOD: u8 = 0;
const CHANGED: &str = "iqn.2026-11.org.example:changed";
const STEADY: &str = "iqn.2026-11.org.example:steady";

const HEAD: &str = "state = \"state\"\n[[portal]]\nlisten = \"127.0.0.1:0\"\n";

fn targets(changed: &str, more: &str) -> String {
    format!(
        "{HEAD}[[target]]\nname = \"{CHANGED}\"\n{changed}\n[[target]]\nname = \"{STEADY}\"\n\
         lun = [{{ path = \"steady.raw\", size = \"1M\" }}]\n{more}"
    )
}

fn serve(changed: &str) -> Served {
    Served::configured(PROGRAMS, Folder::new(), &targets(changed, ""))
}

/// Starts a server after writing a secret file for each of [`USERS`].
fn serve_with_secrets(changed: &str, more: &str) -> Served {
    let folder = Folder::new();
    for (user, secret) in USERS {
        folder.write(&format!("{user}.secret"), secret);
    }
    Served::configured(PROGRAMS, folder, &targets(changed, more))
}

fn rewrite(served: &Served, changed: &str, more: &str) {
    served.folder.write("lab.toml", targets(changed, more));
}

fn login(served: &Served, name: &str, isid: u16) -> Peer {
    let mut peer = Peer::login(served.target.portal(), name, isid);
    assert!(peer.is_ready(0));
    peer
}

fn login_as(served: &Served, user: (&str, &str), isid: u16) -> Peer {
    let mut peer = Peer::login_as(served.target.portal(), CHANGED, isid, user, &[]).unwrap();
    assert!(peer.is_ready(0));
    peer
}

const ALICE: (&str, &str) = ("alice", "correct horse battery");
const BOB: (&str, &str) = ("bob", "stapled by bob himself");
const CAROL: (&str, &str) = ("carol", "carol's own secret");
/// Credentials of the CHAP users and of the target itself.
const USERS: [(&str, &str); 4] = [ALICE, BOB, CAROL, ("target", "secret of the target")];

/// Returns the configuration [`ONE`], restricted to these CHAP users.
fn chap_config(users: &[(&str, &str)]) -> String {
    let entry =
        |(user, _): &(&str, &str)| format!("{{ user = \"{user}\", secret_file = \"{user}.secret\" }}");
    format!("{ONE}\nchap = [{}]", users.iter().map(entry).collect::<Vec<_>>().join(", "))
}

/// Whether the session was asked to log out, and then dropped.
fn was_evicted(peer: &mut Peer) -> bool {
    let messages: Vec<_> =
        peer.until_closed().into_iter().map(|frame| (frame.opcode(), frame.bhs[36])).collect();
    messages == [(opcode::ASYNC_MESSAGE, 1), (opcode::ASYNC_MESSAGE, 3)]
}

const ONE: &str = "lun = [{ path = \"a.raw\", size = \"1M\" }]";
const TWO: &str = "lun = [{ path = \"a.raw\", size = \"1M\" }, { path = \"b.raw\", size = \"2M\" }]";

fn sense(peer: &mut Peer, lun: u8) -> Option<(u8, u8, u8)> {
    peer.command_in(lun, &[0; 6], 0).sense_code()
}

#[test]
fn reload_applies_only_differences() {
    let served = serve(ONE);
    let (mut own, mut other) = (login(&served, CHANGED, 1), login(&served, STEADY, 2));
    assert_eq!(served.ctl("reload")["added"], serde_json::json!([]));
    rewrite(&served, TWO, "");
    let reloaded = served.ctl("reload --check");
    assert_eq!(
        (&reloaded["done"], &reloaded["added"]),
        (&false.into(), &serde_json::json!([format!("{CHANGED}/1")]))
    );
    assert_eq!(sense(&mut own, 0), None, "`reload --check` affected a session");
    assert_eq!(served.ctl("reload")["done"], true);
    assert_eq!(sense(&mut own, 0), Some((6, 0x3f, 0x0e)), "REPORTED LUNS DATA HAS CHANGED");
    assert_eq!(sense(&mut own, 1), Some((6, 0x29, 0)));
    assert_eq!(sense(&mut other, 0), None);
    // Changing a LUN's image makes the reload remove the LUN and add it again.
    rewrite(&served, &TWO.replace("b.raw", "c.raw").replace("2M", "4M"), "");
    let reloaded = served.ctl("reload --force");
    assert_eq!(
        (&reloaded["removed"], &reloaded["added"]),
        (&reloaded["added"], &serde_json::json!([format!("{CHANGED}/1")]))
    );
    assert_eq!(served.ctl("status")["targets"][0]["luns"][1]["size"], 4 << 20);
    assert!(
        PROGRAMS.target(["image", "check", &served.folder.name("b.raw")]).success(),
        "b.raw is still open or is damaged"
    );
    rewrite(
        &served,
        ONE,
        "[[target]]\nname = \"iqn.2026-11.org.example:third\"\nlun = [{ path = \"b.raw\" }, { same_as = \"iqn.2026-11.org.example:steady/0\" }]\n",
    );
    served.ctl("reload");
    let mut third = Peer::login(served.target.portal(), "iqn.2026-11.org.example:third", 3);
    assert!(third.is_ready(0) && third.is_ready(1));
    // Sharing the LUN with the third target adds a target port. The existing session gets only a unit
    // attention.
    assert_eq!(other.read_blocks(0, 0, 1, 512).sense_code(), Some((6, 0x3f, 3)), "INQUIRY DATA HAS CHANGED");
    assert_eq!(other.read_blocks(0, 0, 1, 512).status, GOOD);
    rewrite(&served, ONE, "");
    drop(third);
    served.ctl("reload");
    let refused = Peer::login_with(served.target.portal(), "iqn.2026-11.org.example:third", 3, &[]);
    assert_eq!(refused.map(drop).unwrap_err().detail, 4, "target removed");
    served.target.stop();
}

#[test]
fn invalid_reload_changes_nothing() {
    let served = serve(ONE);
    let before = served.ctl("status");
    let mut peer = login(&served, CHANGED, 1);
    let cases = [
        (targets(TWO, "[limits]\nsessions = 5\n"), vec!["[limits]", "restart"]),
        (
            targets(TWO, "")
                .replace("127.0.0.1:0", "127.0.0.1:1")
                .replace("state = \"state\"", "parent_dirs = [\".\"]"),
            vec!["[[portal]]", "parent_dirs", "state"],
        ),
        (
            targets(&TWO.replace("b.raw\", size = \"2M\"", "missing.raw\""), ""),
            vec!["missing.raw", "does not exist"],
        ),
        (
            targets(
                "lun = [{ path = \"new.raw\", size = \"1M\" }, { path = \"no1\" }, { path = \"no2\" }]",
                "",
            ),
            vec!["no1 does not exist", "no2 does not exist"],
        ),
        (targets(&TWO.replace("b.raw", "a.raw"), ""), vec!["a.raw", "given twice"]),
        (
            targets(
                "lun = [{ path = \"new.raw\", size = \"1M\" }, { path = \"./new.raw\", size = \"1M\" }]",
                "",
            ),
            vec!["new.raw is given twice"],
        ),
        (
            targets("lun = [{ path = \"new.raw\", size = \"1M\" }, { path = \"b.vhd\", size = \"3T\" }]", ""),
            vec!["cannot create", "b.vhd"],
        ),
        (targets(&TWO.replace("path = \"b", "pth = \"b"), ""), vec!["pth", "path", "lab.toml:"]),
        (String::new(), vec!["no [[target]]"]),
    ];
    for (text, parts) in cases {
        served.folder.write("lab.toml", &text);
        for question in [&["reload", "--check"] as &[&str], &["reload"]] {
            let reason = PROGRAMS.ctl_refused(&served.target, question);
            assert!(parts.iter().all(|part| reason.contains(part)), "{parts:?}: {reason}");
            assert!(reason.contains("nothing was changed"), "{reason}");
            assert!(!served.folder.file("new.raw").exists());
        }
        let mut after = served.ctl("status");
        after["targets"][0]["sessions"] = 0.into();
        assert_eq!(after["targets"], before["targets"], "{parts:?}");
        assert_eq!(sense(&mut peer, 0), None);
    }
    drop(peer);
    served.target.stop();
}

#[test]
fn sighup_disconnects_only_initiators_that_lost_access() {
    let only = |names: &[&str]| {
        let entry = |name: &&str| format!("{{ name = \"iqn.2026-11.org.example:{name}\" }}");
        format!("{ONE}\ninitiator = [{}]", names.iter().map(entry).collect::<Vec<_>>().join(", "))
    };
    let served = serve(&only(&["a", "b"]));
    let login = |name: &str, isid| {
        let key = format!("iqn.2026-11.org.example:{name}");
        Peer::login_with(served.target.portal(), CHANGED, isid, &[("InitiatorName", &key)])
    };
    let (mut stays, mut goes) = (login("a", 1).unwrap(), login("b", 2).unwrap());
    assert!(stays.is_ready(0) && goes.is_ready(0));
    rewrite(&served, &only(&["a", "c"]), "");
    let mut target = served.target;
    target.daemon().signal(Signal::HUP);
    assert!(was_evicted(&mut goes));
    target.wait_for_log("configuration reloaded");
    assert_eq!(sense(&mut stays, 0), None);
    let again = |name: &str, isid| {
        let key = format!("iqn.2026-11.org.example:{name}");
        Peer::login_with(target.portal(), CHANGED, isid, &[("InitiatorName", &key)])
    };
    assert_eq!(again("b", 3).map(drop).unwrap_err().class, 2);
    assert!(again("c", 4).is_ok());
    drop(stays);
    target.stop();
}

#[test]
fn changing_chap_user_drops_only_that_users_sessions() {
    let served = serve_with_secrets(&chap_config(&[ALICE, BOB]), "");
    let (mut alice, mut bob) = (login_as(&served, ALICE, 1), login_as(&served, BOB, 2));
    let own = |users: &[_]| {
        format!(
            "{}\nmutual_chap = {{ user = \"target\", secret_file = \"target.secret\" }}",
            chap_config(users)
        )
    };
    rewrite(&served, &own(&[CAROL, BOB, ALICE]), "");
    assert_eq!(served.ctl("reload")["changed"], serde_json::json!([CHANGED]));
    assert_eq!(
        (sense(&mut alice, 0), sense(&mut bob, 0)),
        (None, None),
        "adding a CHAP user affected a session"
    );
    served.folder.write("target.secret", "another one of the target");
    assert_eq!(served.ctl("reload")["changed"], serde_json::json!([CHANGED]));
    assert_eq!(
        (sense(&mut alice, 0), sense(&mut bob, 0)),
        (None, None),
        "changing the target's secret affected a session"
    );

    rewrite(&served, &own(&[CAROL, ALICE]), "");
    served.ctl("reload");
    assert!(was_evicted(&mut bob), "the session of a removed CHAP user survived");
    assert_eq!(sense(&mut alice, 0), None);

    let mut carol = login_as(&served, CAROL, 3);
    served.folder.write("alice.secret", "incorrect horse battery");
    served.ctl("reload");
    assert_eq!(sense(&mut alice, 0), None, "a new CHAP secret affected a session");
    alice.logout();
    assert_eq!(sense(&mut carol, 0), None);
    let again = Peer::login_as(served.target.portal(), CHANGED, 1, ALICE, &[]);
    assert_eq!(again.map(drop), Err(Refused { class: 2, detail: 1 }));
    login_as(&served, ("alice", "incorrect horse battery"), 1);
    drop(carol);
    served.target.stop();
}

#[test]
fn mutual_chap_secret_must_differ_from_initiator_secrets() {
    let own = |name: &str| {
        format!(
            "{}\nmutual_chap = {{ user = \"target\", secret_file = \"{name}.secret\" }}",
            chap_config(&[ALICE])
        )
    };
    let served = serve_with_secrets(&own("target"), "");
    let add = |secret: &str| {
        let secret = served.folder.name(&format!("{secret}.secret"));
        let name = "iqn.2026-11.org.example:late".to_owned();
        [
            "--temporary".into(),
            "target".into(),
            "add".into(),
            name,
            "--chap-user=bob".into(),
            format!("--chap-secret-file={secret}"),
        ]
    };
    let reason = PROGRAMS.ctl_refused(&served.target, &add("target").each_ref().map(String::as_str));
    assert!(reason.contains("\"bob\"") && reason.contains("must differ"), "{reason}");
    PROGRAMS.ctl(&served.target, &add("bob").each_ref().map(String::as_str));
    rewrite(&served, &own("bob"), "");
    let reason = served.refused("reload");
    assert!(reason.contains("must differ") && reason.contains("nothing was changed"), "{reason}");
    rewrite(&served, &own("carol"), "");
    served.ctl("reload");
    served.target.stop();
}

#[test]
fn enabling_chap_drops_unauthenticated_sessions() {
    let served = serve_with_secrets(ONE, "");
    let mut anonymous = login(&served, CHANGED, 1);
    rewrite(&served, &chap_config(&[ALICE]), "");
    served.ctl("reload");
    assert!(was_evicted(&mut anonymous));
    let mut alice = login_as(&served, ALICE, 2);
    rewrite(&served, ONE, "");
    served.ctl("reload");
    assert_eq!(sense(&mut alice, 0), None, "disabling CHAP affected a session");
    let mut anonymous = login(&served, CHANGED, 3);
    rewrite(&served, &chap_config(&[ALICE]), "");
    served.ctl("reload");
    assert!(was_evicted(&mut anonymous));
    assert_eq!(sense(&mut alice, 0), None, "the authenticated session continues");
    drop(alice);
    served.target.stop();
}

#[test]
fn large_time2wait_does_not_extend_logout_deadline() {
    let mut served = serve_with_secrets(ONE, "");
    let keys = [("DefaultTime2Wait", "3600")];
    let mut stays = Peer::login_with(served.target.portal(), CHANGED, 1, &keys).unwrap();
    rewrite(&served, &chap_config(&[ALICE]), "");
    served.target.daemon().signal(Signal::HUP);
    let asked = stays.expect(opcode::ASYNC_MESSAGE);
    assert_eq!((asked.bhs[36], &asked.bhs[42..44]), (1, &[0, 2][..]), "seconds to log out (RFC 7143 §11.9)");
    stays.until_closed();
    served.target.stop();
}

#[test]
fn session_ends_if_chap_user_of_one_connection_is_removed() {
    let limits = "[limits]\nmax_connections = 2\n";
    let served = serve_with_secrets(&chap_config(&[ALICE, BOB]), limits);
    let portal = served.target.portal();
    let mut first = Peer::login_as(portal, CHANGED, 1, ALICE, &[("MaxConnections", "2")]).unwrap();
    let mut second = Peer::join_as(portal, CHANGED, 1, first.tsih, 1, BOB).unwrap();
    assert!(first.is_ready(0));
    rewrite(&served, &chap_config(&[ALICE]), limits);
    served.ctl("reload");
    first.until_closed();
    second.until_closed();
    assert_eq!(served.ctl("status")["targets"][0]["sessions"], 0);
    served.target.stop();
}

#[test]
fn enabling_chap_fails_login_in_progress() {
    let served = serve_with_secrets(ONE, "");
    let mut slow = Peer::connect(served.target.portal());
    let identity = [("InitiatorName", INITIATOR), ("TargetName", CHANGED), ("SessionType", "Normal")];
    // CSG = LoginOperationalNegotiation, without T.
    slow.login_step(0x04, 1, (0, 0), &identity).unwrap();
    rewrite(&served, &chap_config(&[ALICE]), "");
    served.ctl("reload");
    let refused = slow.negotiate(1, (0, 0), &[]).unwrap_err();
    assert_eq!(refused, Refused { class: 3, detail: 1 }, "expected a retryable login status");
    served.target.stop();
}

#[test]
fn changes_to_target_are_rejected_during_its_removal() {
    let served = serve(ONE);
    let mut held = login(&served, CHANGED, 1);
    thread::scope(|scope| {
        let first =
            scope.spawn(|| PROGRAMS.ctl(&served.target, &["target", "remove", CHANGED, "--within", "20"]));
        // The removal is in progress: the initiator has been asked to log out.
        assert_eq!(held.expect(opcode::ASYNC_MESSAGE).bhs[36], 1);
        for change in [
            &["target", "redirect", CHANGED, "--to", "127.0.0.1:1"][..],
            &["target", "remove", CHANGED],
            &["lun", "grow", &format!("{CHANGED}/0"), "2M"],
            &["reload"],
        ] {
            rewrite(&served, &format!("alias = \"x\"\n{ONE}"), "");
            let reason = PROGRAMS.ctl_refused(&served.target, change);
            assert!(reason.contains("in progress") && reason.contains("nothing was changed"), "{reason}");
        }
        held.logout();
        assert_eq!(first.join().unwrap()["sessions"]["obeyed"], 1);
    });
    assert_eq!(std::fs::metadata(served.folder.file("a.raw")).unwrap().len(), 1 << 20);
    served.target.stop();
}

#[test]
fn reload_on_sighup_waits_for_target_removal_in_progress() {
    let served = serve(ONE);
    let mut held = login(&served, STEADY, 1);
    let target = served.target;
    let process = PROGRAMS.ctl(&target, &["status"])["pid"]
        .as_i64()
        .and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
    thread::scope(|scope| {
        let removal = scope.spawn(|| PROGRAMS.ctl(&target, &["target", "remove", STEADY, "--within", "20"]));
        assert_eq!(held.expect(opcode::ASYNC_MESSAGE).bhs[36], 1);
        let text = targets(TWO, "");
        served.folder.write("lab.toml", text.rsplit_once("[[target]]").unwrap().0);
        kill_process(process.unwrap(), Signal::HUP).unwrap();
        held.logout();
        removal.join().unwrap();
    });
    target.wait_for_log("configuration reloaded");
    assert_eq!(PROGRAMS.ctl(&target, &["status"])["targets"][0]["luns"].as_array().unwrap().len(), 2);
    target.stop();
}

#[test]
fn failed_target_add_deletes_only_images_it_created() {
    let served = serve(ONE);
    let files = |folder: &str| {
        let entries = std::fs::read_dir(served.folder.file(folder)).unwrap();
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        names
    };
    let all = || [files("."), files("state")];
    let late = "iqn.2026-11.org.example:late";
    let new = format!("{},size=1M", served.folder.name("new.raw"));
    let (old, missing) = (served.folder.write("old.raw", [7; 512]), served.folder.name("missing.raw"));
    let before = all();
    let add = ["target", "add", late, "--disk", &new, "--disk", &missing];
    assert!(PROGRAMS.ctl_refused(&served.target, &add).contains("missing.raw"));
    assert_eq!(all(), before);
    let old = format!("{},size=1M", old.display());
    PROGRAMS.ctl_refused(&served.target, &["target", "add", late, "--disk", &old, "--disk", &missing]);
    assert_eq!(std::fs::read(served.folder.file("old.raw")).unwrap(), [7; 512]);
    PROGRAMS.ctl(&served.target, &["target", "add", late, "--disk", &new]);
    served.target.stop();
}

#[test]
fn reload_can_replace_image_and_keep_serial_number() {
    let lun = |image: &str| format!("lun = [{{ path = \"{image}.raw\", size = \"1M\", serial = \"S-1\" }}]");
    let served = serve(&lun("a"));
    rewrite(&served, &lun("b"), "");
    served.ctl("reload");
    let status = served.ctl("status")["targets"][0]["luns"][0].clone();
    assert_eq!(
        (status["path"].as_str(), &status["serial"]),
        (Some(&*served.folder.name("b.raw")), &json!("S-1"))
    );
    served.target.stop();
}

#[test]
fn serial_number_is_reusable_after_lun_is_removed_from_all_targets() {
    let own = |image: &str| format!("lun = [{{ path = \"{image}.raw\", size = \"1M\", serial = \"S-1\" }}]");
    let twin = |lun: &str| format!("[[target]]\nname = \"iqn.2026-11.org.example:twin\"\n{lun}\n");
    let shared = twin(&format!("lun = [{{ same_as = \"{CHANGED}/0\" }}]"));
    let served = Served::configured(PROGRAMS, Folder::new(), &targets(&own("a"), &shared));
    let changed = own("a").replace("path", "removable = true, path");
    for kept in [own("a"), changed] {
        rewrite(&served, &kept, &twin(&own("b")));
        let reason = served.refused("reload");
        assert!(reason.contains("have the same serial number"), "{reason}");
    }
    rewrite(&served, &own("b"), &shared);
    served.ctl("reload");
    let status = served.ctl("status");
    for target in [0, 2] {
        let path = status["targets"][target]["luns"][0]["path"].as_str();
        assert_eq!(path, Some(&*served.folder.name("b.raw")));
    }
    served.target.stop();
}

/// After `ctl` has inserted another medium, a reload changes one of the LUN's options. The LUN must then
/// serve the image from the configuration file again.
#[test]
fn reload_of_changed_lun_restores_configured_medium() {
    let own = |more: &str| format!("lun = [{{ path = \"a.raw\", size = \"1M\", removable = true{more} }}]");
    let served = serve(&own(""));
    let (lun, other) = (format!("{CHANGED}/0"), served.folder.write("b.raw", vec![0x99; 1 << 20]));
    PROGRAMS.ctl(&served.target, &["lun", "eject", &lun]);
    PROGRAMS.ctl(&served.target, &["lun", "insert", &lun, other.to_str().unwrap()]);
    rewrite(&served, &own(", read_only = true"), "");
    served.ctl("reload --check");
    assert_eq!(served.ctl("reload")["added"], json!([lun]));
    let mut peer = login(&served, CHANGED, 1);
    assert_eq!(peer.read_blocks(0, 0, 1, 512).data, [0; 512]);
    assert_eq!(peer.write_blocks(0, 0, &[1; 512], 512).sense_code(), Some((7, 0x27, 0)), "WRITE PROTECTED");
    drop(peer);
    served.target.stop();
}

#[test]
fn invalid_options_leave_lun_untouched() {
    let lun = "lun = [{ path = \"a.vhdx\", size = \"4M\" }]";
    let served = serve(lun);
    let mut peer = login(&served, CHANGED, 1);
    let steady = served.ctl("status")["targets"][1]["luns"][0]["serial"].clone();
    let refused = |options: &str, part: &str| {
        rewrite(&served, &lun.replace("size", &format!("{options}, size")), "");
        for question in [&["reload", "--check"] as &[&str], &["reload"]] {
            let reason = PROGRAMS.ctl_refused(&served.target, question);
            assert!(reason.contains(part) && reason.contains("nothing was changed"), "{reason}");
        }
    };
    refused("block_size = 4096", "a.vhdx has blocks of 512 bytes");
    refused("number = 1, block_size = 4096", "a.vhdx has blocks of 512 bytes");
    refused("format = \"vhd\"", "a.vhdx");
    refused(&format!("serial = {steady}"), "have the same serial number");
    std::fs::rename(served.folder.file("a.vhdx"), served.folder.file("b.vhdx")).unwrap();
    refused("block_size = 512", "replaced or removed");
    refused("read_only = true", "replaced or removed");
    std::fs::rename(served.folder.file("b.vhdx"), served.folder.file("a.vhdx")).unwrap();
    assert_eq!(sense(&mut peer, 0), None);
    drop(peer);
    served.target.stop();
}

#[test]
fn reload_is_refused_if_it_conflicts_with_lun_or_target_added_by_ctl() {
    let served = serve(ONE);
    let (lun, late) = (format!("{CHANGED}/1"), "iqn.2026-11.org.example:late");
    PROGRAMS.ctl(
        &served.target,
        &[
            "--temporary",
            "lun",
            "add",
            "--target",
            CHANGED,
            &format!("{},size=2M", served.folder.name("b.raw")),
        ],
    );
    let shared = format!("[[target]]\nname = \"{late}\"\nlun = [{{ same_as = \"{lun}\" }}]\n");
    let before = served.ctl("status")["targets"].clone();
    let refused = |changed: &str, part: &str| {
        rewrite(&served, changed, &shared);
        for question in [&["reload", "--check"] as &[&str], &["reload"]] {
            let reason = PROGRAMS.ctl_refused(&served.target, question);
            assert!(reason.contains(part) && reason.contains("nothing was changed"), "{reason}");
        }
        assert_eq!(served.ctl("status")["targets"], before);
    };
    refused(&TWO.replace("b.raw", "c.raw"), &lun);
    for option in ["read_only = true", "removable = true", "serial = \"S-1\"", "block_size = 4096"] {
        refused(&TWO.replace("size = \"2M\"", option), &lun);
    }
    rewrite(&served, TWO, &shared);
    served.ctl("reload");
    let mut status = served.ctl("status")["targets"].clone();
    assert_eq!(status[0]["luns"][1]["refusals"]["delete"].take(), format!("it is also LUN {late}/0"));
    assert_eq!(status[0]["luns"], before[0]["luns"], "the reload changed LUNs that match the file");
    assert_eq!(status[1]["luns"][0]["path"].as_str(), Some(&*served.folder.name("b.raw")));

    rewrite(&served, TWO, "");
    served.ctl("reload");
    PROGRAMS.ctl(&served.target, &["--temporary", "target", "add", late]);
    rewrite(&served, TWO, &shared);
    assert!(served.refused("reload").contains(late));
    served.target.stop();
}

#[test]
fn lun_shared_via_ctl_can_be_added_to_config_file() {
    for other in ["iqn.2026-11.org.example:a", "iqn.2026-11.org.example:z"] {
        let served = serve(ONE);
        PROGRAMS.ctl(
            &served.target,
            &["lun", "add", "--target", CHANGED, &format!("{},size=2M", served.folder.name("b.raw"))],
        );
        PROGRAMS.ctl(&served.target, &["target", "add", other]);
        PROGRAMS
            .ctl(&served.target, &["lun", "add", "--target", other, "--same-as", &format!("{CHANGED}/1")]);
        rewrite(&served, TWO, "");
        served.ctl("reload");
        served.target.stop();
    }
}

/// `ctl` replaces a LUN's image. A reload must then refuse to export that LUN through a second target
/// (`same_as`), because the configuration file still names the old image.
#[test]
fn reload_refuses_to_share_lun_whose_image_differs_from_config() {
    let served = serve(ONE);
    let (lun, late) = (format!("{CHANGED}/0"), "iqn.2026-11.org.example:late");
    PROGRAMS.ctl(&served.target, &["--temporary", "lun", "remove", &lun]);
    PROGRAMS.ctl(
        &served.target,
        &[
            "--temporary",
            "lun",
            "add",
            "--target",
            CHANGED,
            &format!("{},size=2M", served.folder.name("b.raw")),
        ],
    );
    rewrite(&served, ONE, &format!("[[target]]\nname = \"{late}\"\nlun = [{{ same_as = \"{lun}\" }}]\n"));
    let reason = served.refused("reload");
    assert!(reason.contains(&format!("{late}/0")) && reason.contains("a different image"), "{reason}");
    assert!(!served.ctl("status").to_string().contains(late));
    served.target.stop();
}

#[test]
fn reload_reopens_a_disk_together_with_its_temporary_export() {
    let served = serve(ONE);
    let (lun, late) = (format!("{CHANGED}/0"), "iqn.2026-11.org.example:late");
    PROGRAMS.ctl(&served.target, &["--temporary", "target", "add", late]);
    PROGRAMS.ctl(&served.target, &["--temporary", "lun", "add", "--target", late, "--same-as", &lun]);
    let before = served.ctl("status")["targets"].clone();
    rewrite(&served, &ONE.replace("path", "block_size = 512, path"), "");
    assert_eq!(served.ctl("reload")["added"], json!([lun, format!("{late}/0")]));
    assert_eq!(served.ctl("status")["targets"], before);
    // Add a LUN with `ctl` and export it through a second target. Adding that LUN to the configuration file
    // is then allowed, because the reload need not reopen it.
    PROGRAMS.ctl(
        &served.target,
        &[
            "--temporary",
            "lun",
            "add",
            "--target",
            CHANGED,
            &format!("{},size=2M", served.folder.name("b.raw")),
        ],
    );
    PROGRAMS.ctl(
        &served.target,
        &["--temporary", "lun", "add", "--target", late, "--same-as", &format!("{CHANGED}/1")],
    );
    rewrite(&served, TWO, "");
    served.ctl("reload");
    served.target.stop();
}

#[test]
fn lun_stays_read_only_if_reload_cannot_make_it_writable() {
    let folder = Folder::new();
    let (golden, child) = (folder.name("golden.vhdx"), folder.name("child.vhdx"));
    PROGRAMS.target(["image", "create", &golden, "--size", "4M"]).expect_success();
    PROGRAMS.target(["image", "create", &child, "--parent", &golden]).expect_success();
    let luns = |writable: &str| {
        let lun = |name: &str| format!("{{ path = \"{name}\", read_only = {} }}", name != writable);
        format!("lun = [{}, {{ path = \"child.vhdx\" }}]", ["golden.vhdx", "a.raw"].map(lun).join(", "))
    };
    folder.write("a.raw", [7; 512]);
    let served = Served::configured(PROGRAMS, folder, &targets(&luns(""), ""));
    let before = served.ctl("status")["targets"].clone();
    rewrite(&served, &luns("golden.vhdx"), "");
    for question in [&["reload", "--check"] as &[&str], &["reload"]] {
        let reason = PROGRAMS.ctl_refused(&served.target, question);
        assert!(reason.contains("child.vhdx") && reason.contains("nothing was changed"), "{reason}");
    }
    // Take a read lock on the image. The reload's validation ignores the lock, so the reload fails later,
    // when it opens the image.
    let reader = std::fs::File::open(served.folder.file("a.raw")).unwrap();
    reader.lock_shared().unwrap();
    rewrite(&served, &luns("a.raw"), "");
    let reason = served.refused("reload");
    assert!(reason.contains("in use") && reason.contains("served as before"), "{reason}");
    assert_eq!(served.ctl("status")["targets"], before);
    drop(reader);
    assert_eq!(served.ctl("reload")["added"], json!([format!("{CHANGED}/1")]));
    let mut peer = login(&served, CHANGED, 1);
    while !peer.is_ready(1) {}
    assert_eq!(peer.write_blocks(1, 0, &[8; 512], 512).status, GOOD);
    drop(peer);
    served.target.stop();
}

#[test]
fn reload_resumes_after_partial_failure() {
    let text = |serials: [&str; 2], alias: &str| {
        let lun = |(name, serial): (&str, &str)| {
            // Adding the `format` option makes the reload remove the LUN and add it again.
            let format = if serial.ends_with('2') { ", format = \"raw\"" } else { "" };
            format!("{{ path = \"{name}.raw\", size = \"1M\", serial = \"{serial}\"{format} }}")
        };
        let luns: Vec<String> = ["a", "b"].into_iter().zip(serials).map(lun).collect();
        format!("alias = \"{alias}\"\nlun = [{}]", luns.join(", "))
    };
    let (old, new) = (text(["A-1", "B-1"], "old"), text(["A-2", "B-2"], "new"));
    let (a, b) = (format!("{CHANGED}/0"), format!("{CHANGED}/1"));
    for (mended, removed, added, changed) in
        [(&new, vec![], vec![&b], vec![]), (&old, vec![&a], vec![&a, &b], vec![CHANGED])]
    {
        let more = "[limits]\ndrain_timeout = 1\n";
        let folder = Folder::new();
        let config = folder.write("lab.toml", format!("faults = true\n{}", targets(&old, more)));
        let target = Target::configured(PROGRAMS, &config, &[]);
        let write =
            |text| std::fs::write(&config, format!("faults = true\n{}", targets(text, more))).unwrap();
        let mut peer = Peer::login(target.portal(), CHANGED, 1);
        assert!(peer.is_ready(1));
        PROGRAMS.ctl(&target, &["fault", "delay", "600000", "--operation", "write"]);
        let frame = peer.command_frame(1, &rw10(0x2a, 0, 1), 0xa1, 512).data([7; 512]);
        peer.send(&frame);
        while PROGRAMS.ctl(&target, &["status"])["targets"][0]["luns"][1]["tasks"] != 1 {}
        write(&new);
        let reason = PROGRAMS.ctl_refused(&target, &["reload", "--force"]);
        assert!(reason.contains(&b) && reason.contains("applied except for"), "{reason}");
        // Let the delayed write finish, because the server cannot close the old image until then.
        PROGRAMS.ctl(&target, &["fault", "remove"]);
        target.wait_for_log("b.raw is closed");
        write(mended);
        let reloaded = PROGRAMS.ctl(&target, &["reload"]);
        let reloaded = [&reloaded["removed"], &reloaded["added"], &reloaded["changed"]].map(Clone::clone);
        assert_eq!(reloaded, [json!(removed), json!(added), json!(changed)]);
        let served = &PROGRAMS.ctl(&target, &["status"])["targets"][0];
        let serials = [0, 1].map(|lun| served["luns"][lun]["serial"].as_str().unwrap().to_owned());
        assert!(serials.iter().all(|serial| mended.contains(serial)), "{serials:?}");
        drop(peer);
        target.stop();
    }
}

#[test]
fn login_redirect_set_by_ctl_survives_unrelated_reload() {
    let served = serve(ONE);
    PROGRAMS.ctl(&served.target, &["--temporary", "target", "redirect", CHANGED, "--to", "127.0.0.1:1"]);
    let to = || served.ctl("status")["targets"][0]["redirect"]["to"].clone();
    for (more, expected) in
        [("alias = \"x\"", "127.0.0.1:1"), ("redirect = { to = \"127.0.0.1:2\" }", "127.0.0.1:2")]
    {
        rewrite(&served, &format!("{ONE}\n{more}"), "");
        assert_eq!(served.ctl("reload")["changed"], json!([CHANGED]));
        assert_eq!(to(), expected);
    }
    served.target.stop();
}

/// The SendTargets list spans several Text Responses.
#[test]
fn discovery_and_reload_work_with_many_targets() {
    let many = if long_tier() { 500 } else { 150 };
    let folder = Folder::new();
    let config = |extra: &str| {
        let target = |n: usize| {
            let lun = |l: usize| format!("{{ path = \"t{n:03}-{l}.raw\", size = \"1M\" }}");
            let luns: Vec<String> = (0..if many == 500 { 4 } else { 1 }).map(lun).collect();
            format!("[[target]]\nname = \"iqn.2026-11.org.example:t{n:03}\"\nlun = [{}]\n", luns.join(", "))
        };
        format!("{HEAD}{}{extra}", (0..many).map(target).collect::<String>())
    };
    let path = folder.write("many.toml", config(""));
    let target = Target::configured(PROGRAMS, &path, &[]);
    let portal = target.portal().to_string();
    let found = PROGRAMS.initiator_in(&folder, &["discover", &portal, "--json"]).expect_success();
    let found: Value = serde_json::from_str(&found).unwrap();
    let names: Vec<&str> =
        found.as_array().unwrap().iter().map(|target| target["name"].as_str().unwrap()).collect();
    let expected: Vec<String> = (0..many).map(|n| format!("iqn.2026-11.org.example:t{n:03}")).collect();
    assert_eq!(names, expected);
    std::fs::write(&path, config("alias = \"the last\"\n")).unwrap();
    let reloaded = PROGRAMS.ctl(&target, &["reload"]);
    assert_eq!(reloaded["changed"], serde_json::json!([expected.last().unwrap()]));
    assert_eq!((&reloaded["added"], &reloaded["removed"]), (&serde_json::json!([]), &serde_json::json!([])));
    target.stop();
}
