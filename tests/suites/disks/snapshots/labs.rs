//! Snapshots and clones in a lab of several targets, whose LUNs come and go.

use serde_json::json;

use super::*;

const PREFIX: &str = "iqn.2026-11.org.example";

/// A server with the targets `web` and `db`, whose LUNs 0 are `web.vhdx` and `db.vhdx`.
struct Lab {
    target: Target,
    folder: Folder,
}

impl Lab {
    fn new() -> Self {
        let folder = Folder::new();
        let target = |name| {
            format!("[[target]]\nname = '{PREFIX}:{name}'\nlun = [{{ path = '{name}.vhdx', size = '4M' }}]\n")
        };
        let config = format!("[[portal]]\nlisten = '127.0.0.1:0'\n{}{}", target("web"), target("db"));
        Self { target: Target::configured(PROGRAMS, &folder.write("lab.toml", config), &[]), folder }
    }

    /// Stops the server, runs `offline`, and starts it again.
    fn restart(self, offline: impl FnOnce(&Folder)) -> Self {
        let Self { target, folder } = self;
        target.stop();
        offline(&folder);
        Self { target: Target::configured(PROGRAMS, &folder.file("lab.toml"), &[]), folder }
    }

    fn run(&self, line: &str) -> Outcome {
        PROGRAMS.target_in(&self.folder, &format!("ctl --socket {} {line}", self.target.socket()))
    }

    #[track_caller]
    fn ctl(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("--json {line}")).expect_success()).unwrap()
    }

    #[track_caller]
    fn refused(&self, line: &str, reason: &str) -> String {
        let error = self.run(line).expect_failure();
        assert!(error.contains(reason), "{line}: {error}");
        error
    }

    /// Runs `work` in a session with the target of `lun`, which is `NAME/NUMBER`.
    fn with<T>(&self, lun: &str, work: impl FnOnce(&mut Peer, u8) -> T) -> T {
        let (name, number) = lun.split_once('/').unwrap();
        let number = number.parse().unwrap();
        let mut peer = Peer::login(self.target.portal(), &format!("{PREFIX}:{name}"), 1);
        assert!(peer.is_ready(number), "{lun}");
        let result = work(&mut peer, number);
        peer.logout();
        result
    }

    fn write(&self, luns: &str, byte: u8) {
        for lun in luns.split(' ') {
            assert_eq!(self.with(lun, |peer, lun| peer.write_blocks(lun, 0, &[byte; 512], 512).status), 0);
        }
    }

    fn read(&self, luns: &str) -> Vec<u8> {
        luns.split(' ')
            .map(|lun| self.with(lun, |peer, lun| peer.read_blocks(lun, 0, 1, 512).data[0]))
            .collect()
    }

    /// Each snapshot as `TARGET:NAME:STATE`.
    fn snapshots(&self) -> Vec<String> {
        let describe = |it: &Value| {
            let text = ["target", "name", "state"].map(|field| it[field].as_str().unwrap()).join(":");
            text[PREFIX.len() + 1..].to_owned()
        };
        self.ctl("snapshot list")["snapshots"].as_array().unwrap().iter().map(describe).collect()
    }

    fn images(&self) -> Vec<String> {
        let names = std::fs::read_dir(self.folder.path()).unwrap().map(|entry| entry.unwrap().file_name());
        let mut names = Vec::from_iter(names.map(|name| name.into_string().unwrap()));
        names.retain(|name| name.ends_with(".vhdx") || name.ends_with(".raw"));
        names.sort();
        names
    }
}

fn full(luns: &str) -> Value {
    luns.split(' ').map(|lun| format!("{PREFIX}:{lun}")).collect()
}

#[test]
fn one_snapshot_spans_all_targets() {
    let lab = Lab::new();
    lab.ctl("lun add --target web --same-as db/0");
    lab.write("db/0 web/0", 1);
    assert_eq!(lab.ctl("snapshot create all")["changed"], full("db/0 web/0 web/1"));
    assert_eq!(lab.snapshots(), ["db:all:complete", "web:all:complete"]);
    lab.write("db/0 web/0", 2);
    lab.ctl("snapshot revert all --target db");
    assert_eq!(lab.read("db/0 web/0 web/1"), [1, 2, 1]);
    lab.write("db/0", 3);
    lab.ctl("snapshot revert");
    assert_eq!(lab.read("db/0 web/0"), [1, 1]);
    lab.write("db/0 web/0", 4);
    lab.ctl("snapshot delete all");
    assert_eq!(
        (lab.read("db/0 web/0"), lab.images()),
        (vec![4, 4], vec!["db.vhdx".into(), "web.vhdx".into()])
    );
}

#[test]
fn targets_are_snapshotted_at_one_instant() {
    let lab = Lab::new();
    let mut peers =
        ["db", "web"].map(|name| Peer::login(lab.target.portal(), &format!("{PREFIX}:{name}"), 2));
    assert!(peers.iter_mut().all(|peer| peer.is_ready(0)));
    let names = ["a", "b", "c", "d"];
    std::thread::scope(|scope| {
        let taking = scope.spawn(|| names.map(|name| lab.ctl(&format!("snapshot create {name}"))));
        for byte in (1..=u8::MAX).cycle().take_while(|_| !taking.is_finished()) {
            peers
                .iter_mut()
                .for_each(|peer| assert_eq!(peer.write_blocks(0, 0, &[byte; 512], 512).status, 0));
        }
    });
    for name in names {
        lab.ctl(&format!("snapshot revert {name} --force"));
        let found = lab.read("db/0 web/0");
        assert!([found[1], found[1] % u8::MAX + 1].contains(&found[0]), "{name}: {found:?}");
    }
}

#[test]
fn omitting_the_target_does_not_touch_unrelated_snapshots_of_the_same_name() {
    let lab = Lab::new();
    ["db", "web"].iter().for_each(|name| drop(lab.ctl(&format!("snapshot create --target {name}"))));
    lab.write("db/0 web/0", 1);
    for line in ["snapshot revert 1", "snapshot revert", "snapshot delete 1"] {
        lab.refused(line, "at different times");
    }
    lab.ctl("lun snapshot db/0 --name later");
    lab.refused("snapshot revert", "several current snapshots: 1, later");
    assert_eq!((lab.read("db/0 web/0"), lab.snapshots().len()), (vec![1, 1], 3));
    lab.ctl("snapshot revert 1 --partial");
    assert_eq!(lab.read("db/0 web/0"), [0, 0]);
}

#[test]
fn snapshot_outlasts_changes_to_the_set_of_luns() {
    let lab = Lab::new();
    ["moved", "removed", "renamed", "deleted"]
        .iter()
        .for_each(|name| drop(lab.ctl(&format!("lun add {name}.vhdx,size=4M --target db"))));
    lab.write("db/0 db/1 db/2 db/3 db/4 web/0", 1);
    lab.ctl("snapshot create before");
    for line in [
        "lun remove db/1",
        "lun add moved.vhdx --target web",
        "lun add new.vhdx,size=4M --target web",
        "lun add new.raw,size=4M --target web",
        "lun remove db/2",
        "lun rename db/3 other.vhdx",
        "lun delete db/4",
    ] {
        lab.ctl(line);
    }
    let all = "db/0 db/3 web/0 web/1 web/2 web/3";
    lab.write(all, 2);
    assert_eq!(lab.snapshots(), ["db:before:complete", "web:before:complete"]);
    lab.ctl("snapshot revert before --lun web/1");
    assert_eq!(lab.read(all), [2, 2, 2, 1, 2, 2]);
    lab.refused("snapshot revert before --lun web/2", "web/2 has no snapshot before");
    let text = lab.run("snapshot revert before").expect_success();
    for line in ["db: reverted to snapshot before (LUN 0,3)\n", "web: left alone (LUN 2,3)\n"] {
        assert!(text.contains(line), "{text}");
    }
    assert_eq!(lab.read(all), [1, 1, 1, 1, 2, 2]);
    lab.ctl("snapshot delete before");
    assert_eq!(lab.snapshots(), [""; 0]);
}

#[test]
fn reset_skips_only_the_snapshots_that_cloning_took() {
    let lab = Lab::new();
    lab.write("db/0", 1);
    lab.ctl("lun clone db/0 a.vhdx");
    lab.refused("lun reset db/0", "no parent to reset to");
    lab.write("db/1", 2);
    lab.ctl("lun clone db/1 b.vhdx");
    lab.write("db/1", 3);
    assert_eq!(lab.ctl("lun reset db/1")["parent"], lab.folder.name("db.for-a.vhdx"));
    assert_eq!(lab.read("db/0 db/1 db/2"), [1, 1, 2]);
    assert_eq!(lab.snapshots(), ["db:for-a:complete", "db:for-b:complete"]);

    // A user's snapshot counts, also under such a name and with a clone of its own.
    lab.write("db/1", 4);
    lab.ctl("lun snapshot db/1 --name for-c");
    lab.ctl("lun clone db/1 c.vhdx --snapshot for-c");
    lab.write("db/1", 5);
    assert_eq!(lab.ctl("lun clone db/1 d.vhdx")["snapshot"], "for-d");
    lab.ctl("lun reset db/1");
    lab.write("db/2", 6);
    lab.ctl("lun clone db/2 e.vhdx");
    assert_eq!(lab.read("db/1 db/2"), [4, 6]);

    let lab = lab.restart(|folder| drop(PROGRAMS.target_in(folder, "image reset b.vhdx").expect_success()));
    assert_eq!(lab.read("db/1 db/2 db/3 db/4 db/5"), [4, 2, 4, 5, 6]);
}

#[test]
fn reset_stops_at_a_snapshot_that_took_over_the_name_of_an_implicit_one() {
    let lab = Lab::new();
    lab.ctl("lun clone db/0 a.vhdx");
    lab.ctl("lun delete db/1");
    lab.write("db/0", 1);
    let lab = lab.restart(|folder| {
        for line in ["merge --replace", "snapshot --name for-a", "reset"] {
            PROGRAMS.target_in(folder, &format!("image {line} db.vhdx")).expect_success();
        }
    });
    lab.write("db/0", 2);
    lab.ctl("lun reset db/0");
    assert_eq!(lab.read("db/0"), [1]);
}

/// Backups of earlier releases left such snapshots.
#[test]
fn reset_skips_backup_snapshots() {
    let lab = Lab::new();
    lab.write("db/0", 1);
    lab.ctl("lun clone db/0 a.vhdx");
    for lun in ["db/0", "db/1"] {
        lab.write(lun, 2);
        lab.ctl(&format!("lun snapshot {lun} --name backup-0123abcd-4567cdef"));
    }
    lab.refused("lun reset db/0", "no parent to reset to");
    lab.ctl("lun reset db/1");
    assert_eq!(lab.read("db/0 db/1"), [2, 1]);
    lab.ctl("snapshot delete backup-0123abcd-4567cdef");
    assert_eq!(lab.read("db/0 db/1"), [2, 1]);
}

#[test]
fn clone_count_takes_one_snapshot_and_saves_once() {
    let lab = Lab::new();
    lab.write("db/0", 1);
    let cloned = lab.ctl("lun clone db/0 vm.vhdx --count 10 --target web");
    let paths =
        Vec::from_iter(cloned["clones"].as_array().unwrap().iter().map(|clone| clone["path"].clone()));
    assert_eq!(paths, Vec::from_iter((1..=10).map(|number| lab.folder.name(&format!("vm-{number}.vhdx")))));
    assert_eq!(lab.snapshots(), ["db:for-vm:complete"]);
    let more = lab.ctl("lun clone db/0 vm.vhdx --snapshot for-vm --count 2 --number 20");
    assert_eq!(
        [&more["path"], &more["clones"][1]["lun"]],
        [&json!(lab.folder.name("vm-11.vhdx")), &full("db/21")[0]]
    );
    // A copy needs no snapshot.
    assert_eq!(lab.ctl("lun clone db/0 copy.raw")["snapshot"], Value::Null);
    assert_eq!(lab.snapshots().len(), 1);
    lab.target.wait_for_log("changes=10");
    assert_eq!(lab.target.log().matches("changes=10").count(), 1, "{}", lab.target.log());
    lab.write("web/2", 2);
    assert_eq!(lab.restart(|_| ()).read("web/1 web/2 web/10 db/21 db/1"), [1, 2, 1, 1, 1]);
}

#[test]
fn clone_count_that_fails_halfway_leaves_nothing() {
    let lab = Lab::new();
    lab.ctl("lun add taken.vhdx,size=4M --target db --number 3");
    let state = || (lab.images(), lab.snapshots(), std::fs::read(lab.folder.file("lab.toml")).unwrap());
    let before = state();
    for (line, reason) in [
        ("vm.vhdx --number 1", "has a LUN 3 already"),
        ("vm.vhdx,serial=one", "serial"),
        // The second clone is made in parallel with two that fail.
        ("vm.vhdx --number 16382", "LUN numbers go from"),
    ] {
        let error = lab.refused(&format!("lun clone db/0 {line} --count 4"), reason);
        assert!(error.contains("none of the clones was added") && state() == before, "{error}");
    }
    lab.refused("lun clone db/0 vm.vhdx --count 0", "from 1 to 256");
    assert_eq!(lab.ctl("lun clone db/0 vm.vhdx --count 4")["path"], lab.folder.name("vm-1.vhdx"));
}

#[test]
fn target_is_named_by_a_unique_end() {
    let lab = Lab::new();
    for name in ["iqn.2026-11.org.other:db", "iqn.2026-11.org.other:myweb"] {
        lab.ctl(&format!("target add {name}"));
    }
    lab.refused("lun grow db/0 8M", &format!("{PREFIX}:db, iqn.2026-11.org.other:db"));
    assert_eq!(lab.ctl("lun grow Example:DB/0 +4M")["size"], 8 << 20);
    for line in [
        "lun list --target web",
        "lun limit web/0 --iops 1000",
        "lun update web/0 vendor=Lab",
        "reservations web/0",
        "snapshot create --target web",
        "snapshot revert --target web --lun 0",
        "access show --target web",
        "session logout --target web",
        "target login web",
        "target redirect web --off",
    ] {
        lab.ctl(line);
    }
    let backup = format!("backup create dir --json --socket {} --only", lab.target.socket());
    for selection in ["web", "web/0 --exclude example:db"] {
        let made = PROGRAMS.target_in(&lab.folder, &format!("{backup} {selection}")).expect_success();
        assert!(made.contains(":web/0") && !made.contains(":db/0"), "{made}");
    }

    // An exact name wins, and a repeated removal does not move on to a longer word.
    lab.ctl("target add db");
    assert_eq!(lab.ctl("target remove db")["name"], "db");
    assert_eq!(lab.ctl("target remove web")["name"], format!("{PREFIX}:web"));
    lab.refused("target remove web", "there is no target web");
}

#[test]
fn refusal_of_another_format_gives_the_command_that_converts_it() {
    let lab = Lab::new();
    lab.ctl("lun add old.raw,size=4M --target db");
    let lines = [
        "snapshot create",
        "lun snapshot db/1",
        "lun clone db/1 a.vhdx",
        "lun clone old.raw b.vhdx --target db",
    ];
    let command = format!("lun convert {PREFIX}:db/1 {}", lab.folder.name("old.vhdx"));
    lines.iter().for_each(|line| drop(lab.refused(line, &format!(" {command}`"))));
    lab.ctl(&command);
    lines[..3].iter().for_each(|line| drop(lab.ctl(line)));
}
