//! If an optional LUN cannot be opened, the server reports it as failed and serves the other LUNs.

use super::*;

const IQN: &str = "iqn.2026-11.org.example:t";

fn configure(folder: &Folder, optional: bool) -> String {
    let text = format!(
        "control = 'sock'\n[[portal]]\nlisten = '127.0.0.1:0'\n[[target]]\nname = '{IQN}'\n\
         lun = [{{ path = 'a.vhdx', optional = {optional}, iops = 500 }}, {{ path = 'b.vhdx', size = '4M' }}]\n"
    );
    folder.write("lab.toml", text).to_str().unwrap().into()
}

fn start(folder: &Folder) -> Target {
    folder.write("a.vhdx", [7; 4096]);
    assert!(PROGRAMS.refused(&["serve", &configure(folder, false)], 1).contains("a.vhdx"), "control");
    let config = configure(folder, true);
    let checked = PROGRAMS.target(["serve", "--check", &config]);
    assert!(checked.success() && checked.stderr.contains("would not be served"), "{checked}");
    Target::configured(PROGRAMS, config.as_ref(), &[])
}

#[test]
fn unopenable_lun_keeps_its_number_and_can_be_opened_later() {
    for retry in [&["lun", "reopen", "0"][..], &["reload"]] {
        let folder = Folder::new();
        let target = start(&folder);
        let mut peer = Peer::login(target.portal(), IQN, 1);
        assert!(peer.is_ready(1) && !peer.is_ready(0));
        let status = PROGRAMS.ctl(&target, &["status"]);
        assert!(status["targets"][0]["failed_luns"][0]["reason"].as_str().unwrap().contains("a.vhdx"));
        assert_eq!(
            status["temporary"],
            serde_json::json!([]),
            "the failed LUN must not count as an unsaved removal"
        );
        assert_eq!(PROGRAMS.ctl(&target, &["lun", "list"])["luns"][0]["state"], "failed");
        assert!(PROGRAMS.ctl_refused(&target, &["snapshot", "create"]).contains("is not served"));
        assert!(PROGRAMS.ctl_refused(&target, &["snapshot", "delete", "any"]).contains("is not served"));
        assert!(PROGRAMS.ctl_refused(&target, &["lun", "reopen", "0"]).contains("a.vhdx"));
        assert!(PROGRAMS.ctl(&target, &["reload"])["notes"].to_string().contains("is not served"));
        let added = PROGRAMS.ctl(&target, &["lun", "add", &format!("{},size=1M", folder.name("c.raw"))]);
        assert_eq!(added["lun"], format!("{IQN}/2"));

        std::fs::remove_file(folder.file("a.vhdx")).unwrap();
        PROGRAMS.target(["image", "create", "--size", "4M", &folder.name("a.vhdx")]).expect_success();
        PROGRAMS.ctl(&target, retry);
        assert!(peer.is_ready(0));
        let own = &PROGRAMS.ctl(&target, &["status"])["targets"][0];
        assert_eq!(
            (&own["failed_luns"], &own["luns"][0]["io"]["iops"]),
            (&serde_json::json!([]), &500.into())
        );
    }
}

/// These files are written after all LUNs are open. A dangling link makes the write fail, even for root.
#[test]
fn unwritable_state_fails_only_its_optional_lun() {
    let folder = Folder::new();
    let configure = |optional| {
        let text = format!(
            "control = 'sock'\n[[portal]]\nlisten = '127.0.0.1:0'\n[[target]]\nname = '{IQN}'\n\
             lun = [{{ path = 'a.raw', optional = {optional} }},\n\
             {{ path = 'b.raw', size = '4M' }}]\n\
             [[target]]\nname = '{IQN}2'\nlun = [{{ same_as = '{IQN}/0' }}]"
        );
        folder.write("lab.toml", text)
    };
    folder.write("a.raw", [0; 4096]);
    std::fs::create_dir(folder.file("a.raw.lunkeep")).unwrap();
    let obstacle = folder.file("a.raw.lunkeep").join("ports.json.new");
    std::os::unix::fs::symlink("missing/file", &obstacle).unwrap();
    assert!(PROGRAMS.refused(&["serve", configure(false).to_str().unwrap()], 1).contains("a.raw.lunkeep"));

    let target = Target::configured(PROGRAMS, &configure(true), &[]);
    let mut peer = Peer::login(target.portal(), IQN, 1);
    let mut sharing = Peer::login(target.portal(), &format!("{IQN}2"), 2);
    assert!(peer.is_ready(1) && !peer.is_ready(0) && !sharing.is_ready(0));
    std::fs::remove_file(obstacle).unwrap();
    PROGRAMS.ctl(&target, &["reload"]);
    assert!(peer.is_ready(0) && sharing.is_ready(0));
}

#[test]
fn failed_lun_degrades_health_until_it_is_removed() {
    let folder = Folder::new();
    let target = start(&folder);
    let socket = folder.name("sock");
    let health =
        || lunkeep_tests::http::Door::Socket(&socket).ask("GET", "/health", None).json()["status"].clone();
    assert_eq!(health(), "degraded");
    PROGRAMS.ctl(&target, &["--save", "lun", "remove", "0"]);
    assert_eq!(health(), "ok");
    assert!(!std::fs::read_to_string(folder.file("lab.toml")).unwrap().contains("a.vhdx"));
}

#[test]
#[ignore = "system tier"]
fn optional_lun_on_hung_file_system_does_not_block_startup() {
    let folder = Folder::new();
    let Some(host) = lunkeep_tests::mount::Mount::ext4(&folder, &folder.name("device")) else { return };
    let disks =
        [format!("{},size=1M", folder.name("a.raw")), format!("{},size=1M,optional", host.name("b.raw"))];
    let frozen = host.freeze();
    let target = Target::serve(PROGRAMS, disks.iter().flat_map(|disk| ["--disk", disk]));
    let status = PROGRAMS.ctl(&target, &["status"]);
    drop(frozen);
    assert!(status["targets"][0]["failed_luns"].to_string().contains("does not respond"), "{status}");
    PROGRAMS.ctl(&target, &["lun", "reopen", "1"]);
    target.stop();
}

#[test]
fn reload_adds_unopenable_optional_lun_in_failed_state() {
    let folder = Folder::new();
    let configure = |luns: &str, more: &str| {
        let head =
            format!("control = 'sock'\n[[portal]]\nlisten = '127.0.0.1:0'\n[[target]]\nname = '{IQN}'");
        folder.write("lab.toml", format!("{head}\nlun = [{luns}]\n{more}"))
    };
    let (good, broken) = ("{ path = 'a.raw', size = '1M' }", "{ path = 'b.raw', optional = true }");
    let target = Target::configured(PROGRAMS, &configure(good, ""), &[]);
    configure(broken, "");
    assert!(
        PROGRAMS.ctl_refused(&target, &["reload"]).contains("nothing was changed"),
        "an unopenable LUN must not replace a served LUN"
    );

    let other = format!(
        "[[target]]\nname = '{IQN}2'\nlun = [{{ path = 'c.raw', optional = true }}, {{ same_as = '{IQN}/1' }}]\n"
    );
    configure(&format!("{good}, {broken}, {{ path = 'd.raw', size = '1M' }}"), &other);
    assert!(
        PROGRAMS.ctl(&target, &["reload", "--check"])["notes"].to_string().contains("would not be served")
    );
    let reloaded = PROGRAMS.ctl(&target, &["reload"]);
    assert_eq!(reloaded["added"], serde_json::json!([format!("{IQN}2"), format!("{IQN}/2")]));
    let failed = || {
        let luns = PROGRAMS.ctl(&target, &["lun", "list"])["luns"].clone();
        luns.as_array().unwrap().iter().filter(|lun| lun["state"] == "failed").count()
    };
    assert_eq!(failed(), 3);
    folder.write("b.raw", [7; 4096]);
    folder.write("c.raw", [7; 4096]);
    assert_eq!(PROGRAMS.ctl(&target, &["reload"])["added"].as_array().unwrap().len(), 3);
    assert_eq!(failed(), 0);
}

/// The dry run writes nothing, so it does not predict this failure.
#[test]
fn reload_continues_if_an_optional_lun_cannot_store_its_identity() {
    let folder = Folder::new();
    let portal = "control = 'sock'\n[[portal]]\nlisten = '127.0.0.1:0'";
    let config = folder.write("lab.toml", format!("{portal}\n[[target]]\nname = '{IQN}'"));
    let target = Target::configured(PROGRAMS, &config, &[]);
    PROGRAMS.target(["image", "create", "--size", "4M", &folder.name("a.vhdx")]).expect_success();
    let obstacle = folder.file("a.vhdx.lunkeep/identity.json.new");
    std::fs::create_dir_all(&obstacle).unwrap();
    configure(&folder, false);
    PROGRAMS.ctl(&target, &["reload", "--check"]);
    assert!(PROGRAMS.ctl_refused(&target, &["reload"]).contains("nothing was changed"), "control");

    configure(&folder, true);
    assert_eq!(PROGRAMS.ctl(&target, &["reload"])["added"], serde_json::json!([format!("{IQN}/1")]));
    assert_eq!(PROGRAMS.ctl(&target, &["lun", "list"])["luns"][0]["state"], "failed");
    std::fs::remove_dir(obstacle).unwrap();
    PROGRAMS.ctl(&target, &["lun", "reopen", "0"]);
    assert!(Peer::login(target.portal(), IQN, 1).is_ready(0));
}
