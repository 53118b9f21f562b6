//! Events and timelines outlast the server, and say who has changed what.

use lunkeep_tests::http::Door;
use lunkeep_tests::served::Served;
use serde_json::json;

use super::nodes::*;
use super::*;

const NODE_B: &str = "iqn.2026-11.org.example:node-b";

fn serve_with_state() -> Served {
    let folder = Folder::new();
    let disk = folder.name("a.raw,size=4M");
    let state = folder.name("state");
    Served::start(PROGRAMS, folder, &["--disk", &disk, "--state", &state])
}

fn last_change(served: &Served) -> Value {
    let events = served.ctl("events");
    events["events"]
        .as_array()
        .unwrap()
        .iter()
        .rfind(|event| event["kind"] == "configuration")
        .unwrap()
        .clone()
}

/// The nodes that have held LUN 0, in order.
fn holders(served: &Served) -> Vec<String> {
    let status = served.ctl("status");
    let mut nodes = Vec::new();
    for period in status["targets"][0]["luns"][0]["timeline"].as_array().unwrap() {
        nodes.extend(period["node"].as_str().map(str::to_owned));
    }
    nodes.dedup();
    nodes
}

#[test]
fn change_says_what_has_changed_and_who_made_it() {
    let served = serve_with_state();
    let secret = served.folder.write("secret", "a-secret-of-node-b");
    served
        .ctl(&format!("access allow {NODE_B} --lun 0 --chap-user b --chap-secret-file {}", secret.display()));
    served.ctl(&format!("access revoke {NODE_B} --force"));
    let story = story(&served).join("\n");
    assert!(
        story.contains(&format!("admitted {NODE_B} to LUN 0; added the CHAP user b for {NODE_B}")),
        "{story}"
    );
    assert!(story.contains(&format!("revoked {NODE_B}")), "{story}");
    assert!(!text(&served, "events --all --json").contains("a-secret"));

    let own_name = lunkeep_tests::process::run(Command::new("id").arg("-un"), TIMEOUT).stdout;
    let user = last_change(&served)["user"].as_str().unwrap().to_owned();
    assert!(user.contains(own_name.trim()), "{user}");
    assert!(text(&served, "events").contains(&format!("(by {user})")));
}

#[test]
fn change_through_the_web_names_the_token_and_the_address() {
    const TOKEN: &str = "a-token-for-this-test-only";
    let folder = Folder::new();
    let token_file = folder.write("web.token", TOKEN);
    std::fs::set_permissions(token_file, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    let config = "[[portal]]\nlisten = '127.0.0.1:0'\n[web]\nlisten = '127.0.0.1:0'\ntoken_file = 'web.token'\n\
        [[target]]\nname = 'iqn.2026-11.org.example:lab'\n[[target.lun]]\npath = 'a.raw'\nsize = '4M'\n";
    let served = Served::configured(PROGRAMS, folder, config);
    let request = json!({"lun": "0", "size": 8 << 20}).to_string();
    let reply = Door::Web(served.target.web(), Some(TOKEN)).ask("POST", "/v1/luns/grow", Some(&request));
    assert_eq!(reply.status, 200, "{}", reply.body);
    assert_eq!(last_change(&served)["user"], "the web token from 127.0.0.1");
}

#[test]
fn events_and_holders_survive_a_restart() {
    let served = serve_with_state();
    let mut a = login(&served, "host-1", 1, Some("a"));
    let mut b = login(&served, "host-2", 1, Some("b"));
    send(&mut a, REGISTER, 0, 0xa);
    send(&mut a, RESERVE, 0xa, 0);
    send(&mut b, REGISTER, 0, 0xb);
    send(&mut b, PREEMPT_AND_ABORT, 0xb, 0xa);
    served.ctl("lun limit 0 --iops 100");
    assert_eq!(story(&served).last().unwrap(), "LUN 0: set iops to 100");
    let before = served.ctl("events")["events"].as_array().unwrap().clone();
    assert_eq!(holders(&served), ["a", "b"]);
    a.logout();
    b.logout();

    // A crash may leave half a line at the end.
    let served = served.restart(|folder| folder.shell("printf '{\"version\":1,\"ev' >> state/history.jsonl"));
    let served = served.restart(|_| {});
    let after = served.ctl("events")["events"].as_array().unwrap().clone();
    assert_eq!(after[..before.len()], before);
    let restart = ["the server stopped", "the server started again"];
    assert!(story(&served).ends_with(&Vec::from_iter(restart.repeat(2).into_iter().map(String::from))));
    assert_eq!(holders(&served)[..2], ["a", "b"]);
}

#[test]
fn server_without_a_state_directory_keeps_its_events_through_a_kill() {
    let folder = Folder::new();
    let serve = || {
        let mut command = Command::new(PROGRAMS.target);
        command.args(["serve", "--json", "--listen", "127.0.0.1:0", "--disk", &folder.name("a.raw,size=4M")]);
        command.env("LUNKEEP_TGTD_STATE", folder.file("index"));
        Target::start(command)
    };
    let target = serve();
    PROGRAMS.ctl(&target, &["access", "allow", NODE_B]);
    wait_until("the event is stored", || {
        let mut search = Command::new("grep");
        search.args(["-r", NODE_B]).arg(folder.file("index/history"));
        lunkeep_tests::process::run(&mut search, TIMEOUT).success()
    });
    target.kill();
    let events = PROGRAMS.ctl(&serve(), &["events"]).to_string();
    assert!(events.contains(&format!("admitted {NODE_B}")), "{events}");
}
