//! Joining a gateway group, and the state that it shares and persists.

use std::process::Command;

use lunkeep_tests::ceph::Pool;
use lunkeep_tests::foreign;
use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::report::{long_tier, table};
use serde_json::Value;

use super::group::{Group, IMAGE, PROGRAMS, wait_for};

#[test]
#[ignore = "system tier"]
fn gateway_with_duplicate_name_or_different_settings_cannot_join() {
    let Some(pool) = Pool::shared() else { return };
    let group = Group::on(pool, 1);
    group.pool.rbd(&["namespace", "create", &group.pool.spec("space")]);
    let (disk, other) = (group.pool.image(IMAGE), format!("{},size=4M", group.pool.image("space/other")));
    let (read_only, other_iqn) = (format!("{disk},ro"), "iqn.2026-11.org.example:other");
    for (flags, reason) in [
        (
            &["--gateway", "a", "--iqn", &group.iqn, "--disk", &disk][..],
            "a gateway named a is already serving",
        ),
        (
            &["--gateway", "b", "--iqn", other_iqn, "--disk", &disk],
            "target name is iqn.2026-11.org.example:other here",
        ),
        (
            &["--gateway", "b", "--iqn", &group.iqn, "--disk", &read_only],
            "read-only is true here, but false there",
        ),
        (&["--gateway", "b", "--iqn", &group.iqn, "--disk", &other], "/disk on gateway a"),
        (&["--iqn", &group.iqn, "--disk", &disk], "--gateway is not set here"),
    ] {
        let refused = PROGRAMS.target(
            group.serve("refused", "127.0.0.1:0").iter().map(String::as_str).chain(flags.iter().copied()),
        );
        assert!(!refused.success() && refused.stderr.contains(reason), "{refused}");
    }
    assert_eq!(group.settled(), 0);
}

#[test]
#[ignore = "system tier"]
fn gateways_share_portals_and_reservations() {
    let Some(pool) = Pool::shared().filter(|_| foreign::available(&["iscsi-ls"])) else { return };
    let group = Group::on(pool, 3);
    for gateway in 0..3 {
        let lists_all = || {
            let listed =
                run(foreign::command("iscsi-ls").arg(format!("iscsi://{}", group.portal(gateway))), TIMEOUT)
                    .expect_success();
            (0..3)
                .all(|other| listed.matches(&format!("{},", group.portal(other))).count() == 1)
                .then_some(())
        };
        wait_for("discovery lists all portals", lists_all);
    }
    group.operator(1, &["pr", "register"], &["--key", "7"]).expect_success();
    let status =
        [0, 1, 2].map(|gateway| group.operator(gateway, &["pr", "status"], &["--json"]).expect_success());
    assert!(
        status[0].contains("0000000000000007") && status.iter().all(|other| *other == status[0]),
        "{status:?}"
    );
}

#[test]
#[ignore = "system tier"]
fn state_survives_loss_of_all_gateways() {
    let Some(pool) = Pool::shared() else { return };
    let mut group = Group::on(pool, 2);
    let claim = group.claim(1);
    group.runtime.block_on(claim.write(0, vec![1; 512])).unwrap();
    let before = group.operator(0, &["pr", "status"], &["--json"]).expect_success();
    (0..2).for_each(|gateway| group.take(gateway).kill());
    (0..2).for_each(|gateway| group.start(gateway));
    let active = group.settled();
    let input = group.folder.write("input", [2; 512]);
    assert_eq!(group.operator(active, &["write"], &["-i", input.to_str().unwrap()]).code(), Some(7));
    assert!(before.contains("1ee7"), "{before}");
    group.runtime.block_on(async {
        claim.flush().await.expect("the flush failed although RBD has no volatile cache");
        claim.release().await.unwrap();
    });
    assert_eq!(group.claim(2).epoch(), 2);
}

#[test]
#[ignore = "system tier"]
fn damaged_state_takes_lun_offline() {
    let Some(pool) = Pool::shared() else { return };
    let mut group = Group::on(pool, 1);
    let (object, saved) = (group.object(), group.folder.name("saved"));
    group.operator(0, &["pr", "register"], &["--key", "7"]).expect_success();
    group.rados(&["get", &object, &saved]).expect_success();
    group.rados(&["put", &object, group.folder.write("junk", "junk").to_str().unwrap()]).expect_success();
    assert!(!group.operator(0, &["pr", "register"], &["--key", "8", "--ignore"]).success());
    group.gateway(0).wait_for_log("stays offline");
    let read = |group: &Group| {
        group.operator(0, &["read"], &["--length", "512", "-o", &group.folder.name("out")]).success()
    };
    assert!(!read(&group));

    group.rados(&["put", &object, &saved]).expect_success();
    wait_for("the LUN is back", || read(&group).then_some(()));
    assert!(group.operator(0, &["pr", "keys"], &[]).expect_success().contains("0000000000000007"));

    // The error message also suggests deleting the state object. Check that this brings the LUN back too.
    group.take(0).stop();
    group.rados(&["rm", &object]).expect_success();
    group.start(0);
    wait_for("the LUN starts without its state", || read(&group).then_some(()));
    assert!(!group.operator(0, &["pr", "keys"], &[]).expect_success().contains("0000000000000007"));
}

#[test]
#[ignore = "system tier"]
fn reservation_suite_passes_across_gateways() {
    let Some(pool) = Pool::shared() else { return };
    let group = Group::on(pool, 2);
    let active = group.settled();
    group.ctl(active, &["gateway", "drain", super::group::NAMES[1 - active]]);
    let mut suite = Command::new(PROGRAMS.initiator);
    suite.args(["conformance", "reservations", &group.url(active), "--destructive", "--json"]);
    suite.args(["--second-portal", &group.url(1 - active), "--state", &group.folder.name("suite")]);
    if !long_tier() {
        suite.args(["--only", "second-portal", "--only", "fence"]);
    }
    let report: Value = serde_json::from_str(&run(&mut suite, TIMEOUT * 60).stdout).unwrap();
    let failed = report["cases"].as_array().unwrap().iter().filter(|case| case["verdict"] == "failed");
    let failed: Vec<_> = failed.map(|case| &case["name"]).collect();
    // `aptpl/active` is expected to fail: gateways always persist reservations, as with `force_aptpl`.
    assert_eq!(failed, if long_tier() { vec!["aptpl/active"] } else { vec![] });
    assert!(report["totals"]["passed"].as_u64() > Some(0), "{report}");
    table("reservation suite on gateways", &report["totals"].to_string());
}

#[test]
#[ignore = "system tier"]
fn state_of_release_0_1_1_loads() {
    open_fixture("fixtures/compat/0.1.1/gateway-lun", "5c244ae7dcec3882");
}

#[test]
#[ignore = "system tier"]
fn state_with_an_evicted_owner_loads() {
    if let Some(state) = open_fixture("fixtures/compat/0.2.0/gateway-lun", "5f246dd500809699") {
        assert_eq!(state["fenced"]["127.0.0.1:0/169671189"]["was_owner"], true);
    }
}

#[test]
#[ignore = "system tier"]
fn state_without_optional_fields_loads() {
    open_fixture("fixtures/gateway-lun-1", "3ed584de030e8c00");
}

/// Each fixture has the parked claim of node 5 in its third epoch. Returns the state after a gateway has joined.
fn open_fixture(directory: &str, serial: &str) -> Option<Value> {
    let pool = Pool::shared()?;
    pool.rbd(&["create", "--size", "4M", &pool.spec(IMAGE)]);
    let mut group = Group::on(pool, 0);
    let (object, fixture) = (group.object(), foreign::root().join(directory));
    for (object, file) in [(&object, "state"), (&object.replace(".lun.", ".claims."), "claims")] {
        group.rados(&["put", object, fixture.join(file).to_str().unwrap()]).expect_success();
    }
    group.rados(&["setxattr", &object, "version", &group.state()["version"].to_string()]).expect_success();
    group.add();
    let lun = &group.ctl(0, &["status"])["targets"][0]["luns"][0];
    assert_eq!((&lun["serial"], &lun["reserved"]), (&serial.into(), &true.into()));
    assert_eq!((&lun["claim"]["node"], &lun["claim"]["epoch"]), (&5.into(), &3.into()));
    Some(group.state())
}
