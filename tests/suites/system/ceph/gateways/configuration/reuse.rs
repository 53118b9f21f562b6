//! Initiators and gateways that return after a LUN number was given to another disk.

use super::*;

/// A long ping interval, because a `Peer` does not answer pings while the test runs other programs.
const LIMITS: &str = "[limits]\nping_interval = 300";

/// The ID of the disk that `initiator` knows as LUN 0, according to the gateways' `lunkeep.known` object.
fn recorded_disk(site: &Site, initiator: &str) -> Option<u64> {
    let object = format!("lunkeep.known.{}", iqn_of(&site.pool));
    let text = site.pool.run("rados", &["-p", site.pool.name(), "get", &object, "-"]).stdout;
    let record: serde_json::Value = serde_json::from_str(text.split_once('\n')?.1).ok()?;
    record["initiators"][initiator]["0"]["disk"].as_u64()
}

fn wait_until_recorded(site: &Site, initiator: &str) -> u64 {
    wait_for("the initiator is recorded", || recorded_disk(site, initiator))
}

/// Scans LUN 0 with INQUIRY and MODE SENSE, as QEMU does when it opens a disk.
fn attach(peer: &mut Peer) {
    wait_for("the LUN is ready", || peer.is_ready(0).then_some(()));
    for cdb in [[0x12, 0, 0, 0, 36, 0], [0x1a, 0, 0x3f, 0, 36, 0]] {
        assert_eq!(peer.command_in(0, &cdb, 36).status, 0);
    }
}

/// Logs in and writes without rescanning, as QEMU does on reconnect. The flag is whether the write succeeded.
fn login_and_write(site: &Site, gateway: &Target, initiator: &str) -> (bool, Peer) {
    let mut peer = site.login(gateway, initiator, None).unwrap();
    wait_for("the LUN is ready", || peer.is_ready(0).then_some(()));
    let sense = peer.write16(0, 0, &[7; 512], 512).sense_code();
    assert!(matches!(sense, None | Some((5, 0x25, 0))), "{sense:?}");
    (sense.is_none(), peer)
}

#[test]
#[ignore = "system tier"]
fn reused_lun_number_rejects_writes_until_initiator_rescans() {
    let Some(site) = Site::new() else { return };
    let start = |name: &str, image: &str| {
        let text = site.target(LIMITS).replace("/d0", image);
        Target::start(site.command(PROGRAMS.target, name, &text))
    };
    let a = start("a", "/old");
    let (has_written, _peer) = login_and_write(&site, &a, ONE);
    assert!(has_written);
    wait_until_recorded(&site, ONE);
    a.stop();

    let (b, c) = (start("b", "/new"), start("c", "/new"));
    site.ctl("b", &["gateway", "move", "0", "b"]).expect_success();
    let (has_written, mut peer) = login_and_write(&site, &b, ONE);
    assert!(!has_written && site.pool.export("new")[0] == 0);
    assert!(login_and_write(&site, &b, TWO).0, "control");

    // After the initiator has attached the LUN through one gateway, all gateways let it write to the new disk.
    attach(&mut peer);
    site.ctl("b", &["gateway", "move", "0", "c"]).expect_success();
    wait_for("c admits the initiator", || {
        let (has_written, peer) = login_and_write(&site, &c, ONE);
        peer.logout();
        has_written.then_some(())
    });
}

#[test]
#[ignore = "system tier"]
fn initiator_cannot_write_if_it_knows_the_lun_as_another_disk() {
    let Some(site) = Site::new() else { return };
    let fixture = foreign::root().join("fixtures/gateway-known-1.json");
    let object = format!("lunkeep.known.{}", iqn_of(&site.pool));
    site.pool
        .run("rados", &["-p", site.pool.name(), "put", &object, fixture.to_str().unwrap()])
        .expect_success();
    // Add the LUN only after the gateway has started.
    let a = Target::start(site.command(PROGRAMS.target, "a", ""));
    let disk = format!("{},size=4M", site.pool.image("d0"));
    site.ctl("a", &["target", "add", &iqn_of(&site.pool), "--disk", &disk]).expect_success();
    assert_eq!([ONE, TWO].map(|name| login_and_write(&site, &a, name).0), [false, true]);
}

#[test]
#[ignore = "system tier"]
fn writes_fail_until_rescan_after_forced_lun_number_reuse() {
    let Some(site) = Site::new() else { return };
    let (a, b) = (site.start("a", &site.target(LIMITS)), site.start("b", LIMITS));
    let ((_, mut staying), (_, leaving)) = (login_and_write(&site, &a, ONE), login_and_write(&site, &a, TWO));
    wait_until_recorded(&site, TWO);
    drop(leaving);

    let file = site.folder.write("new.toml", site.target("").replace("/d0", "/new"));
    site.ctl("b", &["group", "apply", "--force", file.to_str().unwrap()]).expect_success();
    site.ctl("b", &["gateway", "move", "0", "b"]).expect_success();
    assert!(!login_and_write(&site, &b, TWO).0);
    site.ctl("b", &["gateway", "move", "0", "a"]).expect_success();
    wait_for("the LUN is ready", || staying.is_ready(0).then_some(()));
    assert_eq!(staying.write16(0, 0, &[7; 512], 512).sense_code(), Some((5, 0x25, 0)));
    assert_eq!(site.pool.export("new")[0], 0);

    attach(&mut staying);
    assert_eq!(staying.write16(0, 0, &[7; 512], 512).status, 0);
}

/// An initiator that knows LUN 0 as the old disk must not be able to write to the new disk.
#[test]
#[ignore = "system tier"]
fn disk_replacement_is_detected_after_gateway_loses_local_state() {
    let Some(site) = Site::new() else { return };
    let start =
        |image| Target::start(site.command(PROGRAMS.target, "a", &site.target(LIMITS).replace("/d0", image)));
    let a = start("/old");
    let _peer = login_and_write(&site, &a, ONE);
    wait_until_recorded(&site, ONE);
    a.stop();
    std::fs::remove_dir_all(site.folder.file("a")).unwrap();
    let a = start("/new");
    assert_eq!([ONE, TWO].map(|name| login_and_write(&site, &a, name).0), [false, true]);
}

#[test]
#[ignore = "system tier"]
fn resumed_gateway_serves_new_disk_after_lun_number_reuse() {
    let Some(site) = Site::new() else { return };
    let (mut a, b) = (site.start("a", &site.target(LIMITS)), site.start("b", ""));
    let _peer = login_and_write(&site, &a, ONE);
    a.daemon().signal(Signal::STOP);
    site.ctl("b", &["--save", "lun", "remove", "0"]).expect_success();
    let new = site.pool.image("new");
    site.ctl("b", &["lun", "add", "--number", "0", "--force", &format!("{new},size=4M")]).expect_success();
    a.daemon().signal(Signal::CONT);
    let is_new =
        |gateway: &Target| PROGRAMS.ctl(gateway, &["status"])["targets"][0]["luns"][0]["path"] == new;
    wait_for("a serves the new disk", || is_new(&a).then_some(()));

    // Restart gateway b. This would fail if gateway a had written the old disk back to the LUN number
    // history.
    b.stop();
    assert!(is_new(&site.start("b", "")));
}

/// A tool scans the new disk under a guest's initiator name and logs out. The guest still expects the old
/// disk, so its writes must fail.
#[test]
#[ignore = "system tier"]
fn rescan_by_closed_session_does_not_allow_writes_to_new_disk() {
    let Some(site) = Site::new() else { return };
    let start = |name, image| {
        Target::start(site.command(PROGRAMS.target, name, &site.target(LIMITS).replace("/d0", image)))
    };
    let a = start("a", "/old");
    let _guest = login_and_write(&site, &a, ONE);
    let old = wait_until_recorded(&site, ONE);
    a.stop();

    let b = start("b", "/new");
    let mut tool = site.login(&b, ONE, None).unwrap();
    attach(&mut tool);
    wait_for("the scan is recorded", || recorded_disk(&site, ONE).filter(|disk| *disk != old));
    tool.logout();
    wait_for("the scan is forgotten", || recorded_disk(&site, ONE).filter(|disk| *disk == old));
    b.stop();
    assert!(!login_and_write(&site, &start("c", "/new"), ONE).0);
}

mod long {
    use super::*;

    /// The gateway must record which disk each initiator sees as LUN 0, even while the pool of LUN 1 is stalled.
    #[test]
    #[ignore = "long tier"]
    fn disk_seen_by_initiator_is_recorded_while_another_pool_hangs() {
        let Some(cluster) = lunkeep_tests::ceph::Cluster::start(&[]) else { return };
        let site = Site { pool: cluster.pool(), folder: Folder::new(), user: format!("ceph_id = '{USER}'") };
        let a = site
            .start("a", &site.target(LIMITS).replacen("}]", "}, { path = 'rbd:rbd/d1', size = '4M' }]", 1));
        // Stall the pool `rbd` by requiring three replicas in a cluster with one OSD.
        for setting in ["size", "min_size"] {
            cluster.ceph(&["osd", "pool", "set", "rbd", setting, "3"]);
        }
        for initiator in [ONE, TWO] {
            let _peer = login_and_write(&site, &a, initiator);
            wait_until_recorded(&site, initiator);
        }
    }
}
