//! A LUN stays available when a successor cannot open it, and when Ceph is slow or has no monitors.

use std::sync::Arc;
use std::thread::{scope, sleep};
use std::time::Duration;

use lunkeep_tests::ceph::{Cluster, Pool};
use lunkeep_tests::process::Outcome;
use lunkeep_tests::wire::rw10;

use super::group::{Group, NAMES, PROGRAMS};
use super::load::{Load, stamps};
use super::questions::{receive, session};

fn try_move(group: &Group, to: usize) -> Outcome {
    PROGRAMS.target(["ctl", "--state", &group.folder.name(NAMES[0]), "gateway", "move", "0", NAMES[to]])
}

/// Two gateways on a cluster of their own, with the LUN on the first.
fn own_group() -> Option<Group> {
    let group = Group::on(Cluster::start(&[])?.pool(), 2);
    try_move(&group, 0).expect_success();
    Some(group)
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn owner_keeps_serving_lun_after_failed_move() {
        let Some(pool) = Pool::shared() else { return };
        let mut group = Group::on(pool, 1);
        // Make the move fail: the second gateway's Ceph user can join the gateway group, but cannot write the
        // image.
        group.use_new_user("profile rbd", "profile rbd-read-only, allow rwx object_prefix lunkeep");
        group.add();

        let claim = Arc::new(group.claim(1));
        let load = Load::start(&group, &claim);
        assert!(!try_move(&group, 1).success());
        group.gateway(1).wait_for_log("permission denied");
        assert_eq!(group.settled(), 0);
        load.wait_for_progress();
        let (acknowledged, error) = load.stop(&group);
        assert!(error.is_none(), "{error:?}");
        assert_eq!(stamps(&group), acknowledged);
    }

    #[test]
    #[ignore = "long tier"]
    fn owner_keeps_serving_lun_while_ceph_monitors_are_down() {
        let Some(group) = own_group() else { return };
        group.pool.daemon("kill", "mon");
        assert!(!try_move(&group, 1).success());
        assert_eq!(session(&group, 0).write16(0, 0, &[1; 512], 512).status, 0);
    }

    #[test]
    #[ignore = "long tier"]
    fn osd_stall_causes_no_io_error_unless_gateway_is_blocklisted() {
        let Some(group) = own_group() else { return };
        let write = || {
            let mut peer = session(&group, 0);
            let command = peer.command_frame(0, &rw10(0x2a, 0, 1), 0xa1, 512);
            peer.send(&command.data([1; 512]));
            receive(&mut peer).map(|response| response.bhs[3])
        };
        let instances = || [0, 1].map(|at| group.state()["gateways"][NAMES[at]]["instance"].clone());
        let before = instances();
        group.pool.ceph(&["osd", "pause"]);
        scope(|scope| {
            let cluster = Cluster::clone(&group.pool);
            scope.spawn(move || {
                sleep(Duration::from_secs(10));
                cluster.ceph(&["osd", "unpause"]);
            });
            assert_eq!(write(), Some(0));
        });
        assert_eq!((group.settled(), instances()), (0, before.clone()));

        // A fenced gateway must fail requests rather than delay them, so that they can go to the new owner.
        group.pool.ceph(&["osd", "pause"]);
        group.pool.ceph(&["osd", "blocklist", "add", before[0]["address"].as_str().unwrap()]);
        assert_eq!(write(), Some(2));
    }
}
