//! Kills and power cuts at each sync of a rename and of a deletion. A power cut is a kill, after which an ext4
//! file system loses all that was not synced.

use lunkeep_tests::process;
use lunkeep_tests::report::long_tier;
use lunkeep_tests::target_host::TargetHost;

use super::*;

const OLD: &str = "path = 'a.vhdx', from = 'gold.vhdx'";
const NEW: &str = "path = 'sub/b.vhdx', from = 'gold.vhdx'";

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    Kill,
    PowerCut,
    /// The call fails, and the server is killed after it has answered.
    Error,
}

/// A fenced clone with a snapshot, in a directory of its own.
struct Lab {
    path: std::path::PathBuf,
    naa: Value,
    has_failed_call: bool,
}

impl Lab {
    fn start(&self, config: &str) -> Target {
        Target::configured(PROGRAMS, &self.path.join(config), &[])
    }

    /// Creates the lab, and injects `fault` at the `number`th `call` during the command `words`. Also returns
    /// whether the command was answered first.
    fn crash(path: &Path, words: &[&str], (fault, call, number): (Fault, &str, usize)) -> (Self, bool) {
        std::fs::create_dir_all(path.join("sub")).unwrap();
        let name = |file: &str| path.join(file).to_str().unwrap().to_owned();
        PROGRAMS.target(["image", "create", "--size=4M", &name("gold.vhdx")]).expect_success();
        for (file, lun) in [("lab.toml", OLD), ("old.toml", OLD), ("new.toml", NEW)] {
            std::fs::write(path.join(file), format!("state = 'state'\n{}", config(&[lun]))).unwrap();
        }
        process::run(Command::new("sync").arg("-f").arg(path), TIMEOUT).expect_success();
        let mut lab = Self { path: path.into(), naa: Value::Null, has_failed_call: false };
        let mut target = lab.start("lab.toml");
        lab.naa = status(&target)["naa"].clone();
        let mut peer = fence(&target);
        assert_eq!(peer.write_blocks(0, 0, &[1; 512], 512).status, 0);
        PROGRAMS.ctl(&target, &["snapshot", "create", "one"]);
        assert_eq!(peer.write_blocks(0, 1, &[2; 512], 512).status, 0);
        flush(&mut peer);
        let mut strace = foreign::command("strace");
        strace.args(["-f", &format!("-etrace={call}"), "-p", &target.daemon().id().to_string()]);
        let fault = if fault == Fault::Error { "error=EIO" } else { "signal=KILL" };
        let mut strace = Daemon::start(strace.arg(format!("-einject={call}:{fault}:when={number}")));
        strace.wait_for_log("attached");
        let mut command = Command::new(PROGRAMS.target);
        command.args(["ctl", "--socket", target.socket()]).args(words).current_dir(path);
        let is_answered = process::run(&mut command, TIMEOUT).success();
        target.kill();
        strace.wait(TIMEOUT);
        lab.has_failed_call = strace.log().contains("INJECTED");
        (lab, is_answered)
    }

    /// Checks that `config` serves the disk as it was. Returns its path.
    fn assert_intact(&self, config: &str) -> String {
        let target = self.start(config);
        let lun = status(&target);
        assert_eq!(lun["naa"], self.naa);
        // After a power cut, a recent writer's I/O may fail although it has flushed.
        PROGRAMS.try_ctl(&target, &["lun", "clear-loss", "0"]);
        assert_eq!(assert_fenced(&target).read_blocks(0, 0, 2, 512).data, [[1; 512], [2; 512]].concat());
        assert!(PROGRAMS.ctl(&target, &["snapshot", "list"]).to_string().contains("\"one\""));
        target.stop();
        lun["path"].as_str().unwrap().into()
    }

    /// The names of the disk's files, without the records that a name has been left.
    fn files(&self, folder: &str) -> Vec<String> {
        let folder = self.path.join(folder);
        let is_disk = |name: &String| {
            let is_state = || folder.join(name).join("identity.json").exists();
            (name.starts_with("a.") || name.starts_with("b.")) && (!name.ends_with(".lunkeep") || is_state())
        };
        names(&folder).into_iter().filter(|name| !name.ends_with("-reserve")).filter(is_disk).collect()
    }
}

/// Calls `check` with a lab for each step of the command `words`, or by default for each `stride`th.
fn at_each_step(words: &[&str], stride: usize, fault: Fault, mut check: impl FnMut(&Lab, bool, usize)) {
    let mut host = None;
    if fault == Fault::PowerCut {
        host = TargetHost::new(PROGRAMS, "", &[]);
    }
    if !foreign::available(&["strace"]) || fault == Fault::PowerCut && host.is_none() {
        return;
    }
    let calls = ["fsync", "fdatasync", "?rename,?renameat,renameat2", "?unlink,unlinkat"];
    for call in &calls[..if long_tier() { 4 } else { 1 }] {
        let has_finished = (1..200).step_by(if long_tier() { 1 } else { stride }).any(|number| {
            println!("{call} {number}");
            let folder = Folder::new();
            let path = host.as_ref().map_or_else(|| folder.name("lab"), |host| host.name("lab"));
            let (lab, is_answered) = Lab::crash(path.as_ref(), words, (fault, call, number));
            if let Some(host) = &mut host {
                std::fs::write(lab.path.join("unsynced"), "x").unwrap();
                host.cut_power();
                assert!(std::fs::read(lab.path.join("unsynced")).unwrap_or_default().is_empty());
            }
            check(&lab, is_answered, number);
            std::fs::remove_dir_all(path).unwrap();
            is_answered && !lab.has_failed_call
        });
        assert!(has_finished, "{call}");
    }
}

fn rename(stride: usize, fault: Fault) {
    let mut outcomes = BTreeSet::new();
    at_each_step(&["lun", "rename", "0", "sub/b.vhdx"], stride, fault, |lab, is_answered, number| {
        let is_saved = std::fs::read_to_string(lab.path.join("lab.toml")).unwrap().contains("sub/b.vhdx");
        assert!(is_saved || !is_answered);
        let departure = std::fs::read_to_string(lab.path.join("a.vhdx.lunkeep/departure.json"));
        let is_committed = departure.as_ref().is_ok_and(|it| it.contains("\"is_committed\": true"));
        // Every other time, the first start is with the configuration that was not saved.
        let mut first = "lab.toml";
        if number % 2 == 0 && departure.is_ok() && !is_committed {
            first = if is_saved { "old.toml" } else { "new.toml" };
        }
        if number % 2 == 0 && is_committed {
            assert_refused(PROGRAMS.target(["serve".as_ref(), &*lab.path.join("old.toml")]), "sub/b.vhdx");
        }
        let is_renamed = lab.assert_intact(first).ends_with("sub/b.vhdx");
        let [(here, name), (there, _)] =
            if is_renamed { [("sub", "b"), (".", "a")] } else { [(".", "a"), ("sub", "b")] };
        let own =
            ["one.vhdx", "vhdx", "vhdx.lunkeep", "vhdx.lunkeep-snapshots"].map(|end| format!("{name}.{end}"));
        assert_eq!((lab.files(here), lab.files(there)), (own.into(), Vec::new()));
        if is_renamed {
            assert_refused(PROGRAMS.target(["serve".as_ref(), &*lab.path.join("old.toml")]), "sub/b.vhdx");
        }
        outcomes.insert((is_answered, is_renamed));
    });
    assert!(outcomes.is_empty() || outcomes.len() == 3 || fault == Fault::Error, "{outcomes:?}");
}

fn delete(stride: usize, fault: Fault) {
    let mut outcomes = BTreeSet::new();
    // strace counts the calls of each thread, so those of the save would hide the first of the deletion.
    at_each_step(&["--temporary", "lun", "delete", "0", "--force"], stride, fault, |lab, is_answered, _| {
        outcomes.insert((is_answered, lab.path.join("a.vhdx").exists()));
        if lab.path.join("a.vhdx").exists() {
            assert!(!is_answered);
            lab.assert_intact("old.toml");
            assert_eq!(lab.files(".").len(), 4);
            return;
        }
        // Any disk of that directory finishes the deletion.
        Target::serve(PROGRAMS, ["--disk", &format!("{},size=1M", lab.path.join("c.raw").display())]).stop();
        assert_eq!(lab.files("."), [""; 0]);
        let target = lab.start("old.toml");
        assert_ne!(status(&target)["naa"], lab.naa);
        target.stop();
    });
    assert!(outcomes.is_empty() || outcomes.len() == 3, "{outcomes:?}");
}

#[test]
#[ignore = "system tier"]
fn rename_survives_a_kill_at_each_step() {
    rename(3, Fault::Kill);
}

#[test]
#[ignore = "system tier"]
fn rename_survives_a_power_cut_at_each_step() {
    rename(7, Fault::PowerCut);
}

#[test]
#[ignore = "system tier"]
fn rename_survives_a_failure_of_each_step() {
    rename(9, Fault::Error);
}

#[test]
#[ignore = "system tier"]
fn deletion_survives_a_kill_at_each_step() {
    delete(2, Fault::Kill);
}

#[test]
#[ignore = "system tier"]
fn deletion_survives_a_power_cut_at_each_step() {
    delete(3, Fault::PowerCut);
}
