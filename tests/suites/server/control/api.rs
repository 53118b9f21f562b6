//! The control API against its OpenAPI document: responses, errors, the TCP listener, metrics and events.

use std::io::Write;
use std::net::TcpStream;

use lunkeep_tests::http::{Door, Reply, conforms};
use lunkeep_tests::served::Served;
use lunkeep_tests::wire::Peer;

use super::*;

const TOKEN: &str = "a-token-for-tests-only";
const IQN: &str = "iqn.2026-11.org.example:api";
const GOOD: u8 = 0;
const READ_TOKEN: &str = "a-token-that-only-reads";

/// Starts a server with a TCP listener.
fn serve() -> Served {
    let folder = Folder::new();
    folder.write("token", format!("{TOKEN}\n"));
    folder.write("read-token", READ_TOKEN);
    let config = format!(
        "faults = true\nstate = \"state\"\n[web]\nlisten = \"127.0.0.1:0\"\ntoken_file = \"token\"\n\
         read_token_file = \"read-token\"\n[[portal]]\n\
         listen = \"127.0.0.1:0\"\n[[target]]\nname = \"{IQN}\"\nlun = [{{ path = \"a.vhdx\", size = \"8M\" }}, \
         {{ path = \"b.raw\", size = \"1M\", removable = true }}]\n"
    );
    Served::configured(PROGRAMS, folder, &config)
}

fn login(served: &Served, isid: u16) -> Peer {
    let mut peer = Peer::login(served.target.portal(), IQN, isid);
    assert!(peer.is_ready(0) && peer.is_ready(1));
    peer
}

fn local(served: &Served) -> Door<'_> {
    Door::Socket(served.target.socket())
}

fn remote(served: &Served) -> Door<'_> {
    Door::Web(served.target.web(), Some(TOKEN))
}

#[test]
fn read_only_token_cannot_make_changes() {
    let served = serve();
    let reader = Door::Web(served.target.web(), Some(READ_TOKEN));
    for path in ["/metrics", "/v1/status", "/v1/sessions", "/v1/reservations", "/v1/events", "/v1/snapshots"]
    {
        assert_eq!(reader.ask("GET", path, None).status, 200, "{path}");
    }
    assert_eq!(reader.ask("GET", "/v1/sessions/trace?session=1", None).status, 403);
    let api = reader.ask("GET", "/openapi.json", None).json();
    let changes =
        api["paths"].as_object().unwrap().iter().filter(|(_, methods)| methods.get("post").is_some());
    let statuses: Vec<_> = changes.map(|(path, _)| reader.ask("POST", path, Some("{}")).status).collect();
    assert!(statuses.len() > 20 && statuses.iter().all(|status| *status == 403), "{statuses:?}");
}

#[test]
fn post_is_logged_with_client_address_body_and_status() {
    let served = serve();
    for outcome in [200, 404] {
        assert_eq!(remote(&served).ask("POST", "/v1/luns/remove", Some(r#"{"lun": "1"}"#)).status, outcome);
        served
            .target
            .wait_for_log(&format!(r#"path="/v1/luns/remove" request={{"lun":"1"}} outcome={outcome}"#));
    }
    assert!(served.target.log().contains("control interface peer=127.0.0.1:"));
}

#[test]
fn reload_applies_token_and_discovery_users() {
    let served = serve();
    let finder = served.folder.write("finder.secret", "a secret for finding");
    let portal = served.target.portal().to_string();
    let login = ["--chap-user", "finder", "--chap-secret-file", finder.to_str().unwrap()];
    let discover = |more: &[&str]| {
        PROGRAMS.initiator_in(&served.folder, &[&["discover", &portal], more].concat()).code()
    };
    let status = |token| Door::Web(served.target.web(), Some(token)).ask("GET", "/v1/status", None).status;
    assert_eq!((status(TOKEN), discover(&[])), (200, Some(0)));

    served.folder.write("token", "the-next-token-for-tests");
    assert_eq!(served.ctl("reload --check")["changed"], serde_json::json!(["[web]"]));
    assert_eq!(status(TOKEN), 200, "only looked");
    served.ctl("reload");
    assert_eq!((status(TOKEN), status("the-next-token-for-tests")), (401, 200));

    let config = served.folder.name("lab.toml");
    let text = std::fs::read_to_string(&config).unwrap();
    let users = "[discovery]\nchap = [{ user = \"finder\", secret_file = \"finder.secret\" }]\n";
    std::fs::write(&config, format!("{text}{users}")).unwrap();
    assert_eq!(served.ctl("reload")["changed"], serde_json::json!(["[discovery]"]));
    assert_eq!((discover(&[]), discover(&login)), (Some(4), Some(0)));
    served.target.stop();
}

/// PERSISTENT RESERVE OUT with a service action, type, key and service action key.
fn reserve(peer: &mut Peer, lun: u8, action: u8, kind: u8, key: u64, new: u64) -> u8 {
    let mut list = [0; 24];
    list[..8].copy_from_slice(&key.to_be_bytes());
    list[8..16].copy_from_slice(&new.to_be_bytes());
    peer.command_out(lun, &[0x5f, action, kind, 0, 0, 0, 0, 0, 24, 0], &list).status
}

fn openapi_document() -> Value {
    let text = include_str!("../../../../docs/openapi.json");
    serde_json::from_str(text).unwrap()
}

/// Asserts that the response's status and body match the OpenAPI document.
#[track_caller]
fn assert_matches_openapi(method: &str, path: &str, reply: &Reply) {
    let document = openapi_document();
    let (bare, method) = (path.split('?').next().unwrap(), method.to_lowercase());
    let operation = &document["paths"][bare][method.as_str()];
    let answer = &operation["responses"][reply.status.to_string()];
    assert!(answer.is_object(), "{method} {path}: {} is not described: {}", reply.status, reply.body);
    let schema = &answer["content"]["application/json"]["schema"];
    conforms(&document, schema, &reply.json()).unwrap_or_else(|error| panic!("{method} {path}: {error}"));
}

#[test]
fn every_route_matches_openapi() {
    let served = serve();
    let mut peer = login(&served, 1);
    assert_eq!(reserve(&mut peer, 0, 0, 0, 0, 0xabc), GOOD, "REGISTER");
    assert_eq!(reserve(&mut peer, 0, 1, 5, 0xabc, 0), GOOD, "RESERVE");
    let more = served.folder.name("c.raw");
    let name = "iqn.2026-11.org.example:more";
    let questions: Vec<(&str, String, Value)> = vec![
        ("GET", "/health".into(), Value::Null),
        ("GET", "/v1/status".into(), Value::Null),
        ("GET", "/v1/sessions".into(), Value::Null),
        ("GET", "/v1/sessions/trace?session=1&wait=0&data=true".into(), Value::Null),
        ("GET", "/v1/reservations".into(), Value::Null),
        ("GET", "/v1/connections".into(), Value::Null),
        (
            "POST",
            "/v1/access".into(),
            serde_json::json!({"others": "allow", "set_initiators": [{"from": ["::1"], "luns": []}]}),
        ),
        ("GET", "/v1/access".into(), Value::Null),
        ("POST", "/v1/targets/login".into(), serde_json::json!({"login": {"preset": "lio"}})),
        ("GET", "/v1/targets/login".into(), Value::Null),
        ("GET", format!("/v1/reservations?lun={IQN}/0"), Value::Null),
        ("GET", "/v1/reservations/history?lun=0&limit=5".into(), Value::Null),
        ("POST", "/v1/reservations/clear".into(), serde_json::json!({"lun": "0", "force": true})),
        ("GET", "/v1/events?after=0&wait=1&limit=9".into(), Value::Null),
        ("POST", "/v1/luns".into(), serde_json::json!({"path": more, "size": 1 << 20, "number": 7})),
        ("POST", "/v1/luns/grow".into(), serde_json::json!({"lun": "7", "size": 2 << 20})),
        ("POST", "/v1/luns/limit".into(), serde_json::json!({"lun": "7", "iops": 100})),
        ("POST", "/v1/luns/update".into(), serde_json::json!({"lun": "7", "vendor": "OTHER"})),
        ("POST", "/v1/luns/remove".into(), serde_json::json!({"lun": "7"})),
        (
            "POST",
            "/v1/luns/clone".into(),
            serde_json::json!({"lun": {"path": served.folder.name("copy.raw"), "from": more, "number": 8}, "count": 1}),
        ),
        ("POST", "/v1/luns/remove".into(), serde_json::json!({"lun": "8"})),
        ("POST", "/v1/luns/snapshot".into(), serde_json::json!({"lun": "0", "name": "one"})),
        ("POST", "/v1/luns/reset".into(), serde_json::json!({"lun": "0", "force": true})),
        ("POST", "/v1/luns/reopen".into(), serde_json::json!({"lun": "0", "force": true})),
        ("POST", "/v1/luns/clear-loss".into(), serde_json::json!({"lun": "0"})),
        ("POST", "/v1/luns/eject".into(), serde_json::json!({"lun": "1"})),
        ("POST", "/v1/luns/insert".into(), serde_json::json!({"lun": "1"})),
        ("POST", "/v1/targets".into(), serde_json::json!({"name": name, "luns": [{"path": more}]})),
        (
            "POST",
            "/v1/targets/redirect".into(),
            serde_json::json!({"name": name, "redirect": {"to": "127.0.0.1:1"}}),
        ),
        ("POST", "/v1/targets/redirect".into(), serde_json::json!({"name": name})),
        (
            "POST",
            "/v1/snapshots/revert".into(),
            serde_json::json!({"target": IQN, "force": true, "partial": true}),
        ),
        ("POST", "/v1/snapshots/delete".into(), serde_json::json!({"target": IQN, "name": "one"})),
        ("POST", "/v1/luns/remove".into(), serde_json::json!({"lun": format!("{name}/0")})),
        (
            "POST",
            "/v1/luns".into(),
            serde_json::json!({"target": name, "path": served.folder.name("d.vhd"), "size": 1 << 20}),
        ),
        ("POST", "/v1/snapshots".into(), serde_json::json!({"target": name})),
        ("GET", "/v1/snapshots".into(), Value::Null),
        ("GET", format!("/v1/users?target={name}&snapshot=1"), Value::Null),
        (
            "POST",
            "/v1/luns".into(),
            serde_json::json!({"target": name, "path": served.folder.name("e.vhd"), "from": served.folder.name("d.1.vhd"), "number": 9}),
        ),
        ("GET", "/v1/luns".into(), Value::Null),
        ("GET", "/v1/targets".into(), Value::Null),
        ("GET", "/v1/backups/disks".into(), Value::Null),
        ("POST", "/v1/luns/detach".into(), serde_json::json!({"lun": format!("{name}/9")})),
        (
            "POST",
            "/v1/luns/convert".into(),
            serde_json::json!({"lun": format!("{name}/9"), "path": served.folder.name("converted.vhdx")}),
        ),
        (
            "POST",
            "/v1/luns/rename".into(),
            serde_json::json!({"lun": format!("{name}/9"), "path": served.folder.name("renamed.vhdx")}),
        ),
        ("POST", "/v1/luns/delete".into(), serde_json::json!({"lun": format!("{name}/9"), "force": true})),
        ("POST", "/v1/targets/remove".into(), serde_json::json!({"name": name, "within": 0})),
        ("POST", "/v1/reload".into(), serde_json::json!({"check": true})),
        ("GET", "/v1/save".into(), Value::Null),
        ("POST", "/v1/save".into(), serde_json::json!({})),
        ("GET", "/v1/gateways".into(), Value::Null),
        ("GET", "/v1/faults".into(), Value::Null),
        (
            "POST",
            "/v1/faults".into(),
            serde_json::json!({"effect": "delay", "milliseconds": 5, "operation": "flush"}),
        ),
        ("POST", "/v1/faults/remove".into(), serde_json::json!({"fault": 1})),
        ("POST", "/v1/faults/heal".into(), serde_json::json!({})),
        ("POST", "/v1/faults/attention".into(), serde_json::json!({"lun": "1", "code": "29/04"})),
        ("POST", "/v1/faults/freeze".into(), serde_json::json!({"target": IQN, "seconds": 0})),
        ("POST", "/v1/connections/close".into(), serde_json::json!({"session": 1})),
        ("POST", "/v1/faults/disconnect".into(), serde_json::json!({"target": IQN})),
        ("POST", "/v1/faults/power-cycle".into(), serde_json::json!({"seconds": 0})),
        ("POST", "/v1/sessions/logout".into(), serde_json::json!({"target": IQN, "within": 0})),
        ("POST", "/v1/drain".into(), serde_json::json!({"within": 0})),
    ];
    let document = openapi_document();
    let mut left: std::collections::BTreeSet<(String, String)> = document["paths"]
        .as_object()
        .unwrap()
        .iter()
        .flat_map(|(path, methods)| {
            methods.as_object().unwrap().keys().map(move |method| (path.clone(), method.clone()))
        })
        .collect();
    // Test only the error responses of these routes, because they succeed only during a snapshot merge or on
    // a Ceph gateway. The `ceph` suite tests gateways.
    for (method, path, body, status) in [
        ("POST", "/v1/snapshots/cancel", Some(r#"{"name": "one"}"#), 409),
        ("POST", "/v1/gateways/move", Some(r#"{"lun": "0", "gateway": "a"}"#), 409),
        ("POST", "/v1/gateways/drain", Some(r#"{"gateway": "a"}"#), 404),
        ("GET", "/v1/group", None, 409),
        // Successful backup requests are tested in `backup.rs`.
        ("POST", "/v1/backups/capture", Some("{}"), 400),
        ("POST", "/v1/backups/restore", Some("{}"), 400),
        ("POST", "/v1/group", Some(r#"{"file": "/site.toml"}"#), 409),
        // The `startup` suite tests successful stops.
        ("POST", "/v1/stop", Some(r#"{"signal": 9}"#), 400),
        // A successful request gets no response.
        ("POST", "/v1/faults/kill", Some(r#"{"signal": 9}"#), 400),
    ] {
        let reply = local(&served).ask(method, path, body);
        assert_eq!(reply.status, status, "{path}: {}", reply.body);
        assert_matches_openapi(method, path, &reply);
        left.remove(&(path.to_owned(), method.to_lowercase()));
    }
    for (method, path, body) in questions {
        let body = (!body.is_null()).then(|| body.to_string());
        let reply = local(&served).ask(method, &path, body.as_deref());
        assert_eq!(reply.status, 200, "{method} {path}: {}", reply.body);
        assert_matches_openapi(method, &path, &reply);
        left.remove(&(path.split('?').next().unwrap().to_owned(), method.to_lowercase()));
    }
    for page in ["/", "/status.css", "/status.js", "/metrics", "/openapi.json"] {
        let reply = local(&served).ask("GET", page, None);
        let kinds = document["paths"][page]["get"]["responses"]["200"]["content"].as_object().unwrap();
        let kind = kinds.keys().next().unwrap();
        assert!(
            reply.status == 200 && reply.head.to_lowercase().contains(&format!("content-type: {kind}")),
            "{page}"
        );
        left.remove(&(page.to_owned(), "get".to_owned()));
    }
    assert!(left.is_empty(), "untested routes: {left:?}");
    served.target.stop();
}

#[test]
fn invalid_requests_change_nothing() {
    let served = serve();
    local(&served).ask("POST", "/v1/luns/eject", Some(r#"{"lun": "1"}"#));
    let before = status_without_space(local(&served));
    let long = format!("{{\"lun\": \"{}\"}}", "x".repeat(300 << 10));
    for (method, path, body, status, part) in [
        (
            "POST",
            "/v1/luns/grow",
            r#"{"lun": "0", "siez": 9}"#,
            400,
            "`siez`: unknown field; did you mean `size`?",
        ),
        ("POST", "/v1/luns/grow", r#"{"lun": "0", "size": "9"}"#, 400, "`size`: invalid type: string"),
        ("POST", "/v1/luns/grow", r#"{"lun": "0", "size": -1}"#, 400, "`size`: invalid value: integer `-1`"),
        ("POST", "/v1/luns/grow", r#"{"lun": "0"}"#, 400, "missing field `size`"),
        ("POST", "/v1/luns/grow", r#"{"lun": "0""#, 400, "not JSON"),
        ("POST", "/v1/luns/grow", "\u{feff}{\"lun\": \"0\"}", 400, "missing field `size`"),
        ("POST", "/v1/luns/grow", "[]", 400, "not a JSON object"),
        ("POST", "/v1/luns/grow?lun=0", "{}", 400, "no query string"),
        ("POST", "/v1/luns/grow", r#"{"lun": "9", "size": 9}"#, 404, "no LUN 9"),
        ("POST", "/v1/luns/grow", r#"{"lun": "0", "size": 512}"#, 409, "only grow"),
        ("POST", "/v1/luns/insert", r#"{"lun": "1", "path": "/no/such.raw"}"#, 409, "/no/such.raw"),
        ("POST", "/v1/luns/remove", &long, 413, "longer than"),
        (
            "POST",
            "/v1/targets",
            r#"{"name": "iqn.2026-11.org.example:x", "luns": [{"pth": "/a"}]}"#,
            400,
            "`luns[0].pth`",
        ),
        (
            "POST",
            "/v1/targets",
            r#"{"name": "iqn.2026-11.org.example:x", "alias": "x\u0000MaxConnections=7", "luns": []}"#,
            400,
            "an alias has 1 to 255 bytes and no control characters",
        ),
        ("POST", "/v1/status", "{}", 405, "takes GET"),
        ("GET", "/v1/reload", "", 405, "takes POST"),
        ("PUT", "/v1/faults", "", 405, "takes GET, POST"),
        ("POST", "/metrics", "", 405, "takes GET"),
        ("GET", "/v1/events?after=x", "", 400, "`after`: invalid digit"),
        ("GET", "/v1/events?wait=61", "", 400, "from 0 to 60"),
        ("GET", "/v1/reservations?lnu=0", "", 400, "did you mean `lun`?"),
    ] {
        let reply = local(&served).ask(method, path, Some(body).filter(|body| !body.is_empty()));
        assert_eq!(reply.status, status, "{method} {path} {body:.80}: {}", reply.body);
        assert!(reply.error().contains(part), "{method} {path}: {}", reply.error());
        if status == 405 {
            let methods = part.trim_start_matches("takes ").to_lowercase();
            assert!(reply.head.to_lowercase().contains(&format!("allow: {methods}")), "{}", reply.head);
        } else {
            assert_matches_openapi(method, path, &reply);
        }
    }
    assert_eq!(status_without_space(local(&served)), before);
    served.target.stop();
}

#[test]
fn tcp_listener_requires_token() {
    let served = serve();
    let ask = |token, path| Door::Web(served.target.web(), token).ask("GET", path, None);
    for token in [
        None,
        Some(""),
        Some("another-token-for-tests"),
        Some("a-token-for-tests-onl"),
        Some("a-token-for-tests-only2"),
    ] {
        for path in ["/v1/status", "/v1/events?wait=60", "/metrics"] {
            let reply = ask(token, path);
            assert_eq!(reply.status, 401, "{token:?} {path}");
            assert!(reply.head.to_lowercase().contains("www-authenticate: bearer"), "{}", reply.head);
            assert!(reply.error().contains("Bearer TOKEN"));
        }
        let change =
            Door::Web(served.target.web(), token).ask("POST", "/v1/luns/remove", Some(r#"{"lun": "0"}"#));
        assert_eq!(change.status, 401);
        for public in ["/", "/status.css", "/status.js", "/health", "/openapi.json"] {
            let reply = ask(token, public);
            assert!(reply.status == 200 && !reply.body.contains(&served.folder.name("a.vhdx")), "{public}");
        }
    }
    assert_eq!(status_without_space(remote(&served)), status_without_space(local(&served)));
    let page = remote(&served).ask("GET", "/", None);
    assert!(
        page.head.to_lowercase().contains("content-security-policy: default-src 'none'"),
        "{}",
        page.head
    );
    served.target.stop();
    // The server must refuse to start if the `[web]` section has no token.
    let folder = Folder::new();
    let config = folder.write(
        "bare.toml",
        format!("[web]\nlisten = \"127.0.0.1:0\"\n[[target]]\nname = \"{IQN}\"\nlun = [{{ path = \"a.raw\", size = \"1M\" }}]\n"),
    );
    let error = PROGRAMS.refused(&["serve", config.to_str().unwrap()], 2);
    assert!(error.contains("requires a token") && error.contains("token_file"), "{error}");
    folder.write("short", "too-short");
    let disk = format!("{},size=1M", folder.name("a.raw"));
    let short = folder.name("short");
    let error =
        PROGRAMS.refused(&["serve", "--disk", &disk, "--web", "127.0.0.1:0", "--web-token-file", &short], 2);
    assert!(error.contains("at least 16"), "{error}");
    PROGRAMS.refused(&["serve", "--disk", &disk, "--web", "127.0.0.1:0"], 2);
    assert!(!folder.file("a.raw").exists());
}

/// Opens connections that each send one authenticated request and do not read the response.
fn pages(served: &Served, path: &str, count: usize) -> Vec<TcpStream> {
    let question = format!("GET {path} HTTP/1.1\r\nHost: lunkeep\r\nAuthorization: Bearer {TOKEN}\r\n\r\n");
    let ask = |_| {
        let mut stream = TcpStream::connect(served.target.web()).unwrap();
        stream.write_all(question.as_bytes()).unwrap();
        stream
    };
    (0..count).map(ask).collect()
}

#[test]
fn post_request_in_progress_survives_flood_of_long_polls() {
    let served = serve();
    let waiting = pages(&served, "/v1/events?after=999&wait=60", 60);
    assert_eq!(remote(&served).ask("GET", "/metrics", None).status, 200);
    // Start a slow POST. Its connection becomes the oldest during the flood below, but the server must not
    // close it.
    let _peer = login(&served, 1);
    let web = served.target.web();
    let change = std::thread::spawn(move || {
        Door::Web(web, Some(TOKEN)).ask("POST", "/v1/drain", Some(r#"{"within": 4}"#))
    });
    while local(&served).ask("GET", "/health", None).json()["status"] != "draining" {}
    let more = pages(&served, "/v1/events?after=999&wait=60", 300);
    assert_eq!(remote(&served).ask("GET", "/metrics", None).status, 200);
    assert_eq!(change.join().unwrap().json()["sessions"]["dropped"], 1);
    drop((waiting, more));
    served.target.stop();
}

#[test]
fn refusals_are_logged_with_rate_limit() {
    let served = serve();
    for _ in 0..300 {
        assert_eq!(Door::Web(served.target.web(), None).ask("GET", "/v1/status", None).status, 401);
    }
    assert_eq!(remote(&served).ask("GET", "/v1/nothing", None).status, 404);
    let log = served.target.wait_for_log("there is no /v1/nothing");
    assert!(log.contains("peer=127.0.0.1:"), "{log}");
    let log = served.target.log();
    let refused: Vec<_> = log.lines().filter(|line| line.contains("Bearer TOKEN")).collect();
    // The log is limited to 60 such lines per minute. Allow twice that, because the limit may reset during
    // the test.
    assert!((60..=120).contains(&refused.len()) && refused[0].contains("peer=127.0.0.1:"), "{log}");
    served.target.stop();
}

#[test]
fn log_lines_cannot_be_forged() {
    let served = serve();
    let path = "/health?x%0A2026-12-24T00:00:00Z%20ERROR%20forged%1b[31m=1";
    assert_eq!(Door::Web(served.target.web(), None).ask("GET", path, None).status, 400);
    let line = served.target.wait_for_log("forged");
    assert!(line.contains("request refused") && !line.contains('\u{1b}'), "{line}");
    served.target.stop();
}

#[test]
fn idle_connections_do_not_block_clients() {
    let served = serve();
    let silent: Vec<_> =
        (0..100).map(|_| std::net::TcpStream::connect(served.target.web()).unwrap()).collect();
    assert_eq!(Door::Web(served.target.web(), None).ask("GET", "/health", None).status, 200);
    assert_eq!(remote(&served).ask("GET", "/v1/status", None).status, 200);
    assert!(served.target.log().lines().count() < 20, "{}", served.target.log());
    drop(silent);
    served.target.stop();
}

/// The value of `series` in the Prometheus metrics `text`.
fn metric(text: &str, series: &str) -> f64 {
    let line = text.lines().find(|line| line.starts_with(&format!("{series} ")));
    let value = line.unwrap_or_else(|| panic!("no {series} in\n{text}")).rsplit(' ').next().unwrap();
    value.parse().unwrap()
}

#[test]
fn metric_totals_survive_logout_and_lun_removal() {
    let served = serve();
    let mut peer = login(&served, 1);
    for lba in 0..5 {
        assert_eq!(peer.write_blocks(0, lba, &[1; 1024], 512).status, GOOD);
    }
    assert_eq!(peer.read_blocks(0, 0, 3, 512).status, GOOD);
    assert_eq!(peer.command_in(0, &[0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0], 0).status, GOOD);
    assert_eq!(peer.read_blocks(0, 1 << 24, 1, 512).status, 2);
    let text = remote(&served).ask("GET", "/metrics", None).body;
    let lun = |name: &str, operation: &str| {
        metric(&text, &format!("lunkeep_{name}{{target=\"{IQN}\",lun=\"0\",operation=\"{operation}\"}}"))
    };
    assert_eq!((lun("lun_operations_total", "write"), lun("lun_bytes_total", "write")), (5.0, 5.0 * 1024.0));
    assert_eq!((lun("lun_operations_total", "read"), lun("lun_bytes_total", "read")), (1.0, 3.0 * 512.0));
    assert_eq!(lun("lun_operations_total", "flush"), 1.0);
    let write = |part: &str| metric(&text, &format!("lunkeep_operation_duration_seconds_{part}"));
    assert_eq!(write("count{operation=\"write\"}"), 5.0);
    assert_eq!(write("bucket{operation=\"write\",le=\"+Inf\"}"), 5.0);
    assert!(write("sum{operation=\"write\"}") > 0.0);
    assert_eq!(metric(&text, "lunkeep_sessions"), 1.0);
    let failed = metric(&text, "lunkeep_commands_failed_total{status=\"check_condition\"}");
    assert!(failed >= 1.0);
    let commands = metric(&text, "lunkeep_commands_total");
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let (series, value) = line.rsplit_once(' ').unwrap();
        assert!(value.parse::<f64>().is_ok() && series.starts_with("lunkeep_"), "{line}");
        let name = series.split('{').next().unwrap();
        let base = ["_bucket", "_sum", "_count"].iter().fold(name, |name, end| name.trim_end_matches(end));
        assert!(
            [name, base].iter().any(|name| text.contains(&format!("# TYPE {name} "))),
            "{line} has no type"
        );
    }
    peer.logout();
    // The session may outlive its logout response briefly.
    let after = loop {
        let text = remote(&served).ask("GET", "/metrics", None).body;
        if metric(&text, "lunkeep_sessions") == 0.0 {
            break text;
        }
    };
    assert_eq!(metric(&after, "lunkeep_commands_total"), commands);
    served.ctl("lun remove 0");
    let after = remote(&served).ask("GET", "/metrics", None).body;
    assert_eq!(metric(&after, "lunkeep_operation_duration_seconds_count{operation=\"write\"}"), 5.0);
    assert!(!after.contains("lun=\"0\""));
    served.target.stop();
}

#[test]
fn events_report_change_of_reservation_holder() {
    let served = serve();
    let (mut a, mut b) = (login(&served, 1), login(&served, 2));
    assert_eq!((reserve(&mut a, 0, 0, 0, 0, 0xa), reserve(&mut b, 0, 0, 0, 0, 0xb)), (GOOD, GOOD));
    assert_eq!(reserve(&mut a, 0, 1, 5, 0xa, 0), GOOD);
    let last = served.ctl("events")["last"].as_u64().unwrap();
    let (local, path) = (served.target.socket().to_owned(), format!("/v1/events?after={last}&wait=60"));
    let waiting = std::thread::spawn(move || Door::Socket(&local).ask("GET", &path, None).json());
    // Initiator b preempts initiator a.
    assert_eq!(reserve(&mut b, 0, 4, 5, 0xb, 0xa), GOOD);
    let told = waiting.join().unwrap()["events"][0].clone();
    let holder = told["holder"].as_str().unwrap().to_owned();
    assert!(told["kind"] == "reservation" && told["ownership"] == true, "{told}");
    assert!(holder.ends_with("0x800000000002") && told["initiator"] == holder.as_str(), "{told}");
    let now = served.ctl("reservations");
    let lun = &now["luns"][0];
    assert_eq!((&lun["holder"], &lun["type"]), (&holder.as_str().into(), &5.into()));
    let registrations = lun["registrations"].as_array().unwrap();
    assert_eq!(registrations.len(), 1);
    assert_eq!(
        (&registrations[0]["key"], &registrations[0]["holds"], &registrations[0]["logged_in"]),
        (&"0x000000000000000b".into(), &true.into(), &true.into())
    );
    assert_eq!(served.ctl("status")["targets"][0]["luns"][0]["holder"], holder);
    let history = served.ctl("reservations 0 --history");
    let actions: Vec<_> =
        history["entries"].as_array().unwrap().iter().map(|entry| entry["action"].clone()).collect();
    assert_eq!(actions, ["REGISTER", "REGISTER", "RESERVE", "PREEMPT"]);
    let text = |arguments: &[&str]| {
        let all =
            ["ctl", "--socket", served.target.socket()].iter().chain(arguments).copied().collect::<Vec<_>>();
        PROGRAMS.target(all).expect_success()
    };
    assert!(text(&["reservations"]).contains(&holder));
    assert!(text(&["reservations", "0", "--history", "1"]).contains("PREEMPT"));
    assert!(text(&["events", "--all", "--last", "1"]).contains("holder now"));
    drop((a, b));
    served.target.stop();
}

#[test]
fn logins_are_refused_until_drain_is_turned_off() {
    let served = serve();
    let mut peer = login(&served, 1);
    let drained = served.ctl("drain --within 0");
    assert_eq!((&drained["draining"], &drained["sessions"]["dropped"]), (&true.into(), &1.into()));
    peer.until_closed();
    let refused = Peer::login_with(served.target.portal(), IQN, 1, &[]).map(drop).unwrap_err();
    assert_eq!((refused.class, refused.detail), (3, 1), "service unavailable");
    assert_eq!(local(&served).ask("GET", "/health", None).json()["status"], "draining");
    assert_eq!(served.ctl("drain --off")["draining"], false);
    let mut peer = login(&served, 1);
    let session = served.ctl("session list")["sessions"][0]["session"].to_string();
    assert_eq!(PROGRAMS.ctl(&served.target, &["session", "kick", &session])["dropped"], 1);
    peer.until_closed();
    assert!(PROGRAMS.ctl_refused(&served.target, &["session", "kick", &session]).contains("no session"));
    served.target.stop();
}

#[test]
fn watch_prints_only_changes() {
    let served = serve();
    let mut command = Command::new(PROGRAMS.target);
    command.args(["ctl", "--json", "--watch", "1", "--socket", served.target.socket(), "session", "list"]);
    let watch = Daemon::start(&mut command);
    watch.wait_for_output(|lines| (lines == [r#"{"sessions":[]}"#]).then_some(()));
    let mut events = Command::new(PROGRAMS.target);
    events.args(["ctl", "--watch", "--socket", served.target.socket(), "events", "--all"]);
    let events = Daemon::start(&mut events);
    let peer = login(&served, 1);
    watch.wait_for_output(|lines| lines.iter().any(|line| line.contains("0x800000000001")).then_some(()));
    events.wait_for_output(|lines| lines.iter().any(|line| line.contains("session began")).then_some(()));
    let second = login(&served, 2);
    let newest = PROGRAMS
        .target(["ctl", "--socket", served.target.socket(), "events", "--last", "1"])
        .expect_success();
    let mut last = Command::new(PROGRAMS.target);
    last.args(["ctl", "--watch", "--socket", served.target.socket(), "events", "--last", "1"]);
    let last = Daemon::start(&mut last);
    assert_eq!(last.wait_for_output(|lines| lines.first().cloned()), newest.trim_end());
    drop((last, second));
    let wrong = PROGRAMS.try_ctl(&served.target, &["reload", "--watch"]);
    assert_eq!(wrong.code(), Some(2), "{wrong}");
    drop(peer);
    // `--watch` reconnects after a restart.
    let Served { folder, target, .. } = served;
    target.stop();
    events.wait_for_log("lost the connection to the server; retrying");
    let target = Target::configured(PROGRAMS, &folder.file("lab.toml"), &[]);
    let peer = Peer::login(target.portal(), IQN, 0x77);
    let again = |lines: &[String]| lines.iter().filter(|line| line.contains("session began")).count() == 3;
    events.wait_for_output(|lines| again(lines).then_some(()));
    watch.wait_for_output(|lines| lines.iter().any(|line| line.contains("0x800000000077")).then_some(()));
    drop((watch, events, peer));
    target.stop();
}

/// Other tests change the free space of the file system.
fn status_without_space(door: Door<'_>) -> Value {
    let mut status = door.ask("GET", "/v1/status", None).json();
    status["file_systems"].take();
    status
}
