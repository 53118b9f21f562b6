//! Growing, snapshots and clones through a gateway that does not own the LUN.

use lunkeep_tests::ceph::Pool;
use lunkeep_tests::report::{full, skip};
use lunkeep_tests::wire::Peer;

use super::group::{Group, IMAGE, PROGRAMS, wait_for};

#[test]
fn standby_grows_snapshots_and_clones() {
    if !full() {
        return skip("", "exports two images: tests/run --full");
    }
    let Some(pool) = Pool::shared() else { return };
    let mut group = Group::on(pool, 2);
    group.ctl(0, &["gateway", "drain", "b"]);
    let mut peer = Peer::login(group.gateway(0).portal(), &group.iqn, 1);
    let mut write = |lba, byte| {
        wait_for("a write", || (peer.write16(0, lba, &[byte; 512], 512).status == 0).then_some(()))
    };
    for size in [5 << 20, 6 << 20] {
        assert_eq!(group.ctl(1, &["lun", "grow", "0", "+1M"])["size"], size);
    }
    write((6 << 11) - 1, 1);
    let clone = group.pool.image("clone");
    group.ctl(1, &["lun", "clone", "0", &clone]);
    write((6 << 11) - 1, 2);

    let refused = |words: &[&str]| {
        PROGRAMS.target([&["ctl", "--state", &group.folder.name("b")], words].concat()).expect_failure()
    };
    assert!(refused(&["lun", "grow", "0", "1M"]).contains("can only grow"));
    assert!(refused(&["snapshot", "revert", "for-clone"]).contains("rbd snap rollback"));
    group.ctl(1, &["lun", "remove", "1"]);
    assert!(refused(&["lun", "clone", "0", &clone, "--snapshot", "for-clone"]).contains("exists already"));
    assert_eq!(group.ctl(1, &["snapshot", "delete", "for-clone"])["luns"], serde_json::json!([0]));
    assert!(refused(&["snapshot", "delete", "for-clone"]).contains("has no snapshot"));
    assert_eq!(["clone", IMAGE].map(|image| group.pool.export(image)[(6 << 20) - 1]), [1, 2]);
    assert_eq!(group.ctl(0, &["status"])["targets"][0]["luns"][0]["gateway"]["owner"], "a");
}
