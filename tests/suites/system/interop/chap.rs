//! One-way and mutual CHAP with third-party initiators.

use std::process::Command;

use lunkeep_tests::process::run;
use lunkeep_tests::target::{Folder, TOOL_LIMIT, Target};
use lunkeep_tests::wire::{Peer, text_keys};
use lunkeep_tests::{foreign, programs};

use super::libiscsi::{TOOLS, tool};

const SECRET: &str = "alice-secret-0001";
const TARGET_SECRET: &str = "target-secret-002";

const CONFIG: &str = r#"
[[portal]]
listen = "127.0.0.1:0"

[discovery]
chap = [{ user = "alice", secret_env = "ALICE" }]

[[target]]
name = "iqn.2024-01.invalid.lunkeep:chap"

[[target.lun]]
path = "disk.vhdx"
size = "16M"

[[target.chap]]
user = "alice"
secret_env = "ALICE"
"#;

const MUTUAL: &str = r#"
[target.mutual_chap]
user = "the-target"
secret_env = "TARGET"
"#;

fn serve(folder: &Folder, more: &str) -> Target {
    let config = folder.write("lunkeep.toml", format!("{CONFIG}{more}"));
    Target::configured(programs!(), &config, &[("ALICE", SECRET), ("TARGET", TARGET_SECRET)])
}

/// The URL of LUN 0 with a user and a secret.
fn url(target: &Target, secret: &str) -> String {
    format!("iscsi://alice%{secret}@{}/{}/0", target.portal(), target.iqn())
}

#[test]
#[ignore = "system tier"]
fn only_correct_secret_logs_in() {
    if !foreign::available(&TOOLS) {
        return;
    }
    let folder = Folder::new();
    let target = serve(&folder, "");
    let portal = target.portal();
    tool("iscsi-readcapacity16", &[&url(&target, SECRET)]).expect_success();
    let listed = tool("iscsi-ls", &["-s", &format!("iscsi://alice%{SECRET}@{portal}")]).expect_success();
    assert!(listed.contains("Type:DIRECT_ACCESS"), "{listed}");

    let initiator = "iqn.2024-01.invalid:mallory";
    let wrong = tool("iscsi-readcapacity16", &["-i", initiator, &url(&target, "a-wrong-secret-x")]);
    let said = wrong.expect_failure();
    assert!(said.contains("Authentication failure"), "{said}");
    let line = target.wait_for_log("mallory");
    assert!(line.contains("alice"), "the line names the initiator but not the user: {line}");
    assert!(
        !target.log().contains("a-wrong-secret") && !target.log().contains(SECRET),
        "a secret is in the log"
    );

    let without = format!("iscsi://{portal}/{}/0", target.iqn());
    tool("iscsi-readcapacity16", &[&without]).expect_failure();
    tool("iscsi-ls", &[&format!("iscsi://{portal}")]).expect_failure();
    tool("iscsi-ls", &[&format!("iscsi://bob%{SECRET}@{portal}")]).expect_failure();
    // The failed logins have not affected the target.
    tool("iscsi-readcapacity16", &[&url(&target, SECRET)]).expect_success();
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn mutual_chap_authenticates_target() {
    if !foreign::available(&TOOLS) {
        return;
    }
    let folder = Folder::new();
    let target = serve(&folder, MUTUAL);
    let ask = |user: &str, secret: &str| {
        let mut command: Command = foreign::command("iscsi-readcapacity16");
        command
            .arg(url(&target, SECRET))
            .env("LIBISCSI_CHAP_TARGET_USERNAME", user)
            .env("LIBISCSI_CHAP_TARGET_PASSWORD", secret);
        run(&mut command, TOOL_LIMIT)
    };
    ask("the-target", TARGET_SECRET).expect_success();
    ask("the-target", "not-its-secret-3").expect_failure();
    ask("another-name", TARGET_SECRET).expect_failure();
    ask("the-target", TARGET_SECRET).expect_success();
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn qemu_writes_and_reads_with_chap() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let folder = Folder::new();
    let target = serve(&folder, "");
    let io = |secret: &str, commands: &[&str]| {
        let options = format!(
            "driver=iscsi,transport=tcp,portal={},target={},lun=0,user=alice,password-secret=chap,header-digest=crc32c",
            target.portal(),
            target.iqn()
        );
        let mut command: Command = foreign::command("qemu-io");
        command.args(["--object", &format!("secret,id=chap,data={secret}"), "--image-opts"]);
        for text in commands {
            command.args(["-c", text]);
        }
        run(command.arg(options), TOOL_LIMIT)
    };
    io(SECRET, &["write -P 0x5a 1M 1M", "flush", "read -P 0x5a 1M 1M"]).expect_success();
    let refused = io("another-secret-4", &["read 0 4k"]).expect_failure();
    assert!(!refused.contains("read 4096/4096"), "{refused}");
    io(SECRET, &["read -P 0x5a 1M 1M"]).expect_success();
    target.stop();
}

/// The algorithm that the target selects for `CHAP_A=offer`, which must be the same in a normal session and
/// in discovery; `None` if it refuses.
fn negotiated_algorithm(target: &Target, offer: &str) -> Option<String> {
    let iqn = target.iqn();
    let [normal, discovery] = [("TargetName", iqn.as_str()), ("SessionType", "Discovery")].map(|session| {
        let mut peer = Peer::connect(target.portal());
        let first = [("InitiatorName", "iqn.2024-01.invalid:a"), session, ("AuthMethod", "CHAP")];
        peer.login_step(0, 1, (0, 0), &first).unwrap();
        let answer = peer.login_step(0, 1, (0, 0), &[("CHAP_A", offer)]).ok()?;
        text_keys(&answer.data).into_iter().find(|(key, _)| key == "CHAP_A").map(|(_, value)| value)
    });
    assert_eq!(normal, discovery, "{offer}");
    normal
}

#[test]
fn first_allowed_algorithm_is_chosen() {
    let folder = Folder::new();
    let restricted = "chap_algorithms = [\"sha3-256\", \"SHA256\"]";
    for (key, flags, expected) in [
        ("", &[][..], [Some("5"), Some("6")]),
        (restricted, &[], [Some("7"), None]),
        (restricted, &["--chap-algorithms", "md5,sha3-256"], [Some("5"), Some("5")]),
    ] {
        let mut command = Command::new(programs!().target);
        command.args(["serve", "--json"]).arg(folder.write("lunkeep.toml", format!("{key}{CONFIG}")));
        command.args(flags).env("ALICE", SECRET);
        let target = Target::start(command);
        let answers = ["5,7,8", "6,5"].map(|offer| negotiated_algorithm(&target, offer));
        assert_eq!(answers, expected.map(|number| number.map(String::from)), "{key} {flags:?}");
        target.stop();
    }
    for (list, cause) in [("[]", "at least one"), ("[\"md4\"]", "\"md4\" must be md5, sha1")] {
        folder.write("lunkeep.toml", format!("chap_algorithms = {list}{CONFIG}"));
        let refused = programs!().target(["serve", "--check", &folder.name("lunkeep.toml")]).expect_failure();
        assert!(refused.contains(cause), "{refused}");
    }
}
