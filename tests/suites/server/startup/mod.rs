//! Starting and stopping `lunkeep-target serve`: its options, configuration, output and errors.

mod closed;
mod formats;
mod identity;
mod import;
mod inputs;
mod job;
mod optional;
mod pair;
mod scale;

use std::fs::Permissions;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use lunkeep_tests::process::{Daemon, Outcome, TIMEOUT};
use lunkeep_tests::programs;
use lunkeep_tests::target::{Folder, Programs, Target};
use lunkeep_tests::wire::Peer;
use rustix::process::Signal;
use serde_json::Value;

const PROGRAMS: Programs = programs!();

#[test]
fn data_and_identity_survive_restart() {
    let folder = Folder::new();
    let disk = folder.name("disk.raw");
    let content: Vec<u8> = (0u32..1 << 18).flat_map(u32::to_le_bytes).collect();
    let input = folder.write("input", &content);
    let target = Target::serve(PROGRAMS, ["--disk", &format!("{disk},size=4M")]);
    let before = target.document()["targets"][0].clone();
    assert_eq!(before["luns"][0]["created"], true);
    let write = ["write", "--input", input.to_str().unwrap(), "--offset", "1M", &target.url(0)];
    PROGRAMS.initiator_in(&folder, &write).expect_success();
    target.stop();
    assert_eq!(std::fs::read(&disk).unwrap()[1 << 20..2 << 20], content);

    let target = Target::serve(PROGRAMS, ["--disk", &disk]);
    let after = &target.document()["targets"][0];
    assert_eq!(after["luns"][0]["created"], false);
    assert_eq!(after["name"], before["name"]);
    for member in ["serial", "naa", "size", "path"] {
        assert_eq!(after["luns"][0][member], before["luns"][0][member], "{member}");
    }
    let device = PROGRAMS.info(&folder, &target.url(0), &[])["device"].clone();
    assert_eq!(device["serial"], before["luns"][0]["serial"]);
    let naa = before["luns"][0]["naa"].as_str().unwrap().to_lowercase();
    assert!(device["identifiers"].to_string().to_lowercase().contains(&naa), "{device:#}");
    target.stop();
}

#[test]
fn serve_prints_login_commands_and_exits_on_sigterm() {
    let folder = Folder::new();
    let disk = format!("{},size=4M", folder.name("disk.vhdx"));
    let mut command = Command::new(PROGRAMS.target);
    command.args(["serve", "--listen", "127.0.0.1:0", "--iqn", "iqn.2026-11.org.example:t", "--disk", &disk]);
    let mut daemon = Daemon::start(&mut command);
    daemon.wait_for_output(|lines| lines.iter().any(|line| line == "Ctrl-C stops.").then_some(()));
    let text = daemon.output();
    let url = text.split_whitespace().find(|word| word.starts_with("iscsi://127.0.0.1:")).unwrap();
    PROGRAMS.info(&folder, url, &[]);
    for part in [
        "iscsiadm -m discovery",
        "--login",
        "New-IscsiTargetPortal",
        "Connect-IscsiTarget",
        "iscsi-ls ",
        "iscsi-inq ",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    daemon.signal(Signal::TERM);
    assert_eq!(daemon.wait(TIMEOUT).and_then(|status| status.code()), Some(0), "{daemon}");
}

/// In each case, the shutdown must save acknowledged but unflushed writes to the image.
#[test]
fn shutdown_is_clean_on_sighup_or_with_unwritable_log() {
    let folder = Folder::new();
    for (byte, redirected, end) in
        [(1, "", Signal::HUP), (2, "2> /dev/full", Signal::INT), (3, "2> /dev/full", Signal::HUP)]
    {
        let disk = format!("{},size=64M", folder.name("disk.vhdx"));
        let mut command = Command::new("sh");
        command.args(["-c", &format!("exec \"$0\" \"$@\" {redirected}"), PROGRAMS.target, "serve", "--json"]);
        command.args(["--listen", "127.0.0.1:0", "--log", "debug", "--disk", &disk]);
        let target = Target::start(command);
        let mut peer = target.login(1);
        // Each write allocates a new block.
        let lba = u32::from(byte) * 20_000;
        assert_eq!(peer.write_blocks(0, lba, &[byte; 512], 512).status, 0);
        target.stop_by(end);
        let target = Target::serve(PROGRAMS, ["--disk", &disk]);
        let mut peer = target.login(1);
        assert_eq!(peer.read_blocks(0, lba, 1, 512).data[0], byte);
        drop(peer);
        target.stop();
    }
}

#[test]
fn idle_connection_does_not_block_shutdown() {
    let folder = Folder::new();
    let target = Target::serve(PROGRAMS, ["--disk", &format!("{},size=4M", folder.name("disk.vhdx"))]);
    let idle = std::net::TcpStream::connect(target.portal()).unwrap();
    target.stop();
    drop(idle);
}

/// Two targets, with CHAP and LUN masking.
fn lab(folder: &Folder) -> Target {
    folder.write("alice.secret", "correct horse battery\n");
    folder.write("target.secret", "staple of the target\n");
    let config = folder.write(
        "lab.toml",
        r#"
        state = "state"

        [[portal]]
        listen = "127.0.0.1:0"

        [discovery]
        [[discovery.chap]]
        user = "finder"
        secret_env = "FINDER_SECRET"

        [[target]]
        name = "iqn.2026-11.org.example:guarded"
        alias = "Guarded disks"
        lun = [{ path = "a.vhdx", size = "4M" }, { path = "b.vhd", size = "8M", number = 300, serial = "B-300" }]

        [[target.chap]]
        user = "alice"
        secret_file = "alice.secret"

        [target.mutual_chap]
        user = "lunkeep"
        secret_file = "target.secret"

        [[target.initiator]]
        name = "iqn.2026-11.org.example:all"

        [[target.initiator]]
        name = "iqn.2026-11.org.example:some"
        luns = { 0 = 300 }

        [[target]]
        name = "iqn.2026-11.org.example:open"
        lun = [{ path = "c.raw", size = "1M", read_only = true }]
        "#,
    );
    Target::configured(PROGRAMS, &config, &[("FINDER_SECRET", "a secret for finding")])
}

#[test]
fn initiators_see_their_mapped_luns() {
    let folder = Folder::new();
    let target = lab(&folder);
    let portal = target.portal();
    let secret = folder.name("alice.secret");
    let own = folder.name("target.secret");
    let url = |lun: u16| format!("iscsi://alice@{portal}/iqn.2026-11.org.example:guarded/{lun}");
    let login = |name: &'static str| {
        let more = ["--initiator-name", name, "--chap-secret-file", &secret, "--target-user", "lunkeep"];
        [&more[..], &["--target-secret-file", &own]].concat()
    };
    let all = login("iqn.2026-11.org.example:all");
    let seen = PROGRAMS.info(&folder, &url(300), &all);
    assert_eq!(seen["luns"], serde_json::json!(["0", "300"]));
    assert_eq!(seen["device"]["serial"], "B-300");
    assert_eq!(seen["session"]["target_alias"], "Guarded disks");

    let some = login("iqn.2026-11.org.example:some");
    let seen = PROGRAMS.info(&folder, &url(0), &some);
    assert_eq!(seen["luns"], serde_json::json!(["0"]));
    assert_eq!(
        (&seen["device"]["serial"], &seen["capacity"]["bytes"]),
        (&"B-300".into(), &(8u64 << 20).into())
    );
    PROGRAMS.initiator_in(&folder, &[&["info", &*url(300)][..], &some].concat()).expect_failure();

    let stranger = login("iqn.2026-11.org.example:stranger");
    let outcome = PROGRAMS.initiator_in(&folder, &[&["info", &*url(0)][..], &stranger].concat());
    assert_eq!(outcome.code(), Some(4), "{outcome}");
    target.stop();
}

#[test]
fn discovery_authenticates_and_filters_targets() {
    let folder = Folder::new();
    let target = lab(&folder);
    let portal = target.portal().to_string();
    let secret = folder.write("finder.secret", "a secret for finding\n");
    let login = ["--chap-user", "finder", "--chap-secret-file", secret.to_str().unwrap()];
    let found = |name: &str| {
        let call = [&["discover", &portal, "--initiator-name", name][..], &login].concat();
        PROGRAMS.initiator_in(&folder, &call).expect_success()
    };
    let all = found("iqn.2026-11.org.example:all");
    assert!(all.contains("example:guarded") && all.contains("example:open"), "{all}");
    let stranger = found("iqn.2026-11.org.example:stranger");
    assert!(!stranger.contains("example:guarded") && stranger.contains("example:open"), "{stranger}");
    assert_eq!(PROGRAMS.initiator_in(&folder, &["discover", &portal]).code(), Some(4));
    assert!(!Path::new(&folder.name("state/luns")).exists(), "identities are beside the images");
    target.stop();
}

#[test]
fn discovery_without_results_prints_initiator_name() {
    let folder = Folder::new();
    let disk = format!("{},size=1M", folder.name("disk.raw"));
    let allowed = ["--allow-initiator", "iqn.2026-11.org.example:other"];
    let target = Target::serve(PROGRAMS, [&["--disk", &disk][..], &allowed].concat());
    let (portal, name) = (target.portal().to_string(), "iqn.2026-11.org.example:Node1");
    let found = PROGRAMS.initiator_in(&folder, &["discover", &portal, "--initiator-name", name]);
    assert!(found.code() == Some(0) && found.stderr.contains(name), "{found}");
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn check_flag_finds_permission_errors() {
    const NOBODY: u32 = 65534;
    let folder = Folder::new();
    folder.write("a.raw", [0; 512]);
    std::fs::create_dir(folder.file("state")).unwrap();
    std::fs::set_permissions(folder.path(), Permissions::from_mode(0o755)).unwrap();
    if let Err(error) = chown(folder.file("state"), Some(NOBODY), Some(NOBODY)) {
        return lunkeep_tests::report::skip("", &format!("only root can ask as another user: {error}"));
    }
    let check = |state: &str, disk: &str| {
        let (state, disk) = (folder.name(state), folder.name(disk));
        let mut command = Command::new(PROGRAMS.target);
        command.args(["serve", "--check", "--no-control", "--state", &state, "--disk", &disk]);
        let output = command.uid(NOBODY).gid(NOBODY).output().unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };
    assert_eq!(check("state", "a.raw,ro").0, Some(0));
    for (state, disk, part) in [
        ("state", "a.raw", "a.raw: Permission denied"),
        ("state", "b.raw,size=1M", "cannot create"),
        ("other", "a.raw", "cannot create the state directory"),
    ] {
        let (code, check_output) = check(state, disk);
        assert!(code == Some(1) && check_output.contains(part), "{disk}: {check_output}");
    }
}

#[test]
fn discovery_reports_announced_address() {
    let folder = Folder::new();
    let disk = format!("{},size=1M", folder.name("disk.raw"));
    let target = Target::serve(PROGRAMS, ["--disk", &disk, "--announce", "storage.example:3333"]);
    let document = target.document().clone();
    assert_eq!(document["portals"][0]["addresses"], serde_json::json!(["storage.example:3333"]));
    let listen = document["portals"][0]["listen"].as_str().unwrap();
    let found = PROGRAMS.initiator_in(&folder, &["discover", listen]).expect_success();
    assert!(found.contains("storage.example:3333,1 "), "{found}");
    target.stop();
}

#[test]
fn port_in_use_is_reported() {
    let folder = Folder::new();
    let mut first = Target::serve(PROGRAMS, ["--disk", &format!("{},size=1M", folder.name("a.raw"))]);
    let portal = first.portal().to_string();
    let disk = format!("{},size=1M", folder.name("b.raw"));
    let error = PROGRAMS.refused(&["serve", "--disk", &disk, "--listen", &portal], 1);
    assert!(error.contains(&format!("cannot listen on {portal}")) && error.contains("--listen"), "{error}");
    first.assert_healthy();
    PROGRAMS.info(&folder, &first.url(0), &[]);
    first.stop();
    Target::serve(PROGRAMS, ["--disk", &disk]).stop();
}

#[test]
fn served_image_is_locked() {
    let folder = Folder::new();
    let disk = folder.name("a.raw");
    let first = Target::serve(PROGRAMS, ["--disk", &format!("{disk},size=1M")]);
    let error = PROGRAMS.refused(&["serve", "--disk", &disk, "--listen", "127.0.0.1:0"], 1);
    assert!(error.contains("a.raw is in use: lunkeep-target") && error.contains("(process "), "{error}");
    first.kill();
    Target::serve(PROGRAMS, ["--disk", &disk]).stop();
}

#[test]
fn usage_errors_exit_with_2() {
    let folder = Folder::new();
    let config = folder.write("lab.toml", "[[target]]\nname = \"iqn.2026-11.org.example:t\"\nlnu = []\n");
    let error = PROGRAMS.refused(&["serve", config.to_str().unwrap()], 2);
    assert!(
        error.contains("lab.toml:3:1: unknown key `lnu` in [target]") && error.contains("`lun`"),
        "{error}"
    );
    let error = PROGRAMS.refused(&["serve", "--disk", "a.vhdx,siz=1G"], 2);
    assert!(error.contains("\"siz\"") && error.contains("Did you mean \"size\"?"), "{error}");
    assert!(PROGRAMS.refused(&["serve"], 2).contains("--disk"));
    assert!(
        PROGRAMS.refused(&["serve", "--disk", "a.vhdx", "--log", "lunkeep_target=loud"], 2).contains("loud")
    );
}

#[test]
fn bad_image_exits_with_1() {
    let folder = Folder::new();
    let missing = folder.name("missing.vhdx");
    let error = PROGRAMS.refused(&["serve", "--disk", &missing], 1);
    assert!(error.contains(&missing) && error.contains("size=10G"), "{error}");
    let bad = folder.write("bad.vhdx", [0x5a; 4096]);
    let error = PROGRAMS.refused(&["serve", "--disk", bad.to_str().unwrap()], 1);
    assert!(error.contains("bad.vhdx"), "{error}");
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1, "the failed start left files behind");
}

#[test]
fn check_flag_reports_all_errors() {
    let folder = Folder::new();
    let good = format!("{},size=1M", folder.name("new.vhdx"));
    let outcome = PROGRAMS.target(["serve", "--check", "--disk", &good]);
    assert!(outcome.stdout.contains("LUNs 1"), "{outcome}");
    assert!(outcome.success());
    let error = PROGRAMS.refused(
        &[
            "serve",
            "--check",
            "--disk",
            &good,
            "--disk",
            &folder.name("x.vhdx"),
            "--disk",
            &folder.name("y.vhdx"),
        ],
        1,
    );
    assert!(error.contains("x.vhdx") && error.contains("y.vhdx"), "{error}");
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);
}

#[test]
fn check_flag_rejects_conflicting_listen_addresses() {
    let folder = Folder::new();
    let (disk, token) =
        (format!("{},size=1M", folder.name("a.raw")), folder.write("token", "0123456789abcdef"));
    let web = ["--web", "127.0.0.1:13260", "--web-token-file", token.to_str().unwrap()];
    for more in [&["--listen", "0.0.0.0:13260"][..], &web] {
        let call = ["serve", "--disk", &disk, "--listen", "127.0.0.1:13260"];
        for check in [&["--check"][..], &[]] {
            let error = PROGRAMS.refused(&[&call, more, check].concat(), 2);
            assert!(error.contains("cannot listen on") && error.contains("another port"), "{error}");
        }
    }
}

#[test]
fn check_flag_supports_json_output() {
    let folder = Folder::new();
    let config = folder.write(
        "lab.toml",
        r#"
        [[target]]
        name = "iqn.2026-11.org.example:a"
        lun = [{ path = "new.vhdx", size = "1M" }, { path = "missing.raw", number = 7 }]
        [[target]]
        name = "iqn.2026-11.org.example:b"
        lun = [{ same_as = "iqn.2026-11.org.example:a/0" }]
        "#,
    );
    let check = |code| {
        let outcome = PROGRAMS.target(["serve", "--check", "--json", config.to_str().unwrap()]);
        assert_eq!(outcome.code(), Some(code), "{outcome}");
        (serde_json::from_str::<Value>(&outcome.stdout).unwrap_or_default(), outcome.stderr)
    };
    let (check_output, stderr) = check(1);
    let path = |name| folder.name(name);
    let luns = serde_json::json!([
        { "number": 0, "path": path("new.vhdx"), "same_as": null },
        { "number": 7, "path": path("missing.raw"), "same_as": null },
    ]);
    assert_eq!(
        (&check_output["config"], &check_output["targets"][0]["luns"]),
        (&config.to_str().unwrap().into(), &luns)
    );
    assert_eq!(check_output["targets"][1]["luns"][0]["same_as"], "iqn.2026-11.org.example:a/0");
    let errors = check_output["errors"].as_array().unwrap();
    let [error] = &errors[..] else { panic!("expected exactly one error: {check_output:#}") };
    assert!(error.as_str().unwrap().contains("missing.raw"), "{error}");
    assert!(stderr.contains(error.as_str().unwrap()), "{stderr}");
    folder.write("missing.raw", [0; 512]);
    assert_eq!(check(0).0["errors"], serde_json::json!([]));
    std::fs::write(&config, "[[target]]").unwrap();
    let (check_output, stderr) = check(2);
    assert!(check_output.is_null() && stderr.contains("lab.toml"), "{check_output}: {stderr}");
}

#[test]
fn damaged_identity_file_prevents_startup() {
    let folder = Folder::new();
    let disk = folder.name("a.raw");
    Target::serve(PROGRAMS, ["--disk", &format!("{disk},size=1M")]).stop();
    let file = folder.file("a.raw.lunkeep/identity.json");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, text.replace("\"serial\": \"", "\"serial\": \"4")).unwrap();
    let error = PROGRAMS.refused(&["serve", "--disk", &disk, "--listen", "127.0.0.1:0"], 1);
    assert!(error.contains("identity.json is damaged") && error.contains("delete it"), "{error}");
}
