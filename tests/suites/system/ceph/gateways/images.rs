//! `rbd` commands that rename, migrate or remove a LUN's image.

use lunkeep_tests::ceph::Pool;
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::wire::Peer;
use rustix::process::Signal;

use super::group::{Group, IMAGE, IQN, NAMES, PROGRAMS, wait_for};

fn serve(pool: &Pool, folder: &Folder, disk: &str) -> Target {
    let words = ["--iqn", IQN, "--state", &folder.name("state"), "--disk", disk].map(str::to_owned);
    Target::serve(PROGRAMS, words.into_iter().chain(pool.flags()))
}

fn ready_session(target: &Target) -> Peer {
    let mut peer = Peer::login(target.portal(), IQN, 1);
    wait_for("the LUN is ready", || peer.is_ready(0).then_some(()));
    peer
}

#[test]
#[ignore = "system tier"]
fn migrated_image_is_served_only_after_lun_state_is_transferred() {
    let Some(pool) = Pool::shared() else { return };
    let mut group = Group::on(pool, 1);
    let serial =
        |target: &Target| PROGRAMS.ctl(target, &["status"])["targets"][0]["luns"][0]["serial"].clone();
    let (before, spec) = (serial(group.gateway(0)), group.pool.spec(IMAGE));
    group.operator(0, &["pr", "register"], &["--key", "7"]).expect_success();
    group.take(0).stop();
    let origin = group.object().replace("lunkeep.lun.", &group.pool.image(""));

    // A copy of the image has the same metadata, but must get its own serial number.
    for copy in ["early", "late"] {
        group.pool.rbd(&["cp", &spec, &group.pool.spec(copy)]);
    }
    assert_ne!(serial(&serve(&group.pool, &group.folder, &group.pool.image("early"))), before);

    // Returns the commands that the error recommends.
    let refused = |image: &str| {
        let flags =
            ["--gateway", "a", "--iqn", &group.iqn, "--disk", &group.pool.image(image)].map(str::to_owned);
        let said = PROGRAMS.target(group.serve("a", "127.0.0.1:0").into_iter().chain(flags)).expect_failure();
        assert!(said.contains("was migrated or copied"), "{said}");
        said.split('`').skip(1).step_by(2).map(str::to_owned).collect::<Vec<_>>()
    };
    let run = |line: &str| {
        let words: Vec<_> = line.split(' ').collect();
        group.pool.run(words[0], &words[1..]).expect_success();
    };
    group.pool.rbd(&["migration", "prepare", &spec, &spec]);
    let adopt = || {
        let line = refused(IMAGE).remove(0);
        PROGRAMS.target(line.split(' ').skip(1).map(str::to_owned).chain(group.pool.flags()))
    };
    let prune =
        || super::offline::state(&group, &["prune", &format!("rbd:{}", group.pool.name())]).expect_success();
    assert!(adopt().expect_failure().contains("commit it first"));
    assert!(prune().contains("kept: the image is being migrated"));
    for step in ["execute", "commit"] {
        group.pool.rbd(&["migration", step, &spec]);
    }
    assert_eq!(group.pool.rbd(&["image-meta", "get", &spec, "lunkeep.lun"]).trim(), origin);
    run(&refused("late")[1]);
    assert_ne!(serial(&serve(&group.pool, &group.folder, &group.pool.image("late"))), before);
    assert!(prune().contains("/disk was migrated or copied from it"));
    adopt().expect_success();
    group.start(0);
    assert_eq!(serial(group.gateway(0)), before);
    assert!(group.operator(0, &["pr", "keys"], &[]).expect_success().contains("0000000000000007"));
}

/// Serves a read-only image whose first block is filled with 01h.
fn read_only_lun(pool: &Pool, folder: &Folder) -> Target {
    let content = folder.write("content", [vec![1; 512], vec![0; (1 << 20) - 512]].concat());
    pool.rbd(&["import", content.to_str().unwrap(), &pool.spec(IMAGE)]);
    serve(pool, folder, &format!("{},ro", pool.image(IMAGE)))
}

/// `rbd rm` fails while the image is served. `rbd trash mv` succeeds, after which reads must fail.
#[test]
#[ignore = "system tier"]
fn read_only_lun_is_safe_against_image_removal() {
    let Some(pool) = Pool::shared() else { return };
    let folder = Folder::new();
    let target = read_only_lun(&pool, &folder);
    assert!(!pool.run("rbd", &["rm", &pool.spec(IMAGE)]).success());
    assert_eq!(ready_session(&target).read16(0, 0, 1, 512).data, [1; 512]);

    // The gateway's RADOS watch does not prevent a move to the trash, the first step of removing an image.
    pool.rbd(&["trash", "mv", &pool.spec(IMAGE)]);
    assert_ne!(ready_session(&target).read16(0, 1, 1, 512).status, 0);
    target.wait_for_log("is in the trash");
}

#[test]
#[ignore = "system tier"]
fn trashed_image_without_exclusive_lock_rejects_writes() {
    let Some(pool) = Pool::shared() else { return };
    let folder = Folder::new();
    pool.rbd(&["create", "--size", "1M", "--image-feature", "layering", &pool.spec(IMAGE)]);
    let target = serve(&pool, &folder, &pool.image(IMAGE));
    let mut peer = ready_session(&target);
    assert_eq!(peer.write16(0, 0, &[1; 512], 512).status, 0);
    // `rbd rm` and `rbd migration` begin by moving the image to the trash. A paused gateway cannot prevent
    // them, because its watch expires.
    pool.rbd(&["trash", "mv", &pool.spec(IMAGE)]);
    assert_ne!(peer.write16(0, 0, &[2; 512], 512).status, 0);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn lun_moves_between_gateways_after_image_rename() {
        let Some(pool) = Pool::shared() else { return };
        let group = Group::on(pool, 2);
        let claim = group.claim(1);
        group.runtime.block_on(claim.write(0, vec![1; 512])).unwrap();
        let next = 1 - group.settled();
        group.pool.rbd(&["rename", &group.pool.spec(IMAGE), &group.pool.spec("renamed")]);
        group.pool.rbd(&["create", "--size", "4M", &group.pool.spec(IMAGE)]);
        group.ctl(0, &["gateway", "move", "0", NAMES[next]]);
        group.runtime.block_on(claim.write(512, vec![2; 512])).unwrap();
        assert_eq!(group.pool.export("renamed")[511..513], [1, 2]);
    }

    #[test]
    #[ignore = "long tier"]
    fn read_fails_if_image_was_removed_while_gateway_was_paused() {
        let Some(pool) = Pool::shared() else { return };
        let folder = Folder::new();
        let mut target = read_only_lun(&pool, &folder);
        target.daemon().signal(Signal::STOP);
        let removed = (0..60).any(|_| {
            std::thread::sleep(std::time::Duration::from_secs(1));
            pool.run("rbd", &["rm", &pool.spec(IMAGE)]).success()
        });
        target.daemon().signal(Signal::CONT);
        assert!(removed);
        let mut peer = Peer::login(target.portal(), IQN, 1);
        peer.is_ready(0);
        assert_ne!(peer.read16(0, 0, 1, 512).status, 0);
    }
}
