//! What a change of the access rules does to the sessions that are logged in.

use std::thread;

use lunkeep_tests::wire::{Frame, opcode, rw10};

use super::*;

const ABSENT: Option<(u8, u8, u8)> = Some((5, 0x25, 0));

fn serve_both() -> Served {
    serve(&format!("initiator = [{{ name = '{A}' }}, {{ name = '{B}' }}]"), &[])
}

/// The ways to take LUN 1 from `A`, or its right to write there.
fn restrictions() -> [String; 4] {
    [
        format!("revoke {A}"),
        format!("allow {A} --lun 0"),
        format!("allow {A} --read-only-lun 1"),
        "from ::1 --force".into(),
    ]
    .map(|change| format!("access {change} --within 0"))
}

fn first_byte(served: &Served, image: &str) -> u8 {
    std::fs::read(served.folder.file(image)).unwrap()[0]
}

fn begin_write(peer: &mut Peer, lun: u8) -> Frame {
    assert!(peer.is_ready(lun));
    let write = peer.command_frame(lun, &rw10(0x2a, 0, 1), 0xa1, 512);
    peer.send(&write);
    peer.expect(opcode::R2T)
}

/// Serves both initiators, and holds a write of `A` to LUN 1 until `fault remove`.
fn serve_with_write_in_flight(drain_timeout: u32) -> (Served, Peer) {
    let folder = Folder::new();
    let text = config(&format!("initiator = [{{ name = '{A}' }}, {{ name = '{B}' }}]"));
    let limits = format!("faults = true\n[limits]\ndrain_timeout = {drain_timeout}");
    folder.write("lab.toml", text.replace("[limits]", &limits));
    let served = start(folder, &[]);
    let mut peer = login(&served, A, 2).unwrap();
    served.ctl("fault delay 600000 --operation write --times 1");
    let r2t = begin_write(&mut peer, 1);
    peer.give(&r2t, &[9; 512]);
    peer.ping();
    (served, peer)
}

#[test]
fn first_entry_closes_the_target_unless_it_was_opened() {
    for (keys, is_open) in [("", false), ("allow_from = ['127.0.0.0/8']", false), ("others = 'allow'", true)]
    {
        let served = serve(keys, &[]);
        let mut stranger = login(&served, B, 3).unwrap();
        served.ctl(&format!("--save access allow {A} --within 0 --force"));
        match is_open {
            true => assert_eq!(write(&mut stranger, 0), None),
            false => drop(stranger.until_closed()),
        }
        drop(stranger);
        assert_eq!(login(&assert_saved(served), B, 3).is_ok(), is_open, "{keys}");
    }
}

#[test]
fn revocation_ends_only_the_revoked_sessions() {
    let served = serve_both();
    let (mut stays, mut revoked) = (login(&served, A, 2).unwrap(), login(&served, B, 3).unwrap());
    assert_eq!(served.ctl(&format!("access revoke {B} --within 0"))["sessions"]["dropped"], 1);
    revoked.until_closed();
    assert_eq!((login(&served, B, 3).err(), write(&mut stays, 0)), (FORBIDDEN, None));
}

#[test]
fn negative_control_kept_session_writes_after_revocation() {
    let served = serve_both();
    let mut revoked = login(&served, B, 3).unwrap();
    let reply = post_access(&served, &json!({"remove_initiators": [{"name": B}], "keep_sessions": true}));
    assert_eq!(serde_json::from_str::<Value>(&reply.body).unwrap()["kept"], 1);
    assert_eq!(join(&served, B, 3, 3, revoked.tsih).err(), FORBIDDEN);
    served.ctl(&format!("lun add {},size=1M", served.folder.name("c.raw")));
    assert_eq!([write(&mut revoked, 0), write(&mut revoked, 2)], [None, ABSENT]);
}

#[test]
fn session_loses_and_gains_luns_and_write_access() {
    let served = serve_both();
    let mut peer = login(&served, A, 2).unwrap();
    for (terms, expected) in [
        ("--lun 0", [None, ABSENT]),
        ("--lun 0 --lun 1 --read-only-lun 1", [None, PROTECTED]),
        ("--lun 0 --lun 1 --read-only-lun 0", [PROTECTED, None]),
        ("--lun 1 --force", [ABSENT, None]),
        ("--force", [None, None]),
    ] {
        served.ctl(&format!("access allow {A} {terms}"));
        assert_eq!([0, 1].map(|lun| write(&mut peer, lun)), expected, "{terms}");
    }
    served.folder.write(
        "lab.toml",
        config(&format!("initiator = [{{ name = '{A}', luns = [1], read_only = true }}]")),
    );
    served.ctl("reload");
    assert_eq!([0, 1].map(|lun| write(&mut peer, lun)), [ABSENT, PROTECTED]);
}

#[test]
fn new_grant_is_announced_on_the_other_luns() {
    let served = serve(&format!("initiator = [{{ name = '{A}', luns = [0] }}]"), &[]);
    let mut peer = login(&served, A, 2).unwrap();
    assert!(peer.is_ready(0));
    served.ctl(&format!("access allow {A} --lun 0 --lun 1"));
    assert_eq!(peer.command_in(0, &[0; 6], 0).sense_code(), Some((6, 0x3f, 0x0e)));
}

#[test]
fn session_ends_if_its_luns_are_renumbered_or_the_user_asks() {
    for terms in ["--lun 0=1 --force", "--lun 5=1", "--read-only --end-sessions"] {
        let served = serve_both();
        let mut peer = login(&served, A, 2).unwrap();
        assert!(served.refused(&format!("access allow {A} --lun 0=1")).contains("--force"));
        assert_eq!(served.ctl(&format!("access allow {A} {terms} --within 0"))["sessions"]["dropped"], 1);
        peer.until_closed();
    }
}

#[test]
fn write_whose_data_arrives_after_a_restriction_does_not_land() {
    for (restriction, key) in restrictions()[1..3].iter().zip([5, 7]) {
        let served = serve_both();
        let mut peer = login(&served, A, 2).unwrap();
        let r2t = begin_write(&mut peer, 1);
        served.ctl(restriction);
        peer.give(&r2t, &[9; 512]);
        assert_eq!(peer.expect(opcode::SCSI_RESPONSE).data[4], key, "{restriction}");
        assert_eq!((write(&mut peer, 0), first_byte(&served, "b.raw")), (None, 0));
    }
}

#[test]
fn restriction_returns_only_after_the_write_in_flight() {
    for restriction in restrictions() {
        let (served, _peer) = serve_with_write_in_flight(60);
        let before = served.ctl("access show");
        thread::scope(|scope| {
            let command = scope.spawn(|| {
                served.ctl(&restriction);
                first_byte(&served, "b.raw")
            });
            wait_until("the rules have changed", || served.ctl("access show") != before);
            assert!(!command.is_finished(), "{restriction}");
            served.ctl("fault remove");
            let at_return = command.join().unwrap();
            served.ctl("lun remove 1 --force");
            assert_eq!(first_byte(&served, "b.raw"), at_return, "{restriction}");
        });
    }
}

#[test]
fn restriction_fails_each_time_while_a_write_hangs() {
    for restriction in &restrictions()[1..3] {
        let (served, mut peer) = serve_with_write_in_flight(1);
        for _ in 0..2 {
            assert!(served.refused(restriction).contains("waiting for I/O"), "{restriction}");
        }
        assert!(write(&mut peer, 1).is_some());
        served.ctl("fault remove");
        served.ctl(restriction);
    }
}

#[test]
fn revoked_initiator_does_not_fall_back_to_another_rule() {
    for (others, wider) in [("allow", ""), ("read-only", ""), ("deny", "{ from = ['127.0.0.0/30'] }")] {
        let served = serve(
            &format!("others = '{others}'\ninitiator = [{{ name = '{A}', read_only = true }}, {wider}]"),
            &[],
        );
        let mut peer = login(&served, A, 2).unwrap();
        served.ctl(&format!("--save access revoke {A}"));
        assert_eq!(write(&mut peer, 0), ABSENT);
        let cold_reset =
            Frame::new(opcode::TASK_MANAGEMENT | 0x40).flags(0x87).word(16, 0xc01d).word(20, u32::MAX);
        peer.send(&cold_reset.word(24, peer.cmd_sn));
        assert_eq!(peer.expect(opcode::TASK_MANAGEMENT_RESPONSE).bhs[2], 6, "function authorization failed");
        drop(peer);
        let served = assert_saved(served);
        let mut peer = login(&served, A, 2).unwrap();
        assert_eq!(write(&mut peer, 0), ABSENT);
        served.ctl(&format!("access allow {A}"));
        assert_eq!(write(&mut peer, 0), None);
        served.ctl(&format!("access revoke {A} --force"));
        assert!(peer.is_ready(0), "the other rule applies");
    }
}

#[test]
fn removing_the_last_rule_admits_nobody() {
    for (keys, removal) in [
        ("allow_from = ['127.0.0.2']", "from --any"),
        ("chap = [{ user = 'u', secret_file = 'old.secret' }]", "remove-chap u"),
        (&format!("initiator = [{{ name = '{A}' }}]"), &format!("revoke {A}")),
    ] {
        let served = serve(keys, &[]);
        served.ctl(&format!("--save access {removal}"));
        assert_eq!(login(&assert_saved(served), B, 3).err(), FORBIDDEN, "{removal}");
    }
    let served = serve_both();
    served.folder.write("lab.toml", config(""));
    served.ctl("reload");
    assert_eq!(login(&served, "stranger", 3).err(), FORBIDDEN);
}

#[test]
fn removed_lun_takes_its_grants_with_it() {
    let entries =
        format!("{{ name = '{A}', luns = {{ 0 = 0, 4 = 1 }} }}, {{ name = '{B}', read_only = [1] }}");
    let served = serve(&format!("initiator = [{entries}, {{ name = 'c' }}]"), &[]);
    served.ctl("lun remove 1 --force");
    served.ctl(&format!("lun add {},size=1M --number 1", served.folder.name("c.raw")));
    let writes = [(A, 4), (A, 0), (B, 1), (B, 0), ("c", 1)].map(|(name, lun)| {
        let mut peer = login(&served, name, 2).unwrap();
        let sense = write(&mut peer, lun);
        peer.logout();
        sense
    });
    assert_eq!(writes, [ABSENT, None, ABSENT, None, None]);
}

#[test]
fn saved_grant_does_not_reach_another_disk_after_a_temporary_lun_change() {
    for (temporary, grantee) in [("", A), ("--temporary ", B)] {
        let served = serve(&format!("initiator = [{{ name = '{A}', luns = [1] }}]"), &[]);
        served.ctl("--temporary lun remove 1");
        served.ctl(&format!("{temporary}lun add {},size=1M --number 1", served.folder.name("c.raw")));
        served.ctl(&format!("access allow {B} --lun 1"));
        let served = served.restart(|_| ());
        assert_eq!(write(&mut login(&served, grantee, 2).unwrap(), 1), ABSENT, "{temporary}");
    }
}

#[test]
fn revocation_is_not_refused_for_the_lun_numbers_of_other_sessions() {
    let entry = |host, lun| format!("{{ from = ['127.0.0.{host}'], luns = {{ 0 = {lun} }} }}");
    let served = serve(&format!("initiator = [{}, {}, {}]", entry(2, 0), entry(3, 1), entry(4, 0)), &[]);
    let _sessions = [2, 3].map(|host| login(&served, A, host).unwrap());
    served.ctl("access revoke --from 127.0.0.4");
}

#[test]
fn new_secret_ends_sessions_only_on_request() {
    let served = serve("chap = [{ user = 'u', secret_file = 'old.secret' }]", &[]);
    let login = |isid, account| Peer::login_as(served.target.portal(), IQN, isid, account, &[]);
    let mut peer = login(1, ("u", "the old secret")).unwrap();
    served.folder.write("old.secret", "the second secret");
    served.ctl("reload");
    assert!(login(2, ("u", "the old secret")).is_err());
    let rotate = format!(
        "access set-chap u --secret-file {}",
        served.folder.write("new", "the third secret").display()
    );
    served.ctl(&rotate);
    served.ctl(&format!("lun add {},size=1M", served.folder.name("c.raw")));
    assert_eq!([write(&mut peer, 0), write(&mut peer, 2)], [None; 2]);
    let mut current = login(2, ("u", "the third secret")).unwrap();
    served.ctl(&format!("{rotate} --end-sessions --within 0"));
    peer.until_closed();
    assert_eq!(write(&mut current, 0), None);
}

/// The manual's recipe, for an entry with its own users.
#[test]
fn second_chap_user_replaces_the_first_without_an_outage() {
    let served = serve("", &[]);
    let account = |user: &str| {
        let file = served.folder.write(user, format!("the secret of {user}"));
        format!("--chap-user {user} --chap-secret-file {}", file.display())
    };
    let login = |isid, user: &str| {
        let secret = format!("the secret of {user}");
        Peer::login_as(served.target.portal(), IQN, isid, (user, &secret), &[("InitiatorName", A)]).unwrap()
    };
    served.ctl(&format!("access allow {A} {}", account("u")));
    let mut old = login(1, "u");
    served.ctl(&format!("access allow {A} {} {}", account("u"), account("v")));
    let mut new = login(2, "v");
    assert_eq!(write(&mut old, 0), None);
    served.ctl(&format!("access allow {A} {} --within 0", account("v")));
    old.until_closed();
    assert_eq!(write(&mut new, 0), None);
}
