//! Random changes through each front end. A dry run predicts each outcome, a refusal changes nothing, and a restart
//! serves what the running server does.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use lunkeep_tests::foreign;
use lunkeep_tests::http::Door;
use lunkeep_tests::inject::{Effect, Features, Tracer};
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::served::Served;
use serde_json::json;

use super::*;

const PREFIX: &str = "iqn.2026-11.org.example:";
const TOKEN: &str = "0123456789abcdef0123456789abcdef";
const CONFIG: &str = "\
state = 'state'
portal = [{ listen = '127.0.0.1:0' }]
web = { listen = '127.0.0.1:0', token_file = 'token' }

[[target]]
name = 'iqn.2026-11.org.example:t0'
lun = [{ number = 0, path = 'd0.vhdx', size = '4M' }, { number = 1, path = 'd1.vhdx', size = '4M', removable = true }]
";
/// Few names, so that changes often collide, and disks are deleted and created again.
const DISKS: u64 = 6;
const TARGETS: u64 = 3;
const NUMBERS: u64 = 3;
const STEPS_PER_RESTART: u32 = 25;

/// One change, as a request and as a `ctl` command.
#[derive(Debug)]
struct Change {
    route: &'static str,
    body: Value,
    line: String,
}

/// Everything that a refused change must leave alone.
#[derive(Debug, PartialEq)]
struct State {
    files: BTreeSet<PathBuf>,
    config: String,
    served: Value,
}

struct Lab {
    served: Served,
    random: Random,
    /// A host that has written, so that some changes need `force`.
    writer: Option<Peer>,
}

fn list(folder: &Path, files: &mut BTreeSet<PathBuf>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        // The records of logins and writes are saved in the background.
        let name = path.file_name().unwrap().to_string_lossy();
        if ["known", "unflushed", "writers", "trace"].iter().any(|word| name.contains(word)) {
            continue;
        }
        if path.is_dir() {
            list(&path, files);
        }
        files.insert(path);
    }
}

impl Lab {
    fn new(seed: u64) -> Self {
        let folder = Folder::new();
        folder.write("token", TOKEN);
        Self { served: Served::configured(PROGRAMS, folder, CONFIG), random: Random::new(seed), writer: None }
    }

    fn get(&self, path: &str) -> Value {
        Door::Socket(self.served.target.socket()).ask("GET", path, None).json()
    }

    fn config(&self) -> String {
        fs::read_to_string(self.served.folder.file("lab.toml")).unwrap()
    }

    /// The targets with their LUNs and access rules.
    fn view(&self) -> Value {
        let mut targets = Vec::new();
        for target in self.get("/v1/status")["targets"].as_array().unwrap() {
            let mut luns = Vec::new();
            for lun in target["luns"].as_array().unwrap() {
                let fields = ["number", "path", "size", "read_only", "naa", "serial", "medium", "io"];
                luns.push(Value::from_iter(fields.map(|field| (field, lun[field].clone()))));
            }
            let access = self.get(&format!("/v1/access?target={}", target["name"].as_str().unwrap()));
            targets.push(json!([target["name"], target["failed_luns"], luns, access]));
        }
        targets.into()
    }

    fn state(&self) -> State {
        let mut files = BTreeSet::new();
        list(self.served.folder.path(), &mut files);
        State { files, config: self.config(), served: self.view() }
    }

    fn disk(&mut self) -> String {
        self.served.folder.name(&format!("d{}.vhdx", self.random.below(DISKS)))
    }

    fn target(&mut self) -> String {
        format!("{PREFIX}t{}", self.random.below(TARGETS))
    }

    /// A LUN that is served, if there is one.
    fn lun(&mut self) -> String {
        let luns = self.get("/v1/luns")["luns"].take();
        let luns = luns.as_array().unwrap();
        let Some(lun) = luns.get(self.random.index(luns.len().max(1))) else {
            return format!("{PREFIX}t0/0");
        };
        format!("{}/{}", lun["target"].as_str().unwrap(), lun["number"])
    }

    fn choose(&mut self) -> Change {
        let disk = self.disk();
        let other = self.disk();
        let target = self.target();
        let lun = self.lun();
        let number = self.random.below(NUMBERS);
        let host = format!("{PREFIX}h{}", self.random.below(2));
        let flag = self.random.one_in(2);
        let new =
            json!({ "target": target, "number": number, "path": disk, "size": 4 << 20, "removable": true });
        let (route, body, line) = match self.random.below(17) {
            0..=2 => {
                ("luns", new, format!("lun add {disk},size=4M,removable --target {target} --number {number}"))
            }
            3 => (
                "luns",
                json!({ "target": target, "same_as": lun }),
                format!("lun add --same-as {lun} --target {target}"),
            ),
            4 => ("luns/remove", json!({ "lun": lun }), format!("lun remove {lun}")),
            5 => ("luns/delete", json!({ "lun": lun }), format!("lun delete {lun}")),
            6 => (
                "luns/update",
                json!({ "lun": lun, "read_only": flag }),
                format!("lun update {lun} ro={flag}"),
            ),
            7 => (
                "luns/limit",
                json!({ "lun": lun, "iops": 100 + number }),
                format!("lun limit {lun} --iops {}", 100 + number),
            ),
            8 => ("luns/rename", json!({ "lun": lun, "path": disk }), format!("lun rename {lun} {disk}")),
            9 => (
                "luns/clone",
                json!({ "source": lun, "lun": { "path": disk } }),
                format!("lun clone {lun} {disk}"),
            ),
            10 | 11 => (
                "targets",
                json!({ "name": target, "luns": [{ "path": disk, "size": 4 << 20 }, { "path": other, "size": 4 << 20 }] }),
                format!("target add {target} --disk {disk},size=4M --disk {other},size=4M"),
            ),
            12 => (
                "targets/remove",
                json!({ "name": target, "within": 0 }),
                format!("target remove {target} --within 0"),
            ),
            13 => (
                "access",
                json!({ "target": target, "within": 0, "set_initiators": [{ "name": host, "luns": [{ "number": number, "lun": number }] }] }),
                format!("access --target {target} --within 0 allow {host} --lun {number}"),
            ),
            14 => (
                "access",
                json!({ "target": target, "within": 0, "others": "allow" }),
                format!("access --target {target} --within 0 others allow"),
            ),
            15 => (
                "snapshots",
                json!({ "target": target, "name": "s" }),
                format!("snapshot create s --target {target}"),
            ),
            _ if flag => ("snapshots/revert", json!({ "name": "s" }), "snapshot revert s".into()),
            _ => ("snapshots/delete", json!({ "name": "s" }), "snapshot delete s".into()),
        };
        let mut change = Change { route, body, line };
        let can_force = !["luns/limit", "luns/rename", "snapshots"].contains(&route);
        let can_stay_unsaved = !route.starts_with("snapshots");
        for (field, is_given) in [
            ("force", can_force && self.random.one_in(4)),
            ("temporary", can_stay_unsaved && self.random.one_in(6)),
        ] {
            if is_given {
                change.body[field] = true.into();
                change.line = format!("{} --{field}", change.line);
            }
        }
        change
    }

    /// Makes `change` with `ctl`, or else as the status page does. The error is its code, which `ctl` does not show.
    fn request(&self, change: &Change, by_ctl: bool, dry_run: bool) -> Result<Value, String> {
        if by_ctl {
            let words: Vec<_> = change.line.split(' ').chain(dry_run.then_some("--dry-run")).collect();
            let outcome = PROGRAMS.try_ctl(&self.served.target, &words);
            assert!(matches!(outcome.code(), Some(0 | 1)), "{outcome}");
            return if outcome.success() {
                Ok(serde_json::from_str(&outcome.stdout).unwrap())
            } else {
                Err(String::new())
            };
        }
        let mut body = change.body.clone();
        body["dry_run"] = dry_run.into();
        let door = Door::Web(self.served.target.web(), Some(TOKEN));
        let reply = door.ask("POST", &format!("/v1/{}", change.route), Some(&body.to_string()));
        assert!(reply.status < 500, "{change:?}: {}", reply.body);
        if reply.status == 200 {
            Ok(reply.json())
        } else {
            Err(reply.json()["code"].as_str().unwrap().into())
        }
    }

    /// Checks one change against its dry run. Returns whether it was made.
    fn check(&mut self, change: &Change) -> bool {
        let by_ctl = self.random.one_in(3);
        let before = self.state();
        let predicted = self.request(change, by_ctl, true);
        assert_eq!(self.state(), before, "the dry run of {change:?} has changed something");
        let outcome = self.request(change, by_ctl, false);
        assert_eq!(
            predicted.as_ref().err(),
            outcome.as_ref().err(),
            "{change:?}\n{}\n{}",
            before.config,
            self.served.target.log()
        );
        let after = self.state();
        let Ok(preview) = predicted else {
            assert_eq!(after, before, "{change:?} was refused with {outcome:?}");
            return false;
        };
        let paths = |field: &str| {
            preview[field].as_array().unwrap().iter().map(|path| PathBuf::from(path.as_str().unwrap()))
        };
        assert!(
            paths("created").all(|path| after.files.contains(&path) && !before.files.contains(&path)),
            "{change:?}: {preview}"
        );
        assert!(paths("removed").all(|path| !after.files.contains(&path)), "{change:?}: {preview}");
        let rewrites_config = paths("modified").any(|path| path.ends_with("lab.toml"));
        assert_eq!(rewrites_config, after.config != before.config, "{change:?}: {preview}\n{}", after.config);
        true
    }

    /// Adds a target to the file by hand. Its second disk, or a setting that needs a restart, may make the reload fail.
    fn reload(&mut self) {
        let before = self.config();
        let second =
            if self.random.one_in(3) { self.served.folder.name("nowhere/d.vhdx") } else { self.disk() };
        let luns =
            format!("[{{ path = '{}', size = '4M' }}, {{ path = '{second}', size = '4M' }}]", self.disk());
        let first_line = if self.random.one_in(6) { "faults = true\n" } else { "" };
        let edited = format!("{first_line}{before}\n[[target]]\nname = '{}'\nlun = {luns}\n", self.target());
        self.served.folder.write("lab.toml", edited);
        if !self.check(&Change { route: "reload", body: json!({}), line: "reload".into() }) {
            self.served.folder.write("lab.toml", before);
        }
    }

    fn change_medium(&mut self) {
        let lun = self.lun();
        let medium = self.served.folder.write(&format!("m{}.raw", self.random.below(2)), [0; 4096]);
        let eject =
            Change { route: "luns/eject", body: json!({ "lun": lun }), line: format!("lun eject {lun}") };
        let line = format!("lun insert {lun} {}", medium.display());
        let insert = Change { route: "luns/insert", body: json!({ "lun": lun, "path": medium }), line };
        if self.check(&eject) && !self.check(&insert) {
            self.served.ctl(&format!("lun insert {lun} --force"));
        }
    }

    fn step(&mut self) {
        match self.random.below(12) {
            0 => self.reload(),
            1 => self.change_medium(),
            // The file cannot be saved. Only a restriction takes effect then, so none is tried.
            2 => {
                let change = self.choose();
                if !["access", "luns/update"].contains(&change.route) {
                    let before = self.config();
                    self.served.folder.write("lab.toml", "[[");
                    self.check(&change);
                    self.served.folder.write("lab.toml", before);
                }
            }
            _ => {
                let change = self.choose();
                self.check(&change);
            }
        }
    }

    fn log_in(&mut self) {
        let keys = [("InitiatorName", "iqn.2026-11.org.example:writer")];
        self.writer = Peer::login_with(self.served.target.portal(), &format!("{PREFIX}t0"), 1, &keys).ok();
        if let Some(writer) = &mut self.writer {
            writer.is_ready(0);
            writer.write_blocks(0, 0, &[1; 512], 512);
        }
    }

    /// Saves the temporary changes, and checks that a restart serves the same.
    fn restart(mut self) -> Self {
        self.writer = None;
        self.served.ctl("save");
        assert_eq!(self.get("/v1/status")["temporary"], json!([]));
        let before = self.view();
        self.served = self.served.restart(|_| {});
        assert_eq!(self.view(), before, "{}", self.config());
        self
    }
}

fn run(seed: u64, restarts: u32) {
    let mut lab = Lab::new(seed);
    for _ in 0..restarts {
        lab.log_in();
        for _ in 0..STEPS_PER_RESTART {
            lab.step();
        }
        lab = lab.restart();
    }
}

#[test]
fn dry_runs_predict_random_changes_and_restarts_keep_them() {
    run(seed("changes"), 6);
}

/// Each call that changes a file fails in turn, which reaches the steps after the checks.
#[test]
#[ignore = "system tier"] // Needs strace.
fn change_that_meets_an_io_error_leaves_what_a_restart_serves() {
    if !foreign::available(&["strace"]) {
        return;
    }
    let lines = [
        "lun add @n.vhdx,size=4M",
        "target add iqn.2026-11.org.example:t1 --disk @n.vhdx,size=4M --disk @o.vhdx,size=4M",
        "lun remove 0",
        "lun limit 0 --iops 5",
    ];
    for line in lines {
        let attempt = |fault| {
            let mut lab = Lab::new(0);
            let before = lab.state();
            let tracer = Tracer { trace: lab.served.folder.file("trace"), features: Features::All, fault };
            let line = line.replace('@', &lab.served.folder.name(""));
            let process = lab.served.target.daemon().id();
            let outcome = tracer
                .attach(process, || PROGRAMS.try_ctl(&lab.served.target, &Vec::from_iter(line.split(' '))));
            let faults = tracer.faults(lab.served.folder.path());
            let after = lab.state();
            let is_image = |path: &&PathBuf| path.extension().is_some_and(|extension| extension == "vhdx");
            if !outcome.success() && after.served == before.served {
                assert_eq!(after.config, before.config, "{fault:?}: {outcome}");
                assert!(
                    after.files.iter().filter(is_image).eq(before.files.iter().filter(is_image)),
                    "{fault:?}: {outcome}"
                );
            }
            assert_eq!(lab.get("/v1/status")["temporary"], json!([]), "{fault:?}: {outcome}");
            lab.restart();
            faults
        };
        let faults = attempt(None);
        let faults: Vec<_> = faults
            .iter()
            .filter(|fault| fault.changes_files() && !fault.persistent && fault.effect == Effect::Nothing)
            .collect();
        assert!(!faults.is_empty());
        for fault in faults {
            attempt(Some(fault));
        }
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"] // Forty runs take minutes.
    fn dry_runs_predict_random_changes_with_many_seeds() {
        let first = seed("many changes");
        for index in 0..40 {
            run(first.wrapping_add(index), 6);
        }
    }
}
