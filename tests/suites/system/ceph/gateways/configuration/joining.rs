//! Changes to the group while a gateway starts, rejoins or cannot open a LUN, and the loss of the group's objects.

use lunkeep_tests::mount::Mount;
use lunkeep_tests::process::Daemon;
use serde_json::{Value, json};

use super::*;

#[test]
#[ignore = "system tier"]
fn starting_gateway_does_not_admit_a_revoked_initiator() {
    let Some(site) = Site::new() else { return };
    let _a = site.start("a", &site.target(&initiators(&[ONE, TWO])));
    site.ctl("a", &["access", "allow", "iqn.2026-11.org.example:three"]).expect_success();
    site.ctl("a", &["access", "revoke", "iqn.2026-11.org.example:three"]).expect_success();
    // Pause gateway b after it has read the group's configuration, but before it starts serving. To detect
    // that point, give b local targets, which makes it log a message right after the read. To widen the
    // window, kill an earlier instance of b, so that the new instance has to wait for missed heartbeats.
    site.start("b", "").kill();
    let b = Daemon::start(&mut site.command(PROGRAMS.target, "b", &(site.group() + &site.target(""))));
    b.wait_for_log("the targets of group");
    b.signal(Signal::STOP);
    site.ctl("a", &["access", "revoke", TWO]).expect_success();
    b.signal(Signal::CONT);
    let started: Value = b.wait_for_output(|lines| serde_json::from_str(&lines.join("\n")).ok());
    assert_eq!(started["targets"][0]["initiators"], json!([ONE]));
}

#[test]
#[ignore = "system tier"]
fn access_revoke_reports_error_if_gateway_cannot_read_an_image() {
    let (Some(site), Some(other)) = (Site::new(), Pool::shared()) else { return };
    let a = site.start("a", &site.target(&initiators(&[ONE, TWO])));
    // Give gateway b a Ceph user that cannot read the pool `other`.
    let site = site.with_key_store();
    let b = site.start("b", "");
    site.ctl("a", &["lun", "add", &format!("{},size=4M,optional", other.image("d1"))]).expect_success();
    assert_eq!([&a, &b].map(lun_count), [2, 1]);

    // The revocation must report failure on b, which cannot check whether a gateway outside the group still
    // serves d1 with the old access rules.
    let revoke = |gateway| site.ctl(gateway, &["access", "revoke", TWO]);
    let said = revoke("b").expect_failure();
    assert!(said.contains(&format!("cannot check which gateways serve {}", other.image("d1"))), "{said}");
    assert!(site.login(&b, TWO, None).is_none());
    assert!(revoke("b").expect_failure().contains("cannot check"));
    assert!(revoke("a").expect_failure().contains("there is no entry"));

    // Gateway b cannot check which gateways serve d1, so removing d1 from the configuration must also fail
    // unless `--force` is given.
    assert!(site.apply("b", &site.target(&initiators(&[ONE]))).expect_failure().contains("cannot check"));
    assert!(revoke("b").expect_failure().contains("cannot check"));
    site.ctl("b", &["group", "apply", "--force", &site.folder.name("new.toml")]).expect_success();
    assert!(revoke("b").expect_failure().contains("there is no entry"));
}

fn rados(site: &Site, words: &[&str]) -> String {
    site.pool.run("rados", &[&["-p", site.pool.name()], words].concat()).expect_success()
}

fn lose_objects(site: &Site) {
    rados(site, &["rm", "lunkeep.group.site", "lunkeep.founded.site"]);
}

#[test]
#[ignore = "system tier"]
fn access_stays_revoked_after_group_objects_are_lost() {
    let Some(site) = Site::new() else { return };
    let old = site.target(&initiators(&[ONE, TWO]));
    let (a, mut b) = (site.start("a", &old), site.start("b", ""));
    let refusal =
        || run(&mut site.command(PROGRAMS.target, "c", &(site.group() + &old)), TIMEOUT).expect_failure();
    let copy = site.folder.name("copy");
    rados(&site, &["get", "lunkeep.group.site", &copy]);
    let id = rados(&site, &["getxattr", "lunkeep.group.site", "id"]);
    assert!(std::fs::read_to_string(&copy).unwrap().contains(&format!("\"id\": {}", id.trim())));
    b.daemon().signal(Signal::STOP);
    site.ctl("a", &["access", "revoke", TWO]).expect_success();
    rados(&site, &["put", "lunkeep.group.site", &copy]);
    assert!(refusal().contains("an older copy"));

    lose_objects(&site);
    b.daemon().signal(Signal::CONT);
    b.wait_for_log("LUN is failed: the group's objects are lost");
    assert!(!b.log().contains("has joined again"));
    assert!(refusal().contains("objects are lost"));
    let health = Door::Socket(a.document()["control"].as_str().unwrap());
    wait_for("the health check fails", || {
        (health.ask("GET", "/health", None).json()["group"] == "failed").then_some(())
    });
}

/// The paused gateway that owns the LUN must be blocklisted even though its outdated configuration has the
/// same version number as the new one. The numbers coincide because the configuration was lost and restored.
#[test]
#[ignore = "system tier"]
fn access_revoke_blocklists_paused_owner_after_config_restore() {
    let Some(site) = Site::new() else { return };
    let text = site.target(&initiators(&[ONE, TWO]));
    let mut b = site.start("b", &text);
    for name in ["iqn.2026-11.org.example:x", "iqn.2026-11.org.example:y"] {
        site.ctl("b", &["access", "allow", name]).expect_success();
    }
    let (client, version) = (client_of(&site, "b"), PROGRAMS.ctl(&b, &["group", "show"])["version"].clone());
    b.daemon().signal(Signal::STOP);
    lose_objects(&site);

    // Restore a configuration that omits the LUN owned by the paused gateway b.
    let file = site.folder.write("restored.toml", site.group() + &text.replace("/d0'", "/d1', number = 1"));
    PROGRAMS
        .target(["group", "restore", file.to_str().unwrap(), "--ceph-conf", &site.pool.conf()])
        .expect_success();
    let a = site.start("a", "");
    site.ctl("a", &["access", "revoke", TWO]).expect_success();
    assert_eq!(PROGRAMS.ctl(&a, &["group", "show"])["version"], version);
    assert!(site.pool.ceph(&["osd", "blocklist", "ls"]).contains(&client));
    b.daemon().signal(Signal::CONT);
    wait_for("b has the new rules", || site.login(&b, TWO, None).is_none().then_some(()));
}

/// Gateway a has no `group` setting, and is paused while the gateway group revokes an initiator's access.
#[test]
#[ignore = "system tier"]
fn non_member_gateway_cannot_resume_after_access_is_revoked() {
    let Some(site) = Site::new() else { return };
    let text = site.target(&initiators(&[ONE, TWO]));
    let (mut a, b) = (Target::start(site.command(PROGRAMS.target, "a", &text)), site.start("b", &text));
    a.daemon().signal(Signal::STOP);
    site.ctl("b", &["access", "revoke", TWO]).expect_success();
    assert_eq!(state(&site)["group"], site.pool.image("site"));
    let ungroup = ["image", "state", "ungroup", &site.pool.image("d0"), "--ceph-conf", &site.pool.conf()];
    assert!(PROGRAMS.target(ungroup).expect_failure().contains("a gateway serves the LUN"));
    b.stop();
    a.daemon().signal(Signal::CONT);
    a.wait_for_log("belongs to the gateway group");
    assert!(!a.log().contains("has joined again"));
    PROGRAMS.target(ungroup).expect_success();
    a.wait_for_log("settings have changed");
    Target::start(site.command(PROGRAMS.target, "c", &text)).stop();
}

#[test]
#[ignore = "system tier"]
fn restoring_config_with_no_targets_requires_force_flag() {
    let Some(site) = Site::new() else { return };
    let file = site.folder.write("own.toml", site.group());
    let restore = ["group", "restore", file.to_str().unwrap(), "--ceph-conf", &site.pool.conf(), "--force"];
    assert!(PROGRAMS.target(&restore[..5]).expect_failure().contains("has no [[target]]"));
    PROGRAMS.target(restore).expect_success();
}

/// A gateway outside the group is refused even after the LUN is removed, and after the LUN's state is
/// restored.
#[test]
#[ignore = "system tier"]
fn image_stays_restricted_to_its_gateway_group() {
    let Some(site) = Site::new() else { return };
    let (text, image, export) = (site.target(""), site.pool.image("d0"), site.folder.name("export"));
    let offline = |verb| {
        PROGRAMS
            .target(["image", "state", verb, &image, &export, "--ceph-conf", &site.pool.conf()])
            .expect_success()
    };
    let assert_restricted = || {
        let said = run(&mut site.command(PROGRAMS.target, "b", &text), TIMEOUT).expect_failure();
        assert!(said.contains("belongs to the gateway group"), "{said}");
    };
    let _a = site.start("a", &text);
    offline("export");
    site.ctl("a", &["--save", "lun", "remove", "0"]).expect_success();
    assert_restricted();

    let objects = rados(&site, &["ls"]);
    let object = objects.lines().find(|name| name.starts_with("lunkeep.lun.")).unwrap();
    assert_eq!(
        rados(&site, &["getxattr", &object.replace(".lun.", ".claims."), "group"]).trim(),
        site.pool.image("site")
    );
    rados(&site, &["truncate", object, "10"]);
    offline("restore");
    assert_restricted();
}

/// Joins the group, and applies the output of `group show`. Returns the `others` in force, and that output.
fn stored_access(site: &Site) -> (Value, String) {
    let gateway = site.start("b", &site.target(""));
    let shown = site.ctl("b", &["group", "show"]).expect_success();
    site.apply("b", &shown).expect_success();
    let others = PROGRAMS.ctl(&gateway, &["access", "show"])["others"].clone();
    gateway.stop();
    (others, shown)
}

#[test]
#[ignore = "system tier"]
fn target_that_is_stored_without_a_rule_stays_closed() {
    let Some(site) = Site::new() else { return };
    let _first = site.start("a", &site.target(""));
    assert_eq!(stored_access(&site).0, "this-host");

    let file = site.folder.write("restored.toml", site.group() + &site.target(""));
    let restore = ["group", "restore", file.to_str().unwrap(), "--ceph-conf", &site.pool.conf()];
    assert!(PROGRAMS.target(restore).expect_failure().contains("has no access rule"));
}

mod long {
    use super::*;

    /// After `image state ungroup`, a gateway without the `group` setting serves the LUN with its own access
    /// rules.
    #[test]
    #[ignore = "long tier"]
    fn access_revoke_fails_if_non_member_gateway_serves_the_lun() {
        let Some(site) = Site::new() else { return };
        let mut a = site.start("a", &site.target(&initiators(&[ONE])));
        site.ctl("a", &["access", "allow", TWO]).expect_success();
        a.daemon().signal(Signal::STOP);
        PROGRAMS
            .target(["image", "state", "ungroup", &site.pool.image("d0"), "--ceph-conf", &site.pool.conf()])
            .expect_success();
        let _b = Target::start(site.command(PROGRAMS.target, "b", &site.target(&initiators(&[TWO]))));
        a.daemon().signal(Signal::CONT);
        a.wait_for_log("settings have changed");
        let mut revoke = Command::new(PROGRAMS.target);
        revoke.args(["ctl", "--state", &site.folder.name("a"), "access", "revoke", TWO]);
        let said = run(&mut revoke, TIMEOUT * 4).expect_failure();
        assert!(said.contains("lacks `group`"), "{said}");
    }

    #[test]
    #[ignore = "long tier"]
    fn hung_state_directory_does_not_block_later_revocations() {
        let Some(site) = Site::new() else { return };
        let Some(host) = Mount::ext4(&site.folder, &site.folder.name("device")) else { return };
        // Name the second gateway `ext4`, so that its state directory is the mount point that is frozen below.
        let (_a, hung) = (site.start("a", &site.target(&initiators(&[ONE, TWO]))), site.start("ext4", ""));
        let _frozen = host.freeze();
        site.ctl("a", &["lun", "add", &format!("{},size=4M", site.pool.image("d1"))]).expect_failure();
        hung.wait_for_log("state directory does not respond");
        site.ctl("a", &["access", "revoke", TWO]).expect_failure();
        assert!(site.login(&hung, TWO, None).is_none());
    }

    #[test]
    #[ignore = "long tier"]
    fn target_that_0_1_3_stored_without_a_rule_stays_open() {
        let (Some(site), Some(old)) = (Site::new(), releases::programs("0.1.3")) else { return };
        let _old = Target::start(site.command(old.target, "a", &(site.group() + &site.target(""))));
        let (others, shown) = stored_access(&site);
        assert!(others == "allow" && shown.contains("others = \"allow\""), "{others} {shown}");
    }
}
