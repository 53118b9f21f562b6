//! Servers without targets, targets without LUNs, and target names that are not standard.

use serde_json::json;

use super::sources::{discovery, send_targets};
use super::*;

const NAME: &str = "iqn.2026-11.org.example:empty";

fn reported_luns(peer: &mut Peer) -> Vec<u8> {
    let answer = peer.command_in(0, &[0xa0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0], 256);
    assert_eq!(answer.status, 0, "{answer:?}");
    answer.data[8..].chunks(8).map(|lun| lun[1]).collect()
}

#[test]
fn session_stays_usable_while_target_has_no_luns() {
    let folder = Folder::new();
    let target = Target::serve(PROGRAMS, ["--state", &folder.name("state")]);
    assert!(send_targets(&mut discovery(&target, 1).unwrap()).is_empty());
    assert!(PROGRAMS.ctl_refused(&target, &["lun", "remove", "0"]).contains("no target is served"));
    PROGRAMS.ctl(&target, &["target", "add", NAME]);
    let mut peer = Peer::login(target.portal(), NAME, 1);
    assert_eq!(reported_luns(&mut peer), [0; 0]);
    assert_eq!(peer.command_in(0, &[0x12, 0, 0, 0, 36, 0], 36).data[0], 0x7f, "no device here");
    PROGRAMS.ctl(&target, &["lun", "add", "--number", "1", &format!("{},size=1M", folder.name("a.raw"))]);
    assert_eq!(reported_luns(&mut peer), [1]);
    assert!(peer.is_ready(1));
    PROGRAMS.ctl(&target, &["lun", "remove", "1"]);
    assert_eq!(reported_luns(&mut peer), [0; 0]);
    peer.logout();
    PROGRAMS.ctl(&target, &["reload"]);
    PROGRAMS.ctl(&target, &["target", "remove", NAME]);
    assert_eq!(PROGRAMS.ctl(&target, &["status"])["targets"], json!([]));
    target.stop();
}

#[test]
fn removal_of_last_target_can_be_saved() {
    let folder = Folder::new();
    let file = folder.write("lab.toml", "# The lab.\ntarget = []\n");
    let start = || Target::serve(PROGRAMS, [&folder.name("lab.toml"), "--state", &folder.name("state")]);
    let target = start();
    PROGRAMS.ctl(
        &target,
        &["target", "add", NAME, "--disk", &format!("{},size=1M", folder.name("a.raw")), "--save"],
    );
    assert!(std::fs::read_to_string(&file).unwrap().starts_with("# The lab.\n"));
    PROGRAMS.ctl(&target, &["lun", "remove", "0", "--save"]);
    target.stop();
    let target = start();
    assert_eq!(target.document()["targets"][0]["luns"], json!([]));
    let text = std::fs::read(&file).unwrap();
    folder.write("lab.toml", "");
    assert!(PROGRAMS.ctl_refused(&target, &["reload"]).contains("no [[target]]"), "a truncated file");
    folder.write("lab.toml", text);
    PROGRAMS.ctl(&target, &["target", "remove", NAME, "--save"]);
    target.stop();
    let target = start();
    assert_eq!(target.document()["targets"], json!([]));
    target.stop();
}

#[test]
fn nonstandard_target_names_are_accepted_with_warning() {
    let folder = Folder::new();
    let file = folder.write("lab.toml", "state = 'state'\nportal = [{ listen = '127.0.0.1:0' }]\n");
    let target = Target::configured(PROGRAMS, &file, &[]);
    let names = ["../a \"b\",t,0x1/7", "Disk1", "iqn.libiscsi.unittest.target"];
    for (index, name) in names.iter().enumerate() {
        let disk = format!("{},size=1M", folder.name(&format!("{index}.raw")));
        PROGRAMS.ctl(&target, &["target", "add", name, "--disk", &disk, "--save"]);
        PROGRAMS.ctl(&target, &["lun", "grow", &format!("{name}/0"), "2M"]);
    }
    assert_eq!(PROGRAMS.try_ctl(&target, &["target", "add", "a\nb"]).code(), Some(2));
    target.stop();
    let target = Target::configured(PROGRAMS, &file, &[]);
    assert_eq!(target.log().matches("some initiators may refuse its name").count(), names.len());
    assert_eq!(send_targets(&mut discovery(&target, 1).unwrap()), names);
    for (index, name) in names.iter().enumerate() {
        assert!(Peer::login(target.portal(), name, 1).is_ready(0));
        PROGRAMS.info(
            &folder,
            target.document()["targets"][index]["luns"][0]["urls"][0].as_str().unwrap(),
            &[],
        );
    }
    target.stop();
}
