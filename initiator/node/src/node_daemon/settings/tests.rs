//! Configuration files, good and bad.

use std::path::Path;
use std::time::Duration;

use super::*;
use crate::node_daemon::agent::Operation;

fn read(path: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata").join(path)).unwrap()
}

const NODES: &str = r#"
cluster = "lab"
[[node]]
name = "a"
addresses = ["10.0.0.1:7410"]
[[node]]
name = "b"
addresses = ["10.0.0.2:7410"]
"#;
const LUN: &str = r#"lun = [{ url = "iscsi://10.0.0.9/iqn.2026-11.org.example:lab/0" }]"#;
const OTHER_URL: &str = r#"url = "iscsi://10.0.0.9/iqn.2026-11.org.example:lab/1""#;

fn good(more: &str) -> ClusterSettings {
    parse("/etc/lab.toml", &format!("{NODES}{more}")).unwrap_or_else(|error| panic!("{error}"))
}

#[test]
fn packaged_example_is_valid() {
    let folder = tempfile::tempdir().unwrap();
    let example = folder.path().join("cluster.toml");
    std::fs::write(&example, read("cluster.toml")).unwrap();
    std::fs::write(folder.path().join("cluster.secret"), "0123456789abcdef").unwrap();
    let (cluster, beta) = load(&example, Some("beta")).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(cluster.node("beta"), Some(beta));
    assert_eq!(cluster.nodes.len(), 3);
    assert!(cluster.nodes.values().all(|node| node.addresses.len() == 2), "two networks");
    let database = cluster.group("database").unwrap();
    assert_eq!(database.nodes.first(), cluster.node("alpha").as_ref());
    let order: Vec<_> = database.resources.iter().map(|it| (it.name.as_str(), &it.after[..])).collect();
    assert_eq!(
        order,
        [("device:data", &[][..]), ("files", &[0]), ("postgresql", &[0, 1]), ("address", &[0])]
    );
    let kinds: Vec<_> = database.resources.iter().map(ResourceSettings::on_expiry).collect();
    assert_eq!(kinds, [OnExpiry::Continue, OnExpiry::Continue, OnExpiry::Stop, OnExpiry::Stop]);
    assert_eq!(cluster.metrics(beta).unwrap().to_string(), "10.0.0.2:9261");
    assert!(cluster.groups.iter().all(|group| group.path_lost == PathLost::Redirect));
}

#[test]
fn defaults_are_as_documented() {
    let cluster =
        good(&format!("[[group]]\nname = \"g\"\n{LUN}\nresource = [{{ name = \"r\", run = \"serve\" }}]"));
    let seconds = Duration::from_secs;
    assert_eq!((cluster.heartbeat, cluster.misses), (Duration::from_millis(200), 5));
    assert_eq!((cluster.self_fence, cluster.join_wait), (seconds(3), seconds(5)));
    let group = &cluster.groups[0];
    assert_eq!((group.failback, group.isolated, group.restarts), (Failback::Never, Isolated::Run, 3));
    assert_eq!(
        (group.restart_window, group.retry_after, group.path_wait),
        (seconds(600), seconds(60), seconds(10))
    );
    assert_eq!((group.nodes.len(), group.luns[0].name.as_str()), (2, "0"));
    assert_eq!(group.path_lost, PathLost::Move, "redirection needs a secret");
    let resource = &group.resources[0];
    assert_eq!(resource.start, Start::Process(vec!["/bin/sh".into(), "-c".into(), "serve".into()]));
    assert_eq!(
        (resource.timeout(Operation::Start), resource.timeout(Operation::Stop), resource.interval),
        (seconds(60), seconds(20), seconds(10))
    );
}

#[test]
fn groups_without_a_node_list_are_spread_across_nodes() {
    let names = (0..40).map(|n| {
        let lun = LUN.replace("lab/0", &format!("lab/{n}"));
        format!("[[group]]\nname = \"g{n}\"\n{lun}\n")
    });
    let cluster = good(&names.collect::<String>());
    let first = cluster.groups.iter().filter(|group| group.nodes[0].number() == 1).count();
    assert!((10..=30).contains(&first), "{first} of 40 begin with the first of two nodes");
}

#[test]
fn errors_give_position_and_advice() {
    let group = |keys: &str| format!("{NODES}[[group]]\nname = \"g\"\n{LUN}\n{keys}\n");
    let resource = |keys: &str| group(&format!("[[group.resource]]\nname = \"r\"\n{keys}"));
    let cases = [
        (String::new(), "missing field `cluster`"),
        ("cluster = \"x\"\n".into(), "there is no [[node]]"),
        (NODES.replace("name = \"b\"", "name = \"a\""), "lab.toml:7:8: another node has this name"),
        (NODES.replace("10.0.0.2:7410", "b"), "is not an IP address with a port"),
        (NODES.replace("10.0.0.2:7410", "10.0.0.1:7410"), "this address appears twice"),
        (
            NODES.replace("[\"10.0.0.2:7410\"]", "[\"10.0.0.2:7410\", \"10.1.0.2:7410\"]"),
            "the same number of addresses",
        ),
        (NODES.replace("cluster = \"lab\"", "cluster = \"my lab\""), "invalid name \"my lab\""),
        (NODES.replace("name = \"a\"", "name = \"a\"\nid = 4096"), "at most 4095"),
        (NODES.replace("name = \"a\"", "name = \"a\"\nid = 2"), "two nodes with number 2"),
        (format!("self_fence = \"5\"\n{NODES}"), "invalid duration \"5\""),
        (format!("self_fence = \"10ms\"\n{NODES}"), "expected a duration from 500ms to 1h"),
        (format!("heartbeats = \"1s\"\n{NODES}"), "did you mean `heartbeat`?"),
        (format!("{NODES}[[group]]\nname = \"g\"\n"), "this group has no LUN"),
        (format!("{NODES}[group]\nname = \"g\"\n"), "begin each entry with [[group]], in double brackets"),
        (format!("{NODES}[[group]]\nname = \"g\"\n{}", LUN.replace(['[', ']'], "")), "write lun = [{ ... }]"),
        (format!("group = [\"g\"]\n{NODES}"), "key `group` is a list of tables"),
        (group("nodes = [\"a\", \"bb\"]"), "there is no node \"bb\""),
        (group("nodes = []"), "no node may run this group"),
        (group("failback = \"soon\""), "write \"never\" or \"immediate\""),
        (group("isolated = \"pray\""), "write \"run\" or \"stop\""),
        (group("path_lost = \"wait\""), "write \"redirect\" or \"move\""),
        (group("path_lost = \"redirect\""), "requires a cluster secret"),
        (group("nodes_at_once = 0"), "expected a number from 1 to 64"),
        (group("nodes_at_once = 2\nfailback = \"10m\""), "cannot fail back"),
        (group("nodes_at_once = 2\npath_lost = \"redirect\""), "cannot be redirected"),
        (group("restarts = 2000"), "expected a number from 0 to 1000"),
        (group("preferred = \"a\""), "`nodes` is in the order of preference"),
        (group("").replace("lab/0", "lab/0?target_user=t"), "arguments after a ? are not supported"),
        (group("").replace("iscsi://", "http://"), "not of the form iscsi://"),
        (group("").replace("10.0.0.9", "me%secret@10.0.0.9"), "secrets are not allowed in this file"),
        (group("").replace("10.0.0.9", "me:secret@10.0.0.9"), "contains a colon as `user`"),
        (group("").replace("10.0.0.9", "iqn.2026-11.org:a:secret!@10.0.0.9"), "as the CHAP user"),
        (group("").replace("10.0.0.9", "me@10.0.0.9"), "CHAP needs a `user` and a `secret_file`"),
        (format!("{}[[group]]\nname = \"h\"\n{LUN}\n", group("")), "group \"g\" has this LUN already"),
        (
            format!("{}[[group]]\nname = \"h\"\n{}\n", group(""), LUN.replace("10.0.0.9", "10.1.0.9")),
            "group \"g\" has this LUN already",
        ),
        (
            format!("{}[[coordinator]]\n{}\n", group(""), LUN.replace("lun = [{ ", "").replace(" }]", "")),
            "\"g\" has this LUN already",
        ),
        (
            group("").replace(" }]", &format!(", name = \"log-1\" }}, {{ name = \"LOG_1\", {OTHER_URL} }}]")),
            "NBD_SOCKET_LOG_1",
        ),
        (group("").replace(" }]", &format!(" }}, {{ name = \"0\", {OTHER_URL} }}]")), "NBD_SOCKET_0"),
        (
            NODES.replace("10.0.0.2:7410", "10.0.0.2:0"),
            "lab.toml:8:14: other nodes cannot reach this one at 10.0.0.2:0",
        ),
        (NODES.replace("10.0.0.2:7410", "[::]:7410"), "other nodes cannot reach this one at [::]:7410"),
        (
            (0..7).fold(NODES.to_owned(), |text, lun| {
                text + &format!("[[coordinator]]\n{}\n", OTHER_URL.replace("lab/1", &format!("lab/{lun}")))
            }),
            "must be one, three or five",
        ),
        (resource(""), "this resource does nothing"),
        (resource("run = \"x\"\nstart = \"y\""), "`run` and `start` are both set"),
        (resource("ocf = \"IPaddr2\""), "write PROVIDER:TYPE"),
        (resource("ocf = \"heartbeat:../x\""), "invalid OCF agent name"),
        (resource("ocf = \"a:b\"\nsystemd = \"c\""), "`ocf` and `systemd` are both set"),
        (resource("ocf = \"a:b\"\nstop = \"x\""), "has no commands of its own"),
        (resource("ocf = \"a:b\"\nparams = { ip = [] }"), "a string, an integer or a boolean"),
        (resource("systemd = \"*.service\""), "invalid systemd unit name"),
        (resource("systemd = \"a.service\"\nuser = \"u\""), "set it in the unit file"),
        (resource("run = \"x\"\nparams = { a = 1 }"), "only OCF agents have `params`"),
        (resource("run = \"x\"\nenv = { \"A=B\" = 1 }"), "invalid environment variable"),
        (resource("run = \"x\"\nuser = \"\""), "the value is empty"),
        (resource("run = \"x\"\non_stop_failure = \"ignore\""), "write \"block\" or \"move\""),
        (resource("run = []"), "the command is empty"),
        (resource("run = 5"), "a shell command line, or a list"),
        (resource("run = \"x\"\nafter = [\"r\"]"), "this resource depends on itself"),
        (resource("run = \"x\"\nafter = [\"s\"]"), "there is no resource \"s\""),
        (resource("command = \"x\""), "the key is `run` for a long-running process"),
    ];
    for (text, expected) in cases {
        let error = parse("lab.toml", &text).expect_err(expected).to_string();
        assert!(error.contains(expected), "expected {expected:?} in\n{error}");
        assert!(!error.contains("secret@"), "{error}");
    }
}

#[test]
fn iqn_can_be_chap_user_in_url() {
    let lun =
        LUN.replace("10.0.0.9", "iqn.2026-11.org:node1@10.0.0.9").replace(" }", ", secret_file = \"chap\" }");
    let cluster = good(&format!("[[group]]\nname = \"g\"\n{lun}\n"));
    assert_eq!(cluster.groups[0].luns[0].url.user.as_deref(), Some("iqn.2026-11.org:node1"));
}

#[test]
fn secret_files_are_checked() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("lab.toml");
    let write = |name: &str, content: &[u8]| std::fs::write(folder.path().join(name), content).unwrap();
    let lun = LUN.replace("10.0.0.9", "me@10.0.0.9").replace(" }", ", secret_file = \"chap\" }");
    let group = format!("[[group]]\nname = \"g\"\nnodes = [\"a\"]\n{lun}\n");
    write("lab.toml", format!("secret_file = \"common\"{NODES}{group}").as_bytes());
    let problems = |node| load(&path, Some(node)).err().map(|error| error.to_string()).unwrap_or_default();

    let missing = problems("a");
    for words in
        ["lab.toml:1:15: cannot read the secret file", "copy it to every node", "/chap: No such file"]
    {
        assert!(missing.contains(words), "expected {words:?} in\n{missing}");
    }
    write("chap", b"\n");
    assert!(problems("a").contains("the first line, which is the secret, is empty"));
    assert!(!problems("b").contains("chap"), "b may not run the group");
    write("chap", b"secret of the user\n");
    for (content, problem) in [
        (&b""[..], Some("has 0 bytes; it needs at least 16")),
        (b"0123456789abcde\n", Some("has 15 bytes")),
        (b"0123456789abcdef\n", None),
        (b"\xff\x000123456789abcdef", None),
    ] {
        write("common", content);
        assert_eq!(problems("a").is_empty(), problem.is_none(), "{}", problems("a"));
        assert!(problems("a").contains(problem.unwrap_or_default()), "{}", problems("a"));
    }
}

#[test]
fn portals_must_be_valid_and_for_a_configured_target() {
    let with = |table: &str| {
        let text = format!("{NODES}[[group]]\nname = \"g\"\n{LUN}\n[portals]\n{table}\n");
        parse("x", &text).map(drop).map_err(|error| error.to_string())
    };
    assert_eq!(with(r#""iqn.2026-11.org.example:lab" = ["10.0.1.9", "[fe80::1]:3261"]"#), Ok(()));
    for (table, message) in [
        (r#""iqn.2026-11.org.example:other" = ["10.0.1.9"]"#, "no group has a LUN at this target"),
        (r#""iqn.2026-11.org.example:lab" = ["10.0.1.9:x"]"#, "is not host[:port]"),
        (r#""iqn.2026-11.org.example:lab" = "10.0.1.9""#, "iqn.2026-11.org.example:lab"),
    ] {
        assert!(with(table).is_err_and(|error| error.contains(message)), "{:?}", with(table));
    }
}

#[test]
fn invalid_metrics_address_or_quorum_setting_is_rejected() {
    for (from, to, message) in [
        ("10.0.0.1:9261", "9261", "invalid listen address"),
        ("10.0.0.1:9261", "10.0.0.1:0", "invalid listen address"),
        ("after = [\"files\"]", "after = [\"address\"]", "nothing may come after"),
        ("name = \"database\"", "name = \"database\"\nnodes_at_once = 2", "`needs_quorum` does not apply"),
    ] {
        let text = read("cluster.toml") + "needs_quorum = true\n";
        let error = parse("x", &text.replace(from, to)).unwrap_err();
        assert!(error.to_string().contains(message), "{to}: {error}");
    }
}

#[test]
fn resource_keys_override_the_groups_allow_overlap() {
    for (keys, expected) in [
        ("run = 'x'", OnExpiry::Continue),
        ("run = 'x', allow_overlap = false", OnExpiry::Suspend),
        ("run = 'x', stop = 'y', allow_overlap = false", OnExpiry::Stop),
        ("start = 'x', allow_overlap = false", OnExpiry::Suspend),
        ("start = 'x', stop = 'y', allow_overlap = false", OnExpiry::Stop),
        ("systemd = 'x.service', allow_overlap = false", OnExpiry::Stop),
        ("run = 'x', needs_quorum = true", OnExpiry::Stop),
    ] {
        let text = format!(
            "{NODES}\n[[group]]\nname = 'g'\nallow_overlap = true\nresource = [{{ name = 'r', {keys} }}]\n\
             lun = [{{ url = 'iscsi://10.0.0.9/iqn.2026-11.org.example:t/0' }}]"
        );
        assert_eq!(parse("x", &text).unwrap().groups[0].resources[0].on_expiry(), expected, "{keys}");
    }
}

#[test]
fn truncated_files_do_not_panic() {
    let text = read("cluster.toml");
    for end in (0..text.len()).filter(|&end| text.is_char_boundary(end)) {
        for text in [&text[..end], &text[end..]] {
            if let Err(error) = parse("x", text) {
                assert!(!error.to_string().is_empty());
            }
        }
    }
}
