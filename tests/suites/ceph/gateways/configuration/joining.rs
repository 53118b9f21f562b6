//! Changes to the group while a gateway starts, or cannot open a LUN.

use lunkeep_tests::process::Daemon;
use serde_json::{Value, json};

use super::*;

#[test]
fn starting_gateway_does_not_admit_a_revoked_initiator() {
    let Some(site) = Site::new() else { return };
    let _a = site.start("a", &site.target(&initiators(&[ONE, TWO])));
    site.ctl("a", &["access", "allow", "iqn.2026-11.org.example:three"]).expect_success();
    site.ctl("a", &["access", "revoke", "iqn.2026-11.org.example:three"]).expect_success();
    // Pause b after it has read the group's configuration, but before it serves. Configuring local targets
    // makes b log a note right after that read. Killing b first makes it then wait for its old instance to
    // miss some heartbeats.
    site.start("b", "").kill();
    let b = Daemon::start(&mut site.command(PROGRAMS.target, "b", &(site.group() + &site.target(""))));
    b.wait_for_log("the targets of group");
    b.signal(Signal::STOP);
    site.ctl("a", &["access", "revoke", TWO]).expect_success();
    b.signal(Signal::CONT);
    let started: Value = b.wait_for_output(|lines| serde_json::from_str(&lines.join("\n")).ok());
    assert_eq!(started["targets"][0]["initiators"], json!([ONE]));
}

#[test]
fn unreadable_optional_lun_does_not_fail_changes() {
    let (Some(site), Some(other)) = (Site::new(), Pool::shared()) else { return };
    let a = site.start("a", &site.target(&initiators(&[ONE, TWO])));
    // This user cannot read the other pool.
    let site = site.with_key_store();
    let b = site.start("b", "");
    site.ctl("a", &["lun", "add", &format!("{},size=4M,optional", other.image("d1"))]).expect_success();
    site.ctl("b", &["access", "revoke", TWO]).expect_success();
    assert_eq!([&a, &b].map(lun_count), [2, 1]);
}
