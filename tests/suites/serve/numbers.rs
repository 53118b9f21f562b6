//! A LUN number keeps its disk while an initiator that has seen it is logged in.

use lunkeep_tests::wire::INITIATOR;

use super::control::{ctl, ctl_refused};
use super::*;

const IQN: &str = "iqn.2026-11.org.example:t";

fn configure(folder: &Folder, disks: &[&str], more: &str) -> std::path::PathBuf {
    let luns: Vec<_> = disks.iter().map(|name| format!("{{ path = '{name}.raw', size = '1M' }}")).collect();
    let head = format!("control = 'sock'\n[[portal]]\nlisten = '127.0.0.1:0'\n[[target]]\nname = '{IQN}'");
    folder.write("lab.toml", format!("{head}\nlun = [{}]\n{more}", luns.join(", ")))
}

fn start(folder: &Folder, more: &str) -> (Target, Peer) {
    let target = Target::configured(PROGRAMS, &configure(folder, &["a", "b", "c"], more), &[]);
    let mut peer = Peer::login(target.portal(), IQN, 1);
    assert!(peer.is_ready(0));
    (target, peer)
}

#[test]
fn reload_does_not_renumber_under_a_session() {
    let folder = Folder::new();
    let (target, _peer) = start(&folder, "");
    configure(&folder, &["a", "c"], "");
    for line in [&["reload"][..], &["reload", "--check"]] {
        let error = ctl_refused(&target, line);
        assert!(error.contains("knows LUN 1 as") && error.contains("number = N"), "{error}");
    }
    // Nor in two steps.
    configure(&folder, &["a"], "");
    ctl(&target, &["reload"]);
    configure(&folder, &["a", "c"], "");
    ctl_refused(&target, &["reload"]);
    configure(&folder, &["a", "b"], "");
    ctl(&target, &["reload"]);
    configure(&folder, &["a", "c"], "");
    ctl(&target, &["reload", "--force"]);
}

#[test]
fn mask_does_not_swap_disks_under_a_session() {
    let folder = Folder::new();
    let mask = |lun| format!("[[target.initiator]]\nname = '{INITIATOR}'\nluns = {{ 0 = {lun} }}\n");
    let (target, _peer) = start(&folder, &mask(1));
    configure(&folder, &["a", "b", "c"], &mask(2));
    assert!(ctl_refused(&target, &["reload"]).contains("knows LUN 0 as"));
}

#[test]
fn added_lun_skips_seen_numbers() {
    let folder = Folder::new();
    let (target, _peer) = start(&folder, "");
    let new = |name| format!("{},size=1M", folder.name(name));
    let add =
        |more: &[&str]| ctl(&target, &[&["lun", "add"], more].concat())["lun"].as_str().unwrap().to_owned();
    ctl(&target, &["lun", "remove", "1"]);
    assert_eq!(add(&[&new("d.raw")]), format!("{IQN}/3"));
    assert!(ctl_refused(&target, &["lun", "add", "--number", "1", &new("e.raw")]).contains("--force"));
    assert!(!folder.file("e.raw").exists());
    assert_eq!(add(&[&new("b.raw")]), format!("{IQN}/1"), "the same disk gets its number back");
    ctl(&target, &["lun", "remove", "1"]);
    assert_eq!(add(&["--number", "1", "--force", &new("e.raw")]), format!("{IQN}/1"));
}

#[test]
fn start_reports_a_new_number() {
    let folder = Folder::new();
    for (disks, is_reported) in [(&["a", "b"][..], false), (&["b"], true), (&["b"], false)] {
        let target = Target::configured(PROGRAMS, &configure(&folder, disks, ""), &[]);
        if is_reported {
            target.wait_for_log(&format!("b.raw was LUN 1 of {IQN} and is LUN 0 now"));
        }
        assert_eq!(target.log().contains("was LUN"), is_reported);
        target.stop();
    }
}
