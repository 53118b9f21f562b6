//! Changing healthy LUNs with `ctl` while another LUN's file system is unresponsive. Needs root.

use std::fs;
use std::os::unix::fs::symlink;
use std::thread;

use lunkeep_tests::mount::Unresponsive;

use super::*;

/// LUN 1's image is in the subdirectory `hung`, which the tests cover with an unresponsive mount.
const CONFIG: &str = "\
state = 'state'
parent_dirs = ['hung']

[[portal]]
listen = '127.0.0.1:0'

[[target]]
name = 'iqn.2026-11.org.example:a'

[[target.lun]]
path = 'a.vhdx'
size = '8M'

[[target.lun]]
path = 'hung/b.vhdx'
from = 'hung/golden.vhdx'
";

fn create(folder: &Folder, name: &str) {
    PROGRAMS.target(["image", "create", "--size", "8M", &folder.name(name)]).expect_success();
}

fn serve(folder: &Folder) -> Target {
    fs::create_dir(folder.file("hung")).unwrap();
    create(folder, "hung/golden.vhdx");
    Target::configured(PROGRAMS, &folder.write("lab.toml", CONFIG), &[])
}

#[test]
#[ignore = "system tier"]
fn ctl_can_change_healthy_luns_while_another_lun_hangs() {
    let folder = Folder::new();
    let target = serve(&folder);
    create(&folder, "golden.vhdx");
    create(&folder, "c.vhdx");
    let Some(hung) = Unresponsive::cover(folder.file("hung")) else { return };
    PROGRAMS.ctl(&target, &["lun", "snapshot", "0"]);
    PROGRAMS.ctl(&target, &["lun", "reset", "0"]);
    PROGRAMS.ctl(&target, &["lun", "limit", "0", "--iops", "1000", "--save"]);
    PROGRAMS.ctl(&target, &["lun", "add", &format!("{},ro", folder.name("c.vhdx")), "--save"]);
    PROGRAMS.ctl(&target, &["lun", "clone", &folder.name("golden.vhdx"), &folder.name("d.vhdx"), "--save"]);
    // Make a LUN writable. The server then checks that no other LUN is based on its image, and must not hang
    // on LUN 1.
    let config = fs::read_to_string(folder.file("lab.toml")).unwrap();
    folder.write("lab.toml", config.replace("read_only = true", ""));
    PROGRAMS.ctl(&target, &["reload", "--check"]);
    assert_eq!(PROGRAMS.ctl(&target, &["reload"])["added"][0], format!("{}/2", target.iqn()));
    drop(hung);
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn ctl_refuses_commands_that_would_access_hung_file_system() {
    let folder = Folder::new();
    let target = serve(&folder);
    PROGRAMS.ctl(&target, &["snapshot", "create", "both"]);
    PROGRAMS.ctl(&target, &["lun", "snapshot", "0", "--name", "alone"]);
    for name in ["recorded", "linked"] {
        fs::create_dir(folder.file(name)).unwrap();
        create(&folder, &format!("{name}/parent.vhdx"));
    }
    let (recorded, linked) = (folder.name("recorded/parent.vhdx"), folder.name("linked/parent.vhdx"));
    PROGRAMS
        .target(["image", "create", "--parent", &recorded, &folder.name("hung/child.vhdx")])
        .expect_success();
    symlink(folder.file("hung/child.vhdx"), folder.file("linked/link.vhdx")).unwrap();
    let Some(hung) = Unresponsive::cover(folder.file("hung")) else { return };
    let cases = [
        (&["snapshot", "list"][..], "hung/b.vhdx"),
        (&["lun", "add", &recorded], "hung"),
        (&["lun", "add", &linked], "linked/link.vhdx"),
    ];
    let refuses = |command: &[&str], file: &str| {
        let error = PROGRAMS.ctl_refused(&target, command);
        assert!(error.contains(&format!("{file}: its file system does not respond")), "{error}");
    };
    thread::scope(|scope| {
        for (command, file) in cases {
            scope.spawn(move || refuses(command, file));
        }
    });
    refuses(&["snapshot", "create"], "hung/b.vhdx");
    refuses(&["snapshot", "revert", "both"], "hung/b.vhdx");
    refuses(&["snapshot", "revert", "both", "--partial"], "hung/b.vhdx");
    refuses(&["snapshot", "delete", "both"], "hung/b.vhdx");
    PROGRAMS.ctl(&target, &["snapshot", "revert", "alone", "--partial"]);
    PROGRAMS.ctl(&target, &["snapshot", "delete", "alone"]);
    drop(hung);
    wait_until("the storage is used again", || PROGRAMS.try_ctl(&target, &["snapshot", "list"]).success());
    PROGRAMS.ctl(&target, &["snapshot", "delete", "both"]);
    target.stop();
}
