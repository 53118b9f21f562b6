//! Breaks each prerequisite of a takeover, reads the prediction, and confirms it by killing the owner.

use std::collections::BTreeSet;
use std::num::NonZeroU16;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use lunkeep_initiator::cluster::keys::NodeId;
use lunkeep_initiator::cluster::membership::Record;
use lunkeep_tests::http::Door;
use lunkeep_tests::loopback::own_address;
use lunkeep_tests::target::Target;
use serde_json::{Value, json};

use super::fixture::PROGRAMS;
use super::pair::{LUNS, Pair};

/// The time within which the status must show a fault.
const NOTICE: Duration = Duration::from_secs(10);

/// Several times as long as a takeover.
const NO_TAKEOVER: Duration = Duration::from_secs(5);

const BOTH: &[&str] = &["a", "b"];

struct Case {
    /// Runs before the nodes start.
    prepare: fn(&Pair),
    /// Runs while the group is online on a.
    change: fn(&mut Pair),
    /// A text in the output of `cluster status`.
    shown: &'static str,
    survives: bool,
}

const BROKEN: Case = Case { prepare: |_| {}, change: |_| {}, shown: "", survives: false };
const SOUND: Case = Case { shown: "data: ready to fail over to b", survives: true, ..BROKEN };

/// Makes each row a test, so that the rows run side by side.
macro_rules! cases {
    ($($name:ident: $case:expr,)*) => {$(
        #[test]
        fn $name() {
            confirm(&$case);
        }
    )*};
}

cases! {
    sound_cluster_survives: SOUND,
    no_coordinator: Case {
        prepare: |pair| pair.edit(BOTH, "coordinator = ", "# "),
        shown: "add a `[[coordinator]]`",
        ..BROKEN
    },
    missing_coordinator: Case { prepare: |pair| use_coordinators(pair, &[9]), shown: "has no such LUN", ..BROKEN },
    read_only_coordinator: Case { prepare: |pair| use_coordinators(pair, &[LUNS - 1]), shown: "it is read-only", ..BROKEN },
    reserved_coordinator: Case { change: reserve_coordinator, shown: "it is reserved", ..BROKEN },
    coordinator_freed_as_advised_survives: Case {
        change: |pair| {
            reserve_coordinator(pair);
            let status = wait_shown(pair, "it is reserved");
            let advice = status.split('`').find_map(|text| text.strip_prefix("lunkeep-initiator ")).unwrap();
            pair.folder.shell(&format!("XDG_STATE_HOME=$PWD {} {advice}", PROGRAMS.initiator));
        },
        ..SOUND
    },
    coordinator_of_another_cluster: Case {
        prepare: |pair| {
            let nodes = [NodeId::new(1).unwrap()].into();
            overwrite_coordinator(pair, &Record { cluster: NonZeroU16::MIN, epoch: 1, nodes }.encode(512));
        },
        shown: "it belongs to another cluster",
        ..BROKEN
    },
    coordinator_with_data: Case {
        prepare: |pair| overwrite_coordinator(pair, &[7; 512]),
        shown: "it holds other data",
        ..BROKEN
    },
    unreachable_coordinator: Case {
        prepare: |pair| use_relay(pair, "b", 1),
        change: |pair| pair.relay.silence(),
        shown: "b cannot use coordinator",
        ..BROKEN
    },
    coordinator_that_only_the_owner_misses_survives: Case {
        prepare: |pair| use_relay(pair, "a", 1),
        change: |pair| pair.relay.cut(),
        shown: "warning: a cannot use coordinator",
        ..SOUND
    },
    two_of_three_coordinators_survive: Case {
        prepare: |pair| use_coordinators(pair, &[1, 2, 9]),
        shown: "warning: b cannot use coordinator",
        ..SOUND
    },
    one_of_three_coordinators: Case { prepare: |pair| use_coordinators(pair, &[1, 8, 9]), shown: "has no such LUN", ..BROKEN },
    peer_with_another_coordinator: Case {
        prepare: |pair| pair.edit(&["b"], &pair.target.url(1), &pair.target.url(2)),
        shown: "b and a have different disks as coordinator",
        ..BROKEN
    },
    peer_with_two_of_the_three_coordinators_survives: Case {
        prepare: |pair| {
            use_coordinators(pair, &[1, 2, 3]);
            pair.edit(&["b"], &pair.target.url(1), &pair.target.url(LUNS - 1));
        },
        shown: "warning: a and b have different disks as coordinator",
        ..SOUND
    },
    unreachable_lun: Case {
        prepare: |pair| use_relay(pair, "b", 0),
        change: |pair| pair.relay.cut(),
        shown: "b cannot claim data",
        ..BROKEN
    },
    removed_lun: Case {
        change: |pair| {
            lead_b_to_a_copy(pair);
            wait_shown(pair, SOUND.shown);
            PROGRAMS.ctl(pair.other.as_ref().unwrap(), &["lun", "remove", "0"]);
        },
        shown: "  b cannot ",
        ..BROKEN
    },
    lun_reserved_outside_the_cluster: Case {
        change: |pair| {
            lead_b_to_a_copy(pair);
            let url = pair.other.as_ref().unwrap().url(0);
            PROGRAMS.initiator_in(&pair.folder, &["pr", "register", &url, "--key", "7"]).expect_success();
            let reserve = ["pr", "reserve", &url, "--key", "7", "--type", "write-exclusive"];
            PROGRAMS.initiator_in(&pair.folder, &reserve).expect_success();
        },
        shown: "is reserved outside this cluster",
        ..BROKEN
    },
    missing_program: Case {
        change: |pair| pair.folder.shell("rm b/run"),
        shown: "./run is missing or not executable",
        ..BROKEN
    },
    missing_agent: Case {
        change: |pair| reload_b(pair, r#"run = ["./run"]"#, r#"ocf = "missing:Agent""#),
        shown: "missing/Agent is missing",
        ..BROKEN
    },
    drained_peer: Case {
        change: |pair| drop(pair.cluster("a", &["drain", "b"]).expect_success()),
        shown: "cluster undrain b",
        ..BROKEN
    },
    peer_without_the_group: Case {
        change: |pair| reload_b(pair, r#"nodes = ["a", "b"]"#, r#"nodes = ["a"]"#),
        shown: "b lacks the group",
        ..BROKEN
    },
    peer_with_another_lun: Case {
        change: |pair| reload_b(pair, r#"/0" }]"#, r#"/2" }]"#),
        shown: "node a has other LUNs for data",
        ..BROKEN
    },
    peer_with_another_setting_survives: Case {
        change: |pair| reload_b(pair, "[[group]]", "[[group]]\nrestarts = 1"),
        shown: "warning: b has another configuration",
        ..SOUND
    },
    peer_with_another_node_list: Case {
        change: |pair| {
            pair.node("b").kill();
            pair.edit(&["b"], "node = [", r#"node = [{ name = "c", id = 3, addresses = ["127.0.0.1:1"] }, "#);
            pair.edit(&["b"], r#"name = "a","#, r#"name = "a", id = 1,"#);
            pair.edit(&["b"], r#"name = "b","#, r#"name = "b", id = 2,"#);
            pair.boot("b");
            wait_shown(pair, "b     excluded");
        },
        shown: "b has another node list",
        ..BROKEN
    },
}

fn confirm(case: &Case) {
    let mut pair = Pair::new();
    (case.prepare)(&pair);
    pair.start();
    (case.change)(&mut pair);
    wait_shown(&pair, case.shown);
    wait_shown(&pair, if case.survives { SOUND.shown } else { "data: NOT ready to fail over" });
    assert_eq!(pair.starts(), ["a data/program"], "the group was disturbed");

    pair.node("a").kill();
    let has_taken_over = |pair: &Pair| pair.starts().contains(&"b data/program".to_owned());
    if case.survives {
        pair.wait_for("b takes over", has_taken_over);
    } else {
        assert!(!pair.holds_within(NO_TAKEOVER, has_taken_over), "{}", pair.diagnostics());
    }
}

/// Waits until the status on a has `text`, and returns it.
#[track_caller]
pub(super) fn wait_shown(pair: &Pair, text: &str) -> String {
    let mut status = String::new();
    let is_shown = pair.holds_within(NOTICE, |pair| {
        status = pair.cluster("a", &["status"]).stdout;
        status.contains(text)
    });
    assert!(is_shown, "the status lacks `{text}`\n{}", pair.diagnostics());
    status
}

fn use_coordinators(pair: &Pair, luns: &[usize]) {
    let url = pair.target.url(1);
    let urls: Vec<_> = luns.iter().map(|lun| format!("{}/{lun}", url.strip_suffix("/1").unwrap())).collect();
    pair.edit(BOTH, &url, &urls.join(r#"" }, { url = ""#));
}

fn use_relay(pair: &Pair, node: &str, lun: usize) {
    let url = pair.target.url(lun);
    pair.edit(
        &[node],
        &url,
        &url.replace(&pair.target.portal().to_string(), &pair.relay.portal().to_string()),
    );
}

/// Lets b find the group's LUN at a target of its own, so that a fault there spares a.
fn lead_b_to_a_copy(pair: &mut Pair) {
    let disk = |number| ["--disk".to_owned(), pair.folder.name(&format!("copy{number}.raw,size=16M"))];
    let arguments = (0..2).flat_map(disk).chain(["--iqn".to_owned(), pair.target.iqn()]);
    let copy = Target::serve(PROGRAMS, arguments);
    reload_b(pair, &pair.target.url(0), &copy.url(0));
    pair.wait_for("b logs in", |_| {
        PROGRAMS.ctl(&copy, &["session", "list"]).to_string().contains(r#""node":"b""#)
    });
    pair.other = Some(copy);
}

fn overwrite_coordinator(pair: &Pair, block: &[u8]) {
    std::fs::File::options()
        .write(true)
        .open(pair.folder.file("1.raw"))
        .unwrap()
        .write_all_at(block, 0)
        .unwrap();
}

fn reserve_coordinator(pair: &mut Pair) {
    PROGRAMS
        .initiator(["claim", &pair.target.url(1), "--state", &pair.folder.name("initiator"), "--", "true"])
        .expect_success();
}

fn reload_b(pair: &Pair, from: &str, to: &str) {
    pair.edit(&["b"], from, to);
    pair.cluster("b", &["reload"]).expect_success();
}

/// Runs `cluster check --json`, and returns its exit code and report.
fn check(pair: &Pair, more: &[&str]) -> (Option<i32>, Value) {
    let outcome =
        PROGRAMS.initiator([&["cluster", "--config", &pair.file("a"), "check", "--json"], more].concat());
    (outcome.code(), serde_json::from_str(&outcome.stdout).unwrap())
}

#[test]
fn check_log_and_metrics_follow_a_fault_and_change_nothing() {
    let mut pair = Pair::new();
    let metrics = own_address();
    pair.edit(BOTH, r#"name = "a","#, &format!(r#"name = "a", metrics = "{metrics}","#));
    pair.start();
    let page = || Door::Web(metrics, None).ask("GET", "/metrics", None).body;
    // The output has PRGENERATION, which counts every registration.
    let keys = |pair: &Pair| {
        [0, 1].map(|lun| {
            PROGRAMS
                .initiator_in(&pair.folder, &["pr", "keys", &pair.target.url(lun), "--json"])
                .expect_success()
        })
    };
    let before = keys(&pair);
    pair.node("a").wait_for_log("data: ready to fail over to b");
    let (code, report) = check(&pair, &[]);
    assert_eq!((code, &report["groups"][0]["failover"]["successors"]), (Some(0), &json!(["b"])), "{report}");
    assert!(page().contains("group_failover_ready{group=\"data\"} 1"));

    pair.folder.shell("chmod -x b/run");
    assert!(pair.node("a").wait_for_log("data: NOT ready to fail over: b cannot run data").contains("WARN"));
    let (code, report) = check(&pair, &[]);
    assert_eq!((code, &report["groups"][0]["failover"]["state"]), (Some(1), &json!("not_ready")), "{report}");
    assert!(
        page().contains("group_failover_ready{group=\"data\"} 0")
            && page().contains("node_ready{node=\"b\"} 0")
    );
    assert_eq!((keys(&pair), pair.starts()), (before, vec!["a data/program".to_owned()]));

    let list = PROGRAMS.ctl(&pair.target, &["session", "list"]);
    let aliases = list["sessions"]
        .as_array()
        .unwrap()
        .iter()
        .map(|session| (session["group"].as_str(), session["node"].as_str()));
    let aliases: BTreeSet<_> = aliases.collect();
    assert_eq!(
        aliases,
        [(None, Some("a")), (None, Some("b")), (Some("data"), Some("a")), (Some("data"), Some("b"))].into()
    );
}

#[test]
fn check_with_move_finds_what_only_a_start_shows_and_returns_the_group() {
    let mut pair = Pair::new();
    pair.edit(BOTH, "[[group]]", "[[group]]\nrestarts = 0");
    pair.edit(
        BOTH,
        r#"run = ["./run"]"#,
        "run = [\"./run\"]\n[[group.resource]]\nname = \"setup\"\nstart = \"test ! -e broken\"",
    );
    pair.start();
    let (code, report) = check(&pair, &["--move"]);
    let moves = json!([{ "group": "data", "node": "b", "error": null }, { "group": "data", "node": "a", "error": null }]);
    assert_eq!((code, &report["moves"]), (Some(0), &moves), "{report}");

    pair.folder.shell("touch b/broken");
    assert_eq!(check(&pair, &[]).0, Some(0));
    let (code, report) = check(&pair, &["--move"]);
    assert_eq!(code, Some(1), "{report}");
    assert!(report["moves"][0]["error"].as_str().unwrap().contains("b: failed"), "{report}");
    let group = pair.group("a", "data");
    assert_eq!(
        [&group["state"], &group["node"], &group["moved_to"]],
        [&json!("online"), &json!("a"), &Value::Null]
    );
}
