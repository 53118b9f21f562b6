//! Grow, snapshot, revert and clone commands, also when sent to a gateway that does not own the LUN.

use lunkeep_tests::ceph::Pool;
use lunkeep_tests::wire::Peer;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::group::{Group, IMAGE, NAMES, PROGRAMS, wait_for};
use super::questions::session;

/// Clears unit attentions and reads the first byte of a block. Returns `None` if the read fails.
fn read(peer: &mut Peer, lba: u64) -> Option<u8> {
    peer.is_ready(0);
    let answer = peer.read16(0, lba, 1, 512);
    (answer.status == 0).then(|| answer.data[0])
}

#[test]
#[ignore = "system tier"]
fn snapshot_revert_works_through_standby() {
    let Some(pool) = Pool::shared() else { return };
    let group = Group::on(pool, 2);
    let owner = group.pin();
    let mut peer = session(&group, owner);
    assert_eq!(peer.write16(0, 0, &[1; 512], 512).status, 0);
    group.ctl(owner, &["lun", "snapshot", "0", "--name", "before"]);
    group.ctl(owner, &["lun", "grow", "0", "+1M"]);
    let mut peer = session(&group, owner);
    for lba in [0, 1] {
        assert_eq!(peer.write16(0, lba, &[2; 512], 512).status, 0);
    }

    assert_eq!(group.ctl(1 - owner, &["snapshot", "revert", "before"])["luns"], json!([0]));
    assert_eq!([0, 1].map(|gateway| shown(&group, gateway)), [0, 1].map(|_| json!([NAMES[owner], 4 << 20])));
    let mut peer = session(&group, owner);
    assert_eq!([0, 1].map(|lba| read(&mut peer, lba)), [Some(1), Some(0)]);
    let state = group.state();
    assert_eq!((state.get("reverting"), &state["preferred"]), (None, &json!(NAMES[owner])));
}

/// The LUN's owner and size, according to one gateway.
fn shown(group: &Group, gateway: usize) -> Value {
    let lun = &group.ctl(gateway, &["status"])["targets"][0]["luns"][0];
    json!([lun["gateway"]["owner"], lun["size"]])
}

#[test]
#[ignore = "system tier"]
fn command_waits_until_every_gateway_shows_its_effect() {
    let Some(pool) = Pool::shared() else { return };
    let mut group = Group::on(pool, 3);
    group.ctl(0, &["gateway", "move", "0", "a"]);
    for (words, expected) in [
        (&["lun", "grow", "0", "+1M"][..], json!(["a", 5 << 20])),
        (&["gateway", "move", "0", "b"], json!(["b", 5 << 20])),
        (&["lun", "grow", "0", "+1M"], json!(["b", 6 << 20])),
    ] {
        group.ctl(0, words);
        // Pause a gateway, so that it cannot catch up while its heartbeat is read.
        group.gateway(2).daemon().signal(Signal::STOP);
        let heartbeat = group.rados(&["getxattr", &group.object(), "gateway.c"]).expect_success();
        let version = group.state()["version"].clone();
        group.gateway(2).daemon().signal(Signal::CONT);
        assert_eq!(serde_json::from_str::<Value>(&heartbeat).unwrap()["shown"], version, "{words:?}");
        (0..3).for_each(|gateway| assert_eq!(shown(&group, gateway), expected));
    }
}

#[test]
#[ignore = "system tier"]
fn snapshot_revert_and_delete_are_mutually_exclusive() {
    let Some(pool) = Pool::shared() else { return };
    let group = Group::on(pool, 1);
    group.ctl(0, &["lun", "snapshot", "0", "--name", "before"]);
    let mut peer = session(&group, 0);
    assert_eq!(peer.write16(0, 0, &[2; 512], 512).status, 0);
    // A writer that is logged in would prevent the revert.
    peer.logout();
    let claims = group.object().replace(".lun.", ".claims.");
    let record = |name: &str, value| group.rados(&["setxattr", &claims, name, value]).expect_success();
    let ctl =
        |action| PROGRAMS.target(["ctl", "--state", &group.folder.name("a"), "snapshot", action, "before"]);

    // Forge the attributes that another gateway writes when it begins a revert or a deletion.
    record("reverting", "before");
    assert!(ctl("delete").expect_failure().contains("has not ended"));
    record("reverting", "");
    let owner = group.rados(&["getxattr", &claims, "owner"]).expect_success();
    record(&format!("unprotecting.{}", owner.trim()), "1");
    assert!(ctl("revert").expect_failure().contains("still unprotecting"));
    let id = &group.pool.rbd_json(&["snap", "ls", &group.pool.spec(IMAGE)])[0]["id"];
    record(&format!("deleting.{id}"), "1");
    assert!(ctl("revert").expect_failure().contains("is being deleted"));
    assert_eq!(read(&mut session(&group, 0), 0), Some(2));
    ctl("delete").expect_success();
    assert!(!group.rados(&["listxattr", &claims]).expect_success().contains("deleting"));
}

#[test]
#[ignore = "system tier"]
fn standby_cannot_grow_or_snapshot_without_exclusive_lock_feature() {
    let Some(pool) = Pool::shared() else { return };
    pool.rbd(&["create", "--size", "4M", "--image-feature", "layering", &pool.spec(IMAGE)]);
    let group = Group::on(pool, 2);
    let owner = group.pin();
    for words in [&["lun", "grow", "0", "8M"][..], &["lun", "snapshot", "0"]] {
        let standby = ["ctl", "--state", &group.folder.name(NAMES[1 - owner])];
        assert!(PROGRAMS.target([&standby, words].concat()).expect_failure().contains("exclusive-lock"));
        group.ctl(owner, words);
    }
}

fn is_protected(group: &Group) -> bool {
    group.pool.rbd_json(&["snap", "ls", &group.pool.spec(IMAGE)])[0]["protected"] == "true"
}

#[test]
#[ignore = "system tier"]
fn snapshot_is_protected_until_revert_ends() {
    let Some(pool) = Pool::shared() else { return };
    // Thousands of objects make the rollback slow enough to interrupt.
    let layout = ["--size", "32M", "--object-size", "4K", "--image-feature", "layering,exclusive-lock"];
    pool.rbd(&[&["create", &pool.spec(IMAGE)], &layout[..]].concat());
    let mut group = Group::on(pool, 1);
    group.ctl(0, &["lun", "snapshot", "0", "--name", "before"]);
    let last = (32 << 11) - 1;
    assert_eq!(session(&group, 0).write16(0, last, &[2; 512], 512).status, 0);
    let state = group.folder.name("a");
    std::thread::scope(|scope| {
        scope.spawn(|| PROGRAMS.target(["ctl", "--state", &state, "snapshot", "revert", "before"]));
        wait_for("the rollback", || group.state().get("reverting").map(drop));
        group.take(0).kill();
    });
    assert!(is_protected(&group));
    group.start(0);
    group.ctl(0, &["snapshot", "revert", "before"]);
    assert_eq!(read(&mut session(&group, 0), last), Some(0));
    assert!(!is_protected(&group));
}

#[test]
#[ignore = "system tier"]
fn snapshot_delete_removes_protection_only_if_set_by_a_gateway() {
    let Some(pool) = Pool::shared() else { return };
    let group = Group::on(pool, 1);
    group.ctl(0, &["lun", "snapshot", "0", "--name", "before"]);
    group.pool.rbd(&["snap", "protect", &format!("{}@before", group.pool.spec(IMAGE))]);
    group.ctl(0, &["snapshot", "revert", "before"]);
    let delete = ["ctl", "--state", &group.folder.name("a"), "snapshot", "delete", "before"];
    assert!(PROGRAMS.target(delete).expect_failure().contains("is protected"));

    // Mark the snapshot as protected by a gateway, as if the gateway had been killed just after a revert.
    let id = &group.pool.rbd_json(&["snap", "ls", &group.pool.spec(IMAGE)])[0]["id"];
    let claims = group.object().replace(".lun.", ".claims.");
    group.rados(&["setxattr", &claims, &format!("protected.{id}"), "1"]).expect_success();
    PROGRAMS.target(delete).expect_success();
}

#[test]
#[ignore = "system tier"]
fn revert_is_refused_without_layering_feature() {
    let Some(pool) = Pool::shared() else { return };
    pool.rbd(&["create", "--size", "4M", "--image-feature", "exclusive-lock", &pool.spec(IMAGE)]);
    let group = Group::on(pool, 1);
    group.ctl(0, &["lun", "snapshot", "0", "--name", "before"]);
    let mut peer = session(&group, 0);
    assert_eq!(peer.write16(0, 0, &[2; 512], 512).status, 0);
    let revert = ["ctl", "--state", &group.folder.name("a"), "snapshot", "revert", "before"];
    assert!(PROGRAMS.target(revert).expect_failure().contains("still logged in"));
    assert!(PROGRAMS.target([&revert[..], &["--force"]].concat()).expect_failure().contains("layering"));
    assert_eq!(read(&mut peer, 0), Some(2));
    group.ctl(0, &["snapshot", "delete", "before"]);
}

#[test]
#[ignore = "system tier"]
fn revert_repairs_invalid_object_map() {
    let Some(pool) = Pool::shared() else { return };
    let spec = pool.spec(IMAGE);
    pool.rbd(&["create", "--size", "4M", "--image-feature", "layering,exclusive-lock", &spec]);
    let group = Group::on(pool, 1);
    let mut peer = session(&group, 0);
    assert_eq!(peer.write16(0, 0, &[1; 512], 512).status, 0);
    group.ctl(0, &["lun", "snapshot", "0", "--name", "before"]);
    group.pool.rbd(&["feature", "enable", &spec, "object-map"]);
    group.pool.rbd(&["object-map", "rebuild", &spec]);
    group.ctl(0, &["snapshot", "revert", "before", "--force"]);
    assert_eq!(read(&mut session(&group, 0), 0), Some(1));
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn grow_snapshot_and_clone_work_through_standby() {
        let Some(pool) = Pool::shared() else { return };
        let group = Group::on(pool, 2);
        group.ctl(0, &["gateway", "drain", "b"]);
        let write = |lba, byte| {
            let mut peer = session(&group, 0);
            wait_for("a write", || (peer.write16(0, lba, &[byte; 512], 512).status == 0).then_some(()))
        };
        for size in [5 << 20, 6 << 20] {
            assert_eq!(group.ctl(1, &["lun", "grow", "0", "+1M"])["size"], size);
        }
        write((6 << 11) - 1, 1);
        let clone = group.pool.image("clone");
        group.ctl(1, &["lun", "clone", "0", &clone]);
        write((6 << 11) - 1, 2);
        let snapshots = group.pool.rbd_json(&["snap", "ls", &group.pool.spec(IMAGE)]);
        let name = snapshots[0]["name"].as_str().unwrap();
        assert!(name.starts_with("for-clone-"), "{name}");

        let refused = |words: &[&str]| {
            PROGRAMS.target([&["ctl", "--state", &group.folder.name("b")], words].concat()).expect_failure()
        };
        assert!(refused(&["lun", "grow", "0", "1M"]).contains("can only grow"));
        group.ctl(1, &["lun", "remove", "1"]);
        assert!(refused(&["lun", "clone", "0", &clone, "--snapshot", name]).contains("exists already"));
        // A failed `lun clone` must delete the snapshot that it created, and keep the existing snapshots.
        assert!(refused(&["lun", "clone", "0", &clone]).contains("exists already"));
        assert_eq!(group.pool.rbd_json(&["snap", "ls", &group.pool.spec(IMAGE)]), snapshots);
        assert_eq!(group.ctl(1, &["snapshot", "delete", name])["luns"], json!([0]));
        assert!(refused(&["snapshot", "delete", name]).contains("has no snapshot"));
        assert_eq!(["clone", IMAGE].map(|image| group.pool.export(image)[(6 << 20) - 1]), [1, 2]);
        assert_eq!(group.ctl(0, &["status"])["targets"][0]["luns"][0]["gateway"]["owner"], "a");
    }

    #[test]
    #[ignore = "long tier"]
    fn lun_rejects_io_after_interrupted_revert() {
        let Some(pool) = Pool::shared() else { return };
        let mut group = Group::on(pool, 1);
        group.ctl(0, &["lun", "snapshot", "0", "--name", "before"]);
        assert_eq!(session(&group, 0).write16(0, 0, &[2; 512], 512).status, 0);
        group.take(0).stop();
        let mut state = group.state();
        state["reverting"] = json!("before");
        group.put_state(&state);
        let convert =
            ["image", "convert", &group.pool.image(IMAGE), &group.folder.name("copy.img")].map(String::from);
        assert!(
            PROGRAMS
                .target(convert.into_iter().chain(group.pool.flags()))
                .expect_failure()
                .contains("has not ended")
        );

        // Delete the LUN's RADOS state object. The LUN must keep rejecting I/O, because the unfinished revert is
        // also recorded in the `lunkeep.claims` object.
        let claims = group.object().replace(".lun.", ".claims.");
        group.rados(&["setxattr", &claims, "reverting", "before"]).expect_success();
        group.rados(&["rm", &group.object()]).expect_success();
        group.start(0);
        let mut peer = session(&group, 0);
        // Rescan the LUN with INQUIRY, because losing its state has given it a new identity.
        assert_eq!(peer.command_in(0, &[0x12, 0, 0, 0, 36, 0], 36).status, 0);
        assert_eq!(read(&mut peer, 0), None);
        assert_ne!(peer.write16(0, 0, &[3; 512], 512).status, 0);
        let ctl = ["ctl", "--state", &group.folder.name("a"), "snapshot", "delete", "before"];
        assert!(PROGRAMS.target(ctl).expect_failure().contains("has not ended"));
        group.ctl(0, &["snapshot", "revert", "before", "--force"]);
        assert_eq!(read(&mut peer, 0), Some(0));
        assert_eq!(peer.write16(0, 0, &[3; 512], 512).status, 0);
    }

    #[test]
    #[ignore = "long tier"]
    fn retry_of_interrupted_revert_skips_already_reverted_luns() {
        let Some(pool) = Pool::shared() else { return };
        let group = Group::on(pool, 1);
        group.ctl(0, &["lun", "snapshot", "0", "--name", "before"]);
        group.ctl(0, &["lun", "remove", "0"]);
        let mut state = group.state();
        state["reverting"] = json!("before");
        group.put_state(&state);
        group.ctl(0, &["lun", "add", &format!("{},size=4M", group.pool.image("first"))]);
        group.ctl(0, &["lun", "snapshot", "0", "--name", "before"]);
        group.ctl(0, &["lun", "add", &group.pool.image(IMAGE)]);
        for luns in [json!([1]), json!([0, 1])] {
            wait_for("the LUNs are served", || {
                let status = group.ctl(0, &["status"]);
                (status["targets"][0]["luns"][1]["gateway"]["owner"] == "a").then_some(())
            });
            let revert = ["ctl", "--state", &group.folder.name("a"), "snapshot", "revert", "before"];
            assert!(PROGRAMS.target(revert).expect_failure().contains("--partial"));
            assert_eq!(group.ctl(0, &["snapshot", "revert", "before", "--partial"])["luns"], luns);
        }
    }
}
