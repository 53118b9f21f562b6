//! `image state`: export, restore and removal of a LUN's state.

use lunkeep_tests::ceph::Pool;
use lunkeep_tests::foreign;
use lunkeep_tests::process::Outcome;
use lunkeep_tests::wire::Peer;
use rustix::process::Signal;
use serde_json::Value;

use super::group::{Group, IMAGE, PROGRAMS, wait_for};

const RESERVATIONS_LOST: (u8, u8, u8) = (7, 0x44, 1);

pub(super) fn state(group: &Group, words: &[&str]) -> Outcome {
    let words = ["image", "state"].iter().chain(words).map(|word| (*word).to_owned());
    PROGRAMS.target(words.chain(group.pool.flags()))
}

fn lun(group: &Group) -> Value {
    group.ctl(0, &["status"])["targets"][0]["luns"][0].clone()
}

fn wait_until_lost(group: &Group) {
    wait_for("writes are refused", || {
        let mut peer = Peer::login(group.portal(group.settled()).parse().unwrap(), &group.iqn, 1);
        let answers = [(); 4].map(|()| peer.write16(0, 0, &[1; 512], 512));
        assert!(answers.iter().all(|answer| answer.status != 0));
        answers.iter().any(|answer| answer.sense_code() == Some(RESERVATIONS_LOST)).then_some(())
    });
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn state_restore_keeps_serial_and_marks_reservations_lost() {
        let Some(pool) = Pool::shared() else { return };
        let mut group = Group::on(pool, 1);
        let (image, file) = (group.pool.image(IMAGE), group.folder.name("exported"));
        let serial = lun(&group)["serial"].clone();
        // Export the state before any reservation exists. If the restore trusted this outdated file, every
        // initiator could write.
        state(&group, &["export", &image, &file]).expect_success();
        let restore =
            |group: &Group, more: &[&str]| state(group, &[&["restore", &image, &file], more].concat());
        assert!(restore(&group, &[]).expect_failure().contains("its state is intact"));
        assert!(restore(&group, &["--force"]).expect_failure().contains("a gateway serves the LUN"));
        group.operator(0, &["pr", "register"], &["--key", "7"]).expect_success();

        group.rados(&["rm", &group.object()]).expect_success();
        group.gateway(0).wait_for_log("image state restore");
        restore(&group, &[]).expect_success();
        wait_until_lost(&group);
        group.take(0).stop();
        group.start(0);
        wait_until_lost(&group);
        assert_eq!(lun(&group)["serial"], serial);
        group.operator(0, &["pr", "replace-lost"], &["--key", "8", "--type", "1"]).expect_success();
        let input = group.folder.write("input", [2; 512]);
        group.operator(0, &["write"], &["-i", input.to_str().unwrap()]).expect_success();

        let twin = group.pool.image("twin");
        group.pool.rbd(&["create", "--size", "4M", &group.pool.spec("twin")]);
        assert!(
            state(&group, &["restore", &twin, &file, "--force"]).expect_failure().contains("still exists")
        );
    }

    #[test]
    #[ignore = "long tier"]
    fn paused_owner_is_blocklisted_after_lun_state_is_restored() {
        let Some(pool) = Pool::shared() else { return };
        let mut group = Group::on(pool, 1);
        let (image, file) = (group.pool.image(IMAGE), group.folder.name("exported"));
        state(&group, &["export", &image, &file]).expect_success();
        // Restart the gateway, so that it has a new Ceph client that the exported file does not list.
        group.take(0).stop();
        group.start(0);
        let address = group.state()["gateways"]["a"]["instance"]["address"].as_str().unwrap().to_owned();
        let mut paused = group.take(0);
        paused.daemon().signal(Signal::STOP);
        group.rados(&["rm", &group.object()]).expect_success();
        state(&group, &["restore", &image, &file]).expect_success();
        group.add();
        assert!(group.pool.ceph(&["osd", "blocklist", "ls"]).contains(&address));
        paused.kill();
    }

    #[test]
    #[ignore = "long tier"]
    fn running_gateways_load_restored_lun_state() {
        let Some(pool) = Pool::shared() else { return };
        let mut group = Group::on(pool, 2);
        let (image, file) = (group.pool.image(IMAGE), group.folder.name("exported"));
        state(&group, &["export", &image, &file]).expect_success();
        group.operator(0, &["pr", "register"], &["--key", "7"]).expect_success();
        group
            .rados(&["put", &group.object(), group.folder.write("junk", "junk").to_str().unwrap()])
            .expect_success();
        (0..2).for_each(|at| drop(group.gateway(at).wait_for_log("stays offline")));
        state(&group, &["restore", &image, &file]).expect_success();
        let active = group.pin();
        wait_until_lost(&group);
        group.operator(1 - active, &["pr", "replace-lost"], &["--key", "8", "--type", "1"]).expect_success();
        assert!(group.operator(active, &["pr", "keys"], &[]).expect_success().contains("0000000000000008"));
    }

    /// The fixture contains a claim parked by node 5.
    #[test]
    #[ignore = "long tier"]
    fn lun_state_is_restored_from_export_fixture() {
        let Some(pool) = Pool::shared() else { return };
        pool.rbd(&["create", "--size", "4M", &pool.spec(IMAGE)]);
        let mut group = Group::on(pool, 0);
        let file = foreign::root().join("fixtures/gateway-export-1");
        state(&group, &["restore", &group.pool.image(IMAGE), file.to_str().unwrap()]).expect_success();
        assert_eq!(group.state()["reservations"]["lost"], true);
        let (claims, copy) = (group.object().replace(".lun.", ".claims."), group.folder.name("claims"));
        group.rados(&["get", &claims, &copy]).expect_success();
        assert!(
            std::fs::read(copy).unwrap()
                == std::fs::read(file.with_file_name("gateway-lun-1/claims")).unwrap()
        );
        group.add();
        assert_eq!(lun(&group)["serial"], "3ed584de030e8c00");
    }

    #[test]
    #[ignore = "long tier"]
    fn prune_removes_only_state_of_deleted_images() {
        let Some(pool) = Pool::shared() else { return };
        let group = Group::on(pool, 1);
        for image in ["deleted", "trashed"] {
            group.ctl(0, &["lun", "add", &format!("{},size=4M", group.pool.image(image))]);
            group.ctl(0, &["lun", "remove", "1"]);
        }
        group.pool.rbd(&["rm", &group.pool.spec("deleted")]);
        group.pool.rbd(&["trash", "mv", &group.pool.spec("trashed")]);
        let states = || group.rados(&["ls"]).expect_success().matches("lunkeep.lun.").count();
        let pool = format!("rbd:{}", group.pool.name());
        assert_eq!(
            state(&group, &["prune", &pool, "--check"]).expect_success().matches("would be removed").count(),
            1
        );
        assert_eq!(states(), 3);
        assert!(
            state(&group, &["prune", &pool]).expect_success().contains("kept: the image is in the trash")
        );
        assert_eq!(states(), 2);
        group.settled();
    }

    #[test]
    #[ignore = "long tier"]
    fn gateway_does_not_rejoin_if_lun_identity_changed() {
        let Some(pool) = Pool::shared() else { return };
        let mut group = Group::on(pool, 2);
        group.take(1).stop();
        // Pause the gateway, or its next heartbeat would recreate the deleted state object, empty.
        group.gateway(0).daemon().signal(Signal::STOP);
        group.rados(&["rm", &group.object()]).expect_success();
        group.start(1);
        group.gateway(0).daemon().signal(Signal::CONT);
        group.gateway(0).wait_for_log("another identity");
        assert!(!Peer::login(group.gateway(0).portal(), &group.iqn, 1).is_ready(0));
    }
}
