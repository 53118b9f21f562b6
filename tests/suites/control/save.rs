//! Saving changes with `ctl --save` and `ctl save`, and how `ctl` finds the user's only server.

use std::fs::Permissions;
use std::os::unix::fs::{PermissionsExt as _, symlink};

use lunkeep_tests::process;
use lunkeep_tests::served::Served;
use serde_json::json;

use super::*;

const A: &str = "iqn.2026-11.org.example:a";
const B: &str = "iqn.2026-11.org.example:b";

const CONFIG: &str = "\
# The lab.
state = 'state'

[[portal]]
listen = '127.0.0.1:0'  # any port

[[target]]
name = 'iqn.2026-11.org.example:a'

# Scratch.
[[target.lun]]
path = 'a.vhdx'
size = '8M'

[[target.lun]]
path = 'b.raw'  # data
size = '1M'
";

fn serve() -> Served {
    Served::configured(PROGRAMS, Folder::new(), CONFIG)
}

/// Runs `ctl`. In `line`, `@` stands for the test's directory, and `A` and `B` for the target names.
fn try_ctl(served: &Served, line: &str) -> Outcome {
    let expand = |word: &str| match word {
        "A" => A.to_owned(),
        "B" => B.to_owned(),
        _ if word.starts_with("A/") => word.replacen('A', A, 1),
        _ => word.replace('@', &served.folder.name("")),
    };
    let words: Vec<_> = line.split(' ').map(expand).collect();
    PROGRAMS.try_ctl(&served.target, &words.iter().map(String::as_str).collect::<Vec<_>>())
}

fn ctl(served: &Served, line: &str) -> Value {
    serde_json::from_str(&try_ctl(served, line).expect_success()).unwrap()
}

fn assert_refused(served: &Served, line: &str, reason: &str) {
    let before = saved_text(served);
    let outcome = try_ctl(served, line);
    assert!(outcome.code() == Some(1) && outcome.stderr.contains(reason), "{outcome}");
    assert_eq!(saved_text(served), before);
}

fn saved_text(served: &Served) -> String {
    std::fs::read_to_string(served.folder.file("lab.toml")).unwrap()
}

fn temporary(served: &Served) -> Value {
    ctl(served, "status")["temporary"].clone()
}

/// Asserts that no change is unsaved, and that neither a reload nor a restart changes what is served.
fn assert_saved(served: Served) -> Served {
    let before = ctl(&served, "status");
    assert_eq!(before["temporary"], json!([]));
    let reloaded = ctl(&served, "reload");
    assert!(["added", "removed", "changed"].iter().all(|kind| reloaded[kind] == json!([])), "{reloaded}");
    let served = served.restart(|_| {});
    assert_eq!(ctl(&served, "status")["targets"], before["targets"], "{}", saved_text(&served));
    served
}

#[test]
fn saved_changes_survive_restart() {
    let folder = Folder::new();
    let real = folder.write("real.toml", CONFIG);
    std::fs::set_permissions(&real, Permissions::from_mode(0o640)).unwrap();
    symlink(&real, folder.file("lab.toml")).unwrap();
    folder.write("secret", "correct horse");
    std::fs::create_dir(folder.file("vm")).unwrap();
    let served = Served::configured(PROGRAMS, folder, CONFIG);
    for line in [
        "lun add @c.img,size=1M,block=4096,serial=C,removable,iops=50 --number 7",
        "lun limit 1 --iops 100 --bandwidth 1500K",
        "lun remove 0",
        "lun clone @a.vhdx @vm/clone.vhdx --number 3",
        "target add B --disk @d.vhd,size=8M --alias Two --chap-user u --chap-secret-file @secret --allow-initiator A \
         --allow-from 127.0.0.0/8 --portal-group 1",
        "lun add --target B --same-as A/7",
        "target redirect A --to 127.0.0.1:1 --permanent",
    ] {
        let outcome = try_ctl(&served, &format!("{line} --save"));
        assert!(outcome.success() && outcome.stderr.contains("saved in"), "{outcome}");
    }
    let text = saved_text(&served);
    for part in [
        "# The lab.",
        "  # any port",
        "# Scratch.",
        "'b.raw'  # data",
        "\"c.img\"",
        "\"secret\"",
        "initiator",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert!(served.folder.file("lab.toml").is_symlink());
    assert_eq!(real.metadata().unwrap().permissions().mode() & 0o777, 0o640);
    let served = assert_saved(served);
    // Remove the clone and add it again. Its entry in the saved configuration must include `from`, because
    // its parent is in another directory.
    for line in [
        "target remove B",
        "target redirect A --off",
        "lun limit 1 --iops off",
        "lun remove 3",
        "lun add @vm/clone.vhdx",
    ] {
        ctl(&served, &format!("--save {line}"));
    }
    assert_saved(served).target.stop();
}

#[test]
fn unsaved_changes_are_reported() {
    let served = serve();
    for line in ["lun add @c.raw,size=1M", "lun limit 1 --iops 9", "lun remove 0", "target redirect A --to a"]
    {
        assert!(try_ctl(&served, line).stderr.contains("temporary"), "{line}");
    }
    assert_eq!(saved_text(&served), CONFIG);
    let expected = json!([
        format!("target {A}: redirect changed"),
        format!("LUN {A}/0: removed"),
        format!("LUN {A}/1: limits changed"),
        format!("LUN {A}/2: added"),
    ]);
    assert_eq!(temporary(&served), expected);
    let socket = served.target.socket();
    assert!(PROGRAMS.target(["ctl", "--socket", socket, "status"]).stdout.contains("Temporary changes"));
    ctl(&served, "lun add @d.raw,size=1M --number 5 --save");
    ctl(&served, "reload");
    assert_eq!(temporary(&served), expected, "--save must save only its own change");
    assert_eq!(ctl(&served, "save")["saved"], expected);
    assert_saved(served).target.stop();
}

#[test]
fn save_is_refused_if_resulting_config_would_be_invalid() {
    let served = serve();
    ctl(&served, "lun remove 0");
    assert_refused(&served, "lun add @a.vhdx --number 2 --save", "twice");
    ctl(&served, "lun remove 2");
    assert_refused(&served, "lun clone @a.vhdx @clone.vhdx --number 3 --save", "writable");
    ctl(&served, "lun add @c.raw,size=1M --number 0");
    ctl(&served, "target add B");
    assert_refused(&served, "lun add --target B --same-as A/0 --save", "another image");
    ctl(&served, "save");
    let served = assert_saved(served);
    assert_eq!(try_ctl(&served, "lun grow A/1 2M --save").code(), Some(2));
    served.target.stop();
}

#[test]
fn save_preserves_manual_config_edits_not_yet_reloaded() {
    let served = serve();
    served.folder.write("lab.toml", format!("{CONFIG}[[target.lun]]\npath = 'hand.raw'\nsize = '1M'\n"));
    assert_refused(&served, "lun add @c.raw,size=1M --save", "reload first");
    ctl(&served, "lun remove 2");
    ctl(&served, "lun add @c.raw --number 3 --save");
    assert_eq!(ctl(&served, "reload")["added"], json!([format!("{A}/2")]));
    let served = assert_saved(served);
    served.folder.write("lab.toml", "[[target");
    assert_refused(&served, "lun remove 3 --save", "nothing was changed");
    assert_eq!(temporary(&served), json!([]));
    served.target.stop();
}

#[test]
fn parallel_saves_lose_no_change() {
    let served = serve();
    std::thread::scope(|scope| {
        for number in 0..6 {
            let served = &served;
            scope.spawn(move || ctl(served, &format!("lun add @{number}.raw,size=1M --save")));
        }
    });
    assert_saved(served).target.stop();
}

#[test]
fn save_requires_configuration_file() {
    let folder = Folder::new();
    let target = Target::serve(PROGRAMS, ["--disk", &format!("{},size=1M,iops=9", folder.name("a.raw"))]);
    assert!(
        PROGRAMS
            .ctl_refused(&target, &["lun", "remove", "0", "--save"])
            .contains("without a configuration file")
    );
    assert_eq!(PROGRAMS.ctl(&target, &["status"])["temporary"], json!([]));
    target.stop();
}

#[test]
fn ctl_finds_server_automatically_if_exactly_one_runs() {
    let folder = Folder::new();
    let command = |arguments: &[&str]| {
        let mut command = Command::new(PROGRAMS.target);
        command
            .env("XDG_RUNTIME_DIR", folder.path())
            .env_remove("LUNKEEP_RUNTIME_DIR")
            .env_remove("LUNKEEP_CONTROL");
        command.args(arguments);
        command
    };
    let serve = |name: &str| {
        let disk = format!("{},size=1M", folder.name(name));
        Target::start(command(&["serve", "--json", "--listen", "127.0.0.1:0", "--disk", &disk]))
    };
    let status = |code: i32, expected: &str| {
        let outcome = process::run(&mut command(&["ctl", "status"]), TIMEOUT);
        assert!(outcome.code() == Some(code) && outcome.to_string().contains(expected), "{outcome}");
    };
    status(2, "no server of this user");
    let first = serve("a.raw");
    status(0, "a.raw");
    let second = serve("b.raw");
    status(2, "runs 2 servers");
    first.kill();
    status(0, "b.raw");
    let directory = folder.file("lunkeep");
    assert_eq!(directory.metadata().unwrap().permissions().mode() & 0o777, 0o700);
    std::fs::set_permissions(&directory, Permissions::from_mode(0o777)).unwrap();
    status(2, "only this user can write");
    second.stop();
    let left: Vec<_> =
        std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(left, ["identities.lock"]);
}
