//! Saved and temporary changes, and how `ctl` finds the user's only server.

use std::fs::Permissions;
use std::os::unix::fs::{PermissionsExt as _, symlink};

use lunkeep_tests::http::Door;
use lunkeep_tests::mount::Mount;
use lunkeep_tests::served::Served;
use lunkeep_tests::{foreign, process};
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
        _ if word.starts_with("B/") => word.replacen('B', B, 1),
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
        "target login A preset=lio",
        "lun update A/1 vendor=SAVED,ro",
        "lun update B/1 product=ALIAS",
        "lun limit B/1 --iops 60",
    ] {
        let outcome = try_ctl(&served, line);
        assert!(outcome.success() && !outcome.stderr.contains("temporary"), "{outcome}");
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
        "vendor = \"SAVED\"",
        "product = \"ALIAS\"",
        "iops = 60",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert!(served.folder.file("lab.toml").is_symlink());
    assert_eq!(real.metadata().unwrap().permissions().mode() & 0o777, 0o640);
    let served = assert_saved(served);
    // Remove the clone and add it again. Its entry in the saved configuration must include `from`, because
    // its parent is in another directory.
    for line in [
        "lun remove A/7",
        "lun update B/1 product=",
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
fn temporary_changes_are_listed_until_they_are_saved() {
    let served = serve();
    for line in ["lun add @c.raw,size=1M", "lun limit 1 --iops 9", "lun remove 0", "target redirect A --to a"]
    {
        assert!(try_ctl(&served, &format!("--temporary {line}")).stderr.contains("temporary"), "{line}");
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
    ctl(&served, "lun add @d.raw,size=1M --number 5");
    ctl(&served, "lun limit 1 --bandwidth 1M");
    ctl(&served, "reload");
    assert_eq!(temporary(&served), expected, "a command saves only its own change");
    assert_eq!(ctl(&served, "save")["saved"], expected);
    assert_saved(served).target.stop();
}

#[test]
fn temporary_grant_is_not_saved_with_a_later_one() {
    let served = serve();
    ctl(&served, "access allow A --temporary");
    ctl(&served, "access allow B");
    let served = served.restart(|_| {});
    assert_eq!([A, B].map(|name| admits(&served, name)), [false, true]);
    // Repeating a temporary change saves it, although it changes nothing that is served.
    for line in ["access allow A", "access revoke B", "lun update 1 ro", "lun limit 1 --iops 9"] {
        ctl(&served, &format!("{line} --temporary"));
        assert_ne!(temporary(&served), json!([]), "{line}");
        ctl(&served, line);
        assert_eq!(temporary(&served), json!([]), "{line}");
    }
    assert_saved(served).target.stop();
}

#[test]
fn http_saves_unless_the_request_is_temporary() {
    let served = serve();
    let add = |name: &str, temporary: Value| {
        let body = json!({"path": served.folder.name(name), "size": 1 << 20, "temporary": temporary});
        Door::Socket(served.target.socket()).ask("POST", "/v1/luns", Some(&body.to_string()))
    };
    assert!(add("wrong.raw", json!("yes")).error().contains("`temporary`: invalid type"));
    add("kept.raw", Value::Null).json();
    add("gone.raw", json!(true)).json();
    let served = served.restart(|_| {});
    let status = ctl(&served, "status").to_string();
    assert!(status.contains("kept.raw") && !status.contains("gone.raw"), "{status}");
    served.target.stop();
}

#[test]
fn change_is_refused_if_the_file_would_not_start_a_server() {
    let served = serve();
    ctl(&served, "lun remove 0 --temporary");
    assert_refused(&served, "lun add @a.vhdx --number 2", "twice");
    assert_refused(&served, "lun clone @a.vhdx @clone.vhdx --number 3", "writable");
    assert!(!served.folder.file("clone.vhdx").exists());
    ctl(&served, "lun add @c.raw,size=1M --number 0 --temporary");
    ctl(&served, "target add B --temporary");
    assert_refused(&served, "lun add --target B @d.raw,size=1M", "is temporary");
    ctl(&served, "target remove B");
    ctl(&served, "target add B");
    assert_refused(&served, "lun add --target B --same-as A/0", "another image");
    ctl(&served, "save");
    let served = assert_saved(served);
    for flag in ["--save", "--temporary"] {
        assert_eq!(try_ctl(&served, &format!("lun grow A/1 2M {flag}")).code(), Some(2));
    }
    served.target.stop();
}

#[test]
fn change_that_the_server_refuses_leaves_the_file() {
    let served = serve();
    ctl(&served, "target add B");
    // The file accepts this, but the serial number is the stored one of another LUN.
    let serial = ctl(&served, "status")["targets"][0]["luns"][0]["serial"].as_str().unwrap().to_owned();
    assert_refused(&served, &format!("lun update A/1 serial={serial}"), "serial");
    assert_saved(served).target.stop();
}

#[test]
fn edits_that_await_a_reload_survive() {
    let served = serve();
    served.folder.write("lab.toml", format!("{CONFIG}[[target.lun]]\npath = 'hand.raw'\nsize = '1M'\n"));
    assert_refused(&served, "lun add @c.raw,size=1M", "reload first");
    assert_refused(&served, "target remove A", "reload first");
    ctl(&served, "lun add @c.raw,size=1M --number 3");
    assert_eq!(ctl(&served, "reload")["added"], json!([format!("{A}/2")]));

    ctl(&served, "access allow A");
    let by_hand = format!("[[target.initiator]]\nname = '{B}'\n");
    served.folder.write("lab.toml", saved_text(&served) + &by_hand);
    assert_refused(&served, "access allow B --read-only", "reload first");
    ctl(&served, "access revoke A");
    assert!(saved_text(&served).contains(&by_hand));
    assert_eq!([A, B].map(|name| admits(&served, name)), [false, false]);
    ctl(&served, "reload");
    let served = assert_saved(served);
    assert_eq!([A, B].map(|name| admits(&served, name)), [false, true]);
    served.target.stop();
}

#[test]
fn reload_keeps_a_temporary_option_that_the_file_does_not_change() {
    let served = serve();
    ctl(&served, "lun update 1 ro --temporary");
    served.folder.write("lab.toml", format!("{CONFIG}vendor = 'HAND'\n"));
    ctl(&served, "reload");
    assert_eq!(ctl(&served, "status")["targets"][0]["luns"][1]["read_only"], true);
    assert_eq!(ctl(&served, "save")["saved"], json!([format!("LUN {A}/1: options changed")]));
    assert!(saved_text(&served).contains("vendor = 'HAND'"));
    assert_saved(served).target.stop();
}

fn admits(served: &Served, name: &str) -> bool {
    let keys = [("InitiatorName", name), ("TargetName", A)];
    sources::connect(&served.target, 1).negotiate(1, (0, 0), &keys).is_ok()
}

/// Checks what commands do between `damage` and `repair`, while the file cannot be saved.
fn assert_only_restrictions_apply(
    served: Served,
    damage: impl Fn(&Served),
    repair: impl Fn(&Served),
    reason: &str,
) {
    const C: &str = "iqn.2026-11.org.example:c";
    served.folder.write("secret", "correct horse");
    ctl(&served, "access allow A");
    ctl(&served, "access allow B");
    damage(&served);
    let shown = || [ctl(&served, "status")["targets"].clone(), ctl(&served, "access show")];
    let before = shown();
    for line in [
        "lun add @c.raw,size=1M",
        "lun remove 0",
        "lun limit 0 --iops 9",
        "lun update 0 vendor=NEW",
        "target add B --disk @c.raw,size=1M",
        "target remove A",
        "target redirect A --to a",
        "target login A preset=lio",
        "access others allow",
        &format!("access allow {C}"),
        &format!("access allow {C} --chap-user c --chap-secret-file @secret"),
    ] {
        assert_refused(&served, line, reason);
        assert_eq!((shown(), temporary(&served)), (before.clone(), json!([])), "{line}");
    }
    assert!(!served.folder.file("c.raw").exists());
    for line in ["access revoke A", "access allow B --lun 1", "access from 127.0.0.0/8", "lun update 1 ro"] {
        assert_refused(&served, line, reason);
    }
    assert_refused(&served, "access from 127.0.0.1", "the restriction is in force");
    assert_refused(&served, "access from 127.0.0.0/8", "nothing was changed");
    assert_eq!([A, B, C].map(|name| admits(&served, name)), [false, true, false]);
    assert_eq!(ctl(&served, "status")["targets"][0]["luns"][1]["read_only"], true);
    ctl(&served, "lun limit 0 --iops 9 --temporary");
    let rules = ctl(&served, "access show");
    repair(&served);
    ctl(&served, "save");
    let served = assert_saved(served);
    assert_eq!(ctl(&served, "access show"), rules);
    served.target.stop();
}

#[test]
fn secret_file_is_saved_even_if_another_has_the_same_secret() {
    let served = serve();
    for file in ["old", "new", "other"] {
        served.folder.write(file, "one-and-the-same");
    }
    for (line, files) in [
        ("access allow A --chap-user u --chap-secret-file @old", &["old"][..]),
        ("access allow A --chap-user u --chap-secret-file @new", &["new"]),
        ("access allow B --chap-user u --chap-secret-file @other", &["new", "other"]),
        ("access set-chap u --secret-file @old", &["new", "old", "other"]),
        ("access set-chap u --secret-file @new", &["new", "new", "other"]),
    ] {
        ctl(&served, line);
        let text = saved_text(&served);
        let saved = text.split("secret_file = \"").skip(1).filter_map(|rest| rest.split('"').next());
        let mut saved = Vec::from_iter(saved);
        saved.sort_unstable();
        assert_eq!(saved, files, "{line}: {text}");
    }
    assert_saved(served).target.stop();
}

#[test]
fn only_restrictions_apply_while_the_file_is_invalid() {
    let damage = |served: &Served| drop(served.folder.write("lab.toml", saved_text(served) + "[[half"));
    let repair =
        |served: &Served| drop(served.folder.write("lab.toml", saved_text(served).replace("[[half", "")));
    assert_only_restrictions_apply(serve(), damage, repair, "cannot save to");
}

#[test]
fn deleted_entry_is_no_restriction_if_a_wider_rule_takes_over() {
    for (own, wider, is_restriction) in [
        ("allow A --lun 0", "others allow", false),
        ("allow A --lun 0", "others read-only", false),
        ("allow A --read-only", "allow --from 127.0.0.0/8", false),
        ("allow A", "others read-only", true),
        ("allow A", "allow --from 127.0.0.0/8 --lun 0", true),
        ("allow A --lun 0", "allow B", true),
    ] {
        let served = serve();
        ctl(&served, &format!("access {own}"));
        ctl(&served, &format!("access {wider}"));
        served.folder.write("lab.toml", saved_text(&served) + "[[half");
        let before = ctl(&served, "access show");
        let reason = if is_restriction { "the restriction is in force" } else { "nothing was changed" };
        assert_refused(&served, "access revoke A --force", reason);
        assert_eq!(ctl(&served, "access show") != before, is_restriction, "{own}; {wider}");
        served.target.stop();
    }
}

/// A server whose `lab.toml` is a link to a file on a file system of its own.
fn serve_from_mount() -> Option<(Served, Mount)> {
    let folder = Folder::new();
    let mount = Mount::tmpfs(&folder, "64K")?;
    symlink(mount.name("real.toml"), folder.file("lab.toml")).unwrap();
    Some((Served::configured(PROGRAMS, folder, CONFIG), mount))
}

#[test]
#[ignore = "system tier"]
fn only_restrictions_apply_while_the_disk_is_full() {
    let Some((served, mount)) = serve_from_mount() else { return };
    let fill = |_: &Served| assert!(std::fs::write(mount.name("filler"), [1; 1 << 17]).is_err());
    let free = |_: &Served| std::fs::remove_file(mount.name("filler")).unwrap();
    assert_only_restrictions_apply(served, fill, free, "No space left");
}

#[test]
#[ignore = "system tier"]
fn only_restrictions_apply_while_the_file_is_read_only() {
    let Some((served, mount)) = serve_from_mount() else { return };
    let remount =
        |served: &Served, mode| served.folder.shell(&format!("mount -o remount,{mode} {}", mount.path()));
    assert_only_restrictions_apply(
        served,
        |it| remount(it, "ro"),
        |it| remount(it, "rw"),
        "needs write access",
    );
}

#[test]
#[ignore = "system tier"]
fn kill_at_any_step_leaves_the_old_or_the_new_configuration() {
    if !foreign::available(&["strace"]) {
        return;
    }
    let mut outcomes = Vec::new();
    for call in ["fsync", "fdatasync", "linkat", "?rename,?renameat,renameat2", "?unlink,unlinkat"] {
        let has_finished = (1..20).any(|number| {
            let mut served = serve();
            let secret = served.folder.write("secret", "correct horse");
            let mut strace = foreign::command("strace");
            strace.args(["-f", "-o/dev/null", "-p", &served.target.daemon().id().to_string()]);
            let strace = Daemon::start(strace.arg(format!("-einject={call}:signal=KILL:when={number}")));
            strace.wait_for_log("attached");
            // A secret on the standard input needs a file of its own.
            let mut command = Command::new("sh");
            command.args(["-c", "exec \"$@\" < \"$0\""]).arg(&secret).arg(PROGRAMS.target);
            command.args([
                "ctl",
                "--socket",
                served.target.socket(),
                "access",
                "set-chap",
                "u",
                "--secret-file",
                "-",
            ]);
            let is_answered = process::run(&mut command, TIMEOUT).success();
            let Served { target, folder, .. } = served;
            target.kill();
            drop(strace);
            let target = Target::configured(PROGRAMS, &folder.file("lab.toml"), &[]);
            let is_saved = PROGRAMS.ctl(&target, &["access", "show"])["chap"][0]["user"] == "u";
            assert!(is_saved || !is_answered, "{call} {number}");
            outcomes.push((is_answered, is_saved));
            PROGRAMS.ctl(&target, &["access", "set-chap", "v", "--secret-file", secret.to_str().unwrap()]);
            target.stop();
            is_answered
        });
        assert!(has_finished, "{call}");
    }
    assert!(outcomes.contains(&(false, false)) && outcomes.contains(&(false, true)), "{outcomes:?}");
}

#[test]
fn parallel_saves_lose_no_change() {
    let served = serve();
    std::thread::scope(|scope| {
        for number in 0..6 {
            let served = &served;
            scope.spawn(move || ctl(served, &format!("lun add @{number}.raw,size=1M")));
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
    assert!(PROGRAMS.try_ctl(&target, &["lun", "update", "0", "ro"]).stderr.contains("temporary"));
    assert_eq!(PROGRAMS.ctl(&target, &["status"])["targets"][0]["luns"][0]["read_only"], true);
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
