//! Gateways must not serve different images under the same LUN number.

use std::process::Command;

use lunkeep_tests::ceph::{Cluster, Pool};
use lunkeep_tests::target::Target;
use lunkeep_tests::wire::Peer;
use rustix::process::Signal;

use super::group::{Group, IMAGE, PROGRAMS, wait_for};
use super::questions::session;

fn gateway_b(group: &Group, disks: &[String]) -> Vec<String> {
    let own = ["--gateway", "b", "--iqn", &group.iqn].map(str::to_owned);
    let disks = disks.iter().map(|disk| format!("--disk={disk},size=4M"));
    group.serve("b", "127.0.0.1:0").into_iter().chain(own).chain(disks).collect()
}

fn objects(pool: &Pool) -> Vec<String> {
    let listed = pool.run("rados", &["-p", pool.name(), "--all", "ls"]).expect_success();
    let mut names: Vec<_> = listed.lines().map(str::to_owned).collect();
    names.sort();
    names
}

/// The initiator is logged in to a different gateway from the one that adds the LUN.
#[test]
#[ignore = "system tier"]
fn lun_add_skips_number_that_an_initiator_has_seen() {
    let Some(pool) = Pool::shared() else { return };
    let group = Group::on(pool, 2);
    let _peer = session(&group, 1);
    let object = group.object();
    let heartbeats = || group.rados(&["getxattr", &object, "gateway.b"]).expect_success();
    wait_for("b reports the initiator", || (!heartbeats().contains(r#""initiators":[]"#)).then_some(()));
    // Move the LUN to make sure that gateway a has read the heartbeat in which b reports the initiator.
    group.ctl(0, &["gateway", "move", "0", "b"]);
    for gateway in [0, 1] {
        group.ctl(gateway, &["lun", "remove", "0"]);
    }
    let added = group.ctl(0, &["lun", "add", &format!("{},size=4M", group.pool.image("other"))]);
    assert_eq!(added["lun"], format!("{}/1", group.iqn));
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn lun_number_conflict_is_refused_across_pools_and_namespaces() {
        let Some(pool) = Pool::shared() else { return };
        let (group, other) = (Group::on(pool, 1), Pool::shared().unwrap());
        group.pool.rbd(&["namespace", "create", &group.pool.spec("space")]);
        let before = [&group.pool, &other].map(objects);
        for image in [other.image(IMAGE), group.pool.image("space/disk")] {
            // The conflict on LUN 0 must also prevent the creation of LUN 1, which has no conflict.
            let said = PROGRAMS.target(gateway_b(&group, &[image, other.image("second")])).expect_failure();
            assert!(said.contains(&format!("but {} on gateway a", group.pool.image(IMAGE))), "{said}");
        }
        assert_eq!([&group.pool, &other].map(objects), before);

        let entry =
            group.rados(&["getxattr", &format!("lunkeep.target.{}", group.iqn), "0.a"]).expect_success();
        assert_eq!(format!("lunkeep.lun.{entry}"), format!("{} {}", group.object(), group.pool.image(IMAGE)));
    }

    /// While gateway a is paused, gateway b starts to serve a different image under the same LUN number.
    #[test]
    #[ignore = "long tier"]
    fn resumed_gateway_does_not_serve_reassigned_lun_number() {
        let Some(pool) = Pool::shared() else { return };
        let (mut group, other) = (Group::on(pool, 1), Pool::shared().unwrap());
        group.gateway(0).daemon().signal(Signal::STOP);
        let mut command = Command::new(PROGRAMS.target);
        command.args(gateway_b(&group, &[other.image(IMAGE)]));
        let b = Target::start(command);
        group.gateway(0).daemon().signal(Signal::CONT);
        group.gateway(0).wait_for_log("/disk on gateway b");
        let mut peer = Peer::login(group.gateway(0).portal(), &b.iqn(), 1);
        assert!(!peer.is_ready(0));
        b.stop();
        wait_for("the number is free again", || peer.is_ready(0).then_some(()));
    }

    /// With `--single-path`, a new LUN number must be checked against every pool. The hung pool could hold a
    /// different image that a redirected initiator already knows by that number.
    #[test]
    #[ignore = "long tier"]
    fn lun_add_fails_if_hung_pool_prevents_lun_number_check() {
        let Some(cluster) = Cluster::start(&[]) else { return };
        let mut group = Group::on(cluster.pool(), 0);
        group.flags.push("--single-path=iqn.2026-11.org.example:guest".into());
        group.add();
        cluster.ceph(&["osd", "crush", "add-bucket", "empty", "root"]);
        cluster.ceph(&["osd", "crush", "rule", "create-replicated", "empty", "empty", "osd"]);
        cluster.ceph(&["osd", "pool", "create", "hung", "1", "1", "replicated", "empty"]);

        // The gateway must be able to restart despite the hung pool, because its LUN is already in the LUN number
        // history.
        group.take(0).stop();
        group.start(0);
        let new = format!("{},size=4M", group.pool.image("new"));
        let add =
            ["ctl", "--socket", group.gateway(0).document()["control"].as_str().unwrap(), "lun", "add", &new]
                .map(str::to_owned);
        let said = PROGRAMS.target(add).expect_failure();
        assert!(said.contains("the pool \"hung\" does not respond"), "{said}");
        group.ctl(0, &["lun", "add", "--force", "--number", "1", &new]);
    }
}
