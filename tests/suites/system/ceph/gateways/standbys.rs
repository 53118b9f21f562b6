//! Gateways that do not own the LUN: their eligibility, their eviction, and what survives their restart.

use std::process::Command;

use lunkeep_tests::ceph::{Cluster, Pool, USER};
use lunkeep_tests::process::{TIMEOUT, run};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::group::{Group, IMAGE, NAMES, PROGRAMS, wait_for};
use super::questions::{receive, session};

#[test]
#[ignore = "system tier"]
fn evicted_gateway_does_not_report_stale_reservation_keys() {
    let Some(pool) = Pool::shared() else { return };
    let mut group = Group::on(pool, 1);
    group.use_new_user(r#"profile rbd, allow command "osd blocklist" with blocklistop=rm"#, "profile rbd");
    group.add();
    group.ctl(0, &["gateway", "move", "0", NAMES[0]]);
    let address = group.state()["gateways"]["b"]["instance"]["address"].as_str().unwrap().to_owned();
    let mut peer = session(&group, 1);
    group.gateway(1).daemon().signal(Signal::STOP);
    group.operator(0, &["pr", "register"], &["--key", "7"]).expect_success();
    let read_keys = peer.command_frame(0, &[0x5e, 0, 0, 0, 0, 0, 0, 0, 16, 0], 0xc1, 16);
    peer.send(&read_keys);
    let is_listed = |group: &Group| group.pool.ceph(&["osd", "blocklist", "ls"]).contains(&address);
    assert!(is_listed(&group));
    group.gateway(1).daemon().signal(Signal::CONT);
    if let Some(answer) = receive(&mut peer).filter(|answer| answer.bhs[3] == 0) {
        assert_eq!(answer.data.get(8..), Some(&7_u64.to_be_bytes()[..]));
    }

    // The gateway shuts down its old Ceph client, and only then removes that client's blocklist entry.
    wait_for("the entry is removed", || (!is_listed(&group)).then_some(()));
}

#[test]
#[ignore = "system tier"]
fn new_registration_is_hidden_until_active_gateway_confirms_it() {
    let Some(pool) = Pool::shared() else { return };
    let mut group = Group::on(pool, 1);
    // Add two standbys whose Ceph user cannot blocklist the owner.
    group.use_new_user("allow r", "profile rbd");
    group.add();
    group.add();
    let reported = |group: &Group, gateway| {
        let (status, events) = (group.ctl(gateway, &["status"]), group.ctl(gateway, &["events"]));
        let has_event = events["events"].as_array().unwrap().iter().any(|event| event["text"] == "REGISTER");
        let lun = &status["targets"][0]["luns"][0];
        json!([lun["registrations"], has_event, lun["gateway"]["reservations_pending"]])
    };
    let mut peer = session(&group, 1);
    let read_keys = [0x5e, 0, 0, 0, 0, 0, 0, 0, 16, 0];
    wait_for("the standby answers", || (peer.command_in(0, &read_keys, 16).status == 0).then_some(()));
    group.gateway(0).daemon().signal(Signal::STOP);
    let keys = [0u64, 7, 0].map(u64::to_be_bytes).concat();
    assert_eq!(
        peer.command_out(0, &[0x5f, 0, 0, 0, 0, 0, 0, 0, 24, 0], &keys).sense_code(),
        Some((4, 0x44, 0))
    );
    // READ KEYS must fail. Repeat it, because the first failure could be a unit attention.
    assert!((0..4).all(|_| peer.command_in(0, &read_keys, 16).status == 2));
    let listing = PROGRAMS.target(["ctl", "--state", &group.folder.name("b"), "reservations"]);
    assert!(listing.expect_failure().contains("not confirmed"));
    for standby in [1, 2] {
        assert_eq!(reported(&group, standby), json!([0, false, true]));
    }
    group.gateway(0).daemon().signal(Signal::CONT);
    // The first session has not answered the target's pings meanwhile, so it may have been dropped.
    let mut peer = session(&group, 1);
    let answer =
        wait_for("READ KEYS", || Some(peer.command_in(0, &read_keys, 16)).filter(|it| it.status == 0));
    assert_eq!(answer.data[8..], 7_u64.to_be_bytes());
    for standby in [1, 2] {
        wait_for("status shows the key", || {
            (reported(&group, standby) == json!([1, true, false])).then_some(())
        });
    }
}

#[test]
#[ignore = "system tier"]
fn gateway_stays_drained_after_restart() {
    let Some(pool) = Pool::shared() else { return };
    let mut group = Group::on(pool, 2);
    group.ctl(0, &["gateway", "drain", "b"]);
    group.take(1).stop();
    group.start(1);
    assert_eq!(group.settled(), 0);
    assert_eq!(group.ctl(0, &["gateway", "list"])["gateways"][1]["drained"], true);
}

#[test]
#[ignore = "system tier"]
fn unknown_fields_in_shared_state_are_preserved() {
    let Some(pool) = Pool::shared() else { return };
    let mut group = Group::on(pool, 1);
    group.take(0).stop();
    let mut state = group.state();
    state["later"] = json!({ "number": u64::MAX });
    state["gateways"]["a"]["later"] = json!([1]);
    group.put_state(&state);
    group.start(0);
    group.operator(0, &["pr", "register"], &["--key", "7"]).expect_success();
    let added = |state: &Value| [state["later"].clone(), state["gateways"]["a"]["later"].clone()];
    assert_eq!(added(&group.state()), added(&state));
}

#[test]
#[ignore = "system tier"]
fn gateway_without_the_data_pool_does_not_keep_the_lun() {
    let Some(pool) = Pool::shared() else { return };
    let (data, osd) = (pool.pool(), format!("profile rbd pool={}", pool.name()));
    pool.rbd(&["create", "--size", "4M", "--data-pool", data.name(), &pool.spec(IMAGE)]);
    let mut group = Group::on(pool, 1);
    group.use_new_user("profile rbd", &osd);
    group.add();
    group.gateway(1).wait_for_log(&format!("in the Ceph pool {:?}: permission denied", data.name()));
    group.take(0).kill();
    wait_for("b is chosen", || (group.state()["owner"]["name"] == "b").then_some(()));
    group.flags = group.pool.flags().into();
    group.start(0);
    wait_for("a serves the LUN", || session(&group, 0).is_ready(0).then_some(()));
    assert_eq!(session(&group, 0).write16(0, 0, &[1; 512], 512).status, 0);
}

#[test]
#[ignore = "system tier"]
fn prune_removes_only_the_entries_of_clients_that_cannot_write() {
    let Some(cluster) = Cluster::start(&[]) else { return };
    let mut group = Group::on(cluster.pool(), 3);
    group.ctl(0, &["gateway", "move", "0", "a"]);
    let state = group.state();
    let [a, b, c] =
        NAMES.map(|name| state["gateways"][name]["instance"]["address"].as_str().unwrap().to_owned());
    let foreign = "127.0.0.1:0/1".to_owned();
    cluster.ceph(&["osd", "blocklist", "add", &foreign]);
    // The standby b exits, and c is only paused, although another process takes its name. The writes of the
    // owner a may still be on their way.
    let mut paused = group.take(2);
    paused.daemon().signal(Signal::STOP);
    group.start_elsewhere(2);
    for gateway in [1, 0] {
        group.take(gateway).kill();
        group.start(gateway);
    }
    group.settled();
    wait_for("b's entry is obsolete", || (group.state()["fenced"][&b]["is_obsolete"] == true).then_some(()));

    let (conf, pool) = (cluster.conf(), format!("rbd:{}", group.pool.name()));
    let prune = |flags: &[&str]| {
        PROGRAMS.target([&["group", "prune-blocklist", &pool, "--ceph-conf", &conf], flags].concat())
    };
    let listed = || {
        let list = cluster.ceph(&["osd", "blocklist", "ls"]);
        [&a, &b, &c, &foreign].map(|address| list.contains(&format!("{address} ")))
    };
    assert!(prune(&["--check"]).expect_success().contains(&format!("{b}: would be removed")));
    assert!(prune(&["--ceph-id", USER]).expect_failure().contains("name an administrator"));
    assert_eq!(listed(), [true; 4]);
    assert!(prune(&[]).expect_success().contains(&format!("{c}: kept: a write of gateway c")));
    assert_eq!(listed(), [true, false, true, true]);

    paused.kill();
    wait_for("c's entry is removed", || {
        prune(&[]).expect_success().contains(&format!("{c}: removed")).then_some(())
    });
    assert_eq!(Vec::from_iter(group.state()["fenced"].as_object().unwrap().keys()), [&a]);
}

#[test]
#[ignore = "system tier"]
fn startup_fails_with_too_few_file_descriptors() {
    let Some(pool) = Pool::shared() else { return };
    let group = Group::on(pool, 0);
    let mut command = Command::new("prlimit");
    command.args(["--nofile=40", PROGRAMS.target]).args(group.serve("a", "127.0.0.1:0"));
    command.args(["--disk", &format!("{},size=4M", group.pool.image("disk"))]);
    let said = run(&mut command, TIMEOUT).expect_failure();
    assert!(said.contains("too few file descriptors are left for a Ceph client"), "{said}");
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn standby_without_ceph_permissions_is_not_ready() {
        let objects = |prefixes: &[&str]| {
            let allowed = prefixes.iter().map(|prefix| format!(", allow rwx object_prefix {prefix}"));
            format!("profile rbd-read-only{}", allowed.collect::<String>())
        };
        for (mon, osd, problem) in [
            ("allow r", "profile rbd".into(), "cannot blocklist other gateways"),
            ("profile rbd", objects(&["lunkeep"]), "cannot open rbd:"),
            ("profile rbd", objects(&["lunkeep", "rbd_header"]), "cannot access the object rbd_data"),
        ] {
            let Some(pool) = Pool::shared() else { return };
            let mut group = Group::on(pool, 1);
            group.use_new_user(mon, &osd);
            group.add();
            group.gateway(1).wait_for_log(problem);
            let heartbeat = group.rados(&["getxattr", &group.object(), "gateway.b"]).expect_success();
            assert_eq!(serde_json::from_str::<Value>(&heartbeat).unwrap()["ready"], false);
        }
    }

    #[test]
    #[ignore = "long tier"]
    fn all_standbys_report_when_no_gateway_serves_the_lun() {
        let Some(pool) = Pool::shared() else { return };
        let mut group = Group::on(pool, 3);
        let (owner, spec) = (group.pin(), group.pool.spec(IMAGE));
        group.pool.rbd(&["config", "image", "set", &spec, "rbd_cache", "true"]);
        group.take(owner).kill();
        let await_health = |is_unserved: bool| {
            for gateway in (0..3).filter(|gateway| *gateway != owner) {
                let lun = || group.ctl(gateway, &["status"])["targets"][0]["luns"][0].to_string();
                wait_for("the health changes", || {
                    (lun().contains("no gateway serves the LUN") == is_unserved).then_some(())
                });
            }
        };
        await_health(true);
        group.pool.rbd(&["config", "image", "remove", &spec, "rbd_cache"]);
        await_health(false);
    }

    /// The standby must not take over, because the paused owner could resume and write once its blocklist entry
    /// expires.
    #[test]
    #[ignore = "long tier"]
    fn short_lived_blocklist_entry_does_not_permit_takeover() {
        let Some(cluster) = Cluster::start(&[]) else { return };
        let mut group = Group::on(cluster.pool(), 2);
        let owner = group.pin();
        let address = |group: &Group, at: usize| {
            group.state()["gateways"][NAMES[at]]["instance"]["address"].as_str().unwrap().to_owned()
        };
        // Control case: blocklist the owner while it is running. It reacts by shutting down its Ceph client, so a
        // takeover is safe even with Ceph's default blocklist expiry of one hour.
        let first = address(&group, owner);
        group.pool.ceph(&["osd", "blocklist", "add", &first]);
        wait_for("the owner is evicted", || {
            (!group.state()["gateways"].to_string().contains(&first)).then_some(())
        });
        let owner = group.pin();

        let (paused, other) = (address(&group, owner), 1 - owner);
        group.gateway(other).daemon().signal(Signal::STOP);
        group.gateway(owner).daemon().signal(Signal::STOP);
        group.pool.ceph(&["osd", "blocklist", "add", &paused]);
        group.gateway(other).daemon().signal(Signal::CONT);
        group.gateway(other).wait_for_log(&format!("ceph osd blocklist rm {paused}"));
        assert!(!session(&group, other).is_ready(0));
        // The gateway must not keep adding the entry, because that cancels a concurrent removal.
        let epoch = || cluster.ceph(&["osd", "dump"]).lines().next().unwrap().to_owned();
        wait_for("the OSD map stops changing", || {
            let before = epoch();
            std::thread::sleep(std::time::Duration::from_secs(4));
            (epoch() == before).then_some(())
        });
        group.pool.ceph(&["osd", "blocklist", "rm", &paused]);
        group.take(owner).kill();
        assert_eq!(group.settled(), other);
        assert!(group.pool.ceph(&["osd", "blocklist", "ls"]).contains(&paused));
    }
}
