//! Secrets and control characters reach neither the terminal nor the peer.

use std::os::unix::fs::PermissionsExt as _;

use lunkeep_tests::process::Outcome;

use super::*;

const SECRET: &str = "made-up-secret1";

/// A name that would colour the terminal, forge a line and reverse the text.
const NAME: &str = "a\u{1b}[31m\nFORGED\u{9b}\u{202e}.raw";

fn printed(outcome: &Outcome) -> String {
    format!("{}{}", outcome.stdout, outcome.stderr)
}

#[track_caller]
fn assert_escaped(text: &str) {
    assert!(text.contains("FORGED"), "{text:?}");
    assert!(!text.contains(['\u{1b}', '\u{9b}', '\u{202e}']) && !text.contains("\nFORGED"), "{text:?}");
}

#[test]
fn errors_hide_url_secrets() {
    let folder = Folder::new();
    for url in [
        format!("iscsi://u:{SECRET}@127.0.0.1/{IQN}"),
        format!("iscsi://u%{SECRET}@127.0.0.1/{IQN}/x"),
        format!("iscsi://me@corp%{SECRET}@127.0.0.1/{IQN}/x"),
        format!("iscsi://iqn.2026-11.org:node1:{SECRET}@127.0.0.1/{IQN}/0"),
        format!("iscsi://u:{SECRET}/{IQN}/0"),
        format!("iscsi://u:1/{SECRET}@127.0.0.1/{IQN}/x"),
        format!("iser://u:{SECRET}@127.0.0.1/{IQN}/0"),
        format!("iscsi://127.0.0.1/{IQN}/x?target_user=t&target_password={SECRET}"),
        format!("iscsi://127.0.0.1?target_password={SECRET}"),
    ] {
        let config = format!(
            "cluster = \"lab\"\nnode = [{{ name = \"a\", addresses = [\"127.0.0.1:1\"] }}]\n\
             [[group]]\nname = \"g\"\nnodes = [\"a\"]\nlun = [{{ url = {url:?} }}]\n"
        );
        folder.write("node.toml", config);
        for outcome in [
            PROGRAMS.initiator(["info", &url]),
            // Use port 0 to make the URL invalid, because `discover` accepts a URL without a LUN.
            PROGRAMS.initiator(["discover", &url.replace("127.0.0.1", "127.0.0.1:0")]),
            PROGRAMS.initiator([&url]),
            PROGRAMS.initiator(["copy", &url, &folder.name("copy")]),
            PROGRAMS.initiator(["node", &url, "--check"]),
            PROGRAMS.initiator(["node", &folder.name("node.toml"), "--name", "a", "--check", "--json"]),
            PROGRAMS.target(["image", "info", &url]),
            PROGRAMS.target(["ctl", &url]),
        ] {
            assert!(!outcome.success() && !printed(&outcome).contains(SECRET), "{outcome}");
        }
    }
}

#[test]
fn url_password_is_chap_secret() {
    let folder = Folder::new();
    let file = folder.write("secret", SECRET);
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    let disk = format!("{},size=1M", folder.name("disk.raw"));
    let target = Target::serve(
        PROGRAMS,
        ["--disk", &disk, "--chap-user", "u", "--chap-secret-file", &folder.name("secret")],
    );
    let url = target.url(0).replace("://", &format!("://u:{SECRET}@"));
    let mut command = with_shell_prelude("export LUNKEEP_LOG=trace", PROGRAMS.initiator);
    let outcome = run(command.args(["info", &url, "--json", "--state", &folder.name("initiator")]), TIMEOUT);
    assert!(outcome.success() && !(printed(&outcome) + &target.log()).contains(SECRET), "{outcome}");
}

#[test]
fn parse_error_hides_multiline_secret() {
    let folder = Folder::new();
    folder.write("bad.toml", format!("secret = \"\"\"\n{SECRET}\\q\n\"\"\"\n"));
    let file = folder.name("bad.toml");
    for outcome in [PROGRAMS.target(["serve", &file]), PROGRAMS.initiator(["node", &file])] {
        assert!(outcome.stderr.contains("bad.toml:2:") && !printed(&outcome).contains(SECRET), "{outcome}");
    }
}

#[test]
fn file_names_are_escaped() {
    let folder = Folder::new();
    let (image, missing) = (folder.name(NAME), folder.name(&format!("missing/{NAME}")));
    for outcome in [
        PROGRAMS.target(["image", "create", &image, "--size", "1M"]),
        PROGRAMS.target(["image", "info", &image]),
        PROGRAMS.target(["image", "check", &image]),
        PROGRAMS.target(["serve", &missing]),
        PROGRAMS.target(["image", "info", &missing]),
        PROGRAMS.target([NAME]),
        PROGRAMS.initiator(["node", &missing]),
        PROGRAMS.initiator(["copy", &missing, &image]),
        PROGRAMS.initiator(["info", NAME]),
    ] {
        assert_escaped(&printed(&outcome));
    }
    let json = PROGRAMS.target(["image", "info", "--json", &image]).expect_success();
    assert_escaped(&json);
    assert_eq!(serde_json::from_str::<serde_json::Value>(&json).unwrap()["file"], image);

    let server = Daemon::start(with_shell_prelude("", PROGRAMS.target).args([
        "serve",
        "--listen",
        "127.0.0.1:0",
        "--disk",
        &image,
    ]));
    server.wait_for_output(|lines| lines.iter().any(|line| line.contains("Ctrl-C")).then_some(()));
    assert_escaped(&(server.output() + &server.log()));
    let socket = format!("{image}.lunkeep/control.sock");
    assert_escaped(&PROGRAMS.target(["ctl", "--socket", &socket, "status"]).expect_success());
    assert_escaped(&PROGRAMS.target(["ctl", "--socket", &socket, "lun", "add", &missing]).expect_failure());
}
