//! Flags, configuration keys, JSON fields, exit codes, routes and metrics.
//!
//! Each test lists facts about the programs, one per line. The last release's list must be a subset of
//! the current one.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use lunkeep_tests::foreign;
use lunkeep_tests::http::Door;
use lunkeep_tests::process::{self, TIMEOUT};
use lunkeep_tests::target::{Folder, Programs};
use serde_json::Value;

use super::cluster::{self, Cluster};
use super::fixture;
use super::tools::{self, IQN, TODAY, run, serve};

type Facts = BTreeSet<String>;

#[track_caller]
fn assert_kept(name: &str, list: fn(Programs) -> Facts) {
    assert_kept_or(name, |_| false, list);
}

/// Asserts that the current programs keep every interface item (flag, JSON field, ...) listed in the
/// last release's fixture `name`. An item passes if `list` returns it or `still_holds` accepts it.
#[track_caller]
fn assert_kept_or(name: &str, still_holds: fn(&str) -> bool, list: fn(Programs) -> Facts) {
    let text = |facts: Facts| facts.into_iter().map(|fact| fact + "\n").collect::<String>();
    let releases = fixture::files(name, |programs, path| fs::write(path, text(list(programs))).unwrap());
    assert_subsets(&releases, &list(TODAY), still_holds);
}

#[track_caller]
fn assert_subsets(releases: &[PathBuf], today: &Facts, still_holds: fn(&str) -> bool) {
    for path in releases {
        let released = fs::read_to_string(path).unwrap();
        assert!(!released.is_empty(), "{} is empty", path.display());
        let lost: Vec<_> =
            released.lines().filter(|fact| !today.contains(*fact) && !still_holds(fact)).collect();
        assert!(lost.is_empty(), "no longer true of {}:\n{}", path.display(), lost.join("\n"));
    }
}

#[test]
#[ignore = "system tier"]
fn python_module_is_backward_compatible() {
    if !foreign::available(&["python3"]) {
        return;
    }
    let mut command = foreign::command("python3");
    command.arg(fixture::root().join("pin_python.py")).arg(foreign::root());
    let today = process::run(&mut command, TIMEOUT).expect_success().lines().map(str::to_owned).collect();
    assert_subsets(&fixture::files("python.txt", |_, _| {}), &today, |_| false);
}

#[test]
fn commands_and_flags_are_backward_compatible() {
    assert_kept_or("flags.txt", is_alias, |programs| {
        let (mut facts, folder) = (Facts::new(), Folder::new());
        for (name, program) in [("target", programs.target), ("initiator", programs.initiator)] {
            // Add `generate` explicitly: it is hidden from the help, but packagers use it.
            let mut commands = vec![String::new(), " generate".into()];
            while let Some(command) = commands.pop() {
                let help = run(program, &folder, &format!("{command} -h")).expect_success();
                let names = section(&help, "Commands:").into_iter().filter_map(|entry| first_word(&entry));
                commands.extend(names.filter(|name| name != "help").map(|name| format!("{command} {name}")));
                // Only the long help has the rare flags. It has empty lines within its sections.
                let long = run(program, &folder, &format!("{command} --help")).expect_success();
                let all = [arguments(&help), arguments(&long.replace("\n\n  ", "\n  "))].concat();
                facts.extend(all.into_iter().map(|fact| format!("{name}{command}: {fact}")));
            }
        }
        facts
    });
}

/// Whether a long option that the help no longer lists is still accepted with the syntax of the earlier
/// release.
fn is_alias(fact: &str) -> bool {
    let (command, form) = fact.split_once(": ").unwrap();
    let (program, command) = command.split_once(' ').unwrap_or((command, ""));
    let program = if program == "target" { TODAY.target } else { TODAY.initiator };
    let parse = |option: &str| run(program, &Folder::new(), &format!("{command} {option} -h"));
    let takes_value = |option: &str| {
        let outcome = parse(&format!("{option}=1"));
        outcome.success() || outcome.stderr.contains("invalid value '1'")
    };
    form.starts_with("--")
        && match form.split(' ').collect::<Vec<_>>()[..] {
            [option] => parse(option).success(),
            [option, "VALUE"] => takes_value(option),
            [option, "[VALUE]"] => parse(option).success() && takes_value(option),
            [option, choice] => parse(&format!("{option}={choice}")).success(),
            _ => false,
        }
}

#[test]
fn is_alias_accepts_only_flags_that_still_parse() {
    for (fact, holds) in [
        ("initiator claim: --json", true),
        ("initiator claim: --mode VALUE", true),
        ("initiator claim: --mode shared", true),
        ("initiator claim: --json VALUE", false),
        ("initiator claim: --mode", false),
        ("initiator claim: --mode unknown", false),
        ("initiator claim: --unknown VALUE", false),
        ("target unknown: --json", false),
    ] {
        assert_eq!(is_alias(fact), holds, "{fact}");
    }
}

fn first_word(text: &str) -> Option<String> {
    text.split_whitespace().next().map(str::to_owned)
}

/// The entries under a heading of clap's short help, each on one line.
fn section(help: &str, heading: &str) -> Vec<String> {
    let mut entries: Vec<String> = Vec::new();
    for line in help.lines().skip_while(|line| *line != heading).skip(1).take_while(|line| !line.is_empty()) {
        match entries.last_mut() {
            Some(entry) if line.starts_with("       ") => *entry += &format!("  {}", line.trim()),
            _ => entries.push(line.trim().into()),
        }
    }
    entries
}

/// Positional arguments, and options with their short form, value, choices and environment variable.
fn arguments(help: &str) -> Vec<String> {
    let mut facts: Vec<_> =
        (1..=section(help, "Arguments:").len()).map(|n| format!("argument {n}")).collect();
    let headings = help.lines().filter(|line| line.ends_with(':') && !line.starts_with(' '));
    for entry in headings.flat_map(|heading| section(help, heading)).filter(|entry| entry.starts_with('-')) {
        let (form, text) = entry.split_once("  ").unwrap_or((&entry, ""));
        let value = form.find(['<', '[']).unwrap_or(form.len());
        let names: Vec<_> = form[..value].trim().split(", ").collect();
        let takes = match form[value..].chars().next() {
            Some('<') => " VALUE",
            Some(_) => " [VALUE]",
            None => "",
        };
        facts.extend(names.iter().map(|name| format!("{name}{takes}")));
        let long = names[names.len() - 1];
        // Choices that have descriptions are listed one to a line.
        let described = text.split_once("Possible values:").map_or("", |(_, list)| list);
        for choice in described.split("  - ").skip(1).filter_map(|item| item.split([':', ' ']).next()) {
            facts.push(format!("{long} {choice}"));
        }
        let text = text.replace("  ", " ");
        let note = |label: &str| Some(text.split_once(label)?.1.split_once(']')?.0.to_owned());
        for choice in note("[possible values: ").iter().flat_map(|choices| choices.split(", ")) {
            facts.push(format!("{long} {choice}"));
        }
        facts.extend(note("[env: ").map(|env| format!("{long} from ${}", env.split('=').next().unwrap())));
    }
    facts
}

#[test]
fn configuration_keys_are_accepted() {
    let secrets = [("USER_SECRET", "correct-horse-battery"), ("OWN_SECRET", "staple of the target")];
    let check = |path: &std::path::Path| {
        let folder = Folder::new();
        fs::copy(path, folder.file("config.toml")).unwrap();
        folder.write("user.secret", secrets[0].1);
        folder.write("own.secret", secrets[1].1);
        folder.write("read.token", "a-token-that-only-reads");
        folder.write("data.img", [0; 4096]);
        fs::create_dir(folder.file("parents")).unwrap();
        let mut command = if path.ends_with("node.toml") {
            folder.write("config.toml.no-secret", "");
            tools::command(TODAY.initiator, &folder, "node config.toml --name a --check")
        } else {
            tools::command(TODAY.target, &folder, "serve config.toml --check")
        };
        let outcome = process::run(command.envs(secrets), TIMEOUT);
        // A group is read from Ceph, which this file cannot reach. A rejected key would give 2.
        assert_eq!(outcome.code(), Some(path.ends_with("target-group.toml").into()), "{outcome}");
    };
    for name in ["target.toml", "target-env.toml", "target-ceph.toml", "target-group.toml", "node.toml"] {
        // Pass an empty `write` callback, because these fixtures are not generated. A release has its own
        // fixture only if it adds configuration keys.
        fixture::files(name, |_, _| {}).iter().for_each(|path| check(path));
    }
}

/// Adds the path and type of every JSON field in `value` to `facts`. A null field is added without a type.
fn fields(facts: &mut Facts, path: &str, value: &Value) {
    let kind = match value {
        Value::Object(members) => {
            for (name, member) in members {
                fields(facts, &format!("{path}.{name}"), member);
            }
            None
        }
        Value::Array(items) => {
            items.iter().for_each(|item| fields(facts, &format!("{path}[]"), item));
            None
        }
        Value::Null => None,
        Value::Bool(_) => Some("boolean"),
        Value::Number(_) => Some("number"),
        Value::String(_) => Some("string"),
    };
    facts.insert(kind.map_or_else(|| path.to_owned(), |kind| format!("{path} {kind}")));
}

/// Runs each command line with `url` in place of `URL`, and adds its exit code and JSON fields to `facts`.
fn outputs(facts: &mut Facts, program: &str, folder: &Folder, url: &str, lines: &[&str]) {
    for line in lines {
        let outcome = run(program, folder, &line.replace("URL", url));
        facts.insert(format!("{line}: exit {}", outcome.code().unwrap_or_else(|| panic!("{outcome}"))));
        if line.contains("--json") {
            tools::parse(&outcome.stdout).iter().for_each(|value| fields(facts, &format!("{line}: "), value));
        }
    }
}

#[test]
fn image_output_is_backward_compatible() {
    assert_kept("output-image.txt", |programs| {
        let (mut facts, folder) = (Facts::new(), Folder::new());
        folder.write("data.img", tools::pattern(1).repeat(256));
        folder.write("bad.vhdx", b"vhdxfile".repeat(1 << 17));
        let lines = [
            "image create new.vhd --size 8M --json",
            "image convert data.img a.vhdx --json",
            "image info data.img --json",
            "image info new.vhd --json",
            "image check a.vhdx --json",
            "image map a.vhdx --json",
            "image digest a.vhdx --json",
            "image compare a.vhdx data.img --json",
            "image compare a.vhdx new.vhd --json",
            "image measure a.vhdx --format vhd --json",
            "image resize a.vhdx --size 2M --json",
            "image compact a.vhdx --json",
            "image create b.vhdx --parent a.vhdx --json",
            "image info b.vhdx --json",
            "image rebase b.vhdx --parent a.vhdx --json",
            "image reset b.vhdx --json",
            "image merge b.vhdx --json",
            "image snapshot new.vhd --name one --json",
            "image check bad.vhdx",
            "image info missing.vhdx",
            "image info",
        ];
        outputs(&mut facts, programs.target, &folder, "", &lines);
        facts
    });
}

#[test]
fn serve_and_initiator_output_is_backward_compatible() {
    assert_kept("output-serve.txt", |programs| {
        let (mut facts, folder) = (Facts::new(), Folder::new());
        folder.write("data.img", tools::pattern(1));
        let disks = "--disk a.vhdx,size=8M --disk b.img,size=8M,removable --disk c.img,size=8M";
        let target = serve(programs, &folder, &format!("{disks} --control sock --allow-faults"));
        fields(&mut facts, "serve --json: ", target.document());
        let lines = [
            "info URL/0 --json",
            "write URL/0 -i data.img --json",
            "read URL/0 --length 4K -o out.img --json",
            "copy URL/0 --to 1 --length 1M --verify --json",
            "bench URL/0 --time 1 --warmup 0 --json",
            "claim URL/2 --json -- true",
            "claim URL/2 --status --json",
            "pr register URL/0 --key a1 --json",
            "pr reserve URL/0 --key a1 --type 3 --json",
            "pr keys URL/0 --json",
            "pr status URL/0 --json",
            "read URL/0 -o out.img --state another",
            "read URL/9 -o out.img",
            "write URL/0 -i missing.img",
            "info URL-unknown/0",
            "info",
            "cluster status --socket missing.sock",
        ];
        let portal = target.portal().to_string();
        outputs(&mut facts, programs.initiator, &folder, &format!("iscsi://{portal}/{IQN}"), &lines);
        outputs(&mut facts, programs.initiator, &folder, &portal, &["discover URL --json"]);
        let _session = target.login(1);
        let lines = [
            "ctl --socket sock --json status",
            "ctl --socket sock --json session list",
            "ctl --socket sock --json reservations",
            "ctl --socket sock --json reservations 0 --history",
            "ctl --socket sock --json events",
            "ctl --socket sock --json lun grow 0 16M",
            "ctl --socket sock --json lun snapshot 0",
            "ctl --socket sock --json lun eject 1",
            "ctl --socket sock --json lun add d.img,size=1M",
            "ctl --socket sock --json fault delay 1 --lun 1",
            "ctl --socket sock --json fault list",
            "ctl --socket sock lun remove 9",
            "ctl --socket missing.sock status",
            "serve --check --json --disk e.vhdx,size=1M,format=vhdx,fixed,block=4096,serial=S --disk data.img,ro",
            "serve --disk a.vhdx --listen 127.0.0.1:0",
            "serve",
        ];
        outputs(&mut facts, programs.target, &folder, "", &lines);
        facts
    });
}

#[test]
fn snapshot_output_is_backward_compatible() {
    assert_kept("output-snapshots.txt", |programs| {
        let (mut facts, folder) = (Facts::new(), Folder::new());
        run(programs.target, &folder, "image create golden.vhdx --size 8M").expect_success();
        let _target = serve(programs, &folder, "--disk a.vhdx,size=8M --control sock");
        let lines = [
            "ctl --socket sock --json snapshot create one",
            "ctl --socket sock --json snapshot create one",
            "ctl --socket sock --json snapshot list",
            "ctl --socket sock --json snapshot revert one",
            "ctl --socket sock --json snapshot delete one",
            "ctl --socket sock --json lun clone golden.vhdx b.vhdx",
            "ctl --socket sock --json lun limit 1 --iops 100 --bandwidth 10M",
            "ctl --socket sock --json gateway list",
            "ctl --socket sock save",
        ];
        outputs(&mut facts, programs.target, &folder, "", &lines);
        facts
    });
}

#[test]
fn management_output_is_backward_compatible() {
    assert_kept("output-management.txt", |programs| {
        let (mut facts, folder) = (Facts::new(), Folder::new());
        folder.write("user.secret", "correct-horse-battery");
        folder.write(
            "targets.conf",
            format!(
                "<target {IQN}>\nbacking-store {}\ninitiator-address 192.0.2.1\n</target>\n",
                folder.name("c.img")
            ),
        );
        run(programs.target, &folder, "image create golden.vhdx --size 8M").expect_success();
        let target = serve(
            programs,
            &folder,
            "--disk a.vhdx,size=8M --disk b.vhdx,from=golden.vhdx --control sock --others allow",
        );
        let session = target.login(1);
        let lines = [
            "ctl --socket sock --json lun list",
            "ctl --socket sock --json target list",
            "ctl --socket sock --json session connections",
            "ctl --socket sock --json lun detach 1",
            "ctl --socket sock lun add d.img,size=1M",
            "ctl --socket sock --json lun update 2 write_through",
            "ctl --socket sock --json target login URL preset=tgt",
            "ctl --socket sock --json access allow iqn.2026-11.org.example:a",
            "ctl --socket sock --json access others allow",
            "ctl --socket sock --json access from 127.0.0.0/8",
            "ctl --socket sock --json access set-chap alice --secret-file user.secret",
            "ctl --socket sock --json access show",
            "ctl --socket sock --json access remove-chap alice --force",
            "ctl --socket sock --json access revoke iqn.2026-11.org.example:a",
            "ctl --socket sock snapshot cancel unknown",
            "ctl --socket sock group show",
            "ctl --socket sock lun remove 2",
            "backup create dir --socket sock --json",
            "backup create dir --socket sock --full --json",
            "backup create dir --socket missing.sock",
            "backup list dir --json",
            "backup verify dir --json",
            "backup prune dir --keep 1 --json",
            "backup restore dir --to new --new-identities --json",
            "backup verify missing",
        ];
        outputs(&mut facts, programs.target, &folder, IQN, &lines);
        drop(session);
        target.stop();
        let lines = [
            "image convert b.vhdx c.img",
            "image state move b.vhdx.lunkeep c.img --json",
            "image forget --name c.img --json",
            "import targets.conf -o lab.toml",
            "import missing.conf -o other.toml",
        ];
        outputs(&mut facts, programs.target, &folder, "", &lines);
        facts
    });
}

#[test]
fn claim_output_is_backward_compatible() {
    assert_kept("output-claims.txt", |programs| {
        let (mut facts, folder) = (Facts::new(), Folder::new());
        let target =
            serve(programs, &folder, "--disk a.img,size=8M --disk b.img,size=8M --disk c.img,size=8M");
        let lines = [
            "attach URL/0 --also-lun 1 --json -- true",
            "claim URL/0 --status --json",
            "claim URL/0 --layout last-mib --json -- false",
            "claim URL/0 --migrate --json",
            "claim URL/0 --standby --json -- true",
            "claim URL/0 --release --json",
            "claim URL/1 --mode shared --json -- true",
            "lock URL/2 name -- true",
            "lock URL/2 --list --json",
        ];
        let url = format!("iscsi://{}/{IQN}", target.portal());
        outputs(&mut facts, programs.initiator, &folder, &url, &lines);
        facts
    });
}

#[test]
fn cluster_output_is_backward_compatible() {
    assert_kept("output-cluster.txt", |programs| {
        let (mut facts, folder) = (Facts::new(), Folder::new());
        let cluster = Cluster::new(programs, &folder);
        outputs(&mut facts, programs.initiator, &folder, "", &["node lab.toml --name a --check --json"]);
        let nodes = ["a", "b"].map(|node| cluster.start(node));
        fields(&mut facts, "cluster status: ", &cluster.online());
        cluster.ask("events").iter().for_each(|event| fields(&mut facts, "cluster events: ", event));
        metrics(&mut facts, &Door::Web(cluster.metrics, None).ask("GET", "/metrics", None).body);
        nodes.into_iter().for_each(cluster::stop);
        facts
    });
}

/// Hosts match multipath and driver rules against these fields, and Windows builds device IDs from them.
#[test]
fn inquiry_identity_is_backward_compatible() {
    assert_kept("inquiry.txt", |programs| {
        let folder = Folder::new();
        let target = serve(programs, &folder, "--disk a.img,size=1M");
        let data = target.login(1).command_in(0, &[0x12, 0, 0, 0, 255, 0], 255).data;
        let fields = [("vendor", 8..16), ("product", 16..32), ("revision", 32..36)];
        fields.map(|(name, range)| format!("{name} {:?}", String::from_utf8_lossy(&data[range]))).into()
    });
}

#[test]
fn routes_and_metrics_are_backward_compatible() {
    assert_kept("http.txt", |programs| {
        let (mut facts, folder) = (Facts::new(), Folder::new());
        let target = serve(programs, &folder, "--disk a.vhdx,size=8M --control sock");
        let mut session = target.login(1);
        tools::write_pattern(&mut session, 1);
        tools::flush(&mut session);
        assert_eq!(session.read_blocks(0, 0, 1, 512).status, 0);
        let socket = folder.name("sock");
        let get = |path: &str| Door::Socket(&socket).ask("GET", path, None);

        // The `control` suite checks the server's responses against this document.
        let api = get("/openapi.json").json();
        for (path, methods) in api["paths"].as_object().unwrap() {
            for (method, operation) in methods.as_object().unwrap() {
                let route = format!("{} {path}", method.to_uppercase());
                let parameters = operation["parameters"].as_array().into_iter().flatten();
                facts.extend(
                    parameters.map(|parameter| format!("{route}?{}", parameter["name"].as_str().unwrap())),
                );
                for (part, body) in
                    [("request", &operation["requestBody"]), ("response", &operation["responses"]["200"])]
                {
                    let schema = &body["content"]["application/json"]["schema"];
                    schema_fields(&mut facts, &api, &format!("{route} {part} "), schema);
                }
                facts.insert(route);
            }
        }
        for path in ["/", "/health", "/v1/status", "/v1/unknown"] {
            facts.insert(format!("GET {path} answers {}", get(path).status));
        }
        fields(&mut facts, "GET /health gives ", &get("/health").json());
        fields(&mut facts, "GET /v1/unknown gives ", &get("/v1/unknown").json());

        metrics(&mut facts, &get("/metrics").body);
        facts
    });
}

/// Adds the metric names and label names in the Prometheus text `page` to `facts`.
fn metrics(facts: &mut Facts, page: &str) {
    for sample in page.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (name, rest) = sample.split_once(['{', ' ']).unwrap();
        facts.insert(format!("metric {name}"));
        for (label, _) in rest.split("\",").filter_map(|pair| pair.split_once("=\"")) {
            facts.insert(format!("metric {name} {{{label}}}"));
        }
    }
}

/// Adds the fields that `schema` describes to `facts`. Ignores the names of schemas and how they are
/// combined, because both may change between releases.
fn schema_fields(facts: &mut Facts, api: &Value, path: &str, schema: &Value) {
    if let Some(reference) = schema["$ref"].as_str() {
        return schema_fields(facts, api, path, api.pointer(&reference[1..]).unwrap());
    }
    for part in ["anyOf", "oneOf", "allOf"].iter().filter_map(|key| schema[key].as_array()).flatten() {
        schema_fields(facts, api, path, part);
    }
    for (name, property) in schema["properties"].as_object().into_iter().flatten() {
        facts.insert(format!("{path}.{name}"));
        schema_fields(facts, api, &format!("{path}.{name}"), property);
    }
    if let Some(items) = schema.get("items") {
        schema_fields(facts, api, &format!("{path}[]"), items);
    }
}
