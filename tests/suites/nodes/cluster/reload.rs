//! Reloads the configuration of running node daemons.

use rustix::process::Signal;

use super::fixture::PROGRAMS;
use super::pair::Pair;

const BOTH: &[&str] = &["a", "b"];

fn reload(pair: &Pair, from: &str, to: &str) {
    pair.edit(BOTH, from, to);
    BOTH.iter().for_each(|node| drop(pair.cluster(node, &["reload"]).expect_success()));
}

#[track_caller]
fn wait_starts(pair: &Pair, starts: &[&str]) {
    pair.wait_for(&starts.join(", "), |pair| pair.starts() == starts);
}

#[test]
fn groups_are_added_changed_and_removed_beside_a_running_one() {
    let mut pair = Pair::new();
    pair.start();
    let table = |lun| {
        let url = pair.target.url(lun);
        format!(
            "[[group]]\nname = \"web\"\nnodes = [\"b\", \"a\"]\nlun = [{{ url = \"{url}\" }}]\nresource = [{{ name = \"server\", run = \"./run\" }}]\n"
        )
    };
    let [first, second] = [2, 3].map(table);
    pair.edit(BOTH, "[[group]]", &format!("{first}[[group]]"));
    pair.node("b").signal(Signal::HUP);
    wait_starts(&pair, &["a data/program", "b web/server"]);
    assert!(pair.cluster("b", &["move", "web", "a"]).expect_failure().contains("a lacks web"));
    pair.node("a").signal(Signal::HUP);
    pair.node("a").wait_for_log("reload adds web");

    // While the files name different LUNs, no claim would keep the nodes apart.
    pair.edit(BOTH, &first, &second);
    assert!(pair.cluster("a", &["reload"]).stderr.contains("b has another configuration"));
    pair.wait_for("a stays away", |pair| pair.group("b", "web").to_string().contains("has other LUNs"));
    assert!(pair.cluster("a", &["move", "web", "a"]).expect_failure().contains("has other LUNs"));
    pair.cluster("b", &["reload"]).expect_success();
    pair.wait_for("web runs on its new LUN", |pair| {
        pair.starts().len() == 3 && pair.owner("a", "web").is_some()
    });

    pair.cluster("a", &["stop", "web"]).expect_success();
    reload(&pair, &second, "");
    pair.wait_for("web is gone", |pair| BOTH.iter().all(|node| pair.group(node, "web").is_null()));
    pair.wait_for("its sessions have ended", |pair| {
        !PROGRAMS.ctl(&pair.target, &["session", "list"]).to_string().contains(r#""group":"web""#)
    });
    assert_eq!(pair.starts().len(), 3);

    pair.node("a").kill();
    pair.wait_for("data still fails over", |pair| pair.owner("b", "data").as_deref() == Some("b"));
}

#[test]
fn resources_change_while_the_others_keep_running() {
    let mut pair = Pair::new();
    pair.start();
    let epoch = pair.group("a", "data")["epoch"].clone();
    // It comes first, so that the running resource gets another index.
    let extra = "[[group.resource]]\nname = \"extra\"\nrun = \"./run\"\nstop = \"touch stopped\"\nstop_timeout = \"3s\"\n";
    reload(&pair, "[[group.resource]]", &format!("{extra}[[group.resource]]"));
    wait_starts(&pair, &["a data/program", "a data/extra"]);

    let changed = extra.replace("touch stopped", "touch removed");
    reload(&pair, extra, &changed);
    wait_starts(&pair, &["a data/program", "a data/extra", "a data/extra"]);
    assert!(pair.folder.file("a/stopped").exists() && !pair.folder.file("a/removed").exists());

    reload(&pair, &changed, "");
    pair.wait_for("extra is gone", |pair| {
        pair.group("a", "data")["resources"].as_array().unwrap().len() == 1
    });
    assert!(pair.folder.file("a/removed").exists());
    assert_eq!((pair.starts().len(), &pair.group("a", "data")["epoch"]), (3, &epoch));
    pair.cluster("a", &["move", "data", "b"]).expect_success();
}

#[test]
fn file_that_is_invalid_or_needs_a_restart_is_refused_whole() {
    let mut pair = Pair::new();
    pair.start();
    pair.edit(&["a"], r#"name = "program""#, r#"name = "renamed""#);
    for (wrong, reason) in [("misses = 11", "`misses` needs a restart"), ("mises = 10", "mises")] {
        pair.edit(&["a"], "misses = 10", wrong);
        let refusal = pair.cluster("a", &["reload"]);
        assert!(refusal.code() == Some(1) && refusal.stderr.contains(reason), "{}", refusal.stderr);
        pair.edit(&["a"], wrong, "misses = 10");
    }
    assert_eq!(pair.group("a", "data")["resources"][0]["name"], "program");
    assert_eq!(pair.starts(), ["a data/program"]);
    pair.cluster("a", &["reload"]).expect_success();
    wait_starts(&pair, &["a data/program", "a data/renamed"]);
}

#[test]
fn renamed_group_waits_for_a_failed_stop_under_its_old_name() {
    let mut pair = Pair::new();
    pair.edit(
        BOTH,
        r#"run = ["./run"]"#,
        "start = \"echo $LUNKEEP_GROUP >> ../trace\"\nstop = \"test ! -e stuck\"",
    );
    pair.start();
    pair.folder.shell("touch a/stuck");
    pair.edit(BOTH, r#"name = "data""#, r#"name = "renamed""#);
    ["b", "a"].iter().for_each(|node| drop(pair.cluster(node, &["reload"]).expect_success()));
    pair.wait_for("the stop has failed", |pair| pair.group("a", "data")["state"] == "blocked");
    pair.wait_for("both nodes wait", |pair| {
        let shares = pair.group("b", "renamed")["nodes"].to_string();
        shares.matches("node a still runs data").count() == 2
    });
    assert!(pair.cluster("a", &["reload"]).expect_failure().contains("a failed stop on a blocks data"));
    assert_eq!(pair.starts(), ["data"]);

    pair.folder.shell("rm a/stuck");
    pair.cluster("a", &["start", "data", "--wait", "0"]).expect_success();
    wait_starts(&pair, &["data", "renamed"]);
}
