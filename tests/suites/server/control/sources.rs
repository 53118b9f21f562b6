//! Access by source address. Peers connect from different loopback addresses.

use std::net::{Ipv4Addr, SocketAddr};

use lunkeep_tests::wire::{Frame, INITIATOR, Refused, opcode, text_keys};
use serde_json::json;
use socket2::{Domain, Socket, Type};

use super::*;

const GUARDED: &str = "iqn.2026-11.org.example:guarded";
const OPEN: &str = "iqn.2026-11.org.example:open";
const FORBIDDEN: Option<Refused> = Some(Refused { class: 2, detail: 2 });

pub(super) fn connect(target: &Target, host: u8) -> Peer {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.bind(&SocketAddr::from((Ipv4Addr::new(127, 0, 0, host), 0)).into()).unwrap();
    socket.connect(&target.portal().into()).unwrap();
    Peer::over(socket.into())
}

/// Logs in from 127.0.0.`host`. `session` is the TSIH and the CID.
fn login(target: &Target, name: &str, host: u8, isid: u16, session: (u16, u16)) -> Result<Peer, Refused> {
    let keys = [("InitiatorName", INITIATOR), ("TargetName", name), ("SessionType", "Normal")];
    let more = [("MaxConnections", "4")].into_iter().filter(|_| session.0 == 0);
    let mut peer = connect(target, host);
    peer.negotiate(isid, session, &keys.into_iter().chain(more).collect::<Vec<_>>()).map(|()| peer)
}

pub(super) fn discovery(target: &Target, host: u8) -> Result<Peer, Refused> {
    let mut peer = connect(target, host);
    peer.negotiate(99, (0, 0), &[("InitiatorName", INITIATOR), ("SessionType", "Discovery")]).map(|()| peer)
}

pub(super) fn send_targets(peer: &mut Peer) -> Vec<String> {
    let request = Frame::new(opcode::TEXT | 0x40).flags(0x80).word(16, 7).word(20, u32::MAX);
    peer.send(&request.word(24, peer.cmd_sn).word(28, peer.exp_stat_sn).data("SendTargets=All\0"));
    let keys = text_keys(&peer.expect(opcode::TEXT_RESPONSE).data);
    keys.into_iter().filter(|(key, _)| key == "TargetName").map(|(_, name)| name).collect()
}

fn config(discovery: &str, guarded: &str) -> String {
    format!(
        "[[portal]]\nlisten = '127.0.0.1:0'\n[limits]\nmax_connections = 4\n[discovery]\n{discovery}\n\
         [[target]]\nname = '{GUARDED}'\n{guarded}\nlun = [{{ path = 'a.raw', size = '1M' }}]\n\
         [[target]]\nname = '{OPEN}'\nlun = [{{ path = 'b.raw', size = '1M' }}]\n"
    )
}

#[test]
fn allow_from_limits_logins_and_discovery() {
    let folder = Folder::new();
    let text = config("allow_from = ['127.0.0.0/29']", "allow_from = ['::1', '::ffff:127.0.0.2/127']");
    let target = Target::configured(PROGRAMS, &folder.write("lab.toml", text), &[]);
    let first = login(&target, GUARDED, 2, 1, (0, 0)).unwrap();
    assert_eq!(login(&target, GUARDED, 4, 1, (0, 0)).err(), FORBIDDEN, "a reinstatement");
    assert_eq!(login(&target, GUARDED, 4, 1, (first.tsih, 1)).err(), FORBIDDEN, "a further connection");
    login(&target, GUARDED, 3, 1, (first.tsih, 1)).unwrap();
    login(&target, OPEN, 9, 2, (0, 0)).unwrap();
    assert_eq!(send_targets(&mut discovery(&target, 2).unwrap()), [GUARDED, OPEN]);
    assert_eq!(send_targets(&mut discovery(&target, 4).unwrap()), [OPEN]);
    assert_eq!(discovery(&target, 9).err(), FORBIDDEN);
    let status = PROGRAMS.ctl(&target, &["status"]);
    assert_eq!(status["targets"][0]["allow_from"], json!(["::1/128", "127.0.0.2/31"]));
    assert_eq!(status["targets"][1]["allow_from"], Value::Null);
    drop(first);
    target.stop();
}

#[test]
fn reload_ends_sessions_from_addresses_no_longer_allowed() {
    let folder = Folder::new();
    let target = Target::configured(PROGRAMS, &folder.write("lab.toml", config("", "")), &[]);
    let reload = |discovery: &str, guarded: &str| {
        folder.write("lab.toml", config(discovery, guarded));
        PROGRAMS.ctl(&target, &["reload"])["changed"].clone()
    };
    let mut stays = login(&target, GUARDED, 2, 1, (0, 0)).unwrap();
    let mut mixed = login(&target, GUARDED, 2, 2, (0, 0)).unwrap();
    let mut second = login(&target, GUARDED, 3, 2, (mixed.tsih, 1)).unwrap();
    let mut finder = discovery(&target, 3).unwrap();
    let only = "allow_from = ['127.0.0.2']";
    assert_eq!(reload(only, only), json!([GUARDED, "[discovery]"]));
    mixed.until_closed();
    second.until_closed();
    assert!(stays.is_ready(0));
    assert!(send_targets(&mut finder).is_empty());
    assert_eq!(login(&target, GUARDED, 3, 2, (0, 0)).err(), FORBIDDEN);
    assert_eq!(reload(only, only), json!([]));

    for (wrong, reason) in
        [("allow_from = []", "empty"), ("allow_from = ['lab/24']", "not a numeric address")]
    {
        folder.write("lab.toml", config("", wrong));
        assert!(PROGRAMS.ctl_refused(&target, &["reload"]).contains(reason));
    }
    reload("", "");
    login(&target, GUARDED, 3, 2, (0, 0)).unwrap();
    assert_eq!(send_targets(&mut discovery(&target, 3).unwrap()), [GUARDED, OPEN]);

    let added = "iqn.2026-11.org.example:added";
    let more = format!("[[target]]\nname = '{added}'\n{only}\nlun = [{{ path = 'c.raw', size = '1M' }}]\n");
    folder.write("lab.toml", config("", "") + &more);
    PROGRAMS.ctl(&target, &["reload"]);
    assert_eq!(login(&target, added, 3, 3, (0, 0)).err(), FORBIDDEN);
    drop((stays, finder));
    target.stop();
}

#[test]
fn allow_from_flag_restricts_source_addresses() {
    let folder = Folder::new();
    let disk = |name: &str| format!("{},size=1M", folder.name(name));
    let target = Target::serve(PROGRAMS, ["--disk", &disk("a.raw"), "--allow-from", "127.0.0.2"]);
    PROGRAMS.ctl(&target, &["target", "add", GUARDED, "--disk", &disk("b.raw"), "--allow-from", "127.0.0.3"]);
    PROGRAMS.ctl(&target, &["reload"]);
    for (name, allowed, other) in [(&*target.iqn(), 2, 3), (GUARDED, 3, 2)] {
        login(&target, name, allowed, 1, (0, 0)).unwrap();
        assert_eq!(login(&target, name, other, 1, (0, 0)).err(), FORBIDDEN);
    }
    assert_eq!(discovery(&target, 3).err(), FORBIDDEN);
    target.stop();
}

#[test]
fn same_initiator_name_and_isid_from_two_hosts_causes_warning() {
    let folder = Folder::new();
    let target = Target::configured(PROGRAMS, &folder.write("lab.toml", config("", "")), &[]);
    let mut finder = discovery(&target, 2).unwrap();
    // A response that is never read makes the close a TCP reset, as with `iscsiadm -m discovery`.
    let request = Frame::new(opcode::TEXT | 0x40).flags(0x80).word(16, 7).word(20, u32::MAX);
    finder.send(&request.word(24, finder.cmd_sn).word(28, finder.exp_stat_sn).data("SendTargets=All\0"));
    let mut peers = vec![login(&target, OPEN, 2, 1, (0, 0)).unwrap()];
    peers[0].ping();
    drop(finder);
    target.wait_for_log("session ended");
    peers.push(login(&target, OPEN, 2, 1, (0, 0)).unwrap());
    assert_eq!(PROGRAMS.ctl(&target, &["status"])["warnings"], json!([]), "a reconnect");
    assert!(!target.log().contains("WARN"), "{}", target.log());

    peers.extend([3, 2, 3].map(|host| login(&target, OPEN, host, 1, (0, 0)).unwrap()));
    let names_both = |line: &&str| line.contains("127.0.0.2 ") && line.contains("127.0.0.3 ");
    assert!(target.wait_for_log("replaced the session").contains("WARN"));
    assert_eq!(target.log().lines().filter(names_both).count(), 1);
    let (status, events) = (PROGRAMS.ctl(&target, &["status"]), PROGRAMS.ctl(&target, &["events"]));
    let warning = status["warnings"][0].as_str().unwrap();
    assert!(names_both(&warning) && warning.contains("replacements: 3"), "{warning}");
    let texts = events["events"].as_array().unwrap().iter().map(|event| event["text"].as_str().unwrap());
    assert_eq!(texts.filter(names_both).count(), 1);
    drop(peers);
    target.stop();
}
