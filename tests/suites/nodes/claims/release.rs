//! `claim --release`, `--migrate` and `--layout`.

use lunkeep_tests::process::Outcome;
use serde_json::{Value, json};

use super::standby_rig::{PROGRAMS, Rig, SIZE, exit_code, wait_for};

/// Writes one block without a claim.
fn write(rig: &Rig) -> Outcome {
    let (input, state) = (rig.folder.write("block", [7; 512]), rig.folder.name("outsider"));
    PROGRAMS.initiator(["write", &rig.target.url(0), "--state", &state, "--input", input.to_str().unwrap()])
}

fn event(outcome: Outcome) -> Value {
    serde_json::from_str(&outcome.expect_success()).unwrap()
}

#[test]
fn parked_lun_can_be_released() {
    let rig = Rig::new();
    assert_eq!(event(rig.run(2, &["--release", "--json"])), json!({ "event": "released", "changed": false }));
    for flags in [&["--mode", "exclusive"], &["--mode", "shared"], &["--layout", "last-mib"]] {
        rig.run(1, &[&flags[..], &["--", "true"]].concat()).expect_success();
        let (before, refused) = (rig.image(), write(&rig));
        assert!(refused.code() == Some(7) && refused.stderr.contains("`claim URL --release`"), "{refused}");
        assert!(rig.run(2, &["--status"]).expect_success().contains("--release"));
        assert_eq!(event(rig.run(2, &["--release", "--json"]))["changed"], true);
        let status = rig.status();
        assert_eq!((&status["state"], &status["registrations"]), (&json!("free"), &json!([])));
        assert!(rig.image() == before, "{flags:?}: the release wrote to the disk");
        write(&rig).expect_success();
    }
}

#[test]
fn releasing_held_lun_needs_force() {
    for mode in ["exclusive", "shared"] {
        let rig = Rig::new();
        let mut owner = rig.start(1, &["--mode", mode]);
        wait_for(&owner, "claimed");
        for task in ["--release", "--migrate"] {
            let refused = rig.run(2, &[task]);
            assert!(refused.code() == Some(7) && refused.stderr.contains("node 1"), "{refused}");
        }
        assert_eq!(write(&rig).code(), Some(7));
        rig.run(2, &["--release", "--force"]).expect_success();
        assert_eq!(exit_code(&mut owner), Some(10), "{owner}");
        write(&rig).expect_success();
    }
}

#[test]
fn release_is_refused_if_cluster_tag_differs() {
    let rig = Rig::new();
    rig.run(1, &["--cluster", "beef", "--", "true"]).expect_success();
    let refused = rig.run(2, &["--release"]);
    assert!(refused.code() == Some(7) && refused.stderr.contains("--release --cluster beef"), "{refused}");
    rig.run(2, &["--release", "--cluster", "beef"]).expect_success();
    write(&rig).expect_success();
}

#[test]
fn claim_never_disables_a_coordinator_silently() {
    let rig = Rig::new();
    let mut record = [0; 512];
    record[..8].copy_from_slice(b"LKCOORD1");
    let input = rig.folder.write("record", record);
    let url = rig.target.url(0);
    PROGRAMS.initiator_in(&rig.folder, &["write", &url, "--input", input.to_str().unwrap()]).expect_success();
    // The last claim finds keys, which may keep a fenced node out.
    for (flags, message, state) in [
        (&["--force"][..], "left unreserved", "free"),
        (&[], "--release --force", "parked"),
        (&["--force"], "--release --force", "parked"),
    ] {
        let outcome = rig.run(1, &[flags, &["--", "true"]].concat());
        assert!(outcome.success() && outcome.stderr.contains(message), "{outcome}");
        assert_eq!(rig.status()["state"], state, "{flags:?}");
    }
    rig.run(2, &["--release", "--force"]).expect_success();
    write(&rig).expect_success();

    let outcome = rig.run(1, &["--force", "--", "true"]);
    assert!(outcome.success() && !outcome.stderr.contains("coordinator"), "{outcome}");
    assert_eq!(rig.status()["state"], "parked", "a LUN with data was released");
}

#[test]
fn mistyped_tag_is_not_taken_for_a_cluster_name() {
    let rig = Rig::new();
    for tag in ["", "0", "10000", "0xbeef"] {
        assert_eq!(rig.run(1, &["--cluster", tag, "--", "true"]).code(), Some(2), "{tag}");
    }
}

#[test]
fn last_mib_layout_is_kept_until_claim_migrate_is_run() {
    let rig = Rig::new();
    assert_eq!(rig.status()["layout"], Value::Null);
    rig.run(1, &["--layout", "last-mib", "--", "true"]).expect_success();
    rig.run(2, &["--", "true"]).expect_success();
    assert_eq!(rig.status()["layout"], "last-mib");
    assert_eq!(
        event(rig.run(1, &["--migrate", "--json"])),
        json!({ "event": "migrated", "epoch": 3, "size": SIZE })
    );
    let status = rig.status();
    assert_eq!((&status["state"], &status["layout"]), (&json!("parked"), &json!("whole-disk")));
    assert!(rig.image().iter().all(|&byte| byte == 0), "the old record is gone");
    let owner = rig.start(2, &["--standby"]);
    assert_eq!(wait_for(&owner, "claimed")["layout"], "whole-disk");
    let shown = rig.run(1, &["--status"]).expect_success();
    assert!(shown.contains("layout: whole-disk\nheartbeats: yes"), "{shown}");
}
