//! Reloading the configuration: only the differences are applied, and other sessions are not affected.

use std::thread;

use lunkeep_tests::report::full;
use lunkeep_tests::wire::{INITIATOR, Peer, Refused, opcode, rw10};
use rustix::process::{Pid, kill_process};
use serde_json::json;

use super::*;

const GOOD: u8 = 0;
const CHANGED: &str = "iqn.2026-11.org.example:changed";
const STEADY: &str = "iqn.2026-11.org.example:steady";

/// A server and its configuration file.
struct Lab {
    folder: Folder,
    config: std::path::PathBuf,
    target: Target,
}

const HEAD: &str = "state = \"state\"\n[[portal]]\nlisten = \"127.0.0.1:0\"\n";

fn targets(changed: &str, more: &str) -> String {
    format!(
        "{HEAD}[[target]]\nname = \"{CHANGED}\"\n{changed}\n[[target]]\nname = \"{STEADY}\"\n\
         lun = [{{ path = \"steady.raw\", size = \"1M\" }}]\n{more}"
    )
}

impl Lab {
    fn new(changed: &str) -> Self {
        Self::in_folder(Folder::new(), changed, "")
    }

    /// Starts a server after writing a secret file for each of [`USERS`].
    fn with_secrets(changed: &str, more: &str) -> Self {
        let folder = Folder::new();
        for (user, secret) in USERS {
            folder.write(&format!("{user}.secret"), secret);
        }
        Self::in_folder(folder, changed, more)
    }

    fn in_folder(folder: Folder, changed: &str, more: &str) -> Self {
        let config = folder.write("lab.toml", targets(changed, more));
        let target = Target::configured(PROGRAMS, &config, &[]);
        Self { folder, config, target }
    }

    fn write(&self, changed: &str, more: &str) {
        std::fs::write(&self.config, targets(changed, more)).unwrap();
    }

    fn reload(&self) -> Value {
        PROGRAMS.ctl(&self.target, &["reload"])
    }

    fn login(&self, name: &str, isid: u16) -> Peer {
        let mut peer = Peer::login(self.target.portal(), name, isid);
        assert!(peer.is_ready(0));
        peer
    }

    fn login_as(&self, user: (&str, &str), isid: u16) -> Peer {
        let mut peer = Peer::login_as(self.target.portal(), CHANGED, isid, user, &[]).unwrap();
        assert!(peer.is_ready(0));
        peer
    }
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
    let lab = Lab::new(ONE);
    let (mut own, mut other) = (lab.login(CHANGED, 1), lab.login(STEADY, 2));
    assert_eq!(lab.reload()["added"], serde_json::json!([]));
    lab.write(TWO, "");
    let reloaded = PROGRAMS.ctl(&lab.target, &["reload", "--check"]);
    assert_eq!(
        (&reloaded["done"], &reloaded["added"]),
        (&false.into(), &serde_json::json!([format!("{CHANGED}/1")]))
    );
    assert_eq!(sense(&mut own, 0), None, "`reload --check` affected a session");
    assert_eq!(lab.reload()["done"], true);
    assert_eq!(sense(&mut own, 0), Some((6, 0x3f, 0x0e)), "REPORTED LUNS DATA HAS CHANGED");
    assert_eq!(sense(&mut own, 1), Some((6, 0x29, 0)));
    assert_eq!(sense(&mut other, 0), None);
    // Changing a LUN's image makes the reload remove the LUN and add it again.
    lab.write(&TWO.replace("b.raw", "c.raw").replace("2M", "4M"), "");
    let reloaded = PROGRAMS.ctl(&lab.target, &["reload", "--force"]);
    assert_eq!(
        (&reloaded["removed"], &reloaded["added"]),
        (&reloaded["added"], &serde_json::json!([format!("{CHANGED}/1")]))
    );
    assert_eq!(PROGRAMS.ctl(&lab.target, &["status"])["targets"][0]["luns"][1]["size"], 4 << 20);
    assert!(
        PROGRAMS.target(["image", "check", &lab.folder.name("b.raw")]).success(),
        "b.raw is still open or is damaged"
    );
    lab.write(ONE, "[[target]]\nname = \"iqn.2026-11.org.example:third\"\nlun = [{ path = \"b.raw\" }, { same_as = \"iqn.2026-11.org.example:steady/0\" }]\n");
    lab.reload();
    let mut third = Peer::login(lab.target.portal(), "iqn.2026-11.org.example:third", 3);
    assert!(third.is_ready(0) && third.is_ready(1));
    // Sharing the LUN with the third target adds a target port. The existing session gets only a unit
    // attention.
    assert_eq!(other.read_blocks(0, 0, 1, 512).sense_code(), Some((6, 0x3f, 3)), "INQUIRY DATA HAS CHANGED");
    assert_eq!(other.read_blocks(0, 0, 1, 512).status, GOOD);
    lab.write(ONE, "");
    drop(third);
    lab.reload();
    let refused = Peer::login_with(lab.target.portal(), "iqn.2026-11.org.example:third", 3, &[]);
    assert_eq!(refused.map(drop).unwrap_err().detail, 4, "target removed");
    lab.target.stop();
}

#[test]
fn invalid_reload_changes_nothing() {
    let lab = Lab::new(ONE);
    let before = PROGRAMS.ctl(&lab.target, &["status"]);
    let mut peer = lab.login(CHANGED, 1);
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
        std::fs::write(&lab.config, &text).unwrap();
        for question in [&["reload", "--check"] as &[&str], &["reload"]] {
            let reason = PROGRAMS.ctl_refused(&lab.target, question);
            assert!(parts.iter().all(|part| reason.contains(part)), "{parts:?}: {reason}");
            assert!(reason.contains("nothing was changed"), "{reason}");
            assert!(!lab.folder.file("new.raw").exists());
        }
        let mut after = PROGRAMS.ctl(&lab.target, &["status"]);
        after["targets"][0]["sessions"] = 0.into();
        assert_eq!(after["targets"], before["targets"], "{parts:?}");
        assert_eq!(sense(&mut peer, 0), None);
    }
    drop(peer);
    lab.target.stop();
}

#[test]
fn sighup_disconnects_only_initiators_that_lost_access() {
    let only = |names: &[&str]| {
        let entry = |name: &&str| format!("{{ name = \"iqn.2026-11.org.example:{name}\" }}");
        format!("{ONE}\ninitiator = [{}]", names.iter().map(entry).collect::<Vec<_>>().join(", "))
    };
    let lab = Lab::new(&only(&["a", "b"]));
    let login = |name: &str, isid| {
        let key = format!("iqn.2026-11.org.example:{name}");
        Peer::login_with(lab.target.portal(), CHANGED, isid, &[("InitiatorName", &key)])
    };
    let (mut stays, mut goes) = (login("a", 1).unwrap(), login("b", 2).unwrap());
    assert!(stays.is_ready(0) && goes.is_ready(0));
    lab.write(&only(&["a", "c"]), "");
    let mut target = lab.target;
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
    let lab = Lab::with_secrets(&chap_config(&[ALICE, BOB]), "");
    let (mut alice, mut bob) = (lab.login_as(ALICE, 1), lab.login_as(BOB, 2));
    let own = |users: &[_]| {
        format!(
            "{}\nmutual_chap = {{ user = \"target\", secret_file = \"target.secret\" }}",
            chap_config(users)
        )
    };
    lab.write(&own(&[CAROL, BOB, ALICE]), "");
    assert_eq!(lab.reload()["changed"], serde_json::json!([CHANGED]));
    assert_eq!(
        (sense(&mut alice, 0), sense(&mut bob, 0)),
        (None, None),
        "adding a CHAP user affected a session"
    );
    lab.folder.write("target.secret", "another one of the target");
    assert_eq!(lab.reload()["changed"], serde_json::json!([CHANGED]));
    assert_eq!(
        (sense(&mut alice, 0), sense(&mut bob, 0)),
        (None, None),
        "changing the target's secret affected a session"
    );

    lab.write(&own(&[CAROL, ALICE]), "");
    lab.reload();
    assert!(was_evicted(&mut bob), "the session of a removed CHAP user survived");
    assert_eq!(sense(&mut alice, 0), None);

    let mut carol = lab.login_as(CAROL, 3);
    lab.folder.write("alice.secret", "incorrect horse battery");
    lab.reload();
    assert!(was_evicted(&mut alice), "the session survived a change of its CHAP secret");
    assert_eq!(sense(&mut carol, 0), None);
    let again = Peer::login_as(lab.target.portal(), CHANGED, 1, ALICE, &[]);
    assert_eq!(again.map(drop), Err(Refused { class: 2, detail: 1 }));
    lab.login_as(("alice", "incorrect horse battery"), 1);
    drop(carol);
    lab.target.stop();
}

#[test]
fn mutual_chap_secret_must_differ_from_initiator_secrets() {
    let own = |name: &str| {
        format!(
            "{}\nmutual_chap = {{ user = \"target\", secret_file = \"{name}.secret\" }}",
            chap_config(&[ALICE])
        )
    };
    let lab = Lab::with_secrets(&own("target"), "");
    let add = |secret: &str| {
        let secret = lab.folder.name(&format!("{secret}.secret"));
        let name = "iqn.2026-11.org.example:late".to_owned();
        [
            "target".into(),
            "add".into(),
            name,
            "--chap-user=bob".into(),
            format!("--chap-secret-file={secret}"),
        ]
    };
    let reason = PROGRAMS.ctl_refused(&lab.target, &add("target").each_ref().map(String::as_str));
    assert!(reason.contains("\"bob\"") && reason.contains("must differ"), "{reason}");
    PROGRAMS.ctl(&lab.target, &add("bob").each_ref().map(String::as_str));
    lab.write(&own("bob"), "");
    let reason = PROGRAMS.ctl_refused(&lab.target, &["reload"]);
    assert!(reason.contains("must differ") && reason.contains("nothing was changed"), "{reason}");
    lab.write(&own("carol"), "");
    lab.reload();
    lab.target.stop();
}

#[test]
fn enabling_chap_drops_unauthenticated_sessions() {
    let lab = Lab::with_secrets(ONE, "");
    let mut anonymous = lab.login(CHANGED, 1);
    lab.write(&chap_config(&[ALICE]), "");
    lab.reload();
    assert!(was_evicted(&mut anonymous));
    let mut alice = lab.login_as(ALICE, 2);
    lab.write(ONE, "");
    lab.reload();
    assert_eq!(sense(&mut alice, 0), None, "disabling CHAP affected a session");
    let mut anonymous = lab.login(CHANGED, 3);
    lab.write(&chap_config(&[ALICE]), "");
    lab.reload();
    assert!(was_evicted(&mut anonymous));
    assert_eq!(sense(&mut alice, 0), None, "the authenticated session continues");
    drop(alice);
    lab.target.stop();
}

#[test]
fn large_time2wait_does_not_extend_logout_deadline() {
    let mut lab = Lab::with_secrets(ONE, "");
    let keys = [("DefaultTime2Wait", "3600")];
    let mut stays = Peer::login_with(lab.target.portal(), CHANGED, 1, &keys).unwrap();
    lab.write(&chap_config(&[ALICE]), "");
    lab.target.daemon().signal(Signal::HUP);
    let asked = stays.expect(opcode::ASYNC_MESSAGE);
    assert_eq!((asked.bhs[36], &asked.bhs[42..44]), (1, &[0, 2][..]), "seconds to log out (RFC 7143 §11.9)");
    stays.until_closed();
    lab.target.stop();
}

#[test]
fn session_ends_if_chap_user_of_one_connection_is_removed() {
    let limits = "[limits]\nmax_connections = 2\n";
    let lab = Lab::with_secrets(&chap_config(&[ALICE, BOB]), limits);
    let portal = lab.target.portal();
    let mut first = Peer::login_as(portal, CHANGED, 1, ALICE, &[("MaxConnections", "2")]).unwrap();
    let mut second = Peer::join_as(portal, CHANGED, 1, first.tsih, 1, BOB).unwrap();
    assert!(first.is_ready(0));
    lab.write(&chap_config(&[ALICE]), limits);
    lab.reload();
    first.until_closed();
    second.until_closed();
    assert_eq!(PROGRAMS.ctl(&lab.target, &["status"])["targets"][0]["sessions"], 0);
    lab.target.stop();
}

#[test]
fn enabling_chap_fails_login_in_progress() {
    let lab = Lab::with_secrets(ONE, "");
    let mut slow = Peer::connect(lab.target.portal());
    let identity = [("InitiatorName", INITIATOR), ("TargetName", CHANGED), ("SessionType", "Normal")];
    // CSG = LoginOperationalNegotiation, without T.
    slow.login_step(0x04, 1, (0, 0), &identity).unwrap();
    lab.write(&chap_config(&[ALICE]), "");
    lab.reload();
    let refused = slow.negotiate(1, (0, 0), &[]).unwrap_err();
    assert_eq!(refused, Refused { class: 3, detail: 1 }, "expected a retryable login status");
    lab.target.stop();
}

#[test]
fn changes_to_target_are_rejected_during_its_removal() {
    let lab = Lab::new(ONE);
    let mut held = lab.login(CHANGED, 1);
    thread::scope(|scope| {
        let first =
            scope.spawn(|| PROGRAMS.ctl(&lab.target, &["target", "remove", CHANGED, "--within", "20"]));
        // The removal is in progress: the initiator has been asked to log out.
        assert_eq!(held.expect(opcode::ASYNC_MESSAGE).bhs[36], 1);
        for change in [
            &["target", "redirect", CHANGED, "--to", "127.0.0.1:1"][..],
            &["target", "remove", CHANGED],
            &["lun", "grow", &format!("{CHANGED}/0"), "2M"],
            &["reload"],
        ] {
            lab.write(&format!("alias = \"x\"\n{ONE}"), "");
            let reason = PROGRAMS.ctl_refused(&lab.target, change);
            assert!(reason.contains("in progress") && reason.contains("nothing was changed"), "{reason}");
        }
        held.logout();
        assert_eq!(first.join().unwrap()["sessions"]["obeyed"], 1);
    });
    assert_eq!(std::fs::metadata(lab.folder.file("a.raw")).unwrap().len(), 1 << 20);
    lab.target.stop();
}

#[test]
fn reload_on_sighup_waits_for_target_removal_in_progress() {
    let lab = Lab::new(ONE);
    let mut held = lab.login(STEADY, 1);
    let target = lab.target;
    let process = PROGRAMS.ctl(&target, &["status"])["pid"]
        .as_i64()
        .and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
    thread::scope(|scope| {
        let removal = scope.spawn(|| PROGRAMS.ctl(&target, &["target", "remove", STEADY, "--within", "20"]));
        assert_eq!(held.expect(opcode::ASYNC_MESSAGE).bhs[36], 1);
        let text = targets(TWO, "");
        std::fs::write(&lab.config, text.rsplit_once("[[target]]").unwrap().0).unwrap();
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
    let lab = Lab::new(ONE);
    let files = |folder: &str| {
        let entries = std::fs::read_dir(lab.folder.file(folder)).unwrap();
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        names
    };
    let all = || [files("."), files("state/luns")];
    let late = "iqn.2026-11.org.example:late";
    let new = format!("{},size=1M", lab.folder.name("new.raw"));
    let (old, missing) = (lab.folder.write("old.raw", [7; 512]), lab.folder.name("missing.raw"));
    let before = all();
    let add = ["target", "add", late, "--disk", &new, "--disk", &missing];
    assert!(PROGRAMS.ctl_refused(&lab.target, &add).contains("missing.raw"));
    assert_eq!(all(), before);
    let old = format!("{},size=1M", old.display());
    PROGRAMS.ctl_refused(&lab.target, &["target", "add", late, "--disk", &old, "--disk", &missing]);
    assert_eq!(std::fs::read(lab.folder.file("old.raw")).unwrap(), [7; 512]);
    PROGRAMS.ctl(&lab.target, &["target", "add", late, "--disk", &new]);
    lab.target.stop();
}

#[test]
fn reload_can_replace_image_and_keep_serial_number() {
    let lun = |image: &str| format!("lun = [{{ path = \"{image}.raw\", size = \"1M\", serial = \"S-1\" }}]");
    let lab = Lab::new(&lun("a"));
    lab.write(&lun("b"), "");
    lab.reload();
    let served = PROGRAMS.ctl(&lab.target, &["status"])["targets"][0]["luns"][0].clone();
    assert_eq!(
        (served["path"].as_str(), &served["serial"]),
        (Some(&*lab.folder.name("b.raw")), &json!("S-1"))
    );
    lab.target.stop();
}

#[test]
fn serial_number_is_reusable_after_lun_is_removed_from_all_targets() {
    let own = |image: &str| format!("lun = [{{ path = \"{image}.raw\", size = \"1M\", serial = \"S-1\" }}]");
    let twin = |lun: &str| format!("[[target]]\nname = \"iqn.2026-11.org.example:twin\"\n{lun}\n");
    let shared = twin(&format!("lun = [{{ same_as = \"{CHANGED}/0\" }}]"));
    let lab = Lab::in_folder(Folder::new(), &own("a"), &shared);
    let changed = own("a").replace("path", "removable = true, path");
    for kept in [own("a"), changed] {
        lab.write(&kept, &twin(&own("b")));
        let reason = PROGRAMS.ctl_refused(&lab.target, &["reload"]);
        assert!(reason.contains("have the same serial number"), "{reason}");
    }
    lab.write(&own("b"), &shared);
    lab.reload();
    let served = PROGRAMS.ctl(&lab.target, &["status"]);
    for target in [0, 2] {
        let path = served["targets"][target]["luns"][0]["path"].as_str();
        assert_eq!(path, Some(&*lab.folder.name("b.raw")));
    }
    lab.target.stop();
}

/// After `ctl` has inserted another medium, a reload changes one of the LUN's options. The LUN must then
/// serve the image from the configuration file again.
#[test]
fn reload_of_changed_lun_restores_configured_medium() {
    let own = |more: &str| format!("lun = [{{ path = \"a.raw\", size = \"1M\", removable = true{more} }}]");
    let lab = Lab::new(&own(""));
    let (lun, other) = (format!("{CHANGED}/0"), lab.folder.write("b.raw", vec![0x99; 1 << 20]));
    PROGRAMS.ctl(&lab.target, &["lun", "eject", &lun]);
    PROGRAMS.ctl(&lab.target, &["lun", "insert", &lun, other.to_str().unwrap()]);
    lab.write(&own(", read_only = true"), "");
    PROGRAMS.ctl(&lab.target, &["reload", "--check"]);
    assert_eq!(lab.reload()["added"], json!([lun]));
    let mut peer = lab.login(CHANGED, 1);
    assert_eq!(peer.read_blocks(0, 0, 1, 512).data, [0; 512]);
    assert_eq!(peer.write_blocks(0, 0, &[1; 512], 512).sense_code(), Some((7, 0x27, 0)), "WRITE PROTECTED");
    drop(peer);
    lab.target.stop();
}

#[test]
fn invalid_options_leave_lun_untouched() {
    let lun = "lun = [{ path = \"a.vhdx\", size = \"4M\" }]";
    let lab = Lab::new(lun);
    let mut peer = lab.login(CHANGED, 1);
    let steady = PROGRAMS.ctl(&lab.target, &["status"])["targets"][1]["luns"][0]["serial"].clone();
    let refused = |options: &str, part: &str| {
        lab.write(&lun.replace("size", &format!("{options}, size")), "");
        for question in [&["reload", "--check"] as &[&str], &["reload"]] {
            let reason = PROGRAMS.ctl_refused(&lab.target, question);
            assert!(reason.contains(part) && reason.contains("nothing was changed"), "{reason}");
        }
    };
    refused("block_size = 4096", "a.vhdx has blocks of 512 bytes");
    refused("number = 1, block_size = 4096", "a.vhdx has blocks of 512 bytes");
    refused("format = \"vhd\"", "a.vhdx");
    refused(&format!("serial = {steady}"), "have the same serial number");
    std::fs::rename(lab.folder.file("a.vhdx"), lab.folder.file("b.vhdx")).unwrap();
    refused("block_size = 512", "replaced or removed");
    refused("read_only = true", "replaced or removed");
    std::fs::rename(lab.folder.file("b.vhdx"), lab.folder.file("a.vhdx")).unwrap();
    assert_eq!(sense(&mut peer, 0), None);
    drop(peer);
    lab.target.stop();
}

#[test]
fn reload_is_refused_if_it_conflicts_with_lun_or_target_added_by_ctl() {
    let lab = Lab::new(ONE);
    let (lun, late) = (format!("{CHANGED}/1"), "iqn.2026-11.org.example:late");
    PROGRAMS.ctl(
        &lab.target,
        &["lun", "add", "--target", CHANGED, &format!("{},size=2M", lab.folder.name("b.raw"))],
    );
    let shared = format!("[[target]]\nname = \"{late}\"\nlun = [{{ same_as = \"{lun}\" }}]\n");
    let before = PROGRAMS.ctl(&lab.target, &["status"])["targets"].clone();
    let refused = |changed: &str, part: &str| {
        lab.write(changed, &shared);
        for question in [&["reload", "--check"] as &[&str], &["reload"]] {
            let reason = PROGRAMS.ctl_refused(&lab.target, question);
            assert!(reason.contains(part) && reason.contains("nothing was changed"), "{reason}");
        }
        assert_eq!(PROGRAMS.ctl(&lab.target, &["status"])["targets"], before);
    };
    refused(&TWO.replace("b.raw", "c.raw"), &lun);
    for option in ["read_only = true", "removable = true", "serial = \"S-1\"", "block_size = 4096"] {
        refused(&TWO.replace("size = \"2M\"", option), &lun);
    }
    lab.write(TWO, &shared);
    lab.reload();
    let served = PROGRAMS.ctl(&lab.target, &["status"])["targets"].clone();
    assert_eq!(served[0]["luns"], before[0]["luns"], "the reload changed LUNs that match the file");
    assert_eq!(served[1]["luns"][0]["path"].as_str(), Some(&*lab.folder.name("b.raw")));

    lab.write(TWO, "");
    lab.reload();
    PROGRAMS.ctl(&lab.target, &["target", "add", late]);
    lab.write(TWO, &shared);
    assert!(PROGRAMS.ctl_refused(&lab.target, &["reload"]).contains(late));
    lab.target.stop();
}

#[test]
fn lun_shared_via_ctl_can_be_added_to_config_file() {
    for other in ["iqn.2026-11.org.example:a", "iqn.2026-11.org.example:z"] {
        let lab = Lab::new(ONE);
        PROGRAMS.ctl(
            &lab.target,
            &["lun", "add", "--target", CHANGED, &format!("{},size=2M", lab.folder.name("b.raw"))],
        );
        PROGRAMS.ctl(&lab.target, &["target", "add", other]);
        PROGRAMS.ctl(&lab.target, &["lun", "add", "--target", other, "--same-as", &format!("{CHANGED}/1")]);
        lab.write(TWO, "");
        lab.reload();
        lab.target.stop();
    }
}

/// `ctl` replaces a LUN's image. A reload must then refuse to export that LUN through a second target
/// (`same_as`), because the configuration file still names the old image.
#[test]
fn reload_refuses_to_share_lun_whose_image_differs_from_config() {
    let lab = Lab::new(ONE);
    let (lun, late) = (format!("{CHANGED}/0"), "iqn.2026-11.org.example:late");
    PROGRAMS.ctl(&lab.target, &["lun", "remove", &lun]);
    PROGRAMS.ctl(
        &lab.target,
        &["lun", "add", "--target", CHANGED, &format!("{},size=2M", lab.folder.name("b.raw"))],
    );
    lab.write(ONE, &format!("[[target]]\nname = \"{late}\"\nlun = [{{ same_as = \"{lun}\" }}]\n"));
    let reason = PROGRAMS.ctl_refused(&lab.target, &["reload"]);
    assert!(reason.contains(&format!("{late}/0")) && reason.contains("a different image"), "{reason}");
    assert_eq!(PROGRAMS.ctl(&lab.target, &["status"])["targets"][1]["luns"], json!([]));
    lab.target.stop();
}

#[test]
fn reload_refuses_block_size_change_for_lun_shared_by_two_targets() {
    let lab = Lab::new(ONE);
    let (lun, late) = (format!("{CHANGED}/0"), "iqn.2026-11.org.example:late");
    PROGRAMS.ctl(&lab.target, &["target", "add", late]);
    PROGRAMS.ctl(&lab.target, &["lun", "add", "--target", late, "--same-as", &lun]);
    let before = PROGRAMS.ctl(&lab.target, &["status"])["targets"].clone();
    lab.write(&ONE.replace("path", "block_size = 512, path"), "");
    for question in [&["reload", "--check"] as &[&str], &["reload"]] {
        let reason = PROGRAMS.ctl_refused(&lab.target, question);
        assert!(reason.contains(&format!("{late}/0")) && reason.contains("nothing was changed"), "{reason}");
    }
    assert_eq!(PROGRAMS.ctl(&lab.target, &["status"])["targets"], before);
    // Add a LUN with `ctl` and export it through a second target. Adding that LUN to the configuration file
    // is then allowed, because the reload need not reopen it.
    PROGRAMS.ctl(
        &lab.target,
        &["lun", "add", "--target", CHANGED, &format!("{},size=2M", lab.folder.name("b.raw"))],
    );
    PROGRAMS.ctl(&lab.target, &["lun", "add", "--target", late, "--same-as", &format!("{CHANGED}/1")]);
    lab.write(TWO, "");
    lab.reload();
    lab.target.stop();
}

#[test]
fn lun_stays_read_only_if_reload_cannot_make_it_writable() {
    let folder = Folder::new();
    let (golden, child) = (folder.name("golden.vhdx"), folder.name("child.vhdx"));
    PROGRAMS.target(["image", "create", &golden, "--size", "4M"]).expect_success();
    PROGRAMS.target(["image", "create", &child, "--parent", &golden]).expect_success();
    let moved = folder.name("moved.raw");
    let elsewhere = folder.name("elsewhere");
    Target::serve(PROGRAMS, ["--state", &elsewhere, "--disk", &format!("{moved},size=1M")]).stop();
    std::fs::rename(&elsewhere, folder.file("away")).unwrap();
    let luns = |writable: &str| {
        let lun = |name: &str| format!("{{ path = \"{name}\", read_only = {} }}", name != writable);
        format!(
            "lun = [{}, {{ path = \"child.vhdx\" }}]",
            ["golden.vhdx", "moved.raw", "a.raw"].map(lun).join(", ")
        )
    };
    folder.write("a.raw", [7; 512]);
    let lab = Lab::in_folder(folder, &luns(""), "");
    let before = PROGRAMS.ctl(&lab.target, &["status"])["targets"].clone();
    for (image, part) in [("golden.vhdx", "child.vhdx"), ("moved.raw", "elsewhere")] {
        lab.write(&luns(image), "");
        for question in [&["reload", "--check"] as &[&str], &["reload"]] {
            let reason = PROGRAMS.ctl_refused(&lab.target, question);
            assert!(reason.contains(part) && reason.contains("nothing was changed"), "{reason}");
        }
    }
    // Take a read lock on the image. The reload's validation ignores the lock, so the reload fails later,
    // when it opens the image.
    let reader = std::fs::File::open(lab.folder.file("a.raw")).unwrap();
    reader.lock_shared().unwrap();
    lab.write(&luns("a.raw"), "");
    let reason = PROGRAMS.ctl_refused(&lab.target, &["reload"]);
    assert!(reason.contains("in use") && reason.contains("served as before"), "{reason}");
    assert_eq!(PROGRAMS.ctl(&lab.target, &["status"])["targets"], before);
    drop(reader);
    assert_eq!(lab.reload()["added"], json!([format!("{CHANGED}/2")]));
    let mut peer = lab.login(CHANGED, 1);
    while !peer.is_ready(2) {}
    assert_eq!(peer.write_blocks(2, 0, &[8; 512], 512).status, GOOD);
    drop(peer);
    lab.target.stop();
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
        let reason = PROGRAMS.ctl_refused(&target, &["reload"]);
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
    let lab = Lab::new(ONE);
    PROGRAMS.ctl(&lab.target, &["target", "redirect", CHANGED, "--to", "127.0.0.1:1"]);
    let to = || PROGRAMS.ctl(&lab.target, &["status"])["targets"][0]["redirect"]["to"].clone();
    for (more, expected) in
        [("alias = \"x\"", "127.0.0.1:1"), ("redirect = { to = \"127.0.0.1:2\" }", "127.0.0.1:2")]
    {
        lab.write(&format!("{ONE}\n{more}"), "");
        assert_eq!(lab.reload()["changed"], json!([CHANGED]));
        assert_eq!(to(), expected);
    }
    lab.target.stop();
}

/// The SendTargets list spans several Text Responses.
#[test]
fn discovery_and_reload_work_with_many_targets() {
    let many = if full() { 500 } else { 150 };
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
